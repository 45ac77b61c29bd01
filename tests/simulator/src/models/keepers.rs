//! Starts a mesh with keepers, for the models and the tests of kept jobs.

use rolecast::{Node, NodeBuilder};
use rolecast_sim::{Sim, secs};

/// Starts one of `seats` keepers. The keeper at place 0 has seat 1, and so on.
pub async fn keeper(builder: NodeBuilder, place: usize, seats: usize) -> Node {
    let builder = builder.elector(place as u8 + 1, seats as u8).store("store");
    let builder = builder.state_dir(format!("state-{place}"));
    builder.start().await.unwrap()
}

/// Starts `seats` keepers and then two ordinary nodes, and waits until the keepers have a leader.
pub async fn start(sim: &Sim, seats: usize) -> Vec<Node> {
    let mut nodes = Vec::new();
    for place in 0..seats {
        nodes.push(keeper(sim.builder(), place, seats).await);
    }
    nodes.extend(sim.start(2).await);
    sim.meet(&nodes).await;
    await_leader(sim, &nodes[..seats]).await;
    nodes
}

/// Waits until all keepers are healthy, and returns the leader's place.
pub async fn await_leader(sim: &Sim, keepers: &[Node]) -> usize {
    let leader = || {
        keepers
            .iter()
            .position(|node| node.own_keeper().unwrap().is_leader)
    };
    let works = |node: &Node| node.own_keeper().unwrap().trouble.is_none();
    sim.until(secs(60), async || {
        keepers.iter().all(works) && leader().is_some()
    })
    .await;
    sim.sleep(secs(1)).await;
    leader().unwrap()
}
