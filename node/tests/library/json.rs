//! The encodings of typed values, beside programs that know only bytes and headers.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast::{NotSent, ReplyError, SendError, TypedItem, TypedLoss};
use rolecast_test_support::within;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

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

#[derive(Serialize)]
struct Transfer {
    to: u8,
    from: u8,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Reordered {
    from: u8,
    to: u8,
}

const SENT: Transfer = Transfer { from: 1, to: 2 };
const RECEIVED: Reordered = Reordered { from: 1, to: 2 };
const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn reordered_fields_keep_their_values_in_every_kind_of_message() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let mut transfers = node.subscribe("bank").await.unwrap().of::<Reordered>();
        let bank = node.channel_of("bank");
        let sending = async {
            bank.publish(&SENT).await.unwrap();
            bank.anycast(&SENT).await.unwrap();
            let ordered = bank.clone().total_order();
            ordered.multicast(&SENT).unwrap().await.unwrap();
            let reply = bank.request::<Reordered>(&SENT).await.unwrap();
            assert_eq!(reply.value, RECEIVED);
            let mut answers = bank.request_all::<Reordered>(&SENT).await.unwrap();
            assert_eq!(answers.next().await.unwrap().result, Ok(RECEIVED));
        };
        let receiving = async {
            for _ in 0..5 {
                let message = transfers.next().await.unwrap().unwrap();
                assert_eq!(message.value, RECEIVED);
                if message.is_request() {
                    message.reply(&SENT).await.unwrap();
                }
            }
        };
        tokio::join!(sending, receiving);

        bank.keep(HOUR).multicast(&SENT).unwrap().await.unwrap();
        let queue = node.kept("bank").consumer("audit").await.unwrap();
        let mut consumer = node.worker(queue).await.unwrap().of::<Reordered>();
        assert_eq!(consumer.next().await.unwrap().value, RECEIVED);
    })
    .await;
}

#[tokio::test]
async fn reordered_fields_keep_their_values_in_every_kind_of_job() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let mut worker = node.worker("bank").await.unwrap().of::<Reordered>();
        let submit = || node.queue_of("bank").submit::<Reordered>(&SENT);
        let submitting = async {
            assert_eq!(submit().await, Ok(RECEIVED));
            let result = submit().keep(HOUR).unwrap().await.unwrap();
            assert_eq!(result.payload, r#"{"to":2,"from":1}"#);
            let schedule = submit().schedule("yearly").unwrap();
            schedule.cron("@yearly").await.unwrap();
            node.schedule("yearly").run_now().await.unwrap();
        };
        let working = async {
            for _ in 0..3 {
                let job = worker.next().await.unwrap();
                assert_eq!(job.value, RECEIVED);
                job.done(&SENT).await.unwrap();
            }
        };
        tokio::join!(submitting, working);
    })
    .await;
}

#[tokio::test]
async fn the_label_decides_and_without_one_the_receiver() {
    // This payload is 7 in JSON, and 55 in postcard.
    let cases = [
        (
            "7",
            Some("Application/JSON; charset=utf-8"),
            [Some(7), Some(7)],
        ),
        ("7", Some("application/x-postcard"), [Some(55), Some(55)]),
        ("7", None, [Some(55), Some(7)]),
        ("7", Some("application/octet-stream"), [Some(55), Some(7)]),
        ("7", Some("text/plain"), [None, Some(7)]),
        ("7", Some("application/cbor"), [None, None]),
        // These are valid in only one encoding, and no receiver tries the other.
        ("17", None, [None, Some(17)]),
        ("17", Some("application/x-postcard"), [None, None]),
        ("\x01", None, [Some(1), None]),
        ("\x01", Some("application/json"), [None, None]),
    ];
    within(async {
        let node = &mesh(1).await[0];
        let by_default = node.subscribe("numbers").await.unwrap().of::<u32>();
        let as_json = node.subscribe("numbers").await.unwrap().of::<u32>().json();
        let mut receivers = [by_default, as_json];
        let channel = node.channel("numbers");
        for (payload, label, values) in cases {
            let mut sending = channel.multicast(payload);
            if let Some(label) = label {
                sending = sending.header("Content-Type", label);
            }
            sending.await.unwrap();
            for (receiver, expected) in receivers.iter_mut().zip(values) {
                let value = match receiver.next().await.unwrap() {
                    Ok(message) => Some(message.value),
                    Err(TypedLoss::Undecodable { .. }) => None,
                    Err(loss) => panic!("{loss}"),
                };
                assert_eq!(value, expected, "{payload:?} as {label:?}");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn replies_and_results_have_the_encoding_of_what_they_answer() {
    within(async {
        let (node, _directory) = one_keeper().await;
        let mut inbox = node.register_of::<u32>("echo").await.unwrap();
        tokio::spawn(async move {
            while let Some(request) = inbox.next().await.and_then(TypedItem::into_message) {
                let value = request.value;
                request.reply(&value).await.unwrap();
            }
        });
        let mut worker = node.worker("echoes").await.unwrap().of::<u32>();
        tokio::spawn(async move {
            while let Some(job) = worker.next().await {
                let value = job.value;
                job.done(&value).await.unwrap();
            }
        });
        let json = node.channel_of::<u32>("echo");
        let postcard = node.channel_of::<u32>("echo").postcard();
        for (channel, label) in [
            (json, "application/json"),
            (postcard, "application/x-postcard"),
        ] {
            let reply = channel.request::<u32>(&7).await.unwrap();
            assert_eq!(
                (reply.value, reply.header("content-type")),
                (7, Some(label))
            );
        }
        let postcard = node.queue_of::<u32>("echoes").postcard();
        assert_eq!(postcard.submit::<u32>(&7).await, Ok(7));
        let result = postcard.submit::<u32>(&7).keep(HOUR).unwrap().await;
        assert_eq!(result.unwrap().payload, [7][..]);
        // A store may have jobs without a label.
        let result = node.queue("echoes").submit(vec![7]).keep(HOUR).await;
        assert_eq!(result.unwrap().payload, [7][..]);
    })
    .await;
}

#[tokio::test]
async fn a_value_that_json_cannot_hold_is_an_error() {
    async fn refusal(node: &rolecast::Node, value: impl Serialize) -> String {
        let channel = node.channel_of("values");
        channel.clone().postcard().publish(&value).await.unwrap();
        match channel.publish(&value).await {
            Err(SendError::NotSent(NotSent::EncodeJson(reason))) => reason,
            other => panic!("{other:?}"),
        }
    }

    within(async {
        let node = &mesh(1).await[0];
        let price = f64::NAN;
        assert!(refusal(node, Order { id: 1, price }).await.contains("NaN"));
        assert!(refusal(node, [Some(f32::INFINITY)]).await.contains("inf"));
        assert!(refusal(node, Some(None::<u8>)).await.contains("`None`"));
        assert!(refusal(node, Some(())).await.contains("`None`"));
        let channel = node.channel_of("values");
        channel.publish(&Some([None::<u8>])).await.unwrap();

        let mut inbox = node.register("prices").await.unwrap();
        let channel = node.channel("prices");
        let replying = async { message(&mut inbox).await.reply_with(&price).await };
        let (reply, replied) = tokio::join!(channel.request(""), replying);
        assert!(matches!(replied, Err(ReplyError::EncodeJson(_))));
        assert!(matches!(reply, Err(SendError::Refused { .. })));
    })
    .await;
}

#[tokio::test]
async fn senders_and_receivers_of_json_have_the_same_limit_for_nesting() {
    within(async {
        let node = &mesh(1).await[0];
        let mut inbox = node.register_of::<Value>("trees").await.unwrap();
        let trees = node.channel_of("trees");
        let deepest = (0..127).fold(json!(1), |tree, _| json!([tree]));
        trees.multicast(&deepest).await.unwrap();
        let message = inbox.next().await.and_then(TypedItem::into_message);
        assert_eq!(message.unwrap().value, deepest);

        let too_deep = json!([deepest]);
        let error = trees.multicast(&too_deep).await.unwrap_err();
        assert!(error.to_string().contains("deeper than 127"), "{error}");
        assert!(serde_json::from_str::<Value>(&too_deep.to_string()).is_err());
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
        let json = node.channel_of("orders");
        let postcard = node.channel_of("orders").postcard();
        for (channel, expected) in [
            (json, "application/json"),
            (postcard, "application/x-postcard"),
        ] {
            channel.multicast(&ORDER).headers(&received).await.unwrap();
            let message = message(&mut inbox).await;
            assert_eq!(message.header("content-type"), Some(expected));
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
        let kept_job = prices.submit::<f64>(&ORDER).keep(HOUR).unwrap();
        assert_eq!(kept_job.await.unwrap().payload, "2.5");

        let orders = node.channel_of("orders").json().keep(HOUR);
        orders.multicast(&ORDER).unwrap().await.unwrap();
        let queue = node.kept("orders").consumer("billing").await.unwrap();
        let mut consumer = node.worker(queue).await.unwrap().of::<Order>().json();
        let order = consumer.next().await.unwrap();
        assert_eq!(order.value, ORDER);
        assert_eq!(order.header("content-type"), Some("application/json"));
    })
    .await;
}
