//! JSON descriptions of members, queues, electors and inbox items, shared by the command and the HTTP API.

mod kept;

use std::time::{SystemTime, UNIX_EPOCH};

use rolecast::{
    CredentialInfo, ElectorInfo, ElectorState, Gap, Headers, JobInfo, JobStatus, LagReason, Lagged,
    LinkState, Liveness, LostReason, MemberInfo, Message, OwnerInfo, QueueInfo, Revocation, Right,
    RoleName, Started,
};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

pub(crate) use self::kept::{dead_letter, kept_message};
pub use self::kept::{keeper, kept, store_recovery};

/// A member's identity and roles.
#[must_use]
pub fn identity(member: &MemberInfo) -> Value {
    json!({
        "node": member.id.to_hex(),
        "addr": member.addr,
        "epoch": member.epoch.0,
        "site": member.site,
        "host": member.host,
        "service": member.service.name,
        "instance": member.service.instance,
        "labels": member.labels,
        "roles": role_names(&member.roles),
    })
}

/// A member, and how it is reached.
#[must_use]
pub fn member(member: &MemberInfo) -> Value {
    let mut object = identity(member);
    let (link, rtt) = match member.link {
        LinkState::Myself => ("self", None),
        LinkState::Direct { rtt } => ("direct", Some(rtt)),
        LinkState::Via(_) => ("via", None),
        LinkState::Daemon(_) => ("daemon", None),
        LinkState::Resting => ("resting", None),
        _ => ("unreachable", None),
    };
    if let LinkState::Via(relay) | LinkState::Daemon(relay) = member.link {
        object["via"] = json!(relay.to_hex());
    }
    if let Some(daemon) = member.daemon {
        object["daemon"] = json!(daemon.to_hex());
    }
    object["secrets"] = member.secrets.iter().map(ToString::to_string).collect();
    if let Some(info) = &member.credential {
        object["credential"] = credential(info);
    }
    object["event"] = json!("member");
    object["state"] = json!(liveness(member.liveness));
    object["link"] = json!(link);
    object["rtt_ms"] = json!(rtt.map(|rtt| rtt.as_secs_f64() * 1_000.0));
    object
}

/// The public part of a credential.
#[must_use]
pub fn credential(info: &CredentialInfo) -> Value {
    json!({
        "id": info.id.to_string(), "name": info.name, "expires_unix_ms": info.id.expires_unix_s() * 1_000,
        "send": info.rights.of(Right::Send), "hold": info.rights.of(Right::Hold),
    })
}

/// A credential that is revoked.
#[must_use]
pub fn revocation(revocation: &Revocation) -> Value {
    let Revocation { id, name, .. } = revocation;
    json!({ "event": "revoked", "id": id.to_string(), "name": name, "expires_unix_ms": id.expires_unix_s() * 1_000 })
}

/// The name of a liveness state.
#[must_use]
pub fn liveness(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
    }
}

/// A queue and its workers.
#[must_use]
pub fn queue(queue: &QueueInfo) -> Value {
    let workers = queue.workers.iter().map(|worker| {
        json!({
            "node": worker.node.to_hex(), "running": worker.running, "done": worker.done,
            "failed": worker.failed, "last_failure": some(&worker.last_failure),
        })
    });
    let kept = queue.kept.map(|kept| {
        json!({
            "waiting": kept.waiting, "scheduled": kept.scheduled, "retrying": kept.retrying,
            "running": kept.running, "dead": kept.dead, "oldest_ms": kept.oldest.as_millis() as u64,
        })
    });
    json!({
        "all_waiting": queue.all_waiting(), "all_retrying": queue.all_retrying(),
        "scheduled": queue.kept.map_or(0, |kept| kept.scheduled), "kept": kept,
        "event": "queue", "queue": queue.name, "waiting": queue.waiting,
        "running": queue.running, "done": queue.done, "failed": queue.failed,
        "oldest_ms": queue.oldest.as_millis() as u64, "rate": rate(queue),
        "retrying": queue.retrying, "partial": queue.is_partial,
        "last_failure": last_failure(queue), "workers": workers.collect::<Vec<_>>(),
    })
}

/// A job in the list of its queue.
#[must_use]
pub fn job(queue: &str, job: &JobInfo) -> Value {
    let mut described = json!({
        "event": "job", "queue": queue, "ticket": job.ticket, "name": job.name,
        "priority": job.priority, "origin": job.origin.map(|origin| origin.to_hex()),
    });
    add_job_status(&mut described, &job.status);
    described
}

/// Adds a job's phase to an object, and as much else as is known.
pub fn add_job_status(object: &mut Value, status: &JobStatus) {
    object["phase"] = status.phase.as_str().into();
    if status.attempt > 0 {
        object["attempt"] = status.attempt.into();
    }
    if let Some(worker) = status.worker {
        object["node"] = worker.to_hex().into();
    }
    if let Some(due_in) = status.due_in {
        object["due_in_ms"] = (due_in.as_millis() as u64).into();
    }
    if let Some(error) = &status.last_error {
        object["last_error"] = error.as_str().into();
    }
}

/// `None` for an empty string.
fn some(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Why a job of a queue has failed, if one has.
#[must_use]
pub fn last_failure(queue: &QueueInfo) -> Option<&str> {
    let workers = queue.workers.iter();
    let failures = workers.map(|worker| worker.last_failure.as_str());
    failures.filter_map(some).next_back()
}

/// A queue's throughput, in jobs per second.
#[must_use]
pub fn rate(queue: &QueueInfo) -> f64 {
    queue.ended_lately as f64 / 10.0
}

/// An elector, and its address as far as it is known.
#[must_use]
pub fn elector(elector: &ElectorInfo, addr: &str) -> Value {
    json!({
        "event": "elector", "seat": elector.seat, "seats": elector.seats,
        "node": elector.node.to_hex(), "addr": addr, "state": elector_state(elector.state),
        "decided": elector.decided, "clients": elector.clients,
        "claims": elector.claims, "channels": elector.channels, "reason": elector.reason,
    })
}

/// A unique role and its owner.
#[must_use]
pub fn owner(owner: &OwnerInfo) -> Value {
    let ms = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    json!({
        "event": "owner", "role": owner.role.as_str(), "node": owner.node.to_hex(),
        "fence": owner.fence, "since_ms": unix_ms().saturating_sub(ms(owner.age)),
        "lease_ms": ms(owner.lease), "waiting": owner.waiting,
    })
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

/// One message, as a JSON object.
#[derive(Debug, Serialize)]
pub struct MessageLine<'a> {
    event: &'static str,
    kind: &'static str,
    role: &'a str,
    origin: &'a str,
    epoch: u64,
    seq: Option<u64>,
    /// Its position, if it was sent in total order.
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<u64>,
    /// The number under which a reader replies over HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<u64>,
    #[serde(serialize_with = "serialize_headers")]
    headers: &'a Headers,
    /// The payload, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    /// The payload in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_hex: Option<String>,
    unix_ms: u64,
}

impl<'a> MessageLine<'a> {
    /// Describes a message. `origin` is the sender's id in hexadecimal, which callers can reuse for consecutive messages.
    #[must_use]
    pub fn new(message: &'a Message, origin: &'a str, unix_ms: u64) -> Self {
        let text = std::str::from_utf8(message.payload()).ok();
        MessageLine {
            event: "message",
            kind: kind(message),
            role: message.role().as_str(),
            origin,
            epoch: message.epoch().0,
            seq: message.seq().map(|seq| seq.0),
            position: message.position(),
            request: None,
            headers: message.headers(),
            payload: text,
            payload_hex: text.is_none().then(|| hex(message.payload())),
            unix_ms,
        }
    }

    /// Sets the number under which a reader replies.
    #[must_use]
    pub fn request(self, request: Option<u64>) -> Self {
        MessageLine { request, ..self }
    }
}

/// Headers as a JSON object.
#[must_use]
pub fn headers(headers: &Headers) -> Value {
    headers.iter().collect()
}

fn serialize_headers<S: Serializer>(headers: &Headers, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(headers)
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

/// Messages that will never arrive.
#[must_use]
pub fn gap(role: &RoleName, gap: &Gap, unix_ms: u64) -> Value {
    match gap {
        Gap::Range {
            origin,
            first,
            last,
            ..
        } => json!({
            "event": "gap", "role": role.as_str(), "why": "lost",
            "origin": origin.node.to_hex(), "epoch": origin.epoch.0,
            "first": first.0, "last": last.0, "unix_ms": unix_ms,
        }),
        Gap::DeclaredDown { epoch } => json!({
            "event": "gap", "role": role.as_str(), "why": "declared down",
            "epoch": epoch.0, "unix_ms": unix_ms,
        }),
    }
}

/// Messages that a sender skipped because this node was slow.
#[must_use]
pub fn lagged(role: &RoleName, lagged: Lagged, unix_ms: u64) -> Value {
    json!({
        "event": "lagged", "role": role.as_str(),
        "origin": lagged.origin.node.to_hex(), "epoch": lagged.origin.epoch.0,
        "first": lagged.first.0, "last": lagged.last.0,
        "superseded": lagged.reason == LagReason::Superseded, "unix_ms": unix_ms,
    })
}

/// The start of a sender's messages.
#[must_use]
pub fn started(role: &RoleName, started: Started, unix_ms: u64) -> Value {
    json!({
        "event": "started", "role": role.as_str(),
        "origin": started.origin.node.to_hex(), "epoch": started.origin.epoch.0,
        "first": started.first.0, "replayed": started.replayed, "unix_ms": unix_ms,
    })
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

/// Adds a payload as text, or in hexadecimal if it is not UTF-8.
pub fn add_payload(object: &mut Value, payload: &[u8]) {
    match std::str::from_utf8(payload) {
        Ok(text) => object["payload"] = text.into(),
        Err(_) => object["payload_hex"] = hex(payload).into(),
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
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}
