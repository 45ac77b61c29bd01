//! The last hour of this node's traffic, for the live page.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rolecast::internal::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::Instant;

use super::Losses;
use super::recorder::GLOBAL;
use crate::describe::{ms, unix_ms};

pub(crate) const INTERVAL: Duration = Duration::from_secs(5);
const SAMPLES_MAX: usize = 720;

/// The rates in each interval of the last hour.
#[derive(Debug, Default)]
pub(crate) struct Rates(Mutex<History>);

#[derive(Debug, Default)]
struct History {
    last: Option<(Instant, Totals)>,
    samples: VecDeque<RateSample>,
}

/// The counters from which a [`RateSample`] is computed.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    sent: u64,
    delivered: u64,
    requests: u64,
    internal_sent: u64,
    internal_delivered: u64,
    internal_requests: u64,
    skipped: u64,
}

/// The traffic per second in one interval, of this node and of its programs that use HTTP.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
pub(crate) struct RateSample {
    /// When the interval ended, in milliseconds since 1970.
    unix_ms: u64,
    /// Multicasts sent, as in `rolecast_messages_sent_total`.
    sent: f64,
    /// Messages received, as in `rolecast_messages_delivered_total`.
    delivered: f64,
    /// Requests and messages to one holder, as in `rolecast_calls_total`.
    requests: f64,
    /// The part of `sent` that is for internal roles.
    internal_sent: f64,
    /// The part of `delivered` that is for internal roles.
    internal_delivered: f64,
    /// The part of `requests` that is for internal roles, such as those of queues, keepers and electors.
    internal_requests: f64,
    /// Events that slow readers have missed.
    skipped: f64,
}

/// The history of rates, oldest first.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct RateHistory {
    /// The usual time between two samples.
    interval_ms: u64,
    samples: Vec<RateSample>,
}

impl Rates {
    /// Adds a sample, if the interval is over.
    pub(crate) fn sample(&self, losses: &Losses) {
        self.0.lock().record(Instant::now(), || Totals {
            sent: GLOBAL.total("rolecast_messages_sent_total"),
            delivered: GLOBAL.total("rolecast_messages_delivered_total"),
            requests: GLOBAL.total("rolecast_calls_total"),
            internal_sent: GLOBAL.total("rolecast_internal_messages_sent_total"),
            internal_delivered: GLOBAL.total("rolecast_internal_messages_delivered_total"),
            internal_requests: GLOBAL.total("rolecast_internal_calls_total"),
            skipped: losses.skipped.load(Ordering::Relaxed),
        });
    }

    /// The samples that are later than this time.
    pub(crate) fn since(&self, unix_ms: u64) -> RateHistory {
        let history = self.0.lock();
        let samples = history.samples.iter().copied();
        RateHistory {
            interval_ms: ms(INTERVAL),
            samples: samples.filter(|sample| sample.unix_ms > unix_ms).collect(),
        }
    }
}

impl History {
    fn record(&mut self, now: Instant, read: impl FnOnce() -> Totals) {
        // Its caller's timer may be a little early or late.
        let is_early = |at: Instant| now - at + Duration::from_millis(500) < INTERVAL;
        if self.last.is_some_and(|(at, _)| is_early(at)) {
            return;
        }
        let totals = read();
        let Some((at, before)) = self.last.replace((now, totals)) else {
            return;
        };
        let seconds = (now - at).as_secs_f64();
        let rate = |total: u64, before| {
            (total.saturating_sub(before) as f64 / seconds * 100.0).round() / 100.0
        };
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(RateSample {
            unix_ms: unix_ms(),
            sent: rate(totals.sent, before.sent),
            delivered: rate(totals.delivered, before.delivered),
            requests: rate(totals.requests, before.requests),
            internal_sent: rate(totals.internal_sent, before.internal_sent),
            internal_delivered: rate(totals.internal_delivered, before.internal_delivered),
            internal_requests: rate(totals.internal_requests, before.internal_requests),
            skipped: rate(totals.skipped, before.skipped),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_keeps_the_rates_of_the_last_hour() {
        let mut history = History::default();
        let began = Instant::now();
        let mut totals = Totals::default();
        for second in 0..=7_200 {
            totals.sent += if second <= 3_605 { 10 } else { 3 };
            history.record(began + Duration::from_secs(second), || totals);
        }
        let rates = Vec::from_iter(history.samples.iter().map(|sample| sample.sent));
        assert_eq!(rates, [&[10.0][..], &[3.0; 719]].concat());
    }
}
