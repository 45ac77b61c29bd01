//! Event streams: the library's subscriptions and locks, held for programs that read over HTTP.
//!
//! | file | contents |
//! | --- | --- |
//! | `readers.rs`, `claims.rs` | the roles that have readers, and the claims to unique roles |
//! | `hub.rs` | the programs that read one role, with their subscriptions and connections |
//! | `backlog.rs` | one program's recent events, and each of its readers' position in them |
//! | `calls.rs`, `requests.rs` | the calls that one reader has, and the requests that await a reply |
//! | `event.rs`, `arrivals.rs`, `event_log.rs`, `writer.rs` | events, how they are made, a log of them, and their encodings |
//! | `marks.rs` | how far a reader has come, for a move to another node |
//! | `payloads.rs`, `spool.rs` | payloads that readers fetch |

pub(crate) mod arrivals;
pub(crate) mod backlog;
mod calls;
pub(crate) mod claims;
pub(crate) mod event;
pub(crate) mod event_log;
pub(crate) mod hub;
pub(crate) mod marks;
pub(crate) mod payloads;
pub(crate) mod readers;
pub(crate) mod requests;
pub(crate) mod spool;
pub(crate) mod writer;
