//! How long a sender waits for a receipt, and for its turn.

use std::future::IntoFuture as _;
use std::pin::pin;

use futures_util::FutureExt as _;
use rolecast_sim::{millis, secs};
use tokio::time::timeout;

use crate::check;

#[test]
fn an_awaited_receipt_takes_no_longer_than_a_request() {
    const ROUNDS: u32 = 50;
    check(|sim| async move {
        sim.fix_latency(millis(1));
        let nodes = sim.start(2).await;
        let mut subscription = nodes[1].subscribe("news").await.unwrap();
        tokio::spawn(async move {
            while let Some(Ok(message)) = subscription.next().await {
                let _ = message.reply("").await;
            }
        });
        let news = nodes[0].channel("news");
        news.wait_for_holders(1).await.unwrap();
        news.request("").await.unwrap();
        let began = sim.now();
        for _ in 0..ROUNDS {
            news.request("").await.unwrap();
        }
        let requests = sim.now() - began;
        for wait in ["acked", "stable", "outcomes"] {
            let began = sim.now();
            for _ in 0..ROUNDS {
                let receipt = news.multicast("").await.unwrap();
                match wait {
                    "acked" => assert!(receipt.acked().await.unwrap().is_complete()),
                    "stable" => receipt.stable().await.unwrap(),
                    _ => assert!(receipt.outcomes().next().await.is_some()),
                }
            }
            let receipts = sim.now() - began;
            assert!(
                receipts < requests + millis(1) * ROUNDS,
                "{receipts:?} for {wait}, {requests:?} for requests"
            );
        }
    });
}

#[test]
fn a_send_that_waited_for_room_and_is_not_polled_holds_up_no_other() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        let mut subscription = nodes[1].subscribe("news").await.unwrap();
        let news = nodes[0].channel("news");
        news.wait_for_holders(1).await.unwrap();
        let send = || news.multicast(vec![7; 16 << 10]).into_future();
        while timeout(millis(500), send()).await.is_ok() {}
        let mut neglected = pin!(send());
        assert!(neglected.as_mut().now_or_never().is_none());
        tokio::spawn(async move { while subscription.next().await.is_some() {} });
        timeout(secs(5), send()).await.unwrap().unwrap();
        neglected.await.unwrap();
    });
}
