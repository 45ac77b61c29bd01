//! The subscriptions and locks of a node's tasks, while it is cut off.

use std::future::IntoFuture as _;

use rolecast::{Loss, LostReason};
use rolecast_sim::secs;
use tokio::time::timeout;

use crate::check;

#[test]
fn a_lost_lock_stays_lost_and_blocks_no_other_node() {
    check(|sim| async move {
        let elector = sim.builder().elector(1, 1).start().await.unwrap();
        let node = sim.start(1).await.remove(0);
        let guard = node.lock("account").await.unwrap();
        let next = tokio::spawn(node.lock("account").into_future());
        sim.isolate(1);
        assert_eq!(guard.lost().await, LostReason::Lease);
        sim.heal();
        sim.sleep(secs(30)).await;
        let other = timeout(secs(30), elector.lock("account")).await;
        let other = other.expect("the lock is free").unwrap();
        assert!(!guard.is_owner() && other.fence() > guard.fence());
        let fence = other.fence();
        drop((guard, other));
        assert!(next.await.unwrap().unwrap().fence() > fence);
    });
}

#[test]
fn each_subscription_hears_of_what_was_sent_while_its_sender_was_cut_off() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        let mut own = nodes[0].subscribe("news").await.unwrap();
        let first = nodes[1].subscribe("news").await.unwrap();
        let second = nodes[1].subscribe("news").await.unwrap();
        second.announced().await.unwrap();
        tokio::spawn(async move { while own.next().await.is_some() {} });
        let readers = [first, second].map(|mut subscription| {
            tokio::spawn(async move {
                let mut items = Vec::new();
                loop {
                    match subscription.next().await.unwrap() {
                        Ok(message) if message.payload() == "last" => return items,
                        item => items.push(item.map(drop)),
                    }
                }
            })
        });
        let news = nodes[0].channel("news");
        news.multicast("first")
            .await
            .unwrap()
            .acked()
            .await
            .unwrap();
        sim.isolate(0);
        sim.until(secs(120), async || nodes[0].members().await.len() == 1)
            .await;
        news.multicast("unheard").await.unwrap();
        sim.heal();
        sim.meet(&nodes).await;
        sim.sleep(secs(10)).await;
        news.multicast("last").await.unwrap();
        let origin = nodes[0].id();
        for reader in readers {
            let items = reader.await.unwrap();
            assert_eq!(items, [Ok(()), Err(Loss::PassedOver { origin })]);
        }
    });
}
