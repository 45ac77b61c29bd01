//! What comes out of inboxes: shown as it comes, and answered.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures_util::future::{FutureExt as _, TryFutureExt as _};
use futures_util::stream::{BoxStream, SelectAll, StreamExt as _, select_all, unfold};
use rolecast::internal::RelayedCall;
use rolecast::{
    Bytes, ClosedReason, Filter, Gap, Headers, Inbox, InboxItem, LargeMessage, Message, NodeId,
    PayloadError, Responder, RoleName,
};
use rolecast_gateway::describe;

use crate::receiving::answerer::Answerer;
use crate::receiving::arrival_lines::ArrivalLines;
use crate::receiving::claims::Turn;
use crate::receiving::in_order::InOrder;
use crate::receiving::larges::{Gathered, Larges, Read};
use crate::receiving::subscriptions::is_left_to_another;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

/// What arrived together in one inbox.
pub(crate) struct ArrivedBatch {
    /// The role or the pattern of the inbox.
    inbox: RoleName,
    /// The role that the items other than messages concern.
    role: RoleName,
    items: Vec<InboxItem>,
}

/// What arrives in several inboxes, batch by batch.
pub(crate) type ArrivedBatches = SelectAll<BoxStream<'static, ArrivedBatch>>;

/// Reads all these inboxes at once.
pub(crate) fn batches(inboxes: Vec<Inbox>) -> ArrivedBatches {
    select_all(inboxes.into_iter().map(batches_of))
}

/// Reads one inbox.
pub(crate) fn batches_of(inbox: Inbox) -> BoxStream<'static, ArrivedBatch> {
    unfold(inbox, async |mut inbox| {
        let items = next_batch(&mut inbox).await;
        let batch = ArrivedBatch {
            inbox: inbox.role().clone(),
            role: inbox.item_role().clone(),
            items,
        };
        (!batch.items.is_empty()).then_some((batch, inbox))
    })
    .boxed()
}

/// Waits for items; returns none after the end of the inbox.
async fn next_batch(inbox: &mut Inbox) -> Vec<InboxItem> {
    let mut items = Vec::new();
    if !inbox.role().is_pattern() {
        inbox.next_many(&mut items, BATCH_MAX).await;
        return items;
    }
    // The inbox knows the role of its last item only, so an item that does not name its own role ends the batch.
    let mut next = inbox.next().await;
    while let Some(item) = next {
        let names_role = matches!(item, InboxItem::Message(_) | InboxItem::Large(_));
        items.push(item);
        if !names_role || items.len() == BATCH_MAX {
            break;
        }
        next = inbox.next().now_or_never().flatten();
    }
    items
}

/// Shows what arrives, and has requests answered.
pub(crate) struct Arrivals<'a> {
    output: &'a Output,
    /// Without one, requests are left to the other holders.
    answerer: Option<Answerer>,
    /// What is shown next.
    lines: ArrivalLines,
    larges: Larges,
    /// The user was told what to do about payloads that are too long to be shown.
    told_of_dir: bool,
    /// Only what is sent is wanted, which gathers in `payloads`; `lines` has remarks then, for the standard error.
    raw: bool,
    payloads: Vec<u8>,
    in_order: InOrder<Placed>,
    /// Of the roles that this node owns.
    fences: BTreeMap<RoleName, u64>,
    /// For the inboxes of broadcasts and unique roles, which the library does not filter.
    filter: Filter,
    /// The roles and patterns of all inboxes, if there are several.
    names: Vec<RoleName>,
}

/// What was read while other messages came.
pub(crate) enum Done {
    /// A large payload that has no place among messages.
    Large(Read),
    /// What has one, when it is its turn.
    Placed(Placed),
}

/// What has its place among what its sender sent.
pub(crate) enum Placed {
    /// Lines that can be shown as they are.
    Lines(String),
    /// A large payload.
    Large(Gathered),
    /// What was sent, wanted as it is, or why it never comes.
    Payload(Result<Bytes, String>),
}

impl<'a> Arrivals<'a> {
    /// Shows everything on this output.
    pub(crate) fn new(output: &'a Output, answerer: Option<Answerer>) -> Self {
        Arrivals {
            output,
            answerer,
            lines: ArrivalLines::new(output.is_json()),
            larges: Larges::new(None),
            told_of_dir: false,
            raw: false,
            payloads: Vec::new(),
            in_order: InOrder::default(),
            fences: BTreeMap::new(),
            filter: Filter::new(),
            names: Vec::new(),
        }
    }

    /// Leaves out the multicasts and ordered messages that this filter does not accept.
    pub(crate) fn filtered(mut self, filter: Filter) -> Self {
        self.filter = filter;
        self
    }

    /// Whether an item passes the filter, and is not shown from another inbox. Requests and messages to one holder always pass.
    fn shows(&self, inbox: &RoleName, role: &RoleName, item: &InboxItem) -> bool {
        let (role, passes) = match item {
            InboxItem::Message(message) => (
                message.role(),
                self.filter.accepts(message.headers()) || describe::kind(message) != "multicast",
            ),
            InboxItem::Large(large) => (large.role(), self.filter.accepts(large.headers())),
            InboxItem::Closed(_) => return true,
            _ => (role, true),
        };
        passes && !is_left_to_another(inbox, role, &self.names)
    }

    /// Writes nothing but what is sent, as it is and with a line end after each message.
    pub(crate) fn raw(mut self, raw: bool) -> Self {
        self.raw = raw;
        self
    }

    /// Shows in each line to which of these roles, or to everyone, it was sent, and shows once what several of them match.
    pub(crate) fn with_roles(mut self, roles: &[RoleName]) -> Self {
        self.names = roles.to_vec();
        self.lines.name_roles(roles);
        self
    }

    /// Writes large payloads into files in this directory, instead of showing them or counting their bytes.
    pub(crate) fn into_files(mut self, dir: Option<PathBuf>) -> Self {
        self.larges = Larges::new(dir);
        self
    }

    /// Waits until something is done that takes its time. Cancel safe.
    pub(crate) async fn next_done(&mut self) -> Done {
        tokio::select! {
            read = self.larges.next() => Done::Large(read),
            Some(placed) = self.in_order.next() => Done::Placed(placed),
        }
    }

    /// Shows what came of it.
    pub(crate) fn show(&mut self, done: Done) -> Result<(), Failure> {
        match done {
            Done::Large(read) => self.write_large(&read)?,
            Done::Placed(placed) => self.push(placed)?,
        }
        self.flush()
    }

    fn write_large(&mut self, read: &Read) -> Result<(), Failure> {
        if read.is_dropped() && !std::mem::replace(&mut self.told_of_dir, true) {
            self.output.warn(format_args!(
                "a payload of {} bytes from {} is too much to be shown: `rolecast listen --dir DIR` writes what is so long into files",
                human::count(read.bytes),
                read.origin
            ));
        }
        self.lines.write_large(read)
    }

    /// Reads a large payload while others come: listeners that each read one to its end before they begin the next could wait for each other.
    fn take_large(&mut self, large: LargeMessage) {
        let origin = large.origin();
        if self.raw {
            let gathering = large
                .into_bytes()
                .map_err(move |error| missing(origin, &error));
            let placed = gathering.map(Placed::Payload);
            self.in_order.put_coming(origin, placed);
        } else if let Some(gathering) = self.larges.read(large) {
            let placed = gathering.map(Placed::Large);
            self.in_order.put_coming(origin, placed);
        }
    }

    /// Gives lines that were written from `start` on their place among what their sender sent.
    fn place(&mut self, from: NodeId, start: usize) {
        // Remarks beside raw payloads are no part of the output.
        if !self.raw && !self.in_order.is_idle() {
            let lines = self.lines.text.split_off(start);
            let bytes = lines.len();
            self.in_order.put(from, Placed::Lines(lines), bytes);
        }
    }

    /// Gives lines that were written from `start` on their place among those of all senders.
    fn place_in_order(&mut self, start: usize) {
        // Remarks beside raw payloads are no part of the output.
        if !self.raw && !self.in_order.is_idle() {
            let lines = self.lines.text.split_off(start);
            self.in_order.put_at_once(Placed::Lines(lines));
        }
    }

    /// Shows what has become of a role that the listener wants to own.
    pub(crate) fn tell(&mut self, turn: &Turn) -> Result<(), Failure> {
        let (role, fence) = turn.fence();
        match fence {
            Some(fence) => self.fences.insert(role.clone(), fence),
            None => self.fences.remove(role),
        };
        turn.write(&mut self.lines)?;
        self.flush()
    }

    /// Adds what has its turn to what is shown next.
    fn push(&mut self, placed: Placed) -> Result<(), Failure> {
        match placed {
            Placed::Lines(lines) => self.lines.text.push_str(&lines),
            Placed::Large(Ok(read)) => self.write_large(&read)?,
            Placed::Large(Err(gathering)) => self.larges.go_on(*gathering),
            Placed::Payload(payload) => self.push_payload(payload),
        }
        Ok(())
    }

    fn push_payload(&mut self, payload: Result<Bytes, String>) {
        match payload {
            Ok(payload) if self.output.is_terminal() => {
                self.payloads.extend(human::payload(&payload).as_bytes());
                self.payloads.push(b'\n');
            }
            Ok(payload) => {
                self.payloads.extend(&payload);
                self.payloads.push(b'\n');
            }
            Err(problem) => self.output.warn(problem),
        }
    }

    /// Shows what has gathered, with one write.
    fn flush(&mut self) -> Result<(), Failure> {
        let text = &mut self.lines.text;
        if self.raw {
            // What it says besides is no payload.
            if !text.is_empty() {
                self.output.note(text.trim_end());
            }
            self.output.bytes(&self.payloads)?;
            self.payloads.clear();
        } else {
            self.output.text(text)?;
        }
        text.clear();
        Ok(())
    }

    /// Shows a batch with one write, and passes its requests on to be answered.
    pub(crate) async fn take(&mut self, batch: ArrivedBatch) -> Result<(), Failure> {
        let ArrivedBatch { inbox, role, items } = batch;
        let unix_ms = human::unix_ms();
        let mut requests = Vec::new();
        for item in items {
            let start = self.lines.text.len();
            let is_shown = self.shows(&inbox, &role, &item);
            match item {
                InboxItem::Large(large) if !is_shown => {
                    // A payload that is dropped without any read would count as skipped.
                    let _ = large.into_reader().chunk().now_or_never();
                }
                InboxItem::Message(message) if message.is_request() && self.answerer.is_none() => {
                    RelayedCall::from(message).hand_back();
                }
                _ if !is_shown => {}
                InboxItem::Message(message) => {
                    self.take_message(unix_ms, &message)?;
                    if message.is_request() {
                        requests.push(message);
                    }
                }
                InboxItem::Large(large) => self.take_large(large),
                InboxItem::Gap(gap) => {
                    self.lines.write_gap(unix_ms, &role, &gap)?;
                    if let Gap::Range { origin, .. } = gap {
                        self.place(origin.node, start);
                    }
                }
                InboxItem::Lagged(lagged) => {
                    self.lines.write_lagged(unix_ms, &role, lagged)?;
                    self.place(lagged.origin.node, start);
                }
                InboxItem::Started(started) => {
                    self.lines.write_started(unix_ms, &role, started)?;
                    self.place(started.origin.node, start);
                }
                InboxItem::Missed(positions) => {
                    self.lines.write_missed(unix_ms, &role, &positions)?;
                    self.place_in_order(start);
                }
                // The node goes on, and tells of its claim to the role.
                InboxItem::Closed(ClosedReason::NotOwner) => {}
                InboxItem::Closed(reason) => {
                    // Payloads in flight are cut short, and the messages behind them have already been taken.
                    while let Some(placed) = self.in_order.next().await {
                        self.push(placed)?;
                    }
                    self.flush()?;
                    return Err(Failure::closed(reason));
                }
                _ => {}
            }
        }
        while let Some(placed) = self.in_order.next().now_or_never().flatten() {
            self.push(placed)?;
        }
        self.flush()?;
        for request in requests {
            self.answer(request).await;
        }
        Ok(())
    }

    fn take_message(&mut self, unix_ms: u64, message: &Message) -> Result<(), Failure> {
        let origin = message.origin();
        let has_position = message.position().is_some();
        if self.raw {
            let payload = message.payload().clone();
            let bytes = payload.len();
            let placed = Placed::Payload(Ok(payload));
            if has_position {
                self.in_order.put_at_once(placed);
            } else {
                self.in_order.put(origin, placed, bytes);
            }
            return Ok(());
        }
        let start = self.lines.text.len();
        self.lines.write_message(unix_ms, message)?;
        if has_position {
            self.place_in_order(start);
        } else {
            self.place(origin, start);
        }
        Ok(())
    }

    async fn answer(&mut self, request: Message) {
        let role = request.role().clone();
        let origin = request.origin();
        let headers = request.headers().clone();
        if let (payload, Some(responder)) = request.into_parts()
            && let Some(answerer) = &self.answerer
        {
            let request = Request {
                fence: self.fences.get(&role).copied(),
                role,
                origin,
                payload,
                headers,
                responder,
            };
            answerer.answer(request).await;
        }
    }
}

/// A request that is to be answered.
pub(crate) struct Request {
    /// The role that was asked.
    pub(crate) role: RoleName,
    /// The fence with which this node owns the role, if it does.
    pub(crate) fence: Option<u64>,
    /// Who asks.
    pub(crate) origin: NodeId,
    /// The request's payload.
    pub(crate) payload: rolecast::Bytes,
    /// The request's headers.
    pub(crate) headers: Headers,
    /// The right to answer.
    pub(crate) responder: Responder,
}

/// Says why a large payload is not among those that are wanted as they are.
fn missing(origin: NodeId, why: &PayloadError) -> String {
    let instead = match why {
        PayloadError::TooLarge { .. } => {
            "; `rolecast listen --dir DIR`, without --raw, writes what is so long into files"
        }
        _ => "",
    };
    format!("a payload from {origin} is missing: {why}{instead}")
}

/// So many messages are shown with one write at most.
const BATCH_MAX: usize = 512;
