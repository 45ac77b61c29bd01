//! Links coming up and going down, the hello exchange, and what travels outside sessions: control frames and datagrams.

use std::net::SocketAddr;

use bytes::Bytes;
use rolecast_membership::{
    Event as MembershipEvent, Identity, Input as MembershipInput, NodeId, Time,
};

use crate::api::{CloseReason, Event, LinkId, Output, StreamKind};
use crate::context::Notice;
use crate::link::connection::Path;
use crate::link::route::{Carrier, InboundRoute};
use crate::link::session::Recipient;
use crate::link::stream::StreamName;
use crate::link::{LinkLayer, LostLink, NewLink, Peer};
use crate::wire::{BeforeStop, Control, Hello, encode_control};

impl LinkLayer<'_> {
    pub(crate) fn on_link_up(&mut self, now: Time, link: LinkId, addr: SocketAddr, node: NodeId) {
        if node == self.me.id {
            let reason = CloseReason::Violation("this node itself, or another with its key");
            self.out.push_back(Output::Close { link, reason });
            return;
        }
        if self.links.link_up(now, link, addr, node) == NewLink::Replacement {
            self.on_link_lost(now, node);
        }
        self.send_hello_over(link, node);
    }

    pub(crate) fn on_link_down(&mut self, now: Time, link: LinkId) {
        let Some((node, lost)) = self.links.link_down(link) else {
            return;
        };
        match lost {
            LostLink::Idle => {
                self.on_idle_closed(now, node);
                return;
            }
            LostLink::InUse => {
                self.on_link_lost(now, node);
                self.lose_routes_over(now, node);
            }
            LostLink::OnTrial => {}
        }
        self.links.redial(node, now, self.rng);
    }

    /// Releases the acknowledgements that waited for a lost link or route, and tells the membership layer.
    pub(super) fn on_link_lost(&mut self, now: Time, node: NodeId) {
        self.release_forwarded(node);
        self.membership
            .handle(now, MembershipInput::PeerDisconnected(node));
    }

    /// Sends a hello over every link.
    pub(crate) fn send_hello_to_all(&mut self) {
        let peers = self.links.iter();
        let links = peers.filter_map(|(node, peer)| Some((peer.direct()?, node)));
        for (link, node) in links.collect::<Vec<_>>() {
            self.send_hello_over(link, node);
        }
    }

    /// Sends a hello over the link or route to a peer.
    pub(super) fn send_hello(&mut self, node: NodeId) {
        let hello = self.hello_for(node);
        self.send_control(node, &Control::Hello(hello));
        if self.lifecycle.stopping && self.links.is_indirect(node) {
            let frame = self.stopping_frame(node);
            self.send_encoded(node, || frame);
        }
    }

    pub(super) fn send_hello_over(&mut self, link: LinkId, node: NodeId) {
        let hello = self.hello_for(node);
        self.send_control_over(link, &Control::Hello(hello));
        if self.lifecycle.stopping {
            let frame = self.stopping_frame(node);
            self.send_encoded_over(link, frame);
        }
    }

    /// Tells a peer that this node is stopping, and which of the peer's calls it cannot have begun.
    pub(crate) fn stopping_frame(&mut self, node: NodeId) -> Bytes {
        if let Some(epoch) = self.links.incarnation_of_link(node) {
            // Sessions are created on demand, and the peer's first call may be on its way.
            self.links.session(node, epoch);
        }
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        let before = session.map(|session| BeforeStop {
            to: session.peer_epoch,
            frames: session.stream(StreamName::Data).received(),
        });
        let epoch = self.me.epoch;
        encode_control(&Control::Stopping { epoch, before })
    }

    fn hello_for(&self, node: NodeId) -> Hello {
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        let known = session.map(|session| (session.peer_epoch, session.received()));
        Hello {
            epoch: self.me.epoch,
            addr: self.me.addr,
            window_bytes: self.limits.flow_window_bytes as u64,
            payload_bytes: self.limits.payload_bytes_max as u64,
            known,
            routes_over: self.links.routes_over(node),
        }
    }

    pub(super) fn send_control(&mut self, node: NodeId, control: &Control<'_>) {
        self.send_encoded(node, || encode_control(control));
    }

    /// Sends a control frame. `frame` encodes it, and is called only if there is an open link or a route.
    pub(super) fn send_encoded(&mut self, node: NodeId, frame: impl FnOnce() -> Bytes) {
        match self.links.use_path(node) {
            Some(&Path::Direct(link)) => self.send_encoded_over(link, frame()),
            Some(Path::Over(_)) => {
                let frame = frame();
                let incarnation = self.me.epoch;
                self.links
                    .send_over_route(incarnation, node, StreamKind::Control, frame, self.out);
            }
            // The frame is dropped: the hello on the reopened link, and the frames that follow it, carry the same information.
            Some(Path::IdleClosed(_)) => self.links.reopen(node, false),
            None => {}
        }
    }

    pub(super) fn send_control_over(&mut self, link: LinkId, control: &Control<'_>) {
        self.send_encoded_over(link, encode_control(control));
    }

    fn send_encoded_over(&mut self, link: LinkId, head: Bytes) {
        self.out.push_back(Output::Frame {
            link,
            stream_kind: StreamKind::Control,
            head,
            body: Bytes::new(),
        });
    }

    pub(crate) fn on_datagram(&mut self, now: Time, link: LinkId, bytes: Bytes) {
        if let Some(from) = self.links.node_of(link) {
            self.links.on_heard(from);
            self.membership
                .handle(now, MembershipInput::Datagram { from, bytes });
        }
    }

    pub(crate) fn on_written(&mut self, link: LinkId, stream_kind: StreamKind, bytes: usize) {
        let was_full = self.links.holds_up_routes(link);
        if let Some(node) = self.links.on_written(link, stream_kind, bytes) {
            self.links.pump(self.me.epoch, node, self.out);
            if was_full {
                self.pump_over(node);
            }
        }
    }

    /// Handles a peer's hello; returns whether traffic with the peer has resumed.
    pub(crate) fn on_hello(
        &mut self,
        now: Time,
        node: NodeId,
        carrier: Carrier,
        hello: &Hello,
    ) -> Result<bool, &'static str> {
        if hello.window_bytes == 0 {
            return Err("a hello that allows no message");
        }
        if matches!(carrier, Carrier::Route(incarnation, _) if incarnation != hello.epoch) {
            return Err("a hello of another incarnation than that of its route");
        }
        if let Some((epoch, _)) = hello.known
            && epoch > self.me.epoch
        {
            // The peer has a session with a later incarnation of this node, so another process runs with this node's key.
            // The peer would refuse everything from this process.
            let by = Identity { epoch, ..self.me };
            self.event(Event::Membership(Box::new(MembershipEvent::Superseded(by))));
            return Ok(false);
        }
        let peer = self
            .links
            .get_mut(node)
            .expect("only known peers send frames");
        if !peer.admit_hello(now) {
            return Err("a hello over and over");
        }
        if peer
            .session
            .as_ref()
            .is_some_and(|session| session.peer_epoch > hello.epoch)
        {
            // This hello is stale: data frames of a later incarnation of the peer have overtaken it.
            return Ok(false);
        }
        peer.on_hello(carrier, hello.epoch);
        InboundRoute::end(&mut peer.inbound_route, now, hello.epoch, hello.routes_over);
        peer.window_bytes = usize::try_from(hello.window_bytes).ok();
        peer.payload_bytes = usize::try_from(hello.payload_bytes).ok();
        if hello.payload_bytes < self.limits.payload_bytes_max as u64 {
            self.event(Event::SmallPayloads {
                peer: node,
                bytes_max: hello.payload_bytes,
            });
        }
        self.resume_after_hello(now, node, hello);
        Ok(true)
    }

    /// Resumes the session and the membership traffic with a peer after its hello.
    fn resume_after_hello(&mut self, now: Time, node: NodeId, hello: &Hello) {
        self.enter_incarnation(node, hello.epoch);
        if let Some(session) = self.links.session(node, hello.epoch) {
            let acked = match hello.known {
                Some((epoch, received)) if epoch == self.me.epoch => session.acknowledge(received),
                _ => Vec::new(),
            };
            if !acked.is_empty() {
                self.links.restart_ack_watch(node);
            }
            let peer = Recipient {
                node,
                epoch: hello.epoch,
            };
            self.notify(Notice::Acked(peer, acked));
        }
        let identity = Identity {
            id: node,
            epoch: hello.epoch,
            addr: hello.addr,
        };
        self.membership
            .handle(now, MembershipInput::PeerConnected(identity));
        self.send_queued_datagrams(now, node);
        if self
            .links
            .get(node)
            .is_some_and(|peer| peer.link.is_none() || peer.skips_trial())
        {
            self.switch_to_trial_link(now, node);
        }
        self.links.resume_deferred(node);
        self.links.pump(self.me.epoch, node, self.out);
        self.notify(Notice::Resumed(node, hello.epoch));
    }

    /// Sends the datagrams that have waited for a link to a peer.
    pub(super) fn send_queued_datagrams(&mut self, now: Time, node: NodeId) {
        for datagram in self.links.take_queued_datagrams(now, node) {
            self.send_datagram(node, datagram);
        }
    }

    /// Sends a datagram to a linked peer.
    fn send_datagram(&mut self, node: NodeId, bytes: Bytes) {
        if let Some(link) = self.links.direct(node) {
            self.links.on_used(node);
            self.out.push_back(Output::Datagram { link, bytes });
        } else {
            self.send_datagram_over_route(node, &bytes);
        }
    }

    /// Closes a link over which a peer has broken the protocol.
    pub(crate) fn close_for_violation(
        &mut self,
        now: Time,
        node: NodeId,
        link: LinkId,
        what: &'static str,
    ) {
        self.event(Event::Violation { peer: node, what });
        let reason = CloseReason::Violation(what);
        self.out.push_back(Output::Close { link, reason });
        self.links.cancel_idle_close(node);
        self.on_link_down(now, link);
    }

    /// Closes the routes with a peer that has broken the protocol over one of them.
    pub(crate) fn close_route_for_violation(
        &mut self,
        now: Time,
        node: NodeId,
        what: &'static str,
    ) {
        self.event(Event::Violation { peer: node, what });
        self.close_both_routes(now, node);
    }

    /// Closes the link or the route to a peer because of a protocol violation.
    pub(crate) fn disconnect_for_violation(&mut self, now: Time, node: NodeId, what: &'static str) {
        match self.links.direct(node) {
            Some(link) => self.close_for_violation(now, node, link, what),
            None => self.close_route_for_violation(now, node, what),
        }
    }

    pub(crate) fn on_swim_packet(&mut self, now: Time, to: Identity, bytes: bytes::Bytes) {
        self.check_daemon(now);
        if self.links.direct(to.id).is_some() {
            self.send_datagram(to.id, bytes);
            return;
        }
        let is_indirect = self.links.is_indirect(to.id) && self.membership.member(to.id).is_some();
        if is_indirect && self.send_over_daemons(now, to.id, &bytes) {
            return;
        }
        let peer = self.links.get(to.id);
        if peer.is_some_and(Peer::awaits_reopening) {
            self.links.queue_datagram(now, to.id, bytes);
            self.links.reopen(to.id, false);
            return;
        }
        if peer.is_some_and(|peer| peer.is_expected(now)) {
            self.links.queue_datagram(now, to.id, bytes);
            return;
        }
        let is_sent = self.send_datagram_over_route(to.id, &bytes);
        // A node that is declared down is dialled even if a route exists, because nothing else would dial it.
        // A route to an indirect peer may end at a daemon that has failed, so the packet waits for the link too.
        if is_sent && !is_indirect && self.membership.member(to.id).is_some() {
            return;
        }
        // An attached node leaves it to its daemon to look for nodes that are not members.
        let daemon = self.membership.record().daemon();
        if !is_indirect && daemon.is_some_and(|daemon| self.links.direct(daemon).is_some()) {
            return;
        }
        self.links.queue_datagram(now, to.id, bytes);
        self.links.dial_once(now, to.id, to.addr, self.out);
    }
}
