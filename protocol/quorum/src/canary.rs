//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each is one line in the code with `planted!`.

pub(crate) use rolecast_membership::planted;

rolecast_membership::canaries! {
    /// A quorum has one voter fewer than a majority.
    QuorumOneShort,
    /// A new leader adopts the longest log, whatever its ballot.
    LongestLogAdopted,
    /// A voter that restarts goes on under its former name.
    RestartKeepsName,
    /// The next group begins when its members are proposed, not when they are decided.
    NextGroupTooEarly,
    /// A process that leaves a founding for another one keeps its name.
    ChangedMindKeepsName,
    /// An acknowledgement counts in a later ballot.
    StaleAcknowledgement,
    /// Entries are appended behind the one that closes a group.
    AppendAfterClose,
    /// A leader renews leases without confirming that it still leads.
    RenewedAlone,
    /// A new leader at once expires the clients that it has not heard from.
    ExpiredAtOnce,
    /// A new founding counts fences from one.
    FenceStartsOver,
    /// A follower treats as decided what it and its leader have, however many voters there are.
    DecidedByTwo,
    /// A command that is repeated counts again.
    RepeatCounts,
    /// Electors found a group whatever members they remember.
    RosterIgnored,
    /// A change of members takes effect before it is stored.
    RosterStoredLate,
    /// A founding numbers its fences by the clock alone.
    CeilingIgnored,
    /// A new group waits only for leases of the default length.
    LongLeaseForgotten,
    /// A role that was lost is owned again under the same grant.
    FenceReused,
    /// A holder begins where the channel is when it first reaches an elector.
    LateHolderSkips,
}
