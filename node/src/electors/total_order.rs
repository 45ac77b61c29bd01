//! One order for the messages of all senders.

use std::future::{Future, IntoFuture};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, mem};

use bytes::Bytes;
use rolecast_membership::{RoleName, RoleNameError};
use rolecast_quorum::MESSAGE_BYTES_MAX;
use tokio::sync::oneshot;

use super::agent::AgentCommand;
use super::orders::{Order, Stage};
use super::queries::may_have_electors;
use crate::error::{NotSent, SendError, Unknown};
use crate::node::layer::{Core, Draft, header_setters};
use crate::runtime::clock::deadline_in;
use crate::runtime::line::{Line, Turn};
use crate::runtime::timeout::{DEFAULT_TIMEOUT, Timeout};
use crate::{Channel, Envelope, Headers, Outgoing};

impl Channel {
    /// Returns this channel with one order for the messages of all senders.
    ///
    /// Every holder of the role gets the same messages in the same order, and each message has a position ([`Message::position`](crate::Message::position)).
    /// The electors of the mesh agree on the order, and keep the last 64 MiB for holders that were cut off.
    /// Senders wait for a holder that lags far behind, unless it has read nothing for 10 s while another receiver waits.
    /// Messages sent with [`Channel::multicast`] to the same role have no position, and are not ordered relative to these.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use rolecast::{InboxItem, MeshSecret, Node};
    ///
    /// // One elector is enough to try it; three on three machines tolerate the loss of one.
    /// let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
    ///
    /// let mut inbox = node.register("ledger").await?;
    /// let ledger = node.channel("ledger").total_order();
    /// let receipt = ledger.multicast("add 5").await?;
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// assert_eq!(message.payload(), "add 5");
    /// assert_eq!(message.position(), Some(receipt.position()));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn total_order(self) -> TotalOrder {
        TotalOrder {
            core: self.core(),
            role: self.checked_role(),
            plain: self,
        }
    }
}

/// A handle that sends to a role in total order; cheap to clone. See [`Channel::total_order`].
#[derive(Clone)]
pub struct TotalOrder {
    core: Core,
    role: Result<RoleName, RoleNameError>,
    plain: Channel,
}

impl TotalOrder {
    /// Sends to every holder, in the role's total order.
    ///
    /// Resolves when a majority of the electors has the message: then every holder that stays up gets it.
    /// Messages that are sent while others are in flight are batched, so concurrent sends are much faster than sequential ones.
    /// Their order is that in which their futures were first polled.
    /// The role need not have a holder.
    ///
    /// # Errors
    /// - [`SendError::NotSent`]: no holder gets it, and trying again is safe. Most often [`NoElectors`](crate::NotSent::NoElectors), or [`TimedOut`](crate::NotSent::TimedOut) if no majority of the electors was reachable, or the role's holders did not read.
    /// - [`SendError::Unknown`]: the timeout expired, or this node was cut off from the electors, before they confirmed the message: it may or may not have a position.
    pub fn multicast(&self, payload: impl Into<Bytes>) -> OrderedMulticast<'_> {
        OrderedMulticast {
            channel: self,
            payload: payload.into(),
            headers: Draft::EMPTY,
            timeout: None,
        }
    }

    /// The channel's role, if its messages can be totally ordered.
    fn ordered_role(&self) -> Result<RoleName, NotSent> {
        let role = self.role.clone()?;
        self.core.check_sending(&role)?;
        let is_plain = !role.is_pattern() && !role.is_narrowed();
        if is_plain && role != RoleName::everyone() && role != RoleName::service() {
            Ok(role)
        } else {
            Err(NotSent::NotOrdered)
        }
    }
}

impl fmt::Debug for TotalOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TotalOrder")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// A totally ordered multicast, to be awaited; see [`TotalOrder::multicast`].
///
/// Dropped before it resolved, it may or may not have been sent.
#[must_use = "nothing is sent before this is awaited"]
pub struct OrderedMulticast<'a> {
    channel: &'a TotalOrder,
    payload: Bytes,
    headers: Draft,
    timeout: Option<Timeout>,
}

impl<'a> OrderedMulticast<'a> {
    header_setters!(headers);

    /// Gives up after this time, instead of after [`DEFAULT_TIMEOUT`] in which no earlier message has got its position, and no holder for which it waits has read.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.within(Timeout::Total(timeout))
    }

    /// Sets a timeout of either kind.
    pub(crate) fn within(self, timeout: Timeout) -> Self {
        OrderedMulticast {
            timeout: Some(timeout),
            ..self
        }
    }

    /// Hands the message to the agent at once, unless it has to wait.
    fn begin(self) -> Progress<'a> {
        let core = &self.channel.core;
        let is_usual = self.timeout.is_none()
            && self.channel.plain.ordered_line().is_ok_and(Line::is_empty)
            && core.electors().were_seen()
            && self.payload.len() <= MESSAGE_BYTES_MAX;
        let role = self.channel.ordered_role().ok();
        let role = role.filter(|role| is_usual && !core.is_startable(role));
        if let Some(channel) = role
            && let Ok(headers) = self.headers.get()
            && let Some(cost) = core
                .electors()
                .try_reserve_order(self.payload.len() + headers.encoded().len())
        {
            let (done, position) = oneshot::channel();
            let order = Order {
                channel,
                payload: self.payload,
                headers: headers.clone(),
                stage: None,
                done,
                cost,
            };
            // If the node is closed, the sender is dropped here, which reports the closure.
            let _ = core.electors().agent.send(AgentCommand::Order(order));
            return Progress::Sent(self.channel, position);
        }
        Progress::Boxed(Box::pin(self.run()))
    }

    async fn run(self) -> Result<OrderedReceipt, SendError> {
        let core = &self.channel.core;
        let role = self.channel.ordered_role()?;
        let bytes = self.payload.len();
        let max = MESSAGE_BYTES_MAX;
        if bytes > max {
            return Err(NotSent::TooLarge { bytes, max }.into());
        }
        let headers = self.headers.get().map_err(NotSent::from)?.clone();
        let stage = Arc::new(Stage::default());
        let line = self.channel.plain.ordered_line().map_err(NotSent::from)?;
        let send = async {
            let turn = line.enter(|time| core.pause(time)).await;
            let place = turn.place();
            if core.is_startable(&role) {
                place
                    .during(Box::pin(core.ensure_holder(role.clone())))
                    .await;
            }
            let send = send_if_possible(core, role, self.payload, headers, &stage, turn);
            place.during(send).await
        };
        let send = pin!(send);
        let sent = match self.timeout.unwrap_or(Timeout::Stall(DEFAULT_TIMEOUT)) {
            Timeout::Total(timeout) => core.timeout_at(deadline_in(timeout), send).await,
            Timeout::Stall(timeout) => self.channel.plain.unless_order_stalls(timeout, send).await,
        };
        let position = sent.unwrap_or_else(|| {
            if stage.withdraw() {
                Err(NotSent::TimedOut.into())
            } else {
                Err(Unknown::TimedOut.into())
            }
        });
        Ok(OrderedReceipt {
            position: position?,
        })
    }
}

/// Sends a message, unless there are no electors.
async fn send_if_possible(
    core: &Core,
    channel: RoleName,
    payload: Bytes,
    headers: Headers,
    stage: &Arc<Stage>,
    turn: Turn<'_>,
) -> Result<u64, SendError> {
    let mut sent = pin!(send(
        core,
        channel,
        payload,
        headers,
        Arc::clone(stage),
        turn
    ));
    tokio::select! {
        biased;
        sent = &mut sent => return sent,
        found = may_have_electors(core) => {
            if !found && stage.withdraw() {
                return Err(NotSent::NoElectors.into());
            }
        }
    }
    sent.await
}

/// Hands a message to the node's agent, in turn, and waits for its position.
async fn send(
    core: &Core,
    channel: RoleName,
    payload: Bytes,
    headers: Headers,
    stage: Arc<Stage>,
    turn: Turn<'_>,
) -> Result<u64, SendError> {
    let cost = core
        .electors()
        .reserve_order(payload.len() + headers.encoded().len())
        .await;
    let cost = cost.ok_or_else(|| NotSent::Closed(core.closed_reason()))?;
    let (done, position) = oneshot::channel();
    let order = Order {
        channel,
        payload,
        headers,
        stage: Some(Arc::clone(&stage)),
        done,
        cost,
    };
    let closed = || core.closed_reason();
    if core
        .electors()
        .agent
        .send(AgentCommand::Order(order))
        .is_err()
    {
        return Err(NotSent::Closed(closed()).into());
    }
    drop(turn);
    position.await.unwrap_or_else(|_| {
        if stage.withdraw() {
            Err(NotSent::Closed(closed()).into())
        } else {
            Err(Unknown::Closed(closed()).into())
        }
    })
}

impl Outgoing for OrderedMulticast<'_> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        self.headers
            .envelope("send", self.channel.role.as_ref().ok()?)
    }
}

impl<'a> IntoFuture for OrderedMulticast<'a> {
    type Output = Result<OrderedReceipt, SendError>;
    type IntoFuture = OrderedMulticasting<'a>;

    fn into_future(self) -> OrderedMulticasting<'a> {
        OrderedMulticasting {
            progress: Progress::New(self),
        }
    }
}

/// An ordered multicast in progress; see [`OrderedMulticast`].
/// Dropped before it resolved, the message may or may not have been sent.
#[must_use = "nothing is sent before this is awaited"]
pub struct OrderedMulticasting<'a> {
    progress: Progress<'a>,
}

type Boxed<'a> = Pin<Box<dyn Future<Output = Result<OrderedReceipt, SendError>> + Send + 'a>>;

/// The progress of an ordered multicast.
enum Progress<'a> {
    New(OrderedMulticast<'a>),
    /// The message was handed over at once, as most are. It needs no timer, because the agent ends its wait.
    Sent(&'a TotalOrder, oneshot::Receiver<Result<u64, SendError>>),
    /// The message has to wait first, or has a timeout.
    Boxed(Boxed<'a>),
    Over,
}

impl Future for OrderedMulticasting<'_> {
    type Output = Result<OrderedReceipt, SendError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Progress::New(_) = self.progress
            && let Progress::New(new) = mem::replace(&mut self.progress, Progress::Over)
        {
            self.progress = new.begin();
        }
        let result = match &mut self.progress {
            Progress::Sent(channel, position) => {
                let position = ready!(Pin::new(position).poll(cx));
                let closed = |_| Err(Unknown::Closed(channel.core.closed_reason()).into());
                let position = position.unwrap_or_else(closed);
                if position.is_ok() {
                    channel.plain.note_order_advanced(Duration::ZERO);
                }
                position.map(|position| OrderedReceipt { position })
            }
            Progress::Boxed(sending) => ready!(sending.as_mut().poll(cx)),
            Progress::New(_) | Progress::Over => {
                unreachable!("an ordered multicast was polled after it resolved")
            }
        };
        self.progress = Progress::Over;
        Poll::Ready(result)
    }
}

impl fmt::Debug for OrderedMulticast<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OrderedMulticast")
            .field("channel", &self.channel)
            .field("bytes", &self.payload.len())
            .finish_non_exhaustive()
    }
}

/// Confirms that a message has its position, and that a majority of the electors has the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OrderedReceipt {
    position: u64,
}

impl OrderedReceipt {
    /// The position of the message among all ordered messages of the role: one more than that of the message before, unless the electors have forgotten the role meanwhile.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }
}
