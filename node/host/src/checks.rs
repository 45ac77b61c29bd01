//! Health checks: a request to a role, an HTTP request, a TCP connection, or a command.

use std::time::Duration;

use rolecast::{Node, NodeId, RoleName};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::guardian::service::{GuardianStatus, Service};

/// The longest status line that is read.
const STATUS_BYTES_MAX: u64 = 256;
/// How much of a response's body is read, so that the server logs no broken connection.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// A check of one instance that is due.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) mark: String,
    pub(crate) target: Target,
    pub(crate) within: Duration,
}

#[derive(Debug)]
pub(crate) enum Target {
    Holder {
        node: NodeId,
        role: RoleName,
        request: String,
    },
    Http {
        address: String,
        path: String,
    },
    Tcp(String),
    Command(Service),
}

impl Target {
    /// Runs the check. The error is the reason for its failure.
    pub(crate) async fn check(self, daemon: &Node, within: Duration) -> Result<(), String> {
        let late = |address: &str| format!("{address} did not answer within {within:?}");
        match self {
            Target::Holder {
                node,
                role,
                request,
            } => {
                let channel = daemon.channel(role.as_str());
                let reply = channel.request(request).to(node).timeout(within).await;
                reply.map(drop).map_err(|error| error.to_string())
            }
            Target::Http { address, path } => timeout(within, get(&address, &path))
                .await
                .map_err(|_| late(&address))?,
            Target::Tcp(address) => timeout(within, connect(&address))
                .await
                .map_err(|_| late(&address))?
                .map(drop),
            Target::Command(service) => spawn_blocking(move || run(&service))
                .await
                .map_err(|error| error.to_string())?,
        }
    }
}

async fn connect(address: &str) -> Result<TcpStream, String> {
    let connected = TcpStream::connect(address).await;
    connected.map_err(|error| format!("{address} cannot be reached: {error}"))
}

async fn get(address: &str, path: &str) -> Result<(), String> {
    let mut stream = BufReader::new(connect(address).await?);
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: rolecast\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    );
    let mut line = Vec::new();
    let broken = |error| format!("{address} did not answer: {error}");
    stream.write_all(request.as_bytes()).await.map_err(broken)?;
    (&mut stream)
        .take(STATUS_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .await
        .map_err(broken)?;
    let line = String::from_utf8_lossy(&line);
    let status = line
        .strip_prefix("HTTP/")
        .and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok());
    let mut rest = stream.take(RESPONSE_BYTES_MAX);
    let mut sink = tokio::io::sink();
    // The status decides, whether or not the rest comes.
    let _ = timeout(
        Duration::from_millis(100),
        tokio::io::copy(&mut rest, &mut sink),
    )
    .await;
    match status {
        Some(200..400_u16) => Ok(()),
        Some(status) => Err(format!(
            "http://{address}{path} answered with status {status}"
        )),
        None => Err(format!("{address} did not answer in HTTP")),
    }
}

fn run(service: &Service) -> Result<(), String> {
    let mut guardian = service.start(&[])?;
    if let GuardianStatus::NotStarted(why) = guardian.poll_status() {
        return Err(why);
    }
    let GuardianStatus::MainExited(exit) = guardian.poll_status() else {
        return Err("the guardian of its command was killed".to_owned());
    };
    let command = service.command.first().map_or("", String::as_str);
    match exit.output.lines().rfind(|line| !line.trim().is_empty()) {
        _ if exit.is_success => Ok(()),
        Some(line) => Err(format!("{command}: {}: {line}", exit.how)),
        None => Err(format!("{command}: {}", exit.how)),
    }
}
