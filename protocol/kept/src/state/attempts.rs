//! The open attempts of one consumer.
//!
//! An attempt is open from before a worker sees its message until an entry closes it, whatever becomes of that message.
//! So every leader knows which groups have to wait.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;

use rolecast_membership::NodeId;
use rolecast_queue::AttemptId;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

use super::ends::{Cause, JobEnd};
use super::ranges::Ranges;
use super::role::Role;
use super::slots::Slot;
use crate::command::{DEFAULT_CONSUMER, Next, Stamp};
use crate::format::Format;
use crate::lease::SECRET_MARK;

/// How many attempts a backup is assumed to lack.
const RESTORE_JUMP: u32 = 1_000;
/// How long a result stays at least, if its job has expired while it ran.
const LATE_RESULT_MS: u64 = 60_000;

/// The key from which a consumer's secrets derive. Only keepers know it.
pub(crate) type Key = [u8; 16];

#[derive(Clone, Debug, Default)]
pub(crate) struct Attempts {
    pub(crate) numbering: Numbering,
    /// By position.
    pub(crate) open: BTreeMap<u64, OpenAttempt>,
    /// For each pending message, the last attempt that ended without an outcome from its program. That program may still report a result.
    pub(crate) abandoned: BTreeMap<u64, AttemptId>,
    /// The messages that may have had more attempts than their progress shows, because of a rewind or a restore.
    pub(super) repeated: Ranges,
    /// The messages whose outcome a restore may have lost.
    pub(crate) restored: Ranges,
}

/// The state that keeps the ids and the numbers of attempts unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Numbering {
    /// The key for the secrets of attempts; `None` before the first attempt.
    pub(crate) key: Option<Key>,
    /// The times of the first and the last attempt.
    pub(super) first_ms: u64,
    last_ms: u64,
    /// The time of the last attempt before the last rewind.
    rewound_ms: u64,
    highest: u32,
    /// The attempts of `repeated` messages are numbered above this.
    base: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenAttempt {
    pub(crate) id: AttemptId,
    pub(crate) lease_ms: u64,
    pub(crate) holder: Option<Holder>,
    pub(crate) state: AttemptState,
    /// The group and the times are copied from the message, which may be removed before the attempt ends.
    pub(crate) group: Option<u64>,
    stored_ms: u64,
    expires_ms: u64,
}

/// The node through which a worker holds a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) node: NodeId,
    /// How much longer than the lease the leader waits; `None` if the attempt ends as soon as that node is gone.
    pub(crate) margin_ms: Option<u64>,
    /// The end of the time limit of a program that outlives its node.
    pub(crate) deadline_ms: Option<u64>,
}

/// Whether the outcome of an open attempt still counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AttemptState {
    /// The outcome decides what becomes of the message.
    Deciding,
    /// The message runs again in any case.
    Rewound,
    /// The message has another outcome, and the worker has to stop.
    Cancelled,
}

impl Holder {
    pub(crate) fn is_overdue(&self, now_ms: u64) -> bool {
        self.deadline_ms.is_some_and(|ms| ms <= now_ms)
    }
}

impl Attempts {
    pub(crate) fn get(&self, id: AttemptId) -> Option<&OpenAttempt> {
        self.open.get(&id.position).filter(|open| open.id == id)
    }

    /// The secret of an attempt, which can be computed even after the attempt was closed.
    pub(crate) fn secret_of(&self, id: AttemptId) -> Option<u64> {
        let mut hasher = SipHasher24::new_with_key(&self.numbering.key?);
        for part in [id.position, id.number.into(), id.begun_ms] {
            hasher.write(&part.to_le_bytes());
        }
        // 51 bits of the hash and the mark make the 53 bits that JSON holds exactly.
        Some(hasher.finish() >> 13 | SECRET_MARK)
    }

    /// Whether this state has seen the attempt begin. It has not if a later leader began the attempt, or a restore has lost it.
    pub(crate) fn has_had(&self, id: AttemptId) -> bool {
        id.begun_ms <= self.numbering.last_ms
    }

    pub(crate) fn is_after_last_rewind(&self, id: AttemptId) -> bool {
        id.begun_ms > self.numbering.rewound_ms
    }

    pub(super) fn is_deciding(&self, position: u64) -> bool {
        self.open
            .get(&position)
            .is_some_and(|open| open.state == AttemptState::Deciding)
    }

    pub(super) fn grant(&mut self, id: AttemptId, holder: Holder) {
        if let Some(open) = self.open.get_mut(&id.position).filter(|open| open.id == id) {
            open.holder = Some(holder);
        }
    }

    /// Cancels the open attempt of a message, and returns whether there is one.
    pub(super) fn cancel(&mut self, position: u64) -> bool {
        let open = self.open.get_mut(&position);
        open.map(|open| open.state = AttemptState::Cancelled)
            .is_some()
    }

    /// Prepares for the redelivery of the messages in `all`, of which only those in `pending` are unfinished.
    pub(super) fn rewind(&mut self, all: &Ranges, pending: &Ranges) {
        for (_, open) in self.open.iter_mut().filter(|(at, _)| all.contains(**at)) {
            if open.state == AttemptState::Deciding {
                open.state = AttemptState::Rewound;
            }
        }
        for position in all.ranges().flatten().filter(|at| !pending.contains(*at)) {
            self.repeated.insert(position);
        }
        let numbering = &mut self.numbering;
        numbering.rewound_ms = numbering.last_ms;
        numbering.base = numbering.base.max(numbering.highest).max(1);
    }

    /// Forgets a message that is finished or gone.
    pub(super) fn forget(&mut self, position: u64) {
        self.abandoned.remove(&position);
        self.repeated.remove(position);
        self.restored.remove(position);
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        (108 * self.open.len()
            + 32 * self.abandoned.len()
            + 20 * (self.repeated.range_count() + self.restored.range_count())) as u64
    }
}

impl Role {
    /// The open attempts of a message, at all consumers.
    pub(super) fn attempts_at(&self, position: u64) -> impl Iterator<Item = &OpenAttempt> {
        self.consumers
            .values()
            .filter_map(move |own| own.attempts.open.get(&position))
    }

    /// Whether a message was purged before any program began it. The outcome of an open attempt may still show otherwise.
    pub(super) fn seems_purged_before_start(&self, position: u64) -> bool {
        let removal = self.ends.removal_of(position);
        removal.is_some_and(|removal| removal.cause == Cause::Purged && !removal.was_begun)
    }

    pub(super) fn open(&mut self, name: &str, key: Key, positions: &[u64], now_ms: u64) {
        let Some(consumer) = self.consumers.get_mut(name) else {
            return;
        };
        let lease_ms = consumer.lease_ms();
        let Attempts {
            numbering,
            open,
            repeated,
            ..
        } = &mut consumer.attempts;
        if numbering.key.is_none() {
            numbering.key = Some(key);
            numbering.first_ms = now_ms;
        }
        // A number that is taken back may be used again within a millisecond.
        numbering.last_ms = now_ms.max(numbering.last_ms.saturating_add(1));
        for &position in positions
            .iter()
            .filter(|at| consumer.pending.contains(**at))
        {
            let Some(slot) = self.messages.get(position) else {
                continue;
            };
            let progress = consumer.progress.get_or_default(position);
            let base = if repeated.remove(position) {
                numbering.base
            } else {
                0
            };
            progress.attempts = progress.attempts.max(base).saturating_add(1);
            numbering.highest = numbering.highest.max(progress.attempts);
            let attempt = OpenAttempt {
                id: AttemptId {
                    position,
                    number: progress.attempts,
                    begun_ms: numbering.last_ms,
                },
                lease_ms,
                holder: None,
                state: AttemptState::Deciding,
                group: self.tags.of(position).group,
                stored_ms: slot.stored_ms,
                expires_ms: slot.expires_ms,
            };
            open.insert(position, attempt);
        }
    }

    /// Ends an attempt. `result` is the address of its result, if it has one.
    pub(super) fn close(
        &mut self,
        name: &str,
        id: AttemptId,
        next: Next,
        result: u64,
        now_ms: u64,
        format: Format,
    ) {
        let position = id.position;
        let Some(consumer) = self.consumers.get_mut(name) else {
            return;
        };
        let Some(&open) = consumer.attempts.get(id) else {
            if matches!(next, Next::Done { .. }) && consumer.takes_late_result(id) {
                // A later attempt may be open, and its worker has to stop.
                consumer.withdraw(position);
                self.settle(name, position, next, result, now_ms, format);
            }
            return;
        };
        consumer.attempts.open.remove(&position);
        if self.messages.get(position).is_none() {
            return self.close_after_removal(name, &open, &next, result, now_ms);
        }
        let is_begun = next != Next::Returned;
        // The job has timed out meanwhile, and its dead letter counts an attempt that never ran.
        if let Some(dead) = consumer.dead.get_mut(&position).filter(|_| !is_begun) {
            dead.attempts = dead.attempts.saturating_sub(1);
        }
        // After these ends, the program may still be at work and bring a result.
        if matches!(
            next,
            Next::Requeued
                | Next::Failed {
                    is_suspect: true,
                    ..
                }
        ) && consumer.takes_late_result(id)
        {
            consumer.attempts.abandoned.insert(position, id);
        }
        // A rewound or cancelled attempt decides nothing,
        // but gives its number back if it never ran.
        if open.state == AttemptState::Deciding || !is_begun {
            self.settle(name, position, next, result, now_ms, format);
        }
        if is_begun && self.messages.get(position).is_some() {
            self.begun.insert(position);
        }
    }

    /// Updates the record of a message that was removed during its attempt.
    fn close_after_removal(
        &mut self,
        name: &str,
        open: &OpenAttempt,
        next: &Next,
        address: u64,
        now_ms: u64,
    ) {
        let position = open.id.position;
        let is_for_ticket = name == DEFAULT_CONSUMER;
        let is_done = is_for_ticket
            && open.state == AttemptState::Deciding
            && matches!(next, Next::Done { .. });
        self.ends.amend(position, |removal| {
            removal.was_begun |= *next != Next::Returned;
            if is_done {
                removal.job = JobEnd::Done;
            } else if is_for_ticket && *next == Next::Returned {
                removal.attempts = removal.attempts.saturating_sub(1);
            }
        });
        if is_done && next.result_bytes() > 0 {
            let expires_ms = open.expires_ms.max(now_ms.saturating_add(LATE_RESULT_MS));
            let slot = Slot {
                address,
                bytes: next.result_bytes(),
                stored_ms: open.stored_ms,
                due_ms: open.stored_ms,
                expires_ms: self.consumers[name].result_expiry(expires_ms, now_ms),
                is_history: false,
            };
            self.results.insert(position, slot);
        }
        if is_for_ticket && self.results.get(position).is_some() {
            self.jobs.clear_deadline(position);
        } else if is_for_ticket {
            self.jobs.remove(position);
        }
    }

    /// Marks a job that may already have run at another position, in entries that a restore has lost.
    pub(super) fn doubt_job(&mut self, position: u64) {
        for consumer in self.consumers.values_mut() {
            if consumer.pending.contains(position) {
                consumer.attempts.restored.insert(position);
                consumer.attempts.repeated.insert(position);
            }
        }
    }

    /// Marks the due messages below `end` as possibly attempted, because a recovery may have lost their attempts.
    /// Such an attempt may still be running, so each group is delayed by one lease.
    pub(super) fn doubt_attempts(&mut self, name: &str, end: u64, now: Stamp) {
        let Some(consumer) = self.consumers.get_mut(name) else {
            return;
        };
        let lease_end_ms = now.now_ms.saturating_add(consumer.lease_ms());
        // While the wall clocks are in doubt, the store cannot tell how old a backup is, and so what has been due since.
        let due_ms_max = if now.is_doubtful() {
            u64::MAX
        } else {
            now.now_ms
        };
        let is_in_order = consumer.settings.is_in_order == Some(true);
        let mut groups = BTreeSet::new();
        let attempts = &mut consumer.attempts;
        let numbering = &mut attempts.numbering;
        numbering.base = numbering
            .base
            .max(numbering.highest)
            .saturating_add(RESTORE_JUMP);
        let earlier = self.messages.from(0).take_while(|(at, _)| *at < end);
        for (position, _) in earlier.filter(|(_, slot)| slot.due_ms <= due_ms_max) {
            if consumer.pending.contains(position) {
                attempts.restored.insert(position);
                attempts.repeated.insert(position);
                let group = if is_in_order {
                    Some(0)
                } else {
                    self.tags.of(position).group
                };
                // Delaying the first message of a group holds up the rest.
                if group.is_some_and(|group| groups.insert(group)) {
                    let progress = consumer.progress.get_or_default(position);
                    progress.due_ms = progress.due_ms.max(lease_end_ms);
                }
            } else if consumer.dead.contains_key(&position) {
                attempts.repeated.insert(position);
            }
        }
    }
}
