//! What Rolecast's own simulator needs beyond the harness: the network and the machines under a [`Sim`].
//!
//! **Nothing here is stable**, nor are the methods that the feature `internal` adds to [`Sim`]. Any release may change them.

pub use crate::clock::Clock;
pub use crate::network::rule::{Dice, Effect, Harm, Rule, RuleId};
pub use crate::network::{Edge, Luck, Network, PacketTrace, Shape, Slot, address};
pub use crate::panics::{Listening, said};
pub use crate::place::{NodePlace, Start, seeded_bytes};
pub use crate::process::Process;
pub use crate::random::{Purpose, Stream, derive};
pub use crate::runtime::runtime;

use crate::{Check, Sim, Verdict};

/// Runs a test with one seed, and returns its failure instead of panicking.
///
/// Places [keep their keys](Sim::keep_keys). All tasks share one runtime, which is faster, so only those of [`Sim::spawn`] itself belong to a place.
/// If the run blocks its thread, this prints `replay` and ends the process.
pub fn run_seed<Ending: Future<Output: Verdict>>(
    check: &Check,
    seed: u64,
    test: &impl Fn(Sim) -> Ending,
    replay: String,
) -> Option<String> {
    let test = |sim: Sim| {
        sim.keep_keys();
        test(sim)
    };
    check.run_seed(seed, &test, None, None, replay).failure
}
