//! Moves from a node that stops, in situations that the model `moves` does not reach.

use futures_util::future::join_all;
use rolecast::simulation::Disk;
use rolecast_sim::{Check, millis, secs};
use rolecast_simulator::models::gateway::client::serve;
use rolecast_simulator::models::gateway::connection::{Connection, Transport};
use rolecast_simulator::models::keepers::{await_leader, keeper, start};
use rolecast_test_support::effort;
use serde_json::json;
use tokio::time::timeout;

fn check() -> Check {
    Check::new().seeds(0..effort(1, 10)).within(secs(300))
}

#[test]
fn a_switch_names_a_role_until_its_slow_holder_can_have_all_earlier_sends() {
    check().run(async |sim| {
        let nodes = start(&sim, 1).await;
        let client = serve(&sim, &nodes, 1);
        let mut slow = nodes[0].register("slow").await.unwrap();
        slow.announced().await.unwrap();
        let connection = Connection::open(
            client.clone(),
            Transport::WebSocket,
            json!({ "moves": true }),
        );
        let payload = "x".repeat(30_000);
        for _ in 0..200 {
            connection.call("POST /v1/roles/slow/messages", &payload);
        }
        connection.call("POST /v1/roles/other/messages?if_nobody=drop", "");
        sim.sleep(secs(2)).await;
        client.begin_drain();
        let pending = async || connection.call("POST /v1/move", "").response().await.body;
        let switched_at = sim.now();
        while sim.now() < switched_at + secs(10) {
            assert_eq!(pending().await, json!({ "pending": ["slow"] }));
        }
        let reading = async { while slow.next().await.is_some() {} };
        drop(timeout(secs(5), reading).await);
        assert_eq!(pending().await, json!({ "pending": [] }));
    });
}

#[test]
fn a_worker_that_has_moved_gets_the_response_to_its_last_result() {
    check().run(async |sim| {
        let disk = Disk::default();
        let store = disk.store("store".as_ref(), 1);
        let mut nodes = vec![keeper(sim.builder().disk(disk), 0, 1).await];
        nodes.extend(sim.start(1).await);
        sim.meet(&nodes).await;
        await_leader(&sim, &nodes[..1]).await;
        let client = serve(&sim, &nodes, 1);
        let hello = json!({ "moves": true });
        let connection = Connection::open(client.clone(), Transport::WebSocket, hello);
        let mut feed = connection.call("POST /v1/queues/q/work", "");
        feed.grant(1 << 20, 1);
        assert_eq!(feed.next().await.unwrap()["event"], "working");
        let job = nodes[0].queue("q").submit("x").keep(secs(60));
        let _ticket = job.later().await.unwrap();
        let number = feed.next().await.unwrap()["job"].clone();

        client.begin_drain();
        connection.call("POST /v1/move", "").response().await;
        // The result is still on its way to the disk when the node dismisses its clients.
        store.lock().is_stalled = true;
        let done = connection.call(&format!("POST /v1/jobs/{number}/done"), "");
        sim.sleep(millis(10)).await;
        let drained = tokio::spawn(client.drained());
        sim.sleep(secs(4)).await;
        store.lock().is_stalled = false;
        assert_eq!(done.response().await.status, 204);
        drained.await.unwrap();
        connection.ended().await;
    });
}

#[test]
fn a_busy_reader_moves_in_time_and_its_unconfirmed_messages_are_not_acknowledged() {
    check().run(async |sim| {
        let nodes = start(&sim, 1).await;
        let client = serve(&sim, &nodes, 1);
        let hello = json!({ "moves": true });
        let connection = Connection::open(client.clone(), Transport::WebSocket, hello);
        let mut stream = connection.call("GET /v1/roles/news/messages?slow=wait", "");
        stream.grant(1 << 20, 1);
        let greeting = stream.next().await.unwrap();
        let receipt = nodes[1].channel("news").multicast("x").await.unwrap();
        stream.next().await.unwrap();

        client.begin_drain();
        let cut = format!(
            "POST /v1/roles/news/move?from={}",
            greeting["id"].as_str().unwrap()
        );
        assert_eq!(connection.call(&cut, "").response().await.status, 200);
        assert_eq!(timeout(secs(5), stream.next()).await, Ok(None));
        assert_eq!(receipt.acked().await.unwrap().acknowledged, 0);
    });
}

#[test]
fn only_a_few_claims_move_to_a_node_at_once_and_a_stalled_one_holds_up_no_other() {
    check().run(async |sim| {
        let nodes = start(&sim, 1).await;
        let client = serve(&sim, &nodes, 1);
        let connection = Connection::open(client, Transport::WebSocket, json!({ "moves": true }));
        let began_at = sim.now();
        let stand_by = async |number| {
            let target = format!("/v1/roles/lock{number}/messages?unique=true&renew=true");
            let mut standby = connection.call(&format!("GET {target}\nrolecast-standby: true"), "");
            standby.grant(1, 0);
            assert_eq!(standby.next().await.unwrap()["event"], "holding");
            sim.now() - began_at
        };
        let waits = join_all((0..20).map(stand_by)).await;
        let prompt = waits.iter().filter(|wait| **wait < millis(1_000)).count();
        assert_eq!(prompt, 16, "{waits:?}");
    });
}
