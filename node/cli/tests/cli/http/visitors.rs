//! Web pages of other sites, and the tokens of their visitors.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use rolecast_test_support::{Process, eventually};
use serde_json::Value;

use super::{Got, Reader, Served};
use crate::machine::Machine;
use crate::place::{Place, spawn};

const WEB: &str = "0123456789abcdef";
const ORIGIN: &str = "Origin: https://shop.example";

/// A node at which the token [`WEB`] may use `user:*`.
fn start(place: &Place, args: &[&str]) -> Served {
    let tokens = format!("[web]\ntoken = '{WEB}'\nsend = ['user:*']\nhold = ['user:*']");
    place.write("tokens", &tokens);
    Served::start(place, &[&["--http-tokens", "tokens"], args].concat())
}

fn call(served: &Served, token: &str, path: &str, args: &[&str]) -> Got {
    let bearer = format!("Authorization: Bearer {token}");
    served.get(path, &[&["-H", &bearer], args].concat())
}

fn issue(served: &Served, name: &str, valid_for: &str) -> Got {
    let body = format!(r#"{{"subscribe": ["{name}"]}}"#);
    let path = format!("v1/tokens?valid_for={valid_for}");
    call(served, WEB, &path, &["-d", &body])
}

fn token_of(issued: &Got) -> String {
    let issued: Value = serde_json::from_str(&issued.body).unwrap();
    issued["token"].as_str().unwrap().to_owned()
}

#[test]
fn a_visitor_subscribes_to_its_names_at_any_node_and_can_do_nothing_else() {
    let place = Place::new();
    let issuer = start(&place, &[]);
    let node: Value = serde_json::from_str(&call(&issuer, WEB, "v1/node", &[]).body).unwrap();
    let other = start(&place, &["--seed", node["addr"].as_str().unwrap()]);
    let token = token_of(&issue(&issuer, "user:17:*", "10m"));
    let bearer = format!("Authorization: Bearer {token}");
    let reading = other.curl("v1/roles/user:17:chat/messages", &["-H", &bearer]);
    let visitor = Reader(spawn(reading));
    visitor.next("holding");
    for (role, text, status) in [("user:17:mail", "other", 503), ("user:17:chat", "own", 200)] {
        let path = format!("v1/roles/{role}/messages?ack=true");
        assert_eq!(call(&other, WEB, &path, &["-d", text]).status, status);
    }
    assert_eq!(visitor.next("message").1["payload"], "own");
    let asked = call(&other, WEB, "v1/roles/user:17:chat/requests", &["-d", "?"]);
    asked.is_problem(503, "no-holder", false);

    for name in ["user:18:*", "user:*", "user:17", "user:170:chat", "*"] {
        let path = format!("v1/roles/{name}/messages");
        call(&other, &token, &path, &[]).is_problem(403, "not-allowed", false);
    }
    for query in ["slow=wait", "unique=true"] {
        let path = format!("v1/roles/user:17:chat/messages?{query}");
        call(&other, &token, &path, &[]).is_problem(400, "malformed", false);
    }
    let described = call(&other, WEB, "v1/openapi.json", &[]).body;
    let described: Value = serde_json::from_str(&described).unwrap();
    let mut allowed = Vec::new();
    for (path, methods) in described["paths"].as_object().unwrap() {
        let name = |part| {
            if str::starts_with(part, '{') {
                "user:17:chat"
            } else {
                part
            }
        };
        let path = Vec::from_iter(path.split('/').skip(1).map(name)).join("/");
        for (method, operation) in methods.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap();
            let method = method.to_ascii_uppercase();
            if id == "listen" || call(&other, &token, &path, &["-X", &method]).status != 403 {
                allowed.push(id);
            }
        }
    }
    allowed.sort_unstable();
    let expected = ["fetchPayload", "healthz", "listen", "readyz", "stopReading"];
    assert_eq!(allowed, expected);
}

#[test]
fn a_token_stays_within_the_rights_of_its_issuer_and_ends_its_stream_when_it_expires() {
    let place = Place::new();
    let served = start(&place, &[]);
    for name in ["bank:*", "use*"] {
        issue(&served, name, "10m").is_problem(403, "not-allowed", false);
    }
    for (name, valid_for) in [("user:17", "25h"), ("*", "1m"), ("user:17 user:18", "1m")] {
        issue(&served, name, valid_for).is_problem(400, "malformed", false);
    }
    let token = token_of(&issue(&served, "user:17", "2s"));
    let stream = call(&served, &token, "v1/roles/user:17/messages", &[]);
    assert!(stream.body.contains("holding"), "{stream:?}");
    // Otherwise curl has waited through several heartbeats, and given up.
    assert!(stream.body.ends_with("}\n\n"), "{stream:?}");
    let late = call(&served, &token, "v1/roles/user:17/messages", &[]);
    late.is_problem(401, "unauthorized", false);
    assert!(late.body.contains("expired"), "{late:?}");
}

/// Opens a stream that is never read beyond its status.
fn open_stream(served: &Served, token: &str) -> (TcpStream, bool) {
    let mut stream = TcpStream::connect(served.address()).unwrap();
    let fields = format!("Host: localhost\r\nAuthorization: Bearer {token}");
    write!(
        stream,
        "GET /v1/roles/user:17/messages HTTP/1.1\r\n{fields}\r\n\r\n"
    )
    .unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    (stream, status.ends_with(b"200"))
}

#[test]
fn one_token_has_a_limit_of_streams_that_leaves_other_tokens_alone() {
    let place = Place::new();
    let served = start(&place, &[]);
    let [careless, other] = ["10m", "11m"].map(|time| token_of(&issue(&served, "user:17", time)));
    let streams = Vec::from_iter((0..257).map(|_| open_stream(&served, &careless)));
    assert_eq!(streams.iter().filter(|(_, is_open)| *is_open).count(), 256);
    assert!(open_stream(&served, &other).1);
    drop(streams);
    eventually("it has room again", || open_stream(&served, &careless).1);
}

#[test]
fn a_frozen_page_loses_its_connection_when_its_token_has_expired() {
    let place = Place::new();
    let served = start(&place, &[]);
    // JSON writes each of these bytes as six, which no socket buffers.
    place.write("payload", &"\u{1}".repeat(2 << 20));
    let payload = format!("@{}", place.path("payload").display());
    let (_frozen, is_open) = open_stream(&served, &token_of(&issue(&served, "user:17", "3s")));
    let sent = call(
        &served,
        WEB,
        "v1/roles/user:17/messages",
        &["--data-binary", &payload],
    );
    assert!(is_open && sent.status == 200, "{sent:?}");
    eventually("it is closed", || {
        let metrics = call(&served, WEB, "metrics", &[]).body;
        let mut lines = metrics.lines();
        lines.any(|line| line.starts_with("rolecast_http_readers{") && line.ends_with(" 0"))
    });
}

#[test]
fn the_command_issues_a_token_without_a_running_mesh() {
    let place = Place::new();
    let args = "--json credential visitor --subscribe news --secret-file mesh.secret";
    let issued = place.run(&Vec::from_iter(args.split(' '))).objects();
    let token = issued[0]["token"].as_str().unwrap();
    let served = start(&place, &[]);
    assert_eq!(
        call(&served, token, "v1/roles/news/messages", &["-I"]).status,
        200
    );
}

#[test]
fn only_the_pages_of_an_allowed_origin_can_read_responses() {
    let place = Place::new();
    let node = "node --listen 127.0.0.1:0 --http 127.0.0.1:0 --secret-file mesh.secret";
    let refused = |origin, cause| {
        let args = Vec::from_iter(node.split(' ').chain(["--http-allow-origin", origin]));
        place.run(&args).assert_error(2, &[cause]);
    };
    refused("https://shop.example", "needs tokens");
    refused("*", "without a path or a wildcard");
    let served = start(
        &place,
        &["--http-allow-origin", "https://Shop.example:443/"],
    );
    let preflight = |origin| {
        let method = "Access-Control-Request-Method: GET";
        let names = "Access-Control-Request-Headers: authorization,last-event-id";
        let args = ["-X", "OPTIONS", "-H", origin, "-H", method, "-H", names];
        served.get("v1/roles/user:17/messages", &args)
    };
    let shared = "access-control-allow-origin: https://shop.example";
    let allowed = preflight(ORIGIN);
    assert_eq!(allowed.status, 204);
    for field in [shared, "allow-headers: authorization,last-event-id"] {
        assert!(allowed.headers.contains(field), "{allowed:?}");
    }
    for (token, status) in [(WEB, 200), ("wrong", 401)] {
        let fields = ["-H", ORIGIN, "-H", "Sec-Fetch-Site: cross-site"];
        let got = call(&served, token, "v1/node", &fields);
        assert!(
            got.status == status && got.headers.contains(shared),
            "{got:?}"
        );
    }
    for origin in [
        "Origin: https://shop.example.evil",
        "Origin: http://shop.example",
    ] {
        for got in [
            preflight(origin),
            call(&served, WEB, "v1/node", &["-H", origin]),
        ] {
            got.is_problem(403, "foreign-page", false);
            assert!(!got.headers.contains("access-control"), "{got:?}");
        }
    }
}

#[test]
fn a_visitor_receives_only_its_own_name_and_acknowledges_nothing() {
    let place = Place::new();
    let served = start(&place, &[]);
    let listen = |name: &str| {
        let bearer = format!(
            "Authorization: Bearer {}",
            token_of(&issue(&served, name, "10m"))
        );
        let reading = served.curl(&format!("v1/roles/{name}/messages"), &["-H", &bearer]);
        let visitor = Reader(spawn(reading));
        visitor.next("holding");
        visitor
    };
    let acknowledged = |role: &str| {
        let path = format!("v1/roles/{role}/messages?ack=true");
        let sent = call(&served, WEB, &path, &["-d", "hello"]);
        serde_json::from_str::<Value>(&sent.body).unwrap()["acknowledged"].as_u64()
    };
    let _first = listen("user:1");
    assert_eq!(acknowledged("user:1"), Some(0));
    let other = call(&served, WEB, "v1/roles/user:17/messages", &["-d", "hello"]);
    other.is_problem(503, "no-holder", false);
    let _other = listen("user:17");
    assert_eq!(acknowledged("user:17"), Some(0));
}

#[test]
fn the_operator_ends_the_earlier_tokens_of_visitors_and_a_rotation_ends_none() {
    let mut machine = Machine::new();
    let entry = |token: &str| format!("[web]\ntoken = '{token}'\nhold = ['user:*']");
    machine.place.write("tokens", &entry(WEB));
    machine.start("http = '127.0.0.1:0'\nhttp-tokens = 'tokens'\n");
    let served = Served {
        node: Process::start(Command::new("true")),
        url: machine.page.clone(),
    };
    let leaked = token_of(&issue(&served, "user:17", "24h"));
    let (mut stream, is_open) = open_stream(&served, &leaked);
    assert!(is_open);
    let reload = |first_line: &str, token: &str| {
        machine
            .place
            .write("tokens", &format!("{first_line}\n{}", entry(token)));
        machine.ok(&["reload"]);
    };
    reload("", "another token of the web server");
    assert!(open_stream(&served, &leaked).1);

    let now = Command::new("date").args(["-u", "+%FT%T.%NZ"]).output();
    let now = String::from_utf8(now.unwrap().stdout).unwrap();
    reload(&format!("visitors-since = {now}"), WEB);
    eventually("the node closes the stream", || {
        matches!(stream.read(&mut [0; 1024]), Ok(0) | Err(_))
    });
    let refused = call(&served, &leaked, "v1/roles/user:17/messages", &[]);
    refused.is_problem(401, "unauthorized", false);
    assert!(refused.body.contains("revoked"), "{refused:?}");
    // A token knows its time to a tenth of a second.
    eventually("a new token works", || {
        open_stream(&served, &token_of(&issue(&served, "user:17", "24h"))).1
    });
}
