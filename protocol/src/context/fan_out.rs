//! Hands the deliveries of a flow to every inbox that matches its role, as far as the inbox's filter accepts them.
//!
//! To its flows, the node is one member however many inboxes it has.
//! So a batch counts as taken when every inbox that got any of it has taken that, and so have the batches before it.
//! A node that never had a pattern, a filter or two subscriptions of one role skips all of this.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeInclusive};

use rolecast_membership::{Epoch, NodeId, RoleName};

use crate::api::headers::Filter;
use crate::api::{
    Delivery, FlowId, Gap, InboxId, Lagged, LargeEnd, Output, Seq, Started, Ticket, TicketKind,
};
use crate::context::{Context, Notice};
use crate::group::patterns::Outlet;
use crate::wire::batch::Batch;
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
    /// Whether each delivery is also shown undivided; see `Engine::show_whole_node`.
    pub(crate) is_shown: bool,
    /// An inbox has one entry for each flow that the node was receiving when the inbox opened.
    starts: BTreeMap<(Lineage, InboxId), LateStart>,
    /// The large payloads that ended last, each with the newest inbox at that time.
    /// A payload may end and be forgotten while its announcement is held back.
    ended: VecDeque<(FlowKey, InboxId)>,
    /// The flows that were closed last in a later incarnation of their origin than the one in which they began.
    /// Messages of the earlier incarnations may still be delivered, or reported as lost.
    closed: VecDeque<SharedFlow>,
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

    /// Counts up to so many parts of an inbox as taken.
    fn take(&mut self, inbox: InboxId, count_max: usize) {
        let mut count = 0;
        for part in self.parts_of(inbox).take(count_max) {
            part.is_taken = true;
            count += 1;
        }
        self.waiting -= count;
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

    /// The closed flows whose earlier incarnations may still deliver something.
    pub(crate) fn closed(&self) -> impl Iterator<Item = &SharedFlow> {
        self.closed.iter()
    }

    /// Forgets the deliveries to an incarnation of this node that has ended.
    pub(crate) fn forget_untaken(&mut self) {
        self.untaken.clear();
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
    #[inline]
    pub(crate) fn deliver_to(&mut self, outlet: &Outlet, delivery: Delivery) {
        if matches!(delivery, Delivery::LargeEnd { .. }) {
            let newest = InboxId(self.group.last_inbox);
            self.fan_out.note_end(&delivery, newest);
        }
        if self.group.fans_out {
            self.fan_out(&outlet.role, delivery);
        } else {
            self.deliver(outlet.inbox, delivery);
        }
    }

    fn fan_out(&mut self, role: &RoleName, mut delivery: Delivery) {
        let key = flow_of(&delivery).expect("only flows have outlets");
        if self.fan_out.is_shown {
            let inbox = WHOLE_NODE;
            let delivery = delivery.clone();
            self.out.push_back(Output::Deliver { inbox, delivery });
        }
        self.fan_out.last_number += 1;
        let number = self.fan_out.last_number;
        let mut waiting = Vec::new();
        let mut holders = 0;
        for inbox in self.group.inboxes_for(role) {
            let (started, part) = self.fan_out.clip(inbox, key, delivery.clone());
            let mut parts = Vec::from_iter(started.map(Delivery::Started));
            if let Some(part) = part {
                self.select(inbox, key, part, &mut parts);
            }
            let is_pattern = self.group.inboxes[&inbox].role.is_pattern();
            let before = waiting.len();
            for mut part in parts {
                if let Some(ticket) = ticket_of(&mut part) {
                    ticket.kind = TicketKind::Part { key, number, inbox };
                    waiting.push(Part {
                        inbox,
                        messages: span_of(&part),
                        is_taken: false,
                    });
                }
                if is_pattern {
                    self.out.push_back(Output::DeliverMatch {
                        inbox,
                        role: role.base(),
                        delivery: Box::new(part),
                    });
                } else {
                    let delivery = part;
                    self.out.push_back(Output::Deliver { inbox, delivery });
                }
            }
            holders += usize::from(waiting.len() > before && !is_pattern);
        }
        waiting.sort_by_key(|part| part.inbox);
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
            number,
            ticket,
            first,
            waiting: waiting.len(),
            parts: waiting,
        };
        self.fan_out
            .untaken
            .entry(key)
            .or_default()
            .push_back(untaken);
        self.release_taken(key);
    }

    /// Appends what an inbox gets of a delivery. Subscribers get no requests, and filters do not apply to requests.
    fn select(&self, id: InboxId, key: FlowKey, delivery: Delivery, parts: &mut Vec<Delivery>) {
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
                ticket,
                ..
            } if !inbox.filter.is_empty() => {
                let runs = accepted_runs(&inbox.filter, batch).into_iter();
                parts.extend(runs.map(|(offset, batch)| Delivery::Messages {
                    origin: key.origin(),
                    flow: key.flow,
                    first: Seq(first.0 + offset),
                    batch,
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
        let Some(untaken) = self.fan_out.untaken.get_mut(&key) else {
            return;
        };
        if let Ok(index) = untaken.binary_search_by_key(&number, |untaken| untaken.number) {
            untaken[index].take(inbox, 1);
        }
        self.release_taken(key);
    }

    /// Stops waiting for an inbox that was dropped.
    pub(crate) fn forget_inbox(&mut self, inbox: InboxId) {
        self.fan_out.starts.retain(|(_, own), _| *own != inbox);
        for untaken in self.fan_out.untaken.values_mut().flatten() {
            untaken.take(inbox, usize::MAX);
        }
        for key in Vec::from_iter(self.fan_out.untaken.keys().copied()) {
            self.release_taken(key);
        }
    }

    /// Gives a flow its tickets back, in order, as far as no inbox has anything left to take.
    fn release_taken(&mut self, key: FlowKey) {
        let Some(untaken) = self.fan_out.untaken.get_mut(&key) else {
            return;
        };
        while untaken.front().is_some_and(|next| next.waiting == 0) {
            let taken = untaken.pop_front().map(|taken| Notice::Taken(taken.ticket));
            self.notices.extend(taken);
        }
        if untaken.is_empty() {
            self.fan_out.untaken.remove(&key);
        }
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
            runs.push((offset, messages));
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
        Delivery::Call { .. } | Delivery::Gap(Gap::DeclaredDown { .. }) => return None,
    };
    Some(FlowKey {
        origin: origin.node,
        epoch: origin.epoch,
        flow,
    })
}

/// The messages of its flow that a delivery with a ticket stands for.
fn span_of(delivery: &Delivery) -> Span {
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

fn ticket_of(delivery: &mut Delivery) -> Option<&mut Ticket> {
    match delivery {
        Delivery::Messages { ticket, .. }
        | Delivery::Large { ticket, .. }
        | Delivery::Chunk { ticket, .. } => Some(ticket),
        _ => None,
    }
}

/// So many ends of large payloads are remembered; a guess at how many can overtake one announcement.
const ENDED_MAX: usize = 256;
/// So many closed flows are remembered: all that an origin can have open when it is declared down.
const CLOSED_MAX: usize = 4_096;
