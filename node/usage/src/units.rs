//! Parses durations, ranges of them, points in time, rates and sizes, as people write them in flags and parameters. Errors are messages for the user.

mod times;

use std::ops::Range;
use std::time::Duration;

use times::LONGEST;
pub use times::{DefaultZone, Delay, parse_delay, parse_duration, parse_since, parse_time};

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
    fn rates_and_back_offs_are_read() {
        let ms = Duration::from_millis;
        for (text, interval) in [
            ("100", 10),
            ("30/m", 2_000),
            ("0.5", 2_000),
            ("2/10s", 5_000),
            ("24/day", 3_600_000),
            ("168/week", 3_600_000),
        ] {
            assert_eq!(parse_rate(text), Ok(ms(interval)), "{text}");
        }
        for text in ["", "0", "-1", "inf", "nan", "/m", "3/", "3/0s", "3/month"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
        assert_eq!(parse_back_off("0.5..10m"), Ok(ms(500)..ms(600_000)));
        assert_eq!(parse_back_off("0"), Ok(ms(0)..ms(0)));
        for text in ["", "..", "1s..", "10m..1s", "1s-10m", "1s..2s..3s"] {
            assert!(parse_back_off(text).is_err(), "{text}");
        }
    }
}
