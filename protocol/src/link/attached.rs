//! Attached processes: each keeps one link, to its daemon, and the route between two of them is known from their records.
//!
//! Two members are *indirect* if one of them is attached and the other is not its daemon.
//! They begin as if their link were idle-closed, and return to that state when they are idle.
//! Where an idle-closed link would be dialled, they open the known route: process, daemon, daemon, process.
//! SWIM's probes take that route one by one, and need no state. Gossip does not: a process gossips with its daemon.
//!
//! Indirect members dial each other if the known route fails or is in doubt, if the program asks for it, or if the route carries much that few other routes [share](crate::link::packing).
//! A route whose first link is still coming up waits for it.
//! From there on they are like any two members, until the known route works and they are idle.
//! A link that only stood in for the route is [given up](crate::link::stand_in) even if it is busy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{
    Epoch, Identity, Input as MembershipInput, NodeId, Record, RoleName, Time,
};

use crate::canary::planted;
use crate::context::TICK;
use crate::link::route::Envelope;
use crate::link::{LinkLayer, Links, Peer};
use crate::wire::Control;
use crate::wire::relay::{RelayHead, Relayed};

/// Whether this node keeps a link to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pairing {
    /// It does: neither is attached, or one is the daemon of the other.
    #[default]
    Linked,
    /// The two talk over the daemons, and dial each other when they need to.
    Indirect,
    /// The two talk over other nodes only, because one of them takes no links but its daemon's.
    Undialable,
}

impl Pairing {
    fn of(one: &Record, other: &Record) -> Self {
        let ends = [(one, other), (other, one)];
        let attached = ends.map(|(end, _)| end.attached.as_deref());
        let is_its_daemon =
            |(end, peer): &(&Record, &Record)| end.daemon() == Some(peer.identity.id);
        if attached == [None, None] || ends.iter().any(is_its_daemon) {
            return Pairing::Linked;
        }
        if attached.into_iter().flatten().all(|end| end.is_dialable) {
            Pairing::Indirect
        } else {
            Pairing::Undialable
        }
    }
}

/// What a node keeps for its indirect peers.
#[derive(Debug, Default)]
pub(crate) struct Indirect {
    /// Whether there may be such a peer.
    any: bool,
    /// Whether there may be a link to such a peer.
    pub(super) any_link: bool,
    /// The idle-closed peers for which something is to be sent.
    pub(super) needed: Vec<NodeId>,
    /// The peers that count as idle-closed although their link or route has failed, and may have lost acknowledgements.
    pub(super) interrupted: BTreeSet<NodeId>,
    /// The needed peers whose routes wait for a link to their daemon, by daemon.
    deferred: BTreeMap<NodeId, Vec<NodeId>>,
    /// The roles whose holders the program wants links to, each with the number of its channels.
    direct_roles: BTreeMap<RoleName, usize>,
    /// The first frames of routes whose sources are not members yet: a process may send before its record has spread.
    early: BTreeMap<NodeId, (Time, Vec<(RelayHead, Bytes)>)>,
    /// When this node first sent one of SWIM's packets over its daemon after it had last heard from the daemon.
    unanswered_since: Time,
    /// When this process may make its next rationed dial.
    next_turn: Time,
}

impl Peer {
    /// Whether this node keeps no link to the peer.
    pub(crate) fn is_indirect(&self) -> bool {
        self.pairing != Pairing::Linked
    }

    /// Whether a frame to or from the peer awaits its acknowledgement.
    fn has_frames_under_way(&self) -> bool {
        let session = self.session.as_ref();
        session.is_some_and(|session| !session.is_settled() || !session.has_acked_all())
    }

    /// Whether the peer is indirect, and a frame to it would open a route.
    pub(crate) fn lacks_daemon_route(&self) -> bool {
        self.is_indirect() && self.is_idle_closed()
    }

    /// Whether the peer is indirect and has answered over a route, which is then as good as a link.
    pub(crate) fn is_on_daemon_route(&self) -> bool {
        self.is_indirect() && self.is_routed() && self.is_linked()
    }
}

impl Links {
    /// Whether a tick has to look after links to indirect peers.
    pub(crate) fn has_indirect_links(&self) -> bool {
        self.indirect.any_link || !self.indirect.interrupted.is_empty()
    }

    /// Whether there are so many peers that work which concerns all of them is rationed.
    pub(crate) fn is_large(&self) -> bool {
        self.by_node.len() > self.small_mesh_max
    }

    /// Whether there are too many indirect peers for every member to open routes to all others.
    ///
    /// Such work grows with the square of the members, so it is rationed long before the mesh is large.
    pub(crate) fn has_many_indirect_peers(&self) -> bool {
        self.indirect.any && 4 * self.by_node.len() > self.small_mesh_max
    }

    /// Whether `reopen_indirect` has work to do.
    pub(crate) fn needs_indirect_peers(&self) -> bool {
        !self.indirect.needed.is_empty()
    }

    /// Tries again to open the routes that wait for the link to a daemon.
    pub(super) fn resume_deferred(&mut self, daemon: NodeId) {
        for node in self.indirect.deferred.remove(&daemon).unwrap_or_default() {
            self.reopen_again(node);
        }
    }

    /// Tries again to open the routes that wait for any daemon, since a link may have failed to come up.
    pub(super) fn resume_all_deferred(&mut self) {
        for daemon in Vec::from_iter(self.indirect.deferred.keys().copied()) {
            self.resume_deferred(daemon);
        }
    }

    pub(super) fn is_indirect(&self, node: NodeId) -> bool {
        self.indirect.any && self.get(node).is_some_and(Peer::is_indirect)
    }

    /// For each daemon, how many routes to its processes have lately shared more than so many bytes with other routes.
    fn sharing_routes(&self, bytes: u128) -> BTreeMap<NodeId, usize> {
        let mut sharing = BTreeMap::new();
        for (_, route) in self.routes() {
            if route.load.shared_bytes as u128 > bytes {
                *sharing.entry(route.last_relay()).or_default() += 1;
            }
        }
        sharing
    }

    /// Records a control frame about messages. Closing the link soon after could lose it.
    #[inline]
    pub(crate) fn on_message_control(&mut self, node: NodeId) {
        if self.indirect.any {
            self.on_busy(node);
        }
    }

    /// Records that acknowledgements are sent to a peer or have come from it, or would be sent if there were a link.
    #[inline]
    pub(crate) fn on_acks(&mut self, node: NodeId) {
        if self.indirect.any
            && let Some(peer) = self.get_mut(node)
        {
            peer.activity.has_acks = true;
        }
    }

    /// Counts one more or one less channel that wants links to the holders of a role.
    pub(crate) fn count_direct_channel(&mut self, role: RoleName, is_added: bool) {
        let roles = &mut self.indirect.direct_roles;
        let channels = roles.remove(&role).unwrap_or(0);
        match channels.saturating_add_signed(if is_added { 1 } else { -1 }) {
            0 => {}
            channels => _ = roles.insert(role, channels),
        }
    }

    /// Keeps a short frame from a node that is not a member, for a moment.
    pub(super) fn keep_early_frame(&mut self, now: Time, head: &RelayHead, body: &Bytes) {
        let early = &mut self.indirect.early;
        if early.len() >= EARLY_SOURCES_MAX {
            early.retain(|_, (since, _)| now.since(*since) < EARLY_FOR);
        }
        if body.len() > EARLY_BYTES_MAX || early.len() >= EARLY_SOURCES_MAX {
            return;
        }
        let (since, frames) = early.entry(head.source()).or_default();
        if frames.is_empty() || now.since(*since) >= EARLY_FOR {
            *since = now;
            *frames = Vec::new();
        }
        if frames.len() < EARLY_FRAMES_MAX {
            // A copy does not keep the transport's buffer alive.
            frames.push((head.clone(), Bytes::copy_from_slice(body)));
        }
    }

    /// The frames that an indirect peer sent just before it became a member.
    pub(crate) fn take_early_frames(&mut self, now: Time, node: NodeId) -> Vec<(RelayHead, Bytes)> {
        match self.indirect.early.remove(&node) {
            Some((since, frames)) if now.since(since) < EARLY_FOR && self.is_indirect(node) => {
                frames
            }
            _ => Vec::new(),
        }
    }
}

impl LinkLayer<'_> {
    /// Makes a member reachable: dials it no later than `at`, or treats its link as idle-closed if it is indirect.
    pub(crate) fn keep_in_touch(&mut self, now: Time, identity: Identity, at: Time) {
        let Identity { id, epoch, addr } = identity;
        let own = self.membership.record();
        let member = self.membership.member(id);
        let pairing = member.map_or(Pairing::Linked, |member| Pairing::of(own, &member.record));
        let peer = self.links.get_or_create(id);
        let before = std::mem::replace(&mut peer.pairing, pairing);
        if pairing == Pairing::Linked {
            if before != Pairing::Linked {
                self.end_idle(now, id);
            }
            return self.links.want(id, addr, at);
        }
        let is_former = |hello: Option<Epoch>| hello.is_some_and(|hello| hello < epoch);
        let is_stale = peer.is_routed() && is_former(peer.link.as_ref().and_then(|l| l.hello));
        self.links.indirect.any = true;
        if is_stale {
            self.lose_route(now, id, false);
        }
        if self.links.begin_idle_closed(now, identity) {
            self.on_idle_closed(now, id);
        } else {
            self.links.indirect.any_link = true;
        }
    }

    /// The route to an indirect member over the daemons of both ends, unless some part of it is in doubt.
    pub(super) fn known_route(&self, now: Time, node: NodeId) -> Option<Vec<NodeId>> {
        let hops = self.route_over_daemons(node)?;
        // An end without another path has nothing to gain from doubt.
        if self.links.get(node)?.pairing == Pairing::Undialable {
            return Some(hops);
        }
        let works = |link: &[NodeId]| self.is_sound(link[0], link[1]);
        let is_suspected = |hop: &NodeId| self.counts_as_suspected(*hop, node);
        let is_sound = !self.is_daemon_silent(now)
            && hops.windows(2).all(works)
            && !hops[1..].iter().any(is_suspected);
        is_sound.then_some(hops)
    }

    /// The route to an indirect member over the daemons of both ends, if its first link is up.
    fn route_over_daemons(&self, node: NodeId) -> Option<Vec<NodeId>> {
        let own = self.membership.record();
        let member = self.membership.member(node)?;
        let between = [own.daemon(), member.record.daemon()].into_iter().flatten();
        let mut hops: Vec<NodeId> = [self.me.id].into_iter().chain(between).collect();
        hops.dedup();
        hops.push(node);
        // A daemon that is attached itself could make a circle.
        let relays = &hops[1..hops.len() - 1];
        if relays.is_empty() || relays.contains(&self.me.id) || relays.contains(&node) {
            return None;
        }
        self.links.direct(relays[0])?;
        Some(hops)
    }

    /// Answers to probes come over the own daemon, so its silence shows a failure before any suspicion does.
    fn is_daemon_silent(&self, now: Time) -> bool {
        !self.membership.is_watched()
            && self.is_daemon_unheard()
            && now.since(self.links.indirect.unanswered_since) > self.membership.silence()
    }

    /// Tells the membership whether packets may not get through this node's own daemon.
    pub(super) fn check_daemon(&mut self, now: Time) {
        if let Some(daemon) = self.membership.record().daemon() {
            let is_in_doubt = || {
                self.is_daemon_silent(now)
                    || !self.is_sound(self.me.id, daemon)
                    || self.counts_as_suspected(daemon, daemon)
            };
            let is_lost = self.links.direct(daemon).is_none()
                || !self.membership.is_watched() && is_in_doubt();
            self.membership.set_daemon_lost(is_lost);
        }
    }

    /// Whether this node has sent a packet over its daemon since it last heard from it.
    fn is_daemon_unheard(&self) -> bool {
        let daemon = self.membership.record().daemon();
        let daemon = daemon.and_then(|daemon| self.links.get(daemon));
        daemon.is_some_and(|daemon| daemon.heard_at() < self.links.indirect.unanswered_since)
    }

    /// Whether a route that may still work is reason enough to dial its end. One that is dead falls silent.
    ///
    /// The end of a partition puts most routes in doubt for a moment, and handshakes cause further suspicions.
    /// So among many indirect peers only the program's messages are worth such a dial, and in a large mesh nothing is.
    fn dials_in_doubt(&self, end: NodeId) -> bool {
        let has_messages = || self.links.get(end).is_some_and(Peer::has_frames_under_way);
        !self.links.is_large() && (!self.links.has_many_indirect_peers() || has_messages())
    }

    /// Whether the route to `end` goes around a daemon that is no member. Such a route stays alive, and no known route may ever replace it.
    fn bypasses_lost_daemon(&self, end: NodeId) -> bool {
        let route = self.links.get(end).and_then(Peer::route);
        let Some((route, member)) = route.zip(self.membership.member(end)) else {
            return false;
        };
        let daemons = [self.membership.record().daemon(), member.record.daemon()];
        let is_bypassed = |daemon: NodeId| {
            self.membership.member(daemon).is_none() && !route.hops.contains(&daemon)
        };
        daemons.into_iter().flatten().any(is_bypassed)
    }

    /// When a peer may be dialled; a turn that has come is used up.
    ///
    /// In a large mesh, a route that fails although its daemons are linked has most likely met overload, which handshakes would prolong.
    /// So the processes share a fixed rate of such dials.
    pub(super) fn take_turn_to_dial(&mut self, now: Time, node: NodeId) -> Time {
        let is_unchosen = |peer: &Peer| peer.is_indirect() && !peer.stand_in.is_chosen;
        let has_route =
            |hops: Vec<NodeId>| hops.windows(2).all(|link| self.can_relay(link[0], link[1]));
        let is_rationed = self.links.is_large()
            && self.membership.is_watched()
            && self.links.get(node).is_some_and(is_unchosen)
            && !self.wants_link(node)
            && self.route_over_daemons(node).is_some_and(has_route);
        if !is_rationed {
            return now;
        }
        let turn = self.links.indirect.next_turn;
        if turn <= now {
            let members = u32::try_from(self.links.by_node.len()).unwrap_or(u32::MAX);
            self.links.indirect.next_turn = now + RATIONED_DIAL_PERIOD * members;
        }
        turn
    }

    /// Whether a node on the route to `end` is suspected, and that is a reason to dial.
    fn counts_as_suspected(&self, hop: NodeId, end: NodeId) -> bool {
        self.membership.is_suspect(hop) && self.dials_in_doubt(end)
    }

    /// Whether nothing is known against the link from `from` to `to`.
    fn is_sound(&self, from: NodeId, to: NodeId) -> bool {
        self.can_relay(from, to) && !self.links.avoided.has(from, to)
    }

    /// Whether `to` is a member, and the records say that `from` can relay to it.
    fn can_relay(&self, from: NodeId, to: NodeId) -> bool {
        let Some(next) = self.membership.member(to) else {
            return false;
        };
        let relay = self.membership.member(from).map(|member| &member.record);
        let relays = |relay: &Record| relay.may().is_all() && !relay.unreachable.contains(&to);
        !next.record.unreachable.contains(&from) && relay.is_none_or(relays)
    }

    /// Whether a node without a link is worth a search for a route, and repeated dials.
    ///
    /// A search takes as long as there are members. In a large mesh, attached processes do not make one just for SWIM's packets, and none is made for such packets to them.
    pub(super) fn is_worth_a_search(&self, node: NodeId) -> bool {
        !self.links.is_large()
            || self.links.get(node).is_some_and(Peer::has_frames_under_way)
            || !self.links.is_indirect(node) && self.membership.record().attached.is_none()
    }

    /// Whether a silent route to an attached process gets more time: in a large mesh, a multicast keeps the machines busy, and dials would add to that.
    pub(super) fn excuses_silence(&self, now: Time, node: NodeId) -> bool {
        let peer = self.links.get(node).filter(|peer| peer.is_indirect());
        let Some((peer, route)) = peer.and_then(|peer| Some((peer, peer.route()?))) else {
            return false;
        };
        self.links.is_large()
            && now < peer.alive_at().max(route.opened_at) + BUSY_ROUTE_TIMEOUT
            && self.known_route(now, node).as_ref() == Some(&route.hops)
    }

    /// Whether a member is this node's daemon, or one of its processes.
    pub(super) fn is_attachment(&self, node: NodeId) -> bool {
        let member = self.membership.member(node);
        member.is_some_and(|member| member.record.daemon() == Some(self.me.id))
            || self.membership.record().daemon() == Some(node)
    }

    /// Whether the program has a channel that wants a link to this member.
    pub(super) fn wants_link(&self, node: NodeId) -> bool {
        let dialable = |peer: &Peer| peer.pairing == Pairing::Indirect;
        let member = self.membership.member(node);
        let member = member.filter(|_| self.links.get(node).is_some_and(dialable));
        let holds = |record: &Record, role: &RoleName| {
            if role.is_pattern() {
                role.place().holds(record) && record.roles.keys().any(|r| role.matches(r))
            } else {
                record.registration(role).is_some()
            }
        };
        let mut roles = self.links.indirect.direct_roles.keys();
        member.is_some_and(|member| roles.any(|role| holds(&member.record, role)))
    }

    /// Opens the known route to each indirect peer that is needed, or dials the peer.
    pub(crate) fn reopen_indirect(&mut self, now: Time) {
        for node in std::mem::take(&mut self.links.indirect.needed) {
            if !self.links.get(node).is_some_and(Peer::is_idle_closed) {
                continue;
            }
            match self.known_route(now, node) {
                Some(hops) if !self.wants_link(node) => self.start_route(now, node, Some(hops)),
                Some(_) => self.links.dial_soon(node),
                None => {
                    match self.awaited_daemon(now, node) {
                        Some(daemon) => {
                            let deferred = &mut self.links.indirect.deferred;
                            deferred.entry(daemon).or_default().push(node);
                        }
                        None => self.links.dial_soon(node),
                    }
                    self.reopen_link_to_daemon(node);
                }
            }
        }
    }

    /// A member's daemon, if the known route starts with a link to it that is about to come up.
    fn awaited_daemon(&self, now: Time, node: NodeId) -> Option<NodeId> {
        let daemon = self.membership.member(node)?.record.daemon()?;
        // Records arrive in any order when a node joins, or a partition ends.
        if self.membership.member(daemon).is_none() {
            let (_, since) = self.links.get(node)?.member_since?;
            return (now < since + DAEMON_LINK_AWAITED_FOR).then_some(daemon);
        }
        let peer = self.links.get(daemon).filter(|peer| !peer.is_indirect())?;
        let met_at = peer
            .linked_at
            .max(peer.member_since.map(|(_, since)| since))?;
        let is_dialled = peer.unlinked_since.is_none()
            && self.links.direct(daemon).is_none()
            && now < met_at + DAEMON_LINK_AWAITED_FOR;
        let is_coming = peer.is_idle_closed() || is_dialled;
        let is_sound = self.is_sound(self.me.id, daemon)
            && self.is_sound(daemon, node)
            && !self.counts_as_suspected(daemon, node)
            && !self.counts_as_suspected(node, node);
        (is_coming && is_sound).then_some(daemon)
    }

    /// Reopens this node's link to a member's daemon, which `Limits::links_max` may have closed.
    fn reopen_link_to_daemon(&mut self, node: NodeId) {
        let daemon = self
            .membership
            .member(node)
            .and_then(|member| member.record.daemon());
        if let Some(daemon) = daemon.filter(|daemon| !self.links.is_indirect(*daemon)) {
            self.links.reopen(daemon, false);
        }
    }

    /// Sends one of SWIM's packets to an indirect peer over the known route; returns whether that settles it.
    pub(super) fn send_over_daemons(&mut self, now: Time, node: NodeId, bytes: &Bytes) -> bool {
        let open_route = || {
            let route = self.links.get(node)?.route()?;
            (!self.dials_in_doubt(node)).then(|| route.hops.clone())
        };
        let hops = if self.membership.is_watched() {
            // The daemon answers for this process, so none of its packets is worth a handshake.
            let Some(hops) = self.route_over_daemons(node) else {
                return true;
            };
            Some(hops)
        } else {
            self.known_route(now, node).or_else(open_route)
        };
        let Some(hops) = hops else {
            if self.awaited_daemon(now, node).is_none() {
                self.links.reopen_by_dialling(node);
            }
            self.reopen_link_to_daemon(node);
            return false;
        };
        if !self.is_daemon_unheard() {
            self.links.indirect.unanswered_since = now;
        }
        let next = hops[1];
        let inner = Bytes::new();
        let body = bytes.clone();
        let envelope = Envelope::new(hops, self.me.epoch, Relayed::Datagram, inner, body);
        // SWIM copes with a lost packet.
        let _ = self.links.forward(next, &envelope, self.out);
        true
    }

    /// Dials the indirect peers whose routes should give way to links, and asks the idle ones to close.
    pub(crate) fn tend_indirect(&mut self, now: Time, is_needed: impl Fn(NodeId) -> bool) {
        self.reopen_interrupted(now);
        if !self.links.indirect.any {
            return;
        }
        self.give_up_needless_dials(now);
        let bytes_max = TICK.as_millis() * ROUTE_BYTES_PER_MS_MAX;
        let sharing = self.links.sharing_routes(bytes_max / 4);
        let is_open =
            |peer: &Peer| peer.is_indirect() && peer.link.is_some() && !peer.is_idle_closed();
        let open = self.links.awake().filter(|(_, peer)| is_open(peer));
        let open: BTreeSet<NodeId> = open.map(|(node, _)| node).collect();
        let any = self.links.iter().any(|(_, peer)| peer.is_indirect());
        self.links.indirect.any = any;
        self.links.indirect.any_link = !open.is_empty();
        for node in open {
            if self.links.is_linked(node) {
                // Packets that waited for a dial would keep the link or route from being idle.
                self.send_queued_datagrams(now, node);
            }
            let is_sound = self.known_route(now, node).is_some();
            let is_in_doubt =
                !is_sound && (self.dials_in_doubt(node) || self.bypasses_lost_daemon(node));
            let route = self.links.get_mut(node).and_then(Peer::route_mut);
            if let Some(route) = route {
                let bytes = route.load.sample();
                let is_shared = sharing.get(&route.last_relay()) >= Some(&SHARING_ROUTES_MIN);
                let is_heavy = bytes as u128 > bytes_max && !is_shared;
                if is_heavy {
                    self.links.choose_link(node);
                }
                if is_in_doubt || is_heavy || self.wants_link(node) {
                    self.links.dial_soon(node);
                }
            }
            if planted!(IndirectLinkKept) {
                continue;
            }
            if self.links.is_long_idle(now, node, self.limits.link_idle)
                && is_sound
                && !is_needed(node)
            {
                self.ask_to_close(now, node);
            } else {
                self.ask_to_return_if_due(now, node);
            }
        }
    }

    /// Stops dialling the indirect peers that were dialled in doubt, once the known route is sound again and no frame waits.
    fn give_up_needless_dials(&mut self, now: Time) {
        let is_unlinked =
            |peer: &Peer| peer.is_indirect() && peer.link.is_none() && peer.trial.is_none();
        let lost = self
            .links
            .awake()
            .filter(|(_, peer)| is_unlinked(peer) && !peer.has_frames_under_way());
        let members = lost.filter_map(|(node, _)| self.membership.member(node));
        for identity in members
            .map(|member| member.record.identity)
            .collect::<Vec<_>>()
        {
            if !self.is_worth_a_search(identity.id) || self.known_route(now, identity.id).is_some()
            {
                self.keep_in_touch(now, identity, now);
            }
        }
    }

    /// Opens the known route to each interrupted peer once it is sound, so that both ends repeat their acknowledgements.
    fn reopen_interrupted(&mut self, now: Time) {
        for node in std::mem::take(&mut self.links.indirect.interrupted) {
            let may_have_lost = |peer: &Peer| {
                peer.is_indirect()
                    && peer.is_dormant()
                    && peer.activity.has_acks
                    && peer.session.is_some()
            };
            if !self.links.get(node).is_some_and(may_have_lost) {
                continue;
            }
            if self.known_route(now, node).is_some() {
                self.links.reopen(node, false);
            } else {
                self.links.indirect.interrupted.insert(node);
            }
        }
    }

    /// Handles `Idle` over a route. It is a request, or the answer to this node's own.
    ///
    /// A route has no close that the other end would notice, so the node that closes sends `Idle` back first.
    pub(super) fn on_route_close_request(&mut self, now: Time, node: NodeId, is_agreed: bool) {
        let peer = self.links.get(node).filter(|peer| peer.trial.is_none());
        let peer = peer.filter(|peer| peer.is_on_daemon_route());
        let closes = peer.filter(|peer| is_agreed || peer.awaits_idle_close(now));
        let Some(to) = closes.and_then(|_| self.links.incarnation_of_link(node)) else {
            return;
        };
        let from = self.me.epoch;
        self.send_control(node, &Control::Idle { from, to });
        self.links.mark_route_idle_closed(now, node);
        self.on_idle_closed(now, node);
    }

    /// What the membership is told of a peer whose link is idle-closed.
    pub(super) fn idle_input(&self, node: NodeId) -> MembershipInput {
        if self.links.is_indirect(node) {
            MembershipInput::PeerIndirect(node)
        } else {
            MembershipInput::LinkIdleClosed(node)
        }
    }
}

/// A route that carries more than this, a megabyte a second, gives way to a link.
const ROUTE_BYTES_PER_MS_MAX: u128 = 1_000;
/// Routes to a machine stay, whatever they carry, while so many of them repeat what another one carries: links would multiply the copies.
const SHARING_ROUTES_MIN: usize = 4;
/// How long a route waits for the first link to a daemon. A machine that starts many processes is slow to shake hands.
const DAEMON_LINK_AWAITED_FOR: Duration = Duration::from_secs(3);
/// In a large mesh, a route over daemons that are not declared down may be silent for this long.
const BUSY_ROUTE_TIMEOUT: Duration = Duration::from_secs(12);
/// All processes together make one rationed dial in this time.
const RATIONED_DIAL_PERIOD: Duration = Duration::from_millis(30);
/// How long early frames are kept. The source gives its route up soon after.
const EARLY_FOR: Duration = Duration::from_secs(3);
/// A source sends only a hello and keep-alives until it is answered.
const EARLY_FRAMES_MAX: usize = 6;
const EARLY_BYTES_MAX: usize = 256;
const EARLY_SOURCES_MAX: usize = 256;
