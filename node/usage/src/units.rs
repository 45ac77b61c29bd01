//! Parses durations, ranges of them, points in time, rates and sizes, as people write them in flags and parameters. Errors are messages for the user.

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use rolecast::KeptStart;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// A longer duration is rejected as a mistake.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Reads `500ms`, `2s`, `1.5s`, `3m`, `1h`, `7d`, or a plain number of seconds; zero too.
#[must_use]
pub fn parse_time(text: &str) -> Option<Duration> {
    let text = text.trim();
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let seconds_per_unit = match &text[digits.len()..] {
        "ms" => 0.001,
        "" | "s" | "sec" | "second" => 1.0,
        "m" | "min" | "minute" => 60.0,
        "h" | "hour" => 3_600.0,
        "d" | "day" => 86_400.0,
        _ => return None,
    };
    let number: f64 = digits.trim().parse().ok()?;
    Duration::try_from_secs_f64(number * seconds_per_unit).ok()
}

/// Reads a duration above zero, such as `500ms`, `1.5s` or `3m`; a plain number means seconds.
///
/// # Errors
/// The text is not such a duration.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_time(text).filter(|time| !time.is_zero() && *time <= LONGEST);
    let expected = "a duration is a number above zero with a unit, such as 500ms, 2s, 1m, 1.5h or 7d, and at most 365d";
    duration.ok_or_else(|| expected.to_owned())
}

/// Reads a point in time: a duration before the present, such as `2h`, or an RFC 3339 time.
///
/// # Errors
/// The text is neither.
pub fn parse_since(text: &str) -> Result<KeptStart, String> {
    if let Ok(ago) = parse_duration(text) {
        return Ok(KeptStart::Age(ago));
    }
    let expected = "a time is a duration before now, such as 2h, or a date and time with its zone, such as 2026-03-01T08:00:00Z";
    let time = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| expected.to_owned())?;
    // No message is older than 1970.
    let since_epoch = Duration::try_from(time - OffsetDateTime::UNIX_EPOCH).unwrap_or_default();
    Ok(KeptStart::Time(UNIX_EPOCH + since_epoch))
}

/// Reads the first and the longest pause, such as `1s..10m`; a single duration is a constant pause.
///
/// # Errors
/// The text is not a back-off, or the range is backwards.
pub fn parse_back_off(text: &str) -> Result<Range<Duration>, String> {
    let (first, longest) = text.split_once("..").unwrap_or((text, text));
    match [first, longest].map(|time| parse_time(time).filter(|time| *time <= LONGEST)) {
        [Some(first), Some(longest)] if first <= longest => Ok(first..longest),
        [Some(_), Some(_)] => Err("the first pause is longer than the longest one: the shorter one comes first, as in 1s..10m".to_owned()),
        _ => Err("a back-off is the first pause and the longest one, such as 1s..10m, or one constant pause, such as 30s".to_owned()),
    }
}

/// Reads a rate, such as `100` a second, `30/m` or `1/10s`, as the interval between two jobs.
///
/// # Errors
/// The text is not a rate.
pub fn parse_rate(text: &str) -> Result<Duration, String> {
    let interval = || {
        let (jobs, period) = text.split_once('/').unwrap_or((text, "s"));
        let is_unit = period.starts_with(|c: char| c.is_ascii_alphabetic());
        let period = parse_duration(&format!("{}{period}", if is_unit { "1" } else { "" })).ok()?;
        let jobs = jobs
            .trim()
            .parse()
            .ok()
            .filter(|jobs: &f64| jobs.is_finite())?;
        Duration::try_from_secs_f64(period.as_secs_f64() / jobs).ok()
    };
    let expected = "a rate is a number of jobs above zero, a second or in another period, such as 100, 30/m or 1/10s";
    interval()
        .filter(|interval| *interval <= LONGEST)
        .ok_or_else(|| expected.to_owned())
}

/// Reads a number of bytes above zero, such as `500`, `64K`, `1.5Gi` or `10 GB`, in either case.
///
/// As in GNU coreutils, `K`, `Ki` and `KiB` are 1,024 bytes and `KB` is 1,000; `M`, `G` and `T` follow suit.
/// The result is rounded down to whole bytes.
///
/// # Errors
/// The text is not such a number.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let bytes = || {
        let text = text.trim();
        let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit_bytes = bytes_of_unit(&text[number.len()..])?;
        let number = number.trim_end();
        let (whole, fraction) = match number.split_once('.') {
            Some((_, fraction)) if fraction.is_empty() || unit_bytes == 1 => return None,
            Some(parts) => parts,
            None => (number, ""),
        };
        let digits = format!("{whole}{fraction}");
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let scaled = digits.parse::<u128>().ok()?.checked_mul(unit_bytes)?;
        let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        u64::try_from(scaled / scale).ok()
    };
    bytes().filter(|&bytes| bytes > 0).ok_or_else(|| {
        format!("{text:?} is not a number of bytes, such as 500, 64K, 100M, 1.5G or 10 GB")
    })
}

fn bytes_of_unit(unit: &str) -> Option<u128> {
    let unit = unit.to_ascii_lowercase();
    let (power, suffix) = (1..)
        .zip(['k', 'm', 'g', 't'])
        .find_map(|(power, prefix)| Some((power, unit.strip_prefix(prefix)?)))
        .unwrap_or((0, &unit));
    match suffix {
        "" | "i" | "ib" => Some(1_024_u128.pow(power)),
        "b" => Some(1_000_u128.pow(power)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_units() {
        for (text, bytes) in [
            ("1", 1),
            ("500", 500),
            ("64K", 65_536),
            ("3MiB", 3 << 20),
            ("1G", 1 << 30),
            ("10g", 10 << 30),
            ("10Gi", 10 << 30),
            (" 10 GiB ", 10 << 30),
            ("1.5G", 3 << 29),
            ("2T", 2 << 40),
            ("10 GB", 10_000_000_000),
            ("4.35gb", 4_350_000_000),
            ("1kB", 1_000),
            ("0.1K", 102),
            ("7 B", 7),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "G",
            "0",
            "-1",
            "+1",
            "1.5",
            "1.G",
            "1,5G",
            "1.2.3G",
            "1 0G",
            "1e3",
            "1 Gbit",
            "0.0001K",
            "99999999T",
        ] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_point_in_time_is_an_age_or_a_date() {
        for (text, unix_ms) in [
            ("2023-11-14T22:13:20Z", Some(1_700_000_000_000)),
            ("2023-11-15T00:13:20.042+02:00", Some(1_700_000_000_042)),
            ("1969-07-20T20:17:00Z", Some(0)),
            ("2023-11-14T22:13:20", None),
            ("2023-02-30T00:00:00Z", None),
            ("1700000000", None),
            ("yesterday", None),
        ] {
            let expected =
                unix_ms.map(|ms| KeptStart::Time(UNIX_EPOCH + Duration::from_millis(ms)));
            assert_eq!(parse_since(text).ok(), expected, "{text}");
        }
        let age = KeptStart::Age(Duration::from_secs(7_200));
        assert_eq!(parse_since("2h"), Ok(age));
    }

    #[test]
    fn durations_are_read() {
        for (text, ms) in [
            ("500ms", Some(500)),
            ("2s", Some(2_000)),
            ("2", Some(2_000)),
            ("1.5 s", Some(1_500)),
            ("3m", Some(180_000)),
            ("1h", Some(3_600_000)),
            ("", None),
            ("0s", None),
            ("-1s", None),
            ("nan", None),
            ("s", None),
            ("2 weeks", None),
            ("1e300h", None),
        ] {
            let read = parse_duration(text).ok();
            assert_eq!(read, ms.map(Duration::from_millis), "{text}");
        }
    }

    #[test]
    fn rates_and_back_offs_are_read() {
        let ms = Duration::from_millis;
        for (text, interval) in [
            ("100", 10),
            ("30/m", 2_000),
            ("0.5", 2_000),
            ("2/10s", 5_000),
            ("24/day", 3_600_000),
        ] {
            assert_eq!(parse_rate(text), Ok(ms(interval)), "{text}");
        }
        for text in ["", "0", "-1", "inf", "nan", "/m", "3/", "3/0s", "3/week"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
        assert_eq!(parse_back_off("0.5..10m"), Ok(ms(500)..ms(600_000)));
        assert_eq!(parse_back_off("0"), Ok(ms(0)..ms(0)));
        for text in ["", "..", "1s..", "10m..1s", "1s-10m", "1s..2s..3s"] {
            assert!(parse_back_off(text).is_err(), "{text}");
        }
    }
}
