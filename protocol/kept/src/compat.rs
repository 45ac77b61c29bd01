//! Compatibility with the logs, keepers, workers and clients of earlier releases.
//!
//! Only `compat/format.rs` names or compares store formats. All other code asks [`Format::has`] for a [`Capability`].
//! An up-to-date store has every capability, so a reader who is not interested in upgrades can take each such condition as true.
//!
//! The keeper and the state machine have `compat` modules of their own, because that code needs their private fields.
//!
//! | file | contents |
//! | --- | --- |
//! | `compat/format.rs` | the formats and their capabilities |
//! | `compat/supplement.rs` | the encoding that keeps replies readable for earlier clients |
//! | `keeper/compat.rs` | earlier keepers and clients, and the upgrades of the format |
//! | `keeper/compat/workers.rs` | attempts at workers that have no leases |
//! | `state/compat.rs` | how the entries of earlier formats are applied |

mod format;
mod supplement;

pub(crate) use self::format::incarnation_of;
pub use self::format::{Capability, Format};
