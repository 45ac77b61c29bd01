//! Deduplication: the ids of recent messages, and the last batch of each sender.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::Hasher as _;
use std::time::Duration;

use rolecast_membership::RoleName;
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128 as _, SipHasher24};

use crate::query::Stored;

/// How long an id is remembered.
pub const ID_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);
/// The most ids that are remembered, for all roles together. Beyond it, the role that has the most loses an old one.
pub const IDS_MAX: usize = 100_000;
/// The most outcomes that are remembered of the senders' last batches. A sender repeats a batch only for seconds.
const OUTCOMES_MAX: usize = 16_384;
/// A sender that has stored nothing for this long is forgotten.
const SENDER_WINDOW_MS: u64 = 60 * 60 * 1_000;

pub(super) const SHARED: u64 = 0;

/// The hash of a role and an id.
pub(super) type IdHash = [u8; 16];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownId {
    pub(super) hash: IdHash,
    pub(super) position: u64,
    /// When its [`ID_WINDOW`] begins: when its message is due, or in format 1 when that was stored.
    pub(super) since_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastBatch {
    pub(super) sender: u64,
    pub(super) number: u64,
    pub(super) stored_ms: u64,
    pub(super) outcomes: Vec<Stored>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Repeats {
    /// The ids by their owner, oldest first. The owner is a hash of the role, or [`SHARED`] for the ids from format 1.
    pub(super) ids: BTreeMap<u64, VecDeque<KnownId>>,
    /// The owners by their number of ids, and by the time of their oldest one.
    by_count: BTreeSet<(usize, u64)>,
    by_age: BTreeSet<(u64, u64)>,
    id_count: usize,
    /// The position and the time of each id.
    positions: BTreeMap<IdHash, (u64, u64)>,
    pub(super) batches: BTreeMap<u64, LastBatch>,
    /// The senders, by the time of their last batch.
    senders: BTreeMap<(u64, u64), usize>,
    outcomes: usize,
}

impl Repeats {
    pub(super) fn hash(role: &RoleName, id: &str) -> IdHash {
        let mut hasher = SipHasher24::new();
        for part in [role.as_str(), " ", id] {
            hasher.write(part.as_bytes());
        }
        hasher.finish128().as_bytes()
    }

    pub(super) fn owner_of(role: &RoleName) -> u64 {
        super::keys::hash(role.as_str())
    }

    pub(super) fn position_of(&self, hash: &IdHash) -> Option<u64> {
        self.positions.get(hash).map(|(position, _)| *position)
    }

    /// Remembers an id, and returns whether an id of the same owner was evicted to make room.
    pub(super) fn add_id(&mut self, owner: u64, id: KnownId) -> bool {
        self.positions.insert(id.hash, (id.position, id.since_ms));
        let ids = self.ids.entry(owner).or_default();
        self.by_count.remove(&(ids.len(), owner));
        let index = match ids.back() {
            Some(last) if last.since_ms > id.since_ms && owner != SHARED => {
                ids.partition_point(|other| other.since_ms <= id.since_ms)
            }
            _ => ids.len(),
        };
        if index == 0 {
            if let Some(first) = ids.front() {
                self.by_age.remove(&(first.since_ms, owner));
            }
            self.by_age.insert((id.since_ms, owner));
        }
        ids.insert(index, id);
        let count = ids.len();
        self.by_count.insert((count, owner));
        self.id_count += 1;
        if self.id_count <= IDS_MAX {
            return false;
        }
        let larger = self.by_count.last().filter(|(most, _)| *most > count);
        let loser = larger.map_or(owner, |(_, other)| *other);
        self.forget_id_at(loser, self.index_to_evict(loser));
        loser == owner
    }

    /// The id that is due first or last, whichever was stored earlier: the ids of delayed messages must not push out every new one.
    fn index_to_evict(&self, owner: u64) -> usize {
        let ids = &self.ids[&owner];
        let last = ids.len() - 1;
        if owner != SHARED && ids[last].position < ids[0].position {
            last
        } else {
            0
        }
    }

    /// Forgets an id of this owner, or one from format 1.
    pub(super) fn forget_id(&mut self, owner: u64, hash: &IdHash) {
        let Some(&(_, since_ms)) = self.positions.get(hash) else {
            return;
        };
        for owner in [owner, SHARED] {
            let Some(ids) = self.ids.get(&owner) else {
                continue;
            };
            let first = ids.partition_point(|id| id.since_ms < since_ms);
            if let Some(offset) = ids.range(first..).position(|id| id.hash == *hash) {
                return self.forget_id_at(owner, first + offset);
            }
        }
    }

    pub(super) fn add_batch(&mut self, batch: LastBatch) {
        self.forget_sender(batch.sender);
        let weight = batch.outcomes.len().max(1);
        self.outcomes += weight;
        self.senders.insert((batch.stored_ms, batch.sender), weight);
        self.batches.insert(batch.sender, batch);
        while self.outcomes > OUTCOMES_MAX
            && let Some((&(_, oldest), _)) = self.senders.first_key_value()
        {
            self.forget_sender(oldest);
        }
    }

    pub(super) fn forget_old(&mut self, now_ms: u64) {
        let is_over = |since: u64, window: u64| now_ms.saturating_sub(since) >= window;
        let window_ms = ID_WINDOW.as_millis() as u64;
        while let Some(&(since_ms, owner)) = self.by_age.first()
            && is_over(since_ms, window_ms)
        {
            self.forget_id_at(owner, 0);
        }
        while let Some((&(stored_ms, sender), _)) = self.senders.first_key_value()
            && is_over(stored_ms, SENDER_WINDOW_MS)
        {
            self.forget_sender(sender);
        }
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let ids = 32 * self.id_count + 24 * self.ids.len();
        (ids + 24 * self.batches.len() + 20 * self.outcomes) as u64
    }

    fn forget_id_at(&mut self, owner: u64, index: usize) {
        let ids = self
            .ids
            .get_mut(&owner)
            .expect("an owner whose id is forgotten has a list of ids");
        self.by_count.remove(&(ids.len(), owner));
        self.by_age.remove(&(ids[0].since_ms, owner));
        let forgotten = ids
            .remove(index)
            .expect("the index was taken from this list");
        self.positions.remove(&forgotten.hash);
        self.id_count -= 1;
        let Some(next) = ids.front() else {
            self.ids.remove(&owner);
            return;
        };
        self.by_age.insert((next.since_ms, owner));
        self.by_count.insert((ids.len(), owner));
        if ids.len() < ids.capacity() / 4 {
            ids.shrink_to(2 * ids.len());
        }
    }

    pub(super) fn forget_sender(&mut self, sender: u64) {
        if let Some(batch) = self.batches.remove(&sender) {
            self.outcomes -= self.senders.remove(&(batch.stored_ms, sender)).unwrap_or(0);
        }
    }
}
