//! What the tests of real processes share with their programs, and the examples of the manual.

pub mod ageing;
pub mod candidacy;
pub mod disruption;
pub mod talk;

/// Runs the Rust examples of the manual. `manual/rust.py` runs those of the README and the tutorial.
#[cfg(doctest)]
mod manual {
    #[doc = include_str!("../../docs/guides/rust.md")]
    mod rust_guide {}

    #[doc = include_str!("../../docs/guides/queues.md")]
    mod queues_guide {}

    #[doc = include_str!("../../docs/guides/kept-messages.md")]
    mod kept_messages_guide {}

    #[doc = include_str!("../../docs/operating/supervising.md")]
    mod supervising {}

    #[doc = include_str!("../../docs/reference/rust.md")]
    mod rust_reference {}

    #[doc = include_str!("../../docs/reference/queues.md")]
    mod queues_reference {}
}
