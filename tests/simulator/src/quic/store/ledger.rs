//! Feeds what senders, workers and readers see to the checker of kept messages, and says what the faults of the level `kept` excuse.
//!
//! The ledger itself checks one promise: in a calm mesh, no worker is idle while a message could start.
//!
//! Each message has a number, which is the beginning of its payload. An attempt's source is the place of its worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rolecast::KeptError;
use rolecast_membership::Time;

use super::{AUDIT, JOBS, LASTING, VAULT};
use crate::check::Name;
use crate::check::kept::{Attempt, Checked, Excuses, Finish, Records, Reported, Submission};
use crate::scenario::plan::Slot;

/// In a calm mesh, a message that could start does so within this time, if a worker is idle.
const STARTS_WITHIN: Duration = Duration::from_secs(3);
/// The end of an attempt is in the log within this time.
const COMMITTED_WITHIN: Duration = Duration::from_secs(1);
/// An election, and the lease of 10 s that a new leader grants.
const DOUBTED_FOR: Duration = Duration::from_secs(12);

/// What a sender asks for.
#[derive(Clone, Copy, Debug)]
pub(in crate::quic) struct Order {
    pub(super) role: &'static str,
    pub(super) time_to_live: Duration,
    pub(super) has_id: bool,
    pub(super) bytes: usize,
}

/// One attempt at a worker.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) role: &'static str,
    pub(super) consumer: &'static str,
    pub(super) position: u64,
    pub(super) attempt: u32,
    pub(super) slot: Slot,
}

/// A worker of one consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Worker {
    pub(super) role: &'static str,
    pub(super) consumer: &'static str,
    pub(super) slot: Slot,
}

/// The messages of one consumer that run one at a time: a group, or all if the consumer is in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Chain {
    role: &'static str,
    consumer: &'static str,
    group: Option<usize>,
}

#[derive(Default)]
pub(in crate::quic) struct Ledger {
    messages: Vec<Sent>,
    records: Records,
    consumers: BTreeSet<(&'static str, &'static str)>,
    /// Those that a restore may have forgotten, and that have had no message since.
    forgotten: BTreeSet<(&'static str, &'static str)>,
    /// How far the clocks have jumped, in all.
    jumps: Duration,
    unrepeated: Option<Unrepeated>,
    /// When each chain last ended an attempt.
    ended_at: BTreeMap<Chain, Time>,
    pub(super) idle_since: BTreeMap<Worker, Time>,
}

/// The messages that no consumer may get again once it has finished them.
#[derive(Clone, Copy)]
struct Unrepeated {
    /// The number of the first one.
    first: usize,
    /// The place whose workers may be stopped before a leader has their acks.
    stopped: Option<Slot>,
}

#[derive(Debug)]
struct Sent {
    order: Order,
    sent_at: Time,
    /// How often it was sent, and how often its sender was told that it was not stored.
    attempts: u32,
    refusals: u32,
    is_confirmed: bool,
    /// Whether the store has shown it to a reader, which is as good as a confirmation.
    is_read: bool,
}

impl Ledger {
    pub(super) fn new(jumps: Duration) -> Self {
        Ledger {
            jumps,
            records: Records::new(Some(AUDIT)),
            ..Ledger::default()
        }
    }

    pub(super) fn on_subscribed(&mut self, role: &'static str, consumer: &'static str) {
        self.consumers.insert((role, consumer));
    }

    /// Returns the message's number.
    pub(super) fn on_sending(&mut self, sender: Name, order: Order, now: Time) -> usize {
        let consumers = self
            .consumers
            .iter()
            .filter(|(role, _)| *role == order.role);
        // An id is not recorded, because only the same message repeats it, and a message has one position.
        let number = self.records.on_sent(Submission {
            sender: u64::from(sender.slot) << 32 | u64::from(sender.incarnation),
            role: order.role,
            group: group_of(self.messages.len()),
            is_job: order.role == JOBS,
            is_retained: order.role == VAULT,
            owed_to: consumers.map(|(_, consumer)| *consumer).collect(),
            ..Submission::default()
        });
        if self.forgotten.iter().any(|(role, _)| *role == order.role) {
            self.records.doubt_consumers(number);
        }
        self.messages.push(Sent {
            order,
            sent_at: now,
            attempts: 0,
            refusals: 0,
            is_confirmed: false,
            is_read: false,
        });
        number
    }

    pub(super) fn on_attempt(&mut self, number: usize) {
        self.messages[number].attempts += 1;
        self.records
            .set_refused(number, false)
            .expect("only a refusal can fail");
    }

    pub(super) fn on_error(&mut self, number: usize, error: &KeptError) -> Checked {
        let sent = &mut self.messages[number];
        sent.refusals += u32::from(!error.may_be_stored());
        let checked = self
            .records
            .set_refused(number, sent.refusals == sent.attempts);
        checked.map_err(|what| format!("{what}: {error}"))
    }

    pub(super) fn on_confirmed(&mut self, number: usize, position: u64) -> Checked {
        let sent = &mut self.messages[number];
        sent.is_confirmed = true;
        self.records.place(number, position)?;
        // A message with an id is sent twice, and may be stored only the second time.
        if sent.order.has_id || self.records.may_be_lost(number) {
            return Ok(());
        }
        self.records.check_sender_order(number, position)
    }

    pub(in crate::quic) fn on_read(&mut self, numbers: &BTreeSet<usize>) {
        for number in numbers {
            self.messages[*number].is_read = true;
        }
    }

    /// Checks a payload that was delivered or read, and returns its number.
    pub(in crate::quic) fn on_seen(
        &mut self,
        role: &str,
        position: u64,
        bytes: &[u8],
    ) -> Result<usize, String> {
        let number = number_in(bytes).filter(|number| {
            let sent = self.messages.get(*number);
            sent.is_some_and(|sent| {
                sent.order.role == role && payload(*number, sent.order.bytes).as_bytes() == bytes
            })
        });
        let number =
            number.ok_or_else(|| format!("no sender has sent what is at {role}@{position}"))?;
        self.records.place(number, position)?;
        Ok(number)
    }

    pub(super) fn on_delivered(&mut self, run: &Run, bytes: &[u8], now: Time) -> Checked {
        let number = self.on_seen(run.role, run.position, bytes)?;
        self.forgotten.remove(&(run.role, run.consumer));
        let attempt = run.attempt_of(number);
        let checked = self
            .records
            .check_attempt(attempt, now.since(Time::ZERO), self);
        self.records.on_begun(attempt);
        checked
    }

    /// Keepers crash. An end that was not committed yet leaves its attempt in doubt, and the next message of its chain has to wait for the grace period.
    pub(in crate::quic) fn on_crash(&mut self, now: Time) {
        for ended_at in self.ended_at.values_mut() {
            if now.since(*ended_at) < COMMITTED_WITHIN {
                *ended_at = now + DOUBTED_FOR;
            }
        }
    }

    /// Checks that no message from this number on could start at a worker that is idle.
    pub(in crate::quic) fn check_liveness(&self, first: usize, now: Time) -> Checked {
        for (worker, idle_since) in &self.idle_since {
            for (number, sent) in self.messages.iter().enumerate().skip(first) {
                let is_own = |other: &Attempt| other.consumer == worker.consumer;
                // A retry may wait for another worker, and is checked by the time that the drain takes.
                let waits = sent.order.role == worker.role
                    && self.records.is_open(number, worker.consumer)
                    && !self.records.attempts(number).iter().any(is_own);
                if !waits || self.records.position(number).is_none() {
                    continue;
                }
                let chain = Chain::of(worker.role, worker.consumer, number);
                let blocker =
                    self.records
                        .blocker(number, worker.consumer, now.since(Time::ZERO), self);
                if blocker.is_some() {
                    continue;
                }
                let freed_at = chain.and_then(|chain| self.ended_at.get(&chain).copied());
                let since = sent
                    .sent_at
                    .max(*idle_since)
                    .max(freed_at.unwrap_or(Time::ZERO));
                if now.since(since) > STARTS_WITHIN {
                    return Err(format!(
                        "{worker:?} is idle, and message {number} could start: {sent:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    pub(super) fn on_ended(&mut self, run: &Run, number: usize, is_finished: bool, now: Time) {
        if let Some(chain) = Chain::of(run.role, run.consumer, number) {
            self.ended_at.insert(chain, now);
        }
        if is_finished && number < self.messages.len() {
            let finish = if is_rejected(number) {
                Finish::GivenUp
            } else {
                Finish::Done(number.to_string().into())
            };
            self.records.on_finished(run.attempt_of(number), finish);
        }
    }

    /// A sender learns what became of its message; a job has a result.
    pub(super) fn on_outcome(
        &mut self,
        number: usize,
        end: &Result<Option<Bytes>, KeptError>,
        now: Time,
    ) -> Checked {
        let outcome = match end {
            Ok(None) => Reported::Taken,
            Ok(result) => Reported::Done {
                attempt: None,
                result: result.clone(),
            },
            Err(KeptError::Dead { .. }) => Reported::Dead,
            Err(KeptError::Expired) => Reported::Expired,
            Err(KeptError::Forgotten) => Reported::Forgotten,
            Err(KeptError::Purged) => Reported::Removed,
            Err(_) => return Ok(()),
        };
        if end.is_ok() {
            self.records.on_acked(number);
        }
        self.records
            .check_outcome(number, &outcome, now.since(Time::ZERO), self)
    }

    /// Nothing goes wrong from here on, but the node at one place may be shut down.
    pub(in crate::quic) fn forbid_repeats(&mut self, stopped: Option<Slot>) {
        let first = self.messages.len();
        self.unrepeated = Some(Unrepeated { first, stopped });
    }

    pub(in crate::quic) fn allow_repeats(&mut self) {
        self.unrepeated = None;
    }

    /// The clocks of all nodes have jumped ahead.
    pub(in crate::quic) fn on_jump(&mut self, by: Duration) {
        self.jumps += by;
    }

    /// How many messages were sent, or begun.
    pub(in crate::quic) fn count(&self) -> usize {
        self.messages.len()
    }

    /// Whether all messages from this number on are confirmed.
    pub(in crate::quic) fn are_confirmed_from(&self, first: usize) -> bool {
        self.messages[first..].iter().all(|sent| sent.is_confirmed)
    }

    /// The messages that a backup has to hold, if it is taken at this moment.
    pub(in crate::quic) fn confirmed(&self) -> BTreeSet<usize> {
        let numbers = 0..self.messages.len();
        numbers
            .filter(|number| self.messages[*number].is_confirmed)
            .collect()
    }

    /// The store goes back to a copy that has these messages. A consumer that is missing there has no claim to them.
    pub(in crate::quic) fn on_restore(&mut self, kept: &BTreeSet<usize>) {
        self.forgotten = self.consumers.clone();
        self.records.on_restore(kept);
    }

    /// Fails while a consumer has yet to finish a confirmed message.
    pub(in crate::quic) fn check_finished(&self, now: Time) -> Checked {
        self.records.check_finished(now.since(Time::ZERO), self)
    }

    /// Checks that these are all the messages of the role without consumers.
    pub(in crate::quic) fn check_vault(&self, read: &BTreeSet<usize>, now: Time) -> Checked {
        self.records
            .between(VAULT, 0..u64::MAX)
            .filter(|(_, number)| !read.contains(number))
            .try_for_each(|(_, number)| {
                self.records
                    .check_absence(number, now.since(Time::ZERO), self)
            })
    }
}

impl Excuses for Ledger {
    /// Clocks drift, and a leader reads those of the others late.
    fn may_have_expired(&self, message: usize, now: Duration) -> bool {
        let sent = &self.messages[message];
        let age = (Time::ZERO + now).since(sent.sent_at);
        2 * age + self.jumps >= sent.order.time_to_live
    }

    fn may_be_removed(&self, message: usize) -> bool {
        self.records.may_be_lost(message)
    }

    /// Any worker may have been paused with an attempt.
    fn may_be_late(&self, _earlier: Attempt, _later: Attempt) -> bool {
        true
    }

    fn may_repeat(&self, _finished: Attempt, later: Attempt) -> bool {
        self.unrepeated.is_none_or(|Unrepeated { first, stopped }| {
            let mut attempts = self.records.attempts(later.message).iter();
            later.message < first
                || attempts.any(|own| Some(own.source) == stopped.map(usize::from))
        })
    }

    fn may_go_back(&self, earlier: Attempt, later: Attempt) -> bool {
        self.may_be_late(earlier, later)
    }

    fn may_be_gone(&self, message: usize, _now: Duration) -> bool {
        let sent = &self.messages[message];
        let is_stored = sent.is_confirmed || sent.is_read;
        !is_stored || self.may_be_removed(message) || sent.order.time_to_live != LASTING
    }

    fn may_forget_outcome(&self, message: usize, now: Duration) -> bool {
        self.may_have_expired(message, now) || self.may_be_removed(message)
    }
}

impl Chain {
    /// `None` if the message waits for no other one.
    fn of(role: &'static str, consumer: &'static str, number: usize) -> Option<Self> {
        let is_in_order = consumer == AUDIT;
        let group = group_of(number).filter(|_| !is_in_order);
        (is_in_order || group.is_some()).then_some(Chain {
            role,
            consumer,
            group,
        })
    }
}

impl Run {
    fn attempt_of(&self, message: usize) -> Attempt {
        Attempt {
            message,
            consumer: self.consumer,
            number: self.attempt,
            source: self.slot.into(),
        }
    }
}

pub(super) fn payload(number: usize, bytes: usize) -> String {
    number.to_string() + &" ".repeat(bytes)
}

pub(super) fn number_in(payload: &[u8]) -> Option<usize> {
    let digits = payload.split(|byte| *byte == b' ').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Whether workers make this message a dead letter.
pub(super) fn is_rejected(number: usize) -> bool {
    number % 23 == 5
}

/// Half of the messages have one of two groups.
pub(super) fn group_of(number: usize) -> Option<usize> {
    Some(number % 4).filter(|group| *group < 2)
}
