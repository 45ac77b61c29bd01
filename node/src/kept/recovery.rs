//! The recovery of a store that has stopped, or was restored.

use std::time::Duration;

use rolecast_kept::{Query, Recovery, Reply, Trouble};

use super::client::{PAUSE, ask, into_result, is_transient};
use super::finding::{Probe, collect_probes};
use super::{KeeperInfo, KeptError};
use crate::Node;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;

/// How long a recovery waits for all keepers, and how long it may take to write a checkpoint.
const KEEPERS_WITHIN: Duration = Duration::from_secs(10);
const RECOVERED_WITHIN: Duration = Duration::from_secs(60);

/// What [`Node::recover_store`] has done, or would do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreRecovery {
    /// The seat whose copy is kept.
    pub seat: u8,
    /// Whether the store had stopped. If not, no readable message is lost.
    pub was_stopped: bool,
    /// The messages in that copy.
    pub messages: u64,
    /// Those of them that are damaged there.
    pub unreadable: u64,
    /// Whether parts of that copy's log are damaged. Their messages are lost, and later ones may be delivered again.
    pub has_gaps: bool,
    /// The age of the copy's last entry, if what was confirmed since then may be lost.
    pub lost_since: Option<Duration>,
}

impl Node {
    /// Recovers a store that has stopped because no majority of its directories is intact.
    ///
    /// Every seat needs a running keeper, if only with an empty directory. The best copy is kept, and the others start from it.
    /// It also gives up the messages of which no keeper has an intact copy.
    ///
    /// It begins a new era even if the store works, so call it after every restore: positions jump ahead, and running workers create their consumers again.
    /// Dropped before it resolved, the store may or may not be recovered.
    ///
    /// # Errors
    /// A keeper does not answer, or has the directory of another store.
    pub async fn recover_store(&self) -> Result<StoreRecovery, KeptError> {
        let core = self.core();
        let first = recover(&core, false).await?;
        let mut last = first.clone();
        if first.was_stopped && first.unreadable > 0 {
            // A keeper that catches up may bring intact copies of its own.
            let deadline = deadline_in(RECOVERED_WITHIN);
            let is_behind =
                |keeper: &KeeperInfo| keeper.trouble.is_some() && keeper.seat <= keeper.seats;
            while self.keepers().await.iter().any(is_behind) {
                if deadline_in(PAUSE) >= deadline {
                    return Err(KeptError::unavailable(
                        "the store is recovered, but still has damaged messages: recover it again when all keepers have caught up",
                    ));
                }
                core.pause(4 * PAUSE).await;
            }
        }
        // Each step gives up some messages of one role. The step that finds none begins the era.
        while last.unreadable > 0 {
            last = recover(&core, false).await?;
        }
        Ok(first)
    }

    /// Says what [`recover_store`](Self::recover_store) would do, and changes nothing.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// As for `recover_store`.
    pub async fn plan_store_recovery(&self) -> Result<StoreRecovery, KeptError> {
        recover(&self.core(), true).await
    }
}

impl StoreRecovery {
    fn new(recovery: Recovery) -> Self {
        StoreRecovery {
            seat: recovery.seat,
            was_stopped: recovery.was_stopped,
            messages: recovery.messages,
            unreadable: recovery.unreadable,
            has_gaps: recovery.has_gaps,
            lost_since: recovery.lost_since_ms.map(Duration::from_millis),
        }
    }
}

async fn recover(core: &Core, is_dry_run: bool) -> Result<StoreRecovery, KeptError> {
    let deadline = deadline_in(KEEPERS_WITHIN);
    loop {
        match try_recover(core, is_dry_run).await {
            // The recovery may have been made, and a repeat would begin yet another era.
            Err(error @ KeptError::Unknown { .. }) => return Err(error),
            Err(error) if is_transient(&error) && deadline_in(PAUSE) < deadline => {
                core.pause(4 * PAUSE).await;
            }
            done => return done.map(StoreRecovery::new),
        }
    }
}

/// Asks the keepers in turn. Only one of them runs the recovery, and the others redirect.
async fn try_recover(core: &Core, is_dry_run: bool) -> Result<Recovery, KeptError> {
    let query = encode(&Query::Recover { is_dry_run });
    let mut error = KeptError::unavailable("no keeper answers");
    let mut answering = collect_probes(core).await?;
    answering.retain(|keeper| keeper.status.is_some());
    let mut rivals = answering.iter().filter_map(|own| own.affiliation()?.rival);
    if rivals.any(|rival| rival.is_present) {
        return Err(KeptError::unavailable(Trouble::two_stores()));
    }
    for Probe { node, .. } in answering {
        match into_result(ask(core, node, query.clone(), deadline_in(RECOVERED_WITHIN)).await?) {
            Ok(Reply::Recovery(recovery)) => return Ok(recovery),
            Ok(_) => {}
            Err(refusal) => error = refusal,
        }
    }
    Err(error)
}
