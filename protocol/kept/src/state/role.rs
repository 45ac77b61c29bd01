//! One role's messages, and each consumer's progress through them.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::consumer::{Consumer, Dead, LastFailure, NO_REASON};
use super::ends::{Cause, End, Ends, JobEnd, Removal};
use super::history::History;
use super::jobs::{JobEntry, JobIndex};
use super::keys::{self, Keys};
use super::ranges::Ranges;
use super::slots::{Slot, Slots};
use super::tags::{TagIndex, Tags};
use crate::command::{DEFAULT_CONSUMER, Next};
use crate::format::{Format, Rule};
use crate::message::{Kind, Properties};
use crate::query::{ConsumerStatus, JobCounts, Limit, Outcome, PurgePlan, PurgeScope};

const CONSUMERS_MAX: usize = 64;
/// Why a job is a dead letter although it has not failed.
const TIMED_OUT: &str = "its timeout has passed before it was done";

/// Which of a role's indexes a slot is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Table {
    Messages,
    /// The results of jobs, at the positions of their jobs.
    Results,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Role {
    pub(crate) next_position: u64,
    pub(crate) messages: Slots,
    pub(crate) results: Slots,
    pub(super) keys: Keys,
    /// Boxed, because a map allocates room for eleven at once, and most roles have one or none.
    pub(crate) consumers: BTreeMap<String, Box<Consumer>>,
    pub(crate) ends: Ends,
    pub(super) jobs: JobIndex,
    pub(super) history: History,
    /// The stored messages that a program may have begun. Empty before format 3.
    pub(super) begun: Ranges,
    /// No message is stored while the role has this many bytes.
    pub(crate) bytes_max: Option<u64>,
    /// Whether finished messages stay, for the consumers that a restore may have forgotten.
    pub(super) is_holding: bool,
    pub(crate) tags: TagIndex,
    /// The removals that the leader's schedulers have yet to see. This is not part of the replicated state.
    pub(crate) removed: Removed,
}

/// The unfinished messages that were removed since the leader's last turn.
#[derive(Clone, Debug, Default)]
pub(crate) struct Removed {
    pub(crate) all: Ranges,
    /// The removed messages whose workers should stop.
    pub(crate) cancelled: Ranges,
}

/// What a message does to the earlier ones with its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Earlier {
    /// The earlier messages stay until they are finished, and are not indexed by key. Only format 1 does this.
    Untracked,
    Tracked,
    Removed,
}

impl Role {
    pub(super) fn starting_at(position: u64) -> Self {
        let mut role = Role {
            next_position: position,
            ..Role::default()
        };
        role.ends.known_from = position;
        role
    }

    pub(crate) fn table(&self, table: Table) -> &Slots {
        match table {
            Table::Messages => &self.messages,
            Table::Results => &self.results,
        }
    }

    pub(crate) fn table_mut(&mut self, table: Table) -> &mut Slots {
        match table {
            Table::Messages => &mut self.messages,
            Table::Results => &mut self.results,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.has_content() && self.consumers.is_empty()
    }

    /// Whether the role is empty except for a consumer that only jobs have created. The next job would create that consumer again.
    pub(super) fn is_idle_queue(&self) -> bool {
        !self.has_content() && self.has_no_subscription()
    }

    /// Whether the role has no consumer, or only an idle one that jobs have created.
    pub(super) fn has_no_subscription(&self) -> bool {
        let mut consumers = self.consumers.iter();
        consumers
            .all(|(name, consumer)| consumer.is_implicit(name) && consumer.attempts.open.is_empty())
    }

    fn has_content(&self) -> bool {
        self.messages.count() + self.results.count() > 0 || self.bytes_max.is_some()
    }

    /// The size of the role's messages and results.
    pub(crate) fn bytes(&self) -> u64 {
        self.messages.bytes() + self.results.bytes()
    }

    /// An estimate of the memory of the role, whose checkpoint has this size.
    pub(super) fn memory_bytes(&self, checkpoint_bytes: u64) -> u64 {
        let slots = self.messages.count() + self.results.count();
        let in_maps = checkpoint_bytes - 20 * slots;
        32 * slots + super::MEMORY_PER_CHECKPOINT_BYTE * in_maps
    }

    /// Gives a message the next position.
    pub(super) fn store(
        &mut self,
        properties: &Properties<'_>,
        slot: Slot,
        earlier: Earlier,
        format: Format,
    ) -> Result<u64, Limit> {
        // Held messages are finished, so they must not cause a new message to be refused.
        if self.is_holding && self.is_full_without(0) {
            self.end_hold(format);
        }
        let key = Some(properties.key).filter(|key| !key.is_empty());
        let replaced = key.filter(|_| earlier == Earlier::Removed);
        let replaced = replaced.map_or_else(Vec::new, |key| self.keys.positions_of(key));
        if key.is_some_and(|key| !self.keys.has_room_for(key)) {
            return Err(Limit::Keys);
        }
        let evictable_bytes = if format.has(Rule::History) {
            self.evictable_bytes()
        } else {
            0
        };
        let held = (replaced.iter()).filter(|at| !self.history.messages.positions.contains(**at));
        let slots = held.filter_map(|at| self.messages.get(*at));
        let replaced_bytes: u64 = slots.map(|slot| u64::from(slot.bytes)).sum();
        if self.is_full_without(replaced_bytes + evictable_bytes) {
            return Err(Limit::Bytes);
        }
        if matches!(properties.kind, Kind::Job(_)) {
            self.consumer_or_new(DEFAULT_CONSUMER, 0)?;
        }
        // Nothing can fail from here on, so a message that is refused replaces none.
        for position in replaced {
            self.evict(
                position,
                Cause::Replaced,
                format.with(Rule::LastingJobOutcomes),
            );
        }
        if evictable_bytes > 0 {
            self.make_room();
        }
        let position = self.next_position;
        self.next_position = position.saturating_add(1);
        self.messages.insert(position, slot);
        let tags = Tags {
            priority: properties.job_options().map_or(0, |job| job.priority),
            group: properties.group().map(keys::hash),
        };
        if earlier != Earlier::Untracked {
            self.tags.set(position, tags);
        }
        let is_pending = self.offer(position, properties, format);
        if format.has(Rule::RemovalDetails) {
            self.ends.note_expiry(slot.expires_ms);
        }
        if let Some(key) = key
            && let Some(superseded) = self.keys.set_newest(key.into(), position)
        {
            self.release(superseded, format);
            if earlier != Earlier::Untracked && self.messages.get(superseded).is_some() {
                self.keys.add_earlier(superseded, keys::hash(key));
            }
        }
        if !is_pending {
            self.release(position, format);
        }
        Ok(position)
    }

    /// Whether the role would be at its limit after this many bytes have gone.
    ///
    /// The size of the next message does not count, or a small one could pass a large one of the same sender.
    pub(super) fn is_full_without(&self, freed: u64) -> bool {
        (self.bytes_max).is_some_and(|bytes_max| self.bytes().saturating_sub(freed) >= bytes_max)
    }

    /// Makes a new message pending at the consumers that want it; returns whether any does.
    fn offer(&mut self, position: u64, properties: &Properties<'_>, format: Format) -> bool {
        let is_job = format.has(Rule::FilteredDeadLetters) && properties.job_options().is_some();
        let mut headers = None;
        let mut is_pending = false;
        for (name, consumer) in self
            .consumers
            .iter_mut()
            .filter(|(_, own)| position >= own.first_position)
        {
            // A job's client waits for an outcome, if only for a dead letter.
            let is_wanted = consumer.filter.is_empty() || is_job && name == DEFAULT_CONSUMER || {
                let headers = headers.get_or_insert_with(|| properties.decoded_headers());
                consumer.filter.accepts(headers) || consumer.reserves(headers)
            };
            if is_wanted {
                consumer.pending.insert(position);
                is_pending = true;
            } else if format.has(Rule::DiscardTracking) {
                consumer.discard(position, self.is_holding);
            }
        }
        is_pending
    }

    /// Whether a consumer has a message to finish, or a removal to process.
    pub(crate) fn has_work(&self) -> bool {
        let mut consumers = self.consumers.values();
        self.removed.all.count() > 0 || consumers.any(|consumer| consumer.has_work())
    }

    pub(crate) fn tags(&self, position: u64) -> Tags {
        self.tags.of(position)
    }

    /// Puts a stored message into the group with this hash, unless it has a group.
    pub(super) fn group_by_default(&mut self, position: u64, group: u64) {
        if self.messages.get(position).is_some() {
            let tags = self.tags.of(position);
            let group = tags.group.or(Some(group));
            self.tags.set(position, Tags { group, ..tags });
        }
    }

    /// What the removal of one message costs, in units of [`REMOVALS_MAX`](super::REMOVALS_MAX).
    pub(crate) fn removal_cost(&self) -> usize {
        self.consumers
            .len()
            .max(self.history.processed.len())
            .max(1)
    }

    pub(crate) fn last(&self, key: &str) -> Option<u64> {
        self.keys.newest.get(key).copied()
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.keys.newest.len() as u64
    }

    /// Finds or creates a consumer. A new consumer begins with the stored messages from `first_position` on that no earlier consumer of its name has processed.
    pub(super) fn consumer_or_new(
        &mut self,
        name: &str,
        first_position: u64,
    ) -> Result<&mut Consumer, Limit> {
        if !self.consumers.contains_key(name) {
            if self.consumers.len() >= CONSUMERS_MAX {
                return Err(Limit::Consumers);
            }
            let mut consumer = Box::<Consumer>::default();
            consumer.first_position = first_position;
            consumer.pending = self.messages.positions_from(first_position);
            let processed = self.history.processed.get(name);
            for range in processed.into_iter().flat_map(Ranges::ranges) {
                consumer.pending.remove_all(range);
            }
            self.history.on_pending(&self.messages, &consumer.pending);
            self.consumers.insert(name.to_owned(), consumer);
        }
        Ok(self
            .consumers
            .get_mut(name)
            .expect("a missing consumer was just inserted"))
    }

    /// Makes the stored messages from a position on pending at a consumer again; returns how many were not pending before.
    pub(super) fn rewind(&mut self, name: &str, position: u64, format: Format) -> u64 {
        let positions = self.messages.positions_from(position);
        let Some(consumer) = self.consumers.get_mut(name) else {
            return 0;
        };
        let before = consumer.pending.count();
        consumer.disown_unleased(position);
        consumer.revive(position, u64::MAX);
        if format.has(Rule::Leases) {
            let mut unfinished = consumer.pending.clone();
            if position < consumer.first_position {
                unfinished.insert_all(position..consumer.first_position);
            }
            consumer.attempts.rewind(&positions, &unfinished);
            consumer.left_out = consumer
                .left_out
                .ranges()
                .flatten()
                .filter(|at| *at < position)
                .collect();
        }
        consumer.first_position = consumer.first_position.min(position);
        for range in positions.ranges() {
            consumer.pending.insert_all(range);
        }
        let count = consumer.pending.count() - before;
        self.history.on_rewound(name, position);
        self.history.on_pending(&self.messages, &positions);
        if name == DEFAULT_CONSUMER {
            // A job that runs again gets another result.
            let results = self.results.from(position).map(|(at, _)| at);
            for at in Vec::from_iter(results.filter(|at| positions.contains(*at))) {
                self.remove_result(at);
            }
        }
        count
    }

    /// Ends the hold. Before format 5, that removes the finished messages.
    pub(super) fn end_hold(&mut self, format: Format) {
        self.is_holding = false;
        for consumer in self.consumers.values_mut() {
            consumer.left_out = Ranges::default();
        }
        if format.has(Rule::History) {
            return;
        }
        let pending = self.pending();
        let mut next = 0;
        while !self.consumers.is_empty()
            && let Some(position) = self.first_position_from(next)
        {
            let Some(after) = position.checked_add(1) else {
                return;
            };
            // A backlog is skipped as a whole.
            next = pending.end_of_range_with(position).unwrap_or_else(|| {
                self.release(position, format);
                after
            });
        }
    }

    fn first_position_from(&self, first: u64) -> Option<u64> {
        let slot = self.messages.from(first).next();
        slot.map(|(position, _)| position)
    }

    /// Removes a consumer, and releases the messages that only it had left.
    pub(super) fn forget(&mut self, name: &str, format: Format) -> bool {
        // A message that goes without a record counts as taken, so its ticket would say *done*.
        if let Some(own) = self.consumers.get(name)
            && name == DEFAULT_CONSUMER
            && format.has(Rule::RemovalDetails)
        {
            for position in own
                .pending
                .ranges()
                .flatten()
                .chain(own.dead.keys().copied())
            {
                let end = self.end_of(position, Cause::Forgotten, format);
                self.ends.set(position, end);
            }
        }
        let Some(consumer) = self.consumers.remove(name) else {
            return false;
        };
        if format.has(Rule::History) {
            self.on_forgotten(&consumer, format);
            return true;
        }
        if self.consumers.is_empty() {
            return true;
        }
        let elsewhere = self.pending();
        for mut range in consumer.pending.ranges() {
            while let Some(position) = range.next() {
                // The backlog of another consumer is skipped as a whole.
                match elsewhere.end_of_range_with(position) {
                    Some(end) => range.start = end,
                    None => self.release(position, format),
                }
            }
        }
        for &position in consumer.dead.keys() {
            self.release(position, format);
        }
        true
    }

    /// Ends an attempt. `result` is the address of its result, if it has one.
    pub(super) fn settle(
        &mut self,
        name: &str,
        position: u64,
        next: Next,
        result: u64,
        now: u64,
        format: Format,
    ) {
        let consumer = self.consumers.get_mut(name);
        let Some(consumer) = consumer.filter(|consumer| consumer.pending.contains(position)) else {
            return;
        };
        let mut progress = consumer.progress.remove(&position).unwrap_or_default();
        match next {
            Next::Done { .. } | Next::Discarded => {
                let result_bytes = next.result_bytes();
                if next == Next::Discarded {
                    consumer.discard(position, self.is_holding);
                } else if format.has(Rule::History) {
                    self.history.on_processed(name, position);
                    if name == DEFAULT_CONSUMER {
                        self.jobs.clear_deadline(position);
                    }
                }
                if name == DEFAULT_CONSUMER {
                    // A consumer that was forgotten may have been created again.
                    self.ends
                        .amend(position, |removal| removal.job = JobEnd::Done);
                }
                consumer.attempts.forget(position);
                consumer.pending.remove(position);
                consumer.forget_failures(position);
                if let Some(job) = self.messages.get(position).filter(|_| result_bytes > 0) {
                    let address = result;
                    let bytes = result_bytes;
                    let slot = Slot {
                        address,
                        bytes,
                        expires_ms: consumer.result_expiry(job.expires_ms, now),
                        ..job
                    };
                    self.results.insert(position, slot);
                }
                return self.release(position, format);
            }
            Next::Dead { reason } => {
                consumer.attempts.restored.remove(position);
                consumer.pending.remove(position);
                consumer.forget_failures(position);
                let reason = consumer.fitting_reason(&reason).into();
                let attempts = progress.attempts;
                return consumer.add_dead_letter(position, Dead { attempts, reason });
            }
            Next::Retry { pause_ms } | Next::Failed { pause_ms, .. } => {
                progress.failures = progress.failures.saturating_add(1);
                progress.due_ms = now.saturating_add(pause_ms);
                if let Next::Failed {
                    reason, is_suspect, ..
                } = next
                {
                    let has_room = consumer.has_room_for_last_failures();
                    let reason = if has_room { &reason } else { NO_REASON }.into();
                    consumer.set_last_failure(position, LastFailure { reason, is_suspect });
                    if is_suspect && format.has(Rule::CrashCounts) {
                        let crashes = consumer.crashes.get_or_default(position);
                        *crashes = crashes.saturating_add(1);
                    }
                }
            }
            Next::Requeued => progress.due_ms = now,
            Next::Returned => {
                // A leader that stops names no attempt if that has not been committed yet.
                consumer.attempts.open.remove(&position);
                progress.attempts = progress.attempts.saturating_sub(1);
                if progress.failures == 0 {
                    // `is_revived` recognises a requeued dead letter by this value, until an attempt reaches a program.
                    progress.due_ms = 0;
                }
            }
        }
        if progress.attempts > 0 || progress.failures > 0 {
            consumer.progress.insert(position, progress);
        }
    }

    /// Requeues dead letters and resets their failure counts; returns how many.
    pub(super) fn revive(&mut self, only: Option<&str>, positions: &Range<u64>) -> u64 {
        let consumers = self.consumers.iter_mut();
        consumers
            .filter(|(name, _)| only.is_none_or(|only| only == *name))
            .map(|(_, consumer)| consumer.revive(positions.start, positions.end))
            .sum()
    }

    /// The first position that any consumer gets. A message below it waits for a consumer, as in a role that has none.
    fn first_claimed(&self) -> u64 {
        let firsts = self
            .consumers
            .values()
            .map(|consumer| consumer.first_position);
        firsts.min().unwrap_or(u64::MAX)
    }

    /// Makes a message evictable if nothing holds it any more. Before format 5, it is removed instead.
    pub(super) fn release(&mut self, position: u64, format: Format) {
        if self.is_unfinished(position) || self.keys.is_newest(position) {
            return;
        }
        let Some(slot) = self.messages.get(position).filter(|slot| !slot.is_history) else {
            return;
        };
        if self.history.is_processed(position) {
            self.history.messages.insert(position, slot);
        } else if !format.has(Rule::History) && !self.is_holding {
            self.remove(position);
        }
    }

    fn remove(&mut self, position: u64) {
        if let Some(slot) = self.messages.remove(position) {
            self.history.on_message_removed(position, slot);
        }
        self.keys.remove(position);
        self.tags.remove(position);
        self.jobs.remove(position);
        self.begun.remove(position);
    }

    /// Removes a result, and its job's id if nothing else is left of the job.
    pub(super) fn remove_result(&mut self, position: u64) {
        if let Some(slot) = self.results.remove(position) {
            self.history.fetched.remove(position, slot);
            if self.messages.get(position).is_none() && !self.is_undecided(position) {
                self.jobs.remove(position);
            }
        }
    }

    /// Whether a stored message waits for the first consumer that gets it.
    fn is_unclaimed(&self, position: u64) -> bool {
        position < self.first_claimed() && !self.history.is_processed(position)
    }

    /// Whether a consumer has yet to finish a stored message, or it waits for one.
    pub(super) fn is_unfinished(&self, position: u64) -> bool {
        let mut consumers = self.consumers.values();
        self.is_unclaimed(position)
            || consumers
                .any(|own| own.pending.contains(position) || own.dead.contains_key(&position))
    }

    /// Whether a message waits for a consumer, or for the first one to be created.
    fn is_waiting(&self, position: u64) -> bool {
        let mut consumers = self.consumers.values();
        self.is_unclaimed(position) || consumers.any(|own| own.pending.contains(position))
    }

    /// Whether the removal of one consumer's dead letter would take another consumer's work, or the result of a job.
    pub(crate) fn is_needed_despite_failure(&self, position: u64) -> bool {
        self.is_waiting(position) || self.results.get(position).is_some()
    }

    /// Counts what a purge of these ranges would remove.
    pub(crate) fn plan_purge(&self, ranges: &[Range<u64>], scope: PurgeScope) -> PurgePlan {
        let mut plan = PurgePlan::default();
        for range in ranges {
            let results = super::positions_in(self, Table::Results, range);
            plan.results += results.len() as u64;
            let mut removed = super::positions_in(self, Table::Messages, range);
            if scope == PurgeScope::Finished {
                removed.retain(|at| !self.is_unfinished(*at) && !self.keys.is_newest(*at));
                removed.extend(results);
            } else {
                removed.extend(
                    self.attempted_in(range.clone())
                        .filter(|at| self.is_undecided(*at)),
                );
            }
            removed.sort_unstable();
            removed.dedup();
            plan.messages += removed.len() as u64;
            if scope == PurgeScope::Finished {
                continue;
            }
            for position in removed {
                if self.is_waiting(position) || self.is_undecided(position) {
                    plan.unfinished += 1;
                } else if self.is_unfinished(position) {
                    plan.dead += 1;
                }
            }
        }
        plan
    }

    /// Removes a message, and tells a worker that has it to stop; returns whether there was one.
    pub(super) fn cancel(&mut self, position: u64, format: Format) -> bool {
        let was_stored = self.evict(position, Cause::Purged, format);
        // The message may have expired during its attempt.
        let is_running = self.is_undecided(position);
        if is_running {
            self.ends.amend(position, |removal| {
                if removal.cause == Cause::Expired {
                    removal.cause = Cause::Purged;
                }
            });
        }
        for consumer in self.consumers.values_mut() {
            if consumer.attempts.cancel(position) {
                self.removed.all.insert(position);
            }
        }
        if self.removed.all.contains(position) {
            self.removed.cancelled.insert(position);
        }
        was_stored || is_running
    }

    /// Whether an attempt is open that decides the outcome of a job.
    fn is_undecided(&self, position: u64) -> bool {
        let default = self.consumers.get(DEFAULT_CONSUMER);
        default.is_some_and(|own| own.attempts.is_deciding(position))
    }

    /// The positions in a range that have open attempts.
    pub(crate) fn attempted_in(&self, range: Range<u64>) -> impl Iterator<Item = u64> {
        let all = self.consumers.values().flat_map(move |own| {
            own.attempts
                .open
                .range(range.start..range.end.max(range.start))
        });
        all.map(|(position, _)| *position)
    }

    /// Removes a message, whatever holds it; returns whether there was one.
    pub(super) fn evict(&mut self, position: u64, cause: Cause, format: Format) -> bool {
        if self.messages.get(position).is_none() {
            return false;
        }
        if self.is_unfinished(position) {
            let end = self.end_of(position, cause, format);
            self.ends.set(position, end);
            self.removed.all.insert(position);
        }
        let job = self.jobs.remove(position);
        self.remove(position);
        if let Some(job) = job {
            // The message's attempt goes on, and so does its timeout. The id finds that attempt, and the result.
            let is_running = self.is_undecided(position);
            let has_record = is_running || self.results.get(position).is_some();
            let rest = JobEntry {
                id: job.id.filter(|_| has_record && format.has(Rule::History)),
                deadline_ms: job.deadline_ms.filter(|_| is_running),
            };
            self.jobs.insert(position, rest);
        }
        for consumer in self.consumers.values_mut() {
            consumer.forget_message(position);
        }
        true
    }

    /// The record for an unfinished message that is about to be removed.
    fn end_of(&self, position: u64, cause: Cause, format: Format) -> End {
        if cause == Cause::Lost {
            return End::Lost;
        }
        if !format.has(Rule::RemovalDetails) {
            return self.end_without_details(position, cause, format);
        }
        let (job, attempts) = match self.outcome(position, true) {
            Outcome::Taken(_) => (JobEnd::Done, 0),
            Outcome::Dead { attempts, .. } => (JobEnd::Dead, attempts),
            _ => (
                JobEnd::Unfinished,
                self.consumers
                    .get(DEFAULT_CONSUMER)
                    .map_or(0, |own| own.attempts_of(position)),
            ),
        };
        let was_begun = self.begun.contains(position)
            || self.results.get(position).is_some()
            || self.attempts_at(position).any(|open| open.holder.is_some())
            || self
                .consumers
                .values()
                .any(|own| own.attempts.repeated.contains(position));
        End::Known(Removal {
            cause,
            job,
            attempts,
            was_begun,
        })
    }

    /// Makes dead letters of up to `count_max` jobs whose timeout has passed; returns how many it has looked at.
    pub(super) fn time_out(&mut self, now_ms: u64, count_max: usize, format: Format) -> usize {
        let overdue =
            Vec::from_iter(std::iter::from_fn(|| self.jobs.take_overdue(now_ms)).take(count_max));
        for &position in &overdue {
            let default = self.consumers.get_mut(DEFAULT_CONSUMER);
            if let Some(default) = default
                .filter(|own| own.pending.contains(position) || own.attempts.is_deciding(position))
            {
                default.withdraw(position);
                let reason = TIMED_OUT.to_owned();
                self.settle(
                    DEFAULT_CONSUMER,
                    position,
                    Next::Dead { reason },
                    0,
                    now_ms,
                    format,
                );
            }
        }
        overdue.len()
    }

    /// Removes messages whose time to live has ended; returns how many of them each consumer had not finished.
    ///
    /// Messages that no consumer gets are counted under `None`, except for history and messages with a key.
    pub(super) fn expire(
        &mut self,
        positions: &[u64],
        format: Format,
    ) -> Vec<(Option<String>, u64)> {
        let count = |is_missed: &dyn Fn(u64) -> bool| {
            positions.iter().filter(|at| is_missed(**at)).count() as u64
        };
        let mut missed = Vec::new();
        for (name, consumer) in &self.consumers {
            missed.push((
                Some(name.clone()),
                count(&|at| {
                    consumer.pending.contains(at)
                        || format.has(Rule::RemovalDetails) && consumer.dead.contains_key(&at)
                }),
            ));
        }
        let is_plain = |at| self.messages.get(at).is_some_and(|slot| !slot.is_history);
        missed.push((
            None,
            count(&|at| self.is_unclaimed(at) && is_plain(at) && !self.keys.has_key(at)),
        ));
        for &position in positions {
            self.evict(position, Cause::Expired, format);
        }
        missed.retain(|(_, count)| *count > 0);
        missed
    }

    /// Continues at a later position, and remembers that nothing is known of those between.
    pub(super) fn skip_to(&mut self, position: u64) {
        if position > self.next_position {
            self.ends.add(self.next_position..position, End::Lost);
            self.next_position = position;
        }
    }

    pub(super) fn is_lost(&self, position: u64) -> bool {
        // A position that is merely too old to be remembered was most likely taken.
        position >= self.ends.known_from && self.ends.of(position) == Some(End::Lost)
    }

    /// What became of a message, at all consumers or only at the default one. A result is not filled in.
    pub(crate) fn outcome(&self, position: u64, is_job: bool) -> Outcome {
        if self.messages.get(position).is_none() {
            let is_known = position < self.next_position;
            return match self.ends.of(position).filter(|_| is_known) {
                // A job that has expired during its attempt may have a result nevertheless.
                _ if is_job && self.results.get(position).is_some() => Outcome::Taken(None),
                Some(End::Known(_)) if is_job && self.is_undecided(position) => Outcome::Waiting,
                Some(end) => end.outcome(is_job),
                None if is_known => Outcome::Taken(None),
                None => Outcome::Unknown,
            };
        }
        let consumers = self.consumers.iter();
        let consumers = consumers.filter(|(name, _)| !is_job || *name == DEFAULT_CONSUMER);
        let consumers = consumers.map(|(_, consumer)| consumer);
        let mut consumers = consumers
            .filter(|own| own.first_position <= position)
            .peekable();
        let is_processed = || {
            if is_job {
                self.history.is_processed_by(DEFAULT_CONSUMER, position)
            } else {
                self.history.is_processed(position)
            }
        };
        let mut is_waiting = consumers.peek().is_none() && !is_processed();
        for consumer in consumers {
            if let Some(Dead { attempts, reason }) = consumer.dead.get(&position) {
                let attempts = *attempts;
                let reason = rolecast_queue::split_traceback(reason).0.to_owned();
                return Outcome::Dead { attempts, reason };
            }
            is_waiting |= consumer.pending.contains(position);
        }
        if is_waiting {
            Outcome::Waiting
        } else {
            Outcome::Taken(None)
        }
    }

    /// How many messages some consumer has not finished or no consumer gets, and the first of them.
    pub(crate) fn waiting(&self) -> (u64, Option<u64>) {
        let mut all = self.pending();
        (self.unclaimed().ranges()).for_each(|range| all.insert_all(range));
        (all.count(), all.first_from(0))
    }

    /// The messages that no consumer gets, and that none has processed.
    pub(crate) fn unclaimed(&self) -> Ranges {
        let end = self.first_claimed();
        let mut all = self.messages.positions_in(0..end);
        for range in self.history.processed_within(0..end).ranges() {
            all.remove_all(range);
        }
        all
    }

    /// The messages that are pending at any consumer.
    fn pending(&self) -> Ranges {
        let mut all = Ranges::default();
        let consumers = self.consumers.values();
        let ranges = consumers.flat_map(|consumer| consumer.pending.ranges());
        ranges.for_each(|range| all.insert_all(range));
        all
    }

    pub(crate) fn age_ms(&self, position: Option<u64>, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.messages.get(position?)?.stored_ms))
    }

    pub(crate) fn consumer_statuses(&self, now_ms: u64) -> Vec<ConsumerStatus> {
        let status = |name: &String, consumer: &Consumer| ConsumerStatus {
            name: name.clone(),
            waiting: consumer.pending.count(),
            dead: consumer.dead.len() as u64,
            expired: consumer.expired,
            oldest_ms: self.age_ms(consumer.pending.first_from(0), now_ms),
            settings: consumer.settings.clone(),
            jobs: JobCounts::default(),
            discarded: consumer.discarded,
            tuning: consumer.tuning,
            overdue_ms: 0,
        };
        let consumers = self.consumers.iter();
        consumers.map(|(name, own)| status(name, own)).collect()
    }

    /// A generous estimate of the role's size in a checkpoint.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let slots = self.messages.count() + self.results.count();
        let entries = slots
            + (self.ends.ranges.len()
                + self.tags.by_position.len()
                + 2 * self.jobs.entries.len()
                + self.jobs.freeing_ids.range_count()
                + self.begun.range_count()) as u64;
        let consumers: u64 = self
            .consumers
            .values()
            .map(|consumer| consumer.checkpoint_bytes())
            .sum();
        256 + 20 * entries
            + self.keys.checkpoint_bytes()
            + self.history.checkpoint_bytes()
            + consumers
    }
}
