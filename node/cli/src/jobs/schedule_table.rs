//! How schedules are shown to people.

use std::time::Duration;

use rolecast::{JobPhase, ScheduleInfo, ScheduleTrouble, ScheduledJob};

use crate::terminal::changes::Setting;
use crate::terminal::human;
use crate::terminal::style::{BAD, DIM, NAME, WARNING};
use crate::terminal::table::{Cell, Table};

/// How much of a payload or an error fits into a line.
const SHOWN_CHARS_MAX: usize = 80;

/// One line for each schedule.
pub(super) fn render(all: &[ScheduleInfo]) -> String {
    let heads = [
        "schedule", "queue", "times", "next", "runs", "skipped", "last job",
    ];
    let mut table = Table::with_heads(heads);
    for info in all {
        table.row(vec![
            Cell::styled(human::text(&info.name), NAME),
            Cell::plain(human::text(info.queue.as_str())),
            Cell::plain(times_of(info)),
            next_of(info),
            Cell::plain(human::count(info.runs)).right(),
            Cell::plain(human::count(info.skips.total())).right(),
            last_of(info),
        ]);
    }
    table.render()
}

/// One line for each fact of a schedule.
pub(super) fn describe_one(info: &ScheduleInfo) -> String {
    let skips = info
        .skips
        .by_cause()
        .into_iter()
        .filter(|(_, count)| *count > 0);
    let skips = skips.map(|(cause, count)| format!("{} {cause}", human::count(count)));
    let headers = (info.headers.iter()).map(|(name, value)| format!("{name}={value}"));
    let payload = human::payload(&info.payload);
    let rows = [
        ("schedule", Cell::styled(human::text(&info.name), NAME)),
        ("queue", Cell::plain(human::text(info.queue.as_str()))),
        ("times", Cell::plain(times_of(info))),
        ("next", next_of(info)),
        (
            "payload",
            listed(Some(shortened(&payload)).filter(|own| !own.is_empty())),
        ),
        ("headers", listed(headers)),
        ("options", listed(options_of(info))),
        ("runs", Cell::plain(human::count(info.runs))),
        ("skipped", listed(skips)),
        ("last job", last_of(info)),
    ];
    let mut table = Table::default();
    for (head, cell) in rows {
        table.row(vec![Cell::styled(head, DIM), cell]);
    }
    table.render()
}

/// All that `schedule set` replaces.
pub(super) fn settings_of(info: &ScheduleInfo) -> [Setting; 5] {
    let headers = (info.headers.iter()).map(|(name, value)| format!("{name}={value}"));
    [
        ("queue", info.queue.to_string()),
        ("times", times_of(info)),
        (
            "payload",
            String::from_utf8_lossy(&info.payload).into_owned(),
        ),
        ("headers", Vec::from_iter(headers).join(", ")),
        ("options", Vec::from_iter(options_of(info)).join(" ")),
    ]
}

pub(super) fn times_of(info: &ScheduleInfo) -> String {
    match (&info.cron, info.every) {
        (Some(cron), _) => format!("{} ({})", human::text(cron), human::text(&info.zone)),
        (None, every) => format!("every {}", exactly(every.unwrap_or_default())),
    }
}

pub(super) fn next_times(info: &ScheduleInfo) -> String {
    Vec::from_iter(info.next.iter().map(|time| info.local_time(*time))).join(", ")
}

fn next_of(info: &ScheduleInfo) -> Cell {
    if info.is_paused {
        Cell::styled("paused", WARNING)
    } else if info.next.is_empty() {
        Cell::styled("never", DIM)
    } else {
        Cell::plain(next_times(info))
    }
}

fn last_of(info: &ScheduleInfo) -> Cell {
    let job = info.last.as_ref().map(|last| {
        let time = info.local_time(last.time);
        format!(
            "{} of {time}: {}",
            human::text(&last.ticket),
            outcome_of(last)
        )
    });
    let job = job.unwrap_or_else(|| "none".to_owned());
    match info.trouble {
        None => Cell::plain(job),
        Some(ScheduleTrouble::NoWorker) => Cell::styled(format!("{job}; no worker"), BAD),
        Some(ScheduleTrouble::Refused) => {
            Cell::styled(format!("{job}; then the queue was at a limit"), BAD)
        }
        Some(ScheduleTrouble::Overrunning) => Cell::styled(format!("{job}; it does not end"), BAD),
        Some(_) => Cell::styled(job, BAD),
    }
}

fn outcome_of(job: &ScheduledJob) -> String {
    let Some(status) = &job.status else {
        return "unknown".to_owned();
    };
    let error = status.last_error.as_deref();
    match error.filter(|_| status.phase != JobPhase::Done) {
        Some(error) => format!(
            "{} ({})",
            status.phase,
            shortened(&human::text(error.trim()))
        ),
        None => status.phase.to_string(),
    }
}

/// Its options, as the flags that set them.
fn options_of(info: &ScheduleInfo) -> impl Iterator<Item = String> {
    let back_off = info.back_off.as_ref();
    let options = [
        Some(format!("--keep {}", exactly(info.time_to_live))),
        info.skips_missed.then(|| "--skip-missed".to_owned()),
        info.overlaps.then(|| "--overlap".to_owned()),
        (info.priority > 0).then(|| format!("--priority {}", info.priority)),
        (info.attempts).map(|attempts| format!("--attempts {attempts}")),
        back_off.map(|own| format!("--back-off {}..{}", exactly(own.start), exactly(own.end))),
        (info.timeout).map(|timeout| format!("--timeout {}", exactly(timeout))),
        (info.group.as_deref()).map(|group| format!("--group {}", human::shell_word(group))),
    ];
    options.into_iter().flatten()
}

fn listed(items: impl IntoIterator<Item = String>) -> Cell {
    let items = Vec::from_iter(items);
    if items.is_empty() {
        Cell::styled("none", DIM)
    } else {
        Cell::plain(human::text(&items.join(", ")))
    }
}

fn shortened(text: &str) -> String {
    let is_long = text.chars().count() > SHOWN_CHARS_MAX;
    format!("{text:.SHOWN_CHARS_MAX$}{}", if is_long { "…" } else { "" })
}

/// A duration in the largest unit that divides it.
fn exactly(duration: Duration) -> String {
    let ms = duration.as_millis();
    let units = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1_000, "s"),
    ];
    let unit = units
        .into_iter()
        .find(|(length_ms, _)| ms.is_multiple_of(*length_ms));
    let (length_ms, name) = unit.unwrap_or((1, "ms"));
    format!("{}{name}", ms / length_ms)
}
