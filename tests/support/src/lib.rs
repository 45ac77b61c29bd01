//! What the tests of every package share: real processes, waiting, how hard they try, skipping, the driver of fuzz targets, and one set of features.
//!
//! Cargo unifies features only among the packages that a command selects, so `cargo test -p X` would compile tokio and everything above it again for each X.
//! Every package has this one as a dev-dependency, and its manifest asks for all that any package needs of third-party crates.
//! A test in `tests/tests/house` names what is missing. Builds for users never see this package.

mod output;
mod process;
mod waiting;

use std::io::{Write as _, stderr};

use proptest::prelude::{ProptestConfig, any, proptest};

pub use crate::process::{Ended, Process, is_running, run, tool};
pub use crate::waiting::{PATIENCE, eventually, eventually_some, until, within};

/// Chooses a number of seeds or rounds: `thorough` if `ROLECAST_THOROUGH` is 1, as it is in `.ci/night`, and else `quick`.
pub fn effort<T>(quick: T, thorough: T) -> T {
    match std::env::var("ROLECAST_THOROUGH").as_deref() {
        Ok("1") => thorough,
        Ok("" | "0") | Err(_) => quick,
        Ok(other) => panic!("ROLECAST_THOROUGH is 1 or 0, and not {other:?}"),
    }
}

/// Reports that the calling test cannot run for want of what it `needs`. The test returns afterwards.
///
/// # Panics
/// `NO_SKIPS` is set, as it is in CI.
pub fn skip(needs: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let line = format!("SKIPPED: {test}, which needs {needs}\n");
    // The test harness captures `eprintln`, and shows its lines only if the test fails.
    let written = stderr().write_all(line.as_bytes());
    written.expect("the standard error is open");
    let is_allowed = std::env::var_os("NO_SKIPS").is_none_or(|value| value.is_empty());
    assert!(is_allowed, "NO_SKIPS is set, and {test} needs {needs}");
}

/// Runs a fuzz target on random inputs, and shrinks the first one on which it panics.
///
/// The inputs follow from `PROPTEST_RNG_SEED`. A quick run tries a quarter of `cases`, and `PROPTEST_CASES` overrides the number.
pub fn fuzz(cases: u32, bytes_max: usize, target: &dyn Fn(&[u8])) {
    let config = ProptestConfig {
        // The file of failures would be shared by all targets.
        failure_persistence: None,
        ..ProptestConfig::with_cases(effort(cases / 4, cases))
    };
    let inputs = proptest::collection::vec(any::<u8>(), 0..=bytes_max);
    proptest!(config, |(input in inputs)| target(&input));
}
