//! Finds the filters that may accept a message, without trying each one.

use std::collections::{BTreeMap, BTreeSet};

/// So many keys are returned by every search, because an index for them would need more memory than it saves time.
const UNINDEXED_MAX: usize = 2;

/// Keys, each of which is filed under one condition of its [`Filter`](crate::Filter).
///
/// A search takes time for each kind of condition, and not for each key.
/// It returns every key whose filter accepts, and also those whose other conditions do not hold.
#[derive(Debug)]
pub struct FilterIndex<K> {
    unindexed: BTreeSet<K>,
    /// The keys by the wanted value or prefix. No map or set is empty.
    conditional: BTreeMap<Kind, BTreeMap<String, BTreeSet<K>>>,
}

/// The conditions that one lookup covers.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    name: String,
    /// `None` if the whole value has to be equal.
    prefix_bytes: Option<usize>,
}

impl<K> Default for FilterIndex<K> {
    fn default() -> Self {
        FilterIndex {
            unindexed: BTreeSet::new(),
            conditional: BTreeMap::new(),
        }
    }
}

impl<K: Copy + Ord> FilterIndex<K> {
    /// Files a key under the condition that the fewest others have. Each condition is a name and a value, which may end with `*`.
    pub fn insert<'a>(&mut self, key: K, conditions: impl Iterator<Item = (&'a str, &'a str)>) {
        let sharers = |(kind, wanted): &(Kind, &str)| {
            let keys = self.conditional.get(kind).and_then(|all| all.get(*wanted));
            keys.map_or(0, BTreeSet::len)
        };
        let conditions = conditions.filter(|_| self.unindexed.len() >= UNINDEXED_MAX);
        let keys = match conditions.map(Kind::of).min_by_key(sharers) {
            Some((kind, wanted)) => {
                let values = self.conditional.entry(kind).or_default();
                values.entry(wanted.to_owned()).or_default()
            }
            None => &mut self.unindexed,
        };
        keys.insert(key);
    }

    /// Removes a key, which was inserted with these conditions.
    pub fn remove<'a>(&mut self, key: K, conditions: impl Iterator<Item = (&'a str, &'a str)>) {
        self.unindexed.remove(&key);
        for (kind, wanted) in conditions.map(Kind::of) {
            let Some(values) = self.conditional.get_mut(&kind) else {
                continue;
            };
            if let Some(keys) = values.get_mut(wanted)
                && keys.remove(&key)
                && keys.is_empty()
            {
                values.remove(wanted);
            }
            if values.is_empty() {
                self.conditional.remove(&kind);
            }
        }
    }

    /// Whether it has no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.unindexed.is_empty() && self.conditional.is_empty()
    }

    /// All keys, in no particular order.
    pub fn all(&self) -> impl Iterator<Item = K> {
        let sets = self.conditional.values().flat_map(BTreeMap::values);
        self.unindexed().chain(sets.flatten().copied())
    }

    /// The keys that every search includes: those without a condition, and the first few.
    pub fn unindexed(&self) -> impl Iterator<Item = K> {
        self.unindexed.iter().copied()
    }

    /// The keys whose indexed condition holds for a message, in no particular order. `value_of` looks a name up in the message.
    pub fn matching<'a>(
        &self,
        value_of: impl Fn(&str) -> Option<&'a str>,
    ) -> impl Iterator<Item = K> {
        let sets = self.conditional.iter().filter_map(move |(kind, values)| {
            let value = value_of(&kind.name)?;
            values.get(value.get(..kind.prefix_bytes.unwrap_or(value.len()))?)
        });
        sets.flatten().copied()
    }
}

impl Kind {
    /// The kind of a condition, and its value without the star.
    fn of<'a>((name, wanted): (&str, &'a str)) -> (Self, &'a str) {
        let prefix = wanted.strip_suffix('*');
        let kind = Kind {
            name: name.to_owned(),
            prefix_bytes: prefix.map(str::len),
        };
        (kind, prefix.unwrap_or(wanted))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::proptest;

    use super::*;
    use crate::{Filter, Headers};

    #[test]
    fn a_condition_that_all_share_is_not_the_one_that_is_searched() {
        let mut index = FilterIndex::default();
        for user in 0..100 {
            let name = user.to_string();
            index.insert(user, [("kind", "mail"), ("user", &*name)].into_iter());
        }
        let found = index.matching(|name| Some(if name == "kind" { "mail" } else { "17" }));
        assert_eq!(Vec::from_iter(found), [2, 17]);
    }

    proptest! {
        #[test]
        fn every_filter_that_accepts_is_found_and_nothing_stays(
            filters in vec(vec(("[ab]", "[xö]{0,2}\\*?"), 0..3), 0..12),
            pairs in vec(("[ab]", "[xö]{0,3}"), 0..3),
        ) {
            let parse = |conditions: &Vec<(String, String)>| {
                let add = |filter: Filter, (name, value): &(String, String)| filter.matching(name, value).unwrap();
                conditions.iter().fold(Filter::new(), add)
            };
            let filters = Vec::from_iter(filters.iter().map(parse));
            let mut headers = Headers::new();
            for (name, value) in &pairs {
                headers.insert(name, value).unwrap();
            }
            let mut index = FilterIndex::default();
            for (key, filter) in filters.iter().enumerate() {
                index.insert(key, filter.conditions());
            }
            assert_eq!(index.all().count(), filters.len());
            let found = Vec::from_iter(index.unindexed().chain(index.matching(|name| headers.get(name))));
            for (key, filter) in filters.iter().enumerate() {
                assert!(found.contains(&key) || !filter.accepts(&headers));
                index.remove(key, filter.conditions());
            }
            assert!(index.is_empty());
        }
    }
}
