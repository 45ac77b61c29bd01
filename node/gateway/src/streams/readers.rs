//! Ordinary roles and patterns that this node holds for readers over HTTP.
//!
//! One inbox feeds all readers of a role, through a [`Hub`]. It has no filter, because each reader has its own.
//! The role is held as long as it has a reader, and a little longer, so that a reader that restarts or reconnects misses nothing, unless it has released the role.
//! In that time messages stay in the inbox: if no reader comes, the senders' receipts report them as lost.
//! Behind a pattern or a filter they move on to the backlog instead, and count as taken.
//! Acknowledgements are cumulative, so one waiting message would hold up those that a filter leaves out; and an observer that has gone must not fail every sender under its prefix.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use rolecast::{Inbox, Node, RegisterError, RoleName};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::describe::events::NoticeKind;
use crate::describe::values::Hex;
use crate::http::ids::next_id;
use crate::http::problem::Problem;
use crate::streams::arrivals::Arrivals;
use crate::streams::backlog::{RECONNECT_GRACE, Reading, named_event};
use crate::streams::hub::{Events, Hub, Next};

/// The limit on roles that are held for readers. At the limit, the role that has been without a reader for longest is released.
pub(crate) const ROLES_MAX: usize = 16_384;
/// The limit on roles without a reader in which multicasts wait. Each keeps a flow of their sender open, and too many would block its other roles at this node.
const WAITING_MAX: usize = 1_024;
/// How long to wait for a role that this node is still releasing.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the first reader of a role waits for the other members to learn of it.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);

/// All ordinary roles that are held for readers.
pub(crate) struct Readers {
    node: Node,
    arrivals: Arc<Arrivals>,
    roles: Mutex<Roles>,
    roles_max: usize,
    /// Ensures that a role is registered once when several readers connect at the same time.
    opening: Mutex<BTreeMap<RoleName, Arc<tokio::sync::Mutex<()>>>>,
    /// How long a role without a reader is held.
    grace: watch::Sender<Duration>,
}

#[derive(Default)]
struct Roles {
    held: BTreeMap<RoleName, Held>,
    /// The roles without a reader, in the order in which they lost their last one.
    unread: BTreeMap<u64, RoleName>,
    /// Those of them in which multicasts wait, in the order in which they began to.
    waiting: BTreeMap<u64, RoleName>,
    last_key: u64,
}

struct Held {
    hub: Arc<Hub>,
    /// The task that has the inbox. It releases the role when `keeps` is dropped.
    task: JoinHandle<()>,
    keeps: oneshot::Sender<()>,
}

impl Held {
    async fn release(self) {
        drop(self.keeps);
        // A task that has panicked has dropped its inbox too.
        let _ = self.task.await;
    }
}

impl Roles {
    /// A key that sorts after all earlier ones.
    fn next_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }

    /// Takes a role out, unless a reader is connected.
    fn take_unread(&mut self, role: &RoleName) -> Option<Held> {
        self.held.get(role).filter(|held| held.hub.readers() == 0)?;
        self.held.remove(role)
    }

    fn take_oldest_unread(&mut self) -> Option<Held> {
        loop {
            let (_, role) = self.unread.pop_first()?;
            if let Some(held) = self.take_unread(&role) {
                return Some(held);
            }
        }
    }
}

/// A role's entry in [`Roles::unread`] or [`Roles::waiting`].
struct Unread<'a> {
    readers: &'a Readers,
    key: u64,
}

impl Drop for Unread<'_> {
    fn drop(&mut self) {
        let mut roles = self.readers.roles();
        roles.unread.remove(&self.key);
        roles.waiting.remove(&self.key);
    }
}

impl Readers {
    pub(crate) fn new(node: Node, arrivals: Arc<Arrivals>) -> Self {
        Readers {
            node,
            arrivals,
            roles: Mutex::default(),
            roles_max: ROLES_MAX,
            opening: Mutex::default(),
            grace: watch::Sender::new(RECONNECT_GRACE),
        }
    }

    /// Holds a role for a reader; returns the reader's events.
    pub(crate) async fn read(
        self: &Arc<Self>,
        role: RoleName,
        reading: Reading<'_>,
    ) -> Result<Events, Problem> {
        let lock = {
            let mut opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
            opening.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(opening.entry(role.clone()).or_default())
        };
        let _opening = lock.lock().await;
        let losses = &self.arrivals.losses;
        let greeting = self.greeting(reading.selection.observed.as_ref().unwrap_or(&role));
        if let Some(held) = self.roles().held.get(&role) {
            return Ok(held.hub.join_with(&greeting, reading, losses));
        }
        let mut inbox = self.take_up(&role).await?;
        inbox.defer_acks();
        // The role is held in any case, and a closed node ends the stream.
        let _ = timeout(ANNOUNCE_TIMEOUT, inbox.announced()).await;
        let hub = Hub::new(role.clone(), next_id(), self.greeting(&role));
        let events = hub.join_with(&greeting, reading, losses);
        let (keeps, released) = oneshot::channel();
        let mut roles = self.roles();
        let task = tokio::spawn(Arc::clone(self).feed(Arc::clone(&hub), inbox, released));
        roles.held.insert(role, Held { hub, task, keeps });
        Ok(events)
    }

    fn greeting(&self, role: &RoleName) -> Bytes {
        let holding = NoticeKind::Holding {
            node: Hex(self.node.id()),
            claim: None,
            lease_ms: None,
        };
        named_event(&holding.at(role, None))
    }

    /// Registers a role. Where a limit is in the way, roles without a reader make room.
    async fn take_up(&self, role: &RoleName) -> Result<Inbox, Problem> {
        while self.roles().held.len() >= self.roles_max {
            if !self.evict_oldest().await {
                let detail = format!("at most {} roles have readers at once", self.roles_max);
                return Err(Problem::busy(detail));
            }
        }
        loop {
            let error = match retry_while_held(|| self.register(role)).await {
                Ok(inbox) => return Ok(inbox),
                Err(error) => error,
            };
            let is_full = matches!(
                error,
                RegisterError::Record(_) | RegisterError::OldMember { .. }
            );
            if !is_full || !self.evict_oldest().await {
                return Err(error.into());
            }
        }
    }

    /// Releases the role that has been without a reader for longest; returns false if there is none.
    async fn evict_oldest(&self) -> bool {
        let Some(oldest) = self.roles().take_oldest_unread() else {
            return false;
        };
        self.arrivals.losses.roles.fetch_add(1, Ordering::Relaxed);
        oldest.release().await;
        true
    }

    /// Ends a reader, and leaves the events after `last_id` to the next one, unless it `releases` the role.
    pub(crate) async fn hand_back(
        &self,
        role: &RoleName,
        last_id: &str,
        releases: bool,
    ) -> Result<(), Problem> {
        let requests = &self.arrivals.requests;
        let released = {
            let mut roles = self.roles();
            let held = roles.held.get(role);
            let Some(held) = held.filter(|held| held.hub.hand_back(last_id, releases, requests))
            else {
                return Err(unknown_reader());
            };
            let is_released = held.hub.backlog().is_released();
            is_released.then(|| roles.take_unread(role)).flatten()
        };
        if let Some(held) = released {
            held.release().await;
        }
        Ok(())
    }

    /// The hub of a role that is held.
    pub(crate) fn hub(&self, role: &RoleName) -> Option<Arc<Hub>> {
        Some(Arc::clone(&self.roles().held.get(role)?.hub))
    }

    pub(crate) fn all(&self) -> Vec<Arc<Hub>> {
        let roles = self.roles();
        Vec::from_iter(roles.held.values().map(|held| Arc::clone(&held.hub)))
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
    async fn feed(
        self: Arc<Self>,
        hub: Arc<Hub>,
        mut inbox: Inbox,
        mut released: oneshot::Receiver<()>,
    ) {
        let role = inbox.role().clone();
        let has_ended = loop {
            let has_ended = tokio::select! {
                biased;
                _ = &mut released => break false,
                has_ended = self.feed_while_wanted(&hub, &mut inbox) => has_ended,
                never = self.note_when_unread(&role, &hub) => never,
            };
            // A reader may have connected in the meantime.
            let mut roles = self.roles();
            let is_own = |held: &Held| Arc::ptr_eq(&held.hub, &hub);
            if roles.held.get(&role).is_some_and(is_own) && (has_ended || hub.readers() == 0) {
                roles.held.remove(&role);
                break has_ended;
            }
        };
        if !has_ended {
            self.arrivals.set_unread(&role, false);
        }
        hub.end();
        self.arrivals.settle(&hub);
        // A closed node holds no role.
        let _ = inbox.unregister().await;
    }

    /// Lists the role among the unread ones whenever it has no reader. It never ends.
    async fn note_when_unread(&self, role: &RoleName, hub: &Hub) -> bool {
        let mut readers = hub.watch_readers();
        loop {
            drop(readers.wait_for(|readers| *readers == 0).await);
            let key = self.roles().next_key();
            self.roles().unread.insert(key, role.clone());
            let _listed = Unread { readers: self, key };
            // The hub outlives this task.
            let _ = readers.changed().await;
        }
    }

    /// Lists a role among those in which multicasts wait, and releases the oldest beyond the limit.
    fn note_waiting(&self, role: &RoleName) -> Unread<'_> {
        let mut roles = self.roles();
        let key = roles.next_key();
        roles.waiting.insert(key, role.clone());
        if roles.waiting.len() > WAITING_MAX
            && let Some((_, oldest)) = roles.waiting.pop_first()
            && roles.take_unread(&oldest).is_some()
        {
            let losses = &self.arrivals.losses.roles;
            losses.fetch_add(1, Ordering::Relaxed);
        }
        Unread { readers: self, key }
    }

    /// Returns true if the inbox has ended, and false if the role should be released because it has no reader.
    async fn feed_while_wanted(&self, hub: &Arc<Hub>, inbox: &mut Inbox) -> bool {
        let mut abandoned = pin!(self.abandoned(hub));
        let role = inbox.role().clone();
        let takes_ahead = || role.is_pattern() || hub.backlog().has_filter();
        loop {
            tokio::select! {
                biased;
                next = hub.next_item(inbox, takes_ahead, || self.note_waiting(&role)) => match next {
                    Next::Item(item) => self.arrivals.deliver(inbox, hub, item).await,
                    Next::Deserted => self.arrivals.hand_back(inbox, hub).await,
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

    fn roles(&self) -> MutexGuard<'_, Roles> {
        // A panic while the lock is held leaves maps that are still well-formed.
        self.roles.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn unknown_reader() -> Problem {
    let detail = "this node knows no reader with that event id";
    Problem::new(StatusCode::NOT_FOUND, "gone", detail)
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

#[cfg(test)]
mod tests {
    use rolecast::MeshSecret;

    use super::*;
    use crate::http::budget::MemoryBudget;
    use crate::streams::event_log::Selection;

    #[tokio::test]
    async fn at_the_limit_the_role_that_has_been_unread_for_longest_gives_way() {
        let node = Node::builder().secret(MeshSecret::generate());
        let node = node.listen("127.0.0.1:0").start().await.unwrap();
        let arrivals = Arrivals::new(MemoryBudget::new(), Arc::default(), None, String::new());
        let readers = Arc::new(Readers {
            roles_max: 3,
            ..Readers::new(node.clone(), Arc::new(arrivals))
        });
        let reading = Reading {
            selection: &Selection::default(),
            last_id: None,
            releases: false,
            confirms: false,
        };
        let read = async |role: &str| readers.read(role.parse().unwrap(), reading).await;
        let _stays = read("a").await.unwrap();
        let later = read("b").await.unwrap();
        for (unread, leaves) in (1..).zip([read("c").await.unwrap(), later]) {
            drop(leaves);
            while readers.roles().unread.len() < unread {
                tokio::task::yield_now().await;
            }
        }
        let _fourth = read("d").await.unwrap();
        let roles = &node.members().await[0].roles;
        assert_eq!(
            Vec::from_iter(roles.iter().map(RoleName::as_str)),
            ["a", "b", "d"]
        );
        let _fifth = read("e").await.unwrap();
        assert!(read("f").await.is_err(), "all three have a reader");
        assert_eq!(readers.arrivals.losses.roles.load(Ordering::Relaxed), 2);
    }
}
