//! Keeps a keeper within the memory that its node allows.
//!
//! A keeper applies whatever was committed, so its index is bounded where sends are admitted: see `space.rs`.
//! The windows of the consumers shrink as the memory fills, but never so far that a store cannot drain.

use super::Keeper;
use super::scheduler::Scheduler;

impl Keeper {
    /// Estimates the keeper's memory, and adapts to an allowance. Until the first call, there is no limit.
    pub fn fit_memory(&mut self, allowance: u64) -> u64 {
        // The size at the last tick is exact enough while the limit is far.
        let mut index_bytes = self.store.size().memory_bytes;
        if index_bytes > allowance / 2 {
            index_bytes = self.store.state.size().memory_bytes;
        }
        let schedulers = || (self.leading.iter()).flat_map(|own| own.schedulers.values());
        index_bytes += schedulers().map(Scheduler::pause_bytes).sum::<u64>();
        let used = index_bytes + schedulers().map(Scheduler::window_bytes).sum::<u64>();
        self.store.memory_room = allowance.saturating_sub(used);
        // The last eighth is left to the windows, and to the sends that are on their way.
        self.store.is_index_full = index_bytes > allowance / 8 * 7;
        used
    }
}
