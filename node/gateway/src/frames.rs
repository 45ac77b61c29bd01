//! The client protocol of `docs/reference/client-protocol.md`: any number of calls as frames on one connection.
//!
//! A call is a request to one of the API's routes, so both have the same options, rights and errors.
//!
//! | file | contents |
//! | --- | --- |
//! | `codec.rs`, `batch.rs` | frames, the heads of calls and responses, and lists with payloads |
//! | `outbox.rs` | the frames that wait to be written |
//! | `exchange.rs` | one call's credit and slots |
//! | `upload.rs` | the body of a call |
//! | `mover.rs` | the connections whose clients move when the node stops |
//!
//! `server/session.rs` runs the calls, and `server/transports.rs` carries the frames.

pub(crate) mod batch;
pub(crate) mod codec;
pub(crate) mod exchange;
pub(crate) mod mover;
pub(crate) mod outbox;
pub(crate) mod upload;
