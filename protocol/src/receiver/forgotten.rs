//! What a receiver remembers of origins whose incarnations have ended for good.
//!
//! `Forgotten` identifies those incarnations, so that their frames are rejected, and keeps the last watermark of each flow.
//! It also keeps which flows each origin has closed, whether that origin is alive or not.
//!
//! `Unaware` tracks members that may not know of messages addressed to them, because they were declared down and the origin is dead.
//! A member that received those messages notifies them as soon as it learns that they are alive.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::{self, FlowId};
use crate::flow::dissemination::ROUND_MAX;
use crate::group::patterns::Outlet;
use crate::receiver::dest_sets::Addressee;
use crate::vec_map::VecMap;
use crate::wire::FlowKey;
use crate::wire::closed::ClosedFlows;

/// The incarnations of origins whose flows were forgotten.
#[derive(Debug, Default)]
pub(crate) struct Forgotten {
    /// Members that have yet to be told which messages were addressed to them.
    pub(crate) unaware: Unaware,
    /// This node's registrations that a forgotten flow addressed, according to a member that is about to report the flow's last message.
    addressed: BTreeMap<FlowKey, Addressed>,
    by_node: BTreeMap<NodeId, Origin>,
    /// The nodes in `by_node`, in order of insertion.
    order: VecDeque<NodeId>,
    /// The nodes that have watermarks, by the number of their latest one.
    by_age: BTreeMap<u64, NodeId>,
    /// How many watermarks were ever inserted, and how many there are.
    inserted: u64,
    watermarks: usize,
}

/// A registration of a role to which messages of a forgotten flow were addressed.
#[derive(Clone, Debug)]
pub(crate) struct Addressed {
    pub(crate) inbox: Outlet,
    pub(crate) registration: Registration,
    /// The first message addressed to the registration.
    pub(crate) start: u64,
}

#[derive(Debug, Default)]
struct Origin {
    /// Incarnations before this epoch have ended.
    ended_before: Epoch,
    /// For each flow: its latest epoch, its watermark in that epoch, and the registration to which the watermark belongs.
    watermarks: BTreeMap<FlowId, (Epoch, u64, Registration)>,
    /// The latest epoch of which a watermark had to make room.
    evicted_upto: Option<Epoch>,
    /// Its key in `Forgotten::by_age`.
    age: u64,
    /// The flows that its latest incarnations have closed.
    closed: VecMap<Epoch, ClosedFlows>,
}

impl Forgotten {
    /// Marks a flow as forgotten, keeping only its watermark.
    pub(crate) fn insert(&mut self, key: FlowKey, watermark: u64, registration: Registration) {
        self.inserted += 1;
        let age = self.inserted;
        let origin = self.origin_mut(key.origin);
        origin.end(key.epoch);
        let count_before = origin.watermarks.len();
        let known = origin.watermarks.entry(key.flow).or_default();
        *known = (key.epoch, watermark, registration).max(*known);
        origin.make_room(key.epoch);
        let count = origin.watermarks.len();
        let age_before = std::mem::replace(&mut origin.age, age);
        self.by_age.remove(&age_before);
        self.by_age.insert(age, key.origin);
        self.watermarks = self.watermarks + count - count_before;
        while self.watermarks > WATERMARKS_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.drop_watermarks(oldest);
        }
    }

    fn drop_watermarks(&mut self, node: NodeId) {
        if let Some(origin) = self.by_node.get_mut(&node) {
            let dropped = std::mem::take(&mut origin.watermarks);
            let latest = dropped.values().map(|&(epoch, ..)| epoch).max();
            origin.evicted_upto = origin.evicted_upto.max(latest);
            self.watermarks -= dropped.len();
            self.by_age.remove(&origin.age);
        }
    }

    /// Marks an incarnation, and all earlier ones, as ended.
    pub(crate) fn insert_incarnation(&mut self, node: NodeId, epoch: Epoch) {
        self.origin_mut(node).end(epoch);
    }

    /// Marks an incarnation as alive again: it was only unreachable for longer than its flows were kept.
    pub(crate) fn revive(&mut self, node: NodeId, epoch: Epoch) {
        if let Some(origin) = self.by_node.get_mut(&node) {
            origin.ended_before = origin.ended_before.min(epoch);
        }
    }

    pub(super) fn on_closed(&mut self, by: api::Origin, closed: ClosedFlows) {
        let known = &mut self.origin_mut(by.node).closed;
        known.insert(by.epoch, closed);
        let too_old = known.iter().nth_back(CLOSING_INCARNATIONS_MAX);
        if let Some((&epoch, _)) = too_old {
            known.remove(&epoch);
        }
    }

    pub(super) fn closed_by(&self, origin: api::Origin) -> Option<&ClosedFlows> {
        self.by_node.get(&origin.node)?.closed.get(&origin.epoch)
    }

    fn origin_mut(&mut self, node: NodeId) -> &mut Origin {
        if !self.by_node.contains_key(&node) {
            if self.order.len() == ORIGINS_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.drop_watermarks(oldest);
                self.by_node.remove(&oldest);
            }
            self.order.push_back(node);
        }
        self.by_node.entry(node).or_default()
    }

    /// Whether the flow belongs to an incarnation that has ended for good.
    pub(crate) fn contains(&self, key: FlowKey) -> bool {
        self.by_node
            .get(&key.origin)
            .is_some_and(|origin| key.epoch < origin.ended_before)
    }

    /// Records a registration that a forgotten flow addressed, according to another member.
    pub(super) fn on_addressed(&mut self, key: FlowKey, addressed: Addressed) {
        self.addressed.insert(key, addressed);
        if self.addressed.len() > ADDRESSED_MAX {
            self.addressed.pop_first();
        }
    }

    /// Handles another member's report that messages up to `upto` of a forgotten flow exist.
    /// Returns the registration that they addressed, and the first message that was neither delivered nor reported to it.
    pub(super) fn take_missed(&mut self, key: FlowKey, upto: u64) -> Option<(Addressed, u64)> {
        let addressed = self.addressed.remove(&key)?;
        let origin = self.by_node.get(&key.origin)?;
        let reported = match origin.watermarks.get(&key.flow) {
            Some(&(epoch, watermark, _)) if epoch == key.epoch => watermark,
            // No message of this flow ever arrived here.
            None if origin.evicted_upto < Some(key.epoch) => 0,
            // The flow's watermark is not known any more.
            _ => return None,
        };
        let first = addressed.start.max(reported + 1);
        if first > upto {
            return None;
        }
        self.insert(key, upto, addressed.registration);
        Some((addressed, first))
    }

    /// The watermark of a forgotten flow, if it belongs to epoch `born` or a later one; otherwise 0.
    pub(crate) fn watermark(&self, node: NodeId, flow: FlowId, born: Epoch) -> u64 {
        let origin = self.by_node.get(&node);
        match origin.and_then(|origin| origin.watermarks.get(&flow)) {
            Some(&(epoch, watermark, _)) if epoch >= born => watermark,
            _ => 0,
        }
    }

    /// The last message of a forgotten flow that was delivered to this registration or reported to it as lost.
    pub(super) fn reported_upto(&self, key: FlowKey, registration: Registration) -> u64 {
        let origin = self.by_node.get(&key.origin);
        match origin.and_then(|origin| origin.watermarks.get(&key.flow)) {
            Some(&(epoch, watermark, of)) if (epoch, of) == (key.epoch, registration) => watermark,
            _ => 0,
        }
    }

    /// Whether this registration was given any of the flow in a forgotten incarnation from `born` on.
    pub(super) fn was_delivered(
        &self,
        latest: FlowKey,
        born: Epoch,
        registration: Registration,
    ) -> bool {
        let origin = self.by_node.get(&latest.origin);
        let known = origin.and_then(|origin| origin.watermarks.get(&latest.flow));
        known.is_some_and(|&(epoch, watermark, of)| {
            epoch >= born && watermark > 0 && of == registration
        })
    }
}

impl Origin {
    /// Keeps the watermarks within their limit. Those of earlier epochs go first, since a restarted origin numbers its flows from 1.
    fn make_room(&mut self, latest: Epoch) {
        if self.watermarks.len() > FLOWS_MAX && self.evicted_upto < Some(latest) {
            self.watermarks.retain(|_, &mut (epoch, ..)| {
                if epoch < latest {
                    self.evicted_upto = self.evicted_upto.max(Some(epoch));
                }
                epoch >= latest
            });
        }
        while self.watermarks.len() > FLOWS_MAX
            && let Some((_, (epoch, ..))) = self.watermarks.pop_first()
        {
            self.evicted_upto = self.evicted_upto.max(Some(epoch));
        }
    }

    fn end(&mut self, epoch: Epoch) {
        let next = Epoch(epoch.0.saturating_add(1));
        self.ended_before = self.ended_before.max(next);
    }
}

/// The addressees that may not know of messages from dead origins.
#[derive(Debug, Default)]
pub(crate) struct Unaware {
    by_flow: BTreeMap<FlowKey, UnawareOfFlow>,
}

#[derive(Debug)]
struct UnawareOfFlow {
    since: Time,
    /// The members that were alive when the entry was created, and that received the messages too.
    witnesses: Vec<NodeId>,
    members: BTreeMap<(NodeId, Epoch), UnawareMember>,
}

/// The messages that a member may not know of, and whether this node has notified it in its current incarnation.
#[derive(Debug)]
struct UnawareMember {
    addressee: Addressee,
    notified: bool,
}

impl Unaware {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_flow.is_empty()
    }

    /// Records that `addressees` may not know of messages of a dead origin's flow, while `witnesses` do.
    pub(crate) fn note(
        &mut self,
        now: Time,
        key: FlowKey,
        addressees: Vec<Addressee>,
        witnesses: Vec<NodeId>,
    ) {
        if addressees.is_empty() {
            return;
        }
        let of = self.by_flow.entry(key).or_insert_with(|| UnawareOfFlow {
            since: now,
            witnesses,
            members: BTreeMap::new(),
        });
        for addressee in addressees {
            let known = of.members.get(&addressee.incarnation);
            if known.is_none_or(|known| known.addressee.upto < addressee.upto) {
                let notified = false;
                of.members.insert(
                    addressee.incarnation,
                    UnawareMember {
                        addressee,
                        notified,
                    },
                );
            }
        }
        self.bound();
    }

    /// Drops the flows that were recorded first until the limits are met.
    fn bound(&mut self) {
        let mut members: usize = self.by_flow.values().map(|of| of.members.len()).sum();
        let mut bytes: usize = self.by_flow.values().map(UnawareOfFlow::bytes).sum();
        while members > MEMBERS_MAX || bytes > BYTES_MAX {
            let oldest = self.by_flow.iter().min_by_key(|(_, of)| of.since);
            let Some(of) = oldest
                .map(|(&key, _)| key)
                .and_then(|key| self.by_flow.remove(&key))
            else {
                return;
            };
            members -= of.members.len();
            bytes -= of.bytes();
        }
    }

    /// Marks all members as not notified when this node starts another incarnation, since its earlier frames may not have arrived.
    pub(crate) fn reset_notified(&mut self) {
        let flows = self.by_flow.values_mut();
        let members = flows.flat_map(|of| of.members.values_mut());
        members.for_each(|member| member.notified = false);
    }

    /// Marks a member that has come back as not notified, since frames for it may have been dropped while it was away.
    pub(crate) fn reset_notified_of(&mut self, node: NodeId, epoch: Epoch) {
        let flows = self.by_flow.values_mut();
        let members = flows.filter_map(|of| of.members.get_mut(&(node, epoch)));
        members.for_each(|member| member.notified = false);
    }

    /// Takes the members that this node has to notify; `live` returns the epoch in which a node is a member.
    pub(crate) fn take_due(
        &mut self,
        now: Time,
        me: NodeId,
        live: impl Fn(NodeId) -> Option<Epoch>,
    ) -> Vec<(FlowKey, Addressee)> {
        let mut due = Vec::new();
        self.by_flow.retain(|&key, of| {
            // None of the messages are addressed to a later incarnation of the member.
            of.members
                .retain(|&(node, epoch), _| live(node) <= Some(epoch));
            let found = of.take_due(me, &live);
            due.extend(found.into_iter().map(|addressee| (key, addressee)));
            !of.members.is_empty() && now < of.since + KEPT_FOR
        });
        due
    }
}

impl UnawareOfFlow {
    /// The size of the destination sets that this entry keeps.
    fn bytes(&self) -> usize {
        let mut versions: Vec<(u32, usize)> = Vec::new();
        for UnawareMember { addressee, .. } in self.members.values() {
            let known = &addressee.known;
            versions.push((known.set.version, known.len_bytes()));
        }
        versions.sort_unstable();
        versions.dedup();
        versions.into_iter().map(|(_, bytes)| bytes).sum()
    }

    /// Takes the members that have come back and that this witness has to notify.
    /// In a large role, only `ROUND_MAX` witnesses notify each member.
    fn take_due(&mut self, me: NodeId, live: impl Fn(NodeId) -> Option<Epoch>) -> Vec<Addressee> {
        let witnesses = self.witnesses.iter().copied();
        let alive = witnesses.filter(|&node| node != me && live(node).is_some());
        let mut count = 1;
        let mut own = 0;
        for node in alive {
            count += 1;
            own += usize::from(node < me);
        }
        let mut due = Vec::new();
        for (place, (&(node, epoch), member)) in self.members.iter_mut().enumerate() {
            if member.notified || live(node) != Some(epoch) {
                continue;
            }
            member.notified = true;
            let first = place * ROUND_MAX % count;
            if (own + count - first) % count < ROUND_MAX {
                due.push(member.addressee.clone());
            }
        }
        due
    }
}

/// The maximum number of origins that are remembered.
const ORIGINS_MAX: usize = 16_384;
/// The maximum number of incarnations of one origin whose closed flows are remembered.
const CLOSING_INCARNATIONS_MAX: usize = 4;
/// The maximum number of entries in `Forgotten::addressed`.
const ADDRESSED_MAX: usize = 1_024;
/// The maximum number of flows that are remembered for one origin.
const FLOWS_MAX: usize = 4_096;
/// The maximum number of flows that are remembered for all origins, which take about 8 MB.
const WATERMARKS_MAX: usize = 131_072;
/// The maximum number of members that are remembered, over all flows.
const MEMBERS_MAX: usize = 4_096;
/// The maximum size of the destination sets that name those members.
const BYTES_MAX: usize = 16 << 20;
/// After this time an unreachable member is not expected back.
const KEPT_FOR: Duration = Duration::from_secs(3_600);

#[cfg(test)]
mod forgotten_tests {
    use super::*;

    #[test]
    fn unreported_messages_of_a_forgotten_flow_are_reported_once() {
        let key = |flow, epoch| FlowKey {
            origin: NodeId::from_bytes([1; 32]),
            epoch: Epoch(epoch),
            flow: FlowId(flow),
        };
        let mut forgotten = Forgotten::default();
        forgotten.insert(key(1, 2), 7, Registration(3));
        let mut missed = |key, upto| {
            let addressed = Addressed {
                inbox: Outlet {
                    slow: crate::api::mode::SlowMembers::WaitUnlessStuck,
                    role: rolecast_membership::RoleName::everyone(),
                    inbox: crate::api::InboxId(1),
                },
                registration: Registration(3),
                start: 2,
            };
            forgotten.on_addressed(key, addressed);
            let missed = forgotten.take_missed(key, upto);
            assert!(forgotten.take_missed(key, upto).is_none());
            missed.map(|(_, first)| first)
        };
        assert_eq!(missed(key(1, 2), 7), None, "it knows of all");
        assert_eq!(missed(key(1, 2), 9), Some(8));
        assert_eq!(missed(key(1, 2), 9), None);
        assert_eq!(missed(key(2, 2), 4), Some(2), "nothing of it came");
        assert_eq!(
            missed(key(1, 1), 9),
            None,
            "of an incarnation before nothing is known"
        );
    }

    fn key_of(node: u8, epoch: u64, flow: usize) -> FlowKey {
        FlowKey {
            origin: NodeId::from_bytes([node; 32]),
            epoch: Epoch(epoch),
            flow: FlowId(flow.try_into().unwrap()),
        }
    }

    #[test]
    fn the_flows_of_an_earlier_process_make_room_for_those_of_a_later_one() {
        let mut forgotten = Forgotten::default();
        for flow in 10..10 + FLOWS_MAX {
            forgotten.insert(key_of(1, 1, flow), 7, Registration(3));
        }
        forgotten.insert(key_of(1, 2, 1), 9, Registration(3));
        assert_eq!(forgotten.reported_upto(key_of(1, 2, 1), Registration(3)), 9);
        assert_eq!(forgotten.watermarks, 1);
    }

    #[test]
    fn the_origin_that_was_silent_longest_loses_its_watermarks() {
        let mut forgotten = Forgotten::default();
        for node in 1..=100 {
            for flow in 1..=2_000 {
                forgotten.insert(key_of(node, 1, flow), 7, Registration(3));
            }
            forgotten.insert(key_of(1, 1, 1), 7, Registration(3));
        }
        let origins = forgotten.by_node.values();
        let count: usize = origins.map(|origin| origin.watermarks.len()).sum();
        assert!(count == forgotten.watermarks && count <= WATERMARKS_MAX);
        let upto = |node| forgotten.reported_upto(key_of(node, 1, 5), Registration(3));
        assert_eq!([upto(1), upto(2), upto(100)], [7, 0, 7]);
        assert!(forgotten.contains(key_of(2, 1, 5)));
    }

    #[test]
    fn the_node_that_was_forgotten_first_makes_room() {
        let mut forgotten = Forgotten::default();
        let key = |node: u64, epoch| {
            let mut id = [0; 32];
            // Makes the order of the ids differ from the order of insertion.
            id[..8].copy_from_slice(&(!node).to_be_bytes());
            FlowKey {
                origin: NodeId::from_bytes(id),
                epoch: Epoch(epoch),
                flow: FlowId(1),
            }
        };
        for node in 0..=ORIGINS_MAX as u64 {
            forgotten.insert(key(node, 2), 7, Registration(3));
        }
        assert!(!forgotten.contains(key(0, 2)));
        assert!(forgotten.contains(key(1, 2)) && !forgotten.contains(key(1, 3)));
        let reported = |born, registration| {
            forgotten.was_delivered(key(1, 2), Epoch(born), Registration(registration))
        };
        assert_eq!(
            [reported(1, 3), reported(3, 3), reported(1, 4)],
            [true, false, false]
        );
        let upto = |epoch, registration| {
            forgotten.reported_upto(key(1, epoch), Registration(registration))
        };
        assert_eq!([upto(2, 3), upto(1, 3), upto(2, 4)], [7, 0, 0]);
        let watermark =
            |flow, born| forgotten.watermark(key(1, 2).origin, FlowId(flow), Epoch(born));
        assert_eq!(
            [watermark(1, 1), watermark(1, 3), watermark(2, 1)],
            [7, 0, 0]
        );
    }
}

#[cfg(test)]
mod unaware_tests {
    use bytes::Bytes;

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Dissemination;
    use crate::flow::KnownDestSet;
    use crate::wire::dest_set::DestSet;

    const LONG: Duration = Duration::from_secs(600);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn key(flow: u32) -> FlowKey {
        FlowKey {
            origin: node(99),
            epoch: Epoch(1),
            flow: FlowId(flow),
        }
    }

    fn addressee(number: u8, upto: u64) -> Addressee {
        let set = DestSet {
            key: key(1),
            version: 1,
            role: "r".parse().expect("a role"),
            mode: Dissemination::Digest.into(),
            first_epoch: Epoch(1),
            members: Vec::new(),
            evicted: Vec::new(),
            large: None,
            sources: Vec::new(),
        };
        let set = set.into();
        let encoded = Bytes::from_static(b"a set");
        Addressee {
            incarnation: (node(number), Epoch(2)),
            upto,
            known: KnownDestSet { set, encoded },
            is_present: false,
        }
    }

    fn reported(due: &[(FlowKey, Addressee)]) -> Vec<(NodeId, u64)> {
        let reported = due.iter().map(|(_, one)| (one.incarnation.0, one.upto));
        reported.collect()
    }

    #[test]
    fn a_returning_member_is_notified_once_per_own_incarnation() {
        let mut unaware = Unaware::default();
        let members = || vec![addressee(1, 5), addressee(2, 7), addressee(3, 7)];
        unaware.note(Time::ZERO, key(1), members(), Vec::new());
        let due = |unaware: &mut Unaware, incarnations: &[(u8, u64)]| {
            let live = |id| {
                let mut incarnations = incarnations.iter();
                let incarnation = incarnations.find(|(number, _)| node(*number) == id)?;
                Some(Epoch(incarnation.1))
            };
            reported(&unaware.take_due(Time::ZERO + LONG, node(50), live))
        };
        assert_eq!(due(&mut unaware, &[]), []);
        assert_eq!(due(&mut unaware, &[(1, 2), (2, 3)]), [(node(1), 5)]);
        assert_eq!(
            due(&mut unaware, &[(1, 2), (2, 2)]),
            [],
            "2 had another incarnation"
        );
        unaware.reset_notified();
        assert_eq!(due(&mut unaware, &[(1, 2)]), [(node(1), 5)]);
        let more = vec![addressee(1, 5), addressee(3, 9)];
        unaware.note(Time::ZERO, key(1), more, Vec::new());
        assert_eq!(due(&mut unaware, &[(1, 2), (3, 2)]), [(node(3), 9)]);
        unaware.take_due(Time::ZERO + KEPT_FOR, node(50), |_| None);
        assert!(unaware.is_empty());
    }

    #[test]
    fn in_a_large_role_a_few_witnesses_notify_each_member() {
        let witnesses: Vec<NodeId> = (100..140).map(node).collect();
        let mut times = BTreeMap::new();
        for &witness in &witnesses {
            let mut unaware = Unaware::default();
            let members = (0..20).map(|number| addressee(number, 1)).collect();
            unaware.note(Time::ZERO, key(1), members, witnesses.clone());
            let live = |id: NodeId| Some(Epoch(if witnesses.contains(&id) { 3 } else { 2 }));
            for (node, _) in reported(&unaware.take_due(Time::ZERO, witness, live)) {
                *times.entry(node).or_insert(0) += 1;
            }
        }
        assert_eq!(times.len(), 20);
        assert!(times.values().all(|&times| times == ROUND_MAX));
    }

    #[test]
    fn the_flows_that_died_first_are_forgotten_first() {
        let mut unaware = Unaware::default();
        let numbered = |number: usize| {
            let epoch = Epoch(number as u64);
            Addressee {
                incarnation: (node(1), epoch),
                ..addressee(1, 1)
            }
        };
        let half: Vec<_> = (0..MEMBERS_MAX / 2).map(numbered).collect();
        for (flow, millis) in [(1, 2), (2, 1), (3, 3)] {
            unaware.note(
                Time::from_millis(millis),
                key(flow),
                half.clone(),
                Vec::new(),
            );
        }
        let flows: Vec<FlowKey> = unaware.by_flow.keys().copied().collect();
        assert_eq!(flows, [key(1), key(3)]);
    }
}
