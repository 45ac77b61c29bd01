//! What the program `candidate` reports to the tests of electors.

use std::net::SocketAddr;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The role that has one owner.
pub const MASTER: &str = "master";
/// The role whose messages have one order.
pub const LEDGER: &str = "ledger";

/// What a process reports: one JSON object a line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    /// When, as [`now`] says.
    pub at: Duration,
    /// What.
    pub event: Event,
}

/// What happened to a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// It has begun to play its part, and its node listens here.
    Ready(SocketAddr),
    /// All electors vote, and the one in this seat leads.
    Leads(u8),
    /// It owns [`MASTER`].
    Owns {
        /// The number of its ownership.
        fence: u64,
        /// It owned the role at some moment between this one and that of the report.
        looked_at: Duration,
    },
    /// Another one owns [`MASTER`].
    Waits,
    /// The owner of [`MASTER`] has answered.
    Answered {
        /// The fence that it named.
        fence: u64,
        /// When it was asked.
        asked_at: Duration,
    },
    /// What it sent to [`LEDGER`] has this position.
    Sent(u64, String),
    /// This came from [`LEDGER`], with its position.
    Received(u64, String),
    /// The lines from this position on, up to the second one, will not come.
    Missed(u64, u64),
}

/// What all processes of this machine take for the time.
///
/// # Panics
/// If the system has no such clock.
#[must_use]
pub fn now() -> Duration {
    let time = clock_gettime(ClockId::CLOCK_MONOTONIC);
    time.expect("every Unix has this clock").into()
}
