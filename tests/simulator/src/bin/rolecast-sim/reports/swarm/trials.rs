//! What is measured in a [`Swarm`].

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::detector::{Detector, PlaceIndex};
use super::{Slowness, Swarm};

/// How long it takes until all others know of a crash, of each crash.
///
/// In each of `meshes` meshes, `crashes` nodes crash one after the other.
#[must_use]
pub(crate) fn crash_times<D: Detector>(size: usize, meshes: u64, crashes: usize) -> Vec<Duration> {
    let mut times = Vec::new();
    for seed in 0..meshes {
        let mut swarm = Swarm::<D>::at_rest(size, seed);
        for place in 1..=crashes {
            // At any point of the period of a probe.
            let pause = swarm.rng.random_range(20_000..25_000);
            swarm.run(Duration::from_millis(pause));
            swarm.crash(place);
            let known = swarm.run_until(PATIENCE, |swarm| swarm.wrong_about(place) == 0);
            times.push(known.unwrap_or(PATIENCE));
        }
    }
    times.sort_unstable();
    times
}

/// One cell of Lifeguard's grid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid {
    /// How many nodes there are.
    pub(crate) size: usize,
    /// How many of them are slow, all at once.
    pub(crate) slow: usize,
    /// In which way.
    pub(crate) slowness: Slowness,
    /// How long they are blocked each time.
    pub(crate) anomaly: Duration,
    /// For how long it goes on.
    pub(crate) time: Duration,
    /// What else the run follows from.
    pub(crate) seed: u64,
}

/// Counts of false alarms, by the kind of node that was declared down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Alarms {
    /// A node that is not slow, anywhere.
    pub(crate) healthy: u64,
    /// A node that is not slow, at one that is not either.
    pub(crate) among_healthy: u64,
    /// A slow node, anywhere: it was blocked, and is back.
    pub(crate) slow: u64,
}

impl std::ops::AddAssign for Alarms {
    fn add_assign(&mut self, other: Alarms) {
        self.healthy += other.healthy;
        self.among_healthy += other.among_healthy;
        self.slow += other.slow;
    }
}

/// The false alarms while some nodes are slow, and for a while after.
#[must_use]
pub(crate) fn false_alarms<D: Detector>(grid: Grid) -> Alarms {
    let mut swarm = Swarm::<D>::at_rest(grid.size, grid.seed);
    swarm.alarms.clear();
    let until = swarm.now() + grid.time;
    // Not the first ones, through which the mesh came to know itself.
    let is_slow = |place: PlaceIndex| place >= grid.size - grid.slow;
    for place in (0..grid.size).filter(|place| is_slow(*place)) {
        swarm.slow_down(place, grid.slowness, grid.anomaly, until);
    }
    swarm.run(grid.time + grid.anomaly + AFTERMATH);
    let mut alarms = Alarms::default();
    for (observer, who) in &swarm.alarms {
        if is_slow(*who) {
            alarms.slow += 1;
        } else {
            alarms.healthy += 1;
            alarms.among_healthy += u64::from(!is_slow(*observer));
        }
    }
    alarms
}

/// How role changes spread.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spread {
    /// How long each took until all knew of it, in order; those that were missed are left out.
    pub(crate) times: Vec<Duration>,
    /// How many changes some node had not heard of after a minute.
    pub(crate) missed: u64,
}

impl std::ops::AddAssign for Spread {
    fn add_assign(&mut self, other: Spread) {
        self.times.extend(other.times);
        self.times.sort_unstable();
        self.missed += other.missed;
    }
}

/// A mesh in which random nodes change their roles.
pub(crate) struct RoleChanges<D> {
    swarm: Swarm<D>,
    at_once: usize,
}

impl<D: Detector> RoleChanges<D> {
    /// A mesh that loses `loss_percent` percent of its packets. At most `at_once` changes spread at a time, and on average as many are made in a second.
    #[must_use]
    pub(crate) fn new(size: usize, loss_percent: u32, at_once: usize) -> Self {
        let mut swarm = Swarm::<D>::at_rest(size, 1);
        swarm.set_loss(loss_percent);
        swarm.run(AFTERMATH);
        RoleChanges { swarm, at_once }
    }

    /// How long it takes until all know of a role change, of the next `trials` changes.
    pub(crate) fn measure(&mut self, trials: u64) -> Spread {
        let mut missed = 0;
        for _ in 0..trials {
            missed += self.wait(self.at_once - 1);
            let swarm = &mut self.swarm;
            let pause = swarm.rng.random_range(0..2_000_000 / self.at_once as u64);
            swarm.run(Duration::from_micros(pause));
            let quiet: Vec<PlaceIndex> = (0..swarm.nodes.len())
                .filter(|place| !swarm.spreading.contains_key(place))
                .collect();
            let place = quiet[swarm.rng.random_range(0..quiet.len())];
            swarm.change_role(place);
        }
        missed += self.wait(0);
        let mut times = std::mem::take(&mut self.swarm.spread);
        times.sort_unstable();
        Spread { times, missed }
    }

    /// Waits until at most `few` changes are still spreading, and returns how many some node has missed.
    fn wait(&mut self, few: usize) -> u64 {
        let swarm = &mut self.swarm;
        let heard = swarm.run_until(PATIENCE / 2, |swarm| swarm.spreading.len() <= few);
        if heard.is_some() {
            return 0;
        }
        // None was made since.
        std::mem::take(&mut swarm.spreading).len() as u64
    }
}

/// How many bytes each node gives to the network in a second while nothing happens.
#[must_use]
pub(crate) fn idle_bytes<D: Detector>(size: usize) -> f64 {
    let mut swarm = Swarm::<D>::at_rest(size, 1);
    // The news of the start are told by then.
    swarm.run(PATIENCE);
    let before = swarm.bytes_sent;
    let time = Duration::from_secs(60);
    swarm.run(time);
    (swarm.bytes_sent - before) as f64 / size as f64 / time.as_secs_f64()
}

/// How a split healed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Healing {
    /// How long it took until all knew all; `None` if they did not within ten minutes.
    pub(crate) time: Option<Duration>,
    /// How many nodes had to go on in another incarnation.
    pub(crate) renewed: u64,
}

/// How a split heals that lasted long enough for both sides to give up the other one: the first `smaller` nodes are apart.
#[must_use]
pub(crate) fn healing<D: Detector>(
    size: usize,
    smaller: usize,
    lasted: Duration,
    seed: u64,
) -> Healing {
    let mut swarm = Swarm::<D>::at_rest(size, seed);
    swarm.split(|place| u32::from(place < smaller));
    swarm.run(lasted);
    swarm.renewals = 0;
    swarm.split(|_| 0);
    let time = swarm.run_until(PATIENCE * 5, Swarm::all_know_all);
    swarm.run(AFTERMATH);
    Healing {
        time: time.filter(|_| swarm.all_know_all()),
        renewed: swarm.renewals,
    }
}

/// How a mesh fared in which many restarted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Restarts {
    /// How long it took after the last one until all knew all; `None` if they did not within two minutes.
    pub(crate) time: Option<Duration>,
    /// How often a node that ran was declared down by another one.
    pub(crate) alarms: u64,
    /// How many had to go on in another incarnation than the one that they started in.
    pub(crate) renewed: u64,
    /// Of how many others a node remembers something half a minute later, at most.
    pub(crate) remembered: usize,
}

/// How a mesh fares in which so many nodes, drawn at random, restart one after the other within this time; each is back at once, with the same key.
#[must_use]
pub(crate) fn restarts<D: Detector>(
    size: usize,
    count: usize,
    within: Duration,
    seed: u64,
) -> Restarts {
    let mut swarm = Swarm::<D>::at_rest(size, seed);
    swarm.alarms.clear();
    swarm.renewals = 0;
    let mut places: Vec<PlaceIndex> = (1..size).collect();
    places.shuffle(&mut swarm.rng);
    let pause = within / u32::try_from(count).expect("they are few");
    for place in places.into_iter().take(count) {
        swarm.run(pause);
        swarm.restart(place, 0);
    }
    let time = swarm.run_until(PATIENCE, Swarm::all_know_all);
    swarm.run(AFTERMATH);
    Restarts {
        time: time.filter(|_| swarm.all_know_all()),
        alarms: swarm.alarms.len() as u64,
        renewed: swarm.renewals,
        remembered: swarm.remembered_most(),
    }
}

/// What is not known by then is not going to be known soon.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long it is watched after what was done.
const AFTERMATH: Duration = Duration::from_secs(30);
