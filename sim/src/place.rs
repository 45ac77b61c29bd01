//! Places at which processes follow each other, each with a key, an epoch and an address, and the mesh of all places.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast::NodeId;
use rolecast::simulation::{Environment, NodeKey, Socket as NodeSocket, Witness};
use rolecast_membership::{Epoch, RoleName, Time};

use super::network::{Network, Socket};
use super::process::Process;
use super::program::{self, Program};
use crate::check::{Name, ProcessId};
use crate::clock::Clock;
use crate::random::{Purpose, Stream};
use crate::scenario::plan::Slot;
use crate::scenario::workload::RoleIndex;
use crate::world::process::address;

/// A place where processes follow each other.
#[derive(Debug, Default)]
pub(crate) struct NodePlace {
    /// How many processes started here.
    incarnations: u16,
    /// How many keys were used here.
    keys: u16,
    /// How many addresses were used here.
    addresses: u16,
    /// The last epoch that was used with the current key.
    last_epoch: Epoch,
    /// By how much the wall clock is ahead.
    wall_us: i64,
    /// By how much its date is wrong on top of that. Epochs do not follow it.
    date_error_ms: i64,
    /// How the clock runs by which deadlines are kept.
    clock: Clock,
}

/// A process that is about to start.
#[derive(Clone, Debug)]
pub(crate) struct Start {
    pub(crate) name: Name,
    pub(crate) addr: SocketAddr,
    pub(crate) process: Process,
    pub(crate) clock: Clock,
    /// Whether its epoch is later than the wall clock would give.
    pub(crate) past_clock: bool,
    key: NodeKey,
    epoch: Epoch,
    seed: [u8; 32],
}

impl NodePlace {
    /// The next process has another key.
    pub(crate) fn change_key(&mut self) {
        self.keys += 1;
        self.last_epoch = Epoch::default();
    }

    /// The next process has another address.
    pub(crate) fn change_address(&mut self) {
        self.addresses += 1;
    }

    /// The wall clock jumps in either direction, the monotonic clock only ahead. Returns whether the monotonic clock jumped.
    pub(crate) fn jump(&mut self, now: Time, by_us: i64) -> bool {
        self.wall_us = self.wall_us.saturating_add(by_us);
        let ahead_us = u64::try_from(by_us).ok();
        if let Some(us) = ahead_us {
            self.clock.jump(now, Duration::from_micros(us));
        }
        ahead_us.is_some()
    }

    /// Sets the date wrong by so much, or right again.
    pub(crate) fn set_date_error(&mut self, error_ms: i64) {
        self.date_error_ms = error_ms;
    }

    /// What the wall clock shows, in milliseconds since 1970.
    pub(crate) fn wall_ms(&self, now: Time) -> u64 {
        WALL_START_MS.saturating_add_signed(self.shown_ms(now) + self.date_error_ms)
    }

    /// The milliseconds since the start of the run, with the clock's jumps.
    fn shown_ms(&self, now: Time) -> i64 {
        let now_us = i64::try_from(now.as_micros()).unwrap_or(i64::MAX);
        now_us.saturating_add(self.wall_us) / 1_000
    }

    /// The clock runs faster by `ppm` microseconds a second.
    pub(crate) fn hasten(&mut self, now: Time, ppm: i32) {
        self.clock.hasten(now, ppm);
    }

    /// The clock by which deadlines are kept.
    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    /// Whether no process ever started here.
    pub(crate) fn is_fresh(&self) -> bool {
        self.incarnations == 0
    }

    /// Records that a process of this place used this epoch.
    pub(crate) fn note_epoch(&mut self, epoch: Epoch) {
        self.last_epoch = self.last_epoch.max(epoch);
    }

    /// The next process at this place, by what a wall clock and a state directory would say.
    pub(crate) fn next(&mut self, seed: u64, slot: Slot, network: &Network) -> Start {
        let name = Name {
            slot,
            incarnation: self.incarnations,
        };
        self.incarnations += 1;
        let shown_ms = self.shown_ms(network.now());
        let clock = Epoch(EPOCH_START.saturating_add_signed(shown_ms));
        let past_clock = clock <= self.last_epoch;
        self.last_epoch = clock.max(Epoch(self.last_epoch.0 + 1));
        let process = Process::starting_at(self.wall_ms(network.now()));
        if self.clock != Clock::default() {
            process.set_clock(self.clock, network.started().into_std());
        }
        let key_place = u64::from(slot) << 16 | u64::from(self.keys);
        let node_place = u64::from(slot) << 16 | u64::from(name.incarnation);
        Start {
            name,
            addr: address(slot, self.addresses),
            process,
            clock: self.clock,
            past_clock,
            key: NodeKey::from_seed(&bytes(seed, Purpose::Key, key_place)),
            epoch: self.last_epoch,
            seed: bytes(seed, Purpose::Engine, node_place),
        }
    }
}

impl Start {
    /// What its node takes from outside.
    pub(crate) fn environment(
        &self,
        network: &Network,
        witness: Option<Box<dyn Witness>>,
    ) -> Environment {
        Environment {
            socket: NodeSocket::Abstract {
                socket: Arc::new(Socket::open(network, self.addr)),
                runtime: Arc::new(self.process.clone()),
            },
            key: self.key.clone(),
            epoch: self.epoch,
            seed: self.seed,
            clock: Some(Arc::new(self.process.clone())),
            witness,
            #[cfg(feature = "qlog")]
            qlog: None,
            #[cfg(feature = "canaries")]
            canary: None,
        }
    }
}

/// Bytes that follow from a seed.
pub(crate) fn bytes(seed: u64, purpose: Purpose, place: u64) -> [u8; 32] {
    let mut stream = Stream::new(seed, purpose, place);
    let mut bytes = [0u8; 32];
    for chunk in bytes.chunks_exact_mut(8) {
        chunk.copy_from_slice(&stream.between(0, u64::MAX).to_be_bytes());
    }
    bytes
}

/// The epoch that a node's wall clock gives at the start of a run.
const EPOCH_START: u64 = 10_000_000;
/// What a correct wall clock shows at the start of a run, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_800_000_000_000;

/// The process at each place; cheap to clone.
#[derive(Clone)]
pub(crate) struct Mesh {
    pub(crate) roles: Arc<[RoleName]>,
    pub(crate) seats: Arc<Mutex<Vec<Seat>>>,
}

/// A place and its current process.
#[derive(Default)]
pub(crate) struct Seat {
    pub(crate) place: NodePlace,
    pub(crate) current: Option<Running>,
}

/// A process that runs.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) program: Program,
    pub(crate) addr: SocketAddr,
}

impl Mesh {
    pub(crate) fn seats(&self) -> MutexGuard<'_, Vec<Seat>> {
        self.seats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn current(&self, slot: Slot) -> Option<Running> {
        self.seats().get(usize::from(slot))?.current.clone()
    }

    /// The programs at these places.
    pub(crate) fn programs(&self, wanted: impl Fn(Slot) -> bool) -> Vec<Program> {
        let seats = self.seats();
        let places = (0..).zip(seats.iter()).filter(|(slot, _)| wanted(*slot));
        places
            .filter_map(|(_, seat)| Some(seat.current.as_ref()?.program.clone()))
            .collect()
    }

    /// Ends what is left of a process, if it is still there.
    pub(crate) fn remove(&self, slot: Slot, id: ProcessId, network: &Network) {
        let mut seats = self.seats();
        let seat = &mut seats[usize::from(slot)];
        if let Some(running) = seat.current.take_if(|current| current.program.id() == id) {
            seat.place.note_epoch(running.program.node().epoch());
            drop(seats);
            network.close(running.addr);
            running.program.process().kill();
        }
    }
}

impl program::World for Mesh {
    fn role(&self, index: RoleIndex) -> RoleName {
        self.roles[usize::from(index)].clone()
    }

    fn node_at(&self, slot: Slot) -> Option<NodeId> {
        Some(self.current(slot)?.program.node().id())
    }
}
