//! When a voter may bootstrap a group, and with which other voters, the *founders*.
//!
//! A process that belongs to no group binds itself to a set of founders, and the group exists as soon as all of them are bound to it.
//! A voter binds itself only once: a process that leaves a bootstrap or a group continues with another identity.
//!
//! The founders have to show that no earlier group can still commit anything. There are three ways:
//!
//! 1. **All seats** are taken, and the founders have replaced a majority of every group in their roster.
//! 2. **A majority of the roster** is back with its state directories. The other seats stay vacant until they are taken.
//! 3. **An operator** says that the majority is gone for good.
//!
//! Only a state directory proves that a member has stopped, so a voter without one is never in a group with others.

use super::peers::{Affiliation, Peer};
use super::{Phase, Seat};
use crate::durable::has_directory;
use crate::machine::StateMachine;
use crate::voter::{DirectoryId, Generation, Seats, Voter};
use crate::wait_reason::WaitReason;

/// A majority waits this many ticks for the remaining seats before it bootstraps a group without them.
const STRAGGLER_TICKS: u16 = 40;
/// A bootstrap that has not completed after this many ticks is abandoned, and a group without a quorum may be.
const STALLED_TICKS: u16 = 100;
/// An operator's order to recover lapses after this many ticks.
const RECOVERY_TICKS: u16 = 300;

/// An operator's order to bootstrap a group without the former majority.
#[derive(Clone, Copy)]
pub(super) struct Recovery {
    pub(super) seats: Seats,
    ticks_left: u16,
}

impl<M: StateMachine> Seat<M> {
    /// Bootstraps a group with the processes in these seats, regardless of their rosters. Returns false if a majority is reachable, so that there is nothing to recover.
    pub(crate) fn recover(&mut self, seats: Seats) -> bool {
        if self.has_quorum() || self.has_peer_with_quorum() || !seats.contains(self.me.seat) {
            return false;
        }
        if self.recovery.is_none_or(|known| known.seats != seats) {
            self.durable.skip_ahead(self.clock);
            self.become_free();
        }
        let ticks_left = RECOVERY_TICKS;
        self.recovery = Some(Recovery { seats, ticks_left });
        self.wake();
        true
    }

    /// Whether a reachable peer is a member of a group that has a quorum.
    fn has_peer_with_quorum(&self) -> bool {
        let mut statuses = self
            .peers
            .reachable()
            .filter_map(|peer| peer.status.as_ref());
        statuses.any(|status| status.has_quorum)
    }

    /// Leaves a bootstrap that cannot complete, or a group that can never commit again.
    pub(super) fn leave_if_stuck(&mut self) {
        self.recovery = self.recovery.and_then(|recovery| {
            let ticks_left = recovery.ticks_left.checked_sub(1)?;
            Some(Recovery {
                ticks_left,
                ..recovery
            })
        });
        let is_stalled = self.waited_ticks > STALLED_TICKS;
        let is_stuck = match &self.phase {
            Phase::Free => false,
            Phase::Bootstrapping(members) => {
                let mut others = members.iter().filter(|member| !member.is_vacant());
                is_stalled || others.any(|member| self.has_left_bootstrap(*member, members))
            }
            Phase::Member(group) => {
                let members = group.members.iter();
                let left = members.filter(|member| !self.peers.is_gone(**member));
                left.count() <= group.members.len() / 2 || is_stalled && self.could_start_over()
            }
        };
        if is_stuck {
            self.become_free();
        }
    }

    /// Whether a voter will never bootstrap a group with these founders.
    fn has_left_bootstrap(&self, voter: Voter, founders: &[Voter]) -> bool {
        let is_elsewhere = |peer: &Peer| match &peer.presence.affiliation {
            Affiliation::Free => false,
            Affiliation::Bootstrapping(theirs) => theirs != founders,
            Affiliation::Member(group) => group.generation != Generation::of(founders),
        };
        self.peers.is_displaced(voter) || self.peers.get(voter).is_some_and(is_elsewhere)
    }

    /// Whether the reachable processes are a majority of the roster, and the mesh has declared all other electors failed.
    fn could_start_over(&self) -> bool {
        let reachable = self.peers.reachable().map(|peer| peer.voter);
        let voters: Vec<Voter> = reachable.chain([self.me]).collect();
        self.peers.silent().is_empty() && self.check_roster(&voters, false).is_ok()
    }

    /// Binds itself to the other founders, and begins their group once all are bound.
    pub(super) fn try_bootstrap(&mut self) {
        match &self.phase {
            Phase::Member(_) => {}
            Phase::Bootstrapping(members) => {
                if members.iter().all(|member| self.is_bound(*member, members)) {
                    self.enter_first(members.clone());
                }
            }
            Phase::Free => match self.founders() {
                Ok(all) if Generation::of(&all).number > self.ceiling() => {
                    self.durable.note_bootstrap(&all);
                    self.phase = Phase::Bootstrapping(all);
                    self.waited_ticks = 0;
                }
                // A peer has reported a ceiling that no founder's number exceeds.
                Ok(_) => self.renew_identity(),
                Err(_) => {}
            },
        }
    }

    fn is_bound(&self, voter: Voter, members: &[Voter]) -> bool {
        let affiliation = self.peers.get(voter).map(|peer| &peer.presence.affiliation);
        let has_announced =
            matches!(affiliation, Some(Affiliation::Bootstrapping(theirs)) if theirs == members);
        voter == self.me || voter.is_vacant() || has_announced
    }

    /// The founders with which this free voter may bootstrap a group, or why it may not.
    pub(super) fn founders(&self) -> Result<Vec<Voter>, WaitReason> {
        if let Some(recovery) = self.recovery.filter(|_| !self.has_peer_with_quorum()) {
            return self.recovering_founders(recovery.seats);
        }
        if let Some(wait_reason) = self.reason_not_admitted() {
            return Err(wait_reason);
        }
        if !self.peers.reachable().all(Peer::is_introduced) {
            return Err(WaitReason::Unheard(self.peers.taken));
        }
        if !self.may_bootstrap {
            return Err(WaitReason::SeatWasTaken);
        }
        if self.me.seat > self.seats {
            return Err(WaitReason::Surplus(self.seats.into()));
        }
        let wait_reason = match self.all_seats() {
            Ok(all) => return Ok(all),
            Err(wait_reason) => wait_reason,
        };
        // A peer that is bound has waited already.
        let is_bound =
            |peer: &Peer| matches!(peer.presence.affiliation, Affiliation::Bootstrapping(_));
        let has_waited =
            self.waited_ticks > STRAGGLER_TICKS || self.peers.reachable().any(is_bound);
        let majority = self.stored_majority().filter(|_| has_waited);
        majority.ok_or(wait_reason)
    }

    /// If a reachable peer is in a group, why this voter is not a member of it.
    fn reason_not_admitted(&self) -> Option<WaitReason> {
        let votes = |peer: &&Peer| matches!(peer.presence.affiliation, Affiliation::Member(_));
        let peer = self.peers.reachable().find(votes)?;
        let Some(status) = &peer.status else {
            return Some(WaitReason::Joining);
        };
        let group = status.durable.roster.group.as_ref();
        let members = group.map_or(&[][..], |group| &group.members);
        let has_seat = members.iter().any(|member| member.seat == self.me.seat);
        Some(if !self.has_peer_with_quorum() {
            WaitReason::GroupWithoutQuorum
        } else if !has_seat {
            WaitReason::Surplus(members.len())
        } else if self.directory.is_none() {
            WaitReason::NeedsDirectory(self.me.seat)
        } else {
            WaitReason::Joining
        })
    }

    /// The founders for a bootstrap with all seats, or why that is not possible.
    fn all_seats(&self) -> Result<Vec<Voter>, WaitReason> {
        let in_seat = |seat| self.voter_in(seat);
        let present: Vec<Voter> = (1..=self.seats).filter_map(in_seat).collect();
        self.check_roster(&present, true)?;
        // A silent node that holds a seat may be in a group.
        let silent = self.peers.silent();
        if !silent.is_empty() {
            return Err(WaitReason::Unheard(silent));
        }
        let empty: Seats = (1..=self.seats)
            .filter(|seat| in_seat(*seat).is_none())
            .collect();
        if !empty.is_empty() {
            return Err(WaitReason::EmptySeats(empty));
        }
        for peer in (1..=self.seats).filter_map(|seat| self.peers.reachable_in(seat)) {
            let seat = peer.voter.seat;
            let seats = peer.presence.seats;
            if seats != self.seats {
                return Err(WaitReason::OtherSize { seat, seats });
            }
            if !is_willing(peer, &present) {
                return Err(WaitReason::Unwilling(seat));
            }
        }
        check_directories(present)
    }

    /// The founders for a bootstrap with a majority of the last group. Members that have not returned leave their seats vacant.
    fn stored_majority(&self) -> Option<Vec<Voter>> {
        let last = self.durable.roster.group.as_ref()?;
        let is_eligible = |voter: &Voter| {
            let may_bootstrap = self
                .peers
                .get(*voter)
                .is_none_or(|peer| peer.presence.may_bootstrap);
            may_bootstrap && voter.directory().is_some()
        };
        let seated = last.members.iter();
        let seated = seated.filter_map(|member| self.voter_in(member.seat));
        let present: Vec<Voter> = seated.filter(is_eligible).collect();
        self.check_roster(&present, false).ok()?;
        let occupant = |member: &Voter| {
            let voter = present.iter().find(|voter| voter.seat == member.seat);
            // A directory that has moved to another seat must not count twice.
            let directory = member.directory().map(|id| {
                if has_directory(&present, id) {
                    DirectoryId::LOST
                } else {
                    id
                }
            });
            voter.map_or_else(|| Voter::vacant(member.seat, directory), |voter| *voter)
        };
        let all: Vec<Voter> = last.members.iter().map(occupant).collect();
        let mut peers = present.iter().filter_map(|voter| self.peers.get(*voter));
        // A directory that was restored from a time when the group was smaller is no majority.
        let is_known = |seat| last.members.iter().any(|member| member.seat == seat);
        let is_majority =
            present.len() > usize::from(self.seats) / 2 && self.peers.silent().iter().all(is_known);
        let are_willing = peers.all(|peer| is_willing(peer, &all));
        (is_majority && are_willing && present.contains(&self.me)).then_some(all)
    }

    /// The voters in the seats that the operator has named, once all of them were told to recover with the same seats.
    fn recovering_founders(&self, seats: Seats) -> Result<Vec<Voter>, WaitReason> {
        let all: Option<Vec<Voter>> = seats.iter().map(|seat| self.voter_in(seat)).collect();
        let all = all.ok_or(WaitReason::Recovering)?;
        let agrees = |peer: &Peer| {
            let order = peer.status.as_ref().and_then(|status| status.recovers_with);
            order == Some(seats) && is_free_for(peer, &all)
        };
        let mut peers = all.iter().filter_map(|voter| self.peers.get(*voter));
        if peers.all(agrees) {
            check_directories(all)
        } else {
            Err(WaitReason::Recovering)
        }
    }

    /// Checks that these voters have replaced a majority of every group that may exist.
    pub(super) fn check_roster(
        &self,
        voters: &[Voter],
        trusts_seats: bool,
    ) -> Result<(), WaitReason> {
        for config in self.durable.roster.configs() {
            let back = config.succeeded_by(voters, trusts_seats);
            let of = config.members.len();
            if back <= of / 2 {
                return Err(WaitReason::FormerMajority { back, of });
            }
        }
        Ok(())
    }

    /// The voter in a seat, if it is this one or reachable.
    fn voter_in(&self, seat: u8) -> Option<Voter> {
        if seat == self.me.seat {
            Some(self.me)
        } else {
            self.peers.reachable_in(seat).map(|peer| peer.voter)
        }
    }
}

/// Passes these founders on, unless they are several and one of them has no directory.
fn check_directories(founders: Vec<Voter>) -> Result<Vec<Voter>, WaitReason> {
    let lacking = founders.iter().find(|voter| voter.directory().is_none());
    match lacking {
        Some(voter) if founders.len() > 1 => Err(WaitReason::NeedsDirectory(voter.seat)),
        _ => Ok(founders),
    }
}

fn is_willing(peer: &Peer, founders: &[Voter]) -> bool {
    peer.presence.may_bootstrap && is_free_for(peer, founders)
}

fn is_free_for(peer: &Peer, founders: &[Voter]) -> bool {
    match &peer.presence.affiliation {
        Affiliation::Free => true,
        Affiliation::Bootstrapping(theirs) => theirs == founders,
        Affiliation::Member(_) => false,
    }
}
