//! Work that may wait for a disk or a name service, which the daemon's task must never do.
//!
//! Each piece has a thread of its own, so one that hangs delays nothing else. Its owner has only one of a kind under way.

use std::sync::Arc;
use std::thread;

use tokio::sync::Notify;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// Starts such work, and wakes the daemon when a piece is done.
#[derive(Debug, Default)]
pub(crate) struct Background(Arc<Notify>);

/// The result of work that is under way. The work goes on if this is dropped.
#[derive(Debug)]
pub(crate) struct Pending<T>(oneshot::Receiver<T>);

impl Background {
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Pending<T> {
        let (sender, result) = oneshot::channel();
        let finished = Arc::clone(&self.0);
        detach(move || {
            // The result may not be wanted any more.
            let _ = sender.send(work());
            finished.notify_one();
        });
        Pending(result)
    }

    /// Resolves when some work has finished since the last call. Cancel safe.
    pub(crate) async fn finished(&self) {
        self.0.notified().await;
    }
}

impl<T> Pending<T> {
    /// The result once it is there, or why the work was not done.
    pub(crate) fn poll(&mut self) -> Option<Result<T, String>> {
        match self.0.try_recv() {
            Ok(result) => Some(Ok(result)),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Closed) => Some(Err("the daemon cannot start a thread".to_owned())),
        }
    }
}

/// Starts work that has no result. It is dropped if no thread can be started.
pub(crate) fn detach(work: impl FnOnce() + Send + 'static) -> Option<thread::JoinHandle<()>> {
    let thread = thread::Builder::new().name("rolecast-files".to_owned());
    thread.spawn(work).ok()
}
