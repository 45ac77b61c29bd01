//! What process 1 of a container does for the others: it collects the dead whose parents are gone.
//!
//! The kernel makes every process whose parent has ended a child of process 1, and keeps its number until that asks how it ended.
//! The commands that this process has started itself are awaited where they were started, and left alone here.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};

/// The commands that a task awaits.
static AWAITED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

static LEFT_TO_DAEMON: AtomicBool = AtomicBool::new(false);

/// Marks a command as awaited, until this is dropped.
#[derive(Debug)]
pub(crate) struct Awaited(Option<u32>);

/// Starts a command whose end is not taken for an orphan's.
pub(crate) fn spawn<T>(
    start: impl FnOnce() -> io::Result<T>,
    id: impl FnOnce(&T) -> Option<u32>,
) -> io::Result<(T, Awaited)> {
    // Locked from before it runs: it may end at once.
    let mut awaited = awaited();
    let child = start()?;
    let id = id(&child);
    awaited.extend(id);
    Ok((child, Awaited(id)))
}

impl Drop for Awaited {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            awaited().remove(&id);
        }
    }
}

/// Leaves all children to the daemon of the machine's programs, which needs to know how they ended.
pub(crate) fn leave_to_daemon() {
    LEFT_TO_DAEMON.store(true, Ordering::Relaxed);
}

/// Reaps orphans as they end, if this is process 1, which inherits them.
pub(crate) async fn collect() {
    if std::process::id() != 1 || LEFT_TO_DAEMON.load(Ordering::Relaxed) {
        return;
    }
    let Ok(mut ended) = signal(SignalKind::child()) else {
        return;
    };
    loop {
        collect_dead();
        ended.recv().await;
    }
}

fn collect_dead() {
    let awaited = awaited();
    let dead = dead_children().into_iter();
    for id in dead.filter(|id| !awaited.contains(id)) {
        if let Ok(id) = i32::try_from(id) {
            // One that is gone has been collected.
            let _ = waitpid(Pid::from_raw(id), Some(WaitPidFlag::WNOHANG));
        }
    }
}

/// The children of this process that have ended and were not awaited yet.
fn dead_children() -> Vec<u32> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter(|&id| is_dead_child(id).unwrap_or(false))
        .collect()
}

fn is_dead_child(id: u32) -> Option<bool> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    // The name before it is in brackets, and may have some in it.
    let (_, rest) = stat.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    let state = fields.next()?;
    let parent = fields.next()?;
    Some(state == "Z" && parent.parse() == Ok(std::process::id()))
}

fn awaited() -> MutexGuard<'static, BTreeSet<u32>> {
    // A set is well-formed at every point.
    AWAITED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::process::Stdio;
    use std::time::{Duration, Instant};

    use nix::sys::prctl::set_child_subreaper;
    use tokio::io::AsyncReadExt as _;
    use tokio::process::{Child, Command};

    use super::*;

    #[tokio::test]
    async fn the_dead_are_collected_but_for_those_that_are_awaited() {
        // From here on, orphans come to this process as they come to process 1.
        set_child_subreaper(true).unwrap();
        let mut command = Command::new("sh");
        // The orphan reads until the shell is gone, which would otherwise collect it itself now and then.
        command
            .args(["-c", "exec 3<&0; cat <&3 >/dev/null & echo $!"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let (mut shell, _awaited) = spawn(|| command.spawn(), Child::id).unwrap();
        let mut said = String::new();
        let mut stdout = shell.stdout.take().unwrap();
        stdout.read_to_string(&mut said).await.unwrap();
        drop(shell.stdin.take());
        let orphan = said.trim().parse().unwrap();
        let shell_id = shell.id().unwrap();

        let deadline = Instant::now() + Duration::from_secs(60);
        while ![orphan, shell_id]
            .iter()
            .all(|id| dead_children().contains(id))
        {
            assert!(Instant::now() < deadline, "they do not end");
            std::thread::yield_now();
        }
        collect_dead();
        assert_eq!(dead_children(), [shell_id]);
        assert!(shell.wait().await.unwrap().success());
    }
}
