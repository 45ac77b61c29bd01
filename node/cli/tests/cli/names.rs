//! What a node says of where it is, and what a command says of names.

use std::path::Path;
use std::process::Command;

use rolecast_test_support::Process;

use crate::place::{Place, spawn};

/// Reads on until a line has this text.
#[track_caller]
fn line_with(running: &Process, text: &str) -> String {
    loop {
        let line = running.line();
        if line.contains(text) {
            return line;
        }
    }
}

/// Types a command into another terminal, where the program is known by its name.
fn paste(place: &Place, command: &str) -> Process {
    let shell = place.command(&[]);
    let program = Path::new(shell.get_program()).parent().unwrap().to_owned();
    let mut typed = Command::new("/bin/sh");
    typed.args(["-c", &format!("exec {command}")]);
    for (name, value) in shell.get_envs() {
        match value {
            Some(value) => typed.env(name, value),
            None => typed.env_remove(name),
        };
    }
    typed.current_dir("/").env("PATH", program);
    spawn(typed)
}

#[test]
fn the_command_that_a_node_prints_joins_it_from_other_terminals() {
    let place = Place::new();
    let node = [
        "node",
        "--listen",
        "127.0.0.1:0",
        "--secret-file",
        "mesh.secret",
    ];
    let first = spawn(place.command(&node));
    let command = line_with(&first, "rolecast node --seed");
    // A free port, or else the second one fails where the first one has the usual port.
    assert!(command.contains(" --listen 127.0.0.1:0 "), "{command}");
    let _others = [(); 2].map(|()| {
        let other = paste(&place, command.trim());
        line_with(&first, "joined");
        other
    });
}

#[test]
fn an_unknown_name_of_a_seed_is_said_to_be_one() {
    let place = Place::new();
    let members = ["members", "--wait", "100ms", "--secret-file", "mesh.secret"];
    let unknown = place.run(&[&members[..], &["--seed", "nosuchhost.invalid:7400"]].concat());
    unknown.assert_error(1, &["the name nosuchhost.invalid is not known"]);
    assert!(
        !unknown.stderr.contains("does UDP get there"),
        "{unknown:?}"
    );
}
