//! The keys of a role's messages.

use std::hash::Hasher as _;
use std::sync::Arc;

use siphasher::sip::SipHasher13;

use super::shared_map::SharedMap;

const KEYS_MAX: usize = 100_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    /// The newest message of each key, which stays for its time to live.
    pub(super) newest: SharedMap<Arc<str>, u64>,
    newest_by_position: SharedMap<u64, Arc<str>>,
    bytes: u64,
    /// The other messages with a key that are still stored: the hash of each one's key, by position. Empty in format 1.
    pub(super) earlier: SharedMap<u64, u64>,
    earlier_by_hash: SharedMap<(u64, u64), ()>,
}

impl Keys {
    pub(super) fn has_room_for(&self, key: &str) -> bool {
        self.newest.len() < KEYS_MAX || self.newest.contains_key(key)
    }

    pub(super) fn is_newest(&self, position: u64) -> bool {
        self.newest_by_position.contains_key(&position)
    }

    pub(super) fn has_key(&self, position: u64) -> bool {
        self.is_newest(position) || self.earlier.contains_key(&position)
    }

    /// Makes a message the newest of its key, and returns the position of the previous one.
    pub(super) fn set_newest(&mut self, key: Arc<str>, position: u64) -> Option<u64> {
        let before = self.newest.insert(Arc::clone(&key), position);
        match before {
            Some(before) => drop(self.newest_by_position.remove(&before)),
            None => self.bytes += key.len() as u64,
        }
        self.newest_by_position.insert(position, key);
        before
    }

    pub(super) fn add_earlier(&mut self, position: u64, hash: u64) {
        self.earlier.insert(position, hash);
        self.earlier_by_hash.insert((hash, position), ());
    }

    /// The positions of all messages with a key.
    pub(super) fn positions_of(&self, key: &str) -> Vec<u64> {
        let hash = hash(key);
        let earlier = self.earlier_by_hash.iter_from(&(hash, 0));
        let earlier = earlier.map_while(|&((own, position), ())| (own == hash).then_some(position));
        earlier.chain(self.newest.get(key).copied()).collect()
    }

    /// Forgets a message that has gone.
    pub(super) fn remove(&mut self, position: u64) {
        if let Some(key) = self.newest_by_position.remove(&position) {
            self.newest.remove(&key);
            self.bytes = self.bytes.saturating_sub(key.len() as u64);
        }
        if let Some(hash) = self.earlier.remove(&position) {
            self.earlier_by_hash.remove(&(hash, position));
        }
    }

    pub(super) fn retain(&mut self, is_stored: impl Fn(u64) -> bool) {
        let positions = self.newest_by_position.keys().chain(self.earlier.keys());
        let gone: Vec<u64> = positions.copied().filter(|at| !is_stored(*at)).collect();
        for position in gone {
            self.remove(position);
        }
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        20 * (self.newest.len() + self.earlier.len()) as u64 + self.bytes
    }
}

pub(super) fn hash(key: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(key.as_bytes());
    hasher.finish()
}
