//! The first broken rule, and the work that the engines have yet to do.
//!
//! While the network works and no process is paused, each piece of work has a deadline.
//! So a forgotten timer or resend shows, even if later traffic would have hidden it.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::Time;

use crate::check::{Broken, ProcessId, Violation};
use crate::scenario::plan::{Breakage, Fault, Manner};
use crate::world::process::Process;

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) now: Time,
    pub(super) first: Option<Violation>,
    /// The faults so far delay nothing after this time.
    undisturbed_from: Time,
    pub(super) is_disturbed_for_good: bool,
    /// The work that the last comparison found, each piece with the time at which it was first seen.
    before: BTreeMap<Work, Time>,
    /// The work that the present comparison has found.
    pending: BTreeMap<Work, Time>,
}

/// A kind of work, and how long it may stay pending.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    pub(super) rule: &'static str,
    pub(super) within_s: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Work {
    process: ProcessId,
    peer: ProcessId,
    position: (u64, u64),
    rule: &'static str,
}

impl Findings {
    pub(super) fn fail(&mut self, at: &Process, rule: &'static str, mut details: String) {
        if !details.is_empty() {
            details.insert_str(0, ": ");
        }
        let broken = Broken::EngineState { rule, details };
        self.first.get_or_insert(Violation {
            at: self.now,
            node: at.name,
            broken,
        });
    }

    /// Notes work between two processes. A change of `position`, such as a flow and a message, counts as progress.
    pub(super) fn expect(
        &mut self,
        deadline: Deadline,
        process: &Process,
        peer: &Process,
        position: (u64, u64),
    ) {
        if self.is_disturbed_for_good {
            return;
        }
        let Deadline { rule, within_s } = deadline;
        let work = Work {
            process: process.id,
            peer: peer.id,
            position,
            rule,
        };
        let since = self.before.get(&work).copied().unwrap_or(self.now);
        self.pending.insert(work, since);
        if self.now > since.max(self.undisturbed_from) + Duration::from_secs(within_s) {
            self.fail(
                process,
                rule,
                format!(
                    "no progress with {} at {position:?} since {since}",
                    peer.name
                ),
            );
        }
    }

    pub(super) fn end_comparison(&mut self) {
        self.before = std::mem::take(&mut self.pending);
    }

    pub(super) fn has_pending_work(&self) -> bool {
        !self.before.is_empty()
    }

    pub(super) fn on_fault(&mut self, fault: &Fault) {
        // Packets that were sent during a fault may arrive after it.
        let lingers_us = match fault.what {
            Breakage::Crash { .. } | Breakage::Leave { .. } | Breakage::Join { .. } => return,
            Breakage::Cut {
                manner: Manner::Slow(extra_us),
                ..
            } => 3 * extra_us,
            Breakage::Slow {
                extra_us,
                jitter_us,
                ..
            } => 3 * (extra_us + jitter_us),
            Breakage::Packets { .. } | Breakage::Narrow { .. } => 10_000_000,
            _ => 0,
        };
        match fault.healed_at() {
            Some(at) => {
                self.undisturbed_from = self
                    .undisturbed_from
                    .max(at + Duration::from_micros(lingers_us));
            }
            None => self.is_disturbed_for_good = true,
        }
    }
}
