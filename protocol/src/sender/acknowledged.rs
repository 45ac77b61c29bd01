//! What the sender does with a member's acknowledgement of a flow.
//!
//! There are two steps, and between them the engine lets `ordering` act on the member's progress.

use rolecast_membership::{Epoch, NodeId};

use crate::api::{Event, FlowId, Seq};
use crate::context::Context;
use crate::group::Holder;
use crate::sender::Sender;
use crate::wire::FlowAck;
use crate::wire::digest::Span;

/// What an acknowledgement has changed, and what is left for [`Sender::finish_flow_ack`].
pub(crate) struct Acked {
    /// Whether the member has taken more messages than the sender knew.
    pub(crate) has_advanced: bool,
    /// The member, if this is its final acknowledgement.
    final_of: Option<Holder>,
    /// Whether the final stability watermark may be due.
    has_all: bool,
}

impl Sender {
    /// Records a member's progress, which opens the window and settles receipts. Returns `None` for an unknown flow.
    pub(crate) fn on_flow_ack(
        &mut self,
        cx: &mut Context,
        node: NodeId,
        epoch: Epoch,
        ack: &FlowAck,
    ) -> Option<Acked> {
        let flow = self.flows.get_mut(&ack.flow)?;
        let registration = ack.registration;
        let has_all = flow.hold(node, epoch, registration, ack.held());
        let has_advanced = flow.acknowledge(node, epoch, registration, ack.upto);
        if has_advanced {
            flow.on_held_by_other(node, ack.upto);
            self.settle_flow(cx, ack.flow);
        }
        let holder = Holder {
            node,
            epoch,
            registration,
        };
        Some(Acked {
            has_advanced,
            final_of: ack.is_final.then_some(holder),
            has_all,
        })
    }

    /// Passes on what a member has skipped, as far as that was sent and the member has not acknowledged it yet.
    pub(crate) fn on_skips(&self, cx: &mut Context, node: NodeId, id: FlowId, spans: &[Span]) {
        let Some(flow) = self.flows.get(&id) else {
            return;
        };
        let members = flow.members.iter();
        let own = members.filter(|(holder, _)| holder.node == node);
        let Some(acked) = own.map(|(_, member)| member.acked).min() else {
            return;
        };
        for span in spans {
            let first = Seq(span.first.max(acked + 1));
            let last = Seq(span.last.min(flow.next - 1));
            if first <= last {
                cx.event(Event::Skipped {
                    flow: id,
                    node,
                    first,
                    last,
                });
            }
        }
    }

    /// Handles a final acknowledgement, and sends the final stability watermark if it is due.
    pub(crate) fn finish_flow_ack(&mut self, cx: &mut Context, id: FlowId, acked: &Acked) {
        if let Some(holder) = acked.final_of {
            self.on_final_ack(cx, id, holder);
        }
        if acked.has_all {
            self.send_final_watermark(cx, id);
        }
    }
}
