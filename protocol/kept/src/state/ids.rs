//! Deduplication of messages: the ids of the recent ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::RoleName;
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128 as _, SipHasher24};

use super::shared_map::SharedMap;

/// How long an id is remembered.
pub const ID_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);
/// The lowest limit for the ids of all roles together, and the limit of a store that has committed none.
pub const IDS_MIN: u64 = 100_000;
/// The highest limit, at which the ids take a gigabyte of memory.
const IDS_MAX: u64 = 10_000_000;
/// A store remembers one id for so many bytes of its size, and of its keeper's memory.
const STORE_BYTES_PER_ID: u64 = 1 << 10;
const MEMORY_BYTES_PER_ID: u64 = 512;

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

#[derive(Clone, Default)]
pub(super) struct Ids {
    /// The ids by their owner, oldest first. The owner is a hash of the role, or [`SHARED`] for the ids from format 1.
    by_owner: BTreeMap<u64, SharedMap<Rank, IdHash>>,
    /// The position and the rank of each id.
    by_hash: SharedMap<IdHash, (u64, Rank)>,
    /// The owners by their number of ids, and by the time of their oldest one.
    by_count: BTreeSet<(usize, u64)>,
    by_age: BTreeSet<(u64, u64)>,
    additions: u64,
}

/// Orders the ids of an owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    since_ms: u64,
    /// This number differs between keepers, but the order that it gives does not.
    addition: u64,
}

/// An id that was forgotten to make room for another.
pub(super) struct Evicted {
    pub(super) owner: u64,
    pub(super) since_ms: u64,
}

/// How many ids a store of this size remembers, at a keeper with this limit for its memory.
#[must_use]
pub fn ids_max(store_bytes: u64, memory_bytes: Option<u64>) -> u64 {
    let by_memory = memory_bytes.unwrap_or(u64::MAX) / MEMORY_BYTES_PER_ID;
    let by_size = store_bytes / STORE_BYTES_PER_ID;
    by_size.min(by_memory).clamp(IDS_MIN, IDS_MAX)
}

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

/// Whether the window of an id has ended.
pub(super) fn is_old(since_ms: u64, now_ms: u64) -> bool {
    u128::from(now_ms.saturating_sub(since_ms)) >= ID_WINDOW.as_millis()
}

impl Ids {
    /// The position of the message with an id whose window has not ended.
    pub(super) fn position_of(&self, hash: &IdHash, now_ms: u64) -> Option<u64> {
        let (position, rank) = self.by_hash.get(hash)?;
        (!is_old(rank.since_ms, now_ms)).then_some(*position)
    }

    /// Remembers an id, in place of an earlier one with the same hash.
    pub(super) fn add(&mut self, owner: u64, id: KnownId) {
        self.forget(owner, &id.hash);
        self.additions += 1;
        let rank = Rank {
            since_ms: id.since_ms,
            addition: self.additions,
        };
        self.by_hash.insert(id.hash, (id.position, rank));
        self.change_ids_of(owner, |ids| ids.insert(rank, id.hash));
    }

    /// Forgets one id if there are more than `count_max`, after `owner` has added one. The owner with the most ids loses it.
    pub(super) fn evict_beyond(&mut self, count_max: u64, owner: u64) -> Option<Evicted> {
        if self.by_hash.len() as u64 <= count_max {
            return None;
        }
        let own_count = self.by_owner.get(&owner)?.len();
        let larger = self.by_count.last().filter(|(most, _)| *most > own_count);
        let owner = larger.map_or(owner, |(_, other)| *other);
        let ids = &self.by_owner[&owner];
        let (first, last) = ids.first().zip(ids.last())?;
        let position = |(_, hash): &(Rank, IdHash)| Some(self.by_hash.get(hash)?.0);
        // The id that is due first or last goes, whichever was stored earlier: the ids of delayed messages must not push out every new one.
        let &(rank, _) = if owner != SHARED && position(last) < position(first) {
            last
        } else {
            first
        };
        self.remove(owner, rank);
        let since_ms = rank.since_ms;
        Some(Evicted { owner, since_ms })
    }

    /// Forgets an id of this owner, or one from format 1.
    pub(super) fn forget(&mut self, owner: u64, hash: &IdHash) {
        if let Some(&(_, rank)) = self.by_hash.get(hash) {
            self.remove(owner, rank);
            self.remove(SHARED, rank);
        }
    }

    pub(super) fn has_old(&self, now_ms: u64) -> bool {
        self.owner_of_old(now_ms).is_some()
    }

    /// Forgets up to `count_max` of the ids whose window has ended.
    pub(super) fn forget_old(&mut self, now_ms: u64, count_max: usize) {
        for _ in 0..count_max {
            let Some(owner) = self.owner_of_old(now_ms) else {
                return;
            };
            let ids = &self.by_owner[&owner];
            let &(rank, _) = ids.first().expect("an owner has at least one id");
            self.remove(owner, rank);
        }
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        (32 * self.by_hash.len() + 24 * self.by_owner.len()) as u64
    }

    /// Each owner with its ids, oldest first.
    pub(super) fn into_owners(self) -> impl Iterator<Item = (u64, impl Iterator<Item = KnownId>)> {
        let by_hash = Arc::new(self.by_hash);
        self.by_owner.into_iter().map(move |(owner, ids)| {
            let by_hash = Arc::clone(&by_hash);
            let known = ids.into_entries().filter_map(move |(rank, hash)| {
                Some(KnownId {
                    hash,
                    position: by_hash.get(&hash)?.0,
                    since_ms: rank.since_ms,
                })
            });
            (owner, known)
        })
    }

    fn owner_of_old(&self, now_ms: u64) -> Option<u64> {
        let &(since_ms, owner) = self.by_age.first()?;
        is_old(since_ms, now_ms).then_some(owner)
    }

    fn remove(&mut self, owner: u64, rank: Rank) {
        if let Some(hash) = self.change_ids_of(owner, |ids| ids.remove(&rank)) {
            self.by_hash.remove(&hash);
        }
    }

    /// Changes the ids of an owner, and keeps the indexes of the owners up to date.
    fn change_ids_of<T>(
        &mut self,
        owner: u64,
        change: impl FnOnce(&mut SharedMap<Rank, IdHash>) -> T,
    ) -> T {
        let ids = self.by_owner.entry(owner).or_default();
        if let Some((oldest, _)) = ids.first() {
            self.by_age.remove(&(oldest.since_ms, owner));
            self.by_count.remove(&(ids.len(), owner));
        }
        let outcome = change(ids);
        if let Some((oldest, _)) = ids.first() {
            self.by_age.insert((oldest.since_ms, owner));
            self.by_count.insert((ids.len(), owner));
        } else {
            self.by_owner.remove(&owner);
        }
        outcome
    }
}

/// It prints the same at all keepers that have the same ids.
impl fmt::Debug for Ids {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owners = self.clone().into_owners();
        let owners = Vec::from_iter(owners.map(|(owner, ids)| (owner, Vec::from_iter(ids))));
        f.debug_struct("Ids")
            .field("by_owner", &owners)
            .field("count", &self.by_hash.len())
            .field("by_count", &self.by_count)
            .field("by_age", &self.by_age)
            .finish_non_exhaustive()
    }
}
