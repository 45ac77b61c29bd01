//! How the electors keep their [`Usage`] complete.
//!
//! - A leader orders no message in a channel before a majority of its group has stored that channel.
//! - A voter that enters a group with other directories adds the channels of the state, because the earlier majority may be gone.
//! - A voter takes a peer's status only together with that peer's usage.
//!
//! So founders that have a majority of the directories know every channel of the generation before.
//! The generation of a single elector without a directory counts as having used every channel.

use std::collections::BTreeMap;

use rolecast_membership::RoleName;
use serde::{Deserialize, Serialize};

use super::{Phase, Seat};
use crate::machine::StateMachine;
use crate::usage::{GenerationUsage, Predecessor, Usage};
use crate::voter::Voter;

/// What a voter sends of its usage, along with its status.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UsageReport {
    digest: u64,
    is_stored: bool,
    /// This is left out if the receiver has reported the same digest.
    generations: Option<BTreeMap<u64, GenerationUsage>>,
}

/// What is known of a peer's usage.
#[derive(Clone, Default)]
pub(super) struct PeerUsage {
    digest: u64,
    stored: Usage,
}

impl<M: StateMachine> Seat<M> {
    /// Notes that a channel is about to get a message; returns whether a majority has stored that.
    pub(crate) fn use_channel(&mut self, channel: &RoleName) -> bool {
        let Some(generation) = self.group().map(|(id, _)| id.generation.number) else {
            return false;
        };
        if !self.durable.used.allows(generation, channel) {
            self.durable
                .used
                .add(generation, &GenerationUsage::of([channel.as_str()]));
            self.announce_usage();
        }
        let allows = |member: &&Voter| {
            if **member == self.me {
                let directory = self.directory.as_ref();
                return directory.is_none_or(|own| own.stored.used.allows(generation, channel));
            }
            let peer = self.peers.get(**member);
            peer.is_some_and(|peer| peer.usage.stored.allows(generation, channel))
        };
        self.members().iter().filter(allows).count() > self.members().len() / 2
    }

    /// Tells the other members of this voter's usage without waiting for a tick.
    pub(super) fn announce_usage(&mut self) {
        self.wake();
        for member in Vec::from_iter(self.reachable_members()) {
            self.send_hello(member.seat);
        }
    }

    pub(super) fn usage_report_for(&self, seat: u8) -> UsageReport {
        let used = &self.durable.used;
        let theirs = self.peers.last_in(seat).map(|peer| peer.usage.digest);
        UsageReport {
            digest: used.digest(),
            is_stored: (self.directory.as_ref())
                .is_some_and(|directory| directory.stored.used == *used),
            generations: (theirs != Some(used.digest())).then(|| used.generations().clone()),
        }
    }

    /// Merges a peer's usage. Returns false if the report leaves out what this voter may lack.
    pub(super) fn on_usage_report(&mut self, from: Voter, report: &UsageReport) -> bool {
        let theirs = if report.digest == self.durable.used.digest() {
            Some(self.durable.used.clone())
        } else {
            report.generations.as_ref().map(|generations| {
                let mut theirs = Usage::default();
                theirs.merge(generations);
                self.durable.used.merge(theirs.generations());
                theirs
            })
        };
        let is_merged = theirs.is_some();
        if let Some(known) = self.peers.usage_mut(from) {
            known.digest = report.digest;
            if let Some(theirs) = theirs.filter(|_| report.is_stored) {
                known.stored = theirs;
            }
        }
        is_merged
    }

    /// Assumes the worst of a generation whose roster was stored without its usage.
    pub(super) fn complete_stored_usage(&mut self) {
        if let Some(last) = &self.durable.roster.group
            && !self
                .durable
                .used
                .generations()
                .contains_key(&last.generation)
        {
            self.durable
                .used
                .add(last.generation, &GenerationUsage::everything());
        }
    }

    /// Records the usage of a group that this voter is about to enter.
    pub(super) fn remember_usage(&mut self, generation: u64, members: &[Voter], state: &M) {
        let last = self.durable.roster.group.as_ref();
        let is_continued = last
            .is_some_and(|last| last.generation == generation && last.has_directories_of(members));
        let mut usage = if !self.has_directory() {
            GenerationUsage::everything()
        } else if is_continued {
            GenerationUsage::of([])
        } else {
            state.usage()
        };
        if let Phase::Bootstrapping(founders) = &self.phase {
            usage.founded_ms = self.clock;
            usage.predecessor = match last {
                None => Predecessor::Nothing,
                Some(last) if self.check_roster(founders, false).is_ok() => {
                    Predecessor::Generation(last.generation)
                }
                Some(_) => Predecessor::Unknown,
            };
        }
        self.durable.used.add(generation, &usage);
    }
}
