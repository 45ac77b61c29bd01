//! Accepts the connections at one listener, within the limits on descriptors and memory.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::internal::{NodeExt as _, Share};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::connection::Connection;
use super::drain::Drain;
use super::listening;
use super::refusals::{Refusals, refuse};
use super::socket::{ClientSocket, Responding, enable_keepalive};
use super::tls::Tls;
use crate::api::ConnectionLimits;
use crate::auth::guard::Guard;
use crate::daemon::sockets::SocketTable;
use crate::history::History;
use crate::http::budget::out_of_memory;
use crate::http::problem::Problem;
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

/// One listening socket, with its TLS and authorization settings.
pub(super) struct Listener {
    pub(super) socket: TcpListener,
    pub(super) address: SocketAddr,
    pub(super) guard: Guard,
    /// Present if it has started without a token, and so admits clients by their users.
    pub(super) client_sockets: Option<SocketTable>,
    pub(super) tls: Option<Tls>,
    pub(super) is_private: bool,
}

impl Listener {
    pub(super) async fn accept(&self, shared: &Drain, connections: usize, history: &History) {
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

    /// The user at the other end of a connection, if that matters and is known.
    fn user_of(&self, stream: &TcpStream, client: SocketAddr) -> Option<u32> {
        let table = self.client_sockets.as_ref()?;
        let user = table.user_of(client, stream.local_addr().ok()?)?;
        // After a reset, the same addresses may belong to a later connection of another user.
        stream.peer_addr().is_ok().then_some(user)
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
            user: self.user_of(&stream, client),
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
pub(super) fn limits(files: usize) -> ConnectionLimits {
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
