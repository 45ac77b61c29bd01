//! The processes that a command starts.

pub(crate) mod job_log;
pub(crate) mod orphans;
pub(crate) mod shell;
