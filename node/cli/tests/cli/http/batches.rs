//! Many messages or jobs in one call.

use rolecast_test_support::eventually;
use serde_json::{Value, json};

use super::Served;
use crate::place::Place;

#[track_caller]
fn results(served: &Served, path: &str, batch: &Value) -> Vec<Value> {
    let response = served.get(path, &["-d", &batch.to_string()]);
    let answer: Value = serde_json::from_str(&response.body).unwrap();
    let results = answer["results"].as_array().unwrap().clone();
    let has_failed = |result: &Value| result["status"].is_u64();
    if results.iter().any(has_failed) {
        response.is_problem(424, "batch-failed", !results.iter().all(has_failed));
    } else {
        assert_eq!(response.status, 200, "{response:?}");
    }
    results
}

#[test]
fn a_batch_of_messages_arrives_in_order_or_is_refused_as_a_whole() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let reader = served.read("news", None);
    let path = "v1/roles/news/messages/batch?ack=true";
    let good = json!({ "payload": "Zürich", "headers": { "region": "eu" } });
    for bad in [
        json!({ "payload_hex": "xyz" }),
        json!({ "payload": "a", "payload_hex": "61" }),
        json!({ "headers": { "a b": "c" } }),
        json!({ "headers": { "a": "1", "A": "2" } }),
        json!({ "id": "only with keep" }),
        json!({ "paylaod": "a" }),
    ] {
        let batch = json!({ "messages": [{ "payload": "not sent" }, bad] }).to_string();
        served
            .get(path, &["-d", &batch])
            .is_problem(400, "malformed", false);
    }
    let too_many = json!({ "messages": vec![json!({}); 10_001] }).to_string();
    assert!(
        served
            .get(path, &["-d", &too_many])
            .body
            .contains("at most 10000")
    );

    let batch = json!({ "messages": [good, { "payload_hex": "ff" }, {}] });
    let sent = results(&served, path, &batch);
    assert!(sent.len() == 3 && sent.iter().all(|sent| sent["acknowledged"] == 0));
    let [first, second, third] = [(); 3].map(|()| reader.next("message").1);
    assert_eq!(
        (&first["payload"], &first["headers"]),
        (&good["payload"], &good["headers"])
    );
    assert_eq!(
        (&second["payload_hex"], &third["payload"]),
        (&json!("ff"), &json!(""))
    );

    let failed = results(&served, "v1/roles/nobody/messages/batch", &batch);
    let is_not_sent =
        |result: &Value| result["status"] == 503 && result["may_have_arrived"] == false;
    assert!(
        failed.len() == 3 && failed.iter().all(is_not_sent),
        "{failed:?}"
    );
}

#[test]
fn kept_messages_are_stored_taken_and_ended_in_batches() {
    let place = Place::new();
    let served = Served::start(
        &place,
        &[
            "--elector",
            "1/1",
            "--state-dir",
            "state",
            "--store",
            "store",
        ],
    );
    eventually("the store works", || {
        served.get("v1/kept", &[]).status == 200
    });
    let message = |number: u64| json!({ "payload": number.to_string(), "id": format!("order-{}", number % 50) });
    let batch = json!({ "messages": Vec::from_iter((0..51).map(message)) });
    let stored = results(&served, "v1/roles/orders/messages/batch?keep=1h", &batch);
    let positions = stored
        .iter()
        .map(|stored| stored["position"].as_u64().unwrap());
    assert!(positions.eq((1..=50).chain([1])));
    assert_eq!(stored[50]["duplicate"], true);

    let mut done = Vec::new();
    let mut largest = 0;
    while done.len() < 49 {
        let taken = served.post(
            "v1/queues/orders/take/batch?as=billing&count=16&wait=20",
            "",
        );
        let taken: Value = serde_json::from_str(&taken).unwrap();
        let jobs = taken["jobs"].as_array().unwrap();
        largest = largest.max(jobs.len());
        let mut ends = vec![json!({ "job": 17, "end": "done" })];
        for job in jobs {
            let end = if job["position"] == 1 {
                "reject"
            } else {
                "done"
            };
            ends.push(json!({ "job": job["job"], "end": end, "payload": "no" }));
            done.extend(job["position"].as_u64().filter(|_| end == "done"));
        }
        let ended = results(&served, "v1/jobs/batch", &json!({ "jobs": ends }));
        assert_eq!(ended[0]["type"], "urn:rolecast:gone");
        assert!(ended[1..].iter().all(Value::is_null), "{ended:?}");
    }
    done.sort_unstable();
    assert_eq!(done, Vec::from_iter(2..=50));
    assert!((2..=16).contains(&largest), "{largest}");
    eventually("it is dead", || {
        served.json("v1/kept/orders/dead")["dead"][0]["reason"] == "no"
    });
    let none = served.get("v1/queues/orders/take/batch?count=0", &["-d", ""]);
    none.is_problem(400, "malformed", false);

    let upload = json!({ "messages": [{}, {}] }).to_string();
    for _ in 0..2 {
        let args = ["-d", &upload, "-H", "Idempotency-Key: upload"];
        served.get("v1/roles/scans/messages/batch?keep=1h", &args);
    }
    assert_eq!(served.json("v1/kept/scans")["messages"], 2);
}

#[test]
fn each_reply_of_a_batch_reaches_its_own_sender() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let reader = served.read("echo", None);
    let ask = |text| {
        let asking = served.begin("v1/roles/echo/requests", &["-d", text]);
        (asking, reader.next("message").1["request"].clone())
    };
    let (first, one) = ask("1");
    let (second, two) = ask("2");
    let batch = json!({ "replies": [
        { "request": two, "payload_hex": "32" },
        { "request": two, "payload": "again" },
        { "request": one, "payload": "1" },
    ] });
    let replied = results(&served, "v1/requests/batch", &batch);
    let statuses = Vec::from_iter(replied.iter().map(|result| result["status"].as_u64()));
    assert_eq!(statuses, [None, Some(404), None]);
    assert_eq!([first, second].map(super::output), ["1", "2"]);
}
