//! The log, on the standard error.

use std::io::IsTerminal as _;

use tracing_subscriber::EnvFilter;

use crate::output::Output;

/// Starts to log: warnings, and more for every `-v`; [`LOG_VARIABLE`] says it in detail.
pub(crate) fn init(verbose: u8) {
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
    let filter = said.unwrap_or_else(|| EnvFilter::new(filter(verbose)));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(verbose > 1)
        // The subscriber would report errors on the same standard error, and panic if that is closed.
        .log_internal_errors(false)
        .init();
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
