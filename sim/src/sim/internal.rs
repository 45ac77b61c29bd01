//! The methods of [`Sim`] that only Rolecast's own simulator has; see [`crate::internal`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Sim, Spot, slot};
use crate::network::rule::{Effect, RuleId};
use crate::network::{Shape, Slot};
use crate::runtime::runtime;

/// Unstable methods of the feature `internal`.
impl Sim {
    /// Runs `measure` once on a mesh without nodes, without the time limit and the watchdog of a check.
    ///
    /// Tasks and keys are as in [`run_seed`](crate::internal::run_seed).
    pub fn run_unchecked<T>(seed: u64, measure: impl AsyncFnOnce(Sim) -> T) -> T {
        runtime().block_on(async {
            let sim = Sim::new(seed, None, Arc::default());
            sim.keep_keys();
            measure(sim).await
        })
    }

    /// The hash over the times, addresses and lengths of all datagrams so far.
    pub fn trace_hash(&self) -> u64 {
        self.0.network.trace().hash()
    }

    /// How many places there are.
    pub fn place_count(&self) -> Slot {
        slot(self.state().places.len())
    }

    /// Adds empty places, for [`Sim::builder_at`].
    pub fn add_places(&self, count: usize) {
        self.state()
            .places
            .extend((0..count).map(|_| Spot::default()));
    }

    /// True once in `count` calls, on average.
    pub fn one_in(&self, count: usize) -> bool {
        self.below(count) == 0
    }

    /// Draws one of the choices.
    pub fn choose<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// The bytes that a place has sent so far, by the place to which they went.
    #[must_use]
    pub fn sent_by(&self, place: usize) -> BTreeMap<usize, u64> {
        self.0.network.sent_by(slot(place))
    }

    /// How many inboxes, buffers, untaken deliveries and calls the engine at a place has.
    #[must_use]
    pub fn entries_for_programs(&self, place: usize) -> usize {
        self.state().spot(place).entries.load(Ordering::Relaxed)
    }

    /// From here on, a node has only the seeds that the caller gives it.
    pub fn omit_seeds(&self) {
        self.state().omits_seeds = true;
    }

    /// From here on, a place keeps its key through restarts, as if all nodes had a state directory.
    pub fn keep_keys(&self) {
        self.state().keeps_keys = true;
    }

    /// The next process at this place has another key, in spite of [`Sim::keep_keys`].
    pub fn change_key(&self, place: usize) {
        self.state().places[place].place.change_key();
    }

    /// Lets all clocks leap ahead while datagrams are in flight, as when the host of all machines is paused.
    pub fn leap(&self, by: Duration) {
        let network = &self.0.network;
        let by_us = i64::try_from(by.as_micros()).unwrap_or(i64::MAX);
        let mut state = self.state();
        for Spot { place, process, .. } in &mut state.places {
            place.jump(network.now(), by_us);
            if let Some(process) = process {
                process.set_clock(place.clock(), network.started().into_std());
                process.set_wall_clock(place.wall_ms(network.now()));
            }
        }
    }

    /// Sets the wall clock at this place wrong by so many milliseconds, or with 0 right again. Returns what it shows, in milliseconds since 1970.
    pub fn set_date_error(&self, place: usize, error_ms: i64) -> u64 {
        let mut state = self.state();
        let Spot { place, process, .. } = &mut state.places[place];
        place.set_date_error(error_ms);
        let wall_ms = place.wall_ms(self.0.network.now());
        if let Some(process) = process {
            process.set_wall_clock(wall_ms);
        }
        wall_ms
    }

    /// Delays every datagram by `by`, and limits each path to `bytes_per_s`, behind a queue of `queue_bytes`.
    pub fn lengthen(&self, by: Duration, bytes_per_s: u64, queue_bytes: u64) {
        let extra_us = u64::try_from(by.as_micros()).unwrap_or(u64::MAX / 4);
        let jitter_us = 0;
        let longer = Effect::Slow {
            extra_us,
            jitter_us,
        };
        let narrow = Effect::Narrow {
            bytes_per_s,
            queue_bytes,
        };
        self.break_edges(None, longer);
        self.break_edges(None, narrow);
    }

    /// Gives every path this latency instead of one that follows from the seed. Call it before any node starts.
    pub fn fix_latency(&self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX / 4);
        self.0.network.reshape(Shape {
            latency_us: (us, us),
            jitter_us: us,
        });
    }

    /// Lifts the loss that the seed may have drawn. Call it before anything is broken.
    pub fn lose_nothing(&self) {
        self.0.network.lift(RuleId(1));
    }
}
