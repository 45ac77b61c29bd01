//! What the gateway asks of the daemon in whose process it runs.

pub(crate) mod programs;
pub(crate) mod sockets;
pub(crate) mod tenant;
