//! The peers' side of `tests/peers/run`: one process for each client, worker, sender and reader, as in `rolecast bench`.
//! Each has a single thread, unless `threads=N` asks for worker threads.
//!
//! `layers-load PART key=value ..` prints `ready` when it is warm, begins at the next line of its standard input, and prints one JSON object.
//! It ends when its standard input does.
//! JetStream is spoken over its subjects, as its clients do underneath, so that the client costs as little as it can.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use async_nats::{Client, ConnectOptions, Message, Subject};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Orders = UnboundedReceiver<String>;

struct Args(HashMap<String, String>);

impl Args {
    fn text(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }
    fn number(&self, key: &str) -> u64 {
        self.text(key).parse().unwrap_or(0)
    }
}

fn now_ns() -> u64 {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a timespec that lives until the call is over.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut now) };
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// A payload begins with its number and the time at which it was sent.
fn payload(size: usize, number: u64, stamp_ns: u64) -> Bytes {
    let mut bytes = vec![0x5a; size];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes[8..16].copy_from_slice(&stamp_ns.to_le_bytes());
    bytes.into()
}

fn opened(bytes: &[u8], size: usize) -> Result<(u64, u64)> {
    if bytes.len() != size {
        return Err(format!("{} bytes came in the place of {size}", bytes.len()).into());
    }
    Ok((
        u64::from_le_bytes(bytes[..8].try_into()?),
        u64::from_le_bytes(bytes[8..16].try_into()?),
    ))
}

fn report(count: u64, began_ns: u64, mut times: Vec<u64>) {
    let ended_ns = now_ns();
    times.sort_unstable();
    let within = |percent: usize| {
        times
            .get(times.len() * percent / 100)
            .map_or(0.0, |ns| *ns as f64 / 1e3)
    };
    let p50 = within(50);
    let p99 = within(99);
    println!(
        r#"{{"count":{count},"began_ns":{began_ns},"ended_ns":{ended_ns},"p50_us":{p50},"p99_us":{p99}}}"#
    );
}

async fn nats(args: &Args) -> Result<Client> {
    let mut options = ConnectOptions::new()
        .subscription_capacity(1 << 20)
        .ignore_discovered_servers();
    let certs = std::path::Path::new(args.text("certs"));
    if !args.text("certs").is_empty() {
        options = options
            .require_tls(true)
            .add_root_certificates(certs.join("ca.pem"))
            .add_client_certificate(certs.join("node.pem"), certs.join("node.key"));
    }
    Ok(options.connect(args.text("addr")).await?)
}

/// Fails unless this is JetStream's word that it has stored a message.
fn confirmed(message: Option<Message>) -> Result {
    let message = message.ok_or("the connection was closed")?;
    let text = String::from_utf8_lossy(&message.payload);
    if text.contains("\"seq\"") && !text.contains("\"error\"") {
        Ok(())
    } else {
        Err(format!("not stored: {:?} {text}", message.status).into())
    }
}

/// The jobs of one run: gives new ones until the run is over, and checks that each result comes once.
struct Book {
    size: usize,
    most: u64,
    until_ns: u64,
    first: u64,
    done: Vec<bool>,
    times: Vec<u64>,
}

impl Book {
    fn job(&mut self) -> Option<Bytes> {
        let made = self.done.len() as u64;
        let now = now_ns();
        (made < self.most && now < self.until_ns).then(|| {
            self.done.push(false);
            payload(self.size, self.first + made, now)
        })
    }
    fn result(&mut self, bytes: &[u8]) -> Result {
        let (number, stamp_ns) = opened(bytes, self.size)?;
        match self.done.get_mut(number.wrapping_sub(self.first) as usize) {
            Some(done) if !*done => *done = true,
            _ => return Err("a result came twice, or to no job".into()),
        }
        self.times.push(now_ns() - stamp_ns);
        Ok(())
    }
}

/// A connection to beanstalkd or Valkey that puts into one list and takes from another.
struct Lists {
    stream: BufReader<TcpStream>,
    is_valkey: bool,
    put_to: &'static str,
    take_from: &'static str,
    at_once: usize,
    /// beanstalkd: the job that is reserved. Valkey: the list in which a worker's jobs are kept until they are done.
    held: String,
    line: String,
}

impl Lists {
    /// beanstalkd gives one job at a time to a connection, so it gets many connections; Valkey gets one, and batches.
    async fn open(
        args: &Args,
        at_once: usize,
        put_to: &'static str,
        take_from: &'static str,
    ) -> Result<Vec<Self>> {
        let is_valkey = args.text("system") == "valkey";
        let (connections, at_once) = if is_valkey {
            (1, at_once)
        } else {
            (at_once, 1)
        };
        let mut all = Vec::new();
        for _ in 0..connections {
            let stream = TcpStream::connect(args.text("addr")).await?;
            stream.set_nodelay(true)?;
            let is_kept = is_valkey && take_from == "jobs";
            let held = if is_kept {
                format!("held:{}", std::process::id())
            } else {
                String::new()
            };
            let mut lists = Lists {
                stream: BufReader::new(stream),
                is_valkey,
                put_to,
                take_from,
                at_once,
                held,
                line: String::new(),
            };
            if !is_valkey {
                lists
                    .stream
                    .write_all(
                        format!("use {put_to}\r\nwatch {take_from}\r\nignore default\r\n")
                            .as_bytes(),
                    )
                    .await?;
                for word in ["USING", "WATCHING", "WATCHING"] {
                    lists.expect(word).await?;
                }
            }
            all.push(lists);
        }
        Ok(all)
    }

    async fn expect(&mut self, word: &str) -> Result<&str> {
        self.line.clear();
        self.stream.read_line(&mut self.line).await?;
        match self.line.strip_prefix(word) {
            Some(rest) => Ok(rest.trim()),
            None => Err(format!("{:?} came in the place of {word:?}", self.line).into()),
        }
    }

    async fn body(&mut self, size: usize) -> Result<Bytes> {
        let mut bytes = vec![0; size + 2];
        self.stream.read_exact(&mut bytes).await?;
        bytes.truncate(size);
        Ok(bytes.into())
    }

    async fn bulk(&mut self) -> Result<Option<Bytes>> {
        match self.expect("$").await?.parse() {
            Ok(size) => Ok(Some(self.body(size).await?)),
            Err(_) => Ok(None),
        }
    }

    /// In one write: puts these, ends what was taken last, and asks for more. Waits for at least one.
    async fn exchange(&mut self, put: &[Bytes]) -> Result<Vec<Bytes>> {
        if self.is_valkey {
            self.with_valkey(put).await
        } else {
            self.with_beanstalkd(put).await
        }
    }

    async fn with_beanstalkd(&mut self, put: &[Bytes]) -> Result<Vec<Bytes>> {
        let mut out = Vec::new();
        for bytes in put {
            write!(
                &mut out as &mut dyn std::io::Write,
                "put 0 0 60 {}\r\n",
                bytes.len()
            )?;
            out.extend_from_slice(bytes);
            out.extend_from_slice(b"\r\n");
        }
        if !self.held.is_empty() {
            write!(
                &mut out as &mut dyn std::io::Write,
                "delete {}\r\n",
                self.held
            )?;
        }
        out.extend_from_slice(b"reserve\r\n");
        self.stream.write_all(&out).await?;
        for _ in put {
            self.expect("INSERTED").await?;
        }
        if !self.held.is_empty() {
            self.expect("DELETED").await?;
        }
        let (id, size) = self
            .expect("RESERVED")
            .await?
            .split_once(' ')
            .ok_or("a job has no size")?;
        let id = id.to_owned();
        let size: usize = size.parse()?;
        self.held = id;
        Ok(vec![self.body(size).await?])
    }

    async fn with_valkey(&mut self, put: &[Bytes]) -> Result<Vec<Bytes>> {
        fn command(out: &mut dyn std::io::Write, words: &[&str], more: &[Bytes]) -> Result {
            write!(out, "*{}\r\n", words.len() + more.len())?;
            for word in words
                .iter()
                .map(|word| word.as_bytes())
                .chain(more.iter().map(|bytes| &bytes[..]))
            {
                write!(out, "${}\r\n", word.len())?;
                out.write_all(word)?;
                out.write_all(b"\r\n")?;
            }
            Ok(())
        }
        let mut out = Vec::new();
        let mut taken = Vec::new();
        if !put.is_empty() {
            command(&mut out, &["LPUSH", self.put_to], put)?;
        }
        if self.held.is_empty() {
            command(
                &mut out,
                &[
                    "BLMPOP",
                    "0",
                    "1",
                    self.take_from,
                    "RIGHT",
                    "COUNT",
                    &self.at_once.to_string(),
                ],
                &[],
            )?;
        } else {
            command(&mut out, &["DEL", &self.held], &[])?;
            command(
                &mut out,
                &["BLMOVE", self.take_from, &self.held, "RIGHT", "LEFT", "0"],
                &[],
            )?;
            for _ in 1..self.at_once {
                command(
                    &mut out,
                    &["LMOVE", self.take_from, &self.held, "RIGHT", "LEFT"],
                    &[],
                )?;
            }
        }
        self.stream.write_all(&out).await?;
        if !put.is_empty() {
            self.expect(":").await?;
        }
        let count: usize = if self.held.is_empty() {
            self.expect("*2").await?;
            self.bulk().await?;
            self.expect("*").await?.parse()?
        } else {
            self.expect(":").await?;
            self.at_once
        };
        for _ in 0..count {
            taken.extend(self.bulk().await?);
        }
        Ok(taken)
    }

    async fn ask(&mut self, book: &RefCell<Book>) -> Result {
        let mut open = 0;
        loop {
            let jobs: Vec<Bytes> = (open..self.at_once)
                .map_while(|_| book.borrow_mut().job())
                .collect();
            open += jobs.len();
            if open == 0 {
                // beanstalkd would give the last result to the next client.
                if !self.held.is_empty() {
                    self.stream
                        .write_all(
                            format!("delete {}\r\n", std::mem::take(&mut self.held)).as_bytes(),
                        )
                        .await?;
                    self.expect("DELETED").await?;
                }
                return Ok(());
            }
            for result in self.exchange(&jobs).await? {
                book.borrow_mut().result(&result)?;
                open -= 1;
            }
        }
    }

    async fn work(&mut self) -> Result {
        let mut jobs = Vec::new();
        loop {
            jobs = self.exchange(&jobs).await?;
        }
    }
}

async fn ask_group(client: &Client, book: &RefCell<Book>) -> Result {
    loop {
        let Some(job) = book.borrow_mut().job() else {
            return Ok(());
        };
        let reply = client.request(Subject::from_static("jobs"), job).await?;
        book.borrow_mut().result(&reply.payload)?;
    }
}

async fn ask_stream(client: &Client, inflight: usize, book: &RefCell<Book>) -> Result {
    let inbox = Subject::from(client.new_inbox());
    let mut results = client.subscribe("results").await?;
    let mut acks = client.subscribe(inbox.clone()).await?;
    let mut open = 0;
    let mut unconfirmed = 0;
    loop {
        while open < inflight {
            let Some(job) = book.borrow_mut().job() else {
                break;
            };
            client
                .publish_with_reply(Subject::from_static("jobs"), inbox.clone(), job)
                .await?;
            open += 1;
            unconfirmed += 1;
        }
        if open + unconfirmed == 0 {
            return Ok(());
        }
        tokio::select! {
            result = results.next() => {
                book.borrow_mut().result(&result.ok_or("the connection was closed")?.payload)?;
                open -= 1;
            }
            ack = acks.next() => {
                confirmed(ack)?;
                unconfirmed -= 1;
            }
        }
    }
}

/// Submits jobs, so many at once, and waits for their results.
async fn ask(args: &Args, orders: &mut Orders) -> Result {
    let system = args.text("system");
    let inflight = args.number("inflight") as usize;
    let (client, mut lists) = match system {
        "group" | "stream" => (Some(nats(args).await?), Vec::new()),
        _ => (None, Lists::open(args, inflight, "jobs", "results").await?),
    };
    for is_measured in [false, true] {
        if is_measured {
            println!("ready");
            orders.recv().await;
        }
        let began_ns = now_ns();
        let (first, most, until_ns) = if is_measured {
            (
                args.number("warm"),
                u64::MAX,
                began_ns + args.number("ms") * 1_000_000,
            )
        } else {
            (0, args.number("warm"), u64::MAX)
        };
        let book = RefCell::new(Book {
            size: args.number("size") as usize,
            most,
            until_ns,
            first,
            done: Vec::new(),
            times: Vec::new(),
        });
        match &client {
            Some(client) if system == "group" => {
                drop(try_join_all((0..inflight).map(|_| ask_group(client, &book))).await?)
            }
            Some(client) => ask_stream(client, inflight, &book).await?,
            None => drop(try_join_all(lists.iter_mut().map(|lists| lists.ask(&book))).await?),
        }
        if is_measured {
            let times = book.into_inner().times;
            report(times.len() as u64, began_ns, times);
        }
    }
    Ok(())
}

/// Gives each job back as it is.
async fn work(args: &Args) -> Result {
    let at_once = args.number("at-once") as usize;
    match args.text("system") {
        "group" => {
            let client = nats(args).await?;
            let mut jobs = client.queue_subscribe("jobs", "workers".to_owned()).await?;
            await_server(&client).await?;
            println!("ready");
            while let Some(job) = jobs.next().await {
                client
                    .publish(job.reply.ok_or("a job wants no result")?, job.payload)
                    .await?;
            }
        }
        "stream" => {
            let client = nats(args).await?;
            let inbox = Subject::from(client.new_inbox());
            let mut jobs = client.subscribe(inbox.clone()).await?;
            println!("ready");
            let mut asked = 0;
            loop {
                if asked <= at_once / 2 {
                    let next = Subject::from_static("$JS.API.CONSUMER.MSG.NEXT.jobs.workers");
                    client
                        .publish_with_reply(
                            next,
                            inbox.clone(),
                            format!(r#"{{"batch":{}}}"#, at_once - asked).into(),
                        )
                        .await?;
                    asked = at_once;
                }
                let job = jobs.next().await.ok_or("the connection was closed")?;
                let ack = job
                    .reply
                    .ok_or_else(|| format!("no job: {:?} {:?}", job.status, job.description))?;
                client
                    .publish(Subject::from_static("results"), job.payload)
                    .await?;
                client.publish(ack, Bytes::new()).await?;
                asked -= 1;
            }
        }
        _ => {
            let mut lists = Lists::open(args, at_once, "results", "jobs").await?;
            println!("ready");
            try_join_all(lists.iter_mut().map(Lists::work)).await?;
        }
    }
    Ok(())
}

/// Sends requests from a task for each that is in flight, as a program with several threads does.
async fn request(args: &Args, orders: &mut Orders) -> Result {
    let client = nats(args).await?;
    let size = args.number("size") as usize;
    println!("ready");
    orders.recv().await;
    let began_ns = now_ns();
    let until_ns = began_ns + args.number("ms") * 1_000_000;
    let caller = async move |client: Client| -> Result<Vec<u64>> {
        let mut times = Vec::new();
        while now_ns() < until_ns {
            let number = times.len() as u64;
            let request = payload(size, number, now_ns());
            let reply = client.request("jobs", request).await?;
            let (answered, stamp_ns) = opened(&reply.payload, size)?;
            if answered != number {
                return Err("a reply came to another request".into());
            }
            times.push(now_ns() - stamp_ns);
        }
        Ok(times)
    };
    let callers: JoinSet<_> = (0..args.number("inflight"))
        .map(|_| {
            let client = client.clone();
            async move { caller(client).await }
        })
        .collect();
    let mut times = Vec::new();
    for own in callers.join_all().await {
        times.extend(own?);
    }
    report(times.len() as u64, began_ns, times);
    Ok(())
}

/// Answers those requests, in a task.
async fn reply(args: &Args) -> Result {
    let client = nats(args).await?;
    let mut requests = client.subscribe("jobs").await?;
    await_server(&client).await?;
    println!("ready");
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let sender = request.reply.ok_or("a request wants no reply")?;
            client.publish(sender, request.payload).await?;
        }
        Ok(())
    })
    .await?
}

/// Takes `count` messages from a stream's pull consumer `drain`, so many at once, and acks each.
async fn drain(args: &Args, orders: &mut Orders) -> Result {
    let count = args.number("count");
    let at_once = args.number("at-once");
    let client = nats(args).await?;
    let stream = args.text("stream");
    let next = Subject::from(format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.drain"));
    let inbox = Subject::from(client.new_inbox());
    let mut messages = client.subscribe(inbox.clone()).await?;
    println!("ready");
    orders.recv().await;
    let began_ns = now_ns();
    let mut asked = 0;
    for left in (0..count).rev() {
        if asked <= at_once / 2 {
            let batch = format!(r#"{{"batch":{}}}"#, at_once - asked);
            client
                .publish_with_reply(next.clone(), inbox.clone(), batch.into())
                .await?;
            asked = at_once;
        }
        let message = messages.next().await.ok_or("the connection was closed")?;
        let ack = message
            .reply
            .ok_or_else(|| format!("no message: {:?}", message.description))?;
        if left > 0 {
            client.publish(ack, Bytes::new()).await?;
        } else {
            // The server answers when it has handled this ack, and so the earlier ones.
            client.request(ack, Bytes::new()).await?;
        }
        asked -= 1;
    }
    report(count, began_ns, Vec::new());
    Ok(())
}

/// Publishes `count` messages to a stream, each while its pull consumer `drain` waits, and times their arrival.
async fn start(args: &Args, orders: &mut Orders) -> Result {
    let count = args.number("count");
    let client = nats(args).await?;
    let stream = args.text("stream");
    let next = Subject::from(format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.drain"));
    let inbox = Subject::from(client.new_inbox());
    let mut messages = client.subscribe(inbox.clone()).await?;
    let batch = format!(r#"{{"batch":{count}}}"#);
    client.publish_with_reply(next, inbox, batch.into()).await?;
    println!("ready");
    orders.recv().await;
    let began_ns = now_ns();
    let mut times = Vec::new();
    for number in 0..count {
        let sent_ns = now_ns();
        let job = payload(args.number("size") as usize, number, sent_ns);
        client.publish(Subject::from(stream), job).await?;
        let message = messages.next().await.ok_or("the connection was closed")?;
        times.push(now_ns() - sent_ns);
        let ack = message.reply.ok_or("the consumer has sent no message")?;
        client.request(ack, Bytes::new()).await?;
    }
    report(count, began_ns, times);
    Ok(())
}

/// Returns when the server has read all that was sent before.
async fn await_server(client: &Client) -> Result {
    let inbox = client.new_inbox();
    let mut echo = client.subscribe(inbox.clone()).await?;
    client.publish(inbox, Bytes::new()).await?;
    echo.next().await;
    Ok(())
}

/// Publishes to a stream and counts the confirmations: as fast as it goes with so many in flight, or at a rate.
async fn send(args: &Args, orders: &mut Orders) -> Result {
    let size = args.number("size") as usize;
    let inflight = args.number("inflight") as usize;
    let rate = args.number("rate");
    let client = nats(args).await?;
    let subject = Subject::from(args.text("stream"));
    let inbox = Subject::from(client.new_inbox());
    let mut acks = client.subscribe(inbox.clone()).await?;
    let mut number = args.number("sender") << 56;
    for is_measured in [false, true] {
        if is_measured {
            println!("ready");
            orders.recv().await;
        }
        let began = Instant::now();
        let began_ns = now_ns();
        let is_paced = is_measured && rate > 0;
        let (most, until_ns) = match (is_measured, is_paced) {
            (false, _) => (args.number("warm"), u64::MAX),
            (true, true) => (rate * args.number("ms") / 1_000, u64::MAX),
            (true, false) => (u64::MAX, began_ns + args.number("ms") * 1_000_000),
        };
        let due_ns = |sent: u64| {
            if is_paced {
                sent * 1_000_000_000 / rate
            } else {
                0
            }
        };
        let mut sent = 0;
        let mut open = VecDeque::new();
        let mut times = Vec::new();
        loop {
            // What the timer is late does not count, as in `rolecast bench`.
            let now = now_ns();
            let has_more = sent < most && now < until_ns;
            let has_room = has_more && open.len() < inflight;
            if has_room && began_ns + due_ns(sent) <= now {
                client
                    .publish_with_reply(subject.clone(), inbox.clone(), payload(size, number, now))
                    .await?;
                open.push_back(now);
                sent += 1;
                number += 1;
                continue;
            }
            if !has_more && open.is_empty() {
                break;
            }
            let ack = if has_room {
                tokio::select! {
                    ack = acks.next() => ack,
                    () = sleep_until(began + Duration::from_nanos(due_ns(sent))) => continue,
                }
            } else {
                acks.next().await
            };
            confirmed(ack)?;
            times.push(now_ns() - open.pop_front().ok_or("a message was confirmed twice")?);
        }
        if is_measured {
            report(sent, began_ns, times);
        }
    }
    Ok(())
}

/// Reads a stream as an ordered consumer does, and checks that no position and no message of any sender is left out.
/// Prints `ready`, `warm` after the warm-up, and its result when as many have come as the next order says.
async fn read(args: &Args, orders: &mut Orders) -> Result {
    let size = args.number("size") as usize;
    let warm = args.number("warm");
    let stream = args.text("stream");
    let is_timed = args.number("rate") > 0;
    let client = nats(args).await?;
    let inbox = client.new_inbox();
    let mut messages = client.subscribe(inbox.clone()).await?;
    let config = r#""ack_policy":"none","max_deliver":1,"flow_control":true,"idle_heartbeat":5000000000,"mem_storage":true,"num_replicas":1"#;
    let create = format!(
        r#"{{"stream_name":"{stream}","config":{{"deliver_subject":"{inbox}",{config}}}}}"#
    );
    let created = client
        .request(format!("$JS.API.CONSUMER.CREATE.{stream}"), create.into())
        .await?;
    let created = String::from_utf8_lossy(&created.payload);
    if created.contains("\"error\"") {
        return Err(created.into());
    }
    println!("ready");
    let mut count = 0;
    let mut expected = u64::MAX;
    let mut ended_ns = 0;
    let mut next = [0u64; 256];
    let mut times = Vec::new();
    while count < expected {
        let message = tokio::select! {
            biased;
            message = messages.next() => message.ok_or("the connection was closed")?,
            order = orders.recv() => {
                expected = warm + order.ok_or("no order")?.parse::<u64>()?;
                continue;
            }
        };
        if message.status.is_some() {
            let stalled = message
                .headers
                .as_ref()
                .and_then(|headers| headers.get("Nats-Consumer-Stalled"));
            if let Some(to) = message
                .reply
                .clone()
                .or(stalled.map(|to| Subject::from(to.as_str())))
            {
                client.publish(to, Bytes::new()).await?;
            }
            continue;
        }
        count += 1;
        ended_ns = now_ns();
        let (number, stamp_ns) = opened(&message.payload, size)?;
        let mut words = message
            .reply
            .as_ref()
            .ok_or("a message has no position")?
            .as_str()
            .split('.');
        let words_before = if words.clone().count() == 9 { 5 } else { 7 };
        let position: u64 = words
            .nth(words_before)
            .ok_or("a message has no position")?
            .parse()?;
        let of_sender = &mut next[(number >> 56) as usize];
        if position != count || number << 8 >> 8 != *of_sender {
            return Err(
                format!("a message is missing or out of order at position {position}").into(),
            );
        }
        *of_sender += 1;
        if count == warm {
            println!("warm");
        } else if count > warm && is_timed {
            times.push(ended_ns - stamp_ns);
        }
    }
    println!(
        r#"{{"count":{},"ended_ns":{ended_ns},"times_ns":{times:?}}}"#,
        count - warm
    );
    Ok(())
}

async fn run(part: &str, args: &Args, orders: &mut Orders) -> Result {
    match part {
        "ask" => ask(args, orders).await?,
        "work" => work(args).await?,
        "request" => request(args, orders).await?,
        "reply" => reply(args).await?,
        "drain" => drain(args, orders).await?,
        "start" => start(args, orders).await?,
        "send" => send(args, orders).await?,
        "read" => read(args, orders).await?,
        "idle" => {
            let client = nats(args).await?;
            let _subscription = client.subscribe(client.new_inbox()).await?;
            await_server(&client).await?;
            println!("ready");
            std::future::pending::<()>().await;
        }
        // Each line is a subject and a request; prints the reply.
        "api" => {
            let client = nats(args).await?;
            println!("ready");
            while let Some(line) = orders.recv().await {
                let (subject, body) = line.split_once(' ').unwrap_or((&line, ""));
                let request = async_nats::Request::new()
                    .payload(body.to_owned().into())
                    .timeout(Some(Duration::from_secs(1)));
                match client.send_request(subject.to_owned(), request).await {
                    Ok(reply) => println!(
                        "{}",
                        String::from_utf8_lossy(&reply.payload).replace('\n', " ")
                    ),
                    Err(error) => println!(r#"{{"error":{:?}}}"#, error.to_string()),
                }
            }
        }
        _ => {
            let parts = "ask|work|request|reply|publish|subscribe|send|drain|start|read|idle|api";
            return Err(format!("usage: layers-load {parts} key=value ..").into());
        }
    }
    // The script reads this process's clock before it ends it.
    std::future::pending().await
}

fn main() -> Result {
    let mut words = std::env::args().skip(1);
    let part = words.next().unwrap_or_default();
    let args = Args(
        words
            .filter_map(|word| {
                word.split_once('=')
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
            })
            .collect(),
    );
    let (order, mut orders) = unbounded_channel();
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .map_while(|line| line.ok())
            .for_each(|line| drop(order.send(line)));
        std::process::exit(0);
    });
    let runtime = match args.number("threads") as usize {
        0 => Builder::new_current_thread().enable_all().build()?,
        threads => Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build()?,
    };
    runtime.block_on(run(&part, &args, &mut orders))
}
