//! Sending and applying the differences between versions of a record.
//!
//! A small record travels whole. Of a larger one, peers get a hint, and pull what has changed since the version that they have.

use std::time::Duration;

use bytes::Bytes;

use crate::dissemination::pieces::{self, Source};
use crate::dissemination::stored::WHOLE_BYTES_MAX;
use crate::membership::Membership;
use crate::record::difference::Difference;
use crate::wire::entry::{Entry, Stamp};
use crate::wire::frame::{ANSWER_BYTES_MAX, Frame, PULL_MAX, Piece};
use crate::{Event, NodeId, RoleName, Time};

/// A difference counts as at most this part of a peer's allowance, so that changes can follow even the largest record.
const COST_BYTES_MAX: usize = ANSWER_BYTES_MAX / 4;

/// A peer that asks again within this time has asked before the answer came, as one that joins does.
const CROSSING: Duration = Duration::from_millis(200);

/// A version of a record that a peer was sent in full.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentRecord {
    stamp: Stamp,
    at: Time,
}

impl Membership {
    /// The frames for a peer that lacks the current records of these nodes: the small ones, and hints at the others.
    pub(crate) fn offer(
        &mut self,
        ids: impl IntoIterator<Item = NodeId>,
        room: &mut usize,
    ) -> Vec<Bytes> {
        let mut records = Vec::new();
        let mut hints = Vec::new();
        for id in ids {
            match self.encoded_within(id, WHOLE_BYTES_MAX) {
                Some(encoded) => records.push(encoded),
                None => hints.extend(self.registry.stamp(id).map(|stamp| Entry { id, stamp })),
            }
        }
        let mut frames = Frame::records(records.iter(), room);
        for hint in hints {
            let frame = Frame::Hint(hint).encode();
            let Some(left) = room.checked_sub(frame.len()) else {
                break;
            };
            *room = left;
            frames.push(frame);
        }
        frames
    }

    /// Answers a peer that has these versions of records.
    pub(crate) fn answer(&mut self, to: NodeId, known: &[Entry]) {
        let mut room = *self.answered.entry(to).or_insert(ANSWER_BYTES_MAX);
        let mut records = Vec::new();
        for &Entry { id, stamp } in known.iter().take(PULL_MAX) {
            if room == 0 || self.registry.stamp(id) <= Some(stamp) {
                continue;
            }
            if let Some(encoded) = self.encoded_within(id, WHOLE_BYTES_MAX) {
                records.push(encoded);
            } else if let Some(stored) = self.registry.stored_mut(id) {
                let sent = self.sent_large.get(&(to, id));
                let sent = sent.filter(|sent| self.now.since(sent.at) < CROSSING);
                let difference = stored.since(sent.map_or(stamp, |sent| sent.stamp.max(stamp)));
                if difference.base == Difference::WHOLE {
                    let stamp = Entry::of(stored.record()).stamp;
                    self.sent_large.insert(
                        (to, id),
                        SentRecord {
                            stamp,
                            at: self.now,
                        },
                    );
                }
                let frames = pieces::cut(difference);
                let bytes: usize = frames.iter().map(Bytes::len).sum();
                room = room.saturating_sub(bytes.min(COST_BYTES_MAX));
                self.send_frames(to, frames);
            }
        }
        let frames = Frame::records(records.iter(), &mut room);
        self.send_frames(to, frames);
        self.answered.insert(to, room);
    }

    /// Handles a frame in which a peer sends the changes of its own record ahead of a message.
    pub(crate) fn on_changes(&mut self, from: NodeId, bytes: &[u8]) {
        if let Some(Frame::Difference(piece)) = Frame::decode(bytes)
            && piece.difference.identity.id == from
        {
            self.on_piece(from, *piece, Source::Session);
        }
    }

    pub(crate) fn on_piece(&mut self, from: NodeId, piece: Piece, source: Source) {
        let Difference {
            identity, version, ..
        } = piece.difference;
        if piece.difference.base == Difference::WHOLE && !self.may(from).is_guest() {
            self.join.on_piece(self.now);
        }
        // A session delivers an incarnation's messages until its successor's record arrives, so the changes ahead of them count too.
        let known = self.registry.stamp(identity.id);
        let precedes_message = source == Source::Session
            && known.is_some_and(|known| known.epoch == identity.epoch && known.version < version);
        if !self.considers(from, identity, version) && !precedes_message {
            return self.assemblies.remove((from, source));
        }
        let Some(difference) = self.assemblies.add(self.now, (from, source), piece) else {
            return;
        };
        if difference.base != Difference::WHOLE {
            self.apply(from, difference, source);
        } else if let Some(record) = difference.into_record() {
            self.on_whole(from, record, None, source);
        }
    }

    /// Applies a difference that is newer than the stored record, or fetches the record if versions in between are missing.
    fn apply(&mut self, from: NodeId, difference: Difference, source: Source) {
        let id = difference.identity.id;
        let epoch = difference.identity.epoch;
        let version = difference.version;
        let stamp = Stamp { epoch, version };
        let entry = Entry { id, stamp };
        let known = self.registry.member(id).map(|member| &member.record);
        let known =
            known.filter(|known| known.identity.epoch == epoch && known.version >= difference.base);
        let Some(known) = known else {
            return self.on_hint(from, entry, false);
        };
        let Ok(head) = difference.decode_head() else {
            return;
        };
        if !known.admits(&difference.roles) {
            return;
        }
        // What is checked has to be what is stored.
        let head = head.filter(|head| head.at > known.version);
        let after = head.as_ref().map_or(known, |head| &head.to);
        let changed = difference.roles.iter();
        let held = changed.filter(|(_, state)| state.to.held.is_some());
        let mut held: Vec<RoleName> = held.map(|(name, _)| name.clone()).collect();
        if after.may() != known.may() {
            let is_kept = |name: &&RoleName| {
                let change = difference.roles.get(*name);
                change.is_none_or(|change| change.at <= known.version)
            };
            held.extend(known.roles.keys().filter(is_kept).cloned());
        }
        if !self.believes(from, after, held.iter()) {
            return self.on_disbelieved(from, entry, held.iter(), source);
        }
        if let Some(update) = self.registry.apply(id, version, head, difference.roles) {
            self.on_stored(from, id, source, Event::Updated(update));
        }
    }
}
