//! Aims faults at rare moments, which a fault at a random time would hardly ever hit.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

/// Something that a program has just done or seen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    Subscribed,
    Unsubscribed,
    Resumed,
    CallTaken,
    JobTaken,
    /// A worker has failed a job, or has given it back.
    JobReturned,
    LockGranted,
}

/// Connects the programs, which report their moments, to the one task that injects faults.
#[derive(Default)]
pub(super) struct Aim(Mutex<Option<(Moment, oneshot::Sender<usize>)>>);

impl Aim {
    pub(super) fn report(&self, moment: Moment, place: usize) {
        let mut awaited = self.0.lock().unwrap();
        if let Some((_, waiter)) = awaited.take_if(|(wanted, _)| *wanted == moment) {
            // The wait may have timed out.
            let _ = waiter.send(place);
        }
    }

    /// Waits for the next such moment, and returns its place; `None` if there is none in time.
    pub(super) async fn wait_for(&self, moment: Moment, patience: Duration) -> Option<usize> {
        let (waiter, place) = oneshot::channel();
        *self.0.lock().unwrap() = Some((moment, waiter));
        timeout(patience, place).await.ok()?.ok()
    }
}
