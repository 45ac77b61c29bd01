//! Unique roles and ordered messages on whole nodes, as programs use them.

mod limits;
mod operators;
mod order;
mod owners;
mod seats;

use rolecast::Node;
use rolecast_sim::Sim;

/// Three electors at the first places, and so many other nodes; all see each other.
async fn mesh(sim: &Sim, others: usize) -> Vec<Node> {
    let mut nodes = Vec::new();
    for seat in 1..=3 {
        let node = sim.builder().elector(seat, 3).start().await;
        nodes.push(node.expect("there are three seats"));
    }
    nodes.extend(sim.start(others).await);
    sim.meet(&nodes).await;
    nodes
}
