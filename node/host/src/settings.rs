//! The daemon's configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use rolecast::RoleName;
use rolecast_membership::May;
use rolecast_transport::attach::{
    SOCKET_VARIABLE, SYSTEM_SOCKET, home_socket, user_socket, user_state_directory,
};
use serde::{Deserialize, Deserializer, Serialize};

use crate::operator::Operator;

/// The daemon's part of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The socket for attaching processes and for control commands.
    pub socket: PathBuf,
    /// The users that may attach, besides root, the daemon's own and those of its programs.
    pub users: Vec<String>,
    /// The operators whose signed orders from other machines are accepted.
    pub operators: Vec<Operator>,
    /// Where versions, logs and the list of running processes are kept.
    pub directory: PathBuf,
    /// The programs, by name.
    pub programs: BTreeMap<String, Program>,
    /// Whether the daemon stops its programs when it ends, even if they could outlive it.
    pub stops_programs: bool,
}

impl Settings {
    /// Refuses programs on a system that cannot supervise them.
    pub(crate) fn check_system(&self) -> Result<(), String> {
        match self.programs.keys().next() {
            Some(name) if !crate::system::current().can_supervise() => Err(format!(
                "supervising programs needs Linux: remove [program.{name}] from the configuration, and start that program yourself"
            )),
            _ => Ok(()),
        }
    }
}

/// A `[program.NAME]` of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Program {
    /// The file and its arguments; never empty.
    pub command: Vec<String>,
    /// How many processes run, at least.
    pub instances: u32,
    /// How many run while jobs wait for a worker, if that is more.
    pub instances_up_to: Option<u32>,
    /// Whether it runs only after a message was sent to one of its roles that had no holder.
    pub is_on_demand: bool,
    /// How long without work before it stops, or scales down by one instance.
    pub idle_stop: Option<Duration>,
    /// The roles that it may hold and send to.
    pub may: May,
    /// An instance is ready when it holds these roles, works for these queues, has claimed them as unique roles, or subscribes to these patterns.
    #[serde(deserialize_with = "roles_and_patterns")]
    pub roles: Vec<RoleName>,
    /// The programs that must be ready before an instance starts.
    pub after: Vec<String>,
    /// A health check that an instance must pass.
    pub check: Option<Check>,
    /// An instance that is not ready after this time has failed.
    pub ready_within: Duration,
    /// An instance that has not exited this long after it was told to stop is killed.
    pub stop_within: Duration,
    /// Variables besides those of the daemon.
    pub env: BTreeMap<String, String>,
    /// The user to run as, if not the daemon's.
    pub user: Option<String>,
    /// The working directory as configured: it may lead through a symlink that is switched.
    pub directory: PathBuf,
    /// Where `directory` and the command's file led when they were last [resolved](Program::resolve).
    pub resolved: Resolved,
    /// The name of the stop signal, such as `SIGTERM`.
    pub stop_signal: String,
    /// How an instance is replaced, if the configuration says.
    pub replace: Option<Replace>,
    /// How many good versions are kept, with the current one.
    pub keep_versions: usize,
    /// What each instance may use.
    pub limits: Limits,
}

/// What all processes of an instance may use together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// `memory-max`.
    pub memory_bytes: Option<u64>,
    /// `cpu-max`, where 100 is one core.
    pub cpu_percent: Option<u32>,
}

impl Limits {
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
    pub(crate) fn is_empty(&self) -> bool {
        *self == Limits::default()
    }
}

/// Directories with their symlinks resolved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolved {
    pub(crate) working_dir: PathBuf,
    /// The directory of the command's file, if that is named by a path.
    pub(crate) home: Option<PathBuf>,
}

/// Whether a successor starts beside the instance that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replace {
    /// It does, and the old one stops when the successor is ready.
    StartFirst,
    /// It starts when the old one has ended.
    StopFirst,
}

/// What a health check tests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Test {
    /// It replies to a request with this payload.
    Request(String),
    /// It answers a `GET` with a status below 400.
    Http {
        /// A host and a port.
        address: String,
        /// What follows them in the URL.
        path: String,
    },
    /// It accepts a connection at this host and port.
    Tcp(String),
    /// This command, run as the program is, ends with code 0.
    Command(Vec<String>),
}

/// A health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// What is tested.
    pub test: Test,
    /// The time between two checks.
    pub every: Duration,
    /// How long a check may take.
    pub within: Duration,
}

/// The signal with this name, with or without `SIG`, in either case.
#[must_use]
pub fn signal_named(name: &str) -> Option<Signal> {
    let name = name.trim().to_ascii_uppercase();
    format!("SIG{}", name.trim_start_matches("SIG"))
        .parse()
        .ok()
}

/// The `Deserialize` of [`RoleName`] is for names from peers, and refuses patterns.
fn roles_and_patterns<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<RoleName>, D::Error> {
    let names = Vec::<String>::deserialize(from)?;
    let roles = names.iter().map(|name| RoleName::address(name));
    roles
        .collect::<Result<_, _>>()
        .map_err(serde::de::Error::custom)
}

impl Program {
    /// Its `roles` without the patterns: only these take requests, and start it on demand.
    pub fn held_roles(&self) -> impl Iterator<Item = &RoleName> {
        self.roles.iter().filter(|role| !role.is_pattern())
    }

    /// Resolves the symlinks in the paths of its directory and its file.
    pub fn resolve(&mut self) {
        let working_dir = self
            .directory
            .canonicalize()
            .unwrap_or_else(|_| self.directory.clone());
        let file = self.command.first().filter(|file| file.contains('/'));
        let home = file.and_then(|file| working_dir.join(file).parent()?.canonicalize().ok());
        self.resolved = Resolved { working_dir, home };
    }

    /// Whether its check is one for a server, which may take long to start and to stop.
    pub(crate) fn has_server_check(&self) -> bool {
        self.check
            .as_ref()
            .is_some_and(|check| !matches!(check.test, Test::Request(_)))
    }

    /// How many processes run at most.
    #[must_use]
    pub fn instances_max(&self) -> u32 {
        self.instances_up_to.unwrap_or(0).max(self.instances)
    }

    /// Whether the number of its processes follows the load.
    #[must_use]
    pub fn is_elastic(&self) -> bool {
        self.is_on_demand || self.instances < self.instances_max()
    }

    /// Returns this program with no instances to run.
    pub(crate) fn without_instances(&self) -> Self {
        Program {
            instances: 0,
            instances_up_to: None,
            is_on_demand: false,
            ..self.clone()
        }
    }
}

impl Default for Program {
    fn default() -> Self {
        Program {
            command: Vec::new(),
            instances: 1,
            instances_up_to: None,
            is_on_demand: false,
            idle_stop: None,
            may: May::ALL,
            roles: Vec::new(),
            after: Vec::new(),
            check: None,
            ready_within: Duration::from_secs(30),
            stop_within: Duration::from_secs(30),
            env: BTreeMap::new(),
            user: None,
            directory: PathBuf::new(),
            resolved: Resolved::default(),
            stop_signal: Signal::SIGTERM.to_string(),
            replace: None,
            keep_versions: 3,
            limits: Limits::default(),
        }
    }
}

impl Default for Check {
    fn default() -> Self {
        Check {
            test: Test::Request("ping".to_owned()),
            every: Duration::from_secs(10),
            within: Duration::from_secs(1),
        }
    }
}

/// Checks that `after` names programs that exist, and has no cycle.
///
/// # Errors
/// `after` names an unknown program, or has a cycle.
pub fn check_order(programs: &BTreeMap<String, Program>) -> Result<(), String> {
    for (name, program) in programs {
        if let Some(unknown) = program
            .after
            .iter()
            .find(|other| !programs.contains_key(*other))
        {
            return Err(format!(
                "the program `{name}` starts after `{unknown}`, and there is no [program.{unknown}]"
            ));
        }
    }
    let mut waiting: BTreeMap<&String, &Program> = programs.iter().collect();
    let awaited = |waiting: &BTreeMap<&String, &Program>, name: &String| {
        programs[name]
            .after
            .iter()
            .find(|other| waiting.contains_key(other))
    };
    while let Some(&free) = waiting
        .keys()
        .find(|name| awaited(&waiting, name).is_none())
    {
        waiting.remove(free);
    }
    // Each program that is left waits for another one that is left, so following them leads into a cycle.
    let mut path: Vec<&str> = Vec::new();
    let mut next = waiting.keys().next().copied();
    while let Some(name) = next {
        if let Some(first) = path.iter().position(|seen| seen == name) {
            let cycle = path[first..].join(" after ");
            return Err(format!(
                "programs wait for each other, so none could start: {cycle} after {name}"
            ));
        }
        path.push(name);
        next = awaited(&waiting, name);
    }
    Ok(())
}

/// The socket of a daemon whose configuration names none.
#[must_use]
pub fn default_socket() -> PathBuf {
    let own = user_socket().filter(|_| !geteuid().is_root());
    own.unwrap_or_else(|| SYSTEM_SOCKET.into())
}

/// The socket of `rolecast dev`: a place that this user can write to, and where its commands look.
#[must_use]
pub fn development_socket() -> Option<PathBuf> {
    match std::env::var_os(SOCKET_VARIABLE) {
        Some(named) => (!named.is_empty()).then(|| named.into()),
        None if geteuid().is_root() => Some(default_socket()),
        None => user_socket().or_else(home_socket),
    }
}

/// The directory of a daemon without a state directory: one for each configuration file, which is given as an absolute path.
#[must_use]
pub fn default_directory(config: &Path) -> PathBuf {
    let base = user_state_directory()
        .filter(|_| !geteuid().is_root())
        .unwrap_or_else(|| "/var/lib/rolecast".into());
    base.join("programs")
        .join(config.strip_prefix("/").unwrap_or(config))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(programs: &[(&str, &[&str])]) -> Result<(), String> {
        let program = |(name, after): &(&str, &[&str])| {
            let after = after.iter().map(ToString::to_string).collect();
            (
                (*name).to_owned(),
                Program {
                    after,
                    ..Program::default()
                },
            )
        };
        check_order(&programs.iter().map(program).collect())
    }

    #[test]
    fn a_cycle_is_named_without_what_only_leads_to_it() {
        assert_eq!(
            order(&[("a", &["b", "c"]), ("b", &["c"]), ("c", &[])]),
            Ok(())
        );
        let cycle = order(&[("a", &["b"]), ("b", &["d", "c"]), ("c", &["b"]), ("d", &[])]);
        assert!(cycle.unwrap_err().ends_with(": b after c after b"));
        assert!(
            order(&[("a", &["a"])])
                .unwrap_err()
                .ends_with(": a after a")
        );
        assert!(
            order(&[("a", &["x"])])
                .unwrap_err()
                .ends_with("no [program.x]")
        );
    }
}
