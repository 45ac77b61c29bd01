//! The open connections, and each client's last request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::header::{HeaderName, USER_AGENT};
use hyper::http::request::Parts;
use rolecast::internal::Mutex;

use crate::describe::mesh::{ConnectedProgram, Connection};
use crate::describe::unix_ms;
use crate::frames::exchange::Exchange;

/// Client-supplied strings are truncated to this length.
const TEXT_BYTES_MAX: usize = 300;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

#[derive(Default)]
pub(crate) struct Clients(Mutex<Open>);

#[derive(Default)]
struct Open {
    last_number: u64,
    by_number: BTreeMap<u64, Arc<Mutex<Client>>>,
}

/// The strings are copied into reused buffers: slices of a request would pin the connection's buffer.
struct Client {
    address: SocketAddr,
    since_ms: u64,
    requests: u64,
    last_request: Vec<u8>,
    agent: Vec<u8>,
    forwarded_for: Vec<u8>,
    program: Option<Program>,
}

/// A client that speaks the client protocol.
struct Program {
    name: Option<String>,
    transport: &'static str,
    calls: BTreeMap<u32, Arc<Exchange>>,
    /// The calls of workers that take no more jobs, and may still run some.
    draining: Vec<Arc<Exchange>>,
}

/// Lists a connection until it is dropped.
pub(crate) struct ClientEntry<'a> {
    clients: &'a Clients,
    number: u64,
    client: Arc<Mutex<Client>>,
}

impl Clients {
    pub(crate) fn add(&self, address: SocketAddr) -> ClientEntry<'_> {
        let client = Arc::new(Mutex::new(Client {
            address,
            since_ms: unix_ms(),
            requests: 0,
            last_request: Vec::new(),
            agent: Vec::new(),
            forwarded_for: Vec::new(),
            program: None,
        }));
        let mut open = self.0.lock();
        open.last_number += 1;
        let number = open.last_number;
        open.by_number.insert(number, Arc::clone(&client));
        ClientEntry {
            clients: self,
            number,
            client,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().by_number.len()
    }

    pub(crate) fn describe(&self) -> Vec<Connection> {
        let all: Vec<_> = self.0.lock().by_number.values().cloned().collect();
        let text =
            |bytes: &[u8]| (!bytes.is_empty()).then(|| String::from_utf8_lossy(bytes).into_owned());
        let describe = |client: &Arc<Mutex<Client>>| {
            let client = client.lock();
            Connection {
                address: client.address.to_string(),
                forwarded_for: text(&client.forwarded_for),
                agent: text(&client.agent),
                since_ms: client.since_ms,
                requests: client.requests,
                last_request: text(&client.last_request),
                program: client.program.as_ref().map(Program::describe),
            }
        };
        all.iter().map(describe).collect()
    }
}

impl Program {
    fn describe(&self) -> ConnectedProgram {
        let mut program = ConnectedProgram {
            name: self.name.clone(),
            transport: self.transport,
            ..ConnectedProgram::default()
        };
        let draining = self.draining.iter().filter(|call| call.has_jobs());
        for call in self.calls.values().chain(draining) {
            call.describe(&mut program);
        }
        program
    }
}

impl ClientEntry<'_> {
    pub(crate) fn begin_program(
        &self,
        name: Option<String>,
        agent: Option<&str>,
        transport: &'static str,
    ) {
        let mut client = self.client.lock();
        if let Some(agent) = agent {
            overwrite(&mut client.agent, &[agent.as_bytes()]);
        }
        client.program = Some(Program {
            name,
            transport,
            calls: BTreeMap::new(),
            draining: Vec::new(),
        });
    }

    pub(crate) fn end_program(&self) {
        self.client.lock().program = None;
    }

    /// Records a call of its program, whose first frame has this content.
    pub(crate) fn begin_call(&self, exchange: &Arc<Exchange>, content: &[u8]) {
        let line = content.split(|byte| *byte == b'\n').next();
        let mut client = self.client.lock();
        client.requests += 1;
        overwrite(&mut client.last_request, line.as_slice());
        if let Some(program) = &mut client.program {
            program.calls.insert(exchange.id, Arc::clone(exchange));
        }
    }

    pub(crate) fn end_call(&self, id: u32) {
        if let Some(program) = &mut self.client.lock().program
            && let Some(call) = program.calls.remove(&id)
            && call.has_jobs()
        {
            program.draining.retain(|earlier| earlier.has_jobs());
            // A worker's jobs outlast its call, and are listed until they end.
            program.draining.push(call);
        }
    }

    pub(crate) fn record(&self, parts: &Parts) {
        let header = |name| {
            parts
                .headers
                .get(name)
                .map_or(&[][..], |value| value.as_bytes())
        };
        let target = parts.uri.path_and_query().map_or("", |path| path.as_str());
        let request = [parts.method.as_str(), " ", target].map(str::as_bytes);
        let mut client = self.client.lock();
        client.requests += 1;
        overwrite(&mut client.last_request, &request);
        overwrite(&mut client.agent, &[header(USER_AGENT)]);
        overwrite(&mut client.forwarded_for, &[header(FORWARDED_FOR)]);
    }
}

impl Drop for ClientEntry<'_> {
    fn drop(&mut self) {
        self.clients.0.lock().by_number.remove(&self.number);
    }
}

fn overwrite(text: &mut Vec<u8>, pieces: &[&[u8]]) {
    text.clear();
    for piece in pieces {
        text.extend_from_slice(&piece[..piece.len().min(TEXT_BYTES_MAX - text.len())]);
    }
}
