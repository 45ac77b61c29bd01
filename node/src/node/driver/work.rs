//! Counts the program's work, so that its daemon can tell whether it is idle.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use rolecast_membership::{RoleName, WORKER_PREFIX};
use rolecast_protocol::{Delivery, Engine, InboxId, ReplyTo};
use tokio::sync::Notify;

/// Work of the program that the driver does not see.
#[derive(Default)]
pub(crate) struct OtherWork {
    /// How many batches in total order the program has taken.
    ordered: AtomicU64,
    /// How many jobs it has at this moment. A job whose client does not await the result is not an open request.
    pub(crate) jobs: AtomicUsize,
    /// Whether there was no work of any kind since the last sample. An idle node takes no samples.
    is_unchanged: AtomicBool,
    change: Notify,
}

impl OtherWork {
    pub(crate) fn on_ordered(&self) {
        self.ordered.fetch_add(1, Ordering::Relaxed);
        self.note_change();
    }

    pub(crate) fn note_change(&self) {
        if self.is_unchanged.swap(false, Ordering::AcqRel) {
            self.change.notify_one();
        }
    }

    /// Resolves when there has been work since the last sample. Cancel safe.
    pub(crate) async fn changed(&self) {
        while self.is_unchanged.load(Ordering::Acquire) {
            self.change.notified().await;
        }
    }
}

/// What a node reports to its daemon.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct WorkSample {
    /// The deliveries since the first sample.
    pub(crate) delivered: u64,
    /// The unanswered requests and jobs.
    pub(crate) open: usize,
}

/// Counts deliveries to the program's own roles, once the daemon has asked.
#[derive(Default)]
pub(super) struct WorkCount {
    is_wanted: bool,
    /// The inboxes of the program's roles and queues, without those that the library has for itself.
    inboxes: BTreeSet<InboxId>,
    delivered: u64,
    /// The requests and jobs that may be unanswered.
    open: Vec<ReplyTo>,
    prune_above: usize,
}

impl WorkCount {
    pub(super) fn on_registered(&mut self, inbox: InboxId, role: &RoleName) {
        let role = role.as_str();
        if !role.starts_with("rolecast:") || role.starts_with(WORKER_PREFIX) {
            self.inboxes.insert(inbox);
        }
    }

    pub(super) fn on_unregistered(&mut self, inbox: InboxId) {
        self.inboxes.remove(&inbox);
    }

    #[inline]
    pub(super) fn on_delivered(
        &mut self,
        engine: &Engine,
        other: &OtherWork,
        inbox: InboxId,
        delivery: &Delivery,
    ) {
        if !self.is_wanted || !self.inboxes.contains(&inbox) {
            return;
        }
        self.delivered += 1;
        other.note_change();
        if let Delivery::Call { from, .. } = delivery {
            self.open.push(*from);
            if self.open.len() > self.prune_above {
                self.prune(engine);
            }
        }
    }

    /// Samples the counts. The first call starts the counting.
    pub(super) fn sample(&mut self, engine: &Engine, other: &OtherWork) -> WorkSample {
        self.is_wanted = true;
        other.is_unchanged.swap(true, Ordering::AcqRel);
        self.prune(engine);
        let delivered = self.delivered + other.ordered.load(Ordering::Relaxed);
        let open = self.open.len().max(other.jobs.load(Ordering::Relaxed));
        WorkSample { delivered, open }
    }

    fn prune(&mut self, engine: &Engine) {
        self.open.retain(|to| engine.is_awaited(*to));
        self.prune_above = 2 * self.open.len() + PRUNE_ABOVE_MIN;
    }
}

const PRUNE_ABOVE_MIN: usize = 64;
