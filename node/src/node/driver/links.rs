//! The boundary between the engine and the transport.
//!
//! Failed dials are recorded here too, to explain why a node has not joined its mesh.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, May, NodeId, SEEDS_MAX, Time};
use rolecast_protocol::{CloseReason, Input, LinkId, StreamKind};
use rolecast_transport::{
    CloseCode, DialError, Link, LinkEnd, StreamKind as TransportStream, TransportEvent,
};

use super::Driver;
use crate::error::{JoinError, lasts};
use crate::node::joining::DialStatus;
use crate::node::members::MeshEvent;
use crate::node::simulation::Sight;

/// When the links are checked for an implausible round trip.
#[derive(Default)]
pub(super) struct RoundTripCheck {
    last_turn_at: Time,
    checked_at: Time,
    /// Until then, the links may still learn of a pause of this process.
    strict_until: Time,
}

impl Driver {
    pub(super) fn on_transport(&mut self, event: TransportEvent) {
        let input = match event {
            TransportEvent::Frame {
                id,
                stream_kind,
                bytes,
            } => Input::Frame {
                link: LinkId(id),
                stream_kind: stream_kind_of(stream_kind),
                bytes,
            },
            TransportEvent::Datagram { id, bytes } => Input::Datagram {
                link: LinkId(id),
                bytes,
            },
            TransportEvent::Written {
                id,
                stream_kind,
                bytes,
            } => Input::Written {
                link: LinkId(id),
                stream_kind: stream_kind_of(stream_kind),
                bytes,
            },
            TransportEvent::LinkUp {
                link,
                peer,
                addr,
                dialled,
            } => {
                if self.engine.has_room_for(peer) {
                    self.on_link_up(link, peer, addr, dialled)
                } else {
                    self.refuse_beyond_limit(&link);
                    if !dialled {
                        return;
                    }
                    Input::DialFailed { addr }
                }
            }
            // It was refused, so the engine does not know it.
            TransportEvent::LinkDown { id, .. } if !self.links.contains_key(&LinkId(id)) => return,
            TransportEvent::LinkDown { id, peer, why } => self.on_link_down(id, peer, &why),
            TransportEvent::DialFailed { addr, why } => self.on_dial_failed(addr, why),
            TransportEvent::KnockAnswered { addr, peer } => {
                return self.engine.note_node_at(addr, peer);
            }
            // Two processes share this node's key. As when they meet through gossip, the one that started later continues.
            TransportEvent::Twin { instance } => {
                if instance > self.shared.epoch().0 {
                    self.on_superseded(Epoch(instance));
                }
                return;
            }
            // The transport has logged the peer and the reason.
            TransportEvent::Refused { .. } => {
                self.counters.refused.increment(1);
                return;
            }
            _ => return,
        };
        self.witnessed.saw(&self.engine, || Sight::Hears(&input));
        self.engine.handle(self.now, input);
    }

    fn on_link_up(&mut self, link: Link, peer: NodeId, addr: SocketAddr, dialled: bool) -> Input {
        tracing::debug!(%peer, %addr, dialled, "a link is up");
        let id = LinkId(link.id());
        self.engine.certify(peer, link.may());
        self.shared.restrictions.set(peer, &link.may());
        self.review(&link);
        self.note_link_for_entry(addr, dialled);
        self.links.insert(id, link);
        self.counters.links.set(self.links.len() as f64);
        self.notify_watchers(&MeshEvent::LinkUp(peer));
        Input::LinkUp {
            link: id,
            peer,
            addr,
        }
    }

    /// Tells a node that it cannot become a member. Otherwise it would see the whole mesh, and no member would see it.
    fn refuse_beyond_limit(&mut self, link: &Link) {
        self.transport.close_link(
            link,
            CloseCode::MESH_FULL,
            "the mesh has as many members as it admits",
        );
        self.counters.refused.increment(1);
        if self.now >= self.limit_unlogged_until {
            self.limit_unlogged_until = self.now + LIMIT_LOGGED_EVERY;
            tracing::error!(
                peer = %link.peer(), addr = %link.addr(),
                "a node is refused, because the mesh has 8,192 members, which is the limit"
            );
        }
    }

    fn on_link_down(&mut self, id: u64, peer: NodeId, why: &LinkEnd) -> Input {
        // The transport has logged the peer and the violation.
        if let LinkEnd::Violation(_) = why {
            self.counters.violations.increment(1);
        }
        tracing::debug!(%peer, %why, "a link is gone");
        if let Some(link) = self.links.remove(&LinkId(id))
            && matches!(why, LinkEnd::ClosedByPeer { code, .. } if *code == u64::from(CloseCode::MESH_FULL.0))
        {
            self.report_dial_failure(link.addr(), DialError::MeshFull);
        }
        let is_restricted = !self.engine.may(peer).is_all();
        if is_restricted && self.links.values().all(|link| link.peer() != peer) {
            // From here on the peer's record says what it may do.
            self.engine.certify(peer, May::ALL);
            self.note_restriction(peer);
        }
        self.counters.links.set(self.links.len() as f64);
        self.notify_watchers(&MeshEvent::LinkDown(peer));
        Input::LinkDown { link: LinkId(id) }
    }

    /// Tells the rest of the library what the engine allows a peer.
    pub(super) fn note_restriction(&self, peer: NodeId) {
        match (self.engine.may(peer), self.engine.other(peer)) {
            (may, None) if may.is_all() => self.shared.restrictions.on_departed(peer),
            (may, _) => self.shared.restrictions.set(peer, may),
        }
    }

    fn on_dial_failed(&mut self, addr: SocketAddr, why: DialError) -> Input {
        self.report_dial_failure(addr, why);
        Input::DialFailed { addr }
    }

    fn report_dial_failure(&mut self, addr: SocketAddr, why: DialError) {
        tracing::debug!(%addr, %why, "a dial failed");
        self.counters.dials_failed.increment(1);
        self.shared.join_state.note_seed_failed(addr, &why);
        // A seed list that includes this node is not an error.
        if why != DialError::Myself {
            self.note_dial_failed(addr, &why);
            self.notify_watchers(&MeshEvent::DialFailed { addr, why });
        }
    }

    /// Queues a frame until the transport is flushed.
    pub(super) fn send_frame(
        &mut self,
        link: LinkId,
        stream_kind: StreamKind,
        head: Bytes,
        body: Bytes,
    ) {
        let stream_kind = match stream_kind {
            StreamKind::Control => TransportStream::Control,
            StreamKind::Data => TransportStream::Data,
            StreamKind::Bulk => TransportStream::Bulk,
        };
        // If the link is gone, the session resends the frame over the next link.
        if let Some(link) = self.links.get(&link) {
            self.transport.send_frame(link, stream_kind, head, body);
        }
    }

    pub(super) fn send_datagram(&mut self, link: LinkId, bytes: Bytes) {
        if let Some(link) = self.links.get(&link) {
            self.transport.send_datagram(link, bytes);
        }
    }

    /// Closes every link, and then the socket.
    pub(super) async fn close_transport(&mut self) {
        self.transport.close(LEAVING);
        self.links.clear();
        let mut events = Vec::new();
        while self.transport.recv_many(&mut events, usize::MAX).await {
            events.clear();
        }
    }

    /// Closes the link to a peer without the engine having asked for it.
    #[cfg(feature = "simulation")]
    pub(super) fn sever(&mut self, peer: NodeId) {
        if let Some(link) = self.links.values().find(|link| link.peer() == peer) {
            self.transport
                .close_link(link, CLOSE_SEVERED, "the simulation");
        }
    }

    /// Checks the links now and then, and often after a pause.
    pub(super) fn check_round_trips(&mut self) {
        let check = &mut self.round_trips;
        let last_turn_at = std::mem::replace(&mut check.last_turn_at, self.now);
        if self.now.since(last_turn_at) >= PAUSE_MIN {
            check.strict_until = self.now + RTT_CHECK_INTERVAL;
        }
        let interval = if self.now < check.strict_until {
            STRICT_RTT_CHECK_INTERVAL
        } else {
            RTT_CHECK_INTERVAL
        };
        if self.now.since(check.checked_at) >= interval {
            self.close_stalled();
        }
        self.review_losses();
    }

    /// Closes the links that have measured a pause of both ends as their round trip.
    ///
    /// QUIC derives its pacing and its idle timeout from that estimate, so the link would neither carry anything nor end.
    /// Its peer need not become suspect, since probes also travel over other nodes.
    pub(super) fn close_stalled(&mut self) {
        self.round_trips.checked_at = self.now;
        let is_strict = self.now < self.round_trips.strict_until;
        let rtt_max = if is_strict { STRICT_RTT_MAX } else { RTT_MAX };
        for link in self.links.values() {
            if self.transport.stats(link).rtt > rtt_max {
                self.transport
                    .close_link(link, CLOSE_SEVERED, "its round trip is implausible");
            }
        }
    }

    pub(super) fn close_link(&mut self, link: LinkId, reason: &CloseReason) {
        let (code, text) = match reason {
            CloseReason::Idle => (CLOSE_IDLE, IDLE),
            CloseReason::Violation(what) => (CLOSE_VIOLATION, *what),
            CloseReason::Stalled => (CLOSE_SEVERED, "its session has to resume"),
        };
        if let Some(link) = self.links.get(&link) {
            self.transport.close_link(link, code, text);
        }
    }
}

/// The engine's name for one of the transport's streams.
fn stream_kind_of(stream: TransportStream) -> StreamKind {
    match stream {
        TransportStream::Control => StreamKind::Control,
        TransportStream::Data => StreamKind::Data,
        TransportStream::Bulk => StreamKind::Bulk,
    }
}

/// The failed dials since this node last had peers.
#[derive(Default)]
pub(super) struct Dials {
    failed: BTreeMap<SocketAddr, DialError>,
    /// Since when every dialled address refuses this node.
    refused_since: Option<Time>,
}

impl Dials {
    /// Records a failed dial, and returns the resulting join state.
    fn note(&mut self, now: Time, addr: SocketAddr, why: DialError) -> Option<DialStatus> {
        if self.failed.len() < SEEDS_MAX || self.failed.contains_key(&addr) {
            self.failed.insert(addr, why);
        }
        let refused = self.failed.values().all(lasts);
        let since = self.refused_since.filter(|_| refused);
        self.refused_since = since.or(refused.then_some(now));
        // A failure that an operator has to fix is reported first.
        let (&addr, why) = (self.failed.iter()).min_by_key(|(_, why)| !lasts(why))?;
        let why = why.clone();
        Some(DialStatus {
            why: Some(JoinError::Seed { addr, why }),
            has_failed: since.is_some_and(|since| since + REFUSED_MIN <= now),
        })
    }
}

impl Driver {
    /// Records a failed dial to an address.
    pub(super) fn note_dial_failed(&mut self, addr: SocketAddr, why: &DialError) {
        if self.shared.join_state.has_peers() {
            return;
        }
        if let Some(mut status) = self.dials.note(self.now, addr, why.clone()) {
            // A seed whose name is not resolved yet may still admit this node.
            status.has_failed &= self.shared.join_state.unknown_seeds().is_empty();
            self.shared.join_state.dial_status.send_replace(status);
        }
    }

    /// Forgets failed dials, because the seeds have changed or the node has peers.
    pub(super) fn forget_dials(&mut self) {
        self.dials = Dials::default();
        let known = |status: &mut DialStatus| std::mem::take(status) != DialStatus::default();
        self.shared.join_state.dial_status.send_if_modified(known);
    }
}

/// The close reason of a node that leaves.
const LEAVING: &str = "the node leaves";
/// The close reason of an idle link.
const IDLE: &str = "neither end needs the link";
const CLOSE_VIOLATION: CloseCode = CloseCode(2);
const CLOSE_IDLE: CloseCode = CloseCode(4);
pub(super) const CLOSE_SEVERED: CloseCode = CloseCode(3);
/// The shortest time between two log lines about the limit of members.
const LIMIT_LOGGED_EVERY: Duration = Duration::from_secs(60);
/// No path is this slow.
const RTT_MAX: Duration = Duration::from_secs(30);
const RTT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The highest plausible round-trip time after a pause. QUIC's estimate soon falls to a few seconds, and then slows the link so much that it hardly falls further.
const STRICT_RTT_MAX: Duration = Duration::from_secs(1);
const STRICT_RTT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// One sample moves the estimate by an eighth, so a shorter pause stays below [`STRICT_RTT_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(8);
/// A node that all seeds refuse for this long will not join by waiting: nodes that are started together have the same secret by then.
const REFUSED_MIN: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_fails_when_all_seeds_refuse_for_long() {
        let [one, other] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let refuses = DialError::AnotherMesh;
        let silent = DialError::TimedOut;
        let mut dials = Dials::default();
        for (at_s, addr, why, reported, has_failed) in [
            (0, one, &silent, (one, &silent), false),
            (1, other, &refuses, (other, &refuses), false),
            // A node that does not refuse may yet start at this address.
            (20, other, &refuses, (other, &refuses), false),
            (21, one, &refuses, (one, &refuses), false),
            (30, one, &refuses, (one, &refuses), false),
            (31, one, &refuses, (one, &refuses), true),
            (32, one, &silent, (other, &refuses), false),
            (60, one, &refuses, (one, &refuses), false),
        ] {
            let now = Time::from_millis(at_s * 1_000);
            let known = dials.note(now, addr, why.clone());
            let addr = reported.0;
            let why = reported.1.clone();
            let why = Some(JoinError::Seed { addr, why });
            assert_eq!(known, Some(DialStatus { why, has_failed }), "at {at_s} s");
        }
    }
}
