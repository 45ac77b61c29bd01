//! Readers that are slow or stop, and what their senders learn.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{Served, output};
use crate::process::{Place, eventually};

fn two_nodes(place: &Place) -> (Served, Served) {
    let first = Served::start(place, &[]);
    let second = Served::start(place, &["--seed", &first.addr()]);
    eventually("they have met", || {
        first.json("v1/members")["members"][1].is_object()
    });
    (first, second)
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| panic!("{text}"))
}

/// The events of a reader that reads only when it is asked for the next one.
fn lazy_reader(served: &Served, path: &str) -> impl Iterator<Item = Value> + use<> {
    let mut stream = TcpStream::connect(served.address()).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    // HTTP/1.0 has no chunks.
    let request = format!("GET /v1/roles/{path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let lines = BufReader::new(stream).lines();
    let mut events = lines.filter_map(|line| Some(parse(line.unwrap().strip_prefix("data: ")?)));
    assert_eq!(events.next().unwrap()["event"], "holding");
    events
}

#[test]
fn a_receipt_names_the_node_for_exactly_the_messages_that_a_reader_has_missed() {
    let place = Place::new();
    let (holder, other) = two_nodes(&place);
    let node = holder.json("v1/node")["node"].clone();
    // JSON writes each of these bytes as six.
    place.write("payload", &"\u{1}".repeat(60_000));
    let payload = format!("@{}", place.path("payload").display());
    let mut skipped_in_all = 0;
    for (role, sender) in [("far", &other), ("near", &holder)] {
        let mut slow = lazy_reader(&holder, &format!("{role}/messages"));
        let path = format!("v1/roles/{role}/messages?ack=true&timeout=[31-130]");
        let sending = sender.curl(&path, &["--data-binary", &payload]).spawn();
        let receipts = Vec::from_iter(output(sending.unwrap()).lines().map(parse));
        assert_eq!(receipts.len(), 100);
        let (taken, skipped): (Vec<_>, Vec<_>) = (1..)
            .zip(receipts)
            .partition(|(_, receipt)| receipt["acknowledged"] == 1);
        assert!(taken.len() >= 46, "16 MiB fit");
        assert!(!skipped.is_empty(), "36 MB do not");
        for (seq, receipt) in taken {
            assert_eq!(receipt["skipped"], json!([]));
            let message = slow.find(|event| event["event"] == "message").unwrap();
            assert_eq!(message["seq"], seq);
        }
        assert!(
            skipped
                .iter()
                .all(|(_, receipt)| receipt["skipped"] == json!([node]))
        );
        assert_eq!(slow.next().unwrap()["event"], "skipped");
        skipped_in_all += skipped.len();
        let counted = holder.figure("rolecast_http_events_skipped_total");
        assert_eq!(counted as usize, skipped_in_all);
    }
}

#[test]
fn a_slow_observer_misses_messages_and_fails_no_sender() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    place.write("payload", &"\u{1}".repeat(60_000));
    let payload = format!("@{}", place.path("payload").display());
    let mut slow = lazy_reader(&served, "news/messages?observe=true");
    let path = "v1/roles/news/messages?ack=true&timeout=[31-130]";
    let sending = served.curl(path, &["--data-binary", &payload]).spawn();
    let receipts = Vec::from_iter(output(sending.unwrap()).lines().map(parse));
    assert_eq!(receipts.len(), 100);
    assert!(
        receipts
            .iter()
            .all(|receipt| receipt["skipped"] == json!([]))
    );
    assert!(slow.any(|event| event["event"] == "skipped"));
}

#[test]
fn with_back_pressure_only_what_is_confirmed_is_acknowledged() {
    let place = Place::new();
    let (holder, sender) = two_nodes(&place);
    let reader = holder.stream("v1/roles/news/messages?slow=wait", None);
    reader.next("holding");
    let send = |timeout| format!("v1/roles/news/messages?ack=true&timeout={timeout}");
    let unconfirmed = sender.get(&send("300ms"), &["-d", "first"]);
    unconfirmed.is_problem(504, "no-answer", true);
    let second = sender.curl(&send("20"), &["-d", "second"]).spawn().unwrap();
    assert_eq!(reader.next("message").1["payload"], "first");
    let (id, _) = reader.next("message");
    holder.post(&format!("v1/roles/news/ack?upto={id}"), "");
    assert_eq!(parse(&output(second))["acknowledged"], 1);

    let third = sender.curl(&send("20"), &["-d", "third"]).spawn().unwrap();
    reader.next("message");
    drop(reader);
    holder.await_readers(0);
    let successor = holder.stream("v1/roles/news/messages?slow=wait", None);
    let (greeting, _) = successor.next("holding");
    assert_eq!(successor.next("message").1["payload"], "third");
    let leave = format!("v1/roles/news/messages?after={greeting}&release=true");
    assert_eq!(holder.get(&leave, &["-X", "DELETE"]).status, 204);
    let receipt = parse(&output(third));
    assert_eq!(receipt["acknowledged"], 0, "{receipt}");
    let gone = holder.get(&format!("v1/roles/news/ack?upto={greeting}"), &["-d", ""]);
    gone.is_problem(404, "gone", false);
}

#[test]
fn requests_that_a_closing_reader_has_not_begun_go_to_another_holder() {
    let place = Place::new();
    let (stops, stays) = two_nodes(&place);
    let closing = stops.read("pricing", None);
    let ask = |text| {
        let mut curl = stays.curl("v1/roles/pricing/requests?timeout=20", &["-d", text]);
        (curl.spawn().unwrap(), closing.next("message"))
    };
    let reply = |served: &Served, request: &Value| {
        let path = format!("v1/requests/{}/reply", request["request"]);
        served.post(&path, request["payload"].as_str().unwrap());
    };
    let (begun, (last_id, in_hand)) = ask("begun");
    let (answered, (_, early)) = ask("answered");
    let (unread, _) = ask("unread");
    reply(&stops, &early);
    let other = stays.read("pricing", None);
    let leave = format!("v1/roles/pricing/messages?after={last_id}");
    assert_eq!(stops.get(&leave, &["-X", "DELETE"]).status, 204);

    let (_, moved) = other.next("message");
    reply(&stays, &moved);
    reply(&stops, &in_hand);
    assert_eq!(
        [begun, answered, unread].map(output),
        ["begun", "answered", "unread"]
    );
    stays.post("v1/roles/pricing/messages", "nothing else");
    assert_eq!(other.next("message").1["payload"], "nothing else");
}

#[test]
fn a_node_that_stops_waits_until_its_reader_has_confirmed() {
    let place = Place::new();
    let (holder, sender) = two_nodes(&place);
    let reader = holder.stream("v1/roles/news/messages?slow=wait", None);
    reader.next("holding");
    let path = "v1/roles/news/messages?ack=true&timeout=20";
    let sending = sender.curl(path, &["-d", "last"]).spawn().unwrap();
    let (id, _) = reader.next("message");
    holder.node.signal(Signal::SIGTERM);
    eventually("it stops", || holder.get("readyz", &[]).status == 503);
    // Longer than a node takes to leave when nothing delays it.
    std::thread::sleep(Duration::from_millis(300));
    holder.post(&format!("v1/roles/news/ack?upto={id}"), "");
    assert_eq!(parse(&output(sending))["acknowledged"], 1);
}
