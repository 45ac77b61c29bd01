//! Links die, a node stops or crashes and comes back, and then every node calls every other.

use rolecast_membership::Profile;
use rolecast_protocol::Limits;
use rolecast_sim::internal::{Purpose, Stream};

use super::Scenario;
use crate::scenario::plan::{
    Breakage, CutShape, Edge, FOREVER_US, Fault, FaultPlan, Manner, Restart, Slot, Span,
};
use crate::scenario::workload::{Ask, Choice, Operation, Workload};
use crate::search::exhaust::joins_all;

/// When links die; by then all nodes know each other.
const CUT_US: u64 = 5_000_000;
/// By this time all nodes route around the dead links.
const AROUND_US: u64 = 25_000_000;
/// All nodes know a restarted node after this time.
const KNOWN_US: (u64, u64) = (11_000_000, 21_000_000);
/// For so long calls are made.
const CALLS_US: u64 = 30_000_000;

impl Scenario {
    /// Keeps the mesh, and replaces the faults and the workload with those of the family `dead-links`.
    pub(super) fn with_dead_links(self) -> Self {
        let mut stream = Stream::new(self.seed, Purpose::Faults, 9_000_000);
        let nodes = self.nodes;
        let (alive, dead) = links(&mut stream, nodes);
        let mut faults = Vec::new();
        let mut put = |at_us, what| {
            let id = u32::try_from(faults.len()).expect("a few");
            faults.push(Fault { id, at_us, what });
        };
        if !dead.is_empty() {
            let for_us = *stream.pick(&[FOREVER_US, 400_000_000]);
            let what = Breakage::Cut {
                shape: CutShape::Partial,
                manner: Manner::Drop,
                spans: vec![Span {
                    after_us: 0,
                    for_us,
                    edges: dead,
                }],
            };
            put(CUT_US, what);
        }
        let mut at_us = AROUND_US;
        if !alive.is_empty() {
            for _ in 0..stream.between(0, 8) {
                let &(a, b) = stream.pick(&alive);
                put(at_us, Breakage::Reset { a, b });
                at_us += stream.between(500_000, 3_000_000);
            }
        }
        let node = Slot::try_from(stream.index(usize::from(nodes))).expect("a place");
        let after_us = stream.magnitude(100_000, 4_000_000);
        let restart = Some(Restart {
            after_us,
            same_key: stream.percent(80),
            same_addr: stream.percent(80),
        });
        put(
            at_us,
            if stream.percent(50) {
                Breakage::Crash { node, restart }
            } else {
                Breakage::Leave { node, restart }
            },
        );
        let known_us = match self.profile {
            Profile::Local | Profile::Fast => KNOWN_US.0,
            Profile::Lan | Profile::Wan => KNOWN_US.1,
            _ => unreachable!("the simulator knows every profile"),
        };
        let workload = calls(&mut stream, nodes, at_us + after_us + known_us);
        let limits = Limits {
            links_max: self.limits.links_max,
            link_idle: self.limits.link_idle,
            ..Limits::default()
        };
        Scenario {
            plan: FaultPlan { faults },
            workload,
            limits,
            ..self
        }
    }
}

/// The links that work and the paths that do not: those that work join all nodes.
fn links(stream: &mut Stream, nodes: Slot) -> (Vec<Edge>, Vec<Edge>) {
    let pairs = (0..nodes).flat_map(|a| (a + 1..nodes).map(move |b| (a, b)));
    let mut alive: Vec<Edge> = pairs.collect();
    let mut dead = Vec::new();
    let mut tried = alive.clone();
    stream.shuffle(&mut tried);
    tried.truncate(stream.index(tried.len() + 1));
    for pair in tried {
        let rest: Vec<Edge> = alive.iter().copied().filter(|edge| *edge != pair).collect();
        if !joins_all(nodes, &rest) {
            continue;
        }
        alive = rest;
        let there = pair;
        let back = (pair.1, pair.0);
        match stream.between(0, 3) {
            0 => dead.push(there),
            1 => dead.push(back),
            _ => dead.extend([there, back]),
        }
    }
    (alive, dead)
}

/// Every node calls the holders in turn, and each node by its id.
fn calls(stream: &mut Stream, nodes: Slot, from_us: u64) -> Workload {
    let mut held: Vec<Vec<u8>> = (0..nodes)
        .map(|_| {
            if stream.percent(70) {
                vec![0]
            } else {
                Vec::new()
            }
        })
        .collect();
    held[usize::from(nodes) - 1] = vec![0];
    let mut operations = Vec::new();
    let mut put = |at_us, node, ask| {
        operations.push(Operation {
            id: 0,
            at_us,
            node,
            ask,
        });
    };
    for node in 0..nodes {
        let step_us = stream.between(200_000, 1_000_000);
        let mut at_us = from_us + stream.between(0, step_us);
        while at_us < from_us + CALLS_US {
            let ask = if stream.percent(80) {
                Ask::Anycast {
                    role: 0,
                    choice: Choice::RoundRobin,
                    near: None,
                    request: stream.percent(50),
                    bytes: 64,
                    within_us: 5_000_000,
                }
            } else {
                Ask::Unicast {
                    to: Slot::try_from(stream.index(usize::from(nodes))).expect("a place"),
                    role: 0,
                    request: stream.percent(50),
                    bytes: 64,
                    within_us: 5_000_000,
                }
            };
            put(at_us, node, ask);
            at_us += step_us;
        }
    }
    operations.sort_by_key(|operation| (operation.at_us, operation.node));
    for (id, operation) in (0..).zip(&mut operations) {
        operation.id = id;
    }
    Workload {
        roles: 1,
        held,
        operations,
        ..Workload::default()
    }
}
