//! The receiving side of a flow: which messages have arrived, which are missing, and which may be acknowledged.
//!
//! The state of a flow is a watermark, the few batches that arrived out of order, and the batches that the application has yet to take or a peer has yet to acknowledge.
//! None of it grows with the number of messages.

pub(crate) mod acknowledge;
pub(crate) mod arrived;
pub(crate) mod budget;
mod closed;
pub(crate) mod deliver;
pub(crate) mod dest_sets;
pub(crate) mod evicted;
pub(crate) mod forgotten;
pub(crate) mod large;
pub(crate) mod missing;
pub(crate) mod quarantine;
pub(crate) mod receive;
mod skips;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Registration, RoleName, Time};

use crate::api::InboxId;
use crate::api::mode::SlowMembers;
use crate::api::mode::{Mode, Order};
use crate::context::Context;
use crate::flow::KnownDestSet;
use crate::flow::dissemination::{self, Audience};
use crate::flow::progress::{Progress, RoundRobin};
use crate::flow::retained::Retained;
use crate::flow::safety::Safety;
use crate::flow::table::FlowsByOrigin;
use crate::flow::timer::Pace;
use crate::receiver::acknowledge::DueAcks;
use crate::receiver::arrived::{Early, Untaken};
use crate::receiver::dest_sets::{Addressee, DestSets};
use crate::receiver::evicted::EvictedIn;
use crate::receiver::forgotten::Forgotten;
use crate::receiver::large::{Finished, Incoming, Stage};
use crate::receiver::quarantine::Admission;
use crate::runs::SeqRuns;
use crate::wire::FlowKey;
use crate::wire::batch::Batch;
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::digest::{Claim, FlowDigest, ForwardedClaim, Span};

/// The state of all flows that this node receives.
#[derive(Debug, Default)]
pub(crate) struct Receiver {
    pub(crate) flows: FlowsByOrigin<FlowIn>,
    pub(crate) forgotten: Forgotten,
    /// Large payloads that have ended.
    pub(crate) finished: Finished,
    /// Large payloads that have not begun here, and whose announcements will never be delivered.
    orphans: BTreeSet<FlowKey>,
    pub(crate) acks: DueAcks,
    pub(crate) admission: Admission,
}

/// A flow of another node, as a member of its destination set sees it.
#[derive(Debug)]
pub(crate) struct FlowIn {
    pub(crate) key: FlowKey,
    pub(crate) mode: Mode,
    /// The origin's incarnation in which the flow began.
    pub(crate) born: Epoch,
    /// The peer that announced the flow: the origin, or the first peer to announce it until the origin does.
    announcer: NodeId,
    /// This node's registration of the role, according to the newest destination set that names this node.
    registration: Registration,
    /// The incarnation of this node that the flow's state belongs to.
    own_epoch: Epoch,
    /// The inbox that gets the messages; `None` if this node has dropped the role.
    inbox: Option<InboxId>,
    /// The role that the flow is sent to; known once the flow has had an inbox.
    role: Option<RoleName>,
    /// What the origin does about slow members, as its last batch said.
    slow: SlowMembers,
    newest_version: u32,
    /// The destination sets that batches may still refer to, with their encoded announcements.
    dest_sets: DestSets,
    /// How far the flow is, in every respect.
    marks: Marks,
    /// Batches that arrived out of order or are held back.
    /// In an unordered flow, also the ranges that were delivered ahead of the watermark.
    early: Early,
    /// In an unordered flow, the first message of the batch that has just arrived and may be delivered at once.
    just_arrived: Option<u64>,
    /// Since when the first missing message has been missing.
    missing_since: Option<Time>,
    /// The first range that other members gave up and that is missing here too.
    given_up_by_others: Option<Span>,
    untaken: Untaken,
    /// Forwarded batches that some peer has not acknowledged, keyed by their last message.
    forwarded: BTreeMap<u64, ForwardedBatch>,
    /// The progress that the other members have reported.
    pub(crate) others: Progress,
    /// Selects the members that get this node's next digest.
    pub(crate) digest_targets: RoundRobin,
    /// The batches retained for other members, if the flow spreads by digests.
    pub(crate) retained: Retained,
    /// Whether the flow has fallen back to digests, because some member had no room to forward every batch.
    fell_back: bool,
    /// Which members hold which messages, if delivery waits for that.
    pub(crate) safety: Option<Box<Safety>>,
    /// Whether the final acknowledgement for this registration was sent.
    final_ack_sent: bool,
    /// Bytes taken since the last acknowledgement.
    unacked_bytes: usize,
    /// The messages that were skipped. They stay, because a report is lost with its link.
    skips: SeqRuns,
    /// Since when the origin's incarnation counts as ended.
    pub(crate) dead_since: Option<Time>,
    /// The values of `newest_version` and `known_upto` when the addressees were last computed.
    addressees_computed_at: Option<(u32, u64)>,
    /// Set while the origin has evicted this node.
    evicted: Option<EvictedIn>,
    /// The message after which the origin may have gone on without this node, because it has evicted this node, or this node has said that it is stuck.
    pub(crate) may_miss_after: Option<u64>,
    /// Set if the flow's messages are the chunks of a large payload.
    pub(crate) large: Option<Incoming>,
}

/// The positions in one received flow, as message numbers.
#[derive(Debug)]
struct Marks {
    /// The first message that is addressed to this node.
    start: u64,
    /// Every message up to this one was delivered, refused, or given up.
    watermark: u64,
    /// In causal order, the dependencies of all messages up to this one have been delivered.
    deps_satisfied_upto: u64,
    /// The highest message that is known to exist.
    known_upto: u64,
    /// The highest existing message whose destination set is known.
    addressed_upto: u64,
    /// The version of the destination set that is needed to know the destinations of the messages above `addressed_upto`.
    dest_set_needed: u32,
    /// The last message that was acknowledged to the origin.
    acked: u64,
    /// The last message for whose acknowledgement the origin's program waits.
    awaited: u64,
    /// The last message reported to the origin as received, whether or not the application has taken it.
    reported_held: u64,
    /// No message above this one is acknowledged, because there is no inbox to take it.
    /// The origin learns of that from this node's record.
    ack_limit: u64,
    /// The last message reported to lagging members since the origin died.
    reported_to_lagging: u64,
}

impl Receiver {
    /// Reports what is still unreported, forgets finished flows, and enforces the limits on received flows.
    pub(crate) fn tick(&mut self, cx: &mut Context, now: Time) {
        self.report_unreported(cx);
        self.forget_finished(cx, now);
        self.bound_flows();
        self.count_announced();
    }
}

impl Marks {
    /// The positions of a flow whose first message for this node is `start`.
    fn new(start: u64, order: Order) -> Self {
        let allowed = match order {
            Order::Causal => start - 1,
            _ => u64::MAX,
        };
        Marks {
            start,
            watermark: start - 1,
            deps_satisfied_upto: allowed,
            known_upto: 0,
            addressed_upto: 0,
            dest_set_needed: 0,
            acked: start - 1,
            reported_held: start - 1,
            ack_limit: start - 1,
            reported_to_lagging: 0,
            awaited: 0,
        }
    }

    /// Starts over for another registration of the role, to which `replayed` earlier messages are sent again.
    fn restart(&mut self, start: u64, replayed: u64) {
        self.start = start;
        self.watermark = match replayed {
            0 => self.watermark.max(start - 1),
            // The registration asked for messages that its predecessor may have had.
            _ => start - 1,
        };
        self.known_upto = 0;
        self.addressed_upto = 0;
        self.acked = self.watermark;
        self.reported_held = self.watermark;
        self.ack_limit = self.watermark;
    }
}

#[derive(Debug)]
pub(crate) struct ForwardedBatch {
    first: u64,
    /// How many peers have not acknowledged it.
    waiting: u32,
}

/// A run of messages that can be delivered.
#[derive(Debug)]
pub(crate) struct Ready {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) batch: Batch,
    /// How many messages at the front of the batch were already delivered.
    pub(crate) skip: u32,
}

/// The outcome of receiving a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// Seen before.
    Duplicate,
    /// Seen for the first time: the caller delivers what is ready and forwards the batch.
    First,
    /// Out of order, and there is no room to buffer it.
    NoRoom,
}

impl FlowIn {
    /// Creates the state of a flow from `member`, this node's entry in the first destination set that names it.
    pub(crate) fn new(key: FlowKey, mode: Mode, member: &DestMember, start: u64) -> Self {
        let &DestMember {
            node,
            epoch,
            registration,
            ..
        } = member;
        let waits = mode.holds_back();
        FlowIn {
            key,
            mode,
            born: key.epoch,
            announcer: key.origin,
            registration,
            own_epoch: epoch,
            inbox: None,
            role: None,
            slow: SlowMembers::WaitUnlessStuck,
            newest_version: 0,
            dest_sets: DestSets::default(),
            marks: Marks::new(start, mode.order),
            early: Early::default(),
            just_arrived: None,

            missing_since: None,
            given_up_by_others: None,
            untaken: Untaken::default(),
            forwarded: BTreeMap::new(),
            others: Progress::default(),
            digest_targets: RoundRobin::default(),
            retained: Retained::new(match mode.dissemination.origin_audience() {
                _ if key.flow.is_large() => Pace::Slow,
                Audience::All => Pace::Calm,
                Audience::Some(_) | Audience::None => Pace::Fast,
            }),
            fell_back: false,
            safety: waits.then(|| Safety::new(mode.k_safe, node, key.origin, start).into()),
            final_ack_sent: false,
            unacked_bytes: 0,
            skips: SeqRuns::default(),
            dead_since: None,
            addressees_computed_at: None,
            evicted: None,
            may_miss_after: None,
            large: None,
        }
    }

    /// Records a version of the destination set; `own` is this node's entry in it, as a member or as evicted.
    /// If `own` names a later registration or incarnation of this node, drops the state of the earlier one and returns `true`.
    /// Messages up to `given_up` were given up before any frame of the flow arrived.
    pub(crate) fn learn(
        &mut self,
        set: DestSet,
        encoded: Bytes,
        own: Option<&DestMember>,
        given_up: u64,
    ) -> bool {
        let mut restarted = false;
        let version = set.version;
        if version > self.newest_version {
            self.newest_version = version;
            if version >= self.marks.dest_set_needed {
                self.marks.addressed_upto = self.marks.known_upto;
            }
            let is_member = |node| set.member(node).is_some();
            self.others.retain(is_member);
            self.retained.retain_sent(is_member);
            if let Some(safety) = &mut self.safety {
                safety.retain_reports(is_member);
            }
            if let Some(member) = own
                && (member.epoch, member.registration) > (self.own_epoch, self.registration)
            {
                let start = member.start.max(given_up + 1);
                self.restart(member.epoch, member.registration, start, member.replayed);
                restarted = true;
            }
        }
        self.dest_sets.insert(set, encoded);
        restarted
    }

    /// Drops the destination sets before `version`, to which no future batch refers.
    fn forget_dest_sets_before(&mut self, version: u32) {
        self.dest_sets.forget_before(version);
    }

    /// The size of the stored destination sets in bytes.
    fn dest_sets_bytes(&self) -> usize {
        self.dest_sets.bytes()
    }

    /// Drops the oldest destination sets until at most `bytes_max` remain.
    fn shrink_dest_sets_to(&mut self, bytes_max: usize) {
        self.dest_sets.shrink_to(bytes_max);
    }

    /// Drops the highest-numbered buffered batches until at most `bytes_max` remain; their messages count as missing again.
    /// Batches that this member has reported as held are never dropped.
    fn shrink_early_to(&mut self, bytes_max: usize) {
        self.early.shrink_to(self.held(), bytes_max);
    }

    /// Restarts the flow at `first` for the registration in `member`, if that is later than the current one.
    /// The messages from `first` on are undelivered to that registration, which may have begun after the flow's last destination set.
    fn restart_for(&mut self, member: &DestMember, first: u64) {
        if (member.epoch, member.registration) > (self.own_epoch, self.registration) {
            self.restart(member.epoch, member.registration, first, 0);
        }
    }

    fn restart(&mut self, epoch: Epoch, registration: Registration, start: u64, replayed: u64) {
        self.own_epoch = epoch;
        self.registration = registration;
        self.marks.restart(start, replayed);
        self.early.clear();
        self.just_arrived = None;
        if let Some(safety) = &mut self.safety {
            safety.restart(self.marks.watermark + 1);
        }
        self.missing_since = None;
        self.evicted = None;
        self.untaken.clear();
        self.forwarded.clear();
        self.final_ack_sent = false;
        self.unacked_bytes = 0;
        self.inbox = None;
    }

    /// Notes that lagging members are told how far this node holds the flow; returns whether that is further than before.
    pub(crate) fn report_to_lagging(&mut self) -> bool {
        let held = self.held();
        std::mem::replace(&mut self.marks.reported_to_lagging, held) < held
    }

    /// The destination set of this version, if it is still kept.
    pub(crate) fn dest_set(&self, version: u32) -> Option<&KnownDestSet> {
        self.dest_sets.get(version)
    }

    /// The destination set to use for a batch of this version.
    /// Falls back to the newest set if this version was dropped, or was overtaken by a later one.
    pub(crate) fn dest_set_for(&self, version: u32) -> Option<&KnownDestSet> {
        let newest = self.newest_dest_set();
        let later = newest.filter(|known| version < known.set.version);
        self.dest_set(version).or(later)
    }

    /// Whether this version of the destination set has to accompany a batch that is about to be forwarded.
    /// True for the first batch that refers to the version.
    fn should_forward_set(&mut self, version: u32) -> bool {
        self.dest_sets.should_forward(version)
    }

    /// The oldest version of the destination set that is kept.
    fn oldest_version(&self) -> u32 {
        let oldest = self.dest_sets.oldest_version();
        oldest.unwrap_or(self.newest_version)
    }

    /// The addressees of the messages received so far; empty if nothing has changed since the last call.
    pub(crate) fn take_addressees(&mut self) -> Vec<Addressee> {
        let present = (self.newest_version, self.marks.known_upto);
        if self.addressees_computed_at.replace(present) == Some(present) {
            Vec::new()
        } else {
            self.dest_sets.addressees()
        }
    }

    /// Makes `take_addressees` compute its result again, because an incarnation of this node or of another one has ended.
    pub(crate) fn on_incarnation_over(&mut self) {
        self.addressees_computed_at = None;
    }

    /// The newest destination set.
    pub(crate) fn newest_dest_set(&self) -> Option<&KnownDestSet> {
        self.dest_sets.newest()
    }

    /// Whether `is_one` matches the origin, or a node that any kept destination set names.
    /// Also true if no destination set is kept.
    pub(crate) fn concerns(&self, is_one: impl Fn(NodeId, Epoch) -> bool) -> bool {
        let mut sets = self.dest_sets.all().peekable();
        sets.peek().is_none()
            || is_one(self.key.origin, self.key.epoch)
            || sets.any(|known| {
                let mut members = known.set.members.iter();
                let mut evicted = known.set.evicted.iter();
                members.any(|member| is_one(member.node, member.epoch))
                    || evicted.any(|evicted| is_one(evicted.node, evicted.epoch))
            })
    }

    /// Whether missing messages are still needed; a large payload that has ended needs none.
    pub(crate) fn is_wanted(&self) -> bool {
        let large = self.large.as_ref();
        large.is_none_or(|large| large.stage == Stage::Open)
    }

    /// Drops all buffered batches and stops waiting for the missing ones.
    fn clear_early(&mut self) {
        self.early.clear();
        self.missing_since = None;
    }

    /// Whether members retain batches that other members may miss.
    pub(crate) fn keeps(&self) -> bool {
        self.fell_back || dissemination::keeps(self.mode)
    }

    /// Falls back to digests, because some batch was not forwarded to every member.
    /// From here on members retain batches for each other, if the dissemination promises agreement.
    pub(crate) fn fall_back(&mut self) {
        self.fell_back |= self.mode.dissemination.guarantees_agreement();
    }

    /// Ends the fallback to digests once no batch is retained and none is missing.
    pub(crate) fn recover(&mut self) {
        self.fell_back &= !self.retained.is_empty() || self.held() < self.marks.known_upto;
    }

    /// Whether no batch is waiting to be taken, waiting for a peer's acknowledgement, or retained.
    fn is_idle(&self) -> bool {
        self.untaken.is_empty() && self.forwarded.is_empty() && self.retained.is_empty()
    }

    /// This member's claim, if messages wait until k members hold them.
    pub(crate) fn claim(&self) -> Option<Claim> {
        self.safety.as_ref().map(|safety| safety.claim())
    }

    /// The digest with which this member answers a peer's digest.
    pub(crate) fn answer(&self) -> FlowDigest {
        FlowDigest {
            key: self.key,
            version: self.newest_version,
            upto: self.held(),
            aged: 0,
            sack_ranges: Vec::new(),
            stability: self.retained.agreed(),
            claim: self.claim(),
            forwarded_claims: self.forwarded_claims(),
        }
    }

    /// The claims of other members that this node forwards.
    pub(crate) fn forwarded_claims(&self) -> Vec<ForwardedClaim> {
        let safety = self.safety.as_ref();
        // Without an inbox, as in a later incarnation, this node's own claim does not count for other members.
        let counts = self.inbox.is_some();
        safety.map_or_else(Vec::new, |safety| safety.forwarded_claims(counts))
    }

    /// Every message up to this one was received or given up.
    pub(crate) fn held(&self) -> u64 {
        let safety = self.safety.as_ref();
        safety.map_or(self.marks.watermark, |safety| safety.held())
    }

    /// The message up to which this member waits for nothing.
    /// A member without an inbox retains batches only for other members, so the holes between them are no loss.
    pub(crate) fn awaits_nothing_upto(&self) -> u64 {
        match self.inbox {
            Some(_) => self.marks.watermark,
            None => {
                let behind_holes = !self.sack_ranges().is_empty();
                let last = self.early.last_upto(u64::MAX).filter(|_| behind_holes);
                last.map_or(self.held(), |(_, early)| early.last)
            }
        }
    }

    /// The ranges that this member has beyond its holes, if it has holes but no inbox that waits for them.
    pub(crate) fn ranges_beyond_holes(&self) -> Option<Vec<Span>> {
        let misses = !self.has_inbox() && self.awaits_nothing_upto() > self.held();
        misses.then(|| self.sack_ranges())
    }

    /// Whether another member has reported every message that this one has, including the ranges `behind_holes`.
    /// The holes do not matter, since this member cannot supply them.
    pub(crate) fn peer_has_all(&self, node: NodeId, epoch: Epoch, behind_holes: &[Span]) -> bool {
        let has = |span: &Span| self.others.has_range(node, epoch, span);
        self.others.reported_by(node, epoch) >= self.held() && behind_holes.iter().all(has)
    }

    /// Every message up to this one was delivered, refused, or given up.
    pub(crate) fn watermark(&self) -> u64 {
        self.marks.watermark
    }

    /// The newest version of the destination set that is known.
    pub(crate) fn newest_version(&self) -> u32 {
        self.newest_version
    }

    /// The watermark, if it has reached the first message addressed to this node.
    pub(crate) fn delivered_upto(&self) -> Option<u64> {
        (self.marks.watermark >= self.marks.start).then_some(self.marks.watermark)
    }

    /// This node's registration of the role, as the origin sees it.
    pub(crate) fn registration(&self) -> Registration {
        self.registration
    }

    /// The incarnation of this node that the flow's state belongs to.
    pub(crate) fn own_epoch(&self) -> Epoch {
        self.own_epoch
    }

    /// Bytes delivered to the application that it has not taken yet.
    pub(crate) fn untaken_bytes(&self) -> usize {
        self.untaken.bytes()
    }

    /// Bytes of the batches that arrived out of order or are held back.
    pub(crate) fn early_bytes(&self) -> usize {
        self.early.bytes()
    }
}

/// The maximum number of flows that a node receives.
pub(crate) const FLOWS_IN_MAX: usize = 65_536;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::FlowId;

    pub(super) const NOW: Time = Time::ZERO;

    pub(super) fn flow() -> FlowIn {
        flow_of(Mode::default())
    }

    pub(super) fn unordered_flow() -> FlowIn {
        flow_of(Mode {
            order: Order::Unordered,
            ..Mode::default()
        })
    }

    fn flow_of(mode: Mode) -> FlowIn {
        let origin = NodeId::from_bytes([1; 32]);
        let key = FlowKey {
            origin,
            epoch: Epoch(1),
            flow: FlowId(1),
        };
        let member = DestMember {
            node: NodeId::from_bytes([2; 32]),
            epoch: Epoch(1),
            registration: Registration(1),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        };
        let mut flow = FlowIn::new(key, mode, &member, 1);
        let role = "r".parse().expect("a role");
        let inbox = InboxId(1);
        flow.bind(Some(&crate::group::patterns::Outlet {
            role,
            inbox,
            slow: SlowMembers::WaitUnlessStuck,
        }));
        flow
    }

    /// The message acknowledged to the origin, if an acknowledgement is due.
    fn acknowledge(flow: &mut FlowIn) -> Option<u64> {
        flow.take_acknowledgement().map(|ack| ack.upto)
    }

    #[test]
    fn received_messages_are_reported_before_they_are_taken() {
        let mut flow = flow();
        flow.mode = crate::api::mode::Dissemination::Digest.into();
        arrive(&mut flow, 1, 3);
        ready(&mut flow);
        flow.await_taking(1, 3, 8);
        let ack = flow
            .take_acknowledgement()
            .expect("it has more than before");
        assert_eq!((ack.upto, ack.waiting), (0, 3));
        assert_eq!(flow.take_acknowledgement(), None);
        flow.on_taken(3, 8);
        let ack = flow.take_acknowledgement().expect("it was taken");
        assert_eq!((ack.upto, ack.waiting), (3, 0));
    }

    #[test]
    fn untaken_messages_are_not_acknowledged() {
        let mut flow = flow();
        arrive(&mut flow, 1, 2);
        arrive(&mut flow, 3, 4);
        ready(&mut flow);
        flow.await_taking(1, 2, 8);
        flow.await_taking(3, 4, 8);
        flow.on_taken(2, 8);
        flow.close_inbox();
        arrive(&mut flow, 5, 5);
        ready(&mut flow);
        assert_eq!(acknowledge(&mut flow), Some(2));
        assert_eq!(acknowledge(&mut flow), None);
    }

    #[test]
    fn early_deliveries_are_acknowledged_once_the_hole_is_filled() {
        let mut flow = unordered_flow();
        let mut take = |first: u64, last: u64| {
            arrive(&mut flow, first, last);
            assert_eq!(ready(&mut flow), [(first, last, 0)]);
            flow.await_taking(first, last, 8);
            flow.on_taken(last, 8);
            acknowledge(&mut flow)
        };
        assert_eq!(take(2, 3), None);
        assert_eq!(take(4, 11), None);
        assert_eq!(take(12, 12), None);
        assert_eq!(take(1, 1), Some(12));
    }

    pub(super) fn batch(count: u32) -> Batch {
        let mut builder = crate::wire::batch::BatchBuilder::new();
        (0..count).for_each(|_| builder.push(b"x", None));
        builder.take().expect("not empty")
    }

    pub(super) fn arrive(flow: &mut FlowIn, first: u64, last: u64) -> Arrival {
        flow.arrive(
            NOW,
            Span { first, last },
            1,
            Vec::new(),
            batch((last - first + 1) as u32),
            100_000,
        )
    }

    pub(super) fn ready(flow: &mut FlowIn) -> Vec<(u64, u64, u32)> {
        std::iter::from_fn(|| flow.pop_ready(NOW).map(|r| (r.first, r.last, r.skip))).collect()
    }

    #[test]
    fn only_taken_and_forwarded_messages_are_acknowledged() {
        let mut flow = flow();
        flow.mode = crate::api::mode::Dissemination::Eager.into();
        arrive(&mut flow, 1, 2);
        arrive(&mut flow, 3, 4);
        ready(&mut flow);
        flow.await_taking(1, 2, 8);
        flow.await_taking(3, 4, 8);
        flow.await_forward_acks(1, 2, 2);
        flow.await_forward_acks(3, 4, 1);
        flow.on_taken(2, 8);
        assert_eq!(acknowledge(&mut flow), None);
        flow.on_forward_acked(2);
        flow.on_forward_acked(4);
        assert_eq!(acknowledge(&mut flow), None);
        flow.on_forward_acked(2);
        assert_eq!(acknowledge(&mut flow), Some(2));
        flow.on_taken(4, 8);
        assert_eq!(acknowledge(&mut flow), Some(4));
        assert_eq!(acknowledge(&mut flow), None);
    }
}
