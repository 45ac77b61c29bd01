//! A sender that multicasts to roles and to their pattern until its node ends, and slow inboxes with filters.
//!
//! A shutdown must deliver everything that the sender's node has accepted.

use std::sync::Arc;

use rolecast::InboxItem;
use rolecast_sim::millis;
use tokio::time::sleep;

use super::World;
use crate::models::lan::{NEVER, VICTIM, number_in};

const NAMES: [&str; 3] = ["feed:a", "feed:b", "feed:*"];
const TAGS: [&str; 4] = ["eu", "eu-west", "e", "us-eu"];
/// Each filter, with the number of the first `TAGS` that pass it.
const FILTERS: [(&str, usize); 3] = [("eu", 1), ("eu*", 2), ("*", 4)];

#[derive(Default)]
pub(super) struct History {
    /// The name and the index of the tag of each multicast that has succeeded.
    sent: Vec<(&'static str, usize)>,
    readers: Vec<Reader>,
}

#[derive(Debug)]
struct Reader {
    name: &'static str,
    passing_tags: usize,
    /// The indexes of the multicasts that it has got, for each of the two roles.
    got: [Vec<usize>; 2],
}

pub(super) fn start(world: &Arc<World>) {
    let sim = &world.lan.sim;
    for name in NAMES {
        let place = sim.below(2);
        sim.spawn(place, read(Arc::clone(world), place, name));
    }
    sim.spawn(VICTIM, send(Arc::clone(world)));
}

async fn send(world: Arc<World>) {
    let lan = &world.lan;
    lan.warm_up().await;
    for index in (0..80).take_while(|_| lan.is_busy()) {
        let name = lan.sim.choose(&NAMES);
        let tag = lan.sim.below(TAGS.len());
        let channel = lan.nodes[VICTIM].channel(name).pattern();
        if let Err(error) = channel
            .multicast(format!("{index:600}"))
            .header("tag", TAGS[tag])
            .await
        {
            return lan.require(lan.fault_at() < NEVER, "a multicast fails", &error);
        }
        world.feed.lock().unwrap().sent.push((name, tag));
        // The program sends all that it has left when its node begins to stop.
        let until = lan.sim.now() + millis(lan.sim.choose(&[0, 0, 0, 600]));
        while lan.sim.now() < until.min(lan.fault_at()) {
            sleep(millis(10)).await;
        }
    }
}

async fn read(world: Arc<World>, place: usize, name: &'static str) {
    let lan = &world.lan;
    let (filter, passing_tags) = lan.sim.choose(&FILTERS);
    let mut inbox = lan.nodes[place]
        .register(name)
        .matching("tag", filter)
        .await
        .unwrap();
    let history = || world.feed.lock().unwrap();
    let number = history().readers.len();
    history().readers.push(Reader {
        name,
        passing_tags,
        got: Default::default(),
    });
    let mut items = Vec::new();
    while inbox.next_many(&mut items, 1 + lan.sim.below(4)).await > 0 {
        for message in items.drain(..).filter_map(InboxItem::into_message) {
            let role = usize::from(message.role().as_str() == NAMES[1]);
            history().readers[number].got[role].push(number_in(message.payload()));
        }
        sleep(millis(10)).await;
    }
}

pub(super) fn check(world: &World) {
    let History { sent, readers } = &*world.feed.lock().unwrap();
    for reader in readers {
        for (got, role) in reader.got.iter().zip(NAMES) {
            let covers = |name: &str| name == role || name.ends_with('*');
            let owed = Vec::from_iter((0..sent.len()).filter(|index| {
                let (name, tag) = sent[*index];
                covers(name) && covers(reader.name) && tag < reader.passing_tags
            }));
            let holds =
                owed == *got || owed.starts_with(got) && world.lan.silent_from(VICTIM) < NEVER;
            world.lan.require(
                holds,
                "an inbox gets the wrong multicasts",
                &(role, owed, reader),
            );
        }
    }
}
