//! The peers to which there is a link, and the seeds that are dialled until there is one.

pub(crate) mod peers;
pub(crate) mod seeds;
