//! Headers on everything that is sent, readers of patterns, and their filters.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use rolecast_test_support::{Process, eventually};
use serde_json::{Value, json};

use super::{Reader, Served, output};
use crate::place::Place;

const HEADERS: [&str; 10] = [
    "-H",
    "Rolecast-Header-Region: Zürich <b>",
    "-H",
    "traceparent: 00-17",
    "-H",
    "tracestate: a=1",
    "-H",
    "tracestate: b=2",
    "-H",
    "Rolecast-Headers: Content-Length=+7%26",
];

fn headers() -> Value {
    json!({ "region": "Zürich <b>", "traceparent": "00-17", "tracestate": "a=1,b=2", "content-length": " 7&" })
}

/// Asserts that the head of a response has [`headers`].
#[track_caller]
fn has_fields(response: &str) {
    for field in [
        "rolecast-header-region: zürich <b>",
        "traceparent: 00-17",
        "rolecast-header-content-length: 7&",
        "rolecast-headers: content-length=%207%26",
    ] {
        let line = format!("\r\n{field}\r\n");
        assert!(response.to_lowercase().contains(&line), "{response:.900}");
    }
    assert!(!response.contains("\r\ncontent-length: 7"));
}

/// Begins a POST with [`HEADERS`].
fn start(served: &Served, path: &str, args: &[&str]) -> Process {
    served.begin(&format!("v1/{path}"), &[&HEADERS, args].concat())
}

#[track_caller]
fn send(served: &Served, target: &str, region: &str, body: &str) -> String {
    let header = format!("Rolecast-Header-Region: {region}");
    let got = served.get(
        &format!("v1/roles/{target}"),
        &["-H", &header, "--data-binary", body],
    );
    assert_eq!(got.status, 200, "{got:?}");
    got.body
}

fn read(served: &Served, target: &str, last_id: Option<&str>) -> Reader {
    let reader = served.stream(&format!("v1/roles/{target}"), last_id);
    assert_eq!(next(&reader).1["event"], "holding");
    reader
}

/// The very next event, with its id.
fn next(reader: &Reader) -> (String, Value) {
    let mut id = String::new();
    loop {
        match reader.0.line().split_once(": ") {
            Some(("id", text)) => text.clone_into(&mut id),
            Some(("data", text)) => return (id, serde_json::from_str(text).unwrap()),
            _ => {}
        }
    }
}

#[test]
fn every_kind_of_message_has_its_headers() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1"]);
    let reader = served.read("chat", None);
    served.post("v1/roles/chat/messages", "bare");
    assert_eq!(reader.next("message").1["headers"], json!({}));
    for target in [
        "chat/messages",
        "chat/messages?to=one",
        "chat/messages?order=total",
        "ch*/messages?pattern=true",
    ] {
        output(start(&served, &format!("roles/{target}"), &["-d", "hi"]));
        assert_eq!(reader.next("message").1["headers"], headers(), "{target}");
    }
    // The node's own command receives broadcasts.
    output(start(
        &served,
        "roles/*/messages?pattern=true",
        &["-d", "hi"],
    ));
    assert_eq!(served.node.event("message")["headers"], headers());

    place.write("file", &"x".repeat(100_000));
    let file = format!("@{}", place.path("file").display());
    output(start(&served, "roles/chat/messages", &["-d", &file]));
    assert_eq!(reader.next("large").1["headers"], headers());
    let chunked = ["-H", "Transfer-Encoding: chunked", "-d", &file];
    let sending = start(&served, "roles/chat/messages", &chunked);
    let (_, large) = reader.next("large");
    assert_eq!(large["headers"], headers());
    has_fields(
        &served
            .get(&large["payload_at"].as_str().unwrap()[1..], &[])
            .headers,
    );
    output(sending);

    let ask = |query: &str, args: &[&str]| {
        let path = format!("roles/chat/requests{query}");
        let asking = start(&served, &path, &[args, &["-d", "?"]].concat());
        let (_, request) = reader.next("message");
        assert_eq!(request["headers"], headers());
        let reply = format!("requests/{}/reply", request["request"]);
        // A reply that is refused leaves the request open.
        let refused = served.get(
            &format!("v1/{reply}"),
            &["-H", "Rolecast-Header-: x", "-d", "!"],
        );
        refused.is_problem(400, "malformed", false);
        output(start(&served, &reply, &["-d", "!"]));
        output(asking)
    };
    let parsed = |text: String| serde_json::from_str::<Value>(&text).unwrap();
    has_fields(&ask("", &["-i"]));
    assert_eq!(
        parsed(ask("", &["-H", "Accept: application/json"]))["headers"],
        headers()
    );
    assert_eq!(
        parsed(ask("?to=all", &[]))["answers"][0]["headers"],
        headers()
    );

    let _clients = [(); 2].map(|()| start(&served, "queues/mail/jobs", &["-d", "hi"]));
    let take = "v1/queues/mail/take?wait=20";
    assert_eq!(parsed(served.post(take, ""))["headers"], headers());
    has_fields(
        &served
            .get(take, &["-d", "", "-H", "Accept: application/octet-stream"])
            .headers,
    );
}

#[test]
fn headers_fit_up_to_their_limits_and_bad_ones_send_nothing() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let reader = served.read("chat", None);
    let post = |path: &str, fields: &[String]| {
        let args = fields.iter().flat_map(|field| ["-H", field]);
        served.get(path, &args.chain(["-d", "hi"]).collect::<Vec<_>>())
    };
    let many = |count: usize, bytes: usize| -> Vec<String> {
        let field = |number| format!("Rolecast-Header-h{number:02}: {}", "x".repeat(bytes - 3));
        (0..count).map(field).collect()
    };
    let fields = |fields: &[&str]| fields.iter().map(ToString::to_string).collect();
    for (wrong, why) in [
        (many(33, 4), "at most 32"),
        (many(1, 8_193), "at most 8192"),
        (
            fields(&["Rolecast-Header-A: 1", "rolecast-header-a: 1"]),
            "twice",
        ),
        (
            fields(&["traceparent: 1", "Rolecast-Header-Traceparent: 2"]),
            "twice",
        ),
        (fields(&["Rolecast-Header-A: 1\t2"]), "control character"),
        (
            fields(&["Rolecast-Headers: a=1%0d%0aSet-Cookie: b"]),
            "control character",
        ),
        (fields(&["Rolecast-Headers: a%3Ab=1"]), "not a header name"),
        (fields(&["Rolecast-Headers: a=%ff"]), "UTF-8"),
        (fields(&["Rolecast-Header: a=1"]), "means nothing"),
        (fields(&["Rolecast-Headers-A: 1"]), "means nothing"),
        (fields(&["Rolecast-A: 1"]), "means nothing"),
    ] {
        for path in [
            "roles/chat/messages",
            "roles/chat/requests",
            "queues/mail/jobs",
        ] {
            let refused = post(&format!("v1/{path}"), &wrong);
            refused.is_problem(400, "malformed", false);
            assert!(
                refused.body.contains("not sent") && refused.body.contains(why),
                "{refused:?}"
            );
        }
    }
    let mut latin = served.curl("v1/roles/chat/messages", &["-d", "hi"]);
    latin
        .arg("-H")
        .arg(OsStr::from_bytes(b"Rolecast-Header-City: Z\xfcrich"));
    assert!(output(Process::start(latin)).contains("is not UTF-8"));

    assert_eq!(post("v1/roles/chat/messages", &many(32, 256)).status, 200);
    let (_, first) = reader.next("message");
    assert_eq!(first["headers"].as_object().unwrap().len(), 32);
    let allowed = fields(&["tracestate: a=1,\tb=2", "Rolecast-Node: 17"]);
    assert_eq!(post("v1/roles/chat/messages", &allowed).status, 200);
    assert_eq!(
        reader.next("message").1["headers"],
        json!({ "tracestate": "a=1,b=2" })
    );
}

#[test]
fn a_reader_of_a_pattern_gets_multicasts_and_no_work() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1"]);
    let sender = Served::start(&place, &["--seed", &served.addr()]);
    let holder = served.read("orders:new", None);
    let node = json!([served.json("v1/node")["node"]]);
    eventually("the holder is known", || {
        sender.json("v1/roles/orders:new")["holders"] == node
    });
    sender.post("v1/roles/orders:new/messages?ack=true", "before");
    holder.next("message");

    let all = read(&served, "orders%3A%2A/messages", None);
    let listed = json!({ "role": "orders:paid", "holders": [], "subscribers": node });
    eventually("the pattern is known", || {
        sender.json("v1/roles/orders:paid") == listed
    });
    assert_eq!(sender.json("v1/roles/orders:*")["holders"], node);
    assert_eq!(sender.json("v1/roles/other")["subscribers"], json!([]));
    for work in ["requests", "requests?to=all", "messages?to=one"] {
        let refused = sender.get(&format!("v1/roles/orders:paid/{work}"), &["-d", "?"]);
        refused.is_problem(503, "no-holder", false);
        assert!(
            refused.body.contains("a subscriber of orders:*"),
            "{refused:?}"
        );
    }
    sender.post("v1/roles/orders:new/messages", "17 shoes");
    assert_eq!(all.next("started").1["role"], "orders:new");
    assert_eq!(all.next("message").1["role"], "orders:new");
    assert_eq!(holder.next("message").1["payload"], "17 shoes");
    for query in ["", "?order=total"] {
        sender.post(&format!("v1/roles/orders:paid/messages{query}"), "3 hats");
        assert_eq!(all.next("message").1["role"], "orders:paid");
    }
    for wrong in [
        "orders:*/messages?unique=true",
        "rolecast:*/messages",
        "a/messages?where=b",
        "a/messages?where=region!=eu",
    ] {
        served
            .get(&format!("v1/roles/{wrong}"), &[])
            .is_problem(400, "malformed", false);
    }
    let everyone = served.get("v1/roles/*/messages", &[]);
    assert!(everyone.body.contains("means broadcasts"), "{everyone:?}");
}

#[test]
fn a_subscriber_or_a_filter_that_is_away_delays_no_sender_and_loses_nothing() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    for (target, role, flood) in [
        ("p:*/messages?program=a&where=region=eu", "p:x", 100),
        ("q/messages?program=a&where=region=eu", "q", 100),
        ("r:*/messages?program=a", "r:x", 0),
    ] {
        drop(read(&served, target, None));
        served.await_readers(0);
        let is_skipped = |region: &str, body: &str| {
            let sent = send(&served, &format!("{role}/messages?ack=true"), region, body);
            assert!(sent.contains("\"lost\":[]"), "{target}: {sent}");
            !sent.contains("\"skipped\":[]")
        };
        assert!(is_skipped("eu", "mine"), "no program has it yet");
        // curl sends this once for each number: more than a window.
        let path = format!("v1/roles/{role}/messages?timeout=[20-{}]", 20 + flood);
        let body = if flood > 0 {
            "x".repeat(60_000)
        } else {
            "other".to_owned()
        };
        output(served.begin(&path, &["-f", "-d", &body]));
        assert!(
            is_skipped("us", "not mine"),
            "a plain stream acknowledges nothing"
        );
        assert_eq!(
            read(&served, target, None).next("message").1["payload"],
            "mine"
        );
    }
}

#[test]
fn each_reader_can_fetch_a_large_payload_and_its_sender_waits_for_none() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let readers = [(); 3].map(|()| read(&served, "f:*/messages", None));
    place.write("file", &"x".repeat(9 << 20));
    let file = format!("@{}", place.path("file").display());
    let sent = send(&served, "f:x/messages?ack=true&timeout=25", "eu", &file);
    assert!(sent.contains("\"acknowledged\":0"), "{sent}");
    for reader in &readers[..2] {
        let (_, large) = reader.next("large");
        let fetch = || served.get(&large["payload_at"].as_str().unwrap()[1..], &[]);
        let fetched = fetch();
        assert_eq!((fetched.status, fetched.body.len()), (200, 9 << 20));
        // It would take another reader's.
        fetch().is_problem(404, "gone", false);
    }
}

#[test]
fn each_reader_has_its_own_filter_and_loses_nothing_while_it_restarts() {
    const EUROPE: &str = "orders/messages?program=a&where=region=eu*&where=Region%3Deu-west";
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let europe = read(&served, EUROPE, None);
    let america = read(&served, "orders/messages?where=region=us", None);
    let acked = |region: &str, body: &str| {
        let sent = send(&served, "orders/messages?ack=true", region, body);
        assert!(sent.contains("\"lost\":[]"), "{sent}");
    };
    place.write("file", &"x".repeat(9 << 20));
    acked("eu-north", &format!("@{}", place.path("file").display()));
    for region in ["us", "eu-north", "eu-west"] {
        acked(region, region);
    }
    assert_eq!(next(&america).1["payload"], "us");
    let (id, message) = next(&europe);
    assert_eq!(message["payload"], "eu-west");

    drop(europe);
    served.await_readers(1);
    send(&served, "orders/messages?ack=true", "eu-west", "resumed");
    let europe = read(&served, EUROPE, Some(&id));
    assert_eq!(next(&europe).1["payload"], "resumed");
    drop(europe);
    served.await_readers(1);
    send(&served, "orders/messages?ack=true", "eu-west", "restarted");

    // Work is not filtered.
    send(&served, "orders/messages?to=one", "asia", "single");
    assert_eq!(next(&america).1["payload"], "single");
    let asking = start(&served, "roles/orders/requests", &["-d", "?"]);
    served.post(
        &format!("v1/requests/{}/reply", next(&america).1["request"]),
        "!",
    );
    assert_eq!(output(asking), "!");

    let europe = read(
        &served,
        "orders/messages?program=a&where=region=eu-west&where=region=eu*",
        None,
    );
    assert_eq!(next(&europe).1["payload"], "restarted");
}
