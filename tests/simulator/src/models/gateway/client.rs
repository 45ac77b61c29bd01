//! An HTTP client that opens a connection in memory for each request, or sends its requests through the client protocol.

use std::sync::{Arc, Mutex, Weak};

use rolecast::{Node, NodeId};
use rolecast_gateway::InMemory;
use rolecast_sim::Sim;
use serde_json::{Value, json};
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, Lines,
    duplex,
};

use super::connection::{Call, Connection, Transport};

/// The size of a typical socket buffer.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub struct Client {
    sim: Sim,
    pub place: usize,
    pub node: NodeId,
    gateway: InMemory,
    pub transport: Option<Transport>,
    /// The client-protocol connection, which stays open only while a call or an event stream holds it.
    connection: Arc<Mutex<Weak<Connection>>>,
}

pub struct Response {
    pub status: u16,
    pub head: String,
    /// Null unless the body is JSON.
    pub body: Value,
}

/// A stream of events. Dropping it breaks its connection.
pub enum Events {
    Lines {
        lines: Lines<BufReader<DuplexStream>>,
        id: String,
    },
    Frames {
        call: Call,
        _connection: Arc<Connection>,
    },
}

impl Client {
    pub fn new(sim: &Sim, place: usize, node: NodeId, gateway: InMemory) -> Self {
        Client {
            sim: sim.clone(),
            place,
            node,
            gateway,
            transport: None,
            connection: Arc::default(),
        }
    }

    /// Lets the gateway take no more jobs, as before its node stops.
    pub fn begin_drain(&self) {
        let _jobs = self.gateway.drain().begin();
    }

    /// Waits as a node that stops does, before it leaves the mesh.
    pub fn drained(&self) -> impl Future<Output = ()> + Send + use<> {
        let drain = self.gateway.drain().clone();
        async move { drain.finished().await }
    }

    /// Returns a client for another process at the same gateway. Without a transport, it uses plain HTTP.
    pub fn with(&self, transport: Option<Transport>) -> Self {
        Client {
            transport,
            connection: Arc::default(),
            ..self.clone()
        }
    }

    /// Its present connection or a new one, if it speaks the client protocol.
    pub fn connection(&self) -> Option<Arc<Connection>> {
        let transport = self.transport?;
        let mut present = self.connection.lock().unwrap();
        let open = || Arc::new(Connection::open(self.clone(), transport, json!({})));
        let connection = present.upgrade().unwrap_or_else(open);
        *present = Arc::downgrade(&connection);
        Some(connection)
    }

    /// Makes a request such as `POST /v1/jobs/17/done`.
    pub async fn call(&self, request: &str) -> Response {
        let Some(connection) = self.connection() else {
            return self.call_with(request, "", "").await;
        };
        let response = connection.call(request, "").response().await;
        assert_ne!(response.status, 400, "{request}: {}", response.body);
        response
    }

    /// Posts a payload with the message header `region`.
    pub(super) async fn post(&self, target: &str, region: &str, payload: &str) -> Response {
        let request = format!("POST {target}");
        let field = format!("Rolecast-Header-Region: {region}");
        match self.connection() {
            Some(connection) => {
                connection
                    .call(&format!("{request}\n{field}"), payload)
                    .response()
                    .await
            }
            None => {
                self.call_with(&request, &format!("{field}\r\n"), payload)
                    .await
            }
        }
    }

    pub async fn call_with(&self, request: &str, fields: &str, body: impl AsRef<[u8]>) -> Response {
        let body = body.as_ref();
        let mut text = String::new();
        let length = if body.is_empty() {
            String::new()
        } else {
            format!("Content-Length: {}\r\n", body.len())
        };
        let mut stream = self.send(request, &(length + fields)).await;
        stream.write_all(body).await.unwrap();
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
    pub async fn listen(&self, target: &str, last_id: &str) -> Events {
        let field = if last_id.is_empty() {
            String::new()
        } else {
            format!("Last-Event-ID: {last_id}\r\n")
        };
        if let Some(connection) = self.connection() {
            let call = connection.call(format!("GET {target}\n{field}").trim_end(), "");
            call.grant(
                [1, 1 << 16][self.sim.below(2)],
                [1, 4, 1_000][self.sim.below(3)],
            );
            return Events::Frames {
                call,
                _connection: connection,
            };
        }
        let stream = self.send(&format!("GET {target}"), &field).await;
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next_line().await.unwrap().unwrap();
        assert!(status.contains(" 200 "), "{target}: {status}");
        let id = String::new();
        Events::Lines { lines, id }
    }

    /// Sends a request's head. It uses HTTP/1.0, so the response has no chunks and ends when the connection closes.
    pub async fn send(&self, request: &str, fields: &str) -> DuplexStream {
        self.connect(&format!(
            "{request} HTTP/1.0\r\nHost: localhost\r\n{fields}\r\n"
        ))
        .await
    }

    pub async fn connect(&self, head: &str) -> DuplexStream {
        let (mut own, other) = duplex(BUFFER_BYTES);
        let serving = self.gateway.clone().accept(other);
        self.sim.spawn(self.place, serving);
        // If the node has died, the caller reads the end of the stream.
        let _ = own.write_all(head.as_bytes()).await;
        own
    }
}

impl Events {
    /// The next event with its id; `None` at the end. Cancel safe.
    pub async fn next(&mut self) -> Option<(String, Value)> {
        let (lines, last_id) = match self {
            Events::Lines { lines, id } => (lines, id),
            Events::Frames { call, .. } => {
                let event = call.next().await?;
                if event["kind"] == "request" || event["kind"] == "single" {
                    call.grant(0, 1);
                }
                return Some((event["id"].as_str().unwrap().to_owned(), event));
            }
        };
        loop {
            let line = lines.next_line().await.unwrap()?;
            match line.split_once(": ") {
                Some(("id", id)) => id.clone_into(last_id),
                Some(("data", data)) => {
                    return Some((last_id.clone(), serde_json::from_str(data).unwrap()));
                }
                _ => {}
            }
        }
    }
}

/// Starts a gateway at a place, and returns its client.
pub fn serve(sim: &Sim, nodes: &[Node], place: usize) -> Client {
    let (serving, gateway) = InMemory::serve(nodes[place].clone());
    sim.spawn(place, serving);
    Client::new(sim, place, nodes[place].id(), gateway)
}
