//! Any other system, with the calls of POSIX and its utilities `sh` and `ps`.
//!
//! An orphan goes to process 1 here, and nothing records where it came from.
//! So a command gets a process group of its own, unless it needs its caller's terminal, and `ps` finds the descendants outside that group.
//! A process escapes if it is outside the group and its parent has ended before the guardian looks.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Once;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, User, getpgid};

use super::{CommandTree, GuardedCommand, System};
use crate::process::raise_file_limit;

pub(super) struct Posix;

/// The processes of a command, as far as they can be found.
#[derive(Debug)]
struct FoundTree {
    /// The command's own process group, while that has members.
    group: Option<Pid>,
    /// The processes that were found and still exist, each after the one that led to it. The end of their parents would otherwise hide them.
    known: Vec<Pid>,
    /// When they are next looked for, if the command has no group of its own.
    search_at: Option<Instant>,
    killed_at: Option<Instant>,
}

/// A line of `ps`.
#[derive(Clone, Copy, Debug)]
struct Listed {
    pid: Pid,
    parent: Pid,
    group: Pid,
}

impl System for Posix {
    fn prepare_process(&self) {
        // The 256 files with which macOS starts a process are too few for a worker with many slots.
        raise_file_limit();
    }

    fn files_max(&self) -> u64 {
        // `OPEN_MAX` of macOS, which refuses a higher limit or enforces a lower one than it reports.
        10_240
    }

    fn own_executable(&self) -> io::Result<PathBuf> {
        std::env::current_exe()
    }

    fn is_ignored(&self, signal: Signal) -> Option<bool> {
        // `sigaction` would need unsafe code. A shell inherits what is ignored, and survives only such a signal.
        let name = signal.as_str().strip_prefix("SIG")?;
        let mut shell = utility("/bin/sh");
        shell.args(["-c", &format!("kill -s {name} $$")]);
        Some(shell.output().ok()?.status.success())
    }

    fn is_output_closed(&self) -> bool {
        let stdout = io::stdout();
        // macOS reports nothing unless an event is asked for.
        let mut pipe = [PollFd::new(stdout.as_fd(), PollFlags::POLLOUT)];
        // If this fails, the next write says more.
        let asked = poll(&mut pipe, PollTimeout::ZERO);
        let closed = |events: PollFlags| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP);
        asked.is_ok() && pipe[0].revents().is_some_and(closed)
    }

    fn output_closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            while !self.is_output_closed() {
                tokio::time::sleep(OUTPUT_CHECK_INTERVAL).await;
            }
        })
    }

    fn adopt_orphans(&self) -> nix::Result<()> {
        Ok(())
    }

    fn become_guardian(&self) {}

    fn die_with_parent(&self) {}

    fn shares_process_group(&self) -> bool {
        File::open("/dev/tty").is_ok()
    }

    fn guard(&self, command: GuardedCommand) -> Box<dyn CommandTree> {
        Box::new(FoundTree::new(command))
    }

    fn kill_below(&self, _: Pid) {}

    fn kill_unguarded(&self, command: GuardedCommand) {
        FoundTree::new(command).kill_at_once();
    }

    fn can_supervise(&self) -> bool {
        false
    }

    fn become_user(&self, _: &User) -> nix::Result<()> {
        Err(Errno::ENOSYS)
    }

    fn become_root(&self) {}
}

impl CommandTree for FoundTree {
    fn has_orphans(&mut self) -> bool {
        // This runs no `ps`, whose exit would wake the guardian again.
        self.forget_ended();
        let is_over = (self.killed_at).is_some_and(|at| at.elapsed() >= REAPED_WITHIN);
        !is_over && (self.group.is_some() || !self.known.is_empty())
    }

    fn remember(&mut self) {
        self.forget_ended();
        self.add_relatives(&list_processes());
    }

    fn remember_if_due(&mut self) {
        // Ctrl-C reaches the command without warning, and a shell that dies of it leaves its background commands behind.
        if self.search_at.is_some_and(|at| at <= Instant::now()) {
            self.remember();
            self.search_at = Some(Instant::now() + SEARCH_INTERVAL);
        }
    }

    fn signal(&mut self, signal: Signal) -> usize {
        if signal == Signal::SIGKILL {
            return self.kill_at_once();
        }
        self.freeze();
        let reached = self.send(signal);
        // A stopped process handles the signal only when it is continued.
        self.send(Signal::SIGCONT);
        reached
    }

    fn kill_at_once(&mut self) -> usize {
        // Only the first call searches: processes that were stopped and killed cannot have forked since.
        if self.killed_at.is_none() {
            self.freeze();
            self.killed_at = Some(Instant::now());
        }
        self.send(Signal::SIGKILL)
    }
}

impl FoundTree {
    fn new(command: GuardedCommand) -> Self {
        FoundTree {
            group: command.has_own_group.then_some(command.pid),
            known: vec![command.pid],
            search_at: (!command.has_own_group).then(|| Instant::now() + SEARCH_INTERVAL / 4),
            killed_at: None,
        }
    }

    /// Stops the whole tree. A stopped process neither acts nor forks while `ps` runs.
    fn freeze(&mut self) {
        for _ in 0..SEARCHES_MAX {
            self.send(Signal::SIGSTOP);
            if !self.add_relatives(&list_processes()) {
                break;
            }
        }
    }

    /// Adds the children of known processes, and the members of their groups; returns whether any was new.
    fn add_relatives(&mut self, processes: &[Listed]) -> bool {
        let mut has_grown = false;
        while let Some(found) = processes.iter().find(|listed| self.is_new_relative(listed)) {
            self.known.push(found.pid);
            has_grown = true;
        }
        has_grown
    }

    fn is_new_relative(&self, listed: &Listed) -> bool {
        // A group counts only if its leader is known, so the caller's never does.
        let is_relative = self.group == Some(listed.group)
            || self.known.contains(&listed.group)
            || self.known.contains(&listed.parent);
        is_relative && !self.known.contains(&listed.pid)
    }

    /// Forgets the ids that the system may give to other processes, and those that may not be signalled.
    fn forget_ended(&mut self) {
        self.group.take_if(|group| killpg(*group, None).is_err());
        self.known.retain(|pid| kill(*pid, None).is_ok());
    }

    /// Signals each process once; returns how many are known.
    fn send(&mut self, signal: Signal) -> usize {
        self.forget_ended();
        // Children go first: the kernel continues a stopped process group when its last parent dies.
        // Any of them may end meanwhile.
        for &pid in self.known.iter().rev() {
            // The members of the group get the signal from `killpg` below, and must not get it twice.
            if self.group.is_none() || getpgid(Some(pid)).ok() != self.group {
                let _ = kill(pid, signal);
            }
        }
        if let Some(group) = self.group {
            let _ = killpg(group, signal);
        }
        self.known.len()
    }
}

impl Listed {
    fn parse(line: &str) -> Option<Self> {
        let mut ids = line.split_whitespace();
        let mut next = || Some(Pid::from_raw(ids.next()?.parse().ok()?));
        Some(Listed {
            pid: next()?,
            parent: next()?,
            group: next()?,
        })
    }
}

/// All processes of the machine. Without `ps` the list is empty, and signals reach only the command and its group.
fn list_processes() -> Vec<Listed> {
    let mut ps = utility("/bin/ps");
    ps.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="]);
    let lines = ps.output().map(|output| output.stdout).unwrap_or_default();
    if lines.is_empty() {
        static WARNED: Once = Once::new();
        let warning = "/bin/ps cannot be run, so some of the command's descendants may outlive it";
        // The standard error may be closed.
        WARNED.call_once(|| drop(writeln!(io::stderr(), "warning: {warning}")));
    }
    let lines = String::from_utf8_lossy(&lines);
    lines.lines().filter_map(Listed::parse).collect()
}

/// A utility that neither the user's variables nor this process's input reach.
fn utility(path: &str) -> Command {
    let mut command = Command::new(path);
    command.env_clear().stdin(Stdio::null());
    command
}

/// A guess: soon enough for a pipeline in a terminal to end without a noticeable delay.
const OUTPUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A guess, at which `ps` takes a few percent of a core.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long killed orphans are awaited. They exist until process 1 reaps them, which in a container it may never do.
const REAPED_WITHIN: Duration = Duration::from_secs(1);
/// Bounds the search in a tree that keeps growing, because its processes may not be stopped.
const SEARCHES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    /// Process 20 guards the command 30 for its caller 10.
    fn found(has_own_group: bool, ps: &str) -> Vec<i32> {
        let mut tree = FoundTree::new(GuardedCommand {
            pid: Pid::from_raw(30),
            has_own_group,
        });
        let others = "1 0 1\n10 1 10\n11 10 10\n12 1 10\n20 10 20\n21 20 20\n";
        let lines = others.lines().chain(ps.split(','));
        let processes = Vec::from_iter(lines.filter_map(Listed::parse));
        tree.add_relatives(&processes);
        assert!(!tree.add_relatives(&processes));
        tree.known.iter().map(|pid| pid.as_raw()).collect()
    }

    #[test]
    fn descendants_are_found_by_parent_and_group_and_the_callers_group_is_spared() {
        for (has_own_group, ps, expected) in [
            (true, "30 20 30, 31 1 30, 32 1 32", &[30, 31][..]),
            (true, "25 31 25, 26 1 25, 31 1 30", &[30, 31, 25, 26]),
            (
                false,
                "30 20 10, 31 30 10, 32 31 32, 33 1 10",
                &[30, 31, 32],
            ),
            (true, "PID PPID PGID, 31 30", &[30]),
        ] {
            assert_eq!(found(has_own_group, ps), expected, "{ps}");
        }
    }

    #[test]
    fn ps_lists_this_process() {
        let mut processes = list_processes().into_iter();
        let own = processes.find(|listed| listed.pid == Pid::this()).unwrap();
        assert_eq!(own.parent, Pid::parent());
        assert_eq!(Ok(own.group), getpgid(None));
    }
}
