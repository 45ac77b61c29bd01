//! The state that all parts of the engine share: this node's identity, its view of the mesh, its links, and the queues of outputs and notices.

mod buffers;
pub(crate) mod fan_out;
mod holes;
mod observers;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::ChaCha8Rng;
use rolecast_membership::{Epoch, Identity, Membership, NodeId, RoleName, Time};

use crate::api::config::Limits;
use crate::api::headers::Headers;
use crate::api::{
    Delivery, Event, FlowId, InboxId, LagReason, Lagged, LargeEnd, Origin, Output, Refusal, Seq,
    Started, Ticket,
};
use crate::context::buffers::Buffers;
use crate::context::fan_out::FanOut;
use crate::context::observers::Copies;
use crate::group::patterns::Outlet;
use crate::group::{Group, InboxKind, is_over};
use crate::link::express::ExpressBudget;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, OutFrame};
use crate::link::{LinkLayer, Links};
use crate::wire::batch::Batch;
use crate::wire::digest::Span;
use crate::wire::{DataHead, FlowKey, WireAnswer};

/// The state that all parts of the engine share.
///
/// The methods with which they send are in `link::send`.
pub(crate) struct Context {
    pub(crate) me: Identity,
    pub(crate) limits: Limits,
    /// The window of all flows from and to this node. It is that of `limits`, unless memory is scarce.
    pub(crate) window_bytes: usize,
    /// How much more the engine may hold, as of the last [`Engine::fit_memory`](crate::Engine::fit_memory).
    pub(crate) room_bytes: usize,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) group: Group,
    pub(crate) fan_out: FanOut,
    pub(crate) buffers: Buffers,
    copies: Copies,
    pub(crate) links: Links,
    pub(crate) express_budget: ExpressBudget,
    /// What the driver has to carry out.
    pub(crate) out: VecDeque<Output>,
    /// What the engine has to pass on from one part to another; empty between two steps.
    pub(crate) notices: VecDeque<Notice>,
}

/// Something that one part of the engine has found out and that concerns a part above or beside it.
#[derive(Debug)]
pub(crate) enum Notice {
    /// A frame was queued for this peer, so acknowledgements that are almost due can share its packet.
    Queued(NodeId),
    /// A peer's hello has acknowledged frames with this cargo.
    Acked(Recipient, Vec<Cargo>),
    /// One peer's acknowledgement of the forwarded batch that ends at `upto` is not awaited any longer.
    Released { key: FlowKey, upto: u64 },
    /// A session had no room to keep this forwarded frame.
    Dropped(OutFrame),
    /// A link or route to this incarnation of a peer works again. Control frames may have been lost before.
    Resumed(NodeId, Epoch),
    /// A peer has fallen silent.
    Silent(NodeId),
    /// The incarnations of a peer before this one have ended.
    IncarnationsEnded {
        node: NodeId,
        before: Epoch,
        /// The cargo of the frames that they did not acknowledge, each with whether it was handed to a link.
        unacked: Vec<(Cargo, bool)>,
    },
    /// A batch with requests to all holders was delivered. It is one notice however many they are, since a peer chooses their number.
    Requested {
        origin: Origin,
        batch: Box<Batch>,
        /// How many inboxes it was for, and how many of these had no room for it.
        inboxes: usize,
        busy: usize,
    },
    /// The origin of a flow has readmitted this node, which therefore skips messages.
    Readmitted(FlowKey),
    /// An origin that has ceased to be a member had sent this stability watermark.
    LateWatermark {
        key: FlowKey,
        version: u32,
        stability: u64,
    },
    /// Every inbox has taken its part of a delivery.
    Taken(Ticket),
    /// A flow does not wait for an inbox to take these messages, although senders count on it.
    Skipped(FlowKey, Span),
}

/// The time of the next tick, and the progress of a shutdown.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// When the next tick runs the periodic work that has no deadline of its own.
    pub(crate) tick_at: Time,
    pub(crate) draining: bool,
    /// Whether calls are refused because this node is stopping.
    pub(crate) stopping: bool,
    pub(crate) drained: bool,
}

impl Context {
    pub(crate) fn new(
        now: Time,
        me: Identity,
        limits: Limits,
        rng: ChaCha8Rng,
        membership: Membership,
    ) -> Self {
        Context {
            me,
            links: Links::new(limits.link_bytes_max),
            window_bytes: limits.flow_window_bytes,
            room_bytes: usize::MAX,
            limits,
            rng,
            lifecycle: Lifecycle {
                tick_at: now + TICK,
                draining: false,
                stopping: false,
                drained: false,
            },
            group: Group::new(membership),
            fan_out: FanOut::default(),
            buffers: Buffers::default(),
            copies: Copies::default(),
            express_budget: ExpressBudget::default(),
            out: VecDeque::new(),
            notices: VecDeque::new(),
        }
    }

    /// The links, together with what managing them needs of the rest.
    #[inline]
    pub(crate) fn link_layer(&mut self) -> LinkLayer<'_> {
        LinkLayer {
            links: &mut self.links,
            me: self.me,
            limits: &self.limits,
            lifecycle: &self.lifecycle,
            rng: &mut self.rng,
            membership: &mut self.group.membership,
            out: &mut self.out,
            notices: &mut self.notices,
        }
    }

    /// How many entries the tables have that end with their inboxes.
    pub(crate) fn entries_for_inboxes(&self) -> usize {
        self.fan_out.len() + self.buffers.len() + self.copies.len()
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    /// Hands a delivery to an inbox.
    /// The driver continues in `Driver::on_output`, which calls `Driver::deliver`.
    #[inline]
    pub(crate) fn deliver(&mut self, inbox: InboxId, delivery: Delivery) {
        if let Delivery::Messages { origin, batch, .. } = &delivery
            && batch.has_requests()
        {
            self.notify(Notice::Requested {
                origin: *origin,
                batch: Box::new(batch.clone()),
                inboxes: 1,
                busy: 0,
            });
        }
        self.out.push_back(Output::Deliver { inbox, delivery });
    }

    /// Leaves a notice, which the engine passes on when the present step is over.
    pub(crate) fn notify(&mut self, notice: Notice) {
        self.notices.push_back(notice);
    }

    /// This node in its current incarnation.
    pub(crate) fn origin(&self) -> Origin {
        Origin {
            node: self.me.id,
            epoch: self.me.epoch,
        }
    }

    pub(crate) fn own_key(&self, flow: FlowId) -> FlowKey {
        FlowKey {
            origin: self.me.id,
            epoch: self.me.epoch,
            flow,
        }
    }

    /// Whether an incarnation of another node is known to have ended.
    pub(crate) fn is_over(&self, node: NodeId, epoch: Epoch) -> bool {
        is_over(
            self.links.dead_epoch(node),
            &self.group.membership,
            node,
            epoch,
        )
    }

    /// Whether a payload of this length exceeds this node's limit.
    pub(crate) fn is_too_large(&self, bytes: u64) -> bool {
        bytes > self.limits.large_bytes_max
    }

    /// How many bytes of a flow may be in flight to a member.
    pub(crate) fn window_with(&self, node: NodeId) -> usize {
        let theirs = self.links.get(node).and_then(|peer| peer.window_bytes);
        let own = self.window_bytes;
        theirs.map_or(own, |theirs| theirs.min(own))
    }

    /// Refuses the requests in a batch that has no holder's inbox to go to.
    pub(crate) fn refuse_requests(&mut self, Origin { node, epoch }: Origin, batch: &Batch) {
        for call in batch.requests() {
            let head = DataHead::Answer {
                call: call.0,
                answer: WireAnswer::Refused(Refusal::NotHolder),
                headers: Headers::new(),
            };
            self.push(Recipient { node, epoch }, &head, Bytes::new(), Cargo::Plain);
        }
    }

    pub(crate) fn cut_reader_short(&mut self, inbox: &Outlet, origin: Origin, flow: FlowId) {
        let end = LargeEnd::CutShort;
        self.deliver_to(inbox, Delivery::LargeEnd { origin, flow, end });
    }

    /// Tells an inbox at which message a flow starts for it, unless that is message 1 and nothing is replayed.
    /// `replayed` is the number of messages from `start` on that were sent before the inbox existed.
    pub(crate) fn report_start(&mut self, inbox: &Outlet, key: FlowKey, start: u64, replayed: u64) {
        if start > 1 || replayed > 0 {
            let started = Started {
                origin: key.origin(),
                flow: key.flow,
                first: Seq(start),
                replayed,
            };
            self.deliver_to(inbox, Delivery::Started(started));
        }
    }

    /// Tells the subscriptions of a role that the start which is reported next follows a loss. A live origin says so itself.
    pub(crate) fn report_passed_over(&mut self, outlet: &Outlet, key: FlowKey) {
        if !self.group.has_subscriptions() || self.group.is_present(key) {
            return;
        }
        for inbox in self.group.inboxes_for(&outlet.role) {
            if self.group.inboxes[&inbox].kind != InboxKind::Exclusive {
                let origin = key.origin();
                self.event(Event::PassedOver {
                    inbox,
                    origin,
                    is_evicted: false,
                });
            }
        }
    }

    /// Tells the inboxes of a role that an origin may have gone on without this node, which was stuck.
    pub(crate) fn report_left_behind(&mut self, role: &RoleName, origin: Origin) {
        for inbox in self.group.inboxes_for(role) {
            if self.group.inboxes[&inbox].role.observed().is_none() {
                self.event(Event::PassedOver {
                    inbox,
                    origin,
                    is_evicted: true,
                });
            }
        }
    }

    /// Tells an inbox which messages it missed while it was evicted, and where the flow continues.
    pub(crate) fn report_lag(&mut self, inbox: &Outlet, key: FlowKey, first: u64, last: u64) {
        if first > last {
            return;
        }
        let lagged = Lagged {
            origin: key.origin(),
            flow: key.flow,
            first: Seq(first),
            last: Seq(last),
            reason: LagReason::Evicted,
        };
        self.deliver_to(inbox, Delivery::Lagged(lagged));
        self.report_start(inbox, key, last + 1, 0);
    }

    /// Tells an inbox which messages were superseded by later ones with the same keys.
    pub(crate) fn report_superseded(
        &mut self,
        inbox: &Outlet,
        key: FlowKey,
        first: u64,
        last: u64,
    ) {
        let lagged = Lagged {
            origin: key.origin(),
            flow: key.flow,
            first: Seq(first),
            last: Seq(last),
            reason: LagReason::Superseded,
        };
        self.deliver_to(inbox, Delivery::Lagged(lagged));
    }
}

/// The interval of the periodic work that has no deadline of its own.
pub(crate) const TICK: Duration = Duration::from_millis(500);
/// A holder that reads nothing for this long is stuck. With two ticks and a second for gossip, the mesh knows that within five seconds.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(3);
