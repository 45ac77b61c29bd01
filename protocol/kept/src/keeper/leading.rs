//! The leader: it turns queries into entries, and replies when those are committed.
//!
//! The leader serves only once it has applied all that earlier leaders may have committed, and the store has the latest format.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::Hasher as _;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;
use rolecast_membership::{May, NodeId, RoleName, Time};
use rolecast_quorum::{Entry, LogIndex, Replica, Term};
use siphasher::sip::SipHasher13;

use super::admission::Roster;
use super::clock::Clock;
use super::delays::{Delays, is_delayed_message};
use super::evicting::Evicting;
use super::leases::Reporters;
use super::peers::Peers;
use super::reading::Reads;
use super::recurring::{Pending, Recurring};
use super::scheduler::{Fetched, Scheduler};
use super::space::Refusal;
use super::transfer::missing_after;
use super::{Config, Now, Order, Output, QueryId, store_log};
use crate::command::{self, Command, ConsumerId, DEFAULT_CONSUMER};
use crate::format::Format;
use crate::message;
use crate::peer::{Relay, Report};
use crate::query::{Query, Recovery, Reply, Start, StoreOptions, Trouble};
use crate::state::role::Table;
use crate::state::{Effect, Hold, SlotId};
use crate::store::{INDEX_BYTES, Store};

/// The state that only a leader has.
pub(super) struct LeaderState {
    pub(super) term: Term,
    /// A random id of this leadership, which the stamp of each entry carries.
    pub(super) id: u32,
    /// The last index of the log when this leader was elected.
    ready_at: LogIndex,
    /// The store's clock; `None` until `ready_at` is committed.
    pub(super) clock: Option<Clock>,
    /// Whether the store has an earlier format. No query is served meanwhile.
    is_upgrading: bool,
    /// Whether a [`Command::Reconfigure`] waits for its commit. Nothing may be appended after that entry.
    pub(super) is_closing: bool,
    /// Whether the next configuration removes the leader's seat. If so, the leader begins no attempts.
    pub(super) is_removed: bool,
    /// The entries that were applied since the last turn.
    pub(super) applied: Vec<(LogIndex, Effect)>,
    pub(super) proposals: BTreeMap<LogIndex, Proposal>,
    /// Whether an entry from `propose_housekeeping` waits for its commit.
    is_housekeeping_pending: bool,
    /// Whether the log had no room for the last such entry.
    is_housekeeping_refused: bool,
    pub(super) evicting: Evicting,
    /// Whether the leader has refused a batch for lack of room since the last timeout tick.
    pub(super) may_step_down: bool,
    /// The last batch that the leader has refused, for as long as that would not fit.
    pub(super) refusal: Option<Refusal>,
    /// The roles whose schedulers and waiting queries have to be looked at.
    pub(super) changed: BTreeSet<RoleName>,
    /// The consumers whose schedulers wait to select, in their order.
    pub(super) selecting: VecDeque<ConsumerId>,
    /// When a message is due next, in the store's time.
    pub(super) due_ms: Option<u64>,
    pub(super) delays: Delays,
    pub(super) schedulers: BTreeMap<ConsumerId, Scheduler>,
    pub(super) rosters: BTreeMap<ConsumerId, Roster>,
    pub(super) reads: Reads,
    pub(super) reporters: Reporters,
    pub(super) recurring: Recurring,
}

/// What follows when an entry is committed.
pub(super) enum Proposal {
    Store {
        id: QueryId,
        roles: BTreeSet<RoleName>,
        /// The batch, if it has jobs or delayed messages.
        batch: Option<Bytes>,
    },
    /// Messages were requeued.
    Revive(QueryId, RoleName),
    /// A consumer's messages from a position on are pending again.
    Rewind(QueryId, ConsumerId),
    Purge {
        id: QueryId,
        role: RoleName,
        /// The positions that are left to look at.
        left: Range<u64>,
    },
    Configure {
        id: QueryId,
        consumer: ConsumerId,
        is_changed: bool,
        reply: Reply,
    },
    /// A change that concerns no scheduler.
    Reply(QueryId, Reply),
    Forget(QueryId, ConsumerId),
    GiveUp(QueryId, RoleName, Recovery),
    Renew(QueryId, Recovery),
    Reconfigure,
    Housekeeping,
    Eviction,
    /// An entry after which nothing has to be done.
    Preliminary,
    Begin(ConsumerId, Vec<Fetched>),
    Settle(ConsumerId, Vec<u64>),
    Recur(Pending),
}

/// A batch of messages, with the sender id and the sequence number by which it is deduplicated.
struct Batch {
    sender: u64,
    number: u64,
    bytes: Bytes,
    options: StoreOptions,
}

/// A leader, with the parts of its keeper that it works on.
pub(super) struct Leader<'a> {
    pub(super) state: &'a mut LeaderState,
    pub(super) replica: &'a mut Replica<Relay>,
    pub(super) store: &'a mut Store,
    pub(super) peers: &'a Peers,
    pub(super) rng: &'a mut ChaCha8Rng,
    pub(super) outputs: &'a mut VecDeque<Output>,
    pub(super) now: Now,
    pub(super) config: Config,
    pub(super) is_repair_exhausted: bool,
    pub(super) is_leaving: bool,
}

impl LeaderState {
    pub(super) fn new(term: Term, id: u32, last_index: LogIndex) -> Self {
        LeaderState {
            term,
            id,
            ready_at: last_index,
            clock: None,
            is_upgrading: false,
            is_closing: false,
            is_removed: false,
            applied: Vec::new(),
            proposals: BTreeMap::new(),
            is_housekeeping_pending: false,
            is_housekeeping_refused: false,
            evicting: Evicting::default(),
            may_step_down: false,
            refusal: None,
            changed: BTreeSet::new(),
            selecting: VecDeque::new(),
            due_ms: None,
            delays: Delays::default(),
            schedulers: BTreeMap::new(),
            rosters: BTreeMap::new(),
            reads: Reads::default(),
            reporters: Reporters::default(),
            recurring: Recurring::default(),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.clock.is_some() && !self.is_upgrading && !self.is_closing
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let clock = self.clock.filter(|_| !self.is_upgrading)?;
        // Work is left, and a time in the past asks for another turn at once.
        let has_work =
            !self.changed.is_empty() || !self.selecting.is_empty() || self.reads.has_work;
        if has_work || !self.applied.is_empty() {
            return Some(clock.time_of(0));
        }
        // The commit of a pending entry brings the next turn, and so does the tick after a refused one.
        let delay_ms = (self.delays.next_ms()).filter(|_| self.may_stamp_at_once());
        let messages = self.due_ms.into_iter().chain(delay_ms);
        let messages = messages.map(|due_ms| clock.time_of(due_ms));
        messages.chain(self.recurring.due_at).min()
    }

    fn may_stamp_at_once(&self) -> bool {
        !self.is_housekeeping_pending && !self.is_housekeeping_refused
    }

    /// Whether a change of a consumer's settings waits for its commit.
    pub(super) fn is_configuring(&self, id: &ConsumerId) -> bool {
        let mut proposals = self.proposals.values();
        proposals.any(|proposal| {
            matches!(proposal, Proposal::Configure { consumer, is_changed: true, .. } if consumer == id)
        })
    }

    /// Fails all pending queries, and retires all consumers.
    pub(super) fn resign(self, outputs: &mut VecDeque<Output>) {
        // The next leader may still commit these entries, so their outcome is unknown.
        for proposal in self.proposals.into_values() {
            if let Proposal::Recur(pending) = &proposal {
                outputs.extend(pending.ids().map(|id| Output::Reply(id, Reply::Unknown)));
            }
            if let Proposal::Store { id, .. }
            | Proposal::Revive(id, ..)
            | Proposal::Rewind(id, ..)
            | Proposal::Purge { id, .. }
            | Proposal::Configure { id, .. }
            | Proposal::Reply(id, _)
            | Proposal::Renew(id, _)
            | Proposal::Forget(id, _)
            | Proposal::GiveUp(id, ..) = proposal
            {
                outputs.push_back(Output::Reply(id, Reply::Unknown));
            }
        }
        let unavailable = |id| Output::Reply(id, Reply::Unavailable(Trouble::Electing));
        outputs.extend(
            self.reads
                .into_ids()
                .chain(self.reporters.into_ids())
                .chain(self.recurring.into_ids())
                .chain(self.schedulers.values().flat_map(Scheduler::long_polls))
                .map(unavailable),
        );
        let retire = |id| Output::Consumer(id, Order::Retire);
        outputs.extend(self.schedulers.into_keys().map(retire));
    }
}

impl Leader<'_> {
    pub(super) fn handle_query(
        mut self,
        id: QueryId,
        from: NodeId,
        may: &May,
        query: Query,
    ) -> io::Result<()> {
        let reply = match query {
            Query::Store {
                sender,
                number,
                batch: bytes,
                options,
            } => {
                let batch = Batch {
                    sender,
                    number,
                    bytes,
                    options,
                };
                self.store_batch(id, from, &batch)?
            }
            Query::Subscribe(consumer, settings, start) => {
                self.subscribe(id, consumer, settings, start)?
            }
            Query::Report(reports) => self.on_reports(id, from, reports),
            Query::Tune(consumer, _) | Query::RetryNow(consumer)
                if self.store.state.consumer(&consumer).is_none() =>
            {
                Some(Reply::NoConsumer)
            }
            Query::Tune(consumer, tuning) => self.tune(id, consumer, tuning)?,
            Query::RetryNow(consumer) => {
                let proposal = Proposal::Revive(id, consumer.role.clone());
                self.change(&Command::RetryNow(consumer), proposal)?
            }
            Query::CheckIn(query) => self.check_in(id, from, query)?,
            Query::Rewind(consumer, start) => self.rewind(id, consumer, start)?,
            Query::Limit(role, bytes_max) => {
                let proposal = Proposal::Reply(id, Reply::Count(1));
                self.change(&Command::Limit(role, bytes_max), proposal)?
            }
            Query::Forget(consumer) => {
                let proposal = Proposal::Forget(id, consumer.clone());
                self.change(&Command::Forget(consumer), proposal)?
            }
            Query::Revive {
                role,
                consumer,
                positions,
            } => {
                let proposal = Proposal::Revive(id, role.clone());
                let command = Command::Revive {
                    role,
                    consumer,
                    positions,
                };
                self.change(&command, proposal)?
            }
            Query::Purge(selection, scope) => self.purge(id, &selection, scope)?,
            Query::Recover { is_dry_run } => self.recover(id, is_dry_run)?,
            Query::Schedule(request) => self.state.recurring.add(id, from, may, request),
            read => self.state.reads.add(id, may, read),
        };
        self.outputs
            .extend(reply.map(|reply| Output::Reply(id, reply)));
        Ok(())
    }

    /// Proposes to store a batch. Returns the reply if it need not wait for a commit.
    fn store_batch(
        &mut self,
        id: QueryId,
        from: NodeId,
        batch: &Batch,
    ) -> io::Result<Option<Reply>> {
        let number = batch.number;
        let sender = self.bound_sender(from, batch.sender);
        let state = &self.store.state;
        if let Some(repeated) = state.repeated(sender, number) {
            return Ok(Some(match repeated {
                Effect::Stored { outcomes, .. } => self.reply_to_batch(outcomes, &[], &batch.bytes),
                effect => reply_to(effect),
            }));
        }
        let mut roles = BTreeSet::new();
        let mut needs_batch = false;
        let mut cost = batch.bytes.len() as u64;
        for item in message::items(&batch.bytes) {
            // The id is free only if the purged message has not begun. The sender tries again.
            if !batch.options.reschedules && state.is_id_in_doubt(&item) {
                return Ok(Some(Reply::Unavailable(Trouble::Busy)));
            }
            cost += INDEX_BYTES;
            self.store.budget.spend(1);
            needs_batch |= item.properties.is_job() || is_delayed_message(&item.properties);
            roles.insert(item.role);
        }
        // A full store still names the duplicates, or their sender would take them for not stored.
        if let Err(refusal) = self.admit(cost)? {
            let items = message::items(&batch.bytes);
            let known: Vec<_> = items
                .map(|item| self.store.state.original_of(&item))
                .collect();
            return Ok(Some(
                if refusal == Reply::Full
                    && !batch.options.reschedules
                    && known.iter().any(Option::is_some)
                {
                    self.reply_with_repeats(known, &batch.bytes)
                } else {
                    refusal
                },
            ));
        }
        let StoreOptions {
            replaces,
            reschedules,
            frees_ids,
        } = batch.options;
        if reschedules && !self.withhold_among(&batch.bytes) {
            return Ok(Some(Reply::Unavailable(Trouble::Busy)));
        }
        let command = match reschedules.then(|| self.running_among(&batch.bytes)) {
            running if frees_ids => Command::StoreFreeingIds {
                sender,
                number,
                replaces,
                running,
            },
            Some(running) => Command::Reschedule {
                sender,
                number,
                replaces,
                running,
            },
            None if replaces => Command::Replace { sender, number },
            None => Command::Store { sender, number },
        };
        let proposal = Proposal::Store {
            id,
            roles,
            batch: needs_batch.then(|| batch.bytes.clone()),
        };
        let ready = (!replaces && !reschedules).then(|| self.ready_job(&batch.bytes));
        let is_taken = self.propose(&command, &batch.bytes, proposal)?;
        if let Some(job) = ready.flatten().filter(|_| is_taken) {
            self.begin_with_storing(job)?;
        }
        Ok((!is_taken).then_some(Reply::Unavailable(Trouble::Busy)))
    }

    /// The jobs with the ids in a batch, each as its consumer and its position.
    fn jobs_among(&self, batch: &[u8]) -> impl Iterator<Item = (ConsumerId, u64)> {
        message::items(batch).filter_map(|item| {
            let position = self.store.state.position_of(&item)?;
            let consumer = ConsumerId {
                role: item.role,
                name: DEFAULT_CONSUMER.to_owned(),
            };
            Some((consumer, position))
        })
    }

    /// Briefly withholds the jobs that a batch reschedules. Returns false while it is unknown whether a worker has one of them; the sender then retries.
    fn withhold_among(&mut self, batch: &[u8]) -> bool {
        let mut is_certain = true;
        for (consumer, position) in Vec::from_iter(self.jobs_among(batch)) {
            is_certain &= self.withhold(&consumer, position);
        }
        is_certain
    }

    /// The positions of the jobs with the ids in a batch that are running and not cancelled.
    fn running_among(&self, batch: &[u8]) -> Vec<u64> {
        let running = self.jobs_among(batch).filter_map(|(consumer, position)| {
            let scheduler = self.state.schedulers.get(&consumer)?;
            let is_running = scheduler.stage_of(position)?.is_running();
            (is_running && !scheduler.is_cancelled(position)).then_some(position)
        });
        running.collect()
    }

    /// The id under which a sender's batches are deduplicated. It depends on the node that sent the query, so no node can use up another node's batch numbers.
    ///
    /// Only keepers know the hash key.
    fn bound_sender(&self, from: NodeId, claimed: u64) -> u64 {
        let key = self.store.membership().map_or(0, |own| own.group.id);
        let mut hasher = SipHasher13::new_with_keys(key, 0);
        hasher.write(from.as_bytes());
        hasher.write(&claimed.to_le_bytes());
        hasher.finish()
    }

    pub(super) fn change(
        &mut self,
        command: &Command,
        proposal: Proposal,
    ) -> io::Result<Option<Reply>> {
        let is_taken = self.propose(command, &[], proposal)?;
        Ok((!is_taken).then_some(Reply::Unavailable(Trouble::Busy)))
    }

    fn rewind(
        &mut self,
        id: QueryId,
        consumer: ConsumerId,
        start: Start,
    ) -> io::Result<Option<Reply>> {
        if self.store.state.consumer(&consumer).is_none() {
            return Ok(Some(Reply::NoConsumer));
        }
        let position = self.position_of(&consumer.role, start);
        // The outcomes that are known have to precede the rewind in the log.
        self.with_scheduler(&consumer, |leader, _, scheduler| {
            leader.propose_ends(&consumer, scheduler)
        })
        .transpose()?;
        let proposal = Proposal::Rewind(id, consumer.clone());
        self.change(&Command::Rewind(consumer, position), proposal)
    }

    /// Resolves a start to a position in a role, from the committed state.
    pub(super) fn position_of(&self, role: &RoleName, start: Start) -> u64 {
        let since_ms = match start {
            Start::Position(position) => return position,
            Start::Time(wall_ms) => Some(self.store_time_of(wall_ms)),
            Start::Age(age_ms) => Some(self.now_ms().saturating_sub(age_ms)),
            Start::New => None,
        };
        let Some(role) = self.store.state.roles.get(role) else {
            return 0;
        };
        let first = since_ms.and_then(|since_ms| {
            (role.messages.from(0)).find(|(_, slot)| slot.stored_ms >= since_ms)
        });
        first.map_or(role.next_position, |(position, _)| position)
    }

    /// While the store works, a recovery removes the messages that no keeper can read, a role at a time.
    ///
    /// When no such message is left, it begins an era. This is for a store that was restored from copies of its files, which the keepers cannot detect.
    fn recover(&mut self, id: QueryId, is_dry_run: bool) -> io::Result<Option<Reply>> {
        // A peer with another store may hold the backup that the operator means to restore.
        let own = self.store.membership().map(|own| own.group.id);
        let is_foreign = |report: &Report| {
            report.is_used() && report.group.is_some_and(|group| Some(group.id) != own)
        };
        let mut answers = (1..=self.seats()).filter_map(|seat| self.peers.report_for_seat(seat));
        if answers.any(|report| is_foreign(&report)) {
            return Ok(Some(Reply::Unavailable(Trouble::Foreign)));
        }
        let size = self.store.state.size();
        if size.missing > 0 && !self.is_repair_exhausted {
            return Ok(Some(Reply::Unavailable(Trouble::CatchingUp)));
        }
        let recovery = Recovery {
            seat: self.config.seat,
            was_stopped: false,
            messages: size.messages,
            unreadable: size.missing,
            has_gaps: false,
            lost_since_ms: None,
        };
        let ids = missing_after(&self.store.state, None);
        if is_dry_run {
            return Ok(Some(Reply::Recovery(recovery)));
        }
        let Some(role) = ids.first().map(|id| id.role.clone()) else {
            let command = Command::Renew {
                nonce: self.rng.random(),
                wall_ms: self.now.wall_ms,
            };
            return self.change(&command, Proposal::Renew(id, recovery));
        };
        let positions = ids
            .iter()
            .filter(|id| id.role == role)
            .map(|id| id.position);
        let command = Command::GiveUp(role.clone(), positions.collect());
        self.change(&command, Proposal::GiveUp(id, role, recovery))
    }

    /// Appends an entry; returns false if too much is uncommitted, the disk is full, or the configuration is being closed.
    pub(super) fn propose(
        &mut self,
        command: &Command,
        body: &[u8],
        proposal: Proposal,
    ) -> io::Result<bool> {
        let stamp = self.stamp();
        let entry = command::encode(stamp, command, body);
        let is_taken = !self.state.is_closing
            && self.store.make_room(entry.len() as u64)?
            && self.replica.append([Entry::Command(entry)]) == 1;
        if is_taken {
            if let Some(clock) = &mut self.state.clock {
                clock.on_proposed(stamp);
            }
            self.state
                .proposals
                .insert(self.replica.last_index(), proposal);
            self.state
                .applied
                .extend(store_log(self.replica, self.store));
        }
        Ok(is_taken)
    }

    pub(super) fn tick(&mut self) -> io::Result<()> {
        if self.state.is_upgrading {
            return self.propose_housekeeping();
        }
        if !self.state.is_ready() {
            return Ok(());
        }
        self.note_busy_roles();
        self.review_leases();
        self.review_pulls();
        self.retire_unused();
        if cfg!(any(debug_assertions, feature = "canaries")) {
            self.state
                .schedulers
                .values()
                .for_each(Scheduler::assert_invariants);
        }
        self.forget_old_check_ins();
        self.reconfigure()?;
        self.propose_housekeeping()?;
        self.tick_evictions()?;
        self.review_refusal();
        Ok(())
    }

    /// Marks the roles that may have work for the next turn, so that it can skip thousands of idle roles.
    fn note_busy_roles(&mut self) {
        let LeaderState {
            changed,
            schedulers,
            reads,
            ..
        } = &mut *self.state;
        let roles = self.store.state.roles.iter();
        let with_work = roles.filter(|(_, role)| role.has_work());
        changed.extend(with_work.map(|(name, _)| name.clone()));
        let busy = schedulers.iter().filter(|(_, own)| !own.is_idle());
        changed.extend(busy.map(|(id, _)| id.role.clone()));
        changed.extend(reads.awaited_roles().cloned());
    }

    /// Proposes an entry that raises the format, ends the hold, expires messages, records the time or changes the limit for ids, if one is due.
    fn propose_housekeeping(&mut self) -> io::Result<()> {
        if self.state.is_housekeeping_pending {
            return Ok(());
        }
        self.state.is_housekeeping_refused = false;
        let now_ms = self.now_ms();
        let hold = self.store.state.era.hold;
        let is_hold_over = matches!(hold, Hold::Until(until_ms) if until_ms <= now_ms);
        let command = if self.state.is_upgrading {
            Command::RaiseFormat {
                format: Format::LATEST,
                ids_max: self.config.ids_max,
            }
        } else if is_hold_over {
            Command::EndHold
        } else if self.store.state.look_for_expired(now_ms)
            || self.store.state.era.hold == Hold::Beginning
            || self.needs_stamp()
            || self.awaits_stamp_for_delay()
        {
            Command::Expire
        } else if self.store.state.records.ids_max != self.config.ids_max {
            Command::LimitIds(self.config.ids_max)
        } else {
            return Ok(());
        };
        self.state.is_housekeeping_pending = self.propose(&command, &[], Proposal::Housekeeping)?;
        self.state.is_housekeeping_refused = !self.state.is_housekeeping_pending;
        Ok(())
    }

    /// Handles the committed proposals, runs the schedulers, and answers waiting queries.
    pub(super) fn advance(&mut self) -> io::Result<()> {
        let applied = std::mem::take(&mut self.state.applied);
        if self.state.clock.is_none() {
            // This leader has proposed nothing yet, so no query waits for the effects dropped here.
            if self.store.marks().commit_index < self.state.ready_at {
                return Ok(());
            }
            self.start_clock();
            self.watch_stored_delays();
            self.state.is_upgrading = self.store.state.format < Format::LATEST;
            let roles = self.store.state.roles.keys();
            self.state.changed.extend(roles.cloned());
            self.tick()?;
        }
        for (index, effect) in applied {
            if let Some(proposal) = self.state.proposals.remove(&index) {
                self.on_committed(index, proposal, effect)?;
            }
        }
        if self.state.is_upgrading {
            return Ok(());
        }
        self.report_due();
        if self.awaits_stamp_for_delay() {
            self.propose_housekeeping()?;
        }
        self.evict_if_grown()?;
        self.run_schedules()?;
        let now_ms = self.now_ms();
        if self.state.due_ms.take_if(|due| *due <= now_ms).is_some() {
            let schedulers = self.state.schedulers.iter();
            let waiting = schedulers.filter(|(_, scheduler)| scheduler.waits_for_time());
            let roles = waiting.map(|(id, _)| id.role.clone());
            self.state.changed.extend(roles);
        }
        for role in std::mem::take(&mut self.state.changed) {
            self.schedule(&role)?;
            self.answer_waiting(&role);
        }
        self.run_selections()?;
        self.answer_reads();
        self.answer_reports();
        if self.state.is_removed {
            self.reconfigure()?;
        }
        Ok(())
    }

    fn on_committed(
        &mut self,
        index: LogIndex,
        proposal: Proposal,
        effect: Effect,
    ) -> io::Result<()> {
        let (id, reply) = match (proposal, effect) {
            (Proposal::Store { id, roles, batch }, effect) => {
                self.state.changed.extend(roles);
                let reply = match effect {
                    Effect::Stored { outcomes, replaced } => {
                        let batch = batch.unwrap_or_default();
                        self.watch_delays(&outcomes, &batch);
                        self.reply_to_batch(outcomes, &replaced, &batch)
                    }
                    effect => reply_to(effect),
                };
                (id, reply)
            }
            (Proposal::Configure { id, .. } | Proposal::Reply(id, _), Effect::Limit(limit)) => {
                (id, Reply::Limit(limit))
            }
            (Proposal::Reply(id, reply), _) => (id, reply),
            (Proposal::Revive(id, role), effect) => {
                self.rebuild_index(&role);
                (id, reply_to(effect))
            }
            (Proposal::Rewind(id, consumer), effect) => {
                self.rebuild_index(&consumer.role);
                (id, reply_to(effect))
            }
            (Proposal::Purge { id, role, left }, effect) => {
                self.state.changed.insert(role);
                match effect {
                    Effect::Count(count) => (id, Reply::Purged(count, left)),
                    effect => (id, reply_to(effect)),
                }
            }
            (
                Proposal::Configure {
                    id,
                    consumer,
                    is_changed,
                    reply,
                },
                _,
            ) => {
                if is_changed {
                    self.rebuild_index(&consumer.role);
                }
                self.state.changed.insert(consumer.role);
                (id, reply)
            }
            (Proposal::Forget(id, consumer), effect) => {
                // A later entry may have created the consumer again, and then it gets a fresh scheduler.
                self.retire(&consumer);
                self.state.changed.insert(consumer.role);
                (id, reply_to(effect))
            }
            (Proposal::GiveUp(id, role, recovery), _) => {
                self.state.changed.insert(role);
                (id, Reply::Recovery(recovery))
            }
            (Proposal::Renew(id, recovery), _) => {
                for consumer in Vec::from_iter(self.state.schedulers.keys().cloned()) {
                    self.rebuild_index(&consumer.role);
                }
                (id, Reply::Recovery(recovery))
            }
            (Proposal::Reconfigure, _) => {
                self.state.is_closing = false;
                self.state.is_removed = false;
                self.note_busy_roles();
                return Ok(());
            }
            (Proposal::Recur(pending), effect) => {
                let outcomes = match effect {
                    Effect::Stored { outcomes, .. } => outcomes,
                    _ => Vec::new(),
                };
                self.on_schedules_committed(pending, &outcomes);
                return Ok(());
            }
            (Proposal::Preliminary, _) => return Ok(()),
            (Proposal::Eviction, effect) => return self.on_eviction_committed(&effect),
            (Proposal::Housekeeping, effect) => return self.on_housekeeping_committed(effect),
            // The scheduler that proposed the entry has ended, and another may have the same consumer.
            (Proposal::Begin(consumer, _) | Proposal::Settle(consumer, _), _)
                if self
                    .state
                    .schedulers
                    .get(&consumer)
                    .is_none_or(|own| index <= own.created_at) =>
            {
                return Ok(());
            }
            (Proposal::Begin(consumer, fetched), _) => {
                self.on_begun(&consumer, fetched);
                return Ok(());
            }
            (Proposal::Settle(consumer, positions), _) => {
                self.on_settled(&consumer, &positions);
                return Ok(());
            }
        };
        self.outputs.push_back(Output::Reply(id, reply));
        Ok(())
    }

    fn on_housekeeping_committed(&mut self, effect: Effect) -> io::Result<()> {
        self.state.is_housekeeping_pending = false;
        if std::mem::take(&mut self.state.is_upgrading) {
            return self.tick();
        }
        self.note_busy_roles();
        let Effect::Expired {
            expiries,
            is_unfinished,
        } = effect
        else {
            return Ok(());
        };
        self.outputs
            .extend(expiries.into_iter().map(Output::Expired));
        if is_unfinished {
            self.propose_housekeeping()?;
        }
        Ok(())
    }
}

pub(super) fn message_id(role: &RoleName, position: u64) -> SlotId {
    SlotId {
        role: role.clone(),
        table: Table::Messages,
        position,
    }
}

fn reply_to(effect: Effect) -> Reply {
    match effect {
        Effect::Stored { outcomes, .. } => Reply::Stored(outcomes, Vec::new()),
        Effect::Outdated => Reply::Unknown,
        Effect::Count(count) | Effect::Evicted(count) => Reply::Count(count),
        Effect::Expired { .. } => Reply::Count(0),
        Effect::Limit(limit) => Reply::Limit(limit),
    }
}
