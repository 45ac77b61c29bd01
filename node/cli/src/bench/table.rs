//! A result for people.

use std::fmt::Write as _;

use serde::Serialize;

use crate::bench::result::{Measured, Pace, PerSecond, rounded};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, GOOD, HEADING};

/// A title and one figure a line.
pub(crate) struct Table {
    pub(crate) title: String,
    /// Each figure's name, its value, and how many decimals are shown.
    pub(crate) rows: Vec<(&'static str, f64, usize)>,
    /// How many messages were lost, if any were sent.
    pub(crate) lost: Option<u64>,
}

impl Table {
    /// Prints the table, or with `--json` the object. A loss is a failure.
    pub(crate) fn show(&self, object: &impl Serialize, output: &Output) -> Result<(), Failure> {
        if output.is_json() {
            output.object(object)?;
        } else {
            output.text(&self.text())?;
        }
        match self.lost {
            None | Some(0) => Ok(()),
            Some(lost) => Err(Failure::failed(format!(
                "{lost} messages were lost, which must not happen; please report it"
            ))),
        }
    }

    fn text(&self) -> String {
        let mut text = format!("{HEADING}{}{HEADING:#}\n", self.title);
        for &(name, value, digits) in &self.rows {
            let value = grouped(value, digits);
            let _ = writeln!(text, "  {DIM}{name:<24}{DIM:#}{value:>16}");
        }
        if let Some(lost) = self.lost {
            let (style, lost) = match lost {
                0 => (GOOD, "nothing".to_owned()),
                lost => (BAD, grouped(lost as f64, 0)),
            };
            let name = "lost";
            let _ = writeln!(text, "  {DIM}{name:<24}{DIM:#}{style}{lost:>16}{style:#}");
        }
        text
    }
}

/// The table of `fanout`, `latency` and `reqrep`.
pub(crate) fn of_measured(measured: &Measured) -> Table {
    Table {
        title: title(measured),
        rows: rows(measured),
        lost: Some(measured.lost),
    }
}

fn title(measured: &Measured) -> String {
    let count = grouped(measured.count as f64, 0);
    let what = match measured.pace {
        None => format!("{count} messages of {} bytes", measured.size),
        Some(Pace::Rate { rate, secs }) => format!(
            "{} messages of {} bytes a second, for {secs} s",
            grouped(rate as f64, 0),
            measured.size
        ),
        Some(Pace::Inflight { inflight }) => format!(
            "{count} requests of {} bytes, {inflight} at once",
            measured.size
        ),
    };
    let to = match measured.subs {
        1 => "1 process".to_owned(),
        subs => format!("{subs} processes"),
    };
    let Measured {
        scenario,
        system,
        mode,
        ..
    } = measured;
    format!("{scenario}: {what} to {to} ({system}: {mode})")
}

fn rows(measured: &Measured) -> Vec<(&'static str, f64, usize)> {
    let per_s = match measured.per_s {
        PerSecond::Deliveries(per_s) => ("deliveries per second", per_s, 0),
        PerSecond::Requests(per_s) => ("requests per second", per_s, 0),
    };
    let mut rows = vec![per_s, ("MB per second", measured.MB_per_s, 1)];
    if let Some(times) = measured.times {
        rows.extend([
            ("median, µs", times.p50_us, 1),
            ("90 % within, µs", times.p90_us, 1),
            ("99 % within, µs", times.p99_us, 1),
            ("longest, µs", times.max_us, 1),
        ]);
    }
    rows.extend([
        ("seconds", measured.wall_s, 3),
        ("processor seconds", measured.cpu_s, 3),
        ("processor µs a delivery", measured.cpu_us_per_delivery, 3),
        ("most memory, MB", megabytes(measured.peak_rss_kb as f64), 1),
    ]);
    if let Some(wire) = measured.wire {
        rows.extend([
            ("loopback bytes each", wire.loopback_bytes_per_delivery, 1),
            (
                "loopback packets each",
                wire.loopback_packets_per_delivery,
                4,
            ),
        ]);
    }
    rows.push(("delivered", measured.delivered as f64, 0));
    rows
}

pub(crate) fn megabytes(kib: f64) -> f64 {
    kib * 1_024.0 / 1e6
}

/// A number with its thousands apart.
pub(crate) fn grouped(number: f64, digits: usize) -> String {
    let number = rounded(number, digits as i32);
    let fraction = format!("{:.digits$}", number.fract());
    human::count(number as u64) + fraction.trim_start_matches('0')
}

#[cfg(test)]
mod tests {
    use super::grouped;

    #[test]
    fn thousands_are_apart() {
        for (number, digits, text) in [
            (0.0, 0, "0"),
            (999.4, 0, "999"),
            (999.96, 1, "1,000.0"),
            (0.05, 3, "0.050"),
            (1_000.0, 0, "1,000"),
            (1_234_567.89, 1, "1,234,567.9"),
        ] {
            assert_eq!(grouped(number, digits), text);
        }
    }
}
