//! A UDP network in memory, in tokio's (paused) time.
//!
//! A datagram passes the active rules one after another. If it survives, it is in flight for the latency of its path and arrives in the receive buffer of a socket.
//! Everything random is drawn from the seed: the latency and the jitter of each directed path from a stream of its own, and the draws of each rule from another, so that a rule that is taken out changes nothing but what it did.
//! The runtime's clock moves in whole milliseconds, and so do arrivals; within a millisecond datagrams arrive in the order of their exact times.
//!
//! No byte of a datagram decides what becomes of it: TLS draws its secrets from the operating system, so that the bytes differ from run to run, while lengths and times do not.

pub(crate) mod rule;
mod strays;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future as _;
use std::hash::Hasher as _;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use quinn_proto::{EcnCodepoint, Transmit};
use rolecast::simulation::{DatagramSocket, Received};
use rolecast_membership::Time;
use siphasher::sip::SipHasher13;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

use self::rule::{Fate, Rule, RuleId, Ruling};
use self::strays::Names;
use crate::random::{Purpose, Stream};

/// The place of a node in the mesh, from 0; whatever process runs there has this number.
pub type Slot = u16;

/// A directed path: from the first place to the second.
pub type Edge = (Slot, Slot);

/// A network in memory; cheap to clone.
#[derive(Clone, Debug)]
pub struct Network(Arc<Mutex<State>>);

/// How long datagrams take when nothing is broken.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The shortest and the longest latency; each directed path has its own.
    pub latency_us: (u64, u64),
    /// By how much a datagram may be later than that.
    pub jitter_us: u64,
}

#[derive(Debug)]
struct State {
    seed: u64,
    shape: Shape,
    start: Instant,
    /// The runtime of the courier, whose clock is the network's.
    runtime: Handle,
    ports: BTreeMap<SocketAddr, Port>,
    paths: BTreeMap<Edge, Path>,
    rules: BTreeMap<RuleId, Rule>,
    /// The datagrams in flight, by the millisecond in which they arrive.
    sky: BTreeMap<u64, Vec<Flight>>,
    /// The waker of the courier, the task that delivers datagrams, once it runs.
    courier: Option<Waker>,
    /// The millisecond for which the courier is set, if it is.
    alarm: Option<u64>,
    launched: u64,
    luck: Luck,
    trace: PacketTrace,
}

/// Counts of lost and duplicated datagrams.
#[derive(Clone, Copy, Debug, Default)]
pub struct Luck {
    /// How many were lost.
    pub lost: u64,
    /// How many arrived twice.
    pub doubled: u64,
}

/// A socket's end of the network.
#[derive(Debug, Default)]
struct Port {
    arrived: VecDeque<Datagram>,
    arrived_bytes: usize,
    reader: Option<Waker>,
    names: Names,
}

/// A directed path.
#[derive(Debug)]
struct Path {
    latency_us: u64,
    stream: Stream,
    /// When what was sent last arrives: a path keeps the order, or QUIC would take most of it for lost.
    last_us: u64,
    /// How many bytes it has carried.
    bytes: u64,
}

/// A datagram in flight.
#[derive(Debug)]
struct Flight {
    due_us: u64,
    number: u64,
    to: SocketAddr,
    datagram: Datagram,
}

/// A datagram.
#[derive(Clone, Debug)]
pub(crate) struct Datagram {
    pub(crate) from: SocketAddr,
    pub(crate) ecn: Option<EcnCodepoint>,
    pub(crate) bytes: Bytes,
}

impl Network {
    /// A network on which everything works, and the task that carries its datagrams.
    pub fn start(seed: u64, shape: Shape) -> Self {
        let state = State {
            seed,
            shape,
            start: Instant::now(),
            runtime: Handle::current(),
            ports: BTreeMap::new(),
            paths: BTreeMap::new(),
            rules: BTreeMap::new(),
            sky: BTreeMap::new(),
            courier: None,
            alarm: None,
            launched: 0,
            luck: Luck::default(),
            trace: PacketTrace::default(),
        };
        let network = Network(Arc::new(Mutex::new(state)));
        tokio::spawn(network.clone().carry());
        network
    }

    /// The time since the network started.
    pub fn now(&self) -> Time {
        self.state().now()
    }

    /// When the network started, on the runtime's clock.
    pub fn started(&self) -> Instant {
        self.state().start
    }

    /// The runtime in which the network was started.
    pub(crate) fn runtime(&self) -> Handle {
        self.state().runtime.clone()
    }

    /// Opens a port; what arrives at an address without one is lost.
    pub(crate) fn open(&self, addr: SocketAddr) {
        self.state().ports.insert(addr, Port::default());
    }

    /// Closes a port, with everything that has arrived there.
    pub fn close(&self, addr: SocketAddr) {
        self.state().ports.remove(&addr);
    }

    /// Changes the shape of the paths that have not been used yet.
    pub(crate) fn reshape(&self, shape: Shape) {
        self.state().shape = shape;
    }

    /// Puts a rule in force.
    pub fn impose(&self, id: RuleId, rule: Rule) {
        self.state().rules.insert(id, rule);
    }

    /// Lifts a rule and releases the datagrams that it held. Returns whether it ever had an effect.
    pub fn lift(&self, id: RuleId) -> bool {
        let mut state = self.state();
        let Some(rule) = state.rules.remove(&id) else {
            return false;
        };
        let effect = rule.had_effect();
        // What is sent from here on does not wait for what was held up.
        let paths = state.paths.iter_mut();
        for (_, path) in paths.filter(|(edge, _)| rule.concerns(**edge)) {
            path.last_us = 0;
        }
        for (to, datagram) in rule.into_held() {
            state.launch(to, datagram, Fate::default());
        }
        wake(state.courier_if_late());
        effect
    }

    /// Whether a rule that is in force ever had an effect.
    pub fn had_effect(&self, id: RuleId) -> bool {
        self.state().rules.get(&id).is_some_and(Rule::had_effect)
    }

    /// How many datagrams were lost, and how many arrived twice.
    pub fn luck(&self) -> Luck {
        self.state().luck
    }

    /// What was sent so far.
    pub fn trace(&self) -> PacketTrace {
        self.state().trace
    }

    /// The bytes that the network has carried from a place, by destination.
    pub(crate) fn sent_by(&self, from: Slot) -> BTreeMap<usize, u64> {
        let state = self.state();
        let paths = state.paths.range((from, 0)..=(from, Slot::MAX));
        paths
            .map(|(edge, path)| (edge.1.into(), path.bytes))
            .collect()
    }

    /// Sends datagrams of `segment` bytes each.
    pub(crate) fn send(
        &self,
        from: SocketAddr,
        to: SocketAddr,
        ecn: Option<EcnCodepoint>,
        contents: &[u8],
        segment: usize,
    ) {
        let mut state = self.state();
        let Some(port) = state.ports.get_mut(&from) else {
            return;
        };
        port.names.note(contents);
        let mut rest = Bytes::copy_from_slice(contents);
        while !rest.is_empty() {
            let bytes = rest.split_to(segment.min(rest.len()));
            state.send(to, Datagram { from, ecn, bytes });
        }
        let courier = state.courier_if_late();
        drop(state);
        wake(courier);
    }

    /// Hands over what has arrived at a port: `take` gets one datagram after another until it wants no more.
    pub(crate) fn poll_receive(
        &self,
        cx: &Context<'_>,
        addr: SocketAddr,
        mut take: impl FnMut(&Datagram) -> bool,
    ) -> Poll<()> {
        let mut state = self.state();
        let Some(port) = state.ports.get_mut(&addr) else {
            return Poll::Pending;
        };
        let mut any = false;
        while let Some(first) = port.arrived.front()
            && take(first)
        {
            port.arrived_bytes -= first.bytes.len();
            port.arrived.pop_front();
            any = true;
        }
        if any {
            return Poll::Ready(());
        }
        match &mut port.reader {
            Some(reader) => reader.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Delivers datagrams for as long as another handle to the network exists.
    async fn carry(self) {
        let start = self.started();
        let mut alarm = Box::pin(sleep_until(start));
        let carrying = std::future::poll_fn(move |cx| {
            loop {
                let mut state = self.state();
                let readers = state.land();
                let next = state.sky.first_key_value().map(|(&tick, _)| tick);
                state.alarm = next;
                match &mut state.courier {
                    Some(courier) => courier.clone_from(cx.waker()),
                    none => *none = Some(cx.waker().clone()),
                }
                drop(state);
                readers.into_iter().for_each(Waker::wake);
                let Some(tick) = next else {
                    return Poll::<()>::Pending;
                };
                alarm.as_mut().reset(start + Duration::from_millis(tick));
                if alarm.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }
            }
        });
        carrying.await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Whatever panicked while it held the lock left lists that are still well-formed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn now(&self) -> Time {
        let _context = self.runtime.enter();
        Time::ZERO + self.start.elapsed()
    }

    fn send(&mut self, to: SocketAddr, datagram: Datagram) {
        let now = self.now();
        self.trace
            .note(now, datagram.from, to, datagram.bytes.len());
        if datagram.bytes.len() > DATAGRAM_BYTES_MAX {
            return;
        }
        let edge = (slot_of(datagram.from), slot_of(to));
        let mut fate = Fate::default();
        for rule in self.rules.values_mut().filter(|rule| rule.concerns(edge)) {
            match rule.judge(now, edge, to, &datagram, &mut fate) {
                Ruling::Pass => {}
                Ruling::Lost => {
                    self.luck.lost += 1;
                    return;
                }
                Ruling::Held => return,
            }
        }
        self.launch(to, datagram, fate);
    }

    /// Puts a datagram in flight, with the delays and the damage that the rules decided on.
    fn launch(&mut self, to: SocketAddr, datagram: Datagram, fate: Fate) {
        let now_us = self.now().as_micros();
        let datagram = Datagram {
            bytes: fate.mangled.unwrap_or(datagram.bytes),
            ..datagram
        };
        let edge = (slot_of(datagram.from), slot_of(to));
        self.luck.doubled += u64::from(fate.copies > 0);
        for copy in 0..=u64::from(fate.copies) {
            let due_us = self.arrival_us(edge, now_us + fate.extra_us, datagram.bytes.len())
                + fate.late_us
                + copy;
            self.launched += 1;
            let flight = Flight {
                due_us,
                number: self.launched,
                to,
                datagram: datagram.clone(),
            };
            let tick = due_us.div_ceil(1_000);
            self.sky.entry(tick).or_default().push(flight);
        }
    }

    /// The courier, if it would come too late for what arrives next.
    fn courier_if_late(&self) -> Option<Waker> {
        let (&next, _) = self.sky.first_key_value()?;
        let late = self.alarm.is_none_or(|alarm| next < alarm);
        late.then(|| self.courier.clone()).flatten()
    }

    /// When so many bytes arrive that are sent at this time.
    fn arrival_us(&mut self, edge: Edge, sent_us: u64, bytes: usize) -> u64 {
        let seed = self.seed;
        let shape = self.shape;
        let path = self.paths.entry(edge).or_insert_with(|| {
            let place = u64::from(edge.0) << 16 | u64::from(edge.1);
            let mut stream = Stream::new(seed, Purpose::Path, place);
            let (low, high) = shape.latency_us;
            Path {
                latency_us: stream.between(low, high),
                stream,
                last_us: 0,
                bytes: 0,
            }
        });
        let jitter_us = match shape.jitter_us {
            0 => 0,
            most => path.stream.between(0, most),
        };
        path.bytes += bytes as u64;
        path.last_us = path.last_us.max(sent_us + path.latency_us + jitter_us);
        path.last_us
    }

    /// Delivers every datagram that is due, and returns the wakers of the receiving sockets.
    fn land(&mut self) -> Vec<Waker> {
        let now_ms = self.now().as_micros() / 1_000;
        let mut readers = Vec::new();
        while let Some(first) = self.sky.first_entry()
            && *first.key() <= now_ms
        {
            let mut landed = first.remove();
            landed.sort_unstable_by_key(|flight| (flight.due_us, flight.number));
            for flight in landed {
                let Some(port) = self.ports.get_mut(&flight.to) else {
                    continue;
                };
                if !port.names.concern(&flight.datagram.bytes) {
                    continue;
                }
                let bytes = flight.datagram.bytes.len();
                if port.arrived_bytes + bytes <= RECEIVE_BUFFER_BYTES {
                    port.arrived_bytes += bytes;
                    port.arrived.push_back(flight.datagram);
                    readers.extend(port.reader.take());
                }
            }
        }
        readers
    }
}

fn wake(courier: Option<Waker>) {
    if let Some(courier) = courier {
        courier.wake();
    }
}

/// The address of a process at this place; each generation has a port of its own.
pub fn address(slot: Slot, generation: u16) -> SocketAddr {
    let [high, low] = slot.to_be_bytes();
    let ip = IpAddr::V4(Ipv4Addr::new(10, 0, high, low));
    SocketAddr::new(ip, 7_400 + generation)
}

/// The place that has this address, which is in its last two bytes.
pub(crate) fn slot_of(addr: SocketAddr) -> Slot {
    match addr.ip() {
        IpAddr::V4(ip) => {
            let [_, _, high, low] = ip.octets();
            Slot::from_be_bytes([high, low])
        }
        IpAddr::V6(_) => Slot::MAX,
    }
}

/// The longest datagram that arrives: what an Ethernet carries, without the headers of IP and UDP.
const DATAGRAM_BYTES_MAX: usize = 1_472;
/// What a socket holds before datagrams are lost: what the transport asks of the operating system.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// Every datagram that was sent, as a hash, and how many there were.
#[derive(Clone, Copy, Debug)]
pub struct PacketTrace {
    hasher: SipHasher13,
    /// How many datagrams were sent.
    pub datagrams: u64,
    /// Their bytes together.
    pub bytes: u64,
}

impl Default for PacketTrace {
    fn default() -> Self {
        // The keys are fixed: a hash means the same on every machine and in every run.
        PacketTrace {
            hasher: SipHasher13::new_with_keys(0x5041_434b, 0x4554_5300),
            datagrams: 0,
            bytes: 0,
        }
    }
}

impl PacketTrace {
    /// Chains one datagram.
    pub(crate) fn note(&mut self, now: Time, from: SocketAddr, to: SocketAddr, bytes: usize) {
        self.datagrams += 1;
        self.bytes += bytes as u64;
        let ports = u64::from(from.port()) << 16 | u64::from(to.port());
        self.hasher.write_u64(now.as_micros());
        self.hasher.write_u64(host(from) << 32 | host(to));
        self.hasher.write_u64(ports << 32 | bytes as u64);
    }

    /// The hash over all of them.
    pub fn hash(&self) -> u64 {
        self.hasher.finish()
    }
}

fn host(addr: SocketAddr) -> u64 {
    match addr.ip() {
        IpAddr::V4(ip) => u64::from(ip.to_bits()),
        IpAddr::V6(_) => u64::from(u32::MAX),
    }
}

/// A socket on the simulated network.
#[derive(Debug)]
pub(crate) struct Socket {
    addr: SocketAddr,
    network: Network,
}

impl Socket {
    /// Opens a socket with this address.
    pub(crate) fn open(network: &Network, addr: SocketAddr) -> Self {
        network.open(addr);
        Socket {
            addr,
            network: network.clone(),
        }
    }
}

impl DatagramSocket for Socket {
    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn poll_recv(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut Vec<Received>,
    ) -> Poll<io::Result<()>> {
        let most = into.len() + READ_MAX;
        let received = self.network.poll_receive(cx, self.addr, |datagram| {
            let has_room = into.len() < most;
            if has_room {
                into.push(Received {
                    from: datagram.from,
                    to: None,
                    ecn: datagram.ecn,
                    packet_bytes: datagram.bytes.len(),
                    contents: datagram.bytes[..].into(),
                });
            }
            has_room
        });
        received.map(Ok)
    }

    fn try_send(&mut self, transmit: &Transmit, contents: &[u8]) -> io::Result<()> {
        let segment = transmit.segment_size.unwrap_or(contents.len());
        let to = transmit.destination;
        (self.network).send(self.addr, to, transmit.ecn, contents, segment);
        Ok(())
    }

    fn segments_max(&self) -> usize {
        SEGMENTS_MAX
    }
}

/// So many datagrams go out at once, as with segmentation offload on Linux.
const SEGMENTS_MAX: usize = 64;
/// The most datagrams of one read.
const READ_MAX: usize = 32;
