//! Electors, owners and holders on machines that are cut off for a while.
//!
//! `ROLECAST_ROUNDS=20 cargo long --test processes networks::electors` cuts more.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use rolecast_tests::candidacy::now;

use super::machines::Machines;
use crate::candidates::{Candidates, PARTS, rounds};
use crate::mesh::Mesh;

#[test]
fn owners_never_overlap_and_holders_agree_when_machines_are_cut_off() {
    // One machine for each process, named after its place.
    let names: Vec<String> = (0..PARTS.len())
        .map(|place| format!("place{place}"))
        .collect();
    let all: Vec<&str> = names.iter().map(String::as_str).chain(["hub"]).collect();
    let Some(machines) = Machines::start(&all) else {
        return;
    };
    machines.switch("hub");
    for (place, name) in names.iter().enumerate() {
        machines.plug(name, "eth0", &format!("10.77.0.{}/24", place + 1), "hub");
    }
    let mesh = Mesh::new();
    let secret = mesh.secret().to_string();
    let state = tempfile::tempdir().expect("there is room for a directory");
    let mut candidates = Candidates::start(|place, part, seed| {
        let program = Path::new(env!("CARGO_BIN_EXE_candidate"));
        let listen = format!("10.77.0.{}:7400", place + 1);
        let arguments = [
            Some(&secret[..]),
            Some(&listen),
            state.path().to_str(),
            Some(part),
            seed,
        ];
        let arguments: Vec<&str> = arguments.into_iter().flatten().collect();
        machines.program(&names[place], program, &arguments)
    });
    for round in 0..rounds(3) {
        let place = match round % 3 {
            0 => candidates.owner(),
            1 => candidates.leader(),
            _ => candidates.holder(round / 3),
        };
        machines.ip("hub", &format!("link set {} down", names[place]));
        // Long enough to lose a role, too short to be declared down, and long enough for that.
        sleep(Duration::from_secs([5, 1, 7, 2][round % 4]));
        machines.ip("hub", &format!("link set {} up", names[place]));
        candidates.wait_until_all_work(place, now());
    }
    candidates.check();
}
