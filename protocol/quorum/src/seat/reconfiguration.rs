//! Which members the leader proposes for the next group.

use super::peers::Affiliation;
use super::{Phase, Seat};
use crate::machine::{Entry, StateMachine};
use crate::voter::Voter;

impl<M: StateMachine> Seat<M> {
    /// Asks for another number of seats, as if the process had been started with it.
    pub(crate) fn set_seats(&mut self, seats: u8) {
        self.seats = seats;
        self.wake();
    }

    /// The size of a working group, if one of its members asks for that. After a recovery, a group is smaller than its members want.
    pub fn settled_seats(&self) -> Option<u8> {
        if self.has_quorum() {
            let members = self
                .peers
                .reachable()
                .filter(|peer| self.is_member(peer.voter));
            let mut asked = members.map(|peer| peer.presence.seats).chain([self.seats]);
            return asked.find(|seats| has_seats(self.members(), *seats));
        }
        self.peers.reachable().find_map(|peer| {
            let status = peer.status.as_ref().filter(|status| status.has_quorum)?;
            let group = status.durable.roster.group.as_ref()?;
            Some(peer.presence.seats).filter(|seats| has_seats(&group.members, *seats))
        })
    }

    /// Whether the group may need this voter's vote to shrink, because a member is configured with too few seats to include this one.
    pub fn may_be_shrunk_away(&self) -> bool {
        let mut members = self
            .peers
            .reachable()
            .filter(|peer| self.is_member(peer.voter));
        self.has_quorum() && members.any(|peer| peer.presence.seats < self.me.seat)
    }

    /// Tells the others that this node is about to shut down, so that its number of seats stops counting.
    pub(crate) fn announce_leaving(&mut self) {
        self.is_leaving = true;
        self.wake();
    }

    /// As the leader, closes the group if its members have to change: one has restarted, or all want another number of seats.
    pub(super) fn maybe_reconfigure(&mut self) {
        let Phase::Member(group) = &self.phase else {
            return;
        };
        let replica = &group.replica;
        // A proposal is remembered even if it is never committed, so it must not replace the majority.
        let leads_majority = replica.is_leader() && self.reaches_majority_of(&group.members);
        if !leads_majority || replica.log().is_closed() {
            return;
        }
        let Some(next) = self.next_members(&group.members) else {
            return;
        };
        if let Phase::Member(group) = &mut self.phase {
            group.replica.append([Entry::Reconfigure(next)]);
        }
    }

    /// The members that the group should have, if they differ from the current ones.
    fn next_members(&self, members: &[Voter]) -> Option<Vec<Voter>> {
        let in_seat = |seat| {
            let member = members.iter().find(|member| member.seat == seat);
            self.newcomer_in(seat).or(member.copied())
        };
        // A group grows once all its new seats are taken. It replaces restarted members without waiting for that.
        let resized = self.agreed_seats(members);
        let resized = resized.and_then(|seats| (1..=seats).map(in_seat).collect());
        let resized = resized.filter(|next: &Vec<Voter>| self.reaches_majority_of(next));
        let renewed = || members.iter().map(|member| in_seat(member.seat)).collect();
        resized.or_else(renewed).filter(|next| next != members)
    }

    fn reaches_majority_of(&self, voters: &[Voter]) -> bool {
        let is_reachable = |voter: &&Voter| {
            **voter == self.me || self.peers.reachable().any(|peer| peer.voter == **voter)
        };
        voters.iter().filter(is_reachable).count() > voters.len() / 2
    }

    /// The process in a seat, if it waits to be admitted and may be.
    fn newcomer_in(&self, seat: u8) -> Option<Voter> {
        let peer = self.peers.reachable_in(seat)?;
        let is_waiting = peer.presence.affiliation == Affiliation::Free && peer.is_introduced();
        let have_directories = self.has_directory() && peer.voter.directory().is_some();
        (is_waiting && have_directories).then_some(peer.voter)
    }

    /// The number of seats with which all reachable members are configured, except for those that are leaving a seat beyond it.
    fn agreed_seats(&self, members: &[Voter]) -> Option<u8> {
        let peers = self.peers.reachable();
        let peers = peers.filter(|peer| members.contains(&peer.voter));
        let configured =
            peers.map(|peer| (peer.voter.seat, peer.presence.seats, peer.is_leaving()));
        let mut configured = configured.chain([(self.me.seat, self.seats, self.is_leaving)]);
        let fewest = configured.clone().map(|(_, seats, _)| seats).min()?;
        let agree =
            configured.all(|(seat, seats, leaves)| seats == fewest || leaves && seat > fewest);
        (agree && fewest > 0).then_some(fewest)
    }
}

/// Whether these members have exactly the seats from 1 to this number.
fn has_seats(members: &[Voter], seats: u8) -> bool {
    members.iter().map(|member| member.seat).eq(1..=seats)
}
