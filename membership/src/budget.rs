//! A rate limit that allows short bursts (the generic cell rate algorithm of ITU-T I.371, annex A).

use std::time::Duration;

use crate::Time;

/// Time that actions use up, and that comes back as it passes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Budget {
    /// When all that was spent is paid off.
    paid_at: Time,
}

impl Budget {
    /// When the debt is down to `credit`, so that the next action is allowed.
    pub(crate) fn allows_at(&self, credit: Duration) -> Time {
        Time::ZERO + self.paid_at.since(Time::ZERO + credit)
    }

    /// Spends `cost` if the debt is at most `credit`; returns whether it did.
    pub(crate) fn spend(&mut self, now: Time, cost: Duration, credit: Duration) -> bool {
        let is_allowed = self.allows_at(credit) <= now;
        if is_allowed {
            self.paid_at = self.paid_at.max(now) + cost;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_action_for_each_cost() {
        let mut budget = Budget::default();
        let second = Duration::from_secs(1);
        let times = [9_000, 9_000, 9_000, 9_000, 9_999, 10_000, 10_000, 99_000];
        let allowed = times.map(|ms| budget.spend(Time::from_millis(ms), second, 2 * second));
        assert_eq!(allowed, [true, true, true, false, false, true, false, true]);
    }
}
