//! Locks: unique roles without an inbox, which also exclude the other tasks of the same node.
//!
//! The electors allow one claim for each node and name. So a node's tasks wait in a local line, and only the first task makes a claim.

use std::collections::BTreeMap;
use std::fmt;
use std::future::IntoFuture;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, RoleNameError};
use rolecast_quorum::{FormerOwner, LeaseLength};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::unconstrained;

use super::claims::ClaimKind;
use super::handover::Handover;
use super::queries::may_have_electors;
use super::unique::{Lost, LostReason, Owner, Ownership, UniqueRole, claim_with};
use crate::Node;
use crate::error::RegisterError;
use crate::node::layer::{BoxFuture, Core};
use crate::runtime::watch;

impl Node {
    /// Waits for a lock that only one task in the whole mesh has at a time, and returns its guard.
    ///
    /// Any number of tasks may wait, on this node and on others. Those of one node get it in the order in which they began to wait.
    /// A lock is not reentrant: a task that has it, and asks again, waits for ever.
    /// It excludes the owner of the [unique role](Node::register_unique) with the same name, and `rolecast lock`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
    /// # async fn transfer(_fence: u64) {}
    /// let guard = node.lock("account:17").await?;
    /// tokio::select! {
    ///     () = transfer(guard.fence()) => {}
    ///     reason = guard.lost() => println!("the lock is lost: {reason}"),
    /// }
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Node::register_unique`]. [`RegisterError::Held`] means that this node has claimed the unique role with this name.
    pub fn lock(&self, name: impl AsRef<str>) -> Lock {
        Lock {
            core: self.core(),
            name: RoleName::new(name.as_ref()),
            lease: Some(LeaseLength::DEFAULT),
            outlasts_node: false,
            adopts: None,
        }
    }
}

/// A lock that is being taken, to be awaited; see [`Node::lock`].
///
/// Cancel safe: dropped before it resolved, it leaves the line. Use that to wait with a timeout.
#[must_use = "no lock is taken before this is awaited"]
pub struct Lock {
    core: Core,
    name: Result<RoleName, RoleNameError>,
    /// `None` if it is out of range.
    lease: Option<LeaseLength>,
    outlasts_node: bool,
    adopts: Option<FormerOwner>,
}

/// Why a task does not have a lock yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWait {
    /// The task waits behind other tasks of this node, or for the electors to answer its claim.
    Queued,
    /// The lock has another owner.
    Taken {
        /// The owner.
        by: NodeId,
        /// The fence of its ownership.
        fence: u64,
    },
    /// No majority of the electors answers.
    NoQuorum,
}

impl Lock {
    /// Chooses how long the lock lasts without a reply from the electors; see [`RegisterUnique::lease`](crate::RegisterUnique::lease).
    pub fn lease(self, lease: Duration) -> Self {
        Lock {
            lease: LeaseLength::new(lease),
            ..self
        }
    }

    /// Takes the lock over from another node, ahead of this node's other tasks. If that node has lost it, the guard has another fence.
    pub(crate) fn adopt(self, Handover(from): Handover) -> Self {
        Lock {
            adopts: Some(from),
            ..self
        }
    }

    /// Takes the lock for another process, and calls `tell` with each reason for waiting. A shutdown lets the lease expire, because that process may still rely on the lock.
    ///
    /// Cancel safe.
    pub(crate) async fn relay(
        mut self,
        tell: impl Fn(LockWait),
    ) -> Result<LockGuard, RegisterError> {
        self.outlasts_node = true;
        self.run(tell).await
    }

    async fn run(self, tell: impl Fn(LockWait)) -> Result<LockGuard, RegisterError> {
        let core = &self.core;
        let lease = self.lease.ok_or(RegisterError::LeaseOutOfRange)?;
        let name = self.name?;
        core.check_holding(&name)?;
        // The task joins the line before it waits for anything else,
        // which keeps the order of calls.
        let mut place = PlaceInLine::new(core, name.clone());
        let mut finished = core.watch_finished();
        let mut closed = core.watch_closed();
        tokio::select! {
            biased;
            () = async {}, if self.adopts.is_some() => {}
            () = place.wait(&tell) => {}
            _ = finished.wait_for(|finished| *finished) => return Err(core.closed_reason().into()),
            _ = closed.wait_for(|closed| *closed) => return Err(core.closed_reason().into()),
        }
        if !may_have_electors(core).await {
            let is_closed = *closed.borrow();
            return Err(if is_closed {
                core.closed_reason().into()
            } else {
                RegisterError::NoElectors
            });
        }
        loop {
            let kind = ClaimKind::Lock {
                outlasts_node: self.outlasts_node,
                adopts: self.adopts,
            };
            let mut claim = claim_with(core, name.clone(), lease, kind).await?;
            tell(LockWait::Queued);
            let owner = loop {
                let status = match claim.next().await {
                    Some(Ownership::Owner(owner)) => break owner,
                    Some(Ownership::Taken { by, fence }) => LockWait::Taken { by, fence },
                    Some(Ownership::NoQuorum) => LockWait::NoQuorum,
                    None => return Err(claim.refusal().unwrap_or(core.closed_reason().into())),
                };
                // The tasks behind this one have no claim, and learn only from here why they wait.
                place.line.status.send_replace(status);
                tell(status);
            };
            // The lease may have ended before this task ran again.
            if owner.is_owner() {
                let by = core.id();
                let fence = owner.fence();
                place
                    .line
                    .status
                    .send_replace(LockWait::Taken { by, fence });
                return Ok(LockGuard {
                    owner,
                    is_loss_noticed: Arc::default(),
                    claim,
                    _place: place,
                });
            }
        }
    }
}

impl IntoFuture for Lock {
    type Output = Result<LockGuard, RegisterError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run(|_| ()))
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A lock that this task has; see [`Node::lock`]. Dropping it releases the lock, but only [`release`](LockGuard::release) reports a loss.
///
/// A lock that was [lost](LockGuard::lost) does not come back. Other nodes can take it at once, and the tasks of this node when the guard is dropped.
#[must_use = "dropped, it releases the lock"]
pub struct LockGuard {
    owner: Owner,
    /// Whether one of the guard's methods has told the program that the lock is lost.
    is_loss_noticed: Arc<AtomicBool>,
    /// Declared before `_place`, so that the claim is released before the next task makes its own.
    claim: UniqueRole,
    _place: PlaceInLine,
}

impl LockGuard {
    /// The fencing token: larger than that of every earlier owner. Pass it with every write that a former owner must not make.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.owner.fence()
    }

    /// Whether the lock still lasts, by this node's clock; see [`Owner::is_owner`].
    #[must_use]
    pub fn is_owner(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// How long the lock lasts unless its lease is renewed; zero once it is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let remaining = self.owner.remaining();
        if remaining.is_zero() {
            self.is_loss_noticed.store(true, Ordering::Relaxed);
        }
        remaining
    }

    /// Resolves when the lock is lost or released, with the reason.
    pub fn lost(&self) -> Lost {
        self.owner.lost().noting(Arc::clone(&self.is_loss_noticed))
    }

    /// The lock's name, and what a node has to name that adopts it.
    pub(super) fn ownership(&self) -> (&RoleName, FormerOwner) {
        (self.claim.role(), self.owner.as_former())
    }

    /// Releases the lock, and waits up to a second until the electors know.
    ///
    /// Cancel safe: the lock is released even if the future is dropped.
    ///
    /// # Errors
    /// The lock was lost before, so the program's work may have overlapped with that of the next owner.
    /// There is no error if the program has noticed the loss, through [`lost`](Self::lost), [`is_owner`](Self::is_owner) or [`remaining`](Self::remaining).
    pub async fn release(self) -> Result<(), LostReason> {
        let is_noticed = self.is_loss_noticed.load(Ordering::Relaxed);
        let unnoticed = self.owner.lost_reason().filter(|_| !is_noticed);
        self.claim.confirm_release().await;
        unnoticed.map_or(Ok(()), Err)
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("name", self.claim.role())
            .field("fence", &self.fence())
            .finish_non_exhaustive()
    }
}

/// The lines of the locks that a task of this node has or waits for.
#[derive(Default)]
pub(super) struct LockLines(Mutex<BTreeMap<RoleName, LockLine>>);

struct LockLine {
    line: Line,
    length: usize,
}

#[derive(Clone)]
struct Line {
    turn: Arc<Semaphore>,
    /// What the first task knows of the lock.
    status: Arc<watch::Sender<LockWait>>,
}

impl LockLines {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RoleName, LockLine>> {
        // The map is well-formed at every point.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One task in the line of a lock.
struct PlaceInLine {
    core: Core,
    name: RoleName,
    line: Line,
    turn: Option<OwnedSemaphorePermit>,
}

impl PlaceInLine {
    fn new(core: &Core, name: RoleName) -> Self {
        let mut lines = core.electors().lock_lines.lock();
        let line = lines.entry(name.clone()).or_insert_with(|| LockLine {
            line: Line {
                turn: Arc::new(Semaphore::new(1)),
                status: Arc::new(watch::Sender::new(LockWait::Queued)),
            },
            length: 0,
        });
        line.length += 1;
        PlaceInLine {
            core: core.clone(),
            name,
            line: line.line.clone(),
            turn: None,
        }
    }

    async fn wait(&mut self, tell: impl Fn(LockWait)) {
        // A task that has used up its cooperative budget would yield without taking a place.
        let turn = unconstrained(Arc::clone(&self.line.turn).acquire_owned());
        let mut status = self.line.status.subscribe();
        let telling = async {
            tell(LockWait::Queued);
            loop {
                let present = *status.borrow_and_update();
                tell(present);
                // This cannot fail, because `self` holds the sender.
                let _ = status.changed().await;
            }
        };
        tokio::select! {
            biased;
            turn = turn => self.turn = Some(turn.expect("a line never closes its semaphore")),
            () = telling => {}
        }
    }
}

impl Drop for PlaceInLine {
    fn drop(&mut self) {
        let mut lines = self.core.electors().lock_lines.lock();
        let line = lines
            .get_mut(&self.name)
            .expect("a lock's line outlives the tasks in it");
        line.length -= 1;
        if line.length == 0 {
            lines.remove(&self.name);
        }
    }
}
