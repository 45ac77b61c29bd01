//! Failure detectors of many nodes in virtual time, without the protocol above them.
//!
//! A [`Swarm`] drives either this project's membership or plain `foca`, over the same network and with the same faults, so that their figures can be put side by side.
//! It is cheap enough for a thousand nodes, because nothing but membership runs in them.
//!
//! A slow node is blocked for the time of an anomaly, runs for a moment, and is blocked again (Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2017, section V).
//! There are two ways to be blocked, see [`Slowness`].

mod codec;
mod detector;
mod links;
mod own;
mod plain;
mod trials;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{Due, Schedule, Time};

pub(crate) use detector::{Act, Detector, Heard, PlaceIndex};
pub(crate) use own::{Fast, Lan, Own, Wan};
pub(crate) use plain::PlainFoca;
pub(crate) use trials::{
    Alarms, Grid, RoleChanges, Spread, crash_times, false_alarms, healing, idle_bytes, restarts,
};

use links::{Leg, Links};

/// A network in which failure detectors run.
pub(crate) struct Swarm<D> {
    schedule: Schedule<Happening>,
    rng: Xoshiro256PlusPlus,
    nodes: Vec<Node<D>>,
    links: Links,
    /// How many of a hundred packets are lost.
    loss_percent: u32,
    /// Only within a part does anything arrive.
    parts: Vec<u32>,
    views: Views,
    /// Every time a node that runs was declared down, and by whom.
    alarms: Vec<(PlaceIndex, PlaceIndex)>,
    renewals: u64,
    bytes_sent: u64,
    /// Role changes that some node has not heard of yet, by the node that made them.
    spreading: BTreeMap<PlaceIndex, Spreading>,
    /// How long each completed role change took to spread.
    spread: Vec<Duration>,
}

/// A role change that is still spreading.
struct Spreading {
    since: Time,
    version: u64,
    heard_by: BTreeSet<PlaceIndex>,
}

/// One place, and the process that runs there.
struct Node<D> {
    /// `None` after a crash.
    detector: Option<D>,
    /// What arrived while the process was blocked.
    mailbox: VecDeque<Arrival>,
    /// What it wanted to send while it was deaf.
    outbox: VecDeque<Act>,
    slow: Option<Slow>,
    /// Since when the process is blocked.
    blocked: Option<Time>,
}

/// What blocking a node means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slowness {
    /// As in Lifeguard: incoming and outgoing packets wait, while timers run on.
    Deaf,
    /// The whole process stalls, as under a debugger, or in a virtual machine that is moved.
    Stopped,
}

/// When a slow node is blocked.
#[derive(Clone, Copy)]
struct Slow {
    slowness: Slowness,
    anomaly: Duration,
    until: Time,
}

/// What reaches a process.
enum Arrival {
    Datagram {
        from: PlaceIndex,
        bytes: Bytes,
    },
    Frame {
        from: PlaceIndex,
        link: u64,
        bytes: Bytes,
    },
    Handshake {
        from: PlaceIndex,
        link: u64,
        leg: Leg,
    },
    Hello {
        from: PlaceIndex,
        link: u64,
        incarnation: u64,
    },
    Unlinked {
        peer: PlaceIndex,
        link: u64,
    },
}

enum Happening {
    Arrival {
        to: PlaceIndex,
        arrival: Arrival,
    },
    /// A process is blocked from here on.
    Block(PlaceIndex),
    Unblock(PlaceIndex),
    /// Links over which nothing came for long enough are closed.
    IdleLinks(PlaceIndex),
}

impl<D> Node<D> {
    /// Whether it is blocked in this way.
    fn is(&self, slowness: Slowness) -> bool {
        let slow = self.slow.filter(|_| self.blocked.is_some());
        slow.is_some_and(|slow| slow.slowness == slowness)
    }
}

/// Which incarnation of each node is alive in each node's view.
struct Views {
    /// By observer and observed; zero is not alive.
    incarnations: Vec<Vec<u64>>,
    /// The current incarnation of each node; zero is none.
    present: Vec<u64>,
    /// How many entries of `incarnations` are wrong about each node.
    wrong_about: Vec<usize>,
    /// How many of them are wrong together.
    wrong: usize,
}

impl Views {
    fn new(size: usize) -> Self {
        Views {
            incarnations: vec![vec![0; size]; size],
            present: vec![0; size],
            wrong_about: vec![0; size],
            wrong: 0,
        }
    }

    /// Whether an observer that runs is wrong about another node.
    fn is_wrong(&self, observer: PlaceIndex, who: PlaceIndex) -> bool {
        observer != who
            && self.present[observer] != 0
            && self.incarnations[observer][who] != self.present[who]
    }

    fn see(&mut self, observer: PlaceIndex, who: PlaceIndex, incarnation: u64) {
        self.count_out(observer, who);
        self.incarnations[observer][who] = incarnation;
        self.count_in(observer, who);
    }

    fn live(&mut self, who: PlaceIndex, incarnation: u64) {
        let others = (0..self.present.len()).filter(|other| *other != who);
        for other in others.clone() {
            self.count_out(other, who);
            self.count_out(who, other);
        }
        self.present[who] = incarnation;
        for other in others {
            self.count_in(other, who);
            self.count_in(who, other);
        }
    }

    fn count_out(&mut self, observer: PlaceIndex, who: PlaceIndex) {
        let wrong = usize::from(self.is_wrong(observer, who));
        self.wrong_about[who] -= wrong;
        self.wrong -= wrong;
    }

    fn count_in(&mut self, observer: PlaceIndex, who: PlaceIndex) {
        let wrong = usize::from(self.is_wrong(observer, who));
        self.wrong_about[who] += wrong;
        self.wrong += wrong;
    }
}

impl<D: Detector> Swarm<D> {
    /// A mesh in which all know all, and which has come to rest.
    #[must_use]
    pub(crate) fn at_rest(size: usize, seed: u64) -> Self {
        let now = Time::from_millis(1_000);
        let mut swarm = Swarm {
            schedule: Schedule::starting_at(now),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            nodes: Vec::new(),
            links: Links::new(size),
            loss_percent: 0,
            parts: vec![0; size],
            views: Views::new(size),
            alarms: Vec::new(),
            renewals: 0,
            bytes_sent: 0,
            spreading: BTreeMap::new(),
            spread: Vec::new(),
        };
        for place in 0..size {
            let seed = seed.wrapping_mul(1_000_003) ^ place as u64;
            let detector = D::new(place, 1, size, seed, now);
            swarm.views.live(place, detector.incarnation());
            swarm.nodes.push(Node {
                detector: Some(detector),
                mailbox: VecDeque::new(),
                outbox: VecDeque::new(),
                slow: None,
                blocked: None,
            });
        }
        swarm.introduce();
        swarm.run(SETTLING);
        assert_eq!(swarm.views.wrong, 0, "nothing is broken");
        swarm
    }

    /// All nodes come to know each other through the first one, or at once if that cannot be, and have links to each other.
    fn introduce(&mut self) {
        for place in 0..self.nodes.len() {
            self.drain(place);
        }
        if D::LINKED {
            for place in 1..self.nodes.len() {
                self.link(0, place);
                // Not all at once: that would also put their timers in step.
                self.run(Duration::from_millis(7));
            }
        } else {
            self.link_all();
        }
        let known = self.run_until(JOINING, |swarm| swarm.views.wrong == 0);
        known.expect("nothing keeps them from knowing each other");
        if D::LINKED {
            self.link_all();
        }
    }

    fn link_all(&mut self) {
        for a in 0..self.nodes.len() {
            for b in a + 1..self.nodes.len() {
                self.link(a, b);
            }
        }
    }

    /// Ends a process; its peers see their links stand until they close for want of traffic.
    pub(crate) fn crash(&mut self, place: PlaceIndex) {
        let node = &mut self.nodes[place];
        node.detector = None;
        node.mailbox.clear();
        self.schedule.set_timeout(place, None);
        self.views.live(place, 0);
        self.schedule
            .put_after(LINK_IDLE, Happening::IdleLinks(place));
    }

    /// Ends a process and restarts it at once with the same key, in its next incarnation and knowing only its seed.
    pub(crate) fn restart(&mut self, place: PlaceIndex, seed: PlaceIndex) {
        let incarnation = self.views.present[place] + 1;
        self.crash(place);
        self.hang_up(place);
        let size = self.nodes.len();
        for other in 0..size {
            self.views.see(place, other, 0);
        }
        let random = self.rng.random();
        self.nodes[place].detector = Some(D::new(place, incarnation, size, random, self.now()));
        self.views.live(place, incarnation);
        self.drain(place);
        self.meet(place, seed);
    }

    /// Splits the network, or heals it: nothing goes from one part to another.
    pub(crate) fn split(&mut self, part_of: impl Fn(PlaceIndex) -> u32) {
        for (place, part) in self.parts.iter_mut().enumerate() {
            *part = part_of(place);
        }
        for place in 0..self.nodes.len() {
            self.schedule
                .put_after(LINK_IDLE, Happening::IdleLinks(place));
        }
    }

    /// Loses so many of a hundred packets from here on.
    pub(crate) fn set_loss(&mut self, percent: u32) {
        self.loss_percent = percent;
    }

    /// Blocks a process again and again, for so long each time.
    pub(crate) fn slow_down(
        &mut self,
        place: PlaceIndex,
        slowness: Slowness,
        anomaly: Duration,
        until: Time,
    ) {
        let slow = Slow {
            slowness,
            anomaly,
            until,
        };
        self.nodes[place].slow = Some(slow);
        self.schedule
            .put_after(Duration::ZERO, Happening::Block(place));
    }

    /// The time of the simulation.
    #[must_use]
    pub(crate) fn now(&self) -> Time {
        self.schedule.now()
    }

    /// Whether each node that runs knows exactly the others that run, in the incarnations they have.
    #[must_use]
    pub(crate) fn all_know_all(&self) -> bool {
        self.views.wrong == 0
    }

    /// How many observers have a wrong view of this node.
    #[must_use]
    pub(crate) fn wrong_about(&self, who: PlaceIndex) -> usize {
        self.views.wrong_about[who]
    }

    /// Takes up or drops a role at this place, and watches who hears of it.
    pub(crate) fn change_role(&mut self, place: PlaceIndex) {
        let now = self.now();
        let detector = self.nodes[place].detector.as_mut().expect("it runs");
        let version = detector.change_role(now);
        let change = Spreading {
            since: now,
            version,
            heard_by: BTreeSet::new(),
        };
        self.spreading.insert(place, change);
        self.drain(place);
    }

    /// The most peers that any running node keeps state for.
    #[must_use]
    pub(crate) fn remembered_most(&self) -> usize {
        let running = self.nodes.iter().filter_map(|node| node.detector.as_ref());
        running.map(Detector::remembered).max().unwrap_or(0)
    }

    /// Runs for this long.
    pub(crate) fn run(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    /// Runs until it holds, and says how long that took; `None` if it does not within `time`.
    pub(crate) fn run_until(
        &mut self,
        time: Duration,
        holds: impl Fn(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now();
        while !holds(self) {
            match self.schedule.take_until(start + time)? {
                Due::Event(happening) => self.happen(happening),
                Due::Timeout(place) => self.hear(place, Heard::Timeout),
            }
        }
        Some(self.now().since(start))
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Arrival { to, arrival } => {
                let node = &mut self.nodes[to];
                if node.detector.is_none() {
                    return;
                }
                if node.blocked.is_some() {
                    node.mailbox.push_back(arrival);
                } else {
                    self.arrive(to, arrival);
                }
            }
            Happening::Block(place) => self.block(place),
            Happening::Unblock(place) => self.unblock(place),
            Happening::IdleLinks(place) => self.close_idle_links(place),
        }
    }

    fn block(&mut self, place: PlaceIndex) {
        let now = self.now();
        let node = &mut self.nodes[place];
        let Some(slow) = node.slow.filter(|slow| now < slow.until) else {
            return;
        };
        node.blocked = Some(now);
        self.drain(place);
        self.schedule
            .put_after(slow.anomaly, Happening::Unblock(place));
        self.schedule
            .put_after(LINK_IDLE, Happening::IdleLinks(place));
    }

    /// Sends and handles what waited, and then runs whatever is due.
    fn unblock(&mut self, place: PlaceIndex) {
        self.nodes[place].blocked = None;
        if D::TIMERS_FIRST {
            self.hear(place, Heard::Timeout);
        }
        while let Some(act) = self.nodes[place].outbox.pop_front() {
            self.carry_out(place, act);
        }
        while let Some(arrival) = self.nodes[place].mailbox.pop_front() {
            self.arrive(place, arrival);
        }
        self.drain(place);
        self.schedule.put_after(INTERVAL, Happening::Block(place));
    }

    /// Gives something to a process, and carries out what follows.
    fn hear(&mut self, place: PlaceIndex, heard: Heard) {
        let now = self.now();
        if let Some(detector) = self.nodes[place].detector.as_mut() {
            detector.handle(now, heard);
            self.drain(place);
        }
    }

    fn drain(&mut self, place: PlaceIndex) {
        while let Some(detector) = self.nodes[place].detector.as_mut()
            && let Some(act) = detector.poll()
        {
            self.carry_out(place, act);
        }
        let node = &self.nodes[place];
        let wanted = node.detector.as_ref().and_then(Detector::deadline);
        let stopped = node.is(Slowness::Stopped);
        let wanted = wanted.filter(|_| !stopped).map(|at| at.max(self.now()));
        self.schedule.set_timeout(place, wanted);
    }

    fn carry_out(&mut self, from: PlaceIndex, act: Act) {
        let sends = matches!(
            act,
            Act::Datagram { .. } | Act::Frame { .. } | Act::Dial { .. }
        );
        if sends && self.nodes[from].is(Slowness::Deaf) {
            self.nodes[from].outbox.push_back(act);
            return;
        }
        match act {
            Act::Datagram { to, bytes } => self.send_datagram(from, to, bytes),
            Act::Frame { to, bytes } => self.send_frame(from, to, bytes),
            Act::Dial { to } => self.dial(from, to),
            Act::Alive { who, incarnation } => self.views.see(from, who, incarnation),
            Act::Down { who } => {
                if self.nodes[who].detector.is_some() {
                    self.alarms.push((from, who));
                }
                self.views.see(from, who, 0);
            }
            Act::Renewed { incarnation } => {
                self.renewals += 1;
                self.views.live(from, incarnation);
                self.greet_again(from, incarnation);
            }
            Act::Role { who, version } => {
                if let Some(change) = self.spreading.get_mut(&who)
                    && version >= change.version
                {
                    change.heard_by.insert(from);
                    if change.heard_by.len() == self.nodes.len() - 1 {
                        self.spread.push(self.schedule.now().since(change.since));
                        self.spreading.remove(&who);
                    }
                }
            }
        }
    }
}

/// How long a slow node runs between two anomalies (Lifeguard, section V-A).
const INTERVAL: Duration = Duration::from_millis(64);
/// How long a link stands over which nothing comes.
const LINK_IDLE: Duration = Duration::from_secs(5);
/// Within this time all know all, or something is wrong.
const JOINING: Duration = Duration::from_secs(120);
/// The rumours from the forming of the mesh die out within this time.
const SETTLING: Duration = Duration::from_secs(45);
