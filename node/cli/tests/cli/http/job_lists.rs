//! Finding kept jobs, their tracebacks, and the counts of the traffic that they cause.

use rolecast_test_support::{eventually, eventually_some};
use serde_json::{Value, json};

use super::{Got, Served};
use crate::place::Place;

const TRACEBACK: &str = "Rolecast-Traceback: mail.py:7%0A%1B[2J%C3%A9";

fn start(place: &Place, args: &[&str]) -> Served {
    let keeper = ["--elector", "1/1", "--store", "store"];
    let served = Served::start(place, &[&keeper, args].concat());
    eventually("this node reaches the keepers", || {
        served.get("v1/kept", &[]).status == 200
    });
    served
}

/// Returns the job's ticket, as it is written in a path.
fn submit(served: &Served, query: &str) -> String {
    let path = format!("v1/queues/mail/jobs?wait=0&{query}");
    let stored: Value = serde_json::from_str(&served.get(&path, &["-d", ""]).body).unwrap();
    stored["ticket"].to_string().replace('"', "")
}

fn end_next(served: &Served, how: &str) {
    let job = served.post("v1/queues/mail/take?wait=60", "");
    let job: Value = serde_json::from_str(&job).unwrap();
    let path = format!("v1/jobs/{}/{how}", job["job"]);
    let ended = served.get(&path, &["-H", TRACEBACK, "-d", "bounced"]);
    assert_eq!(ended.status, 204, "{ended:?}");
}

fn dead_letter(served: &Served) -> Value {
    eventually_some("the job is a dead letter", || {
        served.json("v1/kept/mail/dead")["dead"].get(0).cloned()
    })
}

/// The id and the phase of each job that a query finds.
fn found(served: &Served, query: &str) -> Value {
    let listed = served.json(&format!("v1/queues/mail/jobs?{query}"));
    let jobs = listed["jobs"].as_array().unwrap().iter();
    jobs.map(|job| json!([job["name"], job["phase"]])).collect()
}

#[test]
fn a_found_job_and_a_dead_letter_have_a_traceback_beside_their_reason() {
    let place = Place::new();
    let served = start(&place, &[]);
    let ticket = submit(&served, "keep=1h&attempts=2&back_off=1h..1h");
    let status = format!("v1/tickets/{ticket}/status");
    end_next(&served, "failed");
    eventually("the job waits for its retry", || {
        served.json(&status)["last_error"] == "bounced"
    });
    let retrying = served.json(&format!("v1/queues/mail/jobs?id={ticket}"));
    assert_eq!(retrying["jobs"][0]["last_error"], "bounced");
    assert_eq!(retrying["jobs"][0]["traceback"], "mail.py:7\n\x1b[2Jé");
    served.post("v1/kept/mail/consumers/default/retry", "");
    end_next(&served, "failed");

    let letter = dead_letter(&served);
    assert_eq!(letter["reason"], "bounced");
    assert_eq!(letter["traceback"], "mail.py:7\n\x1b[2Jé");
    let listed = place.visit(&served.addr(), &["kept", "dead", "mail"]);
    let lines = "bounced\n          mail.py:7\n          \\u{1b}[2Jé\n";
    assert!(listed.stdout.ends_with(lines), "{}", listed.stdout);

    let failed = served.get(&format!("v1/tickets/{ticket}?wait=60"), &[]);
    let in_memory = served.begin("v1/queues/mail/jobs?attempts=1", &["-i", "-d", ""]);
    end_next(&served, "reject");
    for failed in [failed, Got::of(in_memory)] {
        assert!(failed.body.contains(r#""reason":"bounced""#), "{failed:?}");
        assert!(!failed.body.contains("mail.py"), "{failed:?}");
    }
    eventually("the queue shows the reason alone", || {
        served.json("v1/queues/mail")["last_failure"] == "bounced"
    });
}

#[test]
fn kept_jobs_are_found_by_id_and_listed_while_they_wait() {
    let place = Place::new();
    let served = start(&place, &[]);
    assert_eq!(found(&served, "waiting=true"), json!([]));
    submit(&served, "keep=1h&id=later&delay=30m");
    submit(&served, "keep=1h&id=bad");
    end_next(&served, "reject");
    dead_letter(&served);
    let good = submit(&served, "keep=1h&id=good");
    end_next(&served, "done");
    served.get(&format!("v1/tickets/{good}?wait=60"), &[]);
    served.post("v1/kept/mail/consumers/default/pause", "");
    let first = submit(&served, "keep=1h&id=first");
    submit(&served, "keep=1h&id=second");

    let both = json!([["first", "waiting"], ["second", "waiting"]]);
    for (query, jobs) in [
        ("waiting=true", both),
        ("waiting=true&from=5", json!([["second", "waiting"]])),
        ("waiting=true&from=18446744073709551615", json!([])),
        ("", json!([["later", "scheduled"]])),
        ("id=later", json!([["later", "scheduled"]])),
        ("id=bad", json!([["bad", "failed"]])),
        (&format!("id={first}"), json!([["first", "waiting"]])),
        ("id=mail@4", json!([["first", "waiting"]])),
        ("id=mail@4-1", json!([])),
        ("id=mail@99", json!([])),
        ("id=other@4", json!([])),
    ] {
        assert_eq!(found(&served, query), jobs, "{query}");
    }
    assert_eq!(found(&served, "id=good")[0][1], "done");
    for query in ["from=1", "waiting=true&id=first", "id="] {
        let refused = served.get(&format!("v1/queues/mail/jobs?{query}"), &[]);
        refused.is_problem(400, "malformed", false);
    }
}

#[test]
fn the_traffic_of_jobs_counts_as_internal() {
    let place = Place::new();
    let served = start(&place, &[]);
    submit(&served, "keep=1h");
    end_next(&served, "done");
    let _reader = served.read("chat", None);
    served.post("v1/roles/chat/messages", "hello");
    served.post("v1/roles/chat/messages?to=one", "hello");
    for (name, count) in [
        ("messages_sent", 1),
        ("calls", 1),
        ("messages_delivered", 2),
    ] {
        eventually(&format!("users have {count} of the {name}"), || {
            // A scrape makes calls of its own.
            let [internal, all] = served.figures([
                &format!("rolecast_internal_{name}_total"),
                &format!("rolecast_{name}_total"),
            ]);
            (all - internal - f64::from(count)).abs() < 0.5
        });
    }
    assert!(served.figure("rolecast_internal_calls_total") > 0.0);
}
