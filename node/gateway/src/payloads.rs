//! Payloads that are too long for an event: a reader fetches them as they come.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use rolecast::{LargeMessage, PayloadError};
use tokio::time::sleep;

use crate::requests::next_number;

/// A payload that is not fetched within this time is refused to its sender.
const READ_WITHIN: Duration = Duration::from_secs(30);

/// The payloads that were not fetched yet, by their numbers.
pub(crate) struct Payloads {
    open: Mutex<BTreeMap<u64, LargeMessage>>,
}

impl Payloads {
    pub(crate) fn new() -> Self {
        Payloads {
            open: Mutex::default(),
        }
    }

    /// Keeps a payload for the first reader that fetches it; gives its number.
    pub(crate) fn keep(self: &Arc<Self>, large: LargeMessage) -> u64 {
        let number = next_number();
        self.open().insert(number, large);
        let payloads = Arc::clone(self);
        tokio::spawn(async move {
            sleep(READ_WITHIN).await;
            drop(payloads.take(number));
        });
        number
    }

    /// Takes a payload out to read it.
    pub(crate) fn take(&self, number: u64) -> Option<LargeMessage> {
        self.open().remove(&number)
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, LargeMessage>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A payload as it comes. An error breaks the response off, so that the reader does not take a part for the whole.
pub(crate) fn read(
    large: LargeMessage,
) -> impl Stream<Item = Result<Bytes, PayloadError>> + Send + 'static {
    stream::unfold(Some(large.into_reader()), |reader| async {
        let mut reader = reader?;
        match reader.chunk().await {
            Ok(None) => None,
            Ok(Some(chunk)) => Some((Ok(chunk), Some(reader))),
            Err(error) => Some((Err(error), None)),
        }
    })
}
