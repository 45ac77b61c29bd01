//! What a seat knows of the processes in the other seats.

use serde::{Deserialize, Serialize};

use super::usage::PeerUsage;
use crate::durable::{DurableState, PastGeneration, Reserved};
use crate::election::SILENT_TICKS;
use crate::voter::{GroupId, SEATS_MAX, Seats, Voter};

/// A process that has had a seat for this many ticks is its current occupant, even if its number is lower than a former one's.
const SETTLED_TICKS: u8 = 40;

/// The contents of every hello.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Presence {
    /// The voter's configured number of seats.
    pub(super) seats: u8,
    pub(super) affiliation: Affiliation,
    /// Whether the voter may bootstrap a group.
    pub(super) may_bootstrap: bool,
}

/// The group or the bootstrap to which a voter is bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Affiliation {
    Free,
    /// The voter bootstraps a group with exactly these voters.
    Bootstrapping(Vec<Voter>),
    /// The voter is a member of this group.
    Member(GroupId),
}

impl Affiliation {
    /// A voter's affiliation only advances, so a lower rank comes from an older hello.
    fn rank(&self) -> u8 {
        match self {
            Affiliation::Free => 0,
            Affiliation::Bootstrapping(_) => 1,
            Affiliation::Member(_) => 2,
        }
    }
}

/// What a voter adds to its [`Presence`] for a peer that it reaches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerStatus {
    pub(super) durable: DurableState,
    pub(super) reserved: Reserved,
    /// The last generation that the voter has left or found in its directory, and its ceiling then.
    pub(super) past: Option<PastGeneration>,
    pub(super) has_quorum: bool,
    /// The voter's node is about to shut down.
    pub(super) is_leaving: bool,
    /// The seats with which an operator has told the voter to bootstrap a group.
    pub(super) recovers_with: Option<Seats>,
    /// For how many more ticks the voter stays awake.
    pub(super) awake_ticks: u8,
}

/// What is known of another seat.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) voter: Voter,
    pub(super) presence: Presence,
    /// The peer's last status; `None` until the peer has received a hello from this seat.
    pub(super) status: Option<PeerStatus>,
    pub(super) usage: PeerUsage,
    /// Ticks since the last hello.
    silent_ticks: u8,
    /// Ticks since the first message.
    known_ticks: u8,
    /// Whether the peer has sent a hello since this seat woke up.
    is_fresh: bool,
}

impl Peer {
    fn is_reachable(&self) -> bool {
        self.silent_ticks < SILENT_TICKS
    }

    /// Whether the peer has sent its status.
    pub(super) fn is_introduced(&self) -> bool {
        self.status.is_some()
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

    /// The last known process in a seat.
    pub(super) fn last_in(&self, seat: u8) -> Option<&Peer> {
        self.seats.get(usize::from(seat))?.as_ref()
    }

    /// The last known state of a voter, unless another process has its seat.
    pub(super) fn get(&self, voter: Voter) -> Option<&Peer> {
        self.last_in(voter.seat).filter(|peer| peer.voter == voter)
    }

    /// What is known of a voter's usage, unless another process has its seat.
    pub(super) fn usage_mut(&mut self, voter: Voter) -> Option<&mut PeerUsage> {
        let peer = self.seats.get_mut(usize::from(voter.seat))?.as_mut()?;
        (peer.voter == voter).then_some(&mut peer.usage)
    }

    /// The process in a seat, if it is reachable.
    pub(super) fn reachable_in(&self, seat: u8) -> Option<&Peer> {
        self.last_in(seat).filter(|peer| peer.is_reachable())
    }

    /// All reachable peers.
    pub(super) fn reachable(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.seats
            .iter()
            .flatten()
            .filter(|peer| peer.is_reachable())
    }

    /// The seats that are taken by an unreachable node.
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
    /// Only another process with the member's directory proves that. A process that merely has its seat may be separated from it by a partition.
    pub(super) fn is_gone(&self, member: Voter) -> bool {
        let has_it = |peer: &Peer| peer.voter.shares_directory_with(member) && peer.follows(member);
        member.is_vacant() || self.seats.iter().flatten().any(has_it)
    }

    /// Whether a peer would be unreachable after one more tick.
    pub(super) fn is_any_overdue(&self) -> bool {
        self.reachable()
            .any(|peer| peer.silent_ticks == SILENT_TICKS - 1)
    }

    /// Whether every reachable peer has sent a hello since this seat woke up.
    pub(super) fn are_fresh(&self) -> bool {
        self.reachable().all(|peer| peer.is_fresh)
    }

    pub(super) fn tick(&mut self) {
        for peer in self.seats.iter_mut().flatten() {
            peer.silent_ticks = peer.silent_ticks.saturating_add(1);
            peer.known_ticks = peer.known_ticks.saturating_add(1);
        }
    }

    /// Restarts the timeouts of reachable peers, so that they have time to adopt a faster tick.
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

    /// Records the sender as the occupant of its seat; returns false if another process keeps the seat.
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
                    usage: PeerUsage::default(),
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

/// Whether `new` displaces `old` while both are reachable in one seat: a member keeps its seat against a non-member, and otherwise the later process wins.
fn takes_over(new: Voter, old: Voter, members: &[Voter]) -> bool {
    let is_restart = new.shares_directory_with(old);
    match (members.contains(&new), members.contains(&old)) {
        (true, false) if !is_restart => true,
        (false, true) if !is_restart => false,
        _ => new > old,
    }
}
