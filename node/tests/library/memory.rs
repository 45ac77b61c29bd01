//! A node with a limit on its memory. `tests/overload` measures the resident memory of whole processes.

use std::time::Duration;

use futures_util::future::join_all;
use rolecast::internal::{Charge, NodeExt as _, Share, SubmitExt as _};
use rolecast::{Channel, KeptError, MeshSecret, Node};
use rolecast_test_support::{until, within};

use crate::mesh::{builder, message, register_on};

const LIMIT: u64 = 64 << 20;
const PAYLOAD_BYTES: usize = 32 << 10;

/// Takes all of a node's memory, which leaves each other share its guaranteed 256 KiB.
fn exhaust(node: &Node) -> Charge {
    node.memory().charge(Share::Clients, LIMIT as usize)
}

/// A node with the limit, and one without.
async fn pair() -> Vec<Node> {
    let secret = MeshSecret::generate();
    let small = builder(&secret).memory_max(LIMIT).start().await.unwrap();
    let other = builder(&secret).seeds([small.addr()]).start().await;
    vec![small, other.unwrap()]
}

/// Sends until a multicast has to wait for long, and returns how many were accepted.
async fn fill(channel: &Channel) -> usize {
    let mut count = 0;
    let send = || channel.multicast(vec![7; PAYLOAD_BYTES]);
    while send().timeout(Duration::from_millis(300)).await.is_ok() {
        count += 1;
    }
    count
}

#[tokio::test]
async fn senders_wait_sooner_while_a_holder_is_short_of_memory() {
    within(async {
        let mesh = pair().await;
        let mut inbox = register_on(&mesh, &[0], "log").await.remove(0);
        let channel = mesh[1].channel("log");
        let taken = exhaust(&mesh[0]);
        let is_named = async || {
            let members = mesh[1].members().await;
            (members.iter()).any(|member| member.short_of_memory.as_deref() == Some("clients"))
        };
        until(is_named).await;
        let count = fill(&channel).await;
        assert!(count * PAYLOAD_BYTES < 1 << 19, "{count} were accepted");
        for _ in 0..count {
            message(&mut inbox).await;
        }

        drop(taken);
        let mut count = 0;
        until(async || {
            count += fill(&channel).await;
            count * PAYLOAD_BYTES > 5 << 17
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn an_unread_inbox_refuses_calls_before_it_fills_the_memory() {
    within(async {
        let mesh = pair().await;
        let _inbox = register_on(&mesh, &[0], "log").await;
        let channel = mesh[1].channel("log");
        let mut bytes = 0;
        while channel.anycast(vec![7; 1 << 20]).await.is_ok() {
            bytes += 1 << 20;
        }
        assert!((1 << 20..16 << 20).contains(&bytes), "{bytes} were taken");
    })
    .await;
}

#[tokio::test]
async fn a_full_queue_waits_for_its_workers_and_leaves_room_for_other_queues() {
    within(async {
        let node = builder(&MeshSecret::generate()).memory_max(LIMIT);
        let node = node.start().await.unwrap();
        let job = |queue| node.queue(queue).submit(vec![7; PAYLOAD_BYTES]);
        let mut tickets = Vec::new();
        while job("stopped").has_room() {
            tickets.push(job("stopped").later().await.unwrap());
            assert!(tickets.len() * PAYLOAD_BYTES < 16 << 20);
        }
        let waiting = tokio::spawn(job("stopped").later());
        job("other").later().await.unwrap();
        assert!(!waiting.is_finished());

        let mut worker = node.worker("stopped").await.unwrap();
        for _ in 0..=tickets.len() {
            worker.next().await.unwrap().done("").await.unwrap();
        }
        tickets.push(waiting.await.unwrap().unwrap());
        for ticket in tickets {
            ticket.result().await.unwrap();
        }
        assert!(node.memory().used(Share::Jobs) < 2 * PAYLOAD_BYTES);
    })
    .await;
}

#[tokio::test]
async fn a_keeper_whose_index_fills_its_memory_refuses_messages_and_drains() {
    within(async {
        let directory = tempfile::tempdir().unwrap();
        let keeper = builder(&MeshSecret::generate()).memory_max(LIMIT);
        let node = keeper.elector(1, 1).store(directory.path()).start().await;
        let node = node.unwrap();
        until(async || node.own_keeper().is_some_and(|own| own.trouble.is_none())).await;
        let _taken = exhaust(&node);
        let channel = node.channel("orders").keep(Duration::from_secs(3_600));
        let send = |group: usize| channel.multicast("").group(group.to_string()).into_future();
        let mut stored = 0;
        let mut refusal = None;
        while refusal.is_none() {
            for sent in join_all((stored..stored + 100).map(send)).await {
                stored += usize::from(sent.is_ok());
                refusal = refusal.or(sent.err());
            }
            assert!(stored < 50_000, "the index has no limit");
        }
        assert_eq!(refusal, Some(KeptError::Full));

        let worker = node.worker("orders").at_once(64).kept_as("default");
        let mut worker = worker.await.unwrap();
        let mut ends = tokio::task::JoinSet::new();
        for _ in 0..stored {
            let job = worker.next().await.unwrap();
            ends.spawn(async { job.done("").await.unwrap() });
        }
        ends.join_all().await;
        until(async || send(0).await.is_ok()).await;
    })
    .await;
}

#[tokio::test]
async fn unread_messages_in_total_order_count_and_arrive() {
    within(async {
        let node = builder(&MeshSecret::generate()).memory_max(LIMIT);
        let node = node.elector(1, 1).start().await.unwrap();
        let mut inbox = node.register("log").await.unwrap();
        let _taken = exhaust(&node);
        let channel = node.channel("log").total_order();
        for _ in 0..20 {
            channel.multicast(vec![7; PAYLOAD_BYTES]).await.unwrap();
        }
        // The elector retains all of them, and the inbox has at least one.
        until(async || node.memory().used(Share::Mesh) > 21 * PAYLOAD_BYTES).await;
        for _ in 0..20 {
            message(&mut inbox).await;
        }
    })
    .await;
}
