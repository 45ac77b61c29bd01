//! The processes that read roles, and what happens to them.

use std::future::pending;
use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;

use super::World;
use super::client::{Client, Events};
use super::history::{Ownership, Process, Run, append};
use crate::{millis, secs};

pub(crate) const NEWS: &str = "news";
pub(crate) const MAIL: &str = "mail";
pub(crate) const PRICES: &str = "prices";
pub(crate) const LEDGER: &str = "ledger";

/// A program, of which a node may have several processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    /// Two programs that confirm the news.
    Billing,
    Search,
    /// It reads the news without confirming them.
    Cache,
    /// It reads only the news with an even index, without confirming them.
    Audit,
    Observer,
    /// It confirms messages to one holder.
    Mailer,
    /// It receives messages to one holder without confirming them, so the simulation never crashes it.
    Printer,
    /// It answers requests.
    Pricing,
    /// It owns a unique role, and gets its messages.
    Bookkeeper,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Behaviour {
    Steady,
    /// The process may be slow, and suffers one [`Failure`] after another.
    Unreliable,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Failure {
    Crash,
    /// It closes its connection, and then hands back what it has not handled.
    Stop,
    /// Its connection breaks, and it resumes.
    Cut,
    Hang,
}

/// A running process.
struct Reader<'a> {
    world: &'a World,
    client: &'a Client,
    service: Service,
    /// Its index in the history, from its first `holding` on.
    index: Option<usize>,
    /// How long it needs for a message.
    pace: Duration,
    last_id: String,
}

impl Service {
    /// All but the bookkeeper.
    pub(crate) const ALL: [Service; 8] = [
        Service::Billing,
        Service::Search,
        Service::Cache,
        Service::Audit,
        Service::Observer,
        Service::Mailer,
        Service::Printer,
        Service::Pricing,
    ];

    pub(crate) fn role(self) -> &'static str {
        match self {
            Service::Mailer | Service::Printer => MAIL,
            Service::Pricing => PRICES,
            Service::Bookkeeper => LEDGER,
            _ => NEWS,
        }
    }

    pub(crate) fn confirms(self) -> bool {
        matches!(self, Service::Billing | Service::Search | Service::Mailer)
    }

    pub(crate) fn takes_calls(self) -> bool {
        matches!(self, Service::Mailer | Service::Pricing)
    }

    fn target(self, is_mail_named: bool) -> String {
        let options = match self {
            Service::Observer => "observe=true",
            Service::Audit => "where=parity=even",
            Service::Bookkeeper => "unique=true&renew=true",
            _ if self.confirms() => "slow=wait",
            _ => "slow=skip",
        };
        let role = self.role();
        let target = format!("/v1/roles/{role}/messages?{options}");
        match self {
            Service::Observer | Service::Bookkeeper => target,
            Service::Mailer | Service::Printer if !is_mail_named => target,
            _ => format!("{target}&program={self:?}"),
        }
    }

    fn fates(self) -> &'static [Failure] {
        match self {
            Service::Printer => &[Failure::Stop, Failure::Cut],
            Service::Pricing => &[Failure::Crash, Failure::Stop, Failure::Cut, Failure::Hang],
            _ => &[Failure::Crash, Failure::Stop, Failure::Cut],
        }
    }
}

/// Runs a process, and in most cases another one when that has ended.
pub(crate) async fn run(world: World, client: Client, service: Service, behaviour: Behaviour) {
    if behaviour == Behaviour::Unreliable && world.sim.below(3) == 0 {
        world.pause_up_to(secs(10)).await;
    }
    loop {
        Reader::new(&world, &client, service, behaviour)
            .live(behaviour)
            .await;
        if world.sim.below(4) == 0 {
            return;
        }
        world.pause_up_to(secs(4)).await;
    }
}

/// Runs one claimant of the unique role after the other.
pub(crate) async fn own(world: World, client: Client) {
    loop {
        let reader = Reader::new(&world, &client, Service::Bookkeeper, Behaviour::Unreliable);
        reader.claim().await;
        world.pause_up_to(secs(1)).await;
    }
}

impl<'a> Reader<'a> {
    fn new(world: &'a World, client: &'a Client, service: Service, behaviour: Behaviour) -> Self {
        let is_slow = behaviour == Behaviour::Unreliable && world.sim.below(2) == 0;
        Reader {
            world,
            client,
            service,
            index: None,
            pace: millis(if is_slow { 150 } else { 1 }),
            last_id: String::new(),
        }
    }

    async fn live(mut self, behaviour: Behaviour) {
        let world = self.world;
        loop {
            let mut events = self.connect().await.0;
            let fails_at = self
                .next_failure_at()
                .filter(|_| behaviour == Behaviour::Unreliable);
            let fates = self.service.fates();
            let failure = fates[world.sim.below(fates.len())];
            if matches!(failure, Failure::Crash | Failure::Hang) {
                // It may be in the middle of a message.
                let _ = timeout(self.time_until(fails_at), self.read(&mut events, None)).await;
            } else {
                self.read(&mut events, fails_at).await;
            }
            if failure == Failure::Hang {
                self.end(true);
                return pending().await;
            }
            drop(events);
            if failure == Failure::Cut {
                world.pause_up_to(secs(2)).await;
                continue;
            }
            self.end(false);
            if failure == Failure::Stop {
                world.pause_up_to(millis(200)).await;
                let role = self.service.role();
                let observes = self.service == Service::Observer;
                let query = format!("observe={observes}&after={}", self.last_id);
                let request = format!("DELETE /v1/roles/{role}/messages?{query}");
                self.client.call(&request).await;
            }
            return;
        }
    }

    /// Claims the unique role, and works while it owns that.
    async fn claim(mut self) {
        let (mut events, greeting) = self.connect().await;
        let claim = format!("/v1/claims/{}", greeting["claim"]);
        let stops_at = self.next_failure_at();
        let renewing = renew(self.world, self.client, &claim);
        let is_cancelled = tokio::select! {
            biased;
            () = renewing => true,
            () = self.read(&mut events, stops_at) => false,
        };
        drop(events);
        self.end(false);
        let now = self.world.sim.now();
        let own = |ownership: &&mut Ownership| ownership.claim == claim;
        for ownership in self.world.history.lock().ownerships.iter_mut().filter(own) {
            ownership.until = ownership.until.min(now);
        }
        if !is_cancelled {
            let request = format!("DELETE {claim}?after={}", self.last_id);
            self.client.call(&request).await;
        }
    }

    /// Returns the stream and its `holding` event.
    async fn connect(&mut self) -> (Events, Value) {
        let target = self.service.target(self.world.is_mail_named);
        let mut events = self.client.listen(&target, &self.last_id).await;
        loop {
            let (id, event) = events.next().await.expect("a stream begins with holding");
            self.last_id = id;
            if event["event"] == "holding" {
                let process = Process {
                    node: self.client.node,
                    service: self.service,
                    since: self.world.sim.now(),
                    until: None,
                    is_hanging: false,
                    multicasts: Vec::new(),
                    has_heard_of_loss: false,
                };
                let mut log = self.world.history.lock();
                self.index
                    .get_or_insert_with(|| append(&mut log.processes, process));
                return (events, event);
            }
            self.note(|process| process.has_heard_of_loss = true);
        }
    }

    /// Handles events until this time, or until the unique role is lost.
    async fn read(&mut self, events: &mut Events, until: Option<Duration>) {
        while until.is_none_or(|until| self.world.sim.now() < until)
            && let Ok(next) = timeout(self.time_until(until), events.next()).await
        {
            let (id, event) = next.expect("the node does not stop");
            match event["event"].as_str().unwrap() {
                "message" => self.handle(&event).await,
                "skipped" | "gap" | "lagged" => self.note(|own| own.has_heard_of_loss = true),
                "lost" | "closed" => return,
                _ => {}
            }
            if self.service.confirms() {
                let role = self.service.role();
                let request = format!("POST /v1/roles/{role}/ack?upto={id}");
                self.client.call(&request).await;
            }
            self.last_id = id;
        }
    }

    async fn handle(&self, message: &Value) {
        let sim = &self.world.sim;
        let index: usize = message["payload"].as_str().unwrap().parse().unwrap();
        if self.service.role() == NEWS {
            sim.sleep(self.pace).await;
            return self.note(|process| process.multicasts.push((index, sim.now())));
        }
        self.world.history.lock().calls[index].runs.push(Run {
            process: self.index.expect("it is holding"),
            is_redelivered: message["redelivered"] == true,
        });
        sim.sleep(self.pace).await;
        if let Some(request) = message["request"].as_u64() {
            let request = format!("POST /v1/requests/{request}/reply");
            self.client.call(&request).await;
        }
    }

    /// When this process fails next; `None` if the period of faults ends before that.
    fn next_failure_at(&self) -> Option<Duration> {
        let world = self.world;
        let at = world.sim.now().max(world.faults_begin_at) + world.time_up_to(secs(8));
        (at < world.faults_begin_at + super::FAULT_PERIOD).then_some(at)
    }

    fn time_until(&self, time: Option<Duration>) -> Duration {
        time.map_or(secs(3_600), |time| {
            time.saturating_sub(self.world.sim.now())
        })
    }

    fn end(&self, is_hanging: bool) {
        self.note(|process| {
            process.until = Some(self.world.sim.now());
            process.is_hanging = is_hanging;
        });
    }

    fn note(&self, change: impl FnOnce(&mut Process)) {
        let index = self.index.expect("it is holding");
        change(&mut self.world.history.lock().processes[index]);
    }
}

/// Renews a claim until it is gone, and records for how long that makes this process the owner.
async fn renew(world: &World, client: &Client, claim: &str) {
    loop {
        let sent_at = world.sim.now();
        let renewal = client.call(&format!("POST {claim}/renew")).await;
        if renewal.status != 200 {
            return;
        }
        if let Some(fence) = renewal.body["fence"].as_u64() {
            world.history.lock().ownerships.push(Ownership {
                claim: claim.to_owned(),
                fence,
                from: world.sim.now(),
                until: sent_at + millis(renewal.body["valid_ms"].as_u64().unwrap()),
            });
        }
        world.sim.sleep(millis(500)).await;
    }
}
