//! The other keepers in the mesh, and which of them holds each seat.
//!
//! Several keepers may claim one seat: its member, a retired keeper, a spare, or a keeper of another store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{NodeId, Time};
use rolecast_quorum::SEATS_MAX;

use super::TICK;
use crate::peer::Report;
use crate::state::members::{DirectoryId, Members};

/// A keeper that sends no report for this many timeout ticks (`pace.rs`) is unreachable.
const SILENT_TICKS: u16 = 6;
/// A leader that stops gives up its role before it hands over, so its last messages still count for this many ticks.
const GONE_TICKS: u8 = 2;

/// The keeper at another node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peer {
    /// The seat that the peer claims; 0 until its first report.
    pub(super) seat: u8,
    pub(super) incarnation: Option<u64>,
    /// The peer's last report that was addressed to this keeper's incarnation.
    pub(super) report: Option<Report>,
    pub(super) silent_ticks: u16,
    pub(super) log_bytes_max: u64,
    /// The timeout ticks since the peer's node stopped advertising a keeper.
    pub(super) gone_ticks: Option<u8>,
}

/// The process whose votes count for a seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Holder {
    node: NodeId,
    incarnation: u64,
    directory: DirectoryId,
}

#[derive(Clone, Copy, Debug, Default)]
struct Seat {
    /// The holder is remembered after its node has left, so that an earlier process cannot take the seat back.
    holder: Option<Holder>,
    silent_ticks: u16,
    /// The last reading of the holder's wall clock, and when it arrived.
    /// It is kept after the report times out, so that an isolated leader does not depend on its own clock alone.
    wall_clock: Option<(u64, Time)>,
    /// The disk latency that the holder has last reported. It is kept after the report times out, because a slow disk delays reports.
    longest_turn: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    nodes: BTreeMap<NodeId, Peer>,
    /// The seats, indexed by their numbers.
    seats: [Seat; SEATS_MAX as usize + 1],
    /// The latest known configuration. Without one, a seat belongs to the keeper whose elector has it.
    members: Option<Members>,
}

/// Nodes.
impl Peers {
    /// Updates the set of nodes that have a keeper, and returns the nodes that were added.
    pub(super) fn set_nodes(&mut self, nodes: &BTreeSet<NodeId>) -> Vec<NodeId> {
        // A node that has gone stays for `GONE_TICKS`.
        for (node, peer) in &mut self.nodes {
            peer.gone_ticks = peer
                .gone_ticks
                .or(Some(0))
                .filter(|_| !nodes.contains(node));
        }
        let mut added = Vec::new();
        for &node in nodes {
            self.nodes.entry(node).or_insert_with(|| {
                added.push(node);
                Peer::default()
            });
        }
        added
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.nodes.get(&node)
    }

    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.nodes.get_mut(&node)
    }

    /// The reachable keepers, each with its seat.
    pub(super) fn reachable(&self) -> impl Iterator<Item = (u8, Report)> {
        self.reachable_with_nodes()
            .map(|(_, seat, report)| (seat, report))
    }

    /// The reachable keepers, each with its node, its seat and its last report.
    pub(super) fn reachable_with_nodes(&self) -> impl Iterator<Item = (NodeId, u8, Report)> {
        let peers = self.nodes.iter();
        peers.filter_map(|(node, peer)| Some((*node, peer.seat, peer.report?)))
    }

    /// Whether every keeper in the mesh has either reported or timed out.
    pub(super) fn has_finished_discovery(&self) -> bool {
        let mut peers = self.nodes.values();
        peers.all(|peer| peer.report.is_some() || peer.silent_ticks >= SILENT_TICKS)
    }

    pub(super) fn tick(&mut self, is_timeout_tick: bool) {
        // A seat's silence is measured in heartbeat ticks, not in timeout ticks,
        // because the length of a timeout tick is computed from which seats are silent.
        for seat in &mut self.seats {
            seat.silent_ticks = seat.silent_ticks.saturating_add(1);
        }
        if !is_timeout_tick {
            return;
        }
        self.nodes.retain(|_, peer| {
            peer.gone_ticks = peer.gone_ticks.map(|ticks| ticks + 1);
            peer.gone_ticks.is_none_or(|ticks| ticks < GONE_TICKS)
        });
        for peer in self.nodes.values_mut() {
            peer.silent_ticks = peer.silent_ticks.saturating_add(1);
            if peer.silent_ticks >= SILENT_TICKS {
                peer.report = None;
            }
        }
    }

    /// Forgets all reports, and restarts the timeouts of all peers and seats.
    pub(super) fn forget_reports(&mut self) {
        for peer in self.nodes.values_mut() {
            peer.report = None;
            peer.silent_ticks = 0;
        }
        for seat in &mut self.seats {
            seat.silent_ticks = 0;
        }
    }

    /// Records a report that was addressed to this incarnation, and returns the peer's previous report.
    pub(super) fn on_report(&mut self, node: NodeId, report: &Report, now: Time) -> Option<Report> {
        let peer = self.nodes.get_mut(&node)?;
        let before = peer.report.replace(*report);
        peer.silent_ticks = 0;
        let seat = peer.seat;
        // The clock and the disk of a spare or a retired keeper must not count for the seat.
        if self.node_in(seat) == Some(node) && self.is_eligible(seat, report) {
            let seat = &mut self.seats[usize::from(seat)];
            seat.silent_ticks = 0;
            seat.wall_clock = Some((report.wall_ms, now));
            seat.longest_turn = Duration::from_millis(report.longest_turn_ms.into());
        }
        before
    }
}

/// Seats.
impl Peers {
    /// Gives each seat to its member in this configuration.
    pub(super) fn set_members(&mut self, members: Option<Members>) {
        if std::mem::replace(&mut self.members, members) == members {
            return;
        }
        if let Some(members) = members {
            for (number, seat) in (0..).zip(&mut self.seats) {
                let member = members.in_seat(number);
                seat.holder
                    .take_if(|holder| Some(holder.directory) != member);
                seat.wall_clock.take_if(|_| member.is_none());
            }
        }
        // A member may have reported before this configuration was known here.
        for (node, peer) in self.nodes.clone() {
            if let Some((report, incarnation)) = peer.report.zip(peer.incarnation)
                && !self.is_contested(node, peer.seat, incarnation, &report)
            {
                self.assign_seat_if_eligible(node, peer.seat, incarnation, &report);
            }
        }
    }

    /// Whether the keeper with this report may hold the seat that it claims.
    fn is_eligible(&self, seat: u8, report: &Report) -> bool {
        match self.members {
            None => report.is_seated,
            Some(members) => report.is_claiming && members.in_seat(seat) == Some(report.directory),
        }
    }

    /// Whether a process is eligible for a seat whose recorded holder is another process.
    pub(super) fn is_contested(
        &self,
        node: NodeId,
        seat: u8,
        incarnation: u64,
        report: &Report,
    ) -> bool {
        let holder = self.seats[usize::from(seat)].holder;
        self.is_eligible(seat, report)
            && holder.is_some_and(|own| (own.node, own.incarnation) != (node, incarnation))
    }

    /// Makes a process the holder of its seat, if it is eligible.
    pub(super) fn assign_seat_if_eligible(
        &mut self,
        node: NodeId,
        seat: u8,
        incarnation: u64,
        report: &Report,
    ) {
        if self.is_eligible(seat, report) {
            self.seats[usize::from(seat)].holder = Some(Holder {
                node,
                incarnation,
                directory: report.directory,
            });
        }
    }

    /// The node of a seat's holder, unless another process runs there.
    pub(super) fn node_in(&self, seat: u8) -> Option<NodeId> {
        let holder = self.seats.get(usize::from(seat))?.holder?;
        let incarnation = self.nodes.get(&holder.node)?.incarnation;
        (incarnation == Some(holder.incarnation)).then_some(holder.node)
    }

    /// The holder of a seat, with its report, if it is reachable.
    pub(super) fn holder(&self, seat: u8) -> Option<(&Peer, Report)> {
        let peer = self.nodes.get(&self.node_in(seat)?)?;
        let report = peer
            .report
            .filter(|report| self.is_eligible(seat, report))?;
        Some((peer, report))
    }

    /// The reports of all reachable holders, with their seats.
    pub(super) fn holders(&self) -> impl Iterator<Item = (u8, Report)> {
        (1..=SEATS_MAX).filter_map(|seat| Some((seat, self.holder(seat)?.1)))
    }

    /// The keeper whose elector has a seat.
    pub(super) fn seated_in(&self, seat: u8) -> Option<(NodeId, Report)> {
        let reachable = self.reachable_with_nodes();
        let seated = reachable.filter(|(_, own, report)| *own == seat && report.is_seated);
        let best = seated.max_by_key(|(node, ..)| self.node_in(seat) == Some(*node));
        best.map(|(node, _, report)| (node, report))
    }

    /// The report of a seat's holder, or else of the keeper whose elector has that seat.
    pub(super) fn report_for_seat(&self, seat: u8) -> Option<Report> {
        let holder = self.holder(seat).map(|(_, report)| report);
        holder.or_else(|| Some(self.seated_in(seat)?.1))
    }

    pub(super) fn silent_ticks_in(&self, seat: u8) -> u16 {
        self.seats[usize::from(seat)].silent_ticks
    }

    pub(super) fn longest_turn_in(&self, seat: u8) -> Duration {
        let seat = self.seats.get(usize::from(seat));
        seat.map_or(Duration::ZERO, |seat| seat.longest_turn)
    }

    /// Whether a seat's holder is unreachable, if its turns take this long.
    pub(super) fn is_silent_in(&self, seat: u8, turn: Duration) -> bool {
        let seat = self.seats.get(usize::from(seat));
        seat.is_none_or(|seat| {
            TICK * u32::from(seat.silent_ticks) >= turn * u32::from(SILENT_TICKS)
        })
    }

    pub(super) fn knows_clock_in(&self, seat: u8) -> bool {
        self.seats[usize::from(seat)].wall_clock.is_some()
    }

    /// The current time by the wall clocks of the other seats, extrapolated from their last reports.
    pub(super) fn wall_clocks(&self, now: Time) -> impl Iterator<Item = u64> {
        let readings = self.seats.iter().filter_map(|seat| seat.wall_clock);
        readings.map(move |(ms, at)| ms.saturating_add(now.since(at).as_millis() as u64))
    }
}
