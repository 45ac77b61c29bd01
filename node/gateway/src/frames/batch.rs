//! Batches: the length of a JSON list, that list, and then the payloads of its items as they are.
//!
//! A client parses the list in one call of its JSON library, which is faster than decoding any binary form in Python or JavaScript.

use bytes::{Buf as _, Bytes};
use serde::Serialize;

/// The content type of a batch in the body of a request.
pub(crate) const BATCH: &str = "application/vnd.rolecast.batch";

#[derive(Default)]
pub(crate) struct Batch {
    /// The items, with commas between them.
    list: Vec<u8>,
    payloads: Vec<u8>,
}

impl Batch {
    /// An empty batch with room for a list of this length.
    pub(crate) fn with_capacity(list_bytes: usize) -> Self {
        Batch {
            list: Vec::with_capacity(list_bytes),
            payloads: Vec::new(),
        }
    }

    /// A batch of one item without a payload.
    pub(crate) fn of(item: &impl Serialize) -> Self {
        let mut batch = Batch::default();
        batch.push(item, &[]);
        batch
    }

    /// Adds an item, which has to state the length of its payload.
    pub(crate) fn push(&mut self, item: &impl Serialize, payload: &[u8]) {
        serde_json::to_writer(self.begin_item(payload), item)
            .expect("an item's maps have string keys");
    }

    /// Adds a payload, and returns the buffer into which the caller writes its item.
    pub(crate) fn begin_item(&mut self, payload: &[u8]) -> &mut Vec<u8> {
        self.payloads.extend_from_slice(payload);
        if !self.list.is_empty() {
            self.list.push(b',');
        }
        &mut self.list
    }

    pub(crate) fn len(&self) -> usize {
        self.list.len() + self.payloads.len()
    }

    pub(crate) fn finish(self) -> Bytes {
        // The length includes the list's two brackets.
        let length = (self.list.len() as u32 + 2).to_be_bytes();
        [&length[..], b"[", &self.list, b"]", &self.payloads]
            .concat()
            .into()
    }
}

/// The list and the payloads of a batch.
pub(crate) fn split(mut batch: Bytes) -> Option<(Bytes, Bytes)> {
    let length = batch.try_get_u32().ok()? as usize;
    (length <= batch.len()).then(|| (batch.split_to(length), batch))
}
