//! Real processes on real sockets: meshes of `rolecast` commands that are started, stopped, killed and lied to.
//!
//! Every wait has a condition and a long deadline, ports are the system's choice, and processes are killed when a test ends however it ends.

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
mod process;
mod queues;
mod requests;
mod restart;
mod roles;
mod senders;
mod stopped;
mod talkers;

use std::time::Duration;

/// How long a test waits for anything before it gives up: far longer than it should take, because the machine may be busy.
const PATIENCE: Duration = Duration::from_secs(60);
