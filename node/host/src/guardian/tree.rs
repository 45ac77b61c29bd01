//! Finds and signals the descendants of a process.

use std::collections::BTreeMap;
use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Makes this process the parent of every descendant whose own parent ends.
pub(super) fn become_subreaper() {
    // Linux has supported it since 3.4.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_child_subreaper(true);
}

/// Kills the descendants, having stopped them all first: a process that outlived the writer of its pipe would read a clean end.
pub(super) fn kill_at_once(root: Pid) -> usize {
    signal_descendants(root, Signal::SIGSTOP);
    signal_descendants(root, Signal::SIGKILL)
}

/// Signals every descendant that has not ended; returns how many that reached.
///
/// A process that forks meanwhile may be missed, so a caller that kills repeats this until it returns 0.
pub(super) fn signal_descendants(root: Pid, signal: Signal) -> usize {
    let mut children: BTreeMap<i32, Vec<(i32, bool)>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let id = entry.file_name().to_str().and_then(|id| id.parse().ok());
        if let Some((id, (parent, runs))) = id.and_then(|id| Some((id, parent_of(id)?))) {
            children.entry(parent).or_default().push((id, runs));
        }
    }
    let (mut parents, mut reached) = (vec![root.as_raw()], 0);
    while let Some(parent) = parents.pop() {
        for (id, runs) in children.remove(&parent).unwrap_or_default() {
            // The first thread of a process may have ended before the others, so zombies are signalled too.
            let is_reached = kill(Pid::from_raw(id), signal).is_ok();
            reached += usize::from(is_reached && runs);
            parents.push(id);
        }
    }
    reached
}

/// The parent of a process, and whether the process is no zombie.
fn parent_of(id: i32) -> Option<(i32, bool)> {
    let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The name before the fields is in brackets, and may hold any bytes.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let runs = fields.next()? != "Z";
    Some((fields.next()?.parse().ok()?, runs))
}
