//! A node that crashes: its runtime is gone, and with it every task and socket.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use rolecast::{
    Dissemination, Gap, HolderOutcome, Inbox, InboxItem, Limits, MeshEvent, MeshSecret, Node,
    NotStable, ReplyError, SendError, Unknown,
};
use rolecast_test_support::within;
use tokio::runtime::Runtime;

use crate::mesh::{builder, message};

/// A node in a runtime of its own, which holds a role and takes nothing from its inbox.
struct Doomed {
    runtime: Runtime,
    node: Node,
    inbox: Inbox,
}

impl Doomed {
    async fn start(secret: &MeshSecret, seed: &Node, role: &'static str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let start = builder(secret).seeds([seed.addr()]);
        let started = runtime.spawn(async move {
            let node = start.start().await.expect("it starts");
            let inbox = node.register(role).await.expect("the role is free");
            (node, inbox)
        });
        let (node, inbox) = started.await.expect("no panic");
        Doomed {
            runtime,
            node,
            inbox,
        }
    }

    /// What is left of it says why it is closed.
    async fn die(self) -> Inbox {
        self.runtime.shutdown_background();
        self.node.closed().await;
        self.inbox
    }
}

#[tokio::test]
async fn the_sender_learns_which_holder_was_lost_and_what_may_have_arrived() {
    within(async {
        let secret = MeshSecret::generate();
        let sender = builder(&secret).start().await.expect("it starts");
        let mut kept = sender.register("pair").await.expect("the role is free");
        let doomed = Doomed::start(&secret, &sender, "pair").await;
        let lost = doomed.node.id();
        let channel = sender.channel("pair").dissemination(Dissemination::Eager);
        channel.wait_for_holders(2).await.expect("it is not closed");

        let receipt = channel
            .multicast("to both")
            .await
            .expect("there are holders");
        let asking = tokio::spawn({
            let channel = channel.clone();
            async move {
                channel
                    .request("x")
                    .to(lost)
                    .timeout(Duration::from_secs(60))
                    .await
            }
        });
        let mut watch = sender.watch();
        assert_eq!(message(&mut kept).await.payload(), "to both");
        let mut inbox = doomed.die().await;

        let outcome = receipt.acked().await.expect("the node is not closed");
        assert_eq!((outcome.acknowledged, outcome.lost), (1, vec![lost]));
        assert_eq!((outcome.declared_down, outcome.left), (vec![lost], vec![]));
        assert_eq!(outcome.acknowledged_by, [sender.id()]);
        let unknown = asking
            .await
            .expect("no panic")
            .expect_err("it cannot answer");
        assert_eq!(unknown, SendError::Unknown(Unknown::HolderGone));
        while watch.next().await.expect("it is not closed") != MeshEvent::Down(lost) {}

        // What had arrived may still be taken.
        let mut closed = false;
        while let Some(item) = inbox.next().await {
            closed |= matches!(item, InboxItem::Closed(_));
        }
        assert!(closed);
    })
    .await;
}

#[tokio::test]
async fn a_full_window_opens_when_the_holder_that_filled_it_is_gone() {
    within(async {
        let secret = MeshSecret::generate();
        let sender = builder(&secret).start().await.expect("it starts");
        let mut kept = sender.register("pair").await.expect("the role is free");
        let doomed = Doomed::start(&secret, &sender, "pair").await;
        let channel = sender.channel("pair");
        channel.wait_for_holders(2).await.expect("it is not closed");
        let patience = Duration::from_millis(300);
        while channel
            .multicast(vec![0u8; 60_000])
            .timeout(patience)
            .await
            .is_ok()
        {}
        let waiting = tokio::spawn({
            let channel = channel.clone();
            async move {
                channel
                    .multicast("after all")
                    .await
                    .map(|receipt| receipt.seq())
            }
        });
        doomed.die().await;
        let last = waiting
            .await
            .expect("no panic")
            .expect("one holder is left");
        loop {
            let message = message(&mut kept).await;
            if message.seq() == Some(last) {
                assert_eq!(message.payload(), "after all");
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn the_answer_to_a_cancelled_request_does_not_wait_behind_others() {
    within(async {
        let secret = MeshSecret::generate();
        let limits = Limits {
            session_bytes_max: 100_000,
            ..Limits::default()
        };
        let holder = builder(&secret).limits(limits);
        let holder = holder.start().await.expect("it starts");
        let mut inbox = holder.register("answers").await.expect("it is free");
        let asker = Doomed::start(&secret, &holder, "asker").await;
        let ask = |what: &'static str| {
            let channel = asker.node.channel("answers");
            asker.runtime.spawn(async move {
                channel.wait_for_holders(1).await.expect("it is there");
                channel.request(what).await.map(drop)
            })
        };
        let _first = ask("first");
        let given_up = ask("given up");
        let _last = ask("last");
        let mut requests = Vec::new();
        while requests.len() < 3 {
            requests.push(message(&mut inbox).await);
        }
        requests.sort_by_key(|request| request.payload().clone());
        let [first, abandoned, last] = <[_; 3]>::try_from(requests).expect("there are three");
        given_up.abort();
        abandoned.cancelled().await;

        // The asker goes on to exist, and takes nothing more.
        let (release, held) = std::sync::mpsc::channel::<()>();
        asker.runtime.spawn(async move { held.recv() });
        last.reply(vec![0; 90_000]).await.expect("there is room");
        let waiting = tokio::spawn(first.reply(vec![0; 90_000]));
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(abandoned.reply("late").await, Err(ReplyError::Gone));
        assert!(!waiting.is_finished(), "there is no room for it");
        drop(release);
        asker.die().await;
    })
    .await;
}

#[tokio::test]
async fn what_was_given_up_counts_as_taken_by_no_holder() {
    within(async {
        let secret = MeshSecret::generate();
        let limits = Limits {
            gap_after: Duration::from_millis(300),
            ..Limits::default()
        };
        let start = |seeds: Vec<SocketAddr>| {
            let builder = builder(&secret).limits(limits.clone()).seeds(seeds);
            async move { builder.start().await.expect("it starts") }
        };
        let sender = start(Vec::new()).await;
        let other = start(vec![sender.addr()]).await;
        let _kept = sender.register("ledger").await.expect("it is free");
        let mut inbox = other.register("ledger").await.expect("it is free");
        let doomed = Doomed::start(&secret, &sender, "ledger").await;
        let channel = sender.channel("ledger").k_safe(3);
        channel.wait_for_holders(3).await.expect("it is not closed");
        let lost = doomed.node.id();
        doomed.die().await;

        let receipt = channel.multicast("too few").await.expect("three are seen");
        let outcome = receipt.acked().await.expect("the node is not closed");
        assert_eq!(receipt.stable().await, Err(NotStable::GivenUp));
        assert_eq!((outcome.acknowledged, outcome.acknowledged_by), (0, vec![]));
        assert_eq!(outcome.declared_down, [lost]);
        let fates: BTreeMap<_, _> = receipt.outcomes().collect().await;
        assert_eq!(fates[&other.id()], HolderOutcome::GivenUp);
        assert_eq!(
            (fates[&lost], fates.len()),
            (HolderOutcome::DeclaredDown, 3)
        );
        loop {
            match inbox.next().await {
                Some(InboxItem::Gap(Gap::Range { first, .. })) => {
                    break assert_eq!(first, receipt.seq());
                }
                Some(InboxItem::Started(_)) => {}
                other => panic!("it was given up: {other:?}"),
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_registration_is_not_announced_while_a_suspect_lacks_it() {
    within(async {
        let secret = MeshSecret::generate();
        let node = builder(&secret).start().await.expect("it starts");
        let doomed = Doomed::start(&secret, &node, "pair").await;
        let suspected = MeshEvent::Suspected(doomed.node.id());
        node.wait_for("pair", 1).await.expect("it is not closed");
        let mut watch = node.watch();
        doomed.die().await;
        while watch.next().await.expect("it is not closed") != suspected {}

        let inbox = node.register("news").await.expect("the role is free");
        inbox.announced().await.expect("it is not closed");
        assert_eq!(node.members().await.len(), 1);
    })
    .await;
}
