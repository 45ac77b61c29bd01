//! The reports that keepers exchange, and the fencing of processes that have lost their seats.
//!
//! Every keeper of a mesh reports to every other with each tick, whatever their stores.

use std::collections::BTreeSet;
use std::io;

use rolecast_membership::NodeId;
use rolecast_quorum::SEATS_MAX;

use super::peers::Peer;
use super::{Keeper, Output, Phase};
use crate::peer::{Body, DirectoryState, Envelope, Report};
use crate::query::Participation;
use crate::state::members::step_of;

impl Keeper {
    /// Reports the other nodes of the mesh that have a keeper.
    pub fn set_nodes(&mut self, nodes: &BTreeSet<NodeId>) {
        for node in self.peers.set_nodes(nodes) {
            self.report_to(node);
        }
    }

    /// Reports that a node has fallen silent, so that commits do not wait for its keeper.
    pub fn handle_silence(&mut self, node: NodeId) {
        let seat = (1..=SEATS_MAX).find(|&seat| self.peers.node_in(seat) == Some(node));
        if let (Phase::Voting(replica), Some(seat)) = (&mut self.phase, seat) {
            replica.handle_silence(usize::from(seat - 1));
            self.drain_replica();
        }
    }

    /// Reports whether this node's elector has the seat. This decides between two keepers that claim a seat, when the log cannot.
    pub fn set_seated(&mut self, is_seated: bool) {
        let has_changed = std::mem::replace(&mut self.is_seated, is_seated) != is_seated;
        // Another process may have had the seat meanwhile.
        if has_changed && (self.store.state.members.is_none() || !self.is_claiming()) {
            self.restart_comparison();
        }
    }

    /// Registers the sender of a message, and returns whether the message is from a known process and addressed to this incarnation.
    ///
    /// A process can take over a seat only while it compares stores (`joining.rs`). A previous holder that is still running is fenced, and has to compare again.
    pub(super) fn accepts(&mut self, from: NodeId, envelope: &Envelope) -> bool {
        let Envelope {
            seat, incarnation, ..
        } = *envelope;
        let Some(&peer) = self.peers.get(from) else {
            return false;
        };
        if !(1..=SEATS_MAX).contains(&seat) {
            return false;
        }
        let is_for_this = envelope.to == Some(self.incarnation);
        if matches!(envelope.body, Body::Fenced) {
            if is_for_this && !matches!(self.phase, Phase::Comparing(_)) {
                self.restart_comparison();
            }
            return false;
        }
        let is_known = (peer.seat, peer.incarnation) == (seat, Some(incarnation));
        // Only a report can introduce a process.
        let Body::Report(report) = &envelope.body else {
            return is_known && is_for_this;
        };
        // Only members fence, because only they have counted the votes of the seat's holder.
        if self.participation() == Participation::Member
            && !envelope.is_comparing
            && self.peers.is_contested(from, seat, incarnation, report)
        {
            let fenced = Envelope {
                to: Some(incarnation),
                ..self.envelope(from, Body::Fenced)
            };
            self.held.push(Output::Send(from, fenced));
            return false;
        }
        // Nothing that is known of an earlier process at that node applies to this one.
        if !is_known && let Some(own) = self.peers.get_mut(from) {
            *own = Peer {
                seat,
                incarnation: Some(incarnation),
                gone_ticks: peer.gone_ticks,
                ..Peer::default()
            };
            self.report_to(from);
        }
        if seat != self.config.seat {
            self.peers
                .assign_seat_if_eligible(from, seat, incarnation, report);
        }
        // A report that does not name this incarnation may be old,
        // so it only introduces its sender.
        is_for_this
    }

    pub(super) fn on_report(&mut self, from: NodeId, report: &Report) -> io::Result<()> {
        let before = self.peers.on_report(from, report, self.now.time);
        // The peer may be waiting for this keeper's report too, and need not wait for a tick.
        if before.is_none() {
            self.report_to(from);
        }
        self.on_other_store(report)?;
        self.note_latest_members();
        if !matches!(self.phase, Phase::Comparing(_)) {
            if self.is_superseded_by(report) || !self.is_claiming() {
                self.restart_comparison();
            } else {
                self.follow_later_members(from, report);
            }
        }
        let step = |report: &Report| step_of(report.members);
        let has_begun_to_vote = report.is_voting
            && before.is_none_or(|before| !before.is_voting || step(&before) != step(report));
        if let Some(mut leader) = self.leader() {
            if has_begun_to_vote {
                // The peer dropped all entries while it was not voting, so the leader contacts it at once.
                leader.replica.confirm();
            }
            leader.reconfigure()?;
        }
        self.compare()
    }

    /// Whether this keeper claims its seat. If two keepers run from copies of one directory, only the one whose elector has the seat does.
    pub(super) fn is_claiming(&self) -> bool {
        let own = (self.config.seat, self.store.directory());
        let mut reachable = self.peers.reachable();
        self.is_seated
            || self.latest_members().is_some()
                && !reachable.any(|(seat, report)| (seat, report.directory) == own)
    }

    pub(super) fn report(&self) -> Report {
        let membership = self.store.membership();
        let seats = self.config.seats;
        let members = self.store.state.members;
        let directory_state = match (self.store.damage(), membership) {
            (Some(damage), _) => DirectoryState::Damaged {
                lost_entries: damage.lost_entries,
            },
            (None, Some(own)) if members.is_none() && own.group.seats != seats => {
                DirectoryState::Resized
            }
            (None, Some(own)) if own.seat == Some(self.config.seat) => DirectoryState::Voter,
            (None, _) => DirectoryState::Learner,
        };
        let is_voting = matches!(self.phase, Phase::Voting(_));
        Report {
            seats,
            directory_state,
            group: membership.map(|own| own.group),
            marks: self.store.marks(),
            wall_ms: self.now.wall_ms,
            directory: self.store.directory(),
            members: members.filter(|_| self.damage().is_none()),
            has_held_messages: self.store.state.has_held_messages(),
            is_seated: self.is_seated,
            is_claiming: self.is_claiming(),
            is_voting,
            has_majority: self.has_majority(),
            has_caught_up: (is_voting || self.participation() == Participation::Ready)
                && !self.store.is_verifying()
                && !self.store.has_unsaved_repairs()
                && (self.store.size().missing == 0 || self.is_repair_exhausted()),
            is_leaving: self.is_leaving,
            longest_turn_ms: self.longest_turn().as_millis() as u16,
            capacities: self.capacities(),
        }
    }

    pub(super) fn report_to_all(&mut self) {
        for node in self.peers.nodes() {
            self.report_to(node);
        }
    }

    fn report_to(&mut self, node: NodeId) {
        self.send(node, Body::Report(Box::new(self.report())));
    }

    /// Sends a message after the next sync.
    pub(super) fn send(&mut self, node: NodeId, body: Body) {
        self.held
            .push(Output::Send(node, self.envelope(node, body)));
    }

    pub(super) fn envelope(&self, node: NodeId, body: Body) -> Envelope {
        Envelope {
            seat: self.config.seat,
            incarnation: self.incarnation,
            to: self.peers.get(node).and_then(|peer| peer.incarnation),
            is_comparing: matches!(self.phase, Phase::Comparing(_)),
            log_bytes_max: self.log_bytes_max(),
            body,
        }
    }
}
