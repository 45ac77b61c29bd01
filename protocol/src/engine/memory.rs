//! Keeps what the engine holds within the memory that its driver allows, and the unread messages of all flows within a few dozen windows.
//!
//! The engine drops nothing for that. It narrows the window of all flows from and to this node, and refuses calls to inboxes that are not read.
//! A sender's window only paces it, so what a member accepts and retains for others stays as its hello has promised.

use std::time::Duration;

use rolecast_membership::{NodeId, Time};

use crate::context::Context;
use crate::engine::Engine;
use crate::link::session::{Recipient, Session};
use crate::wire::Control;

/// What the engine holds, and how it has adapted to its allowance.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryFit {
    /// The size of the messages and calls that it holds, with the state of their flows.
    pub used_bytes: usize,
    /// How many flows it has.
    pub flows: usize,
    /// The window of each flow.
    pub window_bytes: usize,
}

/// When the peers were last told of a window, if it has ever been narrowed.
#[derive(Default)]
pub(super) struct WindowNotices {
    sent_at: Option<Time>,
}

impl Engine {
    /// Measures the engine's memory, and adapts the windows and the inboxes to an allowance. The time that this takes grows with the flows.
    pub fn fit_memory(&mut self, now: Time, allowance: usize) -> MemoryFit {
        let (mut fit, busy_flows) = self.measure_memory();
        let cx = &mut self.cx;
        cx.room_bytes = allowance.saturating_sub(fit.used_bytes);
        // The first term acts before many flows have filled their windows, because their senders may have queued much already.
        let fair = (allowance / (2 * busy_flows + 2)).min(cx.room_bytes / ROOM_WINDOWS);
        // Without an allowance too, the memory must not grow with the flows. Each keeps its share, whatever the others hold.
        let budget = cx.limits.flow_window_bytes.saturating_mul(WINDOWS_IN_ALL);
        let unused = budget.saturating_sub(fit.used_bytes);
        let share = (budget / (busy_flows + 1)).max(unused / ROOM_WINDOWS);
        let fair = fair.min(share);
        let before = cx.window_bytes;
        cx.window_bytes = next_window(before, fair, cx.limits.flow_window_bytes);
        fit.window_bytes = cx.window_bytes;
        // A peer that has just joined could not be told yet.
        let is_repeat_due = cx.window_bytes < cx.limits.flow_window_bytes
            && (self.window_notices.sent_at).is_none_or(|at| now >= at + REPEAT_INTERVAL);
        if cx.window_bytes != before || is_repeat_due {
            self.window_notices.sent_at = Some(now);
            for peer in Vec::from_iter(self.others().map(|member| member.record.identity)) {
                self.window_notices.send(&mut self.cx, peer.id);
            }
            self.sender.wake_refused_flows(&mut self.cx);
            self.route_notices(now);
        }
        fit
    }

    /// A peer has narrowed or widened its window.
    pub(super) fn on_window(&mut self, from: Recipient, bytes: u64) -> Result<(), &'static str> {
        if bytes == 0 {
            return Err("a window of zero bytes");
        }
        if self.epoch_of(from.node) == Some(from.epoch)
            && let Some(peer) = self.cx.links.get_mut(from.node)
        {
            peer.window_bytes = usize::try_from(bytes).ok();
            self.sender.wake_refused_flows(&mut self.cx);
        }
        Ok(())
    }

    /// Also returns how many flows have unread messages.
    fn measure_memory(&self) -> (MemoryFit, usize) {
        let mut fit = MemoryFit::default();
        let mut busy_flows = 0;
        let mut in_flight = 0;
        for flow in self.sender.flows.values() {
            fit.flows += 1;
            busy_flows += usize::from(flow.in_flight_bytes() > 0);
            in_flight += flow.in_flight_bytes();
            fit.used_bytes += flow.kept_bytes() + flow.history_bytes();
        }
        // A message in flight shares its bytes with its frames in the sessions, and an untaken one with its retained copy.
        let in_sessions: usize = self.cx.links.sessions().map(Session::bytes).sum();
        fit.used_bytes += in_flight.max(in_sessions);
        for flow in self.receiver.flows.values() {
            fit.flows += 1;
            busy_flows += usize::from(flow.untaken_bytes() > 0);
            fit.used_bytes += flow.untaken_bytes().max(flow.retained.bytes()) + flow.early_bytes();
        }
        let inboxes = self.cx.group.inboxes.values();
        fit.used_bytes += inboxes.map(|inbox| inbox.call_bytes).sum::<usize>()
            + self.cx.buffers.bytes()
            + fit.flows * FLOW_BYTES;
        (fit, busy_flows)
    }
}

impl WindowNotices {
    /// Tells a peer of the present window, unless that has always been the one of the hello.
    pub(super) fn send(&self, cx: &mut Context, node: NodeId) {
        if self.sent_at.is_some() {
            let window = Control::Window {
                from: cx.me.epoch,
                bytes: cx.window_bytes as u64,
            };
            cx.send_control_to(node, &window);
        }
    }
}

/// A power of two, or the configured window. It widens only when there is clearly more room, because each change costs a frame to every peer.
fn next_window(present: usize, fair: usize, configured: usize) -> usize {
    let rounded = |bytes: usize| (1 << bytes.max(WINDOW_BYTES_MIN).ilog2()).min(configured);
    if fair < present {
        rounded(fair).min(present)
    } else if fair / 2 >= configured {
        configured
    } else {
        rounded(fair / 2).max(present)
    }
}

/// The flows of a node share about this many windows.
const WINDOWS_IN_ALL: usize = 32;
/// The free memory has room for this many windows.
const ROOM_WINDOWS: usize = 8;
/// A flow takes a whole batch as long as its window is not full, so a narrower one would save little.
const WINDOW_BYTES_MIN: usize = 16 << 10;
/// An estimate of the state of a flow, in the engine and in its driver.
const FLOW_BYTES: usize = 2 << 10;
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_narrows_at_once_and_widens_late() {
        const K: usize = 1 << 10;
        for (present, fair, next) in [
            (3_000 * K, usize::MAX, 3_000 * K),
            (3_000 * K, 3_000 * K, 3_000 * K),
            (3_000 * K, 2_999 * K, 2_048 * K),
            (3_000 * K, 0, 16 * K),
            (64 * K, 255 * K, 64 * K),
            (64 * K, 256 * K, 128 * K),
            (64 * K, 6_000 * K, 3_000 * K),
        ] {
            assert_eq!(next_window(present, fair, 3_000 * K), next, "{fair}");
        }
        assert_eq!(next_window(64, 0, 64), 64);
    }
}
