//! The scheduler of every simulated network: events and the timeouts of nodes, in virtual time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use crate::Time;

/// Events that are due, in the order of their time; those of the same time in the order in which they were put in.
///
/// The events stay where they are put; what is sorted are their times, which are a fraction of the size.
/// Only the events of the next moment are sorted: thousands of others wait, mostly timeouts, and would not fit into the cache.
#[derive(Debug)]
pub struct Schedule<E> {
    /// What is due before `near_until`.
    near: BinaryHeap<Reverse<Entry>>,
    near_until: Time,
    /// The rest, by [`moment`].
    far: BTreeMap<u64, Vec<Reverse<Entry>>>,
    events: Vec<Option<E>>,
    /// Places in `events` that are free.
    free: Vec<u32>,
    inserted: u64,
    now: Time,
    /// The timeout of each node that has one, and the same by time.
    timeouts: BTreeMap<usize, Time>,
    timeouts_by_time: BTreeSet<(Time, usize)>,
}

/// What happens next.
#[derive(Debug, PartialEq, Eq)]
pub enum Due<E> {
    /// An event that was put in.
    Event(E),
    /// The timeout of the node with this index.
    Timeout(usize),
}

/// In the order in which they come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    at: Time,
    number: u64,
    place: u32,
}

/// So long is a moment.
const MOMENT_US: u64 = 8_192;

/// The moment in which this lies.
fn moment(at: Time) -> u64 {
    at.as_micros() / MOMENT_US
}

impl<E> Default for Schedule<E> {
    fn default() -> Self {
        Schedule {
            near: BinaryHeap::new(),
            near_until: Time::ZERO,
            far: BTreeMap::new(),
            events: Vec::new(),
            free: Vec::new(),
            inserted: 0,
            now: Time::ZERO,
            timeouts: BTreeMap::new(),
            timeouts_by_time: BTreeSet::new(),
        }
    }
}

impl<E> Schedule<E> {
    /// An empty schedule whose time starts at `now`.
    #[must_use]
    pub fn starting_at(now: Time) -> Self {
        Schedule {
            now,
            ..Schedule::default()
        }
    }

    /// The virtual time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// How many events wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.events.len() - self.free.len()
    }

    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Puts an event in; one that is due in the past is due at once.
    pub fn put(&mut self, at: Time, event: E) {
        let place = self.keep(event);
        let number = self.inserted;
        self.inserted += 1;
        let at = at.max(self.now);
        let entry = Reverse(Entry { at, number, place });
        if at < self.near_until {
            self.near.push(entry);
        } else {
            self.far.entry(moment(at)).or_default().push(entry);
        }
    }

    /// Puts an event in that is due after a delay.
    pub fn put_after(&mut self, delay: Duration, event: E) {
        self.put(self.now + delay, event);
    }

    /// Replaces the timeout of a node. Each node has at most one.
    pub fn set_timeout(&mut self, node: usize, at: Option<Time>) {
        let before = match at {
            Some(at) => self.timeouts.insert(node, at),
            None => self.timeouts.remove(&node),
        };
        if before == at {
            return;
        }
        if let Some(before) = before {
            self.timeouts_by_time.remove(&(before, node));
        }
        self.timeouts_by_time.extend(at.map(|at| (at, node)));
    }

    fn keep(&mut self, event: E) -> u32 {
        if let Some(place) = self.free.pop() {
            self.events[place as usize] = Some(event);
            return place;
        }
        self.events.push(Some(event));
        u32::try_from(self.events.len() - 1).expect("fewer events wait than 2^32")
    }

    /// When the next event is due.
    pub fn next_event_at(&mut self) -> Option<Time> {
        if self.near.is_empty() {
            let (moment, entries) = self.far.pop_first()?;
            self.near_until = Time::from_micros((moment + 1).saturating_mul(MOMENT_US));
            self.near = entries.into();
        }
        self.near.peek().map(|Reverse(entry)| entry.at)
    }

    /// Takes out the next event, and moves time on to it.
    pub fn take_next(&mut self) -> Option<(Time, E)> {
        self.next_event_at()?;
        let Reverse(Entry { at, place, .. }) = self.near.pop()?;
        self.now = at;
        self.free.push(place);
        let event = self.events[place as usize].take();
        Some((at, event.expect("it was kept until its time")))
    }

    /// Takes out the next event if it is due by `end`, and moves time on to it. Otherwise it moves time on to `end`.
    pub fn take_event_until(&mut self, end: Time) -> Option<E> {
        if self.next_event_at().is_some_and(|at| at <= end) {
            return self.take_next().map(|(_, event)| event);
        }
        self.now = self.now.max(end);
        None
    }

    /// As [`take_event_until`](Self::take_event_until), with timeouts. At the same time, events come first, and then timeouts by node.
    pub fn take_until(&mut self, end: Time) -> Option<Due<E>> {
        let timeout = self.timeouts_by_time.first().copied();
        let timeout = timeout.filter(|&(at, _)| at <= end);
        if let Some(event) = self.take_event_until(timeout.map_or(end, |(at, _)| at)) {
            return Some(Due::Event(event));
        }
        let (_, node) = timeout?;
        self.set_timeout(node, None);
        Some(Due::Timeout(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_as_put_in() {
        let mut schedule = Schedule::default();
        let far = 3 * MOMENT_US;
        for (at, name) in [(5, 'd'), (far, 'f'), (1, 'a'), (3, 'b'), (3, 'c')] {
            schedule.put(Time::from_micros(at), name);
        }
        assert_eq!(schedule.len(), 5);
        let mut order = String::new();
        while let Some((at, name)) = schedule.take_next() {
            order.push(name);
            if name == 'a' {
                // Before others that were due when time came this far.
                schedule.put(Time::from_micros(2), 'A');
            }
            if name == 'd' {
                assert_eq!(at, Time::from_micros(5));
                // Due in the past: due at once.
                schedule.put(Time::from_micros(2), 'e');
            }
        }
        assert_eq!(order, "aAbcdef");
        assert_eq!(schedule.now(), Time::from_micros(far));
        assert!(schedule.is_empty());
    }

    #[test]
    fn a_node_has_one_timeout_which_comes_after_the_events_of_its_time() {
        let at = Time::from_millis;
        let mut schedule = Schedule::default();
        schedule.set_timeout(2, Some(at(1)));
        schedule.set_timeout(2, Some(at(20)));
        schedule.set_timeout(1, Some(at(20)));
        schedule.set_timeout(0, Some(at(5)));
        schedule.set_timeout(0, None);
        schedule.put(at(20), 'a');
        schedule.put(at(40), 'b');
        assert_eq!(schedule.take_until(at(10)), None);
        assert_eq!(schedule.now(), at(10));
        let due: Vec<_> = std::iter::from_fn(|| schedule.take_until(at(30))).collect();
        assert_eq!(due, [Due::Event('a'), Due::Timeout(1), Due::Timeout(2)]);
        assert_eq!(schedule.now(), at(30));
    }
}
