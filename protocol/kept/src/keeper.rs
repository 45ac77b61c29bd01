//! One keeper: its store, its replica of the log, and the order of its writes and its outputs.
//!
//! A driver repeats these steps:
//!
//! 1. It hands in all messages and queries that have arrived, so that they share one sync. It leaves the rest for the next turn once [`Keeper::takes_inputs`] is false.
//! 2. It calls [`Keeper::advance`] and carries out the outputs. A leader's entries leave now, and its followers write them while it does.
//! 3. It calls [`Keeper::flush`], which blocks on the disk, and carries out the outputs. Every other message to a peer leaves only now.
//! 4. It reports how long the disk has taken, with [`Keeper::handle_syncs`].
//!
//! So a keeper whose disk hangs sends no heartbeats, and is replaced. `pace.rs` distinguishes a hanging disk from a slow one.
//! After any error the keeper has to be dropped: what its disk holds is unknown.

mod admission;
mod attempts;
mod bootstrap;
mod clock;
mod contact;
mod delays;
mod early_start;
mod ending;
mod evicting;
mod index;
mod joining;
mod leading;
mod leases;
mod memory;
pub(crate) mod pace;
mod peers;
mod pulls;
mod purging;
mod reading;
mod reconfiguring;
mod recurring;
mod rights;
mod schedule_status;
mod scheduler;
mod searching;
mod space;
mod stores;
mod tickets;
pub(crate) mod transfer;
mod workers;

use std::collections::{BTreeSet, VecDeque};
use std::hash::Hasher as _;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{May, NodeId, RoleName, Time};
use rolecast_queue::AttemptId;
use rolecast_quorum::{Entry, LogIndex, Message, Replica, Term};
use siphasher::sip::SipHasher13;

use self::joining::{Comparing, LatestConfiguration};
use self::leading::{Leader, LeaderState};
use self::pace::Pace;
use self::peers::Peers;
use self::transfer::Transfers;
use crate::budget::Budget;
use crate::canary::planted;
use crate::command::{self, ConsumerId};
use crate::disk::Disk;
use crate::peer::{Body, Envelope, Relay};
use crate::query::{Affiliation, Expiry, Health, KeeperStatus, Query, Reply, Trouble};
use crate::schedule::ScheduleSkips;
use crate::state::Effect;
use crate::store::{Group, OpenError, Store};

/// The time between two heartbeats. A leader that misses four is replaced.
pub const TICK: Duration = Duration::from_millis(250);
/// A leader that has had no majority for this many ticks gives up its queries and its deliveries.
const ISOLATED_TICKS: u8 = 8;
/// For how many ticks a keeper with a full disk does not campaign after its peers last had more room.
/// A campaign would be harmful, because a candidate stops voting while it catches up.
const ABSTAINING_TICKS: u8 = 12;
/// After a follower has refused entries for this long, it may use its reserved space for those that are still uncommitted.
const NEEDED_AFTER: Duration = Duration::from_secs(2);
/// The least time between two writes of the anchor that only record where the log ends.
const END_MARKED_TICKS: u8 = 40;

const NO_ROOM: &str = "it has no room to catch up with the other keepers: free space on its disk, or raise `--store-max`";
const NO_MEMORY: &str = "its node's other work leaves it no memory to catch up with the other keepers: let that work end, or raise `--memory-max`";

/// What a keeper is started with.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The keeper's seat, from 1.
    pub seat: u8,
    /// The number of seats that the keeper's node asks for, at most seven.
    pub seats: u8,
    /// The limit for the size of the keeper's files.
    pub bytes_max: u64,
    /// How many ids the store remembers while this keeper leads; see [`ids_max`](crate::ids_max).
    pub ids_max: u64,
    /// The budget of work for one turn; see [`TURN_WORK`](crate::TURN_WORK).
    pub turn_work: usize,
    /// The seed of the random generator, which has to differ from that of every other process.
    pub seed: u64,
}

/// The time, by both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock.
    pub time: Time,
    /// Milliseconds since 1970 by the wall clock, which may be wrong.
    pub wall_ms: u64,
}

/// The id that the driver gives a query, to match the reply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// What the driver has to do.
#[derive(Debug)]
pub enum Output {
    /// Send a message to the keeper at a node.
    Send(NodeId, Envelope),
    /// Answer a query. Each gets one reply.
    Reply(QueryId, Reply),
    /// Do something for a consumer.
    Consumer(ConsumerId, Order),
    /// Pass the delayed messages at these positions to the role's listeners, unless they are jobs.
    Due(RoleName, Vec<u64>),
    /// Tell the operator that messages have expired unprocessed.
    Expired(Expiry),
    /// Tell the operator that the schedule with this name has skipped runs. The counts cover only the newly skipped runs.
    Skipped(String, ScheduleSkips),
    /// Start the program of a role that has messages and no consumer, or of a queue that has no worker, if a daemon starts it on demand.
    Unclaimed(RoleName),
}

/// What the driver has to do for one consumer.
#[derive(Debug)]
pub enum Order {
    /// Watch for the consumer's workers, and call [`Keeper::set_workers`].
    Serve,
    /// Tell the workers at a node to pull.
    Invite {
        /// The node.
        node: NodeId,
        /// The id of this store.
        store: u64,
    },
    /// Tell this worker to stop an attempt.
    Cancel(AttemptId, NodeId),
    /// Stop watching the consumer's workers: it has nothing to do, or this keeper has stopped leading.
    Retire,
}

enum Phase {
    /// The keeper compares its store with its peers'. It does not vote until it knows that its disk has lost no vote and no acknowledged entry.
    Comparing(Comparing),
    /// The keeper does not vote while it fetches committed entries.
    Behind,
    Voting(Box<Replica<Relay>>),
}

/// One replica of the kept messages.
pub struct Keeper {
    config: Config,
    rng: ChaCha8Rng,
    now: Now,
    tick_at: Time,
    store: Store,
    incarnation: u64,
    peers: Peers,
    /// Whether the elector on this node holds the keeper's seat.
    is_seated: bool,
    is_leaving: bool,
    latest: Option<LatestConfiguration>,
    /// The id of the last rival store that the keeper has met.
    rival: Option<u64>,
    /// Whether a peer has ever reported a store that has held messages.
    has_seen_messages: bool,
    phase: Phase,
    /// The step of the configuration in which the keeper last voted.
    replica_step: u64,
    transfers: Transfers,
    leading: Option<LeaderState>,
    pace: Pace,
    /// The configuration and the term of the last leader that the keeper has known.
    last_leader: Option<(u64, Term)>,
    leader_changes: u64,
    isolated_ticks: u8,
    /// For how many more ticks the keeper does not campaign.
    abstaining_ticks: u8,
    /// Since when the keeper has had no room for the leader's next entries.
    refusing_since: Option<Time>,
    /// The ticks since the anchor last recorded the end of the log. `ticked_index` is the log's last index at the previous tick.
    unmarked_ticks: u8,
    ticked_index: LogIndex,
    /// The messages that wait for the next sync.
    held: Vec<Output>,
    outputs: VecDeque<Output>,
}

#[expect(
    clippy::missing_errors_doc,
    reason = "all are the disk's: see the module"
)]
impl Keeper {
    /// Reads and verifies the store on a disk, or creates one.
    pub fn open(now: Now, config: Config, disk: Box<dyn Disk>) -> Result<Self, OpenError> {
        let mut rng = ChaCha8Rng::seed_from_u64(config.seed);
        let mut store = Store::open(disk, config.bytes_max, rng.random(), now.wall_ms)?;
        store.budget = Budget::new(config.turn_work);
        let mut keeper = Keeper {
            config,
            rng,
            now,
            tick_at: now.time,
            store,
            incarnation: 0,
            peers: Peers::default(),
            is_seated: false,
            is_leaving: false,
            latest: None,
            rival: None,
            has_seen_messages: false,
            phase: Phase::Behind,
            replica_step: 0,
            transfers: Transfers::default(),
            leading: None,
            pace: Pace::default(),
            last_leader: None,
            leader_changes: 0,
            isolated_ticks: 0,
            abstaining_ticks: 0,
            refusing_since: None,
            unmarked_ticks: 0,
            ticked_index: 0,
            held: Vec::new(),
            outputs: VecDeque::new(),
        };
        keeper.store.tick();
        keeper.restart_comparison();
        Ok(keeper)
    }

    /// Fails if [`open`](Self::open) would refuse the store on a disk, or a single keeper could not find its log there. It writes nothing, so a keeper may be using the store.
    pub fn check(config: &Config, disk: &mut dyn Disk) -> Result<(), OpenError> {
        Store::inspect(disk, config.seats == 1)
    }

    /// What is wrong with the store, until the other keepers or a recovery have replaced it.
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        self.store.damage().map(|damage| damage.what.as_str())
    }

    /// Whether the keeper's directory has never belonged to a group of keepers.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.store.membership().is_none() && self.damage().is_none()
    }

    /// The keeper's own state.
    #[must_use]
    pub fn status(&self) -> KeeperStatus {
        let members = self.store.state.members.map(|members| members.seats());
        KeeperStatus {
            seat: self.config.seat,
            seats: self.seats().max(self.config.seats),
            is_leader: self.is_serving(),
            trouble: self.trouble(),
            bytes: self.store.file_bytes(),
            bytes_max: self.config.bytes_max,
            room_bytes: self.store.room_bytes_without_history(),
            missing: self.store.size().missing,
            commit_index: self.store.marks().commit_index,
            affiliation: Some(Affiliation {
                store: self.store.membership().map(|own| own.group.id),
                has_held_messages: self.store.state.has_held_messages(),
                format: self.store.format(),
                members,
                participation: self.participation(),
                rival: self.rival(),
            }),
            health: Health {
                syncs: self.pace.total.count,
                synced: self.pace.total.time,
                recent_sync: self.pace.recent_sync(),
                turn: self.pace.tick.max(self.longest_turn()),
                disk_wait: None,
                leader_changes: self.leader_changes,
                refused_bytes: (self.leading.as_ref()).and_then(|own| Some(own.refusal?.bytes)),
            },
            losses: self.store.state.losses(self.now.wall_ms),
        }
    }

    /// The commit index, and a hash of the state that all keepers of a group have at that index.
    #[must_use]
    pub fn fingerprint(&self) -> (LogIndex, u64) {
        let mut hasher = SipHasher13::new();
        for piece in self.store.state.clone().into_pieces(false) {
            hasher.write(&postcard::to_vec(&piece).expect("writing to a Vec cannot fail"));
        }
        (self.store.marks().commit_index, hasher.finish())
    }

    /// Handles a message from the keeper at another node.
    pub fn handle_message(&mut self, now: Now, from: NodeId, envelope: Envelope) -> io::Result<()> {
        self.now = now;
        if !self.accepts(from, &envelope) {
            return Ok(());
        }
        if let Some(peer) = self.peers.get_mut(from) {
            peer.log_bytes_max = envelope.log_bytes_max;
        }
        // Any keeper may report and fetch, but only the holder of a seat takes part in consensus.
        let seat = Some(envelope.seat).filter(|seat| self.peers.node_in(*seat) == Some(from));
        match (envelope.body, seat) {
            (Body::Replica(configuration, message), Some(seat)) => {
                self.on_replica_message(from, seat, configuration, message)
            }
            (
                Body::Fetch {
                    nonce,
                    number,
                    want,
                },
                _,
            ) => {
                let part = self.serve_fetch(Some(from), nonce, want);
                self.send(from, Body::Fetched { number, part });
                Ok(())
            }
            (Body::Fetched { number, part }, _) => self.on_fetched(from, number, part),
            (
                Body::TakeOver {
                    configuration,
                    term,
                },
                Some(_),
            ) => {
                self.take_over(configuration, term);
                Ok(())
            }
            (Body::Report(report), _) => self.on_report(from, &report),
            _ => Ok(()),
        }
    }

    /// Handles a query from a node with these rights.
    pub fn handle_query(
        &mut self,
        now: Now,
        id: QueryId,
        from: NodeId,
        may: &May,
        query: Query,
    ) -> io::Result<()> {
        self.now = now;
        let is_serving = self.is_serving();
        let reply = match query {
            _ if !rights::is_allowed(&query, from, may) => Reply::Refused,
            Query::Status => Reply::Status(self.status()),
            Query::Readmit => self.readmit()?,
            Query::Backup(want) if is_serving => self.serve_backup(&want),
            query if is_serving => {
                let leader = self.leader().expect("only a leader serves queries");
                return leader.handle_query(id, from, may, query);
            }
            Query::Recover { is_dry_run } if !self.has_majority() => self.recover(is_dry_run)?,
            _ => match (self.trouble(), &self.phase) {
                (None, Phase::Voting(replica)) => {
                    Reply::Elsewhere(replica.leader().map_or(0, |leader| leader as u8 + 1))
                }
                (trouble, _) => Reply::Unavailable(trouble.unwrap_or(Trouble::Electing)),
            },
        };
        self.outputs.push_back(Output::Reply(id, reply));
        Ok(())
    }

    /// Reports the nodes that have a worker for a consumer.
    pub fn set_workers(&mut self, consumer: &ConsumerId, nodes: BTreeSet<NodeId>) {
        if let Some(mut leader) = self.leader() {
            leader.set_workers(consumer, nodes);
        }
    }

    /// Prepares to stop. A leader takes back the attempts that no worker has, and asks a follower to take over.
    ///
    /// After this call, the driver advances and flushes the keeper once more, and then [closes](Self::close) it.
    pub fn hand_over(&mut self) -> io::Result<()> {
        let Some(mut leader) = self.leader() else {
            return Ok(());
        };
        leader.return_unassigned()?;
        let term = leader.state.term;
        // This sends every follower all entries.
        leader.replica.confirm();
        self.drain_replica();
        let configuration = self.configuration();
        if let Some(node) = self.successor(term) {
            self.send(
                node,
                Body::TakeOver {
                    configuration,
                    term,
                },
            );
        }
        Ok(())
    }

    /// Records where the log ends, so that the next start notices if the disk has lost the last entries.
    pub fn close(mut self) -> io::Result<()> {
        self.store.mark_end()
    }

    /// Does what is due, without waiting for the disk.
    pub fn advance(&mut self, now: Now) -> io::Result<()> {
        self.now = now;
        if now.time >= self.tick_at {
            self.tick_at = now.time + TICK;
            self.tick()?;
        }
        if self.store.verify_some() {
            self.report_to_all();
        }
        self.advance_leader()
    }

    /// Syncs all changes, and releases the messages that depend on them.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.is_probe_due() && !self.store.is_dirty() {
            self.store.probe()?;
        }
        self.store.flush()?;
        self.outputs.extend(self.held.drain(..));
        if let Phase::Voting(replica) = &mut self.phase {
            replica.handle_synced();
        }
        self.advance_leader()?;
        self.store.budget.begin_turn();
        Ok(())
    }

    /// Whether the turn's budget has room for further messages and queries.
    #[must_use]
    pub fn takes_inputs(&self) -> bool {
        !self.store.budget.is_half_spent()
    }

    /// The next thing to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`advance`](Self::advance) and [`flush`](Self::flush) again, even without any input.
    #[must_use]
    pub fn poll_timeout(&self) -> Time {
        let has_work = self.store.is_cleaning() || self.store.is_verifying();
        if self.store.is_dirty() || has_work || !self.held.is_empty() {
            return self.now.time;
        }
        let leading = self.leading.as_ref().and_then(LeaderState::poll_timeout);
        leading.map_or(self.tick_at, |due| due.min(self.tick_at))
    }
}

impl Keeper {
    #[cfg(feature = "simulation")]
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    fn tick(&mut self) -> io::Result<()> {
        let is_timeout_tick = self.advance_timeout_tick();
        self.peers.tick(is_timeout_tick);
        self.store.tick();
        if is_timeout_tick {
            self.tick_replica();
        } else if let Phase::Voting(replica) = &mut self.phase {
            replica.tick_without_timers();
        }
        self.drain_replica();
        self.note_leader();
        if let Some(mut leader) = self.leader() {
            leader.tick()?;
        } else {
            self.store.state.forget_removed();
        }
        if is_timeout_tick {
            self.tick_transfers();
        }
        self.compare()?;
        self.report_to_all();
        self.mark_end_when_idle()
    }

    fn tick_replica(&mut self) {
        let is_unfit = self.should_step_down();
        self.abstaining_ticks = if is_unfit {
            ABSTAINING_TICKS
        } else {
            self.abstaining_ticks.saturating_sub(1)
        };
        let leading = self.leading.as_mut();
        let has_refused = leading.is_some_and(|leading| std::mem::take(&mut leading.may_step_down));
        // A new replica starts as a follower, so a keeper with room can become the leader.
        if is_unfit && has_refused {
            self.drain_replica();
            self.start_voting();
        }
        if let Phase::Voting(replica) = &mut self.phase {
            if self.abstaining_ticks > 0 {
                replica.tick_without_campaign(self.rng.random());
            } else {
                replica.tick(self.rng.random());
            }
            self.isolated_ticks = if replica.reaches_quorum() {
                0
            } else {
                self.isolated_ticks.saturating_add(1)
            };
        }
    }

    /// Counts changes of leader. A leader that continues into the next configuration is not a change.
    fn note_leader(&mut self) {
        let Phase::Voting(replica) = &self.phase else {
            return;
        };
        let term = replica.terms().term;
        if replica.has_leader()
            && let Some((step, last)) = self.last_leader.replace((self.replica_step, term))
            && (last.voter != term.voter || step == self.replica_step && last != term)
        {
            self.leader_changes += 1;
        }
    }

    /// Records the end of the log while the keeper is idle, because a keeper that is killed never calls [`close`](Self::close).
    fn mark_end_when_idle(&mut self) -> io::Result<()> {
        let index = self.store.marks().last_index;
        let is_idle = std::mem::replace(&mut self.ticked_index, index) == index
            && !self.store.is_dirty()
            && self.has_majority();
        self.unmarked_ticks = self.unmarked_ticks.saturating_add(1);
        if is_idle && self.unmarked_ticks >= END_MARKED_TICKS {
            self.unmarked_ticks = 0;
            self.store.mark_end()?;
        }
        Ok(())
    }

    /// Campaigns at once, at a stopping leader's request, if that leader's configuration and term are still current and this keeper has the disk space to lead.
    fn take_over(&mut self, configuration: u64, term: Term) {
        let is_own = configuration == self.configuration();
        let has_room = !self.should_step_down();
        if let Phase::Voting(replica) = &mut self.phase
            && is_own
            && replica.terms().term == term
            && has_room
        {
            replica.campaign();
        }
        self.drain_replica();
    }

    /// Lets a leader work on what has been committed.
    fn advance_leader(&mut self) -> io::Result<()> {
        self.drain_replica();
        if let Some(mut leader) = self.leader() {
            leader.advance()?;
            self.drain_replica();
        }
        Ok(())
    }

    fn on_replica_message(
        &mut self,
        from: NodeId,
        seat: u8,
        configuration: u64,
        message: Message<Relay>,
    ) -> io::Result<()> {
        let group = self.store.membership().map(|own| own.group);
        let (Phase::Voting(_), Some(group)) = (&self.phase, group) else {
            return Ok(());
        };
        // A leader has to know the clocks of a majority, so votes count only after a report.
        if configuration != self.configuration() || !self.peers.knows_clock_in(seat) {
            return Ok(());
        }
        if self.admit(from, group, &message)?
            && let Phase::Voting(replica) = &mut self.phase
        {
            replica.handle(usize::from(seat - 1), message);
        }
        self.drain_replica();
        Ok(())
    }

    /// Allocates disk space for a message's log entries. Returns false if the caller has to drop the message, as if the network had lost it.
    ///
    /// If the keeper lacks committed entries and cannot append them from this message, it stops voting and fetches them from the sender.
    fn admit(&mut self, from: NodeId, group: Group, message: &Message<Relay>) -> io::Result<bool> {
        let Some(suffix) = message.entries() else {
            return Ok(true);
        };
        // Keepers propose only commands, and the store can apply nothing else.
        let is_known = |entry| command_of(entry).is_some_and(|entry| command::is_known(entry));
        if !suffix.entries.iter().all(is_known) {
            return Ok(false);
        }
        let own_index = self.store.marks().commit_index;
        let refused_for = self.refusing_since.map(|at| self.now.time.since(at));
        // A leader that gets no reports from this keeper does not know that this keeper's disk is full.
        // If the entries stay uncommitted, the quorum needs this keeper, so the keeper may write them to its reserved space.
        let (their_index, optional_until) = match *message {
            Message::Append { commit_index, .. } if refused_for < Some(NEEDED_AFTER) => {
                (commit_index, LogIndex::MAX)
            }
            Message::Append { commit_index, .. } => (commit_index, commit_index),
            _ => (
                self.peers
                    .get(from)
                    .and_then(|peer| peer.report)
                    .map_or(0, |report| report.marks.commit_index),
                0,
            ),
        };
        // The replica's snapshot is empty:
        // it only says that the entries before it have to be fetched.
        let is_far = suffix.snapshot.is_some() && suffix.prev_index > own_index;
        let entries = suffix.entries.iter().filter_map(command_of);
        let is_taken = !is_far
            && self
                .store
                .make_room_for(suffix.prev_index, entries, optional_until)?;
        if is_far || !is_taken && their_index > own_index {
            self.phase = Phase::Behind;
            self.refusing_since = None;
            self.fetch_from(from, group);
        } else if !is_taken {
            self.refusing_since.get_or_insert(self.now.time);
        } else if !suffix.entries.is_empty() {
            self.refusing_since = None;
        }
        Ok(is_taken)
    }

    /// Brings the store up to date with the replica, and takes the replica's messages.
    fn drain_replica(&mut self) {
        let mut applied = Vec::new();
        let mut messages = Vec::new();
        let mut term = None;
        if let Phase::Voting(replica) = &mut self.phase {
            applied = store_log(replica, &mut self.store);
            messages = replica.take_messages();
            term = replica.leader_term();
        }
        let term = term.filter(|_| self.isolated_ticks < ISOLATED_TICKS);
        if let Some(former) = self.leading.take_if(|leading| Some(leading.term) != term) {
            former.resign(&mut self.outputs);
        }
        if let Some(term) = term {
            let last_index = self.store.marks().last_index;
            let leading = self
                .leading
                .get_or_insert_with(|| LeaderState::new(term, self.rng.random(), last_index));
            leading.applied.extend(applied);
        }
        // The replica's messages belong to a closed configuration, and are dropped.
        // The other keepers learn of the next configuration from the reports.
        if matches!(self.phase, Phase::Voting(_)) && self.store.step() != self.replica_step {
            return self.enter_next_configuration();
        }
        let configuration = self.configuration();
        for (voter, message) in messages {
            let Some(node) = self.peers.node_in(voter as u8 + 1) else {
                continue;
            };
            let is_append = matches!(message, Message::Append { .. });
            let body = Body::Replica(configuration, message);
            let send = Output::Send(node, self.envelope(node, body));
            if planted!(AnswersBeforeSync) {
                self.outputs.push_back(send);
                continue;
            }
            // An append need not wait for the sync: the leader's term is already on disk,
            // and the leader counts its own copy of an entry towards the majority only after the sync.
            if is_append {
                self.outputs.push_back(send);
            } else {
                self.held.push(send);
            }
        }
    }

    /// Restores a replica from the store and starts to vote, unless the store's configuration excludes this keeper.
    fn start_voting(&mut self) {
        let members = self.store.state.members;
        if members.is_some_and(|members| !self.is_named_in(&members)) {
            return self.restart_comparison();
        }
        self.note_latest_members();
        let marks = self.store.marks();
        let seats = members.map_or(self.config.seats, |members| members.seats());
        let mut replica = Replica::restore(
            usize::from(self.config.seat - 1),
            usize::from(seats),
            marks.terms,
            marks.commit_index,
            Relay,
            self.store.tail().cloned().map(Entry::Command),
        );
        if seats == 1 {
            replica.campaign();
        }
        if std::mem::replace(&mut self.replica_step, self.store.step()) != self.store.step() {
            // The leader serves again when it has a majority of heartbeats.
            self.tick_at = self.now.time;
        }
        self.phase = Phase::Voting(Box::new(replica));
        self.drain_replica();
        self.report_to_all();
    }

    fn leader(&mut self) -> Option<Leader<'_>> {
        self.leading.as_ref()?;
        let is_exhausted = self.is_repair_exhausted();
        let Phase::Voting(replica) = &mut self.phase else {
            return None;
        };
        Some(Leader {
            state: self.leading.as_mut()?,
            replica,
            store: &mut self.store,
            peers: &self.peers,
            rng: &mut self.rng,
            outputs: &mut self.outputs,
            now: self.now,
            config: self.config,
            is_repair_exhausted: is_exhausted,
            is_leaving: self.is_leaving,
        })
    }

    /// The node of the best follower to transfer leadership to: one that has reported recently, has room, and has the longest log.
    fn successor(&self, term: Term) -> Option<NodeId> {
        let group = self.store.membership()?.group;
        let holders = self.other_seats();
        let holders = holders.filter_map(|seat| Some((seat, self.peers.holder(seat)?)));
        let followers = holders.filter(|(_, (_, report))| {
            report.is_voter_of(group) && report.marks.terms.log_term == term
        });
        let (seat, _) = followers.max_by_key(|(_, (peer, report))| {
            (
                peer.silent_ticks <= 1,
                self.could_lead(peer),
                report.marks.last_index,
            )
        })?;
        self.peers.node_in(seat)
    }

    /// The id of the current configuration, which every consensus message carries.
    fn configuration(&self) -> u64 {
        let nonce = self.store.membership().map_or(0, |own| own.group.nonce);
        nonce.wrapping_add(self.store.step())
    }

    fn has_majority(&self) -> bool {
        matches!(&self.phase, Phase::Voting(replica) if replica.reaches_quorum())
    }

    fn is_serving(&self) -> bool {
        self.has_majority() && self.leading.as_ref().is_some_and(LeaderState::is_ready)
    }

    fn trouble(&self) -> Option<Trouble> {
        match &self.phase {
            Phase::Comparing(_) | Phase::Behind if self.transfers.lacks_room() => {
                Some(Trouble::stopped(if self.store.is_crowded_out {
                    NO_MEMORY
                } else {
                    NO_ROOM
                }))
            }
            Phase::Comparing(comparing) => Some(comparing.trouble.clone()),
            Phase::Behind => Some(Trouble::CatchingUp),
            Phase::Voting(_) if self.is_serving() => None,
            Phase::Voting(replica) if !replica.reaches_quorum() => Some(Trouble::NoMajority),
            Phase::Voting(replica) if replica.is_leader() || !replica.has_leader() => {
                Some(Trouble::Electing)
            }
            Phase::Voting(_) => None,
        }
    }

    /// Whether the term's candidate is in a seat that exists. Only a faulty peer sends a term whose seat is out of range.
    fn is_valid_term(&self, term: Term) -> bool {
        let members = self.store.state.members;
        term.voter < usize::from(members.map_or(self.config.seats, |members| members.seats()))
    }

    /// The number of seats in the latest known configuration.
    fn seats(&self) -> u8 {
        let members = self.latest_members().or(self.store.state.members);
        members.map_or(self.config.seats, |members| members.seats())
    }

    fn other_seats(&self) -> impl Iterator<Item = u8> + use<> {
        let seat = self.config.seat;
        (1..=self.seats()).filter(move |other| *other != seat)
    }
}

/// Writes what the replica has appended, and applies what it has committed.
fn store_log(replica: &mut Replica<Relay>, store: &mut Store) -> Vec<(LogIndex, Effect)> {
    let committed = replica.take_effects();
    store.terms = replica.terms();
    store.set_tail(
        committed
            .iter()
            .chain(replica.uncommitted().filter_map(command_of)),
    );
    let first = store.marks().commit_index + 1;
    let effects = committed.iter().filter_map(|_| store.commit_next());
    (first..).zip(effects).collect()
}

/// The command in an entry, or `None` for a reconfiguration. Keepers propose no such entries, because they change their members with a command.
fn command_of(entry: &Entry<Bytes>) -> Option<&Bytes> {
    match entry {
        Entry::Command(entry) => Some(entry),
        Entry::Reconfigure(_) => None,
    }
}
