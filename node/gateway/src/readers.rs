//! Roles that this node holds for readers over HTTP.
//!
//! One inbox feeds all readers of a role, through a [`Backlog`].
//! The role is held as long as it has a reader, and a little longer, so that a reader that was cut off misses nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream, StreamExt as _};
use futures_util::{FutureExt as _, future};
use hyper::StatusCode;
use rolecast::{
    Inbox, InboxItem, LargeMessage, LostReason, Message, Node, Ownership, RegisterError, RoleName,
    UniqueRole,
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::backlog::{ALIVE, ALIVE_EVERY, Backlog, COMES_BACK_WITHIN, For, Over, Place, event};
use crate::describe::{self, MessageLine, unix_ms};
use crate::payloads::Payloads;
use crate::problem::Problem;
use crate::requests::{Requests, next_number};
use crate::room::Room;
use crate::tenants::Tenant;

/// So many roles are held for readers at once.
const ROLES_MAX: usize = 1_024;
/// A role that was given up a moment ago can be taken up again so soon.
const FREE_WITHIN: Duration = Duration::from_millis(500);
/// A payload of more bytes, or of a length that its sender did not know, is fetched.
const LARGE_BYTES_MAX: u64 = 8 << 20;
/// So many bytes may wait for the readers of all roles together.
const ALL_BYTES_MAX: usize = 512 << 20;

/// A role, and its lease if it is held as its only owner.
type Key = (RoleName, Option<Duration>);

/// A role, and a reader's place there with what it is told first.
type Joined = (Arc<Hub>, (Place, Bytes));

/// All roles that are held for readers.
pub(crate) struct Readers {
    node: Node,
    requests: Arc<Requests>,
    payloads: Arc<Payloads>,
    room: Room,
    tenant: Option<Tenant>,
    hubs: Mutex<BTreeMap<Key, Arc<Hub>>>,
    /// Each role is taken up once, though several readers want it at the same moment.
    opening: Mutex<BTreeMap<Key, Arc<tokio::sync::Mutex<()>>>>,
}

/// One role and its readers.
struct Hub {
    backlog: Mutex<Backlog>,
    /// Rises whenever a reader may find something.
    news: watch::Sender<u64>,
    /// Rises whenever a reader comes or goes.
    visits: watch::Sender<u64>,
    greeting: Bytes,
}

impl Readers {
    /// What readers answer and fetch later is kept there.
    pub(crate) fn new(
        node: Node,
        kept: (Arc<Requests>, Arc<Payloads>),
        room: Room,
        tenant: Option<Tenant>,
    ) -> Self {
        let (requests, payloads) = kept;
        Readers {
            node,
            requests,
            payloads,
            room,
            tenant,
            hubs: Mutex::default(),
            opening: Mutex::default(),
        }
    }

    /// Holds a role for a reader, which may come back with the id of its last event; gives what it reads.
    pub(crate) async fn read(
        self: &Arc<Self>,
        role: RoleName,
        lease: Option<Duration>,
        last_id: Option<&str>,
    ) -> Result<impl Stream<Item = Bytes> + Send + 'static, Problem> {
        let key = (role, lease);
        let (hub, (place, first)) = match self.join(&key, last_id) {
            Some(joined) => joined,
            None => self.open_and_join(&key, last_id).await?,
        };
        let news = hub.news.subscribe();
        let reading = Reading { hub, place, news };
        let rest = stream::unfold(reading, |mut reading| async {
            let chunk = reading.next().await?;
            Some((chunk, reading))
        });
        Ok(stream::iter([first]).chain(rest))
    }

    /// How many readers there are.
    pub(crate) fn count(&self) -> usize {
        let hubs = self.hubs();
        let readers = hubs.values().map(|hub| hub.backlog().readers_here());
        readers.sum()
    }

    /// Gives each role its share of what may wait for readers.
    pub(crate) fn tidy(&self) {
        let hubs: Vec<Arc<Hub>> = self.hubs().values().cloned().collect();
        let share = ALL_BYTES_MAX / hubs.len().max(1);
        for hub in hubs {
            hub.backlog().trim(share);
            self.refuse_lost(&hub);
        }
    }

    /// Refuses the requests that no reader will get.
    fn refuse_lost(&self, hub: &Hub) {
        let refused = hub.backlog().take_refused();
        refused
            .into_iter()
            .for_each(|number| self.requests.refuse(number));
    }

    async fn open_and_join(
        self: &Arc<Self>,
        key: &Key,
        last_id: Option<&str>,
    ) -> Result<Joined, Problem> {
        let lock = {
            let mut opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
            opening.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(opening.entry(key.clone()).or_default())
        };
        let _opening = lock.lock().await;
        if let Some(joined) = self.join(key, last_id) {
            return Ok(joined);
        }
        self.open(key).await?;
        let joined = self.join(key, last_id);
        joined.ok_or_else(|| closed("the role was given up at once"))
    }

    fn join(&self, key: &Key, last_id: Option<&str>) -> Option<Joined> {
        let hubs = self.hubs();
        let hub = hubs.get(key)?;
        let joined = hub.backlog().join(last_id, &hub.greeting);
        hub.visits.send_modify(|visits| *visits += 1);
        Some((Arc::clone(hub), joined))
    }

    /// Takes a role up.
    async fn open(self: &Arc<Self>, key: &Key) -> Result<(), Problem> {
        if self.hubs().len() >= ROLES_MAX {
            let detail = format!("at most {ROLES_MAX} roles are held for readers at once");
            return Err(Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "busy",
                detail,
            ));
        }
        let source = Source::open(&self.node, key).await?;
        let role = key.0.as_str();
        let holding = json!({ "event": "holding", "role": role, "node": self.node.id().to_hex() });
        let hub = Arc::new(Hub {
            backlog: Mutex::new(Backlog::new(unix_ms())),
            news: watch::Sender::new(0),
            visits: watch::Sender::new(0),
            greeting: event("holding", &holding),
        });
        self.hubs().insert(key.clone(), Arc::clone(&hub));
        tokio::spawn(Arc::clone(self).feed(key.clone(), hub, source));
        Ok(())
    }

    /// Brings what comes to the readers, until the last one has gone.
    async fn feed(self: Arc<Self>, key: Key, hub: Arc<Hub>, mut source: Source) {
        loop {
            tokio::select! {
                biased;
                arrival = source.next() => match arrival {
                    Some(arrival) => self.take(&key.0, &hub, arrival),
                    None => break,
                },
                () = hub.abandoned() => {
                    // A reader may come at this very moment.
                    let mut hubs = self.hubs();
                    if hub.backlog().deserted_since(Instant::now()).is_some() {
                        hubs.remove(&key);
                        if let Some(tenant) = &self.tenant {
                            tenant.set_unread(&key.0, false);
                        }
                        break;
                    }
                }
            }
        }
        self.hubs().remove(&key);
        hub.backlog().end_here();
        self.refuse_lost(&hub);
        hub.tell();
    }

    fn take(&self, role: &RoleName, hub: &Arc<Hub>, arrival: Arrival) {
        let now = unix_ms();
        let is_one_way = match &arrival {
            Arrival::Item(InboxItem::Message(message)) => !message.is_request(),
            arrival => matches!(arrival, Arrival::Item(InboxItem::Large(_))),
        };
        if let Some(tenant) = self.tenant.as_ref().filter(|_| is_one_way) {
            tenant.set_unread(role, true);
        }
        let (name, data) = match arrival {
            Arrival::Item(InboxItem::Message(message)) => {
                return self.take_message(hub, message, now);
            }
            Arrival::Item(InboxItem::Large(large)) => return self.take_large(hub, large),
            Arrival::Item(InboxItem::Gap(gap)) => ("gap", describe::gap(role, &gap, now)),
            Arrival::Item(InboxItem::Lagged(lagged)) => {
                ("lagged", describe::lagged(role, lagged, now))
            }
            Arrival::Item(InboxItem::Started(started)) => {
                ("started", describe::started(role, started, now))
            }
            Arrival::Item(InboxItem::Missed(positions)) => {
                let (first, last) = (positions.start, positions.end.saturating_sub(1));
                about("missed", role, now, json!({ "first": first, "last": last }))
            }
            Arrival::Item(InboxItem::Closed(reason)) => {
                about("closed", role, now, json!({ "reason": reason.to_string() }))
            }
            Arrival::Item(_) => return,
            Arrival::Turn(name, details) => {
                let (name, data) = about(name, role, now, details);
                return hub.announce(event(name, &data));
            }
        };
        hub.push(event(name, &data), For::Everyone);
    }

    fn take_message(&self, hub: &Hub, message: Message, now: u64) {
        let is_to_all = message.seq().is_some() || message.position().is_some();
        let whom = match is_to_all {
            true => For::Everyone,
            false => For::One(None),
        };
        let origin = message.origin().to_hex();
        if !message.is_request() {
            let line = MessageLine::new(&message, &origin, now);
            return hub.push(event("message", &line), whom);
        }
        let number = next_number();
        let line = MessageLine::new(&message, &origin, now).request(Some(number));
        let event = event("message", &line);
        let (_, responder) = message.into_parts();
        // One too many is refused as its responder is dropped.
        if responder.is_some_and(|responder| self.requests.keep(number, responder)) {
            hub.push(event, For::One(Some(number)));
            self.refuse_lost(hub);
        }
    }

    /// A large payload is read beside the others, and comes when all of it is there; one that is too long for that is fetched by the first reader that asks for it.
    fn take_large(&self, hub: &Arc<Hub>, large: LargeMessage) {
        let (origin, bytes, seq) = (large.origin(), large.length(), large.seq());
        let mut data = json!({
            "event": "large", "role": large.role().as_str(), "origin": origin.to_hex(),
            "epoch": large.epoch().0, "seq": seq.map(|seq| seq.0), "bytes": bytes, "unix_ms": unix_ms(),
        });
        let room = self.room.take(LARGE_BYTES_MAX as usize);
        let (true, Ok(room)) = (bytes.is_some_and(|bytes| bytes <= LARGE_BYTES_MAX), room) else {
            let number = self.payloads.keep(large);
            data["payload_at"] = format!("/v1/payloads/{number}").into();
            return hub.push(event("large", &data), For::Everyone);
        };
        let hub = Arc::clone(hub);
        tokio::spawn(async move {
            match large.into_bytes().await {
                Ok(payload) => describe::add_payload(&mut data, &payload),
                Err(problem) => data["problem"] = problem.to_string().into(),
            }
            hub.push(event("large", &data), For::Everyone);
            drop(room);
        });
    }

    fn hubs(&self) -> MutexGuard<'_, BTreeMap<Key, Arc<Hub>>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.hubs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Something about a role that is no message.
fn about(
    name: &'static str,
    role: &RoleName,
    unix_ms: u64,
    mut details: Value,
) -> (&'static str, Value) {
    details["event"] = name.into();
    details["role"] = role.as_str().into();
    details["unix_ms"] = unix_ms.into();
    (name, details)
}

fn closed(detail: &str) -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "closed", detail)
}

impl Hub {
    fn push(&self, event: Bytes, whom: For) {
        self.backlog().push(event, whom);
        self.tell();
    }

    fn announce(&self, event: Bytes) {
        self.backlog().announce(event);
        self.tell();
    }

    fn tell(&self) {
        self.news.send_modify(|news| *news += 1);
    }

    /// Resolves once there has been no reader for a while.
    async fn abandoned(&self) {
        let mut visits = self.visits.subscribe();
        loop {
            let since = self.backlog().deserted_since(Instant::now());
            let changed = visits.changed();
            match since {
                None => drop(changed.await),
                Some(since) if Instant::now() >= since + COMES_BACK_WITHIN => return,
                Some(since) => drop(timeout_at(since + COMES_BACK_WITHIN, changed).await),
            }
        }
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        // A panic while the lock is held leaves lists that are still well-formed.
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One connection of a reader.
struct Reading {
    hub: Arc<Hub>,
    place: Place,
    news: watch::Receiver<u64>,
}

impl Reading {
    async fn next(&mut self) -> Option<Bytes> {
        let alive_at = Instant::now() + ALIVE_EVERY;
        loop {
            self.news.mark_unchanged();
            let read = self.hub.backlog().read(self.place);
            match read {
                Ok(Some(chunk)) => return Some(chunk),
                Ok(None) => {}
                Err(Over) => return None,
            }
            tokio::select! {
                _ = self.news.changed() => {}
                () = sleep_until(alive_at) => return Some(ALIVE),
            }
        }
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.hub.backlog().leave(Instant::now(), self.place);
        self.hub.visits.send_modify(|visits| *visits += 1);
        self.hub.tell();
    }
}

/// What comes for a role.
enum Arrival {
    Item(InboxItem),
    /// What has become of the ownership: its name, and what there is to say.
    Turn(&'static str, Value),
}

/// Where it comes from.
enum Source {
    Shared(Inbox),
    Unique {
        role: UniqueRole,
        inbox: Option<Inbox>,
        lost: BoxFuture<'static, (u64, LostReason)>,
    },
}

impl Source {
    async fn open(node: &Node, (role, lease): &Key) -> Result<Self, Problem> {
        let free_by = Instant::now() + FREE_WITHIN;
        loop {
            let opened = match lease {
                Some(lease) => {
                    node.register_unique(role.as_str())
                        .lease(*lease)
                        .await
                        .map(|role| Source::Unique {
                            role,
                            inbox: None,
                            lost: future::pending().boxed(),
                        })
                }
                None if *role == RoleName::everyone() => match node.broadcasts().await {
                    Some(inbox) => Ok(Source::Shared(inbox)),
                    None => Err(RegisterError::Held {
                        role: role.to_string(),
                    }),
                },
                None => node.register(role.as_str()).await.map(Source::Shared),
            };
            match opened {
                Err(RegisterError::Held { .. }) if Instant::now() < free_by => {
                    sleep(Duration::from_millis(5)).await;
                }
                opened => return Ok(opened?),
            }
        }
    }

    /// Cancel safe.
    async fn next(&mut self) -> Option<Arrival> {
        let (role, inbox, lost) = match self {
            Source::Shared(inbox) => return inbox.next().await.map(Arrival::Item),
            Source::Unique { role, inbox, lost } => (role, inbox, lost),
        };
        loop {
            let item = async {
                match inbox.as_mut() {
                    Some(inbox) => inbox.next().await,
                    None => future::pending().await,
                }
            };
            tokio::select! {
                biased;
                turn = role.next() => return Some(match turn? {
                    Ownership::Owner(owner) => {
                        let fence = owner.fence();
                        *inbox = Some(owner.inbox());
                        *lost = owner.lost().map(move |reason| (fence, reason)).boxed();
                        Arrival::Turn("owner", json!({ "fence": fence }))
                    }
                    Ownership::Taken { by, fence } => {
                        Arrival::Turn("taken", json!({ "by": by.to_hex(), "fence": fence }))
                    }
                    Ownership::NoQuorum => Arrival::Turn("no-quorum", json!({})),
                }),
                (fence, reason) = &mut *lost => {
                    *lost = future::pending().boxed();
                    let reason = describe::lost_reason(reason);
                    return Some(Arrival::Turn("lost", json!({ "fence": fence, "reason": reason })));
                }
                item = item => match item {
                    Some(InboxItem::Closed(_)) | None => *inbox = None,
                    Some(item) => return Some(Arrival::Item(item)),
                },
            }
        }
    }
}
