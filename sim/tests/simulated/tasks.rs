//! The subscriptions and locks of a node's tasks, while it is cut off.

use std::future::IntoFuture as _;

use rolecast::{InboxItem, Loss, LostReason};
use rolecast_sim::{millis, secs};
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

#[test]
fn a_subscriber_hears_of_a_publish_that_its_sender_dropped_while_it_was_cut_off() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.isolate(0);
        sim.until(secs(120), async || nodes[0].members().await.len() == 1)
            .await;
        let mut subscription = nodes[1].subscribe("news").await.unwrap();
        let mut inbox = nodes[2].register("news").await.unwrap();
        let mut other = nodes[1].subscribe("weather").await.unwrap();
        sim.sleep(secs(1)).await;
        let receipt = nodes[0].channel("news").publish("unheard").await.unwrap();
        assert_eq!(receipt.acked().await.unwrap().acknowledged, 0);
        sim.heal();
        sim.meet(&nodes).await;
        let origin = nodes[0].id();
        let told = timeout(secs(60), subscription.next()).await.unwrap();
        assert_eq!(told.unwrap().unwrap_err(), Loss::PassedOver { origin });
        let told = timeout(secs(60), inbox.next()).await.unwrap();
        assert!(matches!(told, Some(InboxItem::Gap(_))), "{told:?}");
        let told = timeout(secs(10), other.next()).await;
        assert!(told.is_err(), "{told:?}");
    });
}

#[test]
fn a_burst_on_a_narrow_link_costs_no_lock() {
    check(|sim| async move {
        let elector = sim.builder().elector(1, 1).start().await.unwrap();
        let daemon = sim.start(1).await.remove(0);
        let attached = sim.builder().behind(daemon.id()).start().await.unwrap();
        let mut reader = elector.subscribe("bulk").await.unwrap();
        sim.spawn(0, async move { while reader.next().await.is_some() {} });
        sim.meet([&elector, &daemon, &attached]).await;
        sim.sleep(secs(40)).await;
        sim.lengthen(millis(1), 500_000, 48_000);
        for node in [daemon, attached] {
            let guard = node.lock("writer").await.unwrap();
            let bulk = node.channel("bulk");
            let mut last = None;
            for _ in 0..300 {
                last = Some(bulk.multicast(vec![0; 10_000]).await.unwrap());
            }
            assert_eq!(last.unwrap().acked().await.unwrap().acknowledged, 1);
            assert!(guard.is_owner());
            guard.release().await;
        }
    });
}

#[test]
fn a_subscriber_hears_of_a_publish_whose_sender_did_not_know_that_it_was_declared_down() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.sleep(secs(5)).await;
        sim.isolate(0);
        sim.pause(0);
        let mut subscription = nodes[1].subscribe("news").await.unwrap();
        subscription.announced().await.unwrap();
        sim.sleep(secs(5)).await;
        sim.resume(0);
        nodes[0].channel("news").publish("unheard").await.unwrap();
        sim.sleep(millis(500)).await;
        sim.heal();
        let told = timeout(secs(60), subscription.next()).await.unwrap();
        assert!(
            matches!(told, Some(Err(Loss::PassedOver { .. }))),
            "{told:?}"
        );
    });
}
