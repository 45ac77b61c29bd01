//! The comparison with bare QUIC, in short: that it runs, counts everything and divides the right figures.

use std::process::Command;

use rolecast_test_support::run;
use serde_json::Value;

use crate::ROLECAST;

/// Runs a script of `tests/bench`, and returns the objects that it prints.
fn script(name: &str, arguments: &str) -> Vec<Value> {
    let mut command = Command::new(format!("{}/bench/{name}", env!("CARGO_MANIFEST_DIR")));
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    command.arg(ROLECAST).args(arguments.split(' '));
    let ended = run(command, "");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    ended.objects()
}

#[test]
fn bare_connections_deliver_everything() {
    for (arguments, delivered) in [
        ("fanout --subs 2 --count 3000", 6_000),
        ("fanout --subs 2 --count 20 --size 100001", 40),
        ("latency --subs 2 --rate 200 --secs 1", 400),
        ("reqrep --count 300 --inflight 40 --threads 2", 300),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bare-quic"));
        command.args(arguments.split(' '));
        let ended = run(command, "");
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let measured = &ended.objects()[0];
        assert_eq!(measured["delivered"], delivered, "{measured}");
        assert!(
            measured["cpu_us_per_delivery"].as_f64() > Some(0.0),
            "{measured}"
        );
    }
}

#[test]
fn single_requests_are_compared_by_their_time_and_crowds_by_their_number() {
    for (inflight, figure) in [(1, "p50_us"), (4, "req_per_s")] {
        let arguments = format!("reqrep --count 50 --inflight {inflight} --pairs 1");
        let compared = &script("compare.py", &arguments)[0];
        assert_eq!(compared["figure"], figure);
        let first = |name: &str| compared[name][0].as_f64().expect("a number");
        let ratio = compared["ratio"].as_f64().expect("a number");
        assert!((ratio - first("measured") / first("ceiling")).abs() < 1e-6);
    }
}
