//! Multicasts: nothing invented, nothing twice, nothing out of order, nothing lost in silence.
//!
//! Per inbox and flow there is one cursor, and every message that was due to the inbox has to pass it in order: delivered, or named in a `Gap`.
//! One comparison for each message thus detects creation, duplication, misrouting and reordering at the event.
//! At the end of the run it remains to check how far each cursor came.
//!
//! Agreement and validity are relative to the destination set that the sender's engine saw when it accepted the message.
//! They speak of incarnations: an incarnation is *correct* if it lasts to the end and no node ever declared it down.

mod begin;
mod causal;
mod evicted;
mod flow;
mod held;
mod keep_last;
mod larges;
mod receipts;
mod room;
mod undelivered;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::{Batch, CallId, FlowId, Gap, Headers, InboxId, Mode, Order, Origin, Seq};

use super::incarnations::{Holder, IncarnationId, Incarnations, ProcessId, SeatId};
use super::violation::Broken;
use evicted::Evicted;
pub(crate) use evicted::OwnTime;
pub(crate) use held::Arrivals;
use keep_last::Lag;
use larges::Large;
use receipts::Receipt;
use room::Sessions;

/// A batch that an engine accepted.
#[derive(Clone, Debug)]
pub struct Sending {
    /// In which flow.
    pub flow: FlowId,
    /// To which role.
    pub role: RoleName,
    /// What is promised to it.
    pub mode: Mode,
    /// The position of the first message.
    pub first: Seq,
    /// The position of the last message.
    pub last: Seq,
    /// How many members the engine stamped.
    pub members: usize,
    /// The holders in the sender's view at this moment.
    pub holders: Arc<[Holder]>,
    /// What was sent.
    pub batch: Batch,
}

/// A batch that was put into an inbox.
#[derive(Clone, Debug)]
pub struct Receiving {
    /// Into which inbox.
    pub inbox: InboxId,
    /// Whose it is.
    pub origin: Origin,
    /// Of which flow.
    pub flow: FlowId,
    /// The position of the first message.
    pub first: Seq,
    /// What was delivered.
    pub batch: Batch,
}

/// How far an application has taken a flow from one of its inboxes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Consumed {
    pub(crate) inbox: InboxId,
    pub(crate) origin: Origin,
    pub(crate) flow: FlowId,
    pub(crate) upto: u64,
}

/// A member for which the sender of a flow stops waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlowMember {
    pub(crate) sender: ProcessId,
    pub(crate) flow: FlowId,
    pub(crate) node: NodeId,
    /// It had acknowledged everything up to here.
    pub(crate) after: Seq,
    /// The last message that was sent to it.
    pub(crate) upto: Seq,
}

#[derive(Debug)]
struct Sent {
    first: u64,
    at: Time,
    /// When the destination set was fixed: at the send, or for a large payload at its announcement.
    addressed_at: Time,
    messages: Vec<(Bytes, Option<CallId>)>,
    /// The keys that they carry; the last ones may have none.
    keys: Vec<Bytes>,
    /// Their headers; the last ones may have none.
    headers: Vec<Headers>,
    /// How much of a window they use up.
    cost_bytes: usize,
    /// In ascending order.
    members: Arc<[SeatId]>,
    /// In causal order, how far the sender had been given the other flows to the role.
    after: Vec<(FlowName, u64)>,
}

/// A flow of one incarnation.
type FlowName = (IncarnationId, FlowId);

#[derive(Debug)]
struct Flow {
    origin: IncarnationId,
    id: FlowId,
    role: RoleName,
    mode: Mode,
    sent: Vec<Sent>,
    last: u64,
    /// The holders as last seen, so that an unchanged view costs nothing.
    holders: Arc<[Holder]>,
    cursors: BTreeMap<SeatId, Cursor>,
    /// The members that were evicted.
    evicted: Vec<Evicted>,
    /// The members that lagged.
    lags: Vec<Lag>,
    /// For each seat, the range of messages that were sent before it began and are replayed to it.
    past: BTreeMap<SeatId, (u64, u64)>,
    /// The ranges that the sender was told a member does not get.
    left_out: Vec<(SeatId, u64, u64)>,
    /// The position up to which the sender was told that enough members hold the messages, and the ranges that were given up.
    stable: u64,
    unstable: Vec<(u64, u64)>,
    /// The state of the large payload, if the flow carries one.
    large: Option<Large>,
}

/// How far one inbox has come in one flow.
#[derive(Debug, Default)]
struct Cursor {
    /// Everything due up to here was delivered or given up.
    passed: u64,
    /// Of a flow without order, what was delivered.
    came: BTreeSet<u64>,
    /// The ranges that were given up.
    gaps: Vec<(u64, u64)>,
    /// Those of the given-up ranges that were superseded.
    superseded: Vec<(u64, u64)>,
    /// The given-up messages that could not become k-safe, as far as the receiver knew.
    hopeless: BTreeSet<u64>,
    /// The application has taken everything up to here, or of a flow without order the batches that end here.
    consumed: u64,
    /// When it took something last.
    consumed_at: Time,
    consumed_ends: BTreeSet<u64>,
    /// Of a large payload, the position of its end, if that was delivered.
    end: Option<u64>,
}

/// All flows of a run.
#[derive(Debug, Default)]
pub(crate) struct Flows {
    flows: BTreeMap<(IncarnationId, FlowId), Flow>,
    receipts: BTreeMap<(ProcessId, FlowId), Receipt>,
    /// The flows that evict members, and how long their windows may be shut.
    patience: BTreeMap<(ProcessId, FlowId), Duration>,
    /// Those of them that have no room, and since when by their sender's clock.
    shut: BTreeMap<(ProcessId, FlowId), Time>,
    /// The flows that keep the last message of each key for slow members.
    keeping: BTreeSet<(ProcessId, FlowId)>,
    /// How many earlier messages each inbox asks to have replayed.
    asked: BTreeMap<(ProcessId, InboxId), u64>,
    /// Those of them that need not get a replay.
    pub(crate) waived: BTreeSet<(ProcessId, InboxId)>,
    /// How much of each flow is kept for them, if that is known.
    pub(crate) replay_bytes: Option<usize>,
    /// The flows from which a member was just evicted.
    opening: BTreeSet<(ProcessId, FlowId)>,
    /// The nodes at which an inbox has stalled. The model is not told what such an inbox has yet to take.
    pub(crate) with_stalled_inbox: BTreeSet<NodeId>,
    /// Whether nothing breaks.
    pub(crate) calm: bool,
    /// Which messages of k-safe flows arrived at which incarnation, if the simulation reports arrivals.
    pub(crate) arrivals: Option<Arrivals>,
    /// For each flow of an incarnation, the inboxes that were told where they begin or continue, or that need no such notice.
    begun: BTreeSet<(IncarnationId, FlowId, ProcessId, InboxId)>,
    /// The first message of a process's flow that each inbox was told of, in any incarnation of the sender.
    told_first: BTreeSet<(ProcessId, FlowId, ProcessId, InboxId, u64)>,
    /// Large payloads of which no chunk was sent yet.
    announced: BTreeMap<(IncarnationId, FlowId), Large>,
    /// How many bytes of a flow may be in flight, if that is known.
    pub(crate) window_bytes: Option<usize>,
    /// By how many bytes a flow may exceed its window for a silent member.
    pub(crate) headroom_bytes: usize,
    /// The processes that have had a silent peer.
    pub(crate) may_run_ahead: BTreeSet<ProcessId>,
    /// How many bytes may be in flight to each node.
    pub(crate) sessions: Sessions,
    /// The longest large payload that a node takes, if that is known.
    pub(crate) large_bytes_max: Option<u64>,
}

/// What a delivery was made of, for figures.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delivered {
    /// How many messages.
    pub messages: u64,
    /// Their payloads together.
    pub bytes: u64,
    /// When the first of them was sent.
    pub sent_at: Time,
}

impl Flow {
    /// An empty flow with the role and the mode of its first batch.
    fn new(origin: IncarnationId, sending: &Sending, large: Option<Large>) -> Self {
        Flow {
            origin,
            id: sending.flow,
            role: sending.role.clone(),
            mode: sending.mode,
            sent: Vec::new(),
            last: 0,
            holders: Arc::new([]),
            cursors: BTreeMap::new(),
            evicted: Vec::new(),
            lags: Vec::new(),
            past: BTreeMap::new(),
            left_out: Vec::new(),
            stable: 0,
            unstable: Vec::new(),
            large,
        }
    }
}

/// Checks that a batch follows the sequence number `before`, and that its numbers match its length.
fn check_numbers(sending: &Sending, before: u64) -> Result<(), Broken> {
    let first = sending.first.0;
    let last = sending.last.0;
    let count = u64::from(sending.batch.count());
    if first != before + 1 || last + 1 != first + count {
        return Err(Broken::Misnumbered {
            count,
            first,
            last,
            before,
        });
    }
    Ok(())
}

impl Flows {
    pub(crate) fn accept(
        &mut self,
        incarnations: &Incarnations,
        now: Time,
        process: ProcessId,
        sending: Sending,
    ) -> Result<(), Broken> {
        let origin = incarnations.incarnation_of(process);
        let after = match sending.mode.order {
            Order::Causal => {
                self.given_before(incarnations, process, (origin, sending.flow), &sending)
            }
            _ => Vec::new(),
        };
        let name = (origin, sending.flow);
        let begin = || Flow::new(origin, &sending, self.announced.remove(&name));
        let flow = self.flows.entry(name).or_insert_with(begin);
        if let Some(arrivals) = self.arrivals.as_mut().filter(|_| flow.is_to_be_held()) {
            arrivals.are_wanted = true;
        }
        let receipt = self.receipts.entry((process, sending.flow)).or_default();
        let first = sending.first.0;
        let last = sending.last.0;
        check_numbers(&sending, receipt.last)?;
        receipt.last = last;
        let keeps_last = self.keeping.contains(&(process, sending.flow));
        let window = self.window_bytes;
        let window = window.filter(|_| !flow.is_ending() && !keeps_last);
        // A batch with an empty destination set is not in flight, although it settles only with the batches before it.
        let bytes = match sending.members {
            0 => 0,
            _ => sending.batch.len_bytes(),
        };
        let headroom = if self.may_run_ahead.contains(&process) {
            self.headroom_bytes.saturating_sub(bytes)
        } else {
            0
        };
        receipt.pass(last, bytes, window.map(|window| window + headroom))?;
        // The flow had room for this batch, so the last eviction did open its window.
        self.opening.remove(&(process, sending.flow));
        if receipt.incarnations.last() != Some(&origin) {
            receipt.incarnations.push(origin);
        }
        if sending.members != sending.holders.len() {
            return Err(Broken::WrongMembers {
                role: sending.role,
                members: sending.members,
                holders: sending.holders.len(),
            });
        }
        let members = flow.seats(incarnations, &sending.holders)?;
        let keys = sending.batch.keys().to_vec();
        let cost_bytes = sending.batch.cost_bytes();
        let headers = sending.batch.headers().map(|all| all.to_vec());
        let messages = sending
            .batch
            .into_messages()
            .map(|m| (m.payload, m.call))
            .collect();
        let addressed_at = flow.large.as_ref().map_or(now, |large| large.announced_at);
        flow.sent.push(Sent {
            first,
            at: now,
            addressed_at,
            messages,
            keys,
            headers: headers.unwrap_or_default(),
            cost_bytes,
            members: Arc::clone(&members),
            after,
        });
        flow.last = last;
        self.note_sent(incarnations, &members, cost_bytes);
        if keeps_last {
            self.lag_from_the_first(incarnations, (origin, sending.flow));
        }
        Ok(())
    }

    pub(crate) fn deliver(
        &mut self,
        incarnations: &mut Incarnations,
        process: ProcessId,
        receiving: Receiving,
    ) -> Result<Delivered, Broken> {
        let Receiving {
            inbox,
            origin,
            flow,
            first,
            batch,
        } = receiving;
        let what = || format!("message {} of {}'s flow {}", first.0, origin.node, flow.0);
        let (seat, role) = incarnations.inbox(process, inbox, what)?;
        let incarnation = incarnations
            .find(origin)
            .ok_or_else(|| Broken::FromNowhere {
                what: format!("{} in epoch {}", origin.node, origin.epoch),
            })?;
        let name = (incarnation, flow);
        if !self.flows.contains_key(&name) {
            return Err(Broken::FromNowhere { what: what() });
        }
        let untimely = self.untimely(incarnations, seat, name, first.0);
        let last = first.0 + u64::from(batch.count()) - 1;
        self.check_held(incarnations, name, first.0, last)?;
        let flow = self.flows.get_mut(&name).expect("it was just found");
        let mut summary = Delivered::default();
        for (index, message) in batch.clone().into_messages().enumerate() {
            let seq = first.0 + index as u64;
            let sent = flow.check_message(
                incarnations,
                seat,
                &role,
                seq,
                &message.payload,
                message.call,
            )?;
            flow.check_headers(incarnations, sent, seq, batch.headers_of(index))?;
            summary.messages += 1;
            summary.bytes += message.payload.len() as u64;
            if summary.messages == 1 {
                summary.sent_at = flow.sent[sent].at;
            }
        }
        if let Some(broken) = untimely {
            return Err(broken);
        }
        self.check_begun(incarnations, seat, name)?;
        Ok(summary)
    }

    pub(crate) fn gap(
        &mut self,
        incarnations: &mut Incarnations,
        process: ProcessId,
        inbox: InboxId,
        gap: Gap,
    ) -> Result<(), Broken> {
        let Gap::Range {
            origin,
            flow,
            first,
            last,
        } = gap
        else {
            unreachable!("a gap about an incarnation of the receiver concerns no flow");
        };
        let (seat, role) = incarnations.inbox(process, inbox, || format!("{gap:?}"))?;
        let incarnation = incarnations.find(origin).ok_or(Broken::GapWrong { gap })?;
        let name = (incarnation, flow);
        let early = self.was_left_out_early(name, incarnations.node_of(process), first.0);
        let flow = self.flows.get_mut(&name).ok_or(Broken::GapWrong { gap })?;
        if first.0 < 1
            || first > last
            || last.0 > flow.last
            || flow.was_told_of(seat, first.0, last.0)
        {
            return Err(Broken::GapWrong { gap });
        }
        flow.check_before(incarnations, seat, first.0)?;
        let due = flow.due(seat, first.0, last.0).next();
        match due {
            // An evicted member may also get a gap for what it missed, when the sender is gone.
            None if early || flow.was_ever_evicted(seat) => {}
            // If a causal flow died with its origin, no live node may know its destination set.
            None if flow.mode.order == Order::Causal
                && !incarnations.is_correct(incarnation, flow.addressed_at(last.0)) => {}
            None => return Err(Broken::GapWrong { gap }),
            Some(due) => {
                let addressed_at = flow.addressed_at(due);
                let correct = |incarnation| incarnations.is_correct(incarnation, addressed_at);
                let addressed = flow.due(seat, first.0, last.0);
                let hopeless =
                    addressed.filter(|&seq| flow.is_short_for(incarnations, process, seq));
                let hopeless: Vec<u64> = hopeless.collect();
                let excused = hopeless.first() == Some(&due)
                    || flow.is_short(incarnations, due)
                    || flow.was_evicted(seat, due);
                if !hopeless.is_empty() {
                    let cursor = flow.cursors.entry(seat).or_default();
                    cursor.hopeless.extend(hopeless);
                }
                if correct(incarnation) && correct(incarnations.seat(seat).incarnation) && !excused
                {
                    return Err(Broken::GapUnjustified { gap, role });
                }
            }
        }
        flow.give_up(incarnations, seat, first.0, last.0)
    }

    /// The application has taken everything of this flow up to `upto`.
    pub(crate) fn consume(
        &mut self,
        incarnations: &mut Incarnations,
        process: ProcessId,
        consumed: Consumed,
        now: Time,
    ) {
        let Consumed {
            inbox,
            origin,
            flow,
            upto,
        } = consumed;
        // Taking from a closed inbox, or taking what arrived before a renewal, settles nothing.
        let Ok((seat, _)) = incarnations.inbox(process, inbox, String::new) else {
            return;
        };
        let Some(incarnation) = incarnations.find(origin) else {
            return;
        };
        let flow = self.flows.get_mut(&(incarnation, flow));
        if let Some(cursor) = flow.and_then(|flow| flow.cursors.get_mut(&seat)) {
            cursor.consumed = cursor.consumed.max(upto);
            cursor.consumed_at = now;
            cursor.consumed_ends.insert(upto);
            cursor.take_end();
        }
    }
}
