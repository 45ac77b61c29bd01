//! Rate-limits the log lines about refused peers.

use std::time::{Duration, Instant};

/// Lets a burst of refusals through whole, and a flood at a fixed rate (the generic cell rate algorithm).
#[derive(Debug, Default)]
pub struct Refusals {
    /// When the refusals so far would all have been logged at the fixed rate.
    until: Option<Instant>,
    suppressed: u64,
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
}

const INTERVAL: Duration = Duration::from_millis(100);
const BURST: u32 = 10;
