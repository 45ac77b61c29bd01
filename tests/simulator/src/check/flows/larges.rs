//! Large payloads: a reader gets a prefix of what was sent, and is told once and correctly how the payload ended.
//!
//! The chunks of a large payload, and its end behind them, are checked like the messages of any flow, which they are.
//! So agreement on how far it came, and on whether it is complete, needs no check of its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};
use rolecast_protocol::{CallId, FlowId, InboxId, LargeEnd, Origin};

use super::super::incarnations::{IncarnationId, Incarnations, ProcessId, SeatId};
use super::super::violation::{Broken, Violation};
use super::{Cursor, Flow, Flows};
use crate::world::application::announcement;

/// The true state of a large payload.
#[derive(Debug)]
pub(super) struct Large {
    /// When it was announced. A member that is declared down after that may miss the rest, and later holders are not addressed.
    pub(super) announced_at: Time,
    /// The message that announced it.
    announced_by: Option<(FlowId, u64)>,
    /// Its length, if that was announced.
    length: Option<u64>,
    /// How it ended, if its sender came to its end.
    complete: Option<bool>,
    /// How it ended for its readers.
    ended: BTreeMap<SeatId, LargeEnd>,
}

impl Flows {
    /// A large payload was announced.
    pub(crate) fn announce(
        &mut self,
        incarnations: &Incarnations,
        now: Time,
        process: ProcessId,
        flow: FlowId,
        length: Option<u64>,
    ) {
        let incarnation = incarnations.incarnation_of(process);
        let said: Vec<(Bytes, Option<CallId>)> = announcement(flow)
            .into_messages()
            .map(|message| (message.payload, message.call))
            .collect();
        let first = (incarnation, FlowId(0));
        let last = (incarnation, FlowId(u32::MAX));
        let announced_by = self.flows.range(first..=last).find_map(|(_, flow)| {
            let sent = flow.sent.last().filter(|sent| sent.messages == said)?;
            Some((flow.id, sent.first))
        });
        let large = Large {
            announced_at: now,
            announced_by,
            length,
            complete: None,
            ended: BTreeMap::new(),
        };
        self.announced.insert((incarnation, flow), large);
    }

    /// Whether a reader was given what announces a flow; only that of a large payload is announced.
    pub(super) fn was_announced(&self, flow: &Flow, seat: SeatId) -> bool {
        let large = flow.large.as_ref();
        let Some((by, seq)) = large.and_then(|large| large.announced_by) else {
            return true;
        };
        let by = self.flows.get(&(flow.origin, by));
        by.is_none_or(|by| by.was_delivered(seat, seq))
    }

    /// The sender ends a large payload.
    pub(crate) fn end(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        flow: FlowId,
        complete: bool,
    ) {
        let key = (incarnations.incarnation_of(process), flow);
        let begun = self
            .flows
            .get_mut(&key)
            .and_then(|flow| flow.large.as_mut());
        if let Some(large) = begun.or_else(|| self.announced.get_mut(&key)) {
            large.complete = Some(complete);
        }
    }

    /// A reader was told how a large payload ended.
    pub(crate) fn large_ended(
        &mut self,
        incarnations: &mut Incarnations,
        process: ProcessId,
        inbox: InboxId,
        origin: Origin,
        id: FlowId,
        end: LargeEnd,
    ) -> Result<(), Broken> {
        let what = || format!("the end of {}'s flow {}", origin.node, id.0);
        let (seat, _) = incarnations.inbox(process, inbox, what)?;
        let incarnation = incarnations
            .find(origin)
            .ok_or_else(|| Broken::FromNowhere {
                what: format!("{} in epoch {}", origin.node, origin.epoch),
            })?;
        let max = self.large_bytes_max;
        let early = self.was_left_out_early((incarnation, id), incarnations.node_of(process), 1);
        let Some(flow) = self.flows.get_mut(&(incarnation, id)) else {
            return self.end_unbegun(incarnations, seat, incarnation, id, end);
        };
        let member = flow
            .sent
            .iter()
            .any(|s| s.members.binary_search(&seat).is_ok());
        if !member && end == LargeEnd::CutShort && incarnations.has_renewed(process) {
            // A payload that was addressed to an earlier incarnation ends with that incarnation.
            return Ok(());
        }
        if end == LargeEnd::Lagged && !early && !flow.was_ever_evicted(seat) {
            return Err(flow.end_wrong(incarnations, seat, end, "the reader was not left out"));
        }
        flow.end_for(incarnations, seat, end, max)
    }

    /// A reader was told how a large payload ended of which nothing was sent yet.
    fn end_unbegun(
        &mut self,
        incarnations: &Incarnations,
        seat: SeatId,
        incarnation: IncarnationId,
        id: FlowId,
        end: LargeEnd,
    ) -> Result<(), Broken> {
        let wrong = |truth| Broken::EndWrong {
            flow: id.0,
            origin: incarnations.name_of_incarnation(incarnation),
            told: format!("{end:?}"),
            got: 0,
            sent: 0,
            truth,
        };
        let Some(large) = self.announced.get_mut(&(incarnation, id)) else {
            return Err(wrong("it was never announced"));
        };
        if large.ended.insert(seat, end).is_some() {
            let flow = id.0;
            let origin = incarnations.name_of_incarnation(incarnation);
            return Err(Broken::EndedTwice { flow, origin });
        }
        let too_large = large.length > self.large_bytes_max;
        let reader = incarnations.seat(seat).incarnation;
        match end {
            LargeEnd::TooLarge if too_large => Ok(()),
            LargeEnd::TooLarge => Err(wrong("it is not too large")),
            LargeEnd::Lagged
                if self.was_left_out_early(
                    (incarnation, id),
                    incarnations.incarnation(reader).identity.id,
                    1,
                ) =>
            {
                Ok(())
            }
            LargeEnd::CutShort
                if incarnations.is_blemished(incarnation) || incarnations.is_blemished(reader) =>
            {
                Ok(())
            }
            LargeEnd::CutShort
                if incarnations.has_renewed(incarnations.incarnation(reader).process) =>
            {
                Ok(())
            }
            _ => Err(wrong("nothing of it was sent")),
        }
    }

    /// The sender was told that a node refused its large payload.
    pub(crate) fn large_refused(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        id: FlowId,
        node: NodeId,
    ) -> Result<(), Broken> {
        let incarnation = incarnations.incarnation_of(process);
        let max = self.large_bytes_max;
        let too_large = match self.flows.get(&(incarnation, id)) {
            Some(flow) => flow.is_too_large(max),
            None => self
                .announced
                .get(&(incarnation, id))
                .is_some_and(|l| l.length > max),
        };
        if !too_large {
            let flow = id.0;
            let by = node.to_string();
            return Err(Broken::NeverRefused { flow, by });
        }
        let receipt = self.receipts.entry((process, id)).or_default();
        receipt.excuse(node);
        Ok(())
    }

    /// The sender was told that everyone has all of its large payload, or is excused.
    pub(crate) fn large_over(&mut self, process: ProcessId, flow: FlowId) -> Result<(), Broken> {
        self.shut.remove(&(process, flow));
        let Some(receipt) = self.receipts.get_mut(&(process, flow)) else {
            return Ok(());
        };
        let (settled, sent) = receipt.end();
        if settled < sent {
            let flow = flow.0;
            return Err(Broken::OverEarly {
                flow,
                settled,
                sent,
            });
        }
        Ok(())
    }

    /// A reader of a large payload that waits for ever.
    pub(crate) fn never_ended(&self, incarnations: &Incarnations, now: Time) -> Option<Violation> {
        let flows = self.flows.values().filter(|flow| flow.large.is_some());
        flows.into_iter().find_map(|flow| {
            let waiting = flow.cursors.iter().find(|(id, cursor)| {
                let seat = incarnations.seat(**id);
                let since = flow
                    .sent
                    .first()
                    .map_or(Time::ZERO, |sent| sent.addressed_at);
                !flow.has_ended(**id)
                    && cursor.passed > 0
                    && seat.open
                    && incarnations.is_due(seat.incarnation, since)
            });
            let broken = Broken::NeverEnded {
                flow: flow.id.0,
                origin: incarnations.name_of_incarnation(flow.origin),
            };
            let (&seat, _) = waiting?;
            let node = incarnations.name_of_seat(seat);
            Some(Violation {
                at: now,
                node,
                broken,
            })
        })
    }
}

impl Flow {
    /// Whether what is sent next is the end, for which there is always room.
    pub(super) fn is_ending(&self) -> bool {
        self.large.as_ref().is_some_and(|l| l.complete.is_some())
    }

    fn sent_bytes(&self) -> u64 {
        let ended = self.large.as_ref().is_some_and(|l| l.complete.is_some());
        // The last one is the end.
        let chunks = self.sent.len() - usize::from(ended);
        let messages = self.sent[..chunks].iter().flat_map(|sent| &sent.messages);
        messages.map(|(payload, _)| payload.len() as u64).sum()
    }

    fn is_too_large(&self, max: Option<u64>) -> bool {
        let announced = self.large.as_ref().and_then(|large| large.length);
        max.is_some_and(|max| announced.unwrap_or(0).max(self.sent_bytes()) > max)
    }

    /// Whether this reader refused it.
    pub(super) fn was_refused(&self, seat: SeatId) -> bool {
        let large = self.large.as_ref();
        large.is_some_and(|large| large.ended.get(&seat) == Some(&LargeEnd::TooLarge))
    }

    /// Whether this reader was told how it ended.
    pub(super) fn has_ended(&self, seat: SeatId) -> bool {
        let large = self.large.as_ref();
        large.is_some_and(|large| large.ended.contains_key(&seat))
    }

    /// Nothing comes after the end.
    pub(super) fn check_chunk(
        &self,
        incarnations: &Incarnations,
        seat: SeatId,
        seq: u64,
    ) -> Result<(), Broken> {
        if self.has_ended(seat) {
            let message = self.name(incarnations, seq);
            return Err(Broken::AfterEnd { message });
        }
        Ok(())
    }

    fn end_wrong(
        &self,
        incarnations: &Incarnations,
        seat: SeatId,
        end: LargeEnd,
        truth: &'static str,
    ) -> Broken {
        Broken::EndWrong {
            flow: self.id.0,
            origin: incarnations.name_of_incarnation(self.origin),
            told: format!("{end:?}"),
            got: self.cursors.get(&seat).map_or(0, |cursor| cursor.passed),
            sent: self.last,
            truth,
        }
    }

    fn end_for(
        &mut self,
        incarnations: &Incarnations,
        seat: SeatId,
        end: LargeEnd,
        max: Option<u64>,
    ) -> Result<(), Broken> {
        let flow = self.id.0;
        let origin = incarnations.name_of_incarnation(self.origin);
        let passed = self.cursors.get(&seat).map_or(0, |cursor| cursor.passed);
        if self.has_ended(seat) {
            return Err(Broken::EndedTwice { flow, origin });
        }
        let said = self.large.as_ref().and_then(|large| large.complete);
        let all = passed + 1 == self.last;
        let since = self
            .sent
            .first()
            .map_or(Time::ZERO, |sent| sent.addressed_at);
        let reader = incarnations.seat(seat).incarnation;
        let both_well =
            incarnations.is_correct(self.origin, since) && incarnations.is_correct(reader, since);
        let truth = match end {
            LargeEnd::Complete if said != Some(true) => Some("its sender did not end it so"),
            LargeEnd::Complete if !all => Some("it had not got all"),
            LargeEnd::Complete if self.is_too_large(max) => Some("it is too large"),
            LargeEnd::CutShort if said == Some(false) && all => None,
            LargeEnd::CutShort if both_well => Some("both stayed up"),
            LargeEnd::TooLarge if !self.is_too_large(max) => Some("it is not too large"),
            _ => None,
        };
        if let Some(truth) = truth {
            return Err(self.end_wrong(incarnations, seat, end, truth));
        }
        if let Some(large) = &mut self.large {
            large.ended.insert(seat, end);
        }
        let as_sent = match end {
            LargeEnd::Complete => said == Some(true),
            LargeEnd::CutShort => said == Some(false),
            LargeEnd::TooLarge | LargeEnd::Lagged => false,
        };
        if all && as_sent {
            let cursor = self.cursors.entry(seat).or_default();
            cursor.passed = self.last;
            cursor.end = Some(self.last);
            cursor.take_end();
        }
        Ok(())
    }
}

impl Cursor {
    /// A reader that has taken the last chunk, and was told that it is the last, has taken the end.
    pub(super) fn take_end(&mut self) {
        if self.end == Some(self.consumed + 1) {
            self.consumed += 1;
        }
    }
}
