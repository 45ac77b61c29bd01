//! `rolecast listen --raw`: nothing but what is sent.

use std::io::{Write as _, pipe};
use std::sync::mpsc;
use std::thread;

use nix::sys::signal::Signal;
use rolecast_test_support::{PATIENCE, Process, eventually};
use serde_json::Value;

use crate::place::{Place, spawn, spawn_with};

#[test]
fn what_is_sent_to_several_roles_can_be_taken_as_it_is() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let mut listener = start_raw_listener(&place, &seed, &["news", "chat"]);
    // More than travels in one piece.
    let long = "long ".repeat(20_000);
    for (role, lines) in [
        ("chat", &["\u{1b}[1mas it is", "", &long, "the last"][..]),
        ("news", &["to another role"]),
    ] {
        let sent = place.visit_with_input(&seed, &["send", role], &lines.join("\n"));
        assert_eq!(sent.code, Some(0), "{sent:?}");
        for line in lines {
            assert_eq!(listener.line(), *line);
        }
    }
    listener.signal(Signal::SIGTERM);
    assert_eq!(listener.wait(), Some(0));
}

/// Starts a listener that prints only what is sent, and so does not say when it listens.
fn start_raw_listener(place: &Place, seed: &str, roles: &[&str]) -> Process {
    let mut command = place.command(&["listen", "--raw", "--seed", seed]);
    command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
    command.args(["--secret-file", "mesh.secret"]);
    command.args(roles);
    spawn(command)
}

#[test]
fn who_began_last_may_end_first() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let listeners = [(); 2].map(|()| start_raw_listener(&place, &seed, &["long"]));
    eventually("both listen", || {
        let members = place.visit(&seed, &["members", "--json"]).objects();
        let holds = |member: &&Value| member["roles"][0] == "long";
        members.iter().filter(holds).count() == 2
    });
    let a = "a".repeat(LONG);
    let b = "b".repeat(LONG);
    let first = Feed::start(&place, &seed, "long", a.clone());
    let last = Feed::start(&place, &seed, "long", b.clone());
    for (feed, text) in [(last, b), (first, a)] {
        let mut sender = feed.end();
        for listener in &listeners {
            assert!(listener.line() == text, "another one");
        }
        assert_eq!(sender.wait(), Some(0));
    }
}

/// More than can be in flight before a listener takes some of it.
const LONG: usize = 12 << 20;

/// A sender whose input goes on.
struct Feed {
    sender: Process,
    /// The input ends with this.
    end: mpsc::Sender<()>,
}

impl Feed {
    /// Sends this much, which the holders have to take some of.
    fn start(place: &Place, seed: &str, role: &str, text: String) -> Self {
        let mut command = place.command(&["send", role, "--file", "/dev/stdin", "--seed", seed]);
        command.args(["--profile", "local", "--listen", "127.0.0.1:0"]);
        command.args(["--secret-file", "mesh.secret"]);
        let (input, mut file) = pipe().unwrap();
        let sender = spawn_with(command, input);
        let (written, is_written) = mpsc::channel();
        let (end, ended) = mpsc::channel();
        thread::spawn(move || {
            file.write_all(text.as_bytes()).unwrap();
            written.send(()).unwrap();
            let _ = ended.recv();
        });
        let taken = is_written.recv_timeout(PATIENCE);
        taken.expect("holders take what another sender has not ended");
        Feed { sender, end }
    }

    fn end(self) -> Process {
        drop(self.end);
        self.sender
    }
}

#[test]
fn a_listener_does_not_wait_for_a_sender_that_has_stalled() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let listener = start_raw_listener(&place, &seed, &["jobs"]);
    let silent = Feed::start(&place, &seed, "jobs", "x".repeat(LONG));
    let lines: Vec<String> = (0..3_000).map(|number| number.to_string()).collect();
    let sent = place.visit_with_input(&seed, &["send", "jobs"], &lines.join("\n"));
    assert_eq!(sent.code, Some(0), "{sent:?}");
    for line in &lines {
        assert_eq!(listener.line(), *line);
    }
    drop(silent);
}
