//! How long a node takes to stop, and what it waits for.

use std::time::Duration;

use rolecast::{ClosedReason, Dissemination, Limits, Node, Subscription};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

/// Between two multicasts of one sender, which makes 400 a second.
const PERIOD: Duration = Duration::from_micros(2_500);

/// Two nodes send steadily to three others, which only receive; gives how long one of those takes to stop.
async fn stop_of_a_receiver(sim: &Sim, spreading: Dissemination) -> Duration {
    let nodes = sim.start(5).await;
    for (place, node) in nodes.iter().enumerate().skip(2) {
        let mut inbox = node.register("news").await.expect("the role is free");
        sim.spawn(place, async move { while inbox.next().await.is_some() {} });
    }
    for (place, sender) in nodes.iter().enumerate().take(2) {
        sender.wait_for("news", 3).await.expect("it is open");
        let channel = sender.channel("news").dissemination(spreading);
        sim.spawn(place, async move {
            let mut ticks = tokio::time::interval(PERIOD);
            loop {
                ticks.tick().await;
                channel.multicast("news").await.expect("three hold it");
            }
        });
    }
    sim.sleep(secs(2)).await;
    let began = sim.now();
    nodes[4].shutdown().await;
    sim.now() - began
}

/// Messages in flight do not delay the stop; the timeout of a shutdown is five seconds.
#[test]
fn a_steady_stream_does_not_keep_a_receiver_from_stopping() {
    for spreading in [Dissemination::Digest, Dissemination::Eager] {
        Check::new()
            .seeds(0..effort(1, 8))
            .run(move |sim| async move {
                let took = stop_of_a_receiver(&sim, spreading).await;
                println!("{spreading:?}, seed {}: {took:?}", sim.seed());
                assert!(took < millis(1_500), "it took {took:?} with {spreading:?}");
            });
    }
}

/// A node that has published more than its window, and how many messages it has accepted for this subscription.
async fn sender_with_backlog(sim: &Sim) -> (Vec<Node>, Subscription, usize) {
    let limits = Limits {
        flow_window_bytes: 64 << 10,
        ..Limits::default()
    };
    let mut nodes = Vec::new();
    for _ in 0..2 {
        nodes.push(sim.builder().limits(limits.clone()).start().await.unwrap());
    }
    let subscription = nodes[1].subscribe("feed").await.unwrap();
    nodes[0].wait_for("feed", 1).await.unwrap();
    let feed = nodes[0].channel("feed");
    let mut accepted = 0;
    while (feed.publish(vec![7; 20_000]).timeout(millis(100)).await).is_ok() {
        accepted += 1;
    }
    assert!(accepted * 20_000 > limits.flow_window_bytes + 20_000);
    (nodes, subscription, accepted)
}

#[test]
fn a_slow_subscriber_gets_what_a_node_had_accepted_before_it_stopped_or_was_dropped() {
    for is_dropped in [false, true] {
        crate::check(move |sim| async move {
            let (mut nodes, mut subscription, accepted) = sender_with_backlog(&sim).await;
            let sender = nodes.remove(0);
            let stop = async move {
                if !is_dropped {
                    assert_eq!(sender.shutdown().await, ClosedReason::Shutdown);
                }
            };
            let read = async {
                for _ in 0..accepted {
                    sim.sleep(secs(8)).await;
                    let next = tokio::time::timeout(secs(1), subscription.next()).await;
                    next.expect("the message was sent").unwrap().unwrap();
                }
            };
            tokio::join!(stop, read);
        });
    }
}

#[test]
fn a_shutdown_says_that_it_has_given_messages_up() {
    crate::check(|sim| async move {
        let (nodes, _unread, _) = sender_with_backlog(&sim).await;
        let began = sim.now();
        assert_eq!(nodes[0].shutdown().await, ClosedReason::Unsent);
        let took = sim.now() - began;
        assert!(secs(30) <= took && took < secs(40), "it took {took:?}");
    });
    crate::check(|sim| async move {
        let (nodes, _unread, _) = sender_with_backlog(&sim).await;
        let began = sim.now();
        assert_eq!(
            nodes[0].shutdown_within(secs(1)).await,
            ClosedReason::Unsent
        );
        assert!(sim.now() - began < secs(2));
    });
}

#[test]
fn a_message_that_a_holder_has_not_read_is_unsent_only_until_its_node_has_it() {
    for has_crashed in [false, true] {
        crate::check(move |sim| async move {
            let nodes = sim.start(2).await;
            let _unread = nodes[1].subscribe("feed").await.unwrap();
            nodes[0].wait_for("feed", 1).await.unwrap();
            if has_crashed {
                sim.crash(1);
            }
            nodes[0].channel("feed").publish("last").await.unwrap();
            let reason = nodes[0].shutdown_within(secs(1)).await;
            assert_eq!(reason == ClosedReason::Unsent, has_crashed);
        });
    }
}
