//! What only the keepers and stores of earlier releases need.
//!
//! Nodes of those releases know only the role of each seat, such as `rolecast:keeper:2`.
//! So one keeper in each seat holds that role too, and a keeper that holds only that role runs an earlier release.

use std::collections::BTreeSet;
use std::time::Duration;

use rolecast_kept::{Capability, Message, Query, Release, StoreOptions};
use rolecast_membership::NodeId;

use super::finding::{Address, Probe};
use super::{Admission, KeptError, KeptStart, client};
use crate::node::layer::Core;

/// The era of a store whose keepers take no check-ins. The worker is admitted again when they are upgraded.
const BEFORE_UPGRADE: u64 = 0;

/// How often a keeper checks whether members of earlier releases have come or gone.
pub(super) const RELEASES_REVIEWED_EVERY: Duration = Duration::from_secs(1);

/// The members that run release 0.1.4 or an earlier one.
pub(super) async fn earlier_members(core: &Core) -> BTreeSet<NodeId> {
    let lacking = core.members_without(rolecast_membership::Capability::TimedTickets);
    lacking.await.unwrap_or_default()
}

/// The release of the keeper at an address, given the [`earlier_members`].
pub(super) fn release_at(address: Address, earlier: &BTreeSet<NodeId>) -> Release {
    match address.seat {
        Some(_) => Release::Earlier,
        None if earlier.contains(&address.node) => Release::Previous,
        None => Release::Current,
    }
}

/// Whether a keeper accepts peer messages in a request. Earlier releases treat every request as a query.
pub(super) fn takes_packets_as_requests(release: Release) -> bool {
    release != Release::Earlier
}

/// Whether this keeper's store has held messages, and may include keepers of earlier releases. Those do not report which store they have.
pub(super) fn may_share_store_with_old_keepers(probe: &Probe) -> bool {
    probe
        .affiliation()
        .is_some_and(|store| store.has_held_messages && !store.format.has(Capability::Members))
}

/// Whether a message has options or a group, which release 0.1.2 would ignore. That release refuses [`Query::StoreWith`] instead.
pub(super) fn needs_store_with(message: &Message, options: StoreOptions) -> bool {
    options != StoreOptions::default() || message.properties().group().is_some()
}

/// Admits a worker although the keepers take no check-ins, and returns its era. The first call creates or changes the consumer.
pub(super) async fn admit_without_check_in(admission: &Admission) -> Result<u64, KeptError> {
    if let Some(era) = admission.era {
        return Ok(era);
    }
    admission.subscribe().await?;
    Ok(BEFORE_UPGRADE)
}

/// Creates or changes a consumer at keepers that always start it at the oldest message. Fails if it should start elsewhere.
pub(super) async fn subscribe_without_start(admission: &Admission) -> Result<(), KeptError> {
    if admission.start != KeptStart::Oldest {
        return Err(KeptError::NeedsUpgrade);
    }
    let query = Query::Subscribe(admission.consumer.clone(), admission.settings.clone());
    client::change(&admission.core, &query, admission.timeout).await?;
    Ok(())
}
