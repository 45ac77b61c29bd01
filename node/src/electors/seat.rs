//! How a node becomes an elector.
//!
//! Seats are roles, so every node sees which node has which seat.
//! The mesh secret lets every node be an elector; a key derived from the secret would prove nothing more.

use std::sync::Arc;
use std::time::Duration;

use rolecast_protocol::Limits;
use rolecast_quorum::SEATS_MAX;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::elector_role;
use super::voting::{End, Voting};
use crate::channel::Channel;
use crate::driver::command::Command;
use crate::driver::shared::Shared;
use crate::error::StartError;
use crate::inbox::Inbox;

/// How long a starting node looks for the mesh before it takes its seat, which may be taken there.
const JOINED_WITHIN: Duration = Duration::from_secs(3);

/// A node that has found one member hears of the others, and of their seats, within this time.
const HEARD_WITHIN: Duration = Duration::from_millis(500);

/// A dead process is declared down well within this time.
const DECLARED_WITHIN: Duration = Duration::from_secs(30);

/// Fits the undecided tail of the log and the entries kept for a voter that lags a little, with a margin.
const LETTER_BYTES_MAX: usize = 12 << 20;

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
                "the number of electors is odd: two decide nothing when one of them is gone, and four bear no more losses than three"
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
        if limits.payload_bytes_max >= LETTER_BYTES_MAX {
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

/// Votes until the node is closed.
pub(crate) async fn serve(shared: Arc<Shared>, number: SeatNumber, mut seed: u64) {
    if !shared.has_peers() && !shared.is_seedless() {
        let mut has_peers = shared.watch_has_peers();
        // The others may start at this moment too.
        let joined = timeout(JOINED_WITHIN, has_peers.wait_for(|has_peers| *has_peers));
        let has_joined = joined.await.is_ok();
        if has_joined {
            sleep(HEARD_WITHIN).await;
        }
    }
    // The epoch exceeds that of every process that had the seat before.
    let mut started = shared.epoch().0;
    while let Some((inbox, has_waited)) = take_seat(&shared, number).await {
        let voting = Voting::new(&shared, number, (started, seed), has_waited);
        match voting.run(inbox).await {
            End::Closed => return,
            End::Displaced => tracing::warn!(
                seat = number.seat,
                "another node has this elector's seat: this one votes no more until that is gone"
            ),
        }
        started += 1;
        seed = seed.wrapping_add(1);
    }
}

/// Waits until no other node has the seat, and takes it; `None` if the node is closed.
///
/// The flag says whether the wait was so long that the other node must have been alive.
async fn take_seat(shared: &Arc<Shared>, number: SeatNumber) -> Option<(Inbox, bool)> {
    let SeatNumber { seat, seats } = number;
    let role = elector_role(seat);
    let channel = Channel::new(Arc::clone(shared), Ok(role.clone()));
    let mut changes = channel.holder_changes().ok()?;
    let mut is_told = false;
    let began = Instant::now();
    loop {
        let holders = channel.holders().await.ok()?;
        let Some(holder) = holders.first() else {
            break;
        };
        if !is_told {
            tracing::warn!(
                seat,
                %holder,
                "this elector's seat is taken: this node votes when the other one is gone; stop that, or start this one with another seat"
            );
        }
        is_told = true;
        changes.next().await?;
    }
    let has_waited = is_told && began.elapsed() > DECLARED_WITHIN;
    if has_waited {
        tracing::warn!(
            seat,
            "this elector's seat is free: this node joins the other electors; if they are all gone for good, start it again"
        );
    }
    let (done, registered) = oneshot::channel();
    let register = Command::Register {
        role,
        replay: 0,
        done,
    };
    shared.submit(register).ok()?;
    match registered.await.ok()? {
        Ok(inbox) => {
            tracing::info!(seat, seats, "this node is an elector");
            Some((inbox, has_waited))
        }
        Err(error) => {
            tracing::error!(%error, seat, "this node cannot be an elector");
            None
        }
    }
}
