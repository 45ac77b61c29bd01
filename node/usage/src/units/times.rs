//! Reads durations and dates. `docs/reference/times.md` has the examples that every interface follows.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp, ZonedDateTime};
use rolecast::KeptStart;

/// A longer duration is rejected as a mistake.
pub(super) const LONGEST: Duration = Duration::from_secs(365 * 24 * 3_600);

/// The zone of a date that states none.
#[derive(Clone, Copy, Debug)]
pub enum DefaultZone {
    /// That of this machine, for what was typed here.
    Local,
    /// UTC, for what came from another machine.
    Utc,
    /// Such a date is refused.
    None,
}

/// When a message is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// This long after it is stored.
    For(Duration),
    /// At this time.
    Until(SystemTime),
}

impl Delay {
    /// The delay of a message that is sent now.
    #[must_use]
    pub fn left(self) -> Duration {
        match self {
            Delay::For(delay) => delay,
            Delay::Until(time) => time.duration_since(SystemTime::now()).unwrap_or_default(),
        }
    }
}

/// Reads `500ms`, `1.5h`, `1h30m`, `2 weeks`, `PT1H`, or a plain number of seconds; zero too.
#[must_use]
pub fn parse_time(text: &str) -> Option<Duration> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &text[number.len()..];
    // jiff allows no fraction of a day, so a single number is multiplied here.
    let Ok(number) = number.trim_end().parse::<f64>() else {
        return parse_span(text);
    };
    let unit_s = match unit {
        "" | "s" => 1.0,
        "ms" => 0.001,
        _ => parse_span(&format!("1{unit}"))?.as_secs_f64(),
    };
    Duration::try_from_secs_f64(number * unit_s).ok()
}

/// Reads a duration above zero, such as `500ms`, `1.5s` or `1h30m`; a plain number means seconds.
///
/// # Errors
/// The text is not such a duration.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_time(text).filter(|time| !time.is_zero() && *time <= LONGEST);
    let expected = "a duration is above zero and at most 365d, in units up to weeks, such as 500ms, 2s, 1h30m or 7d";
    duration.ok_or_else(|| expected.to_owned())
}

/// Reads a point in the past: an age, such as `2h`, or an ISO date.
///
/// # Errors
/// The text is neither, or it needs the local time zone, which cannot be found.
pub fn parse_since(text: &str, zone: DefaultZone) -> Result<KeptStart, String> {
    let start = if looks_like_date(text) {
        parse_date(text, || zone.find())?.map(KeptStart::Time)
    } else {
        let age = text.trim().trim_end_matches(" ago");
        parse_duration(age).ok().map(KeptStart::Age)
    };
    let expected = "a time is an age of at most 365d, such as 2h, or an ISO date, such as 2026-03-01 or 2026-03-01T08:00Z";
    start.ok_or_else(|| expected.to_owned())
}

/// Reads a point in the future: a duration, such as `2h`, or an ISO date.
///
/// # Errors
/// The text is neither, or it needs the local time zone, which cannot be found.
pub fn parse_delay(text: &str, zone: DefaultZone) -> Result<Delay, String> {
    let delay = if looks_like_date(text) {
        parse_date(text, || zone.find())?.map(Delay::Until)
    } else {
        parse_time(text).map(Delay::For)
    };
    let expected = "a delay is a duration in units up to weeks, such as 1h30m, or an ISO date, such as 2026-03-01 or 2026-03-01T08:00Z";
    delay.ok_or_else(|| expected.to_owned())
}

/// Reads a duration with units, in jiff's friendly format or that of ISO 8601.
fn parse_span(text: &str) -> Option<Duration> {
    // `1,500s` has two readings, and so has `1M`, which is a month for systemd.
    let has_decimal_comma = text.split(',').skip(1).any(|rest| !rest.starts_with(' '));
    let mut words = text.split(|c: char| !c.is_ascii_alphabetic());
    let has_capital_m = !text.starts_with('P') && words.any(|word| word == "M");
    if has_decimal_comma || has_capital_m {
        return None;
    }
    let span: Span = text.to_ascii_lowercase().parse().ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours());
    duration.ok()?.try_into().ok()
}

/// Whether the text starts as `2027-01-05` or `20270105` does. Other eight digits, such as the 31536000 of a year, are seconds.
fn looks_like_date(text: &str) -> bool {
    let text = text.trim();
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = &text[..text.len() - rest.len()];
    match digits.len() {
        4 => rest.starts_with('-'),
        8 if rest.is_empty() => {
            let is_year = ("1970".."2100").contains(&&digits[..4]);
            // A date with its month and day exchanged is a mistake, and no number of seconds either.
            let is_day = |pair: &str| ("01"..="31").contains(&pair);
            is_year && is_day(&digits[4..6]) && is_day(&digits[6..])
        }
        8 => rest.starts_with(['T', 't']),
        _ => false,
    }
}

/// Returns `None` if the text is no date, and the error of `default_zone` if the date needs that zone.
fn parse_date(
    text: &str,
    default_zone: impl FnOnce() -> Result<Option<TimeZone>, String>,
) -> Result<Option<SystemTime>, String> {
    let iso = without_spaces(text);
    let time = if iso.contains('[') {
        iso.parse::<ZonedDateTime>()
            .ok()
            .map(|time| time.timestamp())
    } else if let Ok(time) = iso.parse::<Timestamp>() {
        Some(time)
    } else if let Ok(civil) = iso.parse::<DateTime>() {
        default_zone()?.and_then(|zone| zone.to_timestamp(civil).ok())
    } else {
        None
    };
    // No message is older than 1970.
    Ok(time.map(|time| UNIX_EPOCH + Duration::try_from(time.as_duration()).unwrap_or_default()))
}

/// Joins the date, the time and the zone, between which people and many programs put spaces.
fn without_spaces(text: &str) -> String {
    let mut words = text.split_whitespace();
    let mut iso = words.next().unwrap_or_default().to_owned();
    for word in words {
        let is_number = word.starts_with(|c: char| c.is_ascii_digit());
        iso.push_str(match (iso.contains(['T', 't']), is_number) {
            (false, true) => "T",
            (false, false) => "T00:00",
            // The plus sign of an offset turns into a space in a URL.
            (true, true) => "+",
            (true, false) => "",
        });
        iso.push_str(if word == "UTC" { "Z" } else { word });
    }
    iso
}

impl DefaultZone {
    fn find(self) -> Result<Option<TimeZone>, String> {
        match self {
            DefaultZone::Local => TimeZone::try_system().map(Some).map_err(|error| {
                format!("the local time zone is unknown ({error}): set TZ to a name such as Europe/Berlin, or add a zone to the date")
            }),
            DefaultZone::Utc => Ok(Some(TimeZone::UTC)),
            DefaultZone::None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows of the table of examples that follows a heading in the manual.
    fn examples(heading: &str) -> Vec<(&'static str, &'static str)> {
        let page = include_str!("../../../../docs/reference/times.md");
        let mut sections = page.split("\n## ");
        let section = sections.find(|text| text.starts_with(heading)).unwrap();
        let rows: Vec<_> = section
            .lines()
            .filter_map(|row| row.strip_prefix("| `")?.strip_suffix(" |"))
            .filter_map(|row| row.split_once("` | "))
            .collect();
        assert!(rows.len() > 10, "{heading}");
        rows
    }

    #[test]
    fn the_durations_of_the_manual_are_read() {
        for (text, seconds) in examples("Durations") {
            let expected = seconds.parse().ok().map(Duration::from_secs_f64);
            assert_eq!(parse_duration(text).ok(), expected, "{text}");
            let delay = parse_delay(text, DefaultZone::Utc).ok();
            assert_eq!(delay, expected.map(Delay::For), "{text}");
            let age = parse_since(&format!("{text} ago"), DefaultZone::Utc).ok();
            assert_eq!(age, expected.map(KeptStart::Age), "{text}");
        }
    }

    #[test]
    fn the_dates_of_the_manual_are_read() {
        for (text, utc) in examples("Dates") {
            let expected = utc.parse::<Timestamp>().ok();
            let expected = expected.map(|time| UNIX_EPOCH + time.as_duration().unsigned_abs());
            let in_berlin = parse_date(text, || Ok(TimeZone::get("Europe/Berlin").ok())).unwrap();
            assert_eq!(in_berlin, expected, "{text}");
            let since = parse_since(text, DefaultZone::Utc).ok();
            let delay = parse_delay(text, DefaultZone::Utc).ok();
            let in_utc = parse_date(text, || Ok(Some(TimeZone::UTC))).unwrap();
            assert_eq!(since, in_utc.map(KeptStart::Time), "{text}");
            assert_eq!(delay, in_utc.map(Delay::Until), "{text}");
        }
    }

    #[test]
    fn numbers_and_released_spellings_keep_their_meaning() {
        for (text, ms) in [
            ("2", Some(2_000)),
            (" 1.5 s", Some(1_500)),
            (".5min", Some(30_000)),
            ("1e3", Some(1_000_000)),
            ("20736000", Some(20_736_000_000)),
            ("31536000", Some(31_536_000_000)),
            ("20270105s", Some(20_270_105_000)),
            ("1700000000", None),
            ("", None),
            ("0s", None),
            ("nan", None),
            ("s", None),
            ("1e300h", None),
        ] {
            let age = ms.map(|ms| KeptStart::Age(Duration::from_millis(ms)));
            assert_eq!(parse_since(text, DefaultZone::Utc).ok(), age, "{text}");
        }
    }

    #[test]
    fn a_date_needs_a_zone_if_there_is_no_default() {
        for (text, unix_s) in [
            ("2023-11-14T22:13:20", None),
            ("2023-11-15T00:13:20 02:00", Some(1_700_000_000)),
            ("2023-11-14 UTC", Some(1_699_920_000)),
            ("1969-07-20T20:17:00Z", Some(0)),
        ] {
            let time = unix_s.map(|s| KeptStart::Time(UNIX_EPOCH + Duration::from_secs(s)));
            assert_eq!(parse_since(text, DefaultZone::None).ok(), time, "{text}");
        }
    }
}
