//! Serves one connection: identifies the client and authorizes its requests.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::OnceCell;

use crate::api::clients::ClientEntry;
use crate::api::{Api, EVENT_STREAM, Handled, no_content};
use crate::auth::guard::{Guard, bearer};
use crate::daemon::tenant::Tenant;
use crate::http::body::{Body, check_encoding};
use crate::http::problem::Problem;
use crate::server::socket::{Responding, WriteTimeout};
use crate::server::tenants::{Scope, Tenants};

/// How long a client may take to send a request's headers. It is also the idle timeout.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
const HEAD_BYTES_MAX: usize = 64 << 10;

/// One connection.
pub(crate) struct Connection {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
    pub(crate) api: Arc<Api>,
    pub(crate) tenants: Option<Arc<Tenants>>,
    pub(crate) guard: Guard,
    pub(crate) responding: Responding,
    /// Whether it was accepted by the listener for instances.
    pub(crate) is_private: bool,
    /// The instance that owns the client's end, once that was looked up.
    pub(crate) owner: OnceCell<Option<Tenant>>,
}

impl Connection {
    pub(crate) async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let stream = WriteTimeout::new(stream, self.responding.clone());
        let entry = self.api.clients.add(self.client);
        let service = service_fn(|request| self.handle(request, &entry));
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(2 * HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .await;
        // A connection error is the client's concern.
        drop(served);
    }

    async fn handle(
        &self,
        request: Request<Incoming>,
        entry: &ClientEntry<'_>,
    ) -> Result<Response<Body>, Infallible> {
        let (mut parts, body) = request.into_parts();
        if let Some(url) = &self.api.public_url {
            if parts.uri.path() == url.path() {
                return Ok(redirect_below(url.path()));
            }
            parts.uri = url.strip(&parts.uri).unwrap_or(parts.uri);
        }
        entry.record(&parts);
        let (mut response, handoff) = match self.route(&parts, body).await {
            Ok(handled) => handled,
            Err(problem) => {
                self.api.programs.on_problem(self.client, &parts, &problem);
                (problem.response(), None)
            }
        };
        let kind = response.headers().get(CONTENT_TYPE);
        (self.responding).begin(handoff, kind.is_some_and(|kind| kind == EVENT_STREAM));
        self.api.counters.record(response.status());
        let headers = response.headers_mut();
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        let own = HeaderValue::from_static("same-origin");
        headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, own);
        Ok(response)
    }

    async fn route(&self, parts: &Parts, body: Incoming) -> Result<Handled, Problem> {
        let by_token = self.check(parts)?;
        if parts.method == Method::POST {
            check_encoding(&parts.headers)?;
        }
        let api = match &self.tenants {
            Some(tenants) => Box::pin(self.tenant_api(tenants, by_token, parts)).await?,
            None => None,
        };
        api.as_ref().unwrap_or(&self.api).handle(parts, body).await
    }

    /// The resources of the instance for which a request acts, if it acts for one.
    async fn tenant_api(
        &self,
        tenants: &Arc<Tenants>,
        by_token: Option<Tenant>,
        parts: &Parts,
    ) -> Result<Option<Arc<Api>>, Problem> {
        let tenant = match (Scope::of(parts.uri.path()), &by_token) {
            (Scope::Operator, Some(_)) => {
                let detail = "a program's token does not allow that: it needs the token of `http-token-file`, at the address of `http`";
                return Err(Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail));
            }
            (Scope::Instance, Some(tenant)) => Some(tenant),
            (Scope::Instance, None) if self.server.ip().to_canonical().is_loopback() => {
                let find = || tenants.by_connection(self.client, self.server);
                self.owner.get_or_try_init(find).await?.as_ref()
            }
            _ => None,
        };
        match tenant {
            Some(tenant) => Ok(Some(tenants.api(tenant, &self.api).await?)),
            None => Ok(None),
        }
    }

    /// Authorizes a request; returns the instance whose token it carries.
    fn check(&self, parts: &Parts) -> Result<Option<Tenant>, Problem> {
        let bytes = parts
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if bytes.sum::<usize>() > HEAD_BYTES_MAX {
            let detail = format!("the headers have more than {HEAD_BYTES_MAX} bytes");
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return Err(Problem::new(status, "too-large", detail));
        }
        // Load balancers send any `Host`, or none.
        if matches!(parts.uri.path(), "/healthz" | "/readyz") {
            return Ok(None);
        }
        if is_link_to_page(parts) {
            self.guard.check_host(&parts.headers)?;
        } else {
            self.guard.check_origin(&parts.headers)?;
        }
        let tenant = self.tenants.as_ref().and_then(|tenants| {
            let token = str::from_utf8(bearer(&parts.headers)?).ok()?;
            tenants.host.by_token(token)
        });
        match parts.uri.path() {
            _ if tenant.is_some() => Ok(tenant),
            _ if self.is_private => Err(Problem::no_instance()),
            // The page asks for the token itself.
            "/" => Ok(None),
            _ => match self.guard.limited(&parts.headers) {
                Some(token) => token.authorize(parts).inspect_err(|problem| {
                    tracing::warn!(client = %self.client, "refused over HTTP: {}", problem.refusal().unwrap_or("a malformed path"));
                }),
                None => self.guard.check_token(&parts.headers),
            }
            .map(|()| None),
        }
    }
}

/// Whether a browser follows a link to the live page, which may be on any site: that site cannot read the page or act through it.
fn is_link_to_page(parts: &Parts) -> bool {
    let has = |name, value| parts.headers.get(name).is_some_and(|given| given == value);
    parts.method == Method::GET
        && parts.uri.path() == "/"
        && has("sec-fetch-mode", "navigate")
        && has("sec-fetch-dest", "document")
}

/// The page's relative URLs need the slash at the end of its own.
fn redirect_below(path: &str) -> Response<Body> {
    let mut response = no_content();
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    let location = HeaderValue::try_from(format!("{path}/")).expect("it is the path of a URL");
    response.headers_mut().insert(LOCATION, location);
    response
}

const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-resource-policy");
