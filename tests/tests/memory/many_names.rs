//! One node sends to a million roles, or to fifty thousand in a quick run, and another subscribes to all of them.
//!
//! Each node has a process of its own, which measures its own memory.

use std::process::Command;

use rolecast::{InboxItem, MeshSecret, Node};
use rolecast_test_support::effort;
use tokio::runtime::Builder;

use crate::{alone, resident_bytes};

/// Makes a process the subscriber: the sender's address, and the mesh secret.
const SENDER: &str = "ROLECAST_TEST_SENDER";

#[test]
fn names_that_were_used_once_leave_nothing_behind() {
    let names = effort(50_000, 1_000_000);
    let mut runtime = Builder::new_current_thread();
    match std::env::var(SENDER) {
        Ok(sender) => alone(subscribe(&sender, names), &mut runtime),
        Err(_) => alone(send(names), &mut runtime),
    }
}

async fn send(names: usize) {
    let secret = MeshSecret::generate();
    let node = Node::builder().secret(&secret).listen("127.0.0.1:0");
    let node = node.start().await.unwrap();
    let mut subscriber = Command::new(std::env::current_exe().unwrap());
    subscriber.args(std::env::args().skip(1));
    subscriber.env(SENDER, format!("{} {secret}", node.addr()));
    let subscriber = tokio::task::spawn_blocking(move || subscriber.status().unwrap());
    node.wait_for("user:0", 1).await.unwrap();
    let before = resident_bytes();
    for number in 0..names {
        let user = node.channel(format!("user:{number}"));
        user.multicast("you have mail").await.unwrap();
    }
    assert!(subscriber.await.unwrap().success());
    check_growth("sender", names, before);
}

async fn subscribe(sender: &str, names: usize) {
    let (addr, secret) = sender.split_once(' ').unwrap();
    let node = Node::builder().secret(secret.parse::<MeshSecret>().unwrap());
    let node = node.listen("127.0.0.1:0").seeds([addr]);
    let node = node.start().await.unwrap();
    let mut inbox = node.register("user:*").await.unwrap();
    let before = resident_bytes();
    for _ in 0..names {
        let item = inbox.next().await;
        assert!(matches!(item, Some(InboxItem::Message(_))), "{item:?}");
    }
    check_growth("subscriber", names, before);
}

fn check_growth(who: &str, names: usize, before: usize) {
    let grown = resident_bytes().saturating_sub(before);
    println!("after {names} names, the {who} has grown by {grown} bytes");
    assert!(grown < 20_000_000);
}
