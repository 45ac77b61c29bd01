//! Starting, recognising and signalling processes.
//!
//! The kernel reuses process ids, so a process is named by its id and its start time.
//! Each instance is a process group of its own, and has a mark in its environment that its descendants inherit.
//! The mark finds those that have left the group.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::{Pid, Uid, User, geteuid};
use rolecast_membership::May;
use serde::{Deserialize, Serialize};

/// One process, which no later one with the same id is taken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// In clock ticks since the machine booted.
    start_time: u64,
}

/// All that decides what a process is: an instance is replaced when this changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) command: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) user: Option<String>,
    pub(crate) working_dir: PathBuf,
    pub(crate) version: u32,
    /// Rises with each `restart`.
    pub(crate) generation: u32,
    /// The roles to which it is restricted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) may: Option<Vec<String>>,
}

/// The variable with an instance's mark.
pub(crate) const MARK_VARIABLE: &str = "ROLECAST_RUN";

/// What the daemon may have been given, and its programs must not inherit.
const WITHHELD: [&str; 4] = [
    "ROLECAST_SECRET",
    "ROLECAST_SECRET_FILE",
    "ROLECAST_SEED",
    "ROLECAST_DATA",
];

impl Launch {
    /// The restriction for the process's certificate.
    pub(crate) fn may(&self) -> May {
        May::try_from(self.may.clone()).unwrap_or_else(|_| May::nothing())
    }

    /// Starts the process, with further variables and with its output appended to `log`. An error is a sentence.
    pub(crate) fn spawn(&self, variables: &[(&str, String)], log: File) -> Result<Process, String> {
        let (file, arguments) = self.command.split_first().expect("a command has a file");
        let mut command = Command::new(file);
        for variable in WITHHELD {
            command.env_remove(variable);
        }
        if let Some(name) = &self.user {
            let user = find_user(name)?;
            if user.uid != geteuid() {
                if !geteuid().is_root() {
                    return Err(format!(
                        "it cannot run as the user {name}, because the daemon is not root"
                    ));
                }
                command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
            }
            command
                .env("HOME", user.dir)
                .env("USER", &user.name)
                .env("LOGNAME", &user.name);
        }
        let errors = log.try_clone().map_err(|error| error.to_string())?;
        command
            .args(arguments)
            .envs(&self.env)
            .envs(variables.iter().cloned());
        command.current_dir(&self.working_dir).process_group(0);
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
        // `reap` waits for it, as for all children.
        let child = command.spawn().map_err(|error| explain(file, &error))?;
        let pid = i32::try_from(child.id()).expect("process ids are positive");
        let start_time = Stat::of(pid).map_or(0, |stat| stat.start_time);
        Ok(Process { pid, start_time })
    }
}

impl Process {
    /// Whether it runs; one that has ended and was not reaped does not.
    pub(crate) fn is_running(self) -> bool {
        match Stat::of(self.pid) {
            Some(stat) => stat.start_time == self.start_time && !stat.has_ended,
            // Without a free file descriptor nothing can be read, and that is not the process's end.
            None => Path::new("/proc").join(self.pid.to_string()).exists(),
        }
    }

    /// Signals its group, unless the process is gone and its id may be another's.
    pub(crate) fn signal_group(self, signal: Signal) {
        if self.stat().is_some() {
            // A program may have put itself into another group.
            let pid = Pid::from_raw(self.pid);
            let _ = killpg(pid, signal).or_else(|_| kill(pid, signal));
        }
    }

    fn stat(self) -> Option<Stat> {
        Stat::of(self.pid).filter(|stat| stat.start_time == self.start_time)
    }
}

/// The next child that has ended, with how it ended. It keeps its id, and so its group's, until [`reap`] is called.
pub(crate) fn ended_child() -> Option<(i32, String)> {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    match waitid(Id::All, flags) {
        Ok(WaitStatus::Exited(pid, code)) => {
            Some((pid.as_raw(), format!("it ended with code {code}")))
        }
        Ok(WaitStatus::Signaled(pid, signal, _)) => {
            Some((pid.as_raw(), format!("it was killed by {signal}")))
        }
        // A real-time signal, for which `nix` has no name and does not say which child it ended.
        Err(nix::Error::EINVAL) => {
            let own = |stat: Stat| stat.has_ended && stat.parent == Pid::this().as_raw();
            let pid = all_pids().find(|&pid| Stat::of(pid).is_some_and(own))?;
            Some((pid, "it was killed by a signal".to_owned()))
        }
        _ => None,
    }
}

/// Lets the kernel forget a child that has ended.
pub(crate) fn reap(pid: i32) {
    let _ = waitpid(Pid::from_raw(pid), Some(WaitPidFlag::WNOHANG));
}

/// Kills the processes that carry an instance's mark; returns whether there were any.
pub(crate) fn kill_marked(mark: &str) -> bool {
    let marked = all_pids().filter(|&pid| mark_of(pid).as_deref() == Some(mark));
    marked
        .filter(|&pid| kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok())
        .count()
        > 0
}

/// The mark in the environment of a process.
pub(crate) fn mark_of(pid: i32) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environment.split(|byte| *byte == 0);
    let mark = variables.find_map(|variable| {
        variable
            .strip_prefix(MARK_VARIABLE.as_bytes())?
            .strip_prefix(b"=")
    })?;
    String::from_utf8(mark.to_vec()).ok()
}

/// The group of a process.
pub(crate) fn group_of(pid: i32) -> Option<i32> {
    Stat::of(pid).map(|stat| stat.group)
}

/// What tells this boot of the machine from all others: start times count from it.
pub(crate) fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// A user by name or number. An error is a sentence.
pub(crate) fn find_user(name: &str) -> Result<User, String> {
    let by_number = || User::from_uid(Uid::from_raw(name.parse().ok()?)).ok()?;
    let user = User::from_name(name).ok().flatten().or_else(by_number);
    user.ok_or_else(|| format!("there is no user {name} on this machine"))
}

/// Why a file could not be started.
fn explain(file: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound if Path::new(file).is_file() => format!(
            "{file} cannot be started, because the interpreter in its first line does not exist; line ends of Windows have that effect too"
        ),
        io::ErrorKind::NotFound if file.contains('/') => format!("{file} does not exist"),
        io::ErrorKind::NotFound if file.contains(' ') => format!(
            "there is no program `{file}`: write the file and each argument as a text of its own, or use [\"sh\", \"-c\", \"..\"]"
        ),
        io::ErrorKind::NotFound => format!("{file} is not in the daemon's PATH"),
        io::ErrorKind::PermissionDenied => format!(
            "{file} is not executable for its user (`chmod +x` makes it so), or that user may not enter its directory or the configuration file's"
        ),
        _ => format!("{file} cannot be started: {error}"),
    }
}

fn all_pids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// What `/proc/PID/stat` says; see proc(5).
struct Stat {
    has_ended: bool,
    parent: i32,
    group: i32,
    start_time: u64,
}

impl Stat {
    fn of(pid: i32) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        // The name before the fields is in brackets, and may hold any bytes.
        let stat = String::from_utf8_lossy(&stat);
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        Some(Stat {
            has_ended: matches!(*fields.first()?, "Z" | "X"),
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            start_time: fields.get(19)?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_the_same_id_and_another_start_time_is_left_alone() {
        let mut child = Command::new("sleep")
            .arg("60")
            .process_group(0)
            .spawn()
            .unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let start_time = Stat::of(pid).unwrap().start_time;
        let former = Process {
            pid,
            start_time: start_time - 1,
        };
        assert!(!former.is_running());
        former.signal_group(Signal::SIGKILL);
        Process { pid, start_time }.signal_group(Signal::SIGTERM);
        let signal = std::os::unix::process::ExitStatusExt::signal(&child.wait().unwrap());
        assert_eq!(signal, Some(Signal::SIGTERM as i32));
    }
}
