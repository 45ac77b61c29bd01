//! A second oracle, as simple as can be, to be compared with the one that judges runs.
//!
//! Each promise is a sentence about the whole history, and is looked up in it from the start, for every observation and every message anew.
//! It keeps nothing from one observation to the next.
//! Cursors, a table of incarnations and receipts make the other oracle fast, and are where it could be wrong.
//! So the time is the square of the length of a history, and more.

mod calls;
mod incarnations;
mod multicasts;
mod slow;
mod undelivered;

use std::collections::BTreeSet;

use rolecast_membership::Time;
use rolecast_protocol::{Event, Gap};
use rolecast_simulator::check::{Observation, ProcessId, Recorded};

use calls::Answering;

/// A promise, by the word with which the sentence about it begins.
pub(crate) type Promise = &'static str;

/// What happened before a moment.
#[derive(Clone, Copy)]
pub(crate) struct History<'a>(&'a [Recorded]);

/// The first observation that breaks a promise, and all those that it breaks; the end counts as one observation more.
pub(crate) fn judge(run: &[Recorded]) -> Option<(usize, BTreeSet<Promise>)> {
    let within = (0..run.len()).map(|index| (index, History(&run[..index]).broken_by(&run[index])));
    let end = std::iter::once_with(|| (run.len(), History(run).broken_at_the_end()));
    let mut all = within.chain(end);
    all.find(|(_, broken)| !broken.is_empty())
}

impl<'a> History<'a> {
    /// What this observation breaks, after this history.
    fn broken_by(self, next: &Recorded) -> BTreeSet<Promise> {
        let Recorded {
            at,
            process,
            observation,
        } = next;
        let process = *process;
        match observation {
            Observation::Renewed {
                identity,
                registrations,
            } => self.renews(process, identity, registrations),
            Observation::TookUp {
                inbox,
                role,
                registration,
            } => self.takes_up(process, *inbox, role, *registration),
            Observation::Sent(sending) => self.sends(*at, process, sending),
            Observation::Delivered(receiving) => {
                let mut broken = self.receives(process, receiving);
                broken.extend(self.gathers(process, receiving));
                broken
            }
            Observation::Gapped { inbox, gap } => match *gap {
                Gap::DeclaredDown { epoch } => self.hears_of_renewal(process, *inbox, epoch),
                Gap::Range {
                    origin,
                    flow,
                    first,
                    last,
                } => self.gives_up(process, *inbox, origin, flow, first.0, last.0),
                _ => unreachable!("the engine delivers no other gap"),
            },
            Observation::Begun { inbox, started } => self.begins(process, *inbox, *started),
            Observation::Calls(calling) => self.calls_again(process, calling.call),
            Observation::Called(called) => self.is_called(process, called),
            Observation::Lagged { inbox, lagged } => self.lags_behind(process, *inbox, *lagged),
            Observation::Told(event) => self.is_told(*at, process, event),
            Observation::AtRest => self.comes_to_rest(process),
            Observation::Started { .. }
            | Observation::Crashed
            | Observation::Left { .. }
            | Observation::Resumed
            | Observation::ClockSet { .. }
            | Observation::Dropped { .. }
            | Observation::AsksForPast { .. }
            | Observation::Consumed { .. }
            | Observation::Cancels { .. }
            | Observation::Refused { .. }
            | Observation::Evicts { .. }
            | Observation::KeepsLast { .. }
            | Observation::Replies { .. } => BTreeSet::new(),
            // No history that is drawn for the comparison has large payloads.
            Observation::Announced { .. }
            | Observation::Ended { .. }
            | Observation::LargeEnded { .. } => BTreeSet::from(["large payloads"]),
        }
    }

    /// The promises that this event of a process breaks, after this history.
    fn is_told(self, at: Time, process: ProcessId, event: &Event) -> BTreeSet<Promise> {
        match event {
            Event::Settled { flow, upto } => self.settles(process, *flow, upto.0),
            Event::Lost { flow, upto, .. }
            | Event::Stable { flow, upto }
            | Event::Unstable { flow, upto, .. } => self.hears_of_sent(process, *flow, upto.0),
            Event::Membership(event) => self.sees(process, event),
            Event::Cancelled(to) => self.hears_of_cancel(process, *to),
            Event::Violation { .. } => BTreeSet::from(["protocol"]),
            Event::Answered {
                call,
                node,
                answer,
                last,
                ..
            } => self.is_answered(
                at,
                process,
                &Answering {
                    call: *call,
                    node: *node,
                    answer,
                    last: *last,
                },
            ),
            _ => self.hears_of_slow(at, process, event),
        }
    }

    /// What a sender hears of members that are too slow.
    fn hears_of_slow(self, at: Time, process: ProcessId, event: &Event) -> BTreeSet<Promise> {
        match *event {
            Event::Evicted {
                flow,
                node,
                after,
                upto,
            } => self.evicts(at, process, flow, node, after.0, upto.0),
            Event::Lags { flow, node, .. } => self.lags(process, flow, node),
            Event::Superseded { flow, node, .. } => self.supersedes(process, flow, node),
            Event::Readmitted { flow, node, .. } => self.takes_back(process, flow, node),
            Event::Writable(flow) => self.reopens(at, process, flow),
            _ => BTreeSet::new(),
        }
    }

    /// What is broken if nothing happens any more.
    fn broken_at_the_end(self) -> BTreeSet<Promise> {
        let mut broken = self.undelivered();
        broken.extend(self.lost_for_nothing());
        broken.extend(self.unsettled());
        broken.extend(self.overdue());
        broken.extend(self.never_back());
        broken
    }

    /// What this process did and saw, each with its place in the history.
    fn of(self, process: ProcessId) -> impl DoubleEndedIterator<Item = (usize, &'a Recorded)> {
        let all = self.0.iter().enumerate();
        all.filter(move |(_, recorded)| recorded.process == process)
    }
}

/// This promise, if it is broken.
fn if_broken(broken: bool, promise: Promise) -> BTreeSet<Promise> {
    broken.then_some(promise).into_iter().collect()
}
