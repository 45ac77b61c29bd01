//! What happens when keepers of different stores meet.
//!
//! Two stores are never merged. A keeper whose directory has never held a message abandons its store, and joins the other store as an empty keeper.
//! This needs no consensus: a message is acknowledged only when a majority holds it, and none of those keepers abandons the store.
//! An empty keeper that has seen a store with messages bootstraps no other while it runs.

use std::collections::BTreeSet;
use std::io;

use super::Keeper;
use crate::peer::Report;
use crate::query::{Rival, Trouble};
use crate::store::Group;

const GONE: &str = "the keepers of the mesh's store are gone: start them, or restart this node to create a new, empty store";

impl Keeper {
    /// The id of the store that this keeper belongs to, or would join.
    pub(super) fn chosen_store(&self) -> Result<Option<u64>, Trouble> {
        let own = self.report();
        if let Some(group) = own.group.filter(|_| own.is_used()) {
            return Ok(Some(group.id));
        }
        let stores_where = |is_so: fn(&Report) -> bool| {
            let reports = self.peers.reachable().map(|(_, report)| report);
            BTreeSet::from_iter(reports.filter(is_so).filter_map(|own| Some(own.group?.id)))
        };
        // Working stores are preferred, so that a stray directory does not keep this keeper from joining one.
        let working = stores_where(|own| own.has_held_messages && own.has_majority);
        let with_messages = stores_where(|own| own.has_held_messages);
        let found = if working.is_empty() {
            with_messages
        } else {
            working
        };
        if found.len() > 1 {
            return Err(Trouble::two_stores());
        }
        let with_members = stores_where(|own| own.members.is_some());
        match found.last().or(with_members.last()) {
            None if self.has_seen_messages => Err(Trouble::stopped(GONE)),
            store => Ok(store.copied()),
        }
    }

    /// Yields to the store of a peer, or remembers it as a rival.
    pub(super) fn on_other_store(&mut self, report: &Report) -> io::Result<()> {
        self.has_seen_messages |= report.has_held_messages;
        let own = self.store.membership().map(|own| own.group);
        let Some((own, theirs)) = own.zip(report.group) else {
            return Ok(());
        };
        if self.is_rival(report) {
            self.rival = Some(theirs.id);
        }
        // If neither store has messages, the higher id wins.
        let prevails = report.has_held_messages || report.has_majority && theirs.id > own.id;
        if own.id != theirs.id && prevails && self.may_abandon_store(own) {
            self.start_over(None)?;
        }
        Ok(())
    }

    fn may_abandon_store(&self, own: Group) -> bool {
        let mut reports = self.peers.reachable().map(|(_, report)| report);
        self.damage().is_none()
            && self.store.has_never_held_messages()
            && !reports.any(|report| report.group == Some(own) && report.has_held_messages)
    }

    /// Whether a peer belongs to another store that works, and both have held messages.
    fn is_rival(&self, report: &Report) -> bool {
        let own = self.store.membership().map(|own| own.group);
        let groups = own.zip(report.group);
        groups.is_some_and(|(own, theirs)| own.is_unrelated_to(theirs))
            && report.has_majority
            && report.has_held_messages
            && self.store.state.has_held_messages()
    }

    /// The last rival store that this process has met.
    pub(super) fn rival(&self) -> Option<Rival> {
        Some(Rival {
            store: self.rival?,
            is_present: self.peers.reachable().any(|(_, own)| self.is_rival(&own)),
        })
    }
}
