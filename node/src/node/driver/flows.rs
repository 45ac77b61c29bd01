//! From the outboxes of the application into the engine.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::{Accepted, Batch, Engine, FlowId, FlowTable, MulticastError, Seq};

use super::Driver;
use super::sharing::Successor;
use crate::error::NotSent;
use crate::messaging::large::upload::Announcement;
use crate::messaging::multicast::receipt::HolderOutcome;
use crate::messaging::multicast::sequence::Sequence;
use crate::messaging::multicast::settlement::{Addressees, MemberCount};
use crate::messaging::multicast::{Content, Outbox, OutboxEntry, QueuedRequestAll};
use crate::node::shared::Shared;
use crate::node::simulation::Sight;

/// The flows that are open.
#[derive(Default)]
pub(super) struct Flows {
    flows: FlowTable<Flow>,
    /// Flows for which the engine has no room, and the successors.
    full: BTreeSet<FlowId>,
    pub(super) successors: Vec<Successor>,
    /// Flows that take batches again, in the order of their turns.
    writable: VecDeque<FlowId>,
    /// The full flow whose slowest holder was recorded last.
    slowest_noted: Option<FlowId>,
    /// Sequences for which the program follows each holder's acknowledgements.
    followed: Vec<Arc<Sequence>>,
    /// Flows whose members may have to be asked for their acknowledgements in this turn.
    pub(super) awaited: Vec<FlowId>,
    /// An empty queue for the next flow that has entries.
    spare: VecDeque<OutboxEntry>,
}

struct Flow {
    outbox: Arc<Outbox>,
    sequence: Arc<Sequence>,
    /// Entries taken from the outbox that the engine has not accepted yet.
    entries: VecDeque<OutboxEntry>,
    /// The last message that the engine has taken.
    last: Seq,
    /// The last message, by the outbox's numbers, whose acknowledgement the members were asked for.
    asked: Seq,
    skipped: Skipped,
    /// The pattern whose roles share the flow, if any do.
    pattern: Option<RoleName>,
    /// The room of the messages that were sent beyond the window. It returns when the flow is writable.
    overrun_cost: usize,
}

/// Sequence numbers that the outbox assigned and the engine did not: cancelled requests to all, and refused messages.
#[derive(Default)]
struct Skipped {
    /// For each run of skipped numbers, the engine's preceding number and the run's length. Settled runs are only counted.
    after: VecDeque<(Seq, u64)>,
    settled: u64,
}

impl Flows {
    /// Ties a flow that the engine has opened to the next sequence of its outbox.
    pub(super) fn opened(&mut self, id: FlowId, outbox: &Arc<Outbox>) {
        let sequence = outbox.sequence();
        sequence.flow.get_or_init(|| id);
        let flow = Flow {
            outbox: Arc::clone(outbox),
            sequence,
            entries: VecDeque::new(),
            last: Seq(0),
            asked: Seq(0),
            skipped: Skipped::default(),
            pattern: outbox.role.name.shared_by(),
            overrun_cost: 0,
        };
        self.flows.insert(id, flow);
        outbox.narrow(self.flows.len(), usize::MAX);
    }

    /// Ends a flow, unless messages wait for it; returns whether it did.
    pub(super) fn end_if_idle(&mut self, shared: &Shared, id: FlowId) -> bool {
        let ends = |flow: &Flow| flow.entries.is_empty() && flow.end(shared);
        let has_ended = !self.full.contains(&id) && self.flows.get(&id).is_some_and(ends);
        if has_ended {
            self.flows.remove(&id);
        }
        has_ended
    }

    /// Lets a flow send nothing until it is [writable](Self::writable).
    pub(super) fn hold_back(&mut self, flow: FlowId) {
        self.full.insert(flow);
    }

    /// The pattern whose roles share a flow.
    pub(super) fn pattern_of(&self, id: FlowId) -> Option<&RoleName> {
        self.flows.get(&id)?.pattern.as_ref()
    }

    pub(super) fn writable(&mut self, flow: FlowId) {
        self.writable.push_back(flow);
    }

    pub(super) fn settled(&mut self, flow: FlowId, upto: Seq) {
        if let Some(flow) = self.flows.get_mut(&flow) {
            flow.sequence
                .settlement
                .settle(flow.skipped.to_outbox_seq(upto));
            flow.skipped.forget(upto);
        }
    }

    pub(super) fn overtaken(&self, flow: FlowId, upto: Seq) {
        if let Some(flow) = self.flows.get(&flow) {
            let upto = flow.skipped.to_outbox_seq(upto);
            flow.sequence.settlement.settle(upto);
        }
    }

    pub(super) fn lost(&self, id: FlowId, node: NodeId, why: HolderOutcome, after: Seq, upto: Seq) {
        if let Some(flow) = self.flows.get(&id) {
            let after = flow.skipped.to_outbox_seq(after);
            let upto = flow.skipped.to_outbox_seq(upto);
            tracing::debug!(role = %flow.outbox.role.name, %node, ?why, ?after, ?upto, "a holder is lost");
            flow.sequence.settlement.lost(node, why, after, upto);
        }
    }

    pub(super) fn evicted(&self, id: FlowId, node: NodeId, after: Seq, upto: Seq) {
        if let Some(flow) = self.flows.get(&id) {
            let after = flow.skipped.to_outbox_seq(after);
            let upto = flow.skipped.to_outbox_seq(upto);
            tracing::warn!(role = %flow.outbox.role.name, %node, ?after, ?upto, "a holder is too slow and left out");
            flow.sequence.settlement.evicted(node, after, upto);
        }
    }

    pub(super) fn lags(&self, id: FlowId, node: NodeId, after: Seq, upto: Seq) {
        if let Some(flow) = self.flows.get(&id) {
            let after = flow.skipped.to_outbox_seq(after);
            let upto = flow.skipped.to_outbox_seq(upto);
            tracing::debug!(role = %flow.outbox.role.name, %node, ?after, ?upto, "a holder lags behind");
        }
    }

    pub(super) fn superseded(&self, id: FlowId, node: NodeId, first: Seq, last: Seq) {
        if let Some(flow) = self.flows.get(&id) {
            let first = flow.skipped.to_outbox_seq(first);
            let last = flow.skipped.to_outbox_seq(last);
            tracing::debug!(role = %flow.outbox.role.name, %node, ?first, ?last, "a holder gets later messages instead");
            flow.sequence.settlement.superseded(node, first, last);
        }
    }

    pub(super) fn skipped(&self, id: FlowId, node: NodeId, first: Seq, last: Seq) {
        if let Some(flow) = self.flows.get(&id) {
            let first = flow.skipped.to_outbox_seq(first);
            let last = flow.skipped.to_outbox_seq(last);
            flow.sequence.settlement.skipped(node, first, last);
        }
    }

    pub(super) fn readmitted(&self, id: FlowId, node: NodeId, start: Seq) {
        if let Some(flow) = self.flows.get(&id) {
            let start = flow.skipped.to_outbox_seq(start);
            tracing::info!(role = %flow.outbox.role.name, %node, ?start, "a holder that was too slow is back");
        }
    }

    pub(super) fn stable(&self, flow: FlowId, upto: Seq) {
        if let Some(flow) = self.flows.get(&flow) {
            flow.sequence
                .settlement
                .stable(flow.skipped.to_outbox_seq(upto));
        }
    }

    pub(super) fn unstable(&self, flow: FlowId, first: Seq, upto: Seq) {
        if let Some(flow) = self.flows.get(&flow) {
            let first = flow.skipped.to_outbox_seq(first);
            let upto = flow.skipped.to_outbox_seq(upto);
            flow.sequence.settlement.unstable(first, upto);
        }
    }

    /// Starts tracking each holder's acknowledgements for a sequence.
    pub(super) fn follow(&mut self, sequence: Arc<Sequence>) {
        if !self
            .followed
            .iter()
            .any(|known| Arc::ptr_eq(known, &sequence))
        {
            self.followed.push(sequence);
        }
    }

    /// The next entry for the engine.
    fn next_entry(&mut self, id: FlowId) -> Option<OutboxEntry> {
        let flow = self.flows.get_mut(&id)?;
        if self.full.remove(&id) {
            flow.outbox.set_slowest(None);
            if flow.overrun_cost > 0 {
                flow.outbox.release(std::mem::take(&mut flow.overrun_cost));
            }
        }
        let entry = flow.entries.pop_front();
        if entry.is_none() {
            self.spare = std::mem::take(&mut flow.entries);
        }
        entry
    }

    /// The flows without room whose roles match a pattern.
    pub(super) fn full_matching(&self, pattern: &RoleName) -> Vec<FlowId> {
        let matches = |id: &FlowId| pattern.matches(&self.flows[id].outbox.role.name);
        self.full.iter().copied().filter(matches).collect()
    }

    /// What waits in the outboxes of the flows without room.
    pub(super) fn blocked_bytes(&self) -> usize {
        let taken = |flow: &Flow| flow.entries.iter().map(OutboxEntry::bytes).sum::<usize>();
        let waiting = |flow| taken(flow) + flow.outbox.bytes();
        self.blocked().map(waiting).sum()
    }

    /// Gives the outbox of each flow its share of the memory, and no more than a window if the flow has no room.
    pub(super) fn narrow_outboxes(&self, window_bytes: usize) {
        let flows = self.flows.len();
        for flow in self.flows.values() {
            flow.outbox.narrow(flows, usize::MAX);
        }
        for flow in self.blocked() {
            flow.outbox.narrow(flows, window_bytes);
        }
    }

    fn blocked(&self) -> impl Iterator<Item = &Flow> {
        self.full.iter().filter_map(|id| self.flows.get(id))
    }

    /// Requeues an entry for which the engine has no room.
    fn requeue(&mut self, id: FlowId, entry: OutboxEntry) {
        if let Some(flow) = self.flows.get_mut(&id) {
            flow.entries.push_front(entry);
            self.full.insert(id);
        }
    }

    /// Whether the engine has taken all that the open flows were given.
    pub(super) fn is_empty(&self) -> bool {
        self.flows.values().all(|flow| flow.entries.is_empty())
            && !self.blocked().any(|flow| flow.outbox.has_messages())
    }
}

impl Skipped {
    /// Translates the engine's sequence number to the outbox's.
    fn to_outbox_seq(&self, seq: Seq) -> Seq {
        let open = self.after.iter().filter(|(after, _)| *after < seq);
        let open: u64 = open.map(|(_, count)| count).sum();
        Seq(seq.0 + self.settled + open)
    }

    /// Forgets the runs up to this message, which is not translated again.
    fn forget(&mut self, upto: Seq) {
        while let Some(&(after, count)) = self.after.front()
            && after <= upto
        {
            self.after.pop_front();
            self.settled += count;
        }
    }
}

impl Flow {
    /// Ends the sequence of the outbox, unless messages wait there; returns whether it did.
    fn end(&self, shared: &Shared) -> bool {
        let Some(pattern) = &self.pattern else {
            return self.outbox.end_sequence();
        };
        // The lock keeps the senders from appending between these steps.
        let mut sharing = shared.sharing();
        let has_ended = self.outbox.end_sequence();
        if has_ended {
            sharing.end(pattern);
        }
        has_ended
    }

    /// Records that the engine has accepted an entry, and releases its room.
    fn taken(&mut self, id: FlowId, cost: usize, accepted: &Accepted, engine: &Engine) {
        self.outbox.release(cost);
        self.sent(id, accepted, engine);
    }

    fn sent(&mut self, id: FlowId, accepted: &Accepted, engine: &Engine) {
        self.last = accepted.last;
        let first = self.skipped.to_outbox_seq(accepted.first);
        let own = engine.is_holder(&self.outbox.role.name);
        let members = MemberCount {
            all: accepted.members,
            others: accepted.members.saturating_sub(usize::from(own)),
        };
        let last = self.skipped.to_outbox_seq(accepted.last);
        let version = engine.destination_version(id);
        let nodes = || Addressees {
            members: engine.destinations(id).into(),
            evicted: engine.left_out(id),
        };
        let settlement = &self.sequence.settlement;
        settlement.sent(first, last, version, members, nodes);
        let epoch = engine.identity().epoch;
        settlement.numbers.sent(first, last, epoch, accepted.first);
    }

    /// What a witness sees of a batch that the engine has taken.
    fn accepted<'a>(&'a self, id: FlowId, accepted: &'a Accepted, batch: &'a Batch) -> Sight<'a> {
        Sight::Accepted {
            flow: id,
            role: &self.outbox.role.name,
            mode: self.outbox.mode,
            accepted,
            batch,
        }
    }

    /// Skips an entry of `count` messages that the engine will never take.
    fn skip(&mut self, cost: usize, count: u64) {
        self.outbox.release(cost);
        match self.skipped.after.back_mut() {
            Some((after, skipped)) if *after == self.last => *skipped += count,
            _ => self.skipped.after.push_back((self.last, count)),
        }
    }

    /// Records that the engine refused a batch; it may accept the next one.
    fn refuse(&mut self, cost: usize, count: u64) {
        self.skip(cost, count);
        // The outbox has assigned the engine's numbers plus the skipped ones.
        let last = self.skipped.to_outbox_seq(Seq(self.last.0 + 1)).0 - 1;
        let first = last + 1 - count;
        self.sequence.settlement.refused(Seq(first), Seq(last));
    }
}

impl Driver {
    /// Sends the contents of an outbox, as far as there is room.
    pub(super) fn send_outbox(&mut self, outbox: &Arc<Outbox>) {
        let Some(id) = outbox.flow().or_else(|| self.open_for_messages(outbox)) else {
            return;
        };
        let Some(flow) = self.flows.flows.get_mut(&id) else {
            return;
        };
        // A full flow leaves the rest in the outbox, whose bound holds the senders back.
        if !self.flows.full.contains(&id) {
            // All flows use one queue in turn, and only a full one keeps it.
            if flow.entries.is_empty() {
                flow.entries = std::mem::take(&mut self.flows.spare);
            }
            outbox.take(&self.shared.openings, &mut flow.entries);
            self.send_entries(id);
        }
    }

    /// Resumes the flows that became writable; returns whether there were any.
    pub(super) fn send_writable(&mut self) -> bool {
        let mut any = false;
        while let Some(id) = self.flows.writable.pop_front() {
            any = true;
            if id.is_large() {
                self.resume_upload(id);
                continue;
            }
            self.send_entries(id);
            if !self.flows.full.contains(&id)
                && let Some(flow) = self.flows.flows.get(&id)
            {
                let outbox = Arc::clone(&flow.outbox);
                self.send_outbox(&outbox);
            }
        }
        any
    }

    /// Asks for the acknowledgements that receipts wait for; returns whether it did.
    pub(super) fn request_acks(&mut self) -> bool {
        let mut any = false;
        for id in self.flows.awaited.drain(..) {
            let Some(flow) = self.flows.flows.get_mut(&id) else {
                continue;
            };
            let sent = flow.skipped.to_outbox_seq(flow.last);
            if flow.asked < sent.min(flow.sequence.awaited()) {
                flow.asked = sent;
                self.engine.request_acks(self.now, id);
                any = true;
            }
        }
        any
    }

    /// Hands over what was taken out of an outbox, until the engine has no room.
    fn send_entries(&mut self, id: FlowId) {
        while let Some(OutboxEntry { content, cost }) = self.flows.next_entry(id) {
            let refused = match content {
                Content::Batch(batch) => self.send_batch(id, batch, cost),
                Content::RequestAll(request) => self.send_request_all(id, request, cost),
                Content::Large(announcement) => self.send_large(id, announcement, cost),
            };
            if let Some(content) = refused {
                let sight = || Sight::Refused { flow: id };
                self.witnessed.saw(&self.engine, sight);
                self.flows.requeue(id, OutboxEntry { content, cost });
                self.note_slowest_of(id);
                self.counters.full.increment(1);
                return;
            }
        }
    }

    /// Sends the messages of a shared flow up to `last` although its window is full; returns whether there were any.
    ///
    /// Their room stays in use, so the flow exceeds its window by one outbox at most.
    pub(super) fn overrun_window(&mut self, id: FlowId, last: Seq) -> bool {
        let is_full = self.flows.full.contains(&id);
        let flow = self.flows.flows.get_mut(&id);
        let Some(flow) = flow.filter(|flow| is_full && flow.last < last) else {
            return false;
        };
        flow.outbox.take(&self.shared.openings, &mut flow.entries);
        let entries = std::mem::take(&mut flow.entries);
        let has_any = !entries.is_empty();
        for OutboxEntry { content, cost } in entries {
            let Content::Batch(batch) = content else {
                unreachable!("a shared flow has only plain messages");
            };
            self.witnessed.saw(&self.engine, || Sight::Asks);
            let accepted = (self.engine).multicast_beyond_window(self.now, id, batch.clone());
            let accepted = accepted.expect("the flow is open, and needs no number of holders");
            self.on_batch_sent(id, &accepted, &batch).overrun_cost += cost;
        }
        has_any
    }

    #[inline]
    fn on_batch_sent(&mut self, id: FlowId, accepted: &Accepted, batch: &Batch) -> &mut Flow {
        let flow = self.flows.flows.get_mut(&id);
        let flow = flow.expect("the engine accepts batches only in open flows");
        flow.sent(id, accepted, &self.engine);
        if flow.sequence.awaited() > flow.asked {
            self.flows.awaited.push(id);
        }
        let sight = || flow.accepted(id, accepted, batch);
        self.witnessed.saw(&self.engine, sight);
        let role = Some(&flow.outbox.role.name);
        self.counters.messages_sent.add(role, batch.count().into());
        self.counters.bytes_sent.increment(batch.len_bytes() as u64);
        flow
    }

    /// Records the slowest holders of the next few full flows, which may change while a flow is full.
    pub(super) fn note_slowest(&mut self) {
        let full = &self.flows.full;
        if full.is_empty() {
            return;
        }
        let after = (self.flows.slowest_noted).map_or(Bound::Unbounded, Bound::Excluded);
        let in_turn = full.range((after, Bound::Unbounded)).chain(full);
        for &id in in_turn.take(full.len().min(SLOWEST_NOTED_MAX)) {
            self.note_slowest_of(id);
            self.flows.slowest_noted = Some(id);
        }
    }

    fn note_slowest_of(&self, id: FlowId) {
        if let Some(flow) = self.flows.flows.get(&id) {
            flow.outbox.set_slowest(self.engine.slowest(id));
        }
    }

    /// Publishes each holder's acknowledgements for the sequences that are followed.
    pub(super) fn note_acknowledged(&mut self) {
        if self.flows.followed.is_empty() {
            return;
        }
        let mut followed = std::mem::take(&mut self.flows.followed);
        followed.retain(|sequence| sequence.settlement.reserves_slot());
        for sequence in &followed {
            let Some(&id) = sequence.flow.get() else {
                continue;
            };
            if let Some(flow) = self.flows.flows.get(&id) {
                let acknowledged = self.engine.acknowledged(id).into_iter();
                let renumber = |(node, upto)| (node, flow.skipped.to_outbox_seq(upto));
                sequence.settlement.acknowledged(acknowledged.map(renumber));
            }
        }
        self.flows.followed = followed;
    }

    /// Hands a batch to the engine; gives it back if there is no room.
    fn send_batch(&mut self, id: FlowId, batch: Batch, cost: usize) -> Option<Content> {
        let flow = self.flows.flows.get_mut(&id)?;
        self.witnessed.saw(&self.engine, || Sight::Asks);
        match self.engine.multicast(self.now, id, batch.clone()) {
            Ok(accepted) => {
                flow.outbox.release(cost);
                self.on_batch_sent(id, &accepted, &batch);
            }
            Err(MulticastError::Full) => return Some(Content::Batch(batch)),
            Err(MulticastError::TooFewHolders { .. }) => flow.refuse(cost, batch.count().into()),
            Err(error) => {
                let why = NotSent::from_multicast(error, flow.outbox.role.name.as_str());
                tracing::warn!(%why, "messages were not sent");
                flow.outbox.refuse(why);
                flow.outbox.close();
                flow.entries.clear();
            }
        }
        None
    }

    /// Announces a large payload; gives it back if there is no room.
    fn send_large(
        &mut self,
        id: FlowId,
        announcement: Announcement,
        cost: usize,
    ) -> Option<Content> {
        let flow = self.flows.flows.get_mut(&id)?;
        let upload = Arc::clone(&announcement.0);
        if !upload.begin() {
            flow.skip(cost, 1);
            return None;
        }
        self.witnessed.saw(&self.engine, || Sight::Asks);
        match self
            .engine
            .open_large(self.now, id, upload.length, upload.headers.clone())
        {
            Ok((large, accepted)) => {
                flow.taken(id, cost, &accepted, &self.engine);
                let sight = || Sight::Announced {
                    flow: id,
                    role: &flow.outbox.role.name,
                    mode: flow.outbox.mode,
                    accepted: &accepted,
                    large,
                    headers: &upload.headers,
                    length: upload.length,
                };
                self.witnessed.saw(&self.engine, sight);
                let role = Some(&flow.outbox.role.name);
                self.counters.messages_sent.add(role, 1);
                let awaited = flow.outbox.has_large_waiters();
                let seq = flow.skipped.to_outbox_seq(accepted.last);
                let to = flow.sequence.settlement.nodes(seq);
                let members = self.engine.destinations(id);
                let left_out = self.engine.left_out(id).into_iter();
                for node in left_out.filter(|node| !members.contains(node)) {
                    upload.evicted(node);
                }
                self.begin_upload(
                    large,
                    &upload,
                    to.expect("the history keeps the latest destination set"),
                );
                if awaited {
                    self.engine.await_large(self.now, id);
                }
            }
            Err(MulticastError::Full) => {
                upload.defer();
                return Some(Content::Large(announcement));
            }
            Err(error) => {
                flow.skip(cost, 1);
                let role = flow.outbox.role.name.as_str();
                upload.not_sent(NotSent::from_multicast(error, role));
            }
        }
        None
    }

    /// Hands a request to all to the engine; gives it back if there is no room.
    fn send_request_all(
        &mut self,
        id: FlowId,
        request: QueuedRequestAll,
        cost: usize,
    ) -> Option<Content> {
        let flow = self.flows.flows.get_mut(&id)?;
        let QueuedRequestAll { question, mut slot } = request;
        if slot.is_cancelled() {
            flow.skip(cost, 1);
            return None;
        }
        let until = self.clock.time(question.deadline);
        let payload = question.payload.clone();
        self.witnessed.saw(&self.engine, || Sight::Asks);
        match self
            .engine
            .request_all(self.now, id, payload, until, question.wants_each)
        {
            Ok((call, accepted)) => {
                let bytes = question.payload.bytes.len();
                self.engine.renew_request_all(call, question.renewal, bytes);
                flow.taken(id, cost, &accepted, &self.engine);
                if self.witnessed.is_watched() {
                    let gathers = || Sight::Gathers {
                        call,
                        role: &flow.outbox.role.name,
                        deadline: until,
                    };
                    self.witnessed.saw(&self.engine, gathers);
                    let payload = question.payload;
                    let batch =
                        Batch::single(payload.bytes, Some(call)).with_headers(payload.headers);
                    let sight = || flow.accepted(id, &accepted, &batch);
                    self.witnessed.saw(&self.engine, sight);
                }
                let role = Some(&flow.outbox.role.name);
                self.counters.messages_sent.add(role, 1);
                self.counters.calls.add(role, 1);
                slot.sent(self.engine.awaited(call).len());
                self.begin_call(call, slot);
                self.engine.refuse_for_left_out(call, id);
            }
            Err(MulticastError::Full) => {
                return Some(Content::RequestAll(QueuedRequestAll { question, slot }));
            }
            Err(error) => {
                flow.skip(cost, 1);
                slot.fail(NotSent::from_multicast(
                    error,
                    flow.outbox.role.name.as_str(),
                ));
            }
        }
        None
    }
}

/// For how many full flows one turn of the driver records the slowest holder. This is a guess.
const SLOWEST_NOTED_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_that_the_engine_never_took_are_stepped_over() {
        let mut skipped = Skipped::default();
        skipped.after.extend([(Seq(2), 2), (Seq(5), 1)]);
        let renumber =
            |skipped: &Skipped| [1, 2, 3, 5, 6].map(|seq| skipped.to_outbox_seq(Seq(seq)).0);
        assert_eq!(renumber(&skipped), [1, 2, 5, 7, 9]);
        skipped.forget(Seq(4));
        assert_eq!(renumber(&skipped)[2..], [5, 7, 9]);
        skipped.forget(Seq(6));
        assert_eq!(skipped.to_outbox_seq(Seq(7)), Seq(10));
    }
}
