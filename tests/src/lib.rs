//! What the tests of real processes share with their programs, and the examples of the manual.

pub mod ageing;
pub mod candidacy;
pub mod talk;

/// Runs the examples in the guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/rust.md")]
pub struct Guide;

/// Runs the examples in the page on queues.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/queues.md")]
pub struct Queues;

/// Runs the example in the README.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
pub struct Readme;

/// Compiles the example in the page on the host daemon.
#[cfg(doctest)]
#[doc = include_str!("../../docs/operating/supervising.md")]
pub struct Host;
