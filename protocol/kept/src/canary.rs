//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each is one line in the code with `planted!`.

pub(crate) use rolecast_membership::planted;

rolecast_membership::canaries! {
    /// A keeper answers before its writes are synced.
    AnswersBeforeSync,
    /// A restarted keeper votes without comparing its disk with the others.
    TrustsItsDisk,
    /// A restarted keeper compares with a majority, and does not wait for the rest.
    ComparesWithMajority,
    /// A restarted keeper adopts the best log, but not the highest promise.
    PromiseNotAdopted,
    /// A bad frame is taken for a torn write, whatever follows it.
    DamageIsTornTail,
    /// A new segment is used before its name is synced.
    DirectoryNotSynced,
}
