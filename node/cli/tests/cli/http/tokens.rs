//! Tokens with limited rights.

use rolecast_test_support::{Process, eventually};
use serde_json::Value;

use super::{Got, Reader, Served, output};
use crate::place::Place;

#[test]
fn a_limited_token_has_its_rights_and_no_others() {
    let place = Place::new();
    place.write(
        "tokens",
        "[shop]\ntoken = '0123456789abcdef'\nsend = ['orders:*']\nhold = ['mail']",
    );
    let served = Served::start(&place, &["--http-tokens", "tokens", "--role", "orders:new"]);
    assert_eq!(served.get("v1/members", &[]).status, 401);
    for (method, path, refusal) in [
        ("GET", "v1/members", None),
        ("POST", "v1/roles/orders:new/messages", None),
        ("POST", "v1/queues/mail/take?wait=1ms", None),
        (
            "GET",
            "v1/roles/orders:new/messages",
            Some("right to hold orders:new"),
        ),
        ("GET", "v1/roles/*/messages", Some("right to hold *")),
        (
            "POST",
            "/v1/%72oles/mail//requests",
            Some("right to send to mail"),
        ),
        ("POST", "v1/roles/o*/messages", Some("right to send to o*")),
        ("POST", "v1/queues/mail/jobs", Some("right to send to mail")),
        (
            "POST",
            "v1/queues/orders:new/take",
            Some("right to hold orders:new"),
        ),
        (
            "GET",
            "v1/kept/orders:new/messages",
            Some("right to hold orders:new"),
        ),
        ("GET", "v1/tickets/db@1", Some("right to send to db")),
        ("POST", "v1/kept/recover", Some("http-token-file")),
        ("DELETE", "v1/kept/mail/limit", Some("http-token-file")),
        (
            "POST",
            "v1/kept/db/consumers/a/rewind",
            Some("right to hold db"),
        ),
        ("POST", "v1/electors/recover", Some("http-token-file")),
        (
            "POST",
            "v1/electors/resize?seats=3",
            Some("http-token-file"),
        ),
        ("POST", "v1/keepers/1/readmit", Some("http-token-file")),
        ("POST", "v1/revocations/1", Some("http-token-file")),
        ("GET", "v1/clients", Some("http-token-file")),
        (
            "POST",
            "v1/roles/orders:new/messages?service=true",
            Some("http-token-file"),
        ),
        (
            "POST",
            "v1/roles/mail/messages/batch",
            Some("right to send to mail"),
        ),
        ("POST", "v1/queues/db/take/batch", Some("right to hold db")),
        ("POST", "v1/roles/db/ack", Some("right to hold db")),
        (
            "DELETE",
            "v1/tickets/orders:new@1",
            Some("right to hold orders:new"),
        ),
    ] {
        let got = served.get(
            path,
            &["-X", method, "-H", "Authorization: Bearer 0123456789abcdef"],
        );
        match refusal {
            None => assert!(got.status < 300, "{path}: {got:?}"),
            Some(why) => assert!(
                got.status == 403 && got.body.contains(why),
                "{path}: {got:?}"
            ),
        }
    }
}

#[test]
fn the_full_token_revokes_a_credential() {
    let place = Place::new();
    place.write("token", "0123456789abcdef");
    let flags = ["--http-token-file", "token", "--state-dir", "state"];
    let served = Served::start(&place, &flags);
    let ask = |method, path: &str| {
        served.get(
            path,
            &["-X", method, "-H", "Authorization: Bearer 0123456789abcdef"],
        )
    };
    let id = "ababababababababababab00ffffffff";
    assert_eq!(ask("POST", "v1/revocations/abab").status, 400);
    assert_eq!(ask("POST", &format!("v1/revocations/{id}")).status, 200);
    let stored = std::fs::read_to_string(place.path("state/revoked")).unwrap();
    assert!(stored.contains(id), "{stored}");
    assert!(ask("GET", "v1/revocations").body.contains(id));
}

/// A keeper whose tokens are their names, padded with hyphens.
struct Guarded(Served);

impl Guarded {
    fn start(place: &Place) -> Self {
        let table = |name, rights| format!("[{name}]\ntoken = '{name:-<16}'\n{rights}\n");
        let tables = [
            table("bank", "hold = ['payments']"),
            table("till", "send = ['payments']"),
            table("shop", "send = ['shop']\nhold = ['shop']"),
            table("prometheus", ""),
        ];
        place.write("tokens", &tables.concat());
        place.write("token", &format!("{:-<16}", "admin"));
        let flags = "--http-token-file token --http-tokens tokens --elector 1/1 --state-dir state --store store";
        Guarded(Served::start(place, &Vec::from_iter(flags.split(' '))))
    }

    /// Begins a request such as `GET v1/node`.
    fn begin(&self, token: &str, line: &str, args: &[&str]) -> Process {
        let (method, path) = line.split_once(' ').unwrap();
        let bearer = format!("Authorization: Bearer {token:-<16}");
        self.0
            .begin(path, &[&["-X", method, "-H", &bearer], args].concat())
    }

    fn call(&self, token: &str, line: &str, args: &[&str]) -> Got {
        Got::of(self.begin(token, line, &[&["-i"], args].concat()))
    }

    #[track_caller]
    fn json(&self, token: &str, line: &str, args: &[&str]) -> Value {
        let got = self.call(token, line, args);
        assert!(got.status < 300, "{line}: {got:?}");
        serde_json::from_str(&got.body).unwrap_or_default()
    }

    #[track_caller]
    fn assert_refused(&self, tokens: &[&str], line: &str) {
        for token in tokens {
            let got = self.call(token, line, &[]);
            assert_eq!(got.status, 403, "{token}, {line}: {got:?}");
        }
    }

    #[track_caller]
    fn assert_item_refused(&self, line: &str, batch: &str) {
        let got = self.call("shop", line, &["-d", batch]);
        got.is_problem(424, "batch-failed", false);
        let answer: Value = serde_json::from_str(&got.body).unwrap();
        assert_eq!(answer["results"][0]["status"], 403, "{answer}");
    }
}

const NO_HOLDERS: &[&str] = &["prometheus", "shop", "till"];

#[test]
fn the_id_of_a_job_or_a_ticket_is_of_no_use_without_the_right_to_its_queue() {
    let place = Place::new();
    let node = Guarded::start(&place);
    let stored = node.json("till", "POST v1/queues/payments/jobs?wait=0", &[]);
    let ticket = stored["ticket"].as_str().unwrap();
    let job = &node.json("bank", "POST v1/queues/payments/take?wait=50", &[])["job"];
    for action in [
        "done",
        "failed",
        "reject",
        "back",
        "back?begun=true",
        "alive",
    ] {
        node.assert_refused(NO_HOLDERS, &format!("POST v1/jobs/{job}/{action}"));
    }
    node.assert_refused(NO_HOLDERS, &format!("GET v1/jobs/{job}/parts/1"));
    let batch = format!(r#"{{"jobs": [{{"job": {job}, "end": "done"}}]}}"#);
    node.assert_item_refused("POST v1/jobs/batch", &batch);
    let follow = format!("GET v1/tickets/{ticket}");
    let delete = format!("DELETE v1/tickets/{ticket}");
    for line in [&follow, &format!("{follow}/status"), &delete] {
        node.assert_refused(&["prometheus", "shop"], line);
    }

    node.json("bank", &format!("POST v1/jobs/{job}/done"), &["-d", "paid"]);
    let result = node.call("till", &format!("{follow}?wait=50"), &[]);
    assert_eq!(result.body, "paid");
    node.assert_refused(&["prometheus", "shop"], &follow);
    node.assert_refused(&["till"], &delete);
    node.json("bank", &delete, &[]);
}

#[test]
fn the_id_of_a_claim_a_request_or_a_payload_is_of_no_use_without_the_right_to_its_role() {
    let place = Place::new();
    let node = Guarded::start(&place);
    let claiming = "GET v1/roles/payments/messages?unique=true&renew=true&lease=60";
    let owner = Reader(node.begin("bank", claiming, &[]));
    let claim = &owner.next("holding").1["claim"];
    owner.next("owner");
    let renew = format!("POST v1/claims/{claim}/renew");
    let release = format!("DELETE v1/claims/{claim}");
    node.assert_refused(NO_HOLDERS, &renew);
    node.assert_refused(NO_HOLDERS, &release);
    node.json("bank", &renew, &[]);

    let asking = node.begin("till", "POST v1/roles/payments/requests?timeout=50", &[]);
    let request = &owner.next("message").1["request"];
    let reply = format!("POST v1/requests/{request}/reply");
    node.assert_refused(NO_HOLDERS, &reply);
    let batch = format!(r#"{{"replies": [{{"request": {request}}}]}}"#);
    node.assert_item_refused("POST v1/requests/batch", &batch);
    node.json("bank", &reply, &["-d", "paid"]);
    assert_eq!(output(asking), "paid");

    let long = "x".repeat(100_000);
    let chunked = ["-H", "Transfer-Encoding: chunked", "-d", &long];
    node.json("till", "POST v1/roles/payments/messages", &chunked);
    let (_, large) = owner.next("large");
    let fetch = format!("GET {}", &large["payload_at"].as_str().unwrap()[1..]);
    let visitor = node.json(
        "shop",
        "POST v1/tokens",
        &["-d", r#"{"subscribe": ["shop"]}"#],
    );
    node.assert_refused(&[visitor["token"].as_str().unwrap()], &fetch);
    node.assert_refused(NO_HOLDERS, &fetch);
    assert_eq!(node.call("bank", &fetch, &[]).body.len(), long.len());
    node.json("bank", &release, &[]);
}

#[test]
fn a_token_lists_only_the_names_that_it_may_use() {
    let place = Place::new();
    let node = Guarded::start(&place);
    let events = Reader(node.begin("shop", "GET v1/events", &[]));
    events.next("watching");
    let addr = node.json("admin", "GET v1/node", &[])["addr"].clone();
    let _listener = place.start_listener(addr.as_str().unwrap(), &["payments", "shop"]);
    let _owners = ["payments:lock", "shop"].map(|role| {
        let line = format!("GET v1/roles/{role}/messages?unique=true&lease=60");
        let owner = Reader(node.begin("admin", &line, &[]));
        owner.next("owner");
        owner
    });
    let _clients = ["payments", "shop"]
        .map(|queue| node.begin("admin", &format!("POST v1/queues/{queue}/jobs"), &[]));
    for path in [
        "v1/roles",
        "v1/members",
        "v1/owners",
        "v1/findings",
        "metrics",
    ] {
        let list = |token| node.call(token, &format!("GET {path}"), &[]).body;
        let has_both = |list: String| list.contains("\"payments") && list.contains("\"shop\"");
        eventually(path, || has_both(list("admin")));
        let own = list("shop");
        assert!(
            own.contains("\"shop\"") && !own.contains("payments"),
            "{path}: {own}"
        );
        assert_eq!(has_both(list("prometheus")), path == "metrics", "{path}");
    }
    node.assert_refused(&["prometheus", "shop"], "GET v1/roles/payments");
    node.json("till", "GET v1/roles/payments", &[]);
    events.0.find("an event with the token's role", |line| {
        assert!(!line.contains("payments"), "{line}");
        line.contains("\"shop\"").then_some(())
    });
}
