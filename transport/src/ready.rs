//! A round-robin queue of connections.

use std::collections::VecDeque;

/// The slots of the connections that have work of one kind, each at most once.
///
/// An entry is only a hint: unless it is removed, its connection may have ended, and another one may have the slot.
#[derive(Debug, Default)]
pub(crate) struct ReadyQueue {
    order: VecDeque<usize>,
    is_queued: Vec<bool>,
}

impl ReadyQueue {
    /// Appends a slot, unless it is queued already.
    pub(crate) fn push(&mut self, slot: usize) {
        if self.is_queued.len() <= slot {
            self.is_queued.resize(slot + 1, false);
        }
        if !std::mem::replace(&mut self.is_queued[slot], true) {
            self.order.push_back(slot);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<usize> {
        let slot = self.order.pop_front()?;
        self.is_queued[slot] = false;
        Some(slot)
    }

    pub(crate) fn remove(&mut self, slot: usize) {
        if self.is_queued.get_mut(slot).is_some_and(std::mem::take) {
            self.order.retain(|queued| *queued != slot);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}
