//! What clients and workers have seen, and the promises that all of it has to keep.
//!
//! The ledger knows nothing of the keepers. Where it cannot know what has happened, such as a purge without a reply, it allows both.
//! [`Records`] has the rules that it shares with the level `kept`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::simulated::cluster::consumer;
use rolecast_kept::{
    ConsumerId, ConsumerSettings, DeadLetter, Delivery, Found, Kind, Message, Outcome, Page, Query,
    Reply,
};
use rolecast_queue::BackOff;

use rolecast_queue::Outcome as Ended;

use crate::quic::Records;

pub(super) const JOBS: &str = "jobs";
/// The last one has no consumer.
pub(crate) const ROLES: [&str; 4] = ["orders", "steps", JOBS, "unread"];
/// The first so many exist before any message, and stay. The last one comes and goes.
pub(super) const STEADY: usize = 4;
pub(super) const SUBSCRIPTIONS: [Subscription; STEADY + 1] = [
    Subscription::steady("orders", "billing"),
    Subscription {
        region: Some("eu"),
        ..Subscription::steady("orders", "europe")
    },
    Subscription {
        is_in_order: true,
        ..Subscription::steady("steps", "ordered")
    },
    Subscription::steady(JOBS, "default"),
    Subscription {
        region: Some("us"),
        is_steady: false,
        ..Subscription::steady("orders", "visitor")
    },
];

#[derive(Clone, Copy, Debug)]
pub(super) struct Subscription {
    role: &'static str,
    name: &'static str,
    region: Option<&'static str>,
    pub(super) is_in_order: bool,
    pub(super) is_steady: bool,
}

pub(super) struct Ledger {
    /// By the serial number with which their payloads begin.
    sent: Vec<Sent>,
    records: Records,
    roles: BTreeMap<&'static str, Role>,
    clock_error_ms: u64,
}

#[derive(Default)]
struct Role {
    /// The last position of each id.
    ids: BTreeMap<String, u64>,
    /// The positions of each purge, and whether it is only for one region.
    purges: Vec<(Range<u64>, bool)>,
    /// The positions of each requeue of dead letters.
    revivals: Vec<Range<u64>>,
}

struct Sent {
    role: &'static str,
    message: Message,
    sent_ms: u64,
    position: Option<u64>,
    confirmed_ms: Option<u64>,
    is_not_stored: bool,
    /// By the names of steady consumers.
    work: BTreeMap<&'static str, Work>,
}

/// What one consumer's workers have done with one message.
#[derive(Debug, Default)]
struct Work {
    /// The attempts that were not returned, with their feeds.
    attempts: BTreeMap<u32, u64>,
    done: BTreeSet<u32>,
    /// The attempts whose failure makes a dead letter.
    fatal: BTreeSet<u32>,
    /// Whether the last list of dead letters had it.
    is_dead: bool,
}

impl Subscription {
    const fn steady(role: &'static str, name: &'static str) -> Self {
        Subscription {
            role,
            name,
            region: None,
            is_in_order: false,
            is_steady: true,
        }
    }

    pub(super) fn of(id: &ConsumerId) -> Self {
        let own = SUBSCRIPTIONS
            .into_iter()
            .find(|subscription| subscription.name == id.name);
        own.expect("no other consumer was created")
    }

    pub(super) fn id(&self) -> ConsumerId {
        consumer(self.role, self.name)
    }

    pub(super) fn query(&self) -> Query {
        let pauses = Duration::from_millis(50)..Duration::from_secs(1);
        let settings = ConsumerSettings {
            conditions: self
                .region
                .map(|region| vec![("region".into(), region.into())]),
            attempts: Some(2),
            back_off: Some(BackOff::doubling(pauses)),
            is_in_order: Some(self.is_in_order),
        };
        Query::Subscribe(self.id(), settings)
    }

    fn matches(&self, sent: &Sent) -> bool {
        self.role == sent.role && self.region.is_none_or(|region| sent.is_in(region))
    }
}

impl Sent {
    fn is_in(&self, region: &str) -> bool {
        self.message.headers().get("region") == Some(region)
    }

    fn was_confirmed_before(&self, ms: u64) -> bool {
        self.confirmed_ms.is_some_and(|confirmed| confirmed < ms)
    }

    /// The steady consumers that have to get it.
    fn consumers(&self) -> Vec<&'static str> {
        let steady = SUBSCRIPTIONS[..STEADY].iter();
        let matching = steady.filter(|subscription| subscription.matches(self));
        matching.map(|subscription| subscription.name).collect()
    }
}

/// What senders and workers report.
impl Ledger {
    pub(super) fn new(clock_error_ms: u64) -> Self {
        Ledger {
            sent: Vec::new(),
            records: Records::default(),
            roles: ROLES.map(|name| (name, Role::default())).into(),
            clock_error_ms,
        }
    }

    pub(super) fn next_payload(&self, bytes: usize) -> Vec<u8> {
        let mut payload = vec![self.sent.len() as u8 | 1; bytes];
        payload[..8].copy_from_slice(&(self.sent.len() as u64).to_le_bytes());
        payload
    }

    pub(super) fn last_position(&self, role: &str) -> u64 {
        let last = self.records.between(role, 0..u64::MAX).next_back();
        last.map_or(0, |(position, _)| position)
    }

    pub(super) fn on_sent(
        &mut self,
        sender: usize,
        role: &'static str,
        message: Message,
        sent_ms: u64,
    ) -> usize {
        self.sent.push(Sent {
            role,
            message,
            sent_ms,
            position: None,
            confirmed_ms: None,
            is_not_stored: false,
            work: BTreeMap::new(),
        });
        self.records.on_sent(sender as u64, role)
    }

    pub(super) fn on_not_stored(&mut self, serial: usize) {
        require(self.records.set_refused(serial, true));
        self.sent[serial].is_not_stored = true;
    }

    pub(super) fn on_confirmed(&mut self, serial: usize, position: u64, now_ms: u64) {
        self.place(serial, position);
        self.sent[serial].confirmed_ms = Some(now_ms);
    }

    pub(super) fn on_duplicate(&mut self, serial: usize, position: u64) {
        assert_ne!(self.sent[serial].message.properties().id, "");
        self.on_not_stored(serial);
        self.place_id(serial, position);
    }

    pub(super) fn on_delivery(
        &mut self,
        to: Subscription,
        feed: u64,
        delivery: &Delivery,
        now_ms: u64,
    ) {
        let position = delivery.attempt.position;
        let attempt = delivery.attempt.number;
        let serial = self.see(to.role, position, &delivery.message);
        let sent = &self.sent[serial];
        assert!(
            to.matches(sent),
            "{to:?} gets {position} despite its filter"
        );
        let due_ms = sent.sent_ms + delivery.message.properties().delay_ms;
        assert!(
            now_ms + self.clock_error_ms >= due_ms,
            "{to:?} gets {position} at {now_ms} ms, and it is due at {due_ms}"
        );
        if !to.is_steady {
            return;
        }
        let blocks: &dyn Fn(usize) -> bool = &|earlier| {
            let work = self.sent[earlier].work.get(to.name);
            work.is_none_or(|work| work.done.is_empty() && work.fatal.is_empty())
                && !self.may_be_gone(earlier, now_ms)
        };
        let blocks = to.is_in_order.then_some(blocks);
        require(
            self.records
                .check_delivery(serial, to.name, attempt, blocks),
        );
        let work = self.sent[serial].work.entry(to.name).or_default();
        // A leader that was replaced may be late with an attempt that it has committed.
        let mut later = work.attempts.range(attempt..);
        assert!(
            later.all(|(number, of)| *number > attempt && *of != feed),
            "{to:?} gets attempt {attempt} of {position} after {work:?}"
        );
        work.attempts.insert(attempt, feed);
    }

    pub(super) fn on_ended(&mut self, of: Subscription, delivery: &Delivery, outcome: &Ended) {
        let serial = self
            .serial_at(of.role, delivery.attempt.position)
            .expect("it was delivered");
        let Some(work) = self.sent[serial].work.get_mut(of.name) else {
            return;
        };
        match outcome {
            Ended::Done(..) => drop(work.done.insert(delivery.attempt.number)),
            Ended::Returned => drop(work.attempts.remove(&delivery.attempt.number)),
            Ended::Failed(_) | Ended::Lost if !delivery.is_last => {}
            _ => drop(work.fatal.insert(delivery.attempt.number)),
        }
    }

    pub(super) fn on_retract(&self, of: Subscription, position: u64, now_ms: u64) {
        let serial = self.serial_at(of.role, position).expect("it was delivered");
        let role = &self.roles[of.role];
        let may_be_revived = |(at, other): (u64, usize)| {
            let work = self.sent[other].work.get(of.name);
            work.is_some_and(|work| !work.fatal.is_empty())
                && role.revivals.iter().any(|range| range.contains(&at))
        };
        let gives_way = || {
            of.is_in_order
                && self
                    .records
                    .between(of.role, 0..position)
                    .any(may_be_revived)
        };
        assert!(
            !of.is_steady || self.may_be_gone(serial, now_ms) || gives_way(),
            "{position} of {of:?} is retracted for no reason"
        );
    }

    /// After the drain, each consumer has finished or given up each confirmed message.
    pub(super) fn audit(&self, now_ms: u64) {
        for (serial, sent) in self.sent.iter().enumerate() {
            let (role, Some(position)) = (sent.role, sent.position) else {
                continue;
            };
            for name in sent.consumers() {
                let work = sent.work.get(name);
                let has_ended = work.is_some_and(|work| !work.done.is_empty() || work.is_dead);
                assert!(
                    has_ended || self.may_be_gone(serial, now_ms),
                    "{name} has lost {position} of {role}: {work:?}"
                );
            }
        }
    }
}

/// What the operator reports. `during` is the time between a query and its reply.
impl Ledger {
    pub(super) fn on_query(&mut self, query: &Query) {
        if let Query::Purge {
            role,
            positions,
            conditions,
            ..
        } = query
        {
            let purge = (positions.clone(), !conditions.is_empty());
            self.role_mut(role.as_str()).purges.push(purge);
        }
        if let Query::Revive {
            role, positions, ..
        } = query
        {
            self.role_mut(role.as_str())
                .revivals
                .push(positions.clone());
        }
    }

    pub(super) fn on_answer(&mut self, query: &Query, reply: &Reply, during: Range<u64>) {
        match (query, reply) {
            (Query::Read(role, from), Reply::Messages(page)) => {
                self.on_page(role.as_str(), *from, page, &during);
            }
            (Query::Last(role, key), Reply::Messages(page)) => {
                self.on_last(role.as_str(), key, page.items.first(), &during);
            }
            (Query::Dead(role, from), Reply::Dead(page)) => {
                self.on_dead(role.as_str(), *from, page);
            }
            (Query::Outcome { role, position, .. }, Reply::Outcome(outcome)) => {
                let serial = self.serial_at(role.as_str(), *position);
                let is_confirmed =
                    |serial: &usize| self.sent[*serial].was_confirmed_before(during.start);
                if let Some(serial) = serial.filter(is_confirmed) {
                    self.on_outcome(serial, *position, outcome, during.end);
                }
            }
            _ => {}
        }
    }

    fn on_page(&mut self, role: &str, from: u64, page: &Page<Found>, during: &Range<u64>) {
        let see = |found: &Found| self.see(role, found.position, &found.message);
        let found: BTreeSet<usize> = page.items.iter().map(see).collect();
        for (position, serial) in self
            .records
            .between(role, from..page.next.unwrap_or(u64::MAX))
        {
            let sent = &self.sent[serial];
            let is_done = |name: &&str| {
                sent.work
                    .get(name)
                    .is_some_and(|work| !work.done.is_empty())
            };
            let stays = sent.message.properties().kind == Kind::History
                || SUBSCRIPTIONS.iter().all(|work| work.role != role)
                || !sent.consumers().iter().all(is_done);
            let is_expected = stays && sent.was_confirmed_before(during.start);
            assert!(
                !is_expected || found.contains(&serial) || self.may_be_gone(serial, during.end),
                "{position} of {role} is lost"
            );
        }
    }

    fn on_last(&mut self, role: &str, key: &str, found: Option<&Found>, during: &Range<u64>) {
        if let Some(found) = found {
            self.see(role, found.position, &found.message);
            assert_eq!(found.message.properties().key, key);
        }
        let has_key = |sent: &Sent| sent.role == role && sent.message.properties().key == key;
        let all = self
            .sent
            .iter()
            .enumerate()
            .filter(|(_, sent)| has_key(sent));
        let confirmed = all.clone().map(|(_, sent)| sent);
        let confirmed = confirmed.filter(|sent| sent.was_confirmed_before(during.start));
        let newest = confirmed.filter_map(|sent| sent.position).max();
        let mut candidates = all.filter(|(_, sent)| {
            !sent.is_not_stored && (sent.position.is_none() || sent.position >= newest)
        });
        let is_right = match found {
            Some(found) => Some(found.position) >= newest,
            None => {
                newest.is_none()
                    || candidates.any(|(serial, _)| self.may_be_gone(serial, during.end))
            }
        };
        assert!(is_right, "the key {key} of {role} is not at {newest:?}");
    }

    fn on_dead(&mut self, role: &str, from: u64, page: &Page<DeadLetter>) {
        for (_, serial) in self
            .records
            .between(role, from..page.next.unwrap_or(u64::MAX))
        {
            (self.sent[serial].work.values_mut()).for_each(|work| work.is_dead = false);
        }
        for dead in &page.items {
            let position = dead.found.position;
            let serial = self.see(role, position, &dead.found.message);
            if dead.consumer != SUBSCRIPTIONS[STEADY].name {
                let work = self.sent[serial].work.get_mut(dead.consumer.as_str());
                let work = work.filter(|work| work.fatal.contains(&dead.attempts));
                let work = work.unwrap_or_else(|| panic!("{position} of {role} has not failed"));
                work.is_dead = true;
            }
        }
    }

    fn on_outcome(&mut self, serial: usize, position: u64, outcome: &Outcome, now_ms: u64) {
        let may_be_gone = self.may_be_gone(serial, now_ms);
        let sent = &self.sent[serial];
        let is_done = |name: &&str| {
            sent.work
                .get(name)
                .is_some_and(|work| !work.done.is_empty())
        };
        let is_right = match outcome {
            Outcome::Waiting => true,
            Outcome::Dead { .. } => {
                sent.role == ROLES[0] || sent.work.values().any(|work| !work.fatal.is_empty())
            }
            Outcome::Expired => self.may_be_expired(serial, now_ms),
            Outcome::Purged => self.may_be_purged(serial),
            Outcome::Unknown => false,
            Outcome::Taken(None) => {
                let consumers = sent.consumers();
                let lacks_result = sent.role == JOBS && !may_be_gone;
                !consumers.is_empty() && consumers.iter().all(is_done) && !lacks_result
            }
            Outcome::Taken(Some(result)) => match result.properties().kind {
                Kind::Result {
                    attempts,
                    is_dropped,
                } => {
                    sent.work.values().any(|work| work.done.contains(&attempts))
                        && (is_dropped || result.payload() == result_of(position, attempts))
                }
                _ => false,
            },
        };
        let role = sent.role;
        let work = &sent.work;
        assert!(
            is_right,
            "{position} of {role} is not {outcome:?} at {now_ms} ms: {work:?}"
        );
        if matches!(outcome, Outcome::Taken(_)) {
            for (name, work) in &self.sent[serial].work {
                if let Some(last) = work.done.last() {
                    self.records.on_acked(serial, name, *last);
                }
            }
        }
    }
}

impl Ledger {
    /// Returns the serial number of a message that the store has handed out.
    fn see(&mut self, role: &str, position: u64, message: &Message) -> usize {
        let payload = message.payload();
        let serial = u64::from_le_bytes(*payload.first_chunk().expect("it was sent")) as usize;
        let sent = &self.sent[serial];
        assert!(sent.role == role && sent.message == *message);
        self.place(serial, position);
        serial
    }

    fn serial_at(&self, role: &str, position: u64) -> Option<usize> {
        let mut found = self.records.between(role, position..position + 1);
        found.next().map(|(_, serial)| serial)
    }

    fn place(&mut self, serial: usize, position: u64) {
        require(self.records.place(serial, position, false));
        if self.sent[serial].position.replace(position).is_none() {
            require(self.records.check_order(serial, position));
        }
        self.place_id(serial, position);
    }

    fn place_id(&mut self, serial: usize, position: u64) {
        let sent = &self.sent[serial];
        let role = sent.role;
        let id = sent.message.properties().id.to_owned();
        if !id.is_empty() {
            let own = self.role_mut(role);
            let last = own.ids.entry(id).or_insert(position);
            let earlier = position.min(*last);
            *last = position.max(*last);
            // A purge frees the id of a message that has not run.
            let is_purged = own.purges.iter().any(|(all, _)| all.contains(&earlier));
            assert!(
                earlier == *last || is_purged,
                "an id of {role} has two positions"
            );
        }
    }

    fn role_mut(&mut self, name: &str) -> &mut Role {
        self.roles.get_mut(name).expect("no other role is used")
    }

    fn may_be_gone(&self, serial: usize, now_ms: u64) -> bool {
        self.may_be_expired(serial, now_ms) || self.may_be_purged(serial)
    }

    fn may_be_expired(&self, serial: usize, now_ms: u64) -> bool {
        let sent = &self.sent[serial];
        now_ms + self.clock_error_ms >= sent.sent_ms + sent.message.properties().ttl_ms
    }

    fn may_be_purged(&self, serial: usize) -> bool {
        let sent = &self.sent[serial];
        let mut purges = self.roles[sent.role].purges.iter();
        purges.any(|(positions, is_for_one)| {
            sent.position.is_none_or(|at| positions.contains(&at))
                && (!is_for_one || sent.is_in("us"))
        })
    }
}

#[track_caller]
fn require(checked: Result<(), String>) {
    if let Err(what) = checked {
        panic!("{what}");
    }
}

/// What a worker answers in an attempt.
pub(super) fn result_of(position: u64, attempt: u32) -> Bytes {
    let text = format!("{position}/{attempt} ");
    text.repeat(position as usize % 7 * 50).into()
}
