//! Gossip of records and suspicions.
//!
//! Rumour mongering by push with a counter (Demers et al.: "Epidemic Algorithms for Replicated Database Maintenance", PODC 1987, section 1.4): each node that receives a rumour forwards it a fixed number of times.
//! A node forwards a rumour at once, and then once per period; rumours are also piggybacked on every SWIM packet that has room.
//!
//! `foca` can carry such news too, but puts its own updates first, keeps what never fits for ever, and scans its list for each addition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::budget::Budget;
use crate::wire::entry::Entry;
use crate::wire::packet::Doubt;
use crate::wire::packet::{News, PacketBuilder};
use crate::{NodeId, Time};

/// Records up to this size, in bytes, travel in datagrams; of larger ones only a hint does.
pub(crate) const NEWS_BYTES_MAX: usize = 600;
/// The least time between a round and an early round that a fresh rumour triggers; rumours that arrive in between are sent together.
const ROUND_GAP: Duration = Duration::from_millis(10);
/// The burst size for changes of this node's record: this many go out at once, after as many quiet periods.
/// Further changes go out once per period, the newest version each time.
const OWN_AT_ONCE: u32 = 5;
/// How many rumours are tried before a packet counts as full.
const TRIES_MAX: usize = 16;

struct Rumour {
    news: Bytes,
    sent: u8,
    order: u64,
}

/// What a rumour is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum About {
    Record(NodeId),
    Doubt(NodeId),
}

/// At most one rumour of each kind per node: the newest.
pub(crate) struct Gossip {
    period: Duration,
    rumours: BTreeMap<About, Rumour>,
    /// The least often sent first, then the oldest.
    queue: BTreeSet<(u8, u64, About)>,
    pushed: u64,
    last_round: Option<Time>,
    next_round: Option<Time>,
    /// Limits how often changes of this node's record go out at once.
    own_changes: Budget,
    is_own_delayed: bool,
}

impl Gossip {
    /// Gossip that runs one round per `period` while there are rumours.
    pub(crate) fn new(period: Duration) -> Self {
        Gossip {
            period,
            rumours: BTreeMap::new(),
            queue: BTreeSet::new(),
            pushed: 0,
            last_round: None,
            next_round: None,
            own_changes: Budget::default(),
            is_own_delayed: false,
        }
    }

    /// Gossips a record, or a hint at it if it is too large to be given or to fit.
    pub(crate) fn push(&mut self, now: Time, entry: Entry, encoded: Option<&[u8]>) {
        // Every hint makes all other nodes fetch, so most versions of a quickly changing record are skipped.
        if encoded.is_some_and(fits) {
            let news = news(entry, encoded);
            self.insert(now, About::Record(entry.id), news, ROUND_GAP);
        } else {
            self.push_slowly(now, entry, encoded);
        }
    }

    /// Gossips a record no sooner than a period after the last round.
    pub(crate) fn push_slowly(&mut self, now: Time, entry: Entry, encoded: Option<&[u8]>) {
        let news = news(entry, encoded);
        self.insert(now, About::Record(entry.id), news, self.period);
    }

    /// Gossips a change of this node's record; frequent changes are limited to one per round, so peers see only a few of them.
    pub(crate) fn push_own(&mut self, now: Time, entry: Entry, encoded: Option<&[u8]>) {
        let credit = self.period * (OWN_AT_ONCE - 1);
        self.is_own_delayed = !self.own_changes.spend(now, self.period, credit);
        if self.is_own_delayed {
            self.push_slowly(now, entry, encoded);
        } else {
            self.push(now, entry, encoded);
        }
    }

    /// Whether the last change of this node's record had to wait for a regular round.
    pub(crate) fn is_own_delayed(&self) -> bool {
        self.is_own_delayed
    }

    /// Gossips the accusers of a member.
    pub(crate) fn push_doubt(&mut self, now: Time, doubt: &Doubt) {
        let news = News::Doubt(doubt.clone()).encode();
        self.insert(now, About::Doubt(doubt.id), news, ROUND_GAP);
    }

    /// Replaces any rumour about the same subject; the rumour goes out `gap` after the last round at the earliest.
    fn insert(&mut self, now: Time, about: About, news: Bytes, gap: Duration) {
        self.take_out(about);
        self.pushed += 1;
        let rumour = Rumour {
            news,
            sent: 0,
            order: self.pushed,
        };
        self.queue.insert((0, rumour.order, about));
        self.rumours.insert(about, rumour);
        let soonest = self.last_round.map_or(now, |last| now.max(last + gap));
        self.next_round = Some(self.next_round.map_or(soonest, |next| next.min(soonest)));
    }

    /// Drops all rumours about this node.
    pub(crate) fn remove(&mut self, id: NodeId) {
        self.take_out(About::Record(id));
        self.take_out(About::Doubt(id));
    }

    fn take_out(&mut self, about: About) {
        if let Some(rumour) = self.rumours.remove(&about) {
            self.queue.remove(&(rumour.sent, rumour.order, about));
        }
    }

    /// Fills the rest of a packet to a live member, and drops rumours that have been sent `transmissions` times.
    pub(crate) fn fill(&mut self, packet: &mut PacketBuilder, transmissions: u8) {
        let tries: Vec<_> = self.queue.iter().take(TRIES_MAX).copied().collect();
        for key @ (sent, order, about) in tries {
            let Some(rumour) = self.rumours.get_mut(&about) else {
                continue;
            };
            if !packet.add(&rumour.news) {
                continue;
            }
            self.queue.remove(&key);
            rumour.sent = sent.saturating_add(1);
            if rumour.sent >= transmissions {
                self.rumours.remove(&about);
            } else {
                self.queue.insert((rumour.sent, order, about));
            }
        }
    }

    /// When the next round is due.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.next_round
    }

    /// Whether a round is due; if so, the caller has to run it.
    pub(crate) fn begin_round(&mut self, now: Time) -> bool {
        let due = self.next_round.is_some_and(|next| next <= now);
        if due {
            self.last_round = Some(now);
            self.next_round = None;
        }
        due
    }

    /// Ends a round: the next one follows after the period, if there is anything left.
    pub(crate) fn end_round(&mut self, now: Time) {
        self.next_round = (!self.rumours.is_empty()).then(|| now + self.period);
    }
}

/// The record itself if it is small enough, otherwise a hint.
fn news(entry: Entry, encoded: Option<&[u8]>) -> Bytes {
    match encoded.filter(|encoded| fits(encoded)) {
        Some(encoded) => News::Record(encoded).encode(),
        None => News::Hint(entry).encode(),
    }
}

fn fits(encoded: &[u8]) -> bool {
    encoded.len() <= NEWS_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;
    use crate::wire::entry::Stamp;
    use crate::wire::packet::{Packet, Side};

    fn entry(number: u8, version: u64) -> Entry {
        let stamp = Stamp {
            epoch: Epoch(1),
            version,
        };
        Entry {
            id: NodeId::from_bytes([number; 32]),
            stamp,
        }
    }

    fn fill(gossip: &mut Gossip, limit: u8) -> Bytes {
        let mut packet = PacketBuilder::new(Side { live: 1, low: 0 }, &[]);
        gossip.fill(&mut packet, limit);
        packet.finish()
    }

    #[test]
    fn every_rumour_is_told_as_often_as_it_may_and_no_more() {
        let mut gossip = Gossip::new(Duration::from_millis(200));
        for number in 0..20 {
            gossip.push(Time::ZERO, entry(number, 1), Some(&[number; 300]));
        }
        gossip.push(Time::ZERO, entry(0, 2), Some(&[77; 300]));
        let mut told = BTreeMap::new();
        for _ in 0..100 {
            let bytes = fill(&mut gossip, 3);
            for news in Packet::decode(&bytes).expect("it is whole").news {
                let News::Record(record) = news else {
                    panic!("all are small")
                };
                *told.entry(record[0]).or_insert(0) += 1;
            }
        }
        let expected: BTreeMap<u8, i32> = (1..20).chain([77]).map(|number| (number, 3)).collect();
        assert_eq!(told, expected);
    }

    #[test]
    fn news_go_out_at_once_and_large_ones_at_the_pace_of_the_rounds() {
        let period = Duration::from_millis(200);
        let mut gossip = Gossip::new(period);
        gossip.push(Time::ZERO, entry(1, 1), Some(&[0; 300]));
        assert!(gossip.begin_round(Time::ZERO));
        gossip.end_round(Time::ZERO);
        assert_eq!(gossip.deadline(), Some(Time::ZERO + period));
        gossip.push(Time::from_millis(1), entry(2, 1), Some(&[0; 300]));
        assert_eq!(gossip.deadline(), Some(Time::ZERO + ROUND_GAP));
        assert!(gossip.begin_round(Time::from_millis(10)));
        gossip.end_round(Time::from_millis(10));
        gossip.push(
            Time::from_millis(20),
            entry(3, 1),
            Some(&[0; NEWS_BYTES_MAX + 1]),
        );
        assert_eq!(gossip.deadline(), Some(Time::from_millis(210)));
        gossip.remove(entry(2, 1).id);
        for _ in 0..3 {
            fill(&mut gossip, 1);
        }
        assert!(gossip.begin_round(Time::from_millis(210)));
        gossip.end_round(Time::from_millis(210));
        assert_eq!(gossip.deadline(), None);
    }

    #[test]
    fn a_few_changes_go_out_at_once_and_a_storm_at_the_pace_of_the_rounds() {
        let period = Duration::from_millis(200);
        let mut gossip = Gossip::new(period);
        let mut now = Time::from_millis(10_000);
        let mut rounds = |gossip: &mut Gossip, changes: u64| {
            let mut rounds = 0;
            for change in 0..changes {
                gossip.push_own(now, entry(1, change), Some(&[0; 300]));
                now = now + Duration::from_millis(1);
                if gossip.begin_round(now) {
                    rounds += 1;
                    gossip.end_round(now);
                }
            }
            rounds
        };
        // The first change brings a round, those of the next ten milliseconds share one, and so on.
        assert_eq!(rounds(&mut gossip, 1), 1);
        let storm = rounds(&mut gossip, 1_000);
        assert!((5..=8).contains(&storm), "{storm} rounds in a second");
    }
}
