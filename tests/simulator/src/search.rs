//! Searches over many scenarios for one that breaks a promise.
//!
//! Sweeps over seeds and shrinking are part of the `rolecast-sim` command.
//!
//! - [`exhaust`] enumerates every partition and every set of dead links of a small mesh.
//! - `canary` plants bugs in the engines, to show that a search finds them.
//! - [`pool`] runs the jobs of a search on several threads.

#[cfg(feature = "canaries")]
pub mod canary;
pub mod exhaust;
pub mod pool;
