//! Whether a node has joined its mesh, and why it is alone if it has not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rolecast_membership::{INTERNAL_PREFIX, NodeId, RoleName};
use rolecast_transport::DialError;
use tokio::time::Instant;

use super::Node;
use crate::error::{JoinError, NotSent, SendError};
use crate::node::shared::Shared;
use crate::runtime::clock::deadline_in;
use crate::runtime::timeout::DEFAULT_TIMEOUT;
use crate::runtime::watch;

impl Node {
    /// Why this node has not met a peer; `None` as soon as there are other nodes in its mesh.
    ///
    /// Most reasons are transient, as when the seeds are not up yet, and the node keeps trying.
    /// Reasons that do not pass are also in the errors of waits for other nodes, and of messages to a role without holders ([`WaitError::NotJoined`](crate::WaitError::NotJoined), [`NotSent::NotJoined`]).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{DialError, JoinError, MeshSecret, Node};
    /// use std::time::Duration;
    ///
    /// let other = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let node = Node::builder()
    ///     .secret(MeshSecret::generate()) // Not the same.
    ///     .listen("127.0.0.1:0")
    ///     .seeds([other.addr()])
    ///     .start()
    ///     .await?;
    /// let _ = node.channel("*").wait_for_holders(2).timeout(Duration::from_secs(2)).await;
    /// match node.why_alone() {
    ///     Some(JoinError::Seed { addr, why: DialError::AnotherMesh }) => assert_eq!(addr, other.addr()),
    ///     why => panic!("they have different secrets: {why:?}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn why_alone(&self) -> Option<JoinError> {
        self.shared().join_state.why_alone()
    }
}

/// Whether the node has peers, and the reasons if it has none.
pub(crate) struct JoinState {
    has_peers: watch::Sender<bool>,
    /// Whether the node was given neither seeds nor a daemon.
    is_seedless: bool,
    /// Whether a join is in progress and has not stalled. Every call reads this copy of `advancing`, which takes no lock.
    is_advancing: AtomicBool,
    advancing: watch::Sender<bool>,
    /// Whether the join has ended or stalled at least once, or there is no mesh to join.
    has_settled: AtomicBool,
    /// Whether `outside` has a reason. Every publish reads this copy, which takes no lock.
    is_outside: AtomicBool,
    outside: watch::Sender<Option<Outside>>,
    /// The seeds whose names do not resolve.
    unknown_seeds: Mutex<Vec<String>>,
    /// The addresses of the seeds, if any of them has a name.
    seed_addrs: Mutex<BTreeSet<SocketAddr>>,
    /// The addresses of all seeds, each with its last failure, which is [`DialError::Myself`] for this node's own.
    dialled_seeds: Mutex<DialledSeeds>,
    /// Whether a member is at one of `seed_addrs`.
    has_seed: watch::Sender<bool>,
    pub(crate) dial_status: watch::Sender<DialStatus>,
}

type DialledSeeds = BTreeMap<SocketAddr, Option<DialError>>;

/// Why a node is outside the mesh that its seeds lead to, and so cannot know the subscribers of a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outside {
    /// It has never reached a seed, and sees no full node.
    Seeds,
    /// It joins through this node, which is outside itself.
    Daemon(NodeId),
}

impl JoinState {
    pub(crate) fn new(is_seedless: bool, unknown_seeds: Vec<String>) -> Self {
        JoinState {
            has_peers: watch::Sender::new(false),
            is_seedless,
            is_advancing: AtomicBool::new(!is_seedless),
            advancing: watch::Sender::new(!is_seedless),
            has_settled: AtomicBool::new(is_seedless),
            is_outside: AtomicBool::new(!is_seedless),
            outside: watch::Sender::new((!is_seedless).then_some(Outside::Seeds)),
            unknown_seeds: Mutex::new(unknown_seeds),
            seed_addrs: Mutex::default(),
            dialled_seeds: Mutex::default(),
            has_seed: watch::Sender::new(false),
            dial_status: watch::Sender::default(),
        }
    }

    pub(crate) fn set_has_peers(&self, has_peers: bool) {
        self.has_peers
            .send_if_modified(|before| std::mem::replace(before, has_peers) != has_peers);
    }

    pub(crate) fn set_seed_addrs(&self, addrs: BTreeSet<SocketAddr>) {
        *self.lock_seed_addrs() = addrs;
    }

    pub(crate) fn set_dialled_seeds(&self, addrs: &[SocketAddr], advertised: SocketAddr) {
        let mut seeds = self.lock_dialled_seeds();
        let failure = |addr: &SocketAddr| {
            if *addr == advertised {
                Some(DialError::Myself)
            } else {
                seeds.get(addr).cloned().flatten()
            }
        };
        let present = addrs.iter().map(|addr| (*addr, failure(addr))).collect();
        *seeds = present;
    }

    /// Records a failed dial, if it was to a seed. An address that has led to this node stays its own.
    pub(crate) fn note_seed_failed(&self, addr: SocketAddr, why: &DialError) {
        if let Some(failure) = self.lock_dialled_seeds().get_mut(&addr)
            && *failure != Some(DialError::Myself)
        {
            *failure = Some(why.clone());
        }
    }

    pub(crate) fn is_seed(&self, addr: SocketAddr) -> bool {
        self.lock_dialled_seeds().contains_key(&addr)
    }

    /// Whether a seed may be another node.
    pub(crate) fn has_other_seeds(&self) -> bool {
        // A seed is unknown, then resolved and then dialled, so checks in this order cannot miss it.
        if !self.lock_unknown_seeds().is_empty() {
            return true;
        }
        let resolved = self.lock_seed_addrs();
        let dialled = self.lock_dialled_seeds();
        let mut addrs = resolved.iter().chain(dialled.keys());
        addrs.any(|addr| dialled.get(addr) != Some(&Some(DialError::Myself)))
    }

    fn lock_dialled_seeds(&self) -> MutexGuard<'_, DialledSeeds> {
        // The map is well-formed at every point.
        (self.dialled_seeds.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the addresses of the other members.
    pub(crate) fn note_members(&self, mut addrs: impl Iterator<Item = SocketAddr>) {
        let seeds = self.lock_seed_addrs();
        if !seeds.is_empty() {
            let has_seed = addrs.any(|addr| seeds.contains(&addr));
            (self.has_seed).send_if_modified(|was| std::mem::replace(was, has_seed) != has_seed);
        }
    }

    pub(crate) fn watch_has_seed(&self) -> watch::Receiver<bool> {
        self.has_seed.subscribe()
    }

    fn lock_seed_addrs(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        // The set is only ever replaced as a whole.
        (self.seed_addrs.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has_peers(&self) -> bool {
        *self.has_peers.borrow()
    }

    pub(crate) fn watch_has_peers(&self) -> watch::Receiver<bool> {
        self.has_peers.subscribe()
    }

    #[inline]
    pub(crate) fn is_advancing(&self) -> bool {
        self.is_advancing.load(Ordering::Acquire)
    }

    pub(crate) fn set_advancing(&self, is_advancing: bool) {
        if is_advancing != self.is_advancing() {
            self.has_settled.store(true, Ordering::Release);
            self.is_advancing.store(is_advancing, Ordering::Release);
            self.advancing.send_replace(is_advancing);
        }
    }

    /// Whether a send to this role has to wait for the join. The library retries the sends to its own roles instead.
    #[inline]
    pub(crate) fn delays_sends_to(&self, role: &RoleName) -> bool {
        self.is_advancing() && !role.as_str().starts_with(INTERNAL_PREFIX)
    }

    /// Whether the node has seeds, and has not met another node yet.
    pub(crate) fn is_joining(&self) -> bool {
        !self.has_peers() && !self.is_seedless
    }

    pub(crate) fn set_unknown_seeds(&self, seeds: Vec<String>) {
        *self.lock_unknown_seeds() = seeds;
    }

    pub(crate) fn unknown_seeds(&self) -> Vec<String> {
        self.lock_unknown_seeds().clone()
    }

    #[inline]
    pub(crate) fn is_outside(&self) -> bool {
        self.is_outside.load(Ordering::Acquire)
    }

    /// Whether a multicast to this role has to wait until the node is in its mesh. The library repeats the sends to its own roles instead.
    #[inline]
    pub(crate) fn holds_back(&self, role: &RoleName) -> bool {
        self.is_outside() && !role.as_str().starts_with(INTERNAL_PREFIX)
    }

    pub(crate) fn outside(&self) -> Option<Outside> {
        *self.outside.borrow()
    }

    pub(crate) fn set_outside(&self, outside: Option<Outside>) {
        self.is_outside.store(outside.is_some(), Ordering::Release);
        (self.outside).send_if_modified(|was| std::mem::replace(was, outside) != outside);
    }

    /// Until when a multicast that begins now, with this deadline, waits for the mesh; `None` if this node is in its mesh.
    pub(crate) fn mesh_deadline(&self, deadline: Option<Instant>) -> Option<Instant> {
        let by_default = || deadline_in(DEFAULT_TIMEOUT);
        self.is_outside()
            .then(|| deadline.unwrap_or_else(by_default))
    }

    /// The error of a multicast, if this node is outside its mesh.
    fn why_outside(&self) -> Option<NotSent> {
        if !self.is_outside() {
            return None;
        }
        let why = match self.outside()? {
            Outside::Seeds => self.why_no_seed_answers()?,
            Outside::Daemon(node) => JoinError::DaemonAlone { node },
        };
        Some(NotSent::NotJoined(Box::new(why)))
    }

    /// The failure of one seed, preferably one that an operator has to fix; `None` if every seed is this node.
    fn why_no_seed_answers(&self) -> Option<JoinError> {
        let mut failures = Vec::new();
        for seed in self.unknown_seeds() {
            failures.push(JoinError::UnknownSeed { seed });
        }
        for (&addr, failure) in self.lock_dialled_seeds().iter() {
            let why = failure.clone().unwrap_or(DialError::TimedOut);
            if why != DialError::Myself {
                failures.push(JoinError::Seed { addr, why });
            }
        }
        failures.into_iter().min_by_key(|why| !why.lasts())
    }

    fn why_alone(&self) -> Option<JoinError> {
        if self.has_peers() {
            return None;
        }
        let dialled = self.dial_status.borrow().why.clone();
        let unknown = self.unknown_seeds().into_iter().next();
        let unknown = unknown.map(|seed| JoinError::UnknownSeed { seed });
        let seedless = self.is_seedless.then_some(JoinError::NoSeed);
        dialled.or(unknown).or(seedless)
    }

    fn lock_unknown_seeds(&self) -> MutexGuard<'_, Vec<String>> {
        // The list is only ever replaced as a whole.
        self.unknown_seeds
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// The driver's summary of the dials that failed while the node had no peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DialStatus {
    /// The failure to report.
    pub(crate) why: Option<JoinError>,
    /// Whether all seeds have refused the node for so long that waiting is pointless.
    pub(crate) has_failed: bool,
}

impl Shared {
    /// Why this node is alone, if that persists until an operator changes something.
    pub(crate) fn why_not_joined(&self) -> Option<JoinError> {
        let status = self.join_state.dial_status.borrow();
        status.why.as_ref().filter(|why| why.lasts()).cloned()
    }

    /// Resolves when waiting for peers is pointless; never, if the node closes first.
    pub(crate) async fn wait_for_join_failure(&self) -> JoinError {
        let mut status = self.join_state.dial_status.subscribe();
        loop {
            let DialStatus { why, has_failed } = status.borrow_and_update().clone();
            if let Some(why) = why.filter(|_| has_failed) {
                return why;
            }
            // This node owns the sender, so the wait cannot fail.
            let _ = status.changed().await;
        }
    }

    /// Waits until the join has ended or stalled, the node is closed, or the deadline has passed.
    pub(crate) async fn wait_for_join(&self, deadline: Option<Instant>) {
        let mut advancing = self.join_state.advancing.subscribe();
        let mut closed = self.watch_closed();
        let wait = async {
            tokio::select! {
                biased;
                _ = advancing.wait_for(|advancing| !advancing) => {}
                _ = closed.wait_for(|closed| *closed) => {}
            }
        };
        match deadline {
            None => wait.await,
            Some(deadline) => self.timeout_at(deadline, wait).await.unwrap_or(()),
        }
    }

    /// Waits until this node is in its mesh. Fails at the deadline, or once every seed has refused the node for long.
    pub(crate) async fn wait_for_mesh(&self, deadline: Instant) -> Result<(), NotSent> {
        let mut outside = self.join_state.outside.subscribe();
        let mut closed = self.watch_closed();
        let wait = async {
            tokio::select! {
                biased;
                _ = outside.wait_for(Option::is_none) => {}
                _ = closed.wait_for(|closed| *closed) => {}
                _ = self.wait_for_join_failure() => {}
            }
        };
        self.timeout_at(deadline, wait).await;
        if *closed.borrow() {
            return Err(NotSent::Closed(self.closed_reason()));
        }
        self.join_state.why_outside().map_or(Ok(()), Err)
    }

    /// Waits for the mesh as [`Shared::wait_for_mesh`] does, and then for the join, which resumes when the first peer answers.
    pub(crate) async fn wait_until_inside(&self, deadline: Option<Instant>) -> Result<(), NotSent> {
        if let Some(mesh_deadline) = self.join_state.mesh_deadline(deadline) {
            self.wait_for_mesh(mesh_deadline).await?;
            self.wait_for_join(deadline).await;
        }
        Ok(())
    }

    /// Handles the failure of a published message: without a receiver it is dropped, unless this node is outside its mesh or still joining it.
    pub(crate) fn excuse_no_receiver(&self, error: SendError) -> Result<(), SendError> {
        if let SendError::NotSent(NotSent::NoHolder { .. } | NotSent::TimedOut) = error
            && let Some(why) = self.join_state.why_outside()
        {
            return Err(why.into());
        }
        let has_settled = self.join_state.has_settled.load(Ordering::Acquire);
        match self.explain(error) {
            SendError::NotSent(NotSent::NoHolder { .. }) if has_settled => Ok(()),
            error => Err(error),
        }
    }

    /// Replaces a "no holder" error or a timeout by the join error, if this node cannot join its mesh.
    pub(crate) fn explain(&self, error: SendError) -> SendError {
        match error {
            SendError::NotSent(why) => self.explain_not_sent(why).into(),
            error => error,
        }
    }

    /// Like [`Shared::explain`], for a [`NotSent`].
    pub(crate) fn explain_not_sent(&self, why: NotSent) -> NotSent {
        if why == NotSent::TimedOut {
            return self.join_state.why_outside().unwrap_or(why);
        }
        let no_holder = matches!(why, NotSent::NoHolder { .. });
        let reason = no_holder.then(|| self.why_not_joined()).flatten();
        reason.map_or(why, |reason| NotSent::NotJoined(Box::new(reason)))
    }
}
