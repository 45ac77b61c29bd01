//! `rolecast node` and `dev`, and the commands that ask a machine's daemon.

pub(crate) mod daemon;
pub(crate) mod dev;
pub(crate) mod node;
pub(crate) mod other_hosts;
pub(crate) mod program_logs;
pub(crate) mod programs;
pub(crate) mod reload;
pub(crate) mod start_check;
