//! What the tests that cross crates have in common.

pub mod candidates;
pub mod command;
pub mod logs;
pub mod memory;
pub mod mesh;
pub mod process;
pub mod public;
pub mod talk;
pub mod workspace;

use std::time::Duration;

/// How long a test waits for anything before it gives up: far longer than it should take, because the machine may be busy.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Runs the examples in the guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide.md")]
pub struct Guide;

/// Runs the examples in the page on queues.
#[cfg(doctest)]
#[doc = include_str!("../../docs/queues.md")]
pub struct Queues;

/// Runs the example in the README.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

/// Compiles the example in the page on the host daemon.
#[cfg(doctest)]
#[doc = include_str!("../../docs/host.md")]
pub struct Host;
