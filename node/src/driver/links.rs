//! Between the engine and the transport.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId};
use rolecast_protocol::{CloseReason, Input, LinkId, StreamKind};
use rolecast_transport::{
    CloseCode, DialError, LinkEnd, StreamKind as TransportStream, TransportEvent,
};

use super::Driver;
use crate::members::MeshEvent;
use crate::simulation::Sight;

impl Driver {
    pub(super) fn on_transport(&mut self, event: TransportEvent) {
        let input = match event {
            TransportEvent::Frame {
                id,
                stream_kind,
                bytes,
            } => Input::Frame {
                link: LinkId(id),
                stream_kind: stream_kind_of(stream_kind),
                bytes,
            },
            TransportEvent::Datagram { id, bytes } => Input::Datagram {
                link: LinkId(id),
                bytes,
            },
            TransportEvent::Written {
                id,
                stream_kind,
                bytes,
            } => Input::Written {
                link: LinkId(id),
                stream_kind: stream_kind_of(stream_kind),
                bytes,
            },
            TransportEvent::LinkUp {
                link,
                peer,
                addr,
                dialled,
            } => {
                tracing::debug!(%peer, %addr, dialled, "a link is up");
                let id = LinkId(link.id());
                self.links.insert(id, link);
                self.counters.links.set(self.links.len() as f64);
                self.tell_watchers(&MeshEvent::LinkUp(peer));
                Input::LinkUp {
                    link: id,
                    peer,
                    addr,
                }
            }
            TransportEvent::LinkDown { id, peer, why } => {
                // The transport has logged who and what.
                if let LinkEnd::Violation(_) = why {
                    self.counters.violations.increment(1);
                }
                tracing::debug!(%peer, %why, "a link is gone");
                self.links.remove(&LinkId(id));
                self.counters.links.set(self.links.len() as f64);
                self.tell_watchers(&MeshEvent::LinkDown(peer));
                Input::LinkDown { link: LinkId(id) }
            }
            TransportEvent::DialFailed { addr, why } => {
                tracing::debug!(%addr, %why, "a dial failed");
                self.counters.dials_failed.increment(1);
                // That a list of seeds names this node too is nobody's trouble.
                if why != DialError::Myself {
                    self.note_dial_failed(addr, &why);
                    self.tell_watchers(&MeshEvent::DialFailed { addr, why });
                }
                Input::DialFailed { addr }
            }
            // As when the two meet over others: the one that was started later goes on.
            TransportEvent::Twin { instance } => {
                if instance > self.shared.epoch().0 {
                    self.on_superseded(Epoch(instance));
                }
                return;
            }
            // The transport has logged who and why.
            TransportEvent::Refused { .. } => {
                self.counters.refused.increment(1);
                return;
            }
            _ => return,
        };
        self.witnessed.saw(&self.engine, || Sight::Hears(&input));
        self.engine.handle(self.now, input);
    }

    /// Queues a frame until the transport is flushed.
    pub(super) fn send_frame(
        &self,
        link: LinkId,
        stream_kind: StreamKind,
        head: Bytes,
        body: Bytes,
    ) {
        let stream_kind = match stream_kind {
            StreamKind::Control => TransportStream::Control,
            StreamKind::Data => TransportStream::Data,
            StreamKind::Bulk => TransportStream::Bulk,
        };
        // What is sent over a link that is gone is sent again over the next one.
        if let Some(link) = self.links.get(&link) {
            link.queue_frame(stream_kind, head, body);
        }
    }

    pub(super) fn send_datagram(&self, link: LinkId, bytes: Bytes) {
        if let Some(link) = self.links.get(&link) {
            link.send_datagram(bytes);
        }
    }

    pub(super) fn dial(&self, addr: SocketAddr, peer: Option<NodeId>) {
        if let Some(transport) = &self.transport {
            transport.dial(addr, peer);
        }
    }

    /// Closes every link, and waits until the address is free if another node may want it.
    pub(super) async fn close_transport(&mut self) {
        let Some(transport) = self.transport.take() else {
            return;
        };
        transport.close(LEAVING).await;
        let addr = transport.local_addr();
        drop(transport);
        self.links.clear();
        let mut left = Vec::new();
        while self.events.recv_many(&mut left, usize::MAX).await {
            left.clear();
        }
        if !self.address_matters {
            return;
        }
        // The endpoint drops its socket in a task of its own and does not say when: as a rule within milliseconds, after seconds if a handshake was under way.
        let free = async {
            while is_in_use(addr) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        if tokio::time::timeout(SOCKET_PATIENCE, free).await.is_err() {
            tracing::debug!(%addr, "the socket is still in use");
        }
    }

    /// Closes the link to this node without a reason of the engine's.
    #[cfg(feature = "simulation")]
    pub(super) fn sever(&self, peer: NodeId) {
        if let Some(link) = self.links.values().find(|link| link.peer() == peer) {
            link.close(CLOSE_SEVERED, "the simulation");
        }
    }

    pub(super) fn close_link(&self, link: LinkId, reason: &CloseReason) {
        let (code, text) = match reason {
            CloseReason::Idle => (CLOSE_IDLE, IDLE),
            CloseReason::Violation(what) => (CLOSE_VIOLATION, *what),
        };
        if let Some(link) = self.links.get(&link) {
            link.close(code, text);
        }
    }
}

/// Whether some socket has this address.
///
/// An address that cannot be bound for another reason, because its interface is gone or the process has given up its privileges, does not become free by waiting.
fn is_in_use(addr: SocketAddr) -> bool {
    UdpSocket::bind(addr).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// The engine's word for one of the transport's streams.
fn stream_kind_of(stream: TransportStream) -> StreamKind {
    match stream {
        TransportStream::Control => StreamKind::Control,
        TransportStream::Data => StreamKind::Data,
        TransportStream::Bulk => StreamKind::Bulk,
    }
}

/// What peers of a node that leaves are told.
const LEAVING: &str = "the node leaves";
/// What a peer is told that has agreed that a link may rest.
const IDLE: &str = "neither end needs the link";
const CLOSE_VIOLATION: CloseCode = CloseCode(2);
const CLOSE_IDLE: CloseCode = CloseCode(4);
#[cfg(feature = "simulation")]
const CLOSE_SEVERED: CloseCode = CloseCode(3);
/// How long a node that closes waits for its socket to be gone.
const SOCKET_PATIENCE: Duration = Duration::from_secs(4);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_a_socket_has_is_in_use() {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let addr = socket.local_addr().expect("it is bound");
        assert!(is_in_use(addr));
        drop(socket);
        assert!(!is_in_use(addr));
        // It stands for no host (RFC 5737), as that of an interface that is gone.
        assert!(!is_in_use(([192, 0, 2, 1], 7400).into()));
    }
}
