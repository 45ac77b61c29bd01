//! One process of the tests of electors, as a program that uses the library: `candidate SECRET LISTEN DIRECTORY PART [SEED]`.
//!
//! `rolecast_tests::candidacy` says which parts there are, and what they report. An elector has its state directory in `DIRECTORY`.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use rolecast::{ElectorInfo, ElectorState, InboxItem, Node, Owner, Ownership, Profile, SendError};
use rolecast_tests::candidacy::{Event, LEDGER, MASTER, Report, now};
use tokio::time::{interval, sleep};

/// An owner looks so often whether it is one.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The time between two requests, and between two lines.
const PAUSE: Duration = Duration::from_millis(5);
/// The time between two requests to the electors.
const ELECTORS_PAUSE: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [secret, listen, directory, part, seeds @ ..] = &arguments[..] else {
        return Err("usage: candidate SECRET LISTEN DIRECTORY PART [SEED]".into());
    };
    let builder = Node::builder()
        .secret(secret.as_str())
        .profile(Profile::Local)
        .listen(listen.as_str())
        .seeds(seeds);
    let builder = match part.split_once('/') {
        Some((seat, seats)) => builder
            .elector(seat.parse()?, seats.parse()?)
            .state_dir(Path::new(directory).join(seat)),
        None => builder,
    };
    let node = builder.start().await?;
    if part != "holder" {
        report(Event::Ready(node.addr()));
    }
    match part.as_str() {
        "holder" => hold(&node).await?,
        "owner" => own(&node).await?,
        "sender" => send(&node).await?,
        "asker" => {
            tokio::join!(ask(&node), follow_electors(&node));
        }
        _ => std::future::pending().await,
    }
    Ok(())
}

fn report(event: Event) {
    let report = Report { at: now(), event };
    let line = serde_json::to_string(&report).expect("reports are plain data");
    println!("{line}");
}

async fn own(node: &Node) -> Result<(), Box<dyn Error>> {
    let mut role = node.register_unique(MASTER).await?;
    while let Some(event) = role.next().await {
        match event {
            Ownership::Owner(owner) => serve(&owner).await,
            Ownership::Taken { .. } => report(Event::Waits),
            Ownership::NoQuorum => {}
        }
    }
    Ok(())
}

/// Answers each request with the fence, as long as this process owns the role.
async fn serve(owner: &Owner) {
    let fence = owner.fence();
    let mut inbox = owner.inbox();
    let mut look = interval(LOOK_EVERY);
    loop {
        let looked_at = now();
        if owner.is_owner() {
            report(Event::Owns { fence, looked_at });
        }
        tokio::select! {
            biased;
            item = inbox.next() => match item {
                Some(InboxItem::Message(message)) => {
                    // The sender may have stopped waiting.
                    let _ = message.reply(fence.to_string()).await;
                }
                Some(_) => {}
                None => return,
            },
            _ = look.tick() => {}
        }
    }
}

async fn hold(node: &Node) -> Result<(), Box<dyn Error>> {
    // What is sent before a holder has found the electors may not reach it.
    while leader(node).await.is_none() {
        sleep(PAUSE).await;
    }
    let mut inbox = node.register(LEDGER).await?;
    report(Event::Ready(node.addr()));
    while let Some(item) = inbox.next().await {
        match item {
            InboxItem::Message(message) => {
                let position = message.position().expect("all lines are sent in order");
                let line = String::from_utf8_lossy(message.payload());
                report(Event::Received(position, line.into_owned()));
            }
            InboxItem::Missed(positions) => {
                report(Event::Missed(positions.start, positions.end));
            }
            _ => {}
        }
    }
    Ok(())
}

async fn send(node: &Node) -> Result<(), SendError> {
    let ledger = node.channel(LEDGER).total_order();
    for number in 0.. {
        let line = format!("{} {number}", node.id());
        let sent = ledger
            .multicast(line.clone())
            .timeout(Duration::from_secs(2));
        match sent.await {
            Ok(receipt) => report(Event::Sent(receipt.position(), line)),
            Err(SendError::NotSent(_) | SendError::Unknown(_)) => {}
            Err(error) => return Err(error),
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn ask(node: &Node) {
    let master = node.channel(MASTER);
    loop {
        let asked_at = now();
        let reply = master.request("who?").timeout(Duration::from_millis(500));
        if let Ok(reply) = reply.await {
            let fence = String::from_utf8_lossy(&reply.payload).parse();
            let fence = fence.expect("owners answer with a number");
            report(Event::Answered { fence, asked_at });
        }
        sleep(PAUSE).await;
    }
}

async fn follow_electors(node: &Node) {
    loop {
        if let Some(seat) = leader(node).await {
            report(Event::Leads(seat));
        }
        sleep(ELECTORS_PAUSE).await;
    }
}

/// The seat of the elector that leads, if all of them vote.
async fn leader(node: &Node) -> Option<u8> {
    let electors = node.electors().await;
    let vote = electors
        .iter()
        .filter(|elector| matches!(elector.state, ElectorState::Leads | ElectorState::Votes));
    let leader = |elector: &&ElectorInfo| elector.state == ElectorState::Leads;
    let leader = electors.iter().find(leader).filter(|_| vote.count() == 3);
    leader.map(|leader| leader.seat)
}
