//! Queues on real nodes.

use std::future::IntoFuture as _;
use std::time::{Duration, Instant};

use rolecast::{HeaderError, Headers, JobError, NotSent};
use rolecast_test_support::within;

use crate::mesh::mesh;

#[tokio::test]
async fn the_last_attempt_does_not_wait_for_a_worker_that_drains() {
    within(async {
        let mesh = mesh(2).await;
        let queue = mesh[0].queue("resize");
        let mut old = mesh[1].worker("resize").await.unwrap();
        let _long = queue.submit("long").later().await.unwrap();
        let _running = old.next().await.unwrap();
        old.stop();
        let mut new = mesh[0].worker("resize").await.unwrap();
        let _short = queue.submit("short").attempts(2).later().await.unwrap();
        new.next().await.unwrap().failed("a hiccup").await.unwrap();
        assert_eq!(new.next().await.unwrap().attempt(), 2);
    })
    .await;
}

#[tokio::test]
async fn a_worker_that_stops_finishes_what_it_has() {
    within(async {
        let mesh = mesh(2).await;
        let mut jobs = mesh[0]
            .worker("resize")
            .at_once(2)
            .await
            .expect("it is free");
        let queue = mesh[1].queue("resize");
        let first = tokio::spawn(queue.submit("one").into_future());
        let job = jobs.next().await.expect("there is work");
        jobs.stop();
        let second = queue
            .submit("two")
            .deadline(Duration::from_millis(300))
            .await;
        assert!(
            matches!(
                second,
                Err(JobError::TooLate {
                    may_have_run: false
                })
            ),
            "{second:?}"
        );
        job.done("small").await.expect("its client waits");
        assert_eq!(
            first.await.expect("it ends").expect("it is done").attempts,
            1
        );
        // Now the queue has no worker.
        let third = queue
            .submit("three")
            .deadline(Duration::from_millis(300))
            .await;
        assert_eq!(third, Err(JobError::NoWorker));
    })
    .await;
}

#[tokio::test]
async fn workers_together_keep_to_the_rate() {
    within(async {
        let mesh = mesh(3).await;
        for node in &mesh[..2] {
            let mut jobs = node
                .worker("mail")
                .at_once(8)
                .rate(100)
                .await
                .expect("it is free");
            tokio::spawn(async move {
                while let Some(job) = jobs.next().await {
                    job.done("sent").await.expect("its client waits");
                }
            });
        }
        let began = Instant::now();
        let letters = (0..60).map(|_| tokio::spawn(mesh[2].queue("mail").submit("").into_future()));
        for letter in letters.collect::<Vec<_>>() {
            letter.await.expect("it ends").expect("it is sent");
        }
        assert!(
            began.elapsed() >= Duration::from_millis(400),
            "{:?}",
            began.elapsed()
        );
    })
    .await;
}

#[tokio::test]
async fn one_task_queues_many_jobs_at_their_first_poll() {
    const JOBS: u64 = 1_000;
    let mesh = within(mesh(1)).await;
    let queue = mesh[0].queue("resize");
    let mut jobs: Vec<_> = (0..JOBS)
        .map(|_| queue.submit("a photo").into_future())
        .collect();
    // A job that yielded here would have `join_all` poll all later ones again.
    for job in &mut jobs {
        assert!(futures_util::FutureExt::now_or_never(job).is_none());
    }
    let waiting = async || mesh[0].queues().await.first().map(|queue| queue.waiting);
    let waiting = within(async {
        loop {
            if let Some(waiting @ 1..) = waiting().await {
                return waiting;
            }
        }
    });
    assert_eq!(waiting.await, JOBS);
}

#[tokio::test]
async fn every_attempt_of_every_kind_of_job_has_its_headers() {
    within(async {
        let mesh = mesh(2).await;
        let mut jobs = mesh[0].worker("resize").await.expect("it is free");
        let mut headers = Headers::new();
        headers.insert("tenant", "acme").expect("it is valid");
        let queue = mesh[1].queue("resize");
        let pause = Duration::from_millis(1);
        let submit = queue
            .submit("a photo")
            .headers(&headers)
            .back_off(pause..pause);
        let keyed = queue.job("monday").headers(&headers).back_off(pause..pause);
        for kind in ["awaited", "ticket", "keyed"] {
            let submit = submit.clone().header("Kind", kind);
            let keyed = keyed.clone();
            let client = tokio::spawn(async move {
                match kind {
                    "awaited" => submit.await,
                    "ticket" => submit.later().await?.result().await,
                    _ => keyed.header("Kind", kind).submit_all(|| ["a part"]).await,
                }
            });
            for attempt in 1..=2 {
                let job = jobs.next().await.expect("the node is up");
                assert_eq!((job.attempt(), job.header("KIND")), (attempt, Some(kind)));
                assert!(
                    job.headers()
                        .iter()
                        .eq([("tenant", "acme"), ("kind", kind)])
                );
                if let Some(part) = job.parts().next().await {
                    part.into_bytes().await.expect("it is whole");
                }
                match attempt {
                    1 => job.failed("not yet").await.expect("the node is up"),
                    _ => job.done("small").await.expect("the node is up"),
                }
            }
            client
                .await
                .expect("it does not panic")
                .expect("it is done");
        }

        let typed = mesh[1].queue_of::<u8>("resize").submit::<u8>(&7);
        tokio::spawn(
            typed
                .headers(&headers)
                .header("kind", "typed")
                .into_future(),
        );
        let job = jobs.of::<u8>().next().await.expect("the node is up");
        assert_eq!(
            (job.header("kind"), job.headers().len()),
            (Some("typed"), 3)
        );
    })
    .await;
}

#[tokio::test]
async fn a_job_with_a_bad_header_fails_without_waiting_for_a_worker() {
    within(async {
        let mesh = mesh(1).await;
        let queue = mesh[0].queue("resize");
        let submit = queue.submit("a photo").header("two words", "");
        let keyed = queue.job("monday").header("two words", "");
        for error in [
            submit.clone().await.err(),
            submit.later().await.err(),
            keyed.send("a part").await.err(),
            keyed.submit_all(|| ["a part"]).await.err(),
        ] {
            let name = "two words".to_owned();
            let expected = NotSent::Header(HeaderError::Name { name });
            assert_eq!(error, Some(JobError::NotSent(expected)));
        }
    })
    .await;
}
