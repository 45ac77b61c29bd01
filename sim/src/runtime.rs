//! The tokio runtime of a simulation: one thread, and a paused clock.

use tokio::runtime::{Builder, Runtime};

/// A runtime whose clock jumps ahead whenever all tasks wait.
pub fn runtime() -> Runtime {
    seeded_runtime(0, || ())
}

/// Like [`runtime`], but calls `on_idle` whenever all tasks wait.
///
/// With `--cfg tokio_unstable`, the seed decides tokio's random choices, such as the branch of a `select!`. Rolecast itself leaves none to tokio.
pub(crate) fn seeded_runtime(seed: u64, on_idle: impl Fn() + Send + Sync + 'static) -> Runtime {
    let mut builder = Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    #[cfg(not(tokio_unstable))]
    let _ = seed;
    builder
        .on_thread_park(on_idle)
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime of one thread needs nothing of the system")
}
