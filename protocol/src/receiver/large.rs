//! Large payloads that this node receives: delivered chunk by chunk, until they end or exceed this node's limit.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, Identity, NodeId, Time};

use crate::api::{Delivery, FlowId, LargeEnd, Origin, Ticket, TicketKind};
use crate::canary::planted;
use crate::context::Context;
use crate::flow::dissemination;
use crate::link::session::Recipient;
use crate::link::stream::Cargo;
use crate::receiver::{FLOWS_IN_MAX, FlowIn, Ready, Receiver};
use crate::wire::batch::{Batch, Note};
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::{DataHead, FlowKey};

/// A large payload at a member.
#[derive(Debug)]
pub(crate) struct Incoming {
    /// The length in bytes, if the origin knew it from the start.
    pub(crate) length: Option<u64>,
    /// The number of bytes delivered so far.
    pub(crate) bytes: u64,
    pub(crate) stage: Stage,
    /// Whether the announcement was delivered, or the inbox was told that it never will be.
    pub(crate) announced: bool,
    /// When the payload last made progress.
    pub(crate) progress_at: Time,
    /// Whether the origin was told, with a `Finished` frame, that this member needs nothing more.
    pub(crate) reported: bool,
    /// Since when there has been no work left for this payload.
    idle_since: Option<Time>,
}

/// The stage of a large payload at a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Chunks are being delivered.
    Open,
    /// The reader was told how the payload ended.
    Ended,
    /// The payload exceeds this node's limit.
    Refused,
    /// The payload has no local reader.
    Closed,
}

impl Incoming {
    pub(crate) fn new(now: Time, length: Option<u64>) -> Self {
        Incoming {
            length,
            bytes: 0,
            stage: Stage::Open,
            announced: false,
            progress_at: now,
            reported: false,
            idle_since: None,
        }
    }
}

/// The large payloads of other nodes that are over at this node, so that a late frame is not mistaken for the start of a payload.
#[derive(Debug, Default)]
pub(crate) struct Finished {
    incarnations: BTreeMap<(NodeId, Epoch), FinishedRanges>,
}

/// The finished payloads of one incarnation of an origin.
#[derive(Debug, Default)]
struct FinishedRanges {
    /// All payloads numbered below this are over.
    finished_below: u32,
    /// The finished ranges above that number, as first and last; no two are adjacent.
    ranges: BTreeMap<u32, u32>,
    dead_since: Option<Time>,
}

impl Finished {
    /// Records that a payload is over.
    pub(crate) fn insert(&mut self, key: FlowKey) {
        let incarnation = self
            .incarnations
            .entry((key.origin, key.epoch))
            .or_default();
        incarnation.insert(key.flow.0);
    }

    /// Records the origin's statement that all payloads below `oldest` are over.
    /// Has no effect unless a payload of that incarnation has finished here.
    pub(crate) fn raise(&mut self, key: FlowKey, oldest: FlowId) {
        if let Some(incarnation) = self.incarnations.get_mut(&(key.origin, key.epoch)) {
            incarnation.raise(oldest.0);
        }
    }

    /// Whether `key` names a large payload that is over.
    pub(crate) fn contains(&self, key: FlowKey) -> bool {
        // Ordinary flows have lower numbers than any large payload, and would otherwise count as over.
        let incarnation = self.incarnations.get(&(key.origin, key.epoch));
        key.flow.is_large()
            && incarnation.is_some_and(|incarnation| incarnation.contains(key.flow.0))
    }

    /// Forgets the incarnations that have been over, according to `is_over`, for `after`; returns them.
    pub(crate) fn forget(
        &mut self,
        now: Time,
        after: std::time::Duration,
        is_over: impl Fn(NodeId, Epoch) -> bool,
    ) -> Vec<(NodeId, Epoch)> {
        let mut forgotten = Vec::new();
        self.incarnations.retain(|&(node, epoch), incarnation| {
            if !is_over(node, epoch) {
                incarnation.dead_since = None;
                return true;
            }
            let over = *incarnation.dead_since.get_or_insert(now) + after <= now;
            if over {
                forgotten.push((node, epoch));
            }
            !over
        });
        forgotten
    }
}

impl FinishedRanges {
    fn contains(&self, number: u32) -> bool {
        let range = self.ranges.range(..=number).next_back();
        number < self.finished_below || range.is_some_and(|(_, &last)| number <= last)
    }

    fn insert(&mut self, number: u32) {
        if self.contains(number) {
            return;
        }
        let mut first = number;
        let mut last = number;
        let before = self.ranges.range(..number).next_back();
        if let Some((&start, &end)) = before
            && end.checked_add(1) == Some(number)
        {
            first = start;
        }
        let after = number.checked_add(1);
        if let Some(end) = after.and_then(|after| self.ranges.remove(&after)) {
            last = end;
        }
        self.ranges.insert(first, last);
        while self.ranges.len() > RANGES_MAX
            && let Some((_, last)) = self.ranges.pop_first()
        {
            self.finished_below = self.finished_below.max(last.saturating_add(1));
        }
    }

    fn raise(&mut self, stability: u32) {
        self.finished_below = self.finished_below.max(stability);
        while let Some(entry) = self.ranges.first_entry()
            && *entry.get() < self.finished_below
        {
            entry.remove();
        }
    }
}

impl Receiver {
    /// Validates the large-payload part of a destination set, also against what is already known of the payload.
    pub(super) fn check_large(&self, set: &DestSet) -> Result<(), &'static str> {
        let Some(head) = &set.large else {
            return if set.key.flow.is_large() {
                Err("a large payload of which nothing is said")
            } else {
                Ok(())
            };
        };
        if !set.key.flow.is_large() || !head.oldest.is_large() || head.oldest > set.key.flow {
            return Err("a large payload with an impossible number");
        }
        if set.mode != dissemination::mode_of_large(set.mode) {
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
    pub(super) fn release_larges_before(&mut self, key: FlowKey, oldest: FlowId) {
        let before = self
            .flows
            .range_mut(key.origin(), FlowId::LARGE_FIRST..oldest);
        for flow in before.rev().take_while(|flow| !flow.retained.is_empty()) {
            flow.retained.raise_agreed(flow.watermark());
        }
    }

    /// Validates a batch against the rules for large payloads.
    pub(super) fn check_chunk(
        &self,
        from: NodeId,
        key: FlowKey,
        first: u64,
        batch: &Batch,
    ) -> Result<(), &'static str> {
        let large = self.flows.get(&key).and_then(|flow| flow.large.as_ref());
        let Some(large) = large else {
            return match batch.as_note() {
                Some(Note::End { .. }) => Err("the end of a large payload in another flow"),
                Some(Note::Large { flow, .. }) if !flow.is_large() => {
                    Err("a large payload with an impossible number")
                }
                _ => Ok(()),
            };
        };
        if matches!(batch.as_note(), Some(Note::Large { .. })) || !batch.is_lone_message() {
            return Err("something other than a chunk in a large payload");
        }
        // Only the origin is blamed for excess bytes: a member that forwards a chunk may not know the earlier ones.
        let next = self.flows[&key].watermark() + 1;
        let chunk = match batch.as_note() {
            None => batch.clone().into_chunk().len() as u64,
            Some(_) => 0,
        };
        let beyond = large.length.is_some_and(|l| large.bytes + chunk > l);
        if from == key.origin && first == next && beyond {
            return Err("more of a large payload than was announced");
        }
        Ok(())
    }

    /// Starts to receive a large payload, unless it is too large or has no local reader.
    pub(super) fn on_large_announced(
        &mut self,
        cx: &mut Context,
        now: Time,
        key: FlowKey,
        length: Option<u64>,
    ) {
        let Some(flow) = self.flows.get_mut(&key) else {
            return;
        };
        if flow.large.is_some() {
            return;
        }
        let mut large = Incoming::new(now, length);
        if !flow.has_inbox() {
            large.stage = Stage::Closed;
        }
        let open = large.stage == Stage::Open;
        flow.large = Some(large);
        if self.orphans.remove(&key) {
            self.abandon_unannounced(cx, key);
        }
        if open && length.is_some_and(|length| cx.is_too_large(length)) {
            self.refuse_large(cx, key);
        }
    }

    /// Handles the announcement of a large payload in its parent flow.
    /// Some of its chunks may have arrived already, or none may ever arrive.
    pub(super) fn expect_large(
        &mut self,
        cx: &mut Context,
        now: Time,
        parent: FlowKey,
        key: FlowKey,
        length: Option<u64>,
    ) {
        if let Some(flow) = self.flows.get_mut(&key) {
            if let Some(large) = &mut flow.large {
                large.announced = true;
            }
            return;
        }
        if self.finished.contains(key) {
            return;
        }
        let Some(parent) = self.flows.get(&parent) else {
            return;
        };
        let member = DestMember {
            node: cx.me.id,
            epoch: parent.own_epoch(),
            registration: parent.registration(),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        };
        let mode = dissemination::mode_of_large(parent.mode);
        let inbox = parent.inbox();
        let dead_since = parent.dead_since;
        let announcer = parent.announcer;
        if self.may_announce(announcer, key) != Ok(true) {
            if let Some(inbox) = inbox {
                let origin = origin_of(key);
                let flow = key.flow;
                let end = LargeEnd::CutShort;
                cx.deliver_to(&inbox, Delivery::LargeEnd { origin, flow, end });
            }
            return;
        }
        let mut flow = FlowIn::new(key, mode, &member, 1);
        flow.announcer = announcer;
        flow.bind(inbox.as_ref());
        flow.dead_since = dead_since;
        self.flows.insert(key, flow);
        self.on_large_announced(cx, now, key, length);
        let flow = self.flows.get_mut(&key);
        if let Some(large) = flow.and_then(|flow| flow.large.as_mut()) {
            large.announced = true;
        }
    }

    /// Tells the inbox that a large payload's announcement was given up, so that its chunks have no reader.
    pub(crate) fn on_announcement_lost(
        &mut self,
        cx: &mut Context,
        now: Time,
        parent: FlowKey,
        key: FlowKey,
        length: Option<u64>,
    ) {
        if let Some(inbox) = self.flows.get(&parent).and_then(FlowIn::inbox) {
            let origin = origin_of(key);
            let large = key.flow;
            cx.deliver_to(&inbox, Delivery::Unannounced { origin, large });
            self.expect_large(cx, now, parent, key, length);
        }
    }

    /// Handles a message that its flow has passed, in case it announces a large payload.
    ///
    /// A message that was given up while its origin was out of reach arrives when the origin is back, and so do the payload's chunks.
    /// They have no reader, so without this they would never be taken, and the origin would wait for them.
    pub(super) fn on_past_message(&mut self, cx: &mut Context, parent: FlowKey, body: &Bytes) {
        let note = Batch::parse(1, body.clone()).and_then(|batch| batch.as_note().copied());
        let Some(Note::Large { flow, .. }) = note else {
            return;
        };
        let key = FlowKey { flow, ..parent };
        if self.flows.contains_key(&key) {
            self.abandon_unannounced(cx, key);
        } else if !self.finished.contains(key) {
            self.orphans.insert(key);
            if self.orphans.len() > ORPHANS_MAX {
                self.orphans.pop_first();
            }
        }
    }

    /// Tells the inbox that a payload has no reader, unless its announcement was delivered.
    fn abandon_unannounced(&mut self, cx: &mut Context, key: FlowKey) {
        let Some(flow) = self.flows.get_mut(&key) else {
            return;
        };
        let inbox = flow.inbox();
        let unheard = flow.large.as_mut().filter(|large| !large.announced);
        if let Some((inbox, large)) = inbox.zip(unheard) {
            large.announced = true;
            let origin = origin_of(key);
            let large = key.flow;
            cx.deliver_to(&inbox, Delivery::Unannounced { origin, large });
        }
    }

    /// Delivers the chunks that have arrived, in order.
    pub(super) fn deliver_chunks(&mut self, cx: &mut Context, now: Time, key: FlowKey) {
        while let Some(flow) = self.flows.get_mut(&key)
            && flow.large.as_ref().is_some_and(|l| l.stage == Stage::Open)
            && let Some(Ready { last, batch, .. }) = flow.pop_ready(now)
        {
            match batch.as_note() {
                Some(Note::End { complete }) => self.on_end(cx, key, *complete),
                _ => self.deliver_chunk(cx, now, key, last, batch),
            }
            self.ack_later(now, key);
        }
        self.report_finished(cx, key);
    }

    fn deliver_chunk(
        &mut self,
        cx: &mut Context,
        now: Time,
        key: FlowKey,
        last: u64,
        batch: Batch,
    ) {
        // Even the smallest chunk has a fixed overhead.
        let cost = batch.cost_bytes();
        let chunk = batch.into_chunk();
        let Some(flow) = self.flows.get_mut(&key) else {
            return;
        };
        let inbox = flow.inbox();
        let large = flow.large.as_mut();
        let (Some(inbox), Some(large)) = (inbox, large) else {
            return;
        };
        let bytes = large.bytes + chunk.len() as u64;
        if large.length.is_some_and(|length| bytes > length) {
            flow.refuse_from(last);
            self.end_incoming(cx, key, LargeEnd::CutShort);
            return;
        }
        large.bytes = bytes;
        large.progress_at = now;
        if cx.is_too_large(bytes) {
            let flow = self
                .flows
                .get_mut(&key)
                .expect("the flow was looked up above, and nothing has closed it");
            flow.refuse_from(last);
            self.refuse_large(cx, key);
            return;
        }
        let flow = self
            .flows
            .get_mut(&key)
            .expect("the flow was looked up above, and nothing has closed it");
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
        cx.deliver_to(&inbox, delivery);
    }

    /// Handles the origin's `End` note.
    fn on_end(&mut self, cx: &mut Context, key: FlowKey, complete: bool) {
        let large = self.flows.get(&key).and_then(|flow| flow.large.as_ref());
        let whole = large.is_some_and(|l| l.length.is_none_or(|length| l.bytes == length));
        let end = if complete && whole {
            LargeEnd::Complete
        } else {
            LargeEnd::CutShort
        };
        self.end_incoming(cx, key, end);
    }

    /// Tells the reader how the payload ended.
    pub(super) fn end_incoming(&mut self, cx: &mut Context, key: FlowKey, end: LargeEnd) {
        let Some(flow) = self.flows.get_mut(&key) else {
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
        flow.clear_early();
        if let Some(inbox) = inbox {
            let origin = origin_of(key);
            let flow = key.flow;
            cx.deliver_to(&inbox, Delivery::LargeEnd { origin, flow, end });
        }
    }

    /// Refuses a payload that exceeds this node's limit, and tells both the reader and the origin.
    fn refuse_large(&mut self, cx: &mut Context, key: FlowKey) {
        self.end_incoming(cx, key, LargeEnd::TooLarge);
        self.report(cx, key, true);
    }

    /// Tells the origin if this member needs nothing more of the payload.
    ///
    /// The `Finished` frame travels in the session, which is reliable, so this node may then forget the flow.
    pub(super) fn report_finished(&mut self, cx: &mut Context, key: FlowKey) {
        let Some(flow) = self.flows.get(&key) else {
            return;
        };
        let ended = flow.large.as_ref().is_some_and(|l| l.stage == Stage::Ended);
        if ended && is_unreported(flow) {
            self.report(cx, key, false);
        }
    }

    /// Sends `Finished` to the origin.
    /// Without a session with the origin's incarnation, the report is retried later: this node may have learned of that incarnation from other members first.
    fn report(&mut self, cx: &mut Context, key: FlowKey, refused: bool) {
        let Some(flow) = self.flows.get(&key) else {
            return;
        };
        let head = DataHead::Finished {
            flow: key.flow,
            registration: flow.registration(),
            refused,
            is_skipped: flow.has_skips(),
        };
        let to = Recipient {
            node: key.origin,
            epoch: key.epoch,
        };
        let present = flow.own_epoch() == cx.me.epoch;
        if present && cx.push(to, &head, Bytes::new(), Cargo::Plain).is_none() {
            return;
        }
        let flow = self.flows.get_mut(&key);
        if let Some(large) = flow.and_then(|flow| flow.large.as_mut()) {
            large.reported = true;
        }
    }

    /// Retries the `Finished` reports that could not be sent earlier.
    pub(super) fn report_unreported(&mut self, cx: &mut Context) {
        let over = |flow: &FlowIn| {
            let large = flow.large.as_ref().filter(|large| !large.reported)?;
            Some((flow.key, large.stage))
        };
        let over: Vec<(FlowKey, Stage)> = self.flows.values().filter_map(over).collect();
        for (key, stage) in over {
            match stage {
                Stage::Refused => self.report(cx, key, true),
                Stage::Ended => self.report_finished(cx, key),
                Stage::Open | Stage::Closed => {}
            }
        }
    }

    /// Cuts all open large payloads short, because the incarnation of this node to which they were addressed has ended.
    pub(crate) fn cut_all_short(&mut self, cx: &mut Context) {
        let open = |flow: &&FlowIn| flow.large.as_ref().is_some_and(|l| l.stage == Stage::Open);
        let open: Vec<FlowKey> = self.flows.values().filter(open).map(|f| f.key).collect();
        for key in open {
            self.end_incoming(cx, key, LargeEnd::CutShort);
        }
    }

    /// Gives up a large payload whose origin's incarnation ended long ago; if its announcement has not been delivered, it never will be.
    pub(crate) fn forget_orphan(&mut self, cx: &mut Context, key: FlowKey) {
        self.cut_short(cx, key);
        self.abandon_unannounced(cx, key);
    }

    /// Tells the reader that the rest of the payload will never arrive.
    pub(crate) fn cut_short(&mut self, cx: &mut Context, key: FlowKey) {
        if planted!(LargeCutUnreported) {
            return;
        }
        self.end_incoming(cx, key, LargeEnd::CutShort);
    }

    /// Forgets the large payloads that are over and that no member has asked about for a while.
    pub(super) fn forget_finished(&mut self, cx: &mut Context, now: Time) {
        let linger = if self.flows.len() > FLOWS_IN_MAX / 2 {
            Duration::ZERO
        } else {
            LINGER
        };
        let mut finished = Vec::new();
        for flow in self.flows.values_mut() {
            // Keep an unreported payload: the origin would wait forever if this node forgot it before there was a session to report in.
            let is_done = flow.is_idle() && !is_unreported(flow);
            let Some(large) = &mut flow.large else {
                continue;
            };
            if large.stage == Stage::Open || !is_done {
                large.idle_since = None;
            } else if *large.idle_since.get_or_insert(now) + linger <= now {
                finished.push(flow.key);
            }
        }
        for key in finished {
            self.flows.remove(&key);
            self.finished.insert(key);
            cx.links.forget_flow(key);
        }
        let after = cx.limits.forget_after;
        let over = |node: NodeId, epoch| {
            let member = cx.group.membership.member(node);
            let present = |Identity { epoch: present, .. }| present == epoch;
            !member.is_some_and(|member| present(member.record.identity))
        };
        for (node, epoch) in self.finished.forget(now, after, over) {
            self.forgotten.insert_incarnation(node, epoch);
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

/// How long a finished large payload is remembered for other members that ask about it, unless there are too many flows.
const LINGER: Duration = Duration::from_secs(5);
/// The maximum number of entries in `Receiver::orphans`.
const ORPHANS_MAX: usize = 1_024;
/// The maximum length of a payload, in bytes.
const LENGTH_MAX: u64 = 1 << 62;
/// The maximum number of ranges kept for one incarnation.
/// Beyond it, the lowest ranges are merged, and the payloads between them count as over.
const RANGES_MAX: usize = 1_024;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_behave_like_a_set(numbers in proptest::collection::vec(0u32..40, 0..60), stability in 0u32..40) {
            let mut incarnation = FinishedRanges::default();
            let mut set = std::collections::BTreeSet::new();
            for number in numbers {
                incarnation.insert(number);
                set.insert(number);
            }
            for number in 0..42 {
                prop_assert_eq!(incarnation.contains(number), set.contains(&number));
            }
            incarnation.raise(stability);
            for number in 0..42 {
                prop_assert_eq!(incarnation.contains(number), number < stability || set.contains(&number));
            }
            let ranges: Vec<_> = incarnation.ranges.iter().collect();
            prop_assert!(ranges.windows(2).all(|two| *two[0].1 + 1 < *two[1].0));
        }
    }

    #[test]
    fn only_large_payloads_are_ever_over() {
        let key = |flow| FlowKey {
            origin: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            flow,
        };
        let large = |number| key(FlowId::large(number).expect("a small number"));
        let mut finished = Finished::default();
        finished.insert(large(0));
        finished.raise(large(0), large(3).flow);
        assert!(finished.contains(large(2)) && !finished.contains(large(3)));
        assert!(!finished.contains(key(FlowId(14))));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut incarnation = FinishedRanges::default();
        for number in 0..10 * RANGES_MAX as u32 {
            incarnation.insert(2 * number);
        }
        assert_eq!(incarnation.ranges.len(), RANGES_MAX);
        assert!(incarnation.contains(1) && !incarnation.contains(20 * RANGES_MAX as u32 - 1));
        incarnation.insert(u32::MAX);
        assert!(incarnation.contains(u32::MAX));
    }
}
