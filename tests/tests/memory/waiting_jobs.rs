//! How much memory jobs take that wait for a worker.

use rolecast::{Bytes, MeshSecret, Node};
use tokio::runtime::Builder;

use crate::{alone, resident_bytes};

const JOBS: usize = 1_000_000;

#[test]
fn a_million_waiting_jobs_fit_into_a_gibibyte() {
    alone(submit_and_measure(), &mut Builder::new_current_thread());
}

async fn submit_and_measure() {
    let builder = Node::builder().secret(MeshSecret::generate());
    let node = builder.listen("127.0.0.1:0").start().await.unwrap();
    let queue = node.queue("resize");
    let mut tickets = Vec::with_capacity(JOBS);
    for _ in 0..JOBS {
        let job = queue.submit(Bytes::copy_from_slice(&[7; 100]));
        tickets.push(job.later().await.unwrap());
    }
    // All tasks have begun to wait.
    for _ in 0..JOBS / 32 {
        tokio::task::yield_now().await;
    }
    let bytes = resident_bytes();
    println!("{} bytes for each job", bytes / JOBS);
    assert!(bytes <= 1 << 30, "{bytes} bytes");
}
