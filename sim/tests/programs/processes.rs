//! A simulated process owns what it starts and stores.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::NodeBuilder;
use rolecast_sim::{Check, Sim, millis, secs};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

/// Counts ten times a second, in the grandchild of a task that has ended.
async fn count_in_grandchild(count: Arc<AtomicU32>) {
    tokio::spawn(async move {
        tokio::spawn(async move {
            loop {
                sleep(millis(100)).await;
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
    });
}

#[test]
fn spawned_tasks_pause_and_crash_with_their_process() {
    Check::new().seeds(0..2).run(|sim| async move {
        let _nodes = sim.start(2).await;
        let counts: [Arc<AtomicU32>; 3] = Default::default();
        sim.spawn(0, count_in_grandchild(Arc::clone(&counts[0])));
        sim.spawn(1, count_in_grandchild(Arc::clone(&counts[1])));
        count_in_grandchild(Arc::clone(&counts[2])).await;
        sim.sleep(millis(50)).await;
        let in_a_second = async || {
            sim.sleep(secs(1)).await;
            let take = |count: &Arc<AtomicU32>| count.swap(0, Ordering::Relaxed);
            counts.each_ref().map(take)
        };
        assert_eq!(in_a_second().await, [10, 10, 10]);
        sim.pause(1);
        assert_eq!(in_a_second().await, [10, 0, 10]);
        sim.resume(1);
        // The overdue timer fires at once.
        assert!(matches!(in_a_second().await, [10, 10 | 11, 10]));
        sim.crash(1);
        assert_eq!(in_a_second().await, [10, 0, 10]);
        let _successor = sim.restart(1).await;
        assert_eq!(in_a_second().await, [10, 0, 10]);
    });
}

#[test]
fn a_crash_runs_no_destructor() {
    /// Writes when it is dropped, as a `BufWriter` does.
    struct Buffer(Arc<AtomicU32>);
    impl Drop for Buffer {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
    let writes = Arc::new(AtomicU32::new(0));
    Check::new().seeds(0..1).run(|sim| {
        let writes = Arc::clone(&writes);
        async move {
            let _nodes = sim.start(1).await;
            let buffer = Buffer(Arc::clone(&writes));
            sim.spawn(0, async move {
                let _buffer = buffer;
                std::future::pending::<()>().await;
            });
            sim.sleep(secs(1)).await;
            let _successor = sim.restart(0).await;
            sim.sleep(secs(1)).await;
            assert_eq!(writes.load(Ordering::Relaxed), 0);
        }
    });
    assert_eq!(Arc::strong_count(&writes), 1, "the run leaks nothing");
}

#[test]
fn a_process_that_stops_itself_runs_no_further_task() {
    for stop in [Sim::pause, Sim::crash] {
        Check::new().seeds(0..1).run(|sim| async move {
            let _nodes = sim.start(1).await;
            let (ran, mut runs) = mpsc::unbounded_channel();
            let inside = sim.clone();
            sim.spawn(0, async move {
                tokio::spawn(async move { ran.send(()) });
                stop(&inside, 0);
            });
            sim.sleep(secs(1)).await;
            assert!(runs.try_recv().is_err());
        });
    }
}

#[test]
fn all_places_share_one_clock() {
    Check::new().seeds(0..4).run(|sim| async move {
        let _nodes = sim.start(2).await;
        let began = Instant::now();
        let began_at = sim.now();
        let (first, woken) = oneshot::channel();
        let (second, result) = oneshot::channel();
        sim.spawn(0, async move {
            sleep(millis(1_234)).await;
            first.send(()).unwrap();
        });
        sim.sleep(millis(700)).await;
        let inside = sim.clone();
        sim.spawn(1, async move {
            woken.await.unwrap();
            second.send((inside.now(), began.elapsed())).unwrap();
        });
        let (now, elapsed) = result.await.unwrap();
        assert_eq!(now - began_at, millis(1_234));
        assert_eq!(elapsed.as_micros(), 1_234_000);
        assert_eq!(began.elapsed(), millis(1_234));
    });
}

#[test]
fn only_a_state_directory_keeps_the_id() {
    Check::new().seeds(0..1).run(|sim| async move {
        let start = async |builder: NodeBuilder| builder.start().await.unwrap().id();
        let plain = start(sim.builder()).await;
        assert_ne!(sim.restart(0).await.id(), plain);

        let stored = start(sim.builder_at(0).state_dir("state")).await;
        assert_eq!(sim.restart(0).await.id(), stored);
        assert_ne!(start(sim.builder_at(0)).await, stored);
        assert_ne!(start(sim.builder_at(0).state_dir("other")).await, stored);
        assert_ne!(start(sim.builder().state_dir("state")).await, stored);
        assert_eq!(start(sim.builder_at(0).state_dir("state")).await, stored);
    });
}

#[test]
fn electors_with_the_same_path_have_their_own_directories() {
    Check::new().seeds(0..8).run(|sim| async move {
        for _ in 0..2 {
            let mut nodes = Vec::new();
            for place in 0..3 {
                let builder = sim.builder_at(place).elector(place as u8 + 1, 3);
                nodes.push(builder.state_dir("/var/lib/app").start().await.unwrap());
            }
            let owned = tokio::time::timeout(secs(60), nodes[0].lock("leader")).await;
            drop(owned.expect("there is a leader").unwrap());
        }
    });
}

#[test]
fn each_machine_has_its_own_wall_clock() {
    Check::new().seeds(0..1).run(|sim| async move {
        let mut nodes = sim.start(2).await;
        let began = nodes[0].wall_clock();
        sim.set_wall_clock(1, began - secs(60));
        sim.sleep(secs(5)).await;
        assert_eq!(nodes[0].wall_clock(), began + secs(5));
        assert_eq!(nodes[1].wall_clock(), began - secs(55));
        nodes[1] = sim.restart(1).await;
        assert_eq!(nodes[1].wall_clock(), nodes[0].wall_clock() - secs(60));
    });
}

#[test]
fn a_seed_can_be_a_host_name() {
    Check::new().seeds(0..4).run(|sim| async move {
        let first = sim.builder().start().await.unwrap();
        let second = sim.builder().seeds(["Mesh.example:9000"]).start().await;
        let second = second.unwrap();
        sim.sleep(secs(20)).await;
        assert_eq!(second.unknown_seeds(), ["Mesh.example:9000"]);
        assert_eq!(second.members().await.len(), 1, "it has no other seed");
        sim.add_host_name(0, "mesh.example");
        sim.meet([&first, &second]).await;
    });
}

/// Asks and answers, with sleeps of odd lengths.
async fn chatter(builder: NodeBuilder, pause: Duration) {
    let node = builder.start().await.unwrap();
    let mut inbox = node.register("echo").await.unwrap();
    tokio::spawn(async move {
        while let Some(item) = inbox.next().await {
            if let rolecast::InboxItem::Message(request) = item {
                let _ = request.reply("pong").await;
            }
        }
    });
    loop {
        let _ = node.channel("echo").request("ping").timeout(secs(2)).await;
        sleep(pause).await;
    }
}

#[test]
fn whole_programs_under_random_faults_repeat_exactly() {
    let traces = || {
        let traces = Mutex::new(Vec::new());
        Check::new().seeds(0..6).run(|sim| {
            let traces = &traces;
            async move {
                let pause = |place| Duration::from_nanos(37_123_457 * (place as u64 + 1));
                let start = |place| sim.spawn(place, chatter(sim.builder_at(place), pause(place)));
                (0..3).for_each(start);
                sim.chaos(0..3, secs(20), start).await;
                traces.lock().unwrap().push(sim.trace_hash());
            }
        });
        traces.into_inner().unwrap()
    };
    assert_eq!(traces(), traces());
}
