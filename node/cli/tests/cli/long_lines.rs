//! Messages that travel in several pieces, as listeners show them.

use rolecast_test_support::Process;
use serde_json::Value;

use crate::place::{Place, await_holders, spawn};

#[test]
fn long_lines_are_shown_in_their_place() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    let objects = place.start_listener(&seed, &["logs"]);
    let text = start_for_people(&place, &seed, "logs");
    await_holders(&node, &["logs", "logs"]);
    let long = "é".repeat(35_000);
    let lines = ["first", &long, "last"];
    let sent = place.visit_with_input(&seed, &["send", "logs"], &lines.join("\n"));
    assert_eq!(sent.code, Some(0), "{sent:?}");

    for (event, line) in ["message", "large", "message"].into_iter().zip(lines) {
        let shown = next_payload(&objects);
        assert_eq!(shown["event"], event);
        assert!(shown["payload"] == *line, "another one: {shown:.200}");
        let shown = text.line();
        assert!(shown.ends_with(&format!("  {line}")), "{shown:.200}");
    }
}

#[test]
fn files_are_shown_unless_they_are_too_long() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let objects = place.start_listener(&seed, &["notes"]);
    let send = |content: &[u8]| {
        std::fs::write(place.path("note"), content).unwrap();
        let sent = place.visit(&seed, &["send", "notes", "--file", "note"]);
        assert_eq!(sent.code, Some(0), "{sent:?}");
        next_payload(&objects)
    };
    let short = send(b"buy milk\n");
    assert_eq!(
        (&short["event"], &short["payload"]),
        (&"large".into(), &"buy milk\n".into())
    );
    assert_eq!(send(b"\xff\x00")["payload_hex"], "ff00");

    let most = 16 << 20;
    let longest = send(&vec![b'x'; most]);
    assert_eq!(longest["payload"].as_str().map(str::len), Some(most));
    let too_long = send(&vec![b'x'; most + 1]);
    assert_eq!(too_long["bytes"], most + 1);
    assert!(too_long["payload"].is_null());
    let warning = objects.complaint("warning");
    let warning = warning["message"].as_str().unwrap();
    assert!(warning.contains("--dir DIR"), "{warning}");
}

/// The next message, whatever its length.
fn next_payload(listener: &Process) -> Value {
    loop {
        let object: Value = serde_json::from_str(&listener.line()).unwrap();
        if object["event"] == "message" || object["event"] == "large" {
            return object;
        }
    }
}

/// Starts a listener that prints text, and waits until it listens.
fn start_for_people(place: &Place, seed: &str, role: &str) -> Process {
    let mut command = place.command(&["listen", role, "--seed", seed, "--profile", "local"]);
    command.args(["--listen", "127.0.0.1:0", "--secret-file", "mesh.secret"]);
    let listener = spawn(command);
    assert!(listener.line().contains("is held by"));
    listener
}
