//! What is in flight: frames in order, stream by stream, and datagrams.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Schedule, Time};
use rolecast_protocol::{LinkId, StreamKind};

use super::{EndId, EndState, Network};
use crate::report::film::Stamp;
use crate::world::Happening;

/// A frame in flight.
#[derive(Debug)]
pub(super) struct Packet {
    due: Time,
    /// The handle by which a film finds it again.
    stamp: Stamp,
    bytes: Bytes,
}

/// Frames of one stream in flight to one end.
#[derive(Debug, Default)]
pub(super) struct Pipe {
    pub(super) frames: VecDeque<Packet>,
    last_sent: Time,
    last_due: Time,
    waiting: bool,
}

/// In a mesh of more nodes, empty pipes free their buffers.
const LARGE: usize = 256;

impl Network {
    /// Sends one frame from this end.
    pub(crate) fn send(
        &mut self,
        schedule: &mut Schedule<Happening>,
        from: EndId,
        stream_kind: StreamKind,
        bytes: Bytes,
        stamp: Stamp,
    ) {
        let now = schedule.now();
        let sender = self.end(from);
        if sender.closing || !matches!(sender.state, EndState::Up(_)) {
            return;
        }
        let from_slot = sender.party.slot;
        let to_slot = sender.peer_slot;
        let to = from.other();
        let up_at = self.end(to).up_at;
        if self.end(to).state == EndState::Down {
            self.note_unwritten(schedule, from, stream_kind, bytes.len(), now);
            return;
        }
        let joined = self.end_mut(to).pipe(stream_kind).joined(now);
        let through = self.squeezed(now, (from_slot, to_slot), bytes.len());
        self.note_unwritten(schedule, from, stream_kind, bytes.len(), through);
        let due = match joined {
            // What is sent together travels together.
            Some(due) => due.max(through),
            None => through + self.latency(from_slot, to_slot) + self.held_up(from_slot, to_slot),
        };
        let pipe = self.end_mut(to).pipe(stream_kind);
        pipe.last_due = due.max(pipe.last_due).max(up_at);
        pipe.last_sent = now;
        let due = pipe.last_due;
        pipe.frames.push_back(Packet { due, stamp, bytes });
        if !pipe.waiting {
            pipe.waiting = true;
            schedule.put(
                pipe.last_due,
                Happening::Arrive {
                    end: to,
                    stream_kind,
                },
            );
        }
    }

    /// The next frame that is due at this end, if the path carries it; else the time will come.
    pub(crate) fn arrive(
        &mut self,
        schedule: &mut Schedule<Happening>,
        to: EndId,
        stream_kind: StreamKind,
    ) -> Option<(LinkId, Bytes, Stamp)> {
        let EndState::Up(link) = self.end(to).state else {
            return None;
        };
        let (from_slot, to_slot) = self.edge_to(to);
        if self.is_cut(from_slot, to_slot) {
            self.end_mut(to).pipe(stream_kind).waiting = false;
            return None;
        }
        let large = self.slots > LARGE;
        let pipe = self.end_mut(to).pipe(stream_kind);
        match pipe.frames.front().map(|packet| packet.due) {
            Some(due) if due <= schedule.now() => {
                let packet = pipe.frames.pop_front()?;
                Some((link, packet.bytes, packet.stamp))
            }
            Some(due) => {
                schedule.put(
                    due,
                    Happening::Arrive {
                        end: to,
                        stream_kind,
                    },
                );
                None
            }
            None => {
                pipe.waiting = false;
                if large {
                    // Most of a million links carry a few frames and then nothing.
                    pipe.frames = VecDeque::new();
                }
                None
            }
        }
    }

    /// Sends one datagram from this end; says how often it arrives.
    pub(crate) fn send_datagram(
        &mut self,
        schedule: &mut Schedule<Happening>,
        from: EndId,
        bytes: Bytes,
        stamp: Stamp,
    ) -> usize {
        let sender = self.end(from);
        let to = from.other();
        if sender.closing || !matches!(sender.state, EndState::Up(_)) {
            return 0;
        }
        let edge = (sender.party.slot, sender.peer_slot);
        let up_at = self.end(to).up_at;
        let arrivals = self.datagram_arrives(schedule.now(), edge, bytes.len());
        for due in arrivals.into_iter().flatten() {
            let bytes = bytes.clone();
            schedule.put(
                due.max(up_at),
                Happening::Datagram {
                    end: to,
                    bytes,
                    stamp,
                },
            );
        }
        arrivals.iter().flatten().count()
    }

    /// The bytes of each stream that this end's transport has taken on since it last said so.
    pub(crate) fn written(&mut self, end: EndId) -> Option<(LinkId, [usize; 3])> {
        let from = self.end(end).party.slot;
        let to = self.end(end.other()).party.slot;
        let held = self.is_cut(from, to) && !self.links[end.link as usize].cushioned;
        let entry = self.end_mut(end);
        entry.writing = false;
        let EndState::Up(link) = entry.state else {
            return None;
        };
        if held || entry.unwritten == [0; 3] {
            return None;
        }
        Some((link, std::mem::take(&mut entry.unwritten)))
    }

    /// Loses all but a prefix of what is in flight to this end.
    pub(crate) fn truncate(&mut self, end: EndId) {
        let lengths = self.end(end).pipes.each_ref().map(|pipe| pipe.frames.len());
        let (from, to) = self.edge_to(end);
        let chance = self.chance(from, to);
        let keep = lengths.map(|len| if len == 0 { 0 } else { chance.index(len + 1) });
        for (pipe, keep) in self.end_mut(end).pipes.iter_mut().zip(keep) {
            pipe.frames.truncate(keep);
        }
    }

    /// Whether something is in flight to this end.
    pub(crate) fn is_carrying(&self, end: EndId) -> bool {
        let mut pipes = self.end(end).pipes.iter();
        pipes.any(|pipe| !pipe.frames.is_empty())
    }

    /// When the last frame in flight to this end is due.
    pub(crate) fn last_due(&self, end: EndId) -> Time {
        let entry = self.end(end);
        let last = |pipe: &Pipe| pipe.frames.back().map_or(Time::ZERO, |packet| packet.due);
        let last = entry.pipes.iter().map(last).max();
        last.map_or(entry.up_at, |last| last.max(entry.up_at))
    }

    /// What waited at this end for its path moves again.
    ///
    /// What was lost is sent again after a while; what was only held (`jam`) comes at once.
    pub(crate) fn resume(&mut self, schedule: &mut Schedule<Happening>, end: EndId, jam: bool) {
        let (from, to) = self.edge_to(end);
        let delay_us = self.chance(from, to).between(0, 300_000);
        let again = schedule.now() + Duration::from_micros(if jam { 0 } else { delay_us });
        for stream_kind in StreamKind::ALL {
            let pipe = self.end_mut(end).pipe(stream_kind);
            if !pipe.waiting && !pipe.frames.is_empty() {
                pipe.waiting = true;
                pipe.last_due = pipe.last_due.max(again);
                for packet in &mut pipe.frames {
                    packet.due = again.max(packet.due);
                }
                schedule.put(again, Happening::Arrive { end, stream_kind });
            }
        }
        let sender = end.other();
        if self.end(sender).unwritten != [0; 3] {
            self.note_unwritten(schedule, sender, StreamKind::Data, 0, schedule.now());
        }
    }

    /// What waited in a narrow path's queue for a long time is through soon, because the path is wide again.
    pub(crate) fn widen(&mut self, schedule: &mut Schedule<Happening>, end: EndId) {
        let (from, to) = self.edge_to(end);
        let soon = schedule.now() + self.latency(from, to);
        for stream_kind in StreamKind::ALL {
            let pipe = self.end_mut(end).pipe(stream_kind);
            if pipe.last_due <= soon || pipe.frames.is_empty() {
                continue;
            }
            pipe.last_due = soon;
            for packet in &mut pipe.frames {
                packet.due = soon.min(packet.due);
            }
            if pipe.waiting {
                schedule.put(soon, Happening::Arrive { end, stream_kind });
            }
        }
        let sender = end.other();
        if self.end(sender).writing {
            schedule.put(soon, Happening::Written { end: sender });
        }
    }

    /// Bytes handed in at this end are taken on soon, or when the path's narrow part has let them through.
    fn note_unwritten(
        &mut self,
        schedule: &mut Schedule<Happening>,
        end: EndId,
        stream_kind: StreamKind,
        bytes: usize,
        through: Time,
    ) {
        if stream_kind == StreamKind::Control {
            return;
        }
        let (to, from) = self.edge_to(end);
        let written_us = self.shape.written_us;
        let delay = self.chance(from, to).micros(0, written_us);
        let entry = self.end_mut(end);
        entry.unwritten[stream_kind as usize] += bytes;
        if !entry.writing {
            entry.writing = true;
            schedule.put(
                through.max(schedule.now()) + delay,
                Happening::Written { end },
            );
        }
    }
}

impl Pipe {
    /// When what was sent at this same moment is due.
    fn joined(&self, now: Time) -> Option<Time> {
        (self.last_sent == now && !self.frames.is_empty()).then_some(self.last_due)
    }
}
