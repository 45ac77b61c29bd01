//! Places at which processes follow each other, each with a key, an epoch and an address.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rolecast::simulation::{Environment, NodeKey, Witness};
use rolecast_membership::{Epoch, Time};

use crate::clock::Clock;
use crate::network::{Network, Slot, Socket, address};
use crate::process::Process;
use crate::random::{Purpose, Stream};

/// A place where processes follow each other.
#[derive(Debug, Default)]
pub struct NodePlace {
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
pub struct Start {
    /// How many processes started at its place before it.
    pub incarnation: u16,
    /// The address at which it listens.
    pub addr: SocketAddr,
    /// Its tasks.
    pub process: Process,
    /// The clock by which it keeps deadlines.
    pub clock: Clock,
    /// Whether its epoch is later than the wall clock would give.
    pub past_clock: bool,
    /// The key that its node would generate.
    pub(crate) key: NodeKey,
    epoch: Epoch,
    seed: [u8; 32],
}

impl NodePlace {
    /// The next process has another key.
    pub fn change_key(&mut self) {
        self.keys += 1;
        self.last_epoch = Epoch::default();
    }

    /// The next process has another address.
    pub fn change_address(&mut self) {
        self.addresses += 1;
    }

    /// The wall clock jumps in either direction, the monotonic clock only ahead. Returns whether the monotonic clock jumped.
    pub fn jump(&mut self, now: Time, by_us: i64) -> bool {
        self.wall_us = self.wall_us.saturating_add(by_us);
        let ahead_us = u64::try_from(by_us).ok();
        if let Some(us) = ahead_us {
            self.clock.jump(now, Duration::from_micros(us));
        }
        ahead_us.is_some()
    }

    /// Sets the date wrong by so much, or right again.
    pub fn set_date_error(&mut self, error_ms: i64) {
        self.date_error_ms = error_ms;
    }

    /// Sets the wall clock to these milliseconds since 1970.
    pub(crate) fn set_wall_ms(&mut self, now: Time, wall_ms: u64) {
        self.date_error_ms += wall_ms.wrapping_sub(self.wall_ms(now)).cast_signed();
    }

    /// What the wall clock shows, in milliseconds since 1970.
    pub fn wall_ms(&self, now: Time) -> u64 {
        WALL_START_MS.saturating_add_signed(self.shown_ms(now) + self.date_error_ms)
    }

    /// The milliseconds since the start of the run, with the clock's jumps.
    fn shown_ms(&self, now: Time) -> i64 {
        let now_us = i64::try_from(now.as_micros()).unwrap_or(i64::MAX);
        now_us.saturating_add(self.wall_us) / 1_000
    }

    /// The clock runs faster by `ppm` microseconds a second.
    pub fn hasten(&mut self, now: Time, ppm: i32) {
        self.clock.hasten(now, ppm);
    }

    /// The clock by which deadlines are kept.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// Whether no process ever started here.
    pub fn is_fresh(&self) -> bool {
        self.incarnations == 0
    }

    /// Records that a process of this place used this epoch.
    pub fn note_epoch(&mut self, epoch: Epoch) {
        self.last_epoch = self.last_epoch.max(epoch);
    }

    /// The next process at this place, by what a wall clock and a state directory would say.
    pub fn next(&mut self, seed: u64, slot: Slot, network: &Network) -> Start {
        let incarnation = self.incarnations;
        self.incarnations += 1;
        let shown_ms = self.shown_ms(network.now());
        let clock = Epoch(EPOCH_START.saturating_add_signed(shown_ms));
        let past_clock = clock <= self.last_epoch;
        self.last_epoch = clock.max(Epoch(self.last_epoch.0 + 1));
        let process = Process::new(slot.into(), network.runtime(), self.wall_ms(network.now()));
        if self.clock != Clock::default() {
            process.set_clock(self.clock, network.started().into_std());
        }
        let key_place = u64::from(slot) << 16 | u64::from(self.keys);
        let node_place = u64::from(slot) << 16 | u64::from(incarnation);
        Start {
            incarnation,
            addr: address(slot, self.addresses),
            process,
            clock: self.clock,
            past_clock,
            key: NodeKey::from_seed(&seeded_bytes(seed, Purpose::Key, key_place)),
            epoch: self.last_epoch,
            seed: seeded_bytes(seed, Purpose::Engine, node_place),
        }
    }
}

impl Start {
    /// What its node takes from outside.
    pub fn environment(&self, network: &Network, witness: Option<Box<dyn Witness>>) -> Environment {
        let key = self.key.clone();
        let process = self.process.clone();
        Environment {
            socket: Box::new(Socket::open(network, self.addr)),
            spawner: Arc::new(move |task| process.spawn_boxed(task)),
            key: Box::new(move |_| key.clone()),
            seeds: Vec::new(),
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
pub fn seeded_bytes(seed: u64, purpose: Purpose, place: u64) -> [u8; 32] {
    let mut stream = Stream::new(seed, purpose, place);
    let mut bytes = [0u8; 32];
    for chunk in bytes.as_chunks_mut::<8>().0 {
        chunk.copy_from_slice(&stream.between(0, u64::MAX).to_be_bytes());
    }
    bytes
}

/// The epoch that a node's wall clock gives at the start of a run.
const EPOCH_START: u64 = 10_000_000;
/// What a correct wall clock shows at the start of a run, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_800_000_000_000;
