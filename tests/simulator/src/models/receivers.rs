//! One sender, and receivers that are slow, stall or get stuck, under each policy and in total order.
//!
//! The network is fast and loses nothing, so every delay, skip and error needs a receiver as its cause.
//! This file draws the [`Plan`], `programs.rs` records what the programs see, and `model.rs` checks that record.

mod history;
mod model;
mod programs;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rolecast::{ClosedReason, Dissemination, Limits, Node, Order, SlowReceivers};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::sleep;

use super::lan::NEVER;
use history::History;

const SENDER: usize = 0;
const PLACES: usize = 3;
/// More roles than a run sends to.
const MANY_ROLES: usize = 100_000;
const WINDOW_BYTES: usize = 4 << 10;
const WHOLE_BYTES_MAX: usize = 1 << 10;

/// What fills up while a receiver does not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    /// The window of one flow, or of a few.
    Window,
    /// The number of flows in which one holder may have unread messages.
    Names,
    /// What the electors retain for a holder.
    TotalOrder,
}

/// What a seed stands for.
#[derive(Debug)]
struct Plan {
    load: Load,
    policy: SlowReceivers,
    order: Order,
    dissemination: Dissemination,
    k_safe: u8,
    /// How many roles the messages go to, in turn.
    roles: usize,
    period: Duration,
    receipts: Receipts,
    /// How a message may be sent; each is drawn from this list.
    methods: Vec<Method>,
    readers: Vec<Reader>,
    /// When the sender stops sending, counted like all times here from the start of the traffic.
    sends_until: Duration,
    ending: Ending,
}

/// When the sender awaits a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Receipts {
    /// After all receivers have resumed.
    InTheEnd,
    BeforeNextSend,
    InOtherTasks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Multicast,
    WithTimeout,
    /// The program drops the future if the send has to wait.
    Impatient,
    TrySend,
    Reserve,
    Large,
    Reader,
    RequestAll,
    /// A request to all that the program drops at once, or when it has to wait.
    CancelledRequestAll,
}

/// What the sender's node does after its last send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Stays,
    Crashes,
    ShutsDown,
}

#[derive(Clone, Debug)]
struct Reader {
    place: usize,
    kind: Kind,
    is_pattern: bool,
    /// It opens at this time, or before the traffic starts if that is zero.
    opens_at: Duration,
    /// When it does not keep up. The range is empty for a healthy reader.
    trouble: Range<Duration>,
    habit: Habit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Inbox,
    Subscription,
    Skipping,
    Observer,
}

/// What a reader does during its trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    Stalls,
    /// It stalls, and then drops its handle.
    Quits,
    /// It reads one item in two seconds.
    Crawls,
}

struct World {
    sim: Sim,
    plan: Plan,
    nodes: Vec<Node>,
    /// When the traffic starts, by the simulator's clock.
    starts_at: Duration,
    history: Mutex<History>,
}

pub(super) async fn run(sim: Sim, load: Load) {
    let plan = Plan::draw(&sim, load);
    let nodes = start_nodes(&sim, load).await;
    let world = Arc::new(World {
        starts_at: sim.now() + secs(1),
        history: Mutex::new(History::new(plan.readers.len())),
        sim: sim.clone(),
        plan,
        nodes,
    });
    let plan = &world.plan;
    for (number, reader) in plan.readers.iter().enumerate() {
        sim.spawn(reader.place, Arc::clone(&world).read(number));
    }
    sim.spawn(SENDER, Arc::clone(&world).send_steadily());
    world.sleep_until(plan.sends_until).await;
    let mut ends_at = plan.calm_at().max(plan.sends_until) + secs(3);
    if plan.ending != Ending::Stays {
        world.history().sender_ended_at = world.now();
        world.history().has_sent_all = false;
        if plan.ending == Ending::ShutsDown {
            let reason = world.nodes[SENDER].shutdown().await;
            world.history().has_sent_all = reason != ClosedReason::Unsent;
        }
        sim.crash(SENDER);
        // The holders have to detect the crash, and to give up what they lack.
        ends_at = ends_at.max(world.now() + secs(20));
    }
    world.sleep_until(ends_at).await;
    model::check(
        plan,
        &world.history(),
        &Vec::from_iter(world.nodes.iter().map(Node::id)),
    );
}

async fn start_nodes(sim: &Sim, load: Load) -> Vec<Node> {
    sim.fix_latency(millis(1));
    sim.lose_nothing();
    let mut nodes = Vec::new();
    for place in 0..PLACES {
        let builder = match load {
            Load::TotalOrder if place == SENDER => sim.builder().elector(1, 1),
            Load::TotalOrder | Load::Names => sim.builder(),
            Load::Window => sim.builder().limits(Limits {
                flow_window_bytes: WINDOW_BYTES,
                large_bytes_min: WHOLE_BYTES_MAX,
                ..Limits::default()
            }),
        };
        nodes.push(builder.start().await.unwrap());
    }
    sim.meet(&nodes).await;
    if load == Load::TotalOrder {
        // A new group of electors orders nothing at first.
        drop(nodes[SENDER].lock("first").await.unwrap());
    }
    nodes
}

impl Plan {
    fn draw(sim: &Sim, load: Load) -> Plan {
        let policies = [
            SlowReceivers::Wait { deadline: None },
            SlowReceivers::Wait {
                deadline: Some(secs(5)),
            },
            SlowReceivers::Evict { after: secs(2) },
            SlowReceivers::KeepLast,
        ];
        let is_default = load == Load::TotalOrder || sim.below(5) < 3;
        let policy = if is_default {
            SlowReceivers::default()
        } else {
            sim.choose(&policies)
        };
        let mut plan = Plan {
            load,
            policy,
            order: Order::Fifo,
            dissemination: Dissemination::Digest,
            k_safe: 1,
            roles: 1,
            period: millis(150),
            receipts: Receipts::InTheEnd,
            methods: vec![Method::Multicast; 3],
            readers: Vec::new(),
            sends_until: Duration::ZERO,
            ending: Ending::Stays,
        };
        match load {
            Load::Window => plan.draw_options(sim),
            // 2,000 names are more than a sender keeps idle flows for.
            Load::Names => plan.roles = sim.choose(&[2_000, MANY_ROLES]),
            Load::TotalOrder => plan.methods.push(Method::WithTimeout),
        }
        plan.draw_readers(sim);
        if load == Load::Names && !sim.one_in(4) {
            plan.aim_at_eviction(sim);
        }
        if plan.roles > 1 || plan.places_of(Reader::is_permanent) < 2 {
            plan.k_safe = 1;
        }
        plan.sends_until = plan.calm_at() + secs(4);
        if load != Load::TotalOrder && sim.one_in(3) {
            plan.ending = sim.choose(&[Ending::Crashes, Ending::ShutsDown]);
            plan.sends_until = secs(2) + up_to(sim, plan.sends_until);
        }
        plan
    }

    fn draw_options(&mut self, sim: &Sim) {
        use Method::{CancelledRequestAll, Impatient, Large, Reader, RequestAll};
        use Method::{Reserve, TrySend, WithTimeout};
        let mut methods = vec![WithTimeout, Impatient, TrySend, Reserve];
        if self.policy != SlowReceivers::KeepLast {
            methods.extend([Large, Reader, RequestAll, CancelledRequestAll]);
            self.order = sim.choose(&[Order::Fifo, Order::Fifo, Order::Causal]);
        }
        // `Evict` may leave too few holders, and later messages are then refused.
        if !matches!(
            self.policy,
            SlowReceivers::KeepLast | SlowReceivers::Evict { .. }
        ) {
            self.k_safe = sim.choose(&[1, 1, 1, 2]);
        }
        methods.retain(|_| sim.one_in(4));
        self.methods.extend(methods);
        if sim.one_in(5) {
            self.dissemination = Dissemination::Eager;
        }
        self.roles = sim.choose(&[1, 1, 1, 2]);
        self.receipts = sim.choose(&[
            Receipts::InTheEnd,
            Receipts::InTheEnd,
            Receipts::BeforeNextSend,
            Receipts::InOtherTasks,
        ]);
    }

    fn draw_readers(&mut self, sim: &Sim) {
        use Kind::{Inbox, Observer, Skipping, Subscription};
        for number in 0..1 + sim.below(4) {
            // The first reader makes sure that the roles have a holder, and that something goes wrong.
            let is_first = number == 0;
            let mut reader = Reader {
                place: sim.choose(&[SENDER, 1, 1, 2, 2]),
                kind: sim.choose(&[Inbox, Subscription, Subscription, Skipping, Observer]),
                is_pattern: self.load == Load::Names || is_first && self.roles > 1 || sim.one_in(5),
                opens_at: Duration::ZERO,
                trouble: NEVER..NEVER,
                habit: sim.choose(&[Habit::Stalls, Habit::Stalls, Habit::Stalls, Habit::Crawls]),
            };
            if is_first {
                reader.kind = sim.choose(&[Inbox, Subscription]);
            } else if sim.one_in(6) {
                reader.opens_at = millis(500) + up_to(sim, secs(16));
            } else if sim.one_in(4) {
                reader.habit = Habit::Quits;
            }
            if is_first && !sim.one_in(8) || !is_first && sim.one_in(3) {
                let start = reader.opens_at + millis(500) + up_to(sim, secs(3));
                let length = secs(sim.choose(&[3, 8, 20, 20, 20, 42]));
                reader.trouble = start..start + length;
            }
            // A node has either one inbox for a name, or any number of subscriptions.
            let is_rival = |other: &Reader| {
                (other.place, other.is_pattern) == (reader.place, reader.is_pattern)
                    && (other.kind == Inbox || reader.kind == Inbox)
            };
            if !self.readers.iter().any(is_rival) {
                self.readers.push(reader);
            }
        }
    }

    /// Has the first reader get stuck while another one waits. These runs are too long to leave that to chance.
    fn aim_at_eviction(&mut self, sim: &Sim) {
        self.roles = MANY_ROLES;
        self.policy = sim.choose(&[
            SlowReceivers::default(),
            SlowReceivers::Evict { after: secs(2) },
        ]);
        self.readers.truncate(1);
        let first = &mut self.readers[0];
        first.habit = Habit::Stalls;
        first.trouble = secs(1)..secs(22);
        let may_share_node = first.kind == Kind::Subscription && sim.one_in(3);
        let place = (first.place + usize::from(!may_share_node)) % PLACES;
        self.readers.push(Reader {
            place,
            kind: Kind::Subscription,
            is_pattern: true,
            opens_at: Duration::ZERO,
            trouble: NEVER..NEVER,
            habit: Habit::Stalls,
        });
    }

    /// How many nodes have a reader of this kind that is not an observer.
    fn places_of(&self, is_counted: impl Fn(&Reader) -> bool) -> usize {
        let holders = self
            .readers
            .iter()
            .filter(|reader| reader.kind != Kind::Observer);
        let counted = holders.filter(|reader| is_counted(reader));
        BTreeSet::from_iter(counted.map(|reader| reader.place)).len()
    }

    /// When the last trouble ends.
    fn calm_at(&self) -> Duration {
        let ends = self.readers.iter().map(|reader| reader.trouble.end);
        ends.filter(|end| *end < NEVER).max().unwrap_or(secs(2))
    }
}

impl Reader {
    /// Whether senders wait for it.
    fn is_awaited(&self) -> bool {
        matches!(self.kind, Kind::Inbox | Kind::Subscription)
    }

    fn is_permanent(&self) -> bool {
        self.opens_at.is_zero() && self.quits_at() == NEVER
    }

    fn quits_at(&self) -> Duration {
        if self.habit == Habit::Quits {
            self.trouble.end
        } else {
            NEVER
        }
    }

    fn is_healthy(&self) -> bool {
        self.trouble.is_empty()
    }
}

impl World {
    /// The time since the start of the traffic.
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

fn up_to(sim: &Sim, longest: Duration) -> Duration {
    millis(sim.below(longest.as_millis() as usize) as u64)
}
