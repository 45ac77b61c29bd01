//! Kept jobs at workers that speak HTTP, and so can outlive their node.

use rolecast::JobPhase;
use rolecast_sim::{millis, secs};
use rolecast_simulator::models::gateway::client::{Client, serve};
use rolecast_simulator::models::keepers::keeper;
use serde_json::{Value, json};

use super::situations::{check, consumer};
use crate::kept_jobs::job;

const TAKE: &str = "POST /v1/queues/jobs/take?wait=60&alive=30";

/// Posts a heartbeat or an end for a job that was taken, and returns the status.
async fn post(client: &Client, taken: &Value, action: &str) -> u16 {
    let request = format!("POST /v1/jobs/{}/{action}", taken["job"]);
    client.call(&request).await.status
}

#[test]
fn a_worker_renews_and_ends_its_attempt_through_another_node() {
    for does_crash in [false, true] {
        check(async |sim, nodes| {
            let [first, second] = [1, 2].map(|place| serve(sim, &nodes, place));
            let ticket = job(&nodes[0], "x").group("a").later().await.unwrap();
            let number = first.call(TAKE).await.body["job"].as_u64().unwrap();
            if does_crash {
                sim.crash(1);
            }
            for _ in 0..10 {
                assert_eq!(
                    second
                        .call(&format!("POST /v1/jobs/{number}/alive?wait=10"))
                        .await
                        .status,
                    204
                );
            }
            for (number, status) in [(number ^ 1, 404), (number, 204)] {
                assert_eq!(
                    second
                        .call_with(&format!("POST /v1/jobs/{number}/done"), "", "paid")
                        .await
                        .status,
                    status
                );
            }
            assert_eq!(ticket.result().await.unwrap().payload, "paid");
        });
    }
}

#[test]
fn a_group_waits_for_the_heartbeat_timeout_of_a_worker_that_has_lost_its_node() {
    for changes_leader in [false, true] {
        check(async |sim, mut nodes| {
            let [first, second] = [1, 2].map(|place| serve(sim, &nodes, place));
            let lost = job(&nodes[2], "1").group("a").later().await.unwrap();
            job(&nodes[2], "2").group("a").later().await.unwrap();
            assert_eq!(first.call(TAKE).await.body["payload"], "1");
            sim.crash(1);
            let crashed_at = sim.now();
            if changes_leader {
                sim.crash(0);
                nodes[0] = keeper(sim.builder_at(0), 0, 1).await;
            }
            assert_eq!(second.call(TAKE).await.body["payload"], "2");
            assert!(sim.now() - crashed_at > secs(40));
            assert!(
                lost.result()
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("unknown")
            );
        });
    }
}

#[test]
fn a_job_whose_response_was_lost_keeps_its_number() {
    check(async |sim, nodes| {
        let client = serve(sim, &nodes, 1);
        job(&nodes[2], "x").later().await.unwrap();
        for _ in 0..3 {
            assert_eq!(
                client
                    .call(&format!("{TAKE}&worker=a&take_id=1"))
                    .await
                    .body["attempt"],
                1
            );
            sim.sleep(secs(3)).await;
        }
    });
}

#[test]
fn polls_neither_undo_newer_settings_nor_bring_a_forgotten_consumer_back() {
    for worker in ["", "&worker=a"] {
        check(async |sim, nodes| {
            let client = serve(sim, &nodes, 1);
            let take = format!("POST /v1/queues/jobs/take?wait=5&as=billing&attempts=2{worker}");
            let head = client.call(&take).await.head.to_lowercase();
            let era = head
                .lines()
                .find_map(|line| line.strip_prefix("rolecast-era: "));
            let changed = client
                .call("POST /v1/kept/jobs/consumers/billing?attempts=9&lease=30")
                .await;
            assert_eq!(changed.body["lease_ms"], 30_000);
            client.call(&take).await;
            assert_eq!(consumer(&nodes[2]).await.unwrap().attempts, Some(9));
            nodes[2].kept("jobs").forget("billing").await.unwrap();
            client.call(&take).await;
            let moved = format!("{take}&era={}", era.unwrap());
            serve(sim, &nodes, 2).call(&moved).await;
            assert_eq!(consumer(&nodes[2]).await, None);
            client
                .call("POST /v1/queues/jobs/take?as=billing&attempts=2&worker=b")
                .await;
            assert_eq!(consumer(&nodes[2]).await.unwrap().attempts, Some(2));
        });
    }
}

#[test]
fn a_batch_ends_at_a_refused_message_and_its_rest_is_no_duplicate() {
    check(async |sim, nodes| {
        let client = serve(sim, &nodes, 1);
        let post = async |payloads: &[&str]| {
            let messages = Vec::from_iter(payloads.iter().map(|text| json!({ "payload": text })));
            let body = json!({ "messages": messages }).to_string();
            let batch = client
                .call_with(
                    "POST /v1/roles/jobs/messages/batch?keep=1d",
                    "Idempotency-Key: import\r\n",
                    &body,
                )
                .await;
            Value::from_iter(
                batch.body["results"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|own| own["position"].clone()),
            )
        };
        assert_eq!(
            post(&["a", &"b".repeat((1 << 20) + 1), "a"]).await,
            json!([1, null, null])
        );
        assert_eq!(post(&["b", "a"]).await, json!([2, 3]));
        assert_eq!(post(&["a", "b", "a"]).await, json!([1, 2, 3]));
    });
}

#[test]
fn asking_about_a_cancelled_job_is_no_error() {
    check(async |sim, nodes| {
        let client = serve(sim, &nodes, 1);
        job(&nodes[2], "x").later().await.unwrap();
        client.call(TAKE).await;
        assert_eq!(client.call("DELETE /v1/tickets/jobs@1").await.status, 204);
        let status = client.call("GET /v1/tickets/jobs@1/status").await;
        assert_eq!(
            (status.status, status.body),
            (200, json!({ "phase": "cancelled", "attempt": 1 }))
        );
    });
}

#[test]
fn the_ids_of_a_batch_depend_on_its_headers_but_not_on_its_trace() {
    check(async |sim, nodes| {
        let client = serve(sim, &nodes, 1);
        for (order, trace, position) in [("1", "a", 1), ("2", "a", 2), ("1", "b", 1)] {
            let headers = json!({ "order": order, "tracestate": trace });
            let body = json!({ "messages": [{ "headers": headers }] }).to_string();
            let request = "POST /v1/roles/jobs/messages/batch?keep=1d";
            let batch = client.call_with(request, "Idempotency-Key: import\r\n", &body);
            assert_eq!(batch.await.body["results"][0]["position"], position);
        }
    });
}

#[test]
fn a_load_balancer_may_send_each_call_of_a_job_to_another_node() {
    for pause in [millis(0), millis(700), secs(6)] {
        check(async |sim, nodes| {
            let clients = [1, 2].map(|place| serve(sim, &nodes, place));
            let ticket = job(&nodes[0], "x").later().await.unwrap();
            let taken = clients[0].call(TAKE).await.body;
            for (index, action) in [(1, "alive"), (0, "alive"), (1, "alive"), (0, "reject")] {
                assert_eq!(post(&clients[index], &taken, action).await, 204);
                sim.sleep(pause).await;
            }
            sim.sleep(secs(1)).await;
            assert_eq!(ticket.job_status().await.unwrap().phase, JobPhase::Failed);
        });
    }
}

#[test]
fn a_young_job_outlives_its_node_and_its_result_counts_even_after_its_lease() {
    check(async |sim, nodes| {
        let [first, second] = [1, 2].map(|place| serve(sim, &nodes, place));
        let submit = nodes[2].queue("jobs").submit("x").keep(secs(600));
        let ticket = submit.later().await.unwrap();
        let taken = first.call(TAKE).await.body;
        sim.sleep(millis(300)).await;
        sim.crash(1);
        sim.sleep(secs(12)).await;
        assert_eq!(post(&second, &taken, "alive").await, 204);
        sim.sleep(secs(60)).await;
        for (action, status) in [("alive", 404), ("reject", 404), ("done", 204)] {
            assert_eq!(post(&second, &taken, action).await, status);
        }
        assert_eq!(ticket.result().await.unwrap().attempts, 1);
    });
}

#[test]
fn a_time_limit_or_a_cancellation_frees_the_group_of_a_worker_that_has_lost_its_node() {
    for is_cancelled in [false, true] {
        check(async |sim, nodes| {
            let [first, second] = [1, 2].map(|place| serve(sim, &nodes, place));
            let hung = job(&nodes[2], "1").group("a").later().await.unwrap();
            job(&nodes[2], "2").group("a").later().await.unwrap();
            let taken = first.call(&format!("{TAKE}&time_limit=8")).await.body;
            sim.sleep(secs(1)).await;
            sim.crash(1);
            if is_cancelled {
                hung.cancel().await.unwrap();
            } else {
                assert_eq!(post(&second, &taken, "alive?wait=5").await, 204);
                assert_eq!(post(&second, &taken, "alive?wait=5").await, 404);
            }
            let told_at = sim.now();
            assert_eq!(second.call(TAKE).await.body["payload"], "2");
            assert!((secs(14)..secs(17)).contains(&(sim.now() - told_at)));
        });
    }
}

#[test]
fn a_job_with_one_attempt_is_not_given_back_if_it_may_have_begun() {
    for (index, actions) in [
        (0, &["alive", "back"][..]),
        (0, &["back?begun=true"]),
        (1, &["back"]),
    ] {
        check(async |sim, nodes| {
            let clients = [1, 2].map(|place| serve(sim, &nodes, place));
            let ticket = job(&nodes[2], "x").later().await.unwrap();
            let unbegun = clients[0].call(TAKE).await.body;
            assert_eq!(post(&clients[0], &unbegun, "back").await, 204);
            let taken = clients[0].call(TAKE).await.body;
            for action in actions {
                assert_eq!(post(&clients[index], &taken, action).await, 204);
            }
            assert_eq!(clients[0].call(TAKE).await.status, 204);
            let error = ticket.result().await.unwrap_err();
            assert!(error.to_string().contains("unknown"));
        });
    }
}
