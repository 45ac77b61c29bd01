//! Dissemination of records: by gossip, by fetching, and by anti-entropy, which finds whatever was missed.
//!
//! *Invariant: a record is kept only while SWIM considers that incarnation of its node alive, or until the record of its successor arrives.*

use bytes::Bytes;
use rand::RngExt as _;

use crate::dissemination::antientropy::{self, ALL_IDS};
use crate::dissemination::gossip::NEWS_BYTES_MAX;
use crate::dissemination::pieces::Source;
use crate::dissemination::wants::Ask;
use crate::id::SwimId;
use crate::membership::{Membership, Phase};
use crate::random::{jitter, sample};
use crate::swim::tempo::transmissions;
use crate::wire::codec::ping_number;
use crate::wire::entry::{Digest, Entry, Stamp};
use crate::wire::frame::{ANSWER_BYTES_MAX, Frame, PULL_MAX};
use crate::wire::packet::{News, PacketBuilder};
use crate::{Event, Identity, Member, NodeId, Output, Record, RoleName, Update};

/// How often a watched process sends a rumour to its daemon.
const TRANSMISSIONS_TO_DAEMON: u8 = 4;

impl Membership {
    /// Accepts a record if it is newer than the known one and its incarnation is not declared down.
    ///
    /// `news` means that the record came by gossip and is gossiped on; so is a record that comes from its own node.
    pub(crate) fn on_record(&mut self, from: NodeId, encoded: &[u8], news: bool) {
        let Some((identity, version)) = Record::peek(encoded) else {
            return;
        };
        if self.considers(from, identity, version)
            && let Some(record) = Record::decode(encoded)
        {
            let source = if news { Source::Gossip } else { Source::Link };
            self.on_whole(from, record, Some(Bytes::copy_from_slice(encoded)), source);
        }
    }

    /// Handles a peer's offer of a version of a record; returns whether that version is wanted.
    pub(crate) fn considers(&mut self, from: NodeId, identity: Identity, version: u64) -> bool {
        if self.phase == Phase::Over {
            return false;
        }
        let Identity { id, epoch, .. } = identity;
        if id == self.swim.identity().id() {
            self.on_own_record(identity, version);
            return false;
        }
        let stamp = Stamp { epoch, version };
        let is_wanted = self.is_wanted(Entry { id, stamp });
        if !is_wanted {
            // Anti-entropy sends only records of live nodes, so the sender is a witness that this one is alive.
            self.tombs.doubt(self.now, from, id, epoch);
            self.follow_daemon_verdicts(from, &[Entry { id, stamp }]);
        }
        is_wanted
    }

    /// Stores a wanted record, if the peer is believed and the incarnation is alive.
    pub(crate) fn on_whole(
        &mut self,
        from: NodeId,
        record: Record,
        encoded: Option<Bytes>,
        source: Source,
    ) {
        if !self.believes(from, &record, record.roles.keys()) {
            return self.on_disbelieved(from, Entry::of(&record), record.roles.keys(), source);
        }
        let identity = record.identity;
        let stored = self.registry.stamp(identity.id).map(|stamp| stamp.epoch);
        if stored != Some(identity.epoch) && self.live_epoch(identity.id) != Some(identity.epoch) {
            // The record itself announces the member, so SWIM need not gossip it too.
            self.swim.admit(self.now, SwimId(identity));
            self.settle();
            if self.live_epoch(identity.id) != Some(identity.epoch) {
                return;
            }
        }
        let event = match self.registry.put(record.clone(), encoded) {
            None => Event::Joined(record),
            Some(before) if before.identity.epoch == identity.epoch => {
                Event::Updated(Update::between(&before, &record))
            }
            Some(before) => Event::Replaced {
                before,
                after: record,
            },
        };
        self.on_stored(from, identity.id, source, event);
    }

    /// Handles a record that its sender may not publish.
    pub(crate) fn on_disbelieved<'a>(
        &mut self,
        from: NodeId,
        entry: Entry,
        roles: impl Iterator<Item = &'a RoleName>,
        source: Source,
    ) {
        if entry.id == from {
            self.note_refusal(from, roles);
        } else {
            // The record is fetched from another peer.
            self.on_hint(entry.id, entry, source == Source::Gossip);
        }
    }

    /// Whether a record would be accepted.
    fn is_wanted(&self, entry: Entry) -> bool {
        let Entry { id, stamp } = entry;
        // Most records are already known.
        if self.registry.stamp(id).is_some_and(|known| known >= stamp) {
            return false;
        }
        let live = self.live_epoch(id);
        id != self.registry.own().identity.id
            && self.tombs.epoch(id).is_none_or(|epoch| epoch < stamp.epoch)
            && live.is_none_or(|epoch| epoch <= stamp.epoch)
            && self.has_room_for(id)
    }

    /// Spreads a version of a member's record that was just stored, and reports it.
    pub(crate) fn on_stored(&mut self, from: NodeId, id: NodeId, source: Source, event: Event) {
        let Some(Member { record, .. }) = self.registry.member(id) else {
            return;
        };
        let entry = Entry::of(record);
        if self.live_epoch(id) != Some(entry.stamp.epoch) {
            // Only the successor's record is worth spreading.
            return self.tell(event);
        }
        let is_process = record.daemon() == Some(self.registry.own().identity.id);
        self.has_watchers |= record.is_watching;
        let is_relayed = self.wants.on_record(entry) || source != Source::Link;
        let is_first_hand = source != Source::Session && from == id;
        if is_relayed && !self.is_watched || is_first_hand && self.peers.daemon != Some(from) {
            let encoded = self.encoded_within(id, NEWS_BYTES_MAX);
            if source == Source::Session {
                // Sessions bring every version, at any rate.
                self.gossip.push_slowly(self.now, entry, encoded.as_deref());
            } else {
                self.gossip.push(self.now, entry, encoded.as_deref());
            }
        }
        self.join.on_stored(self.now, id);
        self.peers.set_process(id, is_process);
        self.tell(event);
        self.pass_record_down(id);
        if is_process {
            self.begin_watching();
        }
    }

    /// A node's record in one piece, if it has about `bytes_max` at most.
    pub(crate) fn encoded_within(&mut self, id: NodeId, bytes_max: usize) -> Option<Bytes> {
        self.registry.stored_mut(id)?.encoded_within(bytes_max)
    }

    pub(crate) fn on_hint(&mut self, from: NodeId, entry: Entry, relay: bool) {
        if self.is_wanted(entry) {
            self.wants.add_hint(self.now, entry, relay, from);
        }
    }

    /// Asks a peer for what is new in the records of these nodes.
    pub(crate) fn pull(&mut self, from: NodeId, ids: &[NodeId]) {
        let known = |&id: &NodeId| Entry {
            id,
            stamp: self.registry.stamp(id).unwrap_or_default(),
        };
        let frames = ids.chunks(PULL_MAX);
        let frames = frames.map(|ids| Frame::Pull(ids.iter().map(known).collect()).encode());
        self.send_frames(from, frames.collect());
    }

    pub(crate) fn on_digest(&mut self, from: NodeId, digest: Digest) {
        if digest != self.registry.digest() {
            if self.guest.is_some() {
                // Only the daemon's list shows a guest whom it has wrongly declared down.
                self.send_digest(from);
            }
            let known = antientropy::tell(&self.registry, ALL_IDS);
            self.send_frames(from, vec![known]);
        } else if !self.may(from).is_guest() {
            self.join.on_equal_digest();
        }
    }

    pub(crate) fn on_have(&mut self, from: NodeId, first: NodeId, last: NodeId, entries: &[Entry]) {
        let difference = antientropy::compare(&self.registry, first, last, entries);
        let mut room = *self.answered.entry(from).or_insert(ANSWER_BYTES_MAX);
        let frames = self.offer(difference.ours, &mut room);
        self.answered.insert(from, room);
        self.send_frames(from, frames);
        if self.may(from).is_guest() {
            return self.correct_guest(from, &difference.theirs);
        }
        self.follow_daemon_verdicts(from, &difference.theirs);
        let mut pull = Vec::new();
        let mut gone = Vec::new();
        for entry in difference.theirs {
            // If the peer lists a node that is declared down here, both should contact that node.
            let id = entry.id;
            let epoch = entry.stamp.epoch;
            gone.extend(self.tombs.doubt(self.now, from, id, epoch));
            if self.is_wanted(entry) {
                pull.push(entry.id);
            }
        }
        if !gone.is_empty() {
            self.send_frames(from, vec![Frame::Gone(gone).encode()]);
        }
        let unknown = pull.iter().filter(|id| self.registry.stamp(**id).is_none());
        self.join.on_list(self.now, unknown.copied());
        self.pull(from, &pull);
    }

    /// Sends news to a few random members, if a round is due.
    pub(crate) fn spread(&mut self) {
        if self.phase == Phase::Over || !self.gossip.begin_round(self.now) {
            return;
        }
        self.pass_own_record_down();
        let limit = self.transmissions();
        let side = self.registry.side();
        for to in self.gossip_targets(self.tempo.gossip_fanout, |_| true) {
            let Some(to) = self.registry.member(to).map(|to| to.record.identity) else {
                continue;
            };
            if !self.affords(to.id) {
                continue;
            }
            let mut packet = PacketBuilder::new(side, &[]);
            self.gossip.fill(&mut packet, limit);
            if !packet.is_empty() {
                self.outputs.push_back(Output::Datagram {
                    to,
                    bytes: packet.finish(),
                });
            }
        }
        // Without members no further round is scheduled; the record of the next member starts one.
        if self.registry.len() > 0 {
            self.gossip.end_round(self.now);
        }
    }

    /// How often a rumour is sent.
    pub(crate) fn transmissions(&self) -> u8 {
        if self.is_watched {
            TRANSMISSIONS_TO_DAEMON
        } else {
            transmissions(self.swim.probers())
        }
    }

    /// Draws up to `count` of the `wanted` members that are not spared.
    pub(crate) fn gossip_targets(
        &mut self,
        count: usize,
        wanted: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        match self.peers.working_daemon() {
            Some(daemon) => Vec::from_iter(wanted(daemon).then_some(daemon)),
            None if self.peers.is_out_of_handshakes || self.swim.has_few_witnesses() => sample(
                &mut self.rng,
                self.peers.others().filter(|id| wanted(*id)),
                count,
            ),
            None => self.registry.draw(&mut self.rng, count, |id| {
                !self.peers.spares(id) && wanted(id)
            }),
        }
    }

    /// Asks for records that are missing.
    pub(crate) fn fetch(&mut self) {
        for (id, ask) in self.wants.take_due(self.now) {
            if self.assemblies.is_arriving(self.now, id) {
                continue;
            }
            let asked = match ask {
                Ask::Source(source) => Some(source),
                Ask::Itself => Some(id),
                Ask::Anyone => None,
            };
            let to = asked
                .filter(|peer| self.peers.is_connected(*peer))
                .or_else(|| self.peers.any(&mut self.rng, Some(id)));
            if let Some(to) = to {
                self.pull(to, &[id]);
            }
        }
    }

    /// Starts anti-entropy with a random peer, if it is due.
    pub(crate) fn exchange(&mut self) {
        if self.next_exchange > self.now || self.is_watched {
            return;
        }
        self.begin_exchange();
        // A daemon starts no exchange with its processes, and they may have many other peers.
        let daemon = self
            .peers
            .working_daemon()
            .filter(|_| self.rng.random_bool(0.5));
        if let Some(to) = daemon.or_else(|| self.peers.any(&mut self.rng, None)) {
            self.send_digest(to);
        }
    }

    pub(crate) fn begin_exchange(&mut self) {
        let period = self.tempo.exchange_period * self.stride();
        self.next_exchange = self.now + period / 4 + jitter(&mut self.rng, period);
        self.greeted = 0;
        self.answered.clear();
        self.sent_large.clear();
    }

    /// Piggybacks a digest that is due soon on a probe, which goes to a random member anyway.
    /// An idle node then rarely sends a packet or wakes up just for anti-entropy.
    pub(crate) fn add_digest(&mut self, to: NodeId, swim: &[u8], packet: &mut PacketBuilder) {
        let soon = self.now + self.tempo.exchange_period / 2;
        if self.next_exchange <= soon
            && self.peers.is_connected(to)
            && ping_number(swim).is_some()
            && packet.add(&News::Digest(self.registry.digest()).encode())
        {
            self.begin_exchange();
        }
    }

    pub(crate) fn send_digest(&mut self, to: NodeId) {
        let bytes = Frame::Digest(self.registry.digest()).encode();
        self.outputs.push_back(Output::Frame { to, bytes });
    }
}
