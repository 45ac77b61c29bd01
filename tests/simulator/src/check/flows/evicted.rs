//! Eviction of slow members: a member that keeps up is not evicted, nothing is lost silently, and an evicted member is readmitted.

use std::time::Duration;

use rolecast_membership::{NodeId, Time};
use rolecast_protocol::{FlowId, InboxId, Lagged, Seq};
use rolecast_sim::internal::Clock;

use super::super::incarnations::{Incarnations, ProcessId, SeatId};
use super::super::violation::{Broken, Violation};
use super::keep_last::is_superseded;
use super::{Flow, Flows, SlowMember};

/// A member that was evicted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evicted {
    seat: SeatId,
    /// It had acknowledged everything up to here.
    after: u64,
    /// The last message that was sent to it.
    upto: u64,
    /// Whether it was readmitted.
    back: bool,
    /// Every message up to this position was delivered to the member or reported to it as lost.
    told: u64,
}

/// The clock of a process, and when by that clock it was last set or the process last resumed from a pause.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnTime {
    pub(crate) clock: Clock,
    pub(crate) resumed: Time,
}

impl Flows {
    /// A process has opened a flow that evicts members that keep its window full for the time `after`.
    pub(crate) fn evicts(&mut self, process: ProcessId, flow: FlowId, after: Duration) {
        self.patience.insert((process, flow), after);
    }

    /// A flow has no room for what its application wants to send.
    pub(crate) fn refused(&mut self, now: Time, own: OwnTime, process: ProcessId, flow: FlowId) {
        let name = (process, flow);
        if self.patience.contains_key(&name) {
            self.shut.entry(name).or_insert(own.clock.at(now));
        }
    }

    /// A flow has room again; checks that this came in time.
    pub(crate) fn reopened(
        &mut self,
        now: Time,
        own: OwnTime,
        process: ProcessId,
        flow: FlowId,
    ) -> Result<(), Broken> {
        let late = self.waits_for_too_long(now, own, process, flow);
        self.shut.remove(&(process, flow));
        late.map_or(Ok(()), Err)
    }

    /// A flow of this process that has had no room for too long.
    pub(crate) fn held_up(&self, now: Time, own: OwnTime, process: ProcessId) -> Option<Broken> {
        let first = (process, FlowId(0));
        let last = (process, FlowId(u32::MAX));
        let mut shut = self.shut.range(first..=last);
        shut.find_map(|(&(_, flow), _)| self.waits_for_too_long(now, own, process, flow))
    }

    /// Whether a flow has been blocked for longer than its eviction timeout allows.
    /// After a pause or a clock change, the sender first gets time to hear from its members.
    fn waits_for_too_long(
        &self,
        now: Time,
        own: OwnTime,
        process: ProcessId,
        flow: FlowId,
    ) -> Option<Broken> {
        let name = (process, flow);
        let &since = self.shut.get(&name)?;
        let &patience = self.patience.get(&name)?;
        let shown = own.clock.at(now);
        let heard = own.resumed + patience.min(HEARD_IN);
        let due = if own.resumed < since {
            since + patience
        } else {
            heard.max(since + patience)
        };
        (shown > due + EVICTED_IN).then(|| Broken::HeldUp {
            flow: flow.0,
            patience,
            waited: shown.since(since),
        })
    }

    /// The sender evicts a member.
    pub(crate) fn evicted(
        &mut self,
        incarnations: &Incarnations,
        now: Time,
        own: OwnTime,
        member: SlowMember,
    ) -> Result<(), Broken> {
        let SlowMember {
            sender: process,
            flow: id,
            node,
            after,
            upto,
        } = member;
        let patience = self.patience.get(&(process, id)).copied();
        let sees_all_taken = self.calm && !self.with_stalled_inbox.contains(&node);
        let name = (incarnations.incarnation_of(process), id);
        let wrong = |what| Broken::EvictedWrongly {
            node: node.to_string(),
            flow: id.0,
            what,
        };
        let patience = patience.ok_or_else(|| wrong("the flow does not evict"))?;
        self.take_back_early(name, node);
        let full = self.may_be_full(incarnations, process, node);
        let flow = self.flows.get(&name);
        let addressed = flow.and_then(|flow| Some((flow, flow.seat_of(incarnations, node)?)));
        let Some((flow, seat)) = addressed.filter(|&(_, seat)| {
            // The eviction may concern a later registration, to which the sender has sent nothing yet.
            !incarnations.is_held_again(seat) || after < upto || !full
        }) else {
            let may = self.leave_out_early(incarnations, member);
            return may.then_some(()).ok_or_else(|| wrong("it is no member"));
        };
        let mut before = flow.evicted.iter().filter(|evicted| evicted.seat == seat);
        if before.any(|evicted| !evicted.back) {
            return Err(wrong("it was before, and was not taken back"));
        }
        let holds_large = self.holds_large(flow, seat);
        let full = full || holds_large;
        let first = flow.due(seat, after.0 + 1, upto.0).next();
        if first.is_none() && !full && self.in_flight(incarnations, flow, seat, after, upto) == 0 {
            return Err(wrong("nothing is due to it"));
        }
        let sent_at = first.map(|first| own.clock.at(flow.sent_at(first)));
        let early = |sent_at| own.clock.at(now).since(sent_at) < patience;
        // Times from before a clock change are not comparable with later ones.
        if !holds_large && sent_at.is_some_and(|sent_at| own.resumed < sent_at && early(sent_at)) {
            return Err(wrong("it had more time"));
        }
        if sees_all_taken && !full && flow.had_all_long_before(seat, now) {
            return Err(wrong("it has taken everything"));
        }
        if after < upto {
            self.lost(process, id, node, after, upto)?;
        }
        let flow = self.flows.get_mut(&name).expect("it was just found");
        if !holds_large {
            self.opening.insert((process, id));
        }
        flow.evicted.push(Evicted {
            seat,
            after: after.0,
            upto: upto.0,
            back: false,
            told: upto.0,
        });
        Ok(())
    }

    /// Whether a member has not taken all of a finished large payload that was announced in a flow like this one, and so keeps further ones from beginning.
    fn holds_large(&self, flow: &Flow, seat: SeatId) -> bool {
        let larges = self.flows.values().filter(|large| large.is_ending());
        let mut like = larges.filter(|l| (l.origin, &l.role) == (flow.origin, &flow.role));
        like.any(|large| {
            let last = large.due(seat, 1, large.last).last();
            let cursor = large.cursors.get(&seat);
            let consumed = cursor.map_or(0, |cursor| cursor.consumed);
            last.is_some_and(|last| consumed < last)
        })
    }

    /// The engine's outputs are drained, so no evicted member may still block a window.
    pub(crate) fn at_rest(&mut self, process: ProcessId) -> Result<(), Broken> {
        let first = (process, FlowId(0));
        let last = (process, FlowId(u32::MAX));
        let opening: Vec<_> = self.opening.range(first..=last).copied().collect();
        for name in opening {
            self.opening.remove(&name);
            let used = self.receipts.get(&name).map_or(0, |r| r.bytes_in_flight());
            if let Some(limit) = self.window_bytes
                && used >= limit
            {
                let what = "bytes of a flow in flight after its slow members were evicted";
                return Err(Broken::Bound { what, used, limit });
            }
        }
        Ok(())
    }

    /// The sender readmits a member.
    pub(crate) fn readmitted(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        id: FlowId,
        node: NodeId,
        start: Seq,
    ) -> Result<(), Broken> {
        let name = (incarnations.incarnation_of(process), id);
        if self.caught_up(incarnations, process, id, node, start)
            || self.take_back_early(name, node)
        {
            return Ok(());
        }
        let flow = self.flows.get_mut(&name);
        let evicted = flow.and_then(|flow| {
            let mut evicted = flow.evicted.iter_mut().rev();
            evicted.find(|e| {
                incarnations
                    .incarnation(incarnations.seat(e.seat).incarnation)
                    .identity
                    .id
                    == node
            })
        });
        match evicted {
            Some(evicted) if !evicted.back => {
                evicted.back = true;
                Ok(())
            }
            _ => Err(Broken::EvictedWrongly {
                node: node.to_string(),
                flow: id.0,
                what: "it was taken back, and was a member",
            }),
        }
    }

    /// An inbox was told that it was too slow for some messages.
    pub(crate) fn lag(
        &mut self,
        incarnations: &mut Incarnations,
        process: ProcessId,
        inbox: InboxId,
        lagged: Lagged,
    ) -> Result<(), Broken> {
        let (seat, _) = incarnations.inbox(process, inbox, || format!("{lagged:?}"))?;
        let wrong = Broken::LaggedWrong { lagged };
        let Some(incarnation) = incarnations.find(lagged.origin) else {
            return Err(wrong);
        };
        let first = lagged.first.0;
        let last = lagged.last.0;
        let name = (incarnation, lagged.flow);
        let early = self.was_left_out_early(name, incarnations.node_of(process), first);
        let kept_bytes = self.sessions.bytes_max;
        let Some(flow) = self.flows.get_mut(&name) else {
            return Err(wrong);
        };
        if is_superseded(lagged) {
            Flows::check_superseded(flow, seat, lagged, kept_bytes)?;
            flow.give_up(incarnations, seat, first, last)?;
            let cursor = flow.cursors.entry(seat).or_default();
            cursor.superseded.push((first, last));
            return Ok(());
        }
        let told = flow.was_told_of(seat, first, last) || first > last || last > flow.last;
        let mut evictions = flow.evicted.iter().filter(|e| e.seat == seat);
        let justified = (early || evictions.any(|e| e.after < first))
            && flow
                .due(seat, first, last)
                .all(|seq| flow.was_evicted(seat, seq));
        if told || !justified {
            return Err(wrong);
        }
        flow.give_up(incarnations, seat, first, last)
    }

    /// An evicted member that is alive and reachable, and was never readmitted.
    pub(crate) fn never_readmitted(
        &self,
        incarnations: &Incarnations,
        now: Time,
    ) -> Option<Violation> {
        let mut flows = self.flows.values();
        flows.find_map(|flow| {
            // Eviction from a large payload is final.
            let out = flow.evicted.iter().filter(|_| flow.large.is_none());
            let evicted = out.filter(|evicted| !evicted.back);
            let evicted = evicted.map(|evicted| (evicted.seat, evicted.upto));
            let lags = flow.lags.iter().filter(|lag| lag.back.is_none());
            let mut out = evicted.chain(lags.map(|lag| (lag.seat, lag.upto)));
            let (seat, upto) = out.find(|&(seat, _)| {
                let seat = incarnations.seat(seat);
                let sound = |incarnation| incarnations.is_due(incarnation, Time::ZERO);
                seat.open && sound(seat.incarnation) && sound(flow.origin)
            })?;
            Some(Violation {
                at: now,
                node: incarnations.name_of_seat(seat),
                broken: Broken::NeverReadmitted {
                    message: flow.name(incarnations, upto),
                },
            })
        })
    }
}

impl Flow {
    /// Whether a seat was evicted before it had acknowledged a message that was due to it.
    pub(super) fn was_evicted(&self, seat: SeatId, seq: u64) -> bool {
        let mut evicted = self.evicted.iter().filter(|e| e.seat == seat);
        evicted.any(|e| e.after < seq && seq <= e.upto)
    }

    /// The seats that were ever evicted.
    pub(super) fn evicted_seats(&self) -> impl Iterator<Item = SeatId> + '_ {
        self.evicted.iter().map(|evicted| evicted.seat)
    }

    /// Whether a seat was ever evicted.
    pub(super) fn was_ever_evicted(&self, seat: SeatId) -> bool {
        self.evicted.iter().any(|e| e.seat == seat)
    }

    /// Checks that an inbox that was evicted has been told what it missed, before it gets a later message.
    pub(super) fn check_lag(
        &mut self,
        incarnations: &Incarnations,
        seat: SeatId,
        seq: u64,
    ) -> Result<(), Broken> {
        for index in 0..self.evicted.len() {
            let Evicted { told, .. } = self.evicted[index];
            if self.evicted[index].seat != seat || seq <= told {
                continue;
            }
            let addressed = |next| self.due(seat, next, next).next().is_some();
            let mut untold =
                (told + 1..seq).filter(|&next| !addressed(next) && !self.was_given_up(seat, next));
            if let Some(missing) = untold.next() {
                return Err(Broken::LagUntold {
                    message: self.name(incarnations, seq),
                    missing,
                });
            }
            self.evicted[index].told = seq;
        }
        Ok(())
    }

    /// Whether a seat had taken everything that is due to it long before this moment.
    fn had_all_long_before(&self, seat: SeatId, now: Time) -> bool {
        let last = self.due(seat, 1, self.last).last();
        let cursor = self.cursors.get(&seat);
        cursor.zip(last).is_some_and(|(cursor, last)| {
            self.is_ordered()
                && cursor.consumed >= last
                && now.since(cursor.consumed_at) > ACKNOWLEDGED_IN
        })
    }
}

/// The tolerance for the time of an eviction.
const EVICTED_IN: Duration = Duration::from_millis(300);
/// How long a sender listens to its members after a pause, unless its eviction timeout is shorter.
const HEARD_IN: Duration = Duration::from_secs(1);
/// Without faults, the sender learns within this time what a member has taken.
const ACKNOWLEDGED_IN: Duration = Duration::from_secs(1);
