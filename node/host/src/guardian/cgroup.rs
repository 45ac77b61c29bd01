//! A cgroup for each instance, where the daemon's own cgroup is delegated to it.
//!
//! It finds the processes of an instance even if their guardian has been killed.

use std::fs;
use std::path::{Path, PathBuf};

/// Where cgroups of version 2 are mounted: alone, or beside those of version 1.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
const MEMBERS: &str = "cgroup.procs";

/// Makes a cgroup below this process's own, if that is one that it may manage.
pub(crate) fn create(name: &str) -> Option<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = own.lines().find_map(|line| line.strip_prefix("0::/"))?;
    // Root could write to the cgroups of the whole machine and of a login session, which belong to others.
    if own.is_empty()
        || own
            .rsplit_once('.')
            .is_some_and(|(_, kind)| kind == "scope")
    {
        return None;
    }
    let mut parents = MOUNTS.iter().map(|mount| Path::new(mount).join(own));
    let parent = parents.find(|parent| parent.join("cgroup.controllers").exists())?;
    let cgroup = parent.join(format!("program-{name}"));
    fs::create_dir(&cgroup).ok().map(|()| cgroup)
}

/// Moves this process into a cgroup. If that fails, the guardian alone keeps track of its tree.
pub(super) fn enter(cgroup: &Path) {
    let _ = fs::write(cgroup.join(MEMBERS), "0");
}

/// The ids of the processes in a cgroup.
pub(crate) fn members(cgroup: &Path) -> Vec<i32> {
    let members = fs::read_to_string(cgroup.join(MEMBERS)).unwrap_or_default();
    members.lines().filter_map(|pid| pid.parse().ok()).collect()
}

/// Removes a cgroup, if it is still there and empty.
pub(crate) fn remove(cgroup: &Path) {
    let _ = fs::remove_dir(cgroup);
}
