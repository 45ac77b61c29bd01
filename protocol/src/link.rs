//! The engine's state for each peer: a link or a route over other nodes, a session with the peer's current incarnation, and the dialling that keeps links up.

pub(crate) mod attached;
pub(crate) mod backlog;
pub(crate) mod bulk;
pub(crate) mod connection;
pub(crate) mod dialling;
pub(crate) mod express;
mod gathering;
pub(crate) mod hello;
pub(crate) mod idle;
pub(crate) mod packing;
pub(crate) mod route;
pub(crate) mod routing;
pub(crate) mod send;
pub(crate) mod session;
mod silence;
mod stand_in;
pub(crate) mod stream;
mod transit;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::ChaCha8Rng;
use rolecast_membership::{Epoch, Identity, Membership, NodeId, Time};

use crate::api::config::{Limits, SMALL_MESH_MAX};
use crate::api::{Event, FlowId, LinkId, Origin, Output, StreamKind};
use crate::canary::planted;
use crate::context::{Lifecycle, Notice};
use crate::link::attached::{Indirect, Pairing};
use crate::link::backlog::Backlogs;
use crate::link::bulk::SmallTraffic;
use crate::link::connection::{Contact, Link, Path, Tombstone};
use crate::link::dialling::Dial;
use crate::link::idle::Activity;
use crate::link::packing::Packing;
use crate::link::route::{Carrier, InboundRoute};
use crate::link::routing::Avoided;
use crate::link::session::{Recipient, Session};
use crate::link::silence::SilenceTimers;
use crate::link::stand_in::StandIn;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::wire::{DataHead, FlowKey, Heads, encode_head};

/// The table of peers: every node with which this node has a link or a session, or which it wants to dial.
#[derive(Debug)]
pub(crate) struct Links {
    /// Peers are boxed, so that a lookup touches little memory.
    by_node: BTreeMap<NodeId, Box<Peer>>,
    by_link: BTreeMap<LinkId, NodeId>,
    gone: BTreeMap<NodeId, Tombstone>,
    link_bytes_max: usize,
    /// With more peers than this, the mesh is [large](Links::is_large).
    pub(crate) small_mesh_max: usize,
    /// The time of the input or command that is being handled.
    pub(crate) now: Time,
    /// When small traffic (a message or a call) was last sent or received.
    small: SmallTraffic,
    /// When each peer may be due for a dial. Entries can be stale: the peer's own `dial.at` decides.
    dials: BinaryHeap<Reverse<(Time, NodeId)>>,
    pub(crate) silence_timers: SilenceTimers,
    /// The number of the route that was opened last.
    last_route: u64,
    /// The peers that are reached over a route or have a link on trial.
    routed_peers: BTreeSet<NodeId>,
    /// The peers other than those whose links are idle-closed and not needed, which are nearly all peers of an attached process.
    awake_peers: BTreeSet<NodeId>,
    /// Peers whose links are idle-closed and are being reopened.
    reopening: BTreeSet<NodeId>,
    /// Links that recently failed as part of a route.
    avoided: Avoided,
    indirect: Indirect,
    pub(crate) packing: Packing,
    pub(crate) backlogs: Backlogs,
    /// The source of a relayed datagram and the route back to it, if the source is not a member.
    /// Set only while that datagram is handled.
    pub(crate) non_member_source: Option<(NodeId, Vec<NodeId>)>,
    heads: Heads,
    /// The sessions that gather calls and answers in this turn.
    gathering: Vec<Recipient>,
    /// How many messages of other nodes were forwarded, counted for each peer.
    pub(crate) forwarded: u64,
}

/// One other node.
///
/// A mesh of n nodes has n² of these, so fields that most peers never need are allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// The link or route that carries frames to the peer.
    pub(crate) link: Option<Link>,
    /// A link that came up while the peer is reached over a route.
    trial: Option<Box<Trial>>,
    /// The current inbound generation of each stream and its carrier, in the order of [`StreamName::ALL`].
    incoming: [Option<Box<Incoming>>; 2],
    /// The peer's route to this node, if it has one.
    inbound_route: Option<Box<InboundRoute>>,
    /// How many routes to the peer failed in a row. This determines `next_route_at`, the earliest time to open another one.
    failed_routes: u32,
    /// How many links to the peer in a row were lost soon after they came up.
    losses: u32,
    next_route_at: Time,
    /// Since when this node has tried in vain to get a stable link to the peer.
    unlinked_since: Option<Time>,
    pub(crate) session: Option<Session>,
    /// The peer's flow window, as it has last said: how many bytes of one flow an origin may have in flight to it.
    pub(crate) window_bytes: Option<usize>,
    /// The longest payload that the peer accepts in one piece, from its latest hello.
    pub(crate) payload_bytes: Option<usize>,
    /// The latest incarnation of the peer that has ended.
    pub(crate) dead_epoch: Option<Epoch>,
    /// Whether that incarnation has resumed a stream all the same, whose frames this node discards.
    has_discarded_stream: bool,
    /// The incarnation in which the peer announced that it is stopping and refuses calls.
    pub(crate) stopping: Option<Epoch>,
    /// The value of `dead_epoch` in an earlier incarnation of this node. That incarnation of the peer may be alive after all.
    pub(crate) doubtful_epoch: Option<Epoch>,
    /// When this node last learned that an incarnation of the peer had ended.
    ended_at: Option<Time>,
    /// The incarnation in which the peer is a member, and since when.
    member_since: Option<(Epoch, Time)>,
    /// Whether the link to it has ever carried frames of routes, which its session knows nothing of.
    has_relayed: bool,
    /// The latest few datagrams that wait for a link, each with the time at which it was queued.
    waiting: VecDeque<(Time, Bytes)>,
    /// When the latest link to the peer came up. `linked_addr` is the peer's address on that link.
    linked_at: Option<Time>,
    linked_addr: Option<SocketAddr>,
    /// When the peer last became reachable after having been unreachable.
    reachable_at: Option<Time>,
    contact: Contact,
    /// Since when the peer has been neither a member nor linked, so that only a session suggests that it exists.
    pub(crate) doubted_since: Option<Time>,
    dial: Dial,
    activity: Activity,
    stand_in: StandIn,
    pairing: Pairing,
}

/// A link on trial: it has to stay up for a while before it replaces a route.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trial {
    id: LinkId,
    since: Time,
    hello: Option<Epoch>,
}

/// The inbound generation of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Incoming {
    carrier: Carrier,
    /// How many of the next frames are retransmissions of frames that this node already has.
    repeated: u64,
}

/// How a link that has come up is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewLink {
    /// The peer had no link before.
    First,
    /// The link replaces another link.
    Replacement,
    /// The peer is reached over a route until this link has stayed up for a while.
    OnTrial,
}

/// The state of a link at the time when it went down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LostLink {
    /// The link carried the traffic to the peer.
    InUse,
    /// The link was on trial: the peer is reached over a route, or not at all.
    OnTrial,
    /// The peer closed the link as idle, at this node's request.
    Idle,
}

/// The links with what managing them needs of the `Context`: hellos, sessions, routes and idle links are its methods.
pub(crate) struct LinkLayer<'a> {
    pub(crate) links: &'a mut Links,
    pub(crate) me: Identity,
    pub(crate) limits: &'a Limits,
    pub(crate) lifecycle: &'a Lifecycle,
    pub(crate) rng: &'a mut ChaCha8Rng,
    pub(crate) membership: &'a mut Membership,
    pub(crate) out: &'a mut VecDeque<Output>,
    pub(crate) notices: &'a mut VecDeque<Notice>,
}

impl LinkLayer<'_> {
    fn event(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    fn notify(&mut self, notice: Notice) {
        self.notices.push_back(notice);
    }
}

impl Peer {
    /// Whether the peer has said hello over its link or route. An idle-closed link counts.
    pub(crate) fn is_linked(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.hello.is_some())
    }

    /// Whether the peer joined a moment ago, so that the first link to it is probably about to come up.
    fn is_expected(&self, now: Time) -> bool {
        let lately = |(_, since): (Epoch, Time)| now < since + FIRST_LINK_TIMEOUT;
        let unmet = self.linked_at.is_none() && self.dial.addr.is_some();
        unmet && self.member_since.is_some_and(lately)
    }
}

impl Links {
    pub(crate) fn new(link_bytes_max: usize) -> Self {
        Links {
            by_node: BTreeMap::new(),
            by_link: BTreeMap::new(),
            gone: BTreeMap::new(),
            link_bytes_max,
            small_mesh_max: SMALL_MESH_MAX,
            now: Time::ZERO,
            small: SmallTraffic::default(),
            dials: BinaryHeap::new(),
            silence_timers: SilenceTimers::default(),
            last_route: 0,
            routed_peers: BTreeSet::new(),
            awake_peers: BTreeSet::new(),
            reopening: BTreeSet::new(),
            avoided: Avoided::default(),
            indirect: Indirect::default(),
            packing: Packing::default(),
            backlogs: Backlogs::default(),
            non_member_source: None,
            heads: Heads::default(),
            gathering: Vec::new(),
            forwarded: 0,
        }
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.by_node.get(&node).map(|peer| &**peer)
    }

    pub(crate) fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.by_node.get_mut(&node).map(|peer| &mut **peer)
    }

    pub(crate) fn node_of(&self, link: LinkId) -> Option<NodeId> {
        self.by_link.get(&link).copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.by_node.iter().map(|(&node, peer)| (node, &**peer))
    }

    /// The peers that periodic work has to look at.
    pub(crate) fn awake(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.awake_peers
            .iter()
            .filter_map(|&node| Some((node, self.get(node)?)))
    }

    /// The sessions with all peers.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.by_node
            .values()
            .filter_map(|peer| peer.session.as_ref())
    }

    /// Whether every known peer has a link that is in use or idle-closed.
    pub(crate) fn are_all_linked(&self) -> bool {
        let linked = self.by_link.len() + self.reopening.len();
        linked == self.awake_peers.len() && self.routed_peers.is_empty()
    }

    /// Whether any idle-closed link is being reopened.
    pub(crate) fn are_any_reopening(&self) -> bool {
        !self.reopening.is_empty()
    }

    /// The peers that have said hello over their link or route. Idle-closed links count.
    pub(crate) fn linked(&self) -> impl Iterator<Item = (NodeId, &Link)> {
        self.iter().filter_map(|(node, peer)| {
            peer.link
                .as_ref()
                .filter(|link| link.hello.is_some())
                .map(|link| (node, link))
        })
    }

    /// Whether this peer has said hello over its link or route. An idle-closed link counts.
    pub(crate) fn is_linked(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(Peer::is_linked)
    }

    /// Whether there is a link, open or idle-closed, to a peer at this address.
    pub(crate) fn is_linked_at(&self, addr: SocketAddr) -> bool {
        let mut there = self.by_node.values();
        // A peer that is reached over a route may have changed its address.
        let is_there = |peer: &Peer| peer.link.is_some() && !peer.is_routed();
        there.any(|peer| peer.linked_addr == Some(addr) && is_there(peer))
    }

    /// Whether this incarnation of a peer has announced that it is stopping and refuses calls.
    pub(crate) fn is_stopping(&self, node: NodeId, epoch: Epoch) -> bool {
        let stops_in = self.get(node).and_then(|peer| peer.stopping);
        if planted!(StoppingOutlivesRestart) {
            return stops_in.is_some();
        }
        stops_in == Some(epoch)
    }

    /// The latest time at which a peer other than `but` became reachable, or one of its incarnations was found to have ended.
    pub(crate) fn changed_at(&self, but: NodeId) -> Option<Time> {
        let others = self.iter().filter(|&(node, _)| node != but);
        others
            .filter_map(|(_, peer)| peer.reachable_at.max(peer.ended_at))
            .max()
    }

    /// Records a link that has come up, and returns how it is used.
    fn link_up(&mut self, now: Time, id: LinkId, addr: SocketAddr, node: NodeId) -> NewLink {
        let peer = self.get_or_create(node);
        peer.linked_addr = Some(addr);
        let lost_at = peer.linked_at.replace(now).and(peer.unlinked_since);
        let blinked = lost_at.is_some_and(|at| now < at + RECONNECT_GRACE);
        peer.doubted_since = None;
        peer.dial.at = None;
        let is_indirect = peer.is_indirect();
        if is_indirect {
            peer.activity.at = now;
        }
        let before = peer.direct();
        let on_trial = peer.trial.as_ref().map(|trial| trial.id);
        self.indirect.any_link |= is_indirect;
        for replaced in before.into_iter().chain(on_trial) {
            self.remove_link(replaced);
        }
        self.by_link.insert(id, node);
        let peer = self
            .by_node
            .get_mut(&node)
            .expect("removing a link keeps its peer");
        if peer.is_routed() {
            let hello = None;
            let since = now;
            peer.trial = Some(Box::new(Trial { id, since, hello }));
            return NewLink::OnTrial;
        }
        peer.trial = None;
        // A peer whose link was idle-closed, or is being replaced, was reachable all along.
        if peer.link.is_none() && !blinked {
            peer.reachable_at = Some(now);
        }
        peer.unlinked_since = None;
        peer.activity.reopened = peer.is_idle_closed();
        peer.activity.asked_at = None;
        peer.link = Some(Link::new(Path::Direct(id)));
        self.awake_peers.insert(node);
        self.reopening.remove(&node);
        self.update_routed_peers(node);
        match before {
            Some(_) => NewLink::Replacement,
            None => NewLink::First,
        }
    }

    /// Records that a link went down. Returns its peer and the state that the link was in.
    fn link_down(&mut self, id: LinkId) -> Option<(NodeId, LostLink)> {
        let node = *self.by_link.get(&id)?;
        let now = self.now;
        let peer = self.by_node.get_mut(&node)?;
        if peer.awaits_idle_close(now) && self.mark_idle_closed(now, node).is_some() {
            return Some((node, LostLink::Idle));
        }
        self.remove_link(id);
        let peer = self.by_node.get_mut(&node)?;
        peer.count_loss(now);
        peer.unlinked_since.get_or_insert(now);
        if peer.trial.take_if(|trial| trial.id == id).is_some() {
            self.update_routed_peers(node);
            return Some((node, LostLink::OnTrial));
        }
        peer.link = None;
        Some((node, LostLink::InUse))
    }

    /// Takes the datagrams that were queued for this peer and have not expired.
    fn take_queued_datagrams(&mut self, now: Time, node: NodeId) -> Vec<Bytes> {
        let peer = self.get_mut(node);
        let waiting = peer.map(|peer| std::mem::take(&mut peer.waiting));
        let fresh =
            |(since, datagram)| (now.since(since) <= WAITING_DATAGRAM_TTL).then_some(datagram);
        waiting.into_iter().flatten().filter_map(fresh).collect()
    }

    /// Queues a datagram until there is a link.
    fn queue_datagram(&mut self, now: Time, node: NodeId, datagram: Bytes) {
        let waiting = &mut self.get_or_create(node).waiting;
        if waiting.len() == WAITING_DATAGRAMS_MAX {
            waiting.pop_front();
        }
        waiting.push_back((now, datagram));
    }

    /// The session with this incarnation of a peer, created on demand; `None` if the incarnation has ended or there are too many peers.
    /// The caller must first end any session with an earlier incarnation.
    pub(crate) fn session(&mut self, node: NodeId, epoch: Epoch) -> Option<&mut Session> {
        if self.by_node.len() >= PEERS_MAX && !self.by_node.contains_key(&node) {
            return None;
        }
        if self.dead_epoch(node) >= Some(epoch) {
            return None;
        }
        let peer = self.get_or_create(node);
        let session = peer.session.get_or_insert_with(|| Session::new(epoch));
        (session.peer_epoch == epoch).then_some(session)
    }

    /// Appends a frame to a stream of the session with this incarnation of a peer, and sends as much as possible.
    /// Returns the frame's number, or `None` if the incarnation has ended.
    pub(crate) fn push(
        &mut self,
        own_epoch: Epoch,
        to: Recipient,
        stream: StreamName,
        frame: OutFrame,
        out: &mut VecDeque<Output>,
    ) -> Option<u64> {
        let session = self.session(to.node, to.epoch)?;
        let number = session.stream_mut(stream).push(frame);
        if session.ack_watch.is_settled() {
            self.restart_ack_watch(to.node);
        }
        self.pump(own_epoch, to.node, out);
        Some(number)
    }

    /// Hands frames of a session to its link, as long as the transport has room.
    pub(crate) fn pump(&mut self, own_epoch: Epoch, node: NodeId, out: &mut VecDeque<Output>) {
        let Some(first) = self.first_link(node) else {
            self.reopen_for_session(node);
            return;
        };
        let now = self.now;
        let Some(Peer {
            link: Some(link),
            session: Some(session),
            ..
        }) = self.by_node.get_mut(&node).map(|peer| &mut **peer)
        else {
            return;
        };
        let incarnations = (own_epoch, session.peer_epoch);
        if link.hello != Some(session.peer_epoch) {
            return;
        }
        let mut exit = first.exit(&mut self.packing, out);
        let mut relayed = [0; 2];
        for name in StreamName::ALL {
            // An empty stream needs no `Resume`: the peer expects nothing on it until there is a frame to send.
            if session.stream(name).is_settled() {
                continue;
            }
            let stream = session.stream_mut(name);
            let mut bytes = 0;
            if link.stream_mut(name).sending != Some(incarnations) || stream.needs_resume() {
                link.stream_mut(name).sending = Some(incarnations);
                let (first_frame, generation) = stream.rewind();
                let head = encode_head(&DataHead::Resume {
                    from: incarnations.0,
                    to: incarnations.1,
                    first: first_frame,
                    generation,
                });
                bytes += link.hand_over(own_epoch, &mut exit, name, head, Bytes::new());
            }
            let mut room = link.room(name, stream, self.link_bytes_max);
            let waiting = first.waiting[name as usize];
            while link.stream_mut(name).waiting.own().max(waiting + bytes) < self.link_bytes_max
                && room > 0
                && let Some(number) = stream.next_number()
                && let Some(frame) = stream.next_frame()
            {
                room = room.saturating_sub(frame.len_bytes());
                if name == StreamName::Bulk {
                    link.send_state().bulk.on_sent(now, number);
                }
                let head = frame.head.clone();
                let body = frame.body.clone();
                bytes += link.hand_over(own_epoch, &mut exit, name, head, body);
            }
            relayed[name as usize] = bytes;
        }
        self.backlogs.watch(now, node, session);
        self.count_relayed(first.id, relayed);
    }

    /// Reopens the idle-closed link to a peer if the session has frames to send.
    fn reopen_for_session(&mut self, node: NodeId) {
        let Some(peer) = self.get(node).filter(|peer| peer.is_dormant()) else {
            return;
        };
        let session = peer.session.as_ref();
        if session.is_some_and(|session| !session.is_settled()) {
            self.reopen(node, true);
        }
    }

    /// Records that a message or call was sent or received, so that bulk traffic yields to further ones.
    pub(crate) fn on_small_traffic(&mut self, now: Time) {
        self.small.on_small(now);
    }

    /// Records that the peer has received `received` bulk frames of the session.
    fn on_bulk_acknowledged(&mut self, node: NodeId, received: u64) {
        let now = self.now;
        let small = self.small;
        let link = self.get_mut(node).and_then(|peer| peer.link.as_mut());
        if let Some(load) = link.and_then(|link| link.send_state.as_mut()) {
            load.bulk.on_acknowledged(now, received, small);
        }
    }

    /// Records that the transport has accepted bytes of a link. Returns the link's peer.
    pub(crate) fn on_written(
        &mut self,
        id: LinkId,
        stream_kind: StreamKind,
        bytes: usize,
    ) -> Option<NodeId> {
        let node = self.node_of(id)?;
        let link = self.by_node.get_mut(&node)?.link.as_mut()?;
        let stream = link.stream_mut(StreamName::of(stream_kind)?);
        stream.waiting.take(bytes);
        Some(node)
    }

    /// Ends this incarnation of a peer and all earlier ones. Returns the session's unacknowledged frames.
    pub(crate) fn end_incarnation(&mut self, node: NodeId, epoch: Epoch) -> Vec<(Cargo, bool)> {
        let now = self.now;
        let peer = self.get_or_create(node);
        if peer.dead_epoch < Some(epoch) {
            peer.dead_epoch = Some(epoch);
            peer.ended_at = Some(now);
        }
        let over = |session: &mut Session| session.peer_epoch <= epoch;
        match peer.session.take_if(over) {
            Some(session) => {
                peer.incoming = [None, None];
                session.into_unacknowledged().collect()
            }
            None => Vec::new(),
        }
    }

    /// Ends the session with an incarnation of the peer before `epoch`, if there is one. Returns its unacknowledged frames.
    pub(crate) fn enter_incarnation(&mut self, node: NodeId, epoch: Epoch) -> Vec<(Cargo, bool)> {
        match self.get(node).and_then(|peer| peer.session.as_ref()) {
            Some(session) if session.peer_epoch < epoch => {
                let before = session.peer_epoch;
                self.end_incarnation(node, before)
            }
            _ => Vec::new(),
        }
    }

    /// Records that the peer is a member in this incarnation. Frames of earlier incarnations are ignored from here on.
    ///
    /// Returns whether frames of this incarnation were discarded while it was considered ended.
    pub(crate) fn note_member_incarnation(&mut self, node: NodeId, epoch: Epoch) -> bool {
        let now = self.now;
        let peer = self.get_or_create(node);
        if peer.member_since.is_none_or(|(present, _)| present < epoch) {
            peer.member_since = Some((epoch, now));
        }
        let before = epoch.0.checked_sub(1).map(Epoch);
        // This incarnation may have been considered ended while it was silent, but it is alive.
        let is_revived = peer.dead_epoch.take_if(|dead| *dead == epoch).is_some();
        peer.dead_epoch = peer.dead_epoch.max(before);
        std::mem::take(&mut peer.has_discarded_stream) && is_revived
    }

    /// Ends every session because this node starts another incarnation. Returns the unacknowledged frames of each session.
    pub(crate) fn end_own_incarnation(&mut self) -> Vec<(NodeId, Vec<(Cargo, bool)>)> {
        self.restore_tombstones();
        let ended = self.by_node.iter_mut().filter_map(|(&node, peer)| {
            peer.incoming = [None, None];
            // Two parts of a mesh may have declared each other down.
            // A peer in the other part may have kept its epoch, and is then alive again for this node's next incarnation.
            peer.doubtful_epoch = peer.doubtful_epoch.max(peer.dead_epoch.take());
            peer.has_discarded_stream = false;
            peer.doubted_since = None;
            let session = peer.session.take()?;
            Some((node, session.into_unacknowledged().collect()))
        });
        ended.collect()
    }

    /// Forgets which destination sets of a flow were announced to a peer, because the peer turned out not to know them.
    pub(crate) fn forget_sets_at(&mut self, node: NodeId, epoch: Epoch, key: FlowKey) {
        if let Some(session) = self.session(node, epoch) {
            session.forget_flow(key);
        }
    }

    /// Forgets the closed flows of an origin in every session.
    pub(crate) fn forget_flows(&mut self, origin: Origin, is_closed: impl Fn(FlowId) -> bool) {
        let peers = self.by_node.values_mut();
        for session in peers.filter_map(|peer| peer.session.as_mut()) {
            session.forget_flows(origin, &is_closed);
        }
    }

    /// Forgets a flow in every session.
    pub(crate) fn forget_flow(&mut self, key: FlowKey) {
        for session in self
            .by_node
            .values_mut()
            .filter_map(|peer| peer.session.as_mut())
        {
            session.forget_flow(key);
        }
    }
}

/// A peer that reconnects within this time has missed nothing that is not repeated, and does not count as having been unreachable.
const RECONNECT_GRACE: Duration = Duration::from_millis(500);
/// The most datagrams that are queued for a peer without a link.
const WAITING_DATAGRAMS_MAX: usize = 4;
/// How long a datagram stays queued. What it says about the mesh goes stale.
const WAITING_DATAGRAM_TTL: Duration = Duration::from_secs(2);
/// The most peers with which this node has sessions.
const PEERS_MAX: usize = 16_384;
/// The first link to a member that has just joined comes up within this time, unless something blocks it.
const FIRST_LINK_TIMEOUT: Duration = Duration::from_secs(1);
