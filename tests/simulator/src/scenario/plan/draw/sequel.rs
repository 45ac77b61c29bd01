//! Faults that matter because of when they follow others.
//!
//! Faults that are drawn independently hardly ever combine in these two ways:
//!
//! - a sender crashes inside a partition, after it has given up the members that it cannot reach;
//! - a member is cut off just when a sender is back in a later incarnation and has undelivered ranges to report.

use rolecast_sim::internal::{Purpose, Stream};

use super::{Busy, Draw, both_directions};
use crate::scenario::plan::{Breakage, CutShape, Edge, FaultPlan, Manner, Restart, Slot, Span};

/// A shorter cut gets no node declared down, and the longest one usually does.
const CUT_US: (u64, u64) = (4_000_000, 16_000_000);
/// A member is cut off at most so long after a sender is back, and that sends within this time.
const BACK_US_MAX: u64 = 3_000_000;
/// A sender dies at most so long after it has sent something.
const SENT_US_MAX: u64 = 1_000_000;

impl FaultPlan {
    /// Adds one to three sequels to the plan, each aimed at a node that is sending.
    #[must_use]
    pub fn with_sequels(mut self, seed: u64, nodes: Slot, busy: &[Busy]) -> Self {
        if nodes < 3 || busy.is_empty() {
            return self;
        }
        let mut draw = Draw {
            // A separate random stream, so that these draws do not shift the others.
            stream: Stream::new(seed, Purpose::Faults, 9_000_000),
            recipe: &super::Recipe::NONE,
            busy,
            nodes,
            from_us: busy.iter().map(|&(at_us, _)| at_us).min().unwrap_or(0),
            window_us: 0,
            mortal: nodes - 1,
            plan: std::mem::take(&mut self),
        };
        for _ in 0..draw.stream.between(1, 3) {
            if draw.stream.percent(50) {
                draw.death_in_a_partition();
            } else {
                draw.cut_after_a_comeback();
            }
        }
        draw.plan.in_order()
    }
}

impl Draw<'_> {
    /// Draws a node that may crash, a time at which it sends, and the duration of a cut.
    fn busy_mortal(&mut self) -> (u64, Slot, u64) {
        let (at_us, node) = *self.stream.pick(self.busy);
        let for_us = self.stream.between(CUT_US.0, CUT_US.1);
        (at_us, node.min(self.mortal - 1), for_us)
    }

    /// A node is cut off together with some others, goes on sending, and dies before the cut is healed.
    fn death_in_a_partition(&mut self) {
        let (sent_us, mortal, for_us) = self.busy_mortal();
        let mut others: Vec<Slot> = (0..self.nodes).filter(|&other| other != mortal).collect();
        self.stream.shuffle(&mut others);
        let with_it = usize::from(1 + self.below(self.nodes - 2));
        let (near, far) = others.split_at(with_it);
        let near = near.iter().copied().chain([mortal]);
        let edges = near.flat_map(|a| far.iter().map(move |&b| (a, b)));
        let before_us = self.stream.between(for_us / 4, for_us);
        let at_us = sent_us.saturating_sub(before_us).max(self.from_us);
        self.cut_for(at_us, for_us, CutShape::Complete, both_directions(edges));
        let dies_us = sent_us + self.stream.magnitude(1, SENT_US_MAX);
        let restart = self.stream.percent(30).then(|| self.restart(true));
        let node = mortal;
        self.push(dies_us, Breakage::Crash { node, restart });
    }

    /// A node is back in a later incarnation and sends, and another one is cut off from it, or from all.
    fn cut_after_a_comeback(&mut self) {
        let (sent_us, sender, for_us) = self.busy_mortal();
        let back_us = sent_us.saturating_sub(self.stream.between(0, BACK_US_MAX));
        if self.stream.percent(70) {
            // The sender was declared down while it was alive.
            let edges = both_directions(self.others(sender));
            let at_us = back_us.saturating_sub(for_us).max(self.from_us);
            let for_us = back_us.saturating_sub(at_us);
            self.cut_for(at_us, for_us.max(1), CutShape::Isolate, edges);
        } else {
            let restart = self.restart(true);
            let at_us = back_us.saturating_sub(restart.after_us).max(self.from_us);
            let after_us = back_us.saturating_sub(at_us);
            let restart = Some(Restart {
                after_us,
                ..restart
            });
            let node = sender;
            self.push(at_us, Breakage::Crash { node, restart });
        }
        let other = (sender + 1 + self.below(self.nodes - 1)) % self.nodes;
        let (shape, edges) = if self.stream.percent(50) {
            (CutShape::Partial, both_directions([(sender, other)]))
        } else {
            (CutShape::Isolate, both_directions(self.others(other)))
        };
        let after_us = self.stream.magnitude(1_000, BACK_US_MAX);
        let for_us = self.lasting_us();
        self.cut_for(back_us + after_us, for_us, shape, edges);
    }

    fn cut_for(&mut self, at_us: u64, for_us: u64, shape: CutShape, edges: Vec<Edge>) {
        let span = Span {
            after_us: 0,
            for_us,
            edges,
        };
        let what = Breakage::Cut {
            shape,
            manner: Manner::Drop,
            spans: vec![span],
        };
        self.push(at_us, what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequel_meets_what_it_follows() {
        let busy: Vec<Busy> = (0..400).map(|n| (4_000_000 + n * 50_000, 0)).collect();
        let mut deaths = 0;
        let mut cuts = 0;
        for seed in 0..100 {
            let plan = FaultPlan::default().with_sequels(seed, 5, &busy);
            let times = |fault: &crate::scenario::plan::Fault| {
                let healed = fault.healed_at().expect("nothing lasts for ever");
                fault.at_us..=healed.as_micros()
            };
            let cut =
                |fault: &&crate::scenario::plan::Fault| matches!(fault.what, Breakage::Cut { .. });
            for fault in &plan.faults {
                let mut others = plan.faults.iter().filter(cut);
                match fault.what {
                    Breakage::Crash { .. } => {
                        deaths += u32::from(others.any(|cut| times(cut).contains(&fault.at_us)));
                    }
                    _ => {
                        let at_us = fault.at_us;
                        let back = |cut: &crate::scenario::plan::Fault| *times(cut).end();
                        let just = |back| at_us > back && at_us - back <= BACK_US_MAX;
                        cuts += u32::from(others.any(|other| just(back(other))));
                    }
                }
            }
        }
        assert!(deaths > 50 && cuts > 30, "{deaths} deaths, {cuts} cuts");
    }
}
