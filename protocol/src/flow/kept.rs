//! The last message of each key, kept for the members or inboxes that lag behind a `KeepLast` flow.

use std::collections::BTreeMap;

use bytes::Bytes;
use rolecast_membership::Audit;

use crate::api::headers::Headers;
use crate::wire::batch::{BATCH_BYTES_FULL, Batch, BatchBuilder, SINGLE_BYTES_MIN};

/// The last message of each key, among those sent since the first member began to lag.
/// All lagging members of a flow share it.
#[derive(Debug, Default)]
pub(crate) struct KeptLast {
    /// The messages, by sequence number.
    messages: BTreeMap<u64, KeptMessage>,
    /// The sequence number of each key's message.
    by_key: BTreeMap<Bytes, u64>,
    bytes: usize,
}

#[derive(Debug)]
struct KeptMessage {
    key: Bytes,
    payload: Bytes,
    headers: Headers,
}

/// Consecutive messages of a flow.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) batch: Batch,
}

impl KeptMessage {
    fn cost_bytes(&self) -> usize {
        self.key.len() + self.payload.len() + self.headers.encoded().len() + OVERHEAD_BYTES
    }
}

impl KeptLast {
    /// Keeps the messages of a batch, replacing those with the same keys.
    /// Drops the oldest messages while the total exceeds `bytes_max`.
    pub(crate) fn keep(&mut self, first: u64, batch: &Batch, bytes_max: usize) {
        let whole = batch.len_bytes();
        for (seq, message) in (first..).zip(batch.clone().into_messages()) {
            let index = usize::try_from(seq - first).expect("a batch fits into memory");
            let key = batch.key_of(index);
            // A slice would keep the whole batch in memory for the sake of one message.
            let payload = if 2 * message.payload.len() >= whole {
                message.payload
            } else {
                Bytes::copy_from_slice(&message.payload)
            };
            let headers = batch.headers_of(index);
            self.insert(
                seq,
                KeptMessage {
                    key,
                    payload,
                    headers,
                },
            );
        }
        while self.messages.len() > 1 && (self.bytes > bytes_max || self.messages.len() > KEYS_MAX)
        {
            self.remove_first();
        }
    }

    fn insert(&mut self, seq: u64, message: KeptMessage) {
        if let Some(before) = self.by_key.insert(message.key.clone(), seq)
            && let Some(before) = self.messages.remove(&before)
        {
            self.bytes -= before.cost_bytes();
        }
        self.bytes += message.cost_bytes();
        self.messages.insert(seq, message);
    }

    fn remove_first(&mut self) {
        if let Some((seq, message)) = self.messages.pop_first() {
            self.bytes -= message.cost_bytes();
            if self.by_key.get(&message.key) == Some(&seq) {
                self.by_key.remove(&message.key);
            }
        }
    }

    /// Drops the messages whose keys are not wanted.
    pub(crate) fn retain(&mut self, mut is_wanted: impl FnMut(&Bytes) -> bool) {
        self.by_key.retain(|key, seq| {
            let is_wanted = is_wanted(key);
            if !is_wanted && let Some(message) = self.messages.remove(seq) {
                self.bytes -= message.cost_bytes();
            }
            is_wanted
        });
    }

    /// Drops the messages up to `upto`, which no member needs.
    pub(crate) fn forget_upto(&mut self, upto: u64) {
        while self
            .messages
            .first_key_value()
            .is_some_and(|(&seq, _)| seq <= upto)
        {
            self.remove_first();
        }
    }

    /// The kept messages after `after`, in order, until they use `bytes_max` of a window or slightly more.
    pub(crate) fn runs(&self, after: u64, bytes_max: usize) -> Vec<Run> {
        let mut runs = Vec::new();
        let mut bytes = 0;
        let mut left = self.messages.range(after + 1..).peekable();
        while bytes < bytes_max.max(1)
            && let Some((&first, message)) = left.next()
        {
            let mut run = Run {
                first,
                last: first,
                batch: Batch::single(message.payload.clone(), None)
                    .keyed(message.key.clone())
                    .with_headers(message.headers.clone()),
            };
            let mut builder = BatchBuilder::new();
            if message.payload.len() < SINGLE_BYTES_MIN {
                builder.push_keyed(&message.payload, message.key.clone());
                builder.set_headers(&message.headers);
                while builder.len_bytes() < BATCH_BYTES_FULL.min(bytes_max)
                    && let Some((_, next)) = left.next_if(|&(&seq, _)| seq == run.last + 1)
                {
                    run.last += 1;
                    builder.push_keyed(&next.payload, next.key.clone());
                    builder.set_headers(&next.headers);
                }
            }
            run.batch = builder.take().unwrap_or(run.batch);
            bytes += run.batch.cost_bytes();
            runs.push(run);
        }
        runs
    }

    /// Whether any message after `after` is kept.
    pub(crate) fn has_after(&self, after: u64) -> bool {
        self.messages.range(after + 1..).next().is_some()
    }

    /// The size of the kept messages, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn audit(&self, audit: &mut Audit) {
        let bytes: usize = self.messages.values().map(KeptMessage::cost_bytes).sum();
        audit.require(
            bytes == self.bytes && self.by_key.len() == self.messages.len(),
            "a flow counts the messages that it keeps for lagging members",
        );
    }
}

/// The maximum number of keys kept for one flow; beyond it, the oldest message is dropped.
pub(crate) const KEYS_MAX: usize = 65_536;
/// The memory that a kept message needs in addition to its key and payload: two map entries.
const OVERHEAD_BYTES: usize = 192;

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(messages: &[(&str, &str)]) -> Batch {
        let mut builder = BatchBuilder::new();
        for (key, payload) in messages {
            builder.push_keyed(payload.as_bytes(), Bytes::copy_from_slice(key.as_bytes()));
        }
        builder.take().expect("not empty")
    }

    fn kept(kept: &KeptLast, after: u64, bytes_max: usize) -> Vec<(u64, u64, Vec<Bytes>)> {
        let runs = kept.runs(after, bytes_max).into_iter();
        let payloads = |batch: Batch| batch.into_messages().map(|m| m.payload).collect();
        runs.map(|run| (run.first, run.last, payloads(run.batch)))
            .collect()
    }

    #[test]
    fn the_last_message_of_each_key_keeps_its_position() {
        let mut last = KeptLast::default();
        last.keep(7, &batch(&[("a", "1"), ("b", "2"), ("a", "3")]), 10_000);
        last.keep(10, &batch(&[("", "4"), ("c", "5"), ("", "6")]), 10_000);
        let runs = [
            (8, 9, vec!["2".into(), "3".into()]),
            (11, 12, vec!["5".into(), "6".into()]),
        ];
        assert_eq!(kept(&last, 0, 10_000), runs);
        assert_eq!(kept(&last, 0, 1), [(8, 8, vec!["2".into()])]);
        assert_eq!(kept(&last, 9, 10_000), runs[1..]);
        last.forget_upto(11);
        assert_eq!(kept(&last, 0, 10_000), [(12, 12, vec!["6".into()])]);
        assert!(last.has_after(11) && !last.has_after(12));
        last.forget_upto(12);
        assert_eq!(last.bytes(), 0);
        assert!(last.by_key.is_empty());
    }

    #[test]
    fn what_is_kept_is_bounded_and_the_newest_stays() {
        let mut last = KeptLast::default();
        let each = OVERHEAD_BYTES + 2;
        for seq in 1..=9u64 {
            let key = seq.to_string();
            last.keep(seq, &batch(&[(&key, "x")]), 3 * each);
            assert!(last.bytes() <= 3 * each);
        }
        let all = |last: &KeptLast| kept(last, 0, 10_000)[0].clone();
        assert_eq!((all(&last).0, all(&last).1), (7, 9));
        last.keep(10, &batch(&[("large", &"x".repeat(4 * each))]), 3 * each);
        assert_eq!((all(&last).0, all(&last).1), (10, 10));
    }

    #[test]
    fn keys_are_bounded() {
        let mut last = KeptLast::default();
        for seq in 1..=KEYS_MAX as u64 + 2 {
            last.keep(seq, &batch(&[(&seq.to_string(), "x")]), usize::MAX);
        }
        assert_eq!(last.messages.len(), KEYS_MAX);
        assert_eq!(last.by_key.len(), KEYS_MAX);
        assert_eq!(
            last.messages.first_key_value().map(|(&seq, _)| seq),
            Some(3)
        );
    }
}
