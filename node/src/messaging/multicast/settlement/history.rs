//! The bounded history of a flow's destination sets and losses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use rolecast_membership::NodeId;
use rolecast_protocol::{Seq, SeqRuns};

use super::{Addressees, MemberCount, MessageOutcome};
use crate::messaging::multicast::receipt::HolderOutcome;

/// The record from which the outcome of a message is reconstructed.
#[derive(Default)]
pub(super) struct History {
    /// The destination sets, one entry per change.
    sent: VecDeque<DestinationSet>,
    /// The last message that was sent.
    last: Seq,
    /// Each member's acknowledgement, while there are followers.
    acknowledged: BTreeMap<NodeId, Seq>,
    /// The lost members, each with the cause.
    lost: VecDeque<Untaken<(NodeId, HolderOutcome)>>,
    evicted: VecDeque<Untaken<NodeId>>,
    /// The superseded messages of each holder, as sorted inclusive ranges.
    superseded: BTreeMap<NodeId, VecDeque<(Seq, Seq)>>,
    /// The total number of those ranges.
    superseded_runs: usize,
    /// The messages that each holder has skipped.
    skipped: BTreeMap<NodeId, SeqRuns>,
    /// The messages that were refused, and those given up before enough members held them, as inclusive ranges.
    refused: VecDeque<(Seq, Seq)>,
    unstable: VecDeque<(Seq, Seq)>,
    /// Messages up to here are partly forgotten, so no outcome is reported for them.
    forgotten: Seq,
    /// The size of `sent`, in node ids.
    node_ids: usize,
}

/// The messages above `after` and up to `upto`, which a member has not taken.
struct Untaken<T> {
    member: T,
    after: Seq,
    upto: Seq,
}

/// The destination set from one message on.
struct DestinationSet {
    first: Seq,
    /// The version of the destination set.
    version: u32,
    /// How many it went to.
    sent_to: MemberCount,
    /// The holders that it was for, and those of them that were evicted already.
    nodes: Arc<[NodeId]>,
    evicted: Vec<NodeId>,
}

impl History {
    /// Records that messages `first..=last` went to this version of the destination set, which `nodes` lists.
    pub(super) fn on_sent(
        &mut self,
        first: Seq,
        last: Seq,
        version: u32,
        members: MemberCount,
        nodes: impl FnOnce() -> Addressees,
    ) {
        self.last = last;
        let before = self.sent.back();
        if before.is_none_or(|before| (before.version, before.sent_to) != (version, members)) {
            let Addressees {
                members: mut nodes,
                mut evicted,
            } = nodes();
            evicted.retain(|node| !nodes.contains(node));
            if !evicted.is_empty() {
                nodes = [&nodes[..], &evicted].concat().into();
            }
            self.remember_sent(DestinationSet {
                first,
                version,
                sent_to: members,
                nodes,
                evicted,
            });
        }
    }

    /// Records each member's cumulative acknowledgement; returns whether any has advanced.
    pub(super) fn on_acknowledged(&mut self, members: impl Iterator<Item = (NodeId, Seq)>) -> bool {
        let mut changed = false;
        for (node, upto) in members {
            let before = self.acknowledged.entry(node).or_default();
            changed |= upto > *before;
            *before = upto.max(*before);
        }
        changed
    }

    /// Forgets the members' acknowledgements, because there are no more followers.
    pub(super) fn forget_acknowledged(&mut self) {
        self.acknowledged.clear();
    }

    /// Records that a member was lost before it took the messages above `after` and up to `upto`.
    pub(super) fn on_lost(&mut self, node: NodeId, how: HolderOutcome, after: Seq, upto: Seq) {
        let member = (node, how);
        if let Some(oldest) = push_bounded(
            &mut self.lost,
            Untaken {
                member,
                after,
                upto,
            },
        ) {
            self.forget(oldest.upto);
        }
    }

    /// Records that a member was evicted before it took the messages above `after` and up to `upto`.
    pub(super) fn on_evicted(&mut self, member: NodeId, after: Seq, upto: Seq) {
        if let Some(oldest) = push_bounded(
            &mut self.evicted,
            Untaken {
                member,
                after,
                upto,
            },
        ) {
            self.forget(oldest.upto);
        }
    }

    /// Records that a member gets later messages instead of these.
    pub(super) fn on_superseded(&mut self, node: NodeId, first: Seq, last: Seq) {
        let ranges = self.superseded.entry(node).or_default();
        ranges.push_back((first, last));
        self.superseded_runs += 1;
        if ranges.len() > SUPERSEDED_MAX
            && let Some((_, last)) = ranges.pop_front()
        {
            self.superseded_runs -= 1;
            self.forget(last);
        }
        if self.superseded_runs > SUPERSEDED_OF_ALL_MAX {
            self.forget_stalest();
        }
    }

    /// Records that a member has skipped these messages.
    pub(super) fn on_skipped(&mut self, node: NodeId, first: Seq, last: Seq) {
        let runs = self.skipped.entry(node).or_default();
        runs.insert(first.0, last.0);
        if let Some((_, last)) = runs.pop_excess(SKIPPED_MAX) {
            self.forget(Seq(last));
        }
        if self.skipped.len() > SKIPPERS_MAX {
            let last_of = |runs: &SeqRuns| runs.runs().last().map_or(0, |(_, last)| last);
            let upto = self.skipped.values().map(last_of).min().unwrap_or(0);
            self.skipped.retain(|_, runs| last_of(runs) > upto);
            self.forget(Seq(upto));
        }
    }

    /// Records that these messages were given up before enough members held them.
    pub(super) fn on_unstable(&mut self, first: Seq, upto: Seq) {
        if let Some((_, upto)) = push_bounded(&mut self.unstable, (first, upto)) {
            self.forget(upto);
        }
    }

    /// Records that these messages were never sent.
    pub(super) fn on_refused(&mut self, first: Seq, last: Seq) {
        if let Some((_, last)) = push_bounded(&mut self.refused, (first, last)) {
            self.forget(last);
        }
    }

    /// Whether a message was sent.
    pub(super) fn is_sent(&self, seq: Seq) -> bool {
        seq <= self.last
    }

    /// Whether a member has acknowledged a message, as far as that was tracked.
    pub(super) fn has_acknowledged(&self, node: NodeId, seq: Seq) -> bool {
        let upto = self.acknowledged.get(&node);
        upto.is_some_and(|&upto| upto >= seq)
    }

    /// Whether it is known that a message was never sent.
    pub(super) fn is_refused(&self, seq: Seq) -> bool {
        is_in(&self.refused, seq)
    }

    /// Whether it is known that a message was given up.
    pub(super) fn is_unstable(&self, seq: Seq) -> bool {
        is_in(&self.unstable, seq)
    }

    /// Whether a part of a message's history has been discarded.
    pub(super) fn is_forgotten(&self, seq: Seq) -> bool {
        seq <= self.forgotten
    }

    /// The members that a message went to, if that is remembered.
    pub(super) fn nodes(&self, seq: Seq) -> Option<Arc<[NodeId]>> {
        self.sent_at(seq).map(|sent| Arc::clone(&sent.nodes))
    }

    /// How many members a message went to, and what became of those that have not taken it; `None` if not all of that is remembered.
    pub(super) fn outcome(&self, seq: Seq) -> Option<MessageOutcome> {
        if self.is_forgotten(seq) {
            return None;
        }
        let sent = self.sent_at(seq);
        let superseded = self.superseded.iter();
        let superseded = superseded.filter(|(_, ranges)| {
            let next = ranges.partition_point(|&(first, _)| first <= seq);
            next > 0 && seq <= ranges[next - 1].1
        });
        let skipped = self.skipped.iter().filter(|(_, runs)| runs.contains(seq.0));
        let mut outcome = MessageOutcome {
            members: sent.map_or(MemberCount::default(), DestinationSet::members),
            nodes: sent.map_or_else(|| Arc::from([]), |sent| Arc::clone(&sent.nodes)),
            lost: members_without(&self.lost, seq),
            evicted: members_without(&self.evicted, seq),
            superseded: superseded.map(|(&node, _)| node).collect(),
            skipped: skipped.map(|(&node, _)| node).collect(),
        };
        outcome
            .evicted
            .extend(sent.into_iter().flat_map(|sent| &sent.evicted));
        outcome.count_each_holder_once();
        if self.is_unstable(seq) {
            let left: Vec<_> = outcome.acknowledgers().collect();
            let given_up = left.into_iter().map(|node| (node, HolderOutcome::GivenUp));
            outcome.lost.extend(given_up);
        }
        Some(outcome)
    }

    /// Records the next destination set, and forgets the oldest ones above the bound.
    fn remember_sent(&mut self, sent: DestinationSet) {
        self.node_ids += sent.cost();
        // Most flows have one set, and a queue would begin with room for four.
        self.sent
            .reserve_exact(usize::from(self.sent.capacity() == 0));
        self.sent.push_back(sent);
        while self.node_ids > NODE_IDS_MAX
            && let [oldest, next, ..] = self.sent.make_contiguous()
        {
            let cost = oldest.cost();
            let upto = Seq(next.first.0 - 1);
            self.sent.pop_front();
            self.node_ids -= cost;
            self.forget(upto);
        }
    }

    fn sent_at(&self, seq: Seq) -> Option<&DestinationSet> {
        let next = self.sent.partition_point(|sent| sent.first <= seq);
        self.sent.get(next.checked_sub(1)?)
    }

    /// Forgets half of the superseded runs of the holder with the oldest one, which may be gone for good.
    fn forget_stalest(&mut self) {
        let stalest = self.superseded.iter_mut();
        let stalest = stalest.min_by_key(|(_, ranges)| ranges.front().copied());
        let Some((&node, ranges)) = stalest else {
            return;
        };
        let half = ranges.len().div_ceil(2);
        let upto = ranges.drain(..half).next_back().map(|(_, last)| last);
        self.superseded_runs -= half;
        if ranges.is_empty() {
            self.superseded.remove(&node);
        }
        self.forget(upto.unwrap_or_default());
    }

    fn forget(&mut self, upto: Seq) {
        self.forgotten = upto.max(self.forgotten);
    }
}

impl MessageOutcome {
    /// A holder that got the message in a replay is none of its holders, and one that was lost twice is still one.
    fn count_each_holder_once(&mut self) {
        if self.missing() == 0 {
            return;
        }
        let mut unlisted = BTreeSet::from_iter(self.nodes.iter().copied());
        self.lost.retain(|(node, _)| unlisted.remove(node));
        for nodes in [&mut self.evicted, &mut self.superseded, &mut self.skipped] {
            nodes.retain(|node| unlisted.remove(node));
        }
    }
}

impl DestinationSet {
    fn members(&self) -> MemberCount {
        MemberCount {
            all: self.sent_to.all + self.evicted.len(),
            others: self.sent_to.others + self.evicted.len(),
        }
    }

    fn cost(&self) -> usize {
        self.nodes.len() + SET_OVERHEAD
    }
}

/// The members whose untaken messages include this one.
fn members_without<T: Copy>(untaken: &VecDeque<Untaken<T>>, seq: Seq) -> Vec<T> {
    let including = untaken
        .iter()
        .filter(|run| run.after < seq && seq <= run.upto);
    including.map(|run| run.member).collect()
}

fn is_in(ranges: &VecDeque<(Seq, Seq)>, seq: Seq) -> bool {
    ranges
        .iter()
        .any(|&(first, last)| (first..=last).contains(&seq))
}

/// Appends to a bounded list; returns the oldest item if it was displaced.
fn push_bounded<T>(list: &mut VecDeque<T>, item: T) -> Option<T> {
    list.push_back(item);
    (list.len() > HISTORY_MAX).then(|| list.pop_front())?
}

/// How many losses are remembered, how many evictions, and how many messages that were refused or given up.
const HISTORY_MAX: usize = 1_024;
/// The most node ids in all remembered destination sets, each of which may be as large as the mesh: 8 MiB.
const NODE_IDS_MAX: usize = 1 << 18;
/// The overhead of a destination set, in node ids.
const SET_OVERHEAD: usize = 4;
/// How many runs of superseded messages are remembered of each holder, as many as there may be keys.
const SUPERSEDED_MAX: usize = 65_536;
/// How many runs of superseded messages are remembered for all holders together: 16 MiB.
const SUPERSEDED_OF_ALL_MAX: usize = 16 * SUPERSEDED_MAX;
/// How many runs of skipped messages are remembered of each holder, and of how many holders: 16 MiB.
const SKIPPED_MAX: usize = 1_024;
const SKIPPERS_MAX: usize = 1_024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messaging::multicast::settlement::{KnownOutcomes, Settlement, WaitOutcome};

    /// A settlement of which every message went to two members, and was settled.
    fn settled(last: u64) -> Settlement {
        let settlement = Settlement::default();
        let members = MemberCount { all: 2, others: 2 };
        let nodes = || Addressees::from_iter([1, 2].map(|byte| NodeId::from_bytes([byte; 32])));
        settlement.sent(Seq(1), Seq(last), 1, members, nodes);
        settlement.settle(Seq(last));
        settlement
    }

    #[test]
    fn of_what_is_not_remembered_nothing_is_said() {
        type Happens = fn(&Settlement, u64);
        let node = NodeId::from_bytes([1; 32]);
        let happens: [(&str, usize, Happens); 5] = [
            ("a loss", HISTORY_MAX, |settlement, seq| {
                let node = NodeId::from_bytes([1; 32]);
                settlement.lost(node, HolderOutcome::Left, Seq(seq - 1), Seq(seq));
            }),
            ("an eviction", HISTORY_MAX, |settlement, seq| {
                settlement.evicted(NodeId::from_bytes([1; 32]), Seq(seq - 1), Seq(seq));
            }),
            ("a refusal", HISTORY_MAX, |settlement, seq| {
                settlement.refused(Seq(seq), Seq(seq));
            }),
            ("what was given up", HISTORY_MAX, |settlement, seq| {
                settlement.unstable(Seq(seq), Seq(seq));
            }),
            ("a later one", SUPERSEDED_MAX, |settlement, seq| {
                settlement.superseded(NodeId::from_bytes([1; 32]), Seq(seq), Seq(seq));
            }),
        ];
        for (what, max, happens) in happens {
            let max = max as u64;
            let settlement = settled(max + 2);
            (1..=max).for_each(|seq| happens(&settlement, seq));
            assert!(settlement.outcome(Seq(1)).is_some(), "{what}");
            happens(&settlement, max + 1);
            assert_eq!(settlement.outcome(Seq(1)), None, "{what}");
            assert_eq!(
                settlement.stability_of(Seq(1), 1),
                Some(WaitOutcome::Forgotten)
            );
            assert_eq!(
                settlement.known_outcomes(Seq(1), 1),
                KnownOutcomes::complete(Vec::new()),
                "{what}"
            );
            assert!(settlement.outcome(Seq(2)).is_some(), "{what}");
            let last = settlement.outcome(Seq(max + 2)).expect("nothing happened");
            assert!(last.acknowledgers().any(|taker| taker == node), "{what}");
        }
    }

    #[test]
    fn a_wait_for_a_refused_and_forgotten_message_ends() {
        let settlement = Settlement::default();
        for seq in 1..=HISTORY_MAX as u64 + 1 {
            settlement.refused(Seq(seq), Seq(seq));
        }
        let settled = |seq| settlement.settlement_of(Seq(seq));
        assert_eq!(settled(1), Some(WaitOutcome::Forgotten));
        assert_eq!(settled(2), Some(WaitOutcome::Refused));
        assert_eq!(
            settlement.stability_of(Seq(1), 2),
            Some(WaitOutcome::Forgotten)
        );
    }

    #[test]
    fn holders_that_come_lag_and_go_are_forgotten() {
        let settlement = Settlement::default();
        let holders = SUPERSEDED_OF_ALL_MAX / SUPERSEDED_MAX + 8;
        let mut seq = 0;
        for holder in 0..holders as u8 {
            for _ in 0..SUPERSEDED_MAX {
                seq += 1;
                settlement.superseded(NodeId::from_bytes([holder; 32]), Seq(seq), Seq(seq));
            }
        }
        let history = settlement.history.lock();
        let kept = history
            .superseded
            .values()
            .map(VecDeque::len)
            .sum::<usize>();
        assert_eq!(kept, history.superseded_runs);
        assert!(kept <= SUPERSEDED_OF_ALL_MAX, "{kept}");
        assert!(0 < history.forgotten.0 && history.forgotten.0 < seq / 2);
    }

    #[test]
    fn sets_of_members_are_remembered_as_long_as_they_have_few_names() {
        let settlement = Settlement::default();
        let each = 1_000;
        let members = MemberCount {
            all: each,
            others: each,
        };
        let nodes: Arc<[NodeId]> = vec![NodeId::from_bytes([1; 32]); each].into();
        let most = (NODE_IDS_MAX / (each + SET_OVERHEAD)) as u32;
        let send = |version: u32| {
            let seq = Seq(version.into());
            settlement.sent(seq, seq, version, members, || Addressees {
                members: Arc::clone(&nodes),
                evicted: Vec::new(),
            });
        };
        (1..=most).for_each(send);
        let counted = |seq| settlement.outcome(Seq(seq)).map(|outcome| outcome.members);
        assert_eq!(counted(1), Some(members));
        send(most + 1);
        assert_eq!([counted(1), counted(2)], [None, Some(members)]);
        assert_eq!(settlement.nodes(Seq(1)), None);
    }
}
