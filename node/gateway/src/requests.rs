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
pub(crate) fn next_number() -> u64 {
    // As long as there are fewer than a hundred a millisecond, and JSON can hold them.
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(unix_ms() * 100));
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// An answer, and where to say what became of it.
type Answer = (Bytes, oneshot::Sender<Result<(), ReplyError>>);

/// Those that wait, by their numbers.
#[derive(Debug)]
pub(crate) struct Requests {
    open: Mutex<BTreeMap<u64, oneshot::Sender<Answer>>>,
}

impl Requests {
    pub(crate) fn new() -> Self {
        Requests {
            open: Mutex::default(),
        }
    }

    /// Keeps a request until it is answered or its sender no longer waits. Gives false if there are too many: the request is refused.
    pub(crate) fn keep(self: &Arc<Self>, number: u64, responder: Responder) -> bool {
        let (answers, mut answer) = oneshot::channel();
        {
            let mut open = self.open();
            if open.len() >= REQUESTS_MAX {
                return false;
            }
            open.insert(number, answers);
        }
        let requests = Arc::clone(self);
        tokio::spawn(async move {
            let answer = tokio::select! {
                biased;
                answer = &mut answer => answer.ok(),
                () = responder.cancelled() => None,
            };
            requests.open().remove(&number);
            if let Some((payload, told)) = answer {
                // The client that answered may have gone.
                let _ = told.send(responder.reply(payload).await);
            }
        });
        true
    }

    /// Answers a request; `None` if its sender no longer waits.
    pub(crate) async fn answer(
        &self,
        number: u64,
        payload: Bytes,
    ) -> Option<Result<(), ReplyError>> {
        let (told, hears) = oneshot::channel();
        let request = self.open().remove(&number)?;
        request.send((payload, told)).ok()?;
        hears.await.ok()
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

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<Answer>>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
