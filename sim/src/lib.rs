//! The test harness for programs that use Rolecast; `docs/guides/testing.md` is its guide.
//!
//! Begin with [`runner`]: [`check`] runs a test once for each seed, and prints the command that replays a failure.
//! [`sim`] has [`Sim`], the handle through which the test starts nodes and injects faults.
//! The nodes are whole nodes on the in-memory network of [`crate::quic`].

mod runner;
mod sim;

pub use runner::{Check, Verdict, check, millis, secs};
pub use sim::{Outage, Sim};
