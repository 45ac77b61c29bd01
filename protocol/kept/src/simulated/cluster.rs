//! Keepers with their drivers, their disks and the network between them, in virtual time.
//!
//! It checks what holds whatever the clients do: equal states at equal indexes, one reply to each query, turns within their budget, and the limit for the files.

mod workers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write as _};

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{Due, May, NodeId, RoleName, Schedule, Time};

use crate::simulated::SimDisk;
use crate::{
    Config, ConsumerId, Delivery, Envelope, Expiry, Format, Keeper, KeeperStatus, Kind, Now,
    OpenError, Order, Output, Participation, Properties, Query, QueryId, Reply, TURN_WORK, Trouble,
    ids_max, tally,
};

/// The node from which queries come, unless a test chooses another.
pub const CLIENT: NodeId = NodeId::from_bytes([7; 32]);
/// What a correct wall clock shows at the start.
pub const EPOCH_MS: u64 = 1_800_000_000_000;
/// The longest time that a message travels.
pub const DELAY_MS_MAX: u64 = 4_096;

pub struct Cluster {
    pub rng: ChaCha8Rng,
    pub now_ms: u64,
    pub bytes_max: u64,
    /// The budget of a turn, for the keepers that start from here on.
    pub turn_work: usize,
    /// The most lookups in the state that one half of a turn has made.
    pub looks_max: usize,
    /// The times for tickets in the last reply that had any.
    pub ticket_times: Vec<Option<u64>>,
    /// The roles and positions of the delayed messages that the leaders have reported as due.
    pub due: Vec<(RoleName, u64)>,
    /// The node from which the next queries come.
    pub client: NodeId,
    /// The rights with which keepers handle queries.
    pub may: May,
    pub nodes: Vec<Node>,
    pub network: Network,
    pub events: VecDeque<Event>,
    /// The hash of the state at each index; `None` while a recovery gives indexes another meaning.
    pub states: Option<BTreeMap<u64, u64>>,
    pub turns: u64,
    /// States are compared at the multiples of this index, and after each start.
    pub compared_every: u64,
    /// The turn that the last step has taken, if it has taken one.
    pub last_turn: Option<Turn>,
    /// What is under way to each node, and when its driver takes its next turn.
    schedule: Schedule<(usize, Input)>,
    queries: u64,
    workers: workers::Workers,
}

/// One half of a driver's loop: either the keeper handles its inputs, or it syncs.
#[derive(Clone, Copy)]
pub struct Turn {
    pub node: usize,
    pub is_flush: bool,
}

/// A machine. Its seat is its index plus one, unless it is a spare.
pub struct Node {
    pub seat: u8,
    /// The number of seats that it asks for.
    pub seats: u8,
    /// Whether its elector has the seat. That of a spare has not.
    pub is_seated: bool,
    pub disk: SimDisk,
    pub keeper: Option<Keeper>,
    pub wall_lead_ms: i64,
    /// The keeper's allowance of memory and its limit, as [`Keeper::fit_memory`] takes them.
    pub memory: Option<(u64, u64)>,
    /// No flush ends before this.
    pub stalled_until_ms: u64,
    inbox: VecDeque<Input>,
    /// When the flush that blocks the driver ends.
    flush_ms: Option<u64>,
    wake_ms: u64,
    unanswered: BTreeSet<QueryId>,
    checked_index: u64,
}

#[derive(Default)]
pub struct Network {
    /// The share of messages that are lost, that are repeated, and that are late by seconds.
    pub fault_rate: f64,
    /// The links that carry nothing, from one node to another.
    pub cut: BTreeSet<(usize, usize)>,
    /// Decides by sender, receiver and [`kind_of`] whether a message passes.
    pub filter: Option<Box<Filter>>,
    /// How often a keeper was sent another one's state.
    pub state_transfers: u64,
    /// Every message between keepers.
    pub tap: Option<Vec<Tapped>>,
}

/// An encoded message from one keeper to another.
pub struct Tapped {
    pub from: usize,
    pub to: usize,
    pub bytes: Vec<u8>,
}

pub type Filter = dyn FnMut(usize, usize, &str) -> bool;

pub enum Input {
    Message(usize, Envelope),
    /// What the machine says of its seat has changed.
    Seat,
    /// Its node is about to stop.
    Leaving,
    /// Its driver stops.
    HandOver,
    Query(QueryId, NodeId, Query),
    Workers(ConsumerId, BTreeSet<NodeId>),
    /// The timer of a worker's incarnation.
    Wake(ConsumerId, u64),
}

/// What clients and workers see.
#[derive(Debug)]
pub enum Event {
    /// `None` if the keeper has stopped, or was not running.
    Reply(QueryId, Option<Reply>),
    Order(usize, ConsumerId, Order),
    /// The worker beside this keeper has got these messages.
    Handed(usize, ConsumerId, Vec<Delivery>),
    Expired(Expiry),
    Stopped(usize),
}

impl Cluster {
    /// No keeper runs yet.
    pub fn new(seats: usize, bytes_max: u64, seed: u64) -> Self {
        let mut cluster = Cluster {
            rng: ChaCha8Rng::seed_from_u64(seed),
            now_ms: 0,
            bytes_max,
            turn_work: TURN_WORK,
            looks_max: 0,
            ticket_times: Vec::new(),
            due: Vec::new(),
            client: CLIENT,
            may: May::ALL,
            nodes: Vec::new(),
            network: Network::default(),
            events: VecDeque::new(),
            states: Some(BTreeMap::new()),
            turns: 0,
            compared_every: 1,
            last_turn: None,
            schedule: Schedule::default(),
            queries: 0,
            workers: workers::Workers::default(),
        };
        cluster.resize(seats);
        cluster
    }

    /// Changes the number of machines, and the number of seats that their keepers are started with.
    pub fn resize(&mut self, seats: usize) {
        for node in seats..self.nodes.len() {
            self.schedule.set_timeout(node, None);
        }
        self.nodes.truncate(seats);
        while self.nodes.len() < seats {
            self.add(self.nodes.len() as u8 + 1, 0);
        }
        for node in &mut self.nodes {
            node.seats = seats as u8;
        }
    }

    /// Makes a machine ask for a number of seats, at once if its keeper runs.
    pub fn ask_for_seats(&mut self, node: usize, seats: u8) {
        self.nodes[node].seats = seats;
        self.give(node, Input::Seat);
    }

    /// Adds a machine with an empty disk, and returns its index.
    pub fn add(&mut self, seat: u8, seats: u8) -> usize {
        self.nodes.push(Node {
            seat,
            seats,
            is_seated: self.nodes.iter().all(|node| node.seat != seat),
            disk: SimDisk::new(self.rng.random()),
            keeper: None,
            wall_lead_ms: 0,
            memory: None,
            stalled_until_ms: 0,
            inbox: VecDeque::new(),
            flush_ms: None,
            wake_ms: 0,
            unanswered: BTreeSet::new(),
            checked_index: 0,
        });
        self.all().for_each(|node| self.give(node, Input::Seat));
        self.nodes.len() - 1
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    pub fn now(&self, node: usize) -> Now {
        let lead_ms = self.nodes[node].wall_lead_ms;
        Now {
            time: Time::from_millis(self.now_ms),
            wall_ms: (EPOCH_MS + self.now_ms).saturating_add_signed(lead_ms),
        }
    }

    pub fn status(&self, node: usize) -> Option<KeeperStatus> {
        self.nodes.get(node)?.keeper.as_ref().map(Keeper::status)
    }

    pub fn leader(&self) -> Option<usize> {
        self.all()
            .find(|node| self.status(*node).is_some_and(|status| status.is_leader))
    }

    /// One line for each keeper, for the message of a failure.
    pub fn describe(&self) -> String {
        let line = |node: usize| {
            let damage = self.nodes[node].keeper.as_ref().and_then(Keeper::damage);
            format!("\n  {:?} {damage:?}", self.status(node))
        };
        format!(
            "at {} ms:{}",
            self.now_ms,
            self.all().map(line).collect::<String>()
        )
    }

    /// The settings of a machine's keeper, without a seed.
    pub fn config(&self, node: usize) -> Config {
        Config {
            seat: self.nodes[node].seat,
            seats: self.nodes[node].seats,
            bytes_max: self.bytes_max,
            ids_max: ids_max(self.bytes_max, None),
            turn_work: self.turn_work,
            seed: 0,
        }
    }

    /// Starts a keeper unless it runs. An injected fault may stop it at once.
    pub fn start(&mut self, node: usize) {
        if self.nodes[node].keeper.is_some() {
            return;
        }
        let config = Config {
            seed: self.rng.random(),
            ..self.config(node)
        };
        let disk = Box::new(self.nodes[node].disk.clone());
        match Keeper::open(self.now(node), config, disk) {
            Ok(keeper) => {
                let own = &mut self.nodes[node];
                own.keeper = Some(keeper);
                own.wake_ms = self.now_ms;
                own.checked_index = 0;
                own.inbox.push_back(Input::Seat);
            }
            Err(OpenError::Io(error)) => self.on_error(node, &error),
            Err(error) => panic!("node {node} does not start: {error}"),
        }
    }

    /// Kills a keeper's process. The cache of its disk survives.
    pub fn kill(&mut self, node: usize) {
        let own = &mut self.nodes[node];
        own.keeper = None;
        own.flush_ms = None;
        own.disk.lock().fails_after = None;
        let queued = own.inbox.drain(..).filter_map(|input| match input {
            Input::Query(id, ..) => Some(id),
            _ => None,
        });
        let ids = queued.chain(std::mem::take(&mut own.unanswered));
        for id in Vec::from_iter(ids) {
            self.on_reply(node, id, None);
        }
        self.end_workers(node, None);
        self.events.push_back(Event::Stopped(node));
    }

    /// Stops a keeper in good order.
    pub fn stop(&mut self, node: usize) {
        if let Some(keeper) = self.nodes[node].keeper.take() {
            keeper.close().expect("no fault is injected");
        }
        self.kill(node);
    }

    pub fn cut_power(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].disk.lock().cut_power();
    }

    pub fn start_all(&mut self) {
        self.all().for_each(|node| self.start(node));
    }

    pub fn cut_all_power(&mut self) {
        self.all().for_each(|node| self.cut_power(node));
    }

    pub fn participation(&self, node: usize) -> Option<Participation> {
        Some(self.status(node)?.affiliation?.participation)
    }

    /// Whether there is a leader, and all keepers vote as members and have all that is committed.
    pub fn is_healthy(&self) -> bool {
        let leader = self.leader().and_then(|node| self.status(node));
        let index = leader.map(|status| status.commit_index);
        self.all().all(|node| {
            self.status(node).is_some_and(|status| {
                status.trouble.is_none()
                    && status
                        .affiliation
                        .is_some_and(|own| own.members.is_some() && own.format == Format::LATEST)
                    && status.missing == 0
                    && Some(status.commit_index) == index
            })
        })
    }

    /// Sends a query that arrives after a delay.
    pub fn query(&mut self, node: usize, query: Query, delay_ms: u64) -> QueryId {
        self.queries += 1;
        let id = QueryId(self.queries);
        self.send(node, Input::Query(id, self.client, query), delay_ms);
        id
    }

    /// Hands something to a keeper's driver.
    pub fn give(&mut self, node: usize, input: Input) {
        if let Input::Wake(id, incarnation) = &input {
            return self.wake_worker(node, id, *incarnation);
        }
        match (self.nodes.get_mut(node), input) {
            (Some(own), input) if own.keeper.is_some() => own.inbox.push_back(input),
            (_, Input::Query(id, ..)) => self.on_reply(node, id, None),
            _ => {}
        }
    }

    /// Does the next thing; returns false if there is nothing to do up to that time.
    pub fn step(&mut self, until_ms: u64) -> bool {
        for (index, node) in self.nodes.iter().enumerate() {
            self.schedule
                .set_timeout(index, node.due_ms().map(Time::from_millis));
        }
        let due = self.schedule.take_until(Time::from_millis(until_ms));
        self.now_ms = self.schedule.now().as_micros() / 1_000;
        self.last_turn = None;
        match due {
            None => return false,
            Some(Due::Event((node, input))) => self.give(node, input),
            Some(Due::Timeout(node)) => match self.turn(node) {
                Ok(()) => self.carry_out(node),
                Err(error) => self.on_error(node, &error),
            },
        }
        true
    }

    /// Either hands in what has arrived, or ends the flush after that.
    fn turn(&mut self, node: usize) -> io::Result<()> {
        let now = self.now(node);
        let others = self.all().filter(move |other| *other != node);
        let own = &mut self.nodes[node];
        let keeper = own.keeper.as_mut().expect("it was due");
        let is_flush = own.flush_ms.take().is_some();
        self.last_turn = Some(Turn { node, is_flush });
        tally::take();
        if is_flush {
            keeper.flush()?;
            own.wake_ms = keeper.poll_timeout().as_micros().div_ceil(1_000);
            self.check_work(node);
            self.check(node);
            return Ok(());
        }
        self.turns += 1;
        if let Some((allowance, limit)) = own.memory {
            keeper.fit_memory(allowance, limit);
        }
        while keeper.takes_inputs()
            && let Some(input) = own.inbox.pop_front()
        {
            match input {
                Input::Message(from, envelope) => {
                    keeper.handle_message(now, id_of(from), envelope)?;
                }
                Input::Seat => {
                    keeper.set_seats(own.seats);
                    keeper.set_seated(own.is_seated);
                    keeper.set_nodes(&others.clone().map(id_of).collect());
                }
                Input::Leaving => keeper.announce_leaving(),
                Input::HandOver => keeper.hand_over()?,
                Input::Query(id, from, query) => {
                    own.unanswered.insert(id);
                    keeper.handle_query(now, id, from, &self.may, query)?;
                }
                Input::Workers(consumer, nodes) => keeper.set_workers(&consumer, nodes),
                Input::Wake(..) => unreachable!("`give` handles it"),
            }
        }
        own.flush_ms = Some(self.now_ms + self.rng.random_range(1..4));
        keeper.advance(now)?;
        self.check_work(node);
        Ok(())
    }

    /// No turn does work in proportion to a backlog.
    fn check_work(&mut self, node: usize) {
        let tally = tally::take();
        self.looks_max = self.looks_max.max(tally.looks);
        assert!(
            tally.indexed <= self.turn_work,
            "node {node} has indexed {} messages in a turn with a budget of {}",
            tally.indexed,
            self.turn_work
        );
    }

    fn carry_out(&mut self, node: usize) {
        while let Some(output) = (self.nodes[node].keeper.as_mut()).and_then(Keeper::poll_output) {
            let event = match output {
                Output::Send(to, envelope) => {
                    self.transmit(node, to.as_bytes()[0].into(), envelope);
                    continue;
                }
                Output::Reply(id, mut reply) => {
                    let is_first = self.nodes[node].unanswered.remove(&id);
                    assert!(is_first, "{id:?} has a second reply: {reply:?}");
                    if let Reply::Stored(_, annotations) | Reply::FullWithRepeats(_, annotations) =
                        &mut reply
                    {
                        self.ticket_times =
                            annotations.drain(..).map(|one| one.stored_ms).collect();
                    }
                    self.on_reply(node, id, Some(reply));
                    continue;
                }
                Output::Consumer(consumer, order) => {
                    if matches!(order, Order::Retire) {
                        self.end_workers(node, Some(&consumer));
                    }
                    Event::Order(node, consumer, order)
                }
                Output::Expired(expiry) => Event::Expired(expiry),
                Output::Due(role, positions) => {
                    let due = positions.into_iter().map(|at| (role.clone(), at));
                    self.due.extend(due);
                    continue;
                }
                Output::Unclaimed(_) | Output::Skipped(..) => continue,
            };
            self.events.push_back(event);
        }
    }

    fn transmit(&mut self, from: usize, to: usize, envelope: Envelope) {
        if let Some(tap) = &mut self.network.tap {
            tap.push(Tapped {
                from,
                to,
                bytes: postcard::to_vec(&envelope).expect("it encodes"),
            });
        }
        if let Some(filter) = &mut self.network.filter
            && !filter(from, to, kind_of(&envelope))
        {
            return;
        }
        let trouble = self.status(to).and_then(|status| status.trouble);
        if trouble == Some(Trouble::CatchingUp) && kind_of(&envelope) == "Pieces" {
            self.network.state_transfers += 1;
        }
        let rate = self.network.fault_rate;
        if self.network.cut.contains(&(from, to)) || self.rng.random_bool(rate) {
            return;
        }
        if self.rng.random_bool(rate) {
            let delay_ms = self.delay_ms();
            self.send(to, Input::Message(from, envelope.clone()), delay_ms);
        }
        let delay_ms = self.delay_ms();
        self.send(to, Input::Message(from, envelope), delay_ms);
    }

    pub fn delay_ms(&mut self) -> u64 {
        if self.rng.random_bool(self.network.fault_rate) {
            DELAY_MS_MAX >> self.rng.random_range(0..10)
        } else {
            self.rng.random_range(1..4)
        }
    }

    fn send(&mut self, node: usize, input: Input, delay_ms: u64) {
        let at = Time::from_millis(self.now_ms + delay_ms);
        self.schedule.put(at, (node, input));
    }

    /// Only an injected fault may stop a keeper, or a disk that is too full to begin a store.
    fn on_error(&mut self, node: usize, error: &io::Error) {
        let is_injected = {
            let disk = self.nodes[node].disk.lock();
            disk.fails_after == Some(0) || disk.scarcity.is_some()
        };
        let is_empty = self.status(node).is_none_or(|status| status.bytes <= 8_192);
        assert!(
            is_injected || is_empty && error.kind() == io::ErrorKind::StorageFull,
            "node {node} has stopped: {error}, {}",
            self.describe()
        );
        if self.rng.random() {
            self.kill(node);
        } else {
            self.cut_power(node);
        }
    }

    fn check(&mut self, node: usize) {
        let own = &mut self.nodes[node];
        let keeper = own.keeper.as_ref().expect("it has just run");
        let index = keeper.store().marks().commit_index;
        let is_due = own.checked_index == 0 || index.is_multiple_of(self.compared_every);
        let is_new = std::mem::replace(&mut own.checked_index, index) != index;
        if let Some(states) = &mut self.states
            && is_new
            && is_due
            && keeper.damage().is_none()
        {
            let (_, hash) = keeper.fingerprint();
            assert!(
                *states.entry(index).or_insert(hash) == hash,
                "node {node} has another state at index {index}, {}",
                self.describe()
            );
        }
        let bytes = self.nodes[node].disk.lock().bytes();
        assert!(
            bytes <= self.bytes_max,
            "node {node} has {bytes} bytes of files, {}",
            self.describe()
        );
    }

    /// How many queries the keepers have not answered yet, apart from the workers' long polls.
    pub fn unanswered(&self) -> usize {
        let all = self.nodes.iter().flat_map(|node| &node.unanswered);
        all.filter(|id| !self.workers.is_polling(**id)).count()
    }
}

impl Node {
    fn due_ms(&self) -> Option<u64> {
        self.keeper.as_ref()?;
        Some(match self.flush_ms {
            Some(flush_ms) => flush_ms.max(self.stalled_until_ms),
            None if self.inbox.is_empty() => self.wake_ms,
            None => 0,
        })
    }
}

pub const PLAIN: Properties<'static> = Properties {
    origin: CLIENT,
    kind: Kind::Plain,
    ttl_ms: 7 * 24 * 3_600_000,
    delay_ms: 0,
    id: "",
    key: "",
    headers: "",
};

pub fn role(name: &str) -> RoleName {
    RoleName::new(name).expect("it is valid")
}

pub fn consumer(role_name: &str, name: &str) -> ConsumerId {
    ConsumerId {
        role: role(role_name),
        name: name.to_owned(),
    }
}

fn id_of(node: usize) -> NodeId {
    NodeId::from_bytes([node as u8; 32])
}

/// What a message between keepers is. Only its debug output tells.
fn kind_of(envelope: &Envelope) -> &'static str {
    let mut start = [0; 256];
    // It fails where the buffer ends.
    let _ = write!(&mut start[..], "{envelope:?}");
    let start = String::from_utf8_lossy(&start);
    let kinds = [
        "Report",
        "Pieces",
        "Copies",
        "Fetch",
        "RequestVote",
        "Vote",
        "Append",
    ];
    let kind = kinds.into_iter().find(|kind| start.contains(kind));
    kind.unwrap_or("other")
}
