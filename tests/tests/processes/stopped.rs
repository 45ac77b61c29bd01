//! A holder whose process is stopped holds up only the senders to its role.

use nix::sys::signal::Signal;
use rolecast::{Channel, Dissemination, InboxItem, Node, NotSent, SendError, TrySendError};

use crate::mesh::Mesh;

/// So much of everything else has to go through while the window of one role is shut.
const ROUNDS: u64 = 100;

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_holder_holds_up_no_other_role_channel_member_or_request() {
    let mut mesh = Mesh::new();
    // The first node is the seed of the others, and has to be running when another joins.
    let sender = mesh.node().await;
    let stopped = mesh.member(&["node", "--role", "stuck"]);
    let other = mesh.node().await;
    answer_on(&other).await;
    let mut moving = other.register("moving").await.expect("it is free");
    for role in ["stuck", "moving", "asked"] {
        sender.wait_for(role, 1).await.expect("it is not closed");
    }
    let stuck = sender.channel("stuck");
    stopped.process.signal(Signal::SIGSTOP);
    let slowest = fill(&stuck).await;
    assert_eq!(slowest, stopped.id, "the stopped holder is the slowest");

    let everything_else = async {
        // Another role, and requests.
        let channel = sender.channel("moving");
        for number in 0..ROUNDS {
            let receipt = channel.multicast(number.to_string()).await;
            let item = moving.next().await.and_then(InboxItem::into_message);
            assert_eq!(
                item.expect("it comes").payload(),
                number.to_string().as_bytes()
            );
            let receipt = receipt.expect("there is a holder");
            assert_eq!(receipt.acked().await.expect("not closed").acknowledged, 1);
            let reply = sender.channel("asked").request("?").await;
            assert_eq!(reply.expect("it is answered").payload, "!");
        }
        // Another channel to the same role has a window of its own.
        let beside = stuck.clone().dissemination(Dissemination::BestEffort);
        let sent = beside.multicast("beside").await;
        // On a slow machine it may have been declared down by this time.
        assert!(
            matches!(
                sent,
                Ok(_) | Err(SendError::NotSent(NotSent::NoHolder { .. }))
            ),
            "{sent:?}"
        );
        // Another node joins.
        let third = mesh.node().await;
        third.wait_for("*", 3).await.expect("it is not closed");
        third
    };
    let third = tokio::time::timeout(rolecast_test_support::PATIENCE, everything_else).await;
    let third = third.expect("nothing else is held up");

    // The holder resumes: nothing is lost, unless it was declared down meanwhile, which it would be told.
    stopped.process.signal(Signal::SIGCONT);
    let last = async {
        let mut was_lost = false;
        loop {
            sender.wait_for("stuck", 1).await.expect("it is not closed");
            // It may be declared down at this very moment.
            if let Ok(receipt) = stuck.multicast("the last").await
                && receipt.acked().await.expect("not closed").acknowledged == 1
            {
                return was_lost;
            }
            was_lost = true;
        }
    };
    let last = tokio::time::timeout(rolecast_test_support::PATIENCE, last).await;
    let was_lost = last.expect("there is room again");
    stopped.process.wait_for("the last message", |objects| {
        let last = |o: &serde_json::Value| o["event"] == "message" && o["payload"] == "the last";
        let told = |o: &serde_json::Value| o["event"] == "gap" && o["why"] == "declared down";
        (objects.iter().any(last) && (!was_lost || objects.iter().any(told))).then_some(())
    });
    // A node that closes waits for its peers to hear of it, which those that close too do not do one after the other.
    tokio::join!(third.shutdown(), other.shutdown(), sender.shutdown());
}

/// Answers requests to the role `asked`.
async fn answer_on(node: &Node) {
    let mut inbox = node.register("asked").await.expect("it is free");
    tokio::spawn(async move {
        while let Some(item) = inbox.next().await {
            if let Some(message) = item.into_message() {
                // The caller may be gone.
                let _ = message.reply("!").await;
            }
        }
    });
}

/// Sends until a holder keeps the window shut; returns that holder.
async fn fill(channel: &Channel) -> String {
    let filling = async {
        loop {
            match channel.try_send(vec![b'x'; 60 << 10]) {
                Err(TrySendError::Full {
                    slowest: Some(node),
                    ..
                }) => return node.to_hex(),
                Ok(_) => {}
                // It takes in what gathered, or looks who is there.
                Err(_) => tokio::task::yield_now().await,
            }
        }
    };
    let filled = tokio::time::timeout(rolecast_test_support::PATIENCE, filling).await;
    filled.expect("a window has an end")
}
