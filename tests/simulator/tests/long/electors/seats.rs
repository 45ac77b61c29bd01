//! Which nodes vote.

use std::time::Duration;

use rolecast::{ElectorInfo, ElectorState, Node};
use rolecast_sim::{Sim, secs};

use super::mesh;
use crate::check;

/// The seats of the electors that vote, as a node sees them.
async fn voting(node: &Node) -> Vec<u8> {
    let electors = node.electors().await;
    let vote =
        |elector: &&ElectorInfo| matches!(elector.state, ElectorState::Votes | ElectorState::Leads);
    let voting = electors.iter().filter(vote);
    voting.map(|elector| elector.seat).collect()
}

/// Restarts the first three electors one after the other, with another number of seats.
async fn restart_three(sim: &Sim, nodes: &mut [Node], seats: u8) {
    for seat in 1..=3 {
        let place = usize::from(seat) - 1;
        let builder = sim.builder_at(place).elector(seat, seats);
        nodes[place] = builder.start().await.unwrap();
        sim.meet(&*nodes).await;
        let votes = async || voting(&nodes[place]).await.contains(&seat);
        sim.until(secs(20), votes).await;
    }
}

#[test]
fn three_electors_become_five_when_they_are_restarted_one_by_one() {
    check(|sim| async move {
        let mut nodes = mesh(&sim, 0).await;
        let ledger = nodes[0].channel("ledger").total_order();
        let first = ledger.multicast("of three").await.unwrap();
        for seat in 4..=5 {
            nodes.push(sim.builder().elector(seat, 5).start().await.unwrap());
        }
        sim.meet(&nodes).await;
        restart_three(&sim, &mut nodes, 5).await;
        let all_vote = async || voting(&nodes[0]).await == [1, 2, 3, 4, 5];
        sim.until(secs(20), all_vote).await;
        // What they had agreed on goes on.
        let ledger = nodes[4].channel("ledger").total_order();
        let second = ledger.multicast("of five").await.unwrap();
        assert_eq!(second.position(), first.position() + 1);
    });
}

#[test]
fn five_electors_become_three_when_three_are_restarted_and_two_are_stopped() {
    check(|sim| async move {
        let mut nodes = Vec::new();
        for seat in 1..=5 {
            nodes.push(sim.builder().elector(seat, 5).start().await.unwrap());
        }
        sim.meet(&nodes).await;
        let ledger = nodes[0].channel("ledger").total_order();
        let first = ledger.multicast("of five").await.unwrap();
        restart_three(&sim, &mut nodes, 3).await;
        for node in nodes.drain(3..) {
            node.shutdown().await;
        }
        sim.sleep(secs(1)).await;
        // Two are a majority of three, and were none of five.
        sim.crash(sim.below(2));
        let ledger = nodes[2].channel("ledger").total_order();
        let second = ledger.multicast("of three").timeout(secs(5)).await.unwrap();
        assert_eq!(second.position(), first.position() + 1);
    });
}

#[test]
fn a_node_waits_for_a_seat_that_is_taken() {
    check(|sim| async move {
        let nodes = mesh(&sim, 0).await;
        let all_vote = async || voting(&nodes[0]).await == [1, 2, 3];
        sim.until(secs(20), all_vote).await;
        let late = sim.builder().elector(2, 3).start().await.unwrap();
        let seat = nodes[0].channel("rolecast:elector:2");
        for _ in 0..50 {
            assert_eq!(seat.holders().await.unwrap(), [nodes[1].id()]);
            sim.sleep(Duration::from_millis(100)).await;
        }
        sim.crash(1);
        let has_it = async || seat.holders().await.unwrap() == [late.id()] && all_vote().await;
        sim.until(secs(20), has_it).await;
    });
}
