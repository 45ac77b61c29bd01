//! Requests that were delivered as events and await a reply.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hyper::StatusCode;
use rolecast::{Headers, Responder};

use crate::http::problem::Problem;

/// The limit on waiting requests; more are refused.
const REQUESTS_MAX: usize = 65_536;
/// A reply of up to this length is confirmed without waiting for the node's thread, so that pipelined replies reach it together.
const SHORT_REPLY_BYTES: usize = 4 << 10;

/// The waiting requests, by number.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    open: Mutex<BTreeMap<u64, Responder>>,
}

impl Requests {
    /// Stores a request until it is answered or cancelled. Returns false, and refuses the request, if too many are waiting.
    pub(crate) fn insert(self: &Arc<Self>, number: u64, responder: Responder) -> bool {
        let mut open = self.open();
        if open.len() >= REQUESTS_MAX {
            responder.hand_back();
            return false;
        }
        let ended = responder.ended();
        open.insert(number, responder);
        drop(open);
        let requests = Arc::downgrade(self);
        tokio::spawn(async move {
            ended.await;
            if let Some(requests) = requests.upgrade() {
                requests.take(number);
            }
        });
        true
    }

    /// Answers a request, unless its sender no longer waits.
    pub(crate) async fn reply(
        &self,
        number: u64,
        payload: Bytes,
        headers: Headers,
    ) -> Result<(), Problem> {
        let Some(responder) = self.take(number) else {
            let detail = "this request has been answered, or its sender has stopped waiting";
            return Err(Problem::new(StatusCode::NOT_FOUND, "gone", detail));
        };
        if payload.len() <= SHORT_REPLY_BYTES {
            // A slice of the connection's buffer would keep all of that until the reply is sent.
            let payload = Bytes::copy_from_slice(&payload);
            return Ok(responder.reply(payload).headers(&headers).send()?);
        }
        Ok(responder.reply(payload).headers(&headers).await?)
    }

    /// How many requests wait for an answer.
    pub(crate) fn count(&self) -> usize {
        self.open().len()
    }

    /// Whether a request still waits for an answer.
    pub(crate) fn is_open(&self, number: u64) -> bool {
        self.open().contains_key(&number)
    }

    /// Refuses a request that no reader has begun, so that its sender tries another holder.
    pub(crate) fn hand_back(&self, number: u64) {
        if let Some(responder) = self.take(number) {
            responder.hand_back();
        }
    }

    pub(crate) fn refuse_all(&self) {
        self.open().clear();
    }

    fn take(&self, number: u64) -> Option<Responder> {
        self.open().remove(&number)
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Responder>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
