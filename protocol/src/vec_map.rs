//! A sorted map in one vector, for the many maps that have one entry or a few.
//!
//! A `BTreeMap` allocates room for eleven entries at once, which would be most of the memory of a flow or a role.

/// A map that is sorted by its keys. Inserting and removing take linear time.
#[derive(Debug)]
pub(crate) struct VecMap<K, V>(Vec<(K, V)>);

impl<K, V> Default for VecMap<K, V> {
    fn default() -> Self {
        VecMap(Vec::new())
    }
}

impl<K: Ord, V> VecMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        Some(&self.0[self.find(key).ok()?].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let index = self.find(key).ok()?;
        Some(&mut self.0[index].1)
    }

    /// Returns the value that this one replaces.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.find(&key) {
            Ok(index) => Some(std::mem::replace(&mut self.0[index].1, value)),
            Err(index) => {
                self.0.reserve_exact(usize::from(self.0.capacity() == 0));
                self.0.insert(index, (key, value));
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        Some(self.0.remove(self.find(key).ok()?).1)
    }

    /// Removes and returns the entries that match.
    pub(crate) fn remove_if(&mut self, matches: impl Fn(&K, &V) -> bool) -> Vec<(K, V)> {
        let removed = self.0.extract_if(.., |(key, value)| matches(key, value));
        removed.collect()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }

    /// The entries from this key on.
    pub(crate) fn iter_from(&self, first: &K) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V> {
        let (Ok(index) | Err(index)) = self.find(first);
        self.0[index..].iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn iter_mut_from(
        &mut self,
        first: &K,
    ) -> impl Iterator<Item = (&K, &mut V)> + use<'_, K, V> {
        let (Ok(index) | Err(index)) = self.find(first);
        let entries = self.0[index..].iter_mut();
        entries.map(|(key, value)| (&*key, value))
    }

    #[inline]
    fn find(&self, key: &K) -> Result<usize, usize> {
        // The only entry is usually the one that is sought, and equality is cheaper than order.
        if let [(only, _)] = &self.0[..]
            && only == key
        {
            return Ok(0);
        }
        self.0.binary_search_by(|(other, _)| other.cmp(key))
    }
}
