//! This node's suspicions, which end in a declaration of failure unless they are refuted, and their confirmations.
//!
//! A suspicion starts long and gets shorter with every other node that comes to it by its own probes (Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2017, section IV-B): a node that alone cannot reach a member is likely to be at fault itself.
//! The accusers are gossiped as a [`Doubt`], so that confirmations spread as fast as any rumour.
//! Nothing is kept about a member that is not suspected.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Incarnation;

use crate::audit::Audit;
use crate::id::SwimId;
use crate::wire::packet::Doubt;
use crate::{NodeId, Time};

/// How many confirmations make a suspicion as short as it gets (Lifeguard's K).
pub(crate) const CONFIRMATIONS_MAX: usize = 3;
/// The factor by which a suspicion may last longer still at a node that receives nothing.
const UNHEARD: u32 = 2;
/// How many accusers are named: the first, and those that confirm it.
const ACCUSERS_MAX: usize = CONFIRMATIONS_MAX + 1;

/// A suspicion of this node's own.
struct Suspicion {
    node: SwimId,
    incarnation: Incarnation,
    since: Time,
    due: Time,
    /// The suspicion expires by this time even if this node receives nothing.
    latest: Time,
}

/// How long a suspicion lasts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    /// With all possible confirmations.
    pub(crate) least: Duration,
    /// Without any confirmation.
    pub(crate) most: Duration,
    /// How many confirmations there can be.
    pub(crate) confirmations: usize,
}

impl Patience {
    /// How long a suspicion with this many confirmations lasts.
    fn after(&self, confirmations: usize) -> Duration {
        /// In hundredths: 1 - log(c + 1) / log(k + 1) for c of k confirmations; integers, because logarithms of floats differ between machines.
        const LEFT: [&[u32]; CONFIRMATIONS_MAX + 1] =
            [&[0], &[100, 0], &[100, 37, 0], &[100, 50, 21, 0]];
        let left = LEFT[self.confirmations.min(CONFIRMATIONS_MAX)];
        let share = left.get(confirmations).copied().unwrap_or(0);
        self.least + self.most.saturating_sub(self.least) * share / 100
    }
}

/// All suspicions, and all doubts that were heard of.
#[derive(Default)]
pub(crate) struct Suspicions {
    own: BTreeMap<NodeId, Suspicion>,
    doubts: BTreeMap<NodeId, Doubt>,
    /// No suspicion expires before this time, unless it has reached its `latest`.
    not_before: Time,
    /// When the first of this node's suspicions expires; cached, because it is read for every packet.
    first_due: Option<Time>,
}

impl Suspicions {
    /// This node's probe of a member failed: the suspicion expires unless the member refutes.
    ///
    /// Returns the doubt to gossip, if it is news.
    pub(crate) fn accuse(
        &mut self,
        now: Time,
        me: NodeId,
        node: SwimId,
        incarnation: Incarnation,
        patience: Patience,
    ) -> Option<Doubt> {
        if self.is_accused(node, incarnation) {
            return None;
        }
        let suspicion = Suspicion {
            node,
            incarnation,
            since: now,
            due: now + patience.most,
            latest: now + patience.most * UNHEARD,
        };
        self.own.insert(node.id(), suspicion);
        let doubt = Doubt {
            id: node.id(),
            epoch: node.epoch(),
            incarnation,
            accusers: vec![me.head()],
        };
        let news = self.add(doubt);
        self.shorten(node.id(), me, patience);
        self.find_first_due();
        news
    }

    /// Suspects a member as if the suspicion were fully confirmed.
    pub(crate) fn believe(
        &mut self,
        now: Time,
        node: SwimId,
        incarnation: Incarnation,
        patience: Patience,
    ) {
        let suspicion = Suspicion {
            node,
            incarnation,
            since: now,
            due: now + patience.least,
            latest: now + patience.most * UNHEARD,
        };
        self.own.insert(node.id(), suspicion);
        self.find_first_due();
    }

    /// Whether this doubt holds no news, as is true of most gossip.
    pub(crate) fn knows(&self, doubt: &Doubt) -> bool {
        self.doubts.get(&doubt.id).is_some_and(|known| {
            (known.epoch, known.incarnation) == (doubt.epoch, doubt.incarnation)
                && (known.accusers.len() == ACCUSERS_MAX
                    || doubt
                        .accusers
                        .iter()
                        .all(|head| known.accusers.contains(head)))
        })
    }

    /// Merges a peer's doubt; returns the result if it is news.
    pub(crate) fn hear(&mut self, me: NodeId, doubt: Doubt, patience: Patience) -> Option<Doubt> {
        let id = doubt.id;
        let news = self.add(doubt)?;
        if self.own.contains_key(&id) {
            self.shorten(id, me, patience);
            self.find_first_due();
        }
        Some(news)
    }

    fn add(&mut self, doubt: Doubt) -> Option<Doubt> {
        let age = |doubt: &Doubt| (doubt.epoch, doubt.incarnation);
        let known = self.doubts.entry(doubt.id).or_insert_with(|| Doubt {
            accusers: Vec::new(),
            ..doubt.clone()
        });
        if age(known) > age(&doubt) {
            return None;
        }
        if age(known) < age(&doubt) {
            *known = Doubt {
                accusers: Vec::new(),
                ..doubt
            };
        }
        let before = known.accusers.len();
        for accuser in doubt.accusers {
            if known.accusers.len() < ACCUSERS_MAX && !known.accusers.contains(&accuser) {
                known.accusers.push(accuser);
            }
        }
        (known.accusers.len() > before).then(|| known.clone())
    }

    /// Recounts the confirmations of a suspicion.
    fn shorten(&mut self, id: NodeId, me: NodeId, patience: Patience) {
        let (Some(own), Some(doubt)) = (self.own.get_mut(&id), self.doubts.get(&id)) else {
            return;
        };
        let same = (doubt.epoch, doubt.incarnation) == (own.node.epoch(), own.incarnation);
        if same {
            let others = doubt.accusers.iter().filter(|head| **head != me.head());
            let due = own.since + patience.after(others.count());
            // The confirmation may have been delayed, and the refutation may be right behind it.
            let earliest = self.not_before.min(own.latest);
            own.due = own.due.min(due.max(earliest));
        }
    }

    /// Recounts the confirmations of all suspicions, because fewer members can confirm them.
    pub(crate) fn shorten_all(&mut self, me: NodeId, patience: Patience) {
        for id in Vec::from_iter(self.own.keys().copied()) {
            self.shorten(id, me, patience);
        }
        self.find_first_due();
    }

    /// Whether this node suspects `node` at this SWIM incarnation number or a later one.
    pub(crate) fn is_accused(&self, node: SwimId, incarnation: Incarnation) -> bool {
        let own = self.own.get(&node.id());
        own.is_some_and(|own| own.node == node && own.incarnation >= incarnation)
    }

    /// Whether this node suspects any incarnation of that node.
    pub(crate) fn accuses(&self, id: NodeId) -> bool {
        self.own.contains_key(&id)
    }

    /// Since when this node suspects that node, if it does.
    pub(crate) fn since(&self, id: NodeId) -> Option<Time> {
        Some(self.own.get(&id)?.since)
    }

    /// When the first suspicion expires.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.first_due
    }

    fn find_first_due(&mut self) {
        self.first_due = self.own.values().map(|own| own.due).min();
    }

    /// Removes a suspicion that has expired, and returns its suspect.
    pub(crate) fn take_due(&mut self, now: Time) -> Option<(SwimId, Incarnation)> {
        self.first_due.filter(|due| *due <= now)?;
        let due = self.own.values().find(|own| own.due <= now)?;
        let id = due.node.id();
        let over = self.own.remove(&id);
        self.find_first_due();
        over.map(|own| (own.node, own.incarnation))
    }

    /// Postpones all suspicions by the time for which this process did not run.
    pub(crate) fn put_off(&mut self, late: Duration) {
        for own in self.own.values_mut() {
            own.since = own.since + late;
            own.due = own.due + late;
            own.latest = own.latest + late;
        }
        self.find_first_due();
    }

    /// Postpones all suspicions to `until`, but not beyond their `latest`, because this node has not been receiving anything.
    pub(crate) fn wait_until(&mut self, until: Time) {
        self.not_before = until;
        for own in self.own.values_mut() {
            own.due = own.due.max(until.min(own.latest));
        }
        self.find_first_due();
    }

    pub(crate) fn doubts(&self) -> impl Iterator<Item = &Doubt> {
        self.doubts.values()
    }

    /// How many members this node suspects.
    pub(crate) fn count(&self) -> usize {
        self.own.len()
    }

    /// Keeps only the entries of members that are still suspect at the incarnation number that `suspect` returns.
    pub(crate) fn retain(&mut self, suspect: impl Fn(NodeId) -> Option<(SwimId, Incarnation)>) {
        self.own.retain(|id, own| {
            suspect(*id).is_some_and(|(node, at)| node == own.node && at == own.incarnation)
        });
        self.doubts.retain(|id, doubt| {
            suspect(*id)
                .is_some_and(|(node, at)| node.epoch() == doubt.epoch && at <= doubt.incarnation)
        });
        self.find_first_due();
    }

    /// Drops this node's suspicions, which belong to its former incarnation.
    pub(crate) fn clear_own(&mut self) {
        self.own.clear();
        self.first_due = None;
    }

    pub(crate) fn audit(&self, audit: &mut Audit) {
        for own in self.own.values() {
            audit.require(
                self.first_due.is_some_and(|at| at <= own.due),
                "a suspicion has a timer",
            );
            audit.require(
                own.since < own.due && own.due <= own.latest,
                "a suspicion ends within its bounds",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Epoch;
    use crate::Identity;

    const SECOND: Duration = Duration::from_secs(1);

    fn id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn node(number: u8) -> SwimId {
        SwimId(Identity {
            id: id(number),
            epoch: Epoch(1),
            addr: ([10, 0, 0, number], 7400).into(),
        })
    }

    fn doubt(incarnation: Incarnation, accusers: &[u8]) -> Doubt {
        Doubt {
            id: id(9),
            epoch: Epoch(1),
            incarnation,
            accusers: accusers.iter().map(|number| id(*number).head()).collect(),
        }
    }

    fn patience(confirmations: usize) -> Patience {
        Patience {
            least: SECOND * 3,
            most: SECOND * 18,
            confirmations,
        }
    }

    #[test]
    fn a_suspicion_gets_shorter_with_each_confirmation() {
        let lasts = |possible, confirmations| patience(possible).after(confirmations).as_millis();
        assert_eq!(
            [0, 1, 2, 3, 4].map(|c| lasts(3, c)),
            [18_000, 10_500, 6_150, 3_000, 3_000]
        );
        assert_eq!([0, 1, 2].map(|c| lasts(2, c)), [18_000, 8_550, 3_000]);
        assert_eq!([0, 1].map(|c| lasts(1, c)), [18_000, 3_000]);
        assert_eq!(lasts(0, 0), 3_000, "no other node can confirm it");
    }

    #[test]
    fn confirmations_count_once_each_and_not_the_own_one() {
        let mut suspicions = Suspicions::default();
        let me = id(1);
        let told = suspicions.accuse(Time::ZERO, me, node(9), 0, patience(3));
        assert_eq!(told, Some(doubt(0, &[1])));
        assert_eq!(
            suspicions.accuse(Time::ZERO, me, node(9), 0, patience(3)),
            None
        );
        let mut due = Vec::new();
        for accusers in [&[1][..], &[2], &[2, 1], &[3, 4], &[5]] {
            let news = suspicions.hear(me, doubt(0, accusers), patience(3));
            let due_ms = suspicions.deadline().expect("it is suspected").as_micros() / 1_000;
            due.push((news.is_some(), due_ms));
        }
        let expected = [
            (false, 18_000),
            (true, 10_500),
            (false, 10_500),
            (true, 3_000),
            (false, 3_000),
        ];
        assert_eq!(due, expected);
        assert!(suspicions.take_due(Time::from_millis(2_999)).is_none());
        assert!(suspicions.take_due(Time::from_millis(3_000)).is_some());
    }

    #[test]
    fn what_was_said_of_an_earlier_incarnation_is_void() {
        let mut suspicions = Suspicions::default();
        let me = id(1);
        suspicions.hear(me, doubt(0, &[2, 3, 4]), patience(3));
        suspicions.accuse(Time::ZERO, me, node(9), 1, patience(3));
        assert_eq!(suspicions.deadline(), Some(Time::from_millis(18_000)));
        assert_eq!(suspicions.hear(me, doubt(0, &[5]), patience(3)), None);
        assert!(suspicions.is_accused(node(9), 1) && !suspicions.is_accused(node(9), 2));
        suspicions.retain(|_| Some((node(9), 2)));
        assert_eq!((suspicions.deadline(), suspicions.doubts.len()), (None, 0));
    }

    #[test]
    fn a_process_that_did_not_run_puts_its_suspicions_off() {
        let mut suspicions = Suspicions::default();
        let me = id(1);
        suspicions.accuse(Time::ZERO, me, node(9), 0, patience(3));
        suspicions.put_off(SECOND * 5);
        suspicions.hear(me, doubt(0, &[2, 3, 4]), patience(3));
        assert_eq!(suspicions.deadline(), Some(Time::from_millis(8_000)));
    }

    #[test]
    fn what_is_confirmed_after_a_silence_leaves_time_for_an_answer() {
        let mut suspicions = Suspicions::default();
        let me = id(1);
        suspicions.accuse(Time::ZERO, me, node(9), 0, patience(3));
        suspicions.wait_until(Time::from_millis(10_500));
        suspicions.hear(me, doubt(0, &[2, 3, 4]), patience(3));
        assert_eq!(suspicions.deadline(), Some(Time::from_millis(10_500)));
    }

    #[test]
    fn a_node_that_receives_nothing_waits_but_not_for_ever() {
        let mut suspicions = Suspicions::default();
        let me = id(1);
        suspicions.accuse(Time::ZERO, me, node(9), 0, patience(3));
        suspicions.wait_until(Time::from_millis(1_000));
        assert_eq!(suspicions.deadline(), Some(Time::from_millis(18_000)));
        suspicions.wait_until(Time::from_millis(20_000));
        assert_eq!(suspicions.deadline(), Some(Time::from_millis(20_000)));
        suspicions.wait_until(Time::from_millis(60_000));
        assert_eq!(suspicions.deadline(), Some(Time::from_millis(36_000)));
    }
}
