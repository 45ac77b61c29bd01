//! Tests of a single elector.

use std::time::Duration;

use rolecast_membership::{Epoch, RoleName};

use super::*;
use crate::batch::BatchBuilder;
use crate::listeners::{ListenerId, Since};

/// Sends a query to the only elector, and returns its reply if there is one.
fn ask(elector: &mut Elector, now: Time, id: u64, query: Query) -> Option<QueryReply> {
    elector.handle_query(now, QueryId(id), query.into());
    let mut replies = std::iter::from_fn(|| elector.poll_output());
    replies.find_map(|output| match output {
        Output::Reply(QueryId(of), reply) if of == id => Some(reply),
        _ => None,
    })
}

#[test]
fn senders_wait_for_a_listener_that_is_far_behind() {
    let node = NodeId::from_bytes([1; 32]);
    let ledger = RoleName::new("ledger").expect("it is a name");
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
    let append = |number| {
        let mut batch = BatchBuilder::default();
        batch.push(&vec![0; 1 << 20]);
        let (channel, batch) = (ledger.clone(), batch.finish(Epoch(1)));
        Query::Execute {
            client,
            number,
            action: Action::Append { channel, batch },
        }
    };
    let listen = |position| {
        Query::Listen(Listen {
            channels: vec![(
                ledger.clone(),
                Since::Position {
                    generation: 1,
                    position,
                },
            )],
            ..Listen::new(ListenerId { node, slot: 0 }, u32::MAX)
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
        waits.push(elector.must_throttle(now, &append(41)));
    }
    // Four messages at a time: no more than 24 MiB are left after the fifth answer.
    let first = waits.iter().position(|waits| !waits);
    assert_eq!(first, Some(4), "{waits:?}");
    // Senders do not wait for a listener that stops asking.
    ask(&mut elector, now, 300, listen(0));
    assert!(elector.must_throttle(now, &append(41)));
    assert!(!elector.must_throttle(now + Duration::from_millis(500), &append(41)));
}
