//! The leader makes room for further ordered channels, by forgetting those that have been idle longest.
//!
//! A forgotten channel continues at the state's floor, so its positions jump ahead and never repeat.
//! A holder takes such a jump for a loss only if the history does not reach back to its last complete answer.

use rolecast_membership::RoleName;

use super::Elector;
use crate::replica::Replica;
use crate::state::{CHANNELS_MAX, Command, State};

/// The channels that one command forgets, so that it fits in a packet.
const FORGOTTEN_AT_ONCE: usize = 1_024;

impl Elector {
    /// Proposes to forget idle channels if little room is left.
    pub(super) fn forget_idle_channels(&mut self) {
        let is_crowded =
            |state: &&State| state.counts().channels + FORGOTTEN_AT_ONCE > CHANNELS_MAX;
        let Some(state) = self.state_as_leader().filter(is_crowded) else {
            return;
        };
        let mut channels = Vec::from_iter(state.channels());
        channels.sort_by_cached_key(|(channel, _)| self.feed.last_batch_of(channel));
        let idle = channels.into_iter().take(FORGOTTEN_AT_ONCE);
        let idle = idle.map(|(channel, next)| (channel.clone(), next));
        let command = Command::Forget(idle.collect());
        self.seat.append([command]);
    }

    /// Whether an append has to wait until other channels are forgotten. Each pending proposal may add a channel.
    pub(super) fn awaits_room_for(&self, channel: &RoleName) -> bool {
        self.state_as_leader().is_some_and(|state| {
            state.counts().channels + self.proposals.len() >= CHANNELS_MAX
                && !state.remembers(channel)
        })
    }

    fn state_as_leader(&self) -> Option<&State> {
        let replica = self.seat.replica().filter(|replica| replica.is_leader());
        replica.map(Replica::state)
    }
}

#[cfg(test)]
mod tests;
