//! One role's backlog on a slow link does not delay the other roles.

use rolecast::Node;
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

/// What the backlog consists of.
#[derive(Clone, Copy, Debug)]
enum Burst {
    Multicasts,
    Requests,
    Replies,
    OneReply,
}

/// Holds a role, and replies to each request with as many bytes as its payload asks for.
async fn serve(sim: &Sim, nodes: &[Node], place: usize, role: &str) {
    let mut messages = nodes[place].subscribe(role).await.unwrap();
    sim.spawn(place, async move {
        while let Some(Ok(message)) = messages.next().await {
            let bytes = String::from_utf8_lossy(message.payload()).parse();
            // A multicast takes no reply.
            let _ = message.reply(vec![0; bytes.unwrap_or(0)]).await;
        }
    });
    nodes[1 - place].wait_for(role, 1).await.unwrap();
}

/// Starts two nodes, each of which queues 4 MB for the other, on a path with a round trip of 60 ms, 1 % loss and 500 kB/s.
async fn start_with(sim: &Sim, burst: Burst) -> Vec<Node> {
    let nodes = sim.start(2).await;
    serve(sim, &nodes, 1, "prices").await;
    serve(sim, &nodes, 1, "log:0").await;
    serve(sim, &nodes, 0, "log:1").await;
    sim.fix_latency(millis(1));
    // The queue holds six of the largest packets.
    sim.lengthen(millis(29), 500_000, 40_000);
    sim.lose(1);
    let (count, payload) = match burst {
        Burst::Multicasts | Burst::Requests => (100, "x".repeat(40_000)),
        Burst::Replies => (100, "40000".to_owned()),
        Burst::OneReply => (1, "4000000".to_owned()),
    };
    for (place, node) in nodes.iter().enumerate() {
        for _ in 0..count {
            let log = node.channel(["log:0", "log:1"][place]);
            let payload = payload.clone();
            sim.spawn(place, async move {
                // The test ends before the burst does.
                if matches!(burst, Burst::Multicasts) {
                    let _ = log.publish(payload).await;
                } else {
                    let _ = log.request(payload).timeout(secs(60)).await;
                }
            });
        }
    }
    sim.sleep(millis(100)).await;
    nodes
}

fn check_other_roles(burst: Burst) {
    Check::new().seeds(0..effort(1, 32)).run(|sim| async move {
        let nodes = start_with(&sim, burst).await;
        let prices = nodes[0].channel("prices");
        prices.request("9").timeout(secs(1)).await.unwrap();
        let _results = nodes[0].subscribe("results").await.unwrap();
        prices.anycast("").timeout(secs(1)).await.unwrap();
        // The holder knows the subscription that preceded the call.
        nodes[1].channel("results").multicast("").await.unwrap();
        let receipt = prices.multicast("").await.unwrap();
        let began = sim.now();
        assert!(receipt.acked().await.unwrap().is_complete());
        assert!(sim.now() < began + secs(1));
    });
}

#[test]
fn other_roles_overtake_multicasts() {
    check_other_roles(Burst::Multicasts);
}

#[test]
fn other_roles_overtake_requests() {
    check_other_roles(Burst::Requests);
}

#[test]
fn other_roles_overtake_replies() {
    check_other_roles(Burst::Replies);
    check_other_roles(Burst::OneReply);
}
