//! A client's upload to a keyed job: it keeps a `Join` request pending at the worker, and sends one chunk at a time.

use std::future::{IntoFuture as _, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_queue::{Outcome, RunId};
use tokio::time::sleep;

use super::assembly::{FIRST_CHUNK_BYTES_MAX, chunk_bytes_max};
use crate::error::{NotSent, SendError};
use crate::jobs::attempt::wait_for_worker;
use crate::jobs::packet::{
    ChunkHeader, ChunkReply, JobReply, Join, PartName, WorkerRequest, outcome_in, pack, unpack,
};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::{decode, watch};
use crate::{Channel, Headers, Reply};

/// How long a withdrawal delays the shutdown of the node.
const WITHDRAWN_WITHIN: Duration = Duration::from_secs(1);
/// The longest time between two attempts to reach a worker.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The initial time between two attempts to reach a worker.
const PAUSE: Duration = Duration::from_millis(5);

/// A client's upload to one run at one worker. Dropping it leaves the job.
pub(super) struct Upload {
    core: Core,
    workers: Channel,
    pub(super) worker: NodeId,
    worker_number: u16,
    pub(super) run: RunId,
    submission: u64,
    /// The number of the next chunk.
    next: u64,
    /// The maximum size of the next chunk.
    next_bytes_max: usize,
    /// Whether a part has begun and is not complete.
    is_open: bool,
    /// Whether dropping the upload withdraws its parts.
    pub(super) withdraws: bool,
    progress: Arc<Progress>,
    /// Whether the `Join` request is in flight, which has to precede the chunks.
    join_sent: watch::Receiver<bool>,
    end: watch::Receiver<Option<Outcome>>,
}

/// What an upload shares with the task that waits for its outcome.
struct Progress {
    /// Whether the worker may have received data.
    has_sent: AtomicBool,
    /// Whether the job can be completed without a further word from this client.
    is_confirmed: AtomicBool,
}

impl Upload {
    /// Joins a job at its worker. The job gets `headers` if this client starts it.
    pub(super) fn begin(
        core: &Core,
        workers: Channel,
        worker: NodeId,
        header: Join,
        headers: Headers,
    ) -> Self {
        let (ends, end) = watch::channel(None);
        let (join_sender, join_sent) = watch::channel(false);
        let progress = Arc::new(Progress {
            has_sent: false.into(),
            is_confirmed: (!header.is_conditional).into(),
        });
        let Join {
            run,
            submission,
            is_conditional,
            address,
            ..
        } = header;
        core.spawn(await_outcome(
            workers.clone(),
            worker,
            header,
            headers,
            Arc::clone(&progress),
            join_sender,
            ends,
        ));
        Upload {
            core: core.clone(),
            workers,
            worker,
            worker_number: address.worker,
            run,
            submission,
            next: 0,
            next_bytes_max: FIRST_CHUNK_BYTES_MAX,
            is_open: false,
            withdraws: is_conditional,
            progress,
            join_sent,
            end,
        }
    }

    pub(super) fn worker_id(&self) -> rolecast_queue::WorkerId {
        rolecast_queue::WorkerId {
            node: self.worker,
            number: self.worker_number,
        }
    }

    /// Whether the worker may have received data from this client.
    pub(super) fn has_sent(&self) -> bool {
        self.progress.has_sent.load(Ordering::Relaxed)
    }

    /// Whether the job may have been completed with this client's parts.
    pub(super) fn may_have_completed(&self) -> bool {
        self.has_sent() && self.progress.is_confirmed.load(Ordering::Relaxed)
    }

    /// Whether any chunk has been sent.
    pub(super) fn has_begun(&self) -> bool {
        self.next > 0
    }

    /// How the job has ended, if it has.
    pub(super) fn ended(&self) -> Option<Outcome> {
        match self.end.has_changed() {
            // Only a closed node reports no end.
            Err(_) => Some(self.end.borrow().clone().unwrap_or(Outcome::Lost)),
            Ok(_) => self.end.borrow().clone(),
        }
    }

    /// Subscribes to the job's outcome.
    pub(super) fn watch_end(&self) -> watch::Receiver<Option<Outcome>> {
        self.end.clone()
    }

    /// How many bytes the next chunk of a part may have.
    pub(super) fn next_bytes_max(&self) -> usize {
        self.next_bytes_max
    }

    /// Sends a chunk, and waits until the worker's program has read it; returns false if the job ends first.
    ///
    /// Dropped before it resolved, it may be read or not, and the next chunk has to begin a part.
    pub(super) async fn send(
        &mut self,
        chunk: &Bytes,
        name: Option<&PartName>,
        begins: bool,
        ends: bool,
    ) -> bool {
        self.is_open = !ends;
        let header = ChunkHeader {
            submission: self.submission,
            number: self.next,
            begins,
            ends,
            breaks: false,
        };
        self.send_chunk(header, name.filter(|_| begins), chunk)
            .await
    }

    /// Tells the worker that the rest of a part will not come, if one is not complete.
    ///
    /// Dropped before it resolved, the worker may know it or not.
    pub(super) async fn abort_part(&mut self) {
        if self.is_open {
            let header = ChunkHeader {
                submission: self.submission,
                number: self.next,
                begins: false,
                ends: true,
                breaks: true,
            };
            self.send_chunk(header, None, &Bytes::new()).await;
            self.is_open = false;
        }
    }

    async fn send_chunk(
        &mut self,
        header: ChunkHeader,
        name: Option<&PartName>,
        chunk: &Bytes,
    ) -> bool {
        self.next += 1;
        let mut pause = PAUSE;
        let packet = pack(&WorkerRequest::Chunk(header, name.cloned()), chunk);
        let mut end = self.end.clone();
        // If the node is closed, the job ends without having begun.
        let _ = self.join_sent.wait_for(|join_sent| *join_sent).await;
        loop {
            let request = self.workers.request(packet.clone()).to(self.worker);
            let reply = tokio::select! {
                biased;
                reply = request.timeout(Duration::MAX) => reply,
                _ = end.wait_for(Option::is_some) => return false,
            };
            if reply
                .as_ref()
                .is_ok_and(|reply| next_bytes_max_in(reply).is_some())
                || reply.as_ref().is_err_and(SendError::may_have_arrived)
            {
                self.progress.has_sent.store(true, Ordering::Relaxed);
            }
            if let Some(next_bytes_max) = reply.ok().as_ref().and_then(next_bytes_max_in) {
                let bytes_max = chunk_bytes_max(self.core.limits());
                self.next_bytes_max = next_bytes_max.clamp(1, bytes_max);
                return true;
            }
            // The end of the job shows whether the worker is still there and knows this client.
            let paused = self
                .core
                .timeout_at(deadline_in(pause), end.wait_for(Option::is_some));
            if paused.await.is_some() {
                return false;
            }
            pause = (2 * pause).min(PAUSE_MAX);
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.withdraws || !self.has_begun() || self.ended().is_some() {
            return;
        }
        let workers = self.workers.clone();
        let worker = self.worker;
        let notice = pack(
            &WorkerRequest::Withdraw {
                submission: self.submission,
            },
            &[],
        );
        let unfinished = self.core.delay_shutdown();
        self.core.spawn(async move {
            // Without the notice, the worker waits a while for conditional parts to be confirmed.
            let _ = workers
                .request(notice)
                .to(worker)
                .timeout(WITHDRAWN_WITHIN)
                .await;
            drop(unfinished);
        });
    }
}

/// How many bytes the next chunk may have, if the program has read this one.
fn next_bytes_max_in(reply: &Reply) -> Option<usize> {
    match decode(&reply.payload) {
        Some(ChunkReply::Taken { next_bytes_max }) => Some(next_bytes_max as usize),
        _ => None,
    }
}

/// Keeps a `Join` request pending until the job ends, or the client stops waiting.
async fn await_outcome(
    workers: Channel,
    worker: NodeId,
    header: Join,
    headers: Headers,
    progress: Arc<Progress>,
    join_sender: watch::Sender<bool>,
    end: watch::Sender<Option<Outcome>>,
) {
    let Progress {
        has_sent,
        is_confirmed,
    } = &*progress;
    let until_end = async {
        loop {
            let join = Join {
                has_sent: has_sent.load(Ordering::Relaxed),
                ..header.clone()
            };
            let request = workers
                .request(pack(&WorkerRequest::Join(join), &[]))
                .headers(&headers)
                .to(worker);
            let mut request = request.timeout(Duration::MAX).into_future();
            // The request is in flight once it has been polled.
            let at_once = poll_fn(|cx| Poll::Ready(request.as_mut().poll(cx))).await;
            join_sender.send_replace(true);
            let reply = match at_once {
                Poll::Ready(reply) => reply,
                Poll::Pending => request.await,
            };
            match reply {
                Ok(reply) => match unpack::<JobReply>(reply.payload.clone()) {
                    Some((JobReply::Confirm, _)) => {
                        is_confirmed.store(true, Ordering::Relaxed);
                        has_sent.store(true, Ordering::Relaxed);
                        continue;
                    }
                    // The job is about to end.
                    Some((JobReply::Busy, _)) if has_sent.load(Ordering::Relaxed) => {}
                    Some((JobReply::Busy, _)) => {
                        sleep(PAUSE).await;
                        return Outcome::Returned;
                    }
                    _ => return outcome_in(reply.payload),
                },
                Err(SendError::NotSent(NotSent::Closed(_))) => return Outcome::Lost,
                Err(_) if !wait_for_worker(&workers, worker).await => return Outcome::Lost,
                // The worker was unreachable for a moment.
                Err(_) => {}
            }
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        () = end.closed() => {}
        ended = until_end => drop(end.send_replace(Some(ended))),
    }
}
