//! A keeper's thread. It alone touches the store, so a disk that stalls holds up neither the node nor its elector.
//!
//! Whatever arrives during one sync shares the next.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{
    Attempted, BYTES_MIN, Config, ConsumerId, Envelope, Keeper, KeeperStatus, Now, OpenError,
    Output, Query, QueryId, Reply, TICK, Trouble,
};
use rolecast_membership::{May, Right, RoleName};
use rolecast_membership::{NodeId, Time};
use tokio::sync::mpsc::UnboundedSender;

use super::directory::{Directory, Lock};
use crate::Responder;
use crate::electors::SeatNumber;
use crate::error::StartError;
use crate::node::layer::Core;
use crate::runtime::clock::wall_clock_ms;
use crate::runtime::{decode, encode};

/// The bytes of messages and queries that may wait for the thread, and the overhead of each.
const WAITING_BYTES_MAX: usize = 64 << 20;
const INPUT_BYTES: usize = 512;
/// How much one turn handles.
const TURN_BYTES: usize = 8 << 20;
/// The pause before a store on a full disk is opened again.
const REOPEN_AFTER: Duration = Duration::from_secs(2);
/// A trouble is logged once it has lasted this long.
const LOGGED_AFTER: Duration = Duration::from_secs(5);
const UNSEATED: &str = "waiting for this node's elector to get its seat";

/// A store that was opened and verified, before its node runs.
pub(crate) struct OpenStore {
    pub(super) config: Config,
    path: PathBuf,
    keeper: Option<Keeper>,
    _lock: Lock,
}

/// What the thread is told.
pub(super) enum Input {
    /// Encoded messages of another keeper.
    Packet(Bytes),
    Query(NodeId, Bytes, Responder),
    Want(ConsumerId, usize),
    Settle(ConsumerId, Vec<Attempted>),
    /// Whether this node has the seat.
    Seated(bool),
    Stop,
}

/// What it tells the keeper's task.
pub(super) enum Event {
    Packet(u8, Bytes),
    /// An output that concerns a consumer.
    Consumer(Output),
    /// The keeper has failed, so all deliveries end.
    Failed,
}

/// The way to the thread.
#[derive(Clone)]
pub(super) struct Inputs {
    sender: mpsc::Sender<Input>,
    waiting_bytes: Arc<AtomicUsize>,
}

impl OpenStore {
    /// Blocks until the whole store is read.
    pub(crate) fn open(
        path: PathBuf,
        number: SeatNumber,
        bytes_max: u64,
        seed: u64,
    ) -> Result<Self, StartError> {
        let unusable = |problem: String| StartError::Store {
            path: path.clone(),
            problem,
        };
        if bytes_max < BYTES_MIN {
            return Err(unusable(format!(
                "a store needs at least 4 MiB, and the limit is {bytes_max} bytes"
            )));
        }
        let lock = Directory::lock(&path).map_err(|error| {
            unusable(match error.kind() {
                io::ErrorKind::WouldBlock => {
                    "another keeper uses it: give each one a directory of its own".to_owned()
                }
                io::ErrorKind::AlreadyExists => "it is not a directory".to_owned(),
                _ => error.to_string(),
            })
        })?;
        let SeatNumber { seat, seats } = number;
        let mut store = OpenStore {
            config: Config {
                seat,
                seats,
                bytes_max,
                seed,
            },
            path: path.clone(),
            keeper: None,
            _lock: lock,
        };
        store
            .reopen(Time::ZERO)
            .map_err(|error| unusable(error.to_string()))?;
        Ok(store)
    }

    fn reopen(&mut self, time: Time) -> Result<(), OpenError> {
        let wall_ms = wall_clock_ms();
        self.config.seed = self.config.seed.wrapping_add(1);
        let disk = Box::new(Directory::new(self.path.clone()));
        let keeper = Keeper::open(Now { time, wall_ms }, self.config, disk)?;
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

impl Inputs {
    /// Sends what a peer or a client has sent; returns it if too much is waiting.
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
    }
}

impl Input {
    fn bytes(&self) -> usize {
        match self {
            Input::Packet(bytes) | Input::Query(_, bytes, _) => INPUT_BYTES + bytes.len(),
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
    let mut thread = KeeperThread {
        store,
        core: core.clone(),
        inputs,
        waiting_bytes: Arc::clone(&waiting_bytes),
        responders: BTreeMap::new(),
        queries: 0,
        is_seated: false,
        failure: None,
        reopen_at: None,
        published_at: Time::ZERO,
        trouble: None,
        events,
    };
    thread.publish();
    let (span, log) = (
        tracing::Span::current(),
        tracing::dispatcher::get_default(Clone::clone),
    );
    let run = move || tracing::dispatcher::with_default(&log, || span.in_scope(|| thread.run()));
    std::thread::Builder::new()
        .name("rolecast-store".to_owned())
        .spawn(run)?;
    Ok(Inputs {
        sender,
        waiting_bytes,
    })
}

/// Its fields are dropped in order, so the directory is free when the task sees the end of `events`.
struct KeeperThread {
    store: OpenStore,
    core: Core,
    inputs: mpsc::Receiver<Input>,
    waiting_bytes: Arc<AtomicUsize>,
    responders: BTreeMap<QueryId, Responder>,
    queries: u64,
    is_seated: bool,
    /// Why there is no keeper.
    failure: Option<String>,
    reopen_at: Option<Time>,
    published_at: Time,
    /// The current trouble, since when it has lasted, and whether it was logged.
    trouble: Option<(Trouble, Time, bool)>,
    events: UnboundedSender<Event>,
}

impl KeeperThread {
    fn run(mut self) {
        let mut goes_on = true;
        while goes_on {
            let keeper = self.store.keeper.as_ref().filter(|_| self.is_seated);
            let wait = keeper.map_or(TICK, |it| it.poll_timeout().since(self.now().time));
            let mut next = match self.inputs.recv_timeout(wait) {
                Err(mpsc::RecvTimeoutError::Disconnected) => Some(Input::Stop),
                first => first.ok(),
            };
            let mut bytes = 0;
            while let Some(input) = next.take() {
                bytes += input.bytes();
                goes_on &= !matches!(input, Input::Stop);
                if let Err(error) = self.handle(input) {
                    self.fail(&error);
                }
                next = (bytes < TURN_BYTES)
                    .then(|| self.inputs.try_recv().ok())
                    .flatten();
            }
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            if let Err(error) = self.turn() {
                self.fail(&error);
            }
            if self.now().time.since(self.published_at) >= TICK / 4 {
                self.publish();
            }
        }
    }

    fn now(&self) -> Now {
        Now {
            time: self.core.clock().now_with_sleep(),
            wall_ms: wall_clock_ms(),
        }
    }

    fn handle(&mut self, input: Input) -> io::Result<()> {
        let now = self.now();
        if let Input::Seated(is_seated) = input {
            self.is_seated = is_seated;
        }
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
            Input::Packet(packet) => {
                let mut rest = &packet[..];
                while let Ok((envelope, after)) = postcard::take_from_bytes::<Envelope>(rest) {
                    keeper.handle_message(now, envelope)?;
                    rest = after;
                }
            }
            Input::Query(from, query, responder) => match decode(&query) {
                Some(query) => {
                    self.queries += 1;
                    let (id, may) = (QueryId(self.queries), self.core.rights_of(from));
                    if let Some((right, role)) = missing_right(&query, &may) {
                        self.core.log_refusal(from, right, role.as_str());
                    }
                    self.responders.insert(id, responder);
                    keeper.handle_query(now, id, from, &may, query)?;
                }
                None => send_reply(responder, &Reply::Refused),
            },
            Input::Want(consumer, count) => keeper.want(&consumer, count),
            Input::Settle(consumer, all) => {
                all.into_iter().for_each(|it| keeper.settle(&consumer, it));
            }
            Input::Seated(_) => keeper.compare_again(),
            Input::Stop => {}
        }
        Ok(())
    }

    fn turn(&mut self) -> io::Result<()> {
        let now = self.now();
        if self.reopen_at.take_if(|at| *at <= now.time).is_some() {
            self.store.reopen(now.time).map_err(|error| match error {
                OpenError::Io(error) => error,
                other => io::Error::other(other),
            })?;
        }
        if let Some(keeper) = self.store.keeper.as_mut().filter(|_| self.is_seated) {
            keeper.advance(now)?;
        }
        self.carry_out();
        if let Some(keeper) = self.store.keeper.as_mut().filter(|_| self.is_seated) {
            keeper.flush()?;
        }
        self.carry_out();
        Ok(())
    }

    fn carry_out(&mut self) {
        self.core.keepers().pulse().on_turn();
        let mut packets: BTreeMap<u8, Vec<u8>> = BTreeMap::new();
        // The task ends only with its node.
        let tell = |event| drop(self.events.send(event));
        while let Some(output) = self.store.keeper.as_mut().and_then(Keeper::poll_output) {
            match output {
                Output::Send(seat, envelope) => {
                    let packet = packets.remove(&seat).unwrap_or_default();
                    let packet = postcard::to_extend(&envelope, packet).expect("memory takes it");
                    match packet.len() < 1 << 20 {
                        true => drop(packets.insert(seat, packet)),
                        false => tell(Event::Packet(seat, packet.into())),
                    }
                }
                Output::Reply(id, reply) => {
                    if let Some(responder) = self.responders.remove(&id) {
                        send_reply(responder, &reply);
                    }
                }
                other => tell(Event::Consumer(other)),
            }
        }
        for (seat, packet) in packets {
            tell(Event::Packet(seat, packet.into()));
        }
    }

    /// Drops the keeper. Only a store whose disk is full is opened again: after any other error, the disk may not hold what it shows.
    fn fail(&mut self, error: &io::Error) {
        let is_full = matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        );
        let failure = match is_full {
            true => format!(
                "keeper {} cannot write its store: {error}",
                self.store.config.seat
            ),
            false => format!(
                "keeper {} has stopped, because its store has failed: {error}; check the disk and restart the node",
                self.store.config.seat
            ),
        };
        if self.failure.as_ref() != Some(&failure) {
            tracing::error!(store = %self.store.path.display(), "{failure}");
        }
        (self.store.keeper, self.failure) = (None, Some(failure));
        self.reopen_at = is_full.then(|| self.now().time + REOPEN_AFTER);
        for responder in std::mem::take(&mut self.responders).into_values() {
            send_reply(responder, &Reply::Unknown);
        }
        // The task ends only with its node.
        let _ = self.events.send(Event::Failed);
    }

    fn status(&self) -> KeeperStatus {
        let Config {
            seat,
            seats,
            bytes_max,
            ..
        } = self.store.config;
        let stopped = |reason: &str| Some(Trouble::Stopped(reason.to_owned()));
        match &self.store.keeper {
            Some(keeper) if self.is_seated => keeper.status(),
            Some(keeper) => KeeperStatus {
                trouble: stopped(UNSEATED),
                ..keeper.status()
            },
            None => KeeperStatus {
                seat,
                seats,
                is_leader: false,
                trouble: stopped(self.failure.as_deref().unwrap_or_default()),
                bytes: 0,
                bytes_max,
                room_bytes: 0,
                missing: 0,
                commit_index: 0,
            },
        }
    }

    /// Shows the keeper's state to its node, and logs what an operator should know.
    fn publish(&mut self) {
        let (status, now) = (self.status(), self.now().time);
        self.published_at = now;
        let before = self.core.keepers().own().replace(status.clone());
        let (was_leader, missed) = before.map_or((false, 0), |it| (it.is_leader, it.missing));
        if status.is_leader && !was_leader {
            tracing::info!(seat = status.seat, "this node leads the keepers");
        }
        if status.missing > 0 && missed == 0 {
            tracing::warn!(
                messages = status.missing,
                "the store lacks intact copies of some messages, and asks the other keepers for them"
            );
        }
        if let Some((_, _, true)) = self
            .trouble
            .take_if(|(it, ..)| Some(&*it) != status.trouble.as_ref())
            && status.trouble.is_none()
        {
            tracing::info!(seat = status.seat, "this keeper works again");
        }
        if let Some(trouble) = status.trouble.filter(|_| self.store.keeper.is_some()) {
            let (trouble, since, is_logged) = self.trouble.get_or_insert((trouble, now, false));
            if now.since(*since) >= LOGGED_AFTER && !std::mem::replace(is_logged, true) {
                tracing::warn!(seat = status.seat, "this keeper does not work: {trouble}");
            }
        }
    }
}

pub(super) fn send_reply(responder: Responder, reply: &Reply) {
    // A client that gets no answer repeats its query.
    let _ = responder.send_reply(encode(reply));
}

/// The right that a node lacks for a query about one role, for the log; the keeper refuses the query itself.
fn missing_right<'a>(query: &'a rolecast_kept::Query, may: &May) -> Option<(Right, &'a RoleName)> {
    use rolecast_kept::{ConsumerId, Query};
    match query {
        Query::Subscribe(ConsumerId { role, .. }, _)
        | Query::Forget(ConsumerId { role, .. })
        | Query::Purge { role, .. }
        | Query::Revive { role, .. }
        | Query::Last(role, _)
        | Query::Read(role, _)
        | Query::Dead(role, _) => (!may.hold(role)).then_some((Right::Hold, role)),
        Query::Outcome { role, .. } => (!may.send_to(role)).then_some((Right::Send, role)),
        Query::Status | Query::Roles { .. } | Query::Store { .. } | Query::Recover { .. } => None,
    }
}
