//! The missing messages of a flow: which they are, which members may have them, and when they are given up.
//!
//! Also the receiver's side of eviction, where the origin goes on without this node because it was too slow.

use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::{Delivery, LagReason, Lagged, Seq};
use crate::canary::planted;
use crate::context::Context;
use crate::receiver::{FlowIn, Receiver};
use crate::wire::dest_set::DestMember;
use crate::wire::digest::{SACK_RANGES_MAX, Span};
use crate::wire::{FlowKey, SEQ_MAX};

impl FlowIn {
    /// How long the first missing message has been missing without any progress; `None` if none is known to be missing.
    pub(crate) fn missing_for(&self, now: Time) -> Option<Duration> {
        self.missing_since.map(|since| now.since(since))
    }

    /// Whether another member has reported that it has part of the first missing range.
    pub(crate) fn is_offered_by(&self, node: NodeId) -> bool {
        let Span { first, last } = self.first_missing();
        self.others.may_have(node, first, last)
    }

    /// The first missing range, limited to the part that would be given up in one step.
    pub(crate) fn first_missing(&self) -> Span {
        Span {
            first: self.held() + 1,
            last: self.missing_upto(self.marks.known_upto.min(self.give_up_limit())),
        }
    }

    /// The selective acknowledgement (SACK) ranges: the first `SACK_RANGES_MAX` runs that this member has beyond its first hole.
    /// Empty for a large payload, where chunks after a hole are of no use.
    pub(crate) fn sack_ranges(&self) -> Vec<Span> {
        match self.large {
            Some(_) => Vec::new(),
            None => self.early.runs_after(self.held(), SACK_RANGES_MAX),
        }
    }

    /// The last message that this incarnation of a member has reported to have and, in a k-safe flow, to know as safe.
    pub(crate) fn known_to_have(&self, node: NodeId, epoch: Epoch) -> u64 {
        let reported = self.others.reported_by(node, epoch);
        let safety = self.safety.as_ref();
        let safe = safety.map_or(u64::MAX, |safety| safety.safe_by(node, epoch));
        reported.min(safe)
    }

    /// The last message of the first missing range, capped at `upto`.
    pub(crate) fn missing_upto(&self, upto: u64) -> u64 {
        let early = self.early.first_from(self.held() + 1);
        early.map_or(upto, |first| upto.min(first - 1))
    }

    /// When the missing messages are given up, if some are missing and the origin's incarnation has ended or has evicted this node.
    /// Otherwise the session with the origin delivers every message eventually.
    pub(crate) fn gives_up_at(&self, gap_after: Duration) -> Option<Time> {
        let Some(dead_since) = self.dead_since else {
            return self.evicted_gives_up_at(gap_after);
        };
        let since = self.missing_since?.max(dead_since);
        if self.is_given_up_by_others() {
            return Some(since);
        }
        Some(since + gap_after)
    }

    /// Since when this node has waited for missing messages of a dead origin.
    pub(crate) fn waits_since(&self) -> Option<Time> {
        let progress = self.large.as_ref().map(|large| large.progress_at);
        let since = progress.or(self.missing_since)?;
        self.dead_since.map(|dead_since| since.max(dead_since))
    }

    /// Records that a member which knows this version of the destination set has messages up to `upto`.
    /// Returns whether that raises `known_upto`.
    ///
    /// This node may not know the destination set of those messages.
    /// In that case it fetches them but does not give them up, because it could not tell which other members miss them.
    pub(crate) fn on_reported_upto(&mut self, now: Time, version: u32, upto: u64) -> bool {
        if version <= self.newest_version {
            self.marks.addressed_upto = self.marks.addressed_upto.max(upto);
        } else {
            self.marks.dest_set_needed = self.marks.dest_set_needed.max(version);
        }
        self.note_upto(now, upto)
    }

    /// Whether messages are known to exist whose destination set is unknown.
    pub(crate) fn lacks_dest_set(&self) -> bool {
        self.marks.addressed_upto < self.marks.known_upto
    }

    /// Messages up to this one are known to exist and to be addressed to this node.
    pub(crate) fn addressed_upto(&self) -> u64 {
        self.marks.addressed_upto
    }

    /// Whether a member has reported, in the incarnation that `member` names, that it has part of the first missing range.
    pub(crate) fn is_offered_by_member(&self, member: &DestMember) -> bool {
        self.others.is_latest_reporter(member.node, member.epoch) && self.is_offered_by(member.node)
    }

    /// Records that another member has given up the messages `gone`.
    pub(crate) fn on_given_up(&mut self, now: Time, node: NodeId, gone: Span) {
        self.know_upto(now, gone.last);
        self.others.on_gone(node, gone);
        let before = self.given_up_by_others;
        let before = before.filter(|before| before.last > self.held());
        self.given_up_by_others = Some(match before {
            // The earlier range is kept, because it is decided first.
            Some(before) if before.first < gone.first => before.joined(gone).unwrap_or(before),
            Some(before) => gone.joined(before).unwrap_or(gone),
            None => gone,
        });
    }

    /// The last message that may be given up in one step: a range that other members gave up goes before the rest.
    pub(crate) fn give_up_limit(&self) -> u64 {
        match self.given_up_by_others {
            Some(gone) if self.is_given_up_by_others() => gone.last,
            _ => u64::MAX,
        }
    }

    /// Whether other members gave up the first message that is missing here.
    pub(crate) fn is_given_up_by_others(&self) -> bool {
        let next = self.held() + 1;
        let gone = self.given_up_by_others;
        gone.is_some_and(|gone| gone.first <= next && next <= gone.last)
    }
}

impl Receiver {
    /// Handles a `Skipped` frame: these messages exist, but the peer does not forward them.
    /// Another member may have them.
    pub(crate) fn on_skipped(&mut self, cx: &mut Context, now: Time, flows: &[(FlowKey, u64)]) {
        for &(key, upto) in flows {
            let upto = upto.min(SEQ_MAX);
            match self.flows.get_mut(&key) {
                Some(flow) => {
                    flow.fall_back();
                    flow.know_upto(now, upto);
                }
                None => self.report_forgotten_gap(cx, key, upto),
            }
        }
    }

    /// Handles a report that messages up to `upto` of a forgotten flow exist.
    /// Those that were addressed to a current registration, and neither delivered nor reported to it, are reported as lost.
    fn report_forgotten_gap(&mut self, cx: &mut Context, key: FlowKey, upto: u64) {
        let missed = self.forgotten.take_missed(key, upto);
        let missed = missed.filter(|(addressed, _)| {
            cx.group
                .receives_as(&addressed.inbox.role, addressed.registration)
        });
        if let Some((addressed, first)) = missed {
            let loss = self.loss(key, first, upto);
            cx.deliver_to(&addressed.inbox, loss);
        }
    }

    /// Tells a flow's inbox which messages will never arrive.
    pub(crate) fn report_missed(&self, cx: &mut Context, key: FlowKey, missed: Option<(u64, u64)>) {
        let inbox = self.flows.get(&key).and_then(FlowIn::inbox);
        if let (Some((first, last)), Some(inbox)) = (missed, inbox) {
            if planted!(GapTooLong) {
                cx.deliver_to(&inbox, self.loss(key, first, last + 1));
                return;
            }
            cx.deliver_to(&inbox, self.loss(key, first, last));
        }
    }

    /// Records that a dependency exists, if its origin is dead.
    /// Its messages may have reached no other live member, so they count as missing like any others of that flow.
    pub(crate) fn miss_dependency(&mut self, now: Time, key: FlowKey, upto: u64) {
        let flow = self.flows.get_mut(&key);
        let flow = flow.filter(|flow| flow.dead_since.is_some() && flow.has_inbox());
        if let Some(flow) = flow {
            flow.know_upto(now, upto);
        }
    }

    /// The delivery that reports messages that will never arrive: `Lagged` if this node is evicted, and a gap otherwise.
    fn loss(&self, key: FlowKey, first: u64, last: u64) -> Delivery {
        let origin = key.origin();
        let flow = key.flow;
        let first = Seq(first);
        let last = Seq(last);
        let evicted = self.flows.get(&key).is_some_and(FlowIn::is_evicted);
        if evicted {
            Delivery::Lagged(Lagged {
                origin,
                flow,
                first,
                last,
                reason: LagReason::Evicted,
            })
        } else {
            Delivery::Gap(crate::api::Gap::Range {
                origin,
                flow,
                first,
                last,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rolecast_membership::Registration;

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Mode;
    use crate::wire::FlowKey;
    use crate::wire::dest_set::DestSet;

    const NOW: Time = Time::ZERO;

    fn member(number: u8) -> DestMember {
        DestMember {
            node: NodeId::from_bytes([number; 32]),
            epoch: Epoch(1),
            registration: Registration(1),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        }
    }

    fn flow() -> FlowIn {
        let key = FlowKey {
            origin: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            flow: FlowId(1),
        };
        FlowIn::new(key, Mode::default(), &member(2), 1)
    }

    fn set(flow: &FlowIn, version: u32) -> DestSet {
        DestSet {
            key: flow.key,
            version,
            role: "r".parse().expect("a role"),
            mode: flow.mode,
            first_epoch: Epoch(1),
            members: vec![member(2)],
            evicted: Vec::new(),
            large: None,
            sources: Vec::new(),
        }
    }

    #[test]
    fn messages_with_an_unknown_destination_set_are_not_given_up() {
        let mut flow = flow();
        let me = member(2);
        let first = set(&flow, 1);
        flow.learn(first, Bytes::new(), Some(&me), 0);
        assert!(flow.on_reported_upto(NOW, 1, 3) && flow.on_reported_upto(NOW, 2, 5));
        assert!(flow.missing_for(NOW).is_some() && flow.missing_upto(5) == 5);
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((1, 3)));
        assert!(flow.missing_for(NOW).is_some(), "the rest may yet come");
        assert_eq!(flow.give_up(NOW, u64::MAX), None);
        let second = set(&flow, 2);
        flow.learn(second, Bytes::new(), Some(&me), 0);
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((4, 5)));
        assert_eq!(flow.missing_for(NOW), None);
    }

    #[test]
    fn nothing_is_given_up_beyond_what_others_gave_up() {
        let mut flow = flow();
        flow.dead_since = Some(NOW);
        flow.know_upto(NOW, 5);
        let other = member(3);
        flow.others.on_reported(other.node, other.epoch, 1);
        let behind = Span { first: 4, last: 5 };
        flow.others
            .on_sack_ranges(other.node, other.epoch, &[behind]);
        assert!(flow.is_offered_by_member(&other), "it has something");
        flow.on_given_up(NOW, other.node, Span { first: 1, last: 3 });
        assert!(!flow.is_offered_by_member(&other), "but nothing of this");
        assert_eq!(flow.give_up(NOW, flow.give_up_limit()), Some((1, 3)));
        assert!(flow.is_offered_by_member(&other) && flow.give_up_limit() == u64::MAX);
        assert!(flow.missing_for(NOW).is_some(), "the rest may yet come");
    }

    #[test]
    fn what_others_gave_up_is_given_up_at_once_when_the_origin_is_dead() {
        let mut flow = flow();
        let patience = Duration::from_secs(9);
        let [other, third] = [member(3), member(4)];
        flow.others.on_reported(other.node, other.epoch, 4);
        flow.others.on_reported(third.node, third.epoch, 4);
        flow.on_given_up(NOW, other.node, Span { first: 1, last: 4 });
        assert_eq!(flow.gives_up_at(patience), None, "its origin brings it");
        flow.dead_since = Some(NOW);
        assert_eq!(flow.gives_up_at(patience), Some(NOW));
        assert!(!flow.is_offered_by_member(&other) && flow.is_offered_by_member(&third));
        let later = DestMember {
            epoch: Epoch(2),
            ..third
        };
        assert!(
            !flow.is_offered_by_member(&later),
            "another incarnation said so"
        );
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((1, 4)));
        flow.know_upto(NOW, 5);
        assert_eq!(flow.gives_up_at(patience), Some(NOW + patience));
    }
}
