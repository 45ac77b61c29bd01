//! Tests of a single elector.

use std::time::Duration;

use rolecast_membership::{Epoch, RoleName};

use super::*;
use crate::batch::{BatchBuilder, MESSAGE_BYTES_MAX};
use crate::claimant::{AppendOutcome, Claimant, ClientEvent};
use crate::holders::SILENCE_MAX;
use crate::listeners::{Cursor, LISTEN_FOR, ListenerId, Since, Slot};
use crate::picker::OutgoingQuery;
use crate::receiver::{Delivery, Receiver};
use crate::reports::{Reading, Report};
use crate::state::first_position;

/// Sends a query to the only elector, and returns its reply if there is one.
fn ask(elector: &mut Elector, now: Time, id: u64, query: Query) -> Option<QueryReply> {
    elector.handle_query(now, QueryId(id), query.into());
    let mut replies = std::iter::from_fn(|| elector.poll_output());
    replies.find_map(|output| match output {
        Output::Reply(QueryId(of), reply) if of == id => Some(reply),
        _ => None,
    })
}

/// The only elector of a group, a client of it, and the time.
fn lone_elector() -> (Elector, Client, Time) {
    let node = NodeId::from_bytes([1; 32]);
    let mut now = Time::from_micros(1);
    let mut elector = Elector::new(now, ElectorConfig::new(1, 1, 1, 1));
    for _ in 0..20 {
        now = now + Timing::NEAR.tick;
        elector.handle_timeout(now);
    }
    let begin = Query::Register {
        node,
        max_fence: 0,
        lease: LeaseLength::DEFAULT,
    };
    let Some(QueryReply::Registered(client)) = ask(&mut elector, now, 1, begin) else {
        panic!("it leads alone");
    };
    (elector, client, now)
}

/// A message of 1 MiB with a header.
fn append_to(channel: &str, client: Client, number: u64) -> Query {
    let mut batch = BatchBuilder::default();
    batch.push(&vec![0; 1 << 20]);
    batch.set_headers(b"a:1\n");
    let channel = channel.parse().expect("it is a name");
    let batch = batch.finish(Epoch(1));
    Query::Execute {
        client,
        number,
        action: Action::Append { channel, batch },
    }
}

#[test]
fn a_subscriber_that_was_cut_off_is_told_exactly_what_it_missed_of_each_channel() {
    let (mut elector, client, now) = lone_elector();
    let mut receiver = Receiver::new(client.node, u32::MAX, Timing::NEAR);
    let pattern = RoleName::address("a*").expect("it is a pattern");
    receiver.begin(now, pattern, 0, now + LISTEN_FOR);
    receiver.set_seats(now, &[1]);
    let mut ids = 1_000..;
    let mut exchange = |elector: &mut Elector, receiver: &mut Receiver, now| {
        let query = receiver.poll_query().expect("it always listens");
        let reply = ask(
            elector,
            now,
            ids.next().expect("they do not end"),
            query.request.query,
        );
        receiver.handle_reply(now, query.id, reply);
        let shown = std::iter::from_fn(|| receiver.poll_delivery()).filter_map(|delivery| {
            let Delivery::Match(_, delivery) = delivery else {
                return None;
            };
            let start = first_position(1);
            Some(match *delivery {
                Delivery::Missed(channel, at) => {
                    format!("{channel} misses {:?}", at.start - start..at.end - start)
                }
                Delivery::Messages(ordered, _) => {
                    format!("{} {}", ordered.channel, ordered.first - start)
                }
                other => panic!("{other:?}"),
            })
        });
        Vec::from_iter(shown)
    };
    ask(&mut elector, now, 2, append_to("a1", client, 1));
    assert_eq!(exchange(&mut elector, &mut receiver, now), [""; 0]);
    let now = now + SILENCE_MAX;
    // The history keeps the last 63.
    let channels = ["a1", "a2", "a1", "a1"]
        .into_iter()
        .chain(["b"; 61])
        .chain(["a3"]);
    for (number, channel) in (2..).zip(channels) {
        ask(
            &mut elector,
            now,
            2 + number,
            append_to(channel, client, number),
        );
    }
    let expected = ["a1 misses 1..3", "a2 misses 0..1", "a1 3", "a3 0"];
    assert_eq!(exchange(&mut elector, &mut receiver, now), expected);
}

#[test]
fn a_listener_gets_a_batch_with_its_headers() {
    let (mut elector, client, now) = lone_elector();
    ask(&mut elector, now, 2, append_to("a", client, 1));
    let listener = ListenerId {
        node: client.node,
        slot: Slot::Channels(0),
    };
    let listen = Listen {
        channels: vec![("a".parse().expect("it is a name"), Since::Back(1))],
        ..Listen::new(listener, u32::MAX)
    };
    let Some(QueryReply::Updates(updates)) = ask(&mut elector, now, 3, Query::Listen(listen))
    else {
        panic!("there is a message");
    };
    let batch = &updates.messages[0].batch;
    assert_eq!(batch.messages().count(), 1);
    assert_eq!(Vec::from_iter(batch.headers()), ["a:1\n"]);
}

#[test]
fn senders_wait_for_a_listener_that_is_far_behind() {
    let (mut elector, client, now) = lone_elector();
    let node = client.node;
    let ledger = RoleName::new("ledger").expect("it is a name");
    let append = |number| append_to("ledger", client, number);
    let listen = |position| {
        Query::Listen(Listen {
            channels: vec![(
                ledger.clone(),
                Since::Position {
                    generation: 1,
                    position,
                },
            )],
            ..Listen::new(
                ListenerId {
                    node,
                    slot: Slot::Channels(0),
                },
                u32::MAX,
            )
        })
    };
    for number in 1..=40 {
        let reply = ask(&mut elector, now, 100 + number, append(number));
        assert!(matches!(reply, Some(QueryReply::Executed(_))), "{reply:?}");
    }
    let mut position = 0;
    let mut waits = Vec::new();
    for id in 200..210 {
        let Some(QueryReply::Updates(updates)) = ask(&mut elector, now, id, listen(position))
        else {
            panic!("there are messages left");
        };
        position = updates.messages.last().map_or(position, Ordered::next);
        waits.push(elector.deferral(now, &append(41)).is_some());
    }
    // Four messages at a time: no more than 24 MiB are left after the fifth answer.
    let first = waits.iter().position(|waits| !waits);
    assert_eq!(first, Some(4), "{waits:?}");
    // Senders do not wait for a listener that falls silent.
    ask(&mut elector, now, 300, listen(0));
    let waits = [2_499, 2_500].map(|ms| now + Duration::from_millis(ms));
    let waits = waits.map(|at| elector.deferral(at, &append(41)).is_some());
    assert_eq!(waits, [true, false]);
}

#[test]
fn a_batch_that_is_larger_than_any_sender_builds_is_refused() {
    let (mut elector, client, now) = lone_elector();
    let cases = [(65_535, 1, true), (65_536, 1, false), (0, 2, false)];
    for (number, (empty, longest, is_ordered)) in (1..).zip(cases) {
        let mut batch = BatchBuilder::default();
        for _ in 0..empty {
            batch.push(b"");
        }
        for _ in 0..longest {
            batch.push(&vec![0; MESSAGE_BYTES_MAX]);
        }
        batch.set_headers(&[0; 9 << 10]);
        let action = Action::Append {
            channel: "a".parse().expect("it is a name"),
            batch: batch.finish(Epoch(1)),
        };
        let query = Query::Execute {
            client,
            number,
            action,
        };
        let reply = ask(&mut elector, now, 1 + number, query);
        assert_eq!(
            matches!(reply, Some(QueryReply::Executed(_))),
            is_ordered,
            "{empty} empty and {longest} long messages"
        );
    }
}

#[test]
fn the_positions_of_many_channels_are_raised_in_several_commands() {
    let (mut elector, client, now) = lone_elector();
    let since = Since::Position {
        generation: 0,
        position: first_position(2),
    };
    let name = |number: u32| number.to_string().parse().expect("it is a name");
    let listener = ListenerId {
        node: client.node,
        slot: Slot::Channels(0),
    };
    let listen = Listen {
        channels: (0..1_500).map(|number| (name(number), since)).collect(),
        ..Listen::new(listener, u32::MAX)
    };
    for (id, raised) in [(2, 1_024), (3, 1_500)] {
        ask(&mut elector, now, id, Query::Listen(listen.clone()));
        assert_eq!(elector.status().counts.channels, raised);
    }
}

#[test]
fn a_listener_that_is_far_behind_delays_only_its_own_channels() {
    let (mut elector, client, now) = lone_elector();
    for number in 1..=32 {
        ask(
            &mut elector,
            now,
            1 + number,
            append_to("shop:a", client, number),
        );
    }
    let name = |name| RoleName::address(name).expect("it is a name");
    let listener = ListenerId {
        node: client.node,
        slot: Slot::Channels(0),
    };
    let to_channel = Listen {
        channels: vec![(name("shop:a"), Since::Back(32))],
        ..Listen::new(listener, 1)
    };
    let start = Cursor::Start {
        back: 32,
        overdue_ms: None,
    };
    let to_pattern = Listen {
        patterns: vec![(name("shop:*").into(), start)],
        ..Listen::new(listener, 1)
    };
    let cases = [
        (&to_channel, false, [true, false, false]),
        (&to_channel, true, [true, false, false]),
        (&to_pattern, true, [true, true, false]),
    ];
    for (id, (listen, is_guest, expected)) in (100..).zip(cases) {
        let request = Query::Listen(listen.clone()).into();
        if is_guest {
            elector.handle_guest_query(now, QueryId(id), request, 1);
        } else {
            elector.handle_query(now, QueryId(id), request);
        }
        let waits = ["shop:a", "shop:b", "ledger"].map(|channel| {
            elector
                .deferral(now, &append_to(channel, client, 33))
                .is_some()
        });
        assert_eq!(waits, expected, "{listen:?}, of a guest: {is_guest}");
    }
}

#[test]
fn the_history_has_room_for_several_holders_that_do_not_read() {
    let (mut elector, client, now) = lone_elector();
    let channels = ["a", "b", "c", "d", "e", "f"];
    let start = Since::Position {
        generation: 1,
        position: first_position(1),
    };
    let name = |channel| RoleName::new(channel).expect("it is a name");
    let report = Report {
        node: client.node,
        channels: channels
            .map(|own| (name(own), start, Reading::default()))
            .into(),
        patterns: Vec::new(),
    };
    ask(&mut elector, now, 2, Query::Report(report));
    let mut numbers = 1..;
    let accepted = channels.map(|channel| {
        let mut append = |number| {
            ask(
                &mut elector,
                now,
                2 + number,
                append_to(channel, client, number),
            )
        };
        let replies = numbers.by_ref().take(64).map(&mut append);
        replies
            .take_while(|reply| matches!(reply, Some(QueryReply::Executed(_))))
            .count()
    });
    assert_eq!(accepted, [24, 8, 4, 4, 4, 4]);
}

#[test]
fn an_append_that_was_sent_twice_is_deferred_only_if_no_copy_is_executed() {
    for is_first_copy_late in [false, true] {
        let (mut elector, other, now) = lone_elector();
        let mut claimant = Claimant::new(other.node, LeaseLength::DEFAULT, Timing::NEAR);
        claimant.set_seats(now, &[1]);
        let mut batch = BatchBuilder::default();
        batch.push(b"once");
        let channel = RoleName::new("ledger").expect("it is a name");
        let batch_id = claimant.append(now, channel.clone(), batch.finish(Epoch(1)));
        let mut copies = Vec::new();
        let mut ids = 2..;
        let mut exchange = |query| {
            ask(
                &mut elector,
                now,
                ids.next().expect("they do not end"),
                query,
            )
        };
        let mut clock = now;
        while let Some(OutgoingQuery { id, request, .. }) = claimant.poll_query() {
            let reply = match &request.query {
                Query::Execute {
                    action: Action::Append { .. },
                    ..
                } => {
                    copies.push(request.query.clone());
                    if copies.len() == 1 && !is_first_copy_late {
                        exchange(request.query);
                    }
                    (copies.len() > 1).then(|| QueryReply::Deferred(Vec::new()))
                }
                _ => exchange(request.query),
            };
            claimant.handle_reply(clock, id, reply);
            clock = clock + Duration::from_millis(50);
            claimant.handle_timeout(clock);
        }
        exchange(copies.remove(0));
        let first = first_position(1);
        let (outcome, next) = if is_first_copy_late {
            (AppendOutcome::Deferred, first)
        } else {
            (AppendOutcome::At(first), first + 1)
        };
        assert_eq!(
            claimant.poll_event(),
            Some(ClientEvent::Appended(batch_id, outcome))
        );
        let state = elector.seat.replica().expect("it leads").state();
        assert_eq!(state.next_position(&channel), next);
    }
}

#[test]
fn a_client_beyond_the_limit_is_told_so_until_others_have_gone() {
    let (mut elector, client, mut now) = lone_elector();
    let register = Query::Register {
        node: client.node,
        max_fence: 0,
        lease: LeaseLength::DEFAULT,
    };
    let is_registered = |reply| matches!(reply, Some(QueryReply::Registered(_)));
    for id in 2..=CLIENTS_MAX as u64 {
        assert!(is_registered(ask(&mut elector, now, id, register.clone())));
    }
    let refused = ask(&mut elector, now, 20_000, register.clone());
    assert_eq!(refused, Some(QueryReply::Full(Limit::Clients)));
    let until = now + 2 * LeaseLength::DEFAULT.length();
    while now < until {
        now = now + Timing::NEAR.tick;
        elector.handle_timeout(now);
    }
    assert!(is_registered(ask(&mut elector, now, 20_001, register)));
}

#[test]
fn a_listener_beyond_the_limit_is_told_so() {
    let (mut elector, client, now) = lone_elector();
    let node = client.node;
    let mut listen = Listen::new(
        ListenerId {
            node,
            slot: Slot::Channels(0),
        },
        0,
    );
    let channel: RoleName = "a".parse().expect("it is a name");
    listen.channels = vec![(channel, Since::Back(0)); 262_145];
    let refused = ask(&mut elector, now, 2, Query::Listen(listen));
    assert_eq!(refused, Some(QueryReply::Full(Limit::Listened)));
}

#[test]
fn the_polls_of_one_node_do_not_replace_each_other() {
    let now = Time::from_micros(1);
    let node = NodeId::from_bytes([1; 32]);
    let mut receiver = Receiver::new(node, u32::MAX, Timing::NEAR);
    for number in 0..2_000 {
        for name in [format!("{number}"), format!("{number}:*")] {
            receiver.begin(now, RoleName::address(&name).expect("a name"), 0, now);
        }
    }
    receiver.set_seats(now, &[1]);
    let mut queries = Vec::from_iter(std::iter::from_fn(|| receiver.poll_query()));
    let leases = (4..=240).map(LeaseLength::from);
    for lease in leases.clone() {
        let mut claimant = Claimant::new(node, lease, Timing::NEAR);
        claimant.set_seats(now, &[1]);
        claimant.claim(now, "db".parse().expect("it is a name"));
        let register = claimant.poll_query().expect("it registers first");
        let client = Client {
            lease,
            ordinal: 1,
            node,
        };
        claimant.handle_reply(now, register.id, Some(QueryReply::Registered(client)));
        queries.extend(std::iter::from_fn(|| claimant.poll_query()));
    }
    let mut listeners = BTreeSet::new();
    for query in queries {
        if let Query::Listen(Listen { listener, .. }) = query.request.query {
            assert!(listeners.insert(listener), "{:?} twice", listener.slot);
        }
    }
    assert!(listeners.len() > leases.count() + 2);
}
