//! The host daemon: it starts, watches and replaces the programs of one machine, and lets processes into the mesh.
//!
//! | module | what it does |
//! | --- | --- |
//! | `settings` | what the configuration file says |
//! | `daemon` | the one task that owns all state; begin here |
//! | `program` | brings the instances of one program to the wanted number and version |
//! | `instance` | the phases of one process: starting, ready, stopping |
//! | `process` | starts, recognises and signals processes |
//! | `store` | what outlasts the daemon: versions, running processes, logs |
//! | `socket` | the Unix socket, for processes that attach and for commands |
//! | [`control`] | what commands ask, and the answers |

pub mod control;
mod daemon;
mod instance;
mod process;
mod program;
mod settings;
mod socket;
mod store;

pub use daemon::{Daemon, Event, Mesh};
pub use rolecast_transport::attach::find_socket;
pub use settings::{Check, Program, Settings, check_order, default_directory, default_socket};
