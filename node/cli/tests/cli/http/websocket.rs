//! The handshakes of RFC 6455, byte by byte.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use nix::sys::signal::Signal;
use rolecast_test_support::{PATIENCE, eventually};

use super::Served;
use crate::place::{Place, spawn};

/// The key is the example of section 1.3.
const HANDSHAKE: &str = "GET /v1/connection HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";
const TOKEN: &str = "0123456789abcdef";

/// The first bytes of final frames.
const TEXT: u8 = 0x81;
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

struct Client(TcpStream);

impl Client {
    /// Sends a request, and returns the head of the response too.
    fn request(served: &Served, request: &str) -> (Self, String) {
        let mut stream = TcpStream::connect(served.address()).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut client = Client(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read(1)[0].into());
        }
        (client, head)
    }

    fn greeted(served: &Served) -> Self {
        let mut client = Client::request(served, HANDSHAKE).0;
        client.write(&frame(BINARY, &hello(TOKEN)));
        client.payload_of(BINARY);
        client
    }

    /// Begins a call without a body, such as `GET /v1/node`.
    fn call(&mut self, id: u8, line: &str) {
        let head = format!("{line}\n\n");
        let header = [2, 0, 0, 0, id, 0, 0, 0, head.len() as u8];
        self.write(&frame(BINARY, &[&header, head.as_bytes()].concat()));
    }

    /// Skips to a message that has this text, and returns what follows it.
    fn text_after(&mut self, text: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let message = self.payload_of(BINARY);
            if let Some((_, rest)) = String::from_utf8_lossy(&message).split_once(text) {
                return rest.to_owned();
            }
            assert!(Instant::now() < deadline, "no message has {text}");
        }
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).unwrap();
    }

    fn read(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).unwrap();
        bytes
    }

    /// Skips to the next frame with this first byte.
    fn payload_of(&mut self, first: u8) -> Vec<u8> {
        loop {
            let header = self.read(2);
            let length = match header[1] {
                126 => u16::from_be_bytes(self.read(2).try_into().unwrap()),
                short => short.into(),
            };
            let payload = self.read(length.into());
            if header[0] == first {
                return payload;
            }
        }
    }

    /// Answers the node's close frame, and returns its code once the node has closed the TCP connection without a reset.
    fn close_code(mut self) -> u16 {
        let payload = self.payload_of(CLOSE);
        // The node may have stopped waiting for the answer.
        drop(self.0.write_all(&frame(CLOSE, &payload[..2])));
        assert_eq!(self.0.read(&mut [0]).unwrap(), 0);
        u16::from_be_bytes([payload[0], payload[1]])
    }
}

/// A short frame whose mask is zero.
fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    [&[first, 0x80 | payload.len() as u8, 0, 0, 0, 0], payload].concat()
}

fn hello(token: &str) -> Vec<u8> {
    let json = format!(r#"{{"protocol": 1, "token": "{token}"}}"#);
    [&[1, 0, 0, 0, 0, 0, 0, 0, json.len() as u8], json.as_bytes()].concat()
}

fn start_with_token(place: &Place) -> Served {
    place.write("token", TOKEN);
    Served::start(place, &["--http-token-file", "token"])
}

#[test]
fn a_node_that_loses_the_other_electors_says_so_before_it_declares_them_failed() {
    let place = Place::new();
    // The default profile leaves seconds between a suspicion and its end.
    let start = |args: &[&str]| {
        let node = [
            "node",
            "--listen",
            "127.0.0.1:0",
            "--json",
            "--secret-file",
            "mesh.secret",
        ];
        spawn(place.command(&[&node[..], args].concat()))
    };
    let node = start(&[
        "--elector",
        "1/3",
        "--state-dir",
        "1",
        "--http",
        "127.0.0.1:0",
    ]);
    let started = node.event("started");
    let [seed, url] = ["addr", "http"].map(|key| started[key].as_str().unwrap().to_owned());
    let served = Served { node, url };
    let others = [("2/3", "2"), ("3/3", "3")].map(|(seat, directory)| {
        start(&["--elector", seat, "--state-dir", directory, "--seed", &seed])
    });
    eventually("all electors vote", || {
        served.get("readyz?restart=true", &[]).status == 200
    });
    let mut client = Client::request(&served, HANDSHAKE).0;
    client.write(&frame(BINARY, &hello(TOKEN)));
    let mut await_hello = |text| {
        let deadline = Instant::now() + PATIENCE;
        while !String::from_utf8_lossy(&client.payload_of(BINARY)).contains(text) {
            assert!(Instant::now() < deadline, "no hello has {text}");
            client.write(&frame(PING, b""));
        }
    };
    await_hello(r#""ready":true"#);
    others
        .iter()
        .for_each(|other| other.signal(Signal::SIGSTOP));
    await_hello(r#""ready":false"#);
    let members = served.json("v1/members")["members"].clone();
    assert_eq!(members.as_array().unwrap().len(), 3, "{members}");
    others
        .iter()
        .for_each(|other| other.signal(Signal::SIGCONT));
    await_hello(r#""ready":true"#);
}

#[test]
fn an_opening_handshake_is_checked_as_section_4_2_says() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let key = "dGhlIHNhbXBsZSBub25jZQ==";
    let key_line = format!("Sec-WebSocket-Key: {key}\r\n");
    for (old, new, status) in [
        ("", "", 101),
        (": Upgrade", ": keep-alive, UPGRADE", 101),
        (": websocket", ": h2c, WebSocket", 101),
        ("Host", "Sec-WebSocket-Protocol: chat\r\nHost", 101),
        ("Host", "Sec-WebSocket-Extensions: x\r\nHost", 101),
        ("Version: 13", "Version: 8", 426),
        ("Sec-WebSocket-Version: 13\r\n", "", 426),
        ("Upgrade: websocket\r\n", "", 426),
        ("Connection: Upgrade\r\n", "", 426),
        ("HTTP/1.1", "HTTP/1.0", 426),
        ("Host: localhost\r\n", "", 400),
        (key, "c2hvcnQ=", 400),
        (key, "dGhlIHNhbXBsZSBub25jZ!==", 400),
        (&key_line, "", 400),
        (&key_line, &key_line.repeat(2), 400),
    ] {
        let head = Client::request(&served, &HANDSHAKE.replacen(old, new, 1)).1;
        let case = format!("{old:?} as {new:?}: {head}");
        assert_eq!(head[9..12], status.to_string(), "{case}");
        let lines = head
            .lines()
            .filter(|line| line.starts_with("sec-websocket"));
        let expected = match status {
            101 => vec!["sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo="],
            426 => vec!["sec-websocket-version: 13"],
            _ => vec![],
        };
        assert_eq!(Vec::from_iter(lines), expected, "{case}");
        let offers = head.contains("upgrade: websocket\r\n");
        assert_eq!(offers, status != 400, "{case}");
    }
}

#[test]
fn the_close_code_says_what_the_client_has_done_wrong() {
    let place = Place::new();
    let served = start_with_token(&place);
    let length = (2_u64 << 20).to_be_bytes();
    // The node does not read most of this as frames, and must not reset the connection for that.
    let too_long = [&[BINARY, 0xff][..], &length, &vec![0; 100_000]].concat();
    for (case, bytes, code) in [
        ("no mask", vec![BINARY, 0], 1002),
        ("a reserved bit", frame(BINARY | 0x40, b""), 1002),
        ("an unknown opcode", frame(0x83, b""), 1002),
        ("half a close code", frame(CLOSE, &[3]), 1002),
        (
            "a reserved code",
            frame(CLOSE, &1005_u16.to_be_bytes()),
            1002,
        ),
        ("text", frame(TEXT, b"hello"), 1003),
        ("a reason without UTF-8", frame(CLOSE, &[3, 232, 255]), 1007),
        ("no hello", frame(BINARY, b"hello"), 1008),
        ("a wrong token", frame(BINARY, &hello("wrong")), 1008),
        ("a long message", too_long, 1009),
    ] {
        let mut client = Client::request(&served, HANDSHAKE).0;
        client.write(&bytes);
        assert_eq!(client.close_code(), code, "{case}");
    }
}

#[test]
fn a_ping_and_a_close_frame_are_echoed_also_while_frames_wait_to_leave() {
    let place = Place::new();
    let served = start_with_token(&place);
    let mut client = Client::greeted(&served);
    client.write(&frame(PING, b"there?"));
    assert_eq!(client.payload_of(PONG), b"there?");
    client.write(&frame(CLOSE, b""));
    assert_eq!(client.payload_of(CLOSE), b"");

    let mut client = Client::request(&served, HANDSHAKE).0;
    let close = frame(CLOSE, &4000_u16.to_be_bytes());
    client.write(&[frame(BINARY, &hello(TOKEN)), close].concat());
    assert_eq!(client.payload_of(CLOSE), 4000_u16.to_be_bytes());
    assert_eq!(client.0.read(&mut [0]).unwrap(), 0);
}

#[test]
fn a_withdrawn_token_and_a_node_that_stops_have_their_close_codes() {
    let place = Place::new();
    let mut served = start_with_token(&place);
    let client = Client::greeted(&served);
    place.write("token", "another token of the operator");
    served.node.signal(Signal::SIGHUP);
    assert_eq!(client.close_code(), 1008);

    let mut client = Client::request(&served, HANDSHAKE).0;
    client.write(&frame(BINARY, &hello("another token of the operator")));
    client.payload_of(BINARY);
    served.node.signal(Signal::SIGTERM);
    assert_eq!(client.payload_of(CLOSE), 1001_u16.to_be_bytes());
    assert_eq!(served.node.wait(), Some(0));
}

#[test]
fn a_forwarded_session_needs_a_token() {
    let place = Place::new();
    let served = Served::start(&place, &[]);
    let forwarded = HANDSHAKE.replace("Host:", "X-Forwarded-For: 192.0.2.7\r\nHost:");
    let mut client = Client::request(&served, &forwarded).0;
    client.write(&frame(BINARY, &hello(TOKEN)));
    let answer = String::from_utf8_lossy(&client.payload_of(BINARY)).into_owned();
    assert!(answer.contains("urn:rolecast:unauthorized"), "{answer}");
}

#[test]
fn only_a_worker_of_its_queue_stops_a_feed() {
    let place = Place::new();
    let tokens = format!(
        "[bank]\ntoken = '{TOKEN}'\nhold = ['payments']\n[shop]\ntoken = 'fedcba9876543210'"
    );
    place.write("tokens", &tokens);
    let served = Served::start(&place, &["--http-tokens", "tokens"]);
    let mut worker = Client::greeted(&served);
    worker.call(1, "POST /v1/queues/payments/work");
    let credit = [7, 0, 0, 0, 1, 0, 0, 0, 8, 0, 1, 0, 0, 0, 0, 0, 1];
    worker.write(&frame(BINARY, &credit));
    let feed = worker.text_after("\"feed\":");
    let feed = feed.split(',').next().unwrap();
    let stop = format!("DELETE /v1/feeds/{feed}?after=0");

    let mut other = Client::request(&served, HANDSHAKE).0;
    other.write(&frame(BINARY, &hello("fedcba9876543210")));
    other.call(1, &stop);
    other.text_after("lacks the right to hold payments");
    worker.call(2, &stop);
    worker.text_after("204");
}
