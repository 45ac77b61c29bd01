//! The requests whose senders have stopped waiting, and that the program has not ended yet.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use rolecast_protocol::ReplyTo;

use crate::runtime::mutex::Mutex;

/// Only the driver changes it. While it is empty, reading it takes no lock.
#[derive(Default)]
pub(crate) struct CancelledRequests {
    requests: Mutex<RequestCopies>,
    has_any: AtomicBool,
}

/// Counts the copies of requests. A request to all has one copy for each subscription.
#[derive(Default)]
pub(crate) struct RequestCopies(BTreeMap<ReplyTo, usize>);

impl CancelledRequests {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn contains(&self, to: &ReplyTo) -> bool {
        !self.is_empty() && self.requests.lock().0.contains_key(to)
    }

    pub(crate) fn insert(&self, to: ReplyTo) {
        self.requests.lock().insert(to);
        self.has_any.store(true, Ordering::Release);
    }

    /// Ends one copy of a request, and returns whether the request was cancelled.
    #[inline]
    pub(crate) fn remove(&self, to: &ReplyTo) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut requests = self.requests.lock();
        let was_cancelled = requests.remove(to);
        self.has_any.store(!requests.is_empty(), Ordering::Release);
        was_cancelled
    }
}

impl RequestCopies {
    pub(crate) fn insert(&mut self, to: ReplyTo) {
        *self.0.entry(to).or_default() += 1;
    }

    /// Removes one copy, and returns whether there was any.
    pub(crate) fn remove(&mut self, to: &ReplyTo) -> bool {
        let Some(copies) = self.0.get_mut(to) else {
            return false;
        };
        *copies -= 1;
        if *copies == 0 {
            self.0.remove(to);
        }
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        if !self.is_empty() {
            self.0.clear();
        }
    }
}
