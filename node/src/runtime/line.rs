//! A line in which sends wait, so that none overtakes another.
//!
//! A sender that finds the line empty, and can finish at once, need not enter it. That costs one atomic load.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::unconstrained;

pub(crate) struct Line {
    /// How many wait, including the one whose turn it is.
    length: AtomicUsize,
    turn: Semaphore,
}

impl Default for Line {
    fn default() -> Self {
        Line {
            length: AtomicUsize::new(0),
            turn: Semaphore::new(1),
        }
    }
}

/// The first place in a line. The next one has its turn when this is dropped.
pub(crate) struct Turn<'a> {
    _permit: SemaphorePermit<'a>,
    _counted: Counted<'a>,
}

struct Counted<'a>(&'a AtomicUsize);

impl Line {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.length.load(Ordering::Acquire) == 0
    }

    /// Takes the last place when it is first polled, and waits until that is the first. Cancel safe.
    pub(crate) async fn enter(&self) -> Turn<'_> {
        self.length.fetch_add(1, Ordering::AcqRel);
        let counted = Counted(&self.length);
        // A task that has used up its cooperative budget would yield without taking a place.
        let permit = unconstrained(self.turn.acquire()).await;
        Turn {
            _permit: permit.expect("a line is never closed"),
            _counted: counted,
        }
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
