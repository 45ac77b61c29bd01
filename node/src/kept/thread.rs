//! A keeper's thread. It alone touches the store, so a disk that stalls holds up neither the node nor its elector.
//!
//! The thread works in *turns*: it handles all waiting inputs, syncs once, and sends the outputs (group commit).
//! On a simulated disk, a task of the node takes the thread's place.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
#[cfg(feature = "simulation")]
use rolecast_kept::simulated::SimDisk;
use rolecast_kept::{
    ANCHOR_FILE, BYTES_MIN, Config, ConsumerId, Disk, Envelope, Health, Keeper, KeeperStatus,
    Losses, Now, OpenError, Order, Output, Participation, Query, QueryId, Reply, TICK, Trouble,
    is_scarcity,
};
use rolecast_membership::{May, Right, RoleName};
use rolecast_membership::{NodeId, Time};
use tokio::sync::mpsc::UnboundedSender;

use super::directory::{Directory, Lock};
use super::meter::{Meter, Metered};
use super::notices::Notices;
use crate::Responder;
use crate::electors::{KeeperNeeds, OwnSeat, Seating};
use crate::error::StartError;
use crate::node::layer::{Core, check_directory};
use crate::runtime::memory::{Charge, Share};
use crate::runtime::{decode, encode};

/// The bytes of messages and queries that may wait for the thread, and the overhead of each.
const WAITING_BYTES_MAX: usize = 64 << 20;
const INPUT_BYTES: usize = 512;
/// How much one turn handles.
const TURN_BYTES: usize = 8 << 20;
/// The pause before a store that lacked space, memory or descriptors is opened again.
const REOPEN_AFTER: Duration = Duration::from_secs(2);
/// The pause after any other error. It is longer, because each try reads the whole store from the disk.
const REOPEN_FAILED_AFTER: Duration = Duration::from_secs(10);
/// How often the thread checks that its store was not deleted. An idle keeper does not notice that otherwise.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// How long a sync takes on a simulated disk.
#[cfg(feature = "simulation")]
const SIMULATED_SYNC: Duration = Duration::from_millis(1);
const DELETED: &str = "its store was deleted or moved: restart the node if the other keepers work, and otherwise try `rolecast kept backup` first";
const LOOKING: &str = "its node is looking for the mesh";

/// A store that was opened and verified, before its node runs.
pub(crate) struct OpenStore {
    pub(super) config: Config,
    path: PathBuf,
    keeper: Option<Keeper>,
    /// Set if space, memory or descriptors were too scarce to open the store. The node runs without its keeper until that is over.
    start_error: Option<io::Error>,
    medium: Medium,
    meter: Arc<Meter>,
}

/// Whether a store is in real files or on a simulated disk.
enum Medium {
    Files(Lock),
    #[cfg(feature = "simulation")]
    Simulated(SimDisk),
}

/// A message to the keeper's thread.
pub(super) enum Input {
    /// Encoded messages of the keeper at a node.
    Packet(NodeId, Bytes),
    Query(NodeId, Bytes, Responder),
    Workers(ConsumerId, BTreeSet<NodeId>),
    Seat(OwnSeat),
    /// The other nodes that have a keeper.
    Nodes(BTreeSet<NodeId>),
    /// The node of another keeper has stopped acknowledging.
    Silent(NodeId),
    Stop,
}

/// A message from the thread to the keeper's task.
pub(super) enum Event {
    Packet(NodeId, Packet),
    Consumer(ConsumerId, Order),
    /// The delayed messages at these positions are due.
    Due(RoleName, Vec<u64>),
    /// A role has messages and no consumer or worker, and a daemon starts its program on demand.
    Unclaimed(RoleName),
    /// The keeper has failed, so it serves no consumer.
    Failed,
}

/// Encoded messages for another keeper.
#[derive(Default)]
pub(super) struct Packet {
    pub(super) bytes: Vec<u8>,
    pub(super) has_append: bool,
}

/// A handle for sending inputs to the thread.
#[derive(Clone)]
pub(super) struct Inputs {
    sender: mpsc::Sender<Input>,
    /// Wakes the task that takes the thread's place in a simulation.
    #[cfg(feature = "simulation")]
    arrived: Arc<tokio::sync::Notify>,
    waiting_bytes: Arc<AtomicUsize>,
}

impl OpenStore {
    /// Blocks until the whole store is read.
    pub(crate) fn open(path: PathBuf, config: Config, wall_ms: u64) -> Result<Self, StartError> {
        check_limit(&path, &config)?;
        let lock = Directory::lock(&path).map_err(|error| {
            let problem = match error.kind() {
                io::ErrorKind::WouldBlock => {
                    "another keeper uses it: give each one a directory of its own".to_owned()
                }
                io::ErrorKind::AlreadyExists => "it is not a directory".to_owned(),
                _ => error.to_string(),
            };
            unusable(&path, problem)
        })?;
        Self::load(path, Medium::Files(lock), config, wall_ms)
    }

    /// Finds the errors that [`open`](Self::open) would meet, except for another keeper's lock. It changes nothing.
    pub(crate) fn check(path: &Path, config: &Config) -> Result<(), StartError> {
        check_limit(path, config)?;
        let inspect = || {
            check_directory(path)?;
            if !path.exists() {
                return Ok(());
            }
            Keeper::check(config, &mut Directory::open(path.to_owned())?)
        };
        inspect().map_err(|error| unusable(path, error.to_string()))
    }

    /// Opens a store on a simulated disk.
    #[cfg(feature = "simulation")]
    pub(crate) fn simulated(
        path: PathBuf,
        disk: SimDisk,
        config: Config,
        wall_ms: u64,
    ) -> Result<Self, StartError> {
        check_limit(&path, &config)?;
        Self::load(path, Medium::Simulated(disk), config, wall_ms)
    }

    fn load(
        path: PathBuf,
        medium: Medium,
        config: Config,
        wall_ms: u64,
    ) -> Result<Self, StartError> {
        let mut store = OpenStore {
            config,
            path,
            keeper: None,
            start_error: None,
            medium,
            meter: Arc::default(),
        };
        let time = Time::ZERO;
        match store.reopen(Now { time, wall_ms }) {
            Ok(()) => Ok(store),
            Err(OpenError::Io(error)) if is_scarcity(&error) => {
                store.start_error = Some(error);
                Ok(store)
            }
            Err(error) => Err(unusable(&store.path, error.to_string())),
        }
    }

    /// Makes the next reads return what the disk holds. After a failed sync, the cache may have data that will never be written.
    fn drop_cache(&self) -> io::Result<()> {
        match &self.medium {
            Medium::Files(lock) => self.meter.read(|| lock.drop_cache(&self.path)),
            #[cfg(feature = "simulation")]
            Medium::Simulated(disk) => {
                disk.lock().cut_power_keeping(1.0);
                Ok(())
            }
        }
    }

    fn reopen(&mut self, now: Now) -> Result<(), OpenError> {
        // With the same seed, the keeper would draw the same incarnation as before.
        self.config.seed = self.config.seed.wrapping_add(1);
        let disk: Box<dyn Disk> = match &self.medium {
            Medium::Files(_) => Box::new(Metered {
                disk: Directory::open(self.path.clone())?,
                meter: Arc::clone(&self.meter),
            }),
            #[cfg(feature = "simulation")]
            Medium::Simulated(disk) => Box::new(disk.clone()),
        };
        let keeper = Keeper::open(now, self.config, disk);
        // The syncs of the opening belong to no turn, and would make the disk seem slow.
        self.meter.take_syncs();
        let keeper = keeper?;
        if let Some(damage) = keeper.damage() {
            tracing::error!(
                store = %self.path.display(), damage,
                "the store is damaged: it is replaced from the other keepers if a majority of theirs is intact; otherwise run `rolecast kept recover`"
            );
        }
        if keeper.is_new() {
            tracing::warn!(
                target: "rolecast::kept::first_start",
                store = %self.path.display(),
                "the store is empty, as on a first start; if it should hold messages, stop this node and check the path and its mount"
            );
        }
        self.keeper = Some(keeper);
        Ok(())
    }
}

fn check_limit(path: &Path, config: &Config) -> Result<(), StartError> {
    let bytes_max = config.bytes_max;
    if bytes_max < BYTES_MIN {
        let problem = format!("a store needs at least 4 MiB, and the limit is {bytes_max} bytes");
        return Err(unusable(path, problem));
    }
    Ok(())
}

fn unusable(path: &Path, problem: String) -> StartError {
    let path = path.to_owned();
    StartError::Store { path, problem }
}

impl Inputs {
    /// Sends an input from a peer or a client. Returns the input if the thread's queue is full.
    pub(super) fn offer(&self, input: Input) -> Option<Input> {
        if self.waiting_bytes.load(Ordering::Relaxed) > WAITING_BYTES_MAX {
            return Some(input);
        }
        self.send(input);
        None
    }

    pub(super) fn send(&self, input: Input) {
        self.waiting_bytes
            .fetch_add(input.bytes(), Ordering::Relaxed);
        // The thread ends only with its node.
        let _ = self.sender.send(input);
        #[cfg(feature = "simulation")]
        self.arrived.notify_one();
    }
}

impl Input {
    fn bytes(&self) -> usize {
        match self {
            Input::Packet(_, bytes) | Input::Query(_, bytes, _) => INPUT_BYTES + bytes.len(),
            _ => INPUT_BYTES,
        }
    }
}

/// Starts the thread. `events` is dropped when the store is closed.
pub(super) fn spawn(
    core: &Core,
    store: OpenStore,
    events: UnboundedSender<Event>,
) -> io::Result<Inputs> {
    let (sender, inputs) = mpsc::channel();
    let waiting_bytes = Arc::new(AtomicUsize::new(0));
    core.keepers().pulse.lock().meter = Arc::clone(&store.meter);
    let mut thread = KeeperThread {
        store,
        memory: core.memory().charge(Share::Store, 0),
        core: core.clone(),
        inputs,
        waiting_bytes: Arc::clone(&waiting_bytes),
        responders: BTreeMap::new(),
        queries: 0,
        seat: *core.electors().watch_own_seat().borrow(),
        nodes: BTreeSet::new(),
        is_stopping: false,
        is_deleted: false,
        failure: None,
        has_stale_cache: false,
        reopen_at: None,
        published_at: Time::ZERO,
        notices: Notices::default(),
        events,
    };
    if let Some(error) = thread.store.start_error.take() {
        thread.fail(&error);
    }
    thread.publish();
    let inputs = Inputs {
        sender,
        #[cfg(feature = "simulation")]
        arrived: Arc::default(),
        waiting_bytes,
    };
    #[cfg(feature = "simulation")]
    if let Medium::Simulated(disk) = &thread.store.medium {
        let disk = disk.clone();
        core.spawn(thread.run_simulated(disk, Arc::clone(&inputs.arrived)));
        return Ok(inputs);
    }
    // A thread inherits neither the node's span nor a subscriber that is not the global one.
    let span = tracing::Span::current();
    let log = tracing::dispatcher::get_default(Clone::clone);
    let run = move || tracing::dispatcher::with_default(&log, || span.in_scope(|| thread.run()));
    std::thread::Builder::new()
        .name("rolecast-store".to_owned())
        .spawn(run)?;
    Ok(inputs)
}

/// The thread's state. Fields are dropped in order, so the directory is unlocked before the task sees `events` close.
struct KeeperThread {
    store: OpenStore,
    memory: Charge,
    core: Core,
    inputs: mpsc::Receiver<Input>,
    waiting_bytes: Arc<AtomicUsize>,
    responders: BTreeMap<QueryId, Responder>,
    queries: u64,
    seat: OwnSeat,
    nodes: BTreeSet<NodeId>,
    is_stopping: bool,
    is_deleted: bool,
    /// Why there is no keeper.
    failure: Option<String>,
    /// Whether an error may have left data in the cache that is not on the disk.
    has_stale_cache: bool,
    reopen_at: Option<Time>,
    published_at: Time,
    notices: Notices,
    events: UnboundedSender<Event>,
}

impl KeeperThread {
    fn run(mut self) {
        let mut check_at = Time::ZERO;
        while !self.is_stopping {
            if self.now().time >= check_at {
                check_at = self.now().time + CHECK_EVERY;
                self.check_presence();
            }
            let first = match self.inputs.recv_timeout(self.idle_time()) {
                Err(mpsc::RecvTimeoutError::Disconnected) => Some(Input::Stop),
                first => first.ok(),
            };
            let began = self.now().time;
            self.begin_turn(first);
            let now = self.now().time;
            self.notices.on_work(now.since(began), now);
            self.flush();
            self.end_turn();
        }
        self.close();
    }

    /// Runs the thread's loop as a task of a simulated process. Each sync takes virtual time, so a crash can interrupt it.
    #[cfg(feature = "simulation")]
    async fn run_simulated(mut self, disk: SimDisk, arrived: Arc<tokio::sync::Notify>) {
        let meter = Arc::clone(&self.store.meter);
        while !self.is_stopping {
            if self.waiting_bytes.load(Ordering::Relaxed) == 0 {
                // The turn is due after a timeout too.
                let _ = tokio::time::timeout(self.idle_time(), arrived.notified()).await;
            }
            let first = match self.inputs.try_recv() {
                Err(mpsc::TryRecvError::Disconnected) => Some(Input::Stop),
                first => first.ok(),
            };
            let earlier_syncs = disk.lock().counts.syncs;
            self.begin_turn(first);
            tokio::time::sleep(SIMULATED_SYNC).await;
            while disk.lock().is_stalled {
                meter.simulate(0, tokio::time::sleep(TICK)).await;
            }
            self.flush();
            let syncs = disk.lock().counts.syncs - earlier_syncs;
            let time = disk.lock().sync_time * syncs as u32;
            let synced = async {
                if !time.is_zero() {
                    tokio::time::sleep(time).await;
                }
            };
            meter.simulate(syncs, synced).await;
            self.end_turn();
        }
        self.close();
    }

    fn close(&mut self) {
        let keeper = self.store.keeper.take().filter(|_| !self.is_deleted);
        if let Some(Err(error)) = keeper.map(Keeper::close) {
            tracing::warn!(%error, "the keeper cannot record where its log ends");
        }
    }

    /// Whether the node has looked for its mesh. A single keeper must not work before that, because another node may be running a copy of its directory.
    fn has_looked_for_mesh(&self) -> bool {
        self.seat.seating != Seating::Looking
    }

    /// The keeper, once it may work.
    fn working_keeper(&mut self) -> Option<&mut Keeper> {
        let has_looked_for_mesh = self.has_looked_for_mesh();
        self.store.keeper.as_mut().filter(|_| has_looked_for_mesh)
    }

    /// Tells the keeper what it has to know of its node and of the mesh.
    fn describe_mesh(&mut self) {
        let has_looked_for_mesh = self.has_looked_for_mesh();
        if let Some(keeper) = self.store.keeper.as_mut().filter(|_| has_looked_for_mesh) {
            keeper.set_seats(self.seat.seats);
            keeper.set_seated(self.seat.seating == Seating::Seated);
            keeper.set_nodes(&self.nodes);
            if self.seat.is_leaving {
                keeper.announce_leaving();
            }
        }
    }

    /// Checks whether the store was deleted. The keeper then keeps running until it has to write, because its open files may be the last copy.
    fn check_presence(&mut self) {
        let keeper = self.store.keeper.as_ref();
        let is_intact = keeper.is_some_and(|keeper| keeper.damage().is_none());
        let anchor = self.store.path.join(ANCHOR_FILE);
        let exists = self.store.meter.read(|| anchor.try_exists());
        self.is_deleted = is_intact && matches!(exists, Ok(false));
    }

    /// How long the thread may wait for an input.
    fn idle_time(&self) -> Duration {
        let keeper = self
            .store
            .keeper
            .as_ref()
            .filter(|_| self.has_looked_for_mesh());
        keeper.map_or(TICK, |keeper| keeper.poll_timeout().since(self.now().time))
    }

    /// Handles the inputs that have arrived, and sends what need not wait for the sync.
    fn begin_turn(&mut self, mut next: Option<Input>) {
        let mut bytes = 0;
        while let Some(input) = next.take() {
            bytes += input.bytes();
            self.is_stopping |= matches!(input, Input::Stop);
            if let Err(error) = self.handle(input) {
                self.fail(&error);
            }
            if bytes < TURN_BYTES && self.store.keeper.as_ref().is_none_or(Keeper::takes_inputs) {
                next = self.inputs.try_recv().ok();
            }
        }
        self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if let Err(error) = self.advance() {
            self.fail(&error);
        }
        self.carry_out();
    }

    fn flush(&mut self) {
        if let Some(keeper) = self.working_keeper()
            && let Err(error) = keeper.flush()
        {
            self.fail(&error);
        }
    }

    /// Sends what has waited for the sync.
    fn end_turn(&mut self) {
        let now = self.now();
        if let Some(syncs) = self.store.meter.take_syncs()
            && let Some(keeper) = &mut self.store.keeper
        {
            keeper.handle_syncs(now, syncs);
        }
        self.carry_out();
        if self.now().time.since(self.published_at) >= TICK / 4 {
            self.publish();
        }
    }

    fn now(&self) -> Now {
        Now {
            time: self.core.clock().now_with_sleep(),
            wall_ms: self.core.clock().wall_ms(),
        }
    }

    fn handle(&mut self, input: Input) -> io::Result<()> {
        let now = self.now();
        match &input {
            Input::Seat(seat) => self.seat = *seat,
            Input::Nodes(nodes) => self.nodes.clone_from(nodes),
            _ => {}
        }
        let has_looked_for_mesh = self.has_looked_for_mesh();
        let Some(keeper) = &mut self.store.keeper else {
            if let Input::Query(_, query, responder) = input {
                let reply = match (decode(&query), self.status()) {
                    (Some(Query::Status), status) => Reply::Status(status),
                    (_, status) => Reply::Unavailable(status.trouble.unwrap_or(Trouble::Busy)),
                };
                send_reply(responder, &reply);
            }
            return Ok(());
        };
        match input {
            Input::Packet(from, packet) => {
                let mut rest = &packet[..];
                while let Ok((envelope, after)) = postcard::take_from_bytes::<Envelope>(rest) {
                    keeper.handle_message(now, from, envelope)?;
                    rest = after;
                }
            }
            Input::Query(from, query, responder) => match decode(&query) {
                Some(Query::Status) if self.is_deleted || !has_looked_for_mesh => {
                    send_reply(responder, &Reply::Status(self.status()));
                }
                Some(query) => {
                    self.queries += 1;
                    let id = QueryId(self.queries);
                    let may = self.core.rights_of(from);
                    if let Some((right, role)) = missing_right(&query, &may) {
                        self.core.log_refusal(from, right, role.as_str());
                    }
                    self.responders.insert(id, responder);
                    keeper.handle_query(now, id, from, &may, query)?;
                }
                None => send_reply(responder, &Reply::Refused),
            },
            Input::Workers(consumer, nodes) => keeper.set_workers(&consumer, nodes),
            Input::Seat(_) | Input::Nodes(_) => self.describe_mesh(),
            Input::Silent(node) => keeper.handle_silence(node),
            Input::Stop => keeper.hand_over()?,
        }
        Ok(())
    }

    fn advance(&mut self) -> io::Result<()> {
        let now = self.now();
        if self.reopen_at.take_if(|at| *at <= now.time).is_some() {
            if self.has_stale_cache {
                self.store.drop_cache()?;
                self.has_stale_cache = false;
            }
            self.store.reopen(now).map_err(|error| match error {
                OpenError::Io(error) => error,
                other => io::Error::other(other),
            })?;
            self.failure = None;
            self.describe_mesh();
            tracing::info!(store = %self.store.path.display(), "the store can be used again");
        }
        if let Some(keeper) = self.working_keeper() {
            keeper.advance(now)?;
        }
        Ok(())
    }

    fn carry_out(&mut self) {
        let longest_turn = self.store.keeper.as_ref().map(Keeper::longest_turn);
        (self.core.keepers().pulse.lock()).on_turn(longest_turn.unwrap_or_default());
        let mut packets: BTreeMap<NodeId, Packet> = BTreeMap::new();
        // The task ends only with its node.
        let tell = |event| drop(self.events.send(event));
        while let Some(output) = self.store.keeper.as_mut().and_then(Keeper::poll_output) {
            match output {
                Output::Send(node, envelope) => {
                    let mut packet = packets.remove(&node).unwrap_or_default();
                    packet.has_append |= envelope.is_append();
                    postcard::to_extend(&envelope, &mut packet.bytes)
                        .expect("writing to a Vec cannot fail");
                    if packet.bytes.len() < 1 << 20 {
                        packets.insert(node, packet);
                    } else {
                        tell(Event::Packet(node, packet));
                    }
                }
                Output::Reply(id, reply) => {
                    if let Some(responder) = self.responders.remove(&id) {
                        send_reply(responder, &reply);
                    }
                }
                Output::Expired(expiry) => self.notices.on_expiry(expiry),
                Output::Skipped(name, skips) => self.notices.on_skips(self.core.id(), &name, skips),
                Output::Due(role, positions) => tell(Event::Due(role, positions)),
                Output::Unclaimed(role) if self.core.is_startable(&role) => {
                    tell(Event::Unclaimed(role));
                }
                Output::Unclaimed(_) => {}
                Output::Consumer(id, order) => tell(Event::Consumer(id, order)),
            }
        }
        for (node, packet) in packets {
            tell(Event::Packet(node, packet));
        }
    }

    /// Drops the keeper after an I/O error, until the store can be opened again.
    fn fail(&mut self, error: &io::Error) {
        let seat = self.store.config.seat;
        let is_temporary = is_scarcity(error);
        let failure = if !is_temporary {
            format!(
                "keeper {seat} has stopped, because its store has failed: {error}; check the disk; the keeper tries again every 10 s"
            )
        } else if matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        ) {
            format!(
                "keeper {seat} cannot write its store: {error}; it resumes by itself when its disk has room"
            )
        } else {
            format!(
                "keeper {seat} cannot use its store: {error}; it resumes by itself when that is over"
            )
        };
        if self.failure.as_ref() != Some(&failure) {
            tracing::error!(store = %self.store.path.display(), "{failure}");
        }
        self.store.keeper = None;
        self.failure = Some(failure);
        self.has_stale_cache |= !is_temporary;
        let pause = if is_temporary {
            REOPEN_AFTER
        } else {
            REOPEN_FAILED_AFTER
        };
        self.reopen_at = Some(self.now().time + pause);
        // The entries of these queries may have reached the disk or another keeper.
        for responder in std::mem::take(&mut self.responders).into_values() {
            send_reply(responder, &Reply::Unknown);
        }
        // The task ends only with its node.
        let _ = self.events.send(Event::Failed);
    }

    fn status(&self) -> KeeperStatus {
        let Config {
            seat, bytes_max, ..
        } = self.store.config;
        let stopped = |reason: &str| Some(Trouble::Stopped(reason.to_owned()));
        match &self.store.keeper {
            Some(keeper) if self.is_deleted => KeeperStatus {
                trouble: stopped(DELETED),
                ..keeper.status()
            },
            Some(keeper) if self.has_looked_for_mesh() => keeper.status(),
            Some(keeper) => KeeperStatus {
                trouble: stopped(LOOKING),
                ..keeper.status()
            },
            None => KeeperStatus {
                seat,
                seats: self.seat.seats.max(seat),
                is_leader: false,
                trouble: stopped(self.failure.as_deref().unwrap_or_default()),
                bytes: 0,
                bytes_max,
                room_bytes: 0,
                missing: 0,
                commit_index: 0,
                affiliation: None,
                health: Health::default(),
                losses: Losses::default(),
            },
        }
    }

    /// Counts the keeper's memory in the node's budget, and tells the keeper how much it may have.
    fn review_memory(&mut self) {
        let allowance = self.memory.allowance() as u64;
        let limit = self.memory.memory().allowance_beside(Share::Store, 0) as u64;
        let keeper = self.store.keeper.as_mut();
        let bytes = keeper.map_or(0, |keeper| keeper.fit_memory(allowance, limit));
        self.memory.set(bytes as usize);
    }

    /// Shows the keeper's state to its node, and logs what an operator should know.
    fn publish(&mut self) {
        self.review_memory();
        let status = self.status();
        self.published_at = self.now().time;
        if self.store.keeper.is_some() {
            self.notices
                .on_status(&status, &self.store.path, self.published_at);
        }
        let keeper = self.store.keeper.as_ref();
        let participation = status.affiliation.map(|own| own.participation);
        self.core.electors().set_keeper_needs(KeeperNeeds {
            is_retired: participation == Some(Participation::Retired),
            delays_shutdown: keeper.is_some_and(Keeper::is_needed_to_shrink),
        });
        *self.core.keepers().own.lock() = Some(status);
    }
}

pub(super) fn send_reply(responder: Responder, reply: &Reply) {
    // A client that gets no answer repeats its query.
    let _ = responder.send_reply(encode(reply));
}

/// The right that a node lacks for a query about one role, for the log; the keeper refuses the query itself.
fn missing_right<'a>(query: &'a rolecast_kept::Query, may: &May) -> Option<(Right, &'a RoleName)> {
    use rolecast_kept::{CheckIn, ConsumerId, PurgeSelection, Query, Reports};
    match query {
        Query::Subscribe(ConsumerId { role, .. }, ..)
        | Query::CheckIn(CheckIn {
            consumer: ConsumerId { role, .. },
            ..
        })
        | Query::Rewind(ConsumerId { role, .. }, _)
        | Query::Forget(ConsumerId { role, .. })
        | Query::Tune(ConsumerId { role, .. }, _)
        | Query::RetryNow(ConsumerId { role, .. })
        | Query::Purge(PurgeSelection { role, .. }, _)
        | Query::PlanPurge(PurgeSelection { role, .. }, _)
        | Query::Report(Reports {
            consumer: ConsumerId { role, .. },
            ..
        })
        | Query::Revive { role, .. }
        | Query::Jobs(ConsumerId { role, .. })
        | Query::FindJobs(ConsumerId { role, .. }, _)
        | Query::Last(role, _)
        | Query::Read(role, _)
        | Query::Dead(role, _) => (!may.hold(role)).then_some((Right::Hold, role)),
        Query::Outcome { role, .. } | Query::Job(role, ..) => {
            (!may.send_to(role)).then_some((Right::Send, role))
        }
        Query::Status
        | Query::Roles { .. }
        | Query::Store { .. }
        | Query::Limit(..)
        | Query::Backup(_)
        | Query::Attempt { .. }
        | Query::Readmit
        | Query::Schedule(_)
        | Query::Schedules(_)
        | Query::Recover { .. } => None,
    }
}
