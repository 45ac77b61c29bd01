//! k-safety: which members hold the messages of one flow. The reports are sent in `ordering::safe`.
//!
//! A k-safe flow delivers a message only when k members of the message's destination set are known to hold it; the origin counts if it is a member.
//! Every member reports how far it holds the flow, and how far it knows the flow to be *safe*, that is, held by k members.
//! Both numbers are cumulative, and another node's report that a message is safe is as good as counting the holders.
//!
//! This is uniform reliable broadcast by counting acknowledgements (Cachin, Guerraoui, Rodrigues: "Introduction to Reliable and Secure Distributed Programming", 2011, algorithms 3.4 and 3.5), with k in place of a majority.
//! In a destination set of at least 2k − 1 members, k are left after any k − 1 crashes, so all survivors eventually count k holders, as they do with a majority.
//! In a smaller set the survivors may be too few to count k holders, and cannot tell whether a crashed member had counted them.
//! So in such a set a member delivers only when k members know that the message is safe, since one of them survives and reports it.
//! It also delivers when all members know it that are alive and have not dropped the role.
//!
//! A message cannot become safe if fewer than k members hold it or are alive to get it.
//! Such a message is given up after a timeout, with a `Gap`.
//! *Invariant: a message is given up only after every member that may be alive has since sent a report that changes nothing, or has been silent for very long.*

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::canary::planted;
use crate::flow::dissemination::ROUND_MAX;
use crate::wire::FlowKey;
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::digest::{Claim, FORWARDED_MAX, FlowDigest, ForwardedClaim, Span};

/// Tracks which members hold the messages of one flow, at a member or at the origin.
#[derive(Debug)]
pub(crate) struct Safety {
    /// How many members have to hold a message.
    k: usize,
    me: NodeId,
    origin: NodeId,
    /// The first message that this node's claim covers.
    from: u64,
    /// A range before `from` that is nevertheless known to have been safe.
    known: Option<Span>,
    /// This node holds every message up to this one.
    held: u64,
    /// Every message up to this one is known to be held by k members.
    safe: u64,
    /// Every message up to this one may be delivered.
    deliverable: u64,
    /// The held batches that are neither delivered nor given up, in order and without holes.
    pending: VecDeque<Pending>,
    reports: BTreeMap<NodeId, Report>,
    /// Whether any batch had a destination set of fewer than 2k − 1 members, in which members wait for each other's claims.
    has_small_set: bool,
    /// The values of `held` and `safe` in the last report, as `reportable` gives them.
    last_reported: (u64, u64),
    reported_at: Option<Time>,
    /// When `hopeless` last checked which batches can still become safe.
    looked_at: Option<Time>,
}

/// A held batch that awaits delivery.
#[derive(Debug)]
struct Pending {
    first: u64,
    last: u64,
    set: Arc<DestSet>,
    /// Since when the batch is known to be safe.
    safe_since: Option<Time>,
    /// Since when the batch has been unable to become safe.
    hopeless_since: Option<Time>,
}

impl Pending {
    fn span(&self) -> Span {
        let first = self.first;
        let last = self.last;
        Span { first, last }
    }
}

/// What this node knows of other nodes apart from their reports on the flow.
pub(crate) trait PeerView {
    /// Whether an incarnation is a live member.
    fn is_alive(&self, node: NodeId, epoch: Epoch) -> bool;

    /// Whether an incarnation is not known to have ended.
    fn may_be_alive(&self, node: NodeId, epoch: Epoch) -> bool;

    /// Whether to keep waiting for an incarnation's claim, which has been awaited since `since`.
    /// That is so if the incarnation is alive, or if this node may not have heard of it yet.
    fn is_awaited(&self, node: NodeId, epoch: Epoch, since: Time) -> bool;

    /// The current time.
    fn now(&self) -> Time;

    /// Whether a member has dropped the registration that `member` names, even if it has registered the role again.
    fn has_dropped(&self, role: &RoleName, member: &DestMember) -> bool;
}

/// The latest report of another node.
#[derive(Clone, Copy, Debug)]
struct Report {
    epoch: Epoch,
    held: u64,
    claim: Claim,
    at: Time,
}

impl Report {
    fn holds(&self, pending: &Pending) -> bool {
        self.claim.from <= pending.first && pending.last <= self.held
    }

    fn knows(&self, pending: &Pending) -> bool {
        self.claim.knows(pending.span())
    }
}

impl Safety {
    /// Creates the state for a flow in which `from` is the first message addressed to this node.
    pub(crate) fn new(k_safe: u8, me: NodeId, origin: NodeId, from: u64) -> Self {
        Safety {
            k: k_safe.into(),
            me,
            origin,
            from,
            known: None,
            held: from - 1,
            safe: from - 1,
            deliverable: from - 1,
            pending: VecDeque::new(),
            reports: BTreeMap::new(),
            has_small_set: false,
            last_reported: (0, 0),
            reported_at: None,
            looked_at: None,
        }
    }

    /// This node holds every message up to this one.
    pub(crate) fn held(&self) -> u64 {
        self.held
    }

    /// Every message up to this one may be delivered.
    pub(crate) fn deliverable(&self) -> u64 {
        self.deliverable
    }

    /// The digest that reports this node's claim, and that it holds the flow up to `upto`.
    pub(crate) fn digest(
        &self,
        key: FlowKey,
        version: u32,
        upto: u64,
        stability: u64,
    ) -> FlowDigest {
        FlowDigest {
            key,
            version,
            upto,
            aged: 0,
            sack_ranges: Vec::new(),
            stability,
            claim: Some(self.claim()),
            forwarded_claims: Vec::new(),
        }
    }

    /// Whether no batch is pending.
    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// This node's claim for the flow.
    pub(crate) fn claim(&self) -> Claim {
        Claim {
            from: self.from,
            safe: self.safe,
            known: self.known,
        }
    }

    /// Marks as held the batch that directly follows the held ones.
    pub(crate) fn hold(&mut self, first: u64, last: u64, set: Arc<DestSet>) {
        self.held = last;
        self.has_small_set |= self.is_small_set(&set);
        self.pending.push_back(Pending {
            first,
            last,
            set,
            safe_since: None,
            hopeless_since: None,
        });
    }

    /// Removes the pending batches up to `upto`, which were delivered.
    pub(crate) fn done(&mut self, upto: u64) {
        while self.pending.front().is_some_and(|p| p.last <= upto) {
            self.pending.pop_front();
        }
    }

    /// Gives up the messages up to `upto` that are not deliverable yet; this node's claim stops covering them.
    pub(crate) fn give_up(&mut self, upto: u64) {
        self.remember_safe(self.deliverable.min(upto));
        self.done(upto);
        self.from = self.from.max(upto + 1);
        self.held = self.held.max(upto);
        self.safe = self.safe.max(upto);
        self.deliverable = self.deliverable.max(upto);
    }

    /// Skips to message `from`, because the earlier messages that this node does not hold are not addressed to it.
    /// Its claim for the messages that it held stays valid.
    pub(crate) fn skip_to(&mut self, from: u64) {
        self.done(from - 1);
        self.held = self.held.max(from - 1);
        self.safe = self.safe.max(from - 1);
        self.deliverable = self.deliverable.max(from - 1);
    }

    /// Records in `known` that the messages up to `upto` are safe, so that the claim still says so after later ones are given up.
    fn remember_safe(&mut self, upto: u64) {
        let first = self.from;
        let last = upto;
        if first <= last {
            let known = Span { first, last };
            let joined = self.known.and_then(|before| before.joined(known));
            self.known = Some(joined.unwrap_or(known));
        }
    }

    /// Restarts at message `from`, for another registration of the role or another incarnation.
    pub(crate) fn restart(&mut self, from: u64) {
        // Other members may be waiting to learn that this node knew these messages to be safe.
        self.remember_safe(self.safe.min(from - 1));
        self.give_up(from - 1);
        self.pending.clear();
        self.held = from - 1;
        self.safe = from - 1;
        self.deliverable = from - 1;
    }

    /// Records another node's report: how far it holds the flow, and its claim.
    pub(crate) fn on_report(
        &mut self,
        now: Time,
        node: NodeId,
        epoch: Epoch,
        held: u64,
        claim: Claim,
    ) {
        let report = Report {
            epoch,
            held,
            claim,
            at: now,
        };
        let known = self.reports.entry(node).or_insert(report);
        if known.epoch < epoch {
            *known = report;
        } else if known.epoch == epoch {
            known.held = known.held.max(held);
            known.claim.learn(claim);
            known.at = now;
        }
    }

    /// Records the claims of other members that a peer has forwarded.
    pub(crate) fn on_forwarded_claims(&mut self, claims: &[ForwardedClaim]) {
        for &ForwardedClaim {
            node,
            epoch,
            held,
            claim,
        } in claims
        {
            let addressed = |p: &Pending| p.set.member(node).is_some_and(|m| m.epoch == epoch);
            if node != self.me && self.ends().any(addressed) {
                let at = self
                    .reports
                    .get(&node)
                    .map_or(Time::ZERO, |report| report.at);
                self.on_report(at, node, epoch, held, claim);
            }
        }
    }

    /// The claims of other nodes, to be forwarded to members that cannot hear them directly.
    ///
    /// Where knowing that a message is safe suffices for delivery, this node omits the claims that its own claim implies, provided that its own claim `counts`.
    pub(crate) fn forwarded_claims(&self, counts: bool) -> Vec<ForwardedClaim> {
        let is_implied = |report: &Report| {
            let same_start = report.claim.from == self.from;
            counts && !self.has_small_set && same_start && report.held <= self.safe
        };
        let reports = self
            .reports
            .iter()
            .filter(|(_, report)| !is_implied(report));
        let claims = reports.map(|(&node, report)| ForwardedClaim {
            node,
            epoch: report.epoch,
            held: report.held,
            claim: report.claim,
        });
        claims.take(FORWARDED_MAX).collect()
    }

    /// The first and the last pending batch.
    fn ends(&self) -> impl Iterator<Item = &Pending> {
        [self.pending.front(), self.pending.back()]
            .into_iter()
            .flatten()
    }

    /// The message up to which this incarnation of a node has reported the flow to be safe.
    pub(crate) fn safe_by(&self, node: NodeId, epoch: Epoch) -> u64 {
        let report = self
            .reports
            .get(&node)
            .filter(|report| report.epoch == epoch);
        report.map_or(0, |report| report.claim.safe)
    }

    /// Drops all reports except those of the origin, of current members, and of the addressees of pending batches.
    pub(crate) fn retain_reports(&mut self, is_member: impl Fn(NodeId) -> bool) {
        let mut reports = std::mem::take(&mut self.reports);
        reports.retain(|&node, _| {
            let addressed = self.ends().any(|p| p.set.member(node).is_some());
            node == self.origin || addressed || is_member(node)
        });
        self.reports = reports;
    }

    /// Recomputes `safe` and `deliverable`; returns whether more messages may be delivered than before.
    pub(crate) fn advance(&mut self, others: &impl PeerView) -> bool {
        let before = self.deliverable;
        let mut next = self.pending.partition_point(|p| p.last <= self.safe);
        while let Some(pending) = self.pending.get(next)
            && self.is_safe(pending)
        {
            self.safe = pending.last;
            self.pending[next].safe_since = Some(others.now());
            next += 1;
        }
        let mut next = self.pending.partition_point(|p| p.last <= self.deliverable);
        while let Some(pending) = self.pending.get(next)
            && pending.last <= self.safe
            && self.is_deliverable(pending, others)
        {
            self.deliverable = pending.last;
            next += 1;
        }
        self.deliverable > before
    }

    fn is_safe(&self, pending: &Pending) -> bool {
        if planted!(SafeOneShort) && self.holders_of(pending) + 1 == self.k {
            return true;
        }
        self.holders_of(pending) >= self.k
            || self.reports.iter().any(|(&node, report)| {
                // A node's claim does not cover messages that were sent while it was evicted.
                let member = pending.set.member(node);
                let addressed = member.is_some_and(|member| member.epoch == report.epoch);
                (addressed || node == self.origin) && report.knows(pending)
            })
    }

    /// The number of members that hold a pending batch, capped at k.
    fn holders_of(&self, pending: &Pending) -> usize {
        // Iterate over the reports, since a set may name many members that never report.
        let certain = [self.me, self.origin];
        let reporters = self.reports.keys().filter(|node| !certain.contains(node));
        let certain = &certain[..if self.me == self.origin { 1 } else { 2 }];
        let members = certain.iter().chain(reporters);
        let members = members.filter_map(|&node| pending.set.member(node));
        let holders = members.filter(|member| self.holds(member, pending));
        holders.take(self.k).count()
    }

    /// Whether the set is too small for k members to be left after k − 1 crashes.
    fn is_small_set(&self, set: &DestSet) -> bool {
        set.members.len() + 1 < 2 * self.k
    }

    fn is_deliverable(&self, pending: &Pending, others: &impl PeerView) -> bool {
        let members = &pending.set.members;
        if !self.is_small_set(&pending.set) {
            return true;
        }
        let knows = |member: &&DestMember| {
            let report = self.report_of(member);
            member.node == self.me || report.is_some_and(|report| report.knows(pending))
        };
        let since = pending.safe_since.unwrap_or_default();
        let waited_for = |member: &DestMember| {
            let awaited = others.is_awaited(member.node, member.epoch, since);
            // A member that has dropped the role has no inbox in which it could see a gap.
            !knows(&member) && awaited && !others.has_dropped(&pending.set.role, member)
        };
        members.iter().filter(knows).count() >= self.k || !members.iter().any(waited_for)
    }

    /// A member's report, if it comes from the incarnation that `member` names.
    fn report_of(&self, member: &DestMember) -> Option<&Report> {
        let report = self.reports.get(&member.node);
        report.filter(|report| report.epoch == member.epoch)
    }

    fn holds(&self, member: &DestMember, pending: &Pending) -> bool {
        // A pending batch is held by this node and by its origin.
        [self.me, self.origin].contains(&member.node)
            || self
                .report_of(member)
                .is_some_and(|report| report.holds(pending))
    }

    /// When the next safety report is due, if there is anything to report.
    pub(crate) fn report_at(&self, now: Time) -> Option<Time> {
        // A pause lets batches share a report. The sender of a lone batch may be waiting for it instead.
        let paced = self.reported_at.filter(|_| self.pending.len() > 1);
        let soonest = paced.map_or(now, |at| at + REPORT_PERIOD);
        // With k = 1 no reports are needed, since a node that has a message is its one holder.
        (self.k > 1 && self.last_reported != self.reportable()).then(|| soonest.max(now))
    }

    /// Marks the current state as reported.
    pub(crate) fn on_reported(&mut self, now: Time) {
        self.last_reported = self.reportable();
        self.reported_at = Some(now);
    }

    /// The values of `held` and `safe` whose change needs a report; 0 for one that the other nodes can infer.
    /// They know that the origin holds what it sent.
    /// Where counting holders suffices, each member counts for itself, and only the origin reports `safe`.
    fn reportable(&self) -> (u64, u64) {
        let origin = self.me == self.origin;
        let held = if origin { 0 } else { self.held };
        let safe = if origin || self.has_small_set {
            self.safe
        } else {
            0
        };
        (held, safe)
    }

    /// Whether this node or another one may be waiting for claims.
    pub(crate) fn needs_claims(&self) -> bool {
        self.k > 1 && (self.has_small_set || !self.is_done())
    }

    /// The number of members that get each report; enough for most members to hear of k holders even if some are slow.
    pub(crate) fn report_fanout(&self) -> usize {
        if self.has_small_set {
            ROUND_MAX
        } else {
            (2 * self.k).min(ROUND_MAX)
        }
    }

    /// The first pending message.
    pub(crate) fn first(&self) -> Option<u64> {
        self.pending.front().map(|pending| pending.first)
    }

    /// The destination set of the first pending batch.
    pub(crate) fn first_set(&self) -> Option<&Arc<DestSet>> {
        self.pending.front().map(|pending| &pending.set)
    }

    /// Checks which pending batches can still become safe; returns the last message of the first batch if it is time to give that one up.
    ///
    /// The batch must have been hopeless for `gap_after`.
    /// Every member that is or may be alive must also have sent a report meanwhile, and a live origin its verdict, unless `forget_after` has passed.
    pub(crate) fn hopeless(
        &mut self,
        now: Time,
        gap_after: Duration,
        forget_after: Duration,
        others: &impl PeerView,
    ) -> Option<u64> {
        // A repeated call at the same time follows a batch that was given up; the later batches were checked a moment ago.
        let all = self.looked_at.replace(now) != Some(now);
        let count = if all { usize::MAX } else { 1 };
        let count = count.min(self.pending.len());
        let mut queue = std::mem::take(&mut self.pending);
        let queue_of_now = &mut queue.make_contiguous()[..count];
        for alike in queue_of_now.chunk_by_mut(|a, b| self.are_alike(a, b)) {
            let [first, between @ .., last] = alike else {
                alike[0].hopeless_since = self.hopeless_since(now, &alike[0], others);
                continue;
            };
            for end in [&mut *first, &mut *last] {
                end.hopeless_since = self.hopeless_since(now, end, others);
            }
            // If both the first and the last batch are hopeless, so are those in between.
            let hopeless = first.hopeless_since.and(last.hopeless_since).is_some();
            for pending in between {
                pending.hopeless_since = hopeless.then_some(pending.hopeless_since.unwrap_or(now));
            }
        }
        self.pending = queue;
        // Only the first batch can be given up: a safe batch goes before later ones, whatever it is waiting for.
        let pending = self.pending.front()?;
        let since = pending.hopeless_since?;
        let last = pending.last;
        let silent = |member: &DestMember| {
            let report = self.report_of(member);
            member.node != self.me
                && others.may_be_alive(member.node, member.epoch)
                && report.is_none_or(|report| report.at < since + gap_after / 2)
        };
        // A batch in flight to a member that has dropped the role may still arrive, and counts if it does.
        let may_get_it = |member: &DestMember| {
            others.is_alive(member.node, member.epoch)
                && !self.holds(member, pending)
                && !self.gave_up(member, pending)
                && others.has_dropped(&pending.set.role, member)
        };
        let mut members = pending.set.members.iter();
        let may_learn_more =
            self.awaits_origin(pending, others) || members.any(|m| silent(m) || may_get_it(m));
        let patient = now < since + gap_after || (now < since + forget_after && may_learn_more);
        (!patient).then_some(last)
    }

    /// Whether a live origin has reported neither that a batch is safe, nor that it has given the batch up.
    ///
    /// A congested link can deliver old reports for a long time, so their arrival does not show that the origin knows no more.
    fn awaits_origin(&self, pending: &Pending, others: &impl PeerView) -> bool {
        let epoch = pending.set.key.epoch;
        let report = self.reports.get(&self.origin);
        let has_decided = report.is_some_and(|report| {
            report.knows(pending) || report.claim.has_skipped(pending.span())
        });
        self.origin != self.me && others.is_alive(self.origin, epoch) && !has_decided
    }

    /// Whether two consecutive batches have the same destination set and wait for the same condition.
    fn are_alike(&self, a: &Pending, b: &Pending) -> bool {
        let waits_for = |p: &Pending| (p.last > self.safe, p.last > self.deliverable);
        Arc::ptr_eq(&a.set, &b.set) && waits_for(a) == waits_for(b)
    }

    fn hopeless_since(&self, now: Time, pending: &Pending, others: &impl PeerView) -> Option<Time> {
        let hopeless = if pending.last > self.safe {
            !self.may_become_safe(pending, others)
        } else {
            // A safe batch waits in vain for the claim of a member that has given it up.
            pending.last > self.deliverable && self.is_given_up(pending, others)
        };
        hopeless.then_some(pending.hopeless_since.unwrap_or(now))
    }

    /// Whether k members hold a batch, or are alive and sure to get it.
    /// A member that has dropped the role gets only what is already in flight.
    fn may_become_safe(&self, pending: &Pending, others: &impl PeerView) -> bool {
        let may_get = |member: &DestMember| {
            others.is_alive(member.node, member.epoch)
                && !self.gave_up(member, pending)
                && !others.has_dropped(&pending.set.role, member)
        };
        let members = pending.set.members.iter();
        let holders = members.filter(|member| self.holds(member, pending) || may_get(member));
        holders.take(self.k).count() >= self.k
    }

    /// Whether a live member that still holds the role has given the batch up.
    fn is_given_up(&self, pending: &Pending, others: &impl PeerView) -> bool {
        let mut members = pending.set.members.iter();
        members.any(|member| {
            self.gave_up(member, pending)
                && others.is_alive(member.node, member.epoch)
                && !others.has_dropped(&pending.set.role, member)
        })
    }

    fn gave_up(&self, member: &DestMember, pending: &Pending) -> bool {
        let report = self.report_of(member);
        report.is_some_and(|report| report.claim.has_skipped(pending.span()))
    }
}

/// The minimum interval between two safety reports for a flow, which lets several changes share one report.
pub(crate) const REPORT_PERIOD: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use rolecast_membership::{Registration, RoleName};

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Mode;

    const GAP_AFTER: Duration = Duration::from_secs(10);
    const FORGET_AFTER: Duration = Duration::from_secs(60);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// All nodes are alive, and the listed ones have dropped the role.
    struct Dropped(&'static [u8]);

    impl PeerView for Dropped {
        fn is_alive(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn may_be_alive(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn is_awaited(&self, _: NodeId, _: Epoch, _: Time) -> bool {
            true
        }

        fn now(&self) -> Time {
            Time::ZERO
        }

        fn has_dropped(&self, _: &RoleName, member: &DestMember) -> bool {
            self.0.iter().any(|&number| node(number) == member.node)
        }
    }

    /// No other node is known as a member; the field is the current time.
    struct Unheard(Time);

    impl PeerView for Unheard {
        fn is_alive(&self, _: NodeId, _: Epoch) -> bool {
            false
        }

        fn may_be_alive(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn is_awaited(&self, _: NodeId, _: Epoch, since: Time) -> bool {
            self.0 < since + FORGET_AFTER
        }

        fn now(&self) -> Time {
            self.0
        }

        fn has_dropped(&self, _: &RoleName, _: &DestMember) -> bool {
            false
        }
    }

    /// Node 2's state for a flow from node 1 to `members` members.
    /// Node 2 holds message 1, and so do the nodes in `reports`, each given with the `from` of its claim.
    fn safety(k_safe: u8, members: u8, reports: &[(u8, u64)]) -> Safety {
        let mut safety = Safety::new(k_safe, node(2), node(1), 1);
        let members = (1..=members).map(|number| DestMember {
            node: node(number),
            epoch: Epoch(1),
            registration: Registration(1),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        });
        let set = DestSet {
            key: FlowKey {
                origin: node(1),
                epoch: Epoch(1),
                flow: FlowId(1),
            },
            version: 1,
            role: RoleName::everyone(),
            mode: Mode::default(),
            first_epoch: Epoch(1),
            members: members.collect(),
            evicted: Vec::new(),
            large: None,
            sources: Vec::new(),
        };
        safety.hold(1, 1, Arc::new(set));
        for &(number, from) in reports {
            let claim = Claim {
                from,
                ..Claim::default()
            };
            safety.on_report(Time::ZERO, node(number), Epoch(1), 1, claim);
        }
        safety.advance(&Dropped(&[]));
        safety
    }

    #[track_caller]
    fn check(safety: &Safety, safe: u64, forwarded_version: &[u8]) {
        assert_eq!(safety.safe, safe);
        let claims = safety
            .forwarded_claims(true)
            .into_iter()
            .map(|claims| claims.node);
        let expected: Vec<NodeId> = forwarded_version
            .iter()
            .map(|&number| node(number))
            .collect();
        assert_eq!(claims.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn an_evicted_members_claim_covers_only_what_it_held() {
        // Node 3 holds message 1, is evicted for message 2, and is readmitted at message 3.
        let mut back = safety(2, 4, &[(4, 1)]);
        assert_eq!((back.claim().from, back.claim().safe), (1, 1));
        back.skip_to(3);
        assert_eq!((back.claim().from, back.claim().safe), (1, 2));
        let mut other = safety(4, 4, &[]);
        other.on_report(Time::ZERO, node(3), Epoch(1), 2, back.claim());
        other.advance(&Dropped(&[]));
        assert_eq!(other.safe, 1, "it is taken at its word");
        let mut addressed = DestSet::clone(other.first_set().expect("one is pending"));
        addressed.members.retain(|member| member.node != node(3));
        other.hold(2, 2, Arc::new(addressed));
        other.advance(&Dropped(&[]));
        assert_eq!(
            other.safe, 1,
            "it knows nothing of what was not addressed to it"
        );
    }

    #[test]
    fn safe_messages_stay_safe_after_a_give_up_or_restart() {
        let first = Span { first: 1, last: 1 };
        let second = Span { first: 2, last: 2 };
        let known = || safety(2, 4, &[(4, 1)]);
        let held = || {
            let mut two = known();
            let set = DestSet::clone(two.first_set().expect("one is pending"));
            two.hold(2, 2, Arc::new(set));
            two
        };
        for end in [|s: &mut Safety| s.give_up(2), |s: &mut Safety| s.restart(3)] {
            let mut ended = held();
            end(&mut ended);
            let claim = ended.claim();
            assert!(claim.from == 3 && claim.knows(first) && !claim.has_skipped(first));
            assert!(!claim.knows(second) && claim.has_skipped(second));
        }
        let mut unknown = safety(4, 7, &[]);
        unknown.give_up(1);
        assert!(unknown.claim().has_skipped(first));
    }

    #[test]
    fn a_stale_forwarded_claim_changes_nothing() {
        let now = Claim {
            from: 9,
            safe: 12,
            known: Some(Span { first: 3, last: 5 }),
        };
        let before = Claim {
            from: 3,
            safe: 4,
            known: None,
        };
        let mut claims = now;
        claims.learn(before);
        assert_eq!(claims, now);
        let mut claims = before;
        claims.learn(now);
        assert_eq!(claims, now);
    }

    #[test]
    fn implied_claims_are_not_forwarded() {
        check(&safety(4, 7, &[(3, 1)]), 0, &[3]);
        check(&safety(4, 7, &[(3, 1), (4, 1)]), 1, &[]);
        // A node whose own claim does not count forwards the claims that do.
        let claims = safety(4, 7, &[(3, 1), (4, 1)]).forwarded_claims(false);
        assert!(claims.iter().map(|claims| claims.node).eq([3, 4].map(node)));
        // The claim of a member that started later is not implied by this node's.
        check(&safety(4, 7, &[(3, 1), (4, 1), (5, 2)]), 1, &[5]);
        // In a small set, each member has to learn which others know that the message is safe.
        check(&safety(4, 6, &[(3, 1), (4, 1)]), 1, &[3, 4]);
    }

    #[test]
    fn an_unknown_incarnation_is_awaited_until_forget_after() {
        let mut two = safety(2, 2, &[]);
        assert_eq!((two.safe, two.deliverable()), (1, 0));
        let almost = Time::ZERO + (FORGET_AFTER - Duration::from_micros(1));
        assert!(!two.advance(&Unheard(almost)), "it may live, and give up");
        assert!(two.advance(&Unheard(Time::ZERO + FORGET_AFTER)));
        assert_eq!(two.deliverable(), 1);
    }

    #[test]
    fn a_member_that_dropped_the_role_is_not_waited_for() {
        let later = Time::ZERO + Duration::from_secs(100);
        let mut waits = safety(3, 3, &[]);
        assert_eq!(
            waits.hopeless(Time::ZERO, GAP_AFTER, FORGET_AFTER, &Dropped(&[])),
            None
        );
        assert_eq!(
            waits.hopeless(later, GAP_AFTER, FORGET_AFTER, &Dropped(&[])),
            None
        );
        assert_eq!(
            waits.hopeless(Time::ZERO, GAP_AFTER, FORGET_AFTER, &Dropped(&[3])),
            None
        );
        assert_eq!(
            waits.hopeless(later, GAP_AFTER, FORGET_AFTER, &Dropped(&[3])),
            Some(1)
        );
    }

    #[test]
    fn a_member_gives_up_only_after_a_live_origin_has() {
        // Node 3 has given the message up, so it cannot become safe by counting.
        let mut waits = safety(3, 3, &[(3, 2)]);
        let mut look_after_reports = |seconds, origin_from| {
            let now = Time::ZERO + Duration::from_secs(seconds);
            for (number, from) in [(1, origin_from), (3, 2)] {
                let claim = Claim {
                    from,
                    ..Claim::default()
                };
                waits.on_report(now, node(number), Epoch(1), 1, claim);
            }
            waits.hopeless(now, GAP_AFTER, FORGET_AFTER, &Dropped(&[]))
        };
        assert_eq!(look_after_reports(0, 1), None);
        assert_eq!(look_after_reports(20, 1), None);
        assert_eq!(look_after_reports(21, 2), Some(1));
    }

    #[test]
    fn a_member_that_dropped_the_role_does_not_block_delivery() {
        let later = Time::ZERO + Duration::from_secs(100);
        let known = |from, safe| Claim {
            from,
            safe,
            known: None,
        };
        // In a set of four, each member waits until others know that three hold the message.
        // Node 4 has registered the role again since the message was sent.
        let of_four = || {
            let mut safety = safety(3, 4, &[]);
            safety.on_report(Time::ZERO, node(1), Epoch(1), 1, known(1, 1));
            safety.on_report(Time::ZERO, node(4), Epoch(1), 1, known(2, 1));
            safety
        };
        let mut given_up = of_four();
        given_up.advance(&Dropped(&[]));
        assert_eq!((given_up.safe, given_up.deliverable()), (1, 0));
        assert_eq!(
            given_up.hopeless(Time::ZERO, GAP_AFTER, FORGET_AFTER, &Dropped(&[])),
            None
        );
        assert_eq!(
            given_up.hopeless(later, GAP_AFTER, FORGET_AFTER, &Dropped(&[])),
            Some(1)
        );
        let mut dropped = of_four();
        dropped.advance(&Dropped(&[4]));
        assert_eq!(dropped.deliverable(), 0, "node 3 may not know it yet");
        dropped.hopeless(Time::ZERO, GAP_AFTER, FORGET_AFTER, &Dropped(&[4]));
        assert_eq!(
            dropped.hopeless(later, GAP_AFTER, FORGET_AFTER, &Dropped(&[4])),
            None
        );
        dropped.advance(&Dropped(&[3, 4]));
        assert_eq!(dropped.deliverable(), 1);
    }
}
