//! The priorities and the groups of a role's messages.

use serde::{Deserialize, Serialize};

use super::ranges::Ranges;
use super::shared_map::SharedMap;

/// What decides when a message is delivered, besides its position and its delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tags {
    pub(crate) priority: u8,
    /// The hash of its group. Two groups with one hash are served as one.
    pub(crate) group: Option<u64>,
}

/// The tags of the messages that have any. Empty in format 1.
#[derive(Clone, Debug, Default)]
pub(crate) struct TagIndex {
    pub(super) by_position: SharedMap<u64, Tags>,
    /// The messages that have a group.
    pub(crate) grouped: Ranges,
    /// The messages that have a priority.
    pub(crate) urgent: Ranges,
}

impl TagIndex {
    pub(super) fn of(&self, position: u64) -> Tags {
        self.by_position.get(&position).copied().unwrap_or_default()
    }

    pub(super) fn set(&mut self, position: u64, tags: Tags) {
        if tags != Tags::default() {
            self.by_position.insert(position, tags);
        }
        if tags.group.is_some() {
            self.grouped.insert(position);
        }
        if tags.priority > 0 {
            self.urgent.insert(position);
        }
    }

    pub(super) fn remove(&mut self, position: u64) {
        if self.by_position.remove(&position).is_some() {
            self.grouped.remove(position);
            self.urgent.remove(position);
        }
    }

    pub(super) fn retain(&mut self, is_stored: impl Fn(u64) -> bool) {
        let gone = self
            .by_position
            .keys()
            .copied()
            .filter(|at| !is_stored(*at));
        for position in Vec::from_iter(gone) {
            self.remove(position);
        }
    }
}
