//! Whether a keeper's thread has stalled, because of its disk or with its whole process.
//!
//! The thresholds grow with the length of recent turns, so a disk that is merely slow does not count as a stall.

use std::sync::Arc;
use std::time::Duration;

use rolecast_kept::{KeeperStatus, TICK, Trouble};
use tokio::time::Instant;

use super::meter::Meter;

/// A longer pause is a stall. The thread's loop takes a *turn* four times a second, and a leader that misses four turns is replaced.
const STALL: Duration = Duration::from_secs(1);
/// After a stall of this length, the keeper is not ready, and the log says so.
const HANG: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Pulse {
    pub(super) meter: Arc<Meter>,
    turned_at: Option<Instant>,
    /// By how much the longest recent turn has exceeded a tick.
    slack: Duration,
}

impl Pulse {
    pub(super) fn on_turn(&mut self, longest_turn: Duration) {
        self.turned_at = Some(Instant::now());
        self.slack = longest_turn.saturating_sub(TICK);
    }

    /// Whether the disk is slow or blocked, so that the thread would answer a query late.
    pub(super) fn is_slow(&self) -> bool {
        !self.slack.is_zero() || self.meter.is_waiting() && self.since_last_turn() > TICK
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.since_last_turn() > STALL + self.slack
    }

    pub(super) fn hangs(&self) -> bool {
        self.since_last_turn() > HANG + self.slack
    }

    /// Corrects the status that the thread has published before its stall.
    pub(super) fn mark_stalled(&self, status: &mut KeeperStatus) {
        status.is_leader = false;
        status.trouble = Some(Trouble::Stopped(self.cause().to_owned()));
        status.health.disk_wait = self.meter.is_waiting().then(|| self.since_last_turn());
    }

    /// Why the thread has stalled.
    pub(super) fn cause(&self) -> &'static str {
        if self.meter.is_waiting() {
            "its disk does not answer"
        } else {
            "its thread does not run"
        }
    }

    /// The time since the last turn.
    fn since_last_turn(&self) -> Duration {
        self.turned_at.map_or(Duration::ZERO, |at| at.elapsed())
    }
}
