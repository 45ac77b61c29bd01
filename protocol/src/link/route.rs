//! A route to a peer over other members, in place of a link.
//!
//! A route carries the same frames as a link, in the same order within each stream, but any node or link on it may lose frames silently.
//! So frames are numbered, and the destination reports a gap. Keep-alives are numbered too, which reveals the loss of the last frames.
//! A route that lost a frame is not repaired. The source opens another one with a greater number, which starts with a hello like every link.
//!
//! Routes are one-way: each end opens its own.
//!
//! This module also tracks which peers are reached over which route.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::{LinkId, Output, StreamKind};
use crate::link::connection::{Link, Path};
use crate::link::packing::{Exit, Packing};
use crate::link::stream::StreamName;
use crate::link::{Incoming, Links, Peer, Trial};
use crate::wire::relay::{RelayHead, Relayed, RouteFrame};

/// An outbound route: the source's state of a route to a peer.
#[derive(Debug)]
pub(crate) struct Route {
    /// All nodes of the route, this node first and the peer last.
    pub(crate) hops: Vec<NodeId>,
    pub(crate) number: u64,
    /// The number of the peer's route over which this node heard the peer when it opened this route, or 0.
    pub(crate) answers: u64,
    pub(super) opened_at: Time,
    /// When the next keep-alive is due.
    keep_alive_at: Time,
    /// How many frames of each stream were sent over the route.
    sent: [u64; 3],
    /// What `tend_indirect` looks at.
    pub(super) load: Load,
}

/// The session frames that a route has carried.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// The bytes since the last sample.
    bytes: usize,
    /// The bytes that another route had already taken over the first link.
    /// They fade within seconds, which is how far the holders of a large payload drift apart.
    pub(super) shared_bytes: usize,
}

impl Load {
    /// Returns the bytes since the last sample.
    pub(super) fn sample(&mut self) -> usize {
        self.shared_bytes -= self.shared_bytes.div_ceil(4);
        std::mem::take(&mut self.bytes)
    }
}

impl Route {
    pub(crate) fn new(hops: Vec<NodeId>, number: u64, answers: u64, now: Time) -> Self {
        Route {
            hops,
            number,
            answers,
            opened_at: now,
            keep_alive_at: now,
            sent: [0; 3],
            load: Load::default(),
        }
    }

    /// The first relaying node.
    pub(crate) fn relay(&self) -> NodeId {
        self.hops[1]
    }

    /// The last relaying node.
    pub(crate) fn last_relay(&self) -> NodeId {
        self.hops[self.hops.len() - 2]
    }

    /// The node that follows `node` on the route.
    pub(crate) fn after(&self, node: NodeId) -> Option<NodeId> {
        let place = self.hops.iter().position(|other| *other == node)?;
        self.hops.get(place + 1).copied()
    }

    /// Sends the next frame of a stream over the first link, after a keep-alive that announces it if it is long.
    /// Returns the number of bytes sent.
    pub(super) fn hand_over(
        &mut self,
        incarnation: Epoch,
        exit: &mut Exit<'_>,
        stream_kind: StreamKind,
        head: Bytes,
        body: Bytes,
    ) -> usize {
        let bytes = head.len() + body.len();
        let mut sent = 0;
        if bytes > LONG_BYTES {
            let ahead = u32::try_from(bytes).unwrap_or(u32::MAX);
            let sign = self.put(incarnation, stream_kind, ahead, Bytes::new(), Bytes::new());
            sent += exit.send(&sign);
        }
        sent += exit.send(&self.wrap(incarnation, stream_kind, head, body));
        self.load.bytes = self.load.bytes.saturating_add(bytes);
        let spared = bytes.saturating_sub(sent);
        self.load.shared_bytes = self.load.shared_bytes.saturating_add(spared);
        sent
    }

    /// Puts the next frame of a stream into its envelope.
    fn wrap(
        &mut self,
        incarnation: Epoch,
        stream_kind: StreamKind,
        head: Bytes,
        body: Bytes,
    ) -> Envelope {
        self.put(incarnation, stream_kind, 0, head, body)
    }

    fn put(
        &mut self,
        incarnation: Epoch,
        stream_kind: StreamKind,
        ahead: u32,
        head: Bytes,
        body: Bytes,
    ) -> Envelope {
        let sent = &mut self.sent[stream_kind as usize];
        let what = Relayed::Frame(RouteFrame {
            stream_kind,
            route: self.number,
            answers: self.answers,
            number: *sent,
            ahead,
        });
        *sent += 1;
        Envelope::new(self.hops.clone(), incarnation, what, head, body)
    }
}

/// A `Relay` frame that is to be sent. Its content is `inner` followed by `body`.
#[derive(Debug)]
pub(crate) struct Envelope {
    pub(super) head: RelayHead,
    pub(super) inner: Bytes,
    pub(super) body: Bytes,
}

impl Envelope {
    /// An envelope as the source of a route sends it.
    pub(crate) fn new(
        hops: Vec<NodeId>,
        incarnation: Epoch,
        what: Relayed,
        inner: Bytes,
        body: Bytes,
    ) -> Self {
        let head = RelayHead {
            hops,
            at: 1,
            incarnation,
            what,
        };
        Envelope { head, inner, body }
    }

    /// An envelope as a relaying node sends it to the next hop.
    pub(super) fn onward(mut head: RelayHead, body: Bytes) -> Self {
        head.at += 1;
        let inner = Bytes::new();
        Envelope { head, inner, body }
    }

    /// The head from which [`Envelope::onward`] made this envelope.
    pub(super) fn into_received(mut self) -> RelayHead {
        self.head.at -= 1;
        self.head
    }

    /// The stream on which the envelope is sent.
    pub(crate) fn stream(&self) -> StreamKind {
        self.head.stream()
    }
}

/// The first link on the path to a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FirstLink {
    pub(super) id: LinkId,
    /// For a route, this node's own bytes that are queued in each stream of the link.
    pub(super) waiting: [usize; 2],
    /// Whether the link starts a route, on which frames are packed.
    packs: bool,
}

impl FirstLink {
    pub(super) fn exit<'a>(
        &self,
        packing: &'a mut Packing,
        out: &'a mut VecDeque<Output>,
    ) -> Exit<'a> {
        Exit {
            link: self.id,
            packing: self.packs.then_some(packing),
            out,
        }
    }
}

/// An inbound route: the destination's state of a peer's route to this node.
#[derive(Debug)]
pub(crate) struct InboundRoute {
    pub(crate) incarnation: Epoch,
    pub(crate) number: u64,
    /// The route's nodes in reverse, from this node to the peer.
    pub(crate) back: Vec<NodeId>,
    /// When the last frame arrived over the route or, once it is closed, when that was last reported.
    at: Time,
    /// The stream and deadline of a long frame that was announced.
    awaited: Option<(StreamKind, Time)>,
    /// How many frames of each stream have arrived. `None` once the route has lost a frame or was closed; further frames are then ignored.
    next: Option<[u64; 3]>,
}

/// The classification of a frame that arrived over a peer's route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteOrder {
    /// The next frame in order.
    Next,
    /// The first frame of a route.
    First,
    /// Earlier frames were lost. This is returned again now and then, for as long as the route is in use.
    Missing,
    /// The frame belongs to a replaced or closed route, and is ignored.
    Stale,
}

impl InboundRoute {
    /// Classifies and counts an arriving frame. `heard` is the peer's latest inbound route.
    pub(crate) fn on_frame(
        heard: &mut Option<Box<InboundRoute>>,
        now: Time,
        head: &RelayHead,
        frame: &RouteFrame,
    ) -> RouteOrder {
        let which = (head.incarnation, frame.route);
        if let Some(route) = heard.as_mut().filter(|route| route.which() >= which) {
            return if route.which() == which {
                route.count(now, frame)
            } else {
                RouteOrder::Stale
            };
        }
        let first = frame.number == 0 && frame.stream_kind == StreamKind::Control;
        *heard = Some(Box::new(InboundRoute {
            incarnation: head.incarnation,
            number: frame.route,
            back: head.route_back(),
            at: now,
            awaited: None,
            next: first.then_some([1, 0, 0]),
        }));
        if first {
            RouteOrder::First
        } else {
            RouteOrder::Missing
        }
    }

    /// Records that this incarnation of the peer has given up its routes up to `number`.
    pub(crate) fn end(
        heard: &mut Option<Box<InboundRoute>>,
        now: Time,
        incarnation: Epoch,
        number: u64,
    ) {
        match heard {
            Some(route) if route.which() > (incarnation, number) => {}
            Some(route) if route.which() == (incarnation, number) => route.close(),
            _ if number == 0 => {}
            _ => {
                *heard = Some(Box::new(InboundRoute {
                    incarnation,
                    number,
                    back: Vec::new(),
                    at: now,
                    awaited: None,
                    next: None,
                }));
            }
        }
    }

    fn which(&self) -> (Epoch, u64) {
        (self.incarnation, self.number)
    }

    fn count(&mut self, now: Time, frame: &RouteFrame) -> RouteOrder {
        let Some(next) = &mut self.next else {
            // The report can be lost like any relayed frame, and the source then goes on using the route.
            if now.since(self.at) < REPORTED_AGAIN_AFTER {
                return RouteOrder::Stale;
            }
            self.at = now;
            return RouteOrder::Missing;
        };
        let next = &mut next[frame.stream_kind as usize];
        if *next != frame.number {
            self.next = None;
            return RouteOrder::Missing;
        }
        *next += 1;
        self.at = now;
        self.awaited
            .take_if(|(stream_kind, _)| *stream_kind == frame.stream_kind);
        if frame.ahead > 0 {
            let patience = Duration::from_secs(1) * (frame.ahead / BYTES_PER_SECOND_MIN);
            self.awaited = Some((frame.stream_kind, now + patience));
        }
        RouteOrder::Next
    }

    /// Whether the route is alive: a frame arrived recently, or an announced long frame is not overdue.
    /// Silence before `since` does not count.
    pub(super) fn is_heard(&self, now: Time, since: Time) -> bool {
        let long = self.awaited.is_some_and(|(_, until)| now < until);
        self.is_open() && (long || now.since(self.at.max(since)) < ROUTE_TIMEOUT)
    }

    /// Ignores all further frames of the route.
    pub(crate) fn close(&mut self) {
        self.next = None;
    }

    /// Whether frames of the route are still accepted.
    fn is_open(&self) -> bool {
        self.next.is_some()
    }
}

/// What carries frames to this node: a link, or a peer's route, identified by the peer's incarnation and the route's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Carrier {
    Link(LinkId),
    Route(Epoch, u64),
}

/// Why a frame was not relayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RelayError {
    /// There is no link to the next node.
    NoLink,
    /// The link to the next node is idle-closed, and is being reopened.
    IdleClosed,
    /// The link's queue for relayed frames is full.
    NoRoom,
}

impl Peer {
    /// The direct link to the peer, in use or on trial.
    pub(crate) fn direct(&self) -> Option<LinkId> {
        match &self.link {
            Some(Link {
                path: Path::Direct(id),
                ..
            }) => Some(*id),
            _ => self.trial.as_ref().map(|trial| trial.id),
        }
    }

    /// The route over which the peer is reached, if there is one.
    pub(crate) fn route(&self) -> Option<&Route> {
        match &self.link {
            Some(Link {
                path: Path::Over(route),
                ..
            }) => Some(route),
            _ => None,
        }
    }

    pub(super) fn route_mut(&mut self) -> Option<&mut Route> {
        match &mut self.link {
            Some(Link {
                path: Path::Over(route),
                ..
            }) => Some(route),
            _ => None,
        }
    }

    pub(super) fn is_routed(&self) -> bool {
        self.route().is_some()
    }

    /// When the peer's link came up, if the link is in use.
    pub(super) fn direct_since(&self) -> Option<Time> {
        let direct = matches!(&self.link, Some(link) if matches!(link.path, Path::Direct(_)));
        self.linked_at.filter(|_| direct)
    }

    /// Whether an indirect peer has a link on trial that can replace the route at once: it was dialled for that, and its links have not flapped.
    pub(super) fn skips_trial(&self) -> bool {
        let is_fresh = |trial: &Trial| Some(trial.since) == self.linked_at;
        self.is_indirect() && self.losses <= 1 && self.trial.as_deref().is_some_and(is_fresh)
    }

    /// Whether earlier routes have failed, so that giving up this one delays the next.
    pub(super) fn has_failed_routes(&self) -> bool {
        self.failed_routes > 0
    }

    /// Whether the backoff has passed, so that another route may be opened.
    pub(super) fn may_open_route(&self, now: Time) -> bool {
        self.next_route_at <= now
    }

    /// Whether the peer has been without a link for long enough to be reported as unreachable.
    fn is_unlinked(&self, now: Time) -> bool {
        self.unlinked_since
            .is_some_and(|at| at + REACHABILITY_DELAY <= now)
    }

    /// Whether the peer's link has stayed up for a while, or is idle-closed.
    /// The required time doubles each time that a link is lost soon after it came up.
    fn is_steady(&self, now: Time) -> bool {
        let hold = REACHABILITY_DELAY * 2u32.saturating_pow(self.losses.saturating_sub(1));
        let hold = hold.min(REACHABILITY_DELAY_MAX);
        self.is_idle_closed() || self.direct_since().is_some_and(|at| at + hold <= now)
    }

    /// Counts the loss of the peer's link.
    pub(super) fn count_loss(&mut self, now: Time) {
        let lasted = self
            .linked_at
            .is_some_and(|at| at + LOSSES_RESET_AFTER <= now);
        self.losses = if lasted {
            1
        } else {
            self.losses.saturating_add(1)
        };
    }

    /// Whether a link to the peer was tried, and there has been none for at least `wait`.
    pub(super) fn lacks_link_since(&self, now: Time, wait: Duration) -> bool {
        self.link.is_none() && self.unlinked_since.is_some_and(|at| at + wait <= now)
    }

    /// The number of the peer's inbound route and the route back, if the inbound route is alive.
    pub(super) fn live_inbound_route(&self, now: Time) -> Option<(u64, &[NodeId])> {
        let heard = self.inbound_route.as_ref()?;
        let over = self.dead_epoch >= Some(heard.incarnation);
        let lately = !over && heard.is_heard(now, Time::ZERO);
        lately.then_some((heard.number, &heard.back))
    }

    /// When anything last arrived from the peer, if only a keep-alive of its route.
    pub(crate) fn alive_at(&self) -> Time {
        let kept_alive_at = self.inbound_route.as_ref().map(|route| route.at);
        self.heard_at().max(kept_alive_at.unwrap_or_default())
    }

    /// The incarnation of the peer's inbound route, if that route is alive.
    fn inbound_route_incarnation(&self, now: Time) -> Option<Epoch> {
        self.live_inbound_route(now)?;
        self.inbound_route.as_ref().map(|heard| heard.incarnation)
    }

    /// Records the peer's hello on the link or route that corresponds to `carrier`.
    pub(crate) fn on_hello(&mut self, carrier: Carrier, epoch: Epoch) {
        match carrier {
            Carrier::Link(id) => {
                if let Some(trial) = self.trial.as_mut().filter(|trial| trial.id == id) {
                    trial.hello = Some(epoch);
                    return;
                }
                let link = self.link.as_mut();
                if let Some(link) = link.filter(|l| matches!(l.path, Path::Direct(d) if d == id)) {
                    link.hello = Some(epoch);
                }
            }
            Carrier::Route(..) => {
                let link = self.link.as_mut();
                if let Some(link) = link.filter(|link| matches!(link.path, Path::Over(_))) {
                    link.hello = Some(epoch);
                }
            }
        }
    }

    /// Records that a stream arrives over `carrier` from here on, starting with `repeated` duplicate frames.
    /// With `None`, the stream's frames on this carrier are ignored.
    pub(crate) fn resume(&mut self, stream: StreamName, carrier: Carrier, repeated: Option<u64>) {
        let incoming = &mut self.incoming[stream as usize];
        match repeated {
            Some(repeated) => *incoming = Some(Box::new(Incoming { carrier, repeated })),
            // A `Resume` that does not fit the session does not affect other carriers.
            None => _ = incoming.take_if(|incoming| incoming.carrier == carrier),
        }
    }

    /// How many duplicate frames are still to come in a stream; `None` if `carrier` does not carry the stream's current generation.
    pub(super) fn receiving(&mut self, stream: StreamName, carrier: Carrier) -> Option<&mut u64> {
        let incoming = self.incoming[stream as usize].as_mut();
        let incoming = incoming.filter(|incoming| incoming.carrier == carrier)?;
        Some(&mut incoming.repeated)
    }
}

impl Links {
    /// Records that traffic waits for a link to a peer. Returns whether the peer has no link and this was not recorded before.
    pub(super) fn note_link_needed(&mut self, now: Time, node: NodeId) -> bool {
        let peer = self.get_mut(node).filter(|peer| peer.link.is_none());
        let since = peer.map(|peer| &mut peer.unlinked_since);
        since.is_some_and(|since| since.replace(since.unwrap_or(now)).is_none())
    }

    /// The direct link to a peer, if it is in use and the peer's hello has arrived over it.
    pub(crate) fn direct(&self, node: NodeId) -> Option<LinkId> {
        match self.get(node)?.link.as_ref()? {
            Link {
                path: Path::Direct(id),
                hello: Some(_),
                ..
            } => Some(*id),
            _ => None,
        }
    }

    /// The first link on the path to a peer.
    pub(super) fn first_link(&self, node: NodeId) -> Option<FirstLink> {
        match &self.get(node)?.link.as_ref()?.path {
            Path::Direct(id) => Some(FirstLink {
                id: *id,
                waiting: [0; 2],
                packs: false,
            }),
            Path::IdleClosed(_) => None,
            Path::Over(route) => self.link_to_relay(route.relay()),
        }
    }

    /// The direct link to a peer, for relayed frames.
    fn link_to_relay(&self, relay: NodeId) -> Option<FirstLink> {
        let id = self.direct(relay)?;
        let link = self.get(relay)?.link.as_ref()?;
        Some(FirstLink {
            id,
            waiting: link.waiting(),
            packs: true,
        })
    }

    /// Whether routes that start with this link may be waiting for room on it.
    pub(super) fn holds_up_routes(&self, id: LinkId) -> bool {
        let relay = self.has_routed_peers().then(|| self.node_of(id)).flatten();
        let link = relay.and_then(|relay| self.get(relay)?.link.as_ref());
        link.is_some_and(|link| link.waiting().iter().any(|&own| own >= self.link_bytes_max))
    }

    /// Adds bytes that were sent over a route to this node's own queued bytes on the route's first link.
    pub(super) fn count_relayed(&mut self, first: LinkId, bytes: [usize; 2]) {
        if bytes == [0; 2] {
            return;
        }
        let relay = self.node_of(first);
        if let Some(link) = relay.and_then(|node| self.get_mut(node)?.link.as_mut()) {
            for (stream, bytes) in link.send_state().streams.iter_mut().zip(bytes) {
                stream.waiting.add_own(bytes);
            }
        }
    }

    /// Sends an envelope over the link to a neighbour, within the limit for relayed bytes.
    /// The envelope is another node's frame, a failure report or a datagram.
    ///
    /// # Errors
    /// The reason why the envelope was not sent.
    pub(super) fn forward(
        &mut self,
        next: NodeId,
        envelope: &Envelope,
        out: &mut VecDeque<Output>,
    ) -> Result<(), RelayError> {
        let room = self.link_bytes_max;
        if self.get(next).is_some_and(Peer::is_idle_closed) {
            if self.is_indirect(next) {
                self.reopen_by_dialling(next);
            } else {
                self.reopen(next, false);
            }
            return Err(RelayError::IdleClosed);
        }
        let first = self.link_to_relay(next).ok_or(RelayError::NoLink)?;
        self.on_busy(next);
        let stream =
            StreamName::of(envelope.stream()).expect("envelopes never use the control stream");
        let link = self.by_node.get_mut(&next).and_then(|peer| {
            peer.has_relayed = true;
            peer.link.as_mut()
        });
        let waiting = &mut link.ok_or(RelayError::NoLink)?.stream_mut(stream).waiting;
        if waiting.relayed() >= room {
            return Err(RelayError::NoRoom);
        }
        waiting.add_relayed(first.exit(&mut self.packing, out).send(envelope));
        Ok(())
    }

    /// Sends a frame over the route to a peer.
    pub(super) fn send_over_route(
        &mut self,
        incarnation: Epoch,
        node: NodeId,
        stream_kind: StreamKind,
        frame: Bytes,
        out: &mut VecDeque<Output>,
    ) {
        let first = self.first_link(node);
        let room = 2 * self.link_bytes_max;
        let Some(route) = self.get_mut(node).and_then(Peer::route_mut) else {
            return;
        };
        let envelope = route.wrap(incarnation, stream_kind, frame, Bytes::new());
        let stream =
            StreamName::of(envelope.stream()).expect("envelopes never use the control stream");
        // Without a link or room the frame is dropped. The destination notices the gap and reports it.
        if let Some(first) = first
            && first.waiting[stream as usize] < room
        {
            let mut bytes = [0; 2];
            bytes[stream as usize] = first.exit(&mut self.packing, out).send(&envelope);
            self.count_relayed(first.id, bytes);
        }
    }

    /// Opens a route to a peer, which is reached over it from here on.
    pub(super) fn open_route(&mut self, now: Time, node: NodeId, hops: Vec<NodeId>) {
        self.last_route += 1;
        let number = self.last_route;
        let peer = self.get_or_create(node);
        let answers = peer.live_inbound_route(now).map_or(0, |(number, _)| number);
        let route = Route::new(hops, number, answers, now);
        let mut link = Link::new(Path::Over(route.into()));
        // The peer does not repeat its hello on an inbound route that is still alive.
        link.hello = peer.inbound_route_incarnation(now);
        // An indirect peer that was idle-closed has been reachable all along.
        let is_reopened = peer.is_idle_closed();
        if !is_reopened {
            peer.reachable_at = Some(now);
            peer.unlinked_since.get_or_insert(now);
        }
        if peer.is_indirect() {
            peer.activity.reopened = is_reopened;
            peer.activity.at = now;
            peer.activity.asked_at = None;
        }
        peer.link = Some(link);
        self.awake_peers.insert(node);
        self.reopening.remove(&node);
        self.update_routed_peers(node);
    }

    /// Clears the backoff, so that the next route to a peer may be opened at once.
    pub(super) fn clear_route_backoff(&mut self, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.next_route_at = Time::ZERO;
        }
    }

    /// The number up to which this node has given up its routes to a peer.
    /// Traffic to the peer goes over a link or over a later route.
    pub(crate) fn routes_over(&self, node: NodeId) -> u64 {
        let route = self.get(node).and_then(Peer::route);
        route.map_or(self.last_route, |route| route.number - 1)
    }

    /// Closes the route to a peer, and returns whether there was one. A `failed` route counts towards the backoff.
    pub(super) fn close_route(&mut self, now: Time, node: NodeId, failed: bool) -> bool {
        let Some(peer) = self.by_node.get_mut(&node) else {
            return false;
        };
        let Some(route) = peer.route() else {
            return false;
        };
        if now.since(route.opened_at) > ROUTE_BACKOFF_MAX {
            peer.failed_routes = 0;
        }
        if failed {
            let wait = match peer.failed_routes {
                0 => Duration::ZERO,
                failures => ROUTE_BACKOFF_MIN * 2u32.saturating_pow(failures.min(10)),
            };
            peer.next_route_at = now + wait.min(ROUTE_BACKOFF_MAX);
            peer.failed_routes += 1;
        }
        peer.link = None;
        if peer.is_indirect() {
            peer.unlinked_since.get_or_insert(now);
            self.dial_soon(node);
        }
        self.update_routed_peers(node);
        true
    }

    /// Puts the direct link to a peer on trial, and returns it.
    /// The peer has opened a route, so the link may be dead. It is not used until the peer says hello over it.
    pub(super) fn put_on_trial(&mut self, now: Time, node: NodeId) -> Option<LinkId> {
        let peer = self.by_node.get_mut(&node)?;
        let Some(Link {
            path: Path::Direct(id),
            ..
        }) = peer.link
        else {
            return None;
        };
        peer.trial = Some(Box::new(Trial {
            id,
            since: now,
            hello: None,
        }));
        peer.link = None;
        peer.unlinked_since.get_or_insert(now);
        self.update_routed_peers(node);
        Some(id)
    }

    /// Starts to use the link on trial, if the peer's hello has arrived over it, and returns it.
    pub(super) fn promote(&mut self, node: NodeId) -> Option<LinkId> {
        let peer = self.by_node.get_mut(&node)?;
        let trial = peer.trial.take_if(|trial| trial.hello.is_some())?;
        let mut link = Link::new(Path::Direct(trial.id));
        link.hello = trial.hello;
        peer.link = Some(link);
        peer.linked_at = Some(trial.since);
        peer.unlinked_since = None;
        peer.failed_routes = 0;
        peer.next_route_at = Time::ZERO;
        if peer.is_indirect() {
            // A request to close the route does not apply to the link.
            peer.activity.asked_at = None;
        }
        self.update_routed_peers(node);
        Some(trial.id)
    }

    /// Brings `routed_peers` up to date after the route or trial of this peer has changed.
    pub(super) fn update_routed_peers(&mut self, node: NodeId) {
        let is_detoured = |peer: &Peer| peer.is_routed() || peer.trial.is_some();
        if self.get(node).is_some_and(is_detoured) {
            self.routed_peers.insert(node);
        } else {
            self.routed_peers.remove(&node);
        }
        rolecast_membership::invariant!(
            (self.routed_peers.iter()).all(|&node| self.get(node).is_some_and(is_detoured)),
            "every change of a route or trial is followed by this call"
        );
    }

    /// Whether any peer is reached over a route or has a link on trial.
    pub(super) fn has_routed_peers(&self) -> bool {
        !self.routed_peers.is_empty()
    }

    /// The peers with a route or a link on trial.
    fn maybe_routed(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.routed_peers
            .iter()
            .filter_map(|&node| Some((node, self.get(node)?)))
    }

    /// The peers whose link has been on trial for long enough.
    pub(super) fn passed_trials(&self, now: Time) -> Vec<NodeId> {
        let held = |trial: &Trial| trial.hello.is_some() && trial.since + TRIAL_PERIOD <= now;
        let proven = self
            .maybe_routed()
            .filter(|(_, peer)| peer.trial.as_deref().is_some_and(held));
        proven.map(|(node, _)| node).collect()
    }

    /// The peers that are reached over routes, with their routes.
    pub(crate) fn routes(&self) -> impl Iterator<Item = (NodeId, &Route)> {
        self.maybe_routed()
            .filter_map(|(node, peer)| Some((node, peer.route()?)))
    }

    /// Whether a route of this node starts with the link to a peer.
    pub(super) fn is_first_link_of_route(&self, node: NodeId) -> bool {
        self.direct(node).is_some() && self.routes().any(|(_, route)| route.relay() == node)
    }

    /// The peers whose routes are due for a keep-alive, each with the streams that need one: control, and those with frames in flight.
    pub(super) fn due_keep_alives(&mut self, now: Time) -> Vec<(NodeId, Vec<StreamKind>)> {
        let mut due = Vec::new();
        for &node in &self.routed_peers {
            let Some(peer) = self.by_node.get_mut(&node) else {
                continue;
            };
            let Some(route) = peer.route_mut().filter(|route| route.keep_alive_at <= now) else {
                continue;
            };
            route.keep_alive_at = now + KEEP_ALIVE_INTERVAL;
            let mut stream_kinds = vec![StreamKind::Control];
            if let Some(session) = &peer.session {
                let streams = StreamName::ALL.into_iter();
                let open = streams.filter(|&name| session.stream(name).in_flight_bytes() > 0);
                stream_kinds.extend(open.map(StreamName::stream_kind));
            }
            due.push((node, stream_kinds));
        }
        due
    }

    /// The peers to report as unreachable.
    /// A peer in `before` stays until its link is stable. Another peer is added if it has been without a link for a while and `counts` accepts it.
    pub(crate) fn unreachable(
        &self,
        now: Time,
        before: &BTreeSet<NodeId>,
        counts: impl Fn(NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        let out_of_reach = |&(node, peer): &(NodeId, &Peer)| {
            if before.contains(&node) {
                !peer.is_steady(now)
            } else {
                peer.is_unlinked(now) && counts(node)
            }
        };
        // No route counts on a link between indirect members.
        let listed = before
            .iter()
            .filter_map(|&node| Some((node, self.get(node)?)));
        (self.awake().chain(listed))
            .filter(|(_, peer)| !peer.is_indirect())
            .filter(out_of_reach)
            .map(|(node, _)| node)
            .collect()
    }
}

/// A route counts as dead when the peer has been silent for this long.
pub(crate) const ROUTE_TIMEOUT: Duration = Duration::from_secs(4);
/// A frame of more bytes is announced by a keep-alive.
///
/// Nodes relay whole frames, so keep-alives wait behind a long frame for as long as it takes.
const LONG_BYTES: usize = 64 << 10;
/// How often the source is told that its route is closed. Its keep-alives are the occasions.
const REPORTED_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// A route has to carry at least this many bytes of a long frame per second, or it counts as dead.
const BYTES_PER_SECOND_MIN: u32 = 64 << 10;
/// How long a link on trial has to stay up before it replaces the route to its peer.
pub(crate) const TRIAL_PERIOD: Duration = Duration::from_secs(1);
/// How long a member has to be without a link before this node reports it as unreachable, and how long a link has to stay up before the report is withdrawn.
const REACHABILITY_DELAY: Duration = Duration::from_secs(1);
/// The longest time that a flapping link has to stay up before the report is withdrawn.
const REACHABILITY_DELAY_MAX: Duration = Duration::from_secs(16);
/// A link that stayed up this long resets the count of losses.
const LOSSES_RESET_AFTER: Duration = Duration::from_secs(60);
/// The interval between keep-alives on a route.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The base of the backoff before another route is opened; the backoff doubles with every failed route.
const ROUTE_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The longest backoff before another route is opened.
const ROUTE_BACKOFF_MAX: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::strategies::id;

    #[test]
    fn route_is_ignored_after_a_lost_frame() {
        let mut heard = None;
        let mut hear = |incarnation, stream_kind, route, number| {
            let frame = RouteFrame {
                stream_kind,
                route,
                answers: 0,
                number,
                ahead: 0,
            };
            let head = RelayHead {
                hops: vec![id(1), id(2), id(3)],
                at: 2,
                incarnation: Epoch(incarnation),
                what: Relayed::Frame(frame),
            };
            InboundRoute::on_frame(&mut heard, Time::ZERO, &head, &frame)
        };
        use StreamKind::{Bulk, Control, Data};
        assert_eq!(hear(1, Control, 4, 0), RouteOrder::First);
        assert_eq!(hear(1, Data, 4, 0), RouteOrder::Next);
        assert_eq!(hear(1, Bulk, 4, 0), RouteOrder::Next);
        assert_eq!(hear(1, Control, 3, 0), RouteOrder::Stale);
        assert_eq!(hear(1, Data, 4, 2), RouteOrder::Missing);
        assert_eq!(hear(1, Data, 4, 1), RouteOrder::Stale);
        assert_eq!(hear(1, Control, 4, 1), RouteOrder::Stale);
        // The first frame of the next route was lost as well.
        assert_eq!(hear(1, Control, 5, 1), RouteOrder::Missing);
        assert_eq!(hear(1, Control, 5, 2), RouteOrder::Stale);
        assert_eq!(hear(1, Control, 6, 0), RouteOrder::First);
        assert_eq!(hear(2, Control, 1, 0), RouteOrder::First);
        assert_eq!(hear(1, Control, 7, 0), RouteOrder::Stale);
    }

    #[test]
    fn route_that_the_peer_gave_up_is_ignored_even_if_it_arrives_late() {
        let route = |incarnation, number| RouteFrame {
            stream_kind: StreamKind::Control,
            route: number,
            answers: incarnation,
            number: 0,
            ahead: 0,
        };
        let hear = |heard: &mut Option<Box<InboundRoute>>, incarnation, number| {
            let frame = route(incarnation, number);
            let head = RelayHead {
                hops: vec![id(1), id(2), id(3)],
                at: 2,
                incarnation: Epoch(incarnation),
                what: Relayed::Frame(frame),
            };
            InboundRoute::on_frame(heard, Time::ZERO, &head, &frame)
        };
        let end = |heard: &mut Option<Box<InboundRoute>>, incarnation, number| {
            InboundRoute::end(heard, Time::ZERO, Epoch(incarnation), number);
        };
        let mut heard = None;
        end(&mut heard, 1, 0);
        assert!(heard.is_none());
        end(&mut heard, 1, 4);
        assert_eq!(hear(&mut heard, 1, 4), RouteOrder::Stale);
        assert_eq!(hear(&mut heard, 1, 5), RouteOrder::First);
        end(&mut heard, 1, 4);
        assert!(heard.as_deref().is_some_and(InboundRoute::is_open));
        end(&mut heard, 1, 5);
        assert!(!heard.as_deref().is_some_and(InboundRoute::is_open));
        assert_eq!(hear(&mut heard, 2, 1), RouteOrder::First);
        end(&mut heard, 1, 9);
        assert!(heard.is_some_and(|heard| heard.is_open()));
    }
}
