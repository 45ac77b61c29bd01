//! Durations in an HdrHistogram, which travels between processes as JSON.

use serde::{Deserialize, Serialize};

/// Durations in nanoseconds, to three significant digits.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Counts", into = "Counts")]
pub(crate) struct Histogram(hdrhistogram::Histogram<u64>);

/// Each recorded duration, and how often it occurred.
type Counts = Vec<(u64, u64)>;

impl Histogram {
    #[inline]
    pub(crate) fn record(&mut self, ns: u64) {
        self.0.record(ns).expect(GROWS);
    }

    /// Adds what another process has recorded.
    pub(crate) fn merge(&mut self, other: &Histogram) {
        self.0.add(&other.0).expect(GROWS);
    }

    /// The duration within which this part of all (0.5 is the half) lies; 0 if there is none.
    pub(crate) fn quantile_ns(&self, part: f64) -> f64 {
        self.0.value_at_quantile(part) as f64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Default for Histogram {
    fn default() -> Self {
        Histogram(hdrhistogram::Histogram::new(3).expect("up to five digits are allowed"))
    }
}

impl From<Counts> for Histogram {
    fn from(counts: Counts) -> Self {
        let mut histogram = Histogram::default();
        for (ns, count) in counts {
            histogram.0.record_n(ns, count).expect(GROWS);
        }
        histogram
    }
}

impl From<Histogram> for Counts {
    fn from(histogram: Histogram) -> Self {
        let recorded = histogram.0.iter_recorded();
        Vec::from_iter(recorded.map(|step| (step.value_iterated_to(), step.count_at_value())))
    }
}

const GROWS: &str = "the histogram grows to hold any duration";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_round_trip_through_json() {
        let mut odd = Histogram::default();
        let mut even = Histogram::default();
        for ns in 1..=100_000u64 {
            if ns % 2 == 1 { &mut odd } else { &mut even }.record(ns);
        }
        let json = serde_json::to_string(&odd).expect("it can be written");
        even.merge(&serde_json::from_str(&json).expect("it can be read"));
        assert_eq!(even.0.len(), 100_000);
        for (part, ns) in [(0.5, 50_000.0), (0.99, 99_000.0), (1.0, 100_000.0)] {
            let quantile = even.quantile_ns(part);
            assert!((quantile / ns - 1.0).abs() < 0.001, "{part}: {quantile}");
        }
        assert_eq!(Histogram::default().quantile_ns(0.5), 0.0);
    }
}
