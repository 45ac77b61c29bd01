//! Guests: processes that have a credential instead of the secret.
//!
//! A guest attaches to any full node, which then acts as its daemon, and moves to another one if that falls silent.
//! Nothing that a guest says about other members is believed, so it does not probe them either: its view is a copy of its daemon's.
//!
//! *Invariant: whatever a guest sends changes the state of no member but itself.*

use std::time::Duration;

use bytes::Bytes;
use foca::{Member as SwimMember, Message, State};

use crate::id::SwimId;
use crate::membership::Membership;
use crate::random::sample;
use crate::wire::codec::{parse, restore, shorten};
use crate::wire::entry::Entry;
use crate::wire::frame::{Frame, Gone, PULL_MAX};
use crate::wire::packet::{News, Packet, PacketBuilder};
use crate::{NodeId, Output, Record, Time};

/// A guest that has had no daemon for so many probe periods considers every member down, as they consider it.
const ALONE_AFTER_PERIODS: u32 = 20;

/// The state of a node that is a guest.
pub(crate) struct Guest {
    /// When it last heard from its daemon.
    heard_at: Time,
    /// When it moves to another daemon, unless it hears from this one.
    pub(crate) moves_at: Time,
}

impl Guest {
    pub(crate) fn new(now: Time) -> Self {
        Guest {
            heard_at: now,
            moves_at: now + Duration::from_secs(1),
        }
    }

    /// Postpones everything by the time for which this process did not run.
    pub(crate) fn put_off(&mut self, late: Duration) {
        self.heard_at = self.heard_at + late;
        self.moves_at = self.moves_at + late;
    }
}

/// What other nodes do with a guest's input.
impl Membership {
    /// A guest's datagram without what it says about other members; `None` if it is malformed.
    #[must_use]
    pub fn confine_datagram(&self, guest: NodeId, bytes: &[u8]) -> Option<Bytes> {
        let packet = Packet::decode(bytes)?;
        let swim = restore(guest, self.swim.identity(), packet.swim);
        let swim = swim.as_deref().and_then(parse).and_then(|mut parsed| {
            let is_about_itself = matches!(
                parsed.header.message,
                Message::Ping(_)
                    | Message::Ack(_)
                    | Message::Gossip
                    | Message::Announce
                    | Message::Feed
            );
            is_about_itself.then(|| shorten(&parsed.keep(|update| update.id().id() == guest)))
        });
        let swim = swim.filter(|swim| swim.len() <= crate::wire::packet::SWIM_BYTES_MAX);
        let mut confined = PacketBuilder::new(packet.side, &swim.unwrap_or_default());
        // Another node would have no certificate to compare the record with.
        let is_own = |encoded| {
            Record::decode(encoded)
                .is_some_and(|record| self.believes(guest, &record, record.roles.keys()))
        };
        for news in packet.news {
            let is_kept = match &news {
                News::Record(encoded) => is_own(encoded),
                News::Hint(entry) => entry.id == guest,
                News::Digest(_) => true,
                News::Doubt(_) | News::Asked(_) | News::Heartbeat | News::Weight(_) => false,
            };
            if is_kept {
                confined.add(&news.encode());
            }
        }
        Some(confined.finish())
    }

    /// A guest's frame without what it says about other members.
    pub(crate) fn confine_frame(guest: NodeId, frame: Frame<'_>) -> Option<Frame<'_>> {
        match frame {
            Frame::Records(mut records) => {
                records.retain(|record| {
                    Record::peek(record).is_some_and(|(node, _)| node.id == guest)
                });
                Some(Frame::Records(records))
            }
            Frame::Hint(entry) if entry.id != guest => None,
            Frame::Difference(ref piece) if piece.difference.identity.id != guest => None,
            Frame::Gone(_) | Frame::Known(_) | Frame::Revoked { .. } | Frame::Confirmed(..) => None,
            Frame::Digest(_)
            | Frame::Ranges { .. }
            | Frame::Have { .. }
            | Frame::Hint(_)
            | Frame::Difference(_)
            | Frame::Pull(_)
            | Frame::Farewell(_)
            | Frame::Ask(_) => Some(frame),
        }
    }

    /// Answers a guest that lists records which this node lacks: its own is fetched, and unknown members are gone.
    pub(crate) fn correct_guest(&mut self, guest: NodeId, entries: &[Entry]) {
        let own = self.swim.identity().id();
        let is_gone =
            |entry: &&Entry| entry.id != own && self.live_epoch(entry.id) < Some(entry.stamp.epoch);
        let others = entries
            .iter()
            .filter(|entry| entry.id != guest)
            .filter(is_gone);
        let gone = others.take(PULL_MAX).map(|entry| Gone {
            id: entry.id,
            epoch: entry.stamp.epoch,
            left: false,
        });
        let gone: Vec<Gone> = gone.collect();
        if !gone.is_empty() {
            self.send_frames(guest, vec![Frame::Gone(gone).encode()]);
        }
        if entries.iter().any(|entry| entry.id == guest) {
            self.pull(guest, &[guest]);
        }
    }
}

/// What a guest does.
impl Membership {
    pub(crate) fn on_heard_as_guest(&mut self, from: NodeId) {
        let patience = self.heartbeat_period() + self.tempo.probe_period + self.tempo.probe_rtt;
        if let Some(guest) = self
            .guest
            .as_mut()
            .filter(|_| self.peers.daemon == Some(from))
        {
            guest.heard_at = self.now;
            guest.moves_at = self.now + patience;
        }
    }

    /// A guest without a link to its daemon attaches to the first node that it is linked to.
    pub(crate) fn on_connected_as_guest(&mut self, peer: NodeId) {
        let is_attached = self
            .peers
            .daemon
            .is_some_and(|daemon| self.peers.is_connected(daemon));
        if self.guest.is_some() && !is_attached {
            self.move_to(peer);
        }
    }

    /// Makes a guest move soon, if this node is its daemon.
    pub(crate) fn on_lost_as_guest(&mut self, node: NodeId, patience: Duration) {
        if let Some(guest) = self
            .guest
            .as_mut()
            .filter(|_| self.peers.daemon == Some(node))
        {
            guest.moves_at = guest.moves_at.min(self.now + patience);
        }
    }

    /// Moves to another daemon if this one is silent.
    pub(crate) fn run_guest(&mut self) {
        let now = self.now;
        let period = self.tempo.probe_period;
        let Some(guest) = self.guest.as_mut().filter(|guest| guest.moves_at <= now) else {
            return;
        };
        guest.moves_at = now + 2 * period;
        let records = self.registry.members().map(|member| &member.record);
        if now.since(guest.heard_at) > period * ALONE_AFTER_PERIODS {
            let down = records.map(|record| SwimMember::down(SwimId(record.identity)));
            return self.swim.apply(now, Vec::from_iter(down));
        }
        // A node that names no secret has certificates or is simulated, and is tried last.
        let full: Vec<&Record> = records.filter(|record| record.attached.is_none()).collect();
        let is_known = full.iter().any(|record| record.accepts_credentials());
        let others = full
            .into_iter()
            .filter(|record| record.accepts_credentials() || !is_known);
        let others = others.map(|record| record.identity.id);
        let others = others.filter(|id| self.peers.daemon != Some(*id));
        let (sound, suspect): (Vec<_>, Vec<_>) = others.partition(|id| !self.is_suspect(*id));
        let candidates = if sound.is_empty() { suspect } else { sound };
        if let Some(next) = sample(&mut self.rng, candidates.into_iter(), 1).pop() {
            self.move_to(next);
        }
        // The others may advertise addresses that this process does not reach.
        self.seeds.restart(now, &mut self.rng);
    }

    fn move_to(&mut self, daemon: NodeId) {
        if let Some((guest, before)) = self.guest.as_mut().zip(self.peers.daemon) {
            guest.moves_at = self.now + 2 * self.tempo.probe_period;
            self.outputs.push_back(Output::Moved { before, daemon });
        }
        self.set_daemon(self.now, daemon);
        if self.peers.is_connected(daemon) {
            self.send_digest(daemon);
        }
    }

    /// A guest believes its daemon at once that members are gone.
    pub(crate) fn on_gone_as_guest(&mut self, from: NodeId, gone: &[Gone]) {
        let members = gone.iter().filter_map(|gone| {
            let node = self.member(gone.id)?.record.identity;
            (node.epoch == gone.epoch && self.peers.daemon == Some(from)).then_some(node)
        });
        let down = members.map(|node| SwimMember::new(SwimId(node), 0, State::Down));
        self.swim.apply(self.now, Vec::from_iter(down));
    }
}
