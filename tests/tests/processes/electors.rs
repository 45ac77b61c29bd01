//! Electors, owners and holders as processes that are killed, and stopped for a while.
//!
//! `ROLECAST_ROUNDS=20 cargo long --test processes electors` breaks more.

use std::path::Path;
use std::time::Duration;

use rolecast_test_support::effort;
use rolecast_tests::candidacy::now;

use crate::candidates::{Candidates, rounds};
use crate::mesh::Mesh;

#[test]
fn owners_never_overlap_and_holders_agree_when_processes_are_killed_and_stopped() {
    let mesh = Mesh::new();
    let secret = mesh.secret().to_string();
    let state = tempfile::tempdir().expect("there is room for a directory");
    let mut candidates = Candidates::start(|_, part, seed| {
        let program = Path::new(env!("CARGO_BIN_EXE_candidate"));
        let arguments = [
            Some(&secret[..]),
            Some("127.0.0.1:0"),
            state.path().to_str(),
            Some(part),
            seed,
        ];
        let arguments: Vec<&str> = arguments.into_iter().flatten().collect();
        crate::start(program, &arguments)
    });
    for round in 0..rounds(effort(2, 4)) {
        let place = match round % 4 {
            0 | 1 => candidates.owner(),
            _ => candidates.leader(),
        };
        let mut since = now();
        match round % 2 {
            0 => candidates.kill(place),
            _ => {
                candidates.stop(place, Duration::from_secs(5));
                since = now();
            }
        }
        candidates.wait_until_all_work(place, since);
    }
    candidates.check();
}
