//! A watch channel: a value whose changes many tasks await.
//!
//! It works like tokio's `watch`, which wakes its waiters in random order.
//! This one wakes them in the order in which they began to wait, so that a simulated run follows from its seed alone.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "its items are those of tokio's channel, and only the gateway and the simulator use them"
)]

use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tokio::sync::Notify;

/// What all handles of one value share.
struct Shared<T> {
    state: RwLock<State<T>>,
    /// Notified on every change, and when the last sender or the last receiver is dropped.
    changed: Notify,
    senders: AtomicUsize,
    receivers: AtomicUsize,
}

struct State<T> {
    value: T,
    version: u64,
}

/// Changes the value.
pub struct Sender<T> {
    shared: Arc<Shared<T>>,
}

/// Observes the value.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    /// The version that it has seen last.
    seen: u64,
}

/// A read guard on the current value.
pub struct Ref<'a, T>(RwLockReadGuard<'a, State<T>>);

/// All senders were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed;

pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

impl<T> Shared<T> {
    fn read(&self) -> RwLockReadGuard<'_, State<T>> {
        // A panic while the value was changed leaves one that is still whole.
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State<T>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_closed(&self) -> bool {
        self.senders.load(Ordering::Acquire) == 0
    }

    fn subscribe(self: &Arc<Self>, seen: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, Ordering::AcqRel);
        Receiver {
            shared: Arc::clone(self),
            seen,
        }
    }
}

impl<T> Sender<T> {
    pub fn new(value: T) -> Self {
        Sender {
            shared: Arc::new(Shared {
                state: RwLock::new(State { value, version: 0 }),
                changed: Notify::new(),
                senders: AtomicUsize::new(1),
                receivers: AtomicUsize::new(0),
            }),
        }
    }

    /// A receiver that has seen the current value.
    pub fn subscribe(&self) -> Receiver<T> {
        let version = self.shared.read().version;
        self.shared.subscribe(version)
    }

    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.read())
    }

    /// Changes the value, and notifies the receivers if `change` returns true.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let mut state = self.shared.write();
        let is_modified = change(&mut state.value);
        state.version += u64::from(is_modified);
        drop(state);
        if is_modified {
            self.shared.changed.notify_waiters();
        }
        is_modified
    }

    pub fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Replaces the value, and returns the previous one.
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|before| std::mem::swap(before, &mut value));
        value
    }

    pub fn receiver_count(&self) -> usize {
        self.shared.receivers.load(Ordering::Acquire)
    }

    /// Whether there is no receiver.
    pub fn is_closed(&self) -> bool {
        self.receiver_count() == 0
    }

    /// Resolves when there is no receiver.
    /// Cancel safe.
    pub async fn closed(&self) {
        loop {
            let changed = self.shared.changed.notified();
            if self.receiver_count() == 0 {
                return;
            }
            changed.await;
        }
    }
}

impl<T> Receiver<T> {
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.read())
    }

    /// The value, which counts as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let state = self.shared.read();
        self.seen = state.version;
        Ref(state)
    }

    /// Whether there is a version that it has not seen.
    pub fn has_changed(&self) -> Result<bool, Closed> {
        let has_changed = self.shared.read().version != self.seen;
        if self.shared.is_closed() {
            Err(Closed)
        } else {
            Ok(has_changed)
        }
    }

    /// Marks the current value as unseen.
    pub fn mark_changed(&mut self) {
        self.seen = self.shared.read().version.wrapping_sub(1);
    }

    pub fn mark_unchanged(&mut self) {
        self.seen = self.shared.read().version;
    }

    /// Resolves when there is a version that it has not seen, which then counts as seen.
    /// Cancel safe.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        loop {
            let changed = self.shared.changed.notified();
            // The flag is read first: a sender sends everything before it closes the channel.
            let is_closed = self.shared.is_closed();
            let version = self.shared.read().version;
            if std::mem::replace(&mut self.seen, version) != version {
                return Ok(());
            }
            if is_closed {
                return Err(Closed);
            }
            changed.await;
        }
    }

    /// Resolves with the first value that satisfies the predicate, which may be the current one.
    /// Cancel safe.
    pub async fn wait_for(
        &mut self,
        mut is_wanted: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, Closed> {
        let Receiver { shared, seen } = self;
        let shared: &Shared<T> = shared;
        loop {
            let changed = shared.changed.notified();
            // The flag is read first: a sender sends everything before it closes the channel.
            let is_closed = shared.is_closed();
            {
                let state = shared.read();
                *seen = state.version;
                if is_wanted(&state.value) {
                    return Ok(Ref(state));
                }
            }
            if is_closed {
                return Err(Closed);
            }
            changed.await;
        }
    }
}

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.senders.fetch_add(1, Ordering::AcqRel);
        Sender {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.shared.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.shared.changed.notify_waiters();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.subscribe(self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        if self.shared.receivers.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.shared.changed.notify_waiters();
        }
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Sender::new(T::default())
    }
}

impl<T: fmt::Debug> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sender").field(&*self.borrow()).finish()
    }
}

impl<T: fmt::Debug> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Receiver").field(&*self.borrow()).finish()
    }
}

/// Resolves when a flag is set, or its sender is gone.
/// Cancel safe.
pub async fn becomes_true(flag: &mut Receiver<bool>) {
    let _ = flag.wait_for(|is_true| *is_true).await;
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn those_that_wait_go_on_in_their_order() {
        let (sender, receiver) = channel(0);
        let order = Arc::new(Mutex::new(Vec::new()));
        let tasks = (0..50).map(|number| {
            let mut receiver = receiver.clone();
            let order = Arc::clone(&order);
            tokio::spawn(async move {
                let seen = receiver
                    .wait_for(|value| *value > 1)
                    .await
                    .map(|value| *value);
                order.lock().unwrap().push(number);
                assert_eq!((seen, receiver.changed().await), (Ok(2), Err(Closed)));
            })
        });
        let tasks: Vec<_> = tasks.collect();
        for value in 1..3 {
            tokio::task::yield_now().await;
            sender.send_replace(value);
        }
        tokio::task::yield_now().await;
        drop(sender);
        for task in tasks {
            task.await.unwrap();
        }
        assert!(order.lock().unwrap().iter().copied().eq(0..50));
    }

    #[tokio::test]
    async fn a_sender_is_told_when_there_is_no_holder() {
        let (sender, receiver) = channel(());
        let other = receiver.clone();
        let closed = tokio::spawn(async move { sender.closed().await });
        drop(receiver);
        tokio::task::yield_now().await;
        assert!(!closed.is_finished());
        drop(other);
        closed.await.unwrap();
    }
}
