//! Compatibility with the logs, keepers, workers and clients of earlier releases.

mod format;

pub use self::format::{Capability, Format};
