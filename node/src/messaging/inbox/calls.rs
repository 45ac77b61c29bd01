//! The calls to a role that none of its subscriptions has begun.
//!
//! A subscription takes one only when its program asks for a message, so no call waits behind a busy one.
//! A call wakes all that wait, because any of them may have stopped polling since.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use rolecast_protocol::InboxId;

use super::Arrival;

/// The engine bounds it like the calls in one inbox.
#[derive(Default)]
pub(crate) struct WaitingCalls(Mutex<State>);

#[derive(Default)]
struct State {
    calls: VecDeque<Arrival>,
    /// The subscriptions that have found no call.
    idle: BTreeMap<InboxId, Waker>,
}

impl WaitingCalls {
    pub(crate) fn push(&self, call: Arrival) {
        let mut state = self.lock();
        state.calls.push_back(call);
        let idle = std::mem::take(&mut state.idle);
        drop(state);
        idle.into_values().for_each(Waker::wake);
    }

    /// The oldest call. If there is none, the next one wakes this subscription.
    pub(super) fn take(&self, subscription: InboxId, waker: &Waker) -> Option<Arrival> {
        let mut state = self.lock();
        let call = state.calls.pop_front();
        if call.is_none() {
            let idle = state.idle.entry(subscription);
            idle.and_modify(|known| known.clone_from(waker))
                .or_insert_with(|| waker.clone());
        }
        call
    }

    /// Forgets a subscription that has ended.
    pub(crate) fn forget(&self, subscription: InboxId) {
        self.lock().idle.remove(&subscription);
    }

    /// Takes calls out, so that no subscription begins them.
    pub(crate) fn withdraw(&self, is_withdrawn: impl Fn(&Arrival) -> bool) -> VecDeque<Arrival> {
        let mut state = self.lock();
        let (withdrawn, rest) = state.calls.drain(..).partition(is_withdrawn);
        state.calls = rest;
        withdrawn
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Both collections are well-formed at every point.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
