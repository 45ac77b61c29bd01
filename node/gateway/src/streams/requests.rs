//! Requests that were delivered as events and await a reply.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rolecast::{Headers, ReplyError, Responder};
use tokio::sync::oneshot;

/// The limit on waiting requests; more are refused.
const REQUESTS_MAX: usize = 65_536;

/// A reply, and the channel that reports whether it was sent.
#[derive(Debug)]
struct Reply {
    payload: Bytes,
    headers: Headers,
    outcome_tx: oneshot::Sender<Result<(), ReplyError>>,
}

/// The waiting requests, by number.
#[derive(Debug)]
pub(crate) struct Requests {
    open: Mutex<BTreeMap<u64, oneshot::Sender<Reply>>>,
}

impl Requests {
    pub(crate) fn new() -> Self {
        Requests {
            open: Mutex::default(),
        }
    }

    /// Stores a request until it is answered or cancelled. Returns false, and refuses the request, if too many are waiting.
    pub(crate) fn insert(self: &Arc<Self>, number: u64, responder: Responder) -> bool {
        let (replies, mut reply) = oneshot::channel();
        {
            let mut open = self.open();
            if open.len() >= REQUESTS_MAX {
                return false;
            }
            open.insert(number, replies);
        }
        let requests = Arc::clone(self);
        tokio::spawn(async move {
            let reply = tokio::select! {
                biased;
                reply = &mut reply => reply.ok(),
                () = responder.cancelled() => None,
            };
            requests.open().remove(&number);
            if let Some(Reply {
                payload,
                headers,
                outcome_tx,
            }) = reply
            {
                // The client that answered may have gone.
                let _ = outcome_tx.send(responder.reply(payload).headers(&headers).await);
            }
        });
        true
    }

    /// Answers a request; `None` if its sender no longer waits.
    pub(crate) async fn reply(
        &self,
        number: u64,
        payload: Bytes,
        headers: Headers,
    ) -> Option<Result<(), ReplyError>> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let request = self.open().remove(&number)?;
        request
            .send(Reply {
                payload,
                headers,
                outcome_tx,
            })
            .ok()?;
        outcome_rx.await.ok()
    }

    /// How many requests wait for an answer.
    pub(crate) fn count(&self) -> usize {
        self.open().len()
    }

    /// Refuses a request; its sender is told at once.
    pub(crate) fn refuse(&self, number: u64) {
        drop(self.open().remove(&number));
    }

    pub(crate) fn refuse_all(&self) {
        self.open().clear();
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<Reply>>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
