//! Roles that move while messages flow.

use std::collections::BTreeSet;
use std::sync::Arc;

use rolecast::{Inbox, InboxItem, Node};
use rolecast_test_support::PATIENCE;
use tokio::sync::watch;

use crate::mesh::Mesh;
use crate::senders::Sender;

const MOVES: usize = 8;
const NAMES: [&str; 2] = ["one", "two"];

/// What each registration of the role received, as (sender, number).
type Registrations = Vec<Vec<(String, u64)>>;

/// Two processes send all the time; the role goes to and fro between two nodes, which hold it together for a moment.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_moves_under_traffic_without_loss() {
    let mut mesh = Mesh::new();
    let nodes = [mesh.node().await, mesh.node().await];
    let registrations = Arc::new(watch::Sender::new(Registrations::new()));
    let (mut inbox, mut reader) = hold(&nodes[0], &registrations).await;
    let senders = NAMES.map(|name| Sender::start(&mesh, "moving", name));
    let mut present = 0;
    for moved in 1..=MOVES {
        wait_for_both(&registrations, present).await;
        let next = hold(&nodes[moved % 2], &registrations).await;
        present += 1;
        wait_for_handover(&registrations, present).await;
        let former = std::mem::replace(&mut inbox, next.0);
        former.send(()).expect("the reader waits for it");
        std::mem::replace(&mut reader, next.1)
            .await
            .expect("it does not panic");
    }
    wait_for_both(&registrations, present).await;
    let fed = tokio::task::spawn_blocking(|| senders.map(Sender::finish)).await;
    let fed = fed.expect("both senders end well");
    inbox.send(()).expect("the reader waits for it");
    reader.await.expect("it does not panic");
    check(&registrations.borrow(), fed);
    for node in nodes {
        node.shutdown().await;
    }
}

/// Takes the role up, and reads until told to give it up; then reads to the end.
async fn hold(
    node: &Node,
    registrations: &Arc<watch::Sender<Registrations>>,
) -> (
    tokio::sync::oneshot::Sender<()>,
    tokio::task::JoinHandle<()>,
) {
    let mut inbox = node.register("moving").await.expect("it does not hold it");
    let index = registrations.borrow().len();
    registrations.send_modify(|registrations| registrations.push(Vec::new()));
    let (stop, mut stopped) = tokio::sync::oneshot::channel();
    let registrations = Arc::clone(registrations);
    let reader = tokio::spawn(async move {
        let told = loop {
            tokio::select! {
                biased;
                told = &mut stopped => break told,
                item = inbox.next() => note(&registrations, index, item.expect("it is held")),
            }
        };
        told.expect("the test goes on");
        finish(&mut inbox, &registrations, index).await;
    });
    (stop, reader)
}

async fn finish(inbox: &mut Inbox, registrations: &watch::Sender<Registrations>, index: usize) {
    inbox.unregister().await.expect("the node is up");
    while let Some(item) = inbox.next().await {
        note(registrations, index, item);
    }
}

fn note(registrations: &watch::Sender<Registrations>, index: usize, item: InboxItem) {
    let message = match item {
        InboxItem::Message(message) => message,
        InboxItem::Started(_) | InboxItem::Closed(_) => return,
        other => panic!("nothing is lost to a holder: {other:?}"),
    };
    let payload = std::str::from_utf8(message.payload()).expect("it is text");
    let (name, number) = payload.rsplit_once('-').expect("it is numbered");
    let number = number.parse().expect("it is numbered");
    registrations.send_modify(|registrations| registrations[index].push((name.to_owned(), number)));
}

/// Waits until messages of both senders have arrived at this registration.
async fn wait_for_both(registrations: &watch::Sender<Registrations>, index: usize) {
    let is_there = |registration: &[(String, u64)], name| run(registration, name).is_some();
    wait_until(registrations, |all| {
        NAMES.iter().all(|name| is_there(&all[index], name))
    })
    .await;
}

/// Waits until this registration has messages of both senders, and the previous one has caught up with its first ones: messages still in flight to the former holder then go to the next one too.
async fn wait_for_handover(registrations: &watch::Sender<Registrations>, index: usize) {
    let is_over = |former: &[(String, u64)], next: &[(String, u64)], name| matches!((run(former, name), run(next, name)), (Some((_, last)), Some((first, _))) if last >= first);
    wait_until(registrations, |all| {
        let former = &all[index - 1];
        let next = &all[index];
        NAMES.iter().all(|name| is_over(former, next, name))
    })
    .await;
}

/// The first and the last message of a sender in a registration.
fn run(registration: &[(String, u64)], name: &str) -> Option<(u64, u64)> {
    let mut of_sender = registration.iter().filter(|(sender, _)| sender == name);
    let (_, first) = of_sender.next()?;
    let last = of_sender.next_back().map_or(*first, |(_, last)| *last);
    Some((*first, last))
}

async fn wait_until(
    registrations: &watch::Sender<Registrations>,
    holds: impl Fn(&Registrations) -> bool,
) {
    let mut registrations = registrations.subscribe();
    let waited = tokio::time::timeout(PATIENCE, registrations.wait_for(|all| holds(all))).await;
    let arrived = waited.expect("both senders' messages arrive in time");
    arrived.expect("the senders are there");
}

/// Each registration has an unbroken run of each sender's messages, and together they have all.
fn check(registrations: &[Vec<(String, u64)>], fed: [u64; 2]) {
    for (name, fed) in NAMES.into_iter().zip(fed) {
        let mut all = BTreeSet::new();
        for registration in registrations {
            let of_sender = registration.iter().filter(|(sender, _)| sender == name);
            let numbers: Vec<u64> = of_sender.map(|(_, number)| *number).collect();
            let unbroken = numbers.windows(2).all(|pair| pair[1] == pair[0] + 1);
            assert!(
                unbroken,
                "a holder got the messages of {name} out of order or not all"
            );
            all.extend(numbers);
        }
        let lost: Vec<u64> = (1..=fed).filter(|number| !all.contains(number)).collect();
        assert!(
            lost.is_empty(),
            "of {fed} messages of {name}, {lost:?} reached no holder"
        );
    }
}
