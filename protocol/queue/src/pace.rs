//! How many jobs a second begin, and how many ended lately.

use std::collections::VecDeque;
use std::time::Duration;

use rolecast_membership::Time;

/// Jobs may begin this much early, so that the rate is reached although they come in bursts.
const AHEAD: Duration = Duration::from_millis(50);

/// Limits how many jobs begin.
///
/// Each job moves the time of the next one on by its share of a second: the generic cell rate algorithm (ITU-T I.371).
#[derive(Debug, Default)]
pub(crate) struct Pace {
    per_second: Option<u32>,
    next: Time,
}

impl Pace {
    pub(crate) fn set(&mut self, per_second: Option<u32>) {
        self.per_second = per_second.map(|rate| rate.max(1));
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.per_second.is_some()
    }

    /// When the next job may begin.
    pub(crate) fn next(&self) -> Time {
        match self.per_second {
            Some(_) => {
                Time::from_micros((self.next.as_micros()).saturating_sub(AHEAD.as_micros() as u64))
            }
            None => Time::ZERO,
        }
    }

    /// A job begins.
    pub(crate) fn take(&mut self, now: Time) {
        if let Some(per_second) = self.per_second {
            self.next = self.next.max(now) + Duration::from_secs(1) / per_second;
        }
    }
}

/// The window over which ended jobs are counted, in seconds.
const SECONDS: u64 = 10;

/// How many jobs ended lately.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    /// The second, and how many ended in it.
    seconds: VecDeque<(u64, u64)>,
}

impl Ended {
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

    pub(crate) fn lately(&mut self, now: Time) -> u64 {
        self.forget(now.as_micros() / 1_000_000);
        let ended = self.seconds.iter().map(|(_, ended)| *ended);
        ended.fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_jobs_begin_than_the_rate_allows() {
        let mut pace = Pace::default();
        pace.set(Some(100));
        let mut begun = 0;
        for ms in 0..10_000 {
            let now = Time::from_millis(1_000 + ms);
            while pace.next() <= now {
                pace.take(now);
                begun += 1;
            }
        }
        assert!((1_000..=1_006).contains(&begun), "{begun} in ten seconds");
    }

    #[test]
    fn what_ended_long_ago_does_not_count() {
        let mut ended = Ended::default();
        ended.add(Time::from_millis(500), 30);
        ended.add(Time::from_millis(9_000), 20);
        assert_eq!(ended.lately(Time::from_millis(9_500)), 50);
        assert_eq!(ended.lately(Time::from_millis(11_000)), 20);
    }
}
