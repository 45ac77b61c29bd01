//! What happens next: events in virtual time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use rolecast_membership::Time;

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
        }
    }
}

impl<E> Schedule<E> {
    /// The time of the event taken out last.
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

    fn keep(&mut self, event: E) -> u32 {
        if let Some(place) = self.free.pop() {
            self.events[place as usize] = Some(event);
            return place;
        }
        self.events.push(Some(event));
        u32::try_from(self.events.len() - 1).expect("fewer events wait than 2^32")
    }

    /// Takes out the next event, and moves time on to it.
    pub fn take_next(&mut self) -> Option<(Time, E)> {
        if self.near.is_empty() {
            let (moment, entries) = self.far.pop_first()?;
            self.near_until = Time::from_micros((moment + 1).saturating_mul(MOMENT_US));
            self.near = entries.into();
        }
        let Reverse(Entry { at, place, .. }) = self.near.pop()?;
        self.now = at;
        self.free.push(place);
        let event = self.events[place as usize].take();
        Some((at, event.expect("it was kept until its time")))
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
}
