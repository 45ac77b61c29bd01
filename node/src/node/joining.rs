//! Whether a node has joined its mesh, and why it is alone if it has not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rolecast_membership::{INTERNAL_PREFIX, RoleName};
use tokio::time::Instant;

use super::Node;
use crate::error::{JoinError, NotSent, SendError};
use crate::node::shared::Shared;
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
    /// Whether the log has said that messages are dropped while the node is alone.
    has_logged_drop: AtomicBool,
    /// The seeds whose names do not resolve.
    unknown_seeds: Mutex<Vec<String>>,
    /// The addresses of the seeds, if any of them has a name.
    seed_addrs: Mutex<BTreeSet<SocketAddr>>,
    /// The addresses of all seeds, each with whether it is known to be this node's own.
    dialled_seeds: Mutex<BTreeMap<SocketAddr, bool>>,
    /// Whether a member is at one of `seed_addrs`.
    has_seed: watch::Sender<bool>,
    pub(crate) dial_status: watch::Sender<DialStatus>,
}

impl JoinState {
    pub(crate) fn new(is_seedless: bool, unknown_seeds: Vec<String>) -> Self {
        JoinState {
            has_peers: watch::Sender::new(false),
            is_seedless,
            is_advancing: AtomicBool::new(!is_seedless),
            advancing: watch::Sender::new(!is_seedless),
            has_settled: AtomicBool::new(is_seedless),
            has_logged_drop: AtomicBool::new(false),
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
        let is_own = |addr: &SocketAddr| *addr == advertised || seeds.get(addr) == Some(&true);
        let present = addrs.iter().map(|addr| (*addr, is_own(addr))).collect();
        *seeds = present;
    }

    /// A dial of this address has reached the node itself.
    pub(crate) fn note_own_seed(&self, addr: SocketAddr) {
        if let Some(is_own) = self.lock_dialled_seeds().get_mut(&addr) {
            *is_own = true;
        }
    }

    /// Whether a seed may be another node.
    pub(crate) fn has_other_seeds(&self) -> bool {
        let are_all_own = self.lock_dialled_seeds().values().all(|is_own| *is_own);
        !are_all_own || !self.lock_unknown_seeds().is_empty()
    }

    fn lock_dialled_seeds(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, bool>> {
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

    /// Warns once that a published message is dropped although a mesh behind the seeds may have subscribers.
    fn log_drop_while_alone(&self) {
        if self.is_joining()
            && self.has_other_seeds()
            && !self.has_logged_drop.swap(true, Ordering::Relaxed)
        {
            let mut seeds = self.unknown_seeds();
            seeds.extend(self.lock_dialled_seeds().keys().map(ToString::to_string));
            tracing::warn!(seeds = %seeds.join(", "), "no seed answers, so published messages reach no other node: check that a seed is running and reachable over UDP");
        }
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

    /// Handles the failure of a published message: without a receiver it is dropped, unless this node is still joining its mesh or is refused by it.
    pub(crate) fn excuse_no_receiver(&self, error: SendError) -> Result<(), SendError> {
        let has_settled = self.join_state.has_settled.load(Ordering::Acquire);
        match self.explain(error) {
            SendError::NotSent(NotSent::NoHolder { .. }) if has_settled => {
                self.join_state.log_drop_while_alone();
                Ok(())
            }
            error => Err(error),
        }
    }

    /// Replaces a "no holder" error by the join error, if this node cannot join its mesh.
    pub(crate) fn explain(&self, error: SendError) -> SendError {
        match error {
            SendError::NotSent(why) => self.explain_not_sent(why).into(),
            error => error,
        }
    }

    /// Like [`Shared::explain`], for a [`NotSent`].
    pub(crate) fn explain_not_sent(&self, why: NotSent) -> NotSent {
        let no_holder = matches!(why, NotSent::NoHolder { .. });
        let reason = no_holder.then(|| self.why_not_joined()).flatten();
        reason.map_or(why, |reason| NotSent::NotJoined(Box::new(reason)))
    }
}
