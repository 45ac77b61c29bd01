//! An elector's task: it carries messages, queries and answers between the mesh and its [`Elector`], and writes its file.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{May, NodeId, Right, RoleName, Time};
use rolecast_protocol::EXPRESS_PAYLOAD_MAX;
use rolecast_quorum::{
    Action, ClaimChange, DurableState, Elector, ElectorConfig, LISTEN_FOR, Output, PeerMessage,
    Query, QueryId, QueryReply, Request, SEATS_MAX, Status,
};
use tokio::sync::oneshot;
use tokio::time::{sleep, sleep_until, timeout};

use super::agent::ask;
use super::local::{
    CANNOT_WRITE, DISK_HANGS, Deferred, Reporter, report_failed_write, report_rival,
};
use super::size::GroupSize;
use super::{Store, elector_role};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;
use crate::runtime::memory::{Charge, Share};
use crate::runtime::watch::becomes_true;
use crate::runtime::{decode, encode};
use crate::{Channel, Inbox, InboxItem, Responder};

/// The timeout of a packet of peer messages, after which it is useless.
const PACKET_WITHIN: Duration = Duration::from_secs(2);
/// The most packets of messages in flight to one seat. Further messages are dropped, and the protocol repeats them.
const PACKETS_MAX: usize = 64;
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 256;
/// The timeout of a query to another elector.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
/// The pause after a write has failed.
const REWRITE_AFTER: Duration = Duration::from_secs(1);
/// A write that takes longer is reported as hanging. The value is a guess.
const WRITTEN_WITHIN: Duration = Duration::from_secs(10);
/// The pause between two queries to another holder of the seat.
const COMPARE_AFTER: Duration = Duration::from_millis(100);
/// How long the group's size may differ from this node's number of seats before a warning is logged.
const RESIZED_WITHIN: Duration = Duration::from_secs(2);
/// The longest delay of a shutdown, while the group shrinks or a write ends.
const LEAVES_WITHIN: Duration = Duration::from_millis(1_500);

/// Why an elector stops voting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The node is closed.
    Closed,
    /// Another node holds the seat.
    Displaced,
    /// Its machine was replaced, and another node claims the seat.
    Retired,
}

/// Something that the task has waited for.
enum Finished {
    /// A packet of messages to this seat has arrived, or never will.
    Packet {
        seat: u8,
        is_long: bool,
    },
    Forwarded(QueryId, Option<QueryReply>),
    /// The status of another holder of this seat.
    Compared(NodeId, Option<Box<Status>>),
}

/// A write to the state directory that has ended.
struct Written {
    /// What was to be written, for a retry.
    durable: DurableState,
    result: io::Result<Store>,
}

/// Whether the node's shutdown waits for the group to shrink.
enum Leaving {
    No,
    /// A shutdown would wait, and the driver has been told so.
    Deferrable(oneshot::Receiver<Deferred>),
    /// A shutdown is waiting, until this time at the latest.
    Until(Time, Deferred),
    /// The shutdown has been submitted again.
    Done,
}

/// The task that drives an [`Elector`].
pub(super) struct ElectorTask<'a> {
    core: Core,
    own: Channel,
    elector: Elector,
    memory: Charge,
    store: Option<&'a mut Store>,
    /// The write in flight.
    writing: FutureSet<Written>,
    has_write_failed: bool,
    is_writing: bool,
    /// When the last write began.
    write_began_at: Time,
    /// The channels to all seats, by their numbers.
    seats: Vec<Channel>,
    responders: BTreeMap<QueryId, Responder>,
    queries: u64,
    /// The size of the group.
    size: usize,
    /// When the size of the group or the node's number of seats last changed.
    resized_at: Time,
    /// Whether a difference between those two numbers was logged.
    is_size_logged: bool,
    in_flight: FutureSet<Finished>,
    packets_in_flight: [usize; SEATS_MAX as usize + 1],
    /// How many packets in flight to each seat are too long to be urgent. While there are any, later packets are not urgent either, which keeps their order.
    long_packets: [usize; SEATS_MAX as usize + 1],
    /// The other holders of the seat that are being asked.
    rivals: Vec<NodeId>,
    leaving: Leaving,
    reporter: Reporter,
    /// Whether the state directory says that this elector has voted.
    has_voted: bool,
}

impl<'a> ElectorTask<'a> {
    pub(super) fn new(core: &Core, config: ElectorConfig, store: Option<&'a mut Store>) -> Self {
        let to = |seat| core.channel(Ok(elector_role(seat)));
        let own = to(config.seat);
        let mut elector = Elector::new(core.clock().now_with_sleep(), config);
        elector.set_taken(core.electors().seats().into_iter().collect());
        let mut reporter = Reporter::default();
        reporter.is_expected_back = store.as_ref().is_some_and(|store| store.was_stopped);
        ElectorTask {
            core: core.clone(),
            memory: core.memory().charge(Share::Mesh, 0),
            own,
            elector,
            store,
            writing: FutureSet::new(),
            has_write_failed: false,
            is_writing: false,
            write_began_at: Time::ZERO,
            seats: (0..=SEATS_MAX).map(to).collect(),
            responders: BTreeMap::new(),
            queries: 0,
            size: 0,
            resized_at: Time::ZERO,
            is_size_logged: false,
            in_flight: FutureSet::new(),
            packets_in_flight: [0; SEATS_MAX as usize + 1],
            long_packets: [0; SEATS_MAX as usize + 1],
            rivals: Vec::new(),
            leaving: Leaving::No,
            reporter,
            has_voted: false,
        }
    }

    /// Votes until the node is closed, another node has the seat, or `retired` resolves.
    pub(super) async fn run(mut self, inbox: Inbox, retired: impl Future<Output = ()>) -> End {
        let _service = self.core.begin_service();
        let end = self.vote(inbox, retired).await;
        let is_working = end == End::Closed && self.elector.status().has_quorum;
        self.responders.clear();
        self.resume_shutdown();
        // Let the write finish, because the next elector in this directory uses the same temporary file.
        if self.is_writing
            && let Ok(written) = timeout(LEAVES_WITHIN, self.writing.next()).await
        {
            written.into_iter().for_each(|done| self.on_written(done));
        }
        if let Some(store) = self
            .store
            .as_deref()
            .filter(|_| is_working || self.has_voted)
        {
            // If this write times out, the next start assumes that the elector was killed.
            let _ = timeout(LEAVES_WITHIN, store.clone().write_stopped(is_working)).await;
        }
        end
    }

    async fn vote(&mut self, mut inbox: Inbox, retired: impl Future<Output = ()>) -> End {
        let mut retired = pin!(retired);
        let Ok(mut holders) = self.own.holder_changes() else {
            return End::Closed;
        };
        let mut program_finished = self.core.watch_finished();
        let mut taken = self.core.electors().watch_seats();
        let mut own_seat = self.core.electors().watch_own_seat();
        let mut silent_seats = self.core.electors().local.silent_seats.subscribe();
        let mut items = Vec::new();
        loop {
            let due = (self.core.clock()).instant_with_sleep(self.elector.poll_timeout());
            tokio::select! {
                biased;
                () = becomes_true(&mut program_finished) => return End::Closed,
                () = &mut retired => return End::Retired,
                deferred = self.leaving.deferred() => self.begin_leaving(deferred),
                written = self.writing.next() => {
                    written.into_iter().for_each(|done| self.on_written(done));
                }
                finished = self.in_flight.next() => {
                    for finished in finished {
                        if self.on_finished(finished).await == Some(End::Displaced) {
                            return End::Displaced;
                        }
                    }
                }
                _ = taken.changed() => {
                    taken.mark_unchanged();
                    self.elector.set_taken(self.core.electors().seats().into_iter().collect());
                }
                _ = own_seat.changed() => {
                    let seats = own_seat.borrow_and_update().elector_seats;
                    self.elector.set_seats(seats);
                    self.resized_at = self.core.clock().now_with_sleep();
                }
                _ = silent_seats.changed() => {
                    silent_seats.mark_unchanged();
                    self.report_silent_seats();
                }
                change = holders.next() => {
                    if change.is_none() {
                        return End::Closed;
                    }
                    self.ask_rivals(Duration::ZERO).await;
                }
                count = inbox.next_many(&mut items, ITEMS_MAX) => {
                    if count == 0 {
                        return End::Closed;
                    }
                }
                () = sleep_until(due) => {}
            }
            let now = self.core.clock().now_with_sleep();
            self.elector.handle_timeout(now);
            for item in items.drain(..) {
                self.on_item(item);
            }
            self.carry_out();
            self.memory.set(self.elector.retained_bytes());
            self.compare_sizes(now);
            self.advance_leaving(now);
            self.reporter
                .report(now, &self.elector, &self.core.electors().local);
            self.note_first_vote();
        }
    }

    fn report_silent_seats(&mut self) {
        let mut seats = BTreeSet::new();
        let silent_seats = &self.core.electors().local.silent_seats;
        silent_seats.send_if_modified(|silent| {
            seats.append(silent);
            false
        });
        let now = self.core.clock().now_with_sleep();
        for seat in seats {
            self.elector.handle_silence(now, seat);
        }
    }

    /// Records that the elector votes, so that its next start can tell a kill from a power cut.
    fn note_first_vote(&mut self) {
        if let Some(store) = &mut self.store
            && !self.has_voted
            && self.elector.wait_reason().is_none()
        {
            self.has_voted = true;
            self.core.spawn(store.clone().write_voting());
            store.was_stopped = false;
        }
    }

    async fn on_finished(&mut self, finished: Finished) -> Option<End> {
        match finished {
            Finished::Packet { seat, is_long } => {
                self.packets_in_flight[usize::from(seat)] -= 1;
                self.long_packets[usize::from(seat)] -= usize::from(is_long);
            }
            Finished::Forwarded(id, reply) => self.elector.handle_forwarded(id, reply),
            Finished::Compared(rival, status) => {
                self.rivals.retain(|asked| *asked != rival);
                if status.is_some_and(|status| self.yields_to(rival, &status)) {
                    return Some(End::Displaced);
                }
                self.ask_rivals(COMPARE_AFTER).await;
            }
        }
        None
    }

    /// Asks the other holders of this seat for their status. Each asks the other, so they agree on which one stays.
    async fn ask_rivals(&mut self, after: Duration) {
        for rival in self.own.holders().await.unwrap_or_default() {
            if rival == self.core.id() || self.rivals.contains(&rival) {
                continue;
            }
            self.rivals.push(rival);
            let own = self.own.clone();
            let within = ANSWERED_WITHIN + self.core.electors().timing.slack;
            self.in_flight.push(async move {
                sleep(after).await;
                let request = own.request(encode(&Request::from(Query::Status)));
                let reply = request.to(rival).timeout(within).await;
                let status = match reply.ok().and_then(|reply| decode(&reply.payload)) {
                    Some(QueryReply::Status(status)) => Some(Box::new(status)),
                    _ => None,
                };
                Finished::Compared(rival, status)
            });
        }
    }

    /// Whether this elector has to leave the seat to a rival. A member of a working group wins, then a member of any group, then the smaller node id.
    fn yields_to(&self, rival: NodeId, theirs: &Status) -> bool {
        let ours = self.elector.status();
        let rank = |status: &Status, id| (status.has_quorum, status.precedence, Reverse(id));
        let yields = rank(theirs, rival) > rank(&ours, self.core.id());
        let groups = ours.precedence.zip(theirs.precedence);
        let are_two = groups.is_some_and(|(ours, theirs)| !ours.is_related_to(theirs));
        if are_two && ours.has_quorum && theirs.has_quorum {
            report_rival(ours.voter.seat, yields);
        }
        yields
    }

    fn write(&mut self, durable: DurableState, after: Duration) {
        if let Some(store) = self.store.as_deref().cloned() {
            self.is_writing = true;
            self.write_began_at = self.core.clock().now_with_sleep();
            self.writing.push(async move {
                if !after.is_zero() {
                    sleep(after).await;
                }
                let result = store.write(durable.clone()).await;
                Written { durable, result }
            });
        }
    }

    fn on_written(&mut self, Written { durable, result }: Written) {
        self.is_writing = false;
        let had_failed = std::mem::replace(&mut self.has_write_failed, result.is_err());
        match (result, &mut self.store) {
            (Ok(written), Some(store)) => {
                **store = written;
                let now = self.core.clock().now_with_sleep();
                self.elector.handle_stored(now);
            }
            (Ok(_), None) => {}
            (Err(error), _) => {
                if !had_failed {
                    report_failed_write(&error);
                }
                self.write(durable, REWRITE_AFTER);
            }
        }
    }

    /// Why the state directory is behind, if writes fail or one hangs.
    fn disk_problem(&self) -> Option<&'static str> {
        let now = self.core.clock().now_with_sleep();
        if self.is_writing && now.since(self.write_began_at) >= WRITTEN_WITHIN {
            Some(DISK_HANGS)
        } else {
            self.has_write_failed.then_some(CANNOT_WRITE)
        }
    }

    fn begin_leaving(&mut self, deferred: Deferred) {
        self.elector.announce_leaving();
        let own = &self.core.electors().local.seat;
        own.send_modify(|own| own.is_leaving = true);
        let until = self.core.clock().now_with_sleep() + LEAVES_WITHIN.min(deferred.patience);
        self.leaving = Leaving::Until(until, deferred);
    }

    /// A group shrinks only with the votes of a majority, so a seat that is being removed delays its node's shutdown for a moment.
    fn advance_leaving(&mut self, now: Time) {
        let seat = self.elector.seat();
        match &self.leaving {
            Leaving::No if seat.may_be_shrunk_away() => {
                self.leaving = Leaving::Deferrable(self.core.electors().local.defer_shutdown());
            }
            Leaving::Until(until, _) => {
                let is_sent = !self.is_writing && self.packets_in_flight[1] == 0;
                let keeper = *self.core.electors().local.keeper_needs.borrow();
                let is_out = seat.group().is_none() && is_sent && !keeper.delays_shutdown;
                if is_out || now >= *until {
                    self.resume_shutdown();
                }
            }
            _ => {}
        }
    }

    fn resume_shutdown(&mut self) {
        let deferred = match std::mem::replace(&mut self.leaving, Leaving::Done) {
            Leaving::Until(_, deferred) => Some(deferred),
            Leaving::Deferrable(mut deferred) => {
                // Once the channel is closed, a shutdown is either in it or is not deferred at all.
                deferred.close();
                deferred.try_recv().ok()
            }
            Leaving::No | Leaving::Done => None,
        };
        if let Some(Deferred { reason, patience }) = deferred {
            self.core.shut_down(reason, patience);
        }
    }

    /// Tells the node the size of the group, and warns if that stays different from what the node asks for.
    fn compare_sizes(&mut self, now: Time) {
        let seat = self.elector.seat();
        let settled = seat.settled_seats().map(|seats| GroupSize {
            seats,
            is_member: seat.has_quorum(),
        });
        let known = &self.core.electors().local.group_size;
        known.send_if_modified(|known| std::mem::replace(known, settled) != settled);
        let told = usize::from(seat.seats());
        let size = seat.members().len();
        if std::mem::replace(&mut self.size, size) != size {
            self.resized_at = now;
            self.is_size_logged = false;
        }
        let is_lasting = now.since(self.resized_at) >= RESIZED_WITHIN;
        if size != told && size > 0 && is_lasting && !self.is_size_logged {
            self.is_size_logged = true;
            tracing::warn!(
                told,
                size,
                "the size of the group differs from this elector's number of seats: correct its `--elector`, or run `rolecast electors resize`"
            );
        }
    }

    fn on_item(&mut self, item: InboxItem) {
        let InboxItem::Message(message) = item else {
            return;
        };
        let now = self.core.clock().now_with_sleep();
        let from = message.origin();
        let may = self.core.rights_of(from);
        let (payload, responder) = message.into_parts();
        let Some(responder) = responder else {
            let packet: Option<Vec<PeerMessage>> = decode(&payload).filter(|_| may.is_all());
            for message in packet.into_iter().flatten() {
                self.elector.handle_message(now, message);
            }
            return;
        };
        // A malformed or forbidden query is refused when its responder is dropped.
        let request = decode(&payload).filter(|request: &Request| {
            let missing = missing_right(&may, &request.query);
            missing.inspect(|(right, role)| self.core.log_refusal(from, *right, role));
            missing.is_none() && (may.is_all() || names_only_sender(from, &request.query))
        });
        if let Some(request) = request {
            self.queries += 1;
            let id = QueryId(self.queries);
            self.responders.insert(id, responder);
            // A follower forwards a guest's query in its own name.
            let author = author_of(&request.query).unwrap_or(from);
            if self.core.rights_of(author).is_guest() {
                let wall_clock_ms = self.core.clock().wall_ms();
                self.elector
                    .handle_guest_query(now, id, request, wall_clock_ms);
            } else {
                self.elector.handle_query(now, id, request);
            }
        }
    }

    fn carry_out(&mut self) {
        let mut packets: BTreeMap<u8, Vec<PeerMessage>> = BTreeMap::new();
        while let Some(output) = self.elector.poll_output() {
            match output {
                Output::Send(seat, sent) => packets.entry(seat).or_default().push(sent),
                Output::Reply(id, mut reply) => {
                    self.add_machine_state(&mut reply);
                    if let Some(responder) = self.responders.remove(&id) {
                        // A client that gets no answer repeats its query.
                        let _ = responder.send_reply(encode(&reply));
                    }
                }
                Output::Forward(id, seat, query) => self.forward(id, seat, query),
                Output::Store(durable) => self.write(durable, Duration::ZERO),
                Output::Rival(rival) => report_rival(self.elector.voter().seat, rival.prevails),
            }
        }
        for (seat, messages) in packets {
            self.send(seat, encode(&messages));
        }
    }

    /// Adds to a reply what the elector, which has no I/O, cannot know.
    fn add_machine_state(&self, reply: &mut QueryReply) {
        match reply {
            QueryReply::Status(status) => {
                if let Some(problem) = self.disk_problem() {
                    status.wait_reason = Some(problem.to_owned());
                }
            }
            // The clock may have been set since the elector started.
            QueryReply::Clock(now_ms) => *now_ms = self.core.clock().wall_ms(),
            _ => {}
        }
    }

    fn forward(&mut self, id: QueryId, leader: u8, query: Query) {
        let core = self.core.clone();
        self.in_flight.push(async move {
            let deadline = deadline_in(LISTEN_FOR + ANSWERED_WITHIN + core.electors().timing.slack);
            Finished::Forwarded(id, ask(&core, leader, query.into(), deadline).await)
        });
    }

    fn send(&mut self, seat: u8, packet: Bytes) {
        let index = usize::from(seat);
        if self.packets_in_flight[index] >= PACKETS_MAX {
            return;
        }
        self.packets_in_flight[index] += 1;
        let is_long = packet.len() > EXPRESS_PAYLOAD_MAX;
        self.long_packets[index] += usize::from(is_long);
        let is_urgent = self.long_packets[index] == 0;
        let channel = self.seats[index].clone();
        let within = PACKET_WITHIN + self.core.electors().timing.slack;
        self.in_flight.push(async move {
            // The protocol repeats lost messages.
            let _ = channel
                .anycast(packet)
                .urgent(is_urgent)
                .timeout(within)
                .await;
            Finished::Packet { seat, is_long }
        });
    }
}

impl Leaving {
    /// The shutdown that the driver has deferred. Cancel safe.
    async fn deferred(&mut self) -> Deferred {
        if let Leaving::Deferrable(deferred) = self {
            match deferred.await {
                Ok(deferred) => return deferred,
                Err(_) => *self = Leaving::No,
            }
        }
        std::future::pending().await
    }
}

/// The right that a process lacks for this query, and the role.
fn missing_right<'a>(may: &May, query: &'a Query) -> Option<(Right, &'a str)> {
    let hold = |role: &'a RoleName| (!may.hold(role)).then_some((Right::Hold, role.as_str()));
    let append = |channel: &'a RoleName| {
        // Every process may send queries to the electors' internal roles, but that does not allow ordered messages to those roles.
        let is_internal = channel
            .as_str()
            .starts_with(rolecast_membership::INTERNAL_PREFIX);
        let may_append = may.is_all() || may.send_to(channel) && !is_internal;
        (!may_append).then_some((Right::Send, channel.as_str()))
    };
    match query {
        Query::Execute { action, .. } => match action {
            Action::Change(changes) => changes.iter().find_map(|change| match change {
                ClaimChange::Claim(role) | ClaimChange::Release(role) => hold(role),
                ClaimChange::Adopt(..) => {
                    (!may.is_all()).then_some((Right::Hold, "another node's lock"))
                }
            }),
            Action::Append { channel, .. } => append(channel),
            Action::Withdraw => None,
        },
        Query::Room(channels) => channels.iter().find_map(append),
        Query::Listen(listen) => listen.names().find_map(hold),
        Query::Report(report) => report.names().find_map(hold),
        Query::Recover(_) => (!may.is_all()).then_some((Right::Hold, "an elector's seat")),
        Query::Register { .. }
        | Query::Renew(_)
        | Query::Owner(_)
        | Query::Owners(_)
        | Query::Status
        | Query::Clock => None,
    }
}

/// The node for which a query is made, if it names one.
fn author_of(query: &Query) -> Option<NodeId> {
    match query {
        Query::Register { node, .. } => Some(*node),
        Query::Renew(client) | Query::Execute { client, .. } => Some(client.node),
        Query::Listen(listen) => Some(listen.listener.node),
        Query::Report(report) => Some(report.node),
        Query::Owner(_)
        | Query::Owners(_)
        | Query::Room(_)
        | Query::Status
        | Query::Recover(_)
        | Query::Clock => None,
    }
}

/// Whether a query names no node but its sender.
fn names_only_sender(from: NodeId, query: &Query) -> bool {
    match query {
        Query::Register { node, .. } => *node == from,
        Query::Report(report) => report.node == from,
        Query::Renew(client) | Query::Execute { client, .. } => client.node == from,
        Query::Listen(listen) => {
            listen.listener.node == from && listen.client.is_none_or(|client| client.node == from)
        }
        Query::Owner(_)
        | Query::Owners(_)
        | Query::Room(_)
        | Query::Status
        | Query::Recover(_)
        | Query::Clock => true,
    }
}
