//! The path that carries frames to a peer: a direct link, a route over other nodes, or an idle-closed link.
//!
//! This module also tracks when a peer was last heard, and rate-limits its hellos and the probes that are sent to it.
//!
//! Of a departed peer only a tombstone is kept. It says which incarnations have ended, so that their frames are ignored.
//! Tombstones are kept apart from the peers because they can far outnumber the members: a node may join, send one message and leave.
//! Every scan over all peers would otherwise pay for them.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::{LinkId, Output};
use crate::link::bulk::BulkWindow;
use crate::link::dialling::Waiting;
use crate::link::idle::IdleClosed;
use crate::link::packing::Exit;
use crate::link::route::Route;
use crate::link::stream::{Stream, StreamName};
use crate::link::{Links, Peer};

/// A link that is up, or a route or idle-closed link in its place.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) path: Path,
    /// The peer's incarnation, once its hello has arrived.
    pub(crate) hello: Option<Epoch>,
    /// The link's send state for the session, allocated on first use.
    pub(super) send_state: Option<Box<SendState>>,
}

/// A link's send state for a session.
#[derive(Debug, Default)]
pub(crate) struct SendState {
    /// In the order of [`StreamName::ALL`].
    pub(crate) streams: [LinkStream; 2],
    pub(crate) bulk: BulkWindow,
}

/// How frames get to a peer.
#[derive(Debug)]
pub(crate) enum Path {
    /// Over a link between this node and the peer.
    Direct(LinkId),
    /// Over a route through other members.
    Over(Box<Route>),
    /// The link is closed until there is something to send.
    IdleClosed(IdleClosed),
}

/// A link's send state for one stream of a session.
#[derive(Debug, Default)]
pub(crate) struct LinkStream {
    /// The session that was last resumed on this link, as (own epoch, peer's epoch).
    pub(super) sending: Option<(Epoch, Epoch)>,
    /// Bytes that were handed to the transport and that it has not accepted yet.
    pub(crate) waiting: Waiting,
}

impl Link {
    pub(crate) fn new(path: Path) -> Self {
        Link {
            path,
            hello: None,
            send_state: None,
        }
    }

    pub(super) fn send_state(&mut self) -> &mut SendState {
        self.send_state.get_or_insert_default()
    }

    /// This node's own bytes that wait in each stream.
    pub(crate) fn waiting(&self) -> [usize; 2] {
        let streams = self.send_state.as_ref().map(|load| load.streams.each_ref());
        streams.map_or([0; 2], |streams| streams.map(|stream| stream.waiting.own()))
    }

    /// Whether the transport has accepted all bytes that were handed to it.
    pub(crate) fn is_empty(&self) -> bool {
        let streams = self.send_state.iter().flat_map(|load| &load.streams);
        streams.into_iter().all(|stream| stream.waiting.is_empty())
    }

    /// The link's send state for a stream.
    pub(crate) fn stream_mut(&mut self, name: StreamName) -> &mut LinkStream {
        &mut self.send_state().streams[name as usize]
    }

    /// How many more bytes of a stream may be sent before the peer acknowledges some.
    /// `queue_bytes` is how much a relay is expected to queue for one link.
    pub(crate) fn room(&mut self, name: StreamName, stream: &Stream, queue_bytes: usize) -> usize {
        // A relay drops what exceeds its queue, and the next route would start with the same burst.
        // Half of the queue is left for the envelopes and for the last frame, which may exceed the window.
        let route_window = ROUTE_WINDOW_BYTES.min(queue_bytes.div_ceil(2));
        let window = match (name, &self.path) {
            (StreamName::Data, Path::Direct(_)) => return usize::MAX,
            (StreamName::Data, Path::Over(_)) => route_window,
            (StreamName::Bulk, Path::Direct(_)) => self.send_state().bulk.bytes(),
            (StreamName::Bulk, Path::Over(_)) => self.send_state().bulk.bytes().min(route_window),
            (_, Path::IdleClosed(_)) => 0,
        };
        window.saturating_sub(stream.in_flight_bytes())
    }

    /// Sends a frame of a stream over `exit`, which is this link or the first link of the route.
    /// Returns the number of bytes sent over the route, or 0 for a direct link.
    /// The driver continues in `Driver::on_output`, which calls `Driver::send_frame`.
    pub(super) fn hand_over(
        &mut self,
        incarnation: Epoch,
        exit: &mut Exit<'_>,
        name: StreamName,
        head: Bytes,
        body: Bytes,
    ) -> usize {
        match &mut self.path {
            Path::Direct(_) => {
                let bytes = head.len() + body.len();
                self.stream_mut(name).waiting.add_own(bytes);
                let stream_kind = name.stream_kind();
                exit.out.push_back(Output::Frame {
                    link: exit.link,
                    stream_kind,
                    head,
                    body,
                });
                0
            }
            Path::Over(route) => route.hand_over(incarnation, exit, name.stream_kind(), head, body),
            // An idle-closed link has no exit, so this is not reached.
            Path::IdleClosed(_) => 0,
        }
    }
}

/// When a peer was last heard, and the state of its rate limits.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// When traffic outside the session last arrived from the peer.
    at: Time,
    /// The start of the current one-second interval, and the number of hellos received in it.
    hellos: (Time, u32),
    /// When the peer was last probed because it was silent.
    probed_at: Option<Time>,
    /// Whether the peer has refuted a suspicion, and no control frame has arrived from it since.
    may_be_stalled: bool,
}

impl Peer {
    /// When anything last arrived from the peer, outside the session or in its data stream.
    pub(crate) fn heard_at(&self) -> Time {
        let session = self.session.as_ref();
        let messages = session.and_then(|session| session.stream(StreamName::Data).received_at());
        messages.map_or(self.contact.at, |at| at.max(self.contact.at))
    }

    /// Whether nothing has arrived from the peer since `since`, or no control frame since it last refuted a suspicion.
    pub(crate) fn is_unheard(&self, since: Time) -> bool {
        self.heard_at() < since || self.contact.may_be_stalled
    }

    /// Counts a hello and returns whether the peer is within its rate limit, which keeps hellos from taking all of this node's time.
    pub(super) fn admit_hello(&mut self, now: Time) -> bool {
        let (since, count) = &mut self.contact.hellos;
        if *since + Duration::from_secs(1) <= now {
            *since = now;
            *count = 0;
        }
        *count += 1;
        *count <= HELLOS_MAX
    }
}

impl Links {
    /// Records that traffic outside the session arrived from a peer.
    pub(crate) fn on_heard(&mut self, node: NodeId) {
        self.on_used(node);
        let now = self.now;
        if let Some(peer) = self.get_mut(node) {
            peer.contact.at = now;
        }
    }

    /// Records whether a peer's control stream may have stalled: it may after a suspicion, until a frame arrives in it.
    pub(crate) fn set_may_be_stalled(&mut self, node: NodeId, may_be_stalled: bool) {
        if let Some(peer) = self.get_mut(node) {
            peer.contact.may_be_stalled = may_be_stalled;
        }
    }

    /// Returns whether a silent peer may be probed, and if so records the probe.
    pub(crate) fn try_probe(&mut self, node: NodeId) -> bool {
        let now = self.now;
        let Some(peer) = self.get_mut(node) else {
            return false;
        };
        let probed_at = &mut peer.contact.probed_at;
        let lately = probed_at.is_some_and(|at| now < at + PROBE_INTERVAL);
        if !lately {
            *probed_at = Some(now);
        }
        !lately
    }
}

/// The tombstone of a departed peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tombstone {
    dead_epoch: Epoch,
    /// The last incarnation in which the peer was a member, and since when.
    present: Option<(Epoch, Time)>,
    /// When the tombstone was created.
    since: Time,
}

impl From<Tombstone> for Box<Peer> {
    fn from(gone: Tombstone) -> Self {
        Box::new(Peer {
            dead_epoch: Some(gone.dead_epoch),
            member_since: gone.present,
            ..Peer::default()
        })
    }
}

impl Links {
    /// The entry for a peer. A missing entry is created, from the peer's tombstone if there is one.
    pub(super) fn get_or_create(&mut self, node: NodeId) -> &mut Peer {
        let Links {
            by_node,
            gone,
            awake_peers,
            ..
        } = self;
        let before = || {
            awake_peers.insert(node);
            gone.remove(&node).map_or_else(Box::default, Box::from)
        };
        by_node.entry(node).or_insert_with(before)
    }

    /// The latest incarnation of a peer that has ended.
    pub(crate) fn dead_epoch(&self, node: NodeId) -> Option<Epoch> {
        match self.get(node) {
            Some(peer) => peer.dead_epoch,
            None => self.gone.get(&node).map(|gone| gone.dead_epoch),
        }
    }

    /// Whether this incarnation of a peer is known to have ended.
    pub(crate) fn is_over(&self, node: NodeId, epoch: Epoch) -> bool {
        let session = self.get(node).and_then(|peer| peer.session.as_ref());
        let later = session.map(|session| session.peer_epoch);
        self.dead_epoch(node) >= Some(epoch) || later > Some(epoch)
    }

    /// Whether the peer has been a member in an incarnation after `epoch` for at least `time`.
    pub(crate) fn is_superseded_for(&self, node: NodeId, epoch: Epoch, time: Duration) -> bool {
        let present = match self.get(node) {
            Some(peer) => peer.member_since,
            None => self.gone.get(&node).and_then(|gone| gone.present),
        };
        present.is_some_and(|(present, since)| epoch < present && since + time <= self.now)
    }

    /// Turns the latest tombstones into peers again: this node starts another incarnation, in which peers that it had declared down may be alive.
    pub(super) fn restore_tombstones(&mut self) {
        let mut gone = Vec::from_iter(std::mem::take(&mut self.gone));
        gone.sort_by_key(|(_, gone)| Reverse(gone.since));
        for (node, gone) in gone.into_iter().take(RESTORED_TOMBSTONES_MAX) {
            self.by_node.insert(node, gone.into());
            // Only peers that are awake are forgotten again.
            self.awake_peers.insert(node);
        }
    }

    /// Removes unused peers, and leaves a tombstone for each one with an ended incarnation.
    /// Such a peer stays while it has ended an incarnation or become reachable within `lately`.
    pub(crate) fn forget(&mut self, lately: Duration) {
        let now = self.now;
        let matters = |at: Option<Time>| at.is_some_and(|at| now < at + lately);
        let is_kept = |peer: &Peer| {
            let linked = peer.link.is_some() || peer.trial.is_some();
            let used = linked || peer.session.is_some() || peer.dial.addr.is_some();
            let happened = matters(peer.ended_at) || matters(peer.reachable_at);
            used || peer.doubtful_epoch.is_some() || (happened && peer.dead_epoch.is_some())
        };
        let unused = self.awake().filter(|(_, peer)| !is_kept(peer));
        let unused: Vec<NodeId> = unused.map(|(node, _)| node).collect();
        let gone = &mut self.gone;
        for node in unused {
            let peer = self
                .by_node
                .remove(&node)
                .expect("every awake peer is in `by_node`");
            self.awake_peers.remove(&node);
            if let Some(dead_epoch) = peer.dead_epoch {
                let present = peer.member_since;
                gone.insert(
                    node,
                    Tombstone {
                        dead_epoch,
                        present,
                        since: now,
                    },
                );
            }
        }
        if gone.len() > TOMBSTONES_MAX + TOMBSTONES_MAX / 8 {
            let mut ages: Vec<_> = gone
                .iter()
                .map(|(&node, gone)| (gone.since, node))
                .collect();
            let kept_from = ages.len() - TOMBSTONES_MAX;
            let (_, &mut oldest_kept, _) = ages.select_nth_unstable(kept_from);
            gone.retain(|&node, gone| (gone.since, node) >= oldest_kept);
        }
    }

    /// The epoch that a peer named in the hello on its current link.
    pub(crate) fn incarnation_of_link(&self, node: NodeId) -> Option<Epoch> {
        self.get(node)?.link.as_ref()?.hello
    }
}

/// Bytes of a stream that may be in flight over a route: enough for moderate throughput, and little for the relaying nodes to buffer.
const ROUTE_WINDOW_BYTES: usize = 256 << 10;
/// The most hellos that a peer may send in a second.
/// A peer sends one on each link and route, and another when it starts an incarnation. Each makes this node resend its state for that peer.
const HELLOS_MAX: u32 = 100;
/// A silent peer is probed at most once in this time, however many flows miss messages: any answer will do.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How many tombstones are kept. They are pruned when there are an eighth more.
const TOMBSTONES_MAX: usize = 65_536;
/// How many tombstones become peers again when this node starts another incarnation, since those peers may be alive.
/// Any other departed peer is accepted again once it is known as a member.
const RESTORED_TOMBSTONES_MAX: usize = 4_096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_tombstones_are_forgotten_again() {
        let mut peers = Links::new(1);
        for number in 0..200 {
            let node = NodeId::from_bytes([number; 32]);
            peers.get_or_create(node).dead_epoch = Some(Epoch(1));
        }
        peers.forget(Duration::ZERO);
        peers.restore_tombstones();
        assert!(peers.is_large());
        peers.forget(Duration::ZERO);
        assert!(!peers.is_large());
    }

    #[test]
    fn pruning_keeps_the_latest_tombstones() {
        let mut peers = Links::new(1);
        let node = |number: usize| {
            let mut id = [0; 32];
            // Peers that depart later have lower ids.
            id[..8].copy_from_slice(&(u64::MAX - number as u64).to_be_bytes());
            NodeId::from_bytes(id)
        };
        let all = 2 * TOMBSTONES_MAX;
        for number in 0..all {
            peers.now = Time::from_millis(number as u64);
            peers.get_or_create(node(number)).dead_epoch = Some(Epoch(1));
            if number % 1_000 == 999 {
                peers.forget(Duration::ZERO);
            }
        }
        peers.forget(Duration::ZERO);
        assert!(peers.gone.len() <= TOMBSTONES_MAX + TOMBSTONES_MAX / 8);
        let latest = all - TOMBSTONES_MAX..all;
        for number in latest {
            assert!(peers.is_over(node(number), Epoch(1)), "{number}");
        }
    }
}
