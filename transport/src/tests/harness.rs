//! Nodes to test with.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use bytes::Bytes;
use rolecast_membership::NodeId;
pub(crate) use rolecast_test_support::PATIENCE;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::event::{LinkEnd, StreamKind, TransportEvent};
use crate::{CloseCode, LinkStats, MeshSecret, NodeKey, Transport, TransportConfig, Trust};

/// A transport that a task polls, with the events that it has reported so far.
pub(crate) struct Node {
    pub(crate) transport: Driven,
    task: JoinSet<()>,
    events: UnboundedReceiver<Vec<TransportEvent>>,
    told: VecDeque<TransportEvent>,
    counts: EventCounts,
}

/// A transport that its task shares with a test.
#[derive(Clone)]
pub(crate) struct Driven(Arc<Mutex<State>>);

struct State {
    transport: Transport,
    data_frames_max: usize,
    task: Waker,
}

impl Driven {
    pub(crate) fn with<T>(&self, call: impl FnOnce(&mut Transport) -> T) -> T {
        let mut state = self.0.lock().unwrap();
        state.task.wake_by_ref();
        call(&mut state.transport)
    }

    pub(crate) fn dial(&self, addr: SocketAddr, expected: Option<NodeId>) {
        self.with(|transport| transport.dial(addr, expected));
    }

    /// Limits the data frames of each poll.
    pub(crate) fn take_at_most(&self, data_frames_max: usize) {
        self.0.lock().unwrap().data_frames_max = data_frames_max;
        self.with(|_| {});
    }

    async fn drive(self, events: UnboundedSender<Vec<TransportEvent>>) {
        let mut poll = |cx: &mut std::task::Context<'_>| {
            let state = &mut *self.0.lock().unwrap();
            state.task.clone_from(cx.waker());
            let mut batch = Vec::new();
            let polled = (state.transport).poll_recv_many(cx, &mut batch, state.data_frames_max);
            state.transport.flush();
            // Under the lock, so that a test has the events of every state that it sees.
            if !batch.is_empty() {
                let _ = events.send(batch);
            }
            polled
        };
        while poll_fn(&mut poll).await {
            tokio::task::yield_now().await;
        }
    }
}

/// A link with its transport.
pub(crate) struct Link {
    transport: Driven,
    link: crate::Link,
}

impl Link {
    pub(crate) fn send_frame(&self, kind: StreamKind, head: Bytes, body: Bytes) {
        (self.transport).with(|transport| transport.send_frame(&self.link, kind, head, body));
    }

    pub(crate) fn send_datagram(&self, bytes: Bytes) {
        (self.transport).with(|transport| transport.send_datagram(&self.link, bytes));
    }

    pub(crate) fn close(&self, code: CloseCode, reason: &str) {
        (self.transport).with(|transport| transport.close_link(&self.link, code, reason));
    }

    pub(crate) fn stats(&self) -> LinkStats {
        self.transport.with(|transport| transport.stats(&self.link))
    }

    pub(crate) fn id(&self) -> u64 {
        self.link.id()
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.link.peer()
    }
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
        Node::of(Transport::bind(config).expect("a free port can be bound"))
    }

    pub(crate) fn of(transport: Transport) -> Self {
        let transport = Driven(Arc::new(Mutex::new(State {
            transport,
            data_frames_max: usize::MAX,
            task: Waker::noop().clone(),
        })));
        let (sender, events) = unbounded_channel();
        let mut task = JoinSet::new();
        task.spawn(transport.clone().drive(sender));
        Node {
            transport,
            task,
            events,
            told: VecDeque::new(),
            counts: EventCounts::default(),
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.transport.with(|transport| transport.node_id())
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.transport.with(|transport| transport.local_addr())
    }

    pub(crate) fn dial(&self, other: &Node) {
        self.transport.dial(other.addr(), Some(other.id()));
    }

    /// The next event that `wanted` makes something of; the ones before it are forgotten.
    pub(crate) async fn until<T>(
        &mut self,
        mut wanted: impl FnMut(&TransportEvent) -> Option<T>,
    ) -> T {
        loop {
            while let Some(event) = self.told.pop_front() {
                if let Some(found) = wanted(&event) {
                    return found;
                }
            }
            let batch = timeout(PATIENCE, self.events.recv())
                .await
                .expect("what the test waits for should have happened");
            self.note(batch.expect("the transport is open"));
        }
    }

    /// Counts all events so far, also those that no test has waited for.
    pub(crate) fn counts(&mut self) -> EventCounts {
        while let Ok(batch) = self.events.try_recv() {
            self.note(batch);
        }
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
        let link = self.until(|event| match event {
            TransportEvent::LinkUp { link, .. } => Some(link.clone()),
            _ => None,
        });
        let link = link.await;
        let transport = self.transport.clone();
        Link { transport, link }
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

    /// Closes the transport, and returns the events that no test has waited for.
    pub(crate) async fn close(&mut self, reason: &str) -> Vec<TransportEvent> {
        self.transport.with(|transport| transport.close(reason));
        self.task.join_next().await;
        self.counts();
        std::mem::take(&mut self.told).into()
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
