//! What became of multicasts: counted, shown and judged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast::{NodeId, Outcome, Receipt, RoleName};
use serde_json::{Value, json};

use crate::terminal::duration::show_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, GOOD, NAME, WARNING};

/// What is known of the messages sent.
#[derive(Clone, Debug)]
pub(crate) struct Tally {
    /// To whom they go.
    role: RoleName,
    /// The sending node, if it is among the receivers; it has no reader, and does not count.
    itself: Option<NodeId>,
    /// What people are told that a message went to.
    noun: &'static str,
    /// Messages that were sent.
    sent: u64,
    /// Messages of which it is known who has taken them.
    settled: u64,
    /// The fewest holders that took a message, and the most to whom one went.
    acknowledged_min: usize,
    holders_max: usize,
    /// How many messages each holder did not acknowledge that was lost.
    lost: BTreeMap<NodeId, u64>,
    /// How many messages each holder did not get because it was slow and later ones of the same keys took their place.
    superseded: BTreeMap<NodeId, u64>,
    /// How many messages each holder has skipped for one of its receivers, or given only to readers that confirm nothing.
    skipped: BTreeMap<NodeId, u64>,
    /// Of how many messages it is not remembered who has taken them.
    forgotten: u64,
    /// How many messages each holder refused because it takes none so long.
    too_large: BTreeMap<NodeId, u64>,
    /// How many messages had no receiver after all: the holders were gone when their turn came.
    unsent: u64,
    /// How many messages had no receiver and are not counted as sent, if that is allowed.
    dropped: Option<u64>,
    /// The receivers that have not acknowledged the oldest message that is not settled.
    awaited: BTreeSet<NodeId>,
}

impl Tally {
    /// Nothing that `sender` sent to the role yet.
    pub(crate) fn of(sender: NodeId, role: &RoleName) -> Self {
        Tally {
            role: role.clone(),
            // A visitor holds no other role.
            itself: (*role == RoleName::everyone()).then_some(sender),
            noun: "holder",
            sent: 0,
            settled: 0,
            acknowledged_min: 0,
            holders_max: 0,
            lost: BTreeMap::new(),
            superseded: BTreeMap::new(),
            skipped: BTreeMap::new(),
            forgotten: 0,
            too_large: BTreeMap::new(),
            unsent: 0,
            dropped: None,
            awaited: BTreeSet::new(),
        }
    }

    /// Notes that not all who get the messages are holders.
    pub(crate) fn add_subscribers(&mut self) {
        self.noun = "receiver";
    }

    /// Notes that a message without a receiver is no failure.
    pub(crate) fn allow_no_receiver(&mut self) {
        self.dropped = Some(0);
    }

    /// Whether the messages are published, so that no receiver is owed any.
    pub(crate) fn is_published(&self) -> bool {
        self.dropped.is_some()
    }

    /// Whether it is known of every message who has taken it.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled >= self.sent
    }

    /// Names the receivers that hold up the rest.
    pub(crate) fn set_awaited(&mut self, nodes: BTreeSet<NodeId>) {
        self.awaited = nodes;
    }

    /// Adds a message that is in flight.
    pub(crate) fn add_sent(&mut self, receipt: &Receipt) {
        self.sent += 1;
        let holders = receipt.each().map(Receipt::holders).sum();
        self.holders_max = self.others(holders).max(self.holders_max);
    }

    /// Adds a message that ended, though it is not remembered how.
    pub(crate) fn add_forgotten(&mut self) {
        self.settled += 1;
        self.forgotten += 1;
    }

    /// Adds a message that ended so.
    pub(crate) fn add(&mut self, outcome: &Outcome) {
        let skipped = BTreeSet::from_iter(outcome.skipped.iter().chain(&outcome.evicted));
        let skipped = skipped.into_iter().copied();
        let skipped = Vec::from_iter(skipped.filter(|node| !outcome.lost.contains(node)));
        let missing = outcome.lost.len() + outcome.too_large.len() + skipped.len();
        let reached = outcome.acknowledged + missing + outcome.superseded.len();
        let no_receiver = outcome.refused || self.others(reached) == 0;
        if let Some(dropped) = self.dropped.as_mut().filter(|_| no_receiver) {
            *dropped += 1;
            self.sent -= 1;
            return;
        }
        self.unsent += u64::from(no_receiver);

        let itself = self.itself;
        let without_itself = |nodes: &[NodeId]| -> Vec<NodeId> {
            let others = nodes.iter().filter(|node| itself != Some(**node));
            others.copied().collect()
        };
        let lost = without_itself(&outcome.lost);
        let too_large = without_itself(&outcome.too_large);
        let superseded = without_itself(&outcome.superseded);
        // One that got later messages may be lost all the same.
        let superseded = superseded.into_iter().filter(|node| !lost.contains(node));
        let superseded: Vec<NodeId> = superseded.collect();
        let skipped = without_itself(&skipped);
        let missing_others = lost.len() + too_large.len() + skipped.len();
        let acknowledged = match missing - missing_others {
            0 => self.others(outcome.acknowledged),
            _ => outcome.acknowledged,
        };
        let holders = acknowledged + missing_others + superseded.len();
        self.acknowledged_min = match self.settled {
            0 => acknowledged,
            _ => self.acknowledged_min.min(acknowledged),
        };
        self.holders_max = self.holders_max.max(holders);
        self.settled += 1;
        for (missing, nodes) in [
            (&mut self.lost, lost),
            (&mut self.too_large, too_large),
            (&mut self.superseded, superseded),
            (&mut self.skipped, skipped),
        ] {
            for node in nodes {
                *missing.entry(node).or_default() += 1;
            }
        }
    }

    /// So many nodes without the one that sends.
    fn others(&self, nodes: usize) -> usize {
        nodes.saturating_sub(usize::from(self.itself.is_some()))
    }

    /// Shows the receipt.
    pub(crate) fn report(&self, took: Duration, output: &Output) -> Result<(), Failure> {
        let role = &self.role;
        if output.is_json() {
            let by_node = |missing: &BTreeMap<NodeId, u64>| -> Vec<Value> {
                let missing = missing.iter();
                missing
                    .map(|(node, messages)| json!({ "node": node.to_hex(), "messages": messages }))
                    .collect()
            };
            let lost = by_node(&self.lost);
            let too_large = by_node(&self.too_large);
            let superseded = by_node(&self.superseded);
            let mut receipt = json!({
                "event": "receipt", "mode": "multicast", "role": role.as_str(),
                "messages": self.sent, "settled": self.settled,
                "holders": self.holders_max, "acknowledged": self.acknowledged_min,
                "lost": lost, "too_large": too_large, "unsent": self.unsent,
                "superseded": superseded, "skipped": by_node(&self.skipped), "forgotten": self.forgotten,
                "awaited": Vec::from_iter(self.awaited.iter().map(|node| node.to_hex())),
                "ms": took.as_secs_f64() * 1_000.0,
            });
            if let Some(dropped) = self.dropped {
                receipt["dropped"] = dropped.into();
            }
            return output.object(&receipt);
        }
        if let Some(dropped @ 1..) = self.dropped {
            let dropped = usize::try_from(dropped).unwrap_or(usize::MAX);
            output.line(format_args!(
                "{} dropped: nobody listens to {NAME}{role}{NAME:#}",
                human::number_of(dropped, "message")
            ))?;
            if self.sent == 0 {
                return Ok(());
            }
        }
        if self.sent == 0 {
            return output.line("nothing was sent");
        }
        let acknowledged = if !self.is_settled() {
            format!(
                "{BAD}{} of them acknowledged by all{BAD:#}",
                human::count(self.settled)
            )
        } else if self.unsent > 0 {
            let unsent = human::count(self.unsent);
            format!("{BAD}{unsent} of them not sent{BAD:#}")
        } else if self.lost.is_empty() && self.too_large.is_empty() && self.skipped.is_empty() {
            if self.superseded.is_empty() {
                format!("{GOOD}acknowledged by all{GOOD:#}")
            } else {
                format!("{WARNING}acknowledged by all, or replaced by later ones{WARNING:#}")
            }
        } else {
            format!("{BAD}acknowledged by {}{BAD:#}", self.acknowledged_min)
        };
        let to = match role.as_str() {
            "*" => human::number_of(self.holders_max, "other node"),
            role => format!(
                "{} of {NAME}{role}{NAME:#}",
                human::number_of(self.holders_max, self.noun)
            ),
        };
        output.line(format_args!(
            "{} to {to}, {acknowledged} in {}{}",
            human::number_of(usize::try_from(self.sent).unwrap_or(usize::MAX), "message"),
            show_duration(took),
            rate(self.sent, took)
        ))?;
        if !self.awaited.is_empty() {
            output.line(format_args!(
                "no acknowledgement from {}",
                self.awaited_names()
            ))?;
        }
        if !self.superseded.is_empty() {
            output.line(format_args!(
                "slow holders got only the last of each first word, and miss those before: {}",
                by_name(&self.superseded)
            ))?;
        }
        if !self.skipped.is_empty() {
            output.line(format_args!(
                "skipped, or given only to readers that confirm nothing: {}",
                by_name(&self.skipped)
            ))?;
        }
        if self.forgotten > 0 {
            output.line(format_args!(
                "of {} it is not known any more who has taken them",
                human::count(self.forgotten)
            ))?;
        }
        Ok(())
    }

    fn awaited_names(&self) -> String {
        Vec::from_iter(self.awaited.iter().map(NodeId::to_string)).join(", ")
    }

    /// A failure unless every holder has taken every message, or the messages are published.
    pub(crate) fn verdict(&self, patience: Duration) -> Result<(), Failure> {
        if self.is_published() && self.too_large.is_empty() {
            return Ok(());
        }
        let role = &self.role;
        if !self.is_settled() {
            let who = match self.awaited.len() {
                0 => "one of them does".to_owned(),
                1 => format!("{} does", self.awaited_names()),
                _ => format!("{} do", self.awaited_names()),
            };
            return Err(Failure::failed(format!(
                "not every holder of {role} has taken every message within {}: {who} not read, or cannot be reached",
                show_duration(patience)
            )));
        }
        if self.unsent > 0 {
            let unsent = usize::try_from(self.unsent).unwrap_or(usize::MAX);
            let gone = match role.as_str() {
                "*" => "no other node was there".to_owned(),
                role => format!("no node held {role}"),
            };
            return Err(Failure::failed(format!(
                "{} not sent: {gone} any more when their turn came",
                human::number_of(unsent, "message")
            )));
        }
        let mut problems = Vec::new();
        if !self.lost.is_empty() {
            problems.push(format!(
                "holders of {role} left or went down before they acknowledged everything, and may have taken it or not: {}",
                by_name(&self.lost)
            ));
        }
        if !self.too_large.is_empty() {
            problems.push(format!(
                "holders of {role} take nothing that is so long, and have not got it: {}",
                by_name(&self.too_large)
            ));
        }
        // A broadcast goes to every node, and most programs do not read broadcasts.
        if !self.skipped.is_empty() && self.itself.is_none() {
            problems.push(format!(
                "receivers of {role} have missed messages, or are event streams that confirm nothing: {}",
                by_name(&self.skipped)
            ));
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Failure::failed(problems.join("; ")))
        }
    }
}

/// Nodes with the number of messages that each has not taken.
fn by_name(missing: &BTreeMap<NodeId, u64>) -> String {
    let missing: Vec<String> = missing
        .iter()
        .map(|(node, messages)| {
            let messages = usize::try_from(*messages).unwrap_or(usize::MAX);
            format!("{node} ({})", human::number_of(messages, "message"))
        })
        .collect();
    missing.join(", ")
}

/// How many a second that is, for more than a few messages.
pub(crate) fn rate(messages: u64, took: Duration) -> String {
    if messages < 100 {
        return String::new();
    }
    let per_s = messages as f64 / took.as_secs_f64().max(f64::MIN_POSITIVE);
    format!(" ({} a second)", human::count(per_s as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 32])
    }

    /// So many nodes have taken a message, and these were lost.
    fn outcome(acknowledged: usize, lost: &[NodeId]) -> Outcome {
        let mut outcome = Outcome::default();
        outcome.acknowledged = acknowledged;
        outcome.lost = lost.to_vec();
        outcome
    }

    #[test]
    fn the_sender_of_a_broadcast_is_not_counted() {
        let mut tally = Tally::of(node(1), &RoleName::everyone());
        tally.add(&outcome(3, &[]));
        assert_eq!((tally.acknowledged_min, tally.holders_max), (2, 2));
        tally.add(&outcome(2, &[node(1)]));
        assert_eq!((tally.acknowledged_min, tally.lost.len()), (2, 0));
        tally.add(&outcome(2, &[node(2)]));
        assert_eq!((tally.acknowledged_min, tally.lost.len()), (1, 1));
        assert_eq!(tally.unsent, 0);
    }

    #[test]
    fn a_broadcast_that_only_its_sender_got_was_not_sent() {
        let mut tally = Tally::of(node(1), &RoleName::everyone());
        tally.sent = 2;
        tally.add(&outcome(2, &[]));
        tally.add(&outcome(1, &[]));
        assert_eq!(tally.unsent, 1);
        let verdict = tally.verdict(Duration::from_secs(1)).unwrap_err();
        let verdict = verdict.to_string();
        assert!(verdict.starts_with("1 message not sent"), "{verdict}");
    }

    #[test]
    fn a_holder_that_was_left_behind_fails_the_send() {
        let mut tally = Tally::of(node(1), &RoleName::new("orders").unwrap());
        tally.sent = 1;
        let mut left_behind = outcome(1, &[]);
        left_behind.evicted = vec![node(2)];
        tally.add(&left_behind);
        let verdict = tally.verdict(Duration::from_secs(1)).unwrap_err();
        assert!(verdict.to_string().contains(&node(2).to_string()));
    }

    #[test]
    fn who_takes_nothing_so_long_is_not_lost() {
        let films = RoleName::new("films").unwrap();
        let mut tally = Tally::of(node(1), &films);
        tally.sent = 1;
        let mut refused = outcome(1, &[]);
        refused.too_large = vec![node(2)];
        tally.add(&refused);
        assert_eq!((tally.holders_max, tally.lost.len()), (2, 0));
        let verdict = tally.verdict(Duration::from_secs(1)).unwrap_err();
        let verdict = verdict.to_string();
        assert!(verdict.contains("take nothing"), "{verdict}");
        assert!(!verdict.contains("went down"), "{verdict}");
    }

    #[test]
    fn who_got_later_messages_instead_is_counted_apart() {
        let readings = RoleName::new("readings").unwrap();
        let mut tally = Tally::of(node(1), &readings);
        tally.sent = 3;
        let mut replaced = outcome(1, &[]);
        replaced.superseded = vec![node(2)];
        tally.add(&replaced);
        tally.add(&outcome(2, &[]));
        assert_eq!((tally.acknowledged_min, tally.holders_max), (1, 2));
        assert_eq!(tally.superseded, BTreeMap::from([(node(2), 1)]));
        replaced.lost = vec![node(2)];
        tally.add(&replaced);
        assert_eq!((tally.superseded[&node(2)], tally.lost[&node(2)]), (1, 1));
        let verdict = tally.verdict(Duration::from_secs(1)).unwrap_err();
        assert!(verdict.to_string().contains("(1 message)"), "{verdict}");
    }

    #[test]
    fn the_verdict_needs_every_holder() {
        let verdict = |tally: &Tally| {
            tally
                .verdict(Duration::from_secs(1))
                .map_err(|failure| failure.to_string())
        };
        let chat = RoleName::new("chat").unwrap();
        let mut tally = Tally::of(NodeId::from_bytes([1; 32]), &chat);
        tally.sent = 2;
        tally.add(&outcome(3, &[]));
        tally.add(&outcome(3, &[]));
        assert_eq!(verdict(&tally), Ok(()));
        tally.sent = 3;
        assert!(verdict(&tally).unwrap_err().contains("within 1.0 s"));
        tally.settled = 3;
        tally.lost.insert(NodeId::from_bytes([0xab; 32]), 1);
        let lost = verdict(&tally).unwrap_err();
        assert!(lost.ends_with("ababababab (1 message)"), "{lost}");
    }
}
