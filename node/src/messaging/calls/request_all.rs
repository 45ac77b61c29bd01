//! Requests to every holder, and the stream of their answers.

use std::collections::VecDeque;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use rolecast_membership::NodeId;
use rolecast_protocol::{Headers, Payload, Renewal};
use tokio::sync::{SemaphorePermit, oneshot};
use tokio::time::Instant;

use super::{CallSlot, CallState, CancelOnDrop, ResultSender};
use crate::error::{NoAnswer, NotSent, SendError, Unknown};
use crate::messaging::channel::Channel;
use crate::messaging::headers::{Draft, Envelope, Outgoing, header_getters, header_setters};
use crate::messaging::multicast::{Outbox, pattern, reserve, take_turn};
use crate::node::shared::{CallPermit, Shared};
use crate::runtime::queue::Queue;
use crate::runtime::timeout::{DEFAULT_TIMEOUT, Timeout};

/// A request to every holder, to be awaited; see [`Channel::request_all`].
/// Dropped before it resolved, the request is cancelled: holders that already have it are told.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # let mut inbox = node.register("cache").await?;
/// # tokio::spawn(async move {
/// #     while let Some(rolecast::InboxItem::Message(message)) = inbox.next().await {
/// #         let _ = message.reply("ok").await;
/// #     }
/// # });
///
/// use rolecast::RequestAll;
/// use std::time::Duration;
///
/// // How long a program waits for the slowest.
/// fn at_leisure(request: RequestAll<'_>) -> RequestAll<'_> {
///     request.timeout(Duration::from_secs(60))
/// }
///
/// let answers = at_leisure(node.channel("cache").request_all("forget user 17")).await?;
/// assert_eq!(answers.collect().await.len(), 1);
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent before this is awaited"]
pub struct RequestAll<'a> {
    channel: &'a Channel,
    /// An error if the value could not be encoded.
    payload: Result<Bytes, NotSent>,
    headers: Draft,
    timeout: Timeout,
    wants_each: bool,
}

impl<'a> RequestAll<'a> {
    pub(crate) fn new(channel: &'a Channel, payload: Result<Bytes, NotSent>) -> Self {
        RequestAll {
            channel,
            payload,
            headers: Draft::EMPTY,
            timeout: Timeout::Stall(DEFAULT_TIMEOUT),
            wants_each: false,
        }
    }

    header_setters!(headers);

    /// Ends the stream of answers after this long instead of [`DEFAULT_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> Self {
        self.within(Timeout::Total(timeout))
    }

    /// Sets a timeout of either kind.
    pub(crate) fn within(self, timeout: Timeout) -> Self {
        RequestAll { timeout, ..self }
    }

    /// Asks for the answer of each [subscription](crate::Node::subscribe), so that a node may appear several times.
    ///
    /// By default a node answers once: with an error if any of its subscriptions has failed, and otherwise with the first reply.
    /// A node whose subscriptions have not all answered in time appears once more, with the timeout.
    /// Beyond 4,096 subscriptions, a node's last answer stands for the rest.
    pub fn each_subscription(self) -> Self {
        RequestAll {
            wants_each: true,
            ..self
        }
    }

    async fn run(self) -> Result<Answers, SendError> {
        let shared = &self.channel.shared;
        let outbox = self.channel.destination()?;
        let payload = Payload {
            bytes: self.payload?,
            headers: self.headers.get().map_err(NotSent::from)?.clone(),
        };
        let (turn, deadline) =
            take_turn(shared, outbox, Some(self.timeout.duration()), false).await?;
        let deadline = deadline.expect("`take_turn` returns a deadline when given a timeout");
        let bytes = payload.bytes.len();
        let question = Question {
            payload,
            deadline,
            renewal: self.timeout.renewal(),
            wants_each: self.wants_each,
        };
        if outbox.role.name.is_pattern() {
            let place = turn.place();
            return place
                .during(pattern::request_all(self.channel, question, turn))
                .await;
        }
        shared.check_payload(bytes)?;
        let room = reserve(shared, outbox, bytes, Some(deadline));
        let room = turn.place().during(room).await?;
        let permit = shared.begin_call()?;
        let pending = PendingRequestAll::begin(shared, outbox, question, room, permit)?;
        drop(turn);
        pending.sent(shared, deadline).await
    }
}

/// What a request to all asks.
#[derive(Clone)]
pub(crate) struct Question {
    pub(crate) payload: Payload,
    pub(crate) deadline: Instant,
    pub(crate) renewal: Renewal,
    pub(crate) wants_each: bool,
}

/// A request to all holders of one role that the driver has not sent yet.
pub(crate) struct PendingRequestAll {
    queue: Arc<Queue<Answer>>,
    holders: oneshot::Receiver<Result<usize, NotSent>>,
    cancel: CancelOnDrop,
}

impl PendingRequestAll {
    pub(crate) fn begin(
        shared: &Arc<Shared>,
        outbox: &Arc<Outbox>,
        question: Question,
        room: SemaphorePermit<'_>,
        permit: CallPermit,
    ) -> Result<Self, NotSent> {
        let state = CallState::new();
        let queue = Arc::new(Queue::new());
        let (sent, holders) = oneshot::channel();
        let slot = CallSlot {
            end: ResultSender::Many {
                state: Arc::clone(&state),
                queue: Arc::clone(&queue),
                sent: Some(sent),
            },
            _permit: permit,
        };
        outbox.push_request_all(shared, question, slot, room)?;
        Ok(PendingRequestAll {
            queue,
            holders,
            cancel: CancelOnDrop {
                shared: Arc::clone(shared),
                state,
                armed: true,
            },
        })
    }

    /// Waits until the request is sent.
    pub(crate) async fn sent(
        self,
        shared: &Shared,
        deadline: Instant,
    ) -> Result<Answers, SendError> {
        let PendingRequestAll {
            queue,
            holders,
            mut cancel,
        } = self;
        match shared.timeout_at(deadline, holders).await {
            Some(Ok(Ok(holders))) => Ok(Answers {
                queue,
                taken: VecDeque::new(),
                holders,
                cancel,
                others: Vec::new(),
            }),
            Some(Ok(Err(not_sent))) => {
                cancel.armed = false;
                Err(not_sent.into())
            }
            // The request was dropped before it reached the engine.
            Some(Err(_)) => Err(NotSent::Closed(shared.closed_reason()).into()),
            None => Err(Unknown::TimedOut.into()),
        }
    }
}

impl Outgoing for RequestAll<'_> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        self.headers.envelope("request_all", self.channel.role()?)
    }
}

impl<'a> IntoFuture for RequestAll<'a> {
    type Output = Result<Answers, SendError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        let shared = &self.channel.shared;
        Box::pin(async move { self.run().await.map_err(|error| shared.explain(error)) })
    }
}

/// One holder's answer to a request to all.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer {
    /// The holder.
    pub node: NodeId,
    /// The holder's reply, or why there is none.
    pub result: Result<Bytes, NoAnswer>,
    pub(crate) headers: Headers,
}

impl Answer {
    header_getters!();
}

/// The answers to a request to all holders, as they come; ends after the last holder's.
///
/// Every holder that the request went to is named exactly once, with its reply or with the reason why there is none; see [`RequestAll::each_subscription`] for the exception.
/// Dropping the stream before its end cancels the request: holders that still work on it are told.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # let mut inbox = node.register("cache").await?;
/// # tokio::spawn(async move {
/// #     while let Some(rolecast::InboxItem::Message(message)) = inbox.next().await {
/// #         let _ = message.reply("3").await;
/// #     }
/// # });
///
/// use futures_util::StreamExt as _;
/// use rolecast::Answers;
///
/// // It is a stream: a program that needs only the first answer drops the rest.
/// let answers: Answers = node.channel("cache").request_all("how many entries?").await?;
/// let mut replies = answers.filter_map(|answer| std::future::ready(answer.result.ok()));
/// assert_eq!(replies.next().await, Some("3".into()));
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping the answers gives the request up"]
pub struct Answers {
    pub(crate) queue: Arc<Queue<Answer>>,
    pub(crate) taken: VecDeque<Answer>,
    pub(crate) holders: usize,
    pub(crate) cancel: CancelOnDrop,
    /// The answers of the other roles, if the request went to a pattern.
    pub(crate) others: Vec<Answers>,
}

impl Answers {
    /// How many holders were asked.
    #[must_use]
    pub fn holders(&self) -> usize {
        let others = self.others.iter().map(Answers::holders);
        self.holders + others.sum::<usize>()
    }

    /// Merges the answers of several roles.
    pub(crate) fn merge(mut all: Vec<Answers>) -> Option<Self> {
        let mut first = all.pop()?;
        first.others = all;
        Some(first)
    }

    /// The next answer; `None` after the last.
    ///
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Answer> {
        std::future::poll_fn(|cx| self.poll_answer(cx)).await
    }

    /// Waits for all answers that are still to come.
    /// Dropped before it resolved, the request is cancelled: the answers received so far are lost, and holders that have not answered are told.
    pub async fn collect(mut self) -> Vec<Answer> {
        let mut answers = Vec::new();
        while let Some(answer) = self.next().await {
            answers.push(answer);
        }
        answers
    }

    /// Adds a holder to which the request has failed.
    pub(crate) fn add_failure(&mut self, node: NodeId, why: NoAnswer) {
        self.holders += 1;
        self.taken.push_back(Answer {
            node,
            result: Err(why),
            headers: Headers::new(),
        });
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        let own = self.poll_own(cx);
        if let Poll::Ready(Some(_)) = own {
            return own;
        }
        let mut waits = own.is_pending();
        for other in &mut self.others {
            match other.poll_answer(cx) {
                Poll::Ready(Some(answer)) => return Poll::Ready(Some(answer)),
                Poll::Ready(None) => {}
                Poll::Pending => waits = true,
            }
        }
        if waits {
            Poll::Pending
        } else {
            Poll::Ready(None)
        }
    }

    fn poll_own(&mut self, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        if self.taken.is_empty() && !std::task::ready!(self.queue.poll_take(cx, &mut self.taken)) {
            self.cancel.armed = false;
        }
        Poll::Ready(self.taken.pop_front())
    }
}

impl Stream for Answers {
    type Item = Answer;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        self.poll_answer(cx)
    }
}
