//! Requests that came as events and wait for an answer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rolecast::{ReplyError, Responder};
use tokio::sync::oneshot;

use crate::describe::unix_ms;

/// So many requests may wait; more are refused.
const REQUESTS_MAX: usize = 65_536;

/// A number that no earlier process has given out: a late answer must not be taken for another one.
pub(crate) fn next_id() -> u64 {
    // As long as there are fewer than a hundred a millisecond, and JSON can hold them.
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(unix_ms() * 100));
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// An answer, and where to say what became of it.
#[derive(Debug)]
struct Reply {
    payload: Bytes,
    outcome_tx: oneshot::Sender<Result<(), ReplyError>>,
}

/// Those that wait, by their numbers.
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

    /// Keeps a request until it is answered or its sender no longer waits. Gives false if there are too many: the request is refused.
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
                outcome_tx,
            }) = reply
            {
                // The client that answered may have gone.
                let _ = outcome_tx.send(responder.reply(payload).await);
            }
        });
        true
    }

    /// Answers a request; `None` if its sender no longer waits.
    pub(crate) async fn reply(
        &self,
        number: u64,
        payload: Bytes,
    ) -> Option<Result<(), ReplyError>> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let request = self.open().remove(&number)?;
        request
            .send(Reply {
                payload,
                outcome_tx,
            })
            .ok()?;
        outcome_rx.await.ok()
    }

    /// How many requests wait for an answer.
    pub(crate) fn count(&self) -> usize {
        self.open().len()
    }

    /// Refuses a request, of which its sender hears at once.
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
