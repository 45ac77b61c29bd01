//! Total order, patterns, requests to all, and bodies as clients and proxies send them.

use rolecast_test_support::eventually;
use serde_json::{Value, json};

use super::{Served, output};
use crate::place::Place;

#[test]
fn a_message_in_total_order_has_its_position() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1"]);
    let reader = served.read("ledger", None);
    for entry in ["add 5", "add 7"] {
        let sent = served.post("v1/roles/ledger/messages?order=total", entry);
        let sent: Value = serde_json::from_str(&sent).unwrap();
        assert!(sent["position"].is_u64(), "{sent}");
        assert_eq!(reader.next("message").1["position"], sent["position"]);
    }
    for wrong in [
        "ledger/messages?order=causal",
        "ledger/messages?order=total&to=one",
        "ledger/messages?to=one&ack=true",
        "led*/messages?order=total&pattern=true",
    ] {
        let refused = served.get(&format!("v1/roles/{wrong}"), &["-d", "add 1"]);
        refused.is_problem(400, "malformed", false);
    }
}

#[test]
fn a_pattern_reaches_every_matching_role() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let reader = served.read("orders:new", None);
    let _paid = place.start_listener(&served.addr(), &["orders:paid", "--reply", "3 are paid"]);
    eventually("both are known", || {
        served.json("v1/roles/orders:paid")["holders"] != json!([])
    });
    let sent: Value =
        serde_json::from_str(&served.post("v1/roles/orders:*/messages?pattern=true", "hello"))
            .unwrap();
    assert_eq!(
        (&sent["holders"], &sent["roles"][1]["role"]),
        (&json!(2), &json!("orders:paid"))
    );
    assert_eq!(reader.next("message").1["payload"], "hello");

    let one = served.post("v1/roles/orders:p*/requests?pattern=true", "how many?");
    assert_eq!(one, "3 are paid");
    let ask = |timeout: &str| {
        let path = format!("v1/roles/orders:*/requests?pattern=true&to=all&timeout={timeout}");
        served.begin(&path, &["-d", "how many?"])
    };
    let asking = ask("20");
    let request = reader.next("message").1["request"].clone();
    served.post(&format!("v1/requests/{request}/reply"), "2 are new");
    let answers = output(asking);
    assert!(
        answers.contains("2 are new") && answers.contains("3 are paid"),
        "{answers}"
    );
    let answers = output(ask("300ms"));
    assert!(answers.contains("\"may_have_arrived\":true"), "{answers}");
}

#[test]
fn a_compressed_body_is_refused() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let _reader = served.read("chat", None);
    let send = |header| served.get("v1/roles/chat/messages", &["-H", header, "-d", "hello"]);
    send("Content-Encoding: gzip").is_problem(415, "encoding", false);
    assert_eq!(send("Content-Encoding: Identity").status, 200);
}

#[test]
fn it_serves_what_proxies_and_load_balancers_send() {
    let place = Place::new();
    place.write("token", "0123456789abcdef");
    let flags = "--http-token-file token --http-public-url https://ops.example/mesh/";
    let served = Served::start(&place, &Vec::from_iter(flags.split(' ')));
    let bearer = ["-H", "Authorization: Bearer 0123456789abcdef"];
    let get = |path: &str, args: &[&str]| served.get(path, &[&bearer, args].concat());
    assert_eq!(
        served.get("healthz", &["--http1.0", "-H", "Host:"]).status,
        200
    );
    let from = |origin: &str| {
        let origin = format!("Origin: {origin}");
        get("mesh/v1/node", &["-H", "Host: ops.example", "-H", &origin])
    };
    assert_eq!(from("https://ops.example").status, 200);
    from("https://ops.example:8443").is_problem(403, "foreign-page", false);
    assert!(served.get("mesh", &[]).headers.contains("location: /mesh/"));
    let document: serde_json::Value =
        serde_json::from_str(&get("v1/openapi.json", &[]).body).unwrap();
    assert_eq!(document["servers"][0]["url"], "https://ops.example/mesh");

    // Over HTTP/1.0, only a length tells a whole payload from a part.
    let reader = super::Reader(served.begin("v1/roles/files/messages", &bearer));
    reader.next("holding");
    place.write("file", &"x".repeat(100_000));
    let file = format!("@{}", place.path("file").display());
    let chunked = ["-H", "Transfer-Encoding: chunked", "--data-binary", &file];
    assert_eq!(get("v1/roles/files/messages", &chunked).status, 200);
    let (_, large) = reader.next("large");
    let path = large["payload_at"].as_str().unwrap();
    assert!(path.starts_with("/mesh/v1/payloads/"), "{path}");
    let payload = get(&path[1..], &["--http1.0"]);
    assert!(payload.headers.contains("content-length: 100000"));

    let clients = get("v1/clients", &[]).body;
    assert!(
        clients.contains("GET /v1/roles/files/messages"),
        "{clients}"
    );
    let wrong = [
        "node",
        "--http",
        "0",
        "--http-public-url",
        "/mesh",
        "--secret-file",
        "mesh.secret",
    ];
    place
        .run(&wrong)
        .assert_error(2, &["--http-public-url", "https://"]);
}
