//! The JSON of the HTTP API. Its types make both the responses and their schemas in the OpenAPI document.
//!
//! The functions in this file give the command the same objects, so that `--json` agrees with HTTP.

pub(crate) mod events;
pub(crate) mod jobs;
pub(crate) mod kept;
pub(crate) mod mesh;
pub(crate) mod schedules;
pub(crate) mod sending;
pub(crate) mod values;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rolecast::{
    CredentialInfo, ElectorInfo, ElectorState, Gap, Headers, JobInfo, JobStatus, KeeperInfo,
    KeptInfo, Lagged, Liveness, LostReason, MemberInfo, Message, NodeId, OwnerInfo, QueueInfo,
    Resized, Revocation, RoleName, ScheduleInfo, ScheduleUpdate, Started, StoreRecovery,
    VisitorToken,
};
use serde::Serialize;
use serde_json::Value;

pub use self::events::MessageLine;
use self::events::NoticeKind;

/// A member's identity and roles.
#[must_use]
pub fn identity(member: &MemberInfo) -> Value {
    value(&mesh::Identity::from(member))
}

/// A member, and how it is reached.
#[must_use]
pub fn member(member: &MemberInfo) -> Value {
    value(&mesh::Member::from(member))
}

/// The public part of a credential.
#[must_use]
pub fn credential(info: &CredentialInfo) -> Value {
    value(&mesh::Credential::from(info))
}

/// A credential that is revoked.
#[must_use]
pub fn revocation(revocation: &Revocation) -> Value {
    value(&mesh::Revoked::from(revocation))
}

/// A token for a visitor.
#[must_use]
pub fn visitor_token(token: &VisitorToken) -> Value {
    value(&mesh::IssuedToken::from(token))
}

/// An elector, and its address as far as it is known.
#[must_use]
pub fn elector(elector: &ElectorInfo, addr: &str) -> Value {
    value(&mesh::Elector::new(elector, addr))
}

/// A unique role and its owner.
#[must_use]
pub fn owner(owner: &OwnerInfo) -> Value {
    value(&mesh::RoleOwner::from(owner))
}

/// A queue and its workers.
#[must_use]
pub fn queue(queue: &QueueInfo) -> Value {
    value(&jobs::Queue::from(queue))
}

/// A job in the list of its queue.
#[must_use]
pub fn job(queue: &str, job: &JobInfo) -> Value {
    value(&jobs::ListedJob::new(queue, job))
}

/// What a role has on disk.
#[must_use]
pub fn kept(info: &KeptInfo) -> Value {
    value(&kept::KeptRole::from(info))
}

/// A schedule, and what it has done.
#[must_use]
pub fn schedule(info: &ScheduleInfo) -> Value {
    value(&schedules::Schedule::from(info))
}

/// Describes a schedule that was set, paused or resumed.
#[must_use]
pub fn schedule_update(update: &ScheduleUpdate) -> Value {
    value(&schedules::Schedule::from(update))
}

/// A keeper's state, and its use of the disk.
#[must_use]
pub fn keeper(keeper: &KeeperInfo) -> Value {
    value(&kept::Keeper::from(keeper))
}

/// The id of a store, as operators see it.
#[must_use]
pub fn store_id(id: u64) -> String {
    format!("{id:016x}")
}

/// A retired keeper that copies the store again.
#[must_use]
pub fn readmitted(seat: u8, node: NodeId) -> Value {
    value(&kept::Readmitted::new(seat, node))
}

/// A complete change of the number of seats.
#[must_use]
pub fn resized(resized: &Resized) -> Value {
    value(&mesh::Resized::from(resized))
}

/// What a recovery has kept, or would keep.
#[must_use]
pub fn store_recovery(recovery: &StoreRecovery, is_dry_run: bool) -> Value {
    value(&kept::StoreRecovery::new(recovery, is_dry_run))
}

/// Messages that will never arrive.
#[must_use]
pub fn gap(role: &RoleName, gap: &Gap, unix_ms: u64) -> Value {
    value(&NoticeKind::from(gap).at(role, unix_ms))
}

/// Messages that a sender skipped because this node was slow.
#[must_use]
pub fn lagged(role: &RoleName, lagged: Lagged, unix_ms: u64) -> Value {
    value(&NoticeKind::from(lagged).at(role, unix_ms))
}

/// The start of a sender's messages.
#[must_use]
pub fn started(role: &RoleName, started: Started, unix_ms: u64) -> Value {
    value(&NoticeKind::from(started).at(role, unix_ms))
}

/// Headers as a JSON object.
#[must_use]
pub fn headers(headers: &Headers) -> Value {
    value(&values::HeaderObject(headers.clone()))
}

/// Adds a job's phase to an object, and as much else as is known.
pub fn add_job_status(object: &mut Value, status: &JobStatus) {
    add(object, &jobs::Progress::from(status));
}

/// Adds a payload as text, or in hexadecimal if it is not UTF-8.
pub fn add_payload(object: &mut Value, payload: &[u8]) {
    add(object, &values::Payload::new(payload));
}

fn add(object: &mut Value, more: &impl Serialize) {
    if let Value::Object(more) = value(more) {
        for (name, value) in more {
            object[name] = value;
        }
    }
}

/// A value whose objects have their members in alphabetical order.
pub(crate) fn value(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("the API's maps have string keys")
}

pub(crate) fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The name of a liveness state.
#[must_use]
pub fn liveness(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
    }
}

/// Why a job of a queue has failed, if one has.
#[must_use]
pub fn last_failure(queue: &QueueInfo) -> Option<&str> {
    let workers = queue.workers.iter();
    let mut failures = workers.map(|worker| worker.last_failure.as_str());
    failures.rfind(|failure| !failure.is_empty())
}

/// A queue's throughput, in jobs per second.
#[must_use]
pub fn rate(queue: &QueueInfo) -> f64 {
    queue.ended_lately as f64 / 10.0
}

/// The name of an elector's state.
#[must_use]
pub fn elector_state(state: ElectorState) -> &'static str {
    match state {
        ElectorState::Leads => "leads",
        ElectorState::Votes => "votes",
        ElectorState::NoQuorum => "no-quorum",
        ElectorState::Waits => "waits",
        ElectorState::Silent => "silent",
        _ => "unknown",
    }
}

/// Whether a message went to every holder.
pub(crate) fn is_to_all(message: &Message) -> bool {
    message.seq().is_some() || message.position().is_some()
}

/// How a message was sent.
#[must_use]
pub fn kind(message: &Message) -> &'static str {
    if message.is_request() {
        "request"
    } else if is_to_all(message) {
        "multicast"
    } else {
        "single"
    }
}

/// Why a role was lost, for programs.
#[must_use]
pub fn lost_reason(reason: LostReason) -> String {
    match reason {
        LostReason::Released => "released".to_owned(),
        LostReason::Lease => "lease".to_owned(),
        LostReason::Closed => "closed".to_owned(),
        reason => reason.to_string(),
    }
}

/// Bytes as hexadecimal digits.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// Role names as strings.
#[must_use]
pub fn role_names(roles: &[RoleName]) -> Vec<&str> {
    roles.iter().map(RoleName::as_str).collect()
}

/// The wall-clock time, in milliseconds since 1970.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, ms)
}
