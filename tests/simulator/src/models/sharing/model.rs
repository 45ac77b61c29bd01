//! The promises for each role, which hold whatever flows its messages travel in.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use rolecast_sim::{millis, secs};

use super::{History, Reader, SENDER, Send, Trouble};
use crate::models::lan::NEVER;

/// How long a message takes while nothing is wrong, even behind a small window.
const ARRIVES_WITHIN: Duration = millis(500);
/// How long a stalled reader holds up the other readers of its roles.
const LEFT_BEHIND_WITHIN: Duration = secs(13);
/// A subscription is told of what it has missed only once it is this old.
const KNOWN_WITHIN: Duration = millis(1_200);

pub(super) fn check(history: &History) {
    for (index, send) in history.sends.iter().enumerate() {
        history.require(send.result.is_ok(), "a send fails", &(index, send));
    }
    for (number, reader) in history.readers.iter().enumerate() {
        history.check_messages(reader);
        if reader.place == SENDER && history.trouble == Trouble::Crash {
            continue;
        }
        for (index, send) in history.sends.iter().enumerate() {
            if reader.takes(send) {
                history.check_delivery(number, index);
            }
        }
        let has_cause = reader.losses.is_empty() || history.may_be_told(number);
        history.require(has_cause, "a report has no cause", reader);
    }
}

impl History {
    /// The messages of each role come once and in order, with the ids of their receipts.
    fn check_messages(&self, reader: &Reader) {
        let mut last = BTreeMap::new();
        for &(index, id, _) in &reader.messages {
            let send = &self.sends[index];
            let evidence = (index, send, reader);
            self.require(reader.takes(send), "a wrong message arrives", &evidence);
            let is_in_order = last.insert(&send.role, index) < Some(index);
            self.require(is_in_order, "a message is repeated or overtaken", &evidence);
            let has_its_id = send.id.is_none_or(|own| own == id);
            self.require(has_its_id, "a receipt has another id", &evidence);
        }
    }

    /// A message comes in time, or its loss is both necessary and reported.
    fn check_delivery(&self, number: usize, index: usize) {
        let reader = &self.readers[number];
        let send = &self.sends[index];
        let evidence = (index, send, reader);
        let is_victim = reader.place == self.victim;
        if let Some(at) = reader.got_at(index) {
            let due_at = match self.trouble {
                Trouble::None => send.began_at + ARRIVES_WITHIN,
                Trouble::Stall if number > 0 => send.began_at + LEFT_BEHIND_WITHIN,
                _ => NEVER,
            };
            return self.require(at <= due_at, "a message is late", &evidence);
        }
        if reader.closed_at < NEVER || send.returned_at == NEVER {
            return;
        }
        // An announcement does not wait for a sender that is out of reach.
        let was_cut_off = is_victim
            && !matches!(self.trouble, Trouble::None | Trouble::Stall)
            && reader.announced_at >= self.trouble_at;
        if was_cut_off {
            let is_old = reader.opened_at + KNOWN_WITHIN < send.began_at;
            let must_know = is_old && self.trouble != Trouble::Crash;
            let is_told = !reader.losses.is_empty();
            return self.require(is_told || !must_know, "a loss is not reported", &evidence);
        }
        if reader.announced_at >= send.began_at {
            return;
        }
        if self.trouble == Trouble::Crash {
            let has_survived = self.readers.iter().any(|other| {
                other.place != SENDER && !other.is_observer && other.got_at(index).is_some()
            });
            let is_owed = has_survived && !reader.is_observer;
            return self.require(!is_owed, "only some holders get a message", &evidence);
        }
        self.require(self.may_lose(number), "a message is lost", &evidence);
        let is_told = !reader.losses.is_empty();
        self.require(is_told, "a loss is not reported", &evidence);
    }

    fn may_be_told(&self, number: usize) -> bool {
        let reader = &self.readers[number];
        // Its sender may not have known of it, or may have left its node behind.
        let is_late = reader.place == self.victim && !reader.opened_at.is_zero();
        self.may_lose(number)
            || self.trouble == Trouble::Crash
            || self.is_observer_before_another(reader)
            || is_late && self.trouble != Trouble::None
    }

    /// After an outage, a sender tells a node what a new subscription may have missed, and the report reaches its observers too.
    fn is_observer_before_another(&self, reader: &Reader) -> bool {
        let is_later =
            |other: &Reader| other.place == reader.place && other.opened_at > reader.opened_at;
        let is_outage = matches!(self.trouble, Trouble::ShortCut | Trouble::LongCut);
        is_outage && reader.is_observer && self.readers.iter().any(is_later)
    }

    fn may_lose(&self, reader: usize) -> bool {
        match self.trouble {
            Trouble::None | Trouble::Crash | Trouble::ShortCut => false,
            Trouble::LongCut => self.readers[reader].place == self.victim,
            Trouble::Stall => reader == 0,
        }
    }

    #[track_caller]
    fn require(&self, holds: bool, breach: &str, evidence: &dyn Debug) {
        let trouble = (self.trouble, self.trouble_at, self.calm_at);
        assert!(holds, "{breach}, with {trouble:?}: {evidence:?}");
    }
}

impl Reader {
    fn takes(&self, send: &Send) -> bool {
        match self.name.strip_suffix('*') {
            Some(prefix) => send.role.starts_with(prefix),
            None => send.role == self.name,
        }
    }

    fn got_at(&self, index: usize) -> Option<Duration> {
        let message = self.messages.iter().find(|(own, ..)| *own == index);
        message.map(|(.., at)| *at)
    }
}
