//! This node's local health, which decides how much it trusts its own probes, and the probe in progress, which is its main evidence.
//!
//! Lifeguard's local health multiplier (Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2017, section IV-A): a counter that rises whenever it looks as if this node were the slow one, and falls with every probe that is answered.
//! A slow node gives its peers more time, and probes them less often.
//!
//! Departing from the paper, a timer that is handled late counts too: it is more direct evidence than a failed probe that this node is slow.

use std::time::Duration;

use foca::ProbeNumber;

use crate::NodeId;
use crate::canary::planted;
use crate::id::SwimId;

/// The saturation that the paper uses.
const WORST: u8 = 8;

/// A score between 0, which is good, and 8.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Health {
    score: u8,
}

impl Health {
    /// Something went wrong that may be this node's own fault.
    pub(crate) fn worsen(&mut self) {
        if !planted!(LocalHealthIgnored) {
            self.score = WORST.min(self.score + 1);
        }
    }

    /// A probe was answered.
    pub(crate) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Scales a timeout that would be `time` at a healthy node.
    pub(crate) fn scale(&self, time: Duration) -> Duration {
        time * (u32::from(self.score) + 1)
    }
}

/// One member is probed at a time: directly first, and then through helpers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    pub(crate) node: SwimId,
    pub(crate) number: ProbeNumber,
    answered: bool,
    /// How many linked helpers were asked, and how many of them confirmed the request.
    asked: usize,
    heard: usize,
}

impl Probe {
    pub(crate) fn new(node: SwimId, number: ProbeNumber) -> Self {
        Probe {
            node,
            number,
            answered: false,
            asked: 0,
            heard: 0,
        }
    }

    /// The member answered, to this node or to a helper.
    pub(crate) fn answer(&mut self) {
        self.answered = true;
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.answered
    }

    /// Counts helpers that were asked and can be expected to confirm.
    pub(crate) fn ask(&mut self, helpers: usize) {
        self.asked += helpers;
    }

    /// A helper confirms the request.
    pub(crate) fn on_asked(&mut self, number: ProbeNumber) {
        self.heard += usize::from(number == self.number);
    }

    /// Whether an unanswered probe may be this node's own fault: there was no helper, or not every helper confirmed.
    ///
    /// Lifeguard (section IV-A) has helpers send a nack when the member does not answer them; here they confirm at once, which needs no timer.
    /// Helpers without a link do not count: on the smaller side of a partition, they would slow down every node.
    pub(crate) fn is_own_fault(&self) -> bool {
        self.asked == 0 || self.heard < self.asked
    }

    pub(crate) fn is_of(&self, id: NodeId, number: ProbeNumber) -> bool {
        self.node.id() == id && self.number == number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Epoch, Identity};

    #[test]
    fn the_worse_a_node_does_the_more_time_it_gives_up_to_a_bound() {
        let mut health = Health::default();
        let second = Duration::from_secs(1);
        let mut scaled = vec![health.scale(second)];
        for _ in 0..10 {
            health.worsen();
            scaled.push(health.scale(second));
        }
        let seconds: Vec<u64> = scaled.iter().map(Duration::as_secs).collect();
        assert_eq!(seconds, [1, 2, 3, 4, 5, 6, 7, 8, 9, 9, 9]);
        for _ in 0..10 {
            health.improve();
        }
        assert_eq!(health.scale(second), second);
    }

    #[test]
    fn an_unanswered_probe_is_not_this_nodes_fault_if_all_helpers_were_in_reach() {
        let id = NodeId::from_bytes([1; 32]);
        let addr = ([10, 0, 0, 1], 7400).into();
        let node = SwimId(Identity {
            id,
            epoch: Epoch(1),
            addr,
        });
        let mut probe = Probe::new(node, 7);
        assert!(probe.is_of(id, 7) && !probe.is_of(id, 6));
        assert!(probe.is_own_fault(), "there was no helper");
        probe.ask(2);
        probe.on_asked(7);
        probe.on_asked(6);
        assert!(probe.is_own_fault(), "one of them did not hear");
        probe.on_asked(7);
        assert!(!probe.is_own_fault() && !probe.is_answered());
    }
}
