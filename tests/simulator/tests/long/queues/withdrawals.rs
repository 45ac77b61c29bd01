//! Keyed jobs whose clients give up, die, or send a part twice.

use rolecast::{JobError, KeyedJob, Node};
use rolecast_sim::{Sim, secs};

use crate::check;

/// Three nodes, of which the first joins the parts of each job. A job that has the part `bad` fails.
async fn mesh(sim: &Sim) -> Vec<Node> {
    let nodes = sim.start(3).await;
    sim.meet(&nodes).await;
    let mut jobs = nodes[0].worker("report").await.unwrap();
    tokio::spawn(async move {
        while let Some(job) = jobs.next().await {
            let mut parts = job.parts();
            let mut texts = Vec::new();
            while let Some(part) = parts.next().await {
                let bytes = part.into_bytes().await.unwrap_or_default();
                texts.push(String::from_utf8(bytes.into()).unwrap());
            }
            texts.sort();
            let attempt = job.attempt();
            let _ = if parts.is_complete() && texts != ["bad"] {
                job.done(texts.join(" ")).await
            } else {
                job.failed(format!("attempt {attempt}")).await
            };
        }
    });
    nodes
}

fn monday(node: &Node) -> KeyedJob {
    node.queue("report").job("monday").parts(2)
}

async fn report(job: KeyedJob, part: &'static str) -> String {
    let result = job.submit_all(|| [part]).await.unwrap();
    String::from_utf8(result.payload.into()).unwrap()
}

#[test]
fn a_job_starts_over_without_a_part_that_was_withdrawn() {
    check(|sim| async move {
        let nodes = mesh(&sim).await;
        let [one, other] = [1, 2].map(|client| monday(&nodes[client]).parts(3));
        let patient = tokio::spawn(report(other.attempts(2), "pears"));
        // More often than the other client has attempts.
        for _ in 0..3 {
            let impatient = one.clone().timeout(secs(1));
            let end = impatient.submit_all(|| ["wrong"]).await;
            assert_eq!(end, Err(JobError::TooLate { may_have_run: true }));
        }
        let by_hand = monday(&nodes[1]).parts(3);
        while by_hand.send("wrong").await.is_err() {}
        assert!(
            tokio::time::timeout(secs(1), by_hand.result())
                .await
                .is_err()
        );
        drop(by_hand);
        let whole = one.submit_all(|| ["apples", "figs"]).await.unwrap();
        assert_eq!(whole.payload, "apples figs pears");
        assert_eq!(patient.await.unwrap(), "apples figs pears");
    });
}

#[test]
fn the_part_of_a_client_that_has_just_died_does_not_count() {
    check(|sim| async move {
        let nodes = mesh(&sim).await;
        let job = monday(&nodes[1]);
        sim.spawn(1, async move { drop(job.submit_all(|| ["wrong"]).await) });
        sim.sleep(secs(2)).await;
        sim.crash(1);
        let again = tokio::spawn(report(monday(&nodes[2]), "apples"));
        sim.sleep(secs(1)).await;
        assert_eq!(report(monday(&nodes[0]), "pears").await, "apples pears");
        assert_eq!(again.await.unwrap(), "apples pears");
    });
}

#[test]
fn a_name_counts_once_and_a_part_that_was_only_sent_stays() {
    check(|sim| async move {
        let nodes = mesh(&sim).await;
        monday(&nodes[1])
            .part("north")
            .send("apples")
            .await
            .unwrap();
        let long = vec![b'x'; 200_000];
        monday(&nodes[1]).part("north").send(long).await.unwrap();
        let again = tokio::spawn(report(monday(&nodes[1]).part("north"), "apples"));
        sim.sleep(secs(15)).await;
        let south = monday(&nodes[2]).part("south");
        assert_eq!(report(south, "pears").await, "apples pears");
        assert_eq!(again.await.unwrap(), "apples pears");
    });
}

#[test]
fn an_abandoned_job_frees_its_worker_and_attempts_are_counted() {
    check(|sim| async move {
        let nodes = mesh(&sim).await;
        monday(&nodes[1]).send("apples").await.unwrap();
        let tuesday = nodes[2].queue("report").job("tuesday").parts(1);
        let end = tuesday.timeout(secs(20)).submit_all(|| ["bad"]).await;
        let Err(JobError::Failed {
            attempts, reason, ..
        }) = end
        else {
            panic!("{end:?}");
        };
        assert_eq!((attempts, reason.as_str()), (3, "attempt 3"));
    });
}
