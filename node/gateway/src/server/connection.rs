//! Serves one connection: identifies the client and authorizes its requests.

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use futures_util::future::join;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rolecast::VisitorToken;
use rolecast::internal::NodeExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::{Instant, timeout_at};

use crate::api::access::Client;
use crate::api::clients::ClientEntry;
use crate::api::route::{Need, Route, Scope};
use crate::api::routes::resolve;
use crate::api::{Api, ApiResult, Call, EVENT_STREAM, no_content};
use crate::auth::guard::{Guard, bearer, is_forwarded};
use crate::auth::origins;
use crate::auth::tokens::Accepted;
use crate::daemon::tenant::Tenant;
use crate::http::body::{self, Body, Incoming, check_encoding};
use crate::http::problem::Problem;
use crate::jobs::Handoff;
use crate::server::socket::{Responding, WriteTimeout};
use crate::server::tenants::Tenants;
use crate::server::transports::{self, Opened, Sessions};

/// How long a client may take to send a request's headers. It is also the idle timeout.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The header timeout for a connection beyond the limit.
const HEALTH_HEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a page has to read the end of a stream whose token has expired.
const EXPIRY_READ_WITHIN: Duration = Duration::from_secs(2);
const HEAD_BYTES_MAX: usize = 64 << 10;

/// One connection.
pub(crate) struct Connection {
    pub(crate) client: SocketAddr,
    /// The user that owned the client's socket when it was accepted. It is looked up only where no token is needed.
    pub(crate) user: Option<u32>,
    pub(crate) server: SocketAddr,
    pub(crate) api: Arc<Api>,
    pub(crate) tenants: Option<Arc<Tenants>>,
    pub(super) sessions: Arc<Sessions>,
    pub(crate) guard: Guard,
    /// The token of the last request, unless that was an instance's.
    pub(crate) grant: Mutex<Option<Accepted>>,
    pub(crate) responding: Responding,
    /// When the visitor's token of the last request expires.
    pub(crate) expires_at: watch::Sender<Option<Instant>>,
    /// Whether it was accepted by the listener for instances.
    pub(crate) is_private: bool,
    /// Present if it is beyond a limit. It then serves only one health check or scrape, and answers anything else with this.
    pub(crate) refusal: Option<Problem>,
    /// The instance that owns the client's end, once that was looked up.
    pub(crate) owner: OnceCell<Option<Tenant>>,
}

impl Connection {
    pub(crate) fn header_timeout(&self) -> Duration {
        if self.refusal.is_some() {
            HEALTH_HEADER_TIMEOUT
        } else {
            HEADER_TIMEOUT
        }
    }

    pub(crate) async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let stream = WriteTimeout::new(stream, self.responding.clone());
        let entry = self.api.clients.add(self.client);
        let (opening, mut opened) = mpsc::channel(1);
        let this = &self;
        let entry = &entry;
        let service = service_fn(move |request| this.handle(request, entry, opening.clone()));
        let mut websocket = None;
        let sessions = async {
            while let Some(session) = opened.recv().await {
                Box::pin(self.serve_frames(session, entry, &mut websocket)).await;
            }
        };
        // The buffer exceeds the limit on headers, so that `authenticate` gets to refuse them with an explanation.
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.header_timeout())
            .keep_alive(self.refusal.is_none())
            .max_buf_size(2 * HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        // A connection error is the client's concern.
        let served = async move { drop(served.await) };
        tokio::select! {
            biased;
            // Hyper is done with the connection after an upgrade to WebSocket, while the session goes on.
            _ = join(served, sessions) => {}
            // A stream must not outlive the token with which it was opened.
            () = self.guard.tokens.withdrawn(|| self.last_grant().clone()) => {}
            () = self.user_removed() => {}
            () = self.expired() => {}
        }
        if let Some(websocket) = websocket {
            entry.end_program();
            Box::pin(websocket.close()).await;
        }
    }

    /// Resolves when the client's user loses the permission to attach, or becomes restricted.
    async fn user_removed(&self) {
        let user = self.user.filter(|user| !self.guard.is_own_user(*user));
        if let Some((user, tenants)) = user.zip(self.tenants.as_ref()) {
            let mut users = tenants.host.users().clone();
            let mut before = users.borrow_and_update().get(&user).copied();
            while users.changed().await.is_ok() {
                let now = users.borrow_and_update().get(&user).copied();
                if let (Some(_), None) | (Some(false), Some(true)) = (before, now) {
                    return;
                }
                before = now;
            }
        }
        pending::<()>().await;
    }

    /// Resolves when a visitor's token has expired, and its page has not read the end of its stream.
    async fn expired(&self) {
        let mut expires_at = self.expires_at.subscribe();
        loop {
            let present = *expires_at.borrow_and_update();
            // The sender lives as long as `self`.
            let changed = expires_at.changed();
            let Some(at) = present else {
                drop(changed.await);
                continue;
            };
            if timeout_at(at + EXPIRY_READ_WITHIN, changed).await.is_err() {
                return;
            }
        }
    }

    async fn handle(
        &self,
        request: Request<hyper::body::Incoming>,
        entry: &ClientEntry<'_>,
        opening: mpsc::Sender<Opened>,
    ) -> Result<Response<Body>, Infallible> {
        let (mut parts, body) = request.into_parts();
        if let Some(url) = &self.api.public_url {
            if parts.uri.path() == url.path() {
                return Ok(redirect_below(url.path()));
            }
            parts.uri = url.strip(&parts.uri).unwrap_or(parts.uri);
        }
        entry.record(&parts);
        let mut handoffs = Vec::new();
        let is_session = parts.uri.path() == transports::PATH
            && !origins::is_preflight(&parts)
            && self.refusal.is_none();
        let answer = if is_session {
            Box::pin(self.carry_frames(&mut parts, body.into(), opening)).await
        } else {
            self.route(&parts, body.into(), &mut handoffs).await
        };
        let mut response = match answer {
            Ok(response) => response,
            Err(problem) => {
                self.api.programs.on_problem(self.client, &parts, &problem);
                problem.response()
            }
        };
        let kind = response.headers().get(CONTENT_TYPE);
        let is_stream = kind.is_some_and(|kind| kind == EVENT_STREAM)
            || (is_session && parts.method == Method::GET);
        self.responding.begin(handoffs, is_stream);
        self.api.counters.record(response.status());
        let headers = response.headers_mut();
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        let own = HeaderValue::from_static("same-origin");
        headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, own);
        if let Some(origin) = self.guard.allowed_origin(&parts.headers) {
            origins::share(origin.clone(), headers);
        }
        Ok(response)
    }

    async fn route(&self, parts: &Parts, body: Incoming, handoffs: &mut Vec<Handoff>) -> ApiResult {
        if origins::is_preflight(parts) && self.guard.allowed_origin(&parts.headers).is_some() {
            let mut response = no_content();
            origins::allow_request(&parts.headers, response.headers_mut());
            return Ok(response);
        }
        // An unknown path is reported only after the client has been authenticated.
        let resolved = resolve(parts);
        let route = resolved.as_ref().ok().map(|resolved| resolved.route);
        if let Some(problem) = &self.refusal
            && !route.is_some_and(|route| route.is_for_monitoring)
        {
            body::discard(body).await;
            return Err(problem.clone());
        }
        let client = self.authenticate(parts, route)?;
        let expires_at = match &client {
            // A payload that is being fetched may be finished.
            Client::Visitor(token) if matches!(route.map(|own| own.need), Some(Need::Right(_))) => {
                let left = token.expires().duration_since(SystemTime::now());
                Some(Instant::now() + left.unwrap_or_default())
            }
            _ => None,
        };
        (self.expires_at).send_if_modified(|own| std::mem::replace(own, expires_at) != expires_at);
        let call = Call::new(resolved?, parts, &client, body, handoffs)?;
        self.dispatch(call, parts, &client).await
    }

    /// Checks the rights of a request or a call, and runs its handler.
    pub(super) async fn dispatch(
        &self,
        call: Call<'_>,
        parts: &Parts,
        client: &Client,
    ) -> ApiResult {
        client.authorize(&call).inspect_err(|problem| {
            // Anyone on the internet may be a visitor, and must not fill the log.
            if let Client::Limited(_) = client {
                tracing::warn!(client = %self.client, "refused over HTTP: {}", problem.refusal().unwrap_or("a malformed request"));
            }
        })?;
        if parts.method == Method::POST {
            check_encoding(&parts.headers)?;
        }
        let api = match &self.tenants {
            Some(tenants) => Box::pin(self.tenant_api(tenants, client, call.route.scope)).await?,
            None => None,
        };
        api.as_ref().unwrap_or(&self.api).handle(call).await
    }

    /// The resources of the instance for which a request acts, if it acts for one.
    async fn tenant_api(
        &self,
        tenants: &Arc<Tenants>,
        client: &Client,
        scope: Scope,
    ) -> Result<Option<Arc<Api>>, Problem> {
        let tenant = match (scope, client) {
            (Scope::Operator, Client::Instance(_) | Client::RestrictedUser) => {
                let detail = "a program's token does not allow that: it needs the token of `http-token-file`, at the address of `http`";
                return Err(Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail));
            }
            (Scope::Instance, Client::Instance(tenant)) => Some(&**tenant),
            (_, Client::Visitor(_)) => None,
            // An instance that does not send its own token is recognized by the process that owns the client's socket.
            (Scope::Instance, _) if self.server.ip().to_canonical().is_loopback() => {
                let find = || tenants.by_connection(self.client, self.server);
                let owner = self.owner.get_or_try_init(find).await?.as_ref();
                if owner.is_none() && matches!(client, Client::RestrictedUser) {
                    return Err(Problem::bad_token(
                        "this user may attach only for programs with `may`, and the client is none of their instances: a program uses ROLECAST_URL and ROLECAST_TOKEN",
                    ));
                }
                owner
            }
            _ => None,
        };
        match tenant {
            Some(tenant) => Ok(Some(tenants.api(tenant, &self.api).await?)),
            None => Ok(None),
        }
    }

    /// Checks where a request comes from, and its token. Its path may have no route.
    fn authenticate(&self, parts: &Parts, route: Option<&Route>) -> Result<Client, Problem> {
        let bytes = parts
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if bytes.sum::<usize>() > HEAD_BYTES_MAX {
            let detail = format!("the headers have more than {HEAD_BYTES_MAX} bytes");
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return Err(Problem::new(status, "too-large", detail));
        }
        let is_page = route.is_some_and(|route| route.is_for_people);
        // Load balancers send any `Host`, or none.
        if !is_page && route.is_some_and(|route| route.need == Need::NoToken) {
            return Ok(Client::Other);
        }
        // The files of the page are public, and a browser names its origin when it loads a module.
        if is_page && (is_navigation(parts) || parts.uri.path() != "/") {
            self.guard.check_host(&parts.headers)?;
        } else {
            self.guard.check_origin(&parts.headers)?;
        }
        // The page asks for the token itself.
        if is_page && !self.is_private {
            return Ok(Client::Other);
        }
        self.identify(bearer(&parts.headers), is_forwarded(&parts.headers))
    }

    /// The client that has this token, or where none is needed, that has this connection's user.
    pub(super) fn identify(
        &self,
        token: Option<&[u8]>,
        is_forwarded: bool,
    ) -> Result<Client, Problem> {
        let given = token.and_then(|token| str::from_utf8(token).ok());
        let tenant = self
            .tenants
            .as_ref()
            .and_then(|tenants| tenants.host.by_token(given?));
        if let Some(tenant) = tenant {
            return Ok(Client::Instance(Box::new(tenant)));
        }
        if self.is_private {
            return Err(Problem::no_instance());
        }
        if let Some(token) = given.filter(|token| VisitorToken::has_prefix(token)) {
            let token = self.identify_visitor(token)?;
            self.note_visitor(&token);
            return Ok(Client::Visitor(token));
        }
        let Some(grant) = self.guard.check_token(token)? else {
            return self.identify_user(is_forwarded);
        };
        // `serve` closes the connection when this token is withdrawn.
        *self.last_grant() = Some(Accepted::Listed(grant.clone()));
        Ok(grant.limited.map_or(Client::Other, Client::Limited))
    }

    /// Admits a client without a token if its user may attach.
    fn identify_user(&self, is_forwarded: bool) -> Result<Client, Problem> {
        if is_forwarded {
            return Err(Problem::bad_token(
                "a request through a proxy needs a token, and this node has none: start it with --http-token-file",
            ));
        }
        let Some(user) = self.user else {
            return Err(Problem::bad_token(
                "no process of this machine has the other end of this connection, so the client needs a token: start the node with --http-token-file",
            ));
        };
        if self.guard.is_own_user(user) {
            return Ok(Client::Other);
        }
        let users = self.tenants.as_ref().map(|tenants| tenants.host.users());
        match users.and_then(|users| users.borrow().get(&user).copied()) {
            Some(true) => Ok(Client::RestrictedUser),
            Some(false) => Ok(Client::Other),
            None => Err(Problem::bad_token(format!(
                "the user {user} may not use this node, which belongs to another user: start it with --http-token-file, or add the user to `attach-users` in a daemon's configuration"
            ))),
        }
    }

    pub(super) fn identify_visitor(&self, token: &str) -> Result<VisitorToken, Problem> {
        let token = self.api.node.trust().check_visitor_token(token)?;
        if self.guard.tokens.has_revoked(token.issued()) {
            return Err(Problem::bad_token(
                "the visitor's token has been revoked: fetch a new one",
            ));
        }
        Ok(token)
    }

    /// Makes `serve` close the connection when this token is revoked.
    pub(super) fn note_visitor(&self, token: &VisitorToken) {
        let issued = token.issued();
        *self.last_grant() = Some(Accepted::Visitor { issued });
    }

    fn last_grant(&self) -> MutexGuard<'_, Option<Accepted>> {
        // The option is well-formed at every point.
        self.grant.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a browser follows a link. The site that has the link cannot read the page, or act through it.
fn is_navigation(parts: &Parts) -> bool {
    let has = |name, value| parts.headers.get(name).is_some_and(|given| given == value);
    has("sec-fetch-mode", "navigate") && has("sec-fetch-dest", "document")
}

/// The page's relative URLs need the slash at the end of its own.
fn redirect_below(path: &str) -> Response<Body> {
    let mut response = no_content();
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    let location =
        HeaderValue::try_from(format!("{path}/")).expect("a URL's path is valid in a header");
    response.headers_mut().insert(LOCATION, location);
    response
}

const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-resource-policy");
