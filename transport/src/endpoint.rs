//! One UDP socket, its QUIC endpoint, and the links over it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use quinn::{Connecting, Endpoint, Incoming, Runtime};
use rolecast_membership::NodeId;
use socket2::{Domain, Protocol, Type};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument as _;

use crate::coarse_timers::CoarseTimers;
use crate::config::{BindError, Socket, TransportConfig};
use crate::dials::{Dials, FreshPorts};
use crate::event::{DialError, Events, TransportEvent};
use crate::knock::Knocks;
use crate::problem::{Problem, code};
use crate::quic::{Settings, enlarge_buffers};
use crate::receive_first::ReceiveFirst;
use crate::setup::{AnnouncedLink, Setup};
use crate::shared::{Executor, Shared, Tasks, lock};
#[cfg(any(target_os = "linux", target_os = "android"))]
use crate::socket::SystemSocket;
use crate::timing::{ANSWER, DRAIN, DRAIN_IN_ORDER, LATE, LINGER, SETUP};
use crate::version::Version;

/// One UDP socket with one QUIC endpoint on it, and at most one link to each node.
///
/// Dropping it closes every link at once; [`Transport::close`] does so in good order.
///
/// ```
/// use rolecast_transport::{StreamKind, MeshSecret, NodeKey, Transport, TransportConfig, TransportEvent, Trust};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let secret = MeshSecret::generate();
/// let start = || {
///     let trust = Trust::from_secret(&secret, &NodeKey::generate());
///     Transport::bind(TransportConfig::new(([127, 0, 0, 1], 0).into(), trust, 1))
/// };
/// let (alice, mut to_alice) = start()?;
/// let (bob, mut to_bob) = start()?;
/// alice.dial(bob.local_addr(), Some(bob.node_id()));
///
/// let mut events = Vec::new();
/// to_alice.recv_many(&mut events, 16).await;
/// let Some(TransportEvent::LinkUp { link, .. }) = events.pop() else { panic!() };
/// link.send_frame(StreamKind::Data, "hel".into(), "lo".into());
///
/// while !matches!(events.last(), Some(TransportEvent::Frame { bytes, .. }) if bytes == "hello") {
///     to_bob.recv_many(&mut events, 16).await;
/// }
/// # Ok(())
/// # }
/// ```
pub struct Transport {
    shared: Arc<Shared>,
    endpoint: Endpoint,
    fresh_ports: FreshPorts,
    knocks: Arc<Knocks>,
    settings: Arc<Settings>,
    local_addr: SocketAddr,
}

impl Transport {
    /// Binds the socket and starts to accept. Must be called inside a tokio runtime.
    pub fn bind(config: TransportConfig) -> Result<(Transport, Events), BindError> {
        Transport::bind_speaking(config, Version::OWN, Version::OWN.alpn())
    }

    /// As [`Transport::bind`], for a node of this version that offers these protocols.
    pub(crate) fn bind_speaking(
        config: TransportConfig,
        version: Version,
        alpn: Vec<Vec<u8>>,
    ) -> Result<(Transport, Events), BindError> {
        let runtime = Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        let settings = Arc::new(Settings::new(&config, alpn).map_err(BindError::Tls)?);
        let tasks = match &config.socket {
            Socket::Abstract { runtime, .. } => Executor::Given(runtime.clone()),
            Socket::Bind(_) | Socket::Bound(_) => Executor::Tokio(runtime),
        };
        let shared = Arc::new(Shared::new(&config, version, Tasks(tasks)));
        let is_abstract = matches!(config.socket, Socket::Abstract { .. });
        let (socket, quic_runtime) = open(config.socket, &shared.dials)?;
        let local_addr = socket.local_addr()?;
        let fresh_ports = FreshPorts::new((!is_abstract).then_some(local_addr));
        let endpoint = Endpoint::new_with_abstract_socket(
            settings.endpoint.clone(),
            Some(settings.server.clone()),
            socket,
            ReceiveFirst::over(quic_runtime),
        )?;
        let accept = accept(endpoint.clone(), shared.clone(), settings.clone());
        // The current span names the node in every log line about its connections.
        shared.tasks.spawn(accept.in_current_span());
        let events = Events::new(shared.clone());
        let transport = Transport {
            shared,
            endpoint,
            fresh_ports,
            knocks: Arc::default(),
            settings,
            local_addr,
        };
        Ok((transport, events))
    }

    /// The address that the socket is bound to.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// This node's identity.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.shared.node_id
    }

    /// Starts one attempt to open a link to the node at this address, which must be `expected` if that is given.
    ///
    /// The outcome is a `LinkUp` or a `DialFailed` event, at once if the system has no route, after five seconds at the latest if there is no answer, and after twenty if there is one.
    /// There is neither if the attempt ended because there is, or is just coming up, another connection to the same node, or if a dial to this address was already in progress.
    /// After repeated dials without an answer, every other attempt comes from a fresh port.
    pub fn dial(&self, addr: SocketAddr, expected: Option<NodeId>) {
        let Some(begun) = self.shared.dials.begin(addr) else {
            return;
        };
        let known = lock(&self.shared.packet_sizes).of(addr);
        let config = self.settings.dialling(addr, known);
        let fresh = begun.from_fresh_port.then(|| {
            self.fresh_ports
                .for_dial(addr, &self.settings.endpoint, &self.shared.dials)
        });
        let endpoint = fresh.flatten().unwrap_or_else(|| self.endpoint.clone());
        let connecting = endpoint
            .connect_with(config, addr, &self.shared.trust.server_name())
            .map_err(|error| Problem::Unreachable(error.to_string()));
        let to = Remote {
            addr,
            expected,
            no_route: Some(begun.no_route),
        };
        let dial = dial(self.shared.clone(), connecting, to);
        self.shared.tasks.spawn(dial.in_current_span());
    }

    /// Tries for half a second to reach any node at this address, even while a dial to it is in progress.
    ///
    /// The outcome is a `LinkUp` or a `KnockAnswered` event. A failure is not reported.
    pub fn knock(&self, addr: SocketAddr) {
        let Some(knock) = self.knocks.begin(addr) else {
            return;
        };
        let config = self.settings.knocking(addr);
        let name = self.shared.trust.server_name();
        if let Ok(connecting) = self.endpoint.connect_with(config, addr, &name) {
            let knock = knock.run(self.shared.clone(), connecting);
            self.shared.tasks.spawn(knock.in_current_span());
        }
    }

    /// Closes a link if its credential is revoked or has expired, or if its CA is not trusted any more.
    pub fn review(&self, link: &crate::Link) {
        link.review(&self.shared.trust);
    }

    /// The executor of the transport's tasks, which the driver may use too.
    #[must_use]
    pub fn tasks(&self) -> Tasks {
        self.shared.tasks.clone()
    }

    /// Hands the frames that were queued by [`Link::queue_frame`](crate::Link::queue_frame) to QUIC.
    ///
    /// Whatever QUIC does not accept at once is sent later without another call.
    pub fn flush(&self) {
        self.shared.flush();
    }

    #[cfg(test)]
    pub(crate) fn is_dialling(&self) -> bool {
        !self.shared.dials.are_over()
    }

    /// Closes every link as [`Link::close`](crate::Link::close) does, tells peers why, and waits until they know or three seconds have passed.
    ///
    /// [`Events`] then ends after its last event.
    pub async fn close(&self, reason: &str) {
        for link in self.shared.stop() {
            link.close_when_flushed(code::CLOSING, reason);
        }
        let mut writers = self.shared.writers.subscribe();
        let gone = writers.wait_for(|writers| *writers == 0);
        let in_order = timeout(LINGER, gone).await.is_ok();
        self.endpoint.close(code::CLOSING, reason.as_bytes());
        self.fresh_ports.close(code::CLOSING, reason.as_bytes());
        let patience = if in_order { DRAIN_IN_ORDER } else { DRAIN };
        let idle = async {
            self.endpoint.wait_idle().await;
            self.fresh_ports.wait_idle().await;
        };
        let drained = timeout(patience, idle).await.is_ok();
        tracing::debug!(in_order, drained, "transport closed");
        self.shared.queue.close();
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        let reason = b"the node is gone";
        self.endpoint.close(code::CLOSING, reason);
        self.fresh_ports.close(code::CLOSING, reason);
        self.shared.queue.close();
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport")
            .field("node_id", &self.shared.node_id)
            .field("local_addr", &self.local_addr)
            .finish_non_exhaustive()
    }
}

/// A socket and the runtime that goes with it.
pub(crate) type Opened = (Arc<dyn quinn::AsyncUdpSocket>, Arc<dyn Runtime>);

fn open(socket: Socket, dials: &Arc<Dials>) -> Result<Opened, BindError> {
    let socket = match socket {
        Socket::Abstract { socket, runtime } => return Ok((socket, runtime)),
        Socket::Bound(socket) => socket,
        Socket::Bind(addr) => bind(addr).map_err(|error| BindError::of(addr, error))?,
    };
    Ok(system(socket, dials)?)
}

/// Wraps a system socket, which reports addresses without a route to `dials`.
#[cfg_attr(
    not(any(target_os = "linux", target_os = "android")),
    expect(unused_variables, reason = "quinn's sockets do not tell")
)]
pub(crate) fn system(socket: UdpSocket, dials: &Arc<Dials>) -> io::Result<Opened> {
    enlarge_buffers(&socket)?;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let socket = SystemSocket::over(socket, dials.clone())?;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let socket = quinn::TokioRuntime.wrap_udp_socket(socket)?;
    Ok((socket, Arc::new(CoarseTimers::new())))
}

/// Binds a socket; on the unspecified IPv6 address it accepts IPv4 too, which is not the default on every system.
pub(crate) fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
    if addr.is_ipv4() {
        return UdpSocket::bind(addr);
    }
    let socket = socket2::Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP))?;
    if addr.ip().is_unspecified() {
        // Some systems do not support dual-stack sockets.
        let _ = socket.set_only_v6(false);
    }
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

/// Accepts incoming connections until the endpoint is closed.
async fn accept(endpoint: Endpoint, shared: Arc<Shared>, settings: Arc<Settings>) {
    let most = shared.limits.handshakes_max;
    let handshakes = Arc::new(Semaphore::new(most));
    let guests = Arc::new(Guests::default());
    // A process with a credential only dials.
    let is_deaf = shared.trust.may().is_guest();
    while let Some(incoming) = endpoint.accept().await {
        if is_deaf {
            incoming.ignore();
            continue;
        }
        let Ok(permit) = handshakes.clone().try_acquire_owned() else {
            incoming.refuse();
            continue;
        };
        // Under load, a dialler has to validate its address with one more round trip.
        let crowded = handshakes.available_permits() < most / 2;
        if crowded && !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        // Many connections from one network must not lock the others out.
        let most_of_one = if crowded { (most / 8).max(1) } else { most };
        let addr = canonical(incoming.remote_address()).ip();
        let Some(guest) = guests.admit(addr, most_of_one) else {
            incoming.refuse();
            continue;
        };
        let tasks = shared.tasks.clone();
        let shared = shared.clone();
        let settings = settings.clone();
        // Slow handshakes must not lock other diallers out.
        let patience = if crowded { ANSWER } else { SETUP };
        let answer = async move {
            let announced = answer(&shared, incoming, &settings, patience).await;
            drop((permit, guest));
            if let Some(announced) = announced {
                announced.start();
            }
        };
        tasks.spawn(answer.in_current_span());
    }
    if !shared.closing.load(Ordering::Relaxed) {
        // The socket cannot be read any more, and the driver has to learn of it.
        shared.queue.close();
    }
}

/// Runs the handshake of an incoming connection, and reports a refusal.
async fn answer(
    shared: &Arc<Shared>,
    incoming: Incoming,
    settings: &Settings,
    patience: Duration,
) -> Option<AnnouncedLink> {
    let addr = canonical(incoming.remote_address());
    let known = lock(&shared.packet_sizes).of(addr);
    let config = Arc::new(settings.answering(addr, known));
    let connecting = incoming.accept_with(config).map_err(Problem::from);
    let from = Remote {
        addr,
        expected: None,
        no_route: None,
    };
    match shake_hands(shared, connecting, from, patience).await {
        Ok(announced) => announced,
        Err(problem) => {
            match problem.as_refusal() {
                Some(why) => {
                    // Each process and each attempt may come from another port.
                    let host = SocketAddr::new(addr.ip(), 0);
                    if shared.refusals.one_more(host, &why.to_string()) {
                        tracing::warn!(%addr, %why, "incoming connection refused");
                    } else {
                        tracing::debug!(%addr, %why, "incoming connection refused");
                    }
                    shared
                        .queue
                        .push_minor(TransportEvent::Refused { addr, why });
                }
                None => tracing::debug!(%addr, ?problem, "incoming connection given up"),
            }
            None
        }
    }
}

/// Runs one dial to its outcome.
async fn dial(shared: Arc<Shared>, connecting: Result<Connecting, Problem>, to: Remote) {
    let addr = to.addr;
    let outcome = shake_hands(&shared, connecting, to, SETUP).await;
    let answered = !matches!(outcome, Err(Problem::TimedOut));
    shared.dials.end(addr, answered);
    match outcome {
        Ok(Some(announced)) => announced.start(),
        Ok(None) => tracing::debug!(%addr, "dial ended: there is another connection to that node"),
        Err(problem) => {
            let why = match problem.as_dial_error() {
                DialError::AnotherMesh if shared.trust.may().is_guest() => {
                    DialError::RefusedByPeer(
                        "the credential is of another mesh or of a retired secret".to_owned(),
                    )
                }
                // TLS's own words change with every second, and speak of a certificate.
                DialError::RefusedByPeer(why)
                    if shared.trust.may().is_guest() && why.starts_with("it has expired") =>
                {
                    DialError::RefusedByPeer(
                        "the credential has expired, by that node's clock".to_owned(),
                    )
                }
                why => why,
            };
            log_failed_dial(&shared, addr, &why);
            shared.queue.push(TransportEvent::DialFailed { addr, why });
        }
    }
}

/// Logs a permanent failure as a rate-limited warning, and a peer that is merely absent at debug level.
fn log_failed_dial(shared: &Shared, addr: SocketAddr, why: &DialError) {
    let lasts = matches!(
        why,
        DialError::AnotherMesh
            | DialError::RefusedByPeer(_)
            | DialError::CertificateRefused(_)
            | DialError::Version(_)
            | DialError::DuplicateIdentity
            | DialError::Violation(_)
    );
    if lasts && shared.obstacles.one_more(addr, &why.to_string()) {
        tracing::warn!(%addr, %why, "dial failed");
    } else {
        tracing::debug!(%addr, %why, "dial failed");
    }
}

/// The other end of a handshake.
struct Remote {
    addr: SocketAddr,
    /// The id that the peer must have, if it is known.
    expected: Option<NodeId>,
    /// The channel that reports a missing route, if this end dials.
    no_route: Option<oneshot::Receiver<String>>,
}

async fn shake_hands(
    shared: &Arc<Shared>,
    connecting: Result<Connecting, Problem>,
    Remote {
        addr,
        expected,
        no_route,
    }: Remote,
    patience: Duration,
) -> Result<Option<AnnouncedLink>, Problem> {
    let started = Instant::now();
    let deadline = started + patience;
    let mut connecting = connecting?;
    let dialled = no_route.is_some();
    let no_route = async {
        match no_route {
            Some(no_route) => no_route.await.ok(),
            None => None,
        }
    };
    let answer = timeout_at(started + ANSWER, connecting.handshake_data());
    let answered = tokio::select! {
        biased;
        answer = answer => answer.is_ok(),
        Some(why) = no_route => return Err(Problem::NoRoute(why)),
    };
    let connected = if answered {
        timeout_at(deadline, connecting).await.ok()
    } else {
        None
    };
    if connected.is_none() || started.elapsed() >= LATE {
        lock(&shared.packet_sizes).forget(addr);
    }
    let connection = connected.ok_or(Problem::TimedOut)??;
    let setup = Setup {
        shared: shared.clone(),
        connection,
        addr,
        dialled,
    };
    setup.run(expected, deadline).await
}

/// A dual-stack socket reports IPv4 peers with mapped IPv6 addresses; this converts them back.
fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// The handshakes in progress, counted by source network, so that one network cannot lock the others out.
#[derive(Default)]
pub(crate) struct Guests(Mutex<BTreeMap<IpAddr, usize>>);

/// One handshake, which is counted until this is dropped.
pub(crate) struct Guest {
    guests: Arc<Guests>,
    from: IpAddr,
}

impl Guests {
    /// Admits a handshake, unless `most` from the same network are in progress.
    pub(crate) fn admit(self: &Arc<Self>, addr: IpAddr, most: usize) -> Option<Guest> {
        let from = match addr {
            IpAddr::V4(_) => addr,
            // A host with one IPv6 address usually has the whole /64.
            IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
        };
        let mut guests = lock(&self.0);
        let count = guests.entry(from).or_default();
        if *count >= most {
            return None;
        }
        *count += 1;
        drop(guests);
        let guests = Arc::clone(self);
        Some(Guest { guests, from })
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut guests = lock(&self.guests.0);
        if let Entry::Occupied(mut count) = guests.entry(self.from) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_network_has_no_more_than_its_share_until_a_handshake_ends() {
        let guests = Arc::new(Guests::default());
        let admit = |addr: &str| guests.admit(addr.parse().expect("an address"), 2);
        let first = admit("2001:db8::1");
        let second = admit("2001:db8::2");
        assert!(first.is_some() && second.is_some());
        assert!(admit("2001:db8::ffff:3").is_none());
        assert!(admit("2001:db8:0:1::3").is_some() && admit("10.0.0.1").is_some());
        drop(first);
        assert!(admit("2001:db8::4").is_some());
        drop(second);
        assert!(lock(&guests.0).is_empty());
    }
}
