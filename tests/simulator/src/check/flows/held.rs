//! k-safety: k members hold a message before any member delivers it, and before its sender is told that it is stable.
//!
//! A message counts as held once it has arrived at the engine of the addressed incarnation, because only the engine knows whether it kept the message.

use std::collections::BTreeMap;

use rolecast_protocol::{FlowId, Origin};

use super::super::incarnations::{IncarnationId, Incarnations, ProcessId};
use super::super::violation::Broken;
use super::{Flow, FlowName, Flows, Sent};

/// The messages of each k-safe flow that arrived at each incarnation, as inclusive ranges in ascending order.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    /// Whether there is such a flow at all.
    pub(crate) are_wanted: bool,
    ranges: BTreeMap<(IncarnationId, FlowName), Vec<(u64, u64)>>,
}

impl Arrivals {
    fn add(&mut self, to: IncarnationId, flow: FlowName, first: u64, last: u64) {
        let ranges = self.ranges.entry((to, flow)).or_default();
        // Ranges that overlap or adjoin the added one are merged into it.
        let from = ranges.partition_point(|&(_, end)| end.saturating_add(1) < first);
        let upto = ranges.partition_point(|&(start, _)| start <= last.saturating_add(1));
        let touching = &ranges[from..upto.max(from)];
        let first = touching
            .first()
            .map_or(first, |&(start, _)| start.min(first));
        let last = touching.last().map_or(last, |&(_, end)| end.max(last));
        ranges.splice(from..upto.max(from), [(first, last)]);
    }

    fn has(&self, incarnation: IncarnationId, flow: FlowName, first: u64, last: u64) -> bool {
        let ranges = self.ranges.get(&(incarnation, flow));
        ranges.is_some_and(|all| {
            all.iter()
                .any(|&(start, end)| start <= first && last <= end)
        })
    }
}

impl Flows {
    /// These messages came to the engine of a process.
    pub(crate) fn arrived(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        origin: Origin,
        flow: FlowId,
        first: u64,
        last: u64,
    ) {
        let (Some(arrivals), Some(incarnation)) = (&mut self.arrivals, incarnations.find(origin))
        else {
            return;
        };
        let flow = (incarnation, flow);
        if self.flows.get(&flow).is_some_and(Flow::is_to_be_held) {
            arrivals.add(incarnations.incarnation_of(process), flow, first, last);
        }
    }

    /// Checks that these messages have arrived at as many members as have to hold them.
    pub(super) fn check_held(
        &self,
        incarnations: &Incarnations,
        flow: FlowName,
        first: u64,
        last: u64,
    ) -> Result<(), Broken> {
        let (Some(arrivals), Some(of)) = (&self.arrivals, self.flows.get(&flow)) else {
            return Ok(());
        };
        if !of.is_to_be_held() {
            return Ok(());
        }
        let given_up = |seq: u64| {
            let mut ranges = of.unstable.iter();
            ranges.any(|&(first, upto)| (first..=upto).contains(&seq))
        };
        for sent in of.overlapping(first, last).filter(|s| !given_up(s.first)) {
            let from = sent.first.max(first);
            let upto = sent.last().min(last);
            let holds = |incarnation: IncarnationId| {
                incarnation == of.origin || arrivals.has(incarnation, flow, from, upto)
            };
            let members = sent.members.iter();
            let held = members
                .filter(|&&seat| holds(incarnations.seat(seat).incarnation))
                .count();
            if held < usize::from(of.mode.k_safe) {
                return Err(Broken::HeldByTooFew {
                    message: of.name(incarnations, upto),
                    held,
                    k: of.mode.k_safe,
                });
            }
        }
        Ok(())
    }
}

impl Flow {
    pub(super) fn is_to_be_held(&self) -> bool {
        self.mode.k_safe > 1
    }
}

impl Sent {
    fn last(&self) -> u64 {
        self.first + self.messages.len() as u64 - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_ranges_are_merged() {
        let to = IncarnationId(1);
        let flow = (IncarnationId(0), FlowId(3));
        let mut arrivals = Arrivals::default();
        for (first, last) in [(5, 6), (1, 2), (9, 9), (3, 3), (6, 7)] {
            arrivals.add(to, flow, first, last);
        }
        assert_eq!(arrivals.ranges[&(to, flow)], [(1, 3), (5, 7), (9, 9)]);
        assert!(arrivals.has(to, flow, 2, 3));
        assert!(!arrivals.has(to, flow, 3, 5));
        arrivals.add(to, flow, 4, 8);
        assert_eq!(arrivals.ranges[&(to, flow)], [(1, 9)]);
        assert!(!arrivals.has(IncarnationId(2), flow, 1, 1));
    }
}
