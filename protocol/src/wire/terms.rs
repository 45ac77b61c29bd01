//! What the head of a call or a batch tells the receiver besides the headers.

use std::hash::Hasher;
use std::time::Duration;

use rolecast_membership::Time;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::api::mode::SlowMembers;

/// What a holder is told about a call besides its content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallTerms {
    pub(crate) time_left: TimeLeft,
    /// The hash of its sticky key; 0 if it has none.
    pub(crate) sticky_key: u32,
    /// Whether it is a one-way message whose sender has named the node.
    pub(crate) is_for_this_node: bool,
    /// Whether its answer should [overtake](crate::link::express) data.
    pub(crate) is_urgent: bool,
}

/// What a member is told about a batch besides its content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchTerms {
    pub(crate) slow: Policy,
    /// Only for a request.
    pub(crate) time_left: TimeLeft,
    /// Whether the sender of a request wants each subscription's answer.
    pub(crate) wants_each: bool,
    /// With `KeepLast`, a [`key_hash`] for each message, up to the last one that has a key.
    pub(crate) key_hashes: Vec<[u8; KEY_HASH_BYTES]>,
}

/// The milliseconds until a deadline, rounded up; 0 if there is none, or it is weeks away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeLeft(pub(crate) u32);

/// A flow's [`SlowMembers`], with a bounded delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Policy {
    #[default]
    WaitUnlessStuck,
    Wait,
    KeepLast,
    Evict {
        after_ms: u32,
    },
}

impl TimeLeft {
    #[inline]
    pub(crate) fn until(deadline: Time, now: Time) -> Self {
        let left_us = deadline.as_micros().saturating_sub(now.as_micros());
        TimeLeft(u32::try_from(left_us.div_ceil(1_000).max(1)).unwrap_or(0))
    }

    /// The deadline at a receiver. It is later than the sender's by the time that the frame took.
    #[inline]
    pub(crate) fn deadline(self, now: Time) -> Option<Time> {
        let left_us = u64::from(self.0) * 1_000;
        (left_us > 0).then(|| Time::from_micros(now.as_micros().saturating_add(left_us)))
    }
}

impl From<SlowMembers> for Policy {
    #[inline]
    fn from(slow: SlowMembers) -> Self {
        match slow {
            SlowMembers::WaitUnlessStuck => Policy::WaitUnlessStuck,
            SlowMembers::Wait => Policy::Wait,
            SlowMembers::KeepLast => Policy::KeepLast,
            SlowMembers::Evict { after } => Policy::Evict {
                after_ms: u32::try_from(after.as_millis()).unwrap_or(u32::MAX),
            },
        }
    }
}

impl From<Policy> for SlowMembers {
    #[inline]
    fn from(policy: Policy) -> Self {
        match policy {
            Policy::WaitUnlessStuck => SlowMembers::WaitUnlessStuck,
            Policy::Wait => SlowMembers::Wait,
            Policy::KeepLast => SlowMembers::KeepLast,
            Policy::Evict { after_ms } => SlowMembers::Evict {
                after: Duration::from_millis(after_ms.into()),
            },
        }
    }
}

/// Stands for a key at the receivers, which only compare keys.
pub(crate) fn key_hash(key: &[u8]) -> [u8; KEY_HASH_BYTES] {
    if key.is_empty() {
        return [0; KEY_HASH_BYTES];
    }
    let mut hasher = SipHasher13::new();
    hasher.write(key);
    hasher.finish().to_le_bytes()
}

/// The [`CallTerms::sticky_key`] of a key.
pub(crate) fn sticky_key(key: &[u8]) -> u32 {
    (u64::from_le_bytes(key_hash(key)) as u32).max(1)
}

pub(crate) const KEY_HASH_BYTES: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receivers_deadline_is_never_early() {
        let now = Time::from_micros(5_000);
        let deadline = |at_us| TimeLeft::until(Time::from_micros(at_us), now).deadline(now);
        assert_eq!(deadline(7_001), Some(Time::from_micros(8_000)));
        assert_eq!(deadline(0), Some(Time::from_micros(6_000)));
        assert_eq!(deadline(u64::MAX), None);
    }

    #[test]
    fn policies_round_trip() {
        let evict = |ms| SlowMembers::Evict {
            after: Duration::from_millis(ms),
        };
        for slow in [
            SlowMembers::Wait,
            SlowMembers::KeepLast,
            evict(0),
            evict(900),
        ] {
            assert_eq!(SlowMembers::from(Policy::from(slow)), slow);
        }
    }
}
