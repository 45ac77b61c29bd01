//! Large payloads in the driver: uploads from the program into the engine, and downloads from the engine to their readers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};
use rolecast_protocol::{ChunkError, FlowId, InboxId, LargeEnd, Origin, Ticket};

use super::Driver;
use crate::error::ClosedReason;
use crate::messaging::large::upload::{Upload, UploadItem};
use crate::messaging::large::{Download, DownloadWait, PayloadError};
use crate::messaging::multicast::receipt::HolderOutcome;
use crate::node::shared::Shared;
use crate::node::simulation::Sight;

/// The uploads in progress.
#[derive(Default)]
pub(super) struct Uploads(BTreeMap<FlowId, Arc<Upload>>);

impl Uploads {
    /// Whether the engine has taken the end of every upload.
    pub(super) fn are_taken(&self) -> bool {
        self.0.values().all(|upload| upload.is_taken())
    }

    pub(super) fn lost(&self, flow: FlowId, node: NodeId, why: HolderOutcome) {
        if let Some(upload) = self.0.get(&flow) {
            upload.lost(node, why);
        }
    }

    pub(super) fn refused(&self, flow: FlowId, node: NodeId) {
        if let Some(upload) = self.0.get(&flow) {
            upload.refused(node);
        }
    }

    pub(super) fn evicted(&self, flow: FlowId, node: NodeId) {
        if let Some(upload) = self.0.get(&flow) {
            tracing::warn!(%node, "a holder reads a large payload too slowly and is evicted");
            upload.evicted(node);
        }
    }

    pub(super) fn skipped(&self, flow: FlowId, node: NodeId) {
        if let Some(upload) = self.0.get(&flow) {
            upload.skipped(node);
        }
    }

    pub(super) fn overtaken(&self, flow: FlowId) {
        if let Some(upload) = self.0.get(&flow) {
            upload.overtake();
        }
    }

    pub(super) fn set_aside(&self, flow: FlowId) {
        if let Some(upload) = self.0.get(&flow) {
            upload.set_aside();
        }
    }

    pub(super) fn over(&mut self, flow: FlowId) {
        if let Some(upload) = self.0.remove(&flow) {
            upload.over();
        }
    }

    /// Fails all uploads because the node closes.
    pub(super) fn close(&mut self, reason: ClosedReason) {
        for upload in std::mem::take(&mut self.0).into_values() {
            upload.close(reason);
        }
    }
}

impl Driver {
    /// The engine has announced a large payload.
    pub(super) fn begin_upload(&mut self, large: FlowId, upload: &Arc<Upload>, to: Arc<[NodeId]>) {
        upload.announced(large, to);
        self.uploads.0.insert(large, Arc::clone(upload));
        self.send_upload(upload);
    }

    /// Hands the buffered chunks of a large payload to the engine, until the engine has no room.
    pub(super) fn send_upload(&mut self, upload: &Upload) {
        let Some(large) = upload.flow() else { return };
        upload.unschedule();
        while let Some(next) = upload.next() {
            self.witnessed.saw(&self.engine, || Sight::Asks);
            let sent = match &next {
                UploadItem::Chunk(chunk) => self.engine.send_chunk(self.now, large, chunk.clone()),
                UploadItem::End { complete } => self.engine.end_large(self.now, large, *complete),
            };
            match (sent, next) {
                (Ok(()), UploadItem::Chunk(chunk)) => {
                    upload.chunk_taken();
                    let sight = || Sight::SentChunk {
                        flow: large,
                        chunk: &chunk,
                    };
                    self.witnessed.saw(&self.engine, sight);
                    self.counters.bytes_sent.increment(chunk.len() as u64);
                }
                (Ok(()), UploadItem::End { complete }) => {
                    upload.all_taken();
                    let sight = || Sight::SentEnd {
                        flow: large,
                        complete,
                    };
                    self.witnessed.saw(&self.engine, sight);
                }
                // The engine says when there is room.
                (Err(ChunkError::Full), _) => {
                    let sight = || Sight::Refused { flow: large };
                    self.witnessed.saw(&self.engine, sight);
                    self.counters.full.increment(1);
                    return;
                }
                (Err(why), _) => {
                    tracing::debug!(%why, "a large payload ends early");
                    upload.all_taken();
                }
            }
        }
    }

    /// Resumes an upload whose flow became writable.
    pub(super) fn resume_upload(&mut self, large: FlowId) {
        if let Some(upload) = self.uploads.0.get(&large).cloned() {
            self.send_upload(&upload);
        }
    }
}

/// Large payloads that have not ended or have not been announced yet. Chunks may overtake the announcement.
#[derive(Default)]
pub(super) struct Downloads {
    entries: BTreeMap<DownloadKey, Entry>,
    /// The unread payloads that advance by as much as the awaited ones do.
    set_aside: BTreeSet<DownloadKey>,
    /// The inboxes that need no help: they make no sender wait, or belong to an internal role, whose payloads may wait by design.
    pub(super) exempt: BTreeSet<InboxId>,
}

/// Identifies a large payload in an inbox.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DownloadKey {
    pub(super) inbox: InboxId,
    pub(super) origin: Origin,
    pub(super) flow: FlowId,
}

#[derive(Default)]
struct Entry {
    download: Arc<Download>,
    announced: bool,
    ended: bool,
    standstill: Option<Standstill>,
    /// Whether the program has waited for this payload while it left another unread.
    is_awaited: bool,
}

/// A wait of a download that has not changed since an earlier review.
struct Standstill {
    wait: DownloadWait,
    since: Time,
}

/// Downloads that stand still for this long may be deadlocked. This is a guess.
const DEADLOCKED_AFTER: Duration = Duration::from_secs(1);

/// The most payloads to remember that ended before their announcement arrived. A dead sender's announcement may never arrive.
const UNANNOUNCED_MAX: usize = 1_024;

impl Entry {
    /// What the download waits for, if that has not changed for a while.
    fn lasting_wait(&mut self, now: Time) -> Option<DownloadWait> {
        let earlier = self.standstill.take();
        let wait = self.download.waits_for()?;
        let earlier = earlier.filter(|earlier| earlier.wait == wait);
        let since = earlier.map_or(now, |earlier| earlier.since);
        self.standstill = Some(Standstill { wait, since });
        (now.since(since) >= DEADLOCKED_AFTER).then_some(wait)
    }
}

impl Downloads {
    /// Whether the program of an inbox waits for more of a payload.
    pub(super) fn is_awaited_in(&self, inbox: InboxId) -> bool {
        let mut entries = self.entries.iter();
        entries.any(|(key, entry)| key.inbox == inbox && entry.download.is_awaited())
    }

    /// Marks a large payload as announced, and returns its download.
    pub(super) fn announced(&mut self, key: DownloadKey) -> Arc<Download> {
        let entry = self.entries.entry(key).or_default();
        entry.announced = true;
        let download = Arc::clone(&entry.download);
        if entry.ended {
            self.entries.remove(&key);
        }
        download
    }

    fn chunk(&mut self, shared: &Arc<Shared>, key: DownloadKey, chunk: Bytes, ticket: Ticket) {
        let bytes = chunk.len() as u64;
        let entry = self.entries.entry(key).or_default();
        if let Some(ticket) = entry.download.push(chunk, ticket) {
            shared.consume(ticket);
        }
        if entry.is_awaited {
            self.grant_to_set_aside(shared, bytes);
        } else if self.set_aside.contains(&key) {
            entry.download.grant(shared, 0);
        }
    }

    fn grant_to_set_aside(&self, shared: &Arc<Shared>, bytes: u64) {
        for key in &self.set_aside {
            self.entries[key].download.grant(shared, bytes);
        }
    }

    fn ended(&mut self, key: DownloadKey, end: Result<(), PayloadError>) -> Arc<Download> {
        let entry = self.entries.entry(key).or_default();
        entry.download.end(end);
        entry.ended = true;
        self.set_aside.remove(&key);
        let download = Arc::clone(&entry.download);
        if entry.announced {
            self.entries.remove(&key);
        }
        download
    }

    /// Returns one of the payloads that ended unannounced, if there are too many.
    fn excess(&mut self) -> Option<Arc<Download>> {
        let early = |entry: &&Entry| entry.ended && !entry.announced;
        if self.entries.values().filter(early).count() <= UNANNOUNCED_MAX {
            return None;
        }
        let first = self.entries.iter().find(|(_, entry)| early(entry));
        let key = first.map(|(&key, _)| key)?;
        self.entries.remove(&key).map(|entry| entry.download)
    }

    /// Sets the unread payloads aside if the program waits for another one, and none of them moves.
    ///
    /// That is this node's part in a deadlock between holders, whose nodes all do the same.
    /// A payload that is set aside gets one window of credit, and then as much as the awaited payloads advance.
    /// So a real deadlock dissolves at full speed, whereas a sender that merely pauses costs one window.
    /// The engine's ticks wake the driver for as long as a payload is incomplete.
    pub(super) fn break_deadlock(&mut self, shared: &Arc<Shared>, now: Time) {
        let mut awaited = Vec::new();
        let mut unread = Vec::new();
        for (key, entry) in &mut self.entries {
            if entry.ended || self.exempt.contains(&key.inbox) {
                continue;
            }
            match entry.lasting_wait(now) {
                Some(DownloadWait::Sender { .. }) => awaited.push((*key, entry)),
                Some(DownloadWait::Program { .. }) => unread.push((*key, entry)),
                None => {}
            }
        }
        let window_bytes = shared.limits.flow_window_bytes as u64;
        // Without further credit, this retries a write that has failed.
        let mut credit_bytes = 0;
        if !awaited.is_empty() && !unread.is_empty() {
            for (key, entry) in awaited.into_iter().filter(|(_, entry)| !entry.is_awaited) {
                entry.is_awaited = true;
                entry.download.withdraw_credit();
                self.set_aside.remove(&key);
                credit_bytes = window_bytes;
            }
            for (key, entry) in unread {
                entry.is_awaited = false;
                if self.set_aside.insert(key) && credit_bytes == 0 {
                    entry.download.grant(shared, window_bytes);
                }
            }
        }
        self.grant_to_set_aside(shared, credit_bytes);
    }

    /// Ends the incomplete downloads of a closed inbox.
    pub(super) fn close(&mut self, inbox: InboxId) {
        self.exempt.remove(&inbox);
        self.set_aside.retain(|key| key.inbox != inbox);
        self.entries.retain(|key, entry| {
            if key.inbox == inbox {
                entry.download.end(Err(PayloadError::CutShort));
            }
            key.inbox != inbox
        });
    }

    /// Ends all downloads.
    pub(super) fn close_all(&mut self) {
        for entry in std::mem::take(self).entries.into_values() {
            entry.download.end(Err(PayloadError::CutShort));
        }
    }
}

impl Driver {
    pub(super) fn take_chunk(&mut self, key: DownloadKey, chunk: Bytes, ticket: Ticket) {
        self.counters.bytes_delivered.increment(chunk.len() as u64);
        self.downloads.chunk(&self.shared, key, chunk, ticket);
    }

    pub(super) fn end_download(&mut self, key: DownloadKey, end: LargeEnd) {
        let end = match end {
            LargeEnd::Complete => Ok(()),
            LargeEnd::CutShort => Err(PayloadError::CutShort),
            LargeEnd::Lagged => {
                tracing::warn!(origin = %key.origin.node, "a large payload was read too slowly: its sender goes on without this node");
                Err(PayloadError::Lagged)
            }
            LargeEnd::TooLarge => {
                let max = self.shared.limits.large_bytes_max;
                tracing::warn!(origin = %key.origin.node, max, "a large payload was refused: it exceeds this node's limit");
                Err(PayloadError::TooLarge { max })
            }
        };
        let lags = end == Err(PayloadError::Lagged);
        let download = self.downloads.ended(key, end);
        if lags {
            // A payload that has stayed unread for so long only takes up memory.
            download.forget(&self.shared);
        }
        if let Some(forgotten) = self.downloads.excess() {
            forgotten.abandon(&self.shared);
        }
    }
}
