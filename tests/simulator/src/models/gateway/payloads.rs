//! A payload of unknown length, which readers have to fetch.
//!
//! Each reader can fetch the payload once before it expires, and never takes a part for the whole. These readers confirm nothing, so they hold up nobody, and do not count as acknowledging.

use std::io;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use rolecast::Node;
use rolecast_sim::secs;
use tokio::time::{sleep, timeout};

use super::World;
use super::client::{Client, Events};
use crate::models::receipts::outcome_of;

const ROLE: &str = "films";

pub(super) async fn stream_to_readers(world: &World, client: &Client, sender: &Node) {
    let sim = &world.sim;
    let mut readers = Vec::new();
    for _ in 0..=sim.below(3) {
        let target = format!(
            "/v1/roles/{ROLE}/messages?program={}",
            sim.choose(&["a", "b"])
        );
        let mut events = world.process_at(client).listen(&target, "").await;
        events.next().await.expect("a stream begins with holding");
        readers.push(events);
    }
    let channel = sender.channel(ROLE);
    channel.wait_for_holders(1).await.unwrap();

    // The client parses every response as JSON, so the payload is a JSON string.
    let text = String::from_iter((0..20_000 + sim.below(20_000)).map(|number| number.to_string()));
    let payload = Bytes::from(format!("\"{text}\""));
    let pieces = payload
        .chunks(40_000)
        .map(|piece| Ok(payload.slice_ref(piece)));
    let is_whole = !sim.one_in(3);
    let failure = (!is_whole).then(|| Err(io::Error::other("the source fails")));
    let pause = world.time_up_to(secs(1));
    let source =
        stream::iter(Vec::from_iter(pieces.chain(failure))).then(move |piece| async move {
            sleep(pause).await;
            piece
        });
    let sending = timeout(secs(25), async {
        let receipt = channel.multicast_stream(source).await.ok()?;
        Some(outcome_of(&receipt).await.unwrap().acknowledged)
    });
    let expected = is_whole.then_some(text.as_str());
    let fetches = readers
        .iter_mut()
        .map(|events| fetch(world, client, events, expected));
    let (acknowledged, _) = tokio::join!(sending, join_all(fetches));
    assert_eq!(
        acknowledged,
        Ok(is_whole.then_some(0)),
        "the receipt of a fetched payload is false or late"
    );
}

/// `expected` is `None` if the sender's source fails.
async fn fetch(world: &World, client: &Client, events: &mut Events, expected: Option<&str>) {
    let request = loop {
        let Ok(next) = timeout(secs(25), events.next()).await else {
            return assert!(expected.is_none(), "a payload is not announced");
        };
        let (_, event) = next.expect("the node does not stop");
        if let Some(url) = event["payload_at"].as_str() {
            break format!("GET {url}");
        }
    };
    if world.sim.one_in(4) {
        sleep(secs(31)).await;
    } else {
        world.pause_up_to(secs(world.sim.choose(&[1, 8]))).await;
        let response = client.call(&request).await;
        let is_right = expected.map_or(response.status == 502, |text| response.body == text);
        assert!(is_right, "a fetched payload is wrong: {}", response.head);
    }
    assert_eq!(
        client.call(&request).await.status,
        404,
        "a payload outlasts its fetch or its time"
    );
}
