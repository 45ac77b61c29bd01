//! One node sends to a million roles, or to fifty thousand in a quick run, and another subscribes to all of them.

use std::time::Instant;

use rolecast::{InboxItem, MeshSecret, Node};
use rolecast_test_support::effort;
use tokio::runtime::Builder;

use crate::{alone, resident_bytes};

#[test]
fn names_that_were_used_once_leave_nothing_behind() {
    alone(send_and_measure(), &mut Builder::new_current_thread());
}

async fn send_and_measure() {
    let names = effort(50_000, 1_000_000);
    let secret = MeshSecret::generate();
    let builder = || Node::builder().secret(&secret).listen("127.0.0.1:0");
    let sender = builder().start().await.unwrap();
    let subscriber = builder().seeds([sender.addr()]).start().await.unwrap();
    let mut inbox = subscriber.register("user:*").await.unwrap();
    sender.wait_for("user:0", 1).await.unwrap();
    let before = resident_bytes();
    let began = Instant::now();
    let reading = tokio::spawn(async move {
        for _ in 0..names {
            let item = inbox.next().await;
            assert!(matches!(item, Some(InboxItem::Message(_))), "{item:?}");
        }
        inbox
    });
    for number in 0..names {
        let user = sender.channel(format!("user:{number}"));
        user.multicast("you have mail").await.unwrap();
    }
    let _inbox = reading.await.unwrap();
    let grown = resident_bytes().saturating_sub(before);
    println!(
        "{names} names in {:?}: both nodes grew by {grown} bytes",
        began.elapsed()
    );
    assert!(grown < 20_000_000);
}
