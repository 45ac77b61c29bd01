//! Settlement: which multicasts of one flow every holder has taken, and which holders were lost before that.
//!
//! The driver writes it and receipts read it.
//! `history.rs` is the bounded record behind it, and `numbers.rs` maps the outbox's sequence numbers to those that holders see.

mod history;
mod numbers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use rolecast_membership::NodeId;
use rolecast_protocol::Seq;
use tokio::sync::Notify;

use super::receipt::HolderOutcome;
use super::settlement::history::History;
use super::settlement::numbers::Numbers;
use crate::runtime::mutex::Mutex;

/// What the driver knows of a flow's acknowledgements.
#[derive(Default)]
pub(crate) struct Settlement {
    settled: AtomicU64,
    stable: AtomicU64,
    closed: AtomicBool,
    changed: Notify,
    history: Mutex<History>,
    pub(crate) numbers: Numbers,
    /// How many streams follow each holder's acknowledgements.
    followers: AtomicUsize,
}

/// How a wait for settlement or stability ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitOutcome {
    /// The awaited condition holds.
    Done,
    /// The message was never sent, because too few nodes hold the role.
    Refused,
    /// The message was given up.
    GivenUp,
    /// All remaining members were evicted.
    Evicted,
    /// All other members got a later message instead.
    Superseded,
    /// The message is too old to be remembered.
    Forgotten,
    /// The node closed, so the outcome will never be known.
    Closed,
}

/// The outcomes of a message that are known so far.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct KnownOutcomes {
    pub(crate) holders: Vec<(NodeId, HolderOutcome)>,
    /// Whether no further outcome will follow.
    pub(crate) is_complete: bool,
}

impl KnownOutcomes {
    pub(crate) fn complete(holders: Vec<(NodeId, HolderOutcome)>) -> Self {
        KnownOutcomes {
            holders,
            is_complete: true,
        }
    }

    pub(crate) fn partial(holders: Vec<(NodeId, HolderOutcome)>) -> Self {
        KnownOutcomes {
            holders,
            is_complete: false,
        }
    }
}

impl Settlement {
    /// Records that messages `first..=last` went to this version of the destination set, which `nodes` lists.
    pub(crate) fn sent(
        &self,
        first: Seq,
        last: Seq,
        version: u32,
        members: MemberCount,
        nodes: impl FnOnce() -> Addressees,
    ) {
        self.history
            .lock()
            .on_sent(first, last, version, members, nodes);
    }

    /// Whether a stream follows each holder's acknowledgements.
    pub(crate) fn reserves_slot(&self) -> bool {
        self.followers.load(Ordering::Acquire) > 0
    }

    /// Adds or removes a follower of the acknowledgements.
    pub(crate) fn count_follower(&self, follows: bool) {
        if follows {
            self.followers.fetch_add(1, Ordering::AcqRel);
        } else if self.followers.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.history.lock().forget_acknowledged();
        }
    }

    /// Records each member's cumulative acknowledgement.
    pub(crate) fn acknowledged(&self, members: impl Iterator<Item = (NodeId, Seq)>) {
        if self.history.lock().on_acknowledged(members) {
            self.changed.notify_waiters();
        }
    }

    /// The known outcomes of message `seq`, and whether they are complete.
    fn known_outcomes(&self, seq: Seq, k_safe: u8) -> KnownOutcomes {
        // A message that was given up is settled too.
        let is_stability_known = k_safe <= 1 || self.stability_of(seq, k_safe).is_some();
        let settled = match self.settlement_of(seq) {
            Some(WaitOutcome::Refused) => return KnownOutcomes::complete(Vec::new()),
            settled => settled.is_some() && is_stability_known,
        };
        if !self.history.lock().is_sent(seq) {
            return KnownOutcomes::partial(Vec::new());
        }
        let Some(outcome) = self.outcome(seq) else {
            return KnownOutcomes::complete(Vec::new());
        };
        let history = self.history.lock();
        let has_taken = |node| settled || is_stability_known && history.has_acknowledged(node, seq);
        let outcome_at = |&node: &NodeId| {
            let taken = || has_taken(node).then_some(HolderOutcome::Acknowledged);
            Some((node, outcome.of_missing(node).or_else(taken)?))
        };
        let holders: Vec<_> = outcome.nodes.iter().filter_map(outcome_at).collect();
        let is_complete = settled || holders.len() == outcome.nodes.len();
        KnownOutcomes {
            holders,
            is_complete,
        }
    }

    /// Waits until more than `known` outcomes of message `seq` are known, or all are; `None` if no more will ever be known.
    pub(crate) async fn wait_outcomes(
        &self,
        seq: Seq,
        k_safe: u8,
        known: usize,
    ) -> Option<KnownOutcomes> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let closed = self.closed.load(Ordering::Acquire);
            let outcomes = self.known_outcomes(seq, k_safe);
            if outcomes.is_complete || outcomes.holders.len() > known {
                return Some(outcomes);
            }
            if closed {
                return None;
            }
            changed.await;
        }
    }

    /// Records that a member was lost before it took the messages above `after` and up to `upto`.
    pub(crate) fn lost(&self, node: NodeId, how: HolderOutcome, after: Seq, upto: Seq) {
        self.history.lock().on_lost(node, how, after, upto);
        self.changed.notify_waiters();
    }

    /// Records that a member was evicted before it took the messages above `after` and up to `upto`.
    pub(crate) fn evicted(&self, node: NodeId, after: Seq, upto: Seq) {
        self.history.lock().on_evicted(node, after, upto);
        self.changed.notify_waiters();
    }

    /// Records that a member gets later messages instead of these.
    pub(crate) fn superseded(&self, node: NodeId, first: Seq, last: Seq) {
        self.history.lock().on_superseded(node, first, last);
        self.changed.notify_waiters();
    }

    /// Records that a member has skipped these messages, which it acknowledges next.
    pub(crate) fn skipped(&self, node: NodeId, first: Seq, last: Seq) {
        self.history.lock().on_skipped(node, first, last);
        self.changed.notify_waiters();
    }

    /// Records that every message up to `upto` is acknowledged or lost.
    pub(crate) fn settle(&self, upto: Seq) {
        self.settled.fetch_max(upto.0, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    /// Records that enough members hold every message up to `upto` that was not given up.
    pub(crate) fn stable(&self, upto: Seq) {
        self.stable.fetch_max(upto.0, Ordering::AcqRel);
        self.changed.notify_waiters();
    }

    /// Records that these messages were given up before enough members held them.
    pub(crate) fn unstable(&self, first: Seq, upto: Seq) {
        self.history.lock().on_unstable(first, upto);
        self.changed.notify_waiters();
    }

    /// Records that these messages were never sent.
    pub(crate) fn refused(&self, first: Seq, last: Seq) {
        self.history.lock().on_refused(first, last);
        self.numbers.skipped(last);
        self.changed.notify_waiters();
    }

    /// Ends all waits, because nothing more will be settled.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.numbers.close();
        self.changed.notify_waiters();
    }

    /// Waits until `seq` is settled.
    pub(crate) async fn wait(&self, seq: Seq) -> WaitOutcome {
        self.wait_for(|| self.settlement_of(seq)).await
    }

    pub(crate) fn is_settled(&self, seq: Seq) -> bool {
        self.settled.load(Ordering::Acquire) >= seq.0
    }

    fn settlement_of(&self, seq: Seq) -> Option<WaitOutcome> {
        let history = self.history.lock();
        if history.is_refused(seq) {
            return Some(WaitOutcome::Refused);
        }
        if self.settled.load(Ordering::Acquire) >= seq.0 {
            return Some(WaitOutcome::Done);
        }
        // A refused message whose refusal has been forgotten would never be settled.
        history.is_forgotten(seq).then_some(WaitOutcome::Forgotten)
    }

    /// Waits until `k_safe` members hold `seq`; with `k_safe` of one, until any member has taken it, if that comes first.
    pub(crate) async fn wait_stable(&self, seq: Seq, k_safe: u8) -> WaitOutcome {
        self.wait_for(|| self.stability_of(seq, k_safe)).await
    }

    fn stability_of(&self, seq: Seq, k_safe: u8) -> Option<WaitOutcome> {
        let stable = self.stable.load(Ordering::Acquire) >= seq.0;
        let settled = self.settlement_of(seq);
        if matches!(settled, Some(WaitOutcome::Refused | WaitOutcome::Forgotten)) {
            return settled;
        }
        if self.history.lock().is_unstable(seq) {
            return Some(WaitOutcome::GivenUp);
        }
        if (k_safe > 1 || settled.is_none()) && !stable {
            return None;
        }
        let Some(outcome) = self.outcome(seq) else {
            return Some(WaitOutcome::Forgotten);
        };
        // A later message may have superseded this one.
        if !outcome.superseded.is_empty() && outcome.missing() >= outcome.members.others {
            return Some(WaitOutcome::Superseded);
        }
        // A message that was lost with all its members is not stable merely because later ones are.
        if stable && (k_safe > 1 || settled.is_none()) {
            return Some(WaitOutcome::Done);
        }
        Some(if outcome.members.others > outcome.missing() {
            WaitOutcome::Done
        } else if outcome.evicted.is_empty() {
            WaitOutcome::GivenUp
        } else {
            WaitOutcome::Evicted
        })
    }

    async fn wait_for(&self, check: impl Fn() -> Option<WaitOutcome>) -> WaitOutcome {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            // Known outcomes stay valid after the node has closed.
            let closed = self.closed.load(Ordering::Acquire);
            if let Some(waited) = check() {
                return waited;
            }
            if closed {
                return WaitOutcome::Closed;
            }
            changed.await;
        }
    }

    /// How many holders message `seq` was for, once it is sent and while that is remembered.
    pub(crate) fn holder_count(&self, seq: Seq) -> Option<usize> {
        let history = self.history.lock();
        let nodes = history.nodes(seq).filter(|_| history.is_sent(seq))?;
        Some(nodes.len())
    }

    /// The members that message `seq` went to, if that is remembered.
    pub(crate) fn nodes(&self, seq: Seq) -> Option<Arc<[NodeId]>> {
        self.history.lock().nodes(seq)
    }

    /// How many members message `seq` went to, and what became of those that have not taken it; `None` if not all of that is remembered.
    pub(crate) fn outcome(&self, seq: Seq) -> Option<MessageOutcome> {
        self.history.lock().outcome(seq)
    }
}

/// The holders that a message was for.
#[derive(Debug, Default)]
pub(crate) struct Addressees {
    /// Those that it went to.
    pub(crate) members: Arc<[NodeId]>,
    /// Those that it did not go to, because they were evicted at the time.
    pub(crate) evicted: Vec<NodeId>,
}

#[cfg(test)]
impl FromIterator<NodeId> for Addressees {
    fn from_iter<T: IntoIterator<Item = NodeId>>(members: T) -> Self {
        Addressees {
            members: members.into_iter().collect(),
            evicted: Vec::new(),
        }
    }
}

/// How many members a message went to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberCount {
    pub(crate) all: usize,
    /// Without this node.
    pub(crate) others: usize,
}

/// How a message ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MessageOutcome {
    /// How many members it went to.
    pub(crate) members: MemberCount,
    /// Their ids.
    pub(crate) nodes: Arc<[NodeId]>,
    /// Those that were lost before they took it, and how.
    pub(crate) lost: Vec<(NodeId, HolderOutcome)>,
    /// The members that were evicted before they took it.
    pub(crate) evicted: Vec<NodeId>,
    /// Those that got a later one instead.
    pub(crate) superseded: Vec<NodeId>,
    /// Those that have skipped it for one of their readers.
    pub(crate) skipped: Vec<NodeId>,
}

impl MessageOutcome {
    /// How many members did not take it.
    pub(crate) fn missing(&self) -> usize {
        let lost = self.lost.iter().map(|(node, _)| node);
        // A member that got a later message instead may also be lost before that is settled.
        let others = [&self.evicted, &self.superseded, &self.skipped];
        BTreeSet::from_iter(lost.chain(others.into_iter().flatten())).len()
    }

    /// What became of a member that did not take it.
    pub(crate) fn of_missing(&self, node: NodeId) -> Option<HolderOutcome> {
        let lost = self.lost.iter().find(|(lost, _)| *lost == node);
        let evicted = self.evicted.contains(&node);
        let superseded = self.superseded.contains(&node);
        let skipped = self.skipped.contains(&node);
        lost.map(|&(_, how)| how)
            .or(evicted.then_some(HolderOutcome::Evicted))
            .or(superseded.then_some(HolderOutcome::Superseded))
            .or(skipped.then_some(HolderOutcome::Skipped))
    }

    /// The members that took the message, once all outcomes are known.
    pub(crate) fn acknowledgers(&self) -> impl Iterator<Item = NodeId> + '_ {
        let nodes = self.nodes.iter().copied();
        nodes.filter(|&node| self.of_missing(node).is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_name_the_members_of_the_time_and_the_lost() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let settlement = Settlement::default();
        let members = |all| MemberCount { all, others: all };
        let nodes = |count: u8| Addressees::from_iter((0..count).map(|number| node(7 - number)));
        let sent = |first, version, count: u8| {
            let last = Seq(first + 3);
            let first = Seq(first);
            settlement.sent(first, last, version, members(count.into()), || nodes(count));
        };
        sent(1, 1, 3);
        sent(5, 1, 3);
        sent(9, 2, 2);
        let down = (node(7), HolderOutcome::DeclaredDown);
        settlement.lost(down.0, down.1, Seq(4), Seq(8));
        for (seq, all, lost) in [
            (1, 3, vec![]),
            (4, 3, vec![]),
            (5, 3, vec![down]),
            (8, 3, vec![down]),
            (9, 2, vec![]),
        ] {
            let outcome = MessageOutcome {
                members: members(all.into()),
                nodes: nodes(all).members,
                lost,
                evicted: Vec::new(),
                superseded: Vec::new(),
                skipped: vec![],
            };
            assert_eq!(settlement.outcome(Seq(seq)), Some(outcome), "message {seq}");
        }
    }

    #[test]
    fn what_was_superseded_everywhere_else_is_not_stable_however_far_the_others_are() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let settlement = Settlement::default();
        let members = MemberCount { all: 3, others: 2 };
        let nodes = || Addressees::from_iter([6, 7, 8].map(node));
        settlement.sent(Seq(1), Seq(8), 1, members, nodes);
        settlement.superseded(node(7), Seq(2), Seq(4));
        settlement.superseded(node(7), Seq(6), Seq(7));
        settlement.superseded(node(8), Seq(4), Seq(4));
        settlement.stable(Seq(8));
        let superseded = |seq| {
            settlement
                .outcome(Seq(seq))
                .map(|outcome| outcome.superseded)
        };
        assert_eq!(superseded(1), Some(vec![]));
        assert_eq!(superseded(4), Some(vec![node(7), node(8)]));
        assert_eq!(superseded(5), Some(vec![]));
        assert_eq!(superseded(7), Some(vec![node(7)]));
        for (seq, waited) in [
            (2, WaitOutcome::Done),
            (4, WaitOutcome::Superseded),
            (8, WaitOutcome::Done),
        ] {
            assert_eq!(settlement.stability_of(Seq(seq), 1), Some(waited), "{seq}");
        }
        assert_eq!(settlement.stability_of(Seq(9), 1), None);
    }

    #[test]
    fn what_was_lost_everywhere_is_not_stable_because_later_messages_are() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let settlement = Settlement::default();
        let members = MemberCount { all: 1, others: 1 };
        settlement.sent(Seq(1), Seq(1), 1, members, || {
            Addressees::from_iter([node(1)])
        });
        settlement.sent(Seq(2), Seq(2), 2, members, || {
            Addressees::from_iter([node(2)])
        });
        settlement.lost(node(1), HolderOutcome::DeclaredDown, Seq(0), Seq(1));
        settlement.settle(Seq(1));
        settlement.stable(Seq(2));
        let stable = |seq| settlement.stability_of(Seq(seq), 1);
        assert_eq!(
            (stable(1), stable(2)),
            (Some(WaitOutcome::GivenUp), Some(WaitOutcome::Done))
        );
    }
}
