//! Applying a batch: which of its messages are stored, and which are duplicates.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::RoleName;

use super::ids::{self, IdHash, KnownId};
use super::jobs::JobEntry;
use super::repeats::LastBatch;
use super::role::Earlier;
use super::slots::Slot;
use super::{Effect, State};
use crate::command::Command;
use crate::format::Rule;
use crate::message::{self, Item, Kind};
use crate::query::{Outcome, Stored};

/// What the messages of a batch do to earlier ones.
pub(super) struct StoreMode {
    earlier: Earlier,
    /// Set if the messages reschedule the jobs with the same ids, except the running jobs at these positions.
    pub(super) running: Option<Vec<u64>>,
    /// Whether the id of each job is free as soon as that job has ended.
    frees_ids: bool,
}

impl State {
    /// The sender, the number and the mode of a command that stores a batch.
    pub(super) fn batch_of(&self, command: Command) -> Option<(u64, u64, StoreMode)> {
        let mode = |replaces, running| {
            let earlier = if replaces {
                Earlier::Removed
            } else if self.format.has(Rule::MessageTags) {
                Earlier::Tracked
            } else {
                Earlier::Untracked
            };
            StoreMode {
                earlier,
                running,
                frees_ids: false,
            }
        };
        match command {
            Command::Store { sender, number } => Some((sender, number, mode(false, None))),
            Command::Replace { sender, number } => Some((sender, number, mode(true, None))),
            Command::Reschedule {
                sender,
                number,
                replaces,
                running,
            } => Some((sender, number, mode(replaces, Some(running)))),
            Command::StoreFreeingIds {
                sender,
                number,
                replaces,
                running,
            } => {
                let mut mode = mode(replaces, running);
                mode.frees_ids = true;
                Some((sender, number, mode))
            }
            _ => None,
        }
    }

    /// The mode of messages that neither replace nor reschedule earlier ones.
    pub(super) fn plain_mode() -> StoreMode {
        StoreMode {
            earlier: Earlier::Tracked,
            running: None,
            frees_ids: false,
        }
    }

    pub(super) fn store(
        &mut self,
        sender: u64,
        number: u64,
        batch: &[u8],
        address: u64,
        mode: &StoreMode,
    ) -> Effect {
        if let Some(repeated) = self.repeated(sender, number) {
            return repeated;
        }
        let mut outcomes = Vec::new();
        let mut replaced = Vec::new();
        // The later messages of a group must not be stored without one that was refused.
        let mut refused = BTreeMap::new();
        for item in message::items(batch) {
            let group = || Some((item.role.clone(), item.properties.group()?));
            let limit = if refused.is_empty() {
                None
            } else {
                group().and_then(|group| refused.get(&group))
            };
            let giving_way = self.count_replaced(&item, mode);
            let outcome = match limit {
                // A duplicate is stored already, and must not be reported as refused.
                Some(&limit) if self.original_of(&item).is_none() => Stored::Refused(limit),
                _ => self.store_one(&item, address, mode),
            };
            let is_stored = matches!(outcome, Stored::At(_) | Stored::Evicting(_));
            replaced.extend(giving_way.map(|count| if is_stored { count } else { 0 }));
            if let Stored::Refused(limit) = outcome
                && self.format.has(Rule::GroupRefusal)
            {
                refused.extend(group().map(|group| (group, limit)));
            }
            match (outcome, outcomes.last_mut()) {
                (Stored::At(next), Some(Stored::At(run)))
                | (Stored::Evicting(next), Some(Stored::Evicting(run)))
                    if run.end == next.start =>
                {
                    run.end = next.end;
                }
                (outcome, _) => outcomes.push(outcome),
            }
        }
        self.repeats.add_batch(LastBatch {
            sender,
            number,
            stored_ms: self.head.stamp.now_ms,
            outcomes: outcomes.clone(),
        });
        Effect::Stored { outcomes, replaced }
    }

    /// How many stored messages give way to this one if it is stored; `None` if the mode replaces none.
    fn count_replaced(&self, item: &Item<'_>, mode: &StoreMode) -> Option<u64> {
        let replaces = mode.earlier == Earlier::Removed;
        if !replaces && mode.running.is_none() {
            return None;
        }
        let Some(role) = self.roles.get(&item.role) else {
            return Some(0);
        };
        let key = Some(item.properties.key).filter(|key| replaces && !key.is_empty());
        let mut positions = BTreeSet::new();
        positions.extend(key.into_iter().flat_map(|key| role.keys.positions_of(key)));
        positions.extend(
            self.position_of(item)
                .filter(|first| self.is_rescheduled(&item.role, *first, mode)),
        );
        positions.retain(|position| role.messages.get(*position).is_some());
        Some(positions.len() as u64)
    }

    /// The effect of a batch that must not be stored again.
    pub(crate) fn repeated(&self, sender: u64, number: u64) -> Option<Effect> {
        let last = self.repeats.batches.get(&sender)?;
        (number <= last.number).then(|| {
            if number == last.number {
                Effect::Stored {
                    outcomes: last.outcomes.clone(),
                    replaced: Vec::new(),
                }
            } else {
                Effect::Outdated
            }
        })
    }

    /// The position of an earlier message with this one's id.
    pub(crate) fn position_of(&self, item: &Item<'_>) -> Option<u64> {
        let id = Some(item.properties.id).filter(|id| !id.is_empty())?;
        self.position_of_id(&item.role, id)
    }

    pub(crate) fn position_of_id(&self, role: &RoleName, id: &str) -> Option<u64> {
        self.position_with(role, &ids::hash(role, id))
    }

    /// The position of the message of which this one is a duplicate; `None` if there is none, or its id may be reused.
    pub(crate) fn original_of(&self, item: &Item<'_>) -> Option<u64> {
        self.position_of(item)
            .filter(|first| !self.has_freed_its_id(&item.role, *first))
    }

    /// Whether the earlier message with this id was purged on its way to a worker, which has yet to report whether it has begun.
    pub(crate) fn is_id_in_doubt(&self, item: &Item<'_>) -> bool {
        self.position_of(item).is_some_and(|first| {
            self.roles.get(&item.role).is_some_and(|role| {
                role.seems_purged_before_start(first)
                    && role.attempts_at(first).any(|open| open.holder.is_none())
            })
        })
    }

    /// The position of the message with this id. A stored job's id is never evicted, and outlasts the window while the job is waiting.
    fn position_with(&self, role: &RoleName, hash: &IdHash) -> Option<u64> {
        let now_ms = self.head.stamp.now_ms;
        self.ids.position_of(hash, now_ms).or_else(|| {
            let role = self.roles.get(role)?;
            let position = role.jobs.position_of(hash)?;
            let is_recent = !ids::is_old(role.messages.get(position)?.due_ms, now_ms)
                && !role.jobs.freeing_ids.contains(position);
            (is_recent || role.outcome(position, true) == Outcome::Waiting).then_some(position)
        })
    }

    /// The position of the stored job with this id, or of a recent message with it.
    pub(crate) fn position_of_job(&self, role: &RoleName, id: &str) -> Option<u64> {
        let hash = ids::hash(role, id);
        let stored = || self.roles.get(role)?.jobs.position_of(&hash);
        self.position_with(role, &hash).or_else(stored)
    }

    pub(super) fn forget_id(&mut self, role: &RoleName, hash: &IdHash) {
        self.ids.forget(ids::owner_of(role), hash);
        if let Some(role) = self.roles.get_mut(role) {
            role.jobs.forget_id(hash);
        }
    }

    pub(super) fn store_one(
        &mut self,
        item: &Item<'_>,
        batch_address: u64,
        mode: &StoreMode,
    ) -> Stored {
        let properties = &item.properties;
        let stored_ms = self.head.stamp.now_ms;
        let hash = (!properties.id.is_empty()).then(|| ids::hash(&item.role, properties.id));
        let first = hash.and_then(|hash| self.position_with(&item.role, &hash));
        let gives_way = |first: u64| {
            self.is_rescheduled(&item.role, first, mode) || self.has_freed_its_id(&item.role, first)
        };
        if let Some(position) = first.filter(|first| !gives_way(*first)) {
            return Stored::Duplicate(position);
        }
        let due_ms = stored_ms.saturating_add(properties.delay_ms);
        let lives_from_ms = if self.format.has(Rule::LifeFromDueTime) {
            due_ms
        } else {
            stored_ms
        };
        let slot = Slot {
            address: batch_address + item.offset as u64,
            bytes: item.bytes.len() as u32,
            stored_ms,
            due_ms,
            expires_ms: lives_from_ms.saturating_add(properties.ttl_ms),
            is_history: properties.kind == Kind::History,
        };
        let format = self.format;
        let frees_id = mode.frees_ids && properties.job_options().is_some();
        let stored = self.role_or_new(&item.role).and_then(|role| {
            let position = role.store(properties, slot, mode.earlier, format)?;
            hash.inspect(|hash| role.jobs.forget_id(hash));
            if format.has(Rule::JobIndex) && properties.job_options().is_some() {
                let deadline_ms = properties
                    .timeout_ms()
                    .map(|ms| slot.due_ms.saturating_add(ms));
                role.jobs.insert(
                    position,
                    JobEntry {
                        id: hash,
                        deadline_ms,
                    },
                );
            }
            if frees_id {
                role.jobs.freeing_ids.insert(position);
            }
            Ok(position)
        });
        let position = match stored {
            Ok(position) => position,
            Err(limit) => return Stored::Refused(limit),
        };
        let positions = position..position.saturating_add(1);
        let Some(hash) = hash else {
            return Stored::At(positions);
        };
        // The earlier message goes only once this one is stored, so a refusal leaves it in place.
        if let Some(first) = first {
            self.change(&item.role, |role| role.cancel(first, format).into());
            self.ids.forget(ids::owner_of(&item.role), &hash);
        }
        // The index of the jobs has the id for as long as it is needed.
        if frees_id {
            return Stored::At(positions);
        }
        if !format.has(Rule::IdsPerRole) {
            self.add_shared_id(hash, position);
            return Stored::At(positions);
        }
        let id = KnownId {
            hash,
            position,
            since_ms: slot.due_ms,
        };
        if self.remember_id(ids::owner_of(&item.role), id) {
            return Stored::Evicting(positions);
        }
        Stored::At(positions)
    }

    /// Returns whether an id of the same owner was forgotten before its time, to make room.
    fn remember_id(&mut self, owner: u64, id: KnownId) -> bool {
        let now_ms = self.head.stamp.now_ms;
        self.ids.add(owner, id);
        let evicted = self.ids.evict_beyond(self.records.ids_max, owner);
        let Some(evicted) = evicted.filter(|own| !ids::is_old(own.since_ms, now_ms)) else {
            return false;
        };
        if self.format.has(Rule::Records) {
            let age_ms = now_ms.saturating_sub(evicted.since_ms);
            self.records.last_eviction = Some((now_ms, age_ms));
        }
        evicted.owner == owner
    }

    /// When the job at a position was stored, if the store has the job or its result. With the position, this time identifies the job.
    pub(crate) fn stored_ms(&self, role: &RoleName, position: u64) -> Option<u64> {
        let role = self.roles.get(role)?;
        let slot = role.messages.get(position);
        Some(slot.or_else(|| role.results.get(position))?.stored_ms)
    }

    /// Whether a restore has lost the job that was stored at this position and this time. Another job may have its position.
    pub(crate) fn has_lost_job(&self, role: &RoleName, position: u64, stored_ms: u64) -> bool {
        match self.stored_ms(role, position) {
            Some(own_ms) => own_ms != stored_ms,
            None => self.records.is_in_gap(stored_ms),
        }
    }

    /// Whether a job gives way to a later one with its id.
    fn is_rescheduled(&self, role: &RoleName, position: u64, mode: &StoreMode) -> bool {
        let outcome = || {
            self.roles
                .get(role)
                .map(|role| role.outcome(position, true))
        };
        mode.running.as_ref().is_some_and(|running| {
            !running.contains(&position)
                && !matches!(outcome(), Some(Outcome::Taken(_) | Outcome::Dead { .. }))
        })
    }

    /// Whether a recovery has discarded a message, or it was purged before it ran, so that its sender may store it again.
    fn has_freed_its_id(&self, role: &RoleName, position: u64) -> bool {
        let role = self
            .roles
            .get(role)
            .filter(|_| self.format.has(Rule::ReusableIds));
        role.is_some_and(|role| {
            role.is_lost(position)
                || role.seems_purged_before_start(position)
                    && role.attempts_at(position).next().is_none()
        })
    }
}
