//! A client's part in a keyed job: it stays in touch with the worker, and brings it one chunk after the other.

use std::future::{IntoFuture as _, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_queue::RunId;
use tokio::time::sleep;

use super::assembly::{FIRST_CHUNK_BYTES_MAX, chunk_bytes_max};
use crate::error::{NotSent, SendError};
use crate::jobs::packet::{
    Attend, ChunkEnd, ChunkHead, JobEnd, PartName, REJECTED, ToWorker, UNCOUNTED, pack, unpack,
};
use crate::jobs::submit::{is_dropped, is_seen};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::{decode, watch};
use crate::{Channel, Reply};

/// How long a withdrawal delays the shutdown of the node.
const WITHDRAWN_WITHIN: Duration = Duration::from_secs(1);
/// The longest time between two attempts to reach a worker.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The first such time.
const PAUSE: Duration = Duration::from_millis(5);

/// How a keyed job has ended for a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    Done(Bytes),
    Failed {
        reason: String,
        is_rejected: bool,
    },
    /// The worker does not have it any more, or has ended it without all that this client sent.
    Again {
        is_counted: bool,
    },
    /// The job was about to end or had not begun, and this client has sent nothing.
    TooLate,
    /// The worker has gone, or the job has ended, while this client was out of reach.
    Lost,
}

/// A client's participation in a job at one worker. Dropping it ends the participation.
pub(super) struct Participation {
    core: Core,
    workers: Channel,
    pub(super) worker: NodeId,
    pub(super) run: RunId,
    submission: u64,
    /// The number of the next chunk.
    next: u64,
    /// How many bytes that may have.
    room: usize,
    /// Whether a part has begun and is not complete.
    is_open: bool,
    /// Whether dropping the participation withdraws its parts.
    pub(super) withdraws: bool,
    /// Whether the worker may have something.
    has_sent: Arc<AtomicBool>,
    /// Whether the `Attend` request is in flight, which has to precede the chunks.
    asked: watch::Receiver<bool>,
    end: watch::Receiver<Option<End>>,
}

impl Participation {
    /// Takes part in a job at the worker that has it.
    pub(super) fn begin(core: &Core, workers: Channel, worker: NodeId, head: Attend) -> Self {
        let (ends, end) = watch::channel(None);
        let (asks, asked) = watch::channel(false);
        let has_sent = Arc::new(AtomicBool::new(false));
        let Attend {
            run,
            submission,
            is_conditional,
            ..
        } = head;
        core.spawn(attend(
            workers.clone(),
            worker,
            head,
            Arc::clone(&has_sent),
            (asks, ends),
        ));
        Participation {
            core: core.clone(),
            workers,
            worker,
            run,
            submission,
            next: 0,
            room: FIRST_CHUNK_BYTES_MAX,
            is_open: false,
            withdraws: is_conditional,
            has_sent,
            asked,
            end,
        }
    }

    /// Whether the worker may have something of this client.
    pub(super) fn has_sent(&self) -> bool {
        self.has_sent.load(Ordering::Relaxed)
    }

    /// Whether a chunk has been on its way.
    pub(super) fn has_begun(&self) -> bool {
        self.next > 0
    }

    /// How the job has ended, if it has.
    pub(super) fn ended(&self) -> Option<End> {
        match self.end.has_changed() {
            // Only a closed node reports no end.
            Err(_) => Some(self.end.borrow().clone().unwrap_or(End::Lost)),
            Ok(_) => self.end.borrow().clone(),
        }
    }

    /// Hears how the job ends.
    pub(super) fn watch_end(&self) -> watch::Receiver<Option<End>> {
        self.end.clone()
    }

    /// How many bytes the next chunk of a part may have.
    pub(super) fn room(&self) -> usize {
        self.room
    }

    /// Brings a chunk, and waits until the worker's program has read it; returns false if the job has ended before.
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
        let head = ChunkHead {
            submission: self.submission,
            number: self.next,
            begins,
            ends,
            breaks: false,
        };
        self.bring(head, name.filter(|_| begins), chunk).await
    }

    /// Tells the worker that the rest of a part will not come, if one is not complete.
    ///
    /// Dropped before it resolved, the worker may know it or not.
    pub(super) async fn break_off(&mut self) {
        if self.is_open {
            let head = ChunkHead {
                submission: self.submission,
                number: self.next,
                begins: false,
                ends: true,
                breaks: true,
            };
            self.bring(head, None, &Bytes::new()).await;
            self.is_open = false;
        }
    }

    async fn bring(&mut self, head: ChunkHead, mut name: Option<&PartName>, chunk: &Bytes) -> bool {
        self.next += 1;
        let mut pause = PAUSE;
        let mut packet = match name {
            Some(name) => pack(&ToWorker::NamedChunk(head, name.clone()), chunk),
            None => pack(&ToWorker::Chunk(head), chunk),
        };
        let mut end = self.end.clone();
        // If the node is closed, the job ends without having begun.
        let _ = self.asked.wait_for(|asked| *asked).await;
        loop {
            let request = self.workers.request(packet.clone()).to(self.worker);
            let reply = tokio::select! {
                biased;
                reply = request.timeout(Duration::MAX) => reply,
                _ = end.wait_for(Option::is_some) => return false,
            };
            // A legacy worker knows no names. Any other has the chunk, and takes this one for a duplicate.
            if reply.as_ref().is_err_and(is_dropped) && name.take().is_some() {
                packet = pack(&ToWorker::Chunk(head), chunk);
            }
            if reply
                .as_ref()
                .is_ok_and(|reply| room_after(reply).is_some())
                || reply.as_ref().is_err_and(SendError::may_have_arrived)
            {
                self.has_sent.store(true, Ordering::Relaxed);
            }
            if let Some(room) = reply.ok().as_ref().and_then(room_after) {
                let bytes_max = chunk_bytes_max(self.core.limits());
                self.room = room.clamp(1, bytes_max);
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

impl Drop for Participation {
    fn drop(&mut self) {
        if !self.withdraws || !self.has_begun() || self.ended().is_some() {
            return;
        }
        let (workers, worker) = (self.workers.clone(), self.worker);
        let notice = pack(
            &ToWorker::Withdraw {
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
fn room_after(reply: &Reply) -> Option<usize> {
    match decode(&reply.payload) {
        Some(ChunkEnd::Taken { room }) => Some(room as usize),
        _ => None,
    }
}

/// Stays in touch with a worker until the job has ended there, or the client stops waiting.
async fn attend(
    workers: Channel,
    worker: NodeId,
    head: Attend,
    has_sent: Arc<AtomicBool>,
    (asks, end): (watch::Sender<bool>, watch::Sender<Option<End>>),
) {
    let until_end = async {
        loop {
            let head = ToWorker::Attend(Attend {
                has_sent: has_sent.load(Ordering::Relaxed),
                ..head.clone()
            });
            let request = workers.request(pack(&head, &[])).to(worker);
            let mut request = request.timeout(Duration::MAX).into_future();
            // The request is in flight once it has been polled.
            let at_once = poll_fn(|cx| Poll::Ready(request.as_mut().poll(cx))).await;
            asks.send_replace(true);
            let reply = match at_once {
                Poll::Ready(reply) => reply,
                Poll::Pending => request.await,
            };
            match reply {
                Ok(reply) => match unpack::<JobEnd>(&reply.payload) {
                    Some((JobEnd::Done, result)) => return End::Done(result),
                    Some((JobEnd::Failed(reason), rest)) => {
                        return End::Failed {
                            reason,
                            is_rejected: rest == REJECTED,
                        };
                    }
                    Some((JobEnd::Confirm, _)) => {
                        has_sent.store(true, Ordering::Relaxed);
                        continue;
                    }
                    Some((JobEnd::Busy, _)) if has_sent.load(Ordering::Relaxed) => {}
                    Some((JobEnd::Busy, _)) => {
                        sleep(PAUSE).await;
                        return End::TooLate;
                    }
                    Some((JobEnd::Over, _)) => return End::Lost,
                    other => {
                        return End::Again {
                            is_counted: other.is_none_or(|(_, rest)| rest != UNCOUNTED),
                        };
                    }
                },
                Err(SendError::NotSent(NotSent::Closed(_))) => return End::Lost,
                Err(_) if !is_seen(&workers, worker).await => return End::Lost,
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
