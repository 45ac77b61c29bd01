//! Counts what a thread does with messages, apart from any budget, so that a check can bound the work of a turn.
//!
//! Without the feature `canaries`, nothing is counted.

#[cfg(feature = "canaries")]
use std::cell::Cell;

/// What a thread has done.
#[cfg(feature = "simulation")]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    /// The lookups in the state's tables, and the entries that iterators have passed.
    pub looks: usize,
    /// The messages that schedulers have added to their indexes.
    pub indexed: usize,
}

#[cfg(feature = "canaries")]
thread_local! {
    static LOOKS: Cell<usize> = const { Cell::new(0) };
    static INDEXED: Cell<usize> = const { Cell::new(0) };
}

#[inline]
#[cfg_attr(not(feature = "canaries"), expect(unused_variables))]
pub(crate) fn look(count: usize) {
    #[cfg(feature = "canaries")]
    LOOKS.set(LOOKS.get() + count);
}

#[inline]
pub(crate) fn index() {
    #[cfg(feature = "canaries")]
    INDEXED.set(INDEXED.get() + 1);
}

/// What the thread has done since the last call.
#[cfg(feature = "simulation")]
pub(crate) fn take() -> Tally {
    #[cfg(feature = "canaries")]
    return Tally {
        looks: LOOKS.take(),
        indexed: INDEXED.take(),
    };
    #[cfg(not(feature = "canaries"))]
    Tally::default()
}
