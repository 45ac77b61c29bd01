//! When a keeper may vote: founding, restarts, lost disks and recovery.
//!
//! A disk may have gone back in time, or be empty. So a keeper that starts asks every other seat for its state, and adopts the highest promise and the best log.
//! Whatever it once promised or acknowledged, the candidate or the leader to which it did so has that too.
//! This is the recovery of Viewstamped Replication (Liskov and Cowling, section 4.3), with all seats in place of a majority.
//!
//! An intact directory settles for a majority once the rest has been silent for ten seconds. An empty, damaged or copied one never does.
//! Without a majority of intact directories the store stops, until an operator recovers it: the best copy then founds the next *era*, and the others start from that.

use std::cmp::Reverse;
use std::io;

use rand::RngExt as _;
use rolecast_quorum::{LogIndex, Term};

use super::{Keeper, Phase};
use crate::peer::{Report, Standing, incarnation_of};
use crate::query::{Recovery, Reply, Trouble};
use crate::store::{Group, Membership};

/// How long a keeper waits for a seat before a majority is enough.
const ABSENT_TICKS: u16 = 40;

pub(super) struct Comparing {
    /// The best log when all reports were there. The others may move on while this keeper fetches that.
    target: Option<(Group, (Term, LogIndex))>,
    pub(super) trouble: Trouble,
}

/// The keepers that answer and have the same number of seats, this one included.
struct Answers {
    reports: Vec<(u8, Report)>,
    absent: Vec<u8>,
}

impl Keeper {
    /// Stops voting until this keeper has compared its store with the others.
    ///
    /// A driver calls this when another process may have had the seat meanwhile.
    pub fn compare_again(&mut self) {
        self.phase = Phase::Comparing(Comparing {
            target: None,
            trouble: Trouble::Absent(self.other_seats().collect()),
        });
        self.follow_replica();
        self.incarnation = incarnation_of(self.rng.random());
        self.peers.forget_reports();
        self.transfers.cancel();
        self.tick_at = self.now.time;
    }

    pub(super) fn report(&self) -> Report {
        let membership = self.store.membership();
        let seats = self.config.seats;
        let standing = match (self.store.damage(), membership) {
            (Some(damage), _) => Standing::Damaged {
                lost_entries: damage.lost_entries,
            },
            (None, Some(own)) if own.group.seats != seats => Standing::Resized,
            (None, Some(own)) if own.seat == Some(self.config.seat) => Standing::Voter,
            (None, _) => Standing::Learner,
        };
        Report {
            seats,
            standing,
            group: membership.map(|own| own.group),
            marks: self.store.marks(),
            wall_ms: self.now.wall_ms,
        }
    }

    /// Whether a recovery has replaced this keeper's group with that of a peer.
    pub(super) fn is_superseded_by(&self, report: &Report) -> bool {
        let groups = self
            .store
            .membership()
            .map(|own| own.group)
            .zip(report.group);
        report.standing == Standing::Voter
            && groups.is_some_and(|(own, theirs)| own.id == theirs.id && own.era < theirs.era)
    }

    /// Takes the next step towards voting.
    pub(super) fn compare(&mut self) -> io::Result<()> {
        if !matches!(self.phase, Phase::Comparing(_)) || self.transfers.is_fetching() {
            return Ok(());
        }
        let own = self.report();
        let answers = self.answers();
        self.adopt_promises(&own, &answers);
        let step = match self.choose_group(&own, &answers) {
            Ok(Some(group)) => self.join(group, &answers)?,
            Ok(None) => return self.found(),
            Err(trouble) => Some(trouble),
        };
        if let (Some(trouble), Phase::Comparing(comparing)) = (step, &mut self.phase) {
            comparing.trouble = trouble;
        }
        Ok(())
    }

    fn answers(&self) -> Answers {
        let seats = self.config.seats;
        let others = self
            .peers
            .reports()
            .filter(|(_, report)| report.seats == seats);
        let reports: Vec<_> = others.chain([(self.config.seat, self.report())]).collect();
        let is_absent = |seat: &u8| reports.iter().all(|(answered, _)| answered != seat);
        let absent = self.other_seats().filter(is_absent).collect();
        Answers { reports, absent }
    }

    fn adopt_promises(&mut self, own: &Report, answers: &Answers) {
        let reports = answers
            .reports
            .iter()
            .filter(|(_, report)| report.group == own.group);
        let terms = reports.map(|(_, report)| report.marks.terms.term);
        let highest = terms.filter(|term| self.is_possible(*term)).max();
        let may_write = matches!(own.standing, Standing::Voter | Standing::Learner);
        if may_write && own.group.is_some() {
            self.store.terms.term = highest.unwrap_or_default();
        }
    }

    /// The group that this keeper may join; `None` if it is to found one.
    fn choose_group(&self, own: &Report, answers: &Answers) -> Result<Option<Group>, Trouble> {
        let Answers { reports, absent } = answers;
        let wait = || match own.group {
            Some(group) if own.standing == Standing::Resized => Trouble::Resized(group.seats),
            _ if absent.is_empty() => Trouble::NeedsRecovery,
            _ => Trouble::Absent(absent.clone()),
        };
        let Some(group) = answers.best_group() else {
            let is_blank = absent.is_empty() && reports.iter().all(|(_, report)| !report.is_used());
            return match (is_blank, self.config.seat) {
                (true, 1) => Ok(None),
                (true, _) => Err(Trouble::Electing),
                (false, _) => Err(wait()),
            };
        };
        if is_foreign(own, group) {
            return Err(Trouble::Foreign);
        }
        let has_majority = answers.voters(group).count() > usize::from(self.config.seats) / 2;
        let is_gone = |seat: &u8| self.peers.get(*seat).silent_ticks >= ABSENT_TICKS;
        let may_join = if own.is_voter_of(group) {
            has_majority && absent.iter().all(is_gone)
        } else {
            absent.is_empty() && (has_majority || answers.is_founding(group))
        };
        if may_join {
            Ok(Some(group))
        } else if absent.is_empty() && answers.is_founding(group) {
            Err(Trouble::Electing)
        } else if reports.iter().any(|(_, report)| is_foreign(report, group)) {
            Err(Trouble::Foreign)
        } else {
            Err(wait())
        }
    }

    fn found(&mut self) -> io::Result<()> {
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

    /// Catches up with the best voter of a group, and then votes. Returns what it waits for.
    fn join(&mut self, group: Group, answers: &Answers) -> io::Result<Option<Trouble>> {
        if self.store.damage().is_some() {
            self.store.start_over(self.rng.random())?;
            self.store.tick();
        }
        let own = self.report();
        let best = answers
            .voters(group)
            .max_by_key(|(_, report)| report.marks.rank());
        let (Some((source, best)), Phase::Comparing(comparing)) = (best, &mut self.phase) else {
            return Ok(None);
        };
        comparing.target.take_if(|(of, _)| *of != group);
        let (_, target) = *comparing.target.get_or_insert((group, best.marks.rank()));
        // If its source has gone, the best of the rest is all there is.
        let is_behind = own.marks.rank() < target.min(best.marks.rank());
        if own.group != Some(group) || is_behind {
            self.fetch_from(source, group);
            return Ok(Some(Trouble::CatchingUp));
        }
        let is_new = own.standing != Standing::Voter;
        if is_new && self.store.state.size().missing > 0 && !self.is_repair_exhausted() {
            self.repair();
            return Ok(Some(Trouble::CatchingUp));
        }
        let seat = Some(self.config.seat);
        self.store.set_membership(Membership { group, seat });
        self.vote();
        self.report_to_all();
        Ok(None)
    }

    /// Founds the next era from this keeper's store, if that is the best one of a group that has stopped.
    pub(super) fn recover(&mut self, is_dry_run: bool) -> io::Result<Reply> {
        let own = self.report();
        let answers = self.answers();
        if !answers.absent.is_empty() {
            return Ok(Reply::Unavailable(Trouble::Absent(answers.absent)));
        }
        let groups = answers
            .reports
            .iter()
            .filter(|(_, report)| report.is_used());
        let groups: Vec<Group> = groups.filter_map(|(_, report)| report.group).collect();
        if groups.iter().any(|group| group.id != groups[0].id) {
            return Ok(Reply::Unavailable(Trouble::Foreign));
        }
        let majority = usize::from(self.config.seats) / 2 + 1;
        let is_working =
            |group| answers.voters(group).count() >= majority || answers.is_founding(group);
        let best = answers.best_copy();
        let Some((seat, best)) = best.filter(|_| !answers.best_group().is_some_and(is_working))
        else {
            return Ok(Reply::Unavailable(Trouble::Electing));
        };
        if seat != self.config.seat {
            return Ok(Reply::Elsewhere(seat));
        }
        let mut state = self.store.state.clone();
        for entry in self.store.tail() {
            state.apply(entry, 0);
        }
        let size = state.size();
        let stamp = state.head.stamp;
        let is_backup = self
            .store
            .membership()
            .is_some_and(|own| own.seat.is_none());
        let is_complete = best.group.filter(|_| !is_backup).is_some_and(|group| {
            let reports = answers.reports.iter();
            let intact = reports.filter(|(_, report)| {
                report.standing == Standing::Resized && report.group == best.group
            });
            best.standing == Standing::Resized && intact.count() > usize::from(group.seats) / 2
        });
        let recovery = Recovery {
            seat,
            was_stopped: true,
            messages: size.messages,
            unreadable: size.missing,
            has_gaps: matches!(own.standing, Standing::Damaged { .. }),
            lost_since_ms: (!is_complete)
                .then(|| self.now.wall_ms.saturating_sub(stamp.believed_wall_ms())),
        };
        if !is_dry_run {
            let era = groups.iter().map(|group| group.era).max();
            let group = Group {
                id: groups.first().map_or(self.rng.random(), |group| group.id),
                era: era.unwrap_or(0).saturating_add(1),
                nonce: self.rng.random(),
                seats: self.config.seats,
            };
            let format = (self.peers.common_format(self.config.seats)).max(self.store.format());
            self.compare_again();
            let membership = Membership {
                group,
                seat: Some(seat),
            };
            self.store.refound(membership, format, self.now.wall_ms)?;
        }
        Ok(Reply::Recovery(recovery))
    }
}

impl Answers {
    fn voters(&self, group: Group) -> impl Iterator<Item = (u8, Report)> {
        let reports = self.reports.iter().copied();
        reports.filter(move |(_, report)| report.is_voter_of(group))
    }

    /// Of the groups that have a voter and no later era: one that was used, then the largest one.
    fn best_group(&self) -> Option<Group> {
        let voters = self
            .reports
            .iter()
            .filter(|(_, report)| report.standing == Standing::Voter);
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

    /// Whether a group has never had an election, and takes nothing from any keeper that joins it.
    fn is_founding(&self, group: Group) -> bool {
        self.reports.iter().all(|(_, report)| {
            if report.group == Some(group) {
                report.marks.terms.term == Term::default()
            } else {
                !report.is_used() || group.era > 0 && !is_foreign(report, group)
            }
        })
    }

    /// The best intact log, unless a damaged one has more.
    fn best_copy(&self) -> Option<(u8, Report)> {
        let era = |report: &Report| report.group.map(|group| group.era);
        let entries = |report: &Report| match report.standing {
            Standing::Damaged { lost_entries } => report
                .marks
                .commit_index
                .saturating_sub(lost_entries.max(1)),
            _ => report.marks.last_index,
        };
        let used = self
            .reports
            .iter()
            .copied()
            .filter(|(_, report)| report.is_used());
        let (damaged, intact): (Vec<_>, Vec<_>) =
            used.partition(|(_, report)| matches!(report.standing, Standing::Damaged { .. }));
        let intact = intact.into_iter();
        let intact =
            intact.max_by_key(|(seat, report)| (era(report), report.marks.rank(), Reverse(*seat)));
        let all = damaged.into_iter().chain(intact);
        all.max_by_key(|(seat, report)| (era(report), entries(report), Reverse(*seat)))
    }
}

/// Whether a directory holds something that did not lead to this group.
fn is_foreign(report: &Report, group: Group) -> bool {
    let is_other = |own: Group| own != group && (own.id != group.id || own.era >= group.era);
    report.is_used() && report.group.is_some_and(is_other)
}
