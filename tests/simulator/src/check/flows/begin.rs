//! Where an inbox begins with a flow: no receiver mistakes the middle of a flow for its beginning.
//!
//! An inbox may ask for a replay of messages that were sent before it began.
//! It gets no more than it asked for and no less than the sender keeps, and then what follows, without a hole or a duplicate.

use rolecast_protocol::{Dissemination, InboxId, Order, Started};

use super::super::incarnations::{Incarnations, ProcessId, SeatId};
use super::super::violation::Broken;
use super::{Flow, FlowName, Flows};

impl Flows {
    /// An inbox was told from which message on it gets a flow.
    pub(crate) fn begin(
        &mut self,
        incarnations: &mut Incarnations,
        process: ProcessId,
        inbox: InboxId,
        started: Started,
    ) -> Result<(), Broken> {
        let (seat, role) = incarnations.inbox(process, inbox, || format!("{started:?}"))?;
        let wrong = Broken::StartWrong { started, role };
        let Some(incarnation) = incarnations.find(started.origin) else {
            return Err(wrong);
        };
        let first = started.first.0;
        let flow = self.flows.get(&(incarnation, started.flow));
        // Of a flow in which nothing was sent, nothing was sent before.
        if flow.is_some_and(|flow| {
            flow.missing(seat, 1, first.saturating_sub(1))
                .next()
                .is_some()
        }) {
            return Err(wrong);
        }
        let has_had_first = |flow: &Flow| {
            let is_due = flow.due(seat, first, first).next().is_some();
            is_due && flow.missing(seat, first, first).next().is_none()
        };
        if flow.is_some_and(has_had_first) {
            return Err(wrong);
        }
        self.begin_with_past(
            (incarnation, started.flow),
            seat,
            process,
            inbox,
            started,
            wrong,
        )?;
        self.begun
            .insert((incarnation, started.flow, process, inbox));
        let sender = incarnations.incarnation(incarnation).process;
        self.told_first
            .insert((sender, started.flow, process, inbox, first));
        Ok(())
    }

    /// Checks that a receiver was told where it begins, if its first message from an incarnation follows one that was not addressed to it.
    pub(super) fn check_begun(
        &mut self,
        incarnations: &Incarnations,
        seat: SeatId,
        name: FlowName,
    ) -> Result<(), Broken> {
        let (incarnation, id) = name;
        let (process, inbox) = incarnations.place_of(seat);
        if id.is_large() || !self.begun.insert((incarnation, id, process, inbox)) {
            return Ok(());
        }
        let flow = &self.flows[&(incarnation, id)];
        let first = flow.due(seat, 1, flow.last).next().unwrap_or(1);
        let told = (
            incarnations.incarnation(incarnation).process,
            id,
            process,
            inbox,
            first,
        );
        let is_told = first == 1 || self.told_first.contains(&told);
        if !is_told && !self.was_due(incarnations, process, inbox, name, first - 1) {
            let message = flow.name(incarnations, first);
            return Err(Broken::StartUntold { message });
        }
        Ok(())
    }

    /// Whether a message was due to an inbox, in any incarnations of the two processes, or the inbox was too slow for it, which is reported separately.
    fn was_due(
        &self,
        incarnations: &Incarnations,
        process: ProcessId,
        inbox: InboxId,
        name: FlowName,
        seq: u64,
    ) -> bool {
        let (incarnation, id) = name;
        let receipt = self
            .receipts
            .get(&(incarnations.incarnation(incarnation).process, id));
        let senders = receipt
            .into_iter()
            .flat_map(|receipt| &receipt.incarnations);
        let mut flows = senders.filter_map(|&incarnation| self.flows.get(&(incarnation, id)));
        let sent = flows.find_map(|flow| Some((flow, &flow.sent[flow.batch_of(seq)?])));
        sent.is_some_and(|(flow, sent)| {
            let members = sent.members.iter().copied();
            let asked = |(_, past): &(&SeatId, &(u64, u64))| (past.0..=past.1).contains(&seq);
            let past = flow.past.iter().filter(asked).map(|(&seat, _)| seat);
            let mut seats = members.chain(past).chain(flow.evicted_seats());
            seats.any(|seat| incarnations.place_of(seat) == (process, inbox))
                || self.was_left_out_early((flow.origin, id), incarnations.node_of(process), seq)
        })
    }
}

impl Flows {
    /// An inbox asks for a replay of this many messages of each flow.
    pub(crate) fn asks_for_past(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        inbox: InboxId,
        messages: u32,
    ) {
        self.note_past(incarnations, process, inbox);
        self.asked.insert((process, inbox), messages.into());
    }

    /// An inbox was told where it begins with a flow and how much is replayed; the replayed messages are due to it from here on.
    pub(super) fn begin_with_past(
        &mut self,
        name: FlowName,
        seat: SeatId,
        process: ProcessId,
        inbox: InboxId,
        started: Started,
        wrong: Broken,
    ) -> Result<(), Broken> {
        let place = (process, inbox);
        let asked = self.asked.get(&place).copied().unwrap_or(0);
        let first = started.first.0;
        let replayed = started.replayed;
        let kept = self.replay_bytes.zip(self.window_bytes);
        let kept = kept.map(|(kept, window)| kept.min(window / 2));
        let calm = self.calm
            && !self.waived.contains(&place)
            && !self
                .begun
                .iter()
                .any(|b| b.1 == name.1 && (b.2, b.3) == place);
        let Some(flow) = self.flows.get_mut(&name) else {
            return if replayed == 0 { Ok(()) } else { Err(wrong) };
        };
        let past = (first + replayed).saturating_sub(1);
        let least = kept.map_or(0, |kept| flow.kept_for(past, asked, kept));
        // A member that was left out before it received anything continues rather than begins.
        let calm = calm && !flow.was_told_of(seat, 1, past);
        if replayed > asked || (replayed > 0 || calm) && replayed < least {
            return Err(wrong);
        }
        if replayed == 0 {
            return Ok(());
        }
        let next = flow.due(seat, past + 1, flow.last).next();
        let overlaps = flow.due(seat, 1, past).next().is_some();
        let leaves_out = next.is_some_and(|next| next > past + 1);
        let again = flow.past.insert(seat, (first, past)).is_some();
        if past > flow.last || overlaps || leaves_out || again {
            Err(wrong)
        } else {
            Ok(())
        }
    }
}

impl Flow {
    /// How many of the messages up to `past` the sender surely keeps for an inbox that asks for `asked`.
    fn kept_for(&self, past: u64, asked: u64, kept_bytes: usize) -> u64 {
        let gossip = matches!(self.mode.dissemination, Dissemination::Gossip { .. });
        let plain = !gossip && self.mode.order == Order::Fifo && self.mode.k_safe <= 1;
        let Some(begins) = self.sent.first().map(|sent| sent.first) else {
            return 0;
        };
        let cost: usize = self.sent.iter().map(|sent| sent.cost_bytes).sum();
        let mut messages = self.sent.iter().flat_map(|sent| &sent.messages);
        // A short payload is the announcement of a large payload.
        let only_messages = messages.all(|(payload, call)| call.is_none() && payload.len() >= 8);
        if plain && only_messages && cost <= kept_bytes {
            asked.min((past + 1).saturating_sub(begins))
        } else {
            0
        }
    }

    /// Whether a message was sent before a seat began, and is due to it because it asked for it.
    pub(super) fn is_past(&self, seat: SeatId, seq: u64) -> bool {
        let past = self.past.get(&seat);
        past.is_some_and(|&(first, last)| (first..=last).contains(&seq))
    }
}
