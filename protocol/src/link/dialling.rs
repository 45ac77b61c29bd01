//! Which peers to dial, and when: soon after losing a long-lived link, and with exponential backoff after failures.
//!
//! This module also counts the bytes of a link's stream that the transport has not accepted yet.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use rolecast_membership::{NodeId, Time};

use crate::api::Output;
use crate::canary::planted;
use crate::link::attached::Pairing;
use crate::link::{LinkLayer, Links, Peer};

/// The state of dialling one peer.
#[derive(Debug, Default)]
pub(crate) struct Dial {
    /// The address to dial, if a link to the peer is wanted.
    pub(crate) addr: Option<SocketAddr>,
    /// When to dial.
    pub(crate) at: Option<Time>,
    /// How many dials in a row failed.
    pub(super) failures: u32,
    /// When `dial_once` last dialled the peer.
    pub(super) once_at: Option<Time>,
}

impl Links {
    /// Keeps a link to this peer at `addr` from here on, and dials no later than `at` if there is none.
    pub(crate) fn want(&mut self, node: NodeId, addr: SocketAddr, at: Time) {
        let peer = self.get_or_create(node);
        if peer.dial.addr != Some(addr) {
            peer.dial = Dial {
                addr: Some(addr),
                ..Dial::default()
            };
        }
        if peer.direct().is_none() && !peer.is_dormant() {
            let at = peer.dial.at.map_or(at, |before| before.min(at));
            peer.dial.at = Some(at);
            self.dials.push(Reverse((at, node)));
        }
    }

    /// Dials a member at once, unless it has a link, or a dial is under way or scheduled.
    pub(super) fn dial_soon(&mut self, node: NodeId) {
        let now = self.now;
        let peer = self.by_node.get_mut(&node);
        if let Some(peer) = peer.filter(|peer| peer.direct().is_none() && peer.dial.at.is_none()) {
            peer.dial.at = Some(now);
            self.dials.push(Reverse((now, node)));
        }
    }

    /// Stops dialling this peer, and drops the datagrams that are queued for it.
    pub(crate) fn stop_dialling(&mut self, node: NodeId) {
        if let Some(peer) = self.by_node.get_mut(&node) {
            peer.dial.addr = None;
            peer.dial.at = None;
            peer.waiting.clear();
        }
    }

    /// Dials a peer to which no permanent link is wanted, at most once in `DIAL_ONCE_PERIOD`.
    pub(super) fn dial_once(
        &mut self,
        now: Time,
        node: NodeId,
        addr: SocketAddr,
        out: &mut VecDeque<Output>,
    ) {
        let peer = self.get_or_create(node);
        let lately = |at: Time| now < at + DIAL_ONCE_PERIOD;
        let is_dialable = peer.pairing != Pairing::Undialable;
        if is_dialable && peer.dial.addr.is_none() && !peer.dial.once_at.is_some_and(lately) {
            peer.dial.once_at = Some(now);
            out.push_back(Output::Dial {
                addr,
                peer: Some(node),
            });
        }
    }

    /// Schedules the next dial for the peers at an address where a dial failed. Returns those whose idle-closed links were being reopened.
    pub(crate) fn dial_failed(
        &mut self,
        now: Time,
        addr: SocketAddr,
        rng: &mut ChaCha8Rng,
    ) -> Vec<NodeId> {
        let mut awaited = Vec::new();
        for &node in &self.awake_peers {
            let peer = self
                .by_node
                .get_mut(&node)
                .expect("every awake peer is in `by_node`");
            if peer.dial.addr == Some(addr) && peer.direct().is_none() && !peer.is_dormant() {
                awaited.extend(peer.is_idle_closed().then_some(node));
                peer.unlinked_since.get_or_insert(now);
                let at = now + peer.dial.backoff().mul_f64(rng.random_range(0.5..1.0));
                peer.dial.at = Some(at);
                self.dials.push(Reverse((at, node)));
            }
        }
        awaited
    }

    /// When a dial may be due.
    pub(crate) fn next_dial(&self) -> Option<Time> {
        if self.needs_indirect_peers() {
            return Some(self.now);
        }
        self.dials.peek().map(|&Reverse((at, _))| at)
    }

    /// Schedules a dial after a link was lost, sooner if the link had stayed up for a while.
    pub(super) fn redial(&mut self, node: NodeId, now: Time, rng: &mut ChaCha8Rng) {
        if planted!(RedialForgotten) {
            return;
        }
        if let Some(peer) = self.by_node.get_mut(&node)
            && peer.dial.addr.is_some()
        {
            if peer
                .linked_at
                .is_some_and(|at| at + BACKOFF_RESET_AFTER <= now)
            {
                peer.dial.failures = 0;
            }
            let at = now + peer.dial.backoff().mul_f64(rng.random_range(0.1..1.0));
            peer.dial.at = Some(at);
            self.dials.push(Reverse((at, node)));
        }
    }
}

impl LinkLayer<'_> {
    /// Starts the dials that are due.
    #[inline]
    pub(crate) fn dial_due(&mut self, now: Time) {
        // This runs on every event, and rarely finds a dial.
        if self
            .links
            .dials
            .peek()
            .is_some_and(|&Reverse((at, _))| at <= now)
        {
            self.start_dials(now);
        }
    }

    #[cold]
    fn start_dials(&mut self, now: Time) {
        while let Some(&Reverse((at, node))) = self.links.dials.peek()
            && at <= now
        {
            self.links.dials.pop();
            let is_due = |peer: &&Peer| {
                peer.pairing != Pairing::Undialable
                    && peer.direct().is_none()
                    && peer.dial.at.is_some_and(|at| at <= now)
            };
            let peer = self.links.get(node).filter(is_due);
            let Some(addr) = peer.and_then(|peer| peer.dial.addr) else {
                continue;
            };
            let turn = self.take_turn_to_dial(now, node);
            let next = if turn <= now {
                let peer = Some(node);
                self.out.push_back(Output::Dial { addr, peer });
                now + DIAL_TIMEOUT
            } else {
                turn
            };
            self.links.get_or_create(node).dial.at = Some(next);
            self.links.dials.push(Reverse((next, node)));
        }
    }
}

impl Dial {
    /// Counts a failure and returns how long to wait before the next dial.
    fn backoff(&mut self) -> Duration {
        let wait = DIAL_BACKOFF_MIN * 2u32.saturating_pow(self.failures.min(10));
        self.failures += 1;
        wait.min(DIAL_BACKOFF_MAX)
    }
}

/// The bytes of a link's stream that the transport has not accepted yet.
/// This node's own bytes and relayed bytes are counted apart, because each kind has its own limit.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    own: usize,
    relayed: usize,
    /// Runs of bytes in sending order: whether they are relayed, and how many they are.
    runs: VecDeque<(bool, usize)>,
}

impl Waiting {
    /// This node's own bytes, for the link's peer or for routes that start with the link.
    pub(crate) fn own(&self) -> usize {
        self.own
    }

    /// Whether the transport has accepted everything.
    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Bytes that this node relays for other nodes.
    pub(super) fn relayed(&self) -> usize {
        self.relayed
    }

    /// Counts own bytes that were handed to the transport.
    pub(super) fn add_own(&mut self, bytes: usize) {
        self.add(false, bytes);
    }

    /// Counts relayed bytes that were handed to the transport.
    pub(super) fn add_relayed(&mut self, bytes: usize) {
        self.add(true, bytes);
    }

    fn add(&mut self, relayed: bool, bytes: usize) {
        if bytes == 0 {
            // The transport would never report an empty run as accepted, and the link would never be idle.
            return;
        }
        *self.count_mut(relayed) += bytes;
        match self.runs.back_mut() {
            Some((kind, run)) if *kind == relayed => *run += bytes,
            _ => self.runs.push_back((relayed, bytes)),
        }
    }

    /// Removes the oldest `bytes` bytes, which the transport has accepted.
    pub(crate) fn take(&mut self, mut bytes: usize) {
        while bytes > 0
            && let Some((relayed, run)) = self.runs.front_mut()
        {
            let relayed = *relayed;
            let taken = bytes.min(*run);
            *run -= taken;
            if *run == 0 {
                self.runs.pop_front();
            }
            bytes -= taken;
            *self.count_mut(relayed) -= taken;
        }
    }

    fn count_mut(&mut self, relayed: bool) -> &mut usize {
        if relayed {
            &mut self.relayed
        } else {
            &mut self.own
        }
    }
}

/// The wait after the first failed dial; it doubles with every further one.
const DIAL_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The longest wait between dials.
const DIAL_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The minimum time between one-off dials of a peer.
const DIAL_ONCE_PERIOD: Duration = Duration::from_secs(1);
/// Losing a link that stayed up this long resets the backoff.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(5);
/// How long a dial may take before it counts as failed.
/// The transport gives up earlier unless the peer answers very slowly, and it never dials a peer twice at once.
const DIAL_TIMEOUT: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_handed_over_first_is_taken_first() {
        let mut waiting = Waiting::default();
        waiting.add_own(100);
        waiting.add_relayed(50);
        waiting.add_relayed(10);
        waiting.add_own(7);
        assert_eq!((waiting.own(), waiting.relayed()), (107, 60));
        waiting.take(99);
        assert_eq!((waiting.own(), waiting.relayed()), (8, 60));
        waiting.take(31);
        assert_eq!((waiting.own(), waiting.relayed()), (7, 30));
        waiting.take(1_000);
        assert_eq!((waiting.own(), waiting.relayed()), (0, 0));
        assert!(waiting.runs.is_empty());
    }
}
