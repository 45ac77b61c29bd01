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
    /// `None` hands a request back.
    open: Mutex<BTreeMap<u64, oneshot::Sender<Option<Reply>>>>,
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
                responder.hand_back();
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
            match reply {
                Some(Some(reply)) => {
                    let replying = responder.reply(reply.payload).headers(&reply.headers);
                    // The client that answered may have gone.
                    let _ = reply.outcome_tx.send(replying.await);
                }
                Some(None) => responder.hand_back(),
                None => {}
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
            .send(Some(Reply {
                payload,
                headers,
                outcome_tx,
            }))
            .ok()?;
        outcome_rx.await.ok()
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
        if let Some(request) = self.open().remove(&number) {
            // Its sender may just have stopped waiting.
            let _ = request.send(None);
        }
    }

    pub(crate) fn refuse_all(&self) {
        self.open().clear();
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<Option<Reply>>>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
