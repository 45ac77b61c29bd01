//! The calls to a role that none of its subscriptions has begun.
//!
//! A subscription takes one only when its program asks for a message, and [`CallQueue`] says which.
//! A call without a sticky key wakes all that wait, because any of them may have stopped polling since.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::MutexGuard;
use std::task::Waker;

use rolecast_membership::Time;
use rolecast_protocol::{CallQueue, Delivery, InboxId};

use super::arrival::Arrival;
use crate::runtime::mutex::Mutex;

pub(crate) struct WaitingCalls {
    /// The engine's inbox for them.
    pub(super) inbox: InboxId,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    calls: CallQueue<Arrival>,
    /// The subscriptions that have found no call.
    idle: BTreeMap<InboxId, Waker>,
}

/// Whether calls with sticky keys wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyedCalls {
    None,
    Waiting,
    /// They wait although another subscription has nothing to do.
    WaitingBesideIdle,
}

impl WaitingCalls {
    pub(crate) fn new(inbox: InboxId) -> Self {
        let state = Mutex::default();
        WaitingCalls { inbox, state }
    }

    /// Appends a call without a sticky key.
    #[inline]
    pub(crate) fn push(&self, call: Arrival) {
        let mut state = self.state.lock();
        state.calls.push(None, call);
        wake_all(state);
    }

    /// Appends a call with a sticky key. Returns the expired requests that waited for the same subscription.
    pub(crate) fn push_keyed(&self, key: NonZeroU32, call: Arrival, now: Time) -> Vec<Arrival> {
        let mut state = self.state.lock();
        let Some(owner) = state.calls.push(Some(key), call) else {
            return Vec::new();
        };
        let expired = || state.calls.pop_stale(owner, |call| call.has_expired(now));
        let expired = Vec::from_iter(std::iter::from_fn(expired));
        let waker = state.idle.remove(&owner);
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        expired
    }

    /// The oldest call for a subscription. If there is none, the next one wakes it.
    #[inline]
    pub(super) fn take(&self, subscription: InboxId, waker: &Waker) -> Result<Arrival, KeyedCalls> {
        let mut state = self.state.lock();
        if state.calls.release(subscription) {
            wake_all(state);
            state = self.state.lock();
        }
        if let Some(call) = state.calls.take(subscription) {
            return Ok(call);
        }
        let idle = state.idle.entry(subscription);
        idle.and_modify(|known| known.clone_from(waker))
            .or_insert_with(|| waker.clone());
        Err(state.keyed())
    }

    pub(crate) fn keyed(&self) -> KeyedCalls {
        self.state.lock().keyed()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().calls.is_empty()
    }

    /// Lets a subscription take calls.
    pub(crate) fn add(&self, subscription: InboxId) {
        let mut state = self.state.lock();
        state.calls.add(subscription);
        // The new subscription may have taken over sticky keys whose calls are waiting.
        if state.calls.has_keyed() {
            wake_all(state);
        }
    }

    /// See [`CallQueue::set_hanging`].
    pub(crate) fn set_hanging(&self, subscription: InboxId, hangs: bool) {
        let mut state = self.state.lock();
        state.calls.set_hanging(subscription, hangs);
        wake_all(state);
    }

    /// Forgets a subscription that takes no more calls.
    pub(crate) fn remove(&self, subscription: InboxId) {
        let mut state = self.state.lock();
        state.idle.remove(&subscription);
        state.calls.remove(subscription);
        // Its sticky keys move to the other subscriptions, which may be idle.
        if state.calls.has_keyed() {
            wake_all(state);
        }
    }

    /// Puts calls back in front of the others, in this order.
    pub(crate) fn put_back(&self, calls: Vec<Arrival>) {
        let mut state = self.state.lock();
        for mut call in calls.into_iter().rev() {
            let key = match &mut call {
                Arrival::Delivery(Delivery::Call { sticky_key, .. }) => *sticky_key,
                Arrival::Returned(call) => {
                    call.queue = Some(self.inbox);
                    call.sticky_key
                }
                _ => unreachable!("only calls wait for subscriptions"),
            };
            state.calls.push_front(key, call);
        }
        wake_all(state);
    }

    /// Takes calls out, so that no subscription begins them.
    pub(crate) fn withdraw(&self, is_withdrawn: impl Fn(&Arrival) -> bool) -> Vec<Arrival> {
        self.state.lock().calls.withdraw(is_withdrawn)
    }
}

impl State {
    fn keyed(&self) -> KeyedCalls {
        if !self.calls.has_keyed() {
            KeyedCalls::None
        } else if self.idle.is_empty() {
            KeyedCalls::Waiting
        } else {
            KeyedCalls::WaitingBesideIdle
        }
    }
}

#[inline]
fn wake_all(mut state: MutexGuard<'_, State>) {
    if state.idle.is_empty() {
        return;
    }
    let idle = std::mem::take(&mut state.idle);
    // A woken subscription takes this lock first.
    drop(state);
    idle.into_values().for_each(Waker::wake);
}
