//! Networks as they are, in real kernels: machines that do not all reach each other.
//!
//! Needs `ip`, and the right to make network namespaces; says so and does nothing where that is missing.

mod electors;
mod machines;

use std::io::Write as _;
use std::ops::RangeInclusive;

use self::machines::Machines;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::mesh::{Member, Mesh};

/// Robot and PC are on two networks, and only the station is on both, which does not pass on their packets.
#[test]
fn a_first_request_goes_over_the_one_node_that_both_ends_reach() {
    let names = ["robot", "station", "pc", "left", "right"];
    let Some(machines) = Machines::start(&names) else {
        return;
    };
    machines.switch("left");
    machines.switch("right");
    machines.plug("robot", "eth0", "10.77.1.5/24", "left");
    machines.plug("station", "eth0", "10.77.1.1/24", "left");
    machines.plug("station", "eth1", "10.77.2.1/24", "right");
    machines.plug("pc", "eth0", "10.77.2.10/24", "right");

    let mesh = Mesh::new();
    let left = "10.77.1.1:7400";
    let right = "10.77.2.1:7400";
    let station = ["node", "--advertise", left];
    let station = machines.process("station", &mesh, &station, "0.0.0.0:7400", left);
    let station = Member::from(station);
    let robot = ["listen", "arm", "--reply", "moved"];
    let robot = Member::from(machines.process("robot", &mesh, &robot, "0.0.0.0:7400", left));
    station.wait_until_joined(&robot.id);

    // An unanswered dial takes longer than this.
    let request = ["request", "arm", "up", "--timeout", "3s"];
    let ask = || {
        let asked = machines.process("pc", &mesh, &request, "0.0.0.0:0", right);
        assert_eq!(asked.wait_for_event("reply", None)["payload"], "moved");
    };
    // The system has no route from the PC to the robot, and says so.
    ask();
    // It has one on which packets vanish.
    machines.ip("pc", "route add default via 10.77.2.1");
    ask();
}

/// A member that loses its network for so long that it is declared down, and comes back at another address.
#[test]
fn a_member_whose_interface_comes_back_with_another_address_goes_on() {
    let Some(machines) = Machines::start(&["away", "stays", "hub"]) else {
        return;
    };
    machines.switch("hub");
    machines.plug("stays", "eth0", "10.77.0.1/24", "hub");
    machines.plug("away", "eth0", "10.77.0.2/24", "hub");
    let mesh = Mesh::new();
    let seed = "10.77.0.1:7400";
    let stays = machines.process("stays", &mesh, &["node"], seed, seed);
    let stays = Member::from(stays);
    let away = ["listen", "log", "--reply", "heard"];
    let away = Member::from(machines.process("away", &mesh, &away, "0.0.0.0:7400", seed));
    stays.wait_until_joined(&away.id);

    machines.ip("away", "addr del 10.77.0.2/24 dev eth0");
    machines.ip("away", "link set eth0 down");
    stays.process.wait_for_event("down", Some(&away.id));
    let seen = stays.process.objects().len();
    machines.ip("away", "link set eth0 up");
    machines.ip("away", "addr add 10.77.0.3/24 dev eth0");
    stays.process.wait_for("the other one is back", |objects| {
        let mut later = objects.iter().skip(seen);
        let back = |event: &str| event == "joined" || event == "restarted";
        later
            .any(|said| {
                said["node"] == away.id.as_str() && said["event"].as_str().is_some_and(back)
            })
            .then_some(())
    });
    let request = ["request", "log", "there?", "--timeout", "30s"];
    let asked = machines.process("stays", &mesh, &request, "10.77.0.1:0", seed);
    assert_eq!(asked.wait_for_event("reply", None)["payload"], "heard");
}

/// In the middle of a stream, a router's MTU falls to 1,280 bytes, and it drops larger packets.
#[test]
fn a_stream_goes_on_when_its_path_becomes_narrower() {
    let names = ["sender", "router", "taker", "left", "right"];
    let Some(machines) = Machines::start(&names) else {
        return;
    };
    machines.switch("left");
    machines.switch("right");
    machines.plug("sender", "eth0", "10.77.1.2/24", "left");
    machines.plug("router", "eth0", "10.77.1.1/24", "left");
    machines.plug("router", "eth1", "10.77.2.1/24", "right");
    machines.plug("taker", "eth0", "10.77.2.2/24", "right");
    machines.ip("sender", "route add default via 10.77.1.1");
    machines.ip("taker", "route add default via 10.77.2.1");
    machines.forward("router");
    let mesh = Mesh::new();
    let seed = "10.77.2.2:7400";
    let taker = machines.process("taker", &mesh, &["listen", "log"], seed, seed);
    let taker = Member::from(taker);
    let send = ["send", "log", "--timeout", "60s"];
    let mut sender = machines.process("sender", &mesh, &send, "10.77.1.2:0", seed);
    let mut lines = sender.take_stdin();
    let mut send = |numbers: RangeInclusive<usize>| {
        for number in numbers {
            writeln!(lines, "{number:02000}").expect("the sender reads");
        }
    };
    let arrived = |number: usize| {
        let line = format!("{number:02000}");
        taker.process.wait_for("a line", |objects| {
            objects
                .iter()
                .any(|said| said["payload"] == line)
                .then_some(())
        });
    };
    send(1..=500);
    arrived(500);
    machines.ip("router", "link set eth1 mtu 1280");
    send(501..=1_000);
    arrived(1_000);
    drop(lines);
    assert_eq!(sender.wait_for_event("receipt", None)["lost"], json!([]));
    let objects = taker.process.objects();
    let came = objects.iter().filter(|said| said["event"] == "message");
    let came: Vec<&str> = came.filter_map(|said| said["payload"].as_str()).collect();
    let expected: Vec<String> = (1..=1_000)
        .map(|number| format!("{number:02000}"))
        .collect();
    assert_eq!(came, expected);
}

/// Two members are restarted one after the other, and each gets the address that was the other's.
#[test]
fn members_that_take_each_others_addresses_are_told_apart() {
    let mut mesh = Mesh::new();
    let watching = mesh.member(&["node"]);
    let start = |mesh: &Mesh, name: &str, addr: &str| {
        let state = mesh.path(name);
        let state = state.to_str().expect("temporary paths are text");
        let arguments = ["listen", name, "--reply", name, "--state-dir", state];
        Member::from(mesh.process_at(&arguments, addr))
    };
    let stop = |member: &mut Member| {
        member.process.signal(Signal::SIGTERM);
        assert_eq!(member.process.wait(), Some(0));
    };
    let mut one = start(&mesh, "one", "127.0.0.1:0");
    let mut other = start(&mesh, "other", "127.0.0.1:0");
    watching.wait_until_joined(&one.id);
    watching.wait_until_joined(&other.id);
    stop(&mut one);
    stop(&mut other);
    let moved = start(&mesh, "other", &one.addr);
    let there = start(&mesh, "one", &other.addr);
    assert_eq!((&moved.id, &there.id), (&other.id, &one.id));
    for name in ["one", "other"] {
        let asked = mesh.process(&["request", name, "who?", "--timeout", "30s"]);
        assert_eq!(asked.wait_for_event("reply", None)["payload"], name);
    }
}
