//! The transport: its sockets, its connections, and the loop that connects them.
//!
//! It has no task and no lock. Everything happens in the calls of its owner, the node's driver:
//!
//! 1. [`Transport::poll_recv_many`] empties the sockets into QUIC, fires the timers, and takes frames out of QUIC's buffers.
//! 2. The driver handles the frames, and queues others.
//! 3. [`Transport::flush`] hands those to QUIC, and sends its packets.
//!
//! In each step the connections take turns, and the work is bounded.
//! Receiving comes first, because a packet that finds the socket full is lost, while one that is not sent yet only waits.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use std::{fmt, io};

use bytes::Bytes;
use quinn_proto::{ClientConfig, ConnectError, ConnectionHandle, DatagramEvent, Incoming, VarInt};
use rolecast_membership::NodeId;
use slab::Slab;

use crate::accept::Admission;
use crate::config::{BindError, Socket, TransportConfig};
use crate::connection::{Connection, State};
use crate::dials::REMEMBERED_MAX;
use crate::event::{StreamKind, TransportEvent};
use crate::link::{CloseCode, Link, LinkState, LinkStats};
use crate::port::Port;
use crate::problem::{Problem, code};
use crate::quic::Settings;
use crate::ready::ReadyQueue;
use crate::setup::{Origin, Setup};
use crate::shared::Shared;
use crate::socket::{self, DatagramSocket, Received, SystemSocket};
use crate::timers::Timers;
use crate::timing::DRAIN;
use crate::version::Version;

/// One UDP socket with one QUIC endpoint on it, and at most one link to each node.
///
/// It makes progress only while it is polled for events.
/// If it is dropped before [`Transport::close`] has ended, its peers are not told, as in a crash.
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
/// let mut alice = start()?;
/// let mut bob = start()?;
/// alice.dial(bob.local_addr(), Some(bob.node_id()));
///
/// tokio::spawn(async move {
///     let mut events = Vec::new();
///     while alice.recv_many(&mut events, 16).await {
///         for event in events.drain(..) {
///             if let TransportEvent::LinkUp { link, .. } = event {
///                 alice.send_frame(&link, StreamKind::Data, "hel".into(), "lo".into());
///             }
///         }
///     }
/// });
///
/// let mut events = Vec::new();
/// while !matches!(events.last(), Some(TransportEvent::Frame { bytes, .. }) if bytes == "hello") {
///     bob.recv_many(&mut events, 16).await;
/// }
/// # Ok(())
/// # }
/// ```
pub struct Transport {
    shared: Shared,
    settings: Settings,
    local_addr: SocketAddr,
    is_simulated: bool,
    /// The node's own port is [`OWN_PORT`], and the others are fresh ports for dials.
    ports: Slab<Port>,
    connections: Slab<Box<Connection>>,
    /// The dials that QUIC has refused. They stay in progress until the next poll, so that many dials to one address fail once.
    unstarted: Vec<(Origin, SocketAddr, ConnectError)>,
    timers: Timers,
    /// The connections that have to be updated.
    changed: ReadyQueue,
    /// The links that may have frames to read, for each stream.
    readable: [ReadyQueue; 3],
    /// The links with written bytes that have not been reported.
    unreported: ReadyQueue,
    unreported_bytes: usize,
    phase: Phase,
    received: Vec<Received>,
    /// The packets of one call to the socket.
    packets: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The links send what is queued.
    Closing,
    /// All connections are closed, and tell the peers that have not noticed.
    Draining {
        until: Instant,
    },
    /// The sockets are closed.
    Ended,
}

/// How many more frames of each stream one poll may return.
type Quota = [usize; 3];

impl Transport {
    /// Binds the socket. Must be called inside a tokio runtime.
    pub fn bind(config: TransportConfig) -> Result<Transport, BindError> {
        Transport::bind_speaking(config, Version::OWN, Version::OWN.alpn())
    }

    /// As [`Transport::bind`], for a node of this version that offers these protocols.
    pub(crate) fn bind_speaking(
        config: TransportConfig,
        version: Version,
        alpn: Vec<Vec<u8>>,
    ) -> Result<Transport, BindError> {
        tokio::runtime::Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        let settings = Settings::new(&config, alpn).map_err(BindError::Tls)?;
        let shared = Shared::new(&config, version);
        let is_simulated = matches!(config.socket, Socket::Simulated(_));
        let socket: Box<dyn DatagramSocket> = match config.socket {
            Socket::Simulated(socket) => socket,
            Socket::Bound(socket) => Box::new(SystemSocket::new(socket)?),
            Socket::Bind(addr) => {
                let socket = socket::bind(addr).map_err(|error| BindError::of(addr, error))?;
                Box::new(SystemSocket::new(socket)?)
            }
        };
        let timers = if is_simulated {
            Timers::of_simulation(config.clock)
        } else {
            Timers::of_system()
        };
        let local_addr = socket.local_addr();
        let port = Port::new(socket, &settings.endpoint, Some(&settings.server));
        Ok(Transport {
            shared,
            settings,
            local_addr,
            is_simulated,
            ports: Slab::from_iter([(OWN_PORT, port)]),
            connections: Slab::new(),
            unstarted: Vec::new(),
            timers,
            changed: ReadyQueue::default(),
            readable: Default::default(),
            unreported: ReadyQueue::default(),
            unreported_bytes: 0,
            phase: Phase::Open,
            received: Vec::new(),
            packets: Vec::new(),
        })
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
    pub fn dial(&mut self, addr: SocketAddr, expected: Option<NodeId>) {
        let Some(begun) = self.shared.dials.begin(addr) else {
            return;
        };
        let config = (self.settings).dialling(addr, self.shared.packet_sizes.of(addr));
        let fresh = begun.from_fresh_port.then(|| self.fresh_port_for(addr));
        let port = fresh.flatten().unwrap_or(OWN_PORT);
        self.connect(port, config, addr, Origin::Dial { expected });
    }

    /// Tries for half a second to reach any node at this address, even while a dial to it is in progress.
    ///
    /// A dial repeats its first packet after one second and after three, so it is slow to find a node that starts meanwhile.
    /// The outcome of a knock is a `LinkUp` or a `KnockAnswered` event. A failure is not reported.
    pub fn knock(&mut self, addr: SocketAddr) {
        if self.shared.dials.begin_knock(addr) {
            self.connect(OWN_PORT, self.settings.knocking(addr), addr, Origin::Knock);
        }
    }

    /// Queues one frame, whose bytes are `head` followed by `body`; the peer gets them joined.
    ///
    /// Frames of one stream arrive in order.
    /// The caller bounds what it hands in, by [`Written`](TransportEvent::Written) for data and bulk.
    /// A frame larger than the peer's limit for its stream makes the peer close the link.
    pub fn send_frame(&mut self, link: &Link, stream_kind: StreamKind, head: Bytes, body: Bytes) {
        self.change(link, |state, _| state.queue_frame(stream_kind, head, body));
    }

    /// Queues a datagram, which may get lost.
    pub fn send_datagram(&mut self, link: &Link, bytes: Bytes) {
        // One that is larger than the path takes is lost like any other.
        self.change(link, |_, quic| drop(quic.datagrams().send(bytes, true)));
    }

    /// Closes a link with a reason for the peer's log, once what was queued before has arrived there, or one second has passed.
    ///
    /// `LinkDown` with [`LinkEnd::ClosedHere`](crate::LinkEnd::ClosedHere) follows. Further calls have no effect.
    pub fn close_link(&mut self, link: &Link, code: CloseCode, reason: &str) {
        let now = self.timers.now();
        let code = VarInt::from(code.0);
        self.change(link, |state, _| state.close_when_flushed(now, code, reason));
    }

    /// Closes a link if its credential is revoked or has expired, or if its CA is not trusted any more.
    pub fn review(&mut self, link: &Link) {
        let now = self.timers.now();
        let trust = self.shared.trust.clone();
        self.change(link, |state, quic| state.review(quic, now, &trust));
    }

    /// A link's current statistics, which are zero after its end.
    #[must_use]
    pub fn stats(&self, link: &Link) -> LinkStats {
        let connection = self.connections.get(link.slot).filter(
            |connection| matches!(&connection.state, State::Link(state) if state.link.id == link.id),
        );
        let stats = connection.map(|connection| connection.quic.stats());
        stats.map_or_else(LinkStats::default, |stats| LinkStats {
            rtt: stats.path.rtt,
            bytes_sent: stats.udp_tx.bytes,
            packets_sent: stats.path.sent_packets,
            packets_lost: stats.path.lost_packets,
            mtu: stats.path.current_mtu,
        })
    }

    /// Begins to close every link as [`Transport::close_link`] does, and gives up all other connections.
    ///
    /// When the peers know, and after a second and a half at the latest, the socket is closed and the events end.
    pub fn close(&mut self, reason: &str) {
        if self.phase != Phase::Open {
            return;
        }
        self.phase = Phase::Closing;
        let now = self.timers.now();
        for (slot, connection) in &mut self.connections {
            match &mut connection.state {
                State::Link(link) => link.close_when_flushed(now, code::CLOSING, reason),
                State::Setup(setup) => {
                    setup.fail(
                        &mut connection.quic,
                        now,
                        &mut self.shared,
                        Problem::Closing,
                    );
                    connection.state = State::Ended;
                }
                State::Ended => {}
            }
            self.changed.push(slot);
        }
    }

    /// Sends what is queued, up to a bound. The polls for events send the rest.
    pub fn flush(&mut self) {
        if self.changed.is_empty() && !self.has_sender() {
            return;
        }
        let mut now = self.timers.now();
        self.update_changed(now);
        for (_, port) in &mut self.ports {
            let mut cost = 0;
            while cost < SENT_BYTES_MAX
                && let Some(slot) = port.next_sender()
            {
                let connection = &mut self.connections[slot];
                let fitting = BURST_BYTES_MAX / usize::from(connection.quic.current_mtu());
                let count = port.socket.segments_max().min(fitting);
                self.packets.clear();
                if let Some(transmit) = connection.quic.poll_transmit(now, count, &mut self.packets)
                {
                    cost += transmit.size.max(CALL_COST_BYTES);
                    let sent = port.send(transmit, &self.packets);
                    if let (Err(error), State::Setup(setup)) = (sent, &mut connection.state)
                        && is_no_route(&error)
                    {
                        setup.on_no_route(error.to_string());
                        self.changed.push(slot);
                    }
                    port.sendable.push(slot);
                    now = self.timers.now();
                } else if connection.quic.is_drained() {
                    // QUIC ends a connection whose keys are used up.
                    self.changed.push(slot);
                }
                let deadline = connection.deadline(now, &self.timers);
                self.timers.advance(slot, deadline);
            }
        }
    }

    /// Waits until something has happened, and appends it.
    ///
    /// Urgent events come first, then about `data_frames_max` data frames at most, then a few bulk frames.
    /// A link's `LinkUp` precedes all its other events.
    /// Frames that are not taken hold their senders back through QUIC's flow control.
    ///
    /// Returns `false`, with nothing appended, when the transport has been closed or its socket has failed.
    /// Cancel safe: nothing is lost when the future is dropped.
    pub async fn recv_many(
        &mut self,
        into: &mut Vec<TransportEvent>,
        data_frames_max: usize,
    ) -> bool {
        poll_fn(|cx| self.poll_recv_many(cx, into, data_frames_max)).await
    }

    /// As [`Transport::recv_many`], for callers that poll.
    ///
    /// If there are events, nothing is sent, so that the caller's answers can share packets with QUIC's acknowledgements.
    /// The caller then has to call [`Transport::flush`] soon, or poll until there are none.
    pub fn poll_recv_many(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut Vec<TransportEvent>,
        data_frames_max: usize,
    ) -> Poll<bool> {
        for (origin, addr, error) in self.unstarted.drain(..) {
            let problem = Problem::Unreachable(error.to_string());
            origin.fail(addr, &problem, &mut self.shared);
        }
        let before = into.len();
        let bulk_frames_max = data_frames_max.min(BULK_FRAMES_MAX);
        let mut quota = [CONTROL_FRAMES_MAX, data_frames_max, bulk_frames_max];
        let mut has_more = self.receive(cx, &mut quota, into);
        self.poll_unsent(cx);
        let now = self.timers.now();
        if self.timers.has_due(now) {
            // QUIC expects to send first: a timer could end a connection before its close packet has left, or belong to a peer's former address.
            self.flush();
        }
        while let Some(slot) = self.timers.take_due(now) {
            self.connections[slot].quic.handle_timeout(now);
            self.changed.push(slot);
        }
        self.read_links(now, &mut quota, into);
        if into.len() == before {
            self.flush();
        }
        if into.len() > before || self.unreported_bytes >= self.shared.limits.written_bytes_quiet {
            self.report_written(into);
        }
        if into.len() > before {
            return Poll::Ready(true);
        }
        self.review_phase(now);
        if self.phase == Phase::Ended {
            return Poll::Ready(false);
        }
        // The flush may have filled a socket.
        has_more |= self.poll_unsent(cx);
        if has_more || self.has_work(&quota) || self.poll_timer(cx, now).is_ready() {
            // Unlike a plain wake-up, this lets the runtime poll the sockets first, and wakes no other thread.
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        }
        Poll::Pending
    }

    #[cfg(test)]
    pub(crate) fn is_dialling(&self) -> bool {
        !self.shared.dials.are_over()
    }

    /// Changes a link, unless it has ended.
    fn change(
        &mut self,
        link: &Link,
        change: impl FnOnce(&mut LinkState, &mut quinn_proto::Connection),
    ) {
        if let Some(connection) = self.connections.get_mut(link.slot)
            && let State::Link(state) = &mut connection.state
            && state.link.id == link.id
        {
            change(state, &mut connection.quic);
            self.changed.push(link.slot);
        }
    }

    /// A port that has not dialled this address, and is not the node's own.
    fn fresh_port_for(&mut self, addr: SocketAddr) -> Option<usize> {
        if self.is_simulated || self.phase != Phase::Open {
            return None;
        }
        for (index, port) in &mut self.ports {
            if index != OWN_PORT && port.dialled.len() < REMEMBERED_MAX && port.dialled.insert(addr)
            {
                return Some(index);
            }
        }
        let socket = socket::bind(SocketAddr::new(self.local_addr.ip(), 0))
            .and_then(SystemSocket::new)
            .inspect_err(|error| tracing::debug!(%error, "there is no fresh port"))
            .ok()?;
        let mut port = Port::new(Box::new(socket), &self.settings.endpoint, None);
        port.dialled.insert(addr);
        Some(self.ports.insert(port))
    }

    fn connect(&mut self, port: usize, config: ClientConfig, addr: SocketAddr, origin: Origin) {
        if self.phase != Phase::Open {
            return origin.fail(addr, &Problem::Closing, &mut self.shared);
        }
        let now = self.timers.now();
        let name = self.shared.trust.server_name();
        let endpoint = &mut self.ports[port].endpoint;
        let connected = match (addr, self.local_addr) {
            (SocketAddr::V6(_), SocketAddr::V4(_)) => Err(ConnectError::InvalidRemoteAddress(addr)),
            (SocketAddr::V4(addr), SocketAddr::V6(_)) => {
                let mapped = (addr.ip().to_ipv6_mapped(), addr.port());
                endpoint.connect(now, config, mapped.into(), &name)
            }
            _ => endpoint.connect(now, config, addr, &name),
        };
        match connected {
            Ok((handle, quic)) => self.add(port, handle, quic, Setup::new(origin, addr, now)),
            Err(error) => self.unstarted.push((origin, addr, error)),
        }
    }

    fn accept(&mut self, now: Instant, incoming: Incoming) {
        let port = &mut self.ports[OWN_PORT];
        // A process with a credential only dials.
        if self.shared.trust.may().is_guest() {
            return port.endpoint.ignore(incoming);
        }
        // A dual-stack socket reports IPv4 peers with mapped IPv6 addresses.
        let mut addr = incoming.remote_address();
        addr.set_ip(addr.ip().to_canonical());
        let most = match self.phase {
            Phase::Open => self.shared.limits.handshakes_max,
            _ => 0,
        };
        let is_validated = incoming.remote_address_validated();
        let buffer = &mut self.packets;
        let response = match self.shared.handshakes.admit(addr.ip(), is_validated, most) {
            Admission::Refuse => Some(port.endpoint.refuse(incoming, buffer)),
            Admission::Retry => {
                let retry = port.endpoint.retry(incoming, buffer);
                Some(retry.expect("an address that is not validated has had no retry"))
            }
            Admission::Accept { patience } => {
                let origin = Origin::Incoming { patience };
                let known = self.shared.packet_sizes.of(addr);
                let config = Arc::new(self.settings.answering(addr, known));
                match port.endpoint.accept(incoming, now, buffer, Some(config)) {
                    Ok((handle, quic)) => {
                        return self.add(OWN_PORT, handle, quic, Setup::new(origin, addr, now));
                    }
                    Err(error) => {
                        origin.fail(addr, &error.cause.into(), &mut self.shared);
                        error.response
                    }
                }
            }
        };
        if let Some(transmit) = response {
            port.respond(&transmit, buffer);
        }
    }

    fn add(
        &mut self,
        port: usize,
        handle: ConnectionHandle,
        quic: quinn_proto::Connection,
        setup: Setup,
    ) {
        let slot = self.connections.insert(Box::new(Connection {
            quic,
            port,
            handle,
            state: State::Setup(Box::new(setup)),
        }));
        self.ports[port].add(handle, slot);
        self.changed.push(slot);
    }

    /// Hands the packets that have arrived to QUIC, up to a bound. Returns whether more may be waiting.
    fn receive(
        &mut self,
        cx: &mut Context<'_>,
        quota: &mut Quota,
        into: &mut Vec<TransportEvent>,
    ) -> bool {
        let mut received = std::mem::take(&mut self.received);
        let mut has_more = false;
        for index in 0..self.ports.capacity() {
            let mut cost = 0;
            while let Some(port) = self.ports.get_mut(index).filter(|port| !port.is_broken) {
                if cost >= RECEIVED_BYTES_MAX {
                    has_more = true;
                    break;
                }
                let Poll::Ready(outcome) = port.socket.poll_recv(cx, &mut received) else {
                    break;
                };
                if let Err(error) = outcome {
                    tracing::error!(%error, "the UDP socket cannot be read");
                    port.is_broken = true;
                }
                let now = self.timers.now();
                for datagram in received.drain(..) {
                    cost += datagram.contents.len().max(CALL_COST_BYTES);
                    self.on_datagram(index, now, datagram);
                }
                // The frames are taken while their packets are still in the processor's cache.
                self.read_links(now, quota, into);
            }
        }
        self.received = received;
        has_more
    }

    fn on_datagram(&mut self, index: usize, now: Instant, mut datagram: Received) {
        while !datagram.contents.is_empty() {
            let length = datagram.packet_bytes.min(datagram.contents.len());
            let packet = datagram.contents.split_to(length);
            let Received { from, to, ecn, .. } = datagram;
            let port = &mut self.ports[index];
            self.packets.clear();
            match (port.endpoint).handle(now, from, to, ecn, packet, &mut self.packets) {
                Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                    let slot = port.slot_of(handle);
                    self.connections[slot].quic.handle_event(event);
                    self.changed.push(slot);
                }
                Some(DatagramEvent::NewConnection(incoming)) => self.accept(now, incoming),
                Some(DatagramEvent::Response(transmit)) => port.respond(&transmit, &self.packets),
                None => {}
            }
        }
    }

    fn update_changed(&mut self, now: Instant) {
        while let Some(slot) = self.changed.pop() {
            let Some(connection) = self.connections.get_mut(slot) else {
                continue;
            };
            let port = &mut self.ports[connection.port];
            let replaced = connection.update(slot, now, &mut port.endpoint, &mut self.shared);
            if connection.is_over() {
                self.remove(slot);
                continue;
            }
            if !connection.quic.is_drained() {
                port.sendable.push(slot);
            }
            let deadline = connection.deadline(now, &self.timers);
            self.timers.advance(slot, deadline);
            if let State::Link(link) = &mut connection.state {
                queue_readable(link, &mut self.readable);
                let written = std::mem::take(&mut link.newly_written);
                if written > 0 {
                    self.unreported_bytes += written;
                    self.unreported.push(slot);
                }
            }
            if let Some(replaced) = replaced
                && let Connection {
                    quic,
                    state: State::Link(link),
                    ..
                } = &mut *self.connections[replaced]
            {
                link.close_replaced(quic, now);
                self.changed.push(replaced);
            }
        }
    }

    fn remove(&mut self, slot: usize) {
        let index = self.connections.remove(slot).port;
        self.timers.set(slot, None);
        let port = &mut self.ports[index];
        port.connections -= 1;
        port.sendable.remove(slot);
        if index != OWN_PORT && port.connections == 0 {
            self.ports.remove(index);
        }
    }

    /// Appends the outcomes of handshakes, and gives each readable stream one turn while the quota lasts.
    fn read_links(&mut self, now: Instant, quota: &mut Quota, into: &mut Vec<TransportEvent>) {
        self.update_changed(now);
        into.append(&mut self.shared.events);
        for (kind, quota) in StreamKind::ALL.into_iter().zip(quota) {
            for _ in 0..self.readable[kind as usize].len() {
                if *quota == 0 {
                    break;
                }
                let slot = self.readable[kind as usize].pop();
                let slot = slot.expect("the queue is as long as this loop");
                let before = into.len();
                self.read_link(slot, now, kind, *quota, into);
                *quota = quota.saturating_sub(into.len() - before);
            }
        }
    }

    fn read_link(
        &mut self,
        slot: usize,
        now: Instant,
        kind: StreamKind,
        frames_max: usize,
        into: &mut Vec<TransportEvent>,
    ) {
        let Some(connection) = self.connections.get_mut(slot) else {
            return;
        };
        let State::Link(link) = &mut connection.state else {
            return;
        };
        link.read(&mut connection.quic, now, kind, frames_max, into);
        if let Some(end) = link.end(&connection.quic, now, &mut self.shared) {
            into.push(end);
            connection.state = State::Ended;
            self.changed.push(slot);
        } else {
            queue_readable(link, &mut self.readable);
            // The read may have opened the peer's window, or have found the end of the streams.
            self.ports[connection.port].sendable.push(slot);
        }
    }

    fn report_written(&mut self, into: &mut Vec<TransportEvent>) {
        self.unreported_bytes = 0;
        while let Some(slot) = self.unreported.pop() {
            let state = self.connections.get_mut(slot).map(|own| &mut own.state);
            let Some(State::Link(link)) = state else {
                continue;
            };
            for stream_kind in [StreamKind::Data, StreamKind::Bulk] {
                let bytes = std::mem::take(&mut link.written[stream_kind as usize]);
                if bytes > 0 {
                    into.push(TransportEvent::Written {
                        id: link.link.id,
                        stream_kind,
                        bytes,
                    });
                }
            }
        }
    }

    /// Sends the packets for which a socket had no room. Returns whether it has tried.
    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> bool {
        let ports = self.ports.iter_mut();
        ports.fold(false, |any, (_, port)| {
            port.poll_unsent(cx).is_ready() || any
        })
    }

    fn has_sender(&self) -> bool {
        self.ports.iter().any(|(_, port)| port.has_sender())
    }

    fn has_work(&self, quota: &Quota) -> bool {
        let mut streams = self.readable.iter().zip(quota);
        streams.any(|(readable, quota)| !readable.is_empty() && *quota > 0)
            || !self.changed.is_empty()
            || !self.shared.events.is_empty()
            || self.has_sender()
    }

    fn review_phase(&mut self, now: Instant) {
        if self.phase == Phase::Closing && self.shared.peers.is_empty() {
            self.phase = Phase::Draining { until: now + DRAIN };
        }
        let is_drained = |until| self.connections.is_empty() || until <= now;
        if matches!(self.phase, Phase::Draining { until } if is_drained(until))
            || self.ports.get(OWN_PORT).is_some_and(|port| port.is_broken)
        {
            self.phase = Phase::Ended;
            self.ports.clear();
            self.connections.clear();
            self.timers = Timers::default();
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, now: Instant) -> Poll<()> {
        let first =
            (self.timers).first(|timers, slot| self.connections[slot].deadline(now, timers));
        let drained = match self.phase {
            Phase::Draining { until } => Some(until),
            _ => None,
        };
        match first.into_iter().chain(drained).min() {
            Some(at) => self.timers.poll_until(cx, at),
            None => Poll::Pending,
        }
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

fn queue_readable(link: &mut LinkState, queues: &mut [ReadyQueue; 3]) {
    for (is_readable, queue) in std::mem::take(&mut link.readable).into_iter().zip(queues) {
        if is_readable {
            queue.push(link.link.slot);
        }
    }
}

fn is_no_route(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable};
    matches!(error.kind(), HostUnreachable | NetworkUnreachable)
}

const OWN_PORT: usize = 0;
/// What one call to the system sends at most: a UDP datagram, with room for the headers of IPv6.
const BURST_BYTES_MAX: usize = 65_000;
/// How much one flush sends from a socket. That takes about half a millisecond.
const SENT_BYTES_MAX: usize = 512 << 10;
/// How much one poll reads from a socket. It exceeds [`SENT_BYTES_MAX`], or the answers of many peers would pile up there.
const RECEIVED_BYTES_MAX: usize = 2 << 20;
/// A small datagram takes as long as this many bytes of a large one.
const CALL_COST_BYTES: usize = 4 << 10;
/// The most control frames and datagrams of one poll.
const CONTROL_FRAMES_MAX: usize = 4_096;
/// The most bulk frames of one poll: a large frame costs as much time as hundreds of small ones.
const BULK_FRAMES_MAX: usize = 2;
