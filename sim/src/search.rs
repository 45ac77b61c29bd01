//! Searches over many scenarios for one that breaks a promise.
//!
//! Begin with [`sweep`], which runs a range of seeds.
//!
//! - [`exhaust`] enumerates every partition and every set of dead links of a small mesh.
//! - [`shrink`] reduces a failing scenario to the smallest one that breaks the same promise.
//! - `canary` plants bugs in the engines, to show that a search finds them.
//! - [`pool`] runs the jobs of a search on several threads.

#[cfg(feature = "canaries")]
pub mod canary;
pub mod exhaust;
pub mod pool;
pub mod shrink;
pub(crate) mod sweep;
