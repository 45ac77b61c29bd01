//! The family `dense`: short runs in which all nodes work on one role, and faults are aimed at rare moments.
//!
//! The other families draw a role and a mode for each message, so most of their flows have only a few batches.
//! Here a few flows are long, and their members join, stall and leave in the middle.

use std::time::Duration;

use rolecast_membership::{Profile, Time};
use rolecast_protocol::{Dissemination, Limits, Mode, Order};
use rolecast_sim::internal::{Purpose, Stream};

use super::Scenario;
use super::aim::{Aim, Moment};
use super::draw::draw_attached;
use super::plan::{Breakage, CutShape, Fault, FaultPlan, Recipe, Slot};
use super::workload::{Ask, Choice, Operation, Turnover};

/// What most operations of a run are about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Focus {
    Flows,
    Calls,
    Members,
}

struct Draw {
    stream: Stream,
    nodes: Slot,
    window_us: u64,
    operations: Vec<Operation>,
}

impl Scenario {
    /// Keeps the network and the nodes' policies, and replaces the faults and the operations.
    pub(super) fn with_dense_workload(mut self, recipe: &Recipe) -> Self {
        let mut stream = Stream::new(self.seed, Purpose::Workload, 12_000_000);
        let focus = match stream.between(0, 9) {
            0..=5 => Focus::Flows,
            6 | 7 => Focus::Calls,
            _ => Focus::Members,
        };
        let window_us = match focus {
            Focus::Flows => *stream.pick(&[500_000, 2_000_000, 5_000_000, 15_000_000]),
            Focus::Calls => *stream.pick(&[100_000, 500_000, 3_000_000]),
            Focus::Members => 15_000_000,
        };
        let mut draw = Draw {
            stream,
            nodes: self.nodes,
            window_us,
            operations: Vec::new(),
        };
        draw.mesh(&mut self, focus);
        match focus {
            Focus::Flows => draw.multicasts(70, &self.limits),
            Focus::Calls => draw.calls(),
            Focus::Members => {
                draw.multicasts(20, &self.limits);
                draw.record_changes();
            }
        }
        draw.role_changes(focus);
        draw.operations.sort_by_key(|operation| operation.at_us);
        let busy = Vec::from_iter(
            draw.operations
                .iter()
                .map(|operation| (operation.at_us, operation.node)),
        );
        let window = (Time::from_micros(FROM_US), Duration::from_micros(window_us));
        self.plan = FaultPlan::draw(self.seed, self.nodes, recipe, window, &busy);
        self.aims = draw.aims(focus);
        if self.nodes > 2 && focus == Focus::Flows && draw.stream.percent(50) {
            draw.add_straggler(&mut self.plan);
        } else if self.nodes > 2 && focus == Focus::Members && draw.stream.percent(30) {
            // The most is promised where only one thing breaks.
            self.aims.clear();
            self.plan = FaultPlan::default();
            // The side with more nodes has fewer machines.
            self.crowd = (self.nodes > 4 && draw.stream.percent(50)).then_some(self.nodes - 2);
            draw.add_single_fault(&mut self.plan, self.crowd);
        }
        self.plan.faults.sort_by_key(|fault| fault.at_us);
        self.workload.operations = draw.operations;
        if draw.stream.percent(20) {
            self.workload = self.workload.with_patterns(self.seed);
        } else if draw.stream.percent(12) {
            self.attached = draw_attached(&mut draw.stream, self.nodes);
            self.counts_as_large = draw.stream.percent(50);
        }
        self
    }
}

impl Draw {
    fn mesh(&mut self, scenario: &mut Scenario, focus: Focus) {
        let stream = &mut self.stream;
        scenario.profile = Profile::Local;
        for start_us in scenario.starts_us.iter_mut().flatten() {
            *start_us /= 10;
        }
        let limits = &mut scenario.limits;
        if focus == Focus::Calls {
            limits.calls_max = Limits::default().calls_max;
            limits.session_bytes_max = Limits::default().session_bytes_max;
            limits.inbox_bytes_max = *stream.pick(&[4 << 10, 1 << 20, 1 << 20, 1 << 20]);
        } else if stream.percent(60) {
            limits.flow_window_bytes = *stream.pick(&[1 << 10, 4 << 10]);
            limits.payload_bytes_max = limits.flow_window_bytes;
            limits.session_bytes_max = *stream.pick(&[4 << 10, 16 << 10, 1 << 20]);
            limits.large_bytes_max = *stream.pick(&[1 << 10, 1 << 20]);
        }
        // A k-safe message may wait for a member until its flow is forgotten.
        scenario.bound_us = (60 + limits.forget_after.as_secs()) * 1_000_000;
        let workload = &mut scenario.workload;
        workload.roles = 2;
        let holder_percent = *stream.pick(&[40, 80, 80, 95]);
        for held in &mut workload.held {
            *held = Vec::from_iter(stream.percent(holder_percent).then_some(0));
        }
        for after_us in workload.evict_after_us.iter_mut().flatten() {
            *after_us = stream.magnitude(20_000, 500_000);
        }
        for keys in &mut workload.keep_last_keys {
            *keys *= *stream.pick(&[1, 8]);
        }
        let turnover_percent = match focus {
            Focus::Flows => 15,
            Focus::Calls => 0,
            Focus::Members => 40,
        };
        workload.turnover = stream
            .percent(turnover_percent)
            .then(|| Turnover::draw(scenario.seed));
    }

    /// About `count` multicasts in one or two modes.
    fn multicasts(&mut self, count: usize, limits: &Limits) {
        let usual = self.mode();
        let other = if self.stream.percent(30) {
            self.mode()
        } else {
            usual
        };
        let senders = if usual.order == Order::Causal {
            4
        } else {
            self.stream.between(1, 2)
        };
        let senders = Vec::from_iter((0..senders).map(|_| self.node()));
        let large_percent = *self.stream.pick(&[0, 0, 0, 0, 0, 0, 4, 4, 20, 70]);
        // A caller is taken for hostile if the frames for it far exceed the session.
        let has_room = limits.session_bytes_max > 4 << 10;
        let gather_percent = if has_room {
            *self.stream.pick(&[0, 0, 0, 10])
        } else {
            0
        };
        let bytes_max = limits.flow_window_bytes.min(4 << 10) as u64 / 4;
        while self.operations.len() < count {
            let mut at_us = self.time_us();
            let step_us = self.stream.magnitude(100, 100_000);
            for _ in 0..self.stream.magnitude(1, 12) {
                let role = 0;
                let mode = *self.stream.pick(&[usual, usual, other]);
                let bytes = self.stream.between(16, bytes_max) as u32;
                let ask = if self.stream.percent(large_percent) {
                    Ask::Large {
                        role,
                        mode,
                        bytes,
                        chunks: self
                            .stream
                            .between(0, if large_percent > 50 { 2 } else { 8 })
                            as u8,
                        pause_us: step_us,
                        announced: self.stream.percent(60),
                        complete: self.stream.percent(85),
                    }
                } else if self.stream.percent(gather_percent) {
                    Ask::Gather {
                        role,
                        mode,
                        bytes,
                        within_us: self.stream.magnitude(10_000, 5_000_000),
                    }
                } else {
                    Ask::Multicast {
                        role,
                        mode,
                        bytes,
                        count: *self.stream.pick(&[1, 1, 1, 2, 5]),
                    }
                };
                let node = *self.stream.pick(&senders);
                self.put(at_us, node, ask);
                at_us += step_us;
            }
        }
    }

    fn mode(&mut self) -> Mode {
        use Dissemination::{BestEffort, Digest, Eager, Gossip};
        let spread = [
            Digest,
            Digest,
            Digest,
            Digest,
            Digest,
            Eager,
            Eager,
            Gossip { fanout: 1 },
            BestEffort,
        ];
        let orders = [
            Order::Fifo,
            Order::Fifo,
            Order::Fifo,
            Order::Causal,
            Order::Causal,
            Order::Unordered,
        ];
        loop {
            let mode = Mode {
                dissemination: *self.stream.pick(&spread),
                order: *self.stream.pick(&orders),
                k_safe: *self.stream.pick(&[1, 1, 1, 1, 1, 2, 3]),
            };
            if mode.is_possible() {
                return mode;
            }
        }
    }

    /// Bursts of requests, of which some fill a holder's window, while holders change their readiness.
    fn calls(&mut self) {
        let choices = [
            Choice::Sticky(1),
            Choice::Sticky(2),
            Choice::RoundRobin,
            Choice::LeastOutstanding,
        ];
        let usual = *self.stream.pick(&choices);
        let callers = [self.node(), self.node()];
        let flood = *self.stream.pick(&[5, 150, 250]);
        let idempotent_percent = *self.stream.pick(&[0, 30, 90]);
        for number in 0..40 {
            let choice = if self.stream.percent(75) {
                usual
            } else {
                *self.stream.pick(&choices)
            };
            let ask = Ask::Requests {
                role: 0,
                choice,
                count: if number < 2 {
                    flood
                } else {
                    *self.stream.pick(&[1, 1, 3])
                },
                urgent: self.stream.percent(15),
                idempotent: self.stream.percent(idempotent_percent),
                within_us: *self
                    .stream
                    .pick(&[200_000, 3_000_000, 30_000_000, 30_000_000]),
            };
            let at_us = self.time_us();
            let node = *self.stream.pick(&[callers[0], callers[0], callers[1]]);
            self.put(at_us, node, ask);
            if self.stream.percent(15) {
                self.put(at_us + 100, node, Ask::Cancel);
            }
            if self.stream.percent(20) {
                let ask = Ask::Anycast {
                    role: 0,
                    choice,
                    near: None,
                    request: false,
                    bytes: 8,
                    within_us: 3_000_000,
                };
                self.put(at_us, node, ask);
            }
            if self.stream.percent(10) {
                let holder = self.node();
                let ready = self.stream.percent(30);
                self.put(at_us, holder, Ask::SetReady { role: 0, ready });
            }
        }
    }

    /// Bursts of changes to the nodes' records.
    fn record_changes(&mut self) {
        for _ in 0..8 {
            let node = self.node();
            let mut at_us = self.time_us();
            for _ in 0..self.stream.between(1, 7) {
                let role = u8::from(self.stream.percent(80));
                let ask = match self.stream.between(0, 5) {
                    0 => Ask::TakeUp { role },
                    1 => Ask::Drop { role },
                    2 => Ask::SetReady {
                        role,
                        ready: self.stream.percent(50),
                    },
                    3 => Ask::Move {
                        site: self.stream.percent(50).into(),
                    },
                    _ => Ask::Announce,
                };
                self.put(at_us, node, ask);
                at_us += self.stream.magnitude(10, 200_000);
            }
        }
    }

    /// Nodes drop the busy role in the middle of traffic, and most take it up again.
    fn role_changes(&mut self, focus: Focus) {
        for _ in 0..*self.stream.pick(&[0, 2, 4, 8]) {
            let node = self.node();
            let at_us = self.stream.pick(&self.operations).at_us + self.stream.magnitude(1, 50_000);
            let ask = if focus == Focus::Calls {
                Ask::HandBack { role: 0 }
            } else {
                Ask::Drop { role: 0 }
            };
            self.put(at_us, node, ask);
            if self.stream.percent(85) {
                let away_us = self.stream.magnitude(1_000, 1_000_000);
                self.put(at_us + away_us, node, Ask::TakeUp { role: 0 });
            }
        }
    }

    /// Cuts one node off from a sender, or from all nodes, just before a message. Often the sender then crashes.
    fn add_straggler(&mut self, plan: &mut FaultPlan) {
        let &Operation {
            at_us,
            node: sender,
            ..
        } = self.stream.pick(&self.operations);
        let straggler = (sender + 1 + self.node() % (self.nodes - 1)) % self.nodes;
        // After the longest cuts, the flow is forgotten.
        let for_us = if self.stream.percent(8) {
            self.stream.between(40_000_000, 100_000_000)
        } else {
            self.stream.magnitude(200_000, 12_000_000)
        };
        let cut = if self.stream.percent(60) {
            Breakage::cut(CutShape::OneWay, vec![(sender, straggler)], for_us)
        } else {
            Breakage::isolate(straggler, self.nodes, for_us)
        };
        add(plan, at_us - 1, cut);
        if sender + 1 < self.nodes && self.stream.percent(60) {
            let crash = Breakage::Crash {
                node: sender,
                restart: None,
            };
            add(
                plan,
                at_us + self.stream.between(1, for_us.min(12_000_000)),
                crash,
            );
        }
    }

    fn add_single_fault(&mut self, plan: &mut FaultPlan, crowd: Option<Slot>) {
        let last = self.nodes - 1;
        let node = crowd.map_or_else(|| self.node() % last, |crowd| crowd - 1);
        let for_us = self.stream.between(30_000_000, 35_000_000);
        // A crowd is always cut off from the others.
        let first_kind = if crowd.is_some() { 4 } else { 0 };
        let what = match self.stream.between(first_kind, 5) {
            0 => Breakage::Crash {
                node,
                restart: None,
            },
            1 => Breakage::Leave {
                node,
                restart: None,
            },
            2 => Breakage::Pause {
                node,
                for_us: for_us / 3,
            },
            3 => Breakage::cut(
                CutShape::Partial,
                vec![(node, last), (last, node)],
                for_us / 2,
            ),
            _ => {
                let pairs =
                    (0..=node).flat_map(|a| (node + 1..=last).map(move |b| [(a, b), (b, a)]));
                Breakage::cut(CutShape::Complete, pairs.flatten().collect(), for_us)
            }
        };
        add(plan, 2 * FROM_US + self.stream.between(0, 2_000_000), what);
    }

    fn aims(&mut self, focus: Focus) -> Vec<Aim> {
        let mut aims = Vec::new();
        for _ in 0..*self.stream.pick(&[0, 2, 4, 6]) {
            let moments: &[Moment] = match focus {
                Focus::Flows if self.stream.percent(75) => &OF_FLOWS,
                Focus::Calls if self.stream.percent(50) => &OF_CALLS,
                _ => &OF_MEMBERS,
            };
            let from_us = self.time_us().min(self.time_us());
            aims.push(Aim::draw(&mut self.stream, moments, from_us));
        }
        aims
    }

    fn node(&mut self) -> Slot {
        self.stream.index(self.nodes.into()) as Slot
    }

    fn time_us(&mut self) -> u64 {
        FROM_US + self.stream.between(0, self.window_us)
    }

    fn put(&mut self, at_us: u64, node: Slot, ask: Ask) {
        let id = self.operations.len() as u32;
        self.operations.push(Operation {
            id,
            at_us,
            node,
            ask,
        });
    }
}

fn add(plan: &mut FaultPlan, at_us: u64, what: Breakage) {
    let id = plan
        .faults
        .iter()
        .map(|fault| fault.id + 1)
        .max()
        .unwrap_or(0);
    plan.faults.push(Fault { id, at_us, what });
}

/// When the operations begin; by then the nodes usually know each other.
const FROM_US: u64 = 1_500_000;
const OF_FLOWS: [Moment; 15] = [
    Moment::LateJoiner,
    Moment::Start,
    Moment::Eviction,
    Moment::Readmission,
    Moment::FlowsClosed,
    Moment::Stable,
    Moment::LargeEnd,
    Moment::Relay,
    Moment::Gap,
    Moment::RoleDropped,
    Moment::RoleTakenUp,
    Moment::Overtaking,
    Moment::Loss,
    Moment::Room,
    Moment::Silence,
];
const OF_CALLS: [Moment; 6] = [
    Moment::Call,
    Moment::Call,
    Moment::Reply,
    Moment::Cancellation,
    Moment::RoleDropped,
    Moment::Silence,
];
const OF_MEMBERS: [Moment; 6] = [
    Moment::Join,
    Moment::Suspicion,
    Moment::Down,
    Moment::Renewal,
    Moment::Leave,
    Moment::PassedOver,
];
