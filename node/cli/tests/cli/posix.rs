//! `dev`, `work` and `lock` with the code for macOS. The job `posix` of `.ci/night` runs their other tests with it.
//!
//! These tests also run on macOS, which has neither `/proc` nor `setsid`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::process::Command;

use nix::sys::signal::Signal;
use rolecast_test_support::{Ended, Process, eventually, is_running, run};

use crate::place::{Place, spawn};

/// Runs its arguments in a process group of their own.
const LEAVE_GROUP: &str = "perl -e 'setpgrp; exec @ARGV'";

/// A running `rolecast dev`.
struct Dev {
    node: Process,
    place: Place,
}

impl Dev {
    fn start() -> Self {
        let place = Place::new();
        let node = spawn(dev_command(&place));
        node.event("started");
        Dev { node, place }
    }

    fn spawn(&self, args: &[&str]) -> Process {
        spawn(command(&self.place, args))
    }

    fn run(&self, args: &[&str]) -> Ended {
        run(command(&self.place, args), "")
    }

    /// The process that has written its id into the file `pid`.
    fn pid(&self) -> u64 {
        let pid = fs::read_to_string(self.place.path("pid")).unwrap();
        pid.trim().parse().unwrap()
    }
}

fn command(place: &Place, args: &[&str]) -> Command {
    let mut command = place.command(args);
    command.env("ROLECAST_SYSTEM", "posix");
    command.env("ROLECAST_ATTACH", place.path("host.sock"));
    command
}

fn dev_command(place: &Place) -> Command {
    let mut dev = command(place, &["dev", "--json", "--dir", "dev"]);
    dev.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    dev
}

#[test]
fn programs_and_an_unknown_system_are_refused() {
    let mut dev = Dev::start();
    let programs = "[program.nap]\ncommand = ['sleep', '600']\n";
    let refusal = ["needs Linux", "[program.nap]"];
    dev.place.write("dev/programs.toml", programs);
    dev.run(&["reload"]).assert_error(1, &refusal);
    dev.node.signal(Signal::SIGTERM);
    assert_eq!(dev.node.wait(), Some(0));
    let refused = run(dev_command(&dev.place), "");
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stderr.contains(refusal[0]), "{refused:?}");

    let mut unknown = dev.place.command(&["members"]);
    unknown.env("ROLECAST_SYSTEM", "plan9");
    run(unknown, "").assert_error(2, &["ROLECAST_SYSTEM", "plan9"]);
}

#[test]
fn the_processes_of_a_job_end_with_it_and_with_their_worker() {
    let dev = Dev::start();
    let orphan = "sleep 600 & echo $! > pid; tr a-z A-Z";
    let _shout = dev.spawn(&["work", "shout", "--with", orphan]);
    let loud = dev.run(&["submit", "shout", "--text", "hello"]);
    assert_eq!((loud.code, &*loud.stdout), (Some(0), "HELLO"), "{loud:?}");
    eventually("the orphan ends", || !is_running(dev.pid()));

    let store = format!("cat | {LEAVE_GROUP} sh -c 'echo $$ > pid; cat > got; touch stored'");
    let worker = dev.spawn(&["work", "store", "--with", &store]);
    let _client = dev.spawn(&[
        "submit", "store", "--job", "monday", "--parts", "2", "--text", "half",
    ]);
    eventually("the command reads", || {
        fs::read(dev.place.path("got")).is_ok_and(|got| got == b"half")
    });
    worker.signal(Signal::SIGKILL);
    eventually("the command ends", || !is_running(dev.pid()));
    assert!(!dev.place.path("stored").exists());
}

#[test]
fn the_processes_of_a_lock_end_with_it() {
    let dev = Dev::start();
    // SIGTERM ends its parent, after which only the guardian remembers it.
    let stubborn = r#"sh -c 'trap "" TERM; echo $$; exec sleep 600'"#;
    let script = format!("{LEAVE_GROUP} {stubborn} & wait");
    let lock = dev.spawn(&["lock", "a", "--lease", "30s", "--", "sh", "-c", &script]);
    let descendant = lock.line().parse().unwrap();
    assert!(is_running(descendant));
    lock.signal(Signal::SIGKILL);
    eventually("the descendant ends", || !is_running(descendant));

    // In a terminal, the command has no process group by which its orphans are found.
    if File::open("/dev/tty").is_err() {
        let script = "sleep 600 & echo $! > pid";
        let left = dev.run(&["lock", "b", "--lease", "30s", "--", "sh", "-c", script]);
        assert_eq!(left.code, Some(0), "{left:?}");
        assert!(left.stderr.contains("1 of its descendants"), "{left:?}");
        eventually("the orphan ends", || !is_running(dev.pid()));
    }
}

#[test]
fn a_worker_whose_executable_is_gone_leaves_its_job_to_another() {
    let dev = Dev::start();
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let executable = folder.path().join("rolecast");
    let original = command(&dev.place, &[]);
    fs::hard_link(original.get_program(), &executable).unwrap();
    let mut linked = beside(&original, &executable);
    linked.args(["work", "shout", "--with", "tr a-z A-Z"]);
    let mut worker = spawn(linked);
    assert_eq!(dev.run(&["submit", "shout", "--text", "a"]).stdout, "A");

    fs::remove_file(executable).unwrap();
    let mut client = dev.spawn(&["submit", "shout", "--attempts", "1", "--text", "b"]);
    assert_eq!(worker.wait(), Some(1));
    let _successor = dev.spawn(&["work", "shout", "--with", "cat"]);
    assert_eq!(client.wait(), Some(0));
}

/// Another program, with the variables and the directory of a command.
fn beside(command: &Command, program: impl AsRef<OsStr>) -> Command {
    let mut other = Command::new(program);
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => other.env(name, value),
            None => other.env_remove(name),
        };
    }
    other.current_dir(command.get_current_dir().unwrap());
    other
}

/// Runs a shell's command line with a terminal. The options of `script` are those of util-linux.
#[cfg(target_os = "linux")]
fn in_terminal(dev: &Dev, line: &str) -> Process {
    let rolecast = command(&dev.place, &[]);
    let mut script = beside(&rolecast, "script");
    script.args(["--quiet", "--return", "--command", line, "/dev/null"]);
    script.env("ROLECAST", rolecast.get_program());
    script.env("SHELL", "/bin/sh");
    Process::start(script)
}

#[cfg(target_os = "linux")]
#[test]
fn a_lock_in_a_terminal_outlasts_the_children_of_a_shell_that_a_signal_has_ended() {
    let dev = Dev::start();
    let script = r#"trap "" HUP; sleep 600 & echo $! > pid; kill $LOCK; wait"#;
    let lock = format!(r#"LOCK=$$ exec "$ROLECAST" lock a --lease 30s -- sh -c '{script}'"#);
    let mut terminal = in_terminal(&dev, &lock);
    let _keyboard = terminal.take_stdin();
    terminal.wait();
    assert!(!is_running(dev.pid()));
}

#[cfg(target_os = "linux")]
#[test]
fn the_command_of_a_lock_reads_from_the_terminal() {
    let dev = Dev::start();
    let lock = r#"exec "$ROLECAST" lock a --lease 30s -- sh -c 'head -n 1 /dev/tty > got'"#;
    let mut terminal = in_terminal(&dev, lock);
    let mut keyboard = terminal.take_stdin();
    std::io::Write::write_all(&mut keyboard, b"typed\n").unwrap();
    assert_eq!(terminal.wait(), Some(0));
    let got = fs::read_to_string(dev.place.path("got")).unwrap();
    assert_eq!(got, "typed\n");
}
