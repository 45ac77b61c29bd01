//! The drivers' feeds and their workers, which finish, fail, reject and return messages.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_kept::{Attempted, ConsumerId, Delivery, Verdict};

use super::ledger::{Subscription, result_of};
use super::{Timer, World};
use crate::cluster::{CLIENT, Input};

/// The feeds that keepers have announced, by node and consumer.
#[derive(Default)]
pub(super) struct Feeds(BTreeMap<(usize, ConsumerId), Feed>);

#[derive(Default)]
struct Feed {
    serial: u64,
    /// The attempts that workers have, by position.
    held: BTreeMap<u64, u32>,
    done: BTreeSet<u64>,
}

pub(super) struct Attempt {
    node: usize,
    consumer: ConsumerId,
    feed: u64,
    delivery: Delivery,
}

impl Feeds {
    pub(super) fn retire(&mut self, node: usize, consumer: ConsumerId) {
        let feed = self.0.remove(&(node, consumer));
        assert!(feed.is_some(), "a feed is retired that was not announced");
    }

    pub(super) fn retire_all(&mut self, node: usize) {
        self.0.retain(|(of, _), _| *of != node);
    }
}

impl World {
    pub(super) fn on_feed(&mut self, node: usize, consumer: ConsumerId) {
        self.feeds_opened += 1;
        let feed = Feed {
            serial: self.feeds_opened,
            ..Feed::default()
        };
        let before = self.feeds.0.insert((node, consumer.clone()), feed);
        assert!(before.is_none(), "{consumer:?} is announced twice");
        let count = 1 << self.below(5);
        self.cluster.give(node, Input::Want(consumer, count));
    }

    pub(super) fn on_deliveries(&mut self, node: usize, id: &ConsumerId, all: Vec<Delivery>) {
        let subscription = Subscription::of(id);
        for delivery in all {
            let feed = self.feeds.0.get_mut(&(node, id.clone()));
            let feed = feed.expect("only a feed that was announced delivers");
            let position = delivery.position;
            let serial = feed.serial;
            let was_held = feed.held.insert(position, delivery.attempt).is_some();
            assert!(!was_held, "{id:?} gets {position}, which it has");
            assert!(
                !subscription.is_steady || !feed.done.contains(&position),
                "{id:?} gets {position}, which it has finished"
            );
            assert!(
                !subscription.is_in_order || feed.held.len() == 1,
                "{id:?} has two messages at once"
            );
            self.ledger
                .on_delivery(subscription, serial, &delivery, self.cluster.now_ms);
            if delivery.attempt > 1 {
                self.count("later attempts");
            }
            let ms = if self.is_draining || self.below(20) > 0 {
                self.below(20)
            } else {
                self.below(3_000)
            };
            let attempt = Attempt {
                node,
                consumer: id.clone(),
                feed: serial,
                delivery,
            };
            self.after(ms, Timer::Work(attempt));
        }
    }

    /// The worker keeps the message, as it may.
    pub(super) fn on_recall(&mut self, node: usize, consumer: ConsumerId, position: u64) {
        let subscription = Subscription::of(&consumer);
        assert!(self.feeds.0.contains_key(&(node, consumer)));
        self.ledger
            .on_recall(subscription, position, self.cluster.now_ms);
        self.count("recalls");
    }

    pub(super) fn end_attempt(&mut self, ended: Attempt) {
        let position = ended.delivery.position;
        let attempt = ended.delivery.attempt;
        let reason = || "no".repeat(1 + position as usize % 40);
        let verdict = match self.below(24) {
            _ if self.is_draining => Verdict::Done(CLIENT, result_of(position, attempt)),
            0..4 => Verdict::Failed(reason()),
            4 => Verdict::Lost(reason()),
            5 => Verdict::Rejected(reason()),
            6 => Verdict::Returned,
            _ => Verdict::Done(CLIENT, result_of(position, attempt)),
        };
        let feed = self.feeds.0.get_mut(&(ended.node, ended.consumer.clone()));
        let Some(feed) = feed.filter(|feed| feed.serial == ended.feed) else {
            return;
        };
        feed.held.remove(&position);
        if matches!(verdict, Verdict::Done(..)) {
            feed.done.insert(position);
        }
        self.ledger
            .on_verdict(Subscription::of(&ended.consumer), &ended.delivery, &verdict);
        let attempted = Attempted {
            position,
            attempt,
            verdict,
        };
        self.cluster
            .give(ended.node, Input::Settle(ended.consumer, attempted));
    }
}
