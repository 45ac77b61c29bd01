//! What subscribers are told when all electors restart.

use futures_util::FutureExt as _;
use rolecast::{Node, NodeBuilder};
use rolecast_sim::{Check, millis, secs};
use rolecast_test_support::effort;

async fn elector(builder: NodeBuilder, seat: usize) -> Node {
    let builder = builder
        .elector(seat as u8, 3)
        .state_dir(format!("state-{seat}"));
    builder.start().await.unwrap()
}

#[test]
fn only_a_role_that_had_ordered_messages_reports_a_loss() {
    Check::new().seeds(0..effort(1, 16)).run(|sim| async move {
        let mut nodes = sim.start(1).await;
        for seat in 1..=3 {
            nodes.push(elector(sim.builder(), seat).await);
        }
        let service = nodes[0].clone();
        sim.sleep(secs(5)).await;
        let mut chats = vec![service.subscribe("chat").await.unwrap()];
        let mut ledger = service.subscribe("ledger").await.unwrap();
        for is_killed in [false, true] {
            service
                .channel("ledger")
                .total_order()
                .multicast("")
                .await
                .unwrap();
            assert!(ledger.next().await.unwrap().is_ok());
            chats.truncate(1);
            for (seat, node) in nodes.iter().enumerate().skip(1) {
                if !is_killed {
                    node.shutdown().await;
                }
                sim.crash(seat);
            }
            for (seat, node) in nodes.iter_mut().enumerate().skip(1) {
                *node = elector(sim.builder_at(seat), seat).await;
                chats.push(node.subscribe("chat").await.unwrap());
                sim.sleep(millis(sim.below(3_000) as u64)).await;
            }
            assert!(ledger.next().await.unwrap().is_err());
            sim.sleep(secs(5)).await;
            for chat in &mut chats {
                let item = chat.next().now_or_never();
                assert!(item.is_none(), "{item:?}");
            }
        }
    });
}
