//! The times that the leader adds to its replies, so that a ticket identifies its job, and its other annotations.

use rolecast_membership::RoleName;

use super::leading::Leader;
use crate::message;
use crate::query::{Annotation, Reply, Stored};
use crate::schedule::JobTicket;

impl Leader<'_> {
    pub(super) fn ticket(&self, queue: &RoleName, position: u64) -> JobTicket {
        JobTicket {
            queue: queue.clone(),
            position,
            stored_ms: self.store.state.stored_ms(queue, position),
        }
    }

    /// The reply to a batch that has been applied. `jobs` is the batch, and may be empty if that has no jobs.
    pub(super) fn reply_to_batch(
        &self,
        outcomes: Vec<Stored>,
        replaced: &[u64],
        jobs: &[u8],
    ) -> Reply {
        let times = self.times_of_jobs(outcomes.iter().flat_map(positions_in), jobs);
        Reply::Stored(outcomes, annotations(&times, replaced))
    }

    /// The reply to a batch for which there is no room, and that has duplicates of the messages at these positions.
    pub(super) fn reply_with_repeats(&self, originals: Vec<Option<u64>>, batch: &[u8]) -> Reply {
        let times = self.times_of_jobs(originals.iter().copied(), batch);
        Reply::FullWithRepeats(originals, annotations(&times, &[]))
    }

    fn times_of_jobs(
        &self,
        positions: impl Iterator<Item = Option<u64>>,
        batch: &[u8],
    ) -> Vec<Option<u64>> {
        let items = message::items(batch).zip(positions);
        let times = items.map(|(item, position)| {
            item.properties.job_options()?;
            self.store.state.stored_ms(&item.role, position?)
        });
        times.collect()
    }
}

/// Either list may be empty.
fn annotations(times: &[Option<u64>], replaced: &[u64]) -> Vec<Annotation> {
    let annotations = (0..times.len().max(replaced.len())).map(|index| Annotation {
        stored_ms: times.get(index).copied().flatten(),
        replaced: replaced.get(index).copied().unwrap_or(0),
    });
    if annotations.clone().all(|one| one == Annotation::default()) {
        return Vec::new();
    }
    annotations.collect()
}

/// The position of each message that an outcome stands for, or that of its original; `None` if it was refused.
pub(super) fn positions_in(outcome: &Stored) -> impl Iterator<Item = Option<u64>> + use<> {
    let (positions, single) = match outcome {
        Stored::At(positions) | Stored::Evicting(positions) => (positions.clone(), None),
        Stored::Duplicate(position) => (0..0, Some(Some(*position))),
        Stored::Refused(_) => (0..0, Some(None)),
    };
    positions.map(Some).chain(single)
}
