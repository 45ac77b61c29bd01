//! The ordered messages that an elector serves to listeners.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{RoleName, Time};

use crate::ages::Moment;
use crate::canary::planted;
use crate::catch_up::{CatchUpProgress, CatchUpQuery, CatchUpReply};
use crate::history::{self, History};
use crate::listeners::{Cursor, Listen, ListenerId, Listeners, Matches, Pattern, Since, Updates};
use crate::state::{Ordered, State, first_position};
use crate::voter::Seats;

/// Senders wait while a listener lags by this much, which is well before the history drops what it lacks.
const BEHIND_BYTES_MAX: usize = 24 << 20;
/// Senders do not wait for a listener that has been silent for this long.
const BEHIND_FOR: Duration = Duration::from_millis(500);
/// A client that lags by this much gets its messages from the leader, which makes senders wait for it.
const FOLLOWER_LAG_BYTES_MAX: usize = 8 << 20;
/// A client that lags by at most this much may ask a follower.
const NEAR_BYTES_MAX: usize = 1 << 20;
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
    /// The listeners that lag far behind.
    behind: BTreeMap<ListenerId, Lag>,
}

/// A listener for which senders wait.
#[derive(Debug)]
struct Lag {
    served_at: Time,
    /// For a guest, the channels and patterns in which it lags. Other listeners delay all channels, because those share the history.
    only: Option<Vec<RoleName>>,
}

impl Lag {
    fn delays(&self, channel: &RoleName) -> bool {
        let covers = |name: &RoleName| name == channel || name.subscribes_to(channel);
        self.only
            .as_ref()
            .is_none_or(|names| names.iter().any(covers))
    }
}

impl Feed {
    /// The size of the history.
    pub(crate) fn bytes(&self) -> usize {
        self.history.bytes()
    }

    /// Adds a committed batch to the history.
    pub(crate) fn push(&mut self, now: Time, ordered: Ordered) {
        self.has_jumped |= ordered.number != self.history.next();
        self.history.push(Moment::of(now), ordered);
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
    pub(crate) fn tick(&mut self, reachable: Seats) -> Option<(u8, CatchUpQuery)> {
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

    /// Whether a listener lags so far behind that the senders to this channel have to wait.
    pub(crate) fn is_behind(&mut self, now: Time, channel: &RoleName) -> bool {
        self.behind
            .retain(|_, lag| now.since(lag.served_at) < BEHIND_FOR);
        self.behind.values().any(|lag| lag.delays(channel))
    }

    /// Records how far a listener lags after these updates; returns whether it has nearly caught up.
    pub(crate) fn note_sent(
        &mut self,
        now: Time,
        listener: ListenerId,
        is_guest: bool,
        updates: &Updates,
    ) -> bool {
        let of_channels = updates.messages.iter().map(|ordered| {
            let left = self.history.bytes_since(&ordered.channel, ordered.next());
            (&ordered.channel, left)
        });
        let of_patterns = updates.matches.iter().map(|matches| {
            let left = self.history.matching(&matches.pattern.0, matches.next);
            (&matches.pattern.0, left.map(history::bytes).sum())
        });
        let mut left = 0;
        let mut lagging = Vec::new();
        for (name, bytes) in of_channels.chain(of_patterns) {
            left = left.max(bytes);
            if bytes > BEHIND_BYTES_MAX && lagging.last() != Some(name) {
                lagging.push(name.clone());
            }
        }
        if lagging.is_empty() {
            self.behind.remove(&listener);
        } else {
            let lag = Lag {
                served_at: now,
                only: is_guest.then_some(lagging),
            };
            self.behind.insert(listener, lag);
        }
        left <= NEAR_BYTES_MAX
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
            while bytes < bytes_max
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
            // The cursor is too old, so the subscriber gets the whole history.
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
