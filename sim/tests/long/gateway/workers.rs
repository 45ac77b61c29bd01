//! The processes that take jobs.

use rolecast_sim::millis;

use super::World;
use super::client::Client;

/// A queue with a healthy worker and a broken one.
pub(crate) const RETRIED: &str = "bills";
/// A queue whose jobs have one attempt.
pub(crate) const ONCE: &str = "payments";

/// Takes jobs for ever. Some responses are lost after the node has written them.
pub(crate) async fn work(world: World, client: Client, queue: &'static str, is_broken: bool) {
    let worker = if is_broken { "broken" } else { "healthy" };
    let mut take_id = 0;
    loop {
        let query = format!("wait=20&alive=5&program=shop&worker={worker}&take_id={take_id}");
        let taken = client
            .call(&format!("POST /v1/queues/{queue}/take?{query}"))
            .await;
        if world.is_in_trouble() && world.sim.below(6) == 0 {
            world.pause_up_to(millis(500)).await;
            continue;
        }
        take_id += 1;
        if taken.status != 200 {
            continue;
        }
        let index: usize = taken.body["payload"].as_str().unwrap().parse().unwrap();
        world.history.lock().jobs[index].runs += 1;
        let end = if is_broken {
            "failed"
        } else {
            world.sim.sleep(millis(200)).await;
            "done"
        };
        let job = &taken.body["job"];
        client.call(&format!("POST /v1/jobs/{job}/{end}")).await;
    }
}
