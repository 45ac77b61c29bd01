//! Taking up a role.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;

use rolecast_membership::{INTERNAL_PREFIX, RoleName, RoleNameError};
use rolecast_protocol::{Filter, HeaderError};

use super::Inbox;
use crate::error::RegisterError;
use crate::node::Node;
use crate::node::layer::Access;

/// A role that is being taken up, to be awaited; see [`Node::register`].
///
/// Cancel safe: dropped before it resolved, the role is given up again if it was taken up.
#[must_use = "no role is taken up before this is awaited"]
pub struct Register<'a> {
    node: &'a Node,
    role: Result<RoleName, RoleNameError>,
    replay: u32,
    filter: Result<Filter, HeaderError>,
    access: Access,
}

impl<'a> Register<'a> {
    pub(crate) fn new(node: &'a Node, role: &str) -> Self {
        Register::of(node, RoleName::address(role))
    }

    pub(crate) fn of(node: &'a Node, role: Result<RoleName, RoleNameError>) -> Self {
        Register {
            node,
            role,
            replay: 0,
            filter: Ok(Filter::new()),
            access: Access::Exclusive,
        }
    }

    /// Makes it the inbox of a subscription.
    pub(super) fn with_access(self, access: Access) -> Self {
        Register { access, ..self }
    }

    /// Tells senders that the inbox takes no requests, and a message to one holder only if all holders watch.
    ///
    /// A request to all, or to this very node, still arrives and has to be handed back.
    pub(crate) fn watching(self) -> Self {
        self.with_access(Access::Watching)
    }

    /// Refuses a pattern.
    pub(super) fn exact(self) -> Self {
        let role = self.role.and_then(|role| RoleName::exact(role.as_str()));
        Register { role, ..self }
    }

    /// Asks every sender for up to this many of its last messages to the role, which come before its next ones.
    ///
    /// A sender keeps messages only if its [`Limits::replay_bytes`](crate::Limits::replay_bytes) allow it, and only multicasts in FIFO order, without `k_safe` and gossip.
    /// It keeps none that came before a large payload or a request to all.
    /// One inbox gets no more than half a window of them.
    /// [`InboxItem::Started`](crate::InboxItem::Started) comes first and says how many there are: none, if nothing is kept.
    /// They come once, when the inbox begins, and not again after a [`Gap::DeclaredDown`](crate::Gap::DeclaredDown).
    /// A pattern gets them for each role. A role that another inbox of this node already receives replays only its ordered messages.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{InboxItem, Limits, MeshSecret, Node};
    ///
    /// let limits = Limits { replay_bytes: 1 << 20, ..Limits::default() };
    /// let secret = MeshSecret::generate();
    /// let sender = Node::builder().secret(&secret).listen("127.0.0.1:0").limits(limits).start().await?;
    /// # let later = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([sender.addr()]).start().await?;
    /// let _first = sender.register("news").await?;
    /// let news = sender.channel("news");
    /// for number in 1..=5 {
    ///     news.multicast(format!("story {number}")).await?;
    /// }
    ///
    /// let mut inbox = later.register("news").replay(2).await?;
    /// let Some(InboxItem::Started(started)) = inbox.next().await else { panic!("it is told where it begins") };
    /// assert_eq!((started.first.0, started.replayed), (4, 2));
    /// for story in ["story 4", "story 5"] {
    ///     let message = inbox.next().await.and_then(InboxItem::into_message);
    ///     assert_eq!(message.expect("nothing is lost here").payload(), story);
    /// }
    /// # later.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn replay(self, messages: u32) -> Self {
        Register {
            replay: messages,
            ..self
        }
    }

    /// Leaves out the multicasts and ordered messages that do not have this header with this value.
    ///
    /// A value that ends with `*` matches every value that begins with the text before it. A message has to meet all conditions.
    /// One that is left out counts as taken, and is no gap. Requests, and messages to one holder, are not filtered.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{InboxItem, MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut europe = node.register("orders:*").matching("region", "eu*").await?;
    /// let orders = node.channel("orders:new");
    /// orders.multicast("3 hats").header("region", "us-east").await?.acked().await?;
    /// orders.multicast("17 shoes").header("region", "eu-west").await?;
    ///
    /// let Some(InboxItem::Message(message)) = europe.next().await else { panic!("nothing is lost here") };
    /// assert_eq!(message.payload(), "17 shoes");
    /// assert_eq!((message.role().as_str(), message.header("Region")), ("orders:new", Some("eu-west")));
    /// # Ok(())
    /// # }
    /// ```
    pub fn matching(self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        let filter = self
            .filter
            .and_then(|filter| filter.matching(name.as_ref(), value.as_ref()));
        Register { filter, ..self }
    }

    /// Adds all conditions of a filter, as [`Register::matching`] adds one.
    pub fn filter(self, filter: &Filter) -> Self {
        let conditions = filter.conditions();
        conditions.fold(self, |register, (name, value)| {
            register.matching(name, value)
        })
    }

    async fn run(self) -> Result<Inbox, RegisterError> {
        let core = self.node.core();
        let consensus = &self.node.shared().layers.consensus;
        let role = self.role?;
        let is_observer = matches!(self.access, Access::Observing { .. });
        if (role.is_pattern() || is_observer) && role.as_str().starts_with(INTERNAL_PREFIX) {
            return Err(RegisterError::InternalPattern);
        }
        consensus
            .register(&core, role, self.replay, self.filter?, self.access)
            .await
    }
}

impl<'a> IntoFuture for Register<'a> {
    type Output = Result<Inbox, RegisterError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl fmt::Debug for Register<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Register")
            .field("role", &self.role)
            .field("replay", &self.replay)
            .field("filter", &self.filter)
            .finish_non_exhaustive()
    }
}
