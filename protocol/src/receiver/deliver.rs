//! Delivery: batches that are next in order go to their inbox, and the application says when it has taken them.

use std::collections::BTreeSet;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::api::mode::Order;
use crate::api::{Delivery, Origin, Seq, Ticket, TicketKind};
use crate::canary::planted;
use crate::context::Context;
use crate::group::patterns::gets;
use crate::receiver::large::Stage;
use crate::receiver::{Ready, Receiver};
use crate::wire::FlowKey;
use crate::wire::batch::Note;

impl Receiver {
    pub(crate) fn deliver_ready(&mut self, cx: &mut Context, now: Time, key: FlowKey) {
        if key.flow.is_large() {
            self.deliver_chunks(cx, now, key);
            return;
        }
        while let Some(flow) = self.flows.get_mut(&key)
            && let Some(Ready {
                first,
                last,
                batch,
                skip,
            }) = flow.pop_ready(now)
        {
            let origin = Origin {
                node: key.origin,
                epoch: key.epoch,
            };
            let bytes = batch.cost_bytes();
            let inbox = flow.inbox();
            let batch = batch.without_first(skip);
            match inbox {
                Some(inbox) => {
                    flow.await_taking(first, last, bytes);
                    let ticket = Ticket {
                        kind: TicketKind::Flow {
                            key,
                            upto: last,
                            bytes,
                        },
                    };
                    let announced = batch.as_note().copied();
                    let is_causal = flow.mode.order == Order::Causal;
                    let flow = key.flow;
                    let first = Seq(first);
                    let delivery = match batch.as_note() {
                        Some(&Note::Large {
                            flow: large,
                            length,
                        }) => Delivery::Large {
                            origin,
                            flow,
                            seq: first,
                            large,
                            length,
                            headers: batch.headers_of(0),
                            is_causal,
                            ticket,
                        },
                        _ => Delivery::Messages {
                            origin,
                            flow,
                            first,
                            batch,
                            is_causal,
                            ticket,
                        },
                    };
                    cx.deliver_to(&inbox, delivery);
                    if let Some(Note::Large { flow, length }) = announced {
                        self.expect_large(cx, now, key, FlowKey { flow, ..key }, length);
                    }
                }
                None => cx.refuse_requests(origin, &batch),
            }
            self.ack_later(now, key);
        }
    }

    /// The application has taken messages of a flow.
    pub(crate) fn on_taken(
        &mut self,
        cx: &mut Context,
        now: Time,
        key: FlowKey,
        upto: u64,
        bytes: usize,
    ) {
        if let Some(flow) = self.flows.get_mut(&key) {
            flow.on_taken(upto, bytes);
            let is_urgent =
                flow.unacked_bytes >= cx.window_bytes / WINDOW_PARTS || flow.has_awaited_ack();
            let is_large = flow.large.is_some();
            let is_evicted = flow.evicted.is_some();
            self.ack_later(now, key);
            if is_urgent {
                self.send_acks_to(cx, key.origin);
            }
            if is_large {
                self.report_finished(cx, key);
            }
            if is_evicted {
                self.rejoin_if_done(cx, key);
            }
        }
    }

    /// Detaches the flows that only the dropped role or pattern received.
    /// Their origins get an acknowledgement at once, before they learn that the role was dropped and count this member as lost.
    pub(crate) fn close_flows_of(&mut self, cx: &mut Context, now: Time, dropped: &RoleName) {
        let flows = self.flows.values().filter(|flow| flow.has_inbox());
        let into = flows.filter(|flow| {
            let is_over =
                |role| gets(dropped, role) && !cx.group.receives_as(role, flow.registration());
            flow.role().is_some_and(is_over)
        });
        let into = into.map(|flow| flow.key).collect();
        self.close_flows(cx, now, into);
    }

    /// Detaches these flows from their inboxes and sends their origins an acknowledgement at once.
    pub(super) fn close_flows(&mut self, cx: &mut Context, now: Time, closed: Vec<FlowKey>) {
        if planted!(DroppedRoleDelivered) {
            return;
        }
        for &key in &closed {
            let flow = self
                .flows
                .get_mut(&key)
                .expect("the caller took the keys from `flows`");
            flow.close_inbox();
            if let Some(large) = &mut flow.large
                && large.stage == Stage::Open
            {
                large.stage = Stage::Closed;
            }
            self.ack_later(now, key);
        }
        let origins: BTreeSet<NodeId> = closed.iter().map(|key| key.origin).collect();
        for origin in origins {
            self.send_acks_to(cx, origin);
        }
    }
}

/// An acknowledgement is sent at once when the application has taken one part in this many of the window.
const WINDOW_PARTS: usize = 8;
