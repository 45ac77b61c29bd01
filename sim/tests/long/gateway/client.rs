//! An HTTP client over connections in memory, one for each request.

use rolecast::{Node, NodeId};
use rolecast_gateway::InMemory;
use rolecast_sim::Sim;
use serde_json::Value;
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, Lines,
    duplex,
};

/// As much as a socket buffers.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct Client {
    sim: Sim,
    pub(crate) place: usize,
    pub(crate) node: NodeId,
    gateway: InMemory,
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) head: String,
    /// Null unless the body is JSON.
    pub(crate) body: Value,
}

/// A stream of server-sent events.
pub(crate) struct Events {
    lines: Lines<BufReader<DuplexStream>>,
    id: String,
}

impl Client {
    pub(crate) fn new(sim: &Sim, place: usize, node: NodeId, gateway: InMemory) -> Self {
        Client {
            sim: sim.clone(),
            place,
            node,
            gateway,
        }
    }

    /// Makes a request such as `POST /v1/jobs/17/done`.
    pub(crate) async fn call(&self, request: &str) -> Response {
        self.call_with(request, "", "").await
    }

    pub(crate) async fn call_with(&self, request: &str, fields: &str, body: &str) -> Response {
        let mut text = String::new();
        let length = if body.is_empty() {
            String::new()
        } else {
            format!("Content-Length: {}\r\n", body.len())
        };
        let mut stream = self.send(request, &(length + fields)).await;
        stream.write_all(body.as_bytes()).await.unwrap();
        stream.read_to_string(&mut text).await.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").expect("it is a response");
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        assert_ne!(status, 400, "{request}: {body}");
        let body = serde_json::from_str(body).unwrap_or_default();
        Response {
            status,
            head: head.to_owned(),
            body,
        }
    }

    /// Opens a stream, which resumes after an event unless `last_id` is empty.
    pub(crate) async fn listen(&self, target: &str, last_id: &str) -> Events {
        let field = if last_id.is_empty() {
            String::new()
        } else {
            format!("Last-Event-ID: {last_id}\r\n")
        };
        let stream = self.send(&format!("GET {target}"), &field).await;
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next_line().await.unwrap().unwrap();
        assert!(status.contains(" 200 "), "{target}: {status}");
        let id = String::new();
        Events { lines, id }
    }

    /// HTTP/1.0 has no chunks, and ends each response by closing its connection.
    async fn send(&self, request: &str, fields: &str) -> DuplexStream {
        let (mut own, other) = duplex(BUFFER_BYTES);
        let serving = self.gateway.clone().accept(other);
        self.sim.spawn(self.place, serving);
        let head = format!("{request} HTTP/1.0\r\nHost: localhost\r\n{fields}\r\n");
        own.write_all(head.as_bytes()).await.unwrap();
        own
    }
}

impl Events {
    /// The next event with its id; `None` at the end. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<(String, Value)> {
        loop {
            let line = self.lines.next_line().await.unwrap()?;
            match line.split_once(": ") {
                Some(("id", id)) => id.clone_into(&mut self.id),
                Some(("data", data)) => {
                    return Some((self.id.clone(), serde_json::from_str(data).unwrap()));
                }
                _ => {}
            }
        }
    }
}

/// Starts a gateway at a place, and returns its client.
pub(crate) fn serve(sim: &Sim, nodes: &[Node], place: usize) -> Client {
    let (serving, gateway) = InMemory::serve(nodes[place].clone());
    sim.spawn(place, serving);
    Client::new(sim, place, nodes[place].id(), gateway)
}
