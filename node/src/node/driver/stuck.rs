//! Tells operators of the holders that do not read: in the log, and through the vitals in `rolecast doctor` and the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::FlowId;

use super::Driver;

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
                tracing::warn!(%role, %holder, "messages wait for a holder that does not read them; to go on without it, stop its program, or for multicasts let it subscribe with `skip_when_behind` or send with `SlowReceivers::Evict`");
            }
        }
        let longest = holders.into_iter().next();
        if longest != self.stuck.published {
            self.stuck.published.clone_from(&longest);
            self.change_vitals(|vitals| vitals.stuck = longest);
        }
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
