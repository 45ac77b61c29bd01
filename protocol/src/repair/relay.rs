//! Forwarding batches on first receipt, and bounding the forwarded batches that a session queues.

use std::cell::Cell;

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};

use crate::api::FlowId;
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::Links;
use crate::link::session::Session;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::receiver::dest_sets::KnownDestSet;
use crate::receiver::receive::BatchNumbers;
use crate::receiver::{FlowIn, Receiver};
use crate::repair::RetainedBatch;
use crate::repair::spread::{self, Audience};
#[cfg(feature = "canaries")]
use crate::wire::encode_head;
use crate::wire::{DataHead, FlowKey, SEQ_MAX, decode_data};

/// A batch is forwarded to at most this many members of its destination set that this node does not know.
const STRANGERS_MAX: usize = 256;

impl Receiver {
    /// Whether the destination set accompanies a forwarded batch to recipients that do not know the set.
    ///
    /// A node that forwards to all members sends each of them the set once.
    /// A node that forwards to a few sends it with the first batch of that version, and other members have to pull it.
    fn passes_on_set(&mut self, key: FlowKey, version: u32, audience: Audience) -> bool {
        let flow = self.flows.get_mut(&key);
        let first = flow.is_some_and(|flow| flow.pass_on_set(version));
        first || audience == Audience::All
    }
}

impl Links {
    /// Whether frames forwarded to a peer can be expected to arrive soon.
    fn gets_on(&self, node: NodeId) -> bool {
        let peer = self.get(node).filter(|peer| peer.is_linked());
        peer.is_some_and(|peer| !peer.session.as_ref().is_some_and(Session::is_stuck))
    }
}

impl Engine {
    /// Retains a batch that was received for the first time, forwards it, or both, as the flow's dissemination requires.
    pub(crate) fn pass_on(
        &mut self,
        now: Time,
        from: NodeId,
        numbers: &BatchNumbers,
        head: &Bytes,
        body: &Bytes,
    ) {
        if planted!(RelayForgotten) {
            return;
        }
        let &BatchNumbers {
            key,
            version,
            first,
            count,
            ..
        } = numbers;
        let last = first + u64::from(count) - 1;
        let flow = self.receiver.flows.get(&key);
        let known = flow.and_then(|flow| flow.dest_set_for(version));
        let Some(known) = known.cloned() else {
            return;
        };
        let keeps = flow.is_some_and(FlowIn::keeps);
        #[cfg(feature = "canaries")]
        if planted!(StrangersHeard) || planted!(StrangersInvented) {
            self.pass_on_invention(&known, numbers, body);
        }
        let audience = spread::of(known.set.mode).on_first_receipt();
        let relayed = (audience != Audience::Nobody).then(|| known.clone());
        if keeps {
            let (head, body) = (head.clone(), body.clone());
            let batch = RetainedBatch {
                first,
                last,
                known,
                head,
                body,
            };
            self.retain(now, key, batch);
        }
        if let Some(known) = relayed {
            self.relay(now, &known, (from, audience), (first, last), (head, body));
        }
    }

    /// Forwards a batch to `audience`.
    fn relay(
        &mut self,
        now: Time,
        known: &KnownDestSet,
        (from, audience): (NodeId, Audience),
        (first, last): (u64, u64),
        (head, body): (&Bytes, &Bytes),
    ) {
        let (key, version) = (known.set.key, known.set.version);
        let awaits = spread::of(known.set.mode).awaits_relays();
        let with_set = self.receiver.passes_on_set(key, version, audience);
        let have_it = [self.me.id, from, key.origin];
        // The origin may know members that this node does not know yet; their number is capped because the origin could name any number.
        let strangers = Cell::new(0);
        let exists = |node| {
            let known = self.links.is_linked(node) || self.group.membership.member(node).is_some();
            strangers.set(strangers.get() + usize::from(!known));
            known || strangers.get() <= STRANGERS_MAX
        };
        let targets = audience.choose(
            &known.set,
            // A batch that was replayed to this node was addressed to the other members at the time, or not at all.
            |m| m.start <= last && !have_it.contains(&m.node) && exists(m.node),
            |member| self.links.is_linked(member.node),
            &mut self.rng,
        );
        // The origin may learn before this node that a member has started a later incarnation.
        // Ending the earlier one may trim sessions, so it has to happen before this batch is queued in any of them.
        for member in &targets {
            let ended = self.links.enter_incarnation(member.node, member.epoch);
            self.on_incarnation_ended(now, member.node, member.epoch, ended);
        }
        let mut awaited_peers = 0;
        let forgotten = usize::from(planted!(RelayOneShort));
        for member in targets.iter().skip(forgotten) {
            let to = (member.node, member.epoch);
            if with_set {
                self.announce_relayed(to, key, version, &known.encoded);
            }
            let awaited = awaits && self.links.gets_on(member.node);
            let cargo = Cargo::Relay {
                key,
                upto: last,
                awaited,
            };
            let frame = OutFrame {
                head: head.clone(),
                body: body.clone(),
                cargo,
            };
            let to = (to.0, to.1, StreamName::of_flow(key.flow));
            let pushed = self.links.push(self.me.epoch, to, frame, &mut self.out);
            if pushed.is_some() {
                awaited_peers += u32::from(awaited);
                self.repair.relayed += last + 1 - first;
            }
        }
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            flow.await_relays(first, last, awaited_peers);
        }
        for member in targets {
            self.bound_session(member.node, self.limits.session_bytes_max);
        }
    }

    /// Forwards a batch in the name of a node that never existed.
    #[cfg(feature = "canaries")]
    fn pass_on_invention(&mut self, known: &KnownDestSet, numbers: &BatchNumbers, body: &Bytes) {
        if known.set.large.is_some() {
            return;
        }
        let mut set = (*known.set).clone();
        set.key.origin = NodeId::from_bytes([0x5a; 32]);
        let &BatchNumbers {
            version,
            first,
            count,
            stability,
            ..
        } = numbers;
        let (key, deps) = (set.key, Vec::new());
        let encoded = encode_head(&DataHead::DestSet(set));
        let head = DataHead::Batch {
            key,
            version,
            first,
            count,
            stability,
            deps,
        };
        for member in &known.set.members {
            let to = (member.node, member.epoch);
            if self.links.is_linked(member.node) {
                self.announce(to, key, version, &encoded);
                self.push(to, &head, body.clone(), Cargo::Plain);
            }
        }
    }

    /// Records that a forwarded batch has arrived at a peer, or never will.
    pub(crate) fn on_relayed(&mut self, now: Time, key: FlowKey, upto: u64) {
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            flow.on_relayed(upto);
            self.receiver.ack_later(now, key);
            self.report_finished(key);
        }
    }

    /// Stops holding back acknowledgements for the batches forwarded to a peer.
    pub(crate) fn release_relays(&mut self, now: Time, node: NodeId) {
        let peer = self.links.get_mut(node);
        let session = peer.and_then(|peer| peer.session.as_mut());
        let released = session.map(|session| session.release_relays());
        for (key, upto) in released.unwrap_or_default() {
            if !planted!(RelaysNotReleased) {
                self.on_relayed(now, key, upto);
            }
        }
    }

    /// Calls `release_relays` for peers whose sessions make no progress.
    /// Otherwise one unreachable member would make all members look slow to the origin, long before the dead link is detected.
    pub(crate) fn release_stuck_relays(&mut self, now: Time) {
        let linked: Vec<NodeId> = self.links.linked().map(|(node, _)| node).collect();
        for node in linked {
            let peer = self.links.get_mut(node);
            let session = peer.and_then(|peer| peer.session.as_mut());
            if session.is_some_and(Session::look) {
                self.release_relays(now, node);
            }
        }
    }

    /// Handles a `Skipped` frame: these messages exist, but the peer does not forward them.
    /// Another member may have them.
    pub(crate) fn on_skipped(&mut self, now: Time, flows: &[(FlowKey, u64)]) {
        for &(key, upto) in flows {
            let upto = upto.min(SEQ_MAX);
            match self.receiver.flows.get_mut(&key) {
                Some(flow) => {
                    flow.fall_back();
                    flow.know_upto(now, upto);
                }
                None => self.miss_forgotten(key, upto),
            }
        }
    }

    /// Drops the batches that may be dropped from a session that queues more than `bytes_max`.
    pub(crate) fn bound_session(&mut self, node: NodeId, bytes_max: usize) {
        let session = self
            .links
            .get_mut(node)
            .and_then(|peer| peer.session.as_mut());
        let Some(session) = session.filter(|session| session.bytes_max() > bytes_max) else {
            return;
        };
        let flows = &self.sender.flows;
        let acknowledged = |flow| {
            // No member needs any part of a large payload that has ended.
            let unknown = if FlowId::is_large(flow) { u64::MAX } else { 0 };
            flows
                .get(&flow)
                .map_or(unknown, |flow| flow.acknowledged_by(node))
        };
        for OutFrame { head, body, cargo } in session.bound(bytes_max, acknowledged) {
            let Cargo::Relay { key, upto, awaited } = cargo else {
                continue;
            };
            self.keep_dropped(key, upto, (head, body));
            if let Some(flow) = self.receiver.flows.get_mut(&key).filter(|_| awaited) {
                flow.on_relayed(upto);
                self.ack_at_leisure(key);
            }
        }
    }

    /// Retains a batch that this node could not forward for lack of room, so that members which miss it can pull it.
    /// Applies to flows in which no member would retain it otherwise.
    fn keep_dropped(&mut self, key: FlowKey, last: u64, (head, body): (Bytes, Bytes)) {
        let flow = self.receiver.flows.get_mut(&key);
        let Some(flow) = flow.filter(|flow| !spread::keeps(flow.mode)) else {
            return;
        };
        flow.fall_back();
        let Some((DataHead::Batch { first, version, .. }, _)) = decode_data(&head) else {
            return;
        };
        if let Some(known) = flow.dest_set_for(version).cloned() {
            let batch = RetainedBatch {
                first,
                last,
                known,
                head,
                body,
            };
            self.retain(self.links.now, key, batch);
        }
    }
}
