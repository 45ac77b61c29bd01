//! What an elector's task shares with its node, and what it tells its operator.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast_membership::{NodeId, Time};
use rolecast_quorum::{Elector, SEATS_MAX, WaitReason};
use tokio::sync::oneshot;

use super::info::{ElectorState, OwnElector, state_of};
use super::size::GroupSize;
use crate::error::ClosedReason;
use crate::runtime::watch;

/// A wait reason is logged once it has lasted this long, and a lost majority sooner.
const LOGGED_AFTER: Duration = Duration::from_secs(4);
const NO_QUORUM_LOGGED_AFTER: Duration = Duration::from_secs(1);

/// The reason that an elector reports while its writes fail.
pub(super) const CANNOT_WRITE: &str = "it cannot write to its state directory, as its log shows; unless a majority can, no long lease is granted";

/// The reason that an elector reports while a write hangs.
pub(super) const DISK_HANGS: &str = "the disk of its state directory does not answer; unless a majority can write, no long lease is granted";

/// A shutdown that waits for the elector.
pub(super) struct Deferred {
    pub(super) reason: ClosedReason,
    pub(super) patience: Duration,
}

/// The state of this node's elector, for other tasks.
#[derive(Default)]
pub(crate) struct LocalElector {
    inner: Mutex<Inner>,
    pub(super) seat: watch::Sender<OwnSeat>,
    pub(super) group_size: watch::Sender<Option<GroupSize>>,
    pub(super) keeper_needs: watch::Sender<KeeperNeeds>,
    /// The seats whose nodes have fallen silent, until the elector has been told.
    pub(super) silent_seats: watch::Sender<BTreeSet<u8>>,
}

/// What a node's elector and its keeper have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnSeat {
    /// The number of seats that the node asks for.
    pub(crate) seats: u8,
    /// The number of seats that the elector asks for. It differs from `seats` only after the elector's seat was removed.
    pub(super) elector_seats: u8,
    pub(crate) seating: Seating,
    /// Whether the node's shutdown waits for its seat to be removed.
    pub(crate) is_leaving: bool,
}

/// Whether a node's elector has its seat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Seating {
    /// The node is looking for its mesh, in which the seat may be taken.
    #[default]
    Looking,
    Waiting,
    Seated,
}

/// What a node's keeper asks of its elector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeeperNeeds {
    /// The keeper was replaced, so the elector should leave the seat to the new machine.
    pub(crate) is_retired: bool,
    /// The node has to keep running, because removing the keeper's seat needs that keeper's vote.
    pub(crate) delays_shutdown: bool,
}

#[derive(Default)]
struct Inner {
    own: Option<OwnElector>,
    /// Set while the group may need this elector's vote to shrink without it.
    defer: Option<oneshot::Sender<Deferred>>,
    /// Which seats are empty because their nodes were declared failed.
    failed: [bool; SEATS_MAX as usize + 1],
}

impl LocalElector {
    /// Marks the node as an elector.
    pub(crate) fn open(&self, seats: u8) {
        self.seat.send_modify(|own| {
            own.seats = seats;
            own.elector_seats = seats;
        });
        self.wait("it is looking for the mesh".to_owned());
    }

    pub(super) fn wait_for_seat(&self, holder: NodeId) {
        self.set_seating(Seating::Waiting);
        self.wait(format!(
            "node {holder} has its seat: this one votes when that one is gone"
        ));
    }

    pub(super) fn set_seating(&self, seating: Seating) {
        let change = |own: &mut OwnSeat| std::mem::replace(&mut own.seating, seating) != seating;
        self.seat.send_if_modified(change);
    }

    pub(super) fn wait(&self, reason: String) {
        self.lock().own = Some(OwnElector {
            state: ElectorState::Waits,
            is_ready: false,
            reason: Some(reason),
            leader_changes: 0,
        });
    }

    pub(super) fn own(&self) -> Option<OwnElector> {
        self.lock().own.clone()
    }

    /// Records whether a seat is empty because its node was declared failed.
    pub(crate) fn note_vacancy(&self, seat: u8, has_failed: bool) {
        self.lock().failed[usize::from(seat)] = has_failed;
    }

    /// Whether a seat is empty because its node was declared failed.
    pub(super) fn has_failed(&self, seat: u8) -> bool {
        self.lock().failed[usize::from(seat)]
    }

    /// Routes the next shutdown to the elector first, until the receiver is dropped.
    pub(super) fn defer_shutdown(&self) -> oneshot::Receiver<Deferred> {
        let (defer, deferred) = oneshot::channel();
        self.lock().defer = Some(defer);
        deferred
    }

    /// Whether the elector takes over this shutdown, and submits it again when it is done.
    pub(crate) fn defers_shutdown(&self, reason: ClosedReason, patience: Duration) -> bool {
        let defer = self.lock().defer.take();
        defer.is_some_and(|defer| defer.send(Deferred { reason, patience }).is_ok())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Each field is well-formed at every point.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Publishes the state of an elector, and logs what keeps it from working.
#[derive(Default)]
pub(super) struct Reporter {
    /// The wait reason, the readiness and the leader that were published last.
    published: Option<(Option<WaitReason>, bool, Option<u8>)>,
    since: Time,
    logged: Option<WaitReason>,
    /// The size of the last group in which the elector voted.
    size: usize,
    /// The seat of the last leader that had a majority.
    leader: Option<u8>,
    leader_changes: u64,
    /// Whether the elector was killed, or stopped while its group worked, and has not voted since.
    pub(super) is_expected_back: bool,
}

impl Reporter {
    pub(super) fn report(&mut self, now: Time, elector: &Elector, local: &LocalElector) {
        let wait_reason = elector.wait_reason();
        self.is_expected_back &= wait_reason.is_some();
        let is_ready = elector.is_ready() && !self.is_expected_back;
        let current = (wait_reason, is_ready, elector.seat().leader());
        let before = self.published.replace(current);
        if before != Some(current) {
            if let (None, _, Some(leader)) = current
                && self
                    .leader
                    .replace(leader)
                    .is_some_and(|last| last != leader)
            {
                self.leader_changes += 1;
            }
            local.lock().own = Some(OwnElector {
                state: state_of(&elector.status()),
                is_ready,
                reason: wait_reason.map(|why| why.to_string()),
                leader_changes: self.leader_changes,
            });
        }
        if before.is_none_or(|(before, ..)| before != wait_reason) {
            self.since = now;
        }
        let size = elector.seat().members().len();
        if size > 0 {
            let before = std::mem::replace(&mut self.size, size);
            if size < before {
                tracing::warn!(before, size, "the group of electors has shrunk");
            }
        }
        if self.logged != wait_reason {
            self.log(now.since(self.since), elector.voter().seat, wait_reason);
        }
    }

    fn log(&mut self, lasted: Duration, seat: u8, wait_reason: Option<WaitReason>) {
        match wait_reason {
            None => tracing::warn!(seat, "this elector votes with a majority"),
            Some(why @ WaitReason::NoQuorum) if lasted >= NO_QUORUM_LOGGED_AFTER => {
                tracing::warn!(seat, "this elector has lost the majority: {why}");
            }
            Some(why) if lasted >= LOGGED_AFTER => {
                tracing::warn!(seat, "this elector does not vote: {why}");
            }
            Some(_) => return,
        }
        self.logged = wait_reason;
    }
}

/// Logs that two groups have met. They may have granted one role twice, and ordered different messages.
pub(super) fn report_rival(seat: u8, prevails: bool) {
    let outcome = if prevails {
        "the other group goes on, and this elector leaves its own"
    } else {
        "this elector's group goes on, and the other one gives way"
    };
    tracing::error!(
        seat,
        "two groups of electors have met, so a role may have had two owners: {outcome}"
    );
}

pub(super) fn report_failed_write(error: &std::io::Error) {
    tracing::error!(
        %error,
        "this elector cannot write to its state directory, and keeps trying: free some space there"
    );
}
