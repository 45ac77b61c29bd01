//! Why a node has not joined its mesh.

use std::net::SocketAddr;

use rolecast_membership::NodeId;
use rolecast_transport::DialError;

/// Why a node is alone; see [`Node::why_alone`](crate::Node::why_alone).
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
    /// No node of the mesh could be reached at the address of a seed.
    #[error("{}", advice(addr, why))]
    Seed {
        /// The address.
        addr: SocketAddr,
        /// Why the dial failed.
        why: DialError,
    },
    /// The node is attached to a daemon, or is the guest of a node, that has never reached its own seeds.
    #[error(
        "node {node}, through which it joins, has not reached its seeds: start one of them, or correct the seeds of that node"
    )]
    DaemonAlone {
        /// The daemon, or the guest's node.
        node: NodeId,
    },
}

impl JoinError {
    /// Whether the error persists until an operator changes something.
    pub(crate) fn lasts(&self) -> bool {
        match self {
            JoinError::Seed { why, .. } => lasts(why),
            JoinError::NoSeed | JoinError::UnknownSeed { .. } | JoinError::DaemonAlone { .. } => {
                false
            }
        }
    }
}

/// Whether the dial will keep failing until one of the ends is reconfigured.
pub(crate) fn lasts(why: &DialError) -> bool {
    matches!(
        why,
        DialError::AnotherMesh
            | DialError::RefusedByPeer(_)
            | DialError::CertificateRefused(_)
            | DialError::Version(_)
            | DialError::DuplicateIdentity
            | DialError::Violation(_)
            | DialError::MeshFull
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
            "the node at {addr} speaks another version of the protocol ({why}): build all programs of the mesh with the same release"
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
