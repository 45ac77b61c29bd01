//! `rolecast logs`: what a program of this machine's daemon prints.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::sleep;

use crate::host::programs::{DaemonOptions, EXAMPLES, until_interrupted};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::DIM;

/// What `rolecast logs` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LogsArgs {
    /// The program's name in the daemon's configuration
    name: String,
    /// Keep printing new lines until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Start with the last N lines of each instance
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    lines: usize,
    #[command(flatten)]
    daemon: DaemonOptions,
}

/// The log of one instance, and how far it has been read.
struct Log {
    path: PathBuf,
    offset: u64,
    /// The beginning of a line whose end has not been written.
    unfinished: Vec<u8>,
}

/// Prints the logs.
pub(crate) fn run(args: &LogsArgs, output: &Output) -> Result<(), Failure> {
    args.daemon.warn_of_url(output);
    let print = async {
        let programs = args.daemon.programs().await?;
        let Some(program) = programs.iter().find(|program| program.program == args.name) else {
            let name = human::text(&args.name);
            return Err(Failure::failed(format!(
                "there is no program {name}; `rolecast programs` lists them"
            )));
        };
        let mut logs: Vec<Log> = program.logs.iter().cloned().map(Log::new).collect();
        let has_several = logs.len() > 1;
        let mut is_first = true;
        loop {
            for (log, instance) in logs.iter_mut().zip(1..) {
                let lines = if is_first {
                    log.last_lines(args.lines, args.follow)
                } else {
                    log.further_lines()
                };
                let lines = lines.map_err(|error| {
                    Failure::failed(format!(
                        "the log {} cannot be read: {error}",
                        log.path.display()
                    ))
                })?;
                show(&lines, &args.name, instance, has_several, output)?;
            }
            output.check_read()?;
            if !args.follow {
                return Ok(());
            }
            is_first = false;
            sleep(LOOK_EVERY).await;
        }
    };
    until_interrupted(print, Ok(()))
}

impl Log {
    fn new(path: PathBuf) -> Self {
        Log {
            path,
            offset: 0,
            unfinished: Vec::new(),
        }
    }

    /// The last lines, also from before the last rotation; an unfinished one is among them unless its end is awaited.
    fn last_lines(&mut self, count: usize, awaits_end: bool) -> io::Result<Vec<String>> {
        (self.unfinished, _) = read_from(&self.path.with_extension("log.1"), 0)?;
        let mut lines = self.further_lines()?;
        if !awaits_end && !self.unfinished.is_empty() {
            lines.push(String::from_utf8_lossy(&self.unfinished).into_owned());
        }
        Ok(lines.split_off(lines.len().saturating_sub(count)))
    }

    fn further_lines(&mut self) -> io::Result<Vec<String>> {
        let (bytes, end) = read_from(&self.path, self.offset)?;
        self.offset = end;
        self.unfinished.extend(bytes);
        let whole = self
            .unfinished
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |end| end + 1);
        let whole = if self.unfinished.len() - whole > LINE_BYTES_MAX {
            self.unfinished.len()
        } else {
            whole
        };
        let bytes: Vec<u8> = self.unfinished.drain(..whole).collect();
        Ok(String::from_utf8_lossy(&bytes)
            .lines()
            .map(str::to_owned)
            .collect())
    }
}

/// What a file has from an offset on, or its end if that is much; also returns the offset behind it.
fn read_from(path: &Path, offset: u64) -> io::Result<(Vec<u8>, u64)> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((Vec::new(), 0)),
        file => file?,
    };
    let length = file.metadata()?.len();
    // A file that is shorter has been rotated.
    let offset = if offset > length { 0 } else { offset };
    let offset = file.seek(SeekFrom::Start(
        offset.max(length.saturating_sub(READ_BYTES_MAX)),
    ))?;
    let mut bytes = Vec::new();
    let read = file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok((bytes, offset + read as u64))
}

fn show(
    lines: &[String],
    program: &str,
    instance: u32,
    has_several: bool,
    output: &Output,
) -> Result<(), Failure> {
    let shown = lines.iter().map(|line| {
        if output.is_json() {
            return json!({ "event": "log", "program": program, "instance": instance, "line": line })
                .to_string() + "\n";
        }
        let line = if output.is_terminal() {
            human::text(line)
        } else {
            line.clone()
        };
        if has_several {
            format!("{DIM}{instance} |{DIM:#} {line}\n")
        } else {
            line + "\n"
        }
    });
    output.text(&shown.collect::<String>())
}

const LOOK_EVERY: Duration = Duration::from_millis(100);
const READ_BYTES_MAX: u64 = 8 << 20;
/// A longer line is printed in parts.
const LINE_BYTES_MAX: usize = 1 << 20;
