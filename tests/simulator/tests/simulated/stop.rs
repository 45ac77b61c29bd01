//! How long a node takes to stop while others go on sending to it.

use std::time::Duration;

use rolecast::Dissemination;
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
