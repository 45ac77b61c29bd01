//! When and where a job is tried again, and when it is not.

use rolecast::{ClosedReason, JobError, Limits, ReplyError};
use rolecast_sim::secs;

use crate::check;

#[track_caller]
fn failure<T: std::fmt::Debug>(end: Result<T, JobError>) -> (u32, String) {
    match end {
        Err(JobError::Failed {
            attempts, reason, ..
        }) => (attempts, reason),
        other => panic!("{other:?}"),
    }
}

#[test]
fn retries_back_off_beyond_the_deadline_and_end_with_the_timeout() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        sim.meet(&nodes).await;
        let mut jobs = nodes[0].worker("sync").await.unwrap();
        let job = nodes[1].queue("sync").submit("a customer").attempts(10);
        let job = job
            .back_off(secs(2)..secs(60))
            .deadline(secs(1))
            .timeout(secs(13));
        let ticket = job.later().await.unwrap();
        let submitted = sim.now();
        let mut began = Vec::new();
        for _ in 0..3 {
            let job = jobs.next().await.unwrap();
            began.push(sim.now().as_secs_f64());
            job.failed("the database is down").await.unwrap();
        }
        let pauses = [began[1] - began[0], began[2] - began[1]];
        assert!(
            (2.0..3.2).contains(&pauses[0]) && (4.0..6.2).contains(&pauses[1]),
            "{pauses:?}"
        );
        sim.sleep(secs(2)).await;
        let queue = &nodes[0].queues().await[0];
        assert_eq!((queue.waiting, queue.retrying), (0, 1));
        let (attempts, reason) = failure(ticket.result().await);
        assert!(
            attempts == 3 && reason.contains("the database is down"),
            "{reason}"
        );
        assert_eq!((sim.now() - submitted).as_secs(), 13);
    });
}

#[test]
fn a_job_that_is_rejected_or_whose_result_is_too_large_runs_once() {
    check(|sim| async move {
        let nodes = sim.start(1).await;
        let mut jobs = nodes[0].worker("export").await.unwrap();
        let submit = || nodes[0].queue("export").submit("all orders").later();
        let ticket = submit().await.unwrap();
        jobs.next()
            .await
            .unwrap()
            .reject("no such table")
            .await
            .unwrap();
        assert_eq!(
            failure(ticket.result().await),
            (1, "no such table".to_owned())
        );

        let ticket = submit().await.unwrap();
        let result = vec![0; Limits::default().payload_bytes_max];
        let sent = jobs.next().await.unwrap().done(result).await;
        assert!(matches!(sent, Err(ReplyError::TooLarge { .. })), "{sent:?}");
        let (attempts, reason) = failure(ticket.result().await);
        assert!(attempts == 1 && reason.contains("too large"), "{reason}");
    });
}

#[test]
fn a_time_limit_fails_the_attempt_whatever_the_program_does() {
    check(|sim| async move {
        let nodes = sim.start(1).await;
        let mut jobs = nodes[0].worker("resize").time_limit(secs(5)).await.unwrap();
        let job = nodes[0].queue("resize").submit("a photo").attempts(2);
        let ticket = job.later().await.unwrap();
        let job = jobs.next().await.unwrap();
        job.cancelled().await;
        assert_eq!(job.done("too late").await, Err(ReplyError::Gone));

        let ignored = jobs.next().await.unwrap();
        let (attempts, reason) = failure(ticket.result().await);
        assert!(attempts == 2 && reason.contains("time limit"), "{reason}");
        let _next = nodes[0].queue("resize").submit("another").later().await;
        let beside = tokio::time::timeout(secs(3), jobs.next()).await;
        assert!(beside.is_err(), "the program still has a job");
        drop(ignored);
        assert_eq!(jobs.next().await.unwrap().payload(), "another");
    });
}

#[test]
fn a_retry_waits_ten_seconds_for_a_busy_worker_and_the_last_one_as_long_as_it_takes() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let queue = nodes[2].queue("resize");
        let mut healthy = nodes[0].worker("resize").await.unwrap();
        let _film = queue.submit("a film").later().await.unwrap();
        let long = healthy.next().await.unwrap();
        let mut broken = nodes[1].worker("resize").await.unwrap();
        let _photo = queue.submit("a photo").later().await.unwrap();
        broken
            .next()
            .await
            .unwrap()
            .failed("no space")
            .await
            .unwrap();
        let failed_at = sim.now();
        broken
            .next()
            .await
            .unwrap()
            .failed("no space")
            .await
            .unwrap();
        assert!((secs(10)..secs(13)).contains(&(sim.now() - failed_at)));
        assert!(tokio::time::timeout(secs(30), broken.next()).await.is_err());
        long.done("small").await.unwrap();
        assert_eq!(healthy.next().await.unwrap().attempt(), 3);
    });
}

#[test]
fn a_shutdown_that_ends_a_job_in_the_background_is_not_clean() {
    check(|sim| async move {
        let nodes = sim.start(5).await;
        sim.meet(&nodes).await;
        let mut jobs = nodes[0].worker("mail").await.unwrap();
        let submit = async |client: usize| {
            let job = nodes[client].queue("mail").submit("a letter").attempts(1);
            job.later().await.unwrap()
        };
        let done = submit(1).await;
        jobs.next().await.unwrap().done("").await.unwrap();
        done.result().await.unwrap();
        assert_eq!(nodes[1].shutdown().await, ClosedReason::Shutdown);

        submit(2).await;
        let _running = jobs.next().await.unwrap();
        submit(3).await;
        submit(4).await.cancel();
        assert_eq!(nodes[4].shutdown().await, ClosedReason::Shutdown);
        assert_eq!(nodes[3].shutdown().await, ClosedReason::Unsent);
        assert_eq!(nodes[2].shutdown().await, ClosedReason::Unsent);
    });
}
