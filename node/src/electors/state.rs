//! What a node's handles, its agent and its elector share, and how the core calls them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rolecast_membership::{INTERNAL_PREFIX, Profile, RoleName};
use rolecast_quorum::{SEATS_MAX, Timing};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::agent::AgentCommand;
use super::feeds::{AtLimit, register_role};
use super::local::{KeeperNeeds, LocalElector, OwnSeat};
use super::lock::LockLines;
use super::queries::wait_for_owner;
use super::{elector_role, seat_of};
use crate::error::{ClosedReason, RegisterError};
use crate::node::layer::{Access, BoxFuture, Consensus, Core, Occupancy};
use crate::runtime::watch;
use crate::{Filter, Inbox};

/// Bytes of messages that may wait for their positions.
const ORDER_PERMITS_BYTES: usize = 8 << 20;
/// The memory overhead of such a message.
const ORDER_BYTES: usize = 64;
/// After this long a role is registered even if no elector has reported its first position.
const FIRST_POSITION_WITHIN: Duration = Duration::from_secs(1);
/// The same for the kinds of subscription that a gateway makes. After a crash its clients subscribe again, while the elector that is asked may be the dead node.
const RELAYED_POSITION_WITHIN: Duration = Duration::from_millis(100);

/// This layer's state in one node.
pub(crate) struct Electors {
    /// The timing of electors and their clients.
    pub(crate) timing: Timing,
    /// What this node's elector shares with it, if it is one.
    pub(super) local: LocalElector,
    /// The channel to the task that queries the electors. It is closed when the node is.
    pub(super) agent: mpsc::UnboundedSender<AgentCommand>,
    /// The unique roles that the program has claimed.
    pub(super) claimed: tokio::sync::watch::Sender<Vec<RoleName>>,
    pub(super) lock_lines: LockLines,
    /// The seats that are taken, one bit for each.
    seats: watch::Sender<u8>,
    /// Whether any seat was ever taken.
    were_seen: AtomicBool,
    order_permits: Semaphore,
}

impl Core {
    pub(crate) fn electors(&self) -> &Electors {
        self.state()
    }
}

impl Electors {
    /// Returns the state, and the commands for the node's [`Agent`](super::Agent).
    pub(crate) fn new(profile: Profile) -> (Self, mpsc::UnboundedReceiver<AgentCommand>) {
        let (agent, commands) = mpsc::unbounded_channel();
        let electors = Electors {
            timing: match profile {
                Profile::Wan => Timing::FAR,
                _ => Timing::NEAR,
            },
            local: LocalElector::default(),
            agent,
            claimed: tokio::sync::watch::Sender::default(),
            lock_lines: LockLines::default(),
            seats: watch::Sender::new(0),
            were_seen: AtomicBool::new(false),
            order_permits: Semaphore::new(ORDER_PERMITS_BYTES),
        };
        (electors, commands)
    }

    /// The seats that are taken.
    pub(crate) fn seats(&self) -> Vec<u8> {
        let seats = *self.seats.borrow();
        (1..=8)
            .filter(|seat| seats & 1 << (seat - 1) != 0)
            .collect()
    }

    pub(crate) fn watch_seats(&self) -> watch::Receiver<u8> {
        self.seats.subscribe()
    }

    pub(crate) fn watch_own_seat(&self) -> watch::Receiver<OwnSeat> {
        self.local.seat.subscribe()
    }

    pub(crate) fn set_keeper_needs(&self, needs: KeeperNeeds) {
        let change = |known: &mut KeeperNeeds| std::mem::replace(known, needs) != needs;
        self.local.keeper_needs.send_if_modified(change);
    }

    /// Whether this node has ever known of an elector.
    pub(super) fn were_seen(&self) -> bool {
        self.were_seen.load(Ordering::Acquire)
    }

    /// Reserves permits for a totally ordered message, without waiting; returns their number.
    pub(super) fn try_reserve_order(&self, payload_bytes: usize) -> Option<u32> {
        let cost = order_cost(payload_bytes);
        self.order_permits.try_acquire_many(cost).ok()?.forget();
        Some(cost)
    }

    /// Waits for the permits of a totally ordered message, and returns their number; `None` if the node is closed.
    pub(super) async fn reserve_order(&self, payload_bytes: usize) -> Option<u32> {
        let cost = order_cost(payload_bytes);
        self.order_permits.acquire_many(cost).await.ok()?.forget();
        Some(cost)
    }

    /// Releases the permits of totally ordered messages.
    pub(super) fn release_order(&self, cost: usize) {
        self.order_permits.add_permits(cost);
    }
}

impl Consensus for Electors {
    fn register<'a>(
        &self,
        core: &'a Core,
        role: RoleName,
        replay: u32,
        filter: Filter,
        access: Access,
    ) -> BoxFuture<'a, Result<Inbox, RegisterError>> {
        // Internal roles are never refused, so that a daemon can start while the electors are at their limit.
        let at_limit = if role.as_str().starts_with(INTERNAL_PREFIX) {
            AtLimit::Wait
        } else {
            AtLimit::Refuse
        };
        let within = match access {
            Access::Exclusive | Access::Watching | Access::Shared => FIRST_POSITION_WITHIN,
            _ => RELAYED_POSITION_WITHIN,
        };
        Box::pin(register_role(
            core, role, replay, filter, access, within, at_limit,
        ))
    }

    fn await_owner<'a>(
        &self,
        core: &'a Core,
        role: &'a RoleName,
        deadline: Instant,
    ) -> BoxFuture<'a, bool> {
        // The library's own roles are never unique, so keepers and workers do not wait for an election of the electors.
        let may_have_owner =
            *self.seats.borrow() != 0 && !role.as_str().starts_with(INTERNAL_PREFIX);
        Box::pin(async move { may_have_owner && wait_for_owner(core, role, deadline).await })
    }

    fn catch_up(&self, role: RoleName) -> BoxFuture<'static, bool> {
        let (done, caught_up) = oneshot::channel();
        // Dropping the command of a closed node ends the wait.
        drop(self.agent.send(AgentCommand::CatchUp { role, done }));
        Box::pin(async { caught_up.await.is_ok() })
    }

    fn claimed_roles(&self) -> tokio::sync::watch::Receiver<Vec<RoleName>> {
        self.claimed.subscribe()
    }

    fn on_holders(&self, role: &RoleName, occupancy: &dyn Fn() -> Occupancy) {
        let Some(seat) = seat_of(role) else {
            return;
        };
        let occupancy = occupancy();
        let bit = 1 << (seat - 1);
        self.local
            .note_vacancy(seat, occupancy == Occupancy::Failed);
        if occupancy == Occupancy::Held {
            self.were_seen.store(true, Ordering::Release);
        }
        self.seats.send_if_modified(|seats| {
            let before = *seats;
            *seats = match occupancy {
                Occupancy::Held => before | bit,
                Occupancy::Vacant | Occupancy::Failed => before & !bit,
            };
            *seats != before
        });
    }

    fn on_silence(&self, holds: &dyn Fn(&RoleName) -> bool) {
        let silent = &self.local.silent_seats;
        if silent.receiver_count() == 0 {
            return;
        }
        for seat in (1..=SEATS_MAX).filter(|seat| holds(&elector_role(*seat))) {
            silent.send_if_modified(|seats| seats.insert(seat));
        }
    }

    fn defers_shutdown(&self, reason: ClosedReason, patience: Duration) -> bool {
        self.local.defers_shutdown(reason, patience)
    }

    fn on_closing(&self) {
        self.order_permits.close();
    }
}

/// The permits that a totally ordered message takes.
fn order_cost(payload_bytes: usize) -> u32 {
    (payload_bytes + ORDER_BYTES).min(ORDER_PERMITS_BYTES) as u32
}
