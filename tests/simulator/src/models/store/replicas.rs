//! State checks on the keepers' logs, after every turn of a keeper.
//!
//! - An entry is committed only after a majority of the members has synced it.
//! - The members change only if a majority of the next members has had the whole store on disk.
//! - After a sync, a power cut would lose no term, entry or message.
//! - A read is answered, and a lease is granted, only after a majority has taken a turn since the query was sent.
//! - A snapshot includes every field of the state.
//!
//! The checker applies each committed entry to its own copy of the state, which never goes through a snapshot or a restart.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rolecast_kept::simulated::SimDisk;
use rolecast_kept::simulated::cluster::{Cluster, Turn};
use rolecast_kept::simulated::inspection::{EntryKind, LogView, StateCopy};
use rolecast_kept::{Config, Keeper};

use super::aims::Moment;

/// A disk is read back after one in so many syncs, and after each sync of a term.
const READ_BACK_EVERY: u64 = 1_024;
/// The state goes through a snapshot at the multiples of this index.
const SNAPSHOT_EVERY: u64 = 256;

#[derive(Default)]
pub(super) struct Replicas {
    era: Option<(u64, u64)>,
    /// The highest index that any keeper has committed, and the state at that index.
    commit_index: u64,
    state: StateCopy,
    /// The log of each machine after its last turn.
    logs: BTreeMap<usize, LogView>,
    /// The entries that have been proposed at each index.
    proposals: BTreeMap<u64, Vec<Proposal>>,
    /// For each directory, the last configuration in which it had every message.
    complete_in: BTreeMap<u64, u64>,
    /// The directories that may lack messages after a power cut, each with its count of syncs when it was last read back.
    repairing: BTreeMap<u64, u64>,
    /// The machines whose terms have changed since their last sync.
    with_unsynced_terms: BTreeSet<usize>,
    syncs: u64,
    /// When each machine has last ended a turn, and when the members have last changed.
    turned_ms: BTreeMap<usize, u64>,
    reconfigured_ms: u64,
    /// The machine that has taken the last turn.
    last_node: usize,
    /// The rare moments since the world has last looked.
    pub(super) moments: Vec<(Moment, usize)>,
}

pub(super) struct Proposal {
    pub(super) entry: Bytes,
    pub(super) proposed_ms: u64,
    /// The seats and the directories that have synced the entry.
    synced_by: BTreeSet<(u8, u64)>,
}

impl Replicas {
    /// Checks a keeper after its turn.
    ///
    /// `on_commit` gets the state after each newly committed entry. It gets no entry if the state does not follow from the one before, as at the start of an era.
    pub(super) fn on_turn(
        &mut self,
        cluster: &Cluster,
        Turn { node, is_flush }: Turn,
        is_disk_intact: bool,
        on_commit: &mut dyn FnMut(&StateCopy, Option<&Proposal>),
    ) {
        let machine = &cluster.nodes[node];
        self.last_node = node;
        let before = self.logs.remove(&node).unwrap_or_default();
        if is_flush {
            self.note_tail(&before, Some(machine.seat), cluster.now_ms);
        }
        let Some(keeper) = &machine.keeper else {
            self.logs.insert(node, before);
            return;
        };
        let Some(log) = LogView::of(keeper) else {
            return;
        };
        let is_first = log.commit_index > 0 && self.era.is_none();
        if is_first || self.era.is_some_and(|(number, _)| log.era.0 > number) {
            self.era = Some(log.era);
            self.commit_index = log.commit_index;
            self.state = StateCopy::of(keeper);
            on_commit(&self.state, None);
        }
        while self.era == Some(log.era) && self.commit_index < log.commit_index {
            let proposal = self.commit_next(cluster, node, &before);
            on_commit(&self.state, Some(&proposal));
        }
        self.note_tail(&log, None, cluster.now_ms);
        self.note_completeness(cluster, node, &log, is_disk_intact);
        if is_flush {
            self.syncs += 1;
            self.turned_ms.insert(node, cluster.now_ms);
            let is_due = self.with_unsynced_terms.remove(&node)
                || self.syncs.is_multiple_of(READ_BACK_EVERY);
            if is_due && is_disk_intact && before.directory == log.directory {
                let reopened = check_disk(cluster, node, &before);
                assert!(
                    self.repairing.contains_key(&log.directory)
                        || !self.state.has_any_missed_by(&reopened),
                    "node {node} has not synced some messages"
                );
            }
        } else if log.terms.term != before.terms.term {
            self.with_unsynced_terms.insert(node);
        }
        self.moments
            .extend(moment_between(&before, &log).map(|moment| (moment, node)));
        self.logs.insert(node, log);
    }

    /// Records whether a running keeper would have every message after a power cut.
    fn note_completeness(
        &mut self,
        cluster: &Cluster,
        node: usize,
        log: &LogView,
        is_disk_intact: bool,
    ) {
        let machine = &cluster.nodes[node];
        if log.missing > 0 {
            self.repairing.entry(log.directory).or_default();
            if machine
                .keeper
                .iter()
                .any(|keeper| self.state.has_any_missed_by(keeper))
            {
                return;
            }
        }
        if let Some(last_syncs) = self
            .repairing
            .get_mut(&log.directory)
            .filter(|_| is_disk_intact)
        {
            let syncs = machine.disk.lock().counts.syncs;
            if std::mem::replace(last_syncs, syncs) == syncs
                || self
                    .state
                    .has_any_missed_by(&read_back(cluster, &machine.disk).0)
            {
                return;
            }
        }
        if log.missing == 0 {
            self.repairing.remove(&log.directory);
        }
        self.complete_in.insert(log.directory, log.step);
    }

    /// Records a keeper's uncommitted entries, and the keeper's seat if it has just synced them.
    fn note_tail(&mut self, log: &LogView, synced_in: Option<u8>, now_ms: u64) {
        for (index, entry) in (log.commit_index + 1..).zip(&log.tail) {
            if index <= self.commit_index {
                continue;
            }
            let all = self.proposals.entry(index).or_default();
            let known = all.iter().position(|known| known.is(entry));
            let at = known.unwrap_or_else(|| {
                all.push(Proposal {
                    entry: entry.clone(),
                    proposed_ms: now_ms,
                    synced_by: BTreeSet::new(),
                });
                all.len() - 1
            });
            all[at]
                .synced_by
                .extend(synced_in.map(|seat| (seat, log.directory)));
        }
    }

    /// Applies the next entry, which this keeper is the first to commit. `log` is the keeper's log before its turn.
    fn commit_next(&mut self, cluster: &Cluster, node: usize, log: &LogView) -> Proposal {
        let offset = self.commit_index.checked_sub(log.commit_index);
        let entry = offset.and_then(|offset| log.tail.get(offset as usize));
        self.commit_index += 1;
        let index = self.commit_index;
        let members = self.state.members();
        let seats = if members.is_empty() {
            log.first_seats.into()
        } else {
            members.len()
        };
        let is_member = |(seat, directory): &&(u8, u64)| {
            members.is_empty() || members.get(usize::from(*seat) - 1) == Some(directory)
        };
        let proposals = self.proposals.remove(&index).unwrap_or_default();
        // The keeper's tail lacks the entry if its disk was replaced since its last turn.
        let durable = proposals.into_iter().rfind(|own| {
            entry.is_none_or(|entry| own.is(entry))
                && own.synced_by.iter().filter(is_member).count() > seats / 2
        });
        let Some(proposal) = durable else {
            panic!(
                "node {node} commits entry {index}, which no majority has synced, {}",
                cluster.describe()
            );
        };
        self.state.apply(&proposal.entry);
        if EntryKind::of(&proposal.entry) == EntryKind::Reconfigure {
            self.reconfigured_ms = cluster.now_ms;
            let next = self.state.members();
            let complete = next
                .iter()
                .filter(|directory| self.complete_in.get(directory) >= Some(&log.step));
            assert!(
                complete.count() > next.len() / 2,
                "no majority of the members after entry {index} has the store, {}",
                cluster.describe()
            );
            self.moments.push((Moment::MembersChanged, node));
        } else {
            self.moments.push((Moment::Commit, node));
        }
        if index.is_multiple_of(SNAPSHOT_EVERY) {
            self.check_snapshot();
        }
        proposal
    }

    /// Checks that the leader that answers now can have been confirmed since this time.
    pub(super) fn check_confirmed(&self, asked_ms: u64) {
        // The leader itself may be in the middle of its turn.
        let turned = self
            .turned_ms
            .iter()
            .filter(|(node, ms)| **node != self.last_node && **ms >= asked_ms);
        assert!(
            turned.count() >= self.state.members().len() / 2 || self.reconfigured_ms >= asked_ms,
            "node {} answers although no majority has confirmed it",
            self.last_node
        );
    }

    pub(super) fn lacks_messages(&self, node: usize) -> bool {
        self.logs.get(&node).is_some_and(|log| log.missing > 0)
    }

    pub(super) fn check_snapshot(&self) {
        self.assert_same(&self.state.through_snapshot(), "a snapshot");
    }

    /// Compares the whole state of the keepers that are up to date with the checker's copy.
    pub(super) fn check_states(&self, cluster: &Cluster) {
        for keeper in cluster.nodes.iter().flat_map(|node| &node.keeper) {
            if LogView::of(keeper).is_some_and(|log| log.commit_index == self.commit_index) {
                self.assert_same(&StateCopy::of(keeper), "a keeper");
            }
        }
    }

    fn assert_same(&self, other: &StateCopy, owner: &str) {
        let expected = self.state.dump();
        let found = other.dump();
        if expected != found {
            let pairs = expected.chars().zip(found.chars());
            let start = pairs
                .take_while(|(one, other)| one == other)
                .count()
                .saturating_sub(80);
            let [expected, found] =
                [expected, found].map(|text| String::from_iter(text.chars().skip(start).take(160)));
            panic!(
                "at index {}, the log gives `{expected}`, and {owner} has `{found}`",
                self.commit_index
            );
        }
    }
}

impl Proposal {
    fn is(&self, entry: &Bytes) -> bool {
        self.entry.as_ptr() == entry.as_ptr() || self.entry == entry
    }
}

fn moment_between(before: &LogView, after: &LogView) -> Option<Moment> {
    let appended = after
        .tail
        .last()
        .filter(|_| after.last_index() > before.last_index());
    if after.missing > before.missing {
        Some(Moment::SnapshotInstalled)
    } else if after.terms.log_term > before.terms.log_term {
        Some(Moment::LogAdopted)
    } else if after.terms.term > before.terms.term {
        Some(Moment::Vote)
    } else {
        (EntryKind::of(appended?) == EntryKind::Reconfigure).then_some(Moment::MembersProposed)
    }
}

/// Checks that a power cut would leave the log that a keeper has just synced, and returns the keeper that would start then.
fn check_disk(cluster: &Cluster, node: usize, synced: &LogView) -> Keeper {
    let (keeper, found) = read_back(cluster, &cluster.nodes[node].disk);
    let rank = |log: &LogView| (log.terms.log_term, log.last_index());
    assert!(
        found.terms.term >= synced.terms.term && rank(&found) >= rank(synced),
        "node {node} has synced {:?}, and its disk has {:?}",
        (synced.terms, synced.last_index()),
        (found.terms, found.last_index())
    );
    keeper
}

/// Opens what a power cut would leave of a directory, and checks that its state is that of the keepers.
pub(super) fn read_back(cluster: &Cluster, disk: &SimDisk) -> (Keeper, LogView) {
    let copy = SimDisk::new(0);
    copy.lock().restore(disk.lock().synced_image());
    let config = Config {
        seat: 1,
        seats: 1,
        ..cluster.config(0)
    };
    let keeper =
        Keeper::open(cluster.now(0), config, Box::new(copy)).expect("the copy has no faults");
    let Some(log) = LogView::of(&keeper) else {
        panic!("a power cut would destroy a store: {:?}", keeper.damage());
    };
    let index = log.commit_index;
    let known = cluster.states.as_ref().and_then(|all| all.get(&index));
    assert!(
        known.is_none_or(|known| *known == keeper.fingerprint().1),
        "a directory has another state at index {index}"
    );
    (keeper, log)
}
