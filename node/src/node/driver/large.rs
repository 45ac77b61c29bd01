//! Large payloads in the driver: uploads from the program into the engine, and downloads from the engine to their readers.

use std::collections::BTreeMap;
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
pub(super) struct Downloads(BTreeMap<DownloadKey, Entry>);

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
}

/// A wait of a download that has not changed since an earlier review.
struct Standstill {
    wait: DownloadWait,
    since: Time,
    is_logged: bool,
}

/// Downloads that stand still for this long may be deadlocked. This is a guess.
const DEADLOCKED_AFTER: Duration = Duration::from_secs(4);

/// The most payloads to remember that ended before their announcement arrived. A dead sender's announcement may never arrive.
const UNANNOUNCED_MAX: usize = 1_024;

impl Downloads {
    /// Marks a large payload as announced, and returns its download.
    pub(super) fn announced(&mut self, key: DownloadKey) -> Arc<Download> {
        let entry = self.0.entry(key).or_default();
        entry.announced = true;
        let download = Arc::clone(&entry.download);
        if entry.ended {
            self.0.remove(&key);
        }
        download
    }

    fn chunk(&mut self, key: DownloadKey, chunk: Bytes, ticket: Ticket) -> Option<Ticket> {
        self.0.entry(key).or_default().download.push(chunk, ticket)
    }

    fn ended(&mut self, key: DownloadKey, end: Result<(), PayloadError>) -> Arc<Download> {
        let entry = self.0.entry(key).or_default();
        entry.download.end(end);
        entry.ended = true;
        let download = Arc::clone(&entry.download);
        if entry.announced {
            self.0.remove(&key);
        }
        download
    }

    /// Returns one of the payloads that ended unannounced, if there are too many.
    fn excess(&mut self) -> Option<Arc<Download>> {
        let early = |entry: &&Entry| entry.ended && !entry.announced;
        if self.0.values().filter(early).count() <= UNANNOUNCED_MAX {
            return None;
        }
        let first = self.0.iter().find(|(_, entry)| early(entry));
        let key = first.map(|(&key, _)| key)?;
        self.0.remove(&key).map(|entry| entry.download)
    }

    /// Warns if the program waits for one payload while it leaves another unread, and neither moves.
    ///
    /// That is this node's part in a deadlock between holders. The engine's ticks wake the driver for as long as a payload is incomplete.
    pub(super) fn report_deadlock(&mut self, now: Time) {
        let mut awaited = None;
        let mut unread_from = None;
        for (key, entry) in self.0.iter_mut().filter(|(_, entry)| entry.announced) {
            let earlier = entry.standstill.take();
            let Some(wait) = entry.download.waits_for() else {
                continue;
            };
            let earlier = earlier.filter(|earlier| earlier.wait == wait);
            let standstill = entry.standstill.insert(earlier.unwrap_or(Standstill {
                wait,
                since: now,
                is_logged: false,
            }));
            if standstill.is_logged || now.since(standstill.since) < DEADLOCKED_AFTER {
                continue;
            }
            match &standstill.wait {
                DownloadWait::Sender { role, .. } => {
                    awaited = Some((role.clone(), key.origin.node, standstill));
                }
                DownloadWait::Program { .. } => unread_from = Some(key.origin.node),
            }
        }
        if let Some(((role, awaited_from, standstill), unread_from)) = awaited.zip(unread_from) {
            standstill.is_logged = true;
            tracing::warn!(
                %role,
                %awaited_from,
                %unread_from,
                "large payloads may be deadlocked: this program waits for one while it leaves another unread; read each in a task of its own, or use `subscribe`"
            );
        }
    }

    /// Ends the incomplete downloads of a closed inbox.
    pub(super) fn close(&mut self, inbox: InboxId) {
        self.0.retain(|key, entry| {
            if key.inbox == inbox {
                entry.download.end(Err(PayloadError::CutShort));
            }
            key.inbox != inbox
        });
    }

    /// Ends all downloads.
    pub(super) fn close_all(&mut self) {
        for entry in std::mem::take(&mut self.0).into_values() {
            entry.download.end(Err(PayloadError::CutShort));
        }
    }
}

impl Driver {
    pub(super) fn take_chunk(&mut self, key: DownloadKey, chunk: Bytes, ticket: Ticket) {
        self.counters.bytes_delivered.increment(chunk.len() as u64);
        if let Some(ticket) = self.downloads.chunk(key, chunk, ticket) {
            self.shared.consume(ticket);
        }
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
