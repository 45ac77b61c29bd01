//! Copies what the commands of jobs write to their standard error to the worker's own, line by line.
//!
//! A thread does the writing, so that a standard error that is not read holds no job up. What it has no room for is dropped and counted.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::terminal::human;

/// How much may wait to be written.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// What a batch of lines costs beside its bytes.
const BATCH_BYTES: usize = 128;
/// A longer line is broken.
const LINE_BYTES_MAX: usize = 16 << 10;
/// The longest line that is the reason of a failure.
const REASON_BYTES_MAX: usize = 2 << 10;
const FLUSHED_WITHIN: Duration = Duration::from_secs(2);

/// The worker's standard error; cheap to clone.
#[derive(Clone)]
pub(crate) struct JobLog {
    entries: mpsc::Sender<Entry>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    waiting_bytes: AtomicUsize,
    dropped_bytes: AtomicU64,
}

enum Entry {
    Lines {
        job: u64,
        lines: Vec<u8>,
    },
    /// Its sender waits until all before it is written.
    Flush(oneshot::Sender<()>),
}

impl JobLog {
    pub(crate) fn start(is_json: bool) -> io::Result<Self> {
        let (entries, queue) = mpsc::channel();
        let counts = Arc::<Counts>::default();
        let shared = Arc::clone(&counts);
        std::thread::Builder::new().spawn(move || write_entries(&queue, &shared, is_json))?;
        Ok(JobLog { entries, counts })
    }

    /// The standard error of one job.
    pub(crate) fn of(&self, job: u64) -> JobErrors {
        JobErrors {
            log: self.clone(),
            job,
            partial: Vec::new(),
            last: Vec::new(),
        }
    }

    /// Waits briefly until all is written. Cancel safe.
    pub(crate) async fn flush(&self) {
        let (written, is_written) = oneshot::channel();
        if self.entries.send(Entry::Flush(written)).is_ok() {
            let _ = timeout(FLUSHED_WITHIN, is_written).await;
        }
    }

    fn send(&self, job: u64, lines: Vec<u8>) {
        let Counts {
            waiting_bytes,
            dropped_bytes,
        } = &*self.counts;
        if waiting_bytes.load(Ordering::Relaxed) > WAITING_BYTES_MAX {
            dropped_bytes.fetch_add(lines.len() as u64, Ordering::Relaxed);
            return;
        }
        waiting_bytes.fetch_add(lines.len() + BATCH_BYTES, Ordering::Relaxed);
        // The thread runs as long as there is a sender.
        let _ = self.entries.send(Entry::Lines { job, lines });
    }
}

/// Cuts one command's standard error into lines, and remembers the last one.
pub(crate) struct JobErrors {
    log: JobLog,
    job: u64,
    partial: Vec<u8>,
    last: Vec<u8>,
}

impl JobErrors {
    pub(crate) fn write(&mut self, bytes: &[u8]) {
        let end = bytes.iter().rposition(is_line_end);
        let (lines, rest) = bytes.split_at(end.map_or(0, |end| end + 1));
        self.partial.extend_from_slice(lines);
        if end.is_some() || self.partial.len() >= LINE_BYTES_MAX {
            self.pass_on();
        }
        self.partial.extend_from_slice(rest);
    }

    /// The last line that is not empty, if there is one.
    pub(crate) fn finish(mut self) -> Option<String> {
        self.pass_on();
        let last = String::from_utf8_lossy(&self.last).into_owned();
        Some(last).filter(|last| !last.is_empty())
    }

    fn pass_on(&mut self) {
        let lines = std::mem::take(&mut self.partial);
        let mut backwards = lines.rsplit(is_line_end).map(<[u8]>::trim_ascii);
        if let Some(last) = backwards.find(|line| !line.is_empty()) {
            self.last = last[..last.len().min(REASON_BYTES_MAX)].to_vec();
            self.log.send(self.job, lines);
        }
    }
}

/// Progress bars end their lines with a carriage return.
#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "slices pass their items by reference"
)]
fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

fn write_entries(queue: &mpsc::Receiver<Entry>, counts: &Counts, is_json: bool) {
    for entry in queue {
        let (job, lines) = match entry {
            Entry::Lines { job, lines } => (job, lines),
            Entry::Flush(written) => {
                drop(written);
                continue;
            }
        };
        let mut text = String::new();
        // Writing to a string cannot fail.
        for line in lines.split(is_line_end).filter(|line| !line.is_empty()) {
            let _ = if is_json {
                writeln!(
                    text,
                    r#"{{"event":"stderr","job":{job},"line":{}}}"#,
                    json!(String::from_utf8_lossy(line))
                )
            } else {
                writeln!(text, "job {job}: {}", human::payload(line))
            };
        }
        // Who closed the standard error does not want to know.
        let _ = io::stderr().write_all(text.as_bytes());
        let cost = lines.len() + BATCH_BYTES;
        let has_caught_up = counts.waiting_bytes.fetch_sub(cost, Ordering::Relaxed) == cost;
        if has_caught_up && let dropped @ 1.. = counts.dropped_bytes.swap(0, Ordering::Relaxed) {
            crate::terminal::output::Output::new(is_json).warn(format_args!(
                "{} bytes of the commands' standard error were dropped, because they came faster than they could be written",
                human::count(dropped)
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_written_is_bounded_and_the_last_line_is_kept() {
        let (entries, _unread) = mpsc::channel();
        let log = JobLog {
            entries,
            counts: Arc::default(),
        };
        let mut errors = log.of(1);
        for _ in 0..2 * WAITING_BYTES_MAX / LINE_BYTES_MAX {
            errors.partial.resize(LINE_BYTES_MAX, b'x');
            errors.write(b"x");
        }
        errors.write(b"\r50 %\rno spa");
        errors.write(b"ce left\r\n\n");
        assert!(
            log.counts.waiting_bytes.load(Ordering::Relaxed)
                < WAITING_BYTES_MAX + 2 * LINE_BYTES_MAX
        );
        assert_eq!(errors.finish().as_deref(), Some("no space left"));
    }
}
