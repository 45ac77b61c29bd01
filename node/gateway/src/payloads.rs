//! Payloads that are too long for an event, which a reader fetches as a stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode, Version};
use rolecast::{LargeMessage, PayloadError};
use tokio::time::sleep;

use crate::api::BODY_BYTES_MAX;
use crate::body::{Body, full, pieces};
use crate::budget::MemoryBudget;
use crate::headers::to_fields;
use crate::problem::Problem;
use crate::requests::next_id;

/// A payload that is not fetched within this time is refused to its sender.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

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

    /// Stores a payload for the first reader that fetches it; returns its number.
    pub(crate) fn insert(self: &Arc<Self>, large: LargeMessage) -> u64 {
        let number = next_id();
        self.open().insert(number, large);
        let payloads = Arc::clone(self);
        tokio::spawn(async move {
            sleep(FETCH_TIMEOUT).await;
            drop(payloads.take(number));
        });
        number
    }

    /// Streams a payload. It can be fetched only once.
    pub(crate) async fn fetch(
        &self,
        number: u64,
        version: Version,
        budget: &MemoryBudget,
    ) -> Result<Response<Body>, Problem> {
        let gone = || {
            let detail = "this payload was already fetched, or has expired after 30 s";
            Problem::new(StatusCode::NOT_FOUND, "gone", detail)
        };
        let large = self.take(number).ok_or_else(gone)?;
        let (length, message_headers) = (large.length(), large.headers().clone());
        let mut response = Response::new(match (length, version) {
            (None, Version::HTTP_10) => full(read_to_end(large, budget).await?),
            _ => pieces(read(large)),
        });
        let headers = response.headers_mut();
        to_fields(&message_headers, headers);
        let kind = HeaderValue::from_static("application/octet-stream");
        headers.insert(CONTENT_TYPE, kind);
        if let Some(length) = length {
            headers.insert(CONTENT_LENGTH, length.into());
        }
        Ok(response)
    }

    fn take(&self, number: u64) -> Option<LargeMessage> {
        self.open().remove(&number)
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, LargeMessage>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A payload as a stream. An error aborts the response, so that the reader does not mistake a part for the whole.
fn read(large: LargeMessage) -> impl Stream<Item = Result<Bytes, PayloadError>> + Send + 'static {
    stream::unfold(Some(large.into_reader()), |reader| async {
        let mut reader = reader?;
        match reader.chunk().await {
            Ok(None) => None,
            Ok(Some(chunk)) => Some((Ok(chunk), Some(reader))),
            Err(error) => Some((Err(error), None)),
        }
    })
}

/// Reads a whole payload. HTTP/1.0 has no chunks, so without a length a reader could not tell a part from the whole.
async fn read_to_end(large: LargeMessage, budget: &MemoryBudget) -> Result<Vec<u8>, Problem> {
    let _permit = budget.reserve(BODY_BYTES_MAX)?;
    let (mut reader, mut whole) = (large.into_reader(), Vec::new());
    let cut_short =
        |error: PayloadError| Problem::new(StatusCode::BAD_GATEWAY, "cut-short", error.to_string());
    while let Some(chunk) = reader.chunk().await.map_err(cut_short)? {
        if whole.len() + chunk.len() > BODY_BYTES_MAX {
            let detail = format!(
                "a payload of unknown length and more than {BODY_BYTES_MAX} bytes needs HTTP/1.1: in nginx, set `proxy_http_version 1.1`"
            );
            return Err(Problem::new(
                StatusCode::HTTP_VERSION_NOT_SUPPORTED,
                "too-large",
                detail,
            ));
        }
        whole.extend_from_slice(&chunk);
    }
    Ok(whole)
}
