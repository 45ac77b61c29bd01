//! Rolecast's programs for `tests/peers/scenarios/disruption.py`, which describes the lines that they read and write.

use std::time::{Duration, SystemTime};

use rolecast::{Channel, Node, Subscription};
use serde::Deserialize;
use tokio::time::{Instant, interval};

use crate::ageing::read_orders;

#[derive(Clone, Deserialize)]
struct Traffic {
    role: String,
    kind: Kind,
    size: usize,
    per_s: f64,
    count: u64,
    timeout_s: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Publish,
    Request,
    Idempotent,
}

/// Runs a node until its input ends. The arguments are `LISTEN ADVERTISE SEED ROLE..`.
pub async fn run(arguments: &[&str]) {
    let [listen, advertise, seed, ref roles @ ..] = *arguments else {
        panic!("too few arguments: {arguments:?}");
    };
    let builder = Node::builder().secret_file("mesh.secret");
    let builder = builder.listen(listen).advertise(advertise);
    let builder = builder.seeds((seed != advertise).then_some(seed));
    let node = builder.start().await.expect("the node can be started");
    for role in roles {
        let subscription = node.subscribe(role).await.expect("the role is free");
        let announced = subscription.announced();
        tokio::spawn(serve(subscription));
        announced.await.expect("the node is running");
    }
    println!("ready");
    let mut orders = read_orders();
    while let Some(order) = orders.recv().await {
        let traffic = serde_json::from_str(&order).expect("orders are well-formed");
        tokio::spawn(send_steadily(node.clone(), traffic));
    }
    node.shutdown().await;
}

async fn serve(mut subscription: Subscription) {
    while let Some(item) = subscription.next().await {
        // The scenario counts the messages and replies that are missing.
        let Ok(message) = item else { continue };
        let number = message
            .payload()
            .first_chunk()
            .expect("a payload has a number");
        report(
            "got",
            message.role().as_str(),
            u64::from_le_bytes(*number),
            Instant::now(),
        );
        if message.is_request() {
            let _ = message.reply("").await;
        }
    }
}

async fn send_steadily(node: Node, traffic: Traffic) {
    let channel = node.channel(&traffic.role);
    let mut ticks = interval(Duration::from_secs_f64(1.0 / traffic.per_s));
    for number in 0..traffic.count {
        report("due", &traffic.role, number, ticks.tick().await);
        tokio::spawn(send(channel.clone(), traffic.clone(), number));
    }
}

async fn send(channel: Channel, traffic: Traffic, number: u64) {
    let mut payload = vec![0; traffic.size];
    payload[..8].copy_from_slice(&number.to_le_bytes());
    let has_succeeded = if traffic.kind == Kind::Publish {
        channel.publish(payload).await.is_ok()
    } else {
        let timeout = Duration::from_secs(traffic.timeout_s.unwrap_or(5));
        let mut request = channel.request(payload).timeout(timeout);
        if traffic.kind == Kind::Idempotent {
            request = request.idempotent();
        }
        request.await.is_ok()
    };
    let outcome = if has_succeeded { "done" } else { "failed" };
    report(outcome, &traffic.role, number, Instant::now());
}

fn report(what: &str, role: &str, number: u64, at: Instant) {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("it is after 1970");
    println!(
        "{what} {role} {number} {}",
        (now - at.elapsed()).as_secs_f64()
    );
}
