//! A mesh whose machines are all paused at once, like virtual machines on one host.

use rolecast_sim::{Check, secs};
use rolecast_test_support::effort;

#[test]
fn links_are_as_fast_after_a_pause_as_before() {
    // Seed 11 has an estimate fall below the usual limit between two checks.
    Check::new()
        .seeds(11..effort(13, 43))
        .run(|sim| async move {
            let nodes = sim.start(2).await;
            let mut inbox = nodes[1].register("echo").await.unwrap();
            let echo = nodes[0].channel("echo");
            echo.wait_for_holders(1).await.unwrap();
            sim.spawn(1, async move {
                while let Some(item) = inbox.next().await {
                    if let Some(request) = item.into_message() {
                        let _ = request.reply("").await;
                    }
                }
            });
            let large_request_time = async || {
                let began = sim.now();
                echo.request(vec![0; 200_000]).await.unwrap();
                sim.now() - began
            };
            let before = large_request_time().await;
            for pause in [60, 200, 600, 1_800, 7_200].map(secs) {
                // An acknowledgement has to arrive before the link's idle timer is looked at.
                for number in 0..400 {
                    let echo = echo.clone();
                    tokio::spawn(async move { echo.request("ping").await });
                    sim.sleep(secs(1) / 1_000).await;
                    if number == 200 {
                        sim.leap(pause);
                    }
                }
                sim.sleep(secs(3)).await;
                let after = large_request_time().await;
                assert!(after < 2 * before + secs(1), "{after:?} after {pause:?}");
            }
        });
}
