//! A daemon whose files hang or are damaged. A named pipe stands in for a file on a disk that hangs.

use std::fs::{self, File};
use std::io::Write as _;

use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use rolecast_test_support::{eventually, eventually_some, is_running};

use crate::machine::{ANSWER, Machine};
use crate::place::spawn;

const SLEEPER: &str = "[program.sleeper]\ncommand = ['sleep', '600']\n";

#[test]
fn a_state_that_cannot_be_saved_delays_only_the_answer_to_a_change() {
    let mut machine = Machine::new();
    machine.start(&format!("{ANSWER}{SLEEPER}"));
    let first = machine.await_ready("answer");
    let draft = machine.place.path("state/programs/answer/state.json.next");
    eventually("no write is under way", || {
        mkfifo(&draft, Mode::S_IRWXU).is_ok()
    });
    kill(Pid::from_raw(first[0].try_into().unwrap()), Signal::SIGKILL).unwrap();
    let second = eventually_some("it is restarted", || {
        Some(machine.await_ready("answer")).filter(|pids| *pids != first)
    });
    assert_eq!(machine.answer(), "one");
    machine.ok(&["stop", "sleeper"]);
    let mut start = spawn(machine.command(&["start", "answer"]));
    assert_eq!(machine.answer(), "one");
    assert_eq!(start.status(), None);

    machine.daemon = None;
    fs::remove_file(draft).unwrap();
    machine.start(&format!("{ANSWER}{SLEEPER}"));
    assert_eq!(machine.await_ready("answer"), second);
}

#[test]
fn a_configuration_that_hangs_delays_only_its_reload() {
    let mut machine = Machine::new();
    machine.start(ANSWER);
    let config = machine.place.path("node.toml");
    fs::remove_file(&config).unwrap();
    mkfifo(&config, Mode::S_IRWXU).unwrap();
    let mut reload = spawn(machine.command(&["reload"]));
    // This returns when the daemon has begun to read.
    let mut pipe = File::options().write(true).open(&config).unwrap();
    machine.await_ready("answer");
    assert_eq!(machine.answer(), "one");

    fs::remove_file(&config).unwrap();
    machine.configure(&format!("{ANSWER}{SLEEPER}"));
    pipe.write_all(&fs::read(config).unwrap()).unwrap();
    drop(pipe);
    assert_eq!(reload.wait(), Some(0));
    assert_eq!(machine.status("sleeper")["state"], "ready");
}

#[test]
fn a_damaged_state_concerns_only_its_program() {
    let mut machine = Machine::new();
    let programs = format!("{ANSWER}{SLEEPER}[program.crashed]\ncommand = ['sleep', '600']\n");
    machine.start(&format!(
        "{programs}[program.old]\ncommand = ['sleep', '600']\n"
    ));
    let [sleeper, crashed, old] =
        ["sleeper", "crashed", "old"].map(|name| machine.await_ready(name));
    machine.daemon = None;
    kill(
        Pid::from_raw(crashed[0].try_into().unwrap()),
        Signal::SIGKILL,
    )
    .unwrap();
    let state = |name: &str| format!("state/programs/{name}/state.json");
    for name in ["sleeper", "crashed", "old"] {
        machine.place.write(&state(name), "");
    }

    machine.start(&programs).await_stderr("you can delete");
    assert_eq!(machine.answer(), "one");
    eventually("the removed program is stopped", || !is_running(old[0]));
    let checked = machine.run(&["node", "--config", "node.toml", "--check"]);
    assert_eq!(checked.code, Some(0), "{checked:?}");
    assert_eq!(
        checked.stderr.matches("state.json").count(),
        3,
        "{checked:?}"
    );
    assert_eq!(machine.pids("sleeper"), sleeper);
    eventually("the other has no process", || {
        machine.pids("crashed").is_empty()
    });
    assert_eq!(machine.status("crashed")["state"], "failing");
    for command in [&["start", "crashed"][..], &["reload"]] {
        machine
            .run(command)
            .assert_error(1, &[&state("crashed"), "rolecast reload"]);
    }
    for name in ["sleeper", "crashed"] {
        let path = machine.place.path(&state(name));
        assert_eq!(fs::read(&path).unwrap(), b"");
        fs::remove_file(path).unwrap();
    }
    machine.ok(&["reload"]);
    assert_eq!(machine.await_ready("sleeper"), sleeper);
    assert_ne!(machine.await_ready("crashed"), crashed);
}

#[test]
fn a_reload_asks_for_no_restart_if_the_elector_has_the_seats_of_its_file() {
    let mut machine = Machine::with_store();
    let mut asks_for_restart = |from: &str, to: &str| {
        machine.node = machine.node.replace(from, to);
        machine.configure("");
        machine
            .shell("rolecast reload")
            .stderr
            .contains("need a restart of the daemon: elector")
    };
    assert!(!asks_for_restart("'1/1'", "'1 of 1'"));
    assert!(asks_for_restart("'1 of 1'", "'1/3'"));
}
