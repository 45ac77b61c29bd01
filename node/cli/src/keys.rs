//! `rolecast secret`, `credential` and `operator`.

pub(crate) mod credential;
pub(crate) mod operator;
pub(crate) mod secret;
