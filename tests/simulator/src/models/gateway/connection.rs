//! A client of the protocol in `docs/reference/client-protocol.md`, which shares no code with the gateway.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{SinkExt as _, StreamExt as _};
use rolecast::internal::watch;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, DuplexStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::client::{Client, Response};

pub const HELLO: u8 = 1;
pub const CALL: u8 = 2;
pub const RESPONSE: u8 = 3;
pub const BATCH: u8 = 4;
pub const CONTINUATION: u8 = 5;
pub const CANCEL: u8 = 6;
pub const CREDIT: u8 = 7;
pub const PING: u8 = 8;
pub const PONG: u8 = 9;
pub const CLOSE: u8 = 10;
pub const MORE: u8 = 128;

#[derive(Clone, Copy, Debug)]
pub enum Transport {
    WebSocket,
    Http,
}

/// A connection to a gateway, which breaks when it is dropped.
pub struct Connection {
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

struct Shared {
    outgoing: UnboundedSender<Vec<u8>>,
    state: Mutex<State>,
    /// Whether the node has closed the WebSocket, or has died.
    has_ended: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    last_id: u32,
    calls: BTreeMap<u32, UnboundedSender<(u8, Bytes)>>,
    hellos: Vec<Value>,
    /// The error with which the node has ended the connection.
    closed: Option<Value>,
    withholds_pongs: bool,
    received_bytes: usize,
}

/// Cancels a call that is dropped while it waits for its response.
struct Unanswered<'a>(Option<&'a mut Call>);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.take().inspect(|call| call.cancel());
    }
}

/// An open call.
pub struct Call {
    pub id: u32,
    shared: Arc<Shared>,
    frames: UnboundedReceiver<(u8, Bytes)>,
    partial: (u8, BytesMut),
    items: VecDeque<Value>,
    /// How many items omitted the JSON members that they share with an earlier item of their batch.
    pub short_items: usize,
}

pub fn frame(kind: u8, id: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    let length = content.len() as u32;
    [
        &[kind][..],
        &id.to_be_bytes(),
        &length.to_be_bytes(),
        content,
    ]
    .concat()
}

impl Connection {
    /// Connects, and sends `hello` with the protocol version added.
    pub fn open(client: Client, transport: Transport, mut hello: Value) -> Self {
        let (outgoing, unsent) = unbounded_channel();
        let shared = Arc::new(Shared {
            outgoing,
            state: Mutex::default(),
            has_ended: watch::Sender::new(false),
        });
        hello["protocol"] = json!(1);
        shared.send(frame(HELLO, 0, hello.to_string()));
        let mut tasks = JoinSet::new();
        match transport {
            Transport::WebSocket => {
                tasks.spawn(over_websocket(client, Arc::clone(&shared), unsent))
            }
            Transport::Http => tasks.spawn(over_http(client, Arc::clone(&shared), unsent)),
        };
        Connection {
            shared,
            _tasks: tasks,
        }
    }

    pub fn send(&self, frames: Vec<u8>) {
        self.shared.send(frames);
    }

    /// Begins a call with this head, which lacks its empty line.
    pub fn call(&self, head: &str, body: &str) -> Call {
        self.begin(CALL, head, body)
    }

    pub fn begin(&self, kind: u8, head: &str, body: impl AsRef<[u8]>) -> Call {
        let (sender, frames) = unbounded_channel();
        let mut state = self.shared.state.lock().unwrap();
        state.last_id += 1;
        let id = state.last_id;
        state.calls.insert(id, sender);
        let content = [head.as_bytes(), b"\n\n", body.as_ref()].concat();
        self.send(frame(kind, id, content));
        Call {
            id,
            shared: Arc::clone(&self.shared),
            frames,
            partial: Default::default(),
            items: VecDeque::new(),
            short_items: 0,
        }
    }

    pub fn hellos(&self) -> Vec<Value> {
        self.shared.state.lock().unwrap().hellos.clone()
    }

    pub fn has_ended(&self) -> bool {
        *self.shared.has_ended.borrow()
    }

    /// Resolves when its WebSocket has ended. Cancel safe.
    pub async fn ended(&self) {
        drop(self.shared.has_ended.subscribe().wait_for(|has| *has).await);
    }

    pub fn closed(&self) -> Option<Value> {
        self.shared.state.lock().unwrap().closed.clone()
    }

    /// Stops answering pings, so that the connection looks dead to the node.
    pub fn withhold_pongs(&self) {
        self.shared.state.lock().unwrap().withholds_pongs = true;
    }

    pub fn received_bytes(&self) -> usize {
        self.shared.state.lock().unwrap().received_bytes
    }
}

impl Call {
    pub fn grant(&self, bytes: u32, slots: u32) {
        let content = [bytes, slots].map(u32::to_be_bytes).concat();
        self.shared.send(frame(CREDIT, self.id, content));
    }

    pub fn cancel(&self) {
        self.shared.send(frame(CANCEL, self.id, ""));
    }

    /// Dropped before it resolved, the call is cancelled, as in the real clients.
    pub async fn response(mut self) -> Response {
        let mut unanswered = Unanswered(Some(&mut self));
        let call = unanswered.0.as_mut().expect("it was just set");
        let (kind, content) = call.next_whole().await;
        unanswered.0 = None;
        assert_eq!(kind, RESPONSE);
        let (head, body) = str::from_utf8(&content)
            .unwrap()
            .split_once("\n\n")
            .unwrap();
        Response {
            status: head[..3].parse().unwrap(),
            head: head.to_owned(),
            body: serde_json::from_str(body).unwrap_or_default(),
        }
    }

    /// The next item of a stream, with its payload as text; `None` at the end. It grants the bytes again. Cancel safe.
    pub async fn next(&mut self) -> Option<Value> {
        let is_end = |response: &BytesMut| assert!(response.starts_with(b"204"), "{response:?}");
        self.next_or_response().await.inspect_err(is_end).ok()
    }

    /// Like [`next`](Self::next), for a stream that may end with any response. Cancel safe.
    pub async fn next_or_response(&mut self) -> Result<Value, BytesMut> {
        if self.items.is_empty() {
            let (kind, mut batch) = self.next_whole().await;
            if kind != BATCH {
                return Err(batch);
            }
            self.grant(batch.len() as u32, 0);
            let length = batch.get_u32() as usize;
            self.items = serde_json::from_slice(&batch.split_to(length)).unwrap();
            let mut model = Value::Null;
            for item in &mut self.items {
                if item.get("event").is_some() {
                    model = item.clone();
                } else {
                    let mut members = model.as_object().unwrap().clone();
                    members.append(item.as_object_mut().unwrap());
                    *item = members.into();
                    self.short_items += 1;
                }
            }
            for payload in self
                .items
                .iter_mut()
                .filter_map(|item| item.get_mut("payload"))
            {
                let bytes = batch.split_to(payload.as_u64().unwrap() as usize);
                *payload = String::from_utf8_lossy(&bytes).into();
            }
            assert!(batch.is_empty());
        }
        Ok(self.items.pop_front().expect("a batch has an item"))
    }

    /// Cancel safe.
    async fn next_whole(&mut self) -> (u8, BytesMut) {
        loop {
            let (first, content) = self.frames.recv().await.unwrap();
            match first & !MORE {
                CREDIT => continue,
                CONTINUATION => self.partial.1.extend_from_slice(&content),
                kind => self.partial = (kind, content.into()),
            }
            if first & MORE == 0 {
                return std::mem::take(&mut self.partial);
            }
        }
    }
}

impl Shared {
    fn send(&self, frames: Vec<u8>) {
        // The connection may have ended.
        drop(self.outgoing.send(frames));
    }

    /// Handles the whole frames at the start of a buffer.
    fn receive(&self, buffer: &mut BytesMut) {
        let mut state = self.state.lock().unwrap();
        while buffer.len() >= 9 && buffer.len() >= 9 + (&buffer[5..]).get_u32() as usize {
            let kind = buffer.get_u8();
            let id = buffer.get_u32();
            let length = buffer.get_u32() as usize;
            assert!(length <= 1 << 16);
            state.received_bytes += length;
            let content = buffer.split_to(length).freeze();
            match kind {
                PING if !state.withholds_pongs => self.send(frame(PONG, id, "")),
                HELLO => state.hellos.push(serde_json::from_slice(&content).unwrap()),
                PING | PONG => {}
                CLOSE => state.closed = serde_json::from_slice(&content).unwrap(),
                _ => drop(state.calls.get(&id).map(|call| call.send((kind, content)))),
            }
        }
    }
}

async fn over_websocket(
    client: Client,
    shared: Arc<Shared>,
    mut unsent: UnboundedReceiver<Vec<u8>>,
) {
    // The key and its answer are the example of RFC 6455.
    let request = "GET /v1/connection HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let mut stream = client.connect(request).await;
    let Some(head) = read_head(&mut stream).await else {
        shared.has_ended.send_replace(true);
        return;
    };
    assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    let socket = WebSocketStream::from_raw_socket(stream, Role::Client, None);
    let (mut sink, mut messages) = socket.await.split();
    let writing = async {
        while sink
            .send(Message::binary(gather(&mut unsent).await))
            .await
            .is_ok()
        {}
    };
    let reading = async {
        while let Some(Ok(Message::Binary(message))) = messages.next().await {
            let mut frames = message.into();
            shared.receive(&mut frames);
            assert!(frames.is_empty(), "a message has only whole frames");
        }
        shared.has_ended.send_replace(true);
    };
    tokio::join!(writing, reading);
}

async fn over_http(client: Client, shared: Arc<Shared>, mut unsent: UnboundedReceiver<Vec<u8>>) {
    let mut stream = client.send("GET /v1/connection", "").await;
    let head = read_head(&mut stream).await.unwrap();
    let key = head
        .split_inclusive('\n')
        .find(|line| line.starts_with("rolecast-connection"))
        .unwrap();
    let writing = async {
        loop {
            let frames = gather(&mut unsent).await;
            client.call_with("POST /v1/connection", key, &frames).await;
        }
    };
    let reading = async {
        let mut buffer = BytesMut::new();
        while stream.read_buf(&mut buffer).await.unwrap() > 0 {
            shared.receive(&mut buffer);
        }
    };
    tokio::join!(writing, reading);
}

async fn gather(unsent: &mut UnboundedReceiver<Vec<u8>>) -> Vec<u8> {
    let mut frames = Vec::new();
    unsent.recv_many(&mut frames, 15).await;
    frames.concat()
}

async fn read_head(stream: &mut DuplexStream) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?.into());
    }
    Some(head)
}
