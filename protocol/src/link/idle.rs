//! Idle links are closed while a node has too many links, and reopened when they are needed.
//!
//! An idle-closed link takes the place of the link, as a route does, so the layers above still see the peer as linked.
//! That state ends when a link comes up, or when a link is needed and does not come up; in the latter case the link counts as dead.
//!
//! The node that has too many links asks, and its peer closes the link. Thus both know that the link did not fail.
//! `Path` has the states of a link.

use std::cmp::Reverse;
use std::time::Duration;

use rolecast_membership::{Epoch, Identity, Liveness, NodeId, Time};

use crate::api::{CloseReason, LinkId, Output};
use crate::link::connection::{Link, Path};
use crate::link::dialling::Dial;
use crate::link::route::Carrier;
use crate::link::session::Session;
use crate::link::{LinkLayer, Links, Peer};
use crate::wire::Control;

/// The state of an idle-closed link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdleClosed {
    since: Time,
    /// Since when the link is being reopened.
    reopening: Option<Time>,
}

/// The activity on a link, which decides when the link is closed as idle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    /// When the link last carried traffic outside the session, or session traffic was last noticed.
    /// The membership's traffic with an indirect peer does not count, since it needs no link.
    pub(super) at: Time,
    /// The session's frame count when it was last sampled.
    frames: u64,
    /// How often the required idle time has doubled.
    doubled: u32,
    /// Whether the latest link replaced an idle-closed one.
    pub(super) reopened: bool,
    /// When this node asked the peer to close the link as idle.
    pub(super) asked_at: Option<Time>,
    /// Whether this node has sent a frame to an indirect peer while it awaited the close. The peer may not have read it.
    has_crossed_close: bool,
    /// Whether acknowledgements were exchanged since both ends last agreed to close. Only a hello has lost ones repeated.
    pub(super) has_acks: bool,
}

impl Activity {
    /// Samples the session's frame count; a change since the last sample counts as activity.
    fn sample(&mut self, now: Time, session: Option<&Session>) {
        let frames = session.map_or(0, Session::frames);
        if frames != self.frames {
            self.frames = frames;
            self.at = now;
        }
    }
}

impl Peer {
    fn idle_closed(&self) -> Option<IdleClosed> {
        match &self.link {
            Some(Link {
                path: Path::IdleClosed(closed),
                ..
            }) => Some(*closed),
            _ => None,
        }
    }

    /// Whether the peer's link is idle-closed. A link that is being reopened counts.
    pub(crate) fn is_idle_closed(&self) -> bool {
        self.idle_closed().is_some()
    }

    /// Whether the peer's link is idle-closed, or has been reopened and the peer's hello has not arrived.
    pub(crate) fn awaits_reopening(&self) -> bool {
        let greeted = |link: &Link| link.hello.is_some();
        self.is_idle_closed()
            || self.activity.reopened && self.link.as_ref().is_some_and(|link| !greeted(link))
    }

    /// Whether the peer's link is idle-closed and is not being reopened.
    pub(super) fn is_dormant(&self) -> bool {
        self.idle_closed()
            .is_some_and(|closed| closed.reopening.is_none())
    }

    /// Whether this node recently asked the peer to close the link as idle, and so expects the link to go down.
    pub(super) fn awaits_idle_close(&self, now: Time) -> bool {
        let lately = |at: Time| now < at + IDLE_CLOSE_TIMEOUT;
        // A peer that has ceased to be a member is not dialled, so its link could never be reopened.
        self.dial.addr.is_some() && self.activity.asked_at.is_some_and(lately)
    }

    /// Whether the link to the peer has been idle for long enough to ask for its close.
    fn is_long_idle(&mut self, now: Time, link_idle: Duration) -> bool {
        self.activity.sample(now, self.session.as_ref());
        let long_enough = link_idle * 2u32.pow(self.activity.doubled);
        self.activity.at + long_enough <= now && !self.awaits_idle_close(now)
    }

    /// The peer's incarnation, if the peer has a direct link or a route over daemons on which nothing is queued or unacknowledged.
    fn idle_incarnation(&self) -> Option<Epoch> {
        let link = self.link.as_ref().filter(|_| self.waiting.is_empty())?;
        let over_daemons = self.is_on_daemon_route() && self.trial.is_none();
        let direct = matches!(link.path, Path::Direct(_)) || over_daemons;
        let incarnation = link.hello.filter(|_| direct && link.is_empty())?;
        let session = self.session.as_ref();
        let settled = session.is_none_or(|session| {
            session.peer_epoch == incarnation && session.is_settled() && session.has_acked_all()
        });
        settled.then_some(incarnation)
    }
}

impl Link {
    fn idle_closed(since: Time, hello: Option<Epoch>) -> Self {
        let waking = None;
        let path = Path::IdleClosed(IdleClosed {
            since,
            reopening: waking,
        });
        Link {
            hello,
            ..Link::new(path)
        }
    }
}

impl Links {
    /// By how many links this node exceeds `links_max`.
    pub(crate) fn surplus(&self, links_max: usize) -> usize {
        self.by_link.len().saturating_sub(links_max)
    }

    /// Records traffic outside the session on the link to a peer.
    pub(super) fn on_used(&mut self, node: NodeId) {
        let now = self.now;
        if let Some(peer) = self.get_mut(node).filter(|peer| !peer.is_indirect()) {
            peer.activity.at = now;
        }
    }

    /// Records traffic outside the session that keeps the link or route to an indirect peer open too.
    pub(super) fn on_busy(&mut self, node: NodeId) {
        let now = self.now;
        if let Some(peer) = self.get_mut(node) {
            peer.activity.at = now;
            // The end of a link may be noticed long after the request, if its close was lost.
            let may_be_closed = peer.awaits_idle_close(now)
                || peer.activity.asked_at.is_some() && peer.direct().is_some();
            peer.activity.has_crossed_close |= peer.is_indirect() && may_be_closed;
        }
    }

    /// The path to a peer, for traffic outside the session. Records activity on a direct link.
    pub(super) fn use_path(&mut self, node: NodeId) -> Option<&Path> {
        let now = self.now;
        let peer = self.get_mut(node)?;
        let path = &peer.link.as_ref()?.path;
        if matches!(path, Path::Direct(_)) && !peer.is_indirect() {
            peer.activity.at = now;
        }
        Some(path)
    }

    /// The peers whose links have been idle for long enough, longest idle first.
    pub(crate) fn idle(&mut self, now: Time, long_enough: Duration) -> Vec<NodeId> {
        let mut idle = Vec::new();
        for node in self.by_link.values() {
            let Some(peer) = self.by_node.get_mut(node) else {
                continue;
            };
            if peer.direct().is_none() {
                continue;
            }
            if peer.is_long_idle(now, long_enough) {
                idle.push((peer.activity.at, *node));
            }
        }
        idle.sort_unstable();
        idle.into_iter().map(|(_, node)| node).collect()
    }

    /// Whether the link or route to a peer has been idle for long enough to ask for its close.
    pub(super) fn is_long_idle(&mut self, now: Time, node: NodeId, link_idle: Duration) -> bool {
        let peer = self.get_mut(node);
        peer.is_some_and(|peer| peer.is_long_idle(now, link_idle))
    }

    /// The incarnation of a peer, if it has a direct link on which nothing is queued or unacknowledged.
    fn idle_incarnation(&self, node: NodeId) -> Option<Epoch> {
        self.get(node)?.idle_incarnation()
    }

    /// Whether the link to a peer has carried nothing for `long_enough`.
    pub(crate) fn is_quiet(&mut self, now: Time, node: NodeId, long_enough: Duration) -> bool {
        self.get_mut(node).is_some_and(|peer| {
            peer.activity.sample(now, peer.session.as_ref());
            peer.activity.at + long_enough <= now
        })
    }

    /// Records that this node has asked the peer to close their link as idle.
    fn note_close_request(&mut self, now: Time, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.activity.asked_at = Some(now);
            // The peer may have closed the link at an earlier request.
            peer.activity.has_crossed_close &= peer.direct().is_some();
        }
    }

    /// Records that the link to a peer is closed for a protocol violation, so that this is not mistaken for an idle close.
    pub(super) fn cancel_idle_close(&mut self, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.activity.asked_at = None;
        }
    }

    /// Marks the link to a peer as idle-closed, and returns its id.
    pub(super) fn mark_idle_closed(&mut self, now: Time, node: NodeId) -> Option<LinkId> {
        let peer = self.by_node.get_mut(&node)?;
        let link = peer.link.as_mut()?;
        let Path::Direct(id) = link.path else {
            return None;
        };
        *link = Link::idle_closed(now, link.hello);
        peer.stand_in.is_chosen = false;
        peer.activity.asked_at = None;
        peer.activity.has_acks = false;
        peer.dial = Dial {
            addr: peer.dial.addr,
            ..Dial::default()
        };
        self.remove_link(id);
        self.awake_peers.remove(&node);
        Some(id)
    }

    /// Treats an indirect member that has neither link nor route as idle-closed; returns whether it is.
    pub(super) fn begin_idle_closed(&mut self, now: Time, member: Identity) -> bool {
        let peer = self.get_or_create(member.id);
        peer.dial.addr = Some(member.addr);
        let is_unlinked = peer.link.is_none() && peer.trial.is_none();
        if is_unlinked {
            peer.reachable_at = Some(now);
            if peer.activity.has_acks {
                self.indirect.interrupted.insert(member.id);
            }
            self.put_idle_closed(now, member.id, Some(member.epoch));
        }
        is_unlinked
    }

    /// Closes the routes to and from an indirect peer as idle.
    pub(super) fn mark_route_idle_closed(&mut self, now: Time, node: NodeId) {
        self.put_idle_closed(now, node, self.incarnation_of_link(node));
        self.get_or_create(node).activity.has_acks = false;
        self.update_routed_peers(node);
    }

    fn put_idle_closed(&mut self, now: Time, node: NodeId, hello: Option<Epoch>) {
        let peer = self.get_or_create(node);
        peer.link = Some(Link::idle_closed(now, hello));
        peer.stand_in.is_chosen = false;
        if let Some(inbound) = &mut peer.inbound_route {
            inbound.close();
        }
        peer.unlinked_since = None;
        peer.activity.asked_at = None;
        peer.failed_routes = 0;
        peer.next_route_at = Time::ZERO;
        peer.dial = Dial {
            addr: peer.dial.addr,
            ..Dial::default()
        };
        self.awake_peers.remove(&node);
    }

    /// Dials an indirect peer that has no link, where a route would not do.
    pub(super) fn reopen_by_dialling(&mut self, node: NodeId) {
        let needed = self.indirect.needed.len();
        self.reopen(node, false);
        self.indirect.needed.truncate(needed);
        self.dial_soon(node);
    }

    /// Reopens the link to a peer if it is idle-closed. `for_messages` says whether session frames need the link.
    pub(super) fn reopen(&mut self, node: NodeId, for_messages: bool) {
        let now = self.now;
        let Some(peer) = self.by_node.get_mut(&node) else {
            return;
        };
        let Some(Link {
            path:
                Path::IdleClosed(
                    closed @ IdleClosed {
                        reopening: None, ..
                    },
                ),
            ..
        }) = &mut peer.link
        else {
            return;
        };
        closed.reopening = Some(now);
        if for_messages {
            let soon = now.since(closed.since) < EARLY_REOPEN;
            let doubled = if soon { peer.activity.doubled + 1 } else { 0 };
            peer.activity.doubled = doubled.min(IDLE_DOUBLINGS_MAX);
        }
        if peer.is_indirect() {
            // `reopen_indirect` continues at the end of the step.
            self.indirect.needed.push(node);
        } else {
            peer.dial.at = Some(now);
            self.dials.push(Reverse((now, node)));
        }
        self.awake_peers.insert(node);
        self.reopening.insert(node);
    }

    /// Starts the reopening of the route to an indirect peer over, with the whole time for it.
    pub(super) fn reopen_again(&mut self, node: NodeId) {
        let now = self.now;
        let link = self.get_mut(node).and_then(|peer| peer.link.as_mut());
        if let Some(Path::IdleClosed(closed)) = link.map(|link| &mut link.path)
            && let Some(since) = &mut closed.reopening
        {
            *since = now;
            self.indirect.needed.push(node);
        }
    }

    /// Ends the idle-closed state and leaves the peer without a link.
    /// Returns `None` if the link was not idle-closed, and otherwise the time since which it was being reopened, if it was.
    pub(crate) fn end_idle(&mut self, node: NodeId) -> Option<Option<Time>> {
        let peer = self.by_node.get_mut(&node)?;
        let waking = peer.idle_closed()?.reopening;
        if let Some(since) = waking {
            peer.unlinked_since.get_or_insert(since);
        }
        peer.link = None;
        self.awake_peers.insert(node);
        self.reopening.remove(&node);
        Some(waking)
    }

    /// The peers whose links are idle-closed, including those that are being reopened.
    pub(crate) fn idle_closed(&self) -> Vec<NodeId> {
        let closed = self.iter().filter(|(_, peer)| peer.is_idle_closed());
        closed.map(|(node, _)| node).collect()
    }

    /// The peers whose links are being reopened and did not come up in time.
    pub(super) fn reopen_timed_out(&self, now: Time) -> Vec<NodeId> {
        let waking = self.reopening.iter().copied();
        let late = |&node: &NodeId| {
            let closed = self.get(node).and_then(Peer::idle_closed);
            let since = closed.and_then(|closed| closed.reopening);
            since.is_some_and(|since| since + REOPEN_TIMEOUT <= now)
        };
        waking.filter(late).collect()
    }
}

impl LinkLayer<'_> {
    /// Asks peers to close idle links while this node has too many links.
    pub(crate) fn close_idle_links(
        &mut self,
        now: Time,
        has_pending_acks: impl Fn(NodeId) -> bool,
    ) {
        let surplus = self.links.surplus(self.limits.links_max);
        if surplus == 0 {
            return;
        }
        let idle = self.links.idle(now, self.limits.link_idle);
        let is_unused =
            |&node: &NodeId| self.incarnation_if_unused(node).is_some() && !has_pending_acks(node);
        let asked = idle.into_iter().filter(is_unused);
        for node in asked.take(surplus).collect::<Vec<_>>() {
            self.ask_to_close(now, node);
        }
    }

    /// Asks a peer to close the link or route, if this node has no use for it.
    pub(super) fn ask_to_close(&mut self, now: Time, node: NodeId) {
        if let Some(to) = self.incarnation_if_unused(node) {
            self.send_close_request(now, node, to);
        }
    }

    pub(super) fn send_close_request(&mut self, now: Time, node: NodeId, to: Epoch) {
        let idle = Control::Idle {
            from: self.me.epoch,
            to,
        };
        match self.links.direct(node) {
            Some(link) => self.send_control_over(link, &idle),
            None => self.send_control(node, &idle),
        }
        self.links.note_close_request(now, node);
    }

    /// Handles a peer's request to close an idle link. This node closes the link if it has no use for it either, or if a route can replace it.
    pub(crate) fn on_close_request(
        &mut self,
        now: Time,
        node: NodeId,
        carrier: Carrier,
        from: Epoch,
        to: Epoch,
        is_needed: bool,
    ) {
        let is_route = match carrier {
            Carrier::Link(link) if self.links.direct(node) != Some(link) => return,
            Carrier::Link(_) => false,
            Carrier::Route(..) if !self.links.is_indirect(node) => return,
            Carrier::Route(..) => true,
        };
        let agreed = to == self.me.epoch
            && !is_needed
            && self.incarnation_if_unused(node) == Some(from)
            && self.links.is_quiet(now, node, self.limits.link_idle / 2);
        if is_route {
            return self.on_route_close_request(now, node, agreed);
        }
        let is_replaced = !agreed
            && to == self.me.epoch
            && self.incarnation_if_replaceable(now, node) == Some(from);
        if agreed || is_replaced {
            self.close_as_idle(now, node);
        }
        if is_replaced {
            // Control frames that were on the link are repeated after a hello.
            self.links.reopen(node, false);
        }
    }

    /// Closes the link to a peer that expects it.
    pub(super) fn close_as_idle(&mut self, now: Time, node: NodeId) {
        if let Some(link) = self.links.mark_idle_closed(now, node) {
            let reason = CloseReason::Idle;
            self.out.push_back(Output::Close { link, reason });
            self.on_idle_closed(now, node);
        }
    }

    /// Handles a link that has become idle-closed.
    pub(super) fn on_idle_closed(&mut self, now: Time, node: NodeId) {
        let input = self.idle_input(node);
        self.membership.handle(now, input);
        self.lose_routes_over(now, node);
        // Frames may have been queued since this node asked to close the link.
        self.links.pump(self.me.epoch, node, self.out);
        let peer = self.links.get_mut(node);
        if peer.is_some_and(|peer| std::mem::take(&mut peer.activity.has_crossed_close)) {
            // Control frames are repeated after a hello.
            self.links.reopen(node, false);
        }
    }

    /// Treats an idle-closed link as lost, because reopening it failed or the peer's incarnation has ended.
    pub(crate) fn end_idle(&mut self, now: Time, node: NodeId) {
        let Some(waking) = self.links.end_idle(node) else {
            return;
        };
        self.on_link_lost(now, node);
        // A peer whose link was being reopened is already being dialled.
        let member = self.membership.member(node).filter(|_| waking.is_none());
        if let Some(identity) = member.map(|member| member.record.identity) {
            self.keep_in_touch(now, identity, now);
        }
    }

    /// Treats all idle-closed links as lost, because this node starts another incarnation.
    pub(crate) fn end_all_idle(&mut self, now: Time) {
        for node in self.links.idle_closed() {
            self.end_idle(now, node);
        }
    }

    /// The incarnation of a peer, if this node has no use for the link to it: nothing is in flight, no acknowledgement is due, no route starts with the link, and it does not join a process to its daemon.
    fn incarnation_if_unused(&self, node: NodeId) -> Option<Epoch> {
        let incarnation = self.links.idle_incarnation(node)?;
        let member = self.membership.member(node)?;
        let well =
            member.liveness == Liveness::Alive && member.record.identity.epoch == incarnation;
        let is_attachment = self.is_attachment(node);
        let reported_unreachable = self.membership.record().unreachable.contains(&node);
        let passes_on = self.links.is_first_link_of_route(node);
        (well && !is_attachment && !reported_unreachable && !passes_on && !self.lifecycle.draining)
            .then_some(incarnation)
    }
}

/// How often the required idle time may double when messages keep reopening a link.
const IDLE_DOUBLINGS_MAX: u32 = 4;
/// If messages reopen a link within this time after it was closed, it was closed too early.
const EARLY_REOPEN: Duration = Duration::from_secs(30);
/// How long this node waits for the peer to close a link on request, before it asks again.
const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A link that is being reopened counts as dead if it does not come up within this time.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::LostLink;

    #[test]
    fn link_down_after_idle_request_is_idle_closed_unless_protocol_was_violated() {
        let node = NodeId::from_bytes([7; 32]);
        let lost_after = |misused: bool| {
            let mut peers = Links::new(1 << 20);
            let addr = ([10, 0, 0, 7], 7400).into();
            peers.want(node, addr, Time::ZERO);
            peers.link_up(Time::ZERO, LinkId(1), addr, node);
            peers.note_close_request(Time::ZERO, node);
            if misused {
                peers.cancel_idle_close(node);
            }
            peers.link_down(LinkId(1)).map(|(_, lost)| lost)
        };
        assert!(matches!(lost_after(false), Some(LostLink::Idle)));
        assert!(matches!(lost_after(true), Some(LostLink::InUse)));
    }
}
