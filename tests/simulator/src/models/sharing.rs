//! A sender that has used more roles than it keeps flows for, so that its roles under a pattern share one.
//!
//! Subscriptions to single roles and narrower patterns come and go, and some messages need a flow of their own, so roles keep changing flows.
//! This file runs the programs and records what they see, and `model.rs` checks that record.

mod model;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rolecast::{Limits, Loss, Message, MessageId, Node, Receipt, SendError, TrySendError};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::{sleep, timeout};

use super::lan::NEVER;

const SENDER: usize = 0;
const PLACES: usize = 4;
/// A few more roles than a sender keeps flows for.
const EARLIER_ROLES: usize = 2_100;
const WHOLE_BYTES_MAX: usize = 1 << 10;
/// When the trouble of a run begins at the latest, counted like all times here from the start of the traffic.
const CALM_FOR_MAX: Duration = millis(400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    /// The sender loses touch with one node, goes on for a moment, and crashes.
    Crash,
    /// One node is cut off for too short a time to be declared down.
    ShortCut,
    LongCut,
    /// One subscriber of the widest pattern does not read for a while.
    Stall,
}

#[derive(Debug)]
struct Send {
    role: String,
    began_at: Duration,
    returned_at: Duration,
    result: Result<(), SendError>,
    id: Option<MessageId>,
}

#[derive(Debug)]
struct Reader {
    place: usize,
    name: String,
    is_observer: bool,
    opened_at: Duration,
    announced_at: Duration,
    closed_at: Duration,
    /// The index of each message, with its id and the time of reading.
    messages: Vec<(usize, MessageId, Duration)>,
    losses: Vec<Loss>,
}

#[derive(Debug)]
struct History {
    trouble: Trouble,
    /// The node that is cut off, or whose reader stalls.
    victim: usize,
    trouble_at: Duration,
    calm_at: Duration,
    sends: Vec<Send>,
    readers: Vec<Reader>,
}

struct World {
    sim: Sim,
    nodes: Vec<Node>,
    starts_at: Duration,
    history: Mutex<History>,
}

pub(super) async fn run(sim: Sim) {
    use Trouble::{Crash, LongCut, ShortCut, Stall};
    let nodes = start_nodes(&sim).await;
    let trouble = sim.choose(&[Trouble::None, Crash, Crash, Crash, ShortCut, LongCut, Stall]);
    let trouble_at = up_to(&sim, CALM_FOR_MAX);
    let length = match trouble {
        Trouble::None => Duration::ZERO,
        Crash => up_to(&sim, millis(150)),
        ShortCut => secs(3),
        LongCut | Stall => secs(16),
    };
    let world = Arc::new(World {
        starts_at: sim.now() + secs(1),
        history: Mutex::new(History {
            trouble,
            victim: 1,
            trouble_at,
            calm_at: trouble_at + length,
            sends: Vec::new(),
            readers: Vec::new(),
        }),
        sim: sim.clone(),
        nodes,
    });
    // The first reader is the one that may stall.
    for place in (1..PLACES).chain([SENDER]) {
        if place == 1 || sim.one_in(place.max(1) + 1) || place == 2 && trouble == Crash {
            sim.spawn(
                place,
                Arc::clone(&world).read(place, "user:*".into(), NEVER),
            );
            sleep(millis(1)).await;
        }
    }
    let sends_until = trouble_at + length + millis(300);
    sim.spawn(SENDER, Arc::clone(&world).send_until(sends_until));
    world.sleep_until(trouble_at).await;
    match trouble {
        Crash => _ = sim.cut(SENDER, 1),
        ShortCut | LongCut => _ = sim.isolate(1),
        Trouble::None | Stall => {}
    }
    sleep(length).await;
    if trouble == Crash {
        sim.crash(SENDER);
    }
    sim.heal();
    sleep(secs(if trouble == Trouble::None { 3 } else { 30 })).await;
    model::check(&world.history());
}

/// Starts the nodes, and has the sender use so many roles that it shares flows.
async fn start_nodes(sim: &Sim) -> Vec<Node> {
    sim.fix_latency(millis(1));
    sim.lose_nothing();
    let limits = Limits {
        flow_window_bytes: sim.choose(&[2 << 10, 16 << 10, 1 << 20]),
        large_bytes_min: WHOLE_BYTES_MAX,
        ..Limits::default()
    };
    let mut nodes = Vec::new();
    for _ in 0..PLACES {
        nodes.push(sim.builder().limits(limits.clone()).start().await.unwrap());
    }
    sim.meet(&nodes).await;
    let sender = &nodes[SENDER];
    let mut own = sender.subscribe("earlier:*").await.unwrap();
    for number in 0..EARLIER_ROLES {
        let channel = sender.channel(format!("earlier:{number}"));
        channel.multicast("").await.unwrap();
        own.next().await.unwrap().unwrap();
    }
    // A node that has just started is not told what it has missed.
    sleep(secs(3)).await;
    nodes
}

impl World {
    /// Sends to a few roles at a time, which give way to fresh ones.
    async fn send_until(self: Arc<Self>, until: Duration) {
        let sim = &self.sim;
        self.sleep_until(Duration::ZERO).await;
        let mut oldest = 100;
        while self.now() < until {
            if sim.one_in(3) {
                Arc::clone(&self).subscribe_near(oldest);
            }
            let roles = Vec::from_iter((0..=sim.below(8)).map(|_| oldest + sim.below(4)));
            // Sends keep the order in which they were first polled.
            futures_util::future::join_all(roles.into_iter().map(|role| self.send(role))).await;
            oldest += sim.below(2);
            let is_busy = self.now() < CALM_FOR_MAX + millis(200);
            sleep(up_to(sim, millis(if is_busy { 20 } else { 500 }))).await;
        }
    }

    /// Opens a subscription that concerns the roles in use.
    fn subscribe_near(self: Arc<Self>, oldest: usize) {
        let sim = self.sim.clone();
        let number = oldest + sim.below(4);
        let name = match sim.below(4) {
            0 => format!("user:{}*", number / 10),
            1 => format!("user:{number}*"),
            _ => format!("user:{number}"),
        };
        let place = sim.below(PLACES);
        let lifetime = sim.choose(&[NEVER, NEVER, NEVER, millis(30)]);
        sim.spawn(place, self.read(place, name, lifetime));
    }

    async fn send(self: &Arc<Self>, number: usize) {
        let sim = &self.sim;
        let role = format!("user:{number}");
        let channel = self.nodes[SENDER].channel(&role);
        let index = self.history().sends.len();
        let send = Send {
            role,
            began_at: self.now(),
            returned_at: NEVER,
            result: Ok(()),
            id: None,
        };
        self.history().sends.push(send);
        let mut payload = index.to_string().into_bytes();
        let lengths = [8, 8, 8, 8, 8, 8, 8, 8, 900, 900, 900, 2 * WHOLE_BYTES_MAX];
        payload.resize(sim.choose(&lengths), b' ');
        let tried = if sim.one_in(8) {
            channel
                .try_send(payload)
                .map_err(TrySendError::into_payload)
        } else {
            Err(payload.into())
        };
        let sent = match tried {
            Ok(receipt) => Ok(receipt),
            Err(payload) => {
                channel
                    .publish(payload)
                    .header("number", number.to_string())
                    .await
            }
        };
        let result = sent.map(|receipt| sim.spawn(SENDER, Arc::clone(self).follow(index, receipt)));
        let send = &mut self.history().sends[index];
        send.returned_at = self.now();
        send.result = result;
    }

    async fn follow(self: Arc<Self>, index: usize, receipt: Receipt) {
        let id = receipt.id().await;
        let send = &mut self.history().sends[index];
        assert_eq!(
            receipt.role().as_str(),
            send.role,
            "a receipt has another role"
        );
        send.id = id;
    }

    async fn read(self: Arc<Self>, place: usize, name: String, lifetime: Duration) {
        let is_observer = lifetime == NEVER && name != "user:*" && self.sim.one_in(6);
        let number = self.history().readers.len();
        let reader = Reader {
            place,
            name: name.clone(),
            is_observer,
            opened_at: self.now(),
            announced_at: NEVER,
            closed_at: NEVER,
            messages: Vec::new(),
            losses: Vec::new(),
        };
        self.history().readers.push(reader);
        let subscribe = self.nodes[place].subscribe(&name);
        let subscribe = if is_observer {
            subscribe.observe()
        } else {
            subscribe
        };
        let mut subscription = subscribe.await.unwrap();
        let announced = subscription.announced();
        let world = Arc::clone(&self);
        self.sim.spawn(place, async move {
            announced.await.unwrap();
            world.history().readers[number].announced_at = world.now();
        });
        let reading = async {
            while let Some(item) = subscription.next().await {
                match item {
                    Ok(message) => {
                        assert_eq!(subscription.item_role(), message.role());
                        self.on_message(number, &message);
                    }
                    Err(loss) => self.history().readers[number].losses.push(loss),
                }
                let resumes_at = self.history().resumes_at(number, self.now());
                if let Some(time) = resumes_at {
                    self.sleep_until(time).await;
                }
            }
        };
        drop(timeout(lifetime, reading).await);
        self.history().readers[number].closed_at = self.now();
    }

    fn on_message(&self, reader: usize, message: &Message) {
        let index = super::lan::number_in(message.payload());
        let history = &mut *self.history();
        let role = &history.sends[index].role;
        assert_eq!(message.role().as_str(), role, "a message has another role");
        let number = message.header("number");
        assert!(
            number.is_none_or(|number| role.ends_with(number)),
            "a message has other headers"
        );
        (history.readers[reader].messages).push((index, message.id(), self.now()));
    }

    fn now(&self) -> Duration {
        self.sim.now().saturating_sub(self.starts_at)
    }

    async fn sleep_until(&self, time: Duration) {
        sleep((self.starts_at + time).saturating_sub(self.sim.now())).await;
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }
}

impl History {
    /// When a reader goes on, if it stalls at this time.
    fn resumes_at(&self, reader: usize, now: Duration) -> Option<Duration> {
        let is_troubled = (self.trouble_at..self.calm_at).contains(&now);
        (self.trouble == Trouble::Stall && reader == 0 && is_troubled).then_some(self.calm_at)
    }
}

fn up_to(sim: &Sim, longest: Duration) -> Duration {
    millis(sim.below(longest.as_millis() as usize) as u64)
}
