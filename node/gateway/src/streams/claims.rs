//! Unique roles for programs over HTTP: each claim is one of the library's locks, whose owner subscribes to the role.
//!
//! A *plain* claim lasts as long as its connection. A *renewed* claim has a lease, which lies within the node's own:
//! a renewal says how long the node's lease still runs, and the node releases the role only after that, even when it shuts down.
//! So a program that counts from the moment it sent the renewal knows of its loss before the role has another owner.
//! `moving.rs` has the claims that change their node.

mod moving;

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture, join, join_all, try_join};
use hyper::StatusCode;
use rolecast::internal::{Handover, LockExt as _, LockWait, Mutex, NodeExt as _, Relayed};
use rolecast::{Inbox, LockGuard, Lost, Node, RegisterError, RoleName};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use self::moving::Activation;
use crate::describe::events::NoticeKind;
use crate::describe::mesh::{ProgramLock, Renewal};
use crate::describe::values::Hex;
use crate::describe::{self, ms, unix_ms};
use crate::frames::mover::{Hold, Stake};
use crate::http::ids::next_id;
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::streams::arrivals::Arrivals;
use crate::streams::event::Serialized;
use crate::streams::event_log::EventId;
use crate::streams::hub::{Audience, Events, Hub, Reading, Status};

/// The limit on concurrent claims.
const CLAIMS_MAX: usize = 4_096;
/// The lease of a unique role, unless its reader names one.
const DEFAULT_LEASE: Duration = Duration::from_secs(2);
const LEASE_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);
/// A plain claim ends this long after its connection, unless its reader resumes it.
const RESUME_GRACE: Duration = Duration::from_secs(3);
/// How long a node that stops waits for an owner to release its claim. After that, the role stays without an owner until its lease has run out.
const RELEASED_WITHIN: Duration = Duration::from_secs(5);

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
    table: Mutex<Table>,
    count: AtomicU64,
    /// Limits how many claims move here at once.
    standbys: Arc<Semaphore>,
}

#[derive(Default)]
struct Table {
    by_number: BTreeMap<u64, Arc<Claim>>,
    /// Whether the node is about to leave.
    is_closed: bool,
}

pub(crate) struct Claim {
    number: u64,
    /// How many claims were made before it. Unlike its number, this repeats in a simulation.
    serial: u64,
    options: ClaimOptions,
    hub: Arc<Hub>,
    state: Mutex<ClaimState>,
    released: Notify,
    node_stops: Notify,
}

struct ClaimState {
    /// Set while its program is told that it owns the role.
    lock: Option<Arc<LockGuard>>,
    /// The fence on which its program may rely: the first one since a renewal said that the claim does not own the role.
    relied_fence: Option<u64>,
    /// Once this has passed, it is never extended. A plain claim ignores it.
    expires_at: Instant,
    is_closed: bool,
    /// Dropped when the claim does not keep its node from leaving.
    delays_stop: Option<oneshot::Sender<()>>,
    /// Set while it is a standby, which lasts as long as its connection.
    activation: Option<oneshot::Sender<Activation>>,
    /// Until when its program may rely on the lease from its old node.
    inherited_until: Option<Instant>,
    /// Whether it continues at another node, and so must not become the owner here.
    is_cut: bool,
    /// Keeps a node that stops from ending the claim before its client has moved it.
    hold: Option<Hold>,
}

/// How a claim begins.
enum Start {
    Queued(Locking),
    Standby(oneshot::Receiver<Activation>, Option<OwnedSemaphorePermit>),
}

/// The wait for a lock.
type Locking = BoxFuture<'static, Result<LockGuard, RegisterError>>;

/// Why a claim has ended.
enum EndReason {
    Released,
    Expired,
    NodeStops,
    Refused(RegisterError),
}

impl Claims {
    pub(crate) fn new(node: Node, arrivals: Arc<Arrivals>) -> Self {
        Claims {
            node,
            arrivals,
            table: Mutex::default(),
            count: AtomicU64::new(0),
            standbys: Arc::new(Semaphore::new(moving::AT_ONCE)),
        }
    }

    /// Claims a role for a reader, or resumes the claim to which `reading.last_id` belongs; returns the reader's events.
    pub(crate) async fn read(
        self: &Arc<Self>,
        role: RoleName,
        options: ClaimOptions,
        reading: Reading<'_>,
    ) -> Result<Events, Problem> {
        let greeting = |number| {
            let holding = NoticeKind::Holding {
                node: Hex(self.node.id()),
                claim: Some(number),
                lease_ms: Some(ms(options.lease)),
            };
            Serialized::of(&holding.at(&role, None))
        };
        let last_id = reading.last_id.and_then(EventId::parse);
        let known = last_id.and_then(|id| self.find(id.tag).ok());
        if let Some(claim) = known.filter(|own| own.hub.role == role && own.options == options)
            && let Some(events) = claim.hub.resume(reading, &greeting(claim.number))
        {
            claim.show_in(reading);
            return Ok(events);
        }
        // Refuse early if possible. The table cannot stay locked across the wait, so it is checked again below.
        drop(self.admit()?);
        let number = next_id();
        let hub = Hub::new(
            role.clone(),
            Audience::Claimant(number),
            Arc::clone(&self.arrivals),
        );
        let (events, start, activation) = if reading.is_standby {
            // The semaphore is never closed.
            let turn = Arc::clone(&self.standbys).acquire_owned().await.ok();
            let events = self
                .stand_by(&hub, options, reading, &greeting(number))
                .await?;
            let (activation, activated) = oneshot::channel();
            (events, Start::Standby(activated, turn), Some(activation))
        } else {
            let (_, events) = hub
                .enter(reading)
                .join(reading, &greeting(number), None, None);
            (
                events,
                Start::Queued(self.queue_up(&hub, options).await?),
                None,
            )
        };
        let claim = Arc::new(Claim {
            number,
            serial: self.count.fetch_add(1, Ordering::Relaxed),
            options,
            hub,
            state: Mutex::new(ClaimState {
                lock: None,
                relied_fence: None,
                expires_at: options.expiry(),
                is_closed: false,
                delays_stop: None,
                activation,
                inherited_until: None,
                is_cut: false,
                hold: None,
            }),
            released: Notify::new(),
            node_stops: Notify::new(),
        });
        self.admit()?.by_number.insert(number, Arc::clone(&claim));
        claim.show_in(reading);
        tokio::spawn(Arc::clone(self).run(claim, start));
        Ok(events)
    }

    /// Extends a renewed claim, and says for how long its program owns the role.
    pub(crate) fn renew(&self, number: u64) -> Result<Renewal, Problem> {
        let claim = self.find(number)?;
        if !claim.options.is_renewed {
            let detail = "this claim lasts as long as its connection: to renew one, open its stream with renew=true";
            return Err(Problem::malformed(detail));
        }
        let mut state = claim.state.lock();
        if state.is_closed || state.expires_at <= Instant::now() {
            return Err(gone());
        }
        state.expires_at = claim.options.expiry();
        let remaining = state.lock.as_deref().map(LockGuard::remaining);
        // The program's lease must end before the node's own, and before the claim expires.
        let valid = remaining.unwrap_or_default().min(claim.options.lease);
        let fence = state.lock.as_deref().map(LockGuard::fence);
        let fence = fence.filter(|_| !valid.is_zero());
        if fence.is_none() {
            state.relied_fence = None;
        }
        Ok(Renewal {
            claim: number,
            fence,
            valid_ms: ms(valid),
        })
    }

    /// Releases a claim's role, or withdraws the claim. The calls after the event `last_id` are left to the next owner.
    ///
    /// A claim that has lost its role ends too, but with an error, unless a renewal has told its program of the loss.
    pub(crate) fn release(&self, number: u64, last_id: Option<EventId>) -> Result<(), Problem> {
        let claim = self.table.lock().by_number.get(&number).cloned();
        let claim = claim.ok_or_else(gone)?;
        let mut state = claim.state.lock();
        let is_lost = claim.has_untold_loss(&state);
        // A node that stops has closed its claims, and waits for this.
        if std::mem::replace(&mut state.is_closed, true) && state.delays_stop.is_none() {
            return Err(gone());
        }
        drop(state);
        claim.hub.note_sign();
        last_id.inspect(|id| claim.hub.put_back_after(*id));
        claim.released.notify_one();
        if is_lost {
            let detail = "this claim has lost its role before the release, so another owner may have acted meanwhile";
            let problem = Problem::new(StatusCode::CONFLICT, "lock-lost", detail);
            return Err(problem.may_have_arrived(true));
        }
        Ok(())
    }

    /// Ends all claims, because the node is about to leave. Resolves when their programs know that, so that others can take over at once.
    pub(crate) async fn surrender(&self) {
        let end = |claim: &Arc<Claim>| {
            let (delay, ended) = oneshot::channel();
            claim.state.lock().delays_stop = Some(delay);
            claim.node_stops.notify_one();
            ended
        };
        let ending = {
            let mut table = self.table.lock();
            table.is_closed = true;
            let mut claims = Vec::from_iter(table.by_number.values());
            claims.sort_by_key(|claim| claim.serial);
            join_all(claims.into_iter().map(end))
        };
        let _ = timeout(RELEASED_WITHIN, ending).await;
    }

    /// The hub of the claim to this role to which an event belongs.
    pub(crate) fn hub(&self, role: &RoleName, id: EventId) -> Option<Arc<Hub>> {
        Some(Arc::clone(&self.with_event(role, id)?.hub))
    }

    /// The claim to this role to which an event belongs.
    pub(crate) fn with_event(&self, role: &RoleName, id: EventId) -> Option<Arc<Claim>> {
        self.find(id.tag)
            .ok()
            .filter(|claim| claim.hub.role == *role)
    }

    pub(crate) fn role_of(&self, number: u64) -> Option<RoleName> {
        Some(self.table.lock().by_number.get(&number)?.hub.role.clone())
    }

    /// Whether one of its claimants owns this role.
    pub(crate) fn owns(&self, role: &RoleName) -> bool {
        let owns =
            |claim: &Arc<Claim>| claim.hub.role == *role && claim.state.lock().lock.is_some();
        self.table.lock().by_number.values().any(owns)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Hub>> {
        let table = self.table.lock();
        let hubs = table.by_number.values().map(|claim| Arc::clone(&claim.hub));
        hubs.collect()
    }

    /// The table, if it takes another claim.
    fn admit(&self) -> Result<MutexGuard<'_, Table>, Problem> {
        let table = self.table.lock();
        if table.is_closed {
            return Err(Problem::draining());
        }
        if table.by_number.len() >= CLAIMS_MAX {
            let detail = format!("at most {CLAIMS_MAX} claims of unique roles exist at once");
            return Err(Problem::busy(detail));
        }
        Ok(table)
    }

    fn find(&self, number: u64) -> Result<Arc<Claim>, Problem> {
        let claim = self.table.lock().by_number.get(&number).cloned();
        let claim = claim.filter(|claim| !claim.state.lock().is_closed);
        claim.ok_or_else(gone)
    }

    /// Begins to wait for the lock. The first claimant learns from this why the role cannot be claimed.
    async fn queue_up(
        &self,
        hub: &Arc<Hub>,
        options: ClaimOptions,
    ) -> Result<Locking, RegisterError> {
        let (mut locking, queued) = self.lock(hub, options, None);
        tokio::select! {
            biased;
            // A finished future must not be polled again, so the guard goes into a new one.
            locked = &mut locking => Ok(ready(Ok(locked?)).boxed()),
            _ = queued => Ok(locking),
        }
    }

    /// Waits for the lock or adopts it, and tells the reader why it waits. The receiver resolves once the claim has its place in line.
    fn lock(
        &self,
        hub: &Arc<Hub>,
        options: ClaimOptions,
        handover: Option<Handover>,
    ) -> (Locking, oneshot::Receiver<()>) {
        let (queuing, queued) = oneshot::channel();
        let queuing = Mutex::new(Some(queuing));
        let told = Mutex::new(LockWait::Queued);
        let mut asked = self.node.lock(hub.role.as_str()).lease(options.lease);
        if let Some(handover) = handover {
            asked = asked.adopt(handover);
        }
        let hub = Arc::clone(hub);
        let tell = move |wait| {
            // Dropping the sender resolves `queued`.
            queuing.lock().take();
            let notice = match wait {
                LockWait::Queued => return,
                _ if std::mem::replace(&mut *told.lock(), wait) == wait => return,
                LockWait::Taken { by, fence } => NoticeKind::Taken { by: Hex(by), fence },
                LockWait::NoQuorum => NoticeKind::NoQuorum,
            };
            announce(&hub, notice);
        };
        (asked.relay(tell).boxed(), queued)
    }

    /// Serves a claim until it ends. Its reader is told before the next claimant gets its turn.
    async fn run(self: Arc<Self>, claim: Arc<Claim>, start: Start) {
        let end = tokio::select! {
            biased;
            () = claim.released.notified() => EndReason::Released,
            () = claim.node_stops.notified() => EndReason::NodeStops,
            () = claim.expired() => EndReason::Expired,
            error = self.serve(&claim, start) => EndReason::Refused(error),
        };
        claim.close();
        let (reason, detail) = match &end {
            EndReason::Released => ("released", "the claim was released".to_owned()),
            EndReason::Expired => ("expired", "the claim has expired".to_owned()),
            EndReason::NodeStops => ("closed", "the node is stopping".to_owned()),
            EndReason::Refused(error) => ("closed", error.to_string()),
        };
        let owned = claim.lose(reason);
        announce(&claim.hub, NoticeKind::Closed { reason: detail });
        claim.hub.close();
        claim.hub.count_losses();
        if let Some(owned) = owned {
            self.arrivals.set_unread(&claim.hub.role, false);
            if matches!(end, EndReason::NodeStops) {
                // Its program may still be acting on its last renewal, here or at its old node.
                let inherited_until = claim.state.lock().inherited_until;
                let run_out = join(
                    timeout(owned.remaining().min(claim.options.lease), owned.lost()),
                    OptionFuture::from(inherited_until.map(sleep_until)),
                );
                tokio::select! {
                    biased;
                    () = claim.released.notified() => {}
                    _ = run_out => {}
                }
            }
            if let Some(owned) = Arc::into_inner(owned) {
                // The program learns of a loss from its claim.
                let _ = owned.release().await;
            }
        }
        self.table.lock().by_number.remove(&claim.number);
        let mut state = claim.state.lock();
        state.delays_stop = None;
        state.hold = None;
    }

    /// Takes the lock, and again whenever it is lost. Returns why that is not possible.
    async fn serve(&self, claim: &Claim, start: Start) -> RegisterError {
        let mut locking = match start {
            Start::Queued(locking) => locking,
            Start::Standby(activated, turn) => match self.adopt(claim, activated, turn).await {
                Ok(locking) => locking,
                Err(error) => return error,
            },
        };
        loop {
            let owned = async {
                let owned = locking.await?;
                let subscriptions = self.subscribe(&claim.hub).await?;
                Ok(claim.own(owned, Some(subscriptions)))
            };
            match owned.await {
                Ok(lost) => locking = self.queue_up_after(claim, lost).await,
                Err(error) => return error,
            }
        }
    }

    /// Waits until a claim has lost its lock, and then for the lock again.
    async fn queue_up_after(&self, claim: &Claim, lost: Option<Lost>) -> Locking {
        if let Some(lost) = lost {
            claim.lose(&describe::lost_reason(lost.await));
        }
        if claim.state.lock().is_cut {
            return pending().boxed();
        }
        self.lock(&claim.hub, claim.options, None).0
    }

    /// Subscribes for the multicasts and the calls of a role.
    async fn subscribe(&self, hub: &Hub) -> Result<(Inbox, Inbox), RegisterError> {
        let relay = |relayed| self.node.relay(&hub.role, relayed);
        try_join(relay(hub.relayed_for_claimant()), relay(Relayed::Calls)).await
    }
}

impl Claim {
    /// Makes it the owner, unless it continues at another node. The result resolves when the lock is lost.
    fn own(&self, owned: LockGuard, subscriptions: Option<(Inbox, Inbox)>) -> Option<Lost> {
        let owned = Arc::new(owned);
        let lost = owned.lost();
        let mut state = self.state.lock();
        if state.is_cut {
            return None;
        }
        state.lock = Some(Arc::clone(&owned));
        state.relied_fence.get_or_insert(owned.fence());
        // The reader must learn its fence before it gets the first message as the owner.
        announce(
            &self.hub,
            NoticeKind::Owner {
                fence: owned.fence(),
            },
        );
        self.hub.attach(owned, subscriptions);
        Some(lost)
    }

    /// Whether its program may rely on an ownership that has ended. A claim that has moved continues at the other node.
    fn has_untold_loss(&self, state: &ClaimState) -> bool {
        let has_expired = self.options.is_renewed && state.expires_at <= Instant::now();
        let lock = state.lock.as_deref();
        let lock = lock.filter(|lock| lock.is_owner() && !has_expired);
        let is_lost = |relied| lock.map(LockGuard::fence) != Some(relied);
        !state.is_cut && state.relied_fence.is_some_and(is_lost)
    }

    /// Ends its renewals. An ownership that has lasted so far is not lost by that: a node that stops waits for the release.
    fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        if !self.has_untold_loss(&state) {
            state.relied_fence = None;
        }
    }

    /// Lists it among the locks of its reader's program, and among what that program has to move.
    fn show_in(self: &Arc<Self>, reading: Reading<'_>) {
        let Some(exchange) = reading.exchange else {
            return;
        };
        self.state.lock().hold = exchange.hold(Stake::Stream);
        let claim = Arc::downgrade(self);
        exchange.set_activity(move |program| {
            program
                .locks
                .extend(claim.upgrade().map(|claim| ProgramLock {
                    role: claim.hub.role.to_string(),
                    fence: claim.state.lock().lock.as_deref().map(LockGuard::fence),
                }));
        });
    }

    /// Serves its reader, and resolves when its program has stopped renewing it or, if it is plain, reading it.
    async fn expired(&self) {
        let mut status = Status::default();
        loop {
            let ends_at = if self.options.is_renewed {
                let mut state = self.state.lock();
                if state.activation.is_some() {
                    state.expires_at = match status.deserted_at {
                        Some(at) => at,
                        None => self.options.expiry(),
                    };
                }
                if state.expires_at <= Instant::now() {
                    state.is_closed = true;
                    return;
                }
                Some(state.expires_at)
            } else {
                status.deserted_at.map(|at| at + RESUME_GRACE)
            };
            let ends = async {
                match ends_at {
                    Some(at) => sleep_until(at).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                changed = self.hub.pump(status) => status = changed,
                // A renewal may have moved the deadline meanwhile, so a renewed claim checks it again.
                () = ends => if !self.options.is_renewed {
                    return;
                },
            }
        }
    }

    /// Ends its ownership, if it has one, and returns the lock.
    fn lose(&self, reason: &str) -> Option<Arc<LockGuard>> {
        let owned = self.state.lock().lock.take()?;
        self.hub.detach();
        let lost = NoticeKind::Lost {
            fence: owned.fence(),
            reason: reason.to_owned(),
        };
        announce(&self.hub, lost);
        Some(owned)
    }
}

fn announce(hub: &Hub, kind: NoticeKind) {
    hub.announce(&Serialized::of(&kind.at(&hub.role, unix_ms())));
}

fn gone() -> Problem {
    let detail = "this claim was released or has expired, or the node has restarted: open the role's stream for another one";
    Problem::new(StatusCode::NOT_FOUND, "gone", detail)
}
