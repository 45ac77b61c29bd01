//! How the queues share the limit on the jobs that workers hold.
//!
//! A queue gets a further job only while it has fewer than are free. So a queue alone gets half of the limit, and each leaves room for one that comes later.
//! Switches share their buffers in this way (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998).

use std::collections::BTreeMap;
use std::sync::Arc;

use rolecast::RoleName;
use rolecast::internal::Mutex;

/// The limit on jobs that the workers of one queue hold.
pub(super) const QUEUE_JOBS_MAX: usize = 4_096;

#[derive(Clone, Default)]
pub(super) struct Shares(Arc<Mutex<Counts>>);

#[derive(Default)]
struct Counts {
    all: usize,
    /// No count is zero.
    by_queue: BTreeMap<RoleName, usize>,
}

/// Counts one job until it is dropped.
pub(super) struct Share {
    shares: Shares,
    queue: RoleName,
}

impl Shares {
    /// How many further jobs the workers of a queue may take.
    pub(super) fn room_for(&self, queue: &RoleName) -> usize {
        let counts = self.0.lock();
        let free = (2 * QUEUE_JOBS_MAX).saturating_sub(counts.all);
        let own = counts.by_queue.get(queue).copied().unwrap_or(0);
        free.saturating_sub(own).div_ceil(2)
    }

    pub(super) fn add(&self, queue: &RoleName) -> Share {
        let mut counts = self.0.lock();
        counts.all += 1;
        *counts.by_queue.entry(queue.clone()).or_default() += 1;
        Share {
            shares: self.clone(),
            queue: queue.clone(),
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut counts = self.shares.0.lock();
        counts.all -= 1;
        let own = counts.by_queue.get_mut(&self.queue);
        let own = own.expect("a queue has a count while one of its jobs is held");
        *own -= 1;
        if *own == 0 {
            counts.by_queue.remove(&self.queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_takes_all_it_can_leaves_room_for_the_next() {
        let shares = Shares::default();
        let fill = |name: &str| {
            let queue = name.parse().unwrap();
            let take = || (shares.room_for(&queue) > 0).then(|| shares.add(&queue));
            Vec::from_iter(std::iter::from_fn(take))
        };
        for _ in 0..2 {
            let held = ["bulk", "video", "mail"].map(fill);
            assert_eq!(held.each_ref().map(Vec::len), [4_096, 2_048, 1_024]);
            drop(held);
            assert!(shares.0.lock().by_queue.is_empty());
        }
    }
}
