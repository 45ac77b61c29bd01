//! Finding and maintaining the shortest working route to a member that this node cannot reach over a link.
//!
//! Every record lists the members that its node cannot reach. Two members count as linked unless one of them lists the other.
//! Links come up on demand, so the mere absence of a link means nothing.
//! One breadth-first search from this node, starting with its own links, finds the routes with the fewest hops to all members.
//! A hash of the two ends breaks ties, so that a pair of nodes always gets the same route and different pairs get different routes.
//!
//! This module opens and gives up routes, relays other nodes' frames, and returns to a link once it is stable.
//!
//! Routing is source routing: the source names all hops.
//! A relaying node makes no decision and delivers nothing, and its only state is that of [packing](crate::link::packing). It relays the frame or reports that it cannot.
//! To the session, a route is a link like any other: it starts with a hello, and the session resumes over it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Identity, Input as MembershipInput, Liveness, NodeId, Time};

use crate::api::StreamKind;
use crate::context::Notice;
use crate::group::is_over;
use crate::link::route::{Carrier, Envelope, InboundRoute, ROUTE_TIMEOUT, RelayError, RouteOrder};
use crate::link::send::ROUTE_AFTER;
use crate::link::{LinkLayer, Links, Peer};
use crate::wire::relay::{Failed, HOPS_MAX, RelayHead, Relayed, RouteFrame};
use crate::wire::{Control, decode_control};

/// Links that failed as part of a route, each with the time until which it is avoided.
#[derive(Debug, Default)]
pub(crate) struct Avoided(BTreeMap<(NodeId, NodeId), Time>);

impl Avoided {
    /// Avoids the failed link between `from` and `to` until `until`.
    pub(crate) fn add(&mut self, now: Time, from: NodeId, to: NodeId, until: Time) {
        self.0.retain(|_, until| *until > now);
        if self.0.len() < AVOIDED_MAX {
            self.0.insert((from, to), until);
        }
    }

    /// Forgets the links that may be tried again.
    pub(crate) fn expire(&mut self, now: Time) {
        self.0.retain(|_, until| *until > now);
    }

    /// Whether no link is avoided.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has(&self, from: NodeId, to: NodeId) -> bool {
        self.0.contains_key(&(from, to))
    }
}

/// This node's view of the mesh's topology.
pub(crate) struct Topology<'a> {
    pub(crate) me: NodeId,
    /// The members that this node has a link to.
    pub(crate) linked: BTreeSet<NodeId>,
    /// For every other live member, the members that it reports as unreachable.
    pub(crate) members: BTreeMap<NodeId, &'a BTreeSet<NodeId>>,
    /// The attached members that count as linked to their daemons alone, each with its daemon.
    pub(crate) daemons: BTreeMap<NodeId, NodeId>,
    /// The members that are restricted to some roles, and so may not relay.
    pub(crate) restricted: BTreeSet<NodeId>,
}

/// The result of one search: the shortest routes from this node to all members that have one.
pub(crate) struct Routes<'a> {
    map: &'a Topology<'a>,
    avoided: &'a Avoided,
    /// The distance to each of these members, in links.
    links: BTreeMap<NodeId, usize>,
    /// The candidates for relaying, grouped by distance, starting at one link.
    relays_by_distance: Vec<Vec<NodeId>>,
}

impl<'a> Topology<'a> {
    /// Searches for the shortest routes to all members.
    ///
    /// A member that has been reached is not examined again, so the time is linear in the number of members and of links that are reported as dead.
    fn search(&'a self, avoided: &'a Avoided) -> Routes<'a> {
        // Attached members are grouped by their daemons, which alone reach them.
        let mut unseen: BTreeMap<Option<NodeId>, Vec<NodeId>> = BTreeMap::new();
        let linked = |node: &NodeId| self.linked.contains(node) && !avoided.has(self.me, *node);
        let mut edge = Vec::new();
        for &node in self.members.keys() {
            if linked(&node) {
                edge.push(node);
            } else {
                unseen
                    .entry(self.daemons.get(&node).copied())
                    .or_default()
                    .push(node);
            }
        }
        let mut links: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut between = Vec::new();
        for away in 2..=HOPS_MAX {
            let mut next = Vec::new();
            for &node in &edge {
                for daemon in [None, Some(node)] {
                    let Some(group) = unseen.get_mut(&daemon) else {
                        continue;
                    };
                    next.extend(group.extract_if(.., |other| self.works(avoided, node, *other)));
                }
            }
            links.extend(next.iter().map(|&node| (node, away)));
            between.push(std::mem::replace(&mut edge, next));
        }
        Routes {
            map: self,
            avoided,
            links,
            relays_by_distance: between,
        }
    }

    /// Whether a link between two other nodes is worth trying.
    fn works(&self, avoided: &Avoided, from: NodeId, to: NodeId) -> bool {
        #[cfg(test)]
        tests::LOOKED_AT.set(tests::LOOKED_AT.get() + 1);
        let denies = |one: NodeId, other: NodeId| {
            let reported = self.members.get(&one);
            reported.is_some_and(|unreachable| unreachable.contains(&other))
                || self
                    .daemons
                    .get(&one)
                    .is_some_and(|daemon| *daemon != other)
        };
        !denies(from, to)
            && !denies(to, from)
            && !avoided.has(from, to)
            && !self.restricted.contains(&from)
    }
}

impl Routes<'_> {
    /// The nodes of the shortest route to a member, both ends included; `None` if there is no route within the hop limit.
    pub(crate) fn to(&self, to: NodeId) -> Option<Vec<NodeId>> {
        let me = self.map.me;
        let links = *self.links.get(&to)?;
        let mut hops = vec![to];
        for nodes in self.relays_by_distance[..links - 1].iter().rev() {
            let last = hops[hops.len() - 1];
            let before = nodes.iter().copied();
            let before = before.filter(|&node| self.map.works(self.avoided, node, last));
            // Among routes of equal length, take the relay with the greatest weight for these two ends.
            let heaviest = before.max_by_key(|&node| (weight(me, to, node), node));
            hops.push(heaviest.expect("the search reached this hop from a nearer relay"));
        }
        hops.push(me);
        hops.reverse();
        Some(hops)
    }
}

/// The weight of a relay between two ends (rendezvous hashing, as for sticky calls). It is as random as the node ids, and the same in both directions.
fn weight(one: NodeId, other: NodeId, between: NodeId) -> u64 {
    let word = |node: NodeId| {
        let bytes = node.as_bytes()[..8]
            .try_into()
            .expect("the slice has eight bytes");
        u64::from_le_bytes(bytes)
    };
    let ends = word(one) ^ word(other);
    let mut mixed = ends.wrapping_mul(MIX) ^ word(between);
    mixed ^= mixed >> 32;
    mixed = mixed.wrapping_mul(MIX);
    mixed ^ mixed >> 29
}

/// Where a frame that has reached this node over a route comes from.
pub(crate) struct Routed {
    pub(crate) source: NodeId,
    pub(crate) carrier: Carrier,
    pub(crate) stream_kind: StreamKind,
}

impl Links {
    /// The reverse of a peer's inbound route, if that route is alive and this node has a link to the first hop back.
    fn route_back(&self, now: Time, node: NodeId) -> Option<Vec<NodeId>> {
        let (_, back) = self.get(node)?.live_inbound_route(now)?;
        self.direct(back[1])?;
        Some(back.to_vec())
    }

    /// Avoids all links of the route to a peer: the route loses frames, and no node has reported where.
    ///
    /// Of the route to an indirect peer, only the last link is avoided.
    /// The others carry the routes to many processes, which would all be dialled because one has crashed.
    fn avoid_route(&mut self, now: Time, node: NodeId) {
        let Some(route) = self.get(node).and_then(Peer::route) else {
            return;
        };
        let hops = route.hops.clone();
        let first = if self.is_indirect(node) {
            hops.len() - 2
        } else {
            0
        };
        for link in hops[first..].windows(2) {
            self.avoided.add(now, link[0], link[1], now + AVOID_FOR);
        }
    }
}

impl LinkLayer<'_> {
    /// Handles a `Relay` frame that arrived over the link to `peer`.
    ///
    /// Returns the route and stream on which `body` has arrived, if it is a frame for this node.
    pub(crate) fn on_relay(
        &mut self,
        now: Time,
        peer: NodeId,
        stream: StreamKind,
        head: RelayHead,
        body: &Bytes,
    ) -> Result<Option<Routed>, &'static str> {
        head.check(peer, self.me.id, stream, body)?;
        self.links.on_heard(peer);
        // A restricted peer could otherwise send in any node's name.
        if head.source() != peer && !self.membership.may(peer).is_all() {
            return Ok(None);
        }
        let Some(next) = head.next() else {
            return Ok(self.on_relay_at_destination(now, &head, body));
        };
        let body = if self.membership.may(peer).is_guest() {
            self.confine(peer, &head.what, body)
        } else {
            Some(body.clone())
        };
        if let Some(body) = body {
            self.relay_to_next_hop(head, next, body);
        }
        Ok(None)
    }

    /// Strips what a guest says about other members, since the destination may not know yet that it is a guest.
    fn confine(&self, guest: NodeId, what: &Relayed, body: &Bytes) -> Option<Bytes> {
        match what {
            Relayed::Datagram => self.membership.confine_datagram(guest, body),
            Relayed::Frame(frame)
                if frame.stream_kind == StreamKind::Control
                    && matches!(decode_control(body), Some(Control::Membership(_))) =>
            {
                // A keep-alive takes its place in the numbering.
                Some(Bytes::new())
            }
            Relayed::Frame(_) | Relayed::Failed(_) => Some(body.clone()),
        }
    }

    /// Relays a frame to the next node of its route, or reports the failure to its source.
    fn relay_to_next_hop(&mut self, head: RelayHead, next: NodeId, body: Bytes) {
        let route = match &head.what {
            Relayed::Datagram => Some(0),
            Relayed::Frame(frame) => Some(frame.route),
            // A lost failure report is not reported: the source of the route notices the silence.
            Relayed::Failed(_) => None,
        };
        let envelope = Envelope::onward(head, body);
        let passed = self.links.forward(next, &envelope, self.out);
        if let (Some(route), Err(why)) = (route, passed) {
            // A busy link must not be reported as dead.
            let beyond = (why == RelayError::NoLink).then_some(next);
            let head = envelope.into_received();
            self.report_failure(
                head.route_back(),
                Failed {
                    to: head.destination(),
                    route,
                    unreachable: beyond,
                },
            );
        }
    }

    fn report_failure(&mut self, back: Vec<NodeId>, failed: Failed) {
        let next = back[1];
        let inner = Bytes::new();
        let body = Bytes::new();
        let envelope = Envelope::new(back, self.me.epoch, Relayed::Failed(failed), inner, body);
        // If the report is lost, the source notices the silence.
        let _ = self.links.forward(next, &envelope, self.out);
    }

    pub(crate) fn on_relay_at_destination(
        &mut self,
        now: Time,
        head: &RelayHead,
        body: &Bytes,
    ) -> Option<Routed> {
        let source = head.source();
        let member = self.membership.member(source);
        let incarnation = member.map(|member| member.record.identity.epoch);
        match &head.what {
            // Two nodes that have declared each other down may have no link, and only relayed datagrams to find out that both are alive.
            // The source has to be a known incarnation, so that an unknown node cannot join over a route.
            Relayed::Datagram if self.membership.knows_incarnation(source, head.incarnation) => {
                let from = source;
                let bytes = body.clone();
                let input = if member.is_some() {
                    MembershipInput::Datagram { from, bytes }
                } else {
                    self.links.non_member_source = Some((source, head.route_back()));
                    MembershipInput::DatagramOfStranger { from, bytes }
                };
                self.membership.handle(now, input);
            }
            // Only the member's current incarnation is accepted: a route with a higher epoch would supersede all later routes of the peer.
            Relayed::Frame(frame) if incarnation == Some(head.incarnation) => {
                return self
                    .on_route_frame(now, head, *frame)
                    .filter(|_| !body.is_empty());
            }
            Relayed::Frame(frame) if incarnation < Some(head.incarnation) => {
                if frame.stream_kind == StreamKind::Control {
                    self.pass_on_late_watermarks(head, body);
                }
                self.links.keep_early_frame(now, head, body);
            }
            Relayed::Failed(failed) if incarnation.is_some() => {
                self.on_route_failed(now, source, *failed);
            }
            Relayed::Datagram | Relayed::Frame(_) | Relayed::Failed(_) => {}
        }
        None
    }

    /// Believes what a source that is not a member says about the stability of its own flows.
    ///
    /// The news of a leave overtakes the sender's last frames. Without its watermark, all holders would open routes to each other.
    fn pass_on_late_watermarks(&mut self, head: &RelayHead, frame: &Bytes) {
        let Some(Control::Digest(digests)) = decode_control(frame) else {
            return;
        };
        for digest in digests {
            if (digest.key.origin, digest.key.epoch) == (head.source(), head.incarnation) {
                self.notify(Notice::LateWatermark {
                    key: digest.key,
                    version: digest.version,
                    stability: digest.stability,
                });
            }
        }
    }

    fn on_route_frame(&mut self, now: Time, head: &RelayHead, frame: RouteFrame) -> Option<Routed> {
        let source = head.source();
        if self.links.is_over(source, head.incarnation) {
            return None;
        }
        let peer = self.links.get_mut(source)?;
        match InboundRoute::on_frame(&mut peer.inbound_route, now, head, &frame) {
            RouteOrder::Stale => return None,
            RouteOrder::Missing => {
                let to = self.me.id;
                let route = frame.route;
                let beyond = None;
                self.report_failure(
                    head.route_back(),
                    Failed {
                        to,
                        route,
                        unreachable: beyond,
                    },
                );
                return None;
            }
            RouteOrder::First => self.answer_route(now, source, frame.answers),
            RouteOrder::Next => {}
        }
        Some(Routed {
            source,
            carrier: Carrier::Route(head.incarnation, frame.route),
            stream_kind: frame.stream_kind,
        })
    }

    /// Closes the routes to and from a peer.
    pub(super) fn close_both_routes(&mut self, now: Time, node: NodeId) {
        if let Some(heard) = self
            .links
            .get_mut(node)
            .and_then(|p| p.inbound_route.as_mut())
        {
            heard.close();
        }
        self.lose_route(now, node, true);
    }

    /// Handles a route that a peer has opened to this node. The peer has no link, so this node makes sure that it has a route back.
    fn answer_route(&mut self, now: Time, node: NodeId, answers: u64) {
        let awaits_close = |peer: &Peer| peer.is_indirect() && peer.awaits_idle_close(now);
        if self.links.get(node).is_some_and(awaits_close) {
            // The route has overtaken the end of the link, which would otherwise be dialled again.
            self.close_as_idle(now, node);
        }
        let is_idle = |peer: &Peer| peer.is_indirect() && peer.is_idle_closed();
        if self.links.get(node).is_some_and(is_idle)
            && let Some(back) = self.links.route_back(now, node)
        {
            return self.start_route(now, node, Some(back));
        }
        // The peer needs a link and has none, so an idle-closed link counts as lost.
        self.end_idle(now, node);
        let Some(peer) = self.links.get(node) else {
            return;
        };
        match (peer.route(), peer.direct_since()) {
            // The peer's route answers this node's route or an earlier one. Answers are marked, so that two ends do not answer each other for ever.
            (Some(_), _) if answers > 0 => return,
            // Both routes were opened at the same time, and each carries the frames of its source.
            // After earlier failures, two ends that gave up their routes would back off equally long and cross again.
            // Indirect peers cross often, and would dial each other if they gave up.
            (Some(route), _)
                if (peer.has_failed_routes() || peer.is_indirect())
                    && now.since(route.opened_at) < CROSSING =>
            {
                return;
            }
            // The peer does not hear this node's route. Frames in flight are retransmitted over another one, with backoff if this keeps happening.
            (Some(_), _) => self.lose_route(now, node, true),
            (None, Some(_)) => {
                // The link may be dead at the peer's end only, or may have come up there a moment later. A hello over the link settles that.
                if let Some(link) = self.links.put_on_trial(now, node) {
                    self.on_link_lost(now, node);
                    self.send_hello_over(link, node);
                    self.lose_routes_over(now, node);
                }
            }
            // Skip the backoff: two ends that back off in turn would never meet, and the route back has just been shown to work.
            (None, None) => self.links.clear_route_backoff(node),
        }
        self.try_open_route(now, node, true);
    }

    fn on_route_failed(&mut self, now: Time, reporter: NodeId, failed: Failed) {
        let route = self.links.get(failed.to).and_then(Peer::route);
        let mine = route
            .is_some_and(|route| route.number == failed.route && route.hops.contains(&reporter));
        // Membership datagrams are routed one by one, with route number 0, while there is no link.
        let known = self.membership.member(failed.to).is_some();
        let known = known || self.membership.witnesses(failed.to).next().is_some();
        let packet = failed.route == 0 && self.links.direct(failed.to).is_none();
        let believed = mine || packet && known;
        // A relay without room names no dead link, but its next link is avoided too.
        let onward = route
            .filter(|_| mine)
            .and_then(|route| route.after(reporter));
        if let Some(beyond) = failed.unreachable.or(onward).filter(|_| believed) {
            self.links
                .avoided
                .add(now, reporter, beyond, now + AVOID_FOR);
        }
        if mine {
            self.lose_route(now, failed.to, true);
            self.try_open_route(now, failed.to, false);
        }
    }

    /// Opens a route to a peer that has neither link nor route, if one is known.
    /// When `answering` a route of the peer, the reverse of that route is preferred.
    fn try_open_route(&mut self, now: Time, node: NodeId, answering: bool) {
        let peer = self.links.get(node);
        let may = |peer: &&Peer| peer.link.is_none() && peer.may_open_route(now);
        if !peer.as_ref().is_some_and(may) {
            return;
        }
        let back = self.links.route_back(now, node);
        let hops = match back {
            Some(back) if answering => Some(back),
            back if !self.is_worth_a_search(node) => back,
            back => self.routes_to(&[node]).remove(&node).or(back),
        };
        self.start_route(now, node, hops);
    }

    /// Opens routes to all members that have been without a link for too long, with a single search.
    fn route_around_dead_links(&mut self, now: Time) {
        // Suspected members are included. Such a member may only have missed a probe, or answer over a link that is dead at this end only; a route tells it so.
        let is_lacking =
            |peer: &Peer| peer.lacks_link_since(now, ROUTE_AFTER) && peer.may_open_route(now);
        let lacking = self
            .links
            .awake()
            .filter(|(_, peer)| is_lacking(peer))
            .map(|(node, _)| node);
        let is_wanted = |node: &NodeId| {
            self.membership.member(*node).is_some() && self.is_worth_a_search(*node)
        };
        let lacking: Vec<NodeId> = lacking.filter(is_wanted).collect();
        if lacking.is_empty() {
            return;
        }
        let mut all_hops = self.routes_to(&lacking);
        for node in lacking {
            let hops = all_hops.remove(&node);
            let hops = hops.or_else(|| self.links.route_back(now, node));
            self.start_route(now, node, hops);
        }
    }

    pub(super) fn start_route(&mut self, now: Time, node: NodeId, hops: Option<Vec<NodeId>>) {
        if let Some(hops) = hops {
            self.links.open_route(now, node, hops);
            self.send_hello(node);
            self.resume_traffic(now, node);
        }
    }

    /// The shortest routes to those of `nodes` that have one.
    ///
    /// A node that is not a member counts as linked to the members that consider it alive and do not report it as unreachable.
    fn routes_to(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, Vec<NodeId>> {
        let is_member = |node: NodeId| self.membership.member(node).is_some();
        let strangers = nodes.iter().filter(|node| !is_member(**node));
        let strangers: BTreeMap<NodeId, BTreeSet<NodeId>> = strangers
            .map(|&stranger| {
                let members = self.membership.members();
                let mut others: BTreeSet<NodeId> = members.map(|m| m.record.identity.id).collect();
                for witness in self.membership.witnesses(stranger) {
                    others.remove(&witness);
                }
                (stranger, others)
            })
            .collect();
        let linked = self.links.linked().map(|(node, _)| node);
        let members = self.membership.members();
        let members = members.map(|m| (m.record.identity.id, &m.record.unreachable));
        let mut map = Topology {
            me: self.me.id,
            daemons: self.working_daemons(),
            restricted: (self.membership.members())
                .filter(|member| !member.record.may().is_all())
                .map(|member| member.record.identity.id)
                .collect(),
            linked: linked
                .filter(|&node| self.links.direct(node).is_some())
                .collect(),
            members: strangers
                .iter()
                .map(|(&node, others)| (node, others))
                .chain(members)
                .collect(),
        };
        let routes = map.search(&self.links.avoided);
        let found = |routes: &Routes<'_>, node| Some((node, routes.to(node)?));
        let mut all_hops: BTreeMap<NodeId, Vec<NodeId>> = nodes
            .iter()
            .filter_map(|&node| found(&routes, node))
            .collect();
        let has_left_out = !self.links.avoided.is_empty() || !map.daemons.is_empty();
        if all_hops.len() < nodes.len() && has_left_out {
            // Avoided links are tried again when there is no other route, and attached members may have further links.
            map.daemons.clear();
            let untried = Avoided::default();
            let routes = map.search(&untried);
            for &node in nodes {
                if !all_hops.contains_key(&node) {
                    all_hops.extend(found(&routes, node));
                }
            }
        }
        all_hops
    }

    /// The attached members whose daemons are members and reach them, each with its daemon.
    fn working_daemons(&self) -> BTreeMap<NodeId, NodeId> {
        let attached = self.membership.members().filter_map(|member| {
            let id = member.record.identity.id;
            let daemon = member.record.daemon()?;
            let record = if daemon == self.me.id {
                self.membership.record()
            } else {
                &self.membership.member(daemon)?.record
            };
            let is_cut =
                record.unreachable.contains(&id) || member.record.unreachable.contains(&daemon);
            (!is_cut).then_some((id, daemon))
        });
        attached.collect()
    }

    /// Closes the route to a peer, and falls back to the link on trial if there is one.
    pub(super) fn lose_route(&mut self, now: Time, node: NodeId, failed: bool) {
        if self.links.close_route(now, node, failed) {
            self.on_link_lost(now, node);
            self.switch_to_trial_link(now, node);
        }
    }

    /// Replaces every route that starts with the link to `relay`, because that link is gone.
    pub(super) fn lose_routes_over(&mut self, now: Time, relay: NodeId) {
        let over = self
            .links
            .routes()
            .filter(|(_, route)| route.relay() == relay);
        for node in over.map(|(node, _)| node).collect::<Vec<_>>() {
            self.lose_route(now, node, false);
            self.try_open_route(now, node, false);
        }
    }

    /// Sends more over the routes that start with the link to `relay`, because that link has room again.
    pub(super) fn pump_over(&mut self, relay: NodeId) {
        let over = self
            .links
            .routes()
            .filter(|(_, route)| route.relay() == relay);
        for node in over.map(|(node, _)| node).collect::<Vec<_>>() {
            self.links.pump(self.me.epoch, node, self.out);
        }
    }

    /// Closes all routes, because they belong to an incarnation of this node that has ended.
    pub(crate) fn lose_all_routes(&mut self, now: Time) {
        let all: Vec<NodeId> = self.links.routes().map(|(node, _)| node).collect();
        for node in all {
            self.lose_route(now, node, false);
            // The route has not failed, so an indirect peer is not dialled.
            let member = self.membership.member(node);
            if let Some(member) = member.filter(|_| self.links.is_indirect(node)) {
                self.keep_in_touch(now, member.record.identity, now);
            }
        }
    }

    /// Switches the traffic to a peer to the link on trial, if there is one.
    pub(super) fn switch_to_trial_link(&mut self, now: Time, node: NodeId) {
        if self.links.promote(node).is_none() {
            return;
        }
        // Frames that were sent over the route may be lost.
        self.send_hello(node);
        self.resume_traffic(now, node);
    }

    /// Resumes traffic to a peer over a fresh link or route, if the peer's incarnation is known and so no hello has to be awaited.
    fn resume_traffic(&mut self, now: Time, node: NodeId) {
        let link = self.links.get(node).and_then(|peer| peer.link.as_ref());
        let incarnation = link.and_then(|link| link.hello);
        let ended = self.links.dead_epoch(node);
        let membership = &*self.membership;
        if let Some(epoch) = incarnation.filter(|&epoch| !is_over(ended, membership, node, epoch)) {
            let addr = self.membership.member(node).map(|m| m.record.identity.addr);
            if let Some(addr) = addr {
                let id = node;
                let identity = Identity { id, epoch, addr };
                self.membership
                    .handle(now, MembershipInput::PeerConnected(identity));
            }
            self.links.pump(self.me.epoch, node, self.out);
            self.notify(Notice::Resumed(node, epoch));
        }
    }

    /// Periodic maintenance of links and routes.
    pub(crate) fn maintain_routes(&mut self, now: Time) {
        self.links.resume_all_deferred();
        for node in self.links.reopen_timed_out(now) {
            self.end_idle(now, node);
        }
        self.links.avoided.expire(now);
        if self.links.are_all_linked() && self.membership.record().unreachable.is_empty() {
            return;
        }
        for node in self.links.passed_trials(now) {
            self.switch_to_trial_link(now, node);
        }
        self.give_up_routes(now);
        self.route_around_dead_links(now);
        for (node, stream_kinds) in self.links.due_keep_alives(now) {
            for stream_kind in stream_kinds {
                self.links.send_over_route(
                    self.me.epoch,
                    node,
                    stream_kind,
                    Bytes::new(),
                    self.out,
                );
            }
        }
        self.publish_unreachable(now);
    }

    /// Closes the routes to peers that are silent or have ceased to be members.
    fn give_up_routes(&mut self, now: Time) {
        let routes: Vec<(NodeId, Time)> = self
            .links
            .routes()
            .map(|(node, route)| (node, route.opened_at))
            .collect();
        for (node, opened_at) in routes {
            let heard = self
                .links
                .get(node)
                .and_then(|peer| peer.inbound_route.as_ref());
            let is_heard = heard.is_some_and(|heard| heard.is_heard(now, opened_at));
            let silent = !is_heard
                && now.since(opened_at) > ROUTE_TIMEOUT
                && !self.excuses_silence(now, node);
            if silent {
                self.links.avoid_route(now, node);
            }
            if silent || self.membership.member(node).is_none() {
                self.lose_route(now, node, true);
            }
        }
    }

    /// Publishes in this node's record which members it has been unable to reach directly for a while.
    fn publish_unreachable(&mut self, now: Time) {
        let before = &self.membership.record().unreachable;
        // Suspected members are not added: it is unknown whether the link or the node is dead.
        let mut unreachable = self.links.unreachable(now, before, |node| {
            self.membership
                .member(node)
                .is_some_and(|member| member.liveness == Liveness::Alive)
        });
        unreachable.retain(|node| self.membership.member(*node).is_some());
        // In a large mesh, overload breaks the links of many processes to their daemons, and every member would get all their records.
        unreachable.retain(|node| !self.links.is_large() || !self.is_attachment(*node));
        if unreachable != *before {
            self.membership.set_unreachable(now, unreachable);
        }
    }

    /// The route for a membership datagram to a node.
    fn route_of_datagram(&self, node: NodeId) -> Option<Vec<NodeId>> {
        if let Some(route) = self.links.get(node).and_then(Peer::route) {
            return Some(route.hops.clone());
        }
        if self.membership.member(node).is_none()
            && let Some((_, back)) = self
                .links
                .non_member_source
                .as_ref()
                .filter(|(caller, _)| *caller == node)
        {
            return Some(back.clone());
        }
        let routes = self
            .is_worth_a_search(node)
            .then(|| self.routes_to(&[node]));
        routes?.remove(&node)
    }

    /// Sends a membership datagram over a route, and returns whether it was sent.
    pub(super) fn send_datagram_over_route(&mut self, node: NodeId, bytes: &Bytes) -> bool {
        let Some(hops) = self.route_of_datagram(node) else {
            return false;
        };
        let next = hops[1];
        let inner = Bytes::new();
        let body = bytes.clone();
        let envelope = Envelope::new(hops, self.me.epoch, Relayed::Datagram, inner, body);
        let sent = self.links.forward(next, &envelope, self.out);
        sent.is_ok()
    }
}

/// The most avoided links that are remembered.
const AVOIDED_MAX: usize = 1_024;
/// An odd number without a pattern: the golden ratio in 64 bits.
const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
/// Two routes between the same ends cross if one comes in this soon after the other was opened.
const CROSSING: Duration = Duration::from_secs(1);
/// How long a failed link is used only as a last resort. This is longer than the longest backoff between routes.
const AVOID_FOR: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::wire::strategies::id;

    thread_local! {
        /// How many links between other nodes the search has examined.
        pub(super) static LOOKED_AT: Cell<usize> = const { Cell::new(0) };
    }

    /// The route of node 0 to another one in a mesh of `nodes` in which these pairs have a link.
    fn route(nodes: u8, links: &[(u8, u8)], to: u8, avoided: &[(u8, u8)]) -> Option<Vec<u8>> {
        let linked = |a: u8, b: u8| links.contains(&(a.min(b), a.max(b)));
        let unreachable: BTreeMap<u8, BTreeSet<NodeId>> = (0..nodes)
            .map(|a| {
                let others = (0..nodes).filter(|&b| b != a && !linked(a, b));
                (a, others.map(id).collect())
            })
            .collect();
        let mut tried = Avoided::default();
        for &(from, to) in avoided {
            tried.add(Time::ZERO, id(from), id(to), Time::from_millis(1));
        }
        let map = Topology {
            me: id(0),
            daemons: BTreeMap::new(),
            restricted: BTreeSet::new(),
            linked: (1..nodes).filter(|&node| linked(0, node)).map(id).collect(),
            members: (1..nodes)
                .map(|node| (id(node), &unreachable[&node]))
                .collect(),
        };
        let hops = map.search(&tried).to(id(to))?;
        let number = |node: &NodeId| (0..nodes).find(|&n| id(n) == *node).expect("a member");
        Some(hops.iter().map(number).collect())
    }

    #[test]
    fn the_shortest_route_is_taken_and_none_that_is_too_long() {
        let chain: Vec<(u8, u8)> = (0..5).map(|n| (n, n + 1)).collect();
        assert_eq!(route(6, &chain, 2, &[]), Some(vec![0, 1, 2]));
        assert_eq!(route(6, &chain, 4, &[]), Some(vec![0, 1, 2, 3, 4]));
        assert_eq!(route(6, &chain, 5, &[]), None);
        let ring: Vec<(u8, u8)> = chain.iter().copied().chain([(0, 5)]).collect();
        assert_eq!(route(6, &ring, 4, &[]), Some(vec![0, 5, 4]));
        assert_eq!(route(6, &ring, 4, &[(5, 4)]), Some(vec![0, 1, 2, 3, 4]));
        assert_eq!(route(6, &ring[..4], 5, &[]), None);
    }

    #[test]
    fn no_route_comes_to_a_node_twice_and_every_link_of_it_works() {
        // Every graph of five nodes.
        let pairs: Vec<(u8, u8)> = (0..5)
            .flat_map(|a| (a + 1..5).map(move |b| (a, b)))
            .collect();
        for mask in 0..1 << pairs.len() {
            let links = (0..pairs.len()).filter(|bit| mask >> bit & 1 == 1);
            let links: Vec<(u8, u8)> = links.map(|bit| pairs[bit]).collect();
            let mut reached = BTreeSet::from([0]);
            for _ in 0..5 {
                let more = links.iter().flat_map(|&(a, b)| [(a, b), (b, a)]);
                let more = more.filter(|(a, _)| reached.contains(a));
                let more: Vec<u8> = more.map(|(_, b)| b).collect();
                reached.extend(more);
            }
            for to in (1..5).filter(|&to| !links.contains(&(0, to))) {
                let hops = route(5, &links, to, &[]);
                assert_eq!(hops.is_some(), reached.contains(&to), "{links:?} to {to}");
                let Some(hops) = hops else { continue };
                let distinct: BTreeSet<u8> = hops.iter().copied().collect();
                assert_eq!(distinct.len(), hops.len());
                let works =
                    |pair: &[u8]| links.contains(&(pair[0].min(pair[1]), pair[0].max(pair[1])));
                assert!(hops.windows(2).all(works), "{links:?} by {hops:?}");
            }
        }
    }

    #[test]
    fn a_search_looks_at_each_link_between_the_halves_of_a_mesh_once() {
        // 500 nodes in two halves. Each node reports the 250 of the other half as unreachable, which fits into a record.
        let node = |n: u16| {
            let mut bytes = [0; 32];
            bytes[..2].copy_from_slice(&n.to_be_bytes());
            NodeId::from_bytes(bytes)
        };
        let halves: [BTreeSet<NodeId>; 2] =
            [(0..250).map(node).collect(), (250..500).map(node).collect()];
        let bridge = node(249);
        let none = BTreeSet::new();
        for bridged in [false, true] {
            let denies = |n: u16| match (n < 250, bridged && node(n) == bridge) {
                (_, true) => &none,
                (true, false) => &halves[1],
                (false, false) => &halves[0],
            };
            let mut members: BTreeMap<NodeId, &BTreeSet<NodeId>> =
                (1..500).map(|n| (node(n), denies(n))).collect();
            let mut without_bridge = halves[0].clone();
            without_bridge.remove(&bridge);
            if bridged {
                for n in 250..500 {
                    members.insert(node(n), &without_bridge);
                }
            }
            let mut linked = halves[0].clone();
            linked.remove(&node(0));
            let map = Topology {
                me: node(0),
                daemons: BTreeMap::new(),
                restricted: BTreeSet::new(),
                linked,
                members,
            };
            let nothing = Avoided::default();
            LOOKED_AT.set(0);
            let routes = map.search(&nothing);
            let over: BTreeSet<Option<NodeId>> = (250..500)
                .map(|n| routes.to(node(n)).map(|hops| hops[1]))
                .collect();
            let expected = bridged.then_some(bridge);
            assert_eq!(over, BTreeSet::from([expected]));
            // Each pair across the halves is examined once in the search, and once more when the routes are built.
            let pairs = 250 * 250;
            let most = if bridged { 2 * pairs } else { pairs };
            assert!(LOOKED_AT.get() <= most, "{} links", LOOKED_AT.get());
        }
    }

    #[test]
    fn load_is_spread_over_relays() {
        let to = 1;
        let links: Vec<(u8, u8)> = (2..8).flat_map(|n| [(0, n), (1, n)]).collect();
        let first = route(8, &links, to, &[]).expect("six of them")[1];
        let relays: BTreeSet<NodeId> = (8..60)
            .map(|end| {
                let between = (2..8).map(id);
                between
                    .max_by_key(|&node| weight(id(0), id(end), node))
                    .expect("six")
            })
            .collect();
        assert_eq!(relays.len(), 6);
        assert!((2..8).contains(&first));
        assert_eq!(weight(id(0), id(1), id(2)), weight(id(1), id(0), id(2)));
    }
}
