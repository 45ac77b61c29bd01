//! A keyed job at its worker: the participating clients, and the parts received.
//!
//! Each client waits for the end of the job with one pending request, and sends its parts chunk by chunk.
//! A chunk is answered once the program has read it, so that a client is never more than one chunk ahead.
//! *Invariant: a client hears of a result only if the program has taken all that this client sent before.*
//!
//! The program cannot unread a part. So when a client withdraws one, the run is lost, and the other clients send their parts again.
//! *Invariant: the parts end, and the job is done, only while every client with conditional parts attends.*
//! A client that has died is not noticed at once, so each confirms that it is there after the last part has begun.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Limits;
use rolecast_queue::canary::{Canary, is_planted};
use rolecast_queue::{Answer, JobKey, Query, Released, RunId};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::sleep;

use crate::jobs::dispatching::ask;
use crate::jobs::packet::{
    Attend, ChunkEnd, ChunkHead, HEAD_BYTES_MAX, JobEnd, PartName, UNCOUNTED, answer, pack,
};
use crate::runtime::{encode, watch};
use crate::{Channel, Responder};

/// How long a client that becomes unreachable has to come back.
pub(super) const BACK_WITHIN: Duration = Duration::from_secs(10);
/// The largest first chunk of a part.
pub(super) const FIRST_CHUNK_BYTES_MAX: usize = 64 << 10;
/// The largest chunk.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The budget for the later chunks of all parts that a worker receives at once. A chunk may always be as large as a first one.
const CHUNKS_BYTES: usize = 64 << 20;
/// The most clients, and the most named parts, in one job; further ones have to wait.
const SOURCES_MAX: usize = 1_000_000;
/// The pause between two queries to a dispatcher that has just started.
const PAUSE: Duration = Duration::from_millis(20);

/// Identifies one client's contribution to one job: the client, and its number for the contribution.
pub(super) type Submission = (NodeId, u64);

/// A keyed job.
pub(in crate::jobs) struct Assembly {
    pub(in crate::jobs) key: JobKey,
    pub(super) run: RunId,
    state: Mutex<State>,
    /// Signalled when a part arrives, or no more parts will.
    changed: Notify,
    /// Whether this worker has lost the job.
    is_lost: watch::Sender<bool>,
    /// Whether no client with conditional parts is absent.
    are_all_here: watch::Sender<bool>,
    room: Arc<Room>,
}

#[derive(Default)]
struct State {
    sources: BTreeMap<Submission, Source>,
    /// The parts that the program has not taken.
    parts: VecDeque<Incoming>,
    /// How many parts there have been.
    begun: u64,
    /// How many parts the program has taken.
    taken: u64,
    /// The expected number of parts, if a client has given it.
    wanted: Option<u64>,
    /// The names that have been counted.
    names: BTreeSet<PartName>,
    /// Clients with conditional parts that do not attend at this moment.
    absent: BTreeSet<Submission>,
    /// Whether the clients have been asked to confirm their parts.
    is_asked: bool,
    /// Whether the program has been told that it has all parts.
    is_complete: bool,
    is_ending: bool,
}

impl State {
    /// Tells the clients to send their parts again.
    fn again(&self) -> Bytes {
        pack(
            &JobEnd::Again,
            if self.is_complete { &[] } else { UNCOUNTED },
        )
    }
}

/// What has become of a client.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    #[default]
    Attends,
    Gone,
    /// It disappeared in the middle of a part.
    Broken,
}

/// What a client has added to the job.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Contribution {
    #[default]
    Nothing,
    Parts,
    /// Parts that count only while it attends.
    ConditionalParts,
}

/// A client that takes part.
#[derive(Default)]
struct Source {
    /// Waits for the end of the job.
    waits: Option<Responder>,
    /// How often the client has attended.
    visits: u64,
    /// The number of its next chunk.
    next: u64,
    /// The program has read all chunks before this one.
    read: Arc<AtomicU64>,
    /// The part that is coming.
    part: Option<mpsc::Sender<Chunk>>,
    /// Whether that part has a name, and counts.
    is_named: bool,
    /// Whether a part was skipped, because one with the same name had come.
    has_duplicate: bool,
    is_conditional: bool,
    contribution: Contribution,
    presence: Presence,
}

impl Source {
    /// Breaks off the part that is coming; returns whether the run is spoilt, because that part's name has been counted.
    fn break_part(&mut self) -> bool {
        self.part.take().is_some() && self.is_named
    }
}

/// A piece of a part, whose client hears when it has been read.
pub(super) struct Chunk {
    pub(super) bytes: Bytes,
    pub(super) ends: bool,
    number: u64,
    read: Arc<AtomicU64>,
    client: Responder,
}

/// A part that has begun to come.
pub(super) struct Incoming {
    pub(super) submission: Submission,
    pub(super) name: Option<PartName>,
    pub(super) chunks: mpsc::Receiver<Chunk>,
    pub(super) room: Arc<Room>,
    _long: Option<Long>,
}

/// Sizes the next chunks: the more parts arrive at once, the smaller the chunks.
pub(super) struct Room {
    /// Parts that come in more than one chunk.
    long: AtomicUsize,
    /// The largest payload that travels in one piece.
    bytes_max: usize,
}

impl Room {
    pub(super) fn new(limits: &Limits) -> Self {
        Room {
            long: AtomicUsize::new(0),
            bytes_max: chunk_bytes_max(limits),
        }
    }

    fn bytes(&self) -> u32 {
        let long = self.long.load(Ordering::Relaxed).max(1);
        let bytes = (CHUNKS_BYTES / long).max(FIRST_CHUNK_BYTES_MAX);
        bytes.min(self.bytes_max) as u32
    }
}

/// No chunk has more bytes than this.
pub(super) fn chunk_bytes_max(limits: &Limits) -> usize {
    let in_one_piece = limits.payload_bytes_max.saturating_sub(HEAD_BYTES_MAX);
    in_one_piece.clamp(1, CHUNK_BYTES_MAX)
}

/// Counts a part that comes in more than one chunk.
pub(super) struct Long(Arc<Room>);

impl Long {
    fn new(room: &Arc<Room>) -> Self {
        room.long.fetch_add(1, Ordering::Relaxed);
        Long(Arc::clone(room))
    }
}

impl Drop for Long {
    fn drop(&mut self) {
        self.0.long.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Chunk {
    /// Takes the chunk, which the program has read or does not want, and acknowledges it.
    pub(super) fn take(self, room: &Room) -> Bytes {
        self.read.store(self.number + 1, Ordering::Release);
        reply(self.client, ChunkEnd::Taken { room: room.bytes() });
        self.bytes
    }
}

/// Passes a chunk on to the program. If that has dropped the part, it wants no more of it.
fn pass(part: &mpsc::Sender<Chunk>, chunk: Chunk, room: &Room) {
    if let Err(unwanted) = part.try_send(chunk) {
        unwanted.into_inner().take(room);
    }
}

fn reply(client: Responder, end: ChunkEnd) {
    // The client may have gone.
    let _ = client.send_reply(encode(&end));
}

/// One attendance of a client.
pub(super) struct Visit {
    submission: Submission,
    number: u64,
    pub(super) leaves: oneshot::Receiver<()>,
}

impl Visit {
    /// The client, unless it has attended again since.
    fn source<'a>(&self, state: &'a mut State) -> Option<&'a mut Source> {
        let source = state.sources.get_mut(&self.submission);
        source.filter(|source| source.visits == self.number)
    }
}

impl Assembly {
    pub(super) fn new(key: JobKey, run: RunId, room: Arc<Room>) -> Self {
        Assembly {
            key,
            run,
            state: Mutex::default(),
            changed: Notify::new(),
            is_lost: watch::Sender::new(false),
            are_all_here: watch::Sender::new(true),
            room,
        }
    }

    /// A client takes part, or is back.
    pub(super) fn attend(
        &self,
        submission: Submission,
        head: &Attend,
        responder: Responder,
    ) -> Option<Visit> {
        let mut guard = self.state();
        let state = &mut *guard;
        let is_known = state.sources.contains_key(&submission);
        if *self.is_lost.borrow() {
            // The client may have gone.
            let _ = responder.send_reply(state.again());
            return None;
        }
        let refusal = match () {
            () if state.is_ending => Some(JobEnd::Busy),
            () if !is_known && head.has_sent => Some(JobEnd::Again),
            () if !is_known && state.sources.len() >= SOURCES_MAX => Some(JobEnd::Busy),
            () => None,
        };
        if let Some(refusal) = refusal {
            drop(guard);
            answer(responder, &refusal);
            return None;
        }
        if head.parts > state.wanted {
            state.wanted = head.parts;
            self.changed.notify_one();
        }
        let source = state.sources.entry(submission).or_default();
        if source.presence == Presence::Broken {
            drop(guard);
            // The program knows that a part was cut short, and all of them have to come again.
            answer(responder, &JobEnd::Again);
            return None;
        }
        let leaves = responder.on_cancel();
        source.visits += 1;
        source.waits = Some(responder);
        (source.presence, source.is_conditional) = (Presence::Attends, head.is_conditional);
        let number = source.visits;
        if state.absent.remove(&submission) {
            self.are_all_here.send_replace(state.absent.is_empty());
        }
        Some(Visit {
            submission,
            number,
            leaves: leaves?,
        })
    }

    /// A client's request has ended. Returns whether the job waits for that client to come back.
    pub(super) fn note_away(&self, visit: &Visit) -> bool {
        let mut state = self.state();
        let contribution = visit.source(&mut state).map(|source| source.contribution);
        if contribution == Some(Contribution::ConditionalParts) {
            state.absent.insert(visit.submission);
            self.are_all_here.send_replace(false);
        }
        contribution.is_some() && !state.is_ending
    }

    /// A client has not come back: breaks off its open part, and gives the run up if that cannot go on without it.
    pub(super) fn give_up(&self, visit: &Visit) {
        let mut state = self.state();
        let Some(source) = visit.source(&mut state) else {
            return;
        };
        source.waits = None;
        source.presence = if source.part.is_some() {
            Presence::Broken
        } else {
            Presence::Gone
        };
        let is_spoilt =
            source.break_part() || source.contribution == Contribution::ConditionalParts;
        let has_all = state.wanted.is_some_and(|wanted| state.begun >= wanted);
        let is_abandoned = !has_all
            && state
                .sources
                .values()
                .all(|source| source.presence != Presence::Attends);
        self.lose_if(state, is_spoilt || is_abandoned);
    }

    /// A client takes its parts back.
    pub(super) fn withdraw(&self, submission: Submission) {
        let state = self.state();
        let source = state.sources.get(&submission);
        let has_parts = source.is_some_and(|source| source.contribution != Contribution::Nothing);
        self.lose_if(state, has_parts && !is_planted(Canary::WithdrawnCounts));
    }

    /// Gives the run up, unless it is about to end.
    fn lose_if(&self, state: MutexGuard<'_, State>, is_lost: bool) {
        let is_lost = is_lost && !state.is_ending;
        drop(state);
        if is_lost {
            self.lose();
        }
    }

    /// A chunk has come.
    pub(super) fn receive(
        &self,
        from: NodeId,
        head: ChunkHead,
        name: Option<PartName>,
        bytes: Bytes,
        client: Responder,
    ) {
        let (submission, room) = ((from, head.submission), &self.room);
        let mut state = self.state();
        let is_open = !state.is_ending && (name.is_none() || state.names.len() < SOURCES_MAX);
        let source = state.sources.get_mut(&submission);
        let source = source.filter(|source| is_open && source.presence != Presence::Broken);
        let Some(source) = source.filter(|source| head.number >= source.next) else {
            // The chunk is a duplicate whose answer the client missed, or it is too late.
            let read = state.sources.get(&submission);
            let read = read.map_or(0, |source| source.read.load(Ordering::Acquire));
            drop(state);
            let is_read = head.number < read;
            let taken = ChunkEnd::Taken { room: room.bytes() };
            return reply(client, if is_read { taken } else { ChunkEnd::NotYet });
        };
        source.next = head.number.saturating_add(1);
        if (head.breaks || head.begins) && source.break_part() {
            return self.lose_if(state, true);
        }
        let chunk = Chunk {
            bytes,
            ends: head.ends,
            number: head.number,
            read: Arc::clone(&source.read),
            client,
        };
        if head.breaks {
            reply(chunk.client, ChunkEnd::Taken { room: room.bytes() });
        } else if head.begins {
            self.begin_part(&mut state, submission, name, chunk);
        } else if let Some(part) = source.part.take() {
            pass(&part, chunk, room);
            source.part = Some(part).filter(|_| !head.ends);
        }
    }

    /// Offers a part to the program, unless one with the same name has come.
    fn begin_part(
        &self,
        state: &mut State,
        submission: Submission,
        name: Option<PartName>,
        first: Chunk,
    ) {
        let is_duplicate = name.clone().is_some_and(|name| !state.names.insert(name));
        let (ends, (part, chunks)) = (first.ends, mpsc::channel(1));
        let chunks = Some(chunks).filter(|_| !is_duplicate);
        pass(&part, first, &self.room);
        let source = state.sources.entry(submission).or_default();
        source.part = Some(part).filter(|_| !ends);
        source.is_named = name.is_some() && !is_duplicate;
        source.has_duplicate |= is_duplicate;
        let Some(chunks) = chunks else {
            return;
        };
        source.contribution = match source.is_conditional && !is_planted(Canary::WithdrawnCounts) {
            true => Contribution::ConditionalParts,
            false => Contribution::Parts,
        };
        // The client has abandoned its earlier parts that the program has not read. One with a name is whole, and has been counted.
        let before = state.parts.len() as u64;
        state
            .parts
            .retain(|part| part.submission != submission || part.name.is_some());
        state.parts.push_back(Incoming {
            submission,
            name,
            chunks,
            room: Arc::clone(&self.room),
            _long: (!ends).then(|| Long::new(&self.room)),
        });
        state.begun = state.begun + state.parts.len() as u64 - before;
        self.changed.notify_one();
    }

    /// Waits until all conditional parts are confirmed, or the job is lost. Cancel safe.
    async fn confirm(&self) {
        {
            let mut guard = self.state();
            let state = &mut *guard;
            if !std::mem::replace(&mut state.is_asked, true) {
                for (submission, source) in &mut state.sources {
                    if source.contribution == Contribution::ConditionalParts
                        && let Some(responder) = source.waits.take()
                    {
                        state.absent.insert(*submission);
                        answer(responder, &JobEnd::Confirm);
                    }
                }
                self.are_all_here.send_replace(state.absent.is_empty());
            }
        }
        let mut are_all_here = self.are_all_here.subscribe();
        tokio::select! {
            biased;
            () = self.lost() => {}
            _ = are_all_here.wait_for(|are_all_here| *are_all_here) => {}
        }
    }

    /// Whether the parts have ended because all of them had come.
    pub(super) fn is_complete(&self) -> bool {
        self.state().is_complete
    }

    /// The next part; `None` if all expected parts have arrived, or the job is lost. Cancel safe.
    pub(super) async fn next_part(&self) -> Option<Incoming> {
        loop {
            {
                let mut state = self.state();
                let has_all = state.wanted.is_some_and(|wanted| state.taken >= wanted);
                if has_all || state.is_ending {
                    break;
                }
                if let Some(part) = state.parts.pop_front() {
                    state.taken += 1;
                    if !state.parts.is_empty() {
                        self.changed.notify_one();
                    }
                    return Some(part);
                }
            }
            self.changed.notified().await;
        }
        self.changed.notify_one();
        if !self.state().is_ending {
            self.confirm().await;
        }
        let mut state = self.state();
        state.is_complete |= !state.is_ending && !*self.is_lost.borrow();
        None
    }

    /// Marks the job as lost: another worker has it, or none does.
    pub(super) fn lose(&self) {
        self.is_lost.send_replace(true);
        self.tell(&JobEnd::Again, &[]);
        self.changed.notify_one();
    }

    /// Resolves when this worker has lost the job. Cancel safe.
    pub(in crate::jobs) async fn lost(&self) {
        let mut lost = self.is_lost.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        let _ = lost.wait_for(|lost| *lost).await;
    }

    /// Ends the job if the dispatcher agrees, and tells the clients; returns whether it did.
    pub(super) async fn end(&self, dispatcher: &Channel, end: &JobEnd, result: &[u8]) -> bool {
        let has_ended = *end != JobEnd::Again;
        if *end == JobEnd::Done {
            self.state().is_complete = true;
            self.confirm().await;
        }
        self.state().is_ending = true;
        self.changed.notify_one();
        let may_end = tokio::select! {
            biased;
            () = self.lost() => false,
            may_end = self.release(dispatcher, has_ended) => may_end,
        };
        match may_end {
            true => self.tell(end, result),
            false => self.tell(&JobEnd::Again, &[]),
        }
        may_end
    }

    /// Asks the dispatcher whether this worker may end the job, as long as that takes.
    async fn release(&self, dispatcher: &Channel, has_ended: bool) -> bool {
        let query = Query::Release {
            key: self.key.clone(),
            run: self.run,
            has_ended,
        };
        loop {
            match ask(dispatcher, &query).await {
                Some(Answer::Released(Released::Yes)) => return true,
                Some(Answer::Released(Released::No)) => return false,
                // The dispatcher is still collecting reports, or is absent.
                _ => sleep(PAUSE).await,
            }
        }
    }

    /// Tells the clients how the job has ended, except those with parts that the program has not seen.
    fn tell(&self, end: &JobEnd, result: &[u8]) {
        let mut state = self.state();
        state.is_ending = true;
        let again = state.again();
        let end = match end {
            JobEnd::Again => again.clone(),
            end => pack(end, result),
        };
        let left = std::mem::take(&mut state.parts);
        let is_name_left = left.iter().any(|part| part.name.is_some());
        let left: BTreeSet<Submission> = left.iter().map(|part| part.submission).collect();
        let sources = state.sources.iter_mut();
        let waiting: Vec<_> = sources
            .filter_map(|(submission, source)| {
                source.part = None;
                let is_left = left.contains(submission) || is_name_left && source.has_duplicate;
                Some((if is_left { &again } else { &end }, source.waits.take()?))
            })
            .collect();
        drop(state);
        for (end, responder) in waiting {
            // A client may have gone.
            let _ = responder.send_reply(end.clone());
        }
    }

    /// All submissions to this job.
    pub(super) fn submissions(&self) -> Vec<Submission> {
        self.state().sources.keys().copied().collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic while the lock is held leaves a list that is still well-formed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
