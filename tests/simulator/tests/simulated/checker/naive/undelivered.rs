//! The final checks: messages that were due and not delivered, and what excuses that.

use std::collections::BTreeSet;

use rolecast_membership::{Epoch, NodeId};
use rolecast_protocol::{Dissemination, Event, Origin};
use rolecast_simulator::check::{Holder, Observation, ProcessId};

use super::incarnations::{Goes, Seat};
use super::multicasts::{Put, Sent, Why};
use super::{History, Promise, if_broken};

impl History<'_> {
    /// Messages that are missing at a member to which they are due.
    pub(super) fn undelivered(self) -> BTreeSet<Promise> {
        let seats = self.seats();
        let mut broken = BTreeSet::new();
        for sent in self.sent() {
            let flow = sent.sending.flow;
            let role = self.role_of(sent.origin, flow);
            let find = |h| seats.iter().rev().find(|seat| seat.is(h, &role));
            let members: Vec<&Seat> = sent.sending.holders.iter().filter_map(find).collect();
            let stays = |node: NodeId, epoch: Epoch| self.is_correct(node, epoch, sent.at);
            let asked = |seat: &&Seat, seq| self.is_past(seat, sent.origin, flow, seq);
            for seq in sent.positions() {
                let others = seats.iter().filter(|seat| asked(seat, seq));
                let all: Vec<&Seat> = members.iter().copied().chain(others).collect();
                for seat in all {
                    if !seat.is_open() || self.was_delivered(seat, sent.origin, flow, seq) {
                        continue;
                    }
                    let missed = self.missed(&sent, seat, seq, &members);
                    let required = self.must_deliver_or_report(&sent, seat, seq)
                        || self.has_witness(&sent, seat, seq, &members);
                    broken.extend(if_broken(!missed.gapped && required, "once or Gap"));
                    if stays(seat.node, seat.epoch) {
                        broken.extend(self.excuse(&sent, seq, missed));
                    }
                }
            }
        }
        broken
    }

    /// What became of a message that did not come to one to whom it is due.
    fn missed(self, sent: &Sent<'_>, seat: &Seat, seq: u64, members: &[&Seat]) -> Missed {
        let origin = sent.origin;
        let flow = sent.sending.flow;
        let stays = |node: NodeId, epoch: Epoch| self.is_correct(node, epoch, sent.at);
        let put = self.put_into(seat, origin, flow);
        let given_up: Vec<&Put> = put.iter().filter(|put| !put.came()).collect();
        let told = |why| {
            let mut told = given_up.iter().filter(|put| why == put.why);
            told.any(|put| put.positions.contains(&seq))
        };
        let others = || {
            let has = |other: &&&Seat| self.was_delivered(other, origin, flow, seq);
            members.iter().filter(has)
        };
        let of_the_past = self.is_past(seat, origin, flow, seq);
        let gapped = told(Why::GivenUp) || told(Why::Superseded);
        let slow = gapped && self.was_evicted(seat, origin, flow, seq);
        let ends_with_gap = put.last().is_some_and(|put| put.why == Why::GivenUp);
        let hopeless = |put: &&Put| {
            let then = History(&self.0[..put.index]);
            put.positions.contains(&seq) && then.is_short_for(seat.process, sent)
        };
        Missed {
            hopeless: given_up.iter().copied().any(|put| hopeless(&put)),
            untold: self.is_untold(members, seat, sent, seq),
            gapped,
            by_any: others().next().is_some(),
            by_staying: others().any(|o| stays(o.node, o.epoch)),
            slow: slow || told(Why::Superseded),
            alone: of_the_past || self.lagged(seat, origin, flow, seq),
            silent: !gapped && !ends_with_gap,
        }
    }

    /// How many of those to whom a batch was sent do not stay.
    fn failures(self, sent: &Sent<'_>) -> usize {
        let holders = sent.sending.holders.iter();
        holders
            .filter(|h| !self.is_correct(h.node, h.epoch, sent.at))
            .count()
    }

    /// How many were to hold what is sent in this flow.
    fn k_safe(self, sent: &Sent<'_>) -> usize {
        let flow = self.flow(sent.origin, sent.sending.flow);
        flow.first()
            .map_or(1, |first| first.sending.mode.k_safe.into())
    }

    /// Whether a batch is k-safe and fewer than k surviving members hold the role.
    pub(super) fn is_short(self, sent: &Sent<'_>) -> bool {
        self.is_short_of(sent, |_| true)
    }

    /// As `is_short`, in the view of a receiver that may have declared members down.
    pub(super) fn is_short_for(self, receiver: ProcessId, sent: &Sent<'_>) -> bool {
        self.is_short_of(sent, |h| !self.takes_for_dead(receiver, h.node, h.epoch))
    }

    fn is_short_of(self, sent: &Sent<'_>, counts: impl Fn(&Holder) -> bool) -> bool {
        let k = self.k_safe(sent);
        let seats = self.seats();
        let dropped = |holder: &Holder| {
            let mut held = seats
                .iter()
                .filter(|seat| seat.is(holder, &sent.sending.role));
            held.any(|seat| seat.dropped)
        };
        let holders = sent.sending.holders.iter();
        let stay = holders
            .filter(|h| counts(h) && self.is_correct(h.node, h.epoch, sent.at) && !dropped(h));
        k > 1 && stay.count() < k
    }

    /// Whether the incarnation that sent a message was told that enough members hold it.
    fn was_stable(self, sent: &Sent<'_>, seq: u64) -> bool {
        let flow = sent.sending.flow;
        let told = self.of(sent.process).filter_map(|(index, recorded)| {
            let Observation::Told(event) = &recorded.observation else {
                return None;
            };
            let incarnation = History(&self.0[..index]).present(sent.process);
            let then =
                (incarnation.node, incarnation.epoch) == (sent.origin.node, sent.origin.epoch);
            then.then_some(event)
        });
        let told: Vec<&Event> = told.collect();
        let stable = |event: &&&Event| matches!(event, Event::Stable { flow: of, upto } if *of == flow && upto.0 >= seq);
        let unstable = |event: &&&Event| {
            matches!(event, Event::Unstable { flow: of, first, upto }
                if *of == flow && (first.0..=upto.0).contains(&seq))
        };
        told.iter().any(|event| stable(&event)) && !told.iter().any(|event| unstable(&event))
    }

    /// The promise that is broken when a surviving member did not get a message.
    fn excuse(self, sent: &Sent<'_>, seq: u64, missed: Missed) -> Option<Promise> {
        let Origin { node, epoch } = sent.origin;
        let goes = self.incarnation(node, epoch)?.goes;
        let doubted = self.was_declared_down(node, epoch, sent.at);
        if missed.slow {
            return None;
        }
        let how = self.flow(sent.origin, sent.sending.flow);
        let mode = how.first()?.sending.mode;
        let short = missed.hopeless || missed.gapped && self.is_short(sent);
        let k = self.k_safe(sent);
        let uniform = k > 1 && self.failures(sent) < k;
        match goes {
            Goes::On if !doubted && !short => Some("validity"),
            Goes::Left { drained: true } if !doubted && !short => Some("drain"),
            _ if mode.dissemination == Dissemination::BestEffort => None,
            // What was kept for one member alone is lost with the sender, and only others that tell of it can say so.
            _ if missed.alone
                && !(missed.silent && mode.dissemination == Dissemination::Digest) =>
            {
                None
            }
            _ if uniform && self.was_stable(sent, seq) => Some("stability"),
            _ if uniform && missed.by_any => Some("uniform agreement"),
            _ if missed.by_staying => Some("agreement"),
            _ => missed.untold.then_some("once or Gap"),
        }
    }

    /// Whether the sender continues in a later incarnation, and never declared this member down.
    fn must_deliver_or_report(self, sent: &Sent<'_>, seat: &Seat, seq: u64) -> bool {
        let flow = sent.sending.flow;
        let mode = sent.sending.mode;
        let incarnation = self.incarnation_of(sent.origin);
        let renewed = incarnation.is_some_and(|incarnation| incarnation.goes == Goes::Renewed)
            && self.present(sent.process).goes == Goes::On;
        let incarnations = self.incarnation(seat.node, seat.epoch);
        let incarnations = incarnations.is_some_and(|incarnation| incarnation.goes == Goes::On);
        let plain = self.k_safe(sent) <= 1
            && mode.dissemination != Dissemination::BestEffort
            && !flow.is_large();
        let slow = self.was_evicted(seat, sent.origin, flow, seq);
        renewed && incarnations && plain && !slow
    }

    /// Whether the sender is gone, and a process that still runs got the message, in any incarnation.
    fn has_witness(self, sent: &Sent<'_>, seat: &Seat, seq: u64, members: &[&Seat]) -> bool {
        let origin = sent.origin;
        let flow = sent.sending.flow;
        let mode = self.flow(origin, flow)[0].sending.mode;
        let plain = self.k_safe(sent) <= 1
            && mode.dissemination != Dissemination::BestEffort
            && !flow.is_large();
        let alone = self.was_evicted(seat, origin, flow, seq)
            || self.lagged(seat, origin, flow, seq)
            || self.is_past(seat, origin, flow, seq);
        let there = |process| self.present(process).goes == Goes::On;
        let mut others = members.iter();
        plain
            && !alone
            && !there(sent.process)
            && there(seat.process)
            && others.any(|o| there(o.process) && self.was_delivered(o, origin, flow, seq))
    }

    /// Whether another member that stays was told that a message is lost, and this one was not.
    fn is_untold(self, members: &[&Seat], seat: &Seat, sent: &Sent<'_>, seq: u64) -> bool {
        let told = |seat: &Seat| {
            let put = self.put_into(seat, sent.origin, sent.sending.flow);
            put.iter()
                .any(|put| !put.came() && put.positions.contains(&seq))
        };
        let of = sent.origin;
        let flow = sent.sending.flow;
        let slow =
            |seat: &Seat| self.was_evicted(seat, of, flow, seq) || self.lagged(seat, of, flow, seq);
        let origin = self.incarnation(sent.origin.node, sent.origin.epoch);
        let gone = origin.is_some_and(|incarnation| {
            matches!(incarnation.goes, Goes::Crashed | Goes::Left { .. })
        });
        let simple = self.k_safe(sent) <= 1;
        let stays = |other: &Seat| self.is_correct(other.node, other.epoch, sent.at);
        let told_another = || {
            let mut others = members.iter();
            others.any(|other| stays(other) && told(other) && !slow(other))
        };
        gone && simple && !told(seat) && told_another()
    }
}

/// What became of a message that did not come to one who stays.
struct Missed {
    /// Whether its inbox was told.
    gapped: bool,
    /// Whether that was because it could not become safe, as far as was known there.
    hopeless: bool,
    /// Whether it was not, while another one was that stays.
    untold: bool,
    /// Whether it came to another one, or to one who stays.
    by_any: bool,
    by_staying: bool,
    /// Whether it was told that it was too slow for it.
    slow: bool,
    /// Whether it was kept for this one alone, which lagged or came later.
    alone: bool,
    /// Whether it was not told that anything is lost since something came.
    silent: bool,
}
