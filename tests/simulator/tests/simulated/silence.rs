//! A holder whose node does not answer stops nobody else, and a holder that does not read still does.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{Channel, Dissemination, ElectorState, Limits, Node};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

use crate::check;

const WINDOW_BYTES: usize = 16 << 10;
const SMALL_BYTES: usize = 800;
const LARGE_BYTES: usize = 1_100;

async fn start(sim: &Sim) -> Vec<Node> {
    sim.fix_latency(millis(1));
    sim.lose_nothing();
    let limits = Limits {
        flow_window_bytes: WINDOW_BYTES,
        large_bytes_min: 1 << 10,
        ..Limits::default()
    };
    let mut nodes = Vec::new();
    for _ in 0..3 {
        nodes.push(sim.builder().limits(limits.clone()).start().await.unwrap());
    }
    sim.meet(&nodes).await;
    sim.sleep(secs(2)).await;
    nodes
}

/// Reads the first byte of each message, with a pause after each, and stops reading after `count` messages.
async fn read(
    sim: &Sim,
    nodes: &[Node],
    place: usize,
    pause: Duration,
    count: usize,
) -> Arc<Mutex<Vec<u8>>> {
    let mut messages = nodes[place].subscribe("feed").await.unwrap();
    let numbers = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::clone(&numbers);
    sim.spawn(place, async move {
        for _ in 0..count {
            let Some(Ok(message)) = messages.next().await else {
                return;
            };
            shared.lock().unwrap().push(message.payload()[0]);
            tokio::time::sleep(pause).await;
        }
        std::future::pending::<()>().await;
    });
    numbers
}

async fn publish(sim: &Sim, feed: &Channel, numbers: std::ops::Range<u8>, bytes: usize) {
    for number in numbers {
        let sent = tokio::time::timeout(millis(50), feed.publish(vec![number; bytes])).await;
        sent.expect("the publisher does not wait").unwrap();
        sim.sleep(millis(20)).await;
    }
}

#[test]
fn a_paused_holder_stops_nobody_and_misses_nothing_even_if_the_sender_crashes() {
    for bytes in [SMALL_BYTES, LARGE_BYTES] {
        check(|sim| async move {
            let modes = [
                Dissemination::Digest,
                Dissemination::Eager,
                Dissemination::Gossip { fanout: 2 },
            ];
            let nodes = start(&sim).await;
            let healthy = read(&sim, &nodes, 1, Duration::ZERO, usize::MAX).await;
            let paused = read(&sim, &nodes, 2, millis(10), usize::MAX).await;
            let feed = nodes[0]
                .channel("feed")
                .dissemination(modes[sim.seed() as usize % 3]);
            feed.wait_for_holders(2).await.unwrap();
            publish(&sim, &feed, 0..10, bytes).await;
            sim.pause(2);
            publish(&sim, &feed, 10..55, bytes).await;
            assert_eq!(healthy.lock().unwrap().len(), 55);
            sim.resume(2);
            for number in 55..120 {
                publish(&sim, &feed, number..number + 1, bytes).await;
                assert_eq!(healthy.lock().unwrap().last(), Some(&number));
            }
            let outage = sim.isolate(2);
            publish(&sim, &feed, 120..160, bytes).await;
            sim.crash(0);
            sim.mend(outage);
            sim.sleep(secs(5)).await;
            assert_eq!(*paused.lock().unwrap(), Vec::from_iter(0..160));
        });
    }
}

#[test]
fn a_holder_that_does_not_read_stops_the_flow_until_it_dies_and_the_buffer_is_bounded() {
    check(|sim| async move {
        let nodes = start(&sim).await;
        let healthy = read(&sim, &nodes, 1, Duration::ZERO, usize::MAX).await;
        read(&sim, &nodes, 2, Duration::ZERO, 0).await;
        let feed = nodes[0].channel("feed");
        feed.wait_for_holders(2).await.unwrap();
        sim.spawn(0, async move {
            // Each message is a batch of its own, and the next one waits until this one is on its way.
            while let Ok(receipt) = feed.multicast(vec![0; SMALL_BYTES]).await {
                let _ = receipt.stable().await;
            }
        });
        let windows = || (healthy.lock().unwrap().len() * SMALL_BYTES).div_ceil(WINDOW_BYTES);
        sim.sleep(secs(3)).await;
        assert_eq!(windows(), 1);
        sim.crash(2);
        sim.sleep(secs(2)).await;
        assert!((4..=5).contains(&windows()), "{}", windows());
    });
}

#[test]
fn requests_leave_a_crashed_holder() {
    for is_idempotent in [false, true] {
        check(|sim| async move {
            let nodes = start(&sim).await;
            for place in [1, 2] {
                let mut requests = nodes[place].subscribe("prices").await.unwrap();
                sim.spawn(place, async move {
                    while let Some(Ok(request)) = requests.next().await {
                        let _ = request.reply("").await;
                    }
                });
            }
            let prices = nodes[0].channel("prices");
            prices.wait_for_holders(2).await.unwrap();
            let mut calls = tokio::task::JoinSet::new();
            for number in 0..60 {
                if number == 20 {
                    sim.crash(2);
                }
                let request = prices.request("").timeout(millis(150));
                let request = if is_idempotent {
                    request.idempotent()
                } else {
                    request
                };
                calls.spawn(async move { usize::from(request.await.is_err()) });
                sim.sleep(millis(20)).await;
            }
            let failed: usize = calls.join_all().await.into_iter().sum();
            assert!(failed <= if is_idempotent { 0 } else { 2 }, "{failed}");
        });
    }
}

#[test]
fn the_first_holder_of_a_copied_request_can_still_answer() {
    check(|sim| async move {
        let nodes = start(&sim).await;
        let mut first = nodes[1].subscribe("prices").await.unwrap();
        let prices = nodes[0].channel("prices");
        prices.wait_for_holders(1).await.unwrap();
        let holders = async {
            let original = first.next().await.unwrap().unwrap();
            let mut second = nodes[2].subscribe("prices").await.unwrap();
            prices.wait_for_holders(2).await.unwrap();
            sim.sleep(millis(100)).await;
            sim.pause(1);
            let copy = tokio::time::timeout(secs(1), second.next())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            assert_eq!(copy.id(), original.id());
            sim.resume(1);
            original.reply("").await.unwrap();
            tokio::time::timeout(secs(1), copy.cancelled())
                .await
                .unwrap();
        };
        let (reply, ()) = tokio::join!(prices.request("").idempotent(), holders);
        assert_eq!(reply.unwrap().node, nodes[1].id());
    });
}

#[test]
fn ordered_messages_and_locks_do_not_wait_for_a_follower_that_has_crashed() {
    for (is_busy, victim) in [(true, 0), (true, 1), (false, 0)] {
        Check::new().seeds(0..effort(1, 16)).run(|sim| async move {
            sim.fix_latency(millis(1));
            sim.lose_nothing();
            let mut nodes = Vec::new();
            for seat in 1..=3 {
                nodes.push(sim.builder().elector(seat, 3).start().await.unwrap());
            }
            let client = sim.builder().start().await.unwrap();
            drop(client.lock("first").await.unwrap());
            let mut entries = client.subscribe("ledger").await.unwrap();
            let ledger = client.channel("ledger").total_order();
            let mut pass_entry = async || {
                ledger.multicast("").await.unwrap();
                entries.next().await.unwrap().unwrap();
            };
            if is_busy {
                pass_entry().await;
            }
            sim.sleep(secs(2) + millis(sim.below(1_000) as u64)).await;
            let follows =
                |place: &usize| nodes[*place].own_elector().unwrap().state != ElectorState::Leads;
            sim.crash((0..3).filter(follows).nth(victim).unwrap());
            for _ in 0..5 {
                let began = sim.now();
                let lock = async { client.lock("account").await.unwrap().release().await };
                tokio::join!(pass_entry(), lock).1.unwrap();
                let took = sim.now() - began;
                assert!(took < millis(100), "{took:?}, busy: {is_busy}");
            }
        });
    }
}
