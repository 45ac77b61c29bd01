//! Benchmarks, in short: that they run, count everything and say so.

use serde_json::Value;

use crate::place::Place;

/// Runs a benchmark and gives the objects that it prints.
fn measure(args: &[&str]) -> Vec<Value> {
    let place = Place::new();
    let ended = place.run_busy(&[&["bench"], args, &["--json"]].concat());
    assert_eq!(ended.code, Some(0), "{args:?}: {ended:?}");
    let lines = ended.stdout.lines();
    let objects = lines.map(|line| serde_json::from_str(line).expect("one object a line"));
    objects.collect()
}

#[track_caller]
fn assert_counted(measured: &Value, delivered: u64) {
    assert_eq!(measured["delivered"], delivered, "{measured}");
    assert_eq!(measured["lost"], 0, "{measured}");
    assert!(measured["wall_s"].as_f64() > Some(0.0), "{measured}");
    assert!(measured["cpu_s"].as_f64() > Some(0.0), "{measured}");
}

#[test]
fn everything_that_one_sends_is_counted_at_each_receiver() {
    let fanout = measure(&["fanout", "--subs", "2", "--count", "3000", "--eager"]);
    assert_counted(&fanout[0], 6_000);
    assert!(
        fanout[0]["loopback_bytes_per_delivery"].as_f64() > Some(64.0),
        "{fanout:?}"
    );

    let latency = measure(&["latency", "--subs", "2", "--rate", "200", "--secs", "1"]);
    assert_counted(&latency[0], 400);
    assert!(latency[0]["p50_us"].as_f64() <= latency[0]["p99_us"].as_f64());

    let roles = measure(&["fanout", "--subs", "1", "--count", "300", "--roles", "7"]);
    assert_counted(&roles[0], 300);

    let large = measure(&["fanout", "--subs", "2", "--count", "20", "--size", "100000"]);
    assert_counted(&large[0], 40);

    let reqrep = measure(&["reqrep", "--count", "300", "--inflight", "4"]);
    assert_counted(&reqrep[0], 300);
}

#[test]
fn processes_behind_daemons_are_measured() {
    for system in ["attached", "direct"] {
        let fanout = measure(&[
            "fanout", "--subs", "2", "--count", "300", "--system", system,
        ]);
        assert_eq!(fanout[0]["system"], system);
        assert_counted(&fanout[0], 600);
    }
}

#[test]
fn jobs_are_measured_in_a_crowd_and_one_at_a_time() {
    let queued = &measure(&[
        "queue",
        "--workers",
        "2",
        "--count",
        "300",
        "--threads",
        "2",
    ])[0];
    assert_eq!(queued["lost"], 0, "{queued}");
    for figure in ["jobs_per_s", "cpu_us_per_job", "p50_us"] {
        assert!(queued[figure].as_f64() > Some(0.0), "{figure}: {queued}");
    }
}

#[test]
fn total_order_is_measured_at_full_speed_and_at_a_rate() {
    let measured = &measure(&["order", "--senders", "3", "--subs", "2", "--secs", "1"])[0];
    assert_eq!(measured["lost"], 0, "{measured}");
    assert_eq!(measured["electors"], 3, "{measured}");
    for figure in ["deliveries_per_s", "p50_us", "p99_us"] {
        assert!(
            measured[figure].as_f64() > Some(0.0),
            "{figure}: {measured}"
        );
    }
    assert!(measured["p50_us"].as_f64() <= measured["p99_us"].as_f64());
}

#[test]
fn processes_that_join_know_each_other_in_the_end() {
    let joined = measure(&["join", "--nodes", "3"]);
    assert_eq!(joined[0]["nodes"], 3, "{joined:?}");
    let seconds = |name: &str| joined[0][name].as_f64().expect("seconds");
    assert!(0.0 < seconds("median_s") && seconds("median_s") <= seconds("wall_s"));
    assert!(joined[0]["sockets"].as_u64() >= Some(1), "{joined:?}");
}

#[test]
fn kept_messages_are_confirmed_and_drained_and_their_stores_removed() {
    let stores = tempfile::tempdir().unwrap();
    let dir = stores.path().to_str().unwrap();
    let kept = &measure(&["kept", "--count", "500", "--inflight", "32", "--dir", dir])[0];
    assert_eq!((&kept["count"], &kept["lost"]), (&500.into(), &0.into()));
    for figure in ["confirmed_per_s", "drained_per_s", "start_p50_us", "p50_us"] {
        assert!(kept[figure].as_f64() > Some(0.0), "{kept}");
    }
    assert_eq!(stores.path().read_dir().unwrap().count(), 0);
}
