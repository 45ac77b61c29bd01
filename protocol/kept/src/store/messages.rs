//! Reading single messages, and what happens to those that are damaged.
//!
//! A message whose read shows damage counts as missing, so that another keeper is asked for it.
//! But a device may read tomorrow what it cannot read today, and there may be no other copy. So the store remembers where the message lay, keeps those segments, and tries again.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;

use bytes::Bytes;

use super::Store;
use super::journal::kind;
use crate::disk::is_damage;
use crate::message::Message;
use crate::query::Trouble;
use crate::state::slots::{MISSING, Slot};
use crate::state::{SlotId, State};

/// The pause after a failed retry of an unreadable message. A failing device may take a long time for each read.
const RETRY_TICKS: u8 = 20;
/// How many bytes one tick reads again.
const RETRY_BYTES: usize = 4 << 20;

/// The messages whose own copy is damaged.
#[derive(Default)]
pub(super) struct Unreadable {
    /// The slots that the messages had before they were marked as missing.
    slots: BTreeMap<SlotId, Slot>,
    /// The message whose retry has failed last.
    tried: Option<SlotId>,
    pause_ticks: u8,
}

impl Unreadable {
    /// The unreadable messages that a state still lacks, with their former slots.
    pub(super) fn missing_in<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = (&'a SlotId, Slot)> {
        let slots = self.slots.iter().map(|(id, slot)| (id, *slot));
        slots.filter(|(id, slot)| is_missing_in(state, id, *slot))
    }

    /// Restores the addresses of unreadable messages in a checkpoint's state, so that the next start verifies them again.
    pub(super) fn restore_in(&self, state: &mut State) {
        for (id, slot) in &self.slots {
            if is_missing_in(state, id, *slot) {
                state.relocate(id, slot.address);
            }
        }
    }

    fn next_to_try(&self) -> Option<(SlotId, Slot)> {
        let after = self
            .tried
            .as_ref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.slots.range((after, Bound::Unbounded));
        let (id, slot) = later.chain(&self.slots).next()?;
        Some((id.clone(), *slot))
    }
}

impl Store {
    /// Reads and verifies a message. The error is [`Trouble::Unreadable`] if it is missing or damaged, and another one if the read may succeed later.
    pub(crate) fn read(&mut self, id: &SlotId) -> Result<Message, Trouble> {
        let slot = self.state.slot(id).filter(|slot| slot.address != MISSING);
        match self.read_slot(slot.ok_or(Trouble::Unreadable)?) {
            Ok(Some(message)) => Ok(message),
            Ok(None) => {
                self.mark_unreadable(id);
                self.cleaner.on_bad_read();
                Err(Trouble::Unreadable)
            }
            Err(error) => Err(Trouble::Stopped(format!(
                "the keeper cannot read its store at the moment: {error}"
            ))),
        }
    }

    /// `None` if the message is damaged.
    fn read_slot(&mut self, slot: Slot) -> io::Result<Option<Message>> {
        self.budget.spend_on_read(slot.bytes as usize);
        match self.journal.read(slot.address, slot.bytes as usize) {
            Ok(bytes) => Ok(Bytes::from(bytes).try_into().ok()),
            Err(error) if is_damage(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn mark_unreadable(&mut self, id: &SlotId) {
        if let Some(slot) = self.state.slot(id) {
            self.unreadable.slots.insert(id.clone(), slot);
            self.state.relocate(id, MISSING);
        }
    }

    /// Reads unreadable messages again, in turn, until one fails.
    pub(super) fn retry_unreadable(&mut self) {
        self.unreadable.pause_ticks = self.unreadable.pause_ticks.saturating_sub(1);
        if self.unreadable.pause_ticks > 0 {
            return;
        }
        let state = &self.state;
        self.unreadable
            .slots
            .retain(|id, slot| is_missing_in(state, id, *slot));
        let mut bytes = 0;
        while bytes < RETRY_BYTES
            && let Some((id, slot)) = self.unreadable.next_to_try()
        {
            if !matches!(self.read_slot(slot), Ok(Some(_))) {
                self.unreadable.tried = Some(id);
                self.unreadable.pause_ticks = RETRY_TICKS;
                return;
            }
            bytes += slot.bytes as usize;
            self.unreadable.slots.remove(&id);
            self.state.relocate(&id, slot.address);
        }
    }

    /// Writes another keeper's copy of a message that is missing here; returns false if there is no room for it.
    pub(crate) fn repair(&mut self, id: &SlotId, message: &Message) -> io::Result<bool> {
        let bytes = message.as_bytes();
        let slot = self.state.slot(id);
        let fits =
            slot.is_some_and(|slot| (slot.address, slot.bytes as usize) == (MISSING, bytes.len()));
        if fits {
            if !self.make_room_beside_a_cycle(bytes.len() as u64)? {
                // Another keeper has the message, so the unreadable copy makes way for it.
                if self.unreadable.slots.remove(id).is_some() {
                    self.cleaner.on_unpinned();
                }
                return Ok(false);
            }
            let address = self.journal.push(kind::COPY, &[], bytes);
            self.state.relocate(id, address);
            self.unreadable.slots.remove(id);
            self.cleaner.on_repaired(bytes.len() as u64);
        }
        Ok(true)
    }
}

fn is_missing_in(state: &State, id: &SlotId, former: Slot) -> bool {
    let missing = Slot {
        address: MISSING,
        ..former
    };
    state.slot(id) == Some(missing)
}
