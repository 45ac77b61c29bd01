//! `rolecast send --keep-last`: what is said of lines that some holders never get.

use std::io::{BufRead as _, BufReader, Write as _, pipe};
use std::process::Stdio;
use std::thread;

use nix::sys::signal::Signal;
use rolecast_test_support::{Process, eventually};
use serde_json::{Value, json};

use crate::place::{Place, await_holders, await_log, spawn_logging, spawn_with};

#[test]
fn lines_that_a_holder_missed_while_it_was_gone_are_not_acknowledged_by_all() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let stays = place.start_listener(&seed, &["readings"]);
    let cut_off = place.start_listener(&seed, &["readings"]);
    await_holders(&node, &["readings", "readings"]);
    let mut command = place.command(&["send", "readings", "--keep-last", "--json"]);
    command.args(["--seed", &seed, "--secret-file", "mesh.secret"]);
    command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
    let (input, mut lines) = pipe().unwrap();
    let mut sender = spawn_logging(command, input);
    writeln!(lines, "sensor first").unwrap();
    let first = cut_off.event("message");
    assert_eq!(first["payload"], "sensor first");

    cut_off.signal(Signal::SIGSTOP);
    for number in 1..=100 {
        writeln!(lines, "sensor {number}").unwrap();
    }
    stays.event_where("message", |message| message["payload"] == "sensor 100");
    let down = node.event("down");
    // Until the sender has heard of that, the holder could still take the lines and acknowledge them.
    await_log(&sender, "a node is down", &down["node"]);
    cut_off.signal(Signal::SIGCONT);
    // It is a holder again when it gets one of these.
    let is_again = |message: &Value| message["payload"] == "sensor again";
    let back = thread::spawn(move || {
        cut_off.event_where("message", is_again);
        cut_off
    });
    while !back.is_finished() {
        writeln!(lines, "sensor again").unwrap();
        stays.event_where("message", is_again);
    }
    drop(lines);
    let _cut_off = back.join().unwrap();

    let receipt = sender.event("receipt");
    assert_eq!(sender.wait(), Some(1), "{receipt}");
    assert_eq!(receipt["lost"][0]["node"], down["node"], "{receipt}");
    assert!(
        receipt["lost"][0]["messages"].as_u64() >= Some(100),
        "{receipt}"
    );
}

#[test]
fn lines_that_later_ones_replaced_are_counted() {
    const LINES: usize = 12_000;
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let quick = place.start_listener(&seed, &["readings"]);
    let mut command = place.command(&["listen", "readings", "--json", "--seed", &seed]);
    command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
    command.args(["--secret-file", "mesh.secret"]);
    // Once the pipe is full, the listener takes nothing more until the test reads.
    command.stdout(Stdio::piped());
    let mut slow = Process::start_unread(command);
    let mut shown = BufReader::new(slow.take_stdout()).lines();
    assert!(shown.next().unwrap().unwrap().contains("started"));
    await_holders(&node, &["readings", "readings"]);

    let mut command = place.command(&["send", "readings", "--keep-last", "--json"]);
    command.args(["--seed", &seed, "--secret-file", "mesh.secret"]);
    command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
    // The slow listener stays blocked until the test has read all that the quick one prints.
    command.args(["--timeout", "60s"]);
    let (input, mut lines) = pipe().unwrap();
    let mut sender = spawn_with(command, input);
    let long = "x".repeat(1_000);
    for number in 1..=LINES {
        writeln!(lines, "sensor {number} {long}").unwrap();
    }
    drop(lines);
    let last = format!("sensor {LINES} {long}");
    quick.event_where("message", |message| message["payload"] == last);
    let got = thread::spawn(move || {
        let read = shown.by_ref().map(Result::unwrap);
        (read.take_while(|line| !line.contains(&last)).count(), shown)
    });
    eventually("the slow listener gets the last line", || got.is_finished());
    // The listener would leave if its output were closed.
    let (count, _shown) = got.join().unwrap();
    assert!(count < LINES, "it was slow");

    let receipt = sender.event("receipt");
    assert_eq!(sender.wait(), Some(0), "{receipt}");
    assert_eq!(receipt["messages"], LINES, "{receipt}");
    assert_eq!(receipt["lost"], json!([]), "{receipt}");
    let missing = receipt["superseded"][0]["messages"].as_u64().unwrap();
    let forgotten = receipt["forgotten"].as_u64().unwrap();
    assert!(
        missing > 0 && missing + forgotten < LINES as u64,
        "{receipt}"
    );
    slow.signal(Signal::SIGTERM);
    slow.wait();
}
