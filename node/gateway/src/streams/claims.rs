//! Unique roles for programs over HTTP: each reader is a claimant of its own.
//!
//! A node has one claim for each role at the electors, so the claimants at this node queue, and the first one uses it.
//! When that claimant ends, the role is released, and its successor queues behind the claimants at other nodes: every owner gets its own fence.
//!
//! A *plain* claim lasts as long as its connection. A *renewed* claim has a lease, which lies within the node's own:
//! a renewal says how long the node's lease still runs, and the node releases the role only after that, even when it shuts down.
//! So a program that counts from the moment it sent the renewal knows of its loss before the role has another owner.

use std::collections::BTreeMap;
use std::future::pending;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use hyper::StatusCode;
use rolecast::{InboxItem, Node, NodeId, Owner, Ownership, RegisterError, RoleName, UniqueRole};
use tokio::sync::{Notify, OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep_until};

use crate::describe::events::NoticeKind;
use crate::describe::mesh::Renewal;
use crate::describe::values::Hex;
use crate::describe::{self, ms, unix_ms};
use crate::http::ids::next_id;
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::streams::arrivals::Arrivals;
use crate::streams::backlog::{Reading, backlog_id_of, named_event};
use crate::streams::hub::{Events, Hub, Next};
use crate::streams::readers::retry_while_held;

/// The limit on concurrent claims.
const CLAIMS_MAX: usize = 4_096;
/// The lease of a unique role, unless its reader names one.
const DEFAULT_LEASE: Duration = Duration::from_secs(2);
const LEASE_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);
/// A plain claim ends this long after its connection, unless its reader resumes it.
const RESUME_GRACE: Duration = Duration::from_secs(3);

/// The lease that a reader asks for, and whether it renews it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClaimOptions {
    lease: Duration,
    is_renewed: bool,
}

impl ClaimOptions {
    /// Reads the parameters of a stream; `None` if its role is an ordinary one.
    pub(crate) fn parse(query: &Query) -> Result<Option<Self>, Problem> {
        let lease = query.duration("lease")?;
        let is_renewed = query.flag("renew")?;
        if !query.flag("unique")? {
            let detail = "only a unique role has a lease: add unique=true";
            return if lease.is_some() || is_renewed {
                Err(Problem::malformed(detail))
            } else {
                Ok(None)
            };
        }
        let lease = lease.unwrap_or(DEFAULT_LEASE);
        if LEASE_RANGE.contains(&lease) {
            Ok(Some(ClaimOptions { lease, is_renewed }))
        } else {
            Err(RegisterError::LeaseOutOfRange.into())
        }
    }

    /// When a renewed claim expires without another renewal. As at the electors, the margin allows for clocks that run a fifth apart.
    fn expiry(self) -> Instant {
        Instant::now() + self.lease + self.lease / 4
    }
}

/// All claims of one node's HTTP clients.
pub(crate) struct Claims {
    node: Node,
    arrivals: Arc<Arrivals>,
    by_number: Mutex<BTreeMap<u64, Arc<Claim>>>,
    queues: Mutex<BTreeMap<RoleName, Weak<WaitQueue>>>,
}

/// The claimants of one role at this node.
struct WaitQueue {
    /// The first claimant holds it. The lock is fair.
    head: Arc<tokio::sync::Mutex<()>>,
    /// The role's last known status, for the waiting claimants.
    status: watch::Sender<Option<RoleStatus>>,
}

/// Why a claimant does not own its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoleStatus {
    Taken { by: NodeId, fence: u64 },
    NoQuorum,
}

/// The node's claim at the electors, held by the first claimant.
struct ActiveClaim {
    role: UniqueRole,
    _first: OwnedMutexGuard<()>,
}

struct Claim {
    number: u64,
    role: RoleName,
    options: ClaimOptions,
    hub: Arc<Hub>,
    queue: Arc<WaitQueue>,
    state: Mutex<ClaimState>,
    released: Notify,
}

struct ClaimState {
    owner: Option<Owner>,
    /// Once this has passed, it is never extended. A plain claim ignores it.
    expires_at: Instant,
    is_closed: bool,
}

/// Why a claim has ended.
enum EndReason {
    Released,
    Expired,
    Closed,
    Refused(RegisterError),
}

impl Claims {
    pub(crate) fn new(node: Node, arrivals: Arc<Arrivals>) -> Self {
        Claims {
            node,
            arrivals,
            by_number: Mutex::default(),
            queues: Mutex::default(),
        }
    }

    /// Claims a role for a reader, or resumes the claim to which `reading.last_id` belongs; returns the reader's events.
    pub(crate) async fn read(
        self: &Arc<Self>,
        role: RoleName,
        options: ClaimOptions,
        reading: Reading<'_>,
    ) -> Result<Events, Problem> {
        let resumed = reading
            .last_id
            .and_then(|id| self.find(backlog_id_of(id)?).ok());
        if let Some(claim) = resumed.filter(|claim| claim.role == role && claim.options == options)
        {
            return Ok(claim.hub.join(reading, &self.arrivals.losses));
        }
        if lock(&self.by_number).len() >= CLAIMS_MAX {
            let detail = format!("at most {CLAIMS_MAX} claims of unique roles exist at once");
            return Err(Problem::busy(detail));
        }
        let queue = self.queue(&role);
        // The first claimant learns from the response why the role cannot be claimed.
        let active = match Arc::clone(&queue.head).try_lock_owned() {
            Ok(first) => Some(self.activate(&role, options, first).await?),
            Err(_) => None,
        };
        let number = next_id();
        let holding = NoticeKind::Holding {
            node: Hex(self.node.id()),
            claim: Some(number),
            lease_ms: Some(ms(options.lease)),
        };
        let claim = Arc::new(Claim {
            number,
            hub: Hub::new(role.clone(), number, named_event(&holding.at(&role, None))),
            role,
            options,
            queue,
            state: Mutex::new(ClaimState {
                owner: None,
                expires_at: options.expiry(),
                is_closed: false,
            }),
            released: Notify::new(),
        });
        let events = claim.hub.join(reading, &self.arrivals.losses);
        lock(&self.by_number).insert(number, Arc::clone(&claim));
        tokio::spawn(Arc::clone(self).run(claim, active));
        Ok(events)
    }

    /// Extends a renewed claim, and says for how long its program owns the role.
    pub(crate) fn renew(&self, number: u64) -> Result<Renewal, Problem> {
        let claim = self.find(number)?;
        if !claim.options.is_renewed {
            let detail = "this claim lasts as long as its connection: to renew one, open its stream with renew=true";
            return Err(Problem::malformed(detail));
        }
        let mut state = lock(&claim.state);
        if state.is_closed || state.expires_at <= Instant::now() {
            return Err(gone());
        }
        state.expires_at = claim.options.expiry();
        let remaining = state.owner.as_ref().map(Owner::remaining);
        let valid = remaining.unwrap_or_default().min(claim.options.lease);
        let fence = state.owner.as_ref().map(Owner::fence);
        let fence = fence.filter(|_| !valid.is_zero());
        Ok(Renewal {
            claim: number,
            fence,
            valid_ms: ms(valid),
        })
    }

    /// Releases a claim's role, or withdraws the claim.
    pub(crate) fn release(&self, number: u64) -> Result<(), Problem> {
        let claim = self.find(number)?;
        lock(&claim.state).is_closed = true;
        claim.released.notify_one();
        Ok(())
    }

    /// The hub of the claim to this role to which an event's id belongs.
    pub(crate) fn hub(&self, role: &RoleName, event_id: &str) -> Option<Arc<Hub>> {
        let claim = self.find(backlog_id_of(event_id)?).ok()?;
        (claim.role == *role).then(|| Arc::clone(&claim.hub))
    }

    pub(crate) fn all(&self) -> Vec<Arc<Hub>> {
        let claims = lock(&self.by_number);
        let hubs = claims.values().map(|claim| Arc::clone(&claim.hub));
        hubs.collect()
    }

    fn find(&self, number: u64) -> Result<Arc<Claim>, Problem> {
        let claim = lock(&self.by_number).get(&number).cloned();
        let claim = claim.filter(|claim| !lock(&claim.state).is_closed);
        claim.ok_or_else(gone)
    }

    fn queue(&self, role: &RoleName) -> Arc<WaitQueue> {
        let mut queues = lock(&self.queues);
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.get(role).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::new(WaitQueue {
                head: Arc::default(),
                status: watch::Sender::new(None),
            });
            queues.insert(role.clone(), Arc::downgrade(&queue));
            queue
        })
    }

    async fn activate(
        &self,
        role: &RoleName,
        options: ClaimOptions,
        first: OwnedMutexGuard<()>,
    ) -> Result<ActiveClaim, RegisterError> {
        let claim = || self.node.register_unique(role.as_str());
        Ok(ActiveClaim {
            role: retry_while_held(|| claim().lease(options.lease).outlast_node()).await?,
            _first: first,
        })
    }

    /// Serves a claim until it ends. Its reader is told before the next claimant gets its turn.
    async fn run(self: Arc<Self>, claim: Arc<Claim>, mut active: Option<ActiveClaim>) {
        let end = tokio::select! {
            biased;
            () = claim.released.notified() => EndReason::Released,
            () = claim.expired() => EndReason::Expired,
            end = self.serve(&claim, &mut active) => end,
        };
        lock(&claim.state).is_closed = true;
        lock(&self.by_number).remove(&claim.number);
        let (reason, detail) = match end {
            EndReason::Released => ("released", "the claim was released".to_owned()),
            EndReason::Expired => ("expired", "the claim has expired".to_owned()),
            EndReason::Closed => (
                "closed",
                "the node is closed or holds the role in another way, or the mesh has too many claims".to_owned(),
            ),
            EndReason::Refused(error) => ("closed", error.to_string()),
        };
        claim.lose(reason);
        claim.announce(NoticeKind::Closed { reason: detail });
        claim.hub.end();
        self.arrivals.settle(&claim.hub);
        if let Some(active) = active {
            self.arrivals.set_unread(&claim.role, false);
            claim.queue.status.send_replace(None);
            active.role.release().await;
        }
    }

    /// Waits for the claim's turn, and then follows the role's ownership.
    async fn serve(&self, claim: &Claim, active: &mut Option<ActiveClaim>) -> EndReason {
        let active = match active {
            Some(active) => active,
            None => {
                let first = claim.wait_until_first().await;
                match self.activate(&claim.role, claim.options, first).await {
                    Ok(begun) => active.insert(begun),
                    Err(error) => return EndReason::Refused(error),
                }
            }
        };
        while let Some(ownership) = active.role.next().await {
            let status = match ownership {
                Ownership::Owner(owner) => {
                    self.own(claim, owner).await;
                    continue;
                }
                Ownership::Taken { by, fence } => RoleStatus::Taken { by, fence },
                Ownership::NoQuorum => RoleStatus::NoQuorum,
            };
            claim.announce_status(status);
            claim.queue.status.send_replace(Some(status));
        }
        EndReason::Closed
    }

    /// Delivers the role's messages to the claim's reader, until the node loses the role.
    async fn own(&self, claim: &Claim, owner: Owner) {
        // Dropping the inbox would release the role, so it stays even after its end.
        let fence = owner.fence();
        let mut inbox = owner.inbox();
        inbox.defer_acks();
        let lost = owner.lost();
        lock(&claim.state).owner = Some(owner);
        claim.announce(NoticeKind::Owner { fence });
        let by = self.node.id();
        let status = RoleStatus::Taken { by, fence };
        claim.queue.status.send_replace(Some(status));
        let feeding = async {
            loop {
                let item = match claim.hub.next_item(&mut inbox, || false, || ()).await {
                    Next::Item(item) => Some(item),
                    // The claim outlasts its connection, and must not hold the senders back.
                    Next::Backpressure => inbox.next().await,
                    Next::Deserted => continue,
                    Next::End => None,
                };
                match item {
                    Some(InboxItem::Closed(_)) | None => pending().await,
                    Some(item) => self.arrivals.deliver(&mut inbox, &claim.hub, item).await,
                }
            }
        };
        let reason = tokio::select! {
            biased;
            reason = lost => reason,
            never = feeding => never,
        };
        claim.queue.status.send_replace(None);
        claim.lose(&describe::lost_reason(reason));
    }
}

impl Claim {
    /// Resolves when its program has stopped renewing it or, if it is plain, reading it.
    async fn expired(&self) {
        if !self.options.is_renewed {
            return self.hub.without_readers_for(RESUME_GRACE).await;
        }
        loop {
            let expires_at = {
                let mut state = lock(&self.state);
                if state.expires_at <= Instant::now() {
                    state.is_closed = true;
                    return;
                }
                state.expires_at
            };
            sleep_until(expires_at).await;
        }
    }

    /// Forwards the role's status to the reader, until this claim is first in the queue.
    async fn wait_until_first(&self) -> OwnedMutexGuard<()> {
        let mut first = pin!(Arc::clone(&self.queue.head).lock_owned());
        let mut status = self.queue.status.subscribe();
        status.mark_changed();
        loop {
            tokio::select! {
                biased;
                first = &mut first => return first,
                _ = status.changed() => {
                    let status = *status.borrow_and_update();
                    status.into_iter().for_each(|status| self.announce_status(status));
                }
            }
        }
    }

    fn announce_status(&self, status: RoleStatus) {
        self.announce(match status {
            RoleStatus::Taken { by, fence } => NoticeKind::Taken { by: Hex(by), fence },
            RoleStatus::NoQuorum => NoticeKind::NoQuorum,
        });
    }

    /// Ends its ownership, if it has one.
    fn lose(&self, reason: &str) {
        let owner = lock(&self.state).owner.take();
        if let Some(owner) = owner {
            self.announce(NoticeKind::Lost {
                fence: owner.fence(),
                reason: reason.to_owned(),
            });
        }
    }

    fn announce(&self, kind: NoticeKind) {
        (self.hub).announce(named_event(&kind.at(&self.role, unix_ms())));
    }
}

fn gone() -> Problem {
    let detail = "this claim was released or has expired, or the node has restarted: open the role's stream for another one";
    Problem::new(StatusCode::NOT_FOUND, "gone", detail)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic while a lock is held leaves its data well-formed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
