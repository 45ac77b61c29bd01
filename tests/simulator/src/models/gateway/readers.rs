//! The processes that read roles, and what happens to them.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

use rolecast_sim::{millis, secs};
use serde_json::Value;
use tokio::time::timeout;

use super::World;
use super::client::{Client, Events};
use super::history::{Ownership, Process, Run, append};
use super::senders::region_of;
use crate::models::aim::Moment;

pub(crate) const NEWS: &str = "news";
pub(crate) const MAIL: &str = "mail";
pub(crate) const PRICES: &str = "prices";
pub(crate) const LEDGER: &str = "ledger";

/// A program, of which a node may have several processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    /// It confirms the news.
    Billing,
    /// It confirms the news whose region begins with `eu`.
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
    /// The id of the last event that the process has handled.
    last_id: String,
    /// The events that the process has received ahead of their handling, with their ids.
    buffered: VecDeque<(String, Value)>,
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

    /// The role or the pattern in the program's requests.
    fn address(self, world: &World) -> &'static str {
        match self {
            Service::Search | Service::Audit | Service::Observer if world.uses_patterns => "news*",
            _ => self.role(),
        }
    }

    fn target(self, world: &World) -> String {
        let options = match self {
            Service::Observer => "observe=true",
            Service::Audit => "where=parity=even",
            Service::Search => "slow=wait&where=region=eu*",
            // A filter does not apply to requests.
            Service::Pricing => "where=region=eu",
            Service::Bookkeeper => "unique=true&renew=true",
            _ if self.confirms() => "slow=wait",
            _ => "slow=skip",
        };
        let role = self.address(world);
        let target = format!("/v1/roles/{role}/messages?{options}");
        match self {
            Service::Observer | Service::Bookkeeper => target,
            Service::Mailer | Service::Printer if !world.is_mail_named => target,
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
            buffered: VecDeque::new(),
        }
    }

    async fn live(mut self, behaviour: Behaviour) {
        let world = self.world;
        let mut _half_open = None;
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
            self.fall_behind(&mut events, failure).await;
            if failure == Failure::Cut {
                // The node may still take the old connection for open when the process resumes.
                _half_open = (self.client.transport.is_none()
                    && self.service.role() == NEWS
                    && world.sim.one_in(4))
                .then_some(events);
                world
                    .pause_up_to(millis(world.sim.choose(&[20, 2_000])))
                    .await;
                continue;
            }
            drop(events);
            world.aim.report(Moment::Unsubscribed, self.client.place);
            self.end(false);
            if failure == Failure::Stop {
                self.note(|process| process.has_stopped = true);
                world.pause_up_to(millis(200)).await;
                let role = self.service.address(self.world);
                let observes = self.service == Service::Observer;
                let query = format!("observe={observes}&after={}", self.last_id);
                let request = format!("DELETE /v1/roles/{role}/messages?{query}");
                self.client.call(&request).await;
            }
            return;
        }
    }

    /// Handles nothing for a while, so that the failure finds a backlog. A process that confirms the news keeps receiving them, as a client does while its program is busy.
    async fn fall_behind(&mut self, events: &mut Events, failure: Failure) {
        if self.service.role() != NEWS || !self.service.confirms() {
            return self.world.pause_up_to(secs(1)).await;
        }
        let until = Some(self.world.sim.now() + self.world.time_up_to(secs(2)));
        while let Ok(next) = timeout(self.time_until(until), events.next()).await {
            self.buffered
                .push_back(next.expect("the node does not stop"));
        }
        // A process that crashes may have begun whatever it had received.
        for (_, event) in &self.buffered {
            if failure == Failure::Crash && event["payload"].is_string() {
                self.note(|process| {
                    process
                        .begun
                        .push((index_in(event), event["redelivered"] == true));
                });
            }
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
        let target = self.service.target(self.world);
        let received_id = self.buffered.back().map_or(&self.last_id, |(id, _)| id);
        let mut events = self.client.listen(&target, received_id).await;
        let moment = self.index.map_or(Moment::Subscribed, |_| Moment::Resumed);
        self.world.aim.report(moment, self.client.place);
        loop {
            let (id, event) = events.next().await.expect("a stream begins with holding");
            if self.buffered.is_empty() {
                self.last_id = id;
            }
            if event["event"] == "holding" {
                let process = Process {
                    node: self.client.node,
                    service: self.service,
                    since: self.world.sim.now(),
                    until: None,
                    is_hanging: false,
                    has_stopped: false,
                    begun: Vec::new(),
                    confirmed: 0,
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
        if !self.buffered.is_empty() {
            // The program is still busy when its client has resumed.
            self.world.pause_up_to(secs(2)).await;
        }
        while until.is_none_or(|until| self.world.sim.now() < until)
            && let Ok(next) = timeout(self.time_until(until), self.next_event(events)).await
        {
            let (id, event) = next.expect("the node does not stop");
            match event["event"].as_str().unwrap() {
                "large" if event["problem"].is_string() => {
                    self.note(|own| own.has_heard_of_loss = true);
                }
                "message" | "large" => self.handle(&event).await,
                "skipped" | "gap" | "lagged" => self.note(|own| own.has_heard_of_loss = true),
                "lost" | "closed" => return,
                _ => {}
            }
            if self.service.confirms() {
                let role = self.service.address(self.world);
                let request = format!("POST /v1/roles/{role}/ack?upto={id}");
                self.client.call(&request).await;
                self.note(|process| process.confirmed = process.multicasts.len());
            }
            self.last_id = id;
        }
    }

    /// Cancel safe.
    async fn next_event(&mut self, events: &mut Events) -> Option<(String, Value)> {
        match self.buffered.pop_front() {
            None => events.next().await,
            buffered => buffered,
        }
    }

    async fn handle(&self, message: &Value) {
        let sim = &self.world.sim;
        let index = index_in(message);
        assert!(
            message["role"] == self.service.role()
                && message["headers"]["region"] == region_of(index),
            "an event has the wrong role or headers: {message}"
        );
        let is_redelivered = message["redelivered"] == true;
        if self.service.role() == NEWS {
            self.note(|process| process.begun.push((index, is_redelivered)));
            sim.sleep(self.pace).await;
            return self.note(|process| process.multicasts.push((index, sim.now())));
        }
        let run = Run {
            process: self.index.expect("it is holding"),
            is_redelivered,
            finished_at: None,
        };
        let run = append(&mut self.world.history.lock().calls[index].runs, run);
        sim.sleep(self.pace).await;
        self.world.history.lock().calls[index].runs[run].finished_at = Some(sim.now());
        if let Some(request) = message["request"].as_u64() {
            let request = format!("POST /v1/requests/{request}/reply");
            self.client.call(&request).await;
        }
    }

    /// When this process fails next; `None` if the period of faults ends before that.
    fn next_failure_at(&self) -> Option<Duration> {
        let world = self.world;
        // Some failures come while the process works off what it found when it connected.
        let longest = millis(world.sim.choose(&[300, 8_000, 8_000]));
        let at = world.sim.now().max(world.faults_begin_at) + world.time_up_to(longest);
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

fn index_in(message: &Value) -> usize {
    message["payload"].as_str().unwrap().trim().parse().unwrap()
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
                place: client.place,
                claim: claim.to_owned(),
                fence,
                from: world.sim.now(),
                until: sent_at + millis(renewal.body["valid_ms"].as_u64().unwrap()),
            });
        }
        world.sim.sleep(millis(500)).await;
    }
}
