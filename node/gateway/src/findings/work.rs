//! The rules for queues and kept messages.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rolecast::DEFAULT_CONSUMER;
use rolecast_usage::shell::operands;

use super::{Finding, Survey, duration, number_of};
use crate::describe::jobs::Queue;
use crate::describe::kept::KeptRole;

const BACKLOG_MS: u64 = 300_000;
const KEPT_BACKLOG_MS: u64 = 3_600_000;
/// A guess: so many failed attempts are no accident, if fewer jobs succeed.
const FAILURES_MIN: u64 = 5;
/// How much of a job's error a finding quotes.
const ERROR_CHARS_MAX: usize = 160;

pub(super) fn paused(survey: &Survey) -> Vec<Finding> {
    let describe = |queue: &Queue| {
        let jobs = Some(held_back(queue)).filter(|jobs| *jobs > 0)?;
        let problem = format!(
            "The queue {} is paused, and holds back {}.",
            name(queue),
            number_of(jobs, "kept job")
        );
        let (role, consumer) = role_and_consumer(queue);
        let consumer = operands(&[role, consumer]);
        let remedy = format!("Run `rolecast kept resume {consumer}` before they expire.");
        Some(Finding::warning("paused", problem, remedy).about(&queue.queue))
    };
    survey.queues.iter().filter_map(describe).collect()
}

pub(super) fn without_worker(survey: &Survey) -> Vec<Finding> {
    let mut queues = Vec::from_iter(survey.queues.iter().filter(|queue| lacks_worker(queue)));
    queues.sort_by_key(|queue| Reverse(due(queue)));
    let describe = |queue: &Queue| {
        let jobs = number_of(due(queue), "job");
        let listeners = if survey.listened_roles.contains(&queue.queue) {
            " It has listeners, which get no jobs."
        } else {
            ""
        };
        let problem = format!(
            "The queue {} has {jobs} and no worker.{listeners}",
            name(queue)
        );
        let (role, consumer) = role_and_consumer(queue);
        let role_and_consumer = operands(&[role, consumer]);
        let has_others = |kept: &KeptRole| kept.role == role && kept.consumers.len() > 1;
        let remedy = match queue.kept {
            // A job for a role that has only named consumers adds the default one, which then gets every message.
            Some(_) if survey.kept.iter().any(has_others) => format!(
                "Start a worker before the kept jobs expire. If {role} should have only its other consumers, `rolecast kept forget {role_and_consumer}` removes this one with its jobs."
            ),
            Some(_) => "Start a worker before the kept jobs expire.".to_owned(),
            None => "Start a worker. The jobs are lost if their clients exit.".to_owned(),
        };
        Finding::critical("no-worker", problem, remedy).about(&queue.queue)
    };
    queues.into_iter().map(describe).collect()
}

/// A role without a consumer may be a log or a table, unless a worker of its name waits.
pub(super) fn without_consumer(survey: &Survey) -> Vec<Finding> {
    let describe = |KeptRole { role, .. }: &KeptRole| {
        let has_worker = |queue: &Queue| queue.queue == *role && !queue.workers.is_empty();
        let name = operands(&[role]);
        survey.queues.iter().find(|queue| has_worker(queue))?;
        let remedy = format!("Run `rolecast kept consumer {name}`, after which they do.");
        let problem = format!(
            "The workers of {role} do not get its kept messages, because it has no consumer."
        );
        Some(Finding::warning("no-consumer", problem, remedy).about(role))
    };
    let roles = survey.kept.iter().filter(|role| lacks_consumer(role));
    roles.filter_map(describe).collect()
}

/// The queues whose listeners may expect the jobs that wait there.
pub(super) fn unserved_names(survey: &Survey) -> BTreeSet<String> {
    let queues = survey.queues.iter().filter(|queue| lacks_worker(queue));
    queues.map(|queue| queue.queue.clone()).collect()
}

pub(super) fn failing_jobs(survey: &Survey) -> Vec<Finding> {
    let mostly_fail = |failed: u64, done: u64| failed >= FAILURES_MIN && failed > done;
    // The counts cover the workers' whole lives, so they tell of the present only while jobs retry, or beside earlier counts.
    let is_failing = |queue: &&Queue| {
        let earlier = survey.earlier_attempts.get(&queue.queue);
        let fails_lately = earlier.is_some_and(|earlier| {
            let failed = queue.failed.saturating_sub(earlier.failed);
            mostly_fail(failed, queue.done.saturating_sub(earlier.done))
        });
        fails_lately || (queue.all_retrying > 0 && mostly_fail(queue.failed, queue.done))
    };
    let mut queues = Vec::from_iter(survey.queues.iter().filter(is_failing));
    queues.sort_by_key(|queue| Reverse(queue.failed));
    let describe = |queue: &Queue| {
        let error = queue.last_failure.as_deref().map(quote).unwrap_or_default();
        let problem = format!("The jobs of {} keep failing.{error}", name(queue));
        let queue_name = operands(&[&queue.queue]);
        let remedy = format!(
            "Read their errors with `rolecast jobs {queue_name}`, and fix the cause before they run out of attempts."
        );
        Finding::warning("jobs-failing", problem, remedy).about(&queue.queue)
    };
    queues.into_iter().map(describe).collect()
}

pub(super) fn backlogs(survey: &Survey) -> Vec<Finding> {
    let served = survey
        .queues
        .iter()
        .filter(|queue| queue.all_waiting > 0 && !lacks_worker(queue));
    let mut old = Vec::from_iter(served.filter_map(|queue| Some((overdue_ms(queue)?, queue))));
    old.sort_by_key(|(age_ms, _)| Reverse(*age_ms));
    let describe = |(age_ms, queue): (u64, &Queue)| {
        let problem = format!(
            "The oldest job in {} has waited for {}.",
            name(queue),
            duration(age_ms)
        );
        let queue_name = operands(&[&queue.queue]);
        let remedy = format!(
            "Add workers, or look for a job that is stuck with `rolecast jobs {queue_name}`."
        );
        Finding::warning("backlog", problem, remedy).about(&queue.queue)
    };
    old.into_iter().map(describe).collect()
}

pub(super) fn silent_dispatchers(survey: &Survey) -> Vec<Finding> {
    let describe = |queue: &Queue| {
        let problem = format!(
            "The dispatcher of {} does not answer, so jobs may not start.",
            name(queue)
        );
        Finding::warning("no-dispatcher", problem, "Check the nodes of its workers.")
            .about(&queue.queue)
    };
    survey
        .queues
        .iter()
        .filter(|queue| queue.partial)
        .map(describe)
        .collect()
}

pub(super) fn full_roles(survey: &Survey) -> Vec<Finding> {
    let describe = |KeptRole {
                        role,
                        bytes,
                        evictable_bytes,
                        bytes_max,
                        ..
                    }: &KeptRole| {
        let bytes = bytes.saturating_sub(*evictable_bytes);
        let bytes_max = bytes_max.filter(|max| bytes > max - max / 5)?;
        let is_full = bytes >= bytes_max;
        let problem = if is_full {
            format!("The role {role} is at its limit, and refuses new kept messages.")
        } else {
            format!("The role {role} has used more than 80 % of its limit.")
        };
        let name = operands(&[role]);
        let doubled = bytes_max.max(bytes).saturating_mul(2);
        let remedy = format!(
            "Let its consumers catch up, or raise the limit with `rolecast kept limit {name} {doubled}`."
        );
        Some(
            Finding::warning("role-full", problem, remedy)
                .critical_if(is_full)
                .about(role),
        )
    };
    survey.kept.iter().filter_map(describe).collect()
}

pub(super) fn dead_letters(survey: &Survey) -> Vec<Finding> {
    let mut roles = Vec::from_iter(survey.kept.iter().filter(|role| role.dead > 0));
    roles.sort_by_key(|role| Reverse(role.dead));
    let describe = |KeptRole { role, dead, .. }: &KeptRole| {
        let problem = format!("The role {role} has {}.", number_of(*dead, "dead letter"));
        let name = operands(&[role]);
        let remedy = format!(
            "Read them with `rolecast kept dead {name}`, and fix the cause. Then retry them with `rolecast kept dead --again {name}`, or delete them with `rolecast kept purge --dead {name}`."
        );
        Finding::warning("dead-letters", problem, remedy).about(role)
    };
    roles.into_iter().map(describe).collect()
}

/// A further sentence for a problem.
pub(super) fn quote(error: &str) -> String {
    format!(" The last error is “{:.ERROR_CHARS_MAX$}”.", error.trim())
}

fn due(queue: &Queue) -> u64 {
    (queue.all_waiting + queue.all_retrying).saturating_sub(held_back(queue))
}

/// The jobs that no worker would get, because their consumer is paused.
fn held_back(queue: &Queue) -> u64 {
    let kept = queue.kept.as_ref().filter(|_| queue.paused);
    kept.map_or(0, |kept| kept.waiting + kept.retrying)
}

fn lacks_worker(queue: &Queue) -> bool {
    due(queue) > 0 && queue.workers.is_empty() && !queue.partial
}

/// How long the oldest job has waited, if that is too long.
fn overdue_ms(queue: &Queue) -> Option<u64> {
    let in_memory = Some(queue.oldest_ms).filter(|ms| *ms > BACKLOG_MS);
    // The kept job that has been due for longest may be one that waits for its retry.
    let on_disk = queue
        .kept
        .as_ref()
        .filter(|kept| kept.waiting > 0 && kept.retrying == 0 && !queue.paused)
        .map(|kept| kept.overdue_ms)
        .filter(|ms| *ms > KEPT_BACKLOG_MS);
    in_memory.max(on_disk)
}

fn lacks_consumer(role: &KeptRole) -> bool {
    role.waiting > 0 && role.consumers.is_empty()
}

fn name(queue: &Queue) -> String {
    match role_and_consumer(queue) {
        (role, DEFAULT_CONSUMER) => role.to_owned(),
        (role, consumer) => format!("{role} as {consumer}"),
    }
}

/// The queue of a consumer is named after its role and the consumer.
fn role_and_consumer(queue: &Queue) -> (&str, &str) {
    let of_consumer = queue.queue.strip_prefix("rolecast:kept:");
    match of_consumer.and_then(|names| names.split_once(':')) {
        Some((consumer, role)) => (role, consumer),
        None => (&queue.queue, DEFAULT_CONSUMER),
    }
}
