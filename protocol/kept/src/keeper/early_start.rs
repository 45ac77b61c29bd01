//! A job for a waiting worker begins with the sync that stores it.
//!
//! The leader predicts the job's position, and proposes its attempt in the entry after the job's own.
//! If the job is not stored after all, that entry finds no message and has no effect.

use std::io;

use bytes::Bytes;

use super::leading::{Leader, Proposal};
use super::scheduler::Fetched;
use super::workers::Grant;
use crate::command::{ConsumerId, DEFAULT_CONSUMER};
use crate::message::{self, Message};
use crate::state::Hold;
use crate::state::attempts::Key;

/// A job that the scheduler would select as soon as it is stored.
pub(super) struct ReadyJob {
    consumer: ConsumerId,
    key: Key,
    grant: Grant,
    fetched: Fetched,
}

impl Leader<'_> {
    /// The job of a batch that is about to be proposed, if it is the only one and nothing can delay it.
    pub(super) fn ready_job(&self, batch: &Bytes) -> Option<ReadyJob> {
        let mut items = message::items(batch);
        let item = items.next().filter(|_| items.next().is_none())?;
        let properties = item.properties;
        let is_plain = properties.job_options()?.priority == 0
            && properties.delay_ms == 0
            && properties.group().is_none();
        let id = ConsumerId {
            role: item.role,
            name: DEFAULT_CONSUMER.to_owned(),
        };
        let state = &self.store.state;
        let (role, consumer) = state.consumer(&id)?;
        let scheduler = self.state.schedulers.get(&id)?;
        let position = role.next_position;
        // Any other entry might take the position, or change what the consumer gets.
        let is_about_attempts =
            |proposal: &Proposal| matches!(proposal, Proposal::Begin(..) | Proposal::Settle(..));
        let is_ready = is_plain
            && state.era.hold == Hold::Over
            && consumer.filter.is_empty()
            && consumer.settings.is_in_order != Some(true)
            && !consumer.is_paused()
            && !self.state.is_removed
            && !self.state.changed.contains(&id.role)
            && self.state.proposals.values().all(is_about_attempts);
        let key = consumer.attempts.numbering.key.filter(|_| is_ready)?;
        let grant = scheduler.grant_for_new_job(position, self.now_ms(), self.store.memory_room)?;
        let message = Message::try_from(batch.slice_ref(item.bytes)).ok()?;
        Some(ReadyJob {
            consumer: id,
            key,
            grant,
            fetched: Fetched {
                position,
                message,
                query: grant.query,
            },
        })
    }

    /// Proposes the attempt of a job whose own entry has just been proposed.
    pub(super) fn begin_with_storing(&mut self, job: ReadyJob) -> io::Result<()> {
        let ReadyJob {
            consumer,
            key,
            grant,
            fetched,
        } = job;
        self.with_scheduler(&consumer, |leader, turn, scheduler| {
            scheduler.admit(turn, &leader.store.state, &fetched, grant);
            leader.propose_begin(turn, scheduler, key, vec![fetched])
        })
        .transpose()?;
        Ok(())
    }
}
