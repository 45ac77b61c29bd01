//! Which queries a node may make.

use std::time::Duration;

use rolecast_membership::{INTERNAL_PREFIX, May, NodeId, RoleName};

use crate::command::{ConsumerId, DEFAULT_CONSUMER, filter_of};
use crate::lease::{LEASES, REPORTS_MAX};
use crate::message::{self, is_valid_batch};
use crate::query::{CheckIn, Query};
use crate::schedule::{ScheduleChange, ScheduleRequest, check_schedule_name};

/// Whether a query is well-formed, and a node with these rights may make it.
pub(super) fn is_allowed(query: &Query, from: NodeId, may: &May) -> bool {
    let is_plain = |role: &RoleName| {
        let name = role.as_str();
        !name.contains('*') && !name.starts_with(INTERNAL_PREFIX) && RoleName::new(name).is_ok()
    };
    let may_hold = |role: &RoleName| is_plain(role) && may.hold(role);
    let may_send = |role: &RoleName| is_plain(role) && may.send_to(role);
    match query {
        Query::Status | Query::Roles { .. } | Query::Attempt { .. } | Query::Schedules(_) => true,
        // The leader checks the right to the queue that the schedule has so far.
        Query::Schedule(ScheduleRequest { name, change, .. }) => match change {
            ScheduleChange::Set(spec) => {
                may_send(&spec.queue) && has_queue(&spec.queue) && spec.check(name).is_ok()
            }
            _ => check_schedule_name(name).is_ok(),
        },
        Query::Report(own) => {
            may_hold(&own.consumer.role)
                && own.consumer.queue().is_ok()
                && own.reports.len() <= REPORTS_MAX
                && (own.pull.as_ref()).is_none_or(|pull| pull.lost.len() <= REPORTS_MAX)
        }
        Query::Tune(id, tuning) => {
            may_hold(&id.role)
                && id.queue().is_ok()
                && tuning
                    .lease_ms
                    .is_none_or(|ms| LEASES.contains(&Duration::from_millis(ms)))
        }
        Query::Store { batch, .. } => {
            let mut checked = None;
            is_valid_batch(batch, from, |role| {
                // A run of messages for one role is checked once. A refusal ends the whole check.
                checked.replace(role.clone()).as_ref() == Some(role)
                    || may_send(role) && has_queue(role)
            })
        }
        Query::Subscribe(id, settings, _)
        | Query::CheckIn(CheckIn {
            consumer: id,
            settings,
            ..
        }) => may_hold(&id.role) && id.queue().is_ok() && settings.filter().is_some(),
        Query::Forget(id) | Query::Rewind(id, _) | Query::RetryNow(id) => {
            may_hold(&id.role) && id.queue().is_ok()
        }
        Query::Purge(selection, _) | Query::PlanPurge(selection, _) => {
            may_hold(&selection.role) && filter_of(&selection.conditions).is_some()
        }
        Query::Revive { role, consumer, .. } => {
            may_hold(role) && consumer.as_ref().is_none_or(|name| name.len() <= 128)
        }
        Query::Last(role, key) => may_hold(role) && key.len() <= message::NAME_BYTES_MAX,
        Query::Read(role, _) | Query::Dead(role, _) => may_hold(role),
        Query::Outcome { role, .. } | Query::Job(role, ..) => may_send(role),
        Query::Jobs(id) | Query::FindJobs(id, _) => may_hold(&id.role),
        Query::Limit(role, _) => may.is_all() && is_plain(role),
        Query::Recover { .. } | Query::Backup(_) | Query::Readmit => may.is_all(),
    }
}

/// Whether a role's name leaves room for that of its dispatcher.
fn has_queue(role: &RoleName) -> bool {
    let consumer = ConsumerId {
        role: role.clone(),
        name: DEFAULT_CONSUMER.to_owned(),
    };
    consumer.queue().is_ok()
}
