//! The workers of one queue in one node.
//!
//! They share the queue's role, the campaign for its dispatcher, the table of keyed jobs, and the invitation of the keepers' leader.
//! One task reads the role's inbox, and hands each job to the worker for which it was granted.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::InboxId;
use rolecast_queue::{AttemptId, ConsumerId, JobInfo, WorkerId};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use super::dispatching::dispatch;
use super::job::Content;
use super::keyed::KeyedJobs;
use super::packet::{JobReply, WorkerRequest, send_reply, unpack};
use super::worker::{Client, Invitation, ReadyJob, WorkerState};
use crate::error::RegisterError;
use crate::node::layer::Core;
use crate::runtime::encode;
use crate::runtime::mutex::Mutex;
use crate::{Channel, Inbox, InboxItem, Message, Responder};

/// The timeout of a leader's requests to a node's workers.
const TOLD_WITHIN: Duration = Duration::from_secs(3);
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 64;
/// The most running jobs that a node lists.
const LISTED_MAX: usize = 1_000;

/// The crews of a node, each from its first worker until its last one has ended.
#[derive(Default)]
pub(super) struct Crews(Mutex<BTreeMap<RoleName, Arc<Crew>>>);

pub(super) struct Crew {
    core: Core,
    queue: RoleName,
    pub(super) keyed: KeyedJobs,
    pub(super) invitation: Mutex<Option<Invitation>>,
    workers: Mutex<BTreeMap<u16, Arc<WorkerState>>>,
    /// The first worker to get its turn here registers the role.
    starting: Semaphore,
    inbox: OnceLock<InboxId>,
}

/// A worker's place in its crew. Dropping it stops the worker, also if the node's runtime has ended.
pub(super) struct Member(pub(super) Arc<WorkerState>);

impl Crews {
    /// Adds a worker, with the lowest number that is free. So one that replaces another is avoided by the jobs that have failed there.
    pub(super) fn join(
        &self,
        core: &Core,
        queue: &RoleName,
        create: impl FnOnce(Arc<Crew>, u16) -> WorkerState,
    ) -> Result<Member, RegisterError> {
        let mut crews = self.0.lock();
        let crew = crews.entry(queue.clone()).or_insert_with(|| {
            Arc::new(Crew {
                core: core.clone(),
                queue: queue.clone(),
                keyed: KeyedJobs::new(core.limits()),
                invitation: Mutex::default(),
                workers: Mutex::default(),
                starting: Semaphore::new(1),
                inbox: OnceLock::new(),
            })
        });
        let mut workers = crew.workers.lock();
        // If the numbers have no gap, the search skips them,
        // or starting many workers would take quadratic time.
        let is_dense = workers
            .keys()
            .next_back()
            .map_or(0, |last| usize::from(*last))
            == workers.len();
        let first = if is_dense { workers.len() + 1 } else { 1 };
        let mut numbers = (first..).map_while(|number| u16::try_from(number).ok());
        let number = numbers.find(|number| !workers.contains_key(number));
        let number = number.ok_or(RegisterError::TooManyWorkers)?;
        let worker = Arc::new(create(Arc::clone(crew), number));
        workers.insert(number, Arc::clone(&worker));
        Ok(Member(worker))
    }

    /// Whether a worker of this queue takes jobs, other than the one with this number.
    pub(super) fn has_open_worker(&self, queue: &RoleName, except: u16) -> bool {
        let crew = self.0.lock().get(queue).cloned();
        let workers = crew.map(|crew| crew.all()).unwrap_or_default();
        (workers.iter()).any(|worker| worker.id.number != except && worker.is_open())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let Member(worker) = self;
        worker.stop();
        let crew = &worker.crew;
        let mut crews = crew.core.backlogs().crews.0.lock();
        let mut workers = crew.workers.lock();
        workers.remove(&worker.id.number);
        if workers.is_empty() {
            crews.remove(&crew.queue);
            // The program of a closed node may still be waiting for parts.
            worker.lose(&worker.keys());
            // The driver sees this before the registration of the next crew.
            if let Some(inbox) = crew.inbox.get() {
                crew.core.unregister(*inbox);
            }
        }
    }
}

impl Crew {
    /// Registers the queue's role and starts the crew's tasks, unless another worker has done that. Cancel safe.
    pub(super) async fn start(self: &Arc<Self>, role: RoleName) -> Result<(), RegisterError> {
        // The semaphore is never closed, so the result holds the permit.
        let _turn = self.starting.acquire().await;
        if self.inbox.get().is_some() {
            return if *self.core.watch_closed().borrow() {
                Err(self.core.closed_reason().into())
            } else {
                Ok(())
            };
        }
        let inbox = self.core.hold(role, 0).await?;
        self.inbox.get_or_init(|| inbox.id());
        // The campaign for the dispatcher ends when the inbox does.
        let (alive, ended) = oneshot::channel();
        (self.core).spawn_without_span(dispatch(self.core.clone(), self.queue.clone(), ended));
        (self.core).spawn_without_span(Arc::clone(self).receive_all(inbox, alive));
        Ok(())
    }

    async fn receive_all(self: Arc<Self>, mut inbox: Inbox, _alive: oneshot::Sender<()>) {
        let mut items = Vec::new();
        while inbox.next_many(&mut items, ITEMS_MAX).await > 0 {
            let now = Instant::now();
            for message in items.drain(..).filter_map(InboxItem::into_message) {
                self.receive(message, now);
            }
        }
    }

    /// Handles a client's message. One that is malformed or not allowed is refused when its responder is dropped.
    fn receive(&self, message: Message, now: Instant) -> Option<()> {
        let from = message.origin();
        let headers = message.headers().clone();
        let (packet, responder) = message.into_parts();
        let responder = responder?;
        let (request, payload) = unpack(packet)?;
        let is_keepers_request = matches!(
            request,
            WorkerRequest::Invite { .. } | WorkerRequest::Cancel(_)
        );
        if is_keepers_request && self.core.rights_of(from).is_guest() {
            return None;
        }
        let address = request.address();
        let Some(worker) = self.choose(address.worker, now) else {
            responder.hand_back();
            return None;
        };
        let content = Content {
            payload,
            headers,
            kept: None,
            // The clients of a keyed job would have to send their parts again.
            has_lost_worker: !matches!(request, WorkerRequest::Join(_))
                && ![WorkerId::ANY, worker.id.number].contains(&address.worker),
            is_suspect: address.is_suspect,
            is_isolated: address.is_suspect && address.is_isolated,
            begins_within: address
                .begins_within_ms
                .map(|ms| Duration::from_millis(ms.into())),
        };
        worker.handle(from, request, content, responder, now);
        Some(())
    }

    /// The worker with this number. For any other, the one that the dispatcher would have chosen.
    fn choose(&self, number: u16, now: Instant) -> Option<Arc<WorkerState>> {
        if let Some(worker) = self
            .workers
            .lock()
            .get(&number)
            .filter(|_| number != WorkerId::ANY)
        {
            return Some(Arc::clone(worker));
        }
        self.all().into_iter().max_by_key(|worker| worker.rank(now))
    }

    fn running_jobs(&self) -> Vec<JobInfo> {
        let workers = self.all().into_iter();
        workers
            .flat_map(|worker| worker.running_jobs(LISTED_MAX))
            .take(LISTED_MAX)
            .collect()
    }

    fn all(&self) -> Vec<Arc<WorkerState>> {
        self.workers.lock().values().cloned().collect()
    }
}

/// Tells the workers at a node to pull from this node's keeper.
pub(crate) async fn invite_workers(
    workers: Channel,
    node: NodeId,
    store: u64,
    consumer: ConsumerId,
) {
    tell(&workers, node, &WorkerRequest::Invite { store, consumer }).await;
}

/// Tells the workers at a node to stop a kept attempt.
pub(crate) async fn cancel_attempt(workers: Channel, node: NodeId, attempt: AttemptId) {
    tell(&workers, node, &WorkerRequest::Cancel(attempt)).await;
}

async fn tell(workers: &Channel, node: NodeId, request: &WorkerRequest) {
    let request = workers.request(encode(request)).to(node);
    drop(request.timeout(TOLD_WITHIN).await);
}

impl WorkerState {
    fn handle(
        self: &Arc<Self>,
        from: NodeId,
        request: WorkerRequest,
        content: Content,
        responder: Responder,
        now: Instant,
    ) {
        match request {
            WorkerRequest::Job(header) => {
                let job = ReadyJob {
                    header,
                    content,
                    from,
                    client: Client::Single(responder),
                };
                self.admit(job, now);
            }
            WorkerRequest::Invite { store, consumer } => {
                *self.crew.invitation.lock() = Some(Invitation {
                    serial: self.core.unique_number().saturating_add(1),
                    leader: from,
                    store,
                    consumer: Arc::new(consumer),
                });
                self.crew.all().iter().for_each(WorkerState::on_invited);
                send_reply(responder, &JobReply::Done);
            }
            WorkerRequest::Cancel(id) => {
                self.core.leases().cancel(&self.queue, id);
                send_reply(responder, &JobReply::Done);
            }
            WorkerRequest::Join(header) => self.join(from, header, content, responder, now),
            WorkerRequest::Chunk(header, name) => {
                self.receive_chunk(from, header, name, content.payload, responder);
            }
            WorkerRequest::Withdraw { submission } => self.withdraw(from, submission, responder),
            WorkerRequest::List => drop(responder.send_reply(encode(&self.crew.running_jobs()))),
        }
    }
}
