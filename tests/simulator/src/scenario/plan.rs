//! What breaks, as data.
//!
//! A plan is drawn before the run, from a stream of its own.
//! Every fault is self-contained: it says when it begins, how long it lasts and which nodes it hits, and it has its own random stream.
//! So any fault can be taken out of a plan, and what is left is a plan that does the same as before without it.

mod draw;
mod kind;

use rolecast_membership::Time;
use serde::{Deserialize, Serialize};

pub use draw::{Busy, Recipe};
pub use kind::FaultKind;
pub use rolecast_sim::internal::{Edge, Harm, Slot};

/// All faults of a run, in the order of their beginnings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultPlan {
    /// The faults.
    pub faults: Vec<Fault>,
}

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Its number, which seeds its random stream; unique within the plan.
    pub id: u32,
    /// When it begins, in microseconds of virtual time.
    pub at_us: u64,
    /// What happens.
    #[serde(flatten)]
    pub what: Breakage,
}

/// A duration that does not end: what it breaks stays broken for good.
pub const FOREVER_US: u64 = u64::MAX;

/// What happens at one fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "snake_case")]
pub enum Breakage {
    /// The process dies without notice; maybe another one takes its place.
    Crash {
        /// The node at which it happens.
        node: Slot,
        /// What follows.
        restart: Option<Restart>,
    },
    /// The process leaves gracefully; maybe another one takes its place.
    Leave {
        /// The node at which it happens.
        node: Slot,
        /// What follows.
        restart: Option<Restart>,
    },
    /// The first process at this place starts only at this moment.
    Join {
        /// The node at which it happens.
        node: Slot,
    },
    /// The process handles nothing for a while, and then everything at once.
    Pause {
        /// The node at which it happens.
        node: Slot,
        /// For how long.
        for_us: u64,
    },
    /// The node's clock runs too fast or too slow.
    Drift {
        /// The node at which it happens.
        node: Slot,
        /// By how many microseconds a second; negative for a slow clock.
        ppm: i32,
        /// For how long.
        for_us: u64,
    },
    /// The node's clock jumps.
    ///
    /// The clock by which deadlines are kept never goes back, so a jump back shows only in the epoch of later processes at this place.
    Jump {
        /// The node at which it happens.
        node: Slot,
        /// By how much.
        by_us: i64,
    },
    /// Nothing gets through on some paths, or hardly anything.
    Cut {
        /// Which shape it has.
        shape: CutShape,
        /// What becomes of what is sent meanwhile.
        manner: Manner,
        /// What is cut, and when.
        spans: Vec<Span>,
    },
    /// The link between two nodes breaks at once; both ends notice soon.
    Reset {
        /// One end.
        a: Slot,
        /// The other end.
        b: Slot,
    },
    /// Packets come to harm.
    ///
    /// The transport retransmits a stream's packets, so at the level of engines harm to them only delays the stream.
    /// `Corrupt`, `Truncate` and `Mtu` affect only whole nodes.
    Packets {
        /// The paths that the fault affects.
        paths: Paths,
        /// How.
        harm: Harm,
        /// For how long.
        for_us: u64,
    },
    /// Packets take longer.
    Slow {
        /// The paths that the fault affects.
        paths: Paths,
        /// By how much every packet is later, in microseconds.
        extra_us: u64,
        /// By how much more a packet may be later, drawn for each.
        jitter_us: u64,
        /// For how long.
        for_us: u64,
    },
    /// Each path carries only so much; what is more waits in a queue, and what finds that full is lost.
    Narrow {
        /// The paths that the fault affects.
        paths: Paths,
        /// How much a path carries.
        bytes_per_s: u64,
        /// How much waits.
        queue_bytes: u64,
        /// For how long.
        for_us: u64,
    },
}

/// The process that takes the place of one that died or left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    /// How long after the end, in microseconds.
    pub after_us: u64,
    /// Whether it has the same key (and a later epoch), or is a new node.
    pub same_key: bool,
    /// Whether it listens at the same address.
    pub same_addr: bool,
}

/// The shape of a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CutShape {
    /// The mesh falls into two parts.
    Complete,
    /// Two nodes cannot reach each other, but others reach both.
    Partial,
    /// Messages get through in one direction only.
    OneWay,
    /// One node cannot be reached by any other.
    Isolate,
    /// Two parts lose each other and find each other again, several times.
    Flapping,
    /// Each node reaches only its two neighbours on a ring.
    Ring,
    /// Nodes are cut off one by one, and come back in another order.
    Swizzle,
}

/// What becomes of what is sent over a path that is cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Manner {
    /// It is lost.
    Drop,
    /// It is held, and all comes at once when the cut is healed.
    Jam,
    /// It comes so many microseconds later.
    Slow(u64),
}

/// A part of a cut: some paths for some time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// How long after the fault's beginning.
    pub after_us: u64,
    /// For how long.
    pub for_us: u64,
    /// From whom to whom nothing gets through.
    pub edges: Vec<Edge>,
}

/// The paths on which a fault acts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Paths {
    /// All.
    All,
    /// Only the listed paths.
    Of(Vec<Edge>),
}

impl Fault {
    /// When everything that it broke works again; `None` if that is never.
    #[must_use]
    pub fn healed_at(&self) -> Option<Time> {
        let lasts_us = match &self.what {
            Breakage::Crash { restart, .. } | Breakage::Leave { restart, .. } => {
                restart.map_or(0, |restart| restart.after_us)
            }
            Breakage::Pause { for_us, .. }
            | Breakage::Drift { for_us, .. }
            | Breakage::Packets { for_us, .. }
            | Breakage::Slow { for_us, .. }
            | Breakage::Narrow { for_us, .. } => *for_us,
            Breakage::Cut { spans, .. } => spans.iter().map(Span::ends_after_us).max().unwrap_or(0),
            Breakage::Reset { .. } | Breakage::Join { .. } | Breakage::Jump { .. } => 0,
        };
        (lasts_us != FOREVER_US).then(|| Time::from_micros(self.at_us.saturating_add(lasts_us)))
    }

    /// The node that it hits, if it hits one.
    #[must_use]
    pub fn node(&self) -> Option<Slot> {
        match self.what {
            Breakage::Crash { node, .. }
            | Breakage::Leave { node, .. }
            | Breakage::Join { node }
            | Breakage::Pause { node, .. }
            | Breakage::Drift { node, .. }
            | Breakage::Jump { node, .. } => Some(node),
            _ => None,
        }
    }

    /// All places that it names.
    pub fn places(&self) -> impl Iterator<Item = Slot> + '_ {
        let edges: Vec<Edge> = match &self.what {
            Breakage::Reset { a, b } => vec![(*a, *b)],
            Breakage::Cut { spans, .. } => {
                spans.iter().flat_map(|s| s.edges.iter().copied()).collect()
            }
            Breakage::Packets { paths, .. }
            | Breakage::Slow { paths, .. }
            | Breakage::Narrow { paths, .. } => paths.listed().to_vec(),
            _ => Vec::new(),
        };
        self.node()
            .into_iter()
            .chain(edges.into_iter().flat_map(|(from, to)| [from, to]))
    }
}

impl Breakage {
    /// A cut that begins at once, and loses what is sent.
    pub(super) fn cut(shape: CutShape, edges: Vec<Edge>, for_us: u64) -> Self {
        Breakage::Cut {
            shape,
            manner: Manner::Drop,
            spans: vec![Span {
                after_us: 0,
                for_us,
                edges,
            }],
        }
    }

    /// Cuts one node off from the others.
    pub(super) fn isolate(node: Slot, nodes: Slot, for_us: u64) -> Self {
        let others = (0..nodes).filter(|&other| other != node);
        let edges = others.flat_map(|other| [(node, other), (other, node)]);
        Breakage::cut(CutShape::Isolate, edges.collect(), for_us)
    }
}

impl Span {
    /// When it is healed, after the beginning of its fault.
    #[must_use]
    pub fn ends_after_us(&self) -> u64 {
        self.after_us.saturating_add(self.for_us)
    }
}

impl Paths {
    /// The paths, unless they are all.
    #[must_use]
    pub fn listed(&self) -> &[Edge] {
        match self {
            Paths::All => &[],
            Paths::Of(edges) => edges,
        }
    }
}

impl FaultPlan {
    /// When everything that the plan breaks, and that is ever healed, works again.
    #[must_use]
    pub fn healed_at(&self) -> Time {
        self.faults
            .iter()
            .filter_map(Fault::healed_at)
            .max()
            .unwrap_or(Time::ZERO)
    }

    /// Whether this place is paused forever at `now`, so that no process starts there.
    pub(crate) fn stands_still(&self, place: Slot, now: Time) -> bool {
        self.faults.iter().any(|fault| {
            let begun = Time::from_micros(fault.at_us) <= now;
            begun && matches!(fault.what, Breakage::Pause { node, for_us: FOREVER_US } if node == place)
        })
    }

    /// The numbers of the faults that have set back the wall clock of this place by `now`.
    ///
    /// They take effect when the next process there would start with an epoch before the last one.
    pub(crate) fn set_back(&self, place: Slot, now: Time) -> impl Iterator<Item = usize> + '_ {
        let faults = self.faults.iter().enumerate();
        let set_back = faults.filter(move |(_, fault)| {
            let jump =
                matches!(fault.what, Breakage::Jump { node, by_us } if node == place && by_us < 0);
            jump && Time::from_micros(fault.at_us) <= now
        });
        set_back.map(|(number, _)| number)
    }

    /// Whether the first process at this place starts with a fault of the plan.
    #[must_use]
    pub fn joins(&self, place: Slot) -> bool {
        self.faults
            .iter()
            .any(|fault| matches!(fault.what, Breakage::Join { node } if node == place))
    }
}
