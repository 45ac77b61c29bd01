//! The subscription from which one reader takes its calls, and the calls that it has taken.
//!
//! The library decides which calls a subscription may take, and where those go that are put back.
//! A message to one holder counts as delivered when the reader has confirmed it or, if the reader confirms nothing, when it is written.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rolecast::internal::{Availability, InboxExt as _, RelayedCall};
use rolecast::{Inbox, Message};

use crate::frames::exchange::Exchange;
use crate::frames::mover::Stake;
use crate::http::ids::next_id;
use crate::streams::arrivals::{Arrivals, message_event};
use crate::streams::backlog::{Backlog, Progress};
use crate::streams::marks::Marks;
use crate::streams::requests::{Load, Requests, Workload};

/// A reader asks for no further call while it has so many bytes of unhandled ones, and asks last while it has so many of any events.
const AHEAD_BYTES_MAX: usize = 256 << 10;

pub(super) struct ReaderCalls {
    reader: u64,
    /// `None` for a reader of broadcasts, and for a claimant that does not own its role.
    pub(super) subscription: Option<Inbox>,
    /// Its call, if it speaks the client protocol.
    pub(super) exchange: Option<Arc<Exchange>>,
    /// The last requests to all that it has had: at its old node, and here since this node began to stop.
    pub(super) requests_to_all: Marks,
    availability: Availability,
    pub(super) load: Arc<Load>,
    /// Counts the signs that it is still there: resuming, and saying that it stops.
    pub(super) signs: Arc<AtomicU64>,
    /// The calls in its log, in order.
    taken: VecDeque<Taken>,
    taken_bytes: usize,
    /// How many messages to one holder it has ever taken.
    taken_messages: usize,
    /// How many of them it has handled.
    handled: usize,
    /// When it took its last call, on the hub's count.
    last_turn: u64,
    /// Whether it had no room for a call when it was last reviewed.
    is_full: bool,
}

struct Taken {
    /// The number of its event.
    number: u64,
    /// The length of the calls before it.
    bytes_before: usize,
    /// How many of these were messages.
    messages_before: usize,
    call: TakenCall,
}

enum TakenCall {
    Request(u64),
    Message(Box<RelayedCall>),
}

/// The order in which the readers of a role ask for a call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn {
    hangs: bool,
    lags: bool,
    /// How long it is expected to need for the calls that it has not answered or confirmed.
    busy_for: Duration,
    last_turn: u64,
}

impl ReaderCalls {
    pub(super) fn new(reader: u64, subscription: Option<Inbox>) -> Self {
        ReaderCalls {
            reader,
            subscription,
            exchange: None,
            requests_to_all: Marks::default(),
            availability: Availability::Ready,
            load: Arc::default(),
            signs: Arc::default(),
            taken: VecDeque::new(),
            taken_bytes: 0,
            taken_messages: 0,
            handled: 0,
            last_turn: 0,
            is_full: false,
        }
    }

    /// Gives a claimant the subscription of the role that it owns.
    pub(super) fn attach(&mut self, subscription: Inbox) {
        self.subscription = Some(subscription);
        self.availability = Availability::Ready;
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn hangs(&self) -> bool {
        self.availability == Availability::Unready
    }

    /// Whether it has stopped reading, with a call in its log.
    pub(super) fn is_unread(&self, backlog: &Backlog) -> bool {
        self.handled < self.taken.len() && backlog.has_stopped_reading(self.reader)
    }

    /// Whether it has calls that would go to another reader if it said that it has not begun them.
    pub(super) fn may_hand_back(&self) -> bool {
        let is_message = |taken: &Taken| matches!(taken.call, TakenCall::Message(_));
        self.taken.iter().any(is_message) || self.load.has_requests()
    }

    /// Whether a message after this event counts as delivered already, as it does for a reader that confirms nothing.
    pub(super) fn has_delivered_after(&self, number: u64) -> bool {
        let mut handled = self.taken.iter().take(self.handled);
        handled.any(|own| own.number > number && matches!(own.call, TakenCall::Message(_)))
    }

    /// Whether its client wants another call. An event stream cannot say so.
    pub(super) fn has_slot(&self, hub: &Waker) -> bool {
        self.exchange
            .as_ref()
            .is_none_or(|own| own.slots.poll(hub).is_ready())
    }

    pub(super) fn next_request_to_all(&mut self, cx: &mut Context<'_>) -> Option<Message> {
        let inbox = self.subscription.as_mut()?;
        while let Poll::Ready(Some(item)) = inbox.poll_relayed(cx) {
            drop(inbox.take_ack());
            if let Some(request) = item.into_message() {
                return Some(request);
            }
        }
        None
    }

    /// Declines the waiting requests to all, which a standby gets from its old node.
    pub(super) fn hand_back_requests_to_all(&mut self) {
        while let Some(request) = self.next_request_to_all(&mut Context::from_waker(Waker::noop()))
        {
            RelayedCall::from(request).hand_back();
        }
    }

    pub(super) fn note_sign(&self) {
        self.signs.fetch_add(1, Ordering::Relaxed);
    }

    /// Tells the library how the reader is. Returns its place in the order of asking, if it has room for a call.
    pub(super) fn review(&mut self, backlog: &Backlog, hub: &Waker) -> Option<Turn> {
        // A standby lets its calls wait. A sender tries each node once, so only the old node may pass calls on.
        if backlog.is_standby(self.reader) {
            return None;
        }
        if backlog.is_cut(self.reader) || !backlog.is_connected(self.reader) {
            self.set_availability(Availability::Away);
            return None;
        }
        let Workload {
            hangs,
            requests,
            pace,
        } = self.load.get(hub, !self.has_slot(hub));
        let hangs = hangs || self.is_unread(backlog);
        self.set_availability(if hangs {
            Availability::Unready
        } else {
            Availability::Ready
        });
        let Progress {
            lag_bytes,
            confirms,
            ..
        } = backlog.progress(self.reader);
        let first = self.taken.get(self.handled);
        let ahead = first.map_or(0, |first| self.taken_bytes.wrapping_sub(first.bytes_before));
        let first = first.filter(|_| confirms);
        let messages = first.map_or(0, |first| {
            self.taken_messages.wrapping_sub(first.messages_before)
        });
        self.is_full = ahead >= AHEAD_BYTES_MAX || backlog.is_too_much(lag_bytes);
        (!self.is_full).then_some(Turn {
            hangs,
            lags: lag_bytes >= AHEAD_BYTES_MAX,
            busy_for: pace.saturating_mul(u32::try_from(requests + messages).unwrap_or(u32::MAX)),
            last_turn: self.last_turn,
        })
    }

    /// Adds a call to the reader's log.
    pub(super) fn give(
        &mut self,
        call: RelayedCall,
        backlog: &mut Backlog,
        arrivals: &Arrivals,
        turn: u64,
    ) {
        let request = call.message().is_request().then(next_id);
        let event = message_event(call.message(), request);
        let is_repeat = call.is_repeat();
        let call = match request {
            Some(request) => {
                let hold = self.exchange.as_ref().and_then(|own| own.hold(Stake::Work));
                if !arrivals.requests.insert(request, call, &self.load, hold) {
                    return;
                }
                TakenCall::Request(request)
            }
            None => {
                arrivals.set_unread(call.message().role(), true);
                TakenCall::Message(Box::new(call))
            }
        };
        let bytes_before = self.taken_bytes;
        self.taken_bytes = bytes_before.wrapping_add(event.bytes());
        let messages_before = self.taken_messages;
        self.taken_messages = messages_before.wrapping_add(usize::from(request.is_none()));
        self.taken.push_back(Taken {
            number: backlog.push_call(self.reader, event, is_repeat),
            bytes_before,
            messages_before,
            call,
        });
        if let Some(exchange) = &self.exchange {
            exchange.slots.spend(1);
        }
        self.last_turn = turn;
    }

    /// Confirms the messages that the reader has handled, and forgets the calls that it cannot hand back.
    pub(super) fn advance(&mut self, backlog: &Backlog) {
        if self.taken.is_empty() {
            return;
        }
        let progress = backlog.progress(self.reader);
        // A reader that does not confirm also moves past events that were dropped unread. Those are not delivered.
        while let Some(next) = self.taken.get_mut(self.handled)
            && next.number < progress.unhandled
            && (next.number >= progress.oldest || progress.confirms)
        {
            next.confirm();
            self.handled += 1;
        }
        let mut lost = Vec::new();
        // A call that was only written can still be handed back, so it stays as long as its event.
        while let Some(first) = self.taken.front()
            && (first.number < progress.oldest || (progress.confirms && self.handled > 0))
        {
            let first = self.taken.pop_front().expect("`front` has found a call");
            match (self.handled.checked_sub(1), first.call) {
                (Some(handled), _) => self.handled = handled,
                // The log has dropped the event before the reader handled it, so the message is offered again.
                (None, TakenCall::Message(message)) => lost.push(repeat(*message)),
                (None, TakenCall::Request(_)) => {}
            }
        }
        RelayedCall::put_back(lost);
    }

    /// Puts back the calls that the reader has not got.
    pub(super) fn put_back_unsent(&mut self, backlog: &mut Backlog, requests: &Requests) {
        let unsent = backlog.progress(self.reader).unsent;
        self.put_back_from(unsent, backlog, requests);
    }

    /// Puts back the calls from the event with this number on, which the reader has not begun.
    pub(super) fn put_back_from(
        &mut self,
        number: u64,
        backlog: &mut Backlog,
        requests: &Requests,
    ) {
        let first = self.taken.partition_point(|taken| taken.number < number);
        let calls = self.withdraw(first, backlog).into_iter();
        RelayedCall::put_back(Vec::from_iter(calls.filter_map(|call| match call {
            TakenCall::Request(number) => requests.take(number),
            TakenCall::Message(message) => Some(*message),
        })));
    }

    /// Puts back the messages that the reader has got and not confirmed. A request that it has got may have run, so it is not repeated.
    pub(super) fn put_back_unconfirmed(&mut self, backlog: &mut Backlog) {
        let calls = self.withdraw(self.handled, backlog).into_iter();
        RelayedCall::put_back(Vec::from_iter(calls.filter_map(|call| match call {
            TakenCall::Request(_) => None,
            TakenCall::Message(message) => Some(repeat(*message)),
        })));
    }

    /// Drops the messages that the reader has got and not confirmed, whose senders hear that they may have arrived.
    pub(super) fn drop_unconfirmed(&mut self, backlog: &mut Backlog) {
        self.withdraw(self.handled, backlog);
    }

    /// Takes the calls from this index on out of the reader's log.
    fn withdraw(&mut self, first: usize, backlog: &mut Backlog) -> Vec<TakenCall> {
        self.handled = self.handled.min(first);
        let withdraw = |taken: Taken| {
            backlog.erase(self.reader, taken.number);
            taken.call
        };
        self.taken.drain(first..).map(withdraw).collect()
    }

    fn set_availability(&mut self, availability: Availability) {
        if let Some(subscription) = &self.subscription
            && std::mem::replace(&mut self.availability, availability) != availability
        {
            subscription.set_availability(availability);
        }
    }
}

impl Taken {
    fn confirm(&mut self) {
        if let TakenCall::Message(message) = &mut self.call {
            message.confirm();
        }
    }
}

fn repeat(mut message: RelayedCall) -> RelayedCall {
    message.mark_repeat();
    message
}
