//! Whether a keeper's thread has stalled, because of its disk or with its whole process.
//!
//! A leader that has stalled may have been replaced, and its successor may have finished the messages that it holds.
//! So it returns them, and hands them out again only after another commit.

use std::time::Duration;

use tokio::time::Instant;

/// A thread takes a turn four times a second, and the other keepers replace a leader that misses four.
const STALL: Duration = Duration::from_secs(1);
/// How long a thread that resumes may go on reading what was sent before its stall.
const BACKLOG: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Pulse {
    turned_at: Option<Instant>,
    /// The end of the last stall, with its backlog.
    steady_from: Option<Instant>,
}

impl Pulse {
    pub(super) fn on_turn(&mut self) {
        let now = Instant::now();
        if self.silence() > STALL {
            self.steady_from = Some(now + BACKLOG);
        }
        self.turned_at = Some(now);
    }

    /// The time since the last turn.
    pub(super) fn silence(&self) -> Duration {
        self.turned_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Whether the thread has not stalled since this time.
    pub(super) fn has_run_since(&self, at: Instant) -> bool {
        self.silence() <= STALL && self.steady_from <= Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_was_held_during_a_stall_or_just_after_it_is_stale() {
        let mut pulse = Pulse::default();
        let before = Instant::now();
        pulse.on_turn();
        assert!(pulse.has_run_since(before));
        tokio::time::advance(2 * STALL).await;
        assert!(!pulse.has_run_since(before), "the thread has not noticed");
        pulse.on_turn();
        assert!(!pulse.has_run_since(before) && !pulse.has_run_since(Instant::now()));
        tokio::time::advance(BACKLOG).await;
        assert!(pulse.has_run_since(Instant::now()) && !pulse.has_run_since(before));
    }
}
