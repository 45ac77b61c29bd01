//! Queues in front of the standard output and the standard error, so that a reader that stalls holds up no thread but the queue's own.
//!
//! The log of every command goes through them, and so does all that a node prints.
//! Lines beyond a bound are dropped, counted in a metric, and reported in the log when the reader is back.

use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use metrics::{Counter, counter, describe_counter};
use rolecast::NodeId;
use tokio::sync::Notify;

pub(crate) static STDOUT: Spool = Spool::new("stdout", |text| {
    let mut stdout = anstream::stdout().lock();
    stdout.write_all(text).and_then(|()| stdout.flush())
});
pub(crate) static STDERR: Spool =
    Spool::new("stderr", |text| anstream::stderr().lock().write_all(text));

/// The queue of one stream.
pub(crate) struct Spool {
    name: &'static str,
    write: fn(&[u8]) -> io::Result<()>,
    state: Mutex<State>,
    /// Signals that text was queued or written.
    changed: Condvar,
    progressed: Notify,
}

struct State {
    queue: VecDeque<Vec<u8>>,
    /// The bytes that were ever queued, and those of them that the thread is done with.
    queued_bytes: u64,
    done_bytes: u64,
    has_thread: bool,
    /// Why the last write has failed.
    error: Option<io::ErrorKind>,
    dropped_lines: u64,
    /// How many of those the log has reported.
    reported_lines: u64,
    metric: Option<Counter>,
}

/// Shows the dropped lines among the metrics of this node.
pub(crate) fn export_metrics(node: NodeId) {
    const METRIC: &str = "rolecast_output_lines_dropped_total";
    describe_counter!(
        METRIC,
        "Output lines that the node dropped because it could not write to stdout or stderr."
    );
    for spool in [&STDOUT, &STDERR] {
        let metric = counter!(METRIC, "node" => node.to_string(), "stream" => spool.name);
        let mut state = spool.state();
        metric.absolute(state.dropped_lines);
        state.metric = Some(metric);
    }
}

/// Gives the readers a moment to take what is queued, before the process ends.
pub(crate) fn finish() {
    STDOUT.flush(FINISHED_WITHIN);
    STDERR.flush(FINISHED_WITHIN);
}

impl Spool {
    const fn new(name: &'static str, write: fn(&[u8]) -> io::Result<()>) -> Self {
        let state = State {
            queue: VecDeque::new(),
            queued_bytes: 0,
            done_bytes: 0,
            has_thread: false,
            error: None,
            dropped_lines: 0,
            reported_lines: 0,
            metric: None,
        };
        Spool {
            name,
            write,
            state: Mutex::new(state),
            changed: Condvar::new(),
            progressed: Notify::const_new(),
        }
    }

    /// Queues whole lines, or drops them if too much is waiting. It never blocks.
    pub(crate) fn push(&'static self, text: &[u8]) {
        self.push_within(text, WAITING_BYTES_MAX);
    }

    /// Queues whole lines however much is waiting, for a caller that waits until they are [written](Self::written).
    pub(crate) fn push_paced(&'static self, text: &[u8]) {
        self.push_within(text, u64::MAX);
    }

    fn push_within(&'static self, text: &[u8], waiting_bytes_max: u64) {
        let mut state = self.state();
        if !state.has_thread {
            let thread = thread::Builder::new().name(format!("rolecast-{}", self.name));
            state.has_thread = thread.spawn(|| self.run()).is_ok();
        }
        if !state.has_thread || state.queued_bytes - state.done_bytes >= waiting_bytes_max {
            return state.count_dropped(text);
        }
        state.queued_bytes += text.len() as u64;
        state.queue.push_back(text.to_vec());
        self.changed.notify_all();
    }

    /// Why the last write has failed, if it has.
    pub(crate) fn error(&self) -> Option<io::Error> {
        self.state().error.map(io::Error::from)
    }

    /// Resolves when all that is queued at this moment is written. Cancel safe.
    pub(crate) async fn written(&self) {
        let end = self.state().queued_bytes;
        loop {
            // Created before the check, so that a write in between is not missed.
            let progressed = self.progressed.notified();
            if self.state().done_bytes >= end {
                return;
            }
            progressed.await;
        }
    }

    /// Blocks until all that is queued at this moment is written, or for this long.
    pub(crate) fn flush(&self, within: Duration) {
        let state = self.state();
        let end = state.queued_bytes;
        drop((self.changed).wait_timeout_while(state, within, |state| state.done_bytes < end));
    }

    fn run(&self) {
        loop {
            let waited = self
                .changed
                .wait_while(self.state(), |state| state.queue.is_empty());
            let text = waited
                .unwrap_or_else(PoisonError::into_inner)
                .queue
                .pop_front();
            let text = text.expect("only this thread takes from the queue");
            // The lock is not held here, because this write blocks for as long as the reader stalls.
            let written = (self.write)(&text);
            // The report is a line of the log too. On a broken stream it would be dropped and reported for ever.
            if written.is_ok() {
                self.report_drops();
            }
            let mut state = self.state();
            state.error = written.err().map(|error| error.kind());
            if state.error.is_some() {
                state.count_dropped(&text);
            }
            // Text that has failed counts as done too, or its waiters would hang.
            state.done_bytes += text.len() as u64;
            self.changed.notify_all();
            self.progressed.notify_waiters();
        }
    }

    /// Logs the dropped lines once the reader has caught up.
    fn report_drops(&self) {
        let mut state = self.state();
        let lines = state.dropped_lines - state.reported_lines;
        if lines > 0 && state.queue.is_empty() {
            state.reported_lines = state.dropped_lines;
            // The log needs the lock.
            drop(state);
            let stream = self.name;
            tracing::warn!(
                lines,
                "lines were dropped, because {stream} did not take them: check what reads it"
            );
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // The state is well-formed at every point.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn count_dropped(&mut self, text: &[u8]) {
        let lines = text.iter().filter(|&&byte| byte == b'\n').count() as u64;
        self.dropped_lines += lines;
        if let Some(metric) = &self.metric {
            metric.increment(lines);
        }
    }
}

/// Some 20,000 lines. One text may be longer.
const WAITING_BYTES_MAX: u64 = 4 << 20;
const FINISHED_WITHIN: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn every_line_is_written_or_counted_and_the_queue_has_room_again() {
        static READER: Mutex<()> = Mutex::new(());
        static READ: AtomicU64 = AtomicU64::new(0);
        static SPOOL: Spool = Spool::new("test", |_| {
            drop(READER.lock());
            READ.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
        let line = ".".repeat(1_023) + "\n";
        let fitting = WAITING_BYTES_MAX / 1_024;
        for round in 1..=2 {
            let stalled = READER.lock().unwrap();
            for _ in 0..fitting + 7 {
                SPOOL.push(line.as_bytes());
            }
            drop(stalled);
            SPOOL.flush(Duration::MAX);
            assert_eq!(READ.load(Ordering::Relaxed), round * fitting);
            assert_eq!(SPOOL.state().reported_lines, round * 7);
        }
    }
}
