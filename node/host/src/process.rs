//! What an instance runs as, and which processes belong to it.
//!
//! Its processes are the descendants of its [guardian](crate::guardian::service).
//! If that has been killed, they are found by their cgroup, their process group and the mark in their environment.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io};

use data_encoding::HEXLOWER;
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use ring::digest::{SHA256, digest};
use rolecast_membership::May;
use serde::{Deserialize, Serialize};

use crate::guardian::cgroup;
use crate::guardian::service::{Purpose, Service};
use crate::guardian::tree::{Process, ProcessTable, Stat, command_line};
use crate::settings::Limits;
use crate::store::Run;
use crate::system;

/// The variable with an instance's mark.
pub(crate) const MARK_VARIABLE: &str = "ROLECAST_RUN";
const SHELLS: [&str; 7] = ["sh", "ash", "bash", "dash", "ksh", "mksh", "zsh"];
/// Bounds the walk up the process tree.
const ANCESTORS_MAX: usize = 1_024;
/// A guess: `systemctl` answers within milliseconds, unless the machine is overloaded.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);

/// The limit of open files with which this process was started, if it has raised that.
static FILES: OnceLock<u64> = OnceLock::new();

/// Raises this process's limit of open files as far as it may. Programs get the limit that it had before, since `select` fails beyond 1,024.
pub fn raise_file_limit() {
    let files_max = system::current().files_max();
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && setrlimit(Resource::RLIMIT_NOFILE, hard.min(files_max).max(soft), hard).is_ok()
    {
        FILES.get_or_init(|| soft);
    }
}

/// Everything that defines a process: an instance is replaced when this changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    #[serde(default, skip_serializing_if = "Limits::is_empty")]
    pub(crate) limits: Limits,
}

impl Launch {
    /// The restriction for the process's certificate.
    pub(crate) fn may(&self) -> May {
        May::try_from(self.may.clone()).unwrap_or_else(|_| May::nothing())
    }

    /// A short hash that identifies this launch without revealing its environment.
    pub(crate) fn fingerprint(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        HEXLOWER.encode(&digest(&SHA256, &json).as_ref()[..4])
    }

    /// What a guardian starts for it, with further variables.
    pub(crate) fn service(&self, variables: Vec<(&str, String)>, purpose: Purpose) -> Service {
        let mut env = self.env.clone();
        // A search path may extend the daemon's, as in a shell. Other values are taken as they are.
        for (name, value) in env.iter_mut().filter(|(name, _)| name.ends_with("PATH")) {
            let inherited = std::env::var(name).unwrap_or_default();
            let own = [format!("${name}"), format!("${{{name}}}")];
            let parts = value.split(':').filter_map(|part| {
                if own.iter().any(|own| own == part) {
                    Some(inherited.as_str()).filter(|inherited| !inherited.is_empty())
                } else {
                    Some(part)
                }
            });
            *value = parts.collect::<Vec<_>>().join(":");
        }
        // Python buffers what it prints to a pipe.
        if std::env::var_os("PYTHONUNBUFFERED").is_none() {
            env.entry("PYTHONUNBUFFERED".to_owned())
                .or_insert_with(|| "1".to_owned());
        }
        env.extend(
            variables
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value)),
        );
        Service {
            command: self.command.clone(),
            env,
            user: self.user.clone(),
            directory: self.working_dir.clone(),
            files: FILES.get().copied(),
            purpose,
        }
    }
}

impl Run {
    /// Its processes that run, without the guardian.
    pub(crate) fn members(&self, table: &ProcessTable) -> Vec<Stat> {
        let mut members = match self.guardian.filter(|guardian| guardian.is_running()) {
            Some(guardian) => table.descendants(guardian.pid),
            None => self.unguarded_members(table),
        };
        members.retain(|stat| !stat.has_ended);
        members
    }

    fn unguarded_members(&self, table: &ProcessTable) -> Vec<Stat> {
        let in_cgroup = self
            .cgroup
            .as_deref()
            .map(cgroup::members)
            .unwrap_or_default();
        // The id of a group is not reused while the group has a member.
        let is_reused = |main: &Process| {
            table
                .all()
                .any(|stat| stat.process.pid == main.pid && stat.process != *main)
        };
        let main = self
            .process
            .filter(|main| main.start_time > 0 && !is_reused(main));
        let is_member = |stat: &Stat| {
            main.is_some_and(|main| stat.process == main || stat.group == main.pid)
                || in_cgroup.contains(&stat.process.pid)
                || mark_of(stat.process.pid).ok().flatten().as_ref() == Some(&self.mark)
        };
        let found = table.all().filter(is_member);
        let all = found.flat_map(|stat| {
            table
                .descendants(stat.process.pid)
                .into_iter()
                .chain([stat])
        });
        let all: BTreeMap<Process, Stat> = all.map(|stat| (stat.process, stat)).collect();
        all.into_values().collect()
    }

    /// Sends the stop signal to each process at most once: to the main process first, and to the others when their parents have exited.
    ///
    /// This lets a master drain its workers. A shell does not forward signals to the command that it waits for, so that command is signalled too.
    pub(crate) fn terminate(
        &self,
        signal: Signal,
        table: &ProcessTable,
        signalled: &mut BTreeSet<Process>,
    ) {
        let mut members = self.members(table);
        let pids: BTreeSet<i32> = members.iter().map(|stat| stat.process.pid).collect();
        match members
            .iter()
            .find(|stat| Some(stat.process) == self.process)
        {
            Some(main) => members = vec![*main],
            None => members.retain(|stat| !pids.contains(&stat.parent)),
        }
        while let Some(stat) = members.pop() {
            let is_shell = !signalled.contains(&stat.process) && is_shell(stat.process.pid);
            if signalled.contains(&stat.process) || !stat.process.signal(signal) {
                continue;
            }
            stat.process.signal(Signal::SIGCONT);
            signalled.insert(stat.process);
            // A shell's background commands ignore SIGINT.
            let children = table.children(stat.process.pid).iter().filter(|_| is_shell);
            members.extend(children.filter(|child| !child.ignores_interrupts));
        }
    }

    /// Kills its processes.
    pub(crate) fn kill(&self, table: &ProcessTable) {
        for stat in self.members(table) {
            stat.process.signal(Signal::SIGKILL);
        }
        // It may have been stopped, and then reaps nothing.
        self.guardian
            .map(|guardian| guardian.signal(Signal::SIGCONT));
    }
}

fn is_shell(pid: i32) -> bool {
    let file = command_line(pid).into_iter().next().unwrap_or_default();
    file.rsplit('/')
        .next()
        .is_some_and(|name| SHELLS.contains(&name))
}

/// The evidence for which instance a process belongs to.
#[derive(Debug, Default)]
pub(crate) struct Lineage {
    ancestors: Vec<Process>,
    group: Option<i32>,
    mark: Option<String>,
}

impl Lineage {
    /// The lineage of a process. One in another PID namespace has the id 0, and no lineage.
    pub(crate) fn of(pid: i32) -> io::Result<Self> {
        let mut lineage = Lineage::default();
        let mut next = pid;
        while next > 1 && lineage.ancestors.len() < ANCESTORS_MAX {
            let stat = match Stat::of(next) {
                // The processes of other users may be hidden.
                Err(error) if is_hidden(&error) && !nix::unistd::geteuid().is_root() => break,
                stat => stat?,
            };
            lineage.group.get_or_insert(stat.group);
            lineage.ancestors.push(stat.process);
            next = stat.parent;
        }
        lineage.mark = mark_of(pid)?;
        Ok(lineage)
    }

    /// The lineage of a node that the daemon runs for an instance.
    pub(crate) fn marked(mark: String) -> Self {
        Lineage {
            mark: Some(mark),
            ..Lineage::default()
        }
    }

    /// Whether it descends from this run, which a process cannot choose.
    pub(crate) fn descends_from(&self, run: &Run) -> bool {
        [run.guardian, run.process]
            .iter()
            .flatten()
            .any(|root| self.ancestors.contains(root))
    }

    /// Whether its environment or process group claims this run.
    pub(crate) fn names(&self, run: &Run) -> bool {
        self.mark.as_ref() == Some(&run.mark)
            || run.process.is_some_and(|main| Some(main.pid) == self.group)
    }
}

fn is_hidden(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
    )
}

/// The mark in the environment of a process, if it has one and that may be read.
fn mark_of(pid: i32) -> io::Result<Option<String>> {
    let environment = match fs::read(format!("/proc/{pid}/environ")) {
        Err(error) if is_hidden(&error) => return Ok(None),
        environment => environment?,
    };
    let mut variables = environment.split(|byte| *byte == 0);
    let mark = variables.find_map(|variable| {
        variable
            .strip_prefix(MARK_VARIABLE.as_bytes())?
            .strip_prefix(b"=")
    });
    Ok(mark.map(|mark| String::from_utf8_lossy(mark).into_owned()))
}

/// Reaps the children that have exited: guardians and orphans.
pub(crate) fn reap_all() {
    // A real-time signal has no name in `nix`, which reaps that child and then fails.
    while let Ok(WaitStatus::Exited(..) | WaitStatus::Signaled(..)) | Err(Errno::EINVAL) =
        waitpid(None, Some(WaitPidFlag::WNOHANG))
    {}
}

/// Identifies this boot of the machine, from which start times count.
pub(crate) fn boot_id() -> String {
    static ID: OnceLock<String> = OnceLock::new();
    let read = || {
        fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    ID.get_or_init(read).clone()
}

/// Whether systemd runs this process, and is shutting the machine down.
pub(crate) async fn is_machine_stopping() -> bool {
    if std::env::var_os("INVOCATION_ID").is_none() {
        return false;
    }
    let mut command = tokio::process::Command::new("systemctl");
    let asking = command.arg("is-system-running").kill_on_drop(true).output();
    let answer = tokio::time::timeout(SYSTEMCTL_TIMEOUT, asking).await;
    matches!(answer, Ok(Ok(answer)) if answer.stdout.trim_ascii() == b"stopping")
}

/// Whether the programs end with this process, because it is the first process of a container, or the child of the small init there.
pub(crate) fn ends_container() -> bool {
    let init = fs::read_to_string("/proc/1/comm").unwrap_or_default();
    let is_small = [
        "tini",
        "tini-static",
        "docker-init",
        "dumb-init",
        "catatonit",
        "podman-init",
    ]
    .contains(&init.trim());
    // An orphan has the same parent, and is not the first child.
    let is_first = |own| {
        ProcessTable::read()
            .children(1)
            .iter()
            .map(|stat| stat.process)
            .min_by_key(|process| (process.start_time, process.pid))
            .is_some_and(|first| first.pid == own)
    };
    std::process::id() == 1 || is_small && is_first(std::process::id().cast_signed())
}
