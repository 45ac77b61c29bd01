//! What every command reads and shows: input, output, errors, signals and the log.

pub(crate) mod changes;
pub(crate) mod confirm;
pub(crate) mod duration;
pub(crate) mod failure;
pub(crate) mod headers;
pub(crate) mod human;
pub(crate) mod interrupt;
pub(crate) mod lines;
pub(crate) mod log;
pub(crate) mod nearest;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod spool;
pub(crate) mod style;
pub(crate) mod table;
