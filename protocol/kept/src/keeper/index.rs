//! Which of a consumer's pending messages could start, and what the others wait for.
//!
//! The leader derives this from the state, so it is neither replicated nor stored.
//! Each indexed message is in exactly one state:
//!
//! - **queued** behind another message of its group;
//! - **paused** until its delay or its back-off is over;
//! - **ready**, in the subqueue of its priority and its restriction;
//! - or **selected**: the scheduler has taken it, and it blocks its group.
//!
//! A message with a group takes memory at every consumer that indexes it. So beyond the first ones, such messages are indexed only when the consumer needs them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rolecast_queue::{JobPhase, Restriction};

use crate::state::consumer::Consumer;
use crate::state::ranges::Ranges;
use crate::state::role::Role;
use crate::tally;

/// Messages that the same workers may take, and that are equally urgent.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subqueue {
    pub(super) restriction: Restriction,
    pub(super) priority: Reverse<u8>,
}

/// A read-only view of a consumer's messages, from the replicated state and the leader's memory.
#[derive(Clone, Copy)]
pub(super) struct ConsumerView<'a> {
    pub(super) role: &'a Role,
    pub(super) consumer: &'a Consumer,
    /// The restrictions of the messages that have failed under this leader.
    pub(super) restrictions: &'a BTreeMap<u64, Restriction>,
    pub(super) now_ms: u64,
}

/// Why a message is not due, and until when.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pause {
    pub(super) phase: JobPhase,
    pub(super) until_ms: u64,
}

#[derive(Default)]
pub(super) struct Index {
    /// Every pending message without a group below this position has been indexed.
    plain_cursor: u64,
    /// Every pending message with a group below this position has been indexed.
    group_cursor: u64,
    ready: BTreeMap<Subqueue, Ranges>,
    paused: BTreeMap<u64, Pause>,
    /// The paused messages, as pairs of due time and position.
    by_due_time: BTreeSet<(u64, u64)>,
    paused_counts: BTreeMap<JobPhase, u64>,
    /// The group of each message that has one.
    groups: BTreeMap<u64, u64>,
    /// The message at the head of each group, as pairs of group and position.
    heads: BTreeSet<(u64, u64)>,
    /// The messages that wait behind the head of their group, as pairs of group and position.
    queued: BTreeSet<(u64, u64)>,
}

impl ConsumerView<'_> {
    pub(super) fn is_in_order(&self) -> bool {
        self.consumer.settings.is_in_order == Some(true)
    }

    /// Whether the message is pending, and has not expired.
    pub(super) fn is_open(&self, position: u64) -> bool {
        let slot = self.role.messages.get(position);
        self.consumer.pending.contains(position)
            && slot.is_some_and(|slot| slot.expires_ms > self.now_ms)
    }

    /// The group of a message; `None` at an in-order consumer, where groups make no difference.
    pub(super) fn group(&self, position: u64) -> Option<u64> {
        self.role
            .tags(position)
            .group
            .filter(|_| !self.is_in_order())
    }

    /// The messages that have a group, unless groups make no difference.
    fn grouped(&self) -> Option<&Ranges> {
        (!self.is_in_order()).then_some(&self.role.tags.grouped)
    }

    pub(super) fn subqueue(&self, position: u64) -> Subqueue {
        let restriction = self.restrictions.get(&position).cloned();
        let last_failure = self.consumer.last_failures.get(&position);
        let is_suspect = last_failure.is_some_and(|last_failure| last_failure.is_suspect);
        Subqueue {
            restriction: restriction.unwrap_or_else(|| Restriction {
                is_suspect,
                // Only the former leader knew how many workers died with this message, so it is isolated.
                is_isolated: is_suspect,
                ..Restriction::default()
            }),
            priority: Reverse(self.role.tags(position).priority),
        }
    }

    /// Why a message is paused; `None` if it is due.
    pub(super) fn pause(&self, position: u64) -> Option<Pause> {
        let pause = match self.consumer.progress.get(&position) {
            Some(progress) => Pause {
                phase: JobPhase::Retrying,
                until_ms: progress.due_ms,
            },
            None => Pause {
                phase: JobPhase::Scheduled,
                until_ms: self.role.messages.get(position)?.due_ms,
            },
        };
        (pause.until_ms > self.now_ms).then_some(pause)
    }
}

impl Index {
    /// Resumes one message whose pause is over, or indexes the next one. Returns false if there is nothing to do.
    ///
    /// It indexes no message with a group once it has `grouped_max` of them, not counting the paused ones.
    pub(super) fn step(
        &mut self,
        view: ConsumerView<'_>,
        is_selected: impl Fn(u64) -> bool,
        grouped_max: usize,
    ) -> bool {
        if let Some(position) = self.next_due(view) {
            self.unpause(position);
            self.place(view, position);
            return true;
        }
        let next = match (self.next_plain(view), self.next_grouped(view, grouped_max)) {
            (plain, Some(grouped)) if plain.is_none_or(|plain| grouped < plain) => {
                self.group_cursor = grouped + 1;
                view.consumer.pending.contains(grouped).then_some(grouped)
            }
            (Some(plain), _) => {
                let skipped = view.grouped().and_then(|all| all.end_of_range_with(plain));
                self.plain_cursor = skipped.unwrap_or(plain + 1);
                skipped.is_none().then_some(plain)
            }
            (None, _) => return false,
        };
        if let Some(position) = next.filter(|position| !is_selected(*position)) {
            tally::index();
            self.insert(view, position);
        }
        true
    }

    /// The position below which the index has all that could start. `None` if it may lack a message that has to go first.
    ///
    /// Messages with a group do not count once it has `grouped_max` of them.
    pub(super) fn frontier(&self, view: ConsumerView<'_>, grouped_max: usize) -> Option<u64> {
        let next = [self.next_plain(view), self.next_grouped(view, grouped_max)];
        let frontier = next.into_iter().flatten().min().unwrap_or(u64::MAX);
        let lacks_urgent = view.role.tags.urgent.first_from(frontier).is_some();
        (!lacks_urgent && self.next_due(view).is_none()).then_some(frontier)
    }

    fn next_due(&self, view: ConsumerView<'_>) -> Option<u64> {
        let &(due_ms, position) = self.by_due_time.first()?;
        (due_ms <= view.now_ms).then_some(position)
    }

    /// Where the search for messages without a group continues.
    fn next_plain(&self, view: ConsumerView<'_>) -> Option<u64> {
        view.consumer.pending.first_from(self.plain_cursor)
    }

    /// Where the search for messages with a group continues.
    fn next_grouped(&self, view: ConsumerView<'_>, grouped_max: usize) -> Option<u64> {
        let awake = self.groups.len().saturating_sub(self.paused.len());
        let grouped = (view.grouped()).filter(|all| all.count() > 0 && awake < grouped_max)?;
        grouped.first_from(view.consumer.pending.first_from(self.group_cursor)?)
    }

    pub(super) fn grouped_count(&self) -> usize {
        self.groups.len()
    }

    /// The subqueues that have messages.
    pub(super) fn subqueues(&self) -> impl Iterator<Item = &Subqueue> {
        self.ready.keys()
    }

    /// The oldest message of a subqueue.
    pub(super) fn first_in(&self, subqueue: &Subqueue) -> Option<u64> {
        self.ready.get(subqueue)?.first_from(0)
    }

    pub(super) fn is_ready(&self, position: u64) -> bool {
        self.ready.values().any(|ready| ready.contains(position))
    }

    /// Takes the oldest message of a subqueue, if that is below `end`. The message keeps blocking its group until it is removed or put back.
    pub(super) fn take_from(&mut self, subqueue: &Subqueue, end: u64) -> Option<u64> {
        let ready = self.ready.get_mut(subqueue)?;
        let position = ready.first_from(0).filter(|first| *first < end)?;
        ready.remove(position);
        if ready.count() == 0 {
            self.ready.remove(subqueue);
        }
        Some(position)
    }

    /// Takes one message out of its subqueue, and returns whether it was ready.
    pub(super) fn take(&mut self, position: u64) -> bool {
        let mut was_ready = false;
        self.ready.retain(|_, ready| {
            was_ready |= ready.remove(position);
            ready.count() > 0
        });
        was_ready
    }

    /// Blocks a group for a message that was selected before this index was built.
    pub(super) fn hold_group(&mut self, group: u64, position: u64) {
        self.groups.insert(position, group);
        self.heads.insert((group, position));
    }

    /// Pauses a message that was taken.
    pub(super) fn pause(&mut self, position: u64, pause: Pause) {
        let before = self.paused.insert(position, pause);
        assert!(before.is_none(), "a message is in one place");
        self.by_due_time.insert((pause.until_ms, position));
        *self.paused_counts.entry(pause.phase).or_default() += 1;
    }

    /// Ends the selection of a message, and unblocks its group. The message is indexed again if it is still pending.
    pub(super) fn put_back(&mut self, view: ConsumerView<'_>, position: u64) {
        let group = self.leave_group(position);
        let cursor = match view.group(position) {
            Some(_) => self.group_cursor,
            None => self.plain_cursor,
        };
        if position < cursor && view.consumer.pending.contains(position) {
            self.insert(view, position);
        }
        self.advance_group(view, group);
    }

    /// Forgets a message that was taken, and unblocks its group.
    pub(super) fn forget_taken(&mut self, view: ConsumerView<'_>, position: u64) {
        let group = self.leave_group(position);
        self.advance_group(view, group);
    }

    /// Forgets a message, wherever it is.
    pub(super) fn remove(&mut self, view: ConsumerView<'_>, position: u64) {
        self.take(position);
        self.unpause(position);
        self.forget_taken(view, position);
    }

    /// When the next pause is over.
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.by_due_time.first().map(|(due_ms, _)| *due_ms)
    }

    pub(super) fn count_paused(&self, phase: JobPhase) -> u64 {
        self.paused_counts.get(&phase).copied().unwrap_or(0)
    }

    /// The positions of the messages that are paused in this phase, the next one first.
    pub(super) fn paused_in(&self, phase: JobPhase) -> impl Iterator<Item = u64> {
        let positions = self.by_due_time.iter().map(|(_, position)| *position);
        let positions = positions.filter(move |position| self.paused[position].phase == phase);
        positions.take(self.count_paused(phase) as usize)
    }

    /// Panics if the tables disagree, or a queued message has no head to wait for.
    pub(super) fn assert_invariants(&self) {
        assert_eq!(self.paused.len(), self.by_due_time.len());
        assert_eq!(self.groups.len(), self.heads.len() + self.queued.len());
        assert!(self.ready.values().all(|ready| ready.count() > 0));
        if let Some(&(group, _)) = self.queued.first() {
            assert!(self.has_head(group), "a group waits for no message");
        }
    }

    fn insert(&mut self, view: ConsumerView<'_>, position: u64) {
        let Some(group) = view.group(position) else {
            return self.place(view, position);
        };
        self.groups.insert(position, group);
        self.queued.insert((group, position));
        self.advance_group(view, Some(group));
    }

    /// Pauses a message that waits for no other one, or makes it ready.
    fn place(&mut self, view: ConsumerView<'_>, position: u64) {
        match view.pause(position) {
            Some(pause) => self.pause(position, pause),
            None => self
                .ready
                .entry(view.subqueue(position))
                .or_default()
                .insert(position),
        }
    }

    fn unpause(&mut self, position: u64) {
        if let Some(pause) = self.paused.remove(&position) {
            self.by_due_time.remove(&(pause.until_ms, position));
            *self.paused_counts.entry(pause.phase).or_default() -= 1;
        }
    }

    /// Removes a message from its group, and returns that group.
    fn leave_group(&mut self, position: u64) -> Option<u64> {
        let group = self.groups.remove(&position)?;
        self.heads.remove(&(group, position));
        self.queued.remove(&(group, position));
        Some(group)
    }

    /// Makes the oldest message of a group its head, unless it has one.
    fn advance_group(&mut self, view: ConsumerView<'_>, group: Option<u64>) {
        let Some(group) = group.filter(|group| !self.has_head(*group)) else {
            return;
        };
        if let Some(&next) = self.queued.range((group, 0)..=(group, u64::MAX)).next() {
            self.queued.remove(&next);
            self.heads.insert(next);
            let (_, position) = next;
            self.place(view, position);
        }
    }

    fn has_head(&self, group: u64) -> bool {
        self.heads
            .range((group, 0)..=(group, u64::MAX))
            .next()
            .is_some()
    }
}
