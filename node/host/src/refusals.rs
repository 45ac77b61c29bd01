//! Rate-limits the log lines about refused peers.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Lets a burst of refusals through whole, and a flood at a fixed rate (the generic cell rate algorithm).
#[derive(Debug, Default)]
pub struct Refusals {
    /// When the refusals so far would all have been logged at the fixed rate.
    until: Option<Instant>,
    suppressed: u64,
    /// The last lines from [`note_once`](Self::note_once).
    recent: VecDeque<String>,
}

impl Refusals {
    /// Returns the line to log, or `None` if it is suppressed.
    pub fn note(&mut self, message: String) -> Option<String> {
        let now = Instant::now();
        let until = self.until.map_or(now, |until| until.max(now));
        if until > now + BURST * INTERVAL {
            self.suppressed += 1;
            return None;
        }
        self.until = Some(until + INTERVAL);
        Some(match std::mem::take(&mut self.suppressed) {
            0 => message,
            more => format!("{message} ({more} refusals before it are not shown)"),
        })
    }

    /// As [`note`](Self::note), but it also leaves out a line that was logged lately.
    pub(crate) fn note_once(&mut self, message: String) -> Option<String> {
        if self.recent.contains(&message) {
            return None;
        }
        let line = self.note(message.clone())?;
        self.recent.push_front(message);
        self.recent.truncate(RECENT_MAX);
        Some(line)
    }
}

const INTERVAL: Duration = Duration::from_millis(100);
const BURST: u32 = 10;
const RECENT_MAX: usize = 256;
