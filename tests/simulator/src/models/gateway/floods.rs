//! More multicasts than a gateway buffers for a reader that does not read.
//!
//! The reader is told of every message that it misses, and only a reader that confirms makes the sender wait, or counts as acknowledging.

use std::cell::Cell;

use rolecast::Node;
use rolecast_sim::{millis, secs};
use tokio::time::timeout;

use super::World;
use super::client::{Client, Events};
use crate::models::receipts::outcome_of;

const ROLE: &str = "flood";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    /// A holder that stays connected, and so misses the newest messages.
    Stalled,
    /// An observer, which misses the oldest messages.
    Observer,
    /// A holder that disconnects and resumes, and so misses the oldest messages.
    Absent,
    /// A holder with `slow=wait`, which misses nothing.
    Confirming,
}

/// What a reader has got.
#[derive(Debug, Default)]
struct Seen {
    indexes: Vec<usize>,
    /// The index that follows the messages and the reported skips. `None` after a skip of unknown length.
    next: Option<usize>,
}

/// Sends from the gateway's own node, because so many bytes would take long on the simulated network.
pub(super) async fn flood(world: &World, client: Client, node: &Node) {
    let sim = &world.sim;
    let (reader, option, mebibytes) = sim.choose(&[
        (Reader::Stalled, "slow=skip", 18),
        (Reader::Observer, "observe=true", 18),
        (Reader::Absent, "slow=skip", 18),
        (Reader::Confirming, "slow=wait", 6),
    ]);
    // The longer payload travels as a large one.
    let payload = " ".repeat(sim.choose(&[60_000, 200_000]));
    let count = (mebibytes << 20) / payload.len();
    let target = format!("/v1/roles/{ROLE}/messages?{option}");
    let mut events = client.listen(&target, "").await;
    let (first_id, _) = events.next().await.expect("a stream begins with holding");
    let events = (reader != Reader::Absent).then_some(events);
    let is_sent = Cell::new(false);
    let channel = node.channel(ROLE);
    let sending = async {
        let mut receipts = Vec::new();
        for index in 0..count {
            sim.sleep(millis(2)).await;
            let message = channel
                .publish(payload.clone())
                .header("index", index.to_string());
            receipts.push(message.await.unwrap());
        }
        is_sent.set(true);
        receipts
    };
    let reading = async {
        sim.sleep(secs(2)).await;
        assert_eq!(
            is_sent.get(),
            reader != Reader::Confirming,
            "a sender waits for the wrong reader: {reader:?}"
        );
        let events = match events {
            Some(events) => events,
            None => client.listen(&target, &first_id).await,
        };
        read(&client, events, reader).await
    };
    let (receipts, seen) = tokio::join!(sending, reading);
    assert!(
        seen.next.is_none_or(|next| next == count)
            && (seen.indexes.len() == count) == (reader == Reader::Confirming),
        "of {count} messages, {reader:?} accounts for {seen:?}"
    );
    for (index, receipt) in receipts.into_iter().enumerate() {
        let outcome = outcome_of(&receipt).await.unwrap();
        assert_eq!(
            outcome.acknowledged > 0,
            reader == Reader::Confirming,
            "receipt {index} is {outcome:?}, and {reader:?} has {seen:?}"
        );
    }
}

/// Reads until the stream falls silent.
async fn read(client: &Client, mut events: Events, reader: Reader) -> Seen {
    let mut seen = Seen {
        next: Some(0),
        ..Seen::default()
    };
    while let Ok(next) = timeout(secs(2), events.next()).await {
        let (id, event) = next.expect("the node does not stop");
        if let Some(index) = event["headers"]["index"].as_str() {
            let index = index.parse().unwrap();
            assert!(
                seen.next.is_none_or(|next| next == index),
                "{reader:?} gets message {index} after {seen:?}"
            );
            seen.indexes.push(index);
            seen.next = Some(index + 1);
        } else if event["event"] == "skipped" {
            let skip = seen.next.zip(event["events"].as_u64());
            seen.next = skip.map(|(next, skipped)| next + skipped as usize);
        }
        if reader == Reader::Confirming {
            client
                .call(&format!("POST /v1/roles/{ROLE}/ack?upto={id}"))
                .await;
        }
    }
    seen
}
