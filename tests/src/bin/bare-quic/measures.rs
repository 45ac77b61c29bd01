//! What a process measures, and the clocks that it reads.

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// What one process has measured, or several together.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) began_ns: u64,
    pub(crate) ended_ns: u64,
    pub(crate) delivered: u64,
    /// It begins as the negative of what the process had used before the measurement.
    pub(crate) cpu_us: i64,
    /// How long each delivery took, if that was measured.
    pub(crate) times_ns: Vec<u64>,
}

impl Tally {
    pub(crate) fn begin() -> Self {
        Tally {
            cpu_us: -cpu_us(),
            began_ns: now_ns(),
            ..Tally::default()
        }
    }

    /// Adds a receiver's tally to the sender's.
    pub(crate) fn merge(&mut self, receiver: &Tally) {
        self.ended_ns = self.ended_ns.max(receiver.ended_ns);
        self.delivered += receiver.delivered;
        self.cpu_us += receiver.cpu_us;
        self.times_ns.extend(&receiver.times_ns);
    }

    pub(crate) fn quantile_us(&self, part: f64) -> f64 {
        let mut times = self.times_ns.clone();
        times.sort_unstable();
        let rank = (part * times.len() as f64).ceil() as usize;
        times[rank - 1] as f64 / 1e3
    }
}

/// `CLOCK_MONOTONIC`, which all processes of a machine share.
#[inline]
pub(crate) fn now_ns() -> u64 {
    read_ns(ClockId::CLOCK_MONOTONIC).unsigned_abs()
}

/// The CPU time of this process since it started.
pub(crate) fn cpu_us() -> i64 {
    read_ns(ClockId::CLOCK_PROCESS_CPUTIME_ID) / 1_000
}

#[inline]
fn read_ns(clock: ClockId) -> i64 {
    let time = clock_gettime(clock).expect("Linux and macOS have this clock");
    time.tv_sec() * 1_000_000_000 + time.tv_nsec()
}
