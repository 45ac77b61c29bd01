//! Model-checks every interleaving of a small group: three elections, two entries, and a crash at any moment.
//!
//! Messages arrive in any order or never; a voter that has crashed is one at which nothing arrives any more.
//! Ticks are left out: they only retransmit and detect failures.

use rolecast_test_support::effort;
use stateright::{Checker as _, Model, Property};

use crate::canary::{Canary, plant};
use crate::machine::{Entry, StateMachine};
use crate::replica::{Message, Replica};

const VOTERS: usize = 3;
const AGREEMENT: &str = "all decide the same";

/// The commands themselves, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Journal(Vec<char>);

impl StateMachine for Journal {
    type Command = char;
    type Effect = ();

    fn bootstrap(_: u64) -> Self {
        Journal::default()
    }

    fn apply(&mut self, command: &char) {
        self.0.push(*command);
    }

    fn bytes(_: &char) -> usize {
        4
    }
}

/// The sender, the receiver and the message.
type Sent = (usize, usize, Message<Journal>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    voters: Vec<Replica<Journal>>,
    /// Messages in flight, sorted by their contents.
    in_flight: Vec<Sent>,
    campaigns: u8,
    appended: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Campaign(usize),
    Append(usize),
    /// The message with this index in `in_flight`.
    Deliver(usize),
}

/// The bounds of a search.
struct Case {
    campaigns: u8,
    entries: u8,
    /// The bug that the voters have.
    canary: Option<Canary>,
}

impl World {
    /// Moves a voter's messages to the network.
    fn carry(&mut self, voter: usize) {
        self.voters[voter].take_effects();
        self.voters[voter].forget_counters();
        for (to, mut message) in self.voters[voter].take_messages() {
            // Two worlds that differ only in these numbers are equivalent.
            if let Message::Append { round, .. } | Message::AppendOk { round, .. } = &mut message {
                *round = 0;
            }
            self.in_flight.push((voter, to, message));
        }
        let voters = &self.voters;
        self.in_flight
            .retain(|(from, to, message)| !voters[*to].is_obsolete(*from, message));
        self.in_flight
            .sort_by_cached_key(|sent| format!("{sent:?}"));
        self.in_flight.dedup();
    }

    fn agree(&self) -> bool {
        let logs = || self.voters.iter().map(|voter| &voter.state().0);
        logs().all(|one| {
            let mut others = logs();
            others.all(|other| one.iter().zip(other).all(|(one, other)| one == other))
        })
    }
}

impl Model for Case {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let voter = |me| Replica::new(me, VOTERS, 0, Journal::default());
        vec![World {
            voters: (0..VOTERS).map(voter).collect(),
            in_flight: Vec::new(),
            campaigns: 0,
            appended: 0,
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.campaigns < self.campaigns {
            let candidates = (0..VOTERS).filter(|voter| !world.voters[*voter].is_leader());
            actions.extend(candidates.map(Action::Campaign));
        }
        if world.appended < self.entries {
            let leaders = (0..VOTERS).filter(|voter| world.voters[*voter].is_leader());
            actions.extend(leaders.map(Action::Append));
        }
        actions.extend((0..world.in_flight.len()).map(Action::Deliver));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        plant(self.canary);
        let mut next = world.clone();
        let voter = match action {
            Action::Campaign(voter) => {
                next.campaigns += 1;
                next.voters[voter].campaign();
                voter
            }
            Action::Append(voter) => {
                next.appended += 1;
                let command = char::from(b'a' + next.appended - 1);
                next.voters[voter].append([Entry::Command(command)]);
                voter
            }
            Action::Deliver(index) => {
                let (from, to, message) = next.in_flight.remove(index);
                next.voters[to].handle(from, message);
                to
            }
        };
        next.carry(voter);
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(AGREEMENT, |_, world: &World| world.agree()),
            Property::sometimes(
                "something is decided under a second leader",
                |_, world: &World| {
                    world.campaigns > 1 && world.voters.iter().any(|voter| voter.commit_index() > 1)
                },
            ),
        ]
    }
}

fn check(case: Case) -> impl stateright::Checker<Case> {
    let checked = case.checker().threads(2).spawn_bfs().join();
    println!("{} states", checked.unique_state_count());
    checked
}

#[test]
fn no_order_of_events_makes_voters_disagree() {
    let case = Case {
        campaigns: effort(2, 3),
        entries: 2,
        canary: None,
    };
    check(case).assert_properties();
}

#[test]
fn a_planted_bug_is_found() {
    let case = Case {
        campaigns: 2,
        entries: 2,
        canary: Some(Canary::QuorumOneShort),
    };
    assert!(check(case).discovery(AGREEMENT).is_some());
}
