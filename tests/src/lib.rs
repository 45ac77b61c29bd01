//! What the tests of real processes share with their programs, and the examples of the manual.

pub mod ageing;
pub mod candidacy;
pub mod talk;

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
