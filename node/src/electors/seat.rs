//! How a node becomes an elector.
//!
//! Seats are roles, so every node sees which node has which seat.
//! The mesh secret lets every node be an elector; a key derived from the secret would prove nothing more.

use std::time::Duration;

use rolecast_protocol::Limits;
use rolecast_quorum::{ElectorConfig, Query, SEATS_MAX, Status};
use tokio::time::{sleep, timeout};

use super::agent::ask;
use super::local::Seating;
use super::queries::statuses;
use super::size::{self, Size};
use super::voting::{ElectorTask, End};
use super::{Store, elector_role};
use crate::error::{RegisterError, StartError};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{HolderChange, Inbox, NodeId};

/// How long a starting node looks for the mesh before it takes its seat. Another node may already hold that seat.
const JOINED_WITHIN: Duration = Duration::from_secs(3);

/// A node that has found one member hears of the others, and of their seats, within this time.
const HEARD_WITHIN: Duration = Duration::from_millis(500);

/// A living elector answers within this time.
const ANSWERED_WITHIN: Duration = Duration::from_secs(3);

/// The interval at which retired electors leave. It is long enough for one to leave and for the others to notice.
const LEAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Fits the uncommitted tail of the log and the entries kept for a voter that lags a little, with a margin.
const PACKET_BYTES_MAX: usize = 12 << 20;

const RETIRED: &str = "its keeper is retired, so it leaves the seat to the node that has replaced it: see `rolecast kept`";

/// Which elector a node is, and how many there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SeatNumber {
    pub(crate) seat: u8,
    pub(crate) seats: u8,
}

impl SeatNumber {
    /// Validates a seat number.
    pub(crate) fn new(seat: u8, seats: u8) -> Result<Self, StartError> {
        let problem = match (seat, seats) {
            (_, seats) if seats > SEATS_MAX => "there are at most seven electors",
            (_, 0 | 2 | 4 | 6) => {
                "the number of electors is odd: two decide nothing when one of them is gone, and four tolerate no more failures than three"
            }
            (seat, seats) if !(1..=seats).contains(&seat) => {
                "seats are counted from 1 to their number"
            }
            _ => return Ok(SeatNumber { seat, seats }),
        };
        Err(StartError::Elector {
            seat,
            seats,
            problem,
        })
    }

    /// Whether an elector can work within these limits.
    pub(crate) fn check(self, limits: &Limits) -> Result<(), StartError> {
        if limits.payload_bytes_max >= PACKET_BYTES_MAX {
            return Ok(());
        }
        let problem = "electors send each other up to 12 MiB at once: leave `Limits::payload_bytes_max` at 16 MiB";
        Err(StartError::Elector {
            seat: self.seat,
            seats: self.seats,
            problem,
        })
    }
}

/// Makes the node an elector, and returns the task that votes until the node is closed.
pub(crate) fn serve(
    core: Core,
    seat: u8,
    size: Size,
    store: Option<Store>,
    seed: u64,
) -> impl Future<Output = ()> {
    core.electors().local.open(size.seats);
    async move {
        let sizing = size::follow(core.clone(), seat, size, store.clone());
        tokio::join!(biased; sizing, vote(core, seat, store, seed));
    }
}

async fn vote(core: Core, seat: u8, mut store: Option<Store>, mut seed: u64) {
    if core.is_joining() {
        let mut has_peers = core.watch_has_peers();
        // The others may start at this moment too.
        let joined = timeout(JOINED_WITHIN, has_peers.wait_for(|has_peers| *has_peers));
        let has_joined = joined.await.is_ok();
        if has_joined {
            sleep(HEARD_WITHIN + core.electors().timing.slack / 2).await;
        }
    }
    // The epoch exceeds that of every process that had the seat before.
    let mut started = core.epoch().0;
    let mut is_contested = false;
    while let Some((inbox, only_joins)) = take_seat(&core, seat, is_contested).await {
        let local = &core.electors().local;
        local.set_seating(Seating::Seated);
        let seats = local.seat.borrow().elector_seats;
        let config = ElectorConfig {
            node: Some(core.id()),
            timing: core.electors().timing,
            directory: store.as_ref().map(Store::directory),
            only_joins,
            ..ElectorConfig::new(seat, seats, started, seed)
        };
        match ElectorTask::new(&core, config, store.as_mut())
            .run(inbox, retired_and_contested(&core, seat))
            .await
        {
            End::Closed => return,
            End::Displaced => tracing::warn!(
                seat,
                "another node has this elector's seat: this one stops voting until that node is gone"
            ),
            End::Retired => tracing::warn!(seat, "this elector stops voting: {RETIRED}"),
        }
        local.set_seating(Seating::Waiting);
        is_contested = true;
        started += 1;
        seed = seed.wrapping_add(1);
    }
}

/// Resolves once this node's keeper is retired, another node claims its seat, and the group can do without this elector.
///
/// A machine learns only from the other keepers that it was replaced. By then its elector may have taken the empty seat.
async fn retired_and_contested(core: &Core, seat: u8) {
    let mut keeper = core.electors().local.keeper_needs.subscribe();
    while keeper.wait_for(|needs| needs.is_retired).await.is_ok()
        && await_other_claimant(core, seat).await.is_some()
    {
        // Several keepers may be retired at once. Their electors leave one by one, so that the group keeps its majority.
        sleep(LEAVE_INTERVAL * u32::from(seat)).await;
        // The keeper may have been readmitted meanwhile.
        if !is_needed(core, seat).await && keeper.borrow().is_retired {
            return;
        }
    }
    // The node is closed, which the elector notices by itself.
    std::future::pending::<()>().await;
}

/// Whether this seat's group works, and would have no majority without it.
async fn is_needed(core: &Core, seat: u8) -> bool {
    let mut working = Vec::from_iter(statuses(core).await.into_iter().filter_map(|(_, own)| own));
    working.retain(|status| status.has_quorum);
    let Some(own) = working.iter().find(|status| status.voter.seat == seat) else {
        return false;
    };
    let is_full_member =
        |status: &&Status| status.voter.seat != seat && status.wait_reason.is_none();
    // A sole elector never counts as needed, because no successor can be admitted until it leaves.
    own.members.len() > 1 && working.iter().filter(is_full_member).count() <= own.members.len() / 2
}

/// Waits until another node claims this seat; `None` if this node is closed.
async fn await_other_claimant(core: &Core, seat: u8) -> Option<NodeId> {
    let claims = core.channel(Ok(size::claim_role(seat)));
    let mut changes = claims.holder_changes().ok()?;
    loop {
        if let HolderChange::Came(node) = changes.next().await?
            && node != core.id()
        {
            return Some(node);
        }
    }
}

/// Waits until no other node has the seat, and takes it; `None` if the node is closed.
///
/// `is_contested` says that another node has claimed the seat. A node whose keeper is retired then does not take it, even if it is empty.
/// Also returns whether the previous holder may still be voting: it answered during the wait, and was then declared failed.
async fn take_seat(core: &Core, seat: u8, mut is_contested: bool) -> Option<(Inbox, bool)> {
    let local = &core.electors().local;
    let mut keeper = local.keeper_needs.subscribe();
    let role = elector_role(seat);
    let channel = core.channel(Ok(role.clone()));
    let mut changes = channel.holder_changes().ok()?;
    let mut has_warned = false;
    let mut was_alive = false;
    loop {
        let holders = channel.holders().await.ok()?;
        let Some(holder) = holders.iter().find(|holder| **holder != core.id()) else {
            if holders.is_empty() && is_contested && keeper.borrow_and_update().is_retired {
                local.wait(RETIRED.to_owned());
                tokio::select! {
                    biased;
                    change = changes.next() => drop(change?),
                    _ = keeper.changed() => {}
                }
                continue;
            }
            if holders.is_empty() {
                break;
            }
            // This node's own registration is about to end.
            changes.next().await?;
            continue;
        };
        if !has_warned {
            tracing::warn!(
                seat,
                %holder,
                "this elector's seat is taken: this node votes when the other one is gone; stop that, or start this one with another seat"
            );
        }
        local.wait_for_seat(*holder);
        has_warned = true;
        is_contested = true;
        tokio::select! {
            biased;
            change = changes.next() => drop(change?),
            () = responds(core, seat), if !was_alive => was_alive = true,
        }
    }
    let only_joins = was_alive && local.has_failed(seat);
    match core.hold(role, 0).await {
        Ok(inbox) => {
            let seats = local.seat.borrow().elector_seats;
            tracing::info!(seat, seats, "this node is an elector");
            Some((inbox, only_joins))
        }
        Err(RegisterError::Closed(_)) => None,
        Err(error) => {
            tracing::error!(%error, seat, "this node cannot be an elector");
            None
        }
    }
}

/// Resolves once the elector in a seat has answered.
async fn responds(core: &Core, seat: u8) {
    let status = || {
        ask(
            core,
            seat,
            Query::Status.into(),
            deadline_in(ANSWERED_WITHIN),
        )
    };
    while status().await.is_none() {
        sleep(HEARD_WITHIN).await;
    }
}
