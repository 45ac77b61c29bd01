//! The product under simulated faults, and the simulator's own checks.

mod attached;
mod backlog;
mod causal_deploy;
mod checker;
mod credentials;
mod elector_restarts;
mod evicted_large;
mod first_node;
mod goldens;
mod incarnations;
mod joining;
mod last_work;
mod names;
mod overload;
mod partitions;
mod patterns;
mod pauses;
mod priorities;
mod replies;
mod seeds;
mod silence;
mod stop;
mod stuck;
mod stuck_in_order;
mod tasks;
mod transfers;
mod usage;
mod waits;

use rolecast_sim::{Check, Sim, Verdict};
use rolecast_test_support::effort;

/// Runs a test on whole nodes with the 32 seeds of [`rolecast_sim::check()`], or with three in a quick run.
#[track_caller]
fn check<Ending: Future<Output: Verdict>>(test: impl Fn(Sim) -> Ending) {
    Check::new().seeds(0..effort(3, 32)).run(test);
}
