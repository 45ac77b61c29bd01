//! Plumbing that knows nothing of roles or messages.
//!
//! This file has the encoding that electors and queues use for their messages. The other files stand alone.
//!
//! | file | contents |
//! | --- | --- |
//! | `clock.rs` | the only clock reads of this crate, and timeouts |
//! | `timeout.rs` | the difference between a timeout that was set and a default |
//! | `entropy.rs` | the only source of entropy of this crate |
//! | `queue.rs` | a queue from the driver to one consumer |
//! | `line.rs` | a line in which sends wait for their turn |
//! | `memory.rs` | the node's budget of memory |
//! | `mutex.rs` | a mutex without poisoning |
//! | `watch.rs` | a watch channel that wakes its receivers in a fixed order |
//! | `future_set.rs` | a small set of futures that one task polls |

pub(crate) mod clock;
pub(crate) mod entropy;
pub(crate) mod future_set;
pub(crate) mod line;
pub(crate) mod memory;
pub(crate) mod mutex;
pub(crate) mod queue;
pub(crate) mod timeout;
pub mod watch;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) fn encode<T: Serialize>(value: &T) -> Bytes {
    let bytes = postcard::to_vec(value);
    bytes.expect("encoding into memory cannot fail").into()
}

/// Decodes a peer's message; `None` if it is malformed.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
