//! What the programs do, and record. A payload begins with the index of its operation.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use rolecast::internal::{
    AnycastExt as _, KeptSubmitExt as _, RequestAllExt as _, RequestExt as _, Timeout,
};
use rolecast::{InboxItem, Node, SlowReceivers};
use rolecast_sim::{millis, secs};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::model::{Arrival, Operation, Ownership, Reader, Traffic};
use super::process::{Link, News, Process};
use super::{WHOLE_BYTES_MAX, World};

/// A claim as its program knows it.
#[derive(Default)]
struct Claim {
    at: Option<(Rc<Link>, u64)>,
    is_moving: bool,
}

/// Starts the receivers, and then the senders.
pub(super) async fn start(world: &Rc<World>, bystander: &Node) {
    let sim = &world.sim;
    let token = "POST /v1/tokens";
    let issuer = Process::start(world, json!({ "program": "site" })).await;
    let issued = issuer
        .link()
        .call(token, r#"{"subscribe": ["news:*"]}"#)
        .await;
    let visitor = json!({ "token": issued.unwrap().body["token"] });
    let mut readers = vec![
        (json!({ "program": "plain" }), "news:today", ""),
        (json!({ "program": "default" }), "news:today", "slow=wait"),
        (
            json!({ "program": "careful" }),
            "news:today",
            "slow=wait&program=careful",
        ),
        (json!({ "program": "pattern" }), "news:*", ""),
        (json!({}), "news:today", "observe=true"),
        (visitor.clone(), "news:today", ""),
        (visitor, "news:*", ""),
    ];
    readers.retain(|_| !sim.one_in(3));
    readers.push((json!({ "program": "server" }), "desk", ""));
    for (hello, role, query) in readers {
        world.spawn(read(Process::start(world, hello).await, role, query));
    }
    world.spawn(read_in_library(Rc::clone(world), bystander.clone()));
    for contender in 0..2 {
        world.spawn(contend(Process::start(world, json!({})).await, contender));
    }
    for queue in ["kept", "awaited"] {
        world.spawn(work(Process::start(world, json!({})).await, queue));
    }
    sleep(secs(1)).await;
    for traffic in Traffic::ALL {
        if traffic.is_of_client() {
            world.spawn(send_as_client(
                Process::start(world, json!({})).await,
                traffic,
            ));
        } else if !sim.one_in(3) {
            world.spawn(send_in_library(
                Rc::clone(world),
                bystander.clone(),
                traffic,
            ));
        }
    }
}

impl World {
    fn begin(&self, traffic: Traffic) -> usize {
        let operations = &mut self.history().operations;
        operations.push(Operation::new(traffic, self.sim.now()));
        operations.len() - 1
    }

    fn end(&self, index: usize, outcome: Result<(), String>) {
        self.history().operations[index].outcome = Some(outcome);
    }

    fn record_arrival(&self, reader: usize, payload: &str, is_marked: bool) -> usize {
        let operation = payload.trim().parse().unwrap();
        let at = self.sim.now();
        self.history().readers[reader].arrivals.push(Arrival {
            operation,
            at,
            is_marked,
        });
        operation
    }

    fn add_reader(&self, name: String, gets: fn(Traffic) -> bool) -> usize {
        let readers = &mut self.history().readers;
        readers.push(Reader::new(name, gets));
        readers.len() - 1
    }
}

async fn read(process: Rc<Process>, role: &str, query: &str) {
    let world = &process.world;
    let gets = if role == "desk" {
        Traffic::is_for_desk
    } else {
        Traffic::is_news
    };
    let reader = world.add_reader(format!("{role}?{query}"), gets);
    // A client marks every position that it has passed. The model allows that only for those before a reported break.
    let highest = Cell::new(None);
    let before_break = Cell::new(None);
    let on_news = |link: &Rc<Link>, news: News<'_>| {
        let News::Event(event) = news else { return };
        if event["event"] == "skipped" {
            before_break.set(highest.get());
        }
        match event["event"].as_str().unwrap() {
            "message" | "large" if event["payload"].is_string() => {
                let payload = event["payload"].as_str().unwrap();
                let position = event["position"].as_u64();
                let has_had = position.is_some() && position <= before_break.get();
                highest.set(highest.get().max(position));
                world.record_arrival(reader, payload, has_had || event["redelivered"] == true);
            }
            "holding" | "started" => {}
            "lagged" if event["superseded"] == true => {}
            _ => world.history().readers[reader]
                .losses
                .push(event.to_string()),
        }
        let head = match event["request"].as_u64() {
            Some(request) => format!("POST /v1/requests/{request}/reply"),
            None if query.contains("slow") => {
                format!(
                    "POST /v1/roles/{role}/ack?upto={}",
                    event["id"].as_str().unwrap()
                )
            }
            None => return,
        };
        let link = Rc::clone(link);
        let pause = millis(world.sim.choose(&[0, 0, 5, 50, 300]));
        world.spawn(async move {
            sleep(pause).await;
            link.call(&head, "").await;
        });
    };
    process.follow(role, query, on_news).await;
}

async fn read_in_library(world: Rc<World>, node: Node) {
    let reader = world.add_reader("the library".to_owned(), |traffic| {
        traffic == Traffic::Published
    });
    let mut inbox = node.register("news:today").await.unwrap();
    while let Some(item) = inbox.next().await {
        match item {
            InboxItem::Message(message) if message.origin() != node.id() => {
                world.record_arrival(reader, str::from_utf8(message.payload()).unwrap(), false);
            }
            InboxItem::Gap(gap) => world.history().readers[reader]
                .losses
                .push(format!("{gap:?}")),
            InboxItem::Large(large) => drop(large.into_bytes().await),
            _ => {}
        }
    }
}

/// Claims the lock, and renews its claim for ever.
async fn contend(process: Rc<Process>, contender: usize) {
    let world = &process.world;
    let claim = RefCell::new(Claim::default());
    let is_due = Notify::new();
    let on_news = |link: &Rc<Link>, news: News<'_>| {
        let mut claim = claim.borrow_mut();
        let greeting = match news {
            News::Activating => return claim.is_moving = true,
            News::Moved(greeting) => {
                let (old, number) = claim.at.take().expect("a stream begins with its claim");
                let releasing = old.call(&format!("DELETE /v1/claims/{number}"), "");
                world.spawn(async { drop(releasing.await) });
                greeting
            }
            News::Event(event) if event["event"] == "holding" => event,
            News::Event(_) => return is_due.notify_one(),
        };
        claim.at = Some((Rc::clone(link), greeting["claim"].as_u64().unwrap()));
        claim.is_moving = false;
        is_due.notify_one();
    };
    let renewing = async {
        loop {
            drop(timeout(millis(500), is_due.notified()).await);
            let Some((link, number)) = claim
                .borrow()
                .at
                .clone()
                .filter(|_| !claim.borrow().is_moving && !process.is_stalled.get())
            else {
                continue;
            };
            let sent_at = world.sim.now();
            let renewal = link
                .call(&format!("POST /v1/claims/{number}/renew"), "")
                .await;
            let renewal = renewal.map_or(Value::Null, |response| response.body);
            if let Some(fence) = renewal["fence"].as_u64() {
                world.history().ownerships.push(Ownership {
                    contender,
                    fence,
                    from: world.sim.now(),
                    until: sent_at + millis(renewal["valid_ms"].as_u64().unwrap()),
                });
            }
        }
    };
    join(
        process.follow("lock", "unique=true&renew=true", on_news),
        renewing,
    )
    .await;
}

/// Runs any number of jobs at once.
async fn work(process: Rc<Process>, queue: &'static str) {
    let world = &process.world;
    let gets = match queue {
        "kept" => |traffic| traffic == Traffic::KeptJob,
        _ => |traffic| traffic == Traffic::AwaitedJob,
    };
    let reader = world.add_reader(format!("the worker of {queue}"), gets);
    loop {
        let link = process.link();
        let mut jobs = link
            .connection
            .call(&format!("POST /v1/queues/{queue}/work?worker=a"), "");
        jobs.grant(1 << 20, 1 << 10);
        while let Ok(job) = link.next(&mut jobs).await {
            let Some(payload) = job["payload"].as_str() else {
                continue;
            };
            world.record_arrival(reader, payload, job["attempt"] != 1);
            // A kept job may outlast the time that a node has to stop.
            let lengths_ms = if queue == "kept" {
                [10, 700, 12_000]
            } else {
                [0, 50, 400]
            };
            let length = millis(world.sim.choose(&lengths_ms));
            world.spawn(run_job(
                Rc::clone(&process),
                Rc::clone(&link),
                job["job"].clone(),
                length,
            ));
        }
        sleep(millis(50)).await;
    }
}

async fn run_job(process: Rc<Process>, link: Rc<Link>, job: Value, length: Duration) {
    let tell = |what| {
        process
            .link_or_current(&link)
            .call(&format!("POST /v1/jobs/{job}/{what}"), "")
    };
    let heartbeats = async {
        loop {
            sleep(secs(1)).await;
            tell("alive").await;
        }
    };
    drop(timeout(length, heartbeats).await);
    while tell("done")
        .await
        .is_none_or(|response| response.status >= 500)
    {
        sleep(millis(100)).await;
    }
}

/// Sends without waiting for the earlier calls.
async fn send_as_client(process: Rc<Process>, traffic: Traffic) {
    let world = &process.world;
    let head = match traffic {
        Traffic::Published => "POST /v1/roles/news:today/messages?if_nobody=drop",
        Traffic::ClientRequest => "POST /v1/roles/desk/requests",
        _ => "POST /v1/queues/awaited/jobs",
    };
    while !world.is_over.get() {
        let index = world.begin(traffic);
        let mut call = process.link_for_send().await.call(head, &index.to_string());
        let process = Rc::clone(&process);
        world.spawn(async move {
            let outcome = loop {
                match call.await {
                    Some(response) if response.status == 200 => break Ok(()),
                    Some(response)
                        if traffic == Traffic::AwaitedJob && is_closed(&response.body) =>
                    {
                        sleep(millis(50)).await;
                        call = process.link().call(head, &index.to_string());
                    }
                    Some(response) => break Err(response.body.to_string()),
                    None => break Err("the connection broke".to_owned()),
                }
            };
            process.world.end(index, outcome);
        });
        world.pause_up_to(2 * traffic.period()).await;
    }
}

fn is_closed(problem: &Value) -> bool {
    problem["type"]
        .as_str()
        .is_some_and(|name| name.ends_with("closed"))
}

async fn send_in_library(world: Rc<World>, node: Node, traffic: Traffic) {
    while !world.is_over.get() {
        let index = world.begin(traffic);
        let sending = perform(node.clone(), traffic, index);
        if traffic.is_news() {
            let outcome = sending.await;
            world.end(index, outcome);
        } else {
            let own = Rc::clone(&world);
            world.spawn(async move {
                let outcome = sending.await;
                own.end(index, outcome);
            });
        }
        world.pause_up_to(2 * traffic.period()).await;
    }
}

async fn perform(node: Node, traffic: Traffic, index: usize) -> Result<(), String> {
    let payload = index.to_string();
    let news = node.channel("news:today");
    let desk = node.channel("desk");
    let outcome: Result<(), Box<dyn std::error::Error>> = async {
        match traffic {
            Traffic::Feed if index.is_multiple_of(5) => {
                news.publish(payload + &" ".repeat(3 * WHOLE_BYTES_MAX))
                    .await?;
            }
            Traffic::Feed => _ = news.publish(payload).await?,
            Traffic::Latest => {
                let news = news.slow_receivers(SlowReceivers::KeepLast);
                news.publish(payload).await?;
            }
            Traffic::Ordered => _ = news.total_order().multicast(payload).await?,
            Traffic::Request => _ = desk.request(payload).within(ANSWERED_WITHIN).await?,
            Traffic::Anycast => _ = desk.anycast(payload).within(ANSWERED_WITHIN).await?,
            Traffic::RequestToAll => {
                let answers = desk.request_all(payload).within(ANSWERED_WITHIN).await?;
                let answers: Vec<_> = answers.collect().await;
                if answers
                    .iter()
                    .filter(|answer| answer.result.is_ok())
                    .count()
                    != 1
                {
                    return Err(format!("{answers:?}").into());
                }
            }
            _ => {
                let job = node.queue("kept").submit(payload).keep(secs(600));
                job.within(ANSWERED_WITHIN).await?;
            }
        }
        Ok(())
    }
    .await;
    outcome.map_err(|error| error.to_string())
}

/// A move must not make a call wait this long.
const ANSWERED_WITHIN: Timeout = Timeout::Stall(std::time::Duration::from_secs(5));
