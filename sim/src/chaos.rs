//! Random partitions, crashes and pauses, and the search for the fewest of them that still fail a test.
//!
//! All faults of one call are drawn before the first begins, so leaving one out changes no other.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::Sim;
use crate::random::{Purpose, Stream};

/// The random faults of one run.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// The numbers of the faults that happen; `None` for all.
    only: Option<BTreeSet<usize>>,
    record: Mutex<Record>,
}

#[derive(Debug, Default)]
struct Record {
    calls: u64,
    drawn: usize,
    begun: Vec<Fault>,
}

/// One fault, with its times since the start of the run.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    /// Counts the faults that the run has drawn, from 1.
    pub(crate) number: usize,
    kind: Kind,
    from: Duration,
    until: Duration,
}

/// What the faults of one call have in common. One kind of fault can hide the bugs that another would reveal (swarm testing: Groce and others, ISSTA 2012).
struct Style {
    families: Vec<Family>,
    /// Whether each fault waits for the end of the last one, so that the program has recovered and has something to lose.
    is_serial: bool,
    /// The longest pause before the next fault.
    gap_ms_max: u64,
    length_ms: RangeInclusive<u64>,
}

#[derive(Clone, Copy)]
enum Family {
    Network,
    Crash,
    Pause,
}

#[derive(Clone, Debug)]
enum Kind {
    Partition(Vec<usize>, Vec<usize>),
    Cut { from: usize, to: usize },
    Crash(usize),
    Pause(usize),
}

impl Sim {
    /// Injects random partitions, crashes and pauses for this long, and then heals everything.
    ///
    /// Only the processes at `places` crash and pause. Partitions divide all places.
    /// The seed decides which of these kinds occur, and whether faults overlap.
    /// After a crash, `restart` is called with the place, and has to start its program again.
    ///
    /// If the test fails, [`check()`](crate::check()) leaves out as many faults as it can, and prints the others.
    ///
    /// ```
    /// # use rolecast_sim::{Check, secs};
    /// async fn program(builder: rolecast::NodeBuilder) {
    ///     builder.start().await.unwrap().closed().await;
    /// }
    ///
    /// # Check::new().seeds(0..1).run(|sim| async move {
    /// let start = |place| sim.spawn(place, program(sim.builder_at(place)));
    /// (0..3).for_each(start);
    /// sim.chaos(0..3, secs(20), start).await;
    /// # });
    /// ```
    ///
    /// Not cancel safe: the faults that have begun stay.
    ///
    /// # Panics
    /// If nothing was ever started at one of the places.
    pub async fn chaos(
        &self,
        places: impl IntoIterator<Item = usize>,
        duration: Duration,
        mut restart: impl FnMut(usize),
    ) {
        let victims: Vec<usize> = places.into_iter().collect();
        for &place in &victims {
            self.slot(place);
        }
        let end = self.now() + duration;
        let plan = self.faults().draw(self, &victims, end);
        let starts = plan.iter().map(|fault| (fault.from, true, fault));
        let ends = plan.iter().map(|fault| (fault.until, false, fault));
        let mut steps: Vec<_> = starts.chain(ends).collect();
        steps.sort_by_key(|&(at, begins, _)| (at, begins));
        let mut outages = BTreeMap::new();
        for (at, begins, fault) in steps {
            self.sleep(at.saturating_sub(self.now())).await;
            if begins {
                self.faults().record().begun.push(fault.clone());
            }
            match (&fault.kind, begins) {
                (Kind::Partition(one, other), true) => {
                    outages.insert(fault.number, self.partition(one.clone(), other.clone()));
                }
                (&Kind::Cut { from, to }, true) => {
                    outages.insert(fault.number, self.cut(from, to));
                }
                (Kind::Partition(..) | Kind::Cut { .. }, false) => {
                    self.mend(outages[&fault.number]);
                }
                (&Kind::Crash(place), true) => self.crash(place),
                (&Kind::Crash(place), false) => restart(place),
                (&Kind::Pause(place), true) => self.pause(place),
                (&Kind::Pause(place), false) => self.resume(place),
            }
        }
        self.sleep(end.saturating_sub(self.now())).await;
        self.heal();
    }
}

impl Faults {
    pub(crate) fn new(only: Option<BTreeSet<usize>>) -> Self {
        Faults {
            only,
            record: Mutex::default(),
        }
    }

    /// The faults that have begun, in order.
    pub(crate) fn begun(&self) -> Vec<Fault> {
        self.record().begun.clone()
    }

    /// Draws the faults from this moment until `end`, and returns those that are to happen.
    fn draw(&self, sim: &Sim, victims: &[usize], end: Duration) -> Vec<Fault> {
        let mut record = self.record();
        record.calls += 1;
        let mut stream = Stream::new(sim.seed(), Purpose::Faults, record.calls);
        let mut plan: Vec<Fault> = Vec::new();
        let mut from = sim.now();
        let style = Style::draw(&mut stream, sim.places(), victims.len());
        loop {
            if let Some(last) = plan.last().filter(|_| style.is_serial) {
                from = from.max(last.until);
            }
            from += Duration::from_millis(stream.between(1, style.gap_ms_max));
            if from >= end {
                break;
            }
            let is_down = |place: usize| {
                let mut lasting = plan.iter().filter(|fault| fault.until >= from);
                lasting.any(|fault| fault.kind.victim() == Some(place))
            };
            let up: Vec<usize> = victims.iter().copied().filter(|&p| !is_down(p)).collect();
            let family = *stream.pick(&style.families);
            let Some(kind) = Kind::draw(&mut stream, family, sim.places(), &up) else {
                continue;
            };
            let length_ms = stream.magnitude(*style.length_ms.start(), *style.length_ms.end());
            record.drawn += 1;
            plan.push(Fault {
                number: record.drawn,
                kind,
                from,
                until: end.min(from + Duration::from_millis(length_ms)),
            });
        }
        if let Some(only) = &self.only {
            plan.retain(|fault| only.contains(&fault.number));
        }
        plan
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Style {
    fn draw(stream: &mut Stream, places: usize, victims: usize) -> Self {
        let mut families = vec![Family::Network, Family::Crash, Family::Pause];
        stream.shuffle(&mut families);
        families.sort_by_key(|family| match family {
            Family::Network => places < 2,
            Family::Crash | Family::Pause => victims == 0,
        });
        families.truncate(*stream.pick(&[1, 2, 3]));
        Style {
            families,
            is_serial: stream.percent(60),
            gap_ms_max: *stream.pick(&GAPS_MS_MAX),
            length_ms: stream.pick(&LENGTHS_MS).clone(),
        }
    }
}

impl Kind {
    /// `None` if the kind that was drawn needs more places, or more processes that are up.
    fn draw(stream: &mut Stream, family: Family, places: usize, up: &[usize]) -> Option<Self> {
        let mut one: Vec<usize> = (0..places).collect();
        stream.shuffle(&mut one);
        match family {
            Family::Network if places > 1 && stream.percent(70) => {
                let mut other = one.split_off(1 + stream.index(places - 1));
                one.sort_unstable();
                other.sort_unstable();
                Some(Kind::Partition(one, other))
            }
            Family::Network if places > 1 => Some(Kind::Cut {
                from: one[0],
                to: one[1],
            }),
            Family::Crash if !up.is_empty() => Some(Kind::Crash(*stream.pick(up))),
            Family::Pause if !up.is_empty() => Some(Kind::Pause(*stream.pick(up))),
            _ => None,
        }
    }

    fn victim(&self) -> Option<usize> {
        match *self {
            Kind::Crash(place) | Kind::Pause(place) => Some(place),
            Kind::Partition(..) | Kind::Cut { .. } => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, until] = [self.from, self.until].map(|time| time.as_secs_f64());
        write!(f, "{from:9.3}s to {until:.3}s: ")?;
        match &self.kind {
            Kind::Partition(one, other) => write!(f, "partition between {one:?} and {other:?}"),
            Kind::Cut { from, to } => write!(f, "no traffic from place {from} to place {to}"),
            Kind::Crash(place) => write!(f, "crash of place {place}"),
            Kind::Pause(place) => write!(f, "pause of place {place}"),
        }
    }
}

/// Leaves out faults for as long as the test still fails, large groups first. In the end, no single fault can be left out.
///
/// `fails` runs the test with the given faults, and if it fails returns those that had begun.
pub(crate) fn shrink(
    mut faults: Vec<Fault>,
    mut fails: impl FnMut(BTreeSet<usize>) -> Option<Vec<Fault>>,
) -> Vec<Fault> {
    let mut group = faults.len();
    while group > 0 {
        let count = faults.len();
        let mut first = 0;
        while first < faults.len() {
            let kept = faults[..first]
                .iter()
                .chain(faults.iter().skip(first + group));
            match fails(kept.map(|fault| fault.number).collect()) {
                Some(fewer) => faults = fewer,
                None => first += group,
            }
        }
        if group > 1 || faults.len() == count {
            group /= 2;
        }
    }
    faults
}

const GAPS_MS_MAX: [u64; 2] = [2_000, 8_000];
/// In some runs a fault lasts from a few round trips to half a minute. In the others it outlasts a lease, and often the detection of a failure.
const LENGTHS_MS: [RangeInclusive<u64>; 2] = [128..=32_767, 4_096..=16_383];
