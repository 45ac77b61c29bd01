//! Real processes on real sockets: meshes of `rolecast` commands that are started, stopped, killed and lied to.
//!
//! Every wait has a condition and a long deadline, ports are the system's choice, and processes are killed when a test ends however it ends.

mod bare_quic;
mod candidates;
mod concurrent;
mod crash;
mod electors;
mod hostile;
mod join;
mod kept;
mod logs;
mod mesh;
mod names;
mod namespaces;
mod networks;
mod queues;
mod requests;
mod restart;
mod roles;
mod senders;
mod stopped;
mod talkers;

use std::ffi::OsStr;
use std::process::Command;

use rolecast_test_support::Process;

/// Starts a program with nothing of a mesh in its environment.
fn start(program: impl AsRef<OsStr>, arguments: &[&str]) -> Process {
    let mut command = Command::new(program);
    for variable in ["SEED", "SECRET", "SECRET_FILE"] {
        command.env_remove(format!("ROLECAST_{variable}"));
    }
    command.env_remove("RUST_LOG").args(arguments);
    Process::start(command)
}

/// The path of the `rolecast` command.
const ROLECAST: &str = env!("CARGO_BIN_EXE_rolecast-under-test");
