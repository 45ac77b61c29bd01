//! When a keeper may vote: after a restart, with a new disk, and as its store's members change.
//!
//! A disk may have been restored to an earlier state. So a member that starts *compares* its store: it collects the reports of all other seats, and adopts the highest term and the most up-to-date log.
//! Every vote or acknowledgement that the disk has lost is still known to the candidate or the leader that received it.
//! This is the recovery of Viewstamped Replication (Liskov and Cowling, section 4.3), with all seats in place of a majority. It settles for a majority once the rest has been silent for ten seconds.
//!
//! Any other directory is a *newcomer*: it copies the store without a vote, until the leader makes it a member (`reconfiguring.rs`).
//! A directory that was removed from the members is *retired*, and does nothing.

use std::io;

use rand::RngExt as _;
use rolecast_membership::NodeId;
use rolecast_quorum::{LogIndex, Term};

use super::{Keeper, Phase};
use crate::canary::planted;
use crate::disk::SetAside;
use crate::peer::{DirectoryState, Report};
use crate::query::{Participation, Reply, Trouble};
use crate::state::members::{Members, step_of};
use crate::store::{Group, Membership};

/// How long a keeper waits for a seat before a majority is enough.
const ABSENT_TICKS: u16 = 40;

const SEAT_TAKEN: &str =
    "another keeper has this seat: stop one of them, or correct its `--elector`";
pub(super) const UNSEATED: &str = "waiting for this node's elector to get its seat";

pub(super) struct Comparing {
    /// The rank of the best log at the time when all reports had arrived. It stays fixed, so that catching up ends even while the peers append.
    target: Option<(Group, (Term, LogIndex))>,
    pub(super) trouble: Trouble,
    pub(super) participation: Participation,
}

/// The latest era and configuration of a store that a keeper knows of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LatestConfiguration {
    pub(super) group: Group,
    pub(super) members: Option<Members>,
}

/// A keeper whose log takes part in the comparison. `node` is `None` for the local keeper.
#[derive(Clone, Copy)]
pub(super) struct Voter {
    pub(super) node: Option<NodeId>,
    pub(super) report: Report,
}

impl Keeper {
    /// Stops voting until this keeper has compared its store with the others.
    pub(super) fn restart_comparison(&mut self) {
        self.phase = Phase::Comparing(Comparing {
            target: None,
            trouble: Trouble::Absent(self.other_seats().collect()),
            participation: Participation::Member,
        });
        // The replica is gone, so this makes a leader resign.
        self.drain_replica();
        // Only reports that name this incarnation count, so none is older than the comparison.
        self.incarnation = self.rng.random::<u32>().into();
        self.peers.forget_reports();
        self.transfers.cancel();
        self.tick_at = self.now.time;
        // A single member votes again at once.
        self.report_to_all();
    }

    /// Starts over with an empty directory, which has another id.
    pub(super) fn start_over(&mut self, why: Option<SetAside>) -> io::Result<()> {
        // The replica has to be gone, and a leader has to resign, before the store is emptied.
        self.phase = Phase::Behind;
        self.drain_replica();
        self.store.start_over(self.rng.random(), why)?;
        self.store.tick();
        self.restart_comparison();
        Ok(())
    }

    /// Takes the next step towards voting.
    pub(super) fn compare(&mut self) -> io::Result<()> {
        if !matches!(self.phase, Phase::Comparing(_)) || self.transfers.is_fetching() {
            return Ok(());
        }
        self.note_latest_members();
        let trouble = match (self.chosen_store(), self.latest) {
            (Err(trouble), _) => self.stand_by(trouble),
            _ if !self.is_claiming() => self.stand_by(Trouble::stopped(UNSEATED)),
            (
                _,
                Some(LatestConfiguration {
                    group,
                    members: Some(members),
                }),
            ) => self.join_configuration(group, &members)?,
            (Ok(store), _) => {
                self.set_participation(Participation::Member);
                self.join_by_seats(store)?
            }
        };
        if let (Some(trouble), Phase::Comparing(comparing)) = (trouble, &mut self.phase) {
            comparing.trouble = trouble;
        }
        Ok(())
    }

    /// Takes the next step towards joining this configuration, as a member or a newcomer. Returns what the keeper is waiting for.
    fn join_configuration(
        &mut self,
        group: Group,
        members: &Members,
    ) -> io::Result<Option<Trouble>> {
        if planted!(RetiredKeeperReturns) && !self.is_named_in(members) {
            return self.copy_as_newcomer(group, members);
        }
        if !self.is_named_in(members) && self.has_voted_for_its_seat() {
            self.set_participation(Participation::Retired);
            if self.is_own_seat_requested(group, members) && self.readmit()? == Reply::Count(1) {
                return Ok(None);
            }
            Ok(Some(self.why_retired(group, members)))
        } else if self.is_named_in(members) && self.damage().is_none() {
            self.set_participation(Participation::Member);
            Ok(self.rejoin_as_member(group, members))
        } else {
            self.copy_as_newcomer(group, members)
        }
    }

    fn rejoin_as_member(&mut self, group: Group, members: &Members) -> Option<Trouble> {
        let own = self.report();
        if own.group != Some(group) || step_of(own.members) < members.step {
            let has_it =
                |report: &Report| (report.group, report.members) == (Some(group), Some(*members));
            let source = self
                .peers
                .reachable_with_nodes()
                .find(|(.., report)| has_it(report));
            let Some((source, ..)) = source else {
                return Some(self.why_no_majority(group, members));
            };
            self.fetch_from(source, group);
            return Some(Trouble::CatchingUp);
        }
        let voters = self.reachable_members(group, members);
        self.adopt_highest_term(voters.iter().map(|voter| voter.report));
        let absent = self.absent_seats(members.seats());
        if !is_majority(&voters, members.seats()) {
            Some(self.why_no_majority(group, members))
        } else if !self.have_timed_out(&absent) {
            // An absent seat may be the only one that knows of a vote which this disk has lost.
            Some(Trouble::Absent(absent))
        } else {
            self.catch_up_and_vote(group, &voters)
        }
    }

    fn copy_as_newcomer(&mut self, group: Group, members: &Members) -> io::Result<Option<Trouble>> {
        if self.is_own_seat_held_by_peer() {
            return Ok(self.stand_by(Trouble::stopped(SEAT_TAKEN)));
        }
        let voters = self.reachable_members(group, members);
        let best = best_of(&voters).filter(|_| has_majority_entered(&voters, members));
        let Some((source, best)) = best.and_then(|best| Some((best.node?, best.report))) else {
            self.set_participation(Participation::Copying);
            return Ok(Some(self.why_no_majority(group, members)));
        };
        // The member of this seat may be among the keepers that have not answered yet.
        if self.participation() != Participation::Ready && !self.peers.has_finished_discovery() {
            self.set_participation(Participation::Copying);
            return Ok(Some(Trouble::CatchingUp));
        }
        // An intact directory that has voted for this keeper's seat never gets here.
        let is_of_another_seat = self.store.membership().and_then(|own| own.seat).is_some();
        if self.damage().is_some() {
            self.start_over(Some(SetAside::Damaged))?;
            return Ok(None);
        } else if is_of_another_seat {
            self.start_over(Some(SetAside::Retired))?;
            return Ok(None);
        }
        let own = self.report();
        let is_behind =
            own.group != Some(group) || own.marks.commit_index < best.marks.commit_index;
        let lacks_messages = self.store.state.size().missing > 0 && !self.is_repair_exhausted();
        let was_ready = self.participation() == Participation::Ready;
        // A newcomer that has caught up once stays ready. Under load it is always a little behind.
        let is_ready = !lacks_messages && (was_ready || !is_behind);
        if lacks_messages {
            self.repair();
        }
        if is_behind {
            self.fetch_from(source, group);
        }
        if !is_ready {
            self.set_participation(Participation::Copying);
            return Ok(Some(Trouble::CatchingUp));
        }
        self.set_participation(Participation::Ready);
        if !was_ready {
            self.report_to_all();
        }
        if self.config.seat <= members.seats() {
            return Ok(Some(Trouble::CatchingUp));
        }
        Ok(Some(Trouble::Stopped(format!(
            "it has a copy of the store, which has {}: add its seat with `rolecast electors resize`",
            seats_in_words(members.seats())
        ))))
    }

    /// Catches up with the best of these voters, and then votes.
    pub(super) fn catch_up_and_vote(&mut self, group: Group, voters: &[Voter]) -> Option<Trouble> {
        let own = self.report();
        let (Some(best), Phase::Comparing(comparing)) = (best_of(voters), &mut self.phase) else {
            return None;
        };
        let rank = best.report.marks.rank();
        comparing.target.take_if(|(of, _)| *of != group);
        let (_, target) = *comparing.target.get_or_insert((group, rank));
        // If the peer with the target log has gone, the best remaining log is the target.
        let is_behind = own.marks.rank() < target.min(rank);
        if let Some(source) = best.node.filter(|_| own.group != Some(group) || is_behind) {
            self.fetch_from(source, group);
            return Some(Trouble::CatchingUp);
        }
        // Only a keeper that is not a member has to fetch missing messages first: a member did so before it was admitted.
        let is_new = own.directory_state != DirectoryState::Voter && own.members.is_none();
        if is_new && self.store.state.size().missing > 0 && !self.is_repair_exhausted() {
            self.repair();
            return Some(Trouble::CatchingUp);
        }
        let seat = Some(self.config.seat);
        self.store.set_membership(Membership { group, seat });
        self.start_voting();
        None
    }

    /// Adopts the highest term that a peer in this keeper's configuration reports.
    pub(super) fn adopt_highest_term(&mut self, reports: impl Iterator<Item = Report>) {
        let own = self.report();
        if own.group.is_none()
            || !matches!(
                own.directory_state,
                DirectoryState::Voter | DirectoryState::Learner
            )
        {
            return;
        }
        let reports =
            reports.filter(|report| (report.group, report.members) == (own.group, own.members));
        let terms = reports.map(|report| report.marks.terms.term);
        let possible = terms.filter(|term| self.is_valid_term(*term));
        self.store.terms.term = possible.fold(self.store.terms.term, Term::max);
    }

    /// Lets a retired keeper start over as a newcomer, if the store does not need its copy.
    pub(super) fn readmit(&mut self) -> io::Result<Reply> {
        let Some(LatestConfiguration {
            group,
            members: Some(members),
        }) = self.latest
        else {
            return Ok(Reply::Count(0));
        };
        let mut complete = self.reachable_members(group, &members);
        complete.retain(|voter| voter.report.has_caught_up);
        Ok(if self.participation() != Participation::Retired {
            Reply::Count(0)
        } else if self.is_own_seat_held_by_peer() {
            Reply::Unavailable(Trouble::stopped(SEAT_TAKEN))
        } else if !has_majority_entered(&complete, &members) {
            Reply::Unavailable(Trouble::NoMajority)
        } else {
            self.start_over(Some(SetAside::Retired))?;
            Reply::Count(1)
        })
    }
}

/// The members.
impl Keeper {
    /// Finds the latest configuration of this keeper's store, in its own log and in the reports. A configuration stays known after the peer that reported it has gone.
    pub(super) fn note_latest_members(&mut self) {
        let own = self.report();
        let store = self.chosen_store().ok().flatten();
        let is_comparing = matches!(self.phase, Phase::Comparing(_));
        let reports = self
            .peers
            .reachable()
            .map(|(_, report)| report)
            .chain([own]);
        let known = reports.filter_map(|report| {
            Some(LatestConfiguration {
                group: report.group?,
                members: report.members,
            })
        });
        // A keeper moves to another era only while it compares.
        let known = known.chain(self.latest).filter(|latest| {
            Some(latest.group.id) == store && (is_comparing || Some(latest.group) == own.group)
        });
        // Two recoveries may have begun the same era.
        // A keeper then stays with its own, and the nonce makes all others choose alike.
        self.latest = known.max_by_key(|LatestConfiguration { group, members }| {
            let is_own = Some(*group) == own.group;
            (group.era, is_own, group.nonce, step_of(*members))
        });
        self.peers.set_members(self.latest_members());
    }

    pub(super) fn latest_members(&self) -> Option<Members> {
        self.latest?.members
    }

    /// Stops voting in a configuration that a peer knows to be closed.
    pub(super) fn follow_later_members(&mut self, from: NodeId, report: &Report) {
        let group = self.store.membership().map(|own| own.group);
        let (Some(group), Some(members)) = (group, report.members) else {
            return;
        };
        if report.group != Some(group) || members.step <= self.store.step() {
            return;
        }
        if !self.is_named_in(&members) {
            self.restart_comparison();
        } else if !self.transfers.is_fetching() {
            self.phase = Phase::Behind;
            self.drain_replica();
            if !self.transfers.lacks_room() {
                self.fetch_from(from, group);
            }
        }
    }

    /// Whether a peer reports that this keeper's configuration is closed.
    pub(super) fn has_peer_with_later_members(&self) -> bool {
        let group = self.store.membership().map(|own| own.group);
        let mut reports = self.peers.reachable().map(|(_, report)| report);
        reports.any(|own| own.group == group && step_of(own.members) > self.store.step())
    }

    /// Whether a recovery has replaced this keeper's group with that of a peer.
    pub(super) fn is_superseded_by(&self, report: &Report) -> bool {
        let own = self.store.membership().map(|own| own.group);
        let groups = own.zip(report.group);
        report.directory_state == DirectoryState::Voter
            && groups.is_some_and(|(own, theirs)| own.id == theirs.id && own.era < theirs.era)
    }

    pub(super) fn is_named_in(&self, members: &Members) -> bool {
        members.in_seat(self.config.seat) == Some(self.store.directory())
    }

    /// Whether this keeper's seat was removed, and an operator has told all members to add it again.
    fn is_own_seat_requested(&self, group: Group, members: &Members) -> bool {
        let seat = self.config.seat;
        let reachable = self.reachable_members(group, members);
        seat > members.seats()
            && reachable.len() == usize::from(members.seats())
            && reachable.iter().all(|voter| voter.report.seats >= seat)
    }

    fn has_voted_for_its_seat(&self) -> bool {
        self.store.membership().and_then(|own| own.seat) == Some(self.config.seat)
    }

    /// Whether a reachable peer has the intact directory that is the member for this keeper's seat.
    fn is_own_seat_held_by_peer(&self) -> bool {
        let seat = self.config.seat;
        let member = self.latest_members().and_then(|own| own.in_seat(seat));
        let mut reachable = self.peers.reachable();
        reachable.any(|(own, report)| {
            own == seat && Some(report.directory) == member && report.is_intact()
        })
    }

    /// The reachable members with intact directories, including this keeper.
    pub(super) fn reachable_members(&self, group: Group, members: &Members) -> Vec<Voter> {
        let others = self.peers.holders().map(|(seat, report)| Voter {
            node: self.peers.node_in(seat),
            report,
        });
        let own = self.is_named_in(members).then(|| Voter {
            node: None,
            report: self.report(),
        });
        let all = others.chain(own);
        all.filter(|voter| voter.report.group == Some(group) && voter.report.is_intact())
            .collect()
    }

    /// The other seats for which no keeper answers.
    fn absent_seats(&self, seats: u8) -> Vec<u8> {
        let others = (1..=seats).filter(|seat| *seat != self.config.seat);
        others
            .filter(|seat| self.peers.report_for_seat(*seat).is_none())
            .collect()
    }

    pub(super) fn have_timed_out(&self, seats: &[u8]) -> bool {
        let is_gone = |seat: &u8| self.peers.silent_ticks_in(*seat) >= ABSENT_TICKS;
        seats.iter().all(is_gone)
    }

    fn why_no_majority(&self, group: Group, members: &Members) -> Trouble {
        let mut answers = (1..=members.seats()).filter_map(|seat| self.peers.report_for_seat(seat));
        let absent = self.absent_seats(self.config.seats);
        if answers.any(|report| report.is_foreign_to(group)) {
            Trouble::Foreign
        } else if is_majority(&self.reachable_members(group, members), members.seats()) {
            Trouble::CatchingUp
        } else if absent.is_empty() {
            Trouble::NeedsRecovery
        } else {
            Trouble::Absent(absent)
        }
    }

    fn why_retired(&self, group: Group, members: &Members) -> Trouble {
        let seat = self.config.seat;
        let was_recovered = self.store.membership().map(|own| own.group) != Some(group);
        Trouble::Stopped(if seat > members.seats() {
            format!(
                "it is retired, because the store was resized to {}: stop this node, or add its seat again with `rolecast electors resize`",
                seats_in_words(members.seats())
            )
        } else {
            let cause = if was_recovered {
                "the store was recovered without it"
            } else {
                "another directory has replaced it"
            };
            format!(
                "it is retired, because {cause}: stop this node, or stop the other keeper of its seat and run `rolecast kept readmit {seat}`"
            )
        })
    }

    pub(super) fn participation(&self) -> Participation {
        match &self.phase {
            Phase::Comparing(comparing) => comparing.participation,
            Phase::Behind | Phase::Voting(_) => Participation::Member,
        }
    }

    fn set_participation(&mut self, participation: Participation) {
        if let Phase::Comparing(comparing) = &mut self.phase {
            comparing.participation = participation;
        }
    }

    #[expect(clippy::unnecessary_wraps, reason = "its callers return it")]
    fn stand_by(&mut self, trouble: Trouble) -> Option<Trouble> {
        self.set_participation(Participation::Standby);
        Some(trouble)
    }
}

pub(super) fn is_majority(voters: &[Voter], seats: u8) -> bool {
    voters.len() > usize::from(seats) / 2
}

/// Whether a majority has committed the entry that began this configuration. Until then, a former member may have the only copy of that entry.
pub(super) fn has_majority_entered(voters: &[Voter], members: &Members) -> bool {
    let entered = voters
        .iter()
        .filter(|own| own.report.members == Some(*members));
    entered.count() > usize::from(members.seats()) / 2
}

fn best_of(voters: &[Voter]) -> Option<&Voter> {
    voters.iter().max_by_key(|voter| voter.report.marks.rank())
}

fn seats_in_words(seats: u8) -> String {
    format!("{seats} {}", if seats == 1 { "seat" } else { "seats" })
}
