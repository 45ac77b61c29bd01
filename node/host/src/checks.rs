//! Health checks: a request to a role, an HTTP request, a TCP connection, or a command.

use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use rolecast::{Node, NodeId, RoleName};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use crate::guardian::service::{GuardianStatus, Service};

/// How much of a response's body is read, so that the server logs no broken connection.
const BODY_BYTES_MAX: usize = 1 << 20;
const BODY_TIMEOUT: Duration = Duration::from_millis(100);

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
    let request = Request::get(path)
        .header(HOST, address)
        .header(USER_AGENT, "rolecast")
        .header(ACCEPT, "*/*")
        .header(CONNECTION, "close")
        .body(String::new())
        .map_err(|error| format!("http://{address}{path} cannot be requested: {error}"))?;
    let broken = |error| format!("{address} did not answer in HTTP: {error}");
    let stream = TokioIo::new(connect(address).await?);
    let handshake = http1::Builder::new()
        .title_case_headers(true)
        .max_headers(1_024)
        .handshake(stream);
    let (mut sender, connection) = handshake.await.map_err(broken)?;
    // Dropping the set closes the connection, also when the check times out.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let response = sender.send_request(request).await.map_err(broken)?;
    let status = response.status().as_u16();
    // The status decides, whether or not the body comes.
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX);
    let _ = timeout(BODY_TIMEOUT, body.collect()).await;
    match status {
        200..400 => Ok(()),
        _ => Err(format!(
            "http://{address}{path} answered with status {status}"
        )),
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_final_status_decides_an_http_check() {
        for (response, problem) in [
            ("HTTP/1.0 200 OK\r\n\r\nfine", None),
            ("HTTP/1.1 302 Found\r\nContent-Length: 9\r\n\r\n", None),
            ("HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 204 Fine\r\n\r\n", None),
            ("HTTP/1.1 503 Busy\r\n\r\n", Some("with status 503")),
            ("-ERR unknown command\r\n", Some("did not answer in HTTP")),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let serve = async {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
                }
                let start = format!("GET /up?a=1 HTTP/1.1\r\nHost: {address}\r\n");
                assert!(head.starts_with(&start), "{head}");
                stream.write_all(response.as_bytes()).await.unwrap();
                stream
            };
            let (outcome, _still_open) = tokio::join!(get(&address, "/up?a=1"), serve);
            match problem {
                None => outcome.unwrap(),
                Some(problem) => assert!(outcome.unwrap_err().contains(problem), "{response}"),
            }
        }
    }
}
