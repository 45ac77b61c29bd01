//! Compatibility with *legacy* clients, workers and dispatchers: those of earlier releases.
//!
//! Releases up to 0.1.3 identify a worker by its node alone. So a [`WorkerId`] is encoded as its node, and a message lists the numbers of all its workers in a last field.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};

use crate::messages::{DispatchQuery, DispatchReply, QueueStatus, WorkerCounts, WorkerReport};
use crate::retry::FailedWorkers;
use crate::worker_id::WorkerId;

/// The numbers of the workers that a message names, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerNumbers(Vec<u16>);

/// Whether a message is about to be encoded, or was just decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The numbers go into the list.
    Out,
    /// The numbers are taken from the list.
    In,
}

impl WorkerNumbers {
    /// Moves the numbers between these workers and the list.
    pub fn carry<'a>(
        &mut self,
        direction: Direction,
        workers: impl Iterator<Item = &'a mut WorkerId>,
    ) {
        match direction {
            Direction::Out => self.0 = workers.map(|worker| worker.number).collect(),
            Direction::In => {
                for (worker, number) in workers.zip(std::mem::take(&mut self.0)) {
                    worker.number = number;
                }
            }
        }
    }
}

impl DispatchQuery {
    /// Moves the worker numbers to or from the last field. Call this before the query is encoded, and after it is decoded.
    pub fn carry_numbers(&mut self, direction: Direction) {
        match self {
            DispatchQuery::Demand(demand) => {
                let returned = demand
                    .returned
                    .iter_mut()
                    .chain(&mut demand.returned_by_suspects);
                let avoided = demand.avoids.iter_mut().flat_map(FailedWorkers::iter_mut);
                demand.numbers.carry(direction, returned.chain(avoided));
            }
            DispatchQuery::Locate(locate) => {
                locate.numbers.carry(direction, locate.avoids.iter_mut());
            }
            _ => {}
        }
    }
}

impl DispatchReply {
    /// Moves the worker numbers to or from the last field. Call this before the reply is encoded, and after it is decoded.
    pub fn carry_numbers(&mut self, direction: Direction) {
        if let DispatchReply::Grants(grants) = self {
            let granted = grants
                .workers
                .iter_mut()
                .chain(grants.for_suspects.iter_mut().flatten());
            grants
                .numbers
                .carry(direction, granted.chain(&mut grants.alternatives));
        }
    }
}

impl WorkerReport {
    /// The interval between jobs that follows from the rate limit. A legacy worker reports only the rate.
    pub(crate) fn interval_from_rate(&self) -> Option<Duration> {
        self.rate.map(|rate| Duration::from_secs(1) / rate.max(1))
    }
}

impl QueueStatus {
    /// The counts of each worker. A legacy dispatcher sends none, so they are taken from the workers' reports.
    pub(crate) fn counts_by_worker(&self) -> impl Iterator<Item = WorkerCounts> {
        let workers = self
            .workers
            .iter()
            .filter(|_| self.worker_counts.is_empty());
        let from_reports = workers.map(|worker| WorkerCounts {
            node: worker.node,
            incarnation: 0,
            done: worker.report.done,
            failed: worker.report.failed,
        });
        self.worker_counts.iter().copied().chain(from_reports)
    }
}

/// Reads a field that a legacy peer leaves out.
///
/// # Errors
/// None; serde requires this signature.
pub fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}
