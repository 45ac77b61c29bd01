//! How far a node has come in fetching the records of the mesh that it joins.
//!
//! A join advances with the first link, the first list of members, each record on that list, and each piece of a large record.
//! Changes of records do not count, so a busy mesh does not prolong a join that waits for a member that has left.

use std::collections::BTreeSet;

use crate::membership::Membership;
use crate::{NodeId, Time};

pub(crate) struct Join {
    /// The members of the first list from a peer whose records have not arrived; `None` before that list.
    unfetched: Option<BTreeSet<NodeId>>,
    has_connected: bool,
    advanced_at: Time,
}

impl Join {
    pub(crate) fn new(now: Time) -> Self {
        Join {
            unfetched: None,
            has_connected: false,
            advanced_at: now,
        }
    }

    pub(crate) fn on_connected(&mut self, now: Time) {
        if !std::mem::replace(&mut self.has_connected, true) {
            self.advanced_at = now;
        }
    }

    /// A peer has listed its members, of which this node lacks the records of `unknown`.
    pub(crate) fn on_list(&mut self, now: Time, unknown: impl Iterator<Item = NodeId>) {
        if self.unfetched.is_none() {
            self.unfetched = Some(unknown.collect());
            self.advanced_at = now;
        }
    }

    /// A peer has the same records as this node.
    pub(crate) fn on_equal_digest(&mut self) {
        self.unfetched = Some(BTreeSet::new());
    }

    /// A piece of a whole record has arrived. A second copy counts too, because the missing records are queued behind it.
    pub(crate) fn on_piece(&mut self, now: Time) {
        self.advanced_at = now;
    }

    pub(crate) fn on_stored(&mut self, now: Time, id: NodeId) {
        if self.unfetched.as_mut().is_some_and(|ids| ids.remove(&id)) {
            self.advanced_at = now;
        }
    }
}

impl Membership {
    /// Whether this node has had a peer's list of members and has fetched their records, or has found that it knows the same.
    #[must_use]
    pub fn has_fetched_members(&self) -> bool {
        self.join.unfetched.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// When the join last made progress, or else when this node started.
    #[must_use]
    pub fn join_advanced_at(&self) -> Time {
        self.join.advanced_at
    }
}
