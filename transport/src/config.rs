//! The configuration of a transport.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::socket::DatagramSocket;
use crate::timers::Clock;
use crate::trust::Trust;

/// The configuration of a [`Transport`](crate::Transport).
#[derive(Debug)]
pub struct TransportConfig {
    /// Where packets come in and go out.
    pub socket: Socket,
    /// This node's identity, and the CAs that it trusts.
    pub trust: Trust,
    /// Tells incarnations of one key apart, such as the node's epoch at start; the same for as long as the transport exists.
    pub instance: u64,
    /// The limits on buffers and handshakes.
    pub limits: Limits,
    /// Where QUIC's random choices (connection ids, packet number skips) come from instead of the operating system; for simulations.
    ///
    /// TLS keys are drawn from the operating system nevertheless: they change bytes, never lengths or times.
    pub rng_seed: Option<[u8; 32]>,
    /// The clock of a process with a simulated socket, unless it is the runtime's.
    pub clock: Option<Arc<dyn Clock>>,
    /// Where QUIC writes its qlog files, if anywhere.
    #[cfg(feature = "qlog")]
    pub qlog: Option<crate::qlog::Qlog>,
}

impl TransportConfig {
    /// A transport that listens on this address, with default limits.
    #[must_use]
    pub fn new(listen: SocketAddr, trust: Trust, instance: u64) -> Self {
        TransportConfig {
            socket: Socket::Bind(listen),
            trust,
            instance,
            limits: Limits::default(),
            rng_seed: None,
            clock: None,
            #[cfg(feature = "qlog")]
            qlog: None,
        }
    }
}

/// Where packets come in and go out.
#[derive(Debug)]
pub enum Socket {
    /// A UDP socket to be bound to this address; port 0 takes any free one.
    Bind(SocketAddr),
    /// A UDP socket that is bound already.
    Bound(std::net::UdpSocket),
    /// A socket of a simulated network.
    Simulated(Box<dyn DatagramSocket>),
}

/// The limits on buffers and handshakes.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The largest control frame, in bytes.
    pub control_frame_bytes_max: usize,
    /// The largest data frame, in bytes.
    pub data_frame_bytes_max: usize,
    /// Bytes that QUIC may accept, over all links, before a poll ends to report them; fewer are reported with the next event.
    pub written_bytes_quiet: usize,
    /// Incoming connections in their handshake; beyond it more are refused.
    pub handshakes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            control_frame_bytes_max: 1 << 20,
            data_frame_bytes_max: (16 << 20) + (64 << 10),
            written_bytes_quiet: 64 << 10,
            handshakes_max: 256,
        }
    }
}

/// Why a transport could not start. Nothing is left behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// Another process has the port.
    #[error(
        "{addr} is in use by another process: stop it, or listen on another port (port 0 takes any free one)"
    )]
    InUse {
        /// The address asked for.
        addr: SocketAddr,
    },
    /// The address belongs to no interface of this machine.
    #[error(
        "{addr} is no address of this machine: listen on one of its own, or on 0.0.0.0 or [::] for all"
    )]
    NotLocal {
        /// The address asked for.
        addr: SocketAddr,
    },
    /// The operating system does not permit it.
    #[error("listening on {addr} is not permitted: ports below 1024 need privileges")]
    NotPermitted {
        /// The address asked for.
        addr: SocketAddr,
    },
    /// The socket could not be made for another reason.
    #[error("the UDP socket cannot be used: {0}")]
    Io(#[from] io::Error),
    /// The certificate or the key cannot be used for QUIC.
    #[error("this certificate or key cannot be used: {0}")]
    Tls(String),
    /// There is no tokio runtime to run in.
    #[error("a transport must be started inside a tokio runtime")]
    NoRuntime,
}

impl BindError {
    /// Explains why a socket could not be bound to this address.
    #[doc(hidden)]
    #[must_use]
    pub fn of(addr: SocketAddr, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::AddrInUse => BindError::InUse { addr },
            io::ErrorKind::AddrNotAvailable => BindError::NotLocal { addr },
            io::ErrorKind::PermissionDenied => BindError::NotPermitted { addr },
            _ => BindError::Io(error),
        }
    }
}
