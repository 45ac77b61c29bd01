//! Listens, and gives each connection its limits.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::resource::{Resource, getrlimit};
use rolecast::Node;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::api::Api;
use crate::body::Body;
use crate::connection::{Delivery, Patient};
use crate::guard::Guard;
use crate::problem::Problem;
use crate::programs::{AskDaemon, LogRefusal, Programs};

/// So many requests may wait for a job's result, a reply or a receipt; more are refused.
const CALLERS_MAX: usize = 4_096;
/// So many more connections may be open, so that workers, readers and health checks always find one.
const SPARE_CONNECTIONS: usize = 512;
/// So many file descriptors are left to the rest of the process.
const OTHER_FILES: usize = 128;
/// The response to the last job's client is written within this time.
const WRITTEN_WITHIN: Duration = Duration::from_millis(200);
/// A client has so long to say what it wants, also after its last request.
const HEAD_WITHIN: Duration = Duration::from_secs(60);
/// A client that is refused may read for so long why.
const REFUSED_WITHIN: Duration = Duration::from_secs(1);
const HEAD_BYTES_MAX: usize = 64 << 10;
/// How often the readers' backlogs are held to their common limit.
const TIDY_EVERY: Duration = Duration::from_secs(1);

/// How the gateway is reached, and by whom.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Where it listens, such as `127.0.0.1:7480`.
    pub address: String,
    /// What every request has to bring; without it only this machine's programs may use the gateway.
    pub token: Option<String>,
    /// The files of a certificate and its key, for HTTPS.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Whether the node is to find others before it is ready.
    pub expects_others: bool,
}

/// Why the gateway did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The address cannot be listened at.
    #[error("cannot listen for HTTP at {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// Why not.
        source: io::Error,
    },
    /// Other machines could use it, and there is no token.
    #[error(
        "{address} can be reached from other machines, so HTTP needs a token there: write one into a file that only you can read, and name it with --http-token-file; or listen at 127.0.0.1"
    )]
    NoToken {
        /// The address.
        address: SocketAddr,
    },
    /// The certificate or its key cannot be used.
    #[error("cannot use {} for HTTPS: {problem}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
}

/// A gateway that listens, and answers as soon as it has a node.
pub struct Gateway {
    listener: TcpListener,
    address: SocketAddr,
    guard: Guard,
    tls: Option<TlsAcceptor>,
    expects_others: bool,
    programs: Programs,
}

impl Gateway {
    /// Begins to listen.
    ///
    /// # Errors
    /// The address is taken or unknown, needs a token, or the certificate cannot be used.
    pub async fn open(settings: &Settings) -> Result<Self, OpenError> {
        let Settings {
            address,
            token,
            certificate,
            expects_others,
        } = settings;
        let tls = certificate.as_ref().map(|(cert, key)| acceptor(cert, key));
        let tls = tls.transpose()?;
        let failed = |source| OpenError::Listen {
            address: address.clone(),
            source,
        };
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        if token.is_none() && !address.ip().is_loopback() {
            return Err(OpenError::NoToken { address });
        }
        Ok(Gateway {
            listener,
            address,
            guard: Guard::new(token.as_deref()),
            tls,
            expects_others: *expects_others,
            programs: Programs {
                has_token: token.is_some(),
                is_allowed: address.ip().is_loopback(),
                ..Programs::default()
            },
        })
    }

    /// Shows the programs of this node's daemon.
    ///
    /// They can be changed if requests need a token, and if only this machine reaches the gateway or `from_afar` allows it.
    pub fn show_programs(&mut self, daemon: AskDaemon, log_refusal: LogRefusal, from_afar: bool) {
        self.programs.log_refusal = Some(log_refusal);
        self.programs.daemon = Some(daemon);
        self.programs.is_allowed = from_afar || self.address.ip().is_loopback();
    }

    /// Where its page is.
    #[must_use]
    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}/", self.address)
    }

    /// Returns a future that answers for a node until that is closed, and a handle to drain it first.
    pub fn serve(self, node: Node) -> (impl Future<Output = ()>, Drain) {
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let (connections, callers) = limits(usize::try_from(files).unwrap_or(usize::MAX));
        let api = Api::new(
            node.clone(),
            self.expects_others,
            self.programs.clone(),
            callers,
        );
        let api = Arc::new(api);
        (self.accept(node, Arc::clone(&api), connections), Drain(api))
    }

    async fn accept(self, node: Node, api: Arc<Api>, connections: usize) {
        let room = Arc::new(Semaphore::new(connections));
        let mut tidying = interval(TIDY_EVERY);
        let closed = node.closed();
        tokio::pin!(closed);
        loop {
            tokio::select! {
                _ = &mut closed => return,
                _ = tidying.tick() => api.tidy(),
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, client)) => self.take(stream, client, &api, &room),
                    // There are too many open files, or the client has gone already.
                    Err(_) => sleep(Duration::from_millis(50)).await,
                },
            }
        }
    }

    fn take(&self, stream: TcpStream, client: SocketAddr, api: &Arc<Api>, room: &Arc<Semaphore>) {
        let Ok(room) = Arc::clone(room).try_acquire_owned() else {
            tokio::spawn(refuse(stream));
            return;
        };
        // Small answers are not to wait for more.
        let _ = stream.set_nodelay(true);
        let visit = Visit {
            client,
            api: Arc::clone(api),
            guard: self.guard.clone(),
            _room: room,
        };
        let tls = self.tls.clone();
        tokio::spawn(async move {
            match tls {
                None => visit.serve(stream).await,
                Some(tls) => {
                    if let Ok(Ok(stream)) = timeout(HEAD_WITHIN, tls.accept(stream)).await {
                        visit.serve(stream).await;
                    }
                }
            }
        });
    }
}

/// How many connections may be open, and how many of them may wait as callers, in a process that may open so many files.
fn limits(files: usize) -> (usize, usize) {
    let connections = files - OTHER_FILES.min(files / 2);
    let connections = connections.min(CALLERS_MAX + SPARE_CONNECTIONS);
    (
        connections,
        connections - SPARE_CONNECTIONS.min(connections / 4),
    )
}

/// Lets the HTTP workers of a gateway end their jobs before its node leaves.
pub struct Drain(Arc<Api>);

impl Drain {
    /// Takes and hands out no more jobs; returns how many the workers have.
    #[must_use]
    pub fn begin(&self) -> usize {
        self.0.jobs.begin_to_drain()
    }

    /// Resolves when the workers have no job. Cancel safe.
    pub async fn finished(&self) {
        if self.0.jobs.drained().await {
            sleep(WRITTEN_WITHIN).await;
        }
    }
}

/// Tells a client that there are too many.
async fn refuse(mut stream: TcpStream) {
    let text = "HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\ntoo many connections are open at once\n";
    let telling = async {
        stream.write_all(text.as_bytes()).await?;
        stream.shutdown().await?;
        // What it sends is read, or it would be cut off before it has read this.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // It may not listen.
    let _ = timeout(REFUSED_WITHIN, telling).await;
}

/// One connection.
struct Visit {
    client: SocketAddr,
    api: Arc<Api>,
    guard: Guard,
    _room: OwnedSemaphorePermit,
}

impl Visit {
    async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let delivery = Delivery::default();
        let stream = Patient::new(stream, delivery.clone());
        let connections = &self.api.counts.connections;
        connections.fetch_add(1, Ordering::Relaxed);
        let service = service_fn(|request| self.answer(request, &delivery));
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_WITHIN)
            .max_buf_size(2 * HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .await;
        // Clients come and go as they like.
        drop(served);
        connections.fetch_sub(1, Ordering::Relaxed);
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        delivery: &Delivery,
    ) -> Result<Response<Body>, Infallible> {
        let (parts, body) = request.into_parts();
        let answer = match self.check(&parts) {
            Ok(()) => self.api.answer(&parts, body).await,
            Err(problem) => Err(problem),
        };
        let (mut response, handed) = match answer {
            Ok(answer) => answer,
            Err(problem) => {
                self.api.programs.on_problem(self.client, &parts, &problem);
                (problem.response(), None)
            }
        };
        delivery.expect(handed);
        self.api.counts.note(response.status());
        let headers = response.headers_mut();
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        let own = HeaderValue::from_static("same-origin");
        headers.insert(CROSS_ORIGIN_RESOURCE_POLICY, own);
        Ok(response)
    }

    fn check(&self, parts: &hyper::http::request::Parts) -> Result<(), Problem> {
        let bytes = parts
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        if bytes.sum::<usize>() > HEAD_BYTES_MAX {
            let detail = format!("the headers have more than {HEAD_BYTES_MAX} bytes");
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return Err(Problem::new(status, "too-large", detail));
        }
        self.guard.check_origin(&parts.headers)?;
        match parts.uri.path() {
            // The page asks for the token itself, and who watches over processes has none.
            "/" | "/healthz" | "/readyz" => Ok(()),
            _ => self.guard.check_token(&parts.headers),
        }
    }
}

const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-resource-policy");

/// Reads a certificate with what leads to its authority, and its key.
fn acceptor(certificate: &Path, key: &Path) -> Result<TlsAcceptor, OpenError> {
    let failed = |path: &Path, problem: String| OpenError::Certificate {
        path: path.to_owned(),
        problem,
    };
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
    let chain: Vec<_> = chain.map_err(|error| failed(certificate, error.to_string()))?;
    let private = PrivateKeyDer::from_pem_file(key);
    let private = private.map_err(|error| failed(key, error.to_string()))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring has them")
        .with_no_client_auth()
        .with_single_cert(chain, private);
    let config = config.map_err(|error| failed(certificate, error.to_string()))?;
    Ok(TlsAcceptor::from(Arc::new(config)))
}
