//! Which rules each fault of a plan imposes on the network, and for how long.

use rolecast_sim::internal::{Dice, Effect, Rule, RuleId};

use crate::scenario::plan::{Breakage, Edge, FOREVER_US, Fault, Manner, Paths, Span};

/// A rule that a fault puts in force for a while.
#[derive(Clone, Debug)]
pub(crate) struct Imposed {
    pub(crate) id: RuleId,
    /// How long after the fault's beginning.
    pub(crate) after_us: u64,
    /// For how long; for good if not given.
    pub(crate) for_us: Option<u64>,
    edges: Option<Vec<Edge>>,
    effect: Effect,
    dice: Dice,
}

impl Imposed {
    /// The rule, with its own random streams.
    pub(crate) fn rule(&self) -> Rule {
        let edges = self.edges.as_ref();
        let edges = edges.map(|edges| edges.iter().copied().collect());
        Rule::new(edges, self.effect, self.dice)
    }
}

/// The rules that follow from a fault of the plan.
pub(crate) fn rules_of(seed: u64, fault: &Fault) -> Vec<Imposed> {
    let rule = |part: u32, (after_us, for_us): (u64, u64), edges, effect| Imposed {
        id: RuleId(u64::from(fault.id) << 32 | u64::from(part)),
        after_us,
        for_us: (for_us != FOREVER_US).then_some(for_us),
        edges,
        effect,
        dice: Dice {
            seed,
            fault: fault.id,
            part,
        },
    };
    match &fault.what {
        Breakage::Cut { manner, spans, .. } => {
            let effect = match *manner {
                Manner::Drop => Effect::Cut,
                Manner::Jam => Effect::Jam,
                Manner::Slow(extra_us) => Effect::Slow {
                    extra_us,
                    jitter_us: 0,
                },
            };
            let parts = (0..).zip(spans);
            let of_span = |(part, span): (u32, &Span)| {
                let time = (span.after_us, span.for_us);
                rule(part, time, Some(span.edges.clone()), effect)
            };
            parts.map(of_span).collect()
        }
        Breakage::Packets {
            paths,
            harm,
            for_us,
        } => vec![rule(0, (0, *for_us), on(paths), Effect::Harm(*harm))],
        &Breakage::Slow {
            ref paths,
            extra_us,
            jitter_us,
            for_us,
        } => {
            let effect = Effect::Slow {
                extra_us,
                jitter_us,
            };
            vec![rule(0, (0, for_us), on(paths), effect)]
        }
        &Breakage::Narrow {
            ref paths,
            bytes_per_s,
            queue_bytes,
            for_us,
        } => {
            let effect = Effect::Narrow {
                bytes_per_s,
                queue_bytes,
            };
            vec![rule(0, (0, for_us), on(paths), effect)]
        }
        Breakage::Reset { .. }
        | Breakage::Crash { .. }
        | Breakage::Leave { .. }
        | Breakage::Join { .. }
        | Breakage::Pause { .. }
        | Breakage::Drift { .. }
        | Breakage::Jump { .. } => Vec::new(),
    }
}

/// The directed paths that a rule applies to; `None` means all.
fn on(paths: &Paths) -> Option<Vec<Edge>> {
    match paths {
        Paths::All => None,
        Paths::Of(edges) => Some(edges.clone()),
    }
}
