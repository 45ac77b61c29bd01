//! A benchmark's ends as nodes of a mesh.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast::{Channel, Inbox, InboxItem, Node, Profile, Receipt};

use crate::bench::ends::{Caller, Replier, Sink};
use crate::bench::part::Control;
use crate::bench::payload::Stray;
use crate::bench::plan::{Crowd, Plan, Scenario, System};
use crate::bench::roundtrip::Run;
use crate::bench::words::{Access, Job, Part, Word};
use crate::bench::{jobs, join, kept, peer, publish, roundtrip, senders, stream, subscribe};
use crate::terminal::failure::Failure;

/// Takes part as a node.
pub(crate) async fn run(job: &Job, control: &mut Control) -> Result<(), Failure> {
    if let Access::Attached(role) = &job.access {
        return ask_program(role, &job.plan, control).await;
    }
    let node = start(job, control).await?;
    match job.part {
        Part::Publisher => publisher(&node, &job.plan, control).await,
        Part::Peer => {
            let mut end = hold_role(&node, &job.plan).await?;
            control.say(&Word::Listening(node.addr()))?;
            let channel = find_all(&node, job.plan.subs()).await?;
            let promise = job.plan.promise().unwrap_or_default();
            let channel = channel.dissemination(promise.dissemination);
            let channel = channel.k_safe(promise.k_safe);
            peer::run(&channel, &mut end.inbox, &job.plan, control).await?;
            std::future::pending().await
        }
        Part::Sender => {
            control.say(&Word::Listening(node.addr()))?;
            let Scenario::Order(crowd) = job.plan.scenario else {
                return Err(Failure::failed("only one order has several senders"));
            };
            let channel = find_all(&node, job.plan.subs()).await?;
            senders::send(channel, crowd, &job.plan, control).await?;
            std::future::pending().await
        }
        Part::Keeper => kept::keep(&node, control).await,
        Part::Daemon => relay(&node, job, control).await,
        Part::Joiner => {
            let end = hold_role(&node, &job.plan).await?;
            control.say(&Word::Listening(node.addr()))?;
            find_all(&node, job.plan.subs()).await?;
            join::report(control)?;
            // The role is held as long as others look for it.
            std::future::pending::<()>().await;
            drop(end);
            Ok(())
        }
        Part::Subscriber => {
            if let Scenario::Order(_) = job.plan.scenario {
                senders::await_leader(&node).await?;
            }
            if let Scenario::Queue(jobs) = job.plan.scenario {
                let worker = jobs::work(&node, jobs).await?;
                control.say(&Word::Listening(node.addr()))?;
                return roundtrip::answer(worker, control).await;
            }
            let mut ends = hold_role(&node, &job.plan).await?;
            control.say(&Word::Listening(node.addr()))?;
            match job.plan.scenario {
                Scenario::Reqrep { .. } => roundtrip::answer(ends, control).await?,
                Scenario::Stream { .. } => {
                    stream::subscribe(&mut ends.inbox, &job.plan, control).await?;
                }
                Scenario::Order(crowd) => {
                    senders::receive(&mut ends.inbox, crowd, &job.plan, control).await?;
                }
                _ => subscribe::run(&mut ends, &job.plan, control).await?,
            }
            // The role has to be held until the coordinator ends all processes: what others have not acknowledged is still relayed.
            std::future::pending().await
        }
    }
}

/// Meets the other daemon, and then only relays.
async fn relay(node: &Node, job: &Job, control: &mut Control) -> Result<(), Failure> {
    let met = node
        .channel("*")
        .wait_for_holders(job.peers.len() + 1)
        .timeout(FOUND_WITHIN)
        .await;
    met.map_err(|error| Failure::failed(error.to_string()))?;
    control.say(&Word::Relaying(node.addr(), node.id().to_hex()))?;
    std::future::pending().await
}

async fn start(job: &Job, control: &mut Control) -> Result<Node, Failure> {
    let (secret, mut builder) = match &job.access {
        Access::Secret(secret) => (secret, Node::builder().seeds(&job.peers)),
        Access::Behind(secret, addr, daemon) => {
            let daemon = daemon
                .parse()
                .map_err(|_| Failure::failed("a daemon has no id"))?;
            (secret, Node::builder().seeds(*addr).behind(daemon))
        }
        Access::Attached(_) => return Err(Failure::failed("a node needs a mesh secret")),
    };
    if job.plan.system == System::Attached {
        builder = builder.without_direct_links();
    }
    if let (Part::Sender, Scenario::Order(crowd)) = (job.part, job.plan.scenario) {
        let electors = Crowd::electors(crowd.senders);
        if job.number < electors.into() {
            builder = builder.elector(job.number as u8 + 1, electors);
        }
    }
    if job.part == Part::Keeper {
        builder = kept::as_keeper(builder, job, control).await?;
    }
    let started = builder
        .secret(secret.as_str())
        .listen(SocketAddr::new(job.plan.addr_of(job.part), 0).to_string())
        .profile(Profile::Local)
        .start();
    started
        .await
        .map_err(|error| Failure::failed(error.to_string()))
}

/// Sends requests to a program that is no part of the benchmark.
async fn ask_program(role: &str, plan: &Plan, control: &mut Control) -> Result<(), Failure> {
    let Scenario::Reqrep { inflight, .. } = plan.scenario else {
        return Err(Failure::failed("only requests are sent to a program"));
    };
    let failed = |error: &dyn std::error::Error| Failure::failed(error.to_string());
    let node = Node::attach().await.map_err(|error| failed(&error))?;
    let channel = node.channel(role);
    let found = channel.wait_for_holders(1).timeout(FOUND_WITHIN).await;
    found.map_err(|error| failed(&error))?;
    roundtrip::ask(&mut vec![AnyReply(channel); inflight], plan, control).await?;
    node.shutdown().await;
    Ok(())
}

/// A caller that takes any reply.
#[derive(Clone)]
struct AnyReply(Channel);

impl Caller for AnyReply {
    async fn call(&mut self, payload: Bytes) -> Result<(), Failure> {
        let reply = self.0.request(payload).await;
        reply
            .map(drop)
            .map_err(|error| Failure::failed(error.to_string()))
    }
}

/// Waits until all who receive are found.
async fn find_all(node: &Node, receivers: usize) -> Result<Channel, Failure> {
    let channel = node.channel(ROLE);
    let found = channel.wait_for_holders(receivers).timeout(FOUND_WITHIN);
    found
        .await
        .map_err(|error| Failure::failed(format!("the receivers were not found: {error}")))?;
    Ok(channel)
}

async fn publisher(node: &Node, plan: &Plan, control: &mut Control) -> Result<(), Failure> {
    if let Scenario::Queue(jobs) = plan.scenario {
        return jobs::submit(node, jobs, plan, control).await;
    }
    let mut channel = find_all(node, plan.subs()).await?;
    if plan.system == System::Direct {
        channel = channel.direct();
    }
    if let Scenario::Reqrep { inflight, .. } = plan.scenario {
        if plan.threads > 0 {
            let start = |run: Arc<Run>| {
                let mut channel = channel.clone();
                async move { run.ask(&mut channel).await }
            };
            return roundtrip::ask_in_tasks(inflight, start, plan, control).await;
        }
        let mut callers = vec![channel; inflight];
        return roundtrip::ask(&mut callers, plan, control).await;
    }
    let promise = plan.promise().unwrap_or_default();
    let channel = channel.dissemination(promise.dissemination);
    let channel = channel.k_safe(promise.k_safe);
    if let Scenario::Stream { .. } = plan.scenario {
        return stream::publish(&channel, plan, control).await;
    }
    if plan.roles() > 1 {
        let sink = |number| {
            let channel = node.channel(format!("{ROLE}:{number}"));
            MeshSink::new(
                channel
                    .dissemination(promise.dissemination)
                    .k_safe(promise.k_safe),
            )
        };
        let sinks = (0..plan.roles()).map(sink).collect();
        return publish::run(&mut InTurn { sinks, next: 0 }, plan, control).await;
    }
    let transfers = transfer(channel.clone(), plan.beside());
    let mut sink = MeshSink::new(channel);
    tokio::select! {
        biased;
        published = publish::run(&mut sink, plan, control) => published,
        failed = transfers => failed,
    }
}

/// Sends large payloads one after the other; never returns unless that fails.
async fn transfer(channel: Channel, bytes: u64) -> Result<(), Failure> {
    if bytes == 0 {
        return std::future::pending().await;
    }
    // In a task, as a program would have it.
    let sending = tokio::spawn(async move {
        loop {
            stream::send(&channel, bytes).await?;
        }
    });
    match sending.await {
        Ok(failed) => failed,
        Err(error) => Err(Failure::failed(error.to_string())),
    }
}

async fn hold_role(node: &Node, plan: &Plan) -> Result<MeshEnd, Failure> {
    let star = if plan.roles() > 1 { "*" } else { "" };
    let registered = node.register(format!("{ROLE}{star}")).await;
    let inbox = registered.map_err(|error| Failure::failed(error.to_string()))?;
    let items = Vec::with_capacity(ITEMS_AT_ONCE);
    Ok(MeshEnd { inbox, items })
}

/// Sends plain multicasts.
pub(crate) struct MeshSink {
    channel: Channel,
    /// The receipt of what was sent last.
    last: Option<Receipt>,
}

impl MeshSink {
    /// Has sent nothing yet.
    pub(crate) fn new(channel: Channel) -> Self {
        MeshSink {
            channel,
            last: None,
        }
    }
}

impl Sink for MeshSink {
    #[inline]
    async fn send(&mut self, payload: Bytes) -> Result<(), Failure> {
        let sent = self.channel.multicast(payload).await;
        self.last = Some(sent.map_err(|error| Failure::failed(error.to_string()))?);
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), Failure> {
        settle(self.last.as_ref()).await
    }
}

/// Sends to several roles in turn.
struct InTurn {
    sinks: Vec<MeshSink>,
    next: usize,
}

impl Sink for InTurn {
    async fn send(&mut self, payload: Bytes) -> Result<(), Failure> {
        let index = self.next;
        self.next = (index + 1) % self.sinks.len();
        self.sinks[index].send(payload).await
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), Failure> {
        for sink in &mut self.sinks {
            sink.settle().await?;
        }
        Ok(())
    }
}

/// Waits until all have taken what was sent last, if anything was, and with it everything before.
pub(crate) async fn settle(last: Option<&Receipt>) -> Result<(), Failure> {
    let Some(receipt) = last else {
        return Ok(());
    };
    let outcome = receipt.acked().await;
    let outcome = outcome.map_err(|error| Failure::failed(error.to_string()))?;
    if outcome.is_complete() {
        Ok(())
    } else {
        Err(Failure::failed(format!(
            "{} receivers went away in the middle of the measurement",
            outcome.lost.len()
        )))
    }
}

impl Caller for Channel {
    async fn call(&mut self, payload: Bytes) -> Result<(), Failure> {
        let reply = self
            .request(payload.clone())
            .await
            .map_err(|error| Failure::failed(error.to_string()))?;
        if reply.payload == payload {
            Ok(())
        } else {
            Err(Failure::failed("a reply came to another request"))
        }
    }
}

/// The receiving end.
pub(crate) struct MeshEnd {
    inbox: Inbox,
    items: Vec<InboxItem>,
}

impl MeshEnd {
    /// Waits for payloads and hands over those that are there.
    #[inline]
    pub(crate) async fn take(
        &mut self,
        mut each: impl FnMut(&[u8]) -> Result<(), Stray>,
    ) -> Result<(), Failure> {
        self.inbox.next_many(&mut self.items, ITEMS_AT_ONCE).await;
        for item in self.items.drain(..) {
            match item {
                InboxItem::Message(message) => each(message.payload())
                    .map_err(|stray| Failure::failed(format!("a promise was broken: {stray}")))?,
                InboxItem::Large(large) => match large.length() {
                    Some(bytes) if bytes >= TRANSFER_BYTES_MIN => {
                        tokio::spawn(stream::drain(large.into_reader(), bytes));
                    }
                    _ => {
                        let payload = large.into_bytes().await;
                        let payload = payload.map_err(|e| Failure::failed(e.to_string()))?;
                        each(&payload).map_err(|stray| {
                            Failure::failed(format!("a promise was broken: {stray}"))
                        })?;
                    }
                },
                InboxItem::Closed(reason) => return Err(Failure::failed(reason.to_string())),
                // What is missing shows in the numbers of what follows, or at the end.
                _ => {}
            }
        }
        Ok(())
    }

    async fn reply_to_all(mut self) -> Result<(), Failure> {
        while let Some(item) = self.inbox.next().await {
            if let Some(request) = item.into_message() {
                let payload = request.payload().clone();
                let replied = request.reply(payload).await;
                replied.map_err(|error| Failure::failed(error.to_string()))?;
            }
        }
        Err(Failure::failed("the node was closed"))
    }
}

impl Replier for MeshEnd {
    async fn serve(self) -> Result<(), Failure> {
        // In a task, because to wake the future that the runtime blocks on takes tokio one system call more.
        match tokio::spawn(self.reply_to_all()).await {
            Ok(ended) => ended,
            Err(error) => Err(Failure::failed(error.to_string())),
        }
    }
}

/// What all subscribers hold.
const ROLE: &str = "bench:subscriber";
/// What has so many bytes or more is no message of the measurement, but a transfer beside them.
pub(crate) const TRANSFER_BYTES_MIN: u64 = 17 << 20;
/// How many messages are taken out of the inbox at once.
const ITEMS_AT_ONCE: usize = 256;
/// How long the nodes may take to find each other.
const FOUND_WITHIN: Duration = Duration::from_secs(30);
