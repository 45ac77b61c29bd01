//! Holders that do not read: tells the engine of those in this node, and operators of those for which messages wait.
//!
//! Operators find them in the log, and through the vitals in `rolecast doctor` and the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::{Activity, FlowId};

use super::Driver;
use crate::messaging::inbox::reader::Watcher;

/// What has been reported of stuck holders.
#[derive(Default)]
pub(super) struct StuckReports {
    published: Option<(RoleName, NodeId)>,
    awaited: Logged,
    passed_over: Logged,
}

/// The nodes that the log has named lately, and when.
#[derive(Default)]
struct Logged(BTreeMap<NodeId, Time>);

impl Logged {
    /// Notes that the log names a node, unless it has done so lately. Returns whether it may.
    fn insert(&mut self, now: Time, node: NodeId) -> bool {
        self.0.retain(|_, at| now.since(*at) < LOG_EVERY);
        let is_due = !self.0.contains_key(&node);
        self.0.entry(node).or_insert(now);
        is_due
    }
}

impl Driver {
    /// Logs the holders for which messages wait, and publishes the one that has been stuck longest.
    pub(super) fn report_stuck(&mut self) {
        let holders = self.engine.stuck_holders();
        for (role, holder) in &holders {
            if self.stuck.awaited.insert(self.now, *holder) {
                tracing::warn!(%role, %holder, "messages wait for a holder that does not read them");
            }
        }
        let longest = holders.into_iter().next();
        if longest != self.stuck.published {
            self.stuck.published.clone_from(&longest);
            self.change_vitals(|vitals| vitals.stuck = longest);
        }
    }

    /// Tells the engine what the programs of its inboxes have done.
    pub(super) fn review_readers(&mut self) {
        let activity = |inbox| match self.inboxes.reader(inbox) {
            // The library itself reads the inboxes of internal roles.
            None => Activity::Read,
            Some(reader) if reader.take_has_read(Watcher::Driver) => Activity::Read,
            Some(_) if self.downloads.is_awaited_in(inbox) => Activity::AwaitsPayload,
            Some(_) => Activity::Idle,
        };
        self.engine.review_readers(self.now, activity);
    }

    /// Logs the holders without which a flow was opened.
    pub(super) fn report_passed_over(&mut self, flow: FlowId, role: &RoleName) {
        for holder in self.engine.left_out(flow) {
            if self.stuck.passed_over.insert(self.now, holder) {
                tracing::warn!(%role, %holder, "a holder has unread messages in too many roles, and is left out of further ones");
            }
        }
    }
}

const LOG_EVERY: Duration = Duration::from_secs(60);
