//! A sender that uses a role for each user.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::FutureExt as _;
use rolecast::{Limits, Loss, Node, NotSent, SendError, SlowReceivers, Subscription, TrySendError};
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
        let (packets_before, bytes_before) = sim.sent();
        for number in 0..30 {
            user(number).multicast("").await.unwrap();
        }
        // The driver opens this flow too, and waits in vain for its message.
        drop(user(30).reserve(1).await.unwrap());
        sim.sleep(secs(1) / 1_000).await;
        let (packets_after, bytes_after) = sim.sent();
        let packets = packets_after - packets_before;
        assert!(packets < 15, "{packets} packets");
        // A first message and its destination set name three nodes.
        let bytes = bytes_after - bytes_before;
        assert!(bytes > 30 * 3 * 32, "{bytes} bytes");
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
            let unshared = price(number).slow_receivers(SlowReceivers::Wait { deadline: None });
            unshared.multicast("unread").await.unwrap();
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
            let unshared = price(number).slow_receivers(SlowReceivers::Wait { deadline: None });
            unshared.multicast("unread").await.unwrap();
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

/// Has a node use so many roles that it shares flows.
async fn use_many_roles(sim: &Sim, node: &Node) {
    let mut own = node.subscribe("earlier:*").await.unwrap();
    for number in 0..2_100 {
        let channel = node.channel(format!("earlier:{number}"));
        channel.multicast("").await.unwrap();
        own.next().await.unwrap().unwrap();
    }
    sim.sleep(secs(3)).await;
}

#[test]
fn roles_that_only_a_pattern_receives_share_a_flow() {
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = sim.start(2).await;
        let mut users = nodes[1].subscribe("user:*").await.unwrap();
        let mut seventeen = nodes[1].subscribe("user:17").await.unwrap();
        use_many_roles(&sim, &nodes[0]).await;
        let mut flows = Vec::new();
        for role in ["user:1", "user:17", "user:170"] {
            let receipt = nodes[0].channel(role).publish(role).await.unwrap();
            let message = users.next().await.unwrap().unwrap();
            assert_eq!(
                [message.role().as_str(), receipt.role().as_str()],
                [role; 2]
            );
            assert_eq!(message.payload(), role);
            flows.push(message.flow());
        }
        assert_eq!(flows[0], flows[2]);
        assert_eq!(seventeen.next().await.unwrap().unwrap().flow(), flows[1]);
        assert_ne!(flows[0], flows[1]);
    });
}

#[test]
fn the_stuck_reader_of_a_shared_flow_delays_no_other_receiver() {
    Check::new().seeds(0..1).run(|sim| async move {
        let nodes = sim.start(3).await;
        let mut stuck = nodes[1].subscribe("user:*").await.unwrap();
        let mut orders = nodes[1].subscribe("order:*").await.unwrap();
        use_many_roles(&sim, &nodes[0]).await;
        let user = |number: u32| nodes[0].channel(format!("user:{number}"));
        let mut count = 0;
        let fill = |number| async move {
            let sent = user(number).publish(vec![0; 30_000]).timeout(secs(1)).await;
            sent.is_ok()
        };
        while fill(count).await {
            count += 1;
        }
        // The simulated network takes seconds for a window.
        sim.sleep(secs(8)).await;
        assert_eq!(user(count).slowest(), Some(nodes[1].id()));

        let before = sim.now();
        nodes[0].channel("order:1").publish("").await.unwrap();
        orders.next().await.unwrap().unwrap();
        // The role's first message is still in the shared outbox, and its second one waits for room there.
        let last = user(count - 1);
        let subscribe = nodes[2].subscribe(last.role().unwrap().as_str());
        let (sent, healthy) = tokio::join!(last.publish(vec![1; 30_000]), subscribe);
        sent.unwrap();
        let second = healthy.unwrap().next().await.unwrap().unwrap();
        assert!(sim.now() < before + secs(1));

        for number in 0..count {
            let message = stuck.next().await.unwrap().unwrap();
            assert_eq!(message.role().as_str(), format!("user:{number}"));
            assert_eq!(message.payload()[0], 0);
        }
        assert_eq!(stuck.next().await.unwrap().unwrap().id(), second.id());
    });
}

#[test]
fn a_subscription_that_a_shared_flow_has_passed_by_is_told_and_its_neighbour_is_not() {
    for outage in [secs(4), secs(20)] {
        Check::new().seeds(0..1).run(|sim| async move {
            let nodes = sim.start(3).await;
            let mut users = nodes[1].subscribe("user:*").await.unwrap();
            let _elsewhere = nodes[2].subscribe("user:*").await.unwrap();
            use_many_roles(&sim, &nodes[0]).await;
            sim.isolate(1);
            let mut seventeen = nodes[1].subscribe("user:17").await.unwrap();
            sim.sleep(secs(2)).await;
            nodes[0].channel("user:17").publish("mail").await.unwrap();
            sim.sleep(outage - secs(2)).await;
            sim.heal();
            let origin = nodes[0].id();
            while seventeen.next().await.unwrap().unwrap_err() != (Loss::PassedOver { origin }) {}
            if outage == secs(4) {
                assert_eq!(users.next().await.unwrap().unwrap().payload(), "mail");
                assert!(tokio::time::timeout(secs(5), users.next()).await.is_err());
            }
        });
    }
}

#[test]
fn messages_that_wait_for_flows_are_bounded_and_keep_their_order() {
    const USERS: usize = 100;
    Check::new().seeds(0..1).run(|sim| async move {
        let limits = Limits {
            session_bytes_max: 1 << 20,
            ..Limits::default()
        };
        let sender = sim.builder().limits(limits).start().await.unwrap();
        let receiver = sim.builder().start().await.unwrap();
        sim.meet([&sender, &receiver]).await;
        let mut users = Vec::new();
        for number in 0..USERS {
            users.push(receiver.subscribe(format!("user:{number}")).await.unwrap());
        }
        use_many_roles(&sim, &sender).await;
        // The driver does not run during this loop.
        let accepted = (0..10_000).take_while(|index: &usize| {
            let user = sender.channel(format!("user:{}", index % USERS));
            user.try_send(format!("{index:1000}")).is_ok()
        });
        let count = accepted.count();
        assert!((500..=1 << 10).contains(&count), "{count} were accepted");
        for index in 0..count {
            let message = users[index % USERS].next().await.unwrap().unwrap();
            assert_eq!(message.payload(), &format!("{index:1000}"));
        }
        sender.channel("user:0").try_send("room again").unwrap();
    });
}

#[test]
fn a_publish_to_a_new_role_that_nobody_receives_does_not_wait() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        sim.sleep(secs(3)).await;
        let user = nodes[0].channel("user:17");
        let published = user.publish("offline").into_future().now_or_never();
        assert_eq!(published.unwrap().unwrap().holders(), 0);
        let mut subscription = nodes[1].subscribe("user:*").await.unwrap();
        subscription.announced().await.unwrap();
        user.publish("online").await.unwrap();
        assert_eq!(
            subscription.next().await.unwrap().unwrap().payload(),
            "online"
        );
    });
}

#[test]
fn the_unread_messages_of_many_roles_take_a_few_dozen_windows() {
    const WINDOW_BYTES: usize = 128 << 10;
    Check::new().seeds(0..1).run(|sim| async move {
        let limits = Limits {
            flow_window_bytes: WINDOW_BYTES,
            ..Limits::default()
        };
        let sender = sim.builder().limits(limits.clone()).start().await.unwrap();
        let receiver = sim.builder().limits(limits).start().await.unwrap();
        sim.meet([&sender, &receiver]).await;
        let mut users = receiver.subscribe("user:*").await.unwrap();
        users.announced().await.unwrap();
        let mut count = 0;
        for number in (0..100).cycle() {
            let user = sender.channel(format!("user:{number}"));
            if user
                .publish(vec![0; 4 << 10])
                .timeout(secs(1))
                .await
                .is_err()
            {
                break;
            }
            count += 1;
            sim.sleep(secs(1) / 250).await;
        }
        let windows = count * (4 << 10) / WINDOW_BYTES;
        assert!(windows < 64, "{windows} windows were accepted");
        for _ in 0..count {
            users.next().await.unwrap().unwrap();
        }
    });
}

#[test]
fn multicasts_to_many_roles_leave_room_for_requests() {
    Check::new().seeds(0..1).run(|sim| async move {
        let limits = Limits {
            session_bytes_max: 1 << 20,
            ..Limits::default()
        };
        let sender = sim.builder().limits(limits).start().await.unwrap();
        let receiver = sim.builder().start().await.unwrap();
        sim.meet([&sender, &receiver]).await;
        let _users = receiver.subscribe("user:*").await.unwrap();
        let mut requests = receiver.subscribe("echo").await.unwrap();
        requests.announced().await.unwrap();
        tokio::spawn(async move {
            while let Some(Ok(request)) = requests.next().await {
                request.reply("").await.unwrap();
            }
        });
        for number in 0..100 {
            let user = sender.channel(format!("user:{number}"));
            user.publish(vec![0; 30_000]).await.unwrap();
        }
        sender.channel("echo").request("").await.unwrap();
    });
}

#[test]
fn the_messages_that_wait_to_be_sent_do_not_grow_with_the_roles() {
    const ROLES: usize = 1_500;
    Check::new().seeds(0..1).run(|sim| async move {
        let limits = Limits {
            flow_window_bytes: 256 << 10,
            ..Limits::default()
        };
        let sender = sim.builder().limits(limits).start().await.unwrap();
        let receiver = sim.builder().start().await.unwrap();
        let mut subscriptions = Vec::new();
        let mut users = Vec::new();
        for number in 0..ROLES {
            let role = format!("user:{number}");
            subscriptions.push(receiver.subscribe(&role).await.unwrap());
            users.push(sender.channel(role));
        }
        sim.meet([&sender, &receiver]).await;
        for user in &users {
            user.publish("").await.unwrap();
        }
        sim.sleep(secs(1) / 2).await;
        let payload = rolecast::Bytes::from(vec![0; 16 << 10]);
        let mut bytes = 0;
        for user in &users {
            while user.try_send(payload.clone()).is_ok() {
                bytes += payload.len();
            }
        }
        let mebibytes = bytes >> 20;
        assert!((64..=128).contains(&mebibytes), "{mebibytes} MiB wait");
    });
}

#[test]
fn roles_that_fill_a_session_take_turns() {
    const ROLES: usize = 40;
    Check::new().seeds(0..2).run(|sim| async move {
        sim.fix_latency(secs(1) / 100);
        let limits = Limits {
            session_bytes_max: 256 << 10,
            ..Limits::default()
        };
        let sender = sim.builder().limits(limits).start().await.unwrap();
        let receiver = sim.builder().start().await.unwrap();
        sim.meet([&sender, &receiver]).await;
        let mut users = receiver.subscribe("user:*").await.unwrap();
        users.announced().await.unwrap();
        for number in 0..ROLES {
            let user = sender.channel(format!("user:{number}"));
            let payload = rolecast::Bytes::from(vec![u8::try_from(number).unwrap(); 30_000]);
            tokio::spawn(async move { while user.publish(payload.clone()).await.is_ok() {} });
        }
        let mut counts = [0; ROLES];
        for _ in 0..ROLES * 40 {
            let message = users.next().await.unwrap().unwrap();
            counts[usize::from(message.payload()[0])] += 1;
        }
        assert!(counts.iter().all(|&count| count >= 20), "{counts:?}");
    });
}
