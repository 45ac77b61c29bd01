//! The long polls over which a process spreads its channels, or its patterns.
//!
//! A poll is sent again whenever a name joins it. So recent names have a small poll, from which they move in batches to large ones that rarely change.
//! One further name then costs the same however many there are, and every query fits in a payload.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{RoleName, Time};

use crate::listeners::LISTEN_FOR;
use crate::picker::{ElectorPicker, PendingQuery};

/// The index of the poll that takes new names.
pub(crate) const RECENT: usize = 0;
const RECENT_MAX: usize = 32;
/// A large poll with this many names takes no more, unless all do.
const LARGE_FULL: usize = 1_024;
/// The most large polls.
const LARGE_POLLS_MAX: usize = 64;

/// Identifies a read, which fetches all that a channel or a pattern has committed so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(pub(crate) u64);

/// One of the queries that are open at the same time.
#[derive(Debug, Default)]
pub(crate) struct LongPoll {
    /// The poll's index, by which the electors tell it from the others.
    pub(crate) index: u8,
    pub(crate) names: BTreeSet<RoleName>,
    pub(crate) pending: Option<PendingQuery>,
    pub(crate) ask_at: Time,
    /// The pending query reaches back far enough if its reply arrives by this time.
    pub(crate) covers_until: Time,
    /// The number of queries so far. Each begins with another pattern, since a reply may be full before the last one.
    pub(crate) queries: usize,
    /// The reads that the pending query carries out.
    pub(crate) reads: Vec<ReadId>,
}

impl LongPoll {
    fn new(index: usize) -> Self {
        LongPoll {
            index: u8::try_from(index).expect("`LARGE_POLLS_MAX` limits the number of polls"),
            ..LongPoll::default()
        }
    }

    fn due(&self) -> Time {
        self.pending.map_or(self.ask_at, |pending| pending.due)
    }

    /// Returns whether the next query is due, and if so abandons the pending one. `transit` is the estimated round-trip time.
    pub(crate) fn begin_if_due(
        &mut self,
        now: Time,
        picker: &mut ElectorPicker,
        transit: Duration,
    ) -> bool {
        if now < self.due() {
            return false;
        }
        if let Some(pending) = self.pending.take() {
            picker.on_timeout(now, pending.seat);
        }
        self.covers_until = now + transit;
        self.ask_at = now + LISTEN_FOR;
        true
    }

    /// Lets the next query carry out the reads of its names, except for those that are paused. Returns whether there are any.
    pub(crate) fn take_reads(
        &mut self,
        all: &BTreeMap<ReadId, RoleName>,
        is_paused: impl Fn(&RoleName) -> bool,
    ) -> bool {
        let own = (all.iter()).filter(|(_, name)| self.names.contains(*name) && !is_paused(name));
        self.reads = own.map(|(id, _)| *id).collect();
        !self.reads.is_empty()
    }

    /// Replaces the open query, because its names or its elector have changed.
    pub(crate) fn restart(&mut self, now: Time) {
        self.pending = None;
        self.ask_at = now;
    }
}

#[derive(Debug)]
pub(crate) struct Polls {
    /// The fixed polls, and then the large ones.
    polls: Vec<LongPoll>,
    fixed: usize,
    /// The index of each name's poll.
    by_name: BTreeMap<RoleName, usize>,
    /// The reads that have not ended.
    pub(crate) reads: BTreeMap<ReadId, RoleName>,
}

impl Polls {
    /// This many fixed polls, of which the first is [`RECENT`].
    pub(crate) fn new(fixed: usize) -> Self {
        Polls {
            polls: (0..fixed).map(LongPoll::new).collect(),
            fixed,
            by_name: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    /// Adds a name to a fixed poll, or moves it there.
    pub(crate) fn place(&mut self, now: Time, name: RoleName, index: usize) {
        self.remove(&name);
        if index == RECENT && self.polls[RECENT].names.len() >= RECENT_MAX {
            self.move_recent(now);
        }
        self.by_name.insert(name.clone(), index);
        self.polls[index].names.insert(name);
        self.polls[index].restart(now);
    }

    fn move_recent(&mut self, now: Time) {
        let large = self.fixed..self.polls.len();
        let size = |index: &usize| self.polls[*index].names.len();
        let count = large.len();
        let index = match large.min_by_key(size) {
            Some(index) if size(&index) < LARGE_FULL || count == LARGE_POLLS_MAX => index,
            _ => {
                self.polls.push(LongPoll::new(self.polls.len()));
                self.polls.len() - 1
            }
        };
        for name in std::mem::take(&mut self.polls[RECENT].names) {
            self.by_name.insert(name.clone(), index);
            self.polls[index].names.insert(name);
        }
        self.polls[index].restart(now);
    }

    pub(crate) fn remove(&mut self, name: &RoleName) {
        if let Some(index) = self.by_name.remove(name) {
            self.polls[index].names.remove(name);
        }
    }

    /// Replaces the open query of the poll that has this name.
    pub(crate) fn restart(&mut self, now: Time, name: &RoleName) {
        if let Some(&index) = self.by_name.get(name) {
            self.polls[index].restart(now);
        }
    }

    /// Has the next query for a name carry out a read, unless the name is unknown.
    pub(crate) fn begin_read(&mut self, now: Time, id: ReadId, name: RoleName) {
        if let Some(&index) = self.by_name.get(&name) {
            self.reads.insert(id, name);
            // A query that carries out reads is answered at once, and the next one takes all that have come meanwhile.
            if self.polls[index].reads.is_empty() {
                self.polls[index].restart(now);
            }
        }
    }

    /// Whether a read has yet to be answered, and its name is still polled.
    pub(crate) fn is_reading(&self, id: ReadId) -> bool {
        (self.reads.get(&id)).is_some_and(|name| self.by_name.contains_key(name))
    }

    /// The polls, and the reads from which each [takes](LongPoll::take_reads) its own.
    pub(crate) fn with_reads(&mut self) -> (&mut [LongPoll], &BTreeMap<ReadId, RoleName>) {
        (&mut self.polls, &self.reads)
    }

    pub(crate) fn end_reads(&mut self, ids: &[ReadId]) {
        for id in ids {
            self.reads.remove(id);
        }
    }

    pub(crate) fn fixed_mut(&mut self, index: usize) -> &mut LongPoll {
        &mut self.polls[index]
    }

    pub(crate) fn names(&self, index: usize) -> &BTreeSet<RoleName> {
        &self.polls[index].names
    }

    /// Whether an open query was sent at least this long ago.
    pub(crate) fn have_waited(&self, now: Time, time: Duration) -> bool {
        let mut pending = self.polls.iter().filter_map(|poll| poll.pending);
        pending.any(|pending| now.since(pending.sent) >= time)
    }

    pub(crate) fn next_due(&self) -> Option<Time> {
        self.polls.iter().map(LongPoll::due).min()
    }

    /// Takes the open query with this id out of its poll.
    pub(crate) fn take_pending(&mut self, id: u64) -> Option<(&mut LongPoll, PendingQuery)> {
        self.polls.iter_mut().find_map(|poll| {
            let pending = poll.pending.take_if(|pending| pending.id == id)?;
            Some((poll, pending))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_more_name_is_sent_with_few_others_however_many_there_are() {
        let mut polls = Polls::new(1);
        let names = 50_000;
        let mut listed = 0;
        for number in 0..names {
            let name = format!("user:{number}").parse().expect("it is valid");
            polls.place(Time::ZERO, name, RECENT);
            for poll in polls
                .polls
                .iter_mut()
                .filter(|poll| poll.ask_at == Time::ZERO)
            {
                listed += poll.names.len();
                poll.ask_at = Time::from_millis(1);
            }
        }
        assert!(listed < 2 * RECENT_MAX * names, "{listed}");
        let sizes = Vec::from_iter(polls.polls.iter().map(|poll| poll.names.len()));
        assert_eq!(sizes.iter().sum::<usize>(), names);
        assert!(sizes.iter().all(|size| *size < LARGE_FULL + RECENT_MAX));
    }
}
