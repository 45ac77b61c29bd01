//! The API for operators: the roles with kept messages, the status of the keepers, and the recovery of a stopped store.

use std::cmp::Reverse;
use std::time::Duration;

use rolecast_kept::{
    ConsumerStatus, Health, KeeperStatus, Participation, Query, Recovery, Reply, RoleStatus,
    Trouble,
};
use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::Filter;
use rolecast_quorum::SEATS_MAX;

use super::client::{self, PAUSE, ask, into_result, is_transient};
use super::finding::{Probe, collect_probes};
use super::{Kept, KeptError};
use crate::Node;
use crate::electors::size::claimants;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;

/// How long a recovery waits for all keepers, and how long it may take to write a checkpoint.
const KEEPERS_WITHIN: Duration = Duration::from_secs(10);
const RECOVERED_WITHIN: Duration = Duration::from_secs(60);

/// What a role has on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeptInfo {
    /// The role, or the queue.
    pub role: RoleName,
    /// The messages that are stored: also history, dead letters and the newest of each key.
    pub messages: u64,
    /// Those that some consumer has not finished; all of them, if there is no consumer.
    pub waiting: u64,
    /// The dead letters of all consumers.
    pub dead: u64,
    /// The sum of [`ConsumerInfo::expired`] over its consumers.
    pub expired: u64,
    /// The size of the messages and results, with their headers.
    pub bytes: u64,
    /// The role's [limit](Kept::limit) for `bytes`.
    pub bytes_max: Option<u64>,
    /// The age of the oldest waiting message.
    pub oldest: Option<Duration>,
    /// The longest time for which a waiting message has been due. Unlike `oldest`, it leaves delays out.
    pub overdue: Duration,
    /// The position of the next message.
    pub next_position: u64,
    /// The number of keys.
    pub keys: u64,
    /// The consumers, by name.
    pub consumers: Vec<ConsumerInfo>,
}

/// One consumer's progress and settings.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// Its name.
    pub name: String,
    /// The messages that it has not finished, also those that a worker has.
    pub waiting: u64,
    /// Its dead letters.
    pub dead: u64,
    /// How many messages have expired while they waited for it or were its dead letters, since it was created.
    pub expired: u64,
    /// The age of the oldest waiting message.
    pub oldest: Option<Duration>,
    /// The longest time for which a waiting message has been due. Unlike `oldest`, it leaves delays out.
    pub overdue: Duration,
    /// Which messages it takes.
    pub filter: Filter,
    /// How often a message may fail, if that was set.
    pub attempts: Option<u32>,
    /// Whether it gets one message at a time, in order.
    pub is_in_order: bool,
    /// How many messages its filter has left out, since it was created.
    pub discarded: u64,
    /// Whether it is [paused](crate::Kept::pause).
    pub is_paused: bool,
    /// The length of its [leases](crate::Subscribe::lease), if that was set.
    pub lease: Option<Duration>,
    /// How long its [results](crate::Subscribe::keep_results) stay, if that was set.
    pub keep_results: Option<Duration>,
}

/// One keeper's state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeeperInfo {
    /// Its seat.
    pub seat: u8,
    /// The number of seats that its store has, or the larger one that its node asks for; 0 if it does not answer.
    pub seats: u8,
    /// Its node.
    pub node: NodeId,
    /// Whether it leads.
    pub is_leader: bool,
    /// Why the keeper is not a member of a working group, as a sentence.
    pub trouble: Option<String>,
    /// The size of its files.
    pub bytes: u64,
    /// The keeper's limit for `bytes`.
    pub bytes_max: u64,
    /// About how many more bytes of messages it would accept.
    pub room_bytes: u64,
    /// The messages of which it has no intact copy yet.
    pub missing: u64,
    /// How many entries of the log it has applied.
    pub commit_index: u64,
    /// Whether it is safe to restart the next keeper: this one works and has every message, or it waits for another one to start or for its seat to be added.
    pub is_ready: bool,
    /// What it does for its store.
    pub standing: KeeperStanding,
    /// The id of the store in its directory; `None` if that is empty, or the keeper is silent.
    pub store: Option<u64>,
    /// Whether that store has ever held a message.
    pub has_held_messages: bool,
    /// The store format of its directory, if the keeper answers and has opened that.
    pub format: Option<u8>,
    /// For the leader, the size of the last batch that it has refused, while the store still has no room for that batch.
    pub refused_bytes: Option<u64>,
    /// How many syncs it has made since it started.
    pub syncs: u64,
    /// The total time of those syncs.
    pub synced: Duration,
    /// The mean time of its last few syncs.
    pub recent_sync: Duration,
    /// For how long it has been waiting for its disk, if that hangs.
    pub disk_wait: Option<Duration>,
    /// How often it has seen the leader change since it started.
    pub leader_changes: u64,
    /// How many messages have expired unprocessed in its store. A message counts once for each consumer that had not finished it, or once if there was none.
    pub expired: u64,
    /// The age of the last [id](crate::KeptMulticast::id) that its store has forgotten to make room, if that was within the last day.
    pub evicted_id_age: Option<Duration>,
    /// The other keepers that claim its seat.
    pub others: Vec<KeeperInfo>,
}

/// What a keeper does for its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum KeeperStanding {
    /// It votes, or will once it has compared its store with the others.
    Member,
    /// It copies the store, or has a copy and waits to be made a member.
    Newcomer,
    /// It does nothing, mostly because another keeper has its seat.
    Standby,
    /// It was replaced or removed, and does nothing until it is [readmitted](Node::readmit_keeper).
    Retired,
}

/// What [`Node::recover_store`] has done, or would do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreRecovery {
    /// The seat whose copy is kept.
    pub seat: u8,
    /// Whether the store had stopped. If not, no readable message is lost.
    pub was_stopped: bool,
    /// The messages in that copy.
    pub messages: u64,
    /// Those of them that are damaged there.
    pub unreadable: u64,
    /// Whether parts of that copy's log are damaged. Their messages are lost, and later ones may be delivered again.
    pub has_gaps: bool,
    /// The age of the copy's last entry, if what was confirmed since then may be lost.
    pub lost_since: Option<Duration>,
}

impl Kept {
    /// What the role has on disk; `None` if it has no messages, no consumers and no limit.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The role is invalid, or the keepers do not answer.
    pub async fn info(&self) -> Result<Option<KeptInfo>, KeptError> {
        Ok(roles(&self.core, Some(self.role()?), None, 1).await?.pop())
    }
}

impl Node {
    /// The roles that have kept messages or consumers, by name.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The keepers do not answer within [`DEFAULT_TIMEOUT`](crate::DEFAULT_TIMEOUT).
    pub async fn kept_roles(&self) -> Result<Vec<KeptInfo>, KeptError> {
        roles(&self.core(), None, None, usize::MAX).await
    }

    /// Up to `limit` of the [roles](Self::kept_roles) whose names sort after `after`.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// As for `kept_roles`.
    pub(crate) async fn kept_roles_after(
        &self,
        after: Option<RoleName>,
        limit: usize,
    ) -> Result<Vec<KeptInfo>, KeptError> {
        roles(&self.core(), None, after, limit).await
    }

    /// The keepers that this node knows of at the moment, one for each seat.
    ///
    /// If several keepers claim a seat, the list has the member of this node's store, with the rest in [`others`](KeeperInfo::others).
    /// Cancel safe.
    pub async fn keepers(&self) -> Vec<KeeperInfo> {
        let core = self.core();
        let probes = collect_probes(&core).await.unwrap_or_default();
        let mut all = Vec::new();
        for Probe { node, status } in probes {
            all.extend(match status {
                Some(status) => Some(KeeperInfo::of(node, status)),
                None => claimed_seat(&core, node)
                    .await
                    .map(|seat| KeeperInfo::silent(node, seat)),
            });
        }
        name_lost_leaders(&mut all);
        let used = core.keepers().leader.store();
        all.sort_by_key(|keeper| {
            let is_used = used.is_some() && keeper.store == used;
            let of_store = (
                Reverse(keeper.has_held_messages),
                Reverse(is_used),
                keeper.store,
            );
            (
                keeper.seat,
                keeper.standing,
                keeper.trouble.is_some(),
                of_store,
                keeper.node,
            )
        });
        let mut keepers: Vec<KeeperInfo> = Vec::new();
        for keeper in all {
            match keepers.last_mut().filter(|last| last.seat == keeper.seat) {
                Some(last) => last.others.push(keeper),
                None => keepers.push(keeper),
            }
        }
        keepers
    }

    /// The state of this node's keeper, if it has a [store](crate::NodeBuilder::store).
    #[must_use]
    pub fn own_keeper(&self) -> Option<KeeperInfo> {
        let core = self.core();
        let mut status = core.keepers().own().clone()?;
        let pulse = core.keepers().pulse();
        if pulse.hangs() {
            pulse.mark_stalled(&mut status);
        }
        Some(KeeperInfo::of(self.id(), status))
    }

    /// Recovers a store that has stopped because no majority of its directories is intact.
    ///
    /// Every seat needs a running keeper, if only with an empty directory. The best copy is kept, and the others start from it.
    /// It also gives up the messages of which no keeper has an intact copy.
    ///
    /// It begins a new era even if the store works, so call it after every restore: positions jump ahead, running workers create their consumers again, and finished messages stay five more minutes for those.
    /// Dropped before it resolved, the store may or may not be recovered.
    ///
    /// # Errors
    /// A keeper does not answer, or has the directory of another store.
    pub async fn recover_store(&self) -> Result<StoreRecovery, KeptError> {
        let core = self.core();
        let first = recover(&core, false).await?;
        let mut last = first.clone();
        if first.was_stopped && first.unreadable > 0 {
            // A keeper that catches up may bring intact copies of its own.
            let deadline = deadline_in(RECOVERED_WITHIN);
            let is_behind =
                |keeper: &KeeperInfo| keeper.trouble.is_some() && keeper.seat <= keeper.seats;
            while self.keepers().await.iter().any(is_behind) {
                if deadline_in(PAUSE) >= deadline {
                    return Err(KeptError::unavailable(
                        "the store is recovered, but still has damaged messages: recover it again when all keepers have caught up",
                    ));
                }
                core.pause(4 * PAUSE).await;
            }
        }
        // Each step gives up some messages of one role. The step that finds none begins the era.
        while last.unreadable > 0 {
            last = recover(&core, false).await?;
        }
        Ok(first)
    }

    /// Says what [`recover_store`](Self::recover_store) would do, and changes nothing.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// As for `recover_store`.
    pub async fn plan_store_recovery(&self) -> Result<StoreRecovery, KeptError> {
        recover(&self.core(), true).await
    }
}

/// The seat that a node's elector claims, which is that of its keeper too.
async fn claimed_seat(core: &Core, node: NodeId) -> Option<u8> {
    for seat in 1..=SEATS_MAX {
        if claimants(core, seat).await.contains(&node) {
            return Some(seat);
        }
    }
    None
}

/// A keeper that hears no leader cannot tell an election from a cut link. The answer of a working leader can.
fn name_lost_leaders(keepers: &mut [KeeperInfo]) {
    let electing = Some(Trouble::Electing.to_string());
    let leaders = keepers
        .iter()
        .filter(|own| own.is_leader && own.trouble.is_none());
    for (store, seat) in Vec::from_iter(leaders.map(|own| (own.store, own.seat))) {
        let is_cut_off = |own: &&mut KeeperInfo| own.store == store && own.trouble == electing;
        for keeper in keepers.iter_mut().filter(is_cut_off) {
            keeper.trouble = Some(format!(
                "it hears nothing from the leader in seat {seat}: if that lasts, check the network between them"
            ));
        }
    }
}

async fn roles(
    core: &Core,
    only: Option<RoleName>,
    after: Option<RoleName>,
    limit: usize,
) -> Result<Vec<KeptInfo>, KeptError> {
    let mut all: Vec<KeptInfo> = Vec::new();
    loop {
        let only = only.clone();
        let after = all
            .last()
            .map(|last| &last.role)
            .or(after.as_ref())
            .cloned();
        let Reply::Roles(page, has_more) =
            client::read(core, &Query::Roles { only, after }).await?
        else {
            return Err(KeptError::unexpected());
        };
        all.extend(page.into_iter().map(KeptInfo::new));
        if !has_more || all.len() >= limit {
            all.truncate(limit);
            return Ok(all);
        }
    }
}

async fn recover(core: &Core, is_dry_run: bool) -> Result<StoreRecovery, KeptError> {
    let deadline = deadline_in(KEEPERS_WITHIN);
    loop {
        match try_recover(core, is_dry_run).await {
            // The recovery may have been made, and a repeat would begin yet another era.
            Err(error @ KeptError::Unknown { .. }) => return Err(error),
            Err(error) if is_transient(&error) && deadline_in(PAUSE) < deadline => {
                core.pause(4 * PAUSE).await;
            }
            done => return done.map(StoreRecovery::new),
        }
    }
}

/// Asks the keepers in turn. Only one of them runs the recovery, and the others redirect.
async fn try_recover(core: &Core, is_dry_run: bool) -> Result<Recovery, KeptError> {
    let query = encode(&Query::Recover { is_dry_run });
    let mut error = KeptError::unavailable("no keeper answers");
    let mut answering = collect_probes(core).await?;
    answering.retain(|keeper| keeper.status.is_some());
    let mut rivals = answering.iter().filter_map(|own| own.affiliation()?.rival);
    if rivals.any(|rival| rival.is_present) {
        return Err(KeptError::unavailable(Trouble::two_stores()));
    }
    for Probe { node, .. } in answering {
        match into_result(ask(core, node, query.clone(), deadline_in(RECOVERED_WITHIN)).await?) {
            Ok(Reply::Recovery(recovery)) => return Ok(recovery),
            Ok(_) => {}
            Err(refusal) => error = refusal,
        }
    }
    Err(error)
}

impl KeptInfo {
    fn new(status: RoleStatus) -> Self {
        KeptInfo {
            role: status.role,
            messages: status.messages,
            waiting: status.waiting,
            dead: (status.consumers.iter())
                .fold(0, |sum, consumer| consumer.dead.saturating_add(sum)),
            expired: status
                .consumers
                .iter()
                .fold(0, |sum, one| one.expired.saturating_add(sum)),
            bytes: status.bytes,
            bytes_max: status.bytes_max,
            oldest: status.oldest_ms.map(Duration::from_millis),
            overdue: Duration::from_millis(status.overdue_ms),
            next_position: status.next_position,
            keys: status.keys,
            consumers: status
                .consumers
                .into_iter()
                .map(ConsumerInfo::new)
                .collect(),
        }
    }
}

impl ConsumerInfo {
    fn new(status: ConsumerStatus) -> Self {
        let mut conditions = status.settings.conditions.iter().flatten();
        let filter = conditions.try_fold(Filter::new(), |all, (name, value)| {
            all.matching(name, value)
        });
        ConsumerInfo {
            name: status.name,
            waiting: status.waiting,
            dead: status.dead,
            expired: status.expired,
            oldest: status.oldest_ms.map(Duration::from_millis),
            overdue: Duration::from_millis(status.overdue_ms),
            filter: filter.unwrap_or_default(),
            attempts: status.settings.attempts,
            is_in_order: status.settings.is_in_order == Some(true),
            discarded: status.discarded,
            is_paused: status.tuning.is_paused == Some(true),
            lease: status.tuning.lease_ms.map(Duration::from_millis),
            keep_results: status.tuning.results_ms.map(Duration::from_millis),
        }
    }
}

impl KeeperInfo {
    /// A disk whose [recent syncs](Self::recent_sync) take this long is slow.
    pub const SLOW_SYNC: Duration = Health::SLOW_SYNC;

    fn silent(node: NodeId, seat: u8) -> Self {
        KeeperInfo {
            seat,
            seats: 0,
            node,
            is_leader: false,
            trouble: Some("it does not answer".to_owned()),
            bytes: 0,
            bytes_max: 0,
            room_bytes: 0,
            missing: 0,
            commit_index: 0,
            is_ready: false,
            standing: KeeperStanding::Member,
            store: None,
            has_held_messages: false,
            format: None,
            refused_bytes: None,
            syncs: 0,
            synced: Duration::ZERO,
            recent_sync: Duration::ZERO,
            disk_wait: None,
            leader_changes: 0,
            expired: 0,
            evicted_id_age: None,
            others: Vec::new(),
        }
    }

    fn of(node: NodeId, status: KeeperStatus) -> Self {
        let affiliation = status.affiliation;
        let participation = affiliation.map_or(Participation::Member, |own| own.participation);
        let is_surplus = affiliation.is_some_and(|own| own.members < Some(status.seat));
        KeeperInfo {
            standing: match participation {
                Participation::Member => KeeperStanding::Member,
                Participation::Copying | Participation::Ready => KeeperStanding::Newcomer,
                Participation::Standby => KeeperStanding::Standby,
                Participation::Retired => KeeperStanding::Retired,
            },
            store: affiliation.and_then(|own| own.store),
            has_held_messages: affiliation.is_some_and(|own| own.has_held_messages),
            format: affiliation.map(|own| own.format.number()),
            refused_bytes: status.health.refused_bytes,
            syncs: status.health.syncs,
            synced: status.health.synced,
            recent_sync: status.health.recent_sync,
            disk_wait: status.health.disk_wait,
            leader_changes: status.health.leader_changes,
            expired: status.losses.expired,
            evicted_id_age: status.losses.evicted_id_age,
            others: Vec::new(),
            seat: status.seat,
            seats: status.seats,
            node,
            is_leader: status.is_leader,
            is_ready: match status.trouble {
                None => status.missing == 0,
                Some(_) if participation == Participation::Ready => is_surplus,
                Some(ref trouble) => matches!(trouble, Trouble::Absent(_)),
            },
            trouble: status.trouble.map(|trouble| trouble.to_string()),
            bytes: status.bytes,
            bytes_max: status.bytes_max,
            room_bytes: status.room_bytes,
            missing: status.missing,
            commit_index: status.commit_index,
        }
    }
}

impl StoreRecovery {
    fn new(recovery: Recovery) -> Self {
        StoreRecovery {
            seat: recovery.seat,
            was_stopped: recovery.was_stopped,
            messages: recovery.messages,
            unreadable: recovery.unreadable,
            has_gaps: recovery.has_gaps,
            lost_since: recovery.lost_since_ms.map(Duration::from_millis),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeper(seat: u8, trouble: Option<Trouble>) -> KeeperInfo {
        let status = KeeperStatus {
            seat,
            seats: 3,
            is_leader: trouble.is_none(),
            trouble,
            bytes: 0,
            bytes_max: 0,
            room_bytes: 0,
            missing: 0,
            commit_index: 0,
            affiliation: None,
            health: Health::default(),
            losses: rolecast_kept::Losses::default(),
        };
        KeeperInfo::of("00".repeat(32).parse().unwrap(), status)
    }

    #[test]
    fn there_is_no_election_while_a_leader_works() {
        let mut keepers = [keeper(1, Some(Trouble::Electing)), keeper(2, None)];
        name_lost_leaders(&mut keepers[..1]);
        assert_eq!(keepers[0].trouble, Some(Trouble::Electing.to_string()));
        name_lost_leaders(&mut keepers);
        let trouble = keepers[0].trouble.as_deref().unwrap();
        assert!(trouble.contains("from the leader in seat 2"), "{trouble}");
    }
}
