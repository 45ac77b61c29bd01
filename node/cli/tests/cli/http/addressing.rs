//! Sending to the holders in a site, on a host or of a service, and by a sticky key.

use std::collections::BTreeSet;

use rolecast_test_support::eventually;
use serde_json::Value;

use super::Served;
use crate::place::Place;

#[test]
fn holders_are_chosen_by_place_service_and_key() {
    let place = Place::new();
    let ams = Served::start(&place, &["--site", "ams", "--host", "a1"]);
    let fra = Served::start(
        &place,
        &["--site", "fra", "--host", "f1", "--seed", &ams.addr()],
    );
    let _db = place.start(&[
        "listen",
        "--own-service",
        "--listen",
        "127.0.0.1:0",
        "--seed",
        &ams.addr(),
        "--service",
        "db",
        "--instance",
        "2",
    ]);
    let _readers = [&ams, &fra].map(|served| served.read("cache", None));
    let [in_ams, in_fra] = [&ams, &fra].map(|served| served.json("v1/node")["node"].clone());
    let try_send = |target: &str| ams.get(&format!("v1/roles/{target}"), &["-d", "x"]);
    let send = |target: &str| serde_json::from_str::<Value>(&try_send(target).body).unwrap();
    eventually("all are known", || {
        send("cache/messages")["holders"] == 2 && send("db/messages?service=true")["holders"] == 1
    });

    assert_eq!(send("cache/messages?exact=true")["holders"], 2);
    assert_eq!(send("cach*/messages?pattern=true")["holders"], 2);
    for target in [
        "cach*/messages",
        "cach*/messages?exact=true",
        "cach*/messages?to=one",
        "cach*/messages/batch",
        "cach*/requests",
        "cach*/requests?to=all",
        "*/messages",
    ] {
        let refused = try_send(target);
        refused.is_problem(400, "malformed", false);
        assert!(refused.body.contains("add pattern=true"), "{target}");
    }
    assert_eq!(send("cache/messages?site=fra")["holders"], 1);
    for _ in 0..3 {
        assert_eq!(send("cache/messages?to=one&site=fra")["node"], in_fra);
        assert_eq!(send("cache/messages?to=one&host=a1")["node"], in_ams);
        assert_eq!(
            send("cache/messages?to=one&prefer_site=fra")["node"],
            in_fra
        );
    }
    assert!(send("cache/messages?to=one&prefer_site=oslo")["node"].is_string());
    let holder_of = |key| send(&format!("cache/messages?to=one&sticky={key}"))["node"].to_string();
    let holders = Vec::from_iter((0..24).map(holder_of));
    assert_eq!(BTreeSet::from_iter(&holders).len(), 2);
    assert!((0..24).rev().all(|key| holder_of(key) == holders[key]));
    assert_eq!(send("db/messages?service=true&instance=2")["holders"], 1);

    for target in [
        "cache/requests?site=oslo",
        "db/messages?service=true&instance=1",
        "db/messages",
    ] {
        try_send(target).is_problem(503, "no-holder", false);
    }
    for query in [
        "instance=2",
        "sticky=17",
        "site=",
        "to=one&sticky=",
        "site=fra&order=total",
        "site=fra&keep=1h",
    ] {
        try_send(&format!("cache/messages?{query}")).is_problem(400, "malformed", false);
    }
}

#[test]
fn a_command_that_cannot_reply_leaves_the_requests_to_the_service() {
    let place = Place::new();
    let served = Served::start(&place, &["--role", "prices"]);
    let _service = place.start_listener(&served.addr(), &["prices", "--reply", "80"]);
    let watcher = place.start_listener(&served.addr(), &["prices"]);
    eventually("all three hold the role", || {
        served.json("v1/roles/prices")["holders"][2].is_string()
    });
    for key in 0..6 {
        for query in [String::new(), format!("&sticky={key}")] {
            let path = format!("v1/roles/prices/requests?timeout=50{query}");
            assert_eq!(served.post(&path, "shoes"), "80");
        }
    }
    let all = served.post("v1/roles/prices/requests?to=all&timeout=50", "shoes");
    let all: Value = serde_json::from_str(&all).unwrap();
    assert_eq!(all["answers"].as_array().unwrap().len(), 1, "{all}");
    assert_eq!(all["answers"][0]["payload"], "80");
    for _ in 0..3 {
        let taken = served.post("v1/roles/prices/messages?to=one&timeout=50", "an anycast");
        assert!(
            taken.contains(all["answers"][0]["node"].as_str().unwrap()),
            "{taken}"
        );
    }
    served.post("v1/roles/prices/messages", "a multicast");
    assert_eq!(watcher.event("message")["payload"], "a multicast");
}

#[test]
fn no_request_is_sent_to_a_command_that_cannot_reply() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let watcher = place.start_listener(&served.addr(), &["prices"]);
    eventually("it holds the role", || {
        served.json("v1/roles/prices")["holders"][0].is_string()
    });
    for path in [
        "prices/requests",
        "prices/requests?to=all",
        "pr*/requests?pattern=true",
    ] {
        let refused = served.get(&format!("v1/roles/{path}"), &["-d", "shoes"]);
        refused.is_problem(503, "no-holder", false);
    }
    let asked = place.visit(
        &served.addr(),
        &["request", "prices", "shoes", "--wait", "2s"],
    );
    assert_eq!(asked.code, Some(1), "{asked:?}");
    served.post("v1/roles/prices/messages?to=one", "an anycast");
    assert_eq!(watcher.event("message")["payload"], "an anycast");
}
