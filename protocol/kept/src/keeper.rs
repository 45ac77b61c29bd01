//! One keeper: its store, its replica of the log, and the order of its writes and its outputs.
//!
//! A driver repeats these steps:
//!
//! 1. It hands in all messages and queries that have arrived, so that they share one sync.
//! 2. It calls [`Keeper::advance`] and carries out the outputs. A leader's entries leave now, and its followers write them while it does.
//! 3. It calls [`Keeper::flush`], which blocks on the disk, and carries out the outputs. Every other message to a peer leaves only now.
//!
//! So a keeper whose disk hangs sends no heartbeats, and is replaced.
//! After any error the keeper has to be dropped: what its disk holds is unknown.

mod admission;
pub(crate) mod attempts;
mod clock;
mod index;
mod joining;
mod leading;
mod reading;
mod rights;
mod scheduler;
mod space;
pub(crate) mod transfer;

use std::collections::{BTreeSet, VecDeque};
use std::hash::Hasher as _;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{May, NodeId, RoleName, Time};
use rolecast_queue::{AttemptId, Fence};
use rolecast_quorum::{Entry, LogIndex, Message, Replica, Term};
use siphasher::sip::SipHasher13;

use self::attempts::{AttemptEvent, Delivery};
use self::joining::Comparing;
use self::leading::{Leader, LeaderState};
use self::transfer::Transfers;
use crate::canary::planted;
use crate::command::{ConsumerId, Format};
use crate::disk::Disk;
use crate::peer::{Body, Envelope, Peer, Peers, Relay, Report, format_of};
use crate::query::{Expiry, KeeperStatus, Query, Reply, Trouble};
use crate::state::Effect;
use crate::store::{Group, OpenError, Store};

/// The time between two heartbeats. A leader that misses four is replaced.
pub const TICK: Duration = Duration::from_millis(250);
/// A leader that has had no majority for this many ticks gives up its queries and its deliveries.
const ISOLATED_TICKS: u8 = 8;
/// A keeper on a full disk does not campaign for so long after the others last had more room. A candidate stops voting for a moment when it has to catch up.
const ABSTAINING_TICKS: u8 = 12;
/// Messages that the others have not committed after this long may use this keeper's reserve.
const NEEDED_AFTER: Duration = Duration::from_secs(2);

const NO_ROOM: &str = "it has no room to catch up with the other keepers: free space on its disk, or raise `--store-max`";

/// What a keeper is started with.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Its seat, from 1.
    pub seat: u8,
    /// The number of seats, at most seven.
    pub seats: u8,
    /// The limit for the size of its files.
    pub bytes_max: u64,
    /// It has to differ from that of every other process.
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

/// The driver's name for a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// What the driver has to do.
#[derive(Debug)]
pub enum Output {
    /// Send a message to the keeper in a seat.
    Send(u8, Envelope),
    /// Answer a query. Each gets one reply.
    Reply(QueryId, Reply),
    /// Do something for a consumer.
    Consumer(ConsumerId, Order),
    /// Tell the operator.
    Expired(Expiry),
    /// Start the program of a role that has messages and no consumer, if a daemon starts it on demand.
    Unclaimed(RoleName),
}

/// What the driver has to do for one consumer. It reports with [`Keeper::handle_attempt_events`].
#[derive(Debug)]
pub enum Order {
    /// Watch for its workers, ask each one for its attempts, and call [`Keeper::set_workers`] and [`Keeper::set_window`].
    Serve(Fence),
    /// Offer these messages to its workers.
    Deliver(Vec<Delivery>),
    /// Send the [recorded](Delivery::is_recorded) attempt of the message at this position to its worker.
    Proceed(u64),
    /// Wait for the outcome of an attempt that a former leader has sent to this worker.
    Follow(AttemptId, NodeId),
    /// Return the message at this position, unless a worker has it.
    Recall(u64),
    /// Tell this worker to stop an attempt.
    Cancel(AttemptId, NodeId),
    /// Drop its attempts, and stop watching: it was removed, or this keeper no longer leads.
    Retire,
}

enum Phase {
    /// It does not vote before it knows that its store has all that it has promised.
    Comparing(Comparing),
    /// It does not vote while it fetches committed entries.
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
    phase: Phase,
    transfers: Transfers,
    leading: Option<LeaderState>,
    isolated_ticks: u8,
    /// For how many more ticks it does not campaign.
    abstaining_ticks: u8,
    /// Since when it has had no room for the leader's next entries.
    refusing_since: Option<Time>,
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
        let store = Store::open(disk, config.bytes_max, rng.random(), now.wall_ms)?;
        let mut keeper = Keeper {
            config,
            rng,
            now,
            tick_at: now.time,
            store,
            incarnation: 0,
            peers: Peers::default(),
            phase: Phase::Behind,
            transfers: Transfers::default(),
            leading: None,
            isolated_ticks: 0,
            abstaining_ticks: 0,
            refusing_since: None,
            held: Vec::new(),
            outputs: VecDeque::new(),
        };
        keeper.store.tick();
        keeper.compare_again();
        Ok(keeper)
    }

    /// What is wrong with the store, until the other keepers or a recovery have replaced it.
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        self.store.damage().map(|damage| damage.what.as_str())
    }

    /// Whether its directory has never belonged to a group of keepers.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.store.membership().is_none() && self.damage().is_none()
    }

    /// The keeper's own state.
    #[must_use]
    pub fn status(&self) -> KeeperStatus {
        KeeperStatus {
            seat: self.config.seat,
            seats: self.config.seats,
            is_leader: self.is_serving(),
            trouble: self.trouble(),
            bytes: self.store.file_bytes(),
            bytes_max: self.config.bytes_max,
            room_bytes: self.store.room_bytes(),
            missing: self.store.size().missing,
            commit_index: self.store.marks().commit_index,
        }
    }

    /// The commit index, and a hash of the state that all keepers of a group have there.
    #[must_use]
    pub fn fingerprint(&self) -> (LogIndex, u64) {
        let mut hasher = SipHasher13::new();
        for piece in self.store.state.clone().into_pieces(false) {
            hasher.write(&postcard::to_stdvec(&piece).expect("memory takes everything"));
        }
        (self.store.marks().commit_index, hasher.finish())
    }

    /// Handles a message from another keeper.
    pub fn handle_message(&mut self, now: Now, envelope: Envelope) -> io::Result<()> {
        self.now = now;
        let seat = envelope.seat;
        if !self.other_seats().any(|other| other == seat) || !self.accepts(&envelope) {
            return Ok(());
        }
        self.peers.get_mut(seat).log_bytes_max = envelope.log_bytes_max;
        match envelope.body {
            Body::Report(report) => self.on_report(seat, *report),
            Body::Fenced => Ok(()),
            Body::Replica(nonce, message) => self.on_replica_message(seat, nonce, message),
            Body::Fetch {
                nonce,
                number,
                want,
            } => {
                let part = self.serve_fetch(seat, nonce, want);
                self.send(seat, Body::Fetched { number, part });
                Ok(())
            }
            Body::Fetched { number, part } => self.on_fetched(seat, number, part),
            Body::TakeOver { nonce, term } => {
                self.take_over(nonce, term);
                Ok(())
            }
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
            Query::Backup(want) if is_serving => self.serve_backup(&want),
            query if is_serving => {
                let leader = self.leader().expect("it serves");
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

    /// Sets how many messages of a consumer may be delivered and not ended, of those that are equally urgent and that the same workers may take; 0 while it has no worker.
    pub fn set_window(&mut self, consumer: &ConsumerId, count: usize) {
        if let Some(mut leader) = self.leader() {
            leader.set_window(consumer, count);
        }
    }

    /// Reports the nodes that have a worker for a consumer.
    pub fn set_workers(&mut self, consumer: &ConsumerId, nodes: BTreeSet<NodeId>) {
        if let Some(mut leader) = self.leader() {
            leader.set_workers(consumer, nodes);
        }
    }

    /// Reports what has become of a consumer's attempts, in order.
    pub fn handle_attempt_events(
        &mut self,
        consumer: &ConsumerId,
        events: Vec<(AttemptId, AttemptEvent)>,
    ) {
        if let Some(mut leader) = self.leader() {
            leader.on_attempt_events(consumer, events);
        }
    }

    /// Prepares to stop. A leader takes back the attempts that no worker has, and asks a follower to take over.
    ///
    /// The driver has reported all that it has assigned, and assigns nothing more. It takes one more turn, and drops the keeper.
    pub fn hand_over(&mut self) -> io::Result<()> {
        let Some(mut leader) = self.leader() else {
            return Ok(());
        };
        leader.return_unassigned()?;
        let term = leader.state.term;
        // This sends every follower all entries.
        leader.replica.confirm();
        self.follow_replica();
        let nonce = self.store.membership().map_or(0, |own| own.group.nonce);
        if let Some(seat) = self.successor(term) {
            self.send(seat, Body::TakeOver { nonce, term });
        }
        Ok(())
    }

    /// Does what is due, without waiting for the disk.
    pub fn advance(&mut self, now: Now) -> io::Result<()> {
        self.now = now;
        if now.time >= self.tick_at {
            self.tick_at = now.time + TICK;
            self.tick()?;
        }
        self.lead_on()
    }

    /// Syncs all changes, and releases the messages that depend on them.
    pub fn flush(&mut self) -> io::Result<()> {
        self.store.flush()?;
        self.outputs.extend(self.held.drain(..));
        if let Phase::Voting(replica) = &mut self.phase {
            replica.handle_synced();
        }
        self.lead_on()
    }

    /// The next thing to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`advance`](Self::advance) and [`flush`](Self::flush) again, even without any input.
    #[must_use]
    pub fn poll_timeout(&self) -> Time {
        if self.store.is_dirty() || self.store.is_cleaning() || !self.held.is_empty() {
            return self.now.time;
        }
        let leading = self.leading.as_ref().and_then(LeaderState::poll_timeout);
        leading.map_or(self.tick_at, |due| due.min(self.tick_at))
    }
}

impl Keeper {
    fn tick(&mut self) -> io::Result<()> {
        self.peers.tick();
        self.store.tick();
        let is_unfit = self.should_leave_the_lead();
        self.abstaining_ticks = if is_unfit {
            ABSTAINING_TICKS
        } else {
            self.abstaining_ticks.saturating_sub(1)
        };
        let has_refused = self
            .leading
            .as_ref()
            .is_some_and(|leading| leading.has_refused);
        if is_unfit && has_refused {
            self.follow_replica();
            self.vote();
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
        self.follow_replica();
        if let Some(mut leader) = self.leader() {
            leader.tick()?;
        } else {
            self.store.state.forget_removed();
        }
        self.tick_transfers();
        self.compare()?;
        self.report_to_all();
        Ok(())
    }

    /// Campaigns at once, if the leader that asks for it is still this keeper's.
    fn take_over(&mut self, nonce: u64, term: Term) {
        let is_own_group = self
            .store
            .membership()
            .is_some_and(|own| own.group.nonce == nonce);
        if let Phase::Voting(replica) = &mut self.phase
            && is_own_group
            && replica.terms().term == term
            && self.abstaining_ticks == 0
        {
            replica.campaign();
        }
        self.follow_replica();
    }

    /// Lets a leader work on what has been committed.
    fn lead_on(&mut self) -> io::Result<()> {
        self.follow_replica();
        if let Some(mut leader) = self.leader() {
            leader.advance()?;
            self.follow_replica();
        }
        Ok(())
    }

    /// Whether a message is from the process in its seat, and for this one.
    ///
    /// A process takes a seat over by comparing. An earlier one that is still running is made to compare again.
    fn accepts(&mut self, envelope: &Envelope) -> bool {
        let seat = envelope.seat;
        let incarnation = Some(envelope.incarnation);
        let is_for_this = envelope.to == Some(self.incarnation);
        // A keeper that was downgraded would skip the entries that it does not know.
        if format_of(envelope.incarnation) < self.store.format() {
            return false;
        }
        if matches!(envelope.body, Body::Fenced) {
            if is_for_this && !matches!(self.phase, Phase::Comparing(_)) {
                self.compare_again();
            }
            return false;
        }
        let known = self.peers.get(seat).incarnation;
        if known != incarnation && known.is_some() && !envelope.is_comparing {
            let fenced = Envelope {
                to: incarnation,
                ..self.envelope(seat, Body::Fenced)
            };
            self.held.push(Output::Send(seat, fenced));
            return false;
        }
        if known != incarnation {
            *self.peers.get_mut(seat) = Peer {
                incarnation,
                wall_clock: self.peers.get(seat).wall_clock,
                ..Peer::default()
            };
            self.send(seat, Body::Report(Box::new(self.report())));
        }
        is_for_this
    }

    fn on_report(&mut self, seat: u8, report: Report) -> io::Result<()> {
        let peer = self.peers.get_mut(seat);
        let before = peer.report.replace(report);
        peer.silent_ticks = 0;
        peer.wall_clock = Some((report.wall_ms, self.now.time));
        if before.is_none() {
            self.send(seat, Body::Report(Box::new(self.report())));
        }
        if self.is_superseded_by(&report) && !matches!(self.phase, Phase::Comparing(_)) {
            self.compare_again();
        }
        self.compare()
    }

    fn on_replica_message(
        &mut self,
        seat: u8,
        nonce: u64,
        message: Message<Relay>,
    ) -> io::Result<()> {
        let group = self.store.membership().map(|own| own.group);
        let (Phase::Voting(_), Some(group)) = (&self.phase, group) else {
            return Ok(());
        };
        // A leader has to know the clocks of a majority, so votes count only after a report.
        if nonce != group.nonce || self.peers.get(seat).wall_clock.is_none() {
            return Ok(());
        }
        if self.admit(seat, group, &message)?
            && let Phase::Voting(replica) = &mut self.phase
        {
            replica.handle(usize::from(seat - 1), message);
        }
        self.follow_replica();
        Ok(())
    }

    /// Makes room for the entries of a message; returns false if it has to be dropped, like one that is lost.
    ///
    /// A keeper that cannot take what is committed stops voting, and fetches that instead.
    fn admit(&mut self, seat: u8, group: Group, message: &Message<Relay>) -> io::Result<bool> {
        let Some(suffix) = message.entries() else {
            return Ok(true);
        };
        if suffix
            .entries
            .iter()
            .any(|entry| command_of(entry).is_none())
        {
            return Ok(false);
        }
        let own_index = self.store.marks().commit_index;
        let refused_for = self.refusing_since.map(|at| self.now.time.since(at));
        // A leader that does not hear this keeper knows nothing of its space. But entries that stay uncommitted are needed here.
        let (their_index, optional_until) = match *message {
            Message::Append { commit_index, .. } if refused_for < Some(NEEDED_AFTER) => {
                (commit_index, LogIndex::MAX)
            }
            Message::Append { commit_index, .. } => (commit_index, commit_index),
            _ => (
                self.peers
                    .get(seat)
                    .report
                    .map_or(0, |report| report.marks.commit_index),
                0,
            ),
        };
        let is_far = suffix.snapshot.is_some() && suffix.prev_index > own_index;
        let entries = suffix.entries.iter().filter_map(command_of);
        let is_taken = !is_far
            && self
                .store
                .make_room_for(suffix.prev_index, entries, optional_until)?;
        if is_far || !is_taken && their_index > own_index {
            self.phase = Phase::Behind;
            self.refusing_since = None;
            self.fetch_from(seat, group);
        } else if !is_taken {
            self.refusing_since.get_or_insert(self.now.time);
        } else if !suffix.entries.is_empty() {
            self.refusing_since = None;
        }
        Ok(is_taken)
    }

    /// Brings the store up to date with the replica, and takes the replica's messages.
    fn follow_replica(&mut self) {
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
        let nonce = self.store.membership().map_or(0, |own| own.group.nonce);
        for (voter, message) in messages {
            let seat = voter as u8 + 1;
            let is_append = matches!(message, Message::Append { .. });
            let send = Output::Send(seat, self.envelope(seat, Body::Replica(nonce, message)));
            if planted!(AnswersBeforeSync) {
                self.outputs.push_back(send);
                continue;
            }
            // The leader's term is synced, and its own copy of an entry counts only after the sync.
            if is_append {
                self.outputs.push_back(send);
            } else {
                self.held.push(send);
            }
        }
    }

    /// Makes a replica of what the store holds.
    fn vote(&mut self) {
        let marks = self.store.marks();
        let Config { seat, seats, .. } = self.config;
        let mut replica = Replica::restore(
            usize::from(seat - 1),
            usize::from(seats),
            marks.terms,
            marks.commit_index,
            Relay,
            self.store.tail().cloned().map(Entry::Command),
        );
        if seats == 1 {
            replica.campaign();
        }
        self.phase = Phase::Voting(Box::new(replica));
        self.follow_replica();
    }

    fn leader(&mut self) -> Option<Leader<'_>> {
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
        })
    }

    /// The seat of the follower that is best placed to lead: it knows how to take over, has room, was heard lately and is up to date.
    fn successor(&self, term: Term) -> Option<u8> {
        let group = self.store.membership()?.group;
        let followers = self.peers.reports().filter(|(seat, report)| {
            let format = self.peers.get(*seat).incarnation.map(format_of);
            report.is_voter_of(group)
                && report.marks.terms.log_term == term
                && format == Some(Format::V2)
        });
        let best = followers.max_by_key(|(seat, report)| {
            let peer = self.peers.get(*seat);
            (
                peer.silent_ticks <= 1,
                self.could_lead(peer),
                report.marks.last_index,
            )
        });
        best.map(|(seat, _)| seat)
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
                Some(Trouble::Stopped(NO_ROOM.to_owned()))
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

    /// Whether the candidate of a term has a seat. Only a faulty peer names another one.
    fn is_possible(&self, term: Term) -> bool {
        term.voter < usize::from(self.config.seats)
    }

    fn other_seats(&self) -> impl Iterator<Item = u8> + use<> {
        let Config { seat, seats, .. } = self.config;
        (1..=seats).filter(move |other| *other != seat)
    }

    fn report_to_all(&mut self) {
        for seat in self.other_seats() {
            self.send(seat, Body::Report(Box::new(self.report())));
        }
    }

    fn send(&mut self, seat: u8, body: Body) {
        self.held
            .push(Output::Send(seat, self.envelope(seat, body)));
    }

    fn envelope(&self, seat: u8, body: Body) -> Envelope {
        Envelope {
            seat: self.config.seat,
            incarnation: self.incarnation,
            to: self.peers.get(seat).incarnation,
            is_comparing: matches!(self.phase, Phase::Comparing(_)),
            log_bytes_max: self.log_bytes_max(),
            body,
        }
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

/// Keepers have fixed seats, so no entry is a reconfiguration.
fn command_of(entry: &Entry<Bytes>) -> Option<&Bytes> {
    match entry {
        Entry::Command(entry) => Some(entry),
        Entry::Reconfigure(_) => None,
    }
}
