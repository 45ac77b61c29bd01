//! Which workers may take a consumer's messages.
//!
//! A worker checks in when it starts, and every few seconds after that. Its settings are applied once in each era, so a consumer comes back after a restore, but not after it was forgotten.
//! A consumer has one filter. A worker that asks for a different filter waits until the workers of the current filter have left.
//! Meanwhile its own filter is *in reserve*: the messages that match it stay stored.
//!
//! The driver says which nodes have a worker, since a worker that stops does not check out.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rolecast_membership::NodeId;
use rolecast_quorum::LogIndex;

use super::QueryId;
use super::leading::{Leader, LeaderState, Proposal};
use crate::command::{Command, Conditions, ConsumerId, ConsumerSettings, Tuning, is_same_filter};
use crate::query::{CheckIn, Limit, Reply, Start};
use crate::state::Hold;
use crate::state::consumer::{RESERVED_MAX, RESERVED_MS};

/// How long a check-in is remembered.
const REMEMBERED_MS: u64 = 10_000;
/// How long it may take until the driver knows of a worker that has started.
const WORKER_DISCOVERY_MS: u64 = 1_000;
/// The age at which a check-in renews the reservation of a filter.
const RENEWED_AFTER_MS: u64 = RESERVED_MS / 5;

/// What the leader knows of one consumer's workers.
#[derive(Default)]
pub(super) struct Roster {
    /// The nodes that have a worker; `None` until the driver has reported them.
    nodes: Option<BTreeSet<NodeId>>,
    check_ins: BTreeMap<NodeId, LastCheckIn>,
    /// The last filter that was proposed, with the index of its entry.
    proposed: Option<(LogIndex, Conditions)>,
}

/// A worker's last check-in.
struct LastCheckIn {
    at_ms: u64,
    conditions: Option<Conditions>,
    admission: Admission,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Waiting,
    /// The worker was admitted with this check-in.
    Entering,
    Working,
}

impl Roster {
    pub(super) fn has_check_ins(&self) -> bool {
        !self.check_ins.is_empty()
    }

    /// Whether the consumer is known to have no worker.
    pub(super) fn has_no_workers(&self) -> bool {
        self.nodes.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Whether the worker with this check-in has to wait for a worker with another filter.
    ///
    /// A starting worker waits for every active worker that has not asked for the same filter.
    /// A running worker yields only to a worker that has asked for the `current` filter, so it keeps running when an operator changes the filter.
    fn has_filter_conflict(
        &self,
        from: NodeId,
        check_in: &LastCheckIn,
        current: &[(String, String)],
    ) -> bool {
        let Some(nodes) = &self.nodes else {
            return check_in.admission == Admission::Entering;
        };
        let newcomers = self.check_ins.iter().filter(|(_, other)| {
            other.admission == Admission::Entering
                && other.at_ms + WORKER_DISCOVERY_MS > check_in.at_ms
        });
        let live = nodes.iter().chain(newcomers.map(|(node, _)| node));
        let wanted = check_in.conditions.as_deref().unwrap_or_default();
        live.filter(|node| **node != from).any(|node| {
            let other = self.check_ins.get(node);
            let asks_for = |filter| {
                let conditions = other.and_then(|other| other.conditions.as_deref());
                conditions.is_some_and(|conditions| is_same_filter(conditions, filter))
            };
            if other.is_some_and(|other| other.admission == Admission::Waiting) {
                false
            } else if check_in.admission == Admission::Entering {
                !asks_for(wanted)
            } else {
                asks_for(current)
            }
        })
    }
}

impl LeaderState {
    /// The nodes that have a worker for a consumer.
    pub(super) fn nodes_with_workers(&self, consumer: &ConsumerId) -> impl Iterator<Item = NodeId> {
        let roster = self.rosters.get(consumer);
        let nodes = roster.and_then(|roster| roster.nodes.as_ref());
        nodes.into_iter().flatten().copied()
    }
}

impl Leader<'_> {
    /// A number that changes with every recovery.
    pub(super) fn era(&self) -> u64 {
        let group = self.store.membership().map_or(0, |own| own.group.nonce);
        group ^ self.store.state.era.nonce
    }

    /// Records the nodes that have a worker for a consumer, and returns the former ones.
    pub(super) fn replace_roster(
        &mut self,
        consumer: &ConsumerId,
        nodes: BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let roster = self.state.rosters.entry(consumer.clone()).or_default();
        roster.nodes.replace(nodes).unwrap_or_default()
    }

    pub(super) fn forget_old_check_ins(&mut self) {
        let now_ms = self.now_ms();
        self.state.rosters.retain(|consumer, roster| {
            (roster.check_ins).retain(|_, check_in| check_in.at_ms + REMEMBERED_MS > now_ms);
            roster.has_check_ins() || self.state.schedulers.contains_key(consumer)
        });
    }

    /// Creates a consumer or changes its settings, regardless of what its workers have asked for.
    pub(super) fn subscribe(
        &mut self,
        id: QueryId,
        consumer: ConsumerId,
        settings: ConsumerSettings,
        start: Start,
    ) -> io::Result<Option<Reply>> {
        let proposal = self.configuration(id, &consumer, &settings, Reply::Count(1));
        let command = Command::Configure {
            first_position: self.position_of(&consumer.role, start),
            consumer,
            settings,
            reserves_filter: false,
        };
        self.change(&command, proposal)
    }

    pub(super) fn tune(
        &mut self,
        id: QueryId,
        consumer: ConsumerId,
        tuning: Tuning,
    ) -> io::Result<Option<Reply>> {
        let command = Command::Tune(consumer.clone(), tuning);
        self.change(
            &command,
            Proposal::Configure {
                id,
                consumer,
                is_changed: true,
                reply: Reply::Count(1),
            },
        )
    }

    /// Whether a worker's settings wait for their commit. Until then, the consumer's filter may discard what that worker wants.
    pub(super) fn has_pending_admission(&self, consumer: &ConsumerId) -> bool {
        self.proposed_filter(consumer).is_some()
    }

    fn proposed_filter(&self, consumer: &ConsumerId) -> Option<&Conditions> {
        let (index, conditions) = self.state.rosters.get(consumer)?.proposed.as_ref()?;
        (*index > self.store.marks().commit_index).then_some(conditions)
    }

    pub(super) fn check_in(
        &mut self,
        id: QueryId,
        from: NodeId,
        mut query: CheckIn,
    ) -> io::Result<Option<Reply>> {
        let era = self.era();
        let is_new = query.is_waiting || query.era != Some(era);
        let current = self.current_filter(&query.consumer);
        if query.era == Some(era) {
            if current.is_none() {
                return Ok(Some(Reply::NoConsumer));
            }
            // The worker's settings were already applied in this era, so only its filter may be applied again.
            query.settings = ConsumerSettings {
                conditions: query.settings.conditions,
                ..ConsumerSettings::default()
            };
        }
        let wanted = query.settings.conditions.as_deref();
        let other_filter =
            current.filter(|own| wanted.is_some_and(|new| !is_same_filter(own, new)));
        let mut check_in = LastCheckIn {
            at_ms: self.now_ms(),
            conditions: query.settings.conditions.clone(),
            admission: if is_new {
                Admission::Entering
            } else {
                Admission::Working
            },
        };
        let roster = self
            .state
            .rosters
            .entry(query.consumer.clone())
            .or_default();
        if let Some(current) = &other_filter
            && (query.has_local_rival || roster.has_filter_conflict(from, &check_in, current))
        {
            check_in.admission = Admission::Waiting;
        }
        let admission = check_in.admission;
        // A waiting worker must not overwrite the check-in of the active worker on the same node.
        if !(query.has_local_rival && admission == Admission::Waiting) {
            roster.check_ins.insert(from, check_in);
        }
        if !self.state.schedulers.contains_key(&query.consumer) {
            self.state.changed.insert(query.consumer.role.clone());
        }
        match admission {
            Admission::Waiting => self.reserve(id, query),
            Admission::Entering => self.enter(id, query, other_filter),
            Admission::Working => Ok(Some(Reply::Admitted(era))),
        }
    }

    /// The filter that a consumer has once all that was proposed is committed; `None` if it does not exist.
    fn current_filter(&self, consumer: &ConsumerId) -> Option<Conditions> {
        match self.proposed_filter(consumer) {
            Some(conditions) => Some(conditions.clone()),
            None => Some(self.store.state.consumer(consumer)?.1.conditions().to_vec()),
        }
    }

    /// Applies a worker's settings. `former` is the filter that they replace.
    fn enter(
        &mut self,
        id: QueryId,
        query: CheckIn,
        former: Option<Conditions>,
    ) -> io::Result<Option<Reply>> {
        let first_position = self.first_position(&query);
        let CheckIn {
            consumer, settings, ..
        } = query;
        // The former filter stays in reserve, because its workers may only be restarting.
        // A consumer without a filter, pending messages or attempts has had no workers.
        let known = self.store.state.consumer(&consumer);
        let is_in_use = known.is_some_and(|(_, own)| {
            own.pending.count() > 0 || own.attempts.numbering.key.is_some()
        });
        let reserves_filter = (former.as_ref())
            .is_some_and(|former| !former.is_empty() || query.is_waiting || is_in_use);
        let conditions = settings.conditions.clone();
        let conditions = conditions.or_else(|| self.current_filter(&consumer));
        let proposal = self.configuration(id, &consumer, &settings, Reply::Admitted(self.era()));
        let command = Command::Configure {
            consumer: consumer.clone(),
            settings,
            first_position,
            reserves_filter,
        };
        let refusal = self.change(&command, proposal)?;
        if refusal.is_none() {
            let roster = self.state.rosters.entry(consumer).or_default();
            roster.proposed = Some((self.replica.last_index(), conditions.unwrap_or_default()));
        }
        Ok(refusal)
    }

    /// The first position of a worker's consumer. A consumer that a restore may have lost gets all messages of this era.
    fn first_position(&self, query: &CheckIn) -> u64 {
        let era = self.store.state.era;
        let asked = self.position_of(&query.consumer.role, query.start);
        match query.start {
            Start::Position(_) => asked,
            _ if query.era.is_some() => era.first_position,
            _ if era.hold != Hold::Over => asked.min(era.first_position),
            _ => asked,
        }
    }

    /// Makes sure that the messages of a waiting worker stay stored.
    fn reserve(&mut self, id: QueryId, query: CheckIn) -> io::Result<Option<Reply>> {
        let conditions = query.settings.conditions.unwrap_or_default();
        if let Some((_, consumer)) = self.store.state.consumer(&query.consumer) {
            match consumer.reservation(&conditions) {
                Some(known) if known.until_ms + RENEWED_AFTER_MS > self.now_ms() + RESERVED_MS => {
                    return Ok(Some(Reply::Wait));
                }
                None if consumer.reserved.len() >= RESERVED_MAX => {
                    return Ok(Some(Reply::Limit(Limit::Filters)));
                }
                _ => {}
            }
        }
        let command = Command::Reserve(query.consumer, conditions);
        self.change(&command, Proposal::Reply(id, Reply::Wait))
    }

    fn configuration(
        &self,
        id: QueryId,
        consumer: &ConsumerId,
        settings: &ConsumerSettings,
        reply: Reply,
    ) -> Proposal {
        let before = self.store.state.consumer(consumer);
        let before = before.map(|(_, consumer)| &consumer.settings);
        // Settings that wait for their commit may differ, though the committed ones do not.
        let follows_another = self.state.is_configuring(consumer);
        Proposal::Configure {
            id,
            consumer: consumer.clone(),
            is_changed: follows_another
                || before.is_some_and(|own| own.updated(settings.clone()) != *own),
            reply,
        }
    }
}
