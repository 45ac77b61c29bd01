//! Compatibility with the logs, keepers, workers and clients of earlier releases.

mod format;
mod supplement;

pub use self::format::{Capability, Format};
