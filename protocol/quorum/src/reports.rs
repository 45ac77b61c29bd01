//! Reports, with which a node tells the electors how far it has received its channels and patterns, and whether its programs read.
//!
//! A node whose inbox is full does not poll, so without reports it would look like one that has crashed.
//! They go to every elector, so that the next leader knows the slow holders at once, and has kept what they lack.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};
use serde::{Deserialize, Serialize};

use crate::history;
use crate::listeners::{Cursor, Pattern, Since};
use crate::receiver::{Delivery, QUIET_AFTER};

/// The longest time between two reports.
pub(crate) const REPORT_EVERY: Duration = Duration::from_secs(1);
/// This many bytes of messages make a report due, so that senders do not wait for a holder that keeps up.
const REPORT_BYTES: usize = 2 << 20;

/// What an inbox may expect of the senders. Of several inboxes, the greatest stake counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stake {
    /// It changes nothing for the senders or the other receivers.
    Observes,
    /// Senders do not wait for it, but leave a stuck holder behind for its sake.
    Skips,
    /// Senders wait for it.
    #[default]
    Holds,
}

/// How the programs of a node read a channel or a pattern.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// What their inboxes may expect.
    pub stake: Stake,
    /// For how many milliseconds they have read nothing, although an inbox is full.
    pub idle_ms: u32,
    /// Whether that has lasted so long that they may be left behind.
    pub is_stuck: bool,
}

impl Reading {
    /// Whether a stuck holder is left behind for the sake of these programs. Those that will soon be stuck too do not count.
    pub(crate) fn wants_more(self) -> bool {
        self.stake != Stake::Observes && u128::from(self.idle_ms) <= REPORT_EVERY.as_millis()
    }
}

/// A node's progress in the channels and patterns that have had messages lately, or are full.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The node.
    pub node: NodeId,
    /// The channels, each with the position to resume from.
    pub channels: Vec<(RoleName, Since, Reading)>,
    /// The patterns, each with the batch to resume from.
    pub patterns: Vec<(Pattern, Cursor, Reading)>,
}

impl Report {
    /// The channels and the patterns.
    pub fn names(&self) -> impl Iterator<Item = &RoleName> {
        let patterns = self.patterns.iter().map(|(pattern, ..)| &pattern.0);
        self.channels.iter().map(|(name, ..)| name).chain(patterns)
    }
}

/// Decides which channels and patterns a node reports, and when.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    /// When each of them had its last messages.
    names: BTreeMap<RoleName, Time>,
    unreported_bytes: usize,
    due: Option<Time>,
}

impl Reporter {
    pub(crate) fn on_delivery(&mut self, now: Time, delivery: &Delivery) {
        let (name, content) = match delivery {
            Delivery::Messages(ordered, _) => (&ordered.channel, delivery),
            Delivery::Match(pattern, content) => (pattern, &**content),
            Delivery::Begins(..) | Delivery::Missed(..) => return,
        };
        let Delivery::Messages(ordered, _) = content else {
            return;
        };
        self.names.insert(name.clone(), now);
        self.unreported_bytes += history::bytes(ordered);
        if self.unreported_bytes >= REPORT_BYTES {
            self.due = Some(now);
        }
        self.due.get_or_insert(now + REPORT_EVERY);
    }

    pub(crate) fn end(&mut self, name: &RoleName) {
        self.names.remove(name);
    }

    pub(crate) fn has(&self, name: &RoleName) -> bool {
        self.names.contains_key(name)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.due
    }

    /// Begins a report, and returns its names. A quiet name is dropped, unless the node `may_lag` in it.
    pub(crate) fn begin_report(
        &mut self,
        now: Time,
        may_lag: impl Fn(&RoleName) -> bool,
    ) -> impl Iterator<Item = &RoleName> {
        self.names.retain(|name, at| {
            if may_lag(name) {
                *at = now;
            }
            now.since(*at) < QUIET_AFTER
        });
        self.unreported_bytes = 0;
        self.due = (!self.names.is_empty()).then_some(now + REPORT_EVERY);
        self.names.keys()
    }
}
