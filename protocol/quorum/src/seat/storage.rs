//! What a seat stores, and what waits until it is stored.
//!
//! A voter sends nothing while its directory lacks a change of members that it has agreed to.
//! Fences, positions and long leases wait until a majority of the members has reserved them.

use super::{Phase, Seat};
use crate::durable::{Configuration, DurableState, Reserved};
use crate::machine::StateMachine;
use crate::voter::{DirectoryId, GroupId, Voter};

/// An elector's state directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory {
    /// Its id.
    pub id: DirectoryId,
    /// The state that is stored in the directory.
    pub stored: DurableState,
}

impl<M: StateMachine> Seat<M> {
    /// What to write to the state directory and sync, if it differs from what is there. One write is in flight at a time.
    pub fn poll_store(&mut self) -> Option<DurableState> {
        let directory = self.directory.as_ref()?;
        if self.storing.is_some() || directory.stored == self.durable {
            return None;
        }
        self.storing = Some(self.durable.clone());
        self.storing.clone()
    }

    /// Reports that the last write is synced.
    pub fn handle_stored(&mut self) {
        if let Some((directory, stored)) = self.directory.as_mut().zip(self.storing.take()) {
            let has_usage_grown = directory.stored.used != stored.used;
            directory.stored = stored;
            self.wake();
            if has_usage_grown {
                self.announce_usage();
            }
        }
    }

    /// Whether the directory lacks members that this voter knows of.
    pub(crate) fn is_roster_unsynced(&self) -> bool {
        let lacks = |directory: &Directory| !directory.stored.roster.covers(&self.durable.roster);
        self.directory.as_ref().is_some_and(lacks)
    }

    /// The numbers that this voter's stored ceiling has reserved.
    pub(super) fn own_reserve(&self) -> Reserved {
        let directory = self.directory.as_ref();
        directory.map_or(Reserved::UNLIMITED, |directory| directory.stored.reserved())
    }

    /// The numbers that a majority of the members has reserved on disk.
    pub(crate) fn reserved(&self) -> Reserved {
        let of = |member: &Voter| {
            if *member == self.me {
                return self.own_reserve();
            }
            let status = self
                .peers
                .get(*member)
                .and_then(|peer| peer.status.as_ref());
            status.map_or_else(Reserved::default, |status| status.reserved)
        };
        let members = self.members();
        let by_majority = |field: fn(Reserved) -> u64| {
            let all = members.iter().map(|member| field(of(member)));
            let is_common = |least: &u64| {
                all.clone().filter(|number| number >= least).count() > members.len() / 2
            };
            all.clone().filter(is_common).max().unwrap_or(0)
        };
        Reserved {
            ceiling: by_majority(|reserved| reserved.ceiling),
            long_client: by_majority(|reserved| reserved.long_client),
        }
    }

    /// The highest ceiling that a reachable elector has brought from another generation.
    ///
    /// It lies below this group's numbers, unless the founders did not know of it: two groups have met, or a directory was restored.
    pub(crate) fn foreign_ceiling(&self) -> Option<u64> {
        let generation = self.group()?.0.generation.number;
        let pasts = self
            .peers
            .reachable()
            .filter_map(|peer| peer.status.as_ref()?.past);
        let foreign = pasts
            .chain(self.past)
            .filter(|past| past.generation != generation);
        foreign.map(|past| past.ceiling).max()
    }

    /// Whether this voter has a state directory. If it has none, it is the only member of its group.
    pub(crate) fn has_directory(&self) -> bool {
        self.directory.is_some()
    }

    /// This voter's durable state, which may not be synced yet.
    pub(crate) fn durable(&self) -> &DurableState {
        &self.durable
    }

    /// The number that the next generation has to exceed.
    pub(super) fn ceiling(&self) -> u64 {
        self.durable.ceiling
    }

    /// Raises the ceiling and the longest lease as the group's state requires.
    pub(super) fn remember_state(&mut self) {
        if let Phase::Member(group) = &self.phase {
            let state = group.replica.state();
            self.durable
                .update_from(state, self.has_directory(), self.clock);
        }
    }

    /// Notes the successor that the log proposes, unless only processes change.
    pub(super) fn remember_proposal(&mut self) {
        let Phase::Member(group) = &self.phase else {
            return;
        };
        let Some(next) = group.replica.log().proposed() else {
            return;
        };
        let step = group.id.step.saturating_add(1);
        let next = Configuration::of(GroupId { step, ..group.id }, next);
        if next.is_valid() && !next.has_directories_of(&group.members) {
            self.durable.roster.propose(next);
        }
    }
}
