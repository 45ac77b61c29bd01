//! An ordered map in chunks that clones share until one of them changes.
//!
//! A checkpoint, a backup and a catch-up each begin with a clone of the state, which must not take time in proportion to a backlog.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use crate::tally;

/// The most entries in a chunk. A change moves half of them on average.
const CHUNK_MAX: usize = 256;

#[derive(Clone)]
pub(crate) struct SharedMap<K, V> {
    /// No chunk is empty.
    chunks: Vec<Chunk<K, V>>,
    len: usize,
}

#[derive(Clone)]
struct Chunk<K, V> {
    /// No key of this chunk is below this one, and all keys of the previous chunk are. It means nothing in the first chunk.
    floor: K,
    entries: Arc<Vec<(K, V)>>,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        SharedMap {
            chunks: Vec::new(),
            len: 0,
        }
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, found) = self.find(key);
        let index = found.ok()?;
        Some(&self.chunks[chunk].entries[index].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (chunk, found) = self.find(key);
        let index = found.ok()?;
        Some(&mut self.entries_mut(chunk)[index].1)
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// The value of a key, which is added if it is missing.
    pub(crate) fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        if !self.contains_key(&key) {
            self.insert(key.clone(), V::default());
        }
        self.get_mut(&key).expect("a missing key was just inserted")
    }

    pub(crate) fn first(&self) -> Option<&(K, V)> {
        self.chunks.first()?.entries.first()
    }

    pub(crate) fn last(&self) -> Option<&(K, V)> {
        self.chunks.last()?.entries.last()
    }

    /// The last entry whose key is not above `key`.
    pub(crate) fn last_up_to(&self, key: &K) -> Option<&(K, V)> {
        match self.find(key) {
            (chunk, Err(0)) => self.chunks[chunk.checked_sub(1)?].entries.last(),
            (chunk, Ok(index)) => Some(&self.chunks[chunk].entries[index]),
            (chunk, Err(after)) => Some(&self.chunks[chunk].entries[after - 1]),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.iter_at(0, 0)
    }

    /// The entries whose keys are not below `key`.
    pub(crate) fn iter_from(&self, key: &K) -> impl Iterator<Item = &(K, V)> + use<'_, K, V> {
        let (chunk, Ok(index) | Err(index)) = self.find(key);
        self.iter_at(chunk, index)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let chunks = self.chunks.iter_mut();
        let entries = chunks.flat_map(|chunk| Arc::make_mut(&mut chunk.entries));
        entries.map(|(key, value)| (&*key, value))
    }

    /// The entries in order. A chunk that is shared is copied only when its turn comes.
    pub(crate) fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        self.chunks.into_iter().flat_map(|chunk| {
            tally::look(chunk.entries.len());
            Arc::unwrap_or_clone(chunk.entries)
        })
    }

    /// Returns the previous value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (chunk, index) = match self.find(&key) {
            (chunk, Ok(index)) => {
                let (_, own) = &mut self.entries_mut(chunk)[index];
                return Some(std::mem::replace(own, value));
            }
            (chunk, Err(index)) => (chunk, index),
        };
        self.len += 1;
        // Keys mostly rise, so a new last chunk leaves the previous one full.
        if self.chunks.is_empty() || index == CHUNK_MAX && chunk + 1 == self.chunks.len() {
            self.chunks.push(Chunk::of(vec![(key, value)]));
        } else if self.chunks[chunk].entries.len() < CHUNK_MAX {
            self.entries_mut(chunk).insert(index, (key, value));
        } else {
            let lower = self.entries_mut(chunk);
            let mut upper = lower.split_off(CHUNK_MAX / 2);
            match index.checked_sub(CHUNK_MAX / 2) {
                Some(index) => upper.insert(index, (key, value)),
                None => lower.insert(index, (key, value)),
            }
            self.chunks.insert(chunk + 1, Chunk::of(upper));
        }
        None
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (chunk, found) = self.find(key);
        let index = found.ok()?;
        let entries = self.entries_mut(chunk);
        let (_, value) = entries.remove(index);
        if entries.is_empty() {
            self.chunks.remove(chunk);
            if self.chunks.len() < self.chunks.capacity() / 8 {
                self.chunks.shrink_to(2 * self.chunks.len());
            }
        } else if entries.len() < entries.capacity() / 8 {
            entries.shrink_to(2 * entries.len());
        }
        self.len -= 1;
        Some(value)
    }

    /// The chunk in which a key belongs, and the result of a binary search in that chunk.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        tally::look(1);
        let Some((_, later)) = self.chunks.split_first() else {
            return (0, Err(0));
        };
        let chunk = later.partition_point(|chunk| chunk.floor.borrow() <= key);
        let entries = &self.chunks[chunk].entries;
        let found = entries.binary_search_by(|(own, _)| own.borrow().cmp(key));
        (chunk, found)
    }

    fn iter_at(&self, chunk: usize, index: usize) -> impl Iterator<Item = &(K, V)> {
        let mut chunks = self.chunks[chunk..].iter();
        let first = chunks.next().map_or(&[][..], |own| &own.entries[index..]);
        let all = first.iter().chain(chunks.flat_map(|own| &*own.entries));
        all.inspect(|_| tally::look(1))
    }

    fn entries_mut(&mut self, chunk: usize) -> &mut Vec<(K, V)> {
        Arc::make_mut(&mut self.chunks[chunk].entries)
    }
}

impl<K: Clone, V> Chunk<K, V> {
    fn of(entries: Vec<(K, V)>) -> Self {
        Chunk {
            floor: entries[0].0.clone(),
            entries: Arc::new(entries),
        }
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

/// Equal maps print the same, whatever their chunks.
impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.chunks.iter().flat_map(|chunk| &*chunk.entries);
        f.debug_list().entries(entries).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::ChaCha8Rng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn it_agrees_with_a_plain_map_and_leaves_its_clones_alone() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut map = SharedMap::default();
        let mut plain = BTreeMap::new();
        for round in 0..4 {
            let clone = map.clone();
            let plain_clone = plain.clone();
            for step in 0..4_000 {
                let key = match round {
                    0 => 2 * step,
                    _ => rng.random_range(0..2_000),
                };
                if rng.random_bool([1.0, 0.9, 0.0, 0.7][round]) {
                    assert_eq!(map.insert(key, step), plain.insert(key, step));
                } else {
                    for key in key..key + 4 {
                        assert_eq!(map.remove(&key), plain.remove(&key));
                    }
                }
                let key = rng.random_range(0..2_100);
                let before = plain.range(..=key).next_back();
                assert_eq!(map.last_up_to(&key).map(|(k, v)| (k, v)), before);
                let after = map.iter_from(&key).next();
                assert_eq!(after.map(|(k, v)| (k, v)), plain.range(key..).next());
                assert_eq!(map.len(), plain.len());
            }
            assert!(map.keys().eq(plain.keys()));
            assert!(clone.into_entries().eq(plain_clone));
        }
    }
}
