//! The rules for schedules. The leading keeper says which are in trouble.

use rolecast::ScheduleTrouble;
use rolecast_usage::shell::operands;

use super::work::quote;
use super::{Finding, Survey};
use crate::describe::schedules::Schedule;

pub(super) fn without_worker(survey: &Survey) -> Vec<Finding> {
    let describe = |Schedule { name, queue, .. }: &Schedule| {
        let problem = format!("The last job of the schedule {name} has found no worker.");
        let problem = format!("{problem} Its queue is {queue}.");
        let schedule = operands(&[name]);
        let remedy = format!(
            "Start a worker, or run `rolecast schedule pause {schedule}` or `rolecast schedule remove {schedule}`."
        );
        Finding::critical("schedule-no-worker", problem, remedy).about(name)
    };
    (with(survey, ScheduleTrouble::NoWorker).map(describe)).collect()
}

pub(super) fn failing(survey: &Survey) -> Vec<Finding> {
    let describe = |Schedule { name, last, .. }: &Schedule| {
        let progress = last.as_ref().and_then(|last| last.progress.as_ref());
        let error = progress.and_then(|progress| progress.last_error.as_deref());
        let error = error.map(quote).unwrap_or_default();
        let problem = format!(
            "A job of the schedule {name} has failed, and none has succeeded since.{error}"
        );
        let schedule = operands(&[name]);
        let remedy =
            format!("Fix the cause, and make up for it with `rolecast schedule run {schedule}`.");
        Finding::warning("schedule-failing", problem, remedy).about(name)
    };
    (with(survey, ScheduleTrouble::Failing).map(describe)).collect()
}

pub(super) fn refused(survey: &Survey) -> Vec<Finding> {
    let describe = |Schedule { name, queue, .. }: &Schedule| {
        let problem = format!(
            "The schedule {name} has skipped its last time, because its queue {queue} was at a limit."
        );
        let schedule = operands(&[name]);
        let remedy = format!(
            "See `rolecast kept`, make room, and make up for it with `rolecast schedule run {schedule}`."
        );
        Finding::critical("schedule-refused", problem, remedy).about(name)
    };
    (with(survey, ScheduleTrouble::Refused).map(describe)).collect()
}

pub(super) fn overrunning(survey: &Survey) -> Vec<Finding> {
    let describe = |Schedule { name, queue, .. }: &Schedule| {
        let problem =
            format!("The schedule {name} skips its times, because its last job does not end.");
        let queue = operands(&[queue]);
        let remedy = format!(
            "Look for it with `rolecast jobs {queue}`, and give the schedule a `--timeout`."
        );
        Finding::warning("schedule-overrunning", problem, remedy).about(name)
    };
    (with(survey, ScheduleTrouble::Overrunning).map(describe)).collect()
}

pub(super) fn other_days(survey: &Survey) -> Vec<Finding> {
    let describe = |schedule: &Schedule| {
        let name = &schedule.name;
        let warning = schedule.warning.as_ref()?;
        // An expression for Quartz may well be meant as it is read here, and has had its warning when it was set.
        let cron = (schedule.cron.as_ref()).filter(|cron| cron.split(' ').count() == 5)?;
        let problem = format!("The schedule {name} has `{cron}`, and {warning}.");
        let schedule = operands(&[name]);
        let remedy = format!(
            "Check its next runs with `rolecast schedule show {schedule}`, and set it again with the expression that you mean."
        );
        Some(Finding::warning("schedule-unlike-cron", problem, remedy).about(name))
    };
    survey.schedules.iter().filter_map(describe).collect()
}

fn with(survey: &Survey, trouble: ScheduleTrouble) -> impl Iterator<Item = &Schedule> {
    let all = survey.schedules.iter();
    all.filter(move |schedule| schedule.trouble == Some(trouble.as_str()))
}
