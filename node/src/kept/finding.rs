//! Where the keepers of a mesh are, and which of them leads this node's store.
//!
//! A node that knows no leader asks all keepers for their status, which changes nothing. Only one that says it leads gets a query.
//! So while the keepers are down, a message is known not to be stored.
//! A node keeps using the same store while any keeper has it, or while another store's leader remembers it as a rival.

use std::time::Duration;

use rolecast_kept::{Affiliation, KeeperStatus, Participation, Query, Reply, Trouble};
use rolecast_membership::NodeId;
use tokio::time::Instant;

use super::client::ask;
use super::{KeptError, keeper_channel};
use crate::error::NotSent;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::runtime::future_set::FutureSet;
use crate::runtime::mutex::Mutex;

/// The timeout of a query for a keeper's status.
const STATUS_WITHIN: Duration = Duration::from_millis(750);
/// The cap on the delay that a leader reports for slow disks.
const DELAY_MAX: Duration = Duration::from_secs(40);
const SILENT: &str = "no keeper answers";
const GONE: &str = "the store that this node has used is gone, and the mesh has another one: start the keepers of the former, or restart this node to use the other";

/// One keeper's answer to a query for its status.
pub(super) struct Probe {
    pub(super) node: NodeId,
    /// `None` if the keeper has not answered.
    pub(super) status: Option<KeeperStatus>,
}

/// What a node knows of the leader.
#[derive(Default)]
pub(super) struct KnownLeader {
    known: Mutex<Known>,
    /// Locked during a search. It holds the last failure, which is also returned to the queries that waited for that search.
    search: tokio::sync::Mutex<Option<(Instant, KeptError)>>,
}

#[derive(Clone, Copy, Default)]
struct Known {
    node: Option<NodeId>,
    /// The id of the last store that this node has used.
    store: Option<u64>,
    /// How much later than usual the leader may answer, because the disks are slow.
    delay: Duration,
}

impl KnownLeader {
    pub(super) fn of_store(store: u64) -> Self {
        let leader = KnownLeader::default();
        leader.known.lock().store = Some(store);
        leader
    }

    pub(super) async fn find(&self, core: &Core, deadline: Instant) -> Result<NodeId, KeptError> {
        let known = || self.known.lock().node;
        if let Some(node) = known() {
            return Ok(node);
        }
        let began = Instant::now();
        let find = async {
            let mut failure = self.search.lock().await;
            // Another query may have searched while this one waited for the lock.
            if let Some(node) = known() {
                return Ok(node);
            }
            if let Some((_, error)) = failure.as_ref().filter(|(at, _)| *at > began) {
                return Err(error.clone());
            }
            let own = self.store().or_else(|| store_of_own_keeper(core));
            match search(core, own).await {
                Ok(leader) => {
                    *self.known.lock() = Known {
                        node: Some(leader.node),
                        store: leader.store().or(own),
                        delay: leader.delay(),
                    };
                    Ok(leader.node)
                }
                Err(error) => {
                    *failure = Some((Instant::now(), error.clone()));
                    Err(error)
                }
            }
        };
        let found = core.timeout_at(deadline, find).await;
        found.unwrap_or_else(|| {
            let last = self.search.try_lock().ok().and_then(|last| last.clone());
            Err(last.map_or_else(|| KeptError::unavailable(SILENT), |(_, error)| error))
        })
    }

    /// The id of the last store that this node has used.
    pub(super) fn store(&self) -> Option<u64> {
        self.known.lock().store
    }

    /// How much later than usual the leader may answer.
    pub(super) fn delay(&self) -> Duration {
        self.known.lock().delay
    }

    /// Halves the delay, because the disks may have recovered. If they have not, a query times out, and the next search restores the delay.
    pub(super) fn on_quick_answer(&self) {
        self.known.lock().delay /= 2;
    }

    /// A keeper has said that it leads, so the next query searches again if another one is known.
    pub(super) fn expect(&self, node: NodeId) {
        self.known.lock().node.take_if(|known| *known != node);
    }

    /// Stops using a keeper, unless another query has found the next leader already.
    pub(super) fn forget(&self, node: NodeId) {
        self.known.lock().node.take_if(|known| *known == node);
    }
}

impl Probe {
    pub(super) fn affiliation(&self) -> Option<Affiliation> {
        self.status.as_ref()?.affiliation
    }

    /// The keeper's seat, if it has answered.
    pub(super) fn seat(&self) -> Option<u8> {
        Some(self.status.as_ref()?.seat)
    }

    fn store(&self) -> Option<u64> {
        self.affiliation()?.store
    }

    fn delay(&self) -> Duration {
        let delay = self.status.as_ref().map(|status| status.health.delay());
        delay.unwrap_or_default().min(DELAY_MAX)
    }

    fn is_leader(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_leader)
    }

    fn has_held_messages(&self) -> bool {
        self.affiliation()
            .is_some_and(|affiliation| affiliation.has_held_messages)
    }
}

/// The store of a working keeper on this node, if it has held messages.
fn store_of_own_keeper(core: &Core) -> Option<u64> {
    let own = core.keepers().own.lock();
    let status = own.as_ref().filter(|status| status.trouble.is_none())?;
    status
        .affiliation
        .filter(|affiliation| affiliation.has_held_messages)?
        .store
}

/// Asks all keepers; returns the leader, or the most telling reason why there is none.
async fn search(core: &Core, own: Option<u64>) -> Result<Probe, KeptError> {
    let (mut probes, count) = probe_all(core).await?;
    let mut answers = Vec::new();
    while answers.len() < count {
        for probe in probes.next().await {
            let seats = probe.status.as_ref().map_or(0, |status| status.seats);
            let is_own = own.is_some() && probe.store() == own;
            // Do not wait for the remaining keepers, which may be down, unless they could belong to another store.
            let is_alone = count <= usize::from(seats)
                && probe
                    .affiliation()
                    .is_none_or(|affiliation| affiliation.rival.is_none());
            if probe.is_leader() && (is_own || is_alone && own.is_none()) {
                return Ok(probe);
            }
            answers.push(probe);
        }
    }
    choose(answers, own).map_err(KeptError::unavailable)
}

/// Chooses a leader from all answers, when no keeper leads the store that this node has used.
fn choose(mut answers: Vec<Probe>, own: Option<u64>) -> Result<Probe, Trouble> {
    let is_own = |probe: &Probe| own.is_some() && probe.store() == own;
    if answers
        .iter()
        .any(|probe| is_own(probe) && probe.has_held_messages())
    {
        answers.retain(is_own);
    } else if answers.iter().any(Probe::has_held_messages) {
        // Ignore the keepers of an empty store, which will give way to the store with messages.
        answers.retain(Probe::has_held_messages);
    }
    let leaders = answers.iter().filter(|probe| probe.is_leader());
    let mut rivals = leaders.filter_map(|leader| leader.affiliation()?.rival);
    if let Some(rival) = rivals.find(|rival| rival.is_present || Some(rival.store) == own) {
        return Err(if rival.is_present {
            Trouble::two_stores()
        } else {
            Trouble::Stopped(GONE.to_owned())
        });
    }
    if let Some(index) = answers.iter().position(Probe::is_leader) {
        return Ok(answers.swap_remove(index));
    }
    let is_voter = |probe: &Probe| {
        probe
            .affiliation()
            .is_none_or(|affiliation| affiliation.participation == Participation::Member)
    };
    // The troubles of retired keepers and newcomers do not explain why the store has no leader.
    if answers
        .iter()
        .any(|probe| probe.status.is_some() && is_voter(probe))
    {
        answers.retain(is_voter);
    }
    let statuses = answers.into_iter().filter_map(|probe| probe.status);
    let troubles = statuses.map(|status| status.trouble.unwrap_or(Trouble::Electing));
    let urgency = |trouble: &Trouble| match trouble {
        Trouble::Foreign | Trouble::Resized(_) | Trouble::Stopped(_) => 4,
        Trouble::NeedsRecovery => 3,
        Trouble::Absent(_) | Trouble::NoMajority => 2,
        _ => 1,
    };
    let worst = troubles.max_by_key(urgency);
    Err(worst.unwrap_or_else(|| Trouble::Stopped(SILENT.to_owned())))
}

/// Asks every keeper for its status; returns the answers to come, and their number.
async fn probe_all(core: &Core) -> Result<(FutureSet<Probe>, usize), KeptError> {
    let keepers = keeper_channel(core).callable().await;
    let count = keepers.len();
    let mut probes = FutureSet::new();
    for node in keepers {
        let core = core.clone();
        probes.push(async move {
            let within = deadline_in(STATUS_WITHIN + core.electors().timing.slack);
            let status = match ask(&core, node, encode(&Query::Status), within).await {
                Ok(Reply::Status(status)) => Some(status),
                _ => None,
            };
            Probe { node, status }
        });
    }
    match count {
        0 if *core.watch_closed().borrow() => Err(NotSent::Closed(core.closed_reason()).into()),
        0 if core.is_joining() => Err(KeptError::unavailable(
            "this node has not found its mesh: check its seeds and its secret",
        )),
        0 => Err(KeptError::NoKeepers),
        _ => Ok((probes, count)),
    }
}

/// The answers of all keepers.
pub(super) async fn collect_probes(core: &Core) -> Result<Vec<Probe>, KeptError> {
    let (mut probes, count) = probe_all(core).await?;
    let mut answers = Vec::new();
    while answers.len() < count {
        answers.extend(probes.next().await);
    }
    Ok(answers)
}
