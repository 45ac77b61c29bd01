//! Telling publishers whether this node is in the mesh that its seeds lead to.
//!
//! A publish succeeds without a subscriber and a multicast with a local one, so on a node outside that mesh they would report a loss as a success.
//! A node that has reached a seed is inside for good, and later partitions are reported to the subscribers.
//! A node that only others have found is inside while it sees one of them, which may be a command that soon leaves.
//! Attached processes and guests bring no mesh with them: they are inside when their daemon is, which they read in its vitals.

use std::net::SocketAddr;

use rolecast_membership::Time;

use super::Driver;
use super::join::STALLS_AFTER;
use crate::node::joining::Outside;

/// How far a node has come in entering its mesh.
#[derive(Default)]
pub(super) struct Entry {
    /// Whether the node is inside for good.
    is_complete: bool,
    has_linked_to_seed: bool,
    /// Whether the vitals say that the node is outside.
    is_announced: bool,
    /// Until when a node that meets its mesh after the end of its join waits for the members' records.
    pub(super) settles_at: Option<Time>,
}

impl Driver {
    /// Runs before the engine hears of a link, so that a process that attaches finds the vitals in the first record.
    pub(super) fn note_link_for_entry(&mut self, addr: SocketAddr, is_dialled: bool) {
        if self.entry.is_complete {
            return;
        }
        let state = &self.shared.join_state;
        self.entry.has_linked_to_seed |= state.is_seed(addr);
        // Most nodes dial a seed before any peer dials them, and need not change their record.
        if !is_dialled && state.is_outside() && self.engine.record().attached.is_none() {
            self.announce_outside(true);
        }
    }

    /// Runs after the join was reviewed, so that a publish which it releases waits for a join that has resumed.
    pub(super) fn review_entry(&mut self, had_join_ended: bool) {
        if self.entry.is_complete {
            return;
        }
        let has_other_seeds = self.shared.join_state.has_other_seeds();
        let outside = if has_other_seeds {
            self.why_outside()
        } else {
            None
        };
        let is_late = had_join_ended && self.shared.join_state.outside() == Some(Outside::Seeds);
        if outside.is_none() && has_other_seeds && is_late {
            let settles_at = self.entry.settles_at.get_or_insert(self.now + STALLS_AFTER);
            if self.now < *settles_at {
                return;
            }
        }
        self.entry.settles_at = None;
        self.shared.join_state.set_outside(outside);
        self.entry.is_complete =
            outside.is_none() && (self.entry.has_linked_to_seed || !has_other_seeds);
    }

    /// Tells the attached processes that the node is no longer outside; returns whether the engine may have further outputs.
    pub(super) fn announce_entry(&mut self) -> bool {
        let is_due = self.entry.is_announced && !self.shared.join_state.is_outside();
        if is_due {
            self.announce_outside(false);
        }
        is_due
    }

    fn why_outside(&self) -> Option<Outside> {
        if let Some(attached) = &self.engine.record().attached
            && let Some(daemon) = self.engine.other(attached.daemon)
            && let Some(vitals) = &daemon.record.vitals
            && vitals.is_outside
        {
            return Some(Outside::Daemon(attached.daemon));
        }
        let mut others = self.engine.others();
        let sees_full_node = others.any(|member| member.record.attached.is_none());
        (!sees_full_node).then_some(Outside::Seeds)
    }

    fn announce_outside(&mut self, is_outside: bool) {
        if std::mem::replace(&mut self.entry.is_announced, is_outside) != is_outside {
            self.change_vitals(|vitals| vitals.is_outside = is_outside);
        }
    }
}
