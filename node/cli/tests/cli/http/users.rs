//! Whom a node without a token admits.

use std::os::unix::process::CommandExt as _;

use nix::unistd::{User, geteuid};
use rolecast_test_support::{Process, skip};

use super::{Got, Reader, Served};
use crate::machine::Machine;
use crate::place::Place;

const STRANGER: u32 = 4_711;

fn begin_as(user: u32, served: &Served, path: &str, args: &[&str]) -> Process {
    let mut curl = served.curl(path, args);
    curl.uid(user);
    Process::start(curl)
}

fn get_as(user: u32, served: &Served, path: &str) -> Got {
    Got::of(begin_as(user, served, path, &["-i"]))
}

#[test]
fn another_user_gets_only_the_health_checks() {
    if !geteuid().is_root() {
        return skip("root, to run curl as another user");
    }
    let place = Place::new();
    let served = Served::start(&place, &[]);
    for path in ["v1/members", "v1/kept/orders/messages", "metrics"] {
        let got = get_as(STRANGER, &served, path);
        got.is_problem(401, "unauthorized", false);
        assert!(got.body.contains("the user 4711"), "{got:?}");
    }
    for path in ["healthz", "readyz"] {
        assert_eq!(get_as(STRANGER, &served, path).status, 200);
    }
    assert_eq!(served.get("v1/members", &[]).status, 200);
}

#[test]
fn a_daemon_admits_a_user_as_far_and_as_long_as_that_user_may_attach() {
    if !geteuid().is_root() {
        return skip("root, to run curl as another user");
    }
    let nobody = User::from_name("nobody").unwrap().unwrap().uid.as_raw();
    let mut machine = Machine::new();
    machine.node += "http = '127.0.0.1:0'\n";
    machine.start("attach-users = ['nobody']\n");
    let served = Served {
        node: machine.daemon.take().unwrap(),
        url: machine.page.clone(),
    };
    let reload = |lines: &str| {
        machine.configure(lines);
        machine.ok(&["reload"]);
    };
    get_as(STRANGER, &served, "v1/node").is_problem(401, "unauthorized", false);
    let mut reader = Reader(begin_as(nobody, &served, "v1/roles/chat/messages", &[]));
    reader.next("holding");

    reload("");
    const CUT_SHORT: i32 = 18;
    assert_eq!(reader.0.wait(), Some(CUT_SHORT));
    get_as(nobody, &served, "v1/node").is_problem(401, "unauthorized", false);

    let program = "[program.nap]\ncommand = ['sleep', '600']\ndirectory = '/'\nuser = 'nobody'\n";
    reload(program);
    assert_eq!(get_as(nobody, &served, "v1/node").status, 200);
    reload(&format!("{program}may = ['naps']\n"));
    let outside = get_as(nobody, &served, "v1/roles/chat/messages");
    outside.is_problem(401, "unauthorized", false);
    assert!(outside.body.contains("`may`"), "{outside:?}");
}

#[test]
fn a_forwarded_request_and_a_public_url_need_a_token() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    for header in [
        "Forwarded: for=192.0.2.7",
        "Via: 1.1 proxy",
        "X-Forwarded-For: 192.0.2.7",
        "X-Forwarded-Proto: https",
        "X-Real-IP: 192.0.2.7",
    ] {
        let got = served.get("v1/members", &["-H", header]);
        got.is_problem(401, "unauthorized", false);
        assert_eq!(served.get("healthz", &["-H", header]).status, 200);
    }
    let node = "node --check --listen 127.0.0.1:0 --secret-file mesh.secret --http 127.0.0.1:0 --http-public-url https://ops.example/";
    for line in [node.to_owned(), node.replace(" --check", "")] {
        let refused = place.run(&Vec::from_iter(line.split(' ')));
        refused.assert_error(2, &["--http-public-url needs a token"]);
    }
}
