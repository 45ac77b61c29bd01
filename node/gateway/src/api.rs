//! Routes requests, and serves the read-only resources.

pub(crate) mod clients;
mod kept;
mod page;
mod queues;
mod roles;
mod sending;
mod submitting;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use rolecast::{
    CredentialId, ElectorState, Headers, LinkState, MeshEvent, Node, NodeId, Revocation, RoleName,
};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use self::clients::Clients;
use self::kept::KeeperCache;
use self::page::page;
use self::roles::Registrations;
use crate::daemon::programs::Programs;
use crate::daemon::tenant::Tenant;
use crate::describe::{self, unix_ms};
use crate::http::body::{self, BODY_BYTES_MAX, Body, full, pieces};
use crate::http::budget::MemoryBudget;
use crate::http::headers;
use crate::http::problem::Problem;
use crate::http::public_url::PublicUrl;
use crate::http::query::{Query, WHERE, decode};
use crate::jobs::tickets::Tickets;
use crate::jobs::{Handoff, Jobs};
use crate::metrics::{self, Counters, Gauges, Losses};
use crate::streams::arrivals::Arrivals;
use crate::streams::backlog::{KEEP_ALIVE, KEEP_ALIVE_INTERVAL, Reading, event, fair_share};
use crate::streams::claims::{ClaimOptions, Claims};
use crate::streams::hub::{Events, Hub};
use crate::streams::readers::{Readers, unknown_reader};

/// The longest that a request waits for a job or a ticket.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);
/// The limit on the backlogs of all roles together.
const BACKLOG_BYTES_MAX: usize = 512 << 20;

pub(crate) const EVENT_STREAM: &str = "text/event-stream; charset=utf-8";
const NODE: HeaderName = HeaderName::from_static("rolecast-node");
const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// A response, and the handoff of the job that it carries, if any.
pub(crate) type Handled = (Response<Body>, Option<Handoff>);

/// The state that all connections share.
pub(crate) struct Api {
    pub(crate) node: Node,
    /// Whether the node has seeds, and so is not ready while it is alone.
    expects_others: bool,
    pub(crate) public_url: Option<PublicUrl>,
    readers: Arc<Readers>,
    claims: Arc<Claims>,
    arrivals: Arc<Arrivals>,
    pub(crate) budget: MemoryBudget,
    /// The budget for outgoing jobs, requests and messages.
    pub(crate) new_work_budget: MemoryBudget,
    /// Bounds the requests that wait for the mesh.
    callers: Arc<Semaphore>,
    /// The instance to which these resources belong, unless they are the node's own.
    tenant: Option<Tenant>,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) tickets: Arc<Tickets>,
    /// The node at which the jobs of `tickets` wait.
    pub(crate) ticket_node: Node,
    pub(crate) kept: KeeperCache,
    pub(crate) clients: Clients,
    pub(crate) programs: Programs,
    pub(crate) counters: Counters,
}

impl Api {
    pub(crate) fn new(
        node: Node,
        expects_others: bool,
        public_url: Option<PublicUrl>,
        programs: Programs,
        callers: usize,
    ) -> Self {
        let callers = Arc::new(Semaphore::new(callers));
        Api {
            expects_others,
            programs,
            ..Api::with_limits(
                node,
                MemoryBudget::new(),
                Arc::default(),
                callers,
                public_url,
                None,
            )
        }
    }

    /// The resources of an instance with its own node.
    ///
    /// Instances without a restriction share the daemon's tickets: any of them can follow one, and a deploy cancels none.
    pub(crate) fn for_tenant(&self, node: Node, tenant: Tenant) -> Self {
        let callers = Arc::clone(&self.callers);
        let is_restricted = tenant.is_restricted;
        let losses = Arc::clone(&self.arrivals.losses);
        let mut api = Api::with_limits(
            node,
            self.budget.clone(),
            losses,
            callers,
            None,
            Some(tenant),
        );
        if !is_restricted {
            api.tickets = Arc::clone(&self.tickets);
            api.ticket_node = self.node.clone();
        }
        api
    }

    fn with_limits(
        node: Node,
        budget: MemoryBudget,
        losses: Arc<Losses>,
        callers: Arc<Semaphore>,
        public_url: Option<PublicUrl>,
        tenant: Option<Tenant>,
    ) -> Self {
        let base_path = public_url.as_ref().map_or("", PublicUrl::path).to_owned();
        let arrivals = Arc::new(Arrivals::new(
            budget.clone(),
            losses,
            tenant.clone(),
            base_path,
        ));
        Api {
            readers: Arc::new(Readers::new(node.clone(), Arc::clone(&arrivals))),
            claims: Arc::new(Claims::new(node.clone(), Arc::clone(&arrivals))),
            jobs: Arc::new(Jobs::new(node.clone(), budget.clone())),
            tickets: Arc::default(),
            ticket_node: node.clone(),
            new_work_budget: budget.for_new_work(),
            arrivals,
            callers,
            public_url,
            tenant,
            budget,
            node,
            expects_others: false,
            kept: KeeperCache::default(),
            clients: Clients::default(),
            programs: Programs::default(),
            counters: Counters::default(),
        }
    }

    /// Takes no new work, because the node is about to leave; returns how many jobs its workers have.
    pub(crate) fn begin_drain(&self) -> usize {
        self.readers.begin_drain();
        self.jobs.begin_drain()
    }

    /// Whether the node is about to leave, and accepts no more jobs.
    pub(crate) fn is_draining(&self) -> bool {
        self.jobs.is_draining() || self.tickets.is_closed()
    }

    /// Whether these resources belong to a program with a `may` list.
    pub(crate) fn is_restricted(&self) -> bool {
        self.tenant
            .as_ref()
            .is_some_and(|tenant| tenant.is_restricted)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.tenant
            .as_ref()
            .is_some_and(|tenant| *tenant.is_stopping.borrow())
    }

    /// Resolves when the instance begins to stop. Cancel safe.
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

    /// Fails the jobs and refuses the requests of an instance that has exited.
    pub(crate) fn abandon(&self) {
        self.jobs.abandon();
        self.arrivals.requests.refuse_all();
        self.readers.begin_drain();
    }

    /// Counts a request that waits for the mesh, until the result is dropped.
    pub(crate) fn admit_caller(&self) -> Result<SemaphorePermit<'_>, Problem> {
        let detail = "too many jobs and requests wait at this node: try again later";
        self.callers
            .try_acquire()
            .map_err(|_| Problem::busy(detail))
    }

    /// Keeps the backlogs and the outcomes of tickets within their limits.
    pub(crate) fn prune(&self) {
        let hubs = self.hubs();
        let share = || {
            let sizes = hubs.iter().map(|hub| hub.backlog().bytes()).collect();
            fair_share(sizes, BACKLOG_BYTES_MAX)
        };
        // Roles whose readers keep up leave room for those whose readers lag.
        let sent_share = share() / 2;
        for hub in &hubs {
            hub.backlog().expire_disconnected(Instant::now());
            hub.backlog().trim_sent(sent_share);
        }
        let share = share();
        for hub in &hubs {
            hub.backlog().trim(share);
            self.arrivals.settle(hub);
        }
        self.tickets.prune();
    }

    fn hubs(&self) -> Vec<Arc<Hub>> {
        [self.readers.all(), self.claims.all()].concat()
    }

    /// Requests to roles are the most frequent, so they skip the general path: its future is large, and it allocates for the address.
    pub(crate) async fn handle(&self, parts: &Parts, body: Incoming) -> Result<Handled, Problem> {
        let role = parts.uri.path().strip_prefix("/v1/roles/");
        let role = role.and_then(|rest| rest.strip_suffix("/requests"));
        match role
            .filter(|role| parts.method == Method::POST && !role.is_empty() && !role.contains('/'))
        {
            Some(role) => match self.request(parts, &decode(role)?, body).await {
                Ok(response) => Ok((response, None)),
                Err(problem) => Err(Box::pin(self.explain(problem, &decode(role)?)).await),
            },
            None => Box::pin(self.handle_general(parts, body)).await,
        }
    }

    async fn handle_general(&self, parts: &Parts, body: Incoming) -> Result<Handled, Problem> {
        let segments = parts.uri.path().split('/').filter(|part| !part.is_empty());
        let segments: Vec<Cow<'_, str>> = segments.map(decode).collect::<Result<_, _>>()?;
        let path: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
        let Some(allowed) = methods(&path) else {
            let detail = format!("there is nothing at {}", parts.uri.path());
            return Err(Problem::not_found(detail));
        };
        let method = &parts.method;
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
                self.post_message(parts, role, body).await?
            }
            ["v1", "roles", role, "messages"] if method == Method::DELETE => {
                let query = query(&["after", "release"])?;
                let missing =
                    || Problem::malformed("name the last event that was handled: after=ID");
                self.readers
                    .hand_back(
                        &sending::role_name_or_pattern(role)?,
                        query.text("after").ok_or_else(missing)?,
                        query.flag("release")?,
                    )
                    .await?;
                no_content()
            }
            ["v1", "roles", role, "messages"] => {
                let query = query(&["unique", "lease", "renew", "release", "slow", WHERE])?;
                let role = sending::role_name_or_pattern(role)?;
                events(self.read(parts, role, &query).await?)
            }
            ["v1", "roles", role, "ack"] => {
                self.confirm(role, &query(&["upto"])?)?;
                no_content()
            }
            ["v1", "claims", claim, "renew"] => {
                query(&[])?;
                object(&self.claims.renew(number(claim)?)?)
            }
            ["v1", "claims", claim] => {
                query(&[])?;
                self.claims.release(number(claim)?)?;
                no_content()
            }
            ["v1", "tickets", ticket] => self.ticket(parts, ticket).await?,
            ["v1", "kept", ref rest @ ..] => Box::pin(self.kept_resource(parts, rest)).await?,
            ["v1", "payloads", payload] => {
                query(&[])?;
                let payloads = &self.arrivals.payloads;
                payloads
                    .fetch(number(payload)?, parts.version, &self.budget)
                    .await?
            }
            ["v1", "roles", role, "requests"] => self.request(parts, role, body).await?,
            ["v1", "requests", number, "reply"] => {
                query(&[])?;
                self.reply(self::number(number)?, &parts.headers, body)
                    .await?
            }
            ["v1", "queues", queue, "jobs"] if !is_post => {
                query(&[])?;
                self.list_jobs(&role_name(queue)?).await?
            }
            ["v1", "queues", queue, "jobs"] => {
                let query = query(&submitting::PARAMETERS)?;
                self.submit(&parts.headers, role_name(queue)?, &query, body)
                    .await?
            }
            ["v1", "queues", queue, "take"] => {
                let query = query(&queues::PARAMETERS)?;
                // With a body unread, it would not be noticed that the client goes.
                drop(body::read(body, BODY_BYTES_MAX, &self.budget).await?);
                return self.take(&parts.headers, role_name(queue)?, &query).await;
            }
            ["v1", "jobs", job, "alive"] => {
                self.heartbeat(number(job)?, &query(&["wait"])?).await?
            }
            ["v1", "jobs", job, "parts", part] => {
                self.read_part(number(job)?, number(part)?, &query(&["wait"])?)
                    .await?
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
            ["v1", "revocations", id] => {
                query(&[])?;
                self.revoke(id).await?
            }
            ["v1", "programs", name, action] => {
                query(&[])?;
                object(&self.programs.change(name, action).await?)
            }
            _ => {
                query(&[])?;
                self.inspect(&path).await?
            }
        };
        Ok((response, None))
    }

    async fn post_message(
        &self,
        parts: &Parts,
        role: &str,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let name = sending::role_name_or_pattern(role)?;
        let headers = headers::from_fields(&parts.headers)?;
        let query = Query::parse(parts.uri.query(), &sending::PARAMETERS)?;
        if let Some(keep) = kept::message_options(&query, &parts.headers)? {
            return Box::pin(self.keep_message(&name, keep, &query, &headers, body)).await;
        }
        match self.send(name, &query, &headers, body).await {
            Err(problem) => Err(self.explain(problem, role).await),
            sent => sent,
        }
    }

    /// Follows or cancels a ticket: `17` is one of this node, and `resize@17` that of a kept job.
    async fn ticket(&self, parts: &Parts, id: &str) -> Result<Response<Body>, Problem> {
        let is_delete = parts.method == Method::DELETE;
        let query = Query::parse(parts.uri.query(), if is_delete { &[] } else { &["wait"] })?;
        match (id.contains('@'), is_delete) {
            (true, true) => Box::pin(self.cancel_kept_ticket(id)).await,
            (true, false) => Box::pin(self.follow_kept_ticket(&parts.headers, id, &query)).await,
            (false, true) => self.tickets.delete(number(id)?).map(|()| no_content()),
            (false, false) => {
                self.follow_ticket(&parts.headers, number(id)?, &query)
                    .await
            }
        }
    }

    /// Holds or claims a role for a reader, or subscribes to a pattern. `HEAD` does none of that.
    async fn read(&self, parts: &Parts, role: RoleName, query: &Query) -> Result<Events, Problem> {
        let options = ClaimOptions::parse(query)?;
        let filter = &headers::filter(query)?;
        let releases = query.flag("release")?;
        let confirms = query.parsed("slow", waits_if_slow)? == Some(true);
        if releases && options.is_some() {
            let detail =
                "release=true is for ordinary roles: end a claim with DELETE /v1/claims/{claim}";
            return Err(Problem::malformed(detail));
        }
        if role.is_pattern() && options.is_some() {
            let detail = format!(
                "the pattern {role} cannot have an owner: leave out unique=true, or name one role"
            );
            return Err(Problem::malformed(detail));
        }
        if parts.method == Method::HEAD {
            return Ok(stream::empty().boxed());
        }
        if self.is_stopping() {
            self.arrivals.set_unread(&role, false);
            return Err(Problem::busy("this program is being stopped"));
        }
        let last_id = parts.headers.get(LAST_EVENT_ID);
        let last_id = last_id.and_then(|id| id.to_str().ok());
        let reading = Reading {
            filter,
            last_id,
            releases,
            confirms,
        };
        match options {
            Some(options) => self.claims.read(role, options, reading).await,
            None => self.readers.read(role, reading).await,
        }
    }

    /// Records that a reader has handled its events up to an id.
    fn confirm(&self, role: &str, query: &Query) -> Result<(), Problem> {
        let role = sending::role_name_or_pattern(role)?;
        let missing = || Problem::malformed("name the last event that was handled: upto=ID");
        let id = query.text("upto").ok_or_else(missing)?;
        let hub = (self.claims.hub(&role, id)).or_else(|| self.readers.hub(&role));
        let is_known = hub.is_some_and(|hub| hub.backlog().confirm(id));
        is_known.then_some(()).ok_or_else(unknown_reader)
    }

    /// Serves the read-only resources.
    async fn inspect(&self, path: &[&str]) -> Result<Response<Body>, Problem> {
        Ok(match path {
            [] => page(),
            ["healthz"] => text("ok\n"),
            ["readyz"] => self.readiness().await?,
            ["metrics"] => {
                self.hubs().iter().for_each(|hub| self.arrivals.settle(hub));
                let gauges = Gauges {
                    connections: self.clients.count(),
                    readers: self.hubs().iter().map(|hub| hub.readers()).sum(),
                    requests: self.arrivals.requests.count(),
                    tickets: self.tickets.unfinished(),
                    losses: &self.arrivals.losses,
                };
                let programs = self.programs.all().await.unwrap_or_default();
                text(metrics::text(&self.node, &self.counters, gauges, &programs).await)
            }
            ["v1", "openapi.json"] => self.description(),
            ["v1", "clients"] => object(&json!({ "clients": self.clients.describe() })),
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
                object(&json!({ "roles": Registrations::of(&members).describe_all() }))
            }
            ["v1", "roles", role] => {
                let members = self.node.members().await;
                let role = sending::role_name_or_pattern(role)?;
                object(&Registrations::of(&members).describe(&role))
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
                    Problem::not_found(format!("the queue {name} has no worker and no waiting job"))
                };
                object(&describe::queue(queue.ok_or_else(missing)?))
            }
            ["v1", "electors"] => {
                let electors = self.node.electors().await;
                let members = self.node.members().await;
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
            ["v1", "revocations"] => {
                let revoked = self.node.revocations().await?;
                object(
                    &json!({ "revocations": Vec::from_iter(revoked.iter().map(describe::revocation)) }),
                )
            }
            ["v1", "programs"] => object(&self.programs.list().await?),
            ["v1", "programs", name] => object(&self.programs.one(name).await?),
            ["v1", "events"] => events(mesh_events(&self.node)),
            _ => return Err(Problem::not_found("there is nothing here")),
        })
    }

    async fn revoke(&self, id: &str) -> Result<Response<Body>, Problem> {
        self.programs.authorize("credentials are revoked")?;
        let id = id
            .parse::<CredentialId>()
            .map_err(|error| Problem::malformed(error.to_string()))?;
        let revocation = Revocation::new(id, "");
        let unconfirmed = self.node.revoke(revocation.clone()).await?.unconfirmed;
        let mut answer = describe::revocation(&revocation);
        answer["unconfirmed"] = unconfirmed.iter().map(|node| node.to_hex()).collect();
        Ok(object(&answer))
    }

    /// The OpenAPI document, with the public URL as its server if there is one.
    fn description(&self) -> Response<Body> {
        let Some(url) = &self.public_url else {
            return with_type("application/json", DESCRIPTION);
        };
        let mut description: Value = serde_json::from_str(DESCRIPTION).expect("it is JSON");
        description["servers"] = json!([{ "url": url.to_string() }]);
        object(&description)
    }

    async fn readiness(&self) -> Result<Response<Body>, Problem> {
        let not_ready = |detail| Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", detail);
        let members = self.node.members().await;
        if members.is_empty() {
            return Err(not_ready("the node is closed".to_owned()));
        }
        if self.is_draining() {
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
        if let Some(keeper) = self.node.own_keeper().filter(|keeper| !keeper.is_ready) {
            let why = keeper
                .trouble
                .as_deref()
                .unwrap_or("it is fetching messages");
            return Err(not_ready(format!("this node's keeper is not ready: {why}")));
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

    async fn reply(
        &self,
        number: u64,
        fields: &HeaderMap,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let headers = headers::from_fields(fields)?;
        let (payload, _permit) = body::read(body, BODY_BYTES_MAX, &self.budget).await?;
        let answered = self.arrivals.requests.reply(number, payload, headers).await;
        let gone = || {
            let detail = "this request has been answered, or its sender has stopped waiting";
            Problem::new(StatusCode::NOT_FOUND, "gone", detail)
        };
        answered.ok_or_else(gone)??;
        Ok(no_content())
    }
}

const DESCRIPTION: &str = include_str!("api/openapi.json");

/// The methods that a resource allows; `None` if there is no such resource.
fn methods(path: &[&str]) -> Option<&'static str> {
    Some(match path {
        [] | ["healthz" | "readyz" | "metrics"] => "GET, HEAD",
        [
            "v1",
            "openapi.json" | "node" | "members" | "roles" | "queues" | "electors" | "events"
            | "owners" | "programs" | "clients" | "revocations",
        ]
        | ["v1", "roles" | "queues" | "programs", _] => "GET, HEAD",
        ["v1", "kept", rest @ ..] => return kept::methods(rest),
        ["v1", "payloads", _] | ["v1", "jobs", _, "parts", _] => "GET",
        ["v1", "queues", _, "jobs"] => "GET, HEAD, POST",
        ["v1", "roles", _, "messages"] => "GET, HEAD, POST, DELETE",
        ["v1", "tickets", _] => "GET, HEAD, DELETE",
        ["v1", "claims", _] => "DELETE",
        ["v1", "roles", _, "requests" | "ack"]
        | ["v1", "requests", _, "reply"]
        | ["v1", "claims", _, "renew"]
        | ["v1", "electors", "recover"]
        | ["v1", "revocations", _]
        | ["v1", "queues", _, "take"]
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

pub(crate) fn role_name(text: &str) -> Result<RoleName, Problem> {
    RoleName::new(text).map_err(|error| Problem::malformed(error.to_string()))
}

fn waits_if_slow(text: &str) -> Result<bool, String> {
    match text {
        "wait" => Ok(true),
        "skip" => Ok(false),
        _ => Err("it is wait or skip".to_owned()),
    }
}

fn number(text: &str) -> Result<u64, Problem> {
    let unknown =
        |_| Problem::not_found(format!("{text:?} is not an id that this node has issued"));
    text.parse().map_err(unknown)
}

/// The membership events, as an event stream.
fn mesh_events(node: &Node) -> impl Stream<Item = Bytes> + Send + 'static {
    let hello = json!({ "event": "watching", "node": node.id().to_hex() });
    let events = stream::unfold(node.watch(), |mut events| async {
        let keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
        loop {
            let next = tokio::time::timeout_at(keep_alive_at, events.next()).await;
            let Ok(next) = next else {
                return Some((KEEP_ALIVE, events));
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

/// Responds with a payload from a node: raw, or in a JSON object if the client accepts that. The result of a job has no `headers`.
pub(crate) fn payload_response(
    fields: &HeaderMap,
    payload: Bytes,
    headers: Option<&Headers>,
    node: NodeId,
    mut details: Value,
) -> Response<Body> {
    let node = node.to_hex();
    let mut response = if accepts(fields, "application/json") {
        details["node"] = node.as_str().into();
        if let Some(headers) = headers {
            details["headers"] = describe::headers(headers);
        }
        describe::add_payload(&mut details, &payload);
        object(&details)
    } else {
        raw(payload, headers.unwrap_or(&Headers::new()))
    };
    let node = HeaderValue::try_from(node).expect("it has hexadecimal digits");
    response.headers_mut().insert(NODE, node);
    response
}

/// Responds with a bare payload, and its headers as fields.
pub(crate) fn raw(payload: Bytes, headers: &Headers) -> Response<Body> {
    let mut response = with_type("application/octet-stream", payload);
    headers::to_fields(headers, response.headers_mut());
    response
}

fn events(stream: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let mut response = Response::new(pieces(stream.map(Ok)));
    let headers = response.headers_mut();
    let kind = HeaderValue::from_static(EVENT_STREAM);
    headers.insert(CONTENT_TYPE, kind);
    // Otherwise nginx holds events back until its buffer is full.
    headers.insert(ACCEL_BUFFERING, HeaderValue::from_static("no"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

pub(crate) fn object(object: &Value) -> Response<Body> {
    with_type("application/json", format!("{object}\n"))
}

fn text(text: impl Into<Bytes>) -> Response<Body> {
    with_type("text/plain; charset=utf-8", text)
}

fn with_type(kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(body));
    let kind = HeaderValue::from_static(kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

pub(crate) fn no_content() -> Response<Body> {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
