//! The leader's answers to queries that change nothing.
//!
//! Each read waits until a majority has confirmed the leader, as with Raft's ReadIndex. So it sees every write that was acknowledged before it began.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};

use rolecast_membership::{May, RoleName};
use rolecast_queue::{JobInfo, JobPhase, JobStatus, split_traceback};

use super::leading::{Leader, message_id};
use super::scheduler::{Scheduler, Turn};
use super::{Output, QueryId};
use crate::command::{ConsumerId, DEFAULT_CONSUMER};
use crate::query::{DeadLetter, Found, Outcome, Page, Query, Reply, RoleStatus, Trouble};
use crate::state::SlotId;
use crate::state::role::{Role, Table};
use crate::state::slots::Slot;
use crate::ticket::Ticket;

/// The most queries that wait.
const WAITING_MAX: usize = 16_384;
const WAIT_MS_MAX: u64 = 60_000;
/// The most items of a page, and the size at which it takes no more.
const PAGE_ITEMS: usize = 1_000;
const PAGE_BYTES: usize = 1 << 20;
const PAGE_ROLES: usize = 64;
/// A guess: the cost of a query that goes through roles, schedules or attempts.
const SEARCH_WORK: usize = 1_024;

#[derive(Default)]
pub(super) struct Reads {
    /// The queries for which no round has begun.
    fresh: Vec<Read>,
    /// The queries that wait for a majority, each with the round that confirms it.
    unconfirmed: VecDeque<(u64, Read)>,
    /// The queries that wait for an outcome.
    waiting: BTreeMap<RoleName, Vec<Waiter>>,
    waiting_count: usize,
    /// Whether confirmed queries are left for the next turn.
    pub(super) has_work: bool,
}

struct Read {
    id: QueryId,
    asked: ReadRequest,
}

enum ReadRequest {
    Query(May, Query),
    /// The reply is already known, and is valid once a majority has confirmed the leader.
    Answered(Reply),
}

struct Waiter {
    id: QueryId,
    position: u64,
    is_job: bool,
    /// Whether the result goes to the client, and not only into a status.
    fetches: bool,
    until_ms: u64,
}

impl Read {
    /// What the answer costs of a turn's budget, apart from the messages that are read for it.
    fn work(&self) -> usize {
        match self.asked {
            ReadRequest::Query(
                _,
                Query::Roles { .. }
                | Query::Schedules(_)
                | Query::Attempt { .. }
                | Query::FindJobs(..),
            ) => SEARCH_WORK,
            _ => 1,
        }
    }
}

impl Reads {
    /// Queues a read. Returns a refusal if too many reads are waiting.
    pub(super) fn add(&mut self, id: QueryId, may: &May, query: Query) -> Option<Reply> {
        if self.fresh.len() + self.unconfirmed.len() >= WAITING_MAX {
            return Some(Reply::Unavailable(Trouble::Busy));
        }
        let asked = ReadRequest::Query(may.clone(), query);
        self.fresh.push(Read { id, asked });
        None
    }

    /// Holds back the reply to a request that has turned out to change nothing.
    pub(super) fn add_reply(&mut self, id: QueryId, reply: Reply) {
        let asked = ReadRequest::Answered(reply);
        self.fresh.push(Read { id, asked });
    }

    /// The roles for whose outcomes queries wait.
    pub(super) fn awaited_roles(&self) -> impl Iterator<Item = &RoleName> {
        self.waiting.keys()
    }

    pub(super) fn into_ids(self) -> impl Iterator<Item = QueryId> {
        let unconfirmed = self.unconfirmed.into_iter().map(|(_, read)| read);
        let reads = self
            .fresh
            .into_iter()
            .chain(unconfirmed)
            .map(|read| read.id);
        reads.chain(self.waiting.into_values().flatten().map(|waiter| waiter.id))
    }
}

impl Leader<'_> {
    pub(super) fn answer_reads(&mut self) {
        let reads = &mut self.state.reads;
        if !reads.fresh.is_empty()
            && let Some(round) = self.replica.confirm()
        {
            let fresh = reads.fresh.drain(..);
            reads.unconfirmed.extend(fresh.map(|read| (round, read)));
        }
        let allowance = self.store.budget.allowance();
        loop {
            let reads = &mut self.state.reads;
            let next = reads.unconfirmed.front();
            reads.has_work = next.is_some_and(|(round, _)| *round <= self.replica.confirmed());
            if !reads.has_work || self.store.budget.has_spent(allowance) {
                return;
            }
            let (_, read) = (reads.unconfirmed.pop_front()).expect("the first query is confirmed");
            let id = read.id;
            self.store.budget.spend(read.work());
            let reply = self.answer(read);
            self.outputs
                .extend(reply.map(|reply| Output::Reply(id, reply)));
        }
    }

    /// Answers the queries for a role's outcomes that are known, or have waited long enough.
    pub(super) fn answer_waiting(&mut self, role: &RoleName) {
        let waiting = self.state.reads.waiting.remove(role).unwrap_or_default();
        self.state.reads.waiting_count -= waiting.len();
        for waiter in waiting {
            let id = waiter.id;
            let reply = self.outcome(role, waiter);
            self.outputs
                .extend(reply.map(|reply| Output::Reply(id, reply)));
        }
    }

    /// `None` if the query goes on waiting.
    fn answer(&mut self, Read { id, asked }: Read) -> Option<Reply> {
        let (may, query) = match asked {
            ReadRequest::Query(may, query) => (may, query),
            ReadRequest::Answered(reply) => return Some(reply),
        };
        Some(match query {
            Query::Read(role, from) => {
                let slots = self.role(&role).map(|role| role.messages.from(from));
                let positions = slots.into_iter().flatten().map(|(at, _)| (at, ()));
                // The extra position tells where the next page begins.
                let wanted = positions.take(PAGE_ITEMS + 1).collect();
                let page = self.page(&role, wanted, |found, ()| found);
                page.map_or_else(Reply::Unavailable, Reply::Messages)
            }
            Query::Last(role, key) => {
                let position = self.role(&role).and_then(|role| role.last(&key));
                let wanted = position.map(|at| (at, ())).into_iter().collect();
                let page = self.page(&role, wanted, |found, ()| found);
                page.map_or_else(Reply::Unavailable, Reply::Messages)
            }
            Query::Dead(role, from) => self
                .dead(&role, from)
                .map_or_else(Reply::Unavailable, Reply::Dead),
            Query::Outcome {
                role,
                position,
                stored_ms: Some(stored_ms),
                ..
            }
            | Query::Job(role, position, Some(stored_ms))
                if self.store.state.has_lost_job(&role, position, stored_ms) =>
            {
                Reply::Outcome(Outcome::Unknown)
            }
            Query::Outcome {
                role,
                position,
                is_job,
                wait_ms,
                ..
            } => {
                let until_ms = self
                    .now_ms()
                    .saturating_add(WAIT_MS_MAX.min(wait_ms.into()));
                let waiter = Waiter {
                    id,
                    position,
                    is_job,
                    fetches: true,
                    until_ms,
                };
                return self.outcome(&role, waiter);
            }
            Query::PlanPurge(selection, scope) => self.plan_purge(&selection, scope),
            Query::Roles { only, after } => self.roles(&may, only, after),
            Query::Job(role, position, _) => return self.job(id, role, position),
            Query::Attempt { secret, has_result } => self.find_attempt(&may, secret, has_result),
            Query::Jobs(consumer) => Reply::Jobs(self.jobs(&consumer)),
            Query::FindJobs(consumer, selection) => {
                Reply::FoundJobs(self.find_jobs(&consumer, &selection))
            }
            Query::Schedules(selection) => self.schedules(&may, &selection),
            _ => Reply::Refused,
        })
    }

    fn job(&mut self, id: QueryId, role: RoleName, position: u64) -> Option<Reply> {
        let name = DEFAULT_CONSUMER.to_owned();
        let consumer = ConsumerId { role, name };
        let status = self.status_of(&consumer, position);
        // This comes before the outcome, because a job runs on after its message has expired.
        if (status.as_ref()).is_some_and(|status| status.phase == JobPhase::Running) {
            return status.map(Reply::Job);
        }
        let waiter = Waiter {
            id,
            position,
            is_job: true,
            fetches: false,
            until_ms: 0,
        };
        let reply = self.outcome(&consumer.role, waiter)?;
        let mut status = match reply {
            Reply::Outcome(Outcome::Waiting) => {
                return Some(Reply::Job(status.unwrap_or_default()));
            }
            Reply::Outcome(Outcome::Expired) => JobStatus::of(JobPhase::Expired),
            Reply::Outcome(Outcome::Purged) => JobStatus::of(JobPhase::Cancelled),
            _ => return Some(reply),
        };
        let removal = self
            .role(&consumer.role)
            .and_then(|role| role.ends.removal_of(position));
        status.attempt = removal.map_or(0, |removal| removal.attempts);
        // An outcome has no field for the attempts of a job that was removed.
        Some(if status.attempt > 0 {
            Reply::Job(status)
        } else {
            reply
        })
    }

    /// The status of a message; `None` unless it is pending at this consumer, or a worker is still processing it.
    pub(super) fn status_of(&self, id: &ConsumerId, position: u64) -> Option<JobStatus> {
        let (_, consumer) = self.store.state.consumer(id)?;
        let scheduler = self.state.schedulers.get(id)?;
        let now_ms = self.now_ms();
        let status = || scheduler.status(Turn { id, now_ms }, &self.store.state, position);
        (consumer.pending.contains(position) || scheduler.is_being_processed(position)).then(status)
    }

    fn jobs(&mut self, id: &ConsumerId) -> Vec<JobInfo> {
        let scheduler = self.state.schedulers.get(id);
        let listed = scheduler.into_iter().flat_map(Scheduler::listed);
        let with_status = |position| Some((position, self.status_of(id, position)?));
        let found = listed.take(PAGE_ITEMS).filter_map(with_status).collect();
        self.describe_jobs(id, found)
    }

    /// Only the first jobs of a long list get their sender and their id, which have to be read from disk.
    pub(super) fn describe_jobs(
        &mut self,
        id: &ConsumerId,
        found: Vec<(u64, JobStatus)>,
    ) -> Vec<JobInfo> {
        let mut jobs = Vec::new();
        let mut read_bytes = 0;
        for (position, status) in found {
            let mut job = JobInfo::default();
            job.status = status;
            job.priority = self
                .role(&id.role)
                .map_or(0, |role| role.tags(position).priority);
            let ticket = Ticket {
                queue: id.role.as_str(),
                position,
                stored_ms: self.store.state.stored_ms(&id.role, position),
            };
            job.ticket = Some(ticket.to_string());
            let slot = message_id(&id.role, position);
            if read_bytes < 8 * PAGE_BYTES
                && self.store.state.slot(&slot).is_some()
                && let Ok(message) = self.store.read(&slot)
            {
                let properties = message.properties();
                read_bytes += message.as_bytes().len();
                job.origin = Some(properties.origin);
                job.name = (!properties.id.is_empty()).then(|| properties.id.to_owned());
            }
            jobs.push(job);
        }
        jobs
    }

    fn role(&self, name: &RoleName) -> Option<&Role> {
        self.store.state.roles.get(name)
    }

    /// Reads the first of these messages, and fails only if the very first is unreadable. A page ends between two positions.
    fn page<X, T>(
        &mut self,
        role: &RoleName,
        wanted: Vec<(u64, X)>,
        item: impl Fn(Found, X) -> T,
    ) -> Result<Page<T>, Trouble> {
        let now_ms = self.now_ms();
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        for (index, (position, extra)) in wanted.into_iter().enumerate() {
            let next = Some(position);
            if (index >= PAGE_ITEMS || bytes >= PAGE_BYTES) && last != next {
                return Ok(Page { items, next });
            }
            let id = message_id(role, position);
            let Some(slot) = self
                .store
                .state
                .slot(&id)
                .filter(|slot| slot.expires_ms > now_ms)
            else {
                continue;
            };
            let message = match self.store.read(&id) {
                Ok(message) => message,
                Err(trouble) if items.is_empty() => return Err(trouble),
                // The next page begins with this message, and reports the trouble if it lasts.
                Err(_) => return Ok(Page { items, next }),
            };
            bytes += message.as_bytes().len();
            last = next;
            // One message may be a dead letter at up to 64 consumers, and the page has to fit into one reply.
            if bytes <= 8 * PAGE_BYTES {
                let found = Found {
                    position,
                    age_ms: now_ms.saturating_sub(slot.stored_ms),
                    left_ms: slot.expires_ms - now_ms,
                    message,
                };
                items.push(item(found, extra));
            }
        }
        Ok(Page { items, next: None })
    }

    fn dead(&mut self, role: &RoleName, from: u64) -> Result<Page<DeadLetter>, Trouble> {
        let consumers = self.role(role).into_iter().flat_map(|role| &role.consumers);
        let all = consumers.flat_map(|(name, consumer)| {
            let dead = consumer.dead.iter_from(&from).take(PAGE_ITEMS + 2);
            dead.map(move |(at, dead)| (*at, (name.clone(), dead.clone())))
        });
        let mut wanted: Vec<_> = all.collect();
        wanted.sort_by_key(|(position, _)| *position);
        self.page(role, wanted, |found, (consumer, dead)| {
            let (reason, traceback) = split_traceback(&dead.reason);
            DeadLetter {
                found,
                consumer,
                attempts: dead.attempts,
                reason: reason.to_owned(),
                traceback: traceback.map(str::to_owned),
            }
        })
    }

    /// `None` if the query goes on waiting.
    fn outcome(&mut self, name: &RoleName, waiter: Waiter) -> Option<Reply> {
        let role = self.role(name);
        let outcome = role.map_or(Outcome::Unknown, |role| {
            role.outcome(waiter.position, waiter.is_job)
        });
        let has_result = role.is_some_and(|role| role.results.get(waiter.position).is_some());
        Some(Reply::Outcome(match outcome {
            Outcome::Waiting if self.now_ms() < waiter.until_ms => {
                let reads = &mut self.state.reads;
                if reads.waiting_count >= WAITING_MAX {
                    return Some(Reply::Unavailable(Trouble::Busy));
                }
                reads.waiting_count += 1;
                reads.waiting.entry(name.clone()).or_default().push(waiter);
                return None;
            }
            Outcome::Taken(_) if waiter.is_job && has_result => {
                let id = SlotId {
                    table: Table::Results,
                    ..message_id(name, waiter.position)
                };
                match self.store.read(&id) {
                    Ok(result) => {
                        if waiter.fetches {
                            self.on_result_fetched(name, waiter.position);
                        }
                        Outcome::Taken(Some(result))
                    }
                    Err(trouble) => return Some(Reply::Unavailable(trouble)),
                }
            }
            outcome => outcome,
        }))
    }

    fn roles(&self, may: &May, only: Option<RoleName>, after: Option<RoleName>) -> Reply {
        let bounds = match (only, after) {
            (Some(only), _) => (Bound::Included(only.clone()), Bound::Included(only)),
            (None, Some(after)) => (Bound::Excluded(after), Bound::Unbounded),
            (None, None) => (Bound::Unbounded, Bound::Unbounded),
        };
        let roles = self.store.state.roles.range::<RoleName, _>(bounds);
        let mut roles = roles.filter(|(name, role)| may.hold(name) && !role.is_empty());
        let now_ms = self.now_ms();
        let page = roles.by_ref().take(PAGE_ROLES).map(|(name, role)| {
            let (waiting, first) = role.waiting();
            let mut consumers = role.consumer_statuses(now_ms);
            for consumer in &mut consumers {
                let id = ConsumerId {
                    role: name.clone(),
                    name: consumer.name.clone(),
                };
                let scheduler = self.state.schedulers.get(&id);
                consumer.jobs = scheduler.map(Scheduler::counts).unwrap_or_default();
                if consumer.jobs.scheduled < consumer.waiting {
                    let pending = role.consumers[&consumer.name].pending.ranges();
                    consumer.overdue_ms = overdue_ms(slots_in(role, pending), now_ms);
                }
            }
            let unclaimed_ms = overdue_ms(slots_in(role, role.unclaimed().into_ranges()), now_ms);
            let overdue = consumers.iter().map(|consumer| consumer.overdue_ms);
            RoleStatus {
                overdue_ms: overdue.fold(unclaimed_ms, u64::max),
                role: name.clone(),
                messages: role.messages.count(),
                waiting,
                bytes: role.bytes(),
                evictable_bytes: role.evictable_bytes(),
                bytes_max: role.bytes_max,
                oldest_ms: role.age_ms(first, now_ms),
                next_position: role.next_position,
                keys: role.key_count(),
                consumers,
            }
        });
        let page = page.collect();
        Reply::Roles(page, roles.next().is_some())
    }
}

/// The messages at these positions.
fn slots_in(
    role: &Role,
    positions: impl Iterator<Item = Range<u64>>,
) -> impl Iterator<Item = Slot> {
    let in_range = move |range: Range<u64>| {
        let slots = role.messages.from(range.start);
        slots.take_while(move |(position, _)| *position < range.end)
    };
    positions.flat_map(in_range).map(|(_, slot)| slot)
}

/// The longest time for which one of these messages has been due. They come in the order stored, and none is due before it is stored.
fn overdue_ms(slots: impl Iterator<Item = Slot>, now_ms: u64) -> u64 {
    let mut first_due_ms = now_ms;
    for slot in slots {
        if slot.stored_ms >= first_due_ms {
            break;
        }
        first_due_ms = first_due_ms.min(slot.due_ms);
    }
    now_ms - first_due_ms
}
