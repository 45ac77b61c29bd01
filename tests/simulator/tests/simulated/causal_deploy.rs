//! The holders of a causal role are replaced one at a time, while all of them send to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rolecast::{Node, Order};
use rolecast_sim::{Check, Sim, millis, secs};

/// Counts the updates that a replica gets. A loss fails the test.
async fn hold(sim: &Sim, place: usize, node: &Node) -> Arc<AtomicU32> {
    let mut updates = node.subscribe("updates").await.unwrap();
    updates.announced().await.unwrap();
    let count = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&count);
    sim.spawn(place, async move {
        while let Some(update) = updates.next().await {
            update.unwrap();
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    count
}

#[test]
fn a_new_holder_does_not_wait_for_what_a_departed_sender_sent_before_it() {
    for keeps_key in [false, true] {
        Check::new().seeds(0..2).run(|sim| async move {
            sim.keep_keys();
            let mut nodes = sim.start(3).await;
            let mut counts = Vec::new();
            for (place, node) in nodes.iter().enumerate() {
                counts.push(hold(&sim, place, node).await);
            }
            for place in [0, 1, 2, 0, 1, 2] {
                let before = Vec::from_iter(counts.iter().map(|own| own.load(Ordering::Relaxed)));
                for node in nodes.iter().cycle().take(6) {
                    let updates = node.channel("updates").order(Order::Causal);
                    updates.multicast("").await.unwrap();
                    sim.sleep(millis(100)).await;
                }
                sim.sleep(secs(1)).await;
                for (count, before) in counts.iter().zip(before) {
                    assert_eq!(count.load(Ordering::Relaxed) - before, 6);
                }
                nodes[place].shutdown().await;
                sim.crash(place);
                if !keeps_key {
                    sim.change_key(place);
                }
                nodes[place] = sim.restart(place).await;
                sim.meet(&nodes).await;
                counts[place] = hold(&sim, place, &nodes[place]).await;
            }
        });
    }
}
