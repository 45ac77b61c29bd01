//! The program is the holder: its claims end with it, and no message is lost while it restarts.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use rolecast_test_support::eventually;
use serde_json::{Value, json};

use super::{Reader, Served, output};
use crate::place::Place;

const PLAIN: &str = "v1/roles/cron/messages?unique=true&lease=1";
const RENEWED: &str = "v1/roles/cron/messages?unique=true&lease=1&renew=true";

#[test]
fn each_reader_is_a_claimant_and_owns_a_role_while_it_is_connected() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1"]);
    let first = served.stream("v1/roles/cron/messages?unique=true", None);
    let (id, owner) = first.next("owner");
    let second = served.stream("v1/roles/cron/messages?unique=true", None);
    let claim = second.next("holding").1["claim"].clone();
    assert_eq!(second.next("taken").1["fence"], owner["fence"]);

    // A reconnect continues the claim.
    drop(first);
    served.await_readers(1);
    served.post("v1/roles/cron/messages", "tick");
    let resumed = served.stream("v1/roles/cron/messages?unique=true", Some(&id));
    assert_eq!(resumed.next("message").1["payload"], "tick");
    assert_eq!(
        served.json("v1/owners")["owners"][0]["fence"],
        owner["fence"]
    );

    drop(resumed);
    let gone_at = Instant::now();
    let fence = second.next("owner").1["fence"].clone();
    assert!(fence.as_u64() > owner["fence"].as_u64());
    // An ordinary reader is waited for much longer.
    assert!(gone_at.elapsed() < Duration::from_secs(25));

    let renew = served.get(&format!("v1/claims/{claim}/renew"), &["-d", ""]);
    renew.is_problem(400, "malformed", false);
    let release = || served.get(&format!("v1/claims/{claim}"), &["-X", "DELETE"]);
    assert_eq!(release().status, 204);
    let (_, lost) = second.next("lost");
    assert_eq!(
        (&lost["fence"], &lost["reason"]),
        (&fence, &json!("released"))
    );
    release().is_problem(404, "gone", false);
}

#[test]
fn the_release_of_a_claim_that_has_lost_its_role_fails_unless_a_renewal_has_said_so() {
    let place = Place::new();
    let elector = place.start(&["node", "--listen", "127.0.0.1:0", "--elector", "1/1"]);
    let seed = elector.event("started")["addr"].clone();
    let served = Served::start(&place, &["--seed", seed.as_str().unwrap()]);
    eventually("the node knows the elector", || {
        served.json("v1/electors")["electors"][0]["state"] == "leads"
    });
    let plain = served.stream("v1/roles/plain/messages?unique=true", None);
    let unnoticed = plain.next("holding").1["claim"].clone();
    plain.next("owner");
    let renewed = served.stream("v1/roles/renewed/messages?unique=true&renew=true", None);
    let noticed = renewed.next("holding").1["claim"].clone();
    let has_fence = || {
        let renewal = served.get(&format!("v1/claims/{noticed}/renew"), &["-d", ""]);
        assert_eq!(renewal.status, 200, "{renewal:?}");
        !serde_json::from_str::<Value>(&renewal.body).unwrap()["fence"].is_null()
    };
    eventually("the claim owns its role", has_fence);
    drop(elector);
    eventually("a renewal has no fence", || !has_fence());
    let release = |claim| served.get(&format!("v1/claims/{claim}"), &["-X", "DELETE"]);
    assert_eq!(release(noticed.clone()).status, 204);
    plain.next("lost");
    release(unnoticed).is_problem(409, "lock-lost", true);
}

#[test]
fn a_claim_is_checked_before_it_waits() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1"]);
    let owner = served.stream(PLAIN, None);
    owner.next("owner");
    assert_eq!(served.json("v1/owners")["owners"][0]["lease_ms"], 1_000);
    let claim = |target: &str| served.get(&format!("v1/roles/{target}"), &[]);
    claim("other/messages?unique=true&lease=10").is_problem(409, "lease-refused", false);
    for query in ["unique=true&lease=500ms", "lease=1", "renew=true"] {
        claim(&format!("cron/messages?{query}")).is_problem(400, "malformed", false);
    }
    let recover = served.get("v1/electors/recover", &["-X", "POST"]);
    recover.is_problem(403, "no-token", false);
}

/// Renews a claim; gives its fence, and until when its program may act on that.
fn renew(served: &Served, claim: &Value) -> (Value, Instant) {
    let sent_at = Instant::now();
    let renewal = served.post(&format!("v1/claims/{claim}/renew"), "");
    let renewal: Value = serde_json::from_str(&renewal).unwrap();
    let valid = Duration::from_millis(renewal["valid_ms"].as_u64().unwrap());
    (renewal["fence"].clone(), sent_at + valid)
}

/// Opens a renewed claim and keeps it until it owns the role.
fn own(served: &Served, path: &str) -> (Reader, Value) {
    let reader = served.stream(path, None);
    let claim = reader.next("holding").1["claim"].clone();
    eventually("it owns the role", || !renew(served, &claim).0.is_null());
    (reader, claim)
}

#[test]
fn a_renewed_claim_outlasts_its_connection_and_ends_when_it_is_not_renewed() {
    let place = Place::new();
    let served = Served::start(&place, &["--elector", "1/1"]);
    let (reader, claim) = own(&served, "v1/roles/cron/messages?unique=true&renew=true");
    let (fence, _) = renew(&served, &claim);
    let next = served.stream(PLAIN, None);
    drop(reader);
    let gone_at = Instant::now();
    eventually("a plain claim would have ended", || {
        assert_eq!(renew(&served, &claim).0, fence);
        gone_at.elapsed() > Duration::from_millis(3_500)
    });
    let (_, valid_until) = renew(&served, &claim);
    next.next("owner");
    assert!(Instant::now() > valid_until);
    let late = served.get(&format!("v1/claims/{claim}/renew"), &["-d", ""]);
    late.is_problem(404, "gone", false);

    // A claimant that waits has to renew, too.
    let waiting = served.stream(RENEWED, None);
    assert_eq!(waiting.next("closed").1["reason"], "the claim has expired");
}

#[test]
fn a_node_that_stops_keeps_a_role_until_its_program_knows() {
    let place = Place::new();
    let elector = Served::start(&place, &["--elector", "1/1"]);
    let served = Served::start(&place, &["--seed", &elector.addr()]);
    let (_reader, claim) = own(&served, "v1/roles/cron/messages?unique=true&renew=true");
    let next = elector.stream(PLAIN, None);
    next.next("taken");
    let (_, valid_until) = renew(&served, &claim);
    served.node.signal(Signal::SIGTERM);
    next.next("owner");
    assert!(Instant::now() > valid_until);
}

#[test]
fn a_node_that_stops_gives_a_role_up_as_soon_as_its_program_has_released_it() {
    let place = Place::new();
    let elector = Served::start(&place, &["--elector", "1/1", "--state-dir", "elector"]);
    let served = Served::start(&place, &["--seed", &elector.addr()]);
    let long = "v1/roles/cron/messages?unique=true&renew=true&lease=50";
    let (reader, claim) = own(&served, long);
    let next = elector.stream(PLAIN, None);
    next.next("taken");
    let (_, valid_until) = renew(&served, &claim);
    served.node.signal(Signal::SIGTERM);
    assert_eq!(reader.next("lost").1["reason"], "closed");
    let released = served.get(&format!("v1/claims/{claim}"), &["-X", "DELETE"]);
    assert_eq!(released.status, 204);
    next.next("owner");
    assert!(Instant::now() < valid_until);
}

#[test]
fn a_multicast_between_two_readers_goes_to_the_second_only_if_their_program_has_a_name() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    for (role, query, expected) in [("a", "program=billing", "one"), ("b", "", "two")] {
        let path = format!("v1/roles/{role}/messages");
        let read = || served.stream(&format!("{path}?{query}"), None);
        read().next("holding");
        served.await_readers(0);
        served.post(&format!("{path}?ack=true"), "one");
        let next = read();
        next.next("holding");
        served.post(&path, "two");
        assert_eq!(next.next("message").1["payload"], expected);
    }
}

#[test]
fn requests_go_to_other_holders_while_a_role_has_no_reader() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let _other = place.start_listener(&served.addr(), &["price", "--reply", "17"]);
    let reader = served.read("price", None);
    let holders = || {
        served.json("v1/roles/price")["holders"]
            .as_array()
            .unwrap()
            .len()
    };
    eventually("both hold the role", || holders() == 2);
    drop(reader);
    served.await_readers(0);
    for _ in 0..4 {
        assert_eq!(served.post("v1/roles/price/requests?timeout=5s", "?"), "17");
    }
    assert_eq!(holders(), 2);

    let back = served.read("price", None);
    for _ in 0..4 {
        served.post("v1/roles/price/messages?to=one", "for one");
    }
    assert_eq!(back.next("message").1["payload"], "for one");
}

#[test]
fn a_role_without_a_reader_holds_no_sender_back_and_reports_its_losses() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    drop(served.read("news", None));
    served.await_readers(0);
    let first = served.begin("v1/roles/news/messages?ack=true&timeout=20", &["-d", "one"]);
    eventually("it is sent", || {
        served.figure("rolecast_messages_sent_total") > 0.0
    });
    // curl sends this once for each number: more than a window.
    let flood = ["-d", &"x".repeat(60_000)];
    let mut flood = served.begin("v1/roles/news/messages?timeout=[20-99]", &flood);
    assert_eq!(flood.finish().code, Some(0));
    let receipt: Value = serde_json::from_str(&output(first)).unwrap();
    assert_eq!(receipt["skipped"], json!([served.json("v1/node")["node"]]));
}

#[test]
fn head_takes_nothing() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let head = served.get("v1/roles/orders/messages", &["-I"]);
    assert!(
        head.headers.contains("text/event-stream; charset=utf-8"),
        "{head:?}"
    );
    let sent = served.get("v1/roles/orders/messages", &["-d", "17 shoes"]);
    sent.is_problem(503, "no-holder", false);
    assert_eq!(served.get("v1/payloads/17", &["-I"]).status, 405);
}
