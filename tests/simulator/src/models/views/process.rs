//! One node, with a program whose readers record and answer whatever they get.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::FutureExt as _;
use rolecast::{Inbox, InboxItem, Limits, Loss, Message, Node, Subscription};
use rolecast_sim::{Sim, millis};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::watching::{self, Heard};
use super::{HOSTS, SERVICES, SITES};
use crate::models::lan::number_in;

/// The role at which each program answers whether it knows that a caller holds a role.
pub(super) const CONTROL: &str = "control";
/// The length of the reply to the request "long".
pub(super) const LONG_REPLY_BYTES: usize = 6_000;

pub(super) struct Process {
    sim: Sim,
    pub(super) place: usize,
    pub(super) node: Node,
    pub(super) started_at: Duration,
    pub(super) description: Description,
    pub(super) readers: BTreeMap<(String, Access), Reader>,
    /// Roles with long names, which together do not fit into one frame.
    pub(super) crowd: Vec<Inbox>,
    heard: Arc<Mutex<Heard>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Description {
    pub(super) site: String,
    pub(super) host: String,
    pub(super) service: String,
    pub(super) instance: u32,
    pub(super) labels: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Inbox,
    Subscription,
    Observer,
    Service,
    Broadcasts,
}

pub(super) struct Reader {
    pub(super) got: Arc<Mutex<Got>>,
    pub(super) is_ready: bool,
    /// Whether it has opened since the last audit.
    pub(super) is_new: bool,
    orders: mpsc::UnboundedSender<Order>,
}

/// What one reader has got since the last audit.
#[derive(Debug)]
pub(super) struct Got {
    pub(super) place: usize,
    pub(super) process_started_at: Duration,
    pub(super) is_open: bool,
    /// The numbers of the multicasts.
    pub(super) numbers: Vec<usize>,
    pub(super) losses: Vec<Loss>,
}

enum Order {
    SetReady(bool),
    Announce(oneshot::Sender<()>),
    Close(oneshot::Sender<()>),
}

enum Handle {
    Inbox(Inbox),
    Subscription(Subscription),
}

impl Process {
    pub(super) async fn start(sim: &Sim, place: usize, limits: Limits) -> Self {
        let description = Description::draw(sim);
        let builder = sim.builder_at(place).limits(limits);
        let builder = builder.site(&description.site).host(&description.host);
        let builder = builder.service(&description.service, description.instance);
        let node = builder.start().await.unwrap();
        let control = node.subscribe(CONTROL).await.unwrap();
        sim.spawn(place, answer_questions(node.clone(), control));
        Process {
            heard: watching::start(sim, place, &node).await,
            sim: sim.clone(),
            place,
            node,
            started_at: sim.now(),
            description,
            readers: BTreeMap::new(),
            crowd: Vec::new(),
        }
    }

    /// Opens a reader, and first closes the one with which it cannot share its name.
    pub(super) async fn open(&mut self, name: &str, access: Access) {
        match access {
            Access::Inbox => self.close(name, Access::Subscription).await,
            Access::Subscription => self.close(name, Access::Inbox).await,
            _ => {}
        }
        let node = &self.node;
        let handle = match access {
            Access::Inbox => Handle::Inbox(node.register(name).await.unwrap()),
            Access::Subscription => Handle::Subscription(node.subscribe(name).await.unwrap()),
            Access::Observer => Handle::Subscription(node.subscribe(name).observe().await.unwrap()),
            Access::Service => Handle::Inbox(node.register_service().await.unwrap()),
            Access::Broadcasts => Handle::Inbox(node.broadcasts().await.unwrap()),
        };
        let (orders, received) = mpsc::unbounded_channel();
        let got = Arc::new(Mutex::new(Got {
            place: self.place,
            process_started_at: self.started_at,
            is_open: true,
            numbers: Vec::new(),
            losses: Vec::new(),
        }));
        let serve = handle.serve(self.sim.clone(), received, Arc::clone(&got));
        self.sim.spawn(self.place, serve);
        let reader = Reader {
            got,
            is_ready: true,
            is_new: true,
            orders,
        };
        self.readers.insert((name.to_owned(), access), reader);
    }

    pub(super) async fn close(&mut self, name: &str, access: Access) {
        if let Some(reader) = self.readers.remove(&(name.to_owned(), access)) {
            reader.got.lock().unwrap().is_open = false;
            reader.order(Order::Close).await;
        }
    }

    pub(super) fn draw_reader(&self) -> Option<(String, Access)> {
        let number = self.sim.below(self.readers.len().max(1));
        self.readers.keys().nth(number).cloned()
    }

    pub(super) fn set_ready(&mut self, role: &str, is_ready: bool) {
        if let Some(reader) = self.readers.get_mut(&(role.to_owned(), Access::Inbox)) {
            reader.is_ready = is_ready;
            assert!(reader.orders.send(Order::SetReady(is_ready)).is_ok());
        }
    }

    pub(super) async fn announce(&self, role: &str) {
        let reader = self.holder_of(role).expect("the role is held");
        reader.order(Order::Announce).await;
    }

    /// Asks another node whether it knows that this one holds a role.
    pub(super) async fn is_known_at(&self, other: &Node, role: &str) -> bool {
        let control = self.node.channel(CONTROL);
        let reply = control.request(role.to_owned()).to(other.id()).await;
        reply.unwrap().payload == "true"
    }

    /// Begins to register a role that is free, and drops the future. The role has to stay free.
    pub(super) async fn abandon_registration(&self, role: &str) {
        if self.holder_of(role).is_none() {
            let mut registration = self.node.register(role).into_future();
            for _ in 0..=self.sim.below(4) {
                if (&mut registration).now_or_never().is_some() {
                    return;
                }
                tokio::task::yield_now().await;
            }
        }
    }

    pub(super) async fn toggle_crowd(&mut self) {
        if std::mem::take(&mut self.crowd).is_empty() {
            for number in 0..240 {
                let inbox = self.node.register(format!("{number:0120}")).await;
                self.crowd.push(inbox.unwrap());
            }
        }
    }

    /// Changes one part of the description, and leaves the others.
    pub(super) async fn describe(&mut self) {
        let drawn = Description::draw(&self.sim);
        let own = &mut self.description;
        let change = self.node.describe();
        let change = match self.sim.below(6) {
            0 | 1 => {
                own.site = drawn.site;
                change.site(&own.site)
            }
            2 => {
                own.host = drawn.host;
                change.host(&own.host)
            }
            3 => {
                own.service = drawn.service;
                own.instance = drawn.instance;
                change.service(&own.service, own.instance)
            }
            4 => {
                own.labels.insert(drawn.site.clone(), drawn.host.clone());
                change.label(drawn.site, drawn.host)
            }
            _ => {
                own.labels.remove(&drawn.site);
                change.without_label(drawn.site)
            }
        };
        change.await.unwrap();
    }

    /// The reader that takes the calls to a role.
    pub(super) fn holder_of(&self, role: &str) -> Option<&Reader> {
        let reader = |access| self.readers.get(&(role.to_owned(), access));
        reader(Access::Inbox).or(reader(Access::Subscription))
    }

    pub(super) fn is_ready_for(&self, role: &str) -> bool {
        self.holder_of(role).is_some_and(|reader| reader.is_ready)
    }

    /// The names that the other nodes should list for this one.
    pub(super) fn roles(&self) -> BTreeSet<String> {
        let listed = self
            .readers
            .keys()
            .filter(|(_, access)| matches!(access, Access::Inbox | Access::Subscription));
        let crowd = self.crowd.iter().map(|inbox| inbox.role().to_string());
        listed
            .map(|(name, _)| name.clone())
            .chain(crowd)
            .chain([CONTROL.to_owned()])
            .collect()
    }

    pub(super) fn heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock().unwrap()
    }

    /// Has the program wait for the end of another node's present incarnation.
    pub(super) fn await_end_of(&self, other: &Node) {
        watching::await_end(&self.sim, self.place, &self.node, other, &self.heard);
    }
}

impl Description {
    fn draw(sim: &Sim) -> Self {
        Description {
            site: sim.choose(&SITES).to_owned(),
            host: sim.choose(&HOSTS).to_owned(),
            service: sim.choose(&SERVICES).to_owned(),
            instance: sim.choose(&[1, 2]),
            labels: BTreeMap::new(),
        }
    }
}

impl Reader {
    /// Gives the reader's task an order, and waits until it is carried out.
    async fn order(&self, order: fn(oneshot::Sender<()>) -> Order) {
        let (done, carried_out) = oneshot::channel();
        assert!(self.orders.send(order(done)).is_ok());
        carried_out.await.unwrap();
    }
}

impl Handle {
    async fn serve(
        mut self,
        sim: Sim,
        mut orders: mpsc::UnboundedReceiver<Order>,
        got: Arc<Mutex<Got>>,
    ) {
        loop {
            let order = tokio::select! {
                biased;
                Some(order) = orders.recv() => order,
                item = self.next() => {
                    match item {
                        Some(Ok(message)) => take(&sim, message, &got),
                        Some(Err(loss)) => got.lock().unwrap().losses.push(loss),
                        None => return,
                    }
                    continue;
                }
            };
            let done = match (order, &mut self) {
                (Order::SetReady(is_ready), Handle::Inbox(inbox)) => {
                    inbox.set_ready(is_ready);
                    continue;
                }
                (Order::SetReady(_), Handle::Subscription(_)) => {
                    unreachable!("only an inbox has a readiness")
                }
                (Order::Announce(done), Handle::Inbox(inbox)) => {
                    inbox.announced().await.map(|()| done)
                }
                (Order::Announce(done), Handle::Subscription(own)) => {
                    own.announced().await.map(|()| done)
                }
                (Order::Close(done), handle) => {
                    if let Handle::Inbox(inbox) = handle
                        && sim.one_in(2)
                    {
                        inbox.unregister().await.unwrap();
                    }
                    drop(self);
                    return done.send(()).unwrap();
                }
            };
            done.unwrap().send(()).unwrap();
        }
    }

    /// The next item, with an inbox's reports in the form of a subscription's. Cancel safe.
    async fn next(&mut self) -> Option<Result<Message, Loss>> {
        let inbox = match self {
            Handle::Inbox(inbox) => inbox,
            Handle::Subscription(subscription) => return subscription.next().await,
        };
        loop {
            match inbox.next().await? {
                InboxItem::Message(message) => return Some(Ok(message)),
                InboxItem::Gap(gap) => return Some(Err(Loss::Gap(gap))),
                _ => {}
            }
        }
    }
}

fn take(sim: &Sim, message: Message, got: &Mutex<Got>) {
    if !message.is_request() {
        return got
            .lock()
            .unwrap()
            .numbers
            .push(number_in(message.payload()));
    }
    let place = got.lock().unwrap().place;
    sim.spawn(place, async move {
        let mut reply = message.role().to_string();
        if message.payload() == "slowly" {
            sleep(millis(20)).await;
        } else if message.payload() == "long" {
            reply = "x".repeat(LONG_REPLY_BYTES);
        }
        // The caller notices a reply that does not arrive.
        let _ = message.reply(reply).await;
    });
}

async fn answer_questions(node: Node, mut questions: Subscription) {
    while let Some(item) = questions.next().await {
        let Ok(question) = item else { continue };
        let role = str::from_utf8(question.payload()).unwrap();
        let holders = node.channel(role).holders().await.unwrap();
        let is_known = holders.contains(&question.origin());
        question.send_reply(is_known.to_string()).unwrap();
    }
}
