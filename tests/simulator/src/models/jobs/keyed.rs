//! Keyed jobs: the worker gets every part once and in its client's order, and every client gets the result.

use std::sync::Arc;

use futures_util::future::join_all;
use rolecast::JobError;
use rolecast_sim::millis;

use super::World;
use crate::models::lan::{Lan, NEVER, VICTIM};

const QUEUE: &str = "merge";
const PARTS: [[&str; 3]; 2] = [["a", "b", "c"], ["X", "Y", "Z"]];

pub(super) async fn submit(lan: &Lan) {
    while lan.is_busy() {
        // A key is free again when its job has ended.
        let key = lan.sim.choose(&["north", "south"]);
        let contribute = async |client: usize| {
            lan.sim.sleep(lan.time_up_to(millis(1_500))).await;
            let job = lan.nodes[client].queue(QUEUE).job(key).parts(6).attempts(3);
            job.submit_all(|| PARTS[client])
                .await
                .map(|result| result.payload)
        };
        let results = join_all([0, 1].map(contribute)).await;
        let is_whole = results.iter().all(|result| match result {
            Ok(merged) => {
                let (lower, upper): (Vec<u8>, Vec<u8>) =
                    merged.iter().partition(|part| part.is_ascii_lowercase());
                lower == b"abc" && upper == b"XYZ"
            }
            Err(error) => {
                matches!(error, JobError::Missed { .. }) && lan.silent_from(VICTIM) < NEVER
            }
        });
        lan.require(is_whole, "a keyed job has a wrong result", &results);
    }
}

/// Concatenates the parts of each job, and fails some first attempts.
pub(super) async fn merge(world: Arc<World>, place: usize) {
    let mut jobs = world.lan.nodes[place].worker(QUEUE).await.unwrap();
    while let Some(job) = jobs.next().await {
        let mut parts = job.parts();
        let mut merged = Vec::new();
        while let Some(part) = parts.next().await {
            merged.extend(part.into_bytes().await.unwrap_or_default());
        }
        if parts.is_complete() && (job.attempt() > 1 || !world.lan.sim.one_in(3)) {
            // The worker may be cut off.
            let _ = job.done(merged).await;
        }
    }
}
