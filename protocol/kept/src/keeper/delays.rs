//! Tells when delayed messages become due, so that the leader's node can pass them to live listeners.
//!
//! A message counts as due once an entry with a later stamp is committed. The next leader continues from that stamp, so none is reported twice.
//! The leader watches chunks of positions, and needs no memory for each message.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::RoleName;

use super::Output;
use super::leading::Leader;
use super::tickets::positions_in;
use crate::message::{self, Properties};
use crate::query::Stored;
use crate::state::slots::CHUNK;

/// A role, and the number of a chunk of its positions.
type ChunkId = (RoleName, u64);

/// The chunks that have messages which are not due yet.
#[derive(Default)]
pub(super) struct Delays {
    chunks: BTreeMap<ChunkId, Watch>,
    by_time: BTreeSet<(u64, ChunkId)>,
}

#[derive(Clone, Copy)]
struct Watch {
    /// The messages that were due by this time have been reported.
    reported_ms: u64,
    next_ms: u64,
}

impl Delays {
    /// When the next message is due.
    pub(super) fn next_ms(&self) -> Option<u64> {
        self.by_time.first().map(|(next_ms, _)| *next_ms)
    }

    fn watch(&mut self, chunk: ChunkId, watch: Watch) {
        let own = self.chunks.entry(chunk.clone()).or_insert(watch);
        self.by_time.remove(&(own.next_ms, chunk.clone()));
        own.next_ms = own.next_ms.min(watch.next_ms);
        self.by_time.insert((own.next_ms, chunk));
    }

    fn take_due(&mut self, now_ms: u64) -> Option<(ChunkId, Watch)> {
        self.next_ms().filter(|next_ms| *next_ms <= now_ms)?;
        let (_, chunk) = self.by_time.pop_first()?;
        self.chunks.remove_entry(&chunk)
    }
}

/// Whether the leader, and not the sender, passes a message to the listeners.
pub(super) fn is_delayed_message(properties: &Properties<'_>) -> bool {
    properties.delay_ms > 0 && !properties.is_job()
}

impl Leader<'_> {
    /// Takes over the delayed messages of earlier leaders. The index does not tell those from jobs.
    pub(super) fn watch_stored_delays(&mut self) {
        let reported_ms = self.store.state.head.stamp.now_ms;
        let watch = Watch {
            reported_ms,
            next_ms: reported_ms,
        };
        for (name, role) in &self.store.state.roles {
            for number in role.messages.chunks_due_after(reported_ms) {
                self.state.delays.watch((name.clone(), number), watch);
            }
        }
    }

    /// Watches the delayed messages of a batch that has been applied.
    pub(super) fn watch_delays(&mut self, outcomes: &[Stored], batch: &[u8]) {
        let positions = outcomes.iter().flat_map(|outcome| {
            let is_new = !matches!(outcome, Stored::Duplicate(_));
            positions_in(outcome).map(move |position| position.filter(|_| is_new))
        });
        for (item, position) in message::items(batch).zip(positions) {
            if let Some(position) = position.filter(|_| is_delayed_message(&item.properties))
                && let Some(role) = self.store.state.roles.get(&item.role)
                && let Some(slot) = role.messages.get(position)
            {
                let watch = Watch {
                    reported_ms: slot.stored_ms,
                    next_ms: slot.due_ms,
                };
                let chunk = (item.role, position / CHUNK);
                self.state.delays.watch(chunk, watch);
            }
        }
    }

    /// Whether a message is due, and waits for an entry that records the time.
    pub(super) fn awaits_stamp_for_delay(&self) -> bool {
        let unrecorded = self.store.state.head.stamp.now_ms.saturating_add(1)..=self.now_ms();
        let next_ms = self.state.delays.next_ms();
        next_ms.is_some_and(|next_ms| unrecorded.contains(&next_ms))
    }

    /// Reports the messages that are due by the last committed entry, in the order of their times.
    pub(super) fn report_due(&mut self) {
        // An entry that is applied but not handled may have messages that are yet to be watched.
        if !self.state.applied.is_empty() {
            return;
        }
        let now_ms = self.store.state.head.stamp.now_ms;
        let allowance = self.store.budget.allowance();
        let mut due: BTreeMap<RoleName, Vec<(u64, u64)>> = BTreeMap::new();
        while !self.store.budget.has_spent(allowance)
            && let Some(((name, number), watch)) = self.state.delays.take_due(now_ms)
        {
            self.store.budget.spend(CHUNK_WORK);
            let Some(role) = self.store.state.roles.get(&name) else {
                continue;
            };
            let slots = role.messages.from(number * CHUNK);
            let slots = slots.take_while(|(position, _)| position / CHUNK == number);
            let mut next_ms = u64::MAX;
            for (position, slot) in slots {
                if slot.due_ms > now_ms {
                    next_ms = next_ms.min(slot.due_ms);
                } else if slot.due_ms > slot.stored_ms.max(watch.reported_ms) {
                    let own = due.entry(name.clone()).or_default();
                    own.push((slot.due_ms, position));
                }
            }
            if next_ms < u64::MAX {
                let reported_ms = now_ms;
                let watch = Watch {
                    reported_ms,
                    next_ms,
                };
                self.state.delays.watch((name, number), watch);
            }
        }
        for (name, mut messages) in due {
            messages.sort_unstable();
            let positions = messages.into_iter().map(|(_, position)| position);
            self.outputs
                .push_back(Output::Due(name, positions.collect()));
        }
    }
}

/// What looking through a chunk costs, in units of the turn's budget.
const CHUNK_WORK: usize = CHUNK as usize / 2;
