//! Which worker has which keyed job.
//!
//! All parts of a keyed job go to one worker: the first client that names its key has the job placed at a free worker, and every other client is sent there.
//! *Invariant: a key is placed again only after its worker has released it or has gone.*
//!
//! A new dispatcher does not know what its predecessor placed, so it asks the workers first.
//! From then on it is authoritative: a worker that was declared down, or that served another dispatcher, loses the jobs that are not recorded here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rolecast_membership::{NodeId, Time};

use crate::dispatcher::{EnqueuedAt, QueryId, Urgency};
use crate::messages::{
    DispatchReply, HEADS_MAX, JobKey, LONG_POLL_TIMEOUT, Locate, Location, Released, RunId,
};
use crate::retry::Restriction;
use crate::worker_id::WorkerId;

/// How long to wait for a worker's list of keyed jobs.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);
/// A placed job that its worker has not reported within this time has lost its clients.
const OPENED_WITHIN: Duration = Duration::from_secs(5);
/// A client whose query has timed out asks again within this time.
const ASKED_AGAIN_WITHIN: Duration = Duration::from_secs(1);
/// The most waiting jobs; the clients of further ones ask again.
const WAITING_MAX: usize = 100_000;
/// How many ended jobs are remembered.
const ENDED_MAX: usize = 4_096;

/// A run of a job, with the job's key.
type KeyedRun = (JobKey, RunId);
/// Replies, each with its query.
type Replies = Vec<(QueryId, DispatchReply)>;

/// The keyed jobs of one queue.
#[derive(Debug, Default)]
pub(crate) struct KeyTable {
    placed: BTreeMap<JobKey, Placement>,
    waiting: BTreeMap<JobKey, UnplacedJob>,
    /// The waiting jobs that a client wants to start, the most urgent one first.
    order: BTreeSet<(Urgency, JobKey)>,
    /// Jobs whose queries have just timed out, and when. They still count as waiting.
    timed_out: BTreeMap<JobKey, (EnqueuedAt, Time)>,
    ended: EndedRuns,
    /// Workers that have not reported their keyed jobs yet.
    unreported: BTreeSet<NodeId>,
    unreported_until: Time,
    /// The number of the last run.
    runs: u64,
}

#[derive(Debug)]
struct Placement {
    worker: NodeId,
    /// The worker's number. Any worker of that node may report and release the job.
    number: u16,
    run: RunId,
    /// When a client was last sent there.
    at: Time,
}

impl Placement {
    fn reply(&self) -> DispatchReply {
        let &Placement {
            worker,
            run,
            number,
            ..
        } = self;
        DispatchReply::Located(Location::At {
            worker,
            run,
            number,
        })
    }
}

/// A job without a worker.
#[derive(Debug, Default)]
struct UnplacedJob {
    /// `None` if all its clients only wait for others to begin it.
    urgency: Option<Urgency>,
    restriction: Restriction,
    queries: Vec<(QueryId, Time)>,
}

/// The runs that have ended lately.
#[derive(Debug, Default)]
struct EndedRuns {
    runs: BTreeSet<RunId>,
    order: VecDeque<RunId>,
}

impl EndedRuns {
    fn insert(&mut self, run: RunId) {
        self.runs.insert(run);
        self.order.push_back(run);
        if self.order.len() > ENDED_MAX
            && let Some(run) = self.order.pop_front()
        {
            self.runs.remove(&run);
        }
    }
}

impl KeyTable {
    /// Waits for the reports of these workers, which may have jobs that a former dispatcher placed.
    pub(crate) fn expect(&mut self, now: Time, workers: impl IntoIterator<Item = NodeId>) {
        self.unreported.extend(workers);
        self.unreported_until = now + REPORTED_WITHIN;
    }

    /// Handles a client's query for a job's worker; replies at once if the job is placed.
    pub(crate) fn locate(
        &mut self,
        now: Time,
        id: QueryId,
        locate: Locate,
        urgency: Option<Urgency>,
    ) -> Option<DispatchReply> {
        let Locate {
            key,
            excluded,
            asks_if_ended,
            avoids,
            is_suspect,
            may_share,
            ..
        } = locate;
        if urgency.is_some() {
            self.timed_out.remove(&key);
        }
        let has_ended = excluded.is_some_and(|run| self.ended.runs.contains(&run));
        if asks_if_ended && has_ended {
            return Some(DispatchReply::Located(Location::Ended));
        }
        match self.placed.get_mut(&key) {
            Some(placement) if Some(placement.run) != excluded => {
                // A client that only waits for the result does not begin the job.
                if urgency.is_some() {
                    placement.at = now;
                }
                return Some(placement.reply());
            }
            // The client's parts would arrive twice if it rejoined the same run.
            Some(_) if urgency.is_some() => drop(self.placed.remove(&key)),
            _ => {}
        }
        if self.waiting.len() >= WAITING_MAX && !self.waiting.contains_key(&key) {
            return Some(DispatchReply::Located(Location::NotYet));
        }
        let waiting = self.waiting.entry(key.clone()).or_default();
        waiting.queries.push((id, now));
        if excluded.is_some() || !avoids.is_empty() || waiting.queries.len() == 1 {
            waiting.restriction.failed_workers = avoids;
            waiting.restriction.is_suspect = is_suspect;
            waiting.restriction.is_isolated = is_suspect && !may_share;
        }
        let before = waiting.urgency;
        waiting.urgency = before.into_iter().chain(urgency).min();
        if let Some(urgency) = waiting.urgency
            && before != waiting.urgency
        {
            before.map(|before| self.order.remove(&(before, key.clone())));
            self.order.insert((urgency, key));
        }
        None
    }

    /// The next jobs that want a worker, the most urgent one first.
    pub(crate) fn heads(&self) -> impl Iterator<Item = (Urgency, &JobKey, &Restriction)> {
        let heads = if self.unreported.is_empty() {
            HEADS_MAX
        } else {
            0
        };
        let order = self.order.iter().take(heads);
        order
            .filter_map(|(urgency, key)| Some((*urgency, key, &self.waiting.get(key)?.restriction)))
    }

    /// Starts a run at a worker; returns the replies to all pending queries for the job.
    pub(crate) fn assign(&mut self, now: Time, key: JobKey, worker: WorkerId) -> Replies {
        // Starting from the clock keeps the ids of different dispatchers apart.
        self.runs = now.as_micros().max(self.runs + 1);
        let run = RunId(self.runs);
        self.place(
            key,
            Placement {
                worker: worker.node,
                number: worker.number,
                run,
                at: now,
            },
        )
    }

    fn place(&mut self, key: JobKey, placement: Placement) -> Replies {
        let waiting = self.waiting.remove(&key).unwrap_or_default();
        if let Some(urgency) = waiting.urgency {
            self.order.remove(&(urgency, key.clone()));
        }
        let reply = placement.reply();
        self.placed.insert(key, placement);
        let queries = waiting.queries.into_iter();
        queries.map(|(id, _)| (id, reply.clone())).collect()
    }

    /// Handles a worker's list of jobs. Returns the jobs that it has lost, and the replies to clients that waited for one.
    pub(crate) fn on_report(
        &mut self,
        now: Time,
        worker: NodeId,
        reported: Vec<KeyedRun>,
    ) -> (Vec<KeyedRun>, Replies) {
        let mut replies = Vec::new();
        if self.unreported.remove(&worker) {
            for (key, run) in reported.iter().cloned() {
                if !self.placed.contains_key(&key) {
                    replies.extend(self.place(
                        key,
                        Placement {
                            worker,
                            number: WorkerId::ANY,
                            run,
                            at: now,
                        },
                    ));
                }
            }
        }
        let reported: BTreeSet<KeyedRun> = reported.into_iter().collect();
        self.placed.retain(|key, placement| {
            let is_open =
                placement.worker != worker || reported.contains(&(key.clone(), placement.run));
            is_open || now.since(placement.at) < OPENED_WITHIN
        });
        // A report that was in flight may list a job that has just ended.
        let is_lost = |(key, run): &KeyedRun| {
            !self.is_at(key, *run, worker) && !self.ended.runs.contains(run)
        };
        let lost = reported.into_iter().filter(is_lost);
        (lost.collect(), replies)
    }

    fn is_at(&self, key: &JobKey, run: RunId, worker: NodeId) -> bool {
        let placement = self.placed.get(key);
        placement.is_some_and(|placement| (placement.worker, placement.run) == (worker, run))
    }

    /// Decides whether a worker may end or requeue a job.
    pub(crate) fn release(
        &mut self,
        worker: NodeId,
        key: JobKey,
        run: RunId,
        has_ended: bool,
    ) -> Released {
        if self.unreported.contains(&worker) {
            return Released::NotYet;
        }
        // The worker may repeat the query, because it did not get the answer.
        if self.ended.runs.contains(&run) {
            return Released::Yes;
        }
        if !self.is_at(&key, run, worker) {
            return Released::No;
        }
        self.placed.remove(&key);
        if has_ended {
            self.ended.insert(run);
        }
        Released::Yes
    }

    /// Forgets a departed worker and its jobs.
    pub(crate) fn remove(&mut self, worker: NodeId) {
        self.unreported.remove(&worker);
        self.placed
            .retain(|_, placement| placement.worker != worker);
    }

    /// Answers the queries that have timed out.
    pub(crate) fn expire(&mut self, now: Time) -> Replies {
        if now >= self.unreported_until {
            self.unreported.clear();
        }
        let mut replies = Vec::new();
        self.timed_out
            .retain(|_, (_, at)| now.since(*at) < ASKED_AGAIN_WITHIN);
        self.waiting.retain(|key, waiting| {
            let is_late = |(_, asked): &mut (QueryId, Time)| now.since(*asked) >= LONG_POLL_TIMEOUT;
            let late = waiting.queries.extract_if(.., is_late);
            replies.extend(late.map(|(id, _)| (id, DispatchReply::Located(Location::NotYet))));
            let stays = !waiting.queries.is_empty();
            if let Some(urgency) = waiting.urgency.filter(|_| !stays) {
                self.order.remove(&(urgency, key.clone()));
                self.timed_out.insert(key.clone(), (urgency.since, now));
            }
            stays
        });
        replies
    }

    /// When the oldest waiting job was queued.
    pub(crate) fn oldest(&self) -> Option<EnqueuedAt> {
        let timed_out = self.timed_out.values().map(|(since, _)| *since);
        self.order
            .iter()
            .map(|(urgency, _)| urgency.since)
            .chain(timed_out)
            .min()
    }

    /// How many jobs wait for a worker.
    pub(crate) fn waiting(&self) -> u64 {
        (self.order.len() + self.timed_out.len()) as u64
    }
}
