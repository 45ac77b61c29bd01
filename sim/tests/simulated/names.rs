//! A sender that uses a role for each user.

use rolecast_sim::secs;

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
