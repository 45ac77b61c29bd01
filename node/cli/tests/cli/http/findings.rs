//! The incidents that one machine can stage in a moment: `doctor` names each, and nothing else. `tests/manual/incidents.py` has the others.

use std::net::UdpSocket;
use std::time::{Duration, UNIX_EPOCH};

use rolecast_test_support::eventually;
use serde_json::Value;

use super::Served;
use crate::place::{Place, spawn};

const KEEPER: [&str; 6] = ["--elector", "1/1", "--store", "store", "--store-max", "4M"];

/// Waits until there are exactly these findings, each written as its severity, its kind and its subject.
#[track_caller]
fn expect(served: &Served, expected: &[&str]) {
    let describe = |finding: &Value| {
        let words = ["severity", "kind", "subject"].map(|key| finding[key].as_str().unwrap());
        words.join(" ").trim().to_owned()
    };
    eventually(&format!("the findings {expected:?}"), || {
        let findings = served.json("v1/findings");
        let found = Vec::from_iter(
            findings["findings"]
                .as_array()
                .unwrap()
                .iter()
                .map(describe),
        );
        eprintln!("{findings}");
        found == expected
    });
}

fn start_keeper(place: &Place) -> Served {
    let served = Served::start(place, &KEEPER);
    eventually("the store works", || {
        served.get("v1/kept", &[]).status == 200
    });
    served
}

/// An address at which nothing answers.
fn silent() -> (UdpSocket, String) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = socket.local_addr().unwrap().to_string();
    (socket, addr)
}

#[test]
fn a_store_that_refuses_messages_is_critical_until_it_has_room() {
    let place = Place::new();
    let served = start_keeper(&place);
    place.write("scan", &"x".repeat(900_000));
    let scan = format!("@{}", place.path("scan").display());
    eventually("a refusal", || {
        let sent = served.get("v1/roles/scans/messages?keep=1h", &["--data-binary", &scan]);
        sent.status == 507
    });
    assert!(served.figure("rolecast_keeper_room_bytes") > 0.0);
    expect(&served, &["critical store-full 1"]);
    assert!(served.figure("rolecast_keepers_refusing") > 0.0);
    assert!(served.figure("rolecast_keeper_sync_seconds_total") > 0.0);
    served.post("v1/kept/scans/purge", "");
    expect(&served, &[]);
}

#[test]
fn scheduled_jobs_are_no_problem_and_paused_ones_are_named() {
    let place = Place::new();
    let served = start_keeper(&place);
    let submit = "v1/queues/mail/jobs?keep=30d&wait=0";
    served.post(&format!("{submit}&delay=7d"), "next week");
    expect(&served, &[]);
    assert!(served.figure("rolecast_kept_oldest_seconds") > 0.0);
    assert!(served.figure("rolecast_kept_overdue_seconds") <= 0.0);

    served.post(submit, "now");
    expect(&served, &["critical no-worker mail"]);
    assert!(served.figure("rolecast_kept_overdue_seconds") > 0.0);
    served.post("v1/kept/mail/consumers/default/pause", "");
    expect(&served, &["warning paused mail"]);
    assert_eq!(served.json("v1/queues/mail")["paused"], true);
    let seed = served.addr();
    let notice = "until `rolecast kept resume mail`";
    assert!(place.visit(&seed, &["queues"]).stdout.contains(notice));
    assert!(
        place
            .visit(&seed, &["jobs", "mail"])
            .stderr
            .contains(notice)
    );
}

#[test]
fn a_single_machine_is_healthy_only_if_it_is_its_own_seed() {
    let place = Place::new();
    let (_socket, nobody) = silent();
    let elector = Served::start(&place, &["--elector", "1/1", "--seed", &nobody]);
    expect(&elector, &["critical alone"]);
    eventually("it is not ready", || {
        let check = elector.get("readyz", &[]);
        check.status == 503 && check.body.contains("has not found the mesh")
    });

    let lost = Served::start(&place, &["--seed", &nobody]);
    expect(&lost, &["critical alone"]);

    // The same address, written in two ways.
    let own = lost.addr();
    drop(lost);
    let seed = own.replace("127.0.0.1", "localhost");
    let node = place.start(&[
        "node",
        "--listen",
        &own,
        "--http",
        "127.0.0.1:0",
        "--seed",
        &seed,
        "--elector",
        "1/1",
    ]);
    let url = node.event("started")["http"].as_str().unwrap().to_owned();
    let single = Served { node, url };
    expect(&single, &[]);
    eventually("it is ready", || {
        single.get("readyz?restart=true", &[]).status == 200
    });
}

#[test]
fn a_removed_seat_is_not_reported_as_down() {
    let place = Place::new();
    let first = Served::start(
        &place,
        &["--elector", "1/3", "--store", "1", "--state-dir", "s1"],
    );
    let seed = first.addr();
    let _others = [2, 3].map(|seat| {
        let args = format!("--elector {seat}/3 --store {seat} --state-dir s{seat} --seed {seed}");
        Served::start(&place, &Vec::from_iter(args.split(' ')))
    });
    eventually("all seats work", || {
        first.get("readyz?restart=true", &[]).status == 200
    });
    let resized = place.visit(&seed, &["electors", "resize", "1"]);
    assert_eq!(resized.code, Some(0), "{resized:?}");
    eventually("only the first seat has metrics", || {
        let metrics = first.get("metrics", &[]).body;
        metrics.contains("seat=\"1\"") && !metrics.contains("seat=\"2\"")
    });
}

#[test]
fn two_stores_are_counted() {
    let place = Place::new();
    let both = ["a", "b"].map(|store| {
        let served = Served::start(&place, &["--elector", "1/1", "--store", store]);
        served.post("v1/roles/orders/messages?keep=1h", store);
        served
    });
    assert_eq!(both[0].figure("rolecast_keepers_stores") as u64, 1);
    let [a, b] = both.each_ref().map(Served::addr);
    let between = Served::start(&place, &["--seed", &a, "--seed", &b]);
    eventually("the stores have met", || {
        let metrics = between.get("metrics", &[]).body;
        let mut lines = metrics.lines();
        lines.any(|line| line.starts_with("rolecast_keepers_stores{") && line.ends_with(" 2"))
    });
}

#[test]
fn a_wrong_advertise_is_named() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let seed = served.addr();
    let (_socket, nobody) = silent();
    let wrong = Served::start(&place, &["--seed", &seed, "--advertise", &nobody]);
    expect(&served, &["warning advertise"]);
    drop(wrong);
    expect(&served, &[]);
}

#[test]
fn another_secret_is_named() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let seed = served.addr();
    let other_place = Place::new();
    let refused = Served::start(&other_place, &["--seed", &seed]);
    expect(
        &refused,
        &[&format!("critical refused {seed}"), "critical alone"],
    );
    assert!(!refused.get("v1/findings", &[]).body.contains("UDP"));
    expect(&served, &[]);
}

#[test]
fn a_certificate_with_a_short_life_is_named_only_in_its_last_quarter() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap();
    let hour = Duration::from_secs(3_600);
    let _nodes = [("fresh", 23), ("overdue", 5)].map(|(name, hours_left)| {
        let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.not_after = now + hours_left * hour;
        params.not_before = params.not_after - 24 * hour;
        let key = rcgen::KeyPair::generate().unwrap();
        let key_file = format!("{name}.key");
        place.write(name, &params.self_signed(&key).unwrap().pem());
        place.write(&key_file, &key.serialize_pem());
        Served::start(
            &place,
            &[
                "--seed",
                &served.addr(),
                "--http-cert",
                name,
                "--http-key",
                &key_file,
            ],
        )
    });
    eventually("both certificates are known", || {
        let members = served.get("v1/members", &[]).body;
        members.matches("https_expires_unix_ms").count() == 2
    });
    let findings = served.json("v1/findings");
    let mut findings = findings["findings"].as_array().unwrap().clone();
    findings.retain(|finding| finding["kind"] == "expiry");
    assert_eq!(findings.len(), 1, "{findings:?}");
    let problem = findings[0]["problem"].as_str().unwrap();
    assert!(
        problem.ends_with("expires in 4 hours.") || problem.ends_with("expires in 5 hours."),
        "{problem}"
    );
    assert_eq!(findings[0]["severity"], "warning");
}

#[test]
fn mixed_profiles_are_named() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let mut node = place.command(&["node", "--listen", "127.0.0.1:0", "--profile", "wan"]);
    node.args(["--secret-file", "mesh.secret", "--seed", &served.addr()]);
    let _node = spawn(node);
    expect(&served, &["warning profiles"]);
}
