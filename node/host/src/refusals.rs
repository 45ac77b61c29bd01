//! Keeps a peer that is refused again and again from filling the log.

use std::time::{Duration, Instant};

/// Lets a burst of refusals through whole, and a flood at a fixed rate (the generic cell rate algorithm).
#[derive(Debug, Default)]
pub struct Refusals {
    /// When the refusals so far would all have been logged at the fixed rate.
    until: Option<Instant>,
    left_out: u64,
}

impl Refusals {
    /// The sentence for the log, unless there are too many.
    pub fn note(&mut self, sentence: String) -> Option<String> {
        let now = Instant::now();
        let until = self.until.map_or(now, |until| until.max(now));
        if until > now + AT_ONCE * APART {
            self.left_out += 1;
            return None;
        }
        self.until = Some(until + APART);
        Some(match std::mem::take(&mut self.left_out) {
            0 => sentence,
            more => format!("{sentence} ({more} refusals before it are not shown)"),
        })
    }
}

const APART: Duration = Duration::from_millis(100);
const AT_ONCE: u32 = 10;
