//! Flows that are opened without a holder, because that holder has used up its [share](super::shares).
//!
//! The holder is in no destination set of such a flow, so the flow closes like any other, and its receipts list the holder as evicted.
//! The sender remembers only under which of its names the holder has missed something, however many roles that concerns.
//! It tells the holder after the first loss and at the readmission, and now and then in between.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::api::FlowId;
use crate::context::Context;
use crate::group::Holder;
use crate::sender::{FlowOut, Sender};

/// What a node has missed.
#[derive(Debug)]
pub(super) struct Missed {
    since: Time,
    /// For each of its roles and patterns, the role of the last send, and a time at or after that send.
    sends: BTreeMap<RoleName, (RoleName, Time)>,
    report_at: Time,
}

/// What a node is to be told: roles, each with a time at or after the last send that passed it over.
pub(crate) struct Report {
    pub(crate) node: NodeId,
    pub(crate) sends: Vec<(RoleName, Time)>,
}

impl FlowOut {
    /// Goes on passing over only these holders; returns whether there were others.
    pub(crate) fn retain_passed_over(&mut self, stays: impl Fn(&Holder) -> bool) -> bool {
        let before = self.passed_over.len();
        self.passed_over.retain(stays);
        let has_changed = self.passed_over.len() < before;
        if has_changed {
            self.on_set_changed();
        }
        has_changed
    }
}

impl Sender {
    /// Notes that a flow sends without the holders that it passes over, until its `noted_until`.
    #[cold]
    pub(crate) fn note_passed_over(&mut self, cx: &Context, now: Time, id: FlowId) {
        let flow = &self.flows[&id];
        for holder in &flow.passed_over {
            let missed = self.closing.missed.entry(holder.node).or_insert(Missed {
                since: now,
                sends: BTreeMap::new(),
                report_at: now,
            });
            let name = cx.group.narrowest_name(holder.node, &flow.role);
            missed
                .sends
                .insert(name, (flow.role.clone(), flow.noted_until));
            self.closing.is_due |= missed.report_at <= now;
        }
    }

    /// Adds the holders whose evictions have ended to the flows that have passed them over.
    pub(super) fn readmit_passed_over(&mut self, cx: &mut Context) {
        let shares = &self.closing.shares;
        let changed = self.flows.values_mut().filter_map(|flow| {
            let slow = flow.slow();
            let has_changed = flow.retain_passed_over(|holder| shares.is_evicted(holder, slow));
            has_changed.then_some(flow.id)
        });
        for id in Vec::from_iter(changed) {
            self.refresh_flow(cx, id);
        }
        for missed in self.closing.missed.values_mut() {
            missed.report_at = cx.links.now;
        }
    }

    /// Takes the reports that are due.
    ///
    /// A node ignores what it has missed within `joins_within` of its start.
    /// So no send is dated earlier than that long after the first loss, and a report is repeated if its date had not come yet.
    pub(crate) fn take_loss_reports(&mut self, now: Time, joins_within: Duration) -> Vec<Report> {
        let mut reports = Vec::new();
        self.closing.missed.retain(|&node, missed| {
            if now < missed.report_at {
                return true;
            }
            if missed.sends.is_empty() {
                return false;
            }
            let joined = missed.since + joins_within;
            let sends = missed.sends.values();
            let sends = Vec::from_iter(sends.map(|(role, at)| (role.clone(), joined.max(*at))));
            reports.push(Report { node, sends });
            missed.sends.retain(|_, (_, at)| now < joined.max(*at));
            missed.report_at = if now < joined {
                joined
            } else {
                now + REPORT_EVERY
            };
            true
        });
        reports
    }
}

/// The holder logs every report.
const REPORT_EVERY: Duration = Duration::from_secs(10);
