//! Sends keep the order in which they were first polled, however many are in flight.

use std::future::IntoFuture as _;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use rolecast::{Inbox, InboxItem, MeshSecret};
use rolecast_test_support::within;

use crate::mesh::{builder, narrow_mesh};

const COUNT: usize = 600;
const PATIENCE: Duration = Duration::from_secs(60);

/// A number, padded so that some messages need more room than others.
fn numbered(number: usize, bytes_max: usize) -> String {
    let padding = " ".repeat([0, 100, 9_000, bytes_max][number % 97 % 4]);
    format!("{number}{padding}")
}

async fn numbers(mut inbox: Inbox) -> Vec<usize> {
    let mut numbers = Vec::new();
    while numbers.len() < COUNT {
        let payload = match inbox.next().await.unwrap() {
            InboxItem::Message(message) => message.payload().clone(),
            InboxItem::Large(large) => large.into_bytes().await.unwrap(),
            other => panic!("{other:?}"),
        };
        numbers.push(str::from_utf8(&payload).unwrap().trim().parse().unwrap());
    }
    numbers
}

#[tokio::test]
async fn pipelined_multicasts_of_all_sizes_keep_their_order() {
    within(async {
        let mesh = narrow_mesh().await;
        for (role, address, bytes_max) in [("plain", "plain", 66_000), ("shard:1", "shard:*", 10)] {
            let inbox = mesh[1].register(role).await.unwrap();
            inbox.announced().await.unwrap();
            let channel = mesh[0].channel(address).pattern();
            let send = |number: usize| {
                let publish = channel.publish(numbered(number, bytes_max));
                if number.is_multiple_of(3) {
                    publish.timeout(PATIENCE).into_future()
                } else {
                    publish.into_future()
                }
            };
            let sends = stream::iter(0..COUNT).map(send).buffered(256);
            let sending = sends.for_each(async |sent| drop(sent.unwrap()));
            let ((), got) = tokio::join!(sending, tokio::spawn(numbers(inbox)));
            assert_eq!(got.unwrap(), Vec::from_iter(0..COUNT), "to {address}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_task_that_has_spent_its_budget_keeps_the_order_of_its_multicasts() {
    within(async {
        let node = builder(&MeshSecret::generate()).start().await.unwrap();
        let mut inbox = node.register("plain").await.unwrap();
        let channel = node.channel("plain");
        channel.publish("opens the flow").await.unwrap();
        inbox.next().await.unwrap();
        while tokio::task::coop::has_budget_remaining() {
            tokio::task::coop::consume_budget().await;
        }
        let sends = [66_000, 1].map(|bytes| channel.publish(vec![0; bytes]).into_future());
        futures_util::future::try_join_all(sends).await.unwrap();
        assert!(matches!(inbox.next().await, Some(InboxItem::Large(_))));
    })
    .await;
}

#[tokio::test]
async fn ordered_messages_with_and_without_a_timeout_keep_their_order() {
    within(async {
        let node = builder(&MeshSecret::generate()).elector(1, 1);
        let node = node.start().await.unwrap();
        let channel = node.channel("ledger").total_order();
        channel.multicast("first").await.unwrap();
        let send = |number: usize| {
            let message = channel.multicast(number.to_string());
            if number.is_multiple_of(7) {
                message.into_future()
            } else {
                message.timeout(PATIENCE).into_future()
            }
        };
        // One poll starts them all, which takes more than the task's cooperative budget.
        let mut sends = Vec::from_iter((0..COUNT).map(|number| Box::pin(send(number))));
        for sending in &mut sends {
            assert!(futures_util::FutureExt::now_or_never(sending).is_none());
        }
        let sent = futures_util::future::join_all(sends).await;
        let positions = Vec::from_iter(sent.into_iter().map(|sent| sent.unwrap().position()));
        assert!(positions.is_sorted(), "{positions:?}");
    })
    .await;
}

#[tokio::test]
async fn sends_that_are_not_polled_hold_up_no_other_and_keep_their_order() {
    const SENDS: u8 = 6;
    within(async {
        let node = crate::mesh::mesh(1).await.remove(0);
        let mut subscription = node.subscribe("room:1").await.unwrap();
        // Every send to a pattern waits for the node.
        let rooms = node.channel("room:*").pattern();
        let sends = (0..SENDS).map(|number| rooms.publish(vec![number]).into_future());
        let mut sends = stream::iter(sends).buffered(4);
        while let Some(sent) = sends.next().await {
            sent.unwrap();
            rooms.publish("").await.unwrap();
        }
        let mut numbers = Vec::new();
        for _ in 0..2 * SENDS {
            let message = subscription.next().await.unwrap().unwrap();
            numbers.extend(message.payload().first().copied());
        }
        assert_eq!(numbers, Vec::from_iter(0..SENDS));
    })
    .await;
}
