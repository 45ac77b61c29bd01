//! [`Channel`], a sender's handle on a role, and how it is addressed.
//!
//! Every way of sending starts here and continues in `multicast`, `calls` or `large`.
//! The second half of the file scopes a channel to a site, a host, a node or a service.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use rolecast_membership::{NodeId, Place, RoleName, RoleNameError};
use rolecast_protocol::{Dissemination, Mode, Order, Pick, SlowMembers};
use tokio::io::AsyncRead;

use crate::error::NotSent;
use crate::messaging::calls::request::{Anycast, Request};
use crate::messaging::calls::request_all::RequestAll;
use crate::messaging::holders::WaitForHolders;
use crate::messaging::inbox::register::Register;
use crate::messaging::large::stream::MulticastStream;
use crate::messaging::multicast::slow::SlowReceivers;
use crate::messaging::multicast::{Multicast, Outbox};
use crate::node::Node;
use crate::node::behind::Direct;
use crate::node::shared::Shared;

/// A sender's handle on a role: a message goes to the nodes that hold the role when it is sent.
///
/// Cheap to clone; any number of tasks may send over clones of one channel.
/// All channels of a node with the same role, [`Dissemination`], [`Order`], [`k_safe`](Channel::k_safe) and [`slow_receivers`](Channel::slow_receivers) share one sequence of multicasts, which every holder gets in order unless it is [`Order::Unordered`].
///
/// A node can send to any number of roles.
/// If it uses more than 1,536, it ends the sequences that it has not used for longest, once the holders have taken all their messages.
/// The next multicast to such a role begins another sequence, or joins one that the roles under a subscriber's pattern share. It still arrives after the earlier ones.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{Channel, SendError};
///
/// async fn tell(channel: Channel) -> Result<(), SendError> {
///     for number in 0..10 {
///         channel.multicast(format!("story {number}")).await?;
///     }
///     Ok(())
/// }
///
/// let _inbox = node.register("news").await?;
/// let news = node.channel("news");
/// tokio::try_join!(tell(news.clone()), tell(news))?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Channel {
    pub(crate) shared: Arc<Shared>,
    /// An invalid role name is reported by the first send.
    name: Result<RoleName, RoleNameError>,
    /// With the default options it is looked up when it is first needed, since a multicast in a shared flow needs none.
    outbox: OnceLock<Arc<Outbox>>,
    pub(crate) pick: Pick,
    pub(crate) slow: SlowReceivers,
    /// The site whose holders get anycasts and requests first.
    pub(crate) near: Option<Place>,
    direct: Option<Arc<Direct>>,
    /// Whether the name stands for many roles, and the program has not asked for that.
    refuses_sends: bool,
}

impl Channel {
    pub(crate) fn new(shared: Arc<Shared>, role: Result<RoleName, RoleNameError>) -> Self {
        Channel {
            shared,
            name: role,
            outbox: OnceLock::new(),
            pick: Pick::default(),
            slow: SlowReceivers::default(),
            near: None,
            direct: None,
            refuses_sends: false,
        }
    }

    /// The outbox for a send, or why the channel's name allows none.
    #[inline]
    pub(crate) fn destination(&self) -> Result<&Arc<Outbox>, NotSent> {
        if self.refuses_sends {
            return Err(NotSent::NotOneRole);
        }
        match self.outbox.get() {
            Some(outbox) => Ok(outbox),
            None => Ok(self.outbox()?),
        }
    }

    /// The outbox, or why the channel's name is invalid.
    pub(crate) fn outbox(&self) -> Result<&Arc<Outbox>, RoleNameError> {
        let name = self.name.as_ref().map_err(Clone::clone)?;
        let find = || (self.shared).outbox(name.clone(), Mode::default(), SlowMembers::default());
        Ok(self.outbox.get_or_init(find))
    }

    /// The role, unless its multicasts are known to need a flow of their own.
    pub(crate) fn shareable_role(&self) -> Option<&RoleName> {
        let is_unbound = |outbox: &Arc<Outbox>| !outbox.is_open() && outbox.has_default_options();
        let may_share = self.shared.shares_flows() && self.outbox.get().is_none_or(is_unbound);
        self.role().filter(|_| may_share)
    }

    fn options(&self) -> (Mode, SlowMembers) {
        let options = self.outbox.get().map(|own| (own.mode, own.policy));
        options.unwrap_or_default()
    }

    /// This channel with another name, mode and policy.
    fn with(self, name: Result<RoleName, RoleNameError>, options: (Mode, SlowMembers)) -> Self {
        let outbox = match &name {
            Ok(name) if options != Default::default() => {
                OnceLock::from(self.shared.outbox(name.clone(), options.0, options.1))
            }
            _ => OnceLock::new(),
        };
        Channel {
            name,
            outbox,
            ..self
        }
    }

    /// Records that a message in total order got its position this long ago, or that the holders for which it waits read. The default timeouts of the others start again then.
    #[inline]
    pub(crate) fn note_order_advanced(&self, ago: Duration) {
        if let Ok(outbox) = self.outbox() {
            let now_us = self.shared.clock.now().as_micros();
            let at_us = now_us.saturating_sub(ago.as_micros() as u64);
            outbox
                .role
                .ordered_at_us
                .fetch_max(at_us, Ordering::Relaxed);
        }
    }

    /// The role, if its name is valid.
    #[must_use]
    pub fn role(&self) -> Option<&RoleName> {
        self.name.as_ref().ok()
    }

    /// Lets the name stand for many roles: `user:*` for every role with that prefix, and `*` for every node.
    ///
    /// Without this call, a send to such a name fails with [`NotSent::NotOneRole`], so that a user named `*` cannot reach the roles of other users.
    ///
    /// A pattern stands for all matching roles that have holders at the moment of sending.
    /// A multicast or a request to all goes to each of these roles, in the same sequence as messages to that role alone, so that each role keeps its order and its promises.
    /// Nothing is promised across roles: a node that holds two of them gets the message twice, in two inboxes.
    /// An anycast or a request goes to one holder of one of them.
    /// Large payloads, [`Channel::reserve`] and [`Channel::try_send`] need one role, not a pattern.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let users = node.channel("user:*");
    /// assert!(users.publish("we close at six").await.is_err());
    /// assert!(users.pattern().publish("we close at six").await.is_ok());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn pattern(self) -> Self {
        Channel {
            refuses_sends: false,
            ..self
        }
    }

    /// Refuses sends to a name that stands for many roles, which is the default; the opposite of [`Channel::pattern`].
    #[must_use]
    pub fn exact(self) -> Self {
        let is_many = |role: &RoleName| role.is_pattern() || role.base() == RoleName::everyone();
        Channel {
            refuses_sends: self.role().is_some_and(is_many),
            ..self
        }
    }

    /// Sets the [`Dissemination`], which says how a multicast reaches the holders.
    #[must_use]
    pub fn dissemination(self, dissemination: Dissemination) -> Self {
        self.with_mode(|mode| Mode {
            dissemination,
            ..mode
        })
    }

    /// Sets the order in which this channel's multicasts are delivered.
    ///
    /// [`Order::Unordered`] delivers each message as soon as it arrives, even if an earlier one is missing; a message is still delivered at most once.
    /// That makes a difference only after losses, while a missing message is fetched from another holder.
    ///
    /// With [`Order::Causal`], a message is also delivered after every causally ordered message that its sender, as a holder of the role, had received before: a holder that sees an answer has seen the question.
    /// [`Dissemination::BestEffort`] and [`Dissemination::Gossip`] do not allow it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::Order;
    ///
    /// let _inbox = node.register("telemetry").await?;
    /// let channel = node.channel("telemetry").order(Order::Unordered);
    /// channel.multicast("temperature 21").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn order(self, order: Order) -> Self {
        self.with_mode(|mode| Mode { order, ..mode })
    }

    /// Delivers a multicast to no holder before `k` holders have received it.
    ///
    /// A message that one holder acted on then survives that holder: all holders that stay up get it, as long as fewer than `k` nodes of its destination set crash or are declared down.
    /// This costs one more hop, or two if the role has fewer than `2k - 1` holders.
    /// With fewer than `k` holders, a multicast fails with [`NotSent::TooFewHolders`](crate::NotSent::TooFewHolders).
    /// If so many holders are lost later that `k` can no longer receive the message, the others get a [`Gap`](crate::Gap).
    ///
    /// The default is 1, with which a message waits for no other holder; [`Dissemination::BestEffort`] allows nothing else.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{InboxItem, MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
    /// let _one = first.register("ledger").await?;
    /// let mut other = second.register("ledger").await?;
    /// let ledger = first.channel("ledger").k_safe(2);
    /// ledger.wait_for_holders(2).await?;
    /// ledger.multicast("pay 10").await?;
    /// // A holder that gets it knows that both have it in memory.
    /// assert!(matches!(other.next().await, Some(InboxItem::Message(_))));
    /// # second.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn k_safe(self, k: u8) -> Self {
        let k_safe = k.max(1);
        self.with_mode(|mode| Mode { k_safe, ..mode })
    }

    fn with_mode(self, change: impl FnOnce(Mode) -> Mode) -> Self {
        let (mode, policy) = self.options();
        let name = self.name.clone();
        self.with(name, (change(mode), policy))
    }

    /// Sets the policy for slow holders; see [`SlowReceivers`].
    ///
    /// Channels with different policies have separate sequences of multicasts, with no order between them.
    /// Channels with [`SlowReceivers::Wait`] share one sequence, whatever their deadlines are; those with [`SlowReceivers::Evict`] share one for each `after`.
    #[must_use]
    pub fn slow_receivers(self, slow: SlowReceivers) -> Self {
        let (mode, _) = self.options();
        let name = self.name.clone();
        Channel { slow, ..self }.with(name, (mode, slow.policy()))
    }

    /// Sets how the holder is chosen that gets an [`anycast`](Channel::anycast) or a [`request`](Channel::request).
    #[must_use]
    pub fn pick(self, pick: Pick) -> Self {
        Channel { pick, ..self }
    }

    /// Uses direct links to the holders, where messages would otherwise go over the daemons of [attached](Node::attach) processes.
    ///
    /// A link is dialled when there is something to send, and closes when it is idle.
    /// It applies while this channel or a clone exists, and all traffic between the two processes uses it.
    /// If a holder cannot be dialled, messages go over the daemons after a second.
    /// Nodes that are not attached have such links anyway.
    #[must_use]
    pub fn direct(self) -> Self {
        let direct = self.role().map(|role| Direct::new(&self.shared, role));
        Channel { direct, ..self }
    }

    /// Sends to every holder.
    ///
    /// Resolves as soon as the message is in flight, to a [`Receipt`](crate::Receipt) that can be asked for the acknowledgements.
    /// Waits while a slow holder leaves no room; [`Multicast::timeout`] and [`Channel::slow_receivers`] bound that, [`Channel::try_send`] does not wait, and [`Channel::reserve`] waits before there is anything to send.
    /// Cancel safe: a multicast that was dropped before it resolved was not sent.
    ///
    /// A node that is joining its mesh does not know the holders yet, so every send first waits for the join.
    /// That wait ends when the join has made no progress for two seconds, as when no seed answers, or at the send's timeout.
    /// On a node that has never reached its seeds, a publish, and a multicast that has only local holders, then wait for the mesh until their timeout.
    /// A node without seeds, or with only itself as a seed, is a mesh.
    ///
    /// A payload of more than 64 KiB ([`Limits::large_bytes_min`](crate::Limits::large_bytes_min)) travels in chunks on a stream of its own, at a lower priority than small messages, and holders get it as [`InboxItem::Large`](crate::InboxItem::Large).
    /// Such a multicast resolves when the whole payload is in flight.
    /// If the future is dropped before that, the payload is cut short unless its last chunk has left, and the holders are told.
    ///
    /// # Errors
    /// - [`SendError::NotSent`](crate::SendError::NotSent): no holder gets it, and trying again is safe. Most often [`NoHolder`](crate::NotSent::NoHolder), or [`TimedOut`](crate::NotSent::TimedOut) if a slow holder left no room in time.
    /// - [`SendError::CutShort`](crate::SendError::CutShort), for large payloads only: holders have a first part of it or nothing, and are told that the rest will not come.
    /// - [`SendError::Unknown`](crate::SendError::Unknown), for patterns only: the node was closed in the middle, and the holders of some roles may have it.
    pub fn multicast(&self, payload: impl Into<Bytes>) -> Multicast<'_> {
        Multicast::new(self, Ok(payload.into()))
    }

    /// As [`Channel::multicast`], but succeeds at once if no node holds the role or subscribes to it.
    ///
    /// The message is then dropped: its [`Receipt`](crate::Receipt) reports no acknowledgements, and has the number 0 unless the role is observed.
    /// A subscriber that this node could not know of, because it was cut off from it, is told of the loss when they meet.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let receipt = node.channel("user:17").publish("you have mail").await?;
    /// assert_eq!(receipt.acked().await?.acknowledged, 0);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Channel::multicast`].
    /// It fails with [`NotJoined`](crate::NotSent::NotJoined) if the node does not reach its seeds in time, even if the node has a subscriber itself.
    /// It fails with [`NoHolder`](crate::NotSent::NoHolder) only if its timeout ends while the node is still learning the roles of its mesh.
    pub fn publish(&self, payload: impl Into<Bytes>) -> Multicast<'_> {
        self.multicast(payload).published()
    }

    /// Sends the whole content of a reader to every holder, as one message.
    ///
    /// The node reads no faster than the holders do, so its memory use stays flat.
    ///
    /// The message takes its place in the order when sending begins.
    /// Holders get it as [`InboxItem::Large`](crate::InboxItem::Large), and read it as it comes.
    /// Resolves when the whole payload is in flight.
    /// If the reader fails, or the future is dropped before it resolved, the message is cut short unless its last chunk has left, and the holders are told.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let dir = tempfile::tempdir()?;
    /// # let path = dir.path().join("film");
    /// # std::fs::write(&path, vec![7; 1 << 20])?;
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::InboxItem;
    ///
    /// let mut inbox = node.register("films").await?;
    /// let file = tokio::fs::File::open(&path).await?;
    /// let bytes = file.metadata().await?.len();
    /// let receipt = node.channel("films").multicast_reader(file).length(bytes).await?;
    ///
    /// let Some(InboxItem::Large(film)) = inbox.next().await else { panic!("a stream is large") };
    /// let reading = tokio::spawn(film.into_bytes());
    /// assert_eq!(receipt.acked().await?.acknowledged, 1);
    /// assert_eq!(reading.await??.len() as u64, bytes);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`SendError::NotSent`](crate::SendError::NotSent): no holder gets any of it; as with [`Channel::multicast`].
    /// - [`SendError::CutShort`](crate::SendError::CutShort): holders have a first part of it or nothing, and are told that the rest will not come. [`CutShort`](crate::CutShort) says whether the reader failed, the announced length was wrong, the time was up or the node was closed.
    pub fn multicast_reader<'a>(
        &'a self,
        reader: impl AsyncRead + Send + 'a,
    ) -> MulticastStream<'a> {
        MulticastStream::from_reader(self, reader)
    }

    /// As [`Channel::multicast_reader`], with a stream of bytes; they are not copied.
    ///
    /// # Errors
    /// As [`Channel::multicast_reader`].
    pub fn multicast_stream<'a, S, E>(&'a self, stream: S) -> MulticastStream<'a>
    where
        S: Stream<Item = Result<Bytes, E>> + Send + 'a,
        E: Into<std::io::Error>,
    {
        MulticastStream::from_stream(self, stream)
    }

    /// Sends to any one holder, without a reply.
    ///
    /// Resolves when the message is in the holder's inbox, and gives up after 30 seconds ([`DEFAULT_TIMEOUT`](crate::DEFAULT_TIMEOUT)) unless [`Anycast::timeout`] says otherwise.
    /// Dropped before it resolved, the message may or may not have been sent.
    ///
    /// # Errors
    /// - [`SendError::NotSent`](crate::SendError::NotSent): it arrived nowhere, and trying again is safe.
    /// - [`SendError::Refused`](crate::SendError::Refused): every holder that was tried has a full inbox or does not hold the role; nothing was done with it, and trying again is safe.
    /// - [`SendError::Unknown`](crate::SendError::Unknown): the holder is gone, the time was up or this node was closed before the holder confirmed it: it may have arrived.
    pub fn anycast(&self, payload: impl Into<Bytes>) -> Anycast<'static> {
        Anycast::new(self, Ok(payload.into()))
    }

    /// Sends to one given node, if it holds the role, without a reply.
    ///
    /// This is short for [`Channel::anycast`] with [`Anycast::to`].
    ///
    /// # Errors
    /// As [`Channel::anycast`].
    pub fn unicast(&self, node: NodeId, payload: impl Into<Bytes>) -> Anycast<'static> {
        self.anycast(payload).to(node)
    }

    /// Asks any one holder, and awaits its reply.
    ///
    /// Gives up after 30 seconds ([`DEFAULT_TIMEOUT`](crate::DEFAULT_TIMEOUT)) unless [`Request::timeout`] says otherwise.
    /// Dropped before it resolved, the request is cancelled: the holder is told, and may or may not have acted on it.
    ///
    /// # Errors
    /// - [`SendError::NotSent`](crate::SendError::NotSent): it arrived nowhere, and trying again is safe.
    /// - [`SendError::Refused`](crate::SendError::Refused): with [`Refusal::Dropped`](crate::Refusal::Dropped) the holder's program had it and gave no reply, and may have acted; with any other reason nothing was done with it.
    /// - [`SendError::Unknown`](crate::SendError::Unknown): the holder is gone, the time was up or this node was closed before the reply came: the holder may have acted.
    ///
    /// [`SendError::may_have_arrived`](crate::SendError::may_have_arrived) tells whether trying again could do something twice.
    pub fn request(&self, payload: impl Into<Bytes>) -> Request<'static> {
        Request::new(self, Ok(payload.into()))
    }

    /// Sends a request to every holder, and resolves to the stream of their replies, in which each holder appears exactly once.
    ///
    /// The stream ends after 30 seconds ([`DEFAULT_TIMEOUT`](crate::DEFAULT_TIMEOUT)) unless [`RequestAll::timeout`] says otherwise.
    /// A holder that has not answered by then is named with [`Unknown::TimedOut`](crate::Unknown::TimedOut).
    /// Dropped before it resolved, the request is cancelled: holders that have received it are told.
    ///
    /// # Errors
    /// - [`SendError::NotSent`](crate::SendError::NotSent): no holder was asked; as with [`Channel::multicast`].
    /// - [`SendError::Unknown`](crate::SendError::Unknown): the time was up or this node was closed before it was known which holders were asked; they may have got it.
    ///
    /// A holder that does not answer is not an error here, but an item of the stream with a [`NoAnswer`](crate::NoAnswer).
    pub fn request_all(&self, payload: impl Into<Bytes>) -> RequestAll<'_> {
        RequestAll::new(self, Ok(payload.into()))
    }

    /// Waits until at least `holders` nodes hold the role, as seen by this node; resolves to how many do.
    /// Pattern subscribers count, unless [`WaitForHolders::without_subscribers`] says otherwise.
    ///
    /// Cancel safe: it only waits.
    ///
    /// # Errors
    /// [`WaitError::TimedOut`](crate::WaitError::TimedOut) after [`WaitForHolders::timeout`], [`WaitError::NotJoined`](crate::WaitError::NotJoined) if no seed admits this node, [`WaitError::Role`](crate::WaitError::Role) if the name is invalid, and [`WaitError::Closed`](crate::WaitError::Closed) if this node is closed.
    pub fn wait_for_holders(&self, holders: usize) -> WaitForHolders<'_> {
        WaitForHolders {
            channel: self,
            wanted: holders,
            counts_subscribers: true,
            timeout: None,
        }
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel")
            .field("role", &self.role())
            .field("pick", &self.pick)
            .finish_non_exhaustive()
    }
}

impl Channel {
    /// Narrows the channel to the holders in this site.
    ///
    /// All promises for a role hold for its holders in one site.
    /// Messages to one site and messages to all holders have no order between them.
    /// A holder that moves to another site counts as having dropped the role: messages in flight to it may be reported as lost.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let ams = Node::builder().secret(&secret).listen("127.0.0.1:0").site("ams").start().await?;
    /// # let fra = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([ams.addr()]).site("fra").start().await?;
    /// let _in_ams = ams.register("cache").await?;
    /// let mut in_fra = fra.register("cache").await?;
    /// ams.wait_for("cache", 2).await?;
    ///
    /// let caches = ams.channel("cache");
    /// let receipt = caches.clone().in_site("fra").multicast("forget user 17").await?;
    /// in_fra.next().await;
    /// assert_eq!(receipt.acked().await?.acknowledged, 1);
    /// assert_eq!(caches.in_site("fra").holders().await?, [fra.id()]);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn in_site(self, site: impl Into<String>) -> Self {
        self.scoped(&Place {
            site: Some(site.into()),
            ..Place::default()
        })
    }

    /// Narrows the channel to the holders on this host; see [`Channel::in_site`].
    #[must_use]
    pub fn on_host(self, host: impl Into<String>) -> Self {
        self.scoped(&Place {
            host: Some(host.into()),
            ..Place::default()
        })
    }

    /// Narrows the channel to the nodes of a service that have this instance number; see [`Channel::in_site`].
    #[must_use]
    pub fn instance(self, instance: u32) -> Self {
        self.scoped(&Place {
            instance: Some(instance),
            ..Place::default()
        })
    }

    /// Narrows the channel to one node, if it holds the role.
    ///
    /// [`Channel::unicast`] sends one message to one node and waits for its arrival; this channel sends any number of messages in order, as multicasts.
    #[must_use]
    pub fn at_node(self, node: NodeId) -> Self {
        self.scoped(&Place {
            node: Some(node),
            ..Place::default()
        })
    }

    /// Sends anycasts and requests to a holder in this site, as long as there is one.
    ///
    /// Multicasts and requests to all still go to the holders in every site.
    /// If a holder in the site refuses or cannot be reached, the others there are tried, and then the holders elsewhere.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let ams = Node::builder().secret(&secret).listen("127.0.0.1:0").site("ams").start().await?;
    /// # let fra = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([ams.addr()]).site("fra").start().await?;
    /// let _in_ams = ams.register("cache").await?;
    /// let _in_fra = fra.register("cache").await?;
    /// ams.wait_for("cache", 2).await?;
    ///
    /// let near_fra = ams.channel("cache").prefer_site("fra");
    /// for _ in 0..3 {
    ///     assert_eq!(near_fra.anycast("warm up").await?.node, fra.id());
    /// }
    /// let near_oslo = ams.channel("cache").prefer_site("oslo");
    /// assert!(near_oslo.anycast("warm up").await.is_ok(), "oslo has no holder, but other sites do");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn prefer_site(self, site: impl Into<String>) -> Self {
        let near = Place {
            site: Some(site.into()),
            ..Place::default()
        };
        Channel {
            near: Some(near),
            ..self
        }
    }

    fn scoped(self, place: &Place) -> Self {
        let name = self.name.clone().and_then(|name| name.narrowed(place));
        let options = self.options();
        let scoped = self.with(name, options);
        match scoped.direct {
            Some(_) => scoped.direct(),
            None => scoped,
        }
    }
}

impl Node {
    /// A channel to the nodes of a service that called [`Node::register_service`]: to all of them, to those on one host ([`Channel::on_host`]), or to one ([`Channel::instance`]).
    ///
    /// All promises for a role hold for a service.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let db = Node::builder().secret(&secret).listen("127.0.0.1:0").service("db", 1).host("rack-7").start().await?;
    /// # let web = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([db.addr()]).service("web", 1).start().await?;
    /// use rolecast::InboxItem;
    ///
    /// let mut inbox = db.register_service().await?;
    /// let all = web.service("db");
    /// all.wait_for_holders(1).await?;
    /// all.multicast("take a backup").await?;
    /// web.service("db").on_host("rack-7").instance(1).multicast("and be quick").await?;
    /// for _ in 0..2 {
    ///     assert!(matches!(inbox.next().await, Some(InboxItem::Message(_))));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn service(&self, name: impl Into<String>) -> Channel {
        let place = Place {
            service: Some(name.into()),
            ..Place::default()
        };
        let role = RoleName::service().narrowed(&place);
        Channel::new(Arc::clone(self.shared()), role)
    }

    /// Takes up this node's own service, which it named with [`NodeBuilder::service`](crate::NodeBuilder::service) or [`Describe::service`](crate::Describe::service).
    ///
    /// Before this call, [`Node::service`] does not reach this node.
    /// If the node changes its service later, the same inbox receives the messages to the new one.
    ///
    /// Cancel safe: if the future is dropped before it resolved, the service is not taken up.
    ///
    /// # Errors
    /// [`RegisterError::NoService`](crate::RegisterError::NoService) if the node has not named its service; otherwise as [`Node::register`].
    pub fn register_service(&self) -> Register<'_> {
        Register::of(self, Ok(RoleName::service()))
    }
}
