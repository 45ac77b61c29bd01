//! Repair: a member retains a flow's batches until every member of the destination set has them.
//!
//! Every member periodically reports its progress in a flow (its *digest*), and a member that misses messages pulls them from one that has them.
//! This is anti-entropy with cumulative digests, as in Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (1987, section 1.3), with the destination set in place of all replicas.
//!
//! Repair works on state that is kept in each flow: `flow::retained`, `flow::progress` and `flow::timer`.

pub(crate) mod digest;
pub(crate) mod fetch;
pub(crate) mod forward;
pub(crate) mod missing;
pub(crate) mod origin;

use crate::repair::digest::DueDigests;

/// The repair state that is shared by all flows.
#[derive(Debug, Default)]
pub(crate) struct Repair {
    pub(crate) digests: DueDigests,
}
