//! A sorted map that allocates nothing for its first entry.
//!
//! Most maps of a received flow have one entry at most, but a peer can make them large, so they cannot be vectors.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

#[derive(Debug)]
pub(crate) struct SmallMap<K, V> {
    /// The entry with the least key; `None` only if the map is empty.
    first: Option<(K, V)>,
    rest: BTreeMap<K, V>,
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        SmallMap {
            first: None,
            rest: BTreeMap::new(),
        }
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        match self.first.as_ref()? {
            (least, value) if least == key => Some(value),
            _ => self.rest.get(key),
        }
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self.first.as_mut()? {
            (least, value) if *least == *key => Some(value),
            _ => self.rest.get_mut(key),
        }
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the value that this one replaces.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match &mut self.first {
            Some((least, before)) if *least == key => Some(std::mem::replace(before, value)),
            Some((least, _)) if *least < key => self.rest.insert(key, value),
            first => {
                let (key, value) = first.replace((key, value))?;
                self.rest.insert(key, value)
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        if self.first.as_ref()?.0 == *key {
            self.pop_first().map(|(_, value)| value)
        } else {
            self.rest.remove(key)
        }
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        std::mem::replace(&mut self.first, self.rest.pop_first())
    }

    pub(crate) fn first_key_value(&self) -> Option<(&K, &V)> {
        self.first.as_ref().map(|(key, value)| (key, value))
    }

    pub(crate) fn last_key_value(&self) -> Option<(&K, &V)> {
        self.rest.last_key_value().or(self.first_key_value())
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.first_key_value().into_iter().chain(&self.rest)
    }

    pub(crate) fn range(
        &self,
        keys: impl RangeBounds<K>,
    ) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        let first = self
            .first_key_value()
            .filter(|(key, _)| keys.contains(*key));
        first.into_iter().chain(self.rest.range(keys))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_agrees_with_a_tree(steps in vec((0..4_u8, 0..6_u8), 0..60)) {
            let mut map = SmallMap::default();
            let mut tree = BTreeMap::new();
            for (value, (step, key)) in steps.into_iter().enumerate() {
                prop_assert_eq!(map.get(&key), tree.get(&key));
                prop_assert_eq!(map.get_mut(&key), tree.get_mut(&key));
                match step {
                    0 => prop_assert_eq!(map.pop_first(), tree.pop_first()),
                    1 => prop_assert_eq!(map.remove(&key), tree.remove(&key)),
                    _ => prop_assert_eq!(map.insert(key, value), tree.insert(key, value)),
                }
                prop_assert_eq!(map.len(), tree.len());
                prop_assert_eq!(map.last_key_value(), tree.last_key_value());
                prop_assert!(map.iter().eq(&tree) && map.range(key..).eq(tree.range(key..)));
            }
        }
    }
}
