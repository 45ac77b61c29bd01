//! What senders sent, in the order of each, though large payloads take their time.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;

use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rolecast::NodeId;

/// Holds back what a sender sent after a large payload until that is there as a whole.
///
/// A message never waits for another sender, and never for ever: if a payload takes too long, the messages behind it go first.
pub(crate) struct InOrder<T> {
    /// Large payloads in flight, each with its sender and its number.
    coming: FuturesUnordered<BoxFuture<'static, (NodeId, u64, T)>>,
    numbered: u64,
    /// Of each sender, what it sent since a large payload that has not come.
    held: BTreeMap<NodeId, Held<T>>,
    /// The items that can be taken.
    ready: VecDeque<T>,
}

struct Held<T> {
    slots: VecDeque<HeldSlot<T>>,
    bytes: usize,
}

enum HeldSlot<T> {
    Coming(u64),
    /// An item, and the bytes that it counts for.
    There(T, usize),
}

/// The most bytes that wait behind one sender's large payload. Each message counts with [`SLOT_BYTES`] of overhead.
const HELD_BYTES_MAX: usize = 16 << 20;
const SLOT_BYTES: usize = 64;

impl<T> Default for InOrder<T> {
    fn default() -> Self {
        InOrder {
            coming: FuturesUnordered::new(),
            numbered: 0,
            held: BTreeMap::new(),
            ready: VecDeque::new(),
        }
    }
}

impl<T: 'static> InOrder<T> {
    /// Whether nothing is held back or waits to be taken, so that whatever comes next may go at once.
    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.ready.is_empty()
    }

    /// Adds an item that has arrived whole, and occupies this many bytes.
    pub(crate) fn put(&mut self, from: NodeId, item: T, bytes: usize) {
        let Some(held) = self.held.get_mut(&from) else {
            self.ready.push_back(item);
            return;
        };
        held.bytes += bytes + SLOT_BYTES;
        held.slots
            .push_back(HeldSlot::There(item, bytes + SLOT_BYTES));
        // The order is given up to bound the memory. The large payloads follow when they arrive.
        if held.bytes > HELD_BYTES_MAX {
            let slots = self.held.remove(&from).map(|held| held.slots);
            let there = slots.into_iter().flatten().filter_map(HeldSlot::there);
            self.ready.extend(there);
        }
    }

    /// Adds an item that is ordered among all senders, and so does not wait for its own sender's payloads.
    pub(crate) fn put_at_once(&mut self, item: T) {
        self.ready.push_back(item);
    }

    /// Adds a large payload that is in flight.
    pub(crate) fn put_coming(
        &mut self,
        from: NodeId,
        item: impl Future<Output = T> + Send + 'static,
    ) {
        let number = self.numbered;
        self.numbered += 1;
        let held = self.held.entry(from).or_insert_with(|| Held {
            slots: VecDeque::new(),
            bytes: 0,
        });
        held.slots.push_back(HeldSlot::Coming(number));
        let coming = item.map(move |item| (from, number, item));
        self.coming.push(coming.boxed());
    }

    /// The next item, or `None` if nothing is in flight. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<T> {
        while self.ready.is_empty() {
            let (from, number, item) = self.coming.next().await?;
            self.fill(from, number, item);
        }
        self.ready.pop_front()
    }

    /// A large payload has come, or never will.
    fn fill(&mut self, from: NodeId, number: u64, item: T) {
        let held = self.held.get_mut(&from);
        let slot = held.and_then(|held| {
            let mut slots = held.slots.iter_mut();
            slots.find(|slot| matches!(slot, HeldSlot::Coming(coming) if *coming == number))
        });
        let Some(slot) = slot else {
            // `put` has released the messages behind this payload, because too many were waiting.
            self.ready.push_back(item);
            return;
        };
        *slot = HeldSlot::There(item, 0);
        self.release(from);
    }

    /// Releases a sender's items up to its first payload that is still in flight.
    fn release(&mut self, from: NodeId) {
        let Some(held) = self.held.get_mut(&from) else {
            return;
        };
        while let Some(HeldSlot::There(_, bytes)) = held.slots.front() {
            held.bytes -= bytes;
            self.ready
                .extend(held.slots.pop_front().and_then(HeldSlot::there));
        }
        if held.slots.is_empty() {
            self.held.remove(&from);
        }
    }
}

impl<T> HeldSlot<T> {
    fn there(self) -> Option<T> {
        match self {
            HeldSlot::There(item, _) => Some(item),
            HeldSlot::Coming(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::pending;
    use tokio::sync::oneshot;

    use super::*;

    fn ready(order: &mut InOrder<String>) -> Vec<String> {
        std::iter::from_fn(|| order.next().now_or_never().flatten()).collect()
    }

    fn put(order: &mut InOrder<String>, from: u8, item: &str) {
        let from = NodeId::from_bytes([from; 32]);
        order.put(from, item.to_owned(), item.len());
    }

    fn put_coming(order: &mut InOrder<String>, from: u8) -> oneshot::Sender<String> {
        let (sender, receiver) = oneshot::channel();
        let item = receiver.map(|item| item.expect("it is sent"));
        order.put_coming(NodeId::from_bytes([from; 32]), item);
        sender
    }

    #[test]
    fn each_senders_payloads_go_in_its_order() {
        let mut order = InOrder::default();
        put(&mut order, 1, "one");
        let first = put_coming(&mut order, 1);
        put(&mut order, 1, "three");
        let second = put_coming(&mut order, 1);
        put(&mut order, 1, "five");
        put(&mut order, 2, "another's");
        assert_eq!(ready(&mut order), ["one", "another's"]);
        second.send("four is lost".to_owned()).unwrap();
        assert_eq!(ready(&mut order), [""; 0]);
        first.send("two".to_owned()).unwrap();
        assert_eq!(ready(&mut order), ["two", "three", "four is lost", "five"]);
        assert!(order.is_idle());
    }

    #[test]
    fn messages_that_were_released_do_not_count_against_the_limit() {
        let mut order = InOrder::default();
        let long = "x".repeat(HELD_BYTES_MAX / 4);
        let mut earlier = put_coming(&mut order, 1);
        for _ in 0..5 {
            put(&mut order, 1, &long);
            assert_eq!(ready(&mut order).len(), 0);
            let later = put_coming(&mut order, 1);
            earlier.send("large".to_owned()).unwrap();
            assert_eq!(ready(&mut order).len(), 2);
            earlier = later;
        }
    }

    #[test]
    fn what_takes_too_long_is_overtaken_in_the_end() {
        let mut order = InOrder::default();
        order.put_coming(NodeId::from_bytes([2; 32]), pending());
        let late = put_coming(&mut order, 1);
        let long = "x".repeat(HELD_BYTES_MAX / 4);
        for _ in 0..3 {
            put(&mut order, 1, &long);
            assert_eq!(ready(&mut order), [""; 0]);
        }
        put(&mut order, 1, &long);
        assert_eq!(ready(&mut order).len(), 4);
        put(&mut order, 1, "next");
        assert_eq!(ready(&mut order), ["next"]);
        late.send("late".to_owned()).unwrap();
        assert_eq!(ready(&mut order), ["late"]);
    }
}
