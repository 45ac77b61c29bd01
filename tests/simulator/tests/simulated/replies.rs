//! When a reply waits for the driver, and when a request needs no reply.

use rolecast::ReplyError;
use rolecast_sim::secs;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::check;

#[test]
fn awaited_replies_share_packets_and_still_tell_that_the_caller_has_gone() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let mut inbox = nodes[1].register("echo").await.unwrap();
        let echo = nodes[0].channel("echo");
        echo.wait_for_holders(1).await.unwrap();
        let mut next = async || loop {
            if let Some(request) = inbox.next().await.unwrap().into_message() {
                return request;
            }
        };
        let mut callers = JoinSet::new();
        let mut requests = Vec::new();
        for _ in 0..101 {
            let echo = echo.clone();
            callers.spawn(async move { echo.request("").await });
        }
        for _ in 0..101 {
            requests.push(next().await);
        }
        let last = requests.pop().unwrap();
        let (before, _) = sim.sent();
        for request in requests {
            request.reply("").await.unwrap();
        }
        sim.sleep(secs(1) / 1_000).await;
        let (after, _) = sim.sent();
        assert!(after - before < 15, "{} packets", after - before);
        for _ in 0..100 {
            callers.join_next().await.unwrap().unwrap().unwrap();
        }
        callers.abort_all();
        last.cancelled().await;
        assert_eq!(last.reply("").await, Err(ReplyError::Gone));
    });
}

#[test]
fn no_subscription_gets_a_request_to_all_whose_caller_has_gone() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let mut subscriptions = Vec::new();
        for _ in 0..4 {
            subscriptions.push(nodes[1].subscribe("poll").await.unwrap());
        }
        let poll = nodes[0].channel("poll");
        poll.wait_for_holders(1).await.unwrap();
        for crashes in [false, true] {
            let answers = poll.request_all("").timeout(secs(600)).await.unwrap();
            let answered = subscriptions[0].next().await.unwrap().unwrap();
            answered.reply("").await.unwrap();
            let running = subscriptions[1].next().await.unwrap().unwrap();
            if crashes {
                sim.crash(0);
            }
            drop(answers);
            running.cancelled().await;
            for subscription in &mut subscriptions[2..] {
                while let Ok(item) = timeout(secs(1), subscription.next()).await {
                    assert!(item.unwrap().is_err(), "a cancelled request is handed out");
                }
            }
            assert!(running.is_cancelled());
        }
    });
}
