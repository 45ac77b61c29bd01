//! The clock of one machine: it runs too fast or too slow.

use rolecast_membership::Time;

/// True time, in microseconds since the run began.
pub(crate) type Instant = u64;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    offset: u64,
    /// How much it shows when a thousand microseconds have passed.
    per_mille: u64,
}

impl Clock {
    pub(crate) fn new(offset: u64, per_mille: u64) -> Self {
        Clock { offset, per_mille }
    }

    /// What it shows.
    pub(crate) fn at(self, now: Instant) -> Time {
        Time::from_micros(self.offset + now * self.per_mille / 1_000)
    }

    /// When it will show this.
    pub(crate) fn shows(self, time: Time) -> Instant {
        let passed = time.as_micros().saturating_sub(self.offset);
        (passed * 1_000).div_ceil(self.per_mille)
    }
}
