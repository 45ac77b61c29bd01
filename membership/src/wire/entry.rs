//! How peers name versions of records, and summarise sets of them.

use std::hash::Hasher as _;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::{Epoch, NodeId, Record};

/// The age of a record, ordered by epoch and then by version.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(crate) struct Stamp {
    pub(crate) epoch: Epoch,
    pub(crate) version: u64,
}

impl Stamp {
    pub(crate) fn of(record: &Record) -> Self {
        Stamp {
            epoch: record.identity.epoch,
            version: record.version,
        }
    }
}

/// Identifies one version of one node's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) id: NodeId,
    pub(crate) stamp: Stamp,
}

impl Entry {
    pub(crate) fn of(record: &Record) -> Self {
        Entry {
            id: record.identity.id,
            stamp: Stamp::of(record),
        }
    }

    /// The entry's part of the digest.
    pub(crate) fn hash(&self) -> u64 {
        let mut hasher = SipHasher13::new();
        hasher.write(self.id.as_bytes());
        hasher.write(&self.stamp.epoch.0.to_le_bytes());
        hasher.write(&self.stamp.version.to_le_bytes());
        hasher.finish()
    }
}

/// A summary of a set of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digest {
    /// The wrapping sum of the hashes of their entries.
    pub(crate) sum: u64,
    /// How many entries there are.
    pub(crate) count: u32,
}

impl Digest {
    pub(crate) fn add(self, hash: u64) -> Self {
        Digest {
            sum: self.sum.wrapping_add(hash),
            count: self.count.saturating_add(1),
        }
    }
}
