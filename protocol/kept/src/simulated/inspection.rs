//! Read-only views of a keeper's log and state, for the simulator's state checks. They copy facts, and judge nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_queue::AttemptId;
use rolecast_quorum::{LogIndex, Terms};

use crate::command::{self, Command};
use crate::state::State;
use crate::state::attempts::AttemptState;
use crate::state::consumer::Consumer;
use crate::state::slots::MISSING;
use crate::{Keeper, ScheduleSkips, StoreOptions};

/// A keeper's log as it is in memory.
#[derive(Clone, Debug, Default)]
pub struct LogView {
    /// The number and the nonce of the era.
    pub era: (u64, u64),
    /// The number of seats with which the era began.
    pub first_seats: u8,
    pub directory: u64,
    /// The number of the configuration.
    pub step: u64,
    pub terms: Terms,
    pub commit_index: LogIndex,
    /// The entries after the commit index.
    pub tail: Vec<Bytes>,
    /// The number of messages and results without an intact copy.
    pub missing: u64,
}

/// A copy of the replicated state, to which a checker applies entries one by one.
#[derive(Clone, Default)]
pub struct StateCopy(State);

/// What an entry asks for, as far as the checkers care.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    Store(StoreOptions),
    Purge(Vec<Range<u64>>),
    PurgeFinished,
    Evict,
    Revive(Range<u64>),
    /// The name of a consumer, and a position.
    Rewind(String, u64),
    RetryNow,
    Schedules,
    Reconfigure,
    Other,
}

/// One role in the state, and all schedules.
#[derive(Clone, Debug, Default)]
pub struct RoleView {
    /// The store's time.
    pub now_ms: u64,
    /// For each position, where the message lies in the entry that [`StateCopy::apply`] has stored it with.
    pub messages: BTreeMap<u64, Range<usize>>,
    pub results: BTreeSet<u64>,
    pub consumers: BTreeMap<String, ConsumerView>,
    pub schedules: BTreeMap<String, ScheduleView>,
}

#[derive(Clone, Debug, Default)]
pub struct ConsumerView {
    pub is_paused: bool,
    /// The messages that are pending, dead or attempted, by position.
    pub work: BTreeMap<u64, WorkView>,
}

/// One message at one consumer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkView {
    pub is_pending: bool,
    pub is_dead: bool,
    pub failures: u32,
    /// When the back-off ends.
    pub due_ms: u64,
    pub open: Option<AttemptId>,
    /// Whether the open attempt was cancelled.
    pub is_cancelled: bool,
    /// Whether the worker of its last failed attempt has died.
    pub is_suspect: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduleView {
    /// The first millisecond that the schedule has not looked at.
    pub cursor_ms: u64,
    pub is_paused: bool,
    pub runs: u64,
    pub skips: ScheduleSkips,
}

impl LogView {
    /// `None` if the keeper's store is damaged, or belongs to no group.
    pub fn of(keeper: &Keeper) -> Option<Self> {
        let store = keeper.store();
        let group = store
            .membership()
            .filter(|_| store.damage().is_none())?
            .group;
        Some(LogView {
            era: (group.era, group.nonce),
            first_seats: group.seats,
            directory: store.directory().0,
            step: store.step(),
            terms: store.terms,
            commit_index: store.marks().commit_index,
            tail: store.tail().cloned().collect(),
            missing: store
                .state
                .tables()
                .map(|(_, _, slots)| slots.missing())
                .sum(),
        })
    }

    pub fn last_index(&self) -> LogIndex {
        self.commit_index + self.tail.len() as u64
    }
}

impl EntryKind {
    pub fn of(entry: &[u8]) -> Self {
        let store = |replaces, reschedules| {
            EntryKind::Store(StoreOptions {
                replaces,
                reschedules,
                frees_ids: false,
            })
        };
        match command::decode(entry).map(|(_, command, _)| command) {
            Some(Command::Store { .. }) => store(false, false),
            Some(Command::Replace { .. }) => store(true, false),
            Some(Command::Reschedule { replaces, .. }) => store(replaces, true),
            Some(Command::StoreFreeingIds {
                replaces, running, ..
            }) => store(replaces, running.is_some()),
            Some(Command::Purge(_, ranges)) => EntryKind::Purge(ranges),
            Some(Command::PurgeFinished(..)) => EntryKind::PurgeFinished,
            Some(Command::Evict { .. }) => EntryKind::Evict,
            Some(Command::Revive { positions, .. }) => EntryKind::Revive(positions),
            Some(Command::Rewind(id, position)) => EntryKind::Rewind(id.name, position),
            Some(Command::RetryNow(_)) => EntryKind::RetryNow,
            Some(Command::Recur(_)) => EntryKind::Schedules,
            Some(Command::Reconfigure(_)) => EntryKind::Reconfigure,
            _ => EntryKind::Other,
        }
    }
}

impl StateCopy {
    pub fn of(keeper: &Keeper) -> Self {
        StateCopy(keeper.store().state.clone())
    }

    pub fn apply(&mut self, entry: &[u8]) {
        self.0.apply(entry, 0);
        self.0.forget_removed();
    }

    /// The store's time.
    pub fn now_ms(&self) -> u64 {
        self.0.head.stamp.now_ms
    }

    /// The directories in the seats from 1 on; empty before the first configuration.
    pub fn members(&self) -> Vec<u64> {
        let all = self.0.members.iter().flat_map(|own| own.directories());
        all.map(|directory| directory.0).collect()
    }

    /// Whether this state has a message or a result of which a keeper misses its copy.
    pub fn has_any_missed_by(&self, keeper: &Keeper) -> bool {
        keeper.store().state.tables().any(|(name, table, slots)| {
            let own = self.0.roles.get(name).map(|role| role.table(table));
            let mut missed = slots.from(0).filter(|(_, slot)| slot.address == MISSING);
            missed.any(|(position, _)| own.is_some_and(|own| own.get(position).is_some()))
        })
    }

    /// The state that a keeper gets from a snapshot of this one.
    pub fn through_snapshot(&self) -> Self {
        let mut copy = State::default();
        for piece in self.0.clone().into_pieces(true) {
            let bytes = postcard::to_vec(&piece).expect("writing to a Vec cannot fail");
            copy.add(postcard::from_bytes(&bytes).expect("a piece decodes"));
        }
        StateCopy(copy)
    }

    /// Every replicated field and every derived index, as text. Unlike a fingerprint, it does not depend on what a snapshot includes.
    pub fn dump(&self) -> String {
        let mut state = self.0.clone();
        state.forget_removed();
        for role in state.roles.values_mut() {
            for slots in [&mut role.messages, &mut role.results] {
                slots.relocate_all(|_, _| 0);
                slots.refresh(u64::MAX);
            }
        }
        format!("{state:?}")
    }

    pub fn role(&self, name: &RoleName) -> RoleView {
        let mut view = RoleView {
            now_ms: self.now_ms(),
            ..RoleView::default()
        };
        for (name, schedule) in &self.0.schedules.by_name {
            let progress = &schedule.progress;
            let own = ScheduleView {
                cursor_ms: progress.cursor_ms,
                is_paused: progress.is_paused,
                runs: progress.runs,
                skips: progress.skips,
            };
            view.schedules.insert(name.to_string(), own);
        }
        let Some(role) = self.0.roles.get(name) else {
            return view;
        };
        for (position, slot) in role.messages.from(0) {
            let start = slot.address as usize;
            view.messages
                .insert(position, start..start.saturating_add(slot.bytes as usize));
        }
        view.results
            .extend(role.results.from(0).map(|(position, _)| position));
        for (name, consumer) in &role.consumers {
            view.consumers
                .insert(name.clone(), ConsumerView::of(consumer));
        }
        view
    }
}

impl ConsumerView {
    fn of(consumer: &Consumer) -> Self {
        let mut work = BTreeMap::<u64, WorkView>::new();
        for position in consumer.pending.ranges().flatten() {
            work.entry(position).or_default().is_pending = true;
        }
        for &position in consumer.dead.keys() {
            work.entry(position).or_default().is_dead = true;
        }
        for &(position, progress) in consumer.progress.iter() {
            let own = work.entry(position).or_default();
            own.failures = progress.failures;
            own.due_ms = progress.due_ms;
            let last_failure = consumer.last_failures.get(&position);
            own.is_suspect = last_failure.is_some_and(|failure| failure.is_suspect);
        }
        for (&position, open) in &consumer.attempts.open {
            let own = work.entry(position).or_default();
            own.open = Some(open.id);
            own.is_cancelled = open.state == AttemptState::Cancelled;
        }
        ConsumerView {
            is_paused: consumer.is_paused(),
            work,
        }
    }
}
