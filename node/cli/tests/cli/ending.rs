//! How commands end: by a signal, with their reader, and when their output is not read.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rolecast_test_support::{Process, eventually_some};

use crate::place::{Place, spawn};

#[test]
fn a_signal_leaves_the_mesh_in_good_order() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let mut leaver = place.start_listener(&seed, &["chat"]);
        let joined = node.event("joined");
        leaver.signal(signal);
        // A node that ends without saying goodbye is reported as down instead.
        node.event_where("left", |left| left["node"] == joined["node"]);
        assert_eq!(leaver.wait(), Some(0));
    }
}

#[test]
fn what_a_script_started_in_the_background_ignores_its_interrupt() {
    let place = Place::new();
    let (node, seed) = place.start_mesh();
    // A shell without job control has SIGINT ignored in what it starts so.
    let mut command = Command::new("sh");
    // The process prints its own id, so that this comes before what the listener prints.
    let script = r#"sh -c 'echo $$; exec "$@"' sh "$@" & wait"#;
    command.args(["-c", script, "sh"]);
    let listen = place.command(&["listen", "chat", "--json", "--seed", &seed]);
    command.arg(listen.get_program()).args(listen.get_args());
    command.args(["--listen", "127.0.0.1:0", "--profile", "local"]);
    command.args(["--secret-file", "mesh.secret"]);
    command.current_dir(place.path(""));
    let mut script = spawn(command);
    let pid = Pid::from_raw(script.line().parse().unwrap());
    script.event("started");

    kill(pid, Signal::SIGINT).unwrap();
    let sent = place.visit(&seed, &["send", "chat", "are you there?"]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    assert_eq!(script.event("message")["payload"], "are you there?");
    kill(pid, Signal::SIGTERM).unwrap();
    node.event("left");
    assert_eq!(script.wait(), Some(0));
}

#[test]
fn a_second_signal_stops_at_once() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let mut command = place.command(&["listen", "chat", "--seed", &seed, "--profile", "local"]);
    command.args(["--listen", "127.0.0.1:0", "--secret-file", "mesh.secret"]);
    // Its output is not read: once the pipe is full, it cannot leave in good order.
    command.stdout(Stdio::piped());
    let mut stuck = Process::start_unread(command);
    let input = "a line that fills the pipe\n".repeat(10_000);
    let sent = place.visit_with_input(&seed, &["send", "chat", "--timeout", "1s"], &input);
    sent.assert_error(1, &["does not read"]);

    let status = eventually_some("it stops", || {
        // Signals that come together count as one.
        stuck.signal(Signal::SIGINT);
        stuck.status()
    });
    assert_eq!(status.code(), Some(130));
}

#[test]
fn a_closed_output_ends_quietly() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let mut command = place.command(&["listen", "chat", "--seed", &seed, "--profile", "local"]);
    command.args(["--listen", "127.0.0.1:0", "--secret-file", "mesh.secret"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = Process::start_unread(command);
    let mut line = String::new();
    let mut stdout = BufReader::new(child.take_stdout());
    stdout.read_line(&mut line).unwrap();
    assert!(line.starts_with("chat is held by"), "{line}");
    drop(stdout);
    // It ends before any message arrives that it would acknowledge without showing.
    let code = child.wait();
    let stderr = std::io::read_to_string(child.take_stderr()).unwrap();
    assert_eq!((code, stderr.as_str()), (Some(0), ""));
}

#[test]
fn commands_that_show_the_mesh_end_with_their_reader() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    for args in [&["node"][..], &["members", "--watch"]] {
        let mut command = place.command(args);
        command.args(["--seed", &seed, "--profile", "local"]);
        command.args(["--listen", "127.0.0.1:0", "--secret-file", "mesh.secret"]);
        command.stdout(Stdio::piped());
        let mut child = Process::start_unread(command);
        let mut line = String::new();
        let mut stdout = BufReader::new(child.take_stdout());
        stdout.read_line(&mut line).unwrap();
        drop(stdout);
        // Nothing happens in the mesh that they would have to show.
        assert_eq!(child.wait(), Some(0), "{args:?}");
    }
}

#[test]
fn a_log_that_cannot_be_written_stops_nothing() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let mut command = place.command(&["members", "-v", "--seed", &seed, "--profile", "local"]);
    command.args(["--listen", "127.0.0.1:0", "--secret-file", "mesh.secret"]);
    let full = std::fs::File::options().write(true).open("/dev/full");
    command.stdout(Stdio::null()).stderr(full.unwrap());
    assert_eq!(Process::start_unread(command).wait(), Some(0));
}
