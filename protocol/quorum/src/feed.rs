//! The ordered messages that an elector serves to listeners.

use std::collections::BTreeMap;

use rolecast_membership::{RoleName, Time};

use crate::ages::Moment;
use crate::canary::planted;
use crate::catch_up::{CatchUpProgress, CatchUpQuery, CatchUpReply};
use crate::elector::QueryId;
use crate::history::{self, History};
use crate::holders::{Holder, Holders, SILENCE_MAX};
use crate::listeners::{Cursor, Listen, ListenerId, Listeners, Matches, Pattern, Since, Updates};
use crate::reports::Report;
use crate::state::{Ordered, State, first_position};
use crate::voter::Seats;

/// A client that lags by this much gets its messages from the leader.
const FOLLOWER_LAG_BYTES_MAX: usize = 8 << 20;
/// A client that lags by at most this much may ask a follower.
const NEAR_BYTES_MAX: usize = 1 << 20;
/// The holders are reviewed after this many bytes of messages.
const REVIEW_BYTES: usize = 1 << 20;
/// The most bytes of an entry in [`Matches::begins`], besides its name.
const BEGIN_BYTES: usize = 12;
/// An answer of this many bytes takes no further messages.
pub(crate) const UPDATES_BYTES_FULL: usize = 4 << 20;

/// Tells whether an earlier generation may have ordered a message for a role or pattern after a moment.
type EarlierLoss<'a> = &'a dyn Fn(&RoleName, Moment) -> bool;

/// One elector's listeners, and the history from which it serves them.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    pub(crate) listeners: Listeners,
    /// The number of the generation to which the history belongs.
    generation: u64,
    history: History,
    /// Whether the history has started over with a batch that followed a snapshot at once, and no catch-up has begun for that.
    has_jumped: bool,
    /// Set while this elector lacks messages that others may have.
    catching_up: Option<CatchUpProgress>,
    holders: Holders,
    /// The listeners that have had their reply, and have not asked again yet.
    answered: BTreeMap<ListenerId, Answered>,
    unreviewed_bytes: usize,
}

/// A long poll that has had its reply.
#[derive(Debug)]
struct Answered {
    at: Time,
    /// The number of the first batch that was committed after the reply.
    next: u64,
    listen: Listen,
}

impl Feed {
    /// The size of the history.
    pub(crate) fn bytes(&self) -> usize {
        self.history.bytes()
    }

    /// Adds a committed batch to the history.
    pub(crate) fn push(&mut self, now: Time, ordered: Ordered) {
        self.has_jumped |= ordered.number != self.history.next();
        self.holders.on_ordered(&ordered);
        self.unreviewed_bytes += history::bytes(&ordered);
        let is_needed = |ordered: &Ordered| self.holders.need(ordered);
        self.history.push(Moment::of(now), ordered, is_needed);
        if self.unreviewed_bytes >= REVIEW_BYTES {
            self.unreviewed_bytes = 0;
            self.note_answered();
            self.holders.review(now);
        }
    }

    /// Adds a waiting client; returns its earlier query, which this one replaces.
    pub(crate) fn listen(&mut self, now: Time, id: QueryId, listen: Listen) -> Option<QueryId> {
        self.answered.remove(&listen.listener);
        self.listeners.push(now, id, listen)
    }

    /// Records the holders that a burst has caught between two polls, so that it cannot outrun them.
    fn note_answered(&mut self) {
        for Answered { at, next, listen } in self.answered.values() {
            let node = listen.listener.node;
            for name in listen.names() {
                let is_quiet = !name.is_pattern() && self.history.last_of(name) < Some(*next);
                if is_quiet || self.holders.knows(name, node) {
                    continue;
                }
                let (needs_from, lag_bytes) = if name.is_pattern() {
                    self.lag(self.history.matching(name, *next))
                } else {
                    self.lag(
                        self.history
                            .since(name, 0)
                            .filter(|own| own.number >= *next),
                    )
                };
                let holder = Holder {
                    heard_at: *at,
                    needs_from,
                    lag_bytes,
                    reading: listen.reading(name),
                    has_reported: false,
                };
                self.holders.note(name, node, holder);
            }
        }
    }

    /// Starts a catch-up from the `others` if the history has a gap, as it has after a snapshot.
    ///
    /// `ordered` is the number of the next batch in `generation`.
    pub(crate) fn detect_gap(
        &mut self,
        now: Time,
        generation: u64,
        ordered: u64,
        others: impl Iterator<Item = u8>,
    ) {
        let is_outdated = self.history.next() != ordered || self.generation != generation;
        if is_outdated {
            self.generation = generation;
            self.holders = Holders::default();
            self.answered.clear();
            self.history.begin(Moment::of(now), ordered);
        }
        if std::mem::take(&mut self.has_jumped) || is_outdated {
            let catching_up = CatchUpProgress::new(others.collect());
            self.catching_up = (ordered > 0).then_some(catching_up);
        }
    }

    /// Whether this elector is fetching messages from the others.
    pub(crate) fn is_catching_up(&self) -> bool {
        let progress = self.catching_up.as_ref();
        progress.is_some_and(CatchUpProgress::is_asking)
    }

    /// Handles a tick; returns the next catch-up query and its destination, if one is due.
    pub(crate) fn tick(&mut self, now: Time, reachable: Seats) -> Option<(u8, CatchUpQuery)> {
        self.answered
            .retain(|_, own| now.since(own.at) < SILENCE_MAX);
        self.holders.review(now);
        self.history.release(|ordered| self.holders.need(ordered));
        let catching_up = self.catching_up.as_mut()?;
        let asked = catching_up.tick(self.generation, &self.history, reachable);
        self.catching_up
            .take_if(|catching_up| catching_up.is_over());
        asked
    }

    /// Answers another elector's query for messages.
    pub(crate) fn serve_catch_up(&self, now: Time, query: CatchUpQuery) -> CatchUpReply {
        query.reply(now, self.generation, &self.history)
    }

    /// Takes another elector's messages; returns the next query and its destination.
    pub(crate) fn on_catch_up_reply(
        &mut self,
        now: Time,
        from: u8,
        reply: CatchUpReply,
    ) -> Option<(u8, CatchUpQuery)> {
        let catching_up = self.catching_up.as_mut()?;
        let next = catching_up.on_reply(now, from, reply, self.generation, &mut self.history);
        self.catching_up
            .take_if(|catching_up| catching_up.is_over());
        next
    }

    /// The number of a channel's last batch, if that is kept.
    pub(crate) fn last_batch_of(&self, channel: &RoleName) -> Option<u64> {
        self.history.last_of(channel)
    }

    /// If the senders to a channel have to wait, for how many milliseconds the holders that they wait for have read nothing.
    pub(crate) fn awaited(&self, now: Time, channel: &RoleName) -> Option<u32> {
        let has_listener = || self.listeners.want_more_of(channel);
        self.holders.awaited(now, channel, has_listener)
    }

    /// Records how far a node has read.
    pub(crate) fn on_report(&mut self, now: Time, report: &Report) {
        let holder = |(needs_from, lag_bytes), reading| Holder {
            heard_at: now,
            needs_from,
            lag_bytes,
            reading,
            has_reported: true,
        };
        for (channel, since, reading) in &report.channels {
            if let Since::Position {
                generation,
                position,
            } = *since
                && generation == self.generation
            {
                let lag = self.lag(self.history.since(channel, position));
                self.holders
                    .note(channel, report.node, holder(lag, *reading));
            }
        }
        for (Pattern(pattern), cursor, reading) in &report.patterns {
            if let Cursor::At { generation, number } = *cursor
                && generation == self.generation
            {
                let lag = self.lag(self.history.matching(pattern, number));
                self.holders
                    .note(pattern, report.node, holder(lag, *reading));
            }
        }
    }

    /// Records how far a listener lags after these updates; returns whether it has nearly caught up.
    pub(crate) fn note_sent(&mut self, now: Time, listen: Listen, updates: &Updates) -> bool {
        let mut lags = Vec::new();
        for batches in updates
            .messages
            .chunk_by(|one, next| one.channel == next.channel)
        {
            let last = &batches[batches.len() - 1];
            let left = self.history.since(&last.channel, last.next());
            lags.push((&last.channel, batches[0].number, self.lag(left).1));
        }
        for matches in updates
            .matches
            .iter()
            .filter(|own| !own.messages.is_empty())
        {
            let left = self.history.matching(&matches.pattern.0, matches.next);
            lags.push((
                &matches.pattern.0,
                matches.messages[0].number,
                self.lag(left).1,
            ));
        }
        let mut is_near = true;
        // The reply may be lost, so the holder still needs its batches.
        for (name, needs_from, lag_bytes) in lags {
            is_near &= lag_bytes <= NEAR_BYTES_MAX;
            let holder = Holder {
                heard_at: now,
                needs_from,
                lag_bytes,
                reading: listen.reading(name),
                has_reported: false,
            };
            self.holders.note(name, listen.listener.node, holder);
        }
        let answered = Answered {
            at: now,
            next: self.history.next(),
            listen,
        };
        self.answered.insert(answered.listen.listener, answered);
        is_near
    }

    /// The number of the first batch that a holder lacks, and the size of all of them.
    fn lag<'a>(&self, lacked: impl Iterator<Item = &'a Ordered>) -> (u64, usize) {
        lacked.fold((self.history.next(), 0), |(first, bytes), ordered| {
            (first.min(ordered.number), bytes + history::bytes(ordered))
        })
    }

    /// Whether a follower has everything that a listener asks for.
    pub(crate) fn has_all(&self, state: &State, listen: &Listen) -> bool {
        let mut behind = 0;
        let has = |(channel, since): &(RoleName, Since)| match since {
            Since::Position {
                generation,
                position,
            } => {
                behind += self.history.bytes_since(channel, *position);
                let next = state.next_position(channel);
                let has_all = self.history.has_all_since(channel, *position, next);
                *generation == state.generation() && has_all
            }
            // Only the leader determines where a channel begins.
            Since::Back(_) => false,
        };
        let has_all = listen.channels.iter().all(has);
        listen.client.is_none()
            && listen.patterns.is_empty()
            && !listen.is_read
            && has_all
            && behind <= FOLLOWER_LAG_BYTES_MAX
    }

    /// The ordered messages for a listener, without its grants; `None` if this elector is still catching up on messages that it needs.
    pub(crate) fn ordered_messages(
        &self,
        now: Time,
        state: &State,
        has_earlier_loss: EarlierLoss<'_>,
        listen: &Listen,
    ) -> Option<Updates> {
        let mut updates = Updates {
            generation: state.generation(),
            floor: state.floor(),
            covered: self.history.first()..self.history.next(),
            ..Updates::default()
        };
        let mut bytes = 0;
        for (index, (channel, since)) in (0..).zip(&listen.channels) {
            let next = state.next_position(channel);
            let overdue_ms = listen.overdue_ms.get(&index);
            let mut held_since = overdue_ms.map(|ms| Moment::no_later_than(now, *ms));
            if planted!(LateHolderSkips) {
                held_since = None;
            }
            let wanted = match since {
                Since::Position {
                    generation,
                    position,
                } if *generation == state.generation() => *position,
                // The position is from an earlier generation. Skipping one position signals that messages may be lost.
                Since::Position { position, .. } => next.min(position.saturating_add(1)),
                Since::Back(messages) => {
                    let first = held_since.and_then(|at| self.history.first_since(channel, at));
                    first.unwrap_or(next).saturating_sub(u64::from(*messages))
                }
            };
            let lacks_held = held_since.is_some_and(|at| self.history.lacks_any_since(at));
            let has_all = self.history.has_all_since(channel, wanted, next) && !lacks_held;
            if !has_all && self.is_catching_up() {
                return None;
            }
            let oldest = self.history.since(channel, wanted).next();
            let begin = match oldest {
                Some(oldest) => wanted.max(oldest.first),
                None => wanted.max(next),
            };
            let known = Since::Position {
                generation: state.generation(),
                position: begin,
            };
            if *since != known {
                updates.begins.push((channel.clone(), begin));
            }
            let lost_from = self.lost_from(state, has_earlier_loss, channel, held_since);
            let lost_from = lost_from.filter(|from| *from < begin);
            updates
                .missed
                .extend(lost_from.map(|from| (channel.clone(), from)));
            for ordered in self.history.since(channel, begin) {
                if bytes >= UPDATES_BYTES_FULL.min(listen.bytes_max as usize) {
                    updates.covered.end = updates.covered.end.min(ordered.number);
                    break;
                }
                bytes += ordered.batch.len_bytes();
                updates.messages.push(ordered.clone());
            }
        }
        let bytes_max = UPDATES_BYTES_FULL.min(listen.bytes_max as usize);
        for (pattern, cursor) in &listen.patterns {
            if bytes >= bytes_max {
                break;
            }
            let mut matches =
                self.resume_pattern(now, state, has_earlier_loss, pattern, *cursor)?;
            let begins = matches.begins.iter().flatten();
            bytes += begins
                .map(|(name, _)| name.as_str().len() + BEGIN_BYTES)
                .sum::<usize>();
            let mut left = self.history.matching(&pattern.0, matches.next);
            while (bytes < bytes_max || matches.messages.is_empty())
                && let Some(ordered) = left.next()
            {
                bytes += history::bytes(ordered);
                matches.messages.push(ordered.clone());
            }
            let end = matches.next.max(self.history.next());
            matches.next = left.next().map_or(end, |ordered| ordered.number);
            updates.matches.push(matches);
        }
        Some(updates)
    }

    /// Where a pattern and its channels resume; `None` if this elector is still catching up on batches that may match.
    fn resume_pattern(
        &self,
        now: Time,
        state: &State,
        has_earlier_loss: EarlierLoss<'_>,
        pattern: &Pattern,
        cursor: Cursor,
    ) -> Option<Matches> {
        let mut matches = Matches {
            pattern: pattern.clone(),
            begins: None,
            lost_from: None,
            messages: Vec::new(),
            next: self.history.next(),
        };
        let (back, held_since) = match cursor {
            Cursor::At { generation, number }
                if generation == state.generation() && number >= self.history.first() =>
            {
                return Some(Matches {
                    next: number,
                    ..matches
                });
            }
            _ if self.is_catching_up() => return None,
            // The cursor is too old, so the subscriber gets all that is kept after it.
            Cursor::At { .. } => (u64::MAX, None),
            Cursor::Start { back, overdue_ms } => (
                back.into(),
                overdue_ms.map(|ms| Moment::no_later_than(now, ms)),
            ),
        };
        // The history may have batches of channels that the state has forgotten.
        if let Cursor::At { .. } = cursor {
            matches.next = self.history.first();
        } else if let Some(at) = held_since {
            matches.next = self.history.number_since(at);
        }
        let begins = state.channels_matching(&pattern.0).map(|(channel, next)| {
            let first = held_since.and_then(|at| self.history.first_since(channel, at));
            let wanted = first.unwrap_or(next).saturating_sub(back);
            let oldest = self.history.since(channel, wanted).next();
            matches.next = oldest.map_or(matches.next, |oldest| matches.next.min(oldest.number));
            (
                channel.clone(),
                oldest.map_or(next, |oldest| wanted.max(oldest.first)),
            )
        });
        matches.begins = Some(begins.collect());
        // The subscriber may have some of the spared batches already.
        if let Cursor::At { generation, number } = cursor
            && generation == state.generation()
        {
            matches.next = number;
        }
        matches.lost_from = self.lost_from(state, has_earlier_loss, &pattern.0, held_since);
        Some(matches)
    }

    /// The position from which a listener that has had its inbox since `held_since` may have missed messages that are not kept.
    fn lost_from(
        &self,
        state: &State,
        has_earlier_loss: EarlierLoss<'_>,
        name: &RoleName,
        held_since: Option<Moment>,
    ) -> Option<u64> {
        let since = held_since?;
        let first = first_position(state.generation());
        if has_earlier_loss(name, since) {
            Some(0)
        } else {
            self.history.lacks_any_since(since).then_some(first)
        }
    }
}

#[cfg(test)]
mod tests {
    use rolecast_membership::{Epoch, NodeId};

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::leases::LeaseLength;
    use crate::state::Client;

    #[test]
    fn a_batch_that_follows_a_snapshot_at_once_starts_a_catch_up() {
        let mut builder = BatchBuilder::default();
        builder.push(b"entry");
        let ordered = Ordered {
            channel: RoleName::new("ledger").expect("it is a name"),
            number: 5,
            client: Client {
                lease: LeaseLength::DEFAULT,
                ordinal: 1,
                node: NodeId::from_bytes([1; 32]),
            },
            first: 6,
            batch: builder.finish(Epoch(1)),
        };
        let mut feed = Feed::default();
        feed.detect_gap(Time::ZERO, 1, 0, [2, 3].into_iter());
        assert!(!feed.is_catching_up());
        feed.push(Time::ZERO, ordered);
        feed.detect_gap(Time::ZERO, 1, 6, [2, 3].into_iter());
        assert!(feed.is_catching_up());
    }
}
