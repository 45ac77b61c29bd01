//! Links that nobody uses rest, and come back when they are needed.
//!
//! A link at rest stands in the place of a link, like a way over others does, so that to everything above it the peer is linked as before.
//! It ends in one of two ways: a link comes up, or it was wanted and did not come up, and then it is a dead one.
//!
//! Links that nobody uses rest while there are too many of them.
//!
//! The end that has too many asks, and the other one closes: so both know that the link is not broken.
//! [`crate::peers`] has the states that a link goes through.

use std::cmp::Reverse;
use std::time::Duration;

use rolecast_membership::{Epoch, Input as MembershipInput, Liveness, NodeId, Time};

use crate::api::{CloseReason, LinkId, Output};
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::connection::{Link, Path};
use crate::link::dialling::Dial;
use crate::link::route::Carrier;
use crate::link::session::Session;
use crate::link::{Links, Peer};
use crate::wire::Control;

/// How often the time for which a link has to be idle may double, if messages keep waking it.
const DOUBLED_MAX: u32 = 4;
/// Messages that wake a link so soon after it came to rest show that this was too soon.
const SOON: Duration = Duration::from_secs(30);
/// How long an answer to that question may take; only then is it asked again.
const ANSWER: Duration = Duration::from_secs(5);
/// A link that is woken and does not come up within this is dead.
const WAKING: Duration = Duration::from_secs(1);

/// A link that is closed until it is needed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rest {
    since: Time,
    /// Since when it is needed.
    waking: Option<Time>,
}

/// How a link is used, as far as that decides when it rests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Use {
    /// When something that is no message went over it last, or was found to have done so.
    at: Time,
    /// How much had gone over its session then.
    frames: u64,
    /// How often the time for which it has to be idle has doubled.
    doubled: u32,
    /// Whether the link that came up last had rested.
    pub(crate) woken: bool,
    /// When the other end was asked whether it may rest.
    pub(crate) asked_at: Option<Time>,
}

impl Use {
    /// Takes note of what went over the session since this was asked last.
    fn look(&mut self, now: Time, session: Option<&Session>) {
        let frames = session.map_or(0, Session::frames);
        if frames != self.frames {
            self.frames = frames;
            self.at = now;
        }
    }
}

impl Peer {
    fn rest(&self) -> Option<Rest> {
        match &self.link {
            Some(Link {
                path: Path::IdleClosed(rest),
                ..
            }) => Some(*rest),
            _ => None,
        }
    }

    /// Whether its link rests, or is being woken.
    pub(crate) fn is_idle_closed(&self) -> bool {
        self.rest().is_some()
    }

    /// Whether its link rests, or came back from that and has not carried its hello.
    pub(crate) fn is_coming_back(&self) -> bool {
        let greeted = |link: &Link| link.hello.is_some();
        self.is_idle_closed()
            || self.usage.woken && self.link.as_ref().is_some_and(|link| !greeted(link))
    }

    /// Whether its link rests and nobody needs it.
    pub(crate) fn is_asleep(&self) -> bool {
        self.rest().is_some_and(|rest| rest.waking.is_none())
    }

    /// Whether the end of its link is no surprise: it may rest, for all that this end had to say.
    pub(crate) fn awaits_idle_close(&self, now: Time) -> bool {
        let lately = |at: Time| now < at + ANSWER;
        // Whoever is no member any more is not dialled, so that nothing would wake it.
        self.dial.addr.is_some() && self.usage.asked_at.is_some_and(lately)
    }

    /// The life in which it is linked over a link of its own, if nothing waits there.
    fn idle_incarnation(&self) -> Option<Epoch> {
        let link = self.link.as_ref().filter(|_| self.waiting.is_empty())?;
        let direct = matches!(link.path, Path::Direct(_));
        let incarnation = link.hello.filter(|_| direct && link.is_empty())?;
        let session = self.session.as_ref();
        let settled = session.is_none_or(|session| {
            session.peer_epoch == incarnation && session.is_settled() && session.owes_nothing()
        });
        settled.then_some(incarnation)
    }
}

impl Link {
    fn at_rest(since: Time, hello: Option<Epoch>) -> Self {
        let waking = None;
        let path = Path::IdleClosed(Rest { since, waking });
        Link {
            hello,
            ..Link::new(path)
        }
    }
}

impl Links {
    /// How many links there are beyond so many.
    pub(crate) fn surplus(&self, links_max: usize) -> usize {
        self.by_link.len().saturating_sub(links_max)
    }

    /// Something that is no message goes over the link to a peer.
    pub(crate) fn on_used(&mut self, node: NodeId) {
        let now = self.now;
        if let Some(peer) = self.get_mut(node) {
            peer.usage.at = now;
        }
    }

    /// How frames get to a peer, for something that is no message and goes there now.
    pub(crate) fn use_path(&mut self, node: NodeId) -> Option<&Path> {
        let now = self.now;
        let peer = self.get_mut(node)?;
        let path = &peer.link.as_ref()?.path;
        if matches!(path, Path::Direct(_)) {
            peer.usage.at = now;
        }
        Some(path)
    }

    /// The peers whose links have been idle for long enough, those first that have been so for longest.
    pub(crate) fn idle(&mut self, now: Time, long_enough: Duration) -> Vec<NodeId> {
        let mut idle = Vec::new();
        for node in self.by_link.values() {
            let Some(peer) = self.by_node.get_mut(node) else {
                continue;
            };
            if peer.direct().is_none() {
                continue;
            }
            peer.usage.look(now, peer.session.as_ref());
            let long_enough = long_enough * 2u32.pow(peer.usage.doubled);
            if peer.usage.at + long_enough <= now && !peer.awaits_idle_close(now) {
                idle.push((peer.usage.at, *node));
            }
        }
        idle.sort_unstable();
        idle.into_iter().map(|(_, node)| node).collect()
    }

    /// The life of a peer to which nothing is under way over its link, and which nobody waits for.
    pub(crate) fn idle_incarnation(&self, node: NodeId) -> Option<Epoch> {
        self.get(node)?.idle_incarnation()
    }

    /// Whether nothing has gone over the link to a peer for so long.
    pub(crate) fn is_quiet(&mut self, now: Time, node: NodeId, long_enough: Duration) -> bool {
        self.get_mut(node).is_some_and(|peer| {
            peer.usage.look(now, peer.session.as_ref());
            peer.usage.at + long_enough <= now
        })
    }

    /// The peer is asked whether its link may rest.
    pub(crate) fn on_asked_to_close(&mut self, now: Time, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.usage.asked_at = Some(now);
        }
    }

    /// The link to a peer is about to end for another reason than that nobody uses it.
    pub(crate) fn on_misused(&mut self, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.usage.asked_at = None;
        }
    }

    /// The link to a peer is closed until it is needed; gives it.
    pub(crate) fn rest(&mut self, now: Time, node: NodeId) -> Option<LinkId> {
        let peer = self.by_node.get_mut(&node)?;
        let link = peer.link.as_mut()?;
        let Path::Direct(id) = link.path else {
            return None;
        };
        *link = Link::at_rest(now, link.hello);
        peer.usage.asked_at = None;
        peer.dial = Dial {
            addr: peer.dial.addr,
            ..Dial::default()
        };
        self.by_link.remove(&id);
        if planted!(IdleLinkTakenForDeath) {
            peer.unlinked_since = Some(now);
        } else {
            self.asleep.insert(node);
        }
        Some(id)
    }

    /// The link to a peer is needed, for messages or for something else: it is dialled if it rests.
    pub(crate) fn wake(&mut self, node: NodeId, for_messages: bool) {
        let now = self.now;
        let Some(peer) = self.by_node.get_mut(&node) else {
            return;
        };
        let Some(Link {
            path: Path::IdleClosed(rest @ Rest { waking: None, .. }),
            ..
        }) = &mut peer.link
        else {
            return;
        };
        if planted!(IdleLinkNotWoken) {
            return;
        }
        rest.waking = Some(now);
        if for_messages {
            let soon = now.since(rest.since) < SOON;
            let doubled = if soon { peer.usage.doubled + 1 } else { 0 };
            peer.usage.doubled = doubled.min(DOUBLED_MAX);
        }
        peer.dial.at = Some(now);
        self.dials.push(Reverse((now, node)));
        self.asleep.remove(&node);
        self.waking.insert(node);
    }

    /// A link at rest is none any more; gives since when it was needed, if it was, and nothing if there was none.
    pub(crate) fn end_idle(&mut self, node: NodeId) -> Option<Option<Time>> {
        let peer = self.by_node.get_mut(&node)?;
        let waking = peer.rest()?.waking;
        if let Some(since) = waking {
            peer.unlinked_since.get_or_insert(since);
        }
        peer.link = None;
        self.asleep.remove(&node);
        self.waking.remove(&node);
        Some(waking)
    }

    /// The peers whose links rest, or are being woken.
    pub(crate) fn idle_closed(&self) -> Vec<NodeId> {
        self.asleep.union(&self.waking).copied().collect()
    }

    /// The peers whose links were woken and did not come up in time.
    pub(crate) fn overslept(&self, now: Time) -> Vec<NodeId> {
        let waking = self.waking.iter().copied();
        let late = |&node: &NodeId| {
            let rest = self.get(node).and_then(Peer::rest);
            let since = rest.and_then(|rest| rest.waking);
            since.is_some_and(|since| since + WAKING <= now)
        };
        waking.filter(late).collect()
    }
}

impl Engine {
    /// Asks whether links may rest, as long as there are too many.
    pub(crate) fn close_idle_links(&mut self, now: Time) {
        let surplus = self.links.surplus(self.limits.links_max);
        if surplus == 0 {
            return;
        }
        let idle = self.links.idle(now, self.limits.link_idle);
        let asked = idle.into_iter().filter_map(|node| {
            let incarnation = self.incarnation_without_use(node)?;
            Some((node, incarnation))
        });
        for (node, to) in asked.take(surplus).collect::<Vec<_>>() {
            let from = self.me.epoch;
            if let Some(link) = self.links.direct(node) {
                self.send_control_over(link, &Control::Idle { from, to });
                self.links.on_asked_to_close(now, node);
            }
        }
    }

    /// A peer has no use for its link at this moment: it is closed if this node has none either.
    pub(crate) fn on_asked_to_close(
        &mut self,
        now: Time,
        (node, carrier): (NodeId, Carrier),
        (from, to): (Epoch, Epoch),
    ) {
        let Carrier::Link(link) = carrier else {
            return;
        };
        let agreed = self.links.direct(node) == Some(link)
            && to == self.me.epoch
            && self.incarnation_without_use(node) == Some(from)
            && self.links.is_quiet(now, node, self.limits.link_idle / 2);
        if agreed && self.links.rest(now, node).is_some() {
            let reason = CloseReason::Idle;
            self.out.push_back(Output::Close { link, reason });
            self.on_idle_closed(now, node);
        }
    }

    /// The link to a peer rests from here on.
    pub(crate) fn on_idle_closed(&mut self, now: Time, node: NodeId) {
        self.group
            .membership
            .handle(now, MembershipInput::LinkIdleClosed(node));
        self.lose_routes_over(now, node);
        // It may have been needed since this node asked.
        self.links.pump(self.me.epoch, node, &mut self.out);
    }

    /// A link that rests is none any more: it was needed and did not come up, or its peer is not what it was.
    pub(crate) fn end_idle(&mut self, now: Time, node: NodeId) {
        let Some(waking) = self.links.end_idle(node) else {
            return;
        };
        self.on_link_lost(now, node);
        // Whoever is needed is being dialled.
        let member = self
            .group
            .membership
            .member(node)
            .filter(|_| waking.is_none());
        if let Some(addr) = member.map(|member| member.record.identity.addr) {
            self.links.want(node, addr, now);
        }
    }

    /// No link rests any more: this node goes on in another life.
    pub(crate) fn end_all_idle(&mut self, now: Time) {
        for node in self.links.idle_closed() {
            self.end_idle(now, node);
        }
    }

    /// The life of a peer in which this node has no use for the link to it: nothing is under way, nothing is undelivered, and nothing goes on from there.
    fn incarnation_without_use(&self, node: NodeId) -> Option<Epoch> {
        let incarnation = self.links.idle_incarnation(node)?;
        let member = self.group.membership.member(node)?;
        let well =
            member.liveness == Liveness::Alive && member.record.identity.epoch == incarnation;
        let told = self.record().unreachable.contains(&node);
        let passes_on = self.links.routes().any(|(_, route)| route.relay() == node);
        (well && !self.receiver.acks.owes(node) && !told && !passes_on && !self.lifecycle.draining)
            .then_some(incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::LostLink;

    #[test]
    fn a_link_that_ends_within_the_question_rests_unless_something_wrong_came_over_it() {
        let node = NodeId::from_bytes([7; 32]);
        let lost_after = |misused: bool| {
            let mut peers = Links::new(1 << 20);
            let addr = ([10, 0, 0, 7], 7400).into();
            peers.want(node, addr, Time::ZERO);
            peers.link_up(Time::ZERO, (LinkId(1), addr), node);
            peers.on_asked_to_close(Time::ZERO, node);
            if misused {
                peers.on_misused(node);
            }
            peers.link_down(LinkId(1)).map(|(_, lost)| lost)
        };
        assert!(matches!(lost_after(false), Some(LostLink::Idle)));
        assert!(matches!(lost_after(true), Some(LostLink::ReliedOn)));
    }
}
