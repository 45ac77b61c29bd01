//! What a seat knows of the processes in the other seats.

use serde::{Deserialize, Serialize};

use crate::durable::{DurableState, PastGeneration, Reserved};
use crate::election::SILENT_TICKS;
use crate::voter::{GroupId, SEATS_MAX, Seats, Voter};

/// A process that has had a seat for this many beats is its current occupant, even if its number is lower than a former one's.
const SETTLED_TICKS: u8 = 40;

/// What a voter says of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Presence {
    /// How many seats it was told that there are.
    pub(super) seats: u8,
    pub(super) affiliation: Affiliation,
    /// Whether it may found a group.
    pub(super) may_bootstrap: bool,
}

/// To what a voter is bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Affiliation {
    Free,
    /// It founds a group with these voters or none.
    Bootstrapping(Vec<Voter>),
    /// It is a member of this group.
    Member(GroupId),
}

impl Affiliation {
    /// A voter never goes back: what has a lower rank was said before.
    fn rank(&self) -> u8 {
        match self {
            Affiliation::Free => 0,
            Affiliation::Bootstrapping(_) => 1,
            Affiliation::Member(_) => 2,
        }
    }
}

/// What a voter adds to its [`Presence`] for a peer that is no legacy voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerStatus {
    pub(super) durable: DurableState,
    pub(super) reserved: Reserved,
    /// The last founding that it has left or found in its directory, and its ceiling then.
    pub(super) past: Option<PastGeneration>,
    pub(super) has_quorum: bool,
    /// Its node is about to shut down.
    pub(super) is_leaving: bool,
    /// The seats with which an operator has told it to found a group.
    pub(super) recovers_with: Option<Seats>,
    /// For how many more beats it stays awake.
    pub(super) awake_ticks: u8,
}

/// What is known of another seat.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) voter: Voter,
    pub(super) presence: Presence,
    /// `None` for a legacy voter, and until the peer has heard this seat.
    pub(super) status: Option<PeerStatus>,
    /// Beats since the last hello.
    silent_ticks: u8,
    /// Beats since the first letter.
    known_ticks: u8,
    /// Whether it has said hello since this seat woke up.
    is_fresh: bool,
}

impl Peer {
    fn is_reachable(&self) -> bool {
        self.silent_ticks < SILENT_TICKS
    }

    /// Whether it has said all that its release says.
    pub(super) fn is_introduced(&self) -> bool {
        self.voter.is_legacy() || self.status.is_some()
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_leaving)
    }

    /// Whether this process came after another one.
    fn follows(&self, voter: Voter) -> bool {
        self.voter != voter
            && (self.voter.number > voter.number || self.known_ticks > SETTLED_TICKS)
    }
}

/// The other seats.
pub(super) struct Peers {
    seats: Vec<Option<Peer>>,
    /// The other seats that some node of the mesh holds.
    pub(super) taken: Seats,
}

impl Peers {
    pub(super) fn new() -> Self {
        Peers {
            seats: vec![None; usize::from(SEATS_MAX) + 1],
            taken: Seats::default(),
        }
    }

    /// The process that was last heard in a seat.
    pub(super) fn last_in(&self, seat: u8) -> Option<&Peer> {
        self.seats.get(usize::from(seat))?.as_ref()
    }

    /// What was last heard of this voter, unless another process has its seat.
    pub(super) fn get(&self, voter: Voter) -> Option<&Peer> {
        self.last_in(voter.seat).filter(|peer| peer.voter == voter)
    }

    /// The process in a seat, if it is in reach.
    pub(super) fn reachable_in(&self, seat: u8) -> Option<&Peer> {
        self.last_in(seat).filter(|peer| peer.is_reachable())
    }

    /// All processes in reach.
    pub(super) fn reachable(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.seats
            .iter()
            .flatten()
            .filter(|peer| peer.is_reachable())
    }

    /// The seats that are taken by a node that this one does not hear.
    pub(super) fn silent(&self) -> Seats {
        let taken = self.taken.iter();
        taken
            .filter(|seat| self.reachable_in(*seat).is_none())
            .collect()
    }

    /// Whether a later process has the seat of this voter.
    pub(super) fn is_displaced(&self, voter: Voter) -> bool {
        let peer = self.last_in(voter.seat);
        peer.is_some_and(|peer| peer.follows(voter))
    }

    /// Whether this member will never vote again.
    ///
    /// Only its directory proves that: another process in its seat may run on this side of a partition.
    pub(super) fn is_gone(&self, member: Voter) -> bool {
        let Some(directory) = member.directory() else {
            return member.is_vacant() || self.is_displaced(member);
        };
        let has_it =
            |peer: &Peer| peer.voter.directory() == Some(directory) && peer.follows(member);
        member.is_vacant() || self.seats.iter().flatten().any(has_it)
    }

    /// Whether a peer would be out of reach after one more beat.
    pub(super) fn is_any_overdue(&self) -> bool {
        self.reachable()
            .any(|peer| peer.silent_ticks == SILENT_TICKS - 1)
    }

    /// Whether every peer in reach has been heard since this seat woke up.
    pub(super) fn are_fresh(&self) -> bool {
        self.reachable().all(|peer| peer.is_fresh)
    }

    pub(super) fn tick(&mut self) {
        for peer in self.seats.iter_mut().flatten() {
            peer.silent_ticks = peer.silent_ticks.saturating_add(1);
            peer.known_ticks = peer.known_ticks.saturating_add(1);
        }
    }

    /// Heartbeats become faster: the peers in reach get time to notice that.
    pub(super) fn reset_timeouts(&mut self) {
        for peer in self
            .seats
            .iter_mut()
            .flatten()
            .filter(|peer| peer.is_reachable())
        {
            peer.silent_ticks = 0;
            peer.is_fresh = false;
        }
    }

    /// Notes who has a seat; returns false if another process counts as its occupant.
    pub(super) fn observe(&mut self, from: Voter, members: &[Voter]) -> bool {
        let slot = &mut self.seats[usize::from(from.seat)];
        match slot {
            Some(peer) if peer.voter == from => true,
            Some(peer) if peer.is_reachable() && !takes_over(from, peer.voter, members) => false,
            _ => {
                let presence = Presence {
                    seats: 0,
                    affiliation: Affiliation::Free,
                    may_bootstrap: false,
                };
                *slot = Some(Peer {
                    voter: from,
                    presence,
                    status: None,
                    silent_ticks: SILENT_TICKS,
                    known_ticks: 0,
                    is_fresh: false,
                });
                true
            }
        }
    }

    pub(super) fn on_hello(
        &mut self,
        from: Voter,
        presence: &Presence,
        status: Option<&PeerStatus>,
    ) {
        let Some(peer) = &mut self.seats[usize::from(from.seat)] else {
            return;
        };
        peer.silent_ticks = 0;
        peer.is_fresh = true;
        if presence.affiliation.rank() >= peer.presence.affiliation.rank() {
            peer.presence = presence.clone();
            if status.is_some() {
                peer.status = status.cloned();
            }
        }
    }
}

/// Which of two processes in one seat counts while both are heard: a member keeps its seat against a stranger, and otherwise the later one has it.
fn takes_over(new: Voter, old: Voter, members: &[Voter]) -> bool {
    let is_restart = new.directory().is_some() && new.directory() == old.directory();
    match (members.contains(&new), members.contains(&old)) {
        (true, false) if !is_restart => true,
        (false, true) if !is_restart => false,
        _ => new > old,
    }
}
