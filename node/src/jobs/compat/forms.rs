//! Falling back to an older encoding of a job. A worker drops a request that its release does not know, so the client tries the next older form.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast_membership::NodeId;
use tokio::time::Instant;

use crate::jobs::attempt::{Attempt, Holder};

/// How long a client assumes that a worker runs an earlier release. This is short, because the worker may be upgraded.
const LEGACY_FOR: Duration = Duration::from_secs(1);

/// How a job is encoded, from the latest form to the oldest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// With its [`Marks`](crate::jobs::packet::Marks).
    Marked,
    /// Without marks, because the job has none or the worker does not know them.
    Unmarked,
    /// As an ordinary job, even if it is kept or detached.
    Plain,
}

/// The workers that have recently dropped a marked job, and when they did.
#[derive(Debug, Default)]
pub(crate) struct LegacyWorkers(Mutex<BTreeMap<NodeId, Instant>>);

impl Attempt<'_> {
    /// The form to try first.
    pub(crate) fn first_form(&self) -> Form {
        let worker = self.slot.worker.node;
        let has_marks =
            self.restriction.is_suspect || matches!(self.holder, Holder::Keepers { .. });
        if has_marks && (self.is_leased() || !self.backlog.legacy_workers.contains(worker)) {
            Form::Marked
        } else {
            Form::Unmarked
        }
    }

    /// Notes that the worker has dropped the job in this form, and returns an older form if there is one.
    pub(crate) fn fall_back(&self, dropped: Form) -> Option<Form> {
        let worker = self.slot.worker.node;
        match (dropped, &self.holder) {
            (Form::Marked, _) => {
                self.backlog.legacy_workers.insert(worker);
                Some(Form::Unmarked)
            }
            (Form::Unmarked, Holder::Keepers { .. }) => Some(Form::Plain),
            (Form::Unmarked, Holder::Worker(_)) => {
                tracing::warn!(%worker, "the worker is too old to retry a job that its client does not wait for");
                Some(Form::Plain)
            }
            _ => None,
        }
    }
}

impl LegacyWorkers {
    fn contains(&self, worker: NodeId) -> bool {
        let workers = self.lock();
        workers
            .get(&worker)
            .is_some_and(|at| at.elapsed() < LEGACY_FOR)
    }

    fn insert(&self, worker: NodeId) {
        let mut workers = self.lock();
        workers.retain(|_, at| at.elapsed() < LEGACY_FOR);
        workers.insert(worker, Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        // The map is well-formed at every point.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
