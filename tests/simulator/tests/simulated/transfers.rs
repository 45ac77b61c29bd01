//! A default timeout ends a transfer that stands still, and not one that advances.

use std::time::Duration;

use futures_util::future::join_all;
use rolecast::internal::{
    AnycastExt as _, MulticastExt as _, NodeExt as _, OrderedMulticastExt as _, ReceiptExt as _,
    Share, Timeout,
};
use rolecast::{
    Channel, CutShort, DEFAULT_TIMEOUT, Inbox, InboxItem, LargeMessage, Limits, Node, NotSent,
    Unknown,
};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

/// This takes eight seconds on the slow link.
const LONG_BYTES: usize = 160_000;
/// This takes forty seconds, which is longer than the default timeout.
const HUGE_BYTES: usize = 800_000;

#[track_caller]
fn check<Ending: Future<Output = ()>>(test: impl Fn(Sim) -> Ending) {
    Check::new().seeds(0..effort(1, 16)).run(test);
}

fn slow_down(sim: &Sim) {
    sim.lengthen(Duration::from_millis(10), 20_000, 4_000);
}

fn long() -> Vec<u8> {
    vec![7; LONG_BYTES]
}

fn huge() -> Vec<u8> {
    vec![7; HUGE_BYTES]
}

/// A channel of the first node to a subscription of the second, which pauses after each message, and gives an empty request a long reply.
async fn served(nodes: &[Node], pause: Duration) -> Channel {
    let mut subscription = nodes[1].subscribe("files").await.unwrap();
    tokio::spawn(async move {
        while let Some(Ok(message)) = subscription.next().await {
            let bytes = if message.payload().is_empty() {
                HUGE_BYTES
            } else {
                0
            };
            let _ = message.reply(vec![7; bytes]).await;
            tokio::time::sleep(pause).await;
        }
    });
    let files = nodes[0].channel("files");
    files.wait_for_holders(1).await.unwrap();
    files
}

async fn start_with_narrow_windows(sim: &Sim) -> Vec<Node> {
    let limits = Limits {
        flow_window_bytes: 64 << 10,
        ..Limits::default()
    };
    let mut nodes = Vec::new();
    for _ in 0..2 {
        nodes.push(sim.builder().limits(limits.clone()).start().await.unwrap());
    }
    sim.meet(&nodes).await;
    nodes
}

#[test]
fn long_requests_and_replies_outlast_only_the_default_timeout() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let files = served(&nodes, Duration::ZERO).await;
        slow_down(&sim);
        files.request(huge()).await.unwrap();
        files.request("").await.unwrap();
        let mut answers = files.request_all(huge()).await.unwrap();
        answers.next().await.unwrap().result.unwrap();
        let limited = files.request(huge()).timeout(DEFAULT_TIMEOUT).await;
        assert_eq!(limited, Err(Unknown::TimedOut.into()));
    });
}

#[test]
fn a_long_idempotent_request_is_resent_after_it_has_outlasted_the_default_timeout() {
    check(|sim| async move {
        let mut nodes = sim.start(2).await;
        let files = served(&nodes, Duration::ZERO).await;
        slow_down(&sim);
        let request = tokio::spawn(async move { files.request(huge()).idempotent().await });
        sim.sleep(DEFAULT_TIMEOUT + secs(1)).await;
        sim.crash(1);
        nodes[1] = sim.restart(1).await;
        served(&nodes, Duration::ZERO).await;
        request.await.unwrap().unwrap();
    });
}

#[test]
fn a_role_that_advances_does_not_hide_a_stuck_role_of_the_same_pattern() {
    check(|sim| async move {
        let nodes = start_with_narrow_windows(&sim).await;
        let _unread = nodes[1].register("room:stuck").await.unwrap();
        let mut slow = nodes[1].register("room:slow").await.unwrap();
        sim.spawn(1, async move {
            while slow.next().await.is_some() {
                tokio::time::sleep(millis(200)).await;
            }
        });
        for role in ["room:stuck", "room:slow"] {
            let room = nodes[0].channel(role);
            room.wait_for_holders(1).await.unwrap();
            sim.spawn(0, async move {
                while room.multicast(vec![7; 20_000]).await.is_ok() {}
            });
        }
        sim.sleep(secs(1)).await;
        let rooms = nodes[0].channel("room:*").pattern();
        let default = Timeout::Stall(secs(2));
        let send = rooms.multicast(vec![7; 20_000]).send_within(default);
        let sent = tokio::time::timeout(secs(3), send).await;
        assert_eq!(sent.unwrap().unwrap_err(), NotSent::TimedOut.into());
    });
}

#[test]
fn messages_wait_for_a_holder_that_takes_the_earlier_ones() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let files = served(&nodes, secs(8)).await;
        for sent in join_all((0..6).map(|_| files.anycast("x").into_future())).await {
            sent.unwrap();
        }
    });
}

#[test]
fn a_multicast_that_advances_outlasts_only_the_default_timeout() {
    check(|sim| async move {
        let nodes = start_with_narrow_windows(&sim).await;
        let files = served(&nodes, Duration::ZERO).await;
        slow_down(&sim);
        let default = Timeout::new(None, secs(2));
        let receipt = files.multicast(long()).send_within(default).await.unwrap();
        let set = Timeout::new(Some(secs(2)), secs(2));
        let (limited, acked) =
            tokio::join!(receipt.acked_within(set), receipt.acked_within(default));
        assert_eq!(limited, Err(Unknown::TimedOut));
        assert!(acked.unwrap().is_complete());
    });
}

#[test]
fn other_traffic_does_not_hide_a_holder_that_hangs() {
    check(|sim| async move {
        let nodes = start_with_narrow_windows(&sim).await;
        let files = served(&nodes, Duration::ZERO).await;
        let _unread = nodes[1].subscribe("calls").await.unwrap();
        let _unread_inbox = nodes[1].register("films").await.unwrap();
        let calls = nodes[0].channel("calls");
        let films = nodes[0].channel("films");
        films.wait_for_holders(1).await.unwrap();
        let default = Timeout::Stall(secs(2));
        let receipt = films.multicast("x").await.unwrap();
        let film = films.multicast(long()).send_within(default).await;
        assert_eq!(film.unwrap_err(), CutShort::TimedOut.into());
        let full = loop {
            if let Err(error) = films.multicast(vec![7; 60_000]).send_within(default).await {
                break error;
            }
        };
        assert_eq!(full, NotSent::TimedOut.into());

        let began = sim.now();
        let mut hanging = Vec::new();
        for _ in 0..3 {
            hanging.push(tokio::spawn(
                calls
                    .anycast("x")
                    .within(Timeout::Stall(secs(5)))
                    .into_future(),
            ));
            sim.sleep(secs(1)).await;
        }
        slow_down(&sim);
        tokio::spawn(files.anycast(long()).into_future());
        assert_eq!(receipt.acked_within(default).await, Err(Unknown::TimedOut));
        for sent in join_all(hanging).await {
            assert_eq!(sent.unwrap(), Err(Unknown::TimedOut.into()));
        }
        assert!(sim.now() < began + secs(8));
    });
}

#[test]
fn kept_and_ordered_messages_wait_behind_those_that_advance() {
    check(|sim| async move {
        let keeper = sim.builder().elector(1, 1).store("store");
        let _keeper = keeper.start().await.unwrap();
        let client = sim.start(1).await.remove(0);
        let orders = client.channel("orders").keep(secs(3_600));
        orders.multicast("x").timeout(secs(60)).await.unwrap();
        let ledger = client.channel("ledger").total_order();
        ledger.multicast("x").await.unwrap();
        slow_down(&sim);
        let (first, limited, last) = tokio::join!(
            orders.multicast(huge()),
            async {
                sim.sleep(secs(1)).await;
                orders.multicast("x").timeout(DEFAULT_TIMEOUT).await
            },
            async {
                sim.sleep(secs(1)).await;
                orders.multicast("x").await
            }
        );
        assert_eq!(first.unwrap().position(), 2);
        assert!(!limited.unwrap_err().may_be_stored());
        assert_eq!(last.unwrap().position(), 3);

        // A copy that is sent again would only queue up behind the first.
        ledger
            .multicast(vec![7; 60_000])
            .timeout(secs(6))
            .await
            .unwrap();

        // A batch has one role, so each of these messages takes a round trip.
        let ledgers = [ledger, client.channel("journal").total_order()];
        let sends = ledgers.iter().cycle().take(10).map(|ledger| {
            let send = ledger.multicast(vec![7; 6_000]);
            send.within(Timeout::new(None, secs(2))).into_future()
        });
        for sent in join_all(sends).await {
            sent.unwrap();
        }
    });
}

#[test]
fn an_ordered_message_times_out_while_the_electors_have_no_majority() {
    check(|sim| async move {
        let mut electors = Vec::new();
        for seat in 1..=3 {
            let builder = sim.builder().elector(seat, 3).state_dir("state");
            electors.push(builder.start().await.unwrap());
        }
        let ledger = electors[0].channel("ledger").total_order();
        ledger.multicast("x").timeout(secs(60)).await.unwrap();
        let outage = sim.isolate(0);
        let send_after = async |pause| {
            sim.sleep(pause).await;
            let began = sim.now();
            let sent = tokio::time::timeout(secs(60), ledger.multicast("y")).await;
            assert_eq!((sim.now() - began).as_secs(), DEFAULT_TIMEOUT.as_secs());
            sent.unwrap().unwrap_err()
        };
        let errors = tokio::join!(send_after(secs(0)), send_after(secs(1)));
        assert_eq!(errors, (Unknown::TimedOut.into(), NotSent::TimedOut.into()));
        sim.mend(outage);
        sim.sleep(secs(30)).await;
        ledger.multicast("z").await.unwrap();
    });
}

/// Sends 1.6 MB over a link that needs about seven seconds for that, and checks that all of it arrives.
fn check_slow_feed(send: impl AsyncFn(&Node)) {
    Check::new().seeds(0..effort(1, 16)).run(async |sim| {
        let sender = sim.builder().elector(1, 1).start().await.unwrap();
        let receiver = sim.start(1).await.remove(0);
        sim.sleep(secs(3)).await;
        let mut feed = receiver.subscribe("feed").await.unwrap();
        sender.wait_for("feed", 1).await.unwrap();
        sim.lengthen(millis(10), 250_000, 50_000);
        let receive = async {
            for _ in 0..200 {
                feed.next().await.unwrap().unwrap();
            }
        };
        let (received, ()) = tokio::join!(tokio::time::timeout(secs(30), receive), send(&sender));
        received.unwrap();
    });
}

#[test]
fn a_long_backlog_of_ordered_messages_crosses_a_slow_link() {
    check_slow_feed(async |sender| {
        let feed = sender.channel("feed").total_order();
        let sends = (0..200).map(|_| feed.multicast(vec![7; 8_000]).into_future());
        assert!(join_all(sends).await.iter().all(Result::is_ok));
    });
}

#[test]
fn a_shutdown_with_the_default_timeout_waits_for_data_that_is_on_its_way() {
    check_slow_feed(async |sender| {
        let feed = sender.channel("feed");
        for _ in 0..200 {
            feed.publish(vec![7; 8_000]).await.unwrap();
        }
        sender.shutdown().await;
    });
}

#[test]
fn holders_that_read_one_payload_at_a_time_get_them_all_in_any_order() {
    const ROUNDS: u8 = 3;
    check(|sim| async move {
        let mut nodes = start_with_narrow_windows(&sim).await;
        nodes.extend(start_with_narrow_windows(&sim).await);
        let mut inboxes = Vec::new();
        for node in &nodes {
            inboxes.push(node.register("snapshots").await.unwrap());
        }
        for node in &nodes {
            node.wait_for("snapshots", nodes.len()).await.unwrap();
        }
        let snapshot = |round| vec![round; 4 * LONG_BYTES];
        let senders = nodes.len();
        let exchange = async |(node, mut inbox): (&Node, Inbox)| {
            let snapshots = node.channel("snapshots");
            for round in 0..ROUNDS {
                let send = async {
                    snapshots
                        .multicast(snapshot(round))
                        .await
                        .unwrap()
                        .acked()
                        .await
                };
                let read = async {
                    let mut unread = Vec::new();
                    while unread.len() < senders {
                        unread.push(large(&mut inbox).await);
                    }
                    while !unread.is_empty() {
                        let next = unread.swap_remove(sim.below(unread.len()));
                        assert_eq!(next.into_bytes().await.unwrap().len(), 4 * LONG_BYTES);
                    }
                };
                let (outcome, ()) = tokio::join!(send, read);
                assert_eq!(outcome.unwrap().acknowledged, senders);
            }
        };
        let all = join_all(nodes.iter().zip(inboxes).map(exchange));
        tokio::time::timeout(secs(60), all).await.unwrap();
    });
}

#[test]
fn a_sender_that_pauses_does_not_lift_the_window_of_an_unread_payload() {
    check(|sim| async move {
        let nodes = start_with_narrow_windows(&sim).await;
        let mut inbox = nodes[1].register("films").await.unwrap();
        nodes[0].wait_for("films", 1).await.unwrap();
        let films = nodes[0].channel("films");
        let (_silent, source) = tokio::io::duplex(1);
        let read = async {
            let paused = large(&mut inbox).await;
            let send = films.multicast(vec![7; 20 * LONG_BYTES]).into_future();
            tokio::select! {
                biased;
                _ = send => panic!("the unread payload was sent completely"),
                _ = paused.into_bytes() => panic!("the paused payload has ended"),
                () = sim.sleep(secs(8)) => {}
            }
            let buffered = nodes[1].memory().used(Share::Large);
            assert!((1..LONG_BYTES).contains(&buffered), "{buffered} bytes");
        };
        tokio::select! {
            biased;
            _ = films.multicast_reader(source).into_future() => panic!("its source has not ended"),
            () = read => {}
        }
    });
}

async fn large(inbox: &mut Inbox) -> LargeMessage {
    match inbox.next().await {
        Some(InboxItem::Large(large)) => large,
        other => panic!("a large message was expected, not {other:?}"),
    }
}
