//! QUIC's settings, and the reasons for them.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn_proto::{
    ConnectionId, ConnectionIdGenerator, EndpointConfig, MtuDiscoveryConfig, ServerConfig, VarInt,
};
use socket2::{Domain, Protocol, SockRef, Type};

use crate::config::TransportConfig;
use crate::crypto::hmac;
use crate::endpoint_keys::{self, ResetKey};
use crate::entropy;
use crate::timing::{IDLE, KEEP_ALIVE, KEEP_ALIVE_ANSWERING, KNOCK_RTT};
use crate::tls;

/// Everything that a QUIC endpoint starts with.
pub(crate) struct Settings {
    pub(crate) endpoint: EndpointConfig,
    client: quinn_proto::ClientConfig,
    /// For first packets. A connection is accepted with the settings of [`Settings::answering`].
    pub(crate) server: ServerConfig,
    #[cfg(feature = "qlog")]
    logged: Option<(crate::qlog::Qlog, rolecast_membership::NodeId)>,
}

/// Which end of a connection this node is.
#[derive(Clone, Copy)]
enum End {
    Dials,
    Answers,
}

impl Settings {
    /// The settings for this node; `Err` says why its certificate cannot be used.
    pub(crate) fn new(config: &TransportConfig, alpn: Vec<Vec<u8>>) -> Result<Self, String> {
        let (reset_key, token_key) = endpoint_keys::derive(config.trust.key().secret_der());
        let client = tls::client_config(&config.trust, alpn.clone())?;
        let server = tls::server_config(&config.trust, alpn)?;
        let mut server = ServerConfig::new(Arc::new(server), Arc::new(token_key));
        server
            .max_incoming(INCOMING_MAX)
            .incoming_buffer_size(INCOMING_BYTES)
            .incoming_buffer_size_total(INCOMING_BYTES_TOTAL);
        Ok(Settings {
            endpoint: endpoint_config(reset_key, config.rng_seed),
            client: quinn_proto::ClientConfig::new(Arc::new(client)),
            server,
            #[cfg(feature = "qlog")]
            logged: config
                .qlog
                .clone()
                .map(|qlog| (qlog, config.trust.node_id())),
        })
    }

    /// The settings to dial this address; `known` is its cached MTU.
    pub(crate) fn dialling(
        &self,
        peer: SocketAddr,
        known: Option<u16>,
    ) -> quinn_proto::ClientConfig {
        let mut config = self.client.clone();
        config.transport_config(Arc::new(self.transport(End::Dials, peer, known)));
        config
    }

    /// The settings to knock at this address.
    pub(crate) fn knocking(&self, peer: SocketAddr) -> quinn_proto::ClientConfig {
        let mut transport = self.transport(End::Dials, peer, None);
        transport.initial_rtt(KNOCK_RTT);
        let mut config = self.client.clone();
        config.transport_config(Arc::new(transport));
        config
    }

    /// The settings to accept a connection from this address.
    pub(crate) fn answering(&self, peer: SocketAddr, known: Option<u16>) -> ServerConfig {
        let mut config = self.server.clone();
        config.transport_config(Arc::new(self.transport(End::Answers, peer, known)));
        config
    }

    /// The settings of one connection. Its MTU is discovered, unless it is `known`.
    fn transport(
        &self,
        end: End,
        peer: SocketAddr,
        known: Option<u16>,
    ) -> quinn_proto::TransportConfig {
        let initial = if peer.ip().to_canonical().is_loopback() {
            PACKET_BYTES_MAX
        } else {
            PACKET_BYTES_SAFE
        };
        let mut mtu_discovery = MtuDiscoveryConfig::default();
        mtu_discovery.upper_bound(known.unwrap_or(PACKET_BYTES_MAX));
        let mut config = quinn_proto::TransportConfig::default();
        config
            .initial_mtu(known.unwrap_or(initial))
            .mtu_discovery_config(Some(mtu_discovery))
            // Otherwise QUIC stays with a stream until it is empty, whatever the priorities.
            .send_fairness(true)
            .max_concurrent_uni_streams(VarInt::from_u32(STREAMS))
            .max_concurrent_bidi_streams(VarInt::from_u32(0))
            .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
            .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
            .send_window(u64::from(CONNECTION_WINDOW))
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
            .datagram_send_buffer_size(DATAGRAM_BUFFER)
            .max_idle_timeout(Some(IDLE.try_into().expect("`IDLE` fits a QUIC varint")))
            .keep_alive_interval(Some(match end {
                End::Dials => KEEP_ALIVE,
                End::Answers => KEEP_ALIVE_ANSWERING,
            }));
        #[cfg(feature = "qlog")]
        if let Some((qlog, node)) = &self.logged {
            let name = match end {
                End::Dials => "dials",
                End::Answers => "answers",
            };
            config.qlog_stream(qlog.stream(*node, name, peer));
        }
        config
    }
}

fn endpoint_config(reset_key: ResetKey, rng_seed: Option<[u8; 32]>) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config
        .max_udp_payload_size(PACKET_BYTES_MAX)
        .expect("`PACKET_BYTES_MAX` is a valid size for a QUIC packet")
        .cid_generator(move || Box::new(ConnectionIds::new(rng_seed)))
        .rng_seed(rng_seed);
    config
}

/// Unpredictable connection ids of eight bytes: from the operating system, or from a seed so that a simulation can be repeated.
enum ConnectionIds {
    Entropy,
    Seeded { key: hmac::Key, made: u64 },
}

impl ConnectionIds {
    fn new(seed: Option<[u8; 32]>) -> Self {
        match seed {
            None => ConnectionIds::Entropy,
            Some(seed) => ConnectionIds::Seeded {
                key: hmac::Key::new(hmac::HMAC_SHA256, &seed),
                made: 0,
            },
        }
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        match self {
            ConnectionIds::Entropy => ConnectionId::new(&entropy::bytes::<ID_BYTES>()),
            ConnectionIds::Seeded { key, made } => {
                *made += 1;
                let tag = hmac::sign(key, &made.to_le_bytes());
                ConnectionId::new(&tag.as_ref()[..ID_BYTES])
            }
        }
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Makes the socket's buffers as large as the system lets it, up to what a burst of all peers needs.
pub(crate) fn enlarge_buffers(socket: &UdpSocket) -> io::Result<()> {
    enlarge_buffers_to(SOCKET_BUFFER, socket)?;
    let given = SockRef::from(socket).recv_buffer_size()?;
    if given < SOCKET_BUFFER {
        tracing::info!(
            bytes = given,
            wanted = SOCKET_BUFFER,
            "the UDP receive buffer is small, bursts may be lost and sent again; raise {BUFFER_LIMITS}"
        );
    }
    Ok(())
}

/// Raises the socket's buffers to `bytes`, or to the system's limit; never shrinks them.
fn enlarge_buffers_to(bytes: usize, socket: &UdpSocket) -> io::Result<()> {
    let domain = Domain::for_address(socket.local_addr()?);
    let socket = SockRef::from(socket);
    // The operator may have set a default above the system's limit, so a scratch socket shows what a request would yield.
    let trial = socket2::Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    let accepted = largest_accepted(bytes, |bytes| trial.set_recv_buffer_size(bytes))?;
    if trial.recv_buffer_size()? > socket.recv_buffer_size()? {
        socket.set_recv_buffer_size(accepted)?;
    }
    let accepted = largest_accepted(bytes, |bytes| trial.set_send_buffer_size(bytes))?;
    if trial.send_buffer_size()? > socket.send_buffer_size()? {
        socket.set_send_buffer_size(accepted)?;
    }
    Ok(())
}

/// Halves a buffer's size until `set` accepts it. Linux caps a size above its limit, but macOS may refuse it.
fn largest_accepted(mut bytes: usize, set: impl Fn(usize) -> io::Result<()>) -> io::Result<usize> {
    loop {
        match set(bytes) {
            Err(_) if bytes / 2 >= usize::from(PACKET_BYTES_MAX) => bytes /= 2,
            outcome => return outcome.map(|()| bytes),
        }
    }
}

/// The largest packet, in bytes of UDP payload: a jumbo frame of 9,000 bytes, without the headers of IPv6 and UDP.
///
/// Loopback carries it from the start, and elsewhere discovery goes up to it.
/// It is below the 9,216 bytes that macOS allows a datagram by default.
pub(crate) const PACKET_BYTES_MAX: u16 = 8952;
/// The largest packet that every network carries (RFC 9000, section 14).
pub(crate) const PACKET_BYTES_SAFE: u16 = 1200;
/// One QUIC stream for each [`StreamKind`](crate::StreamKind).
const STREAMS: u32 = 3;
/// How far a peer may be ahead of the driver on one stream, in bytes.
const STREAM_WINDOW: u32 = 8 << 20;
/// Larger than the windows of all streams but one, so that unread streams leave room for the others.
const CONNECTION_WINDOW: u32 = 3 * STREAM_WINDOW + (1 << 20);
/// Bytes of datagrams kept in each direction; older ones are dropped for newer ones.
const DATAGRAM_BUFFER: usize = 256 << 10;
/// What a socket should hold: the stock 208 KiB lose packets on loopback.
const SOCKET_BUFFER: usize = 4 << 20;
/// The kernel's settings that limit a socket's buffers.
const BUFFER_LIMITS: &str = if cfg!(target_os = "macos") {
    "kern.ipc.maxsockbuf"
} else {
    "net.core.rmem_max and wmem_max"
};
/// Connections whose first packet has arrived and that have not been looked at.
const INCOMING_MAX: usize = 1024;
/// Bytes kept for one of them.
const INCOMING_BYTES: u64 = 64 << 10;
/// Bytes kept for all of them.
const INCOMING_BYTES_TOTAL: u64 = 4 << 20;
/// The length of a connection id.
const ID_BYTES: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_size_is_halved_while_it_holds_a_packet() {
        let with_limit = |limit: usize| {
            let set = |bytes| {
                if bytes <= limit {
                    Ok(())
                } else {
                    Err(io::Error::other("no buffer space"))
                }
            };
            largest_accepted(4 << 20, set).ok()
        };
        assert_eq!(with_limit(8 << 20), Some(4 << 20));
        assert_eq!(with_limit(3_700_000), Some(2 << 20));
        assert_eq!(with_limit(5_000), None);
    }

    #[test]
    fn buffers_become_larger_and_never_smaller() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let sizes = || {
            let socket = SockRef::from(&socket);
            [socket.recv_buffer_size(), socket.send_buffer_size()].map(Result::unwrap)
        };
        SockRef::from(&socket).set_recv_buffer_size(50_000).unwrap();
        SockRef::from(&socket).set_send_buffer_size(50_000).unwrap();
        let before = sizes();
        enlarge_buffers_to(10_000, &socket).unwrap();
        assert_eq!(sizes(), before);
        enlarge_buffers_to(100_000, &socket).unwrap();
        let after = sizes();
        assert!(after[0] > before[0] && after[1] > before[1], "{after:?}");
    }
}
