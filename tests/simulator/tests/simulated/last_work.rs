//! The work that a shutdown hands out can use the whole API.

use std::error::Error;

use rolecast::{Node, Ownership};
use rolecast_sim::{Check, Sim, millis, secs};
use rolecast_test_support::effort;
use tokio::time::sleep;

async fn use_everything(node: &Node) -> Result<(), Box<dyn Error + Send + Sync>> {
    let guard = node.lock("account").await?;
    let mut role = node.register_unique("master").await?;
    while !matches!(
        role.next().await.ok_or("the claim has ended")?,
        Ownership::Owner(_)
    ) {}
    role.release().await;
    let mut replies = node.subscribe("replies").await?;
    node.channel("replies").multicast("").await?;
    replies.next().await.ok_or("the subscription has ended")??;
    node.channel("ledger").total_order().multicast("").await?;
    node.channel("audit").keep(secs(60)).multicast("").await?;
    node.queue("mail").submit("").keep(secs(60)).later().await?;
    node.queue("resize").submit("").await?;
    guard
        .is_owner()
        .then_some(())
        .ok_or("the lock is lost".into())
}

/// Starts a worker whose jobs take as many milliseconds as they have bytes.
async fn work(sim: &Sim, place: usize, node: &Node) {
    let mut jobs = node.worker("resize").await.unwrap();
    sim.spawn(place, async move {
        while let Some(job) = jobs.next().await {
            let mut parts = job.parts();
            while parts.next().await.is_some() {}
            sleep(millis(job.payload().len() as u64)).await;
            // A keyed job may have moved to another worker.
            let _ = job.done("").await;
        }
    });
}

/// Starts three nodes, of which those at these places are electors and keepers.
async fn start_mesh(sim: &Sim, keepers: &[usize]) -> Vec<Node> {
    sim.fix_latency(millis(1));
    let mut nodes = Vec::new();
    for place in 0..3 {
        let mut builder = sim.builder();
        if let Some(index) = keepers.iter().position(|keeper| *keeper == place) {
            builder = builder.elector(index as u8 + 1, keepers.len() as u8);
            builder = builder.state_dir(format!("state-{place}")).store("store");
        }
        nodes.push(builder.start().await.unwrap());
    }
    sim.sleep(secs(8)).await;
    nodes
}

#[test]
fn a_handler_can_use_everything_wherever_the_electors_and_keepers_run() {
    for keepers in [&[1][..], &[0], &[0, 1, 2]] {
        Check::new()
            .seeds(0..effort(1, 8))
            .run(move |sim| async move {
                let nodes = start_mesh(&sim, keepers).await;
                work(&sim, 1, &nodes[1]).await;
                let node = nodes[0].clone();
                let mut events = node.subscribe("events").await.unwrap();
                let handler = tokio::spawn(async move {
                    for _ in 0..3 {
                        let _event = events.next().await.unwrap().unwrap();
                        use_everything(&node).await.unwrap();
                    }
                });
                let contended = nodes[2].lock("account").await.unwrap();
                nodes[2].wait_for("events", 1).await.unwrap();
                for _ in 0..3 {
                    nodes[2].channel("events").publish("").await.unwrap();
                }
                sim.sleep(millis(100)).await;
                sim.spawn(2, async move {
                    sleep(millis(200)).await;
                    drop(contended);
                });
                let began = sim.now();
                nodes[0].shutdown().await;
                handler.await.unwrap();
                let took = sim.now() - began;
                assert!(took < millis(2_500), "{took:?} with {keepers:?}");
            });
    }
}

#[test]
fn a_stopping_node_does_not_win_a_unique_role_for_which_it_has_waited() {
    Check::new().seeds(0..effort(1, 8)).run(|sim| async move {
        let nodes = start_mesh(&sim, &[2]).await;
        let mut claims = Vec::new();
        for node in &nodes {
            claims.push(node.register_unique("master").await.unwrap());
            sim.sleep(millis(200)).await;
        }
        let mut requests = nodes[1].subscribe("reports").await.unwrap();
        nodes[0].wait_for("reports", 1).await.unwrap();
        tokio::spawn(nodes[0].channel("reports").request("").into_future());
        let _unanswered = requests.next().await;
        let stopping = nodes[1].clone();
        sim.spawn(1, async move { _ = stopping.shutdown().await });
        sim.sleep(millis(50)).await;

        let began = sim.now();
        claims.remove(0).release().await;
        while !matches!(claims[1].next().await.unwrap(), Ownership::Owner(_)) {}
        let took = sim.now() - began;
        assert!(took < millis(100), "{took:?}");
    });
}

#[test]
fn a_queue_goes_on_while_the_node_of_its_dispatcher_finishes_a_job() {
    for keepers in [&[][..], &[2]] {
        Check::new()
            .seeds(0..effort(1, 8))
            .run(move |sim| async move {
                let nodes = start_mesh(&sim, keepers).await;
                work(&sim, 0, &nodes[0]).await;
                let queue = nodes[2].queue("resize");
                let _long = queue.submit(vec![0; 4_000]).later().await.unwrap();
                sim.sleep(secs(1)).await;
                work(&sim, 1, &nodes[1]).await;
                let submit = async {
                    for _ in 0..20 {
                        sim.sleep(millis(200)).await;
                        let began = sim.now();
                        queue.submit("").await.unwrap();
                        let took = sim.now() - began;
                        assert!(took < millis(750), "{took:?} with {keepers:?}");
                    }
                };
                tokio::join!(nodes[0].shutdown(), submit);
            });
    }
}

#[test]
fn a_keyed_job_that_lacks_parts_moves_at_once() {
    Check::new().seeds(0..effort(1, 8)).run(|sim| async move {
        let nodes = start_mesh(&sim, &[]).await;
        work(&sim, 0, &nodes[0]).await;
        let contribute = async |place: usize| {
            let job = nodes[place].queue("resize").job("album").parts(2);
            job.submit_all(|| ["photo"]).await.unwrap();
        };
        let stop = async {
            sim.sleep(secs(2)).await;
            work(&sim, 1, &nodes[1]).await;
            let began = sim.now();
            nodes[0].shutdown().await;
            contribute(1).await;
            let took = sim.now() - began;
            assert!(took < secs(2), "{took:?}");
        };
        tokio::join!(contribute(2), stop);
    });
}
