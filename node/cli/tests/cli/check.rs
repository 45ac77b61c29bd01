//! `rolecast node --check` and the restart check agree with a start.

use std::fs;

use nix::sys::signal::Signal;
use rolecast_test_support::{eventually, tool};

use crate::machine::Machine;

const KEEPER: &str = "elector = '1/1'\nstore = 'store'\nhttp = '127.0.0.1:0'\nhttp-token-file = 'admin.token'\nhttp-tokens = 'tokens.toml'\n";
const TOKENS: &str = "[shop]\ntoken = 'fedcba9876543210'\n";
const START: [&str; 3] = ["node", "--config", "node.toml"];
const CHECK: [&str; 4] = ["node", "--config", "node.toml", "--check"];

/// What an operator may do wrong.
#[derive(Clone, Copy, Debug)]
enum Mistake {
    /// A further line of the configuration.
    Line(&'static str),
    /// Another text in the place of this one, in the configuration.
    Edit(&'static str, &'static str),
    /// A file with this content.
    File(&'static str, &'static str),
    Deleted(&'static str),
}

/// Each with a word of its error.
const MISTAKES: [(Mistake, &str); 13] = [
    (
        Mistake::File("tokens.toml", "[shop]\nsend = 'orders:*'"),
        "tokens.toml",
    ),
    (Mistake::Deleted("admin.token"), "admin.token"),
    (Mistake::Line("attach-users = ['www-dta']"), "www-dta"),
    (
        Mistake::Line("http-cert = 'a.pem'\nhttp-key = 'a.key'"),
        "a.pem",
    ),
    (Mistake::Line("store-max = 10"), "at least 4 MiB"),
    (Mistake::Line("advertise = '0.0.0.0:7400'"), "0.0.0.0"),
    (Mistake::Edit("'store'", "'admin.token'"), "not a directory"),
    (Mistake::Edit("'host.sock'", "'admin.token'"), "socket"),
    (
        Mistake::Edit(
            "secret-file = 'mesh.secret'",
            "ca = 'one'\ncert = 'one'\nkey = 'one'",
        ),
        "PEM",
    ),
    (Mistake::File("state/node.key", "damaged"), "node.key"),
    (Mistake::File("state/epoch", "damaged"), "epoch"),
    (Mistake::File("state/elector", "damaged"), "elector"),
    (Mistake::File("state/revoked", "damaged"), "revoked"),
];

fn keeper() -> Machine {
    let mut machine = Machine::new();
    machine.node += KEEPER;
    machine.place.write("admin.token", "0123456789abcdef");
    machine.place.write("tokens.toml", TOKENS);
    machine
}

/// Runs `check` while the mistake is in place.
fn with_mistake(machine: &Machine, mistake: Mistake, check: impl FnOnce()) {
    let (name, text) = match mistake {
        Mistake::Line(line) => ("node.toml", Some(format!("{}{line}", machine.node))),
        Mistake::Edit(from, to) => ("node.toml", Some(machine.node.replace(from, to))),
        Mistake::File(name, text) => (name, Some(text.to_owned())),
        Mistake::Deleted(name) => (name, None),
    };
    let path = machine.place.path(name);
    let before = fs::read(&path);
    text.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text))
        .unwrap();
    check();
    before
        .map_or_else(|_| fs::remove_file(&path), |bytes| fs::write(&path, bytes))
        .unwrap();
}

#[test]
fn the_checks_refuse_what_a_start_refuses() {
    let mut machine = keeper();
    machine.start("");
    let url = format!("{}readyz?restart=true", machine.page);
    let restart_check = || tool("curl", &["-s", &url]).unwrap().trim().to_owned();
    eventually("a restart is safe", || restart_check() == "ready");
    machine.ok(&[
        "send", "orders", "17 shoes", "--keep", "1h", "--wait", "60s",
    ]);
    machine.ok(&CHECK);
    for (mistake, _) in MISTAKES {
        with_mistake(&machine, mistake, || {
            eventually(&format!("{mistake:?} is found"), || {
                restart_check().contains("could not start again")
            });
        });
    }
    eventually("a restart is safe again", || restart_check() == "ready");
    let mut daemon = machine.daemon.take().unwrap();
    daemon.signal(Signal::SIGTERM);
    daemon.wait();
    for (mistake, word) in MISTAKES {
        with_mistake(&machine, mistake, || {
            let checked = machine.run(&CHECK);
            let started = machine.run(&START);
            assert_ne!(started.code, Some(0), "{started:?}");
            for ended in [&checked, &started] {
                ended.assert_error(started.code.unwrap(), &[word]);
            }
        });
    }
}

#[test]
fn a_check_changes_nothing() {
    let machine = keeper();
    machine.configure("[program.app]\ncommand = ['sleep', '600']");
    let folder = machine.place.path("");
    let files = || tool("find", &[folder.to_str().unwrap(), "-printf", "%p %T@\n"]).unwrap();
    let before = files();
    let checked = machine.run(&[&CHECK[..], &["--json"]].concat());
    assert_eq!(checked.code, Some(0), "{checked:?}");
    assert_eq!(checked.objects()[0]["event"], "checked");
    assert_eq!(files(), before);
}

#[test]
fn a_check_refuses_a_single_keeper_that_could_not_find_its_log() {
    let machine = keeper();
    machine.configure("");
    fs::create_dir(machine.place.path("store")).unwrap();
    machine.place.write("store/store", &"?".repeat(8_192));
    machine
        .run(&CHECK)
        .assert_error(2, &["rolecast kept recover"]);
}

#[test]
fn a_check_warns_of_an_empty_store_and_an_unknown_user() {
    let machine = keeper();
    machine.configure("[program.app]\ncommand = ['sleep', '600']\nuser = 'www-dta'");
    let checked = machine.run(&CHECK);
    assert_eq!(checked.code, Some(0), "{checked:?}");
    for warning in ["is empty", "no user www-dta"] {
        assert!(checked.stderr.contains(warning), "{checked:?}");
    }
}

#[test]
fn a_check_refuses_an_open_address_without_a_token() {
    let machine = Machine::new();
    machine.configure("http = '0.0.0.0:0'");
    machine.run(&CHECK).assert_error(2, &["needs a token"]);
}
