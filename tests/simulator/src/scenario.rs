//! A run before it runs, as data.
//!
//! Begin with [`Scenario`], which holds a [`plan`] of faults and a [`workload`] of operations.
//! `draw` makes a scenario from a seed and a `family`, and `valid` checks one that was read.
//! [`replay`] encodes a scenario as one line, and [`words`] describes it in sentences.

pub mod aim;
mod dead_links;
mod dense;
mod draw;
mod family;
mod limits;
pub mod plan;
pub mod replay;
mod valid;
pub mod words;
pub mod workload;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use rolecast_membership::{Profile, Time};
use rolecast_protocol::Limits;
use rolecast_sim::internal::address;
use serde::{Deserialize, Serialize};

use crate::scenario::plan::{Breakage, Edge, FOREVER_US, FaultPlan, Slot};
use crate::scenario::workload::Workload;
use crate::search::exhaust::{LINKS_FAMILY, joins_all};

/// How many ports a place has on a machine that it shares.
const PORTS_PER_PLACE: u16 = 1_000;

pub use family::{FAMILIES, Family};
pub use valid::{Impossible, NODES_MAX};

/// A run before it runs: the mesh, what breaks in it, and what is asked of it.
///
/// Everything that a seed draws before the run is expanded here; the seed itself only feeds the random streams of the run, one for each purpose and place.
/// So a scenario keeps its meaning when the drawing of scenarios changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scenario {
    /// The family that it was drawn from.
    pub family: String,
    /// What is run: engines, or whole nodes.
    pub level: Level,
    /// From which all random streams follow.
    pub seed: u64,
    /// How many places for nodes there are.
    pub nodes: Slot,
    /// When the first process at each place starts, in microseconds; `None` where there never is one.
    pub starts_us: Vec<Option<u64>>,
    /// The places of attached processes, each with the place of its daemon.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attached: Vec<(Slot, Slot)>,
    /// How many of the first places share one machine, if any do. Whole nodes ignore this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crowd: Option<Slot>,
    /// Whether the nodes follow the rules of a large mesh, however few they are.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub counts_as_large: bool,
    /// How patient failure detection is.
    #[serde(with = "limits::ProfileData")]
    pub profile: Profile,
    /// The bounds of every engine.
    #[serde(with = "limits::LimitsData")]
    pub limits: Limits,
    /// How the network behaves when nothing is broken.
    pub network: NetworkShape,
    /// What breaks.
    pub plan: FaultPlan,
    /// The faults that wait for rare moments. Whole nodes ignore them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aims: Vec<aim::Aim>,
    /// What is asked for.
    pub workload: Workload,
    /// The places among which all must be well in the end, while others stay broken for good; everywhere if not given.
    pub core: Option<Vec<Slot>>,
    /// How long the mesh may take to come to rest once everything works that ever will, in microseconds.
    pub bound_us: u64,
    /// The name of the bug that is planted in every engine (builds with the feature `canaries` only).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<String>,
}

/// What is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Engines over simulated links.
    Engine,
    /// Whole nodes over simulated UDP sockets.
    Quic,
    /// Whole nodes with electors. Unique roles and totally ordered messages replace the scenario's workload.
    Electors,
    /// Whole nodes with the workers and clients of a queue.
    Queues,
    /// Whole nodes with keepers on simulated disks, and with senders and consumers of kept messages.
    Kept,
}

/// How the network behaves when nothing is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkShape {
    /// The shortest and the longest one-way latency; each directed path has its own.
    pub latency_us: (u64, u64),
    /// By how much a packet may be later than the path's latency.
    pub jitter_us: u64,
    /// A link is given up by an end that heard nothing for so long.
    pub idle_us: u64,
    /// Each end says something at least so often.
    pub keep_alive_us: u64,
    /// A dial is given up after this.
    pub dial_us: u64,
    /// The longest time that a transport takes to take on a frame.
    pub written_us: u64,
    /// Deadlines are kept to multiples of this, as by a driver's timer.
    pub timer_us: u64,
}

impl Scenario {
    /// The address of an engine at a place that has changed its address so many times.
    pub(crate) fn address(&self, slot: Slot, generation: u16) -> SocketAddr {
        if self.crowd.is_some_and(|crowd| slot < crowd) {
            address(0, PORTS_PER_PLACE * slot + generation)
        } else {
            address(slot, generation)
        }
    }

    /// When the first process at this place starts, unless a fault of the plan says when.
    #[must_use]
    pub fn start(&self, place: Slot) -> Option<Time> {
        let at_us = (*self.starts_us.get(usize::from(place))?)?;
        (!self.plan.joins(place)).then(|| Time::from_micros(at_us))
    }

    /// Whether nothing can break.
    pub(crate) fn is_calm(&self) -> bool {
        self.plan.faults.is_empty() && self.aims.is_empty()
    }

    /// Whether this place is used at all.
    #[must_use]
    pub fn is_used(&self, place: Slot) -> bool {
        self.starts_us
            .get(usize::from(place))
            .is_some_and(Option::is_some)
    }

    /// Whether what is promised at the end is promised at this place.
    #[must_use]
    pub fn is_core(&self, place: Slot) -> bool {
        self.core.as_ref().is_none_or(|core| core.contains(&place))
    }

    /// The places that no node hears from once all permanent faults have begun: paused forever, or cut off from all others.
    #[must_use]
    pub fn silent(&self) -> BTreeSet<Slot> {
        let for_good = |for_us: u64| for_us == FOREVER_US;
        let mut silent = BTreeSet::new();
        let mut cut = BTreeSet::new();
        for fault in &self.plan.faults {
            match &fault.what {
                Breakage::Pause { node, for_us } if for_good(*for_us) => {
                    silent.insert(*node);
                }
                Breakage::Cut { spans, .. } => {
                    let spans = spans.iter().filter(|span| for_good(span.for_us));
                    cut.extend(spans.flat_map(|span| &span.edges).copied());
                }
                _ => {}
            }
        }
        let places = || (0..self.nodes).filter(|&place| self.is_used(place));
        silent.extend(places().filter(|&place| {
            let mut others = places().filter(|&other| other != place);
            others.all(|other| cut.contains(&(place, other)) && cut.contains(&(other, place)))
        }));
        silent
    }

    /// When everything works again that ever will, and all has been asked for.
    #[must_use]
    pub fn healed_at(&self) -> Time {
        let started_us = self.starts_us.iter().flatten().max().copied().unwrap_or(0);
        // What breaks for good has begun by then too.
        let begun_us = self.plan.faults.iter().map(|fault| fault.at_us).max();
        self.plan
            .healed_at()
            .max(self.workload.ends_at())
            .max(Time::from_micros(started_us.max(begun_us.unwrap_or(0))))
    }

    /// Whether only links break, and the links that are never cut connect all nodes by routes that are short enough.
    /// Then no node may be declared down, and everything has to get through all the time.
    ///
    /// Of more than five nodes that is asked for only where one node has few links left ([`crate::search::exhaust::LinkCuts::of_edges`]).
    /// Other scenarios are too short, or have requests that cannot wait until a cut is noticed.
    #[must_use]
    pub fn stays_whole(&self) -> bool {
        let mut whole: Vec<Edge> = (0..self.nodes)
            .flat_map(|a| (a + 1..self.nodes).map(move |b| (a, b)))
            .collect();
        for fault in &self.plan.faults {
            let Breakage::Cut { spans, .. } = &fault.what else {
                return false;
            };
            let cut = spans.iter().flat_map(|span| &span.edges);
            for &(from, to) in cut {
                whole.retain(|&pair| pair != (from.min(to), from.max(to)));
            }
        }
        self.family == LINKS_FAMILY && joins_all(self.nodes, &whole)
    }

    /// How long after that the mesh may take to come to rest.
    ///
    /// The bound is generous on purpose: it holds for the worst of what a plan can break, and a mesh that is stuck stays stuck.
    #[must_use]
    pub fn bound(&self) -> Duration {
        Duration::from_micros(self.bound_us)
    }

    /// The longer [`bound`](Self::bound) that applies while a slow application is still reading its messages.
    pub(crate) fn reading_bound(&self) -> Duration {
        READING * self.bound()
    }
}

/// The factor by which the bound grows while an application reads.
const READING: u32 = 10;

impl Level {
    /// Every level.
    pub const ALL: [Level; 5] = [
        Level::Engine,
        Level::Quic,
        Level::Electors,
        Level::Queues,
        Level::Kept,
    ];

    /// Describes in one sentence what runs at this level.
    #[must_use]
    pub fn about(self) -> &'static str {
        match self {
            Level::Engine => "Engines over simulated links; the default.",
            Level::Quic => "Whole nodes over simulated UDP sockets.",
            Level::Electors => "Whole nodes with electors, unique roles and total order.",
            Level::Queues => "Whole nodes with the workers and clients of a queue.",
            Level::Kept => "Whole nodes with keepers on simulated disks.",
        }
    }

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Level::Engine => "engine",
            Level::Quic => "quic",
            Level::Electors => "electors",
            Level::Queues => "queues",
            Level::Kept => "kept",
        }
    }
}
