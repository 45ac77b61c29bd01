//! What a driver needs for timeouts that do not end a transfer that advances.

use std::time::Duration;

/// The time that a call has left whenever its transfer advances. It is small, because every call carries it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Renewal {
    left_ms: u16,
}

impl Renewal {
    /// The deadline is fixed.
    pub const NONE: Renewal = Renewal { left_ms: 0 };

    /// Leaves the call this much time, but at most 65 s.
    #[must_use]
    #[inline]
    pub fn of(left: Duration) -> Self {
        let left_ms = u16::try_from(left.as_millis()).unwrap_or(u16::MAX);
        Renewal { left_ms }
    }

    pub(crate) fn left(self) -> Duration {
        Duration::from_millis(self.left_ms.into())
    }
}

/// How far the slowest members of one of this node's flows are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowProgress {
    /// The last message for which the flow waits no longer.
    pub settled: u64,
    /// A number that rises while their programs read, even if that completes no batch.
    pub reads: u64,
    /// Whether those members have read all that has reached them, and more is on its way.
    pub is_in_transit: bool,
}

/// Fewer bytes take a quarter of a second at most on a link of 1 Mbit/s, and so do not explain a timeout.
pub const TRANSFER_BYTES_MIN: usize = 32 << 10;
