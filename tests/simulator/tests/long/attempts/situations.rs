//! Leases, recoveries, filters, ids and an operator's tools, one situation at a time.

use futures_util::future::join_all;
use rolecast::{ConsumerInfo, Filter, JobPhase, KeptError, Node, ReplyError, Worker};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_simulator::models::keepers::{keeper, start};
use rolecast_test_support::effort;
use tokio::time::timeout;

use crate::kept_jobs::job;

/// Runs a test with one keeper and two more nodes.
pub(super) fn check(test: impl AsyncFn(&Sim, Vec<Node>)) {
    let check = Check::new().seeds(0..effort(1, 8)).within(secs(3_000));
    check.run(async |sim| test(&sim, start(&sim, 1).await).await);
}

pub(super) async fn consumer(node: &Node) -> Option<ConsumerInfo> {
    node.kept("jobs").info().await.unwrap()?.consumers.pop()
}

/// Finishes jobs until none comes, and returns their positions.
async fn drain(worker: &mut Worker) -> Vec<u64> {
    let mut positions = Vec::new();
    while let Ok(Some(job)) = timeout(secs(5), worker.next()).await {
        positions.push(job.kept().unwrap().position);
        job.done("done").await.unwrap();
    }
    positions
}

#[test]
fn a_hung_handler_holds_up_its_group_for_one_last_lease() {
    for is_cancelled in [false, true] {
        check(async |sim, nodes| {
            let worker = nodes[1]
                .worker("jobs")
                .kept_as("default")
                .lease(secs(2))
                .at_once(2);
            let mut worker = worker
                .time_limit(secs(if is_cancelled { 600 } else { 5 }))
                .await
                .unwrap();
            let first = job(&nodes[2], 1).group("a").later().await.unwrap();
            job(&nodes[2], 2).group("a").later().await.unwrap();
            let hung = worker.next().await.unwrap();
            assert!(!is_cancelled || first.cancel().await.unwrap());
            hung.cancelled().await;
            let told_at = sim.now();
            assert_eq!(worker.next().await.unwrap().payload(), "2");
            assert!((millis(9_900)..secs(11)).contains(&(sim.now() - told_at)));
        });
    }
}

#[test]
fn a_result_occupies_its_slot_until_it_is_stored_and_a_worker_that_drains_says_so() {
    check(async |sim, nodes| {
        let mut worker = nodes[1].worker("jobs").await.unwrap();
        let ticket = job(&nodes[2], "payout").later().await.unwrap();
        let payout = worker.next().await.unwrap();
        nodes[0].shutdown().await;
        sim.sleep(secs(1)).await;
        let ending = tokio::spawn(payout.done("paid"));
        sim.sleep(secs(2)).await;
        let _plain = nodes[2]
            .queue("jobs")
            .submit("plain")
            .later()
            .await
            .unwrap();
        assert!(timeout(secs(60), worker.next()).await.is_err());
        drop(worker);
        assert_eq!(
            timeout(secs(11), ending).await.unwrap().unwrap(),
            Err(ReplyError::NotStored)
        );
        let _keeper = keeper(sim.builder_at(0), 0, 1).await;
        assert_eq!(ticket.result().await.unwrap().payload, "paid");
    });
}

#[test]
fn a_result_is_accepted_after_its_lease_has_run_out_and_stops_the_retry() {
    check(async |sim, nodes| {
        let mut cut_off = nodes[1].worker("jobs").await.unwrap();
        let ticket = nodes[2]
            .queue("jobs")
            .submit("x")
            .keep(secs(600))
            .later()
            .await
            .unwrap();
        let first = cut_off.next().await.unwrap();
        sim.isolate(1);
        let second = nodes[2].worker("jobs").await.unwrap().next().await.unwrap();
        sim.heal();
        first.done("first").await.unwrap();
        second.cancelled().await;
        assert_eq!(ticket.result().await.unwrap().payload, "first");
    });
}

#[test]
fn a_lease_runs_out_although_its_leader_stalls_in_every_turn() {
    check(async |sim, nodes| {
        let ticket = job(&nodes[2], "x").later().await.unwrap();
        let _running = nodes[1].worker("jobs").await.unwrap().next().await.unwrap();
        sim.crash(1);
        for _ in 0..40 {
            sim.pause(0);
            sim.sleep(millis(1_500)).await;
            sim.resume(0);
            sim.sleep(millis(500)).await;
        }
        assert_eq!(ticket.job_status().await.unwrap().phase, JobPhase::Failed);
    });
}

#[test]
fn a_single_keeper_that_stops_stores_the_results_of_its_own_workers() {
    check(async |sim, nodes| {
        let mut worker = nodes[0].worker("jobs").await.unwrap();
        let ticket = nodes[2]
            .queue("jobs")
            .submit("x")
            .keep(secs(600))
            .later()
            .await
            .unwrap();
        let running = worker.next().await.unwrap();
        let began = sim.now();
        let finish = async {
            sim.sleep(millis(500)).await;
            running.done("done").await.unwrap();
        };
        tokio::join!(nodes[0].shutdown(), finish);
        assert!(sim.now() - began < secs(2));
        let _keeper = keeper(sim.builder_at(0), 0, 1).await;
        assert_eq!(ticket.result().await.unwrap().attempts, 1);
    });
}

#[test]
fn after_a_recovery_numbers_jump_and_a_waiting_job_with_one_attempt_is_a_dead_letter() {
    check(async |_, nodes| {
        let once = job(&nodes[2], "once").later().await.unwrap();
        let scheduled = job(&nodes[2], "later")
            .delay(secs(3))
            .later()
            .await
            .unwrap();
        let retried = nodes[2]
            .queue("jobs")
            .submit("x")
            .keep(secs(600))
            .later()
            .await
            .unwrap();
        nodes[2].recover_store().await.unwrap();
        let mut worker = nodes[1].worker("jobs").await.unwrap();
        assert_eq!(drain(&mut worker).await, [3, 2]);
        assert_eq!(scheduled.result().await.unwrap().attempts, 1);
        assert_eq!(retried.result().await.unwrap().attempts, 1_001);
        assert!(
            once.result()
                .await
                .unwrap_err()
                .to_string()
                .contains("unknown")
        );
        nodes[2].kept("jobs").again().await.unwrap();
        assert_eq!(drain(&mut worker).await, [1]);
        assert_eq!(once.result().await.unwrap().attempts, 1_001);
    });
}

#[test]
fn a_first_filter_that_is_rolled_back_has_discarded_nothing_and_brings_nothing_back() {
    for is_recovered in [false, true] {
        check(async |sim, nodes| {
            let billing = || nodes[1].worker("jobs").kept_as("billing");
            let orders = nodes[2].channel("jobs").keep(secs(3_600));
            let send = async |region| {
                orders
                    .multicast("order")
                    .header("region", region)
                    .await
                    .unwrap()
                    .position()
            };
            nodes[2].kept("jobs").consumer("billing").await.unwrap();
            if is_recovered {
                nodes[2].recover_store().await.unwrap();
            }
            let us = send("us").await;
            let eu = send("eu").await;
            assert_eq!(
                drain(&mut billing().matching("region", "eu").await.unwrap()).await,
                [eu]
            );
            assert_eq!(
                drain(&mut billing().filter(&Filter::new()).await.unwrap()).await,
                [us]
            );
            let mut narrow = billing().matching("region", "eu").await.unwrap();
            send("us").await;
            sim.sleep(secs(310)).await;
            send("us").await;
            assert!(drain(&mut narrow).await.is_empty());
            assert_eq!(consumer(&nodes[2]).await.unwrap().discarded, 2);
        });
    }
}

#[test]
fn a_purge_frees_the_id_of_a_message_that_has_not_run_and_a_replacement_frees_none() {
    check(async |sim, nodes| {
        let orders = nodes[2].channel("jobs").keep(secs(3_600));
        let send = async |id| orders.multicast("x").id(id).await.unwrap().is_duplicate();
        nodes[2].kept("jobs").consumer("audit").await.unwrap();
        send("billed").await;
        let mut billing = nodes[1].worker("jobs").kept_as("billing").await.unwrap();
        billing.next().await.unwrap().done("").await.unwrap();
        sim.sleep(secs(1)).await;
        send("fetched ahead").await;
        orders.multicast("x").id("old").key("k").await.unwrap();
        orders.multicast("x").key("k").replace().await.unwrap();
        nodes[2].kept("jobs").purge().await.unwrap();
        assert_eq!(
            join_all(["billed", "fetched ahead", "old"].map(send)).await,
            [true, false, true]
        );
    });
}

#[test]
fn a_stored_job_keeps_its_id_and_a_refusal_leaves_no_hole_in_a_group() {
    check(async |_, nodes| {
        let reminder = || job(&nodes[0], "x").id("reminder").delay(secs(600));
        let first = reminder().later().await.unwrap();
        let others = nodes[0].channel("jobs").keep(secs(600));
        for thousand in 0..100 {
            let names = (0..1_000).map(|number| format!("{thousand}-{number}"));
            let sends = names.map(|name| others.multicast("").id(&name).key(name).into_future());
            assert!(join_all(sends).await.iter().all(Result::is_ok));
        }
        reminder().reschedule().later().await.unwrap();
        assert_eq!(first.job_status().await.unwrap().phase, JobPhase::Cancelled);
        let sends = [
            others.multicast("").group("a").key("one too many"),
            others.multicast("").group("a"),
            others.multicast("").group("b"),
        ];
        let stored = join_all(sends.map(IntoFuture::into_future)).await;
        assert_eq!(
            Vec::from_iter(stored.iter().map(Result::is_ok)),
            [false, false, true]
        );
    });
}

#[test]
fn a_timeout_makes_a_dead_letter_whose_expiry_is_counted() {
    check(async |sim, nodes| {
        let submit = || {
            nodes[2]
                .queue("jobs")
                .submit("x")
                .timeout(secs(2))
                .keep(secs(30))
        };
        let waiting = submit().later().await.unwrap();
        let delayed = submit().delay(secs(5)).later().await.unwrap();
        sim.sleep(secs(3)).await;
        let running = nodes[1].worker("jobs").await.unwrap().next().await.unwrap();
        assert_eq!(
            (
                running.kept().unwrap().position,
                running.headers().iter().count()
            ),
            (2, 0)
        );
        timeout(secs(3), running.cancelled()).await.unwrap();
        assert_eq!(running.done("late").await, Err(ReplyError::Gone));
        sim.sleep(secs(30)).await;
        for ticket in [waiting, delayed] {
            assert_eq!(ticket.job_status().await.unwrap().phase, JobPhase::Failed);
        }
        assert_eq!(consumer(&nodes[2]).await.unwrap().expired, 2);
    });
}

#[test]
fn an_operator_pauses_a_consumer_through_a_restart_and_ends_a_back_off() {
    check(async |sim, nodes| {
        let kept = nodes[2].kept("jobs");
        assert!(!kept.pause("default").await.unwrap());
        kept.consumer("default")
            .back_off(secs(600)..secs(600))
            .await
            .unwrap();
        for delay in [0, 0, 500] {
            nodes[2]
                .queue("jobs")
                .submit("x")
                .keep(secs(900))
                .delay(secs(delay))
                .later()
                .await
                .unwrap();
        }
        let mut worker = nodes[1].worker("jobs").await.unwrap();
        let first = worker.next().await.unwrap();
        assert!(kept.pause("default").await.unwrap());
        first.failed("the database is down").await.unwrap();
        assert!(drain(&mut worker).await.is_empty());
        nodes[0].shutdown().await;
        let _keeper = keeper(sim.builder_at(0), 0, 1).await;
        assert!(drain(&mut worker).await.is_empty());
        assert!(kept.resume("default").await.unwrap());
        assert_eq!(drain(&mut worker).await, [2]);
        assert_eq!(kept.retry_now("default").await.unwrap(), Some(1));
        assert_eq!(drain(&mut worker).await, [1]);
    });
}

#[test]
fn results_go_early_or_by_a_purge_and_their_tickets_still_say_done() {
    check(async |_, nodes| {
        let kept = nodes[2].kept("jobs");
        let scheduled = job(&nodes[2], "x").delay(secs(600)).later().await.unwrap();
        let bytes = kept.info().await.unwrap().unwrap().bytes;
        let mut worker = nodes[1].worker("jobs").await.unwrap();
        let purged = job(&nodes[2], "x").later().await.unwrap();
        drain(&mut worker).await;
        assert_eq!(kept.purge().finished().await.unwrap(), 1);
        kept.consumer("default")
            .keep_results(secs(2))
            .await
            .unwrap();
        let expired = job(&nodes[2], "x").later().await.unwrap();
        tokio::join!(expired.result(), drain(&mut worker))
            .0
            .unwrap();
        for ticket in [purged, expired] {
            assert_eq!(ticket.result().await, Err(KeptError::Forgotten));
            assert_eq!(ticket.job_status().await.unwrap().phase, JobPhase::Done);
        }
        // The second job stays as history, without its result.
        assert_eq!(kept.purge().finished().await.unwrap(), 1);
        assert_eq!(kept.info().await.unwrap().unwrap().bytes, bytes);
        assert_eq!(
            scheduled.job_status().await.unwrap().phase,
            JobPhase::Scheduled
        );
    });
}

#[test]
fn large_jobs_run_at_every_free_slot() {
    check(async |_, nodes| {
        let mut worker = nodes[0].worker("jobs").at_once(40).await.unwrap();
        let mut running = Vec::new();
        for _ in 0..40 {
            let ticket = job(&nodes[0], "x".repeat(1 << 20)).later().await.unwrap();
            running.push((
                ticket,
                timeout(secs(5), worker.next()).await.unwrap().unwrap(),
            ));
        }
        for (ticket, job) in running {
            job.done("").await.unwrap();
            ticket.result().await.unwrap();
        }
    });
}

#[test]
fn after_a_recovery_a_group_waits_for_a_lease() {
    check(async |sim, nodes| {
        let orders = nodes[2].channel("jobs").keep(secs(600));
        let consumer = nodes[2].kept("jobs").consumer("default");
        consumer.lease(secs(60)).await.unwrap();
        orders.multicast("x").group("a").await.unwrap();
        orders.multicast("x").group("a").await.unwrap();
        orders.multicast("x").await.unwrap();
        nodes[2].recover_store().await.unwrap();
        let mut worker = nodes[1].worker("jobs").await.unwrap();
        sim.sleep(secs(52)).await;
        assert_eq!(drain(&mut worker).await, [3]);
        assert_eq!(drain(&mut worker).await, [1, 2]);
    });
}

#[test]
fn a_job_that_may_have_run_keeps_its_id_when_it_is_cancelled() {
    for is_recovered in [false, true] {
        check(async |_, nodes| {
            let submit = || nodes[2].queue("jobs").submit("x").keep(secs(600)).id("a");
            let ticket = submit().later().await.unwrap();
            let _running = if is_recovered {
                nodes[2].recover_store().await.unwrap();
                None
            } else {
                nodes[1].worker("jobs").await.unwrap().next().await
            };
            assert!(ticket.cancel().await.unwrap());
            assert!(submit().later().await.unwrap().is_duplicate());
        });
    }
}

#[test]
fn the_job_of_a_forgotten_consumer_is_done_only_if_it_has_run() {
    for (comes_back, phase) in [(false, JobPhase::Cancelled), (true, JobPhase::Done)] {
        check(async |_, nodes| {
            let kept = nodes[2].kept("jobs");
            kept.consumer("audit").await.unwrap();
            let ticket = job(&nodes[2], "x").later().await.unwrap();
            kept.forget("default").await.unwrap();
            for name in comes_back.then_some("default").into_iter().chain(["audit"]) {
                let mut worker = nodes[1].worker("jobs").kept_as(name).await.unwrap();
                assert_eq!(drain(&mut worker).await, [1]);
            }
            kept.purge().finished().await.unwrap();
            assert_eq!(ticket.job_status().await.unwrap().phase, phase);
        });
    }
}

#[test]
fn a_timeout_stops_a_job_that_has_expired_and_counts_no_attempt_that_never_began() {
    check(async |sim, nodes| {
        let submit = || nodes[2].queue("jobs").submit("x").timeout(secs(8));
        let mut worker = nodes[1].worker("jobs").await.unwrap();
        submit().keep(secs(3)).later().await.unwrap();
        let next = submit().keep(secs(600)).later().await.unwrap();
        let running = worker.next().await.unwrap();
        timeout(secs(10), running.cancelled()).await.unwrap();
        sim.sleep(secs(2)).await;
        let status = next.job_status().await.unwrap();
        assert_eq!((status.phase, status.attempt), (JobPhase::Failed, 0));
    });
}

#[test]
fn purging_what_is_finished_spares_the_current_value_of_a_key() {
    check(async |_, nodes| {
        let prices = nodes[2].channel("jobs").keep(secs(600));
        prices.multicast("9").key("shoes").await.unwrap();
        let mut worker = nodes[1].worker("jobs").kept_as("shop").await.unwrap();
        assert_eq!(drain(&mut worker).await, [1]);
        assert_eq!(nodes[2].kept("jobs").purge().finished().await, Ok(0));
    });
}
