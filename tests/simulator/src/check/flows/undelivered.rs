//! Agreement and validity: what must have been delivered once the mesh has worked for long enough.

use std::sync::Arc;

use rolecast_membership::Time;
use rolecast_protocol::Dissemination;

use super::super::incarnations::{IncarnationId, IncarnationState, Incarnations, SeatId};
use super::super::violation::{Broken, Instead, Name, Violation};
use super::{Flow, Flows};

impl Flows {
    /// The first message that is due and undelivered if the run ends here; `None` when there is none.
    pub(crate) fn undelivered(&self, incarnations: &Incarnations, now: Time) -> Option<Violation> {
        self.flows.values().find_map(|flow| {
            let (seat, broken) =
                flow.undelivered(incarnations, |seat| self.was_announced(flow, seat))?;
            Some(Violation {
                at: now,
                node: incarnations.name_of_seat(seat),
                broken,
            })
        })
    }
}

impl Flow {
    /// The first message that is due to an inbox and undelivered, and the promise that this breaks.
    ///
    /// A large payload is not due to an inbox that did not get its announcement; the announcing flow checks whether the inbox should have.
    fn undelivered(
        &self,
        incarnations: &Incarnations,
        was_announced: impl Fn(SeatId) -> bool,
    ) -> Option<(SeatId, Broken)> {
        let origin = incarnations.incarnation(self.origin);
        let lost = match origin.state {
            _ if !incarnations.is_core(origin.process) => true,
            IncarnationState::Up | IncarnationState::Left { drained: true } => false,
            IncarnationState::Left { drained: false }
            | IncarnationState::Crashed
            | IncarnationState::Renewed => true,
        };
        if lost && self.mode.dissemination == Dissemination::BestEffort {
            return None;
        }
        let mut seen: Vec<SeatId> = Vec::new();
        let mut last: Option<&Arc<[SeatId]>> = None;
        for sent in &self.sent {
            if last.is_some_and(|members| Arc::ptr_eq(members, &sent.members)) {
                continue;
            }
            last = Some(&sent.members);
            for &seat in sent.members.iter() {
                if seen.contains(&seat) || !incarnations.seat(seat).open {
                    continue;
                }
                seen.push(seat);
                if self.was_refused(seat) || !was_announced(seat) {
                    continue;
                }
                if let Some(broken) = self.undelivered_to(incarnations, seat, lost) {
                    return Some((seat, broken));
                }
            }
        }
        let later = self.past.keys().filter(|seat| !seen.contains(seat));
        let mut later = later.filter(|seat| incarnations.seat(**seat).open);
        later.find_map(|&seat| Some((seat, self.undelivered_to(incarnations, seat, lost)?)))
    }

    fn undelivered_to(
        &self,
        incarnations: &Incarnations,
        seat: SeatId,
        origin_lost: bool,
    ) -> Option<Broken> {
        let gaps = self
            .cursors
            .get(&seat)
            .map_or(&[][..], |cursor| &cursor.gaps);
        let given_up = gaps.iter().flat_map(|&(a, b)| self.due(seat, a, b));
        let given_up = given_up.map(|seq| (seq, Instead::Gapped));
        let missing = self
            .missing(seat, 1, self.last)
            .map(|seq| (seq, Instead::Missing));
        let incarnation = incarnations.seat(seat).incarnation;
        given_up.chain(missing).find_map(|(seq, how)| {
            let addressed_at = self.addressed_at(seq);
            // A reader that is evicted from a large payload is due only an end. If the sender crashes before that arrives, the payload ends short.
            let told = how == Instead::Gapped || self.has_ended(seat);
            let slow = self.was_evicted(seat, seq) || self.was_superseded(seat, seq);
            if how == Instead::Missing
                && !slow
                && self.must_deliver_or_report(incarnations, incarnation)
            {
                let told = incarnations.name_of_incarnation(self.origin);
                let message = self.name(incarnations, seq);
                return Some(Broken::Untold { message, told });
            }
            let unaware = || {
                let missing = how == Instead::Missing && !slow;
                let told = missing.then(|| self.witness_for(incarnations, seat, seq))??;
                let message = self.name(incarnations, seq);
                Some(Broken::Untold { message, told })
            };
            if told && slow || !incarnations.is_due(incarnation, addressed_at) {
                return unaware();
            }
            let origin = incarnations.incarnation(self.origin);
            let origin_lost = origin_lost || !incarnations.is_core(origin.process);
            let cursor = self.cursors.get(&seat);
            let hopeless = cursor.is_some_and(|cursor| cursor.hopeless.contains(&seq));
            let short = hopeless || self.is_short(incarnations, seq);
            if short && incarnations.is_half_in_reach() {
                // A member that stays partly reachable may never get the message, and never be declared down.
                return None;
            }
            let excused = how == Instead::Gapped && short;
            if !origin_lost && !excused && origin.declared_down.is_none_or(|at| at < addressed_at) {
                let message = self.name(incarnations, seq);
                return Some(match origin.state {
                    IncarnationState::Left { .. } => Broken::LostInLeaving { message, how },
                    _ => Broken::Validity { message, how },
                });
            }
            if self.lagged(seat, seq) || self.is_past(seat, seq) {
                return self.lost_to_one(incarnations, seat, seq, how);
            }
            self.disagreement(incarnations, seat, seq, how)
                .or_else(unaware)
        })
    }

    /// Whether the sender was declared down and continues in a later incarnation, which reports its undelivered ranges.
    /// Then every addressed incarnation that is still up gets the message or a gap, even if another node declared it down.
    fn must_deliver_or_report(&self, incarnations: &Incarnations, to: IncarnationId) -> bool {
        let origin = incarnations.incarnation(self.origin);
        let renewed =
            origin.state == IncarnationState::Renewed && incarnations.is_up(origin.process);
        let whole = self.large.is_none() && self.mode.k_safe <= 1;
        let core = incarnations.is_core(origin.process)
            && incarnations.is_core(incarnations.incarnation(to).process);
        renewed && whole && core && incarnations.incarnation(to).state == IncarnationState::Up
    }

    /// Another member that delivered a message of a sender that is gone, if this seat has to learn of the message from that member.
    ///
    /// That holds even if the sender or another node declared the seat's incarnation down: it is alive, and no later incarnation is told in its place.
    fn witness_for(&self, incarnations: &Incarnations, seat: SeatId, seq: u64) -> Option<Name> {
        let gone = !incarnations.is_up(incarnations.incarnation(self.origin).process);
        let agrees = self.mode.dissemination != Dissemination::BestEffort;
        let plain = agrees && self.large.is_none() && self.mode.k_safe <= 1;
        let alone = self.lagged(seat, seq) || self.is_past(seat, seq);
        let there = |seat: SeatId| {
            let process = incarnations
                .incarnation(incarnations.seat(seat).incarnation)
                .process;
            incarnations.is_up(process) && incarnations.is_core(process)
        };
        if !gone || !plain || alone || !there(seat) {
            return None;
        }
        let sent = &self.sent[self.batch_of(seq).expect("it was sent")];
        let mut others = sent.members.iter().copied();
        let witness = others.find(|&other| there(other) && self.was_delivered(other, seq));
        witness.map(|witness| incarnations.name_of_seat(witness))
    }

    /// Messages that the sender kept for a lagging or late member are lost with the sender. That member gets a gap, if another member can report one.
    fn lost_to_one(
        &self,
        incarnations: &Incarnations,
        seat: SeatId,
        seq: u64,
        how: Instead,
    ) -> Option<Broken> {
        let silent = how == Instead::Missing && !self.ends_with_gap(seat);
        let digests = self.mode.dissemination == Dissemination::Digest;
        if silent && digests {
            return self.disagreement(incarnations, seat, seq, how);
        }
        None
    }

    /// Another member that knows more of a message than a seat that did not deliver it: that member delivered the message, or got a gap for it.
    fn disagreement(
        &self,
        incarnations: &Incarnations,
        seat: SeatId,
        seq: u64,
        how: Instead,
    ) -> Option<Broken> {
        if self.mode.dissemination == Dissemination::BestEffort {
            return None;
        }
        let sent = &self.sent[self.batch_of(seq).expect("it was sent")];
        let k = usize::from(self.mode.k_safe);
        let uniform = k > 1 && self.failures(incarnations, seq) < k;
        let message = self.name(incarnations, seq);
        if uniform && self.was_stable(seq) {
            return Some(Broken::Stability { message, how });
        }
        let deliverer = sent.members.iter().find(|&&other| {
            let due = incarnations.is_due(incarnations.seat(other).incarnation, sent.addressed_at);
            // A member retains nothing for a node that it has declared failed, so that node is due only a gap.
            let (process, _) = incarnations.place_of(other);
            let had_given_up = how == Instead::Gapped
                && incarnations.has_revived_after(
                    process,
                    incarnations.seat(seat).incarnation,
                    sent.addressed_at,
                );
            (due || uniform) && self.was_delivered(other, seq) && !had_given_up
        });
        let Some(deliverer) = deliverer else {
            return self.untold(incarnations, seq, how);
        };
        let deliverer = incarnations.name_of_seat(*deliverer);
        Some(if uniform {
            Broken::Uniformity {
                message,
                deliverer,
                how,
                k: self.mode.k_safe,
            }
        } else {
            Broken::Agreement {
                message,
                deliverer,
                how,
            }
        })
    }

    /// Another member that got a gap for a message of which this seat heard nothing.
    ///
    /// This applies only if the sender is gone: a sender that was falsely declared down reports its undelivered ranges to each member itself, and may not reach all.
    /// It does not apply to k-safe messages: a member that held one gives it up without any other member having heard of it.
    fn untold(&self, incarnations: &Incarnations, seq: u64, how: Instead) -> Option<Broken> {
        let gone = matches!(
            incarnations.incarnation(self.origin).state,
            IncarnationState::Crashed | IncarnationState::Left { .. }
        );
        if how == Instead::Gapped || !gone || self.mode.k_safe > 1 {
            return None;
        }
        let sent = &self.sent[self.batch_of(seq).expect("it was sent")];
        let told = sent.members.iter().find(|&&other| {
            incarnations.is_due(incarnations.seat(other).incarnation, sent.addressed_at)
                && self.was_given_up(other, seq)
                && !self.was_evicted(other, seq)
                && !self.lagged(other, seq)
        })?;
        let message = self.name(incarnations, seq);
        let told = incarnations.name_of_seat(*told);
        Some(Broken::Untold { message, told })
    }

    /// Whether the sender was told that enough members hold a message.
    fn was_stable(&self, seq: u64) -> bool {
        let given_up = |&(first, last): &(u64, u64)| (first..=last).contains(&seq);
        seq <= self.stable && !self.unstable.iter().any(given_up)
    }
}
