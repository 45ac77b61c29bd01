//! `report membership`: how soon a mesh knows of a crash, of a role or of itself after a split, how often it is wrong, and what it costs at rest.
//!
//! Every figure is measured for this project and for plain `foca`, in the same network and with the same faults; where others published one, it stands beside them.
//! Some take minutes and some hours, so that each row is printed as soon as it is there, and can be measured alone.

#[cfg(test)]
mod tests;

use std::io;
use std::time::{Duration, Instant};

use crate::reports::swarm::{
    self, Alarms, Detector, Grid, Own as Node, PlainFoca as Foca, RoleChanges, Slowness, Spread,
    crash_times, false_alarms, healing, idle_bytes, restarts,
};
use crate::reports::{Figure, Goal, Printer};

/// Plain `foca`, driven as its own example does.
type PlainFoca = Foca<true>;
/// This project's membership with its usual profile, and with the others.
type Own = Node<swarm::Lan>;
type Fast = Node<swarm::Fast>;
type Wan = Node<swarm::Wan>;

/// How much is measured.
#[derive(Clone, Copy)]
pub(crate) struct Extent<'a> {
    /// Small meshes and few trials, for a look.
    pub(crate) short: bool,
    /// How many seeds each cell of Lifeguard's grid is drawn from, at most five.
    pub(crate) seeds: u64,
    /// Only the rows whose names contain this are measured.
    pub(crate) only: Option<&'a str>,
    /// How many role changes are measured in a row, at most.
    pub(crate) changes: u64,
}

impl Extent<'_> {
    /// Measures a row if it is wanted, and says how long that took.
    fn row<T>(&self, name: &str, measure: impl FnOnce() -> io::Result<T>) -> io::Result<Option<T>> {
        if self.only.is_some_and(|only| !name.contains(only)) {
            return Ok(None);
        }
        let start = Instant::now();
        let measured = measure()?;
        anstream::eprintln!("{name}: {:.0} s", start.elapsed().as_secs_f64());
        Ok(Some(measured))
    }
}

/// Prints all rows that are wanted.
pub(crate) fn print(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    crashes(printer, extent)?;
    slow_nodes(printer, extent)?;
    roles(printer, extent)?;
    idle(printer, extent)?;
    heals(printer, extent)?;
    many_restarts(printer, extent)?;
    fast(printer, extent)?;
    wide(printer, extent)
}

/// One line for this project and one for what it is compared with.
struct Pair {
    what: String,
    n: u64,
    unit: &'static str,
    own: f64,
    plain: f64,
    goal: Goal,
}

impl Pair {
    fn print(self, printer: &mut Printer) -> io::Result<()> {
        let Pair { what, n, unit, .. } = self;
        printer.print(&Figure::new(what.clone(), n, self.own, unit).with(self.goal))?;
        printer.print(&Figure::new(
            format!("{what}: plain foca"),
            n,
            self.plain,
            unit,
        ))
    }
}

fn published(
    printer: &mut Printer,
    what: &str,
    by: &str,
    value: f64,
    unit: &'static str,
) -> io::Result<()> {
    printer.print(&Figure::new(
        format!("{what}: {by}, published"),
        1,
        value,
        unit,
    ))
}

fn crashes(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    let cases: &[(usize, u64, usize, f64)] = if extent.short {
        &[(32, 5, 2, 8.5)]
    } else {
        &[(100, 11, 3, 8.5), (1_000, 1, 11, 12.5)]
    };
    for &(size, meshes, crashes, goal) in cases {
        extent.row(&format!("crash: {size} nodes"), || {
            let own = crash_times::<Own>(size, meshes, crashes);
            let what = |what: &str| format!("crash known to all, {what}, {size} nodes");
            let n = own.len() as u64;
            let median = Figure::new(what("median"), n, quantile(&own, 50), "s");
            printer.print(&median.with(Goal::AtMost(goal)))?;
            printer.print(&Figure::new(what("longest"), n, quantile(&own, 100), "s"))?;
            let plain = crash_times::<PlainFoca>(size, meshes, crashes);
            for (name, percent) in [("median", 50), ("longest", 100)] {
                let what = format!("{}: plain foca", what(name));
                printer.print(&Figure::new(what, n, quantile(&plain, percent), "s"))?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Lifeguard's own grid, and the same with nodes that stall.
fn slow_nodes(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    let (size, slow, anomalies, seeds): (usize, &[usize], &[u64], u64) = if extent.short {
        (32, &[1, 8], &[16], 1)
    } else {
        (128, &[1, 4, 8, 16, 32], &[8, 16, 33], extent.seeds.min(5))
    };
    for (slowness, title) in [(Slowness::Deaf, "deaf"), (Slowness::Stopped, "stopped")] {
        let mut own = Alarms::default();
        let mut plain = Alarms::default();
        let mut runs = 0;
        for (&slow, &anomaly) in slow
            .iter()
            .flat_map(|s| anomalies.iter().map(move |a| (s, a)))
        {
            let name = format!("{slow} of {size} {title} for {anomaly} s");
            let cell = extent.row(&format!("slow: {name}"), || {
                let grid = |seed| Grid {
                    size,
                    slow,
                    slowness,
                    anomaly: Duration::from_secs(anomaly),
                    time: GRID_TIME,
                    seed,
                };
                let own = sum((0..seeds).map(|seed| false_alarms::<Own>(grid(seed))));
                let plain = sum((0..seeds).map(|seed| false_alarms::<PlainFoca>(grid(seed))));
                print_cell(printer, &name, seeds, own, plain)?;
                Ok((own, plain))
            })?;
            if let Some((own_here, plain_here)) = cell {
                own += own_here;
                plain += plain_here;
                runs += seeds;
            }
        }
        if runs > 0 {
            let title = format!("nodes among {size} {title}");
            alarms(printer, &title, runs, own, plain)?;
        }
    }
    Ok(())
}

fn sum(alarms: impl Iterator<Item = Alarms>) -> Alarms {
    alarms.fold(Alarms::default(), |mut sum, alarms| {
        sum += alarms;
        sum
    })
}

/// One cell of the grid; the goals are for all of them together.
fn print_cell(
    printer: &mut Printer,
    name: &str,
    seeds: u64,
    own: Alarms,
    plain: Alarms,
) -> io::Result<()> {
    for (whose, alarms) in [("", own), (": plain foca", plain)] {
        for (what, count) in [
            ("false alarms", alarms.healthy),
            ("false alarms at healthy nodes", alarms.among_healthy),
            ("slow ones declared down", alarms.slow),
        ] {
            let what = format!("{name}: {what}{whose}");
            printer.print(&Figure::new(what, seeds, count as f64, "times"))?;
        }
    }
    Ok(())
}

fn alarms(
    printer: &mut Printer,
    title: &str,
    runs: u64,
    own: Alarms,
    plain: Alarms,
) -> io::Result<()> {
    let count = |what: &str, own: u64, plain: u64, goal: f64| Pair {
        what: format!("{title}: {what}"),
        n: runs,
        unit: "alarms",
        own: own as f64,
        plain: plain as f64,
        goal: Goal::AtMost(goal),
    };
    let goal = (plain.healthy as f64 * 0.005).floor();
    count("false alarms", own.healthy, plain.healthy, goal).print(printer)?;
    let own_there = own.among_healthy;
    let plain_there = plain.among_healthy;
    count("false alarms at healthy nodes", own_there, plain_there, 0.0).print(printer)?;
    if plain.healthy > 0 {
        let what = format!("{title}: false alarms in hundred of plain foca's");
        let value = 100.0 * own.healthy as f64 / plain.healthy as f64;
        printer.print(&Figure::new(what.clone(), runs, value, "%").with(Goal::AtMost(0.5)))?;
        published(printer, &what, "Lifeguard of SWIM", 1.53, "%")?;
    }
    // No goal: a node that is blocked for half a minute is rightly declared down.
    for (whose, alarms) in [("", own.slow), (": plain foca", plain.slow)] {
        let what = format!("{title}: slow ones declared down{whose}");
        printer.print(&Figure::new(what, runs, alarms as f64, "times"))?;
    }
    Ok(())
}

fn roles(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    /// Nodes, loss, how many changes at once, trials, goal, and what Serf's simulator says.
    type Case = (usize, u32, usize, u64, f64, Option<f64>);
    let cases: &[Case] = if extent.short {
        &[(32, 0, 1, 200, 0.8, None), (32, 25, 1, 200, 1.5, None)]
    } else {
        &[
            (100, 0, 1, 10_000, 0.8, None),
            (1_000, 0, 1, 500, 1.0, None),
            (1_000, 0, 10, 10_000, 1.0, None),
            (100, 25, 1, 1_000, 1.5, Some(2.6)),
            (1_000, 25, 1, 100, 2.0, Some(3.0)),
        ]
    };
    for &(size, loss, at_once, trials, goal, serf) in cases {
        let trials = trials.min(extent.changes);
        let several = match at_once {
            1 => String::new(),
            _ => format!(", {at_once} a second"),
        };
        let mesh = format!("{size} nodes, {loss} % lost{several}");
        extent.row(&format!("role: {mesh}"), || {
            let what = |what: &str| format!("role known to all, {what}, {mesh}");
            let own = spread::<Own>(size, loss, at_once, trials);
            let median = Figure::new(what("median"), trials, quantile(&own.times, 50), "s");
            printer.print(&median.with(Goal::AtMost(goal)))?;
            if let Some(serf) = serf {
                published(printer, &what("median"), "Serf's simulator", serf, "s")?;
            }
            let longest = quantile(&own.times, 100);
            printer.print(&Figure::new(what("longest"), trials, longest, "s"))?;
            let missed = Figure::new(what("missed"), trials, own.missed as f64, "changes");
            printer.print(&missed.with(Goal::AtMost(0.0)))?;
            // The trial waits a minute for each change that a node misses.
            let trials = trials.min(PLAIN_ROLES_MAX);
            let plain = spread::<PlainFoca>(size, loss, at_once, trials);
            let name = format!("{}: plain foca", what("median"));
            let median = quantile(&plain.times, 50);
            printer.print(&Figure::new(name, trials, median, "s"))?;
            let name = format!("{}: plain foca", what("missed"));
            printer.print(&Figure::new(name, trials, plain.missed as f64, "changes"))
        })?;
    }
    Ok(())
}

/// Measures how role changes spread, and prints its progress.
fn spread<D: Detector>(size: usize, loss: u32, at_once: usize, trials: u64) -> Spread {
    let mut changes = RoleChanges::<D>::new(size, loss, at_once);
    let mut spread = Spread::default();
    for done in (0..trials).step_by(ROLES_AT_ONCE) {
        spread += changes.measure((trials - done).min(ROLES_AT_ONCE as u64));
        let known = spread.times.len();
        let missed = spread.missed;
        let median = quantile(&spread.times, 50);
        anstream::eprintln!("{known} changes known after {median:.2} s, {missed} missed");
    }
    spread
}

fn idle(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    let sizes: &[usize] = if extent.short { &[32] } else { &[100, 1_000] };
    for &size in sizes {
        extent.row(&format!("idle: {size} nodes"), || {
            let pair = Pair {
                what: format!("idle, sent by each of {size} nodes"),
                n: size as u64,
                unit: "bytes/s",
                own: idle_bytes::<Own>(size),
                plain: idle_bytes::<PlainFoca>(size),
                goal: Goal::AtMost(150.0),
            };
            pair.print(printer)
        })?;
    }
    Ok(())
}

fn heals(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    let cases: &[(usize, usize, u64, f64)] = if extent.short {
        &[(2, 1, 5, 5.0), (16, 1, 3, 2.0), (16, 8, 3, 10.0)]
    } else {
        &[(2, 1, 21, 5.0), (50, 1, 11, 2.0), (1_000, 500, 1, 10.0)]
    };
    for &(size, smaller, seeds, goal) in cases {
        extent.row(&format!("heal: {smaller} of {size} nodes"), || {
            heal::<Own>(printer, "", size, smaller, seeds, Some(goal))?;
            heal::<PlainFoca>(printer, ": plain foca", size, smaller, seeds, None)
        })?;
    }
    Ok(())
}

fn heal<D: Detector>(
    printer: &mut Printer,
    whose: &str,
    size: usize,
    smaller: usize,
    seeds: u64,
    goal: Option<f64>,
) -> io::Result<()> {
    let healed: Vec<_> = (0..seeds)
        .map(|seed| healing::<D>(size, smaller, SPLIT_TIME, seed))
        .collect();
    let mut times: Vec<Duration> = healed.iter().filter_map(|healing| healing.time).collect();
    times.sort_unstable();
    let never = healed.len() - times.len();
    let renewed = healed.iter().map(|healing| healing.renewed).max();
    let of = |what: &str| format!("{smaller} of {size} apart for ten minutes: {what}{whose}");
    if !times.is_empty() {
        let time = Figure::new(of("until all know all"), seeds, quantile(&times, 50), "s");
        printer.print(&match goal {
            Some(goal) => time.with(Goal::AtMost(goal)),
            None => time,
        })?;
    }
    for (what, value, most) in [
        ("never healed", never as f64, 0.0),
        (
            "had to renew, at most",
            renewed.unwrap_or(0) as f64,
            smaller as f64,
        ),
    ] {
        let figure = Figure::new(of(what), seeds, value, "");
        printer.print(&match goal {
            Some(_) => figure.with(Goal::AtMost(most)),
            None => figure,
        })?;
    }
    Ok(())
}

/// Three in ten restart within a minute, each with its key.
fn many_restarts(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    let (size, count, seeds) = if extent.short {
        (32, 10, 1)
    } else {
        (200, 60, 3)
    };
    extent.row(&format!("restart: {count} of {size} nodes"), || {
        restart(printer, size, count, seeds)
    })?;
    Ok(())
}

fn restart(printer: &mut Printer, size: usize, count: usize, seeds: u64) -> io::Result<()> {
    let trials = (0..seeds).map(|seed| restarts::<Own>(size, count, RESTART_TIME, seed));
    let trials: Vec<_> = trials.collect();
    let of = |what: &str| format!("{count} of {size} restart within a minute: {what}");
    let slowest = trials.iter().map(|trial| trial.time).max();
    let never = trials.iter().filter(|trial| trial.time.is_none()).count();
    let alarms: u64 = trials.iter().map(|trial| trial.alarms).sum();
    let renewed: u64 = trials.iter().map(|trial| trial.renewed).sum();
    let remembered = trials.iter().map(|trial| trial.remembered).max();
    if let Some(Some(slowest)) = slowest.filter(|_| never == 0) {
        let what = of("until all know all after the last, at most");
        printer.print(&Figure::new(what, seeds, slowest.as_secs_f64(), "s"))?;
    }
    for (what, value, most) in [
        ("views that did not converge", never as f64, 0.0),
        ("declared down", alarms as f64, 0.0),
        ("had to renew", renewed as f64, 0.0),
        (
            "others that a node remembers at most",
            remembered.unwrap_or(0) as f64,
            size as f64 - 1.0,
        ),
    ] {
        let figure = Figure::new(of(what), seeds, value, "");
        printer.print(&figure.with(Goal::AtMost(most)))?;
    }
    Ok(())
}

/// The profile for fast detection: how soon, how often wrong, and at what cost.
fn fast(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    let meshes = if extent.short { 5 } else { 50 };
    extent.row("fast", || fast_figures(printer, meshes))?;
    Ok(())
}

fn fast_figures(printer: &mut Printer, meshes: u64) -> io::Result<()> {
    for size in [5, 32] {
        let times = crash_times::<Fast>(size, meshes, 2);
        let n = times.len() as u64;
        let what = |what: &str| format!("fast, crash known to all, {what}, {size} nodes");
        let median = Figure::new(what("median"), n, quantile(&times, 50), "s");
        printer.print(&median.with(Goal::AtMost(2.0)))?;
        printer.print(&Figure::new(what("longest"), n, quantile(&times, 100), "s"))?;
    }
    for slowness in [Slowness::Deaf, Slowness::Stopped] {
        for anomaly in [1, 2, 8] {
            profile_alarms::<Fast>(printer, "fast", slowness, anomaly)?;
        }
    }
    let bytes = idle_bytes::<Fast>(32);
    let what = "fast, idle, sent by each of 32 nodes";
    printer.print(&Figure::new(what, 32, bytes, "bytes/s"))
}

/// The profile for sites far apart: how soon and how often wrong.
fn wide(printer: &mut Printer, extent: Extent<'_>) -> io::Result<()> {
    let meshes = if extent.short { 5 } else { 50 };
    extent.row("wan", || {
        let times = crash_times::<Wan>(32, meshes, 2);
        let n = times.len() as u64;
        for (what, percent) in [("median", 50), ("longest", 100)] {
            let what = format!("wan, crash known to all, {what}, 32 nodes");
            printer.print(&Figure::new(what, n, quantile(&times, percent), "s"))?;
        }
        for anomaly in [8, 16, 33] {
            profile_alarms::<Wan>(printer, "wan", Slowness::Deaf, anomaly)?;
        }
        Ok(())
    })?;
    Ok(())
}

/// How often nodes of a profile are wrong while 4 of 32 are slow for so many seconds at a time.
fn profile_alarms<D: Detector>(
    printer: &mut Printer,
    profile: &str,
    slowness: Slowness,
    anomaly: u64,
) -> io::Result<()> {
    let title = match slowness {
        Slowness::Deaf => "deaf",
        Slowness::Stopped => "stopped",
    };
    let alarms = false_alarms::<D>(Grid {
        size: 32,
        slow: 4,
        slowness,
        anomaly: Duration::from_secs(anomaly),
        time: GRID_TIME,
        seed: 1,
    });
    for (what, count) in [
        ("false alarms", alarms.healthy),
        ("false alarms at healthy nodes", alarms.among_healthy),
        ("slow ones declared down", alarms.slow),
    ] {
        let what = format!("{profile}, 4 of 32 {title} for {anomaly} s: {what}");
        printer.print(&Figure::new(what, 1, count as f64, "times"))?;
    }
    Ok(())
}

/// The given percentile, in seconds.
fn quantile(sorted: &[Duration], percent: usize) -> f64 {
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).map_or(f64::NAN, Duration::as_secs_f64)
}

/// How many role changes plain `foca` is measured with at most.
const PLAIN_ROLES_MAX: u64 = 100;
/// Progress is printed after this many role changes.
const ROLES_AT_ONCE: usize = 500;
/// How long Lifeguard's anomalies go on.
const GRID_TIME: Duration = Duration::from_secs(120);
/// Within which time nodes restart.
const RESTART_TIME: Duration = Duration::from_secs(60);
/// How long a split lasts.
const SPLIT_TIME: Duration = Duration::from_secs(600);
