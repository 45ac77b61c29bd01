//! Readers that confirm their events, as the clients' listeners do: who waits for them, and what their senders are told.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use rolecast::{Node, Outcome, Receipt};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_simulator::models::gateway::client::{Client, Events, serve};
use rolecast_test_support::effort;
use serde_json::Value;
use tokio::time::timeout;

use super::situations::read_until;

const ROLE: &str = "news";
const MESSAGES: &str = "/v1/roles/news/messages";
/// So many messages of [`publish`] exceed a sender's window.
const BURST: usize = 120;

/// Runs a test with one node and its gateway.
fn check(test: impl AsyncFn(&Sim, &Node, &Client)) {
    let check = Check::new().seeds(0..effort(1, 10)).within(secs(900));
    check.run(async |sim| {
        let nodes = sim.start(1).await;
        test(&sim, &nodes[0], &serve(&sim, &nodes, 0)).await;
    });
}

/// Opens a stream, and returns it with the id of its greeting.
async fn listen(client: &Client, query: &str) -> (Events, String) {
    let mut events = client.listen(&format!("{MESSAGES}?{query}"), "").await;
    let (id, _) = read_until(&mut events, "holding").await;
    (events, id)
}

async fn confirm(client: &Client, query: &str) {
    let response = client
        .call(&format!("POST /v1/roles/{ROLE}/ack?{query}"))
        .await;
    assert_eq!(response.status, 204);
}

async fn publish(node: &Node, count: usize) -> Vec<Receipt> {
    let channel = node.channel(ROLE);
    let mut receipts = Vec::new();
    for index in 0..count {
        let message = channel.multicast(" ".repeat(50_000));
        receipts.push(message.header("index", index.to_string()).await.unwrap());
    }
    receipts
}

/// Takes and confirms events, each after `pace`, until the stream has been silent for 40 s.
async fn read(sim: &Sim, client: &Client, events: &mut Events, pace: Duration) -> Vec<Value> {
    let mut all = Vec::new();
    while let Ok(Some((id, event))) = timeout(secs(40), events.next()).await {
        sim.sleep(pace).await;
        confirm(client, &format!("upto={id}")).await;
        all.push(event);
    }
    all
}

fn count_messages(events: &[Value]) -> usize {
    events
        .iter()
        .filter(|own| own["event"] == "message")
        .count()
}

async fn outcome_within(receipt: &Receipt, time: Duration) -> Option<Outcome> {
    Some(timeout(time, receipt.acked()).await.ok()?.unwrap())
}

#[test]
fn senders_wait_for_a_reader_that_advances_slowly_beside_a_quick_one() {
    check(async |sim, node, client| {
        let (mut slow, _) = listen(client, "slow=wait").await;
        let (mut quick, _) = listen(client, "slow=wait").await;
        let (receipts, slow, quick) = tokio::join!(
            publish(node, BURST),
            read(sim, client, &mut slow, secs(2)),
            read(sim, client, &mut quick, millis(1))
        );
        assert_eq!([count_messages(&slow), count_messages(&quick)], [BURST; 2]);
        for receipt in receipts {
            assert!(receipt.acked().await.unwrap().is_complete());
        }
    });
}

#[test]
fn a_stuck_reader_is_left_behind_by_a_sibling_is_told_so_and_continues() {
    // With the filter, its one unconfirmed message holds up all acknowledgements.
    for query in ["slow=wait", "slow=wait&where=index=0"] {
        check(async |sim, node, client| {
            let (mut stuck, _) = listen(client, query).await;
            let (mut healthy, _) = listen(client, "slow=wait").await;
            let began_at = sim.now();
            let took = Cell::new(Duration::ZERO);
            let sending = async {
                let receipts = publish(node, BURST).await;
                took.set(sim.now() - began_at);
                receipts
            };
            let (receipts, got) = tokio::join!(sending, read(sim, client, &mut healthy, millis(1)));
            assert_eq!(count_messages(&got), BURST);
            assert!((secs(10)..secs(13)).contains(&took.get()), "{took:?}");
            assert_eq!(receipts[0].acked().await.unwrap().skipped, [node.id()]);

            let late = read(sim, client, &mut stuck, millis(1)).await;
            let missed: u64 = late.iter().filter_map(|own| own["events"].as_u64()).sum();
            let owed = if query.contains("where") { 1 } else { BURST };
            assert_eq!(count_messages(&late) + missed as usize, owed);

            let receipts = publish(node, 1).await;
            let reading = read(sim, client, &mut healthy, millis(1));
            assert!(timeout(secs(2), reading).await.is_err());
            assert!(outcome_within(&receipts[0], secs(1)).await.is_none());
            read(sim, client, &mut stuck, millis(1)).await;
            assert!(receipts[0].acked().await.unwrap().is_complete());
        });
    }
}

#[test]
fn a_reader_that_has_buffered_its_events_is_told_what_it_missed_without_a_further_message() {
    check(async |sim, node, client| {
        let (mut stuck, mut last) = listen(client, "slow=wait").await;
        let (mut healthy, _) = listen(client, "slow=wait").await;
        let buffering = async {
            while let Some((id, _)) = stuck.next().await {
                last = id;
            }
        };
        let reading = read(sim, client, &mut healthy, millis(1));
        let sending = async {
            let receipts = publish(node, BURST).await;
            receipts[BURST - 1].acked().await.unwrap();
        };
        // This ends before the stream's next keep-alive, which would report the loss too.
        tokio::select! {
            biased;
            () = sending => {}
            _ = reading => unreachable!("the sender ends first"),
            () = buffering => unreachable!("the stream goes on"),
        }
        confirm(client, &format!("upto={last}")).await;
        let told = timeout(secs(1), read_until(&mut stuck, "skipped")).await;
        assert!(told.is_ok(), "the loss was not reported");
    });
}

#[test]
fn nothing_is_skipped_for_a_stuck_reader_while_only_an_observer_is_beside_it() {
    check(async |sim, node, client| {
        let (mut stuck, _) = listen(client, "slow=wait").await;
        let _observer = listen(client, "observe=true").await;
        let reading = async {
            sim.sleep(secs(25)).await;
            read(sim, client, &mut stuck, millis(1)).await
        };
        let (receipts, got) = tokio::join!(publish(node, BURST), reading);
        assert_eq!(count_messages(&got), BURST);
        for receipt in receipts {
            assert!(receipt.acked().await.unwrap().is_complete());
        }
    });
}

#[test]
fn a_slow_reader_is_not_left_behind_although_its_subscription_takes_nothing_for_long() {
    check(async |sim, node, client| {
        let (mut slow, _) = listen(client, "slow=wait").await;
        let (mut quick, _) = listen(client, "slow=wait&program=other").await;
        let sending = async {
            for _ in 0..30 {
                node.channel(ROLE).multicast("short").await.unwrap();
            }
            publish(node, BURST).await
        };
        let (receipts, slow, _) = tokio::join!(
            sending,
            read(sim, client, &mut slow, secs(1)),
            read(sim, client, &mut quick, millis(1))
        );
        assert_eq!(count_messages(&slow), 30 + BURST);
        for receipt in receipts {
            assert!(receipt.acked().await.unwrap().is_complete());
        }
    });
}

#[test]
fn a_new_reader_gets_none_of_the_messages_that_wait_for_an_earlier_one() {
    check(async |sim, node, client| {
        let _behind = listen(client, "slow=wait").await;
        publish(node, BURST / 2).await;
        sim.sleep(secs(1)).await;
        let (mut new, _) = listen(client, "slow=wait").await;
        node.channel(ROLE).multicast("later").await.unwrap();
        let got = read(sim, client, &mut new, millis(1)).await;
        assert_eq!(count_messages(&got), 1);
    });
}

#[test]
fn closing_acknowledges_what_was_taken_and_releases_the_role_unless_the_program_has_a_name() {
    for (query, is_held) in [("slow=wait", false), ("slow=wait&program=a", true)] {
        check(async |sim, node, client| {
            let (mut events, _) = listen(client, query).await;
            let taken = publish(node, 1).await;
            let (id, _) = read_until(&mut events, "message").await;
            let unread = publish(node, 1).await;
            client.call(&format!("DELETE {MESSAGES}?after={id}")).await;
            assert!(taken[0].acked().await.unwrap().is_complete());
            sim.sleep(millis(100)).await;
            assert_eq!(node.channel(ROLE).multicast("x").await.is_ok(), is_held);
            assert_eq!(unread[0].acked().await.unwrap().acknowledged, 0);
        });
    }
}

#[test]
fn a_message_to_one_holder_is_delivered_when_it_is_confirmed() {
    check(async |sim, node, client| {
        let (mut events, _) = listen(client, "slow=wait").await;
        let channel = node.channel(ROLE);
        let send = || channel.anycast("x").timeout(secs(3)).into_future();
        assert!(send().await.is_err());
        let (sent, _) = tokio::join!(send(), read(sim, client, &mut events, millis(1)));
        sent.unwrap();
        drop(events);
        assert!(send().await.is_err(), "a reader that is away has nothing");
    });
}

#[test]
fn a_fetched_payload_is_acknowledged_when_its_reader_has_confirmed_it() {
    for is_read in [true, false] {
        check(async |_, node, client| {
            let (mut events, _) = listen(client, "slow=wait").await;
            let source = stream::iter([Ok::<_, std::io::Error>(Bytes::from("17"))]);
            let channel = node.channel(ROLE);
            let receipt = channel.multicast_stream(source).await.unwrap();
            let (id, event) = read_until(&mut events, "large").await;
            let url = event["payload_at"].as_str().unwrap();
            assert_eq!(client.call(&format!("GET {url}")).await.body, 17);
            assert!(outcome_within(&receipt, secs(5)).await.is_none());
            if !is_read {
                confirm(client, &format!("unread={id}")).await;
            }
            confirm(client, &format!("upto={id}")).await;
            assert_eq!(receipt.acked().await.unwrap().is_complete(), is_read);
        });
    }
}
