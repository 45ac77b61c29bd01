//! What only the client protocol promises: order, credit, and a quick refusal of anything else.

use futures_util::future::join_all;
use rolecast::Node;
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_simulator::models::gateway::client::serve;
use rolecast_simulator::models::gateway::connection::{
    CALL, CANCEL, CONTINUATION, CREDIT, Call, Connection, HELLO, MORE, Transport, frame,
};
use rolecast_simulator::models::keepers::start;
use rolecast_test_support::effort;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::kept_jobs::job;

/// Runs a test over both transports. It can connect to the node at place 1, with a hello.
fn check(test: impl AsyncFn(&Sim, &[Node], &dyn Fn(Value) -> Connection)) {
    for transport in [Transport::WebSocket, Transport::Http] {
        let check = Check::new().seeds(0..effort(1, 10)).within(secs(900));
        check.run(async |sim| {
            let nodes = start(&sim, 1).await;
            let client = serve(&sim, &nodes, 1);
            test(&sim, &nodes, &|hello| {
                Connection::open(client.clone(), transport, hello)
            })
            .await;
        });
    }
}

/// Opens a stream, and returns it with its first event.
async fn stream(connection: &Connection, head: &str, bytes: u32, slots: u32) -> (Call, Value) {
    let mut call = connection.call(head, "");
    call.grant(bytes, slots);
    let first = call.next().await.unwrap();
    (call, first)
}

/// The payloads that come without a pause of three seconds.
async fn payloads(call: &mut Call) -> Vec<Value> {
    let mut all = Vec::new();
    while let Ok(Some(item)) = timeout(secs(3), call.next()).await {
        all.extend(item.get("payload").cloned());
    }
    all
}

#[test]
fn sends_keep_the_order_of_their_frames_behind_a_slow_or_cancelled_upload() {
    check(async |sim, _, connect| {
        let connection = connect(json!({}));
        for (role, option) in [("a", ""), ("b", "order=total"), ("c", "keep=1h")] {
            let head = format!("GET /v1/roles/{role}/messages");
            let (mut reader, _) = stream(&connection, &head, 1 << 20, 0).await;
            sim.sleep(secs(2)).await;
            let head = format!("POST /v1/roles/{role}/messages?{option}");
            let mut calls = vec![connection.begin(CALL | MORE, &head, "")];
            let cancelled = connection.begin(CALL | MORE, &head, "never");
            calls.extend((2..=200).map(|number| connection.call(&head, &number.to_string())));
            connection.send(frame(CANCEL, cancelled.id, ""));
            let other = connection.call("POST /v1/roles/other/messages?if_nobody=drop", "");
            assert_eq!(other.response().await.status, 200);
            connection.send(frame(CONTINUATION, calls[0].id, "1"));
            let responses = join_all(calls.into_iter().map(Call::response)).await;
            if role == "c" {
                assert!(
                    responses
                        .iter()
                        .map(|own| own.body["position"].as_u64())
                        .eq((1..=200).map(Some))
                );
            } else {
                assert_eq!(
                    payloads(&mut reader).await,
                    Vec::from_iter((1..=200).map(|own| own.to_string()))
                );
            }
        }
    });
}

#[test]
fn requests_and_jobs_come_only_for_slots() {
    check(async |_, _, connect| {
        let connection = connect(json!({}));
        for (head, send) in [
            ("GET /v1/roles/a/messages", "POST /v1/roles/a/requests"),
            ("POST /v1/queues/q/work", "POST /v1/queues/q/jobs"),
        ] {
            let (mut first, _) = stream(&connection, head, 1 << 20, 2).await;
            let _calls = ["1", "2", "3", "4", "5"].map(|body| connection.call(send, body));
            assert_eq!(payloads(&mut first).await.len(), 2);
            first.grant(0, 1);
            assert_eq!(payloads(&mut first).await.len(), 1);
            let (mut second, _) = stream(&connection, head, 1 << 20, 9).await;
            assert_eq!(payloads(&mut second).await.len(), 2);
        }
    });
}

#[test]
fn neither_an_unread_subscription_nor_a_large_payload_holds_up_a_renewal() {
    check(async |sim, nodes, connect| {
        let connection = connect(json!({}));
        let claim = "GET /v1/roles/lock/messages?unique=true&renew=true&lease=60";
        let (_lock, holding) = stream(&connection, claim, 1 << 20, 0).await;
        let (files, _) = stream(&connection, "GET /v1/roles/files/messages", 1, 0).await;
        connection.withhold_pongs();
        for length in [1, 2 << 20] {
            nodes[1]
                .channel("files")
                .multicast(vec![0; length])
                .await
                .unwrap();
            sim.sleep(secs(3)).await;
        }
        assert!(connection.received_bytes() < 2_000);
        files.grant(1 << 30, 0);
        sim.sleep(secs(1)).await;
        let renewal = connection.call(&format!("POST /v1/claims/{}/renew", holding["claim"]), "");
        assert!(renewal.response().await.body["fence"].is_u64());
        assert!((200_000..300_000).contains(&connection.received_bytes()));
    });
}

#[test]
fn a_sibling_takes_over_at_once_what_a_lost_connection_has_not_confirmed() {
    check(async |_, _, connect| {
        let [first, second] = [(); 2].map(|()| connect(json!({})));
        let head = "GET /v1/roles/mail/messages?slow=wait&program=mailer";
        let (mut lost, _) = stream(&first, head, 1 << 20, 1).await;
        let _call = second.call("POST /v1/roles/mail/messages?to=one", "hello");
        lost.next().await;
        let (mut sibling, _) = stream(&second, head, 1 << 20, 1).await;
        drop(first);
        let again = timeout(millis(100), sibling.next()).await.unwrap().unwrap();
        assert_eq!(again["redelivered"], true);
    });
}

#[test]
fn the_name_in_a_hello_hands_nothing_over() {
    check(async |sim, _, connect| {
        let hello = json!({ "program": "main.py" });
        let [billing, mail] = [(); 2].map(|()| connect(hello.clone()));
        let head = "GET /v1/roles/orders/messages?slow=wait";
        let (_lost, _) = stream(&billing, head, 1 << 20, 1).await;
        let (mut other, _) = stream(&mail, head, 1 << 20, 1).await;
        drop(billing);
        sim.sleep(secs(1)).await;
        let _sent = mail.call("POST /v1/roles/orders/messages", "17");
        let id = other.next().await.unwrap()["id"].clone();
        let ack = format!("POST /v1/roles/orders/ack?upto={}", id.as_str().unwrap());
        assert!(mail.call(&ack, "").response().await.status < 300);
        let billing = connect(hello);
        let (mut returned, _) = stream(&billing, head, 1 << 20, 1).await;
        assert!(payloads(&mut returned).await.is_empty());
    });
}

#[test]
fn a_visitor_sends_within_its_names_and_its_rate_until_its_token_expires() {
    check(async |sim, nodes, connect| {
        let token =
            nodes[2].sending_visitor_token(["room:*"], ["room:1:*"], millis(250), secs(600));
        let hello = json!({ "token": token.unwrap().to_string() });
        let tabs = [connect(hello.clone()), connect(hello)];
        let (mut room, _) = stream(&tabs[0], "GET /v1/roles/room:*/messages", 1 << 20, 0).await;
        let expires_in_ms = tabs[0].hellos()[0]["expires_in_ms"].as_u64().unwrap();
        assert!((500_000..=601_000).contains(&expires_in_ms));
        for path in [
            "roles/room:2/messages",
            "roles/room:1:*/messages",
            "roles/room:1:a/messages?keep=1h",
            "roles/room:1:a/messages/batch",
            "queues/room:1:a/jobs",
            "queues/room:1:a/work",
        ] {
            let refused = tabs[0].call(&format!("POST /v1/{path}"), "");
            assert_eq!(refused.response().await.status, 403, "{path}");
        }
        for _ in 0..2 {
            let sends = (0..6).map(|index| {
                tabs[index % 2]
                    .call("POST /v1/roles/room:1:a/messages", "hi")
                    .response()
            });
            assert_eq!(
                join_all(sends)
                    .await
                    .iter()
                    .filter(|own| own.status == 429)
                    .count(),
                2
            );
            assert_eq!(payloads(&mut room).await.len(), 4);
        }
        sim.sleep(secs(600)).await;
        assert_eq!(tabs[0].closed().unwrap()["status"], 401);
    });
}

#[test]
fn a_visitor_renews_its_token_on_the_open_connection_and_keeps_its_streams() {
    check(async |sim, nodes, connect| {
        let hello = |name: &str, valid_s: u64| {
            let token = nodes[2].visitor_token([name], secs(valid_s)).unwrap();
            json!({ "protocol": 1, "token": token.to_string() })
        };
        let page = connect(hello("room:1:*", 100));
        let (mut room, _) = stream(&page, "GET /v1/roles/room:1:*/messages", 1 << 20, 0).await;
        assert_eq!(page.hellos()[0]["renews_token"], true);
        for (next, is_renewed) in [
            (hello("room:1:a", 300), false),
            (hello("room:1:*", 50), false),
            (json!({ "protocol": 1, "token": "forged" }), false),
            (hello("room:*", 300), true),
        ] {
            page.send(frame(HELLO, 0, next.to_string()));
            sim.sleep(secs(1)).await;
            assert_eq!(page.hellos().pop().unwrap()["token_renewed"], is_renewed);
        }
        sim.sleep(secs(150)).await;
        nodes[0].channel("room:1:a").publish("hi").await.unwrap();
        assert_eq!(payloads(&mut room).await.len(), 1);
        let (_, first) = stream(&page, "GET /v1/roles/room:2/messages", 1 << 20, 0).await;
        assert_eq!(first["event"], "holding");
        sim.sleep(secs(150)).await;
        assert_eq!(page.closed().unwrap()["status"], 401);
    });
}

#[test]
fn visitors_whose_sends_wait_leave_room_for_programs() {
    check(async |sim, nodes, connect| {
        let _unread = nodes[1].register("help").await.unwrap();
        let tabs = [(); 2].map(|()| {
            let token = nodes[2].sending_visitor_token(["help"], ["help"], millis(1), secs(600));
            connect(json!({ "token": token.unwrap().to_string() }))
        });
        let head = "POST /v1/roles/help/requests?timeout=5";
        let mut calls = Vec::new();
        for index in 0..600 {
            calls.push(tabs[index % 2].call(head, "").response());
            sim.sleep(millis(1)).await;
        }
        let program = connect(json!({}));
        let sent = program.call("POST /v1/roles/help/messages", "");
        assert_eq!(sent.response().await.status, 200);
        let responses = join_all(calls).await;
        let refused = responses.iter().filter(|response| {
            response.body["detail"] == "too many visitors send through this node"
        });
        assert!(refused.count() >= 600 - 512);
    });
}

#[test]
fn a_client_hears_when_its_node_is_cut_off_is_back_or_stops() {
    Check::new().seeds(0..effort(1, 10)).run(async |sim| {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let client = serve(&sim, &nodes, 1);
        let connection = Connection::open(client.clone(), Transport::WebSocket, json!({}));
        let says = async |ready: bool, stopping: bool| {
            let is_said = async || {
                let last = connection.hellos().pop().unwrap_or_default();
                last["ready"] == ready && last["stopping"] == stopping
            };
            sim.until(secs(60), is_said).await;
        };
        says(true, false).await;
        sim.isolate(1);
        says(false, false).await;
        sim.heal();
        says(true, false).await;
        client.begin_drain();
        says(true, true).await;
    });
}

#[test]
fn a_client_hears_when_its_node_has_company_but_no_majority_of_the_electors() {
    Check::new().seeds(0..effort(1, 10)).run(async |sim| {
        let mut nodes = Vec::new();
        for seat in 1..=3 {
            nodes.push(sim.builder().elector(seat, 3).start().await.unwrap());
        }
        nodes.extend(sim.start(2).await);
        sim.meet(&nodes).await;
        let connect =
            |node| Connection::open(serve(&sim, &nodes, node), Transport::WebSocket, json!({}));
        let connections = [1, 3].map(connect);
        let say = async |ready: [bool; 2]| {
            let is_ready =
                |own: &Connection| own.hellos().pop().unwrap_or_default()["ready"] == true;
            sim.until(secs(60), async || {
                connections.each_ref().map(is_ready) == ready
            })
            .await;
        };
        say([true, true]).await;
        // The small side has one elector, or none.
        for (small, large) in [([0, 3], [1, 2, 4]), ([3, 4], [0, 1, 2])] {
            sim.partition(small, large);
            say([true, false]).await;
            sim.sleep(secs(30)).await;
            say([true, false]).await;
            sim.heal();
            say([true, true]).await;
            sim.meet(&nodes).await;
        }
    });
}

#[test]
fn short_items_and_runs_of_results_stand_for_the_right_messages() {
    check(async |sim, nodes, connect| {
        let connection = connect(json!({}));
        let mut inbox = nodes[1].register("a:1").await.unwrap();
        let (mut reader, _) = stream(&connection, "GET /v1/roles/a:*/messages", 1, 0).await;
        sim.sleep(secs(2)).await;
        let headers = [json!({}), json!({}), json!({ "seq": "1" }), json!({})];
        let items = headers
            .iter()
            .map(|headers| json!({ "payload": 1, "headers": headers }));
        let list = Value::from_iter(items).to_string();
        let length = (list.len() as u32).to_be_bytes();
        let body = [&length, list.as_bytes(), b"0123"].concat();
        let head =
            "POST /v1/roles/a:1/messages/batch\ncontent-type: application/vnd.rolecast.batch";
        let results = connection.begin(CALL, head, body).response().await.body;
        let [run] = &results["results"].as_array().unwrap()[..] else {
            panic!("{results}");
        };
        assert_eq!(run["count"], 4);
        let (flow, first) = run["id"].as_str().unwrap().rsplit_once('/').unwrap();
        for (index, headers) in (0..).zip(headers) {
            let message = inbox.next().await.unwrap().into_message().unwrap();
            let seq = first.parse::<u64>().unwrap() + index;
            assert_eq!(message.id().to_string(), format!("{flow}/{seq}"));
            let item = reader.next().await.unwrap();
            assert_eq!(item["seq"], seq);
            assert_eq!(item["headers"], headers);
            assert_eq!(item["payload"], index.to_string());
        }
        assert_eq!(reader.short_items, 1);
    });
}

#[test]
fn an_unhurried_success_waits_for_the_next_write_but_not_for_long() {
    check(async |sim, _, connect| {
        let connection = connect(json!({}));
        let (mut reader, _) = stream(&connection, "GET /v1/roles/a/messages", 1 << 20, 1).await;
        let elsewhere = connect(json!({}));
        let request = elsewhere.call("POST /v1/roles/a/requests", "");
        let number = reader.next().await.unwrap()["request"].take();
        let head = format!("POST /v1/requests/{number}/reply\nrolecast-unhurried: true");
        for (status, delay) in [(204, millis(4)..millis(8)), (404, millis(0)..millis(2))] {
            let sent_at = sim.now();
            assert_eq!(connection.call(&head, "").response().await.status, status);
            assert!(delay.contains(&(sim.now() - sent_at)), "{status}");
        }
        assert_eq!(request.response().await.status, 200);
    });
}

#[test]
fn a_job_waits_for_no_further_one_and_is_listed_while_its_worker_drains() {
    check(async |sim, nodes, connect| {
        let connection = connect(json!({ "program": "billing" }));
        let head = "POST /v1/queues/jobs/work";
        let (mut feed, working) = stream(&connection, head, 1 << 20, 8).await;
        let (_idle, _) = stream(&connection, "POST /v1/queues/q/work", 1 << 20, 1).await;
        let (mut plain, _) = stream(&connection, "POST /v1/queues/q/work", 1 << 20, 8).await;
        sim.sleep(secs(2)).await;
        let queue = connection.call("GET /v1/queues/q", "").response().await;
        assert_eq!(queue.body["workers"].as_array().unwrap().len(), 2);
        let _calls = [(); 2].map(|()| connection.call("POST /v1/queues/q/jobs", ""));
        let first = timeout(millis(1), plain.next()).await.unwrap().unwrap();
        assert!(first.get("lease_ms").is_none());

        let _ticket = job(&nodes[2], "x").later().await.unwrap();
        assert_eq!(feed.next().await.unwrap()["lease_ms"], 12_000);
        let stop = format!("DELETE /v1/feeds/{}?after=1", working["feed"]);
        connection.call(&stop, "").response().await;
        assert!(feed.next().await.is_none());
        let clients = connection.call("GET /v1/clients", "").response().await.body;
        let listed = json!({ "jobs": 1, "queue": "jobs" }).to_string();
        assert!(clients.to_string().contains(&listed), "{clients}");
    });
}

#[test]
fn a_purge_with_its_parameters_in_a_body_purges_nothing() {
    check(async |_, nodes, connect| {
        let connection = connect(json!({}));
        let _ticket = job(&nodes[2], "x").later().await.unwrap();
        let purge = connection.call("POST /v1/kept/jobs/purge", r#"{"older":"1d"}"#);
        assert_eq!(purge.response().await.status, 400);
        let info = nodes[2].kept("jobs").info().await.unwrap();
        assert_eq!(info.unwrap().waiting, 1);
    });
}

#[test]
fn an_upload_that_exceeds_its_credit_or_its_length_fails_alone() {
    check(async |_, _, connect| {
        let connection = connect(json!({}));
        for (head, count) in [
            ("POST /v1/queues/q/work", 5),
            ("POST /v1/queues/q/jobs\ncontent-length: 9", 1),
        ] {
            let call = connection.begin(CALL | MORE, head, "");
            connection.send(frame(CONTINUATION | MORE, call.id, [0; 60_000]).repeat(count));
            assert_eq!(call.response().await.status, 400);
        }
    });
}

#[test]
fn random_frames_end_at_most_their_own_connection_and_leave_nothing_behind() {
    let heads = [
        "GET /v1/roles/a/messages?slow=wait",
        "POST /v1/roles/a/requests",
        "POST /v1/roles/a/messages",
        "POST /v1/roles/a/messages/batch\ncontent-type: application/vnd.rolecast.batch",
        "POST /v1/queues/q/work?alive=1",
        "POST /v1/queues/q/jobs",
        "GET /v1/events",
        "GET /v1/connection",
        "GET",
    ];
    check(async |sim, _, connect| {
        let mut refusals = 0;
        for _ in 0..40 {
            let connection = connect(json!({}));
            for next_id in 100..130 {
                let noise = Vec::from_iter((0..8).map(|_| [0, 0, 1, 255][sim.below(4)]));
                let id = next_id - sim.below(4) as u32;
                let more = [0, 0, MORE][sim.below(3)];
                connection.send(match sim.below(50) {
                    0 => noise,
                    1 => frame(sim.below(12) as u8, id, noise),
                    2..20 => frame(
                        CALL | more,
                        next_id,
                        [heads[sim.below(heads.len())].as_bytes(), b"\n\n", &noise].concat(),
                    ),
                    _ => frame(
                        [CONTINUATION | more, CREDIT, CREDIT, CANCEL][sim.below(4)],
                        id,
                        noise,
                    ),
                });
                sim.sleep(millis(1)).await;
            }
            if let Some(error) = connection.closed() {
                assert_eq!(error["status"], 400);
                refusals += 1;
            } else {
                assert_eq!(
                    connection.call("GET /v1/node", "").response().await.status,
                    200
                );
            }
        }
        assert!((1..40).contains(&refusals));
        sim.sleep(secs(90)).await;
        let connection = connect(json!({}));
        let role = connection.call("GET /v1/roles/a", "").response().await;
        assert_eq!(role.body["holders"], json!([]));
        let all = connection.call("GET /v1/clients", "").response().await.body;
        assert_eq!(all.to_string().matches("transport").count(), 1);
    });
}
