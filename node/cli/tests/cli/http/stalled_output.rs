//! A node whose output is not read.

use std::io::{BufRead as _, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rolecast_test_support::{Process, eventually};
use serde_json::Value;

use super::Served;
use crate::place::Place;

#[test]
fn a_reader_that_stalls_holds_up_only_the_messages_that_are_meant_for_it() {
    let place = Place::new();
    let node = "node --json --listen 127.0.0.1:0 --http 127.0.0.1:0 --secret-file mesh.secret --profile local --role chat -v";
    let mut command = place.command(&Vec::from_iter(node.split(' ')));
    // As under systemd, both streams lead into one socket.
    let (journal, output) = UnixStream::pair().unwrap();
    journal
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    command.stdout(OwnedFd::from(output.try_clone().unwrap()));
    command.stderr(OwnedFd::from(output));
    let node = Process::start_unread(command);
    let mut lines = BufReader::new(journal).lines().map(Result::unwrap);
    let started = lines.find(|line| line.contains("\"started\"")).unwrap();
    let started: Value = serde_json::from_str(&started).unwrap();
    let url = started["http"].as_str().unwrap().to_owned();
    let seed = started["addr"].as_str().unwrap();
    let served = Served { node, url };

    // Each visitor also makes the node's own thread log.
    let flood = (".".repeat(50_000) + "\n").repeat(120);
    let sent = place.visit_with_input(seed, &["broadcast", "--timeout", "30s"], &flood);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    let dropped = |line: &str| line.contains("stream=\"stdout\"") && !line.ends_with(" 0");
    eventually("drops are counted", || {
        served.get("metrics", &[]).body.lines().any(dropped)
    });
    assert_eq!(served.get("readyz", &[]).status, 200);
    let sent = place.visit(seed, &["send", "chat", "not dropped", "--timeout", "30s"]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    let sent = place.visit(seed, &["send", "chat", "held up", "--timeout", "500ms"]);
    assert_eq!(sent.code, Some(1), "{sent:?}");

    let mut awaited = vec!["not dropped", "lines were dropped, because stdout"];
    while !awaited.is_empty() {
        let line = lines.next().unwrap();
        awaited.retain(|text| !line.contains(text));
    }
}
