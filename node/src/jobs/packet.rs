//! The messages between client and worker: a short header, followed by the program's bytes.
//!
//! A worker of an earlier release drops a request whose variant it does not know, so the client falls back to one that it does.

use bytes::{Buf as _, Bytes};
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{
    AttemptId, BackOff, FailedWorkers, Fence, JobKey, LeaseTerms, Outcome, RunId, WorkerNumbers,
    or_default, truncate,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::Responder;

/// The longest header, without a failure reason.
pub(super) const HEADER_BYTES_MAX: usize = 64;
/// The longest header with [`Retries`] or a [`PartName`].
pub(super) const LONG_HEADER_BYTES_MAX: usize = 512;
/// A header of up to this length is encoded on the stack.
const USUAL_HEADER_BYTES_MAX: usize = 224;
/// The first byte of [`WorkerRequest::Addressed`].
const ADDRESSED: u8 = 13;
/// Follows [`JobReply::Failed`] if the job must not be retried.
const REJECTED: &[u8] = &[1];
/// Follows [`JobReply::Failed`] if the program has died. To a legacy client that is an ordinary failure.
const CRASHED: &[u8] = &[2];
/// Follows [`JobReply::Again`] if the run counts as no attempt, because the program never had all its parts.
const UNCOUNTED: &[u8] = &[1];
/// A failure reason is truncated to this many bytes.
pub(super) const REASON_BYTES_MAX: usize = 4_096;

/// A request to a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WorkerRequest {
    /// A job; its payload follows. The answer is a [`JobReply`].
    Job(JobHeader),
    /// A client joins a keyed job. The answer is a [`JobReply`].
    Join(Join),
    /// A chunk of a part; its bytes follow. The answer is a [`ChunkReply`].
    Chunk(ChunkHeader),
    /// As `Job`, from a client that does not wait for the result: the worker is responsible for retries.
    Detached(JobHeader, Box<Retries>),
    /// A stopping worker hands off a detached job, which is due after a pause; its payload follows. The answer is a [`JobReply`].
    Adopt {
        header: JobHeader,
        retries: Box<Retries>,
        pause_ms: u64,
    },
    /// As `Chunk`, for the first chunk of a part that has a name.
    NamedChunk(ChunkHeader, PartName),
    /// A client withdraws its parts of a keyed job. The answer is empty.
    Withdraw { submission: u64 },
    /// As `Job`, for a kept message of this sender, with the fence of the leading keeper.
    Kept(JobHeader, NodeId, Box<KeptJob>, Fence),
    /// Precedes a `Job`, `Detached` or `Kept`, which says nothing else about these.
    Marked(Marks),
    /// A leader asks for the kept attempts that the worker has, or has had lately. The answer is a list of [`FoundAttempt`]s.
    Census(Fence),
    /// A leader adopts one of those. The answer is the attempt's [`JobReply`].
    Follow(Fence, AttemptId),
    /// A leader cancels a kept attempt. The answer is empty.
    Cancel(Fence, AttemptId),
    /// Asks for the running jobs that are not kept. The answer is a list of [`JobInfo`](rolecast_queue::JobInfo)s.
    List,
    /// Precedes a job, with or without its marks, if its worker has a number.
    Addressed(Address),
    /// As `Marked`, for a `Kept` with a lease.
    Leased(Marks, Box<Leasing>),
}

/// What the workers of release 0.1.3 do not know about a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Address {
    /// The [number](rolecast_queue::WorkerId::number) of the worker for which it was granted.
    pub(super) worker: u16,
    /// Whether it is a suspect that is not [isolated](rolecast_queue::Restriction::is_isolated).
    pub(super) may_share: bool,
    /// How soon it has to be begun or given back, if its client has a deadline for that.
    pub(super) begins_within_ms: Option<u32>,
    /// For the [`Retries`] of a detached job.
    pub(super) failed: WorkerNumbers,
    /// See [`Join::may_have_ended`].
    pub(super) may_have_ended: bool,
}

/// What the workers of release 0.1.2 do not know about a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marks {
    /// See [`Restriction::is_suspect`](rolecast_queue::Restriction::is_suspect).
    pub(super) is_suspect: bool,
    /// Set if it is a kept attempt that outlives its request, so that another leader can adopt it.
    pub(super) attempt: Option<AttemptId>,
    /// The group of a kept message.
    pub(super) group: Option<String>,
    /// Travels in [`WorkerRequest::Leased`].
    #[serde(skip)]
    pub(super) lease: Option<Box<Leasing>>,
}

/// Where a job lies on disk; see [`Job::kept`](super::Job::kept).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptJob {
    /// The role that it was sent to.
    pub role: RoleName,
    /// Its position among that role's messages.
    pub position: u64,
    /// The sender's id for it, or else `ROLE@POSITION`. It is the same on every attempt.
    pub id: String,
    /// Its key, if it has one.
    pub key: Option<String>,
    /// Its [group](crate::KeptMulticast::group), if it has one.
    // It travels in the marks, which a legacy worker does not get.
    #[serde(skip)]
    pub group: Option<String>,
}

/// The lease of a kept attempt, with the name of its consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Leasing {
    pub(super) consumer: String,
    pub(super) terms: LeaseTerms,
}

/// A kept attempt that a worker knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FoundAttempt {
    pub(crate) id: AttemptId,
    pub(crate) is_running: bool,
}

/// The retry policy and state of a detached job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retries {
    /// The node that submitted the job.
    pub(super) origin: NodeId,
    pub(super) attempts: u32,
    pub(super) back_off: BackOff,
    pub(super) failed_workers: FailedWorkers,
    /// What is left of the job's timeout, after which no attempt begins.
    pub(super) left_ms: u64,
}

impl Retries {
    /// A copy whose `left_ms` is the time until `end_by`.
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
    /// The index among the parts that one call has submitted under that name.
    pub(super) index: u64,
}

/// Precedes the payload of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobHeader {
    /// The number of the attempt, from 1.
    pub(super) attempt: u32,
    pub(super) priority: u8,
    /// Whether the client waits for the result, and not only until the job is taken.
    pub(super) is_awaited: bool,
    /// Whether the dispatcher has granted the worker for this job, and not for an earlier one.
    pub(super) is_granted: bool,
    /// Whether the client may reuse this slot, so that the worker holds it briefly after the job.
    pub(super) reserves_slot: bool,
}

/// A worker's reply about a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum JobReply {
    /// The result follows.
    Done,
    /// The job failed, with the worker's reason.
    Failed(String),
    /// The worker did not start the job; or a keyed job is about to end, and the client asks again.
    Busy,
    /// The worker has lost the keyed job, or has ended it without some of this client's parts.
    Again,
    /// The keyed job ended while this client was disconnected.
    Over,
    /// The keyed job is nearly complete. The client confirms its [conditional](Join::is_conditional) parts by joining again.
    Confirm,
    /// Precedes the reply for a kept attempt. Its worker is about to leave, and stays until a leader [follows](WorkerRequest::Follow) the attempt.
    Leaving,
}

/// A client's request to join a keyed job. It stays pending until the job ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Join {
    pub(super) key: JobKey,
    pub(super) run: RunId,
    /// Identifies this client's parts in that run.
    pub(super) submission: u64,
    pub(super) priority: u8,
    /// How many parts all clients send together, if this one knows.
    pub(super) parts: Option<u64>,
    /// Whether this request starts the job if it has not started yet.
    pub(super) begins: bool,
    /// Whether this worker may already have data from this client; if so, the run must be the same.
    pub(super) has_sent: bool,
    /// How many attempts of this client have failed.
    #[serde(deserialize_with = "or_default")]
    pub(super) failures: u32,
    /// Whether the client's parts count only while it waits for the result.
    #[serde(deserialize_with = "or_default")]
    pub(super) is_conditional: bool,
    /// As in [`Marks`].
    #[serde(deserialize_with = "or_default")]
    pub(super) is_suspect: bool,
    /// Travels in an [`Address`]: an older worker would take a further field for the job's payload.
    #[serde(skip)]
    pub(super) worker: u16,
    /// Travels in an [`Address`]: an older worker would take a further field for the job's payload.
    #[serde(skip)]
    pub(super) may_share: bool,
    /// Whether the client has lost a run that may have ended, in which case no other client sends its parts again. It travels in an [`Address`] too.
    #[serde(skip)]
    pub(super) may_have_ended: bool,
}

impl Join {
    pub(super) fn into_packet(self) -> Bytes {
        let address = Address {
            worker: self.worker,
            may_share: self.may_share,
            may_have_ended: self.may_have_ended,
            ..Address::default()
        };
        let join = pack(&WorkerRequest::Join(self), &[]);
        if address.worker == rolecast_queue::WorkerId::ANY {
            return join;
        }
        pack(&WorkerRequest::Addressed(address), &join)
    }
}

/// Precedes a chunk of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChunkHeader {
    pub(super) submission: u64,
    /// The sequence number within the submission.
    pub(super) number: u64,
    /// Whether a part begins with it.
    pub(super) begins: bool,
    /// Whether it is the last one of its part.
    pub(super) ends: bool,
    /// Whether this aborts the part instead of carrying data.
    pub(super) breaks: bool,
}

/// A worker's reply to a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ChunkReply {
    /// The program has read the chunk.
    Taken { next_bytes_max: u32 },
    /// The program has not read the chunk, or the worker does not know the submission. The client retries until the job ends.
    NotYet,
}

/// Encodes a header, and appends the payload unchanged.
pub(super) fn pack(header: &impl Serialize, payload: &[u8]) -> Bytes {
    let mut usual = [0; USUAL_HEADER_BYTES_MAX];
    if let Ok(header) = postcard::to_slice(header, &mut usual) {
        // Without spare capacity, it becomes `Bytes` without a second allocation.
        let mut packet = Vec::with_capacity(header.len() + payload.len());
        packet.extend_from_slice(header);
        packet.extend_from_slice(payload);
        return packet.into();
    }
    let mut packet = postcard::to_stdvec(header).expect("writing to a Vec cannot fail");
    packet.extend_from_slice(payload);
    packet.into()
}

/// Splits a packet into its header and its payload; `None` if it is malformed.
pub(super) fn unpack<T: DeserializeOwned>(mut packet: Bytes) -> Option<(T, Bytes)> {
    let (header, payload) = postcard::take_from_bytes(&packet).ok()?;
    // A slice would allocate a reference count.
    packet.advance(packet.len() - payload.len());
    Some((header, packet))
}

/// Takes the [`Address`] off a request, or gives it the default one; `None` if it is malformed.
pub(super) fn take_address(packet: &mut Bytes) -> Option<Address> {
    // Nearly every job has one, and decoding it as a `WorkerRequest` costs twice as much.
    let Some((&ADDRESSED, encoded)) = packet.split_first() else {
        return Some(Address::default());
    };
    let (address, rest) = postcard::take_from_bytes(encoded).ok()?;
    packet.advance(packet.len() - rest.len());
    Some(address)
}

/// Sends a reply without a payload, and does not wait.
pub(super) fn send_reply(responder: Responder, end: &JobReply) {
    // The client may have gone.
    let _ = responder.send_reply(pack(end, &[]));
}

/// The reply that tells a client how its attempt has ended.
pub(super) fn reply_of(outcome: &Outcome) -> Bytes {
    let failed = |reason: &String| JobReply::Failed(reason.clone());
    match outcome {
        Outcome::Done(result) => pack(&JobReply::Done, result),
        Outcome::Failed(reason) => pack(&failed(reason), &[]),
        Outcome::Rejected(reason) => pack(&failed(reason), REJECTED),
        Outcome::Crashed(reason) => pack(&failed(reason), CRASHED),
        Outcome::Lost => pack(&JobReply::Over, &[]),
        Outcome::Interrupted { is_counted: true } => pack(&JobReply::Again, &[]),
        Outcome::Interrupted { is_counted: false } => pack(&JobReply::Again, UNCOUNTED),
        Outcome::Returned => pack(&JobReply::Busy, &[]),
    }
}

/// Undoes [`reply_of`].
pub(super) fn outcome_in(reply: Bytes) -> Outcome {
    match unpack(reply) {
        Some((JobReply::Done, result)) => Outcome::Done(result),
        Some((JobReply::Failed(reason), rest)) => {
            let reason = truncate(reason, REASON_BYTES_MAX);
            match &rest[..] {
                REJECTED => Outcome::Rejected(reason),
                CRASHED => Outcome::Crashed(reason),
                _ => Outcome::Failed(reason),
            }
        }
        Some((JobReply::Over, _)) => Outcome::Lost,
        Some((JobReply::Again, rest)) => Outcome::Interrupted {
            is_counted: rest != UNCOUNTED,
        },
        Some((JobReply::Busy | JobReply::Confirm, _)) => Outcome::Returned,
        Some((JobReply::Leaving, _)) | None => {
            Outcome::Failed("the worker's answer is malformed".to_owned())
        }
    }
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
            reserves_slot: true,
        };
        let header = WorkerRequest::Job(header);
        let packet = pack(&header, b"photo");
        assert!(packet.len() <= HEADER_BYTES_MAX + 5);
        assert_eq!(unpack(packet), Some((header, Bytes::from_static(b"photo"))));
        assert_eq!(unpack::<JobReply>(Bytes::from_static(&[9])), None);
    }

    #[test]
    fn an_address_is_taken_off_a_request_only_if_it_has_one() {
        let address = Address {
            worker: 300,
            ..Address::default()
        };
        let list = pack(&WorkerRequest::List, b"rest");
        let mut packet = pack(&WorkerRequest::Addressed(address.clone()), &list);
        assert_eq!(take_address(&mut packet.slice(..2)), None);
        assert_eq!(take_address(&mut packet), Some(address));
        assert_eq!(take_address(&mut packet), Some(Address::default()));
        assert_eq!(packet, list);
    }

    #[test]
    fn an_outcome_survives_its_reply() {
        let no = || "no".to_owned();
        for outcome in [
            Outcome::Done("yes".into()),
            Outcome::Failed(no()),
            Outcome::Rejected(no()),
            Outcome::Crashed(no()),
            Outcome::Lost,
            Outcome::Interrupted { is_counted: true },
            Outcome::Interrupted { is_counted: false },
            Outcome::Returned,
        ] {
            assert_eq!(outcome_in(reply_of(&outcome)), outcome);
        }
    }
}
