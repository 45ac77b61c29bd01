//! Roles that have one owner in the whole mesh.

use std::fmt;
use std::future::{Future, IntoFuture, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_core::Stream;
use rolecast_membership::{NodeId, Place, RoleName, RoleNameError, Time};
use rolecast_quorum::{FormerOwner, Grant, LeaseLength};
use tokio::sync::{mpsc, oneshot};

use super::agent::AgentCommand;
use super::claims::{Claim, ClaimKind};
use super::queries::may_have_electors;
use crate::error::RegisterError;
use crate::node::layer::{Core, InboxLease};
use crate::runtime::clock::{Clock, deadline_in};
use crate::runtime::watch;
use crate::{Inbox, MemberInfo, Node};

impl Node {
    /// Claims a role that has only one owner in the mesh.
    ///
    /// The electors grant the role to one node at a time.
    /// When the owner releases it, dies or is cut off from the electors, the role goes to the node that has waited longest.
    /// Senders reach the owner as they reach any holder, with [`Node::channel`].
    ///
    /// An owner that is paused or cut off loses the role when its [lease](RegisterUnique::lease) ends, after two seconds by default, and its inbox ends before it yields another item.
    /// Work that the program has already taken continues: a database or a file that must refuse a former owner compares the [`Owner::fence`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{MeshSecret, Node, Ownership};
    ///
    /// // One elector is enough to try it; three on three machines tolerate the loss of one.
    /// let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
    ///
    /// let mut role = node.register_unique("db:master").await?;
    /// while let Some(event) = role.next().await {
    ///     match event {
    ///         Ownership::Owner(owner) => {
    ///             println!("this node is the master, with fence {}", owner.fence());
    ///             break;
    ///         }
    ///         Ownership::Taken { by, fence } => println!("{by} is the master, with fence {fence}"),
    ///         Ownership::NoQuorum => println!("the master is unknown"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`RegisterError::NoElectors`] if there are none, [`RegisterError::LeaseOutOfRange`] and [`RegisterError::LeaseRefused`] for a lease that cannot be granted, and otherwise as [`Node::register`].
    pub fn register_unique(&self, role: impl AsRef<str>) -> RegisterUnique<'_> {
        RegisterUnique {
            node: self,
            role: RoleName::new(role.as_ref()),
            in_own_site: false,
            lease: Some(LeaseLength::DEFAULT),
            outlasts_node: false,
        }
    }
}

/// A unique role that is being claimed, to be awaited; see [`Node::register_unique`].
/// Cancel safe: dropped before it resolved, the role is given up again if it was claimed.
#[must_use = "no role is claimed before this is awaited"]
pub struct RegisterUnique<'a> {
    node: &'a Node,
    role: Result<RoleName, RoleNameError>,
    in_own_site: bool,
    /// `None` if it is out of range.
    lease: Option<LeaseLength>,
    outlasts_node: bool,
}

impl RegisterUnique<'_> {
    /// Claims the role only within this node's current site; every site has its own owner.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").site("ams").elector(1, 1).start().await?;
    /// let mut scheduler = node.register_unique("scheduler").in_own_site().await?;
    /// assert!(scheduler.next().await.is_some());
    /// // Senders in any site reach it like this.
    /// let scheduler_in_ams = node.channel("scheduler").in_site("ams");
    /// scheduler_in_ams.anycast("go").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn in_own_site(self) -> Self {
        RegisterUnique {
            in_own_site: true,
            ..self
        }
    }

    /// Chooses how long this node owns the role without a reply from the electors: from 1 to 60 seconds, rounded down to a quarter of a second. The default is 2 seconds.
    ///
    /// A dead owner is replaced after 1.25 times its lease and 250 ms.
    /// A longer lease survives longer pauses and outages; one above the default is refused by a single elector that has no state directory.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node, RegisterError};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
    /// use std::time::Duration;
    ///
    /// let _quick = node.register_unique("cache").lease(Duration::from_secs(1)).await?;
    /// // This elector has no state directory.
    /// let patient = node.register_unique("backup").lease(Duration::from_secs(10)).await;
    /// assert!(matches!(patient, Err(RegisterError::LeaseRefused)));
    /// # Ok(())
    /// # }
    /// ```
    pub fn lease(self, lease: Duration) -> Self {
        RegisterUnique {
            lease: LeaseLength::new(lease),
            ..self
        }
    }

    /// Lets the lease run out if the node shuts down while it owns the role, instead of releasing the role.
    ///
    /// Use it for work outside this process, which needs [`Owner::remaining`] to stop.
    /// Releasing or dropping the [`UniqueRole`] before the shutdown still hands the role over at once.
    pub fn outlast_node(self) -> Self {
        RegisterUnique {
            outlasts_node: true,
            ..self
        }
    }

    async fn run(self) -> Result<UniqueRole, RegisterError> {
        let lease = self.lease.ok_or(RegisterError::LeaseOutOfRange)?;
        let core = &self.node.core();
        let mut role = self.role.clone()?;
        core.check_holding(&role)?;
        let mut own = self.own_member(&role).await?;
        if own.roles.contains(&role) {
            // A claim that was just dropped gives its role up through the agent.
            let (done, settled) = oneshot::channel();
            // A closed node is noticed below.
            let _ = core.electors().agent.send(AgentCommand::Settle(done));
            let _ = settled.await;
            own = self.own_member(&role).await?;
        }
        if own.roles.contains(&role) {
            return Err(RegisterError::Held {
                role: role.to_string(),
            });
        }
        if self.in_own_site {
            role = role.narrowed(&Place {
                site: Some(own.site),
                ..Place::default()
            })?;
        }
        // A node that has just started waits a moment for an elector to appear. No query is sent.
        if !may_have_electors(core).await {
            return Err(RegisterError::NoElectors);
        }
        let kind = ClaimKind::Role {
            outlasts_node: self.outlasts_node,
        };
        claim_with(core, role, lease, kind).await
    }

    /// This node's member entry. It lists no role other than `role`.
    async fn own_member(&self, role: &RoleName) -> Result<MemberInfo, RegisterError> {
        let wanted = role.clone();
        let members = self.node.members_with(move |_, role| *role == wanted).await;
        let own = members.into_iter().find(|own| own.id == self.node.id());
        own.ok_or_else(|| self.node.core().closed_reason().into())
    }
}

/// Queues this node's claim of a role at the electors.
pub(crate) async fn claim(core: &Core, role: RoleName) -> Result<UniqueRole, RegisterError> {
    let kind = ClaimKind::Role {
        outlasts_node: false,
    };
    claim_with(core, role, LeaseLength::DEFAULT, kind).await
}

pub(super) async fn claim_with(
    core: &Core,
    role: RoleName,
    lease: LeaseLength,
    kind: ClaimKind,
) -> Result<UniqueRole, RegisterError> {
    let events = Arc::new(LeaseEvents::default());
    let (done, claimed) = oneshot::channel();
    let (long_lease_verdict, is_lease_accepted) = oneshot::channel();
    let command = AgentCommand::Claim {
        role: role.clone(),
        claim: Claim::new(Arc::clone(&events), lease, kind),
        done,
        long_lease_verdict,
    };
    let closed = || RegisterError::Closed(core.closed_reason());
    core.electors().agent.send(command).map_err(|_| closed())?;
    // From here on, dropping this future withdraws the claim.
    core.electors()
        .claimed
        .send_modify(|claims| claims.push(role.base()));
    let unique = UniqueRole {
        core: core.clone(),
        role: role.base(),
        claimed: role,
        events,
    };
    if !claimed.await.map_err(|_| closed())? {
        let role = unique.claimed.to_string();
        return Err(RegisterError::Held { role });
    }
    if !lease.is_long() {
        return Ok(unique);
    }
    // Without a majority the claim waits like any other, and a later refusal is logged.
    let deadline = deadline_in(GRANTED_WITHIN + core.electors().timing.slack);
    match core.timeout_at(deadline, is_lease_accepted).await {
        Some(Ok(false)) => Err(RegisterError::LeaseRefused),
        _ => unique.refusal().map_or(Ok(unique), Err),
    }
}

impl<'a> IntoFuture for RegisterUnique<'a> {
    type Output = Result<UniqueRole, RegisterError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for RegisterUnique<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegisterUnique")
            .field("role", &self.role)
            .field("in_own_site", &self.in_own_site)
            .finish_non_exhaustive()
    }
}

/// A role that this node owns or waits for, as a stream of ownership changes.
///
/// Dropping it releases the role, and the next claimant gets it shortly after.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let secret = MeshSecret::generate();
/// # let node = Node::builder().secret(&secret).listen("127.0.0.1:0").elector(1, 1).start().await?;
/// # let other = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([node.addr()]).start().await?;
/// use rolecast::{Ownership, UniqueRole};
///
/// async fn own(role: &mut UniqueRole) -> Option<u64> {
///     loop {
///         if let Ownership::Owner(owner) = role.next().await? {
///             return Some(owner.fence());
///         }
///     }
/// }
///
/// let mut first = node.register_unique("db:master").await?;
/// let fence = own(&mut first).await;
/// let mut second = other.register_unique("db:master").await?;
/// first.release().await;
/// assert!(own(&mut second).await > fence);
/// # Ok(())
/// # }
/// ```
#[must_use = "dropped, it gives the role up"]
pub struct UniqueRole {
    core: Core,
    /// The name under which the electors know the role.
    claimed: RoleName,
    role: RoleName,
    events: Arc<LeaseEvents>,
}

impl UniqueRole {
    /// The role's name.
    #[must_use]
    pub fn role(&self) -> &RoleName {
        &self.role
    }

    /// Waits for the next change of ownership; `None` if the node is closed, or if the electors have [refused](Self::refusal) the claim.
    ///
    /// Between two calls only the last change is kept.
    /// Cancel safe: nothing is lost when the future is dropped before it resolved.
    pub async fn next(&mut self) -> Option<Ownership> {
        poll_fn(|cx| self.events.poll_next(cx)).await
    }

    /// Releases the role, or withdraws the claim; resolves when the electors know, or after a second.
    ///
    /// Cancel safe: the role is given up even if the future is dropped.
    pub async fn release(self) {
        self.confirm_release().await;
    }

    /// Which limit of the electors has ended the claim, if one has.
    #[must_use]
    pub fn refusal(&self) -> Option<RegisterError> {
        self.events.lock().refusal.map(ClaimLimit::error)
    }

    pub(super) async fn confirm_release(&self) {
        let (done, released) = oneshot::channel();
        let core = self.core.clone();
        let command = AgentCommand::Release {
            role: self.claimed.clone(),
            events: Arc::clone(&self.events),
            done: Some(done),
        };
        // A closed node has given everything up.
        if core.electors().agent.send(command).is_ok() {
            let deadline = deadline_in(RELEASED_WITHIN + core.electors().timing.slack);
            let _ = core.timeout_at(deadline, released).await;
        }
    }
}

impl Stream for UniqueRole {
    type Item = Ownership;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Ownership>> {
        self.events.poll_next(cx)
    }
}

impl Drop for UniqueRole {
    fn drop(&mut self) {
        self.core.electors().claimed.send_modify(|claims| {
            if let Some(own) = claims.iter().position(|role| *role == self.role) {
                claims.swap_remove(own);
            }
        });
        // A closed node has given everything up.
        let _ = self.core.electors().agent.send(AgentCommand::Release {
            role: self.claimed.clone(),
            events: Arc::clone(&self.events),
            done: None,
        });
    }
}

impl fmt::Debug for UniqueRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UniqueRole")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// Who owns a role that this node wants; see [`Node::register_unique`].
#[derive(Debug)]
pub enum Ownership {
    /// This node owns the role from now on.
    Owner(Owner),
    /// Another node owns it, or another process on this one. This node is told when its turn comes.
    Taken {
        /// The owner.
        by: NodeId,
        /// The fence of its ownership.
        fence: u64,
    },
    /// No majority of the electors answers, so the owner is unknown.
    NoQuorum,
}

/// This node's ownership of a role: its inbox, its fence and its end.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
/// use rolecast::{InboxItem, Owner, Ownership};
///
/// async fn serve(owner: Owner) {
///     let mut inbox = owner.inbox();
///     while let Some(item) = inbox.next().await {
///         if let InboxItem::Message(message) = item {
///             // The disk refuses a write with a smaller fence than the last one.
///             println!("write {:?} with fence {}", message.payload(), owner.fence());
///             # break;
///         }
///     }
/// }
///
/// let mut master = node.register_unique("db:master").await?;
/// let Some(Ownership::Owner(owner)) = master.next().await else { panic!("there is no other claimant") };
/// let serving = tokio::spawn(serve(owner));
/// node.channel("db:master").anycast("a = 5").await?;
/// serving.await?;
/// # Ok(())
/// # }
/// ```
pub struct Owner {
    owned: Arc<OwnerState>,
}

impl fmt::Debug for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Owner")
            .field("role", &self.owned.role)
            .field("fence", &self.owned.fence)
            .finish_non_exhaustive()
    }
}

impl From<Arc<OwnerState>> for Owner {
    fn from(owned: Arc<OwnerState>) -> Self {
        Owner { owned }
    }
}

impl Owner {
    /// The inbox of the role, which ends with the ownership.
    ///
    /// A second call returns an inbox that has ended.
    /// Dropping the inbox while the node owns the role releases the role: the other claimants have their turn, and then this node again.
    #[must_use = "dropped, it gives the role up"]
    pub fn inbox(&self) -> Inbox {
        let taken = self.owned.inbox().take();
        taken.unwrap_or_else(|| self.owned.core.ended_inbox(&self.owned.role))
    }

    /// The fencing token of this ownership: larger than that of every earlier owner of any role.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.owned.fence
    }

    /// Whether this node still owns the role, by its own clock.
    ///
    /// Cheap enough to call before every action that only the owner may take.
    /// A process may be paused between the check and the action; only the fence protects against that.
    #[must_use]
    pub fn is_owner(&self) -> bool {
        !self.owned.lease.is_over()
    }

    /// How long this node owns the role unless the lease is renewed; zero once it has lost the role.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.owned.lease.remaining()
    }

    /// Why the ownership has ended, if it has.
    pub(super) fn lost_reason(&self) -> Option<LostReason> {
        let told = *self.owned.lease.lost.borrow();
        told.or_else(|| (!self.is_owner()).then_some(LostReason::Lease))
    }

    pub(super) fn as_former(&self) -> FormerOwner {
        self.owned.lease.owner
    }

    /// Resolves when this node loses the role, with the reason.
    pub fn lost(&self) -> Lost {
        let mut watch = self.owned.lease.watch();
        Lost {
            reason: Box::pin(async move {
                let lost = watch.wait_for(Option::is_some).await;
                lost.ok()
                    .and_then(|lost| *lost)
                    .unwrap_or(LostReason::Closed)
            }),
        }
    }
}

/// The end of an ownership, to be awaited; see [`Owner::lost`].
/// Cancel safe: it only waits.
#[must_use = "it does nothing unless it is awaited"]
pub struct Lost {
    reason: Pin<Box<dyn Future<Output = LostReason> + Send>>,
}

impl Lost {
    /// Sets this flag when the future resolves.
    pub(super) fn noting(self, has_resolved: Arc<AtomicBool>) -> Lost {
        Lost {
            reason: Box::pin(async move {
                let reason = self.await;
                has_resolved.store(true, Ordering::Relaxed);
                reason
            }),
        }
    }
}

impl Future for Lost {
    type Output = LostReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<LostReason> {
        self.reason.as_mut().poll(cx)
    }
}

impl fmt::Debug for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lost").finish_non_exhaustive()
    }
}

/// Why a node lost a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LostReason {
    /// The program gave it up.
    #[error("the program gave it up")]
    Released,
    /// The lease was not renewed: the node was paused or cut off from the electors, or they have founded a new group.
    #[error(
        "its lease was not renewed: this process was stopped, or the electors were out of reach or have founded a new group"
    )]
    Lease,
    /// The node is closed.
    #[error("the node is closed")]
    Closed,
}

/// The state behind an [`Owner`].
pub(crate) struct OwnerState {
    core: Core,
    role: RoleName,
    fence: u64,
    lease: Arc<Lease>,
    /// The role's inbox, until the program takes it. A lock has no inbox.
    inbox: Mutex<Option<Inbox>>,
}

impl OwnerState {
    pub(crate) fn new(
        core: &Core,
        role: RoleName,
        inbox: Option<Inbox>,
        fence: u64,
        lease: Arc<Lease>,
    ) -> Self {
        OwnerState {
            core: core.clone(),
            role,
            fence,
            lease,
            inbox: Mutex::new(inbox),
        }
    }

    fn inbox(&self) -> std::sync::MutexGuard<'_, Option<Inbox>> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The end of the lease for all roles of one client, in microseconds of its clock.
pub(super) type LeaseEnd = Arc<AtomicU64>;

/// One period of ownership of one role.
///
/// It ends when the program is told, or earlier when the lease expires: a process that was paused checks the clock before it acts.
#[derive(Debug)]
pub(crate) struct Lease {
    /// What a node has to name that adopts the role.
    owner: FormerOwner,
    clock: Clock,
    end: LeaseEnd,
    lost: watch::Sender<Option<LostReason>>,
    agent: mpsc::UnboundedSender<AgentCommand>,
}

impl Lease {
    pub(super) fn new(core: &Core, grant: &Grant, end: LeaseEnd) -> Self {
        Lease {
            owner: FormerOwner {
                client: grant.client,
                claim: grant.claim,
            },
            clock: core.clock().clone(),
            agent: core.electors().agent.clone(),
            end,
            lost: watch::Sender::new(None),
        }
    }

    /// How long the ownership lasts without another renewal.
    pub(crate) fn remaining(&self) -> Duration {
        let end = Time::from_micros(self.end.load(Ordering::Acquire));
        if self.lost.borrow().is_some() {
            Duration::ZERO
        } else {
            end.since(self.clock.now_with_sleep())
        }
    }

    /// Ends the ownership, unless it has ended.
    pub(crate) fn end(&self, reason: LostReason) {
        self.lost.send_if_modified(|lost| {
            let ends = lost.is_none();
            lost.get_or_insert(reason);
            ends
        });
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<LostReason>> {
        self.lost.subscribe()
    }
}

impl InboxLease for Lease {
    fn is_over(&self) -> bool {
        self.remaining().is_zero()
    }

    fn release(self: Arc<Self>) {
        // A closed node has given everything up.
        let _ = self.agent.send(AgentCommand::Requeue(Arc::clone(&self)));
    }
}

/// A limit at which the electors refuse a claim.
#[derive(Clone, Copy, Debug)]
pub(super) enum ClaimLimit {
    Claims,
    Claimants,
}

impl ClaimLimit {
    fn error(self) -> RegisterError {
        match self {
            ClaimLimit::Claims => RegisterError::TooManyClaims,
            ClaimLimit::Claimants => RegisterError::TooManyClaimants,
        }
    }
}

/// The ownership changes of one claim. Only the last unseen one is kept.
#[derive(Debug, Default)]
pub(crate) struct LeaseEvents {
    state: Mutex<Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    last: Option<Ownership>,
    is_closed: bool,
    refusal: Option<ClaimLimit>,
    program: Option<Waker>,
}

impl LeaseEvents {
    pub(crate) fn push(&self, event: Ownership) {
        let before = self.change(|pending| pending.last.replace(event));
        // An inbox that the program did not take is dropped outside the lock.
        drop(before);
    }

    pub(super) fn note_refusal(&self, limit: ClaimLimit) {
        self.lock().refusal = Some(limit);
    }

    /// Ends the stream of changes.
    pub(crate) fn close(&self) {
        self.change(|pending| pending.is_closed = true);
    }

    fn change<T>(&self, change: impl FnOnce(&mut Pending) -> T) -> T {
        let mut pending = self.lock();
        let result = change(&mut pending);
        let program = pending.program.take();
        drop(pending);
        program.into_iter().for_each(Waker::wake);
        result
    }

    fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<Ownership>> {
        let mut pending = self.lock();
        if let Some(event) = pending.last.take() {
            return Poll::Ready(Some(event));
        }
        if pending.is_closed {
            return Poll::Ready(None);
        }
        pending.program = Some(cx.waker().clone());
        Poll::Pending
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Pending> {
        // A panic while the lock is held leaves an event that is still well-formed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The longest wait for the electors to confirm a release.
const RELEASED_WITHIN: Duration = Duration::from_secs(1);
/// The longest wait for the electors to say whether they grant a long lease.
const GRANTED_WITHIN: Duration = Duration::from_secs(5);
