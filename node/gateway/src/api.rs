//! The resources of the API, and the state that they share. Begin with the table in `routes.rs`.

pub(crate) mod access;
mod batches;
pub(crate) mod clients;
mod kept;
mod moving;
mod openapi;
mod page;
mod queues;
mod reading;
mod roles;
pub(crate) mod route;
pub(crate) mod routes;
mod sending;
pub(crate) mod standing;
mod status;
mod submitting;
mod visitors;
mod working;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{Stream, StreamExt as _};
use hyper::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use rolecast::internal::{NodeExt as _, Share, watch};
use rolecast::{Headers, Node, NodeId, Right, RoleName};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use self::access::Client;
use self::clients::Clients;
use self::kept::KeeperCache;
use self::route::{Need, Route};
use self::routes::Resolved;
use self::standing::Standing;
use self::visitors::Visitors;
use crate::daemon::programs::Programs;
use crate::daemon::tenant::Tenant;
use crate::describe;
use crate::findings::Examiner;
use crate::frames::exchange::Exchange;
use crate::frames::mover::{Movers, Stake};
use crate::http::body::{Body, Incoming, full, pieces};
use crate::http::budget::MemoryBudget;
use crate::http::headers;
use crate::http::problem::Problem;
use crate::http::public_url::PublicUrl;
use crate::http::query::Query;
use crate::http::rounds::Rounds;
use crate::http::turns::Turns;
use crate::jobs::feeds::Feeds;
use crate::jobs::{Handoff, Jobs};
use crate::metrics::rates::Rates;
use crate::metrics::{Counters, Losses};
use crate::streams::arrivals::Arrivals;
use crate::streams::backlog::{Trimmed, fair_share};
use crate::streams::claims::Claims;
use crate::streams::hub::Hub;
use crate::streams::readers::Readers;

/// The longest that a request waits for a job or a ticket.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);

pub(crate) const EVENT_STREAM: &str = "text/event-stream; charset=utf-8";
const NODE: HeaderName = HeaderName::from_static("rolecast-node");
const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// What a handler returns.
pub(crate) type ApiResult = Result<Response<Body>, Problem>;

/// A request that was authorized, as its handler gets it.
pub(crate) struct Call<'a> {
    pub(crate) route: &'static Route,
    parts: &'a Parts,
    client: &'a Client,
    /// The values of the parameters in the path.
    pub(crate) names: Vec<Cow<'a, str>>,
    pub(crate) query: Query,
    body: Incoming,
    /// The jobs that the response carries.
    handoffs: &'a mut Vec<Handoff>,
    /// `None` for a request over HTTP.
    exchange: Option<&'a Arc<Exchange>>,
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        Resolved { route, names }: Resolved<'a>,
        parts: &'a Parts,
        client: &'a Client,
        body: Incoming,
        handoffs: &'a mut Vec<Handoff>,
    ) -> Result<Self, Problem> {
        // A link to a page may have any query.
        let query = parts.uri.query().filter(|_| !route.is_for_people);
        Ok(Call {
            query: Query::parse(query, &route.query_names)?,
            route,
            parts,
            client,
            names,
            body,
            handoffs,
            exchange: None,
        })
    }

    /// Makes it a call of the client protocol, behind the earlier ones of its connection.
    pub(crate) fn in_frames(mut self, exchange: &'a Arc<Exchange>, turns: &Turns) -> Self {
        if self.route.keeps_order {
            self.body.turn = turns.enter(&self.names[0]);
        }
        self.exchange = Some(exchange);
        self
    }

    /// What its client would lose if the node left before the call has ended.
    pub(crate) fn stake(&self) -> Option<Stake> {
        match self.route.stake {
            // A job with `wait` is kept, so it needs this node only until it is stored.
            Some(Stake::Work) if self.query.text("wait").is_some() => Some(Stake::Send),
            stake => stake,
        }
    }

    /// The name of its program, if it has stated one.
    fn program(&self) -> Result<Option<&str>, Problem> {
        let of_connection = self.exchange.and_then(|own| own.program.as_deref());
        Ok(self.query.name("program")?.or(of_connection))
    }

    /// The first name in the path, as a role or a queue.
    fn role(&self) -> Result<RoleName, Problem> {
        RoleName::new(&self.names[0]).map_err(|error| Problem::malformed(error.to_string()))
    }

    /// The role in the path, or a pattern such as `orders:*`.
    fn role_or_pattern(&self) -> Result<RoleName, Problem> {
        RoleName::address(&self.names[0]).map_err(|error| Problem::malformed(error.to_string()))
    }

    /// To whom something is sent: a role, or if the query says `pattern`, a pattern or every node.
    fn destination(&self) -> Result<RoleName, Problem> {
        let role = self.role_or_pattern()?;
        let is_exact = self.query.flag("exact")?;
        let allows_many = self.query.flag("pattern")?;
        if is_exact && allows_many {
            Err(Problem::malformed(
                "`exact` and `pattern` exclude each other",
            ))
        } else if role.as_str().ends_with('*') && !allows_many {
            Err(Problem::malformed(format!(
                "a send goes to one role, and {role} stands for many: to reach them all, add pattern=true"
            )))
        } else {
            Ok(role)
        }
    }

    /// One of the names in the path, as an id.
    fn number(&self, index: usize) -> Result<u64, Problem> {
        let text = &self.names[index];
        let unknown =
            |_| Problem::not_found(format!("{text:?} is not an id that this node has issued"));
        text.parse().map_err(unknown)
    }

    /// The parameter `wait`.
    fn wait(&self) -> Result<Duration, Problem> {
        let wait = self.query.duration("wait")?;
        Ok(wait.unwrap_or_default().min(WAIT_MAX))
    }
}

/// How many connections of a listener may be used for what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    pub(crate) all: usize,
    /// For callers and visitors together.
    pub(crate) lasting: usize,
    /// For requests that wait for the mesh.
    pub(crate) callers: usize,
    pub(crate) visitors: usize,
}

/// The state that all connections share.
pub(crate) struct Api {
    pub(crate) node: Node,
    /// Whether the node has seeds, and so is not ready while it is alone.
    expects_others: bool,
    pub(crate) standing: watch::Sender<Standing>,
    pub(crate) public_url: Option<PublicUrl>,
    readers: Arc<Readers>,
    claims: Arc<Claims>,
    arrivals: Arc<Arrivals>,
    /// The budget for replies and results.
    pub(crate) budget: MemoryBudget,
    /// The budget for outgoing jobs, requests and messages.
    pub(crate) new_work_budget: MemoryBudget,
    /// Bounds the requests that wait for the mesh.
    callers: Arc<Semaphore>,
    /// Bounds those and the streams of visitors together, so that workers and readers find a connection.
    lasting: Arc<Semaphore>,
    visitors: Arc<Visitors>,
    /// The instance to which these resources belong, unless they are the node's own.
    tenant: Option<Tenant>,
    /// The resources that the instance had until its node left, with what its readers have yet to confirm or fetch.
    former: Option<Arc<Api>>,
    pub(crate) jobs: Arc<Jobs>,
    feeds: Feeds,
    /// The gateway's own node, which signs the tokens of visitors.
    issuer: Node,
    rates: Rates,
    pub(crate) kept: KeeperCache,
    pub(crate) clients: Clients,
    pub(crate) movers: Movers,
    pub(crate) programs: Programs,
    pub(crate) counters: Counters,
    examiner: Examiner,
    /// Why it is not safe to restart a node. Asking that needs no token.
    restart_checks: Rounds<Option<String>>,
}

impl Api {
    pub(crate) fn new(
        node: Node,
        expects_others: bool,
        public_url: Option<PublicUrl>,
        programs: Programs,
        examiner: Examiner,
        limits: ConnectionLimits,
    ) -> Self {
        let callers = Arc::new(Semaphore::new(limits.callers));
        Api {
            lasting: Arc::new(Semaphore::new(limits.lasting)),
            // Sends by visitors count as callers too, and may be at most an eighth of them.
            visitors: Visitors::new(limits.visitors, limits.callers / 8),
            expects_others,
            programs,
            examiner,
            ..Api::with_limits(node, Arc::default(), callers, public_url, None)
        }
    }

    /// The resources of an instance with its own node.
    pub(crate) fn for_tenant(&self, node: Node, tenant: Tenant, former: Option<Arc<Api>>) -> Self {
        let callers = Arc::clone(&self.callers);
        let losses = Arc::clone(&self.arrivals.losses);
        let mut api = Api::with_limits(node, losses, callers, None, Some(tenant));
        api.issuer = self.node.clone();
        api.former = former;
        api.lasting = Arc::clone(&self.lasting);
        api
    }

    fn with_limits(
        node: Node,
        losses: Arc<Losses>,
        callers: Arc<Semaphore>,
        public_url: Option<PublicUrl>,
        tenant: Option<Tenant>,
    ) -> Self {
        let base_path = public_url.as_ref().map_or("", PublicUrl::path).to_owned();
        let memory = node.memory().clone();
        let arrivals = Arc::new(Arrivals::new(
            memory.clone(),
            losses,
            tenant.clone(),
            base_path,
        ));
        Api {
            readers: Arc::new(Readers::new(node.clone(), Arc::clone(&arrivals))),
            claims: Arc::new(Claims::new(node.clone(), Arc::clone(&arrivals))),
            jobs: Arc::new(Jobs::new(node.clone())),
            feeds: Feeds::default(),
            issuer: node.clone(),
            examiner: Examiner::visiting(&node),
            rates: Rates::default(),
            new_work_budget: MemoryBudget::new(&memory, Share::Payloads),
            arrivals,
            callers,
            lasting: Arc::new(Semaphore::new(0)),
            visitors: Visitors::new(0, 0),
            public_url,
            tenant,
            former: None,
            budget: MemoryBudget::with_reserve(&memory, Share::Payloads),
            node,
            expects_others: false,
            standing: watch::Sender::default(),
            kept: KeeperCache::default(),
            clients: Clients::default(),
            movers: Movers::default(),
            programs: Programs::default(),
            counters: Counters::default(),
            restart_checks: Rounds::default(),
        }
    }

    /// Takes no new work, because the node is about to leave; returns how many jobs its workers have.
    pub(crate) fn begin_drain(&self) -> usize {
        self.readers.begin_drain();
        self.jobs.begin_drain()
    }

    /// Whether the node is about to leave, and accepts no more jobs.
    pub(crate) fn is_draining(&self) -> bool {
        self.jobs.is_draining()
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
        self.arrivals.requests.fail_all();
        self.readers.begin_drain();
    }

    /// Counts a request that waits for the mesh, until the result is dropped.
    pub(crate) fn admit_caller(&self) -> Result<[SemaphorePermit<'_>; 2], Problem> {
        let permits = self.callers.try_acquire().ok();
        let permits = permits.zip(self.lasting.try_acquire().ok());
        permits.map(Into::into).ok_or_else(|| self.refuse_caller())
    }

    fn admit_lasting_caller(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let permit = Arc::clone(&self.lasting).try_acquire_owned();
        permit.map_err(|_| self.refuse_caller())
    }

    fn refuse_caller(&self) -> Problem {
        self.examiner.history.note_refusal();
        too_many_callers()
    }

    /// See [`Claims::surrender`].
    pub(crate) async fn surrender_claims(&self) {
        self.claims.surrender().await;
    }

    /// Keeps the backlogs within their limits.
    pub(crate) fn prune(&self) {
        let mut hubs = self.hubs();
        hubs.retain(|hub| !hub.is_at_rest());
        let share_of = |room| fair_share(hubs.iter().map(|hub| hub.bytes()).collect(), room);
        let allowance = self.node.memory().allowance(Share::Events);
        // Roles whose readers keep up leave room for those whose readers lag.
        let sent_share = share_of(allowance / 2);
        for hub in &hubs {
            hub.expire(Instant::now());
            hub.trim(sent_share, Trimmed::Sent);
        }
        // Unsent events are dropped only when even the reserve is used up.
        let share = share_of(allowance / 7 * 8);
        for hub in &hubs {
            hub.trim(share, Trimmed::Any);
            hub.count_losses();
        }
        self.arrivals.requests.prune();
        self.visitors.prune();
        self.feeds.prune();
    }

    /// Adds to the history of rates, if that is due.
    pub(crate) fn sample_rates(&self) {
        self.rates.sample(&self.arrivals.losses);
    }

    fn hubs(&self) -> Vec<Arc<Hub>> {
        [self.readers.all(), self.claims.all()].concat()
    }

    pub(crate) async fn handle(&self, call: Call<'_>) -> ApiResult {
        self.authorize_id(&call)?;
        let _sending = match (call.client, call.route.need) {
            (Client::Visitor(token), Need::Right(Right::Send)) => {
                Some(self.visitors.admit_send(token)?)
            }
            _ => None,
        };
        (call.route.handler)(self, call).await
    }
}

fn too_many_callers() -> Problem {
    Problem::busy("too many jobs and requests wait at this node: try again later")
}

pub(crate) fn accepts(headers: &HeaderMap, kind: &str) -> bool {
    let accepted = headers.get_all(ACCEPT).iter();
    let mut accepted = accepted.filter_map(|value| value.to_str().ok());
    let is_kind = |part: &[u8]| part.eq_ignore_ascii_case(kind.as_bytes());
    accepted.any(|value| value.as_bytes().windows(kind.len()).any(is_kind))
}

/// Names the node from which a response's payload comes.
fn from_node(mut response: Response<Body>, node: NodeId) -> Response<Body> {
    let node = HeaderValue::try_from(node.to_hex()).expect("hex digits are valid in a header");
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

pub(crate) fn object(object: &impl Serialize) -> Response<Body> {
    with_type("application/json", format!("{}\n", describe::value(object)))
}

/// As [`object`], but without sorting the members, which is several times faster.
fn unsorted_object(object: &impl Serialize) -> Response<Body> {
    let mut text = serde_json::to_vec(object).expect("a response's maps have string keys");
    text.push(b'\n');
    with_type("application/json", text)
}

/// Responds with status 202.
fn accepted(state: &impl Serialize) -> Response<Body> {
    let mut response = object(state);
    *response.status_mut() = StatusCode::ACCEPTED;
    response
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
