//! Random faults, and what a test that fails under them prints.

use std::cell::Cell;
use std::panic::catch_unwind;
use std::process::Command;
use std::sync::{Arc, Mutex};

use rolecast::NodeBuilder;
use rolecast_sim::{Check, Sim, millis, secs};

/// Fails if the process at place 1 starts a third time.
async fn survives_one_restart(sim: Sim) {
    async fn program(builder: NodeBuilder, place: usize, starts: Arc<Mutex<[u32; 3]>>) {
        let node = builder.start().await.unwrap();
        let mut counts = *starts.lock().unwrap();
        counts[place] += 1;
        *starts.lock().unwrap() = counts;
        tokio::spawn(async move { tracing::warn!("start {}", counts[place]) });
        assert!(counts[1] < 3, "a third start");
        node.closed().await;
    }
    let starts = Arc::default();
    let start = |place| {
        let program = program(sim.builder_at(place), place, Arc::clone(&starts));
        sim.spawn(place, program);
    };
    (0..3).for_each(start);
    sim.sleep(millis(1_500)).await;
    tracing::warn!("the faults begin");
    // Each call draws its own kinds of fault.
    for _ in 0..8 {
        sim.chaos(0..3, secs(20), start).await;
    }
}

#[test]
fn a_failure_prints_the_fewest_faults_and_replays_them() {
    const FAILS: &str = "ROLECAST_TEST_FAILS";
    if std::env::var_os(FAILS).is_some() {
        let subscriber = tracing_subscriber::fmt().without_time().with_ansi(false);
        subscriber.with_writer(rolecast_sim::log_writer).init();
        return Check::new().seeds(0..1).run(survives_one_restart);
    }
    let run = |variables: &[(&str, &str)]| {
        let mut test = Command::new(std::env::current_exe().unwrap());
        let name = "faults::a_failure_prints_the_fewest_faults_and_replays_them";
        test.args([name, "--exact", "--nocapture"]).env(FAILS, "1");
        let ended = test.envs(variables.iter().copied()).output().unwrap();
        assert!(!ended.status.success());
        String::from_utf8(ended.stderr).unwrap()
    };
    let faults = |output: &str| -> Vec<String> {
        let lines = output.lines().filter(|line| line.contains("s to "));
        lines.map(str::to_owned).collect()
    };

    let first = run(&[]);
    assert_eq!(faults(&first).len(), 2, "{first}");
    let is_needed = |fault: &String| fault.ends_with("crash of place 1");
    assert!(faults(&first).iter().all(is_needed), "{first}");
    assert!(!first.contains("(0 more were left out)"), "{first}");
    let logged = |start: &str, end: &str| {
        let is_line = |line: &&str| line.starts_with(start) && line.ends_with(end);
        first.lines().filter(is_line).count()
    };
    assert_eq!(logged("    0.000s place 2 ", "start 1"), 1, "{first}");
    assert_eq!(logged("    1.500s test ", "faults begin"), 1, "{first}");

    let (_, replay) = first.split_once("ROLECAST_SIM_FAULTS=").unwrap();
    let (numbers, _) = replay.split_once(' ').unwrap();
    let again = run(&[("ROLECAST_SIM_SEED", "0"), ("ROLECAST_SIM_FAULTS", numbers)]);
    assert_eq!(faults(&again), faults(&first), "{again}");
    assert_eq!(again.matches("start 2").count(), 1, "{again}");
}

/// The report of a check that has to fail.
fn report_of(check: fn()) -> String {
    let panic = catch_unwind(check).expect_err("the test fails");
    *panic.downcast::<String>().unwrap()
}

#[test]
fn fewer_faults_count_only_if_the_test_fails_in_the_same_way() {
    let report = report_of(|| {
        Check::new().seeds(0..1).run(|sim| async move {
            let starts = Cell::new(0);
            let start = |place| {
                starts.set(starts.get() + 1);
                drop(sim.builder_at(place));
            };
            (0..2).for_each(start);
            for _ in 0..8 {
                sim.chaos(0..2, secs(30), start).await;
            }
            assert!(starts.get() < 4, "a second restart");
            assert!(starts.get() > 2, "no restart was tested");
        });
    });
    assert!(report.starts_with("a second restart"), "{report}");
}

#[test]
fn the_usual_seeds_find_a_leader_that_ignores_its_fence() {
    async fn lead(builder: NodeBuilder, last_fence: Arc<Mutex<u64>>) {
        let node = builder.start().await.unwrap();
        loop {
            let guard = node.lock("leader").await.unwrap();
            while guard.is_owner() {
                tokio::time::sleep(millis(200)).await;
                let before = std::mem::replace(&mut *last_fence.lock().unwrap(), guard.fence());
                assert!(before <= guard.fence(), "a stale write");
            }
        }
    }
    let report = report_of(|| {
        Check::new().seeds(0..8).run(|sim| async move {
            let last_fence = Arc::default();
            let start = |place: usize| {
                let builder = sim.builder_at(place).elector(place as u8 + 1, 3);
                sim.spawn(place, lead(builder, Arc::clone(&last_fence)));
            };
            (0..3).for_each(start);
            sim.sleep(secs(5)).await;
            sim.chaos(0..3, secs(40), start).await;
        });
    });
    assert!(report.starts_with("a stale write"), "{report}");
    assert!(report.contains("pause of place"), "{report}");
}

#[test]
fn everything_is_healed_in_the_end() {
    Check::new().seeds(0..16).run(|sim| async move {
        let start = |place| {
            let builder = sim.builder_at(place);
            sim.spawn(place, async move {
                let node = builder.start().await.unwrap();
                let _inbox = node.register("up").await.unwrap();
                node.closed().await;
            });
        };
        (0..3).for_each(start);
        let watcher = sim.builder().start().await.unwrap();
        sim.chaos(0..3, secs(30), start).await;
        assert_eq!(sim.now(), secs(30));
        // By then, the processes that have crashed are declared down.
        sim.sleep(secs(60)).await;
        assert_eq!(watcher.members().await.len(), 4);
    });
}
