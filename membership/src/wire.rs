//! What travels between the memberships of two nodes; protocol/WIRE.md has the formats.

pub(crate) mod codec;
pub(crate) mod entry;
pub(crate) mod frame;
pub(crate) mod packet;
