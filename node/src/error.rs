//! The errors of the API, one enum per operation.
//!
//! Every error of an operation that sends says whether anything was sent, so that the caller knows whether it may try again.
//! This file has the errors of starting, registering, waiting and replying; `sending.rs` has those of sending, and `joining.rs` says why a node is alone.

mod joining;
mod sending;

use std::io;
use std::path::PathBuf;

use rolecast_membership::{Epoch, RecordError, RoleNameError};
use rolecast_protocol::{HeaderError, Refusal};
use rolecast_transport::{BindError, ParseSecretError, TrustError};

pub use joining::JoinError;
pub(crate) use joining::lasts;
pub use sending::{CutShort, NotSent, NotStable, SendError, Unknown};

/// The error text for a mesh without electors.
pub(crate) const NO_ELECTORS: &str = "no node of this mesh is an elector: bring its electors back, or if it never had any, start one with `rolecast node --elector 1/1`, or three on three machines with `--elector 1/3`, `2/3` and `3/3` and a `--state-dir` each";
/// The error text for a long lease that the electors do not grant.
pub(crate) const LEASE_REFUSED: &str = "a lease of more than 2 s needs an elector that can remember it: give the elector a state directory, or choose a shorter lease";

/// Why a node did not start; nothing was sent, and no task is left behind.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use rolecast::{MeshSecret, Node, StartError};
///
/// let builder = Node::builder().secret(MeshSecret::generate()).listen("7400");
/// match builder.start().await {
///     Err(StartError::Address { what, text }) => assert_eq!((what, text.as_str()), ("listen", "7400")),
///     // Every text is a sentence that says what to do.
///     other => panic!("that is no address: {other:?}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Neither a mesh secret nor certificates were given.
    #[error(
        "a node needs a mesh secret or certificates: call `secret`, `certificates` or `credential` on the builder"
    )]
    NoTrust,
    /// The text is not a mesh secret.
    #[error(transparent)]
    Secret(#[from] ParseSecretError),
    /// The certificates are not usable.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// A certificate or key file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A seed is not an address.
    #[error(
        "seed {seed:?} is not of the form HOST:PORT, such as 10.0.0.1:7400 or node-1.example:7400"
    )]
    Seed {
        /// The seed as it was given.
        seed: String,
    },
    /// The address to listen at, or to advertise, is not an address.
    #[error(
        "{what} address {text:?} is not an address of the form HOST:PORT, such as 0.0.0.0:7400"
    )]
    Address {
        /// Which address: `listen` or `advertise`.
        what: &'static str,
        /// The address as it was given.
        text: String,
    },
    /// The name in the address to listen at, or to advertise, could not be looked up; it may be known later.
    #[error(
        "the name in the {what} address {text:?} is not known: correct it, or start the node again when the name service has it"
    )]
    UnknownName {
        /// Which address: `listen` or `advertise`.
        what: &'static str,
        /// The address as it was given.
        text: String,
    },
    /// The address to advertise is a wildcard address, which no other node can dial.
    #[error(
        "no other node can dial {addr}: advertise the address at which other nodes reach this one, such as 10.0.0.1:7400"
    )]
    Undialable {
        /// The address as it was given.
        addr: std::net::SocketAddr,
    },
    /// The UDP socket could not be opened, for instance because the address is in use.
    #[error("cannot listen: {0}")]
    Bind(#[from] BindError),
    /// The node's own thread or its runtime did not start ([`NodeBuilder::own_thread`](crate::NodeBuilder::own_thread)).
    #[error("cannot run on a thread of its own: {0}")]
    Thread(#[source] io::Error),
    /// There is no such seat for an elector.
    #[error("there is no elector {seat} of {seats}: {problem}")]
    Elector {
        /// Which seat.
        seat: u8,
        /// The configured number of seats.
        seats: u8,
        /// Why the seat is invalid.
        problem: &'static str,
    },
    /// The node is one of several electors, and has no [state directory](crate::NodeBuilder::state_dir).
    #[error(
        "each of several electors needs a state directory, or a lock could have two owners: call `NodeBuilder::state_dir`"
    )]
    NoStateDir,
    /// No daemon answers at this socket, or it refuses this process.
    #[error("this process cannot attach at {}: {problem}", socket.display())]
    Attach {
        /// The daemon's socket.
        socket: PathBuf,
        /// What is wrong, as the end of a sentence.
        problem: String,
    },
    /// The site, host, service or labels exceed a limit.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The state directory cannot be read or written, or holds something that is not a node's state.
    #[error("the state file {} {problem}", path.display())]
    State {
        /// The file.
        path: PathBuf,
        /// What is wrong with it, as the end of a sentence.
        problem: String,
        /// The underlying I/O error, if any.
        source: Option<io::Error>,
    },
    /// A running node uses the same state directory, or the same key file of a certificate.
    #[error(
        "{} is in use by another node: stop that node, or give this one its own state directory or key",
        path.display()
    )]
    InUse {
        /// The directory or the file.
        path: PathBuf,
    },
    /// The directory for kept messages cannot be used.
    #[error("cannot keep messages in {}: {problem}", path.display())]
    Store {
        /// The directory.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
}

/// Why a role was not registered; the node's other roles are unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The name is not a valid role name.
    #[error(transparent)]
    Name(#[from] RoleNameError),
    /// This node holds the role already.
    #[error(
        "this node already holds the role {role}: drop the other inbox or the subscriptions first, or use only `subscribe`, which shares a role"
    )]
    Held {
        /// The role.
        role: String,
    },
    /// The node has no service: name one with [`NodeBuilder::service`](crate::NodeBuilder::service) or [`Node::describe`](crate::Node::describe).
    #[error("this node has no service: name one first")]
    NoService,
    /// No node of the mesh is an elector, so the role cannot be granted.
    #[error("{NO_ELECTORS}")]
    NoElectors,
    /// The lease is outside its limits.
    #[error("a lease lasts from 1 to 60 s")]
    LeaseOutOfRange,
    /// A single elector without a state directory grants no lease above two seconds, because it would not remember it.
    #[error("{LEASE_REFUSED}")]
    LeaseRefused,
    /// The process is restricted to other roles.
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The node would hold too many roles.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
    /// A condition of [`Register::matching`](crate::Register::matching) is invalid.
    #[error(transparent)]
    Filter(#[from] HeaderError),
    /// The pattern could match only the library's own roles, which no pattern does.
    #[error(
        "no pattern matches the roles that begin with \"rolecast:\", which are the library's own"
    )]
    InternalPattern,
    /// The electors refuse a further claim.
    #[error(
        "the mesh has 65,536 claims already; each lock counts, and each queue for which a node has workers"
    )]
    TooManyClaims,
    /// This node has 65,535 workers for the queue.
    #[error(
        "this node has 65,535 workers for the queue already; let each take several jobs at once"
    )]
    TooManyWorkers,
    /// The electors serve no further process.
    #[error(
        "16,384 processes claim locks or send in total order already, which is the electors' limit: let several share a node"
    )]
    TooManyClaimants,
    /// The electors follow no further role for its messages in total order.
    #[error(
        "the nodes of this mesh hold 262,144 roles and patterns already, which is the electors' limit: drop some, or subscribe to patterns instead"
    )]
    TooManyInMesh,
}

/// Why a wait for holders failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The channel's role has no valid name.
    #[error(transparent)]
    Role(#[from] RoleNameError),
    /// The timeout passed.
    #[error("found only {holders} of {wanted} holders of {role} within the timeout")]
    TimedOut {
        /// The role.
        role: String,
        /// How many held it at the end.
        holders: usize,
        /// How many were waited for.
        wanted: usize,
    },
    /// This node is alone, and waiting longer does not help: no seed lets it join, for the reason given.
    ///
    /// A wait without a timeout ends with this error after ten seconds in that state, and a wait with a timeout when its time is up.
    /// For reasons that may pass, such as seeds that are not up yet, see [`Node::why_alone`](crate::Node::why_alone).
    #[error("this node is alone: {0}")]
    NotJoined(Box<JoinError>),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
}

/// Why a node is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClosedReason {
    /// [`Node::shutdown`](crate::Node::shutdown) was called.
    #[error("the node was shut down")]
    Shutdown,
    /// The node has stopped before all messages that it had accepted reached their holders, or before all jobs from [`Submit::later`](crate::Submit::later) had ended, so some may be lost.
    ///
    /// Only [`Node::shutdown`](crate::Node::shutdown) and [`Node::shutdown_within`](crate::Node::shutdown_within) return this.
    #[error(
        "the node has stopped before its messages reached all their holders, or before its jobs had ended"
    )]
    Unsent,
    /// The last [`Node`](crate::Node) handle was dropped.
    #[error("the last handle of the node was dropped")]
    Dropped,
    /// Another process runs with this node's key and a higher epoch: two processes must not share a state directory or a node key.
    #[error(
        "another process runs with this node's key and the higher epoch {epoch}: give each its own state directory"
    )]
    Superseded {
        /// The epoch of the other process.
        epoch: Epoch,
    },
    /// The role of an inbox was given up with [`Inbox::unregister`](crate::Inbox::unregister): the inbox ends, and the node keeps running.
    #[error("the role was given up")]
    Unregistered,
    /// The node's socket failed or its runtime is going away.
    #[error("the node's socket is closed, or the runtime in which it was started has ended")]
    Transport,
    /// The machine has lost the address of this attached node, and its daemon has come back at another one.
    #[error("the machine's address has changed: start this program again")]
    AddressChanged,
    /// The node has lost ownership of this inbox's role ([`Node::register_unique`](crate::Node::register_unique)), and keeps running.
    #[error("this node has lost ownership of the role")]
    NotOwner,
}

/// Why one holder did not answer a request to all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoAnswer {
    /// The holder never got the request.
    #[error("it was not sent")]
    NotSent,
    /// The holder may have got the request, and no answer will come.
    #[error("unknown whether it arrived: {0}")]
    Unknown(Unknown),
    /// The holder refused the request without acting on it, except with [`Refusal::Dropped`]: then its program had the request and may have acted.
    #[error("it refused: {}", refusal_text(*.0))]
    Refused(Refusal),
}

/// Why a reply was not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplyError {
    /// The message is not a request.
    #[error("the message is not a request")]
    NotARequest,
    /// The sender is gone, or no longer waits for a reply.
    #[error("the sender no longer waits for a reply")]
    Gone,
    /// The reply is too large.
    #[error("a reply has at most {max} bytes, and this one has {bytes}")]
    TooLarge {
        /// Its length in bytes.
        bytes: usize,
        /// The bound.
        max: usize,
    },
    /// The value cannot be encoded with postcard, for this reason.
    #[error("the value cannot be encoded: {0}")]
    Encode(&'static str),
    /// The value cannot be written as JSON, for this reason.
    #[error("the value cannot be written as JSON: {0}")]
    EncodeJson(String),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
    /// A header is invalid, or there are too many.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// The value leaves a field out, as `skip_serializing_if` does, and its receiver would read another value.
    #[error("the value leaves out its field `{field}`, {SKIPPED_FIELD}")]
    SkippedField {
        /// The field's name.
        field: &'static str,
    },
    /// The value nests deeper than a receiver decodes.
    #[error("the value nests deeper than {DEPTH_MAX} levels")]
    TooDeep,
    /// The worker has stopped before the keepers confirmed the outcome of its kept job. The node keeps trying until it closes.
    #[error("the keepers have not confirmed the outcome, so the job may run again")]
    NotStored,
}

/// This process may not use the role: its credential lacks the right, or its daemon has restricted it with `may`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub struct Forbidden {
    /// The role that it wanted to hold or send to.
    pub role: String,
    /// The roles that it may use in this way.
    pub may: String,
    /// The right that its credential lacks, if it has one.
    pub right: Option<rolecast_membership::Right>,
}

impl std::fmt::Display for Forbidden {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Forbidden { role, may, right } = self;
        let Some(right) = right else {
            return write!(
                f,
                "this process may use only {may}, and not {role}: add it to `may` in the daemon's configuration"
            );
        };
        let flag = match right {
            rolecast_membership::Right::Send => "--send",
            rolecast_membership::Right::Hold => "--hold",
        };
        write!(
            f,
            "the credential lacks the right to {right} {role}, and may {right} {may}: have one made with {flag} '{role}'"
        )
    }
}

fn refusal_text(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::NotHolder => "it does not hold the role",
        Refusal::Busy => "its inbox is full",
        Refusal::Dropped => "its program dropped the message without a reply",
        _ => "it has refused the message",
    }
}

/// How deeply a value in postcard may nest. Each struct, collection, `Some` and enum variant with data is a level.
pub(crate) const DEPTH_MAX: usize = 256;
const SKIPPED_FIELD: &str =
    "which postcard cannot express: remove `skip_serializing_if`, or send JSON instead";
