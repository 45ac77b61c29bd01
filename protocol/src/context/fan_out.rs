//! Hands the deliveries of a flow to every inbox that matches its role, as far as the inbox's filter accepts them.
//!
//! To its flows, the node is one member however many inboxes it has.
//! So a batch counts as taken when every inbox that got any of it has taken that, and so have the batches before it.
//! A node that never had a pattern, a filter or two subscriptions of one role skips all of this, for the flows that wait for slow members.
//!
//! The origin of any other flow would evict the whole node for one slow inbox.
//! So shortly before that, an inbox that holds up a neighbour counts as *stalled*: it gets a [buffer](super::buffers), and the flow goes on without it.
//! A flow that waits for slow members does that only for a stuck inbox, which `engine/readers.rs` finds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::api::headers::Filter;
use crate::api::mode::SlowMembers;
use crate::api::{
    Delivery, Event, FlowId, Gap, InboxId, Lagged, LargeEnd, Output, Seq, Started, Ticket,
    TicketKind,
};
use crate::context::buffers::Source;
use crate::context::{Context, Notice};
use crate::flow::LARGE_OPEN_MAX;
use crate::group::patterns::Outlet;
use crate::wire::batch::{BATCH_OVERHEAD_BYTES, Batch};
use crate::wire::digest::Span;
use crate::wire::{FlowKey, WHOLE_PAYLOAD};

/// Stands for all inboxes in the undivided deliveries that the simulator asks for.
pub(crate) const WHOLE_NODE: InboxId = InboxId(0);

/// What the inboxes that share flows have yet to take, and where they begin.
#[derive(Debug, Default)]
pub(crate) struct FanOut {
    /// For each flow, in the order of delivery. The flow's window bounds it.
    untaken: BTreeMap<FlowKey, VecDeque<Untaken>>,
    last_number: u64,
    /// For those of these flows that do not wait for slow members.
    pressures: BTreeMap<FlowKey, Pressure>,
    /// When an inbox may next count as stalled.
    pub(crate) review_at: Option<Time>,
    /// Whether each delivery is also shown undivided; see `Engine::show_whole_node`.
    pub(crate) is_shown: bool,
    /// An inbox has one entry for each flow that the node was receiving when the inbox opened.
    starts: BTreeMap<(Lineage, InboxId), LateStart>,
    /// The large payloads that ended last, each with the newest inbox at that time.
    /// A payload may end and be forgotten while its announcement is held back.
    ended: VecDeque<(FlowKey, InboxId)>,
    /// The large payloads whose announcements a stalled inbox has missed last. Their own flows may begin later, and carry the report.
    missed: VecDeque<FlowKey>,
    /// The flows that were closed last in a later incarnation of their origin than the one in which they began.
    /// Messages of the earlier incarnations may still be delivered, or reported as lost.
    closed: VecDeque<SharedFlow>,
    /// The inboxes whose programs confirm nothing; see `Engine::exclude_from_acks`.
    pub(crate) unacknowledging: BTreeSet<InboxId>,
}

/// How close this node is to being evicted from a flow.
#[derive(Debug)]
struct Pressure {
    role: RoleName,
    slow: SlowMembers,
    /// How long an inbox may hold the flow up.
    patience: Duration,
    /// How much of the window the untaken deliveries use.
    bytes: usize,
    window: usize,
    /// Since when that is half of it, without progress that the origin would notice.
    since: Option<Time>,
    is_evicted: bool,
}

/// How far a node has come in a flow that an inbox may join.
#[derive(Clone, Debug)]
pub(crate) struct SharedFlow {
    pub(crate) key: FlowKey,
    pub(crate) role: RoleName,
    /// The origin's incarnation in which the flow began.
    pub(crate) born: Epoch,
    /// The last message that the node has delivered.
    pub(crate) delivered: u64,
}

/// One delivery of a flow.
#[derive(Debug)]
pub(crate) struct Untaken {
    number: u64,
    /// The flow's own ticket for it.
    pub(crate) ticket: Ticket,
    /// Its first message; 0 for a chunk.
    pub(crate) first: u64,
    /// What it adds to the flow's [`Pressure`].
    bytes: usize,
    /// What the inboxes got of it, ordered by inbox.
    parts: Vec<Part>,
    /// How many of these are not taken.
    waiting: usize,
}

/// Consecutive messages of a delivery that went to one inbox.
#[derive(Debug)]
struct Part {
    inbox: InboxId,
    messages: Span,
    is_taken: bool,
}

impl Untaken {
    /// The parts that an inbox has not taken, in the order in which it takes them.
    fn parts_of(&mut self, inbox: InboxId) -> impl Iterator<Item = &mut Part> {
        let first = self.parts.partition_point(|part| part.inbox < inbox);
        let own = self.parts[first..].iter_mut();
        let own = own.take_while(move |part| part.inbox == inbox);
        own.filter(|part| !part.is_taken)
    }

    /// Counts up to so many parts of an inbox as taken, and returns how many there were.
    fn take(&mut self, inbox: InboxId, count_max: usize) -> usize {
        let mut count = 0;
        for part in self.parts_of(inbox).take(count_max) {
            part.is_taken = true;
            count += 1;
        }
        self.waiting -= count;
        count
    }

    fn waiting_inboxes(&self) -> impl Iterator<Item = InboxId> {
        let waiting = self.parts.iter().filter(|part| !part.is_taken);
        waiting.map(|part| part.inbox)
    }
}

/// A flow over all incarnations of its origin's process, through which it keeps its id and its numbers.
///
/// A process that restarts uses the same ids for other flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lineage {
    origin: NodeId,
    flow: FlowId,
    /// The incarnation in which the flow began.
    born: Epoch,
}

impl Lineage {
    fn of(key: FlowKey, born: Epoch) -> Self {
        let FlowKey { origin, flow, .. } = key;
        Lineage { origin, flow, born }
    }

    /// The entries of all inboxes for the lineages with this id that began from `born` to the flow's own incarnation.
    fn since(key: FlowKey, born: Epoch) -> RangeInclusive<(Lineage, InboxId)> {
        let last = Lineage::of(key, key.epoch.max(born));
        (Lineage::of(key, born), InboxId(0))..=(last, InboxId(u64::MAX))
    }
}

/// Where an inbox begins in a flow that the node was already receiving for another inbox.
#[derive(Debug)]
struct LateStart {
    /// The last incarnation of the origin that is known to continue the flow.
    latest: Epoch,
    first: u64,
    is_reported: bool,
}

impl FanOut {
    /// Records that an inbox gets a flow's messages from `first` on. It gets nothing of a large payload that has begun.
    pub(crate) fn begin_late(&mut self, inbox: InboxId, key: FlowKey, born: Epoch, first: u64) {
        let start = self.starts.entry((Lineage::of(key, born), inbox));
        let start = start.or_insert(LateStart {
            latest: key.epoch,
            first,
            is_reported: first == 1,
        });
        start.latest = start.latest.max(key.epoch);
        start.first = start.first.max(first);
        start.is_reported &= first == 1;
    }

    /// Records that a flow which began in the origin's incarnation `born` continues under this key.
    pub(crate) fn continue_flow(&mut self, key: FlowKey, born: Epoch) {
        for ((lineage, _), start) in self.starts.range_mut(Lineage::since(key, born)) {
            if lineage.born == born {
                start.latest = start.latest.max(key.epoch);
            }
        }
    }

    /// Forgets where inboxes began in a flow that was closed.
    pub(crate) fn forget_flow(&mut self, key: FlowKey, born: Epoch) {
        let lineage = Lineage::of(key, born);
        let own = (lineage, InboxId(0))..=(lineage, InboxId(u64::MAX));
        while let Some((&start, _)) = self.starts.range(own.clone()).next() {
            self.starts.remove(&start);
        }
    }

    /// Remembers a closed flow that began in an earlier incarnation of its origin, in place of the oldest such flow.
    pub(crate) fn remember_closed(&mut self, flow: SharedFlow) {
        if self.closed.len() == CLOSED_MAX
            && let Some(oldest) = self.closed.pop_front()
        {
            self.forget_flow(oldest.key, oldest.born);
        }
        self.closed.push_back(flow);
    }

    pub(super) fn len(&self) -> usize {
        self.untaken.len() + self.pressures.len() + self.starts.len()
    }

    /// The closed flows whose earlier incarnations may still deliver something.
    pub(crate) fn closed(&self) -> impl Iterator<Item = &SharedFlow> {
        self.closed.iter()
    }

    /// Forgets the deliveries to an incarnation of this node that has ended.
    pub(crate) fn forget_untaken(&mut self) {
        self.untaken.clear();
        self.pressures.clear();
    }

    /// The deliveries of a flow that do not count as taken yet, oldest first.
    pub(crate) fn untaken(&self, key: FlowKey) -> impl Iterator<Item = &Untaken> {
        self.untaken.get(&key).into_iter().flatten()
    }

    fn misses_payload(&self, inbox: InboxId, key: FlowKey) -> bool {
        let lineage = Lineage::of(key, key.epoch);
        self.starts.contains_key(&(lineage, inbox))
    }

    /// Whether a large payload had ended when an inbox opened.
    fn has_ended_before(&self, inbox: InboxId, key: FlowKey) -> bool {
        let mut ended = self.ended.iter();
        ended.any(|&(payload, newest)| newest < inbox && payload == key)
    }

    #[cold]
    fn note_end(&mut self, end: &Delivery, newest: InboxId) {
        if self.ended.len() == ENDED_MAX {
            self.ended.pop_front();
        }
        self.ended.extend(flow_of(end).map(|key| (key, newest)));
    }

    /// Where an inbox begins in the latest lineage that this key continues. It skips the entries of the other inboxes, which may be thousands.
    fn late_start(&mut self, inbox: InboxId, key: FlowKey) -> Option<&mut LateStart> {
        if self.starts.is_empty() {
            return None;
        }
        let (first, last) = Lineage::since(key, Epoch(0)).into_inner();
        let mut end = Bound::Included(last);
        loop {
            let mut earlier = self.starts.range((Bound::Included(first), end));
            let (&(lineage, _), _) = earlier.next_back()?;
            let own = self.starts.get(&(lineage, inbox));
            if own.is_some_and(|start| key.epoch <= start.latest) {
                return self.starts.get_mut(&(lineage, inbox));
            }
            end = Bound::Excluded((lineage, InboxId(0)));
        }
    }

    /// The inboxes that have not taken all of a flow's deliveries.
    pub(crate) fn waiting_inboxes(&self, key: FlowKey) -> BTreeSet<InboxId> {
        self.untaken(key)
            .flat_map(Untaken::waiting_inboxes)
            .collect()
    }

    /// The messages that an inbox has got and not taken.
    pub(crate) fn unread(&mut self, inbox: InboxId) -> Vec<(FlowKey, Span)> {
        let mut unread = Vec::new();
        for (key, deliveries) in &mut self.untaken {
            let parts = deliveries.iter_mut().flat_map(|own| own.parts_of(inbox));
            unread.extend(parts.map(|part| (*key, part.messages)));
        }
        unread
    }

    /// Cuts off what precedes a late inbox's start. Returns the `Started` item that is due, and what is left of the delivery.
    fn clip(
        &mut self,
        inbox: InboxId,
        key: FlowKey,
        mut delivery: Delivery,
    ) -> (Option<Started>, Option<Delivery>) {
        if key.flow.is_large() {
            return (None, (!self.misses_payload(inbox, key)).then_some(delivery));
        }
        let Some(start) = self.late_start(inbox, key) else {
            return (None, Some(delivery));
        };
        let (first, last) = match &mut delivery {
            // An inbox starts between two batches.
            Delivery::Messages { first, .. } | Delivery::Large { seq: first, .. } => {
                let last = *first;
                (first, last)
            }
            Delivery::Gap(Gap::Range { first, last, .. })
            | Delivery::Lagged(Lagged { first, last, .. }) => (first, *last),
            Delivery::Started(started) => {
                start.is_reported = true;
                // A flow that starts over for another registration may replay earlier messages.
                start.first = start.first.min(started.first.0);
                return (None, Some(delivery));
            }
            _ => return (None, Some(delivery)),
        };
        if last.0 < start.first {
            // The chunks of a payload may still come, and would wait for their announcement.
            let unannounced = match delivery {
                Delivery::Large { origin, large, .. } => {
                    Some(Delivery::Unannounced { origin, large })
                }
                _ => None,
            };
            let is_read =
                |part: &Delivery| flow_of(part).is_some_and(|key| !self.misses_payload(inbox, key));
            return (None, unannounced.filter(is_read));
        }
        first.0 = first.0.max(start.first);
        let is_due = !std::mem::replace(&mut start.is_reported, true);
        let started = is_due.then_some(Started {
            origin: key.origin(),
            flow: key.flow,
            first: Seq(start.first),
            replayed: 0,
        });
        (started, Some(delivery))
    }
}

impl Context {
    /// Hands a delivery of a flow to the inboxes behind its outlet.
    // A call would copy the delivery once more.
    #[inline(always)]
    pub(crate) fn deliver_to(&mut self, outlet: &Outlet, delivery: Delivery) {
        if matches!(delivery, Delivery::LargeEnd { .. }) {
            let newest = InboxId(self.group.last_inbox);
            self.fan_out.note_end(&delivery, newest);
        }
        if self.group.fans_out || !outlet.slow.is_patient() {
            self.fan_out(outlet, delivery);
        } else {
            self.deliver(outlet.inbox, delivery);
        }
    }

    fn fan_out(&mut self, Outlet { role, slow, .. }: &Outlet, mut delivery: Delivery) {
        let key = flow_of(&delivery).expect("only flows have outlets");
        if self.fan_out.is_shown && self.group.fans_out {
            let inbox = WHOLE_NODE;
            let delivery = delivery.clone();
            self.out.push_back(Output::Deliver { inbox, delivery });
        }
        if key.flow.is_large() && self.fan_out.missed.contains(&key) {
            self.notices.push_back(Notice::Skipped(key, WHOLE_PAYLOAD));
        }
        let slow = *slow;
        let source = Source { key, role, slow };
        self.fan_out.last_number += 1;
        let Parts {
            waiting,
            holders,
            busy,
        } = self.deliver_parts(source, &delivery);
        let Some(&mut ticket) = ticket_of(&mut delivery) else {
            return;
        };
        let first = match &delivery {
            Delivery::Messages { first, batch, .. } => {
                if holders > 0 && batch.has_requests() {
                    self.notify(Notice::Requested {
                        origin: key.origin(),
                        batch: Box::new(batch.clone()),
                        inboxes: holders,
                        busy,
                    });
                }
                // The origin may count this node as a holder, and await its answer.
                if holders == 0 && key.origin != self.me.id {
                    self.refuse_requests(key.origin(), batch);
                }
                first.0
            }
            Delivery::Large { seq, .. } => seq.0,
            _ => 0,
        };
        let untaken = Untaken {
            number: self.fan_out.last_number,
            ticket,
            first,
            bytes: self.add_pressure(source, &delivery),
            waiting: waiting.len(),
            parts: waiting,
        };
        let deliveries = self.fan_out.untaken.entry(key).or_default();
        deliveries.push_back(untaken);
        self.release_taken(key);
        self.review_pressure(key);
    }

    /// Makes the receipt of a delivery report a skip, because it has gone only to programs that confirm nothing.
    fn report_unacknowledged(&mut self, key: FlowKey, delivery: &Delivery) {
        self.notices
            .push_back(Notice::Skipped(key, span_of(delivery)));
        if let Delivery::Large { large, .. } = *delivery {
            self.report_missed_payload(FlowKey { flow: large, ..key });
        }
    }

    /// Makes the receipt of a large payload report a skip.
    pub(super) fn report_missed_payload(&mut self, key: FlowKey) {
        self.notices.push_back(Notice::Skipped(key, WHOLE_PAYLOAD));
        if self.fan_out.missed.len() == ENDED_MAX {
            self.fan_out.missed.pop_front();
        }
        self.fan_out.missed.push_back(key);
    }

    /// Gives each inbox its parts of the flow's latest delivery.
    fn deliver_parts(&mut self, source: Source<'_>, delivery: &Delivery) -> Parts {
        let Source { key, role, slow } = source;
        let number = self.fan_out.last_number;
        let mut all = Parts::default();
        let mut parts = Vec::new();
        let headers = match delivery {
            // Filters do not apply to requests, and under the other policies each delivery reviews every inbox's buffer.
            Delivery::Messages { batch, .. } if !batch.has_requests() && slow.is_patient() => {
                Some(batch.headers().map_or(&[][..], |headers| headers))
            }
            _ => None,
        };
        // `None` until an inbox has got a part.
        let mut is_acknowledged = None;
        for inbox in self.group.inboxes_accepting(role, headers) {
            let (started, part) = self.fan_out.clip(inbox, key, delivery.clone());
            parts.extend(started.map(Delivery::Started));
            if let Some(part) = part {
                self.select(inbox, key, part, &mut parts);
            }
            let has_ticket = parts.iter_mut().any(|part| ticket_of(part).is_some());
            all.holders += usize::from(has_ticket && !self.group.inboxes[&inbox].role.is_pattern());
            if has_ticket && is_acknowledged != Some(true) {
                is_acknowledged = Some(!self.fan_out.unacknowledging.contains(&inbox));
            }
            if self.buffers.contains(inbox) && self.choose_buffer(inbox, source) {
                for part in parts.drain(..) {
                    all.busy += usize::from(!self.deliver_buffered(inbox, source, part));
                }
                self.end_stall_if_caught_up(inbox);
            }
            for mut part in parts.drain(..) {
                if let Some(ticket) = ticket_of(&mut part) {
                    ticket.kind = TicketKind::Part { key, number, inbox };
                    all.waiting.push(Part {
                        inbox,
                        messages: span_of(&part),
                        is_taken: false,
                    });
                }
                self.deliver_part(inbox, role, part);
            }
        }
        if is_acknowledged == Some(false) {
            self.report_unacknowledged(key, delivery);
        }
        all.waiting.sort_by_key(|part| part.inbox);
        all
    }

    pub(super) fn deliver_part(&mut self, inbox: InboxId, role: &RoleName, delivery: Delivery) {
        let output = if self.group.inboxes[&inbox].role.is_pattern() {
            Output::DeliverMatch {
                inbox,
                role: role.base(),
                delivery: Box::new(delivery),
            }
        } else {
            Output::Deliver { inbox, delivery }
        };
        self.out.push_back(output);
    }

    /// Appends what an inbox gets of a delivery. Subscribers get no requests, and filters do not apply to requests.
    pub(super) fn select(
        &self,
        id: InboxId,
        key: FlowKey,
        delivery: Delivery,
        parts: &mut Vec<Delivery>,
    ) {
        let inbox = &self.group.inboxes[&id];
        match &delivery {
            Delivery::Messages { batch, .. } if batch.has_requests() => {
                if !inbox.role.is_pattern() {
                    parts.push(delivery);
                }
            }
            Delivery::Messages {
                first,
                batch,
                is_causal,
                ticket,
                ..
            } if !inbox.filter.is_empty() => {
                let runs = accepted_runs(&inbox.filter, batch).into_iter();
                parts.extend(runs.map(|(offset, batch)| Delivery::Messages {
                    origin: key.origin(),
                    flow: key.flow,
                    first: Seq(first.0 + offset),
                    batch,
                    is_causal: *is_causal,
                    ticket: *ticket,
                }));
            }
            Delivery::Large { large, headers, .. } => {
                let origin = key.origin();
                let flow = *large;
                let payload = FlowKey { flow, ..key };
                let is_late = self.fan_out.misses_payload(id, payload)
                    || self.fan_out.has_ended_before(id, payload);
                let end = LargeEnd::CutShort;
                match (inbox.filter.accepts(headers), is_late) {
                    (true, false) => parts.push(delivery),
                    // Its first chunks went to other inboxes before this one existed.
                    (true, true) => {
                        parts.extend([delivery, Delivery::LargeEnd { origin, flow, end }]);
                    }
                    (false, false) => parts.push(Delivery::Unannounced {
                        origin,
                        large: flow,
                    }),
                    (false, true) => {}
                }
            }
            _ => parts.push(delivery),
        }
    }

    /// An inbox has taken one of its parts of a delivery.
    pub(crate) fn on_part_taken(&mut self, key: FlowKey, number: u64, inbox: InboxId) {
        let untaken = self.fan_out.untaken.get_mut(&key).and_then(|all| {
            let index = all.binary_search_by_key(&number, |untaken| untaken.number);
            let index = index.ok().filter(|&index| all[index].take(inbox, 1) > 0)?;
            Some(index + 1 == all.len())
        });
        let Some(is_latest) = untaken else {
            return self.on_earlier_part_taken(inbox);
        };
        if self.release_taken(key) || is_latest {
            self.review_pressure(key);
        }
    }

    /// Stops waiting for an inbox that was dropped.
    pub(crate) fn forget_inbox(&mut self, inbox: InboxId) {
        self.buffers.remove(inbox);
        self.fan_out.unacknowledging.remove(&inbox);
        self.copies.forget_inbox(inbox);
        self.fan_out.starts.retain(|(_, own), _| *own != inbox);
        for untaken in self.fan_out.untaken.values_mut().flatten() {
            untaken.take(inbox, usize::MAX);
        }
        for key in Vec::from_iter(self.fan_out.untaken.keys().copied()) {
            self.release_taken(key);
        }
        self.review_pressures();
    }

    /// Gives a flow its tickets back, in order, as far as no inbox has anything left to take. Returns whether there were any.
    fn release_taken(&mut self, key: FlowKey) -> bool {
        let Some(untaken) = self.fan_out.untaken.get_mut(&key) else {
            return false;
        };
        let mut pressure = self.fan_out.pressures.get_mut(&key);
        let before = untaken.len();
        while untaken.front().is_some_and(|next| next.waiting == 0)
            && let Some(taken) = untaken.pop_front()
        {
            self.notices.push_back(Notice::Taken(taken.ticket));
            if let Some(pressure) = &mut pressure {
                pressure.bytes -= taken.bytes;
                // A batch may overfill the window, and the origin's timer runs until that has room.
                if pressure.bytes < pressure.window {
                    pressure.since = None;
                }
            }
        }
        let has_released = untaken.len() < before;
        if untaken.is_empty() {
            self.fan_out.untaken.remove(&key);
            self.fan_out.pressures.remove(&key);
        }
        has_released
    }

    /// Counts a delivery against its flow's window, if the origin may evict this node. Returns what it counts for.
    fn add_pressure(
        &mut self,
        Source { key, role, slow }: Source<'_>,
        delivery: &Delivery,
    ) -> usize {
        let patience = match slow {
            SlowMembers::WaitUnlessStuck | SlowMembers::Wait => return 0,
            // The origin's timer also counts how long the messages and their acknowledgement wait on a busy link.
            SlowMembers::Evict { after } => after / 2,
            SlowMembers::KeepLast => Duration::ZERO,
        };
        let window = self.window_with(key.origin);
        let bytes = match delivery {
            Delivery::Large { .. } => window / LARGE_OPEN_MAX,
            other => cost_bytes(other),
        };
        let pressure = self
            .fan_out
            .pressures
            .entry(key)
            .or_insert_with(|| Pressure {
                role: role.clone(),
                slow,
                patience,
                bytes: 0,
                window,
                since: None,
                is_evicted: false,
            });
        pressure.bytes += bytes;
        bytes
    }

    /// The origin has evicted this node, and readmits it only when no inbox holds the flow up.
    pub(crate) fn on_evicted_from(&mut self, key: FlowKey) {
        if let Some(pressure) = self.fan_out.pressures.get_mut(&key) {
            pressure.is_evicted = true;
            self.review_pressure(key);
        }
    }

    /// Looks for stalled inboxes in all flows.
    pub(crate) fn review_pressures(&mut self) {
        self.fan_out.review_at = None;
        for key in Vec::from_iter(self.fan_out.pressures.keys().copied()) {
            self.review_pressure(key);
        }
    }

    #[inline]
    fn review_pressure(&mut self, key: FlowKey) {
        while self.fan_out.pressures.contains_key(&key) && self.is_held_up(key) {
            let stalled = self.inboxes_holding_up_a_neighbour(key);
            if stalled.is_empty() {
                return;
            }
            self.stall(&stalled, self.fan_out.pressures[&key].slow);
        }
    }

    /// Whether a flow has run out of patience. If it is about to, schedules the next review.
    fn is_held_up(&mut self, key: FlowKey) -> bool {
        let now = self.links.now;
        if self.fan_out.pressures.len() >= FLOWS_PRESSING {
            return true;
        }
        let pressure = self.fan_out.pressures.get_mut(&key);
        let pressure = pressure.expect("the caller has checked that the flow has a pressure");
        if pressure.is_evicted || pressure.bytes < pressure.window / 2 {
            return pressure.is_evicted;
        }
        let due = *pressure.since.get_or_insert(now) + pressure.patience;
        if now < due {
            self.fan_out.review_at = Time::first_of([self.fan_out.review_at, Some(due)]);
        }
        now >= due
    }

    /// The inboxes that have not taken a flow's oldest delivery, if another one has taken that and the latest one.
    fn inboxes_holding_up_a_neighbour(&self, key: FlowKey) -> BTreeSet<InboxId> {
        let deliveries = &self.fan_out.untaken[&key];
        let waiting = |untaken: Option<&Untaken>| {
            BTreeSet::from_iter(untaken.into_iter().flat_map(Untaken::waiting_inboxes))
        };
        let mut behind = waiting(deliveries.front());
        // A subscription that gathers a large payload always keeps the latest chunk.
        let busy = waiting(deliveries.back().filter(|_| !key.flow.is_large()));
        let inboxes = self.group.inboxes_for(&self.fan_out.pressures[&key].role);
        if (inboxes.iter()).all(|inbox| behind.contains(inbox) || busy.contains(inbox)) {
            behind.clear();
        }
        behind
    }

    /// Stops waiting for inboxes that hold up a flow with this policy: in all flows with that policy or with `KeepLast`.
    fn stall(&mut self, inboxes: &BTreeSet<InboxId>, slow: SlowMembers) {
        let pressures = self.fan_out.pressures.iter();
        let concerned = pressures
            .filter(|(_, own)| slow != SlowMembers::KeepLast || own.slow == SlowMembers::KeepLast);
        let keys = Vec::from_iter(concerned.map(|(key, _)| *key));
        for &inbox in inboxes {
            let bytes_max = self.limits.flow_window_bytes;
            self.buffers.insert_stalled(inbox, slow, bytes_max);
            for &key in &keys {
                self.skip_parts(inbox, key);
            }
            self.event(Event::Stalled(inbox));
        }
        for key in keys {
            self.release_taken(key);
        }
        // The other flows may have further inboxes that hold them up.
        self.fan_out.review_at = Some(self.links.now);
    }

    /// Lets a flow go on without an inbox that was left behind.
    pub(crate) fn stop_waiting_for(&mut self, inbox: InboxId, key: FlowKey) {
        self.skip_parts(inbox, key);
        self.release_taken(key);
    }

    /// Counts what a stalled inbox has not taken of a flow as skipped. The inbox keeps it.
    fn skip_parts(&mut self, inbox: InboxId, key: FlowKey) {
        for untaken in self.fan_out.untaken.get_mut(&key).into_iter().flatten() {
            let skipped = untaken.parts_of(inbox);
            let skipped = skipped.map(|part| Notice::Skipped(key, part.messages));
            self.notices.extend(skipped);
            let parts = untaken.take(inbox, usize::MAX);
            self.buffers.add_earlier_parts(inbox, parts);
        }
    }

    /// The inboxes that may wait for a role's messages: not observers, those that were left behind, or those that take only calls.
    pub(crate) fn receivers_of(&self, role: &RoleName) -> impl Iterator<Item = InboxId> {
        let inboxes = self.group.inboxes_for(role).into_iter();
        inboxes.filter(|inbox| {
            self.group.inboxes[inbox].role.observed().is_none()
                && !self.buffers.is_left_behind(*inbox)
                && !self.group.inboxes[inbox].filter.accepts_nothing()
        })
    }
}

/// What became of one delivery.
#[derive(Default)]
struct Parts {
    /// The parts that the flow waits for, ordered by inbox.
    waiting: Vec<Part>,
    /// How many inboxes of the role itself it was for, and how many of these had no room for a request.
    holders: usize,
    busy: usize,
}

/// The memory that a delivery takes while it waits.
pub(super) fn cost_bytes(delivery: &Delivery) -> usize {
    match delivery {
        Delivery::Messages { batch, .. } => batch.cost_bytes(),
        Delivery::Chunk { chunk, .. } => chunk.len() + BATCH_OVERHEAD_BYTES,
        Delivery::Large { headers, .. } => headers.encoded().len() + BATCH_OVERHEAD_BYTES,
        _ => 0,
    }
}

/// The runs of consecutive messages that a filter accepts, each with the offset of its first message.
fn accepted_runs(filter: &Filter, batch: &Batch) -> Vec<(u64, Batch)> {
    let mut runs = Vec::new();
    let mut offset = 0;
    let mut rest = batch.clone().into_messages();
    // A message without headers meets no condition.
    let headers = batch.headers().map_or(&[][..], |headers| headers);
    for run in headers.chunk_by(|a, b| filter.accepts(a) == filter.accepts(b)) {
        let messages = rest.split_off_front(run);
        if filter.accepts(&run[0]) {
            runs.push((offset, messages.with_keys_of(batch, offset as usize)));
        }
        offset += run.len() as u64;
    }
    runs
}

fn flow_of(delivery: &Delivery) -> Option<FlowKey> {
    let (origin, flow) = match *delivery {
        Delivery::Messages { origin, flow, .. }
        | Delivery::Large { origin, flow, .. }
        | Delivery::Chunk { origin, flow, .. }
        | Delivery::LargeEnd { origin, flow, .. }
        | Delivery::Unannounced {
            origin,
            large: flow,
        }
        | Delivery::Gap(Gap::Range { origin, flow, .. })
        | Delivery::Started(Started { origin, flow, .. })
        | Delivery::Lagged(Lagged { origin, flow, .. }) => (origin, flow),
        Delivery::Call { .. } | Delivery::Gap(_) => return None,
    };
    Some(FlowKey {
        origin: origin.node,
        epoch: origin.epoch,
        flow,
    })
}

/// The messages of its flow that a delivery with a ticket stands for.
pub(super) fn span_of(delivery: &Delivery) -> Span {
    match delivery {
        Delivery::Messages { first, batch, .. } => Span {
            first: first.0,
            last: first.0 + u64::from(batch.count()).saturating_sub(1),
        },
        Delivery::Large { seq, .. } => Span {
            first: seq.0,
            last: seq.0,
        },
        _ => WHOLE_PAYLOAD,
    }
}

pub(super) fn ticket_of(delivery: &mut Delivery) -> Option<&mut Ticket> {
    match delivery {
        Delivery::Messages { ticket, .. }
        | Delivery::Large { ticket, .. }
        | Delivery::Chunk { ticket, .. } => Some(ticket),
        _ => None,
    }
}

/// Half of the flows with unread messages that an origin allows, after which it evicts this node or fails its sends.
const FLOWS_PRESSING: usize = 2_048;
/// So many ends of large payloads are remembered; a guess at how many can overtake one announcement.
const ENDED_MAX: usize = 256;
/// So many closed flows are remembered: all that an origin can have open when it is declared down.
const CLOSED_MAX: usize = 4_096;
