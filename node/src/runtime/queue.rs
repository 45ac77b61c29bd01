//! A queue from the driver to one consumer.
//!
//! The consumer takes everything at once by swapping, so that the lock is held once for many items on both sides.
//! The producer bounds the queue: windows for inboxes, the number of holders for answers, a length for watchers.

use std::collections::VecDeque;
use std::sync::MutexGuard;
use std::task::{Context, Poll, Waker};

use crate::runtime::mutex::Mutex;

pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
}

struct State<T> {
    items: VecDeque<T>,
    consumer: Option<Waker>,
    closed: bool,
    /// Whether it refuses items, although it has not ended.
    is_sealed: bool,
}

/// The locked end of a queue. An item that cannot be given back is copied less often on its way in.
pub(crate) struct QueueEnd<'a, T>(MutexGuard<'a, State<T>>);

impl<T> QueueEnd<'_, T> {
    #[inline]
    pub(crate) fn push(mut self, item: T) {
        self.0.items.push_back(item);
        wake(self.0);
    }
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let state = State {
            items: VecDeque::new(),
            consumer: None,
            closed: false,
            is_sealed: false,
        };
        Queue {
            state: Mutex::new(state),
        }
    }

    /// The place for a further item, unless the queue is closed or sealed.
    #[inline]
    pub(crate) fn end(&self) -> Option<QueueEnd<'_, T>> {
        let state = self.state.lock();
        (!state.closed && !state.is_sealed).then_some(QueueEnd(state))
    }

    /// Appends an item; gives it back if the queue is closed or sealed.
    #[inline]
    pub(crate) fn push(&self, item: T) -> Result<(), T> {
        self.push_unless(item, |state| state.is_sealed)
    }

    /// Pushes an item even if the queue is sealed.
    pub(crate) fn push_past_seal(&self, item: T) -> Result<(), T> {
        self.push_unless(item, |_| false)
    }

    /// Appends an item unless one of the reports at the end of the queue says the same.
    pub(crate) fn push_once(
        &self,
        item: T,
        is_report: impl Fn(&T) -> bool,
        is_same: impl FnMut(&T) -> bool,
    ) {
        // The consumer may have gone.
        let _ = self.push_unless(item, |state| {
            state
                .items
                .iter()
                .rev()
                .take_while(|last| is_report(last))
                .any(is_same)
        });
    }

    #[inline]
    fn push_unless(&self, item: T, is_refused: impl FnOnce(&State<T>) -> bool) -> Result<(), T> {
        let state = self.state.lock();
        if state.closed || is_refused(&state) {
            return Err(item);
        }
        QueueEnd(state).push(item);
        Ok(())
    }

    /// Refuses further items, while the consumer goes on waiting for the end.
    pub(crate) fn seal(&self) {
        self.state.lock().is_sealed = true;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().items.is_empty()
    }

    /// Appends an item unless `max` are waiting; then replaces the last one by what `overflow` makes of it.
    pub(crate) fn push_bounded(&self, item: T, max: usize, overflow: impl FnOnce(&mut T)) {
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        if state.items.len() < max {
            state.items.push_back(item);
        } else if let Some(last) = state.items.back_mut() {
            overflow(last);
        }
        wake(state);
    }

    /// Refuses further items; queued items can still be taken.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        wake(state);
    }

    /// Whether the queue refuses further items.
    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Closes the queue, and returns the unread items.
    pub(crate) fn close_and_drain(&self) -> VecDeque<T> {
        let mut state = self.state.lock();
        state.closed = true;
        std::mem::take(&mut state.items)
    }

    /// Swaps everything that waits into `into`, which must be empty; `Ready(false)` once the queue is closed and empty.
    pub(crate) fn poll_take(&self, cx: &mut Context<'_>, into: &mut VecDeque<T>) -> Poll<bool> {
        rolecast_membership::invariant!(
            into.is_empty(),
            "items left from the previous call would be reordered"
        );
        let mut state = self.state.lock();
        if !state.items.is_empty() {
            std::mem::swap(&mut state.items, into);
            return Poll::Ready(true);
        }
        if state.closed {
            return Poll::Ready(false);
        }
        match &mut state.consumer {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}

/// Wakes the consumer, after releasing the lock so that the consumer does not block on it.
fn wake<T>(mut state: MutexGuard<'_, State<T>>) {
    let consumer = state.consumer.take();
    drop(state);
    if let Some(consumer) = consumer {
        consumer.wake();
    }
}
