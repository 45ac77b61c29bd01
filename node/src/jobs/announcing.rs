//! Keeps the jobs of a queue visible while it has no dispatcher, as when its last worker has gone.
//!
//! A client whose query finds no dispatcher holds the queue's backlog role, and answers requests to it with a summary of its backlog.
//! Registering a role changes the node's gossiped record, so the role is held only while the dispatcher is missing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::BACKLOG_PREFIX;
use rolecast_queue::{JobInfo, JobKey, LISTED_RETRIES_MAX};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::backlog::Backlog;
use crate::InboxItem;
use crate::node::layer::Core;
use crate::runtime::encode;
use crate::runtime::mutex::Mutex;

/// While jobs wait, a query fails at least this often if there is no dispatcher.
const ASKED_WITHIN: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The jobs of one queue that wait at some clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct BacklogSummary {
    /// The number of waiting jobs, excluding keyed ones.
    pub(super) jobs: u64,
    pub(super) retrying: u64,
    pub(super) oldest: Duration,
    /// Several clients may wait for one keyed job.
    pub(super) keys: BTreeSet<JobKey>,
    /// The first of the jobs in back-off.
    pub(super) retries: Vec<JobInfo>,
}

impl BacklogSummary {
    /// The most keys that one client lists.
    pub(super) const KEYS_MAX: usize = 4_096;

    pub(super) fn add(&mut self, other: BacklogSummary) {
        self.jobs = self.jobs.saturating_add(other.jobs);
        self.retrying = self.retrying.saturating_add(other.retrying);
        self.oldest = self.oldest.max(other.oldest);
        self.keys.extend(other.keys);
        self.retries
            .extend(other.retries.into_iter().take(LISTED_RETRIES_MAX));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs == 0 && self.retrying == 0 && self.keys.is_empty()
    }
}

/// Whether a backlog is announced.
#[derive(Debug, Default)]
pub(super) struct Announcement(Mutex<AnnouncementState>);

#[derive(Debug, Default)]
struct AnnouncementState {
    /// When the last query failed, if none has been answered since.
    failed_at: Option<Instant>,
    has_task: bool,
}

impl Backlog {
    /// Records whether a dispatcher has answered, and announces the backlog if none has.
    pub(super) fn record_query(self: &Arc<Self>, core: &Core, has_answered: bool) {
        let mut state = self.announcement.0.lock();
        state.failed_at = (!has_answered).then(Instant::now);
        if !has_answered && !std::mem::replace(&mut state.has_task, true) {
            drop(state);
            let backlog = Arc::clone(self);
            let node = core.clone();
            core.spawn(async move {
                announce(&backlog, &node).await;
                backlog.announcement.0.lock().has_task = false;
            });
        }
    }

    fn is_unserved(&self) -> bool {
        let failed_at = self.announcement.0.lock().failed_at;
        failed_at.is_some_and(|at| at.elapsed() < ASKED_WITHIN) && !self.summary().is_empty()
    }
}

/// Holds the role until a dispatcher answers or no job is left. Returns `None` if the role cannot be held.
async fn announce(backlog: &Backlog, core: &Core) -> Option<()> {
    let role = super::role(BACKLOG_PREFIX, &backlog.queue).ok();
    let role = role.filter(|_| backlog.is_unserved())?;
    let mut inbox = core.hold(role, 0).await.ok()?;
    while backlog.is_unserved() {
        if let Ok(item) = timeout(CHECK_INTERVAL, inbox.next()).await
            && let InboxItem::Message(message) = item?
            && let (_, Some(responder)) = message.into_parts()
        {
            // The asking node may have gone.
            let _ = responder.send_reply(encode(&backlog.summary()));
        }
    }
    Some(())
}
