//! Situations that random programs seldom meet, or whose right outcome the model cannot know.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use rolecast::{Credential, JobError, MeshSecret, Node, Rights};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_simulator::models::gateway::client::{Client, Events, serve};
use rolecast_simulator::models::keepers::start;
use rolecast_test_support::effort;
use serde_json::Value;

const ROLE: &str = "mail";
const MESSAGES: &str = "/v1/roles/mail/messages";

/// The payloads that a reader has got.
#[derive(Clone, Default)]
struct Handled(Arc<Mutex<Vec<String>>>);

impl Handled {
    fn get(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

fn check() -> Check {
    Check::new().seeds(0..effort(2, 20))
}

/// Reads up to an event of this kind, and returns that with its id.
pub(super) async fn read_until(events: &mut Events, kind: &str) -> (String, Value) {
    loop {
        let (id, event) = events.next().await.expect("the stream goes on");
        if event["event"] == kind {
            return (id, event);
        }
    }
}

/// Starts a reader that handles one call at a time. It ignores the request `bad`, and hangs at `hang`.
async fn start_reader(sim: &Sim, client: &Client, query: &str, pace: Duration) -> Handled {
    let mut events = client.listen(&format!("{MESSAGES}?{query}"), "").await;
    read_until(&mut events, "holding").await;
    let handled = Handled::default();
    let log = handled.clone();
    let clock = sim.clone();
    let client = client.clone();
    sim.spawn(client.place, async move {
        loop {
            let message = read_until(&mut events, "message").await.1;
            let payload = message["payload"].as_str().unwrap();
            log.0.lock().unwrap().push(payload.to_owned());
            clock
                .sleep(if payload == "hang" { secs(600) } else { pace })
                .await;
            if let Some(request) = message["request"].as_u64().filter(|_| payload != "bad") {
                client
                    .call(&format!("POST /v1/requests/{request}/reply"))
                    .await;
            }
        }
    });
    handled
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

async fn send(node: &Node, payloads: &[String]) {
    for payload in payloads {
        let message = node.channel(ROLE).anycast(payload.clone()).sticky("key");
        message.await.unwrap();
    }
}

#[test]
fn the_next_owner_gets_the_backlog_in_order_and_before_a_later_request() {
    for next_place in [1, 2] {
        check().run(move |sim| async move {
            let mut nodes = vec![sim.builder().elector(1, 1).start().await.unwrap()];
            nodes.extend(sim.start(2).await);
            sim.meet(&nodes).await;
            let clients = [1, 2].map(|place| serve(&sim, &nodes, place));
            let mut former = clients[0]
                .listen(&format!("{MESSAGES}?unique=true"), "")
                .await;
            let claim = read_until(&mut former, "holding").await.1["claim"].clone();
            let handled_id = read_until(&mut former, "owner").await.0;
            let mut expected = numbers(40);
            send(&nodes[0], &expected).await;
            expected.push("request".to_owned());
            let request = nodes[0].channel(ROLE).request("request").sticky("key");
            let succeed = async {
                sim.sleep(millis(500)).await;
                let release = format!("DELETE /v1/claims/{claim}?after={handled_id}");
                clients[0].call(&release).await;
                sim.sleep(millis(sim.below(2_000) as u64)).await;
                start_reader(&sim, &clients[next_place - 1], "unique=true", millis(1)).await
            };
            let (reply, next) = tokio::join!(request.timeout(secs(10)).into_future(), succeed);
            reply.unwrap();
            assert_eq!(next.get(), expected);
        });
    }
}

#[test]
fn a_sticky_key_moves_to_one_reader_of_another_node_with_its_backlog() {
    check().run(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let clients = [1, 2].map(|place| serve(&sim, &nodes, place));
        let mut streams = Vec::new();
        for client in &clients {
            let mut events = client.listen(MESSAGES, "").await;
            streams.push((read_until(&mut events, "holding").await.0, events));
        }
        let expected = numbers(60);
        let first = nodes[0].channel(ROLE).anycast("0").sticky("key").await;
        let former = usize::from(first.unwrap().node == nodes[2].id());
        let stop = async |index: usize, query: &str| {
            let request = format!("DELETE {MESSAGES}?after={}{query}", streams[index].0);
            clients[index].call(&request).await;
        };
        let mut readers = Vec::new();
        for _ in 0..4 {
            readers.push(start_reader(&sim, &clients[1 - former], "", millis(1)).await);
        }
        stop(1 - former, "&release=true").await;
        send(&nodes[0], &expected[1..40]).await;
        // A lossy route makes the backlog slower than the calls behind it.
        sim.lose(10);
        tokio::join!(stop(former, ""), send(&nodes[0], &expected[40..]));
        sim.heal();
        sim.sleep(secs(3)).await;
        let busy = readers
            .iter()
            .map(Handled::get)
            .filter(|got| !got.is_empty());
        assert_eq!(Vec::from_iter(busy), [expected]);
    });
}

#[test]
fn a_node_that_may_not_send_keeps_a_backlog_for_its_next_reader() {
    for query in ["", "&release=true"] {
        check().run(move |sim| async move {
            let secret = MeshSecret::from_bytes([7; 32]);
            let rights = Rights::new(["other"], [ROLE]).unwrap();
            let credential = Credential::issue(&secret, "edge", rights, secs(86_400)).unwrap();
            let full = sim.builder().secret(&secret).start().await.unwrap();
            let guest = sim.builder().credential(credential).start().await.unwrap();
            let nodes = [full, guest];
            sim.meet(&nodes).await;
            let client = serve(&sim, &nodes, 1);
            let mut former = client.listen(MESSAGES, "").await;
            let handled_id = read_until(&mut former, "holding").await.0;
            send(&nodes[0], &numbers(10)).await;
            let _elsewhere = nodes[0].subscribe(ROLE).await.unwrap();
            nodes[1].wait_for(ROLE, 2).await.unwrap();
            client
                .call(&format!("DELETE {MESSAGES}?after={handled_id}{query}"))
                .await;
            sim.sleep(secs(2)).await;
            let next = start_reader(&sim, &client, "", millis(1)).await;
            sim.sleep(secs(1)).await;
            assert_eq!(next.get(), numbers(10));
        });
    }
}

#[test]
fn a_burst_of_requests_avoids_a_reader_that_is_slow_or_has_just_begun_to_hang() {
    for (first, pace) in [("slow", secs(1)), ("hang", millis(1))] {
        check().run(move |sim| async move {
            let nodes = sim.start(1).await;
            let client = serve(&sim, &nodes, 0);
            let ask = |payload| nodes[0].channel(ROLE).request(payload).timeout(secs(30));
            let behind = start_reader(&sim, &client, "", pace).await;
            let burst = async {
                sim.sleep(secs(2)).await;
                start_reader(&sim, &client, "", millis(1)).await;
                let began_at = sim.now();
                let replies = join_all((0..80).map(|_| ask("page").into_future())).await;
                assert!(replies.iter().all(Result::is_ok));
                assert!(sim.now() - began_at < secs(2), "{:?}", behind.get());
            };
            let _ = tokio::join!(ask(first).into_future(), burst);
        });
    }
}

#[test]
fn a_sticky_key_leaves_a_reader_that_hangs() {
    check().run(|sim| async move {
        let nodes = sim.start(1).await;
        let client = serve(&sim, &nodes, 0);
        let ask = |payload| {
            nodes[0]
                .channel(ROLE)
                .request(payload)
                .sticky("key")
                .timeout(secs(1))
        };
        let mut readers = Vec::new();
        for _ in 0..3 {
            readers.push(start_reader(&sim, &client, "", millis(1)).await);
        }
        ask("hang").await.unwrap_err();
        ask("page").await.unwrap_err();
        sim.sleep(millis(100)).await;
        for _ in 0..10 {
            ask("page").await.unwrap();
        }
        let mut counts = Vec::from_iter(readers.iter().map(|reader| reader.get().len()));
        counts.sort_unstable();
        assert_eq!(counts, [0, 1, 10]);
    });
}

#[test]
fn readers_that_have_each_ignored_one_request_still_share_the_others() {
    check().run(|sim| async move {
        let nodes = sim.start(1).await;
        let client = serve(&sim, &nodes, 0);
        let ask = |payload| nodes[0].channel(ROLE).request(payload).timeout(secs(1));
        let mut readers = Vec::new();
        for _ in 0..4 {
            readers.push(start_reader(&sim, &client, "", millis(50)).await);
        }
        for _ in 0..3 {
            ask("bad").await.unwrap_err();
        }
        sim.sleep(secs(1)).await;
        let replies = join_all((0..20).map(|_| ask("page").into_future())).await;
        assert!(replies.iter().all(Result::is_ok));
        let pages = |reader: &Handled| reader.get().iter().filter(|own| *own == "page").count();
        assert_eq!(Vec::from_iter(readers.iter().map(pages)), [5; 4]);
    });
}

#[test]
fn a_short_message_does_not_keep_the_buffer_in_which_it_came() {
    check().run(|sim| async move {
        let nodes = sim.start(1).await;
        let reader = start_reader(&sim, &serve(&sim, &nodes, 0), "", millis(1)).await;
        let buffer = Bytes::from(vec![b'x'; 8 << 10]);
        nodes[0]
            .channel(ROLE)
            .anycast(buffer.slice(..2))
            .await
            .unwrap();
        sim.sleep(secs(1)).await;
        assert_eq!(reader.get(), ["xx"]);
        assert!(buffer.is_unique());
    });
}

#[test]
fn a_workers_rate_outlasts_the_pauses_between_its_takes() {
    check().run(|sim| async move {
        let nodes = sim.start(1).await;
        let client = serve(&sim, &nodes, 0);
        let mut tickets = Vec::new();
        for _ in 0..4 {
            tickets.push(nodes[0].queue("reports").submit("x").later().await.unwrap());
        }
        let mut begun = 0;
        for _ in 0..4 {
            let take = "POST /v1/queues/reports/take?worker=a&rate=2/m&wait=0.5";
            let taken = client.call(take).await;
            if taken.status == 200 {
                begun += 1;
                client
                    .call(&format!("POST /v1/jobs/{}/done", taken.body["job"]))
                    .await;
            }
            sim.sleep(secs(7)).await;
        }
        assert_eq!(begun, 1);
    });
}

#[test]
fn a_keyed_job_that_waits_for_a_worker_which_does_not_return_costs_no_attempt() {
    check().run(|sim| async move {
        let nodes = sim.start(1).await;
        let client = serve(&sim, &nodes, 0);
        let take = "POST /v1/queues/merge/take?worker=a&wait=0.5";
        client.call(&format!("{take}&parts=true")).await;
        let job = nodes[0].queue("merge").job("day").parts(1).attempts(1);
        let submitted = tokio::spawn(async move {
            job.send("part").await?;
            job.result().await
        });
        assert_eq!(client.call(take).await.status, 204);
        let error = submitted.await.unwrap().unwrap_err();
        assert!(matches!(error, JobError::SendAgain { .. }), "{error}");
    });
}

#[test]
fn a_confirmed_outcome_survives_the_crash_of_the_node_that_took_it() {
    for end in ["done", "reject"] {
        check().run(|sim| async move {
            let nodes = start(&sim, 1).await;
            let first = serve(&sim, &nodes, 1);
            let second = serve(&sim, &nodes, 2);
            let job = nodes[0].queue("q").submit("x").keep(secs(600));
            let _ticket = job.later().await.unwrap();
            let taken = first.call("POST /v1/queues/q/take?wait=20").await;
            let mut fields = taken.head.lines();
            let number = fields.find_map(|line| line.strip_prefix("rolecast-job: "));
            let request = format!("POST /v1/jobs/{}/{end}", number.unwrap());

            sim.isolate(1);
            let answer = tokio::time::timeout(secs(1), first.call(&request)).await;
            sim.crash(1);
            sim.heal();
            // A worker repeats only a call that has had no answer.
            if answer.is_err() {
                assert_eq!(second.call(&request).await.status, 204);
            }
            let again = second.call("POST /v1/queues/q/take?wait=60").await;
            assert_eq!(again.status, 204, "the job runs again");
        });
    }
}
