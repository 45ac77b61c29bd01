//! A job that is submitted at one gateway and taken at another, without network faults.
//!
//! One task plays both the client and the worker, so it knows what each of them must see next.

use rolecast_sim::{millis, secs};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::World;
use super::client::{Client, Response};

/// How an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Done,
    Failed,
    Rejected,
    GivenBack,
    /// The worker stops sending heartbeats.
    Silent,
    /// The worker sends heartbeats beyond its time limit.
    Overdue,
    Cancelled,
}

const ENDS: [End; 7] = [
    End::Done,
    End::Failed,
    End::Rejected,
    End::GivenBack,
    End::Silent,
    End::Overdue,
    End::Cancelled,
];

/// How a client follows its job.
enum Submitted {
    /// The path of a kept job's ticket.
    Ticket(String),
    /// The request that waits for a job in memory.
    Request(JoinHandle<Response>),
}

pub(super) async fn follow_one_job(world: &World, [client, worker]: [Client; 2], is_kept: bool) {
    let sim = &world.sim;
    let attempts = 1 + sim.below(3);
    let priority = sim.below(9);
    let payload = sim.now().as_millis().to_string();
    let delay_ms = if is_kept { sim.choose(&[1, 1_500]) } else { 0 };
    let mut target = format!(
        "/v1/queues/renders/jobs?attempts={attempts}&priority={priority}&back_off=10ms..20ms"
    );
    let due_at = sim.now() + millis(delay_ms);
    // The connection outlives a request that is cancelled.
    let _connection = client.connection();
    let submitted = if is_kept {
        target += &format!("&wait=0&delay={delay_ms}ms");
        let ticket = client.post(&target, "eu", &payload).await.body["ticket"].to_string();
        Submitted::Ticket(format!("/v1/tickets/{}", ticket.trim_matches('"')))
    } else {
        let client = client.clone();
        let target = target.clone();
        let payload = payload.clone();
        let request = async move { client.post(&target, "eu", &payload).await };
        Submitted::Request(tokio::spawn(request))
    };
    let mut ends = Vec::new();
    let status = loop {
        let end = sim.choose(&ENDS);
        let limits = match end {
            End::Overdue => "alive=0.5&time_limit=1",
            End::Cancelled => "alive=60",
            _ => "alive=0.5",
        };
        let job = worker
            .call(&format!(
                "POST /v1/queues/renders/take?worker=a&wait=20&{limits}"
            ))
            .await
            .body;
        let failures = ends.iter().filter(|end| **end != End::GivenBack).count();
        let is_right = job["payload"] == payload
            && job["priority"] == priority
            && job["headers"]["region"] == "eu"
            && job["attempt"] == 1 + if is_kept { ends.len() } else { failures }
            && sim.now() >= due_at;
        assert!(is_right, "after {target} and {ends:?}, a worker gets {job}");
        ends.push(end);
        if end == End::Cancelled {
            match &submitted {
                Submitted::Ticket(ticket) => drop(client.call(&format!("DELETE {ticket}")).await),
                Submitted::Request(request) => request.abort(),
            }
        }
        run(world, &worker, &format!("/v1/jobs/{}", job["job"]), end).await;
        match end {
            End::Done => break 200,
            End::Cancelled => return,
            End::GivenBack => {}
            _ if end == End::Rejected || failures + 1 == attempts => break 502,
            _ => {}
        }
    };
    let result = match submitted {
        Submitted::Ticket(ticket) => client.call(&format!("GET {ticket}?wait=20")).await,
        Submitted::Request(request) => timeout(secs(20), request).await.unwrap().unwrap(),
    };
    assert!(
        result.status == status && (status != 200 || result.body == 17),
        "after {target} and {ends:?}, the client gets {} {}",
        result.status,
        result.body
    );
}

/// Works on an attempt, and checks that the job belongs to the worker for exactly as long as it should.
async fn run(world: &World, worker: &Client, job: &str, end: End) {
    let heartbeats = match end {
        End::Overdue => 2,
        End::GivenBack | End::Cancelled => 0,
        _ => world.sim.below(3),
    };
    for _ in 0..heartbeats {
        world.sim.sleep(millis(400)).await;
        let status = worker.call(&format!("POST {job}/alive")).await.status;
        assert_eq!(status, 204, "a worker that sends heartbeats loses its job");
    }
    let (action, expected) = match end {
        End::Done => ("done", 204),
        End::Failed => ("failed", 204),
        End::Rejected => ("reject", 204),
        End::GivenBack => ("back", 204),
        End::Silent => ("alive?wait=0.6", 404),
        End::Overdue => ("alive?wait=0.3", 404),
        End::Cancelled => ("alive?wait=20", 404),
    };
    let response = worker.post(&format!("{job}/{action}"), "eu", "17").await;
    assert_eq!(response.status, expected, "an attempt ends as {end:?}");
    if end == End::Cancelled {
        worker.call(&format!("POST {job}/back")).await;
    }
}
