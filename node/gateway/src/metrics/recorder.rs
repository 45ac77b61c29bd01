//! Collects the counters, gauges and histograms that the library reports through the `metrics` facade.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use metrics::atomics::AtomicU64;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use rolecast::NodeId;
use rolecast::internal::{Mutex, label_jobs_by_queue};

use super::histograms;
use super::process::STARTED_AT;

/// The metrics of this process, once [`collect_metrics`] has installed it.
pub(crate) static GLOBAL: Registry = Registry::new();

/// Collects the metrics of all nodes of this process that start from here on, unless the program does so itself.
pub fn collect_metrics() {
    LazyLock::force(&STARTED_AT);
    // The recorder that was installed first stays.
    if metrics::set_global_recorder(&GLOBAL).is_ok() {
        label_jobs_by_queue();
    }
}

/// What a cell holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Counter,
    Gauge,
}

/// A metric with its present value for each set of labels.
pub(crate) struct Family {
    pub(crate) name: String,
    pub(crate) kind: &'static str,
    pub(crate) help: String,
    pub(crate) samples: Vec<Sample>,
}

/// One line of the text format.
pub(crate) struct Sample {
    /// What follows the name, in a histogram.
    pub(crate) suffix: &'static str,
    pub(crate) labels: Labels,
    pub(crate) value: f64,
}

impl Sample {
    /// The sample of a counter or a gauge.
    pub(crate) fn new(labels: Labels, value: f64) -> Self {
        Sample {
            suffix: "",
            labels,
            value,
        }
    }
}

/// The names and values of a sample's labels.
pub(crate) type Labels = Vec<(String, String)>;

/// All registered metrics. Updates go to the atomics, and take no lock.
pub(crate) struct Registry {
    cells: Mutex<Cells>,
    histograms: Mutex<BTreeMap<String, histograms::Family>>,
    helps: Mutex<BTreeMap<String, String>>,
    /// For each counter, the sum of the series that were dropped.
    forgotten: Mutex<BTreeMap<String, u64>>,
}

type Cells = BTreeMap<(String, Kind), BTreeMap<Labels, Arc<AtomicU64>>>;

impl Registry {
    pub(crate) const fn new() -> Self {
        Registry {
            cells: Mutex::new(BTreeMap::new()),
            histograms: Mutex::new(BTreeMap::new()),
            helps: Mutex::new(BTreeMap::new()),
            forgotten: Mutex::new(BTreeMap::new()),
        }
    }

    /// Reads all counters and gauges, then all histograms, each sorted by name.
    pub(crate) fn families(&self) -> Vec<Family> {
        let mut families = Vec::new();
        let mut add = |name: &String, kind, samples| {
            families.push(Family {
                name: name.clone(),
                kind,
                help: self.helps.lock().get(name).cloned().unwrap_or_default(),
                samples,
            });
        };
        for ((name, kind), series) in self.cells.lock().iter() {
            let (kind, value): (_, fn(u64) -> f64) = match kind {
                Kind::Counter => ("counter", |bits| bits as f64),
                Kind::Gauge => ("gauge", f64::from_bits),
            };
            let samples = series.iter().map(|(labels, cell)| {
                Sample::new(labels.clone(), value(cell.load(Ordering::Acquire)))
            });
            add(name, kind, samples.collect());
        }
        for (name, histogram) in self.histograms.lock().iter_mut() {
            add(name, "histogram", histogram.samples(Instant::now()));
        }
        families
    }

    /// Drops the series of a node that has ended.
    pub(crate) fn forget(&self, node: NodeId) {
        let label = ("node".to_owned(), node.to_string());
        for ((name, kind), series) in self.cells.lock().iter_mut() {
            let own = series.iter().filter(|(labels, _)| labels.contains(&label));
            if *kind == Kind::Counter {
                let sum: u64 = own.map(|(_, cell)| cell.load(Ordering::Acquire)).sum();
                *self.forgotten.lock().entry(name.clone()).or_default() += sum;
            }
            series.retain(|labels, _| !labels.contains(&label));
        }
        for family in self.histograms.lock().values_mut() {
            family.forget(&label);
        }
    }

    /// The sum of a counter over all nodes that this process has had.
    pub(crate) fn total(&self, name: &str) -> u64 {
        let cells = self.cells.lock();
        let series = cells.get(&(name.to_owned(), Kind::Counter));
        let cells = series.into_iter().flat_map(BTreeMap::values);
        let present: u64 = cells.map(|cell| cell.load(Ordering::Acquire)).sum();
        present + self.forgotten.lock().get(name).unwrap_or(&0)
    }

    fn cell(&self, key: &Key, kind: Kind) -> Arc<AtomicU64> {
        let mut cells = self.cells.lock();
        let series = cells.entry((key.name().to_owned(), kind)).or_default();
        Arc::clone(series.entry(labels_of(key)).or_default())
    }
}

impl Recorder for Registry {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.helps
            .lock()
            .insert(name.as_str().to_owned(), help.into_owned());
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.describe_counter(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.describe_counter(name, unit, help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.cell(key, Kind::Counter))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.cell(key, Kind::Gauge))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let mut histograms = self.histograms.lock();
        let family = histograms.entry(key.name().to_owned()).or_default();
        Histogram::from_arc(family.register(Instant::now(), labels_of(key)))
    }
}

fn labels_of(key: &Key) -> Labels {
    let labels = key.labels();
    let labels = labels.map(|label| (label.key().to_owned(), label.value().to_owned()));
    labels.collect()
}
