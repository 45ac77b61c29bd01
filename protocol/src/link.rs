//! The other nodes as the engine talks to them: a link when there is one, or a way over others, a session with their present life, and the dialling that keeps links up.

pub(crate) mod bulk;
pub(crate) mod connection;
pub(crate) mod dialling;
pub(crate) mod hello;
pub(crate) mod idle;
pub(crate) mod route;
pub(crate) mod routing;
pub(crate) mod session;
pub(crate) mod stream;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::{LinkId, Output, StreamKind};
use crate::canary::planted;
use crate::link::bulk::Small;
use crate::link::connection::{Gone, Hearing, Link, Path};
use crate::link::dialling::Dial;
use crate::link::idle::Use;
use crate::link::route::{Carrier, HeardRoute};
use crate::link::routing::Avoided;
use crate::link::session::Session;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::wire::{DataHead, FlowKey, Heads, encode_head};

/// Every peer that there is a link to, or a session with, or a reason to dial.
#[derive(Debug)]
pub(crate) struct Links {
    /// In boxes, so that looking for one goes over little.
    by_node: BTreeMap<NodeId, Box<Peer>>,
    by_link: BTreeMap<LinkId, NodeId>,
    gone: BTreeMap<NodeId, Gone>,
    link_bytes_max: usize,
    /// The time of what is being handled.
    pub(crate) now: Time,
    /// When something small last came, or was handed in to be sent.
    small: Small,
    /// When each peer may have to be dialled; what counts is what it says itself.
    dials: BinaryHeap<Reverse<(Time, NodeId)>>,
    /// The number of the way that was opened last.
    last_route: u64,
    /// How many peers are reached over others, or have a link that is on trial.
    detours: usize,
    /// Peers whose links rest and are not needed.
    asleep: BTreeSet<NodeId>,
    /// Peers whose links rested and are needed.
    waking: BTreeSet<NodeId>,
    /// Links between others that did not work lately.
    pub(crate) avoided: Avoided,
    /// Who calls over others without being a member, with the way back, while its call is handled.
    pub(crate) called: Option<(NodeId, Vec<NodeId>)>,
    pub(crate) heads: Heads,
}

/// One other node.
///
/// A mesh of n nodes has n² of these, so that what most of them never need is made when it is needed.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// What carries what is sent to it.
    pub(crate) link: Option<Link>,
    /// A link that has come up while it is reached over others.
    trial: Option<Box<Trial>>,
    /// What carries the generation of each stream that comes in, in the order of [`StreamName::ALL`].
    incoming: [Option<Box<Incoming>>; 2],
    /// Its way to this node, if it has one.
    pub(crate) heard: Option<Box<HeardRoute>>,
    /// How often in a row a way to it failed, and when the next one may be opened.
    failed_routes: u32,
    /// How often in a row its link was lost soon after it had come up.
    losses: u32,
    next_route_at: Time,
    /// Since when there is no link to it that holds, although one was tried.
    unlinked_since: Option<Time>,
    pub(crate) session: Option<Session>,
    /// Bytes of one flow that it lets its origin have on the way, as it said last.
    pub(crate) window_bytes: Option<usize>,
    /// The latest of its lives that is over.
    pub(crate) dead_epoch: Option<Epoch>,
    /// The life in which it stops and takes no calls.
    pub(crate) stopping: Option<Epoch>,
    /// The same, as it was known in this node's own former life: it may be alive again.
    pub(crate) doubtful_epoch: Option<Epoch>,
    /// When a life of it was last found to be over.
    ended_at: Option<Time>,
    /// The life in which it is a member, and since when.
    present: Option<(Epoch, Time)>,
    /// Datagrams that wait for a link, with since when; only the latest few.
    waiting: VecDeque<(Time, Bytes)>,
    /// When its link came up last, and where the peer was.
    linked_at: Option<Time>,
    linked_addr: Option<SocketAddr>,
    /// When it was last reached after a time in which it was not.
    met_at: Option<Time>,
    hearing: Hearing,
    /// Since when nothing but a session speaks for its existence.
    pub(crate) doubted_since: Option<Time>,
    dial: Dial,
    usage: Use,
}

/// A link that has to hold before it is relied on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trial {
    id: LinkId,
    since: Time,
    hello: Option<Epoch>,
}

/// A generation of a stream that comes in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Incoming {
    carrier: Carrier,
    /// How many repeated frames are still to come in.
    repeated: u64,
}

/// What becomes of a link that has come up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewLink {
    /// There was none before.
    First,
    /// It takes the place of another one.
    Instead,
    /// The peer is reached over others until this link has held for a while.
    OnTrial,
}

/// What a link was that is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LostLink {
    /// What was sent went over it.
    ReliedOn,
    /// The peer is reached over others, or not at all.
    OnTrial,
    /// It rests from here on, as this node had asked.
    Idle,
}

/// Who was not linked for less time than this has missed nothing that is not said again, and is not news.
const BLINK: Duration = Duration::from_millis(500);
/// Datagrams kept for a peer that is not linked yet.
const WAITING_DATAGRAMS_MAX: usize = 4;
/// For so long: what a datagram says of the mesh was true when it was written.
const WAITING_MAX: Duration = Duration::from_secs(2);
/// The most peers that there are sessions with.
const PEERS_MAX: usize = 16_384;
/// A link to a new member is there within this, or something is in its way.
const MEETING: Duration = Duration::from_secs(1);

impl Peer {
    /// Whether there is a link to it that has carried its hello, whether it rests or not.
    pub(crate) fn is_linked(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.hello.is_some())
    }

    /// Whether it became a member a moment ago, so that the first link to it is on its way.
    pub(crate) fn is_expected(&self, now: Time) -> bool {
        let lately = |(_, since): (Epoch, Time)| now < since + MEETING;
        let unmet = self.linked_at.is_none() && self.dial.addr.is_some();
        unmet && self.present.is_some_and(lately)
    }
}

impl Links {
    pub(crate) fn new(link_bytes_max: usize) -> Self {
        Links {
            by_node: BTreeMap::new(),
            by_link: BTreeMap::new(),
            gone: BTreeMap::new(),
            link_bytes_max,
            now: Time::ZERO,
            small: Small::default(),
            dials: BinaryHeap::new(),
            last_route: 0,
            detours: 0,
            asleep: BTreeSet::new(),
            waking: BTreeSet::new(),
            avoided: Avoided::default(),
            called: None,
            heads: Heads::default(),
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

    /// The sessions with all peers.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.by_node
            .values()
            .filter_map(|peer| peer.session.as_ref())
    }

    /// Whether there is a link that holds, or rests, to every peer that is known.
    pub(crate) fn are_all_linked(&self) -> bool {
        let linked = self.by_link.len() + self.asleep.len() + self.waking.len();
        linked == self.by_node.len() && self.detours == 0
    }

    /// Whether there are links that rested and are needed.
    pub(crate) fn are_any_waking(&self) -> bool {
        !self.waking.is_empty()
    }

    /// The peers whose link has carried their hello, whether it rests or not.
    pub(crate) fn linked(&self) -> impl Iterator<Item = (NodeId, &Link)> {
        self.iter().filter_map(|(node, peer)| {
            peer.link
                .as_ref()
                .filter(|link| link.hello.is_some())
                .map(|link| (node, link))
        })
    }

    /// Whether there is a link to this peer that has carried its hello, whether it rests or not.
    pub(crate) fn is_linked(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(Peer::is_linked)
    }

    /// Whether there is a link, be it at rest, to a peer that was found at this address.
    pub(crate) fn is_linked_at(&self, addr: SocketAddr) -> bool {
        let mut there = self.by_node.values();
        // Who is reached over others may be elsewhere by now.
        let is_there = |peer: &Peer| peer.link.is_some() && !peer.is_detoured();
        there.any(|peer| peer.linked_addr == Some(addr) && is_there(peer))
    }

    /// Whether a peer stops and takes no calls in this life, as it has said.
    pub(crate) fn is_stopping(&self, node: NodeId, epoch: Epoch) -> bool {
        let stops_in = self.get(node).and_then(|peer| peer.stopping);
        stops_in
            .is_some_and(|incarnation| incarnation == epoch || planted!(StoppingOutlivesRestart))
    }

    /// When a link came up last, or a life was found to be over, of all peers but this one.
    pub(crate) fn changed_at(&self, but: NodeId) -> Option<Time> {
        let others = self.iter().filter(|&(node, _)| node != but);
        others
            .filter_map(|(_, peer)| peer.met_at.max(peer.ended_at))
            .max()
    }

    /// A link is up; says what becomes of it.
    pub(crate) fn link_up(
        &mut self,
        now: Time,
        (id, addr): (LinkId, SocketAddr),
        node: NodeId,
    ) -> NewLink {
        let peer = self.make(node);
        peer.linked_addr = Some(addr);
        let lost_at = peer.linked_at.replace(now).and(peer.unlinked_since);
        let blinked = lost_at.is_some_and(|at| now < at + BLINK);
        peer.doubted_since = None;
        peer.dial.at = None;
        let before = peer.direct();
        let on_trial = peer.trial.as_ref().map(|trial| trial.id);
        for replaced in before.into_iter().chain(on_trial) {
            self.by_link.remove(&replaced);
        }
        self.by_link.insert(id, node);
        let peer = self.by_node.get_mut(&node).expect("it was just there");
        if peer.is_detoured() {
            let hello = None;
            let since = now;
            peer.trial = Some(Box::new(Trial { id, since, hello }));
            return NewLink::OnTrial;
        }
        peer.trial = None;
        // Whose link rested, or is replaced, was there all the time.
        if peer.link.is_none() && !blinked {
            peer.met_at = Some(now);
        }
        peer.unlinked_since = None;
        peer.usage.woken = peer.is_idle_closed();
        peer.usage.asked_at = None;
        peer.link = Some(Link::new(Path::Direct(id)));
        self.asleep.remove(&node);
        self.waking.remove(&node);
        match before {
            Some(_) => NewLink::Instead,
            None => NewLink::First,
        }
    }

    /// A link is gone; gives its peer, and what it was.
    pub(crate) fn link_down(&mut self, id: LinkId) -> Option<(NodeId, LostLink)> {
        let node = *self.by_link.get(&id)?;
        let now = self.now;
        let peer = self.by_node.get_mut(&node)?;
        if peer.awaits_idle_close(now) && self.rest(now, node).is_some() {
            return Some((node, LostLink::Idle));
        }
        self.by_link.remove(&id);
        let peer = self.by_node.get_mut(&node)?;
        peer.count_loss(now);
        peer.unlinked_since.get_or_insert(now);
        if peer.trial.take_if(|trial| trial.id == id).is_some() {
            return Some((node, LostLink::OnTrial));
        }
        peer.link = None;
        Some((node, LostLink::ReliedOn))
    }

    /// The datagrams that waited for this peer's link.
    pub(crate) fn take_waiting(&mut self, now: Time, node: NodeId) -> Vec<Bytes> {
        let peer = self.get_mut(node);
        let waiting = peer.map(|peer| std::mem::take(&mut peer.waiting));
        let fresh = |(since, datagram)| (now.since(since) <= WAITING_MAX).then_some(datagram);
        waiting.into_iter().flatten().filter_map(fresh).collect()
    }

    /// Keeps a datagram until there is a link.
    pub(crate) fn wait_with(&mut self, now: Time, node: NodeId, datagram: Bytes) {
        let waiting = &mut self.make(node).waiting;
        if waiting.len() == WAITING_DATAGRAMS_MAX {
            waiting.pop_front();
        }
        waiting.push_back((now, datagram));
    }

    /// The session with this life of a peer, made if need be; `None` if that life is over or there are too many peers.
    /// A session with an earlier life must have been ended before.
    pub(crate) fn session(&mut self, node: NodeId, epoch: Epoch) -> Option<&mut Session> {
        if self.by_node.len() >= PEERS_MAX && !self.by_node.contains_key(&node) {
            return None;
        }
        if self.dead_epoch(node) >= Some(epoch) && !planted!(DeadSessionKept) {
            return None;
        }
        let peer = self.make(node);
        let session = peer.session.get_or_insert_with(|| Session::new(epoch));
        (session.peer_epoch == epoch).then_some(session)
    }

    /// Appends a frame to a stream of the session with this life of a peer and sends what can be sent.
    /// Gives the frame's number; `None` if that life is over.
    pub(crate) fn push(
        &mut self,
        own_epoch: Epoch,
        (node, epoch, stream): (NodeId, Epoch, StreamName),
        frame: OutFrame,
        out: &mut VecDeque<Output>,
    ) -> Option<u64> {
        let session = self.session(node, epoch)?;
        let number = session.stream_mut(stream).push(frame);
        self.pump(own_epoch, node, out);
        Some(number)
    }

    /// Hands frames of a session to its link, as long as the transport has room.
    pub(crate) fn pump(&mut self, own_epoch: Epoch, node: NodeId, out: &mut VecDeque<Output>) {
        let Some((first, waiting)) = self.first_link(node) else {
            self.wake_for_session(node);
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
        let mut relayed = [0; 2];
        for name in StreamName::ALL {
            // The other end expects nothing of a stream before there is something.
            if session.stream(name).is_settled() {
                continue;
            }
            let stream = session.stream_mut(name);
            let mut bytes = 0;
            if link.stream_mut(name).sending != Some(incarnations) || stream.has_jumped() {
                link.stream_mut(name).sending = Some(incarnations);
                let (first_frame, generation) = stream.rewind();
                let head = encode_head(&DataHead::Resume {
                    from: incarnations.0,
                    to: incarnations.1,
                    first: first_frame,
                    generation,
                });
                bytes += link.hand_over((own_epoch, first), name, (head, Bytes::new()), out);
            }
            let mut room = link.room(name, stream);
            let waiting = waiting[name as usize];
            while link.stream_mut(name).waiting.own().max(waiting + bytes) < self.link_bytes_max
                && room > 0
                && let Some(number) = stream.next_number()
                && let Some(frame) = stream.next_frame()
            {
                room = room.saturating_sub(frame.len_bytes());
                if name == StreamName::Bulk {
                    link.load().bulk.on_sent(now, number);
                }
                let parts = (frame.head.clone(), frame.body.clone());
                bytes += link.hand_over((own_epoch, first), name, parts, out);
            }
            relayed[name as usize] = bytes;
        }
        self.count_relayed(first, relayed);
    }

    /// Wakes the link to a peer if there is something to be sent to it.
    fn wake_for_session(&mut self, node: NodeId) {
        let Some(peer) = self.get(node).filter(|peer| peer.is_asleep()) else {
            return;
        };
        let session = peer.session.as_ref();
        if session.is_some_and(|session| !session.is_settled()) {
            self.wake(node, true);
        }
    }

    /// A message or a call is sent, or has come: what is large yields to what follows.
    pub(crate) fn on_small(&mut self, now: Time) {
        self.small.on_small(now);
    }

    /// The peer has so many bulk frames of this session.
    pub(crate) fn on_bulk_acknowledged(&mut self, node: NodeId, received: u64) {
        let (now, small) = (self.now, self.small);
        let link = self.get_mut(node).and_then(|peer| peer.link.as_mut());
        if let Some(load) = link.and_then(|link| link.load.as_mut()) {
            load.bulk.on_acknowledged(now, received, small);
        }
    }

    /// The transport has taken on bytes of a link.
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

    /// This life of a peer, and all before it, are over; gives what its session had not delivered.
    pub(crate) fn end_incarnation(&mut self, node: NodeId, epoch: Epoch) -> Vec<(Cargo, bool)> {
        let now = self.now;
        let peer = self.make(node);
        if peer.dead_epoch < Some(epoch) {
            peer.dead_epoch = Some(epoch);
            peer.ended_at = Some(now);
        }
        let over =
            |session: &mut Session| session.peer_epoch <= epoch && !planted!(DeadSessionKept);
        match peer.session.take_if(over) {
            Some(session) => {
                peer.incoming = [None, None];
                session.into_unacknowledged().collect()
            }
            None => Vec::new(),
        }
    }

    /// The peer is known to be in this life: ends sessions with earlier ones; gives what they had not delivered.
    pub(crate) fn enter_incarnation(&mut self, node: NodeId, epoch: Epoch) -> Vec<(Cargo, bool)> {
        match self.get(node).and_then(|peer| peer.session.as_ref()) {
            Some(session) if session.peer_epoch < epoch => {
                let before = session.peer_epoch;
                self.end_incarnation(node, before)
            }
            _ => Vec::new(),
        }
    }

    /// The peer lives in this life: none before it is heard any more.
    pub(crate) fn outlive(&mut self, node: NodeId, epoch: Epoch) {
        let now = self.now;
        let peer = self.make(node);
        if peer.present.is_none_or(|(present, _)| present < epoch) {
            peer.present = Some((epoch, now));
        }
        let before = epoch.0.checked_sub(1).map(Epoch);
        // It was taken for over while nothing was heard of it, and is not.
        let dead = peer.dead_epoch.filter(|&dead| dead != epoch);
        peer.dead_epoch = dead.max(before);
    }

    /// Ends every session because this node's own life changed; gives what they had not delivered.
    pub(crate) fn end_own_incarnation(&mut self) -> Vec<(NodeId, Vec<(Cargo, bool)>)> {
        self.recall();
        let ended = self.by_node.iter_mut().filter_map(|(&node, peer)| {
            peer.incoming = [None, None];
            // Two parts of a mesh may have declared each other down: this node goes on in a new life, in which a peer that did not have to renew itself is alive again.
            peer.doubtful_epoch = peer.doubtful_epoch.max(peer.dead_epoch.take());
            peer.doubted_since = None;
            let session = peer.session.take()?;
            Some((node, session.into_unacknowledged().collect()))
        });
        ended.collect()
    }

    /// A peer turned out not to know the destination sets of a flow that were announced to it.
    pub(crate) fn forget_sets_at(&mut self, (node, epoch): (NodeId, Epoch), key: FlowKey) {
        if let Some(session) = self.session(node, epoch) {
            session.forget_flow(key);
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
