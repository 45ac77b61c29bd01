//! A table indexed by call number.

use std::collections::BTreeMap;

use crate::api::CallId;

/// A map from calls to values, which is fastest if most numbers are consecutive.
///
/// A value lies in the slot that the low bits of its number name. One that a later call displaces moves to a tree.
#[derive(Debug)]
pub struct CallTable<T> {
    /// Empty until the table has held many values at once, so that a quiet node does not pay for it.
    slots: Vec<Option<(CallId, T)>>,
    others: BTreeMap<CallId, T>,
    len: usize,
}

impl<T> Default for CallTable<T> {
    fn default() -> Self {
        CallTable {
            slots: Vec::new(),
            others: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<T> CallTable<T> {
    /// Adds a call that is not in the table.
    #[inline]
    pub fn insert(&mut self, call: CallId, value: T) {
        self.len += 1;
        if self.slots.is_empty() && self.len > TREE_ALONE_MAX {
            self.slots.resize_with(SLOTS, || None);
        }
        let displaced = match self.slots.get_mut(index_of(call)) {
            Some(slot) => slot.replace((call, value)),
            None => Some((call, value)),
        };
        if let Some((call, value)) = displaced {
            self.others.insert(call, value);
        }
    }

    /// The value of a call.
    #[inline]
    pub fn get(&self, call: CallId) -> Option<&T> {
        match self.slots.get(index_of(call)) {
            Some(Some((found, value))) if *found == call => Some(value),
            _ => self.others.get(&call),
        }
    }

    /// The value of a call, to be changed.
    #[inline]
    pub fn get_mut(&mut self, call: CallId) -> Option<&mut T> {
        match self.slots.get_mut(index_of(call)) {
            Some(Some((found, value))) if *found == call => Some(value),
            _ => self.others.get_mut(&call),
        }
    }

    /// Removes a call, and returns its value.
    #[inline]
    pub fn remove(&mut self, call: CallId) -> Option<T> {
        let slot = self.slots.get_mut(index_of(call));
        let value = match slot.and_then(|slot| slot.take_if(|(found, _)| *found == call)) {
            Some((_, value)) => value,
            None if self.others.is_empty() => return None,
            None => self.others.remove(&call)?,
        };
        self.len -= 1;
        Some(value)
    }

    /// The calls whose values satisfy a condition, in ascending order.
    pub fn select(&self, is_wanted: impl Fn(&T) -> bool) -> Vec<CallId> {
        let slots = self.slots.iter().flatten();
        let all = slots.map(|(call, value)| (call, value)).chain(&self.others);
        let wanted = all.filter(|(_, value)| is_wanted(value));
        let mut calls: Vec<CallId> = wanted.map(|(call, _)| *call).collect();
        calls.sort_unstable();
        calls
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }
}

fn index_of(call: CallId) -> usize {
    call.0 as usize % SLOTS
}

const SLOTS: usize = 512;
/// This many values fit into one node of the tree.
const TREE_ALONE_MAX: usize = 11;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_agrees_with_a_tree(steps in vec((0..16_u64, 0..3_u64), 0..200)) {
            let mut table = CallTable::default();
            let mut tree = BTreeMap::new();
            for (value, (slot, round)) in steps.into_iter().enumerate() {
                let call = CallId(slot + round * SLOTS as u64);
                prop_assert_eq!(table.get(call), tree.get(&call));
                prop_assert_eq!(table.get_mut(call), tree.get_mut(&call));
                let removed = table.remove(call);
                prop_assert_eq!(removed, tree.remove(&call));
                if removed.is_none() {
                    table.insert(call, value);
                    tree.insert(call, value);
                }
                prop_assert_eq!(table.len(), tree.len());
                prop_assert_eq!(table.select(|_| true), Vec::from_iter(tree.keys().copied()));
            }
        }
    }
}
