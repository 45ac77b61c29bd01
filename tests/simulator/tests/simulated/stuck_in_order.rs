//! The default rule for slow receivers, for messages in total order.

use std::future::IntoFuture as _;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use rolecast::{Node, NotSent, SendError, Subscription};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;

const ROLE: &str = "orders:new";
/// More messages than the electors retain.
const BURST: u8 = 76;
/// More messages than a holder may lag by.
const WINDOW: u8 = 36;

/// The numbers of the messages that a subscription has read, and `None` for each loss.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<Option<u8>>>>);

impl Log {
    fn items(&self) -> Vec<Option<u8>> {
        self.0.lock().unwrap().clone()
    }

    /// Waits for the message before `end`, and checks that all earlier ones came first.
    async fn expect_all(&self, sim: &Sim, end: u8) {
        let has_last = async || self.items().last() == Some(&Some(end - 1));
        sim.until(secs(120), has_last).await;
        assert_eq!(self.items(), Vec::from_iter((0..end).map(Some)));
    }
}

fn check<Ending: Future<Output = ()>>(test: impl Fn(Sim) -> Ending) {
    Check::new().seeds(0..effort(1, 4)).run(test);
}

/// The only elector, which also sends, and two further nodes.
async fn start(sim: &Sim) -> Vec<Node> {
    sim.fix_latency(millis(1));
    let mut mesh = vec![sim.builder().elector(1, 1).start().await.unwrap()];
    mesh.extend(sim.start(2).await);
    sim.meet(&mesh).await;
    sim.sleep(secs(3)).await;
    mesh
}

/// Reads in the background, and pauses after each message for as long as `pause` says.
fn read(sim: &Sim, place: usize, mut from: Subscription, pause: fn(u8) -> Duration) -> Log {
    let log = Log::default();
    let own = log.clone();
    let clock = sim.clone();
    sim.spawn(place, async move {
        while let Some(item) = from.next().await {
            let number = item.ok().map(|message| message.payload()[0]);
            own.0.lock().unwrap().push(number);
            clock.sleep(number.map_or(Duration::ZERO, pause)).await;
        }
    });
    log
}

fn quickly(_: u8) -> Duration {
    Duration::ZERO
}

async fn send(node: &Node, role: &str, number: u8) -> Result<(), SendError> {
    let channel = node.channel(role).total_order();
    channel.multicast(vec![number; 1 << 20]).await.map(drop)
}

/// Sends one message after the other, and returns how long that took.
async fn send_all(sim: &Sim, node: &Node, role: &str, numbers: Range<u8>) -> Duration {
    let began = sim.now();
    for number in numbers {
        send(node, role, number).await.unwrap();
    }
    sim.now() - began
}

#[test]
fn senders_wait_for_a_holder_that_advances_however_slowly() {
    for name in [ROLE, "orders:*"] {
        check(|sim| async move {
            let mesh = start(&sim).await;
            let slow = mesh[1].subscribe(name).await.unwrap();
            // The electors serve it no further message for longer than the default timeout.
            let pause = |number| if number < 8 { secs(9) } else { millis(700) };
            let log = read(&sim, 1, slow, pause);
            let quick = mesh[0].subscribe(ROLE).await.unwrap();
            read(&sim, 0, quick, quickly);
            send_all(&sim, &mesh[0], ROLE, 0..BURST).await;
            log.expect_all(&sim, BURST).await;
        });
    }
}

#[test]
fn other_roles_neither_wait_for_a_slow_holder_nor_displace_its_messages() {
    for name in [ROLE, "orders:*"] {
        check(|sim| async move {
            let mesh = start(&sim).await;
            let slow = mesh[1].subscribe(name).await.unwrap();
            let pause = |number| if number < 4 { secs(15) } else { millis(10) };
            let log = read(&sim, 1, slow, pause);
            let orders = mesh[0].channel(ROLE).total_order();
            // Those that wait exceed what a node queues for all roles.
            let burst = (0..WINDOW + 8).map(|number| orders.multicast(vec![number; 1 << 20]));
            let burst = join_all(burst.map(|send| send.into_future()));
            let other = async {
                sim.sleep(secs(10)).await;
                send_all(&sim, &mesh[0], "audit", 0..BURST).await
            };
            let (sent, took) = tokio::join!(burst, other);
            assert!(took < secs(10), "{took:?}");
            assert!(sent.iter().all(Result::is_ok), "{sent:?}");
            log.expect_all(&sim, WINDOW + 8).await;
        });
    }
}

#[test]
fn a_stuck_subscription_is_left_behind_for_one_that_waits() {
    for (place, count) in [(1, 16), (0, BURST)] {
        check(|sim| async move {
            let mesh = start(&sim).await;
            let stuck = mesh[1].subscribe(ROLE).await.unwrap();
            let quick = mesh[place].subscribe(ROLE).await.unwrap();
            let quick = read(&sim, place, quick, quickly);
            let began = sim.now();
            send_all(&sim, &mesh[0], ROLE, 0..count).await;
            quick.expect_all(&sim, count).await;
            let took = sim.now() - began;
            assert!((secs(10)..secs(20)).contains(&took), "{took:?}");

            let log = read(&sim, 1, stuck, |_| millis(200));
            sim.sleep(secs(60)).await;
            let before = log.items().len();
            assert!(log.items().contains(&None), "{:?}", log.items());
            send_all(&sim, &mesh[0], ROLE, 100..112).await;
            sim.sleep(secs(15)).await;
            assert_eq!(log.items()[before..], Vec::from_iter((100..112).map(Some)));
        });
    }
}

#[test]
fn nothing_is_skipped_while_all_holders_are_stuck() {
    check(|sim| async move {
        let mesh = start(&sim).await;
        let mut stuck = Vec::new();
        for place in [0, 1, 1] {
            stuck.push((place, mesh[place].subscribe(ROLE).await.unwrap()));
        }
        for place in [1, 2] {
            let observer = mesh[place].subscribe(ROLE).observe().await.unwrap();
            read(&sim, place, observer, quickly);
        }
        let began = sim.now();
        let mut sent = 0;
        let error = loop {
            match send(&mesh[0], ROLE, sent).await {
                Ok(()) => sent += 1,
                Err(error) => break error,
            }
            assert!(sent < WINDOW, "the sender does not wait");
        };
        assert_eq!(error, NotSent::TimedOut.into());
        let took = sim.now() - began;
        assert!((secs(30)..secs(36)).contains(&took), "{took:?}");

        let orders = mesh[0].channel(ROLE).total_order();
        let limited = orders.multicast(vec![255]).timeout(secs(2)).await;
        assert_eq!(limited, Err(NotSent::TimedOut.into()));
        let logs = stuck.into_iter();
        let logs = Vec::from_iter(logs.map(|(place, own)| read(&sim, place, own, quickly)));
        send(&mesh[0], ROLE, sent).await.unwrap();
        for log in logs {
            log.expect_all(&sim, sent + 1).await;
        }
    });
}

#[test]
fn a_holder_that_comes_later_ends_the_wait_for_a_stuck_one() {
    check(|sim| async move {
        let mesh = start(&sim).await;
        let _stuck = mesh[1].subscribe(ROLE).await.unwrap();
        let late = async {
            sim.sleep(secs(20)).await;
            read(&sim, 2, mesh[2].subscribe(ROLE).await.unwrap(), quickly);
        };
        let (took, ()) = tokio::join!(send_all(&sim, &mesh[0], ROLE, 0..WINDOW), late);
        assert!((secs(20)..secs(25)).contains(&took), "{took:?}");
    });
}

#[test]
fn senders_wait_for_no_observer_no_skipping_subscription_and_no_holder_that_is_cut_off() {
    check(|sim| async move {
        let mesh = start(&sim).await;
        let _observer = mesh[1].subscribe(ROLE).observe().await.unwrap();
        let skipping = mesh[1].subscribe("orders:*").skip_when_behind(1 << 20);
        let _skipping = skipping.await.unwrap();
        let _holder = mesh[2].subscribe(ROLE).await.unwrap();
        send_all(&sim, &mesh[0], ROLE, 0..8).await;
        sim.crash(2);
        let took = send_all(&sim, &mesh[0], ROLE, 8..WINDOW + 8).await;
        assert!(took < secs(4), "{took:?}");
    });
}
