//! When a reply waits for the driver.

use rolecast::ReplyError;
use rolecast_sim::secs;
use tokio::task::JoinSet;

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
