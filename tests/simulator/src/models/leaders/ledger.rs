//! Senders in total order, and readers that come and go with replays, filters and patterns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use rolecast::{InboxItem, Message};
use rolecast_sim::{millis, secs};
use tokio::time::{sleep, timeout};

use super::World;
use crate::models::lan::{NEVER, SLACK, VICTIM, number_in};

const ROLES: [&str; 2] = ["ledger:a", "ledger:b"];
const PATTERN: &str = "ledger:*";

#[derive(Default)]
pub(super) struct History {
    sends: Vec<Send>,
    readers: Vec<Reader>,
}

#[derive(Debug)]
struct Send {
    place: usize,
    role: usize,
    began_at: Duration,
    confirmed_at: Duration,
    /// From the receipt, or else from the first reader.
    position: Option<u64>,
    is_refused: bool,
}

#[derive(Debug)]
struct Reader {
    place: usize,
    name: &'static str,
    /// Whether it takes only the messages with even indexes.
    is_filtered: bool,
    replay: u32,
    asked_at: Duration,
    opened_at: Duration,
    closed_at: Duration,
    got: Vec<usize>,
}

pub(super) fn start(world: &Arc<World>) {
    let sim = &world.lan.sim;
    for place in 0..=VICTIM {
        if place == 1 || sim.one_in(2) {
            sim.spawn(place, send(Arc::clone(world), place));
        }
        for name in [ROLES[0], ROLES[1], PATTERN] {
            // A name has either one inbox or any number of subscriptions.
            let subscriptions = sim.below(4);
            for _ in 0..subscriptions.min(2) {
                sim.spawn(place, read(Arc::clone(world), place, name, false).map(drop));
            }
            if subscriptions == 0 {
                sim.spawn(place, read(Arc::clone(world), place, name, true).map(drop));
            }
        }
    }
}

async fn send(world: Arc<World>, place: usize) {
    let lan = &world.lan;
    lan.warm_up().await;
    let send_one = async |_| {
        let role = lan.sim.below(ROLES.len());
        let history = || world.ledger.lock().unwrap();
        let index = history().sends.len();
        history().sends.push(Send {
            place,
            role,
            began_at: lan.sim.now(),
            confirmed_at: NEVER,
            position: None,
            is_refused: false,
        });
        let ledger = lan.nodes[place].channel(ROLES[role]).total_order();
        let mut multicast = ledger.multicast(index.to_string());
        if index % 2 == 0 {
            multicast = multicast.header("even", "yes");
        }
        let patience = lan
            .sim
            .choose(&[None, None, None, Some(millis(2)), Some(secs(5))]);
        if let Some(patience) = patience {
            multicast = multicast.timeout(patience);
        }
        let sent = multicast.await;
        let send = &mut history().sends[index];
        match sent {
            Ok(receipt) => {
                send.confirmed_at = lan.sim.now();
                let known = *send.position.get_or_insert(receipt.position());
                lan.require(
                    known == receipt.position(),
                    "a receipt has another position",
                    send,
                );
            }
            Err(error) => {
                send.is_refused = !error.may_have_arrived();
                let has_cause = world.has_failed(place)
                    || error.is_timeout() && patience.is_some_and(|own| own < SLACK);
                lan.require(has_cause, "an ordered send fails", &(error, send));
            }
        }
    };
    while lan.is_busy() {
        join_all((0..lan.sim.choose(&[1, 1, 5])).map(&send_one)).await;
        sleep(lan.time_up_to(millis(400))).await;
    }
}

async fn read(world: Arc<World>, place: usize, name: &'static str, is_inbox: bool) -> Option<()> {
    let lan = &world.lan;
    let sim = &lan.sim;
    let node = &lan.nodes[place];
    let history = || world.ledger.lock().unwrap();
    while lan.is_busy() {
        sleep(lan.time_up_to(millis(sim.choose(&[1, 2_000])))).await;
        let mut reader = Reader {
            place,
            name,
            is_filtered: sim.one_in(4),
            replay: if is_inbox && name != PATTERN {
                sim.choose(&[0, 1, 4])
            } else {
                0
            },
            asked_at: sim.now(),
            opened_at: NEVER,
            closed_at: NEVER,
            got: Vec::new(),
        };
        let filter = rolecast::Filter::new();
        let filter = if reader.is_filtered {
            filter.matching("even", "yes").unwrap()
        } else {
            filter
        };
        let mut inbox = None;
        let mut subscription = None;
        if is_inbox {
            inbox = Some(
                node.register(name)
                    .filter(&filter)
                    .replay(reader.replay)
                    .await
                    .ok()?,
            );
        } else {
            let start = node.subscribe(name).filter(&filter);
            let start = if sim.one_in(4) {
                start.observe()
            } else {
                start
            };
            subscription = Some(start.await.ok()?);
        }
        reader.opened_at = sim.now();
        let number = history().readers.len();
        history().readers.push(reader);
        let length = sim.choose(&[lan.time_up_to(millis(20)), lan.time_up_to(secs(2)), NEVER]);
        let reading = async {
            loop {
                let item = match (&mut inbox, &mut subscription) {
                    (Some(inbox), _) => match inbox.next().await? {
                        InboxItem::Message(message) => Ok(message),
                        other => Err(format!("{other:?}")),
                    },
                    (_, Some(subscription)) => {
                        subscription.next().await?.map_err(|loss| loss.to_string())
                    }
                    (None, None) => unreachable!("one of them is open"),
                };
                match item {
                    Ok(message) => history().record(number, &message),
                    Err(loss) => {
                        lan.require(world.has_failed(place), "a reader is told of a loss", &loss);
                    }
                }
            }
        };
        let ended: Result<Option<()>, _> = timeout(length, reading).await;
        history().readers[number].closed_at = sim.now();
        ended.err()?;
    }
    Some(())
}

impl History {
    fn record(&mut self, reader: usize, message: &Message) {
        let index = number_in(message.payload());
        let send = &mut self.sends[index];
        let known = *send.position.get_or_insert(message.position().unwrap());
        let is_intact = message.position() == Some(known)
            && message.role().as_str() == ROLES[send.role]
            && message.header("even").is_some() == index.is_multiple_of(2);
        assert!(
            is_intact,
            "an ordered message is altered: {message:?} for {send:?}"
        );
        self.readers[reader].got.push(index);
    }
}

pub(super) fn check(world: &World) {
    let lan = &world.lan;
    let history = world.ledger.lock().unwrap();
    for (role, name) in ROLES.into_iter().enumerate() {
        let mut order = BTreeMap::new();
        let mut last_of_senders = BTreeMap::new();
        for (index, send) in history
            .sends
            .iter()
            .enumerate()
            .filter(|(_, send)| send.role == role)
        {
            let Some(position) = send.position else {
                continue;
            };
            let holds = !send.is_refused
                && order.insert(position, index).is_none()
                && last_of_senders.insert(send.place, position) < Some(position);
            lan.require(holds, "a message has a wrong position", &(index, send));
        }
        let order = Vec::from_iter(order.into_values());
        for reader in history
            .readers
            .iter()
            .filter(|reader| reader.name == name || reader.name == PATTERN)
        {
            history.check_reader(world, reader, role, &order);
        }
    }
}

impl History {
    /// A reader gets a stretch of a role's order: its replay, and everything that was sent while it was open.
    fn check_reader(&self, world: &World, reader: &Reader, role: usize, order: &[usize]) {
        let passes = |index: &usize| !reader.is_filtered || index.is_multiple_of(2);
        let got = Vec::from_iter(
            reader
                .got
                .iter()
                .copied()
                .filter(|index| self.sends[*index].role == role),
        );
        let accepted = Vec::from_iter(order.iter().copied().filter(passes));
        let first = got
            .first()
            .and_then(|first| accepted.iter().position(|own| own == first));
        let is_stretch =
            got.is_empty() || first.is_some_and(|first| accepted[first..].starts_with(&got));
        world
            .lan
            .require(is_stretch, "a reader gets another order", &(reader, order));
        let mut until = reader.closed_at;
        if reader.place == VICTIM {
            until = until.min(world.failed_at());
        }
        if until < reader.opened_at + SLACK {
            return;
        }
        let before = order
            .iter()
            .rposition(|index| self.sends[*index].confirmed_at < reader.asked_at);
        let before = before.map_or(0, |last| last + 1);
        let first_live = order
            .iter()
            .position(|index| self.sends[*index].began_at > reader.opened_at);
        let first_live = first_live.unwrap_or(order.len());
        let replay = reader.replay as usize;
        for (place, index) in order.iter().enumerate().filter(|(_, index)| passes(index)) {
            let send = &self.sends[*index];
            let is_replayed = place < before && place + replay >= first_live;
            let is_owed = (place >= first_live || is_replayed) && send.confirmed_at + SLACK < until;
            // A subscription shares its siblings' position, which may be a round trip behind.
            let is_too_old = place + replay < before && send.confirmed_at + SLACK < reader.asked_at;
            let holds = if got.contains(index) {
                !is_too_old
            } else {
                !is_owed
            };
            world.lan.require(
                holds,
                "a reader gets the wrong part of the order",
                &(index, send, reader),
            );
        }
    }
}
