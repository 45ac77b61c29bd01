//! A mesh of real nodes in virtual time, for tests of programs.

#[cfg(feature = "internal")]
mod internal;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use rolecast::internal::NodeBuilderExt as _;
use rolecast::simulation::{NodeKey, Sight, Witness};
use rolecast::{MemberInfo, MeshSecret, Node, NodeBuilder};
use rolecast_protocol::Engine;
use tokio::runtime::Handle;

use crate::chaos::Faults;
use crate::network::rule::{Dice, Effect, Harm, Rule, RuleId};
use crate::network::{Edge, Network, Shape, Slot, address};
use crate::panics;
use crate::place::{NodePlace, seeded_bytes};
use crate::process::Process;
use crate::random::{Purpose, Stream, derive};
use crate::runtime::Programs;

/// A mesh of real nodes in virtual time, as [`check()`](crate::check()) hands it to a test; cheap to clone.
///
/// Nodes stand at *places*, numbered from 0 in the order in which they are first described or started.
/// Their clocks, sockets and random numbers are simulated; QUIC, TLS and everything above are the real thing.
/// The seed draws how long datagrams take on each path, how much that varies, and whether some are lost.
#[derive(Clone)]
pub struct Sim(Arc<Inner>);

/// Something that a test has broken, to be mended by itself with [`Sim::mend`]; [`Sim::heal`] mends everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage(RuleId);

struct Inner {
    seed: u64,
    network: Network,
    secret: MeshSecret,
    disk: rolecast::simulation::Disk,
    /// Without it, [`Sim::spawn`] starts its task in the main runtime.
    programs: Option<Programs>,
    faults: Arc<Faults>,
    /// The host names, each with its places.
    hosts: Arc<Mutex<BTreeMap<String, Vec<usize>>>>,
    state: Mutex<State>,
}

struct State {
    places: Vec<Spot>,
    /// How many rules were ever in force.
    rules: u32,
    /// The rules that [`Sim::heal`] lifts.
    broken: Vec<RuleId>,
    stream: Stream,
    /// Whether the nodes that are described next get no seeds.
    omits_seeds: bool,
    /// Whether a node without a state directory gets the key of its predecessor too.
    keeps_keys: bool,
}

/// A place and the process that is there.
#[derive(Default)]
struct Spot {
    place: NodePlace,
    addr: Option<SocketAddr>,
    process: Option<Process>,
    /// The runtime of that process's program, once it has a task.
    program: Option<Handle>,
    directories: Arc<Mutex<StateDirs>>,
    /// Whether its node has started, and not left.
    runs: Arc<AtomicBool>,
    entries: Arc<AtomicUsize>,
}

/// The state directories of one place, as far as they determine a node's id.
#[derive(Default)]
struct StateDirs {
    keys: BTreeMap<PathBuf, NodeKey>,
    /// The directory of the last node that started.
    last: Option<PathBuf>,
}

impl StateDirs {
    /// The key of a node that starts with this directory, and would otherwise generate `fresh`.
    fn key(&mut self, directory: Option<&Path>, fresh: NodeKey) -> NodeKey {
        self.last = directory.map(Path::to_owned);
        match directory {
            Some(path) => self.keys.entry(path.to_owned()).or_insert(fresh).clone(),
            None => fresh,
        }
    }
}

/// Notes whether a node runs, and what its engine keeps for its program.
struct Running(Arc<AtomicBool>, Arc<AtomicUsize>);

impl Witness for Running {
    fn saw(&mut self, engine: &Engine, sight: Sight<'_>) {
        if matches!(sight, Sight::AtRest) {
            self.1
                .store(engine.entries_for_programs(), Ordering::Relaxed);
        }
        let runs = !matches!(sight, Sight::Ended { .. });
        self.0.store(runs, Ordering::Relaxed);
    }
}

impl Sim {
    /// A mesh without nodes; must be made inside a runtime with a paused clock.
    pub(crate) fn new(seed: u64, programs: Option<Programs>, faults: Arc<Faults>) -> Self {
        let mut stream = Stream::new(seed, Purpose::Scenario, 0);
        let slowest_us = *stream.pick(&[200, 2_000, 20_000, 80_000]);
        let shape = Shape {
            latency_us: (slowest_us / 10, slowest_us),
            jitter_us: stream.magnitude(1, slowest_us),
        };
        let sim = Sim(Arc::new(Inner {
            seed,
            network: Network::start(seed, shape),
            secret: MeshSecret::from_bytes(seeded_bytes(seed, Purpose::Key, u64::MAX)),
            disk: rolecast::simulation::Disk::default(),
            programs,
            faults,
            hosts: Arc::default(),
            state: Mutex::new(State {
                places: Vec::new(),
                rules: 0,
                broken: Vec::new(),
                stream: Stream::new(seed, Purpose::Application, 0),
                omits_seeds: false,
                keeps_keys: false,
            }),
        }));
        if stream.percent(30) {
            let percent = u8::try_from(stream.between(1, 3)).expect("at most 3");
            sim.impose(None, Effect::Harm(Harm::Loss { percent }));
        }
        sim
    }

    /// The seed from which everything in this run follows.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.0.seed
    }

    /// How much virtual time has passed since the run began.
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_micros(self.0.network.now().as_micros())
    }

    /// Lets so much virtual time pass; `tokio::time::sleep` does the same.
    pub async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// Waits until `holds` says yes, which it is asked every 50 ms.
    ///
    /// # Panics
    /// If it has not said so within this time, even if it is still working on its answer: the test fails.
    #[track_caller]
    pub fn until(
        &self,
        within: Duration,
        mut holds: impl AsyncFnMut() -> bool,
    ) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        let wait = async move {
            while !holds().await {
                self.sleep(ASKED_EVERY).await;
            }
        };
        async move {
            if tokio::time::timeout(within, wait).await.is_err() {
                panics::blame(caller);
                panic!("the condition did not hold within {within:?}");
            }
        }
    }

    /// How many datagrams were sent so far, and how many bytes.
    #[must_use]
    pub fn sent(&self) -> (u64, u64) {
        let trace = self.0.network.trace();
        (trace.datagrams, trace.bytes)
    }

    /// A number below `bound` that follows from the seed, for the test's own choices.
    ///
    /// # Panics
    /// If the bound is 0.
    #[must_use]
    pub fn below(&self, bound: usize) -> usize {
        self.state().stream.index(bound)
    }

    /// Starts so many nodes at places of their own, and waits until each of them sees all nodes that run.
    ///
    /// # Panics
    /// If they do not see each other within a minute: something keeps them apart.
    #[must_use = "a node leaves the mesh when its last handle is dropped"]
    pub async fn start(&self, count: usize) -> Vec<Node> {
        let mut nodes = Vec::new();
        for _ in 0..count {
            let started = self.builder().start().await;
            nodes.push(started.expect("nothing is wrong with how the node was described"));
        }
        let running = self.state().running();
        for node in &nodes {
            let seen = node.channel("*");
            let met = seen.wait_for_holders(running).timeout(MEET_WITHIN).await;
            met.expect("nodes that reach each other meet within a minute");
        }
        nodes
    }

    /// Describes a node at the next place: with the mesh's secret, an address, and all other places as seeds.
    ///
    /// Whatever else the program says about its nodes may be added before [`NodeBuilder::start`].
    /// If it names a seed by its [host name](Sim::add_host_name), the node has only the program's seeds.
    /// A [store](NodeBuilder::store) and a [state directory](NodeBuilder::state_dir) lie on the place's simulated disk, where the next process at that place finds them.
    /// One of several [electors](NodeBuilder::elector) gets a state directory there even if you name none.
    pub fn builder(&self) -> NodeBuilder {
        self.builder_at(self.places())
    }

    /// Describes the next process at this place, with the address and the disk of those before. What was there before is killed.
    ///
    /// The node has the id of an earlier one only if both have the same [state directory](NodeBuilder::state_dir).
    /// The place may be the next one, as in [`Sim::builder`].
    ///
    /// # Panics
    /// If nothing was ever started at the place before this one.
    #[track_caller]
    pub fn builder_at(&self, place: usize) -> NodeBuilder {
        if place == self.places() {
            self.state().places.push(Spot::default());
        }
        self.crash(place);
        self.next_incarnation(place)
    }

    /// Starts another process at this place, as after a crash. What was there before is killed.
    ///
    /// The node gets the state directory of its predecessor, and no other setting. Without a state directory it has a new id.
    /// It runs when this returns, and the others see it a little later: [`Sim::meet`] waits for that.
    ///
    /// # Panics
    /// If nothing was ever started at this place.
    #[must_use = "a node leaves the mesh when its last handle is dropped"]
    pub async fn restart(&self, place: usize) -> Node {
        let directory = lock(&self.state().spot(place).directories).last.clone();
        let builder = self.builder_at(place);
        let builder = directory.into_iter().fold(builder, NodeBuilder::state_dir);
        let started = builder.start().await;
        started.expect("nothing is wrong with how the node was described")
    }

    /// Lets a host name resolve to this place, whatever port follows the name. The place need not exist yet.
    ///
    /// A name may have several places, and a place several names. No other name resolves.
    pub fn add_host_name(&self, place: usize, name: &str) {
        let mut hosts = lock(&self.0.hosts);
        hosts
            .entry(name.to_ascii_lowercase())
            .or_default()
            .push(place);
    }

    /// Sets the wall clock of the machine at this place, which [`Node::wall_clock`] reads. It runs on from there, also after a restart.
    ///
    /// All wall clocks start at the same time, in January 2027. Timers and `tokio::time::Instant` do not follow them.
    ///
    /// # Panics
    /// If nothing was ever started at this place, or if the time is before 1970.
    #[track_caller]
    pub fn set_wall_clock(&self, place: usize, time: SystemTime) {
        let since = time.duration_since(SystemTime::UNIX_EPOCH);
        let wall_ms = since.expect("a wall clock starts in 1970").as_millis() as u64;
        self.process(place).set_wall_clock(wall_ms);
        let now = self.0.network.now();
        self.state().places[place].place.set_wall_ms(now, wall_ms);
    }

    /// Waits until these nodes see each other, each in the incarnation in which it is, and none of the earlier processes at their places.
    ///
    /// [`Sim::start`] does so for those that it starts; after a restart or a partition it is for the test to say.
    ///
    /// ```
    /// # use rolecast_sim::Check;
    /// # Check::new().seeds(0..1).run(|sim| async move {
    /// let mut nodes = sim.start(3).await;
    /// nodes[1] = sim.restart(1).await;
    /// sim.meet(&nodes).await;
    /// assert_eq!(nodes[0].members().await.len(), 3);
    /// # });
    /// ```
    ///
    /// # Panics
    /// If they do not see each other within a minute: something keeps them apart, or one of them crashed or left.
    #[track_caller]
    pub fn meet<'a>(&self, nodes: impl IntoIterator<Item = &'a Node>) -> impl Future<Output = ()> {
        let nodes: Vec<Node> = nodes.into_iter().cloned().collect();
        self.until(MEET_WITHIN, async move || see_each_other(&nodes).await)
    }

    /// Kills the process at this place without a word: its node, and [all its tasks](Sim::spawn).
    ///
    /// As after `kill -9`, the destructors in those tasks do not run, until the test has ended. Other tasks that use the node see it closed.
    ///
    /// # Panics
    /// If nothing was ever started at this place.
    #[track_caller]
    pub fn crash(&self, place: usize) {
        let state = self.state();
        let spot = state.spot(place);
        let addr = spot.addr;
        let process = spot.process.clone();
        drop(state);
        if let Some(addr) = addr {
            self.0.network.close(addr);
        }
        process.iter().for_each(Process::kill);
    }

    /// Holds the process at this place up until [`Sim::resume`]: neither its node nor [its tasks](Sim::spawn) run.
    ///
    /// # Panics
    /// If nothing was ever started at this place.
    #[track_caller]
    pub fn pause(&self, place: usize) {
        self.process(place).pause();
    }

    /// Lets a process that was held up go on.
    ///
    /// # Panics
    /// If nothing was ever started at this place.
    #[track_caller]
    pub fn resume(&self, place: usize) {
        self.process(place).resume();
    }

    /// Runs a task in the process at this place.
    ///
    /// The task pauses and crashes with the process, and so does everything that it starts with `tokio::spawn`.
    ///
    /// # Panics
    /// If nothing was ever started at this place.
    #[track_caller]
    pub fn spawn(&self, place: usize, task: impl Future<Output = ()> + Send + 'static) {
        let process = self.process(place);
        match &self.0.programs {
            Some(programs) if !process.is_dead() => {
                process.spawn_in(&self.program_runtime(programs, &process), Box::pin(task));
            }
            _ => process.spawn(task),
        }
    }

    /// The runtime of the program in the present process of a place.
    fn program_runtime(&self, programs: &Programs, process: &Process) -> Handle {
        let network = &self.0.network;
        let since_start = self.now();
        let add = || {
            let label = (since_start.as_millis() as u64) << 16 | process.place() as u64;
            let seed = derive(self.0.seed, Purpose::Workload, label);
            programs.add(process.clone(), seed, network.started() + since_start)
        };
        let mut state = self.state();
        let program = &mut state.places[process.place()].program;
        program.get_or_insert_with(add).clone()
    }

    /// Nothing gets through between the places of one side and those of the other, in either direction, until [`Sim::heal`].
    ///
    /// # Panics
    /// If there is no such place yet.
    #[track_caller]
    pub fn partition(
        &self,
        one: impl IntoIterator<Item = usize>,
        other: impl IntoIterator<Item = usize>,
    ) -> Outage {
        let other: Vec<Slot> = other.into_iter().map(|place| self.slot(place)).collect();
        let one = one.into_iter().map(|place| self.slot(place));
        let edges = one.flat_map(|a| other.iter().flat_map(move |&b| [(a, b), (b, a)]));
        self.break_edges(Some(edges.collect()), Effect::Cut)
    }

    /// Nothing gets through from the first place to the second, until [`Sim::heal`]; the other direction works.
    ///
    /// # Panics
    /// If there is no such place yet.
    #[track_caller]
    pub fn cut(&self, from: usize, to: usize) -> Outage {
        self.break_edges(Some(vec![(self.slot(from), self.slot(to))]), Effect::Cut)
    }

    /// Cuts this place off from all existing places, in both directions, until [`Sim::heal`].
    ///
    /// # Panics
    /// If there is no such place yet.
    #[track_caller]
    pub fn isolate(&self, place: usize) -> Outage {
        let others = (0..self.places()).filter(|&other| other != place);
        self.partition([place], others.collect::<Vec<_>>())
    }

    /// A place at which something was started.
    #[track_caller]
    pub(crate) fn slot(&self, place: usize) -> Slot {
        let places = self.places();
        assert!(
            place < places,
            "there is no place {place}: {places} were started, from 0 on"
        );
        slot(place)
    }

    /// So many of a hundred datagrams are lost, until [`Sim::heal`].
    pub fn lose(&self, percent: u8) -> Outage {
        self.break_edges(None, Effect::Harm(Harm::Loss { percent }))
    }

    /// Every datagram takes longer by `by`, and by up to as much again, until [`Sim::heal`].
    pub fn slow(&self, by: Duration) -> Outage {
        let extra_us = u64::try_from(by.as_micros()).unwrap_or(u64::MAX / 4);
        let effect = Effect::Slow {
            extra_us,
            jitter_us: extra_us,
        };
        self.break_edges(None, effect)
    }

    /// Mends this and nothing else.
    pub fn mend(&self, broken: Outage) {
        self.state().broken.retain(|rule| *rule != broken.0);
        self.0.network.lift(broken.0);
    }

    /// Mends everything that was cut, lossy or slow.
    ///
    /// Crashed and held up processes stay as they are.
    pub fn heal(&self) {
        let broken = std::mem::take(&mut self.state().broken);
        for rule in broken {
            self.0.network.lift(rule);
        }
    }

    fn break_edges(&self, edges: Option<Vec<Edge>>, effect: Effect) -> Outage {
        let rule = self.impose(edges, effect);
        self.state().broken.push(rule);
        Outage(rule)
    }

    fn impose(&self, edges: Option<Vec<Edge>>, effect: Effect) -> RuleId {
        let number = {
            let mut state = self.state();
            state.rules += 1;
            state.rules
        };
        let dice = Dice {
            seed: self.0.seed,
            fault: number,
            part: 0,
        };
        let id = RuleId(u64::from(number));
        let edges = edges.map(|edges| edges.into_iter().collect());
        self.0.network.impose(id, Rule::new(edges, effect, dice));
        id
    }

    /// Describes the process that is next at this place.
    fn next_incarnation(&self, place: usize) -> NodeBuilder {
        let mut state = self.state();
        let keeps_keys = state.keeps_keys;
        let machine = &mut state.places[place].place;
        if !keeps_keys && !machine.is_fresh() {
            machine.change_key();
        }
        let next = machine.next(self.0.seed, slot(place), &self.0.network);
        let known = state.places.iter().take_while(|_| !state.omits_seeds);
        let seeds = known.filter_map(|spot| spot.addr);
        let seeds = seeds.filter(|seed| *seed != next.addr).collect();
        let spot = &mut state.places[place];
        spot.addr = Some(next.addr);
        spot.process = Some(next.process.clone());
        spot.program = None;
        spot.runs = Arc::default();
        let witness = Box::new(Running(Arc::clone(&spot.runs), Arc::clone(&spot.entries)));
        let mut environment = next.environment(&self.0.network, Some(witness));
        environment.seeds = seeds;
        if !keeps_keys {
            let directories = Arc::clone(&spot.directories);
            let fresh = next.key.clone();
            environment.key = Box::new(move |path| lock(&directories).key(path, fresh.clone()));
        }
        let hosts = Arc::clone(&self.0.hosts);
        Node::builder()
            .secret(&self.0.secret)
            .listen(next.addr)
            .resolver(move |name| resolve(&lock(&hosts), name))
            .disk(self.0.disk.of_machine(place))
            .environment(environment)
    }

    #[track_caller]
    fn process(&self, place: usize) -> Process {
        let process = self.state().spot(place).process.clone();
        process.unwrap_or_else(|| panic!("nothing was ever started at place {place}"))
    }

    /// How many places there are.
    pub(crate) fn places(&self) -> usize {
        self.state().places.len()
    }

    pub(crate) fn faults(&self) -> &Faults {
        &self.0.faults
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }
}

impl State {
    #[track_caller]
    fn spot(&self, place: usize) -> &Spot {
        let spot = self.places.get(place);
        spot.unwrap_or_else(|| panic!("nothing was ever started at place {place}"))
    }

    /// How many places have a node that was not killed and has not left.
    fn running(&self) -> usize {
        let is_killed = |spot: &Spot| spot.process.as_ref().is_none_or(Process::is_dead);
        let runs = |spot: &&Spot| !is_killed(spot) && spot.runs.load(Ordering::Relaxed);
        self.places.iter().filter(runs).count()
    }
}

impl fmt::Debug for Sim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sim")
            .field("seed", &self.0.seed)
            .field("now", &self.now())
            .finish_non_exhaustive()
    }
}

async fn see_each_other(nodes: &[Node]) -> bool {
    for node in nodes {
        let members = node.members().await;
        let sees = |other: &Node| {
            let mut incarnations = members.iter().map(|member| (member.id, member.epoch));
            incarnations.any(|incarnation| incarnation == (other.id(), other.epoch()))
        };
        let is_replaced = |member: &MemberInfo| {
            let mut successors = nodes.iter().filter(|other| other.addr() == member.addr);
            successors.any(|successor| successor.id() != member.id)
        };
        if !nodes.iter().all(sees) || members.iter().any(is_replaced) {
            return false;
        }
    }
    true
}

/// The addresses of a `HOST:PORT`.
fn resolve(hosts: &BTreeMap<String, Vec<usize>>, name: &str) -> Vec<SocketAddr> {
    let host = name.rsplit_once(':').map_or(name, |(host, _)| host);
    let places = hosts.get(&host.to_ascii_lowercase()).into_iter().flatten();
    places.map(|&place| address(slot(place), 0)).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn slot(place: usize) -> Slot {
    Slot::try_from(place).expect("there are fewer places than 65,536")
}

/// How often [`Sim::until`] asks.
const ASKED_EVERY: Duration = Duration::from_millis(50);
/// How long nodes that start may take to see each other.
const MEET_WITHIN: Duration = Duration::from_secs(60);
