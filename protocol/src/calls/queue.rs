//! The calls to a role that none of its subscriptions has begun, and the choice of a subscription for each.
//!
//! A call without a sticky key goes to the first subscription that asks, so it never waits behind a busy one.
//! A key belongs to one subscription, by rendezvous hashing. When that changes, the key moves with all its waiting calls.
//! It does not move while its subscription has begun one of them and has not asked for the next, so they never run side by side.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;

use crate::api::InboxId;

/// The waiting calls of one role. The engine bounds them like the calls in one inbox.
#[derive(Debug)]
pub struct CallQueue<T> {
    /// The lowest and the highest of the numbers that order the calls.
    first: u64,
    last: u64,
    unkeyed: VecDeque<(u64, T)>,
    /// The calls with keys, while there is no subscription.
    unowned: BTreeMap<u64, (NonZeroU32, T)>,
    /// Boxed, because a map allocates room for eleven values, and most have one.
    subscriptions: BTreeMap<InboxId, Box<Subscription<T>>>,
    keyed_count: usize,
    /// Whether a call with a key was ever taken.
    has_had_keys: bool,
    /// How often the keys were rebalanced.
    generation: u64,
}

#[derive(Debug)]
struct Subscription<T> {
    /// The calls with its keys, by their numbers.
    keyed: BTreeMap<u64, (NonZeroU32, T)>,
    /// The key of the call that it has begun last, until it asks again, and the queue's `generation` at that time.
    in_hand: Option<(NonZeroU32, u64)>,
    hangs: bool,
}

impl<T> Default for CallQueue<T> {
    fn default() -> Self {
        CallQueue {
            first: u64::MAX / 2,
            last: u64::MAX / 2,
            unowned: BTreeMap::new(),
            unkeyed: VecDeque::new(),
            subscriptions: BTreeMap::new(),
            keyed_count: 0,
            has_had_keys: false,
            generation: 0,
        }
    }
}

impl<T> CallQueue<T> {
    /// Adds a subscription, which takes over its share of the keys.
    pub fn add(&mut self, id: InboxId) {
        self.generation += 1;
        let mut keyed = std::mem::take(&mut self.unowned);
        if self.keyed_count > 0 {
            for (&other, own) in &mut self.subscriptions {
                let in_hand = own.in_hand.map(|(key, _)| key);
                let moves = |(key, _): &(NonZeroU32, T)| {
                    Some(*key) != in_hand && (own.hangs || weight(*key, id) > weight(*key, other))
                };
                let (moved, rest) = split(&mut own.keyed, moves);
                own.keyed = rest;
                keyed.extend(moved);
            }
        }
        let subscription = Subscription {
            keyed,
            in_hand: None,
            hangs: false,
        };
        self.subscriptions.insert(id, Box::new(subscription));
    }

    /// A subscription that hangs has keys only while all others hang too.
    pub fn set_hanging(&mut self, id: InboxId, hangs: bool) {
        let Some(own) = self.subscriptions.get_mut(&id) else {
            return;
        };
        own.hangs = hangs;
        self.generation += 1;
        let all = self.subscriptions.values_mut();
        let keyed = all.flat_map(|own| std::mem::take(&mut own.keyed)).collect();
        self.assign_all(keyed);
    }

    /// Removes a subscription. Its keys go to the others, or wait for the next one.
    pub fn remove(&mut self, id: InboxId) {
        if let Some(ended) = self.subscriptions.remove(&id) {
            self.assign_all(ended.keyed);
        }
    }

    /// Appends a call. Returns the only subscription that may take it, if it has a key.
    #[inline]
    pub fn push(&mut self, key: Option<NonZeroU32>, call: T) -> Option<InboxId> {
        self.last += 1;
        let Some(key) = key else {
            self.unkeyed.push_back((self.last, call));
            return None;
        };
        self.keyed_count += 1;
        self.assign(self.last, key, call)
    }

    /// Puts a call that was taken back in front of all others.
    pub fn push_front(&mut self, key: Option<NonZeroU32>, call: T) {
        self.first -= 1;
        let Some(key) = key else {
            return self.unkeyed.push_front((self.first, call));
        };
        self.keyed_count += 1;
        self.assign(self.first, key, call);
    }

    /// Whether no call waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keyed_count == 0 && self.unkeyed.is_empty()
    }

    /// A subscription asks for its next message, so the key of its last call is free to move. Returns whether calls may have moved.
    #[inline]
    pub fn release(&mut self, id: InboxId) -> bool {
        if !self.has_had_keys {
            return false;
        }
        let Some(own) = self.subscriptions.get_mut(&id) else {
            return false;
        };
        let is_outdated = own
            .in_hand
            .take()
            .is_some_and(|(_, at)| at != self.generation);
        if is_outdated {
            let keyed = std::mem::take(&mut own.keyed);
            self.assign_all(keyed);
        }
        is_outdated
    }

    /// The oldest call that this subscription may take, after [`CallQueue::release`].
    #[inline]
    pub fn take(&mut self, id: InboxId) -> Option<T> {
        if self.keyed_count > 0
            && let Some(own) = self.subscriptions.get_mut(&id)
            && let Some(first) = own.keyed.first_entry()
            && (self.unkeyed.front()).is_none_or(|(number, _)| number > first.key())
        {
            let (key, call) = first.remove();
            own.in_hand = Some((key, self.generation));
            self.has_had_keys = true;
            self.keyed_count -= 1;
            return Some(call);
        }
        self.unkeyed.pop_front().map(|(_, call)| call)
    }

    /// Whether calls wait for particular subscriptions.
    #[must_use]
    pub fn has_keyed(&self) -> bool {
        self.keyed_count > 0
    }

    /// Takes out the oldest call of a subscription's keys, if it is not worth running any more.
    pub fn pop_stale(&mut self, id: InboxId, is_stale: impl Fn(&T) -> bool) -> Option<T> {
        let first = self.subscriptions.get_mut(&id)?.keyed.first_entry()?;
        if !is_stale(&first.get().1) {
            return None;
        }
        self.keyed_count -= 1;
        Some(first.remove().1)
    }

    /// Takes calls out, oldest first.
    pub fn withdraw(&mut self, is_withdrawn: impl Fn(&T) -> bool) -> Vec<T> {
        let unkeyed = std::mem::take(&mut self.unkeyed).into_iter();
        let (mut withdrawn, rest): (Vec<_>, _) = unkeyed.partition(|(_, call)| is_withdrawn(call));
        self.unkeyed = rest.into();
        let owned = self.subscriptions.values_mut().map(|own| &mut own.keyed);
        for calls in owned.chain([&mut self.unowned]) {
            let (keyed, rest) = split(calls, |(_, call)| is_withdrawn(call));
            *calls = rest;
            self.keyed_count -= keyed.len();
            withdrawn.extend(keyed.into_iter().map(|(number, (_, call))| (number, call)));
        }
        withdrawn.sort_by_key(|(number, _)| *number);
        withdrawn.into_iter().map(|(_, call)| call).collect()
    }

    fn assign_all(&mut self, calls: BTreeMap<u64, (NonZeroU32, T)>) {
        for (number, (key, call)) in calls {
            self.assign(number, key, call);
        }
    }

    fn assign(&mut self, number: u64, key: NonZeroU32, call: T) -> Option<InboxId> {
        let owner = self.subscriptions.iter_mut().max_by_key(|(id, own)| {
            let is_in_hand = own.in_hand.is_some_and(|(own, _)| own == key);
            (is_in_hand, !own.hangs, weight(key, **id))
        });
        let Some((&id, owner)) = owner else {
            self.unowned.insert(number, (key, call));
            return None;
        };
        owner.keyed.insert(number, (key, call));
        Some(id)
    }
}

/// Empties a map into the entries that meet a condition, and the others.
fn split<V>(
    map: &mut BTreeMap<u64, V>,
    condition: impl Fn(&V) -> bool,
) -> (BTreeMap<u64, V>, BTreeMap<u64, V>) {
    let entries = std::mem::take(map).into_iter();
    entries.partition(|(_, value)| condition(value))
}

/// The finalizer of SplitMix64, which is a bijection, so two subscriptions never tie.
fn weight(key: NonZeroU32, InboxId(id): InboxId) -> u64 {
    let mut mixed = u64::from(key.get()) << 32 ^ id;
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_calls_of_a_key_run_once_in_order_and_never_side_by_side(
            steps in vec((0..8_u8, 0..5_u32), 0..200),
        ) {
            let mut queue = CallQueue::default();
            let mut live = vec![InboxId(0)];
            queue.add(live[0]);
            let mut waiting: BTreeMap<u32, VecDeque<usize>> = BTreeMap::new();
            let mut running = BTreeMap::new();
            let drain = (0..1_000).map(|turn| (7, turn));
            for (number, (step, choice)) in steps.into_iter().chain(drain).enumerate() {
                let id = live[choice as usize % live.len()];
                match step {
                    0 if live.len() < 4 => {
                        live.push(InboxId(number as u64 + 1));
                        queue.add(InboxId(number as u64 + 1));
                    }
                    1 if live.len() > 1 => {
                        live.retain(|other| *other != id);
                        running.remove(&id);
                        queue.remove(id);
                    }
                    0..=4 => {
                        queue.push(NonZeroU32::new(choice), (choice, number));
                        waiting.entry(choice).or_default().push_back(number);
                    }
                    _ => {
                        running.remove(&id);
                        queue.release(id);
                        let Some((key, call)) = queue.take(id) else { continue };
                        prop_assert_eq!(waiting.entry(key).or_default().pop_front(), Some(call));
                        prop_assert!(key == 0 || running.values().all(|other| *other != key));
                        running.insert(id, key);
                    }
                }
            }
            prop_assert!(waiting.values().all(VecDeque::is_empty) && !queue.has_keyed());
        }
    }

    #[test]
    fn calls_that_are_put_back_come_first_and_keep_their_keys_without_a_subscription() {
        let mut queue = CallQueue::default();
        let key = NonZeroU32::new(17);
        queue.add(InboxId(1));
        queue.push(key, 3);
        queue.push(None, 4);
        queue.remove(InboxId(1));
        queue.push_front(None, 2);
        queue.push_front(key, 1);
        assert!(queue.has_keyed());
        queue.add(InboxId(2));
        let taken = Vec::from_iter(std::iter::from_fn(|| queue.take(InboxId(2))));
        assert!(taken == [1, 2, 3, 4] && queue.is_empty());
    }

    #[test]
    fn a_key_stays_and_a_new_subscription_takes_its_share_with_the_backlog() {
        let mut queue = CallQueue::default();
        queue.add(InboxId(1));
        for key in (1..=100).chain(1..=100) {
            assert_eq!(queue.push(NonZeroU32::new(key), key), Some(InboxId(1)));
        }
        queue.add(InboxId(2));
        let moved = Vec::from_iter(std::iter::from_fn(|| queue.take(InboxId(2))));
        let (first, second) = moved.split_at(moved.len() / 2);
        assert!((35..65).contains(&first.len()) && first == second);
        for &key in first {
            assert_eq!(queue.push(NonZeroU32::new(key), key), Some(InboxId(2)));
        }
    }
}
