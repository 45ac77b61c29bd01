//! Bugs that can be planted in failure detection on purpose, to show that its report finds them.
//!
//! Each is one line in the code with `planted!`.

pub(crate) use crate::planted;

crate::canaries! {
    /// A node that drops one of two matching registrations becomes another member of the role's flows.
    RegistrationNotInherited,
    /// A node in poor local health gives its peers no extra time.
    LocalHealthIgnored,
    /// An unconfirmed suspicion lasts no longer than a confirmed one.
    SuspicionStartsShort,
    /// Confirmations do not make a suspicion shorter.
    ConfirmationsIgnored,
    /// A suspicion that is confirmed late expires at once.
    ConfirmedAtOnce,
    /// A node that receives nothing declares its peers down as quickly as any other node.
    DeafAccuses,
    /// No third member is asked about a suspect.
    NobodyAsked,
    /// Only its accusers notify a suspect.
    NobodyTold,
}
