//! Sending to roles and receiving as a holder: the handles that talk to the driver.
//!
//! Begin with `channel.rs` for a sender, and with `inbox.rs` for a holder.
//!
//! | file | contents |
//! | --- | --- |
//! | `channel.rs` | a handle on a role, from which every way of sending starts |
//! | `multicast.rs` | multicasts, their outboxes and their receipts |
//! | `calls.rs` | requests, replies and messages to one holder |
//! | `large.rs` | payloads that travel in chunks |
//! | `inbox.rs` | registering a role, and what arrives for it |
//! | `headers.rs` | the methods that set and read headers |
//! | `holders.rs` | the API that lists, follows and awaits the holders of a channel |
//! | `role.rs` | the holders of one role, which the driver keeps up to date for the handles |
//! | `stall.rs` | giving up a multicast that does not advance |
//! | `on_demand.rs` | asking a daemon to start a holder |

pub(crate) mod calls;
pub(crate) mod channel;
pub(crate) mod headers;
pub(crate) mod holders;
pub(crate) mod inbox;
pub(crate) mod large;
pub(crate) mod multicast;
pub(crate) mod on_demand;
pub(crate) mod role;
pub(crate) mod stall;
