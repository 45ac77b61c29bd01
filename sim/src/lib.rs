//! Tests programs that use Rolecast in virtual time, through partitions, losses and crashes; `docs/guides/testing.md` is the guide.
//!
//! Begin with [`check()`], which runs a test once for each seed, and prints the command that replays a failure.
//! [`Sim`] is the handle through which the test starts nodes and injects faults.
//!
//! The nodes are whole nodes, with QUIC and TLS, on a UDP network in memory.
//! Everything runs on one thread, on a virtual clock: when no task has anything to do, time moves on to the next timer.

// The network and the machines can do more than a `Sim` asks of them, and only `internal` exports that.
#![cfg_attr(not(feature = "internal"), allow(dead_code, unreachable_pub))]

mod chaos;
mod clock;
#[cfg(feature = "internal")]
pub mod internal;
mod log;
mod network;
mod panics;
mod place;
mod process;
mod random;
mod runner;
mod runtime;
mod sim;

pub use log::log_writer;
pub use runner::{Check, Verdict, check, millis, secs};
pub use sim::{Outage, Sim};

/// The examples of the guide are run as they stand there.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/testing.md")]
mod testing_your_app {}
