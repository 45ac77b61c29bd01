//! The log, on the standard error.

use std::io::{self, IsTerminal as _, Write};
use std::sync::mpsc;
use std::time::Duration;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

use crate::terminal::output::Output;

/// How one command logs.
#[derive(Clone, Copy)]
pub(crate) struct Options {
    /// A target whose lines are left out unless [`LOG_VARIABLE`] asks for them.
    pub(crate) muted: Option<&'static str>,
    /// Whether the user's program writes to the same pipe. The command must not be held up when that program fills it.
    pub(crate) shares_stderr: bool,
}

/// Starts to log: warnings, and more for every `-v`; [`LOG_VARIABLE`] says it in detail.
pub(crate) fn init(verbose: u8, options: Options) {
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
    let filter = said.unwrap_or_else(|| match options.muted {
        Some(target) => EnvFilter::new(format!("{},{target}=off", filter(verbose))),
        None => EnvFilter::new(filter(verbose)),
    });
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(if options.shares_stderr {
            Detached::start()
        } else {
            BoxMakeWriter::new(io::stderr)
        })
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(verbose > 1)
        // The subscriber would report errors on the same standard error, and panic if that is closed.
        .log_internal_errors(false)
        .init();
}

/// Hands lines to a thread that writes them, and drops those for which it has no room.
#[derive(Clone)]
struct Detached(mpsc::SyncSender<(Vec<u8>, mpsc::Sender<()>)>);

impl Detached {
    const LINES_MAX: usize = 1_024;
    /// A line is awaited for this long, so that it is not lost if the process ends right after it.
    const WRITTEN_WITHIN: Duration = Duration::from_millis(5);

    fn start() -> BoxMakeWriter {
        let (lines, queue) = mpsc::sync_channel::<(Vec<u8>, _)>(Detached::LINES_MAX);
        // Without a thread, and without a standard error, there is no log.
        let _ = std::thread::Builder::new().spawn(move || {
            for (line, _awaited) in queue {
                let _ = io::stderr().write_all(&line);
            }
        });
        BoxMakeWriter::new(move || Detached(lines.clone()))
    }
}

impl Write for Detached {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let (awaited, written) = mpsc::channel();
        if self.0.try_send((line.to_vec(), awaited)).is_ok() {
            let _ = written.recv_timeout(Detached::WRITTEN_WITHIN);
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
