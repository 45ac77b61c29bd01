//! A client that mixes all options, an operator, and workers whose jobs take up to a minute.

use std::time::Duration;

use rolecast::{Job, JobPhase, KeptStart, Node, Worker};
use rolecast_sim::{millis, secs};
use tokio::time::{sleep, timeout};

use super::World;
use super::history::{Action, ActionKind, Consumer, End, Options, Run, Send};

pub(super) const QUEUE: &str = "jobs";
const TAGS: [&str; 3] = ["a1", "a2", "b"];
/// Longer than any outage.
const TIMEOUT: Duration = Duration::from_secs(300);

impl World {
    pub(super) async fn create_consumers(&self, client: &Node) {
        let mut audit = client.kept(QUEUE).consumer("audit").matching("tag", "a1");
        if self.history().is_audit_in_order {
            audit = audit.in_order();
        }
        audit.timeout(TIMEOUT).await.unwrap();
    }

    pub(super) async fn use_the_queue(&self, client: &Node) {
        let rewinds = self.one_in(5);
        while self.sim.now() < self.faults_end_at {
            for _ in 0..=self.sim.below(3) {
                self.submit(client).await;
            }
            sleep(self.time_up_to(secs(4))).await;
            if self.one_in(4) {
                self.operate(client, rewinds).await;
            }
        }
    }

    async fn submit(&self, client: &Node) {
        let some_of = |count, rarity| self.one_in(rarity).then(|| self.sim.below(count));
        let id = some_of(3, 3);
        let key = some_of(2, 3);
        let options = Options {
            id,
            reschedules: id.is_some() && self.one_in(3),
            key,
            replaces: key.is_some() && self.one_in(3),
            group: some_of(4, 2),
            tag: self.choose(&TAGS),
            attempts: self.choose(&[1, 2, 4]),
            delay: secs(self.choose(&[0, 0, 0, 7])),
            time_to_live: secs(self.choose(&[15, 9_000, 9_000, 9_000, 9_000])),
        };
        let job = client.queue(QUEUE).submit("job").header("tag", options.tag);
        let job = job
            .attempts(options.attempts)
            .priority(self.choose(&[0, 0, 5]));
        let mut job = job.keep(options.time_to_live).delay(options.delay);
        if let Some(id) = id {
            job = job.id(id.to_string());
        }
        if let Some(key) = key {
            job = job.key(key.to_string());
        }
        if let Some(group) = options.group {
            job = job.group(group.to_string());
        }
        if options.reschedules {
            job = job.reschedule();
        }
        if options.replaces {
            job = job.replace();
        }
        let from = self.sim.now();
        let ticket = job.timeout(TIMEOUT).later().await.unwrap();
        self.history().sends.push(Send {
            position: rolecast_kept::Ticket::parse(ticket.id()).unwrap().position,
            is_duplicate: ticket.is_duplicate(),
            span: self.since(from),
            options,
            status: None,
        });
    }

    async fn operate(&self, client: &Node, rewinds: bool) {
        let from = self.sim.now();
        let kept = client.kept(QUEUE);
        let (kind, is_confirmed) = if rewinds && self.one_in(3) {
            let (consumer, name) =
                self.choose(&[(Consumer::Default, "default"), (Consumer::Audit, "audit")]);
            (
                ActionKind::Rewind(consumer),
                kept.rewind(name, KeptStart::Oldest).await.is_ok(),
            )
        } else if self.one_in(5) {
            let tag = self.choose(&TAGS);
            (
                ActionKind::Purge { tag },
                kept.purge().matching("tag", tag).await.is_ok(),
            )
        } else {
            let recent = Vec::from_iter(
                self.history()
                    .sends
                    .iter()
                    .rev()
                    .take(6)
                    .map(|send| send.position),
            );
            let position = self.choose(&recent);
            let answer = client.ticket(format!("{QUEUE}@{position}")).cancel().await;
            let has_stopped = answer == Ok(true);
            (
                ActionKind::Cancel {
                    position,
                    has_stopped,
                },
                answer.is_ok(),
            )
        };
        let span = self.since(from);
        self.history().actions.push(Action {
            kind,
            span,
            is_confirmed,
        });
    }

    /// Waits until all jobs have ended, and records what their tickets say.
    pub(super) async fn collect_outcomes(&self, client: &Node) {
        let waiting = async || {
            client
                .kept(QUEUE)
                .info()
                .await
                .map(|info| info.unwrap().waiting)
        };
        while waiting().await != Ok(0) {
            assert!(
                self.sim.now() < self.faults_end_at + secs(900),
                "jobs hang: {:?}",
                client.kept(QUEUE).info().await
            );
            sleep(secs(2)).await;
        }
        let positions = Vec::from_iter(self.history().sends.iter().map(|send| send.position));
        for (index, position) in positions.into_iter().enumerate() {
            let ticket = client.ticket(format!("{QUEUE}@{position}"));
            let _ = ticket.result().await;
            let mut status = ticket.job_status().await.ok();
            // An attempt runs on after its job has expired or was replaced.
            while (status.as_ref()).is_some_and(|status| status.phase == JobPhase::Running)
                && self.sim.now() < self.faults_end_at + secs(900)
            {
                sleep(secs(2)).await;
                status = ticket.job_status().await.ok();
            }
            self.history().sends[index].status = status;
        }
        // A program that was told to stop may still be at work.
        sleep(secs(9)).await;
    }

    pub(super) fn start_workers(&self, node: &Node, place: usize) {
        self.sim
            .spawn(place, self.clone().work(node.clone(), place));
        self.sim
            .spawn(place, self.clone().audit(node.clone(), place));
    }

    async fn work(self, node: Node, place: usize) {
        let mut worker = node.worker(QUEUE).at_once(self.choose(&[2, 6]));
        if let Some(limit) = self.history().time_limit {
            worker = worker.time_limit(limit);
        }
        self.take_jobs(worker.await.unwrap(), Consumer::Default, place)
            .await;
    }

    /// Runs a worker of the consumer `audit`, and replaces it with one that has a wider filter, as a rolling deploy would.
    async fn audit(self, node: Node, place: usize) {
        let version = async |tags| {
            let worker = node.worker(QUEUE).kept_as("audit").matching("tag", tags);
            let worker = worker.at_once(3).timeout(TIMEOUT).await.unwrap();
            self.take_jobs(worker, Consumer::Audit, place).await;
        };
        let deployed_at = self.faults_end_at - secs(if place == self.seats { 35 } else { 15 });
        if let Some(left) = deployed_at.checked_sub(self.sim.now()) {
            let _ = timeout(left, version("a1")).await;
        }
        version("a*").await;
    }

    async fn take_jobs(&self, mut worker: Worker, consumer: Consumer, place: usize) {
        while let Some(job) = worker.next().await {
            self.sim
                .spawn(place, self.clone().run(job, consumer, place));
        }
    }

    async fn run(self, job: Job, consumer: Consumer, place: usize) {
        let began = self.sim.now();
        let index = self.history().runs.len();
        self.history().runs.push(Run {
            consumer,
            position: job.kept().unwrap().position,
            attempt: job.attempt(),
            place,
            span: began..began,
            interrupted_at: None,
            end: End::Crashed,
        });
        self.moments.send_replace(place);
        let is_long = began < self.faults_end_at && self.one_in(3);
        let length = self.time_up_to(if is_long {
            secs(self.choose(&[6, 20, 60]))
        } else {
            millis(60)
        });
        let mut end = tokio::select! {
            biased;
            () = job.cancelled() => End::Stopped,
            () = self.simulate_work(index, length) => match self.sim.below(10) {
                0 => End::Failed,
                1 => End::GaveBack,
                _ => End::Done,
            },
        };
        if end == End::Stopped {
            self.history().runs[index].interrupted_at = Some(self.sim.now());
            if self.one_in(2) {
                // It is in a call that cannot be interrupted.
                self.simulate_work(index, self.time_up_to(secs(8))).await;
            }
        }
        if job.time_left() == Some(Duration::ZERO) {
            end = End::Overdue;
        }
        self.history().runs[index].end = end;
        self.moments.send_replace(place);
        match end {
            End::Done => drop(job.done("done").await),
            End::Failed => drop(job.failed("failed").await),
            End::Stopped if self.one_in(2) => drop(job),
            _ => job.give_back(),
        }
    }

    /// Simulates work, and records the progress every 500 ms, so that the history shows how far a crashed attempt got.
    async fn simulate_work(&self, index: usize, length: Duration) {
        let until = self.sim.now() + length;
        while self.sim.now() < until {
            sleep((until - self.sim.now()).min(millis(500))).await;
            self.history().runs[index].span.end = self.sim.now();
        }
    }
}
