//! The histograms of how long jobs wait and run.
//!
//! The wait of a job in memory is recorded at its submitter, and that of a kept job at its worker, from the leader's count. So none depends on two clocks.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{Histogram, Label, describe_histogram, histogram};
use rolecast_membership::{NodeId, RoleName};

static LABELS_QUEUES: AtomicBool = AtomicBool::new(false);

/// Gives the histograms of jobs the label `queue`, in this process.
///
/// A program may use any number of queues over time, so its recorder has to limit these series and drop the unused ones.
pub fn label_jobs_by_queue() {
    LABELS_QUEUES.store(true, Ordering::Relaxed);
}

/// One histogram of one queue. Its series are registered when they are first needed.
#[derive(Debug)]
pub(super) struct Timing {
    name: &'static str,
    help: &'static str,
    node: NodeId,
    queue: RoleName,
    in_memory: OnceLock<Histogram>,
    kept: OnceLock<Histogram>,
}

// Workers were released as unwind safe, and a panic can cost a histogram no more than one sample.
impl UnwindSafe for Timing {}
impl RefUnwindSafe for Timing {}

/// The wait of a job that is being sent to a worker. It is recorded when this is dropped, unless the worker has returned the job.
pub(super) struct Wait<'a> {
    pub(super) timing: &'a Timing,
    pub(super) time: Option<Duration>,
}

impl Timing {
    pub(super) fn of_waits(node: NodeId, queue: &RoleName) -> Self {
        let help = "How long jobs have waited for their first attempt, from when they were due.";
        Timing::new("rolecast_job_wait_seconds", help, node, queue)
    }

    pub(super) fn of_runs(node: NodeId, queue: &RoleName) -> Self {
        let help = "How long this node's workers have taken for attempts, successful or not.";
        Timing::new("rolecast_job_run_seconds", help, node, queue)
    }

    fn new(name: &'static str, help: &'static str, node: NodeId, queue: &RoleName) -> Self {
        Timing {
            name,
            help,
            node,
            queue: queue.clone(),
            in_memory: OnceLock::new(),
            kept: OnceLock::new(),
        }
    }

    pub(super) fn record(&self, is_kept: bool, time: Duration) {
        let series = if is_kept { &self.kept } else { &self.in_memory };
        series.get_or_init(|| self.register(is_kept)).record(time);
    }

    fn register(&self, is_kept: bool) -> Histogram {
        let mut labels = vec![Label::new("node", self.node.to_string())];
        if LABELS_QUEUES.load(Ordering::Relaxed) {
            labels.push(Label::new("queue", self.queue.to_string()));
        }
        labels.push(Label::new("kept", is_kept.to_string()));
        describe_histogram!(self.name, self.help);
        histogram!(self.name, labels)
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if let Some(time) = self.time {
            self.timing.record(false, time);
        }
    }
}
