//! [`Node`], a process's membership of the mesh, and the driver that runs it.
//!
//! Begin with `Node` in this file, and then with `driver.rs`.
//!
//! | file | contents |
//! | --- | --- |
//! | `driver.rs` | the one task that owns the engine |
//! | `shared.rs` | what the driver and the handles share |
//! | `layer.rs` | all that electors and jobs may use besides the public API |
//! | `builder.rs` | the settings of a node |
//! | `members.rs` | the API for members, mesh events and the end of an incarnation |
//! | `describe.rs` | changing the site, host, service and labels of a running node |
//! | `joining.rs` | why a node has not joined its mesh |
//! | `attach.rs`, `behind.rs`, `restrictions.rs` | joining through a daemon: the connection, the one link, and restrictions |
//! | `trust.rs`, `revoking.rs` | reading secrets, certificates and credentials again, and revoking credentials |
//! | `own_address.rs`, `seeds.rs`, `resolve.rs` | the addresses to listen at, to advertise and to dial |
//! | `state_dir.rs`, `identity_lock.rs` | the key and the epoch on disk, and the lock that keeps other nodes from using them |
//! | `revocation_files.rs` | the revoked credentials on disk |
//! | `surroundings.rs`, `simulation.rs` | what a node takes from the operating system, or from a simulation |

#[cfg(unix)]
pub(crate) mod attach;
pub(crate) mod behind;
pub(crate) mod builder;
pub(crate) mod describe;
pub(crate) mod driver;
pub(crate) mod identity_lock;
pub(crate) mod joining;
pub(crate) mod layer;
pub(crate) mod members;
pub(crate) mod own_address;
pub(crate) mod resolve;
pub(crate) mod restrictions;
pub(crate) mod revocation_files;
pub(crate) mod revoking;
pub(crate) mod seeds;
pub(crate) mod shared;
#[cfg(feature = "simulation")]
pub mod simulation;
#[cfg(not(feature = "simulation"))]
#[expect(dead_code, unreachable_pub, reason = "only a simulation has a witness")]
pub(crate) mod simulation;
pub(crate) mod state_dir;
pub(crate) mod surroundings;
pub(crate) mod trust;
mod visitors;

use std::fmt;
use std::net::SocketAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName};
use tokio::runtime::RuntimeFlavor;
use tokio::sync::oneshot;

use crate::error::{ClosedReason, SendError, WaitError};
use crate::messaging::channel::Channel;
use crate::messaging::inbox::Inbox;
use crate::messaging::inbox::register::Register;
use crate::messaging::multicast::receipt::Receipt;
use crate::node::builder::NodeBuilder;
use crate::node::driver::command::Command;
use crate::node::members::{MemberInfo, MeshEvents};
use crate::node::shared::Shared;
use crate::runtime::queue::Queue;

/// A process's membership of the mesh; cheap to clone.
///
/// The node runs until [`Node::shutdown`] or until its last `Node` handle is dropped; channels and inboxes do not keep it running.
/// A node that was dropped leaves the mesh as in a shutdown, but waits only a second for anything other than its unsent messages.
/// Outside a task, as at the end of `main`, the drop blocks until the node has left, unless the node runs on a current-thread runtime of the program.
/// Several nodes may run in one process.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use rolecast::{InboxItem, MeshSecret, Node};
///
/// let secret = MeshSecret::generate();
/// let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
/// let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
///
/// let mut inbox = second.register("user-list:listener").await?;
/// first.wait_for("user-list:listener", 1).await?;
/// first.channel("user-list:listener").multicast("user 17 changed").await?;
///
/// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
/// assert_eq!(message.payload(), "user 17 changed");
/// assert_eq!(message.origin(), first.id());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Node {
    handle: Arc<Handle>,
}

/// Stops the node when the last clone is dropped.
struct Handle {
    shared: Arc<Shared>,
    addr: SocketAddr,
    everyone: Channel,
    /// Where the node runs, if that is not the runtime in which it was started.
    thread: OnceLock<OwnThread>,
    /// Whether worker threads run the node, also while the thread of `main` blocks.
    has_workers: bool,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared
            .request_shutdown(ClosedReason::Dropped, DROP_TIMEOUT);
        let thread = self.thread.take();
        // The process may be about to exit. A task must not block, and its runtime goes on without it.
        if (self.has_workers || thread.is_some()) && tokio::task::try_id().is_none() {
            self.shared.block_until_closed();
        }
        if let Some(thread) = thread {
            thread.end();
        }
    }
}

/// The thread on which a node runs.
pub(crate) struct OwnThread(pub(crate) JoinHandle<()>);

// The handle is only joined, so a node may be used where a panic is caught.
impl UnwindSafe for OwnThread {}
impl RefUnwindSafe for OwnThread {}

impl OwnThread {
    /// Waits until the node has left, unless that would hold up a runtime.
    fn end(self) {
        let may_block =
            tokio::runtime::Handle::try_current().is_err_and(|error| error.is_missing_context());
        if may_block {
            // A panic of that thread has already been reported.
            let _ = self.0.join();
        }
    }
}

impl Node {
    /// Returns a builder that configures and starts a node.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::new()
    }

    pub(crate) fn new(shared: Arc<Shared>, addr: SocketAddr) -> Self {
        let everyone = Channel::new(Arc::clone(&shared), Ok(RoleName::everyone()));
        Node {
            handle: Arc::new(Handle {
                shared,
                addr,
                everyone,
                thread: OnceLock::new(),
                has_workers: tokio::runtime::Handle::current().runtime_flavor()
                    == RuntimeFlavor::MultiThread,
            }),
        }
    }

    /// Records the thread on which the node runs.
    pub(crate) fn runs_on(&self, thread: OwnThread) {
        // This is the only place that sets it.
        let _ = self.handle.thread.set(thread);
    }

    /// Which node this is.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared().id
    }

    /// Where the other nodes dial this one.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.handle.addr
    }

    /// The number of this node's incarnation. It rises with every start, and when the node is declared down while it is alive.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.shared().epoch()
    }

    /// The time by the wall clock of this node's machine, to the millisecond.
    ///
    /// Call it instead of [`SystemTime::now`] in code that is tested in the simulator, where each machine has its own virtual wall clock.
    #[must_use]
    pub fn wall_clock(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.shared().clock.wall_ms())
    }

    /// Takes up a role, and returns the inbox that receives its messages.
    ///
    /// The rest of the mesh knows within about a second.
    /// Messages that were sent earlier are not addressed to this inbox, unless it asks for a replay ([`Register::replay`]).
    ///
    /// A pattern such as `orders:*` subscribes to the multicasts and ordered messages of every role with that prefix, also of roles that are first used later.
    /// The subscriber has a holder's promises for each of them, but gets no requests and no messages to one holder.
    /// If several inboxes of a node match, each gets the message, and the node acknowledges it when all have taken it.
    ///
    /// Cancel safe: if the future is dropped, the role is given up again.
    ///
    /// # Errors
    /// The node's roles are unchanged, and [`RegisterError`](crate::RegisterError) says why: the name is invalid (`Name`), the node holds the role already (`Held`) or too many roles (`Record`), or is closed (`Closed`).
    pub fn register(&self, role: impl AsRef<str>) -> Register<'_> {
        Register::new(self, role.as_ref())
    }

    /// The inbox for broadcasts, and for messages to this one node through the role `*`.
    ///
    /// `None` if it is in use already, or the node is closed.
    /// As long as the program has not taken it, broadcasts to this node are discarded, and requests are refused.
    /// Cancel safe: if the future is dropped, the next call can take the inbox.
    pub async fn broadcasts(&self) -> Option<Inbox> {
        let (done, taken) = oneshot::channel();
        self.shared().submit(Command::Broadcasts { done }).ok()?;
        taken.await.ok()?
    }

    /// A handle to send to a role.
    ///
    /// An invalid name is reported by the first call that sends.
    /// To send to some of the holders only, see [`Channel::in_site`], [`Channel::on_host`], [`Channel::instance`] and [`Channel::at_node`].
    /// To send to every role that matches a pattern such as `user-list:*`, call [`Channel::pattern`].
    #[must_use]
    pub fn channel(&self, role: impl AsRef<str>) -> Channel {
        Channel::new(Arc::clone(self.shared()), RoleName::address(role.as_ref())).exact()
    }

    /// Sends to every node of the mesh, this one included.
    ///
    /// As [`Channel::multicast`] to the role `*`.
    /// Cancel safe: if the future is dropped before it resolved, nothing was sent, but a large payload is cut short.
    ///
    /// # Errors
    /// [`SendError::NotSent`] if the node is closed: no node gets it.
    /// [`SendError::CutShort`] if it is closed in the middle of a large payload.
    pub async fn broadcast(&self, payload: impl Into<Bytes>) -> Result<Receipt, SendError> {
        self.handle.everyone.multicast(payload).await
    }

    /// The live members as this node sees them, itself first; empty once the node is closed.
    /// Cancel safe: it only reads.
    pub async fn members(&self) -> Vec<MemberInfo> {
        self.members_with(|_, _| true).await
    }

    /// As [`Node::members`], with only the roles that `is_listed` accepts. Copying all roles of a mesh would hold up the node's messages.
    /// Cancel safe: it only reads.
    pub(crate) async fn members_with(
        &self,
        is_listed: impl Fn(NodeId, &RoleName) -> bool + Send + 'static,
    ) -> Vec<MemberInfo> {
        let (done, members) = oneshot::channel();
        let is_listed = Box::new(is_listed);
        let command = Command::Members { is_listed, done };
        if self.shared().submit(command).is_err() {
            return Vec::new();
        }
        members.await.unwrap_or_default()
    }

    /// The stream of what changes in the mesh from here on.
    pub fn watch(&self) -> MeshEvents {
        let queue = Arc::new(Queue::new());
        if self
            .shared()
            .submit(Command::Watch {
                queue: Arc::clone(&queue),
            })
            .is_err()
        {
            queue.close();
        }
        MeshEvents::new(queue)
    }

    /// Waits until at least `holders` nodes hold the role, as seen by this node; resolves to how many do.
    ///
    /// Every node holds the role `*`, so that `wait_for("*", 3)` waits for a mesh of three.
    /// For a timeout, use [`Channel::wait_for_holders`].
    /// Cancel safe: it only waits.
    ///
    /// # Errors
    /// [`WaitError::Role`] if the name is invalid, [`WaitError::NotJoined`] if no seed admits this node, as with the wrong secret, and [`WaitError::Closed`] if the node is closed.
    pub async fn wait_for(
        &self,
        role: impl AsRef<str>,
        holders: usize,
    ) -> Result<usize, WaitError> {
        self.channel(role).wait_for_holders(holders).await
    }

    /// Leaves the mesh gracefully, and stops.
    ///
    /// The node takes no new work.
    /// Other tasks that are reading subscriptions and inboxes get what has arrived, and can still send, take locks and submit jobs.
    /// It waits up to [`SHUTDOWN_PATIENCE`] until the program has answered the requests that it has taken, and every live peer has acknowledged what was sent.
    /// Beyond that time, it waits for the messages that have not reached their holders' nodes, however slow the holders or the links are.
    /// If those messages stand still for 30 s, it gives them up, and returns [`ClosedReason::Unsent`].
    /// It also returns that reason if a job from [`Submit::later`](crate::Submit::later) is unfinished, because the job ends with the node.
    /// Then it tells the mesh that it leaves, and closes every link.
    /// Requests that the program has not taken out of its inboxes go to other holders.
    /// Cancel safe: the node stops even if the future is dropped.
    pub async fn shutdown(&self) -> ClosedReason {
        let shared = self.shared();
        shared.note_shutdown_timeout(true);
        shared.request_shutdown(ClosedReason::Shutdown, SHUTDOWN_PATIENCE);
        self.outcome_of_shutdown().await
    }

    /// As [`Node::shutdown`], with a timeout that limits the whole shutdown; if it is called several times, the earliest deadline applies.
    /// Cancel safe: the node stops even if the future is dropped.
    pub async fn shutdown_within(&self, patience: Duration) -> ClosedReason {
        let shared = self.shared();
        shared.note_shutdown_timeout(false);
        shared.request_shutdown(ClosedReason::Shutdown, patience);
        self.outcome_of_shutdown().await
    }

    async fn outcome_of_shutdown(&self) -> ClosedReason {
        let reason = self.closed().await;
        if self.shared().has_unsent() {
            ClosedReason::Unsent
        } else {
            reason
        }
    }

    /// Whether accepted messages wait at this node, or much data is on its way to a peer. Cancel safe.
    pub(crate) async fn is_sending(&self) -> bool {
        let (done, is_sending) = oneshot::channel();
        // A closed node sends nothing.
        let _ = self.shared().submit(Command::IsSending { done });
        is_sending.await.unwrap_or(false)
    }

    /// Resolves when the node is closed, to the reason.
    ///
    /// Cancel safe.
    pub async fn closed(&self) -> ClosedReason {
        let mut closed = self.shared().watch_closed();
        // The flag is set at the latest when the driver is dropped.
        let _ = closed.wait_for(|closed| *closed).await;
        self.shared().closed_reason()
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.handle.shared
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.id())
            .field("addr", &self.addr())
            .finish()
    }
}

/// How long [`Node::shutdown`] waits for acknowledgements.
pub const SHUTDOWN_PATIENCE: Duration = Duration::from_secs(5);
/// How long a node whose last handle was dropped waits for acknowledgements.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);
