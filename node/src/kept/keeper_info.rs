//! The state of the keepers, as operators see it.

use std::cmp::Reverse;
use std::time::Duration;

use rolecast_kept::{Health, KeeperStatus, Participation, Trouble};
use rolecast_membership::NodeId;
use rolecast_quorum::SEATS_MAX;

use super::finding::{Probe, collect_probes};
use crate::Node;
use crate::electors::size::claimants;
use crate::node::layer::Core;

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

impl Node {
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
        let mut status = core.keepers().own.lock().clone()?;
        let pulse = core.keepers().pulse.lock();
        if pulse.hangs() {
            pulse.mark_stalled(&mut status);
        }
        Some(KeeperInfo::of(self.id(), status))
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
