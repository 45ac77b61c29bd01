//! A map of which every node has a copy, and all copies are equal at the same position.
//!
//! Every change goes to all copies in one order, so that each applies the same changes to the same state: "one more, if there are fewer than ten" means the same everywhere.
//! A copy that joins later puts a mark into the order, and asks another copy for its state after that mark.
//!
//! `cargo run -p rolecast --example replicated_map` shows it in one process.

use std::collections::BTreeMap;
use std::error::Error;

use rolecast::{Inbox, InboxItem, MeshSecret, Message, Node, NodeId, TotalOrder};
use tokio::sync::watch;

const ROLE: &str = "map:copy";

/// What a copy has: the map, and the position of the next change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    map: BTreeMap<String, u32>,
    next: u64,
}

impl State {
    /// Applies `KEY<LIMIT`: one more, if there are fewer than that. Whatever else is in the order, as a mark, changes nothing.
    fn apply(&mut self, position: u64, change: &[u8]) {
        let change = String::from_utf8_lossy(change);
        if let Some((key, limit)) = change.split_once('<') {
            let value = self.map.entry(key.to_owned()).or_default();
            *value += u32::from(limit.parse().is_ok_and(|limit| *value < limit));
        }
        self.next = position + 1;
    }

    fn to_text(&self) -> String {
        let lines = self
            .map
            .iter()
            .map(|(key, value)| format!("{key}={value}\n"));
        format!("{}\n{}", self.next, lines.collect::<String>())
    }

    fn from_text(text: &str) -> Option<Self> {
        let (next, lines) = text.split_once('\n')?;
        let entry = |line: &str| {
            let (key, value) = line.split_once('=')?;
            Some((key.to_owned(), value.parse().ok()?))
        };
        let map = lines.lines().map(entry).collect::<Option<_>>()?;
        let next = next.parse().ok()?;
        Some(State { map, next })
    }
}

struct Copy {
    node: Node,
    changes: TotalOrder,
    state: watch::Receiver<State>,
}

impl Copy {
    async fn start(node: Node) -> Result<Self, Box<dyn Error>> {
        let channel = node.channel(ROLE);
        let others = channel.holders().await?;
        let inbox = node.register(ROLE).await?;
        let changes = channel.clone().total_order();
        let state = match others.first() {
            Some(other) => fetch(&node, *other).await?,
            None => State::default(),
        };
        let (sender, state) = watch::channel(state);
        tokio::spawn(keep(inbox, sender));
        Ok(Copy {
            node,
            changes,
            state,
        })
    }

    /// Takes one more of something, if fewer than the limit are taken when its turn comes; returns how many there are then.
    async fn take_one(&self, key: &str, limit: u32) -> Result<u32, Box<dyn Error>> {
        let receipt = self.changes.multicast(format!("{key}<{limit}")).await?;
        let mut state = self.state.clone();
        let applied = state.wait_for(|state| state.next > receipt.position());
        Ok(applied.await?.map.get(key).copied().unwrap_or(0))
    }
}

/// Puts a mark into the order, and asks another copy for its state once that copy has applied the mark.
async fn fetch(node: &Node, other: NodeId) -> Result<State, Box<dyn Error>> {
    let channel = node.channel(ROLE);
    let mark = channel.clone().total_order().multicast("a mark").await?;
    let wanted = mark.position().to_string();
    let reply = channel.request(wanted).to(other).await?;
    let state = State::from_text(&String::from_utf8_lossy(&reply.payload));
    Ok(state.ok_or("that is no copy")?)
}

/// Applies ordered changes, and answers the requests of other copies.
async fn keep(mut inbox: Inbox, state: watch::Sender<State>) {
    while let Some(item) = inbox.next().await {
        match item {
            InboxItem::Message(message) => match message.position() {
                Some(position) => {
                    state.send_if_modified(|state| {
                        // The state fetched from another copy may already include this change.
                        let is_new = position >= state.next;
                        if is_new {
                            state.apply(position, message.payload());
                        }
                        is_new
                    });
                }
                None => drop(tokio::spawn(answer(message, state.subscribe()))),
            },
            // The electors have discarded these changes: this copy ends, and its replacement fetches another copy's state.
            InboxItem::Missed(changes) => {
                eprintln!("this copy has missed {changes:?}: start it again");
                return;
            }
            _ => {}
        }
    }
}

/// Replies with this copy's state, as soon as the state has passed the requested position.
async fn answer(message: Message, mut state: watch::Receiver<State>) {
    let wanted: u64 = String::from_utf8_lossy(message.payload())
        .parse()
        .unwrap_or(0);
    if let Ok(state) = state
        .wait_for(|state| state.next > wanted)
        .await
        .map(|state| state.to_text())
    {
        // The sender may have stopped waiting.
        let _ = message.reply(state).await;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let secret = MeshSecret::generate();
    let builder = || Node::builder().secret(&secret).listen("127.0.0.1:0");
    // One elector is enough for an example; three on three machines tolerate the loss of one.
    let elector = builder().elector(1, 1).start().await?;
    let start = async || {
        let node = builder().seeds([elector.addr()]).start().await?;
        node.wait_for("*", 2).await?;
        Copy::start(node).await
    };

    let ann = start().await?;
    ann.take_one("tickets", 10).await?;
    elector.wait_for(ROLE, 1).await?;
    let bob = start().await?;
    // Both want the rest of ten tickets, at the same time.
    for _ in 0..8 {
        tokio::try_join!(ann.take_one("tickets", 10), bob.take_one("tickets", 10))?;
    }
    println!(
        "ann knows of {} tickets",
        ann.take_one("tickets", 10).await?
    );
    println!(
        "bob knows of {} tickets",
        bob.take_one("tickets", 10).await?
    );

    let eve = start().await?;
    println!(
        "eve comes later, and knows of {}",
        eve.take_one("tickets", 10).await?
    );
    for copy in [ann, bob, eve] {
        let state = copy.state.borrow().clone();
        println!("{}: {:?}", copy.node.id(), state.map);
        assert_eq!(state.map["tickets"], 10);
        copy.node.shutdown().await;
    }
    elector.shutdown().await;
    Ok(())
}
