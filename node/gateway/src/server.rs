//! The listeners, their connection limits, and draining.

mod connection;
pub(crate) mod keys;
mod listening;
#[cfg(target_os = "linux")]
mod liveness;
mod memory;
mod session;
mod socket;
mod tenants;
mod tls;
mod transports;
mod websocket;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{join, join_all};
use nix::sys::resource::{Resource, getrlimit};
use rolecast::Node;
use rolecast::internal::{NodeExt as _, Share};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{Notify, OnceCell, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{interval, sleep, timeout};

use self::connection::Connection;
use self::keys::{Certificate, Keys};
pub use self::memory::InMemory;
use self::socket::{ClientSocket, Responding, enable_keepalive};
use self::tenants::Tenants;
use self::tls::Tls;
use crate::api::{Api, ConnectionLimits};
use crate::auth::guard::Guard;
use crate::auth::tokens::Tokens;
use crate::daemon::programs::{AskDaemon, LogRefusal, Programs};
use crate::daemon::tenant::Host;
use crate::findings::{Examiner, STOPPING_ROLE, StartCheck};
use crate::history::History;
use crate::http::budget::out_of_memory;
use crate::http::problem::Problem;
use crate::http::public_url::PublicUrl;
use crate::metrics::rates;
use crate::streams::readers::ROLES_MAX;

/// How many requests may wait for a job's result, a reply or a receipt; more are refused.
const CALLERS_MAX: usize = 4_096;
/// Additional connections, so that workers and readers can connect however many callers and visitors there are.
const SPARE_CONNECTIONS: usize = 512;
/// Connections beyond the limit, each of which serves one health check or scrape, and refuses any other request.
const HEALTH_CONNECTIONS: usize = 8;
/// A health check sends its request as soon as it has connected.
const PROBE_SPEAKS_WITHIN: Duration = Duration::from_millis(100);
/// Enough for all callers, and a reader of every role.
const CONNECTIONS_MAX: usize = CALLERS_MAX + ROLES_MAX;
/// Estimates of the memory of a connection, and of what TLS adds.
const CONNECTION_BYTES: usize = 32 << 10;
const TLS_BYTES: usize = 24 << 10;
/// File descriptors that are left to the rest of the process.
const RESERVED_FILES: usize = 128;
/// The time allowed for writing the response to the last job's client.
const FLUSH_DELAY: Duration = Duration::from_millis(200);
/// A node that stops sooner than this does not announce it.
const ANNOUNCES_STOP_AFTER: Duration = Duration::from_millis(100);
/// When the daemon stops, its instances have this long to answer the requests that they have.
const INSTANCE_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a refused client has to read the response.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How many refused connections stay open at once, and how much longer the oldest one stays when another arrives.
const REFUSALS_MAX: usize = 16;
const CROWDED_REFUSAL_TIMEOUT: Duration = Duration::from_millis(1);
/// How often the readers' backlogs are trimmed to their shared limit.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// How the gateway is reached, and by whom.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Where it listens, such as `127.0.0.1:7480`.
    pub address: String,
    /// The bearer token that requests must carry; without one, only this machine's programs may use the gateway.
    pub token: Option<String>,
    /// The further tokens.
    pub tokens: crate::TokenList,
    /// The files of a certificate and its key, for HTTPS.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The address under which a reverse proxy serves it.
    pub public_url: Option<PublicUrl>,
    /// The other sites whose pages may use the API. They need a token.
    pub allowed_origins: Vec<crate::Origin>,
    /// Whether the node must find other nodes before it is ready.
    pub expects_others: bool,
}

impl Settings {
    /// Fails as [`Gateway::open`] would, except for an address that is in use. It blocks, and changes nothing.
    ///
    /// # Errors
    /// The address is unknown, or needs a token, or the certificate cannot be used.
    pub fn check(&self) -> Result<(), OpenError> {
        self.certificate
            .as_ref()
            .map(Certificate::open)
            .transpose()?;
        let mut refusal = io::ErrorKind::AddrNotAvailable.into();
        let addresses = self.address.to_socket_addrs();
        for address in addresses.map_err(|error| self.cannot_listen(error))? {
            match listening::bind(address) {
                // The node that is being checked may be running, and then holds this address itself.
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => refusal = error,
                _ => return self.check_exposure(address),
            }
        }
        Err(self.cannot_listen(refusal))
    }

    /// Refuses to serve other machines or other sites without a token.
    fn check_exposure(&self, address: SocketAddr) -> Result<(), OpenError> {
        if self.token.is_some() || !self.tokens.limited.is_empty() {
            Ok(())
        } else if !self.allowed_origins.is_empty() {
            Err(OpenError::OriginWithoutToken)
        } else if !address.ip().is_loopback() {
            Err(OpenError::NoToken { address })
        } else {
            Ok(())
        }
    }

    fn cannot_listen(&self, source: io::Error) -> OpenError {
        let address = self.address.clone();
        OpenError::Listen { address, source }
    }
}

/// Why the gateway did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The address cannot be bound.
    #[error("cannot listen for HTTP at {address}: {source}")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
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
    /// Web pages of other sites could use it, and there is no token.
    #[error(
        "--http-allow-origin needs tokens, or every visitor of that site could use the whole mesh: pass --http-token-file or --http-tokens"
    )]
    OriginWithoutToken,
    /// The certificate or its key cannot be used.
    #[error("cannot use {} for HTTPS: {problem}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
}

/// A gateway that listens, and answers as soon as it has a node. The default one listens nowhere.
#[derive(Default)]
pub struct Gateway {
    public: Option<Listener>,
    keys: Option<Keys>,
    /// The listener for a daemon's instances, and those instances.
    private: Option<(Listener, Arc<Tenants>)>,
    expects_others: bool,
    public_url: Option<PublicUrl>,
    programs: Programs,
    history: History,
    /// Whether the node has seeds that are not its own address.
    has_other_seeds: bool,
    start_check: Option<StartCheck>,
}

/// One listening socket, with its TLS and authorization settings.
struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    guard: Guard,
    tls: Option<Tls>,
    is_private: bool,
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
            tokens,
            certificate,
            public_url,
            allowed_origins,
            expects_others,
        } = settings;
        let keys = Keys {
            tokens_refusal: watch::Sender::default(),
            config_refusal: watch::Sender::default(),
            tokens: Tokens::default(),
            certificate: certificate.as_ref().map(Certificate::open).transpose()?,
        };
        keys.tokens.replace(token.as_deref(), tokens);
        let tls = keys.certificate.clone().map(|own| Tls::new(own));
        let failed = |error| settings.cannot_listen(error);
        let socket = lookup_host(address).await.and_then(listening::bind_any);
        let socket = socket.and_then(TcpListener::from_std).map_err(failed)?;
        let address = socket.local_addr().map_err(failed)?;
        let guard =
            Guard::new(keys.tokens.clone(), public_url.clone()).with_origins(allowed_origins);
        settings.check_exposure(address)?;
        let listener = Listener {
            socket,
            address,
            guard,
            tls,
            is_private: false,
        };
        Ok(Gateway {
            public: Some(listener),
            keys: Some(keys),
            private: None,
            expects_others: *expects_others,
            public_url: public_url.clone(),
            programs: Programs {
                has_token: token.is_some(),
                is_allowed: address.ip().is_loopback(),
                ..Programs::default()
            },
            ..Gateway::default()
        })
    }

    /// The handle for the tokens and the certificate, if the gateway has a public listener.
    #[must_use]
    pub fn keys(&self) -> Option<Keys> {
        self.keys.clone()
    }

    /// Makes it a finding that the node sees no other one.
    pub fn report_being_alone(&mut self) {
        self.has_other_seeds = true;
    }

    /// Makes it a finding, and an obstacle to a restart, that the node could not start again.
    pub fn check_start_with(&mut self, check: StartCheck) {
        self.start_check = Some(check);
    }

    /// What finds the faults that this gateway reports. It remembers what happens while the gateway [serves](Self::serve).
    #[must_use]
    pub fn examiner(&self, node: &Node) -> Examiner {
        Examiner::resident(
            node,
            self.history.clone(),
            self.has_other_seeds,
            self.keys.iter().flat_map(Keys::watch_refusals).collect(),
            self.start_check.clone(),
            self.programs.clone(),
        )
    }

    /// Shows the programs of this node's daemon.
    ///
    /// They can be changed if requests need a token, and if only this machine reaches the gateway or `allow_remote` allows it.
    pub fn show_programs(
        &mut self,
        daemon: AskDaemon,
        log_refusal: LogRefusal,
        allow_remote: bool,
    ) {
        self.programs.log_refusal = Some(log_refusal);
        self.programs.daemon = Some(daemon);
        self.programs.is_allowed |= allow_remote;
    }

    /// Serves the instances of this node's daemon, at this listener too.
    ///
    /// # Errors
    /// The listener cannot be used.
    pub fn serve_instances(
        &mut self,
        listener: std::net::TcpListener,
        host: Arc<dyn Host>,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let listener = Listener {
            address: listener.local_addr()?,
            socket: TcpListener::from_std(listener)?,
            guard: Guard::new(Tokens::default(), None),
            tls: None,
            is_private: true,
        };
        self.private = Some((listener, Arc::new(Tenants::new(host))));
        Ok(())
    }

    /// The URL of the live page, if the gateway has a public listener.
    #[must_use]
    pub fn url(&self) -> Option<String> {
        let listener = self.public.as_ref()?;
        let scheme = if listener.tls.is_some() {
            "https"
        } else {
            "http"
        };
        Some(format!("{scheme}://{}/", listener.address))
    }

    /// Returns a future that serves a node until it closes, and a handle to drain it first.
    pub fn serve(self, node: Node) -> (impl Future<Output = ()>, Drain) {
        let examiner = self.examiner(&node);
        let (private, tenants) = self.private.unzip();
        let listeners: Vec<Listener> = self.public.into_iter().chain(private).collect();
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        // A daemon keeps a share for its programs. Each listener has its own, so idle clients at one cannot starve the other.
        let shares = listeners.len() + usize::from(tenants.is_some());
        let limits = limits(files / shares.max(1));
        let api = Api::new(
            node.clone(),
            self.expects_others,
            self.public_url,
            self.programs,
            examiner,
            limits,
        );
        let shared = Drain {
            api: Arc::new(api),
            sessions: Arc::new(transports::Sessions::new(node.memory())),
            tenants,
            connected: Arc::default(),
        };
        let drain = shared.clone();
        let serving = async move {
            let pruning = async {
                // Many daemons never have a client, and until one comes there is nothing to prune.
                shared.api.sample_rates();
                while timeout(rates::INTERVAL, shared.connected.notified())
                    .await
                    .is_err()
                {
                    shared.api.sample_rates();
                }
                let mut ticks = interval(PRUNE_INTERVAL);
                loop {
                    ticks.tick().await;
                    shared.apis().for_each(|api| api.prune());
                    shared.api.sample_rates();
                }
            };
            let renewing = async {
                match self.keys.and_then(|keys| keys.certificate) {
                    Some(certificate) => certificate.follow(&node).await,
                    None => std::future::pending().await,
                }
            };
            let accepting = listeners
                .iter()
                .map(|listener| listener.accept(&shared, limits.all, &self.history));
            tokio::select! {
                biased;
                _ = node.closed() => {}
                () = pruning => {}
                () = renewing => {}
                () = self.history.follow(&node) => {}
                () = shared.api.follow_standing() => {}
                _ = join_all(accepting), if !listeners.is_empty() => {}
            }
        };
        (serving, drain)
    }
}

impl Listener {
    async fn accept(&self, shared: &Drain, connections: usize, history: &History) {
        let slots = Arc::new(Semaphore::new(connections));
        let health_slots = Arc::new(Semaphore::new(HEALTH_CONNECTIONS));
        let mut refusals = Refusals::default();
        loop {
            match self.socket.accept().await {
                Ok((stream, client)) => {
                    let client = listening::unmapped(client);
                    let memory = shared.api.node.memory();
                    let problem = if !memory.admits(Share::Clients, self.connection_bytes()) {
                        out_of_memory(memory, Share::Clients)
                    } else if let Ok(slot) = Arc::clone(&slots).try_acquire_owned() {
                        self.spawn_connection(stream, client, shared, slot, None);
                        continue;
                    } else {
                        history.note_refusal();
                        Problem::too_many_connections()
                    };
                    if let Ok(slot) = Arc::clone(&health_slots).try_acquire_owned() {
                        self.spawn_connection(stream, client, shared, slot, Some(problem));
                    } else {
                        refusals.add(stream, self.tls.clone(), problem).await;
                    }
                }
                // There are too many open files, or the client has gone already.
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    fn connection_bytes(&self) -> usize {
        CONNECTION_BYTES + self.tls.as_ref().map_or(0, |_| TLS_BYTES)
    }

    /// A connection with a `refusal` is beyond a limit, and serves only a health check or a scrape.
    fn spawn_connection(
        &self,
        stream: TcpStream,
        client: SocketAddr,
        shared: &Drain,
        slot: OwnedSemaphorePermit,
        refusal: Option<Problem>,
    ) {
        shared.connected.notify_one();
        // Small responses must not wait for Nagle's algorithm.
        let _ = stream.set_nodelay(true);
        // It fails only if the client has gone already.
        let _ = enable_keepalive(&stream);
        let connection = Connection {
            client,
            server: stream.local_addr().unwrap_or(self.address),
            api: Arc::clone(&shared.api),
            tenants: shared.tenants.clone(),
            sessions: Arc::clone(&shared.sessions),
            guard: self.guard.clone(),
            is_private: self.is_private,
            refusal,
            owner: OnceCell::new(),
            grant: Mutex::default(),
            responding: Responding::default(),
            expires_at: watch::Sender::new(None),
        };
        let tls = self.tls.clone();
        let within = connection.header_timeout();
        let memory = (shared.api.node.memory()).charge(Share::Clients, self.connection_bytes());
        tokio::spawn(async move {
            // A client that writes late must still learn that nothing was sent.
            if let Some(problem) = &connection.refusal
                && timeout(PROBE_SPEAKS_WITHIN, stream.peek(&mut [0]))
                    .await
                    .is_err()
            {
                return refuse(stream, tls, problem.clone()).await;
            }
            let stream = ClientSocket::new(stream, &connection.responding);
            match tls {
                None => connection.serve(stream).await,
                Some(tls) => {
                    if let Ok(Ok(stream)) = timeout(within, tls.accept(stream, client)).await {
                        connection.serve(stream).await;
                    }
                }
            }
            drop((slot, memory));
        });
    }
}

/// The limits on connections, for a process that may open `files` files.
fn limits(files: usize) -> ConnectionLimits {
    let all = (files - RESERVED_FILES.min(files / 2)).min(CONNECTIONS_MAX);
    let lasting = all - SPARE_CONNECTIONS.min(all / 4);
    let callers = lasting.min(CALLERS_MAX);
    ConnectionLimits {
        all,
        lasting,
        callers,
        // However many visitors come, a quarter of the callers still find a connection.
        visitors: lasting - callers / 4,
    }
}

/// Lets the HTTP workers of a gateway end their jobs before its node leaves.
#[derive(Clone)]
pub struct Drain {
    sessions: Arc<transports::Sessions>,
    api: Arc<Api>,
    tenants: Option<Arc<Tenants>>,
    /// Notified of each connection.
    connected: Arc<Notify>,
}

impl Drain {
    /// Fails the restart check of all other nodes if this one is an elector, until the future is dropped.
    pub async fn announce(&self) -> Infallible {
        let node = &self.api.node;
        if node.own_elector().is_none() {
            return pending().await;
        }
        sleep(ANNOUNCES_STOP_AFTER).await;
        // A node that cannot hold the role stops all the same.
        let _inbox = node.register(STOPPING_ROLE).await;
        pending().await
    }

    /// Stops accepting jobs; returns how many have a ticket or, without any, are held by workers.
    ///
    /// Workers get further jobs only while there are tickets, whose jobs would end with the node.
    #[must_use]
    pub fn begin(&self) -> usize {
        self.api.announce_stop();
        match self.api.tickets.close() {
            0 => self.stop_workers(),
            tickets => tickets,
        }
    }

    /// Hands out no more jobs; returns how many the workers have.
    fn stop_workers(&self) -> usize {
        self.apis().map(|api| api.begin_drain()).sum()
    }

    /// Resolves when the clients that can move have moved, the jobs of tickets have ended or stalled, the workers have no job, the owners of unique roles know of their loss, and the nodes of instances have left. Cancel safe.
    pub async fn finished(&self) {
        let (has_moved, had_jobs) = join(self.api.clients_moved(), self.jobs_ended()).await;
        let apis = Vec::from_iter(self.apis());
        let surrendered = join_all(apis.iter().map(|api| api.surrender_claims()));
        join(surrendered, self.api.jobs.detach()).await;
        if let jobs @ 1.. = self.api.tickets.unfinished() {
            tracing::warn!(
                jobs,
                "the node stops, and cancels the unfinished jobs of its tickets"
            );
        }
        self.api.movers.dismiss();
        if had_jobs || has_moved {
            sleep(FLUSH_DELAY).await;
        }
        // The first node is the gateway's own, which the caller shuts down.
        let nodes: Vec<Node> = self.apis().skip(1).map(|api| api.node.clone()).collect();
        let leaving = nodes
            .iter()
            .map(|node| node.shutdown_within(INSTANCE_DRAIN_TIMEOUT));
        join_all(leaving).await;
    }

    /// Closes the WebSockets once the node has left, because the exit of the process would cut them off without a close code. It waits only briefly.
    pub async fn close_websockets(&self) {
        let is_exiting = &self.sessions.is_exiting;
        let closing = async {
            self.api.node.closed().await;
            is_exiting.send_replace(true);
            is_exiting.closed().await;
        };
        if !is_exiting.is_closed() {
            let _ = timeout(FLUSH_DELAY, closing).await;
        }
    }

    /// Waits for the jobs that would be lost with the node, and returns whether there were any.
    async fn jobs_ended(&self) -> bool {
        let mut had_jobs = self.api.tickets.unfinished() > 0;
        self.api.tickets.drain().await;
        self.stop_workers();
        for api in self.apis() {
            had_jobs |= api.jobs.earlier_jobs_ended().await;
        }
        // The jobs that have just ended may have submitted next steps with tickets of their own.
        if self.apis().any(|api| api.jobs.has_next_steps()) {
            self.api.tickets.drain().await;
        }
        for api in self.apis() {
            api.jobs.drained().await;
        }
        had_jobs
    }

    /// The node's own resources, and then those of the instances.
    fn apis(&self) -> impl Iterator<Item = Arc<Api>> + use<> {
        let instances = self.tenants.as_ref().map(|tenants| tenants.all());
        std::iter::once(Arc::clone(&self.api)).chain(instances.unwrap_or_default())
    }
}

/// The connections that are being refused, oldest first. Each holds a descriptor until its client has read the response.
#[derive(Default)]
struct Refusals(VecDeque<JoinHandle<()>>);

impl Refusals {
    /// Refuses a connection. At the limit, it first closes the oldest one.
    async fn add(&mut self, stream: TcpStream, tls: Option<Tls>, problem: Problem) {
        self.0.retain(|refusal| !refusal.is_finished());
        if self.0.len() >= REFUSALS_MAX
            && let Some(mut oldest) = self.0.pop_front()
            && timeout(CROWDED_REFUSAL_TIMEOUT, &mut oldest).await.is_err()
        {
            oldest.abort();
            // Its descriptor is free once the task has ended.
            let _ = oldest.await;
        }
        self.0.push_back(tokio::spawn(refuse(stream, tls, problem)));
    }
}

/// Responds with 503 to a connection beyond the limit.
async fn refuse(stream: TcpStream, tls: Option<Tls>, problem: Problem) {
    let responding = async {
        match tls {
            Some(tls) => {
                let client = listening::unmapped(stream.peer_addr()?);
                respond_busy(tls.accept(stream, client).await?, &problem).await
            }
            None => respond_busy(stream, &problem).await,
        }
    };
    // The client may not read it.
    let _ = timeout(REFUSAL_TIMEOUT, responding).await;
}

async fn respond_busy(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    problem: &Problem,
) -> io::Result<u64> {
    let body = problem.body();
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\nContent-Length: {}\r\nRetry-After: 1\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Unread input would reset the connection before the client has read the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn idle_clients_that_are_refused_hold_few_descriptors_and_get_their_response() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut refusals = Refusals::default();
        let mut clients = Vec::new();
        for _ in 0..4 * REFUSALS_MAX {
            clients.push(TcpStream::connect(address).await.unwrap());
            let stream = listener.accept().await.unwrap().0;
            refusals
                .add(stream, None, Problem::too_many_connections())
                .await;
            let tasks = tokio::runtime::Handle::current()
                .metrics()
                .num_alive_tasks();
            assert!(tasks <= REFUSALS_MAX, "{tasks} connections are open");
        }
        for mut client in clients {
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 503"), "{response:?}");
        }
    }
}
