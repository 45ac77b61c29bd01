//! A sender that uses a role for each user.

use rolecast::{NotSent, SendError, SlowReceivers, TrySendError};
use rolecast_sim::{Check, secs};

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
