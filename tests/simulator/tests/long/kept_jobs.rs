//! Kept jobs on whole nodes: changes of the leader, priorities, groups, rescheduling, and the view of their queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::simulation::Disk;
use rolecast::{JobPhase, KeptError, KeptSubmit, Node};
use rolecast_sim::{Check, secs};
use rolecast_simulator::models::keepers::{await_leader, keeper, start};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::{check, effort};

const MS: Duration = Duration::from_millis(1);

pub(crate) fn job(client: &Node, payload: impl ToString) -> KeptSubmit {
    client
        .queue("jobs")
        .submit(payload.to_string())
        .attempts(1)
        .keep(secs(3_600))
}

#[test]
fn a_job_does_not_overtake_the_subscription_of_its_submitter() {
    Check::new().seeds(11..effort(12, 32)).run(async |sim| {
        // A job's two hops take longer than the direct path, but less than a round trip and a further hop.
        sim.fix_latency(5 * MS);
        sim.lose_nothing();
        let disk = Disk::default();
        disk.store("store".as_ref(), 1).lock().sync_time = Duration::ZERO;
        let mut nodes = vec![keeper(sim.builder().disk(disk), 0, 1).await];
        nodes.extend(sim.start(2).await);
        sim.meet(&nodes).await;
        let worker = nodes[1].clone();
        let mut jobs = worker.worker("jobs").at_once(100).await.unwrap();
        tokio::spawn(async move {
            while let Some(job) = jobs.next().await {
                let progress = worker.channel(std::str::from_utf8(job.payload()).unwrap());
                progress.publish("begun").await.unwrap();
                job.done("").await.unwrap();
            }
        });
        sleep(secs(10)).await;
        // At this pace, gossip delays the subscriptions.
        let mut submitters = JoinSet::new();
        for number in 0..300 {
            let client = nodes[2].clone();
            submitters.spawn(async move {
                let role = format!("progress:{number}");
                let mut progress = client.subscribe(&role).await.unwrap();
                job(&client, &role).await.unwrap();
                let heard = timeout(secs(2), progress.next()).await;
                assert!(matches!(heard, Ok(Some(Ok(_)))), "{role}: {heard:?}");
            });
            sleep(MS).await;
        }
        submitters.join_all().await;
    });
}

/// How a leader goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Shutdown,
    Crash,
    Stall,
}

#[test]
fn running_jobs_outlive_their_leader_and_none_runs_twice() {
    for (end, seats, is_timed) in [
        (End::Shutdown, 3, true),
        (End::Shutdown, 3, false),
        (End::Crash, 3, false),
        (End::Stall, 3, false),
        (End::Shutdown, 1, false),
        (End::Crash, 1, false),
    ] {
        Check::new().seeds(0..effort(1, 32)).run(|sim| async move {
            // On some seeds' networks, a send takes 200 ms even without a hand-over.
            if is_timed {
                sim.fix_latency(2 * MS);
            }
            let mut nodes = start(&sim, seats).await;
            let client = nodes[seats].clone();
            let runs = Arc::new(Mutex::new(Vec::new()));
            for node in &nodes[seats..] {
                tokio::spawn(work(node.clone(), runs.clone()));
            }
            let long = job(&client, 20_000).group("a").later().await.unwrap();
            let next = job(&client, 1).group("a").later().await.unwrap();
            let sender = tokio::spawn(send_steadily(client.clone()));
            sim.sleep(secs(1) + MS * sim.below(50) as u32).await;
            let leader = await_leader(&sim, &nodes[..seats]).await;
            match end {
                End::Shutdown => drop(nodes[leader].shutdown().await),
                End::Crash => sim.crash(leader),
                End::Stall => sim.pause(leader),
            }
            sim.sleep(secs(3)).await;
            if end == End::Stall {
                sim.resume(leader);
            } else {
                nodes[leader] = keeper(sim.builder_at(leader), leader, seats).await;
            }
            let long = timeout(secs(60), long.result()).await.unwrap();
            assert_eq!(long.unwrap().attempts, 1, "{end:?}");
            timeout(secs(10), next.result()).await.unwrap().unwrap();
            let (sent, pause) = sender.await.unwrap();
            assert!(!is_timed || pause <= 300 * MS, "sends pause for {pause:?}");
            sim.until(secs(30), async || runs.lock().unwrap().len() >= sent + 2)
                .await;
            sim.sleep(secs(15)).await;
            let runs = runs.lock().unwrap();
            let by_position = BTreeMap::from_iter(runs.iter().copied());
            assert_eq!(
                (by_position.len(), runs.len()),
                (sent + 2, sent + 2),
                "{end:?}"
            );
            assert!(
                by_position[&2] - by_position[&1] >= secs(20),
                "the group is out of order"
            );
        });
    }
}

/// Takes as many milliseconds for each job as that says, and records when each position began.
async fn work(node: Node, runs: Arc<Mutex<Vec<(u64, Instant)>>>) {
    let mut jobs = node.worker("jobs").at_once(4).await.unwrap();
    while let Some(job) = jobs.next().await {
        runs.lock()
            .unwrap()
            .push((job.kept().unwrap().position, Instant::now()));
        tokio::spawn(async move {
            let ms: u32 = str::from_utf8(job.payload()).unwrap().parse().unwrap();
            assert!(
                timeout(MS * ms, job.cancelled()).await.is_err(),
                "it is cancelled"
            );
            job.done("").await.unwrap();
        });
    }
}

/// Returns how many jobs it has stored, and the longest time that one took.
async fn send_steadily(client: Node) -> (usize, Duration) {
    let mut longest = Duration::ZERO;
    for number in 0..300 {
        let began = Instant::now();
        job(&client, number % 30)
            .timeout(secs(60))
            .later()
            .await
            .unwrap();
        longest = longest.max(began.elapsed());
        sleep(10 * MS).await;
    }
    (300, longest)
}

/// Stores so many messages for the role `orders`, side by side.
async fn store_orders(client: &Node, count: usize) {
    let sends = (0..count).map(|_| {
        let orders = client.channel("orders").keep(secs(3_600));
        async move { orders.multicast("order").await }
    });
    for receipt in JoinSet::from_iter(sends).join_all().await {
        receipt.unwrap();
    }
}

#[test]
fn a_busy_consumer_shares_commits_and_no_query_can_tell() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        store_orders(&nodes[1], 1_000).await;
        let worker = nodes[0].worker("orders").kept_as("billing").at_once(200);
        let mut jobs = worker.await.unwrap();
        let mut running = Vec::new();
        while running.len() < 200 {
            running.push(jobs.next().await.unwrap());
        }
        let settled_syncs = async || {
            sim.sleep(secs(5)).await;
            nodes[0].own_keeper().unwrap().syncs
        };
        let before = settled_syncs().await;
        // The worker has other jobs, so none of these waits for its commit.
        for job in running.drain(..40) {
            job.done("").await.unwrap();
        }
        let syncs = settled_syncs().await - before;
        assert!(syncs < 5, "40 acks took {syncs} syncs");

        let orders = nodes[0].kept("orders");
        running.remove(0).done("").await.unwrap();
        sim.sleep(MS).await;
        // The first query may be answered before the ack's commit, and the second one sees that.
        orders.info().await.unwrap();
        assert_eq!(orders.info().await.unwrap().unwrap().waiting, 1_000 - 41);
    });
}

#[test]
fn a_busy_consumer_gets_each_message_once_although_its_leader_goes() {
    const COUNT: usize = 2_000;
    for end in [End::Shutdown, End::Crash, End::Stall] {
        Check::new().seeds(0..effort(1, 16)).run(|sim| async move {
            let nodes = start(&sim, 3).await;
            store_orders(&nodes[3], COUNT).await;
            let leader = await_leader(&sim, &nodes[..3]).await;
            let worker = nodes[4].worker("orders").kept_as("billing").at_once(128);
            let mut jobs = worker.await.unwrap();
            let goes_at = COUNT / 2 + sim.below(COUNT / 4);
            let mut positions = BTreeSet::new();
            while let Ok(Some(job)) = timeout(secs(30), jobs.next()).await {
                assert!(positions.insert(job.kept().unwrap().position), "{end:?}");
                tokio::spawn(job.done(""));
                let node = nodes[leader].clone();
                match end {
                    _ if positions.len() != goes_at => {}
                    End::Shutdown => drop(tokio::spawn(async move { node.shutdown().await })),
                    End::Crash => sim.crash(leader),
                    End::Stall => sim.pause(leader),
                }
            }
            assert_eq!(positions.len(), COUNT, "{end:?}");
            let info = nodes[3].kept("orders").info().await.unwrap();
            assert_eq!(info.unwrap().waiting, 0, "{end:?}");
        });
    }
}

#[test]
fn reading_goes_on_although_calls_are_dropped_sooner_than_the_keepers_answer() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        store_orders(&nodes[1], 1).await;
        sim.lengthen(20 * MS, 1_000_000, 48_000);
        for pause in [Duration::ZERO, secs(60)] {
            let mut messages = nodes[1].kept("orders").read(0);
            assert!(timeout(MS, messages.next()).await.is_err());
            sim.sleep(pause).await;
            let mut next = None;
            for _ in 0..100 {
                next = next.or(timeout(5 * MS, messages.next()).await.ok());
            }
            assert!(matches!(next, Some(Ok(Some(_)))), "{next:?}");
        }
    });
}

/// The keeper that stops may have led the electors too.
#[test]
fn a_query_for_an_empty_seat_does_not_wait_for_the_electors() {
    check(|sim| async move {
        let nodes = start(&sim, 3).await;
        sim.pause(0);
        sim.pause(1);
        let began = sim.now();
        let seat = nodes[3].channel("rolecast:keeper:7");
        assert!(!seat.request("").await.unwrap_err().may_have_arrived());
        assert!(sim.now() - began < 10 * MS);
    });
}

#[test]
fn a_job_that_began_before_a_recovery_outlives_its_leader() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let runs = Arc::new(Mutex::new(Vec::new()));
        tokio::spawn(work(nodes[1].clone(), runs.clone()));
        let ticket = job(&nodes[2], 30_000).later().await.unwrap();
        sim.until(secs(10), async || !runs.lock().unwrap().is_empty())
            .await;
        nodes[2].recover_store().await.unwrap();
        nodes[0].shutdown().await;
        let _keeper = keeper(sim.builder_at(0), 0, 1).await;
        assert_eq!(ticket.result().await.unwrap().attempts, 1);
        assert_eq!(runs.lock().unwrap().len(), 1);
    });
}

#[test]
fn a_job_that_is_done_is_not_cancelled_although_another_consumer_lags() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        nodes[2].kept("jobs").consumer("audit").await.unwrap();
        tokio::spawn(work(nodes[1].clone(), Arc::default()));
        let ticket = job(&nodes[2], 1).later().await.unwrap();
        ticket.result().await.unwrap();
        assert!(!ticket.cancel().await.unwrap());
    });
}

#[test]
fn a_worker_that_drains_stays_until_a_leader_has_its_result() {
    check(|sim| async move {
        let nodes = start(&sim, 3).await;
        let worker = &nodes[3];
        let client = &nodes[4];
        for does_crash in [false, true] {
            let mut jobs = worker.worker("jobs").await.unwrap();
            let ticket = job(client, "payout").later().await.unwrap();
            let payout = jobs.next().await.unwrap();
            jobs.stop();
            if does_crash {
                sim.crash(await_leader(&sim, &nodes[..3]).await);
            }
            let ended_at = sim.now();
            payout.done("paid").await.unwrap();
            assert!(does_crash || sim.now() - ended_at < secs(1));
            drop(jobs);
            let result = timeout(secs(30), ticket.result()).await.unwrap();
            assert_eq!(result.unwrap().attempts, 1);
        }
    });
}

#[test]
fn a_job_that_kills_its_worker_and_the_leader_uses_up_its_attempts_and_takes_no_others_along() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let submit = async |payload: &'static str| {
            let job = nodes[1].queue("jobs").submit(payload).attempts(2);
            job.keep(secs(3_600)).later().await.unwrap()
        };
        let poison = submit("poison").await;
        let others = [submit("harmless").await, submit("harmless").await];
        let mut node = nodes[0].clone();
        let mut crashes = 0;
        loop {
            let mut jobs = node.worker("jobs").at_once(4).await.unwrap();
            let mut is_poisoned = false;
            while !is_poisoned && let Ok(job) = timeout(secs(40), jobs.next()).await {
                let job = job.unwrap();
                is_poisoned = job.payload() == "poison";
                sim.sleep(100 * MS).await;
                if is_poisoned {
                    sim.crash(0);
                } else {
                    job.done("").await.unwrap();
                }
            }
            if !is_poisoned {
                break;
            }
            crashes += 1;
            assert!(crashes <= 3, "only the first crash is free");
            node = keeper(sim.builder_at(0), 0, 1).await;
        }
        assert_eq!(poison.job_status().await.unwrap().phase, JobPhase::Failed);
        for ticket in others {
            ticket.result().await.unwrap();
        }
    });
}

#[test]
fn a_job_that_expires_while_it_runs_is_running_until_its_worker_has_finished() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let mut jobs = nodes[2].worker("jobs").await.unwrap();
        let queue = nodes[1].queue("jobs");
        let ticket = queue.submit("job").keep(secs(5)).later().await.unwrap();
        let job = jobs.next().await.unwrap();
        sim.sleep(secs(10)).await;
        let status = ticket.job_status().await.unwrap();
        assert_eq!((status.phase, status.attempt), (JobPhase::Running, 1));
        assert_eq!(queue.jobs().await.unwrap().len(), 1);
        job.done("").await.unwrap();
        ticket.result().await.unwrap();
        sim.sleep(secs(70)).await;
        assert_eq!(ticket.job_status().await.unwrap().phase, JobPhase::Done);
    });
}

#[test]
fn priorities_hold_over_the_whole_backlog() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let submit = async |priority: u8| {
            let job = nodes[1].queue("jobs").submit("job").priority(priority);
            job.keep(secs(3_600)).later().await.unwrap();
        };
        for number in 0..101 {
            submit(if number == 94 { 9 } else { number % 2 }).await;
        }
        let mut jobs = nodes[2].worker("jobs").await.unwrap();
        let mut priorities = Vec::new();
        for number in 0..102 {
            let job = jobs.next().await.unwrap();
            priorities.push(job.priority());
            if number == 10 {
                submit(5).await;
            }
            sim.sleep(100 * MS).await;
            job.done("").await.unwrap();
        }
        assert_eq!(
            priorities,
            [vec![9], vec![1; 10], vec![5], vec![1; 40], vec![0; 50]].concat()
        );
    });
}

#[test]
fn groups_run_side_by_side_and_a_failing_one_holds_up_only_itself() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let orders = nodes[1].channel("orders").keep(secs(3_600));
        for group in [["stuck"; 50].as_slice(), &["a", "b", "a", "b"]].concat() {
            orders
                .multicast("order")
                .header("region", "eu")
                .group(group)
                .await
                .unwrap();
        }
        let worker = nodes[2].worker("orders").kept_as("billing").at_once(8);
        let mut jobs = worker.back_off(secs(600)..secs(600)).await.unwrap();
        for expected in [
            &[(1, "stuck"), (51, "a"), (52, "b")][..],
            &[(53, "a"), (54, "b")],
            &[],
        ] {
            let mut running = Vec::new();
            while let Ok(job) = timeout(secs(2), jobs.next()).await {
                running.push(job.unwrap());
            }
            let kept = running.iter().map(|job| job.kept().unwrap());
            let seen = kept.map(|kept| (kept.position, kept.group.as_deref().unwrap()));
            assert_eq!(Vec::from_iter(seen), expected);
            for job in running {
                assert!(job.headers().iter().eq([("region", "eu")]));
                if job.kept().unwrap().position == 1 {
                    job.failed("no stock").await.unwrap();
                } else {
                    job.done("").await.unwrap();
                }
            }
        }
        assert_eq!(
            nodes[1]
                .kept("orders")
                .info()
                .await
                .unwrap()
                .unwrap()
                .waiting,
            50
        );
    });
}

#[test]
fn a_job_is_rescheduled_unless_it_is_running_or_has_run() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let reminder = |delay| job(&nodes[1], "reminder").id("cart-17").delay(secs(delay));
        let first = reminder(600).later().await.unwrap();
        let duplicate = reminder(5).later().await.unwrap();
        let status = duplicate.job_status().await.unwrap();
        assert!(
            duplicate.is_duplicate() && status.phase == JobPhase::Scheduled,
            "{status:?}"
        );
        let kept = nodes[2].queues().await[0].kept.unwrap();
        assert_eq!((kept.scheduled, kept.waiting), (1, 0));

        let second = reminder(300).reschedule().later().await.unwrap();
        assert!(!second.is_duplicate());
        assert_eq!(first.job_status().await.unwrap().phase, JobPhase::Cancelled);
        assert!(second.cancel().await.unwrap());
        assert!(!reminder(5).later().await.unwrap().is_duplicate());
        reminder(0).reschedule().later().await.unwrap();

        // The leader has fetched it ahead, and no worker has it.
        let mut jobs = nodes[2].worker("jobs").await.unwrap();
        sim.sleep(secs(2)).await;
        assert_eq!(nodes[2].queues().await[0].all_waiting(), 1);
        let last = reminder(1).reschedule().later().await.unwrap();
        let running = jobs.next().await.unwrap();
        let position = running.kept().unwrap().position;
        assert!(last.id().starts_with(&format!("jobs@{position}-")));
        sim.sleep(10 * MS).await;
        assert!(
            reminder(0)
                .reschedule()
                .later()
                .await
                .unwrap()
                .is_duplicate()
        );
        running.done("sent").await.unwrap();
        last.result().await.unwrap();
        assert!(reminder(0).reschedule().await.unwrap().is_duplicate);
        let without_id = job(&nodes[1], "reminder").reschedule().later().await;
        assert!(matches!(without_id, Err(KeptError::Invalid { .. })));
    });
}

#[test]
fn a_job_that_is_rescheduled_as_it_becomes_due_runs_once() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let runs = Arc::new(Mutex::new(Vec::new()));
        tokio::spawn(work(nodes[2].clone(), runs.clone()));
        job(&nodes[1], 0).await.unwrap();
        for number in 0..40 {
            let reminder = || job(&nodes[1], 0).id(number.to_string());
            let began = sim.now();
            reminder().later().await.unwrap();
            // Storing takes about as long as the steps between the commit and the worker.
            sim.sleep((sim.now() - began) * number / 10).await;
            reminder().reschedule().await.unwrap();
            assert_eq!(runs.lock().unwrap().len(), number as usize + 2);
        }
    });
}
