//! Keepers on simulated disks, and the programs that use them: senders, competing and in-order consumers, clients and workers of kept jobs, and a guest.
//!
//! `ledger` records what these programs see, and checks it. `run/storekeeper.rs` and `run/machines.rs` go on after the faults of the plan.

mod guest;
pub(super) mod ledger;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast::internal::{KeptMulticastExt as _, KeptSubmitExt as _, Timeout};
use rolecast::simulation::Disk;
use rolecast::{DEFAULT_CONSUMER, KeptError, Node, NodeBuilder};
use rolecast_kept::BYTES_MIN;
use rolecast_kept::simulated::{Scarcity, SimDisk};
use rolecast_membership::Time;
use rolecast_sim::internal::{Process, Purpose, Stream};
use tokio::time::sleep;

use self::ledger::{Ledger, Order};
use super::electorate::ELECTORS;
use super::watch::Watch;
use super::workforce::OnEnd;
use crate::check::{Broken, Name};
use crate::scenario::Scenario;
use crate::scenario::plan::{Breakage, Slot};

/// A role with the consumers [`BILLING`] and [`AUDIT`], a queue of jobs, and a role without consumers.
pub(super) const ORDERS: &str = "orders";
pub(super) const JOBS: &str = "jobs";
pub(super) const VAULT: &str = "vault";
/// The roles that senders draw from.
const ROLES: [&str; 6] = [ORDERS, ORDERS, ORDERS, JOBS, JOBS, VAULT];
const BILLING: &str = "billing";
/// It gets its messages in order, and is created after the first backup.
const AUDIT: &str = "audit";
/// Further places stay empty: their nodes would take long, and add nothing.
const PLACES: Slot = 5;
/// Longer than all idle periods of a run, and shorter than any error of a date.
const LASTING: Duration = Duration::from_secs(3 * 86_400);
const BRIEF: Duration = Duration::from_secs(4);
/// `EMFILE`, `ENOMEM` and `ENOSPC`.
const ERRNOS: [i32; 3] = [24, 12, 28];

/// What is known of all programs; cheap to clone.
#[derive(Clone)]
pub(crate) struct Store(Arc<Inner>);

struct Inner {
    watch: Watch,
    seed: u64,
    disk: Disk,
    state: Mutex<State>,
    /// Each send holds a clone.
    sends: Arc<()>,
}

pub(super) struct State {
    pub(super) ledger: Ledger,
    /// The number of keepers in use, which are at the first places.
    pub(super) keepers: Slot,
    /// The places whose nodes are started as keepers.
    machines: BTreeMap<Slot, Machine>,
    /// How many machines there have been.
    machine_count: u64,
    /// The last process at each place.
    members: BTreeMap<Slot, Member>,
    pub(super) is_sending: bool,
    /// The places whose programs send nothing.
    pub(super) silent: Range<Slot>,
    /// The first place at which workers of the consumer [`AUDIT`] start, if any do.
    audit_from: Option<Slot>,
    power_cuts: Stream,
}

/// A keeper's configuration and directories.
#[derive(Clone, Copy, Debug)]
pub(super) struct Machine {
    pub(super) seat: u8,
    pub(super) seats: u8,
    pub(super) number: u64,
}

#[derive(Clone)]
pub(super) struct Member {
    name: Name,
    pub(super) node: Node,
    pub(super) process: Process,
}

impl Store {
    pub(crate) fn new(watch: &Watch, scenario: &Scenario) -> Self {
        let mut stream = Stream::new(scenario.seed, Purpose::Operator, 0);
        let has_three = (0..ELECTORS).all(|slot| scenario.is_used(slot)) && stream.percent(65);
        let jumps = scenario.plan.faults.iter().map(|fault| match fault.what {
            Breakage::Jump { by_us, .. } => Duration::from_micros(by_us.unsigned_abs()),
            _ => Duration::ZERO,
        });
        let keepers = if has_three { ELECTORS } else { 1 };
        let store = Store(Arc::new(Inner {
            watch: watch.clone(),
            seed: scenario.seed,
            disk: Disk::default(),
            sends: Arc::default(),
            state: Mutex::new(State {
                ledger: Ledger::new(jumps.sum()),
                keepers,
                machines: BTreeMap::new(),
                machine_count: 0,
                members: BTreeMap::new(),
                is_sending: true,
                silent: 0..0,
                audit_from: stream.percent(50).then_some(0),
                power_cuts: Stream::new(scenario.seed, Purpose::Operator, 3),
            }),
        }));
        for slot in 0..keepers {
            store.install(slot, store.new_machine(slot as u8 + 1, keepers as u8));
        }
        tokio::spawn(store.clone().hamper_disks(stream, scenario.healed_at()));
        store
    }

    pub(super) fn keepers(&self) -> Slot {
        self.state().keepers
    }

    /// A machine with empty directories.
    pub(super) fn new_machine(&self, seat: u8, seats: u8) -> Machine {
        let mut state = self.state();
        let number = state.machine_count;
        state.machine_count += 1;
        Machine {
            seat,
            seats,
            number,
        }
    }

    /// Makes the next node at a place a keeper.
    pub(super) fn install(&self, slot: Slot, machine: Machine) {
        self.state().machines.insert(slot, machine);
    }

    pub(super) fn uninstall(&self, slot: Slot) -> Option<Machine> {
        self.state().machines.remove(&slot)
    }

    /// The store of the keeper at a place.
    pub(super) fn disk(&self, slot: Slot) -> SimDisk {
        let machine = self.state().machines[&slot];
        self.0
            .disk
            .store(&machine.store(), self.0.seed ^ machine.number)
    }

    pub(super) fn empty_state_directory(&self, slot: Slot) {
        let machine = self.state().machines[&slot];
        self.0.disk.write(&machine.state_directory(), None);
    }

    /// Describes the node at a place. The end of the process before it may have been a power cut.
    pub(crate) fn seat(&self, slot: Slot, builder: NodeBuilder) -> NodeBuilder {
        let Some(machine) = self.state().machines.get(&slot).copied() else {
            return builder;
        };
        let disk = self.disk(slot);
        if self.state().power_cuts.percent(60) {
            disk.lock().cut_power();
        }
        builder
            .elector(machine.seat, machine.seats)
            .state_dir(machine.state_directory())
            .disk(self.0.disk.clone())
            .store(machine.store())
            .store_max(2 * BYTES_MIN)
    }

    /// Starts the programs on a node.
    pub(crate) fn start(&self, name: Name, node: &Node, process: &Process) {
        let member = Member {
            name,
            node: node.clone(),
            process: process.clone(),
        };
        self.state().members.insert(name.slot, member.clone());
        process.spawn(self.clone().work(member.clone(), ORDERS, BILLING));
        process.spawn(self.clone().work(member.clone(), JOBS, DEFAULT_CONSUMER));
        process.spawn(self.clone().work(member.clone(), ORDERS, AUDIT));
        process.spawn(self.clone().send_all(member));
    }

    /// The programs that run, of which the last ones are no keepers if there are enough.
    pub(super) fn members(&self) -> Vec<Member> {
        let state = self.state();
        let alive = state
            .members
            .values()
            .filter(|member| !member.process.is_dead());
        alive.cloned().collect()
    }

    /// Whether a sender waits for a confirmation.
    pub(super) fn is_busy(&self) -> bool {
        Arc::strong_count(&self.0.sends) > 1
    }

    /// Lets the workers of the in-order consumer start.
    pub(super) fn start_audit(&self) {
        self.state().audit_from = Some(0);
    }

    /// Keeps restarted keepers from creating that consumer again, if it has workers elsewhere.
    pub(super) fn leave_audit_to_survivors(&self) {
        let keepers = self.keepers();
        if self
            .members()
            .iter()
            .any(|member| member.name.slot >= keepers)
        {
            self.state().audit_from = Some(keepers);
        }
    }

    /// Makes the disks fail, hang or fill up for a while, one after the other.
    async fn hamper_disks(self, mut stream: Stream, until: Time) {
        loop {
            sleep(stream.micros(1_000_000, 12_000_000)).await;
            let length = stream.micros(100_000, 6_000_000);
            if self.0.watch.now() + length >= until {
                return;
            }
            let slot = stream.index(self.keepers().into()) as Slot;
            let disk = self.disk(slot);
            match stream.index(4) {
                0 => disk.lock().is_stalled = true,
                1 => {
                    let mut disk = disk.lock();
                    disk.capacity = disk.bytes();
                    disk.is_copy_on_write = stream.percent(50);
                }
                _ => disk.lock().scarcity = Some(scarcity(&mut stream)),
            }
            self.0.watch.line(format_args!(
                "FAULT the disk at {slot} is hampered for {length:?}"
            ));
            sleep(length).await;
            let mut disk = disk.lock();
            disk.is_stalled = false;
            disk.capacity = u64::MAX;
            disk.scarcity = None;
        }
    }

    async fn send_all(self, member: Member) {
        let place = u64::from(member.name.slot) << 16 | u64::from(member.name.incarnation);
        let mut stream = Stream::new(self.0.seed, Purpose::Workload, place);
        loop {
            sleep(stream.micros(200_000, 4_000_000)).await;
            if !self.is_sending_at(member.name.slot) {
                continue;
            }
            for _ in 0..stream.between(1, 3) {
                let order = Order {
                    role: ROLES[stream.index(ROLES.len())],
                    time_to_live: if stream.percent(10) { BRIEF } else { LASTING },
                    has_id: stream.percent(40),
                    bytes: stream.magnitude(10, 12_000) as usize,
                };
                member
                    .process
                    .spawn(self.clone().send(member.clone(), order));
            }
        }
    }

    fn is_sending_at(&self, slot: Slot) -> bool {
        let state = self.state();
        state.is_sending && !state.silent.contains(&slot)
    }

    /// Sends one message after the other from a place that is not stopped, until one takes too long; returns how long.
    pub(super) async fn send_until_slow(&self, stopped: Option<Slot>, limit: Duration) -> Duration {
        let mut members = self.members().into_iter();
        let member = members.find(|member| Some(member.name.slot) != stopped);
        let member = member.expect("another node runs");
        for role in [ORDERS, JOBS, VAULT].into_iter().cycle() {
            let order = Order {
                role,
                time_to_live: LASTING,
                has_id: false,
                bytes: 10,
            };
            let began = self.0.watch.now();
            self.clone().send(member.clone(), order).await;
            let taken = self.0.watch.now().since(began);
            if taken > limit {
                return taken;
            }
            sleep(Duration::from_millis(100)).await;
        }
        unreachable!("a cycle has no end")
    }

    /// Sends a message that lasts, from each member in turn.
    pub(super) fn order(&self, role: &'static str, bytes: usize, count: usize) {
        for member in self.members().iter().rev().cycle().take(count) {
            let order = Order {
                role,
                time_to_live: LASTING,
                has_id: false,
                bytes,
            };
            member
                .process
                .spawn(self.clone().send(member.clone(), order));
        }
    }

    /// Sends one message, repeats it if it has an id, and waits for what becomes of it.
    async fn send(self, member: Member, order: Order) {
        let _sending = Arc::clone(&self.0.sends);
        let now = self.0.watch.now();
        let number = self.state().ledger.on_sending(member.name, order, now);
        let payload = ledger::payload(number, order.bytes);
        let id = order.has_id.then(|| number.to_string());
        for _ in 0..=u8::from(order.has_id) {
            let sent = self
                .send_once(&member, order, number, &payload, id.as_deref())
                .await;
            self.0.watch.line(format_args!(
                "{} has sent message {number} to {}: {sent:?}",
                member.name, order.role
            ));
            if let Err(error) = sent {
                self.check(member.name, |ledger| ledger.on_error(number, &error));
            }
        }
    }

    async fn send_once(
        &self,
        member: &Member,
        order: Order,
        number: usize,
        payload: &str,
        id: Option<&str>,
    ) -> Result<(), KeptError> {
        self.state().ledger.on_attempt(number);
        if order.role == JOBS {
            let mut job = member
                .node
                .queue(JOBS)
                .submit(payload.to_owned())
                .priority(number as u8 % 3)
                .keep(order.time_to_live)
                .within(STORED_WITHIN);
            if let Some(id) = id {
                job = job.id(id);
            }
            if let Some(group) = ledger::group_of(number) {
                job = job.group(group.to_string());
            }
            let ticket = job.later().await?;
            let ticket_id = rolecast_kept::Ticket::parse(ticket.id());
            let position = ticket_id.expect("it is a ticket").position;
            self.check(member.name, |ledger| ledger.on_confirmed(number, position));
            let this = self.clone();
            let name = member.name;
            member.process.spawn(async move {
                let end = ticket.result().await.map(|result| Some(result.payload));
                this.check(name, |ledger| {
                    ledger.on_outcome(number, &end, this.0.watch.now())
                });
            });
            return Ok(());
        }
        let channel = member.node.channel(order.role).keep(order.time_to_live);
        let mut message = channel.multicast(payload.to_owned()).within(STORED_WITHIN);
        if let Some(id) = id {
            message = message.id(id);
        }
        if let Some(group) = ledger::group_of(number) {
            message = message.group(group.to_string());
        }
        let receipt = message.await?;
        self.check(member.name, |ledger| {
            ledger.on_confirmed(number, receipt.position())
        });
        if order.role == ORDERS {
            let this = self.clone();
            let name = member.name;
            member.process.spawn(async move {
                let end = receipt.taken().await.map(|()| None);
                this.check(name, |ledger| {
                    ledger.on_outcome(number, &end, this.0.watch.now())
                });
            });
        }
        Ok(())
    }

    /// Works for a consumer. It fails some messages once, and rejects a few.
    async fn work(self, member: Member, role: &'static str, consumer: &'static str) {
        let is_in_order = consumer == AUDIT;
        let mut jobs = loop {
            let audit_from = self.state().audit_from;
            if !is_in_order || audit_from.is_some_and(|first| member.name.slot >= first) {
                let worker = member.node.worker(role).kept_as(consumer).attempts(1_000);
                let worker = worker.back_off(Duration::from_millis(100)..Duration::from_secs(1));
                let worker = if is_in_order {
                    worker.in_order()
                } else {
                    worker
                };
                if let Ok(jobs) = worker.await {
                    break jobs;
                }
            }
            sleep(Duration::from_millis(500)).await;
        };
        self.state().ledger.on_subscribed(role, consumer);
        loop {
            let job = {
                let _idle = self.idle(role, consumer, member.name);
                jobs.next().await
            };
            let Some(job) = job else { return };
            let position = job.kept().expect("all jobs are kept").position;
            let run = ledger::Run {
                role,
                consumer,
                position,
                attempt: job.attempt(),
                slot: member.name.slot,
            };
            self.check(member.name, |ledger| {
                ledger.on_delivered(&run, job.payload(), self.0.watch.now())
            });
            let number = ledger::number_in(job.payload()).unwrap_or(0);
            self.0.watch.line(format_args!(
                "{} gets message {number}: {run:?}",
                member.name
            ));
            sleep(Duration::from_millis(number as u64 * 37 % 60)).await;
            let fails = number % 7 == 3 && job.attempt() == 1;
            let now = self.0.watch.now();
            self.state().ledger.on_ended(&run, number, !fails, now);
            // An answer that is lost makes the message come again.
            let _ = if fails {
                job.failed("the database is down").await
            } else if ledger::is_rejected(number) {
                job.reject("that is no order").await
            } else {
                job.done(number.to_string()).await
            };
        }
    }

    /// Counts a worker as idle, until the result is dropped.
    fn idle(&self, role: &'static str, consumer: &'static str, name: Name) -> impl Drop {
        let worker = ledger::Worker {
            role,
            consumer,
            slot: name.slot,
        };
        self.state()
            .ledger
            .idle_since
            .insert(worker, self.0.watch.now());
        let this = self.clone();
        OnEnd(move || {
            this.state().ledger.idle_since.remove(&worker);
        })
    }

    /// Records something in the ledger, and reports the promise that it breaks.
    pub(super) fn check(&self, name: Name, record: impl FnOnce(&mut Ledger) -> Result<(), String>) {
        let checked = record(&mut self.state().ledger);
        if let Err(what) = checked {
            self.0.watch.blame(name, Broken::Kept { what });
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Machine {
    fn state_directory(self) -> PathBuf {
        self.number.to_string().into()
    }

    fn store(self) -> PathBuf {
        self.state_directory().join("store")
    }
}

/// The scenario without the nodes at further places.
pub(super) fn within_places(scenario: &Scenario) -> Scenario {
    let mut smaller = scenario.clone();
    for start in smaller.starts_us.iter_mut().skip(PLACES.into()) {
        *start = None;
    }
    smaller
}

/// A lack of descriptors, memory or space that hits some operations, or all.
pub(super) fn scarcity(stream: &mut Stream) -> Scarcity {
    Scarcity {
        errno: *stream.pick(&ERRNOS),
        percent: *stream.pick(&[2, 20, 100]),
    }
}

/// Many outages last longer, so that senders give up and send again.
const STORED_WITHIN: Timeout = Timeout::Stall(Duration::from_secs(5));
