//! Three electors that order more channels than they can remember, or more messages than a holder reads.

use std::collections::{BTreeMap, VecDeque};

use rolecast_membership::{Epoch, NodeId, Time};

use super::*;
use crate::batch::BatchBuilder;
use crate::durable::DurableState;
use crate::elector::{ElectorConfig, Output, QueryId};
use crate::leases::LeaseLength;
use crate::listeners::LISTEN_FOR;
use crate::query::{Query, QueryReply};
use crate::receiver::{Delivery, Receiver};
use crate::seat::Directory;
use crate::state::{Action, ActionResult, Client};
use crate::timing::Timing;
use crate::voter::DirectoryId;

const NODE: NodeId = NodeId::from_bytes([1; 32]);

fn with_empty_directory(now: Time, seat: u8, number: u64, seed: u64) -> Elector {
    let mut config = ElectorConfig::new(seat, 3, number, seed);
    config.directory = Some(Directory {
        id: DirectoryId::from_random(seed),
        stored: DurableState::default(),
    });
    Elector::new(now, config)
}

/// Three electors on a perfect network, a sender and a holder.
struct Mesh {
    now: Time,
    electors: Vec<Elector>,
    queries: u64,
    replies: BTreeMap<QueryId, QueryReply>,
    client: Option<Client>,
    actions: u64,
    receiver: Receiver,
    /// The receiver's ids of its open queries.
    polls: BTreeMap<QueryId, u64>,
    delivered: Vec<String>,
}

impl Mesh {
    fn new() -> Self {
        let now = Time::from_micros(1);
        let elector = |seat| with_empty_directory(now, seat, 1, seat.into());
        let mut mesh = Mesh {
            now,
            electors: (1..=3).map(elector).collect(),
            queries: 0,
            replies: BTreeMap::new(),
            client: None,
            actions: 0,
            receiver: Receiver::new(NODE, u32::MAX, Timing::NEAR),
            polls: BTreeMap::new(),
            delivered: Vec::new(),
        };
        mesh.receiver.set_seats(now, &[1, 2, 3]);
        mesh.tick(40);
        let register = Query::Register {
            node: NODE,
            max_fence: 0,
            lease: LeaseLength::DEFAULT,
        };
        let QueryReply::Registered(client) = mesh.ask(&register) else {
            panic!("the electors have room for a client");
        };
        mesh.client = Some(client);
        mesh
    }

    /// Replaces the process in the first seat that does not lead, and returns whether the group admits it.
    fn restart_follower(&mut self) -> bool {
        let index = usize::from(self.leader() == 0);
        let seat = index as u8 + 1;
        let number = self.electors[index].voter().number + 1_000_000;
        self.electors[index] = with_empty_directory(self.now, seat, number, number);
        self.tick(100);
        self.electors[index].seat().has_quorum()
    }

    fn leader(&self) -> usize {
        let leads = |elector: &Elector| elector.redirect().is_none();
        self.electors.iter().position(leads).expect("one leads")
    }

    fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now = self.now + Timing::NEAR.tick;
            for elector in &mut self.electors {
                elector.handle_timeout(self.now);
            }
            self.carry();
            if let Some(client) = self.client
                && let Some(leader) = self
                    .electors
                    .iter()
                    .position(|elector| elector.redirect().is_none())
            {
                self.send(leader, Query::Renew(client));
            }
            self.listen();
        }
    }

    fn send(&mut self, index: usize, query: Query) -> QueryId {
        self.queries += 1;
        let id = QueryId(self.queries);
        self.electors[index].handle_query(self.now, id, query.into());
        self.carry();
        id
    }

    /// Carries packets until there are none.
    fn carry(&mut self) {
        let mut due = VecDeque::from([0, 1, 2]);
        while let Some(from) = due.pop_front() {
            while let Some(output) = self.electors[from].poll_output() {
                match output {
                    Output::Send(seat, message) => {
                        let to = usize::from(seat) - 1;
                        self.electors[to].handle_message(self.now, message);
                        due.push_back(to);
                    }
                    Output::Reply(id, reply) => drop(self.replies.insert(id, reply)),
                    Output::Store(_) => self.electors[from].handle_stored(self.now),
                    _ => {}
                }
            }
        }
    }

    fn listen(&mut self) {
        self.receiver.handle_timeout(self.now);
        while let Some(query) = self.receiver.poll_query() {
            let id = self.send(usize::from(query.seat) - 1, query.request.query);
            self.polls.insert(id, query.id);
        }
        for (id, reply) in std::mem::take(&mut self.replies) {
            if let Some(id) = self.polls.remove(&id) {
                self.receiver.handle_reply(self.now, id, Some(reply));
            }
        }
        while let Some(mut delivery) = self.receiver.poll_delivery() {
            if let Delivery::Match(_, inner) = delivery {
                delivery = *inner;
            }
            match delivery {
                Delivery::Messages(ordered, _) => self.delivered.push(ordered.channel.to_string()),
                Delivery::Missed(channel, _) => self.delivered.push(format!("missed {channel}")),
                _ => {}
            }
        }
    }

    fn ask(&mut self, query: &Query) -> QueryReply {
        for _ in 0..100 {
            let id = self.send(self.leader(), query.clone());
            match self.replies.remove(&id) {
                None | Some(QueryReply::RetryLater) => self.tick(1),
                Some(reply) => return reply,
            }
        }
        panic!("no answer to {query:?}");
    }

    /// The position of the message, unless it is refused.
    fn append(&mut self, channel: &str, bytes: usize) -> Option<u64> {
        let mut batch = BatchBuilder::default();
        batch.push(&vec![0; bytes]);
        self.actions += 1;
        let query = Query::Execute {
            client: self.client.expect("it has registered"),
            number: self.actions,
            action: Action::Append {
                channel: name(channel),
                batch: batch.finish(Epoch(1)),
            },
        };
        match self.ask(&query) {
            QueryReply::Executed(ActionResult::Appended { first }) => Some(first),
            QueryReply::Executed(ActionResult::Full) => None,
            other => panic!("{other:?}"),
        }
    }

    /// Sends one message to each of these many new channels, and returns the names of those that took it.
    fn use_channels(&mut self, prefix: &str, count: usize) -> Vec<String> {
        let names = (0..count).map(|number| format!("{prefix}:{number}"));
        names
            .filter(|channel| self.append(channel, 1).is_some())
            .collect()
    }

    fn hold(&mut self, role: &str) {
        self.receiver
            .begin(self.now, name(role), 0, self.now + LISTEN_FOR);
        self.tick(10);
    }

    fn take_delivered(&mut self) -> Vec<String> {
        self.tick(50);
        std::mem::take(&mut self.delivered)
    }
}

fn name(text: &str) -> RoleName {
    RoleName::address(text).expect("it is a name")
}

#[test]
fn any_number_of_channels_is_ordered_without_a_repeated_position_or_a_report_of_loss() {
    let mut mesh = Mesh::new();
    for role in ["busy", "idle", "unused", "order:*"] {
        mesh.hold(role);
    }
    let idle = mesh.append("idle", 1);
    let mut busy = mesh.append("busy", 1);
    assert_eq!(mesh.take_delivered(), ["idle", "busy"]);
    for round in 0..5 {
        let used = mesh.use_channels(&format!("order:{round}"), CHANNELS_MAX / 2);
        assert_eq!(used.len(), CHANNELS_MAX / 2);
        assert!(mesh.take_delivered() == used, "round {round}");
        let expected = busy.map(|position| position + 1);
        busy = mesh.append("busy", 1);
        assert_eq!(busy, expected);
        assert_eq!(mesh.take_delivered(), ["busy"]);
    }
    assert!(mesh.restart_follower());
    assert!(mesh.append("idle", 1) > idle.map(|position| position + 1));
    for channel in ["unused", "order:0:0"] {
        assert_eq!(mesh.take_delivered().len(), 1);
        mesh.append(channel, 1);
    }
    assert_eq!(mesh.take_delivered(), ["order:0:0"]);
}

#[test]
fn a_holder_that_was_away_is_told_of_the_lost_messages_of_a_forgotten_channel() {
    let mut mesh = Mesh::new();
    let roles = ["ledger", "order:*"];
    for role in roles {
        mesh.hold(role);
        mesh.receiver.set_full(mesh.now, &name(role), true);
    }
    mesh.tick(50);
    mesh.append("ledger", 1);
    mesh.append("order:1", 1);
    mesh.use_channels("other", CHANNELS_MAX);
    for _ in 0..64 {
        mesh.append("large", 1 << 20);
    }
    for role in roles {
        assert_eq!(mesh.take_delivered(), [""; 0]);
        mesh.receiver.set_full(mesh.now, &name(role), false);
        assert_eq!(mesh.take_delivered(), [format!("missed {role}")]);
    }
}

#[test]
fn the_next_leader_waits_for_a_slow_holder_too() {
    let mut mesh = Mesh::new();
    mesh.hold("ledger");
    mesh.append("ledger", 1);
    assert_eq!(mesh.take_delivered(), ["ledger"]);
    mesh.receiver.set_full(mesh.now, &name("ledger"), true);
    mesh.tick(400);
    for _ in 0..24 {
        mesh.append("ledger", 1 << 20);
    }
    let former = mesh.leader();
    mesh.electors[former] = with_empty_directory(mesh.now, former as u8 + 1, 1_000_000, 7);
    while mesh.electors.iter().all(|own| own.redirect().is_some()) {
        mesh.tick(1);
    }
    assert_ne!(mesh.leader(), former);
    let room = Query::Room(vec![name("ledger"), name("other")]);
    assert_eq!(
        mesh.ask(&room),
        QueryReply::Deferred(vec![(name("ledger"), 0)])
    );
    mesh.receiver.set_full(mesh.now, &name("ledger"), false);
    assert_eq!(mesh.take_delivered(), ["ledger"; 24]);
    assert_eq!(mesh.ask(&room), QueryReply::Deferred(Vec::new()));
}
