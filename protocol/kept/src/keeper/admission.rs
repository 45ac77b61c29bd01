//! Which workers may take a consumer's messages.
//!
//! A worker checks in when it starts, and every few seconds after that. Its settings are applied once in each era, so a consumer comes back after a restore, but not after it was forgotten.
//! A consumer has one filter. A worker that asks for another one waits until the workers of that filter have gone, and meanwhile its own filter is in reserve.
//!
//! The driver says which nodes have a worker, since the workers of earlier releases do not check in.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rolecast_membership::NodeId;
use rolecast_quorum::LogIndex;

use super::QueryId;
use super::leading::{Lead, Proposal};
use crate::command::{Command, Conditions, ConsumerId, ConsumerSettings, is_same_filter};
use crate::query::{CheckIn, Limit, Reply, Start};
use crate::state::consumer::{RESERVED_MAX, RESERVED_MS};

/// How long a check-in is remembered.
const REMEMBERED_MS: u64 = 10_000;
/// How long it may take until the driver knows of a worker that has started.
const NEWS_MS: u64 = 1_000;
/// How long a leader that has just started may take to learn of all workers.
const LEADER_NEWS_MS: u64 = 5_000;
/// A filter stays in reserve for so long before that is renewed.
const RENEWED_AFTER_MS: u64 = RESERVED_MS / 5;

/// What the leader knows of one consumer's workers.
#[derive(Default)]
pub(super) struct Roster {
    /// The nodes that have one; `None` until the driver has said.
    nodes: Option<BTreeSet<NodeId>>,
    visits: BTreeMap<NodeId, Visit>,
    /// The last filter that was proposed, with the index of its entry.
    proposed: Option<(LogIndex, Conditions)>,
}

/// A worker's last check-in.
struct Visit {
    at_ms: u64,
    conditions: Option<Conditions>,
    standing: Standing,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Waiting,
    /// It was admitted with this check-in.
    Entering,
    Working,
}

impl Roster {
    /// Whether a worker that wants the filter `wanted` has to give way to another one.
    ///
    /// One that enters gives way to any other. One that works does so only to a worker that has asked for the current filter, and not after an operator has changed it.
    fn has_rival(&self, from: NodeId, visit: &Visit, current: &[(String, String)]) -> bool {
        let Some(nodes) = &self.nodes else {
            return visit.standing == Standing::Entering;
        };
        let newcomers = self.visits.iter().filter(|(_, other)| {
            other.standing == Standing::Entering && other.at_ms + NEWS_MS > visit.at_ms
        });
        let live = nodes.iter().chain(newcomers.map(|(node, _)| node));
        let wanted = visit.conditions.as_deref().unwrap_or_default();
        live.filter(|node| **node != from).any(|node| {
            let other = self.visits.get(node);
            let asks_for = |filter| {
                let conditions = other.and_then(|other| other.conditions.as_deref());
                conditions.is_some_and(|conditions| is_same_filter(conditions, filter))
            };
            if other.is_some_and(|other| other.standing == Standing::Waiting) {
                false
            } else if visit.standing == Standing::Entering {
                !asks_for(wanted)
            } else {
                asks_for(current)
            }
        })
    }
}

impl Lead<'_> {
    /// A number that changes with every recovery.
    pub(super) fn era(&self) -> u64 {
        let group = self.store.membership().map_or(0, |own| own.group.nonce);
        group ^ self.store.state.era.nonce
    }

    pub(super) fn set_workers(&mut self, consumer: &ConsumerId, nodes: BTreeSet<NodeId>) {
        let roster = self.leading.rosters.entry(consumer.clone()).or_default();
        roster.nodes = Some(nodes);
    }

    pub(super) fn forget_old_visits(&mut self) {
        let now_ms = self.now_ms();
        self.leading.rosters.retain(|consumer, roster| {
            (roster.visits).retain(|_, visit| visit.at_ms + REMEMBERED_MS > now_ms);
            !roster.visits.is_empty() || self.store.state.consumer(consumer).is_some()
        });
    }

    /// Creates a consumer or changes its settings, whatever its workers have asked for.
    pub(super) fn subscribe(
        &mut self,
        id: QueryId,
        consumer: ConsumerId,
        settings: ConsumerSettings,
        start: Option<Start>,
    ) -> io::Result<Option<Reply>> {
        let proposal = self.configuration(id, &consumer, &settings, Reply::Count(1));
        let command = match start {
            None => Command::Subscribe(consumer, settings),
            Some(start) => Command::Configure {
                first_position: self.position_of(&consumer.role, start),
                consumer,
                settings,
                reserves_filter: false,
            },
        };
        self.change(&command, proposal)
    }

    pub(super) fn check_in(
        &mut self,
        id: QueryId,
        from: NodeId,
        query: CheckIn,
    ) -> io::Result<Option<Reply>> {
        let era = self.era();
        let is_entering = query.is_waiting || query.era != Some(era);
        let current = self.current_filter(&query.consumer);
        if current.is_none() && !is_entering {
            return Ok(Some(Reply::Admitted(era)));
        }
        let mut visit = Visit {
            at_ms: self.now_ms(),
            conditions: query.settings.conditions.clone(),
            standing: if is_entering {
                Standing::Entering
            } else {
                Standing::Working
            },
        };
        let wanted = visit.conditions.as_deref();
        let other_filter =
            current.filter(|own| wanted.is_some_and(|new| !is_same_filter(own, new)));
        let roster = self
            .leading
            .rosters
            .entry(query.consumer.clone())
            .or_default();
        if let Some(current) = &other_filter
            && (query.has_local_rival || roster.has_rival(from, &visit, current))
        {
            visit.standing = Standing::Waiting;
        }
        let standing = visit.standing;
        // Otherwise the rival speaks for this node.
        if !(query.has_local_rival && standing == Standing::Waiting) {
            roster.visits.insert(from, visit);
        }
        match standing {
            Standing::Waiting => self.reserve(id, query),
            Standing::Entering => self.enter(id, query, other_filter.is_some()),
            Standing::Working => Ok(Some(Reply::Admitted(era))),
        }
    }

    /// The filter that a consumer has once all that was proposed is committed; `None` if it does not exist.
    fn current_filter(&self, consumer: &ConsumerId) -> Option<Conditions> {
        let roster = self.leading.rosters.get(consumer);
        match roster.and_then(|roster| roster.proposed.as_ref()) {
            Some((index, conditions)) if *index > self.store.marks().commit_index => {
                Some(conditions.clone())
            }
            _ => Some(self.store.state.consumer(consumer)?.1.conditions().to_vec()),
        }
    }

    /// Applies a worker's settings.
    fn enter(
        &mut self,
        id: QueryId,
        query: CheckIn,
        changes_filter: bool,
    ) -> io::Result<Option<Reply>> {
        let CheckIn {
            consumer, settings, ..
        } = query;
        let first_position = match query.start {
            // A worker that has outlived its consumer goes on with the messages of this era.
            Start::New | Start::Time(_) if query.era.is_some() => {
                self.store.state.era.first_position
            }
            start => self.position_of(&consumer.role, start),
        };
        // The workers of the former filter may only be restarting.
        let is_contended = query.is_waiting || self.served_ms() < LEADER_NEWS_MS;
        let conditions = settings.conditions.clone();
        let conditions = conditions.or_else(|| self.current_filter(&consumer));
        let proposal = self.configuration(id, &consumer, &settings, Reply::Admitted(self.era()));
        let command = Command::Configure {
            consumer: consumer.clone(),
            settings,
            first_position,
            reserves_filter: changes_filter && is_contended,
        };
        let refusal = self.change(&command, proposal)?;
        if refusal.is_none() {
            let roster = self.leading.rosters.entry(consumer).or_default();
            roster.proposed = Some((self.replica.last_index(), conditions.unwrap_or_default()));
        }
        Ok(refusal)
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
        Proposal::Configure {
            id,
            consumer: consumer.clone(),
            is_changed: before.is_some_and(|own| own.updated(settings.clone()) != *own),
            reply,
        }
    }
}
