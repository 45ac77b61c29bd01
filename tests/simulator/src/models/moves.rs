//! Programs that speak the client protocol, while their three nodes restart in turn.
//!
//! In a *planned* run, no program may notice. In the other runs, the old or the new node crashes at one step of a move, or the lock's contenders stall in theirs:
//! a program may then miss messages if it is told, but gets none twice, and a lock never has two owners.
//! `process.rs` is a client that moves, `programs.rs` has what the clients do, and `model.rs` checks their record.

mod model;
mod process;
mod programs;

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rolecast::{Limits, Node};
use rolecast_sim::{Sim, millis, secs};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::gateway::client::{self, Client};
use super::keepers::keeper;
use model::History;

const GATEWAYS: [usize; 3] = [0, 1, 2];
/// The place of a program that uses the library, and that nothing happens to.
const BYSTANDER: usize = 3;
/// A longer multicast travels as a large payload.
const WHOLE_BYTES_MAX: usize = 1 << 10;

/// What a client has just done in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Connected,
    Switched,
    StandbyGreeted,
    Cut,
    Activating,
    Activated,
}

/// Which node dies, and when.
#[derive(Clone, Copy, Debug)]
struct Crash {
    step: Step,
    /// How often that step passes before.
    after_steps: usize,
    is_of_old_node: bool,
    delay: Duration,
}

struct World {
    sim: Sim,
    history: RefCell<History>,
    /// `None` while a node is down.
    gateways: RefCell<[Option<Gateway>; 3]>,
    crash: Cell<Option<Crash>>,
    /// Whether the contenders for the lock may stall in their moves.
    has_stalls: bool,
    /// Whether the programs have been told to send no more.
    is_over: Cell<bool>,
    tasks: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
}

#[derive(Clone)]
struct Gateway {
    node: Node,
    client: Client,
}

pub(super) async fn run(sim: Sim) {
    let is_planned = sim.seed().is_multiple_of(2);
    let has_stalls = sim.seed() % 4 == 3;
    let crash = (!is_planned && !has_stalls).then(|| Crash::draw(&sim));
    let (tasks, mut spawned) = mpsc::unbounded_channel();
    let world = Rc::new(World {
        history: RefCell::new(History::new(is_planned)),
        gateways: RefCell::default(),
        crash: Cell::new(crash),
        has_stalls,
        is_over: Cell::new(false),
        tasks,
        sim,
    });
    let programs = async {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(task) = spawned.recv() => running.push(task),
                Some(()) = running.next() => {}
            }
        }
    };
    tokio::select! {
        biased;
        () = world.play() => {}
        never = programs => never,
    }
    let breaches = model::check(&world.history());
    assert!(
        breaches.is_empty(),
        "{}\nwith {crash:?}",
        breaches.join("\n")
    );
}

impl Crash {
    fn draw(sim: &Sim) -> Self {
        use Step::{Activated, Activating, Connected, Cut, StandbyGreeted, Switched};

        Crash {
            step: sim.choose(&[
                Connected,
                Switched,
                StandbyGreeted,
                Cut,
                Activating,
                Activated,
            ]),
            after_steps: sim.below(4),
            is_of_old_node: sim.one_in(2),
            delay: millis(sim.choose(&[0, 0, 1, 3, 10, 30])),
        }
    }
}

impl World {
    async fn play(self: &Rc<Self>) {
        let sim = &self.sim;
        sim.fix_latency(millis(sim.choose(&[1, 1, 3, 8])));
        sim.lose_nothing();
        sim.add_places(BYSTANDER + 1);
        let mut nodes = Vec::new();
        for place in GATEWAYS {
            nodes.push(self.start(place).await);
        }
        let bystander = self.builder_at(BYSTANDER).start().await.unwrap();
        nodes.push(bystander.clone());
        sim.meet(&nodes).await;
        // A new group of electors grants nothing at first.
        drop(bystander.lock("first").await.unwrap());
        self.await_electors().await;
        programs::start(self, &bystander).await;
        let first = sim.below(GATEWAYS.len());
        for turn in 0..GATEWAYS.len() {
            self.pause_up_to(millis(700)).await;
            self.stop((first + turn) % GATEWAYS.len()).await;
            self.pause_up_to(millis(500)).await;
            for place in GATEWAYS {
                if self.gateway(place).is_none() {
                    self.start(place).await;
                }
            }
            self.await_electors().await;
        }
        sleep(millis(500)).await;
        self.is_over.set(true);
        let deadline = sim.now() + secs(60);
        sleep(secs(1)).await;
        while !self.history().is_settled() && sim.now() < deadline {
            sleep(secs(1)).await;
        }
    }

    fn builder_at(&self, place: usize) -> rolecast::NodeBuilder {
        self.sim.builder_at(place).limits(Limits {
            large_bytes_min: WHOLE_BYTES_MAX,
            ..Limits::default()
        })
    }

    async fn start(&self, place: usize) -> Node {
        let node = keeper(self.builder_at(place), place, GATEWAYS.len()).await;
        let (serving, gateway) = rolecast_gateway::InMemory::serve(node.clone());
        self.sim.spawn(place, serving);
        self.gateways.borrow_mut()[place] = Some(Gateway {
            client: client::Client::new(&self.sim, place, node.id(), gateway),
            node: node.clone(),
        });
        node
    }

    /// Stops a node as SIGTERM does. It may crash meanwhile.
    async fn stop(&self, place: usize) {
        let Some(Gateway { node, client }) = self.gateway(place) else {
            return;
        };
        let began_at = self.sim.now();
        let (stopping, stopped) = oneshot::channel::<()>();
        client.begin_drain();
        self.sim.spawn(place, async move {
            client.drained().await;
            node.shutdown().await;
            drop(stopping);
        });
        drop(stopped.await);
        self.history().stops.push(self.sim.now() - began_at);
        self.kill(place);
    }

    fn kill(&self, place: usize) {
        if self.gateways.borrow_mut()[place].take().is_some() {
            self.sim.crash(place);
        }
    }

    /// Waits until it is safe to restart a further node.
    async fn await_electors(&self) {
        for place in GATEWAYS {
            let is_ready = async || {
                let Some(Gateway { client, .. }) = self.gateway(place) else {
                    return true;
                };
                let check = client.with(Some(super::gateway::connection::Transport::WebSocket));
                let connection = check.connection().expect("it has a transport");
                let call = connection.call("GET /readyz?restart=true", "");
                tokio::select! {
                    biased;
                    response = call.response() => response.status == 200,
                    () = connection.ended() => true,
                }
            };
            let deadline = self.sim.now() + secs(60);
            while !is_ready().await && self.gateways.borrow().iter().all(Option::is_some) {
                assert!(
                    self.sim.now() < deadline,
                    "the node at {place} does not become ready"
                );
                sleep(millis(200)).await;
            }
        }
    }

    /// Lets the planned crash happen, if this is its step.
    fn on_step(self: &Rc<Self>, step: Step, old: usize, new: usize) {
        let Some(mut crash) = self.crash.get().filter(|crash| crash.step == step) else {
            return;
        };
        if let Some(left) = crash.after_steps.checked_sub(1) {
            crash.after_steps = left;
            return self.crash.set(Some(crash));
        }
        self.crash.set(None);
        let world = Rc::clone(self);
        self.spawn(async move {
            sleep(crash.delay).await;
            world.kill(if crash.is_of_old_node { old } else { new });
        });
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        // The run may be over.
        drop(self.tasks.send(Box::pin(task)));
    }

    fn gateway(&self, place: usize) -> Option<Gateway> {
        self.gateways.borrow()[place].clone()
    }

    async fn pause_up_to(&self, longest: Duration) {
        sleep(millis(self.sim.below(longest.as_millis() as usize) as u64)).await;
    }

    fn history(&self) -> RefMut<'_, History> {
        self.history.borrow_mut()
    }
}
