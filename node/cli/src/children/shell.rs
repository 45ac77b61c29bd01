//! A shell command as a filter: it reads a job or a request, and writes the result.
//!
//! The command runs under a guardian, so it gets its whole input or is killed before that ends, even if this process is killed.

use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rolecast::{Bytes, Headers, Limits};
use rolecast_host::guardian::{Ending, Guarded, Input, Leftovers};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::children::job_log::JobErrors;
use crate::children::orphans;
use crate::terminal::headers;
use crate::terminal::human;

/// How long output is awaited after the command has ended, if a process that stays has the pipe.
const OUTPUT_WITHIN: Duration = Duration::from_millis(500);
const READ_BYTES: usize = 16 << 10;

/// A command line for `sh -c`, and how it is run.
pub(crate) struct Filter<'a> {
    pub(crate) line: &'a str,
    /// Variables to set, or to remove.
    pub(crate) variables: &'a [(&'static str, Option<String>)],
    /// The command finds these in `ROLECAST_HEADER_*`, and no others.
    pub(crate) headers: &'a Headers,
    pub(crate) leftovers: Leftovers,
    /// Gets the standard error; without it, that is this process's own.
    pub(crate) errors: Option<&'a mut JobErrors>,
}

/// Gives a filter its input.
pub(crate) trait InputSource {
    /// Writes the whole input, or says why it is not complete. Not cancel safe.
    fn feed(&mut self, input: &mut Input) -> impl Future<Output = Result<(), String>> + Send;
}

impl InputSource for &[u8] {
    async fn feed(&mut self, input: &mut Input) -> Result<(), String> {
        // A command need not read what it does not want.
        let _ = input.0.write_all(self).await;
        Ok(())
    }
}

/// Why a filter has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("failed ({0})")]
    Failed(ExitStatus),
    #[error("was killed, because its output is too large: {} bytes are allowed", human::count(output_bytes_max() as u64))]
    TooLarge,
    #[error("was killed, because {0}")]
    Incomplete(String),
    #[error("was killed, because nobody waits for it any more")]
    Cancelled,
    #[error("could not be run: {0}")]
    Broken(std::io::Error),
    /// Without Linux's `/proc`, a process starts its guardians by the path of its executable.
    #[error("cannot be run, because the executable of this `rolecast` was removed: restart it")]
    NoGuardian,
}

impl FilterError {
    fn of_start(error: std::io::Error) -> Self {
        // The guardian itself reports a command that is not found.
        match error.kind() {
            std::io::ErrorKind::NotFound => FilterError::NoGuardian,
            _ => FilterError::Broken(error),
        }
    }
}

fn output_bytes_max() -> usize {
    Limits::default().payload_bytes_max
}

impl Filter<'_> {
    /// Runs the command until it has ended and its input is complete, and returns its standard output.
    ///
    /// Unless leftovers stay, no process of the command runs when this returns. Dropped before that, all of them are killed.
    pub(crate) async fn run(
        self,
        feed: &mut impl InputSource,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Bytes, FilterError> {
        let words = ["sh", "-c", self.line].map(Into::into);
        let start = || {
            Guarded::spawn_filter(&words, self.leftovers, |command| {
                for (name, value) in self.variables {
                    match value {
                        Some(value) => command.env(name, value),
                        None => command.env_remove(name),
                    };
                }
                for name in headers::inherited_variables() {
                    command.env_remove(name);
                }
                command.envs(headers::variables(self.headers));
                command.stdout(Stdio::piped());
                if self.errors.is_some() {
                    command.stderr(Stdio::piped());
                }
            })
        };
        let started = orphans::spawn(start, |(command, _)| command.id());
        let ((mut command, mut input), _awaited) = started.map_err(FilterError::of_start)?;
        let (stdout, stderr) = command.take_output();
        let mut output = Vec::new();
        let status = {
            let mut errors = self.errors;
            let reading = async {
                let mut collect = |bytes: &[u8]| {
                    output.extend_from_slice(bytes);
                    output.len() <= output_bytes_max()
                };
                let mut report =
                    |bytes: &[u8]| errors.as_mut().map(|errors| errors.write(bytes)).is_some();
                tokio::try_join!(read(stdout, &mut collect), read(stderr, &mut report)).map(drop)
            };
            // The input outlives the command's tree unless it is complete.
            let feeding = async { (feed.feed(&mut input).await, input) };
            supervise(&mut command, feeding, reading, cancelled).await?
        };
        if status.success() {
            Ok(output.into())
        } else {
            Err(FilterError::Failed(status))
        }
    }
}

/// Reads a pipe to its end, or until `take` refuses more.
async fn read(
    pipe: Option<impl AsyncRead + Unpin>,
    take: &mut impl FnMut(&[u8]) -> bool,
) -> Result<(), FilterError> {
    let Some(mut pipe) = pipe else {
        return Ok(());
    };
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match pipe.read(&mut buffer).await.map_err(FilterError::Broken)? {
            0 => return Ok(()),
            length if take(&buffer[..length]) => {}
            _ => return Err(FilterError::TooLarge),
        }
    }
}

/// Waits for the command, its input and its output; kills it if one of them fails.
async fn supervise(
    command: &mut Guarded,
    feeding: impl Future<Output = (Result<(), String>, Input)>,
    reading: impl Future<Output = Result<(), FilterError>>,
    cancelled: impl Future<Output = ()>,
) -> Result<ExitStatus, FilterError> {
    let mut feeding = pin!(feeding);
    let mut reading = pin!(reading);
    let mut cancelled = pin!(cancelled);
    let mut is_fed = false;
    let mut is_read = false;
    let mut status = None;
    let mut _unfinished_input = None;
    let outcome = loop {
        // A failure is final, while a result counts only with the whole input.
        if let Some(status) = status.filter(|status: &ExitStatus| is_fed || !status.success()) {
            break Ok(status);
        }
        tokio::select! {
            biased;
            () = &mut cancelled => break Err(FilterError::Cancelled),
            (fed, input) = &mut feeding, if !is_fed => {
                if let Err(why) = fed {
                    _unfinished_input = Some(input);
                    break Err(FilterError::Incomplete(why));
                }
                is_fed = true;
                command.end_input(input);
            }
            ending = command.wait(), if status.is_none() => match ending {
                Ok(Ending::Exited { status: exited, .. }) => status = Some(exited),
                Ok(Ending::Expired) => return Err(FilterError::Cancelled),
                Err(error) => return Err(FilterError::Broken(error)),
            },
            read = &mut reading, if !is_read => {
                is_read = true;
                if let Err(error) = read {
                    break Err(error);
                }
            }
        }
    };
    if status.is_none() {
        command.kill();
        // How it has ended is known.
        let _ = command.wait().await;
    }
    if is_read {
        outcome
    } else {
        let rest = timeout(OUTPUT_WITHIN, reading).await.unwrap_or(Ok(()));
        outcome.and_then(|status| rest.map(|()| status))
    }
}
