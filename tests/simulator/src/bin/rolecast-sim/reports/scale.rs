//! `report scale`: large meshes of whole nodes, with real QUIC and TLS.
//!
//! All figures but the memory are counts or virtual times, which do not depend on the machine.

mod recovery;

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rolecast::{Channel, InboxItem, MeshEvent, Node, NodeBuilder, NodeId};
use rolecast_sim::{Sim, secs};
use tokio::task::JoinSet;

use super::{Figure, Goal, Printer};

/// How large the meshes are.
struct Extent {
    /// The sizes of the meshes at rest, in ascending order. The last one goes through the faults too.
    sizes: &'static [usize],
    machines: usize,
    /// The attached holders on each machine.
    holders: usize,
    /// How many meshes lose most of their nodes.
    seeds: u64,
}

impl Extent {
    /// The daemons come first, and the sender last.
    fn holder_places(&self) -> Range<usize> {
        self.machines..self.machines * (1 + self.holders)
    }
}

const FULL: Extent = Extent {
    sizes: &[30, 100, 300],
    machines: 20,
    holders: 50,
    seeds: 50,
};

const SHORT: Extent = Extent {
    sizes: &[12, 24],
    machines: 3,
    holders: 10,
    seeds: 3,
};

/// The most nodes that link to each other.
pub(crate) fn nodes_max(is_short: bool) -> u16 {
    let sizes = if is_short { SHORT.sizes } else { FULL.sizes };
    u16::try_from(sizes[sizes.len() - 1]).unwrap_or(u16::MAX)
}

/// Prints all tables. Memory comes first, because the allocator keeps what a larger mesh has freed.
pub(crate) fn print(printer: &mut Printer, is_short: bool) -> io::Result<()> {
    let extent = if is_short { SHORT } else { FULL };
    let empty_kb = resident_kb();
    let mut smallest = None;
    for &size in extent.sizes {
        Sim::run_unchecked(SEED, async |sim| {
            let began = sim.now();
            let mut mesh = Mesh::start(&sim, size).await;
            let took = mesh.converge(began).await;
            mesh.print(printer, "start at once", took, 0).await?;
            let rest = mesh.at_rest(empty_kb).await;
            rest.print(printer, smallest.get_or_insert(rest))?;
            if Some(&size) == extent.sizes.last() {
                mesh.go_through_faults(printer).await?;
            }
            io::Result::Ok(())
        })?;
    }
    print_mass_failure(printer, extent.seeds)?;
    Sim::run_unchecked(SEED, async |sim| {
        print_fan_out(&sim, printer, &extent).await
    })?;
    // Enough members for rationed repair, and too few for the other rules of a large mesh.
    let extent = Extent {
        machines: extent.machines.min(5),
        holders: extent.holders.clamp(15, 20),
        ..extent
    };
    Sim::run_unchecked(SEED, async |sim| {
        recovery::print(&sim, printer, &extent).await
    })
}

/// Full nodes, each of which holds [`ROLE`].
struct Mesh {
    sim: Sim,
    /// The nodes that run, by place.
    nodes: Vec<Node>,
    /// How many the mesh had at first.
    size: usize,
    seeds: Vec<SocketAddr>,
    /// How many messages all inboxes have got.
    delivered: Arc<AtomicUsize>,
    /// How often a node was told that it had been declared down.
    renewed: Arc<AtomicUsize>,
}

impl Mesh {
    /// Starts all nodes at the same instant, with the first three as seeds.
    async fn start(sim: &Sim, size: usize) -> Self {
        sim.omit_seeds();
        let mut mesh = Mesh {
            sim: sim.clone(),
            nodes: Vec::new(),
            size,
            seeds: Vec::new(),
            delivered: Arc::default(),
            renewed: Arc::default(),
        };
        for place in 0..size {
            let node = mesh.start_node(place, sim.builder()).await;
            mesh.seeds.extend((place < 3).then(|| node.addr()));
            mesh.nodes.push(node);
        }
        mesh
    }

    async fn start_node(&self, place: usize, builder: NodeBuilder) -> Node {
        let node = start(builder.seeds(self.seeds.clone())).await;
        let mut inbox = node.register(ROLE).await.expect("the role is not held");
        let delivered = Arc::clone(&self.delivered);
        self.sim.spawn(place, async move {
            while let Some(item) = inbox.next().await {
                if matches!(item, InboxItem::Message(_)) {
                    delivered.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let mut events = node.watch();
        let renewed = Arc::clone(&self.renewed);
        self.sim.spawn(place, async move {
            while let Some(event) = events.next().await {
                if matches!(event, MeshEvent::Renewed(_)) {
                    renewed.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        node
    }

    /// Waits until every node sees exactly the nodes that run, and returns the time since `began`.
    async fn converge(&self, began: Duration) -> Duration {
        see_each_other(&self.sim, &self.nodes).await;
        self.sim.now() - began
    }

    /// Prints how long a phase took and how many nodes it got declared down wrongly, and checks that a multicast then reaches every node.
    async fn print(
        &self,
        printer: &mut Printer,
        phase: &str,
        took: Duration,
        renewed_max: usize,
    ) -> io::Result<()> {
        let name = |what| format!("{} nodes, {phase}: {what}", self.size);
        let count = self.nodes.len();
        let figure = |what, value, unit| Figure::new(name(what), count as u64, value, unit);
        printer.print(&figure("until all agree", took.as_secs_f64(), "s"))?;
        // Late false alarms count too.
        self.sim.sleep(secs(10)).await;
        let sent = self.nodes[0].channel(ROLE).multicast("to all").await;
        let receipt = sent.expect("the role has holders");
        receipt.acked().await.expect("the sender runs");
        let renewed = self.renewed.swap(0, Ordering::Relaxed) as f64;
        let renewed = figure("rejoined", renewed, "nodes");
        printer.print(&renewed.with(Goal::AtMost(renewed_max as f64)))?;
        let reached = self.delivered.swap(0, Ordering::Relaxed) as f64;
        let reached = figure("a multicast reaches", reached, "nodes");
        printer.print(&reached.with(Goal::AtLeast(count as f64)))
    }

    async fn at_rest(&self, empty_kb: Option<f64>) -> Rest {
        self.sim.sleep(secs(15)).await;
        let before = self.sim.sent();
        self.sim.sleep(RESTING).await;
        let after = self.sim.sent();
        let nodes = self.nodes.len() as f64;
        let each_second = |count: u64| count as f64 / nodes / RESTING.as_secs_f64();
        let used_kb = resident_kb().zip(empty_kb).map(|(all, empty)| all - empty);
        Rest {
            nodes: self.nodes.len(),
            packets: each_second(after.0 - before.0),
            bytes: each_second(after.1 - before.1),
            memory_kb: used_kb.map(|used_kb| used_kb / nodes),
        }
    }

    async fn go_through_faults(&mut self, printer: &mut Printer) -> io::Result<()> {
        let sim = self.sim.clone();
        let half = self.size / 2;
        let began = sim.now();
        sim.partition(0..half, half..self.size);
        see_each_other(&sim, &self.nodes[..half]).await;
        see_each_other(&sim, &self.nodes[half..]).await;
        let name = format!("{} nodes, split in halves: until all agree", self.size);
        let took = (sim.now() - began).as_secs_f64();
        printer.print(&Figure::new(name, self.size as u64, took, "s"))?;
        sim.sleep(secs(10)).await;
        sim.heal();
        let took = self.converge(sim.now()).await;
        self.print(printer, "halves meet", took, half).await?;

        let began = sim.now();
        let places = Vec::from_iter(0..self.size);
        for tenth in places.chunks(self.size.div_ceil(10)) {
            self.restart(tenth).await;
        }
        let took = self.converge(began).await;
        self.print(printer, "rolling restart", took, 0).await?;

        let left = self.size - self.size / 3;
        (left..self.size).for_each(|place| sim.crash(place));
        self.nodes.truncate(left);
        let took = self.converge(sim.now()).await;
        self.print(printer, "a third killed", took, 0).await
    }

    /// Stops these nodes together and starts them again, and waits until they see all others.
    async fn restart(&mut self, places: &[usize]) {
        let mut stopping = JoinSet::new();
        for &place in places {
            let node = self.nodes[place].clone();
            stopping.spawn(async move { node.shutdown().await });
        }
        stopping.join_all().await;
        for &place in places {
            self.nodes[place] = self.start_node(place, self.sim.builder_at(place)).await;
        }
        for &place in places {
            see_all(&self.sim, &self.nodes[place], &self.nodes).await;
        }
    }
}

/// What one node of an idle mesh costs.
#[derive(Clone, Copy)]
struct Rest {
    nodes: usize,
    /// Sent in a second, as are the bytes. Those count the payloads of UDP.
    packets: f64,
    bytes: f64,
    /// `None` where the operating system does not say.
    memory_kb: Option<f64>,
}

impl Rest {
    /// Each cost may be that of the smallest mesh, grown with the number of other members.
    fn print(&self, printer: &mut Printer, smallest: &Rest) -> io::Result<()> {
        let growth = (self.nodes - 1) as f64 / (smallest.nodes - 1) as f64;
        let memory = self.memory_kb.zip(smallest.memory_kb);
        for (what, values, unit) in [
            ("packets", Some((self.packets, smallest.packets)), "/s"),
            ("bytes", Some((self.bytes, smallest.bytes)), "B/s"),
            ("memory", memory, "kB"),
        ] {
            let Some((value, least)) = values else {
                continue;
            };
            let name = format!("{} nodes, at rest: a node's {what}", self.nodes);
            let mut figure = Figure::new(name, self.nodes as u64, value, unit);
            if self.nodes > smallest.nodes {
                figure = figure.with(Goal::AtMost((least * growth).ceil()));
            }
            printer.print(&figure)?;
        }
        Ok(())
    }
}

/// Kills 12 of 15 nodes, on the networks that the seeds draw.
fn print_mass_failure(printer: &mut Printer, seeds: u64) -> io::Result<()> {
    let measure = async |sim: Sim| {
        let nodes = sim.start(15).await;
        let phase = Duration::from_millis(sim.below(1_000) as u64);
        sim.sleep(secs(10) + phase).await;
        let began = sim.now();
        (3..15).for_each(|place| sim.crash(place));
        see_each_other(&sim, &nodes[..3]).await;
        (sim.now() - began).as_secs_f64()
    };
    let mut times = Vec::from_iter((0..seeds).map(|seed| Sim::run_unchecked(seed, measure)));
    times.sort_by(f64::total_cmp);
    for (what, index) in [("median", times.len() / 2), ("longest", times.len() - 1)] {
        let name = format!("12 of 15 killed: until known, {what}");
        let figure = Figure::new(name, seeds, times[index], "s");
        printer.print(&figure.with(Goal::AtMost(10.0)))?;
    }
    Ok(())
}

/// A node joins a mesh of daemons, and multicasts to all their processes as soon as it knows them.
async fn print_fan_out(sim: &Sim, printer: &mut Printer, extent: &Extent) -> io::Result<()> {
    let machines = extent.machines;
    let holders = machines * extent.holders;
    let delivered = Arc::default();
    let nodes = start_machines(sim, extent, &delivered).await;
    // The news of the start ends.
    sim.sleep(secs(40)).await;
    let sender = start(sim.builder().seeds([nodes[0].addr()])).await;
    let channel = sender.channel(ROLE);
    let known = channel.wait_for_holders(holders).await;
    known.expect("the sender runs");
    let multicast = async |bytes: usize| {
        let before: u64 = sim.sent_by(nodes.len()).values().sum();
        let sent = channel.multicast(vec![7; bytes]).await;
        let receipt = sent.expect("the role has holders");
        let outcome = receipt.acked().await.expect("the sender runs");
        assert!(outcome.is_complete() && receipt.holders() == holders);
        let after: u64 = sim.sent_by(nodes.len()).values().sum();
        (after - before) as f64 / machines as f64
    };
    let began = sim.now();
    multicast(100).await;
    let first = (sim.now() - began).as_secs_f64();
    sim.sleep(Duration::from_millis(300)).await;
    let small = multicast(100).await;
    let copies = multicast(MESSAGE_BYTES).await / MESSAGE_BYTES as f64;
    let large_copies = multicast(LARGE_BYTES).await / LARGE_BYTES as f64;
    sim.sleep(secs(2)).await;
    let links = sim.sent_by(nodes.len()).len() as f64;
    let stall = stall_one_holder(sim, extent, &channel).await;
    let crash = crash_while_sending(sim, extent, &channel, &delivered).await;
    // What is above one copy is QUIC's framing, and a reference for each holder.
    let one_copy = Some(Goal::AtMost(1.2));
    let one_each = Some(Goal::AtMost(machines as f64));
    for (what, value, unit, goal) in [
        ("first receipt", first, "s", Some(Goal::AtMost(3.0))),
        ("100 B to a machine take", small, "B", None),
        ("50 kB to a machine take", copies, "copies", one_copy),
        ("4 MB to a machine take", large_copies, "copies", one_copy),
        ("links of the sender", links, "links", one_each),
        (
            "a holder stalls: another sends",
            stall,
            "B",
            Some(Goal::AtMost(STALL_BYTES_MAX)),
        ),
        (
            "sender crashes: all have it after",
            crash.took,
            "s",
            Some(Goal::AtMost(GAP_AFTER_S)),
        ),
        (
            "sender crashes: a holder sends",
            crash.bytes,
            "B",
            Some(Goal::AtMost(REPAIR_BYTES_MAX)),
        ),
        (
            "sender crashes: holders dial",
            crash.dials,
            "links",
            Some(Goal::AtMost(0.0)),
        ),
    ] {
        let name = format!("{machines} x {} holders: {what}", extent.holders);
        let figure = Figure::new(name, holders as u64, value, unit);
        printer.print(&match goal {
            Some(goal) => figure.with(goal),
            None => figure,
        })?;
    }
    Ok(())
}

/// One holder is late for longer than a route may be idle. Returns the bytes that a holder sends meanwhile, on average.
async fn stall_one_holder(sim: &Sim, extent: &Extent, channel: &Channel) -> f64 {
    // The routes of earlier messages close.
    sim.sleep(secs(40)).await;
    let holders = extent.holder_places();
    let before = bytes_sent_by(sim, holders.clone());
    sim.pause(holders.start);
    let sent = channel.multicast("one is late").await;
    let receipt = sent.expect("the role has holders");
    sim.sleep(secs(6)).await;
    sim.resume(holders.start);
    receipt.acked().await.expect("the sender runs");
    sim.sleep(secs(1)).await;
    (bytes_sent_by(sim, holders.clone()) - before) as f64 / holders.len() as f64
}

fn bytes_sent_by(sim: &Sim, places: Range<usize>) -> u64 {
    places
        .flat_map(|place| sim.sent_by(place).into_values())
        .sum()
}

/// What it takes the holders to pass a message on among themselves.
struct Repair {
    /// Seconds until all have it.
    took: f64,
    /// What one holder sends within [`REPAIRING`], on average.
    bytes: f64,
    /// The other holders to which any has sent a packet.
    dials: f64,
}

/// The sender, which is at the last place, crashes when its message has reached only one machine.
async fn crash_while_sending(
    sim: &Sim,
    extent: &Extent,
    channel: &Channel,
    delivered: &AtomicUsize,
) -> Repair {
    let holders = extent.holder_places();
    let sender = holders.end;
    let sent = || holders.clone().flat_map(|place| sim.sent_by(place));
    let bytes = || bytes_sent_by(sim, holders.clone());
    let dials = || sent().filter(|(to, _)| holders.contains(to)).count();
    let bytes_before = bytes();
    let dials_before = dials();
    let began = sim.now();
    delivered.store(0, Ordering::Relaxed);
    sim.partition([sender], 1..sender);
    let sent = channel.multicast("the last one").await;
    sent.expect("the role has holders");
    let reached = || delivered.load(Ordering::Relaxed);
    sim.until(secs(2), async || reached() > 0).await;
    sim.crash(sender);
    assert!(reached() <= extent.holders, "others have it already");
    let has_spread = async || reached() == holders.len();
    sim.until(REPAIRING - secs(3), has_spread).await;
    let took = sim.now() - began;
    sim.sleep(REPAIRING - took).await;
    Repair {
        took: took.as_secs_f64(),
        bytes: (bytes() - bytes_before) as f64 / holders.len() as f64,
        dials: (dials() - dials_before) as f64,
    }
}

/// Starts the daemons at the first places, and behind them the holders of [`ROLE`], which count their messages.
async fn start_machines(sim: &Sim, extent: &Extent, delivered: &Arc<AtomicUsize>) -> Vec<Node> {
    let mut nodes = sim.start(extent.machines).await;
    sim.omit_seeds();
    for place in extent.holder_places() {
        let daemon = &nodes[place % extent.machines];
        let node = start(sim.builder().behind(daemon.id()).seeds([daemon.addr()])).await;
        let mut inbox = node.register(ROLE).await.expect("the role is not held");
        let delivered = Arc::clone(delivered);
        sim.spawn(place, async move {
            while let Some(item) = inbox.next().await {
                if let InboxItem::Large(large) = item {
                    let mut reader = large.into_reader();
                    while let Ok(Some(_)) = reader.chunk().await {}
                } else if matches!(item, InboxItem::Message(_)) {
                    delivered.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        nodes.push(node);
    }
    nodes
}

async fn start(builder: NodeBuilder) -> Node {
    let started = builder.start().await;
    started.expect("nothing is wrong with how the node was described")
}

/// Waits until each of these nodes sees exactly these.
async fn see_each_other(sim: &Sim, nodes: &[Node]) {
    for node in nodes {
        see_all(sim, node, nodes).await;
    }
}

/// Waits until a node sees exactly these, in their present incarnations.
async fn see_all(sim: &Sim, node: &Node, nodes: &[Node]) {
    let sorted = |mut incarnations: Vec<(NodeId, _)>| {
        incarnations.sort_unstable();
        incarnations
    };
    let sees_all = async || {
        let members = node.members().await;
        let seen = members.iter().map(|member| (member.id, member.epoch));
        let running = nodes.iter().map(|node| (node.id(), node.epoch()));
        sorted(seen.collect()) == sorted(running.collect())
    };
    sim.until(AGREED_WITHIN, sees_all).await;
}

/// The resident memory of this process.
fn resident_kb() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// With this seed the network loses nothing, and a datagram takes 8 to 80 ms.
const SEED: u64 = 1;
const ROLE: &str = "part";
/// How long an idle mesh is measured.
const RESTING: Duration = Duration::from_secs(30);
const AGREED_WITHIN: Duration = Duration::from_secs(300);
/// Heartbeats, and one route to the sender. Routes to other holders would take several times as much.
const STALL_BYTES_MAX: f64 = 6_000.0;
/// After this time, a holder of a large mesh would give a missing message up.
const GAP_AFTER_S: f64 = 20.0;
const REPAIRING: Duration = Duration::from_secs(30);
/// A holder announces the destination set of 45 kB to two successors. Digests to all 1,000 others would take several times as much.
const REPAIR_BYTES_MAX: f64 = 150_000.0;
const MESSAGE_BYTES: usize = 50_000;
/// A large payload, which travels in chunks.
const LARGE_BYTES: usize = 4_000_000;
