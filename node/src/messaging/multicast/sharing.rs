//! Shared flows: the roles that reach only the subscribers of the same patterns travel in one flow.
//!
//! Opening a flow costs many times as much as a message, so a node that uses more roles than it keeps flows for begins to share them.
//! A shared flow is an ordinary flow to a [role that stands for a pattern](RoleName::shared), and each of its messages begins with the name of its own role.
//! Every reader of that flow is a reader of all its roles, so a stuck one delays only its own.
//!
//! A role can move between flows, because its receivers change or a message needs a flow of its own. Two rules keep its order:
//!
//! - It enters a shared flow only while it has no flow of its own, and no message on its way in another shared flow.
//! - Its own flow sends nothing until its last shared message has arrived at all members (`driver/sharing.rs`).

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_protocol::{Headers, Payload, Seq};

use super::receipt::Receipt;
use super::{Outbox, reserve, reserve_for, take_turn, try_reserve_first, why_stalled};
use crate::error::{NotSent, SendError};
use crate::messaging::channel::Channel;
use crate::messaging::stall::{Transfer, unless_stalled};
use crate::runtime::timeout::Timeout;

/// What decides in which flows a multicast travels. With it, a sender need not ask the driver.
#[derive(Default)]
pub(crate) struct Sharing {
    /// The roles and patterns that any node holds or observes, each with whether one holds it.
    registered: BTreeMap<RoleName, bool>,
    /// By their patterns.
    flows: BTreeMap<RoleName, SharedFlow>,
}

/// A shared flow, from its first message until the engine closes it.
pub(crate) struct SharedFlow {
    pub(crate) outbox: Arc<Outbox>,
    /// The last message of each role, at least as long as that is on its way. Nothing depends on the order of this map.
    last_of: HashMap<RoleName, Seq>,
    last: Seq,
    /// All members have the messages up to this one.
    arrived: Seq,
    /// Above this many roles, those whose messages have arrived are forgotten.
    prune_above: usize,
}

/// What has become of a multicast that was offered to a shared flow.
pub(crate) enum Offer {
    Taken(Receipt),
    /// It belongs in this shared flow, and has to wait.
    Busy(Arc<Outbox>),
    /// It belongs in its role's own flow.
    Declined,
}

impl Sharing {
    /// Records whether any node holds a role or pattern; `None` if none observes it either.
    pub(crate) fn set_registered(&mut self, name: &RoleName, is_held: Option<bool>) {
        match is_held {
            Some(is_held) => self.registered.insert(name.clone(), is_held),
            None => self.registered.remove(name),
        };
    }

    /// Whether a role is known to have a holder or, if it stands for a pattern, that has a subscriber.
    pub(crate) fn is_held(&self, role: &RoleName) -> bool {
        let pattern = role.shared_by();
        self.registered.get(pattern.as_ref().unwrap_or(role)) == Some(&true)
    }

    /// Whether a role of the program's is known to have neither a receiver nor an observer.
    pub(crate) fn is_unheard(&self, role: &RoleName) -> bool {
        !(role.is_pattern() || role.is_narrowed() || role.is_internal())
            && !self.registered.contains_key(role)
            && role.patterns_in(&self.registered).next().is_none()
    }

    /// The roles with this prefix that some node holds.
    pub(crate) fn roles_under(&self, prefix: &str) -> Vec<RoleName> {
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let names = self.registered.range::<str, _>(from);
        let under = names.take_while(|(name, _)| name.as_str().starts_with(prefix));
        let held = under.filter(|(name, is_held)| **is_held && !name.is_pattern());
        held.map(|(name, _)| name.clone()).collect()
    }

    /// The pattern in whose flow a role may travel, if the role has no flow of its own.
    pub(crate) fn pattern_of(&self, role: &RoleName) -> Option<&RoleName> {
        if self.registered.contains_key(role) || role.is_pattern() || role.is_narrowed() {
            return None;
        }
        let (narrowest, _) = role.patterns_in(&self.registered).last()?;
        let is_elsewhere = || {
            let mut others = role.patterns_in(&self.flows);
            others.any(|(pattern, flow)| pattern != narrowest && flow.on_its_way(role).is_some())
        };
        let has_others = self.flows.len() > usize::from(self.flows.contains_key(narrowest));
        let is_free = narrowest.only_match().is_none() && !(has_others && is_elsewhere());
        is_free.then_some(narrowest)
    }

    pub(crate) fn flow(&mut self, pattern: &RoleName) -> Option<&mut SharedFlow> {
        self.flows.get_mut(pattern)
    }

    /// The flow of a pattern, which begins with this outbox if there is none.
    pub(crate) fn begin(&mut self, pattern: RoleName, outbox: &Arc<Outbox>) -> &mut SharedFlow {
        self.flows.entry(pattern).or_insert_with(|| SharedFlow {
            outbox: Arc::clone(outbox),
            last_of: HashMap::new(),
            last: Seq(0),
            arrived: Seq(0),
            prune_above: 0,
        })
    }

    pub(crate) fn end(&mut self, pattern: &RoleName) {
        self.flows.remove(pattern);
    }

    /// The last shared message of a role, if some member may lack it.
    pub(crate) fn on_its_way(&self, role: &RoleName) -> Option<(Arc<Outbox>, Seq)> {
        let mut flows = role.patterns_in(&self.flows);
        flows.find_map(|(_, flow)| Some((Arc::clone(&flow.outbox), flow.on_its_way(role)?)))
    }
}

impl SharedFlow {
    fn on_its_way(&self, role: &RoleName) -> Option<Seq> {
        let last = self.last_of.get(role).copied();
        last.filter(|last| *last > self.arrived)
    }

    /// Records the position of a role's message.
    pub(crate) fn note(&mut self, role: &RoleName, seq: Seq) {
        if self.last_of.len() > self.prune_above.max(PRUNE_ABOVE_MIN) {
            self.last_of.retain(|_, last| *last > self.arrived);
            self.prune_above = 2 * self.last_of.len();
        }
        self.last_of.insert(role.clone(), seq);
        self.last = seq;
    }

    pub(crate) fn set_arrived(&mut self, arrived: Seq) {
        self.arrived = arrived;
        if arrived >= self.last {
            self.last_of.clear();
            self.last_of.shrink_to(PRUNE_ABOVE_MIN);
            self.prune_above = 0;
        }
    }
}

impl Channel {
    /// Appends a multicast to a shared flow, if it belongs in one and need not wait.
    #[inline(never)]
    pub(crate) fn offer_to_shared(
        &self,
        payload: &Bytes,
        headers: &Headers,
    ) -> Result<Offer, NotSent> {
        let Some(role) = self.shareable_role() else {
            return Ok(Offer::Declined);
        };
        let shared = &self.shared;
        let Some(route) = shared.route(role) else {
            return Ok(Offer::Declined);
        };
        let outbox = Arc::clone(&route.outbox);
        let may_go = route.is_first && !shared.join_state.holds_back(role);
        let bytes = room_bytes(role, payload, headers);
        match may_go.then(|| try_reserve_first(shared, &outbox, bytes)) {
            Some(Some(room)) => route
                .append(shared, payload, headers, room)
                .map(Offer::Taken),
            _ => Ok(Offer::Busy(route.outbox)),
        }
    }

    /// The outbox of the shared flow in which the channel's next multicast would travel.
    pub(crate) fn shared_outbox(&self) -> Option<Arc<Outbox>> {
        Some(self.shared.route(self.shareable_role()?)?.outbox)
    }
}

/// Sends a multicast that has to wait for a shared flow. It goes to its role's own flow if the receivers change meanwhile.
pub(super) async fn multicast(
    channel: &Channel,
    payload: Payload,
    timeout: Option<Timeout>,
    is_published: bool,
) -> Result<Receipt, SendError> {
    let shared = &channel.shared;
    let own = channel.destination()?;
    let total = timeout.and_then(Timeout::total);
    let send = send_in_turn(channel, own, &payload, total, is_published);
    let transfer = || Transfer::of_outbox(channel.shared_outbox().as_ref().unwrap_or(own));
    let sent = unless_stalled(shared, timeout.and_then(Timeout::stall), transfer, send).await;
    Ok(sent.unwrap_or_else(|| Err(why_stalled(shared, own)))?)
}

async fn send_in_turn(
    channel: &Channel,
    own: &Arc<Outbox>,
    payload: &Payload,
    timeout: Option<Duration>,
    is_published: bool,
) -> Result<Receipt, NotSent> {
    let shared = &channel.shared;
    let Payload { bytes, headers } = payload;
    let (turn, deadline) = take_turn(shared, own, timeout, is_published).await?;
    let send = async {
        while let Some(outbox) = channel.shared_outbox() {
            let append = append_with_room(channel, &outbox, payload);
            let sent = match deadline {
                None => append.await,
                Some(deadline) => {
                    (shared.timeout_at(deadline, append).await).ok_or(NotSent::TimedOut)?
                }
            };
            match sent {
                Ok(Some(receipt)) => return Ok(receipt),
                Ok(None) => {}
                // The role's own outbox knows what to do without a receiver.
                Err(NotSent::NoHolder { .. }) => break,
                Err(why) => return Err(why),
            }
        }
        let room_bytes = bytes.len() + headers.encoded().len();
        let room = reserve_for(shared, own, room_bytes, deadline, is_published).await?;
        own.push(shared, bytes, &Bytes::new(), headers, room)
    };
    turn.place().during(send).await
}

/// Appends a multicast to this shared flow when that has room; `None` if its role leaves the flow first.
async fn append_with_room(
    channel: &Channel,
    outbox: &Arc<Outbox>,
    Payload { bytes, headers }: &Payload,
) -> Result<Option<Receipt>, NotSent> {
    let shared = &channel.shared;
    let own = &channel.destination()?.role;
    let role = &own.name;
    let route = || (shared.route(role)).filter(|route| Arc::ptr_eq(&route.outbox, outbox));
    let append = async {
        let turn = outbox.line.enter(|time| shared.pause(time)).await;
        let room = reserve(shared, outbox, room_bytes(role, bytes, headers), None);
        let room = turn.place().during(room).await?;
        let append = route().map(|route| route.append(shared, bytes, headers, room));
        append.transpose()
    };
    let leave = async {
        loop {
            let mut changed = pin!(own.registrations_changed.notified());
            changed.as_mut().enable();
            if route().is_none() {
                return;
            }
            changed.await;
        }
    };
    tokio::select! {
        biased;
        appended = append => appended,
        () = leave => Ok(None),
    }
}

fn room_bytes(role: &RoleName, payload: &Bytes, headers: &Headers) -> usize {
    role.as_str().len() + payload.len() + headers.encoded().len()
}

/// Up to this many roles of a shared flow are never pruned.
const PRUNE_ABOVE_MIN: usize = 256;
