//! Keepers on simulated disks and a simulated network.
//!
//! `KEPT_SEEDS=2000 cargo long --test store` tries more seeds.
//! The random runs are the simulator's scenario `store`.
//!
//! | file | contents |
//! | --- | --- |
//! | `cluster.rs` | the simulated machines |
//! | `script.rs` | steps for tests that follow a script |
//! | `plain.rs` | a store's life without faults |
//! | `limits.rs` | tables and roles that fill up, and values that are replaced |
//! | `history.rs` | finished messages and results: who finds them, and when they are evicted |
//! | `consumers.rs` | where a consumer starts, what it misses, and workers with different filters |
//! | `scheduling.rs` | priorities, groups, and attempts that outlive their leader |
//! | `retries.rs` | how often a message is tried by default |
//! | `backlogs.rs` | the work of a turn beside a long backlog |
//! | `tickets.rs` | what names a job: its ticket and its id |
//! | `schedules.rs` | jobs that recur, through crashes, changes and jumps of the clocks |
//! | `scarcity.rs` | reads that fail for a while, and disks that are full |
//! | `clocks.rs` | wall clocks that are wrong, and are corrected |
//! | `directed.rs` | schedules that chance rarely finds |
//! | `members.rs` | replaced, retired and added keepers, and stores that meet |
//! | `recovery.rs` | damage to a majority, and backups |
//! | `damage.rs` | what a recovery saves of a damaged log |
//! | `backups.rs` | copies of a store that keeps running |
//! | `formats.rs` | a store of each format version, and mangled messages |
//! | `releases.rs` | the keepers and the backup that each release has left behind |
//! | `canaries.rs` | planted bugs, and what finds each |

mod backlogs;
mod backups;
mod canaries;
mod clocks;
mod cluster;
mod consumers;
mod damage;
mod delays;
mod directed;
mod formats;
mod history;
mod limits;
mod members;
mod plain;
mod recovery;
mod releases;
mod retries;
mod scarcity;
mod schedules;
mod scheduling;
mod script;
mod tickets;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rolecast_test_support::effort;

/// A sweep ends after this many failures.
const FAILURES_MAX: usize = 10;

/// Which seeds to try: `KEPT_SEEDS=7000` the first ones, `KEPT_SEEDS=6999..7000` one of them.
///
/// Without that variable, a quick run tries half of the `thorough` number.
#[expect(clippy::disallowed_methods, reason = "a test is told how long to look")]
fn seeds(thorough: u64) -> Range<u64> {
    let Ok(seeds) = std::env::var("KEPT_SEEDS") else {
        return 0..effort(thorough / 2, thorough);
    };
    let (first, end) = seeds.split_once("..").unwrap_or(("0", &seeds));
    let number = |text: &str| text.parse().expect("KEPT_SEEDS has numbers");
    number(first)..number(end)
}

/// Runs a test with each seed, and prints the lines that repeat its failures. Returns the number of seeds.
fn sweep(thorough: u64, mut run: impl FnMut(u64)) -> u64 {
    let seeds = seeds(thorough);
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main").unwrap_or("");
    let failed = seeds.clone().filter_map(|seed| {
        catch_unwind(AssertUnwindSafe(|| run(seed))).err()?;
        let end = seed + 1;
        let line = format!("KEPT_SEEDS={seed}..{end} cargo long --test store {test}");
        eprintln!("{line}");
        Some(line)
    });
    let failed: Vec<String> = failed.take(FAILURES_MAX).collect();
    assert!(failed.is_empty(), "to repeat:\n{}", failed.join("\n"));
    seeds.end - seeds.start
}
