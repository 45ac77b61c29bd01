//! Event streams: the roles that the node holds for readers, and what has arrived for them.

pub(crate) mod arrivals;
pub(crate) mod backlog;
pub(crate) mod claims;
pub(crate) mod event_log;
pub(crate) mod hub;
pub(crate) mod payloads;
pub(crate) mod readers;
pub(crate) mod requests;
pub(crate) mod spool;
