//! Sends on a node that is still joining its mesh.

use std::error::Error;

use futures_util::future::join_all;
use rolecast::{Inbox, JoinError, Node, NodeId, NotSent, SendError, TrySendError};
use rolecast_sim::{Check, Sim, millis, secs};

use crate::check;

const KINDS: [&str; 12] = [
    "multicast",
    "publish",
    "large",
    "stream",
    "pattern",
    "reserve",
    "try_send",
    "anycast",
    "unicast",
    "request",
    "request_all",
    "ordered",
];

/// Sends to the role of this kind of send, and fails unless the holder gets the message.
async fn send(node: &Node, holder: NodeId, kind: &str) -> Result<(), Box<dyn Error>> {
    let channel = node.channel(format!("{kind}:news"));
    let long = secs(120);
    let receipt = match kind {
        "multicast" => channel.multicast("").await?,
        "publish" => channel.publish("").await?,
        "large" => channel.multicast(vec![0; 70_000]).await?,
        "stream" => channel.multicast_reader(&b"hello"[..]).await?,
        "pattern" => node.channel("pattern:*").pattern().multicast("").await?,
        "reserve" => channel.reserve(0).await?.send("")?,
        "try_send" => loop {
            match channel.try_send("") {
                Err(TrySendError::NotReady { .. }) => tokio::time::sleep(millis(1)).await,
                sent => break sent?,
            }
        },
        "anycast" => return Ok(channel.anycast("").timeout(long).await.map(drop)?),
        "unicast" => return Ok(channel.unicast(holder, "").timeout(long).await.map(drop)?),
        "request" => return Ok(channel.request("").timeout(long).await.map(drop)?),
        "request_all" => return Ok(channel.request_all("").timeout(long).await.map(drop)?),
        "ordered" => {
            let ordered = channel.total_order();
            return Ok(ordered.multicast("").timeout(long).await.map(drop)?);
        }
        _ => unreachable!("{kind} is not in KINDS"),
    };
    match receipt.holders() {
        1 => Ok(()),
        holders => Err(format!("it went to {holders} holders").into()),
    }
}

/// Starts a seed without roles, and an elector that holds the role of each kind of send.
async fn start_mesh(sim: &Sim) -> [Node; 2] {
    let seed = sim.builder().start().await.unwrap();
    let holder = sim.builder().elector(1, 1).start().await.unwrap();
    for kind in KINDS {
        let mut inbox = holder.register(format!("{kind}:news")).await.unwrap();
        sim.spawn(1, async move {
            while let Some(item) = inbox.next().await {
                if let Some(message) = item.into_message() {
                    // Only requests take a reply.
                    let _ = message.reply("").await;
                }
            }
        });
    }
    [seed, holder]
}

async fn register_many_names(node: &Node) -> Vec<Inbox> {
    let mut inboxes = Vec::new();
    for number in 0..3_000 {
        inboxes.push(node.register(format!("{number:-<100}")).await.unwrap());
    }
    inboxes
}

async fn assert_that_every_send_arrives(node: &Node, holder: &Node) {
    let sent = join_all(KINDS.map(|kind| send(node, holder.id(), kind))).await;
    let outcomes = KINDS.into_iter().zip(sent);
    let failed: Vec<_> = outcomes.filter(|(_, sent)| sent.is_err()).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn every_kind_of_send_works_right_after_the_start() {
    check(|sim| async move {
        let [_seed, holder] = start_mesh(&sim).await;
        sim.sleep(secs(5)).await;
        let node = sim.builder().start().await.unwrap();
        assert_that_every_send_arrives(&node, &holder).await;
    });
}

#[test]
fn every_kind_of_send_waits_while_the_names_arrive_slowly() {
    check(|sim| async move {
        let [_seed, holder] = start_mesh(&sim).await;
        let _inboxes = register_many_names(&holder).await;
        sim.sleep(secs(10)).await;
        sim.lengthen(millis(10), 60_000, 6_000);
        let started = sim.now();
        let node = sim.builder().start().await.unwrap();
        let is_slow = async {
            node.wait_for("multicast:news", 1).await.unwrap();
            assert!(sim.now() > started + secs(4), "the join is too quick");
        };
        tokio::join!(assert_that_every_send_arrives(&node, &holder), is_slow);
    });
}

#[test]
fn sends_stop_waiting_for_a_silent_seed_and_wait_again_when_it_answers() {
    Check::new().seeds(0..1).run(|sim| async move {
        let [_seed, holder] = start_mesh(&sim).await;
        let _inboxes = register_many_names(&holder).await;
        sim.sleep(secs(10)).await;
        sim.lengthen(millis(10), 60_000, 6_000);
        let builder = sim.builder();
        let outage = sim.isolate(2);
        let node = builder.start().await.unwrap();
        let started = sim.now();
        for _ in 0..3 {
            let sent = node.channel("multicast:news").multicast("").await;
            assert!(matches!(
                sent,
                Err(SendError::NotSent(NotSent::NoHolder { .. }))
            ));
        }
        assert!(sim.now() < started + millis(2_100));

        sim.mend(outage);
        assert_eq!(node.wait_for("*", 2).await.unwrap(), 2);
        assert_that_every_send_arrives(&node, &holder).await;
    });
}

#[test]
fn a_send_stops_waiting_when_the_mesh_falls_silent_during_the_join() {
    check(|sim| async move {
        let [_seed, holder] = start_mesh(&sim).await;
        let _inboxes = register_many_names(&holder).await;
        sim.sleep(secs(10)).await;
        sim.lengthen(millis(10), 60_000, 6_000);
        let node = sim.builder().start().await.unwrap();
        sim.sleep(secs(3)).await;
        sim.isolate(2);
        let cut = sim.now();
        let sent = node.channel("multicast:news").multicast("").await;
        assert!(matches!(
            sent,
            Err(SendError::NotSent(NotSent::NoHolder { .. }))
        ));
        assert!(sim.now() < cut + millis(2_500));
    });
}

/// Publishes a small and a large payload to a role, and a small one to a pattern.
async fn publish_each_kind(node: &Node) -> Vec<Result<usize, SendError>> {
    let kinds = [
        ("news:1", 1),
        ("news:1", 70_000),
        ("news:*", 1),
        ("news:2", 1),
    ];
    let publish = async |(role, bytes)| {
        let channel = node.channel(role).pattern();
        Ok(channel.publish(vec![0; bytes]).await?.holders())
    };
    join_all(kinds.map(publish)).await
}

#[test]
fn a_publish_fails_on_a_node_that_has_never_reached_its_seed() {
    Check::new().seeds(0..2).run(|sim| async move {
        let seed = sim.start(1).await.remove(0);
        let builder = sim.builder();
        sim.isolate(0);
        let node = builder.start().await.unwrap();
        // Neither a subscriber of its own nor a visitor that has left makes the node a mesh.
        let _own = node.subscribe("news:1").await.unwrap();
        let visitor = sim.builder();
        sim.isolate(0);
        let visitor = visitor.start().await.unwrap();
        sim.meet([&node, &visitor]).await;
        visitor.shutdown().await;
        sim.sleep(secs(10)).await;
        let own = node.channel("news:1");
        let sent = tokio::join!(
            own.multicast(""),
            own.multicast(vec![0; 70_000]).timeout(secs(3))
        );
        for sent in [sent.0, sent.1] {
            let is_outside = matches!(sent, Err(SendError::NotSent(NotSent::NotJoined(_))));
            assert!(is_outside, "{sent:?}");
        }
        assert!(matches!(
            own.try_send(""),
            Err(TrySendError::NotReady { .. })
        ));

        let began = sim.now();
        for published in publish_each_kind(&node).await {
            let Err(SendError::NotSent(NotSent::NotJoined(why))) = published else {
                panic!("{published:?}");
            };
            let names_seed = matches!(*why, JoinError::Seed { addr, .. } if addr == seed.addr());
            assert!(names_seed, "{why}");
        }
        assert_eq!((sim.now() - began).as_secs(), 30);

        let began = sim.now();
        let channel = node.channel("news:1");
        channel.publish("").timeout(secs(3)).await.unwrap_err();
        assert_eq!((sim.now() - began).as_secs(), 3);
    });
}

#[test]
fn a_publish_waits_for_a_seed_that_comes_later() {
    Check::new().seeds(0..4).run(|sim| async move {
        let seed = sim.start(1).await.remove(0);
        for role in ["news:1", "news:2"] {
            let mut news = seed.subscribe(role).await.unwrap();
            sim.spawn(0, async move { while news.next().await.is_some() {} });
        }
        let builder = sim.builder();
        let outage = sim.isolate(0);
        let node = builder.start().await.unwrap();
        let comes_later = async {
            sim.sleep(secs(10)).await;
            sim.mend(outage);
        };
        let (published, ()) = tokio::join!(publish_each_kind(&node), comes_later);
        assert_eq!(published, [Ok(1), Ok(1), Ok(1), Ok(1)]);

        // The node has reached its seed, so it stays a mesh.
        seed.shutdown().await;
        sim.sleep(secs(10)).await;
        assert_eq!(publish_each_kind(&node).await, [Ok(0), Ok(0), Ok(0), Ok(0)]);
    });
}

#[test]
fn a_multicast_to_a_local_holder_waits_for_a_seed_that_comes_later() {
    Check::new().seeds(0..2).run(|sim| async move {
        let seed = sim.start(1).await.remove(0);
        let _far = seed.subscribe("news").await.unwrap();
        let builder = sim.builder();
        let outage = sim.isolate(0);
        let node = builder.start().await.unwrap();
        let _own = node.subscribe("news").await.unwrap();
        let comes_later = async {
            sim.sleep(secs(10)).await;
            sim.mend(outage);
        };
        let news = node.channel("news");
        let (sent, ()) = tokio::join!(news.multicast(""), comes_later);
        assert_eq!(sent.unwrap().holders(), 2);
    });
}

#[test]
fn a_node_that_is_its_own_only_seed_is_a_mesh() {
    Check::new().seeds(0..1).run(|sim| async move {
        let addr = sim.start(1).await[0].addr();
        sim.crash(0);
        let node = sim.builder_at(0).seeds([addr]).start().await.unwrap();
        assert_eq!(publish_each_kind(&node).await, [Ok(0), Ok(0), Ok(0), Ok(0)]);
    });
}
