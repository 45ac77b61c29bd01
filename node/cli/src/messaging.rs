//! `rolecast send`, `broadcast`, `request` and `listen`.

pub(crate) mod listen;
pub(crate) mod request;
pub(crate) mod send;
