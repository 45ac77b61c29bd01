//! One table of situations for plain, keyed and kept jobs, with the few ways in which they differ.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{Job, JobPhase, JobStatus, KeptTicket, KeyedJob, Node, Ticket};
use rolecast_sim::{Sim, secs};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::check;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    Keyed,
    Kept,
}

const KINDS: [Kind; 3] = [Kind::Plain, Kind::Keyed, Kind::Kept];
const BACK_OFF: Duration = Duration::from_secs(2);
/// Four messages lie between two attempts, and each takes up to 160 ms on the slowest simulated network.
const TRAVEL: Duration = Duration::from_millis(700);

/// What a worker's program does with one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Finish,
    Fail,
    Reject,
    Drop,
    GiveBack,
    /// Its process dies.
    Die,
    /// It works until the client cancels the job.
    AwaitCancel,
}

struct Situation {
    name: &'static str,
    acts: &'static [Act],
    /// The number of each attempt that a worker sees, and the phase in which the job ends.
    attempts: &'static [u32],
    phase: JobPhase,
    /// The kinds that have other attempts.
    differences: &'static [(Kind, &'static [u32])],
}

const SITUATIONS: [Situation; 8] = [
    Situation {
        name: "done",
        acts: &[Act::Finish],
        attempts: &[1],
        phase: JobPhase::Done,
        differences: &[],
    },
    Situation {
        name: "retried",
        acts: &[Act::Fail, Act::Drop, Act::Finish],
        attempts: &[1, 2, 3],
        phase: JobPhase::Done,
        differences: &[],
    },
    Situation {
        name: "exhausted",
        acts: &[Act::Fail; 3],
        attempts: &[1, 2, 3],
        phase: JobPhase::Failed,
        differences: &[],
    },
    Situation {
        name: "rejected",
        acts: &[Act::Reject],
        attempts: &[1],
        phase: JobPhase::Failed,
        differences: &[],
    },
    Situation {
        name: "given-back",
        acts: &[Act::GiveBack, Act::Finish],
        attempts: &[1, 1],
        phase: JobPhase::Done,
        // Its clients cannot tell that from a program that has lost all parts after it had them.
        // A kept job never comes twice with one number.
        differences: &[(Kind::Keyed, &[1, 2]), (Kind::Kept, &[1, 2])],
    },
    Situation {
        name: "cancelled",
        acts: &[Act::AwaitCancel],
        attempts: &[1],
        phase: JobPhase::Cancelled,
        differences: &[],
    },
    // Without an act there is no worker.
    Situation {
        name: "expired",
        acts: &[],
        attempts: &[],
        phase: JobPhase::Expired,
        differences: &[],
    },
    Situation {
        name: "worker-dies",
        acts: &[Act::Die, Act::Finish],
        attempts: &[1, 2],
        phase: JobPhase::Done,
        differences: &[],
    },
];

/// A job at its client.
enum Submitted {
    InMemory(Ticket),
    Keyed(Box<KeyedJob>, JoinHandle<()>),
    Kept(KeptTicket),
}

#[derive(Clone, Copy, Debug)]
struct Run {
    attempt: u32,
    place: usize,
    began: Instant,
    was_cancelled: bool,
}

type Runs = Arc<Mutex<Vec<Run>>>;

impl Submitted {
    async fn new(
        kind: Kind,
        client: &Node,
        queue: &str,
        payload: &'static str,
        lasts: Duration,
    ) -> Self {
        let queue = client.queue(queue);
        let job = queue
            .submit(payload)
            .attempts(3)
            .back_off(BACK_OFF..BACK_OFF);
        match kind {
            Kind::Plain => Self::InMemory(job.timeout(lasts).later().await.unwrap()),
            Kind::Kept => Self::Kept(job.keep(lasts).timeout(secs(60)).later().await.unwrap()),
            Kind::Keyed => {
                let job = queue.job(payload).parts(1).attempts(3);
                let job = job.back_off(BACK_OFF..BACK_OFF).timeout(lasts);
                let sender = job.clone();
                let task = tokio::spawn(async move { drop(sender.submit_all(|| [payload]).await) });
                Self::Keyed(Box::new(job), task)
            }
        }
    }

    async fn status(&self) -> JobStatus {
        match self {
            Self::InMemory(ticket) => ticket.job_status(),
            Self::Keyed(job, _) => job.job_status(),
            Self::Kept(ticket) => ticket.job_status().await.unwrap(),
        }
    }

    async fn cancel(&self) {
        match self {
            Self::InMemory(ticket) => ticket.cancel(),
            Self::Keyed(_, task) => task.abort(),
            Self::Kept(ticket) => assert!(ticket.cancel().await.unwrap()),
        }
    }
}

/// The payload, or the only part.
async fn read(job: &Job) -> Vec<u8> {
    let mut bytes = job.payload().to_vec();
    let mut parts = job.parts();
    while let Some(part) = parts.next().await {
        bytes.extend(part.into_bytes().await.unwrap_or_default());
    }
    bytes
}

async fn work(sim: Sim, node: Node, place: usize, queue: String, acts: &'static [Act], runs: Runs) {
    let mut jobs = node.worker(queue).await.unwrap();
    while let Some(job) = jobs.next().await {
        let index = {
            let mut runs = runs.lock().unwrap();
            runs.push(Run {
                attempt: job.attempt(),
                place,
                began: Instant::now(),
                was_cancelled: false,
            });
            runs.len() - 1
        };
        read(&job).await;
        sleep(secs(1)).await;
        match acts[index] {
            Act::Finish => drop(job.done("done").await),
            Act::Fail => drop(job.failed("the database is down").await),
            Act::Reject => drop(job.reject("no such customer").await),
            Act::Drop => drop(job),
            Act::GiveBack => job.give_back(),
            Act::Die => {
                sim.crash(place);
                std::future::pending::<()>().await;
            }
            Act::AwaitCancel => {
                job.cancelled().await;
                runs.lock().unwrap()[index].was_cancelled = true;
            }
        }
    }
}

/// A client with the only keeper, and nodes for workers at the next places.
async fn start(sim: &Sim, workers: usize) -> Vec<Node> {
    let mut nodes = vec![
        sim.builder()
            .elector(1, 1)
            .store("store")
            .start()
            .await
            .unwrap(),
    ];
    nodes.extend(sim.start(workers).await);
    sim.meet(&nodes).await;
    // The elector has to work, or the first dispatcher is late.
    nodes[0]
        .register_unique("ready")
        .await
        .unwrap()
        .next()
        .await;
    nodes
}

async fn stage(sim: &Sim, nodes: &[Node], kind: Kind, situation: &Situation) {
    let Situation { name, acts, .. } = *situation;
    let queue = format!("{name}-{kind:?}");
    let runs = Runs::default();
    for place in (1..=2).filter(|_| !acts.is_empty()) {
        let node = nodes[place].clone();
        sim.spawn(
            place,
            work(sim.clone(), node, place, queue.clone(), acts, runs.clone()),
        );
    }
    sim.sleep(secs(2)).await;
    let lasts = if acts.is_empty() { secs(3) } else { secs(600) };
    let job = Submitted::new(kind, &nodes[0], &queue, "job", lasts).await;
    assert_eq!(job.status().await.phase, JobPhase::Waiting, "{queue}");
    if let Some(first) = acts.first() {
        sim.sleep(Duration::from_millis(500)).await;
        let status = job.status().await;
        let worker = nodes[runs.lock().unwrap()[0].place].id();
        assert_eq!(
            (status.phase, status.attempt, status.worker),
            (JobPhase::Running, 1, Some(worker)),
            "{queue}"
        );
        let listed = nodes[0].queue(&queue).jobs().await.unwrap();
        assert_eq!(
            Vec::from_iter(listed.iter().map(|job| &job.status)),
            [&status],
            "{queue}"
        );
        sim.sleep(secs(1)).await;
        match first {
            Act::Fail => assert_retrying(&nodes[0], &queue, &job).await,
            Act::AwaitCancel => {
                job.cancel().await;
                sim.sleep(TRAVEL / 2).await;
                assert!(runs.lock().unwrap()[0].was_cancelled, "{queue}");
            }
            _ => {}
        }
    }
    sim.sleep(secs(if acts.contains(&Act::Die) { 40 } else { 10 }))
        .await;
    let runs = runs.lock().unwrap().clone();
    let different = situation
        .differences
        .iter()
        .find(|(other, _)| *other == kind);
    let attempts = different.map_or(situation.attempts, |(_, attempts)| attempts);
    assert_eq!(
        Vec::from_iter(runs.iter().map(|run| run.attempt)),
        attempts,
        "{queue}"
    );
    for (pair, act) in runs.windows(2).zip(acts) {
        let pause = (pair[1].began - pair[0].began).saturating_sub(secs(1));
        let is_as_asked = (BACK_OFF..BACK_OFF + TRAVEL).contains(&pause);
        let has_failed = matches!(act, Act::Fail | Act::Drop);
        assert!(
            !has_failed || is_as_asked && pair[0].place != pair[1].place,
            "{queue}: {runs:?}"
        );
    }
    assert_eq!(job.status().await.phase, situation.phase, "{queue}");
}

async fn assert_retrying(client: &Node, queue: &str, job: &Submitted) {
    let listed = client.queue(queue).jobs().await.unwrap();
    assert_eq!(listed.len(), 1, "{queue}: {listed:?}");
    for status in [&job.status().await, &listed[0].status] {
        assert_eq!(
            (status.phase, status.attempt),
            (JobPhase::Retrying, 1),
            "{queue}"
        );
        assert_eq!(
            status.last_error.as_deref(),
            Some("the database is down"),
            "{queue}"
        );
        assert!(
            status
                .due_in
                .is_some_and(|due_in| due_in > secs(1) && due_in < BACK_OFF),
            "{queue}: {status:?}"
        );
    }
    let queues = client.queues().await;
    let info = queues.iter().find(|info| info.name == queue).unwrap();
    assert_eq!((info.all_waiting(), info.all_retrying()), (0, 1), "{queue}");
}

#[test]
fn every_kind_of_job_has_the_same_lifecycle() {
    for kind in KINDS {
        check(|sim| async move {
            let nodes = start(&sim, 2).await;
            for situation in &SITUATIONS {
                stage(&sim, &nodes, kind, situation).await;
            }
        });
    }
}

#[test]
fn a_job_that_kills_its_worker_takes_no_others_along() {
    for kind in KINDS {
        check(|sim| async move {
            let clients = start(&sim, 2).await;
            let mut jobs = Vec::new();
            for (payload, client) in ["huge", "one", "two", "three"]
                .into_iter()
                .zip(clients.iter().cycle())
            {
                jobs.push(Submitted::new(kind, client, "photos", payload, secs(3_600)).await);
            }
            let place = clients.len();
            let mut worker = sim.start(1).await.remove(0);
            for _ in 0..4 {
                let is_dead = Arc::new(Mutex::new(false));
                sim.spawn(place, resize(sim.clone(), worker, place, is_dead.clone()));
                for _ in 0..60 {
                    if !*is_dead.lock().unwrap() {
                        sim.sleep(secs(1)).await;
                    }
                }
                // The process is dead for a while before anybody knows.
                sim.sleep(secs(3)).await;
                worker = sim.restart(place).await;
            }
            let mut phases = Vec::new();
            for job in &jobs {
                phases.push(job.status().await.phase);
            }
            assert_eq!(
                phases,
                [
                    JobPhase::Failed,
                    JobPhase::Done,
                    JobPhase::Done,
                    JobPhase::Done
                ],
                "{kind:?}"
            );
        });
    }
}

async fn resize(sim: Sim, node: Node, place: usize, is_dead: Arc<Mutex<bool>>) {
    let mut jobs = node.worker("photos").at_once(4).await.unwrap();
    while let Some(job) = jobs.next().await {
        let is_dead = is_dead.clone();
        let own = sim.clone();
        sim.spawn(place, async move {
            let is_huge = read(&job).await == b"huge";
            sleep(secs(if is_huge { 1 } else { 3 })).await;
            if is_huge {
                *is_dead.lock().unwrap() = true;
                own.crash(place);
                std::future::pending::<()>().await;
            }
            drop(job.done("small").await);
        });
    }
}

/// The retries of the failing jobs wait for the busy worker, and there are more of them than any window or list takes.
#[test]
fn nothing_waits_behind_jobs_that_cannot_start() {
    for kind in [Kind::Plain, Kind::Kept] {
        check(|sim| async move {
            let nodes = start(&sim, 2).await;
            let submit = async |payload| {
                Submitted::new(kind, &nodes[0], "video", payload, secs(3_600)).await
            };
            let mut busy = nodes[1].worker("video").await.unwrap();
            submit("long").await;
            let _long = busy.next().await.unwrap();
            let mut idle = nodes[2].worker("video").await.unwrap();
            for _ in 0..300 {
                submit("bad").await;
            }
            for _ in 0..600 {
                drop(idle.next().await.unwrap().failed("that is no video").await);
            }
            let good = tokio::spawn(async move { idle.next().await.unwrap().payload().clone() });
            sim.sleep(secs(5)).await;
            let submitted = sim.now();
            submit("good").await;
            assert_eq!(good.await.unwrap(), "good", "{kind:?}");
            assert!(sim.now() - submitted < secs(1), "{kind:?}");
        });
    }
}

/// A panic drops the job together with the worker, and a supervisor starts another one.
#[test]
fn the_back_off_holds_when_the_only_worker_starts_over() {
    for kind in KINDS {
        check(|sim| async move {
            let nodes = start(&sim, 1).await;
            for _ in 0..4 {
                let _job = Submitted::new(kind, &nodes[0], "sync", "job", secs(600)).await;
                let mut jobs = nodes[1].worker("sync").await.unwrap();
                let job = jobs.next().await.unwrap();
                read(&job).await;
                sim.sleep(Duration::from_millis(sim.below(2_000) as u64))
                    .await;
                drop((job, jobs));
                let failed_at = sim.now();
                let mut jobs = nodes[1].worker("sync").await.unwrap();
                let again = jobs.next().await.unwrap();
                let pause = sim.now() - failed_at;
                assert!(
                    pause >= BACK_OFF && pause < BACK_OFF + TRAVEL,
                    "{kind:?}: {pause:?}"
                );
                read(&again).await;
                again.done("").await.unwrap();
            }
        });
    }
}

#[test]
fn a_handler_that_panics_on_the_only_worker_costs_the_shortest_back_off() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let mut jobs = nodes[1].worker("sync").await.unwrap();
        for _ in 0..4 {
            let ticket = nodes[0].queue("sync").submit("job").later().await.unwrap();
            drop(jobs.next().await.unwrap());
            let failed_at = sim.now();
            let again = jobs.next().await.unwrap();
            assert!(sim.now() - failed_at < Duration::from_millis(150) + TRAVEL);
            again.done("").await.unwrap();
            ticket.result().await.unwrap();
        }
    });
}
