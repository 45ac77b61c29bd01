//! A watchdog that reports the input on which an engine loops for ever, which no panic would show.

use std::io::Write;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// Ends the process if an input takes too long.
pub(crate) struct Watch(Sender<Vec<u8>>);

impl Watch {
    #[expect(
        clippy::disallowed_methods,
        reason = "the engine has no threads, its test may"
    )]
    pub(crate) fn new() -> Self {
        let (begun, tried) = channel();
        std::thread::spawn(move || {
            let mut input = Vec::new();
            loop {
                match tried.recv_timeout(TOO_LONG) {
                    Ok(next) => input = next,
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => break,
                }
            }
            // The printing macros are not used, because a test captures their output until it ends.
            let what = format!("an engine does not come to an end: {input:?}\n");
            let _ = std::io::stderr().write_all(what.as_bytes());
            std::process::abort();
        });
        Watch(begun)
    }

    /// Restarts the watchdog for another input.
    pub(crate) fn begin(&self, input: &[u8]) {
        let _ = self.0.send(input.to_vec());
    }
}

/// An input takes a few milliseconds, on a slow machine too.
const TOO_LONG: Duration = Duration::from_secs(60);
