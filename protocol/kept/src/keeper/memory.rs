//! Keeps a keeper within the memory that its node allows.
//!
//! A keeper applies whatever was committed, so its index is bounded where sends are admitted: see `space.rs`.
//! An index that fills the node's limit refuses sends at all keepers. One that lacks memory only because of the node's other work is treated like a full disk.
//! The consumers read fewer messages at a time as the memory fills, but never so few that a store cannot drain.
//! A consumer may begin on a backlog that is already stored. While memory is short, it looks only so far ahead among the grouped messages.

use super::Keeper;
use super::scheduler::Scheduler;
use crate::state::Size;

/// What a scheduler needs for a message that has a group, or is not due.
const ENTRY_BYTES: u64 = 128;

impl Keeper {
    /// Estimates the memory that the keeper needs, and adapts to an allowance. Until the first call, there is no limit.
    ///
    /// `limit` is the allowance that the keeper would have if its node had no other work.
    pub fn fit_memory(&mut self, allowance: u64, limit: u64) -> u64 {
        // The size at the last tick is exact enough while the limit is far.
        let mut size = self.store.size();
        if needed_bytes(size) > allowance / 3 * 2 {
            size = self.store.state.size();
        }
        let schedulers = || (self.leading.iter()).flat_map(|own| own.schedulers.values());
        let paused: u64 = schedulers().map(Scheduler::paused_count).sum();
        let grouped: u64 = schedulers().map(Scheduler::grouped_count).sum();
        let windows: u64 = schedulers().map(Scheduler::memory_bytes).sum();
        let used = size.memory_bytes + ENTRY_BYTES * (paused + grouped) + windows;
        self.store.memory_allowance = allowance;
        self.store.memory_limit = limit;
        self.store.memory_room = allowance.saturating_sub(used);
        // A follower counts what it would need as the leader. The last eighth is left to the schedulers, and to the sends that are on their way.
        let needed = needed_bytes(size) + ENTRY_BYTES * paused;
        self.store.is_index_full = needed > limit / 8 * 7;
        self.store.is_memory_short = needed.max(used - windows) > allowance / 8 * 7;
        // An allowance is seven eighths of what other work leaves free. That work cannot take the rest, so only the index's own growth gets here.
        self.store.is_crowded_out = !self.store.is_index_full && needed > allowance / 7 * 8;
        // The groups are indexed only when a worker asks, and their memory must be free then.
        used.max(needed + windows)
    }
}

/// The memory that a state needs at a leader that has indexed its groups.
pub(super) fn needed_bytes(size: Size) -> u64 {
    size.memory_bytes + ENTRY_BYTES * size.grouped
}
