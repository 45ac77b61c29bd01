//! The records of the members, and the state with which they spread: gossip, fetches and anti-entropy.

pub(crate) mod antientropy;
pub(crate) mod gossip;
pub(crate) mod pieces;
pub(crate) mod registry;
pub(crate) mod stored;
pub(crate) mod wants;
