//! Durations and dates as people write and read them.

use std::time::Duration;

use rolecast::KeptStart;
pub(crate) use rolecast_usage::units::parse_duration;
use rolecast_usage::units::{self, DefaultZone, Delay};

/// Reads an age or a date, which is local time unless it states a zone.
pub(crate) fn parse_since(text: &str) -> Result<KeptStart, String> {
    units::parse_since(text, DefaultZone::Local)
}

/// Reads a duration or a date, which is local time unless it states a zone.
pub(crate) fn parse_delay(text: &str) -> Result<Delay, String> {
    units::parse_delay(text, DefaultZone::Local)
}

/// Shows a duration with three digits or so: `0.42 ms`, `17 ms`, `3.2 s`.
pub(crate) fn show_duration(duration: Duration) -> String {
    let ms = duration.as_secs_f64() * 1_000.0;
    match ms {
        ms if ms < 10.0 => format!("{ms:.2} ms"),
        ms if ms < 1_000.0 => format!("{ms:.0} ms"),
        ms if ms < 60_000.0 => format!("{:.1} s", ms / 1_000.0),
        ms => format!("{:.0} s", ms / 1_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_shown_with_a_few_digits() {
        for (us, shown) in [
            (420, "0.42 ms"),
            (17_300, "17 ms"),
            (3_240_000, "3.2 s"),
            (200_000_000, "200 s"),
        ] {
            assert_eq!(show_duration(Duration::from_micros(us)), shown);
        }
    }
}
