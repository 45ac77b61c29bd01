//! The leader: it turns queries into entries, and replies when those are committed.
//!
//! It serves only once it has applied all that earlier leaders may have committed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::ChaCha8Rng;
use rolecast_membership::{INTERNAL_PREFIX, May, NodeId, RoleName, Time};
use rolecast_quorum::{Entry, LogIndex, Replica, Term};

use super::feed::{Feed, Fetched};
use super::reading::Reads;
use super::transfer::missing_after;
use super::{Now, Output, QueryId, store_log};
use crate::command::{self, Command, ConsumerId, DEFAULT_CONSUMER, Stamp, filter_of};
use crate::message::{self, is_valid_batch};
use crate::peer::{Peers, Relay};
use crate::query::{Query, Recovery, Reply, Trouble};
use crate::state::role::Table;
use crate::state::{Effect, REMOVED_MAX, SlotId};
use crate::store::{INDEX_BYTES, Store};

/// How much one step of a purge reads to compare headers.
const PURGE_READ_BYTES: usize = 4 << 20;
/// How old a peer's report may be when it is read, after a slow network and a stalled disk.
const REPORT_AGE_MS_MAX: u64 = 10_000;

/// The state that only a leader has.
pub(super) struct Leading {
    pub(super) term: Term,
    /// What it stamps its entries with.
    id: u32,
    /// Its last index when it began to lead.
    ready_at: LogIndex,
    /// The store's time at a moment of the monotonic clock, once the leader serves.
    origin: Option<(Time, u64)>,
    /// The entries that were applied since the last turn.
    pub(super) applied: Vec<(LogIndex, Effect)>,
    proposals: BTreeMap<LogIndex, Proposal>,
    is_expiring: bool,
    /// The roles whose feeds and waiting queries have to be looked at.
    pub(super) changed: BTreeSet<RoleName>,
    /// When a message is due next, in the store's time.
    pub(super) due_ms: Option<u64>,
    pub(super) feeds: BTreeMap<ConsumerId, Feed>,
    pub(super) reads: Reads,
}

/// What follows when an entry is committed.
pub(super) enum Proposal {
    Store(QueryId, BTreeSet<RoleName>),
    /// A change after which the role's feeds start over. A purge has the positions that are left.
    Change(QueryId, RoleName, Option<Range<u64>>),
    Reconfigure(QueryId, ConsumerId),
    Forget(QueryId, ConsumerId),
    GiveUp(QueryId, RoleName, Recovery),
    Expire,
    Begin(ConsumerId, Vec<Fetched>),
    Settle(ConsumerId, Vec<u64>),
}

/// A leader, with the parts of its keeper that it works on.
pub(super) struct Lead<'a> {
    pub(super) leading: &'a mut Leading,
    pub(super) replica: &'a mut Replica<Relay>,
    pub(super) store: &'a mut Store,
    pub(super) peers: &'a Peers,
    pub(super) rng: &'a mut ChaCha8Rng,
    pub(super) outputs: &'a mut VecDeque<Output>,
    pub(super) now: Now,
    pub(super) seat: u8,
    pub(super) is_repair_exhausted: bool,
}

impl Leading {
    pub(super) fn new(term: Term, id: u32, last_index: LogIndex) -> Self {
        Leading {
            term,
            id,
            ready_at: last_index,
            origin: None,
            applied: Vec::new(),
            proposals: BTreeMap::new(),
            is_expiring: false,
            changed: BTreeSet::new(),
            due_ms: None,
            feeds: BTreeMap::new(),
            reads: Reads::default(),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.origin.is_some()
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let (time, origin_ms) = self.origin?;
        if !self.changed.is_empty() || !self.applied.is_empty() {
            return Some(time);
        }
        let after_ms = self.due_ms?.saturating_sub(origin_ms);
        Some(time + Duration::from_millis(after_ms.min(1 << 42)))
    }

    /// Ends all that this leader has begun.
    pub(super) fn resign(self, outputs: &mut VecDeque<Output>) {
        for proposal in self.proposals.into_values() {
            if let Proposal::Store(id, _)
            | Proposal::Change(id, ..)
            | Proposal::Reconfigure(id, _)
            | Proposal::Forget(id, _)
            | Proposal::GiveUp(id, ..) = proposal
            {
                outputs.push_back(Output::Reply(id, Reply::Unknown));
            }
        }
        let unavailable = |id| Output::Reply(id, Reply::Unavailable(Trouble::Electing));
        outputs.extend(self.reads.into_ids().map(unavailable));
        outputs.extend(self.feeds.into_keys().map(Output::Retire));
    }
}

impl Lead<'_> {
    pub(super) fn handle_query(mut self, id: QueryId, may: &May, query: Query) -> io::Result<()> {
        let change = |role: &RoleName| Proposal::Change(id, role.clone(), None);
        let reply = match query {
            Query::Store {
                sender,
                number,
                batch,
            } => self.store_batch(id, sender, number, &batch)?,
            Query::Subscribe(consumer, settings) => {
                let before = self
                    .store
                    .state
                    .consumer(&consumer)
                    .map(|(_, it)| &it.settings);
                let proposal = match before.is_some_and(|it| it.updated(settings.clone()) != *it) {
                    true => Proposal::Reconfigure(id, consumer.clone()),
                    false => change(&consumer.role),
                };
                self.change(&Command::Subscribe(consumer, settings), proposal)?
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
                let proposal = change(&role);
                let command = Command::Revive {
                    role,
                    consumer,
                    positions,
                };
                self.change(&command, proposal)?
            }
            Query::Purge {
                role,
                positions,
                older_ms,
                conditions,
            } => self.purge(id, role, positions, older_ms, &conditions)?,
            Query::Recover { is_dry_run } => self.give_up_unreadable(id, is_dry_run)?,
            read => self.leading.reads.add(id, may, read),
        };
        self.outputs
            .extend(reply.map(|reply| Output::Reply(id, reply)));
        Ok(())
    }

    /// Like the functions below, it returns the reply if that need not wait for a commit.
    fn store_batch(
        &mut self,
        id: QueryId,
        sender: u64,
        number: u64,
        batch: &Bytes,
    ) -> io::Result<Option<Reply>> {
        if let Some(repeated) = self.store.state.repeated(sender, number) {
            return Ok(Some(reply_to(repeated)));
        }
        let (mut roles, mut cost) = (BTreeSet::new(), batch.len() as u64);
        for item in message::items(batch) {
            cost += INDEX_BYTES;
            roles.insert(item.role);
        }
        let until = self.store.log_bytes().saturating_add(cost);
        let group = self.store.membership().map(|own| own.group);
        let is_full = self.peers.reports().any(|(seat, report)| {
            report.group == group && self.peers.get(seat).log_bytes_max < until
        });
        if is_full || !self.store.admit(cost)? {
            let known = message::items(batch).map(|item| self.store.state.position_of(&item));
            let known: Vec<Option<u64>> = known.collect();
            return Ok(Some(match known.iter().any(Option::is_some) {
                true => Reply::FullWithRepeats(known),
                false => Reply::Full,
            }));
        }
        let command = Command::Store { sender, number };
        let is_taken = self.propose(&command, batch, Proposal::Store(id, roles))?;
        Ok((!is_taken).then_some(Reply::Unavailable(Trouble::Busy)))
    }

    fn change(&mut self, command: &Command, proposal: Proposal) -> io::Result<Option<Reply>> {
        let is_taken = self.propose(command, &[], proposal)?;
        Ok((!is_taken).then_some(Reply::Unavailable(Trouble::Busy)))
    }

    /// Chooses the first messages of a purge, by what is committed.
    fn purge(
        &mut self,
        id: QueryId,
        name: RoleName,
        mut left: Range<u64>,
        older_ms: u64,
        conditions: &[(String, String)],
    ) -> io::Result<Option<Reply>> {
        let Some(role) = self.store.state.roles.get(&name) else {
            return Ok(Some(Reply::Purged(0, 0..0)));
        };
        let (filter, stored_by) = (
            filter_of(conditions).unwrap_or_default(),
            self.now_ms().checked_sub(older_ms),
        );
        left.end = left.end.min(role.next_position);
        let tables = [Table::Messages, Table::Results].into_iter();
        let mut candidates = BTreeSet::new();
        for table in tables.take(if filter.is_empty() { 2 } else { 1 }) {
            let slots = role.table(table).from(left.start);
            let slots =
                slots.take_while(|(at, slot)| *at < left.end && Some(slot.stored_ms) <= stored_by);
            candidates.extend(slots.map(|(at, _)| at).take(REMOVED_MAX));
        }
        let (mut ranges, mut read_bytes): (Vec<Range<u64>>, _) = (Vec::new(), 0);
        if candidates.is_empty() {
            return Ok(Some(Reply::Purged(0, 0..0)));
        }
        for position in candidates.into_iter().take(REMOVED_MAX) {
            let before = std::mem::replace(&mut left.start, position + 1);
            if !filter.is_empty() {
                let Some(message) = self.store.read(&message_id(&name, position)) else {
                    return Ok(Some(Reply::Unavailable(Trouble::Unreadable)));
                };
                read_bytes += message.as_bytes().len() + 256;
                if !filter.accepts(&message.headers()) {
                    match read_bytes < PURGE_READ_BYTES {
                        true => continue,
                        false => break,
                    }
                }
            }
            // Between two messages there may be results, which no filter has matched.
            let may_span = filter.is_empty() || before == position;
            match ranges.last_mut() {
                Some(last) if last.end == before && may_span => last.end = position + 1,
                _ => ranges.push(position..position + 1),
            }
            if read_bytes >= PURGE_READ_BYTES {
                break;
            }
        }
        let proposal = Proposal::Change(id, name.clone(), Some(left));
        self.change(&Command::Purge(name, ranges), proposal)
    }

    /// While the store works, a recovery removes the messages that no keeper can read, a role at a time.
    fn give_up_unreadable(&mut self, id: QueryId, is_dry_run: bool) -> io::Result<Option<Reply>> {
        let size = self.store.state.size();
        if size.missing > 0 && !self.is_repair_exhausted {
            return Ok(Some(Reply::Unavailable(Trouble::CatchingUp)));
        }
        let recovery = Recovery {
            seat: self.seat,
            was_stopped: false,
            messages: size.messages,
            unreadable: size.missing,
            has_gaps: false,
            lost_since_ms: None,
        };
        let ids = missing_after(&self.store.state, None);
        let Some(role) = ids
            .first()
            .map(|id| id.role.clone())
            .filter(|_| !is_dry_run)
        else {
            return Ok(Some(Reply::Recovery(recovery)));
        };
        let positions = ids
            .iter()
            .filter(|id| id.role == role)
            .map(|id| id.position);
        let command = Command::GiveUp(role.clone(), positions.collect());
        self.change(&command, Proposal::GiveUp(id, role, recovery))
    }

    /// Appends an entry; returns false if too much is uncommitted, or the disk is full.
    pub(super) fn propose(
        &mut self,
        command: &Command,
        body: &[u8],
        proposal: Proposal,
    ) -> io::Result<bool> {
        let stamp = Stamp {
            leader: self.leading.id,
            now_ms: self.now_ms(),
            wall_ms: self.wall_ms().end,
        };
        let entry = command::encode(stamp, command, body);
        let is_taken = self.store.make_room(entry.len() as u64)?
            && self.replica.append([Entry::Command(entry)]) == 1;
        if is_taken {
            self.leading
                .proposals
                .insert(self.replica.last_index(), proposal);
            self.leading
                .applied
                .extend(store_log(self.replica, self.store));
        }
        Ok(is_taken)
    }

    pub(super) fn tick(&mut self) -> io::Result<()> {
        if self.leading.is_ready() {
            self.leading
                .changed
                .extend(self.store.state.roles.keys().cloned());
            self.expire()?;
        }
        Ok(())
    }

    fn expire(&mut self) -> io::Result<()> {
        let now_ms = self.now_ms();
        if !self.leading.is_expiring && self.store.state.has_expired(now_ms) {
            self.leading.is_expiring = self.propose(&Command::Expire, &[], Proposal::Expire)?;
        }
        Ok(())
    }

    /// Finishes what was committed, and lets the feeds and the queries go on.
    pub(super) fn advance(&mut self) -> io::Result<()> {
        let applied = std::mem::take(&mut self.leading.applied);
        if !self.leading.is_ready() {
            if self.store.marks().commit_index < self.leading.ready_at {
                return Ok(());
            }
            let Stamp {
                now_ms, wall_ms, ..
            } = self.store.state.head.stamp;
            let passed_ms = self.wall_ms().start.saturating_sub(wall_ms);
            self.leading.origin = Some((self.now.time, now_ms.saturating_add(passed_ms)));
            self.tick()?;
        }
        for (index, effect) in applied {
            if let Some(proposal) = self.leading.proposals.remove(&index) {
                self.on_committed(index, proposal, effect)?;
            }
        }
        let now_ms = self.now_ms();
        if self.leading.due_ms.take_if(|due| *due <= now_ms).is_some() {
            let roles = self.leading.feeds.keys().map(|id| id.role.clone());
            self.leading.changed.extend(roles);
        }
        for role in std::mem::take(&mut self.leading.changed) {
            self.feed(&role)?;
            self.answer_waiting(&role);
        }
        self.answer_reads();
        Ok(())
    }

    fn on_committed(
        &mut self,
        index: LogIndex,
        proposal: Proposal,
        effect: Effect,
    ) -> io::Result<()> {
        let (id, reply) = match (proposal, effect) {
            (Proposal::Store(id, roles), effect) => {
                self.leading.changed.extend(roles);
                (id, reply_to(effect))
            }
            (Proposal::Change(id, role, left), effect) => {
                self.start_over(&role);
                match (left, effect) {
                    (Some(left), Effect::Count(count)) => (id, Reply::Purged(count, left)),
                    (_, effect) => (id, reply_to(effect)),
                }
            }
            (Proposal::Reconfigure(id, consumer), effect) => {
                self.recall_all(&consumer);
                self.start_over(&consumer.role);
                (id, reply_to(effect))
            }
            (Proposal::Forget(id, consumer), effect) => {
                // A later entry may have created it again, and then it gets a fresh feed.
                if self.leading.feeds.remove(&consumer).is_some() {
                    self.outputs.push_back(Output::Retire(consumer.clone()));
                }
                self.start_over(&consumer.role);
                (id, reply_to(effect))
            }
            (Proposal::GiveUp(id, role, recovery), _) => {
                self.start_over(&role);
                (id, Reply::Recovery(recovery))
            }
            (Proposal::Expire, effect) => {
                self.leading.is_expiring = false;
                self.leading
                    .changed
                    .extend(self.store.state.roles.keys().cloned());
                self.recall(None);
                return match effect == Effect::Count(REMOVED_MAX as u64) {
                    true => self.expire(),
                    false => Ok(()),
                };
            }
            (Proposal::Begin(consumer, _) | Proposal::Settle(consumer, _), _)
                if !self
                    .leading
                    .feeds
                    .get(&consumer)
                    .is_some_and(|feed| feed.has_proposed(index)) =>
            {
                return Ok(());
            }
            (Proposal::Begin(consumer, fetched), _) => {
                self.on_begun(consumer, fetched);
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

    /// The store's time.
    pub(super) fn now_ms(&self) -> u64 {
        let (time, origin_ms) = self.leading.origin.unwrap_or((self.now.time, 0));
        origin_ms.saturating_add(self.now.time.since(time).as_millis() as u64)
    }

    /// The lower and the upper median of the keepers' wall clocks.
    ///
    /// An entry has the upper one, and the next leader compares it with the lower one. So one wrong clock cannot make messages expire.
    /// The clocks of the others seem slow by the age of their reports, which would let the store's time run ahead. So the upper one is this keeper's own if that is only a little later.
    fn wall_ms(&self) -> Range<u64> {
        let own = self.now.wall_ms;
        let mut all: Vec<u64> = self.peers.wall_clocks(self.now.time).chain([own]).collect();
        all.sort_unstable();
        let (lower, upper) = (all[(all.len() - 1) / 2], all[all.len() / 2]);
        match own.checked_sub(upper) {
            Some(..REPORT_AGE_MS_MAX) => lower..own,
            _ => lower..upper,
        }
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
        Effect::Stored(outcomes) => Reply::Stored(outcomes),
        Effect::Outdated => Reply::Unknown,
        Effect::Count(count) => Reply::Count(count),
        Effect::Limit(limit) => Reply::Limit(limit),
    }
}

/// Whether a query is well-formed, and a node with these rights may make it.
pub(super) fn is_allowed(query: &Query, from: NodeId, may: &May) -> bool {
    let is_plain = |role: &RoleName| {
        let name = role.as_str();
        !name.contains('*') && !name.starts_with(INTERNAL_PREFIX) && RoleName::new(name).is_ok()
    };
    let may_hold = |role: &RoleName| is_plain(role) && may.hold(role);
    let may_send = |role: &RoleName| is_plain(role) && may.send_to(role);
    match query {
        Query::Status | Query::Roles { .. } => true,
        Query::Store { batch, .. } => {
            let mut checked = None;
            is_valid_batch(batch, from, |role| {
                let name = DEFAULT_CONSUMER;
                let has_queue = || {
                    ConsumerId {
                        role: role.clone(),
                        name: name.to_owned(),
                    }
                    .queue()
                    .is_ok()
                };
                checked.replace(role.clone()).as_ref() == Some(role)
                    || may_send(role) && has_queue()
            })
        }
        Query::Subscribe(id, settings) => {
            may_hold(&id.role) && id.queue().is_ok() && settings.filter().is_some()
        }
        Query::Forget(id) => may_hold(&id.role) && id.queue().is_ok(),
        Query::Purge {
            role, conditions, ..
        } => may_hold(role) && filter_of(conditions).is_some(),
        Query::Revive { role, consumer, .. } => {
            may_hold(role) && consumer.as_ref().is_none_or(|name| name.len() <= 128)
        }
        Query::Last(role, key) => may_hold(role) && key.len() <= message::NAME_BYTES_MAX,
        Query::Read(role, _) | Query::Dead(role, _) => may_hold(role),
        Query::Outcome { role, .. } => may_send(role),
        Query::Recover { .. } => may.is_all(),
    }
}
