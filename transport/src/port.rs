//! One socket with its QUIC endpoint.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn_proto::{ConnectionHandle, Endpoint, EndpointConfig, ServerConfig, Transmit};

use crate::ready::ReadyQueue;
use crate::socket::DatagramSocket;

pub(crate) struct Port {
    pub(crate) socket: Box<dyn DatagramSocket>,
    pub(crate) endpoint: Endpoint,
    /// The slot of each of the endpoint's connections, by its handle.
    slots: Vec<usize>,
    /// How many connections of the transport belong to this port.
    pub(crate) connections: usize,
    /// The connections that may have packets to send.
    pub(crate) sendable: ReadyQueue,
    /// The packets for which the socket had no room. No others are sent before them.
    unsent: Option<(Transmit, Vec<u8>)>,
    /// The addresses that a fresh port has dialled; see [`crate::dials`].
    pub(crate) dialled: BTreeSet<SocketAddr>,
    /// The socket cannot be read any more.
    pub(crate) is_broken: bool,
}

impl Port {
    /// A port that accepts connections if it has a server's settings.
    pub(crate) fn new(
        socket: Box<dyn DatagramSocket>,
        config: &EndpointConfig,
        server: Option<&ServerConfig>,
    ) -> Self {
        let config = Arc::new(config.clone());
        let server = server.cloned().map(Arc::new);
        let allows_mtu_discovery = !socket.may_fragment();
        Port {
            socket,
            endpoint: Endpoint::new(config, server, allows_mtu_discovery, None),
            slots: Vec::new(),
            connections: 0,
            sendable: ReadyQueue::default(),
            unsent: None,
            dialled: BTreeSet::new(),
            is_broken: false,
        }
    }

    pub(crate) fn add(&mut self, handle: ConnectionHandle, slot: usize) {
        if self.slots.len() <= handle.0 {
            self.slots.resize(handle.0 + 1, 0);
        }
        self.slots[handle.0] = slot;
        self.connections += 1;
    }

    pub(crate) fn slot_of(&self, handle: ConnectionHandle) -> usize {
        self.slots[handle.0]
    }

    /// The next connection whose turn it is to send, unless the socket is full.
    pub(crate) fn next_sender(&mut self) -> Option<usize> {
        if self.unsent.is_some() {
            return None;
        }
        self.sendable.pop()
    }

    /// Whether a connection may have packets that the socket would take.
    pub(crate) fn has_sender(&self) -> bool {
        self.unsent.is_none() && !self.sendable.is_empty()
    }

    /// Sends a connection's packets, or holds them until the socket has room. An error means that they are lost.
    pub(crate) fn send(&mut self, transmit: Transmit, buffer: &[u8]) -> io::Result<()> {
        let contents = &buffer[..transmit.size];
        match self.socket.try_send(&transmit, contents) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.unsent = Some((transmit, contents.to_vec()));
                Ok(())
            }
            sent => sent,
        }
    }

    /// Sends a packet that belongs to no connection. It is dropped if the socket is full, and its cause is then repeated.
    pub(crate) fn respond(&mut self, transmit: &Transmit, buffer: &[u8]) {
        let _ = self.socket.try_send(transmit, &buffer[..transmit.size]);
    }

    /// Ready after another attempt to send the packets that are held.
    pub(crate) fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let has_room = |_: &mut _| self.socket.poll_writable(cx).is_ready();
        let Some((transmit, contents)) = self.unsent.take_if(has_room) else {
            return Poll::Pending;
        };
        // QUIC repeats what is lost.
        let _ = self.send(transmit, &contents);
        Poll::Ready(())
    }
}
