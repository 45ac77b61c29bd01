//! What a mesh of daemons and attached processes does after a fault, while two of the processes keep multicasting.
//!
//! A handshake costs far more than a message. If every process dials a few others, the machines fall behind, and that causes more dials.
//! Virtual time knows no overload, so these figures count the dials that would start it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rolecast::Node;
use rolecast_sim::{Sim, secs};

use super::{Extent, MESSAGE_BYTES, ROLE, see_each_other, start, start_machines};
use crate::reports::{Figure, Goal, Printer};

/// Daemons at the first places, and behind them processes, which are dealt to the machines in turn.
struct Machines<'a> {
    sim: &'a Sim,
    count: usize,
    nodes: Vec<Node>,
    /// The places of the senders on the first and the last machine.
    senders: [usize; 2],
}

/// The bytes that were sent, by source and destination.
type Traffic = BTreeMap<(usize, usize), u64>;

/// Splits the mesh and heals it, and then restarts the daemons of a holder and of a sender.
pub(super) async fn print(sim: &Sim, printer: &mut Printer, extent: &Extent) -> io::Result<()> {
    let mut mesh = Machines::start(sim, extent).await;
    let processes = mesh.nodes.len() - mesh.count;
    let mut print = |what: &str, value, unit, most| {
        let name = format!("{} x {} busy, {what}", extent.machines, extent.holders);
        let figure = Figure::new(name, processes as u64, value, unit);
        printer.print(&figure.with(Goal::AtMost(most)))
    };
    sim.sleep(secs(10)).await;
    let is_minority = |place: &usize| 2 * (place % mesh.count) > mesh.count;
    let places = 0..mesh.nodes.len();
    let (minority, majority): (Vec<usize>, Vec<usize>) = places.partition(is_minority);
    sim.partition(minority, majority);
    sim.sleep(secs(30)).await;

    for (fault, daemon) in [
        ("halves meet", None),
        ("holder's daemon back", Some(1)),
        ("sender's daemon back", Some(0)),
    ] {
        let before = mesh.traffic();
        match daemon {
            Some(place) => mesh.restart_daemon(place).await,
            None => sim.heal(),
        }
        see_each_other(sim, &mesh.nodes).await;
        sim.sleep(RECOVERING).await;
        let dialled = mesh.dialled_since(&before) / processes as f64;
        print(&format!("{fault}: dials"), dialled, "each", DIALS_MAX)?;
        let copies = mesh.copies().await;
        print(&format!("{fault}: then"), copies, "copies", COPIES_MAX)?;
    }
    Ok(())
}

impl<'a> Machines<'a> {
    async fn start(sim: &'a Sim, extent: &Extent) -> Self {
        let nodes = start_machines(sim, extent, &Arc::default()).await;
        see_each_other(sim, &nodes).await;
        let count = extent.machines;
        let senders = [count, 2 * count - 1];
        for place in senders {
            let channel = nodes[place].channel(ROLE);
            sim.spawn(place, async move {
                loop {
                    // A sender that rejoins may be refused for a moment.
                    let _ = channel.multicast("busy").await;
                    tokio::time::sleep(MESSAGE_PERIOD).await;
                }
            });
        }
        Machines {
            sim,
            count,
            nodes,
            senders,
        }
    }

    /// Kills a daemon, and starts it again a second later.
    async fn restart_daemon(&mut self, place: usize) {
        self.sim.crash(place);
        self.sim.sleep(secs(1)).await;
        let seed = self.nodes[self.count - 1].addr();
        self.nodes[place] = start(self.sim.builder_at(place).seeds([seed])).await;
    }

    fn traffic(&self) -> Traffic {
        let sent_by = |from| {
            let sent = self.sim.sent_by(from).into_iter();
            sent.map(move |(to, bytes)| ((from, to), bytes))
        };
        (0..self.nodes.len()).flat_map(sent_by).collect()
    }

    /// What was sent since `before`, without the pairs that sent nothing.
    fn traffic_since(&self, before: &Traffic) -> Traffic {
        let mut traffic = self.traffic();
        traffic.retain(|pair, bytes| {
            *bytes -= before.get(pair).unwrap_or(&0);
            *bytes > 0
        });
        traffic
    }

    /// How many pairs have sent each other packets, although they keep no link.
    fn dialled_since(&self, before: &Traffic) -> f64 {
        let pairs = self.traffic_since(before).into_keys();
        let pairs = pairs.map(|(from, to)| (from.min(to), from.max(to)));
        let is_indirect =
            |&(low, high): &(usize, usize)| high >= self.count && low != high % self.count;
        BTreeSet::from_iter(pairs.filter(is_indirect)).len() as f64
    }

    /// How many copies of each multicast reach another machine.
    async fn copies(&self) -> f64 {
        let before = self.traffic();
        for place in self.senders {
            let channel = self.nodes[place].channel(ROLE);
            let sent = channel.multicast(vec![7; MESSAGE_BYTES]).await;
            let receipt = sent.expect("the role has holders");
            receipt.acked().await.expect("the sender runs");
        }
        let traffic = self.traffic_since(&before).into_iter();
        let crossing = traffic.filter(|((from, to), _)| from % self.count != to % self.count);
        let bytes: u64 = crossing.map(|(_, bytes)| bytes).sum();
        let once = self.senders.len() * (self.count - 1) * MESSAGE_BYTES;
        bytes as f64 / once as f64
    }
}

const MESSAGE_PERIOD: Duration = Duration::from_millis(900);
const RECOVERING: Duration = Duration::from_secs(30);
/// Above one copy are QUIC's framing, and the references, acknowledgements and keep-alives of each holder. Links would take a copy for each.
const COPIES_MAX: f64 = 2.0;
/// Each sender may dial every holder, and each holder its successors.
const DIALS_MAX: f64 = 10.0;
