//! The sending side of a flow: its destination set, the messages in flight, and each member's progress.

mod acknowledged;
mod ahead;
mod awaited;
pub(crate) mod closing;
pub(crate) mod destination;
pub(crate) mod evict;
pub(crate) mod history;
mod ids;
pub(crate) mod large;
pub(crate) mod own_safety;
pub(crate) mod progress;
mod refused;
pub(crate) mod send;
pub(crate) mod slow;
mod snapshot;
pub(crate) mod stability;
mod stuck;
mod transit;
pub(crate) mod undelivered;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Registration, RoleName, Time};

use crate::api::FlowId;
use crate::api::mode::{Mode, SlowMembers};
use crate::canary::planted;
use crate::due::Due;
use crate::flow::progress::RoundRobin;
use crate::flow::retained::Retained;
use crate::flow::safety::Safety;
use crate::flow::table::FlowTable;
use crate::group::Holder;
use crate::sender::ahead::Excuses;
use crate::sender::awaited::{Answers, Awaited};
use crate::sender::closing::Closing;
use crate::sender::history::History;
use crate::sender::ids::FlowIds;
use crate::sender::large::{EvictionNotices, Outgoing};
use crate::sender::progress::{LostMember, Members, Progress, State};
use crate::sender::refused::Refused;
use crate::sender::slow::Eviction;
use crate::sender::stability::Advertised;
use crate::sender::stuck::Stuck;
use crate::wire::FlowKey;
use crate::wire::batch::Batch;
use crate::wire::dest_set::DestSet;

/// The state of all flows that this node sends.
#[derive(Debug, Default)]
pub(crate) struct Sender {
    pub(crate) flows: FlowTable<FlowOut>,
    by_role: BTreeMap<(RoleName, Mode, SlowMembers), FlowId>,
    ids: FlowIds,
    pub(crate) closing: Closing,
    pub(crate) stuck: Stuck,
    awaited: Awaited,
    /// How often any flow was used.
    uses: u64,
    refused: Refused,
    /// Deadlines at which a flow may have to send its final stability watermark to its members.
    pub(crate) watermark_timers: Due<FlowId>,
    /// Deadlines at which a flow may have to evict slow members.
    pub(crate) eviction_timers: Due<FlowId>,
    /// The number of the most recent large payload.
    last_large: u32,
    pub(crate) eviction_notices: EvictionNotices,
}

/// A flow of which this node is the origin.
#[derive(Debug)]
pub(crate) struct FlowOut {
    pub(crate) id: FlowId,
    pub(crate) role: RoleName,
    pub(crate) mode: Mode,
    /// The sequence number of the next message.
    next: u64,
    /// The current incarnation of this node.
    epoch: Epoch,
    /// The incarnation in which message 1 was, or will be, sent.
    pub(crate) first_epoch: Epoch,
    /// The first message of the current incarnation.
    first: u64,
    version: u32,
    members: Members,
    /// The encoded `DestSet` frame of the current version, cached on first use.
    announcement: Option<Bytes>,
    /// The current destination set, cached on first use.
    set: Option<Arc<DestSet>>,
    /// The batches that some member has not acknowledged.
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// The bytes of all batches that were ever in flight. The count wraps around.
    sent_bytes: usize,
    /// The size of the batch that asked for room last.
    next_batch_bytes: usize,
    /// The backlogs that do not count against the window, and against the limit on large payloads.
    excused_bytes: Excuses,
    excused_larges: Excuses,
    /// Every member that does not lag has acknowledged all messages up to here, or was given up.
    settled: u64,
    /// Like `settled`, but lagging members count too.
    taken: u64,
    /// Tracks which members hold which messages, if the flow is k-safe.
    pub(crate) safety: Option<Box<OwnSafety>>,
    /// All messages up to here are held by as many members as the mode requires, and the program has been told so.
    safe_upto: u64,
    /// Each message up to here is known to be held by some member other than this node, or was lost together with its whole destination set.
    arrived: u64,
    /// Whether some member holds messages after `arrived`, beyond a message that no member is known to hold.
    ahead: bool,
    /// In causal order, the flows that batches may depend on.
    /// Each has its index in the destination set and the position that the last batch named as its dependency.
    sources: BTreeMap<FlowKey, destination::Source>,
    /// What the members were last told about the stability watermark.
    advertised: Advertised,
    /// Batches retained for members that did not get them directly, if the dissemination sends to only some members.
    pub(crate) retained: Retained,
    /// Selects the members that get the next digest.
    pub(crate) digest_targets: RoundRobin,
    /// The value of `Sender::uses` when the flow was last used.
    used: u64,
    /// Since when the flow is open only because it owes a report.
    owing_since: Option<Time>,
    /// Until when its sends count as noted for the members that are absent.
    pub(crate) noted_until: Time,
    /// The policy for slow members, and its timers.
    eviction: Eviction,
    answers: Answers,
    /// The holders without which the flow was opened, because they had too many unread flows.
    pub(crate) passed_over: Vec<Holder>,
    /// Recent messages, kept for replay to members that join later.
    history: History,
    /// The last message that was delivered to this node itself, or reported to it as missed.
    pub(crate) delivered_own: u64,
    /// The state of the large payload, if this flow carries the chunks of one.
    pub(crate) large: Option<Outgoing>,
}

/// A batch that some member has not acknowledged.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    last: u64,
    bytes: usize,
    /// The value of `FlowOut::sent_bytes` before this batch.
    offset: usize,
}

/// The k-safety state of one of this node's flows: which members hold which messages, and the batches that await local delivery.
#[derive(Debug)]
pub(crate) struct OwnSafety {
    pub(crate) safety: Safety,
    waiting: VecDeque<OwnBatch>,
    /// The batches that were delivered locally and that the program has not taken: first message, last message, and the registration that received them.
    untaken: VecDeque<(u64, u64, Registration)>,
}

/// A batch that this node sent to itself, with the registration to which it was addressed.
#[derive(Debug)]
pub(crate) struct OwnBatch {
    first: u64,
    last: u64,
    registration: Registration,
    batch: Batch,
}

impl FlowOut {
    pub(crate) fn new(id: FlowId, role: RoleName, mode: Mode, me: NodeId, epoch: Epoch) -> Self {
        let own = |()| OwnSafety {
            safety: Safety::new(mode.k_safe, me, me, 1),
            waiting: VecDeque::new(),
            untaken: VecDeque::new(),
        };
        FlowOut {
            id,
            role,
            mode,
            next: 1,
            epoch,
            first_epoch: epoch,
            first: 1,
            version: 0,
            members: Members::default(),
            announcement: None,
            set: None,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            sent_bytes: 0,
            next_batch_bytes: 0,
            excused_bytes: Excuses::default(),
            excused_larges: Excuses::default(),
            settled: 0,
            taken: 0,
            safety: (mode.k_safe > 1).then_some(()).map(own).map(Box::new),
            safe_upto: 0,
            arrived: 0,
            ahead: false,
            sources: BTreeMap::new(),
            advertised: Advertised::default(),
            retained: Retained::default(),
            digest_targets: RoundRobin::default(),
            used: 0,
            owing_since: None,
            noted_until: Time::ZERO,
            eviction: Eviction::default(),
            answers: Answers::default(),
            passed_over: Vec::new(),
            history: History::default(),
            delivered_own: 0,
            large: None,
        }
    }

    /// Updates the destination set to `holders`.
    /// Returns the members that left the set with unacknowledged messages.
    fn set_holders(&mut self, holders: &[Holder]) -> Vec<LostMember> {
        self.retain_passed_over(|holder| holders.contains(holder));
        let forgotten = self.forget_evicted(holders);
        let holders = holders.iter().filter(|holder| !self.is_evicted(holder));
        let mut holders = Vec::from_iter(holders.copied());
        holders.sort_unstable();
        let is_same = self.members.active().map(|(holder, _)| holder).eq(&holders);
        if forgotten.is_none() && is_same {
            return Vec::new();
        }
        self.on_set_changed();
        let mut lost = forgotten.unwrap_or_default();
        let leaves = |holder: &Holder, member: &Progress| {
            member.is_active() && holders.binary_search(holder).is_err()
        };
        let left = self.members.remove_if(leaves);
        for holder in &holders {
            if !self.members.get(holder).is_some_and(Progress::is_active) {
                let member = self.begin_member(holder);
                // A registration that is back while it was leaving sends no final acknowledgement.
                let before = self.members.insert(*holder, member);
                lost.extend(before.and_then(|before| before.lost_by_leaving(holder.node)));
            }
        }
        let members = &self.members;
        self.retained
            .retain_sent(|node| members.active_of(node).is_some());
        let upto = self.next - 1;
        // A member that leaves in the middle of a large payload misses the rest, even if it has acknowledged every chunk so far.
        let begun = self.is_unfinished_large();
        for (holder, mut member) in left {
            let node = holder.node;
            let after = member.acked_live();
            if after < upto || begun {
                lost.push(LostMember { node, after, upto });
            }
            if member.acked < upto || begun || !member.undelivered.is_empty() {
                member.note_undelivered(self.epoch, upto);
                self.members.add_former(holder, member);
            }
        }
        self.members.trim_former();
        lost
    }

    /// Creates the state for a holder that joins the destination set or returns to it.
    fn begin_member(&mut self, holder: &Holder) -> Progress {
        let mut member = Progress::new(self.next);
        match self.members.take_former(holder) {
            Some(former) => {
                member.claims_from = former.claims_from;
                member.undelivered = former.undelivered;
            }
            None => self.note_newcomer(holder.node),
        }
        member.start = self.next;
        if planted!(StartOneLate) {
            member.start += 1;
        }
        member
    }

    /// Whether this flow carries a large payload that has not ended.
    fn is_unfinished_large(&self) -> bool {
        self.large.as_ref().is_some_and(|large| !large.ended)
    }

    /// Whether this flow carries a large payload that does not count against its parent's limit.
    fn is_set_aside(&self) -> bool {
        self.large.as_ref().is_some_and(|large| large.is_set_aside)
    }

    /// Removes a member from the destination set; returns whether it was in it.
    fn remove_member(&mut self, node: NodeId, epoch: Epoch, registration: Registration) -> bool {
        if !self.has_member(node, epoch, registration) {
            return false;
        }
        self.members.remove(&Holder {
            node,
            epoch,
            registration,
        });
        self.on_set_changed();
        true
    }

    /// The version of the current destination set.
    pub(crate) fn version(&self) -> u32 {
        self.version
    }

    fn on_set_changed(&mut self) {
        self.version += 1;
        self.announcement = None;
        self.set = None;
    }

    /// Whether the destination set contains this registration.
    fn has_member(&self, node: NodeId, epoch: Epoch, registration: Registration) -> bool {
        let member = self.members.get(&Holder {
            node,
            epoch,
            registration,
        });
        member.is_some_and(Progress::is_active)
    }

    /// Restarts the flow in another incarnation of this node, and gives up the messages in flight.
    /// Returns the members that had not acknowledged them.
    fn renew(&mut self, me: NodeId, own_epoch: Epoch) -> Vec<LostMember> {
        let upto = self.next - 1;
        self.first = self.next;
        let former = std::mem::replace(&mut self.epoch, own_epoch);
        self.on_set_changed();
        self.in_flight.clear();
        self.in_flight_bytes = 0;
        self.retained = Retained::default();
        self.digest_targets = RoundRobin::default();
        self.history = History::default();
        let mut lost = self.end_leaving(None);
        let begun = self.is_unfinished_large();
        self.eviction.reset();
        for (mut holder, mut member) in self.members.remove_if(|_, _| true) {
            let node = holder.node;
            let after = member.acked_live();
            if node == me {
                holder.epoch = own_epoch;
            }
            // The loss at an evicted member was reported when it was evicted.
            let is_reported = matches!(member.state, State::Evicted { .. });
            if (after < upto || begun) && !is_reported {
                lost.push(LostMember { node, after, upto });
            }
            member.note_undelivered(former, upto);
            member.state = State::Active;
            member.start = self.next;
            member.claims_from = self.next;
            member.replayed = 0;
            member.acked = upto;
            self.members.insert(holder, member);
        }
        lost
    }

    /// Assigns sequence numbers to `count` messages and counts their bytes as in flight; returns the first number.
    pub(crate) fn push(&mut self, count: u32, bytes: usize) -> u64 {
        let first = self.next;
        self.next = first + u64::from(count);
        if self.members.active().next().is_some() {
            self.in_flight.push_back(InFlight {
                last: self.next - 1,
                bytes,
                offset: self.sent_bytes,
            });
            self.sent_bytes = self.sent_bytes.wrapping_add(bytes);
            self.in_flight_bytes += bytes;
        }
        first
    }

    /// The member with the lowest acknowledgement, among those that have messages in flight.
    pub(crate) fn slowest(&self) -> Option<NodeId> {
        let InFlight { last, .. } = self.in_flight.back()?;
        let behind = self.members.active().filter(|(_, m)| m.acked < *last);
        let slowest = behind.min_by_key(|(_, member)| member.acked);
        slowest.map(|(holder, _)| holder.node)
    }

    /// Whether the window has room.
    pub(crate) fn has_room(&self, window_bytes: usize) -> bool {
        self.in_flight_bytes < window_bytes
    }

    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    /// Records that a member has taken all messages up to `upto`; returns whether its acknowledgement advanced.
    pub(crate) fn acknowledge(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        registration: Registration,
        upto: u64,
    ) -> bool {
        // A member cannot have taken messages that were not sent.
        let upto = upto.min(self.next - 1);
        let member = self.members.get_mut(&Holder {
            node,
            epoch,
            registration,
        });
        let Some(member) = member.filter(|m| !matches!(m.state, State::Evicted { .. })) else {
            return false;
        };
        let advanced = upto > member.acked;
        member.acked = member.acked.max(upto);
        if upto >= member.start {
            member.undelivered.clear();
        }
        advanced
    }

    /// Extends an acknowledgement of the last chunk of an ended large payload to cover its `End` note.
    fn extend_ack_to_end(&self, upto: u64) -> u64 {
        let ended = self.large.as_ref().is_some_and(|large| large.ended);
        if ended && upto.checked_add(2) == Some(self.next) {
            upto + 1
        } else {
            upto
        }
    }

    /// Frees the part of the window that every member has acknowledged.
    /// Returns the position that all members have reached, lagging ones included, if it advanced.
    pub(crate) fn settle(&mut self) -> Option<u64> {
        let last = self.next - 1;
        let members = self.members.iter().map(|(_, member)| member);
        let acked = members
            .filter(|member| member.holds_window())
            .map(|member| member.acked);
        let stability = acked.min().unwrap_or(last);
        while let Some(&InFlight {
            last: upto, bytes, ..
        }) = self.in_flight.front()
            && upto <= stability
        {
            self.in_flight.pop_front();
            self.in_flight_bytes -= bytes;
        }
        self.settled = self.settled.max(stability);
        self.release_retained();
        let taken = self.members.lagging().map(|(_, member)| member.acked);
        let taken = taken.min().map_or(stability, |acked| acked.min(stability));
        (taken > self.taken).then(|| {
            self.taken = taken;
            taken
        })
    }

    /// Marks the first delivery to a member; returns `None` on later calls.
    /// Returns the first message addressed to the member, and how many messages from there on are replayed.
    pub(crate) fn mark_first_delivery(&mut self, node: NodeId) -> Option<(u64, u64)> {
        // The first delivery may come after the member was evicted.
        let (_, member) = self.members.of_mut(node)?;
        let begins = !std::mem::replace(&mut member.begun, true);
        begins.then_some((member.start, member.replayed))
    }

    /// The last message that was delivered or reported to this node itself, if it is a member.
    pub(crate) fn handed_to_own_inbox(&self, me: NodeId) -> Option<u64> {
        let (_, member) = self.members.of(me)?;
        let has_begun = member.begun || self.delivered_own >= member.start;
        Some(if has_begun { self.delivered_own } else { 0 })
    }

    /// Whether this node's own programs have not taken all that was delivered to them.
    pub(crate) fn has_untaken(&self, me: NodeId) -> bool {
        let member = self.members.of(me);
        member.is_some_and(|(_, member)| member.acked < self.delivered_own)
    }

    /// The current members, as node and epoch.
    pub(crate) fn members(&self) -> impl Iterator<Item = (NodeId, Epoch)> + '_ {
        self.members
            .active()
            .map(|(holder, _)| (holder.node, holder.epoch))
    }

    /// The members with unacknowledged messages, as node, epoch, and the first message addressed to the member.
    pub(crate) fn behind(&self) -> impl Iterator<Item = (NodeId, Epoch, u64)> + '_ {
        let last = self.next - 1;
        let behind = self.members.active().filter(move |(_, m)| m.acked < last);
        behind.map(|(holder, member)| (holder.node, holder.epoch, member.start))
    }

    /// The members that must be told of undelivered ranges from an earlier incarnation of this node.
    fn members_with_undelivered(&self) -> Vec<(NodeId, Epoch)> {
        let members = self
            .members
            .active()
            .filter(|(_, m)| !m.undelivered.is_empty());
        members
            .map(|(holder, _)| (holder.node, holder.epoch))
            .collect()
    }

    /// The cumulative acknowledgement of a member, or `u64::MAX` if the node is not a member.
    ///
    /// An evicted member keeps its position: it still gets the messages in flight, and no other node may have them.
    /// The exception is a large payload, of which an evicted member needs nothing more.
    fn acknowledged_by(&self, node: NodeId) -> u64 {
        let member = self.members.of(node).map(|(_, member)| member);
        let member = member.filter(|member| member.is_active() || !self.id.is_large());
        member.map_or(u64::MAX, |member| member.acked)
    }

    /// The sequence number of the next message.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// The incarnation of this node to which the next message belongs.
    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The number of members.
    pub(crate) fn member_count(&self) -> usize {
        self.members.active().count()
    }

    /// Whether any message up to `upto` is addressed to this incarnation of a node.
    pub(crate) fn is_addressed_to(&self, node: NodeId, epoch: Epoch, upto: u64) -> bool {
        let member = self.members.of(node);
        member.is_some_and(|(holder, member)| holder.epoch == epoch && member.start <= upto)
    }

    /// The registration of a member.
    pub(crate) fn registration_of(&self, node: NodeId) -> Option<Registration> {
        self.members
            .active_of(node)
            .map(|(holder, _)| holder.registration)
    }

    /// The registration of a member, even an evicted one: messages sent before the eviction are still addressed to it.
    fn any_registration_of(&self, node: NodeId) -> Option<Registration> {
        self.members.of(node).map(|(holder, _)| holder.registration)
    }

    /// Every member that does not lag has acknowledged all messages up to here.
    pub(crate) fn settled(&self) -> u64 {
        self.settled
    }

    /// Whether nothing is in flight, no member lags, and no final acknowledgement is awaited.
    pub(crate) fn is_settled(&self) -> bool {
        let is_awaited =
            |(_, m): (_, &Progress)| m.is_lagging() || m.is_leaving() && m.holds_window();
        self.in_flight.is_empty() && !self.members.iter().any(is_awaited)
    }

    /// Whether the destination set is empty and no final acknowledgement is awaited.
    fn has_no_receivers(&self) -> bool {
        let counts = |(_, m): (_, &Progress)| m.is_active() || m.is_leaving() && m.holds_window();
        !self.members.iter().any(counts)
    }
}

impl Sender {
    /// A sender whose first flow has the id after `flows_before`.
    pub(crate) fn new(flows_before: u64) -> Self {
        Sender {
            ids: FlowIds::after(flows_before),
            ..Sender::default()
        }
    }

    /// The number of the flow of the large payload that was sent last.
    pub(crate) fn last_large_flow(&self) -> u32 {
        FlowId::large(self.last_large).map_or(u32::MAX, |flow| flow.0)
    }
}

#[cfg(test)]
mod tests {
    use rolecast_membership::Time;

    use super::*;
    use crate::api::mode::Dissemination;
    use crate::api::mode::SlowMembers;
    use crate::sender::progress::FORMER_MAX;
    use crate::wire::dest_set::Undelivered;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn holder(number: u8) -> Holder {
        Holder {
            node: node(number),
            epoch: Epoch(1),
            registration: Registration(1),
        }
    }

    fn progress(flow: &FlowOut, node: NodeId) -> &Progress {
        flow.members.of(node).expect("it is a member").1
    }

    #[test]
    fn a_registration_that_returns_while_it_is_leaving_is_reported_with_what_it_missed() {
        let mut flow = flow(&[holder(1)]);
        flow.push(10, 100);
        let lost = flow.set_holders(&[]);
        assert!(flow.await_final_ack(Time::ZERO, &lost[0], Some(Epoch(1))));
        assert_eq!(flow.settle(), None);
        assert_eq!(flow.set_holders(&[holder(1)]), lost);
        assert!(!flow.await_final_ack(Time::ZERO, &lost[0], Some(Epoch(1))));
    }

    fn flow(holders: &[Holder]) -> FlowOut {
        let role = "r".parse().expect("a role");
        let mode = Dissemination::Eager.into();
        let mut flow = FlowOut::new(FlowId(1), role, mode, node(9), Epoch(1));
        flow.set_holders(holders);
        flow
    }

    #[test]
    fn a_zero_eviction_delay_still_lets_time_pass() {
        let mut flow = flow(&[holder(1)]);
        flow.set_slow_policy(SlowMembers::Evict {
            after: std::time::Duration::ZERO,
        });
        let now = Time::ZERO;
        assert!(
            flow.start_eviction_timer(now) > Some(now)
                && flow.start_large_eviction_timer(now) > Some(now)
        );
    }

    #[test]
    fn the_slowest_member_holds_the_window() {
        let mut flow = flow(&[holder(1), holder(2)]);
        assert_eq!(flow.push(10, 100), 1);
        assert!(!flow.has_room(100));
        assert!(flow.acknowledge(node(1), Epoch(1), Registration(1), 10));
        assert_eq!(flow.settle(), None);
        assert!(flow.acknowledge(node(2), Epoch(1), Registration(1), 10));
        assert_eq!(flow.settle(), Some(10));
        assert!(flow.has_room(100) && flow.is_settled());
    }

    #[test]
    fn the_oldest_former_members_are_forgotten_first() {
        let mut flow = flow(&[]);
        let one = |number: u32| {
            let mut id = [0; 32];
            // The member that leaves last has the lowest id.
            id[..4].copy_from_slice(&(!number).to_be_bytes());
            Holder {
                node: NodeId::from_bytes(id),
                ..holder(0)
            }
        };
        let last = u32::try_from(FORMER_MAX).expect("few");
        for number in 0..=last {
            flow.set_holders(&[one(number)]);
            flow.push(1, 100);
        }
        flow.set_holders(&[]);
        let remembered = (0..=last).filter_map(|number| flow.members.former(one(number).node));
        assert_eq!(remembered.count(), FORMER_MAX);
        flow.set_holders(&[one(0), one(last)]);
        let undelivered = |number| progress(&flow, one(number).node).undelivered.len();
        assert_eq!([undelivered(0), undelivered(last)], [0, 1]);
    }

    #[test]
    fn a_flow_is_not_settled_while_a_member_lags() {
        let mut flow = flow(&[holder(1)]);
        flow.set_slow_policy(crate::api::mode::SlowMembers::KeepLast);
        flow.push(1, 100);
        flow.evict(node(1));
        flow.settle();
        assert!(flow.has_room(1) && !flow.is_settled());
        flow.readmit_lagging(node(1));
        assert!(flow.is_settled());
    }

    #[test]
    fn a_member_that_goes_is_reported_with_what_it_misses() {
        let mut flow = flow(&[holder(1), holder(2)]);
        flow.push(10, 100);
        flow.acknowledge(node(1), Epoch(1), Registration(1), 10);
        flow.acknowledge(node(2), Epoch(1), Registration(1), 4);
        let lost = flow.set_holders(&[holder(1)]);
        assert_eq!(
            lost,
            [LostMember {
                node: node(2),
                after: 4,
                upto: 10
            }]
        );
        assert_eq!(flow.settle(), Some(10));
    }

    #[test]
    fn a_member_that_comes_back_in_the_same_incarnation_hears_of_what_it_missed() {
        let mut flow = flow(&[holder(1), holder(2)]);
        flow.push(10, 100);
        flow.acknowledge(node(2), Epoch(1), Registration(1), 4);
        flow.set_holders(&[]);
        flow.renew(node(9), Epoch(2));
        flow.push(1, 10);
        let later = Holder {
            registration: Registration(2),
            ..holder(1)
        };
        flow.set_holders(&[later, holder(2)]);
        let undelivered = |flow: &FlowOut, number| {
            let member = progress(flow, node(number));
            (member.undelivered.clone(), member.start)
        };
        let first_incarnation = Undelivered {
            epoch: Epoch(1),
            first: 5,
            last: 10,
        };
        assert_eq!(
            undelivered(&flow, 1),
            (vec![], 12),
            "another registration has no undelivered range"
        );
        assert_eq!(undelivered(&flow, 2), (vec![first_incarnation], 12));

        // An incarnation that sent nothing to the member adds no undelivered range.
        flow.renew(node(9), Epoch(3));
        flow.push(2, 20);
        flow.renew(node(9), Epoch(4));
        let third_incarnation = Undelivered {
            epoch: Epoch(3),
            first: 12,
            last: 13,
        };
        assert_eq!(
            undelivered(&flow, 2),
            (vec![first_incarnation, third_incarnation], 14)
        );
        flow.push(1, 10);
        flow.acknowledge(node(2), Epoch(1), Registration(1), 14);
        assert_eq!(undelivered(&flow, 2), (vec![], 14));
    }

    #[test]
    fn replayed_messages_are_not_reported_as_lost() {
        let mut flow = flow(&[holder(1)]);
        let batch = Batch::single(Bytes::from_static(b"x"), None);
        for _ in 0..3 {
            let first = flow.push(1, 10);
            flow.remember(first, &batch, 10_000);
        }
        flow.set_holders(&[holder(1), holder(2), holder(3)]);
        assert_eq!(flow.take_newcomers(), [node(2), node(3)]);
        for number in [2, 3] {
            let (_, runs) = flow.replay(node(number), 2, 10_000).expect("they are kept");
            assert_eq!((runs.len(), progress(&flow, node(number)).start), (2, 2));
        }
        assert!(flow.set_holders(&[holder(1), holder(2)]).is_empty());
        flow.push(1, 10);
        let lost = LostMember {
            node: node(2),
            after: 3,
            upto: 4,
        };
        assert_eq!(flow.set_holders(&[holder(1)]), [lost]);
        flow.renew(node(9), Epoch(2));
        flow.set_holders(&[holder(1), holder(2), holder(3)]);
        let undelivered = |number| {
            let undelivered = progress(&flow, node(number)).undelivered.iter();
            undelivered
                .map(|undelivered| (undelivered.first, undelivered.last))
                .collect::<Vec<_>>()
        };
        assert_eq!((undelivered(2), undelivered(3)), (vec![(4, 4)], vec![]));
    }

    #[test]
    fn acknowledgements_of_other_incarnations_and_of_the_future_do_not_count() {
        let mut flow = flow(&[holder(1)]);
        flow.push(3, 30);
        assert!(!flow.acknowledge(node(1), Epoch(2), Registration(1), 3));
        assert!(!flow.acknowledge(node(1), Epoch(1), Registration(2), 3));
        assert!(!flow.acknowledge(node(2), Epoch(1), Registration(1), 3));
        assert!(flow.acknowledge(node(1), Epoch(1), Registration(1), u64::MAX));
        assert_eq!(flow.settle(), Some(3));
        assert_eq!(flow.push(1, 10), 4);
        assert_eq!(flow.settle(), None);
    }

    #[test]
    fn a_late_member_need_not_acknowledge_earlier_messages() {
        let mut flow = flow(&[holder(1)]);
        flow.push(5, 50);
        flow.acknowledge(node(1), Epoch(1), Registration(1), 5);
        flow.set_holders(&[holder(1), holder(2)]);
        assert_eq!(flow.settle(), Some(5));
    }
}
