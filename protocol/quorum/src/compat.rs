//! Compatibility with the electors and clients of earlier releases.
//!
//! | term | releases | recognised by | lacks |
//! | --- | --- | --- | --- |
//! | *legacy* | 0.1.1 | a nonce without the release mark | state directories, the status in hellos, ages, headers, and lease lengths |
//! | *outdated* | 0.1.1 and 0.1.2 | a [`Packet`](crate::Packet) without its last field | the command that forgets channels |
//!
//! Other code asks for a capability by name: here for one voter, and in `seat/compat.rs` for a whole group.

use serde::{Deserialize, Deserializer};

use crate::catch_up::CatchUp;
use crate::voter::Voter;

impl Voter {
    /// Whether the voter runs release 0.1.1, and must not be sent the messages that were added later.
    pub fn is_legacy(self) -> bool {
        !self.has_marked_nonce()
    }

    /// Whether the voter's nonce has the release mark, so that its other bits can name a state directory.
    pub(crate) fn has_marked_nonce(self) -> bool {
        self.nonce >> RELEASE_SHIFT == RELEASE_MARK
    }

    /// Whether the voter sends and reads hellos with a status.
    pub(crate) fn exchanges_status(self) -> bool {
        !self.is_legacy()
    }

    /// Whether the voter reads the ages of grants and of batches.
    pub(crate) fn reads_ages(self) -> bool {
        !self.is_legacy()
    }
}

impl CatchUp {
    /// Removes the message headers from a reply, because a legacy elector would reject such batches.
    pub(crate) fn without_headers(mut self) -> Self {
        for ordered in self.batches.iter_mut().flatten() {
            ordered.batch.split_off_headers();
        }
        self
    }
}

/// Adds the release mark to the lower 41 bits of a voter's nonce.
pub(crate) fn marked_nonce(low_bits: u64) -> u64 {
    RELEASE_MARK << RELEASE_SHIFT | low_bits
}

/// Reads a field that a legacy peer leaves out.
#[expect(clippy::unnecessary_wraps, reason = "serde requires this signature")]
pub(crate) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// The upper 23 bits of a voter's nonce. Release 0.1.1 draws these bits at random.
const RELEASE_MARK: u64 = 0x2e_52b8;
const RELEASE_SHIFT: u32 = 41;
