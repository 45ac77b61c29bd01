//! The end of an attempt: the message's [`Lifecycle`] decides what follows its outcome, and the leader commits that.

use std::io;

use rand::RngExt as _;
use rolecast_membership::NodeId;
use rolecast_queue::{
    AttemptId, Decision, LISTED_ERROR_BYTES_MAX, Lifecycle, Outcome, RetryPolicy, split_traceback,
    truncate, with_traceback,
};

use super::leading::{Leader, Proposal, message_id};
use super::scheduler::{End, Scheduler, Stage, Turn};
use crate::command::{Command, ConsumerId, DEFAULT_CONSUMER, Next, Settled};
use crate::message::{JobOptions, Kind, Message, PAYLOAD_BYTES_MAX, Properties};
use crate::state::consumer::{Consumer, NO_REASON};

const REASON_BYTES_MAX: usize = 1_024;
/// The most ends in one entry, and the size at which it takes no more.
const ENTRY_ENDS_MAX: usize = 1_024;
const ENTRY_BYTES: usize = 1 << 20;

impl Leader<'_> {
    /// Queues the end of an attempt for the log. Nothing happens while its message is unreadable.
    pub(super) fn end_attempt(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        position: u64,
        outcome: Outcome,
    ) {
        let selected = scheduler
            .get_mut(position)
            .expect("a message stays selected until its attempt has ended");
        let is_uncounted = matches!(
            outcome,
            Outcome::Returned | Outcome::Interrupted { is_counted: false }
        );
        // The job's own options decide what follows,
        // and this leader has not read the message if a former one began the attempt.
        if selected.kind.is_none() && !is_uncounted {
            let id = message_id(&turn.id.role, position);
            if self.store.state.slot(&id).is_some() {
                let Ok(message) = self.store.read(&id) else {
                    return;
                };
                selected.kind = Some(message.properties().kind);
                selected.bytes = message.as_bytes().len();
            }
        }
        let state = &self.store.state;
        let (_, consumer) = state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        let attempt = selected
            .stage
            .attempt()
            .filter(|id| consumer.attempts.get(*id).is_some());
        let is_returned = outcome == Outcome::Returned;
        // The log has no attempt to close, and no number to take back.
        if attempt.is_none() && !is_returned {
            return scheduler.release(turn, state, position);
        }
        if is_returned {
            scheduler.workers.refund();
        }
        scheduler.unload(position);
        let (next, result) = self.decide(turn, scheduler, position, outcome);
        let selected = scheduler
            .get_mut(position)
            .expect("a message stays selected until its attempt has ended");
        let worker = match selected.stage {
            Stage::Running(_, worker) if !is_returned => Some(worker.node),
            _ => None,
        };
        selected.stage = Stage::Ending { worker };
        selected.lease = None;
        scheduler.push_end(End {
            settled: Settled { position, next },
            result,
            attempt,
            is_late: false,
        });
    }

    /// Lets the message's lifecycle decide what follows an attempt. Returns that with the result to store.
    fn decide(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        position: u64,
        mut outcome: Outcome,
    ) -> (Next, Option<Message>) {
        let traceback = take_traceback(&mut outcome);
        let state = &self.store.state;
        let (_, consumer) = state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        let room = self.room_for_end(scheduler);
        let selected = &scheduler.selected[&position];
        let policy = policy_of(consumer, selected.kind);
        let failures = consumer
            .progress
            .get(&position)
            .map_or(0, |own| own.failures);
        let restriction = scheduler.restriction_of(turn, state, position);
        let mut lifecycle = Lifecycle::resume(
            policy,
            failures,
            consumer.crashes.get(&position).copied().unwrap_or(0),
            restriction.failed_workers,
            restriction.is_suspect,
        );
        if let Stage::Running(_, worker) = selected.stage {
            lifecycle.on_granted(worker);
        }
        let is_returned = outcome == Outcome::Returned;
        let doubt = if matches!(outcome, Outcome::Lost | Outcome::Crashed(_)) {
            ", so its outcome is unknown"
        } else {
            ""
        };
        let is_failure = matches!(
            outcome,
            Outcome::Failed(_) | Outcome::Crashed(_) | Outcome::Lost
        );
        let workers = is_failure.then(|| scheduler.workers.alternatives(turn.now_ms));
        let workers = workers.unwrap_or_default();
        let decision = lifecycle.on_outcome(outcome, &workers, self.rng.random());
        let reason = |suffix, bytes_max| match lifecycle.last_failure() {
            Some(failure) if room > REASON_BYTES_MAX => {
                truncate(format!("{failure}{suffix}"), bytes_max)
            }
            _ => NO_REASON.to_owned(),
        };
        let traced = |reason: String, has_room: bool| {
            let text = (traceback.as_ref()).map(|traceback| with_traceback(&reason, traceback));
            text.filter(|text| has_room && room > text.len())
                .unwrap_or(reason)
        };
        let next = match decision {
            Decision::Finish(payload) => {
                return match selected.stage {
                    Stage::Running(attempt, worker) if keeps_result(turn.id, selected.kind) => {
                        done_with(
                            worker.node,
                            attempt.number,
                            &payload,
                            room.max(selected.bytes),
                        )
                    }
                    _ => (Next::Done { result_bytes: 0 }, None),
                };
            }
            Decision::Retry(pause) => {
                scheduler.restrict(position, lifecycle.restriction().clone());
                let pause_ms = pause.as_millis() as u64;
                Next::Failed {
                    pause_ms,
                    reason: traced(
                        reason("", LISTED_ERROR_BYTES_MAX),
                        consumer.has_room_for_last_tracebacks(),
                    ),
                    is_suspect: lifecycle.restriction().is_suspect,
                }
            }
            Decision::Requeue if is_returned => Next::Returned,
            Decision::Requeue => Next::Requeued,
            Decision::GiveUp => Next::Dead {
                reason: traced(
                    reason(doubt, REASON_BYTES_MAX),
                    consumer.has_room_for_tracebacks(),
                ),
            },
        };
        (next, None)
    }

    /// Queues the result of an attempt whose lease has run out.
    pub(super) fn end_late(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        attempt: AttemptId,
        worker: NodeId,
        payload: &[u8],
    ) {
        let position = attempt.position;
        // The worker repeats its report until the result is committed.
        if scheduler
            .ends
            .iter()
            .any(|end| end.is_late && end.attempt == Some(attempt))
        {
            return;
        }
        // If the message is unreadable, the verdict is `Missing`, and the worker reports again.
        let Ok(message) = self.store.read(&message_id(&turn.id.role, position)) else {
            return;
        };
        let (next, result) = if keeps_result(turn.id, Some(message.properties().kind)) {
            let room = self.room_for_end(scheduler).max(message.as_bytes().len());
            done_with(worker, attempt.number, payload, room)
        } else {
            (Next::Done { result_bytes: 0 }, None)
        };
        scheduler.push_end(End {
            settled: Settled { position, next },
            result,
            attempt: Some(attempt),
            is_late: true,
        });
    }

    /// The space that is left for a result or a failure's reason. In a full store, an outcome must not need more space than its message frees.
    fn room_for_end(&self, scheduler: &Scheduler) -> usize {
        let room = usize::try_from(self.store.room_bytes()).unwrap_or(usize::MAX);
        room.saturating_sub(scheduler.end_bytes)
    }

    pub(super) fn propose_ends(
        &mut self,
        id: &ConsumerId,
        scheduler: &mut Scheduler,
    ) -> io::Result<()> {
        while !scheduler.ends.is_empty() {
            // Opened attempts end with `Close` and all others with `Settle`, in separate entries.
            scheduler.ends.sort_by_key(|end| end.attempt.is_some());
            let closes = scheduler.ends[0].attempt.is_some();
            let mut count = 0;
            let mut results = Vec::new();
            let mut bytes = 0;
            for end in scheduler.ends.iter().take(ENTRY_ENDS_MAX) {
                if bytes >= ENTRY_BYTES || end.attempt.is_some() != closes {
                    break;
                }
                count += 1;
                results.extend_from_slice(end.result.as_ref().map_or(&[], Message::as_bytes));
                bytes += end.bytes();
            }
            let ends = scheduler.ends[..count].iter();
            // The commit releases these positions. That of a late result may be selected for the
            // next attempt, which needs an end of its own.
            let positions = ends
                .clone()
                .filter(|end| !end.is_late)
                .map(|end| end.settled.position);
            let proposal = Proposal::Settle(id.clone(), positions.collect());
            let command = if closes {
                let ends = ends.filter_map(|end| Some((end.attempt?, end.settled.next.clone())));
                Command::Close(id.clone(), ends.collect())
            } else {
                Command::Settle(id.clone(), ends.map(|end| end.settled.clone()).collect())
            };
            if !self.propose(&command, &results, proposal)? {
                break;
            }
            scheduler.ends.drain(..count);
            scheduler.end_bytes -= bytes;
        }
        Ok(())
    }
}

/// The retry policy of a message. A job's own options override the consumer's settings.
pub(super) fn policy_of(consumer: &Consumer, kind: Option<Kind>) -> RetryPolicy {
    let job = match kind {
        Some(Kind::Job(job)) => job,
        _ => JobOptions::default(),
    };
    let settings = &consumer.settings;
    RetryPolicy::kept(
        job.attempts.or(settings.attempts),
        job.back_off.or(settings.back_off),
    )
}

/// Whether the result of an attempt is stored. A message of unknown kind, which was removed before this leader read it, may have been a job.
fn keeps_result(id: &ConsumerId, kind: Option<Kind>) -> bool {
    id.name == DEFAULT_CONSUMER && matches!(kind, None | Some(Kind::Job(_)))
}

/// The end and the result of a job, without its payload if that takes more than `room`.
fn done_with(
    worker: NodeId,
    attempts: u32,
    payload: &[u8],
    room: usize,
) -> (Next, Option<Message>) {
    let is_dropped = payload.len() > room.min(PAYLOAD_BYTES_MAX);
    let properties = Properties {
        origin: worker,
        kind: Kind::Result {
            attempts,
            is_dropped,
        },
        ttl_ms: 0,
        delay_ms: 0,
        id: "",
        key: "",
        headers: "",
    };
    let result = Message::new(&properties, if is_dropped { &[] } else { payload });
    let result_bytes = result.as_bytes().len() as u32;
    (Next::Done { result_bytes }, Some(result))
}

/// Leaves only the reason in the outcome of a failure.
fn take_traceback(outcome: &mut Outcome) -> Option<String> {
    let (Outcome::Failed(text) | Outcome::Rejected(text)) = outcome else {
        return None;
    };
    let (reason, traceback) = split_traceback(text);
    let traceback = traceback.map(str::to_owned);
    text.truncate(reason.len());
    traceback
}
