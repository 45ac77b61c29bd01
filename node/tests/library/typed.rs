//! Values instead of bytes.

use std::collections::BTreeMap;

use rolecast::{
    Node, NotSent, SendError, SlowReceivers, TypedInbox, TypedItem, TypedNoAnswer,
    TypedRequestError,
};
use rolecast_test_support::within;
use serde::{Deserialize, Serialize, Serializer};

use crate::mesh::{mesh, narrow_mesh};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Event {
    Added { user: u32, name: String },
    Removed { user: u32 },
}

#[tokio::test]
async fn values_arrive_and_rubbish_is_an_item() {
    within(async {
        let mesh = mesh(2).await;
        let mut inbox = mesh[1]
            .register_of::<Event>("users")
            .await
            .expect("the role is free");
        mesh[0]
            .wait_for("users", 1)
            .await
            .expect("it is not closed");
        let channel = mesh[0].channel_of::<Event>("users");
        let added = Event::Added {
            user: 17,
            name: "Ada".into(),
        };
        channel.multicast(&added).await.expect("there is a holder");
        channel
            .untyped()
            .multicast("rubbish")
            .await
            .expect("there is a holder");
        channel
            .multicast(&Event::Removed { user: 17 })
            .await
            .expect("there is a holder");

        let message = inbox
            .next()
            .await
            .and_then(TypedItem::into_message)
            .expect("a value");
        assert_eq!((&message.value, message.origin()), (&added, mesh[0].id()));
        match inbox.next().await {
            Some(TypedItem::Undecodable { message, error }) => {
                assert_eq!(message.payload(), "rubbish");
                assert!(error.to_string().contains("Event"), "{error}");
            }
            other => panic!("{other:?}"),
        }
        let message = inbox
            .next()
            .await
            .and_then(TypedItem::into_message)
            .expect("a value");
        assert_eq!(message.value, Event::Removed { user: 17 });
    })
    .await;
}

#[tokio::test]
async fn a_slow_holder_gets_the_last_value_of_each_key() {
    within(async {
        let mesh = narrow_mesh().await;
        let mut inbox = mesh[1].register_of("weather").await.expect("it is free");
        let channel = mesh[0].channel_of::<(String, u32)>("weather");
        let channel = channel.with(|channel| channel.slow_receivers(SlowReceivers::KeepLast));
        mesh[0].wait_for("weather", 1).await.expect("it is open");
        let towns = ["Oslo", "Rome"].map(str::to_owned);
        for number in 0..=20_000 {
            for town in &towns {
                let sent = channel.multicast(&(town.clone(), number)).key(town.clone());
                sent.await.expect("there is a holder");
            }
        }
        let mut last = BTreeMap::new();
        while last.len() < towns.len() || last.values().any(|&number| number < 20_000) {
            let item: TypedItem<(String, u32)> = inbox.next().await.expect("it is open");
            if let Some(message) = item.into_message() {
                last.insert(message.value.0, message.value.1);
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_value_that_cannot_be_written_as_bytes_is_not_sent() {
    struct Unwritable;
    impl Serialize for Unwritable {
        fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(serde::ser::Error::custom("it has no bytes"))
        }
    }
    within(async {
        let mesh = mesh(1).await;
        let _inbox = mesh[0].register("values").await.expect("it is free");
        let channel = mesh[0].channel_of("values");
        let asked = channel.request::<()>(&Unwritable).await;
        let TypedRequestError::Send(asked) = asked.expect_err("it has no bytes") else {
            panic!("no holder was asked");
        };
        let asked_all = channel.request_all::<()>(&Unwritable).await;
        for error in [
            channel.multicast(&Unwritable).await.expect_err("no bytes"),
            channel.anycast(&Unwritable).await.expect_err("no bytes"),
            asked,
            asked_all.err().expect("no bytes"),
        ] {
            let is_told = matches!(error, SendError::NotSent(NotSent::EncodeJson(_)));
            assert!(is_told, "{error}");
        }
        let error = channel.postcard().multicast(&Unwritable).await.unwrap_err();
        assert!(matches!(error, SendError::NotSent(NotSent::Encode(_))));
    })
    .await;
}

#[tokio::test]
async fn typed_requests_have_typed_replies() {
    within(async {
        let mesh = mesh(2).await;
        let mut inbox = mesh[1]
            .register_of::<(u32, u32)>("sum")
            .await
            .expect("the role is free");
        mesh[0].wait_for("sum", 1).await.expect("it is not closed");
        tokio::spawn(async move {
            while let Some(item) = inbox.next().await {
                if let TypedItem::Message(message) = item {
                    let (a, b) = message.value;
                    message.reply(&(a + b)).await.expect("it is awaited");
                }
            }
        });
        let channel = mesh[0].channel_of::<(u32, u32)>("sum");
        let reply = channel
            .request::<u32>(&(40, 2))
            .await
            .expect("it is answered");
        assert_eq!((reply.value, reply.node), (42, mesh[1].id()));

        let other_type = channel.request::<String>(&(40, 2)).await;
        assert!(
            matches!(other_type, Err(TypedRequestError::Decode { .. })),
            "{other_type:?}"
        );
        let rubbish = channel
            .untyped()
            .request("rubbish that is no pair of numbers")
            .await;
        assert!(
            matches!(rubbish, Err(SendError::Refused { .. })),
            "{rubbish:?}"
        );

        let mut answers = channel
            .request_all::<u32>(&(1, 2))
            .await
            .expect("there is a holder");
        assert_eq!(answers.next().await.expect("one answer").result, Ok(3));
        assert!(answers.next().await.is_none());
        let mut answers = channel
            .request_all::<String>(&(1, 2))
            .await
            .expect("there is a holder");
        let answer = answers.next().await.expect("one answer").result;
        assert!(
            matches!(answer, Err(TypedNoAnswer::Decode(_))),
            "{answer:?}"
        );
    })
    .await;
}

/// Sends a value that is larger than the window to the role that the node holds too, and takes that of the other holder.
async fn swap(node: &Node, inbox: &mut TypedInbox<Vec<u8>>) {
    let channel = node.channel_of::<Vec<u8>>("swap").postcard();
    let value = vec![7; 1 << 20];
    let sending = async {
        let sent = channel.multicast(&value).await;
        sent.expect("there are holders").acked().await
    };
    let reading = async {
        for _ in 0..2 {
            match inbox.next().await {
                Some(TypedItem::Message(message)) => assert!(message.value == value),
                other => panic!("a value was expected, not {other:?}"),
            }
        }
    };
    let (outcome, ()) = tokio::join!(sending, reading);
    assert_eq!(outcome.expect("the node is open").acknowledged, 2);
}

#[tokio::test]
async fn holders_that_begin_with_different_large_values_do_not_wait_for_each_other() {
    within(async {
        let mesh = narrow_mesh().await;
        let one = &mesh[0];
        let other = &mesh[1];
        let mut inbox = one.register_of("swap").await.expect("it is free");
        let mut others = other.register_of("swap").await.expect("it is free");
        for node in &mesh {
            node.wait_for("swap", 2).await.expect("it is open");
        }
        // Each has its own first.
        tokio::join!(swap(one, &mut inbox), swap(other, &mut others));
    })
    .await;
}

#[tokio::test]
async fn a_value_that_leaves_a_field_out_is_sent_only_as_json() {
    #[derive(Serialize)]
    struct Order {
        #[serde(skip_serializing_if = "Option::is_none")]
        discount: Option<u32>,
        quantity: u32,
    }

    within(async {
        let node = mesh(1).await.remove(0);
        let orders = node.channel_of::<Vec<Order>>("orders");
        let order = |discount| {
            vec![Order {
                discount,
                quantity: 1,
            }]
        };
        orders.publish(&order(None)).await.unwrap();
        let orders = orders.postcard();
        orders.publish(&order(Some(5))).await.unwrap();
        let error = orders.publish(&order(None)).await.unwrap_err();
        let field = "discount";
        assert_eq!(error, SendError::NotSent(NotSent::SkippedField { field }));
    })
    .await;
}

#[tokio::test]
async fn senders_and_receivers_have_the_same_limit_for_nesting() {
    /// Every variant but the first adds one level.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Tree {
        Leaf,
        Newtype(Box<Tree>),
        Tuple(Box<Tree>, ()),
        Struct { child: Box<Tree> },
    }

    within(async {
        let node = mesh(1).await.remove(0);
        let mut inbox = node.register_of::<Tree>("trees").await.unwrap();
        let trees = node.channel_of::<Tree>("trees").postcard();
        let wraps = [
            Tree::Newtype,
            |child| Tree::Tuple(child, ()),
            |child| Tree::Struct { child },
        ];
        for (variant, wrap) in (1..).zip(wraps) {
            let nested = |depth| (0..depth).fold(Tree::Leaf, |tree, _| wrap(Box::new(tree)));
            trees.multicast(&nested(256)).await.unwrap();
            let message = inbox.next().await.and_then(TypedItem::into_message);
            assert_eq!(message.unwrap().value, nested(256));
            let error = trees.multicast(&nested(257)).await.unwrap_err();
            assert_eq!(error, SendError::NotSent(NotSent::TooDeep));
            let payload = [vec![variant; 257], vec![0]].concat();
            trees.untyped().multicast(payload).await.unwrap();
            let Some(TypedItem::Undecodable { error, .. }) = inbox.next().await else {
                panic!("257 levels are decoded");
            };
            assert!(error.to_string().contains("deeper than 256"), "{error}");
        }
    })
    .await;
}

#[tokio::test]
async fn values_are_sent_in_total_order_and_their_messages_are_cloned() {
    within(async {
        let node = crate::mesh::builder(&rolecast::MeshSecret::generate()).elector(1, 1);
        let node = node.start().await.unwrap();
        let mut inbox = node.register_of::<u32>("ledger").await.unwrap();
        inbox.announced().await.unwrap();
        let ledger = node.channel_of::<u32>("ledger").total_order();
        let receipt = ledger.multicast(&5).unwrap().await.unwrap();
        let message = inbox.next().await.and_then(TypedItem::into_message);
        let (value, message) = message.unwrap().into_parts();
        let clone = message.try_clone().unwrap();
        assert_eq!((value, clone.position()), (5, Some(receipt.position())));
        assert_eq!(clone.payload().as_ptr(), message.payload().as_ptr());
    })
    .await;
}
