//! A sender that uses a role for each user.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use rolecast::{Loss, Node, NotSent, SendError, SlowReceivers, Subscription, TrySendError};
use rolecast_sim::{Check, Sim, secs};

use crate::check;

#[test]
fn first_messages_to_many_roles_share_packets_and_none_is_held_back() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let mut inbox = nodes[1].register("user:*").await.unwrap();
        inbox.announced().await.unwrap();
        sim.sleep(secs(5)).await;
        let user = |number: u32| nodes[0].channel(format!("user:{number}"));
        let (before, _) = sim.sent();
        for number in 0..30 {
            user(number).multicast("").await.unwrap();
        }
        // The driver opens this flow too, and waits in vain for its message.
        drop(user(30).reserve(1).await.unwrap());
        sim.sleep(secs(1) / 1_000).await;
        let (after, _) = sim.sent();
        assert!(
            (3..15).contains(&(after - before)),
            "{} packets",
            after - before
        );
        for number in 0..30 {
            let message = inbox.next().await.unwrap().into_message().unwrap();
            assert_eq!(message.role().as_str(), format!("user:{number}"));
        }
    });
}

#[test]
fn frequent_subscriptions_are_known_as_soon_as_a_rare_one() {
    Check::new().seeds(0..2).run(|sim| async move {
        sim.fix_latency(secs(1) / 2_000);
        let nodes = sim.start(3).await;
        sim.sleep(secs(5)).await;
        let mut subscriptions = Vec::new();
        for number in 0..60 {
            let role = format!("user:{number}");
            subscriptions.push(nodes[1].subscribe(&role).await.unwrap());
            // Every second one follows while the first is in flight.
            if number % 2 == 1 {
                sim.sleep(secs(1) / 40).await;
                let holders = nodes[0].channel(&role).holders().await.unwrap();
                assert_eq!(holders, [nodes[1].id()], "{role}");
            }
        }
    });
}

#[test]
fn a_sender_that_does_not_wait_hears_of_a_stuck_holder_also_in_a_role_that_it_has_used() {
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = sim.start(2).await;
        let mut inbox = nodes[1].register("price:*").await.unwrap();
        inbox.announced().await.unwrap();
        let price = |number: u32| nodes[0].channel(format!("price:{number}"));
        let used = price(0).slow_receivers(SlowReceivers::KeepLast);
        let receipt = used.multicast("first").await.unwrap();
        inbox.next().await.unwrap();
        receipt.acked().await.unwrap();
        // These end the first flow, and use up the holder's room for flows.
        for number in 1..=4_096 {
            price(number).multicast("unread").await.unwrap();
        }
        let node = nodes[1].id();
        assert_eq!(
            used.multicast("second").await.unwrap_err(),
            SendError::NotSent(NotSent::StuckHolder { node })
        );
    });
}

#[test]
fn what_try_send_accepts_for_a_stuck_holder_arrives_late_and_the_next_is_refused() {
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = sim.start(3).await;
        let mut stuck = nodes[1].register("price:*").await.unwrap();
        let mut healthy = nodes[2].register("price:0").await.unwrap();
        stuck.announced().await.unwrap();
        healthy.announced().await.unwrap();
        let price = |number: u32| nodes[0].channel(format!("price:{number}"));
        let used = price(0).slow_receivers(SlowReceivers::KeepLast);
        let receipt = used.multicast("first").await.unwrap();
        stuck.next().await.unwrap();
        healthy.next().await.unwrap();
        receipt.acked().await.unwrap();
        for number in 1..=4_096 {
            price(number).multicast("unread").await.unwrap();
        }
        sim.sleep(secs(1)).await;

        // Only the driver knows that the flow cannot be opened again.
        let _receipt = used.try_send("second").unwrap();
        sim.sleep(secs(5)).await;
        let Err(TrySendError::Full { slowest, .. }) = used.try_send("third") else {
            panic!("the third message was not refused for want of room");
        };
        assert_eq!(slowest, Some(nodes[1].id()));

        drop(stuck);
        let message = healthy.next().await.unwrap().into_message().unwrap();
        assert_eq!(message.payload(), "second");
    });
}

/// Node 0 sends. Nodes 1 and 2 subscribe to `user:*` and to `billing`, and only node 1 reads its pattern.
struct Audit {
    nodes: Vec<Node>,
    read: Arc<AtomicU32>,
    unread: Subscription,
    billing: [Subscription; 2],
}

impl Audit {
    async fn start(sim: &Sim) -> Self {
        sim.fix_latency(secs(1) / 2_000);
        let nodes = sim.start(3).await;
        let subscribe = async |place: usize, role: &str| {
            let subscription = nodes[place].subscribe(role).await.unwrap();
            subscription.announced().await.unwrap();
            subscription
        };
        let mut users = subscribe(1, "user:*").await;
        let unread = subscribe(2, "user:*").await;
        let billing = [subscribe(1, "billing").await, subscribe(2, "billing").await];
        let read = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&read);
        sim.spawn(1, async move {
            while let Some(message) = users.next().await {
                message.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Audit {
            nodes,
            read,
            unread,
            billing,
        }
    }
}

#[test]
fn a_dead_pattern_subscriber_is_named_and_delays_no_other_role() {
    Check::new().seeds(0..1).run(|sim| async move {
        let mut audit = Audit::start(&sim).await;
        let sender = &audit.nodes[0];
        let user = |number: u32| sender.channel(format!("user:{number}"));
        sim.crash(2);
        for number in 0..4_096 {
            user(number).multicast("").await.unwrap();
        }
        sim.sleep(secs(1) / 2).await;
        let further = user(4_096);
        let waiting = tokio::time::timeout(secs(1) / 100, further.multicast(""));
        assert!(waiting.await.is_err());
        assert_eq!(further.slowest(), Some(audit.nodes[2].id()));

        let before = sim.now();
        for slow in [SlowReceivers::default(), SlowReceivers::KeepLast] {
            let billing = sender.channel("billing").slow_receivers(slow);
            billing.multicast("").await.unwrap();
            audit.billing[0].next().await.unwrap().unwrap();
        }
        assert!(sim.now() < before + secs(1) / 10);
        further.multicast("").await.unwrap();
    });
}

#[test]
fn a_stuck_pattern_subscriber_is_evicted_from_further_roles_until_it_reads() {
    const USERS: u32 = 4_200;
    Check::new().seeds(0..1).run(|sim| async move {
        let mut audit = Audit::start(&sim).await;
        let [origin, healthy, stuck] = [0, 1, 2].map(|place| audit.nodes[place].id());
        let evict = SlowReceivers::Evict { after: secs(1) / 5 };
        let channel = |role: &str| audit.nodes[0].channel(role).slow_receivers(evict);
        let before = sim.now();
        for number in 0..USERS {
            channel(&format!("user:{number}"))
                .multicast("")
                .await
                .unwrap();
        }
        assert!(sim.now() < before + secs(1) / 2);
        let last = channel("user:last");
        let receipt = last.multicast(vec![0; 70_000]).await.unwrap();
        let outcome = receipt.acked().await.unwrap();
        assert_eq!(outcome.acknowledged_by, [healthy]);
        assert_eq!(outcome.evicted, [stuck]);
        sim.sleep(secs(3)).await;
        assert_eq!(audit.read.load(Ordering::Relaxed), USERS + 1);

        // The stuck node's other subscription misses nothing, and is told of no loss.
        channel("billing").multicast("").await.unwrap();
        for billing in &mut audit.billing {
            billing.next().await.unwrap().unwrap();
        }

        for _ in 0..4_096 {
            audit.unread.next().await.unwrap().unwrap();
        }
        let loss = audit.unread.next().await.unwrap().unwrap_err();
        assert_eq!(loss, Loss::PassedOver { origin });
        sim.sleep(secs(1) / 5).await;
        last.multicast("back").await.unwrap();
        assert_eq!(
            audit.unread.next().await.unwrap().unwrap().payload(),
            "back"
        );
    });
}
