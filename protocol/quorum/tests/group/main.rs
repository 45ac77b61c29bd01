//! Groups of electors under faults and hostile peers.
//!
//! `QUORUM_SEEDS=100000 cargo long --test group` tries more seeds.

mod directed;
mod hostile;
mod network;
mod owners;

use std::ops::Range;

use rolecast_test_support::effort;

/// Which seeds to try: `QUORUM_SEEDS=7000` the first ones, `QUORUM_SEEDS=6999..7000` one of them.
///
/// Without that variable, a quick run tries a fifth of the `thorough` number.
#[expect(clippy::disallowed_methods, reason = "a test is told how long to look")]
fn seeds(thorough: u64) -> Range<u64> {
    let Ok(seeds) = std::env::var("QUORUM_SEEDS") else {
        return 0..effort(thorough / 5, thorough);
    };
    let (first, end) = seeds.split_once("..").unwrap_or(("0", &seeds));
    let number = |text: &str| text.parse().expect("QUORUM_SEEDS has numbers");
    number(first)..number(end)
}
