//! Names that are used briefly: publishing to nobody, and releasing roles and filters.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use rolecast_test_support::eventually;
use serde_json::{Value, json};

use super::Served;
use crate::place::Place;

impl Served {
    /// Opens a stream without a process, and waits for its first event.
    fn subscribe(&self, target: &str) -> TcpStream {
        let stream = self.ask_for_stream(target);
        await_holding(&stream);
        stream
    }

    fn ask_for_stream(&self, target: &str) -> TcpStream {
        let host = self.url.trim_start_matches("http://").trim_end_matches('/');
        let mut stream = TcpStream::connect(host).unwrap();
        let request = format!("GET /v1/roles/{target} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    /// Opens and drops many streams, in batches so that the first is still held at the end: it stays for only 30 s.
    fn come_and_go(&self, count: usize, target: impl Fn(usize) -> String) {
        for batch in Vec::from_iter(0..count).chunks(50) {
            let ask = |number: &usize| self.ask_for_stream(&target(*number));
            let streams = Vec::from_iter(batch.iter().map(ask));
            streams.iter().for_each(await_holding);
        }
    }

    fn is_held(&self, role: &str) -> bool {
        self.json(&format!("v1/roles/{role}"))["holders"] != json!([])
    }
}

#[track_caller]
fn await_holding(stream: &TcpStream) {
    let mut lines = BufReader::new(stream).lines();
    assert!(lines.any(|line| line.unwrap() == "event: holding"));
}

#[test]
fn what_is_published_to_nobody_is_dropped() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let path = "v1/roles/user:17/messages?if_nobody=drop";
    for body in ["mail".to_owned(), "x".repeat(100_000)] {
        let sent: Value = serde_json::from_str(&served.post(path, &body)).unwrap();
        assert_eq!(sent, json!({ "id": null, "holders": 0 }));
    }
    let to_one = served.get(&format!("{path}&to=one"), &["-d", "mail"]);
    to_one.is_problem(400, "malformed", false);
    let publish = || place.visit(&served.addr(), &["publish", "user:17", "hello"]);
    let dropped = publish();
    assert_eq!(dropped.code, Some(0), "{dropped:?}");
    assert!(dropped.stdout.contains("1 message dropped"), "{dropped:?}");

    let reader = served.read("user:17", None);
    served.post(path, "mail");
    assert!(publish().stdout.contains("readers that confirm nothing"));
    for payload in ["mail", "hello"] {
        assert_eq!(reader.next("message").1["payload"], payload);
    }
    drop(reader);
    served.await_readers(0);
    let unread = publish();
    assert_eq!(unread.code, Some(0), "{unread:?}");
    assert!(unread.stdout.contains("acknowledged by 0"), "{unread:?}");
    for verb in ["publish", "send", "request"] {
        for args in [&[verb, "user:*", "hi"][..], &[verb, "*", "hi", "--exact"]] {
            let refused = place.visit(&served.addr(), args);
            refused.assert_error(2, &["add --pattern"]);
        }
    }
    let habit = place.visit(&served.addr(), &["publish", "user.>", "hello"]);
    assert!(habit.stderr.contains("'user.*'"), "{habit:?}");
}

#[test]
fn a_reader_releases_its_role_at_once_if_it_closes_or_cannot_resume() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    drop(served.subscribe("stays/messages"));
    drop(served.subscribe("goes/messages?release=true"));
    eventually("the role is released", || !served.is_held("goes"));
    assert!(served.is_held("stays"));

    let reader = served.stream("v1/roles/stays/messages", None);
    let (id, _) = reader.next("holding");
    served.await_readers(1);
    let other = served.stream("v1/roles/other/messages", None);
    let (other_id, _) = other.next("holding");
    for (role, id) in [("stays", id), ("other", other_id)] {
        let path = format!("v1/roles/{role}/messages?after={id}");
        assert_eq!(served.get(&path, &["-X", "DELETE"]).status, 204);
    }
    assert!(!served.is_held("other"));
    assert!(served.is_held("stays"), "its first reader may still resume");
}

#[test]
fn roles_and_filters_without_a_reader_cause_no_refusal() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    served.come_and_go(1_100, |number| {
        format!("session:{number}/messages?slow=wait")
    });
    served.come_and_go(300, |number| format!("orders/messages?where=user={number}"));
    served.await_readers(0);
    let _last = served.subscribe("orders/messages?where=user=last");
    let metrics = served.get("metrics", &[]).body;
    assert!(metrics.contains("kind=\"filter\"} 44\n"), "{metrics}");
    assert!(served.is_held("session:0"));

    served.post(
        "v1/roles/session:*/messages?pattern=true",
        "to all that have gone",
    );
    eventually("they hold few flows open", || {
        let metrics = served.get("metrics", &[]).body;
        metrics.contains("kind=\"role\"} 76\n")
    });
}
