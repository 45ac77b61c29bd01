//! Typed values as JSON, beside programs that know only bytes and headers.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast::{NotSent, SendError, TypedItem};
use rolecast_test_support::within;
use serde::{Deserialize, Serialize};

use crate::kept::one_keeper;
use crate::mesh::{mesh, message};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u32,
    #[serde(default)]
    price: f64,
}

const ORDER: Order = Order { id: 17, price: 2.5 };
/// A parser that is only approximate reads its digits as a neighbour.
const HARD_TO_READ: f64 = 0.992_209_932_956_621_5;
const TEXT: &str = r#"{"id":17,"price":2.5}"#;

#[tokio::test]
async fn an_inbox_reads_its_own_encoding_and_reports_any_other() {
    within(async {
        let node = &mesh(1).await[0];
        let mut json = node.register_of::<Order>("json").await.unwrap().json();
        let mut postcard = node.register_of::<Order>("postcard").await.unwrap();
        let send = async |role, kind| {
            let channel = node.channel(role);
            let sending = channel
                .multicast(r#"{"id":17}"#)
                .header("Content-Type", kind);
            sending.await.unwrap();
        };
        send("json", "Application/JSON; charset=utf-8").await;
        let order = json.next().await.and_then(TypedItem::into_message).unwrap();
        assert_eq!(order.value, Order { id: 17, price: 0.0 });
        // Without its header, postcard reads these nine bytes as an order.
        send("postcard", "application/json").await;
        send("json", "application/cbor").await;
        for item in [postcard.next().await, json.next().await] {
            let Some(TypedItem::Undecodable { error, .. }) = item else {
                panic!("{item:?}");
            };
            assert!(error.to_string().contains("its content-type is"), "{error}");
        }
    })
    .await;
}

#[tokio::test]
async fn copied_headers_do_not_change_the_content_type_of_a_value() {
    within(async {
        let node = &mesh(1).await[0];
        let mut inbox = node.register("orders").await.unwrap();
        let mut received = rolecast::Headers::new();
        received.insert("Content-Type", "text/plain").unwrap();
        received.insert("trace", "7").unwrap();
        let json = node.channel_of("orders").json();
        let postcard = node.channel_of("orders");
        for (channel, expected) in [(json, Some("application/json")), (postcard, None)] {
            channel.multicast(&ORDER).headers(&received).await.unwrap();
            let message = message(&mut inbox).await;
            assert_eq!(message.header("content-type"), expected);
            assert_eq!(message.header("trace"), Some("7"));
        }
    })
    .await;
}

#[tokio::test]
async fn requests_and_replies_say_that_they_are_json() {
    within(async {
        let node = &mesh(1).await[0];
        let mut bytes = node.register("bytes").await.unwrap();
        let channel = node.channel_of("bytes").json();
        let (reply, ()) = tokio::join!(channel.request::<Vec<u8>>(&ORDER), async {
            let request = message(&mut bytes).await;
            assert_eq!(request.payload(), TEXT);
            assert_eq!(request.header("content-type"), Some("application/json"));
            request.reply("[1, 2]").await.unwrap();
        });
        assert_eq!(reply.unwrap().value, [1, 2]);

        let mut typed = node.register_of::<u32>("typed").await.unwrap().json();
        let channel = node.channel("typed");
        let (reply, ()) = tokio::join!(channel.request("17"), async {
            let request = typed
                .next()
                .await
                .and_then(TypedItem::into_message)
                .unwrap();
            request.reply(&ORDER).await.unwrap();
        });
        let reply = reply.unwrap();
        assert_eq!(reply.payload, TEXT);
        assert_eq!(reply.header("content-type"), Some("application/json"));

        let channel = node.channel_of("floats").json();
        let mut floats = node.register_of::<f64>("floats").await.unwrap().json();
        let (reply, ()) = tokio::join!(channel.request::<f64>(&HARD_TO_READ), async {
            let request = floats.next().await.and_then(TypedItem::into_message);
            let (value, request) = request.unwrap().into_parts();
            request.reply_with(&value).await.unwrap();
        });
        assert_eq!(reply.unwrap().value.to_bits(), HARD_TO_READ.to_bits());

        let keys_are_no_text = BTreeMap::from([((1, 2), 3)]);
        let failed = node
            .channel_of("bytes")
            .json()
            .multicast(&keys_are_no_text)
            .await;
        assert!(matches!(
            failed,
            Err(SendError::NotSent(NotSent::EncodeJson(_)))
        ));
    })
    .await;
}

#[tokio::test]
async fn jobs_their_results_and_kept_messages_are_json() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let mut worker = node.worker("prices").await.unwrap().of::<Order>().json();
        tokio::spawn(async move {
            while let Some(job) = worker.next().await {
                let price = job.value.price;
                job.done(&price).await.unwrap();
            }
        });
        assert_eq!(
            node.queue("prices").submit(TEXT).await.unwrap().payload,
            "2.5"
        );
        let prices = node.queue_of("prices").json();
        assert_eq!(prices.submit::<f64>(&ORDER).await, Ok(2.5));
        let hour = Duration::from_secs(3_600);
        let kept_job = prices.submit::<f64>(&ORDER).keep(hour).unwrap();
        assert_eq!(kept_job.await.unwrap().payload, "2.5");

        let orders = node.channel_of("orders").json().keep(hour);
        orders.multicast(&ORDER).unwrap().await.unwrap();
        let queue = node.kept("orders").consumer("billing").await.unwrap();
        let mut consumer = node.worker(queue).await.unwrap().of::<Order>().json();
        let order = consumer.next().await.unwrap();
        assert_eq!(order.value, ORDER);
        assert_eq!(order.header("content-type"), Some("application/json"));
    })
    .await;
}
