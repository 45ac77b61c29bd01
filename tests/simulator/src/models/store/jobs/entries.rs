//! State checks on the queue after each committed entry.
//!
//! Every change of a job needs a cause: the entry's command, the time, or what a worker has done.
//! Above all, no attempt is closed while its worker may rely on the lease.
//!
//! Times are true times, unless they are said to be the store's.

use std::collections::BTreeMap;

use rolecast_kept::simulated::inspection::{EntryKind, RoleView, WorkView};
use rolecast_kept::{
    LeaseTerms, Message, News, SCHEDULE_HEADER, StoreOptions, TIMEOUT_HEADER, Verdict,
};
use rolecast_queue::Outcome;

use super::super::replicas::Proposal;
use super::leases::{RunId, SentReport};
use super::schedules::Schedules;
use super::{ATTEMPTS, BACK_OFF_MS, CONSUMERS, DEFAULT, Settings};

/// How long a leader waits for an attempt whose worker the log does not name, and at least for a cancelled attempt.
pub(super) const GRACE_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Entries {
    settings: Settings,
    /// The state after the last committed entry.
    pub(super) view: RoleView,
    /// Every job that was ever stored, by position.
    pub(super) jobs: BTreeMap<u64, Job>,
    pub(super) attempts: BTreeMap<RunId, Attempt>,
    /// The position of the last job with each id.
    ids: BTreeMap<String, u64>,
    schedules: Schedules,
    pub(super) is_restored: bool,
    /// When a keeper last lacked a message, or had a damaged disk. A leader passes over a job that it cannot read.
    pub(super) incomplete_ms: u64,
}

#[derive(Debug)]
pub(super) struct Job {
    serial: Option<[u8; 8]>,
    pub(super) id: String,
    pub(super) key: String,
    pub(super) group: Option<u64>,
    priority: u8,
    attempts_max: u32,
    committed_ms: u64,
    /// These three are in the store's time.
    pub(super) due_ms: u64,
    pub(super) expires_ms: u64,
    pub(super) deadline_ms: u64,
    is_purged: bool,
    is_restored: bool,
    pub(super) work: [Work; 2],
}

/// The history of one job at one consumer.
#[derive(Debug, Default)]
pub(super) struct Work {
    pub(super) is_wanted: bool,
    was_opened: bool,
    /// The highest number of an attempt that a program has begun.
    begun_number: u32,
    /// Whether a program has begun the job since it was last requeued.
    is_begun: bool,
    /// Whether a program has a result since the last rewind, and whether the store counts the job as done or dead.
    has_result: bool,
    has_ended: bool,
    rewinds: u32,
    /// When an operator last requeued the job.
    pub(super) requeued_ms: u64,
    pub(super) changed_ms: u64,
    /// The earliest time for an attempt of the first job of a group after a restore.
    held_until_ms: u64,
}

/// What the worker of an attempt has done, and what it has been promised.
#[derive(Debug, Default)]
pub(super) struct Attempt {
    pub(super) opened_ms: u64,
    /// The job's rewinds before this attempt.
    rewinds: u32,
    is_sent: bool,
    is_begun: bool,
    /// Until when the worker may rely on the attempt.
    leased_until_ms: u64,
    /// Set once the leader has to wait for the worker even if its node is gone.
    margin_ms: Option<u64>,
    is_claimed: bool,
    /// Whether the leader may end the attempt at any time: its node is gone, or the store was restored.
    is_forfeit: bool,
    pub(super) reported_ms: u64,
    cancelled_ms: Option<u64>,
    outcome: Option<Outcome>,
}

/// One committed entry.
pub(super) struct Change {
    pub(super) kind: EntryKind,
    pub(super) before: RoleView,
    pub(super) proposed_ms: u64,
    now_ms: u64,
    /// The jobs that the entry has to remove, and those of them whose attempts it has to cancel.
    removed: Vec<u64>,
    cancelled: Vec<u64>,
}

/// What clients and workers do and learn.
impl Entries {
    pub(super) fn new(settings: Settings) -> Self {
        Entries {
            settings,
            ..Entries::default()
        }
    }

    pub(super) fn on_confirmed(&self, position: u64, message: &Message) {
        let id = message.properties().id;
        let is_same = |job: &Job| {
            job.serial.as_ref() == message.payload().first_chunk() || !id.is_empty() && job.id == id
        };
        assert!(
            self.jobs.get(&position).is_some_and(is_same),
            "a job is confirmed at {position}, and is not committed there"
        );
    }

    pub(super) fn attempt_mut(&mut self, id: RunId) -> &mut Attempt {
        let attempt = self.attempts.get_mut(&id);
        attempt.unwrap_or_else(|| panic!("{id:?} is delivered, and is not committed"))
    }

    pub(super) fn on_sent(&mut self, id: RunId, terms: LeaseTerms, is_ahead: bool) {
        let lease_ms = self.settings.lease_ms;
        let job = &self.jobs[&id.1.position];
        let is_ordered = self.chain_of(id.0, job).is_some();
        let runs_once = job.attempts_max == 1;
        assert!(
            (terms.lease_ms, terms.is_ordered, terms.runs_once)
                == (lease_ms, is_ordered, runs_once)
                && (terms.is_recorded || !runs_once),
            "{terms:?} do not fit {job:?}"
        );
        assert!(!is_ahead || !terms.needs_claim(), "{job:?} is prefetched");
        let attempt = self.attempt_mut(id);
        attempt.is_sent = !is_ahead;
        if !terms.needs_claim() {
            attempt.leased_until_ms = attempt.opened_ms + lease_ms.min(GRACE_MS);
        }
    }

    /// The worker never gets the attempt, so it relies on nothing.
    pub(super) fn on_answer_lost(&mut self, id: RunId) {
        self.attempt_mut(id).leased_until_ms = 0;
    }

    pub(super) fn on_reported(&mut self, id: RunId, now_ms: u64) {
        let attempt = self.attempt_mut(id);
        attempt.is_sent = true;
        attempt.reported_ms = now_ms;
    }

    pub(super) fn on_begun(&mut self, id: RunId) {
        self.attempt_mut(id).is_begun = true;
        let is_current = self.is_current(id);
        let work = self.work_mut(id.0, id.1.position);
        work.begun_number = work.begun_number.max(id.1.number);
        work.is_begun |= is_current;
    }

    pub(super) fn on_ended(&mut self, id: RunId, outcome: &Outcome) {
        self.attempt_mut(id).outcome = Some(outcome.clone());
        let counts = self.is_current(id) || self.is_restored;
        let work = self.work_mut(id.0, id.1.position);
        work.has_result |= counts && matches!(outcome, Outcome::Done(_));
        work.is_begun &= !matches!(outcome, Outcome::Interrupted { .. });
    }

    pub(super) fn on_node_lost(&mut self, id: RunId) {
        let attempt = self.attempt_mut(id);
        attempt.is_forfeit |= attempt.margin_ms.is_none();
    }

    pub(super) fn on_verdict(&mut self, report: &SentReport, verdict: Verdict, now_ms: u64) {
        let id = report.id;
        let lease_ms = self.settings.lease_ms;
        let state = work_in(&self.view, id.0, id.1.position);
        let is_open = state.open == Some(id.1);
        let is_requeued = self.work_mut(id.0, id.1.position).requeued_ms > 0;
        let may_be_pending = is_requeued || self.is_restored || self.settings.rewinds;
        let attempt = self.attempt_mut(id);
        let is_true = match (&report.news, verdict) {
            (News::End(Outcome::Done(_)), Verdict::Accepted) => {
                !is_open && (!state.is_pending || may_be_pending)
            }
            (News::End(_), Verdict::Accepted) => !is_open,
            (news, Verdict::Accepted) => {
                attempt.on_granted(news, report.sent_ms, lease_ms);
                attempt.cancelled_ms.is_none_or(|ms| ms >= report.sent_ms)
                    && (is_open || !attempt.is_relied_on(now_ms))
            }
            (News::Renew { .. }, Verdict::Cancelled) => {
                attempt.cancelled_ms.is_some() || attempt.is_forfeit
            }
            (_, Verdict::Over) => !attempt.is_relied_on(now_ms),
            _ => true,
        };
        assert!(
            is_true,
            "{report:?} is wrongly {verdict:?}: {attempt:?}, {state:?}"
        );
    }

    /// Whether the job of an attempt has not been rewound since that attempt was opened.
    fn is_current(&self, id: RunId) -> bool {
        self.attempts[&id].rewinds == self.jobs[&id.1.position].work[id.0].rewinds
    }

    fn work_mut(&mut self, consumer: usize, position: u64) -> &mut Work {
        &mut self.jobs.get_mut(&position).expect("it was stored").work[consumer]
    }

    /// Names the jobs that run one at a time with this job, if it waits for any.
    pub(super) fn chain_of(&self, consumer: usize, job: &Job) -> Option<u64> {
        if self.settings.is_in_order(consumer) {
            Some(0)
        } else {
            job.group
        }
    }
}

/// What the log does.
impl Entries {
    /// The store begins, or goes back to a backup.
    pub(super) fn on_era(&mut self, view: RoleView, now_ms: u64) {
        self.is_restored = !self.jobs.is_empty();
        self.view = view;
        self.ids.clear();
        self.schedules = Schedules::default();
        for job in self.jobs.values_mut() {
            job.is_restored = true;
        }
        for consumer in 0..CONSUMERS.len() {
            let mut chains = Vec::new();
            let pending = all_work(&self.view, consumer).filter(|(_, state)| state.is_pending);
            for (position, state) in Vec::from_iter(pending) {
                let job = &self.jobs[&position];
                let chain = self.chain_of(consumer, job);
                if !chains.contains(&chain)
                    && job.due_ms <= self.view.now_ms
                    && state.open.is_none()
                {
                    self.work_mut(consumer, position).held_until_ms =
                        now_ms + self.settings.lease_ms;
                }
                chains.push(chain);
            }
        }
        for attempt in self.attempts.values_mut() {
            attempt.is_forfeit = true;
            attempt.cancelled_ms = None;
        }
    }

    pub(super) fn on_entry(&mut self, view: RoleView, proposal: &Proposal, now_ms: u64) {
        let mut change = Change {
            kind: EntryKind::of(&proposal.entry),
            before: std::mem::replace(&mut self.view, view),
            proposed_ms: proposal.proposed_ms,
            now_ms,
            removed: Vec::new(),
            cancelled: Vec::new(),
        };
        let mut stored = Vec::new();
        for (position, place) in self.view.messages.iter().rev() {
            if change.before.messages.contains_key(position) {
                break;
            }
            let message = Message::try_from(proposal.entry.slice(place.clone()));
            stored.insert(0, (*position, message.expect("the entry has the message")));
        }
        for (position, message) in &stored {
            self.on_stored(&mut change, *position, message);
        }
        if let EntryKind::Purge(ranges) = &change.kind {
            for range in ranges {
                for (position, job) in self.jobs.range_mut(range.clone()) {
                    job.is_purged = true;
                    change.removed.push(*position);
                    change.cancelled.push(*position);
                }
            }
        }
        self.schedules
            .on_entry(&change, &self.view, &stored, &self.jobs);
        for consumer in 0..CONSUMERS.len() {
            for position in self.touched_by(&change, consumer) {
                self.check_work(&change, consumer, position);
            }
        }
        self.check_removals(&change, stored.len());
    }

    /// The earlier jobs that an entry has changed at a consumer, or should have changed.
    fn touched_by(&self, change: &Change, consumer: usize) -> Vec<u64> {
        let mut positions = change.cancelled.clone();
        if matches!(change.kind, EntryKind::Rewind(..) | EntryKind::Revive(_)) {
            positions.extend(change.before.messages.keys());
        }
        let mut after = all_work(&self.view, consumer).peekable();
        let is_earlier = |position: &u64| change.before.messages.contains_key(position);
        for before in all_work(&change.before, consumer) {
            while let Some((position, _)) = after.next_if(|own| own.0 < before.0) {
                positions.push(position);
            }
            if after.next_if(|own| own.0 == before.0) != Some(before) {
                positions.push(before.0);
            }
        }
        positions.extend(after.map(|(position, _)| position).filter(is_earlier));
        positions.sort_unstable();
        positions.dedup();
        positions
    }

    fn on_stored(&mut self, change: &mut Change, position: u64, message: &Message) {
        let job = Job::new(message, self.view.now_ms, change.now_ms);
        let options = match change.kind {
            EntryKind::Store(options) => options,
            _ => StoreOptions::default(),
        };
        assert!(
            self.jobs.range(position..).next().is_none(),
            "the position falls to {position}"
        );
        for (consumer, work) in job.work.iter().enumerate() {
            let is_pending = work_in(&self.view, consumer, position).is_pending;
            assert_eq!(
                is_pending, work.is_wanted,
                "consumer {consumer} and {job:?}"
            );
        }
        if options.replaces && !job.key.is_empty() {
            let earlier = change.before.messages.keys();
            change
                .removed
                .extend(earlier.filter(|at| self.jobs[at].key == job.key));
        }
        if !job.id.is_empty()
            && let Some(first) = self.ids.insert(job.id.clone(), position)
        {
            let earlier = &self.jobs[&first];
            let state = work_in(&change.before, DEFAULT, first);
            let open = state.open.filter(|_| !state.is_cancelled);
            let is_running = open
                .map(|id| &self.attempts[&(DEFAULT, id)])
                .is_some_and(|own| own.is_begun && own.is_relied_on(change.now_ms));
            let has_ended =
                earlier.work[DEFAULT].has_ended && !earlier.is_purged && earlier.key.is_empty();
            let is_unused =
                earlier.is_purged && earlier.work.iter().all(|own| own.begun_number == 0);
            assert!(
                is_unused || options.reschedules && !is_running && !has_ended,
                "job {position} takes the id of job {first}: {earlier:?}"
            );
            change.removed.push(first);
            change.cancelled.push(first);
        }
        self.jobs.insert(position, job);
    }

    fn check_removals(&self, change: &Change, stored: usize) {
        let view = &self.view;
        for position in &change.removed {
            assert!(
                !view.messages.contains_key(position),
                "{:?} leaves job {position}",
                change.kind
            );
        }
        if view.messages.len() != change.before.messages.len() + stored {
            for position in change
                .before
                .messages
                .keys()
                .filter(|at| !view.messages.contains_key(at))
            {
                let job = &self.jobs[position];
                let mut later = self.jobs.range(position + 1..);
                let is_last_value =
                    !job.key.is_empty() && !later.any(|(_, other)| other.key == job.key);
                assert!(
                    !is_last_value || self.may_be_evicted(change, *position),
                    "the last job of a key is removed: {job:?}"
                );
                let yields = matches!(change.kind, EntryKind::PurgeFinished | EntryKind::Evict);
                assert!(
                    yields || self.may_be_evicted(change, *position),
                    "{:?} removes history before its room is needed: {job:?}",
                    change.kind
                );
            }
        }
        let may_drop_results = matches!(
            change.kind,
            EntryKind::PurgeFinished | EntryKind::Evict | EntryKind::Rewind(..)
        );
        if view.results.len() < change.before.results.len() && !may_drop_results {
            for position in change.before.results.difference(&view.results) {
                assert!(
                    self.may_be_evicted(change, *position),
                    "the result of job {position} is removed early"
                );
            }
        }
    }

    fn may_be_evicted(&self, change: &Change, position: u64) -> bool {
        change.removed.contains(&position) || self.jobs[&position].expires_ms <= self.view.now_ms
    }

    /// Checks what an entry has done to one job at one consumer.
    fn check_work(&mut self, change: &Change, consumer: usize, position: u64) {
        let before = work_in(&change.before, consumer, position);
        let after = work_in(&self.view, consumer, position);
        if let Err(what) = self.follow_work(change, consumer, position, before, after) {
            let attempt = before.open.map(|id| &self.attempts[&(consumer, id)]);
            panic!(
                "{what}: at {} ms of the store, {:?} takes job {position} at {} from {before:?} to {after:?}; {attempt:?}, {:?}, {:?}",
                self.view.now_ms,
                change.kind,
                CONSUMERS[consumer],
                self.jobs[&position],
                self.settings
            );
        }
    }

    fn follow_work(
        &mut self,
        change: &Change,
        consumer: usize,
        position: u64,
        before: WorkView,
        after: WorkView,
    ) -> Checked {
        let is_stored = self.view.messages.contains_key(&position);
        let is_evicted = !is_stored && self.may_be_evicted(change, position);
        let is_rewound = is_stored
            && matches!(&change.kind, EntryKind::Rewind(name, from) if name == CONSUMERS[consumer] && *from <= position);
        let is_revived = before.is_dead
            && matches!(&change.kind, EntryKind::Revive(range) if range.contains(&position));
        let is_overdue =
            consumer == DEFAULT && self.jobs[&position].deadline_ms <= self.view.now_ms;
        let work = self.work_mut(consumer, position);
        work.changed_ms = change.now_ms;
        if change.kind == EntryKind::RetryNow || !after.is_pending {
            work.held_until_ms = 0;
        }
        if is_rewound || is_revived {
            work.requeued_ms = change.now_ms;
            work.rewinds += u32::from(is_rewound);
            work.has_result &= !is_rewound;
            work.is_begun = false;
            work.has_ended = false;
            let failures = if before.is_pending {
                before.failures
            } else {
                0
            };
            return require(
                after.is_pending
                    && !after.is_dead
                    && after.failures == failures
                    && after.open == before.open,
                "a job is not requeued",
            );
        }
        let ends = before.is_pending && !after.is_pending && !is_evicted;
        work.has_ended |= ends;
        let job = &self.jobs[&position];
        let work = &job.work[consumer];
        require(
            before.is_pending || !after.is_pending,
            "an ended job is pending again",
        )?;
        require(
            !before.is_dead || after.is_dead || is_evicted,
            "a dead letter is lost",
        )?;
        if ends && !after.is_dead {
            require(
                work.has_result || !work.is_wanted || job.is_restored && work.begun_number > 0,
                "a job is done without a result",
            )?;
            require(
                consumer != DEFAULT || self.view.results.contains(&position),
                "a result is not stored",
            )?;
        }
        match (before.open, after.open) {
            (None, Some(id)) => return self.on_opened(change, (consumer, id), before),
            (Some(id), None) => return self.check_closed(change, (consumer, id), before, after),
            (Some(id), Some(next)) => {
                let has_to_stop =
                    ends || change.cancelled.contains(&position) || before.is_cancelled;
                let may_stop = has_to_stop || is_overdue || work.has_result || self.is_restored;
                require(id == next, "a job has two attempts")?;
                require(
                    after.is_cancelled || !has_to_stop,
                    "an attempt is not cancelled",
                )?;
                require(
                    !after.is_cancelled || may_stop,
                    "an attempt is cancelled without a cause",
                )?;
                if after.is_cancelled {
                    self.attempt_mut((consumer, id))
                        .cancelled_ms
                        .get_or_insert(change.now_ms);
                }
            }
            (None, None) => {}
        }
        require(
            !ends
                || !after.is_dead
                || is_overdue
                || self.jobs[&position].is_restored && self.jobs[&position].attempts_max == 1,
            "a job is given up without a cause",
        )?;
        require(
            !after.is_pending
                || after.failures == before.failures
                    && (after.due_ms >= before.due_ms || change.kind == EntryKind::RetryNow),
            "a job's retries change without a cause",
        )
    }

    fn on_opened(&mut self, change: &Change, id: RunId, before: WorkView) -> Checked {
        let consumer = id.0;
        let position = id.1.position;
        let job = &self.jobs[&position];
        let work = &job.work[consumer];
        let store_ms = self.view.now_ms;
        require(work.is_wanted, "the filter leaves a job out")?;
        require(
            (job.due_ms.max(before.due_ms)..job.expires_ms).contains(&store_ms),
            "a job is not due, or has expired",
        )?;
        require(
            id.1.number > work.begun_number,
            "the number of an attempt repeats",
        )?;
        require(
            job.attempts_max > 1 || !work.is_begun || work.requeued_ms > 0,
            "a job with one attempt gets another",
        )?;
        let chain = self.chain_of(consumer, job);
        let reads_all = self.incomplete_ms + 1_000 < change.proposed_ms;
        for (at, state) in all_work(&self.view, consumer).filter(|(at, _)| *at != position) {
            let other = &self.jobs[&at];
            let own = &other.work[consumer];
            // The leader has chosen from the state that was committed when it proposed the entry.
            let waits = state.is_pending
                && state.open.is_none()
                && own.is_wanted
                && other.expires_ms > store_ms
                && other.committed_ms.max(own.requeued_ms) < change.proposed_ms;
            let other_chain = self.chain_of(consumer, other);
            if chain.is_some() && other_chain == chain {
                require(state.open.is_none(), "a group has two open attempts")?;
                require(
                    !waits || at > position || other.is_restored && other.attempts_max == 1,
                    "a job overtakes its group",
                )?;
            } else if reads_all
                && waits
                && other_chain.is_none()
                && !work.was_opened
                && !own.was_opened
            {
                // A job with an id may be withheld, because it is about to be rescheduled.
                let is_ready =
                    other.due_ms <= store_ms && other.id.is_empty() && !other.is_restored;
                require(
                    !is_ready || (other.priority, position) < (job.priority, at),
                    "a job overtakes a more urgent one",
                )?;
            }
        }
        // An attempt that the backup lacks may still be running.
        require(
            chain.is_none() || change.now_ms >= work.held_until_ms,
            "a group does not wait after a restore",
        )?;
        let attempt = Attempt {
            opened_ms: change.now_ms,
            rewinds: work.rewinds,
            ..Attempt::default()
        };
        self.attempts.insert(id, attempt);
        self.work_mut(consumer, position).was_opened = true;
        Ok(())
    }

    fn check_closed(
        &self,
        change: &Change,
        id: RunId,
        before: WorkView,
        after: WorkView,
    ) -> Checked {
        let attempt = &self.attempts[&id];
        let job = &self.jobs[&id.1.position];
        require(
            !attempt.is_relied_on(change.now_ms),
            "an attempt is closed while its worker relies on the lease",
        )?;
        let is_done = !after.is_pending && !after.is_dead;
        if !before.is_pending || is_done || job.is_restored {
            return Ok(());
        }
        let has_failed = after.is_dead || after.failures > before.failures;
        if before.is_cancelled || !self.is_current(id) || !attempt.is_sent {
            return require(
                !has_failed,
                "an attempt that decides nothing counts as a failure",
            );
        }
        let is_rejected = matches!(attempt.outcome, Some(Outcome::Rejected(_)));
        let is_last = before.failures + 1 >= job.attempts_max;
        require(
            !has_failed || after.is_dead == is_last || is_rejected,
            "the limit for attempts is not kept",
        )?;
        // Within the lease, only the worker's outcome can have closed the attempt.
        let is_followed = match attempt
            .outcome
            .as_ref()
            .filter(|_| attempt.is_leased(change.now_ms))
        {
            None => true,
            Some(Outcome::Done(_)) => false,
            Some(Outcome::Rejected(_)) => after.is_dead,
            Some(Outcome::Failed(_) | Outcome::Crashed(_)) => {
                let least_ms = BACK_OFF_MS << before.failures;
                let pause_ms = after.due_ms.saturating_sub(self.view.now_ms);
                after.is_dead
                    || after.failures == before.failures + 1
                        && (least_ms..=least_ms * 3 / 2).contains(&pause_ms)
            }
            Some(_) => !has_failed,
        };
        require(
            is_followed,
            "the outcome of an attempt has the wrong effect",
        )
    }
}

impl Job {
    fn new(message: &Message, store_ms: u64, committed_ms: u64) -> Self {
        let properties = message.properties();
        let options = message.job_options().expect("the queue has only jobs");
        let mut headers = properties.headers.lines();
        let timeout = headers.find_map(|line| line.strip_prefix(TIMEOUT_HEADER));
        let timeout_ms = timeout.and_then(|text| text[1..].parse::<u64>().ok());
        let due_ms = store_ms + properties.delay_ms;
        let is_audited = message.headers().get("audit") == Some("yes");
        // The first schedule allows no overlap, so its jobs are a group of their own.
        let is_exclusive = message.headers().get(SCHEDULE_HEADER) == Some(super::SCHEDULES[0].0);
        let group = properties.group().and_then(|text| text.parse().ok());
        Job {
            serial: message.payload().first_chunk().copied(),
            id: properties.id.to_owned(),
            key: properties.key.to_owned(),
            group: group.or(is_exclusive.then_some(u64::MAX)),
            priority: options.priority,
            attempts_max: options.attempts.unwrap_or(ATTEMPTS),
            committed_ms,
            due_ms,
            expires_ms: due_ms + properties.ttl_ms,
            deadline_ms: timeout_ms.map_or(u64::MAX, |ms| due_ms + ms),
            is_purged: false,
            is_restored: false,
            work: [true, is_audited].map(|is_wanted| Work {
                is_wanted,
                ..Work::default()
            }),
        }
    }
}

impl Attempt {
    /// A claim or a renewal that was sent at this time has been accepted.
    fn on_granted(&mut self, news: &News, sent_ms: u64, lease_ms: u64) {
        match *news {
            News::Claim { margin_ms, .. } => {
                self.is_claimed = true;
                self.margin_ms = Some(margin_ms);
            }
            News::Renew {
                outlives_node: true,
                ..
            } => self.margin_ms = self.margin_ms.or(Some(0)),
            _ => {}
        }
        let length_ms = if self.is_claimed {
            lease_ms
        } else {
            lease_ms.min(GRACE_MS)
        };
        let until_ms = sent_ms + length_ms + self.margin_ms.unwrap_or(0);
        self.leased_until_ms = self.leased_until_ms.max(until_ms);
    }

    fn is_leased(&self, now_ms: u64) -> bool {
        !self.is_forfeit && now_ms < self.leased_until_ms
    }

    fn is_relied_on(&self, now_ms: u64) -> bool {
        self.is_leased(now_ms) && self.outcome.is_none()
    }
}

/// The error says which rule is broken.
type Checked = Result<(), &'static str>;

fn require(holds: bool, otherwise: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(otherwise) }
}

pub(super) fn work_in(view: &RoleView, consumer: usize, position: u64) -> WorkView {
    let own = view.consumers.get(CONSUMERS[consumer]);
    own.and_then(|own| own.work.get(&position).copied())
        .unwrap_or_default()
}

pub(super) fn all_work(view: &RoleView, consumer: usize) -> impl Iterator<Item = (u64, WorkView)> {
    let own = view.consumers.get(CONSUMERS[consumer]);
    let all = own.map(|own| own.work.iter()).unwrap_or_default();
    all.map(|(position, work)| (*position, *work))
}
