//! Seats on a network that loses, doubles, delays and repeats what they send, is cut in every shape, and kills their processes.

mod chain;

use std::collections::BTreeMap;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{Schedule, Time};
use rolecast_quorum::{Directory, DirectoryId, DurableState, Envelope, Seat};

use self::chain::{Chain, Link};
use super::pure::{PureWorld, Summary};

/// Steps with faults in each run.
pub const STEPS: u64 = 4_000;
/// Steps between two ticks of a seat.
const TICK_STEPS: u64 = 25;
/// Steps between two commands, on average.
const COMMAND_STEPS: u64 = 12;
/// A voter that is bound to a bootstrap without the seats that have just returned abandons it after this many steps.
const BOOTSTRAP_STEPS: u64 = 100 * TICK_STEPS;
/// Steps without faults at the end.
const HEALED_STEPS: u64 = 3_000;
/// The wall clock outruns the ceilings in the directories, so that a later process has a larger number.
const NUMBERS_PER_STEP: u64 = 100_000;
/// The network keeps this many messages that it may deliver again much later.
const OLD_MAX: usize = 400;

/// What may go wrong, each with one chance in so many.
#[derive(Clone, Copy, Debug)]
pub struct Faults {
    pub lost: u32,
    pub doubled: u32,
    pub repeated: u32,
    pub crashes: Crashes,
}

/// Which processes may die; each comes back with only its state directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crashes {
    None,
    /// One at a time, so that a group goes on in others.
    Single,
    Any,
}

impl Faults {
    pub const ALL: Faults = Faults {
        lost: 20,
        doubled: 10,
        repeated: 20,
        crashes: Crashes::Any,
    };
}

type Sent = (usize, Envelope<Chain>);

pub struct World {
    faults: Option<Faults>,
    rng: ChaCha8Rng,
    now: u64,
    seats: Vec<Option<Seat<Chain>>>,
    directories: Vec<Directory>,
    /// A step counts as a millisecond.
    in_flight: Schedule<Sent>,
    old: Vec<Sent>,
    cut: Vec<Vec<bool>>,
    commands: u64,
    /// Whether a voter is often cut off when it is the first to commit an entry.
    aims: bool,
    /// The hash that the first voter to come there had at each index.
    agreed: BTreeMap<(u64, u64), u64>,
    generation: u64,
    pub generations: u64,
    pub committed: u64,
    pub groups: u64,
}

impl World {
    /// The world of the scenario `voters` for a seed.
    pub(super) fn draw(seed: u64) -> Self {
        let crashes = [Crashes::Single, Crashes::None, Crashes::Any][(seed % 3) as usize];
        let mut world = World::new(
            [3, 5][(seed % 2) as usize],
            seed,
            Faults {
                crashes,
                ..Faults::ALL
            },
        );
        world.aims = seed % 5 < 3;
        world
    }

    pub fn new(seats: usize, seed: u64, faults: Faults) -> Self {
        let empty_directory = |index| Directory {
            id: DirectoryId::from_random(index as u64),
            stored: DurableState::default(),
        };
        let mut world = World {
            faults: Some(faults),
            rng: ChaCha8Rng::seed_from_u64(seed),
            now: 1,
            seats: (0..seats).map(|_| None).collect(),
            directories: (0..seats).map(empty_directory).collect(),
            in_flight: Schedule::default(),
            old: Vec::new(),
            cut: vec![vec![false; seats]; seats],
            commands: 0,
            aims: false,
            agreed: BTreeMap::new(),
            generation: 0,
            generations: 0,
            committed: 0,
            groups: 0,
        };
        (0..seats).for_each(|index| world.start(index));
        world
    }

    /// Runs the faults for so many steps, heals everything, and sees that the group goes on.
    pub fn run(&mut self, steps: u64) -> Result<(), String> {
        for _ in 0..steps {
            self.step()?;
        }
        self.faults = None;
        self.cut.iter_mut().for_each(|row| row.fill(false));
        for index in 0..self.seats.len() {
            if self.seats[index].is_none() {
                self.start(index);
            }
        }
        let given_up_at = self.now + BOOTSTRAP_STEPS;
        while self.now < given_up_at && !self.seats.iter().flatten().any(Seat::has_quorum) {
            self.step()?;
        }
        let before = self.committed;
        for _ in 0..HEALED_STEPS {
            self.step()?;
        }
        self.check_progress(self.committed - before)
    }

    /// Most of what was proposed since everything healed is committed, and every voter has it but for what is in flight.
    fn check_progress(&self, committed: u64) -> Result<(), String> {
        if committed < HEALED_STEPS / COMMAND_STEPS / 2 {
            return Err(format!("stuck: only {committed} commands were committed"));
        }
        let newest = self.agreed.range((self.generation, 0)..).count() as u64;
        for (index, seat) in self.seats.iter().enumerate() {
            let replica = seat.as_ref().and_then(Seat::replica);
            let count = replica.map_or(0, |replica| replica.state().count);
            if count + 30 < newest {
                let groups = self.seats.iter().flatten().map(Seat::group);
                let groups: Vec<_> = groups.collect();
                return Err(format!(
                    "seat {index} has {count} commands of {newest}: {groups:?}"
                ));
            }
        }
        Ok(())
    }

    fn start(&mut self, index: usize) {
        let seats = self.seats.len() as u8;
        let number = self.now * NUMBERS_PER_STEP;
        let mut seat = Seat::new(index as u8 + 1, seats, number, self.rng.random());
        seat.use_directory(self.directories[index].clone());
        self.seats[index] = Some(seat);
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        let now = Time::from_millis(self.now);
        while let Some((to, envelope)) = self.in_flight.take_event_until(now) {
            if let Some(seat) = &mut self.seats[to] {
                seat.handle(envelope);
                self.carry(to)?;
            }
        }
        if let Some(faults) = self.faults {
            self.break_something(faults);
        }
        if self.one_in(COMMAND_STEPS as u32) {
            self.propose()?;
        }
        if self.now.is_multiple_of(TICK_STEPS) {
            for index in 0..self.seats.len() {
                if let Some(seat) = &mut self.seats[index] {
                    seat.tick();
                    self.carry(index)?;
                }
            }
        }
        Ok(())
    }

    /// A client asks a random voter for the leader, and hands its command to that one.
    fn propose(&mut self) -> Result<(), String> {
        let index = self.below(self.seats.len());
        let leader = self.seats[index].as_ref().and_then(Seat::leader);
        let index = leader.map_or(index, |seat| usize::from(seat) - 1);
        self.commands += 1;
        if let Some(seat) = &mut self.seats[index] {
            seat.append([self.commands]);
            self.carry(index)?;
        }
        Ok(())
    }

    fn break_something(&mut self, faults: Faults) {
        if self.one_in(if self.aims { 1_000 } else { 300 }) {
            self.repartition();
        }
        if self.one_in(faults.repeated) && !self.old.is_empty() {
            let index = self.below(self.old.len());
            let envelope = self.old[index].clone();
            self.send(1, envelope);
        }
        if faults.crashes != Crashes::None && self.one_in(200) {
            let dead = self.seats.iter().position(Option::is_none);
            let index = match dead {
                Some(dead) if faults.crashes == Crashes::Single => dead,
                _ => self.below(self.seats.len()),
            };
            match self.seats[index] {
                Some(_) => self.seats[index] = None,
                None => self.start(index),
            }
        }
    }

    /// Draws a random partition.
    fn repartition(&mut self) {
        let count = self.seats.len();
        let shape = self.below(7);
        let one = self.below(count);
        let sides: u32 = self.rng.random();
        for from in 0..count {
            for to in 0..count {
                let around = |index: usize| (index + one) % count;
                self.cut[from][to] = match shape {
                    0 => false,
                    1 => from == one || to == one,
                    // In both directions, and in one.
                    2 if to < from => self.cut[to][from],
                    2 | 3 => self.one_in(3),
                    // One voter reaches the others, which do not reach each other.
                    4 => from != one && to != one,
                    5 => around(from).abs_diff(around(to)) > 1,
                    _ => (sides >> from ^ sides >> to) & 1 == 1,
                };
            }
        }
    }

    /// Writes what a seat stores, checks what it has committed, and sends what it says.
    fn carry(&mut self, index: usize) -> Result<(), String> {
        let Some(seat) = &mut self.seats[index] else {
            return Ok(());
        };
        if let Some(durable) = seat.poll_store() {
            self.directories[index].stored = durable;
            seat.handle_stored();
        }
        let links = seat.take_effects();
        let envelopes = seat.take_envelopes();
        let group = seat.group().map_or(0, |(group, _)| group.step);
        self.groups = self.groups.max(group + 1);
        let committed = self.committed;
        for link in links {
            self.check(index, link)?;
        }
        // The former leader returns with the entries that it could not commit.
        if self.aims && self.faults.is_some() && self.committed > committed && self.one_in(4) {
            for (from, row) in self.cut.iter_mut().enumerate() {
                for (to, cut) in row.iter_mut().enumerate() {
                    *cut = from == index || to == index;
                }
            }
        }
        for (to, envelope) in envelopes {
            self.post(index, usize::from(to) - 1, envelope);
        }
        Ok(())
    }

    fn check(&mut self, index: usize, link: Link) -> Result<(), String> {
        let Link {
            generation, hash, ..
        } = link;
        let is_first = !self.agreed.contains_key(&(generation, link.index));
        if generation > self.generation {
            self.generation = generation;
            self.generations += 1;
        } else if generation < self.generation && is_first {
            return Err(format!(
                "two groups: seat {index} decides {link:?} after generation {} has begun",
                self.generation
            ));
        }
        self.committed += u64::from(is_first);
        let agreed = *self.agreed.entry((generation, link.index)).or_insert(hash);
        if agreed == hash {
            Ok(())
        } else {
            Err(format!(
                "fork: seat {index} has {link:?}, another one {agreed}"
            ))
        }
    }

    fn post(&mut self, from: usize, to: usize, envelope: Envelope<Chain>) {
        if to >= self.seats.len() || self.cut[from][to] {
            return;
        }
        if let Some(faults) = self.faults {
            if self.one_in(faults.lost) {
                return;
            }
            if self.one_in(faults.doubled) {
                let delay = 1 + self.below(200) as u64;
                self.send(delay, (to, envelope.clone()));
            }
            if faults.repeated > 0 && self.one_in(4) {
                if self.old.len() < OLD_MAX {
                    self.old.push((to, envelope.clone()));
                } else {
                    let index = self.below(OLD_MAX);
                    self.old[index] = (to, envelope.clone());
                }
            }
        }
        let delay = 1 + self.below(15) as u64;
        self.send(delay, (to, envelope));
    }

    fn send(&mut self, delay: u64, envelope: Sent) {
        self.in_flight
            .put(Time::from_millis(self.now + delay), envelope);
    }

    fn below(&mut self, count: usize) -> usize {
        self.rng.random_range(0..count)
    }

    fn one_in(&mut self, count: u32) -> bool {
        count > 0 && self.rng.random_range(0..count) == 0
    }
}

impl PureWorld for World {
    fn play(&mut self) -> Result<(), String> {
        self.run(STEPS)
    }

    fn summary(&mut self) -> Summary {
        Summary {
            nodes: self.seats.len(),
            virtual_us: self.now * 1_000,
            next_random: self.rng.random(),
        }
    }
}
