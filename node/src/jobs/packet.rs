//! The messages between client and worker: a short header, followed by the program's bytes.

use bytes::{Buf as _, Bytes};
use rolecast_membership::RoleName;
use rolecast_queue::{AttemptId, ConsumerId, JobKey, Outcome, RunId, truncate};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Responder;

/// The longest header, without a failure reason.
pub(super) const HEADER_BYTES_MAX: usize = 64;
/// The longest header with a [`PartName`].
pub(super) const LONG_HEADER_BYTES_MAX: usize = 512;
/// A header of up to this length is encoded on the stack.
const USUAL_HEADER_BYTES_MAX: usize = 224;
/// A failure reason is truncated to this many bytes.
pub(super) const REASON_BYTES_MAX: usize = 4_096;

/// A request to a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WorkerRequest {
    /// A job; its payload follows. The answer is a [`JobReply`].
    Job(JobHeader),
    /// A client joins a keyed job. The answer is a [`JobReply`].
    Join(Join),
    /// A chunk of a part; its bytes follow. The first chunk of a named part has that name. The answer is a [`ChunkReply`].
    Chunk(ChunkHeader, Option<PartName>),
    /// A client withdraws its parts of a keyed job. The answer is empty.
    Withdraw { submission: u64 },
    /// The leader of a store invites the workers to pull a consumer's messages. The answer is empty.
    Invite { store: u64, consumer: ConsumerId },
    /// A leader cancels a kept attempt. The answer is empty.
    Cancel(AttemptId),
    /// Asks for the running jobs that are not kept. The answer is a list of [`JobInfo`](rolecast_queue::JobInfo)s.
    List,
}

impl WorkerRequest {
    /// The worker that a request is for. Any worker of the node takes one that names none.
    pub(super) fn address(&self) -> Address {
        match self {
            WorkerRequest::Job(header) => header.address,
            WorkerRequest::Join(join) => join.address,
            _ => Address::default(),
        }
    }
}

/// The worker for which a job was granted, and on what terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Address {
    /// The worker's [number](rolecast_queue::WorkerId::number).
    pub(super) worker: u16,
    /// See [`Restriction::is_suspect`](rolecast_queue::Restriction::is_suspect).
    pub(super) is_suspect: bool,
    /// See [`Restriction::is_isolated`](rolecast_queue::Restriction::is_isolated).
    pub(super) is_isolated: bool,
    /// How soon the job has to be begun or given back, if its client has a deadline for that.
    pub(super) begins_within_ms: Option<u32>,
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
    pub group: Option<String>,
    /// Whether the keepers store a result for its submitter.
    pub(crate) has_result: bool,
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
    pub(super) address: Address,
    /// The number of the attempt, from 1.
    pub(super) attempt: u32,
    pub(super) priority: u8,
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
    /// The job failed, and must not be retried.
    Rejected(String),
    /// The worker's program has died.
    Crashed(String),
    /// The worker did not start the job; or a keyed job is about to end, and the client asks again.
    Busy,
    /// The worker has lost the keyed job, or has ended it without some of this client's parts. The run counts as an attempt only if the program had all its parts.
    Again { is_counted: bool },
    /// The keyed job ended while this client was disconnected.
    Over,
    /// The keyed job is nearly complete. The client confirms its [conditional](Join::is_conditional) parts by joining again.
    Confirm,
}

/// A client's request to join a keyed job. It stays pending until the job ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Join {
    pub(super) address: Address,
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
    pub(super) failures: u32,
    /// Whether the client's parts count only while it waits for the result.
    pub(super) is_conditional: bool,
    /// Whether the client has lost a run that may have ended, in which case no other client sends its parts again.
    pub(super) may_have_ended: bool,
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
    let mut packet = postcard::to_vec(header).expect("writing to a Vec cannot fail");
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

/// Sends a reply without a payload, and does not wait.
pub(super) fn send_reply(responder: Responder, end: &JobReply) {
    // The client may have gone.
    let _ = responder.send_reply(pack(end, &[]));
}

/// The reply that tells a client how its attempt has ended.
pub(super) fn reply_of(outcome: &Outcome) -> Bytes {
    let reply = match outcome {
        Outcome::Done(result) => return pack(&JobReply::Done, result),
        Outcome::Failed(reason) => JobReply::Failed(reason.clone()),
        Outcome::Rejected(reason) => JobReply::Rejected(reason.clone()),
        Outcome::Crashed(reason) => JobReply::Crashed(reason.clone()),
        Outcome::Lost => JobReply::Over,
        &Outcome::Interrupted { is_counted } => JobReply::Again { is_counted },
        Outcome::Returned => JobReply::Busy,
    };
    pack(&reply, &[])
}

/// Undoes [`reply_of`].
pub(super) fn outcome_in(reply: Bytes) -> Outcome {
    let Some((reply, result)) = unpack(reply) else {
        return Outcome::Failed("the worker's answer is malformed".to_owned());
    };
    let bounded = |reason| truncate(reason, REASON_BYTES_MAX);
    match reply {
        JobReply::Done => Outcome::Done(result),
        JobReply::Failed(reason) => Outcome::Failed(bounded(reason)),
        JobReply::Rejected(reason) => Outcome::Rejected(bounded(reason)),
        JobReply::Crashed(reason) => Outcome::Crashed(bounded(reason)),
        JobReply::Over => Outcome::Lost,
        JobReply::Again { is_counted } => Outcome::Interrupted { is_counted },
        JobReply::Busy | JobReply::Confirm => Outcome::Returned,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_and_its_payload_round_trip() {
        let header = JobHeader {
            address: Address {
                worker: u16::MAX,
                begins_within_ms: Some(u32::MAX),
                ..Address::default()
            },
            attempt: u32::MAX,
            priority: u8::MAX,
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
