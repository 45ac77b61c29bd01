//! The simulations that take long: electors, queues, keepers, gateways and programs on whole nodes, and the planted bugs.

mod attempts;
mod canaries;
mod electors;
mod gateway;
mod kept;
mod kept_disks;
mod kept_jobs;
mod kept_listeners;
mod kept_members;
mod kept_pulls;
mod models;
mod owners;
mod planted;
mod queues;
mod quic;
mod store;
mod voters;
mod year;

use rolecast_sim::{Check, Sim, Verdict};
use rolecast_test_support::effort;

/// Runs a test on whole nodes with the 32 seeds of [`rolecast_sim::check()`], or with three in a quick run.
#[track_caller]
fn check<Ending: Future<Output: Verdict>>(test: impl Fn(Sim) -> Ending) {
    Check::new().seeds(0..effort(3, 32)).run(test);
}
