//! As much of a client of the client protocol as the counts need, over a WebSocket.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::Failure;

const HELLO: u8 = 1;
const CALL: u8 = 2;
const RESPONSE: u8 = 3;
const BATCH: u8 = 4;
const CONTINUATION: u8 = 5;
const CREDIT: u8 = 7;
const PING: u8 = 8;
const PONG: u8 = 9;
const MORE: u8 = 0x80;

pub(crate) struct Client {
    socket: TcpStream,
    input: BytesMut,
    /// The rest of the last WebSocket message.
    frames: Bytes,
    /// The frames that have yet to be written.
    output: Vec<u8>,
    last_id: u32,
    /// How many calls have no response yet, without the subscriptions.
    open: usize,
    /// The lists of the batches that have come.
    lists: VecDeque<String>,
    /// The start of a batch that goes on in another frame.
    partial: BytesMut,
}

impl Client {
    pub(crate) async fn connect(address: &str) -> Result<Self, Failure> {
        let mut socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let key = "A".repeat(22);
        let request = format!(
            "GET /v1/connection HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Key: {key}==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(socket.read_u8().await?);
        }
        let mut client = Client {
            socket,
            input: BytesMut::with_capacity(1 << 20),
            frames: Bytes::new(),
            output: Vec::new(),
            last_id: 0,
            open: 0,
            lists: VecDeque::new(),
            partial: BytesMut::new(),
        };
        let hello = br#"{"protocol": 1, "program": "counted", "moves": true}"#;
        client.push(HELLO, 0, &[hello]);
        Ok(client)
    }

    /// Queues a call, whose head ends with its empty line.
    pub(crate) fn call(&mut self, head: &str, body: &[u8]) {
        self.last_id += 1;
        self.open += 1;
        self.push(CALL, self.last_id, &[head.as_bytes(), body]);
    }

    /// Subscribes with credit for everything, and waits until the role is held.
    pub(crate) async fn subscribe(&mut self, target: &str) -> Result<(), Failure> {
        self.call(&format!("GET {target}\n\n"), &[]);
        self.open -= 1;
        self.push(CREDIT, self.last_id, &[&[0xff; 8]]);
        self.next_list().await.map(drop)
    }

    /// Writes the queued frames.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        if self.output.is_empty() {
            return Ok(());
        }
        let mut message = vec![0x82, 0x80 | 127];
        message.put_u64(self.output.len() as u64);
        // A mask of zeros leaves the bytes as they are.
        message.put_u32(0);
        message.append(&mut self.output);
        Ok(self.socket.write_all(&message).await?)
    }

    /// Waits until every call has succeeded.
    pub(crate) async fn finish_calls(&mut self) -> Result<(), Failure> {
        while self.open > 0 {
            self.read_frame().await?;
        }
        Ok(())
    }

    /// The JSON list of the next batch of events.
    pub(crate) async fn next_list(&mut self) -> Result<String, Failure> {
        loop {
            if let Some(list) = self.lists.pop_front() {
                return Ok(list);
            }
            self.read_frame().await?;
        }
    }

    fn push(&mut self, kind: u8, id: u32, pieces: &[&[u8]]) {
        let content = pieces.concat();
        self.output.put_u8(kind);
        self.output.put_u32(id);
        self.output.put_u32(content.len() as u32);
        self.output.extend(content);
    }

    async fn read_frame(&mut self) -> Result<(), Failure> {
        while self.frames.is_empty() {
            self.flush().await?;
            match take_message(&mut self.input) {
                Some(frames) => self.frames = frames,
                None if self.socket.read_buf(&mut self.input).await? > 0 => {}
                None => return Err("the node has closed the connection".into()),
            }
        }
        let kind = self.frames.get_u8();
        let id = self.frames.get_u32();
        let length = self.frames.get_u32();
        let content = self.frames.split_to(length as usize);
        match kind & !MORE {
            RESPONSE if content.starts_with(b"20") => self.open -= 1,
            BATCH | CONTINUATION => {
                self.partial.extend_from_slice(&content);
                if kind & MORE == 0 {
                    let mut batch = self.partial.split();
                    let length = batch.get_u32() as usize;
                    let list = str::from_utf8(&batch[..length])?;
                    self.lists.push_back(list.to_owned());
                }
            }
            PING => self.push(PONG, id, &[]),
            HELLO | PONG => {}
            _ => return Err(String::from_utf8_lossy(&content).into()),
        }
        Ok(())
    }
}

/// Takes a WebSocket message off the input, if it is complete (RFC 6455, section 5.2).
fn take_message(input: &mut BytesMut) -> Option<Bytes> {
    let mut rest = input.get(1..)?;
    let length = match rest.try_get_u8().ok()? {
        126 => usize::from(rest.try_get_u16().ok()?),
        127 => rest.try_get_u64().ok()? as usize,
        length => usize::from(length),
    };
    let header = input.len() - rest.len();
    (rest.len() >= length).then(|| input.split_to(header + length).freeze().slice(header..))
}
