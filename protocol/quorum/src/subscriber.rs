//! The client that receives the ordered messages of every channel that matches a pattern.
//!
//! The subscriber cannot name channels that have not been used yet. So its long poll has a cursor in the sequence of all batches, and the leader sends the batches that match.
//! When the pattern begins, and whenever the cursor is too old, the leader also says where each matching channel resumes.
//! The subscriber compares that with the positions that it has reached, and so reports exactly what it missed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::listeners::{Cursor, LISTEN_FOR, Listen, ListenerId, Matches, Pattern, Slot, Updates};
use crate::picker::{ElectorPicker, OutgoingQuery, pause_after};
use crate::polls::{Polls, RECENT};
use crate::query::{Query, QueryReply};
use crate::receiver::{Delivery, GRACE, POSITION_MAX, TRANSIT_MIN};
use crate::reports::Reading;
use crate::state::{CHANNELS_MAX, first_position};
use crate::timing::Timing;

/// The patterns of one process.
#[derive(Debug)]
pub(crate) struct Subscriber {
    node: NodeId,
    bytes_max: u32,
    /// Followers do not serve patterns, so this picker stays with the leader.
    picker: ElectorPicker,
    patterns: BTreeMap<RoleName, Subscription>,
    pub(crate) polls: Polls,
    /// The estimated round trip of a pattern's first query.
    transit: Duration,
}

#[derive(Debug)]
struct Subscription {
    cursor: Cursor,
    /// From when on the program may have its inbox, whether or not the pattern has begun.
    held_from: Time,
    is_full: bool,
    reading: Reading,
    /// The matching channels that have had a message most recently.
    positions: BTreeMap<RoleName, Reached>,
}

/// How far a subscription has come in one channel.
#[derive(Clone, Copy, Debug)]
struct Reached {
    next: u64,
    /// The number of the batch at which it got there.
    number: u64,
}

impl Subscriber {
    pub(crate) fn new(node: NodeId, bytes_max: u32, timing: Timing) -> Self {
        Subscriber {
            node,
            bytes_max,
            picker: ElectorPicker::new(timing),
            patterns: BTreeMap::new(),
            polls: Polls::new(1),
            transit: TRANSIT_MIN,
        }
    }

    pub(crate) fn set_seats(&mut self, seats: &[u8]) {
        self.picker.set_seats(seats);
    }

    pub(crate) fn begin(&mut self, now: Time, pattern: RoleName, back: u32, held_from: Time) {
        let subscription = Subscription {
            cursor: Cursor::Start {
                back,
                overdue_ms: None,
            },
            held_from,
            is_full: false,
            reading: Reading::default(),
            positions: BTreeMap::new(),
        };
        self.patterns.insert(pattern.clone(), subscription);
        self.polls.place(now, pattern, RECENT);
    }

    pub(crate) fn end(&mut self, pattern: &RoleName) {
        self.patterns.remove(pattern);
        self.polls.remove(pattern);
    }

    pub(crate) fn set_full(&mut self, now: Time, pattern: &RoleName, is_full: bool) {
        if let Some(subscription) = self.patterns.get_mut(pattern)
            && std::mem::replace(&mut subscription.is_full, is_full)
            && !is_full
        {
            self.polls.restart(now, pattern);
            self.handle_timeout(now);
        }
    }

    pub(crate) fn is_full(&self, pattern: &RoleName) -> bool {
        self.patterns.get(pattern).is_some_and(|own| own.is_full)
    }

    pub(crate) fn set_reading(&mut self, pattern: &RoleName, reading: Reading) {
        if let Some(subscription) = self.patterns.get_mut(pattern) {
            subscription.reading = reading;
        }
    }

    /// What a report says of a pattern.
    pub(crate) fn progress(&self, pattern: &RoleName) -> Option<(Pattern, Cursor, Reading)> {
        let own = self.patterns.get(pattern)?;
        Some((pattern.clone().into(), own.cursor, own.reading))
    }

    pub(crate) fn poll_query(&mut self) -> Option<OutgoingQuery> {
        self.picker.poll_query()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let is_active = !self.patterns.is_empty() && self.picker.electors() > 0;
        self.polls.next_due().filter(|_| is_active)
    }

    /// Sends the long polls that are due.
    pub(crate) fn handle_timeout(&mut self, now: Time) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        let (polls, reads) = self.polls.with_reads();
        for poll in polls {
            if !poll.begin_if_due(now, &mut self.picker, self.transit) {
                continue;
            }
            let is_read = poll.take_reads(reads, |name| self.patterns[name].is_full);
            let all = poll.names.iter().map(|name| (name, &self.patterns[name]));
            let wanted = all.filter(|(_, subscription)| !subscription.is_full);
            let wanted = wanted.map(|(pattern, subscription)| {
                let mut cursor = subscription.cursor;
                let overdue = poll.covers_until.since(subscription.held_from);
                if let Cursor::Start { overdue_ms, .. } = &mut cursor {
                    *overdue_ms = (!overdue.is_zero()).then(|| overdue.as_millis() as u64 + 1);
                }
                (pattern.clone().into(), cursor)
            });
            let mut patterns = Vec::from_iter(wanted);
            let Some(first) = poll.queries.checked_rem(patterns.len()) else {
                continue;
            };
            patterns.rotate_left(first);
            poll.queries += 1;
            let listener = ListenerId {
                node: self.node,
                slot: Slot::Patterns(poll.index),
            };
            let mut listen = Listen {
                patterns,
                is_read,
                ..Listen::new(listener, self.bytes_max)
            };
            for name in &poll.names {
                listen.set_reading(name, self.patterns[name].reading);
            }
            let within = LISTEN_FOR + GRACE + self.picker.slack();
            poll.pending = Some(self.picker.queue_query(now, Query::Listen(listen), within));
        }
    }

    /// Handles an elector's answer; `None` if the elector was unreachable.
    pub(crate) fn handle_reply(
        &mut self,
        now: Time,
        id: u64,
        reply: Option<QueryReply>,
        deliveries: &mut VecDeque<Delivery>,
    ) {
        let Some((poll, pending)) = self.polls.take_pending(id) else {
            return;
        };
        poll.ask_at = now + pause_after(reply.as_ref());
        let mut updates = match reply {
            Some(QueryReply::Updates(updates)) => updates,
            Some(reply) => return self.picker.follow_redirect(pending.seat, &reply),
            None => return self.picker.on_timeout(now, pending.seat),
        };
        poll.ask_at = now;
        let reads = std::mem::take(&mut poll.reads);
        let mut complete = BTreeSet::new();
        for matches in std::mem::take(&mut updates.matches) {
            let pattern = matches.pattern.0.clone();
            let Some(subscription) = self.patterns.get_mut(&pattern) else {
                continue;
            };
            if let Cursor::Start { .. } = subscription.cursor {
                self.transit = TRANSIT_MIN.max(2 * now.since(pending.sent));
                // What was ordered while the query was in flight may be missing, so the next one reaches further back.
                if now > poll.covers_until.max(subscription.held_from) {
                    continue;
                }
                deliveries.push_back(Delivery::Begins(pattern.clone(), 0));
            }
            if !reads.is_empty() && matches.next >= updates.covered.end {
                complete.insert(pattern.clone());
            }
            let mut deliver = |delivery| {
                deliveries.push_back(Delivery::Match(pattern.clone(), Box::new(delivery)));
            };
            subscription.resume(&updates, &matches, &mut deliver);
            subscription.take(&updates, matches, &mut deliver);
        }
        for id in reads {
            if (self.polls.reads.get(&id)).is_some_and(|pattern| complete.contains(pattern)) {
                self.polls.end_reads(&[id]);
            }
        }
    }
}

impl Subscription {
    /// Moves each channel to where the leader says that it resumes, and reports the positions in between.
    fn resume(&mut self, updates: &Updates, matches: &Matches, deliver: &mut impl FnMut(Delivery)) {
        let generation = updates.generation;
        let used = updates.used_in_past.as_ref();
        let pattern = &matches.pattern.0;
        let first = first_position(generation);
        // From where a channel that has no entry in `positions` is lost.
        let lost_from = match self.cursor {
            Cursor::Start { .. } => matches.lost_from,
            Cursor::At { generation, .. }
                if used.is_some_and(|used| used.had_no_message_for(generation, pattern)) =>
            {
                Some(first)
            }
            Cursor::At { generation, .. } => Some(first_position(generation)),
        };
        let is_same =
            matches!(self.cursor, Cursor::At { generation: own, .. } if own == generation);
        let mut reported = BTreeMap::new();
        if !is_same {
            // An earlier generation has ended, and its last messages may have reached no holder.
            for (channel, Reached { next, .. }) in std::mem::take(&mut self.positions) {
                let end = first.max(next + 1);
                deliver(Delivery::Missed(channel.clone(), next..end));
                reported.insert(channel, end);
            }
            // The lost messages may belong to channels that this subscriber does not know.
            if let Some(from) = lost_from.filter(|from| *from < first) {
                deliver(Delivery::Missed(pattern.clone(), from..first));
            }
        }
        // The leader cannot name the channels that it has forgotten.
        if matches.begins.is_some() && lost_from.is_some() && first < updates.floor {
            deliver(Delivery::Missed(pattern.clone(), first..updates.floor));
        }
        let begins = matches.begins.iter().flatten().take(CHANNELS_MAX);
        for (channel, begin) in begins.filter(|(channel, _)| pattern.subscribes_to(channel)) {
            let begin = POSITION_MAX.min(*begin);
            let reached = self.positions.get(channel).map(|reached| reached.next);
            let next = reached.or(reported.get(channel).copied());
            let next = next.or(lost_from.map(|_| first)).unwrap_or(begin);
            if next < begin {
                deliver(Delivery::Missed(channel.clone(), next..begin));
            }
            self.reach(channel, begin.max(reached.unwrap_or(0)), matches.next);
        }
    }

    /// Records a channel's next position, and forgets idle channels well after the electors have.
    fn reach(&mut self, channel: &RoleName, next: u64, number: u64) {
        if self.positions.len() >= 2 * CHANNELS_MAX {
            let mut positions = Vec::from_iter(std::mem::take(&mut self.positions));
            positions.sort_by_key(|(_, reached)| reached.number);
            self.positions.extend(positions.drain(CHANNELS_MAX..));
        }
        self.positions
            .insert(channel.clone(), Reached { next, number });
    }

    /// Delivers the batches that are new, and advances the cursor.
    fn take(&mut self, updates: &Updates, matches: Matches, deliver: &mut impl FnMut(Delivery)) {
        let generation = updates.generation;
        let number = matches.next;
        self.cursor = Cursor::At { generation, number };
        for ordered in matches.messages {
            let reached = self.positions.get(&ordered.channel);
            let next = reached.map_or(first_position(generation), |reached| reached.next);
            // A peer may send anything.
            let is_valid = matches.pattern.0.subscribes_to(&ordered.channel)
                && ordered.batch.is_valid()
                && ordered.first < POSITION_MAX;
            if ordered.next() <= next || !is_valid {
                continue;
            }
            // The batches from the cursor on have no gap, so a jump comes from a channel that was forgotten.
            self.reach(&ordered.channel, ordered.next(), ordered.number);
            let known = next.saturating_sub(ordered.first) as u32;
            deliver(Delivery::Messages(ordered, known));
        }
    }
}
