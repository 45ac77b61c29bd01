//! The times of a schedule: cron expressions in time zones, and intervals.
//!
//! croner reads the expressions, and jiff has the zones compiled in. Neither is built with access to a clock or a file.
//! Only the leader computes times, and its entries carry them. So keepers whose releases have different zone rules still agree.
//!
//! Under Vixie cron, a day has to match both day fields if either begins with `*`. croner does that only for a bare `*`, or if the day of the week begins with `+`.
//! So the leader adds that `+` when a schedule is set, and a stored expression means the same in every release.
//!
//! Daylight saving follows Vixie cron. A fixed time that is skipped is due at the end of the gap, and one that is repeated is due the first time.
//! An expression with `*` or `/` in its time of day goes by the time that really passes.

use std::cmp::Ordering;

use croner::parser::{CronParser, FixedTimeRule};
use croner::{CivilDateTime, Cron, CronDateTime, CronError, Resolution, Weekday};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};
use serde::{Deserialize, Serialize};

/// The zone of a schedule that names none.
pub const DEFAULT_ZONE: &str = "UTC";
const EXPRESSION_BYTES_MAX: usize = 256;
const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
const INTERVAL_MS_MAX: u64 = 366 * DAY_MS;
/// The longest wait for a date that exists: a 29 February on one day of the week, around 2100.
const HORIZON_YEARS: i32 = 40;
/// The fields of an expression that has all of them, with what each may hold.
const FIELDS: [(&str, &str); 7] = [
    ("second", "0 to 59"),
    ("minute", "0 to 59"),
    ("hour", "0 to 23"),
    ("day of the month", "1 to 31, or L for the last"),
    ("month", "1 to 12, or JAN to DEC"),
    ("day of the week", "0 to 7, or SUN to SAT"),
    ("year", "a number such as 2030"),
];

const UNLIKE_CRON: &str = "the expression is due when either of its day fields matches, but cron requires both if one begins with `*`: for cron's days, put `+` before the day of the week; to keep these days, write a range in place of that `*`";
const UNLIKE_QUARTZ: &str = "the expression numbers the days of the week from 0 for Sunday, but Quartz counts Sunday as 1: write names such as FRI, which mean the same in both";

/// When a schedule is due, as it is stored. Only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Timing {
    /// Whenever the clocks of a zone match an expression.
    Cron {
        /// Its fields, with one space between them.
        expression: String,
        /// A name from the IANA database.
        zone: String,
    },
    /// At the multiples of so many milliseconds since 1970, so that it does not matter when it was set.
    Every(u64),
}

/// A timing that is ready for calculations. Times are milliseconds since 1970.
pub(crate) enum Timetable {
    Cron(Box<Cron>, TimeZone),
    Every(u64),
}

/// The times in some span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Passed {
    pub(crate) count: u64,
    pub(crate) latest_ms: Option<u64>,
}

impl Timing {
    /// Checks an expression and a zone, and spells them in one way.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn cron(expression: &str, zone: &str) -> Result<Self, String> {
        let expression = Vec::from_iter(expression.split_whitespace()).join(" ");
        parse_expression(&expression)?;
        let known = find_zone(zone.trim())?;
        let zone = known.iana_name().unwrap_or(DEFAULT_ZONE).to_owned();
        Ok(Timing::Cron { expression, zone })
    }

    /// Checks an interval.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn every(interval_ms: u64) -> Result<Self, String> {
        let timing = Timing::Every(interval_ms);
        timing.timetable().map(|_| timing)
    }

    /// The zone in which its times are shown.
    #[must_use]
    pub fn zone(&self) -> &str {
        match self {
            Timing::Cron { zone, .. } => zone,
            Timing::Every(_) => DEFAULT_ZONE,
        }
    }

    /// Whether it has five fields, and is due on days on which cron would not run it. Only release 0.1.4 stores such an expression.
    #[must_use]
    pub fn is_unlike_cron(&self) -> bool {
        let [_, _, day, _, weekday] = self.fields()[..] else {
            return false;
        };
        let is_any = |field: &str| matches!(field.split(',').next(), Some("*" | "?"));
        (day.starts_with('*') || weekday.starts_with('*'))
            && !(is_any(day) || is_any(weekday) || weekday.starts_with('+'))
    }

    /// Says why the expression may be due on other days than its author expects.
    #[must_use]
    pub fn warning(&self) -> Option<&'static str> {
        if self.is_unlike_cron() {
            return Some(UNLIKE_CRON);
        }
        let fields = self.fields();
        let is_quartz = fields.len() == FIELDS.len() || fields.contains(&"?");
        let weekdays = fields.get(5).filter(|_| is_quartz)?.split(',');
        // The numbers after these signs are no days.
        let mut days = weekdays.filter_map(|part| part.split(['/', '#']).next());
        (days.any(|days| days.contains(|own: char| own.is_ascii_digit()))).then_some(UNLIKE_QUARTZ)
    }

    /// Makes the expression due on the days on which cron runs it, unless the schedule has had that expression before and so keeps its days.
    pub(crate) fn follow_cron(&mut self, former: Option<&Timing>) {
        let is_new = former.is_none_or(|former| former.fields() != self.fields());
        if is_new
            && self.is_unlike_cron()
            && let Timing::Cron { expression, .. } = self
            && let Some(space) = expression.rfind(' ')
        {
            expression.insert(space + 1, '+');
        }
    }

    fn fields(&self) -> Vec<&str> {
        match self {
            Timing::Cron { expression, .. } => expression.split_whitespace().collect(),
            Timing::Every(_) => Vec::new(),
        }
    }

    pub(crate) fn timetable(&self) -> Result<Timetable, String> {
        match self {
            Timing::Cron { expression, zone } => Ok(Timetable::Cron(
                Box::new(parse_expression(expression)?),
                find_zone(zone)?,
            )),
            &Timing::Every(ms @ SECOND_MS..=INTERVAL_MS_MAX) if ms.is_multiple_of(SECOND_MS) => {
                Ok(Timetable::Every(ms))
            }
            Timing::Every(_) => {
                Err("an interval is a whole number of seconds, from one second to a year".into())
            }
        }
    }
}

/// Writes a time as the clocks of a zone show it, in RFC 3339: `2027-03-28T03:00:00+02:00`. It uses UTC for a zone that it does not know.
#[must_use]
pub fn format_time(unix_ms: u64, zone: &str) -> String {
    let zone = TimeZoneDatabase::bundled().get(zone);
    let time = timestamp(unix_ms - unix_ms % SECOND_MS).unwrap_or(Timestamp::MAX);
    let offset = zone.unwrap_or(TimeZone::UTC).to_offset(time);
    time.display_with_offset(offset).to_string()
}

/// Reads what [`format_time`] has written.
#[must_use]
pub fn parse_time(text: &str) -> Option<u64> {
    let time: Timestamp = text.parse().ok()?;
    time.as_millisecond().try_into().ok()
}

impl Timetable {
    /// The first time that is later than this one, if there is any.
    pub(crate) fn after(&self, unix_ms: u64) -> Option<u64> {
        match self {
            Timetable::Every(ms) => (unix_ms / ms).checked_add(1)?.checked_mul(*ms),
            Timetable::Cron(cron, zone) => {
                let time = timestamp(unix_ms - unix_ms % SECOND_MS)?;
                let start = Bounded(time.to_zoned_datetime(zone.clone()));
                let Bounded(next) = cron.find_next_occurrence(&start, false).ok()?;
                let next_ms = u64::try_from(next.timestamp().as_millisecond()).ok();
                // Its callers loop until they have passed a time.
                next_ms.filter(|next_ms| *next_ms > unix_ms)
            }
        }
    }

    /// The times after the first of these, up to the second.
    ///
    /// A wrong clock can pass decades at once, so it counts whole days and minutes without looking at each time in them.
    pub(crate) fn between(&self, after_ms: u64, until_ms: u64) -> Passed {
        if let Timetable::Every(ms) = self {
            let count = (until_ms / ms).saturating_sub(after_ms / ms);
            let latest_ms = (count > 0).then(|| until_ms - until_ms % ms);
            return Passed { count, latest_ms };
        }
        let mut passed = Passed::default();
        let mut counted_ms = after_ms;
        let due_after = |ms| self.after(ms).filter(|next_ms| *next_ms <= until_ms);
        while let Some(next_ms) = due_after(counted_ms) {
            // The latest time is never part of a block, so that it is known exactly.
            let block = [DAY_MS, MINUTE_MS].into_iter().find_map(|length_ms| {
                let (first_ms, count) = self.block_of(next_ms, length_ms)?;
                let last_ms = first_ms + length_ms - 1;
                (first_ms > counted_ms && last_ms < until_ms && due_after(last_ms).is_some())
                    .then_some((last_ms, count))
            });
            let (last_ms, count) = block.unwrap_or((next_ms, 1));
            counted_ms = last_ms;
            passed.count += count;
            passed.latest_ms = Some(last_ms);
        }
        passed
    }

    /// The start of the local day or minute of one of its times, and how many times that has; `None` if the clocks change then.
    fn block_of(&self, unix_ms: u64, length_ms: u64) -> Option<(u64, u64)> {
        let Timetable::Cron(cron, zone) = self else {
            return None;
        };
        let offset_ms = |ms| Some(i64::from(zone.to_offset(timestamp(ms)?).seconds()) * 1_000);
        let own_ms = offset_ms(unix_ms)?;
        let first_ms = unix_ms.checked_sub(unix_ms.checked_add_signed(own_ms)? % length_ms)?;
        let edges = [first_ms.checked_sub(1)?, first_ms + length_ms];
        if edges.into_iter().any(|ms| offset_ms(ms) != Some(own_ms)) {
            return None;
        }
        let pattern = &cron.pattern;
        let mut count = pattern.seconds.values().len();
        if length_ms == DAY_MS {
            count *= pattern.minutes.values().len() * pattern.hours.values().len();
        }
        Some((first_ms, count as u64))
    }
}

/// A time from which croner searches no further than [`HORIZON_YEARS`].
///
/// An expression that matches only in the hour that daylight saving skips would otherwise keep a keeper busy for minutes.
#[derive(Clone)]
struct Bounded(ZonedDateTime);

impl CronDateTime for Bounded {
    fn to_civil(&self) -> CivilDateTime {
        self.0.to_civil()
    }

    fn civil_weekday(&self) -> Weekday {
        self.0.civil_weekday()
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        if civil.year() > i32::from(self.0.year()) + HORIZON_YEARS {
            return Err(CronError::TimeSearchLimitExceeded);
        }
        Ok(match self.0.resolve_civil(civil)? {
            Resolution::Single(time) => Resolution::Single(Bounded(time)),
            Resolution::Ambiguous(first, second) => {
                Resolution::Ambiguous(Bounded(first), Bounded(second))
            }
            Resolution::Gap => Resolution::Gap,
        })
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        self.0.checked_add_seconds(seconds).map(Bounded)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.cmp_instant(&other.0)
    }
}

fn timestamp(unix_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(unix_ms.try_into().ok()?).ok()
}

fn parser() -> CronParser {
    // Quartz and Spring write `0/15` for `*/15`.
    let builder = CronParser::builder().sloppy_ranges(true);
    builder.fixed_time_rule(FixedTimeRule::NoWildcard).build()
}

fn parse_expression(expression: &str) -> Result<Cron, String> {
    if expression.len() > EXPRESSION_BYTES_MAX {
        return Err(format!(
            "a cron expression has at most {EXPRESSION_BYTES_MAX} bytes"
        ));
    }
    if let Some(field) = expression
        .split_whitespace()
        .rev()
        .zip(spans(expression))
        .find_map(|(field, span)| has_step_beyond(field, span).then_some(field))
    {
        return Err(format!(
            "the step of {field:?} is longer than its field, so it would run more often than it says: use the option `every`"
        ));
    }
    parser().parse(expression).map_err(|error| {
        let cause = explain(expression).unwrap_or_else(|| error.to_string());
        format!("{expression:?} is not a cron expression: {cause}")
    })
}

/// How many values the fields of an expression have, from the last one backwards.
fn spans(expression: &str) -> impl Iterator<Item = u32> + use<> {
    let lacks_year = expression.split_whitespace().count() < FIELDS.len();
    // The year, the day of the week, the month, the day, the hour, the minute and the second.
    [u32::MAX, 7, 12, 31, 24, 60, 60]
        .into_iter()
        .skip(lacks_year.into())
}

fn has_step_beyond(field: &str, span: u32) -> bool {
    let mut steps = field.split(',').filter_map(|part| part.split_once('/'));
    steps.any(|(_, step)| step.parse().is_ok_and(|step: u32| step > span))
}

/// croner does not say which field it has refused, so this tries each one alone.
fn explain(expression: &str) -> Option<String> {
    if expression.starts_with('@') {
        let names = "@hourly, @daily, @weekly, @monthly and @yearly";
        return Some(format!(
            "the names are {names}, and an interval is the option `every`"
        ));
    }
    let last = expression.rsplit(' ').next().unwrap_or_default();
    if expression.contains("TZ=") || find_zone(last).is_ok() {
        return Some("its time zone is the option `zone`".to_owned());
    }
    let fields = Vec::from_iter(expression.split_whitespace());
    if !(5..=FIELDS.len()).contains(&fields.len()) {
        let usual = "minute, hour, day of the month, month and day of the week";
        return Some(format!(
            "it needs five fields ({usual}), as in \"0 3 * * MON-FRI\", and has {}",
            fields.len()
        ));
    }
    // An expression with five fields has no second, and begins with the minute.
    let first = usize::from(fields.len() == 5);
    (first..).zip(&fields).find_map(|(index, field)| {
        let mut alone = ["*"; FIELDS.len()];
        alone[index] = field;
        parser().parse(&alone.join(" ")).err()?;
        let (name, values) = FIELDS[index];
        let hint = if first == 0 {
            "; with more than five fields, the first is the second, and a seventh is the year"
        } else {
            ""
        };
        Some(format!(
            "{field:?} is no {name}, which is {values}, or a list, a rising range or a step of those{hint}"
        ))
    })
}

fn find_zone(name: &str) -> Result<TimeZone, String> {
    let database = TimeZoneDatabase::bundled();
    let found = database.get(name).ok().filter(|zone| !zone.is_unknown());
    found.ok_or_else(|| {
        let city_of = |name: &str| name.rsplit('/').next().map(str::to_ascii_lowercase);
        let city = city_of(&name.replace(' ', "_"));
        let namesake = (database.available()).find(|known| city_of(known.as_str()) == city);
        let example = namesake
            .as_ref()
            .map_or("Europe/Amsterdam", |known| known.as_str());
        format!(
            "{name:.64} is not a time zone: use a name from the IANA database, such as {example}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> u64 {
        parse_time(text).unwrap()
    }

    fn timetable(expression: &str, zone: &str) -> Timetable {
        Timing::cron(expression, zone).unwrap().timetable().unwrap()
    }

    #[test]
    fn expressions_give_the_times_that_people_expect() {
        let amsterdam = "europe/amsterdam";
        for (expression, zone, from, expected) in [
            (
                "  0\t9 * *  mon-FRI\r\n",
                "utc",
                "2027-01-01T09:00:00Z",
                "01-04T09:00:00+00 01-05T09:00:00+00",
            ),
            (
                "*/15 * * * *",
                "UTC",
                "2027-01-01T23:44:59.999Z",
                "01-01T23:45:00+00 01-02T00:00:00+00",
            ),
            (
                "0 0/30 * * * ?",
                "UTC",
                "2027-01-01T00:00:00Z",
                "01-01T00:30:00+00 01-01T01:00:00+00",
            ),
            (
                "@daily",
                "Asia/Tokyo",
                "2027-01-01T00:00:00Z",
                "01-02T00:00:00+09 01-03T00:00:00+09",
            ),
            (
                "0 0 L * *",
                "UTC",
                "2027-02-01T00:00:00Z",
                "02-28T00:00:00+00 03-31T00:00:00+00",
            ),
            (
                "0 0 13 * 7",
                "UTC",
                "2027-01-09T00:00:00Z",
                "01-10T00:00:00+00 01-13T00:00:00+00",
            ),
            // The clocks skip from 2:00 to 3:00, and go back from 3:00 to 2:00.
            (
                "30 2 * * *",
                amsterdam,
                "2027-03-27T12:00:00Z",
                "03-28T03:00:00+02 03-29T02:30:00+02",
            ),
            (
                "30 2 * * *",
                amsterdam,
                "2027-10-30T12:00:00Z",
                "10-31T02:30:00+02 11-01T02:30:00+01",
            ),
            (
                "30 2,14 * * *",
                amsterdam,
                "2027-10-31T00:00:00Z",
                "10-31T02:30:00+02 10-31T14:30:00+01",
            ),
            (
                "30 * * * *",
                amsterdam,
                "2027-10-31T00:00:00Z",
                "10-31T02:30:00+02 10-31T02:30:00+01",
            ),
            // Midnight does not exist.
            (
                "@daily",
                "America/Havana",
                "2024-03-09T12:00:00Z",
                "03-10T01:00:00-04 03-11T00:00:00-04",
            ),
        ] {
            let timetable = timetable(expression, zone);
            let first = timetable.after(at(from)).unwrap();
            let times = [first, timetable.after(first).unwrap()];
            let shown = times.map(|ms| format_time(ms, zone)[5..22].to_owned());
            assert_eq!(shown.join(" "), expected, "{expression}");
        }
    }

    /// `testdata/cron_days.py` writes the table, with the package cronsim.
    #[test]
    fn five_fields_give_the_days_of_vixie_cron() {
        for line in include_str!("../testdata/cron-days.txt").lines() {
            let (expression, expected) = line.split_once(": ").unwrap();
            let mut timing = Timing::cron(expression, "UTC").unwrap();
            timing.follow_cron(None);
            assert_eq!(timing.warning(), None, "{expression}");
            let timetable = timing.timetable().unwrap();
            let first = timetable.after(at("2027-01-01T00:00:00Z"));
            let times = std::iter::successors(first, |ms| timetable.after(*ms));
            let days = times
                .take(6)
                .map(|ms| format_time(ms, "UTC")[2..10].to_owned());
            assert_eq!(Vec::from_iter(days).join(" "), expected, "{expression}");
        }
    }

    /// Release 0.1.4 has stored the expression as it was written.
    #[test]
    fn a_stored_expression_keeps_its_days_when_it_is_set_again() {
        let stored = Timing::cron("0 3 1-7 * */7", "UTC").unwrap();
        let mut again = stored.clone();
        again.follow_cron(Some(&stored));
        assert_eq!(again, stored);
    }

    #[test]
    fn an_expression_that_other_schedulers_read_differently_has_a_warning() {
        for (expression, expected) in [
            ("0 3 1-7 * */7", Some(UNLIKE_CRON)),
            ("0 3 1-7 * +*/7", None),
            ("0 3 1-7 * 0-6/7", None),
            ("0 0 3 ? * 6 *", Some(UNLIKE_QUARTZ)),
            ("0 0 3 ? * MON,6L", Some(UNLIKE_QUARTZ)),
            ("0 0 3 ? * FRI#3", None),
            ("0 0 3 * * 6", None),
        ] {
            let timing = Timing::cron(expression, "UTC").unwrap();
            assert_eq!(timing.warning(), expected, "{expression}");
        }
    }

    #[test]
    fn a_wrong_expression_or_zone_is_refused_with_its_cause() {
        for (expression, zone, cause) in [
            ("", "UTC", "and has 0"),
            ("0 3 * *", "UTC", "five fields"),
            ("0 24 * * *", "UTC", "\"24\" is no hour, which is 0 to 23"),
            ("*/0 * * * *", "UTC", "is no minute"),
            ("0 3 * * MONDAY", "UTC", "SUN to SAT"),
            ("0 3 * * * /bin/report", "UTC", "more than five fields"),
            ("*/90 * * * *", "UTC", "longer than its field"),
            ("0 0 */36 * * *", "UTC", "longer than its field"),
            ("0 3 * * * America/New_York", "UTC", "`zone`"),
            ("@every 5m", "UTC", "`every`"),
            ("CRON_TZ=UTC 0 3 * * *", "UTC", "`zone`"),
            ("@daily", "new york", "such as America/New_York"),
            ("@daily", "+02:00", "IANA"),
            ("@daily", "Etc/Unknown", "IANA"),
        ] {
            let error = Timing::cron(expression, zone).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
        for ms in [0, 1_500, u64::MAX] {
            assert!(Timing::every(ms).is_err(), "{ms}");
        }
    }

    #[test]
    fn the_search_ends_for_an_expression_that_never_matches() {
        let now_ms = at("2027-01-01T00:00:00Z");
        for expression in ["0 0 30 2 *", "0 0 0 * * * 2020", "* * 2 25-31 3 +SUN"] {
            assert_eq!(
                timetable(expression, "Europe/Amsterdam").after(now_ms),
                None
            );
        }
        assert_eq!(timetable("@daily", "UTC").after(u64::MAX), None);
    }

    #[test]
    fn counting_by_blocks_agrees_with_looking_at_each_time() {
        for (expression, zone, from) in [
            ("*/20 1-3 * * *", "Europe/Amsterdam", "2027-03-24T01:10:00Z"),
            (
                "10,40 30 2 * * *",
                "Europe/Amsterdam",
                "2027-03-24T01:30:20Z",
            ),
            (
                "*/20 */30 2 * * *",
                "Europe/Amsterdam",
                "2027-10-27T00:00:00Z",
            ),
            ("30 0,23 * * *", "America/Nuuk", "2027-03-24T00:00:00Z"),
            (
                "0 */6 * * MON-WED",
                "Asia/Kathmandu",
                "2027-01-01T00:00:00Z",
            ),
        ] {
            let timetable = timetable(expression, zone);
            let from_ms = at(from);
            let times = std::iter::successors(timetable.after(from_ms), |ms| timetable.after(*ms));
            let times = times.take_while(|ms| *ms < from_ms + 8 * DAY_MS);
            let mut latest_ms = None;
            for (count, ms) in (0..).zip(times) {
                let before = timetable.between(from_ms, ms - 1);
                assert_eq!(before, Passed { count, latest_ms }, "{expression}");
                latest_ms = Some(ms);
            }
        }
        let year = timetable("* * * * * *", "UTC").between(DAY_MS, 366 * DAY_MS);
        assert_eq!(year.count, 365 * 86_400);
    }
}
