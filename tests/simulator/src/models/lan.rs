//! Three nodes on a fast network without loss, one of which suffers at most one aimed fault.
//!
//! The network explains no delay here, so a model can demand exact times, and a cause for every error.

use std::sync::OnceLock;
use std::time::Duration;

use rolecast::{Limits, Node};
use rolecast_sim::{Sim, millis, secs};

use super::aim::{Aim, Moment};

/// The place of the node that may fail.
pub(super) const VICTIM: usize = 2;
/// Enough time for several round trips.
pub(super) const SLACK: Duration = millis(40);
/// The time of something that has not happened.
pub(super) const NEVER: Duration = secs(1_000_000);
/// How long the programs begin new work.
const BUSY_FOR: Duration = secs(4);

pub(super) struct Lan {
    pub(super) sim: Sim,
    pub(super) nodes: Vec<Node>,
    aim: Aim,
    busy_until: Duration,
    fault: OnceLock<(Fault, Duration)>,
    left_at: OnceLock<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Shutdown,
    Crash,
    Isolation,
}

impl Lan {
    pub(super) async fn start(sim: Sim, has_elector: bool) -> Lan {
        sim.fix_latency(millis(1));
        sim.lose_nothing();
        let mut nodes = Vec::new();
        for place in 0..=VICTIM {
            let mut builder = sim.builder().limits(Limits {
                flow_window_bytes: 8 << 10,
                large_bytes_min: 1 << 10,
                ..Limits::default()
            });
            if has_elector && place == 0 {
                builder = builder.elector(1, 1);
            }
            nodes.push(builder.start().await.unwrap());
        }
        sim.meet(&nodes).await;
        sim.sleep(secs(3)).await;
        Lan {
            nodes,
            aim: Aim::default(),
            busy_until: sim.now() + secs(1) + BUSY_FOR,
            fault: OnceLock::new(),
            left_at: OnceLock::new(),
            sim,
        }
    }

    /// Waits until the nodes know each other's roles.
    pub(super) async fn warm_up(&self) {
        self.sim
            .sleep((self.busy_until - BUSY_FOR).saturating_sub(self.sim.now()))
            .await;
    }

    pub(super) fn is_busy(&self) -> bool {
        self.sim.now() < self.busy_until
    }

    pub(super) fn report(&self, moment: Moment, place: usize) {
        if place == VICTIM {
            self.aim.report(moment, place);
        }
    }

    /// In most runs, ends the victim or cuts it off for good, just after one of these moments.
    pub(super) async fn inject_fault(&self, moments: &[Moment]) {
        let sim = &self.sim;
        if sim.one_in(5) {
            return;
        }
        sim.sleep(self.time_up_to(secs(3))).await;
        self.aim.wait_for(sim.choose(moments), secs(1)).await;
        sim.sleep(self.time_up_to(millis(4))).await;
        let fault = sim.choose(&[
            Fault::Shutdown,
            Fault::Shutdown,
            Fault::Crash,
            Fault::Isolation,
        ]);
        self.fault.get_or_init(|| (fault, sim.now()));
        match fault {
            Fault::Crash => sim.crash(VICTIM),
            Fault::Isolation => _ = sim.isolate(VICTIM),
            Fault::Shutdown => {
                self.nodes[VICTIM].shutdown().await;
                self.left_at.get_or_init(|| sim.now());
                sim.crash(VICTIM);
            }
        }
    }

    /// When the victim began to shut down, crashed or was cut off.
    pub(super) fn fault_at(&self) -> Duration {
        self.fault.get().map_or(NEVER, |(_, at)| *at)
    }

    /// When the victim finished its shutdown.
    pub(super) fn left_at(&self) -> Duration {
        self.left_at.get().copied().unwrap_or(NEVER)
    }

    /// From when on what this place sends may be lost. A shutdown loses nothing.
    pub(super) fn silent_from(&self, place: usize) -> Duration {
        match self.fault.get() {
            Some((Fault::Crash | Fault::Isolation, at)) if place == VICTIM => *at - SLACK,
            _ => NEVER,
        }
    }

    pub(super) fn time_up_to(&self, longest: Duration) -> Duration {
        millis(self.sim.below(longest.as_millis() as usize) as u64)
    }

    /// Fails the run unless a promise holds.
    #[track_caller]
    pub(super) fn require(&self, holds: bool, breach: &str, evidence: &dyn std::fmt::Debug) {
        assert!(
            holds,
            "{breach}, with the fault {:?}: {evidence:?}",
            self.fault.get()
        );
    }
}

/// Parses a payload that is a number, which may be padded with spaces.
pub(super) fn number_in(payload: &[u8]) -> usize {
    str::from_utf8(payload).unwrap().trim().parse().unwrap()
}
