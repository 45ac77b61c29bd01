//! Ordinary roles and patterns that this node holds for readers over HTTP.
//!
//! One inbox feeds all readers of a role, through a [`Hub`]. It has no filter, because each reader has its own.
//! The role is held as long as it has a reader, and a little longer, so that a reader that restarts or reconnects misses nothing.
//! In that time messages stay in the inbox: if no reader comes, the senders' receipts report them as lost.
//! Behind a pattern or a filter they move on to the backlog instead, and count as taken.
//! Acknowledgements are cumulative, so one waiting message would hold up those that a filter leaves out; and an observer that has gone must not fail every sender under its prefix.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::StatusCode;
use rolecast::{Filter, Inbox, Node, RegisterError, RoleName};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::http::ids::next_id;
use crate::http::problem::Problem;
use crate::streams::arrivals::Arrivals;
use crate::streams::backlog::{RECONNECT_GRACE, event};
use crate::streams::hub::{Events, Hub, Next};

/// The limit on roles that are held for readers.
const ROLES_MAX: usize = 1_024;
/// How long to wait for a role that this node is still releasing.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// All ordinary roles that are held for readers.
pub(crate) struct Readers {
    node: Node,
    arrivals: Arc<Arrivals>,
    hubs: Mutex<BTreeMap<RoleName, Arc<Hub>>>,
    /// Ensures that a role is registered once when several readers connect at the same time.
    opening: Mutex<BTreeMap<RoleName, Arc<tokio::sync::Mutex<()>>>>,
    /// How long a role without a reader is held.
    grace: watch::Sender<Duration>,
}

impl Readers {
    pub(crate) fn new(node: Node, arrivals: Arc<Arrivals>) -> Self {
        Readers {
            node,
            arrivals,
            hubs: Mutex::default(),
            opening: Mutex::default(),
            grace: watch::Sender::new(RECONNECT_GRACE),
        }
    }

    /// Holds a role for a reader, which may resume after `last_id`; returns the reader's events.
    pub(crate) async fn read(
        self: &Arc<Self>,
        role: RoleName,
        filter: &Filter,
        last_id: Option<&str>,
    ) -> Result<Events, Problem> {
        let lock = {
            let mut opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
            opening.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(opening.entry(role.clone()).or_default())
        };
        let _opening = lock.lock().await;
        if let Some(hub) = self.hubs().get(&role) {
            return hub.join(last_id, filter);
        }
        if self.hubs().len() >= ROLES_MAX {
            let detail = format!("at most {ROLES_MAX} roles are held for readers at once");
            return Err(Problem::busy(detail));
        }
        let inbox = retry_while_held(|| self.register(&role)).await?;
        let holding =
            json!({ "event": "holding", "role": role.as_str(), "node": self.node.id().to_hex() });
        let hub = Hub::new(next_id(), event("holding", &holding));
        let events = hub.join(last_id, filter)?;
        self.hubs().insert(role.clone(), Arc::clone(&hub));
        tokio::spawn(Arc::clone(self).feed(role, hub, inbox));
        Ok(events)
    }

    /// Ends a reader, and leaves the events after `last_id` to the next one.
    pub(crate) fn hand_back(&self, role: &RoleName, last_id: &str) -> Result<(), Problem> {
        let hub = self.hubs().get(role).cloned();
        let detail = "this node knows no reader with that event id";
        if hub.is_some_and(|hub| hub.hand_back(last_id)) {
            Ok(())
        } else {
            Err(Problem::new(StatusCode::NOT_FOUND, "gone", detail))
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<Hub>> {
        self.hubs().values().cloned().collect()
    }

    /// Gives up roles as soon as they have no reader, so that unread messages do not delay the node's shutdown.
    pub(crate) fn begin_drain(&self) {
        self.grace.send_replace(Duration::ZERO);
    }

    async fn register(&self, role: &RoleName) -> Result<Inbox, RegisterError> {
        if *role != RoleName::everyone() {
            return self.node.register(role.as_str()).await;
        }
        let role = role.to_string();
        let inbox = self.node.broadcasts().await;
        inbox.ok_or(RegisterError::Held { role })
    }

    /// Delivers the inbox's items to the readers, until the last reader has gone.
    async fn feed(self: Arc<Self>, role: RoleName, hub: Arc<Hub>, mut inbox: Inbox) {
        loop {
            let has_ended = self.feed_while_wanted(&hub, &mut inbox).await;
            // A reader may have connected in the meantime.
            let mut hubs = self.hubs();
            if has_ended || hub.readers() == 0 {
                hubs.remove(&role);
                if !has_ended {
                    self.arrivals.set_unread(&role, false);
                }
                break;
            }
        }
        hub.end();
        self.arrivals.refuse_lost(&hub);
    }

    /// Returns true if the inbox has ended, and false if the role should be released because it has no reader.
    async fn feed_while_wanted(&self, hub: &Arc<Hub>, inbox: &mut Inbox) -> bool {
        let mut abandoned = pin!(self.abandoned(hub));
        let is_pattern = inbox.role().is_pattern();
        let takes_ahead = || is_pattern || hub.backlog().has_filter();
        loop {
            tokio::select! {
                biased;
                next = hub.next_item(inbox, takes_ahead) => match next {
                    Next::Item(item) => self.arrivals.deliver(inbox, hub, item),
                    Next::End => return true,
                    Next::Backpressure => return false,
                },
                () = &mut abandoned => return false,
            }
        }
    }

    async fn abandoned(&self, hub: &Hub) {
        let mut grace = self.grace.subscribe();
        loop {
            let present = *grace.borrow_and_update();
            tokio::select! {
                () = hub.without_readers_for(present) => return,
                _ = grace.changed() => {}
            }
        }
    }

    fn hubs(&self) -> MutexGuard<'_, BTreeMap<RoleName, Arc<Hub>>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.hubs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Registers a role, retrying briefly while this node is still releasing it.
pub(crate) async fn retry_while_held<T, Registering>(
    register: impl Fn() -> Registering,
) -> Result<T, RegisterError>
where
    Registering: IntoFuture<Output = Result<T, RegisterError>>,
{
    let free_by = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match register().await {
            Err(RegisterError::Held { .. }) if Instant::now() < free_by => {}
            registered => return registered,
        }
        sleep(Duration::from_millis(5)).await;
    }
}
