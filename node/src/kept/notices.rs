//! What a keeper logs for its operator.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use rolecast_kept::{Expiry, Health, KeeperStatus, ScheduleSkips, Trouble};
use rolecast_membership::{NodeId, RoleName, Time};

/// A trouble is logged once it has lasted this long.
const LOGGED_AFTER: Duration = Duration::from_secs(5);
/// How often a keeper logs that it is full, refuses messages, or is slow.
const LOGGED_EVERY: Duration = Duration::from_secs(600);
/// How often expired messages and skipped runs are logged, and how many consumers or schedules are named.
const EXPIRIES_LOGGED_EVERY: Duration = Duration::from_secs(60);
const EXPIRY_LINES_MAX: usize = 20;
/// A leader that works this long without a heartbeat may be replaced.
const LONG_TURN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Notices {
    was_leader: bool,
    had_missing: bool,
    full_logged_at: Option<Time>,
    refusal_logged_at: Option<Time>,
    slowness_logged_at: Option<Time>,
    long_turn_logged_at: Option<Time>,
    trouble: Option<OngoingTrouble>,
    /// The messages that have expired unprocessed since the last line, by role and consumer.
    expired: BTreeMap<(RoleName, Option<String>), u64>,
    /// The expired messages of consumers beyond [`EXPIRY_LINES_MAX`].
    expired_elsewhere: u64,
    expiries_logged_at: Option<Time>,
    /// The runs that were skipped since the last line, by schedule and cause. Schedules beyond the limit share the empty name.
    skipped: BTreeMap<(String, &'static str), u64>,
    skips_logged_at: Option<Time>,
}

struct OngoingTrouble {
    cause: Trouble,
    since: Time,
    is_logged: bool,
}

impl Notices {
    pub(super) fn on_expiry(&mut self, expiry: Expiry) {
        let key = (expiry.role, expiry.consumer);
        if self.expired.len() < EXPIRY_LINES_MAX || self.expired.contains_key(&key) {
            *self.expired.entry(key).or_default() += expiry.count;
        } else {
            self.expired_elsewhere += expiry.count;
        }
    }

    pub(super) fn on_skips(&mut self, node: NodeId, schedule: &str, skips: ScheduleSkips) {
        count_skips(node, skips);
        for (cause, count) in skips.by_cause().into_iter().filter(|(_, count)| *count > 0) {
            // Pausing is deliberate, so it needs no warning.
            if cause == "paused" {
                continue;
            }
            let mut key = (schedule.to_owned(), cause);
            if self.skipped.len() >= EXPIRY_LINES_MAX && !self.skipped.contains_key(&key) {
                key.0.clear();
            }
            *self.skipped.entry(key).or_default() += count;
        }
    }

    /// Notes how long a turn has taken until its sync.
    pub(super) fn on_work(&mut self, took: Duration, now: Time) {
        if took >= LONG_TURN && pass_rate_limit(&mut self.long_turn_logged_at, LOGGED_EVERY, now) {
            tracing::warn!(
                ?took,
                "this keeper was too busy to answer the others, which can cost the store its leader: give it more CPU time, or a faster disk"
            );
        }
    }

    /// Logs what has changed in a keeper whose store is open.
    pub(super) fn on_status(&mut self, status: &KeeperStatus, path: &Path, now: Time) {
        let seat = status.seat;
        if !std::mem::replace(&mut self.was_leader, status.is_leader) && status.is_leader {
            tracing::info!(seat, "this node leads the keepers");
        }
        if status.room_bytes == 0 && pass_rate_limit(&mut self.full_logged_at, LOGGED_EVERY, now) {
            tracing::warn!(
                seat,
                store = %path.display(),
                "this keeper is full: free space on its disk, let consumers catch up, or raise `--store-max`"
            );
        }
        if !std::mem::replace(&mut self.had_missing, status.missing > 0) && status.missing > 0 {
            tracing::warn!(
                messages = status.missing,
                "the store lacks intact copies of some messages, and asks the other keepers for them"
            );
        }
        self.log_health(status, path, now);
        self.log_trouble(status, now);
        if !self.expired.is_empty()
            && pass_rate_limit(&mut self.expiries_logged_at, EXPIRIES_LOGGED_EVERY, now)
        {
            self.log_expiries();
        }
        if !self.skipped.is_empty()
            && pass_rate_limit(&mut self.skips_logged_at, EXPIRIES_LOGGED_EVERY, now)
        {
            self.log_skips();
        }
    }

    fn log_health(&mut self, status: &KeeperStatus, path: &Path, now: Time) {
        if let Some(bytes) = status.health.refused_bytes
            && pass_rate_limit(&mut self.refusal_logged_at, LOGGED_EVERY, now)
        {
            tracing::warn!(
                bytes,
                "the store is full, and refuses messages: let consumers catch up, free disk space, or raise `--store-max` or `--memory-max`"
            );
        }
        let sync = status.health.recent_sync;
        if sync >= Health::SLOW_SYNC
            && pass_rate_limit(&mut self.slowness_logged_at, LOGGED_EVERY, now)
        {
            tracing::warn!(
                seat = status.seat, store = %path.display(), ?sync,
                "this keeper's disk is slow: look for other load on it, or for a fault"
            );
        }
    }

    fn log_trouble(&mut self, status: &KeeperStatus, now: Time) {
        let ended = self
            .trouble
            .take_if(|known| Some(&known.cause) != status.trouble.as_ref());
        let Some(cause) = &status.trouble else {
            if ended.is_some_and(|ended| ended.is_logged) {
                tracing::info!(seat = status.seat, "this keeper works again");
            }
            return;
        };
        let trouble = self.trouble.get_or_insert_with(|| OngoingTrouble {
            cause: cause.clone(),
            since: now,
            is_logged: false,
        });
        if now.since(trouble.since) >= LOGGED_AFTER && !trouble.is_logged {
            trouble.is_logged = true;
            tracing::warn!(seat = status.seat, "this keeper does not work: {cause}");
        }
    }

    fn log_skips(&mut self) {
        for ((schedule, cause), times) in std::mem::take(&mut self.skipped) {
            if schedule.is_empty() {
                tracing::warn!(cause, times, "further schedules have skipped times");
            } else {
                tracing::warn!(
                    schedule,
                    cause,
                    times,
                    "a schedule has skipped times: see `rolecast schedule`"
                );
            }
        }
    }

    fn log_expiries(&mut self) {
        for ((role, consumer), messages) in std::mem::take(&mut self.expired) {
            if let Some(consumer) = consumer {
                tracing::warn!(
                    %role, consumer, messages,
                    "kept messages have expired before their consumer processed them: start more workers, requeue dead letters in time, or raise their time to live"
                );
            } else {
                tracing::warn!(
                    %role, messages,
                    "kept messages have expired, and there was no consumer for them"
                );
            }
        }
        let messages = std::mem::take(&mut self.expired_elsewhere);
        if messages > 0 {
            tracing::warn!(
                messages,
                "further kept messages have expired unprocessed: see `rolecast kept`"
            );
        }
    }
}

/// Adds skipped runs to the metric. A keeper calls this with zeros at its start, because an alert sees the first skip only if the counter was 0 before.
pub(super) fn count_skips(node: NodeId, skips: ScheduleSkips) {
    let name = "rolecast_schedule_skips_total";
    metrics::describe_counter!(
        name,
        "Scheduled runs that were skipped while this node was the leading keeper."
    );
    for (cause, count) in skips.by_cause() {
        metrics::counter!(name, "node" => node.to_string(), "cause" => cause).increment(count);
    }
}

/// Rate-limits a log line. Returns true, and records the time, if the interval has passed.
fn pass_rate_limit(logged_at: &mut Option<Time>, interval: Duration, now: Time) -> bool {
    let is_due = logged_at.is_none_or(|at| now.since(at) >= interval);
    if is_due {
        *logged_at = Some(now);
    }
    is_due
}
