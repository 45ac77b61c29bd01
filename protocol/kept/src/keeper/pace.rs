//! Election timeouts that grow with fsync latency.
//!
//! A keeper sends nothing while it syncs. With fixed timeouts, slow disks would cause one election after another.
//! So each keeper reports its longest recent wait for the disk, and timeouts count *timeout ticks* instead of heartbeat ticks.
//! A timeout tick lasts as long as the fastest majority needs for a turn, and at least one [`TICK`].
//! A slow leader is still replaced if a majority has fast disks.

use std::collections::VecDeque;
use std::time::Duration;

use rolecast_membership::Time;

use super::{Keeper, Now, TICK};

/// How many turns with a sync are remembered.
const RECENT_TURNS: usize = 8;
/// A disk that takes longer than this counts as hanging, so timeouts grow no further.
const TURN_MAX: Duration = Duration::from_secs(10);
/// How often an idle keeper syncs a slow disk, to notice that it has recovered.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Some syncs, and how long they have taken together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Syncs {
    /// The number of syncs.
    pub count: u64,
    /// The total duration of the syncs, including the writes before them.
    pub time: Duration,
}

#[derive(Default)]
pub(super) struct Pace {
    recent: VecDeque<Syncs>,
    pub(super) total: Syncs,
    probe_at: Time,
    /// The current length of a timeout tick.
    pub(super) tick: Duration,
    timeout_tick_at: Time,
}

impl Keeper {
    /// Reports the syncs of the turn that has just ended.
    pub fn handle_syncs(&mut self, now: Now, syncs: Syncs) {
        let pace = &mut self.pace;
        if pace.recent.len() == RECENT_TURNS {
            pace.recent.pop_front();
        }
        pace.recent.push_back(syncs);
        pace.total.count += syncs.count;
        pace.total.time += syncs.time;
        // After a quick sync, every turn probes until the slow ones have left `recent`.
        pace.probe_at = if syncs.time > TICK {
            now.time + PROBE_INTERVAL
        } else {
            now.time
        };
    }

    /// The longest time that the keeper has waited for its disk in a recent turn, up to ten seconds.
    #[must_use]
    pub fn longest_turn(&self) -> Duration {
        let turns = self.pace.recent.iter().map(|syncs| syncs.time);
        turns.max().unwrap_or_default().min(TURN_MAX)
    }

    /// Updates the length of a timeout tick, and returns whether one has elapsed.
    pub(super) fn advance_timeout_tick(&mut self) -> bool {
        let own = (false, self.longest_turn());
        let others = self.other_seats().map(|seat| {
            let turn = self.peers.longest_turn_in(seat).min(TURN_MAX);
            (self.peers.is_silent_in(seat, turn.max(TICK)), turn)
        });
        let mut turns = Vec::from_iter(others.chain([own]));
        // Silent keepers sort last, so the majority consists of the quickest that answer.
        turns.sort_unstable();
        let majority = turns.iter().take(turns.len() / 2 + 1);
        let pace = &mut self.pace;
        pace.tick = majority.fold(TICK, |longest, (_, turn)| longest.max(*turn));
        let is_timeout_tick =
            pace.tick == TICK || self.now.time.since(pace.timeout_tick_at) >= pace.tick;
        if is_timeout_tick {
            pace.timeout_tick_at = self.now.time;
        }
        is_timeout_tick
    }

    /// Whether the keeper should sync although nothing has changed, to measure a slow disk again.
    pub(super) fn is_probe_due(&self) -> bool {
        self.now.time >= self.pace.probe_at && self.longest_turn() > TICK
    }
}

impl Pace {
    /// The mean duration of the recent syncs. Missing samples count as zero, so that one slow sync after the start does not mark the disk as slow.
    pub(super) fn recent_sync(&self) -> Duration {
        let count: u64 = self.recent.iter().map(|syncs| syncs.count).sum();
        let time: Duration = self.recent.iter().map(|syncs| syncs.time).sum();
        time / u32::try_from(count.max(RECENT_TURNS as u64)).unwrap_or(u32::MAX)
    }
}
