//! Workers that are killed while jobs wait, run and end.

use futures_util::future::join_all;
use rolecast::Node;
use rolecast_test_support::PATIENCE;

use crate::mesh::{Member, Mesh};

const JOBS: usize = 2_000;

/// Three workers, four clients; two of the killed workers are the dispatcher, and each is replaced.
#[tokio::test(flavor = "multi_thread")]
async fn every_job_is_done_though_workers_and_their_dispatcher_are_killed() {
    let mut mesh = Mesh::new();
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(mesh.node().await);
    }
    let work = ["work", "count", "--with", "wc -c", "--at-once", "4"];
    let mut workers: Vec<Member> = (0..3).map(|_| mesh.member(&work)).collect();

    let (ended, mut ends) = tokio::sync::mpsc::unbounded_channel();
    let jobs = (0..JOBS).map(|number| {
        let queue = clients[number % 4].queue("count");
        let ended = ended.clone();
        tokio::spawn(async move {
            let result = queue.submit(vec![b'x'; number]).attempts(10).await;
            ended.send(()).expect("the test waits");
            let result = result.expect("enough workers stay up").payload;
            assert_eq!(result.trim_ascii(), number.to_string().as_bytes());
        })
    });
    let jobs: Vec<_> = jobs.collect();
    for round in 0..3 {
        for _ in 0..JOBS / 5 {
            ends.recv().await.expect("workers are there");
        }
        let dispatcher = dispatcher(&clients[0], &workers).await;
        let is_next = |worker: &Member| (worker.id == dispatcher) == (round % 2 == 0);
        let place = workers.iter().position(is_next).expect("it is a worker");
        workers[place].process.kill();
        workers[place] = mesh.member(&work);
    }
    let ends = tokio::time::timeout(PATIENCE * 3, join_all(jobs)).await;
    for end in ends.expect("every job ends") {
        end.expect("it has the right result");
    }
}

/// The worker that brings clients and workers together. The node may still list one that was killed, which is not among `workers`.
async fn dispatcher(node: &Node, workers: &[Member]) -> String {
    let mut changes = node.watch();
    loop {
        let members = node.members().await;
        let dispatcher = members
            .iter()
            .filter(|m| m.holds("rolecast:dispatcher:count"))
            .map(|m| m.id.to_hex())
            .find(|id| workers.iter().any(|worker| worker.id == *id));
        if let Some(dispatcher) = dispatcher {
            return dispatcher;
        }
        changes.next().await.expect("the node is up");
    }
}
