//! The drivers' tasks for consumers, and their workers, which finish, fail, reject and return messages.
//!
//! These workers end with their leader. Those in `jobs/leases.rs` outlive it.

use std::collections::BTreeMap;

use rolecast_kept::{ConsumerId, Delivery, Order};
use rolecast_queue::Outcome;

use super::ledger::{Subscription, result_of};
use super::{Timer, World};

/// The feeds that keepers have announced, by node and consumer.
#[derive(Default)]
pub(super) struct Feeds {
    open: BTreeMap<(usize, ConsumerId), Feed>,
}

#[derive(Default)]
struct Feed {
    serial: u64,
    /// The attempts that workers have, by position.
    held: BTreeMap<u64, Delivery>,
}

pub(super) struct Attempt {
    node: usize,
    consumer: ConsumerId,
    feed: u64,
    delivery: Delivery,
}

impl Feeds {
    fn retire(&mut self, node: usize, consumer: &ConsumerId) {
        let feed = self.open.remove(&(node, consumer.clone()));
        feed.expect("only a feed that was announced is retired");
    }

    pub(super) fn retire_all(&mut self, node: usize) {
        let own = self.open.keys().filter(|(of, _)| *of == node);
        for (_, consumer) in Vec::from_iter(own.cloned()) {
            self.retire(node, &consumer);
        }
    }
}

impl World {
    pub(super) fn on_order(&mut self, node: usize, consumer: &ConsumerId, order: Order) {
        match order {
            Order::Serve => self.on_serve(node, consumer),
            // The worker goes on, as it may.
            Order::Cancel(..) | Order::Invite { .. } => {}
            Order::Retire => self.feeds.retire(node, consumer),
        }
    }

    fn on_serve(&mut self, node: usize, consumer: &ConsumerId) {
        self.feeds_opened += 1;
        let feed = Feed {
            serial: self.feeds_opened,
            ..Feed::default()
        };
        let before = self.feeds.open.insert((node, consumer.clone()), feed);
        assert!(before.is_none(), "{consumer:?} is announced twice");
        let count = 1 << self.below(5);
        self.cluster.set_window(node, consumer, count);
    }

    pub(super) fn on_deliveries(&mut self, node: usize, id: &ConsumerId, all: Vec<Delivery>) {
        for delivery in all {
            let attempt = delivery.attempt;
            let serial = self.hold(node, id, delivery.clone());
            self.ledger
                .on_delivery(Subscription::of(id), serial, &delivery, self.cluster.now_ms);
            if attempt.number > 1 {
                self.count("later attempts");
            }
        }
    }

    /// Lets a worker have an attempt for a while; returns the number of its feed.
    fn hold(&mut self, node: usize, id: &ConsumerId, delivery: Delivery) -> u64 {
        let subscription = Subscription::of(id);
        let feed = self.feeds.open.get_mut(&(node, id.clone()));
        let feed = feed.expect("only a feed that was announced delivers");
        let position = delivery.attempt.position;
        let serial = feed.serial;
        let was_held = feed.held.insert(position, delivery.clone()).is_some();
        assert!(!was_held, "{id:?} gets {position}, which it has");
        assert!(
            !subscription.is_in_order || feed.held.len() == 1,
            "{id:?} has two messages at once"
        );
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
        self.after(ms, Timer::Work(Box::new(attempt)));
        serial
    }

    pub(super) fn end_attempt(&mut self, ended: Attempt) {
        let attempt = ended.delivery.attempt;
        let position = attempt.position;
        let reason = || "no".repeat(1 + position as usize % 40);
        let outcome = match self.below(24) {
            _ if self.is_draining => Outcome::Done(result_of(position, attempt.number)),
            0..4 => Outcome::Failed(reason()),
            4 => Outcome::Crashed(reason()),
            5 => Outcome::Rejected(reason()),
            6 => Outcome::Returned,
            _ => Outcome::Done(result_of(position, attempt.number)),
        };
        let feed = self
            .feeds
            .open
            .get_mut(&(ended.node, ended.consumer.clone()));
        let Some(feed) = feed.filter(|feed| feed.serial == ended.feed) else {
            return;
        };
        feed.held.remove(&position);
        self.ledger.on_ended(
            Subscription::of(&ended.consumer),
            ended.feed,
            &ended.delivery,
            &outcome,
        );
        (self.cluster).end_attempt(ended.node, &ended.consumer, ended.delivery.terms, outcome);
    }
}
