//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each has its place in the code, one line with `planted!`, which is the constant `false` in builds without the feature `canaries`.

/// Whether this bug is planted in the voters of this thread.
#[cfg(feature = "canaries")]
macro_rules! planted {
    ($bug:ident) => {
        crate::canary::is_planted(crate::canary::Canary::$bug)
    };
}

/// Production builds have no planted bugs.
#[cfg(not(feature = "canaries"))]
macro_rules! planted {
    ($bug:ident) => {
        false
    };
}

pub(crate) use planted;

#[cfg(feature = "canaries")]
mod list {
    use std::cell::Cell;

    /// A bug that can be planted to show that a check finds it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Canary {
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

    thread_local! {
        static PLANTED: Cell<Option<Canary>> = const { Cell::new(None) };
    }

    /// Plants a bug, or none, in the voters of this thread.
    pub fn plant(canary: Option<Canary>) {
        PLANTED.set(canary);
    }

    /// Whether this bug is planted in this thread.
    pub fn is_planted(canary: Canary) -> bool {
        PLANTED.get() == Some(canary)
    }
}

#[cfg(feature = "canaries")]
pub use list::{Canary, is_planted, plant};
