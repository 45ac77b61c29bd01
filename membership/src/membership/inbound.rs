//! Input from peers: each datagram and frame is decoded here and dispatched to its handler.

use std::time::Duration;

use foca::{Member as SwimMember, Message, State};

use crate::dissemination::antientropy;
use crate::dissemination::pieces::Source;
use crate::id::SwimId;
use crate::links::peers::HAIL_PAUSE_MIN;
use crate::membership::MEMBERS_MAX;
use crate::membership::{Membership, Phase};
use crate::swim::LEFT;
use crate::wire::codec::{Parsed, parse, restore};
use crate::wire::entry::{Entry, Stamp};
use crate::wire::frame::{Frame, PULL_MAX};
use crate::wire::packet::{News, Packet, PacketBuilder};
use crate::{Identity, NodeId, Output};

/// Between two exchanges, at most this many peers are sent a digest when they connect.
///
/// A node that joins a large mesh connects to all members within moments, and most digests differ while rumours are in flight: without the limit, each of those peers would list all its records.
const GREETED_MAX: u32 = 8;

impl Membership {
    /// A link is up: fetches the peer's record if it is missing, and starts anti-entropy with some peers.
    pub(crate) fn on_connected(&mut self, identity: Identity) {
        let id = identity.id;
        if id == self.registry.own().identity.id {
            return;
        }
        let stranger = self.live_epoch(id) < Some(identity.epoch) && !self.tombs.left(identity);
        // The peer's record is enough to admit it, unless this node has declared it down.
        let patience = match self.tombs.epoch(id) {
            Some(_) => Duration::ZERO,
            None => HAIL_PAUSE_MIN,
        };
        self.incarnations.learned += 1;
        self.peers
            .connect(identity, stranger.then_some(self.now + patience));
        self.join.on_connected(self.now);
        self.note_node_at(identity.addr, id);
        self.on_connected_as_guest(id);
        self.greet_with_revocations(id);
        if self.swim.suspects(id) {
            // The suspect is notified as soon as there is a link to it.
            self.next_watch = self.now;
        }
        self.tell_of_twin(identity);
        let is_daemon = self.peers.daemon == Some(id);
        self.peers.is_daemon_lost &= !is_daemon;
        // Most links of a large mesh join two nodes that have heard of each other.
        let stamp = Stamp {
            epoch: identity.epoch,
            version: 0,
        };
        self.on_hint(id, Entry { id, stamp }, false);
        if self.greeted < GREETED_MAX && (is_daemon || !self.is_watched) {
            self.greeted += 1;
            self.send_digest(id);
        }
    }

    /// A link is gone: records the peer's incarnation, which may be stored nowhere else.
    pub(crate) fn on_disconnected(&mut self, id: NodeId) {
        let epoch = self.peers.disconnect(id);
        self.assemblies.remove((id, Source::Link));
        self.on_lost_as_guest(id, self.tempo.probe_rtt);
        if self.registry.member(id).is_some() {
            self.probes.on_unlinked(self.now + self.tempo.probe_period);
        }
        self.note_linked(id, epoch);
    }

    /// A link is idle-closed.
    pub(crate) fn on_idle_closed(&mut self, id: NodeId) {
        let epoch = self.peers.idle_close(id);
        self.note_linked(id, epoch);
    }

    /// A peer is reached over daemons.
    pub(crate) fn on_indirect(&mut self, id: NodeId) {
        let member = self.registry.member(id);
        let is_attached = member.is_some_and(|member| member.record.attached.is_some());
        let epoch = self.peers.make_indirect(id, is_attached);
        self.note_linked(id, epoch);
    }

    pub(crate) fn on_datagram(&mut self, from: NodeId, bytes: &[u8], takes_records: bool) {
        let confined = self
            .may(from)
            .is_guest()
            .then(|| self.confine_datagram(from, bytes));
        let bytes = confined
            .as_ref()
            .map_or(bytes, |restored| restored.as_deref().unwrap_or_default());
        let Some(packet) = Packet::decode(bytes) else {
            return;
        };
        if !packet.swim.is_empty() {
            self.on_swim(from, &packet);
            self.settle();
        }
        let mut digest = None;
        for news in packet.news {
            match news {
                News::Record(encoded) if takes_records => self.on_record(from, encoded, true),
                News::Record(_) => {}
                News::Hint(entry) => self.on_hint(from, entry, true),
                News::Doubt(doubt) => {
                    match self.swim.on_doubt(self.now, doubt) {
                        // A daemon has gossiped what it tells its processes.
                        Some(_) if self.is_watched || self.peers.daemon == Some(from) => {}
                        Some(news) => self.spread_doubt(&news),
                        None => {}
                    }
                    if self.is_watched {
                        self.next_watch = self.now;
                    }
                    self.settle();
                }
                News::Asked(number) => self.probes.on_asked(number),
                News::Heartbeat => self.on_heartbeat(from),
                News::Weight(_) => {}
                News::Digest(known) => digest = Some(known),
            }
        }
        // The digest is compared after the packet's other news are applied, and only one digest per packet is answered.
        if let Some(digest) = digest.filter(|_| self.phase == Phase::Active) {
            self.on_digest(from, digest);
        }
    }

    pub(crate) fn on_frame(&mut self, from: NodeId, bytes: &[u8]) {
        let mut frame = Frame::decode(bytes);
        if self.may(from).is_guest() {
            frame = frame.and_then(|frame| Membership::confine_frame(from, frame));
        }
        match frame {
            Some(Frame::Digest(digest)) => self.on_digest(from, digest),
            Some(Frame::Ranges {
                from: first,
                ranges,
            }) => {
                let answers = antientropy::answer(&self.registry, first, &ranges);
                self.send_frames(from, answers);
            }
            Some(Frame::Have {
                from: first,
                to: last,
                entries,
            }) => {
                self.on_have(from, first, last, &entries);
            }
            Some(Frame::Hint(entry)) => self.on_hint(from, entry, entry.id == from),
            Some(Frame::Pull(known)) => self.answer(from, &known),
            Some(Frame::Difference(piece)) => self.on_piece(from, *piece, Source::Link),
            Some(Frame::Records(records)) => {
                for encoded in records {
                    self.on_record(from, encoded, false);
                }
            }
            Some(Frame::Revoked { entries, confirm }) => self.on_revoked(from, entries, confirm),
            Some(Frame::Confirmed(id, answer)) => self.on_confirmed(from, id, answer),
            Some(Frame::Gone(gone)) if self.guest.is_some() => self.on_gone_as_guest(from, &gone),
            Some(Frame::Gone(gone)) => self.on_gone(&gone),
            Some(Frame::Farewell(identity)) => self.on_farewell(from, identity),
            Some(Frame::Ask(incarnations)) => self.on_asked_about(from, &incarnations),
            Some(Frame::Known(incarnations)) => {
                for incarnation in incarnations.into_iter().take(PULL_MAX) {
                    self.incarnations.on_known(incarnation);
                }
            }
            None => {}
        }
    }

    fn on_farewell(&mut self, from: NodeId, identity: Identity) {
        // This also applies to an unknown incarnation, so that gossip cannot admit it later.
        if identity.id == from {
            self.swim.apply(
                self.now,
                [SwimMember::new(SwimId(identity), LEFT, State::Down)],
            );
        }
    }

    /// Inspects the SWIM part of a packet, and hands it to `foca`.
    fn on_swim(&mut self, from: NodeId, datagram: &Packet<'_>) {
        let Some(packet) = restore(from, self.swim.identity(), datagram.swim) else {
            return;
        };
        let Some(mut parsed) = parse(&packet) else {
            return;
        };
        let src = parsed.header.src;
        if self.meets_later_self(&parsed) || self.is_full_for(&parsed) {
            return;
        }
        let known = self.live_epoch(from).max(self.tombs.epoch(from));
        if known > Some(src.epoch()) {
            self.tell_later_incarnation(src);
            return;
        }
        let is_refusal = parsed.header.message == Message::TurnUndead
            && parsed.header.dst == self.swim.identity();
        if is_refusal && !self.accepts_refusal(src, datagram) {
            return;
        }
        self.answer_suspicions(src, &parsed);
        let bytes = parsed.keep(|update| self.is_news(update));
        self.notice_suspicions(&parsed);
        if self.is_watched && !parsed.updates.is_empty() {
            self.next_watch = self.now;
        }
        self.swim.on_packet(self.now, &bytes);
        if !matches!(parsed.header.message, Message::Ack(_)) {
            self.tell_if_suspect(src);
        }
        if parsed.header.dst == self.swim.identity() && self.tombs.epoch(from).is_none() {
            self.on_probe_message(src, &parsed.header.message);
        }
    }

    /// Whether this node rejoins because a peer says that it is down.
    fn accepts_refusal(&mut self, src: SwimId, datagram: &Packet<'_>) -> bool {
        if self.tombs.epoch(src.id()) == Some(src.epoch()) {
            return self.yields_to(src, datagram.side, datagram.weight());
        }
        if self.refuses_newcomer(src, datagram.side, datagram.weight()) {
            return false;
        }
        // This node was cut off, so its own verdicts must not spread once it is heard again.
        self.pardon_all(src.id());
        true
    }

    /// Handles what `foca` ignores in the messages of a probe.
    fn on_probe_message(&mut self, src: SwimId, message: &Message<SwimId>) {
        match message {
            Message::Ack(number) => self.on_answer(src.id(), *number),
            Message::ForwardedAck {
                origin,
                probe_number,
            } => self.on_answer(origin.id(), *probe_number),
            Message::PingReq { probe_number, .. } => {
                let mut packet = PacketBuilder::new(self.registry.side(), &[]);
                packet.add(&News::Asked(*probe_number).encode());
                let bytes = packet.finish();
                self.outputs
                    .push_back(Output::Datagram { to: src.0, bytes });
            }
            _ => {}
        }
    }

    /// Whether an update may change anything.
    ///
    /// Most updates repeat what is known, and `foca` would scan all its members for each of them.
    fn is_news(&self, update: &SwimMember<SwimId>) -> bool {
        let id = update.id().id();
        let epoch = update.id().epoch();
        if id == self.swim.identity().id() {
            return true;
        }
        if let Some(down) = self.tombs.epoch(id) {
            return epoch > down;
        }
        let as_first = (update.state(), update.incarnation()) == (State::Alive, 0);
        match self.live_epoch(id) {
            Some(live) if as_first => epoch > live,
            Some(live) => epoch >= live,
            None => true,
        }
    }

    /// Whether the packet would take the number of members above [`MEMBERS_MAX`].
    fn is_full_for(&self, parsed: &Parsed<'_>) -> bool {
        if self.swim.active() + parsed.updates.len() < MEMBERS_MAX {
            return false;
        }
        let ids = parsed.updates.iter().map(|update| update.id().id());
        let unknown = ids
            .chain([parsed.header.src.id()])
            .filter(|id| self.live_epoch(*id).is_none() && self.tombs.epoch(*id).is_none())
            .count();
        unknown > 0 && self.swim.active() + unknown > MEMBERS_MAX
    }

    /// Answers a packet from a former incarnation with the state of the node's later one.
    fn tell_later_incarnation(&mut self, src: SwimId) {
        let Some(known) = self.swim.state(src.id()).cloned() else {
            return;
        };
        self.send_updates(src, &[known]);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::id::NodeEpoch;
    use crate::membership::tombs::TOMBS_MAX;
    use crate::wire::codec::{packet, shorten};
    use crate::wire::entry::Digest;
    use crate::wire::frame::{ANSWER_BYTES_MAX, Gone};
    use crate::wire::packet::Side;
    use crate::{Config, Epoch, Event, Input, Profile, Record, Time};

    fn identity(number: u32) -> Identity {
        let mut id = [0; 32];
        id[..4].copy_from_slice(&number.to_be_bytes());
        let addr = ([10, 0, 0, 1], 7400).into();
        Identity {
            id: NodeId::from_bytes(id),
            epoch: Epoch(1),
            addr,
        }
    }

    fn membership() -> Membership {
        let record = Record::new(identity(1));
        let config = Config {
            record,
            seeds: Vec::new(),
            profile: Profile::Lan,
        };
        let mut membership = Membership::new(config, 1, Time::ZERO);
        membership.handle(Time::ZERO, Input::PeerConnected(identity(2)));
        membership
    }

    fn packet_from(peer: u32, updates: impl Iterator<Item = SwimMember<SwimId>>) -> Bytes {
        let src = SwimId(identity(peer));
        let dst = SwimId(identity(1));
        let mut swim = packet(src, dst, Message::Gossip, &[]);
        let updates: Vec<_> = updates.collect();
        swim.extend_from_slice(&u16::try_from(updates.len()).expect("few").to_be_bytes());
        for update in updates {
            foca::Codec::encode_member(&mut crate::wire::codec::PacketCodec, &update, &mut swim)
                .expect("a vector has room");
        }
        PacketBuilder::new(Side { live: 2, low: 0 }, &shorten(&swim)).finish()
    }

    fn drain(membership: &mut Membership) {
        while membership.poll_output().is_some() {}
    }

    #[test]
    fn a_peer_cannot_make_a_node_keep_records_without_bound() {
        let mut membership = membership();
        let records: Vec<Bytes> = (2..MEMBERS_MAX as u32 + 1_000)
            .map(|n| Record::new(identity(n)).encode())
            .collect();
        let from = identity(2).id;
        for bytes in Frame::records(records.iter(), &mut ANSWER_BYTES_MAX.clone()) {
            membership.handle(Time::ZERO, Input::Frame { from, bytes });
            drain(&mut membership);
        }
        assert_eq!(membership.members().count(), MEMBERS_MAX);
        // Packets admit no further members either, but existing members are still heard.
        let strangers = (20_000..20_010).map(|n| SwimMember::alive(SwimId(identity(n))));
        let bytes = packet_from(2, strangers);
        membership.handle(Time::ZERO, Input::Datagram { from, bytes });
        assert_eq!(membership.swim.states().count(), MEMBERS_MAX);
        let bytes = packet_from(2, [SwimMember::down(SwimId(identity(3)))].into_iter());
        membership.handle(Time::ZERO, Input::Datagram { from, bytes });
        assert_eq!(membership.members().count(), MEMBERS_MAX - 1);
    }

    #[test]
    fn a_peer_cannot_make_a_node_remember_the_dead_or_want_records_without_bound() {
        let mut membership = membership();
        let from = identity(2).id;
        for start in (0..10_000).step_by(10) {
            let dead = (start..start + 10).map(|n| SwimMember::down(SwimId(identity(n + 100))));
            let bytes = packet_from(2, dead);
            membership.handle(Time::ZERO, Input::Datagram { from, bytes });
            drain(&mut membership);
        }
        assert_eq!(membership.swim.states().count(), TOMBS_MAX + 1);
        for number in 30_000..34_000 {
            let stamp = Stamp {
                epoch: Epoch(1),
                version: 1,
            };
            let bytes = Frame::Hint(Entry {
                id: identity(number).id,
                stamp,
            })
            .encode();
            membership.handle(Time::ZERO, Input::Frame { from, bytes });
            drain(&mut membership);
        }
        assert!(membership.wants.len() <= crate::dissemination::wants::HINTS_MAX + 1);
    }

    /// Rumours about the node go on for a while, and would count as news each time.
    #[test]
    fn a_recent_leave_is_remembered_however_many_died_before() {
        let mut membership = membership();
        let from = identity(2).id;
        for start in (0..TOMBS_MAX as u32).step_by(10) {
            let dead = (start..start + 10).map(|n| SwimMember::down(SwimId(identity(n + 100))));
            let bytes = packet_from(2, dead);
            membership.handle(Time::ZERO, Input::Datagram { from, bytes });
            drain(&mut membership);
        }
        let gone = identity(50_000);
        let left = SwimMember::new(SwimId(gone), LEFT, State::Down);
        let bytes = packet_from(2, [left].into_iter());
        membership.handle(Time::ZERO, Input::Datagram { from, bytes });
        assert!(membership.tombs.left(gone));
    }

    #[test]
    fn a_farewell_ends_membership_whatever_was_known_of_the_node() {
        let later = Identity {
            epoch: Epoch(2),
            ..identity(2)
        };
        let record = |identity| {
            let bytes = Frame::Records(vec![&Record::new(identity).encode()]).encode();
            let from = self::identity(3).id;
            Input::Frame { from, bytes }
        };
        let farewell = |identity: Identity| Input::Frame {
            from: identity.id,
            bytes: Frame::Farewell(identity).encode(),
        };
        let first = identity(2);
        for inputs in [
            // Other nodes still gossip its record.
            [farewell(first), record(first)],
            // Its record was known, and then it restarted.
            [record(first), farewell(later)],
        ] {
            let mut membership = membership();
            for input in inputs {
                membership.handle(Time::ZERO, input);
            }
            assert_eq!(membership.members().count(), 0);
        }
    }

    #[test]
    fn a_version_that_was_hinted_at_is_passed_on_although_an_older_one_came_first() {
        let mut membership = membership();
        let record = |number, version| {
            let mut record = Record::new(identity(number));
            record.version = version;
            record
        };
        let records = |from, record: Record| Input::Frame {
            from: identity(from).id,
            bytes: Frame::Records(vec![&record.encode()]).encode(),
        };
        let stamp = Stamp {
            epoch: Epoch(1),
            version: 3,
        };
        let id = identity(4).id;
        let mut hint = PacketBuilder::new(Side { live: 2, low: 0 }, &[]);
        assert!(hint.add(&News::Hint(Entry { id, stamp }).encode()));
        let hint = Input::Datagram {
            from: identity(2).id,
            bytes: hint.finish(),
        };
        let inputs = [
            records(2, record(2, 1)),
            records(3, record(4, 1)),
            hint,
            records(3, record(4, 2)),
            records(2, record(4, 3)),
        ];
        for input in inputs {
            membership.handle(Time::ZERO, input);
        }
        drain(&mut membership);
        let mut told = 0;
        while let Some(now) = membership
            .poll_timeout()
            .filter(|now| *now < Time::from_millis(900))
        {
            membership.handle(now, Input::Timeout);
            while let Some(output) = membership.poll_output() {
                let Output::Datagram { bytes, .. } = output else {
                    continue;
                };
                let packet = Packet::decode(&bytes).expect("it is well-formed");
                let is_it = |news: &News<'_>| matches!(news, News::Record(bytes) if Record::peek(bytes) == Some((identity(4), 3)));
                told += packet.news.iter().filter(|news| is_it(news)).count();
            }
        }
        assert!(told > 0);
    }

    #[test]
    fn a_dead_node_is_not_contacted_at_a_members_address() {
        let mut membership = membership();
        let from = identity(2).id;
        let bytes = Frame::Records(vec![&Record::new(identity(2)).encode()]).encode();
        membership.handle(Time::ZERO, Input::Frame { from, bytes });
        let elsewhere = Identity {
            addr: ([10, 0, 0, 2], 7400).into(),
            ..identity(4)
        };
        let dead = [identity(3), elsewhere].map(|node| SwimMember::down(SwimId(node)));
        let bytes = packet_from(2, dead.into_iter());
        membership.handle(Time::ZERO, Input::Datagram { from, bytes });
        let mut called = Vec::new();
        while let Some(now) = membership
            .poll_timeout()
            .filter(|now| *now < Time::from_millis(3_000))
        {
            membership.handle(now, Input::Timeout);
            while let Some(output) = membership.poll_output() {
                if let Output::Datagram { to, .. } = output {
                    called.push(to.id);
                }
            }
        }
        assert!(called.contains(&elsewhere.id) && !called.contains(&identity(3).id));
    }

    #[test]
    fn of_a_packet_full_of_digests_one_is_answered() {
        let mut membership = membership();
        drain(&mut membership);
        let mut packet = PacketBuilder::new(Side { live: 2, low: 0 }, &[]);
        let mut digests = 0;
        while packet.add(&News::Digest(Digest::default()).encode()) {
            digests += 1;
        }
        assert!(digests > 200);
        let from = identity(2).id;
        let bytes = packet.finish();
        membership.handle(Time::ZERO, Input::Datagram { from, bytes });
        let outputs = std::iter::from_fn(|| membership.poll_output());
        let frames = outputs.filter(|output| matches!(output, Output::Frame { .. }));
        assert_eq!(frames.count(), 1);
    }

    #[test]
    fn a_peer_cannot_speak_for_another_node() {
        let mut membership = membership();
        let bytes = packet_from(3, std::iter::empty());
        membership.handle(
            Time::ZERO,
            Input::Datagram {
                from: identity(2).id,
                bytes: bytes.clone(),
            },
        );
        // The packet is attributed to the peer of the link.
        assert_eq!(membership.swim.active(), 1);
        assert_eq!(membership.live_epoch(identity(3).id), None);
        membership.handle(
            Time::ZERO,
            Input::Datagram {
                from: identity(3).id,
                bytes,
            },
        );
        assert_eq!(membership.swim.active(), 2);
        let bytes = Frame::Farewell(identity(3)).encode();
        membership.handle(
            Time::ZERO,
            Input::Frame {
                from: identity(2).id,
                bytes: bytes.clone(),
            },
        );
        assert_eq!(membership.swim.active(), 2);
        membership.handle(
            Time::ZERO,
            Input::Frame {
                from: identity(3).id,
                bytes,
            },
        );
        assert_eq!(membership.swim.active(), 1);
    }

    #[test]
    fn a_refuted_suspicion_is_answered_with_the_refutation() {
        let mut membership = membership();
        let from = identity(2).id;
        let node = SwimId(identity(3));
        let mut told = |state, incarnation| {
            drain(&mut membership);
            let update = SwimMember::new(node, incarnation, state);
            let bytes = packet_from(2, [update].into_iter());
            membership.handle(Time::ZERO, Input::Datagram { from, bytes });
            let outputs = std::iter::from_fn(|| membership.poll_output());
            let mut told = outputs.filter_map(|output| match output {
                Output::Datagram { to, bytes } if to.id == from => {
                    let own = Packet::decode(&bytes)?.swim;
                    let swim = restore(identity(1).id, SwimId(identity(2)), own)?;
                    Some(parse(&swim)?.updates)
                }
                _ => None,
            });
            told.next()
        };
        assert_eq!(told(State::Alive, 5), None);
        let refuted = vec![SwimMember::new(node, 5, State::Alive)];
        assert_eq!(told(State::Suspect, 4), Some(refuted));
        assert_eq!(told(State::Suspect, 5), None, "that was not refuted");
        assert_eq!(told(State::Suspect, 4), None, "it is suspected here too");
    }

    /// A node's answer when it is asked about these incarnations.
    fn known_to(membership: &mut Membership, incarnations: &[NodeEpoch]) -> Vec<NodeEpoch> {
        let from = identity(2).id;
        let bytes = Frame::Ask(incarnations.to_vec()).encode();
        drain(membership);
        membership.handle(Time::ZERO, Input::Frame { from, bytes });
        let outputs = std::iter::from_fn(|| membership.poll_output());
        let frames = outputs.filter_map(|output| match output {
            Output::Frame { to, bytes } if to == from => Some(bytes),
            _ => None,
        });
        let answers = frames.map(|bytes| match Frame::decode(&bytes) {
            Some(Frame::Known(incarnations)) => incarnations,
            other => panic!("{other:?}"),
        });
        answers.flatten().collect()
    }

    #[test]
    fn a_node_vouches_for_members_tombstones_and_former_peers() {
        let mut membership = membership();
        let from = identity(2).id;
        // 3 is alive, 4 is down, 5 was connected for a moment, and 6 was never mentioned.
        let bytes = Frame::Records(vec![&Record::new(identity(3)).encode()]).encode();
        membership.handle(Time::ZERO, Input::Frame { from, bytes });
        let bytes = packet_from(2, [SwimMember::down(SwimId(identity(4)))].into_iter());
        membership.handle(Time::ZERO, Input::Datagram { from, bytes });
        membership.handle(Time::ZERO, Input::PeerConnected(identity(5)));
        let incarnation = |number, epoch| NodeEpoch {
            id: identity(number).id,
            epoch: Epoch(epoch),
        };
        let all: Vec<NodeEpoch> = (1..7).map(|number| incarnation(number, 1)).collect();
        assert_eq!(known_to(&mut membership, &all), all[..5]);
        let gone = Input::PeerDisconnected(identity(5).id);
        membership.handle(Time::ZERO, gone);
        assert_eq!(known_to(&mut membership, &all), all[..5]);
        // Incarnations after the known one are unknown.
        let later: Vec<NodeEpoch> = (1..7).map(|number| incarnation(number, 2)).collect();
        assert_eq!(known_to(&mut membership, &later), []);
    }

    #[test]
    fn an_incarnation_is_known_once_a_peer_vouches_for_it_on_request() {
        let mut membership = membership();
        let from = identity(2).id;
        let incarnation = NodeEpoch::of(identity(9));
        let answer = |incarnations: &[NodeEpoch]| Input::Frame {
            from,
            bytes: Frame::Known(incarnations.to_vec()).encode(),
        };
        membership.handle(Time::ZERO, answer(&[incarnation]));
        assert!(
            !membership.knows_incarnation(incarnation.id, incarnation.epoch),
            "no request is pending"
        );
        drain(&mut membership);
        membership.ask_about(Time::ZERO, from, &[(incarnation.id, incarnation.epoch)]);
        let asked = membership.poll_output();
        let Some(Output::Frame { to, bytes }) = asked else {
            panic!("{asked:?}");
        };
        assert_eq!(
            (to, Frame::decode(&bytes)),
            (from, Some(Frame::Ask(vec![incarnation])))
        );
        let learned = membership.incarnations_learned();
        membership.handle(
            Time::ZERO,
            answer(&[NodeEpoch {
                epoch: Epoch(2),
                ..incarnation
            }]),
        );
        assert!(
            !membership.knows_incarnation(incarnation.id, incarnation.epoch),
            "another incarnation was asked about"
        );
        membership.handle(Time::ZERO, answer(&[incarnation]));
        assert!(membership.knows_incarnation(incarnation.id, incarnation.epoch));
        assert!(!membership.knows_incarnation(incarnation.id, Epoch(2)));
        assert!(membership.incarnations_learned() > learned);
    }

    #[test]
    fn a_guests_packets_change_no_other_member_even_when_they_are_relayed() {
        use crate::{CredentialId, CredentialInfo, May, Rights};
        let info = CredentialInfo::new(CredentialId::new([1; 11], 1), "guest", Rights::default());
        let from = identity(2).id;
        let mut entry = membership();
        entry.certify(from, May::of_credential(info.expect("it is a name")));
        let own = SwimId(identity(1));
        let other = SwimId(identity(3));
        let later = SwimId(Identity {
            epoch: Epoch(2),
            ..identity(1)
        });
        let undead = shorten(&packet(SwimId(identity(2)), own, Message::TurnUndead, &[]));
        let lies = [
            SwimMember::down(other),
            SwimMember::down(own),
            SwimMember::alive(later),
        ];
        let lies = lies.map(|update| packet_from(2, [update].into_iter()));
        for lie in lies
            .into_iter()
            .chain([PacketBuilder::new(Side { live: 9, low: 0 }, &undead).finish()])
        {
            let confined = entry
                .confine_datagram(from, &lie)
                .expect("it is well-formed");
            for (may, bytes, is_harmless) in [
                (May::ALL, lie.clone(), false),
                (May::ALL, confined, true),
                (entry.may(from).clone(), lie, true),
            ] {
                let mut node = membership();
                let records = Frame::Records(vec![&Record::new(other.0).encode()]).encode();
                node.handle(
                    Time::ZERO,
                    Input::Frame {
                        from,
                        bytes: records,
                    },
                );
                node.certify(from, may);
                node.handle(Time::ZERO, Input::Datagram { from, bytes });
                let is_same = node.phase == Phase::Active && node.swim.identity() == own;
                assert_eq!(is_same && node.member(other.id()).is_some(), is_harmless);
            }
        }
    }

    #[test]
    fn a_peers_report_of_a_death_starts_a_suspicion() {
        let mut membership = membership();
        let from = identity(2).id;
        let records: Vec<Bytes> = (2..5).map(|n| Record::new(identity(n)).encode()).collect();
        let bytes = Frame::records(records.iter(), &mut ANSWER_BYTES_MAX.clone()).remove(0);
        membership.handle(Time::ZERO, Input::Frame { from, bytes });
        drain(&mut membership);
        let gone = |number, left| Gone {
            id: identity(number).id,
            epoch: Epoch(1),
            left,
        };
        let bytes = Frame::Gone(vec![gone(3, false), gone(4, true)]).encode();
        membership.handle(Time::ZERO, Input::Frame { from, bytes });
        let events = |membership: &mut Membership| {
            let mut events = Vec::new();
            while let Some(output) = membership.poll_output() {
                if let Output::Event(event) = output {
                    events.push(*event);
                }
            }
            events
        };
        let expected = [Event::Left(identity(4)), Event::Suspected(identity(3).id)];
        assert_eq!(events(&mut membership), expected, "a leave is believed");
        while let Some(now) = membership
            .poll_timeout()
            .filter(|now| *now < Time::from_millis(4_100))
        {
            membership.handle(now, Input::Timeout);
        }
        assert!(events(&mut membership).contains(&Event::Down(identity(3))));
    }
}
