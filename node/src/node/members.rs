//! The members of the mesh as this node sees them: their descriptions, their changes, and the end of their incarnations.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures_core::Stream;
use rolecast_membership::{
    CredentialInfo, Epoch, Liveness, Member, NodeId, Profile, RoleName, SecretId, Service, Vitals,
};
use rolecast_transport::DialError;
use tokio::sync::oneshot;

use crate::error::ClosedReason;
use crate::node::Node;
use crate::node::driver::command::Command;
use crate::runtime::queue::Queue;

/// Decides which roles of which members are listed.
pub(crate) type RoleFilter = Box<dyn Fn(NodeId, &RoleName) -> bool + Send>;

/// A live member of the mesh.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let secret = MeshSecret::generate();
/// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
/// # let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
/// use rolecast::MemberInfo;
///
/// fn describe(member: &MemberInfo) -> String {
///     let roles: Vec<&str> = member.roles.iter().map(|role| role.as_str()).collect();
///     format!("{} at {} holds {}", member.id, member.addr, roles.join(", "))
/// }
///
/// let _inbox = second.register("db:master").await?;
/// first.wait_for("db:master", 1).await?;
/// let members = first.members().await;
/// let [me, other] = &members[..] else { panic!("there are two") };
/// assert_eq!(me.id, first.id());
/// assert!(describe(other).ends_with("holds db:master"));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberInfo {
    /// Which node.
    pub id: NodeId,
    /// Where it is dialled.
    pub addr: SocketAddr,
    /// The number of its incarnation.
    pub epoch: Epoch,
    /// The place it is in; may be empty.
    pub site: String,
    /// The machine it runs on; may be empty.
    pub host: String,
    /// Its service, and its instance number there.
    pub service: Service,
    /// Free key-value pairs.
    pub labels: BTreeMap<String, String>,
    /// The roles that it holds, without the broadcast role.
    pub roles: Vec<RoleName>,
    /// Whether it receives messages to its service ([`Node::register_service`]).
    pub takes_service: bool,
    /// The daemon to which it is [attached](Node::attach), if it is.
    pub daemon: Option<NodeId>,
    /// The mesh secrets that it trusts, the signing one first; empty if it has certificates.
    pub secrets: Vec<SecretId>,
    /// Its credential, if it has one instead of the secret.
    pub credential: Option<CredentialInfo>,
    /// Its version of Rolecast, such as `0.2.0`; `None` for a simulated node.
    pub version: Option<String>,
    /// When its certificate or its CA expires, if it has certificate files.
    pub certificate_expires: Option<SystemTime>,
    /// The URLs at which it serves the HTTP API, as seen from its own machine.
    pub http_urls: Vec<String>,
    /// When the certificate expires with which it serves HTTPS, if it does.
    pub https_expires: Option<SystemTime>,
    /// From when its certificate or its CA should have been renewed: a week before the expiry, or in the last quarter of a shorter life.
    pub certificate_overdue: Option<SystemTime>,
    /// From when its HTTPS certificate should have been renewed, by the same rule as `certificate_overdue`.
    pub https_overdue: Option<SystemTime>,
    /// A holder that has read nothing for some seconds, while this member's multicasts, requests or anycasts wait for it.
    pub waits_for: Option<StuckHolder>,
    /// The members to which it has no direct link, although it has tried.
    pub unreachable: Vec<NodeId>,
    /// Its profile; `None` for a simulated node.
    pub profile: Option<Profile>,
    /// A member on the way to which more than a tenth of its packets have been lost for half a minute.
    pub loses_packets_to: Option<NodeId>,
    /// What fills its memory while that is nearly full, such as `jobs`; see [`NodeBuilder::memory_max`](crate::NodeBuilder::memory_max).
    pub short_of_memory: Option<String>,
    /// The address at the other end of this node's direct link to it. It can differ from `addr` if the member has dialled.
    pub link_addr: Option<SocketAddr>,
    /// Whether it answers.
    pub liveness: Liveness,
    /// How this node reaches it.
    pub link: LinkState,
}

/// A holder that makes a sender wait; see [`MemberInfo::waits_for`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StuckHolder {
    /// The role whose messages it does not read.
    pub role: RoleName,
    /// Its node.
    pub node: NodeId,
}

/// How a node reaches a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkState {
    /// It is the node itself.
    Myself,
    /// Over a direct link.
    Direct {
        /// The smoothed round trip time.
        rtt: Duration,
    },
    /// Over a route through other members, because no direct link works. This member is the first hop.
    Via(NodeId),
    /// Over this daemon, because this node or the member is [attached](crate::Node::attach) to it.
    Daemon(NodeId),
    /// Over a direct link that was closed while idle, and opens again when there is something to send; see [`Limits::links_max`](crate::Limits::links_max).
    Resting,
    /// There is neither a link nor a route through other members at this moment; messages wait for one.
    Down,
}

impl Node {
    /// Tells the mesh at which URLs this node serves HTTP.
    pub(crate) fn set_http_urls(&self, urls: Vec<String>) {
        self.change_vitals(|vitals| vitals.http_urls = urls);
    }

    pub(super) fn change_vitals(&self, change: impl FnOnce(&mut Vitals) + Send + 'static) {
        // A closed node tells nothing.
        let _ = self
            .shared()
            .submit(Command::ChangeVitals(Box::new(change)));
    }
}

impl MemberInfo {
    pub(crate) fn new(member: Member, link: LinkState) -> Self {
        let mut record = member.record;
        let everyone = RoleName::everyone();
        let service = RoleName::service();
        let vitals = record.vitals.take();
        let version = vitals.as_ref().map(|vitals| vitals.version);
        let profile = vitals.as_ref().map(|vitals| vitals.profile);
        let vitals = vitals.map_or_else(Vitals::default, |vitals| *vitals);
        let time = |unix_s| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(unix_s));
        MemberInfo {
            version: version.map(|[major, minor, patch]| format!("{major}.{minor}.{patch}")),
            certificate_expires: vitals.certificate_expires_unix_s.and_then(time),
            https_expires: vitals.https_expires_unix_s.and_then(time),
            certificate_overdue: vitals.certificate_warning_unix_s.and_then(time),
            https_overdue: vitals.https_warning_unix_s.and_then(time),
            waits_for: vitals.stuck.map(|(role, node)| StuckHolder { role, node }),
            profile,
            loses_packets_to: vitals.lossy,
            short_of_memory: vitals.short_of_memory,
            http_urls: vitals.http_urls,
            link_addr: None,
            unreachable: record.unreachable.iter().copied().collect(),
            takes_service: record.roles.contains_key(&service),
            daemon: record.daemon(),
            credential: record.may().credential().cloned(),
            secrets: record.secrets,
            id: record.identity.id,
            addr: record.identity.addr,
            epoch: record.identity.epoch,
            site: record.site,
            host: record.host,
            service: record.service,
            labels: record.labels,
            roles: record
                .roles
                .into_keys()
                .filter(|role| *role != everyone && *role != service)
                .collect(),
            liveness: member.liveness,
            link,
        }
    }

    /// Whether it holds this role.
    #[must_use]
    pub fn holds(&self, role: &str) -> bool {
        self.roles.iter().any(|held| held.as_str() == role)
    }
}

/// What changed in the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MeshEvent {
    /// A node joined.
    Joined(MemberInfo),
    /// A member's roles or its description changed; the events after this one say which roles.
    /// For a member with more than 4,096 roles, a change of roles is reported by those events alone.
    Updated(MemberInfo),
    /// A member took up a role.
    /// The roles that it holds when it joins or restarts are in [`MeshEvent::Joined`] and [`MeshEvent::Restarted`].
    RoleTakenUp {
        /// Which member.
        node: NodeId,
        /// The role.
        role: RoleName,
    },
    /// A member dropped a role.
    /// A member that leaves or is declared down drops all its roles without this event.
    RoleDropped {
        /// Which member.
        node: NodeId,
        /// The role.
        role: RoleName,
    },
    /// A member restarted, and was back with a higher epoch before it was declared down.
    Restarted(MemberInfo),
    /// A member does not answer; it stays a member until it is declared down.
    Suspected(NodeId),
    /// A suspected member answered.
    AliveAgain(NodeId),
    /// A member left gracefully.
    Left(NodeId),
    /// A member was declared down.
    Down(NodeId),
    /// A link to this node came up.
    LinkUp(NodeId),
    /// The link to this node is gone.
    LinkDown(NodeId),
    /// This node could not dial an address, and will try again. It cannot join through a seed while the dials fail.
    DialFailed {
        /// The address.
        addr: SocketAddr,
        /// Why; for instance that the node there has another mesh's secret.
        why: DialError,
    },
    /// This node continues with this epoch, because it was declared down while it was alive, or because another process had its key and its epoch.
    Renewed(Epoch),
    /// This node is closed; nothing follows.
    Closed(ClosedReason),
    /// The watcher was too slow, and this many events were dropped here: ask [`Node::members`] for the current state.
    Lagged(u64),
}

pub(crate) type WatchQueue = Queue<MeshEvent>;

/// The stream of what changes in the mesh; see [`Node::watch`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{MeshEvent, MeshEvents};
///
/// async fn log(mut events: MeshEvents) {
///     while let Some(event) = events.next().await {
///         match event {
///             MeshEvent::Joined(member) => println!("{} is there", member.id),
///             MeshEvent::Down(node) | MeshEvent::Left(node) => println!("{node} is gone"),
///             _ => {}
///         }
///     }
/// }
///
/// let logging = tokio::spawn(log(node.watch()));
/// node.shutdown().await;
/// logging.await?;
/// # Ok(())
/// # }
/// ```
pub struct MeshEvents {
    queue: Arc<WatchQueue>,
    arrived: VecDeque<MeshEvent>,
}

impl MeshEvents {
    pub(crate) fn new(queue: Arc<WatchQueue>) -> Self {
        MeshEvents {
            queue,
            arrived: VecDeque::new(),
        }
    }

    /// The next event; `None` after the node was closed.
    ///
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<MeshEvent> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<MeshEvent>> {
        if self.arrived.is_empty() {
            std::task::ready!(self.queue.poll_take(cx, &mut self.arrived));
        }
        Poll::Ready(self.arrived.pop_front())
    }
}

impl Stream for MeshEvents {
    type Item = MeshEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<MeshEvent>> {
        self.poll_event(cx)
    }
}

impl Drop for MeshEvents {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl fmt::Debug for MeshEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MeshEvents").finish_non_exhaustive()
    }
}

/// Sends an event to a watcher, or counts it as dropped if the queue is full.
pub(crate) fn send_event(queue: &WatchQueue, event: MeshEvent) {
    queue.push_bounded(event, WATCH_MAX, |last| match last {
        MeshEvent::Lagged(events) => *events += 1,
        other => *other = MeshEvent::Lagged(2),
    });
}

/// Sends the final event to a watcher, even if its queue is full.
pub(crate) fn send_closed(queue: &WatchQueue, reason: ClosedReason) {
    // The watcher may have gone.
    let _ = queue.push(MeshEvent::Closed(reason));
    queue.close();
}

impl Node {
    /// Waits until one incarnation of a node has ended: the node left, was declared down, or came back as a later incarnation.
    ///
    /// Resolves at once if the incarnation has already ended, however soon the node came back, so that nothing is missed between an answer and this call.
    /// [`Reply::epoch`](crate::Reply::epoch), [`Delivered::epoch`](crate::Delivered::epoch) and [`Message::epoch`](crate::Message::epoch) say which incarnation was at the other end.
    ///
    /// The answer is this node's view.
    /// A node that was cut off declares its peers down, although they may continue in the same epochs.
    /// When it is back, it gets a new epoch itself ([`MeshEvent::Renewed`]).
    /// An incarnation of which there is no sign for 30 seconds counts as over: it may have gone before this node heard of it.
    /// Cancel safe: it only waits.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let node = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let other = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([node.addr()]).start().await?;
    /// let _inbox = other.register("worker").await?;
    /// let workers = node.channel("worker");
    /// workers.wait_for_holders(1).await?;
    /// let given = workers.anycast("resize image 4").await?;
    ///
    /// other.shutdown().await;
    /// node.ended(given.node, given.epoch).await?;
    /// println!("image 4 needs another worker");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClosedReason`] if this node is closed before that.
    pub async fn ended(&self, node: NodeId, epoch: Epoch) -> Result<(), ClosedReason> {
        let shared = self.shared();
        let (done, ending) = oneshot::channel();
        shared.submit(Command::AwaitEnd { node, epoch, done })?;
        let ending = ending.await.map_err(|_| shared.closed_reason())?;
        let Some(mut over) = ending else {
            return Ok(());
        };
        match over.wait_for(|over| *over).await {
            Ok(_) => Ok(()),
            Err(_) => Err(shared.closed_reason()),
        }
    }
}

/// The most events queued for one watcher.
const WATCH_MAX: usize = 1_024;
