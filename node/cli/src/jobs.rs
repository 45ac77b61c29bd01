//! `rolecast submit`, `work` and `queues`.

pub(crate) mod queues;
pub(crate) mod replay;
pub(crate) mod submit;
pub(crate) mod work;
