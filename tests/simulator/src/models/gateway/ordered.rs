//! Messages that are sent through the gateways and get a position: those in total order, and kept ones.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};
use rolecast_sim::{millis, secs};
use tokio::time::timeout;

use super::World;
use super::client::Client;
use super::senders::region_of;

const MESSAGES: usize = 12;

/// A reader that keeps reconnecting gets each message that passes its filter, at the position that its sender was told.
pub(super) async fn use_total_order(world: &World, clients: [Client; 2]) {
    let name = world.sim.choose(&["orders:new", "orders:*"]);
    let target = format!("/v1/roles/{name}/messages?where=region=eu*");
    let reader = world.process_at(&clients[0]);
    let mut events = reader.listen(&target, "").await;
    let (mut last_id, _) = events.next().await.expect("a stream begins with holding");
    let mut got = Vec::new();
    let reading = async {
        while got.len() < MESSAGES / 3 * 2
            && let Ok(next) = timeout(secs(15), events.next()).await
        {
            let (id, event) = next.expect("the node does not stop");
            last_id = id;
            if let Some(position) = event["position"].as_u64() {
                got.push((position, event["payload"].as_str().unwrap().to_owned()));
                if world.sim.one_in(3) {
                    drop(events);
                    world.pause_up_to(millis(500)).await;
                    events = reader.listen(&target, &last_id).await;
                }
            }
        }
    };
    let (sent, ()) = join(send(world, &clients, "order=total"), reading).await;
    let is_right = if world.history.lock().is_calm {
        got.iter().cloned().eq(sent.clone())
    } else {
        got.is_sorted_by(|earlier, later| earlier.0 < later.0)
            && got
                .iter()
                .all(|(position, payload)| sent.get(position).is_none_or(|own| own == payload))
    };
    assert!(
        is_right,
        "the total order is {sent:?}, and a reader gets {got:?}"
    );
}

/// An in-order consumer gets each message that passes its filter until a worker has done it, through either gateway.
pub(super) async fn consume_kept(world: &World, clients: [Client; 2]) {
    let take = "POST /v1/queues/orders:new/take?as=billing&worker=a&in_order=true&where=region=eu*&attempts=9&back_off=10ms..20ms";
    let worker = &clients[0];
    worker.call(take).await;
    for (position, payload) in send(world, &clients, "keep=1h").await {
        let attempts = world.sim.choose(&[1, 1, 2]);
        for attempt in 1..=attempts {
            let job = worker.call(&format!("{take}&wait=20")).await.body;
            let is_next = job["position"] == position
                && job["payload"] == payload
                && job["attempt"] == attempt;
            assert!(
                is_next,
                "a consumer gets {job} instead of attempt {attempt} at {position}"
            );
            let end = if attempt == attempts {
                "done"
            } else {
                world.sim.choose(&["failed", "back"])
            };
            let client = &clients[world.sim.choose(&[0, 0, 1])];
            let response = client
                .call(&format!("POST /v1/jobs/{}/{end}", job["job"]))
                .await;
            assert_eq!(response.status, 204, "{end} for {job}: {}", response.body);
        }
    }
}

/// Sends through both gateways. Returns the confirmed payloads whose region begins with `eu`, by their positions.
async fn send(world: &World, clients: &[Client; 2], option: &str) -> BTreeMap<u64, String> {
    let target = format!("/v1/roles/orders:new/messages?{option}");
    let send_one = async |index: usize| {
        world.sim.sleep(secs(world.sim.below(4) as u64)).await;
        let payload = index.to_string();
        let region = region_of(index);
        let sent = clients[index % 2].post(&target, region, &payload).await;
        assert!(
            sent.status == 200 || !world.history.lock().is_calm,
            "{target}: {}",
            sent.body
        );
        let position = sent.body["position"].as_u64()?;
        region.starts_with("eu").then_some((position, payload))
    };
    join_all((0..MESSAGES).map(send_one))
        .await
        .into_iter()
        .flatten()
        .collect()
}
