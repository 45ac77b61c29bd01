//! A client that moves as `docs/reference/client-protocol.md` describes. It shares no code with the gateway.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use rolecast::internal::watch;
use rolecast_sim::millis;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{GATEWAYS, Step, World};
use crate::models::gateway::client::Response;
use crate::models::gateway::connection::{Call, Connection, Transport};

/// Several leases, so that the lock often has its next owner before the move goes on.
const STALL_MAX: Duration = Duration::from_secs(8);

/// One process of a program.
pub(super) struct Process {
    pub(super) world: Rc<World>,
    hello: Value,
    /// Where its new calls go.
    current: RefCell<Rc<Link>>,
    /// Whether its earlier sends may still be on their way from another node.
    is_switching: watch::Sender<bool>,
    /// Whether it has stopped in the middle of moving a claim, and renews nothing.
    pub(super) is_stalled: Cell<bool>,
}

/// A connection to one node.
pub(super) struct Link {
    pub(super) connection: Connection,
    place: usize,
    is_left: watch::Sender<bool>,
}

/// What happens on a stream.
pub(super) enum News<'a> {
    Event(&'a Value),
    /// The new node is about to take over.
    Activating,
    /// It has, and this is its greeting.
    Moved(&'a Value),
}

/// A stream at the new node, and what the old node has said of the one that it continues.
struct Standby {
    link: Rc<Link>,
    call: Call,
    greeting: Value,
    bookmark: String,
}

impl Link {
    /// Connects to a node, unless that is down, not ready, or stopping.
    async fn open(world: &World, place: usize, hello: &Value) -> Option<Rc<Self>> {
        let client = world.gateway(place)?.client;
        let link = Link {
            connection: Connection::open(client, Transport::WebSocket, hello.clone()),
            place,
            is_left: watch::Sender::new(false),
        };
        while link.connection.hellos().is_empty() && !link.connection.has_ended() {
            sleep(millis(1)).await;
        }
        let is_ready = link.connection.hellos().first()?["ready"] == true;
        (is_ready && link.is_usable()).then(|| Rc::new(link))
    }

    fn is_usable(&self) -> bool {
        let hellos = self.connection.hellos();
        !self.connection.has_ended() && hellos.last().is_some_and(|own| own["stopping"] == false)
    }

    /// Begins a call at once. Its result is `None` if the connection breaks.
    pub(super) fn call(
        self: &Rc<Self>,
        head: &str,
        body: &str,
    ) -> impl Future<Output = Option<Response>> + use<> {
        let call = self.connection.call(head, body);
        let link = Rc::clone(self);
        async move {
            tokio::select! {
                biased;
                response = call.response() => Some(response),
                () = link.connection.ended() => None,
            }
        }
    }

    /// The next event of a stream. The error says whether the node has ended the stream in order.
    pub(super) async fn next(&self, call: &mut Call) -> Result<Value, bool> {
        tokio::select! {
            biased;
            next = call.next_or_response() => next.map_err(|response| response.starts_with(b"204")),
            () = self.connection.ended() => Err(false),
        }
    }
}

impl Process {
    /// Starts a process at any node, with these members in its hello.
    pub(super) async fn start(world: &Rc<World>, mut hello: Value) -> Rc<Self> {
        hello["moves"] = json!(true);
        let process = Rc::new(Process {
            current: RefCell::new(dial(world, &hello).await),
            world: Rc::clone(world),
            hello,
            is_switching: watch::Sender::new(false),
            is_stalled: Cell::new(false),
        });
        world.spawn(Rc::clone(&process).keep_connected());
        process
    }

    pub(super) fn link(&self) -> Rc<Link> {
        Rc::clone(&self.current.borrow())
    }

    /// The link for a send, once that cannot overtake an earlier one.
    pub(super) async fn link_for_send(&self) -> Rc<Link> {
        drop(self.is_switching.subscribe().wait_for(|is| !is).await);
        self.link()
    }

    /// That link while it is open, and otherwise the current one.
    pub(super) fn link_or_current(&self, link: &Rc<Link>) -> Rc<Link> {
        if link.connection.has_ended() {
            self.link()
        } else {
            Rc::clone(link)
        }
    }

    async fn keep_connected(self: Rc<Self>) {
        loop {
            while self.link().is_usable() {
                sleep(millis(20)).await;
            }
            let new = dial(&self.world, &self.hello).await;
            let old = self.current.replace(Rc::clone(&new));
            if old.connection.has_ended() {
                continue;
            }
            self.world.on_step(Step::Connected, old.place, new.place);
            self.is_switching.send_replace(true);
            old.is_left.send_replace(true);
            let is_pending = |response: Response| response.body["pending"].get(0).is_some();
            while old.call("POST /v1/move", "").await.is_some_and(is_pending) {}
            self.is_switching.send_replace(false);
            self.world.on_step(Step::Switched, old.place, new.place);
            // Its requests finish there.
            self.world
                .spawn(async move { old.connection.ended().await });
        }
    }

    /// Reads a role for ever. `query` is that of its stream.
    pub(super) async fn follow(&self, role: &str, query: &str, tell: impl Fn(&Rc<Link>, News<'_>)) {
        let last_id = RefCell::new(String::new());
        let on_event = |link: &Rc<Link>, event: &Value| {
            event["id"]
                .as_str()
                .unwrap()
                .clone_into(&mut last_id.borrow_mut());
            tell(link, News::Event(event));
        };
        let head = format!("GET /v1/roles/{role}/messages?{query}");
        let observe = if query.contains("observe") {
            "&observe=true"
        } else {
            ""
        };
        let step = |name, id: &str| format!("POST /v1/roles/{role}/move?{name}={id}{observe}");
        loop {
            let mut link = self.link();
            let opened_at = Cell::new(Some(self.world.sim.now()));
            let mut call = match &**last_id.borrow() {
                "" => open(&link, &head),
                id => open(&link, &format!("{head}\nlast-event-id: {id}")),
            };
            loop {
                let has_ended = Cell::new(false);
                let reading = async {
                    loop {
                        match link.next(&mut call).await {
                            Ok(event) => {
                                let now = self.world.sim.now();
                                let took = opened_at.take().map(|at| now - at);
                                self.world.history().subscribing.extend(took);
                                on_event(&link, &event);
                            }
                            Err(is_complete) => {
                                has_ended.set(true);
                                link.is_left.send_modify(|_| ());
                                return is_complete;
                            }
                        }
                    }
                };
                let cut = || step("from", &last_id.borrow());
                let (is_complete, standby) =
                    join(reading, self.prepare(&link, &has_ended, &head, cut)).await;
                let Some(Standby {
                    link: new,
                    call: next,
                    greeting,
                    bookmark,
                }) = standby
                else {
                    break;
                };
                if self.world.has_stalls && query.contains("unique") {
                    self.is_stalled.set(true);
                    self.world.pause_up_to(STALL_MAX).await;
                    self.is_stalled.set(false);
                }
                self.world.on_step(Step::Activating, link.place, new.place);
                tell(&link, News::Activating);
                let activation = new.call(&step("to", greeting["id"].as_str().unwrap()), &bookmark);
                if activation
                    .await
                    .is_none_or(|response| response.status != 204)
                {
                    next.cancel();
                    break;
                }
                self.world.on_step(Step::Activated, link.place, new.place);
                tell(&new, News::Moved(&greeting));
                on_event(&new, &greeting);
                if !is_complete {
                    on_event(&new, &json!({ "event": "skipped", "id": greeting["id"] }));
                }
                link = new;
                call = next;
            }
            sleep(millis(50)).await;
        }
    }

    /// Once a stream's link is left: opens a standby, and has the stream cut. Returns `None` if the stream ends otherwise.
    async fn prepare(
        &self,
        old: &Rc<Link>,
        has_ended: &Cell<bool>,
        head: &str,
        cut: impl Fn() -> String,
    ) -> Option<Standby> {
        drop(
            old.is_left
                .subscribe()
                .wait_for(|is| *is || has_ended.get())
                .await,
        );
        while !has_ended.get() {
            self.world.pause_up_to(millis(20)).await;
            let link = self.link();
            let mut call = open(&link, &format!("{head}\nrolecast-standby: true"));
            let Ok(greeting) = link.next(&mut call).await else {
                sleep(millis(250)).await;
                continue;
            };
            self.world
                .on_step(Step::StandbyGreeted, old.place, link.place);
            self.world.pause_up_to(millis(60)).await;
            let response = old.call(&cut(), "").await;
            let Some(response) = response.filter(|own| own.status == 200) else {
                call.cancel();
                return None;
            };
            self.world.on_step(Step::Cut, old.place, link.place);
            self.world.pause_up_to(millis(60)).await;
            let bookmark = response.body.to_string();
            return Some(Standby {
                link,
                call,
                greeting,
                bookmark,
            });
        }
        None
    }
}

async fn dial(world: &World, hello: &Value) -> Rc<Link> {
    loop {
        if let Some(link) = Link::open(world, world.sim.choose(&GATEWAYS), hello).await {
            return link;
        }
        sleep(millis(5)).await;
    }
}

fn open(link: &Link, head: &str) -> Call {
    let call = link.connection.call(head, "");
    call.grant(1 << 20, 1 << 20);
    call
}
