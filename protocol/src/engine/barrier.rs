//! A barrier: this node and each member have got the multicasts that the other one had sent when it began.
//!
//! A gateway needs that to move a client to another node without a loss, and without a change of order.
//!
//! 1. This node waits until a member has its earlier messages, and then sends it `Barrier`.
//! 2. The member waits until this node has the member's earlier messages, and answers `BarrierReached`.
//!
//! Both frames travel in the session, behind the messages that no acknowledgement reports: those of best effort, and the copies for observers.
//! A large payload counts as arrived with its announcement.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};

use crate::api::Event;
use crate::engine::Engine;
use crate::link::session::Recipient;
use crate::link::stream::Cargo;
use crate::sender::undelivered::Positions;
use crate::wire::DataHead;

#[derive(Debug, Default)]
pub(super) struct Barriers {
    last_id: u64,
    own: Option<OwnBarrier>,
    /// The latest barrier of each peer, until it is answered.
    asked: BTreeMap<NodeId, PeerBarrier>,
}

#[derive(Debug)]
struct OwnBarrier {
    until: Time,
    awaited: BTreeMap<NodeId, AwaitedMember>,
    /// Whether a member has failed.
    is_incomplete: bool,
}

#[derive(Debug)]
struct AwaitedMember {
    to: Recipient,
    /// What it has to get first; `None` once it has been asked.
    lacks: Option<Positions>,
}

#[derive(Debug)]
struct PeerBarrier {
    id: u64,
    to: Recipient,
    until: Time,
    lacks: Positions,
}

impl Barriers {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.own.is_some() || !self.asked.is_empty()
    }
}

impl Engine {
    /// Begins a barrier with all members, in the place of one that has not ended. [`Event::BarrierEnded`] follows within two seconds.
    pub fn begin_barrier(&mut self, now: Time) {
        self.cx.links.now = now;
        let mut lacking = self.sender.undelivered_by_member();
        let awaited = self.others().map(|member| {
            let node = member.record.identity.id;
            let epoch = member.record.identity.epoch;
            let awaited = AwaitedMember {
                to: Recipient { node, epoch },
                lacks: Some(lacking.remove(&node).unwrap_or_default()),
            };
            (node, awaited)
        });
        let awaited: BTreeMap<_, _> = awaited.collect();
        let nodes = Vec::from_iter(awaited.keys().copied());
        self.barriers.last_id += 1;
        self.barriers.own = Some(OwnBarrier {
            until: now + BARRIER_WITHIN,
            awaited,
            is_incomplete: false,
        });
        for node in nodes {
            self.ask_if_due(node);
        }
        self.end_barrier_if_due(now);
        self.finish_step(now);
    }

    pub(super) fn on_barrier(&mut self, now: Time, to: Recipient, id: u64) {
        let barrier = PeerBarrier {
            id,
            to,
            until: now + BARRIER_WITHIN,
            lacks: self.sender.undelivered_to(to.node),
        };
        self.barriers.asked.insert(to.node, barrier);
        self.answer_if_due(to.node);
    }

    pub(super) fn on_barrier_reached(&mut self, now: Time, from: Recipient, id: u64) {
        let is_current = id == self.barriers.last_id;
        if let Some(own) = self.barriers.own.as_mut().filter(|_| is_current)
            && (own.awaited.get(&from.node)).is_some_and(|member| member.to == from)
        {
            own.awaited.remove(&from.node);
            self.end_barrier_if_due(now);
        }
    }

    /// A member that leaves has delivered its messages. Those of a member that has failed may still be on their way.
    pub(super) fn excuse_from_barrier(&mut self, now: Time, node: NodeId, has_failed: bool) {
        if let Some(own) = &mut self.barriers.own
            && own.awaited.remove(&node).is_some()
        {
            own.is_incomplete |= has_failed;
            self.end_barrier_if_due(now);
        }
    }

    /// Takes the steps that a peer's acknowledgements allow.
    #[cold]
    pub(super) fn advance_barriers(&mut self, now: Time, node: NodeId) {
        self.ask_if_due(node);
        self.answer_if_due(node);
        self.end_barrier_if_due(now);
    }

    /// Ends the barriers that are overdue. A flow may also have given a member up, which no acknowledgement shows.
    pub(super) fn review_barriers(&mut self, now: Time) {
        let Barriers { own, asked, .. } = &mut self.barriers;
        asked.retain(|_, barrier| now < barrier.until);
        let awaited = own.iter().flat_map(|own| own.awaited.keys());
        for node in Vec::from_iter(awaited.chain(asked.keys()).copied()) {
            self.advance_barriers(now, node);
        }
    }

    fn ask_if_due(&mut self, node: NodeId) {
        let Some(own) = &mut self.barriers.own else {
            return;
        };
        let Some(member) = own.awaited.get_mut(&node) else {
            return;
        };
        let has_all = |lacks: &mut Positions| self.sender.has_delivered(node, lacks);
        if member.lacks.take_if(has_all).is_none() {
            return;
        }
        let to = member.to;
        let id = self.barriers.last_id;
        self.cx
            .push(to, &DataHead::Barrier { id }, Bytes::new(), Cargo::Plain);
    }

    fn answer_if_due(&mut self, node: NodeId) {
        if let Some(PeerBarrier { id, to, lacks, .. }) = self.barriers.asked.get_mut(&node)
            && self.sender.has_delivered(node, lacks)
        {
            let head = DataHead::BarrierReached { id: *id };
            self.cx.push(*to, &head, Bytes::new(), Cargo::Plain);
            self.barriers.asked.remove(&node);
        }
    }

    fn end_barrier_if_due(&mut self, now: Time) {
        let is_due = |own: &mut OwnBarrier| own.awaited.is_empty() || own.until <= now;
        if let Some(own) = self.barriers.own.take_if(is_due) {
            let is_complete = own.awaited.is_empty() && !own.is_incomplete;
            self.cx.event(Event::BarrierEnded { is_complete });
        }
    }
}

/// How long a barrier waits for a member. A guess: a member that takes longer is about to be suspected.
const BARRIER_WITHIN: Duration = Duration::from_secs(2);
