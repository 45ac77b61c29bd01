//! A way to a peer over other members, in the place of a link.
//!
//! It carries the same frames, in the same order within each stream, but what is on it may get lost without a word, at any node and link that it goes over.
//! So frames are counted: the other end says if it misses one, and signs of life show it that what came last is missing too.
//! A way that lost something is not mended; another one is opened, with a greater number, and begins with a hello like every link.
//!
//! Each end has a way of its own, over which nothing comes back.
//!
//! Which peers are reached over others, and by which way.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::{LinkId, Output, StreamKind};
use crate::canary::planted;
use crate::link::connection::{Link, Path};
use crate::link::stream::StreamName;
use crate::link::{Incoming, Links, Peer, Trial};
use crate::wire::relay::{RelayHead, Relayed, RouteFrame, RouteStream};

/// Whoever is not heard for so long is not heard over this way.
pub(crate) const SILENCE: Duration = Duration::from_secs(4);
/// Frames of more bytes are announced.
///
/// Each node between hands on whole frames, so that for as long as one takes, signs of life wait behind it.
const LONG_BYTES: usize = 64 << 10;
/// In one second a way carries at least so many bytes of a long frame, or is taken for dead.
const SLOWEST_BYTES: u32 = 64 << 10;

/// A way to a peer, as its source has it.
#[derive(Debug)]
pub(crate) struct Route {
    /// All nodes of the way, this one first and the peer last.
    pub(crate) hops: Vec<NodeId>,
    pub(crate) number: u64,
    /// The peer's way over which this node heard it when it opened this one.
    pub(crate) answers: u64,
    pub(crate) opened_at: Time,
    /// When a sign of life is due.
    pub(crate) sign_at: Time,
    /// How many frames of each stream went over it.
    sent: [u64; 3],
}

impl Route {
    pub(crate) fn new(hops: Vec<NodeId>, (number, answers): (u64, u64), now: Time) -> Self {
        Route {
            hops,
            number,
            answers,
            opened_at: now,
            sign_at: now,
            sent: [0; 3],
        }
    }

    /// The node that passes on what goes this way first.
    pub(crate) fn relay(&self) -> NodeId {
        self.hops[1]
    }

    /// The node that comes after this one.
    pub(crate) fn after(&self, node: NodeId) -> Option<NodeId> {
        let place = self.hops.iter().position(|other| *other == node)?;
        self.hops.get(place + 1).copied()
    }

    /// Sends the next frame of a stream over the first link, and before it, if it is long, that it comes; gives how many bytes others relay.
    pub(crate) fn hand_over(
        &mut self,
        (incarnation, first): (Epoch, LinkId),
        stream_kind: StreamKind,
        frame: (Bytes, Bytes),
        out: &mut VecDeque<Output>,
    ) -> usize {
        let bytes = frame.0.len() + frame.1.len();
        let ahead = u32::try_from(bytes).unwrap_or(u32::MAX);
        let sign = (bytes > LONG_BYTES)
            .then(|| self.put(incarnation, stream_kind, ahead, Default::default()));
        let mut relayed = 0;
        for envelope in sign
            .into_iter()
            .chain([self.wrap(incarnation, stream_kind, frame)])
        {
            relayed += envelope.len_bytes();
            out.push_back(envelope.over(first));
        }
        relayed
    }

    /// Puts the next frame of a stream into its envelope.
    pub(crate) fn wrap(
        &mut self,
        incarnation: Epoch,
        stream_kind: StreamKind,
        frame: (Bytes, Bytes),
    ) -> Envelope {
        self.put(incarnation, stream_kind, 0, frame)
    }

    fn put(
        &mut self,
        incarnation: Epoch,
        stream_kind: StreamKind,
        ahead: u32,
        (head, body): (Bytes, Bytes),
    ) -> Envelope {
        let sent = &mut self.sent[stream_kind as usize];
        let what = Relayed::Frame(RouteFrame {
            stream_kind: RouteStream::of(stream_kind),
            route: self.number,
            answers: self.answers,
            number: *sent,
            ahead,
        });
        *sent += 1;
        Envelope::new(self.hops.clone(), incarnation, what, (head, body))
    }
}

/// Something relayed that is ready to go.
#[derive(Debug)]
pub(crate) struct Envelope {
    stream: StreamKind,
    head: Bytes,
    body: Bytes,
}

impl Envelope {
    /// What goes out from the first node of a route.
    pub(crate) fn new(
        hops: Vec<NodeId>,
        incarnation: Epoch,
        what: Relayed,
        (inner, body): (Bytes, Bytes),
    ) -> Self {
        let head = RelayHead {
            hops,
            at: 1,
            incarnation,
            what,
        };
        let stream = head.stream();
        let outer = head.encode();
        let head = if inner.is_empty() {
            outer
        } else {
            let mut both = BytesMut::with_capacity(outer.len() + inner.len());
            both.extend_from_slice(&outer);
            both.extend_from_slice(&inner);
            both.freeze()
        };
        Envelope { stream, head, body }
    }

    /// What goes on from a node between.
    pub(crate) fn onward(head: RelayHead, body: Bytes) -> Self {
        let head = RelayHead {
            at: head.at + 1,
            ..head
        };
        Envelope {
            stream: head.stream(),
            head: head.encode(),
            body,
        }
    }

    /// The stream on which it goes.
    pub(crate) fn stream(&self) -> StreamKind {
        self.stream
    }

    /// Bytes that it takes on a link.
    pub(crate) fn len_bytes(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// What the driver has to do with it.
    pub(crate) fn over(self, link: LinkId) -> Output {
        Output::Frame {
            link,
            stream_kind: self.stream,
            head: self.head,
            body: self.body,
        }
    }
}

/// A peer's way to this node, as it is heard.
#[derive(Debug)]
pub(crate) struct HeardRoute {
    pub(crate) incarnation: Epoch,
    pub(crate) number: u64,
    /// The way back.
    pub(crate) back: Vec<NodeId>,
    /// When something came over it last.
    at: Time,
    /// A long frame of this stream is to come by this time.
    awaited: Option<(RouteStream, Time)>,
    /// How many frames of each stream came; nothing counts any more once one is missing.
    next: Option<[u64; 3]>,
}

/// What became of a frame that came over a peer's way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    /// It is the next one.
    Next,
    /// It is the first one of a way.
    First,
    /// Others that came before it got lost; this is said once of each way.
    Missing,
    /// It means nothing any more.
    Stale,
}

impl HeardRoute {
    /// Takes in that a frame came; `heard` is the way that was heard last.
    pub(crate) fn hear(
        heard: &mut Option<Box<HeardRoute>>,
        now: Time,
        head: &RelayHead,
        frame: &RouteFrame,
    ) -> Heard {
        let which = (head.incarnation, frame.route);
        let is_old = |route: &HeardRoute| {
            route.which() >= which || planted!(RouteTakenForOld) && route.number >= frame.route
        };
        if let Some(route) = heard.as_mut().filter(|route| is_old(route)) {
            return match route.which() == which {
                true => route.count(now, frame),
                false => Heard::Stale,
            };
        }
        let first = frame.number == 0 && frame.stream_kind == RouteStream::Control;
        *heard = Some(Box::new(HeardRoute {
            incarnation: head.incarnation,
            number: frame.route,
            back: head.route_back(),
            at: now,
            awaited: None,
            next: first.then_some([1, 0, 0]),
        }));
        match first {
            true => Heard::First,
            false => Heard::Missing,
        }
    }

    /// A peer says in this life that it does not come over ways up to this number any more.
    pub(crate) fn end(
        heard: &mut Option<Box<HeardRoute>>,
        now: Time,
        (incarnation, number): (Epoch, u64),
    ) {
        match heard {
            Some(route) if route.which() > (incarnation, number) => {}
            Some(route) if route.which() == (incarnation, number) => route.close(),
            _ if number == 0 => {}
            _ => {
                *heard = Some(Box::new(HeardRoute {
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

    fn count(&mut self, now: Time, frame: &RouteFrame) -> Heard {
        let Some(next) = &mut self.next else {
            return Heard::Stale;
        };
        let next = &mut next[frame.stream_kind as usize];
        if *next != frame.number {
            self.next = None;
            return Heard::Missing;
        }
        *next += 1;
        self.at = now;
        self.awaited
            .take_if(|(stream_kind, _)| *stream_kind == frame.stream_kind);
        if frame.ahead > 0 {
            let patience = Duration::from_secs(1) * (frame.ahead / SLOWEST_BYTES);
            self.awaited = Some((frame.stream_kind, now + patience));
        }
        Heard::Next
    }

    /// Whether something came over it a moment ago, or is known to take longer; nothing counts that was before `since`.
    pub(crate) fn is_heard(&self, now: Time, since: Time) -> bool {
        let long = self.awaited.is_some_and(|(_, until)| now < until);
        self.is_whole() && (long || now.since(self.at.max(since)) < SILENCE)
    }

    /// Nothing that comes over it counts any more.
    pub(crate) fn close(&mut self) {
        self.next = None;
    }

    /// Whether what comes over it counts.
    pub(crate) fn is_whole(&self) -> bool {
        self.next.is_some()
    }
}

/// What carries frames to this node: a link, or a peer's way in one of its lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Carrier {
    Link(LinkId),
    Route(Epoch, u64),
}

/// A link that came up while its peer is reached over others has to hold for so long before it is relied on.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// For so long a member has to be without a link before the others are told, and is to have had one before they are told that too.
const UNLINKED: Duration = Duration::from_secs(1);
/// The longest time for which a link has to hold that was lost again and again, before the others are told that it is back.
const UNLINKED_MAX: Duration = Duration::from_secs(16);
/// A link that has held for so long is as good as one that was never lost.
const LASTED: Duration = Duration::from_secs(60);
/// How often there is a sign of life on a way.
const SIGN_EVERY: Duration = Duration::from_secs(1);
/// The wait before a way is opened after another one failed; it doubles with every further one.
const REOPEN_MIN: Duration = Duration::from_millis(100);
/// The longest such wait.
const REOPEN_MAX: Duration = Duration::from_secs(5);

/// Why something was not passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unpassed {
    /// There is no link to the next node.
    NoLink,
    /// There is none at this moment, and there will be one in the next.
    IdleClosed,
    /// As much as may be for others waits for the link already.
    NoRoom,
}

impl Peer {
    /// The link to it, whether what is sent goes over it or not.
    pub(crate) fn direct(&self) -> Option<LinkId> {
        match &self.link {
            Some(Link {
                path: Path::Direct(id),
                ..
            }) => Some(*id),
            _ => self.trial.as_ref().map(|trial| trial.id),
        }
    }

    /// The way by which it is reached over others, if it is.
    pub(crate) fn route(&self) -> Option<&Route> {
        match &self.link {
            Some(Link {
                path: Path::Over(route),
                ..
            }) => Some(route),
            _ => None,
        }
    }

    fn route_mut(&mut self) -> Option<&mut Route> {
        match &mut self.link {
            Some(Link {
                path: Path::Over(route),
                ..
            }) => Some(route),
            _ => None,
        }
    }

    pub(crate) fn is_detoured(&self) -> bool {
        self.route().is_some()
    }

    /// When its link came up, if what is sent goes over that.
    pub(crate) fn direct_since(&self) -> Option<Time> {
        let direct = matches!(&self.link, Some(link) if matches!(link.path, Path::Direct(_)));
        self.linked_at.filter(|_| direct)
    }

    /// Whether the next way waits if this one is given up.
    pub(crate) fn has_failed_routes(&self) -> bool {
        self.failed_routes > 0
    }

    /// Whether another way may be opened at this moment.
    pub(crate) fn may_open_route(&self, now: Time) -> bool {
        self.next_route_at <= now
    }

    /// Whether there has been no link to it for a while.
    fn is_unlinked(&self, now: Time) -> bool {
        self.unlinked_since.is_some_and(|at| at + UNLINKED <= now)
    }

    /// Whether a link to it has held for a while, or rests because it did; for longer each time that it was lost soon.
    fn is_steady(&self, now: Time) -> bool {
        let hold = UNLINKED * 2u32.saturating_pow(self.losses.saturating_sub(1));
        let hold = hold.min(UNLINKED_MAX);
        self.is_idle_closed() || self.direct_since().is_some_and(|at| at + hold <= now)
    }

    /// Its link is lost.
    pub(crate) fn count_loss(&mut self, now: Time) {
        let lasted = self.linked_at.is_some_and(|at| at + LASTED <= now);
        self.losses = match lasted {
            true => 1,
            false => self.losses.saturating_add(1),
        };
    }

    /// Whether a link was tried and there has been none for so long.
    pub(crate) fn lacks_link_since(&self, now: Time, wait: Duration) -> bool {
        self.link.is_none() && self.unlinked_since.is_some_and(|at| at + wait <= now)
    }

    /// The way back over which it was heard a moment ago, and the number of its own.
    pub(crate) fn heard_lately(&self, now: Time) -> Option<(u64, &[NodeId])> {
        let heard = self.heard.as_ref()?;
        let over = self.dead_epoch >= Some(heard.incarnation);
        let lately = !over && heard.is_heard(now, Time::ZERO);
        lately.then_some((heard.number, &heard.back))
    }

    /// The life in which it was heard over its way a moment ago.
    fn heard_incarnation(&self, now: Time) -> Option<Epoch> {
        self.heard_lately(now)?;
        self.heard.as_ref().map(|heard| heard.incarnation)
    }

    /// Its hello came over this.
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

    /// A stream comes over this from here on, with so many repeated frames first.
    pub(crate) fn resume(&mut self, stream: StreamName, carrier: Carrier, repeated: Option<u64>) {
        let incoming = &mut self.incoming[stream as usize];
        match repeated {
            Some(repeated) => *incoming = Some(Box::new(Incoming { carrier, repeated })),
            // It says nothing of what comes over another one.
            None => _ = incoming.take_if(|incoming| incoming.carrier == carrier),
        }
    }

    /// How many repeated frames are still to come in a stream; nothing if this carries nothing that counts.
    pub(crate) fn receiving(&mut self, stream: StreamName, carrier: Carrier) -> Option<&mut u64> {
        let incoming = self.incoming[stream as usize].as_mut();
        let incoming = incoming.filter(|incoming| incoming.carrier == carrier)?;
        Some(&mut incoming.repeated)
    }
}

impl Links {
    /// Something waits for a link to a peer; says whether there is none, and nobody had missed it before.
    pub(crate) fn miss_link(&mut self, now: Time, node: NodeId) -> bool {
        let peer = self.get_mut(node).filter(|peer| peer.link.is_none());
        let since = peer.map(|peer| &mut peer.unlinked_since);
        since.is_some_and(|since| since.replace(since.unwrap_or(now)).is_none())
    }

    /// The link over which this node and a peer speak, if there is one that has carried a hello and is relied on.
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

    /// The link that comes first on the way to a peer, and, if others relay after that, the bytes of each stream that wait for it.
    pub(crate) fn first_link(&self, node: NodeId) -> Option<(LinkId, [usize; 2])> {
        match &self.get(node)?.link.as_ref()?.path {
            Path::Direct(id) => Some((*id, [0; 2])),
            Path::IdleClosed(_) => None,
            Path::Over(route) => {
                let link = self.direct(route.relay())?;
                let first = self.get(route.relay())?.link.as_ref()?;
                Some((link, first.waiting()))
            }
        }
    }

    /// What a way has taken into its first link waits there with what else is sent over that.
    pub(crate) fn count_relayed(&mut self, first: LinkId, bytes: [usize; 2]) {
        let relay = self.node_of(first).filter(|_| bytes != [0; 2]);
        if let Some(link) = relay.and_then(|node| self.get_mut(node)?.link.as_mut()) {
            for (stream, bytes) in link.load().streams.iter_mut().zip(bytes) {
                stream.waiting.add_own(bytes);
            }
        }
    }

    /// Sends an envelope that comes from elsewhere, or says what became of one, over the link to a neighbour.
    ///
    /// # Errors
    /// Why it is not sent.
    pub(crate) fn forward(
        &mut self,
        next: NodeId,
        envelope: Envelope,
        out: &mut VecDeque<Output>,
    ) -> Result<(), Unpassed> {
        let room = self.link_bytes_max;
        if self.get(next).is_some_and(Peer::is_idle_closed) {
            self.wake(next, false);
            return Err(Unpassed::IdleClosed);
        }
        let link = self.direct(next).ok_or(Unpassed::NoLink)?;
        self.on_used(next);
        let stream = StreamName::of(envelope.stream()).expect("what is relayed is no control");
        let entry = self.get_mut(next).and_then(|peer| peer.link.as_mut());
        let waiting = &mut entry.ok_or(Unpassed::NoLink)?.stream_mut(stream).waiting;
        if waiting.for_others() >= room {
            return Err(Unpassed::NoRoom);
        }
        waiting.add_for_others(envelope.len_bytes());
        out.push_back(envelope.over(link));
        Ok(())
    }

    /// Sends a frame over the way to a peer.
    pub(crate) fn send_over_route(
        &mut self,
        incarnation: Epoch,
        node: NodeId,
        (stream_kind, frame): (StreamKind, Bytes),
        out: &mut VecDeque<Output>,
    ) {
        let first = self.first_link(node);
        let room = 2 * self.link_bytes_max;
        let Some(route) = self.get_mut(node).and_then(Peer::route_mut) else {
            return;
        };
        let envelope = route.wrap(incarnation, stream_kind, (frame, Bytes::new()));
        let stream = StreamName::of(envelope.stream()).expect("what is relayed is no control");
        // What finds no link or no room is missed by the other end, which says so.
        if let Some((first, waiting)) = first
            && waiting[stream as usize] < room
        {
            let mut bytes = [0; 2];
            bytes[stream as usize] = envelope.len_bytes();
            out.push_back(envelope.over(first));
            self.count_relayed(first, bytes);
        }
    }

    /// Reaches a peer over others from here on.
    pub(crate) fn open_route(&mut self, now: Time, node: NodeId, hops: Vec<NodeId>) {
        self.last_route += 1;
        let number = self.last_route;
        let peer = self.make(node);
        let answers = peer.heard_lately(now).map_or(0, |(number, _)| number);
        let route = Route::new(hops, (number, answers), now);
        let mut link = Link::new(Path::Over(route.into()));
        // Over a way that goes on, it does not say hello again.
        link.hello = peer.heard_incarnation(now);
        peer.met_at = Some(now);
        peer.link = Some(link);
        peer.unlinked_since.get_or_insert(now);
        self.count_detours();
    }

    /// The next way to a peer does not wait because others have failed.
    pub(crate) fn open_route_at_once(&mut self, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.next_route_at = Time::ZERO;
        }
    }

    /// The last way that was opened and does not lead to this peer: what is sent to it goes elsewhere, or over a later one.
    pub(crate) fn routes_over(&self, node: NodeId) -> u64 {
        let route = self.get(node).and_then(Peer::route);
        route.map_or(self.last_route, |route| route.number - 1)
    }

    /// The way to a peer is given up; says whether there was one.
    pub(crate) fn close_route(&mut self, now: Time, node: NodeId, failed: bool) -> bool {
        let Some(peer) = self.by_node.get_mut(&node) else {
            return false;
        };
        let Some(route) = peer.route() else {
            return false;
        };
        if now.since(route.opened_at) > REOPEN_MAX {
            peer.failed_routes = 0;
        }
        if failed {
            let wait = match peer.failed_routes {
                0 => Duration::ZERO,
                failures => REOPEN_MIN * 2u32.saturating_pow(failures.min(10)),
            };
            peer.next_route_at = now + wait.min(REOPEN_MAX);
            peer.failed_routes += 1;
        }
        peer.link = None;
        self.count_detours();
        true
    }

    /// Puts a link on trial over which a peer that has come another way may not be heard, until it says hello over it; gives it.
    pub(crate) fn distrust(&mut self, now: Time, node: NodeId) -> Option<LinkId> {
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
        self.count_detours();
        Some(id)
    }

    /// Relies on the link that is on trial, if there is one that has carried a hello; gives it.
    pub(crate) fn promote(&mut self, node: NodeId) -> Option<LinkId> {
        let peer = self.by_node.get_mut(&node)?;
        let trial = peer.trial.take_if(|trial| trial.hello.is_some())?;
        let mut link = Link::new(Path::Direct(trial.id));
        link.hello = trial.hello;
        if planted!(SwitchNotResumed)
            && let Some(before) = &mut peer.link
        {
            for (stream, before) in link.load().streams.iter_mut().zip(&before.load().streams) {
                stream.sending = before.sending;
            }
        }
        peer.link = Some(link);
        peer.linked_at = Some(trial.since);
        peer.unlinked_since = None;
        peer.failed_routes = 0;
        peer.next_route_at = Time::ZERO;
        self.count_detours();
        Some(trial.id)
    }

    fn count_detours(&mut self) {
        let detoured = |(_, peer): &(NodeId, &Peer)| peer.is_detoured() || peer.trial.is_some();
        self.detours = self.iter().filter(detoured).count();
    }

    /// Whether any peer is reached over others, or has a link that is on trial.
    pub(crate) fn has_detours(&self) -> bool {
        self.detours > 0
    }

    /// All that are reached over others, and others: nobody if nobody is.
    fn detoured(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        let any = self.has_detours().then(|| self.iter());
        any.into_iter().flatten()
    }

    /// The peers whose link has been on trial for long enough.
    pub(crate) fn proven(&self, now: Time) -> Vec<NodeId> {
        let held = |trial: &Trial| trial.hello.is_some() && trial.since + HOLD <= now;
        let proven = self
            .detoured()
            .filter(|(_, peer)| peer.trial.as_deref().is_some_and(held));
        proven.map(|(node, _)| node).collect()
    }

    /// The peers that are reached over others, and by which way.
    pub(crate) fn routes(&self) -> impl Iterator<Item = (NodeId, &Route)> {
        self.detoured()
            .filter_map(|(node, peer)| Some((node, peer.route()?)))
    }

    /// The peers on whose ways a sign of life is due, each with the streams of which something is on the way.
    pub(crate) fn due_signs(&mut self, now: Time) -> Vec<(NodeId, Vec<StreamKind>)> {
        let mut due = Vec::new();
        for (&node, peer) in &mut self.by_node {
            let Some(route) = peer.route_mut().filter(|route| route.sign_at <= now) else {
                continue;
            };
            route.sign_at = now + SIGN_EVERY;
            let mut stream_kinds = vec![StreamKind::Control];
            if let Some(session) = &peer.session {
                let streams = StreamName::ALL.into_iter();
                let open = streams.filter(|&name| session.stream(name).on_the_way_bytes() > 0);
                stream_kinds.extend(open.map(StreamName::stream_kind));
            }
            due.push((node, stream_kinds));
        }
        due
    }

    /// The members that others are told to be out of reach, of those that were and of those for whom `counts` says so.
    pub(crate) fn unreachable(
        &self,
        now: Time,
        before: &BTreeSet<NodeId>,
        counts: impl Fn(NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        let out_of_reach = |&(node, peer): &(NodeId, &Peer)| match before.contains(&node) {
            true => !peer.is_steady(now),
            false => peer.is_unlinked(now) && counts(node),
        };
        self.iter()
            .filter(out_of_reach)
            .map(|(node, _)| node)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::strategies::id;

    #[test]
    fn a_route_on_which_a_frame_is_missing_is_heard_no_more() {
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
            HeardRoute::hear(&mut heard, Time::ZERO, &head, &frame)
        };
        use RouteStream::{Bulk, Control, Data};
        assert_eq!(hear(1, Control, 4, 0), Heard::First);
        assert_eq!(hear(1, Data, 4, 0), Heard::Next);
        assert_eq!(hear(1, Bulk, 4, 0), Heard::Next);
        assert_eq!(hear(1, Control, 3, 0), Heard::Stale);
        assert_eq!(hear(1, Data, 4, 2), Heard::Missing);
        assert_eq!(hear(1, Data, 4, 1), Heard::Stale);
        assert_eq!(hear(1, Control, 4, 1), Heard::Stale);
        // The first frame of the next way got lost as well.
        assert_eq!(hear(1, Control, 5, 1), Heard::Missing);
        assert_eq!(hear(1, Control, 5, 2), Heard::Stale);
        assert_eq!(hear(1, Control, 6, 0), Heard::First);
        assert_eq!(hear(2, Control, 1, 0), Heard::First);
        assert_eq!(hear(1, Control, 7, 0), Heard::Stale);
    }

    #[test]
    fn a_route_that_its_peer_has_left_is_not_heard_whenever_it_comes() {
        let route = |incarnation, number| RouteFrame {
            stream_kind: RouteStream::Control,
            route: number,
            answers: incarnation,
            number: 0,
            ahead: 0,
        };
        let hear = |heard: &mut Option<Box<HeardRoute>>, incarnation, number| {
            let frame = route(incarnation, number);
            let head = RelayHead {
                hops: vec![id(1), id(2), id(3)],
                at: 2,
                incarnation: Epoch(incarnation),
                what: Relayed::Frame(frame),
            };
            HeardRoute::hear(heard, Time::ZERO, &head, &frame)
        };
        let end = |heard: &mut Option<Box<HeardRoute>>, incarnation, number| {
            HeardRoute::end(heard, Time::ZERO, (Epoch(incarnation), number));
        };
        let mut heard = None;
        end(&mut heard, 1, 0);
        assert!(heard.is_none());
        end(&mut heard, 1, 4);
        assert_eq!(hear(&mut heard, 1, 4), Heard::Stale);
        assert_eq!(hear(&mut heard, 1, 5), Heard::First);
        end(&mut heard, 1, 4);
        assert!(heard.as_deref().is_some_and(HeardRoute::is_whole));
        end(&mut heard, 1, 5);
        assert!(!heard.as_deref().is_some_and(HeardRoute::is_whole));
        assert_eq!(hear(&mut heard, 2, 1), Heard::First);
        end(&mut heard, 1, 9);
        assert!(heard.is_some_and(|heard| heard.is_whole()));
    }
}
