//! Forwarding batches on first receipt, and bounding the forwarded batches that a session queues.

use std::cell::Cell;

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};

use crate::canary::planted;
use crate::context::Context;
use crate::flow::KnownDestSet;
use crate::flow::dissemination::{self, Audience};
use crate::flow::retained::RetainedBatch;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::receiver::receive::BatchNumbers;
use crate::receiver::{FlowIn, Receiver};
use crate::repair::Repair;
use crate::sender::Sender;
use crate::wire::batch::EncodedBatch;
use crate::wire::{DataHead, FlowKey, decode_data};

/// A batch as it arrived from a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReceivedBatch<'a> {
    pub(crate) from: NodeId,
    pub(crate) numbers: &'a BatchNumbers,
    pub(crate) head: &'a Bytes,
    pub(crate) body: &'a Bytes,
}

impl Repair {
    /// Retains a batch that was received for the first time, forwards it, or both, as the flow's dissemination requires.
    pub(crate) fn disseminate(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
        batch: ReceivedBatch<'_>,
    ) {
        let ReceivedBatch {
            from,
            numbers,
            head,
            body,
        } = batch;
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
        let flow = receiver.flows.get(&key);
        let known = flow.and_then(|flow| flow.dest_set_for(version));
        let Some(known) = known.cloned() else {
            return;
        };
        let keeps = flow.is_some_and(FlowIn::keeps);
        let audience = known.set.mode.dissemination.forward_audience();
        let to_forward = (audience != Audience::None).then(|| known.clone());
        if keeps {
            let head = head.clone();
            let body = body.clone();
            let batch = RetainedBatch {
                first,
                last,
                known,
                head,
                body,
            };
            self.retain(cx, receiver, now, key, batch);
            if from != key.origin
                && let Some(flow) = receiver.flows.get_mut(&key)
            {
                flow.retained.handover.is_spreading = true;
            }
        }
        if let Some(known) = to_forward {
            let batch = EncodedBatch {
                first,
                last,
                head,
                body,
            };
            forward(cx, sender, receiver, &known, from, audience, batch);
        }
    }

    /// Handles a forwarded batch that a session has dropped for lack of room.
    pub(crate) fn on_dropped(
        &mut self,
        cx: &Context,
        receiver: &mut Receiver,
        OutFrame { head, body, cargo }: OutFrame,
    ) {
        let Cargo::Forwarded { key, upto, awaited } = cargo else {
            return;
        };
        self.keep_dropped(cx, receiver, key, upto, head, body);
        if let Some(flow) = receiver.flows.get_mut(&key).filter(|_| awaited) {
            flow.on_forward_acked(upto);
            receiver.ack_at_next_tick(cx, key);
        }
    }

    /// Retains a batch that this node could not forward for lack of room, so that members which miss it can pull it.
    /// Applies to flows in which no member would retain it otherwise.
    fn keep_dropped(
        &mut self,
        cx: &Context,
        receiver: &mut Receiver,
        key: FlowKey,
        last: u64,
        head: Bytes,
        body: Bytes,
    ) {
        let flow = receiver.flows.get_mut(&key);
        let Some(flow) = flow.filter(|flow| !dissemination::keeps(flow.mode)) else {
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
            self.retain(cx, receiver, cx.links.now, key, batch);
        }
    }
}

/// Forwards a batch to `audience`.
pub(crate) fn forward(
    cx: &mut Context,
    sender: &Sender,
    receiver: &mut Receiver,
    known: &KnownDestSet,
    from: NodeId,
    audience: Audience,
    batch: EncodedBatch<'_>,
) {
    let EncodedBatch {
        first,
        last,
        head,
        body,
    } = batch;
    let key = known.set.key;
    let version = known.set.version;
    let awaits = known.set.mode.dissemination.awaits_forward_acks();
    let with_set = receiver.forwards_set(key, version, audience);
    let have_it = [cx.me.id, from, key.origin];
    // The origin may know members that this node does not know yet; their number is capped because the origin could name any number.
    let strangers = Cell::new(0);
    let exists = |node| {
        let known = cx.links.is_linked(node) || cx.group.membership.member(node).is_some();
        strangers.set(strangers.get() + usize::from(!known));
        known || strangers.get() <= UNKNOWN_MEMBERS_MAX
    };
    let targets = audience.choose(
        &known.set,
        // A batch that was replayed to this node was addressed to the other members at the time, or not at all.
        |m| m.start <= last && !have_it.contains(&m.node) && exists(m.node),
        |member| cx.links.is_linked(member.node),
        &mut cx.rng,
    );
    // The origin may learn before this node that a member has started a later incarnation.
    // Ending the earlier one may trim sessions, so it has to happen before this batch is queued in any of them.
    for member in &targets {
        cx.link_layer().enter_incarnation(member.node, member.epoch);
    }
    let mut awaited_peers = 0;
    for member in &targets {
        let to = Recipient {
            node: member.node,
            epoch: member.epoch,
        };
        if with_set {
            receiver.announce_known(cx, to, known, true);
        }
        let awaited = awaits && cx.links.is_responsive(member.node);
        let cargo = Cargo::Forwarded {
            key,
            upto: last,
            awaited,
        };
        let frame = OutFrame {
            head: head.clone(),
            body: body.clone(),
            cargo,
        };
        let stream = StreamName::of_flow(key.flow);
        let pushed = cx.links.push(cx.me.epoch, to, stream, frame, &mut cx.out);
        if pushed.is_some() {
            awaited_peers += u32::from(awaited);
            cx.links.forwarded += last + 1 - first;
        }
    }
    if let Some(flow) = receiver.flows.get_mut(&key) {
        flow.await_forward_acks(first, last, awaited_peers);
    }
    for member in targets {
        sender.bound_session(cx, member.node, cx.limits.session_bytes_max);
    }
}

/// A batch is forwarded to at most this many members of its destination set that this node does not know.
const UNKNOWN_MEMBERS_MAX: usize = 256;
