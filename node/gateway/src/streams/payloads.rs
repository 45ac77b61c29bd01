//! Payloads that are too long for an event, which readers fetch as a stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, stream};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode, Version};
use rolecast::internal::{DeferredAck, LargeMessageExt as _, Memory, Mutex};
use rolecast::{Headers, LargeMessage, PayloadError, RoleName};

use crate::http::body::BODY_BYTES_MAX;
use crate::http::body::{Body, full, pieces};
use crate::http::budget::MemoryBudget;
use crate::http::headers::to_fields;
use crate::http::ids::next_id;
use crate::http::problem::Problem;
use crate::streams::spool::{Chunks, Patience, Spool};

/// How long a payload can be fetched.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Whom a payload is announced to.
#[derive(Clone, Copy)]
pub(crate) struct Audience {
    pub(crate) readers: usize,
    /// Whether they confirm their events. Without room, the node does not wait long for any others.
    pub(crate) is_awaited: bool,
}

/// A payload that each of its readers can fetch once, under a number of its own.
pub(crate) struct Payload {
    spool: Spool,
    role: RoleName,
    length: Option<u64>,
    headers: Headers,
    payloads: Arc<Payloads>,
    /// The number of each reader that has got the event; `None` once the time to fetch it is over.
    numbers: Mutex<Option<BTreeMap<u64, u64>>>,
}

/// The payloads of the last [`FETCH_TIMEOUT`] that their readers have not fetched, by their numbers.
pub(crate) struct Payloads {
    open: Mutex<BTreeMap<u64, Arc<Payload>>>,
    base_path: String,
}

/// A large payload that is arriving. Its latest chunk stays unacknowledged, which keeps the sender's receipt open.
pub(super) struct Download {
    large: LargeMessage,
    last_ack: Option<DeferredAck>,
    bytes: u64,
    is_complete: bool,
}

impl Download {
    pub(super) fn new(large: LargeMessage) -> Self {
        Download {
            large,
            last_ack: None,
            bytes: 0,
            is_complete: false,
        }
    }

    pub(super) fn chunks(&mut self) -> impl Stream<Item = Result<Bytes, PayloadError>> {
        stream::poll_fn(|cx| {
            let next = ready!(self.large.poll_deferred(cx));
            self.is_complete = next.is_none();
            Poll::Ready(next).map_ok(|(chunk, ack)| {
                // This acknowledges the chunk before it, or the sender's window could fill up.
                self.last_ack = ack;
                self.bytes += chunk.len() as u64;
                // A reader that knows the length may leave before the end is reported.
                self.is_complete = self.large.length() == Some(self.bytes);
                chunk
            })
        })
    }

    /// Returns the acknowledgement of a payload that was read to its end. Any other payload is reported as skipped.
    pub(super) fn finish(self) -> Option<DeferredAck> {
        if !self.is_complete {
            self.large.skip_report().send();
        }
        self.last_ack.filter(|_| self.is_complete)
    }
}

impl Payload {
    /// Where this reader fetches it.
    pub(crate) fn url_for(self: &Arc<Self>, reader: u64) -> String {
        let issue = || {
            let number = next_id();
            self.payloads.open.lock().insert(number, Arc::clone(self));
            number
        };
        let mut numbers = self.numbers.lock();
        let own = numbers
            .as_mut()
            .map(|all| *all.entry(reader).or_insert_with(issue));
        let base_path = &self.payloads.base_path;
        format!("{base_path}/v1/payloads/{}", own.unwrap_or_else(next_id))
    }

    fn expire(&self) {
        let numbers = self.numbers.lock().take().unwrap_or_default();
        for number in numbers.values() {
            self.payloads.open.lock().remove(number);
        }
    }
}

impl Payloads {
    pub(crate) fn new(base_path: String) -> Self {
        Payloads {
            open: Mutex::default(),
            base_path,
        }
    }

    /// Whether a reader has got the event of a payload, and may yet fetch it.
    pub(crate) fn has_unfetched(&self) -> bool {
        !self.open.lock().is_empty()
    }

    /// Begins to receive a payload. The time to fetch it begins when `reached` resolves.
    ///
    /// `acknowledge` gets the payload's acknowledgement when all of it has arrived.
    pub(crate) fn insert(
        self: &Arc<Self>,
        large: LargeMessage,
        audience: Audience,
        reached: impl Future<Output = ()> + Send + 'static,
        acknowledge: impl FnOnce(DeferredAck) + Send + 'static,
        memory: &Memory,
    ) -> Arc<Payload> {
        let payload = Arc::new(Payload {
            spool: Spool::new(audience.readers),
            role: large.role().base(),
            length: large.length(),
            headers: large.headers().clone(),
            payloads: Arc::clone(self),
            numbers: Mutex::new(Some(BTreeMap::new())),
        });
        let patience = if audience.is_awaited {
            Patience::for_awaited(FETCH_TIMEOUT)
        } else {
            Patience::BRIEF
        };
        let budget = MemoryBudget::for_spools(memory);
        let own = Arc::clone(&payload);
        tokio::spawn(async move {
            let expiry = async {
                reached.await;
                own.spool.close_after(FETCH_TIMEOUT).await;
                own.expire();
            };
            let filling = async {
                let mut download = Download::new(large);
                own.spool.fill(download.chunks(), &budget, patience).await;
                if let Some(ack) = download.finish() {
                    acknowledge(ack);
                }
            };
            tokio::join!(filling, expiry);
        });
        payload
    }

    pub(crate) fn role_of(&self, number: u64) -> Option<RoleName> {
        Some(self.open.lock().get(&number)?.role.clone())
    }

    /// Streams a payload.
    pub(crate) async fn fetch(
        &self,
        number: u64,
        version: Version,
        budget: &MemoryBudget,
    ) -> Result<Response<Body>, Problem> {
        let gone = || {
            let detail = "this payload was already fetched, or has expired: after 30 s, or sooner if the node had no room for it";
            Problem::new(StatusCode::NOT_FOUND, "gone", detail)
        };
        let payload = self.open.lock().remove(&number).ok_or_else(gone)?;
        let large = payload.spool.read().ok_or_else(gone)?;
        let length = payload.length;
        let mut response = Response::new(match (length, version) {
            (None, Version::HTTP_10) => full(read_to_end(large, budget).await?),
            _ => pieces(large),
        });
        let headers = response.headers_mut();
        to_fields(&payload.headers, headers);
        let kind = HeaderValue::from_static("application/octet-stream");
        headers.insert(CONTENT_TYPE, kind);
        if let Some(length) = length {
            headers.insert(CONTENT_LENGTH, length.into());
        }
        Ok(response)
    }
}

/// Reads a whole payload. HTTP/1.0 has no chunks, so without a length a reader could not tell a part from the whole.
async fn read_to_end(mut chunks: Chunks, budget: &MemoryBudget) -> Result<Vec<u8>, Problem> {
    let _permit = budget.reserve(BODY_BYTES_MAX)?;
    let mut whole = Vec::new();
    let cut_short =
        |error: PayloadError| Problem::new(StatusCode::BAD_GATEWAY, "cut-short", error.to_string());
    while let Some(chunk) = chunks.try_next().await.map_err(cut_short)? {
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
