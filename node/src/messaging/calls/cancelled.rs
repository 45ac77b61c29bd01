//! The requests whose senders have stopped waiting, and that the program has not ended yet.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rolecast_protocol::ReplyTo;

/// Only the driver changes it. While it is empty, reading it takes no lock.
#[derive(Default)]
pub(crate) struct CancelledRequests {
    requests: Mutex<BTreeSet<ReplyTo>>,
    has_any: AtomicBool,
}

impl CancelledRequests {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn contains(&self, to: &ReplyTo) -> bool {
        !self.is_empty() && self.lock().contains(to)
    }

    pub(crate) fn insert(&self, to: ReplyTo) {
        self.lock().insert(to);
        self.has_any.store(true, Ordering::Release);
    }

    /// Returns whether the request was cancelled.
    #[inline]
    pub(crate) fn remove(&self, to: &ReplyTo) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut requests = self.lock();
        let was_cancelled = requests.remove(to);
        self.has_any.store(!requests.is_empty(), Ordering::Release);
        was_cancelled
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<ReplyTo>> {
        // The set is well-formed at every point.
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
