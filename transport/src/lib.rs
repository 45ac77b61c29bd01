//! QUIC links between nodes, and the trust that they stand on.
//!
//! A [`Transport`] is one UDP socket with one QUIC endpoint on it.
//! Between two nodes it keeps one connection, whichever of them dialled, and shows it to its driver as a [`Link`]: three ordered sequences of frames ([`StreamKind::Control`] before [`StreamKind::Data`] before [`StreamKind::Bulk`]) and unreliable datagrams.
//! It drives `quinn-proto`, the state machine of QUIC, in the task of its caller, and returns events in batches.
//!
//! Nothing here knows what the frames mean.
//! A peer's bytes never panic and never grow memory beyond the bounds in [`Limits`]: whatever is wrong closes that one connection, and is logged in one line with the peer and the reason.
//!
//! Time comes from tokio's clock, entropy from one module, and nothing depends on hash order, so that the simulator can run whole nodes, QUIC and TLS included, on sockets in memory.

mod accept;
pub mod attach;
mod authority;
mod config;
mod connection;
mod credential;
pub mod crypto;
mod dials;
mod endpoint;
mod endpoint_keys;
mod entropy;
mod event;
mod frames;
#[cfg(test)]
mod fuzz;
mod key;
mod link;
mod log_lines;
mod packet_sizes;
mod peers;
mod port;
mod preface;
mod problem;
#[cfg(feature = "qlog")]
mod qlog;
mod quic;
mod reader;
mod readiness;
mod ready;
mod secret;
mod setup;
mod shared;
mod socket;
mod statement;
mod timers;
mod timing;
mod tls;
mod trust;
mod version;
mod visitor;
mod writer;

#[cfg(test)]
mod tests;

pub use authority::Authority;
pub use config::{BindError, Limits, Socket, TransportConfig};
pub use credential::Credential;
pub use endpoint::Transport;
pub use event::{DialError, LinkEnd, RefusalReason, StreamKind, TransportEvent};
pub use key::NodeKey;
pub use link::{CloseCode, Link, LinkStats};
#[cfg(feature = "qlog")]
pub use qlog::Qlog;
pub use secret::{MeshSecret, MeshSecrets, ParseSecretError};
pub use socket::{DatagramSocket, Received};
pub use statement::Statement;
pub use timers::{Clock, move_timer};
pub use tls::{expiry_of, expiry_warning_of};
pub use trust::{Trust, TrustError};
pub use visitor::{VisitorSending, VisitorToken, VisitorTokenError};
