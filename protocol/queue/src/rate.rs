//! The rate limit and the throughput of a queue.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rolecast_membership::Time;

/// Jobs may start this much early, so that the rate is reached even if they arrive in bursts.
const BURST_TOLERANCE: Duration = Duration::from_millis(50);
/// Longer intervals are clamped to this one.
const INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Limits the rate at which jobs start.
///
/// Each job moves the time of the next one on by the interval: the generic cell rate algorithm (ITU-T I.371).
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// How many workers ask for each interval. The longest one applies.
    intervals: BTreeMap<Duration, usize>,
    /// When the last job was due.
    last: Option<Time>,
}

impl RateLimiter {
    /// Replaces the interval that one worker asks for.
    pub fn replace(&mut self, before: Option<Duration>, after: Option<Duration>) {
        if let Some(after) = after {
            *self.intervals.entry(after).or_default() += 1;
        }
        if let Some(Entry::Occupied(mut workers)) = before.map(|of| self.intervals.entry(of)) {
            *workers.get_mut() -= 1;
            if *workers.get() == 0 {
                workers.remove();
            }
        }
    }

    /// Whether any worker limits the rate.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        !self.intervals.is_empty()
    }

    fn interval(&self) -> Duration {
        let longest = self.intervals.last_key_value();
        longest.map_or(Duration::ZERO, |(interval, _)| INTERVAL_MAX.min(*interval))
    }

    /// When the next job may begin.
    #[must_use]
    pub fn next(&self) -> Time {
        let last = self.last.filter(|_| self.is_limited());
        let due = last.map_or(Time::ZERO, |last| last + self.interval());
        Time::ZERO + due.since(Time::ZERO).saturating_sub(BURST_TOLERANCE)
    }

    /// Counts a job that starts.
    pub fn take(&mut self, now: Time) {
        let due = self.last.map_or(now, |last| last + self.interval());
        self.last = Some(due.max(now));
    }

    /// Counts jobs that have started under another limiter of the same queue, since an earlier count.
    ///
    /// More than the rate allows for that time have started before the limit was set, and do not count.
    pub fn take_many(&mut self, since: Time, now: Time, count: u64) {
        if let Some(further) = count.checked_sub(1) {
            self.take(now);
            let further = u32::try_from(further).unwrap_or(u32::MAX);
            let debt = self.interval().saturating_mul(further);
            let debt = debt.min(now.since(since) + BURST_TOLERANCE);
            self.last = self.last.map(|last| last + debt);
        }
    }

    /// Refunds a job that was counted but did not start.
    pub fn refund(&mut self) {
        let since_start = |last: Time| last.since(Time::ZERO).checked_sub(self.interval());
        self.last = self.last.and_then(since_start).map(|at| Time::ZERO + at);
    }
}

/// The window over which ended jobs are counted, in seconds.
const SECONDS: u64 = 10;

/// Counts the jobs that ended in the last [`SECONDS`].
#[derive(Debug, Default)]
pub(crate) struct Throughput {
    /// The second, and how many ended in it.
    seconds: VecDeque<(u64, u64)>,
}

impl Throughput {
    pub(crate) fn add(&mut self, now: Time, count: u64) {
        let second = now.as_micros() / 1_000_000;
        match self.seconds.back_mut() {
            Some((last, ended)) if *last == second => *ended = ended.saturating_add(count),
            _ => self.seconds.push_back((second, count)),
        }
        self.forget(second);
    }

    fn forget(&mut self, second: u64) {
        while self
            .seconds
            .front()
            .is_some_and(|(first, _)| first + SECONDS <= second)
        {
            self.seconds.pop_front();
        }
    }

    pub(crate) fn recent(&mut self, now: Time) -> u64 {
        self.forget(now.as_micros() / 1_000_000);
        let ended = self.seconds.iter().map(|(_, ended)| *ended);
        ended.fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_from_before_a_limit_do_not_hold_the_queue_up() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let mut rate_limiter = RateLimiter::default();
        rate_limiter.replace(None, Some(Duration::from_secs(1)));
        rate_limiter.take_many(at(10), at(15), 25_000);
        assert_eq!(rate_limiter.next(), at(21));
    }

    #[test]
    fn no_more_jobs_begin_than_the_rate_allows() {
        let mut rate_limiter = RateLimiter::default();
        let ms = |ms| Some(Duration::from_millis(ms));
        // The lowest rate of the workers that are left applies.
        for interval in [ms(500), ms(10), ms(1), None] {
            rate_limiter.replace(None, interval);
        }
        rate_limiter.replace(ms(500), None);
        let mut begun = 0;
        for ms in 0..10_000 {
            let now = Time::from_millis(1_000 + ms);
            while rate_limiter.next() <= now {
                rate_limiter.take(now);
                begun += 1;
            }
        }
        assert!((1_000..=1_006).contains(&begun), "{begun} in ten seconds");
    }

    #[test]
    fn what_ended_long_ago_does_not_count() {
        let mut ended = Throughput::default();
        ended.add(Time::from_millis(500), 30);
        ended.add(Time::from_millis(9_000), 20);
        assert_eq!(ended.recent(Time::from_millis(9_500)), 50);
        assert_eq!(ended.recent(Time::from_millis(11_000)), 20);
    }
}
