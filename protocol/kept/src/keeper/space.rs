//! When a lack of disk space or memory refuses sends.
//!
//! While history is in the way, a sender only waits for its eviction: see `evicting.rs`.
//! Each keeper advertises, in every envelope, the size up to which its log can grow.
//! If any keeper is at its configured limit, or its index has filled its memory, sends are refused, since all keepers hold the same messages.
//! A full disk is a failure of one machine, and so is memory that the node's other work has taken: while a majority has room, its keeper falls behind and does not campaign. If it leads, it steps down when it has to refuse a batch.

use std::io;

use rolecast_quorum::SEATS_MAX;

use super::leading::Leader;
use super::peers::{Peer, Peers};
use super::{Keeper, Phase};
use crate::message::{BatchBuilder, PAYLOAD_BYTES_MAX};
use crate::query::{Reply, Trouble};
use crate::store::Store;

/// Set in `log_bytes_max` if the bound is the disk or the node's other work, and no configured limit.
const BOUND_BY_MACHINE: u64 = 1 << 63;
/// The `log_bytes_max` of a keeper that does not vote, and so limits no sender.
const NOT_VOTING: u64 = u64::MAX;
/// With this much room, a leader can accept any batch.
const LEADER_ROOM_BYTES: u64 = (PAYLOAD_BYTES_MAX + 2 * BatchBuilder::BYTES_MAX) as u64;

/// A batch for which there was no room.
#[derive(Clone, Copy)]
pub(super) struct Refusal {
    pub(super) bytes: u64,
    /// The free space at which the leader would accept the batch. Under a disk quota, this is more than the leader appeared to have.
    room_bytes: u64,
}

/// The space that a voting peer has advertised.
struct Room {
    log_bytes_max: u64,
    is_bound_by_machine: bool,
}

impl Keeper {
    /// The size up to which this keeper's log can grow, as its envelopes advertise it.
    pub(super) fn log_bytes_max(&self) -> u64 {
        if !matches!(self.phase, Phase::Voting(_)) {
            return NOT_VOTING;
        }
        if self.store.is_index_full {
            return self.store.log_bytes();
        }
        if self.store.is_crowded_out {
            return self.store.log_bytes() | BOUND_BY_MACHINE;
        }
        let bytes = self
            .store
            .log_bytes()
            .saturating_add(self.store.room_bytes());
        if self.store.is_bound_by_disk() {
            bytes | BOUND_BY_MACHINE
        } else {
            bytes
        }
    }

    /// Whether a peer votes, and has room for any batch.
    pub(super) fn could_lead(&self, peer: &Peer) -> bool {
        let needed = self.store.log_bytes().saturating_add(LEADER_ROOM_BYTES);
        peer.log_bytes_max != NOT_VOTING && peer.log_bytes_max & !BOUND_BY_MACHINE >= needed
    }

    /// Whether the keeper's machine is nearly out of disk space or memory, and a majority without it has clearly more room.
    pub(super) fn should_step_down(&self) -> bool {
        let own = match self.store.room_bytes() {
            _ if self.store.is_crowded_out => 0,
            room if room < LEADER_ROOM_BYTES && self.store.is_bound_by_disk() => room,
            _ => return false,
        };
        let needed = self
            .store
            .log_bytes()
            .saturating_add(2 * own + self.store.segment_bytes());
        let better = rooms(&self.peers, &self.store).filter(|room| room.log_bytes_max >= needed);
        better.count() > usize::from(self.seats()) / 2
    }
}

impl Leader<'_> {
    /// Allocates space for a batch. The inner error is the reply if a keeper lacks the room.
    pub(super) fn admit(&mut self, bytes: u64) -> io::Result<Result<(), Reply>> {
        let is_allowed = self.may_log_grow(bytes);
        if is_allowed && self.store.admit(bytes)? {
            self.state.refusal.take_if(|refusal| refusal.bytes <= bytes);
            return Ok(Ok(()));
        }
        self.state.may_step_down = true;
        if self.evict_for(bytes)? {
            return Ok(Err(Reply::Unavailable(Trouble::Busy)));
        }
        let room_bytes = if is_allowed {
            bytes.max(self.store.room_bytes() + 1)
        } else {
            bytes
        };
        self.state.refusal = Some(Refusal { bytes, room_bytes });
        Ok(Err(Reply::Full))
    }

    /// Forgets a refusal once there is room for its batch.
    pub(super) fn review_refusal(&mut self) {
        self.state.refusal = self.state.refusal.filter(|refusal| {
            self.store.room_bytes() < refusal.room_bytes || !self.may_log_grow(refusal.bytes)
        });
    }

    /// Whether this keeper's memory and the other keepers let the log grow by this much.
    fn may_log_grow(&self, bytes: u64) -> bool {
        if self.store.is_index_full || self.store.is_crowded_out {
            return false;
        }
        let until = self.store.log_bytes().saturating_add(bytes);
        let mut with_room = 1;
        let mut is_any_full = false;
        for room in rooms(self.peers, self.store) {
            if room.log_bytes_max >= until {
                with_room += 1;
            } else if room.is_bound_by_machine {
                is_any_full = true;
            } else {
                return false;
            }
        }
        !is_any_full || with_room > self.seats() / 2
    }
}

fn rooms<'a>(peers: &'a Peers, store: &Store) -> impl Iterator<Item = Room> + use<'a> {
    let group = store.membership().map(|own| own.group);
    let holders = (1..=SEATS_MAX).filter_map(|seat| peers.holder(seat));
    let voters = holders.filter(move |(_, report)| report.group == group);
    let advertised = voters.map(|(peer, _)| peer.log_bytes_max);
    advertised
        .filter(|advertised| *advertised != NOT_VOTING)
        .map(|advertised| Room {
            log_bytes_max: advertised & !BOUND_BY_MACHINE,
            is_bound_by_machine: advertised & BOUND_BY_MACHINE != 0,
        })
}
