//! Requests for jobs that have an id, so that a worker can say that it never got their response.
//!
//! Writing a job to a connection proves nothing. A worker whose request has failed repeats it with the same id, and the jobs of the first one go back to their queue.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;

use rolecast::internal::Mutex;
use tokio::sync::watch;

use super::WorkerKey;

type Key = (WorkerKey, String);

/// The takes that are waiting or have unfinished jobs. Replacing a sender tells its receivers that their take was repeated.
#[derive(Default)]
pub(super) struct Takes(Mutex<BTreeMap<Key, watch::Sender<()>>>);

/// One request for jobs. Each of its jobs has a clone.
#[derive(Clone)]
pub(super) struct Take(Option<Arc<Identified>>);

struct Identified {
    takes: Arc<Takes>,
    key: Key,
    latest: watch::Receiver<()>,
}

impl Takes {
    pub(super) fn begin(self: &Arc<Self>, worker: &WorkerKey, id: Option<&str>) -> Take {
        Take(id.map(|id| {
            let key = (worker.clone(), id.to_owned());
            let (sender, latest) = watch::channel(());
            self.0.lock().insert(key.clone(), sender);
            Arc::new(Identified {
                takes: Arc::clone(self),
                key,
                latest,
            })
        }))
    }
}

impl Take {
    /// Resolves when a later request has the same id. Cancel safe.
    pub(super) async fn repeated(&self) {
        match &self.0 {
            Some(own) => drop(own.latest.clone().changed().await),
            None => pending().await,
        }
    }
}

impl Drop for Identified {
    fn drop(&mut self) {
        let mut takes = self.takes.0.lock();
        // This fails if a repeat has replaced the sender, and the entry then belongs to that repeat.
        if self.latest.has_changed().is_ok() {
            takes.remove(&self.key);
        }
    }
}
