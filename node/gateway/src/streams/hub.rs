//! The programs that read one role or have one claim, and their connections.
//!
//! The readers of a *program* share one subscription for multicasts. If the program has a name, a reader that replaces another misses nothing.
//! Readers without a name only share the subscription, and each is owed its own multicasts. Readers that confirm share none with those that do not.
//! A call is for one process, so each reader has another subscription of its own.
//! This file has readers that come and go, and `moving.rs` those that change their node.
//! `pump.rs` moves what arrives into their logs, and `upkeep.rs` does what is due with time.

mod moving;
mod pump;
mod upkeep;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use rolecast::internal::{Charge, InboxExt as _, Mutex, Relayed, Share};
use rolecast::{Filter, Inbox, LockGuard, RoleName};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::moving::Cut;
use crate::frames::exchange::Exchange;
use crate::http::ids::next_id;
use crate::http::signal::Signal;
use crate::streams::arrivals::Arrivals;
use crate::streams::backlog::{Backlog, Cursor, Newcomer, Readership};
use crate::streams::calls::ReaderCalls;
use crate::streams::event::Serialized;
use crate::streams::event_log::{EventId, KEEP_ALIVE, KEEP_ALIVE_INTERVAL};
use crate::streams::requests::Requests;
use crate::streams::writer::Format;

/// How long a disconnected reader may resume, and how long a program with a name is waited for.
const RECONNECT_GRACE: Duration = Duration::from_secs(30);
/// The same for a reader that lingers. A proxy restarts within this time.
const LINGER: Duration = Duration::from_secs(3);
/// How long a disconnected reader keeps the calls that it has got. A client that stops may close its connection before it says so.
pub(super) const CALLS_GRACE: Duration = Duration::from_secs(5);
/// How many logs without a connected reader a role keeps when a further one begins. Each costs time for every message.
const UNREAD_LOGS_MAX: usize = 256;
/// An estimate of the memory of a reader, with its subscriptions and without its events.
pub(super) const READER_BYTES: usize = 8 << 10;
/// A longer chunk counts against the node's memory until it is written. The connection's estimate covers shorter ones.
const UNCOUNTED_CHUNK_BYTES_MAX: usize = 4 << 10;

/// The encoded events of one connection.
pub(crate) type Events = BoxStream<'static, Bytes>;

/// What a client asks for when it connects.
#[derive(Clone, Copy)]
pub(crate) struct Reading<'a> {
    /// The name under which its program hands over to its next reader; empty if it does not.
    pub(crate) program: &'a str,
    pub(crate) filter: &'a Filter,
    /// The event after which it resumes.
    pub(crate) last_id: Option<&'a str>,
    /// Whether it ends as soon as it disconnects.
    pub(crate) releases: bool,
    /// Whether it ends after a short time without a connection, instead of the usual one.
    pub(crate) lingers: bool,
    /// Whether it confirms what it has handled, and the senders wait for that.
    pub(crate) confirms: bool,
    /// Whether it moves here, and is still reading at its old node.
    pub(crate) is_standby: bool,
    /// Its call, if it speaks the client protocol.
    pub(crate) exchange: Option<&'a Arc<Exchange>>,
}

impl Reading<'_> {
    fn format(&self) -> Format {
        self.exchange
            .map_or(Format::EventStream, |_| Format::Batches)
    }
}

/// For whom a hub subscribes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Audience {
    Holders,
    Visitors,
    Observers,
    /// The one reader of the claim with this number, which lasts as long as that.
    Claimant(u64),
}

impl Audience {
    /// The kind of subscription that brings its multicasts.
    pub(super) fn relayed(self, confirms: bool) -> Relayed {
        match self {
            Audience::Observers => Relayed::Observed,
            Audience::Visitors => Relayed::Unawaited,
            _ if confirms => Relayed::Multicasts,
            _ => Relayed::Unconfirmed,
        }
    }
}

pub(crate) struct Hub {
    pub(crate) role: RoleName,
    audience: Audience,
    arrivals: Arc<Arrivals>,
    /// The memory of its readers.
    memory: Charge,
    /// Ensures that a program subscribes once when several of its readers connect at the same time.
    pub(super) opening: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Boxed, because a map allocates room for eleven values, and most have one.
    programs: BTreeMap<u64, Box<Program>>,
    /// The program of each reader.
    readers: BTreeMap<u64, u64>,
    /// Numbers programs, readers and their turns.
    count: u64,
    /// Since when no reader is connected.
    deserted_at: Option<Instant>,
    /// Whether a reader ends as soon as it disconnects.
    is_draining: bool,
    /// Whether the node has ended a subscription. Its readers may still be working through their events.
    was_closed: bool,
    /// The lock, while a claimant owns its role.
    lock: Option<Arc<LockGuard>>,
    /// For how many passes calls have waited behind multicasts.
    passes_behind: u32,
    /// Raised by whatever may let a reader take a call. Without it, each multicast would have the pump ask every reader.
    calls_due: Signal,
    /// When old events were last freed.
    aged_at: Option<Instant>,
    /// See [`Hub::is_at_rest`].
    is_at_rest: bool,
    pump: Option<Waker>,
}

struct Program {
    name: String,
    /// The fields drop in this order, so the role ends with the subscription that has the multicasts.
    calls: BTreeMap<u64, Box<ReaderCalls>>,
    multicasts: Option<Inbox>,
    backlog: Backlog,
    /// How many readers are about to join.
    joiners: usize,
    /// How many large payloads hold up the later messages.
    obstacles: usize,
    /// Whether multicasts may be waiting in its subscription.
    has_waiting: bool,
    /// How many readers move, and wait until its logs have all earlier messages.
    catching_up: usize,
    /// The calls of its readers that can move.
    exchanges: BTreeMap<u64, Arc<Exchange>>,
}

/// What the owner of a hub has to know of it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) has_programs: bool,
    /// Whether multicasts wait for a program that has no connected reader.
    pub(crate) keeps_senders_waiting: bool,
    pub(crate) deserted_at: Option<Instant>,
}

/// Keeps a program while one of its readers subscribes.
pub(super) struct Joiner {
    pub(super) hub: Arc<Hub>,
    program: u64,
}

impl Hub {
    pub(crate) fn new(role: RoleName, audience: Audience, arrivals: Arc<Arrivals>) -> Arc<Self> {
        Arc::new(Hub {
            role,
            audience,
            memory: arrivals.memory.charge(Share::Clients, 0),
            arrivals,
            opening: tokio::sync::Mutex::default(),
            state: Mutex::default(),
        })
    }

    /// Begins to add a reader.
    pub(super) fn enter(self: &Arc<Self>, reading: Reading<'_>) -> Joiner {
        let mut state = self.state.lock();
        let name = reading.program;
        // What waits in a subscription was sent before this reader began. A node has only one inbox for broadcasts.
        let may_find_backlog =
            !reading.confirms || !name.is_empty() || self.role == RoleName::everyone();
        let known = state.programs.iter().find(|(_, program)| {
            program.is_of(reading) && (may_find_backlog || !program.has_waiting)
        });
        let known = known.map(|(number, _)| *number);
        let number = known.unwrap_or_else(|| state.next_number());
        let program = state.programs.entry(number).or_insert_with(|| {
            Box::new(Program {
                name: name.to_owned(),
                calls: BTreeMap::new(),
                multicasts: None,
                backlog: Backlog::new(
                    Readership {
                        are_holders: matches!(
                            self.audience,
                            Audience::Holders | Audience::Claimant(_)
                        ),
                        confirms: reading.confirms,
                        is_named: !name.is_empty(),
                    },
                    &self.arrivals.memory,
                ),
                joiners: 0,
                obstacles: 0,
                has_waiting: false,
                catching_up: 0,
                exchanges: BTreeMap::new(),
            })
        });
        program.joiners += 1;
        Joiner {
            hub: Arc::clone(self),
            program: number,
        }
    }

    /// Connects the reader to which `reading.last_id` belongs, if it is known and has the same program, filter and `slow`. A claimant may change its filter.
    pub(crate) fn resume(
        self: &Arc<Self>,
        reading: Reading<'_>,
        greeting: &Serialized,
    ) -> Option<Events> {
        let id = EventId::parse(reading.last_id?)?;
        let mut state = self.state.lock();
        let program = state.program_with(id)?;
        if !program.is_of(reading) {
            return None;
        }
        if matches!(self.audience, Audience::Claimant(_)) {
            program.backlog.select(id.reader, reading.filter);
        } else if program.backlog.filter_of(id.reader) != reading.filter {
            return None;
        }
        let cursor = program.backlog.resume(id);
        program
            .calls
            .get(&id.reader)
            .inspect(|calls| calls.note_sign());
        let first = program
            .backlog
            .greet(cursor, reading.format(), greeting, false);
        Some(self.connect(&mut state, cursor, first, reading))
    }

    /// Records that a reader has handled all events up to this id. Returns false if the id is unknown.
    pub(crate) fn confirm(&self, id: EventId) -> bool {
        let mut state = self.state.lock();
        let Some(program) = state.program_with(id) else {
            return false;
        };
        if program.backlog.confirm(id) {
            program.note_progress();
        }
        // A call whose event is dropped before it counts as handled would be repeated.
        program.advance(id.reader);
        program.backlog.forget_handled(id);
        // Dropping the events lets the reader's calls among them be forgotten too.
        program.advance(id.reader);
        let was_full = program
            .calls
            .get(&id.reader)
            .is_some_and(|own| own.is_full());
        if was_full {
            state.wake();
        } else {
            state.wake_for_multicasts();
        }
        true
    }

    /// Tells the sender of a multicast that a reader could not get its payload. Returns false if the id is unknown.
    pub(crate) fn report_unread(&self, id: EventId) -> bool {
        let mut state = self.state.lock();
        let program = state.program_with(id);
        program.map(|own| own.backlog.report_unread(id)).is_some()
    }

    /// Closes a reader that has handled this event and begun no later one. Only a program with a name outlasts that. Returns false if the id is unknown.
    pub(crate) fn hand_back(self: &Arc<Self>, id: EventId, releases: bool) -> bool {
        let mut state = self.state.lock();
        let Some(program) = state.program_with(id) else {
            return false;
        };
        program.backlog.confirm(id);
        // The program may end before the pump runs again.
        program.backlog.settle();
        let cursor = program.backlog.rewind(id);
        let calls = program.calls.get(&id.reader);
        calls.inspect(|calls| calls.note_sign());
        // Only as a holder can the node keep later messages from overtaking those that it has to forward.
        let forwards = calls.is_some_and(|calls| calls.has_delivered_after(id.number));
        let hands_over = program.backlog.is_named();
        self.leave(&mut state, id.reader, releases || !(hands_over || forwards));
        if forwards && !hands_over {
            self.await_return(cursor);
        }
        true
    }

    /// Ends all readers that are away; with `from_now_on`, also those that leave later.
    pub(crate) fn stop_waiting(&self, from_now_on: bool) {
        let mut state = self.state.lock();
        state.is_draining |= from_now_on;
        self.remove_absent(&mut state, |_| true);
    }

    /// The kind of subscription that brings a claimant's multicasts.
    pub(super) fn relayed_for_claimant(&self) -> Relayed {
        let state = self.state.lock();
        let mut programs = state.programs.values();
        (self.audience).relayed(programs.any(|own| own.backlog.confirms()))
    }

    /// Gives a claimant the lock of its role, and the subscriptions unless it has them from its time as a standby.
    pub(crate) fn attach(&self, lock: Arc<LockGuard>, subscriptions: Option<(Inbox, Inbox)>) {
        let mut state = self.state.lock();
        state.lock = Some(lock);
        let Some((multicasts, calls)) = subscriptions else {
            return;
        };
        let program = state
            .programs
            .values_mut()
            .next()
            .expect("a claimant's program lasts as long as its claim");
        program.multicasts = Some(multicasts);
        let own = program.calls.values_mut().next();
        own.expect("a claimant takes calls from the moment it joins")
            .attach(calls);
        state.wake();
    }

    /// Ends those subscriptions. The calls that the claimant has not got are left to the next owner.
    pub(crate) fn detach(&self) {
        let mut state = self.state.lock();
        state.lock = None;
        for program in state.programs.values_mut() {
            program.unsubscribe(&self.arrivals.requests);
        }
    }

    /// Takes the calls after this event away from a claimant that stops, and has begun none of them.
    pub(crate) fn put_back_after(&self, id: EventId) {
        let mut state = self.state.lock();
        if let Some(program) = state.program_with(id)
            && let Some(calls) = program.calls.get_mut(&id.reader)
        {
            program.backlog.confirm(id);
            program.backlog.settle();
            calls.advance(&program.backlog);
            calls.put_back_from(id.number + 1, &mut program.backlog, &self.arrivals.requests);
        }
    }

    /// Keeps a claimant's requests open although its connection has ended, because it has said that it stops.
    pub(crate) fn note_sign(&self) {
        let state = self.state.lock();
        let all = state.programs.values().flat_map(|own| own.calls.values());
        all.for_each(|calls| calls.note_sign());
    }

    /// Adds an event for all readers, however far they lag.
    pub(crate) fn announce(&self, notice: &Serialized) {
        let mut state = self.state.lock();
        state.is_at_rest = false;
        for program in state.programs.values_mut() {
            program.backlog.announce(notice.clone());
        }
    }

    /// Ends each stream after its last event.
    pub(crate) fn close(&self) {
        for program in self.state.lock().programs.values_mut() {
            program.backlog.close();
        }
    }

    pub(crate) fn was_closed(&self) -> bool {
        self.state.lock().was_closed
    }

    pub(crate) fn status(&self) -> Status {
        self.state.lock().status()
    }

    /// How many readers are connected.
    pub(crate) fn readers(&self) -> usize {
        self.state.lock().connected_readers()
    }

    fn connect(
        self: &Arc<Self>,
        state: &mut State,
        cursor: Cursor,
        first: Bytes,
        reading: Reading<'_>,
    ) -> Events {
        let program = state
            .program_of(cursor.reader)
            .expect("a reader joins its program before it connects");
        let frees_events = reading.exchange.is_some() && self.audience == Audience::Holders;
        program
            .backlog
            .set_frees_events(cursor.reader, frees_events);
        if let Some(calls) = program.calls.get_mut(&cursor.reader) {
            calls.exchange = reading.exchange.cloned();
        }
        if let Some(exchange) = reading.exchange.filter(|own| own.mover.is_some()) {
            program
                .exchanges
                .insert(cursor.reader, Arc::clone(exchange));
        }
        state.deserted_at = None;
        state.wake();
        let connection = Connection {
            hub: Arc::clone(self),
            cursor,
            format: reading.format(),
            releases: reading.releases,
            lingers: reading.lingers,
        };
        // The client protocol has heartbeats for the whole connection, so its streams need no keep-alive.
        if connection.format == Format::Batches {
            let rest = stream::poll_fn(move |cx| connection.poll_next(cx));
            return stream::iter([first]).chain(rest).boxed();
        }
        let rest = stream::unfold(connection, |connection| async {
            let next = timeout(KEEP_ALIVE_INTERVAL, poll_fn(|cx| connection.poll_next(cx))).await;
            Some((next.unwrap_or(Some(KEEP_ALIVE))?, connection))
        });
        stream::iter([first]).chain(rest).boxed()
    }

    fn leave(&self, state: &mut State, reader: u64, releases: bool) {
        let now = Instant::now();
        let program = state
            .program_of(reader)
            .expect("the caller has found the reader under this lock");
        // A standby cannot resume. A claim ends its reader itself.
        let releases = releases
            || program.backlog.is_standby(reader)
                && !matches!(self.audience, Audience::Claimant(_));
        program.exchanges.remove(&reader);
        program.backlog.leave(now, reader);
        program.advance(reader);
        if let Some(calls) = program.calls.get_mut(&reader) {
            calls.put_back_unsent(&mut program.backlog, &self.arrivals.requests);
            // Its keys have to move before a sibling asks again.
            calls.review(&program.backlog, Waker::noop());
        }
        if state.connected_readers() == 0 {
            state.deserted_at.get_or_insert(now);
        }
        if releases || state.is_draining {
            self.remove(state, reader);
        }
        state.wake();
    }

    /// Takes the calls of a reader that has disconnected away, unless it gives a sign of life in time.
    fn await_sign(self: &Arc<Self>, reader: u64, calls: &ReaderCalls) {
        let hub = Arc::clone(self);
        let load = Arc::clone(&calls.load);
        let signs = Arc::clone(&calls.signs);
        let before = signs.load(Ordering::Relaxed);
        let waiting = async move {
            sleep(CALLS_GRACE).await;
            let mut state = hub.state.lock();
            if signs.load(Ordering::Relaxed) != before {
                return;
            }
            hub.arrivals.requests.fail_all_of(&load);
            if let Some(program) = state.program_of(reader) {
                program.put_back_unconfirmed(reader);
                state.wake();
            }
        };
        // A connection may also be dropped with its runtime.
        drop(Handle::try_current().map(|runtime| runtime.spawn(waiting)));
    }

    /// Ends a reader that lingers, unless it resumes in time.
    fn await_return(self: &Arc<Self>, cursor: Cursor) {
        let hub = Arc::clone(self);
        let waiting = async move {
            sleep(LINGER).await;
            let mut state = hub.state.lock();
            let program = state.program_of(cursor.reader);
            if program.is_some_and(|own| own.backlog.is_current(cursor)) {
                hub.remove(&mut state, cursor.reader);
            }
        };
        // A connection may also be dropped with its runtime.
        drop(Handle::try_current().map(|runtime| runtime.spawn(waiting)));
    }

    fn remove_absent(&self, state: &mut State, is_over: impl Fn(Instant) -> bool) {
        let absent = state.programs.values().flat_map(|own| own.backlog.absent());
        for (reader, _) in Vec::from_iter(absent.filter(|(_, since)| is_over(*since))) {
            self.remove(state, reader);
        }
    }

    /// Forgets a reader that has left, and with the last one its program.
    fn remove(&self, state: &mut State, reader: u64) {
        let number = state
            .readers
            .remove(&reader)
            .expect("the caller has found the reader under this lock");
        self.memory.remove(READER_BYTES);
        let program = state
            .programs
            .get_mut(&number)
            .expect("a program outlives its readers");
        program.put_back_unconfirmed(reader);
        program.calls.remove(&reader);
        // A reader that is about to join may be relying on the program's subscription.
        let is_last = program.backlog.reader_count() == 1 && program.joiners == 0;
        program.backlog.remove(reader, is_last);
        self.count_losses_of(program);
        if is_last {
            state.was_closed |= program.backlog.is_closed();
            state.programs.remove(&number);
        }
        state.wake();
    }

    /// Forgets the readers of the logs that have been unread for longest, beyond the limit.
    fn make_room(&self, state: &mut State) {
        // Every unread log has an absent reader, so this cheap test usually saves the scan.
        if state.readers.len() - state.connected_readers() <= UNREAD_LOGS_MAX {
            return;
        }
        let programs = state.programs.values();
        let mut oldest = Vec::from_iter(programs.flat_map(|own| own.backlog.unread_logs()));
        oldest.sort_unstable();
        oldest.truncate(oldest.len().saturating_sub(UNREAD_LOGS_MAX));
        let evicted = &self.arrivals.losses.filters;
        evicted.fetch_add(oldest.len() as u64, Ordering::Relaxed);
        for reader in oldest.into_iter().flat_map(|(_, readers)| readers) {
            self.remove(state, reader);
        }
    }
}

impl Joiner {
    /// Whether the program has a subscription for its multicasts.
    pub(super) fn is_subscribed(&self) -> bool {
        self.hub.state.lock().programs[&self.program]
            .multicasts
            .is_some()
    }

    /// Connects a new reader, and returns its number and its events. It brings the program's subscription if there is none, and its own if it takes calls.
    pub(super) fn join(
        &self,
        reading: Reading<'_>,
        greeting: &Serialized,
        multicasts: Option<Inbox>,
        calls: Option<Inbox>,
    ) -> (u64, Events) {
        let hub = &self.hub;
        let mut state = hub.state.lock();
        if !state.programs[&self.program]
            .backlog
            .shares_log_for(reading.filter)
        {
            hub.make_room(&mut state);
        }
        // An id of this node fails to resume only if the program has changed its name or its filter.
        let has_moved = (reading.last_id.and_then(EventId::parse))
            .is_some_and(|id| state.program_with(id).is_none());
        let reader = state.next_number();
        state.readers.insert(reader, self.program);
        hub.memory.add(READER_BYTES);
        let program = state
            .program_of(reader)
            .expect("a program outlives its joiners");
        if multicasts.is_some() {
            program.multicasts = multicasts;
        }
        let tag = match hub.audience {
            // A claimant that resumes sends only an event id, by whose tag its claim is found.
            Audience::Claimant(claim) => claim,
            _ => next_id(),
        };
        let backlog = &mut program.backlog;
        let (cursor, succeeded) = backlog.join(Newcomer {
            number: reader,
            tag,
            filter: reading.filter,
            has_moved,
            is_standby: reading.is_standby,
        });
        let first = backlog.greet(
            cursor,
            reading.format(),
            greeting,
            // A new reader with a last id has failed to resume, so it may have missed any number of events.
            reading.last_id.is_some(),
        );
        for predecessor in succeeded {
            program.put_back_unconfirmed(predecessor);
        }
        let gets_calls = !hub.role.is_pattern() || hub.role == RoleName::everyone();
        if gets_calls && matches!(hub.audience, Audience::Holders | Audience::Claimant(_)) {
            program
                .calls
                .insert(reader, Box::new(ReaderCalls::new(reader, calls)));
        }
        (reader, hub.connect(&mut state, cursor, first, reading))
    }
}

impl Drop for Joiner {
    fn drop(&mut self) {
        let mut state = self.hub.state.lock();
        let program = state
            .programs
            .get_mut(&self.program)
            .expect("a program outlives its joiners");
        program.joiners -= 1;
        if program.joiners == 0 && program.backlog.is_empty() {
            state.programs.remove(&self.program);
            state.wake();
        }
    }
}

impl State {
    fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn program_of(&mut self, reader: u64) -> Option<&mut Program> {
        Some(self.programs.get_mut(self.readers.get(&reader)?)?)
    }

    /// The program of the reader that has got this event.
    fn program_with(&mut self, id: EventId) -> Option<&mut Program> {
        self.program_of(id.reader)
            .filter(|own| own.backlog.knows(id))
    }

    fn connected_readers(&self) -> usize {
        let programs = self.programs.values();
        programs.map(|own| own.backlog.connected_readers()).sum()
    }

    fn status(&self) -> Status {
        let mut programs = self.programs.values();
        Status {
            has_programs: !self.programs.is_empty(),
            keeps_senders_waiting: programs.any(|own| own.backlog.keeps_senders_waiting()),
            deserted_at: self.deserted_at,
        }
    }

    /// Makes the pump look at everything.
    fn wake(&mut self) {
        self.calls_due.raise();
        self.wake_for_multicasts();
    }

    fn wake_for_multicasts(&mut self) {
        self.is_at_rest = false;
        self.pump.take().into_iter().for_each(Waker::wake);
    }
}

impl Program {
    /// See [`ReaderCalls::advance`].
    fn advance(&mut self, reader: u64) {
        if let Some(calls) = self.calls.get_mut(&reader) {
            calls.advance(&self.backlog);
        }
    }

    /// Whether a reader can belong to it.
    fn is_of(&self, reading: Reading<'_>) -> bool {
        self.name == reading.program && self.backlog.confirms() == reading.confirms
    }

    /// Keeps the library from taking its subscription for stuck.
    fn note_progress(&self) {
        self.multicasts.iter().for_each(|own| own.note_progress());
    }

    /// Ends a claimant's subscriptions.
    fn unsubscribe(&mut self, requests: &Requests) {
        for calls in self.calls.values_mut() {
            calls.put_back_unsent(&mut self.backlog, requests);
            calls.put_back_unconfirmed(&mut self.backlog);
            calls.subscription = None;
        }
        self.multicasts = None;
        self.backlog.forget_acks();
    }

    fn put_back_unconfirmed(&mut self, reader: u64) {
        if let Some(calls) = self.calls.get_mut(&reader) {
            calls.put_back_unconfirmed(&mut self.backlog);
        }
    }
}

/// One connection of a reader.
struct Connection {
    hub: Arc<Hub>,
    cursor: Cursor,
    format: Format,
    releases: bool,
    lingers: bool,
}

impl Connection {
    fn poll_next(&self, cx: &Context<'_>) -> Poll<Option<Bytes>> {
        let reader = self.cursor.reader;
        let mut state = self.hub.state.lock();
        let Some(program) = state.program_of(reader) else {
            return Poll::Ready(None);
        };
        let was_full = program.calls.get(&reader).is_some_and(|own| own.is_full());
        let unconfirmed = program.backlog.first_unconfirmed(reader);
        let next = program.backlog.read(self.cursor, self.format, cx.waker());
        program.advance(reader);
        // The pump does not poll for a full reader's calls, so it has to be told of the room.
        // It also sends the acknowledgements that have waited for events which need no confirmation.
        if (was_full && next.is_ready()) || program.backlog.first_unconfirmed(reader) != unconfirmed
        {
            state.wake();
        }
        next.map(|chunk| Some(self.count(chunk?)))
    }

    fn count(&self, chunk: Bytes) -> Bytes {
        if chunk.len() <= UNCOUNTED_CHUNK_BYTES_MAX {
            return chunk;
        }
        let memory = self.hub.arrivals.memory.charge(Share::Events, chunk.len());
        Bytes::from_owner(CountedChunk {
            chunk,
            _memory: memory,
        })
    }
}

/// Encoded events that count against the node's memory while a slow connection holds them.
struct CountedChunk {
    chunk: Bytes,
    _memory: Charge,
}

impl AsRef<[u8]> for CountedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let reader = self.cursor.reader;
        let mut state = self.hub.state.lock();
        let program = state.program_of(reader);
        // A reader that has resumed or handed back its events is no longer served by this connection.
        let Some(program) = program.filter(|own| own.backlog.is_current(self.cursor)) else {
            return;
        };
        if program.backlog.has_left(reader) {
            return self.hub.finish_move(&mut state, reader);
        }
        // Such a reader never resumes, so its disconnecting says that it stops.
        if let Some(calls) = program.calls.get(&reader).filter(|_| !self.releases) {
            self.hub.await_sign(reader, calls);
        }
        self.hub.leave(&mut state, reader, self.releases);
        if self.lingers {
            self.hub.await_return(self.cursor);
        }
        // A client of the protocol says that it stops before it disconnects, so its sibling need not wait.
        if self.format == Format::Batches
            && let Some(program) = state.program_of(reader)
            && program.backlog.is_named()
            && program.backlog.connected_readers() > 0
        {
            program.put_back_unconfirmed(reader);
        }
    }
}
