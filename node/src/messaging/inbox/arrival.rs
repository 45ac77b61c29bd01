//! What the driver puts into an inbox, and what becomes of it if the program never reads it.

use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::task::{Context, Poll};

use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::{Delivery, FlowId, Gap, Headers, Origin, Refusal, ReplyTo, Seq, Ticket};
use rolecast_quorum::Ordered;
use tokio::sync::oneshot;

use crate::error::ClosedReason;
use crate::messaging::inbox::relayed_call::RelayedCall;
use crate::messaging::large::Download;
use crate::node::driver::command::{Command, Reply};
use crate::node::layer::OrderedWindow;
use crate::node::shared::Shared;
use crate::runtime::queue::Queue;

/// What the driver puts into an inbox.
pub(crate) enum Arrival {
    /// What the engine delivers.
    Delivery(Delivery),
    /// A call that a relay has put back.
    Returned(Box<RelayedCall>),
    /// A large payload is announced.
    Large(Announced),
    /// Totally ordered messages, of which the first `known` are skipped.
    Ordered {
        ordered: Box<Ordered>,
        known: u32,
        window: Arc<dyn OrderedWindow>,
    },
    /// The messages at these positions will not arrive.
    Missed(Range<u64>),
    /// A node has sent messages without the inbox.
    PassedOver(Gap),
    /// An arrival in the inbox of a pattern, with the role that it concerns, or the pattern of its shared flow.
    Match(RoleName, Box<Arrival>),
    /// A relay waits until it has taken all earlier arrivals.
    Marker(oneshot::Sender<()>),
    /// Nothing more will come, for this reason.
    Closed(ClosedReason),
}

// Inboxes were released as unwind safe, and a panic cannot leave a marker's channel in an invalid state.
impl UnwindSafe for Arrival {}
impl RefUnwindSafe for Arrival {}

impl Arrival {
    /// The node that sent it, if it has messages.
    pub(crate) fn sender(&self) -> Option<NodeId> {
        match self.content() {
            Arrival::Delivery(Delivery::Messages { origin, .. })
            | Arrival::Large(Announced { origin, .. }) => Some(origin.node),
            Arrival::Delivery(Delivery::Call { from, .. }) => Some(from.origin.node),
            Arrival::Returned(call) => Some(call.message().origin()),
            Arrival::Ordered { ordered, .. } => Some(ordered.client.node),
            _ => None,
        }
    }

    /// Whether it is a request whose sender has stopped waiting by this time.
    pub(super) fn has_expired(&self, now: Time) -> bool {
        matches!(self, Arrival::Delivery(Delivery::Call { wants_reply: true, deadline: Some(deadline), .. }) if *deadline <= now)
    }

    pub(super) fn content(&self) -> &Arrival {
        match self {
            Arrival::Match(_, arrival) => arrival,
            arrival => arrival,
        }
    }
}

/// The announcement of a large payload, at its position among the messages.
pub(crate) struct Announced {
    pub(crate) origin: Origin,
    pub(crate) flow: FlowId,
    pub(crate) seq: Seq,
    /// The flow of the payload's chunks.
    pub(crate) large: FlowId,
    pub(crate) length: Option<u64>,
    pub(crate) headers: Headers,
    pub(crate) is_causal: bool,
    pub(crate) download: Arc<Download>,
    pub(crate) ticket: Ticket,
}

impl Announced {
    /// As [`LargeMessage::poll_whole`](crate::LargeMessage::poll_whole).
    pub(crate) fn poll_whole(
        &self,
        shared: &Shared,
        cx: &Context<'_>,
        bytes_max: u64,
        is_in_receipts: bool,
    ) -> Poll<()> {
        let skip = || {
            if is_in_receipts {
                shared.skip(self.origin, self.large, Seq(1));
            }
        };
        (self.download).poll_whole(shared, cx, self.length, bytes_max, skip)
    }
}

pub(crate) type InboxQueue = Queue<Arrival>;

/// Refuses an arrival that the program will never read, and notifies its callers.
///
/// If the role was given up, the arrival does not count as taken.
/// If the role `is_kept`, as the broadcast role is, the arrival is acknowledged as skipped, or the senders would be held back for ever.
pub(crate) fn refuse(shared: &Shared, arrival: Arrival, is_kept: bool) {
    let refusal = if is_kept {
        Refusal::Dropped
    } else {
        Refusal::NotHolder
    };
    let answer = |to| {
        let _ = shared.submit(Command::Reply(Reply {
            to,
            answer: Err(refusal),
            done: None,
            _unanswered: None,
        }));
    };
    let ticket = match arrival {
        Arrival::Delivery(Delivery::Call {
            from,
            wants_reply,
            ticket,
            ..
        }) => {
            if wants_reply {
                answer(from);
            }
            ticket
        }
        Arrival::Delivery(Delivery::Messages {
            origin,
            flow,
            first,
            batch,
            ticket,
            ..
        }) => {
            if is_kept {
                let numbers = first.0..first.0 + u64::from(batch.count());
                numbers.for_each(|seq| shared.skip(origin, flow, Seq(seq)));
            }
            for call in batch.into_messages().filter_map(|message| message.call) {
                answer(ReplyTo { origin, call });
            }
            ticket
        }
        Arrival::Large(announced) => {
            if is_kept {
                shared.skip(announced.origin, announced.large, Seq(1));
                announced.download.abandon(shared);
            }
            announced.ticket
        }
        // The role's other subscriptions may be waiting for this room.
        Arrival::Ordered {
            ordered, window, ..
        } => return window.on_taken(ordered.batch.len_bytes()),
        Arrival::Match(_, arrival) if matches!(*arrival, Arrival::Ordered { .. }) => {
            return refuse(shared, *arrival, is_kept);
        }
        Arrival::Returned(call) => return call.hand_back(),
        Arrival::Missed(_) | Arrival::PassedOver(_) | Arrival::Match(..) => return,
        Arrival::Marker(_) | Arrival::Closed(_) | Arrival::Delivery(_) => return,
    };
    if is_kept {
        shared.consume(ticket);
    }
}
