//! Flows that keep the last message of each key for slow members: they never wait, leave out nothing but what a later message supersedes, and say so at both ends.

use std::collections::BTreeMap;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::{FlowId, LagReason, Lagged, Seq};

use super::super::incarnations::{Incarnations, ProcessId, SeatId};
use super::super::violation::Broken;
use super::{Flow, FlowName, Flows, SlowMember};

/// A member that lags.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lag {
    pub(super) seat: SeatId,
    /// It had acknowledged everything up to here.
    after: u64,
    /// The last message that was sent to it.
    pub(super) upto: u64,
    /// From which message on it was sent everything again.
    pub(super) back: Option<u64>,
}

impl Flows {
    /// A process has opened a flow that keeps the last message of each key for slow members.
    pub(crate) fn keeps_last(&mut self, process: ProcessId, flow: FlowId) {
        self.keeping.insert((process, flow));
    }

    /// The sender stops waiting for a member, and keeps the last message of each key for it.
    pub(crate) fn lags(
        &mut self,
        incarnations: &Incarnations,
        member: SlowMember,
    ) -> Result<(), Broken> {
        let SlowMember {
            sender: process,
            flow: id,
            node,
            after,
            upto,
        } = member;
        let keeps = self.keeping.contains(&(process, id));
        let window = self.window_bytes.unwrap_or(0);
        let wrong = |what| Broken::EvictedWrongly {
            node: node.to_string(),
            flow: id.0,
            what,
        };
        if !keeps {
            return Err(wrong("everything is kept for it"));
        }
        let name = (incarnations.incarnation_of(process), id);
        self.take_back_early(name, node);
        let flow = self.flows.get(&name);
        let seat = flow.and_then(|flow| flow.seat_of(incarnations, node));
        let Some(seat) = seat.filter(|&seat| {
            // The event may concern a later registration, to which the sender has sent nothing yet.
            !incarnations.is_held_again(seat)
                || after < upto
                || !self.may_be_full(incarnations, process, node)
        }) else {
            let may = self.leave_out_early(incarnations, member);
            return may.then_some(()).ok_or_else(|| wrong("it is no member"));
        };
        let shut = flow.map(|flow| self.in_flight(incarnations, flow, seat, after, upto));
        if shut < Some(window) && !self.may_be_full(incarnations, process, node) {
            return Err(wrong("its window is open"));
        }
        let flow = self.flows.get_mut(&name).expect("it was just found");
        flow.lags.push(Lag {
            seat,
            after: after.0,
            upto: upto.0,
            back: None,
        });
        Ok(())
    }

    /// A batch was sent, so members that lagged before anything was addressed to them have a seat from here on.
    pub(super) fn lag_from_the_first(&mut self, incarnations: &Incarnations, name: FlowName) {
        for (node, after) in self.left_out_early(name) {
            let flow = self.flows.get_mut(&name).expect("something was sent");
            let Some(seat) = flow.seat_of(incarnations, node) else {
                continue;
            };
            flow.lags.push(Lag {
                seat,
                after,
                upto: after,
                back: None,
            });
            self.take_back_early(name, node);
        }
    }

    /// The sender resumes sending everything to a member; returns whether that member lagged.
    pub(super) fn caught_up(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        id: FlowId,
        node: NodeId,
        start: Seq,
    ) -> bool {
        let flow = self
            .flows
            .get_mut(&(incarnations.incarnation_of(process), id));
        let lag = flow.and_then(|flow| {
            let mut lags = flow.lags.iter_mut().rev();
            lags.find(|lag| {
                incarnations
                    .incarnation(incarnations.seat(lag.seat).incarnation)
                    .identity
                    .id
                    == node
            })
        });
        match lag {
            Some(lag) if lag.back.is_none() => {
                lag.back = Some(start.0);
                true
            }
            _ => false,
        }
    }

    /// The sender was told that a member does not get these messages.
    pub(crate) fn superseded(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        id: FlowId,
        node: NodeId,
        first: Seq,
        last: Seq,
    ) -> Result<(), Broken> {
        let wrong = |what| Broken::EvictedWrongly {
            node: node.to_string(),
            flow: id.0,
            what,
        };
        let flow = self
            .flows
            .get_mut(&(incarnations.incarnation_of(process), id));
        let flow = flow.ok_or_else(|| wrong("nothing was sent"))?;
        let lags = |seat: &SeatId| flow.lags.iter().any(|lag| lag.seat == *seat);
        let seat = flow.seat_of(incarnations, node).filter(lags);
        let seat = seat.ok_or_else(|| wrong("something is left out for one that does not lag"))?;
        flow.left_out.push((seat, first.0, last.0));
        Ok(())
    }

    /// An inbox was told that later messages have the same keys as these, and that it does not get these.
    pub(super) fn check_superseded(
        flow: &Flow,
        seat: SeatId,
        lagged: Lagged,
        kept_bytes: Option<usize>,
    ) -> Result<(), Broken> {
        let first = lagged.first.0;
        let last = lagged.last.0;
        let wrong = Err(Broken::LaggedWrong { lagged });
        let told = flow.was_told_of(seat, first, last) || first > last || last > flow.last;
        let mut lags = flow.lags.iter().filter(|lag| lag.seat == seat);
        if told || !lags.any(|lag| lag.upto < first) {
            return wrong;
        }
        let due: Vec<u64> = flow.due(seat, first, last).collect();
        let superseded =
            |&seq: &u64| flow.has_successor(seq) || flow.was_displaced(seq, kept_bytes);
        if !due.iter().all(superseded) {
            return wrong;
        }
        if !due.iter().all(|&seq| flow.was_left_out(seat, seq)) {
            return Err(Broken::SupersededUntold { lagged });
        }
        Ok(())
    }
}

impl Flow {
    /// The registration of a node that was addressed last.
    pub(super) fn seat_of(&self, incarnations: &Incarnations, node: NodeId) -> Option<SeatId> {
        let members = self.sent.last()?.members.iter();
        let mut members = members.copied();
        members.find(|&seat| {
            incarnations
                .incarnation(incarnations.seat(seat).incarnation)
                .identity
                .id
                == node
        })
    }

    fn key_of(&self, seq: u64) -> Option<&Bytes> {
        let sent = &self.sent[self.batch_of(seq)?];
        sent.keys.get((seq - sent.first) as usize)
    }

    /// Whether a later message was sent with the same key.
    fn has_successor(&self, seq: u64) -> bool {
        let key = self.key_of(seq);
        (seq + 1..=self.last)
            .any(|later| self.key_of(later).unwrap_or(&NO_KEY) == key.unwrap_or(&NO_KEY))
    }

    /// Whether the last messages of each key, from this one on, may have been more than its sender keeps.
    fn was_displaced(&self, seq: u64, kept_bytes: Option<usize>) -> bool {
        let mut largest: BTreeMap<&Bytes, usize> = BTreeMap::new();
        for sent in self.overlapping(seq, self.last) {
            for (index, (payload, _)) in sent.messages.iter().enumerate() {
                let key = sent.keys.get(index).unwrap_or(&NO_KEY);
                let bytes = largest.entry(key).or_default();
                let headers = sent.headers.get(index).map_or(0, |h| h.encoded().len());
                *bytes = (payload.len() + headers).max(*bytes);
            }
        }
        let each = |(key, bytes): (&Bytes, usize)| key.len() + bytes + KEPT_BYTES;
        let most: usize = largest.into_iter().map(each).sum();
        kept_bytes.is_some_and(|kept| most > kept)
    }

    /// Whether the sender was told that a seat does not get a message.
    pub(super) fn was_left_out(&self, seat: SeatId, seq: u64) -> bool {
        let mut left_out = self.left_out.iter();
        left_out.any(|&(of, first, last)| of == seat && (first..=last).contains(&seq))
    }

    /// Whether an inbox was told that a message is superseded.
    pub(super) fn was_superseded(&self, seat: SeatId, seq: u64) -> bool {
        let cursor = self.cursors.get(&seat);
        let superseded = cursor.map_or(&[][..], |cursor| &cursor.superseded);
        superseded.iter().any(|&(a, b)| (a..=b).contains(&seq))
    }

    /// Whether a seat lagged while a message was in flight to it, or when the message was sent to the others.
    pub(super) fn lagged(&self, seat: SeatId, seq: u64) -> bool {
        let mut lags = self.lags.iter().filter(|lag| lag.seat == seat);
        lags.any(|lag| lag.after < seq && lag.back.is_none_or(|back| seq < back))
    }

    /// Whether the last thing that a seat was told of the flow is that something is lost.
    pub(super) fn ends_with_gap(&self, seat: SeatId) -> bool {
        self.cursors.get(&seat).is_some_and(|cursor| {
            let ends = |&(_, last): &(u64, u64)| last == cursor.passed;
            cursor.gaps.last().is_some_and(ends) && !cursor.superseded.last().is_some_and(ends)
        })
    }
}

/// Whether the notice says that later messages superseded these.
pub(super) fn is_superseded(lagged: Lagged) -> bool {
    lagged.reason == LagReason::Superseded
}

/// What a message that is kept takes up at most beside its key and its payload.
const KEPT_BYTES: usize = 256;

static NO_KEY: Bytes = Bytes::new();
