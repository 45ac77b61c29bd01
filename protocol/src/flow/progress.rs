//! The progress that the other members of a flow have reported, and the round-robin selection of the members that get a digest.
//!
//! A member's report counts for the incarnation that made it and only ever grows, so reports that arrive late change nothing.
//! A member that had none of the messages in a pull is not asked for them again until it reports more, so that another member is asked instead.
//!
//! When not all members get a digest at once, each member cycles through the others, a few at a time, from a starting point of its own.
//! With d members selected at a time, information reaches all n members in log n steps to base d.
//! This is the graph of Imase and Itoh, "Design to Minimize Diameter on Building-Block Network" (1981).

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::Origin;
use crate::wire::digest::{FlowDigest, Span};

/// The progress that the other members of one flow have reported.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    members: BTreeMap<NodeId, MemberReport>,
    /// The message at which the last pull began, and when it was sent.
    pulled: Option<(u64, Time)>,
}

/// The progress that one member has reported.
#[derive(Clone, Debug, Default)]
struct MemberReport {
    /// The member's incarnation that made the report.
    epoch: Epoch,
    /// The member has every message up to this one.
    upto: u64,
    /// The member's selective acknowledgement (SACK) ranges: what it has beyond its first hole.
    sack_ranges: Vec<Span>,
    /// The member has none of these messages.
    gone: Option<Span>,
    /// The newest version of the destination set that the member knows.
    version: u32,
}

impl Progress {
    /// Records that a member has every message up to `upto`.
    #[cfg(test)]
    pub(crate) fn on_reported(&mut self, node: NodeId, epoch: Epoch, upto: u64) {
        self.record(node, epoch, upto);
    }

    /// Records a member's SACK ranges.
    #[cfg(test)]
    pub(crate) fn on_sack_ranges(&mut self, node: NodeId, epoch: Epoch, sack_ranges: &[Span]) {
        let report = self.record(node, epoch, 0);
        report.sack_ranges = sack_ranges.to_vec();
    }

    /// Records that this incarnation of a member has every message up to `upto`; returns the entry of the member's latest incarnation.
    fn record(&mut self, node: NodeId, epoch: Epoch, upto: u64) -> &mut MemberReport {
        let report = self.members.entry(node).or_default();
        if report.epoch < epoch {
            *report = MemberReport {
                epoch,
                ..MemberReport::default()
            };
        }
        if report.epoch == epoch {
            report.upto = report.upto.max(upto);
        }
        report
    }

    /// Records a member's digest: its progress, its SACK ranges, and its version of the destination set.
    pub(crate) fn on_digest(&mut self, node: NodeId, epoch: Epoch, digest: &FlowDigest) {
        let before = self.members.get(&node).map_or(0, |report| report.upto);
        let report = self.record(node, epoch, digest.upto);
        report.version = report.version.max(digest.version);
        let mut more = report.upto > before;
        // A digest that is only an answer carries no SACK ranges.
        if digest.wants_answer()
            && report.epoch == epoch
            && report.sack_ranges != digest.sack_ranges
        {
            report.sack_ranges.clone_from(&digest.sack_ranges);
            more = true;
        }
        // The member may have received the messages that it lacked when it was asked.
        if more && report.gone.is_some_and(|gone| gone.last > before) {
            report.gone = None;
        }
    }

    /// Records that a member has none of these messages; another member may be asked at once.
    pub(crate) fn on_gone(&mut self, node: NodeId, gone: Span) {
        if let Some(report) = self.members.get_mut(&node) {
            let joined = report.gone.and_then(|before| before.joined(gone));
            report.gone = joined.or(Some(gone));
        }
        self.pulled = None;
    }

    /// Whether this incarnation of a member has reported that it knows this version of the destination set, or a later one.
    pub(crate) fn knows_set(&self, node: NodeId, epoch: Epoch, version: u32) -> bool {
        let report = self.members.get(&node);
        report.is_some_and(|report| report.epoch == epoch && report.version >= version)
    }

    /// The message up to which this incarnation of a member has reported to have the flow.
    pub(crate) fn reported_by(&self, node: NodeId, epoch: Epoch) -> u64 {
        let report = self.members.get(&node);
        report
            .filter(|report| report.epoch == epoch)
            .map_or(0, |report| report.upto)
    }

    /// Whether this incarnation of a member has reported all of `span`, cumulatively or in a SACK range.
    pub(crate) fn has_range(&self, node: NodeId, epoch: Epoch, span: &Span) -> bool {
        let report = self
            .members
            .get(&node)
            .filter(|report| report.epoch == epoch);
        report.is_some_and(|report| {
            report.upto >= span.last || report.sack_ranges.iter().any(|other| other.covers(*span))
        })
    }

    /// Whether the member's latest report came from this incarnation.
    pub(crate) fn is_latest_reporter(&self, node: NodeId, epoch: Epoch) -> bool {
        self.members
            .get(&node)
            .is_some_and(|report| report.epoch == epoch)
    }

    /// Whether a member may have part of `first..=last`, according to its reports.
    pub(crate) fn may_have(&self, node: NodeId, first: u64, last: u64) -> bool {
        let asked = Span { first, last };
        self.members.get(&node).is_some_and(|report| {
            let upto = Span {
                first: 1,
                last: report.upto,
            };
            let had = std::iter::once(&upto).chain(&report.sack_ranges);
            let mut had = had.filter_map(|span| span.common(asked));
            had.any(|span| !report.gone.is_some_and(|gone| gone.covers(span)))
        })
    }

    /// The members that may have part of `span`.
    pub(crate) fn possible_holders(&self, span: Span) -> impl Iterator<Item = NodeId> + '_ {
        let others = self.members.keys().copied();
        others.filter(move |node| self.may_have(*node, span.first, span.last))
    }

    /// Drops the reports of nodes that are not members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.members.retain(|&node, _| is_member(node));
    }

    /// Whether a pull that begins at `after` may be sent; if so, marks it as sent.
    pub(crate) fn begin_pull(&mut self, now: Time, after: u64) -> bool {
        let waits = self
            .pulled
            .is_some_and(|(asked, at)| asked == after && now < at + PULL_TIMEOUT);
        if !waits {
            self.pulled = Some((after, now));
        }
        !waits
    }

    /// How far each member has reported to hold the flow.
    pub(crate) fn show(&self) -> Vec<(Origin, u64)> {
        let mut reports = Vec::new();
        for (&node, &MemberReport { epoch, upto, .. }) in &self.members {
            reports.push((Origin { node, epoch }, upto));
        }
        reports
    }
}

/// A member's position in its cycle through the other members.
#[derive(Debug, Default)]
pub(crate) struct RoundRobin {
    /// The index of the next member; `None` before the first selection.
    next: Option<usize>,
}

impl RoundRobin {
    /// Selects the next `count` of `members`.
    ///
    /// The member at index `own` starts with the `count` members from index `own * count` on.
    pub(crate) fn take<T: Copy>(&mut self, own: usize, members: &[T], count: usize) -> Vec<T> {
        self.take_reachable(|| own, members.len(), count, |place| Some(members[place]))
    }

    /// Like `take`, for `len` members of which only some are reachable; examines no more of them than necessary.
    pub(crate) fn take_reachable<T>(
        &mut self,
        own: impl FnOnce() -> usize,
        len: usize,
        count: usize,
        reachable: impl Fn(usize) -> Option<T>,
    ) -> Vec<T> {
        if len <= count {
            return (0..len).filter_map(reachable).collect();
        }
        let start = self.next.unwrap_or_else(|| own() * count) % len;
        let mut taken = Vec::with_capacity(count);
        let mut looked_at = 0;
        while looked_at < len && taken.len() < count {
            taken.extend(reachable((start + looked_at) % len));
            looked_at += 1;
        }
        self.next = Some((start + looked_at) % len);
        taken
    }
}

/// An unanswered pull is repeated after this time.
const PULL_TIMEOUT: Duration = Duration::from_millis(100);

#[cfg(test)]
mod progress_tests {
    use super::*;
    use crate::api::FlowId;
    use crate::wire::FlowKey;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    #[test]
    fn another_member_is_asked_at_once_after_gone() {
        let mut progress = Progress::default();
        for other in [2, 3] {
            progress.on_reported(node(other), Epoch(1), 9);
        }
        assert!(progress.may_have(node(2), 1, 4));
        assert!(progress.begin_pull(Time::ZERO, 1));
        assert!(!progress.begin_pull(Time::ZERO, 1), "it is in flight");
        progress.on_gone(node(2), Span { first: 1, last: 4 });
        assert!(!progress.may_have(node(2), 1, 4) && progress.may_have(node(3), 1, 4));
        assert!(
            progress.may_have(node(2), 1, 5),
            "of the rest it said nothing"
        );
        assert!(progress.begin_pull(Time::ZERO, 1));
    }

    #[test]
    fn reports_of_another_incarnation_do_not_count() {
        let mut progress = Progress::default();
        progress.on_reported(node(2), Epoch(2), 5);
        progress.on_reported(node(2), Epoch(1), 9);
        assert_eq!(progress.reported_by(node(2), Epoch(1)), 0);
        assert_eq!(progress.reported_by(node(2), Epoch(2)), 5);
        progress.on_reported(node(2), Epoch(3), 1);
        assert_eq!(progress.reported_by(node(2), Epoch(3)), 1);
    }

    #[test]
    fn a_member_that_answered_gone_is_not_waited_for() {
        let mut progress = Progress::default();
        progress.on_reported(node(2), Epoch(1), 9);
        assert!(progress.may_have(node(2), 4, 6));
        progress.on_gone(node(2), Span { first: 4, last: 6 });
        assert!(!progress.may_have(node(2), 4, 6));
        assert!(progress.may_have(node(2), 7, 9));
        assert!(!progress.may_have(node(2), 10, 12));
    }

    #[test]
    fn gone_is_cleared_when_the_member_reports_more() {
        let digest = |upto| FlowDigest {
            key: FlowKey {
                origin: node(1),
                epoch: Epoch(1),
                flow: FlowId(1),
            },
            version: 1,
            upto,
            aged: 0,
            sack_ranges: Vec::new(),
            stability: 0,
            claim: None,
            forwarded_claims: Vec::new(),
        };
        let mut progress = Progress::default();
        progress.on_digest(node(2), Epoch(1), &digest(4));
        progress.on_gone(node(2), Span { first: 3, last: 6 });
        progress.on_digest(node(2), Epoch(1), &digest(4));
        assert!(!progress.may_have(node(2), 3, 4), "it says the same");
        progress.on_digest(node(2), Epoch(1), &digest(6));
        assert!(progress.may_have(node(2), 5, 6));
        progress.on_gone(node(2), Span { first: 3, last: 6 });
        progress.on_digest(node(2), Epoch(1), &digest(9));
        assert!(
            !progress.may_have(node(2), 3, 6),
            "it had them, and kept none"
        );
    }

    #[test]
    fn gone_for_all_reported_messages_rules_a_member_out() {
        let mut progress = Progress::default();
        progress.on_reported(node(2), Epoch(1), 4);
        progress.on_gone(node(2), Span { first: 2, last: 4 });
        assert!(!progress.may_have(node(2), 2, 9), "it never had the rest");
        let behind = Span { first: 7, last: 8 };
        progress.on_sack_ranges(node(2), Epoch(1), &[behind]);
        assert!(progress.may_have(node(2), 2, 9) && !progress.may_have(node(2), 2, 6));
    }
}

#[cfg(test)]
mod round_robin_tests {
    use super::*;

    #[test]
    fn every_member_is_selected_in_turn() {
        let mut turns = RoundRobin::default();
        let members: Vec<u8> = (0..5).collect();
        assert_eq!(turns.take(1, &members, 2), [2, 3]);
        assert_eq!(turns.take(1, &members, 2), [4, 0]);
        assert_eq!(turns.take(1, &members, 2), [1, 2]);
        assert_eq!(turns.take(1, &members, 8), members);
    }

    #[test]
    fn a_report_reaches_all_members_in_a_few_steps() {
        for (members, steps) in [(9, 1), (65, 2), (100, 3), (500, 3)] {
            let tells = |who: usize| {
                let others: Vec<usize> = (0..members).filter(|&other| other != who).collect();
                RoundRobin::default().take(who, &others, 8)
            };
            let mut reached = vec![0];
            for _ in 0..steps {
                let next: Vec<usize> = reached.iter().flat_map(|&who| tells(who)).collect();
                reached.extend(next);
                reached.sort_unstable();
                reached.dedup();
            }
            assert_eq!(reached.len(), members, "of {members} after {steps} steps");
        }
    }
}
