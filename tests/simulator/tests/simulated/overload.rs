//! More requests than a holder takes: they wait at their sender.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{Channel, Inbox, InboxItem, NotSent, Reply, SendError};
use rolecast_sim::{Sim, millis, secs};
use tokio::task::JoinSet;

use crate::check;

type Burst = JoinSet<(usize, Result<Reply, SendError>)>;
/// The numbers of the requests that a program has taken.
type Taken = Arc<Mutex<BTreeSet<usize>>>;

/// The most requests that wait in the inbox of a holder that is slow from the start.
const IN_INBOX_MAX: usize = 192;

/// Sends numbered requests, all at once.
fn burst(channel: &Channel, count: usize, timeout: Duration) -> Burst {
    let request = |number: usize| {
        let channel = channel.clone();
        async move {
            let request = channel.request(number.to_string()).timeout(timeout);
            (number, request.await)
        }
    };
    (0..count).map(request).collect()
}

/// Echoes each request after a pause, and adds it to `taken`, where it must not be yet.
fn echo(sim: &Sim, place: usize, mut inbox: Inbox, pause: Duration, taken: &Taken) {
    let taken = Arc::clone(taken);
    sim.spawn(place, async move {
        while let Some(InboxItem::Message(request)) = inbox.next().await {
            let payload = request.payload().clone();
            let number = String::from_utf8_lossy(&payload).parse().unwrap();
            assert!(taken.lock().unwrap().insert(number), "{number} ran twice");
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            // Its caller may have given up.
            let _ = request.reply(payload).await;
        }
    });
}

#[test]
fn what_a_slow_holder_cannot_take_is_not_sent_and_delays_no_other_role() {
    for place in [0, 1] {
        check(|sim| async move {
            let nodes = sim.start(2).await;
            let taken = Taken::default();
            let slow = nodes[place].register("slow").await.unwrap();
            echo(&sim, place, slow, millis(20), &taken);
            let _other = nodes[place].register("other").await.unwrap();
            nodes[0].wait_for("other", 1).await.unwrap();
            for _ in 0..2 {
                let requests = burst(&nodes[0].channel("slow"), 800, secs(5));
                sim.sleep(secs(1)).await;
                let other = nodes[0].channel("other");
                let unanswered = other.request("").timeout(secs(1)).await.unwrap_err();
                assert!(unanswered.may_have_arrived());
                let results = requests.join_all().await;
                sim.sleep(secs(10)).await;
                let taken = std::mem::take(&mut *taken.lock().unwrap());
                let mut unknown = 0;
                for (number, result) in results {
                    match result {
                        Ok(reply) => assert_eq!(reply.payload, number.to_string()),
                        Err(error) if error.may_have_arrived() => unknown += 1,
                        Err(error) => {
                            assert_eq!(error, NotSent::TimedOut.into());
                            assert!(!taken.contains(&number));
                        }
                    }
                }
                assert!(unknown <= IN_INBOX_MAX, "{unknown} are unknown");
                // Requests are sent for 4.5 s, which is time for 225.
                assert!(taken.len() > 200, "the holder was idle: {}", taken.len());
            }
        });
    }
}

#[test]
fn requests_that_the_program_has_taken_keep_no_others_waiting() {
    for place in [0, 1] {
        check(|sim| async move {
            let nodes = sim.start(2).await;
            let mut inbox = nodes[place].register("polled").await.unwrap();
            nodes[0].wait_for("polled", 1).await.unwrap();
            let requests = burst(&nodes[0].channel("polled"), 500, secs(60));
            let mut open = Vec::new();
            while open.len() < 500 {
                open.extend(inbox.next().await.unwrap().into_message());
            }
            for request in open {
                request.reply("").await.unwrap();
            }
            let results = requests.join_all().await;
            assert!(results.iter().all(|(_, result)| result.is_ok()));
        });
    }
}

#[test]
fn waiting_requests_go_to_another_holder_when_theirs_goes_or_stalls() {
    for ending in ["unregisters", "leaves", "crashes", "stalls"] {
        check(|sim| async move {
            let nodes = sim.start(2).await;
            let caller = &nodes[0];
            let stuck = &nodes[1];
            let inbox = stuck.register(ending).await.unwrap();
            caller.wait_for(ending, 1).await.unwrap();
            let mut requests = burst(&caller.channel(ending), 400, secs(120));
            sim.sleep(secs(2)).await;
            let own = caller.register(ending).await.unwrap();
            echo(&sim, 0, own, Duration::ZERO, &Taken::default());
            if ending == "stalls" {
                sim.sleep(secs(2)).await;
                let answered = std::iter::from_fn(|| requests.try_join_next());
                assert_eq!(answered.count(), 400 - IN_INBOX_MAX);
                return;
            }
            match ending {
                "unregisters" => drop(inbox),
                "leaves" => _ = stuck.shutdown().await,
                _ => sim.crash(1),
            }
            let results = requests.join_all().await;
            let errors = Vec::from_iter(results.into_iter().filter_map(|(_, result)| result.err()));
            let unknown = if ending == "crashes" { IN_INBOX_MAX } else { 0 };
            assert_eq!(errors.len(), unknown, "it {ending}");
            assert!(errors.iter().all(SendError::may_have_arrived));
        });
    }
}

#[test]
fn a_lasting_overload_leaves_the_holder_requests_that_it_can_answer_in_time() {
    for handling in [millis(20), secs(1)] {
        check(|sim| async move {
            let nodes = sim.start(2).await;
            let inbox = nodes[1].register("slow").await.unwrap();
            echo(&sim, 1, inbox, handling, &Taken::default());
            nodes[0].wait_for("slow", 1).await.unwrap();
            let slow = nodes[0].channel("slow");
            let mut requests = JoinSet::new();
            for number in 0..1_800 {
                let slow = slow.clone();
                requests.spawn(async move { (number, slow.request(number.to_string()).await) });
                sim.sleep(handling / 3).await;
            }
            let results = requests.join_all().await;
            let last = results.iter().filter(|(number, _)| *number >= 1_500);
            let answered = last.filter(|(_, result)| result.is_ok()).count();
            // The holder has time for 100, and would answer none of them in time if its inbox were long.
            assert!(answered > 66, "{answered} of the last 300");
        });
    }
}

#[test]
fn requests_that_were_given_up_keep_the_window_closed_until_they_leave_the_inbox() {
    for is_dropped in [false, true] {
        check(|sim| async move {
            let nodes = sim.start(2).await;
            let mut inbox = nodes[1].register("stuck").await.unwrap();
            nodes[0].wait_for("stuck", 1).await.unwrap();
            let stuck = nodes[0].channel("stuck");
            let mut sent = 0;
            for _ in 0..40 {
                let results = burst(&stuck, 10, secs(1)).join_all().await;
                let errors = results.into_iter().map(|(_, result)| result.unwrap_err());
                sent += errors.filter(SendError::may_have_arrived).count();
            }
            assert!(sent <= IN_INBOX_MAX, "{sent}");
            if is_dropped {
                drop(inbox);
                inbox = nodes[1].register("stuck").await.unwrap();
            }
            sim.spawn(1, async move {
                while let Some(InboxItem::Message(request)) = inbox.next().await {
                    // Most of them have been given up.
                    let _ = request.reply("").await;
                }
            });
            sim.sleep(secs(5)).await;
            stuck.request("").await.unwrap();
        });
    }
}

#[test]
fn waiting_requests_await_a_restart_if_they_are_idempotent_and_end_as_not_sent_at_a_shutdown() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let _stuck = nodes[1].register("db").await.unwrap();
        nodes[0].wait_for("db", 1).await.unwrap();
        let mut requests = JoinSet::new();
        for number in 0..300 {
            let db = nodes[0].channel("db");
            let request = async move {
                db.request(number.to_string())
                    .idempotent()
                    .timeout(secs(120))
                    .await
            };
            requests.spawn(request);
        }
        sim.sleep(secs(2)).await;
        sim.crash(1);
        sim.sleep(secs(40)).await;
        let own = nodes[0].register("db").await.unwrap();
        echo(&sim, 0, own, Duration::ZERO, &Taken::default());
        assert!(requests.join_all().await.iter().all(Result::is_ok));

        let _stuck = nodes[0].register("stuck").await.unwrap();
        let requests = burst(&nodes[0].channel("stuck"), 300, secs(120));
        sim.sleep(secs(1)).await;
        nodes[0].shutdown_within(Duration::ZERO).await;
        let results = requests.join_all().await.into_iter();
        let errors = results.map(|(_, result)| result.unwrap_err());
        assert_eq!(
            errors.filter(SendError::may_have_arrived).count(),
            IN_INBOX_MAX
        );
    });
}

#[test]
fn the_window_grows_to_fill_a_long_path() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let inbox = nodes[1].register("far").await.unwrap();
        echo(&sim, 1, inbox, Duration::ZERO, &Taken::default());
        nodes[0].wait_for("far", 1).await.unwrap();
        let _slow = sim.slow(millis(50));
        let far = nodes[0].channel("far");
        let began = sim.now();
        far.request("9999").await.unwrap();
        let round_trip = sim.now() - began;
        let results = burst(&far, 4_000, secs(60)).join_all().await;
        assert!(results.iter().all(|(_, result)| result.is_ok()));
        // The smallest window would need thirty.
        let round_trips = (sim.now() - began).div_duration_f32(round_trip);
        assert!(round_trips < 25.0, "{round_trips}");
    });
}

/// The simulator checks every promise about each request.
#[test]
fn bursts_keep_their_promises_under_faults() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        let taken = Taken::default();
        for place in [1, 2] {
            let inbox = nodes[place].register("busy").await.unwrap();
            echo(&sim, place, inbox, millis(sim.below(20) as u64), &taken);
        }
        nodes[0].wait_for("busy", 2).await.unwrap();
        let timeout = secs(1 + sim.below(30) as u64);
        let mut requests = burst(&nodes[0].channel("busy"), 900, timeout);
        for _ in 0..3 {
            sim.sleep(millis(sim.below(500) as u64)).await;
            match sim.below(5) {
                0 => _ = sim.cut(0, 1 + sim.below(2)),
                1 => _ = sim.isolate(sim.below(3)),
                2 => _ = sim.lose(20),
                3 => sim.heal(),
                _ if sim.below(4) == 0 => requests.abort_all(),
                _ => sim.crash(2),
            }
        }
        sim.sleep(secs(sim.below(20) as u64)).await;
        sim.heal();
        sim.sleep(secs(60)).await;
        while let Some(ended) = requests.try_join_next() {
            if let Ok((number, Err(error))) = ended {
                assert!(error.may_have_arrived() || !taken.lock().unwrap().contains(&number));
            }
        }
        assert!(requests.is_empty(), "{} have not ended", requests.len());
    });
}
