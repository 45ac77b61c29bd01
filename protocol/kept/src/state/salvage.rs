//! Applying the entries of a log that has lost some.
//!
//! A message's position depends on all entries before it, and later entries name messages by their positions.
//! So after a loss, a batch is stored at the positions that it is known to have had.

use std::ops::Bound;

use rolecast_membership::RoleName;

use super::history::History;
use super::ids;
use super::repeats::LastBatch;
use super::role::Role;
use super::storing::StoreMode;
use super::{Effect, Hold, State};
use crate::command::{self, Command};
use crate::format::Rule;
use crate::message::{self, Item, is_intact};
use crate::query::Stored;

impl State {
    /// Stores the intact messages of an entry where these outcomes say; the positions of the others count as lost.
    pub(crate) fn restore_batch(&mut self, entry: &[u8], address: u64, outcomes: Vec<Stored>) {
        let Some((stamp, command, batch)) = command::decode(entry) else {
            return;
        };
        let address = address + (entry.len() - batch.len()) as u64;
        if let Command::Recur(steps) = command {
            self.advance_time(stamp);
            self.place(batch, address, &outcomes, &State::plain_mode());
            return self.take_steps(steps, batch, &outcomes);
        }
        let Some((sender, number, mode)) = self.batch_of(command) else {
            return;
        };
        self.advance_time(stamp);
        self.place(batch, address, &outcomes, &mode);
        self.repeats.add_batch(LastBatch {
            sender,
            number,
            stored_ms: self.head.stamp.now_ms,
            outcomes,
        });
    }

    /// Stores the messages of the batch at `address`, at the positions that `outcomes` names.
    fn place(&mut self, batch: &[u8], address: u64, outcomes: &[Stored], mode: &StoreMode) {
        let positions = outcomes.iter().flat_map(positions_of);
        for (raw, position) in message::raw_items(batch).zip(positions) {
            let Ok(role) = self.role_or_new(&raw.role) else {
                continue;
            };
            // A repeated batch has the outcomes of the first one.
            let Some(position) = position.filter(|position| *position >= role.next_position) else {
                continue;
            };
            role.skip_to(position);
            // The message is known to have been stored.
            // After a loss its role may seem full, or its id taken, and neither may refuse it.
            let bytes_max = role.bytes_max.take();
            let name = raw.role.clone();
            if let Some(item) = raw.parse().filter(|item| is_intact(item.bytes)) {
                if mode.running.is_none() {
                    self.forget_id_of(&item);
                }
                self.store_one(&item, address, mode);
            }
            self.change(&name, |role| {
                role.bytes_max = bytes_max;
                role.skip_to(position.saturating_add(1));
                0
            });
        }
    }

    /// Applies an entry whose place in the log is passed, or before which entries are lost.
    pub(crate) fn apply_after_loss(&mut self, entry: &[u8], address: u64) {
        match command::decode(entry) {
            Some((
                _,
                Command::Begin(id, _) | Command::Settle(id, _) | Command::Open(id, ..),
                _,
            )) => {
                // The entry that created the consumer may be lost.
                self.change(&id.role, |role| {
                    role.consumer_or_new(&id.name, 0).is_ok().into()
                });
            }
            Some((stamp, Command::Close(id, all), body)) => {
                self.advance_time(stamp);
                // The entries that created the consumer and opened these attempts may be lost.
                // The outcomes count nevertheless.
                self.change(&id.role, |role| {
                    role.consumer_or_new(&id.name, 0).is_ok().into()
                });
                let address = address + (entry.len() - body.len()) as u64;
                let now_ms = self.head.stamp.now_ms;
                let format = self.format;
                self.settle(
                    &id,
                    all,
                    body.len(),
                    address,
                    |role, attempt, next, result| {
                        let known = role.consumers.get(&id.name).map(|own| &own.attempts);
                        if known.is_some_and(|own| {
                            own.get(attempt).is_none() && own.is_after_last_rewind(attempt)
                        }) {
                            role.settle(&id.name, attempt.position, next, result, now_ms, format);
                        }
                    },
                );
            }
            Some((_, command, _)) => {
                if let Some((sender, number, _)) = self.batch_of(command)
                    && self.repeated(sender, number) == Some(Effect::Outdated)
                {
                    self.repeats.forget_sender(sender);
                }
            }
            None => {}
        }
        self.apply(entry, address);
    }

    /// Keeps finished messages from here on, for a consumer whose creation may be lost.
    pub(crate) fn begin_hold(&mut self) {
        if self.format.has(Rule::Eras) {
            self.era.hold = Hold::Beginning;
            for role in self.roles.values_mut() {
                role.is_holding = true;
            }
        }
    }

    /// Makes the consumers of these roles start over with the remaining messages, after a checkpoint has lost pieces of the roles.
    pub(crate) fn forget_progress(&mut self, roles: (Bound<&RoleName>, Bound<&RoleName>)) {
        let affected = self.roles.range_mut::<RoleName, _>(roles);
        affected.for_each(|(_, role)| start_over(role));
    }

    fn forget_id_of(&mut self, item: &Item<'_>) {
        if self.position_of(item).is_some() {
            let hash = ids::hash(&item.role, item.properties.id);
            self.forget_id(&item.role, &hash);
        }
    }
}

fn start_over(role: &mut Role) {
    let pending = role.messages.positions_from(0);
    role.keys.retain(|position| pending.contains(position));
    role.tags.retain(|position| pending.contains(position));
    role.history = History::default();
    for consumer in role.consumers.values_mut() {
        consumer.forget_progress(pending.clone());
    }
}

/// The position of each message that an outcome stands for; `None` if it was not stored.
fn positions_of(outcome: &Stored) -> impl Iterator<Item = Option<u64>> + use<> {
    let stored = match outcome {
        Stored::At(positions) | Stored::Evicting(positions) => Some(positions.clone()),
        Stored::Duplicate(_) | Stored::Refused(_) => None,
    };
    let skipped = stored.is_none().then_some(None);
    stored.into_iter().flatten().map(Some).chain(skipped)
}
