//! A program with patterns, filters and headers passes the harness that users test with.

use rolecast::{Inbox, InboxItem};
use rolecast_sim::Check;
use rolecast_test_support::effort;

/// The role, the region and the text of the next message; nothing may be lost before it.
async fn next(inbox: &mut Inbox) -> String {
    loop {
        match inbox.next().await {
            Some(InboxItem::Message(message)) => {
                let region = message.header("region").unwrap_or("none");
                let text = String::from_utf8_lossy(message.payload());
                return format!("{} {region} {text}", message.role());
            }
            Some(InboxItem::Started(_)) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn overlapping_inboxes_get_their_messages_on_lossy_paths() {
    Check::new().seeds(0..effort(2, 8)).run(|sim| async move {
        let nodes = sim.start(3).await;
        let mut all = nodes[1].register("orders:*").await.unwrap();
        let europe = nodes[1].register("orders:new").matching("region", "eu*");
        let mut europe = europe.await.unwrap();
        let audit = nodes[2].register("o*").matching("region", "*");
        let mut audit = audit.await.unwrap();
        let new = nodes[0].channel("orders:new");
        new.wait_for_holders(2).await.unwrap();
        sim.lose(5);

        new.multicast("a").header("Region", "us").await.unwrap();
        new.multicast("b").await.unwrap();
        new.multicast("c").header("region", "eu").await.unwrap();
        assert_eq!(next(&mut all).await, "orders:new us a");
        assert_eq!(next(&mut europe).await, "orders:new eu c");
        drop(europe);
        assert_eq!(next(&mut all).await, "orders:new none b");
        assert_eq!(next(&mut all).await, "orders:new eu c");
        assert_eq!(next(&mut audit).await, "orders:new us a");
        assert_eq!(next(&mut audit).await, "orders:new eu c");

        let paid = nodes[0].channel("orders:paid");
        paid.multicast("d").header("region", "eu").await.unwrap();
        for inbox in [&mut all, &mut audit] {
            assert_eq!(next(inbox).await, "orders:paid eu d");
        }
    });
}
