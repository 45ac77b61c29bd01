//! What each resource does.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};
use hyper::body::{Body as _, Incoming};
use hyper::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use rolecast::{ElectorState, LinkState, MemberInfo, MeshEvent, Node, NodeId, RoleName};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::backlog::{ALIVE, ALIVE_EVERY, event};
use crate::body::{self, Body, full, pieces};
use crate::describe::{self, unix_ms};
use crate::figures::{self, Counts};
use crate::jobs::{Handed, Jobs};
use crate::page::page;
use crate::payloads::{self, Payloads};
use crate::problem::Problem;
use crate::programs::Programs;
use crate::query::{Query, decode};
use crate::readers::Readers;
use crate::requests::Requests;
use crate::room::Room;
use crate::tenants::Tenant;

/// The most that travels in one piece, as the node's own limits say unless its program changed them.
pub(crate) const BODY_BYTES_MAX: usize = 16 << 20;
/// A longer multicast is sent as it comes.
const WHOLE_BYTES_MAX: usize = 64 << 10;
/// Without a time of its own, a message or a request may take so long.
const TIMEOUT: Duration = Duration::from_secs(30);
/// What was sent has a name within this time, or the answer has none.
const NAMED_WITHIN: Duration = Duration::from_secs(1);
/// The lease of a unique role, unless its reader names one.
const LEASE: Duration = Duration::from_secs(2);

const NODE: HeaderName = HeaderName::from_static("rolecast-node");
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// A response, and the job that is in it, if there is one.
pub(crate) type Answer = (Response<Body>, Option<Handed>);

/// What all connections share.
pub(crate) struct Api {
    pub(crate) node: Node,
    /// Whether other nodes were named, so that the mesh is more than this one.
    expects_others: bool,
    readers: Arc<Readers>,
    requests: Arc<Requests>,
    pub(crate) room: Room,
    /// The room of jobs, requests and messages that are sent.
    pub(crate) new_work: Room,
    /// Bounds the requests that wait for the mesh.
    callers: Arc<Semaphore>,
    /// The instance to which these resources belong, unless they are the node's own.
    tenant: Option<Tenant>,
    payloads: Arc<Payloads>,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) programs: Programs,
    pub(crate) counts: Counts,
}

impl Api {
    pub(crate) fn new(
        node: Node,
        expects_others: bool,
        programs: Programs,
        callers: usize,
    ) -> Self {
        let callers = Arc::new(Semaphore::new(callers));
        Api {
            expects_others,
            programs,
            ..Api::with_limits(node, Room::new(), callers, None)
        }
    }

    /// The resources of an instance with its own node.
    pub(crate) fn for_tenant(&self, node: Node, tenant: Tenant) -> Self {
        let callers = Arc::clone(&self.callers);
        Api::with_limits(node, self.room.clone(), callers, Some(tenant))
    }

    fn with_limits(
        node: Node,
        room: Room,
        callers: Arc<Semaphore>,
        tenant: Option<Tenant>,
    ) -> Self {
        let requests = Arc::new(Requests::new());
        let payloads = Arc::new(Payloads::new());
        let kept = (Arc::clone(&requests), Arc::clone(&payloads));
        let readers = Readers::new(node.clone(), kept, room.clone(), tenant.clone());
        Api {
            readers: Arc::new(readers),
            jobs: Arc::new(Jobs::new(node.clone(), room.clone())),
            new_work: room.for_new_work(),
            callers,
            tenant,
            room,
            payloads,
            requests,
            node,
            expects_others: false,
            programs: Programs::default(),
            counts: Counts::default(),
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.tenant
            .as_ref()
            .is_some_and(|tenant| *tenant.is_stopping.borrow())
    }

    /// Resolves when its instance is to get no new work. Cancel safe.
    pub(crate) async fn stopping(&self) {
        match self
            .tenant
            .as_ref()
            .map(|tenant| tenant.is_stopping.clone())
        {
            Some(mut is_stopping) => drop(is_stopping.wait_for(|is| *is).await),
            None => std::future::pending().await,
        }
    }

    /// Its instance has ended, and answers nothing any more.
    pub(crate) fn abandon(&self) {
        self.jobs.abandon();
        self.requests.refuse_all();
    }

    /// Counts a request that waits for the mesh, until the result is dropped.
    pub(crate) fn admit_caller(&self) -> Result<SemaphorePermit<'_>, Problem> {
        let detail = "too many jobs and requests wait at this node: try again later";
        self.callers
            .try_acquire()
            .map_err(|_| Problem::busy(detail))
    }

    /// Keeps what waits for readers within its limit.
    pub(crate) fn tidy(&self) {
        self.readers.tidy();
    }

    /// Requests to roles are the most frequent, so they skip the general path: its future is large, and it allocates for the address.
    pub(crate) async fn answer(&self, parts: &Parts, body: Incoming) -> Result<Answer, Problem> {
        let role = parts.uri.path().strip_prefix("/v1/roles/");
        let role = role.and_then(|rest| rest.strip_suffix("/requests"));
        match role
            .filter(|role| parts.method == Method::POST && !role.is_empty() && !role.contains('/'))
        {
            Some(role) => Ok((self.ask(parts, &decode(role)?, body).await?, None)),
            None => Box::pin(self.answer_any(parts, body)).await,
        }
    }

    async fn answer_any(&self, parts: &Parts, body: Incoming) -> Result<Answer, Problem> {
        let segments = parts.uri.path().split('/').filter(|part| !part.is_empty());
        let segments: Vec<Cow<'_, str>> = segments.map(decode).collect::<Result<_, _>>()?;
        let path: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
        let Some(allowed) = methods(&path) else {
            let detail = format!("there is nothing at {}", parts.uri.path());
            return Err(Problem::not_found(detail));
        };
        let method = match parts.method == Method::HEAD {
            true => Method::GET,
            false => parts.method.clone(),
        };
        if !allowed
            .split(", ")
            .any(|allowed| allowed == method.as_str())
        {
            return Err(Problem::method(allowed));
        }
        let query = |known: &[&str]| Query::parse(parts.uri.query(), known);
        let is_post = method == Method::POST;
        let response = match path[..] {
            ["v1", "roles", role, "messages"] if is_post => {
                self.send(role_name(role)?, &query(&["to", "timeout"])?, body)
                    .await?
            }
            ["v1", "roles", role, "messages"] => {
                let lease = lease(&query(&["unique", "lease"])?)?;
                if let Some(tenant) = self.tenant.as_ref().filter(|_| self.is_stopping()) {
                    tenant.set_unread(&role_name(role)?, false);
                    return Err(Problem::busy("this program is being stopped"));
                }
                let last_id = parts.headers.get(LAST_EVENT_ID);
                let last_id = last_id.and_then(|id| id.to_str().ok());
                let read = self.readers.read(role_name(role)?, lease, last_id);
                events(read.await?)
            }
            ["v1", "roles", role, "requests"] => self.ask(parts, role, body).await?,
            ["v1", "requests", number, "reply"] => {
                query(&[])?;
                self.reply(self::number(number)?, body).await?
            }
            ["v1", "queues", queue, "jobs"] => {
                let query = query(&["priority", "attempts", "back_off", "deadline", "timeout"])?;
                self.submit(&parts.headers, role_name(queue)?, &query, body)
                    .await?
            }
            ["v1", "queues", queue, "take"] => {
                let query = query(&["wait", "alive", "time_limit", "rate"])?;
                // With a body unread, it would not be noticed that the client goes.
                drop(body::read(body, BODY_BYTES_MAX, &self.room).await?);
                return self.take(&parts.headers, role_name(queue)?, &query).await;
            }
            ["v1", "jobs", job, end] => {
                query(&[])?;
                self.end_job(self::number(job)?, end, body).await?
            }
            ["v1", "electors", "recover"] => {
                query(&[])?;
                self.programs.authorize("electors are recovered")?;
                let seats = self.node.recover_electors().await?;
                object(&json!({ "event": "recovered", "seats": seats }))
            }
            ["v1", "programs", name, action] => {
                query(&[])?;
                object(&self.programs.change(name, action).await?)
            }
            _ => {
                query(&[])?;
                self.look(&path).await?
            }
        };
        Ok((response, None))
    }

    /// What is only looked at.
    async fn look(&self, path: &[&str]) -> Result<Response<Body>, Problem> {
        Ok(match path {
            [] => page(),
            ["healthz"] => text("ok\n"),
            ["readyz"] => self.readiness().await?,
            ["metrics"] => {
                let readers = self.readers.count();
                let waiting = self.requests.count();
                let programs = self.programs.all().await.unwrap_or_default();
                text(figures::text(&self.node, &self.counts, [readers, waiting], &programs).await)
            }
            ["v1", "openapi.json"] => typed("application/json", DESCRIPTION),
            ["v1", "node"] => object(&json!({
                "node": self.node.id().to_hex(), "addr": self.node.addr(),
                "epoch": self.node.epoch().0, "version": env!("CARGO_PKG_VERSION"),
            })),
            ["v1", "members"] => {
                let members = self.node.members().await;
                let members: Vec<Value> = members.iter().map(describe::member).collect();
                object(&json!({ "seen_by": self.node.id().to_hex(), "members": members }))
            }
            ["v1", "roles"] => {
                let members = self.node.members().await;
                let mut roles: Vec<&RoleName> = members.iter().flat_map(|m| &m.roles).collect();
                roles.sort_unstable();
                roles.dedup();
                let roles = roles.into_iter().map(|role| holders(role, &members));
                object(&json!({ "roles": roles.collect::<Vec<_>>() }))
            }
            ["v1", "roles", role] => {
                let members = self.node.members().await;
                object(&holders(&role_name(role)?, &members))
            }
            ["v1", "queues"] => {
                let queues = self.node.queues().await;
                let queues: Vec<Value> = queues.iter().map(describe::queue).collect();
                object(&json!({ "queues": queues }))
            }
            ["v1", "queues", name] => {
                let name = role_name(name)?;
                let queues = self.node.queues().await;
                let queue = queues.iter().find(|queue| queue.name == name.as_str());
                let missing = || {
                    Problem::not_found(format!(
                        "no node works for the queue {name}, and no job waits"
                    ))
                };
                object(&describe::queue(queue.ok_or_else(missing)?))
            }
            ["v1", "payloads", number] => self.fetch_payload(self::number(number)?)?,
            ["v1", "electors"] => {
                let (electors, members) = (self.node.electors().await, self.node.members().await);
                let electors = electors.iter().map(|elector| {
                    let member = members.iter().find(|member| member.id == elector.node);
                    let addr = member.map_or_else(|| "-".to_owned(), |m| m.addr.to_string());
                    describe::elector(elector, &addr)
                });
                object(&json!({ "electors": electors.collect::<Vec<_>>() }))
            }
            ["v1", "owners"] => {
                let owners = self.node.owners().await?;
                let owners: Vec<Value> = owners.iter().map(describe::owner).collect();
                object(&json!({ "owners": owners }))
            }
            ["v1", "programs"] => object(&self.programs.list().await?),
            ["v1", "programs", name] => object(&self.programs.one(name).await?),
            ["v1", "events"] => events(mesh_events(&self.node)),
            _ => return Err(Problem::not_found("there is nothing here")),
        })
    }

    /// Streams a large payload, which can be fetched only once.
    fn fetch_payload(&self, number: u64) -> Result<Response<Body>, Problem> {
        let large = self.payloads.take(number);
        let gone = || {
            let detail = "somebody has fetched this payload, or it was given up after 30 s";
            Problem::new(StatusCode::NOT_FOUND, "gone", detail)
        };
        let large = large.ok_or_else(gone)?;
        let length = large.length();
        let mut response = Response::new(pieces(payloads::read(large)));
        let headers = response.headers_mut();
        let kind = HeaderValue::from_static("application/octet-stream");
        headers.insert(CONTENT_TYPE, kind);
        if let Some(length) = length {
            headers.insert(CONTENT_LENGTH, length.into());
        }
        Ok(response)
    }

    async fn readiness(&self) -> Result<Response<Body>, Problem> {
        let not_ready = |detail| Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", detail);
        let members = self.node.members().await;
        if members.is_empty() {
            return Err(not_ready("the node is closed".to_owned()));
        }
        if self.jobs.is_draining() {
            return Err(not_ready("the node is stopping".to_owned()));
        }
        let is_alone = members
            .iter()
            .all(|member| member.link == LinkState::Myself);
        let elector = self.node.own_elector();
        if let Some(elector) = elector.as_ref().filter(|elector| !elector.is_ready) {
            let why = elector.reason.as_deref().unwrap_or_default();
            return Err(not_ready(format!(
                "this node's elector is not ready: {why}"
            )));
        }
        // The first elector of an ordered start is alone until it is ready.
        let is_first = elector.is_some_and(|elector| elector.state == ElectorState::Waits);
        if is_alone && self.expects_others && !is_first {
            let why = self.node.why_alone();
            let why = why.map_or_else(|| "no answer yet".to_owned(), |why| why.to_string());
            return Err(not_ready(format!(
                "this node has not found the mesh: {why}"
            )));
        }
        Ok(text("ready\n"))
    }

    async fn send(
        &self,
        role: RoleName,
        query: &Query,
        mut body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let (channel, _caller) = (self.node.channel(role.as_str()), self.admit_caller()?);
        let timeout = query.duration("timeout")?.unwrap_or(TIMEOUT);
        let to = query.text("to").filter(|to| *to != "all");
        if let Some(to) = to {
            let node = (to != "one").then(|| node_id(to)).transpose()?;
            let (payload, _room) = body::read(body, BODY_BYTES_MAX, &self.new_work).await?;
            let sending = match node {
                Some(node) => channel.unicast(node, payload),
                None => channel.anycast(payload),
            };
            let sending = sending.timeout(timeout);
            let id = sending.id();
            let taken = sending.await?;
            return Ok(object(
                &json!({ "id": id.to_string(), "node": taken.node.to_hex() }),
            ));
        }
        let length = body.size_hint().exact();
        // What is short goes in one piece, and the rest as it comes.
        let mut start = Vec::new();
        let mut is_whole = true;
        while let Some(piece) = body::next_piece(&mut body).await {
            start.extend_from_slice(&piece.map_err(|error| body::broken(&error))?);
            if start.len() > WHOLE_BYTES_MAX {
                is_whole = false;
                break;
            }
        }
        let receipt = match is_whole {
            true => channel.multicast(start).timeout(timeout).await?,
            false => {
                let pieces = body::go_on(start.into(), body);
                let mut sending = channel.multicast_stream(pieces).timeout(timeout);
                if let Some(length) = length {
                    sending = sending.length(length);
                }
                sending.await?
            }
        };
        // Behind a slow holder, its number is not known yet.
        let id = tokio::time::timeout(NAMED_WITHIN, receipt.id()).await;
        let id = id.ok().flatten().map(|id| id.to_string());
        Ok(object(&json!({ "id": id, "holders": receipt.holders() })))
    }

    async fn ask(
        &self,
        parts: &Parts,
        role: &str,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let query = Query::parse(parts.uri.query(), &["to", "timeout"])?;
        let channel = self.node.channel(role);
        if channel.role().is_none_or(RoleName::is_pattern) {
            role_name(role)?;
        }
        let timeout = query.duration("timeout")?.unwrap_or(TIMEOUT);
        let to = query.text("to").filter(|to| *to != "one");
        let to = to.map(node_id).transpose()?;
        let (payload, _room) = body::read(body, BODY_BYTES_MAX, &self.new_work).await?;
        let _caller = self.admit_caller()?;
        let mut request = channel.request(payload).timeout(timeout);
        if let Some(node) = to {
            request = request.to(node);
        }
        let reply = request.await?;
        Ok(payload_of(
            &parts.headers,
            reply.payload,
            reply.node,
            json!({}),
        ))
    }

    async fn reply(&self, number: u64, body: Incoming) -> Result<Response<Body>, Problem> {
        let (payload, _room) = body::read(body, BODY_BYTES_MAX, &self.room).await?;
        let answered = self.requests.answer(number, payload).await;
        let gone = || {
            let detail = "nobody waits for an answer to this request any more, or it has one";
            Problem::new(StatusCode::NOT_FOUND, "gone", detail)
        };
        answered.ok_or_else(gone)??;
        Ok(nothing())
    }
}

const DESCRIPTION: &str = include_str!("openapi.json");

/// What a resource takes; nothing, if there is none.
fn methods(path: &[&str]) -> Option<&'static str> {
    Some(match path {
        [] | ["healthz" | "readyz" | "metrics"] => "GET, HEAD",
        [
            "v1",
            "openapi.json" | "node" | "members" | "roles" | "queues" | "electors" | "events"
            | "owners" | "programs",
        ]
        | ["v1", "roles" | "queues" | "programs", _] => "GET, HEAD",
        ["v1", "payloads", _] => "GET",
        ["v1", "roles", _, "messages"] => "GET, POST",
        ["v1", "roles", _, "requests"]
        | ["v1", "requests", _, "reply"]
        | ["v1", "electors", "recover"]
        | ["v1", "queues", _, "jobs" | "take"]
        | ["v1", "programs", _, "start" | "stop" | "restart" | "revert"]
        | [
            "v1",
            "jobs",
            _,
            "done" | "failed" | "reject" | "back" | "alive",
        ] => "POST",
        _ => return None,
    })
}

/// The lease with which a reader wants to own a role; `None` if it only holds the role.
fn lease(query: &Query) -> Result<Option<Duration>, Problem> {
    match (query.flag("unique")?, query.duration("lease")?) {
        (true, lease) => Ok(Some(lease.unwrap_or(LEASE))),
        (false, None) => Ok(None),
        (false, Some(_)) => Err(Problem::malformed(
            "only a unique role has a lease: add unique=true",
        )),
    }
}

fn role_name(text: &str) -> Result<RoleName, Problem> {
    RoleName::new(text).map_err(|error| Problem::malformed(error.to_string()))
}

fn node_id(text: &str) -> Result<NodeId, Problem> {
    text.parse()
        .map_err(|error| Problem::malformed(format!("to={text}: {error}")))
}

fn number(text: &str) -> Result<u64, Problem> {
    let unknown = |_| Problem::not_found(format!("{text:?} is no number that this node gave out"));
    text.parse().map_err(unknown)
}

fn holders(role: &RoleName, members: &[MemberInfo]) -> Value {
    let holders = members.iter().filter(|member| member.roles.contains(role));
    let holders: Vec<String> = holders.map(|member| member.id.to_hex()).collect();
    json!({ "role": role.as_str(), "holders": holders })
}

/// What happens in the mesh, as a stream of events.
fn mesh_events(node: &Node) -> impl Stream<Item = Bytes> + Send + 'static {
    let hello = json!({ "event": "watching", "node": node.id().to_hex() });
    let events = stream::unfold(node.watch(), |mut events| async {
        let alive_at = Instant::now() + ALIVE_EVERY;
        loop {
            let next = tokio::time::timeout_at(alive_at, events.next()).await;
            let Ok(next) = next else {
                return Some((ALIVE, events));
            };
            if let Some((name, mut data)) = mesh_event(next?) {
                data["event"] = name.into();
                data["unix_ms"] = unix_ms().into();
                return Some((event(name, &data), events));
            }
        }
    });
    stream::iter([event("watching", &hello)]).chain(events)
}

fn mesh_event(event: MeshEvent) -> Option<(&'static str, Value)> {
    let about = |node: NodeId| json!({ "node": node.to_hex() });
    Some(match event {
        MeshEvent::Joined(member) => ("joined", describe::identity(&member)),
        MeshEvent::Restarted(member) => ("restarted", describe::identity(&member)),
        MeshEvent::Updated(member) => ("roles", describe::identity(&member)),
        MeshEvent::Suspected(node) => ("suspect", about(node)),
        MeshEvent::AliveAgain(node) => ("alive", about(node)),
        MeshEvent::Left(node) => ("left", about(node)),
        MeshEvent::Down(node) => ("down", about(node)),
        MeshEvent::LinkUp(node) => ("link-up", about(node)),
        MeshEvent::LinkDown(node) => ("link-down", about(node)),
        MeshEvent::Renewed(epoch) => ("renewed", json!({ "epoch": epoch.0 })),
        MeshEvent::Lagged(events) => ("lagged", json!({ "events": events })),
        MeshEvent::Closed(reason) => ("closed", json!({ "reason": reason.to_string() })),
        _ => return None,
    })
}

pub(crate) fn accepts(headers: &HeaderMap, kind: &str) -> bool {
    let accepted = headers.get_all(ACCEPT).iter();
    let mut accepted = accepted.filter_map(|value| value.to_str().ok());
    let is_kind = |part: &[u8]| part.eq_ignore_ascii_case(kind.as_bytes());
    accepted.any(|value| value.as_bytes().windows(kind.len()).any(is_kind))
}

/// A payload from a node, as its bytes or in an object.
pub(crate) fn payload_of(
    headers: &HeaderMap,
    payload: Bytes,
    node: NodeId,
    mut details: Value,
) -> Response<Body> {
    let node = node.to_hex();
    let mut response = match accepts(headers, "application/json") {
        true => {
            details["node"] = node.as_str().into();
            describe::add_payload(&mut details, &payload);
            object(&details)
        }
        false => typed("application/octet-stream", payload),
    };
    let node = HeaderValue::try_from(node).expect("it has hexadecimal digits");
    response.headers_mut().insert(NODE, node);
    response
}

fn events(stream: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let mut response = Response::new(pieces(stream.map(Ok)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

pub(crate) fn object(object: &Value) -> Response<Body> {
    typed("application/json", format!("{object}\n"))
}

fn text(text: impl Into<Bytes>) -> Response<Body> {
    typed("text/plain; charset=utf-8", text)
}

pub(crate) fn typed(kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(body));
    let kind = HeaderValue::from_static(kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

pub(crate) fn nothing() -> Response<Body> {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
