//! State checks on the electors, after every event.
//!
//! - An entry is committed only once a majority of its group has had it in the same term.
//! - Electors with the same commit index have the same state.
//! - No grant ends, and no later generation grants roles, while the owner may rely on its lease or is still stopping.
//! - A log of a later term has every entry that an earlier term has committed.

use std::collections::BTreeMap;

use rolecast_membership::RoleName;
use rolecast_quorum::{Elector, Generation, Grant, GroupId, State, StateMachine as _, Term, Voter};

use super::MS;
use super::clock::Instant;

/// The 250 ms in which a former owner stops, on the fastest clock.
const STOPS_WITHIN: u64 = 225 * MS;

#[derive(Default)]
pub(super) struct Replicas {
    generations: BTreeMap<Generation, Committed>,
    /// The log of each machine after its last event.
    logs: BTreeMap<usize, Log>,
    /// The last index that each voter has had from the leader of a term.
    copies: BTreeMap<(GroupId, Term), BTreeMap<Voter, u64>>,
    leases: Vec<Lease>,
    grants: Vec<Grant>,
}

/// The most that any elector of a generation has committed.
struct Committed {
    group: GroupId,
    term: Term,
    index: u64,
    state: State,
    /// The encoded state at each index.
    states: BTreeMap<u64, Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Log {
    group: GroupId,
    term: Term,
    last_index: u64,
    commit_index: u64,
}

/// A grant that its owner has not released. It outlasts a crash of the owner, of which the electors know nothing.
#[derive(Debug)]
struct Lease {
    machine: usize,
    grant: Grant,
    until: Instant,
}

impl Replicas {
    /// Returns whether the elector has just entered a group or taken the log of another term.
    pub(super) fn on_elector(
        &mut self,
        machine: usize,
        elector: &Elector,
        now: Instant,
    ) -> Result<bool, String> {
        let seat = elector.seat();
        let Some(((group, members), replica)) = seat.group().zip(seat.replica()) else {
            return Ok(false);
        };
        let index = replica.commit_index();
        let log = Log {
            group,
            term: replica.terms().log_term,
            last_index: replica.last_index(),
            commit_index: index,
        };
        let before = self.logs.insert(machine, log);
        if before == Some(log) {
            return Ok(false);
        }
        let copies = self.copies.entry((group, log.term)).or_default();
        copies.insert(seat.voter(), log.last_index);
        let state = replica.state();
        let committed = self
            .generations
            .entry(group.generation)
            .or_insert_with(|| Committed {
                group,
                term: log.term,
                index,
                state: state.clone(),
                states: BTreeMap::new(),
            });
        let encoded = postcard::to_vec(state).expect("writing to a Vec cannot fail");
        if committed
            .states
            .insert(index, encoded.clone())
            .is_some_and(|known| known != encoded)
        {
            return Err(format!("machine {machine} has another state at {log:?}"));
        }
        if group == committed.group && log.term > committed.term && log.last_index < committed.index
        {
            return Err(format!(
                "machine {machine} lacks a committed entry: {log:?}"
            ));
        }
        if index > committed.index {
            let holders = copies.values().filter(|last| **last >= index).count();
            if group == committed.group && holders <= members.len() / 2 {
                return Err(format!(
                    "machine {machine} commits what only {holders} voters have: {log:?}"
                ));
            }
            committed.group = group;
            committed.term = log.term;
            committed.index = index;
            committed.state = state.clone();
            self.check_leases(now)?;
        }
        Ok(before.is_none_or(|before| (before.group, before.term) != (group, log.term)))
    }

    pub(super) fn on_granted(&mut self, machine: usize, grant: Grant) {
        self.on_released(machine, &grant.role);
        self.grants.push(grant.clone());
        self.leases.push(Lease {
            machine,
            grant,
            until: 0,
        });
    }

    /// The latest grants that have ended in every generation, newest first.
    pub(super) fn ended_grants(&self) -> Vec<Grant> {
        let has_ended = |grant: &&Grant| {
            let mut states = self.generations.values().map(|committed| &committed.state);
            states.all(|state| state.owner(&grant.role) != Some(grant))
        };
        let ended = self.grants.iter().rev().filter(has_ended);
        ended.take(4).cloned().collect()
    }

    /// The process on a machine relies until this time on the grants that it `owns`.
    pub(super) fn on_lease(
        &mut self,
        machine: usize,
        until: Instant,
        now: Instant,
        owns: &dyn Fn(&Grant) -> bool,
    ) -> Result<(), String> {
        let mut is_extended = false;
        for lease in &mut self.leases {
            if lease.machine == machine && lease.until < until && owns(&lease.grant) {
                lease.until = until;
                is_extended = true;
            }
        }
        if is_extended {
            self.check_leases(now)
        } else {
            Ok(())
        }
    }

    pub(super) fn on_released(&mut self, machine: usize, role: &RoleName) {
        self.leases
            .retain(|lease| lease.machine != machine || lease.grant.role != *role);
    }

    fn check_leases(&self, now: Instant) -> Result<(), String> {
        let mut states = self.generations.values().map(|committed| &committed.state);
        let latest = states.rfind(|state| state.is_open());
        for lease in self
            .leases
            .iter()
            .filter(|lease| now < lease.until + STOPS_WITHIN)
        {
            let owner = latest.and_then(|state| state.owner(&lease.grant.role));
            if owner != Some(&lease.grant) {
                return Err(format!(
                    "at {now} µs, the electors have ended {lease:?}; the owner is {owner:?}"
                ));
            }
        }
        Ok(())
    }
}
