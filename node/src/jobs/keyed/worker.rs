//! The keyed jobs of one worker: routes each client's requests to the job's [`Assembly`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Limits;
use rolecast_queue::{JobKey, RunId};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::assembly::{Assembly, BACK_WITHIN, Room, Submission};
use crate::Responder;
use crate::jobs::job::Ended;
use crate::jobs::packet::{Attend, ChunkEnd, ChunkHead, JobEnd, JobHead, PartName, answer};
use crate::jobs::worker::{Desk, Waiting};
use crate::runtime::encode;

/// How many ended keyed jobs are remembered, because requests of clients may still be in flight to them.
const ENDED_MAX: usize = 1_024;

/// A worker's state for keyed jobs.
pub(in crate::jobs) struct KeyedJobs {
    assemblies: Mutex<Assemblies>,
    room: Arc<Room>,
}

impl KeyedJobs {
    pub(in crate::jobs) fn new(limits: &Limits) -> Self {
        KeyedJobs {
            assemblies: Mutex::default(),
            room: Arc::new(Room::new(limits)),
        }
    }
}

/// The keyed jobs that have not ended.
#[derive(Default)]
struct Assemblies {
    by_key: BTreeMap<JobKey, Arc<Assembly>>,
    by_submission: BTreeMap<Submission, Arc<Assembly>>,
    /// The last runs that have ended.
    ended: VecDeque<RunId>,
}

impl Desk {
    /// A client takes part in a keyed job, which may begin with that.
    pub(in crate::jobs) fn attend(
        self: &Arc<Self>,
        from: NodeId,
        head: Attend,
        responder: Responder,
        now: Instant,
    ) {
        let mut assemblies = self.assemblies();
        let is_over = assemblies.ended.contains(&head.run);
        let open = assemblies.by_key.get(&head.key).cloned();
        let known = open.clone().filter(|open| open.run == head.run);
        let begins = known.is_none();
        let refusal = match () {
            () if !begins => None,
            () if is_over || head.has_sent => Some(JobEnd::Over),
            // The request of the client that begins the job is still in flight.
            () => Some(JobEnd::Busy).filter(|_| !head.begins),
        };
        if let Some(refusal) = refusal {
            drop(assemblies);
            return answer(responder, &refusal);
        }
        let assembly = known.unwrap_or_else(|| {
            let assembly = Arc::new(Assembly::new(
                head.key.clone(),
                head.run,
                Arc::clone(&self.keyed.room),
            ));
            let key = head.key.clone();
            assemblies.by_key.insert(key, Arc::clone(&assembly));
            assembly
        });
        let submission = (from, head.submission);
        let visit = assembly.attend(submission, &head, responder);
        if let Some(mut visit) = visit {
            let known = Arc::clone(&assembly);
            assemblies.by_submission.insert(submission, known);
            let assembly = Arc::clone(&assembly);
            self.core.spawn(async move {
                // Its request ends when it is cancelled, and when it is answered.
                let _ = (&mut visit.leaves).await;
                if assembly.note_away(&visit) {
                    sleep(BACK_WITHIN).await;
                    assembly.give_up(&visit);
                }
            });
        }
        drop(assemblies);
        if begins {
            // The dispatcher declared this worker down meanwhile, so its earlier run is over.
            if let Some(earlier) = open {
                earlier.lose();
                self.forget(&earlier);
            }
            let head = JobHead {
                attempt: head.failures.saturating_add(1),
                priority: head.priority,
                is_awaited: true,
                is_granted: true,
                is_followed: false,
            };
            self.take_in(
                Waiting::Keyed {
                    assembly,
                    head,
                    from,
                },
                now,
            );
        }
    }

    pub(in crate::jobs) fn receive_chunk(
        &self,
        from: NodeId,
        head: ChunkHead,
        name: Option<PartName>,
        chunk: Bytes,
        responder: Responder,
    ) {
        match self.assembly_of((from, head.submission)) {
            Some(assembly) => assembly.receive(from, head, name, chunk, responder),
            // Its client may have gone.
            None => drop(responder.send_reply(encode(&ChunkEnd::NotYet))),
        }
    }

    /// Handles a client's withdrawal of its parts.
    pub(in crate::jobs) fn withdraw(&self, submission: Submission, responder: Responder) {
        if let Some(assembly) = self.assembly_of(submission) {
            assembly.withdraw(submission);
        }
        // Its client may have gone.
        let _ = responder.send_reply(Bytes::new());
    }

    /// Releases a keyed job, so that its clients send their parts again.
    pub(in crate::jobs) fn give_back_keyed(self: &Arc<Self>, assembly: Arc<Assembly>) {
        let desk = Arc::clone(self);
        self.core.spawn(async move {
            assembly.end(&desk.dispatcher, &JobEnd::Again, &[]).await;
            desk.forget(&assembly);
        });
    }

    /// Ends a keyed job that the program had. The receiver, which the program may drop, says whether the clients were told.
    pub(in crate::jobs) fn end_keyed(
        self: &Arc<Self>,
        assembly: Arc<Assembly>,
        ended: Ended,
    ) -> oneshot::Receiver<bool> {
        let (told, hears) = oneshot::channel();
        let desk = Arc::clone(self);
        self.core.spawn(async move {
            let (end, result) = ended.as_answer();
            let has_ended = assembly.end(&desk.dispatcher, &end, result).await;
            desk.forget(&assembly);
            let ended = match has_ended {
                true => ended,
                false => {
                    Ended::Failed("its clients have gone, or send their parts again".to_owned())
                }
            };
            desk.note_end(&ended, false);
            // The program may have gone on.
            let _ = told.send(has_ended);
        });
        hears
    }

    /// The dispatcher says that these keyed jobs are not this worker's.
    pub(in crate::jobs) fn lose(&self, keys: &[(JobKey, RunId)]) {
        for (key, run) in keys {
            let assembly = self.assemblies().by_key.get(key).cloned();
            if let Some(assembly) = assembly.filter(|assembly| assembly.run == *run) {
                assembly.lose();
                self.forget(&assembly);
            }
        }
    }

    /// The keyed jobs that have not ended here.
    pub(in crate::jobs) fn keys(&self) -> Vec<(JobKey, RunId)> {
        let assemblies = self.assemblies();
        let open = assemblies.by_key.values();
        open.map(|open| (open.key.clone(), open.run)).collect()
    }

    fn forget(&self, assembly: &Arc<Assembly>) {
        let mut assemblies = self.assemblies();
        let known = assemblies.by_key.get(&assembly.key);
        if known.is_some_and(|known| Arc::ptr_eq(known, assembly)) {
            assemblies.by_key.remove(&assembly.key);
        }
        for submission in assembly.submissions() {
            assemblies.by_submission.remove(&submission);
        }
        assemblies.ended.push_front(assembly.run);
        assemblies.ended.truncate(ENDED_MAX);
    }

    fn assembly_of(&self, submission: Submission) -> Option<Arc<Assembly>> {
        self.assemblies().by_submission.get(&submission).cloned()
    }

    fn assemblies(&self) -> MutexGuard<'_, Assemblies> {
        // A panic while the lock is held leaves lists that are still well-formed.
        self.keyed
            .assemblies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
