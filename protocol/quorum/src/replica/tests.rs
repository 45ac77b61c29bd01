//! Directed tests of the replica, and what `interleavings.rs` needs of its private state.

use super::*;
use crate::Voter;

impl<M: StateMachine> Replica<M> {
    /// Whether this message can have no further effect on any log.
    pub(crate) fn is_obsolete(&self, from: usize, message: &Message<M>) -> bool {
        match message {
            Message::Heartbeat(_) | Message::StaleTerm { .. } => true,
            Message::RequestVote { term, .. } => *term < self.term,
            Message::Vote { term, .. } => {
                *term != self.term || !matches!(self.role, RaftRole::Candidate(_))
            }
            // The follower has already acknowledged the entries that it has.
            Message::Append {
                term,
                commit_index,
                entries,
                ..
            } => {
                let is_known =
                    self.log_term == *term && entries.last_index() <= self.log.last_index();
                *term < self.term || is_known && *commit_index <= self.log.commit_index()
            }
            Message::AppendOk {
                term, last_index, ..
            } => match &self.role {
                RaftRole::Leader(leader) => {
                    *term != self.term || *last_index <= leader.followers[from].match_index
                }
                _ => true,
            },
            Message::AppendRejected { term, .. } => *term != self.term || !self.is_leader(),
        }
    }

    /// Resets the rounds and the other counters that do not affect the log.
    pub(crate) fn forget_counters(&mut self) {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.round = 0;
            for follower in &mut leader.followers {
                *follower = Progress {
                    match_index: follower.match_index,
                    sent_index: follower.sent_index,
                    ..Progress::default()
                };
            }
        }
    }
}

/// The commands themselves, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Journal(Vec<char>);

impl StateMachine for Journal {
    type Command = char;
    type Effect = char;

    fn bootstrap(_: u64) -> Self {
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

/// Voters whose messages the test delivers.
struct Group(Vec<Replica<Journal>>);

impl Group {
    fn of(voters: usize) -> Self {
        let replica = |me| Replica::new(me, voters, 0, Journal::default());
        Group((0..voters).map(replica).collect())
    }

    /// Takes a voter's messages to these voters, and drops the rest.
    fn sent_to(&mut self, from: usize, to: &[usize]) -> Vec<(usize, Message<Journal>)> {
        let messages = self.0[from].take_messages().into_iter();
        messages.filter(|(voter, _)| to.contains(voter)).collect()
    }

    /// Delivers a voter's messages to these voters, and their answers to it.
    fn exchange(&mut self, from: usize, to: &[usize]) {
        for (voter, message) in self.sent_to(from, to) {
            self.0[voter].handle(from, message);
            for (_, reply) in self.sent_to(voter, &[from]) {
                self.0[from].handle(voter, reply);
            }
        }
    }

    /// Elects a leader with the votes of `others`, and drops its first appends.
    fn elect(&mut self, leader: usize, others: &[usize]) {
        for other in others {
            let term = self.0[*other].term;
            self.0[leader].election.on_stale_term(*other, term);
        }
        self.0[leader].campaign();
        self.exchange(leader, others);
        assert!(self.0[leader].is_leader());
        self.0[leader].take_messages();
    }

    fn append(&mut self, leader: usize, command: char) -> usize {
        self.0[leader].append([Entry::Command(command)])
    }
}

#[test]
fn a_majority_commits() {
    let mut group = Group::of(3);
    group.elect(0, &[1]);
    assert_eq!(group.append(0, 'a'), 1);
    assert_eq!(group.0[0].commit_index(), 0);
    group.exchange(0, &[1]);
    assert_eq!(group.0[0].state().0, ['a']);
    assert_eq!(group.0[0].take_effects(), ['a']);
    assert_eq!(group.append(1, 'b'), 0, "only the leader appends");
}

#[test]
fn an_acknowledgement_counts_in_its_own_term_only() {
    let mut group = Group::of(5);
    group.elect(0, &[1, 2]);
    group.append(0, 'a');
    let to_second = group.sent_to(0, &[1]);
    for (voter, message) in to_second {
        group.0[voter].handle(0, message);
    }
    let late = group.sent_to(1, &[0]);
    assert!(!late.is_empty());

    // Voters that never saw the entry elect another leader, which appends another entry at its index.
    group.elect(2, &[3, 4]);
    group.append(2, 'b');
    group.0[2].take_messages();
    group.elect(0, &[2, 3]);
    group.0[0].send_append(2);
    // The first answer asks for what was lost.
    group.exchange(0, &[2]);
    group.exchange(0, &[2]);
    assert_eq!(group.0[2].log_term, group.0[0].term);
    for (_, message) in late {
        group.0[0].handle(1, message);
    }
    assert_eq!(
        group.0[0].commit_index(),
        0,
        "two of five have it in this term"
    );
}

#[test]
fn nothing_follows_the_entry_that_closes_a_log() {
    let mut group = Group::of(3);
    group.elect(0, &[1]);
    let voter = |seat| Voter {
        seat,
        number: 1,
        nonce: 1,
    };
    let next = vec![voter(1), voter(2), voter(3)];
    assert_eq!(group.0[0].append([Entry::Reconfigure(next.clone())]), 1);
    assert_eq!(group.append(0, 'a'), 0);
    group.exchange(0, &[1]);
    assert_eq!(group.0[0].log().successor(), Some(&next[..]));
}

#[test]
fn a_deposed_leader_cannot_confirm_its_leadership() {
    let mut group = Group::of(3);
    group.elect(0, &[1]);
    let round = group.0[0].confirm().expect("it leads");
    assert!(group.0[0].confirmed() < round);
    group.elect(2, &[1]);
    // The old leader tries again, but the second voter is in a higher term.
    group.0[0].confirm();
    group.exchange(0, &[1]);
    assert!(group.0[0].confirmed() < round);
    assert!(!group.0[0].is_leader());
}

#[test]
fn the_eager_follower_changes_only_after_a_whole_tick_and_the_former_one_learns_it_at_once() {
    let mut group = Group::of(3);
    group.elect(0, &[1, 2]);
    let tick = |group: &mut Group, responsive: &[usize]| {
        group.0[0].tick_without_campaign(0);
        group.exchange(0, responsive);
        for &follower in responsive {
            group.0[follower].tick_without_campaign(0);
            group.exchange(follower, &[0]);
        }
    };
    let receivers = |group: &mut Group, command| {
        group.append(0, command);
        Vec::from_iter(group.0[0].messages.iter().map(|(voter, _)| *voter))
    };
    (0..8).for_each(|_| tick(&mut group, &[1, 2]));
    assert_eq!(receivers(&mut group, 'a'), [1]);

    // That entry is in flight at the tick.
    let mut delayed = group.sent_to(0, &[1]);
    tick(&mut group, &[2]);
    assert_eq!(receivers(&mut group, 'b'), [1]);
    delayed.extend(group.sent_to(0, &[1]));
    tick(&mut group, &[2]);
    assert_eq!(receivers(&mut group, 'c'), [1, 2]);
    delayed.extend(group.sent_to(0, &[1, 2]));

    // The first follower catches up, and is preferred again.
    for (voter, message) in delayed {
        group.0[voter].handle(0, message);
        group.exchange(voter, &[0]);
    }
    assert!(group.0[2].is_informed());
    group.append(0, 'd');
    group.exchange(0, &[1, 2]);
    assert!(group.0[1].is_informed() && !group.0[2].is_informed());
    assert_eq!(receivers(&mut group, 'e'), [1]);
}
