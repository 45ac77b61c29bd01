//! The log, on the standard error.

use std::cell::Cell;
use std::io::{self, IsTerminal as _, Write};

use tracing_subscriber::EnvFilter;

use crate::terminal::output::Output;
use crate::terminal::spool::STDERR;

/// Starts to log: warnings, and more for every `-v`; [`LOG_VARIABLE`] says it in detail.
///
/// The lines of the target `muted` are left out unless that variable asks for them.
pub(crate) fn init(verbose: u8, muted: Option<&str>) {
    let said = std::env::var(LOG_VARIABLE).unwrap_or_default();
    let said = Some(said).filter(|said| !said.trim().is_empty());
    let said = said.and_then(|said| match EnvFilter::try_new(&said) {
        Ok(filter) => Some(filter),
        Err(error) => {
            // Plain text like the log itself, whatever the form of the results.
            Output::new(false).warn(format_args!(
                "{LOG_VARIABLE} is ignored, since {said:?} is no filter such as warn,rolecast=debug: {error}"
            ));
            None
        }
    });
    let filter = said.unwrap_or_else(|| match muted {
        Some(target) => EnvFilter::new(format!("{},{target}=off", filter(verbose))),
        None => EnvFilter::new(filter(verbose)),
    });
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| LogWriter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(verbose > 1)
        // The subscriber would report errors on the same standard error, and panic if that is closed.
        .log_internal_errors(false)
        .init();
}

/// Runs `work` without logging what it does on this thread, for checks that are repeated.
pub(crate) fn silently<T>(work: impl FnOnce() -> T) -> T {
    let was_silent = IS_SILENT.replace(true);
    let result = work();
    IS_SILENT.set(was_silent);
    result
}

thread_local! {
    static IS_SILENT: Cell<bool> = const { Cell::new(false) };
}

/// Takes one line with each write, and never blocks: the threads of a node log too.
struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !IS_SILENT.get() {
            STDERR.push(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What so many `-v` let through.
pub(crate) fn filter(verbose: u8) -> &'static str {
    match verbose {
        // That a seat is taken, or that electors were told different numbers, is said by `rolecast node` itself.
        0 => "warn,rolecast::electors::seat=error,rolecast::electors::voting=error",
        1 => "info,quinn=warn,rustls=warn",
        2 => "debug,quinn=info,rustls=info",
        _ => "trace",
    }
}

/// The environment variable with a filter such as `warn,rolecast=debug`.
pub(crate) const LOG_VARIABLE: &str = "ROLECAST_LOG";
