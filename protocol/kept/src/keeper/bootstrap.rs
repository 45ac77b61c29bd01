//! How an era begins: with empty directories, or from the best copy when an operator recovers a store.
//!
//! Until its log names members, the keepers of an era are those whose electors have the seats.
//! An empty directory may then have replaced one that has voted, so it votes only after all other seats have reported.

use std::cmp::Reverse;
use std::io;

use rand::RngExt as _;
use rolecast_quorum::Term;

use super::Keeper;
use super::joining::{LatestConfiguration, UNSEATED, Voter, is_majority};
use crate::disk::SetAside;
use crate::peer::{DirectoryState, Report};
use crate::query::{Recovery, Reply, Trouble};
use crate::store::{Group, Membership};

/// The reports of the reachable keepers whose electors have seats, and that are configured with the same number of seats. This keeper is included.
struct SeatReports {
    reports: Vec<(u8, Report)>,
    absent: Vec<u8>,
}

impl Keeper {
    /// Takes the next step towards voting in an era without members. If `store` is set, the keeper joins only the store with that id.
    pub(super) fn join_by_seats(&mut self, store: Option<u64>) -> io::Result<Option<Trouble>> {
        let own = self.report();
        let seat_reports = self.seat_reports();
        self.adopt_highest_term(seat_reports.reports.iter().map(|(_, report)| *report));
        let group = match self.choose_group(&own, &seat_reports) {
            Err(trouble) => return Ok(Some(trouble)),
            Ok(group) if store.is_some() && group.map(|group| group.id) != store => {
                return Ok(Some(Trouble::Foreign));
            }
            Ok(Some(group)) => group,
            // A keeper that has not answered yet may have the mesh's store.
            Ok(None) if !self.peers.has_finished_discovery() => return Ok(Some(Trouble::Electing)),
            Ok(None) => return self.bootstrap().map(|()| None),
        };
        if self.damage().is_some() {
            return self.start_over(Some(SetAside::Damaged)).map(|()| None);
        }
        let voters = seat_reports.voters(group).map(|(seat, report)| Voter {
            node: (self.peers.seated_in(seat).map(|(node, _)| node))
                .filter(|_| seat != self.config.seat),
            report,
        });
        Ok(self.catch_up_and_vote(group, &Vec::from_iter(voters)))
    }

    fn seat_reports(&self) -> SeatReports {
        let seats = self.config.seats;
        let mut seat_reports = SeatReports {
            reports: Vec::new(),
            absent: Vec::new(),
        };
        for seat in (1..=seats).filter(|seat| *seat != self.config.seat) {
            match self.peers.seated_in(seat) {
                Some((_, report)) if report.seats == seats => {
                    seat_reports.reports.push((seat, report));
                }
                _ => seat_reports.absent.push(seat),
            }
        }
        seat_reports.reports.push((self.config.seat, self.report()));
        seat_reports
    }

    /// The group that this keeper may join; `None` if it should bootstrap one.
    fn choose_group(
        &self,
        own: &Report,
        seat_reports: &SeatReports,
    ) -> Result<Option<Group>, Trouble> {
        let SeatReports { reports, absent } = seat_reports;
        let wait = || match own.group {
            Some(group) if own.directory_state == DirectoryState::Resized => {
                Trouble::Resized(group.seats)
            }
            _ if absent.is_empty() => Trouble::NeedsRecovery,
            _ => Trouble::Absent(absent.clone()),
        };
        if self.config.seat > self.config.seats {
            return Err(Trouble::stopped("its seat was removed: stop this node"));
        }
        let Some(group) = seat_reports.best_group() else {
            let is_blank = absent.is_empty() && reports.iter().all(|(_, report)| !report.is_used());
            return match (is_blank, self.config.seat) {
                // Only the first seat bootstraps a store, so that the seats do not create one each.
                (true, 1) => Ok(None),
                (true, _) => Err(Trouble::Electing),
                (false, _) => Err(wait()),
            };
        };
        if own.is_foreign_to(group) {
            return Err(Trouble::Foreign);
        }
        let has_majority = seat_reports.voters(group).count() > usize::from(self.config.seats) / 2;
        let may_join = if own.is_voter_of(group) {
            has_majority && self.have_timed_out(absent)
        } else {
            absent.is_empty() && (has_majority || seat_reports.is_bootstrapping(group))
        };
        if may_join {
            Ok(Some(group))
        } else if absent.is_empty() && seat_reports.is_bootstrapping(group) {
            Err(Trouble::Electing)
        } else if reports.iter().any(|(_, own)| own.is_foreign_to(group)) {
            Err(Trouble::Foreign)
        } else {
            Err(wait())
        }
    }

    fn bootstrap(&mut self) -> io::Result<()> {
        let group = Group {
            id: self.rng.random(),
            era: 0,
            nonce: self.rng.random(),
            seats: self.config.seats,
        };
        let seat = Some(self.config.seat);
        self.store.set_membership(Membership { group, seat });
        self.report_to_all();
        self.compare()
    }

    /// Begins the next era from this keeper's store, if that is the best one of a group that has stopped.
    pub(super) fn recover(&mut self, is_dry_run: bool) -> io::Result<Reply> {
        let seat_reports = self.seat_reports();
        let seat = match self.seat_to_recover_from(&seat_reports) {
            Ok(seat) if seat == self.config.seat => seat,
            Ok(seat) => return Ok(Reply::Elsewhere(seat)),
            Err(trouble) => return Ok(Reply::Unavailable(trouble)),
        };
        let own = self.report();
        let mut state = self.store.state.clone();
        // The recovery commits these entries too, so the figures include them.
        for entry in self.store.tail() {
            state.apply(entry, 0);
        }
        let size = state.size();
        let stamp = state.head.stamp;
        let is_backup = self
            .store
            .membership()
            .is_some_and(|own| own.seat.is_none());
        // No confirmed entry is lost if only the number of seats has changed, and a majority of the
        // former seats has answered with intact copies.
        let is_complete = own.group.filter(|_| !is_backup).is_some_and(|group| {
            let reports = seat_reports.reports.iter();
            let intact = reports.filter(|(_, report)| {
                report.directory_state == DirectoryState::Resized && report.group == own.group
            });
            own.directory_state == DirectoryState::Resized
                && intact.count() > usize::from(group.seats) / 2
        });
        let recovery = Recovery {
            seat,
            was_stopped: true,
            messages: size.messages,
            unreadable: size.missing,
            has_gaps: !own.is_intact(),
            lost_since_ms: (!is_complete)
                .then(|| self.now.wall_ms.saturating_sub(stamp.trusted_wall_ms())),
        };
        if !is_dry_run {
            let groups = seat_reports.used_groups();
            let era = groups.iter().map(|group| group.era).max();
            // A later era may be known only from a keeper that has no seat, or has gone.
            let era = era.max(self.latest.map(|latest| latest.group.era));
            let group = Group {
                id: groups.first().map_or(self.rng.random(), |group| group.id),
                era: era.unwrap_or(0).saturating_add(1),
                nonce: self.rng.random(),
                seats: self.config.seats,
            };
            self.restart_comparison();
            let membership = Membership {
                group,
                seat: Some(seat),
            };
            self.store.bootstrap_era(membership, self.now.wall_ms)?;
        }
        Ok(Reply::Recovery(recovery))
    }

    /// The seat with the best copy, if the store has stopped and all seats answer.
    fn seat_to_recover_from(&self, seat_reports: &SeatReports) -> Result<u8, Trouble> {
        if !self.is_seated || self.config.seat > self.config.seats {
            return Err(Trouble::stopped(UNSEATED));
        }
        if !seat_reports.absent.is_empty() {
            return Err(Trouble::Absent(seat_reports.absent.clone()));
        }
        let groups = seat_reports.used_groups();
        if groups.iter().any(|group| group.id != groups[0].id) {
            return Err(Trouble::Foreign);
        }
        let is_working = match self.latest {
            Some(LatestConfiguration {
                group,
                members: Some(members),
            }) => {
                // The only copy of the entry that names the members may have been lost with a former member.
                let mut reports = self
                    .peers
                    .reachable()
                    .map(|(_, own)| own)
                    .chain([self.report()]);
                reports.any(|own| (own.group, own.members) == (Some(group), Some(members)))
                    && is_majority(&self.reachable_members(group, &members), members.seats())
            }
            _ => seat_reports.best_group().is_some_and(|group| {
                seat_reports.voters(group).count() > usize::from(self.config.seats) / 2
                    || seat_reports.is_bootstrapping(group)
            }),
        };
        let best = best_copy(seat_reports.reports.iter().copied());
        let Some((seat, best)) = best.filter(|_| !is_working) else {
            return Err(Trouble::Electing);
        };
        let store = |report: &Report| report.group.map(|group| group.id);
        let progress = |own: &Report| (own.group.map(|group| group.era), own.marks.rank());
        let mut reachable = self.peers.reachable();
        let newer = reachable.find(|(_, own)| {
            store(own) == store(&best) && own.is_intact() && progress(own) > progress(&best)
        });
        match newer.filter(|(_, own)| seat_reports.reports.iter().all(|(_, other)| other != own)) {
            None => Ok(seat),
            Some((newer, _)) => Err(Trouble::Stopped(format!(
                "a recovery would discard the newer copy of a keeper that claims seat {newer}: give that keeper a seat of its own, or stop it"
            ))),
        }
    }
}

impl SeatReports {
    fn voters(&self, group: Group) -> impl Iterator<Item = (u8, Report)> {
        let reports = self.reports.iter().copied();
        reports.filter(move |(_, report)| report.is_voter_of(group))
    }

    fn used_groups(&self) -> Vec<Group> {
        let used = self.reports.iter().filter(|(_, report)| report.is_used());
        used.filter_map(|(_, report)| report.group).collect()
    }

    /// The group to join, among those that have a voter and no later era. A group that has been used is preferred, and then the one with the most voters.
    fn best_group(&self) -> Option<Group> {
        let voters = self
            .reports
            .iter()
            .filter(|(_, report)| report.directory_state == DirectoryState::Voter);
        let voters =
            voters.filter_map(|(seat, report)| Some((*seat, report.is_used(), report.group?)));
        let is_latest = |group: Group| {
            let mut all = self.reports.iter().filter_map(|(_, report)| report.group);
            all.all(|other| other.id != group.id || other.era <= group.era)
        };
        let voters = voters.filter(|(_, _, group)| is_latest(*group));
        let best = voters.max_by_key(|&(seat, is_used, group)| {
            (is_used, self.voters(group).count(), Reverse(seat))
        });
        best.map(|(_, _, group)| group)
    }

    /// Whether a group has never held an election, and every keeper can join it without giving up another store's data.
    fn is_bootstrapping(&self, group: Group) -> bool {
        self.reports.iter().all(|(_, report)| {
            if report.group == Some(group) {
                report.marks.terms.term == Term::default()
            } else {
                !report.is_used() || group.era > 0 && !report.is_foreign_to(group)
            }
        })
    }
}

/// The seat and the report of the best intact log, or of a damaged log that has more entries left.
fn best_copy(reports: impl Iterator<Item = (u8, Report)>) -> Option<(u8, Report)> {
    let era = |report: &Report| report.group.map(|group| group.era);
    let entries = |report: &Report| match report.directory_state {
        DirectoryState::Damaged { lost_entries } => report
            .marks
            .commit_index
            .saturating_sub(lost_entries.max(1)),
        _ => report.marks.last_index,
    };
    let used = reports.filter(|(_, report)| report.is_used());
    let (intact, damaged): (Vec<_>, Vec<_>) = used.partition(|(_, report)| report.is_intact());
    let intact = intact.into_iter();
    let intact =
        intact.max_by_key(|(seat, report)| (era(report), report.marks.rank(), Reverse(*seat)));
    let all = damaged.into_iter().chain(intact);
    all.max_by_key(|(seat, report)| (era(report), entries(report), Reverse(*seat)))
}
