//! Tombstones of the incarnations that are down, and the healing of partitions.
//!
//! A partition looks like many deaths: each side declares the other down.
//! Nodes that are declared down are contacted periodically, and an answer shows which side is larger.
//! *Invariant: of two sides that declared each other down, the one with fewer machines rejoins with new epochs, and the other keeps its epochs.*

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use foca::{Member as SwimMember, Message, State};
use rand::Rng;

use crate::id::NodeEpoch;
use crate::id::SwimId;
use crate::membership::MEMBERS_MAX;
use crate::membership::Membership;
use crate::random::jitter;
use crate::swim::LEFT;
use crate::swim::tempo::TOMBSTONE_TIME;
use crate::wire::codec::packet;
use crate::wire::entry::Entry;
use crate::wire::frame::Gone;
use crate::wire::packet::{Side, Weight};
use crate::{Epoch, Identity, NodeId, Time};

/// The most tombstones.
/// All members may be down at once, and a death that is forgotten while peers still gossip it would be news again and again.
pub(crate) const TOMBS_MAX: usize = MEMBERS_MAX;
/// The most witnesses that are remembered per tombstone.
const WITNESSES_MAX: usize = 16;
/// How long peers may still gossip a death.
const RUMOUR_TIME: Duration = Duration::from_secs(60);
/// The most nodes that are contacted at a time.
const CALLS_MAX: usize = 3;

struct Tomb {
    node: Identity,
    since: Time,
    /// The node left gracefully, and will not answer.
    left: bool,
    /// Whether the node was a member here, so that a session with it may have ended. Otherwise its death is hearsay.
    was_member: bool,
    /// SWIM has forgotten that the node is down; it is still contacted.
    pardoned: bool,
    next_call: Time,
    /// When the node was last told that it is down, in reply to its claim that this node is down.
    refused: Option<Time>,
    /// When this process's daemon first listed the node as alive.
    disputed_at: Option<Time>,
    /// The latest peers that reported the node as alive since.
    witnesses: VecDeque<NodeId>,
}

/// Exactly the members that SWIM has declared down, and those that were pardoned and have not been heard of since.
#[derive(Default)]
pub(crate) struct Tombs {
    tombs: BTreeMap<NodeId, Tomb>,
}

impl Tombs {
    /// Adds a tombstone; returns the incarnation that is evicted, if there are too many.
    pub(crate) fn bury(&mut self, now: Time, node: Identity, left: bool) -> Option<Identity> {
        let before = self.tombs.get(&node.id).filter(|tomb| !tomb.pardoned);
        let was_member = before.is_some_and(|tomb| tomb.was_member);
        let tomb = Tomb {
            node,
            since: now,
            left,
            was_member,
            pardoned: false,
            next_call: now,
            refused: None,
            disputed_at: None,
            witnesses: VecDeque::new(),
        };
        self.tombs.insert(node.id, tomb);
        if self.tombs.len() <= TOMBS_MAX {
            return None;
        }
        // A node that left never returns in that incarnation, so its tombstone is evicted first, once the gossip about it has ended.
        let is_over = |tomb: &Tomb| tomb.left && now.since(tomb.since) >= RUMOUR_TIME;
        let tombs = self.tombs.values();
        let oldest = tombs.min_by_key(|tomb| (!is_over(tomb), tomb.since))?.node;
        self.remove(oldest.id);
        Some(oldest)
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.tombs.remove(&id);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tombs.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.tombs.len()
    }

    /// The epoch in which this node is down.
    pub(crate) fn epoch(&self, id: NodeId) -> Option<Epoch> {
        let tomb = self.tombs.get(&id).filter(|tomb| !tomb.pardoned);
        tomb.map(|tomb| tomb.node.epoch)
    }

    /// Since when this incarnation is declared down, unless it left.
    pub(crate) fn down_since(&self, id: NodeId, epoch: Epoch) -> Option<Time> {
        let tomb = self.tombs.get(&id)?;
        (tomb.node.epoch == epoch && !tomb.left && !tomb.pardoned).then_some(tomb.since)
    }

    /// Whether this incarnation left gracefully.
    pub(crate) fn left(&self, node: Identity) -> bool {
        self.tombs
            .get(&node.id)
            .is_some_and(|tomb| tomb.left && tomb.node.epoch >= node.epoch)
    }

    /// Records that a node that is down was a member here.
    pub(crate) fn note_member(&mut self, id: NodeId) {
        if let Some(tomb) = self.tombs.get_mut(&id) {
            tomb.was_member = true;
        }
    }

    /// Records that this process's daemon lists a node that is down here; returns when it first did.
    fn dispute(&mut self, now: Time, id: NodeId) -> Time {
        let tomb = self.tombs.get_mut(&id);
        tomb.map_or(now, |tomb| *tomb.disputed_at.get_or_insert(now))
    }

    fn has_failed_member(&self) -> bool {
        let mut tombs = self.tombs.values();
        tombs.any(|tomb| tomb.was_member && !tomb.left && !tomb.pardoned)
    }

    /// Withdraws all declarations of failure, but not the leaves; returns the incarnations, each with the time at which it was declared down.
    pub(crate) fn pardon_all(&mut self) -> Vec<(Time, Identity)> {
        let tombs = self.tombs.values_mut();
        let pardon = |tomb: &mut Tomb| {
            tomb.pardoned = true;
            (tomb.since, tomb.node)
        };
        tombs
            .filter(|tomb| !tomb.left && !tomb.pardoned)
            .map(pardon)
            .collect()
    }

    /// Removes the tombstones of nodes that left long enough ago.
    ///
    /// A node that was declared down may have been suspended or cut off for any length of time, and has to be told when it returns: its tombstone stays as long as there is room.
    pub(crate) fn take_expired(&mut self, now: Time) -> Vec<Identity> {
        let expired = |tomb: &Tomb| tomb.left && now.since(tomb.since) >= TOMBSTONE_TIME;
        let nodes = self
            .tombs
            .values()
            .filter(|tomb| expired(tomb))
            .map(|tomb| tomb.node)
            .collect();
        self.tombs.retain(|_, tomb| !expired(tomb));
        nodes
    }

    /// The nodes to contact at this moment, the longest overdue first.
    ///
    /// The pause grows with the age of the tombstone, as a tenth of it.
    /// All `live` nodes of this side contact the node, so the pause is capped in proportion to their number: some attempt goes out every `period` whatever the size.
    pub(crate) fn take_calls(
        &mut self,
        now: Time,
        period: Duration,
        live: usize,
        rng: &mut impl Rng,
    ) -> Vec<Identity> {
        let shared = period * u32::try_from(live).unwrap_or(u32::MAX);
        let mut due: Vec<&mut Tomb> = self
            .tombs
            .values_mut()
            .filter(|tomb| !tomb.left && tomb.next_call <= now)
            .collect();
        due.sort_by_key(|tomb| tomb.next_call);
        due.truncate(CALLS_MAX);
        due.into_iter()
            .map(|tomb| {
                let age = now.since(tomb.since);
                // There may be thousands of old tombstones.
                let pause = if age < TOMBSTONE_TIME {
                    period.max(shared.min(age / 10))
                } else {
                    age / 10
                };
                tomb.next_call = now + jitter(rng, pause);
                tomb.node
            })
            .collect()
    }

    /// `witness` reports this incarnation as alive: if it is declared down here, it is contacted at the next occasion.
    ///
    /// Returns the entry with which the witness may be answered.
    pub(crate) fn doubt(
        &mut self,
        now: Time,
        witness: NodeId,
        id: NodeId,
        epoch: Epoch,
    ) -> Option<Gone> {
        let tomb = self
            .tombs
            .get_mut(&id)
            .filter(|tomb| tomb.node.epoch >= epoch && !tomb.pardoned)?;
        if tomb.node.epoch > epoch {
            // The witness has missed a restart. It may never probe the former incarnation, if a daemon answered for that.
            let left = false;
            return Some(Gone { id, epoch, left });
        }
        tomb.next_call = tomb.next_call.min(now);
        if !tomb.witnesses.contains(&witness) {
            tomb.witnesses.truncate(WITNESSES_MAX - 1);
            tomb.witnesses.push_front(witness);
        }
        Some(Gone {
            id,
            epoch,
            left: tomb.left,
        })
    }

    /// The peers that reported as alive a node that is declared down here.
    pub(crate) fn witnesses(&self, id: NodeId) -> impl Iterator<Item = NodeId> {
        let tomb = self.tombs.get(&id).into_iter();
        tomb.flat_map(|tomb| &tomb.witnesses).copied()
    }

    /// Whether this node may be told that it is down, which happens at most once per `pause`.
    pub(crate) fn may_refuse(&mut self, now: Time, id: NodeId, pause: Duration) -> bool {
        let Some(tomb) = self.tombs.get_mut(&id) else {
            return false;
        };
        let may = tomb.refused.is_none_or(|last| now.since(last) >= pause);
        if may {
            tomb.refused = Some(now);
        }
        may
    }
}

/// How often the tombstones are checked for nodes to contact.
const REACH_TICK: Duration = Duration::from_secs(1);
/// The most entries of one `Gone` frame that are handled.
const GONE_MAX: usize = 1_024;

impl Membership {
    /// The peers that recently reported as alive a node that is declared down here: they may be able to relay to it.
    pub fn witnesses(&self, id: NodeId) -> impl Iterator<Item = NodeId> {
        self.tombs.witnesses(id)
    }

    /// Contacts the nodes that are declared down.
    pub(crate) fn reach(&mut self) {
        if self.tombs.is_empty() || self.next_reach > self.now {
            return;
        }
        self.next_reach = self.now + jitter(&mut self.rng, REACH_TICK);
        for node in self.tombs.take_expired(self.now) {
            self.incarnations.note(NodeEpoch::of(node));
            self.swim.forget(self.now, node);
        }
        if self.is_watched {
            return;
        }
        let period = self.tempo.reach_period;
        let live = self.registry.len() + 1;
        for node in self.tombs.take_calls(self.now, period, live, &mut self.rng) {
            // A member at the same address would go through a useless handshake for each node that died there.
            let mut members = self.registry.members();
            if members.all(|member| member.record.identity.addr != node.addr) {
                self.swim.announce(self.now, node);
            }
        }
    }

    /// The weight of this node's side of a partition.
    ///
    /// A node that is cut off gives up its peers one by one, and would otherwise weigh as much as the side that it has lost.
    pub(crate) fn weight(&self) -> Weight {
        self.registry.weight_without(|id| self.is_out_of_reach(id))
    }

    /// Whether a suspect has had time to refute. A heal makes many healthy members suspect for a moment.
    pub(crate) fn is_out_of_reach(&self, id: NodeId) -> bool {
        let since = self.swim.suspected_since(id);
        since.is_some_and(|since| self.now.since(since) > self.tempo.probe_period)
    }

    /// Two sides of the mesh declared each other down: decides whether this node rejoins with a new epoch.
    ///
    /// If so, this node withdraws its own declarations, because the other side keeps its epochs.
    /// The other side then reports which of those nodes are alive.
    pub(crate) fn yields_to(&mut self, src: SwimId, theirs: Side, weight: Option<Weight>) -> bool {
        if self.tombs.left(src.0) {
            return false;
        }
        let ours = self.registry.side();
        let own = self.swim.identity();
        let own_weight = self.weight();
        let prevails = match weight {
            Some(weight) if own_weight != weight => own_weight > weight,
            _ => ours.outweighs(&theirs) || (ours == theirs && own.id() < src.id()),
        };
        if prevails && self.guest.is_none() {
            if self
                .tombs
                .may_refuse(self.now, src.id(), self.tempo.probe_rtt)
            {
                let swim = packet(own, src, Message::TurnUndead, &[]);
                self.send_swim(src, &swim);
            }
            return false;
        }
        self.pardon_all(src.id())
    }

    /// If its daemon lists members that a watched process has long considered down, the process starts over in its next incarnation.
    ///
    /// It contacts no node that is down, and the other side of a partition may never have heard of it.
    pub(crate) fn follow_daemon_verdicts(&mut self, from: NodeId, listed: &[Entry]) {
        if !self.is_watched || self.peers.daemon != Some(from) {
            return;
        }
        let patience = 2 * self.heartbeat_period();
        // A process that the other side has declared down is told so, and until then its routes would fail and cause dials.
        let wait = patience * 2 * u32::from(self.guest.is_none());
        let now = self.now;
        let is_wrong = |entry: &Entry| {
            let since = self.tombs.down_since(entry.id, entry.stamp.epoch);
            since.is_some_and(|since| now.since(since) > patience)
                && self.tombs.dispute(now, entry.id) + wait <= now
        };
        if !listed.iter().any(is_wrong) {
            return;
        }
        if self.pardon_all(from) {
            let mut next = self.swim.identity();
            next.0.epoch = Epoch(next.epoch().0.saturating_add(1));
            self.swim.change_identity(self.now, next);
        }
        self.settle();
    }

    /// Withdraws this node's declarations of failure, and asks a peer which of those nodes are alive.
    ///
    /// Returns whether that takes a new incarnation. It does not for a node that started on its side, and has lost nothing of the other.
    pub(crate) fn pardon_all(&mut self, peer: NodeId) -> bool {
        let has_lost_members = self.tombs.has_failed_member();
        let pardoned = self.tombs.pardon_all();
        for &(_, node) in &pardoned {
            self.incarnations.note(NodeEpoch::of(node));
            self.swim.forget(self.now, node);
        }
        let ids: Vec<NodeId> = pardoned.iter().map(|(_, node)| node.id).collect();
        self.pull(peer, &ids);
        // Retracts the deaths that are still queued for gossip.
        let told_at = self.swim.told_at();
        let untold = pardoned.into_iter().filter(|(since, _)| *since >= told_at);
        let alive = untold.map(|(_, node)| SwimMember::alive(SwimId(node)));
        self.swim.apply(self.now, alive);
        has_lost_members
    }

    /// A peer has declared down incarnations that are alive here: the rumour of their death was lost, or it was false.
    ///
    /// A graceful leave is believed; any other node becomes suspect, and has time to refute.
    pub(crate) fn on_gone(&mut self, gone: &[Gone]) {
        for Gone { id, epoch, left } in gone.iter().take(GONE_MAX) {
            // The record of a later incarnation may never have come, so that this node still lists the earlier one.
            let is_listed = !left
                && self
                    .registry
                    .stamp(*id)
                    .is_some_and(|own| own.epoch == *epoch);
            let is_alive = self.live_epoch(*id) == Some(*epoch) || is_listed;
            if *id == self.swim.identity().id() || !is_alive {
                continue;
            }
            let Some(state) = self.swim.state(*id) else {
                continue;
            };
            if *left {
                let down = SwimMember::new(*state.id(), LEFT, State::Down);
                self.swim.apply(self.now, [down]);
            } else {
                let node = *state.id();
                let incarnation = state.incarnation();
                self.swim.accuse(self.now, node, incarnation);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::fork;

    fn node(number: u32, epoch: u64) -> Identity {
        let mut id = [0; 32];
        id[..4].copy_from_slice(&number.to_be_bytes());
        let addr = ([10, 0, 0, 1], 7400).into();
        Identity {
            id: NodeId::from_bytes(id),
            epoch: Epoch(epoch),
            addr,
        }
    }

    #[test]
    fn the_longer_a_node_is_down_the_less_often_it_is_contacted() {
        let mut tombs = Tombs::default();
        let mut rng = fork(1, 1);
        tombs.bury(Time::ZERO, node(1, 1), false);
        tombs.bury(Time::ZERO, node(2, 1), true);
        let period = Duration::from_secs(4);
        let mut calls = Vec::new();
        for second in 0..3_600 {
            let now = Time::from_millis(second * 1_000);
            for called in tombs.take_calls(now, period, 1_000, &mut rng) {
                assert_eq!(called, node(1, 1), "a node that left is not contacted");
                calls.push(second);
            }
        }
        let within = |from, to| calls.iter().filter(|at| (from..to).contains(*at)).count();
        assert!((8..=15).contains(&within(0, 40)), "{calls:?}");
        assert!((1..=4).contains(&within(1_000, 1_200)), "{calls:?}");
        let expired = tombs.take_expired(Time::ZERO + TOMBSTONE_TIME);
        assert_eq!(
            expired,
            [node(2, 1)],
            "a node that may return is remembered"
        );
    }

    #[test]
    fn a_lone_node_keeps_contacting_those_that_are_down() {
        let mut tombs = Tombs::default();
        let mut rng = fork(1, 1);
        tombs.bury(Time::ZERO, node(1, 1), false);
        for second in (0..3_000).step_by(5) {
            let now = Time::from_millis(second * 1_000);
            let called = tombs.take_calls(now, Duration::from_secs(4), 1, &mut rng);
            assert_eq!(called, [node(1, 1)], "after {second} s");
        }
    }

    #[test]
    fn the_oldest_tomb_makes_room() {
        let mut tombs = Tombs::default();
        for number in 0..TOMBS_MAX as u32 {
            let now = Time::from_millis(10_000 - u64::from(number));
            assert_eq!(tombs.bury(now, node(number, 1), false), None);
        }
        let oldest = TOMBS_MAX as u32 - 1;
        let now = Time::from_millis(20_000);
        assert_eq!(
            tombs.bury(now, node(50_000, 1), false),
            Some(node(oldest, 1))
        );
        assert_eq!(tombs.epoch(node(oldest, 1).id), None);
    }

    #[test]
    fn a_pardon_excludes_nodes_that_left() {
        let mut tombs = Tombs::default();
        tombs.bury(Time::ZERO, node(1, 1), false);
        tombs.bury(Time::ZERO, node(2, 1), true);
        assert_eq!(tombs.pardon_all(), [(Time::ZERO, node(1, 1))]);
        assert_eq!(
            [1, 2].map(|n| tombs.epoch(node(n, 1).id)),
            [None, Some(Epoch(1))]
        );
        let called = tombs.take_calls(Time::ZERO, Duration::from_secs(4), 1, &mut fork(1, 1));
        assert_eq!(called, [node(1, 1)], "it may be cut off still");
        assert!(tombs.left(node(2, 1)) && !tombs.left(node(2, 2)));
        let pause = Duration::from_secs(1);
        assert!(tombs.may_refuse(Time::ZERO, node(2, 1).id, pause));
        assert!(!tombs.may_refuse(Time::from_millis(999), node(2, 1).id, pause));
        assert!(tombs.may_refuse(Time::from_millis(1_000), node(2, 1).id, pause));
    }
}
