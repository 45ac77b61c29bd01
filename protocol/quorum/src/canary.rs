//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each is an `if planted!(..)` statement of its own.

pub(crate) use rolecast_membership::planted;

rolecast_membership::canaries! {
    /// A quorum has one voter fewer than a majority.
    QuorumOneShort,
    /// A new leader at once expires the clients that it has not heard from.
    ExpiredAtOnce,
    /// A role that was lost is owned again under the same grant.
    FenceReused,
    /// A holder begins where the channel is when it first reaches an elector.
    LateHolderSkips,
}
