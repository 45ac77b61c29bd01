//! The series of one histogram: their buckets, and the limit on their number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metrics::HistogramFn;

use super::GONE_SHOWN_FOR;
use super::recorder::{Labels, Sample};

/// The upper bounds of the buckets. Jobs take anything from a millisecond to hours.
const BOUNDS_S: [f64; 16] = [
    0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0,
    21600.0,
];
/// Beyond this many series, further queues share one for each set of their other labels.
const SERIES_MAX: usize = 200;
/// The label of those queues. No queue has this name.
const OTHER_QUEUES: &str = "*";

/// The series of one histogram.
#[derive(Default)]
pub(super) struct Family(BTreeMap<Labels, Series>);

struct Series {
    buckets: Arc<Buckets>,
    /// When the library was last seen to have a handle on it.
    used_at: Instant,
}

/// The counts of one series. Updates take no lock.
#[derive(Default)]
pub(super) struct Buckets {
    /// They are not cumulative, and the last one has no bound.
    counts: [AtomicU64; BOUNDS_S.len() + 1],
    sum_us: AtomicU64,
}

impl Family {
    pub(super) fn register(&mut self, now: Instant, mut labels: Labels) -> Arc<Buckets> {
        if !self.0.contains_key(&labels) {
            self.drop_unused(now);
            if self.0.len() >= SERIES_MAX
                && let Some((_, queue)) = labels.iter_mut().find(|(label, _)| label == "queue")
            {
                OTHER_QUEUES.clone_into(queue);
            }
        }
        let series = self.0.entry(labels).or_insert_with(|| Series {
            buckets: Arc::default(),
            used_at: now,
        });
        series.used_at = now;
        Arc::clone(&series.buckets)
    }

    /// Drops the series that have this label.
    pub(super) fn forget(&mut self, label: &(String, String)) {
        self.0.retain(|labels, _| !labels.contains(label));
    }

    pub(super) fn samples(&mut self, now: Instant) -> Vec<Sample> {
        self.drop_unused(now);
        let all = self.0.iter();
        all.flat_map(|(labels, series)| series.buckets.samples(labels))
            .collect()
    }

    fn drop_unused(&mut self, now: Instant) {
        self.0.retain(|_, series| {
            if Arc::strong_count(&series.buckets) > 1 {
                series.used_at = now;
            }
            now < series.used_at + GONE_SHOWN_FOR
        });
    }
}

impl Buckets {
    fn samples(&self, labels: &Labels) -> Vec<Sample> {
        let bounds = BOUNDS_S.iter().map(f64::to_string);
        let mut samples = Vec::new();
        let mut count = 0;
        for (bound, own) in bounds.chain(["+Inf".to_owned()]).zip(&self.counts) {
            count += own.load(Ordering::Relaxed);
            samples.push(Sample {
                suffix: "_bucket",
                labels: [&labels[..], &[("le".to_owned(), bound)]].concat(),
                value: count as f64,
            });
        }
        let sum_s = self.sum_us.load(Ordering::Relaxed) as f64 / 1e6;
        let totals = [("_sum", sum_s), ("_count", count as f64)];
        samples.extend(totals.map(|(suffix, value)| Sample {
            suffix,
            labels: labels.clone(),
            value,
        }));
        samples
    }
}

impl HistogramFn for Buckets {
    fn record(&self, seconds: f64) {
        let bucket = BOUNDS_S.partition_point(|bound| *bound < seconds);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        (self.sum_us).fetch_add((seconds * 1e6) as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(name: impl ToString) -> Labels {
        vec![("queue".to_owned(), name.to_string())]
    }

    #[test]
    fn buckets_are_cumulative_and_include_their_bounds() {
        let buckets = Buckets::default();
        for seconds in [0.0, 0.25, 0.5, 100_000.0] {
            buckets.record(seconds);
        }
        let samples = buckets.samples(&Vec::new());
        let values = Vec::from_iter(samples.iter().map(|sample| sample.value));
        assert_eq!(values[..6], [1.0, 1.0, 1.0, 1.0, 2.0, 3.0]);
        assert_eq!(values[15..], [3.0, 4.0, 100_000.75, 4.0]);
    }

    #[test]
    fn queues_beyond_the_limit_share_a_series_until_unused_ones_are_dropped() {
        let mut family = Family::default();
        let mut now = Instant::now();
        let _in_use = family.register(now, queue("busy"));
        for round in 0..2 {
            for number in 0..3 * SERIES_MAX {
                let buckets = family.register(now, queue(format!("{round}-{number}")));
                buckets.record(1.0);
            }
            assert_eq!(family.0.len(), SERIES_MAX + 1);
            let shared = family.0[&queue(OTHER_QUEUES)].buckets.samples(&Vec::new());
            assert_eq!(shared.last().unwrap().value, (2 * SERIES_MAX + 1) as f64);
            now += GONE_SHOWN_FOR;
            family.samples(now);
            assert_eq!(Vec::from_iter(family.0.keys()), [&queue("busy")]);
        }
    }
}
