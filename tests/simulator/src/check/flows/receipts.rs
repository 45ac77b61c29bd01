//! Receipts: a sender is never told that all members have taken a message that one of them has not.

use std::collections::{BTreeMap, VecDeque};

use rolecast_membership::{NodeId, Time};
use rolecast_protocol::{FlowId, Seq};

use super::super::incarnations::{
    IncarnationId, IncarnationState, Incarnations, ProcessId, SeatId,
};
use super::super::violation::{Broken, Violation};
use super::{Cursor, Flow, Flows};

/// What the sending process was told of a flow, over all its incarnations: positions continue when an incarnation ends.
#[derive(Debug, Default)]
pub(super) struct Receipt {
    pub(super) incarnations: Vec<IncarnationId>,
    pub(super) last: u64,
    settled: u64,
    /// Per node, the positions after the first and up to the second that were said to be lost.
    lost: BTreeMap<NodeId, Vec<(u64, u64)>>,
    /// The batches that are not settled: last position and bytes.
    in_flight: VecDeque<(u64, usize)>,
    bytes_in_flight: usize,
}

impl Flows {
    /// The sender was told that these messages are lost to this node.
    pub(crate) fn lost(
        &mut self,
        process: ProcessId,
        flow: FlowId,
        node: NodeId,
        after: Seq,
        upto: Seq,
    ) -> Result<(), Broken> {
        if flow.is_large() {
            // The node gets nothing more of the flow either.
            let receipt = self.receipts.entry((process, flow)).or_default();
            receipt.excuse(node);
            return Ok(());
        }
        let receipt = self.receipt(process, flow, upto)?;
        receipt
            .lost
            .entry(node)
            .or_default()
            .push((after.0, upto.0));
        Ok(())
    }

    /// The sender was told that every member has taken everything up to `upto`, or is lost.
    pub(crate) fn settle(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        flow: FlowId,
        upto: Seq,
    ) -> Result<(), Broken> {
        let receipt = self.receipt(process, flow, upto)?;
        let from = receipt.settled + 1;
        receipt.settle(upto.0);
        let receipt = &self.receipts[&(process, flow)];
        for incarnation in &receipt.incarnations {
            let flow = &self.flows[&(*incarnation, flow)];
            for sent in flow.overlapping(from, upto.0) {
                let last = upto.0.min(sent.first + sent.messages.len() as u64 - 1);
                for &seat in sent.members.iter() {
                    let mut due = last;
                    // The range that was lost to the member may begin in the middle of a batch.
                    while !flow.has_taken(incarnations, seat, due)
                        && let Some(after) = receipt.lost_after(incarnations, seat, due)
                        && after >= sent.first
                    {
                        due = after;
                    }
                    let lost = receipt.lost_after(incarnations, seat, due).is_some();
                    if !flow.has_taken(incarnations, seat, due) && !lost {
                        return Err(Broken::SettledEarly {
                            message: flow.name(incarnations, last),
                            holder: incarnations.name_of_seat(seat),
                        });
                    }
                }
            }
        }
        Ok(())
    }

    /// The sender was told that enough members hold everything up to `upto`.
    pub(crate) fn stable(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        flow: FlowId,
        upto: Seq,
    ) -> Result<(), Broken> {
        self.receipt(process, flow, upto)?;
        let name = (incarnations.incarnation_of(process), flow);
        let Some(flow) = self.flows.get_mut(&name) else {
            return Ok(());
        };
        let before = flow.stable;
        flow.stable = before.max(upto.0);
        self.check_held(incarnations, name, before + 1, upto.0)
    }

    /// The sender was told that these messages cannot become safe.
    pub(crate) fn unstable(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        flow: FlowId,
        first: Seq,
        upto: Seq,
    ) -> Result<(), Broken> {
        self.receipt(process, flow, upto)?;
        if let Some(flow) = self
            .flows
            .get_mut(&(incarnations.incarnation_of(process), flow))
        {
            flow.unstable.push((first.0, upto.0));
        }
        Ok(())
    }

    /// A flow of a live sender whose messages have all been taken, and which was not told so.
    pub(crate) fn unsettled(&self, incarnations: &Incarnations, now: Time) -> Option<Violation> {
        let stuck = self.receipts.iter().find(|((process, _), receipt)| {
            let due = incarnations.is_up(*process) && incarnations.is_core(*process);
            due && receipt.settled < receipt.last
        });
        let (&(process, flow), receipt) = stuck?;
        Some(Violation {
            at: now,
            node: incarnations.name(process),
            broken: Broken::NeverSettled {
                flow: flow.0,
                settled: receipt.settled,
                sent: receipt.last,
            },
        })
    }

    /// A member that a sender was told is lost, although it held the role all the time and neither of the two was ever declared down.
    pub(crate) fn lost_wrongly(&self, incarnations: &Incarnations, now: Time) -> Option<Violation> {
        let receipts = self.receipts.iter();
        let mut losing = receipts.filter(|((_, flow), r)| !flow.is_large() && !r.lost.is_empty());
        losing.find_map(|(&(process, flow), receipt)| {
            let mut flows = receipt
                .incarnations
                .iter()
                .map(|&incarnation| &self.flows[&(incarnation, flow)]);
            let (flow, seq, seat) = flows.find_map(|flow| {
                let (seq, seat) = flow.lost_wrongly(incarnations, receipt)?;
                Some((flow, seq, seat))
            })?;
            Some(Violation {
                at: now,
                node: incarnations.name(process),
                broken: Broken::NeverLost {
                    message: flow.name(incarnations, seq),
                    holder: incarnations.name_of_seat(seat),
                },
            })
        })
    }

    fn receipt(
        &mut self,
        process: ProcessId,
        flow: FlowId,
        upto: Seq,
    ) -> Result<&mut Receipt, Broken> {
        match self.receipts.get_mut(&(process, flow)) {
            Some(receipt) if upto.0 <= receipt.last => Ok(receipt),
            other => {
                let sent = other.map_or(0, |receipt| receipt.last);
                Err(Broken::ReceiptWrong {
                    flow: flow.0,
                    upto: upto.0,
                    sent,
                })
            }
        }
    }
}

impl Receipt {
    /// How much is not settled.
    pub(super) fn bytes_in_flight(&self) -> usize {
        self.bytes_in_flight
    }

    /// This node refused all of it.
    pub(super) fn excuse(&mut self, node: NodeId) {
        self.lost.entry(node).or_default().push((0, u64::MAX));
    }

    /// Ends the flow; returns the settled position and the last position sent.
    pub(super) fn end(&self) -> (u64, u64) {
        (self.settled, self.last)
    }

    /// Records another batch in flight, which is allowed while the window is not full.
    pub(super) fn pass(
        &mut self,
        last: u64,
        bytes: usize,
        window: Option<usize>,
    ) -> Result<(), Broken> {
        let used = self.bytes_in_flight;
        if let Some(limit) = window
            && used >= limit
        {
            let what = "bytes of a flow in flight";
            return Err(Broken::Bound { what, used, limit });
        }
        self.in_flight.push_back((last, bytes));
        self.bytes_in_flight += bytes;
        Ok(())
    }

    fn settle(&mut self, upto: u64) {
        self.settled = upto.max(self.settled);
        while let Some(&(last, bytes)) = self.in_flight.front()
            && last <= upto
        {
            self.in_flight.pop_front();
            self.bytes_in_flight -= bytes;
        }
    }

    /// If the sender was told that a message is lost to a member, the position after which the lost range begins.
    fn lost_after(&self, incarnations: &Incarnations, seat: SeatId, seq: u64) -> Option<u64> {
        let node = incarnations
            .incarnation(incarnations.seat(seat).incarnation)
            .identity
            .id;
        let lost = self.lost.get(&node).into_iter().flatten();
        let lost = lost.filter(|&&(after, upto)| after < seq && seq <= upto);
        lost.map(|&(after, _)| after).min()
    }
}

impl Flow {
    /// The first message that was said to be lost to a member for no reason.
    fn lost_wrongly(
        &self,
        incarnations: &Incarnations,
        receipt: &Receipt,
    ) -> Option<(u64, SeatId)> {
        if incarnations.is_blemished(self.origin) {
            return None;
        }
        self.sent.iter().find_map(|sent| {
            let last = sent.first + sent.messages.len() as u64 - 1;
            sent.members.iter().find_map(|&seat| {
                let entry = incarnations.seat(seat);
                if !entry.open || incarnations.is_blemished(entry.incarnation) {
                    return None;
                }
                let mut said = (sent.first..=last)
                    .filter(|&seq| receipt.lost_after(incarnations, seat, seq).is_some());
                let lost = said.find(|&seq| !self.was_evicted(seat, seq))?;
                Some((lost, seat))
            })
        })
    }

    /// Whether the sender may consider this member done with everything up to `seq`.
    fn has_taken(&self, incarnations: &Incarnations, seat: SeatId, seq: u64) -> bool {
        let entry = incarnations.seat(seat);
        let gone = matches!(
            incarnations.incarnation(entry.incarnation).state,
            IncarnationState::Renewed | IncarnationState::Left { .. }
        );
        if entry.dropped || gone {
            return true;
        }
        if !self.is_ordered() {
            let index = self.batch_of(seq).expect("it was sent");
            let end = self.sent[index].first + self.sent[index].messages.len() as u64 - 1;
            let taken = |cursor: &Cursor| cursor.consumed_ends.contains(&end);
            return self.cursors.get(&seat).is_some_and(taken) || self.was_given_up(seat, seq);
        }
        self.cursors.get(&seat).is_some_and(|cursor| {
            let gapped = cursor.gaps.iter().any(|&(_, last)| seq <= last);
            seq <= cursor.consumed || gapped
        })
    }
}
