//! Steps for tests that say what happens, one thing after the other.

use std::ops::Range;

use bytes::Bytes;
use rolecast_kept::simulated::Image;
pub(crate) use rolecast_kept::simulated::cluster::{PLAIN, consumer, role};
use rolecast_kept::{
    BatchBuilder, ConsumerId, ConsumerSettings, ConsumerStatus, Delivery, Found, JobOptions, Kind,
    Message, Properties, PurgeScope, PurgeSelection, Query, Reply, RoleStatus, Start, StoreOptions,
    Stored, Trouble,
};
use rolecast_queue::Outcome;

use crate::cluster::{Cluster, Event};

/// The first batch of a sender.
pub(crate) fn store_query(sender: u64, name: &str, messages: &[Message]) -> Query {
    store_query_with(StoreOptions::default(), sender, name, messages)
}

/// The first batch of a sender, with options.
pub(crate) fn store_query_with(
    options: StoreOptions,
    sender: u64,
    name: &str,
    messages: &[Message],
) -> Query {
    let mut batch = BatchBuilder::default();
    (messages.iter()).for_each(|message| batch.push(&role(name), message));
    Query::Store {
        sender,
        number: 1,
        batch: batch.finish(),
        options,
    }
}

/// As [`store_query`], for messages that replace the earlier ones with their keys.
pub(crate) fn replace_query(sender: u64, name: &str, messages: &[Message]) -> Query {
    let options = StoreOptions {
        replaces: true,
        ..StoreOptions::default()
    };
    store_query_with(options, sender, name, messages)
}

/// Removes all messages at these positions.
pub(crate) fn purge_query(name: &str, positions: Range<u64>) -> Query {
    let selection = PurgeSelection {
        role: role(name),
        positions,
        older_ms: 0,
        conditions: Vec::new(),
    };
    Query::Purge(selection, PurgeScope::All)
}

/// The reply to a batch. The cluster takes the annotations out of it.
pub(crate) fn stored_reply(outcomes: Vec<Stored>) -> Reply {
    Reply::Stored(outcomes, Vec::new())
}

/// Stores a job whose id is free when it has ended.
pub(crate) fn freeing_query(sender: u64, name: &str, id: &str) -> Query {
    let properties = Properties {
        kind: Kind::Job(JobOptions::default()),
        id,
        ..PLAIN
    };
    let options = StoreOptions {
        frees_ids: true,
        ..StoreOptions::default()
    };
    store_query_with(
        options,
        sender,
        name,
        &[Message::new(&properties, id.as_bytes())],
    )
}

impl Cluster {
    /// Keepers that have founded a store.
    pub(crate) fn founded(seats: usize, bytes_max: u64, seed: u64) -> Self {
        let mut cluster = Cluster::new(seats, bytes_max, seed);
        cluster.start_all();
        cluster.await_members(seats);
        cluster.await_health();
        cluster
    }

    /// Restarts a keeper with other files.
    pub(crate) fn replace_disk(&mut self, node: usize, image: Image) {
        self.kill(node);
        self.nodes[node].disk.lock().restore(image);
        self.start(node);
    }

    /// Restarts a keeper with a flipped bit in this payload.
    pub(crate) fn damage(&mut self, node: usize, payload: &str) {
        let mut image = self.nodes[node].disk.lock().image();
        let byte = image.values_mut().find_map(|file| {
            let mut windows = file.windows(payload.len());
            let at = windows.position(|window| window == payload.as_bytes())?;
            Some(&mut file[at])
        });
        *byte.expect("the payload is on the disk") ^= 1;
        self.replace_disk(node, image);
    }

    pub(crate) fn troubles(&self) -> Vec<Option<Trouble>> {
        Vec::from_iter(self.all().map(|node| self.status(node)?.trouble))
    }

    pub(crate) fn run_for(&mut self, ms: u64) {
        let until_ms = self.now_ms + ms;
        while self.step(until_ms) {}
    }

    /// Runs until a condition holds; returns false if it does not within that time.
    pub(crate) fn run_until(&mut self, ms: u64, mut is_met: impl FnMut(&Self) -> bool) -> bool {
        let until_ms = self.now_ms + ms;
        while !is_met(self) {
            if !self.step(until_ms) {
                return false;
            }
        }
        true
    }

    #[track_caller]
    pub(crate) fn await_that(&mut self, what: &str, is_met: impl FnMut(&Self) -> bool) {
        let is_met = self.run_until(60_000, is_met);
        assert!(is_met, "waited in vain for {what}, {}", self.describe());
    }

    /// Waits for a leader whose log names so many members, which all vote.
    #[track_caller]
    pub(crate) fn await_members(&mut self, seats: usize) {
        self.await_that("the members", |cluster| {
            let statuses = cluster.all().filter_map(|node| cluster.status(node));
            let voters = statuses.filter(|status| status.trouble.is_none());
            let voters = voters
                .filter(|own| own.affiliation.and_then(|own| own.members) == Some(seats as u8));
            voters.count() == seats && cluster.leader().is_some()
        });
    }

    #[track_caller]
    pub(crate) fn await_health(&mut self) {
        self.await_that("healthy keepers", |cluster| cluster.is_healthy());
    }

    #[track_caller]
    pub(crate) fn await_leader(&mut self) -> usize {
        self.await_that("a leader", |cluster| cluster.leader().is_some());
        self.leader().expect("it was awaited")
    }

    /// The reply of one keeper; `None` if that stops first.
    #[track_caller]
    pub(crate) fn ask_node(&mut self, node: usize, query: Query) -> Option<Reply> {
        let id = self.query(node, query, 0);
        let is_reply = |event: &Event| matches!(event, Event::Reply(of, _) if *of == id);
        self.await_that("a reply", |cluster| cluster.events.iter().any(is_reply));
        let index = self.events.iter().position(is_reply)?;
        match self.events.remove(index) {
            Some(Event::Reply(_, reply)) => reply,
            _ => None,
        }
    }

    /// The leader's reply.
    #[track_caller]
    pub(crate) fn ask(&mut self, query: Query) -> Reply {
        let leader = self.await_leader();
        self.ask_node(leader, query).expect("the leader runs")
    }

    #[track_caller]
    pub(crate) fn try_store(&mut self, name: &str, messages: &[Message]) -> Reply {
        self.ask(store_query(self.now_ms, name, messages))
    }

    /// Whether the store takes these messages, if need be after a leader without room has made way.
    #[track_caller]
    pub(crate) fn stores_soon(&mut self, name: &str, messages: &[Message]) -> bool {
        if matches!(self.try_store(name, messages), Reply::Stored(_, _)) {
            return true;
        }
        self.run_for(5_000);
        matches!(self.try_store(name, messages), Reply::Stored(_, _))
    }

    /// Returns the position of the first message.
    #[track_caller]
    pub(crate) fn store_all(&mut self, name: &str, messages: &[Message]) -> u64 {
        let mut reply = self.try_store(name, messages);
        // A sender tries again while history makes room, for as long as it would with a full store.
        for _ in 0..12 {
            if reply == Reply::Unavailable(Trouble::Busy) {
                self.run_for(50);
                reply = self.try_store(name, messages);
            }
        }
        if let Reply::Stored(all, _) = &reply
            && let [Stored::At(positions)] = &all[..]
        {
            return positions.start;
        }
        panic!("not stored: {reply:?}, {}", self.describe());
    }

    #[track_caller]
    pub(crate) fn store(&mut self, name: &str, payload: &[u8]) -> u64 {
        self.store_all(name, &[Message::new(&PLAIN, payload)])
    }

    #[track_caller]
    pub(crate) fn read(&mut self, name: &str) -> Vec<Found> {
        let mut all = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            match self.ask(Query::Read(role(name), from)) {
                Reply::Messages(page) => {
                    all.extend(page.items);
                    next = page.next;
                }
                other => panic!("not read: {other:?}, {}", self.describe()),
            }
        }
        all
    }

    #[track_caller]
    pub(crate) fn payloads(&mut self, name: &str) -> Vec<Bytes> {
        let all = self.read(name);
        all.iter()
            .map(|delivery| delivery.message.payload())
            .collect()
    }

    #[track_caller]
    pub(crate) fn roles(&mut self) -> Vec<RoleStatus> {
        let only = None;
        let after = None;
        match self.ask(Query::Roles { only, after }) {
            Reply::Roles(roles, false) => roles,
            other => panic!("no roles: {other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn subscribe(&mut self, id: &ConsumerId) {
        let query = Query::Subscribe(id.clone(), ConsumerSettings::default(), Start::Position(0));
        assert_eq!(self.ask(query), Reply::Count(1));
    }

    /// The status of a role's first consumer.
    #[track_caller]
    pub(crate) fn consumer_of(&mut self, name: &str) -> ConsumerStatus {
        let status = self.roles().into_iter().find(|own| own.role == role(name));
        status.expect("the role exists").consumers.remove(0)
    }

    /// Stores and consumes more than the store holds, so that every keeper writes checkpoints.
    #[track_caller]
    pub(crate) fn churn(&mut self) {
        let busy = consumer("z-churn", "b");
        self.subscribe(&busy);
        let batch = vec![Message::new(&PLAIN, &vec![5; self.bytes_max as usize / 200]); 10];
        for _ in 0..25 {
            self.store_all("z-churn", &batch);
            self.finish(&busy, batch.len());
        }
        self.ask(Query::Forget(busy));
        self.ask(purge_query("z-churn", 0..u64::MAX));
    }

    /// Cuts all power, and waits until the keepers are back.
    #[track_caller]
    pub(crate) fn restart_all(&mut self) {
        self.cut_all_power();
        self.start_all();
        self.await_health();
    }

    /// Takes so many of a consumer's messages, and does not settle them.
    #[track_caller]
    pub(crate) fn take(&mut self, id: &ConsumerId, count: usize) -> Vec<Delivery> {
        self.take_beside(id, count, 0)
    }

    /// Takes `count` of a consumer's messages without settling them, while `others` messages are already taken.
    #[track_caller]
    pub(crate) fn take_beside(
        &mut self,
        id: &ConsumerId,
        count: usize,
        others: usize,
    ) -> Vec<Delivery> {
        let leader = self.await_leader();
        let mut taken = Vec::new();
        self.set_window(leader, id, count + others);
        while taken.len() < count {
            self.events.clear();
            self.await_that("a delivery", |cluster| !cluster.events.is_empty());
            for event in self.events.drain(..) {
                if let Event::Handed(_, _, all) = event {
                    taken.extend(all);
                }
            }
        }
        self.set_window(leader, id, 0);
        taken
    }

    /// Takes so many messages, and ends their attempts.
    #[track_caller]
    pub(crate) fn work(&mut self, id: &ConsumerId, count: usize, end: &Outcome) -> Vec<Delivery> {
        let taken = self.take(id, count);
        self.end_all(id, &taken, end);
        taken
    }

    #[track_caller]
    pub(crate) fn end_all(&mut self, id: &ConsumerId, taken: &[Delivery], end: &Outcome) {
        let leader = self.await_leader();
        let before = self.status(leader).map(|status| status.commit_index);
        for delivery in taken {
            self.end_attempt(leader, id, delivery.terms, end.clone());
        }
        self.await_that("the commit of the ends", |cluster| {
            cluster.status(leader).map(|status| status.commit_index) > before
        });
    }

    #[track_caller]
    pub(crate) fn finish(&mut self, id: &ConsumerId, count: usize) -> Vec<Delivery> {
        self.work(id, count, &Outcome::Done(Bytes::new()))
    }
}
