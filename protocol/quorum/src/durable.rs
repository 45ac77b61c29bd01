//! An elector's durable state, which outlives its group and is stored in its state directory.
//! Only a single elector may lack that directory.
//!
//! Unlike in Raft, terms, votes and the log stay in memory. The durable facts change rarely, so no lease renewal waits for a disk:
//!
//! - the **roster**: the members of the last group, and every change of them that may have taken effect;
//! - a **ceiling** above all fences and positions that were handed out;
//! - the longest **lease** that may be running;
//! - the channels that were **used**.
//!
//! A majority stores each fact before it matters.
//! The *founders* of the next group, the voters that bootstrap it, are a majority of the roster. So at least one of them knows each fact.
//! Founders that have lost everything start from the wall clock's milliseconds, so the ceiling stays at or below those wherever it can.

use serde::{Deserialize, Serialize};

use crate::leases::LeaseLength;
use crate::machine::StateMachine;
use crate::usage::Usage;
use crate::voter::{DirectoryId, Generation, GroupId, SEATS_MAX, Voter};

/// How far the stored ceiling is ahead: 65,536 fences, or 134 million positions in a channel.
const RESERVE: u64 = 1 << 16;
/// How far the stored ceiling is ahead while the numbers are close to the clock. A new generation waits longer than this many milliseconds before its first grant.
const RESERVE_MIN: u64 = 1 << 10;
/// A number this far beyond the clock shows that the clock was set back, or that more than 1,000 numbers a second were used.
const CLOCK_LEAD_MAX: u64 = 8 * RESERVE_MIN;
/// No generation has a larger number.
pub(crate) const NUMBER_MAX: u64 = 1 << 54;
/// The most proposed configurations in a roster. Each further one requires another replaced directory.
const PROPOSED_MAX: usize = 16;

/// The high-water marks of a state, which the next generation has to respect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watermarks {
    /// The next generation needs a larger number than this.
    pub number: u64,
    /// The longest lease of any client, and at least the default.
    pub lease: LeaseLength,
    /// The ordinal of the last client that has a long lease.
    pub long_client: u64,
}

/// A configuration: the members of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The number of its generation.
    pub generation: u64,
    /// The number of reconfigurations since the bootstrap.
    pub step: u64,
    /// Its members.
    pub members: Vec<Voter>,
}

impl Configuration {
    pub(crate) fn of(group: GroupId, members: &[Voter]) -> Self {
        Configuration {
            generation: group.generation.number,
            step: group.step,
            members: members.to_vec(),
        }
    }

    /// The first group of these founders.
    fn bootstrapped_by(members: &[Voter]) -> Self {
        let generation = Generation::of(members);
        Configuration::of(
            GroupId {
                generation,
                step: 0,
            },
            members,
        )
    }

    /// Whether the configuration has members, in distinct seats that exist.
    pub(crate) fn is_valid(&self) -> bool {
        let mut seats = self.members.iter().map(|member| member.seat);
        !self.members.is_empty()
            && seats.clone().is_sorted_by(|one, next| one < next)
            && seats.all(|seat| (1..=SEATS_MAX).contains(&seat))
    }

    /// A later group has a higher rank.
    fn rank(&self) -> (u64, u64) {
        (self.generation, self.step)
    }

    /// Whether both have the same directories in the same seats, so that only processes differ.
    pub(crate) fn has_directories_of(&self, members: &[Voter]) -> bool {
        let identity = |member: &Voter| (member.seat, member.directory());
        let theirs = members.iter().map(identity);
        self.members.iter().map(identity).eq(theirs)
    }

    /// How many members of this configuration are known to have stopped, given that `voters` are running and belong to no group.
    ///
    /// A member has stopped if one of the voters runs with its directory.
    /// With `trusts_seats`, a member without a directory is assumed to have stopped if one of the voters has its seat.
    /// Such a member was a single elector, or is listed in a file of an earlier release.
    pub(crate) fn succeeded_by(&self, voters: &[Voter], trusts_seats: bool) -> usize {
        let is_gone = |member: &&Voter| match member.directory() {
            Some(id) => has_directory(voters, id),
            None => trusts_seats && voters.iter().any(|voter| voter.seat == member.seat),
        };
        self.members.iter().filter(is_gone).count()
    }
}

/// Whether one of these voters runs with this directory.
pub(crate) fn has_directory(voters: &[Voter], id: DirectoryId) -> bool {
    let mut present = voters.iter().filter(|voter| !voter.is_vacant());
    present.any(|voter| voter.directory() == Some(id))
}

/// The groups that may exist, as far as an elector knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The last group that is known to have existed.
    pub group: Option<Configuration>,
    /// Later groups that were proposed, and may have been committed.
    pub proposed: Vec<Configuration>,
}

impl Roster {
    pub(crate) fn of(group: Configuration) -> Self {
        Roster {
            group: Some(group),
            proposed: Vec::new(),
        }
    }

    pub(crate) fn configs(&self) -> impl Iterator<Item = &Configuration> {
        self.group.iter().chain(&self.proposed)
    }

    /// Records a proposed group.
    pub(crate) fn propose(&mut self, config: Configuration) {
        let is_past = (self.group.as_ref()).is_some_and(|group| group.rank() >= config.rank());
        if is_past || self.has_proposed(&config) {
            return;
        }
        self.proposed
            .retain(|known| !known.has_directories_of(&config.members));
        if self.proposed.len() >= PROPOSED_MAX {
            self.proposed.remove(0);
        }
        self.proposed.push(config);
    }

    fn has_proposed(&self, config: &Configuration) -> bool {
        let mut known = self.proposed.iter();
        known
            .any(|known| known.rank() >= config.rank() && known.has_directories_of(&config.members))
    }

    /// Merges another elector's roster.
    fn merge(&mut self, other: &Roster) {
        let rank = |roster: &Roster| roster.group.as_ref().map(Configuration::rank);
        if rank(other) > rank(self) {
            self.group.clone_from(&other.group);
            let rank = rank(self);
            self.proposed.retain(|config| Some(config.rank()) > rank);
        }
        for config in &other.proposed {
            self.propose(config.clone());
        }
    }

    /// Whether this roster includes the directories of every group in `other`.
    pub(crate) fn covers(&self, other: &Roster) -> bool {
        let is_named = |group: &Configuration| {
            let mut known = self.configs();
            known.any(|known| known.has_directories_of(&group.members))
        };
        let mut proposed = other.proposed.iter();
        other.group.iter().all(is_named) && proposed.all(|config| self.has_proposed(config))
    }
}

/// What an elector has to remember across groups and restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurableState {
    /// The groups that may exist.
    pub roster: Roster,
    /// The next generation needs a larger number than this.
    pub ceiling: u64,
    /// The longest lease of earlier generations, until it has run out.
    pub inherited: LeaseLength,
    /// The longest lease of the last group.
    pub lease: LeaseLength,
    /// `lease` accounts for the clients up to this ordinal.
    pub long_client: u64,
    /// The channels that the last generations have used. They are sent and merged separately.
    #[serde(skip)]
    pub used: Usage,
}

impl DurableState {
    /// Whether its lists and numbers are within the limits. A peer or a file may hold anything.
    pub fn is_valid(&self) -> bool {
        self.roster.proposed.len() <= PROPOSED_MAX
            && self.roster.configs().all(Configuration::is_valid)
            && self.ceiling <= 2 * NUMBER_MAX
    }

    /// Updates the ceiling and the leases from the group's state machine.
    ///
    /// Only a stored ceiling has a reserve. An elector without a directory takes its numbers from the wall clock, and must not overtake it.
    pub(crate) fn update_from(&mut self, machine: &impl StateMachine, is_stored: bool, clock: u64) {
        let state = machine.watermarks();
        let reserve = if !is_stored {
            0
        } else if has_overtaken(state.number, clock) {
            RESERVE
        } else {
            RESERVE_MIN
        };
        // The ceiling rises while half of the reserve is left,
        // so that grants can go on during the write.
        if state.number + reserve / 2 > self.ceiling {
            // Going as far as the clock allows makes these writes rare.
            let below_clock = if is_stored { clock } else { 0 };
            self.ceiling = below_clock.clamp(state.number + reserve, state.number + RESERVE);
        }
        if machine.is_open() {
            self.inherited = LeaseLength::DEFAULT;
        }
        self.lease = state.lease;
        self.long_client = self.long_client.max(state.long_client);
    }

    /// Merges another elector's durable state.
    pub(crate) fn merge(&mut self, other: &DurableState) {
        self.roster.merge(&other.roster);
        self.ceiling = self.ceiling.max(other.ceiling);
        self.inherited = self.inherited.max(other.inherited);
        self.lease = self.lease.max(other.lease);
    }

    /// Notes that this elector bootstraps a group with these voters.
    pub(crate) fn note_bootstrap(&mut self, founders: &[Voter]) {
        self.roster
            .propose(Configuration::bootstrapped_by(founders));
        self.inherited = self.inherited.max(self.lease);
    }

    /// Raises the ceiling above the numbers that a lost majority has probably handed out: to the clock, unless the numbers have overtaken it.
    pub(crate) fn skip_ahead(&mut self, clock: u64) {
        let ceiling = if has_overtaken(self.ceiling, clock) {
            self.ceiling + 16 * RESERVE
        } else {
            self.ceiling.max(clock)
        };
        self.ceiling = ceiling.min(NUMBER_MAX);
    }

    /// The last generation that this elector knows of, with the ceiling.
    pub(crate) fn past(&self) -> Option<PastGeneration> {
        let generation = self.roster.group.as_ref()?.generation;
        let ceiling = self.ceiling;
        Some(PastGeneration {
            generation,
            ceiling,
        })
    }

    pub(crate) fn reserved(&self) -> Reserved {
        Reserved {
            ceiling: self.ceiling,
            long_client: self.long_client,
        }
    }
}

fn has_overtaken(number: u64, clock: u64) -> bool {
    number > clock.saturating_add(CLOCK_LEAD_MAX)
}

/// A generation that an elector belonged to, and a ceiling for its numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PastGeneration {
    pub(crate) generation: u64,
    pub(crate) ceiling: u64,
}

/// The numbers that may be handed out, because a ceiling above them is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reserved {
    /// The upper bound for fences, the ordinals of clients, and the numbers of positions.
    pub(crate) ceiling: u64,
    /// The clients up to this ordinal may have long leases.
    pub(crate) long_client: u64,
}

impl Reserved {
    /// An elector without a directory stores nothing, and so limits nothing.
    pub(crate) const UNLIMITED: Reserved = Reserved {
        ceiling: u64::MAX,
        long_client: u64::MAX,
    };
}
