//! What senders, workers and readers of kept messages have seen, and the promises that it has to fit.
//!
//! The ledger checks that the store loses, moves, skips and revives no message through disk faults and an operator's actions.
//! `records.rs` has the rules that it shares with the scenario `store`.
//! The promises about running attempts, such as that those of a group never overlap, belong to `models/attempts/model.rs`.
//!
//! Each message has a number, which is the beginning of its payload.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rolecast::KeptError;
use rolecast_membership::Time;

use super::VAULT;
use super::records::Records;
use crate::check::Name;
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
    /// The consumers that existed when it was sent, and have not finished it.
    owed_to: BTreeSet<&'static str>,
    /// The last attempt with which each consumer has finished it.
    finished: BTreeMap<&'static str, u32>,
    /// The workers that have begun it.
    begun_by: BTreeSet<Worker>,
    /// Whether the store knew all of those consumers. Otherwise it may count as taken before one of them has it.
    is_owed_knowingly: bool,
    /// Whether a restore may have undone what became of it, and whether even that it was stored.
    may_repeat: bool,
    may_be_lost: bool,
}

impl Ledger {
    pub(super) fn new(jumps: Duration) -> Self {
        Ledger {
            jumps,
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
        self.messages.push(Sent {
            order,
            sent_at: now,
            attempts: 0,
            refusals: 0,
            is_confirmed: false,
            is_read: false,
            owed_to: consumers.map(|(_, consumer)| *consumer).collect(),
            finished: BTreeMap::new(),
            begun_by: BTreeSet::new(),
            is_owed_knowingly: self.forgotten.iter().all(|(role, _)| *role != order.role),
            may_repeat: false,
            may_be_lost: false,
        });
        let sender = u64::from(sender.slot) << 32 | u64::from(sender.incarnation);
        self.records.on_sent(sender, order.role)
    }

    pub(super) fn on_attempt(&mut self, number: usize) {
        self.messages[number].attempts += 1;
        self.records
            .set_refused(number, false)
            .expect("only a refusal can fail");
    }

    pub(super) fn on_error(&mut self, number: usize, error: &KeptError) -> Result<(), String> {
        let sent = &mut self.messages[number];
        sent.refusals += u32::from(!error.may_be_stored());
        let checked = self
            .records
            .set_refused(number, sent.refusals == sent.attempts);
        checked.map_err(|what| format!("{what}: {error}"))
    }

    pub(super) fn on_confirmed(&mut self, number: usize, position: u64) -> Result<(), String> {
        let sent = &mut self.messages[number];
        sent.is_confirmed = true;
        self.records.place(number, position, sent.may_be_lost)?;
        // A message with an id is sent twice, and may be stored only the second time.
        if sent.order.has_id || sent.may_be_lost {
            return Ok(());
        }
        self.records.check_order(number, position)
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
        self.records
            .place(number, position, self.messages[number].may_be_lost)?;
        Ok(number)
    }

    pub(super) fn on_delivered(
        &mut self,
        run: &Run,
        bytes: &[u8],
        slot: Slot,
    ) -> Result<(), String> {
        let number = self.on_seen(run.role, run.position, bytes)?;
        self.forgotten.remove(&(run.role, run.consumer));
        let sent = &mut self.messages[number];
        if let Some(Unrepeated { first, stopped }) = self.unrepeated
            && number >= first
            && sent.finished.contains_key(run.consumer)
            && sent.begun_by.iter().all(|own| Some(own.slot) != stopped)
        {
            return Err(format!("message {number} runs twice: {run:?}"));
        }
        sent.begun_by.insert(Worker {
            role: run.role,
            consumer: run.consumer,
            slot,
        });
        let chain = Chain::of(run.role, run.consumer, number);
        let blocks = |earlier| self.blocks(earlier, chain);
        self.records
            .check_delivery(number, run.consumer, run.attempt, Some(&blocks))
    }

    /// Whether the later messages of a chain have to wait for this message.
    fn blocks(&self, number: usize, chain: Option<Chain>) -> bool {
        let sent = &self.messages[number];
        chain.is_some_and(|chain| {
            Chain::of(sent.order.role, chain.consumer, number) == Some(chain)
                && sent.must_stay()
                && sent.is_open_for(chain.consumer)
        })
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
    pub(in crate::quic) fn check_liveness(&self, first: usize, now: Time) -> Result<(), String> {
        for (worker, idle_since) in &self.idle_since {
            for (number, sent) in self.messages.iter().enumerate().skip(first) {
                let is_own = |other: &Worker| other.consumer == worker.consumer;
                // A retry may wait for another worker, and is checked by the time that the drain takes.
                let waits = sent.order.role == worker.role
                    && sent.is_open_for(worker.consumer)
                    && !sent.begun_by.iter().any(is_own);
                if !waits || self.records.position(number).is_none() {
                    continue;
                }
                let chain = Chain::of(worker.role, worker.consumer, number);
                if self
                    .records
                    .earlier(number)
                    .any(|earlier| self.blocks(earlier, chain))
                {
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
        if let Some(sent) = self.messages.get_mut(number).filter(|_| is_finished) {
            let last = sent.finished.entry(run.consumer).or_default();
            *last = run.attempt.max(*last);
        }
    }

    /// A sender learns what became of its message; a job has a result.
    pub(super) fn on_outcome(
        &mut self,
        number: usize,
        end: &Result<Option<Bytes>, KeptError>,
        now: Time,
    ) -> Result<(), String> {
        let sent = &mut self.messages[number];
        let age = now.since(sent.sent_at);
        // Clocks drift, and a leader reads those of the others late.
        let is_old = 2 * age + self.jumps >= sent.order.time_to_live;
        let is_true = match end {
            Ok(Some(result)) if *result != number.to_string() => false,
            Ok(_) if !sent.is_owed_knowingly => !sent.finished.is_empty() || sent.may_be_lost,
            Ok(_) => {
                for (consumer, attempt) in &sent.finished {
                    if !sent.may_repeat && sent.owed_to.contains(consumer) {
                        self.records.on_acked(number, consumer, *attempt);
                    }
                }
                sent.may_be_lost
                    || sent
                        .owed_to
                        .iter()
                        .all(|consumer| sent.finished.contains_key(consumer))
            }
            Err(KeptError::Dead { .. }) => is_rejected(number),
            Err(KeptError::Expired) => is_old,
            Err(KeptError::Forgotten) => is_old || sent.may_be_lost,
            Err(KeptError::Purged) => sent.may_be_lost,
            Err(_) => true,
        };
        if !is_true {
            return Err(format!(
                "message {number} ends with {end:?} after {age:?}: {sent:?}"
            ));
        }
        Ok(())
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
        self.records.forget_acks();
        for (number, sent) in self.messages.iter_mut().enumerate() {
            sent.may_repeat = true;
            sent.may_be_lost |= !kept.contains(&number);
        }
    }

    /// A confirmed message that a consumer has yet to finish.
    pub(in crate::quic) fn unfinished(&self) -> Option<String> {
        self.messages.iter().enumerate().find_map(|(number, sent)| {
            let mut owed_to = sent.owed_to.iter().filter(|_| sent.must_stay());
            let consumer = owed_to.find(|consumer| sent.is_open_for(consumer))?;
            Some(format!(
                "{consumer} does not get message {number}: {sent:?}"
            ))
        })
    }

    /// Checks that these are all the messages of the role without consumers.
    pub(in crate::quic) fn check_vault(&self, read: &BTreeSet<usize>) -> Result<(), String> {
        for (number, sent) in self.messages.iter().enumerate() {
            if sent.order.role == VAULT && sent.must_stay() && !read.contains(&number) {
                return Err(format!(
                    "message {number} was confirmed, and is gone: {sent:?}"
                ));
            }
        }
        Ok(())
    }
}

impl Chain {
    /// `None` if the message waits for no other one.
    fn of(role: &'static str, consumer: &'static str, number: usize) -> Option<Self> {
        let is_in_order = consumer == super::AUDIT;
        let group = group_of(number).filter(|_| !is_in_order);
        (is_in_order || group.is_some()).then_some(Chain {
            role,
            consumer,
            group,
        })
    }
}

impl Sent {
    /// Whether only its consumers may make it go.
    fn must_stay(&self) -> bool {
        (self.is_confirmed || self.is_read)
            && !self.may_be_lost
            && self.order.time_to_live == super::LASTING
    }

    fn is_open_for(&self, consumer: &str) -> bool {
        self.owed_to.contains(consumer) && !self.finished.contains_key(consumer)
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
