//! Tells a task which of the things that it polls has woken it.
//!
//! A task that serves many things polls them all after every wake-up. With a signal for a costly one, it can skip that one.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::stream::{self, Stream};
use futures_util::task::AtomicWaker;

/// A flag that its own waker raises, before it wakes the task. It begins raised.
pub(crate) struct Signal {
    state: Arc<State>,
    waker: Waker,
}

struct State {
    is_raised: AtomicBool,
    task: AtomicWaker,
}

impl Default for Signal {
    fn default() -> Self {
        let state = Arc::new(State {
            is_raised: AtomicBool::new(true),
            task: AtomicWaker::new(),
        });
        let waker = Waker::from(Arc::clone(&state));
        Signal { state, waker }
    }
}

impl Signal {
    /// Lowers the flag, and returns whether it was raised. Its waker wakes this task from here on.
    pub(crate) fn take(&self, task: &Waker) -> bool {
        self.state.task.register(task);
        self.state.is_raised.swap(false, Ordering::AcqRel)
    }

    /// Raises the flag, but wakes no task.
    pub(crate) fn raise(&self) {
        self.state.is_raised.store(true, Ordering::Release);
    }

    pub(crate) fn waker(&self) -> &Waker {
        &self.waker
    }
}

impl Wake for State {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_raised.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// A stream that polls `inner` only if that may have an item.
pub(crate) fn when_woken<S: Stream + Unpin>(mut inner: S) -> impl Stream<Item = S::Item> + Unpin {
    let signal = Signal::default();
    stream::poll_fn(move |cx| {
        if !signal.take(cx.waker()) {
            return Poll::Pending;
        }
        let next = Pin::new(&mut inner).poll_next(&mut Context::from_waker(signal.waker()));
        if next.is_ready() {
            signal.raise();
        }
        next
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::{FutureExt as _, StreamExt as _};
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn a_stream_that_waits_is_polled_again_only_when_it_has_woken_its_task() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let polls = Cell::new(0);
        let mut numbers = when_woken(stream::poll_fn(|cx| {
            polls.set(polls.get() + 1);
            receiver.poll_recv(cx)
        }));
        let mut next = || numbers.next().now_or_never().flatten();
        assert_eq!([next(), next(), next()], [None; 3]);
        assert_eq!(polls.get(), 1);
        sender.send(1).unwrap();
        sender.send(2).unwrap();
        assert_eq!([next(), next(), next()], [Some(1), Some(2), None]);
    }
}
