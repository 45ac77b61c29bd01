//! A worker's side of kept attempts without a lease. They come from a store before format 3, or through the dispatcher of an earlier release.
//!
//! Such an attempt is not cancelled when the leader's request ends. It keeps running for the [`GRACE_PERIOD`], so that the next leader can find it with a *census*, and *follow* it: wait for its outcome.
//! The worker also remembers its recent outcomes, because a leader may fail after it has received an outcome and before it has committed it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rolecast_queue::{AttemptId, Fence, GRACE_PERIOD, Outcome};
use tokio::time::Instant;

use crate::Responder;
use crate::error::ReplyError;
use crate::jobs::packet::{FoundAttempt, JobReply, pack, reply_of};
use crate::node::layer::Core;
use crate::runtime::watch;

/// How long an outcome is remembered: a leader may have failed well before the worker notices.
const REMEMBERED_FOR: Duration = GRACE_PERIOD.saturating_mul(3);
/// How many outcomes are remembered, and their size: twice what a leader's window takes.
const ENDED_MAX: usize = 16_384;
const ENDED_BYTES_MAX: usize = 64 << 20;
const INTERRUPTED: Outcome = Outcome::Interrupted { is_counted: false };

/// The running attempts without a lease and their recent outcomes, for one queue's workers in this node.
pub(crate) struct UnleasedAttempts {
    table: Mutex<Table>,
    /// Signalled when an attempt is followed or cancelled.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct Table {
    running: BTreeMap<AttemptId, Running>,
    /// The oldest one first.
    ended: VecDeque<Ended>,
    ended_bytes: usize,
}

struct Running {
    era: u64,
    /// The leader that waits for the outcome.
    leader: Fence,
    /// That leader's open request.
    responder: Responder,
    /// When the worker noticed that the request had ended.
    orphaned_at: Option<Instant>,
    is_cancelled: bool,
}

struct Ended {
    id: AttemptId,
    era: u64,
    at: Instant,
    reply: Bytes,
    /// If the worker is leaving, the last leader that it has told so. Only that leader's next request confirms the outcome.
    told: Option<Fence>,
    /// Whether a leader has asked for the outcome since then, or has confirmed it.
    is_followed: bool,
}

/// The outcome of an attempt on its way to the leader.
pub(crate) struct Unsent {
    id: AttemptId,
    running: Running,
    reply: Bytes,
}

impl UnleasedAttempts {
    pub(crate) fn new() -> Self {
        UnleasedAttempts {
            table: Mutex::default(),
            changed: watch::Sender::new(()),
        }
    }

    /// Takes an attempt of the latest leader; returns the responder if it must not begin.
    pub(crate) fn begin(
        &self,
        leader: Fence,
        id: AttemptId,
        responder: Responder,
    ) -> Result<(), Responder> {
        let mut table = self.table();
        if table.running.contains_key(&id) {
            return Err(responder);
        }
        let running = Running {
            era: leader.era,
            leader,
            responder,
            orphaned_at: None,
            is_cancelled: false,
        };
        table.running.insert(id, running);
        Ok(())
    }

    /// The attempts that the latest leader may know. An attempt from before a recovery is listed only if it has a start time to identify it, which format 1 does not record.
    pub(crate) fn census(&self, leader: Fence) -> Vec<FoundAttempt> {
        let table = self.table();
        let is_known = |id: &AttemptId, era| era == leader.era || id.begun_ms > 0;
        let running = table.running.iter();
        let running = running.filter(|(id, running)| is_known(id, running.era));
        let running = running.map(|(id, _)| FoundAttempt {
            id: *id,
            is_running: true,
        });
        let ended = table.ended.iter();
        let ended = ended.filter(|ended| is_known(&ended.id, ended.era));
        let ended = ended.map(|ended| FoundAttempt {
            id: ended.id,
            // A leader that does not need the outcome then cancels the attempt, which lets the worker leave.
            is_running: ended.told.is_some() && !ended.is_followed,
        });
        running.chain(ended).collect()
    }

    /// Sends the outcome of an attempt to another leader, at once or when there is one.
    pub(crate) fn follow(&self, leader: Fence, id: AttemptId, responder: Responder) {
        let mut table = self.table();
        if let Some(running) = table.running.get_mut(&id) {
            running.leader = leader;
            running.orphaned_at = None;
            let former = std::mem::replace(&mut running.responder, responder);
            // The former leader is usually gone.
            let _ = former.send_reply(reply_of(&INTERRUPTED));
        } else {
            let ended = table.ended.iter_mut().rfind(|ended| ended.id == id);
            let reply = ended.map(|ended| {
                if ended.told.is_some_and(|told| told != leader) && !ended.is_followed {
                    ended.told = Some(leader);
                    return pack(&JobReply::Leaving, &ended.reply);
                }
                ended.is_followed = true;
                ended.reply.clone()
            });
            // A leader that has gone leaves the attempt to the next one.
            let _ = responder.send_reply(reply.unwrap_or_else(|| reply_of(&INTERRUPTED)));
        }
        drop(table);
        self.changed.send_replace(());
    }

    /// Cancels a running attempt, or stops waiting for a leader to fetch its outcome. Returns false if the attempt is unknown.
    pub(crate) fn cancel(&self, id: AttemptId) -> bool {
        let mut table = self.table();
        let is_known = if let Some(running) = table.running.get_mut(&id) {
            running.is_cancelled = true;
            true
        } else if let Some(ended) = table.ended.iter_mut().rfind(|ended| ended.id == id) {
            ended.is_followed = true;
            true
        } else {
            false
        };
        drop(table);
        self.changed.send_replace(());
        is_known
    }

    /// Resolves when an attempt is cancelled, or has had no leader for the grace period. Cancel safe.
    pub(crate) async fn cancelled(&self, core: &Core, id: AttemptId) {
        let mut changes = self.changed.subscribe();
        loop {
            changes.mark_unchanged();
            let (orphaned_at, request_ended) = match self.table().running.get(&id) {
                Some(running) if !running.is_cancelled => {
                    let is_followed = running.orphaned_at.is_none();
                    let request_ended = is_followed.then(|| running.responder.on_cancel());
                    (running.orphaned_at, request_ended.flatten())
                }
                _ => return,
            };
            let next = async {
                match (orphaned_at, request_ended) {
                    (Some(at), _) => grace_over(core, at).await,
                    (None, Some(request_ended)) => drop(request_ended.await),
                    // The node is closed.
                    (None, None) => {}
                }
            };
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = next => {
                    if let Some(running) = self.table().running.get_mut(&id) {
                        running.is_cancelled |= orphaned_at.is_some();
                        running.orphaned_at.get_or_insert_with(Instant::now);
                    }
                }
            }
        }
    }

    /// Ends an attempt. A program that was told to stop has not failed.
    pub(crate) fn end(&self, id: AttemptId, outcome: &Outcome) -> Unsent {
        let mut table = self.table();
        let running = table
            .running
            .remove(&id)
            .expect("an attempt is in the table until its one end");
        let reply = match outcome {
            Outcome::Done(_) | Outcome::Returned => reply_of(outcome),
            _ if running.is_cancelled => reply_of(&INTERRUPTED),
            _ => reply_of(outcome),
        };
        // The leader sends an attempt that was returned to another worker.
        if *outcome != Outcome::Returned {
            let at = Instant::now();
            table.ended_bytes += reply.len();
            table.ended.push_back(Ended {
                id,
                era: running.era,
                at,
                reply: reply.clone(),
                told: None,
                is_followed: false,
            });
            table.forget_old(at);
        }
        Unsent { id, running, reply }
    }

    /// Sends an outcome. If its leader has gone, waits for the next one to ask.
    ///
    /// A worker that `is_leaving` cannot remember the outcome for a later leader, so it also waits until a leader confirms that it is stored.
    pub(crate) async fn deliver(
        &self,
        core: &Core,
        unsent: Unsent,
        is_leaving: bool,
    ) -> Result<(), ReplyError> {
        let Unsent {
            id,
            running,
            mut reply,
        } = unsent;
        // A node that is stopping takes no requests.
        let awaits_confirmation = is_leaving && !*core.watch_stopping().borrow();
        if awaits_confirmation {
            reply = pack(&JobReply::Leaving, &reply);
            if let Some(ended) = self.table().ended.iter_mut().rfind(|ended| ended.id == id) {
                ended.told = Some(running.leader);
            }
        }
        match running.responder.reply(reply).await {
            _ if running.is_cancelled => return Err(ReplyError::Gone),
            Err(ReplyError::Gone) => {}
            Ok(()) if awaits_confirmation => {}
            sent => return sent,
        }
        // The future of every job's end would otherwise have room for this wait.
        let orphaned_at = running.orphaned_at.unwrap_or_else(Instant::now);
        Box::pin(self.await_follower(core, id, orphaned_at)).await
    }

    /// Waits until a leader asks for the outcome of an attempt.
    async fn await_follower(
        &self,
        core: &Core,
        id: AttemptId,
        orphaned_at: Instant,
    ) -> Result<(), ReplyError> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.mark_unchanged();
            let is_followed = |ended: &Ended| ended.id == id && ended.is_followed;
            if self.table().ended.iter().rev().any(is_followed) {
                return Ok(());
            }
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = grace_over(core, orphaned_at) => return Err(ReplyError::Gone),
            }
        }
    }

    pub(crate) fn forget_old(&self, now: Instant) {
        self.table().forget_old(now);
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // A panic while the lock is held leaves lists that are still well-formed.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn forget_old(&mut self, now: Instant) {
        while let Some(oldest) = self.ended.front()
            && (oldest.at + REMEMBERED_FOR <= now
                || self.ended.len() > ENDED_MAX
                || self.ended_bytes > ENDED_BYTES_MAX)
        {
            self.ended_bytes -= oldest.reply.len();
            self.ended.pop_front();
        }
        if self.ended.is_empty() {
            self.ended.shrink_to_fit();
        }
    }
}

impl Unsent {
    /// Sends the outcome without waiting for a leader to receive it.
    pub(crate) fn send(self) {
        // If the leader has gone, the next one asks.
        let _ = self.running.responder.send_reply(self.reply);
    }
}

/// Resolves when no leader will ask any more. A node that is stopping takes no requests.
async fn grace_over(core: &Core, orphaned_at: Instant) {
    let mut stopping = core.watch_stopping();
    let mut closed = core.watch_closed();
    tokio::select! {
        biased;
        _ = stopping.wait_for(|stopping| *stopping) => {}
        _ = closed.wait_for(|closed| *closed) => {}
        () = core.pause(GRACE_PERIOD.saturating_sub(orphaned_at.elapsed())) => {}
    }
}
