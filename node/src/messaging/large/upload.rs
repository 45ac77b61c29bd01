//! A large payload between the sender's task and the engine.
//!
//! A semaphore of bytes bounds the buffered chunks. Its permits return when the engine takes a chunk, so the window of the payload's flow holds the program back.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::{FlowId, Headers};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::error::{ClosedReason, CutShort, NotSent};
use crate::messaging::multicast::receipt::HolderOutcome;
use crate::messaging::multicast::settlement::KnownOutcomes;
use crate::runtime::mutex::Mutex;

pub(crate) struct Upload {
    pub(crate) length: Option<u64>,
    pub(crate) headers: Headers,
    flow: OnceLock<FlowId>,
    room: Semaphore,
    state: Mutex<UploadState>,
    changed: Notify,
}

struct UploadState {
    chunks: VecDeque<Bytes>,
    /// Whether a chunk was ever appended.
    has_chunks: bool,
    /// Set once nothing more is appended: whether the payload is complete.
    end: Option<bool>,
    /// The end is being handed to the engine, and is final.
    ending: bool,
    /// Whether the driver knows that there is something to take.
    scheduled: bool,
    /// The driver is announcing the payload, or has announced it.
    begun: bool,
    /// The engine has taken the end, or takes nothing more.
    taken: bool,
    status: UploadStatus,
    /// The payload's destination set.
    members: Arc<[NodeId]>,
    lost: Vec<(NodeId, HolderOutcome)>,
    refused: Vec<NodeId>,
    evicted: Vec<NodeId>,
    skipped: Vec<NodeId>,
    /// The permit that counts the payload against its channel's limit, until it is over.
    _permit: Option<OwnedSemaphorePermit>,
}

impl UploadState {
    /// The known outcomes, with the whole destination set.
    fn outcome(&self) -> UploadOutcome {
        let is_otherwise_whole = |node: &&NodeId| {
            let is_lost = self.lost.iter().any(|(lost, _)| lost == *node);
            !is_lost && !self.refused.contains(node) && !self.evicted.contains(node)
        };
        UploadOutcome {
            skipped: Vec::from_iter(self.skipped.iter().filter(is_otherwise_whole).copied()),
            members: Arc::clone(&self.members),
            lost: self.lost.clone(),
            refused: self.refused.clone(),
            evicted: self.evicted.clone(),
        }
    }
}

/// The state of the upload as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UploadStatus {
    InProgress,
    /// Every holder has the whole payload, or has another known outcome.
    Over,
    /// The payload was not announced.
    NotSent(NotSent),
    /// The payload was announced, and the node closed before all outcomes were known.
    Closed(ClosedReason),
}

/// How a large payload ended at its holders.
pub(crate) struct UploadOutcome {
    pub(crate) members: Arc<[NodeId]>,
    pub(crate) lost: Vec<(NodeId, HolderOutcome)>,
    pub(crate) refused: Vec<NodeId>,
    pub(crate) evicted: Vec<NodeId>,
    pub(crate) skipped: Vec<NodeId>,
}

impl UploadOutcome {
    /// The outcome at each holder.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = (NodeId, HolderOutcome)> + '_ {
        self.members.iter().map(|&node| (node, self.of(node)))
    }

    /// The outcomes at the holders that will not get the payload.
    fn missing(&self) -> Vec<(NodeId, HolderOutcome)> {
        self.outcomes()
            .filter(|&(_, how)| how != HolderOutcome::Acknowledged)
            .collect()
    }

    /// The outcome at one holder.
    fn of(&self, node: NodeId) -> HolderOutcome {
        let lost = self.lost.iter().find(|(lost, _)| *lost == node);
        match lost {
            Some(&(_, how)) => how,
            None if self.refused.contains(&node) => HolderOutcome::TooLarge,
            None if self.evicted.contains(&node) => HolderOutcome::Evicted,
            None if self.skipped.contains(&node) => HolderOutcome::Skipped,
            None => HolderOutcome::Acknowledged,
        }
    }
}

/// What the driver is to hand to the engine next.
pub(crate) enum UploadItem {
    Chunk(Bytes),
    End { complete: bool },
}

impl Upload {
    pub(crate) fn new(length: Option<u64>, headers: Headers, permit: OwnedSemaphorePermit) -> Self {
        Upload {
            length,
            headers,
            flow: OnceLock::new(),
            room: Semaphore::new(CAPACITY_BYTES),
            state: Mutex::new(UploadState {
                chunks: VecDeque::new(),
                has_chunks: false,
                end: None,
                ending: false,
                scheduled: false,
                begun: false,
                taken: false,
                status: UploadStatus::InProgress,
                members: Arc::from([]),
                lost: Vec::new(),
                refused: Vec::new(),
                evicted: Vec::new(),
                skipped: Vec::new(),
                _permit: Some(permit),
            }),
            changed: Notify::new(),
        }
    }

    /// Waits for room and appends a chunk of at most [`CHUNK_BYTES_MAX`] bytes. Returns whether the driver has to be woken, or `None` if no more chunks are accepted.
    pub(crate) async fn push(&self, chunk: Bytes) -> Option<bool> {
        let bytes = chunk.len().min(CAPACITY_BYTES) as u32;
        let room = self.room.acquire_many(bytes).await.ok()?;
        let mut state = self.state.lock();
        if state.taken {
            return None;
        }
        // The driver releases the room when the engine has taken the chunk.
        room.forget();
        state.chunks.push_back(chunk);
        state.has_chunks = true;
        Some(!std::mem::replace(&mut state.scheduled, true))
    }

    /// Ends the payload; returns whether the driver has to be woken.
    /// A complete payload may still be cut short until the engine has its end.
    pub(crate) fn end(&self, complete: bool) -> bool {
        let mut state = self.state.lock();
        let is_final = state.end.is_some_and(|before| complete || !before);
        if is_final || state.ending || state.taken {
            return false;
        }
        if !complete {
            // A payload that is cut short drops its buffered chunks.
            let dropped = std::mem::take(&mut state.chunks);
            let bytes = dropped
                .iter()
                .map(|chunk| chunk.len().min(CAPACITY_BYTES))
                .sum();
            self.room.add_permits(bytes);
        }
        state.end = Some(complete);
        !std::mem::replace(&mut state.scheduled, true)
    }

    /// Notes that the driver is taking the buffered chunks.
    pub(crate) fn unschedule(&self) {
        self.state.lock().scheduled = false;
    }

    /// The next item for the engine, which stays buffered until the engine has taken it.
    pub(crate) fn next(&self) -> Option<UploadItem> {
        let mut state = self.state.lock();
        if state.taken {
            return None;
        }
        if let Some(chunk) = state.chunks.front() {
            return Some(UploadItem::Chunk(chunk.clone()));
        }
        let complete = state.end?;
        state.ending = true;
        Some(UploadItem::End { complete })
    }

    /// The engine has taken the chunk.
    pub(crate) fn chunk_taken(&self) {
        let chunk = self.state.lock().chunks.pop_front();
        let bytes = chunk.map_or(0, |chunk| chunk.len().min(CAPACITY_BYTES));
        self.room.add_permits(bytes);
    }

    /// The engine has taken the end, or takes nothing more.
    pub(crate) fn all_taken(&self) {
        let mut state = self.state.lock();
        state.taken = true;
        state.chunks.clear();
        drop(state);
        self.room.close();
        self.changed.notify_waiters();
    }

    /// The driver is about to announce the payload; returns whether it still should.
    pub(crate) fn begin(&self) -> bool {
        let mut state = self.state.lock();
        // A payload that was aborted before its first chunk is not announced.
        state.begun = state.has_chunks || state.end != Some(false);
        state.begun
    }

    /// The engine had no room for the announcement.
    pub(crate) fn defer(&self) {
        self.state.lock().begun = false;
    }

    /// Ends the payload as [`Upload::end`] does, and also returns the effect of that.
    pub(crate) fn cut(&self) -> (bool, AbortOutcome) {
        let wake = self.end(false);
        let state = self.state.lock();
        let cut = match state.end {
            Some(true) => AbortOutcome::TooLate,
            _ if state.begun || state.has_chunks => AbortOutcome::Short,
            _ => AbortOutcome::NotSent,
        };
        (wake, cut)
    }

    /// Records the payload's flow and destination set after its announcement.
    pub(crate) fn announced(&self, flow: FlowId, members: Arc<[NodeId]>) {
        self.state.lock().members = members;
        // There is one announcement.
        let _ = self.flow.set(flow);
    }

    pub(crate) fn flow(&self) -> Option<FlowId> {
        self.flow.get().copied()
    }

    /// Whether the engine has its end, or takes nothing more.
    pub(crate) fn is_taken(&self) -> bool {
        self.state.lock().taken
    }

    pub(crate) fn lost(&self, node: NodeId, why: HolderOutcome) {
        self.state.lock().lost.push((node, why));
        self.changed.notify_waiters();
    }

    pub(crate) fn refused(&self, node: NodeId) {
        self.state.lock().refused.push(node);
        self.changed.notify_waiters();
    }

    pub(crate) fn evicted(&self, node: NodeId) {
        self.state.lock().evicted.push(node);
        self.changed.notify_waiters();
    }

    /// A holder may report its skip more than once.
    pub(crate) fn skipped(&self, node: NodeId) {
        let mut state = self.state.lock();
        if !state.skipped.contains(&node) {
            state.skipped.push(node);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Stops counting the payload against its channel's limit, because it waits for a silent holder.
    pub(crate) fn set_aside(&self) {
        self.state.lock()._permit = None;
    }

    /// Only stuck holders lack the payload. It stays in flight, and counts against its channel's limit.
    pub(crate) fn overtake(&self) {
        let mut state = self.state.lock();
        if state.status == UploadStatus::InProgress {
            state.status = UploadStatus::Over;
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Every holder has the whole payload, or has another known outcome.
    pub(crate) fn over(&self) {
        self.settle(UploadStatus::Over);
    }

    /// Records that the payload will not be announced.
    pub(crate) fn not_sent(&self, why: NotSent) {
        self.settle(UploadStatus::NotSent(why));
    }

    /// Fails the upload because the node closes.
    pub(crate) fn close(&self, reason: ClosedReason) {
        self.settle(match self.flow() {
            Some(_) => UploadStatus::Closed(reason),
            None => UploadStatus::NotSent(NotSent::Closed(reason)),
        });
    }

    fn settle(&self, status: UploadStatus) {
        let mut state = self.state.lock();
        if state.status == UploadStatus::InProgress {
            state.status = status;
        }
        state._permit = None;
        drop(state);
        self.all_taken();
    }

    /// How many chunks the engine has not taken.
    pub(crate) fn chunks_left(&self) -> usize {
        self.state.lock().chunks.len()
    }

    /// Waits until the engine has taken the whole payload, or accepts no more of it.
    pub(crate) async fn wait_taken(&self) -> Result<(), UploadError> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            {
                let state = self.state.lock();
                match &state.status {
                    UploadStatus::NotSent(why) => return Err(UploadError::NotSent(why.clone())),
                    // The whole payload was sent before the node closed; the receipt says whether it arrived.
                    UploadStatus::Closed(_) if state.ending && state.end == Some(true) => {
                        return Ok(());
                    }
                    UploadStatus::Closed(reason) => {
                        return Err(UploadError::CutShort((*reason).into()));
                    }
                    UploadStatus::InProgress | UploadStatus::Over if state.taken => return Ok(()),
                    UploadStatus::InProgress | UploadStatus::Over => {}
                }
            }
            changed.await;
        }
    }

    /// Waits until the outcomes at all holders are known.
    pub(crate) async fn wait_over(&self) -> Result<UploadOutcome, Option<ClosedReason>> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            {
                let state = self.state.lock();
                match &state.status {
                    UploadStatus::Over => return Ok(state.outcome()),
                    UploadStatus::Closed(reason) => return Err(Some(*reason)),
                    UploadStatus::NotSent(_) => return Err(None),
                    UploadStatus::InProgress => {}
                }
            }
            changed.await;
        }
    }

    /// Waits until more than `known` outcomes are known, or the upload is over; `None` if no more will ever be known.
    pub(crate) async fn wait_outcomes(&self, known: usize) -> Option<KnownOutcomes> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            {
                let state = self.state.lock();
                match &state.status {
                    UploadStatus::Over => {
                        return Some(KnownOutcomes::complete(
                            state.outcome().outcomes().collect(),
                        ));
                    }
                    UploadStatus::Closed(_) | UploadStatus::NotSent(_) => return None,
                    UploadStatus::InProgress => {
                        let missing = state.outcome().missing();
                        if missing.len() > known {
                            return Some(KnownOutcomes::partial(missing));
                        }
                    }
                }
            }
            changed.await;
        }
    }
}

/// Why a large payload was not sent completely.
pub(crate) enum UploadError {
    NotSent(NotSent),
    CutShort(CutShort),
    /// There was no room before the channel's deadline.
    Stalled,
}

/// The effect of aborting an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbortOutcome {
    /// The payload was not announced, and will not be.
    NotSent,
    /// The payload may have been announced, and its holders are told that it is cut short.
    Short,
    /// The engine already has the whole payload.
    TooLate,
}

/// An announcement that the engine has not taken yet. If it is dropped, the payload was not sent.
pub(crate) struct Announcement(pub(crate) Arc<Upload>);

impl Drop for Announcement {
    fn drop(&mut self) {
        if self.0.flow().is_none() {
            self.0.not_sent(NotSent::Closed(ClosedReason::Shutdown));
        }
    }
}

/// The most buffered bytes of one payload.
const CAPACITY_BYTES: usize = 8 * CHUNK_BYTES_MAX;
/// The length of the chunks into which a payload is cut, if the window has room for several of them.
pub(crate) const CHUNK_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    async fn upload(chunks: usize) -> Upload {
        let permits = Arc::new(Semaphore::new(1));
        let permit = permits.acquire_owned().await.expect("it is free");
        let upload = Upload::new(None, Headers::new(), permit);
        for _ in 0..chunks {
            assert!(upload.push(Bytes::from_static(b"some")).await.is_some());
        }
        upload
    }

    #[tokio::test]
    async fn it_can_be_cut_short_until_the_engine_hears_of_its_end() {
        let before = upload(2).await;
        before.end(true);
        assert!(matches!(before.next(), Some(UploadItem::Chunk(_))));
        assert_eq!(before.cut().1, AbortOutcome::Short);
        before.chunk_taken();
        assert!(matches!(
            before.next(),
            Some(UploadItem::End { complete: false })
        ));

        let behind = upload(0).await;
        behind.end(true);
        assert!(matches!(
            behind.next(),
            Some(UploadItem::End { complete: true })
        ));
        assert_eq!(behind.cut(), (false, AbortOutcome::TooLate));
        behind.all_taken();
        assert_eq!(behind.cut(), (false, AbortOutcome::TooLate));
        assert_eq!(upload(0).await.cut().1, AbortOutcome::NotSent);
    }
}
