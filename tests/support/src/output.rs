//! The lines that a process writes to one of its outputs.

use std::fmt;
use std::io::{BufRead as _, BufReader, Read};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::waiting::PATIENCE;

/// An output that a thread reads to its end. A wait that fails returns the reason.
pub(crate) struct Output {
    shared: Arc<Shared>,
    /// How many lines `find_next` has passed.
    cursor: AtomicUsize,
}

#[derive(Default)]
struct Shared {
    written: Mutex<Written>,
    changed: Condvar,
}

#[derive(Default)]
struct Written {
    /// Each with its line ending.
    lines: Vec<String>,
    has_invalid_utf8: bool,
    has_ended: bool,
}

impl Output {
    pub(crate) fn read(source: impl Read + Send + 'static) -> Self {
        let shared = Arc::new(Shared::default());
        let writer = Arc::clone(&shared);
        thread::spawn(move || writer.fill(BufReader::new(source)));
        Output {
            shared,
            cursor: AtomicUsize::new(0),
        }
    }

    /// Waits until `find` finds something in all lines so far.
    pub(crate) fn wait<T>(
        &self,
        mut find: impl FnMut(&[String]) -> Option<T>,
    ) -> Result<T, &'static str> {
        self.shared.wait(PATIENCE, |written| find(&written.lines))
    }

    /// Waits until `find` finds something in a line from index `first` on, and returns that with the next index.
    pub(crate) fn find_from<T>(
        &self,
        first: usize,
        mut find: impl FnMut(&str) -> Option<T>,
    ) -> Result<(usize, T), &'static str> {
        let mut next = first;
        self.wait(|lines| {
            while let Some(line) = lines.get(next) {
                next += 1;
                if let Some(found) = find(without_ending(line)) {
                    return Some((next, found));
                }
            }
            None
        })
    }

    /// As `find_from`, from where the previous call stopped.
    pub(crate) fn find_next<T>(
        &self,
        find: impl FnMut(&str) -> Option<T>,
    ) -> Result<T, &'static str> {
        let (next, found) = self.find_from(self.cursor.load(Ordering::Relaxed), find)?;
        self.cursor.store(next, Ordering::Relaxed);
        Ok(found)
    }

    /// The lines that follow the first `seen`, as soon as there is one; none if that takes too long.
    pub(crate) fn lines_after(&self, seen: usize, at_most: Duration) -> Vec<String> {
        let more = self.shared.wait(at_most, |written| {
            let more = written.lines.get(seen..).filter(|more| !more.is_empty())?;
            let more = more.iter().map(|line| without_ending(line).to_owned());
            Some(more.collect())
        });
        more.unwrap_or_default()
    }

    pub(crate) fn wait_for_end(&self) -> Result<(), &'static str> {
        self.shared
            .wait(PATIENCE, |written| written.has_ended.then_some(()))
    }

    /// Waits for the end, and returns the whole output as it was written.
    pub(crate) fn text(&self) -> Result<String, &'static str> {
        self.wait_for_end()?;
        let written = self.shared.lock();
        if written.has_invalid_utf8 {
            return Err("it is not UTF-8");
        }
        Ok(written.lines.concat())
    }
}

impl fmt::Debug for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let written = self.shared.lock();
        let skipped = written.lines.len().saturating_sub(SHOWN_LINES_MAX);
        writeln!(f, "({skipped} lines, and then):")?;
        for line in &written.lines[skipped..] {
            writeln!(f, "  {:.SHOWN_CHARS_MAX$}", without_ending(line))?;
        }
        Ok(())
    }
}

impl Shared {
    fn fill(&self, mut source: BufReader<impl Read>) {
        let mut line = Vec::new();
        while source.read_until(b'\n', &mut line).is_ok_and(|len| len > 0) {
            let text = String::from_utf8_lossy(&line).into_owned();
            let mut written = self.lock();
            written.has_invalid_utf8 |= text.as_bytes() != line;
            written.lines.push(text);
            drop(written);
            line.clear();
            // A waiter may scan all lines, so it is woken once for lines that arrive together.
            if !source.buffer().contains(&b'\n') {
                self.changed.notify_all();
            }
        }
        self.lock().has_ended = true;
        self.changed.notify_all();
    }

    fn wait<T>(
        &self,
        at_most: Duration,
        mut find: impl FnMut(&Written) -> Option<T>,
    ) -> Result<T, &'static str> {
        let deadline = Instant::now() + at_most;
        let mut written = self.lock();
        loop {
            if let Some(found) = find(&written) {
                return Ok(found);
            }
            if written.has_ended {
                return Err("the output ended without it");
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err("it did not come in time");
            }
            let waited = self.changed.wait_timeout(written, left);
            written = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Written> {
        self.written.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn without_ending(line: &str) -> &str {
    line.lines().next().unwrap_or_default()
}

/// How many of the last lines a failed test shows.
const SHOWN_LINES_MAX: usize = 40;
/// How much of each of them it shows.
const SHOWN_CHARS_MAX: usize = 2_000;
