//! A link between indirect members that was dialled because their route failed only stands in for that route.
//!
//! While it stays, a multicast crosses the network once for each such link instead of once for each machine.
//! So either end asks the other to close it when the known route has been sound for a while, whatever the link carries.
//! The request is that for an [idle link](crate::link::idle).
//! The session resumes over the route, as after the loss of a link.

use std::time::Duration;

use rolecast_membership::{Epoch, Liveness, NodeId, Time};

use crate::link::{LinkLayer, Links};

/// When the link to an indirect peer is given up for the route.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StandIn {
    /// Whether this node dialled the link because the route carried too much.
    pub(super) is_chosen: bool,
    /// Since when the route has been sound, or when this node last asked.
    since: Option<Time>,
    /// How often this node has asked lately. A route may look sound and fail again, and the peer may refuse.
    requests: u32,
    asked_at: Time,
}

impl StandIn {
    /// Whether to ask now that the route is sound; counts the request.
    fn take_request(&mut self, now: Time) -> bool {
        if self.asked_at + REQUESTS_RESET_AFTER <= now {
            self.requests = 0;
        }
        let wait = SOUND_FOR * 2u32.pow(self.requests.min(DOUBLINGS_MAX));
        let is_due = *self.since.get_or_insert(now) + wait <= now;
        if is_due {
            self.since = None;
            self.requests += 1;
            self.asked_at = now;
        }
        is_due
    }
}

impl Links {
    /// Keeps the next link to an indirect peer until it is idle.
    pub(super) fn choose_link(&mut self, node: NodeId) {
        if let Some(peer) = self.get_mut(node) {
            peer.stand_in.is_chosen = true;
        }
    }
}

impl LinkLayer<'_> {
    /// Asks an indirect peer to close their link, if the known route could have replaced it for long enough.
    pub(super) fn ask_to_return_if_due(&mut self, now: Time, node: NodeId) {
        let incarnation = self.incarnation_if_replaceable(now, node);
        let Some(peer) = self.links.get_mut(node) else {
            return;
        };
        match incarnation {
            None => peer.stand_in.since = None,
            Some(to) if peer.stand_in.take_request(now) => {
                self.send_close_request(now, node, to);
            }
            Some(_) => {}
        }
    }

    /// The incarnation of an indirect peer, if this node would be content with the known route in place of their link.
    pub(super) fn incarnation_if_replaceable(&self, now: Time, node: NodeId) -> Option<Epoch> {
        let peer = self.links.get(node).filter(|peer| peer.is_indirect())?;
        peer.direct_since()?;
        let incarnation = self.links.incarnation_of_link(node)?;
        let member = self.membership.member(node)?;
        let is_replaceable = !peer.stand_in.is_chosen
            && !self.lifecycle.draining
            && (member.liveness, member.record.identity.epoch) == (Liveness::Alive, incarnation)
            && self.known_route(now, node).is_some()
            && !self.wants_link(node)
            && !self.links.is_first_link_of_route(node);
        is_replaceable.then_some(incarnation)
    }
}

/// How long the route has to be sound before the first request. The time doubles with each request.
const SOUND_FOR: Duration = Duration::from_secs(5);
const DOUBLINGS_MAX: u32 = 6;
/// Longer than the longest wait.
const REQUESTS_RESET_AFTER: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_back_off_and_start_over_after_a_quiet_time() {
        let mut stand_in = StandIn::default();
        let mut requests = |seconds: std::ops::Range<u64>| {
            let is_due = |s: &u64| stand_in.take_request(Time::from_millis(s * 1_000));
            Vec::from_iter(seconds.filter(is_due))
        };
        assert_eq!(requests(0..963), [5, 16, 37, 78, 159, 320, 641, 962]);
        assert_eq!(requests(2_000..2_020), [2_005, 2_016]);
    }
}
