//! Why a node is alone, as far as it knows.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use rolecast_transport::DialError;

use super::Node;
use crate::driver::shared::Shared;
use crate::error::{NotSent, SendError};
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
        let shared = self.shared();
        if shared.has_peers() {
            return None;
        }
        let dialled = shared.joining.borrow().why.clone();
        let unknown = shared.unknown_seeds().into_iter().next();
        let unknown = unknown.map(|seed| JoinError::UnknownSeed { seed });
        let seedless = shared.seedless.load(Ordering::Acquire);
        let seedless = seedless.then_some(JoinError::NoSeed);
        dialled.or(unknown).or(seedless)
    }
}

/// Why a node is alone; see [`Node::why_alone`].
///
/// Every text says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The node was given no seed, and no other one has found it.
    #[error(
        "it has no seed, and no other node has found it: give it the address of one, or have the others start with its address as a seed"
    )]
    NoSeed,
    /// The name of a seed cannot be looked up.
    #[error("the name of its seed {seed} is not known: correct it, or wait until it is")]
    UnknownSeed {
        /// The seed as it was given.
        seed: String,
    },
    /// No node of the mesh was met at the address of a seed.
    #[error("{}", advice(addr, why))]
    Seed {
        /// The address.
        addr: SocketAddr,
        /// Why the dial failed.
        why: DialError,
    },
}

impl JoinError {
    /// Whether the error persists until an operator changes something.
    pub(crate) fn lasts(&self) -> bool {
        match self {
            JoinError::Seed { why, .. } => lasts(why),
            JoinError::NoSeed | JoinError::UnknownSeed { .. } => false,
        }
    }
}

/// Whether a dial that failed so will fail again as long as both ends stay as they are.
pub(crate) fn lasts(why: &DialError) -> bool {
    matches!(
        why,
        DialError::AnotherMesh
            | DialError::RefusedByPeer(_)
            | DialError::CertificateRefused(_)
            | DialError::Version(_)
            | DialError::DuplicateIdentity
            | DialError::Violation(_)
    )
}

fn advice(addr: &SocketAddr, why: &DialError) -> String {
    match why {
        DialError::AnotherMesh => format!(
            "the node at {addr} is of another mesh: give this node the secret that its nodes have, or a seed of its own mesh"
        ),
        DialError::TimedOut => {
            format!("no answer from {addr} yet: is a node running there, and does UDP get there?")
        }
        DialError::RefusedByPeer(why) => format!(
            "the node at {addr} refuses the certificate of this node ({why}): have the mesh's authority sign another one"
        ),
        DialError::CertificateRefused(why) => format!(
            "the certificate of the node at {addr} cannot be accepted ({why}): start that node with one that is valid"
        ),
        DialError::Version(why) => format!(
            "the node at {addr} speaks another version of the protocol ({why}): build all programs with the same version"
        ),
        DialError::Violation(why) => format!(
            "what answers at {addr} does not speak the protocol as a node does ({why}): is it the address of one?"
        ),
        DialError::Unreachable(why) => format!(
            "{addr} cannot be reached from here ({why}): listen at an address of the same kind, or name another seed"
        ),
        DialError::NoRoute(why) => format!(
            "no network of this machine leads to {addr} ({why}): connect it to one, or name another seed"
        ),
        why => format!("dialling {addr} failed: {why}"),
    }
}

/// The driver's report of whether the node has joined a mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Joining {
    /// Why it is alone.
    pub(crate) why: Option<JoinError>,
    /// Whether all seeds have refused the node for so long that waiting is pointless.
    pub(crate) in_vain: bool,
}

impl Shared {
    /// Why this node is alone, if that persists until an operator changes something.
    pub(crate) fn why_not_joined(&self) -> Option<JoinError> {
        let joining = self.joining.borrow();
        joining.why.as_ref().filter(|why| why.lasts()).cloned()
    }

    /// Resolves when waiting for peers is pointless; never, if the node closes first.
    pub(crate) async fn waits_in_vain(&self) -> JoinError {
        let mut joining: watch::Receiver<Joining> = self.joining.subscribe();
        loop {
            let Joining { why, in_vain } = joining.borrow_and_update().clone();
            if let Some(why) = why.filter(|_| in_vain) {
                return why;
            }
            // This node owns the sender, so the wait cannot fail.
            let _ = joining.changed().await;
        }
    }

    /// Replaces a "no holder" error by the join error, if this node cannot join its mesh.
    pub(crate) fn explain(&self, error: SendError) -> SendError {
        match error {
            SendError::NotSent(why) => self.explain_not_sent(why).into(),
            error => error,
        }
    }

    /// The same for a [`NotSent`].
    pub(crate) fn explain_not_sent(&self, why: NotSent) -> NotSent {
        let no_holder = matches!(why, NotSent::NoHolder { .. });
        let reason = no_holder.then(|| self.why_not_joined()).flatten();
        reason.map_or(why, |reason| NotSent::NotJoined(Box::new(reason)))
    }
}
