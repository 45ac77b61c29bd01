//! Runs a command so that its whole process tree ends when it has to: at a deadline, on request, or when the caller dies.
//!
//! The caller cannot promise that by itself, since it may be killed or stopped, and `PDEATHSIG` reaches only one child.
//! So a small *guardian* process stands between the two. It is this same executable, which calls [`run_if_asked`] first.
//! On Linux, the guardian is a subreaper, so no descendant escapes by forking twice or starting a session.
//! It has a process group of its own, so that signals to the caller's group do not reach it.
//!
//! This file is the caller's side, `watch.rs` the guardian's, and `tree.rs` finds the processes.
//! `service.rs` has both sides for the daemon's programs, which outlive their caller, with `log.rs` and `cgroup.rs`.
//! What differs on other systems is in [`system`].

pub(crate) mod cgroup;
pub(crate) mod log;
pub(crate) mod service;
pub(crate) mod tree;
mod watch;

use std::ffi::{OsStr, OsString};
use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::sys::signal::Signal;
use nix::time::{ClockId, clock_gettime};
use nix::unistd::{Pid, getpgrp};
use tokio::net::unix::pipe;
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

pub use self::watch::run_if_asked;
use crate::system::{self, GuardedCommand};

/// The first arguments with which this executable becomes a guardian, or the command that one has started.
const AS_GUARDIAN: &str = "--as-guardian";
const AS_COMMAND: &str = "--as-guarded";

/// A moment on a clock that all processes share, and that goes on while the machine sleeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Duration);

impl Deadline {
    const NEVER: Deadline = Deadline(Duration::from_millis(u64::MAX));

    /// The current time.
    #[must_use]
    pub fn now() -> Self {
        #[cfg(target_os = "linux")]
        let clock = ClockId::CLOCK_BOOTTIME;
        // On macOS, this one counts sleep.
        #[cfg(not(target_os = "linux"))]
        let clock = ClockId::CLOCK_MONOTONIC;
        Deadline(clock_gettime(clock).map_or(Duration::ZERO, Duration::from))
    }

    /// This deadline plus a duration.
    #[must_use]
    pub fn plus(self, time: Duration) -> Self {
        Deadline(self.0.saturating_add(time))
    }
}

/// An instruction from the caller to its guardian, one line each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Instruction {
    /// No process of the tree runs after this moment.
    Until(Deadline),
    /// Send this signal to the command.
    Signal(Signal),
    /// The command's input is complete, and may end.
    EndInput,
}

impl Instruction {
    fn line(self) -> String {
        match self {
            Instruction::Until(Deadline(at)) => format!("until {}\n", at.as_millis()),
            Instruction::Signal(signal) => format!("signal {}\n", signal as i32),
            Instruction::EndInput => "end input\n".to_owned(),
        }
    }

    fn parse(line: &str) -> Option<Self> {
        match line.split_once(' ')? {
            ("until", ms) => Some(Instruction::Until(Deadline(Duration::from_millis(
                ms.parse().ok()?,
            )))),
            ("signal", number) => Signal::try_from(number.parse::<i32>().ok()?)
                .ok()
                .map(Instruction::Signal),
            ("end", "input") => Some(Instruction::EndInput),
            _ => None,
        }
    }
}

/// How a guardian treats its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// The command shares the caller's terminal, and gets SIGTERM before SIGKILL.
    Foreground,
    /// The command has a group of its own and an input that the guardian holds open. It is killed without warning.
    Filter(Leftovers),
}

/// What happens to the descendants that outlive a filter which has exited by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leftovers {
    /// They are killed after half a second.
    Killed,
    /// They go on running.
    Stay,
}

impl Mode {
    const NAMES: [(Mode, &str); 3] = [
        (Mode::Foreground, "foreground"),
        (Mode::Filter(Leftovers::Killed), "filter"),
        (Mode::Filter(Leftovers::Stay), "filter-leaving"),
    ];

    fn name(self) -> &'static str {
        let mut names = Mode::NAMES.into_iter();
        names
            .find(|(mode, _)| *mode == self)
            .map_or("", |(_, name)| name)
    }

    fn parse(text: &OsStr) -> Option<Self> {
        let mut names = Mode::NAMES.into_iter();
        names.find(|(_, name)| text == *name).map(|(mode, _)| mode)
    }
}

/// How a guarded command has ended. No process of its tree is left, unless its leftovers [stay](Leftovers::Stay).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It ended before its deadline.
    Exited {
        /// The exit status. A command that could not be started has the code 127 or 126, as in a shell.
        status: ExitStatus,
        /// How many of its descendants went on running, and were ended.
        left_behind: usize,
    },
    /// The guardian killed it at its deadline.
    Expired,
}

/// A command that runs under a guardian. Dropping it ends the tree.
#[derive(Debug)]
pub struct Guarded {
    guardian: Child,
    instructions: PipeWriter,
    report: PipeReader,
    has_own_group: bool,
}

/// The standard input of a filter.
#[derive(Debug)]
pub struct Input(pub pipe::Sender);

impl Guarded {
    /// Starts a command that shares the caller's terminal; must be called inside a tokio runtime.
    ///
    /// `prepare` sets its environment, directory and standard streams.
    /// If the caller dies or drops this, the tree gets SIGTERM, and SIGKILL two seconds later or at the deadline.
    ///
    /// # Errors
    /// The guardian cannot be started, so nothing runs.
    pub fn spawn(
        args: &[OsString],
        deadline: Deadline,
        prepare: impl FnOnce(&mut Command),
    ) -> io::Result<Self> {
        Guarded::start(args, deadline, Mode::Foreground, None, prepare)
    }

    /// Starts a command that reads its input from the caller, in a process group of its own; must be called inside a tokio runtime.
    ///
    /// The input ends only with [`end_input`](Self::end_input).
    /// If the caller dies or drops this, the tree is stopped and then killed, so that no process mistakes partial input for the whole.
    ///
    /// # Errors
    /// The guardian cannot be started, so nothing runs.
    pub fn spawn_filter(
        args: &[OsString],
        leftovers: Leftovers,
        prepare: impl FnOnce(&mut Command),
    ) -> io::Result<(Self, Input)> {
        let (reader, writer) = io::pipe()?;
        let prepare = |command: &mut Command| prepare(command.stdin(reader));
        let mode = Mode::Filter(leftovers);
        let guarded = Guarded::start(
            args,
            Deadline::NEVER,
            mode,
            Some(writer.try_clone()?),
            prepare,
        )?;
        Ok((guarded, Input(pipe::Sender::from_owned_fd(writer.into())?)))
    }

    fn start(
        args: &[OsString],
        deadline: Deadline,
        mode: Mode,
        input: Option<PipeWriter>,
        prepare: impl FnOnce(&mut Command),
    ) -> io::Result<Self> {
        /// Held while descriptors that only one guardian may get are inheritable.
        static SPAWNING: Mutex<()> = Mutex::new(());
        let (their_instructions, mut instructions) = io::pipe()?;
        let (report, their_report) = io::pipe()?;
        // Neither a stopped guardian nor a dead one may block the caller.
        fcntl(&instructions, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        fcntl(&report, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        instructions.write_all(Instruction::Until(deadline).line().as_bytes())?;

        let system = system::current();
        let has_own_group = mode != Mode::Foreground || !system.shares_process_group();
        let mut command = Command::new(system.own_executable()?);
        prepare(&mut command);
        let numbers = [
            their_instructions.as_raw_fd(),
            their_report.as_raw_fd(),
            input.as_ref().map_or(-1, AsRawFd::as_raw_fd),
            if has_own_group { 0 } else { getpgrp().as_raw() },
        ];
        command.arg0("guardian").arg(AS_GUARDIAN).process_group(0);
        command
            .args(numbers.map(|number| number.to_string()))
            .arg(mode.name())
            .args(args);
        let _alone = SPAWNING.lock().unwrap_or_else(PoisonError::into_inner);
        let inherited = [their_instructions.as_fd(), their_report.as_fd()];
        for descriptor in inherited.into_iter().chain(input.as_ref().map(AsFd::as_fd)) {
            fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        let guardian = command.spawn();
        drop((their_instructions, their_report, input));
        Ok(Guarded {
            guardian: guardian?,
            instructions,
            report,
            has_own_group,
        })
    }

    /// The id of the guardian process, until it has been awaited.
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        self.guardian.id()
    }

    /// The standard output and the standard error, if they are pipes and have not been taken.
    pub fn take_output(&mut self) -> (Option<ChildStdout>, Option<ChildStderr>) {
        (self.guardian.stdout.take(), self.guardian.stderr.take())
    }

    /// Closes the command's input, which is complete.
    pub fn end_input(&mut self, input: Input) {
        drop(input);
        self.send(Instruction::EndInput);
    }

    /// Moves the deadline. The tree gets SIGTERM 100 ms before it, and SIGKILL when it comes.
    pub fn run_until(&mut self, deadline: Deadline) {
        self.send(Instruction::Until(deadline));
    }

    /// Sends a signal to the command itself.
    pub fn signal(&mut self, signal: Signal) {
        self.send(Instruction::Signal(signal));
    }

    /// Kills the tree at once, also if the guardian has been stopped.
    pub fn kill(&mut self) {
        self.run_until(Deadline::now());
        if let Some(id) = self.guardian.id() {
            let guardian = Pid::from_raw(id.cast_signed());
            system::current().kill_below(guardian);
            // A guardian that has ended has nothing left to do.
            let _ = nix::sys::signal::kill(guardian, Signal::SIGCONT);
        }
    }

    fn send(&mut self, instruction: Instruction) {
        // If the guardian does not read it, the last deadline applies.
        let _ = self.instructions.write(instruction.line().as_bytes());
    }

    /// Waits until the command and all its descendants have ended.
    ///
    /// Descendants that outlive a foreground command by a second get SIGTERM, and SIGKILL two seconds later.
    /// Cancel safe.
    ///
    /// # Errors
    /// The guardian was killed. The command has been killed too, and so has the group of a filter; other descendants may still run: see [`adopt_orphans`].
    pub async fn wait(&mut self) -> io::Result<Ending> {
        let status = self.guardian.wait().await?;
        let mut report = [0; 64];
        let length = self.report.read(&mut report).unwrap_or(0);
        let report = String::from_utf8_lossy(&report[..length]);
        let (command, report) = report.split_once('\n').unwrap_or(("", &report));
        if let (Ok(pid), "") = (command.parse(), report) {
            system::current().kill_unguarded(GuardedCommand {
                pid: Pid::from_raw(pid),
                has_own_group: self.has_own_group,
            });
        }
        let exited = report.split_once(' ').and_then(|(raw, left_behind)| {
            Some(Ending::Exited {
                status: ExitStatus::from_raw(raw.parse().ok()?),
                left_behind: left_behind.parse().ok()?,
            })
        });
        match (report, exited) {
            (watch::EXPIRED, _) => Ok(Ending::Expired),
            (_, Some(exited)) => Ok(exited),
            _ => Err(io::Error::other(format!(
                "its guardian process has ended ({status})"
            ))),
        }
    }
}

/// Makes this process inherit the orphans of a killed guardian, for [`kill_descendants`].
pub fn adopt_orphans() {
    // Without it, those orphans are not found.
    let _ = system::current().adopt_orphans();
}

/// Kills every descendant of this process, and returns when none runs.
pub fn kill_descendants() {
    while tree::signal_descendants(Pid::this(), Signal::SIGKILL) > 0 {
        std::thread::sleep(Duration::from_millis(1));
    }
}
