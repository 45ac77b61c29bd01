//! The body of the answer to a [watch](super::DataHead::Watch).

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WatchAnswer {
    /// For how long the request was in its inbox.
    in_inbox_us: u32,
    /// If not, the holder may still hand the request back, and answers the watch again when the request has left.
    pub(crate) has_left: bool,
}

impl WatchAnswer {
    /// The request is still in its inbox, and should not keep its window closed.
    pub(crate) const RELEASED: Self = WatchAnswer {
        in_inbox_us: 0,
        has_left: false,
    };

    pub(crate) fn left_after(in_inbox: Duration) -> Self {
        WatchAnswer {
            in_inbox_us: u32::try_from(in_inbox.as_micros()).unwrap_or(u32::MAX),
            has_left: true,
        }
    }

    pub(crate) fn in_inbox(self) -> Duration {
        Duration::from_micros(self.in_inbox_us.into())
    }

    pub(crate) fn encode(self) -> Bytes {
        super::encode(&self)
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body).ok()
    }
}
