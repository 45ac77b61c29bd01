//! Senders, workers and an operator use a store while everything goes wrong that may. Then all heals, and the store has to drain.
//!
//! The keepers run without nodes. The scenarios `store` and `leases` differ in their workload.
//!
//! | file | contents |
//! | --- | --- |
//! | `faults.rs`, `aims.rs`, `machines.rs` | random faults, aimed faults, and changes of the members |
//! | `replicas.rs` | the state checks on the keepers' logs and disks |
//! | `backups.rs` | backups and restores |
//! | `senders.rs`, `workers.rs`, `operator.rs`, `ledger.rs` | the clients of `store`, and the checks on what they see |
//! | `jobs.rs` | the clients of `leases`, and the state checks on their jobs |

mod aims;
mod backups;
mod faults;
mod jobs;
mod ledger;
mod machines;
mod operator;
mod replicas;
mod senders;
mod workers;

use std::collections::BTreeMap;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use rolecast_kept::simulated::cluster::{Cluster, Event, Turn, role};
use rolecast_kept::simulated::inspection::EntryKind;
use rolecast_kept::{
    BYTES_MIN, Message, PurgeScope, PurgeSelection, Query, QueryId, Reply, RoleStatus,
};
use rolecast_membership::{Schedule, Time};

use self::aims::{Aims, Moment};
use self::backups::Backups;
use self::faults::Faults;
use self::jobs::{Jobs, QUEUE, RunId, SentReport};
use self::ledger::{Ledger, ROLES};
use self::replicas::Replicas;
use self::senders::Sender;
use self::workers::Feeds;
use super::pure::{PureWorld, Summary};

/// How long the faults of a run last.
const FAULTS_MS: u64 = 40_000;
const SENDERS: usize = 3;

pub struct World {
    cluster: Cluster,
    ledger: Ledger,
    faults: Faults,
    aims: Aims,
    replicas: Replicas,
    backups: Backups,
    /// Whether the workload is that of `jobs`, instead of the senders and the operator.
    has_jobs: bool,
    jobs: Jobs,
    reports: BTreeMap<QueryId, SentReport>,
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
    Backup,
    /// A query about the queue, with the jobs that it submits.
    Queue(Query, Vec<Message>),
    Batch {
        sender: usize,
        number: u64,
    },
    Other {
        query: Query,
        at_ms: u64,
    },
}

enum Timer {
    AimedFault(usize),
    Heal,
    /// The process of a keeper that has handed over ends.
    Stop(usize),
    Backup,
    Queue,
    Run(RunId),
    /// The worker of the consumer with this index looks at its slots.
    Pull(usize),
    Fault,
    Operator,
    Machines,
    Send {
        sender: usize,
        round: u64,
    },
    Work(Box<workers::Attempt>),
}

impl World {
    /// The world of the scenario `store` for a seed.
    pub(super) fn draw(seed: u64) -> Self {
        let mut world = match seed % 7 {
            3 => World::new(1, seed),
            4 => World::new(5, seed),
            1 | 5 => World::with_changing_machines(seed),
            _ => World::new(3, seed),
        };
        // A difference lasts, and fingerprints are costly.
        world.cluster.compared_every = 16;
        world
    }

    pub fn new(seats: usize, seed: u64) -> Self {
        World::of(seats, seed, Faults::new)
    }

    /// The world of the scenario `leases` for a seed.
    pub fn with_jobs(seed: u64) -> Self {
        let mut world = World::draw(seed);
        world.has_jobs = true;
        world.jobs = Jobs::draw(seed, world.faults.clock_error_ms() > 0);
        world.after(0, Timer::Queue);
        world
    }

    fn of(seats: usize, seed: u64, faults: fn(&mut Cluster) -> Faults) -> Self {
        let mut cluster = Cluster::new(seats, 0, seed);
        let (bytes_max, payload_bytes) = match cluster.rng.random_range(0..16) {
            0 => (BYTES_MIN, 30_000),
            1..5 => (512 << 10, 4_000),
            5..8 => (256 << 10, 200),
            _ => (256 << 10, 2_000),
        };
        cluster.bytes_max = bytes_max;
        // With this budget, the backlogs of a run take many turns, and the cluster checks the work of each.
        if seed % 3 == 1 {
            cluster.turn_work = 16;
        }
        let faults = faults(&mut cluster);
        let mut world = World {
            cluster,
            ledger: Ledger::new(faults.clock_error_ms()),
            faults,
            aims: Aims::draw(seed),
            replicas: Replicas::default(),
            backups: Backups::default(),
            has_jobs: false,
            jobs: Jobs::default(),
            reports: BTreeMap::new(),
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
        if !seed.is_multiple_of(4) {
            world.after(FAULTS_MS / 2, Timer::Backup);
        }
        world.after(0, Timer::Operator);
        (0..SENDERS).for_each(|sender| world.after(0, Timer::Send { sender, round: 0 }));
        world
    }

    /// Runs to the end, and returns how often each thing has happened.
    ///
    /// # Panics
    /// If a promise is broken.
    pub fn run(&mut self) -> BTreeMap<&'static str, u64> {
        self.suffer(FAULTS_MS);
        self.replicas.check_states(&self.cluster);
        if self.has_jobs {
            self.finish_jobs();
        }
        self.drain();
        self.audit();
        if !self.has_jobs {
            self.empty();
        }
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
        self.counts.clone()
    }

    /// Runs with faults, and then until the keepers are healthy again.
    fn suffer(&mut self, ms: u64) {
        self.run_for(ms);
        self.is_draining = true;
        self.end_faults();
        self.restore_machines();
        self.await_that("healthy keepers", |world| world.cluster.is_healthy());
        self.await_that("a reply to each query", |world| world.asked.is_empty());
    }

    /// Restores a backup in some runs, and lets the clients work without faults for a while.
    fn finish_jobs(&mut self) {
        if self.jobs.settings.restores {
            self.restore();
        }
        self.jobs.is_extended = true;
        self.run_for(5_000);
        self.jobs.is_extended = false;
        self.wind_down_queue();
    }

    fn drain(&mut self) {
        for _ in 0..60 {
            self.run_for(1_000);
            let roles = self.roles();
            let mut consumers = roles.iter().flat_map(|role| &role.consumers);
            if consumers.all(|consumer| consumer.waiting == 0) {
                return;
            }
        }
        let roles = self.roles();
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
            let purge = Query::Purge(
                PurgeSelection {
                    role: role(name),
                    positions: 0..u64::MAX,
                    older_ms: 0,
                    conditions: Vec::new(),
                },
                PurgeScope::All,
            );
            assert!(matches!(self.ask_now(purge), Reply::Purged(..)));
        }
        assert!(self.roles().iter().all(|role| role.bytes == 0));
        self.await_that("files that shrink", |World { cluster, .. }| {
            let is_small = |node| {
                cluster
                    .status(node)
                    .is_some_and(|status| status.bytes <= status.bytes_max / 2)
            };
            cluster.is_healthy() && cluster.all().all(is_small)
        });
        let before = self.cluster.turns;
        self.run_for(1_000);
        let cluster = &mut self.cluster;
        let turns = (cluster.turns - before) / cluster.nodes.len() as u64;
        assert!(turns < 100, "an idle keeper takes {turns} turns a second");
        assert_eq!(cluster.unanswered(), 0);
        cluster.cut_all_power();
        cluster.start_all();
        self.await_that("healthy keepers", |world| world.cluster.is_healthy());
    }

    fn roles(&mut self) -> Vec<RoleStatus> {
        let only = None;
        let after = None;
        match self.ask_now(Query::Roles { only, after }) {
            Reply::Roles(roles, false) => roles,
            other => panic!("no roles: {other:?}"),
        }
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
                Timer::AimedFault(node) => self.strike(node),
                Timer::Heal => self.heal(),
                Timer::Stop(node) => self.cluster.kill(node),
                Timer::Backup => self.back_up(),
                Timer::Queue => self.use_queue(),
                Timer::Pull(index) => self.review_pull(index),
                Timer::Run(id) => self.advance_run(id),
                Timer::Operator | Timer::Send { .. } if self.has_jobs => {}
                Timer::Operator => self.operate(),
                Timer::Machines => self.change_machines(),
                Timer::Send { sender, round } => self.send(sender, round),
                Timer::Work(attempt) => self.end_attempt(*attempt),
            }
        }
        if let Some(turn) = self.cluster.last_turn {
            self.check_turn(turn);
        }
        for (role, position) in self.cluster.due.drain(..) {
            self.ledger
                .on_due(role.as_str(), position, self.cluster.now_ms);
        }
        while let Some(event) = self.cluster.events.pop_front() {
            match event {
                Event::Reply(id, reply) => self.on_reply(id, reply),
                Event::Order(node, id, order) if id.role.as_str() == QUEUE => {
                    self.on_queue_order(node, &id, order);
                }
                Event::Order(node, consumer, order) => self.on_order(node, &consumer, order),
                Event::Handed(node, consumer, all) => self.on_deliveries(node, &consumer, all),
                Event::Expired(_) => {}
                Event::Stopped(node) => {
                    self.feeds.retire_all(node);
                    self.on_driver_stopped(node);
                    self.faults.disturbed_ms = self.cluster.now_ms;
                }
            }
        }
        true
    }

    fn check_turn(&mut self, turn: Turn) {
        let now_ms = self.cluster.now_ms;
        let is_disk_intact = self.faults.is_disk_intact(turn.node);
        if !is_disk_intact || self.replicas.lacks_messages(turn.node) {
            self.jobs.on_incomplete_store(now_ms);
        }
        self.replicas.on_turn(
            &self.cluster,
            turn,
            is_disk_intact,
            &mut |state, proposal| {
                self.ledger.has_evicted |=
                    proposal.is_some_and(|own| EntryKind::of(&own.entry) == EntryKind::Evict);
                if self.has_jobs {
                    self.jobs.on_commit(state, proposal, now_ms);
                }
            },
        );
        while let Some((moment, node)) = self.replicas.moments.pop() {
            if moment != Moment::Commit {
                self.faults.disturbed_ms = now_ms;
            }
            self.aim_at(moment, node);
        }
    }

    fn on_reply(&mut self, id: QueryId, reply: Option<Reply>) {
        let is_lost = self
            .cluster
            .rng
            .random_bool(self.cluster.network.fault_rate);
        assert_ne!(reply, Some(Reply::Refused));
        self.on_pulled(id, reply.as_ref(), is_lost);
        let reply = reply.filter(|_| !is_lost);
        if let Some(report) = self.reports.remove(&id) {
            return self.on_verdict(&report, reply);
        }
        match (self.asked.remove(&id), reply) {
            (Some(Asked::Backup), reply) => self.on_backup_reply(reply),
            (Some(Asked::Queue(query, jobs)), reply) => self.on_queue_reply(query, jobs, reply),
            (Some(Asked::Batch { sender, number }), reply) => {
                self.on_batch_reply(sender, number, reply);
            }
            (Some(Asked::Other { query, at_ms }), Some(reply)) => {
                if matches!(
                    reply,
                    Reply::Messages(_) | Reply::Dead(_) | Reply::Outcome(_)
                ) {
                    self.replicas.check_confirmed(at_ms);
                }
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

impl PureWorld for World {
    fn play(&mut self) -> Result<(), String> {
        self.run();
        Ok(())
    }

    fn summary(&mut self) -> Summary {
        Summary {
            nodes: self.cluster.nodes.len(),
            virtual_us: self.cluster.now_ms * 1_000,
            next_random: self.cluster.rng.random(),
        }
    }
}
