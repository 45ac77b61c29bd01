//! A network in memory: packets take a while, may be lost and may be too large, all in tokio's (paused) time.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use quinn_proto::Transmit;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::{DatagramSocket, Received, Socket};

/// How a network treats packets.
#[derive(Clone, Copy)]
pub(crate) struct Weather {
    pub(crate) latency: Duration,
    /// The largest packet, in bytes of UDP payload.
    pub(crate) packet_bytes_max: usize,
    /// One packet in so many is lost; 0 for none.
    pub(crate) lost_one_in: u64,
}

/// A network in memory.
pub(crate) struct Wire(Arc<Mutex<State>>);

struct State {
    weather: Weather,
    start: Instant,
    ports: BTreeMap<SocketAddr, Port>,
    sent: u64,
    calls: u64,
    /// One call in so many finds the socket full; 0 for none.
    refused_one_in: u64,
    /// The last packet that arrives.
    last: u64,
    trace: Vec<Packet>,
}

/// A packet that was sent: when, from where, to where, and how large.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Packet(
    Duration,
    pub(crate) SocketAddr,
    pub(crate) SocketAddr,
    usize,
);

#[derive(Default)]
struct Port {
    /// The packets in flight to this socket, by arrival time and order of sending.
    coming: BTreeMap<(Instant, u64), (SocketAddr, Vec<u8>)>,
    reader: Option<Waker>,
}

impl Wire {
    pub(crate) fn new(weather: Weather) -> Self {
        Wire(Arc::new(Mutex::new(State {
            weather,
            start: Instant::now(),
            ports: BTreeMap::new(),
            sent: 0,
            calls: 0,
            refused_one_in: 0,
            last: u64::MAX,
            trace: Vec::new(),
        })))
    }

    /// A socket with this address.
    pub(crate) fn socket(&self, addr: SocketAddr) -> Socket {
        self.0.lock().unwrap().ports.insert(addr, Port::default());
        Socket::Simulated(Box::new(WireSocket {
            addr,
            state: self.0.clone(),
            arrival: Box::pin(sleep_until(Instant::now())),
        }))
    }

    /// Loses every packet from here on.
    pub(crate) fn cut(&self) {
        self.cut_after(0);
    }

    /// Lets so many more packets through, and loses every one after them.
    pub(crate) fn cut_after(&self, packets: u64) {
        let mut state = self.0.lock().unwrap();
        state.last = state.sent + packets;
    }

    /// Carries packets of at most so many bytes from here on.
    pub(crate) fn narrow(&self, packet_bytes_max: usize) {
        self.0.lock().unwrap().weather.packet_bytes_max = packet_bytes_max;
    }

    pub(crate) fn refuse_one_send_in(&self, calls: u64) {
        self.0.lock().unwrap().refused_one_in = calls;
    }

    /// Every packet that was sent.
    pub(crate) fn trace(&self) -> Vec<Packet> {
        self.0.lock().unwrap().trace.clone()
    }
}

impl State {
    fn send(&mut self, from: SocketAddr, to: SocketAddr, contents: &[u8]) {
        let now = Instant::now();
        self.sent += 1;
        self.trace
            .push(Packet(now - self.start, from, to, contents.len()));
        let weather = self.weather;
        let unlucky = weather.lost_one_in > 0 && self.sent.is_multiple_of(weather.lost_one_in);
        let lost = unlucky || self.sent > self.last;
        if lost || contents.len() > weather.packet_bytes_max {
            return;
        }
        if let Some(port) = self.ports.get_mut(&to) {
            let due = (now + weather.latency, self.sent);
            port.coming.insert(due, (from, contents.to_vec()));
            if let Some(reader) = port.reader.take() {
                reader.wake();
            }
        }
    }
}

struct WireSocket {
    addr: SocketAddr,
    state: Arc<Mutex<State>>,
    arrival: Pin<Box<Sleep>>,
}

impl DatagramSocket for WireSocket {
    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn try_send(&mut self, transmit: &Transmit, contents: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock().unwrap();
        state.calls += 1;
        if state.refused_one_in > 0 && state.calls.is_multiple_of(state.refused_one_in) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        state.send(self.addr, transmit.destination, contents);
        Ok(())
    }

    fn poll_recv(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut Vec<Received>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.state.lock().unwrap();
        let port = state.ports.entry(self.addr).or_default();
        port.reader = Some(cx.waker().clone());
        let Some(first) = port.coming.first_entry() else {
            return Poll::Pending;
        };
        let (due, _) = *first.key();
        if due > Instant::now() {
            self.arrival.as_mut().reset(due);
            ready!(self.arrival.as_mut().poll(cx));
        }
        let (from, contents) = first.remove();
        into.push(Received {
            from,
            to: None,
            ecn: None,
            packet_bytes: contents.len(),
            contents: contents[..].into(),
        });
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for WireSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WireSocket({})", self.addr)
    }
}
