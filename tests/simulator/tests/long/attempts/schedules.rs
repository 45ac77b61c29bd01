//! Schedules on whole nodes.

use rolecast::{JobPhase, KeptError, ScheduleTrouble};
use rolecast_sim::{Check, secs};
use rolecast_simulator::models::attempts::schedules::run_year;
use rolecast_simulator::models::keepers::start;
use rolecast_test_support::effort;

/// The scenario `schedules`, with fewer nights in a quick run.
#[test]
fn each_time_of_a_year_gives_one_job_or_one_counted_skip() {
    let check = Check::new().seeds(0..effort(1, 30)).within(secs(20_000));
    check.run(|sim| run_year(sim, effort(1, 20)));
}

#[test]
fn a_schedule_says_when_its_jobs_find_no_worker_or_fail() {
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = start(&sim, 1).await;
        let client = &nodes[2];
        let job = client.queue("feeds").submit("all").header("tenant", "a");
        let schedule = job.attempts(1).schedule("poll").every(secs(30));
        schedule.group("feeds").await.unwrap();
        let poll = client.schedule("poll");
        let trouble = async || {
            let troubled = client.troubled_schedules().await.unwrap();
            troubled.first().and_then(|info| info.trouble)
        };
        let no_worker = Some(ScheduleTrouble::NoWorker);
        sim.until(secs(45), async || trouble().await == no_worker)
            .await;
        assert!(matches!(
            poll.run_now().await,
            Err(KeptError::Overlap { .. })
        ));

        let mut worker = nodes[1].worker("feeds").await.unwrap();
        let job = worker.next().await.unwrap();
        assert_eq!(job.header("tenant"), Some("a"));
        assert_eq!(job.kept().unwrap().group.as_deref(), Some("feeds"));
        assert_eq!(trouble().await, None);
        job.failed("no feed").await.unwrap();
        let failing = Some(ScheduleTrouble::Failing);
        sim.until(secs(5), async || trouble().await == failing)
            .await;

        poll.pause().await.unwrap();
        let ticket = poll.run_now().await.unwrap();
        worker.next().await.unwrap().done("read").await.unwrap();
        assert_eq!(ticket.result().await.unwrap().payload, "read");
        let info = poll.resume().await.unwrap().schedule;
        assert_eq!(info.last.unwrap().status.unwrap().phase, JobPhase::Done);
        assert_eq!((info.trouble, info.headers.len()), (None, 1));
        assert_eq!(
            (poll.remove().await, poll.remove().await),
            (Ok(true), Ok(false))
        );
    });
}
