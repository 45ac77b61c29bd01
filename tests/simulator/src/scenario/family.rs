//! Named families of scenarios.

use rolecast_protocol::Dissemination;
use rolecast_sim::internal::{Purpose, Stream};

use crate::scenario::plan::{FaultKind, Recipe, Slot};
use crate::scenario::workload::Style;

/// A family of scenarios: every seed draws another one of it.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    /// Its name on the command line.
    pub name: &'static str,
    /// What it is about, in a sentence.
    pub about: &'static str,
    /// What may break.
    pub(super) recipe: Recipe,
    /// What is asked for.
    pub(super) style: Style,
    /// How multicasts spread: one of these.
    pub(super) spread: &'static [Dissemination],
    /// The percentage of multicasts that are k-safe.
    pub(super) safe_percent: u32,
    /// The percentage of multicasts that are in the usual order.
    pub(super) usual_percent: u32,
    /// How many nodes there are: one of these.
    pub(super) nodes: &'static [Slot],
    /// How long faults begin and things are asked for, in seconds, at least and at most.
    pub(super) window_s: (u64, u64),
    /// Whether cuts and the like last for minutes, and all is asked for once more when they are over.
    pub(super) lasting: bool,
    /// Whether the session with a member has room for little more than one window, and every sender waits for room.
    pub(super) tight: bool,
    /// Whether links die, a node restarts, and all nodes call each other once the mesh has settled; this replaces the recipe and the style.
    pub(super) dead_links: bool,
    /// Whether all nodes work on one role, and faults are aimed at rare moments; this replaces the style.
    pub(super) dense: bool,
    /// Whether most nodes are attached to daemons.
    pub(super) attached: bool,
    /// Whether nodes subscribe to patterns and filter, and messages have headers.
    pub(super) patterns: bool,
    /// Whether each seed takes the scenario of another family, in which names and flows then last only briefly.
    pub(super) turnover: bool,
    /// The percentage of seeds that end with a core that works while the rest stays broken for good.
    pub(super) core_percent: u32,
    /// The family's relative weight among the seeds that name no family.
    weight: u32,
}

impl Family {
    /// The family with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Family> {
        FAMILIES.iter().find(|family| family.name == name)
    }

    /// The family that a seed draws for a run with turnover: mostly the usual one.
    pub(super) fn under_turnover(seed: u64) -> &'static Family {
        let others = [
            "patterns",
            "patterns",
            "attached",
            "eager",
            "lasting",
            "dead-links",
        ];
        let other = others.get((seed % 16) as usize);
        other
            .and_then(|name| Family::named(name))
            .unwrap_or(Family::of(seed))
    }

    /// The family that a seed draws when none is named.
    pub(super) fn of(seed: u64) -> &'static Family {
        let mut stream = Stream::new(seed, Purpose::Family, 0);
        let sum: u32 = FAMILIES.iter().map(|family| family.weight).sum();
        let mut drawn = stream.between(1, u64::from(sum));
        let family = FAMILIES.iter().find(|family| {
            let hit = drawn <= u64::from(family.weight);
            drawn = drawn.saturating_sub(u64::from(family.weight));
            hit
        });
        family.expect("the number drawn is at most the sum of the weights")
    }
}

const SMALL: &[Slot] = &[2, 3, 3, 4, 4, 5, 5, 5, 6, 7];

const SWARM: Recipe = Recipe {
    kinds: &FaultKind::ALL,
    shares: &[8, 15, 40],
    each: (1, 3),
    busy_percent: 50,
    busy_within_us: 100_000,
    calm_percent: 6,
};

/// What a focused family lets break, on top of which `kinds` are its own.
const FOCUSED: Recipe = Recipe {
    kinds: &[],
    shares: &[40, 70, 100],
    each: (1, 3),
    busy_percent: 50,
    busy_within_us: 100_000,
    calm_percent: 0,
};

const BASE: Family = Family {
    name: "",
    about: "",
    recipe: SWARM,
    style: Style::Mixed,
    spread: &[
        Dissemination::Digest,
        Dissemination::Digest,
        Dissemination::Digest,
        Dissemination::Eager,
        Dissemination::BestEffort,
        Dissemination::Gossip { fanout: 1 },
        Dissemination::Gossip { fanout: 2 },
    ],
    safe_percent: 25,
    usual_percent: 60,
    nodes: SMALL,
    window_s: (2, 12),
    lasting: false,
    tight: false,
    dead_links: false,
    dense: false,
    attached: false,
    patterns: false,
    turnover: false,
    core_percent: 0,
    weight: 2,
};

/// All families, those that a seed draws most often first.
pub const FAMILIES: [Family; 25] = [
    Family {
        name: "swarm",
        about: "Any traffic, any faults: each seed draws which kinds are on.",
        core_percent: 10,
        weight: 56,
        ..BASE
    },
    Family {
        name: "tight",
        about: "As crash-mid-multicast, where links die and little room is left in the session with a member that fetches what it misses.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Crash,
                FaultKind::RestartSame,
                FaultKind::CutPartial,
                FaultKind::CutOneWay,
                FaultKind::CutIsolate,
            ],
            each: (1, 4),
            busy_percent: 100,
            busy_within_us: 20_000,
            ..FOCUSED
        },
        style: Style::Multicasts,
        spread: &[
            Dissemination::Digest,
            Dissemination::Digest,
            Dissemination::Eager,
            Dissemination::BestEffort,
        ],
        safe_percent: 5,
        usual_percent: 90,
        nodes: &[3, 4, 4, 5],
        tight: true,
        weight: 4,
        ..BASE
    },
    Family {
        name: "calm",
        about: "Nothing breaks: every promise holds in fair weather too.",
        recipe: Recipe::NONE,
        ..BASE
    },
    Family {
        name: "partitions",
        about: "Cuts of every shape, which lose, jam or slow what is sent.",
        recipe: Recipe {
            kinds: &[
                FaultKind::CutComplete,
                FaultKind::CutPartial,
                FaultKind::CutOneWay,
                FaultKind::CutIsolate,
                FaultKind::CutRing,
                FaultKind::CutSwizzle,
                FaultKind::Jam,
                FaultKind::Crawl,
            ],
            ..FOCUSED
        },
        weight: 6,
        ..BASE
    },
    Family {
        name: "flapping",
        about: "Paths and links that fail and come back, over and over.",
        recipe: Recipe {
            kinds: &[
                FaultKind::CutFlapping,
                FaultKind::CutFlapping,
                FaultKind::Reset,
            ],
            each: (1, 4),
            ..FOCUSED
        },
        weight: 4,
        ..BASE
    },
    Family {
        name: "churn",
        about: "Nodes crash, restart, leave and join while roles move.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Crash,
                FaultKind::RestartSame,
                FaultKind::RestartNew,
                FaultKind::Leave,
                FaultKind::Join,
            ],
            ..FOCUSED
        },
        style: Style::Moving,
        weight: 6,
        ..BASE
    },
    Family {
        name: "crash-mid-multicast",
        about: "Senders die within five milliseconds of a multicast, on lossy paths.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Crash,
                FaultKind::RestartSame,
                FaultKind::RestartNew,
                FaultKind::CutPartial,
                FaultKind::Loss,
                FaultKind::Reset,
            ],
            busy_percent: 100,
            busy_within_us: 5_000,
            ..FOCUSED
        },
        style: Style::Multicasts,
        weight: 6,
        ..BASE
    },
    Family {
        name: "eager",
        about: "As crash-mid-multicast, with multicasts that every receiver passes on, and some that none does.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Crash,
                FaultKind::RestartSame,
                FaultKind::CutPartial,
                FaultKind::Narrow,
                FaultKind::Loss,
                FaultKind::Reset,
            ],
            busy_percent: 100,
            busy_within_us: 5_000,
            ..FOCUSED
        },
        style: Style::Multicasts,
        spread: &[
            Dissemination::Eager,
            Dissemination::Eager,
            Dissemination::BestEffort,
        ],
        weight: 0,
        ..BASE
    },
    Family {
        name: "safe",
        about: "As crash-mid-multicast, with multicasts that several members are to hold, and receivers that die too.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Crash,
                FaultKind::RestartSame,
                FaultKind::Leave,
                FaultKind::CutPartial,
                FaultKind::CutIsolate,
                FaultKind::Loss,
                FaultKind::Slow,
            ],
            each: (1, 2),
            busy_percent: 100,
            busy_within_us: 20_000,
            ..FOCUSED
        },
        style: Style::Multicasts,
        spread: &[
            Dissemination::Digest,
            Dissemination::Eager,
            Dissemination::Gossip { fanout: 2 },
        ],
        safe_percent: 85,
        nodes: &[3, 4, 4, 5, 5, 6],
        weight: 6,
        ..BASE
    },
    Family {
        name: "causal",
        about: "Multicasts in causal order, on slow and broken paths.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Crash,
                FaultKind::RestartSame,
                FaultKind::Join,
                FaultKind::CutPartial,
                FaultKind::CutOneWay,
                FaultKind::Slow,
                FaultKind::Crawl,
            ],
            each: (1, 2),
            busy_percent: 100,
            busy_within_us: 20_000,
            ..FOCUSED
        },
        style: Style::Multicasts,
        spread: &[Dissemination::Digest, Dissemination::Eager],
        safe_percent: 15,
        usual_percent: 5,
        nodes: &[3, 4, 4, 5, 5, 6],
        weight: 6,
        ..BASE
    },
    Family {
        name: "packets",
        about: "Packets are lost alone and in bursts, doubled, reordered and late; at the level of whole nodes also corrupted and cut short.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Loss,
                FaultKind::Burst,
                FaultKind::Duplicate,
                FaultKind::Reorder,
                FaultKind::Corrupt,
                FaultKind::Truncate,
                FaultKind::Mtu,
                FaultKind::Slow,
            ],
            ..FOCUSED
        },
        weight: 4,
        ..BASE
    },
    Family {
        name: "clocks",
        about: "Clocks drift and jump, and processes stand still.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Drift,
                FaultKind::Jump,
                FaultKind::Pause,
                FaultKind::RestartSame,
            ],
            ..FOCUSED
        },
        weight: 4,
        ..BASE
    },
    Family {
        name: "flood",
        about: "Much more is asked for than narrow paths carry.",
        recipe: Recipe {
            kinds: &[FaultKind::Narrow, FaultKind::Slow, FaultKind::Pause],
            each: (1, 2),
            ..FOCUSED
        },
        style: Style::Flood,
        weight: 3,
        ..BASE
    },
    Family {
        name: "core",
        about: "A core stays connected while all other nodes are broken for good.",
        recipe: Recipe {
            shares: &[8, 15],
            ..SWARM
        },
        nodes: &[3, 4, 5, 5, 6, 7],
        core_percent: 100,
        weight: 5,
        ..BASE
    },
    Family {
        name: "lasting",
        about: "Cuts and pauses that last for minutes, after which all is asked for once more.",
        recipe: Recipe {
            kinds: &[
                FaultKind::CutComplete,
                FaultKind::CutPartial,
                FaultKind::CutOneWay,
                FaultKind::CutIsolate,
                FaultKind::Pause,
                FaultKind::Jump,
                FaultKind::Crash,
                FaultKind::Join,
            ],
            each: (1, 2),
            ..FOCUSED
        },
        lasting: true,
        weight: 0,
        ..BASE
    },
    Family {
        name: "dead-links",
        about: "Links die, a node restarts, and every node calls every other, over a route where there is no link.",
        recipe: Recipe::NONE,
        style: Style::Idle,
        nodes: &[3, 3, 4, 4, 5],
        dead_links: true,
        weight: 0,
        ..BASE
    },
    Family {
        name: "attached",
        about: "Two daemons with attached processes, of which one may lack the right to a role, and everything that can break; often under the rules of a large mesh.",
        nodes: &[4, 4, 5, 5, 6, 7],
        attached: true,
        weight: 0,
        ..BASE
    },
    Family {
        name: "patterns",
        about: "As swarm, with headers, while nodes register and drop patterns, roles and filters that overlap.",
        patterns: true,
        core_percent: 10,
        weight: 0,
        ..BASE
    },
    Family {
        name: "names",
        about: "Any of the families above, while nodes close their flows as soon as they can, and hold names only briefly.",
        turnover: true,
        weight: 0,
        ..BASE
    },
    Family {
        name: "dense",
        about: "Long flows, bursts of requests or changes of records around one role, with faults aimed at rare moments.",
        recipe: Recipe {
            kinds: &[
                FaultKind::Crash,
                FaultKind::RestartSame,
                FaultKind::Leave,
                FaultKind::Join,
                FaultKind::Pause,
                FaultKind::Pause,
                FaultKind::CutComplete,
                FaultKind::CutPartial,
                FaultKind::CutOneWay,
                FaultKind::CutIsolate,
                FaultKind::CutFlapping,
                FaultKind::Reset,
                FaultKind::Slow,
                FaultKind::Slow,
                FaultKind::Loss,
            ],
            shares: &[8, 15, 25],
            each: (1, 2),
            busy_percent: 80,
            ..FOCUSED
        },
        style: Style::Idle,
        nodes: &[3, 3, 4, 4, 4, 5],
        dense: true,
        weight: 0,
        ..BASE
    },
    Family {
        name: "large",
        about: "Fifty nodes and everything that can break.",
        recipe: Recipe {
            each: (1, 6),
            shares: &[15, 40],
            ..SWARM
        },
        nodes: &[50],
        weight: 0,
        ..BASE
    },
    Family {
        name: "idle",
        about: "Fifty nodes of which nothing is asked for five minutes and where nothing breaks.",
        recipe: Recipe::NONE,
        style: Style::Idle,
        nodes: &[50],
        window_s: (300, 300),
        weight: 0,
        ..BASE
    },
    Family {
        name: "thousand",
        about: "A thousand nodes that find each other and keep an eye on each other for ten seconds.",
        recipe: Recipe::NONE,
        style: Style::Idle,
        nodes: &[1_000],
        window_s: (10, 10),
        weight: 0,
        ..BASE
    },
    Family {
        name: "steady",
        about: "Fifty nodes that multicast at an even pace with the usual promise, where nothing breaks.",
        recipe: Recipe::NONE,
        style: Style::Steady,
        spread: &[Dissemination::Digest],
        safe_percent: 0,
        usual_percent: 100,
        nodes: &[50],
        window_s: (10, 10),
        weight: 0,
        ..BASE
    },
    Family {
        name: "load",
        about: "Fifty nodes that send all the time, where nothing breaks.",
        recipe: Recipe::NONE,
        style: Style::Multicasts,
        nodes: &[50],
        weight: 0,
        ..BASE
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_sentences_end() {
        for family in &FAMILIES {
            let same = FAMILIES.iter().filter(|other| other.name == family.name);
            assert_eq!(same.count(), 1);
            assert!(family.about.ends_with('.'));
            assert_eq!(
                Family::named(family.name).map(|f| f.name),
                Some(family.name)
            );
        }
        assert!(Family::named("storm").is_none());
    }

    #[test]
    fn seeds_draw_every_family_that_has_a_weight() {
        let drawn: std::collections::BTreeSet<_> =
            (0..1_000).map(|seed| Family::of(seed).name).collect();
        let weighed = FAMILIES.iter().filter(|family| family.weight > 0);
        assert_eq!(drawn.len(), weighed.count());
    }
}
