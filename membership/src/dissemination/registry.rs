//! The store of records: this node's own and those of the live members.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use rand::{Rng, RngExt as _};

use crate::audit::Audit;
use crate::dissemination::stored::Stored;
use crate::random::sample;
use crate::record::difference::{Changed, ChangedRoles};
use crate::wire::entry::{Digest, Entry, Stamp};
use crate::wire::packet::{Side, Weight};
use crate::{Liveness, Member, NodeId, Record, Update};

/// With fewer members than this, a draw scans all of them.
const LARGE: usize = 64;
/// The random draws per wanted member, before a draw falls back to a scan.
const DRAWS: usize = 4;

/// The records of the mesh.
///
/// The caller bounds its size: it adds only records of members that SWIM considers alive.
pub(crate) struct Registry {
    own: Stored,
    /// Boxed, so that a lookup touches little memory.
    members: BTreeMap<NodeId, Box<Stored>>,
    /// The ids of `members` in no order, so that members can be drawn without a scan.
    drawn_from: Vec<NodeId>,
    /// The suspect members, so that a check need not look up the record.
    suspects: BTreeSet<NodeId>,
    /// The wrapping sum of the hashes of all entries, the own one included.
    sum: u64,
}

impl Registry {
    pub(crate) fn new(record: Record) -> Self {
        let own = Stored::new(record, None, Liveness::Alive);
        let sum = own.hash;
        Registry {
            own,
            members: BTreeMap::new(),
            drawn_from: Vec::new(),
            suspects: BTreeSet::new(),
            sum,
        }
    }

    pub(crate) fn own(&self) -> &Record {
        &self.own.member.record
    }

    pub(crate) fn own_stored(&self) -> &Stored {
        &self.own
    }

    /// Changes a record, which may be this node's own; see [`Stored::apply`].
    pub(crate) fn apply(
        &mut self,
        id: NodeId,
        version: u64,
        head: Option<Changed<Record>>,
        roles: ChangedRoles,
    ) -> Option<Update> {
        let stored = self.stored_mut(id)?;
        let before = stored.hash;
        let update = stored.apply(version, head, roles);
        let after = stored.hash;
        self.sum = self.sum.wrapping_sub(before).wrapping_add(after);
        Some(update)
    }

    /// Replaces the own record.
    pub(crate) fn set_own(&mut self, record: Record) {
        self.sum = self.sum.wrapping_sub(self.own.hash);
        self.own = Stored::new(record, None, Liveness::Alive);
        self.sum = self.sum.wrapping_add(self.own.hash);
    }

    pub(crate) fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id).map(|stored| &stored.member)
    }

    pub(crate) fn is_suspect(&self, id: NodeId) -> bool {
        self.suspects.contains(&id)
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().map(|stored| &stored.member)
    }

    /// At most `count` different members that are wanted, each subset of that size as likely as any other.
    pub(crate) fn draw(
        &self,
        rng: &mut impl Rng,
        count: usize,
        wanted: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        // In a large mesh nearly all members are usually wanted, and drawing again is cheaper than a scan.
        let draws = if self.len() >= LARGE {
            DRAWS * count
        } else {
            0
        };
        let mut drawn = Vec::with_capacity(count);
        for _ in 0..draws {
            let id = self.drawn_from[rng.random_range(0..self.len())];
            if wanted(id) && !drawn.contains(&id) {
                drawn.push(id);
            }
            if drawn.len() == count {
                return drawn;
            }
        }
        sample(rng, self.ids().filter(|id| wanted(*id)), count)
    }

    /// The ids of the live members, which are cheaper to scan than their records.
    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Stores a member's record, and returns the one it replaces.
    pub(crate) fn put(&mut self, record: Record, encoded: Option<Bytes>) -> Option<Record> {
        let id = record.identity.id;
        let same_incarnation = |stored: &&mut Box<Stored>| {
            stored.member.record.identity.epoch == record.identity.epoch
        };
        let liveness = match self.members.get_mut(&id).filter(same_incarnation) {
            Some(stored) => stored.member.liveness,
            None => {
                self.suspects.remove(&id);
                Liveness::Alive
            }
        };
        let stored = Stored::new(record, encoded, liveness);
        self.sum = self.sum.wrapping_add(stored.hash);
        let Some(before) = self.members.insert(id, Box::new(stored)) else {
            self.drawn_from.push(id);
            return None;
        };
        self.sum = self.sum.wrapping_sub(before.hash);
        Some(before.member.record)
    }

    pub(crate) fn remove(&mut self, id: NodeId) -> Option<Record> {
        let stored = self.members.remove(&id)?;
        if let Some(place) = self.drawn_from.iter().position(|other| *other == id) {
            self.drawn_from.swap_remove(place);
        }
        self.suspects.remove(&id);
        self.sum = self.sum.wrapping_sub(stored.hash);
        Some(stored.member.record)
    }

    /// Sets a member's liveness; returns whether it changed.
    pub(crate) fn set_liveness(&mut self, id: NodeId, liveness: Liveness) -> bool {
        let suspect = liveness == Liveness::Suspect;
        if self.suspects.contains(&id) == suspect {
            return false;
        }
        let Some(stored) = self.members.get_mut(&id) else {
            return false;
        };
        stored.member.liveness = liveness;
        if suspect {
            self.suspects.insert(id)
        } else {
            self.suspects.remove(&id)
        }
    }

    /// The stamp of a node's record, which may be this node's own.
    pub(crate) fn stamp(&self, id: NodeId) -> Option<Stamp> {
        self.stored(id).map(|stored| stored.entry().stamp)
    }

    /// The entries in a range of ids, in order, this node's own included.
    pub(crate) fn entries(&self, ids: RangeInclusive<NodeId>) -> impl Iterator<Item = Entry> {
        self.range(ids).map(Stored::entry)
    }

    /// The digest of a range of ids, this node's own included.
    pub(crate) fn digest_of(&self, ids: RangeInclusive<NodeId>) -> Digest {
        let hashes = self.range(ids).map(|stored| stored.hash);
        hashes.fold(Digest::default(), Digest::add)
    }

    fn range(&self, ids: RangeInclusive<NodeId>) -> impl Iterator<Item = &Stored> {
        let (first, last) = ids.into_inner();
        let own = self.own.entry().id;
        let is_own_in = (first..=last).contains(&own);
        // This node's own record is stored apart, and is merged in at its position.
        let (before, after) = if is_own_in {
            (Some((first, own)), Some((own, last)))
        } else {
            ((first <= last).then_some((first, last)), None)
        };
        let members = |ids: Option<(NodeId, NodeId)>| {
            let stored = ids.map(|(first, last)| self.members.range(first..=last));
            stored.into_iter().flatten().map(|(_, stored)| &**stored)
        };
        members(before)
            .chain(is_own_in.then_some(&self.own))
            .chain(members(after))
    }

    /// The digest of all records.
    pub(crate) fn digest(&self) -> Digest {
        Digest {
            sum: self.sum,
            count: u32::try_from(self.members.len() + 1).unwrap_or(u32::MAX),
        }
    }

    /// This node's part of the mesh.
    pub(crate) fn side(&self) -> Side {
        let own = self.own().identity.id;
        let lowest = self
            .members
            .first_key_value()
            .map_or(own, |(id, _)| own.min(*id));
        Side::new(self.members.len() + 1, lowest)
    }

    /// The weight of this node's part of the mesh without some members.
    pub(crate) fn weight_without(&self, is_left_out: impl Fn(NodeId) -> bool) -> Weight {
        let mut machines = BTreeSet::new();
        let mut nodes = 0;
        let records = self.members().map(|member| &member.record);
        for record in records.chain([self.own()]) {
            if record.attached.is_none() && !is_left_out(record.identity.id) {
                machines.insert(record.identity.addr.ip());
                nodes += 1;
            }
        }
        let machines = u32::try_from(machines.len()).unwrap_or(u32::MAX);
        Weight { machines, nodes }
    }

    /// The stored record of a node, which may be this node's own, for encoding it.
    pub(crate) fn stored_mut(&mut self, id: NodeId) -> Option<&mut Stored> {
        if id == self.own().identity.id {
            Some(&mut self.own)
        } else {
            self.members.get_mut(&id).map(|stored| &mut **stored)
        }
    }

    fn stored(&self, id: NodeId) -> Option<&Stored> {
        if id == self.own().identity.id {
            Some(&self.own)
        } else {
            self.members.get(&id).map(|stored| &**stored)
        }
    }

    pub(crate) fn audit(&self, audit: &mut Audit) {
        let mut sum = self.own.entry().hash();
        for stored in self.members.values() {
            sum = sum.wrapping_add(stored.entry().hash());
        }
        audit.require(sum == self.sum, "the digest covers the stored records");
        let suspects = self
            .members
            .iter()
            .filter(|(_, stored)| stored.member.liveness == Liveness::Suspect);
        audit.require(
            suspects.map(|(id, _)| id).eq(&self.suspects),
            "the index of suspects matches the members",
        );
        audit.require(
            self.drawn_from.len() == self.members.len(),
            "gossip draws from all members",
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Epoch;
    use crate::Identity;
    use crate::dissemination::antientropy::ALL_IDS;

    fn record(number: u8, epoch: u64, version: u64) -> Record {
        let mut record = Record::new(Identity {
            id: NodeId::from_bytes([number; 32]),
            epoch: Epoch(epoch),
            addr: ([127, 0, 0, 1], 7400).into(),
        });
        record.version = version;
        record
    }

    #[test]
    fn equal_knowledge_has_equal_digests_whatever_the_order() {
        let mut a = Registry::new(record(5, 1, 1));
        let mut b = Registry::new(record(3, 1, 2));
        assert_ne!(a.digest(), b.digest());
        a.put(record(3, 1, 1), None);
        a.put(record(9, 1, 1), None);
        a.put(record(3, 1, 2), None);
        b.put(record(5, 1, 1), None);
        b.put(record(7, 4, 4), None);
        b.put(record(9, 1, 1), None);
        assert_ne!(a.digest(), b.digest());
        assert_eq!(
            b.remove(NodeId::from_bytes([7; 32])).map(|r| r.version),
            Some(4)
        );
        assert_eq!(a.digest(), b.digest());
        a.set_own(record(5, 2, 1));
        assert_ne!(a.digest(), b.digest());
        let ids: Vec<u8> = b
            .entries(ALL_IDS)
            .map(|entry| entry.id.as_bytes()[0])
            .collect();
        assert_eq!(ids, [3, 5, 9]);
    }

    proptest! {
        /// A registry depends only on its final records, not on the history of changes.
        #[test]
        fn only_the_end_counts(
            steps in proptest::collection::vec((0u8..4, 1u8..6, 1u64..4, 1u64..4), 0..60),
        ) {
            let mut own = (1, 1);
            let mut known = BTreeMap::new();
            let mut registry = Registry::new(record(9, 1, 1));
            for (what, number, epoch, version) in steps {
                let id = NodeId::from_bytes([number; 32]);
                match what {
                    0 => {
                        let before = registry.remove(id).map(|r| (r.identity.epoch.0, r.version));
                        prop_assert_eq!(before, known.remove(&number));
                    }
                    1 => {
                        own = (epoch, version);
                        registry.set_own(record(9, epoch, version));
                    }
                    _ => {
                        let before = registry.put(record(number, epoch, version), None);
                        let before = before.map(|r| (r.identity.epoch.0, r.version));
                        prop_assert_eq!(before, known.insert(number, (epoch, version)));
                    }
                }
            }
            let mut told = Registry::new(record(9, own.0, own.1));
            for (&number, &(epoch, version)) in known.iter().rev() {
                told.put(record(number, epoch, version), None);
            }
            prop_assert_eq!(registry.digest(), told.digest());
            prop_assert_eq!(registry.len(), known.len());
            let entries: Vec<Entry> = registry.entries(ALL_IDS).collect();
            prop_assert_eq!(registry.digest_of(ALL_IDS), registry.digest());
            for middle in 0..=9 {
                let id = |number| NodeId::from_bytes([number; 32]);
                let lower = registry.digest_of(id(0)..=id(middle));
                let upper = registry.digest_of(id(middle + 1)..=id(0xff));
                let sum = lower.sum.wrapping_add(upper.sum);
                prop_assert_eq!((sum, lower.count + upper.count), (registry.sum, told.digest().count));
            }
            prop_assert_eq!(entries, told.entries(ALL_IDS).collect::<Vec<Entry>>());
        }
    }

    #[test]
    fn suspicion_outlasts_an_update_but_not_an_incarnation() {
        let mut registry = Registry::new(record(5, 1, 1));
        let id = NodeId::from_bytes([3; 32]);
        registry.put(record(3, 1, 1), None);
        assert!(registry.set_liveness(id, Liveness::Suspect));
        assert!(!registry.set_liveness(id, Liveness::Suspect));
        registry.put(record(3, 1, 2), None);
        assert_eq!(
            registry.member(id).map(|m| m.liveness),
            Some(Liveness::Suspect)
        );
        registry.put(record(3, 2, 1), None);
        assert_eq!(
            registry.member(id).map(|m| m.liveness),
            Some(Liveness::Alive)
        );
    }
}
