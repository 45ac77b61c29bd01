//! The subscriptions and locks of a node's tasks, while they come and go or the node is cut off.

use std::collections::BTreeMap;
use std::future::IntoFuture as _;
use std::io;
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use rolecast::{
    Bytes, Channel, InboxItem, Loss, LostReason, MeshEvent, Order, SlowReceivers, Subscription,
};
use rolecast_sim::{Check, millis, secs};
use tokio::sync::oneshot;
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
        assert!(
            matches!(told, Some(InboxItem::Gap(rolecast::Gap::PassedOver { origin: from })) if from.node == origin),
            "{told:?}"
        );
        let told = timeout(secs(10), other.next()).await;
        assert!(told.is_err(), "{told:?}");
    });
}

#[test]
fn a_subscriber_hears_of_a_publish_to_a_pattern_although_one_to_its_role_was_too_early() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.isolate(0);
        sim.until(secs(120), async || nodes[0].members().await.len() == 1)
            .await;
        nodes[0].channel("news:1").publish("early").await.unwrap();
        sim.sleep(secs(5)).await;
        let mut subscription = nodes[1].subscribe("news:1").await.unwrap();
        sim.sleep(secs(5)).await;
        nodes[0]
            .channel("news:*")
            .pattern()
            .publish("unheard")
            .await
            .unwrap();
        sim.heal();
        let told = timeout(secs(60), subscription.next()).await;
        assert!(
            matches!(told, Ok(Some(Err(Loss::PassedOver { .. })))),
            "{told:?}"
        );
    });
}

#[test]
fn an_observer_that_was_passed_over_is_told_and_the_subscriber_beside_it_is_not() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let mut subscription = nodes[1].subscribe("news").await.unwrap();
        sim.sleep(secs(5)).await;
        let mut events = nodes[0].watch();
        sim.isolate(0);
        let exact = nodes[1].subscribe("news").observe().await.unwrap();
        let pattern = nodes[1].subscribe("n*").observe().await.unwrap();
        sim.sleep(millis(1_500)).await;
        while !matches!(events.next().await.unwrap(), MeshEvent::Suspected(_)) {}
        nodes[0].channel("news").publish("today").await.unwrap();
        sim.heal();
        for mut observer in [exact, pattern] {
            let told = timeout(secs(60), observer.next()).await;
            assert!(
                matches!(told, Ok(Some(Err(Loss::PassedOver { .. })))),
                "{told:?}"
            );
        }
        let message = subscription.next().await.unwrap().unwrap();
        assert_eq!(message.payload(), "today");
        assert!(timeout(secs(5), subscription.next()).await.is_err());
    });
}

#[test]
fn a_subscriber_hears_of_a_publish_although_its_sender_has_used_thousands_of_names_since() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let publish = async |role: String| {
            nodes[0].channel(role).publish("mail").await.unwrap();
        };
        for number in 0..4_090 {
            publish(format!("guest:{number}")).await;
        }
        sim.sleep(secs(5)).await;
        let mut events = nodes[0].watch();
        sim.isolate(0);
        let exact = nodes[1].subscribe("user:ada").await.unwrap();
        let pattern = nodes[1].subscribe("user:a*").await.unwrap();
        sim.sleep(millis(1_500)).await;
        while !matches!(events.next().await.unwrap(), MeshEvent::Suspected(_)) {}
        publish("user:ada".to_owned()).await;
        for number in 4_090..4_100 {
            publish(format!("guest:{number}")).await;
        }
        sim.heal();
        for mut subscription in [exact, pattern] {
            let told = timeout(secs(60), subscription.next()).await;
            assert!(
                matches!(told, Ok(Some(Err(Loss::PassedOver { .. })))),
                "{told:?}"
            );
        }
    });
}

#[test]
fn no_receipt_is_complete_for_what_waited_at_the_sender_when_its_holder_went() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let unread = nodes[1].subscribe("orders").await.unwrap();
        unread.announced().await.unwrap();
        let orders = nodes[0].channel("orders");
        let mut receipts = Vec::new();
        while let Ok(receipt) = orders.multicast(vec![0; 30_000]).timeout(secs(5)).await {
            receipts.push(receipt);
        }
        drop(unread);
        for receipt in receipts {
            let outcome = receipt.acked().await.unwrap();
            assert!(!outcome.is_complete(), "{:?}: {outcome:?}", receipt.seq());
        }
    });
}

#[test]
fn a_large_message_whose_future_is_not_polled_holds_up_no_later_one() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let mut room = nodes[1].subscribe("room").await.unwrap();
        room.announced().await.unwrap();
        let channel = nodes[0].channel("room");
        channel.multicast("first").await.unwrap();
        // It exceeds the window, so one poll cannot hand all of it over.
        let mut picture = channel.multicast(vec![7; 5 << 20]).into_future();
        assert!(timeout(millis(0), &mut picture).await.is_err());
        channel.multicast("notice").await.unwrap();
        for length in [5, 5 << 20, 6] {
            let message = timeout(secs(600), room.next()).await.unwrap();
            assert_eq!(message.unwrap().unwrap().payload().len(), length);
        }
        picture.await.unwrap();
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
            guard.release().await.unwrap();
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

#[test]
fn a_sticky_key_moves_to_another_node_in_order_and_without_waiting_for_a_long_request() {
    const COUNT: u16 = 400;
    const LONG: u16 = 20;
    check(|sim| async move {
        let nodes = sim.start(3).await;
        let begun = Arc::new(Mutex::new(Vec::new()));
        for node in &nodes[1..] {
            let mut cart = node.subscribe("cart").await.unwrap();
            cart.announced().await.unwrap();
            let begun = Arc::clone(&begun);
            let sim = sim.clone();
            tokio::spawn(async move {
                while let Some(Ok(request)) = cart.next().await {
                    let number = u16::from_le_bytes(request.payload()[..].try_into().unwrap());
                    begun.lock().unwrap().push(number);
                    if number == LONG {
                        drop(cart);
                        sim.sleep(secs(50)).await;
                        return request.reply("").await.unwrap();
                    }
                    request.reply("").await.unwrap();
                    sim.sleep(millis(2)).await;
                }
            });
        }
        let cart = nodes[0].channel("cart");
        let requests = stream::iter(0..COUNT).map(|number| {
            let request = cart.request(number.to_le_bytes().to_vec()).sticky("ada");
            let patience = if number == LONG { 60 } else { 30 };
            request.timeout(secs(patience)).into_future()
        });
        let mut replies = requests.buffer_unordered(300);
        while let Some(reply) = replies.next().await {
            reply.unwrap();
        }
        assert_eq!(*begun.lock().unwrap(), Vec::from_iter(0..COUNT));
    });
}

#[test]
fn a_subscription_gets_the_next_ordered_message_although_its_siblings_come_and_go() {
    check(|sim| async move {
        let sender = sim.builder().elector(1, 1).start().await.unwrap();
        let node = sim.start(1).await.remove(0);
        drop(node.lock("ready").await.unwrap());
        let log = sender.channel("log:1").total_order();
        for _ in 0..4 {
            let sibling = node.subscribe("log:*").await.unwrap();
            let mut joining = Box::pin(node.subscribe("log:*").into_future());
            assert!((&mut joining).now_or_never().is_none());
            sim.sleep(millis(1)).await;
            drop(sibling);
            // This finds the sibling gone.
            log.multicast("before").await.unwrap();
            sim.sleep(secs(1)).await;
            let mut joined = joining.await.unwrap();
            let position = log.multicast("after").await.unwrap().position();
            let mut own = (&mut joined).filter(|item| {
                std::future::ready(item.as_ref().unwrap().position() >= Some(position))
            });
            let message = timeout(secs(30), own.next()).await.expect("it arrives");
            assert_eq!(message.unwrap().unwrap().payload(), "after");
        }
    });
}

#[test]
fn a_stalled_pattern_costs_its_sibling_nothing_among_more_roles_than_a_node_has_flows() {
    const ROLES: usize = 4_200;
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = sim.start(2).await;
        let _stalled = nodes[1].subscribe("user:*").await.unwrap();
        let reading = nodes[1].subscribe("user:*").await.unwrap();
        reading.announced().await.unwrap();
        let read = tokio::spawn(reading.take(ROLES).all(async |item| item.is_ok()));
        for first in (0..ROLES).step_by(200) {
            let sends = (first..first + 200).map(|user| {
                let channel = nodes[0].channel(format!("user:{user}"));
                let channel = channel.slow_receivers(SlowReceivers::KeepLast);
                async move { channel.publish("online").timeout(secs(10)).await.map(drop) }
            });
            join_all(sends).await.into_iter().for_each(Result::unwrap);
        }
        assert!(read.await.unwrap());
    });
}

#[test]
fn a_request_does_not_wait_for_subscriptions_that_have_stopped_asking() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let mut before = nodes[1].subscribe("price").await.unwrap();
        let mut asking = nodes[1].subscribe("price").await.unwrap();
        let mut after = nodes[1].subscribe("price").await.unwrap();
        after.announced().await.unwrap();
        for stopped in [&mut before, &mut after] {
            assert!(stopped.next().now_or_never().is_none());
        }
        tokio::spawn(async move { asking.next().await.unwrap().unwrap().reply("17").await });
        let reply = nodes[0].channel("price").request("shoes").await.unwrap();
        assert_eq!(reply.payload, "17");
    });
}

/// Begins a large multicast, which goes on when the returned sender is dropped.
fn paused_upload(channel: Channel) -> oneshot::Sender<()> {
    let (resume, resumed) = oneshot::channel();
    let part = || Ok::<_, io::Error>(Bytes::from(vec![0; 100_000]));
    let rest = stream::once(resumed).map(move |_| part());
    let source = stream::iter([part()]).chain(rest);
    tokio::spawn(async move { channel.multicast_stream(source).await.map(drop) });
    resume
}

/// The lengths of the messages that come without a pause of ten seconds.
async fn lengths(subscription: &mut Subscription) -> Vec<usize> {
    let mut lengths = Vec::new();
    while let Ok(item) = timeout(secs(10), subscription.next()).await {
        lengths.push(item.unwrap().unwrap().payload().len());
    }
    lengths
}

#[test]
fn a_paused_upload_holds_back_only_what_has_to_follow_it() {
    Check::new().seeds(0..2).run(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        for (order, passing, following) in [
            (Order::Fifo, &[2, 3, 4][..], &[200_000, 1][..]),
            (Order::Causal, &[2], &[200_000, 1, 3, 4]),
        ] {
            let mut rooms = nodes[0].subscribe("room:*").await.unwrap();
            rooms.announced().await.unwrap();
            let room = |node: usize, name| nodes[node].channel(name).order(order);
            let resume = paused_upload(room(1, "room:a"));
            sim.sleep(secs(2)).await;
            let fifo = nodes[2].channel("room:a");
            let channels = [
                room(1, "room:a"),
                room(1, "room:b"),
                room(2, "room:a"),
                fifo,
            ];
            for (bytes, channel) in (1..).zip(channels) {
                channel.multicast(vec![0; bytes]).await.unwrap();
                sim.sleep(secs(2)).await;
            }
            assert_eq!(lengths(&mut rooms).await, passing);
            drop(resume);
            assert_eq!(lengths(&mut rooms).await, following);
        }
    });
}

#[test]
fn a_paused_upload_leaves_a_small_buffer_and_a_typed_inbox_to_other_senders() {
    Check::new().seeds(0..2).run(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let mut typed = nodes[1].register("room").await.unwrap().of::<u8>();
        let skipping = nodes[0].subscribe("room").skip_when_behind(10_000);
        let mut skipping = skipping.await.unwrap();
        sim.sleep(secs(5)).await;
        let _resume = paused_upload(nodes[1].channel("room"));
        assert_eq!(lengths(&mut skipping).await, [0; 0]);
        nodes[2].channel("room").multicast(vec![7]).await.unwrap();
        assert_eq!(lengths(&mut skipping).await, [1]);
        let item = timeout(secs(10), typed.next()).await.unwrap().unwrap();
        assert_eq!(item.into_message().unwrap().value, 7);
    });
}

#[test]
fn a_skipping_subscription_gets_the_last_values_of_flows_that_have_ended() {
    const ROLES: usize = 2_500;
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = sim.start(2).await;
        let prices = nodes[1].subscribe("price:*").skip_when_behind(10_000);
        let mut prices = prices.await.unwrap();
        prices.announced().await.unwrap();
        for round in 0..2 {
            for first in (0..ROLES).step_by(250) {
                let sends = (first..first + 250).map(|number| {
                    let channel = nodes[0].channel(format!("price:{number}"));
                    let channel = channel.slow_receivers(SlowReceivers::KeepLast);
                    async move { channel.publish(vec![round]).await.unwrap().acked().await }
                });
                join_all(sends).await;
            }
        }
        let mut last = BTreeMap::new();
        while let Ok(item) = timeout(secs(5), prices.next()).await {
            let message = item.unwrap().into_iter();
            last.extend(message.map(|own| (own.role().clone(), own.payload()[0])));
        }
        assert_eq!(last.values().filter(|round| **round == 1).count(), ROLES);
    });
}
