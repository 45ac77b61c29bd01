//! A benchmark's ends as nodes of a mesh.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use rolecast::{Channel, ElectorState, Inbox, Node, Profile};
use tokio::time::{Instant, sleep};

use crate::bench::ordered_sink::OrderedSink;
use crate::bench::part::Control;
use crate::bench::plan::{Plan, Promise, Scenario, System, electors};
use crate::bench::publish::{MeshSink, Pace};
use crate::bench::roundtrip::Caller;
use crate::bench::words::{Access, Job, Part, Word};
use crate::bench::{jobs, join, kept, publish, roundtrip, subscribe};
use crate::terminal::failure::Failure;

/// Takes part as a node, which stays in the mesh until the coordinator ends the process.
pub(crate) async fn run(job: &Job, control: &mut Control) -> Result<(), Failure> {
    let node = start(job).await?;
    let listening = Word::Listening(node.addr(), node.id());
    match &job.part {
        Part::Sender(plan) | Part::OrderedSender(plan, _) => {
            control.say(&listening)?;
            match &job.access {
                Access::Attached(role) => ask_program(&node, role, plan, control).await?,
                _ => send(&node, plan, control).await?,
            }
            pending().await
        }
        Part::Subscriber(plan) => {
            if let Scenario::Queue { at_once, .. } = plan.scenario {
                let worker = jobs::worker(&node, at_once).await?;
                control.say(&listening)?;
                return roundtrip::answer(jobs::echo(worker), control).await;
            }
            if let Scenario::Order { .. } = plan.scenario {
                await_leader(&node).await?;
            }
            let star = if plan.roles() > 1 { "*" } else { "" };
            let registered = node.register(format!("{ROLE}{star}")).await;
            let mut inbox = registered.map_err(Failure::failed)?;
            control.say(&listening)?;
            if let Scenario::Reqrep { .. } = plan.scenario {
                return roundtrip::answer(echo(inbox), control).await;
            }
            subscribe::run(&mut inbox, plan, control).await?;
            // The role stays held: what others have not acknowledged is still relayed.
            pending().await
        }
        Part::Daemon => {
            let daemons = node.channel("*");
            let met = daemons.wait_for_holders(job.peers.len() + 1);
            met.timeout(FOUND_WITHIN).await.map_err(Failure::failed)?;
            control.say(&listening)?;
            pending().await
        }
        Part::Joiner(nodes) => {
            // The role is held as long as others look for it.
            let _inbox = node.register(ROLE).await.map_err(Failure::failed)?;
            control.say(&listening)?;
            find_all(&node, *nodes).await?;
            join::report(control)?;
            pending().await
        }
        Part::Keeper(_) => {
            control.say(&listening)?;
            pending().await
        }
    }
}

async fn start(job: &Job) -> Result<Node, Failure> {
    let (secret, mut builder) = match &job.access {
        Access::Secret(secret) => (secret, Node::builder().seeds(&job.peers)),
        Access::Behind(secret, addr, daemon) => {
            (secret, Node::builder().seeds(*addr).behind(*daemon))
        }
        Access::Attached(_) => return Node::attach().await.map_err(Failure::failed),
    };
    match &job.part {
        Part::Sender(plan) | Part::Subscriber(plan) if plan.system == System::Attached => {
            builder = builder.without_direct_links();
        }
        Part::OrderedSender(plan, dir) if job.number < electors(plan.senders()).into() => {
            builder = builder
                .elector(job.number as u8 + 1, electors(plan.senders()))
                .state_dir(dir.join(job.number.to_string()));
        }
        Part::Keeper(dir) => builder = kept::as_keeper(builder, job.number, dir),
        _ => {}
    }
    let builder = builder.secret(secret.as_str()).listen(LOOPBACK);
    let started = builder.profile(Profile::Local).start().await;
    started.map_err(Failure::failed)
}

async fn send(node: &Node, plan: &Plan, control: &mut Control) -> Result<(), Failure> {
    match plan.scenario {
        Scenario::Fanout { count, promise, .. } => {
            let sink = multicasts(node, promise, plan).await?;
            publish::run(sink, Pace::Count(count), plan, control).await
        }
        Scenario::Latency {
            rate,
            secs,
            promise,
        } => {
            let sink = multicasts(node, promise, plan).await?;
            publish::run(sink, Pace::Rate { rate, secs }, plan, control).await
        }
        Scenario::Order {
            senders,
            secs,
            rate,
        } => {
            let channel = subscribers(node, plan).await?.total_order();
            let own_rate = rate.map(|rate| (rate / senders as u64).max(1));
            let pace = own_rate.map_or(Pace::Secs(secs), |rate| Pace::Rate { rate, secs });
            publish::run(OrderedSink::new(&channel, plan.size), pace, plan, control).await
        }
        Scenario::Reqrep { count, inflight } => {
            let channel = subscribers(node, plan).await?;
            roundtrip::ask(vec![channel; inflight], count, plan, control).await
        }
        Scenario::Queue {
            count, inflight, ..
        } => {
            let queue = jobs::queue(node).await?;
            roundtrip::ask(vec![queue; inflight], count, plan, control).await
        }
    }
}

async fn multicasts(node: &Node, promise: Promise, plan: &Plan) -> Result<MeshSink, Failure> {
    let all = subscribers(node, plan).await?;
    let channels = match plan.roles() {
        1 => vec![all],
        roles => Vec::from_iter((0..roles).map(|number| node.channel(format!("{ROLE}:{number}")))),
    };
    let promised = |channel: Channel| {
        let channel = channel.dissemination(promise.dissemination);
        channel.k_safe(promise.k_safe)
    };
    Ok(MeshSink::new(channels.into_iter().map(promised)))
}

/// Returns the channel to the subscribers, once all are found.
async fn subscribers(node: &Node, plan: &Plan) -> Result<Channel, Failure> {
    let channel = find_all(node, plan.subs).await?;
    Ok(match plan.system {
        System::Direct => channel.direct(),
        System::Rolecast | System::Attached => channel,
    })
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

/// Waits until messages can be put in order, so that a role begins where the first one is.
async fn await_leader(node: &Node) -> Result<(), Failure> {
    let deadline = Instant::now() + LED_WITHIN;
    while Instant::now() < deadline {
        let electors = node.electors().await;
        let mut states = electors.iter().map(|elector| elector.state);
        if states.any(|state| state == ElectorState::Leads) {
            return Ok(());
        }
        sleep(LOOK_EVERY).await;
    }
    Err(Failure::failed("the electors did not agree on a leader"))
}

/// Sends requests to a program that is no part of the benchmark.
async fn ask_program(
    node: &Node,
    role: &str,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let Scenario::Reqrep { count, inflight } = plan.scenario else {
        return Err(Failure::failed("only requests are sent to a program"));
    };
    let channel = node.channel(role);
    let found = channel.wait_for_holders(1).timeout(FOUND_WITHIN).await;
    found.map_err(Failure::failed)?;
    roundtrip::ask(vec![AnyReply(channel); inflight], count, plan, control).await?;
    node.shutdown().await;
    Ok(())
}

/// A caller that takes any reply.
#[derive(Clone)]
struct AnyReply(Channel);

impl Caller for AnyReply {
    async fn call(&self, payload: Bytes) -> Result<(), Failure> {
        let reply = self.0.request(payload).await;
        reply.map(drop).map_err(Failure::failed)
    }
}

impl Caller for Channel {
    async fn call(&self, payload: Bytes) -> Result<(), Failure> {
        let reply = self.request(payload.clone()).await;
        if reply.map_err(Failure::failed)?.payload == payload {
            Ok(())
        } else {
            Err(Failure::failed("a reply came to another request"))
        }
    }
}

/// Answers every request with its own payload.
async fn echo(mut inbox: Inbox) -> Result<(), Failure> {
    while let Some(item) = inbox.next().await {
        if let Some(request) = item.into_message() {
            let payload = request.payload().clone();
            request.reply(payload).await.map_err(Failure::failed)?;
        }
    }
    Err(Failure::failed("the node was closed"))
}

pub(crate) const LOOPBACK: &str = "127.0.0.1:0";
/// What all subscribers hold.
const ROLE: &str = "bench:subscriber";
/// How long the nodes may take to find each other.
const FOUND_WITHIN: Duration = Duration::from_secs(30);
/// How long the electors may take to agree on a leader.
const LED_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(20);
