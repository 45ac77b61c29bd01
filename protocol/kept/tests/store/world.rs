//! Senders, workers and an operator use a store while everything goes wrong that may. Then all heals, and the store has to drain.

mod faults;
mod ledger;
mod machines;
mod operator;
mod senders;
mod workers;

use std::collections::BTreeMap;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use rolecast_kept::{BYTES_MIN, Query, QueryId, Reply};
use rolecast_membership::{Schedule, Time};

use self::faults::Faults;
use self::ledger::{Ledger, ROLES};
use self::senders::Sender;
use self::workers::Feeds;
use crate::cluster::{Cluster, Event};
use crate::script::role;

/// How long the faults of a run last.
const FAULTS_MS: u64 = 40_000;
const SENDERS: usize = 3;

pub(crate) struct World {
    pub(crate) cluster: Cluster,
    ledger: Ledger,
    faults: Faults,
    senders: Vec<Sender>,
    feeds: Feeds,
    feeds_opened: u64,
    /// How many of the consumers that stay have been created. Senders wait for all.
    subscribed: usize,
    /// The usual size of a payload.
    payload_bytes: usize,
    /// Clients begin nothing more, and workers finish everything.
    is_draining: bool,
    has_changing_machines: bool,
    asked: BTreeMap<QueryId, Asked>,
    last_reply: Option<Reply>,
    timers: Schedule<Timer>,
    /// How often each thing has happened.
    counts: BTreeMap<&'static str, u64>,
}

enum Asked {
    Batch { sender: usize, number: u64 },
    Other { query: Query, at_ms: u64 },
}

enum Timer {
    Fault,
    Operator,
    Machines,
    Send { sender: usize, round: u64 },
    Work(Box<workers::Attempt>),
}

impl World {
    pub(crate) fn new(seats: usize, seed: u64) -> Self {
        World::of(Cluster::new(seats, 0, seed), Faults::new)
    }

    fn of(mut cluster: Cluster, faults: fn(&mut Cluster) -> Faults) -> Self {
        let (bytes_max, payload_bytes) = match cluster.rng.random_range(0..16) {
            0 => (BYTES_MIN, 30_000),
            1..5 => (512 << 10, 4_000),
            5..8 => (256 << 10, 200),
            _ => (256 << 10, 2_000),
        };
        cluster.bytes_max = bytes_max;
        let faults = faults(&mut cluster);
        let mut world = World {
            cluster,
            ledger: Ledger::new(faults.clock_error_ms()),
            faults,
            senders: (0..SENDERS).map(|_| Sender::default()).collect(),
            feeds: Feeds::default(),
            feeds_opened: 0,
            subscribed: 0,
            payload_bytes,
            is_draining: false,
            has_changing_machines: false,
            asked: BTreeMap::new(),
            last_reply: None,
            timers: Schedule::default(),
            counts: BTreeMap::new(),
        };
        world.after(0, Timer::Fault);
        world.after(0, Timer::Operator);
        (0..SENDERS).for_each(|sender| world.after(0, Timer::Send { sender, round: 0 }));
        world
    }

    pub(crate) fn run(mut self) -> BTreeMap<&'static str, u64> {
        self.suffer(FAULTS_MS);
        self.drain();
        self.audit();
        self.empty();
        for node in &self.cluster.nodes {
            let disk = node.disk.lock().counts;
            for (what, count) in [
                ("freed segments", disk.freed),
                ("stores set aside", disk.set_aside),
                ("files refused by a full disk", disk.refused),
                ("failed syncs", disk.failed_syncs),
            ] {
                *self.counts.entry(what).or_default() += count;
            }
        }
        self.counts
            .insert("state transfers", self.cluster.network.state_transfers);
        self.counts
    }

    /// Runs with faults, and then until the keepers are healthy again.
    pub(crate) fn suffer(&mut self, ms: u64) {
        self.run_for(ms);
        self.is_draining = true;
        self.end_faults();
        self.restore_machines();
        self.await_that("healthy keepers", |world| world.cluster.is_healthy());
        self.await_that("a reply to each query", |world| world.asked.is_empty());
    }

    fn drain(&mut self) {
        for _ in 0..60 {
            self.run_for(1_000);
            let only = None;
            let after = None;
            if let Reply::Roles(roles, _) = self.ask_now(Query::Roles { only, after })
                && (roles.iter().flat_map(|role| &role.consumers))
                    .all(|consumer| consumer.waiting == 0)
            {
                return;
            }
        }
        let roles = self.cluster.roles();
        panic!("not drained: {roles:?}, {}", self.cluster.describe());
    }

    /// Reads everything, and accounts for each confirmed message.
    fn audit(&mut self) {
        for name in ROLES {
            for query in [Query::Read, Query::Dead] {
                let mut next = Some(0);
                while let Some(from) = next {
                    next = match self.ask_now(query(role(name), from)) {
                        Reply::Messages(page) => page.next,
                        Reply::Dead(page) => page.next,
                        other => panic!("not read: {other:?}, {}", self.cluster.describe()),
                    };
                }
            }
        }
        self.ledger.audit(self.cluster.now_ms);
    }

    /// Once all is purged, the files shrink, the keepers come to rest, and a restart finds the same state.
    fn empty(&mut self) {
        for name in ROLES {
            let purge = Query::Purge {
                role: role(name),
                positions: 0..u64::MAX,
                older_ms: 0,
                conditions: Vec::new(),
            };
            assert!(matches!(self.ask_now(purge), Reply::Purged(..)));
        }
        assert!(self.cluster.roles().iter().all(|role| role.bytes == 0));
        let cluster = &mut self.cluster;
        cluster.await_that("files that shrink", |cluster| {
            let is_small = |node| {
                cluster
                    .status(node)
                    .is_some_and(|status| status.bytes <= status.bytes_max / 2)
            };
            cluster.is_healthy() && cluster.all().all(is_small)
        });
        let before = cluster.turns;
        cluster.run_for(1_000);
        let turns = (cluster.turns - before) / cluster.nodes.len() as u64;
        assert!(turns < 100, "an idle keeper takes {turns} turns a second");
        assert_eq!(cluster.unanswered(), 0);
        cluster.cut_all_power();
        cluster.start_all();
        cluster.await_health();
    }

    fn step(&mut self, until_ms: u64) -> bool {
        let timer_at = self.timers.next_event_at();
        let timer_ms = timer_at.map_or(u64::MAX, |at| at.as_micros() / 1_000);
        if !self.cluster.step(until_ms.min(timer_ms)) {
            if timer_ms > until_ms {
                return false;
            }
            let (_, timer) = self.timers.take_next().expect("it was due");
            match timer {
                Timer::Fault => self.inject(),
                Timer::Operator => self.operate(),
                Timer::Machines => self.change_machines(),
                Timer::Send { sender, round } => self.send(sender, round),
                Timer::Work(attempt) => self.end_attempt(*attempt),
            }
        }
        while let Some(event) = self.cluster.events.pop_front() {
            match event {
                Event::Reply(id, reply) => self.on_reply(id, reply),
                Event::Order(node, consumer, order) => self.on_order(node, &consumer, order),
                Event::Expired(_) => {}
                Event::Stopped(node) => self.feeds.retire_all(node),
            }
        }
        true
    }

    fn on_reply(&mut self, id: QueryId, reply: Option<Reply>) {
        let is_lost = self
            .cluster
            .rng
            .random_bool(self.cluster.network.fault_rate);
        assert_ne!(reply, Some(Reply::Refused));
        match (self.asked.remove(&id), reply.filter(|_| !is_lost)) {
            (Some(Asked::Batch { sender, number }), reply) => {
                self.on_batch_reply(sender, number, reply);
            }
            (Some(Asked::Other { query, at_ms }), Some(reply)) => {
                self.on_answer(&query, at_ms, &reply);
                self.last_reply = Some(reply);
            }
            _ => {}
        }
    }

    fn run_for(&mut self, ms: u64) {
        let until_ms = self.cluster.now_ms + ms;
        while self.step(until_ms) {}
    }

    fn await_that(&mut self, what: &str, is_met: impl Fn(&Self) -> bool) {
        let until_ms = self.cluster.now_ms + 60_000;
        while !is_met(self) {
            let has_time = self.step(until_ms);
            assert!(
                has_time,
                "waited in vain for {what}, {}",
                self.cluster.describe()
            );
        }
    }

    /// Asks until the leader answers, while no other query is under way.
    fn ask_now(&mut self, query: Query) -> Reply {
        for _ in 0..20 {
            self.ask(query.clone());
            self.await_that("a reply", |world| world.asked.is_empty());
            match self.last_reply.take() {
                Some(Reply::Elsewhere(_) | Reply::Unavailable(_) | Reply::Unknown) | None => {
                    self.run_for(500);
                }
                Some(reply) => return reply,
            }
        }
        panic!("no answer to {query:?}, {}", self.cluster.describe());
    }

    fn ask(&mut self, query: Query) {
        let at_ms = self.cluster.now_ms;
        self.ledger.on_query(&query);
        let id = self.transmit(query.clone());
        self.asked.insert(id, Asked::Other { query, at_ms });
    }

    /// Sends a query, mostly to a keeper that takes itself for the leader.
    fn transmit(&mut self, query: Query) -> QueryId {
        let cluster = &mut self.cluster;
        let leads = |node: &usize| cluster.status(*node).is_some_and(|status| status.is_leader);
        let leaders: Vec<usize> = cluster.all().filter(leads).collect();
        let node = match leaders.into_iter().choose(&mut cluster.rng) {
            Some(leader) if cluster.rng.random_bool(0.95) => leader,
            _ => cluster.rng.random_range(0..cluster.nodes.len()),
        };
        let delay_ms = cluster.delay_ms();
        cluster.query(node, query, delay_ms)
    }

    fn after(&mut self, ms: u64, timer: Timer) {
        self.timers
            .put(Time::from_millis(self.cluster.now_ms + ms), timer);
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn below(&mut self, end: u64) -> u64 {
        self.cluster.rng.random_range(0..end)
    }
}

/// Asserts that the runs together have met each of these at least once in so many seeds.
fn sweep(world: impl Fn(u64) -> World, thorough: u64, expected: &[(&str, u64)]) {
    let mut sums = BTreeMap::<&str, u64>::new();
    let seeds = crate::sweep(thorough, |seed| {
        for (what, count) in world(seed).run() {
            *sums.entry(what).or_default() += count;
        }
    });
    println!("{seeds} seeds: {sums:#?}");
    for (what, seeds_each) in EXPECTED.iter().chain(expected).filter(|_| seeds >= 10) {
        let sum = sums.get(what).copied().unwrap_or(0);
        assert!(sum >= seeds / seeds_each, "only {sum} {what}");
    }
}

const EXPECTED: [(&str, u64); 11] = [
    ("confirmed batches", 1),
    ("repeated batches", 1),
    ("full", 1),
    ("duplicates", 1),
    ("later attempts", 1),
    ("dead letters", 1),
    ("results", 1),
    ("purges", 1),
    ("freed segments", 1),
    ("failed syncs", 10),
    ("files refused by a full disk", 10),
];
const EXPECTED_OF_GROUPS: [(&str, u64); 3] = [
    ("state transfers", 1),
    ("repaired disks", 2),
    ("stores set aside", 10),
];

#[test]
fn one_keeper_keeps_its_promises() {
    sweep(|seed| World::new(1, seed), 20, &[]);
}

#[test]
fn three_keepers_keep_their_promises() {
    sweep(|seed| World::new(3, seed), 30, &EXPECTED_OF_GROUPS);
}

#[test]
fn five_keepers_keep_their_promises() {
    sweep(|seed| World::new(5, seed), 10, &EXPECTED_OF_GROUPS);
}

/// A follower has no room for the messages that it lacks, and misses a change of the members.
#[test]
fn a_full_follower_enters_the_next_configuration() {
    World::new(5, 88).run();
}

#[test]
fn keepers_that_come_and_go_keep_their_promises() {
    let expected = [("resizes", 2), ("readmitted keepers", 1)];
    sweep(World::with_changing_machines, 10, &expected);
}
