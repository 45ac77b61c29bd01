//! Feeds what clients and workers see to the checker of kept messages, and says what the faults of the scenario `store` excuse.
//!
//! The ledger knows nothing of the keepers. Where it cannot know what has happened, such as a purge without a reply, it allows both.
//! The ledger itself checks the last message of a key, the lists of dead letters, and what leaders pass to live listeners.
//! An attempt's source is the number of the leader's feed that has delivered it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::simulated::cluster::consumer;
use rolecast_kept::{
    ConsumerId, ConsumerSettings, DeadLetter, Delivery, Found, Kind, Message, Outcome, Page,
    PurgeScope, PurgeSelection, Query, Reply, Start,
};
use rolecast_queue::BackOff;

use rolecast_queue::Outcome as Ended;
use rolecast_sim::millis;

use crate::check::kept::{Attempt, Checked, Excuses, Finish, Records, Reported, Submission};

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
    is_steady: bool,
}

pub(super) struct Ledger {
    /// By the serial number with which their payloads begin.
    sent: Vec<Sent>,
    records: Records,
    roles: BTreeMap<&'static str, Role>,
    clock_error_ms: u64,
    /// Whether an entry that evicts history has been committed.
    pub(super) has_evicted: bool,
}

#[derive(Default)]
struct Role {
    /// The positions of each purge, and whether it is only for one region.
    purges: Vec<(Range<u64>, bool)>,
    /// The positions of each requeue of dead letters.
    revivals: Vec<Range<u64>>,
    /// When a leader has passed each position to the live listeners.
    published_ms: BTreeMap<u64, u64>,
}

struct Sent {
    role: &'static str,
    message: Message,
    sent_ms: u64,
    position: Option<u64>,
    confirmed_ms: Option<u64>,
    is_not_stored: bool,
    /// The consumers for which the last list of dead letters had the message.
    dead_at: BTreeSet<String>,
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
        Query::Subscribe(self.id(), settings, Start::Position(0))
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
}

/// What senders and workers report.
impl Ledger {
    pub(super) fn new(clock_error_ms: u64) -> Self {
        let in_order = SUBSCRIPTIONS.iter().find(|own| own.is_in_order);
        Ledger {
            sent: Vec::new(),
            records: Records::new(in_order.map(|own| own.name)),
            roles: ROLES.map(|name| (name, Role::default())).into(),
            clock_error_ms,
            has_evicted: false,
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
        let sent = Sent {
            role,
            message,
            sent_ms,
            position: None,
            confirmed_ms: None,
            is_not_stored: false,
            dead_at: BTreeSet::new(),
        };
        let properties = sent.message.properties();
        let due_ms = (sent_ms + properties.delay_ms).saturating_sub(self.clock_error_ms);
        let owed_to = SUBSCRIPTIONS[..STEADY]
            .iter()
            .filter(|own| own.matches(&sent));
        let hidden_from = SUBSCRIPTIONS.iter().filter(|own| !own.matches(&sent));
        let serial = self.records.on_sent(Submission {
            sender: sender as u64,
            role,
            id: Some(properties.id.to_owned()).filter(|id| !id.is_empty()),
            group: None,
            is_job: role == JOBS,
            is_retained: properties.kind == Kind::History
                || SUBSCRIPTIONS.iter().all(|own| own.role != role),
            due_at: millis(due_ms),
            owed_to: owed_to.map(|own| own.name).collect(),
            hidden_from: hidden_from.map(|own| own.name).collect(),
        });
        self.sent.push(sent);
        serial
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
        require(self.records.check_duplicate(serial, position, self));
        self.on_not_stored(serial);
        self.place_id(serial, position);
    }

    /// A leader passes a delayed message to the live listeners, which get it at most once.
    pub(super) fn on_due(&mut self, role: &str, position: u64, now_ms: u64) {
        // A new leader also reports delayed jobs, which its node leaves out.
        let Some(own) = self.roles.get_mut(role).filter(|_| role != JOBS) else {
            return;
        };
        let earlier = own.published_ms.insert(position, now_ms);
        assert_eq!(earlier, None, "{role} publishes {position} again");
    }

    /// A leader publishes only delayed messages, and none before its time.
    fn audit_published(&self, sent: &Sent) {
        let published = &self.roles[sent.role].published_ms;
        let Some(at_ms) = sent.position.and_then(|position| published.get(&position)) else {
            return;
        };
        let delay_ms = sent.message.properties().delay_ms;
        let is_due = sent.sent_ms + delay_ms <= at_ms + self.clock_error_ms;
        assert!(
            delay_ms > 0 && is_due,
            "{} publishes {:?} wrongly at {at_ms} ms",
            sent.role,
            sent.position
        );
    }

    pub(super) fn on_delivery(
        &mut self,
        to: Subscription,
        feed: u64,
        delivery: &Delivery,
        now_ms: u64,
    ) {
        self.see(to.role, delivery.attempt.position, &delivery.message);
        let attempt = self.attempt(to, feed, delivery);
        require(self.records.check_attempt(attempt, millis(now_ms), self));
        // A consumer that comes and goes starts over each time.
        if to.is_steady {
            self.records.on_begun(attempt);
        }
    }

    pub(super) fn on_ended(
        &mut self,
        of: Subscription,
        feed: u64,
        delivery: &Delivery,
        outcome: &Ended,
    ) {
        let attempt = self.attempt(of, feed, delivery);
        match outcome {
            _ if !of.is_steady => {}
            Ended::Done(result) => self
                .records
                .on_finished(attempt, Finish::Done(result.clone())),
            Ended::Returned => self.records.on_returned(attempt),
            Ended::Failed(_) | Ended::Crashed(_) if !delivery.is_last => {}
            _ => self.records.on_finished(attempt, Finish::GivenUp),
        }
    }

    /// After the drain, each consumer has finished each message, and the dead letters are listed.
    pub(super) fn audit(&self, now_ms: u64) {
        require(self.records.check_finished(millis(now_ms), self));
        for (serial, sent) in self.sent.iter().enumerate() {
            self.audit_published(sent);
            for Subscription { name, .. } in SUBSCRIPTIONS {
                let is_dead = !self.records.given_up(serial, name).is_empty()
                    && !self.records.is_done(serial, name);
                assert!(
                    !is_dead
                        || sent.dead_at.contains(name)
                        || self.may_be_gone(serial, millis(now_ms)),
                    "{name} has lost the dead letter at {:?}",
                    sent.position
                );
            }
        }
    }
}

/// What the operator reports. `during` is the time between a query and its reply.
impl Ledger {
    pub(super) fn on_query(&mut self, query: &Query) {
        if let Query::Purge(
            PurgeSelection {
                role,
                positions,
                conditions,
                ..
            },
            PurgeScope::All,
        ) = query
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
                let serial = self.records.number_at(role.as_str(), *position);
                let is_confirmed =
                    |serial: &usize| self.sent[*serial].was_confirmed_before(during.start);
                if let Some(serial) = serial.filter(is_confirmed) {
                    self.on_outcome(serial, outcome, during.end);
                }
            }
            _ => {}
        }
    }

    fn on_page(&mut self, role: &str, from: u64, page: &Page<Found>, during: &Range<u64>) {
        let see = |found: &Found| self.see(role, found.position, &found.message);
        let found: BTreeSet<usize> = page.items.iter().map(see).collect();
        for (_, serial) in self
            .records
            .between(role, from..page.next.unwrap_or(u64::MAX))
        {
            if self.sent[serial].was_confirmed_before(during.start) && !found.contains(&serial) {
                require(self.records.check_absence(serial, millis(during.end), self));
            }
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
                    || candidates.any(|(serial, _)| self.may_be_gone(serial, millis(during.end)))
            }
        };
        assert!(is_right, "the key {key} of {role} is not at {newest:?}");
    }

    fn on_dead(&mut self, role: &str, from: u64, page: &Page<DeadLetter>) {
        for (_, serial) in self
            .records
            .between(role, from..page.next.unwrap_or(u64::MAX))
        {
            self.sent[serial].dead_at.clear();
        }
        for dead in &page.items {
            let position = dead.found.position;
            let serial = self.see(role, position, &dead.found.message);
            if dead.consumer != SUBSCRIPTIONS[STEADY].name {
                let given_up = self.records.given_up(serial, &dead.consumer);
                assert!(
                    given_up.contains(&dead.attempts),
                    "{position} of {role} has not failed"
                );
                self.sent[serial].dead_at.insert(dead.consumer.clone());
            }
        }
    }

    fn on_outcome(&mut self, serial: usize, outcome: &Outcome, now_ms: u64) {
        let reported = match outcome {
            Outcome::Waiting => return,
            Outcome::Dead { .. } => Reported::Dead,
            Outcome::Expired => Reported::Expired,
            Outcome::Purged => Reported::Removed,
            Outcome::Unknown => Reported::Forgotten,
            Outcome::Taken(None) => Reported::Taken,
            Outcome::Taken(Some(result)) => match result.properties().kind {
                Kind::Result {
                    attempts,
                    is_dropped,
                } => Reported::Done {
                    attempt: Some(attempts),
                    result: (!is_dropped).then(|| result.payload()),
                },
                other => panic!("a result has the kind {other:?}"),
            },
        };
        require(
            self.records
                .check_outcome(serial, &reported, millis(now_ms), self),
        );
        if matches!(outcome, Outcome::Taken(_)) {
            self.records.on_acked(serial);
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

    fn attempt(&self, of: Subscription, feed: u64, delivery: &Delivery) -> Attempt {
        let serial = self.records.number_at(of.role, delivery.attempt.position);
        Attempt {
            message: serial.expect("it was delivered"),
            consumer: of.name,
            number: delivery.attempt.number,
            source: feed as usize,
        }
    }

    fn place(&mut self, serial: usize, position: u64) {
        require(self.records.place(serial, position));
        if self.sent[serial].position.replace(position).is_none() {
            require(self.records.check_sender_order(serial, position));
        }
        self.place_id(serial, position);
    }

    fn place_id(&mut self, serial: usize, position: u64) {
        let purges = &self.roles[self.sent[serial].role].purges;
        // A purge frees the id of a message that has not run.
        let is_purged = |earlier| purges.iter().any(|(all, _)| all.contains(&earlier));
        require(self.records.place_id(serial, position, is_purged));
    }

    fn role_mut(&mut self, name: &str) -> &mut Role {
        self.roles.get_mut(name).expect("no other role is used")
    }
}

impl Excuses for Ledger {
    fn may_have_expired(&self, serial: usize, now: Duration) -> bool {
        let sent = &self.sent[serial];
        let properties = sent.message.properties();
        let expires_ms = sent.sent_ms + properties.delay_ms + properties.ttl_ms;
        now + millis(self.clock_error_ms) >= millis(expires_ms)
    }

    fn may_be_removed(&self, serial: usize) -> bool {
        let sent = &self.sent[serial];
        let mut purges = self.roles[sent.role].purges.iter();
        purges.any(|(positions, is_for_one)| {
            sent.position.is_none_or(|at| positions.contains(&at))
                && (!is_for_one || sent.is_in("us"))
        })
    }

    /// A leader that was replaced may be late with an attempt that it has committed.
    fn may_be_late(&self, earlier: Attempt, later: Attempt) -> bool {
        earlier.source != later.source
    }

    /// A leader may fail before it commits an outcome, and the operator requeues dead letters.
    fn may_repeat(&self, finished: Attempt, later: Attempt) -> bool {
        finished.source != later.source
            || self
                .records
                .given_up(later.message, later.consumer)
                .contains(&finished.number)
    }

    fn may_go_back(&self, earlier: Attempt, later: Attempt) -> bool {
        self.may_be_late(earlier, later)
            || !self
                .records
                .given_up(later.message, later.consumer)
                .is_empty()
    }

    /// The failures of the consumer that comes and goes are not recorded.
    fn may_be_dead(&self, serial: usize) -> bool {
        self.sent[serial].role == SUBSCRIPTIONS[STEADY].role
    }

    fn may_have_evicted_results(&self) -> bool {
        self.has_evicted
    }

    /// The confirmation of the original may have been lost.
    fn may_be_duplicate(&self, _serial: usize, _original: Option<usize>) -> bool {
        true
    }
}

#[track_caller]
fn require(checked: Checked) {
    if let Err(what) = checked {
        panic!("{what}");
    }
}

/// What a worker answers in an attempt.
pub(super) fn result_of(position: u64, attempt: u32) -> Bytes {
    let text = format!("{position}/{attempt} ");
    text.repeat(position as usize % 7 * 50).into()
}
