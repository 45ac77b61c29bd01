//! Kept messages reach the live listeners of their role.

use std::time::Duration;

use rolecast::simulation::Disk;
use rolecast::{KEPT_BYTES_MAX, Loss, Message, Node, Subscription};
use rolecast_sim::{Check, Sim, secs};
use tokio::time::timeout;

use crate::check;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Starts three keepers, a sender, and a node with a listener of `orders`.
async fn start(sim: &Sim) -> (Vec<Node>, Node, Subscription) {
    let mut nodes = Vec::new();
    for seat in 1..=3 {
        let builder = sim.builder().disk(Disk::default()).elector(seat, 3);
        nodes.push(builder.store("store").start().await.unwrap());
    }
    nodes.extend(sim.start(2).await);
    let sender = nodes[3].clone();
    let listener = nodes[4].subscribe("orders").await.unwrap();
    sender.channel("orders").wait_for_holders(1).await.unwrap();
    let ready = sender.channel("ready").keep(DAY);
    ready.multicast("").timeout(secs(60)).await.unwrap();
    (nodes, sender, listener)
}

async fn next(listener: &mut Subscription) -> Option<Result<Message, Loss>> {
    timeout(secs(20), listener.next()).await.ok().flatten()
}

#[test]
fn a_listener_gets_each_message_once_and_no_job() {
    check(|sim| async move {
        let (_nodes, sender, mut listener) = start(&sim).await;
        let orders = sender.channel("orders").keep(DAY);
        let began = sim.now();
        orders.multicast("late").delay(secs(10)).await.unwrap();
        for _ in 0..2 {
            let first = orders.multicast("first").header("shop", "north");
            first.id("17").await.unwrap();
        }
        let job = || sender.queue("orders").submit("job").keep(DAY);
        job().later().await.unwrap();
        job().delay(secs(5)).later().await.unwrap();
        orders.multicast(vec![0; KEPT_BYTES_MAX]).await.unwrap();
        orders.multicast("last").await.unwrap();
        // A sender that stops at once still passes its messages on.
        sender.shutdown().await;

        let first = next(&mut listener).await.unwrap().unwrap();
        assert_eq!(first.payload(), "first");
        assert_eq!(first.header("shop"), Some("north"));
        assert_eq!(first.origin(), sender.id());
        for length in [KEPT_BYTES_MAX, "last".len()] {
            let message = next(&mut listener).await.unwrap().unwrap();
            assert_eq!(message.payload().len(), length);
        }
        let late = next(&mut listener).await.unwrap().unwrap();
        assert_eq!(late.payload(), "late");
        assert!(sim.now() >= began + secs(10));
        assert!(next(&mut listener).await.is_none());
    });
}

#[test]
fn the_crash_of_the_leading_keeper_costs_a_listener_nothing() {
    check(|sim| async move {
        let (_nodes, sender, mut listener) = start(&sim).await;
        let keepers = sender.keepers().await;
        let leader = keepers.iter().find(|keeper| keeper.is_leader).unwrap();
        let orders = sender.channel("orders").keep(DAY);
        let send = async {
            for number in 0..50 {
                orders.multicast(number.to_string()).await.unwrap();
            }
        };
        let crash = async {
            sim.sleep(Duration::from_millis(sim.below(100) as u64))
                .await;
            sim.crash(usize::from(leader.seat) - 1);
        };
        tokio::join!(biased; send, crash);
        for number in 0..50 {
            let message = next(&mut listener).await.unwrap().unwrap();
            assert_eq!(message.payload(), &number.to_string());
        }
        assert!(next(&mut listener).await.is_none());
    });
}

#[test]
fn a_listener_that_does_not_read_delays_no_send_and_is_told_what_it_has_missed() {
    const COUNT: u64 = 120_000;
    Check::new().seeds(0..1).run(|sim| async move {
        let (_nodes, sender, mut listener) = start(&sim).await;
        let orders = sender.channel("orders").keep(DAY);
        for _ in 0..COUNT / 2_000 {
            let sends = (0..2_000).map(|_| {
                orders
                    .multicast(vec![0; 100])
                    .timeout(secs(10))
                    .into_future()
            });
            futures_util::future::try_join_all(sends).await.unwrap();
        }
        let mut received = 0;
        let mut missed = 0;
        while let Some(item) = next(&mut listener).await {
            match item {
                Ok(_) => received += 1,
                Err(Loss::Lagged(lagged)) => missed += lagged.last.0 - lagged.first.0 + 1,
                Err(loss) => panic!("{loss}"),
            }
        }
        assert!(missed > 0);
        assert_eq!(received + missed, COUNT);
    });
}

#[test]
fn a_sole_keeper_whose_seeds_are_down_stores_without_waiting_for_them() {
    check(|sim| async move {
        let builder = sim.builder().disk(Disk::default()).elector(1, 1);
        let builder = builder.seeds(["192.0.2.1:7946"]).store("store");
        let keeper = builder.start().await.unwrap();
        let orders = keeper.channel("orders").keep(DAY);
        orders.multicast("").timeout(secs(60)).await.unwrap();
        let began = sim.now();
        for _ in 0..40 {
            orders.multicast(vec![0; KEPT_BYTES_MAX]).await.unwrap();
        }
        assert!(sim.now() - began < secs(10), "{:?}", sim.now() - began);
    });
}
