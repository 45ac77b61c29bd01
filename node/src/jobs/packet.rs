//! How a job and its result travel: a short head, and the program's bytes behind it.
//!
//! A worker of release `49012fe` drops a request whose variant it does not know, so the client falls back to one that it does.

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_queue::{BackOff, FailedWorkers, JobKey, RunId, or_default};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::Responder;

/// The longest head, without a failure reason.
pub(super) const HEADER_BYTES_MAX: usize = 64;
/// The longest head with [`Retries`] or a [`PartName`].
pub(super) const LONG_HEADER_BYTES_MAX: usize = 512;
/// Follows [`JobReply::Failed`] if the job is not to be tried again.
pub(super) const REJECTED: &[u8] = &[1];
/// Follows [`JobReply::Again`] if the run counts as no attempt, because the program never had all its parts.
pub(super) const UNCOUNTED: &[u8] = &[1];
/// A failure reason is truncated to this many bytes.
pub(super) const REASON_BYTES_MAX: usize = 4_096;

/// What a client tells a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WorkerRequest {
    /// A job; its payload follows. The answer is a [`JobReply`].
    Job(JobHeader),
    /// A client takes part in a keyed job. The answer is a [`JobReply`].
    Join(Join),
    /// A chunk of a part; its bytes follow. The answer is a [`ChunkReply`].
    Chunk(ChunkHeader),
    /// As `Job`, from a client that does not wait for its end: the worker sees to the further attempts.
    Detached(JobHeader, Box<Retries>),
    /// A worker that stops passes on a detached job, which is due after a pause; its payload follows. The answer is a [`JobReply`].
    Adopt {
        header: JobHeader,
        retries: Box<Retries>,
        pause_ms: u64,
    },
    /// As `Chunk`, for the first chunk of a part that has a name.
    NamedChunk(ChunkHeader, PartName),
    /// A client takes back its parts of a keyed job. The answer is empty.
    Withdraw { submission: u64 },
}

/// What the next attempts of a detached job need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retries {
    /// The node that submitted the job.
    pub(super) origin: NodeId,
    pub(super) attempts: u32,
    pub(super) back_off: BackOff,
    pub(super) failed_workers: FailedWorkers,
    /// What is left of the job's timeout, after which no attempt begins.
    pub(super) left_ms: u64,
}

impl Retries {
    /// The same, to be sent at this moment.
    pub(super) fn until(&self, end_by: Instant) -> Box<Self> {
        let left = end_by.saturating_duration_since(Instant::now());
        Box::new(Retries {
            left_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX),
            ..self.clone()
        })
    }
}

/// Names a part within its job.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct PartName {
    pub(super) name: JobKey,
    /// Its place among the parts that one call has submitted under that name.
    pub(super) index: u64,
}

/// What a worker hears of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobHeader {
    /// Which attempt it is, from 1.
    pub(super) attempt: u32,
    pub(super) priority: u8,
    /// Whether the client waits for the result, and not only until the job is taken.
    pub(super) is_awaited: bool,
    /// Whether the dispatcher has granted the worker for this job, and not for an earlier one.
    pub(super) is_granted: bool,
    /// Whether the client sends the next one as soon as this one has ended.
    pub(super) is_followed: bool,
}

/// What became of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum JobReply {
    /// The result follows.
    Done,
    /// With the worker's reason.
    Failed(String),
    /// The worker did not begin with it; or a keyed job is about to end, and the client asks again.
    Busy,
    /// The worker does not have the keyed job any more, or has ended it without all that this client sent.
    Again,
    /// The keyed job has ended while this client was away.
    Over,
    /// The keyed job is about to be complete, and the client confirms its [conditional](Attend::is_conditional) parts by attending again.
    Confirm,
}

/// A client takes part in a keyed job, and waits for its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Join {
    pub(super) key: JobKey,
    pub(super) run: RunId,
    /// Names what this client sends in that run.
    pub(super) submission: u64,
    pub(super) priority: u8,
    /// How many parts all clients send together, if this one knows.
    pub(super) parts: Option<u64>,
    /// Whether the job begins with this client if it has not begun yet.
    pub(super) begins: bool,
    /// Whether this worker may already have data from this client; if so, the run must be the same.
    pub(super) has_sent: bool,
    /// How many attempts of this client have failed.
    #[serde(deserialize_with = "or_default")]
    pub(super) failures: u32,
    /// Whether the client's parts count only while it waits for the result.
    #[serde(deserialize_with = "or_default")]
    pub(super) is_conditional: bool,
}

/// What precedes a chunk of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChunkHeader {
    pub(super) submission: u64,
    /// Rises with every chunk of a submission.
    pub(super) number: u64,
    /// Whether a part begins with it.
    pub(super) begins: bool,
    /// Whether it is the last one of its part.
    pub(super) ends: bool,
    /// Whether this is no chunk, but a notice that the rest of the part will not come.
    pub(super) breaks: bool,
}

/// What became of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ChunkReply {
    /// The program has it. The next one may have so many bytes.
    Taken { next_bytes_max: u32 },
    /// The program has not read it, or the worker does not know the submission: the client asks again, unless it hears that the job has ended.
    NotYet,
}

pub(super) fn pack(header: &impl Serialize, payload: &[u8]) -> Bytes {
    let buffer = Vec::with_capacity(HEADER_BYTES_MAX + payload.len());
    let mut packet = postcard::to_extend(header, buffer).expect("memory takes everything");
    packet.extend_from_slice(payload);
    packet.into()
}

/// Splits a packet into its head and its payload; `None` if it is malformed.
pub(super) fn unpack<T: DeserializeOwned>(packet: &Bytes) -> Option<(T, Bytes)> {
    let (header, payload) = postcard::take_from_bytes(packet).ok()?;
    Some((header, packet.slice(packet.len() - payload.len()..)))
}

/// Tells a client at once.
pub(super) fn send_reply(responder: Responder, end: &JobReply) {
    // The client may have gone.
    let _ = responder.send_reply(pack(end, &[]));
}

/// The beginning of a text, of at most so many bytes.
pub(super) fn truncate(mut text: String, bytes_max: usize) -> String {
    let ends = text.char_indices().map(|(at, char)| at + char.len_utf8());
    let end = ends.take_while(|end| *end <= bytes_max).last();
    text.truncate(end.unwrap_or(0));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_and_its_payload_round_trip() {
        let header = JobHeader {
            attempt: u32::MAX,
            priority: u8::MAX,
            is_awaited: true,
            is_granted: true,
            is_followed: true,
        };
        let header = WorkerRequest::Job(header);
        let packet = pack(&header, b"photo");
        assert!(packet.len() <= HEADER_BYTES_MAX + 5);
        assert_eq!(
            unpack(&packet),
            Some((header, Bytes::from_static(b"photo")))
        );
        assert_eq!(unpack::<JobReply>(&Bytes::from_static(&[9])), None);
        assert_eq!(truncate("für".to_owned(), 2), "f");
    }
}
