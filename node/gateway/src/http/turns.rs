//! The order in which the calls of one connection reach the library, which keeps it from there on.
//!
//! All calls of a connection run in one task. So a call that takes its turn and then sends, without waiting in between, is first.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use rolecast::internal::Mutex;

/// A line for each role or queue.
#[derive(Clone, Default)]
pub(crate) struct Turns(Arc<Mutex<Lines>>);

#[derive(Default)]
struct Lines {
    last_number: u64,
    waiting: BTreeMap<TurnKey, Option<Waker>>,
}

type TurnKey = (Arc<str>, u64);

/// A place in line, which is given up when this is dropped. The default is in no line.
#[derive(Default)]
pub(crate) struct Turn(Option<(Turns, TurnKey)>);

impl Turns {
    pub(crate) fn enter(&self, name: &str) -> Turn {
        let mut lines = self.0.lock();
        lines.last_number += 1;
        let key = (Arc::from(name), lines.last_number);
        lines.waiting.insert(key.clone(), None);
        Turn(Some((self.clone(), key)))
    }
}

impl Turn {
    /// Waits for the earlier calls, and lets the later ones follow.
    pub(crate) async fn take(self) {
        self.is_first().await;
    }

    /// Waits for the earlier calls, and goes on holding the later ones back.
    pub(crate) async fn is_first(&self) {
        let Some((turns, key)) = &self.0 else {
            return;
        };
        poll_fn(|cx| {
            let waiting = &mut turns.0.lock().waiting;
            let before = waiting.range::<TurnKey, _>(..key).next_back();
            // Keys sort by name first, so a predecessor with another name is in another line.
            if before.is_none_or(|((name, _), _)| *name != key.0) {
                return Poll::Ready(());
            }
            waiting.insert(key.clone(), Some(cx.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some((turns, key)) = self.0.take() {
            let waiting = &mut turns.0.lock().waiting;
            waiting.remove(&key);
            // The successor checks for itself whether it is first, so waking it in vain is harmless.
            if let Some((_, Some(next))) = waiting.range(key..).next() {
                next.wake_by_ref();
            }
        }
    }
}
