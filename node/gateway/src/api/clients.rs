//! The open connections, and each client's last request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hyper::header::{HeaderName, USER_AGENT};
use hyper::http::request::Parts;

use crate::describe::mesh::Connection;
use crate::describe::unix_ms;

/// Client-supplied strings are truncated to this length.
const TEXT_BYTES_MAX: usize = 300;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    last_number: u64,
    by_number: BTreeMap<u64, Arc<Mutex<Client>>>,
}

/// The strings are copied into reused buffers: slices of a request would pin the connection's buffer.
#[derive(Debug)]
struct Client {
    address: SocketAddr,
    since_ms: u64,
    requests: u64,
    last_request: Vec<u8>,
    agent: Vec<u8>,
    forwarded_for: Vec<u8>,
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
        }));
        let mut open = lock(&self.0);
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
        lock(&self.0).by_number.len()
    }

    pub(crate) fn describe(&self) -> Vec<Connection> {
        let all: Vec<_> = lock(&self.0).by_number.values().cloned().collect();
        let text =
            |bytes: &[u8]| (!bytes.is_empty()).then(|| String::from_utf8_lossy(bytes).into_owned());
        let describe = |client: &Arc<Mutex<Client>>| {
            let client = lock(client);
            Connection {
                address: client.address.to_string(),
                forwarded_for: text(&client.forwarded_for),
                agent: text(&client.agent),
                since_ms: client.since_ms,
                requests: client.requests,
                last_request: text(&client.last_request),
            }
        };
        all.iter().map(describe).collect()
    }
}

impl ClientEntry<'_> {
    pub(crate) fn record(&self, parts: &Parts) {
        let header = |name| {
            parts
                .headers
                .get(name)
                .map_or(&[][..], |value| value.as_bytes())
        };
        let target = parts.uri.path_and_query().map_or("", |path| path.as_str());
        let request = [parts.method.as_str(), " ", target].map(str::as_bytes);
        let mut client = lock(&self.client);
        client.requests += 1;
        overwrite(&mut client.last_request, &request);
        overwrite(&mut client.agent, &[header(USER_AGENT)]);
        overwrite(&mut client.forwarded_for, &[header(FORWARDED_FOR)]);
    }
}

impl Drop for ClientEntry<'_> {
    fn drop(&mut self) {
        lock(&self.clients.0).by_number.remove(&self.number);
    }
}

fn overwrite(text: &mut Vec<u8>, pieces: &[&[u8]]) {
    text.clear();
    for piece in pieces {
        text.extend_from_slice(&piece[..piece.len().min(TEXT_BYTES_MAX - text.len())]);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic while a lock is held leaves its data well-formed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
