//! The body of the answer to a [watch](super::DataHead::Watch).
//!
//! It has the microseconds for which the request was in its inbox, and one more byte if the request is still there.
//! Older nodes ignore that byte.

use std::time::Duration;

use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WatchAnswer {
    pub(crate) in_inbox: Duration,
    /// If not, the holder may still hand the request back, and answers the watch again when the request has left.
    pub(crate) has_left: bool,
}

impl WatchAnswer {
    /// The request is still in its inbox, and should not keep its window closed.
    pub(crate) const RELEASED: Self = WatchAnswer {
        in_inbox: Duration::ZERO,
        has_left: false,
    };

    pub(crate) fn left_after(in_inbox: Duration) -> Self {
        WatchAnswer {
            in_inbox,
            has_left: true,
        }
    }

    pub(crate) fn encode(self) -> Bytes {
        let in_inbox_us = u32::try_from(self.in_inbox.as_micros()).unwrap_or(u32::MAX);
        let mut body = postcard::to_stdvec(&in_inbox_us).expect("writing to a Vec cannot fail");
        if !self.has_left {
            body.push(1);
        }
        body.into()
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let (in_inbox_us, rest) = postcard::take_from_bytes::<u32>(body).ok()?;
        Some(WatchAnswer {
            in_inbox: Duration::from_micros(in_inbox_us.into()),
            has_left: rest.is_empty(),
        })
    }
}
