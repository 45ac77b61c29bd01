//! The keyed jobs of one node's workers: routes each client's requests to the job's [`Assembly`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Limits;
use rolecast_queue::{JobKey, Outcome, RunId};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::assembly::{Assembly, ChunkSizer, RECONNECT_TIMEOUT, SubmissionId};
use crate::Responder;
use crate::jobs::job::Content;
use crate::jobs::packet::{
    ChunkHeader, ChunkReply, JobHeader, JobReply, Join, PartName, send_reply,
};
use crate::jobs::worker::{Client, ReadyJob, WorkerState};
use crate::runtime::encode;
use crate::runtime::mutex::Mutex;

/// How many ended keyed jobs are remembered, because requests of clients may still be in flight to them.
const ENDED_MAX: usize = 1_024;

/// A crew's state for keyed jobs.
pub(in crate::jobs) struct KeyedJobs {
    assemblies: Mutex<Assemblies>,
    sizer: Arc<ChunkSizer>,
}

impl KeyedJobs {
    pub(in crate::jobs) fn new(limits: &Limits) -> Self {
        KeyedJobs {
            assemblies: Mutex::default(),
            sizer: Arc::new(ChunkSizer::new(limits)),
        }
    }
}

/// The keyed jobs that have not ended.
#[derive(Default)]
struct Assemblies {
    by_key: BTreeMap<JobKey, Arc<Assembly>>,
    by_submission: BTreeMap<SubmissionId, Arc<Assembly>>,
    /// The last runs that have ended.
    ended: VecDeque<RunId>,
}

impl WorkerState {
    /// Handles a client's `Join`, which may start the job.
    pub(in crate::jobs) fn join(
        self: &Arc<Self>,
        from: NodeId,
        header: Join,
        content: Content,
        responder: Responder,
        now: Instant,
    ) {
        let mut assemblies = self.assemblies();
        let is_over = assemblies.ended.contains(&header.run);
        let open = assemblies.by_key.get(&header.key).cloned();
        let known = open.clone().filter(|open| open.run == header.run);
        let begins = known.is_none();
        let refusal = match () {
            () if !begins => None,
            () if is_over || header.has_sent => Some(JobReply::Over),
            // The request of the client that begins the job is still in flight.
            () => (!header.begins).then_some(JobReply::Busy),
        };
        if let Some(refusal) = refusal {
            drop(assemblies);
            return send_reply(responder, &refusal);
        }
        let assembly = known.unwrap_or_else(|| {
            let assembly = Arc::new(Assembly::new(
                header.key.clone(),
                header.run,
                Arc::clone(&self.crew.keyed.sizer),
            ));
            let key = header.key.clone();
            assemblies.by_key.insert(key, Arc::clone(&assembly));
            assembly
        });
        let submission = SubmissionId {
            client: from,
            number: header.submission,
        };
        let connection = assembly.join(submission, &header, responder);
        if let Some(mut connection) = connection {
            let known = Arc::clone(&assembly);
            assemblies.by_submission.insert(submission, known);
            let assembly = Arc::clone(&assembly);
            self.core.spawn(async move {
                tokio::select! {
                    biased;
                    // The request ends when it is cancelled or answered.
                    _ = &mut connection.cancelled => {}
                    () = assembly.end_if_orphaned(), if header.may_have_ended => return,
                }
                if assembly.on_disconnect(&connection) {
                    sleep(RECONNECT_TIMEOUT).await;
                    assembly.on_reconnect_timeout(&connection);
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
            let header = JobHeader {
                address: header.address,
                attempt: header.failures.saturating_add(1),
                priority: header.priority,
                is_granted: true,
                reserves_slot: false,
            };
            self.admit(
                ReadyJob {
                    client: Client::Keyed(assembly),
                    header,
                    content,
                    from,
                },
                now,
            );
        }
    }

    pub(in crate::jobs) fn receive_chunk(
        &self,
        from: NodeId,
        header: ChunkHeader,
        name: Option<PartName>,
        chunk: Bytes,
        responder: Responder,
    ) {
        match self.assembly_of(SubmissionId {
            client: from,
            number: header.submission,
        }) {
            Some(assembly) => assembly.receive(from, header, name, chunk, responder),
            // Its client may have gone.
            None => drop(responder.send_reply(encode(&ChunkReply::NotYet))),
        }
    }

    /// Handles a client's withdrawal of its parts.
    pub(in crate::jobs) fn withdraw(&self, client: NodeId, number: u64, responder: Responder) {
        let submission = SubmissionId { client, number };
        if let Some(assembly) = self.assembly_of(submission) {
            assembly.withdraw(submission);
        }
        // Its client may have gone.
        let _ = responder.send_reply(Bytes::new());
    }

    /// Releases a keyed job, so that its clients send their parts again.
    pub(in crate::jobs) fn requeue_keyed(self: &Arc<Self>, assembly: Arc<Assembly>) {
        let worker = Arc::clone(self);
        self.core.spawn(async move {
            assembly.end(&worker.dispatcher, &Outcome::Returned).await;
            worker.forget(&assembly);
        });
    }

    /// Ends a running keyed job. The receiver, which may be dropped, yields whether the clients got the outcome.
    pub(in crate::jobs) fn end_keyed(
        self: &Arc<Self>,
        assembly: Arc<Assembly>,
        outcome: Outcome,
    ) -> oneshot::Receiver<bool> {
        let outcome = match outcome {
            // Its clients would send the parts again, for the same end.
            Outcome::Done(_) if assembly.is_unread() => {
                Outcome::Rejected("the worker returned without reading a part".to_owned())
            }
            outcome => outcome,
        };
        let (told, hears) = oneshot::channel();
        let worker = Arc::clone(self);
        self.core.spawn(async move {
            let has_ended = assembly.end(&worker.dispatcher, &outcome).await;
            worker.forget(&assembly);
            let outcome = if has_ended {
                outcome
            } else {
                Outcome::Failed("its clients have gone, or send their parts again".to_owned())
            };
            worker.record_outcome(&outcome, false);
            // The program may have dropped the receiver.
            let _ = told.send(has_ended);
        });
        hears
    }

    /// Abandons the keyed jobs that the dispatcher has not placed at this worker.
    pub(in crate::jobs) fn lose(&self, keys: &[(JobKey, RunId)]) {
        for (key, run) in keys {
            let assembly = self.assemblies().by_key.get(key).cloned();
            if let Some(assembly) = assembly.filter(|assembly| assembly.run == *run) {
                assembly.lose();
                self.forget(&assembly);
            }
        }
    }

    /// Abandons the keyed jobs that cannot end because this node is stopping, so that their clients go to another worker at once.
    pub(in crate::jobs) fn lose_stranded(&self) {
        let open = Vec::from_iter(self.assemblies().by_key.values().cloned());
        for assembly in open {
            if assembly.needs_other_node_than(self.core.id()) {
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

    fn assembly_of(&self, submission: SubmissionId) -> Option<Arc<Assembly>> {
        self.assemblies().by_submission.get(&submission).cloned()
    }

    fn assemblies(&self) -> MutexGuard<'_, Assemblies> {
        self.crew.keyed.assemblies.lock()
    }
}
