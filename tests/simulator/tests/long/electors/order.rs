//! All holders get the same messages in the same order, whatever breaks.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{Bytes, InboxItem, Node, SendError};
use rolecast_sim::{Sim, secs};

use super::mesh;
use crate::check;

/// What each holder has at which position.
type Copies = Arc<Mutex<Vec<BTreeMap<u64, Bytes>>>>;

/// A program that keeps a copy of the ledger.
async fn copy(sim: &Sim, place: usize, node: &Node, copies: &Copies) {
    let mut inbox = node
        .register("ledger")
        .await
        .expect("the role is not held here");
    let copies = Arc::clone(copies);
    sim.spawn(place, async move {
        let mut next = None;
        while let Some(item) = inbox.next().await {
            match item {
                InboxItem::Message(message) => {
                    let position = message.position().expect("it was sent in order");
                    assert!(
                        next.is_none_or(|next| next == position),
                        "{next:?}, {position}"
                    );
                    next = Some(position + 1);
                    copies.lock().unwrap()[place].insert(position, message.payload().clone());
                }
                InboxItem::Missed(positions) => next = Some(positions.end),
                _ => {}
            }
        }
    });
}

fn agree(copies: &Copies) {
    let copies = copies.lock().unwrap();
    let mut all: BTreeMap<u64, &Bytes> = BTreeMap::new();
    for (position, message) in copies.iter().flatten() {
        let known = all.entry(*position).or_insert(message);
        assert_eq!(*known, message, "at {position}");
    }
    let mut messages: Vec<_> = all.values().collect();
    messages.sort_unstable();
    messages.dedup();
    assert_eq!(messages.len(), all.len(), "a message has two positions");
}

#[test]
fn all_holders_get_the_same_in_the_same_order() {
    check(|sim| async move {
        let nodes = mesh(&sim, 4).await;
        let copies: Copies = Arc::new(Mutex::new(vec![BTreeMap::new(); nodes.len()]));
        for (place, node) in nodes.iter().enumerate().skip(3).take(3) {
            copy(&sim, place, node, &copies).await;
        }
        let mut acknowledged = Vec::new();
        for round in 0..5 {
            let place = sim.below(6);
            match sim.below(3) {
                0 => drop(sim.isolate(place)),
                1 => sim.pause(place),
                _ => drop(sim.lose(20)),
            }
            for number in 0..10 {
                let sender = &nodes[[1, 4, 6][sim.below(3)]];
                let ledger = sender.channel("ledger").total_order();
                let text = format!("{round} {number}");
                let sent = ledger.multicast(text.clone()).timeout(secs(2)).await;
                match sent {
                    Ok(receipt) => acknowledged.push((receipt.position(), text)),
                    Err(SendError::Unknown(_) | SendError::NotSent(_)) => {}
                    Err(error) => panic!("{error}"),
                }
                sim.sleep(Duration::from_millis(sim.below(300) as u64))
                    .await;
            }
            sim.heal();
            sim.resume(place);
        }
        // Whatever was promised arrives everywhere.
        sim.until(secs(10), async || {
            let copies = copies.lock().unwrap();
            copies[3..6].iter().all(|copy| {
                let mut promised = acknowledged.iter();
                promised.all(|(position, text)| copy.get(position).is_some_and(|m| m == text))
            })
        })
        .await;
        agree(&copies);
        assert!(acknowledged.len() > 10);
    });
}

#[test]
fn a_holder_that_comes_later_gets_the_last_messages_if_it_asks() {
    check(|sim| async move {
        let nodes = mesh(&sim, 1).await;
        let ledger = nodes[0].channel("ledger").total_order();
        for number in 1..=5 {
            ledger.multicast(format!("{number}")).await.unwrap();
        }
        let mut inbox = nodes[3].register("ledger").replay(2).await.unwrap();
        let last = ledger.multicast("6").await.unwrap();
        for (back, text) in [(2, "4"), (1, "5"), (0, "6")] {
            let message = loop {
                if let Some(InboxItem::Message(message)) = inbox.next().await {
                    break message;
                }
            };
            assert_eq!(message.payload(), text);
            assert_eq!(message.position(), Some(last.position() - back));
        }
    });
}

#[test]
fn an_inbox_goes_on_when_its_role_is_asked_for_again() {
    check(|sim| async move {
        let nodes = mesh(&sim, 0).await;
        let mut inbox = nodes[1].register("ledger").await.unwrap();
        assert!(nodes[1].register("ledger").await.is_err());
        let ledger = nodes[0].channel("ledger").total_order();
        ledger.multicast("add 5").await.unwrap();
        let item = tokio::time::timeout(secs(20), inbox.next()).await;
        let message = item.expect("it comes").and_then(InboxItem::into_message);
        assert_eq!(message.expect("nothing is lost here").payload(), "add 5");
    });
}

#[test]
fn cancelled_registrations_leave_no_polls_behind() {
    check(|sim| async move {
        let nodes = mesh(&sim, 1).await;
        let idle_bytes = async || {
            sim.sleep(secs(10)).await;
            let before: u64 = sim.sent_by(3).values().sum();
            sim.sleep(secs(10)).await;
            sim.sent_by(3).values().sum::<u64>() - before
        };
        let before = idle_bytes().await;
        for number in 0..300 {
            let register = nodes[3].register(format!("user:{number}"));
            let cancelled = tokio::time::timeout(Duration::ZERO, register).await;
            assert!(cancelled.is_err());
        }
        let after = idle_bytes().await;
        assert!(after < before + 5_000, "{before}, then {after}");
    });
}

#[test]
fn more_roles_are_ordered_than_the_electors_remember() {
    rolecast_sim::Check::new()
        .seeds(0..1)
        .run(|sim| async move {
            let node = sim.builder().elector(1, 1).start().await.unwrap();
            let send = async |number: usize| {
                let channel = node.channel(format!("order:{number}")).total_order();
                channel.multicast("").await.unwrap().position()
            };
            let first = send(0).await;
            for number in 1..=16_384 {
                send(number).await;
            }
            assert!(send(0).await > first, "a position is used once");
        });
}
