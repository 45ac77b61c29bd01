//! Nodes to test with.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use rolecast_membership::NodeId;
pub(crate) use rolecast_test_support::PATIENCE;
use tokio::time::timeout;

use crate::event::{Events, LinkEnd, StreamKind, TransportEvent};
use crate::{Link, MeshSecret, NodeKey, Transport, TransportConfig, Trust};

/// A transport with the events that it has reported so far.
pub(crate) struct Node {
    pub(crate) transport: Transport,
    events: Events,
    told: VecDeque<TransportEvent>,
    counts: EventCounts,
}

/// How many events of each kind a transport has reported.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EventCounts {
    pub(crate) links_up: usize,
    pub(crate) links_down: usize,
    pub(crate) dials_failed: usize,
    pub(crate) refused: usize,
}

impl Node {
    /// A node of the mesh that all tests share.
    pub(crate) fn start() -> Self {
        Node::with_key(&NodeKey::generate(), 1)
    }

    pub(crate) fn with_key(key: &NodeKey, instance: u64) -> Self {
        Node::with_config(config(mesh(key), instance))
    }

    pub(crate) fn with_trust(trust: Trust) -> Self {
        Node::with_config(config(trust, 1))
    }

    pub(crate) fn with_config(config: TransportConfig) -> Self {
        let (transport, events) = Transport::bind(config).expect("a free port can be bound");
        Node::of(transport, events)
    }

    pub(crate) fn of(transport: Transport, events: Events) -> Self {
        Node {
            transport,
            events,
            told: VecDeque::new(),
            counts: EventCounts::default(),
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.transport.node_id()
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.transport.local_addr()
    }

    pub(crate) fn dial(&self, other: &Node) {
        self.transport.dial(other.addr(), Some(other.id()));
    }

    /// The next event that `wanted` makes something of; the ones before it are forgotten.
    pub(crate) async fn until<T>(&mut self, wanted: impl FnMut(&TransportEvent) -> Option<T>) -> T {
        self.until_taking(usize::MAX, wanted).await
    }

    /// As [`Node::until`], taking at most so many data frames at a time.
    pub(crate) async fn until_taking<T>(
        &mut self,
        data_max: usize,
        mut wanted: impl FnMut(&TransportEvent) -> Option<T>,
    ) -> T {
        loop {
            while let Some(event) = self.told.pop_front() {
                if let Some(found) = wanted(&event) {
                    return found;
                }
            }
            let mut batch = Vec::new();
            let more = self.events.recv_many(&mut batch, data_max);
            let open = timeout(PATIENCE, more)
                .await
                .expect("what the test waits for should have happened");
            assert!(open, "the transport was closed");
            self.note(batch);
        }
    }

    /// Counts all events so far, also those that no test has waited for.
    pub(crate) fn counts(&mut self) -> EventCounts {
        let mut cx = Context::from_waker(Waker::noop());
        let mut batch = Vec::new();
        while self.events.poll_recv_many(&mut cx, &mut batch, usize::MAX) == Poll::Ready(true) {}
        self.note(batch);
        self.counts
    }

    fn note(&mut self, batch: Vec<TransportEvent>) {
        for event in &batch {
            match event {
                TransportEvent::LinkUp { .. } => self.counts.links_up += 1,
                TransportEvent::LinkDown { .. } => self.counts.links_down += 1,
                TransportEvent::DialFailed { .. } => self.counts.dials_failed += 1,
                TransportEvent::Refused { .. } => self.counts.refused += 1,
                _ => {}
            }
        }
        self.told.extend(batch);
    }

    pub(crate) async fn link_up(&mut self) -> Link {
        self.until(|event| match event {
            TransportEvent::LinkUp { link, .. } => Some(link.clone()),
            _ => None,
        })
        .await
    }

    pub(crate) async fn link_down(&mut self) -> LinkEnd {
        self.until(|event| match event {
            TransportEvent::LinkDown { why, .. } => Some(why.clone()),
            _ => None,
        })
        .await
    }

    pub(crate) async fn frame(&mut self, wanted: StreamKind) -> Bytes {
        self.until(|event| match event {
            TransportEvent::Frame {
                stream_kind, bytes, ..
            } if *stream_kind == wanted => Some(bytes.clone()),
            _ => None,
        })
        .await
    }

    /// The transport alone, with its events dropped.
    pub(crate) fn deaf(self) -> Transport {
        self.transport
    }

    /// Everything that is left when the transport has been closed.
    pub(crate) async fn rest(mut self) -> Vec<TransportEvent> {
        let mut rest = Vec::from(self.told);
        while self.events.recv_many(&mut rest, usize::MAX).await {}
        rest
    }
}

/// Two nodes and their link, seen from each.
pub(crate) async fn linked() -> (Node, Link, Node, Link) {
    let mut a = Node::start();
    let mut b = Node::start();
    a.dial(&b);
    let to_b = a.link_up().await;
    let to_a = b.link_up().await;
    (a, to_b, b, to_a)
}

/// Trust in the mesh that all tests share.
pub(crate) fn mesh(key: &NodeKey) -> Trust {
    Trust::from_secret(&MeshSecret::from_bytes([42; 32]), key)
}

pub(crate) fn config(trust: Trust, instance: u64) -> TransportConfig {
    TransportConfig::new(SocketAddr::from(([127, 0, 0, 1], 0)), trust, instance)
}

/// Two keys, the one with the smaller node id first.
pub(crate) fn ordered_keys() -> (NodeKey, NodeKey) {
    let one = NodeKey::from_seed(&[1; 32]);
    let other = NodeKey::from_seed(&[2; 32]);
    if mesh(&one).node_id() < mesh(&other).node_id() {
        (one, other)
    } else {
        (other, one)
    }
}
