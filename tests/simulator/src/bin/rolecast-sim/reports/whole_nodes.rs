//! Benchmarks with whole nodes: how many datagrams the simulation carries in a second of real time, and how a large payload and small messages share a long path.

use std::time::Duration;

use rolecast::{Channel, Dissemination, Inbox, InboxItem, Limits, Node};
use rolecast_sim::Sim;
use serde::Serialize;
use tokio::time::Instant;

/// What [`bench_quic`] measured.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct QuicBench {
    /// How many nodes there were.
    pub(crate) nodes: usize,
    /// How many messages were multicast.
    pub(crate) messages: u64,
    /// How many datagrams were sent, once all nodes had met.
    pub(crate) datagrams: u64,
    /// Their bytes.
    pub(crate) bytes: u64,
    /// How long that took in virtual time, in microseconds.
    pub(crate) virtual_us: u64,
    /// How long it took in real time, in microseconds.
    pub(crate) wall_us: u64,
    /// Datagrams a second of real time.
    pub(crate) datagrams_per_second: f64,
}

/// Measures whole nodes under load on one thread, for `lasting` of virtual time: each sends 16 KiB to all others fifty times a second, so that most datagrams are full.
///
/// The packet trace is hashed as in every run; nothing else is checked.
///
/// # Panics
/// If the nodes do not meet.
#[must_use]
pub(crate) fn bench_quic(nodes: usize, lasting: Duration) -> QuicBench {
    Sim::run_unchecked(SEED, async |sim| {
        let started = sim.start(nodes).await;
        let channels = hold(&started).await;
        let before = sim.sent();
        let began = sim.now();
        let real = std::time::Instant::now();
        let mut messages = 0;
        while sim.now() - began < lasting {
            for channel in &channels {
                let sent = channel.multicast(vec![7; PAYLOAD_BYTES]).await;
                sent.expect("a node that runs can send");
                messages += 1;
            }
            sim.sleep(PAUSE).await;
        }
        let after = sim.sent();
        let wall = real.elapsed();
        let datagrams = after.0 - before.0;
        QuicBench {
            nodes,
            messages,
            datagrams,
            bytes: after.1 - before.1,
            virtual_us: us(sim.now() - began),
            wall_us: us(wall),
            datagrams_per_second: datagrams as f64 / wall.as_secs_f64().max(1e-9),
        }
    })
}

/// Each node takes up the same role, and takes whatever comes; gives a channel to it from each.
async fn hold(nodes: &[Node]) -> Vec<Channel> {
    for node in nodes {
        let mut inbox = node
            .register(ROLE)
            .await
            .expect("the role is not held here");
        tokio::spawn(async move { while inbox.next().await.is_some() {} });
    }
    let mut channels = Vec::new();
    for node in nodes {
        let channel = node.channel(ROLE).dissemination(Dissemination::BestEffort);
        let holders = channel.wait_for_holders(nodes.len()).await;
        holders.expect("the nodes run");
        channels.push(channel);
    }
    channels
}

fn us(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Any seed works; with this one the network loses nothing.
const SEED: u64 = 1;
/// What the messages are sent to.
const ROLE: &str = "sink";
/// How long each node waits between messages.
const PAUSE: Duration = Duration::from_millis(20);
/// The length of a message.
const PAYLOAD_BYTES: usize = 16 << 10;

/// A path between two nodes, the same in both directions.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct LongPath {
    /// How long a datagram takes.
    pub(crate) latency: Duration,
    /// Its bandwidth.
    pub(crate) bytes_per_s: u64,
    /// The size of its queue; datagrams beyond that are lost.
    pub(crate) queue_bytes: u64,
}

/// What [`bench_long_path`] measured.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct LongPathBench {
    /// Bytes a second of a payload, from its sending until all of it was read.
    pub(crate) bytes_per_s: f64,
    /// Bytes per second of a second payload, which is sent right after the first.
    pub(crate) bytes_per_s_then: f64,
    /// How long the slowest of a hundred small messages took on the idle path.
    pub(crate) alone: Duration,
    /// The 99th percentile of their latency beside the large payloads.
    pub(crate) beside: Duration,
}

/// Sends two large payloads of this length from one node to another over a long path, in virtual time, and a small message every fifty milliseconds before and meanwhile.
///
/// # Panics
/// If the nodes do not meet.
#[must_use]
pub(crate) fn bench_long_path(path: LongPath, bytes: usize) -> LongPathBench {
    Sim::run_unchecked(PATH_SEED, async |sim| {
        sim.lengthen(path.latency, path.bytes_per_s, path.queue_bytes);
        let nodes = [start(&sim).await, start(&sim).await];
        let mut ticks = Ticks::begin(&nodes).await;
        sim.sleep(EVERY * 100).await;
        let alone = ticks.take();
        let mut inbox = nodes[1]
            .register(LARGE)
            .await
            .expect("the role is not held here");
        let channel = nodes[0].channel(LARGE);
        let there = channel.wait_for_holders(1).await;
        there.expect("the nodes run");
        let first = large(&channel, &mut inbox, bytes).await;
        let then = large(&channel, &mut inbox, bytes).await;
        let mut beside = ticks.take();
        beside.sort_unstable();
        let usual = beside.len().saturating_sub(1) * 99 / 100;
        let rate = |took: Duration| bytes as f64 / took.as_secs_f64();
        LongPathBench {
            bytes_per_s: rate(first),
            bytes_per_s_then: rate(then),
            alone: alone.into_iter().max().unwrap_or_default(),
            beside: beside.get(usual).copied().unwrap_or_default(),
        }
    })
}

async fn start(sim: &Sim) -> Node {
    let limits = Limits {
        large_bytes_min: 64 << 10,
        ..Limits::default()
    };
    let node = sim.builder().limits(limits).start().await;
    node.expect("nothing is wrong with how the node was described")
}

/// How long a payload takes from one node to the other.
async fn large(channel: &Channel, inbox: &mut Inbox, bytes: usize) -> Duration {
    let began = Instant::now();
    let reading = async {
        loop {
            match inbox.next().await {
                Some(InboxItem::Large(large)) => {
                    let mut reader = large.into_reader();
                    while let Ok(Some(_)) = reader.chunk().await {}
                    return began.elapsed();
                }
                Some(_) => {}
                None => panic!("the node runs"),
            }
        }
    };
    let sending = async { channel.multicast(vec![7; bytes]).await };
    let (sent, took) = tokio::join!(sending, reading);
    sent.expect("a node that runs can send");
    took
}

/// Small messages from one node to the other, and how long each took.
struct Ticks(tokio::sync::mpsc::UnboundedReceiver<Duration>);

impl Ticks {
    async fn begin(nodes: &[Node; 2]) -> Self {
        let mut inbox = nodes[1]
            .register(SMALL)
            .await
            .expect("the role is not held here");
        let channel = nodes[0].channel(SMALL);
        let there = channel.wait_for_holders(1).await;
        there.expect("the nodes run");
        let began = Instant::now();
        tokio::spawn(async move {
            loop {
                let at = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
                if channel.multicast(at.to_be_bytes().to_vec()).await.is_err() {
                    return;
                }
                tokio::time::sleep(EVERY).await;
            }
        });
        let (took, all) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(item) = inbox.next().await {
                if let InboxItem::Message(message) = item
                    && let Ok(at) = <[u8; 8]>::try_from(&message.payload()[..])
                {
                    let sent = Duration::from_micros(u64::from_be_bytes(at));
                    // The measuring task may have ended.
                    let _ = took.send(began.elapsed().saturating_sub(sent));
                }
            }
        });
        Ticks(all)
    }

    fn take(&mut self) -> Vec<Duration> {
        std::iter::from_fn(|| self.0.try_recv().ok()).collect()
    }
}

/// Any seed works; with this one the network has no loss of its own.
const PATH_SEED: u64 = 1;
const LARGE: &str = "films";
const SMALL: &str = "ticks";
/// How long after one small message the next one follows.
const EVERY: Duration = Duration::from_millis(50);
