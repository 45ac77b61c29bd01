//! The times that the leader adds to its replies, so that a ticket identifies its job, and its other annotations.

use rolecast_membership::RoleName;

use super::Keeper;
use super::leading::Leader;
use crate::compat::Capability;
use crate::message;
use crate::query::{Annotation, Reply, Stored};
use crate::schedule::{ScheduleReply, ScheduleStatus};

impl Keeper {
    /// Reports whether the mesh has nodes of release 0.1.4 or earlier. They refuse a ticket with a time, so none is issued meanwhile.
    pub fn set_earlier_nodes(&mut self, has_earlier_nodes: bool) {
        self.has_earlier_nodes = has_earlier_nodes;
    }
}

impl Leader<'_> {
    /// The time for the ticket of the job at a position; `None` if the ticket has only the position.
    pub(super) fn ticket_time(&self, role: &RoleName, position: u64) -> Option<u64> {
        let state = &self.store.state;
        let is_issued = state.format.has(Capability::Records) && !self.has_earlier_nodes;
        is_issued.then(|| state.stored_ms(role, position))?
    }

    /// Adds the times for the jobs of a batch to the reply to that batch.
    pub(super) fn with_times_of_jobs(&self, reply: Reply, batch: &[u8]) -> Reply {
        let times = self.times_of_jobs(&reply, batch);
        annotate(reply, &times, &[])
    }

    /// The reply to a batch that has just been applied. `jobs` is the batch, or is empty if that has no jobs.
    pub(super) fn reply_to_batch(
        &self,
        outcomes: Vec<Stored>,
        replaced: &[u64],
        jobs: &[u8],
    ) -> Reply {
        let reply = Reply::Stored(outcomes);
        let times = self.times_of_jobs(&reply, jobs);
        annotate(reply, &times, replaced)
    }

    fn times_of_jobs(&self, reply: &Reply, batch: &[u8]) -> Vec<Option<u64>> {
        let positions = match reply {
            _ if batch.is_empty() => return Vec::new(),
            Reply::Stored(outcomes) => Vec::from_iter(outcomes.iter().flat_map(positions_in)),
            Reply::FullWithRepeats(known) => known.clone(),
            _ => return Vec::new(),
        };
        let times = message::items(batch)
            .zip(positions)
            .map(|(item, position)| {
                item.properties.job_options()?;
                self.ticket_time(&item.role, position?)
            });
        times.collect()
    }

    /// Adds the times for the jobs that a reply about schedules names.
    pub(super) fn with_times_of_runs(&self, reply: Reply) -> Reply {
        use ScheduleReply::{Changed, Moved, Submitted, Unchanged, Unfinished};
        let of_last_run = |status: &ScheduleStatus| {
            let (run, _) = status.last.as_ref()?;
            self.ticket_time(&run.queue, run.position)
        };
        let times = match &reply {
            Reply::Schedules(all, _) => all.iter().map(of_last_run).collect(),
            Reply::Schedule(Changed(status) | Moved(status, _) | Unchanged(status)) => {
                vec![of_last_run(status)]
            }
            Reply::Schedule(Submitted(queue, position) | Unfinished(queue, position)) => {
                vec![self.ticket_time(queue, *position)]
            }
            _ => Vec::new(),
        };
        annotate(reply, &times, &[])
    }
}

/// Either list may be empty.
fn annotate(reply: Reply, times: &[Option<u64>], replaced: &[u64]) -> Reply {
    let annotations = (0..times.len().max(replaced.len())).map(|index| Annotation {
        stored_ms: times.get(index).copied().flatten(),
        replaced: replaced.get(index).copied().unwrap_or(0),
    });
    if annotations.clone().all(|one| one == Annotation::default()) {
        return reply;
    }
    Reply::Annotated(Box::new(reply), annotations.collect())
}

/// The position of each message that an outcome stands for, or that of its original; `None` if it was refused.
fn positions_in(outcome: &Stored) -> impl Iterator<Item = Option<u64>> + use<> {
    let (positions, single) = match outcome {
        Stored::At(positions) | Stored::Evicting(positions) => (positions.clone(), None),
        Stored::Duplicate(position) => (0..0, Some(Some(*position))),
        Stored::Refused(_) => (0..0, Some(None)),
    };
    positions.map(Some).chain(single)
}
