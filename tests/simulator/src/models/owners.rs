//! Electors and processes that want to own roles, on machines whose clocks run apart, on a network that is cut.

mod busy;
mod clock;
mod ledger;
mod operator;
mod replicas;
mod replies;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{Epoch, NodeId, RoleName, Schedule, Time};
use rolecast_quorum::{
    BatchBuilder, BatchId, Claimant, ClientEvent, Directory, DurableState, Elector, ElectorConfig,
    Grant, LeaseLength, Output, PeerMessage, Query, QueryId, QueryReply, Receiver, Request, Timing,
};

use self::clock::{Clock, Instant};
use self::ledger::{Ledger, headers_of};
use self::replicas::Replicas;
use self::replies::Replies;
use super::pure::{PureWorld, Summary};

pub const MS: u64 = 1_000;
pub const SECOND: u64 = 1_000 * MS;
pub const ROLES: [&str; 2] = ["db:master", "scheduler"];
/// Seconds with faults in each run.
pub const SECONDS: u64 = 60;
const CHANNEL: &str = "ledger";
const PATTERN: &str = "led*";
/// How far clocks run apart, in thousandths: a fifth.
const PER_MILLE: std::ops::RangeInclusive<u64> = 913..=1_095;

/// The wall clock at the start, in milliseconds.
const WALL_CLOCK_MS: u64 = 100_000_000;

/// What kind of mesh it is.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub electors: usize,
    /// Leases differ, and an operator makes mistakes.
    pub is_operated: bool,
    /// A round trip takes 300 ms.
    pub is_far: bool,
    /// Every other process receives the channel through a pattern.
    pub has_subscribers: bool,
    /// See `busy.rs`.
    pub is_busy: bool,
    /// Some messages are so large that the electors compact their logs, and send snapshots.
    pub has_large_messages: bool,
}

impl Shape {
    pub fn plain(electors: usize) -> Self {
        Shape {
            electors,
            is_operated: false,
            is_far: false,
            has_subscribers: false,
            is_busy: false,
            has_large_messages: false,
        }
    }

    pub fn operated(electors: usize, seed: u64) -> Self {
        Shape {
            electors,
            is_operated: true,
            is_far: seed % 4 == 3,
            has_subscribers: false,
            is_busy: false,
            has_large_messages: false,
        }
    }

    fn timing(self) -> Timing {
        if self.is_far {
            Timing::FAR
        } else {
            Timing::NEAR
        }
    }
}

/// An event for one process of a machine.
struct Arrival {
    machine: usize,
    process: u64,
    event: Event,
}

/// What reaches a machine.
enum Event {
    /// Counts the wakes of a machine: an earlier one takes the place of a later one.
    Wake(u64),
    /// A message, with the machine and the time of its sending.
    PeerMessage(PeerMessage, usize, Instant),
    Query(Asker, Request),
    Reply(Asker, QueryReply),
    /// The timeout of a long query, which a node's driver reports.
    Timeout(Asker),
    /// A write has reached the disk.
    Stored(DurableState),
}

/// Which machine asks with which of its processes, which part of its program, and what that calls the query.
type Asker = ((usize, u64), Part, u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Claimant,
    Receiver,
    Forwarder,
}

enum Program {
    Dead,
    Elector(Box<Elector>, BTreeMap<u64, Asker>, u64),
    Process(Box<Process>),
}

/// A process that claims roles, and appends to a channel that it receives.
struct Process {
    claimant: Claimant,
    receiver: Receiver,
    appended: BTreeMap<BatchId, u64>,
}

struct Machine {
    program: Program,
    /// Which seat its elector takes, and of how many it is told.
    seat: Option<(u8, u8)>,
    directory: Option<Directory>,
    backup: Option<Directory>,
    /// By how much its wall clock is behind, in milliseconds.
    behind_ms: u64,
    clock: Clock,
    paused_until: Instant,
    /// When it is woken next.
    wakes_at: Option<Instant>,
    wakes: u64,
    /// Counts its processes, so that nothing reaches a later one.
    process: u64,
}

pub struct World {
    rng: ChaCha8Rng,
    now: Instant,
    shape: Shape,
    electors: usize,
    /// The machines from this one on are spares, on which an operator may start further electors.
    spares: usize,
    /// When spares were last seen running.
    spares_ran_at: Option<Instant>,
    machines: Vec<Machine>,
    schedule: Schedule<Arrival>,
    cut: Vec<Vec<bool>>,
    heals: bool,
    /// The last fence of each role, with its owner.
    fences: BTreeMap<RoleName, Grant>,
    pub grants: u64,
    pub losses: u64,
    pub messages: u64,
    /// How often the operator has made each mistake.
    pub mistakes: BTreeMap<&'static str, u64>,
    ledger: Ledger,
    replicas: Replicas,
    replies: Replies,
    /// How many more faults are aimed at rare moments, and when a busy run next ends its faults.
    aims_left: u32,
    repair_at: Instant,
}

impl World {
    /// The world of the scenario `owners` for a seed.
    pub(super) fn draw(seed: u64) -> Self {
        let electors = if seed % 5 == 4 { 5 } else { 3 };
        let mut shape = if seed.is_multiple_of(3) {
            Shape::plain(electors)
        } else {
            Shape::operated(electors, seed)
        };
        shape.has_subscribers = seed % 7 < 3;
        shape.is_busy = seed % 11 < 9;
        shape.has_large_messages = seed % 11 < 3;
        World::new(shape, 4, seed)
    }

    pub fn new(shape: Shape, claimants: usize, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let electors = shape.electors;
        let spares = electors + claimants;
        let machines = spares + electors;
        let mut machine = || Machine {
            program: Program::Dead,
            seat: None,
            directory: None,
            backup: None,
            behind_ms: 0,
            clock: Clock::new(rng.random_range(0..SECOND), rng.random_range(PER_MILLE)),
            paused_until: 0,
            wakes_at: None,
            wakes: 0,
            process: 0,
        };
        let mut world = World {
            machines: (0..machines).map(|_| machine()).collect(),
            rng,
            now: SECOND,
            shape,
            electors,
            spares,
            spares_ran_at: None,
            messages: 0,
            mistakes: BTreeMap::new(),
            schedule: Schedule::default(),
            cut: vec![vec![false; machines]; machines],
            heals: false,
            fences: BTreeMap::new(),
            grants: 0,
            losses: 0,
            ledger: Ledger::default(),
            replicas: Replicas::default(),
            replies: Replies::default(),
            aims_left: if shape.is_busy { 12 } else { 0 },
            repair_at: 0,
        };
        // The margins of leases are tightest between the fastest and the slowest clock.
        for machine in world.machines.iter_mut().filter(|_| shape.is_busy) {
            let rate = [PER_MILLE.start(), PER_MILLE.end()][world.rng.random_range(0..2)];
            machine.clock = Clock::new(world.rng.random_range(0..SECOND), *rate);
        }
        for index in 0..electors {
            world.machines[index].seat = Some((index as u8 + 1, electors as u8));
            world.machines[index].directory = Some(world.empty_directory());
        }
        (0..spares).for_each(|machine| world.start(machine));
        world
    }

    /// Breaks things for so many seconds, heals them, and sees that every role has an owner soon.
    pub fn run(&mut self, seconds: u64) -> Result<(), String> {
        let end = self.now + seconds * SECOND;
        let mut trouble_at = self.now + 5 * SECOND;
        while self.now < end {
            if self.shape.is_busy {
                self.work_until(trouble_at.min(end))?;
            } else {
                self.go_to(trouble_at.min(end))?;
            }
            if self.shape.is_operated && self.rng.random_range(0..4) == 0 {
                self.make_mistake();
            } else {
                self.trouble();
            }
            trouble_at = self.now + self.rng.random_range(MS..2 * SECOND);
        }
        self.aims_left = 0;
        self.heals = true;
        self.connect_all();
        for machine in 0..self.spares {
            self.machines[machine].paused_until = 0;
            if matches!(self.machines[machine].program, Program::Dead) {
                self.start(machine);
            }
            if self.shape.is_busy {
                self.set_full(machine, false);
            }
            for role in ROLES {
                self.claim(machine, role);
            }
        }
        // A long lease is waited out, and far electors take their time.
        let settled = if self.shape.is_operated { 40 } else { 8 };
        self.go_to(self.now + settled * SECOND)?;
        let machines = self.electors..self.spares;
        machines.clone().for_each(|machine| self.append(machine));
        self.go_to(self.now + 7 * SECOND)?;
        let complete = self.ledger.check_complete(machines.len());
        complete.map_err(|what| format!("{what}; {}", self.describe_electors()))?;
        if self.shape.is_operated {
            self.ledger.check_beginnings()?;
        }
        for role in ROLES.map(name) {
            if self.owners(&role).is_empty() {
                let electors = self.describe_electors();
                return Err(format!("{role} has no owner after all is well; {electors}"));
            }
        }
        if self.shape.is_busy {
            self.drill()?;
        }
        Ok(())
    }

    fn start_dead(&mut self) {
        for machine in 0..self.spares {
            if matches!(self.machines[machine].program, Program::Dead) {
                self.start(machine);
            }
        }
    }

    fn lease_seconds(&self, machine: usize) -> u64 {
        if self.shape.is_operated {
            [1, 2, 10][machine % 3]
        } else {
            2
        }
    }

    /// How many messages the processes have received.
    pub fn received(&self) -> u64 {
        self.ledger.received
    }

    fn describe_electors(&self) -> String {
        let states = self
            .machines
            .iter()
            .filter_map(|machine| match &machine.program {
                Program::Elector(elector, ..) => {
                    let seat = elector.seat();
                    let status = elector.status();
                    Some((
                        seat.seats(),
                        seat.members().len(),
                        status.counts,
                        elector.wait_reason(),
                    ))
                }
                _ => None,
            });
        format!("the electors are {:?}", states.collect::<Vec<_>>())
    }

    /// Lets time pass on a network that loses and delays nothing.
    pub fn pass_calmly(&mut self, time: u64) -> Result<(), String> {
        self.heals = true;
        self.go_to(self.now + time)
    }

    /// The machine of the elector that leads.
    pub fn leader(&self) -> Option<usize> {
        (0..self.electors).find(|index| match &self.machines[*index].program {
            Program::Elector(elector, ..) => elector.seat().leader() == Some(elector.voter().seat),
            _ => false,
        })
    }

    pub fn cut_link(&mut self, one: usize, other: usize) {
        self.cut[one][other] = true;
        self.cut[other][one] = true;
    }

    pub fn kill(&mut self, machine: usize) {
        if matches!(self.machines[machine].program, Program::Elector(..)) {
            self.ledger.forgotten_at = self.now;
        }
        self.machines[machine].program = Program::Dead;
    }

    fn connect_all(&mut self) {
        self.cut.iter_mut().for_each(|row| row.fill(false));
        self.stop_spares();
    }

    fn go_to(&mut self, end: Instant) -> Result<(), String> {
        while let Some(arrival) = self.schedule.take_event_until(Time::from_micros(end)) {
            let Arrival {
                machine,
                process,
                event,
            } = arrival;
            self.now = self.schedule.now().as_micros();
            let paused_until = self.machines[machine].paused_until;
            if paused_until > self.now {
                self.put(paused_until, machine, process, event);
            } else if process == self.machines[machine].process {
                self.handle(machine, event)?;
            }
        }
        self.now = end;
        Ok(())
    }

    fn handle(&mut self, machine: usize, event: Event) -> Result<(), String> {
        let Machine {
            program,
            clock,
            wakes_at,
            wakes,
            directory,
            ..
        } = &mut self.machines[machine];
        let now = clock.at(self.now);
        if let Event::Wake(number) = event {
            if number != *wakes {
                return Ok(());
            }
            *wakes_at = None;
        }
        let is_forwarded = matches!(event, Event::Reply((_, Part::Forwarder, _), _));
        match (program, event) {
            (Program::Elector(elector, ..), Event::Wake(_)) => elector.handle_timeout(now),
            (Program::Elector(elector, ..), Event::PeerMessage(message, from, sent)) => {
                self.replies.on_peer_message(machine, from, sent);
                elector.handle_message(now, message);
            }
            (Program::Elector(elector, askers, count), Event::Query(asker, query)) => {
                *count += 1;
                askers.insert(*count, asker);
                elector.handle_query(now, QueryId(*count), query);
            }
            (Program::Elector(elector, ..), Event::Reply((_, Part::Forwarder, id), reply)) => {
                elector.handle_forwarded(QueryId(id), Some(reply));
            }
            (Program::Elector(elector, ..), Event::Stored(durable)) => {
                self.replies.on_stored(machine, &durable);
                directory.as_mut().expect("it has one").stored = durable;
                elector.handle_stored(now);
            }
            (Program::Process(process), event) => {
                // It notices what time it is before it does anything.
                process.claimant.handle_timeout(now);
                process.receiver.handle_timeout(now);
                let outcome = match event {
                    Event::Reply(asker, reply) => Some((asker, Some(reply))),
                    Event::Timeout(asker) => Some((asker, None)),
                    _ => None,
                };
                if let Some(((_, part, id), reply)) = outcome {
                    match part {
                        Part::Claimant => process.claimant.handle_reply(now, id, reply),
                        Part::Receiver => process.receiver.handle_reply(now, id, reply),
                        Part::Forwarder => {}
                    }
                }
            }
            _ => {}
        }
        self.carry(machine, is_forwarded)
    }

    /// Sends what a program says, and checks what it believes. `is_forwarded` says that an elector passes on the leader's reply.
    fn carry(&mut self, machine: usize, is_forwarded: bool) -> Result<(), String> {
        let mut sent = Vec::new();
        let mut replies = Vec::new();
        let mut timeouts = Vec::new();
        let mut changes = Vec::new();
        let mut write = None;
        let Machine {
            program,
            clock,
            process: incarnation,
            ..
        } = &mut self.machines[machine];
        let wake = match program {
            Program::Dead => None,
            Program::Elector(elector, askers, _) => {
                while let Some(output) = elector.poll_output() {
                    match output {
                        Output::Send(seat, message) => {
                            self.messages += 1;
                            sent.push((seat, Event::PeerMessage(message, machine, self.now)));
                        }
                        Output::Reply(QueryId(id), reply) => {
                            let asker = askers.remove(&id).expect("it is answered once");
                            self.replies.on_reply(
                                (!is_forwarded).then_some(machine),
                                asker,
                                &reply,
                                self.electors,
                            )?;
                            replies.push((asker, reply));
                        }
                        Output::Forward(QueryId(id), seat, query) => {
                            let asker = ((machine, *incarnation), Part::Forwarder, id);
                            sent.push((seat, Event::Query(asker, query.into())));
                        }
                        Output::Store(durable) => write = Some(durable),
                        Output::Rival(_) => {}
                    }
                }
                if elector.seat().group().is_none() {
                    self.ledger.forgotten_at = self.now;
                }
                Some(elector.poll_timeout())
            }
            Program::Process(process) => {
                let Process {
                    claimant,
                    receiver,
                    appended,
                } = &mut **process;
                let claims = std::iter::from_fn(|| claimant.poll_query());
                let claims = claims.map(|ask| (Part::Claimant, ask));
                let receives = std::iter::from_fn(|| receiver.poll_query());
                let receives = receives.map(|ask| (Part::Receiver, ask));
                for (part, ask) in claims.chain(receives) {
                    let asker = ((machine, *incarnation), part, ask.id);
                    if ask.request.query.is_long() {
                        timeouts.push((self.now + ask.within.as_micros() as u64, asker));
                    }
                    sent.push((ask.seat, Event::Query(asker, ask.request)));
                }
                while let Some(change) = claimant.poll_event() {
                    match change {
                        ClientEvent::Appended(batch_id, outcome) => {
                            let text = appended.remove(&batch_id).expect("it is told once");
                            self.ledger.appended(text, outcome)?;
                        }
                        change => changes.push(change),
                    }
                }
                while let Some(delivery) = receiver.poll_delivery() {
                    self.ledger.received((machine, *incarnation), delivery)?;
                }
                let wakes = [claimant.poll_timeout(), receiver.poll_timeout()];
                wakes.into_iter().flatten().min()
            }
        };
        if let Some(wake) = wake {
            let at = clock.shows(wake).max(self.now + 1);
            self.wake(machine, at);
        }
        for (at, asker) in timeouts {
            let (_, process) = asker.0;
            self.put(at, machine, process, Event::Timeout(asker));
        }
        for (seat, event) in sent {
            if let Event::Query(asker, request) = &event
                && let Query::Renew(client) = request.query
            {
                self.replies.on_renewal(*asker, client, self.now);
            }
            if let Some(to) = self.holder_of(seat, machine) {
                self.send(machine, to, event);
            }
        }
        for (asker, reply) in replies {
            let (to, process) = asker.0;
            if self.machines[to].process == process {
                self.send(machine, to, Event::Reply(asker, reply));
            }
        }
        if let Some(durable) = write {
            self.write(machine, durable);
        }
        let grants = self.grants;
        for change in changes {
            self.check_change(machine, change)?;
        }
        let Machine { program, clock, .. } = &self.machines[machine];
        let is_rare = match program {
            Program::Dead => false,
            Program::Elector(elector, ..) => {
                self.replicas.on_elector(machine, elector, self.now)?
            }
            Program::Process(process) => {
                let claimant = &process.claimant;
                let until = clock.shows(claimant.lease_until());
                let sent = self.replies.renewed_at.get(&machine).copied().unwrap_or(0);
                if claimant.lease_until()
                    > clock.at(sent) + Duration::from_secs(self.lease_seconds(machine))
                {
                    return Err(format!("machine {machine} counts its lease from too late"));
                }
                let owns = |grant: &Grant| {
                    claimant.fence(clock.at(self.now), &grant.role) == Some(grant.fence)
                };
                self.replicas.on_lease(machine, until, self.now, &owns)?;
                self.check_owners()?;
                self.grants > grants
            }
        };
        if is_rare {
            self.aim_at(machine, 8);
        }
        Ok(())
    }

    /// The machine in a seat that another one reaches.
    fn holder_of(&self, seat: u8, from: usize) -> Option<usize> {
        let own = usize::from(seat) - 1;
        let indexes = [own, self.spares + own].into_iter();
        let mut indexes = indexes.filter(|_| own < self.electors);
        indexes.find(|index| !self.cut[from][*index])
    }

    /// Writes to a machine's disk, which stalls now and then.
    fn write(&mut self, machine: usize, durable: DurableState) {
        let stalls = !self.heals && self.rng.random_range(0..10) == 0;
        let delay = self
            .rng
            .random_range(MS..if stalls { 3 * SECOND } else { 20 * MS });
        let process = self.machines[machine].process;
        self.put(self.now + delay, machine, process, Event::Stored(durable));
    }

    fn check_change(&mut self, machine: usize, change: ClientEvent) -> Result<(), String> {
        match change {
            ClientEvent::Owner(grant) => {
                self.grants += 1;
                self.replicas.on_granted(machine, grant.clone());
                let before = self.fences.insert(grant.role.clone(), grant.clone());
                match before {
                    Some(before) if before.fence >= grant.fence => Err(format!(
                        "the fence did not rise from {before:?} to {grant:?}"
                    )),
                    _ => Ok(()),
                }
            }
            ClientEvent::Lost(_) => {
                self.losses += 1;
                Ok(())
            }
            ClientEvent::Refused(role) => Err(format!("there is no room for {role}")),
            _ => Ok(()),
        }
    }

    /// At no true moment two processes believe that they own a role.
    fn check_owners(&self) -> Result<(), String> {
        for role in self.fences.keys() {
            let owners = self.owners(role);
            if owners.len() > 1 {
                return Err(format!("{owners:?} own {role} at {} µs", self.now));
            }
        }
        Ok(())
    }

    pub fn owners(&self, role: &RoleName) -> Vec<(usize, u64)> {
        let machines = self.machines.iter().enumerate();
        let owns = machines.filter_map(|(index, machine)| match &machine.program {
            Program::Process(process) => {
                let now = machine.clock.at(self.now);
                let fence = process.claimant.fence(now, role);
                fence.map(|fence| (index, fence))
            }
            _ => None,
        });
        owns.collect()
    }

    /// Injects a fault, or makes a process change its claims.
    fn trouble(&mut self) {
        let machine = self.rng.random_range(0..self.spares);
        let role = ROLES[self.rng.random_range(0..ROLES.len())];
        match self.rng.random_range(0..15) {
            0 => self.kill(machine),
            1 | 2 => {
                let length = self.rng.random_range(MS..8 * SECOND);
                self.machines[machine].paused_until = self.now + length;
            }
            3 => self.repartition(),
            4 => self.connect_all(),
            5 => self.release(machine, role),
            6 => {
                let dead = |machine: &Machine| matches!(machine.program, Program::Dead);
                if let Some(machine) = self.machines[..self.spares].iter().position(dead) {
                    self.start(machine);
                }
            }
            7..=9 => self.append(machine),
            // It changes its mind before any elector may have heard of it.
            10 | 11 => {
                self.claim(machine, role);
                self.release(machine, role);
                self.claim(machine, role);
            }
            _ => self.claim(machine, role),
        }
    }

    /// Has a process append one to three messages.
    fn append(&mut self, machine: usize) {
        let count = self.rng.random_range(1..=3);
        let mut texts = Vec::new();
        let sent = self.now;
        let is_large = self.shape.has_large_messages && self.rng.random_range(0..6) == 0;
        self.at_process(machine, |process, now, ledger| {
            let mut batch = BatchBuilder::default();
            texts.extend((0..count).map(|_| ledger.next_text(sent)));
            for text in &texts {
                let mut payload = vec![0; if is_large { 120_000 } else { 8 }];
                payload[..8].copy_from_slice(&u64::to_le_bytes(*text));
                batch.push(&payload);
                batch.set_headers(headers_of(*text).as_bytes());
            }
            let batch = batch.finish(Epoch(1));
            let batch_id = process.claimant.append(now, name(CHANNEL), batch);
            process.appended.insert(batch_id, texts[0]);
        });
    }

    fn repartition(&mut self) {
        self.stop_spares();
        let one: usize = self.rng.random_range(0..8);
        let sides: u32 = self.rng.random();
        let alone = self.rng.random_range(0..3) == 0;
        for (from, row) in self.cut.iter_mut().enumerate() {
            for (to, cut) in row.iter_mut().enumerate() {
                *cut = if alone {
                    from == one || to == one
                } else {
                    (sides >> from ^ sides >> to) & 1 == 1
                };
            }
        }
    }

    fn start(&mut self, index: usize) {
        let seed: u64 = self.rng.random();
        let now = self.machines[index].clock.at(self.now);
        let timing = self.shape.timing();
        let machine = &self.machines[index];
        let program = match machine.seat {
            Some((seat, seats)) => {
                self.ledger.forgotten_at = self.now;
                let number = WALL_CLOCK_MS + self.now / MS - machine.behind_ms;
                let config = ElectorConfig {
                    timing,
                    directory: machine.directory.clone(),
                    ..ElectorConfig::new(seat, seats, number, seed)
                };
                Program::Elector(Box::new(Elector::new(now, config)), BTreeMap::new(), 0)
            }
            None => {
                self.ledger.hold((index, machine.process + 1), self.now);
                let seconds = self.lease_seconds(index);
                let lease = LeaseLength::new(Duration::from_secs(seconds)).expect("it is a lease");
                let seats: Vec<u8> = (1..=self.electors as u8).collect();
                let mut process = Process {
                    claimant: Claimant::new(node_of(index), lease, timing),
                    receiver: Receiver::new(node_of(index), 1_000, timing),
                    appended: BTreeMap::new(),
                };
                process.claimant.set_seats(now, &seats);
                process.receiver.set_seats(now, &seats);
                let subscribes = self.shape.has_subscribers && index.is_multiple_of(2);
                let wanted = if subscribes { PATTERN } else { CHANNEL };
                process.receiver.begin(now, name(wanted), 0, now);
                Program::Process(Box::new(process))
            }
        };
        let machine = &mut self.machines[index];
        machine.program = program;
        machine.process += 1;
        machine.wakes_at = None;
        self.wake(index, self.now);
    }

    /// Wakes a machine at this time, unless it is woken before.
    fn wake(&mut self, index: usize, at: Instant) {
        let machine = &mut self.machines[index];
        if machine.wakes_at.is_none_or(|earlier| at < earlier) {
            machine.wakes_at = Some(at);
            machine.wakes += 1;
            let process = machine.process;
            let wake = Event::Wake(machine.wakes);
            self.put(at, index, process, wake);
        }
    }

    pub fn claim(&mut self, machine: usize, role: &str) {
        self.at_process(machine, |process, now, _| {
            process.claimant.claim(now, name(role));
        });
    }

    fn release(&mut self, machine: usize, role: &str) {
        self.replicas.on_released(machine, &name(role));
        self.at_process(machine, |process, now, _| {
            process.claimant.release(now, &name(role));
        });
    }

    fn at_process(&mut self, index: usize, act: impl FnOnce(&mut Process, Time, &mut Ledger)) {
        let machine = &mut self.machines[index];
        if machine.paused_until <= self.now
            && let Program::Process(process) = &mut machine.program
        {
            act(process, machine.clock.at(self.now), &mut self.ledger);
            self.wake(index, self.now);
        }
    }

    fn send(&mut self, from: usize, to: usize, event: Event) {
        let is_lost = !self.heals && self.rng.random_range(0..30) == 0;
        if self.cut[from][to] || is_lost {
            return;
        }
        let slow = !self.heals && self.rng.random_range(0..20) == 0;
        let delay = if slow {
            self.rng.random_range(0..3 * SECOND)
        } else {
            self.rng.random_range(100..5 * MS)
        };
        let distance = if self.shape.is_far { 148 * MS } else { 0 };
        let process = self.machines[to].process;
        self.put(self.now + distance + delay, to, process, event);
    }

    fn put(&mut self, at: Instant, machine: usize, process: u64, event: Event) {
        let arrival = Arrival {
            machine,
            process,
            event,
        };
        self.schedule.put(Time::from_micros(at), arrival);
    }
}

impl PureWorld for World {
    fn play(&mut self) -> Result<(), String> {
        self.run(SECONDS)
    }

    fn summary(&mut self) -> Summary {
        Summary {
            nodes: self.spares,
            virtual_us: self.now,
            next_random: self.rng.random(),
        }
    }
}

pub fn name(role: &str) -> RoleName {
    RoleName::address(role).expect("it is a name")
}

fn node_of(machine: usize) -> NodeId {
    NodeId::from_bytes([machine as u8; 32])
}
