//! Skips: messages that this node acknowledges, although one of the programs behind it has not got them.
//!
//! They are reported right before the acknowledgement that covers them, on the same stream, so no receipt is complete without them.
//! The `Finished` frame of a large payload may overtake that acknowledgement, so it reports the skip too.

use crate::context::Context;
use crate::receiver::{FlowIn, Receiver};
use crate::wire::digest::Span;
use crate::wire::{Control, FlowKey, SKIPS_MAX, Skips};

impl Receiver {
    /// Records skipped messages, as far as they are not acknowledged yet.
    pub(crate) fn skip(&mut self, key: FlowKey, span: Span) {
        let flow = self.flows.get_mut(&key);
        let Some(flow) = flow.filter(|flow| span.last > flow.marks.acked) else {
            return;
        };
        flow.skips.insert(span.first, span.last);
        // The two oldest runs become one: a false report is better than a missing one.
        if let Some((first, _)) = flow.skips.pop_excess(SKIPS_MAX) {
            let (next, _) = flow.skips.runs().next().expect("`SKIPS_MAX` runs remain");
            flow.skips.insert(first, next);
        }
    }
}

impl FlowIn {
    pub(super) fn has_skips(&self) -> bool {
        self.skips.runs().len() > 0
    }

    /// Tells the origin of the skips among the acknowledged messages above `after`.
    #[inline]
    pub(super) fn report_skips(&self, cx: &mut Context, after: u64) {
        if self.has_skips() {
            self.send_skips(cx, after);
        }
    }

    #[cold]
    fn send_skips(&self, cx: &mut Context, after: u64) {
        let spans = self.skips.runs().map(|(first, last)| Span {
            first: first.max(after + 1),
            last: last.min(self.marks.acked),
        });
        let spans: Vec<Span> = spans.filter(|span| span.first <= span.last).collect();
        if !spans.is_empty() {
            let skips = Skips {
                to: self.key.epoch,
                flow: self.key.flow,
                spans,
            };
            cx.send_control_to(self.key.origin, &Control::Skips(skips));
        }
    }
}
