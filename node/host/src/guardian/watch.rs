//! The guardian process.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, close, getppid};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use super::{AS_COMMAND, AS_GUARDIAN, Deadline, Instruction, Leftovers, Mode};
use crate::system::{self, CommandTree, GuardedCommand};

/// The report, after a line with the command's id, for a command that was ended by its deadline. Any other report is a raw wait status, and how many processes were left behind.
pub(super) const EXPIRED: &str = "expired";

/// The tree gets SIGTERM this long before its deadline.
const TERM_LEAD: Duration = Duration::from_millis(100);
/// No search for descendants begins so shortly before the deadline. This is a guess.
const SEARCH_LEAD: Duration = Duration::from_millis(400);
/// A tree whose command or caller has ended has this long between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(2);
/// The descendants of a command that has ended have this long to finish, as `tee >(gzip >file)` needs.
const LINGER: Duration = Duration::from_secs(1);
/// How long the descendants of a filter have to finish. The filter's result waits meanwhile.
const FILTER_LINGER: Duration = Duration::from_millis(500);
/// How often the clock is read: timers stall while the machine is suspended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a guardian without a deadline sleeps.
const IDLE: Duration = Duration::from_secs(3_600);

/// Runs as a guardian if this process was started as one, and returns its exit code.
///
/// An executable that uses [`Guarded`](super::Guarded) calls this before anything else.
#[must_use]
pub fn run_if_asked() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let first = args.next()?;
    let args: Vec<OsString> = args.collect();
    let number = |index: usize| args.get(index)?.to_str()?.parse::<i32>().ok();
    if first == super::service::AS_SERVICE {
        return Some(super::service::run());
    }
    if first == AS_COMMAND {
        return Some(exec(Pid::from_raw(number(0)?), &args[1..]));
    }
    let pipes = Pipes {
        instructions: number(0)?,
        report: number(1)?,
        input: number(2)?,
    };
    let group = number(3)?;
    let mode = Mode::parse(args.get(4)?)?;
    (first == AS_GUARDIAN).then(|| match guard(pipes, group, mode, &args[5..]) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(format_args!(
                "the guardian of the command has failed: {error}"
            ));
            ExitCode::FAILURE
        }
    })
}

/// Becomes the command, which dies with its guardian.
fn exec(guardian: Pid, args: &[OsString]) -> ExitCode {
    system::current().die_with_parent();
    // A guardian that ended before the call above causes no signal, so the parent is checked afterwards.
    let Some((program, arguments)) = args.split_first().filter(|_| getppid() == guardian) else {
        return ExitCode::FAILURE;
    };
    let error = Command::new(program).args(arguments).exec();
    print_error(format_args!(
        "{} cannot be started: {error}",
        program.display()
    ));
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    })
}

fn print_error(message: std::fmt::Arguments<'_>) {
    // The standard error may be closed.
    let _ = writeln!(io::stderr(), "error: {message}");
}

/// Takes over an inherited pipe, so that the command does not inherit it in turn.
fn inherit(descriptor: i32, writes: bool) -> io::Result<File> {
    let path = format!("/dev/fd/{descriptor}");
    let file = File::options().read(!writes).write(writes).open(path)?;
    // macOS duplicates the descriptor, and ignores `O_CLOEXEC`; see fd(4).
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    close(descriptor)?;
    Ok(file)
}

/// The descriptors that a guardian inherits from its caller.
#[derive(Clone, Copy)]
struct Pipes {
    instructions: i32,
    report: i32,
    /// Negative unless the command is a filter.
    input: i32,
}

/// `group` is the process group that the command joins, or 0 for one of its own.
fn guard(pipes: Pipes, group: i32, mode: Mode, args: &[OsString]) -> io::Result<()> {
    let Pipes {
        instructions,
        report,
        input,
    } = pipes;
    let mut input = (input >= 0).then(|| inherit(input, true)).transpose()?;
    let instructions = inherit(instructions, false)?;
    let mut report = inherit(report, true)?;
    system::current().become_guardian();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let start = || {
        let mut command = Command::new(system::current().own_executable()?);
        command
            .args([AS_COMMAND, &Pid::this().to_string()])
            .args(args);
        let id = command.process_group(group).spawn()?.id();
        // The caller may have gone.
        let _ = writeln!(report, "{id}");
        Ok(GuardedCommand {
            pid: Pid::from_raw(id.cast_signed()),
            has_own_group: group == 0,
        })
    };
    let outcome = runtime.block_on(watch(instructions, &mut input, mode, start));
    // The input stays open for as long as anything may read it.
    let outcome = outcome.inspect_err(|_| super::kill_descendants())?;
    // The caller may have gone.
    let _ = report.write_all(outcome.as_bytes());
    Ok(())
}

/// What the guardian knows of its tree.
struct GuardedTree {
    mode: Mode,
    command: Pid,
    processes: Box<dyn CommandTree>,
    /// The raw wait status of the command, once it has ended.
    status: Option<i32>,
    /// When the descendants that outlive the command are asked to end.
    lingers_until: Option<Deadline>,
    left_behind: usize,
    deadline: Deadline,
    /// When the tree is killed, once it has been asked to end.
    kill_at: Option<Deadline>,
    has_expired: bool,
}

/// Starts the command, and returns the report when its tree has ended.
async fn watch(
    instructions: File,
    input: &mut Option<File>,
    mode: Mode,
    start: impl FnOnce() -> io::Result<GuardedCommand>,
) -> io::Result<String> {
    let mut instructions = BufReader::new(pipe::Receiver::from_file(instructions)?).lines();
    let first = instructions.next_line().await?;
    let deadline = match first.as_deref().and_then(Instruction::parse) {
        Some(Instruction::Until(deadline)) if Deadline::now() < deadline => deadline,
        _ => return Ok(EXPIRED.to_owned()),
    };
    let mut ended = signal(SignalKind::child())?;
    let command = start()?;
    // Caught only after the start, so that the command inherits which signals are ignored.
    for caught in [
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
        Signal::SIGQUIT,
        Signal::SIGTSTP,
    ] {
        drop(signal(SignalKind::from_raw(caught as i32))?);
    }
    let mut guarded = GuardedTree {
        mode,
        command: command.pid,
        processes: system::current().guard(command),
        status: None,
        lingers_until: None,
        left_behind: 0,
        deadline,
        kill_at: None,
        has_expired: false,
    };
    let mut has_caller = true;
    while guarded.reap() {
        // A search must not delay the end of a lease.
        if guarded.kill_at.is_none() && Deadline::now().plus(SEARCH_LEAD) < guarded.deadline {
            guarded.processes.remember_if_due();
        }
        let pause = guarded.enforce(Deadline::now());
        tokio::select! {
            biased;
            line = instructions.next_line(), if has_caller => match line {
                Ok(Some(line)) => match Instruction::parse(&line) {
                    Some(Instruction::Until(deadline)) => guarded.deadline = deadline,
                    Some(Instruction::Signal(signal)) => {
                        guarded.processes.remember();
                        guarded.signal_command(signal);
                    }
                    Some(Instruction::EndInput) => *input = None,
                    None => {}
                },
                Ok(None) | Err(_) => {
                    has_caller = false;
                    guarded.terminate();
                }
            },
            _ = ended.recv() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
    Ok(match guarded.status.filter(|_| !guarded.has_expired) {
        Some(status) => format!("{status} {}", guarded.left_behind),
        None => EXPIRED.to_owned(),
    })
}

impl GuardedTree {
    /// Collects the children that have ended; returns whether any is left to guard.
    fn reap(&mut self) -> bool {
        loop {
            let (child, status) = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                // A raw wait status has the exit code in its second byte, and the signal in its first.
                Ok(WaitStatus::Exited(child, code)) => (child, code << 8),
                Ok(WaitStatus::Signaled(child, signal, _)) => (child, signal as i32),
                Err(Errno::ECHILD) if self.processes.has_orphans() => break,
                Err(Errno::ECHILD) => return false,
                // A real-time signal has ended a child, which `nix` cannot name.
                Err(Errno::EINVAL) if kill(self.command, None).is_err() => {
                    (self.command, Signal::SIGKILL as i32)
                }
                Err(Errno::EINVAL) => continue,
                _ => break,
            };
            if child == self.command && self.status.is_none() {
                self.status = Some(status);
                // A guardian that was stopped cannot tell whether the command has ended in time.
                self.has_expired |= Deadline::now() >= self.deadline;
            }
        }
        if self.status.is_none() || self.kill_at.is_some() {
            return true;
        }
        let linger = match self.mode {
            Mode::Foreground => LINGER,
            Mode::Filter(Leftovers::Killed) => FILTER_LINGER,
            Mode::Filter(Leftovers::Stay) => return false,
        };
        self.lingers_until
            .get_or_insert(Deadline::now().plus(linger));
        true
    }

    fn signal_command(&self, signal: Signal) {
        if self.status.is_none() {
            // It is not reaped, so the id is still its own.
            let _ = kill(self.command, signal);
        }
    }

    /// Returns how many processes that reached.
    fn signal_tree(&mut self, signal: Signal) -> usize {
        let reached = self.processes.signal(signal);
        if reached == 0 {
            self.signal_command(signal);
        }
        reached
    }

    fn terminate(&mut self) {
        if self.kill_at.is_some() {
            return;
        }
        if self.mode == Mode::Foreground {
            self.kill_at = Some(Deadline::now().plus(GRACE));
            self.left_behind = self.signal_tree(Signal::SIGTERM);
            return;
        }
        if self.status.is_none() {
            // One call reaches the whole group, also a process that forks meanwhile.
            let _ = killpg(self.command, Signal::SIGSTOP);
        }
        self.kill_at = Some(Deadline::now());
        self.left_behind = self.processes.kill_at_once();
    }

    /// Stops the tree if that is due; returns how long to wait before the next check.
    fn enforce(&mut self, now: Deadline) -> Duration {
        let is_expiring = now.plus(TERM_LEAD) >= self.deadline;
        if self.kill_at.is_none() && (is_expiring || self.lingers_until.is_some_and(|at| now >= at))
        {
            self.has_expired |= self.status.is_none();
            self.terminate();
        }
        let next = match self.kill_at {
            Some(at) => at.min(self.deadline).0,
            None => self.deadline.0.saturating_sub(TERM_LEAD),
        };
        if self.kill_at.is_some() && now.0 >= next {
            self.signal_tree(Signal::SIGKILL);
            return Duration::from_millis(5);
        }
        let is_timed = self.deadline != Deadline::NEVER
            || self.lingers_until.is_some()
            || self.kill_at.is_some();
        next.saturating_sub(now.0)
            .min(if is_timed { POLL_INTERVAL } else { IDLE })
    }
}
