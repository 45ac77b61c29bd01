//! How the leader changes the members of its store.
//!
//! The leader replaces an unreachable member with a newcomer that has caught up, and adds or removes seats when the members agree on their number.
//! A leader that remains a member leads the next configuration too, so the attempts that are under way notice nothing.

use std::io;

use rolecast_quorum::{SEATS_MAX, Term};

use super::joining::{LatestConfiguration, has_majority_entered};
use super::leading::{Leader, Proposal};
use super::{Keeper, Phase};
use crate::command::Command;
use crate::peer::Report;
use crate::state::members::{DirectoryId, Members, first_terms};

impl Keeper {
    /// Sets the number of seats that this keeper's node asks for.
    pub fn set_seats(&mut self, seats: u8) {
        if std::mem::replace(&mut self.config.seats, seats) == seats {
            return;
        }
        if self.store.state.members.is_none() {
            self.restart_comparison();
        }
        // The keepers that are removed may have the only intact copy of a message, so this keeper verifies its own copies.
        let members = self.store.state.members;
        if members.is_some_and(|members| (self.config.seat..members.seats()).contains(&seats)) {
            self.store.begin_verifying();
        }
        self.report_to_all();
    }

    /// Tells the others that this node is about to shut down, so that its number of seats stops counting.
    pub fn announce_leaving(&mut self) {
        self.is_leaving = true;
        self.report_to_all();
    }

    /// Whether this keeper has to keep running for a resize that removes its seat: to vote for the change, or to serve that entry to the remaining members.
    #[must_use]
    pub fn is_needed_to_shrink(&self) -> bool {
        let seat = self.config.seat;
        let Some(LatestConfiguration {
            group,
            members: Some(members),
        }) = self.latest
        else {
            return false;
        };
        if seat > members.seats() {
            return !has_majority_entered(&self.reachable_members(group, &members), &members);
        }
        let mut remaining = self.peers.holders().filter(|(other, _)| *other < seat);
        remaining.any(|(_, report)| report.seats < seat)
    }

    /// Votes in the configuration that the last committed entry has named.
    pub(super) fn enter_next_configuration(&mut self) {
        self.store.leave_closed_configuration();
        self.note_latest_members();
        let members = self.store.state.members;
        let members = members.filter(|members| self.is_named_in(members));
        // Only the leadership that has proposed the entry may use this term, and so no term is used twice.
        let leading = self.leading.as_mut().filter(|leading| leading.is_closing);
        let (Some(members), Some(leading), Phase::Voting(replica)) =
            (members, leading, &mut self.phase)
        else {
            return self.start_voting();
        };
        leading.term = Term {
            voter: usize::from(self.config.seat - 1),
            ..first_terms(members.step).term
        };
        replica.lead_next_group(members.seats().into(), leading.term);
        self.store.terms = replica.terms();
        self.replica_step = members.step;
        self.tick_at = self.now.time;
    }
}

impl Leader<'_> {
    /// Proposes the next members, if that is due.
    pub(super) fn reconfigure(&mut self) -> io::Result<()> {
        if !self.state.is_ready() {
            return Ok(());
        }
        let Some(directories) = self.next_directories() else {
            self.state.is_removed = false;
            return Ok(());
        };
        self.state.is_removed = directories.len() < usize::from(self.config.seat);
        // A leader that removes its own seat first takes back the attempts that no worker has.
        // The next leader would have to wait until their leases run out.
        if self.state.is_removed && !self.has_handed_out_all() {
            return Ok(());
        }
        let members = Members::after(self.store.state.members, &directories);
        let command = Command::Reconfigure(members);
        self.state.is_closing = self.propose(&command, &[], Proposal::Reconfigure)?;
        Ok(())
    }

    /// The members that the store should have, if they differ from the present ones.
    fn next_directories(&self) -> Option<Vec<DirectoryId>> {
        let Some(members) = self.store.state.members else {
            let voters = (1..=self.seats()).map(|seat| self.up_to_date_member(seat));
            return voters.collect();
        };
        let resized = self
            .agreed_seats()
            .and_then(|seats| self.fill(&members, seats));
        // While a resize cannot be made, a member can still be replaced at the present size.
        let next = resized.or_else(|| self.fill(&members, members.seats()));
        next.filter(|next| next != members.directories())
    }

    /// Chooses a directory for each of `seats` seats; `None` if a seat has no candidate, or no majority has the whole store.
    fn fill(&self, members: &Members, seats: u8) -> Option<Vec<DirectoryId>> {
        let mut directories = Vec::new();
        let mut copies = 0;
        for seat in 1..=seats {
            let copy = self.up_to_date_member(seat);
            let copy = copy.or_else(|| self.newcomer_in(seat));
            copies += u8::from(copy.is_some());
            // A member that is down or behind keeps its seat until a newcomer is ready.
            directories.push(copy.or(members.in_seat(seat))?);
        }
        (copies > seats / 2).then_some(directories)
    }

    fn up_to_date_member(&self, seat: u8) -> Option<DirectoryId> {
        if seat == self.config.seat {
            let has_all = (self.store.size().missing == 0 || self.is_repair_exhausted)
                && !self.store.has_unsaved_repairs();
            return (has_all && !self.store.is_verifying()).then(|| self.store.directory());
        }
        let (_, report) = self.peers.holder(seat)?;
        self.directory_of_copy(&report)
    }

    /// A keeper that has caught up, in a seat whose member does not answer.
    fn newcomer_in(&self, seat: u8) -> Option<DirectoryId> {
        let member = self.peers.holder(seat).filter(|(_, own)| own.is_intact());
        if seat == self.config.seat || member.is_some() {
            return None;
        }
        let reachable = self.peers.reachable();
        let newcomers = reachable.filter(|(own, report)| *own == seat && !report.is_voting);
        let ready =
            newcomers.filter_map(|(_, own)| Some((own.is_seated, self.directory_of_copy(&own)?)));
        // Of several newcomers, the one whose elector has the seat wins.
        ready.max().map(|(_, directory)| directory)
    }

    /// The directory of a keeper that has caught up with this configuration.
    fn directory_of_copy(&self, report: &Report) -> Option<DirectoryId> {
        let is_current = report.group == self.store.membership().map(|own| own.group)
            && report.members == self.store.state.members;
        (is_current && report.has_caught_up).then_some(report.directory)
    }

    /// The number of seats that all reachable members ask for, except for those that are leaving a seat beyond it. The electors have the same rule.
    fn agreed_seats(&self) -> Option<u8> {
        let others = self.peers.holders();
        let others = others.map(|(seat, report)| (seat, report.seats, report.is_leaving));
        let mut all = Vec::from_iter(others);
        all.push((self.config.seat, self.config.seats, self.is_leaving));
        let fewest = all.iter().map(|(_, seats, _)| *seats).min()?;
        let agrees = |&(seat, seats, is_leaving): &(u8, u8, bool)| {
            seats == fewest || is_leaving && seat > fewest
        };
        (all.iter().all(agrees) && (1..=SEATS_MAX).contains(&fewest)).then_some(fewest)
    }

    /// The number of seats in this configuration.
    pub(super) fn seats(&self) -> u8 {
        let members = self.store.state.members;
        members.map_or(self.config.seats, |members| members.seats())
    }
}
