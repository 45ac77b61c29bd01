//! Deduplication of batches: the last batch of each sender.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::query::Stored;

/// The most outcomes that are remembered of the senders' last batches. A sender repeats a batch only for seconds.
const OUTCOMES_MAX: usize = 16_384;
/// A sender that has stored nothing for this long is forgotten.
const SENDER_WINDOW_MS: u64 = 60 * 60 * 1_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastBatch {
    pub(super) sender: u64,
    pub(super) number: u64,
    pub(super) stored_ms: u64,
    pub(super) outcomes: Vec<Stored>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Repeats {
    pub(super) batches: BTreeMap<u64, LastBatch>,
    /// The senders, by the time of their last batch.
    senders: BTreeMap<(u64, u64), usize>,
    outcomes: usize,
}

impl Repeats {
    pub(super) fn add_batch(&mut self, batch: LastBatch) {
        self.forget_sender(batch.sender);
        let weight = batch.outcomes.len().max(1);
        self.outcomes += weight;
        self.senders.insert((batch.stored_ms, batch.sender), weight);
        self.batches.insert(batch.sender, batch);
        while self.outcomes > OUTCOMES_MAX
            && let Some((&(_, oldest), _)) = self.senders.first_key_value()
        {
            self.forget_sender(oldest);
        }
    }

    pub(super) fn forget_old(&mut self, now_ms: u64) {
        while let Some((&(stored_ms, sender), _)) = self.senders.first_key_value()
            && now_ms.saturating_sub(stored_ms) >= SENDER_WINDOW_MS
        {
            self.forget_sender(sender);
        }
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        (24 * self.batches.len() + 20 * self.outcomes) as u64
    }

    pub(super) fn forget_sender(&mut self, sender: u64) {
        if let Some(batch) = self.batches.remove(&sender) {
            self.outcomes -= self.senders.remove(&(batch.stored_ms, sender)).unwrap_or(0);
        }
    }
}
