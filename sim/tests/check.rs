//! What the harness tells the author of a test that fails.

use std::future::Future;
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU32, Ordering};

use rolecast::{MeshSecret, Node};
use rolecast_sim::{Check, Sim, millis, secs};

/// What the first seed says of a test that fails.
fn failure<Ending>(test: fn(Sim) -> Ending) -> String
where
    Ending: Future<Output = ()>,
{
    let failed = catch_unwind(|| Check::new().seeds(0..1).run(test));
    let panic = failed.expect_err("the test fails");
    *panic.downcast::<String>().expect("it says why")
}

/// One after the other: they share the program's panic hook.
#[test]
fn a_failure_says_where_and_why() {
    let waits = failure(|sim| async move { sim.until(secs(1), async || false).await });
    assert!(waits.contains("tests/check.rs:"), "{waits}");
    assert!(waits.contains("ROLECAST_SIM_SEED=0"), "{waits}");

    let hangs = failure(|sim| async move {
        let is_late = async || {
            sim.sleep(secs(100)).await;
            true
        };
        sim.until(secs(5), is_late).await;
    });
    assert!(hangs.contains("after 5s of virtual time"), "{hangs}");

    let placed = failure(|sim| async move {
        let _nodes = [sim.builder(), sim.builder()];
        sim.spawn(1, async {
            tokio::time::sleep(millis(1_185)).await;
            panic!("here");
        });
        sim.sleep(secs(5)).await;
    });
    assert!(placed.contains("at place 1, after 1.185s"), "{placed}");

    let strays = failure(|_| async {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        assert!(RUNS.fetch_add(1, Ordering::Relaxed) > 0, "the first run");
    });
    assert!(strays.contains("ended differently"), "{strays}");
    assert!(strays.contains("such as a `static`"), "{strays}");
    assert_eq!(
        waits.contains("build with `--cfg tokio_unstable`"),
        !cfg!(tokio_unstable)
    );
    assert!(!waits.contains("ended differently"), "{waits}");

    let deaf = failure(|_| async {
        std::panic::set_hook(Box::new(|_| ()));
        // The task is never awaited.
        drop(tokio::spawn(async { panic!("unheard") }));
        tokio::time::sleep(secs(2)).await;
    });
    assert!(deaf.contains("panic hook"), "{deaf}");

    let heard = failure(|_| async {
        drop(tokio::spawn(async { panic!("heard") }));
        tokio::time::sleep(secs(2)).await;
    });
    assert!(heard.starts_with("heard"), "{heard}");

    let real = failure(|_| async {
        let node = Node::builder().secret(MeshSecret::generate());
        drop(node.listen("127.0.0.1:0").start().await);
    });
    assert!(real.contains("`sim.builder()`"), "{real}");

    let nested = failure(|_| async { Check::new().run(|_| async {}) });
    assert!(nested.contains("plain #[test]"), "{nested}");
}

#[test]
fn one_of_two_troubles_ends_by_itself() {
    Check::new().seeds(0..4).run(|sim| async move {
        let nodes = sim.start(3).await;
        let mut inboxes = Vec::new();
        for node in &nodes[1..] {
            inboxes.push(node.register("news").await.expect("it is free"));
        }
        nodes[0].wait_for("news", 2).await.expect("it is open");
        let one = sim.partition([1], [0, 2]);
        sim.partition([2], [0, 1]);
        nodes[0]
            .channel("news")
            .multicast("hello")
            .await
            .expect("two hold it");
        sim.mend(one);
        let [first, second] = &mut inboxes[..] else {
            panic!("two hold it");
        };
        assert!(first.next().await.is_some());
        let cut_off = tokio::time::timeout(millis(500), second.next()).await;
        assert!(cut_off.is_err(), "nothing gets through: {cut_off:?}");
        sim.heal();
        assert!(second.next().await.is_some());
    });
}
