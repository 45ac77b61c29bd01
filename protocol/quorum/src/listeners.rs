//! Long polls: clients that wait for ordered messages or for grants.
//!
//! A client sends [`Listen`] and gets [`Updates`] as soon as there are any.
//! So the client takes no more than it has room for, names its own resume position, and finds the next leader by asking.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};
use serde::{Deserialize, Serialize};

use crate::elector::QueryId;
use crate::leases::LeaseLength;
use crate::reports::Reading;
use crate::state::{Client, Grant, Ordered, POSITION_MAX, State, first_position};
use crate::usage::UsedChannels;

/// After this long a listener gets an empty reply, so that it notices when its elector has stopped leading.
pub const LISTEN_FOR: Duration = Duration::from_millis(1_000);
/// A client can start a channel only while all waiting clients together listen to at most this many channels.
const CHANNELS_MAX: usize = 262_144;
/// The extra room for clients that only resume channels. A starting client may have taken their room between two of their polls.
const RESUMING_MAX: usize = CHANNELS_MAX / 4;
/// The most channels that one command raises, so that it fits in a packet. The listener's next query raises the others.
const RAISED_MAX: usize = 1_024;

/// Identifies a listener across its queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListenerId {
    /// The listener's node.
    pub node: NodeId,
    /// Distinguishes the listeners of one node.
    pub slot: Slot,
}

/// One of the long polls that a node can have open at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Slot {
    /// The poll of the claimant that has this lease.
    Grants(LeaseLength),
    /// The poll for channels that has this index.
    Channels(u8),
    /// The poll for patterns that has this index.
    Patterns(u8),
    /// A poll that waits at the leader while the follower in this seat serves its node, and is answered when that follower falls behind.
    ///
    /// A poll at the follower cannot show that the follower has died.
    Standby(u8),
}

impl ListenerId {
    /// The seat of the follower for which this listener [stands by](Slot::Standby).
    pub(crate) fn watched_follower(self) -> Option<u8> {
        match self.slot {
            Slot::Standby(seat) => Some(seat),
            _ => None,
        }
    }
}

/// A long poll for grants or ordered messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listen {
    /// The listener. A later query from it replaces an earlier one.
    pub listener: ListenerId,
    /// The client whose grants the listener wants, if any.
    pub client: Option<Client>,
    /// The listener has seen all its grants up to this fence.
    pub fence: u64,
    /// How many bytes of messages the answer may have, besides its first batch.
    pub bytes_max: u32,
    /// The channels, each with the position to resume from.
    pub channels: Vec<(RoleName, Since)>,
    /// For how many milliseconds the program has already held each starting channel's role, by the channel's index. The channel has to begin that long ago.
    pub overdue_ms: BTreeMap<u32, u64>,
    /// The patterns, each with the batch to resume from.
    pub patterns: Vec<(Pattern, Cursor)>,
    /// Whether the leader answers at once, with everything that was committed when the query arrived.
    pub is_read: bool,
    /// How the listener's programs read each channel or pattern, unless that is the default.
    pub readings: BTreeMap<String, Reading>,
}

/// A pattern of channels, such as `orders:*`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Pattern(pub RoleName);

impl From<RoleName> for Pattern {
    fn from(pattern: RoleName) -> Self {
        Pattern(pattern)
    }
}

impl TryFrom<String> for Pattern {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let pattern = RoleName::registered(&text)
            .ok()
            .filter(RoleName::is_pattern);
        pattern.map(Pattern).ok_or("not a pattern")
    }
}

/// Where a subscriber resumes a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cursor {
    /// The subscriber is starting.
    Start {
        /// The subscriber wants a replay of up to this many kept messages of each channel.
        back: u32,
        /// The pattern has to begin this many milliseconds ago, because the program has had its inbox since.
        overdue_ms: Option<u64>,
    },
    /// At a batch, among those of all channels.
    At {
        /// The generation that numbered the batch.
        generation: u64,
        /// Its [`Ordered::number`].
        number: u64,
    },
}

/// The part of [`Updates`] for one pattern.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Matches {
    /// The pattern.
    pub pattern: Pattern,
    /// Where each matching channel begins, if the subscriber is starting or its cursor is too old.
    pub begins: Option<Vec<(RoleName, u64)>>,
    /// The position from which an overdue subscriber may have missed messages that are not kept.
    pub lost_from: Option<u64>,
    /// The matching batches, in the order in which they were committed.
    pub messages: Vec<Ordered>,
    /// The number of the batch to resume from.
    pub next: u64,
}

impl Listen {
    /// A long poll that asks for nothing yet.
    pub fn new(listener: ListenerId, bytes_max: u32) -> Self {
        Listen {
            listener,
            client: None,
            fence: 0,
            bytes_max,
            channels: Vec::new(),
            overdue_ms: BTreeMap::new(),
            patterns: Vec::new(),
            is_read: false,
            readings: BTreeMap::new(),
        }
    }

    /// The channels and the patterns.
    pub fn names(&self) -> impl Iterator<Item = &RoleName> {
        let patterns = self.patterns.iter().map(|(pattern, _)| &pattern.0);
        self.channels.iter().map(|(name, _)| name).chain(patterns)
    }

    pub(crate) fn reading(&self, name: &RoleName) -> Reading {
        let reading = self.readings.get(name.as_str());
        reading.copied().unwrap_or_default()
    }

    pub(crate) fn set_reading(&mut self, name: &RoleName, reading: Reading) {
        if reading != Reading::default() {
            self.readings.insert(name.to_string(), reading);
        }
    }

    /// Whether the listener asks where a channel or a pattern begins.
    fn is_starting(&self) -> bool {
        let mut since = self.channels.iter().map(|(_, since)| since);
        let mut cursors = self.patterns.iter().map(|(_, cursor)| cursor);
        since.any(|since| matches!(since, Since::Back(_)))
            || cursors.any(|cursor| matches!(cursor, Cursor::Start { .. }))
    }

    /// The latest generation other than the current one from which the client has a position.
    pub(crate) fn other_generation(&self, current: u64) -> Option<u64> {
        let of_channels = self.channels.iter().filter_map(|(_, since)| match since {
            Since::Position { generation, .. } => Some(*generation),
            Since::Back(_) => None,
        });
        let of_patterns = self.patterns.iter().filter_map(|(_, cursor)| match cursor {
            Cursor::At { generation, .. } => Some(*generation),
            Cursor::Start { .. } => None,
        });
        of_channels
            .chain(of_patterns)
            .filter(|generation| *generation != current)
            .max()
    }

    /// Whether the client names a position that neither its channel nor a generation that starts at this time has reached.
    pub(crate) fn is_beyond(&self, state: &State, wall_clock_ms: u64) -> bool {
        let by_clock = first_position(wall_clock_ms);
        self.channels.iter().any(|(channel, since)| match since {
            Since::Position { position, .. } => {
                *position > state.next_position(channel).max(by_clock)
            }
            Since::Back(_) => false,
        })
    }

    /// The channels in which the client's position from an earlier generation is not below the electors', each with the position after it.
    pub(crate) fn ahead_of(&self, state: &State) -> Vec<(RoleName, u64)> {
        let ahead = |(channel, since): &(RoleName, Since)| match since {
            Since::Position {
                generation,
                position,
            } if *generation != state.generation()
                && (state.next_position(channel)..POSITION_MAX).contains(position) =>
            {
                Some((channel.clone(), position + 1))
            }
            _ => None,
        };
        self.channels
            .iter()
            .filter_map(ahead)
            .take(RAISED_MAX)
            .collect()
    }
}

/// Where a client resumes a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Since {
    /// At a position.
    Position {
        /// The generation that assigned the position.
        generation: u64,
        /// The position.
        position: u64,
    },
    /// The client is starting, and wants a replay of up to this many kept messages.
    Back(u32),
}

/// The reply to a [`Listen`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Updates {
    /// Up to which fence the grants are complete.
    pub fence: u64,
    /// Roles that the client owns, with larger fences than the one that it named.
    pub grants: Vec<Grant>,
    /// The number of the generation that gave the positions.
    pub generation: u64,
    /// The first position in each channel that the client is starting, or that resumes at another position than it named.
    pub begins: Vec<(RoleName, u64)>,
    /// The seat of a follower that can serve the next messages sooner than the leader. It may be the one that replies.
    pub sooner: Option<u8>,
    /// Messages, in their order for each channel. If they begin later than the client asked, what comes before is not kept.
    pub messages: Vec<Ordered>,
    /// The overdue channels that may have had messages which are not kept, from this position up to where they begin.
    pub missed: BTreeMap<RoleName, u64>,
    /// The updates for the patterns. Patterns for which the reply has no room are omitted.
    pub matches: Vec<Matches>,
    /// Which of the listener's channels the earlier generations have used, if that is known.
    pub used_in_past: Option<UsedChannels>,
    /// A channel that the electors have forgotten continues at this position or below, so a jump up to here skips no message.
    pub floor: u64,
    /// The numbers of the batches that the reply covers: it has all of them that the listener lacks in its channels.
    pub covered: Range<u64>,
}

impl Updates {
    pub(crate) fn is_empty(&self) -> bool {
        let is_idle = |matches: &Matches| matches.begins.is_none() && matches.messages.is_empty();
        self.grants.is_empty()
            && self.begins.is_empty()
            && self.messages.is_empty()
            && self.matches.iter().all(is_idle)
    }
}

/// The clients that wait.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    waiting: BTreeMap<QueryId, (Time, Listen)>,
    by_listener: BTreeMap<ListenerId, QueryId>,
    /// The waiting queries, by channel and by pattern.
    by_channel: BTreeMap<RoleName, BTreeSet<QueryId>>,
    channels: usize,
    /// How many of these are patterns.
    patterns: usize,
}

impl Listeners {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether there is room for another listener.
    pub(crate) fn has_room(&self, listen: &Listen) -> bool {
        let channels = self.channels + listen.names().count();
        channels <= CHANNELS_MAX || channels <= CHANNELS_MAX + RESUMING_MAX && !listen.is_starting()
    }

    /// Adds a waiting client; returns its earlier query, which this one replaces.
    pub(crate) fn push(&mut self, now: Time, id: QueryId, listen: Listen) -> Option<QueryId> {
        let earlier = self.by_listener.get(&listen.listener).copied();
        if let Some(earlier) = earlier {
            self.remove(earlier);
        }
        self.by_listener.insert(listen.listener, id);
        for channel in listen.names() {
            let ids = self.by_channel.entry(channel.clone()).or_default();
            ids.insert(id);
        }
        self.channels += listen.names().count();
        self.patterns += listen.patterns.len();
        self.waiting.insert(id, (now + LISTEN_FOR, listen));
        earlier
    }

    pub(crate) fn get(&self, id: QueryId) -> Option<&Listen> {
        self.waiting.get(&id).map(|(_, listen)| listen)
    }

    pub(crate) fn remove(&mut self, id: QueryId) -> Option<Listen> {
        let (_, listen) = self.waiting.remove(&id)?;
        self.channels -= listen.names().count();
        self.patterns -= listen.patterns.len();
        self.by_listener.remove(&listen.listener);
        for channel in listen.names() {
            if let Some(ids) = self.by_channel.get_mut(channel) {
                ids.remove(&id);
                if ids.is_empty() {
                    self.by_channel.remove(channel);
                }
            }
        }
        Some(listen)
    }

    /// The queries that wait for messages of a channel.
    pub(crate) fn of_channel(&self, channel: &RoleName) -> impl Iterator<Item = QueryId> {
        // Most meshes have no patterns, and need no lookup for each prefix.
        let patterns = (self.patterns > 0).then(|| channel.patterns_in(&self.by_channel));
        let patterns = patterns.into_iter().flatten().map(|(_, ids)| ids);
        let ids = self.by_channel.get(channel).into_iter().chain(patterns);
        ids.flatten().copied()
    }

    /// Whether a program that reads waits for the messages of a channel.
    pub(crate) fn want_more_of(&self, channel: &RoleName) -> bool {
        let own = self.by_channel.get_key_value(channel).into_iter();
        own.chain(channel.patterns_in(&self.by_channel))
            .any(|(name, ids)| {
                let mut listens = ids.iter().filter_map(|id| self.get(*id));
                listens.any(|listen| listen.reading(name).wants_more())
            })
    }

    /// The queries that wait for roles of a client.
    pub(crate) fn of_client(&self, client: Client) -> impl Iterator<Item = QueryId> {
        let waiting = self.waiting.iter();
        let waiting = waiting.filter(move |(_, (_, listen))| listen.client == Some(client));
        waiting.map(|(id, _)| *id)
    }

    /// The queries that [stand by](Slot::Standby) for a follower.
    pub(crate) fn on_standby(&self) -> impl Iterator<Item = QueryId> {
        let listeners = self.by_listener.iter();
        let standing_by = listeners.filter(|(listener, _)| listener.watched_follower().is_some());
        standing_by.map(|(_, id)| *id)
    }

    /// When the oldest query times out.
    pub(crate) fn next_due(&self) -> Option<Time> {
        self.waiting.values().next().map(|(until, _)| *until)
    }

    /// The queries that have timed out.
    pub(crate) fn due(&self, now: Time) -> Vec<QueryId> {
        let waiting = self.waiting.iter();
        let due = waiting.filter(|(_, (until, _))| *until <= now);
        due.map(|(id, _)| *id).collect()
    }

    pub(crate) fn ids(&self) -> Vec<QueryId> {
        self.waiting.keys().copied().collect()
    }
}
