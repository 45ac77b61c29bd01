//! Calls to one holder: requests, anycasts and unicasts.
//!
//! [`Request`] and [`Anycast`] are the public builders; both run as a `OneCall`.

use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName};
use rolecast_protocol::{
    Answer as EngineAnswer, CallId, CallKind, Headers, Origin, Payload, Pick, Refusal, Renewal,
    TRANSFER_BYTES_MIN, Target,
};
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::Instant;

use super::{CallResult, CallSlot, ResultSender};
use crate::error::{NotSent, SendError, Unknown};
use crate::messaging::channel::Channel;
use crate::messaging::headers::{Draft, Envelope, Outgoing, header_getters, header_setters};
use crate::messaging::inbox::message::MessageId;
use crate::messaging::on_demand::{await_start, replace_retiring};
use crate::messaging::role::Role;
use crate::node::driver::command::Command;
use crate::node::layer::Core;
use crate::node::shared::Shared;
use crate::runtime::clock::deadline_in;
use crate::runtime::timeout::{DEFAULT_TIMEOUT, Timeout};

/// Defines the constructor and the options that [`Request`] and [`Anycast`] share. The argument is further documentation for `sticky`.
macro_rules! call_options {
    ($(#[$sticky_example:meta])*) => {
        pub(crate) fn new(channel: &Channel, payload: Result<Bytes, NotSent>) -> Self {
            Self {
                channel: channel.clone(),
                call: OneCall::new(channel, payload),
                _lifetime: PhantomData,
            }
        }

        /// Lets a short call and its answer overtake the data that is queued for the holder, and earlier calls.
        pub(crate) fn urgent(mut self, is_urgent: bool) -> Self {
            self.call.is_urgent = is_urgent;
            self
        }

        /// Sets how the holder is chosen, instead of the channel's [`Channel::pick`].
        pub fn pick(mut self, pick: Pick) -> Self {
            self.call.pick = Some(pick);
            self
        }

        /// Always chooses the same holder for the same key, as long as that node holds the role, and the same one of its [subscriptions](crate::Node::subscribe).
        $(#[$sticky_example])*
        pub fn sticky(self, key: impl Into<Bytes>) -> Self {
            self.pick(Pick::Sticky(key.into()))
        }

        header_setters!(call.headers);

        /// Sends to this node and no other.
        pub fn to(mut self, node: NodeId) -> Self {
            self.call.node = Some(node);
            self
        }

        /// The id of the message, which the holder sees as [`Message::id`](crate::Message::id).
        #[must_use]
        pub fn id(&self) -> MessageId {
            MessageId::of_call(self.channel.shared.id, self.call.number)
        }

        /// Gives up after this long instead of [`DEFAULT_TIMEOUT`].
        pub fn timeout(self, timeout: Duration) -> Self {
            self.within(Timeout::Total(timeout))
        }

        /// Sets a timeout of either kind.
        #[inline]
        pub(crate) fn within(mut self, timeout: Timeout) -> Self {
            self.call.timeout = timeout.duration();
            self.call.renewal = timeout.renewal();
            self
        }
    };
}

/// A request to one holder, to be awaited; see [`Channel::request`].
/// Dropped before it resolved, the request is cancelled: if it has arrived, the holder is told ([`Message::cancelled`](crate::Message::cancelled)).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # let mut inbox = node.register("db").await?;
/// # tokio::spawn(async move {
/// #     while let Some(rolecast::InboxItem::Message(message)) = inbox.next().await {
/// #         let _ = message.reply("42").await;
/// #     }
/// # });
///
/// use rolecast::Request;
/// use std::time::Duration;
///
/// // A program's own policy for reads.
/// fn read<'a>(request: Request<'a>, user: &str) -> Request<'a> {
///     request.sticky(user.to_owned()).timeout(Duration::from_secs(1))
/// }
///
/// let reply = read(node.channel("db").request("balance"), "user 17").await?;
/// assert_eq!(reply.payload, "42");
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent before this is awaited"]
pub struct Request<'a> {
    channel: Channel,
    call: OneCall,
    /// It borrows nothing, but released programs name its lifetime.
    _lifetime: PhantomData<&'a Channel>,
}

impl Request<'_> {
    call_options! {
        ///
        /// ```
        /// # #[tokio::main(flavor = "current_thread")]
        /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
        /// # use rolecast::{MeshSecret, Node};
        /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
        /// # let mut inbox = node.register("db").await?;
        /// # tokio::spawn(async move {
        /// #     while let Some(rolecast::InboxItem::Message(message)) = inbox.next().await {
        /// #         let _ = message.reply("42").await;
        /// #     }
        /// # });
        ///
        /// let channel = node.channel("db");
        /// let one = channel.request("balance").sticky("user 17").await?;
        /// let other = channel.request("balance").sticky("user 17").await?;
        /// assert_eq!(one.node, other.node);
        /// # Ok(())
        /// # }
        /// ```
    }

    /// Resends the request to the next holder if the current one dies, leaves or stops answering, until the timeout expires.
    ///
    /// The request may then run twice: use this only where that does no harm.
    /// If there is no other holder, the request waits for one, which may be the same node after a restart.
    /// All holders see the same [`Message::id`](crate::Message::id).
    ///
    /// A request of up to 128 KiB is resent within a second, and the first result counts.
    /// A request that has a sticky key or names its node is resent only when the holder is declared failed, which takes some seconds ([`Profile`](crate::Profile)), so give it a longer timeout.
    /// If no holder answers in the end, the error is one that [may have arrived](SendError::may_have_arrived).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{InboxItem, MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let node = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([node.addr()]).start().await?;
    /// use std::time::Duration;
    ///
    /// let mut hangs = first.register("db").await?;
    /// let db = node.channel("db");
    /// db.wait_for_holders(1).await?;
    /// let asking = tokio::spawn(async move {
    ///     db.request("balance").idempotent().timeout(Duration::from_secs(30)).await
    /// });
    ///
    /// // The first holder has the request, and goes without an answer.
    /// let taken = hangs.next().await;
    /// let mut inbox = node.register("db").await?;
    /// first.shutdown_within(Duration::ZERO).await;
    /// # drop(taken);
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("it comes to the next one") };
    /// message.reply("42").await?;
    /// assert_eq!(asking.await??.payload, "42");
    /// # Ok(())
    /// # }
    /// ```
    pub fn idempotent(mut self) -> Self {
        self.call.idempotent = true;
        self
    }
}

/// A holder's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply {
    /// The holder.
    pub node: NodeId,
    /// The epoch of the holder's incarnation; [`Node::ended`](crate::Node::ended) reports when that incarnation ends.
    pub epoch: Epoch,
    /// Its answer.
    pub payload: Bytes,
    headers: Headers,
}

impl Reply {
    header_getters!();
}

impl Outgoing for Request<'_> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        self.call.headers.envelope("request", self.channel.role()?)
    }
}

impl<'a> IntoFuture for Request<'a> {
    type Output = Result<Reply, SendError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            match self.call.run(&self.channel, CallKind::Request).await? {
                Answered {
                    holder: Origin { node, epoch },
                    answer: EngineAnswer::Reply(payload),
                    headers,
                } => Ok(Reply {
                    node,
                    epoch,
                    payload,
                    headers,
                }),
                _ => Err(SendError::Unknown(Unknown::HolderGone)),
            }
        })
    }
}

/// A message to one holder, to be awaited; see [`Channel::anycast`] and [`Channel::unicast`].
/// Dropped before it resolved, the message may or may not have arrived; if it had not left this node, it is not sent.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{Anycast, Pick};
/// use std::time::Duration;
///
/// // A program's own policy for jobs.
/// fn job(call: Anycast<'_>) -> Anycast<'_> {
///     call.pick(Pick::LeastOutstanding).timeout(Duration::from_secs(1))
/// }
///
/// let _inbox = node.register("worker").await?;
/// let delivered = job(node.channel("worker").anycast("resize image 4")).await?;
/// assert_eq!(delivered.node, node.id());
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent before this is awaited"]
pub struct Anycast<'a> {
    channel: Channel,
    call: OneCall,
    /// It borrows nothing, but released programs name its lifetime.
    _lifetime: PhantomData<&'a Channel>,
}

impl Anycast<'_> {
    call_options! {}
}

/// Confirms that a message is in a holder's inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delivered {
    /// The holder.
    pub node: NodeId,
    /// The epoch of the holder's incarnation; [`Node::ended`](crate::Node::ended) reports when that incarnation ends.
    pub epoch: Epoch,
}

impl Outgoing for Anycast<'_> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        self.call.headers.envelope("send", self.channel.role()?)
    }
}

impl<'a> IntoFuture for Anycast<'a> {
    type Output = Result<Delivered, SendError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let Origin { node, epoch } =
                self.call.run(&self.channel, CallKind::OneWay).await?.holder;
            Ok(Delivered { node, epoch })
        })
    }
}

/// The successful end of a call.
struct Answered {
    holder: Origin,
    answer: EngineAnswer,
    headers: Headers,
}

/// What [`Request`] and [`Anycast`] have in common.
struct OneCall {
    number: CallId,
    /// An error if the value could not be encoded.
    payload: Result<Bytes, NotSent>,
    headers: Draft,
    pick: Option<Pick>,
    node: Option<NodeId>,
    timeout: Duration,
    renewal: Renewal,
    /// Whether the call may be repeated at another holder after the first one died.
    idempotent: bool,
    is_urgent: bool,
}

impl Channel {
    /// A [request](Channel::request) to one node, without a copy of the channel or an allocation for the future.
    pub(crate) async fn request_node(
        &self,
        node: NodeId,
        payload: Bytes,
        headers: &Headers,
        timeout: Duration,
    ) -> Result<Bytes, SendError> {
        let mut call = OneCall::new(self, Ok(payload));
        call.node = Some(node);
        call.timeout = timeout;
        call.renewal = Renewal::NONE;
        call.headers.set_all(headers);
        match call.run(self, CallKind::Request).await?.answer {
            EngineAnswer::Reply(payload) => Ok(payload),
            _ => Err(SendError::Unknown(Unknown::HolderGone)),
        }
    }
}

impl OneCall {
    fn new(channel: &Channel, payload: Result<Bytes, NotSent>) -> Self {
        OneCall {
            number: channel.shared.number_call(),
            payload,
            headers: Draft::EMPTY,
            pick: None,
            node: None,
            timeout: DEFAULT_TIMEOUT,
            renewal: Renewal::of(DEFAULT_TIMEOUT),
            idempotent: false,
            is_urgent: false,
        }
    }

    /// The id of the message.
    fn target(&self, channel: &Channel, role: RoleName) -> Result<Target, NotSent> {
        if let Some(node) = self.node {
            return Ok(Target::Node(node, role));
        }
        let pick = self.pick.as_ref().unwrap_or(&channel.pick).clone();
        Ok(match &channel.near {
            None => Target::Any(role, pick),
            Some(near) => {
                // A preferred site chooses within the destination set, and never widens it.
                let near = role.place().over(near.clone());
                Target::Near {
                    first: role.base().narrowed(&near)?,
                    role,
                    pick,
                }
            }
        })
    }

    /// Makes the call, and repeats it if it is idempotent and its holder died, or if the role gets a holder in time.
    ///
    /// Every call allocates and copies this future, so it borrows what it can, and all that is rare is boxed.
    async fn run(&self, channel: &Channel, kind: CallKind) -> Result<Answered, SendError> {
        let shared = &channel.shared;
        let call = self.validate(channel, kind);
        let call = call.map_err(|error| shared.explain(error.into()))?;
        let is_retiring = !shared.startable.retiring_from(&call.role.name).is_empty();
        if self.node.is_none() && is_retiring {
            Box::pin(replace_retiring(channel, call.role, call.deadline)).await;
        }
        let mut is_retry = false;
        let mut awaits_join = shared.join_state.delays_sends_to(&call.role.name);
        loop {
            let ended = if self.idempotent {
                Box::pin(call.repeat()).await
            } else {
                call.make().await
            };
            let error = match ended {
                Err(error) => Box::new(error),
                answered => return answered,
            };
            if is_no_holder_error(&error) && std::mem::take(&mut awaits_join) {
                Box::pin(shared.wait_for_join(Some(call.deadline))).await;
                continue;
            }
            if !is_no_holder_error(&error) || !Box::pin(call.await_retry(is_retry)).await {
                return Err(shared.explain(*error));
            }
            is_retry = true;
        }
    }

    fn validate<'a>(&'a self, channel: &'a Channel, kind: CallKind) -> Result<Call<'a>, NotSent> {
        let shared = &channel.shared;
        let role = &channel.destination()?.role;
        shared.restrictions.check_sending(&role.name)?;
        let bytes = self.payload.as_ref().map_err(NotSent::clone)?;
        let headers = self.headers.get()?;
        shared.check_payload(bytes.len())?;
        Ok(Call {
            options: self,
            channel,
            shared,
            role,
            kind,
            bytes,
            headers,
            deadline: deadline_in(self.timeout),
        })
    }
}

/// The pause before each further retry of a call that the expected holder has not taken.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Waits after no holder took a call, if a daemon can start one or the role is unique. Returns whether to try again.
///
/// The future is boxed, because starting a holder is a call too, and so that calls stay small.
fn await_holder<'a>(
    shared: &'a Arc<Shared>,
    role: &'a Arc<Role>,
    node: Option<NodeId>,
    deadline: Instant,
) -> Pin<Box<dyn Future<Output = bool> + Send + 'a>> {
    Box::pin(async move {
        if node.is_none() && shared.startable.has(&role.name) {
            return await_start(shared, role, deadline).await;
        }
        let core = Core::new(shared);
        let consensus = &shared.layers.consensus;
        consensus.await_owner(&core, &role.name, deadline).await
    })
}

/// A validated call.
#[derive(Clone, Copy)]
struct Call<'a> {
    options: &'a OneCall,
    channel: &'a Channel,
    shared: &'a Arc<Shared>,
    role: &'a Arc<Role>,
    kind: CallKind,
    bytes: &'a Bytes,
    headers: &'a Headers,
    deadline: Instant,
}

impl Call<'_> {
    /// Makes the call once.
    async fn make(&self) -> Result<Answered, SendError> {
        let shared = self.shared;
        let bytes = self.bytes.len() + self.headers.encoded().len();
        let at_once = shared.try_reserve_call(bytes);
        let ended = match at_once.filter(|_| shared.call_line.is_empty()) {
            Some(room) => self.submit(room)?,
            None => Box::pin(self.submit_in_turn(bytes)).await?,
        };
        let cancel = CancelOnDrop(self);
        let ended = ended.await;
        std::mem::forget(cancel);
        match ended {
            Ok(Ok(ended)) if ended.has_lacked_room && Instant::now() >= self.deadline => {
                Err(NotSent::TimedOut.into())
            }
            Ok(Ok(ended)) => classify(ended),
            Ok(Err(not_sent)) => Err(not_sent.into()),
            Err(_) => Err(Unknown::Closed(shared.closed_reason()).into()),
        }
    }

    /// Waits for room behind the earlier calls, which may have the same sticky key.
    async fn submit_in_turn(
        &self,
        bytes: usize,
    ) -> Result<oneshot::Receiver<Result<CallResult, NotSent>>, NotSent> {
        let shared = self.shared;
        let submit = async {
            let turn = shared.call_line.enter(|time| shared.pause(time)).await;
            self.submit(turn.place().during(shared.reserve_call(bytes)).await?)
        };
        let submitted = shared.timeout_at(self.deadline, submit).await;
        submitted.unwrap_or(Err(NotSent::TimedOut))
    }

    /// The driver continues in `Driver::call`, and sends the result from `Driver::on_answered`.
    fn submit(
        &self,
        room: SemaphorePermit<'_>,
    ) -> Result<oneshot::Receiver<Result<CallResult, NotSent>>, NotSent> {
        let (end, ended) = oneshot::channel();
        self.shared.submit(Command::Call {
            id: self.options.number,
            is_urgent: self.options.is_urgent,
            is_idempotent: self.options.idempotent,
            renewal: self.options.renewal,
            target: self.options.target(self.channel, self.role.name.clone())?,
            kind: self.kind,
            payload: Payload {
                bytes: self.bytes.clone(),
                headers: self.headers.clone(),
            },
            deadline: self.deadline,
            slot: CallSlot {
                end: ResultSender::One(end),
                _permit: self.shared.begin_call()?,
            },
            cost: room.num_permits(),
        })?;
        // The driver releases the capacity when the engine has taken the call.
        room.forget();
        Ok(ended)
    }

    /// Waits after no holder has taken the call. Returns whether to try again.
    async fn await_retry(&self, is_retry: bool) -> bool {
        // An owner may count as the holder while it takes no calls, and then the wait below ends at once.
        if is_retry {
            if deadline_in(RETRY_PAUSE) >= self.deadline {
                return false;
            }
            self.shared.pause(RETRY_PAUSE).await;
        }
        await_holder(self.shared, self.role, self.options.node, self.deadline).await
    }

    /// Starts a default timeout over if a transfer may have used it up, as the engine does while that transfer advances.
    fn restart_timeout_after_transfer(&mut self) {
        let was_renewed = self.bytes.len() >= TRANSFER_BYTES_MIN || Instant::now() >= self.deadline;
        if was_renewed && self.options.renewal != Renewal::NONE {
            self.deadline = deadline_in(self.options.timeout);
        }
    }

    /// Repeats the call whenever its holder is gone, until the deadline; waits for a holder if there is none.
    async fn repeat(mut self) -> Result<Answered, SendError> {
        let role = self.role;
        let mut holders = role.follow(self.shared).map_err(NotSent::from)?;
        let mut closed = self.shared.watch_closed();
        let gone = SendError::Unknown(Unknown::HolderGone);
        let mut has_died = false;
        let mut has_lost_holder = false;
        loop {
            // Changes of the holders while the call is in flight count too.
            holders.mark_unchanged();
            let error = match self.make().await {
                Err(error) => error,
                answered => return answered,
            };
            if error == gone {
                has_died = true;
                self.restart_timeout_after_transfer();
                continue;
            }
            // The holder has gone while the request waited for it.
            has_lost_holder |= error == NotSent::NoLink.into();
            if !(has_died || has_lost_holder) || error.may_have_arrived() {
                return Err(error);
            }
            let may_start = self.options.node.is_none() && self.shared.startable.has(&role.name);
            if may_start
                && is_no_holder_error(&error)
                && await_holder(self.shared, role, None, self.deadline).await
            {
                continue;
            }
            let holders_changed = async {
                tokio::select! {
                    biased;
                    _ = closed.wait_for(|closed| *closed) => false,
                    changed = holders.changed() => changed.is_ok(),
                }
            };
            let holders_changed = self.shared.timeout_at(self.deadline, holders_changed);
            if !is_no_holder_error(&error) || !holders_changed.await.unwrap_or(false) {
                // No holder took this attempt, but one that died may have acted on an earlier one.
                return Err(if has_died { gone } else { error });
            }
        }
    }
}

/// Cancels a call whose future is dropped.
struct CancelOnDrop<'a>(&'a Call<'a>);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let call = self.0.options.number;
        // A closed node has cancelled everything already.
        let _ = self.0.shared.submit(Command::Cancel { call });
    }
}

/// Whether a call failed because no holder was available.
fn is_no_holder_error(error: &SendError) -> bool {
    matches!(
        error,
        SendError::NotSent(NotSent::NoHolder { .. } | NotSent::NoLink)
            | SendError::Refused {
                reason: Refusal::NotHolder,
                ..
            }
    )
}

/// Turns the engine's result into an answer or an error.
fn classify(
    CallResult {
        at,
        answer,
        headers,
        ..
    }: CallResult,
) -> Result<Answered, SendError> {
    match (answer, at) {
        (EngineAnswer::Refused(reason), Some(at)) => Err(SendError::Refused {
            node: at.node,
            reason,
        }),
        (EngineAnswer::NotSent, _) => Err(SendError::NotSent(NotSent::NoLink)),
        (EngineAnswer::TimedOut, _) => Err(SendError::Unknown(Unknown::TimedOut)),
        (answer @ (EngineAnswer::Taken | EngineAnswer::Reply(_)), Some(holder)) => Ok(Answered {
            holder,
            answer,
            headers,
        }),
        _ => Err(SendError::Unknown(Unknown::HolderGone)),
    }
}
