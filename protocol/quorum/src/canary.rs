//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each is one line in the code with `planted!`.

pub(crate) use rolecast_membership::planted;

rolecast_membership::canaries! {
    /// A quorum has one voter fewer than a majority.
    QuorumOneShort,
    /// A new leader adopts the longest log, whatever its term.
    LongestLogAdopted,
    /// A voter that restarts continues under its former name.
    RestartKeepsName,
    /// The next group begins when its members are proposed, not when they are committed.
    NextGroupTooEarly,
    /// A process that abandons a bootstrap for another one keeps its name.
    ChangedMindKeepsName,
    /// An acknowledgement counts in a later term.
    StaleAcknowledgement,
    /// Entries are appended after the one that closes a group.
    AppendAfterClose,
    /// A leader renews leases without confirming that it still leads.
    RenewedAlone,
    /// A new leader at once expires the clients that it has not heard from.
    ExpiredAtOnce,
    /// A new generation counts fences from one.
    FenceStartsOver,
    /// A follower treats as committed what it and its leader have, however many voters there are.
    DecidedByTwo,
    /// A command that is repeated counts again.
    RepeatCounts,
    /// Electors bootstrap a group regardless of their stored roster.
    RosterIgnored,
    /// A change of members takes effect before it is stored.
    RosterStoredLate,
    /// A generation numbers its fences by the clock alone.
    CeilingIgnored,
    /// A new group waits only for leases of the default length.
    LongLeaseForgotten,
    /// A role that was lost is owned again under the same grant.
    FenceReused,
    /// A holder begins where the channel is when it first reaches an elector.
    LateHolderSkips,
}
