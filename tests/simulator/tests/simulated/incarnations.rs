//! What a program learns of nodes that crash and come back, and of the requests that they had.

use rolecast::{HolderChange, Inbox, JoinError, MeshSecret, Message, MessageId, Node};
use rolecast::{NotSent, SendError, Unknown, WaitError};
use rolecast_sim::{Sim, millis, secs};

use crate::check;

/// Three nodes, of which the second one holds the role.
async fn with_worker(sim: &Sim) -> (Vec<Node>, Inbox) {
    let nodes = sim.start(3).await;
    let inbox = nodes[1].register("worker").await.expect("it is free");
    let seen = nodes[0].wait_for("worker", 1).await;
    seen.expect("the node goes on");
    (nodes, inbox)
}

async fn message(inbox: &mut Inbox) -> Message {
    loop {
        let item = inbox.next().await.expect("the node goes on");
        if let Some(message) = item.into_message() {
            return message;
        }
    }
}

#[test]
fn a_holder_that_is_back_at_once_went_and_came() {
    check(|sim| async move {
        sim.keep_keys();
        let (nodes, _inbox) = with_worker(&sim).await;
        let worker = nodes[1].id();
        let changes = nodes[0].channel("worker").holder_changes();
        let mut changes = changes.expect("a good name");
        assert_eq!(changes.next().await, Some(HolderChange::Came(worker)));

        let again = sim.restart(1).await;
        let inbox = again.register("worker").await.expect("it is free");
        assert_eq!(changes.next().await, Some(HolderChange::Went(worker)));
        assert_eq!(changes.next().await, Some(HolderChange::Came(worker)));

        // So did one that dropped the role and took it up again.
        drop(inbox);
        let _inbox = again.register("worker").await.expect("it is free");
        assert_eq!(changes.next().await, Some(HolderChange::Went(worker)));
        assert_eq!(changes.next().await, Some(HolderChange::Came(worker)));

        again.describe().label("load", "0.7").await.expect("short");
        let more = tokio::time::timeout(secs(30), changes.next()).await;
        assert!(more.is_err(), "no holder went: {more:?}");
    });
}

#[test]
fn the_end_of_an_incarnation_is_known_however_soon_the_node_is_back() {
    check(|sim| async move {
        sim.keep_keys();
        let (nodes, _inbox) = with_worker(&sim).await;
        let watcher = &nodes[0];
        let worker = &nodes[1];
        let id = worker.id();
        let former = worker.epoch();
        let incarnations = tokio::time::timeout(secs(60), watcher.ended(id, former)).await;
        assert!(incarnations.is_err(), "it is there: {incarnations:?}");

        let watching = watcher.clone();
        let ended = tokio::spawn(async move { watching.ended(id, former).await });
        let again = sim.restart(1).await;
        let ended = ended.await.expect("no panic");
        ended.expect("the watcher goes on");
        // A later caller hears it at once.
        let begun = sim.now();
        watcher.ended(id, former).await.expect("it goes on");
        assert!(sim.now() - begun < millis(10));

        let present = again.epoch();
        let incarnations = tokio::time::timeout(secs(60), watcher.ended(id, present)).await;
        assert!(incarnations.is_err(), "it is another one: {incarnations:?}");
        again.shutdown().await;
        watcher.ended(id, present).await.expect("it goes on");
    });
}

#[test]
fn an_incarnation_that_no_peer_heard_of_blocks_no_peer() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let stranger = MeshStranger::meet(&sim).await;
        let begun = sim.now();
        let ended = nodes[0].ended(stranger.0.id(), stranger.0.epoch()).await;
        ended.expect("it goes on");
        assert!(sim.now() - begun >= secs(30), "it may come to be a member");
    });
}

/// A node that never gets into the mesh.
struct MeshStranger(Node);

impl MeshStranger {
    async fn meet(sim: &Sim) -> Self {
        let builder = sim.builder().secret(MeshSecret::from_bytes([7; 32]));
        MeshStranger(builder.start().await.expect("it starts alone"))
    }
}

#[test]
fn an_idempotent_request_goes_to_the_next_holder_under_the_same_name() {
    check(|sim| async move {
        let (nodes, mut inbox) = with_worker(&sim).await;
        let workers = nodes[0].channel("worker");
        let request = workers.request("add 1").idempotent().timeout(secs(300));
        let id = request.id();
        let first_has_it = async {
            let had = message(&mut inbox).await;
            assert_eq!(had.id(), id);
            sim.crash(1);
            // The role has no holder for a while.
            sim.sleep(secs(40)).await;
            let mut next = nodes[2].register("worker").await.expect("it is free");
            let again = message(&mut next).await;
            assert_eq!(again.id(), id);
            again.reply("2").await.expect("it is awaited");
            next
        };
        let (reply, _next) = tokio::join!(request, first_has_it);
        let reply = reply.expect("the next holder answers");
        assert_eq!((reply.node, reply.epoch), (nodes[2].id(), nodes[2].epoch()));
    });
}

#[test]
fn a_request_goes_to_the_next_incarnation_of_the_only_holder() {
    check(|sim| async move {
        sim.keep_keys();
        let (nodes, mut inbox) = with_worker(&sim).await;
        let workers = nodes[0].channel("worker");
        let worker = nodes[1].id();
        let request = workers.request("add 1").to(worker).idempotent();
        let answered = async {
            let _had = message(&mut inbox).await;
            let again = sim.restart(1).await;
            // It is a member before it holds the role.
            sim.sleep(secs(sim.below(20) as u64)).await;
            let mut inbox = again.register("worker").await.expect("it is free");
            let message = message(&mut inbox).await;
            message.reply("2").await.expect("it is awaited");
            (again, inbox)
        };
        let (reply, (again, _inbox)) = tokio::join!(request.timeout(secs(300)), answered);
        let reply = reply.expect("it answers in its next incarnation");
        assert_eq!((reply.node, reply.epoch), (worker, again.epoch()));
    });
}

#[test]
fn what_a_dead_holder_had_may_have_arrived_whatever_follows() {
    check(|sim| async move {
        let (nodes, mut inbox) = with_worker(&sim).await;
        let workers = nodes[0].channel("worker");
        let request = workers.request("add 1").idempotent().timeout(secs(100));
        let dies = async {
            let _had = message(&mut inbox).await;
            sim.crash(1);
        };
        let (ended, ()) = tokio::join!(request, dies);
        let gone = SendError::Unknown(Unknown::HolderGone);
        assert_eq!(ended.expect_err("no holder is left"), gone);
    });
}

#[test]
fn a_node_with_another_secret_waits_in_vain_and_is_told_why() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let MeshStranger(stranger) = MeshStranger::meet(&sim).await;
        let why = match stranger.wait_for("*", 2).await {
            Err(WaitError::NotJoined(why)) => *why,
            other => panic!("it does not get in: {other:?}"),
        };
        assert!(sim.now() >= secs(10), "a mesh that starts has time for it");
        assert!(matches!(why, JoinError::Seed { .. }), "{why}");
        assert_eq!(stranger.why_alone().as_ref(), Some(&why));

        // Every send that finds no holder for that reason says so.
        let workers = stranger.channel("worker");
        let one = workers.request("add 1");
        let all = workers.request_all("add 1");
        let failed = [
            one.await.map(drop),
            all.await.map(drop),
            workers.multicast("add 1").await.map(drop),
            workers.reserve(5).await.map(drop).map_err(SendError::from),
        ];
        let not_joined = SendError::from(NotSent::NotJoined(Box::new(why)));
        assert_eq!(failed, [(); 4].map(|()| Err(not_joined.clone())));
        assert_eq!(nodes[0].why_alone(), None);
    });
}

#[test]
fn names_of_messages_are_never_given_twice() {
    check(|sim| async move {
        sim.keep_keys();
        let (nodes, mut inbox) = with_worker(&sim).await;
        let mut names: Vec<MessageId> = Vec::new();
        for incarnation in 0..3 {
            let sender = match incarnation {
                0 => nodes[2].clone(),
                _ => sim.restart(2).await,
            };
            sender.wait_for("worker", 1).await.expect("it goes on");
            let workers = sender.channel("worker");
            for _ in 0..3 {
                let one = workers.anycast("one");
                let id = one.id();
                one.await.expect("there is a holder");
                assert_eq!(message(&mut inbox).await.id(), id);
                let all = workers.multicast("all").await.expect("there is a holder");
                let all = all.id().await.expect("it was sent");
                assert_eq!(message(&mut inbox).await.id(), all);
                names.extend([id, all]);
            }
        }
        names.sort();
        names.dedup();
        assert_eq!(names.len(), 18);
    });
}
