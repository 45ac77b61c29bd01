//! The Rust programs of the ageing test. `tests/ageing/residents.py` describes the lines that they read and write.

use std::error::Error;
use std::io::{self, BufRead as _};
use std::time::Duration;

use rolecast::{Inbox, InboxItem, KeptReceipt, Node, NodeBuilder, Ownership, Receipt, Worker};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

type Fallible<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Runs the program that the arguments name: `echo ROLE`, `attached NAME`, `full NAME` or `nursery NAME`.
pub async fn run(arguments: &[&str]) {
    let node = match *arguments {
        ["echo", role] => return echo(role).await.expect("the daemon is running"),
        ["attached", _] => Node::attach().await,
        ["full" | "nursery", _] => full_node().start().await,
        _ => panic!("unknown arguments: {arguments:?}"),
    };
    let node = node.expect("the node can be started");
    if let ["attached" | "full", name] = *arguments {
        receive(&node, name).await.expect("the roles are free");
    }
    println!("ready");
    let mut orders = read_orders();
    while let Some(order) = orders.recv().await {
        tokio::spawn(execute(node.clone(), order));
    }
}

fn full_node() -> NodeBuilder {
    let seeds = std::env::var("ROLECAST_SEED").expect("the test names the seeds");
    let seeds: Vec<&str> = seeds.split(',').collect();
    Node::builder()
        .secret_file("mesh.secret")
        .seeds(seeds)
        .listen("127.0.0.1:0")
}

pub(crate) fn read_orders() -> mpsc::UnboundedReceiver<String> {
    let (send, receive) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        let mut lines = io::stdin().lock().lines().map_while(Result::ok);
        lines.try_for_each(|line| send.send(line))
    });
    receive
}

/// Answers requests until the daemon replaces the program.
async fn echo(role: &str) -> Fallible {
    let node = Node::attach().await?;
    let mut inbox = node.register(role).await?;
    while let Some(item) = inbox.next().await {
        if let Some(request) = item.into_message() {
            let payload = request.payload().clone();
            // The sender reports a reply that does not arrive.
            let _ = request.reply(payload).await;
        }
    }
    Ok(())
}

async fn receive(node: &Node, name: &str) -> Fallible {
    tokio::spawn(report_all(node.register(format!("name:{name}:*")).await?));
    tokio::spawn(report_all(node.register("feed").await?));
    let calls = node.register(format!("call-back:{name}")).await?;
    tokio::spawn(serve_call_backs(node.clone(), calls));
    let ledger = node.worker("ledger").kept_as("checker");
    let mut ledger = ledger.at_once(256).await?;
    tokio::spawn(async move { while finish_job(&mut ledger).await.is_some() {} });
    Ok(())
}

async fn report_all(mut inbox: Inbox) {
    while report_message(&mut inbox).await.is_some() {}
}

async fn report_message(inbox: &mut Inbox) -> Option<()> {
    loop {
        if let InboxItem::Message(message) = inbox.next().await? {
            println!("got {}", String::from_utf8_lossy(message.payload()));
            return Some(());
        }
    }
}

async fn finish_job(jobs: &mut Worker) -> Option<()> {
    let job = jobs.next().await?;
    println!("got {}", String::from_utf8_lossy(job.payload()));
    // A job whose result does not arrive is retried, or fails at its client.
    let _ = job.done("").await;
    Some(())
}

/// Sends to the subscriptions and queues of other programs, when they ask for it.
async fn serve_call_backs(node: Node, mut inbox: Inbox) {
    while let Some(item) = inbox.next().await {
        let Some(request) = item.into_message() else {
            continue;
        };
        let node = node.clone();
        tokio::spawn(async move {
            let role = String::from_utf8_lossy(request.payload()).into_owned();
            let reply = match call_back(&node, &role).await {
                Ok(()) => "ok".to_owned(),
                Err(error) => error.to_string(),
            };
            let _ = request.reply(reply).await;
        });
    }
}

async fn call_back(node: &Node, role: &str) -> Fallible {
    let id = role.split(':').nth(1).ok_or("the role has no id")?;
    if role.starts_with("queue:") {
        let job = node.queue(role).submit(id.to_owned());
        job.deadline(PATIENCE).timeout(PATIENCE).await?;
        return Ok(());
    }
    let channel = node.channel(role);
    let excluded = channel.multicast("excluded").header("id", "other");
    excluded.timeout(PATIENCE).await?;
    let matching = channel.multicast(id.to_owned()).header("id", id);
    expect_acks(&matching.timeout(PATIENCE).await?, 1).await
}

async fn execute(node: Node, order: String) {
    let words: Vec<&str> = order.split(' ').collect();
    let [kind, id, peer] = words[..] else {
        panic!("an order has three words: {order}");
    };
    let outcome = match kind {
        "names" => multicast(&node, &format!("name:{peer}:{id}"), id, 1).await,
        "feed" => multicast(&node, "feed", id, FEED_HOLDERS).await,
        "subscriptions" => subscribe(&node, id, peer).await,
        "queues" => work(&node, id, peer).await,
        "consumers" => consume(&node, id).await,
        "locks" => lock(&node, id).await,
        "ids" => store(&node, id).await,
        "requests" => request(&node, id, peer).await,
        "members" => visit(id, peer).await,
        _ => panic!("unknown order: {order}"),
    };
    match outcome {
        Ok(()) => println!("ok {id}"),
        Err(error) => println!("failed {id} {error}"),
    }
}

async fn multicast(node: &Node, role: &str, id: &str, holders: usize) -> Fallible {
    let channel = node.channel(role);
    let receipt = channel.multicast(id.to_owned()).timeout(PATIENCE).await?;
    expect_acks(&receipt, holders).await
}

async fn expect_acks(receipt: &Receipt, holders: usize) -> Fallible {
    if receipt.acked().await?.acknowledged < holders {
        return Err("the receipt lacks a holder".into());
    }
    Ok(())
}

async fn subscribe(node: &Node, id: &str, peer: &str) -> Fallible {
    let role = format!("subscription:{id}:new");
    let name = if id.ends_with(['0', '5']) {
        format!("subscription:{id}:*")
    } else {
        role.clone()
    };
    let inbox = node.register(name).matching("id", id).await?;
    let reader = tokio::spawn(report_all(inbox));
    let outcome = ask_to_call_back(node, &role, peer).await;
    reader.abort();
    outcome
}

async fn work(node: &Node, id: &str, peer: &str) -> Fallible {
    let queue = format!("queue:{id}");
    let mut jobs = node.worker(&queue).await?;
    let worker = tokio::spawn(async move { while finish_job(&mut jobs).await.is_some() {} });
    let outcome = ask_to_call_back(node, &queue, peer).await;
    worker.abort();
    outcome
}

async fn ask_to_call_back(node: &Node, role: &str, peer: &str) -> Fallible {
    let channel = node.channel(format!("call-back:{peer}"));
    let request = channel.request(role.to_owned());
    let reply = request.timeout(2 * PATIENCE).await?;
    if reply.payload != "ok" {
        return Err(String::from_utf8_lossy(&reply.payload).into());
    }
    Ok(())
}

async fn consume(node: &Node, id: &str) -> Fallible {
    let role = format!("kept:{id}");
    let channel = node.channel(&role).keep(TIME_TO_LIVE);
    let receipt = channel.multicast(id.to_owned()).await?;
    let outcome = consume_one(node, &role, id, &receipt).await;
    // A consumer that stayed behind would be the test's own leak.
    while node.kept(&role).forget(id).await.is_err() {
        sleep(Duration::from_secs(1)).await;
    }
    outcome
}

async fn consume_one(node: &Node, role: &str, consumer: &str, sent: &KeptReceipt) -> Fallible {
    let mut jobs = node.worker(role).kept_as(consumer).await?;
    finish_job(&mut jobs).await.ok_or("the worker has ended")?;
    Ok(timeout(PATIENCE, sent.taken()).await??)
}

async fn lock(node: &Node, id: &str) -> Fallible {
    let mut claim = node.register_unique(format!("lock:{id}")).await?;
    loop {
        let event = claim.next().await.ok_or("the claim has ended")?;
        if let Ownership::Owner(_) = event {
            claim.release().await;
            return Ok(());
        }
    }
}

async fn store(node: &Node, id: &str) -> Fallible {
    let ledger = node.channel("ledger").keep(TIME_TO_LIVE);
    ledger.multicast(id.to_owned()).id(id).key(id).await?;
    Ok(())
}

async fn request(node: &Node, id: &str, role: &str) -> Fallible {
    let channel = node.channel(role);
    let reply = channel.request(id.to_owned()).timeout(PATIENCE).await?;
    println!("got {}", String::from_utf8_lossy(&reply.payload));
    Ok(())
}

/// Starts a node in this process, which sends one message and leaves.
async fn visit(id: &str, peer: &str) -> Fallible {
    let node = full_node().start().await?;
    let send = async {
        node.wait_for(format!("call-back:{peer}"), 1).await?;
        multicast(&node, &format!("name:{peer}:{id}"), id, 1).await
    };
    let outcome = timeout(2 * PATIENCE, send).await;
    node.shutdown().await;
    outcome?
}

const PATIENCE: Duration = Duration::from_secs(10);
const TIME_TO_LIVE: Duration = Duration::from_secs(60);
const FEED_HOLDERS: usize = 4;
