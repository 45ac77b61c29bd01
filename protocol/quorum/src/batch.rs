//! Messages that travel together, and follow each other in the order of their channel.

use bytes::{Buf as _, Bytes, BytesMut};
use rolecast_membership::Epoch;
use serde::{Deserialize, Serialize};

/// The longest message that has a position, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// A batch of this many bytes takes no further message.
const BATCH_BYTES_FULL: usize = 256 << 10;
/// No batch is longer: it was not full before its last message and that message's headers.
const BATCH_BYTES_MAX: usize = 2 << 20;
/// No batch has more messages, because each takes the bytes of its length.
pub(crate) const BATCH_MESSAGES_MAX: u32 = (BATCH_BYTES_FULL / LENGTH_BYTES) as u32;
/// The longest encoded headers of a message.
const HEADER_BYTES_MAX: usize = 9 << 10;
/// The size of each message's length prefix.
const LENGTH_BYTES: usize = size_of::<u32>();

/// Some messages of one sender to one channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub struct Batch {
    /// The epoch in which the sender was when it sent them.
    pub epoch: Epoch,
    count: u32,
    /// The messages, each after its length.
    bytes: Bytes,
    /// The encoded headers of the messages, framed in the same way, up to the last message that has any.
    headers: Bytes,
}

impl Batch {
    /// How many messages there are.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// How much memory they take.
    pub fn len_bytes(&self) -> usize {
        self.bytes.len() + self.headers.len()
    }

    /// Whether the batch holds as many messages as it claims, and none that is too long.
    ///
    /// A batch from a peer is checked with this before it is used.
    pub fn is_valid(&self) -> bool {
        let count = self.count as usize;
        count > 0
            && count_items(&self.bytes, MESSAGE_BYTES_MAX) == Some(count)
            && count_items(&self.headers, HEADER_BYTES_MAX).is_some_and(|headers| headers <= count)
    }

    /// Whether the batch is no larger than one that took no message after it was [full](BatchBuilder::is_full).
    ///
    /// The electors cannot replicate a log entry that does not fit in a packet, nor any entry after it.
    pub(crate) fn is_within_limits(&self) -> bool {
        self.count <= BATCH_MESSAGES_MAX && self.len_bytes() <= BATCH_BYTES_MAX
    }

    /// The messages, which share the batch's memory.
    pub fn messages(&self) -> Messages {
        let rest = self.bytes.clone();
        Messages { rest }
    }

    /// The encoded headers of the messages, up to the last message that has any.
    pub fn headers(&self) -> Messages {
        let rest = self.headers.clone();
        Messages { rest }
    }
}

/// The number of framed items in these bytes; `None` if one is cut off or longer than `bytes_max`.
fn count_items(mut rest: &[u8], bytes_max: usize) -> Option<usize> {
    let mut count = 0;
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk::<LENGTH_BYTES>()?;
        let length = u32::from_le_bytes(*length) as usize;
        rest = after.get(length..).filter(|_| length <= bytes_max)?;
        count += 1;
    }
    Some(count)
}

/// The messages of a [`Batch`], in their order.
#[derive(Clone, Debug)]
pub struct Messages {
    rest: Bytes,
}

impl Iterator for Messages {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let length = self.rest.first_chunk::<LENGTH_BYTES>()?;
        let length = u32::from_le_bytes(*length) as usize;
        if length > self.rest.len() - LENGTH_BYTES {
            return None;
        }
        self.rest.advance(LENGTH_BYTES);
        Some(self.rest.split_to(length))
    }
}

/// Collects messages into a [`Batch`].
#[derive(Debug, Default)]
pub struct BatchBuilder {
    count: u32,
    bytes: BytesMut,
    /// The headers of the first `with_headers` messages.
    headers: Vec<u8>,
    with_headers: u32,
}

impl BatchBuilder {
    /// Whether further messages belong in the next batch.
    pub fn is_full(&self) -> bool {
        self.bytes.len() + self.headers.len() >= BATCH_BYTES_FULL
    }

    /// Adds a message of at most [`MESSAGE_BYTES_MAX`].
    pub fn push(&mut self, message: &[u8]) {
        rolecast_membership::invariant!(message.len() <= MESSAGE_BYTES_MAX);
        let length = message.len() as u32;
        self.bytes.extend_from_slice(&length.to_le_bytes());
        self.bytes.extend_from_slice(message);
        self.count += 1;
    }

    /// Sets the encoded headers of the message that was added last; at most once for each message.
    pub fn set_headers(&mut self, headers: &[u8]) {
        rolecast_membership::invariant!(headers.len() <= HEADER_BYTES_MAX);
        if !headers.is_empty() {
            let without = (self.count - 1 - self.with_headers) as usize;
            self.headers
                .resize(self.headers.len() + without * LENGTH_BYTES, 0);
            self.headers.extend((headers.len() as u32).to_le_bytes());
            self.headers.extend_from_slice(headers);
            self.with_headers = self.count;
        }
    }

    /// The batch, sent in this epoch of its sender.
    pub fn finish(self, epoch: Epoch) -> Batch {
        Batch {
            epoch,
            count: self.count,
            bytes: self.bytes.freeze(),
            headers: self.headers.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(messages: &[&str]) -> Batch {
        let mut builder = BatchBuilder::default();
        for message in messages {
            builder.push(message.as_bytes());
        }
        builder.finish(Epoch(1))
    }

    #[test]
    fn messages_come_out_as_they_went_in() {
        let batch = batch(&["one", "", "three"]);
        assert!(batch.is_valid());
        let messages: Vec<Bytes> = batch.messages().collect();
        assert_eq!(messages, ["one", "", "three"]);
    }

    #[test]
    fn a_batch_with_a_wrong_count_or_length_is_invalid() {
        let good = batch(&["one", "two"]);
        let short = Batch {
            bytes: good.bytes.slice(..good.bytes.len() - 1),
            ..good.clone()
        };
        let more = Batch {
            count: 3,
            ..good.clone()
        };
        let surplus_headers = Batch {
            headers: batch(&["a", "b", "c"]).bytes,
            ..good.clone()
        };
        let none = Batch {
            count: 0,
            bytes: Bytes::new(),
            ..good
        };
        for invalid in [short, more, surplus_headers, none] {
            assert!(!invalid.is_valid(), "{invalid:?}");
        }
    }
}
