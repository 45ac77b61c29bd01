//! The long tests of the command: daemons, electors and keepers in real processes, the benchmarks and the demo.

mod bench;
mod credentials;
mod demo;
mod electors;
mod host;
mod host_files;
mod host_mesh;
mod kept;
mod lock;
mod long_lines;
#[path = "../cli/machine.rs"]
mod machine;
#[path = "../cli/place.rs"]
#[expect(dead_code, reason = "the other tests of the command use the rest")]
mod place;

use std::sync::{Mutex, PoisonError};

use rolecast_test_support::Ended;

use crate::place::Place;

impl Place {
    /// Runs a command that keeps all cores busy. Such commands take turns, or their nodes would declare each other failed.
    fn run_busy(&self, args: &[&str]) -> Ended {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        self.run(args)
    }
}
