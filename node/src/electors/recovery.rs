//! Bootstraps a new group of electors when the majority of the former one is gone for good.

use std::time::Duration;

use rolecast_quorum::{Query, QueryReply, Status};
use tokio::time::Instant;

use super::info::{ElectorState, state_of};
use super::queries::{ask_all, may_have_electors, statuses};
use crate::Node;
use crate::error::NO_ELECTORS;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;

/// How long to wait for the mesh to declare dead electors failed, and then for the new group.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);

/// Why the electors have founded no new group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// No node of the mesh is an elector. Nothing has changed.
    #[error("{NO_ELECTORS}")]
    NoElectors,
    /// A majority of the electors works. Nothing has changed.
    #[error(
        "a majority of the electors works, so there is nothing to recover: start a missing seat, and they admit it"
    )]
    NotNeeded,
    /// The node in this seat is a member of the mesh, and does not answer. Nothing has changed.
    #[error(
        "the elector in seat {0} is in the mesh and does not answer, so it may still vote: stop it, and try again"
    )]
    Silent(u8),
    /// This process is restricted to some roles. Nothing has changed.
    #[error("this process is restricted to some roles, so it may not recover the electors")]
    Forbidden,
    /// The electors were told to recover, and have no leader yet.
    #[error(
        "the electors were told to recover, and have founded no group yet: `rolecast electors` shows why"
    )]
    TimedOut,
}

impl Node {
    /// Makes the reachable electors found a new group without the majority of the former one, and returns their seats.
    ///
    /// **Call it only if the missing electors are gone for good.**
    /// If they still run beyond a partition, or come back there with their state directories, a role can have two owners.
    /// Ordered messages that no holder has taken are lost, and every role is granted again.
    /// The new group grows to its configured size once all seats are taken.
    ///
    /// Dropped before it resolved, the electors may or may not recover.
    ///
    /// # Errors
    /// [`RecoverError`] says whether anything has changed.
    pub async fn recover_electors(&self) -> Result<Vec<u8>, RecoverError> {
        let core = &self.core();
        if !core.is_unrestricted() {
            return Err(RecoverError::Forbidden);
        }
        if !may_have_electors(core).await {
            return Err(RecoverError::NoElectors);
        }
        let seats = survivors(core).await?;
        let query = Query::Recover(seats.iter().copied().collect());
        let replies = ask_all(core, seats.clone(), &query).await;
        let refuses = |(_, reply): &(u8, _)| *reply == Some(QueryReply::Recovering(false));
        if replies.iter().all(refuses) {
            return Err(RecoverError::NotNeeded);
        }
        let deadline = deadline_in(PATIENCE);
        while Instant::now() < deadline {
            let mut statuses = statuses(core).await.into_iter().filter_map(|(_, s)| s);
            if statuses.any(|status| state_of(&status) == ElectorState::Leads) {
                return Ok(seats);
            }
            core.pause(PAUSE).await;
        }
        Err(RecoverError::TimedOut)
    }
}

/// The seats of the reachable electors, once the mesh has declared all others failed.
async fn survivors(core: &Core) -> Result<Vec<u8>, RecoverError> {
    let deadline = deadline_in(PATIENCE);
    loop {
        let statuses = statuses(core).await;
        let seat_with = |is_so: fn(Option<&Status>) -> bool| {
            let found = statuses.iter().find(|(_, status)| is_so(status.as_ref()));
            found.map(|(seat, _)| *seat)
        };
        if statuses.is_empty() {
            return Err(RecoverError::NoElectors);
        }
        if seat_with(|status| status.is_some_and(|status| status.has_quorum)).is_some() {
            return Err(RecoverError::NotNeeded);
        }
        match seat_with(|status| status.is_none()) {
            None => return Ok(statuses.into_iter().map(|(seat, _)| seat).collect()),
            Some(seat) if Instant::now() >= deadline => return Err(RecoverError::Silent(seat)),
            Some(_) => core.pause(PAUSE).await,
        }
    }
}
