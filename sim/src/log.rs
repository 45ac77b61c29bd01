//! Log lines that show the virtual time and the place.

use std::cell::Cell;
use std::io::{self, Write};
use std::time::Duration;

use tokio::time::Instant;

thread_local! {
    /// When the run on this thread began, by the main runtime's clock.
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The place whose task runs on this thread.
    static PLACE: Cell<Option<usize>> = const { Cell::new(None) };
    /// Whether the run only repeats one that was logged.
    static IS_MUTED: Cell<bool> = const { Cell::new(false) };
}

/// A writer for a logger, which starts each line with the virtual time and the place whose task wrote it.
///
/// It writes to standard error as `eprint!` does, so `cargo test` shows the lines of failed tests.
/// It drops the lines of the runs with which [`check()`](crate::check()) examines a failure.
///
/// ```
/// tracing_subscriber::fmt().without_time().with_writer(rolecast_sim::log_writer).try_init().ok();
/// ```
#[must_use]
pub fn log_writer() -> impl Write + Send + 'static {
    Lines { is_in_line: false }
}

struct Lines {
    is_in_line: bool,
}

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !IS_MUTED.get() {
            for part in String::from_utf8_lossy(bytes).split_inclusive('\n') {
                let was_in_line = std::mem::replace(&mut self.is_in_line, !part.ends_with('\n'));
                let prefix = if was_in_line { String::new() } else { prefix() };
                eprint!("{prefix}{part}");
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Empty outside a run.
fn prefix() -> String {
    let Some(elapsed) = elapsed() else {
        return String::new();
    };
    let place = place().map(|place| format!("place {place}"));
    let place = place.unwrap_or_else(|| "test".to_owned());
    format!("{:9.3}s {place:<8} ", elapsed.as_secs_f64())
}

/// The virtual time of the run on this thread, to the microsecond.
pub(crate) fn elapsed() -> Option<Duration> {
    let micros = STARTED.get()?.elapsed().as_micros();
    Some(Duration::from_micros(micros as u64))
}

/// The place whose task runs on this thread.
pub(crate) fn place() -> Option<usize> {
    PLACE.get()
}

/// Runs a closure when it is dropped, also by a panic.
pub(crate) struct Restore<Undo: FnMut()>(Undo);

impl<Undo: FnMut()> Drop for Restore<Undo> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Virtual time counts from this moment, until the guard is dropped.
pub(crate) fn start_run() -> Restore<impl FnMut()> {
    STARTED.set(Some(Instant::now()));
    Restore(|| STARTED.set(None))
}

/// Lines belong to this place, until the guard is dropped.
pub(crate) fn enter(place: usize) -> Restore<impl FnMut()> {
    let before = PLACE.replace(Some(place));
    Restore(move || PLACE.set(before))
}

/// Lines are dropped, until the guard is dropped.
pub(crate) fn mute() -> Restore<impl FnMut()> {
    IS_MUTED.set(true);
    Restore(|| IS_MUTED.set(false))
}
