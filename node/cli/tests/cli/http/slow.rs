//! Readers that are slow or stop, and what their senders learn.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use nix::sys::signal::Signal;
use rolecast_test_support::eventually;
use serde_json::{Value, json};

use super::{Served, output};
use crate::place::Place;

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
fn a_plain_stream_holds_up_no_sender_and_acknowledges_no_message() {
    check_receipts(60_000, "message");
}

#[test]
fn a_plain_stream_holds_up_no_sender_and_acknowledges_no_large_message() {
    check_receipts(120_000, "large");
}

/// Sends 36 MB of events with this name to a reader that does not read.
fn check_receipts(payload_bytes: usize, name: &str) {
    let count = 36_000_000 / payload_bytes;
    let place = Place::new();
    let (holder, other) = two_nodes(&place);
    let node = holder.json("v1/node")["node"].clone();
    place.write("payload", &"x".repeat(payload_bytes));
    let payload = format!("@{}", place.path("payload").display());
    let mut skipped_in_all = 0;
    for (role, sender) in [("far", &other), ("near", &holder)] {
        let mut slow = lazy_reader(&holder, &format!("{role}/messages"));
        let path = format!(
            "v1/roles/{role}/messages?ack=true&timeout=[31-{}]",
            30 + count
        );
        let sending = sender.begin(&path, &["--data-binary", &payload]);
        let receipts = Vec::from_iter(output(sending).lines().map(parse));
        assert_eq!(receipts.len(), count);
        for receipt in receipts {
            assert_eq!(
                (&receipt["acknowledged"], &receipt["skipped"]),
                (&json!(0), &json!([node]))
            );
        }
        let mut taken = 0;
        let skipped = loop {
            let event = slow.next().unwrap();
            if event["event"] == name {
                taken += 1;
                assert_eq!(event["seq"], taken);
            } else if let Some(skipped) = event["events"].as_u64() {
                break skipped as usize;
            }
        };
        assert!(taken >= count * 46 / 100, "16 MiB fit");
        assert_eq!(taken + skipped, count);
        skipped_in_all += skipped;
        let counted = holder.figures([
            "rolecast_http_events_skipped_total",
            "rolecast_http_events_lagged_total",
        ]);
        assert_eq!(counted.map(|count| count as usize), [skipped_in_all; 2]);
    }
}

#[test]
fn a_slow_observer_misses_messages_and_fails_no_sender() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    place.write("payload", &"x".repeat(60_000));
    let payload = format!("@{}", place.path("payload").display());
    let mut slow = lazy_reader(&served, "news/messages?observe=true");
    let path = "v1/roles/news/messages?ack=true&if_nobody=drop&timeout=[31-630]";
    let sending = served.begin(path, &["--data-binary", &payload]);
    let receipts = Vec::from_iter(output(sending).lines().map(parse));
    assert_eq!(receipts.len(), 600);
    assert!(receipts.iter().all(|receipt| receipt["holders"] == 0));
    assert!(slow.any(|event| event["event"] == "skipped"));
}

#[test]
fn with_back_pressure_only_what_is_confirmed_is_acknowledged() {
    let place = Place::new();
    let (holder, sender) = two_nodes(&place);
    let path = "v1/roles/news/messages?slow=wait&program=billing";
    let reader = holder.stream(path, None);
    reader.next("holding");
    let send = |timeout| format!("v1/roles/news/messages?ack=true&timeout={timeout}");
    let unconfirmed = sender.get(&send("300ms"), &["-d", "first"]);
    unconfirmed.is_problem(504, "no-answer", true);
    let second = sender.begin(&send("20"), &["-d", "second"]);
    assert_eq!(reader.next("message").1["payload"], "first");
    let (id, _) = reader.next("message");
    holder.post(&format!("v1/roles/news/ack?upto={id}"), "");
    assert_eq!(parse(&output(second))["acknowledged"], 1);

    let third = sender.begin(&send("20"), &["-d", "third"]);
    reader.next("message");
    drop(reader);
    holder.await_readers(0);
    let successor = holder.stream(path, None);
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
fn with_back_pressure_a_large_message_acknowledges_neither_itself_nor_an_earlier_one() {
    let place = Place::new();
    let (holder, sender) = two_nodes(&place);
    let reader = holder.stream("v1/roles/news/messages?slow=wait", None);
    let (greeting, _) = reader.next("holding");
    let send = |body: &str| sender.begin("v1/roles/news/messages?ack=true", &["-d", body]);
    let short = send("short");
    reader.next("message");
    let large = send(&"x".repeat(100_000));
    reader.next("large");
    // Longer than an acknowledgement is delayed.
    std::thread::sleep(Duration::from_millis(100));
    let leave = format!("v1/roles/news/messages?after={greeting}&release=true");
    assert_eq!(holder.get(&leave, &["-X", "DELETE"]).status, 204);
    for receipt in [short, large].map(output) {
        assert_eq!(parse(&receipt)["acknowledged"], 0, "{receipt}");
    }
}

#[test]
fn a_short_message_does_not_overtake_a_large_one() {
    let place = Place::new();
    let (holder, sender) = two_nodes(&place);
    let reader = holder.read("document", None);
    let lines = format!("{}\npatch\n", "x".repeat(500_000)).repeat(5);
    let sent = place.visit_with_input(&sender.addr(), &["publish", "document"], &lines);
    assert_eq!(sent.code, Some(0));
    for seq in 1..=10 {
        let name = if seq % 2 == 1 { "large" } else { "message" };
        assert_eq!(reader.next(name).1["seq"], seq);
    }
}

#[test]
fn requests_that_a_closing_reader_has_not_begun_go_to_another_holder() {
    let place = Place::new();
    let (stops, stays) = two_nodes(&place);
    let closing = stops.read("pricing", None);
    let ask = |text| {
        let asking = stays.begin("v1/roles/pricing/requests?timeout=20", &["-d", text]);
        (asking, closing.next("message"))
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
fn a_message_for_one_node_waits_there_for_the_next_reader() {
    let place = Place::new();
    let (restarts, other) = two_nodes(&place);
    let node = restarts.json("v1/node")["node"].clone();
    let to_node = format!("v1/roles/mail/messages?to={}", node.as_str().unwrap());
    let _excluded = other.read("mail", None);
    let closing = restarts.stream("v1/roles/mail/messages?program=mailer", None);
    let (first_id, _) = closing.next("holding");
    other.post(&to_node, "unread");
    closing.next("message");
    let leave = format!("v1/roles/mail/messages?after={first_id}");
    assert_eq!(restarts.get(&leave, &["-X", "DELETE"]).status, 204);
    let meanwhile = other.begin(&to_node, &["-f", "-d", "meanwhile"]);
    let next = restarts.read("mail", None);
    for payload in ["unread", "meanwhile"] {
        assert_eq!(next.next("message").1["payload"], payload);
    }
    output(meanwhile);
}

#[test]
fn a_node_that_stops_waits_until_its_reader_has_confirmed() {
    let place = Place::new();
    let (holder, sender) = two_nodes(&place);
    let reader = holder.stream("v1/roles/news/messages?slow=wait", None);
    reader.next("holding");
    let path = "v1/roles/news/messages?ack=true&timeout=20";
    let sending = sender.begin(path, &["-d", "last"]);
    let (id, _) = reader.next("message");
    holder.node.signal(Signal::SIGTERM);
    eventually("it stops", || holder.get("readyz", &[]).status == 503);
    // Longer than a node takes to leave when nothing delays it.
    std::thread::sleep(Duration::from_millis(300));
    holder.post(&format!("v1/roles/news/ack?upto={id}"), "");
    assert_eq!(parse(&output(sending))["acknowledged"], 1);
}
