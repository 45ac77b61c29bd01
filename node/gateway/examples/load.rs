//! Measures the gateway beside a plain HTTP server.
//!
//! ```console
//! cargo run --release -p rolecast-gateway --example load -- requests     # requests a second, in turns with a plain hyper server
//! cargo run --release -p rolecast-gateway --example load -- streams      # 1,000 event streams, and the memory that they take
//! ```
//!
//! The gateway's node, the holder of the role that answers, and the plain server are processes of their own.

use std::convert::Infallible;
use std::error::Error;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rolecast::{InboxItem, MeshSecret, Node};
use rolecast_gateway::{Gateway, Settings};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, interval, sleep};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const CONNECTIONS: usize = 64;
const SECONDS: u64 = 4;
const PAIRS: usize = 3;
const READERS: usize = 1_000;
/// To each of the readers.
const MESSAGES_A_SECOND: u64 = 10;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["requests"] => compare().await,
        ["streams"] => read_streams().await,
        ["plain"] => serve_plain().await,
        ["gateway", secret] => serve_mesh(secret).await,
        ["holder", secret, seed] => answer(secret, seed).await,
        _ => Err("say what to measure: requests or streams".into()),
    }
}

/// A child process of this program, killed on drop.
struct Part(Child, Vec<String>);

impl Part {
    /// Starts the child, and reads its address from its first line.
    fn start(arguments: &[&str]) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.args(arguments).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().ok_or("it was asked for")?).read_line(&mut line)?;
        let words = line.split_whitespace().map(str::to_owned).collect();
        Ok(Part(child, words))
    }

    /// Its memory use, in MB.
    fn memory_mb(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kb = line.and_then(|line| line.trim().strip_suffix(" kB"));
        Ok(kb.ok_or("Linux says it")?.parse::<u64>()? / 1_000)
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn compare() -> Result<()> {
    let secret = MeshSecret::generate().to_string();
    let plain = Part::start(&["plain"])?;
    let gateway = Part::start(&["gateway", &secret])?;
    let _holder = Part::start(&["holder", &secret, &gateway.1[1]])?;
    let mut ratios = Vec::new();
    for _ in 0..PAIRS {
        let bare = ask(&plain.1[0], "/").await?;
        let over_mesh = ask(&gateway.1[0], "/v1/roles/echo/requests").await?;
        let ratio = over_mesh as f64 / bare as f64;
        println!("{over_mesh} requests a second, a plain server {bare}: {ratio:.2}");
        ratios.push(ratio);
    }
    ratios.sort_unstable_by(f64::total_cmp);
    println!("median ratio {:.2}", ratios[PAIRS / 2]);
    Ok(())
}

/// Sends requests back to back over many connections; returns requests per second.
async fn ask(address: &str, path: &str) -> Result<u64> {
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: 64\r\n\r\n{:64}",
        ""
    );
    let end = Instant::now() + Duration::from_secs(SECONDS);
    let asking = (0..CONNECTIONS).map(|_| {
        let address = address.to_owned();
        let request = request.clone();
        tokio::spawn(async move {
            let mut stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let mut answer = vec![0; 4_096];
            let mut count = 0;
            while Instant::now() < end {
                stream.write_all(request.as_bytes()).await?;
                let read = stream.read(&mut answer).await?;
                if !answer[..read].starts_with(b"HTTP/1.1 200") {
                    return Err(String::from_utf8_lossy(&answer[..read]).into());
                }
                count += 1;
            }
            Ok::<u64, Box<dyn Error + Send + Sync>>(count)
        })
    });
    let mut count = 0;
    for asking in asking.collect::<Vec<_>>() {
        count += asking.await??;
    }
    Ok(count / SECONDS)
}

async fn read_streams() -> Result<()> {
    let secret = MeshSecret::generate().to_string();
    let gateway = Part::start(&["gateway", &secret])?;
    let address = gateway.1[0].clone();
    let node = join(&secret, &gateway.1[1]).await?;
    let events = Arc::new(AtomicU64::new(0));
    for _ in 0..READERS {
        let mut stream = TcpStream::connect(&address).await?;
        let request = format!("GET /v1/roles/news/messages HTTP/1.1\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let events = Arc::clone(&events);
        tokio::spawn(async move {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(read @ 1..) = stream.read(&mut buffer).await {
                let text = &buffer[..read];
                let found = text.windows(15).filter(|part| part == b"event: message\n");
                events.fetch_add(found.count() as u64, Ordering::Relaxed);
            }
        });
    }
    let news = node.channel("news");
    news.wait_for_holders(1).await?;
    sleep(Duration::from_secs(1)).await;
    let mut ticks = interval(Duration::from_millis(1_000 / MESSAGES_A_SECOND));
    for second in 0..30 {
        for _ in 0..MESSAGES_A_SECOND {
            ticks.tick().await;
            news.multicast("the price of copper is 9,312").await?;
        }
        if second % 5 == 4 {
            let memory = gateway.memory_mb()?;
            let events = events.load(Ordering::Relaxed);
            println!(
                "after {} s: {events} events to {READERS} readers, {memory} MB",
                second + 1
            );
        }
    }
    Ok(())
}

/// A server that does nothing but answer.
async fn serve_plain() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(async move {
            let service = service_fn(|request: Request<Incoming>| async {
                let body = request.into_body().collect().await;
                let bytes = body.map_or_else(|_| Bytes::new(), |body| body.to_bytes());
                Ok::<_, Infallible>(Response::new(Full::new(bytes)))
            });
            let served = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            // The client ends when it has measured enough.
            let _ = served.await;
        });
    }
}

async fn serve_mesh(secret: &str) -> Result<()> {
    let node = Node::builder()
        .secret(secret)
        .listen("127.0.0.1:0")
        .start()
        .await?;
    let settings = Settings {
        address: "127.0.0.1:0".to_owned(),
        ..Settings::default()
    };
    let gateway = Gateway::open(&settings).await?;
    let url = gateway.url().unwrap_or_default();
    println!(
        "{} {}",
        url.trim_start_matches("http://").trim_end_matches('/'),
        node.addr()
    );
    gateway.serve(node).0.await;
    Ok(())
}

async fn join(secret: &str, seed: &str) -> Result<Node> {
    let builder = Node::builder().secret(secret).listen("127.0.0.1:0");
    Ok(builder.seeds(seed).start().await?)
}

async fn answer(secret: &str, seed: &str) -> Result<()> {
    let node = join(secret, seed).await?;
    let mut inbox = node.register("echo").await?;
    node.wait_for("*", 2).await?;
    // The other node learns of the role shortly afterwards.
    sleep(Duration::from_secs(1)).await;
    println!("ready");
    while let Some(item) = inbox.next().await {
        if let InboxItem::Message(message) = item {
            let payload = message.payload().clone();
            // The client may have ended.
            let _ = message.send_reply(payload);
        }
    }
    Ok(())
}
