//! The jobs that were sent to a worker in one call of the client protocol.
//!
//! A closed connection does not tell which of them have arrived. The worker says so, on that connection or on its next one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rolecast::RoleName;
use rolecast::internal::Mutex;
use tokio::sync::{Notify, mpsc};

use super::Handoff;
use super::supervising::JobUpdate;
use crate::http::ids::next_id;

/// The feeds that are open or have unfinished jobs.
#[derive(Default)]
pub(crate) struct Feeds(Mutex<BTreeMap<u64, Arc<Feed>>>);

pub(crate) struct Feed {
    pub(crate) id: u64,
    /// The name under which its worker asks for jobs.
    name: RoleName,
    state: Mutex<State>,
    stopped: Notify,
}

#[derive(Default)]
struct State {
    count: u64,
    /// The jobs that may be unfinished, numbered from 1.
    jobs: VecDeque<(u64, mpsc::Sender<JobUpdate>)>,
    is_stopped: bool,
}

impl Feeds {
    pub(crate) fn open(&self, name: RoleName) -> Arc<Feed> {
        let feed = Arc::new(Feed {
            id: next_id(),
            name,
            state: Mutex::default(),
            stopped: Notify::new(),
        });
        self.0.lock().insert(feed.id, Arc::clone(&feed));
        feed
    }

    pub(crate) fn name_of(&self, id: u64) -> Option<RoleName> {
        Some(self.0.lock().get(&id)?.name.clone())
    }

    /// Ends a feed, and requeues its jobs but for the first `received`. Returns false if it is unknown.
    pub(crate) fn stop(&self, id: u64, received: u64) -> bool {
        let Some(feed) = self.0.lock().remove(&id) else {
            return false;
        };
        let mut state = feed.state.lock();
        state.is_stopped = true;
        for (_, job) in state.jobs.iter().filter(|(number, _)| *number > received) {
            // It has had no heartbeat, so its channel has room unless it is over.
            let _ = job.try_send(JobUpdate::Requeue);
        }
        feed.stopped.notify_one();
        true
    }

    pub(crate) fn prune(&self) {
        // The call of an open feed holds a second reference.
        self.0
            .lock()
            .retain(|_, feed| feed.unfinished() > 0 || Arc::strong_count(feed) > 1);
    }
}

impl Feed {
    /// Records a job that is about to be sent. Returns false if the feed has stopped.
    pub(crate) fn add(&self, handoff: &Handoff) -> bool {
        let mut state = self.state.lock();
        while state.jobs.front().is_some_and(|(_, job)| job.is_closed()) {
            state.jobs.pop_front();
        }
        state.count += 1;
        let job = (state.count, handoff.updates.clone());
        state.jobs.push_back(job);
        !state.is_stopped
    }

    /// Forgets the jobs that have ended, and counts the others.
    pub(crate) fn unfinished(&self) -> usize {
        let jobs = &mut self.state.lock().jobs;
        jobs.retain(|(_, job)| !job.is_closed());
        jobs.len()
    }

    /// Cancel safe.
    pub(crate) async fn stopped(&self) {
        self.stopped.notified().await;
    }
}
