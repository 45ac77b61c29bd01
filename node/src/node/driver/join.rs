//! Telling the senders whether a join is in progress.
//!
//! A node that is joining does not know all receivers yet, so its sends wait.
//! They wait only while the join advances, because the first node of a mesh has to work while all its seeds are down.
//! Only a publish waits longer; see `entry.rs`.

use std::time::Duration;

use rolecast_membership::Time;

use super::Driver;

/// A join that has not advanced for this long has stalled. A guess: enough for a handshake that loses a packet.
pub(super) const STALLS_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinPhase {
    Advancing {
        stalls_at: Time,
    },
    /// No seed has answered in time. The join resumes when a peer does.
    Alone,
    /// The node has the members' records, has stopped waiting for the last ones, or has no mesh to join.
    Over,
}

impl JoinPhase {
    pub(super) fn at_start(now: Time, has_mesh_to_join: bool) -> Self {
        if has_mesh_to_join {
            let stalls_at = now + STALLS_AFTER;
            JoinPhase::Advancing { stalls_at }
        } else {
            JoinPhase::Over
        }
    }

    pub(super) fn stalls_at(self) -> Option<Time> {
        match self {
            JoinPhase::Advancing { stalls_at } => Some(stalls_at),
            JoinPhase::Alone | JoinPhase::Over => None,
        }
    }
}

impl Driver {
    /// Runs after the roles' holders were refreshed, so that the senders which it releases see them.
    pub(super) fn review_join(&mut self) {
        if self.join == JoinPhase::Over {
            return;
        }
        let state = &self.shared.join_state;
        let stalls_at = self.engine.join_advanced_at() + STALLS_AFTER;
        let has_stalled = stalls_at <= self.now;
        self.join = if state.has_peers() && (has_stalled || self.engine.has_fetched_members()) {
            JoinPhase::Over
        } else if has_stalled {
            JoinPhase::Alone
        } else {
            JoinPhase::Advancing { stalls_at }
        };
        state.set_advancing(self.join.stalls_at().is_some());
    }
}
