//! The tables in which a node finds its flows, some twenty times for each batch.
//!
//! An origin numbers its flows consecutively and closes the oldest first, so the distance from the newest id mostly tells where a flow is.

use std::collections::VecDeque;
use std::ops::{Index, Range, RangeInclusive};

use rolecast_membership::Epoch;

use crate::api::{FlowId, Origin};
use crate::vec_map::VecMap;
use crate::wire::FlowKey;

/// A value for each flow of one origin, in the order of the ids.
#[derive(Debug)]
pub struct FlowTable<V>(VecDeque<(FlowId, Box<V>)>);

/// A value for each flow of any origin, in the order of the keys.
#[derive(Debug)]
pub(crate) struct FlowsByOrigin<V> {
    /// No table is empty.
    tables: VecMap<Origin, FlowTable<V>>,
    len: usize,
}

impl<V> Default for FlowTable<V> {
    fn default() -> Self {
        FlowTable(VecDeque::new())
    }
}

impl<V> FlowTable<V> {
    /// The value of a flow.
    #[must_use]
    #[inline]
    pub fn get(&self, id: &FlowId) -> Option<&V> {
        Some(&self.0[self.find(*id).ok()?].1)
    }

    /// The value of a flow.
    #[inline]
    pub fn get_mut(&mut self, id: &FlowId) -> Option<&mut V> {
        let index = self.find(*id).ok()?;
        Some(&mut self.0[index].1)
    }

    /// Sets the value of a flow, and returns whether it had none.
    pub fn insert(&mut self, id: FlowId, value: V) -> bool {
        let found = self.find(id);
        match found {
            Ok(index) => *self.0[index].1 = value,
            Err(index) => self.0.insert(index, (id, Box::new(value))),
        }
        found.is_err()
    }

    /// Removes a flow, which is quickest for the oldest and the newest ones.
    pub fn remove(&mut self, id: &FlowId) -> Option<Box<V>> {
        let (_, value) = self.0.remove(self.find(*id).ok()?)?;
        if self.0.len() < self.0.capacity() / 4 {
            self.0.shrink_to(2 * self.0.len());
        }
        Some(value)
    }

    /// All values.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| &**value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| &mut **value)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = FlowId> {
        self.0.iter().map(|(id, _)| *id)
    }

    pub(crate) fn contains_key(&self, id: &FlowId) -> bool {
        self.find(*id).is_ok()
    }

    /// The number of flows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no flow.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The flows of messages, without those of large payloads.
    pub(crate) fn ordinary(&self) -> impl DoubleEndedIterator<Item = (FlowId, &V)> {
        let entries = self.0.range(..self.position(FlowId::LARGE_FIRST));
        entries.map(|(id, value)| (*id, &**value))
    }

    /// The flows of large payloads.
    pub(crate) fn large(&self) -> impl Iterator<Item = (FlowId, &V)> {
        let entries = self.0.range(self.position(FlowId::LARGE_FIRST)..);
        entries.map(|(id, value)| (*id, &**value))
    }

    /// The index of the first flow from this id on.
    fn position(&self, id: FlowId) -> usize {
        let (Ok(index) | Err(index)) = self.find(id);
        index
    }

    /// The index of a flow, or else the one at which it belongs.
    #[inline]
    fn find(&self, id: FlowId) -> Result<usize, usize> {
        let newest = self.0.back();
        let Some(age) = newest.and_then(|(newest, _)| newest.0.checked_sub(id.0)) else {
            return Err(self.0.len());
        };
        let guess = (self.0.len() - 1).saturating_sub(age as usize);
        if self.0[guess].0 == id {
            Ok(guess)
        } else {
            self.search(id)
        }
    }

    #[inline(never)]
    fn search(&self, id: FlowId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&id, |(other, _)| *other)
    }
}

impl<V> Index<&FlowId> for FlowTable<V> {
    type Output = V;

    fn index(&self, id: &FlowId) -> &V {
        self.get(id)
            .expect("the caller has checked that the flow is open")
    }
}

impl<V> Default for FlowsByOrigin<V> {
    fn default() -> Self {
        FlowsByOrigin {
            tables: VecMap::default(),
            len: 0,
        }
    }
}

impl<V> FlowsByOrigin<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn get(&self, key: &FlowKey) -> Option<&V> {
        self.tables.get(&key.origin())?.get(&key.flow)
    }

    pub(crate) fn get_mut(&mut self, key: &FlowKey) -> Option<&mut V> {
        self.tables.get_mut(&key.origin())?.get_mut(&key.flow)
    }

    pub(crate) fn contains_key(&self, key: &FlowKey) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn insert(&mut self, key: FlowKey, value: V) {
        let origin = key.origin();
        if self.tables.get(&origin).is_none() {
            self.tables.insert(origin, FlowTable::default());
        }
        let table = self
            .tables
            .get_mut(&origin)
            .expect("it has just been inserted");
        self.len += usize::from(table.insert(key.flow, value));
    }

    pub(crate) fn remove(&mut self, key: &FlowKey) -> Option<Box<V>> {
        let table = self.tables.get_mut(&key.origin())?;
        let value = table.remove(&key.flow)?;
        if table.is_empty() {
            self.tables.remove(&key.origin());
        }
        self.len -= 1;
        Some(value)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.tables.iter().flat_map(|(_, table)| table.values())
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.tables.values_mut().flat_map(FlowTable::values_mut)
    }

    pub(crate) fn ids_of(&self, origin: Origin) -> impl Iterator<Item = FlowId> {
        self.tables
            .get(&origin)
            .into_iter()
            .flat_map(FlowTable::keys)
    }

    pub(crate) fn values_of(&mut self, origin: Origin) -> impl Iterator<Item = &mut V> {
        let table = self.tables.get_mut(&origin);
        table.into_iter().flat_map(FlowTable::values_mut)
    }

    /// The flows of an origin that have these ids. The range may be empty or reversed.
    pub(crate) fn range_mut(
        &mut self,
        origin: Origin,
        ids: Range<FlowId>,
    ) -> impl DoubleEndedIterator<Item = &mut V> {
        let table = self.tables.get_mut(&origin).filter(|_| !ids.is_empty());
        let entries = table.map(|table| {
            let indices = table.position(ids.start)..table.position(ids.end);
            table.0.range_mut(indices)
        });
        entries.into_iter().flatten().map(|(_, value)| &mut **value)
    }

    /// The flows with the node and the id of `key` in these incarnations. The range may be reversed.
    pub(crate) fn in_epochs(
        &self,
        key: FlowKey,
        epochs: RangeInclusive<Epoch>,
    ) -> impl Iterator<Item = &V> {
        let node = key.origin;
        let [first, last] = [*epochs.start(), *epochs.end()].map(|epoch| Origin { node, epoch });
        let tables = self.tables.iter_from(&first);
        let tables = tables.take_while(move |(origin, _)| **origin <= last);
        tables.filter_map(move |(_, table)| table.get(&key.flow))
    }
}

impl<V> Index<&FlowKey> for FlowsByOrigin<V> {
    type Output = V;

    fn index(&self, key: &FlowKey) -> &V {
        self.get(key).expect("the flow exists")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;
    use rolecast_membership::NodeId;

    use super::*;

    fn key(node: u8, epoch: u64, id: u32) -> FlowKey {
        FlowKey {
            origin: NodeId::from_bytes([node; 32]),
            epoch: Epoch(epoch),
            flow: FlowId(id),
        }
    }

    proptest! {
        #[test]
        fn it_agrees_with_a_tree(steps in vec((0..2_u8, 0..3_u64, 0..8_u32), 0..80)) {
            let mut table = FlowsByOrigin::default();
            let mut tree = BTreeMap::new();
            for (value, (node, epoch, id)) in steps.into_iter().enumerate() {
                let toggled = key(node, epoch, id);
                let removed = tree.remove(&toggled);
                prop_assert_eq!(table.remove(&toggled).map(|value| *value), removed);
                if removed.is_none() {
                    table.insert(toggled, value);
                    tree.insert(toggled, value);
                }
                prop_assert_eq!(table.len(), tree.len());
                prop_assert!(table.values().eq(tree.values()));
                let epochs = (epoch..=1).filter_map(|epoch| tree.get(&key(node, epoch, id)));
                prop_assert!(table.in_epochs(toggled, Epoch(epoch)..=Epoch(1)).eq(epochs));
                let ids = (id..5).filter_map(|id| tree.get(&key(node, epoch, id)));
                let range = table.range_mut(toggled.origin(), FlowId(id)..FlowId(5));
                prop_assert!(range.map(|value| &*value).eq(ids));
            }
        }
    }

    #[test]
    fn closed_flows_leave_no_memory() {
        let mut table = FlowsByOrigin::default();
        for _ in 0..2 {
            for id in 0..4_096 {
                table.insert(key(1, 1, id), ());
            }
            for id in 1..4_096 {
                table.remove(&key(1, 1, id));
            }
            assert!(
                table
                    .tables
                    .iter()
                    .map(|(_, table)| table)
                    .all(|own| own.0.capacity() < 8)
            );
            table.remove(&key(1, 1, 0));
            assert!(table.tables.is_empty());
        }
    }
}
