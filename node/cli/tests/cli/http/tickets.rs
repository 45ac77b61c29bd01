//! Jobs that outlive their request, and the parts of keyed jobs.

use std::io::Write as _;

use nix::sys::signal::Signal;
use rolecast_test_support::eventually;
use serde_json::Value;

use super::kept::{KEEPER, start};
use super::{Served, output};
use crate::place::Place;

/// Submits a job, and gives the path of its ticket.
#[track_caller]
fn ticket(served: &Served, target: &str, body: &str) -> String {
    let got = served.get(&format!("v1/queues/{target}"), &["-d", body]);
    assert_eq!(got.status, 202, "{got:?}");
    let stored: Value = serde_json::from_str(&got.body).unwrap();
    let ticket = stored["ticket"].as_str().unwrap();
    let ticket = ticket.replace('@', "%40").replace('-', "%2d");
    let location = format!("location: ../../tickets/{ticket}");
    assert!(got.headers.contains(&location), "{got:?}");
    format!("v1/tickets/{ticket}")
}

/// Takes a job, and gives its path.
fn take(served: &Served) -> String {
    let job = served.post("v1/queues/resize/take?wait=20", "");
    format!(
        "v1/jobs/{}",
        serde_json::from_str::<Value>(&job).unwrap()["job"]
    )
}

#[test]
fn a_ticket_follows_its_job() {
    let place = Place::new();
    let served = start(&place, &KEEPER);
    let photo = ticket(&served, "resize/jobs?wait=0", "a photo");
    assert_eq!(served.json(&photo)["state"], "waiting");
    let job = take(&served);
    eventually("it runs", || served.json(&photo)["state"] == "running");
    let waiting = served.begin(&format!("{photo}?wait=20"), &[]);
    served.post(&format!("{job}/done"), "small");
    assert_eq!(output(waiting), "small");
    assert_eq!(served.get(&photo, &[]).body, "small");

    let text = ticket(&served, "resize/jobs?wait=10ms", "a text");
    served.post(&format!("{}/reject", take(&served)), "no photo");
    let failed = served.get(&format!("{text}?wait=20"), &[]);
    failed.is_problem(502, "failed", true);
    assert!(
        failed.body.contains("\"reason\":\"no photo\""),
        "{failed:?}"
    );

    let film = ticket(&served, "resize/jobs?wait=0", "a film");
    let job = take(&served);
    assert_eq!(served.get(&film, &["-X", "DELETE"]).status, 204);
    eventually("its worker is told", || {
        served.get(&format!("{job}/alive"), &["-d", ""]).status == 404
    });
    served.get(&film, &[]).is_problem(404, "gone", true);
}

#[test]
fn the_jobs_of_tickets_outlive_their_node() {
    let place = Place::new();
    let mut served = start(&place, &KEEPER);
    let tickets =
        ["0", "10ms"].map(|wait| ticket(&served, &format!("resize/jobs?wait={wait}"), ""));
    served.node.signal(Signal::SIGTERM);
    assert_eq!(served.node.wait(), Some(0));

    let served = start(&place, &KEEPER);
    for _ in &tickets {
        served.post(&format!("{}/done", take(&served)), "small");
    }
    for ticket in tickets {
        assert_eq!(served.get(&format!("{ticket}?wait=20"), &[]).body, "small");
    }
}

#[test]
fn a_job_with_a_ticket_is_stored_once_for_each_idempotency_key() {
    let place = Place::new();
    let served = start(&place, &KEEPER);
    for is_duplicate in [false, true] {
        let args = ["-H", "Idempotency-Key: 17", "-d", ""];
        let got = served.get("v1/queues/resize/jobs?wait=0", &args);
        let stored: Value = serde_json::from_str(&got.body).unwrap();
        assert_eq!(stored["duplicate"], is_duplicate, "{got:?}");
    }
}

#[test]
fn a_job_that_cannot_be_kept_gets_no_ticket() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    for (query, status, kind, remedy) in [
        ("", 503, "no-keepers", "--store"),
        ("&deadline=5", 400, "malformed", "`deadline` with `keep`"),
        ("&key=day&parts=1", 400, "malformed", "wait for its result"),
    ] {
        let refused = served.get(&format!("v1/queues/resize/jobs?wait=0{query}"), &["-d", ""]);
        refused.is_problem(status, kind, false);
        for words in ["nobody waits for", remedy] {
            assert!(refused.body.contains(words), "{refused:?}");
        }
    }
}

#[test]
fn a_node_that_stops_runs_the_next_step_of_a_running_job() {
    let place = Place::new();
    let other = Served::start(&place, &[]);
    let mut served = Served::start(&place, &["--seed", &other.addr()]);
    let _client = other.begin("v1/queues/resize/jobs", &["-d", "a photo"]);
    let running = take(&served);
    served.node.signal(Signal::SIGTERM);
    let take_label = |wait| served.get(&format!("v1/queues/label/take?wait={wait}"), &["-d", ""]);
    eventually("its workers get no jobs", || take_label(0).status == 503);
    let step = served.begin("v1/queues/label/jobs", &["-d", "print"]);
    eventually("they get that of the next step", || {
        let taken = take_label(5);
        let job = serde_json::from_str::<Value>(&taken.body).unwrap_or_default()["job"].as_u64();
        job.inspect(|job| drop(served.post(&format!("v1/jobs/{job}/done"), "printed")))
            .is_some()
    });
    assert_eq!(output(step), "printed");
    served.post(&format!("{running}/done"), "");
    assert_eq!(served.node.wait(), Some(0));
}

#[test]
fn clients_send_the_parts_of_a_keyed_job() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let seed = served.addr();
    let _worker = place.start(&[
        "work",
        "count",
        "--seed",
        &seed,
        "--listen",
        "127.0.0.1:0",
        "--with",
        "wc -c",
    ]);
    // A name counts once.
    let path = "v1/queues/count/jobs?key=day&parts=2&part=a";
    let short = [(); 2].map(|()| served.begin(path, &["-d", "12345"]));
    eventually("the job runs", || {
        served.json("v1/queues/count")["running"] == 1
    });

    // This part is longer than a body that is read whole.
    let mut long = served.begin(
        "v1/queues/count/jobs?key=day&parts=2",
        &["-X", "POST", "-T", "-"],
    );
    long.take_stdin()
        .write_all(&vec![b'x'; 17_000_000])
        .unwrap();
    assert_eq!(output(long).trim(), "17000005");
    for request in short {
        assert_eq!(output(request).trim(), "17000005");
    }
    for wrong in ["parts=2", "key=", "key=a&parts=0", "key=a&deadline=1"] {
        let refused = served.get(&format!("v1/queues/count/jobs?{wrong}"), &["-d", "1"]);
        refused.is_problem(400, "malformed", false);
    }
}

#[test]
fn a_streamed_part_of_a_job_that_is_retried_has_to_be_posted_again() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let seed = served.addr();
    let fail = "cat; echo no space >&2; exit 1";
    let _worker = place.start(&[
        "work",
        "fail",
        "--seed",
        &seed,
        "--listen",
        "127.0.0.1:0",
        "--with",
        fail,
    ]);
    let post = |attempts: u32| {
        let path = format!("v1/queues/fail/jobs?key=day&parts=1&attempts={attempts}");
        served.get(&path, &["-H", "Transfer-Encoding: chunked", "-d", "a part"])
    };
    let retried = post(2);
    retried.is_problem(409, "send-again", true);
    assert!(retried.body.contains("no space"), "{retried:?}");
    post(1).is_problem(502, "failed", true);
}
