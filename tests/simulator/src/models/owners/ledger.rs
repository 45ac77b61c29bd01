//! What is known of one channel: which message is at which position.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rolecast_quorum::{AppendOutcome, Delivery};

use super::clock::Instant;

/// A process: its machine, and which of that machine's processes it is.
type Process = (usize, u64);

/// The encoded headers of a message; every other one has none.
pub(crate) fn headers_of(text: u64) -> String {
    match text % 2 {
        0 => format!("text:{text}\n"),
        _ => String::new(),
    }
}

#[derive(Default)]
pub(crate) struct Ledger {
    texts: u64,
    /// The message at each position, as its first receiver saw it.
    known: BTreeMap<u64, u64>,
    places: BTreeMap<u64, u64>,
    /// The next position of each receiver.
    next: BTreeMap<Process, u64>,
    /// The positions that a receiver has passed without a report, as it does after a generation without messages.
    jumps: Vec<Range<u64>>,
    /// The positions of messages that senders were told of.
    promised: BTreeSet<u64>,
    /// When each message was sent, and the highest position that had been promised by then.
    sent: BTreeMap<u64, (Instant, Option<u64>)>,
    /// Since when each receiver holds the role, and where it began.
    holders: BTreeMap<Process, (Instant, Option<u64>)>,
    pub(crate) received: u64,
    /// When an elector last lost its memory or had no group. The electors have every message that was sent later.
    pub(crate) forgotten_at: Instant,
}

impl Ledger {
    /// A message that has not been sent before.
    pub(crate) fn next_text(&mut self, now: Instant) -> u64 {
        self.texts += 1;
        let promised = self.promised.last().copied();
        self.sent.insert(self.texts, (now, promised));
        self.texts
    }

    /// A process holds the role from now on.
    pub(crate) fn hold(&mut self, process: Process, now: Instant) {
        self.holders.insert(process, (now, None));
    }

    /// No holder began after a message that was sent while it held the role.
    pub(crate) fn check_beginnings(&self) -> Result<(), String> {
        for (process, (since, first)) in &self.holders {
            let mut skipped = self.known.range(..first.unwrap_or(0));
            if let Some((position, text)) = skipped.find(|(_, text)| self.sent[text].0 >= *since) {
                return Err(format!("{process:?} began after {text} at {position}"));
            }
        }
        Ok(())
    }

    /// A sender is told where its messages are, the first of which is this one.
    pub(crate) fn appended(&mut self, text: u64, outcome: AppendOutcome) -> Result<(), String> {
        match outcome {
            AppendOutcome::At(position) => {
                self.promised.insert(position);
                self.place(position, text)
            }
            AppendOutcome::Refused => Err("there is no room for a channel".to_owned()),
            AppendOutcome::Deferred => Err("a sender waits for a few small messages".to_owned()),
            AppendOutcome::Unknown => Ok(()),
        }
    }

    fn place(&mut self, position: u64, text: u64) -> Result<(), String> {
        if let (_, Some(before)) = self.sent[&text]
            && position <= before
        {
            return Err(format!("the position fell from {before} to {position}"));
        }
        if let Some(jump) = self.jumps.iter().find(|jump| jump.contains(&position)) {
            return Err(format!(
                "{text} is in {jump:?}, which a receiver has passed in silence"
            ));
        }
        let known = *self.known.entry(position).or_insert(text);
        if known != text {
            return Err(format!("{known} and {text} are both at {position}"));
        }
        let place = *self.places.entry(text).or_insert(position);
        if place != position {
            return Err(format!("{text} is at {place} and at {position}"));
        }
        Ok(())
    }

    /// Whether a receiver may continue at a position. What it jumps over must never have a message.
    fn continue_at(&mut self, next: Option<u64>, position: u64) -> bool {
        match next {
            Some(next) if next < position => {
                self.jumps.push(next..position);
                self.known.range(next..position).next().is_none()
            }
            _ => next == Some(position),
        }
    }

    pub(crate) fn received(&mut self, process: Process, delivery: Delivery) -> Result<(), String> {
        let next = self.next.get(&process).copied();
        match delivery {
            Delivery::Match(_, delivery) => return self.matched(process, *delivery),
            Delivery::Begins(pattern, _) if pattern.is_pattern() => {}
            Delivery::Begins(_, position) => {
                if let Some(next) = next {
                    return Err(format!(
                        "{process:?} starts over at {position}, after {next}"
                    ));
                }
                self.next.insert(process, position);
                self.holders.entry(process).or_default().1 = Some(position);
            }
            Delivery::Missed(_, positions) => {
                if !self.continue_at(next, positions.start) || positions.end <= positions.start {
                    return Err(format!(
                        "{process:?} is at {next:?} and misses {positions:?}"
                    ));
                }
                let mut missed = self.known.range(positions.clone());
                if let Some((position, _)) =
                    missed.find(|(_, text)| self.sent[text].0 > self.forgotten_at)
                {
                    return Err(format!(
                        "{process:?} misses {position}, which the electors must have"
                    ));
                }
                self.next.insert(process, positions.end);
            }
            Delivery::Messages(ordered, known) => {
                let first = ordered.first + u64::from(known);
                if !self.continue_at(next, first) {
                    return Err(format!("{process:?} is at {next:?} and gets {first}"));
                }
                let messages = ordered.batch.messages().skip(known as usize);
                let mut headers = ordered.batch.headers().skip(known as usize);
                for (position, message) in (first..).zip(messages) {
                    let text =
                        u64::from_le_bytes(*message.first_chunk().expect("each has a number"));
                    if headers.next().unwrap_or_default() != headers_of(text) {
                        return Err(format!("{process:?} gets {text} with other headers"));
                    }
                    self.place(position, text)?;
                    self.received += 1;
                }
                self.next.insert(process, ordered.next());
            }
        }
        Ok(())
    }

    /// A subscriber begins with what it first gets or is told of.
    fn matched(&mut self, process: Process, delivery: Delivery) -> Result<(), String> {
        let (channel, first) = match &delivery {
            Delivery::Missed(channel, positions) => (channel, positions.start),
            Delivery::Messages(ordered, known) => {
                (&ordered.channel, ordered.first + u64::from(*known))
            }
            other => return Err(format!("{process:?} gets {other:?} for its pattern")),
        };
        if let Entry::Vacant(next) = self.next.entry(process) {
            next.insert(first);
            self.holders.entry(process).or_default().1 = Some(first);
        }
        match &delivery {
            // This covers the positions that were not reported for the channel itself.
            Delivery::Missed(_, positions) if channel.is_pattern() => {
                let next = self.next.entry(process).or_default();
                *next = positions.end.max(*next);
                Ok(())
            }
            _ => self.received(process, delivery),
        }
    }

    /// After all is well, every receiver that is alive has the last message of which a sender was told.
    pub(crate) fn check_complete(&self, receivers: usize) -> Result<(), String> {
        let last = self.promised.last().copied().unwrap_or(0);
        let have = self.next.values().filter(|next| **next > last).count();
        if have >= receivers {
            Ok(())
        } else {
            Err(format!(
                "{have} of {receivers} have what is at {last}: {:?}",
                self.next
            ))
        }
    }
}
