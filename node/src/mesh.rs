//! The mesh as this node sees it: its members, and the holders of each role.
//!
//! Begin with `members.rs`.
//!
//! | file | contents |
//! | --- | --- |
//! | `members.rs` | the API for members, mesh events and the end of an incarnation |
//! | `holders.rs` | the API that lists, follows and awaits the holders of a channel |
//! | `may.rs` | what restricted processes may do |
//! | `on_demand.rs` | asking a daemon to start a holder |
//! | `role.rs` | the holders of one role, which the driver keeps up to date for the handles |

pub(crate) mod holders;
pub(crate) mod may;
pub(crate) mod members;
pub(crate) mod on_demand;
pub(crate) mod role;
