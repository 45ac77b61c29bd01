//! Places: where processes follow each other, and how each of them starts.

use std::net::SocketAddr;

use rolecast_membership::{Attached, Epoch, Identity, NodeId, Record, Time};
use rolecast_protocol::{Config, Engine};
use rolecast_sim::internal::{Clock, Purpose, Stream, derive};

use super::{Happening, World};
use crate::check::{Name, Observation, ProcessId, Violation};
use crate::report::probe::sometimes;
use crate::scenario::plan::{Restart, Slot};
use crate::world::application::Application;
use crate::world::process::Process;

/// A place where processes follow each other.
#[derive(Debug, Default)]
pub(super) struct EnginePlace {
    pub(super) current: Option<ProcessId>,
    pub(super) incarnations: u16,
    /// How many keys were used here.
    keys: u16,
    /// How many addresses were used here.
    addresses: u16,
    /// The last epoch that was used with the current key.
    pub(super) last_epoch: Epoch,
    /// How the clock runs by which deadlines are kept.
    pub(super) clock: Clock,
    /// By how much the wall clock is ahead.
    pub(super) wall_us: i64,
}

impl EnginePlace {
    /// The epoch that the wall clock gives.
    fn wall_clock(&self, now: Time) -> Epoch {
        let shown_us = i64::try_from(now.as_micros()).unwrap_or(i64::MAX);
        Epoch(EPOCH_START.saturating_add_signed(shown_us.saturating_add(self.wall_us) / 1_000))
    }
}

/// In a mesh of at most this many nodes, a process starts with the addresses of all.
const FEW: Slot = 64;
/// How many addresses a process starts with in a larger mesh.
const KNOWN: Slot = 8;
/// The epoch that a node's wall clock gives at the start of a run.
const EPOCH_START: u64 = 10_000_000;
impl World<'_> {
    pub(super) fn start(&mut self, now: Time, slot: Slot) -> Result<(), Violation> {
        let place = &mut self.places[usize::from(slot)];
        place.last_epoch = place.wall_clock(now);
        self.begin_process(now, slot)
    }

    pub(super) fn restart(
        &mut self,
        now: Time,
        slot: Slot,
        restart: Restart,
    ) -> Result<(), Violation> {
        let place = &mut self.places[usize::from(slot)];
        if place.current.is_some() {
            // The previous process is still leaving.
            let again = now + std::time::Duration::from_millis(100);
            self.schedule.put(again, Happening::Restart(slot, restart));
            return Ok(());
        }
        let clock = place.wall_clock(now);
        if restart.same_key {
            if clock <= place.last_epoch {
                sometimes!(self.reached, EpochPastClock);
                for number in self.scenario.plan.set_back(slot, now) {
                    self.network.effects[number] = true;
                }
            }
            place.last_epoch = clock.max(Epoch(place.last_epoch.0 + 1));
        } else {
            place.keys += 1;
            place.last_epoch = clock;
        }
        place.addresses += u16::from(!restart.same_addr);
        self.begin_process(now, slot)
    }

    /// Starts a process with the key, epoch and address that its place says.
    pub(super) fn begin_process(&mut self, now: Time, slot: Slot) -> Result<(), Violation> {
        if self.scenario.plan.stands_still(slot, now) {
            return Ok(());
        }
        let id = ProcessId(u32::try_from(self.processes.len()).expect("few processes"));
        let place = &mut self.places[usize::from(slot)];
        let name = Name {
            slot,
            incarnation: place.incarnations,
        };
        place.incarnations += 1;
        place.current = Some(id);
        let node = node_id(self.scenario.seed, slot, place.keys);
        let addr = self.scenario.address(slot, place.addresses);
        let identity = Identity {
            id: node,
            epoch: place.last_epoch,
            addr,
        };
        self.by_addr.insert(addr, id);
        self.by_node.entry(node).or_default().push(id);
        let stream_place = u64::from(slot) << 16 | u64::from(name.incarnation);
        let seed = derive(self.scenario.seed, Purpose::Engine, stream_place);
        let clock = self.places[usize::from(slot)].clock;
        let mut engine = Engine::new(self.config(slot, identity), seed, clock.at(now));
        engine.show_whole_node();
        self.network.move_in(slot, id);
        let stream = Stream::new(self.scenario.seed, Purpose::Application, stream_place);
        let app = Application::new(stream);
        self.processes
            .push(Process::new(id, name, node, addr, engine, clock, app));
        self.trace
            .note(now, name, 1, identity.epoch.0, identity.id.as_bytes());
        self.trace.line(
            now,
            name,
            format_args!("starts as {node} in epoch {}", identity.epoch),
        );
        self.observe(now, id, Observation::Started { name, identity })?;
        self.observe(now, id, Observation::ClockSet { clock })?;
        self.carry_out(now, id)?;
        let held = self.scenario.workload.held[usize::from(slot)].clone();
        let everyone = usize::from(self.scenario.workload.roles);
        self.take_up(now, id, everyone)?;
        held.into_iter()
            .try_for_each(|role| self.take_up(now, id, usize::from(role)))?;
        let workload = &self.scenario.workload;
        let subscriptions = workload.subscriptions.get(usize::from(slot));
        let subscriptions = subscriptions.into_iter().flatten();
        subscriptions
            .filter_map(|subscription| subscription.parse(workload))
            .try_for_each(|(name, filter)| self.register(now, id, &name, filter))
    }

    fn config(&self, slot: Slot, identity: Identity) -> Config {
        let limits = self.scenario.limits.clone();
        let mut record = Record::new(identity);
        record.site = self.scenario.workload.first_site(slot);
        let attached = self.scenario.attached.iter().find(|(at, _)| *at == slot);
        record.attached = attached.and_then(|&(_, daemon)| {
            let keys = self.places.get(usize::from(daemon))?.keys;
            Some(Box::new(Attached {
                daemon: node_id(self.scenario.seed, daemon, keys),
                is_dialable: true,
                may: self.scenario.workload.may(slot),
            }))
        });
        let turnover = self.scenario.workload.turnover;
        let mut config = Config {
            flows_before: turnover.map_or(0, |turnover| turnover.flows_before.into()),
            ..Config::new(record, self.seeds(), self.scenario.profile, limits)
        };
        if self.scenario.counts_as_large {
            config.small_mesh_max = 0;
        }
        #[cfg(feature = "canaries")]
        let config = Config {
            canary: self.canary,
            ..config
        };
        config
    }

    /// Where a process that starts looks for others: where the first processes were, and where processes are.
    fn seeds(&self) -> Vec<SocketAddr> {
        if self.scenario.nodes > FEW {
            // A process in a large mesh knows only a few addresses, as in a real deployment.
            return (0..KNOWN)
                .map(|slot| self.scenario.address(slot, 0))
                .collect();
        }
        let first = (0..self.scenario.nodes).map(|slot| self.scenario.address(slot, 0));
        let present = self.places.iter().filter_map(|place| place.current);
        let present = present.map(|process| self.processes.get(process.0 as usize));
        let mut seeds: Vec<_> = first.chain(present.flatten().map(|p| p.addr)).collect();
        seeds.sort_unstable();
        seeds.dedup();
        seeds
    }
}

/// The identity of the node with this key, of all keys used at this place.
fn node_id(seed: u64, slot: Slot, key: u16) -> NodeId {
    let place = u64::from(slot) << 16 | u64::from(key);
    let mut stream = Stream::new(seed, Purpose::Key, place);
    let mut bytes = [0u8; 32];
    for chunk in bytes.as_chunks_mut::<8>().0 {
        chunk.copy_from_slice(&stream.between(0, u64::MAX).to_be_bytes());
    }
    NodeId::from_bytes(bytes)
}
