//! The processes that take jobs.

use rolecast_sim::millis;
use serde_json::Value;

use super::World;
use super::client::Client;
use crate::models::aim::Moment;

/// A queue with a healthy worker and a broken one.
pub(crate) const RETRIED: &str = "bills";
/// A queue whose jobs have one attempt.
pub(crate) const ONCE: &str = "payments";

/// Takes jobs for ever. Some responses are lost after the node has written them.
pub(crate) async fn work(world: World, client: Client, queue: &'static str, is_broken: bool) {
    let worker = if is_broken { "broken" } else { "healthy" };
    while client.transport.is_some() {
        work_on_one_connection(&world, &client, queue, worker).await;
    }
    let mut take_id = 0;
    loop {
        let query = format!("wait=20&alive=5&program=shop&worker={worker}&take_id={take_id}");
        let taken = client
            .call(&format!("POST /v1/queues/{queue}/take?{query}"))
            .await;
        if world.is_fault_period() && world.sim.below(6) == 0 {
            world.pause_up_to(millis(500)).await;
            continue;
        }
        take_id += 1;
        if taken.status == 200 {
            run(&world, &client, &taken.body, is_broken).await;
        }
    }
}

/// Works until the connection breaks with a job in flight.
async fn work_on_one_connection(world: &World, client: &Client, queue: &str, worker: &str) {
    let connection = client.connection().expect("it has a transport");
    let mut jobs = connection.call(
        &format!("POST /v1/queues/{queue}/work?alive=5&worker={worker}"),
        "",
    );
    jobs.grant(1 << 16, 0);
    let feed = jobs.next().await.unwrap()["feed"].take();
    jobs.grant(0, 1 + world.sim.below(3) as u32);
    let mut received = 0;
    loop {
        let job = jobs.next().await.unwrap();
        if world.is_fault_period() && world.sim.below(6) == 0 {
            break;
        }
        received += 1;
        run(world, client, &job, worker == "broken").await;
        jobs.grant(0, 1);
    }
    drop(connection);
    world.pause_up_to(millis(500)).await;
    client
        .call(&format!("DELETE /v1/feeds/{feed}?after={received}"))
        .await;
}

async fn run(world: &World, client: &Client, job: &Value, is_broken: bool) {
    let index: usize = job["payload"].as_str().unwrap().parse().unwrap();
    world.history.lock().jobs[index].runs += 1;
    let moment = if is_broken {
        Moment::JobReturned
    } else {
        Moment::JobTaken
    };
    world.aim.report(moment, client.place);
    let end = if is_broken {
        "failed"
    } else {
        world.sim.sleep(millis(200)).await;
        "done"
    };
    client
        .call(&format!("POST /v1/jobs/{}/{end}", job["job"]))
        .await;
}
