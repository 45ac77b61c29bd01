//! The ordinary roles and patterns that have readers over HTTP.
//!
//! Each has a [`Hub`] for its holders, one for its visitors and one for its observers, as far as there are any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{OptionFuture, join};
use hyper::StatusCode;
use rolecast::internal::{InboxExt as _, Mutex, NodeExt as _, Relayed, Share};
use rolecast::{Inbox, Node, RegisterError, RoleName};
use tokio::time::timeout;

use crate::describe::events::NoticeKind;
use crate::describe::values::Hex;
use crate::http::budget::MemoryBudget;
use crate::http::problem::Problem;
use crate::streams::arrivals::Arrivals;
use crate::streams::event::Serialized;
use crate::streams::hub::{Audience, Events, Hub, Joiner, READER_BYTES, Reading, Status};

/// The limit on roles that are held for readers. At the limit, the role that has been without a reader for longest is released.
pub(crate) const ROLES_MAX: usize = 16_384;
/// The limit on roles without a reader in which multicasts wait. Each keeps a flow of their sender open, and too many would block its other roles at this node.
const WAITING_MAX: usize = 1_024;
/// How long the first reader of a program waits for the other members to learn of it.
pub(super) const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the node subscribes to, and for whom.
pub(crate) type HubKey = (RoleName, Audience);

pub(crate) struct Readers {
    node: Node,
    arrivals: Arc<Arrivals>,
    roles: Mutex<Roles>,
    roles_max: usize,
}

#[derive(Default)]
struct Roles {
    hubs: BTreeMap<HubKey, Arc<Hub>>,
    /// Those in which multicasts wait for a reader, in the order in which they began to.
    waiting: BTreeMap<u64, Arc<Hub>>,
    last_waiting: u64,
    is_draining: bool,
}

impl Readers {
    pub(crate) fn new(node: Node, arrivals: Arc<Arrivals>) -> Self {
        Readers {
            node,
            arrivals,
            roles: Mutex::default(),
            roles_max: ROLES_MAX,
        }
    }

    /// Resumes or adds a reader; returns its events.
    pub(crate) async fn read(
        self: &Arc<Self>,
        key: &HubKey,
        reading: Reading<'_>,
    ) -> Result<Events, Problem> {
        let greeting = self.greeting(key.0.only_match().as_ref().unwrap_or(&key.0));
        if let Some(events) = self.hub(key).and_then(|hub| hub.resume(reading, &greeting)) {
            return Ok(events);
        }
        MemoryBudget::new(&self.arrivals.memory, Share::Clients).check(READER_BYTES)?;
        let joiner = self.enter(key, reading)?;
        let opening = joiner.hub.opening.lock().await;
        let (multicasts, calls) = loop {
            let error = match self.subscribe(key, reading, !joiner.is_subscribed()).await {
                Ok(subscriptions) => break subscriptions,
                Err(error) => error,
            };
            let is_full = matches!(error, RegisterError::Record(_));
            if !is_full || !self.evict_oldest(&mut self.roles.lock()) {
                return Err(error.into());
            }
        };
        let announced = OptionFuture::from(multicasts.as_ref().map(Inbox::announced_to_responsive));
        // The role is held in any case, and a closed node ends the stream.
        let _ = timeout(ANNOUNCE_TIMEOUT, announced).await;
        let (reader, events) = joiner.join(reading, &greeting, multicasts, calls);
        drop(opening);
        if reading.is_standby {
            joiner.hub.prepare(reader).await;
        }
        Ok(events)
    }

    pub(crate) fn hub(&self, key: &HubKey) -> Option<Arc<Hub>> {
        self.roles.lock().hubs.get(key).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Hub>> {
        self.roles.lock().hubs.values().cloned().collect()
    }

    /// Gives up roles as soon as they have no reader, so that unread messages do not delay the node's shutdown.
    pub(crate) fn begin_drain(&self) {
        let mut roles = self.roles.lock();
        roles.is_draining = true;
        roles.hubs.values().for_each(|hub| hub.stop_waiting(true));
    }

    fn greeting(&self, role: &RoleName) -> Serialized {
        let holding = NoticeKind::Holding {
            node: Hex(self.node.id()),
            claim: None,
            lease_ms: None,
        };
        Serialized::of(&holding.at(role, None))
    }

    /// Finds or starts a hub. At the limit, a role without a reader makes room.
    fn enter(self: &Arc<Self>, key: &HubKey, reading: Reading<'_>) -> Result<Joiner, Problem> {
        let mut roles = self.roles.lock();
        if let Some(hub) = roles.hubs.get(key) {
            return Ok(hub.enter(reading));
        }
        // However many names visitors choose, programs still find room for their roles.
        let reserve = usize::from(key.1 == Audience::Visitors) * self.roles_max / 16;
        let roles_max = self.roles_max - reserve;
        if roles.hubs.len() >= roles_max && !self.evict_oldest(&mut roles) {
            let detail = format!("at most {roles_max} roles have readers at once");
            return Err(Problem::busy(detail));
        }
        let hub = Hub::new(key.0.clone(), key.1, Arc::clone(&self.arrivals));
        if roles.is_draining {
            hub.stop_waiting(true);
        }
        let joiner = hub.enter(reading);
        roles.hubs.insert(key.clone(), Arc::clone(&hub));
        tokio::spawn(Arc::clone(self).run(key.clone(), hub));
        Ok(joiner)
    }

    /// Subscribes for a reader's calls if it gets any, and for the multicasts of its program if it `is_first`.
    async fn subscribe(
        &self,
        (role, audience): &HubKey,
        reading: Reading<'_>,
        is_first: bool,
    ) -> Result<(Option<Inbox>, Option<Inbox>), RegisterError> {
        let relayed = audience.relayed(reading.confirms);
        let gets_calls = *audience == Audience::Holders && !role.is_pattern();
        let multicasts = OptionFuture::from(is_first.then(|| self.relay(role, relayed)));
        let calls = OptionFuture::from(gets_calls.then(|| self.relay(role, Relayed::Calls)));
        let (multicasts, calls) = join(multicasts, calls).await;
        Ok((multicasts.transpose()?, calls.transpose()?))
    }

    async fn relay(&self, role: &RoleName, relayed: Relayed) -> Result<Inbox, RegisterError> {
        if *role != RoleName::everyone() {
            return self.node.relay(role, relayed).await;
        }
        let role = role.to_string();
        let mut inbox = (self.node.broadcasts().await).ok_or(RegisterError::Held { role })?;
        inbox.defer_acks();
        Ok(inbox)
    }

    /// Releases the role that has been without a reader for longest; returns false if there is none.
    fn evict_oldest(&self, roles: &mut Roles) -> bool {
        let hubs = roles.hubs.iter();
        let deserted = hubs.filter_map(|(key, hub)| Some((hub.status().deserted_at?, key.clone())));
        let mut deserted = Vec::from_iter(deserted);
        deserted.sort_unstable();
        deserted.into_iter().any(|(_, key)| {
            self.evict(&roles.hubs[&key]);
            // A reader may be about to join it.
            !roles.hubs[&key].status().has_programs && roles.hubs.remove(&key).is_some()
        })
    }

    fn evict(&self, hub: &Hub) {
        self.arrivals.losses.roles.fetch_add(1, Ordering::Relaxed);
        hub.stop_waiting(false);
    }

    /// Serves a hub until its last program has ended.
    async fn run(self: Arc<Self>, key: HubKey, hub: Arc<Hub>) {
        let mut status = Status {
            has_programs: true,
            ..Status::default()
        };
        let mut waiting = None;
        loop {
            status = hub.pump(status).await;
            let mut roles = self.roles.lock();
            if !status.keeps_senders_waiting {
                waiting
                    .take()
                    .and_then(|number| roles.waiting.remove(&number));
            } else if waiting.is_none() {
                waiting = Some(self.note_waiting(&mut roles, &hub));
            }
            // A reader may have come in the meantime.
            if !status.has_programs && !hub.status().has_programs {
                if roles
                    .hubs
                    .get(&key)
                    .is_some_and(|own| Arc::ptr_eq(own, &hub))
                {
                    roles.hubs.remove(&key);
                }
                if !hub.was_closed() {
                    self.arrivals.set_unread(&hub.role, false);
                }
                return;
            }
            status.has_programs = true;
        }
    }

    /// Lists a hub among those in which multicasts wait, and releases the oldest beyond the limit.
    fn note_waiting(&self, roles: &mut Roles, hub: &Arc<Hub>) -> u64 {
        roles.last_waiting += 1;
        roles.waiting.insert(roles.last_waiting, Arc::clone(hub));
        if roles.waiting.len() > WAITING_MAX
            && let Some((_, oldest)) = roles.waiting.pop_first()
        {
            self.evict(&oldest);
        }
        roles.last_waiting
    }
}

pub(crate) fn unknown_reader() -> Problem {
    let detail = "this node knows no reader with that event id";
    Problem::new(StatusCode::NOT_FOUND, "gone", detail)
}

#[cfg(test)]
mod tests {
    use rolecast::{Filter, MeshSecret};

    use super::*;

    #[tokio::test]
    async fn at_the_limit_the_role_that_has_been_unread_for_longest_gives_way() {
        let node = Node::builder().secret(MeshSecret::generate());
        let node = node.listen("127.0.0.1:0").start().await.unwrap();
        let arrivals = Arrivals::new(node.memory().clone(), Arc::default(), None, String::new());
        let readers = Arc::new(Readers {
            roles_max: 3,
            ..Readers::new(node.clone(), Arc::new(arrivals))
        });
        let reading = Reading {
            program: "",
            filter: &Filter::new(),
            last_id: None,
            releases: false,
            lingers: false,
            confirms: false,
            is_standby: false,
            exchange: None,
        };
        let read = async |role: &str| {
            let key = (role.parse().unwrap(), Audience::Holders);
            readers.read(&key, reading).await
        };
        let _stays = read("a").await.unwrap();
        let later = read("b").await.unwrap();
        drop(read("c").await.unwrap());
        drop(later);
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
