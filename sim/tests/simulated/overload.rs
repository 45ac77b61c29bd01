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
                assert!(taken.len() > 250, "the holder was idle: {}", taken.len());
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
fn waiting_requests_go_to_another_holder_however_theirs_ends() {
    for ending in ["unregisters", "leaves", "crashes"] {
        check(|sim| async move {
            let nodes = sim.start(2).await;
            let caller = &nodes[0];
            let stuck = &nodes[1];
            let inbox = stuck.register(ending).await.unwrap();
            caller.wait_for(ending, 1).await.unwrap();
            let requests = burst(&caller.channel(ending), 400, secs(120));
            sim.sleep(secs(2)).await;
            let own = caller.register(ending).await.unwrap();
            echo(&sim, 0, own, Duration::ZERO, &Taken::default());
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
        assert!(round_trips < 20.0, "{round_trips}");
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
