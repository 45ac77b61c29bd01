//! The host daemon: it starts, supervises and replaces the programs of one machine, and admits processes to the mesh.
//!
//! | module | what it does |
//! | --- | --- |
//! | `settings` | the configuration |
//! | `daemon` | the one task that owns all state; begin here |
//! | `program` | reconciles the instances of one program with the desired number and version |
//! | `scale`, `demand` | how many instances should run, and what the mesh asks for |
//! | `instance` | the phases of one process: starting, ready, stopping |
//! | `checks` | health checks |
//! | `process` | which processes belong to an instance, and how they are signalled |
//! | [`guardian`] | runs a command, so that none of its processes escapes |
//! | [`system`] | what only Linux has, and its replacement on other systems |
//! | `tenants` | instances that work over HTTP: their tokens, and the nodes that act for them |
//! | `versions` | copies of deployed files and data |
//! | `background` | work that may wait for a disk, on threads of its own |
//! | `store` | what persists across restarts: the state, running processes, logs |
//! | `socket` | the Unix socket, for processes that attach and for commands |
//! | `admission` | which processes may attach, and what they are told |
//! | `remote`, `operator` | signed orders from other machines |
//! | [`control`] | the requests and responses of control commands |

mod admission;
mod background;
mod checks;
pub mod control;
mod daemon;
mod demand;
pub mod guardian;
mod instance;
mod operator;
mod process;
mod program;
mod refusals;
mod remote;
mod scale;
mod settings;
mod socket;
mod store;
pub mod system;
mod tenants;
mod versions;

pub use admission::Mesh;
pub use daemon::{Daemon, Event, Hooks, Reloaded, ReloadedKeys};
pub use operator::{Operator, OperatorKey};
pub use process::raise_file_limit;
pub use refusals::Refusals;
pub use remote::{HOST_ROLE, Remote};
pub use rolecast_membership::May;
pub use rolecast_membership::START_PREFIX;
pub use rolecast_transport::attach::{find_socket, user_state_directory};
pub use settings::{
    Check, Limits, Program, Replace, Resolved, Settings, Test, check_order, default_directory,
    default_socket, development_socket, signal_named,
};
pub use store::create_public;
pub use tenants::{Tenant, Tenants};
