//! Records that are known to exist and have to be fetched.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::audit::Audit;
use crate::wire::entry::{Entry, Stamp};
use crate::{NodeId, Time};

/// The most wants that come from hints alone.
pub(crate) const HINTS_MAX: usize = 1_024;
const PAUSE_MIN: Duration = Duration::from_millis(300);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How often a newer version is asked for before it is left to anti-entropy.
const TRIES_MAX: u32 = 8;

/// A record to be fetched.
struct Want {
    /// The oldest version that will do.
    stamp: Stamp,
    /// The member is alive, but takes no part before its record is here.
    vital: bool,
    /// Whether the record is to be passed on as news.
    relay: bool,
    /// A peer that is known to have the record.
    source: Option<NodeId>,
    tries: u32,
    next: Time,
    pause: Duration,
}

/// Whom to ask for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// This peer is known to have it.
    Source(NodeId),
    /// The node itself.
    Itself,
    /// Any connected peer.
    Anyone,
}

/// All wants, at most one per node.
#[derive(Default)]
pub(crate) struct Wants {
    wants: BTreeMap<NodeId, Want>,
    /// When the first request is due; cached, because it is read for every packet.
    first_due: Option<Time>,
}

impl Wants {
    /// Asks for the record of a member that is alive in this incarnation.
    pub(crate) fn add_vital(&mut self, now: Time, entry: Entry) {
        let known = self.wants.get(&entry.id);
        let source = known.and_then(|want| want.source);
        let relay = known.is_some_and(|want| want.relay);
        self.insert(now, entry, true, relay, source);
    }

    /// Asks for a version that `source` hinted at.
    pub(crate) fn add_hint(&mut self, now: Time, entry: Entry, relay: bool, source: NodeId) {
        let mut entry = entry;
        let mut vital = false;
        let mut relay = relay;
        match self.wants.get(&entry.id) {
            Some(known) if known.stamp >= entry.stamp => return,
            Some(known) => {
                relay |= known.relay;
                vital = known.vital;
                if vital {
                    // A hint does not decide which incarnation is alive.
                    entry.stamp.epoch = known.stamp.epoch;
                }
            }
            None if self.wants.len() >= HINTS_MAX => return,
            None => {}
        }
        self.insert(now, entry, vital, relay, Some(source));
    }

    fn insert(
        &mut self,
        now: Time,
        entry: Entry,
        vital: bool,
        relay: bool,
        source: Option<NodeId>,
    ) {
        let Entry { id, stamp } = entry;
        let want = Want {
            stamp,
            vital,
            relay,
            source,
            tries: 0,
            next: now,
            pause: PAUSE_MIN,
        };
        // Nothing is due before what is due now.
        self.first_due = Some(now);
        self.wants.insert(id, want);
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        let want = self.wants.remove(&id);
        if want.is_some_and(|want| self.first_due == Some(want.next)) {
            self.find_first_due();
        }
    }

    /// A record has arrived; returns whether it is to be gossiped.
    pub(crate) fn on_record(&mut self, Entry { id, stamp }: Entry) -> bool {
        let Some(want) = self.wants.get_mut(&id) else {
            return false;
        };
        let relay = want.relay;
        if want.stamp > stamp {
            // The newer version is still to be fetched.
            want.vital = false;
        } else {
            self.remove(id);
        }
        relay
    }

    fn find_first_due(&mut self) {
        self.first_due = self.wants.values().map(|want| want.next).min();
    }

    /// The stamp of a member that is alive and has no record yet.
    pub(crate) fn vital(&self, id: NodeId) -> Option<Stamp> {
        self.wants
            .get(&id)
            .filter(|want| want.vital)
            .map(|want| want.stamp)
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.wants.len()
    }

    /// When the next request is due.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.first_due
    }

    /// The requests that are due: to the source first, then alternately to the node itself and to a random peer.
    pub(crate) fn take_due(&mut self, now: Time) -> Vec<(NodeId, Ask)> {
        let mut due = Vec::new();
        if self.deadline().is_none_or(|next| next > now) {
            return due;
        }
        for (id, want) in &mut self.wants {
            if want.next > now {
                continue;
            }
            let ask = match (want.tries, want.source) {
                (0, Some(source)) => Ask::Source(source),
                (tries, _) if tries % 2 == 0 => Ask::Itself,
                _ => Ask::Anyone,
            };
            due.push((*id, ask));
            want.tries += 1;
            want.next = now + want.pause;
            want.pause = PAUSE_MAX.min(want.pause * 2);
        }
        self.wants
            .retain(|_, want| want.vital || want.tries <= TRIES_MAX);
        self.find_first_due();
        due
    }

    pub(crate) fn audit(&self, audit: &mut Audit) {
        audit.require(
            self.wants.is_empty() || self.first_due.is_some(),
            "a missing record has a timer",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;

    fn entry(number: u8, epoch: u64, version: u64) -> Entry {
        let stamp = Stamp {
            epoch: Epoch(epoch),
            version,
        };
        Entry {
            id: NodeId::from_bytes([number; 32]),
            stamp,
        }
    }

    fn asks(wants: &mut Wants, count: usize) -> Vec<Ask> {
        let mut asks = Vec::new();
        while let Some(due) = wants.deadline().filter(|_| asks.len() < count) {
            asks.extend(wants.take_due(due).into_iter().map(|(_, ask)| ask));
        }
        asks
    }

    #[test]
    fn a_vital_record_is_asked_for_until_it_comes() {
        let mut wants = Wants::default();
        wants.add_vital(Time::ZERO, entry(1, 1, 1));
        assert_eq!(asks(&mut wants, 3), [Ask::Itself, Ask::Anyone, Ask::Itself]);
        assert_eq!(asks(&mut wants, 50).len(), 50);
        let source = NodeId::from_bytes([9; 32]);
        wants.add_hint(Time::ZERO, entry(1, 1, 5), true, source);
        assert_eq!(asks(&mut wants, 2), [Ask::Source(source), Ask::Anyone]);
        assert!(wants.on_record(entry(1, 1, 4)));
        assert_eq!(wants.vital(entry(1, 1, 5).id), None, "there is a record");
        assert!(wants.on_record(entry(1, 1, 5)));
        assert_eq!(wants.deadline(), None);
    }

    #[test]
    fn a_hint_is_given_up_and_does_not_say_which_incarnation_is_alive() {
        let mut wants = Wants::default();
        let source = NodeId::from_bytes([9; 32]);
        wants.add_hint(Time::ZERO, entry(1, 1, 5), false, source);
        assert_eq!(asks(&mut wants, 100).len(), TRIES_MAX as usize + 1);
        wants.add_vital(Time::ZERO, entry(2, 3, 1));
        wants.add_hint(Time::ZERO, entry(2, 7, 1), false, source);
        assert_eq!(
            wants.vital(entry(2, 0, 0).id).map(|stamp| stamp.epoch),
            Some(Epoch(3))
        );
    }
}
