//! What a run records besides its verdict.
//!
//! Nothing here influences the run.
//! Begin with [`trace`], which hashes every event and prints it on request.
//!
//! - [`statistics`] counts messages, frames and bytes, and measures latencies.
//! - [`probe`] notes which rare situations the run reached.
//! - [`film`] records the frames and datagrams between engines.

pub(crate) mod film;
pub mod probe;
pub(crate) mod statistics;
pub(crate) mod trace;
