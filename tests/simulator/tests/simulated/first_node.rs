//! The first node of a mesh, which has no seeds, is found again after a restart.

use rolecast::Node;
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

/// Starts the first node, and others that have it as their only seed.
async fn start_mesh(sim: &Sim, size: usize) -> Vec<Node> {
    sim.omit_seeds();
    sim.fix_latency(millis(2));
    let mut nodes = vec![sim.builder().start().await.unwrap()];
    for _ in 1..size {
        sim.sleep(millis(10)).await;
        nodes.push(sim.builder().seeds(nodes[0].addr()).start().await.unwrap());
    }
    sim.meet(&nodes).await;
    nodes
}

#[test]
fn the_first_node_is_back_within_two_seconds() {
    for (is_killed, keeps_key) in [(false, false), (false, true), (true, false), (true, true)] {
        Check::new()
            .seeds(0..effort(1, 16))
            .run(move |sim| async move {
                sim.keep_keys();
                let mut nodes = start_mesh(&sim, 3).await;
                let mut orders = nodes[2].subscribe("orders").await.unwrap();
                sim.spawn(2, async move { while orders.next().await.is_some() {} });
                for away in [secs(0), millis(sim.below(8_000) as u64), secs(40)] {
                    sim.sleep(secs(10) + millis(sim.below(1_000) as u64)).await;
                    if !is_killed {
                        nodes[0].shutdown().await;
                    }
                    sim.crash(0);
                    if !keeps_key {
                        sim.change_key(0);
                    }
                    sim.sleep(away).await;
                    nodes[0] = sim.restart(0).await;
                    let began = sim.now();
                    nodes[0].wait_for("orders", 1).await.unwrap();
                    let receipt = nodes[0].channel("orders").publish("").await.unwrap();
                    assert!(receipt.acked().await.unwrap().is_complete());
                    let took = sim.now() - began;
                    assert!(
                        took < secs(2),
                        "{took:?} after {away:?}; killed: {is_killed}, same key: {keeps_key}"
                    );
                }
            });
    }
}

#[test]
fn only_the_four_oldest_members_keep_knocking() {
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = start_mesh(&sim, 8).await;
        nodes[0].shutdown().await;
        let sent_bytes = |place: usize| sim.sent_by(place)[&0];
        let before = Vec::from_iter((1..8).map(sent_bytes));
        sim.sleep(secs(15)).await;
        let is_knocking = |place: &usize| sent_bytes(*place) - before[place - 1] > 30_000;
        assert_eq!(Vec::from_iter((1..8).filter(is_knocking)), [1, 2, 3, 4]);
    });
}
