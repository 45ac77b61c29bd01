//! Linux, where a guardian is a subreaper, so that no process escapes it by forking twice or starting a session.

use std::ffi::CString;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::{fs, io};

use futures_util::future::BoxFuture;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{self, Pid, ROOT, User};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{CommandTree, GuardedCommand, System};
use crate::guardian::tree;

pub(super) struct Linux;

/// The descendants of a subreaper.
struct Descendants(Pid);

impl System for Linux {
    fn prepare_process(&self) {}

    fn files_max(&self) -> u64 {
        // The kernel refuses an unlimited value.
        1 << 20
    }

    fn own_executable(&self) -> io::Result<PathBuf> {
        // This works also after an upgrade has replaced the file.
        Ok("/proc/self/exe".into())
    }

    fn is_ignored(&self, signal: Signal) -> Option<bool> {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let ignored = status
            .lines()
            .find_map(|line| line.strip_prefix("SigIgn:"))?;
        let ignored = u64::from_str_radix(ignored.trim(), 16).ok()?;
        // The mask's lowest bit stands for signal 1.
        Some(ignored & (1 << (signal as i32 - 1)) != 0)
    }

    fn is_output_closed(&self) -> bool {
        let stdout = io::stdout();
        // Linux reports `POLLERR` without being asked for it.
        let mut pipe = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
        // If this fails, the next write says more.
        let asked = poll(&mut pipe, PollTimeout::ZERO);
        let closed = |events: PollFlags| events.contains(PollFlags::POLLERR);
        asked.is_ok() && pipe[0].revents().is_some_and(closed)
    }

    fn output_closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let stdout = io::stdout().as_fd().try_clone_to_owned();
            #[expect(
                deprecated,
                reason = "its successor is unsafe, for types that do not own their descriptor"
            )]
            let watched = stdout.and_then(|stdout| AsyncFd::with_interest(stdout, Interest::ERROR));
            // A file cannot be watched, and has no reader to lose.
            while let Ok(watched) = &watched
                && let Ok(mut ready) = watched.ready(Interest::ERROR).await
            {
                if self.is_output_closed() {
                    return;
                }
                ready.clear_ready();
            }
            std::future::pending::<()>().await;
        })
    }

    fn adopt_orphans(&self) -> nix::Result<()> {
        prctl::set_child_subreaper(true)
    }

    fn become_guardian(&self) {
        // `pkill rolecast` and `killall rolecast` spare a process of another name.
        let _ = prctl::set_name(c"guardian");
        // Linux has supported it since 3.4.
        let _ = self.adopt_orphans();
    }

    fn die_with_parent(&self) {
        // Without it, only a guardian that is killed leaves the command running.
        let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    }

    fn shares_process_group(&self) -> bool {
        true
    }

    fn guard(&self, _: GuardedCommand) -> Box<dyn CommandTree> {
        Box::new(Descendants(Pid::this()))
    }

    fn kill_below(&self, guardian: Pid) {
        Descendants(guardian).kill_at_once();
    }

    fn kill_unguarded(&self, command: GuardedCommand) {
        // The command itself has died with its guardian.
        if command.has_own_group {
            // The group may already be gone.
            let _ = killpg(command.pid, Signal::SIGKILL);
        }
    }

    fn can_supervise(&self) -> bool {
        true
    }

    fn become_user(&self, user: &User) -> nix::Result<()> {
        let name = CString::new(user.name.clone()).unwrap_or_default();
        // The groups come first, because only root may change them.
        unistd::initgroups(&name, user.gid)?;
        unistd::setgid(user.gid)?;
        // The saved id stays root, which lets `become_root` return.
        unistd::setresuid(user.uid, user.uid, ROOT)
    }

    fn become_root(&self) {
        // This cannot be refused, because `become_user` has kept root as the saved id.
        let _ = unistd::setresuid(ROOT, ROOT, ROOT);
    }
}

impl CommandTree for Descendants {
    fn has_orphans(&mut self) -> bool {
        // Orphans become children of a subreaper, so a guardian without children has none.
        false
    }

    fn remember(&mut self) {}

    fn remember_if_due(&mut self) {}

    fn signal(&mut self, signal: Signal) -> usize {
        tree::signal_descendants(self.0, signal)
    }

    fn kill_at_once(&mut self) -> usize {
        self.signal(Signal::SIGSTOP);
        self.signal(Signal::SIGKILL)
    }
}
