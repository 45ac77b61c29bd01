//! Several subscriptions of one role in one node.

use std::future::IntoFuture as _;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rolecast::{
    Channel, Loss, MeshSecret, Message, NoAnswer, Node, PayloadError, Receipt, Refusal,
    RegisterError, SendError, Subscription, TypedLoss,
};
use rolecast_test_support::within;
use tokio::time::timeout;

use crate::mesh::{builder, mesh, narrow_mesh};

const LONG: Duration = Duration::from_secs(30);

async fn subscribe(node: &Node, role: &str) -> Subscription {
    let subscription = node.subscribe(role).await.unwrap();
    subscription.announced().await.unwrap();
    subscription
}

async fn message(subscription: &mut Subscription) -> Message {
    subscription.next().await.unwrap().unwrap()
}

/// Sends messages that travel in one batch.
async fn send_all(channel: &Channel, count: usize) -> Vec<Receipt> {
    let sends = (0..count).map(|number| channel.multicast(number.to_string()).into_future());
    let sent = join_all(sends).await.into_iter();
    sent.map(Result::unwrap).collect()
}

/// The numbers of the messages whose receipts report a skip.
async fn skipped(receipts: Vec<Receipt>) -> Vec<usize> {
    let mut numbers = Vec::new();
    for (number, receipt) in receipts.into_iter().enumerate() {
        let outcome = receipt.acked().await.unwrap();
        assert!(outcome.lost.is_empty(), "{outcome:?}");
        numbers.extend((!outcome.skipped.is_empty()).then_some(number));
    }
    numbers
}

#[tokio::test]
async fn each_subscription_gets_whole_messages_and_the_receipt_waits_for_all() {
    within(async {
        let mesh = mesh(2).await;
        let mut first = subscribe(&mesh[1], "room:1").await;
        let mut second = subscribe(&mesh[1], "room:1").await;
        let mut all = subscribe(&mesh[1], "room:*").await;
        let room = mesh[0].channel("room:1");
        assert_eq!(room.holders().await.unwrap(), [mesh[1].id()]);
        let mut receipts = Vec::new();
        for bytes in [1, 65_537, 2] {
            receipts.push(room.multicast(vec![0; bytes]).await.unwrap());
        }
        for subscription in [&mut first, &mut second, &mut all] {
            let early = timeout(Duration::from_millis(100), receipts[1].acked()).await;
            assert!(early.is_err(), "{early:?}");
            for bytes in [1, 65_537, 2] {
                assert_eq!(message(subscription).await.payload().len(), bytes);
            }
        }
        assert!(skipped(receipts).await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn the_role_lasts_from_the_first_subscription_to_the_last_and_excludes_an_inbox() {
    within(async {
        let node = mesh(1).await.remove(0);
        let room = node.channel("room");
        for _ in 0..2 {
            let first = subscribe(&node, "room").await;
            let mut second = subscribe(&node, "room").await;
            let refused = node.register("room").await;
            assert!(matches!(refused, Err(RegisterError::Held { .. })));
            drop(first);
            room.multicast("still").await.unwrap();
            assert_eq!(message(&mut second).await.payload(), "still");
            drop(second);
            let _inbox = node.register("room").await.unwrap();
            let refused = node.subscribe("room").await;
            assert!(matches!(refused, Err(RegisterError::Held { .. })));
        }
    })
    .await;
}

#[tokio::test]
async fn exactly_the_unread_messages_of_a_dropped_subscription_are_skipped() {
    within(async {
        let mesh = mesh(2).await;
        for sender in &mesh {
            let room = sender.channel(format!("room:{}", sender.id()));
            let name = room.role().unwrap().as_str();
            let node = &mesh[1];
            let mut leaving = subscribe(node, name).await;
            // In the first round, its messages arrive before the node has a second subscription.
            let receipts = send_all(&room, 10).await;
            for _ in 0..4 {
                message(&mut leaving).await;
            }
            let mut staying = subscribe(node, name).await;
            drop(leaving);
            assert_eq!(skipped(receipts).await, Vec::from_iter(4..10));

            let mut leaving = subscribe(node, name).await;
            let receipts = send_all(&room, 10).await;
            for number in 0..10 {
                assert_eq!(*message(&mut staying).await.payload(), number.to_string());
            }
            for _ in 0..7 {
                message(&mut leaving).await;
            }
            drop(leaving);
            assert_eq!(skipped(receipts).await, [7, 8, 9]);
        }
    })
    .await;
}

#[tokio::test]
async fn dropping_a_later_subscription_acknowledges_nothing_for_the_first() {
    within(async {
        let mesh = mesh(2).await;
        let mut first = subscribe(&mesh[1], "room").await;
        let receipts = send_all(&mesh[0].channel("room"), 2).await;
        message(&mut first).await;
        drop(subscribe(&mesh[1], "room").await);
        let early = timeout(Duration::from_millis(200), receipts[1].acked()).await;
        assert!(early.is_err(), "{early:?}");
        message(&mut first).await;
        assert!(skipped(receipts).await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_message_above_the_limit_is_a_loss_and_a_skip() {
    within(async {
        let mesh = narrow_mesh().await;
        for (bytes_max, too_long) in [(10, 11), (100_000, 100_001)] {
            let role = format!("files:{bytes_max}");
            let files = mesh[1].subscribe(&role).bytes_max(bytes_max);
            let mut files = files.await.unwrap();
            files.announced().await.unwrap();
            let channel = mesh[0].channel(&role);
            let long = vec![0; too_long];
            let sending = async {
                vec![
                    channel.multicast(long.clone()).await.unwrap(),
                    channel.multicast_reader(&long[..]).await.unwrap(),
                    channel.multicast(vec![0; bytes_max]).await.unwrap(),
                ]
            };
            let reading = async {
                let max = bytes_max as u64;
                let origin = mesh[0].id();
                let error = PayloadError::TooLarge { max };
                for _ in 0..2 {
                    let loss = files.next().await.unwrap().unwrap_err();
                    assert_eq!(loss, Loss::Payload { origin, error });
                }
                assert_eq!(message(&mut files).await.payload().len(), bytes_max);
            };
            let (receipts, ()) = tokio::join!(sending, reading);
            assert_eq!(skipped(receipts).await, [0, 1]);
        }
    })
    .await;
}

#[tokio::test]
async fn holders_that_begin_with_different_large_payloads_do_not_wait_for_each_other() {
    within(async {
        let mesh = narrow_mesh().await;
        let mut readers = Vec::new();
        for node in &mesh[..2] {
            let mut films = subscribe(node, "films").await;
            readers.push(tokio::spawn(async move {
                message(&mut films).await.payload().len()
                    + message(&mut films).await.payload().len()
            }));
        }
        // Each node gets its own announcement first.
        let channels = [&mesh[0], &mesh[1]].map(|node| node.channel("films"));
        let sends = channels
            .iter()
            .map(|films| films.multicast(vec![0; 500_000]).into_future());
        join_all(sends)
            .await
            .into_iter()
            .for_each(|sent| drop(sent.unwrap()));
        for reader in readers {
            assert_eq!(reader.await.unwrap(), 1_000_000);
        }
    })
    .await;
}

#[tokio::test]
async fn a_call_goes_to_the_subscription_that_asks_and_is_delivered_only_then() {
    within(async {
        let mesh = mesh(2).await;
        let mut busy = subscribe(&mesh[1], "db").await;
        // It has asked once, and does something else since.
        assert!(busy.next().now_or_never().is_none());
        let mut free = subscribe(&mesh[1], "db").await;
        let db = mesh[0].channel("db");
        for _ in 0..3 {
            let answering = async { message(&mut free).await.reply("42").await.unwrap() };
            let (reply, ()) = tokio::join!(db.request("balance").into_future(), answering);
            assert_eq!(reply.unwrap().payload, "42");
        }
        let mut sending = db.anycast("forget").timeout(LONG).into_future();
        let early = timeout(Duration::from_millis(200), &mut sending).await;
        assert!(early.is_err(), "{early:?}");
        drop(free);
        assert_eq!(message(&mut busy).await.payload(), "forget");
        assert_eq!(sending.await.unwrap().node, mesh[1].id());
    })
    .await;
}

#[tokio::test]
async fn calls_that_no_subscription_began_go_back_to_their_senders() {
    within(async {
        for is_shut_down in [false, true] {
            let mesh = mesh(2).await;
            let subscription = subscribe(&mesh[1], "db").await;
            let db = mesh[0].channel("db");
            let request = db.request("balance").timeout(LONG).into_future();
            let anycast = db.anycast("forget").timeout(LONG).into_future();
            let mut calls = Box::pin(async { tokio::join!(request, anycast) });
            assert!(
                timeout(Duration::from_millis(200), &mut calls)
                    .await
                    .is_err()
            );
            if is_shut_down {
                mesh[1].shutdown().await;
            }
            drop(subscription);
            let (request, anycast) = calls.await;
            for error in [request.unwrap_err(), anycast.unwrap_err()] {
                assert!(!error.may_have_arrived(), "{error:?}");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_request_that_has_timed_out_is_left_out() {
    within(async {
        let mesh = mesh(2).await;
        let mut render = subscribe(&mesh[1], "render").await;
        let _probe = mesh[1].register("probe").await.unwrap();
        let channel = mesh[0].channel("render");
        let late = channel.request("late").timeout(Duration::from_millis(200));
        assert!(matches!(late.await, Err(SendError::Unknown(_))));
        // This follows the cancellation in the same session.
        let probe = mesh[0].channel("probe");
        probe.unicast(mesh[1].id(), "").await.unwrap();
        assert!(render.next().now_or_never().is_none());
    })
    .await;
}

#[tokio::test]
async fn every_subscription_runs_a_request_to_all_and_the_node_answers_once() {
    within(async {
        let mesh = mesh(2).await;
        let mut first = subscribe(&mesh[1], "cache").await;
        let mut second = subscribe(&mesh[1], "cache").await;
        let cache = mesh[0].channel("cache");
        for fails in [false, true] {
            let unread = subscribe(&mesh[1], "cache").await;
            let mut answers = cache.request_all("flush").timeout(LONG).await.unwrap();
            let last = message(&mut second).await;
            let mut cancelled = Box::pin(last.cancelled());
            assert!((&mut cancelled).now_or_never().is_none());
            message(&mut first).await.reply("one").await.unwrap();
            drop(unread);
            let early = timeout(Duration::from_millis(100), answers.next()).await;
            assert!(early.is_err() && cancelled.now_or_never().is_none());
            let expected = if fails {
                drop(last);
                Err(NoAnswer::Refused(Refusal::Dropped))
            } else {
                last.reply("two").await.unwrap();
                Ok("one".into())
            };
            let results = answers
                .collect()
                .await
                .into_iter()
                .map(|answer| answer.result);
            assert_eq!(Vec::from_iter(results), [expected]);
        }
    })
    .await;
}

#[tokio::test]
async fn subscriptions_have_their_own_filters_and_types_and_share_the_total_order() {
    within(async {
        let node = builder(&MeshSecret::generate()).elector(1, 1);
        let node = node.start().await.unwrap();
        let ledger = node.channel_of::<u32>("ledger").total_order();
        ledger.multicast(&0).unwrap().await.unwrap();
        let (all, europe) = tokio::join!(
            node.subscribe("ledger").into_future(),
            node.subscribe("ledger")
                .matching("region", "eu")
                .into_future(),
        );
        let mut all = all.unwrap().of::<u32>();
        let mut europe = europe.unwrap().of::<()>();
        for (value, region) in [(1, "us"), (2, "eu")] {
            let message = ledger.multicast(&value).unwrap().header("region", region);
            let position = message.await.unwrap().position();
            let got = all.next().await.unwrap().unwrap();
            assert_eq!((got.value, got.position()), (value, Some(position)));
        }
        let Some(Err(TypedLoss::Undecodable { message, .. })) = europe.next().await else {
            panic!("a number is decoded as nothing");
        };
        assert_eq!(message.header("region"), Some("eu"));
        node.shutdown().await;
        assert!(all.next().await.is_none());
    })
    .await;
}

#[tokio::test]
async fn the_total_order_goes_on_when_the_subscription_that_held_it_up_is_dropped() {
    within(async {
        let node = builder(&MeshSecret::generate()).elector(1, 1);
        let node = node.start().await.unwrap();
        let ledger = node.channel("ledger").total_order();
        ledger.multicast("first").await.unwrap();
        let stalled = subscribe(&node, "ledger").await;
        let mut reading = subscribe(&node, "ledger").await;
        let mut unread = 0;
        while unread == 0 {
            ledger.multicast(vec![0; 500_000]).await.unwrap();
            let next = timeout(Duration::from_millis(500), reading.next()).await;
            unread += usize::from(next.is_err());
        }
        drop(stalled);
        assert_eq!(message(&mut reading).await.payload().len(), 500_000);
    })
    .await;
}

#[tokio::test]
async fn a_sticky_key_stays_with_one_subscription_and_moves_with_its_backlog() {
    within(async {
        let mesh = mesh(2).await;
        let mut first = subscribe(&mesh[1], "cart").await;
        let mut second = subscribe(&mesh[1], "cart").await;
        let cart = mesh[0].channel("cart");
        let ask = |text| tokio::spawn(cart.request(text).sticky("ada").into_future());
        let mut replies = vec![ask("0")];
        let (request, is_first) = tokio::select! {
            request = message(&mut first) => (request, true),
            request = message(&mut second) => (request, false),
        };
        let (mut chosen, mut other) = if is_first {
            (first, second)
        } else {
            (second, first)
        };
        request.reply("").await.unwrap();
        replies.extend(["1", "2", "3"].map(ask));
        let stolen = timeout(Duration::from_millis(100), other.next()).await;
        assert!(stolen.is_err(), "{stolen:?}");
        let request = message(&mut chosen).await;
        assert_eq!(request.payload(), "1");
        request.reply("").await.unwrap();
        drop(chosen);
        for text in ["2", "3"] {
            let request = message(&mut other).await;
            assert_eq!(request.payload(), text);
            request.reply("").await.unwrap();
        }
        for reply in replies {
            reply.await.unwrap().unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn a_handler_knows_how_long_its_caller_waits() {
    within(async {
        let mesh = mesh(2).await;
        let mut inbox = mesh[1].register("clock").await.unwrap();
        inbox.announced().await.unwrap();
        for sender in &mesh {
            let clock = sender.channel("clock");
            let one = clock.request("").timeout(LONG).into_future();
            let _one = tokio::spawn(one);
            let _all = clock.request_all("").timeout(LONG).await.unwrap();
            for _ in 0..2 {
                let request = crate::mesh::message(&mut inbox).await;
                let left = request.time_left().unwrap();
                assert!(LONG / 2 < left && left <= LONG, "{left:?}");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_sender_can_ask_for_the_answer_of_each_subscription() {
    within(async {
        let mesh = mesh(2).await;
        let mut subscriptions = Vec::new();
        for _ in 0..3 {
            subscriptions.push(subscribe(&mesh[1], "cache").await);
        }
        for sender in &mesh {
            let cache = sender.channel("cache");
            let answers = cache.request_all("size").each_subscription().await.unwrap();
            for (subscription, reply) in subscriptions.iter_mut().zip([Some("7"), None, Some("9")])
            {
                let request = message(subscription).await;
                if let Some(reply) = reply {
                    request.reply(reply).await.unwrap();
                }
            }
            let answers = answers.collect().await.into_iter();
            let replies = answers.map(|answer| answer.result.ok());
            let mut replies = Vec::from_iter(replies);
            replies.sort();
            assert_eq!(replies, [None, Some("7".into()), Some("9".into())]);
        }
    })
    .await;
}

#[tokio::test]
async fn an_observer_sees_exactly_its_role_and_changes_no_outcome() {
    within(async {
        let mesh = mesh(3).await;
        let mut observer = mesh[1].subscribe("user:1").observe().await.unwrap();
        observer.announced().await.unwrap();
        for sender in &mesh[..2] {
            let user = sender.channel("user:1");
            assert_eq!(user.holders().await.unwrap(), []);
            user.multicast("fails").await.unwrap_err();
            let asked = user.request("fails").await.unwrap_err();
            assert!(!asked.may_have_arrived(), "{asked:?}");
            sender.channel("user:17").publish("other").await.unwrap();
            let receipt = user.publish("to nobody").await.unwrap();
            assert_eq!(receipt.acked().await.unwrap().acknowledged, 0);
            assert_eq!(message(&mut observer).await.payload(), "to nobody");
            user.publish(vec![0; 200_000]).await.unwrap();
            assert_eq!(message(&mut observer).await.payload().len(), 200_000);
        }
        let mut holder = subscribe(&mesh[2], "user:1").await;
        let receipt = mesh[0].channel("user:1").multicast("to one").await.unwrap();
        message(&mut holder).await;
        let outcome = receipt.acked().await.unwrap();
        assert_eq!((receipt.holders(), outcome.acknowledged), (1, 1));
        assert_eq!(message(&mut observer).await.payload(), "to one");
    })
    .await;
}

#[tokio::test]
async fn a_subscription_that_skips_holds_nobody_back_and_is_told_what_it_missed() {
    const COUNT: usize = 300;
    within(async {
        let mesh = narrow_mesh().await;
        let stalled = mesh[1].subscribe("ticks").skip_when_behind(10_000);
        let mut stalled = stalled.await.unwrap();
        let mut reading = subscribe(&mesh[1], "ticks").await;
        let ticks = mesh[0].channel("ticks");
        for _ in 0..COUNT {
            let receipt = ticks.multicast(vec![0; 1_000]).await.unwrap();
            message(&mut reading).await;
            assert!(skipped(vec![receipt]).await.is_empty());
        }
        let mut next = 1;
        while next <= COUNT as u64 {
            let (first, last) = match stalled.next().await.unwrap() {
                Ok(message) if next < 12 => (message.seq().unwrap(), message.seq().unwrap()),
                Err(Loss::Lagged(lagged)) => (lagged.first, lagged.last),
                other => panic!("{other:?}"),
            };
            assert_eq!(first.0, next);
            next = last.0 + 1;
        }
        ticks.multicast("again").await.unwrap();
        assert_eq!(message(&mut stalled).await.payload(), "again");
    })
    .await;
}

#[tokio::test]
async fn a_subscription_that_skips_and_has_nothing_unread_gets_a_message_above_its_buffer() {
    within(async {
        let mesh = mesh(2).await;
        let skipping = mesh[1].subscribe("maps").skip_when_behind(100_000);
        let mut skipping = skipping.await.unwrap();
        skipping.announced().await.unwrap();
        let maps = mesh[0].channel("maps");
        let receipt = maps.multicast(vec![0; 1_500_000]).await.unwrap();
        receipt.acked().await.unwrap();
        assert_eq!(message(&mut skipping).await.payload().len(), 1_500_000);
    })
    .await;
}

#[tokio::test]
async fn a_send_goes_to_one_role_unless_it_asks_for_a_pattern() {
    within(async {
        let node = mesh(1).await.remove(0);
        let mut ada = subscribe(&node, "user:ada").await;
        for name in ["user:*", "*"] {
            let plain = node.channel(name);
            let narrowed = plain.clone().at_node(node.id());
            let exact = plain.clone().pattern().exact();
            for channel in [plain, narrowed, exact] {
                let errors = [
                    channel.publish("secret").await.err(),
                    channel.multicast("secret").await.err(),
                    channel.multicast(vec![0; 1 << 20]).await.err(),
                    channel.multicast_reader(&b"secret"[..]).await.err(),
                    channel.reserve(1).await.err().map(Into::into),
                    channel.anycast("secret").await.err(),
                    channel.request("secret").await.err(),
                    channel.request_all("secret").await.err(),
                ];
                let refusal = Some(rolecast::NotSent::NotOneRole.into());
                assert!(errors.iter().all(|error| *error == refusal), "{errors:?}");
                let tried = channel.try_send("secret").unwrap_err();
                assert!(tried.to_string().contains("`pattern()`"), "{tried}");
            }
            node.subscribe(name).exact().await.unwrap_err();
        }
        let channel = node.channel("user:*").pattern();
        channel.publish("hello").await.unwrap();
        assert_eq!(message(&mut ada).await.payload(), "hello");
    })
    .await;
}

#[tokio::test]
async fn ordered_messages_that_a_filter_excludes_hold_nobody_back() {
    within(async {
        let node = builder(&MeshSecret::generate()).elector(1, 1);
        let node = node.start().await.unwrap();
        let ledger = node.channel("ledger").total_order();
        ledger.multicast("first").await.unwrap();
        let unread = node.subscribe("ledger").matching("region", "eu");
        let _unread = unread.await.unwrap();
        let mut reading = subscribe(&node, "ledger").await;
        for _ in 0..12 {
            ledger.multicast(vec![0; 500_000]).await.unwrap();
            message(&mut reading).await;
        }
    })
    .await;
}

#[tokio::test]
async fn calls_with_one_key_keep_their_order_when_they_wait_for_room() {
    const COUNT: u8 = 40;
    within(async {
        let mesh = mesh(2).await;
        let mut calls = subscribe(&mesh[1], "cart").await;
        let cart = mesh[0].channel("cart");
        let sends = (0..COUNT).map(|number| {
            let bytes = if number % 2 == 1 { 1_000_000 } else { 1 };
            let call = cart.anycast(vec![number; bytes]).sticky("ada");
            call.timeout(LONG).into_future()
        });
        let reading = async {
            for number in 0..COUNT {
                assert_eq!(message(&mut calls).await.payload()[0], number);
            }
        };
        let (sent, ()) = tokio::join!(join_all(sends), reading);
        assert!(sent.iter().all(Result::is_ok), "{sent:?}");
    })
    .await;
}

#[tokio::test]
async fn a_task_can_publish_more_than_a_window_to_its_own_subscription() {
    const BYTES: usize = 1 << 20;
    within(async {
        let node = narrow_mesh().await.remove(0);
        let mut room = subscribe(&node, "room").await;
        for _ in 0..2 {
            node.channel("room").publish(vec![0; BYTES]).await.unwrap();
            assert_eq!(message(&mut room).await.payload().len(), BYTES);
        }
    })
    .await;
}
