//! A keyed job at its worker: the participating clients, and the parts received.
//!
//! Each client waits for the end of the job with one pending request, and sends its parts chunk by chunk.
//! A chunk is answered once the program has read it, so that a client is never more than one chunk ahead.
//! *Invariant: a client receives a result only if the program has taken everything that this client sent before.*
//!
//! The program cannot unread a part. So when a client withdraws one, the run is lost, and the other clients send their parts again.
//! *Invariant: the parts end, and the job is done, only while every client with conditional parts is connected.*
//! A client that has died is not noticed at once, so each confirms that it is there after the last part has begun.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Limits;
use rolecast_queue::{DispatchQuery, DispatchReply, JobKey, Outcome, Released, RunId};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::sleep;

use crate::jobs::dispatching::query_as_worker;
use crate::jobs::packet::{
    ChunkHeader, ChunkReply, HEADER_BYTES_MAX, JobReply, Join, PartName, reply_of, send_reply,
};
use crate::runtime::mutex::Mutex;
use crate::runtime::{encode, watch};
use crate::{Channel, Responder};

/// How long an unreachable client has to reconnect.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest first chunk of a part.
pub(super) const FIRST_CHUNK_BYTES_MAX: usize = 64 << 10;
/// The largest chunk.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The budget for the later chunks of all parts that a worker receives at once. A chunk may always be as large as a first one.
const CHUNKS_BYTES: usize = 64 << 20;
/// The most clients, and the most named parts, in one job; further ones have to wait.
const PARTICIPANTS_MAX: usize = 1_000_000;
/// How long the clients of a lost run may take to send a further part again. A guess.
const RESENT_WITHIN: Duration = Duration::from_secs(150);
/// The pause between two queries to a dispatcher that has just started.
const PAUSE: Duration = Duration::from_millis(20);

/// Identifies one client's contribution to one job: the client, and its number for the contribution.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SubmissionId {
    pub(super) client: NodeId,
    pub(super) number: u64,
}

/// A keyed job.
pub(in crate::jobs) struct Assembly {
    pub(in crate::jobs) key: JobKey,
    pub(super) run: RunId,
    state: Mutex<AssemblyState>,
    /// Signalled when a part arrives, or no more parts will.
    changed: Notify,
    /// Whether this worker has lost the job.
    is_lost: watch::Sender<bool>,
    /// Whether no client with conditional parts is absent.
    all_present: watch::Sender<bool>,
    sizer: Arc<ChunkSizer>,
}

#[derive(Default)]
struct AssemblyState {
    participants: BTreeMap<SubmissionId, Participant>,
    /// The parts that the program has not taken.
    parts: VecDeque<IncomingPart>,
    /// How many parts have started to arrive.
    begun: u64,
    /// How many parts the program has taken.
    taken: u64,
    /// The expected number of parts, if a client has given it.
    expected: Option<u64>,
    /// The names that have been counted.
    names: BTreeSet<PartName>,
    /// Disconnected clients with conditional parts.
    absent: BTreeSet<SubmissionId>,
    /// Whether the clients have been asked to confirm their parts.
    is_confirming: bool,
    /// Whether the program has been told that it has all parts.
    is_complete: bool,
    is_ending: bool,
}

impl AssemblyState {
    /// How many parts it has, if it waits for more, and all have come from clients whose job may have ended.
    fn orphaned_parts(&self) -> Option<u64> {
        let mut senders = self
            .participants
            .values()
            .filter(|own| own.contribution != Contribution::Nothing);
        let are_orphans = senders.all(|own| own.may_have_ended && own.part.is_none());
        (are_orphans && !self.is_ending && self.parts.is_empty() && self.begun < self.expected?)
            .then_some(self.begun)
    }

    /// The reply that tells the clients to resend their parts.
    fn again(&self) -> Bytes {
        let is_counted = self.is_complete;
        reply_of(&Outcome::Interrupted { is_counted })
    }
}

/// Whether a client is connected.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    #[default]
    Connected,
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
    /// Parts that count only while the client is connected.
    ConditionalParts,
}

/// A client that has joined the job.
#[derive(Default)]
struct Participant {
    /// See [`Join::may_have_ended`].
    may_have_ended: bool,
    /// The pending `Join` request, which is answered when the job ends.
    responder: Option<Responder>,
    /// How often the client has joined.
    joins: u64,
    /// The number of its next chunk.
    next: u64,
    /// The program has read all chunks before this one.
    read: Arc<AtomicU64>,
    /// The part that is being received.
    part: Option<mpsc::Sender<Chunk>>,
    /// Whether that part has a name, and counts.
    is_named: bool,
    /// Whether a part was skipped, because one with the same name had come.
    has_duplicate: bool,
    is_conditional: bool,
    contribution: Contribution,
    presence: Presence,
}

impl Participant {
    /// Aborts the open part; returns whether that corrupts the run, because the part's name has been counted.
    fn break_part(&mut self) -> bool {
        self.part.take().is_some() && self.is_named
    }
}

/// A piece of a part. It is acknowledged when the program reads it.
pub(super) struct Chunk {
    pub(super) bytes: Bytes,
    pub(super) ends: bool,
    number: u64,
    read: Arc<AtomicU64>,
    client: Responder,
}

/// A part whose first chunk has arrived.
pub(super) struct IncomingPart {
    pub(super) submission: SubmissionId,
    pub(super) name: Option<PartName>,
    pub(super) chunks: mpsc::Receiver<Chunk>,
    pub(super) sizer: Arc<ChunkSizer>,
    _multi_chunk: Option<MultiChunkGuard>,
}

/// Sizes the next chunks: the more parts arrive at once, the smaller the chunks.
pub(super) struct ChunkSizer {
    /// The number of open parts with more than one chunk.
    multi_chunk_parts: AtomicUsize,
    /// The largest payload that travels in one piece.
    bytes_max: usize,
}

impl ChunkSizer {
    pub(super) fn new(limits: &Limits) -> Self {
        ChunkSizer {
            multi_chunk_parts: AtomicUsize::new(0),
            bytes_max: chunk_bytes_max(limits),
        }
    }

    fn bytes(&self) -> u32 {
        let multi_chunk_parts = self.multi_chunk_parts.load(Ordering::Relaxed).max(1);
        let bytes = (CHUNKS_BYTES / multi_chunk_parts).max(FIRST_CHUNK_BYTES_MAX);
        bytes.min(self.bytes_max) as u32
    }
}

/// The maximum size of a chunk.
pub(super) fn chunk_bytes_max(limits: &Limits) -> usize {
    let in_one_piece = limits.payload_bytes_max.saturating_sub(HEADER_BYTES_MAX);
    in_one_piece.clamp(1, CHUNK_BYTES_MAX)
}

/// Counts a part that comes in more than one chunk.
pub(super) struct MultiChunkGuard(Arc<ChunkSizer>);

impl MultiChunkGuard {
    fn new(sizer: &Arc<ChunkSizer>) -> Self {
        sizer.multi_chunk_parts.fetch_add(1, Ordering::Relaxed);
        MultiChunkGuard(Arc::clone(sizer))
    }
}

impl Drop for MultiChunkGuard {
    fn drop(&mut self) {
        self.0.multi_chunk_parts.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Chunk {
    /// Takes the chunk, which the program has read or does not want, and acknowledges it.
    pub(super) fn take(self, sizer: &ChunkSizer) -> Bytes {
        self.read.store(self.number + 1, Ordering::Release);
        reply_to_chunk(
            self.client,
            ChunkReply::Taken {
                next_bytes_max: sizer.bytes(),
            },
        );
        self.bytes
    }
}

/// Forwards a chunk to the program, or discards it if the program has dropped the part.
fn forward(part: &mpsc::Sender<Chunk>, chunk: Chunk, sizer: &ChunkSizer) {
    if let Err(unwanted) = part.try_send(chunk) {
        unwanted.into_inner().take(sizer);
    }
}

fn reply_to_chunk(client: Responder, end: ChunkReply) {
    // The client may have gone.
    let _ = client.send_reply(encode(&end));
}

/// One pending `Join` request of a client.
pub(super) struct Connection {
    submission: SubmissionId,
    number: u64,
    pub(super) cancelled: oneshot::Receiver<()>,
}

impl Connection {
    /// The client, unless it has rejoined since.
    fn participant<'a>(&self, state: &'a mut AssemblyState) -> Option<&'a mut Participant> {
        let participant = state.participants.get_mut(&self.submission);
        participant.filter(|participant| participant.joins == self.number)
    }
}

impl Assembly {
    pub(super) fn new(key: JobKey, run: RunId, sizer: Arc<ChunkSizer>) -> Self {
        Assembly {
            key,
            run,
            state: Mutex::default(),
            changed: Notify::new(),
            is_lost: watch::Sender::new(false),
            all_present: watch::Sender::new(true),
            sizer,
        }
    }

    /// Handles a client's first or repeated `Join`.
    pub(super) fn join(
        &self,
        submission: SubmissionId,
        header: &Join,
        responder: Responder,
    ) -> Option<Connection> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let is_known = state.participants.contains_key(&submission);
        if *self.is_lost.borrow() {
            // The client may have gone.
            let _ = responder.send_reply(state.again());
            return None;
        }
        let refusal = match () {
            () if state.is_ending => Some(JobReply::Busy),
            () if !is_known && header.has_sent => Some(JobReply::Again { is_counted: true }),
            () if !is_known && state.participants.len() >= PARTICIPANTS_MAX => Some(JobReply::Busy),
            () => None,
        };
        if let Some(refusal) = refusal {
            drop(guard);
            send_reply(responder, &refusal);
            return None;
        }
        if header.parts > state.expected {
            state.expected = header.parts;
            self.changed.notify_one();
        }
        let participant = state.participants.entry(submission).or_default();
        if participant.presence == Presence::Broken {
            drop(guard);
            // The program knows that a part was cut short, and all of them have to come again.
            send_reply(responder, &JobReply::Again { is_counted: true });
            return None;
        }
        let cancelled = responder.on_cancel();
        participant.joins += 1;
        participant.responder = Some(responder);
        participant.presence = Presence::Connected;
        participant.is_conditional = header.is_conditional;
        participant.may_have_ended = header.may_have_ended;
        let number = participant.joins;
        if state.absent.remove(&submission) {
            self.all_present.send_replace(state.absent.is_empty());
        }
        Some(Connection {
            submission,
            number,
            cancelled: cancelled?,
        })
    }

    /// Handles the end of a client's request. Returns whether the job waits for that client to reconnect.
    pub(super) fn on_disconnect(&self, connection: &Connection) -> bool {
        let mut state = self.state.lock();
        let contribution = connection
            .participant(&mut state)
            .map(|participant| participant.contribution);
        if contribution == Some(Contribution::ConditionalParts) {
            state.absent.insert(connection.submission);
            self.all_present.send_replace(false);
        }
        contribution.is_some() && !state.is_ending
    }

    /// Aborts the open part of a client that did not reconnect, and abandons the run if it depends on that client.
    pub(super) fn on_reconnect_timeout(&self, connection: &Connection) {
        let mut state = self.state.lock();
        let Some(participant) = connection.participant(&mut state) else {
            return;
        };
        participant.responder = None;
        participant.presence = if participant.part.is_some() {
            Presence::Broken
        } else {
            Presence::Gone
        };
        let is_corrupt =
            participant.break_part() || participant.contribution == Contribution::ConditionalParts;
        let has_all = state
            .expected
            .is_some_and(|expected| state.begun >= expected);
        let is_abandoned = !has_all
            && state
                .participants
                .values()
                .all(|participant| participant.presence != Presence::Connected);
        self.lose_if(state, is_corrupt || is_abandoned);
    }

    /// Ends a run that waits in vain for the clients that have got the result of the run before. Cancel safe.
    pub(super) async fn end_if_orphaned(&self) {
        let mut before = None;
        loop {
            let waits_with = self.state.lock().orphaned_parts();
            if waits_with.is_some() && waits_with == before {
                break;
            }
            before = waits_with;
            tokio::time::sleep(RESENT_WITHIN).await;
        }
        let reason = "the other clients have not sent their parts again, so the job has probably ended before, and its result is lost";
        let reply = reply_of(&Outcome::Rejected(reason.to_owned()));
        let mut state = self.state.lock();
        for client in state
            .participants
            .values_mut()
            .filter_map(|own| own.responder.take())
        {
            // The client may have gone.
            let _ = client.send_reply(reply.clone());
        }
        self.lose_if(state, true);
    }

    /// Withdraws a client's parts, which abandons the run.
    pub(super) fn withdraw(&self, submission: SubmissionId) {
        let state = self.state.lock();
        let participant = state.participants.get(&submission);
        let has_parts = participant
            .is_some_and(|participant| participant.contribution != Contribution::Nothing);
        self.lose_if(state, has_parts);
    }

    /// Abandons the run if `is_lost`, unless it is about to end.
    fn lose_if(&self, state: MutexGuard<'_, AssemblyState>, is_lost: bool) {
        let is_lost = is_lost && !state.is_ending;
        drop(state);
        if is_lost {
            self.lose();
        }
    }

    /// Handles a chunk.
    pub(super) fn receive(
        &self,
        from: NodeId,
        header: ChunkHeader,
        name: Option<PartName>,
        bytes: Bytes,
        client: Responder,
    ) {
        let submission = SubmissionId {
            client: from,
            number: header.submission,
        };
        let sizer = &self.sizer;
        let mut state = self.state.lock();
        let is_open = !state.is_ending && (name.is_none() || state.names.len() < PARTICIPANTS_MAX);
        let participant = state.participants.get_mut(&submission);
        let participant =
            participant.filter(|participant| is_open && participant.presence != Presence::Broken);
        let Some(participant) = participant.filter(|participant| header.number >= participant.next)
        else {
            // The chunk is a duplicate whose answer the client missed, or it is too late.
            let read = state.participants.get(&submission);
            let read = read.map_or(0, |participant| participant.read.load(Ordering::Acquire));
            drop(state);
            let is_read = header.number < read;
            let taken = ChunkReply::Taken {
                next_bytes_max: sizer.bytes(),
            };
            return reply_to_chunk(client, if is_read { taken } else { ChunkReply::NotYet });
        };
        participant.next = header.number.saturating_add(1);
        if (header.breaks || header.begins) && participant.break_part() {
            return self.lose_if(state, true);
        }
        let chunk = Chunk {
            bytes,
            ends: header.ends,
            number: header.number,
            read: Arc::clone(&participant.read),
            client,
        };
        if header.breaks {
            reply_to_chunk(
                chunk.client,
                ChunkReply::Taken {
                    next_bytes_max: sizer.bytes(),
                },
            );
        } else if header.begins {
            self.begin_part(&mut state, submission, name, chunk);
        } else if let Some(part) = participant.part.take() {
            forward(&part, chunk, sizer);
            participant.part = (!header.ends).then_some(part);
        }
    }

    /// Offers a part to the program, unless one with the same name has come.
    fn begin_part(
        &self,
        state: &mut AssemblyState,
        submission: SubmissionId,
        name: Option<PartName>,
        first: Chunk,
    ) {
        let is_duplicate = name.clone().is_some_and(|name| !state.names.insert(name));
        let ends = first.ends;
        let (part, chunks) = mpsc::channel(1);
        let chunks = (!is_duplicate).then_some(chunks);
        forward(&part, first, &self.sizer);
        let participant = state.participants.entry(submission).or_default();
        participant.part = (!ends).then_some(part);
        participant.is_named = name.is_some() && !is_duplicate;
        participant.has_duplicate |= is_duplicate;
        let Some(chunks) = chunks else {
            return;
        };
        participant.contribution = if participant.is_conditional {
            Contribution::ConditionalParts
        } else {
            Contribution::Parts
        };
        // The client has abandoned its earlier parts that the program has not read. One with a name is whole, and has been counted.
        let before = state.parts.len() as u64;
        state
            .parts
            .retain(|part| part.submission != submission || part.name.is_some());
        state.parts.push_back(IncomingPart {
            submission,
            name,
            chunks,
            sizer: Arc::clone(&self.sizer),
            _multi_chunk: (!ends).then(|| MultiChunkGuard::new(&self.sizer)),
        });
        state.begun = state.begun + state.parts.len() as u64 - before;
        self.changed.notify_one();
    }

    /// Waits until all conditional parts are confirmed, or the job is lost. Cancel safe.
    async fn confirm(&self) {
        {
            let mut guard = self.state.lock();
            let state = &mut *guard;
            if !std::mem::replace(&mut state.is_confirming, true) {
                for (submission, participant) in &mut state.participants {
                    if participant.contribution == Contribution::ConditionalParts
                        && let Some(responder) = participant.responder.take()
                    {
                        state.absent.insert(*submission);
                        send_reply(responder, &JobReply::Confirm);
                    }
                }
                self.all_present.send_replace(state.absent.is_empty());
            }
        }
        let mut all_present = self.all_present.subscribe();
        tokio::select! {
            biased;
            () = self.lost() => {}
            _ = all_present.wait_for(|all_present| *all_present) => {}
        }
    }

    /// Whether the parts have ended because all of them had come.
    pub(super) fn is_complete(&self) -> bool {
        self.state.lock().is_complete
    }

    /// The next part; `None` if all expected parts have arrived, or the job is lost. Cancel safe.
    pub(super) async fn next_part(&self) -> Option<IncomingPart> {
        loop {
            {
                let mut state = self.state.lock();
                let has_all = state
                    .expected
                    .is_some_and(|expected| state.taken >= expected);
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
        if !self.state.lock().is_ending {
            self.confirm().await;
        }
        let mut state = self.state.lock();
        state.is_complete |= !state.is_ending && !*self.is_lost.borrow();
        None
    }

    /// Marks the job as lost: another worker has it, or none does.
    pub(super) fn lose(&self) {
        self.is_lost.send_replace(true);
        self.notify_clients(&Outcome::Returned);
        self.changed.notify_one();
    }

    /// Resolves when this worker has lost the job. Cancel safe.
    pub(in crate::jobs) async fn lost(&self) {
        let mut lost = self.is_lost.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        let _ = lost.wait_for(|lost| *lost).await;
    }

    /// Ends the job if the dispatcher agrees, and tells the clients; returns whether it did.
    pub(super) async fn end(&self, dispatcher: &Channel, outcome: &Outcome) -> bool {
        let has_ended = *outcome != Outcome::Returned;
        if matches!(outcome, Outcome::Done(_)) {
            self.state.lock().is_complete = true;
            self.confirm().await;
        }
        self.state.lock().is_ending = true;
        self.changed.notify_one();
        let may_end = tokio::select! {
            biased;
            () = self.lost() => false,
            may_end = self.release(dispatcher, has_ended) => may_end,
        };
        if may_end {
            self.notify_clients(outcome);
        } else {
            self.notify_clients(&Outcome::Returned);
        }
        may_end
    }

    /// Asks the dispatcher whether this worker may end the job, and retries until it has an answer.
    async fn release(&self, dispatcher: &Channel, has_ended: bool) -> bool {
        let query = DispatchQuery::Release {
            key: self.key.clone(),
            run: self.run,
            has_ended,
        };
        loop {
            match query_as_worker(dispatcher, &query).await {
                Some(DispatchReply::Released(Released::Yes)) => return true,
                Some(DispatchReply::Released(Released::No)) => return false,
                // The dispatcher is still collecting reports, or is absent.
                _ => sleep(PAUSE).await,
            }
        }
    }

    /// Sends the outcome to the clients. Those with parts that the program has not seen are told to resend, unless the job has failed.
    ///
    /// Resending costs no attempt, so a program that fails before it reads would get the job again at once, and for ever.
    fn notify_clients(&self, outcome: &Outcome) {
        let mut state = self.state.lock();
        state.is_ending = true;
        let again = state.again();
        let end = match outcome {
            Outcome::Returned => again.clone(),
            outcome => reply_of(outcome),
        };
        let has_failed = matches!(
            outcome,
            Outcome::Failed(_) | Outcome::Rejected(_) | Outcome::Crashed(_)
        );
        let left = std::mem::take(&mut state.parts);
        let is_name_left = left.iter().any(|part| part.name.is_some());
        let left: BTreeSet<SubmissionId> = left.iter().map(|part| part.submission).collect();
        let participants = state.participants.iter_mut();
        let waiting: Vec<_> = participants
            .filter_map(|(submission, participant)| {
                participant.part = None;
                let is_left =
                    left.contains(submission) || is_name_left && participant.has_duplicate;
                Some((
                    if is_left && !has_failed { &again } else { &end },
                    participant.responder.take()?,
                ))
            })
            .collect();
        drop(state);
        for (end, responder) in waiting {
            // A client may have gone.
            let _ = responder.send_reply(end.clone());
        }
    }

    /// Whether the job needs a further request from a client on another node: a part, a chunk or a confirmation.
    pub(super) fn needs_other_node_than(&self, own: NodeId) -> bool {
        let state = self.state.lock();
        let lacks_parts = state
            .expected
            .is_some_and(|expected| state.begun < expected);
        let is_needed = |(submission, participant): (&SubmissionId, &Participant)| {
            let is_unconfirmed = participant.contribution == Contribution::ConditionalParts
                && (!state.is_confirming || state.absent.contains(submission));
            submission.client != own
                && (lacks_parts || participant.part.is_some() || is_unconfirmed)
        };
        !state.is_ending && state.participants.iter().any(is_needed)
    }

    /// Whether parts have come, and the program has taken none.
    pub(super) fn is_unread(&self) -> bool {
        let state = self.state.lock();
        state.taken == 0 && !state.parts.is_empty()
    }

    /// All submissions to this job.
    pub(super) fn submissions(&self) -> Vec<SubmissionId> {
        self.state.lock().participants.keys().copied().collect()
    }
}
