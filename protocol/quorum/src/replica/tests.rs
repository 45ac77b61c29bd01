//! Directed tests of the replica, and what `interleavings.rs` needs of its private state.

use super::*;
use crate::Voter;

impl<M: Machine> Replica<M> {
    /// Whether this message from another voter can change nothing about entries any more, here or anywhere.
    pub(crate) fn is_past(&self, from: usize, message: &Message<M>) -> bool {
        match message {
            Message::Heartbeat(_) | Message::Refused { .. } => true,
            Message::Prepare { ballot, .. } => *ballot < self.promised,
            Message::Promise { ballot, .. } => {
                *ballot != self.promised || !matches!(self.part, Part::Campaigns(_))
            }
            // What a follower has it has acknowledged once.
            Message::Accept {
                ballot,
                decided,
                entries,
                ..
            } => {
                let is_known = self.accepted == *ballot && entries.end() <= self.log.end();
                *ballot < self.promised || is_known && *decided <= self.log.decided()
            }
            Message::Accepted { ballot, end, .. } => match &self.part {
                Part::Leads(lead) => *ballot != self.promised || *end <= lead.followers[from].acked,
                _ => true,
            },
            Message::Resend { ballot, .. } => *ballot != self.promised || !self.is_leader(),
        }
    }

    /// Forgets what says nothing about entries: how often this voter has spoken, and what its followers were told of decisions.
    pub(crate) fn forget_counters(&mut self) {
        if let Part::Leads(lead) = &mut self.part {
            lead.round = 0;
            for follower in &mut lead.followers {
                *follower = Follower {
                    acked: follower.acked,
                    sent: follower.sent,
                    ..Follower::default()
                };
            }
        }
    }
}

/// The commands themselves, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Journal(Vec<char>);

impl Machine for Journal {
    type Command = char;
    type Effect = char;

    fn found(_: u64) -> Self {
        Journal::default()
    }

    fn apply(&mut self, command: &char) -> char {
        self.0.push(*command);
        *command
    }

    fn bytes(_: &char) -> usize {
        4
    }
}

/// Voters whose messages are carried by hand.
struct Group(Vec<Replica<Journal>>);

impl Group {
    fn of(voters: usize) -> Self {
        let replica = |me| Replica::new(me, voters, 0, Journal::default());
        Group((0..voters).map(replica).collect())
    }

    /// Takes what a voter says to these, and loses the rest.
    fn said_to(&mut self, from: usize, to: &[usize]) -> Vec<(usize, Message<Journal>)> {
        let messages = self.0[from].take_messages().into_iter();
        messages.filter(|(voter, _)| to.contains(voter)).collect()
    }

    /// Delivers a voter's messages to these voters, and their answers to it.
    fn talk(&mut self, from: usize, to: &[usize]) {
        for (voter, message) in self.said_to(from, to) {
            self.0[voter].handle(from, message);
            for (_, answer) in self.said_to(voter, &[from]) {
                self.0[from].handle(voter, answer);
            }
        }
    }

    /// Has a voter lead with the votes of these, who hear nothing more of it.
    fn elect(&mut self, leader: usize, others: &[usize]) {
        for other in others {
            let promised = self.0[*other].promised;
            self.0[leader].leadership.on_refused(*other, promised);
        }
        self.0[leader].campaign();
        self.talk(leader, others);
        assert!(self.0[leader].is_leader());
        self.0[leader].take_messages();
    }

    fn append(&mut self, leader: usize, command: char) -> usize {
        self.0[leader].append([Entry::Command(command)])
    }
}

#[test]
fn a_majority_decides() {
    let mut group = Group::of(3);
    group.elect(0, &[1]);
    assert_eq!(group.append(0, 'a'), 1);
    assert_eq!(group.0[0].decided(), 0);
    group.talk(0, &[1]);
    assert_eq!(group.0[0].state().0, ['a']);
    assert_eq!(group.0[0].take_effects(), [(0, 'a')]);
    assert_eq!(group.append(1, 'b'), 0, "only the leader appends");
}

#[test]
fn an_acknowledgement_counts_in_its_own_ballot_only() {
    let mut group = Group::of(5);
    group.elect(0, &[1, 2]);
    group.append(0, 'a');
    let to_second = group.said_to(0, &[1]);
    for (voter, message) in to_second {
        group.0[voter].handle(0, message);
    }
    let late = group.said_to(1, &[0]);
    assert!(!late.is_empty());

    // Others who know nothing of it lead, and write something else in its place.
    group.elect(2, &[3, 4]);
    group.append(2, 'b');
    group.0[2].take_messages();
    group.elect(0, &[2, 3]);
    group.0[0].send(2);
    // The first answer asks for what was lost.
    group.talk(0, &[2]);
    group.talk(0, &[2]);
    assert_eq!(group.0[2].accepted, group.0[0].promised);
    for (_, message) in late {
        group.0[0].handle(1, message);
    }
    assert_eq!(
        group.0[0].decided(),
        0,
        "two of five have it in this ballot"
    );
}

#[test]
fn nothing_follows_the_entry_that_closes_a_log() {
    let mut group = Group::of(3);
    group.elect(0, &[1]);
    let voter = |seat| Voter {
        seat,
        number: 1,
        lot: 1,
    };
    let next = vec![voter(1), voter(2), voter(3)];
    assert_eq!(group.0[0].append([Entry::Next(next.clone())]), 1);
    assert_eq!(group.append(0, 'a'), 0);
    group.talk(0, &[1]);
    assert_eq!(group.0[0].log().successor(), Some(&next[..]));
}

#[test]
fn a_leader_knows_whether_it_leads_still() {
    let mut group = Group::of(3);
    group.elect(0, &[1]);
    let round = group.0[0].confirm().expect("it leads");
    assert!(group.0[0].confirmed() < round);
    group.elect(2, &[1]);
    // It asks again, and the second voter follows another one.
    group.0[0].confirm();
    group.talk(0, &[1]);
    assert!(group.0[0].confirmed() < round);
    assert!(!group.0[0].is_leader());
}

#[cfg(feature = "canaries")]
#[test]
fn planted_bugs_that_random_seeds_miss_are_found() {
    use crate::canary::{Canary, plant};
    let tests: [(Canary, fn()); 2] = [
        (
            Canary::StaleAcknowledgement,
            an_acknowledgement_counts_in_its_own_ballot_only,
        ),
        (
            Canary::AppendAfterClose,
            nothing_follows_the_entry_that_closes_a_log,
        ),
    ];
    for (canary, test) in tests {
        plant(Some(canary));
        let held = std::panic::catch_unwind(test);
        plant(None);
        assert!(held.is_err(), "{canary:?} was not found");
    }
}
