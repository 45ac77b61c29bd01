//! Each time of a schedule gives one job or one counted skip.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::RngExt as _;
use rolecast_kept::simulated::{Image, SimDisk};
use rolecast_kept::{
    JobOptions, JobTicket, Message, News, Query, Reply, Report, Reports, SCHEDULED_FOR_HEADER,
    ScheduleChange, ScheduleReply, ScheduleRequest, ScheduleSelection, ScheduleSpec,
    ScheduleStatus, ScheduleTrouble, Timing, parse_time,
};
use rolecast_membership::May;
use rolecast_queue::Outcome;

use crate::cluster::{Cluster, EPOCH_MS, Input};
use crate::script::{PLAIN, consumer, purge_query, role};
use crate::sweep;

const BYTES_MAX: u64 = 4 << 20;
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;

/// Nothing takes its jobs, so the queue shows all that it has submitted.
fn every(interval_ms: u64) -> ScheduleSpec {
    ScheduleSpec {
        queue: role("jobs"),
        timing: Timing::Every(interval_ms),
        payload: "first".into(),
        headers: String::new(),
        job: JobOptions::default(),
        ttl_ms: 1_000 * DAY_MS,
        skips_missed: false,
        overlaps: true,
    }
}

fn request(name: &str, change: ScheduleChange) -> Query {
    Query::Schedule(ScheduleRequest {
        name: name.to_owned(),
        change,
        only_for: None,
    })
}

fn set(spec: &ScheduleSpec) -> ScheduleChange {
    ScheduleChange::Set(Box::new(spec.clone()))
}

fn is_ticket(job: &JobTicket, position: u64) -> bool {
    job.queue == role("jobs") && job.position == position && job.stored_ms.is_some()
}

impl Cluster {
    #[track_caller]
    fn change(&mut self, change: ScheduleChange) -> ScheduleReply {
        match self.ask(request("s", change)) {
            Reply::Schedule(reply) => reply,
            other => panic!("not changed: {other:?}"),
        }
    }

    #[track_caller]
    fn schedule(&mut self) -> ScheduleStatus {
        match self.ask(Query::Schedules(ScheduleSelection::Named("s".to_owned()))) {
            Reply::Schedules(mut page, false) => page.pop().expect("it exists"),
            other => panic!("no schedule: {other:?}"),
        }
    }

    /// The times of the stored jobs, as milliseconds since the start.
    #[track_caller]
    fn times(&mut self) -> Vec<u64> {
        let time_of = |message: &Message| parse_time(message.headers().get(SCHEDULED_FOR_HEADER)?);
        let all = self.read("jobs");
        let times = all.iter().filter_map(|found| time_of(&found.message));
        times.map(|ms| ms - EPOCH_MS).collect()
    }

    /// The times of the stored jobs, as minutes since the start.
    #[track_caller]
    fn minutes(&mut self) -> Vec<u64> {
        self.times().iter().map(|ms| ms / MINUTE_MS).collect()
    }

    fn run_to(&mut self, ms: u64) {
        self.run_for(ms - self.now_ms);
    }
}

#[test]
fn each_time_has_one_outcome_through_faults_changes_and_one_wrong_clock() {
    let mut missed = 0;
    sweep(40, |seed| {
        let seats = if seed % 4 == 0 { 1 } else { 3 };
        let mut cluster = Cluster::founded(seats, BYTES_MAX, seed);
        if seats == 3 {
            let errors_ms = [-(DAY_MS as i64), -7_000, 7_000, 400 * DAY_MS as i64];
            cluster.nodes[seed as usize % 3].wall_lead_ms = errors_ms[seed as usize / 4 % 4];
        }
        let mut spec = every(1_000);
        let ScheduleReply::Changed(status) = cluster.change(set(&spec)) else {
            panic!("it is new");
        };
        let first_ms = status.next_ms[0] - EPOCH_MS;
        assert!(first_ms.abs_diff(cluster.now_ms) <= 1_000, "{first_ms}");
        cluster.network.fault_rate = 0.02;
        for round in 0..25 {
            // Faults and changes come while an entry for a time is on its way.
            let at_ms = (cluster.now_ms + 2_000) / 1_000 * 1_000 - 3;
            let at_ms = at_ms + cluster.rng.random_range(0..14);
            cluster.run_to(at_ms);
            let node = cluster.leader().unwrap_or(0);
            spec.payload = Bytes::from(vec![round / 2]);
            match cluster.rng.random_range(0..8) {
                0 => cluster.cut_power(node),
                1 => cluster.cut_all_power(),
                2 => cluster.nodes[node].stalled_until_ms = at_ms + 4_000,
                3 => drop(cluster.query(node, request("s", ScheduleChange::Pause(true)), 0)),
                4 => drop(cluster.query(node, request("s", ScheduleChange::Pause(false)), 0)),
                _ => drop(cluster.query(node, request("s", set(&spec)), 0)),
            }
            let pause_ms = cluster.rng.random_range(0..3_000);
            cluster.run_for(pause_ms);
            cluster.start_all();
        }
        cluster.network.fault_rate = 0.0;
        cluster.run_for(15_000);
        cluster.change(ScheduleChange::Pause(false));
        cluster.run_to((cluster.now_ms + 3_000) / 1_000 * 1_000 + 500);
        cluster.change(ScheduleChange::Pause(true));
        let last_ms = cluster.now_ms / 1_000 * 1_000;
        let status = cluster.schedule();
        let times = cluster.times();
        assert!(times.is_sorted_by(|one, next| one < next), "{times:?}");
        assert_eq!(times.last(), Some(&last_ms));
        assert_eq!(status.runs, times.len() as u64);
        assert_eq!(
            status.runs + status.skips.total(),
            (last_ms - first_ms) / 1_000 + 1
        );
        missed += status.skips.missed;
    });
    assert!(missed > 0, "no outage has cost a time");
}

#[test]
fn a_change_at_the_moment_of_a_time_neither_repeats_nor_skips_it() {
    for offset_ms in 0..12 {
        let mut cluster = Cluster::founded(3, BYTES_MAX, offset_ms);
        cluster.change(set(&every(MINUTE_MS)));
        let index = cluster.status(0).map(|status| status.commit_index);
        let again = cluster.change(set(&every(MINUTE_MS)));
        assert!(matches!(again, ScheduleReply::Unchanged(_)), "{again:?}");
        cluster.run_to(MINUTE_MS + offset_ms - 1);
        if offset_ms == 0 {
            let later = cluster.status(0).map(|status| status.commit_index);
            assert!(
                later <= index.map(|index| index + 1),
                "it has written entries"
            );
        }
        let timing = Timing::cron("* * * * *", "Asia/Tokyo").unwrap();
        cluster.change(set(&ScheduleSpec { timing, ..every(0) }));
        cluster.run_to(2 * MINUTE_MS + 1_000);
        assert_eq!(cluster.minutes(), [1, 2]);
    }
}

#[test]
fn after_an_outage_only_the_latest_time_runs_unless_that_is_skipped_too() {
    for (skips_missed, late_ms, expected) in [
        (false, 5 * MINUTE_MS, vec![30]),
        (true, 5 * MINUTE_MS, vec![]),
        (true, 20_000, vec![30]),
    ] {
        let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
        cluster.change(set(&ScheduleSpec {
            skips_missed,
            ..every(10 * MINUTE_MS)
        }));
        cluster.rest_for(30 * MINUTE_MS + late_ms - cluster.now_ms);
        cluster.run_for(1_000);
        assert_eq!(cluster.minutes(), expected);
        assert_eq!(cluster.schedule().skips.missed, 3 - expected.len() as u64);
    }
}

#[test]
fn a_time_is_skipped_while_the_previous_job_waits_or_runs() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let jobs = consumer("jobs", "default");
    cluster.change(set(&ScheduleSpec {
        overlaps: false,
        ..every(10_000)
    }));
    cluster.run_to(21_000);
    cluster.give(0, Input::Workers(jobs.clone(), BTreeSet::new()));
    cluster.run_to(29_000);
    assert_eq!(cluster.schedule().trouble, Some(ScheduleTrouble::NoWorker));
    let taken = cluster.take(&jobs, 1);
    cluster.run_to(31_000);
    let refused = cluster.change(ScheduleChange::RunNow(1));
    assert!(matches!(refused, ScheduleReply::Unfinished(job) if is_ticket(&job, 1)));
    cluster.end_all(&jobs, &taken, &Outcome::Rejected("no".to_owned()));
    let status = cluster.schedule();
    assert_eq!((status.runs, status.skips.overlapping), (1, 2));
    assert_eq!(status.trouble, Some(ScheduleTrouble::Failing));

    // The failure counts until a job has succeeded.
    cluster.run_to(41_000);
    assert_eq!(cluster.schedule().trouble, Some(ScheduleTrouble::Failing));
    cluster.finish(&jobs, 1);
    assert_eq!(cluster.schedule().trouble, None);
    for _ in 0..2 {
        let submitted = cluster.change(ScheduleChange::RunNow(2));
        assert!(matches!(submitted, ScheduleReply::Submitted(job) if is_ticket(&job, 3)));
    }
    assert_eq!(cluster.schedule().runs, 2);
}

#[test]
fn a_requeued_job_does_not_run_beside_the_next_one() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let jobs = consumer("jobs", "default");
    let overlaps = false;
    cluster.change(set(&ScheduleSpec {
        overlaps,
        ..every(DAY_MS)
    }));
    cluster.change(ScheduleChange::RunNow(1));
    cluster.work(&jobs, 1, &Outcome::Rejected("no".into()));
    cluster.change(ScheduleChange::RunNow(2));
    let running = cluster.take(&jobs, 1);
    let revived = cluster.ask(Query::Revive {
        role: role("jobs"),
        consumer: None,
        positions: 1..2,
    });
    assert_eq!(revived, Reply::Count(1));
    assert!(cluster.delivered_within(2_000).is_empty());
    cluster.end_all(&jobs, &running, &Outcome::Done(Bytes::new()));
    assert_eq!(cluster.take(&jobs, 1)[0].attempt.position, 1);
}

#[test]
fn an_expression_is_set_with_the_days_of_cron() {
    let timing = Timing::cron("0 3 1-7 * */7", "UTC").unwrap();
    let spec = ScheduleSpec { timing, ..every(0) };
    let unlike_cron = |cluster: &mut Cluster| match cluster
        .ask(Query::Schedules(ScheduleSelection::UnlikeCron))
    {
        Reply::Schedules(page, _) => page.len(),
        other => panic!("no schedules: {other:?}"),
    };
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.change(set(&spec));
    let next_ms = cluster.schedule().next_ms;
    assert!(next_ms[1] - next_ms[0] >= 28 * DAY_MS);
    assert!(matches!(
        cluster.change(set(&spec)),
        ScheduleReply::Unchanged(_)
    ));
    assert_eq!(unlike_cron(&mut cluster), 0);
}

#[test]
fn a_schedule_takes_the_right_to_send_to_its_queue() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.change(set(&every(MINUTE_MS)));
    cluster.may = May::parse(["feeds"]).unwrap();
    let own = set(&ScheduleSpec {
        queue: role("feeds"),
        ..every(MINUTE_MS)
    });
    assert_eq!(
        cluster.ask(request("new", set(&every(MINUTE_MS)))),
        Reply::Refused
    );
    let others = [
        ScheduleChange::Pause(true),
        ScheduleChange::RunNow(1),
        ScheduleChange::Remove,
    ];
    for change in others.into_iter().chain([own.clone()]) {
        assert_eq!(cluster.change(change), ScheduleReply::Foreign);
    }
    cluster.ask(request("own", own));
    let all = cluster.ask(Query::Schedules(ScheduleSelection::After(String::new(), 9)));
    assert!(
        matches!(&all, Reply::Schedules(page, false) if page.len() == 1 && page[0].name == "own")
    );
}

pub(crate) fn jump_ahead_and_back(seed: u64) {
    let mut cluster = Cluster::founded([1, 3][seed as usize % 2], BYTES_MAX, seed);
    cluster.change(set(&every(MINUTE_MS)));
    cluster.run_to(MINUTE_MS + 10_000);
    cluster.set_wall_clocks(4 * MINUTE_MS as i64);
    cluster.run_to(2 * MINUTE_MS + 10_000);
    cluster.set_wall_clocks(0);
    cluster.run_for(1_000);
    cluster.restart_all();
    cluster.run_to(7 * MINUTE_MS + 10_000);
    assert_eq!(cluster.minutes(), [1, 5, 6, 3, 4, 7]);

    // A jump back and ahead again repeats nothing, and finds nothing to make up for.
    cluster.set_wall_clocks(-3 * MINUTE_MS as i64);
    cluster.run_for(30_000);
    cluster.set_wall_clocks(0);
    cluster.run_to(8 * MINUTE_MS + 10_000);
    assert_eq!(cluster.minutes()[6..], [8]);
}

#[test]
fn after_a_jump_ahead_and_back_it_resumes_and_leaves_out_what_it_has_run() {
    sweep(4, jump_ahead_and_back);
}

#[test]
fn one_wrong_clock_and_one_old_report_do_not_decide_the_time() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let leader = cluster.await_leader();
    let [wrong, late] = [1, 2].map(|offset| (leader + offset) % 3);
    cluster.nodes[wrong].wall_lead_ms = -3 * MINUTE_MS as i64;
    cluster.change(set(&every(MINUTE_MS)));
    for node in [leader, wrong, late] {
        cluster.nodes[node].wall_lead_ms += 10 * MINUTE_MS as i64;
        cluster.run_for(1_000);
    }
    assert_eq!(cluster.minutes(), [10]);
}

#[test]
fn a_clock_that_was_behind_leaves_no_time_to_make_up_for() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.change(set(&every(30 * DAY_MS)));
    for lead_ms in [-(EPOCH_MS as i64), 0] {
        cluster.set_wall_clocks(lead_ms);
        cluster.run_for(20_000);
    }
    let status = cluster.schedule();
    assert_eq!((status.runs, status.skips.total()), (0, 0));
    assert!(status.next_ms[0] > EPOCH_MS);
}

#[test]
fn a_slow_clock_does_not_take_over_while_a_right_one_is_away() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    cluster.nodes[0].wall_lead_ms = -50_000;
    cluster.change(set(&every(5_000)));
    cluster.run_for(10_000);
    cluster.cut_all_power();
    (0..2).for_each(|node| cluster.start(node));
    cluster.run_to(2 * MINUTE_MS + 1_000);
    assert_eq!(cluster.times().last(), Some(&(2 * MINUTE_MS)));
}

#[test]
fn a_job_that_has_ended_during_an_outage_costs_no_time() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.change(set(&ScheduleSpec {
        overlaps: false,
        ..every(MINUTE_MS)
    }));
    cluster.run_to(MINUTE_MS + 1_000);
    let jobs = consumer("jobs", "default");
    let taken = cluster.take(&jobs, 1).remove(0);
    let terms = taken.terms;
    let report = |news| {
        Query::Report(Reports {
            store: terms.store,
            consumer: jobs.clone(),
            takes_over: false,
            pull: None,
            reports: vec![Report {
                attempt: taken.attempt,
                secret: terms.secret,
                news,
            }],
        })
    };
    cluster.ask(report(News::Claim {
        margin_ms: 0,
        is_recorded: true,
    }));
    cluster.rest_for(MINUTE_MS);
    cluster.run_for(2_000);
    cluster.ask(report(News::End(Outcome::Done(Bytes::new()))));
    cluster.run_for(1_000);
    let status = cluster.schedule();
    assert_eq!((status.runs, status.skips.total()), (2, 0));
}

#[test]
fn a_job_that_holds_up_its_schedule_is_reported_and_another_queue_cannot_take_the_name() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let right = ScheduleSpec {
        overlaps: false,
        ..every(MINUTE_MS)
    };
    cluster.change(set(&ScheduleSpec {
        queue: role("jbos"),
        ..right.clone()
    }));
    cluster.run_to(5 * MINUTE_MS + 1_000);
    assert_eq!(cluster.schedule().trouble, None);
    cluster.run_to(17 * MINUTE_MS + 1_000);
    assert_eq!(
        cluster.schedule().trouble,
        Some(ScheduleTrouble::Overrunning)
    );
    let refused = cluster.change(set(&right));
    assert!(matches!(refused, ScheduleReply::Invalid(why) if why.contains("queue jbos")));
    assert_eq!(cluster.schedule().spec.queue, role("jbos"));
    cluster.change(ScheduleChange::Remove);
    cluster.change(set(&right));
    cluster.run_to(18 * MINUTE_MS + 1_000);
    assert_eq!(cluster.minutes(), [18]);
    assert_eq!(cluster.schedule().trouble, None);
}

#[test]
fn jobs_that_overlap_hide_no_trouble() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let jobs = consumer("jobs", "default");
    cluster.change(set(&every(5_000)));
    cluster.run_to(11_000);
    cluster.give(0, Input::Workers(jobs.clone(), BTreeSet::new()));
    cluster.run_to(21_000);
    assert_eq!(cluster.schedule().trouble, Some(ScheduleTrouble::NoWorker));
    cluster.work(&jobs, 1, &Outcome::Rejected("no".to_owned()));
    assert_eq!(cluster.schedule().trouble, Some(ScheduleTrouble::Failing));
}

#[test]
fn a_restored_backup_runs_the_latest_time_unless_its_job_has_one_attempt() {
    for (attempts, expected) in [(None, vec![10, 15]), (Some(1), vec![15])] {
        let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
        let mut spec = every(5 * MINUTE_MS);
        spec.job.attempts = attempts;
        cluster.change(set(&spec));
        let disk = SimDisk::new(1);
        cluster.back_up(&disk, |_| {}).unwrap();
        cluster.run_to(10 * MINUTE_MS + 5_000);
        cluster.restore(&disk);
        cluster.run_to(15 * MINUTE_MS + 5_000);
        assert_eq!(cluster.minutes(), expected);
        assert_eq!(cluster.schedule().spec, spec);
    }
}

#[test]
fn a_restored_time_does_not_run_again_if_its_consumer_allows_one_attempt() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let jobs = consumer("jobs", "default");
    cluster.change(set(&every(5 * MINUTE_MS)));
    let disk = SimDisk::new(1);
    cluster.back_up(&disk, |_| {}).unwrap();
    cluster.run_to(10 * MINUTE_MS + 5_000);
    cluster.restore(&disk);
    cluster.run_to(15 * MINUTE_MS + 5_000);
    cluster.allow_one_attempt(&jobs);
    let taken = cluster.take(&jobs, 1);
    let time = taken[0].message.headers();
    let time = parse_time(time.get(SCHEDULED_FOR_HEADER).unwrap());
    assert_eq!(time, Some(EPOCH_MS + 15 * MINUTE_MS));
}

#[test]
fn a_second_consumer_that_hangs_holds_up_no_schedule() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let archive = consumer("jobs", "archive");
    cluster.subscribe(&archive);
    cluster.change(set(&ScheduleSpec {
        overlaps: false,
        ..every(2_000)
    }));
    cluster.run_to(cluster.now_ms / 2_000 * 2_000 + 2_100);
    cluster.take(&archive, 1);
    cluster.finish(&consumer("jobs", "default"), 1);
    cluster.run_for(2_000);
    let status = cluster.schedule();
    assert_eq!((status.runs, status.skips.overlapping), (2, 0));
}

#[test]
fn a_recovery_of_a_damaged_log_keeps_the_schedule_and_its_progress() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store("other", b"to be damaged");
    cluster.change(set(&every(MINUTE_MS)));
    cluster.run_to(2 * MINUTE_MS + 5_000);
    cluster.stop(0);
    cluster.damage(0, "to be damaged");
    cluster.run_for(1_000);
    cluster.states = None;
    cluster.ask_node(0, Query::Recover { is_dry_run: false });
    cluster.run_to(3 * MINUTE_MS + 5_000);
    assert_eq!(cluster.minutes(), [1, 2, 3]);
    assert_eq!(cluster.schedule().runs, 3);
}

#[test]
fn a_full_store_delays_a_time_and_a_full_queue_counts_it() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.change(set(&ScheduleSpec {
        payload: vec![0; 60_000].into(),
        ..every(MINUTE_MS)
    }));
    let filler = [Message::new(&PLAIN, &[1; 20_000])];
    while cluster.try_store("filler", &filler) != Reply::Full {}
    let turns = cluster.turns;
    cluster.run_to(2 * MINUTE_MS + 5_000);
    assert!(cluster.turns - turns < 1_500, "it spins");
    assert_eq!(cluster.schedule().runs, 0);
    cluster.ask(purge_query("filler", 0..u64::MAX));
    cluster.run_for(10_000);
    assert_eq!(cluster.minutes(), [2]);
    cluster.ask(Query::Limit(role("jobs"), Some(1)));
    cluster.run_to(3 * MINUTE_MS + 5_000);
    let status = cluster.schedule();
    assert_eq!(
        (status.runs, status.skips.missed, status.skips.refused),
        (1, 1, 1)
    );
    assert_eq!(status.trouble, Some(ScheduleTrouble::Refused));
}

#[test]
fn thousands_of_schedules_cost_no_turn_reach_a_new_keeper_and_leave_nothing_behind() {
    let mut cluster = Cluster::founded(3, 64 << 20, 1);
    // Comparing the states after each entry would take most of the time.
    cluster.states = None;
    let idle_turns = |cluster: &mut Cluster| {
        let before = cluster.turns;
        cluster.run_for(10_000);
        cluster.turns - before
    };
    let names = Vec::from_iter((0..2_500).map(|number| format!("user:{number}")));
    let change_all = |cluster: &mut Cluster, change: &ScheduleChange| {
        for names in names.chunks(500) {
            let leader = cluster.await_leader();
            for name in names {
                cluster.query(leader, request(name, change.clone()), 0);
            }
            cluster.run_for(1_000);
        }
    };
    let count = |cluster: &mut Cluster| {
        let mut all: Vec<ScheduleStatus> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone()).unwrap_or_default();
            let reply = cluster.ask(Query::Schedules(ScheduleSelection::After(
                after,
                usize::MAX,
            )));
            let Reply::Schedules(page, has_more) = reply else {
                panic!("{reply:?}");
            };
            all.extend(page);
            if !has_more {
                return all.len();
            }
        }
    };
    for _ in 0..2 {
        let without = idle_turns(&mut cluster);
        change_all(&mut cluster, &set(&every(DAY_MS)));
        let with = idle_turns(&mut cluster);
        assert!(with <= without * 11 / 10, "{without}, and then {with}");
        for node in 0..3 {
            cluster.replace_disk(node, Image::new());
            cluster.await_members(3);
            cluster.await_health();
        }
        assert_eq!(count(&mut cluster), names.len());
        change_all(&mut cluster, &ScheduleChange::Remove);
        assert_eq!(count(&mut cluster), 0);
    }
}
