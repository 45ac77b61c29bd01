//! Processes that compete for a lock, and that renew late, hang, crash and reconnect.
//!
//! A claim ends by its gateway's clock alone, so a process knows whether its claim must still exist.

use rolecast_sim::millis;
use serde_json::Value;

use super::World;
use super::client::{Client, Events};
use super::history::Ownership;
use crate::models::aim::Moment;

/// Makes one claim after another, until the period of faults is over.
pub(super) async fn compete(world: &World, client: Client) {
    while world.is_fault_period() {
        let is_calm = world.history.lock().is_calm;
        if is_calm && world.sim.one_in(3) {
            hold_plain_claim(world, &client).await;
        } else {
            hold_renewed_claim(world, &client, is_calm).await;
        }
    }
}

/// The process reads no events, so it relies on its renewals alone.
async fn hold_renewed_claim(world: &World, client: &Client, is_calm: bool) {
    let sim = &world.sim;
    let (events, _, number) = open(client, "renew=true", "").await;
    let _events = sim.one_in(2).then_some(events);
    let claim = format!("/v1/claims/{number}");
    for _ in 0..2 + sim.below(10) {
        // A claim lasts for 2.5 s after its last renewal.
        let pause_ms = if sim.one_in(6) {
            sim.choose(&[2_400, 2_600])
        } else {
            400
        };
        sim.sleep(millis(pause_ms)).await;
        let sent_at = sim.now();
        let renewal = client.call(&format!("POST {claim}/renew")).await;
        let exists = renewal.status == 200;
        assert!(
            !is_calm || exists == (pause_ms < 2_500),
            "a renewal after {pause_ms} ms gets {}",
            renewal.body
        );
        if !exists {
            return;
        }
        if let Some(fence) = renewal.body["fence"].as_u64() {
            world.aim.report(Moment::LockGranted, client.place);
            world.history.lock().lock_ownerships.push(Ownership {
                place: client.place,
                claim: claim.clone(),
                fence,
                from: sim.now(),
                until: sent_at + millis(renewal.body["valid_ms"].as_u64().unwrap()),
            });
        }
    }
    if sim.one_in(2) {
        for ownership in &mut world.history.lock().lock_ownerships {
            if ownership.claim == claim {
                ownership.until = ownership.until.min(sim.now());
            }
        }
        client.call(&format!("DELETE {claim}")).await;
    }
}

/// A plain claim lasts for 3 s after each of its connections.
async fn hold_plain_claim(world: &World, client: &Client) {
    let (mut events, mut id, mut claim) = open(client, "renew=false", "").await;
    for _ in 0..2 {
        world.pause_up_to(millis(1_000)).await;
        drop(events);
        let pause_ms = world.sim.choose(&[100, 2_900, 3_100]);
        world.sim.sleep(millis(pause_ms)).await;
        let former = claim;
        (events, id, claim) = open(client, "renew=false", &id).await;
        assert_eq!(
            claim == former,
            pause_ms < 3_000,
            "whether a claim is resumed after {pause_ms} ms"
        );
    }
    client.call(&format!("DELETE /v1/claims/{claim}")).await;
}

/// Returns the stream, the id of its `holding` event, and the number of its claim.
async fn open(client: &Client, option: &str, last_id: &str) -> (Events, String, Value) {
    let target = format!("/v1/roles/lock/messages?unique=true&{option}");
    let mut events = client.listen(&target, last_id).await;
    loop {
        let (id, mut event) = events.next().await.expect("a stream begins with holding");
        if event["event"] == "holding" {
            return (events, id, event["claim"].take());
        }
    }
}
