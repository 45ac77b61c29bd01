//! What the command needs from the operating system, where Linux offers more than POSIX.
//!
//! `linux.rs` uses `/proc` and `prctl`. `posix.rs` serves macOS, with the weaker promises that `docs/start/macos.md` states.
//! `ROLECAST_SYSTEM=posix` selects it on Linux too, so that it can be tested there.
//! The code that supervises programs reads `/proc` itself, and runs only if [`System::can_supervise`] says so.

#[cfg(target_os = "linux")]
mod linux;
mod posix;

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;

use futures_util::future::BoxFuture;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, User};

/// The variable that selects an implementation.
const VARIABLE: &str = "ROLECAST_SYSTEM";

/// The operations that differ between systems.
pub trait System: Sync {
    /// Adjusts the limits of a command that has just started.
    fn prepare_process(&self);

    /// The highest limit of open files that is worth asking for.
    fn files_max(&self) -> u64;

    /// The path with which this process starts itself again.
    ///
    /// # Errors
    /// The system does not tell.
    fn own_executable(&self) -> io::Result<PathBuf>;

    /// Whether this process ignores a signal; `None` if that cannot be found out. It may block for some milliseconds.
    fn is_ignored(&self, signal: Signal) -> Option<bool>;

    /// Whether the standard output is a pipe whose reader is gone.
    fn is_output_closed(&self) -> bool;

    /// Resolves when [`is_output_closed`](Self::is_output_closed) holds. Cancel safe.
    fn output_closed(&self) -> BoxFuture<'_, ()>;

    /// Makes this process the parent of every descendant whose own parent ends, where that is possible.
    ///
    /// # Errors
    /// The system has refused.
    fn adopt_orphans(&self) -> nix::Result<()>;

    /// Prepares this process for guarding a command.
    fn become_guardian(&self);

    /// Has this process killed when its parent ends, where that is possible.
    fn die_with_parent(&self);

    /// Whether a foreground command joins the process group of its caller, as it must to read from a terminal.
    fn shares_process_group(&self) -> bool;

    /// The processes of a command that this process guards.
    fn guard(&self, command: GuardedCommand) -> Box<dyn CommandTree>;

    /// Kills the processes below a guardian without its help, where that is possible.
    fn kill_below(&self, guardian: Pid);

    /// Kills what can still be found of a command whose guardian was killed.
    fn kill_unguarded(&self, command: GuardedCommand);

    /// Whether a daemon may run programs.
    fn can_supervise(&self) -> bool;

    /// Makes this process of root act as a user with all its groups, until [`become_root`](Self::become_root).
    ///
    /// # Errors
    /// The system has refused, or cannot supervise programs.
    fn become_user(&self, user: &User) -> nix::Result<()>;

    /// Undoes [`become_user`](Self::become_user).
    fn become_root(&self);
}

/// A command that a guardian has started.
#[derive(Clone, Copy, Debug)]
pub struct GuardedCommand {
    pub(crate) pid: Pid,
    /// Whether it was started in a process group of its own, which has the same id.
    pub(crate) has_own_group: bool,
}

/// A command and its descendants, as their guardian sees them.
pub trait CommandTree {
    /// Whether any of them is left although the guardian has no child.
    fn has_orphans(&mut self) -> bool;

    /// Finds those that the end of their parents would hide, as a signal to the command may cause it.
    fn remember(&mut self);

    /// Does the same from time to time, if the command has no process group that holds them together.
    fn remember_if_due(&mut self);

    /// Signals all of them; returns how many that reached.
    fn signal(&mut self, signal: Signal) -> usize;

    /// Stops all of them and then kills them, so that none reads a clean end from a pipe; returns how many that reached.
    fn kill_at_once(&mut self) -> usize;
}

/// The implementation that this process uses.
#[must_use]
pub fn current() -> &'static dyn System {
    static CURRENT: OnceLock<&'static dyn System> = OnceLock::new();
    *CURRENT.get_or_init(|| selected().unwrap_or(NATIVE))
}

/// Checks the selection, and prepares this process.
///
/// # Errors
/// `ROLECAST_SYSTEM` names no implementation.
pub fn init() -> Result<(), String> {
    selected()?.prepare_process();
    Ok(())
}

fn selected() -> Result<&'static dyn System, String> {
    match std::env::var_os(VARIABLE).as_deref() {
        Some(name) if name == OsStr::new("posix") => Ok(&posix::Posix),
        Some(name) if !name.is_empty() => Err(format!(
            "{VARIABLE} is {name:?}: set it to `posix`, or leave it unset"
        )),
        _ => Ok(NATIVE),
    }
}

#[cfg(target_os = "linux")]
const NATIVE: &dyn System = &linux::Linux;
#[cfg(not(target_os = "linux"))]
const NATIVE: &dyn System = &posix::Posix;
