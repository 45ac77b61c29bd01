//! Inboxes that share flows: each gets what its node receives for a matching role, as far as its filter accepts it.
//!
//! To the [`ReferenceModel`](super::ReferenceModel), a node is one member of a flow however many of its inboxes match, and that model checks what the node receives.
//! This checker compares each such [`Arrival`] with the parts that the inboxes got.
//! It also decides when the node has taken a message, so that the model can check receipts.
//!
//! An inbox that joins a role which its node already receives is *late*.
//! It may miss what was sent before it opened, but only below the start of which it is told.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;
use rolecast_membership::{Epoch, RoleName};
use rolecast_protocol::{
    Batch, CallId, Delivery, Filter, FlowId, Gap, Headers, InboxId, LagReason, LargeEnd, Origin,
    Started,
};

use super::{Broken, ProcessId};

/// The last message of each flow of each process.
pub(crate) type SentSoFar = BTreeMap<(ProcessId, FlowId), u64>;

/// The inboxes of one process.
#[derive(Debug, Default)]
pub(crate) struct Inboxes {
    open: BTreeMap<InboxId, Inbox>,
    /// The highest position of each stream that the node has received or was told of.
    passed: BTreeMap<Stream, u64>,
    /// The arrival whose parts are being delivered, and those parts.
    current: Option<(Arrival, Vec<(InboxId, Delivery)>)>,
    /// For each flow in the order of delivery, the last position of each arrival and the inboxes that have yet to take a part of it.
    untaken: BTreeMap<(InboxId, Origin, FlowId), VecDeque<Untaken>>,
}

/// One delivery of a flow to a node as a whole.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) position: Position,
    pub(crate) sender: ProcessId,
    /// The flow's role, without a scope.
    pub(crate) role: RoleName,
    pub(crate) delivery: Delivery,
}

/// A position in a flow, as one inbox of the reference model receives it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) seat: InboxId,
    pub(crate) origin: Origin,
    pub(crate) flow: FlowId,
    pub(crate) upto: u64,
}

#[derive(Debug)]
struct Untaken {
    upto: u64,
    waiting: Vec<InboxId>,
}

/// A flow over all incarnations of its sender. A large payload has no seat, because its end may follow the seat's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stream {
    seat: Option<InboxId>,
    sender: ProcessId,
    flow: FlowId,
}

#[derive(Debug)]
struct Inbox {
    name: RoleName,
    filter: Filter,
    /// The roles for which it is late.
    late_for: BTreeSet<RoleName>,
    sent_before: SentSoFar,
    cursors: BTreeMap<Stream, Cursor>,
    /// The incarnations of its node that have ended, and of which it was not told.
    untold: Vec<Epoch>,
    has_stalled: bool,
}

/// How far one inbox has come in one stream.
#[derive(Debug, Default)]
struct Cursor {
    /// The highest position that went past it. Of a large payload, 1 if anything did.
    missed: u64,
    /// The lowest position that it got or was told of.
    begins: Option<u64>,
    /// The start that it alone was told of.
    late_start: u64,
    /// Of a large payload, whether it got the announcement, and the end.
    is_announced: bool,
    has_ended: bool,
}

/// A delivery without its ticket; a batch is one item for each message.
#[derive(Debug, PartialEq, Eq)]
enum Item {
    Message(u64, Bytes, Option<CallId>, Headers),
    Large(u64, FlowId, Option<u64>, Headers),
    Lost(RangeInclusive<u64>, Option<LagReason>),
    Started(Started),
    Chunk(Bytes),
    End(FlowId, LargeEnd),
}

/// Whether the inbox with this name gets the multicasts to a role without a scope.
pub(crate) fn matches(name: &RoleName, role: &RoleName) -> bool {
    let prefix = name.as_str().strip_suffix('*').filter(|p| !p.is_empty());
    name == role || prefix.is_some_and(|prefix| role.as_str().starts_with(prefix))
}

impl Inboxes {
    /// An inbox opens while its node receives the roles in `late_for`.
    pub(crate) fn open(
        &mut self,
        id: InboxId,
        name: RoleName,
        filter: Filter,
        late_for: BTreeSet<RoleName>,
        sent_before: SentSoFar,
    ) {
        let cursor = |(&stream, &missed)| {
            let cursor = Cursor {
                missed,
                ..Cursor::default()
            };
            (stream, cursor)
        };
        let inbox = Inbox {
            name,
            filter,
            late_for,
            sent_before,
            cursors: self.passed.iter().map(cursor).collect(),
            untold: Vec::new(),
            has_stalled: false,
        };
        self.open.insert(id, inbox);
    }

    /// An inbox closes; what it has left counts as taken.
    pub(crate) fn close(&mut self, id: InboxId) {
        self.open.remove(&id);
        self.stop_waiting_for(id);
    }

    fn stop_waiting_for(&mut self, id: InboxId) {
        for untaken in self.untaken.values_mut().flatten() {
            untaken.waiting.retain(|waiting| *waiting != id);
        }
    }

    /// The node stops waiting for a slow inbox. What that gets from here on is checked by the simulation of programs.
    pub(crate) fn stall(&mut self, id: InboxId) {
        if let Some(inbox) = self.open.get_mut(&id) {
            inbox.has_stalled = true;
        }
        self.stop_waiting_for(id);
    }

    pub(crate) fn has_stalled(&self, id: InboxId) -> bool {
        self.open.get(&id).is_some_and(|inbox| inbox.has_stalled)
    }

    /// The node's incarnation with this epoch has ended.
    pub(crate) fn renew(&mut self, former: Epoch) {
        self.untaken.clear();
        for inbox in self.open.values_mut() {
            inbox.untold.push(former);
        }
    }

    /// An inbox is told that an incarnation of its node has ended.
    pub(crate) fn tell(&mut self, id: InboxId, epoch: Epoch) -> Result<(), Broken> {
        let gap = Gap::DeclaredDown { epoch };
        let untold = self.open.get_mut(&id).map(|inbox| &mut inbox.untold);
        match untold.filter(|untold| untold.first() == Some(&epoch)) {
            Some(untold) => {
                untold.remove(0);
                Ok(())
            }
            None => Err(Broken::GapWrong { gap }),
        }
    }

    /// The engine's outputs are drained, so every inbox must know of each incarnation that has ended.
    pub(crate) fn at_rest(&self) -> Result<(), Broken> {
        let untold = self.open.values().find_map(|inbox| {
            Some(Broken::GapMissing {
                epoch: *inbox.untold.first()?,
                role: inbox.name.clone(),
            })
        });
        untold.map_or(Ok(()), Err)
    }

    /// The node receives something. Its parts follow, and then [`Inboxes::finish`].
    pub(crate) fn arrive(&mut self, arrival: Arrival) {
        self.current = Some((arrival, Vec::new()));
    }

    /// An inbox gets a part of the current arrival, for this role if it is a pattern's. Returns the arrival's position.
    pub(crate) fn deliver(
        &mut self,
        id: InboxId,
        role: Option<&RoleName>,
        part: Delivery,
    ) -> Result<Position, Broken> {
        let what = || format!("{:?}", items_of(&part));
        let Some(inbox) = self.open.get(&id) else {
            return Err(Broken::NoInbox { what: what() });
        };
        let wrong = |why: &str| inbox.broken(format!("got {}, {why}", what()));
        let Some((arrival, parts)) = &mut self.current else {
            return Err(wrong("which its node did not receive"));
        };
        let Position { origin, flow, .. } = arrival.position;
        let is_of_flow = flow_of(&part).is_some_and(|(part_origin, part_flow)| {
            let announced =
                matches!(arrival.delivery, Delivery::Large { large, .. } if large == part_flow);
            part_origin == origin && (part_flow == flow || announced)
        });
        let named = inbox.name.is_pattern().then_some(&arrival.role);
        if !is_of_flow || !matches(&inbox.name, &arrival.role) || role != named {
            return Err(wrong(&format!("as {role:?} for {:?}", arrival.role)));
        }
        parts.push((id, part));
        Ok(arrival.position)
    }

    /// Checks that every matching inbox has got its part of the current arrival, if there is one.
    pub(crate) fn finish(&mut self) -> Result<bool, Broken> {
        let Some((arrival, parts)) = self.current.take() else {
            return Ok(false);
        };
        let inboxes = self.open.iter_mut().filter(|(_, inbox)| !inbox.has_stalled);
        for (id, inbox) in inboxes.filter(|(_, inbox)| matches(&inbox.name, &arrival.role)) {
            let own = parts.iter().filter(|(to, _)| to == id);
            let got = own.flat_map(|(_, part)| items_of(part)).collect();
            if let Err(why) = inbox.compare(&arrival, got) {
                let flow = arrival.position.flow.0;
                let node = arrival.position.origin.node;
                return Err(inbox.broken(format!("{why}, in {node}'s flow {flow}")));
            }
        }
        let Position {
            seat,
            origin,
            flow,
            upto,
        } = arrival.position;
        let passed = self.passed.entry(arrival.stream(flow)).or_default();
        *passed = items_of(&arrival.delivery)
            .iter()
            .map(Item::last)
            .fold(*passed, u64::max);
        if is_taken(&arrival.delivery) {
            let waiting = parts.iter().filter(|(_, part)| is_taken(part));
            let waiting = waiting.map(|(id, _)| *id).collect();
            let untaken = self.untaken.entry((seat, origin, flow)).or_default();
            untaken.push_back(Untaken { upto, waiting });
        }
        Ok(true)
    }

    /// An inbox takes a part of the arrival at this position.
    pub(crate) fn take(&mut self, id: InboxId, at: Position) {
        let untaken = self.untaken.get_mut(&(at.seat, at.origin, at.flow));
        let mut untaken = untaken.into_iter().flatten();
        if let Some(Untaken { waiting, .. }) = untaken.find(|untaken| untaken.upto == at.upto)
            && let Some(index) = waiting.iter().position(|waiting| *waiting == id)
        {
            waiting.remove(index);
        }
    }

    /// Removes the arrivals that the node has taken: no inbox has a part of them left, or of an earlier one of their flow.
    pub(crate) fn poll_taken(&mut self) -> Vec<Position> {
        let mut taken = Vec::new();
        self.untaken.retain(|&(seat, origin, flow), untaken| {
            while let Some(&Untaken { upto, ref waiting }) = untaken.front()
                && waiting.is_empty()
            {
                taken.push(Position {
                    seat,
                    origin,
                    flow,
                    upto,
                });
                untaken.pop_front();
            }
            !untaken.is_empty()
        });
        taken
    }
}

impl Arrival {
    fn stream(&self, flow: FlowId) -> Stream {
        Stream {
            seat: (!flow.is_large()).then_some(self.position.seat),
            sender: self.sender,
            flow,
        }
    }
}

impl Inbox {
    fn broken(&self, what: String) -> Broken {
        let inbox = self.name.clone();
        Broken::Inbox { inbox, what }
    }

    fn cursor(&mut self, arrival: &Arrival, flow: FlowId) -> &mut Cursor {
        self.cursors.entry(arrival.stream(flow)).or_default()
    }

    /// The last message of a flow that this inbox may miss because it is late.
    fn may_miss(&self, arrival: &Arrival, flow: FlowId) -> Option<u64> {
        let sent = self.sent_before.get(&(arrival.sender, flow)).copied();
        sent.filter(|_| self.late_for.contains(&arrival.role))
    }

    /// Subscribers get no requests, and filters do not apply to requests.
    fn accepts(&self, item: &Item) -> bool {
        match item {
            Item::Message(_, _, Some(_), _) => !self.name.is_pattern(),
            Item::Message(.., headers) | Item::Large(.., headers) => self.filter.accepts(headers),
            _ => true,
        }
    }

    /// Compares what the inbox got of an arrival with what is due to it.
    fn compare(&mut self, arrival: &Arrival, mut got: VecDeque<Item>) -> Result<(), String> {
        let flow = arrival.position.flow;
        let mut due = items_of(&arrival.delivery);
        due.retain(|item| self.accepts(item));
        if let Some(&Item::Started(started)) = got.front()
            && got.front() != due.first()
        {
            got.pop_front();
            self.start_late(arrival, started)?;
        }
        for item in due {
            let item = match (item, got.front()) {
                // A range may straddle the start of a late inbox.
                (Item::Lost(all, reason), Some(Item::Lost(part, _)))
                    if all.start() < part.start() =>
                {
                    let first = *part.start();
                    self.miss(arrival, &Item::Lost(*all.start()..=first - 1, reason))?;
                    Item::Lost(first..=*all.end(), reason)
                }
                (item, _) => item,
            };
            if got.front() != Some(&item) {
                self.miss(arrival, &item)?;
                continue;
            }
            got.pop_front();
            self.cursor(arrival, flow).get(&item)?;
            if let Item::Large(_, large, ..) = item {
                self.announce(arrival, large, &mut got)?;
            }
        }
        got.front().map_or(Ok(()), |item| {
            Err(format!("got {item:?}, which is not due"))
        })
    }

    /// The inbox is told of a start that its node was not told of.
    fn start_late(&mut self, arrival: &Arrival, started: Started) -> Result<(), String> {
        let may_miss = self.may_miss(arrival, started.flow);
        let cursor = self.cursor(arrival, started.flow);
        let first = started.first.0;
        let fits = may_miss.is_some_and(|last| (cursor.missed + 1..=last + 1).contains(&first));
        if !fits || cursor.begins.is_some() || started.replayed > 0 {
            return Err(format!("was told {started:?} at {cursor:?}"));
        }
        cursor.begins = Some(first);
        cursor.late_start = first;
        Ok(())
    }

    /// The inbox does not get an item that it accepts.
    fn miss(&mut self, arrival: &Arrival, item: &Item) -> Result<(), String> {
        let flow = arrival.position.flow;
        let may_miss = self.may_miss(arrival, flow);
        let cursor = self.cursor(arrival, flow);
        let last = item.last();
        let is_allowed = may_miss.is_some_and(|upto| match item {
            Item::Chunk(_) | Item::End(..) => {
                cursor.begins.is_none() && (cursor.has_ended || !cursor.is_announced)
            }
            _ => last <= upto && cursor.begins.is_none_or(|begins| last < begins),
        });
        cursor.missed = cursor.missed.max(last);
        if is_allowed {
            Ok(())
        } else {
            Err(format!("did not get {item:?}"))
        }
    }

    /// The inbox has got the announcement of a payload. If it has missed any of that, the payload has to end at once.
    fn announce(
        &mut self,
        arrival: &Arrival,
        large: FlowId,
        got: &mut VecDeque<Item>,
    ) -> Result<(), String> {
        let is_late = self.may_miss(arrival, large).is_some();
        let cursor = self.cursor(arrival, large);
        cursor.is_announced = true;
        let cut_short = Item::End(large, LargeEnd::CutShort);
        if is_late && cursor.begins.is_none() && got.front() == Some(&cut_short) {
            got.pop_front();
            cursor.has_ended = true;
        }
        if cursor.missed > 0 && !cursor.has_ended {
            Err(format!("waits for the payload {large:?}, which it missed"))
        } else {
            Ok(())
        }
    }
}

impl Cursor {
    fn get(&mut self, item: &Item) -> Result<(), String> {
        let first = match item {
            Item::Started(started) => {
                self.missed = 0;
                self.late_start = 0;
                started.first.0
            }
            Item::Chunk(_) | Item::End(..) if self.has_ended => {
                return Err(format!("got {item:?} after the end"));
            }
            Item::Chunk(_) | Item::End(_, LargeEnd::Complete) if self.missed > 0 => {
                return Err(format!("got {item:?} without the payload's beginning"));
            }
            Item::End(..) => {
                self.has_ended = true;
                self.begins = Some(1);
                return Ok(());
            }
            Item::Chunk(_) => 1,
            Item::Message(seq, ..) | Item::Large(seq, ..) => *seq,
            Item::Lost(range, _) => *range.start(),
        };
        if self.missed > 0 && self.begins.is_none() {
            return Err(format!("got {item:?} and was not told where it begins"));
        }
        if first < self.late_start {
            return Err(format!("got {item:?} from before its start"));
        }
        self.begins = Some(self.begins.map_or(first, |begins| begins.min(first)));
        Ok(())
    }
}

impl Item {
    /// The position that a stream has passed with this item.
    fn last(&self) -> u64 {
        match self {
            Item::Message(seq, ..) | Item::Large(seq, ..) => *seq,
            Item::Lost(range, _) => *range.end(),
            Item::Started(started) => started.first.0 - 1,
            Item::Chunk(_) | Item::End(..) => 1,
        }
    }
}

/// The origin and the flow of a delivery, if it belongs to a flow.
pub(crate) fn flow_of(delivery: &Delivery) -> Option<(Origin, FlowId)> {
    match *delivery {
        Delivery::Messages { origin, flow, .. }
        | Delivery::Large { origin, flow, .. }
        | Delivery::Chunk { origin, flow, .. }
        | Delivery::LargeEnd { origin, flow, .. }
        | Delivery::Gap(Gap::Range { origin, flow, .. })
        | Delivery::Started(Started { origin, flow, .. }) => Some((origin, flow)),
        Delivery::Unannounced { origin, large } => Some((origin, large)),
        Delivery::Lagged(lagged) => Some((lagged.origin, lagged.flow)),
        Delivery::Call { .. } | Delivery::Gap(_) => None,
    }
}

/// Whether an application has to take a delivery before it is acknowledged.
fn is_taken(delivery: &Delivery) -> bool {
    matches!(
        delivery,
        Delivery::Messages { .. } | Delivery::Large { .. } | Delivery::Chunk { .. }
    )
}

fn items_of(delivery: &Delivery) -> Vec<Item> {
    vec![match delivery {
        Delivery::Messages { first, batch, .. } => return messages_of(first.0, batch),
        Delivery::Large {
            seq,
            large,
            length,
            headers,
            ..
        } => Item::Large(seq.0, *large, *length, headers.clone()),
        Delivery::Chunk { chunk, .. } => Item::Chunk(chunk.clone()),
        Delivery::LargeEnd { flow, end, .. } => Item::End(*flow, *end),
        Delivery::Gap(Gap::Range { first, last, .. }) => Item::Lost(first.0..=last.0, None),
        Delivery::Lagged(lag) => Item::Lost(lag.first.0..=lag.last.0, Some(lag.reason)),
        Delivery::Started(started) => Item::Started(*started),
        // Without `Unannounced`, chunks stay unread and the flow never settles, which the reference model reports.
        Delivery::Unannounced { .. } | Delivery::Call { .. } | Delivery::Gap(_) => {
            return Vec::new();
        }
    }]
}

fn messages_of(first: u64, batch: &Batch) -> Vec<Item> {
    let messages = batch.clone().into_messages().enumerate();
    let items = messages.map(|(index, message)| {
        let seq = first + index as u64;
        let headers = batch.headers_of(index);
        Item::Message(seq, message.payload, message.call, headers)
    });
    items.collect()
}
