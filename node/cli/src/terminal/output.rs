//! Where results go: text for people, or one JSON object a line.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rolecast_host::system;
use serde::Serialize;

use crate::terminal::failure::Failure;
use crate::terminal::spool::{STDERR, STDOUT};
use crate::terminal::style;

static IS_SPOOLED: AtomicBool = AtomicBool::new(false);

/// From here on, no text of this process waits for its reader: it is [queued, or dropped](crate::terminal::spool).
pub(crate) fn never_wait() {
    IS_SPOOLED.store(true, Ordering::Relaxed);
}

/// The command's standard output, and the form in which it is wanted.
///
/// Text may carry colours: they are taken out again unless a terminal shows it.
#[derive(Clone, Debug)]
pub(crate) struct Output {
    json: bool,
    terminal: bool,
    /// Whether text that cannot be written is dropped.
    is_lossy: bool,
    /// Whether its user waits for [`Output::caught_up`], so that no text is dropped for lack of room.
    is_paced: bool,
    warns: bool,
}

impl Output {
    /// The standard output, for JSON or for people.
    pub(crate) fn new(json: bool) -> Self {
        Output {
            json,
            terminal: io::stdout().is_terminal(),
            is_lossy: false,
            is_paced: false,
            warns: true,
        }
    }

    /// With `is_lossy`, queued text that cannot be written is dropped, unless its reader is gone.
    pub(crate) fn lossy(self, is_lossy: bool) -> Self {
        Output { is_lossy, ..self }
    }

    /// Returns a handle for a user that waits until it has [caught up](Self::caught_up) before it prints more.
    pub(crate) fn paced(&self) -> Self {
        Output {
            is_paced: true,
            ..self.clone()
        }
    }

    /// Returns a handle without warnings, for checks that are repeated.
    pub(crate) fn without_warnings(&self) -> Self {
        Output {
            warns: false,
            ..self.clone()
        }
    }

    /// Whether JSON is wanted.
    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Prints one line of text.
    pub(crate) fn line(&self, line: impl fmt::Display) -> Result<(), Failure> {
        self.text(&format!("{line}\n"))
    }

    /// Prints one JSON object in a line of its own.
    pub(crate) fn object(&self, object: &impl Serialize) -> Result<(), Failure> {
        self.line(to_json(object)?)
    }

    /// Prints text that consists of whole lines, with one write.
    pub(crate) fn text(&self, text: &str) -> Result<(), Failure> {
        if text.is_empty() {
            return Ok(());
        }
        if !IS_SPOOLED.load(Ordering::Relaxed) {
            return write_whole(anstream::stdout().lock(), text.as_bytes());
        }
        if self.is_paced {
            STDOUT.push_paced(text.as_bytes());
        } else {
            STDOUT.push(text.as_bytes());
        }
        self.check_spool()
    }

    /// Resolves when the text that is queued at this moment is written. Cancel safe.
    pub(crate) async fn caught_up(&self) -> Result<(), Failure> {
        STDOUT.written().await;
        self.check_spool()
    }

    fn check_spool(&self) -> Result<(), Failure> {
        match STDOUT.error() {
            Some(error) if !self.is_lossy || error.kind() == io::ErrorKind::BrokenPipe => {
                Err(unwritable(&error))
            }
            _ => Ok(()),
        }
    }

    /// Writes bytes as they are, with one write.
    pub(crate) fn bytes(&self, bytes: &[u8]) -> Result<(), Failure> {
        write_whole(io::stdout().lock(), bytes)
    }

    /// Whether a terminal shows it that obeys codes: where colours are taken out, so are those that clear the screen.
    pub(crate) fn takes_codes(&self) -> bool {
        self.terminal && anstream::stdout().current_choice() != anstream::ColorChoice::Never
    }

    /// Whether a terminal shows it, which what others sent must not control.
    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Resolves when the standard output is a pipe whose reader is gone.
    pub(crate) async fn closed(&self) -> Failure {
        system::current().output_closed().await;
        Failure::OutputClosed
    }

    /// Fails if the standard output is a pipe whose reader is gone.
    pub(crate) fn check_read(&self) -> Result<(), Failure> {
        if system::current().is_output_closed() {
            Err(Failure::OutputClosed)
        } else {
            Ok(())
        }
    }

    /// Adds a remark on the standard error for people; programs do not need it.
    pub(crate) fn note(&self, remark: impl fmt::Display) {
        if !self.json {
            write_stderr(&format!("{remark}\n"));
        }
    }

    /// Prints an event on the standard error if JSON is wanted: for commands whose standard output belongs to another program.
    pub(crate) fn report(&self, event: &serde_json::Value) {
        if self.json {
            write_stderr(&format!("{event}\n"));
        }
    }

    /// Tells the person at the terminal something that is no result.
    pub(crate) fn warn(&self, sentence: impl fmt::Display) {
        if self.warns {
            self.complain("warning", style::WARNING, &sentence);
        }
    }

    /// Says why the command failed, and with which code the process ends.
    pub(crate) fn fail(&self, failure: &Failure) -> ExitCode {
        if failure.exit_code() != 0 && !matches!(failure, Failure::OfCommand(_)) {
            self.complain("error", style::BAD, failure);
        }
        ExitCode::from(failure.exit_code())
    }

    fn complain(&self, kind: &str, style: anstyle::Style, sentence: &dyn fmt::Display) {
        write_stderr(&if self.json {
            let object = serde_json::json!({ "event": kind, "message": sentence.to_string() });
            format!("{object}\n")
        } else {
            format!("{style}{kind}:{style:#} {sentence}\n")
        });
    }
}

fn write_stderr(text: &str) {
    if IS_SPOOLED.load(Ordering::Relaxed) {
        return STDERR.push(text.as_bytes());
    }
    // The log is always queued, and this text must not overtake it.
    STDERR.flush(Duration::MAX);
    // A failure to write to the standard error cannot be reported anywhere.
    let _ = anstream::stderr().lock().write_all(text.as_bytes());
}

/// An object in one line.
pub(crate) fn to_json(object: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(object)
        .map_err(|error| Failure::failed(format!("the result cannot be written as JSON: {error}")))
}

fn write_whole(mut stdout: impl Write, bytes: &[u8]) -> Result<(), Failure> {
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| unwritable(&error))
}

fn unwritable(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::OutputClosed,
        _ => Failure::failed(format!("the standard output cannot be written: {error}")),
    }
}
