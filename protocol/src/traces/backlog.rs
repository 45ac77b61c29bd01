//! Frames that overtake a backlog, while links and nodes fail.

use crate::traces::net::Net;

/// Node 1 has queued 60 kB for node 2, and its data frames take this long.
fn with_backlog(latency_ms: u64) -> Net {
    let mut net = Net::new();
    net.play("start 1; start 2; hold 2 log; hold 2 r; run 2000");
    let burst = "x".repeat(60_000);
    net.play(&format!("late 1 2 {latency_ms}; digest 1 log {burst}"));
    net
}

/// The payloads that node 2 gets in a trace.
fn delivered(trace: &str) -> Vec<&str> {
    let lines = trace.lines().filter(|line| line.starts_with("2 gets"));
    lines.filter_map(|line| line.rsplit(' ').next()).collect()
}

#[test]
fn a_link_that_keeps_up_carries_no_copies() {
    let mut net = with_backlog(150);
    let burst = "x".repeat(60_000);
    for _ in 0..10 {
        let trace = net.play(&format!("digest 1 log {burst}; tell 1 r a; run 70"));
        assert!(!trace.contains("round"), "{trace}");
    }
}

#[test]
fn frames_arrive_once_and_in_order_if_a_round_or_its_acknowledgement_is_lost() {
    for direction in ["1 2", "2 1"] {
        let mut net = with_backlog(1_500);
        let commands = format!(
            "run 300; late-control {direction} 50; tell 1 log last; ask 1 r a; run 10; digest 1 r b; run 10;
            cut 1 2; heal 1 2; late-control {direction} 1; tell 1 r c; run 700"
        );
        assert_eq!(delivered(&net.play(&commands)), ["a", "b", "c"]);
        assert_eq!(delivered(&net.play("run 2000")), ["last"]);
    }
}

#[test]
fn a_request_that_has_overtaken_counts_as_sent_to_a_stopping_holder() {
    let mut net = with_backlog(1_500);
    let trace = net.play("ask 1 r a; ask 1 log b; run 300");
    assert_eq!(delivered(&trace), ["a"]);
    let trace = net.play("retire 2; run 10; leave 2; run 100");
    let answers = trace.lines();
    let answers = answers.filter_map(|line| line.strip_prefix("1 has an answer of 2: "));
    assert_eq!(Vec::from_iter(answers), ["Unknown", "NotSent"]);
}
