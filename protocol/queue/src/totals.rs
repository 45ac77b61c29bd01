//! Monotonic counts of a queue's ended jobs, as one observer sees them while workers come and go.

use std::collections::BTreeMap;

use rolecast_membership::NodeId;

use crate::messages::{QueueStatus, WorkerCounts};

/// How many workers are remembered beside those of the last status.
const FORMER_MAX: usize = 1_024;

/// The sums of the largest counts that each worker has had.
#[derive(Debug, Default)]
pub struct Totals {
    /// The jobs that were done.
    pub done: u64,
    /// The attempts that have failed.
    pub failed: u64,
    /// The counts of each incarnation, and the number of the last status that had it.
    seen: BTreeMap<(NodeId, u64), (WorkerCounts, u64)>,
    statuses: u64,
}

impl Totals {
    /// Adds what the workers have ended since they were last seen. A worker may be missing from some statuses, and a status may be stale.
    pub fn observe(&mut self, status: &QueueStatus) {
        self.statuses += 1;
        for counts in status.worker_counts.iter().copied() {
            let done = 0;
            let failed = 0;
            let unseen = (
                WorkerCounts {
                    done,
                    failed,
                    ..counts
                },
                0,
            );
            let entry = self.seen.entry((counts.node, counts.incarnation));
            let (known, seen_at) = entry.or_insert(unseen);
            *seen_at = self.statuses;
            raise(&mut self.done, &mut known.done, counts.done);
            raise(&mut self.failed, &mut known.failed, counts.failed);
        }
        let former = self.seen.values().map(|(_, seen_at)| *seen_at);
        let mut former: Vec<u64> = former.filter(|at| *at < self.statuses).collect();
        former.sort_unstable_by(|a, b| b.cmp(a));
        if let Some(too_old) = former.get(FORMER_MAX) {
            self.seen.retain(|_, (_, seen_at)| *seen_at > *too_old);
        }
    }
}

fn raise(total: &mut u64, known: &mut u64, count: u64) {
    *total = total.saturating_add(count.saturating_sub(*known));
    *known = count.max(*known);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_count_each_job_once_while_workers_come_and_go() {
        let mut totals = Totals::default();
        for (worker_counts, done) in [
            (&[(1, 1, 5), (2, 1, 7)][..], 12),
            (&[(2, 1, 6)], 12),
            (&[], 12),
            (&[(1, 1, 6), (2, 1, 7)], 13),
            (&[(1, 2, 2)], 15),
        ] {
            let worker_counts =
                worker_counts
                    .iter()
                    .map(|&(node, incarnation, done)| WorkerCounts {
                        node: NodeId::from_bytes([node; 32]),
                        incarnation,
                        done,
                        failed: 0,
                    });
            totals.observe(&QueueStatus {
                worker_counts: worker_counts.collect(),
                ..QueueStatus::default()
            });
            assert_eq!(totals.done, done);
        }
    }
}
