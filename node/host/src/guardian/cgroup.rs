//! A cgroup for each instance, where the daemon's own cgroup is delegated to it.
//!
//! It finds the processes of an instance even if their guardian has been killed, and enforces `memory-max` and `cpu-max`.
//! The kernel's `cgroup-v2.rst` describes the files. A machine may still have those two controllers in hierarchies of version 1.

use std::fs;
use std::path::{Path, PathBuf};

use super::service::find_all;
use super::tree::ProcessTable;
use crate::settings::Limits;

const ROOT: &str = "/sys/fs/cgroup";
const MEMBERS: &str = "cgroup.procs";
const CONTROLLERS: [&str; 2] = ["memory", "cpu"];
/// Where the daemon and its guardians move: in version 2, a cgroup that limits its children can have no processes.
const NODE: &str = "node";
/// The kernel's default period of CPU bandwidth.
const PERIOD_US: u64 = 100_000;

/// Makes a cgroup of version 2 below this process's own, if that is one that it may manage.
pub(crate) fn create(mark: &str) -> Option<PathBuf> {
    let cgroup = child(&own_v2()?, mark);
    fs::create_dir(&cgroup).ok().map(|()| cgroup)
}

/// Sets an instance's limits; returns the cgroups of version 1 that it has to enter besides, and why a limit does not apply.
pub(crate) fn limit(mark: &str, limits: Limits) -> (Vec<PathBuf>, Result<(), String>) {
    let mut entered = Vec::new();
    let mut result = Ok(());
    let quota_us = (limits.cpu_percent).map(|percent| u64::from(percent) * PERIOD_US / 100);
    for (controller, value) in CONTROLLERS.into_iter().zip([limits.memory_bytes, quota_us]) {
        let Some(value) = value else { continue };
        let set = match own_v1(controller) {
            Some(own) => limit_v1(&child(&own, mark), controller, value)
                .map(|()| entered.push(child(&own, mark))),
            None => limit_v2(mark, controller, value),
        };
        result = result.and(set.map_err(|why| format!("`{controller}-max` does not apply: {why}")));
    }
    (entered, result)
}

fn limit_v1(cgroup: &Path, controller: &str, value: u64) -> Result<(), String> {
    fs::create_dir_all(cgroup).map_err(|error| not_delegated(cgroup, &error))?;
    if controller == "cpu" {
        return write(cgroup, "cpu.cfs_quota_us", &value.to_string());
    }
    write(cgroup, "memory.limit_in_bytes", &value.to_string())?;
    // The file exists only if the kernel counts swap.
    let _ = write(cgroup, "memory.memsw.limit_in_bytes", &value.to_string());
    Ok(())
}

fn limit_v2(mark: &str, controller: &str, value: u64) -> Result<(), String> {
    let own = own_v2().ok_or_else(|| format!("the daemon has no cgroup of its own; {DELEGATE}"))?;
    let lists_it = |file| (read(&own, file).split_whitespace()).any(|name| name == controller);
    if !lists_it("cgroup.controllers") {
        let own = own.display();
        return Err(format!(
            "the cgroup {own} has no {controller} controller; {DELEGATE}"
        ));
    }
    if !lists_it("cgroup.subtree_control") {
        check_restartable()?;
        vacate(&own)?;
        write(&own, "cgroup.subtree_control", &format!("+{controller}"))?;
    }
    let cgroup = child(&own, mark);
    if controller == "cpu" {
        return write(&cgroup, "cpu.max", &format!("{value} {PERIOD_US}"));
    }
    // A leak would fill the swap space instead. The file exists only if the kernel counts swap.
    let _ = write(&cgroup, "memory.swap.max", "0");
    write(&cgroup, "memory.max", &value.to_string())
}

/// systemd starts a service in the service's own cgroup, which fails while that limits its children. A unit has to provide for that.
fn check_restartable() -> Result<(), String> {
    let has = |variable| std::env::var_os(variable).is_some();
    let lines = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let is_in_subgroup =
        (lines.lines()).any(|line| line.starts_with("0::") && line.ends_with(&format!("/{NODE}")));
    if has("INVOCATION_ID") && !is_in_subgroup && !has("ROLECAST_RESETS_CGROUP") {
        return Err("systemd could then not restart the daemon; install the current contrib/rolecast.service".to_owned());
    }
    Ok(())
}

/// Moves the daemon and the guardians, with the health checks below those, out of its cgroup. Other processes are not its to move.
fn vacate(own: &Path) -> Result<(), String> {
    let node = own.join(NODE);
    fs::create_dir_all(&node).map_err(|error| not_delegated(&node, &error))?;
    let table = ProcessTable::read();
    let guardians = find_all(&table)
        .into_iter()
        .map(|(guardian, _)| guardian.pid);
    let roots = guardians.chain([std::process::id().cast_signed()]);
    let tree = |root| {
        (table
            .descendants(root)
            .into_iter()
            .map(|stat| stat.process.pid))
        .chain([root])
    };
    let ours = Vec::from_iter(roots.flat_map(tree));
    let inside = members(own);
    if let Some(other) = inside.iter().find(|pid| !ours.contains(pid)) {
        return Err(format!(
            "the daemon shares its cgroup with the process {other}; {DELEGATE}"
        ));
    }
    for pid in inside {
        // It may have exited.
        let _ = write(&node, MEMBERS, &pid.to_string());
    }
    Ok(())
}

/// Whether the kernel has killed a process of this instance for lack of memory.
pub(crate) fn ran_out_of_memory(mark: &str) -> bool {
    let events = match own_v1("memory") {
        Some(own) => read(&child(&own, mark), "memory.oom_control"),
        None => own_v2().map_or_else(String::new, |own| read(&child(&own, mark), "memory.events")),
    };
    let mut counts = events
        .lines()
        .filter_map(|line| line.strip_prefix("oom_kill "));
    counts.any(|count| count != "0")
}

/// Moves this process into a cgroup. If that fails, the guardian alone keeps track of its tree.
pub(super) fn enter(cgroup: &Path) {
    let _ = write(cgroup, MEMBERS, "0");
}

/// Moves this process from an instance's cgroup back to that of the daemon.
pub(super) fn leave(cgroup: &Path) {
    if let Some(own) = cgroup.parent()
        && write(&own.join(NODE), MEMBERS, "0").is_err()
    {
        enter(own);
    }
}

/// The ids of the processes in a cgroup.
pub(crate) fn members(cgroup: &Path) -> Vec<i32> {
    let members = read(cgroup, MEMBERS);
    members.lines().filter_map(|pid| pid.parse().ok()).collect()
}

/// Removes an instance's cgroups, if they are still there and empty.
pub(crate) fn remove(mark: &str) {
    for own in CONTROLLERS.into_iter().filter_map(own_v1).chain(own_v2()) {
        let _ = fs::remove_dir(child(&own, mark));
    }
}

fn child(own: &Path, mark: &str) -> PathBuf {
    own.join(format!("program-{mark}"))
}

/// Version 2 is mounted alone, or beside the hierarchies of version 1.
fn own_v2() -> Option<PathBuf> {
    let own = own_path("")?;
    let mut candidates = ["", "unified"]
        .into_iter()
        .map(|mount| Path::new(ROOT).join(mount).join(&own));
    candidates.find(|own| own.join("cgroup.controllers").exists())
}

fn own_v1(controller: &str) -> Option<PathBuf> {
    Some(Path::new(ROOT).join(controller).join(own_path(controller)?))
}

/// This process's place in the hierarchy with this controller, or in that of version 2 for none.
fn own_path(controller: &str) -> Option<String> {
    let lines = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = lines.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers
            .split(',')
            .any(|name| name == controller)
            .then_some(path)
    })?;
    let own = own
        .rsplit_once('/')
        .filter(|(_, last)| *last == NODE)
        .map_or(own, |(above, _)| above);
    // Root could write to the cgroups of the whole machine and of a login session, which belong to others.
    let is_foreign = own.is_empty() || matches!(own.rsplit_once('.'), Some((_, "scope" | "slice")));
    (!is_foreign).then(|| own.to_owned())
}

fn read(cgroup: &Path, file: &str) -> String {
    fs::read_to_string(cgroup.join(file)).unwrap_or_default()
}

fn write(cgroup: &Path, file: &str, value: &str) -> Result<(), String> {
    let path = cgroup.join(file);
    fs::write(&path, value).map_err(|error| not_delegated(&path, &error))
}

fn not_delegated(path: &Path, error: &std::io::Error) -> String {
    format!("{} cannot be written: {error}; {DELEGATE}", path.display())
}

const DELEGATE: &str = "run it as a systemd service with Delegate=yes";
