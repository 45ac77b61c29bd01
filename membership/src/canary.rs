//! Bugs that can be planted in failure detection on purpose, to show that the simulator finds false alarms.
//!
//! Each is an `if planted!(..)` statement of its own.

pub(crate) use crate::planted;

crate::canaries! {
    /// No third member is asked about a suspect.
    NobodyAsked,
}
