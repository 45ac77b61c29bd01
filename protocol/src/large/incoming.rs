//! Large payloads that this node receives: delivered chunk by chunk, until they end or exceed this node's limit.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Identity, NodeId, Time};

use crate::api::{Delivery, FlowId, LargeEnd, Origin, Ticket, TicketKind};
use crate::canary::planted;
use crate::engine::Engine;
use crate::large::{Incoming, Stage};
use crate::link::stream::Cargo;
use crate::receiver::{FLOWS_IN_MAX, FlowIn, Ready, Receiver};
use crate::repair::spread;
use crate::wire::batch::{Batch, Note};
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::{DataHead, FlowKey};

/// How long a finished large payload is remembered for other members that ask about it, unless there are too many flows.
const LINGER: Duration = Duration::from_secs(5);
/// The maximum length of a payload, in bytes.
const LENGTH_MAX: u64 = 1 << 62;

impl Receiver {
    /// Validates the large-payload part of a destination set, also against what is already known of the payload.
    pub(crate) fn check_large(&self, set: &DestSet) -> Result<(), &'static str> {
        let Some(head) = &set.large else {
            return match set.key.flow.is_large() {
                true => Err("a large payload of which nothing is said"),
                false => Ok(()),
            };
        };
        if !set.key.flow.is_large() || !head.oldest.is_large() || head.oldest > set.key.flow {
            return Err("a large payload with an impossible number");
        }
        if set.mode != spread::mode_of_large(set.mode) {
            return Err("a large payload whose chunks are not in order, or wait to be safe");
        }
        if head.length.is_some_and(|length| length > LENGTH_MAX) {
            return Err("a large payload of an impossible length");
        }
        let known = self.flows.get(&set.key);
        match known.and_then(|flow| flow.large.as_ref()) {
            Some(large) if large.length != head.length => {
                Err("a large payload that was announced with another length")
            }
            _ => Ok(()),
        }
    }

    /// Releases the retained chunks of this origin's large payloads before `oldest`, which all members have.
    ///
    /// A series of short payloads thus retains no more than may be in flight, although members seldom exchange digests about them.
    pub(crate) fn let_go_before(&mut self, key: FlowKey, oldest: FlowId) {
        let first = FlowId::large(0).expect("it is the first of them");
        let [first, oldest] = [first, oldest].map(|flow| FlowKey { flow, ..key });
        let before = (first < oldest).then(|| self.flows.range_mut(first..oldest));
        let before = before.into_iter().flatten().rev().map(|(_, flow)| flow);
        for flow in before.take_while(|flow| !flow.retained.is_empty()) {
            flow.retained.agree(flow.watermark());
        }
    }

    /// Validates a batch against the rules for large payloads.
    pub(crate) fn check_chunk(
        &self,
        from: NodeId,
        key: FlowKey,
        first: u64,
        batch: &Batch,
    ) -> Result<(), &'static str> {
        let large = self.flows.get(&key).and_then(|flow| flow.large.as_ref());
        let Some(large) = large else {
            return match batch.noted() {
                Some(Note::End { .. }) => Err("the end of a large payload in another flow"),
                Some(Note::Large { flow, .. }) if !flow.is_large() => {
                    Err("a large payload with an impossible number")
                }
                _ => Ok(()),
            };
        };
        if matches!(batch.noted(), Some(Note::Large { .. })) || !batch.is_lone_message() {
            return Err("something other than a chunk in a large payload");
        }
        // Only the origin is blamed for excess bytes: a member that forwards a chunk may not know the earlier ones.
        let next = self.flows[&key].watermark() + 1;
        let chunk = match batch.noted() {
            None => batch.clone().into_chunk().len() as u64,
            Some(_) => 0,
        };
        let beyond = large.length.is_some_and(|l| large.bytes + chunk > l);
        if from == key.origin && first == next && beyond {
            return Err("more of a large payload than was announced");
        }
        Ok(())
    }
}

impl Engine {
    /// Starts to receive a large payload, unless it is too large or has no local reader.
    pub(crate) fn on_large_announced(&mut self, now: Time, key: FlowKey, length: Option<u64>) {
        let Some(flow) = self.receiver.flows.get_mut(&key) else {
            return;
        };
        if flow.large.is_some() {
            return;
        }
        let mut large = Incoming::new(now, length);
        if flow.inbox().is_none() {
            large.stage = Stage::Closed;
        }
        let open = large.stage == Stage::Open;
        flow.large = Some(large);
        if open && length.is_some_and(|length| self.is_too_large(length)) {
            self.refuse_large(key);
        }
    }

    /// Handles the announcement of a large payload in its parent flow.
    /// Some of its chunks may have arrived already, or none may ever arrive.
    pub(crate) fn expect_large(
        &mut self,
        now: Time,
        parent: FlowKey,
        key: FlowKey,
        length: Option<u64>,
    ) {
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            if let Some(large) = &mut flow.large {
                large.announced = true;
            }
            return;
        }
        if self.receiver.finished.contains(key) {
            return;
        }
        let Some(parent) = self.receiver.flows.get(&parent) else {
            return;
        };
        let member = DestMember {
            node: self.me.id,
            epoch: parent.own_epoch(),
            registration: parent.registration(),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        };
        let mode = spread::mode_of_large(parent.mode);
        let (inbox, dead_since) = (parent.inbox(), parent.dead_since);
        let role = parent.role().cloned();
        let announcer = parent.announcer;
        if self.receiver.may_announce(announcer, key) != Ok(true) {
            if let Some(inbox) = inbox {
                let (origin, flow) = (origin_of(key), key.flow);
                let end = LargeEnd::CutShort;
                self.deliver(inbox, Delivery::LargeEnd { origin, flow, end });
            }
            return;
        }
        let mut flow = FlowIn::new(key, mode, &member, 1);
        flow.announcer = announcer;
        if let Some(role) = role {
            flow.bind(&role, inbox);
        }
        flow.dead_since = dead_since;
        self.receiver.flows.insert(key, flow);
        self.on_large_announced(now, key, length);
        let flow = self.receiver.flows.get_mut(&key);
        if let Some(large) = flow.and_then(|flow| flow.large.as_mut()) {
            large.announced = true;
        }
    }

    /// Tells the inbox that a large payload's announcement was given up, so that its chunks have no reader.
    pub(crate) fn leave_unread(
        &mut self,
        now: Time,
        parent: FlowKey,
        key: FlowKey,
        length: Option<u64>,
    ) {
        if let Some(inbox) = self.receiver.flows.get(&parent).and_then(FlowIn::inbox) {
            let (origin, large) = (origin_of(key), key.flow);
            self.deliver(inbox, Delivery::Unannounced { origin, large });
            self.expect_large(now, parent, key, length);
        }
    }

    /// Delivers the chunks that have arrived, in order.
    pub(crate) fn deliver_chunks(&mut self, now: Time, key: FlowKey) {
        while let Some(flow) = self.receiver.flows.get_mut(&key)
            && flow.large.as_ref().is_some_and(|l| l.stage == Stage::Open)
            && let Some(Ready { last, batch, .. }) = flow.pop_ready(now)
        {
            match batch.noted() {
                Some(Note::End { complete }) => self.on_end(key, *complete),
                _ => self.deliver_chunk(now, key, last, batch),
            }
            self.receiver.ack_later(now, key);
        }
        self.report_finished(key);
    }

    fn deliver_chunk(&mut self, now: Time, key: FlowKey, last: u64, batch: Batch) {
        // Even the smallest chunk has a fixed overhead.
        let cost = batch.cost_bytes();
        let chunk = batch.into_chunk();
        let Some(flow) = self.receiver.flows.get_mut(&key) else {
            return;
        };
        let (inbox, large) = (flow.inbox(), flow.large.as_mut());
        let (Some(inbox), Some(large)) = (inbox, large) else {
            return;
        };
        let bytes = large.bytes + chunk.len() as u64;
        if large.length.is_some_and(|length| bytes > length) {
            flow.refuse_from(last);
            self.end_incoming(key, LargeEnd::CutShort);
            return;
        }
        large.bytes = bytes;
        large.progress_at = now;
        if self.is_too_large(bytes) {
            let flow = self
                .receiver
                .flows
                .get_mut(&key)
                .expect("it was just found");
            flow.refuse_from(last);
            self.refuse_large(key);
            return;
        }
        let flow = self
            .receiver
            .flows
            .get_mut(&key)
            .expect("it was just found");
        flow.await_taking(last, last, cost);
        let kind = TicketKind::Flow {
            key,
            upto: last,
            bytes: cost,
        };
        let delivery = Delivery::Chunk {
            origin: origin_of(key),
            flow: key.flow,
            chunk,
            ticket: Ticket { kind },
        };
        self.deliver(inbox, delivery);
    }

    /// Handles the origin's `End` note.
    fn on_end(&mut self, key: FlowKey, complete: bool) {
        let large = self
            .receiver
            .flows
            .get(&key)
            .and_then(|flow| flow.large.as_ref());
        let whole = large.is_some_and(|l| l.length.is_none_or(|length| l.bytes == length));
        let end = match complete && whole {
            true => LargeEnd::Complete,
            false => LargeEnd::CutShort,
        };
        self.end_incoming(key, end);
    }

    /// Tells the reader how the payload ended.
    pub(crate) fn end_incoming(&mut self, key: FlowKey, end: LargeEnd) {
        let Some(flow) = self.receiver.flows.get_mut(&key) else {
            return;
        };
        let inbox = flow.inbox();
        let Some(large) = &mut flow.large else {
            return;
        };
        if large.stage != Stage::Open {
            return;
        }
        large.stage = match end {
            LargeEnd::TooLarge => Stage::Refused,
            LargeEnd::Complete | LargeEnd::CutShort | LargeEnd::Lagged => Stage::Ended,
        };
        flow.give_up_early();
        if let Some(inbox) = inbox {
            let (origin, flow) = (origin_of(key), key.flow);
            self.deliver(inbox, Delivery::LargeEnd { origin, flow, end });
        }
    }

    /// Refuses a payload that exceeds this node's limit, and tells both the reader and the origin.
    fn refuse_large(&mut self, key: FlowKey) {
        self.end_incoming(key, LargeEnd::TooLarge);
        self.report(key, true);
    }

    /// Tells the origin if this member needs nothing more of the payload.
    ///
    /// The `Finished` frame travels in the session, which is reliable, so this node may then forget the flow.
    pub(crate) fn report_finished(&mut self, key: FlowKey) {
        let Some(flow) = self.receiver.flows.get(&key) else {
            return;
        };
        let ended = flow.large.as_ref().is_some_and(|l| l.stage == Stage::Ended);
        if ended && is_unreported(flow) {
            self.report(key, false);
        }
    }

    /// Sends `Finished` to the origin.
    /// Without a session with the origin's incarnation, the report is retried later: this node may have learned of that incarnation from other members first.
    fn report(&mut self, key: FlowKey, refused: bool) {
        let Some(flow) = self.receiver.flows.get(&key) else {
            return;
        };
        let head = DataHead::Finished {
            flow: key.flow,
            registration: flow.registration(),
            refused,
        };
        let to = (key.origin, key.epoch);
        let present = flow.own_epoch() == self.me.epoch;
        if present && self.push(to, &head, Bytes::new(), Cargo::Plain).is_none() {
            return;
        }
        let flow = self.receiver.flows.get_mut(&key);
        if let Some(large) = flow.and_then(|flow| flow.large.as_mut()) {
            large.reported = true;
        }
    }

    /// Retries the `Finished` reports that could not be sent earlier.
    pub(crate) fn report_unreported(&mut self) {
        let over = |flow: &FlowIn| {
            let large = flow.large.as_ref().filter(|large| !large.reported)?;
            Some((flow.key, large.stage))
        };
        let over: Vec<(FlowKey, Stage)> = self.receiver.flows.values().filter_map(over).collect();
        for (key, stage) in over {
            match stage {
                Stage::Refused => self.report(key, true),
                Stage::Ended => self.report_finished(key),
                Stage::Open | Stage::Closed => {}
            }
        }
    }

    /// Cuts all open large payloads short, because the incarnation of this node to which they were addressed has ended.
    pub(crate) fn cut_all_short(&mut self) {
        let open = |flow: &&FlowIn| flow.large.as_ref().is_some_and(|l| l.stage == Stage::Open);
        let open: Vec<FlowKey> = self
            .receiver
            .flows
            .values()
            .filter(open)
            .map(|f| f.key)
            .collect();
        for key in open {
            self.end_incoming(key, LargeEnd::CutShort);
        }
    }

    /// Ends the large payloads whose origin is dead and of which no more chunks can arrive.
    pub(crate) fn cut_short_orphans(&mut self, now: Time) {
        let gap_after = self.limits.gap_after;
        let orphaned = |flow: &FlowIn| {
            let large = flow.large.as_ref().filter(|l| l.stage == Stage::Open);
            let since = large.and_then(|l| Some(flow.dead_since?.max(l.progress_at)));
            since.is_some_and(|since| since + gap_after <= now)
        };
        let flows = self.receiver.flows.values().filter(|flow| orphaned(flow));
        let keys: Vec<(FlowKey, bool)> = flows
            .map(|flow| (flow.key, self.may_come_yet(now, flow)))
            .collect();
        for (key, may_come) in keys {
            match may_come {
                true => self.ask_whoever_has_it(now, key),
                false => self.cut_short(key),
            }
        }
    }

    /// Gives up a large payload whose origin's incarnation ended long ago; if its announcement has not been delivered, it never will be.
    pub(crate) fn forget_orphan(&mut self, key: FlowKey) {
        self.cut_short(key);
        let flow = &self.receiver.flows[&key];
        let unheard = flow.large.as_ref().is_some_and(|large| !large.announced);
        if let Some(inbox) = flow.inbox().filter(|_| unheard) {
            let (origin, large) = (origin_of(key), key.flow);
            self.deliver(inbox, Delivery::Unannounced { origin, large });
        }
    }

    /// Tells the reader that the rest of the payload will never arrive.
    pub(crate) fn cut_short(&mut self, key: FlowKey) {
        let end = match planted!(LargeCutIsComplete) {
            true => LargeEnd::Complete,
            false => LargeEnd::CutShort,
        };
        if !planted!(LargeCutUnreported) {
            self.end_incoming(key, end);
        }
    }

    /// Forgets the large payloads that are over and that no member has asked about for a while.
    pub(crate) fn forget_finished(&mut self, now: Time) {
        let linger = match self.receiver.flows.len() > FLOWS_IN_MAX / 2 {
            true => Duration::ZERO,
            false => LINGER,
        };
        let mut finished = Vec::new();
        for flow in self.receiver.flows.values_mut() {
            // Keep an unreported payload: the origin would wait forever if this node forgot it before there was a session to report in.
            let at_rest = flow.is_at_rest() && !is_unreported(flow);
            let Some(large) = &mut flow.large else {
                continue;
            };
            if large.stage == Stage::Open || !at_rest {
                large.idle_since = None;
            } else if *large.idle_since.get_or_insert(now) + linger <= now {
                finished.push(flow.key);
            }
        }
        for key in finished {
            self.receiver.flows.remove(&key);
            self.receiver.finished.insert(key);
            self.links.forget_flow(key);
        }
        let after = self.limits.forget_after;
        let over = |node: NodeId, epoch| {
            let member = self.group.membership.member(node);
            let present = |Identity { epoch: present, .. }| present == epoch;
            !member.is_some_and(|member| present(member.record.identity))
        };
        for (node, epoch) in self.receiver.finished.forget(now, after, over) {
            self.receiver.forgotten.insert_incarnation(node, epoch);
        }
    }
}

/// Whether this member needs nothing more of a large payload and has not yet been able to tell the origin.
fn is_unreported(flow: &FlowIn) -> bool {
    let large = flow.large.as_ref().filter(|large| !large.reported);
    large.is_some_and(|large| match large.stage {
        Stage::Refused => true,
        Stage::Ended => flow.acknowledgeable() >= flow.watermark(),
        Stage::Open | Stage::Closed => false,
    })
}

fn origin_of(key: FlowKey) -> Origin {
    Origin {
        node: key.origin,
        epoch: key.epoch,
    }
}
