//! Steady traffic between nodes with default settings, through one planned event or one failure.
//!
//! Other models ask whether a loss or an error was reported. This one asks whether it was necessary.
//! This file draws the [`Plan`] and plays its event, `programs.rs` records the traffic, and `model.rs` checks the record.

mod history;
mod model;
mod programs;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use rolecast::{Dissemination, ElectorState, Node, SlowReceivers};
use rolecast_membership::DISPATCHER_PREFIX;
use rolecast_sim::{Sim, millis, secs};
use tokio::time::sleep;

use super::lan::NEVER;
use history::{Failure, Feature, History, Process};

/// The place of the node that has no seeds, and is the seed of all others.
const FIRST: usize = 0;
/// The places of the subscribers, servers and workers. An elector's seat is its place.
const SERVERS: [usize; 3] = [1, 2, 3];
const ADDED_SERVERS: [usize; 2] = [4, 5];
/// The place of the sender, which no event touches.
const CLIENT: usize = 6;

/// What a seed stands for.
#[derive(Debug)]
struct Plan {
    event: Event,
    features: Vec<Feature>,
    has_electors: bool,
    dissemination: Dissemination,
    message_bytes: usize,
    feed_bytes_per_s: usize,
    /// The policy for [`Feature::Users`].
    slow_receivers: SlowReceivers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    RollingRestart,
    /// The electors restart without waiting for each other, so their group ends.
    HastyRestart,
    RestartOfFirst,
    Scaling,
    Resize,
    Kill,
    ShortPause,
    /// A server resumes after it has been declared failed.
    LongPause,
    StuckSubscriber,
    BurstOnSlowLink,
}

/// Consecutive seeds take these in turn, so a few seeds cover all of them.
const EVENTS: [Event; 11] = [
    Event::Nothing,
    Event::RollingRestart,
    Event::HastyRestart,
    Event::RestartOfFirst,
    Event::Scaling,
    Event::Resize,
    Event::Kill,
    Event::ShortPause,
    Event::LongPause,
    Event::StuckSubscriber,
    Event::BurstOnSlowLink,
];

struct World {
    sim: Sim,
    plan: Plan,
    history: Mutex<History>,
}

pub(super) async fn run(sim: Sim) {
    let world = Arc::new(World {
        plan: Plan::draw(&sim),
        history: Mutex::default(),
        sim,
    });
    world.set_up().await;
    world.start_senders(FIRST);
    world.start_senders(CLIENT);
    world.sleep_between(millis(200), millis(600)).await;
    world.play_event().await;
    sleep(millis(500)).await;
    world.history().is_over = true;
    let deadline = world.sim.now() + secs(90);
    sleep(secs(3)).await;
    while !model::is_complete(&world.plan, &world.history()) && world.sim.now() < deadline {
        sleep(secs(3)).await;
    }
    let breaches = model::check(&world.plan, &world.history());
    assert!(breaches.is_empty(), "{breaches}in {:?}", world.plan);
}

impl Plan {
    fn draw(sim: &Sim) -> Plan {
        use Feature::{Anycast, Burst, Feed, Idempotent, Job, Lock, News, Ordered, Request, Users};

        let event = EVENTS[(sim.seed() % EVENTS.len() as u64) as usize];
        let has_electors = matches!(event, Event::HastyRestart | Event::Resize) || sim.one_in(2);
        let is_silence = matches!(event, Event::Kill | Event::ShortPause | Event::LongPause);
        let mut features = vec![Feed, Request, Idempotent, Anycast];
        if event != Event::HastyRestart && has_electors {
            features.extend([Lock, Ordered]);
        }
        if event != Event::HastyRestart {
            features.push(Job);
        }
        // The traffic of one feature can reveal a failure in time for another.
        features.retain(|_| !sim.one_in(3));
        match event {
            Event::StuckSubscriber => features.push(Users),
            Event::BurstOnSlowLink => features = vec![Burst, sim.choose(&[Request, Anycast])],
            _ => features.push(News),
        }
        // Bytes are most of the cost of a run.
        let is_busy = is_silence || sim.one_in(8);
        let evict = SlowReceivers::Evict { after: millis(200) };
        Plan {
            event,
            features,
            has_electors,
            dissemination: sim.choose(&Dissemination::ALL),
            message_bytes: sim.choose(&[8_000, 70_000]),
            feed_bytes_per_s: if is_busy { 2_000_000 } else { 200_000 },
            slow_receivers: sim.choose(&[SlowReceivers::default(), evict]),
        }
    }
}

impl World {
    async fn set_up(self: &Arc<Self>) {
        let sim = &self.sim;
        sim.fix_latency(millis(1));
        sim.lose_nothing();
        sim.omit_seeds();
        if self.plan.event == Event::BurstOnSlowLink {
            sim.lengthen(millis(28), 1 << 30, 1 << 30);
        }
        sim.add_places(CLIENT + 1);
        let mut nodes = Vec::new();
        for place in [FIRST, CLIENT].into_iter().chain(SERVERS) {
            nodes.push(self.start(place).await);
        }
        sim.meet(&nodes).await;
        sleep(secs(3)).await;
        if self.plan.has_electors {
            // A new group of electors grants nothing at first.
            drop(self.node(CLIENT).lock("first").await.unwrap());
            sleep(secs(1)).await;
        }
    }

    async fn play_event(self: &Arc<Self>) {
        let victim = self.sim.choose(&SERVERS);
        match self.plan.event {
            Event::Nothing => sleep(secs(2)).await,
            Event::RollingRestart => {
                for place in SERVERS {
                    let node = self.restart(place, secs(1)).await;
                    let is_ready = async || node.own_elector().is_none_or(|own| own.is_ready);
                    self.sim.until(secs(20), is_ready).await;
                }
            }
            Event::HastyRestart => {
                self.restart(SERVERS[0], millis(10)).await;
                let majority = SERVERS[1..].iter();
                join_all(majority.map(|&place| self.restart(place, millis(500)))).await;
                drop(self.node(CLIENT).lock("again").await.unwrap());
            }
            Event::RestartOfFirst => {
                self.restart(FIRST, secs(3)).await;
                self.start_senders(FIRST);
                sleep(secs(3)).await;
            }
            Event::Scaling | Event::Resize => self.scale().await,
            Event::Kill | Event::ShortPause | Event::LongPause => self.silence(victim).await,
            Event::StuckSubscriber => {
                let stuck = self.node(victim).subscribe("user:*").await.unwrap();
                stuck.announced().await.unwrap();
                self.send_steadily(Feature::Users, CLIENT);
                let now = self.sim.now();
                self.history().latest_mut(victim).takes_no_calls = now..now + secs(2);
                sleep(secs(2)).await;
            }
            Event::BurstOnSlowLink => {
                self.sim.lose(1);
                self.send_steadily(Feature::Burst, CLIENT);
                sleep(secs(4)).await;
            }
        }
    }

    async fn scale(self: &Arc<Self>) {
        join_all(ADDED_SERVERS.map(|place| self.start(place))).await;
        for seats in [5, 3] {
            self.sleep_between(millis(100), secs(1)).await;
            if self.plan.event == Event::Resize {
                self.node(CLIENT).resize_electors(seats).await.unwrap();
            }
        }
        join_all(ADDED_SERVERS.map(|place| self.stop(place))).await;
    }

    /// Kills or pauses a server.
    async fn silence(&self, place: usize) {
        let sim = &self.sim;
        let node = self.node(place);
        let client = self.node(CLIENT);
        let elector = node.own_elector();
        let dispatcher_role = format!("{DISPATCHER_PREFIX}job");
        let members = client.members().await;
        let was_dispatcher = members.iter().any(|member| {
            let mut roles = member.roles.iter();
            member.id == node.id() && roles.any(|role| role.as_str() == dispatcher_role)
        });
        let began_at = sim.now();
        if self.plan.event == Event::Kill {
            sim.crash(place);
        } else {
            sim.pause(place);
        }
        if self.plan.event == Event::ShortPause {
            self.sleep_between(millis(100), secs(4)).await;
        } else {
            let is_declared_failed = async || {
                let members = client.members().await;
                members.iter().all(|member| member.id != node.id())
            };
            sim.until(secs(20), is_declared_failed).await;
        }
        let mut ended_at = NEVER;
        if self.plan.event != Event::Kill {
            sim.resume(place);
            sleep(model::BACK_WITHIN).await;
            ended_at = sim.now();
        }
        self.history().latest_mut(place).failure = Some(Failure {
            during: began_at..ended_at,
            was_leader: elector.is_some_and(|own| own.state == ElectorState::Leads),
            was_dispatcher,
        });
    }

    async fn restart(self: &Arc<Self>, place: usize, downtime_max: Duration) -> Node {
        self.stop(place).await;
        self.sleep_between(Duration::ZERO, downtime_max).await;
        self.start(place).await
    }

    /// Starts a process, and waits until its subscriptions are announced.
    async fn start(self: &Arc<Self>, place: usize) -> Node {
        let seats = if SERVERS.contains(&place) {
            self.plan.has_electors.then_some(3)
        } else {
            (ADDED_SERVERS.contains(&place) && self.plan.event == Event::Resize).then_some(5)
        };
        if seats.is_none() && self.sim.one_in(2) {
            self.sim.change_key(place);
        }
        let mut builder = self.sim.builder_at(place);
        if place != FIRST {
            builder = builder.seeds(self.node(FIRST).addr());
        }
        if let Some(seats) = seats {
            builder = builder.elector(place as u8, seats);
            builder = builder.state_dir(format!("state-{place}"));
        }
        let node = builder.start().await.unwrap();
        let process = Process::new(place, node.clone(), self.sim.now());
        self.history().processes.push(process);
        self.start_receivers(place).await;
        self.history().latest_mut(place).ready_at = self.sim.now();
        node
    }

    async fn stop(&self, place: usize) {
        self.history().latest_mut(place).stopped_at = self.sim.now();
        self.node(place).shutdown().await;
        self.sim.crash(place);
    }

    async fn sleep_between(&self, shortest: Duration, longest: Duration) {
        let extra_ms = self.sim.below((longest - shortest).as_millis() as usize);
        sleep(shortest + millis(extra_ms as u64)).await;
    }

    fn node(&self, place: usize) -> Node {
        self.history().latest_mut(place).node.clone()
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }
}
