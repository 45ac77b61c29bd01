//! A keyed job at its worker: the participating clients, and the parts received.
//!
//! Each client waits for the end of the job with one pending request, and sends its parts chunk by chunk.
//! A chunk is answered once the program has read it, so that a client is never more than one chunk ahead.
//! *Invariant: a client hears of a result only if the program has taken all that this client sent before.*

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Limits;
use rolecast_queue::{Answer, JobKey, Query, Released, RunId};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::sleep;

use super::ask;
use super::packet::{Attend, ChunkEnd, ChunkHead, HEAD_BYTES_MAX, JobEnd, pack};
use crate::calls::responder::Responder;
use crate::channel::Channel;
use crate::runtime::{encode, watch};

/// How long a client that becomes unreachable in the middle of a part has to come back.
pub(super) const BACK_WITHIN: Duration = Duration::from_secs(10);
/// The largest first chunk of a part.
pub(super) const FIRST_CHUNK_BYTES_MAX: usize = 64 << 10;
/// The largest chunk.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The budget for the later chunks of all parts that a worker receives at once. A chunk may always be as large as a first one.
const CHUNKS_BYTES: usize = 64 << 20;
/// The most clients in one job; further ones have to wait.
const SOURCES_MAX: usize = 1_000_000;
/// The pause between two queries to a dispatcher that has just started.
const PAUSE: Duration = Duration::from_millis(20);

/// Identifies one client's contribution to one job: the client, and its number for the contribution.
pub(super) type Submission = (NodeId, u64);

/// A keyed job.
pub(super) struct Assembly {
    pub(super) key: JobKey,
    pub(super) run: RunId,
    state: Mutex<State>,
    /// Signalled when a part arrives, or no more parts will.
    changed: Notify,
    /// Whether this worker has lost the job.
    is_lost: watch::Sender<bool>,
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
    is_ending: bool,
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
    /// Whether the client disappeared in the middle of a part.
    is_broken: bool,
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

impl Assembly {
    pub(super) fn new(key: JobKey, run: RunId) -> Self {
        Assembly {
            key,
            run,
            state: Mutex::default(),
            changed: Notify::new(),
            is_lost: watch::Sender::new(false),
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
        let refusal = match () {
            () if *self.is_lost.borrow() => Some(JobEnd::Again),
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
        if source.is_broken {
            drop(guard);
            // The program knows that a part was cut short, and all of them have to come again.
            answer(responder, &JobEnd::Again);
            return None;
        }
        let leaves = responder.on_cancel();
        source.visits += 1;
        source.waits = Some(responder);
        Some(Visit {
            submission,
            number: source.visits,
            leaves: leaves?,
        })
    }

    /// Breaks off the open part of a client that has not come back.
    pub(super) fn give_up(&self, visit: &Visit) {
        let mut state = self.state();
        let source = state.sources.get_mut(&visit.submission);
        let Some(source) = source.filter(|source| source.visits == visit.number) else {
            return;
        };
        source.waits = None;
        source.is_broken = source.part.take().is_some();
        let is_deserted = state.sources.values().all(|source| source.waits.is_none());
        let is_deserted = is_deserted && state.begun == 0;
        drop(state);
        if is_deserted {
            self.lose();
        }
    }

    /// A chunk has come.
    pub(super) fn receive(
        &self,
        submission: Submission,
        head: ChunkHead,
        bytes: Bytes,
        client: Responder,
        room: &Arc<Room>,
    ) {
        let mut guard = self.state();
        let state = &mut *guard;
        let is_ending = state.is_ending;
        let source = state.sources.get_mut(&submission);
        let source = source.filter(|source| !is_ending && !source.is_broken);
        let Some(source) = source.filter(|source| head.number >= source.next) else {
            // The chunk is a duplicate whose answer the client missed, or it is too late.
            let read = state.sources.get(&submission);
            let read = read.map_or(0, |source| source.read.load(Ordering::Acquire));
            drop(guard);
            let is_read = head.number < read;
            let taken = ChunkEnd::Taken { room: room.bytes() };
            return reply(client, if is_read { taken } else { ChunkEnd::NotYet });
        };
        source.next = head.number.saturating_add(1);
        if head.breaks {
            source.part = None;
            drop(guard);
            return reply(client, ChunkEnd::Taken { room: room.bytes() });
        }
        let chunk = Chunk {
            bytes,
            ends: head.ends,
            number: head.number,
            read: Arc::clone(&source.read),
            client,
        };
        if !head.begins {
            if let Some(part) = source.part.take() {
                // A program that has dropped the part wants no more of it.
                if let Err(unwanted) = part.try_send(chunk) {
                    unwanted.into_inner().take(room);
                }
                source.part = Some(part).filter(|_| !head.ends);
            }
            return;
        }
        let (part, chunks) = mpsc::channel(1);
        let _ = part.try_send(chunk);
        source.part = Some(part).filter(|_| !head.ends);
        // The client has abandoned its earlier parts that the program has not read.
        state.parts.retain(|part| part.submission != submission);
        state.begun += 1;
        state.parts.push_back(Incoming {
            submission,
            chunks,
            room: Arc::clone(room),
            _long: (!head.ends).then(|| Long::new(room)),
        });
        drop(guard);
        self.changed.notify_one();
    }

    /// The next part; `None` if all expected parts have arrived, or the job is lost. Cancel safe.
    pub(super) async fn next_part(&self) -> Option<Incoming> {
        loop {
            {
                let mut state = self.state();
                let has_all = state.wanted.is_some_and(|wanted| state.taken >= wanted);
                if has_all || state.is_ending || *self.is_lost.borrow() {
                    drop(state);
                    self.changed.notify_one();
                    return None;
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
    }

    /// Marks the job as lost: another worker has it, or none does.
    pub(super) fn lose(&self) {
        self.is_lost.send_replace(true);
        self.changed.notify_one();
        self.tell(&JobEnd::Again, &[]);
    }

    /// Resolves when this worker has lost the job. Cancel safe.
    pub(super) async fn lost(&self) {
        let mut lost = self.is_lost.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        let _ = lost.wait_for(|lost| *lost).await;
    }

    /// Ends the job if the dispatcher agrees, and tells the clients; returns whether it did.
    pub(super) async fn end(&self, dispatcher: &Channel, end: &JobEnd, result: &[u8]) -> bool {
        self.state().is_ending = true;
        self.changed.notify_one();
        let has_ended = *end != JobEnd::Again;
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
            match ask(dispatcher, &query, Duration::ZERO).await {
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
        let left: BTreeSet<Submission> =
            state.parts.drain(..).map(|part| part.submission).collect();
        let sources = state.sources.iter_mut();
        let waiting: Vec<_> = sources
            .filter_map(|(submission, source)| {
                source.part = None;
                Some((*submission, source.waits.take()?))
            })
            .collect();
        drop(state);
        let (end, again) = (pack(end, result), pack(&JobEnd::Again, &[]));
        for (submission, responder) in waiting {
            let end = if left.contains(&submission) {
                &again
            } else {
                &end
            };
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

/// Tells a client at once.
pub(super) fn answer(responder: Responder, end: &JobEnd) {
    // The client may have gone.
    let _ = responder.send_reply(pack(end, &[]));
}
