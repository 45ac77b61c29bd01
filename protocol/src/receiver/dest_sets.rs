//! The versions of a flow's destination set that a receiver keeps.
//!
//! These are the versions to which batches may still refer, and former versions that name a node which later versions omit.
//! The former ones tell to which nodes the received messages were addressed, even if the newest version does not name them.
//!
//! An origin goes on without members that it has declared down, and other members retain nothing for them.
//! If the origin dies before it learns that such a member is alive, only the members that received the same messages know what was undelivered to it.
//! So these members remember the addressees.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId};

use crate::flow::KnownDestSet;
use crate::small_map::SmallMap;
use crate::wire::dest_set::DestSet;

/// The destination sets of one flow, by version.
#[derive(Debug, Default)]
pub(crate) struct DestSets {
    by_version: SmallMap<u32, KnownDestSet>,
    /// For each version, the last message received with it, if any.
    last_of: SmallMap<u32, u64>,
    former: FormerSets,
    bytes: usize,
    /// The latest version that was forwarded together with a batch.
    forwarded_version: u32,
}

impl DestSets {
    /// Stores a destination set, dropping the oldest ones if a limit is exceeded.
    pub(crate) fn insert(&mut self, set: DestSet, encoded: Bytes) {
        let version = set.version;
        let known = self.by_version.get(&version);
        if known.is_some_and(|known| known.encoded == encoded) {
            // Keep the stored copy, so that existing references go on sharing it.
            return;
        }
        let set = set.into();
        let known = KnownDestSet { set, encoded };
        self.bytes += known.len_bytes();
        if let Some(before) = self.by_version.insert(version, known) {
            self.bytes -= before.len_bytes();
        }
        while self.by_version.len() > DEST_SETS_MAX
            || self.by_version.len() > 1 && self.bytes > DEST_SETS_BYTES_MAX
        {
            self.forget_oldest();
        }
    }

    /// Records that a batch of this version has arrived that ends with message `last`.
    pub(crate) fn on_batch(&mut self, version: u32, last: u64) {
        if self.by_version.contains_key(&version) {
            let before = self.last_of.get(&version).copied().unwrap_or(0);
            self.last_of.insert(version, last.max(before));
        }
    }

    /// Drops the versions before `version`, to which no future batch refers.
    pub(super) fn forget_before(&mut self, version: u32) {
        while let Some((&first, _)) = self.by_version.first_key_value()
            && first < version
        {
            let oldest = self.forget_oldest();
            let next = self.by_version.first_key_value();
            if let Some(((known, last), (_, next))) = oldest.zip(next) {
                self.former.supersede(known, last, &next.set);
            }
        }
    }

    /// Drops the oldest sets until at most `bytes_max` remain.
    pub(crate) fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes() > bytes_max && self.former.drop_oldest() {}
        while self.bytes > bytes_max {
            self.forget_oldest();
        }
    }

    /// Removes the oldest set and returns it with the last message received with it.
    fn forget_oldest(&mut self) -> Option<(KnownDestSet, u64)> {
        let (version, known) = self.by_version.pop_first()?;
        self.bytes -= known.len_bytes();
        let last = self.last_of.remove(&version);
        Some((known, last.unwrap_or(0)))
    }

    /// The nodes to which the received messages were addressed.
    pub(crate) fn addressees(&self) -> Vec<Addressee> {
        let Some(newest) = self.newest() else {
            return Vec::new();
        };
        let last_of = |version| self.last_of.get(version).copied().unwrap_or(0);
        let present = self.by_version.iter().rev();
        let present = present.map(|(version, known)| (known, last_of(version)));
        addressees(&newest.set, present.chain(self.former.latest_first()))
    }

    /// Whether this version has to accompany a batch that is about to be forwarded.
    /// True for the first batch that refers to the version.
    pub(super) fn should_forward(&mut self, version: u32) -> bool {
        let goes = version > self.forwarded_version;
        self.forwarded_version = self.forwarded_version.max(version);
        goes
    }

    pub(crate) fn get(&self, version: u32) -> Option<&KnownDestSet> {
        self.by_version.get(&version)
    }

    pub(super) fn oldest_version(&self) -> Option<u32> {
        self.by_version
            .first_key_value()
            .map(|(&version, _)| version)
    }

    pub(crate) fn newest(&self) -> Option<&KnownDestSet> {
        self.by_version.last_key_value().map(|(_, set)| set)
    }

    /// All current versions, newest first.
    pub(crate) fn all(&self) -> impl Iterator<Item = &KnownDestSet> {
        self.by_version.iter().rev().map(|(_, known)| known)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.former.bytes()
    }
}

/// An incarnation of a node to which some of the messages received here were addressed.
#[derive(Clone, Debug)]
pub(crate) struct Addressee {
    pub(crate) incarnation: (NodeId, Epoch),
    /// The last of those messages.
    pub(crate) upto: u64,
    /// The destination set of that message.
    pub(crate) known: KnownDestSet,
    /// Whether the newest destination set names the node too.
    pub(crate) is_present: bool,
}

/// Superseded destination sets that name a node which their successor omits, each with the last message sent to it.
#[derive(Debug, Default)]
pub(crate) struct FormerSets {
    /// Oldest first.
    sets: VecDeque<(KnownDestSet, u64)>,
    bytes: usize,
}

impl FormerSets {
    /// Keeps a superseded set if messages were received with it and `next` omits one of its nodes.
    fn supersede(&mut self, known: KnownDestSet, last: u64, next: &DestSet) {
        if last == 0 || incarnations_in(&known.set).all(|((node, _), _)| names(next, node)) {
            return;
        }
        self.bytes += known.len_bytes();
        self.sets.push_back((known, last));
        if self.sets.len() > SETS_MAX || self.bytes > BYTES_MAX {
            self.drop_repeated(next);
        }
        while self.sets.len() > SETS_MAX || self.bytes > BYTES_MAX {
            self.drop_oldest();
        }
    }

    /// Drops the sets whose nodes are all named by later sets.
    fn drop_repeated(&mut self, newest: &DestSet) {
        let mut later: BTreeSet<NodeId> =
            incarnations_in(newest).map(|((node, _), _)| node).collect();
        let mut kept = VecDeque::new();
        while let Some((known, last)) = self.sets.pop_back() {
            let before = later.len();
            later.extend(incarnations_in(&known.set).map(|((node, _), _)| node));
            if later.len() > before {
                kept.push_front((known, last));
            } else {
                self.bytes -= known.len_bytes();
            }
        }
        self.sets = kept;
    }

    /// Drops the oldest set; returns whether there was one.
    fn drop_oldest(&mut self) -> bool {
        let oldest = self.sets.pop_front();
        if let Some((known, _)) = &oldest {
            self.bytes -= known.len_bytes();
        }
        oldest.is_some()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The sets, latest first.
    fn latest_first(&self) -> impl Iterator<Item = (&KnownDestSet, u64)> {
        self.sets.iter().rev().map(|(known, last)| (known, *last))
    }
}

/// The nodes that `sets` name, each with the last message addressed to it; `sets` must be ordered latest first.
pub(crate) fn addressees<'a>(
    newest: &DestSet,
    sets: impl Iterator<Item = (&'a KnownDestSet, u64)>,
) -> Vec<Addressee> {
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();
    for (known, last) in sets.filter(|&(_, last)| last > 0) {
        for (incarnation, (start, upto)) in incarnations_in(&known.set) {
            let upto = last.min(upto);
            if seen.insert(incarnation.0) && start <= upto {
                all.push(Addressee {
                    incarnation,
                    upto,
                    known: known.clone(),
                    is_present: names(newest, incarnation.0),
                });
            }
        }
    }
    all
}

/// The incarnations that a set names, each with the first and the last message addressed to it.
fn incarnations_in(set: &DestSet) -> impl Iterator<Item = ((NodeId, Epoch), (u64, u64))> + '_ {
    let members = set.members.iter();
    let members = members.map(|m| ((m.node, m.epoch), (m.start, u64::MAX)));
    let evicted = set.evicted.iter();
    members.chain(evicted.map(|e| ((e.node, e.epoch), (e.start, e.lags.unwrap_or(e.upto)))))
}

fn names(set: &DestSet, node: NodeId) -> bool {
    set.member(node).is_some() || set.evicted(node).is_some()
}

/// The maximum number of destination sets kept for one flow; older ones are kept because missing batches may refer to them.
const DEST_SETS_MAX: usize = 1_024;
/// The maximum size of one flow's destination sets; the newest is kept even if it is larger.
const DEST_SETS_BYTES_MAX: usize = 16 << 20;
/// The maximum number of former sets kept for one flow.
const SETS_MAX: usize = 64;
/// The maximum size of the former sets kept for one flow.
const BYTES_MAX: usize = 4 << 20;

#[cfg(test)]
mod dest_sets_tests {
    use rolecast_membership::{Epoch, NodeId};

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Dissemination;
    use crate::wire::FlowKey;

    #[test]
    fn destination_sets_are_bounded_in_bytes() {
        let key = FlowKey {
            origin: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            flow: FlowId(1),
        };
        let set = |version| DestSet {
            key,
            version,
            role: "r".parse().expect("a role"),
            mode: Dissemination::Eager.into(),
            first_epoch: Epoch(1),
            members: Vec::new(),
            evicted: Vec::new(),
            large: None,
            sources: Vec::new(),
        };
        let frame = Bytes::from(vec![0; DEST_SETS_BYTES_MAX / 2]);
        let mut sets = DestSets::default();
        for version in 1..=3 {
            sets.insert(set(version), frame.clone());
        }
        assert!(sets.get(1).is_none() && sets.get(2).is_some());
        sets.shrink_to(DEST_SETS_BYTES_MAX / 2);
        assert!(sets.get(2).is_none() && sets.get(3).is_some());
        assert_eq!(sets.bytes(), frame.len());
    }

    #[test]
    fn a_set_is_forwarded_with_the_first_batch_of_its_version() {
        let mut sets = DestSets::default();
        let goes = [1, 1, 3, 2, 3].map(|version| sets.should_forward(version));
        assert_eq!(goes, [true, false, true, false, false]);
    }
}

#[cfg(test)]
mod addressees_tests {
    use bytes::Bytes;
    use rolecast_membership::Registration;

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Dissemination;
    use crate::wire::FlowKey;
    use crate::wire::dest_set::DestMember;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn known(version: u32, nodes: &[u8], bytes: usize) -> KnownDestSet {
        let member = |&number: &u8| DestMember {
            node: node(number),
            epoch: Epoch(1),
            registration: Registration(1),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        };
        let set = DestSet {
            key: FlowKey {
                origin: node(9),
                epoch: Epoch(1),
                flow: FlowId(1),
            },
            version,
            role: "r".parse().expect("a role"),
            mode: Dissemination::Digest.into(),
            first_epoch: Epoch(1),
            members: nodes.iter().map(member).collect(),
            evicted: Vec::new(),
            large: None,
            sources: Vec::new(),
        };
        KnownDestSet {
            set: set.into(),
            encoded: Bytes::from(vec![0; bytes]),
        }
    }

    #[test]
    fn each_addressee_is_listed_with_its_last_message() {
        let sets = [
            (known(1, &[1, 2, 3], 1), 5),
            (known(2, &[1, 2], 1), 7),
            // No message was sent to these two sets.
            (known(3, &[1, 2, 4], 1), 0),
            (known(4, &[1], 1), 0),
        ];
        let latest_first = sets.iter().rev().map(|(known, last)| (known, *last));
        let all = addressees(&sets[3].0.set, latest_first);
        let all: Vec<_> = all
            .iter()
            .map(|a| (a.incarnation.0, a.upto, a.is_present))
            .collect();
        let expected = [(node(1), 7, true), (node(2), 7, false), (node(3), 5, false)];
        assert_eq!(all, expected);
    }

    #[test]
    fn only_sets_with_a_removed_node_are_kept_and_they_are_bounded() {
        let mut former = FormerSets::default();
        let two = known(1, &[1, 2], 1);
        let one = known(2, &[1], 1);
        former.supersede(one.clone(), 3, &two.set);
        former.supersede(two.clone(), 0, &one.set);
        assert_eq!(former.latest_first().count(), 0);
        // Node 2 leaves again and again; node 3 left once, earlier.
        former.supersede(known(3, &[1, 3], 1), 4, &one.set);
        for last in 5..5 + SETS_MAX as u64 {
            former.supersede(two.clone(), last, &one.set);
        }
        let lasts: Vec<u64> = former.latest_first().map(|(_, last)| last).collect();
        assert_eq!(lasts, [4 + SETS_MAX as u64, 4]);
        let large = known(4, &[1, 2, 4], BYTES_MAX);
        former.supersede(large, 99, &one.set);
        assert_eq!((former.latest_first().count(), former.bytes()), (0, 0));
    }
}
