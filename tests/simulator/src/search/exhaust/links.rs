//! Every set of cut links that leaves a small mesh connected.
//!
//! A link needs both directions, so a pair of nodes of which one direction is cut has no link.
//! A mesh is connected as long as the intact pairs join all nodes; cuts of single directions are included.
//! No node dies, so any node that is declared down is a false alarm.
//! Every message has to arrive and every request has to be answered while the cut lasts.

use rolecast_membership::Profile;
use rolecast_protocol::{Dissemination, Limits};

use super::NETWORK;
use crate::scenario::plan::{
    Breakage, CutShape, Edge, FOREVER_US, Fault, FaultPlan, Manner, Restart, Slot, Span,
};
use crate::scenario::workload::{Ask, Choice, Operation, Workload};
use crate::scenario::{Level, NetworkShape, Scenario};

/// All scenarios of a mesh of this size.
#[derive(Clone, Debug)]
pub struct LinkCuts {
    nodes: Slot,
    /// How many cuts leave it connected.
    all: usize,
    run: Vec<Cut>,
    /// For how long each of them lasts.
    lasts_us: &'static [u64],
    /// Whether nodes restart meanwhile.
    restarts: bool,
}

/// What a scenario of these is called.
pub(crate) const FAMILY: &str = "links";

/// What is cut between each pair of nodes, two bits a pair: from the lesser to the greater, and back.
type Cut = u32;

/// How long a cut lasts: for good, or long enough for every link to be given up and then to be taken back.
const LASTS_US: [u64; 2] = [FOREVER_US, 30_000_000];
/// When it is cut.
const CUT_US: u64 = 10_000_000;
/// When a node crashes, if one does; by then all nodes route around the dead links.
const CRASH_US: u64 = 40_000_000;
/// How long that node is gone, which is enough for the nodes that it connected to declare each other down.
const GONE_US: u64 = 20_000_000;
/// When the node with the fewest links crashes; by then all nodes are back.
const CRASH_AGAIN_US: u64 = 95_000_000;
/// How long that node is gone, which is too short for it to be declared down.
const GONE_AGAIN_US: u64 = 1_000_000;
/// How often, and at which interval before a crash, the links of that node break and come back; each time, it and its peers open other routes.
const RESETS: u64 = 8;
const RESET_STEP_US: u64 = 1_000_000;
/// This long after its restart, all nodes know and reach each other.
const KNOWN_US: u64 = 21_000_000;
/// The most links in a route.
const LINKS_MAX: usize = 4;

impl LinkCuts {
    /// All scenarios of a mesh of 3 to 5 nodes; `None` for other sizes, which have too many or none.
    #[must_use]
    pub fn of(nodes: Slot) -> Option<Self> {
        (3..=5).contains(&nodes).then(|| {
            let pairs = pairs(nodes);
            let cuts = 1..1u32 << (2 * pairs.len());
            let run: Vec<Cut> = cuts.filter(|&cut| is_whole(nodes, &pairs, cut)).collect();
            LinkCuts {
                nodes,
                all: run.len(),
                run,
                lasts_us: &LASTS_US,
                restarts: false,
            }
        })
    }

    /// Only one of the cuts that are the same but for the names of the nodes: of 5 nodes a hundredth.
    ///
    /// That is a sample and no more: the names decide who dials first and what each node draws, and so whether a rare promise breaks.
    #[must_use]
    pub fn one_of_each_kind(self) -> Self {
        LinkCuts {
            run: one_of_each(self.nodes, &pairs(self.nodes), &self.run),
            ..self
        }
    }

    /// Only the cuts that last for good.
    #[must_use]
    pub fn for_good(self) -> Self {
        LinkCuts {
            lasts_us: &[FOREVER_US],
            ..self
        }
    }

    /// Only the cuts that last forever, with a restart of the node that has the most links left: the nodes that it connected have to find each other again.
    /// Then the node with the fewest links restarts, which is reached over routes. In the end every node calls every other.
    #[must_use]
    pub fn with_a_restart(self) -> Self {
        LinkCuts {
            restarts: true,
            ..self.for_good()
        }
    }

    /// Only part `number`, from 1, of so many, spread over all of them.
    ///
    /// # Panics
    /// If there is no such part.
    #[must_use]
    pub fn part(mut self, number: usize, of: usize) -> Self {
        assert!((1..=of).contains(&number), "parts are numbered from 1");
        self.run = self.run.into_iter().skip(number - 1).step_by(of).collect();
        self
    }

    /// How many cuts leave the mesh connected.
    #[must_use]
    pub fn cuts(&self) -> usize {
        self.all
    }

    /// How many of them are run.
    #[must_use]
    pub fn run(&self) -> usize {
        self.run.len()
    }

    /// For how many times each is run: for good, and to be healed.
    #[must_use]
    pub fn lasts(&self) -> usize {
        self.lasts_us.len()
    }

    /// How many scenarios there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.run.len() * self.lasts()
    }

    /// One of them, from 0.
    #[must_use]
    pub fn scenario(&self, index: usize) -> Scenario {
        let for_us = self.lasts_us[index % self.lasts()];
        let cut = self.run[index / self.lasts()];
        let pairs = pairs(self.nodes);
        let mut scenario = LinkCuts::of_edges(self.nodes, edges(&pairs, cut), for_us);
        if self.restarts {
            let whole = (0..pairs.len()).filter(|pair| cut >> (2 * pair) & 3 == 0);
            let whole: Vec<Edge> = whole.map(|pair| pairs[pair]).collect();
            let links = |node: &Slot| links_of(*node, &whole).count();
            let most = (0..self.nodes).max_by_key(links);
            let fewest = (0..self.nodes).min_by_key(links);
            let (most, fewest) = most.zip(fewest).expect("there are nodes");
            let faults = &mut scenario.plan.faults;
            faults.extend(restart(most, &whole, CRASH_US, GONE_US));
            faults.extend(restart(fewest, &whole, CRASH_AGAIN_US, GONE_AGAIN_US));
            for (id, fault) in (0..).zip(faults) {
                fault.id = id;
            }
            let operations = &mut scenario.workload.operations;
            let known_us = CRASH_AGAIN_US + GONE_AGAIN_US + KNOWN_US;
            operations.extend(calls(self.nodes, operations.len(), known_us));
        }
        scenario
    }

    /// One in which these directed paths are cut after ten seconds, in a mesh of any size.
    #[must_use]
    pub fn of_edges(nodes: Slot, edges: Vec<Edge>, for_us: u64) -> Scenario {
        let what = Breakage::Cut {
            shape: CutShape::Partial,
            manner: Manner::Drop,
            spans: vec![Span {
                after_us: 0,
                for_us,
                edges,
            }],
        };
        let id = 0;
        let at_us = CUT_US;
        Scenario {
            family: FAMILY.to_string(),
            level: Level::Engine,
            seed: 0,
            nodes,
            starts_us: vec![Some(0); usize::from(nodes)],
            profile: Profile::Lan,
            limits: Limits::default(),
            // The timeouts that QUIC has in production.
            network: NetworkShape {
                idle_us: 10_000_000,
                keep_alive_us: 3_000_000,
                dial_us: 5_000_000,
                ..NETWORK
            },
            plan: FaultPlan {
                faults: vec![Fault { id, at_us, what }],
            },
            workload: workload(nodes),
            core: None,
            attached: Vec::new(),
            crowd: None,
            counts_as_large: false,
            bound_us: 30_000_000,
            aims: Vec::new(),
            canary: None,
        }
    }
}

/// Every node sends and asks: before any node has noticed the cut, when some have, and when the mesh has settled.
fn workload(nodes: Slot) -> Workload {
    let multicast = |dissemination: Dissemination| Ask::Multicast {
        role: 0,
        mode: dissemination.into(),
        count: 2,
        bytes: 64,
    };
    let request = |within_us| Ask::Anycast {
        role: 0,
        choice: Choice::RoundRobin,
        near: None,
        request: true,
        bytes: 64,
        within_us,
    };
    let mut operations = Vec::new();
    let mut put = |at_us, node, ask| {
        let id = u32::try_from(operations.len()).expect("a few");
        operations.push(Operation {
            id,
            at_us,
            node,
            ask,
        });
    };
    for (after_us, within_us) in [
        (500, 28_000_000),
        (11_000_000, 15_000_000),
        (22_000_000, 5_000_000),
    ] {
        for node in 0..nodes {
            let at_us = CUT_US + after_us + u64::from(node) * 50;
            put(at_us, node, multicast(Dissemination::Digest));
            put(at_us + 10, node, multicast(Dissemination::Eager));
            put(at_us + 20, node, multicast(Dissemination::BestEffort));
            // One for each other node.
            for other in 1..nodes {
                put(at_us + 20 + u64::from(other), node, request(within_us));
            }
        }
    }
    operations.sort_by_key(|operation| operation.at_us);
    Workload {
        roles: 1,
        held: vec![vec![0]; usize::from(nodes)],
        operations,
        evict_after_us: Vec::new(),
        keep_last_keys: Vec::new(),
        replays: Vec::new(),
        sites: Vec::new(),
        subscriptions: Vec::new(),
        subscribers: Vec::new(),
        turnover: None,
        barred: None,
    }
}

/// Those of these links that a node has.
fn links_of(node: Slot, links: &[Edge]) -> impl Iterator<Item = &Edge> + Clone {
    links.iter().filter(move |&&(a, b)| a == node || b == node)
}

/// A node crashes, after its links have come and gone, and comes back.
fn restart(node: Slot, links: &[Edge], at_us: u64, after_us: u64) -> Vec<Fault> {
    let own = links_of(node, links).cycle();
    let resets = (1..=RESETS).rev().zip(own).map(|(steps, &(a, b))| Fault {
        id: 0,
        at_us: at_us - (2 + steps) * RESET_STEP_US,
        what: Breakage::Reset { a, b },
    });
    let restart = Some(Restart {
        after_us,
        same_key: true,
        same_addr: true,
    });
    let what = Breakage::Crash { node, restart };
    let crash = Fault { id: 0, at_us, what };
    resets.chain([crash]).collect()
}

/// Every node calls every other, repeatedly for ten seconds.
fn calls(nodes: Slot, after: usize, from_us: u64) -> Vec<Operation> {
    let rounds = (0..10u64).flat_map(|round| (0..nodes).map(move |node| (round, node)));
    let callers = rounds.flat_map(|(round, node)| (0..nodes).map(move |to| (round, node, to)));
    let others = callers.filter(|(_, node, to)| node != to);
    let calls = others
        .zip(after..)
        .map(|((round, node, to), id)| Operation {
            id: u32::try_from(id).expect("some hundreds"),
            at_us: from_us + round * 1_000_000 + u64::from(node) * 50 + u64::from(to),
            node,
            ask: Ask::Unicast {
                to,
                role: 0,
                request: true,
                bytes: 64,
                within_us: 5_000_000,
            },
        });
    calls.collect()
}

fn pairs(nodes: Slot) -> Vec<Edge> {
    let pairs = (0..nodes).flat_map(|a| (a + 1..nodes).map(move |b| (a, b)));
    pairs.collect()
}

/// The directed paths that are cut.
fn edges(pairs: &[Edge], cut: Cut) -> Vec<Edge> {
    let both = pairs.iter().flat_map(|&(a, b)| [(a, b), (b, a)]);
    let cut = both.enumerate().filter(|(bit, _)| cut >> bit & 1 == 1);
    cut.map(|(_, edge)| edge).collect()
}

fn is_whole(nodes: Slot, pairs: &[Edge], cut: Cut) -> bool {
    let whole = (0..pairs.len()).filter(|pair| cut >> (2 * pair) & 3 == 0);
    let whole: Vec<Edge> = whole.map(|pair| pairs[pair]).collect();
    joins_all(nodes, &whole)
}

/// Whether these pairs connect all nodes, by routes that are short enough.
pub(crate) fn joins_all(nodes: Slot, pairs: &[Edge]) -> bool {
    (0..nodes).all(|from| {
        let mut reached = vec![false; usize::from(nodes)];
        reached[usize::from(from)] = true;
        for _ in 0..LINKS_MAX {
            let before = reached.clone();
            for &(a, b) in pairs {
                let either = before[usize::from(a)] || before[usize::from(b)];
                reached[usize::from(a)] |= either;
                reached[usize::from(b)] |= either;
            }
        }
        reached.into_iter().all(|node| node)
    })
}

/// The first of each set of cuts that are the same but for the names of the nodes.
fn one_of_each(nodes: Slot, pairs: &[Edge], cuts: &[Cut]) -> Vec<Cut> {
    let names = permutations(nodes);
    // For each permutation, where each bit goes.
    let moves: Vec<Vec<usize>> = names
        .iter()
        .map(|name| {
            let both = pairs.iter().flat_map(|&(a, b)| [(a, b), (b, a)]);
            let moved = both.map(|(a, b)| {
                let a = name[usize::from(a)];
                let b = name[usize::from(b)];
                let pair = pairs.iter().position(|&p| p == (a.min(b), a.max(b)));
                2 * pair.expect("a pair of nodes") + usize::from(a > b)
            });
            moved.collect()
        })
        .collect();
    let mut seen = vec![false; 1 << (2 * pairs.len())];
    let mut first = Vec::new();
    for &cut in cuts {
        if seen[cut as usize] {
            continue;
        }
        first.push(cut);
        for to in &moves {
            let bits = (0..to.len()).filter(|bit| cut >> bit & 1 == 1);
            let renamed = bits.fold(0, |renamed, bit| renamed | 1 << to[bit]);
            seen[renamed as usize] = true;
        }
    }
    first
}

fn permutations(nodes: Slot) -> Vec<Vec<Slot>> {
    let mut all = vec![Vec::new()];
    for _ in 0..nodes {
        let longer = all.iter().flat_map(|some: &Vec<Slot>| {
            let next = (0..nodes).filter(|node| !some.contains(node));
            next.map(|node| [&some[..], &[node]].concat())
        });
        all = longer.collect();
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cut_that_leaves_the_mesh_whole_is_among_them() {
        // Of three nodes at most one pair may have no link, in three ways each.
        let three = LinkCuts::of(3).expect("three nodes are few");
        assert_eq!((three.cuts(), three.run()), (9, 9));
        let four = LinkCuts::of(4).expect("four nodes are few");
        assert_eq!(four.cuts(), four.run());
        // Each of the 38 connected graphs of four nodes, with three states for each pair that it leaves out.
        let graphs: u32 = [(16, 3), (15, 2), (6, 1)]
            .map(|(graphs, out)| graphs * 3u32.pow(out))
            .iter()
            .sum();
        assert_eq!(four.cuts() as u32, graphs);
        for index in 0..four.count() {
            assert_eq!(four.scenario(index).check(), Ok(()));
            assert!(four.scenario(index).stays_whole());
        }
        assert!(LinkCuts::of(2).is_none() && LinkCuts::of(6).is_none());
        let restarts = four.clone().with_a_restart();
        assert_eq!(restarts.count(), four.cuts());
        assert_eq!(restarts.scenario(0).check(), Ok(()));
    }

    #[test]
    fn parts_are_everything_together() {
        let all = LinkCuts::of(4).expect("four nodes are few");
        let parts = (1..=7).flat_map(|number| all.clone().part(number, 7).run);
        let mut together: Vec<Cut> = parts.collect();
        together.sort_unstable();
        assert_eq!(together, all.run);
        assert_eq!(all.part(1_000, 1_000).count(), 0);
    }

    #[test]
    fn of_five_nodes_there_is_one_of_each_kind() {
        let five = LinkCuts::of(5).expect("five nodes are few");
        assert_eq!(five.cuts(), five.run());
        let five = five.one_of_each_kind();
        let graphs: [u32; 7] = [125, 222, 205, 120, 45, 10, 1];
        let cuts: u32 = (0..6).map(|n| graphs[n] * 3u32.pow(6 - n as u32)).sum();
        assert_eq!(five.cuts() as u32, cuts);
        assert!(five.run() * 100 < five.cuts() && five.run() * 120 > five.cuts());
        assert!(five.run.contains(&1), "one direction only");
    }
}
