//! The holder's side of a request: replying, and noticing cancellation.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use rolecast_protocol::{CallId, Payload, Refusal, ReplyTo};
use tokio::sync::oneshot;

use crate::error::ReplyError;
use crate::messaging::headers::{Draft, header_setters};
use crate::messaging::inbox::message::Source;
use crate::node::driver::command::{Command, Reply};
use crate::node::shared::{Shared, UnansweredGuard};

/// The handle with which a holder answers one request.
///
/// Dropped without a reply, it refuses the request.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # use rolecast::InboxItem;
/// use rolecast::{ReplyError, Responder};
///
/// async fn think(question: String, responder: Responder) -> Result<(), ReplyError> {
///     tokio::select! {
///         () = responder.cancelled() => Ok(()),
///         () = tokio::task::yield_now() => responder.reply(format!("{question} Who knows.")).await,
///     }
/// }
///
/// let mut inbox = node.register("oracle").await?;
/// let channel = node.channel("oracle");
/// let asking = tokio::spawn(async move { channel.request("Why?").await });
/// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
/// let (payload, Some(responder)) = message.into_parts() else { panic!("it is a request") };
/// tokio::spawn(think(String::from_utf8(payload.into())?, responder));
/// assert_eq!(asking.await??.payload, "Why? Who knows.");
/// # Ok(())
/// # }
/// ```
pub struct Responder {
    source: Arc<Source>,
    call: CallId,
    /// `None` once the request is answered.
    unanswered: Option<UnansweredGuard>,
}

impl Responder {
    pub(crate) fn new(source: Arc<Source>, call: CallId) -> Self {
        let unanswered = Some(UnansweredGuard::new(source.shared()));
        Responder {
            source,
            call,
            unanswered,
        }
    }

    /// Refuses an unanswered request that the program has not seen.
    pub(crate) fn refuse(&mut self, refusal: Refusal) {
        if let unanswered @ Some(_) = self.unanswered.take() {
            // A closed node has refused everything already.
            let _ = self.source.shared().submit(Command::Reply(Reply {
                to: self.to(),
                answer: Err(refusal),
                done: None,
                _unanswered: unanswered,
            }));
        }
    }

    /// Answers the request; resolves when the answer is in flight.
    ///
    /// If too much data is already in flight to the sender, the call waits until there is room, or until the sender stops waiting for the answer.
    /// Dropped before it resolved, the answer may or may not have been sent.
    ///
    /// # Errors
    /// No answer was sent: it is too large ([`ReplyError::TooLarge`]), and the request is refused; the sender no longer waits for it ([`ReplyError::Gone`]); or this node is closed ([`ReplyError::Closed`]).
    pub fn reply(self, payload: impl Into<Bytes>) -> Replying {
        Replying::new(Some(self), payload.into())
    }

    /// Answers the request, and does not wait until the answer is in flight.
    ///
    /// This suits a holder that cannot await, and need not know whether an answer was sent.
    /// If the sender has stopped waiting, the answer is dropped without an error.
    /// Answers for which there is no room yet are queued in this process, without a bound.
    ///
    /// # Errors
    /// No answer is sent: it is too large ([`ReplyError::TooLarge`]), and the request is refused; or this node is closed ([`ReplyError::Closed`]).
    pub fn send_reply(self, payload: impl Into<Bytes>) -> Result<(), ReplyError> {
        self.submit(payload.into().into(), None)
    }

    fn submit(
        mut self,
        payload: Payload,
        done: Option<oneshot::Sender<Result<(), ReplyError>>>,
    ) -> Result<(), ReplyError> {
        let max = self.source.shared().limits.payload_bytes_max;
        if payload.bytes.len() > max {
            return Err(ReplyError::TooLarge {
                bytes: payload.bytes.len(),
                max,
            });
        }
        let reply = Reply {
            to: self.to(),
            answer: Ok(payload),
            done,
            _unanswered: self.unanswered.take(),
        };
        self.source.shared().submit(Command::Reply(reply))?;
        Ok(())
    }

    /// Resolves when the answer is no longer awaited: the sender gave up, left, was declared down or restarted, or this node was closed or got a new epoch.
    ///
    /// Cancel safe.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = second.register("oracle").await?;
    /// let channel = first.channel("oracle");
    /// channel.wait_for_holders(1).await?;
    /// let asking = tokio::spawn(async move { channel.request("what is the answer?").await });
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// let (_, Some(responder)) = message.into_parts() else { panic!("it is a request") };
    /// asking.abort();
    /// responder.cancelled().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn cancelled(&self) {
        if self.is_cancelled() {
            return;
        }
        // A closed node answers no requests.
        if let Some(cancelled) = self.on_cancel() {
            let _ = cancelled.await;
        }
    }

    /// Whether this node knows that the answer is no longer awaited, for example because the request has timed out.
    ///
    /// Check it before expensive work on a request that may have waited.
    #[must_use]
    #[inline]
    pub fn is_cancelled(&self) -> bool {
        let cancelled = &self.source.shared().cancelled_requests;
        // A subscription asks this of every request, and mostly none is cancelled.
        !cancelled.is_empty() && cancelled.contains(&self.to()) || self.source.is_overdue()
    }

    /// The time until the request's deadline, for example as the timeout of a call that serves it.
    ///
    /// The sender gives up earlier by the time that the request spent on the network.
    /// `None` if its timeout is longer than a month.
    #[doc(alias = "deadline")]
    #[must_use]
    #[inline]
    pub fn time_left(&self) -> Option<Duration> {
        self.source.time_left()
    }

    /// A receiver that fires when the request is cancelled or answered; `None` if the node is closed.
    pub(crate) fn on_cancel(&self) -> Option<oneshot::Receiver<()>> {
        let (done, cancelled) = oneshot::channel();
        let to = self.to();
        let submitted = self
            .source
            .shared()
            .submit(Command::AwaitCancel { to, done });
        submitted.is_ok().then_some(cancelled)
    }

    /// Whether the driver's answer to this reply is known already. This node's own cancellation may still be on its way to the driver.
    fn is_taken_at_once(&self, payload: &Payload) -> bool {
        let shared = self.source.shared();
        payload.bytes.len() <= SHORT_REPLY_BYTES
            && self.source.origin().node != shared.id
            && shared.takes_replies()
    }

    fn to(&self) -> ReplyTo {
        ReplyTo {
            origin: self.source.origin(),
            call: self.call,
        }
    }
}

/// A reply, to be awaited; see [`Responder::reply`].
/// Dropped before it resolved, the answer may or may not have been sent; if it was never polled, the request is refused.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{InboxItem, MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// let mut inbox = node.register("db").await?;
/// let db = node.channel("db");
/// let asking = tokio::spawn(async move { db.request("balance").header("traceparent", "00-17").await });
/// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
/// let headers = message.headers().clone();
/// message.reply("42").headers(&headers).header("cache", "hit").await?;
/// let reply = asking.await??;
/// assert_eq!((reply.header("traceparent"), reply.header("cache")), (Some("00-17"), Some("hit")));
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent before this is awaited"]
pub struct Replying {
    responder: Option<Responder>,
    payload: Bytes,
    headers: Draft,
    sent: Option<(Confirmation, Arc<Shared>)>,
}

/// Resolves when the engine has taken a reply.
type Confirmation = oneshot::Receiver<Result<(), ReplyError>>;

impl Replying {
    pub(crate) fn new(responder: Option<Responder>, payload: Bytes) -> Self {
        Replying {
            responder,
            payload,
            headers: Draft::EMPTY,
            sent: None,
        }
    }

    header_setters!(headers);

    /// Sends the reply without waiting until it is in flight.
    ///
    /// # Errors
    /// As [`Responder::send_reply`], and [`ReplyError::Header`].
    pub fn send(mut self) -> Result<(), ReplyError> {
        let (responder, payload) = self.take()?;
        responder.submit(payload, None)
    }

    fn take(&mut self) -> Result<(Responder, Payload), ReplyError> {
        let responder = self.responder.take().ok_or(ReplyError::NotARequest)?;
        let payload = Payload {
            bytes: std::mem::take(&mut self.payload),
            headers: self.headers.get()?.clone(),
        };
        Ok((responder, payload))
    }
}

impl Future for Replying {
    type Output = Result<(), ReplyError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (replied, shared) = match &mut self.sent {
            Some(sent) => sent,
            None => {
                let (responder, payload) = self.take()?;
                if responder.is_taken_at_once(&payload) {
                    return Poll::Ready(responder.submit(payload, None));
                }
                let (done, replied) = oneshot::channel();
                let shared = Arc::clone(responder.source.shared());
                responder.submit(payload, Some(done))?;
                self.sent.insert((replied, shared))
            }
        };
        let closed = |_| Err(ReplyError::Closed(shared.closed_reason()));
        Pin::new(replied)
            .poll(cx)
            .map(|sent| sent.unwrap_or_else(closed))
    }
}

impl fmt::Debug for Replying {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replying")
            .field("bytes", &self.payload.len())
            .finish_non_exhaustive()
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.refuse(Refusal::Dropped);
    }
}

impl fmt::Debug for Responder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Responder").field("to", &self.to()).finish()
    }
}

/// A longer reply always waits for the driver, which bounds what is queued for it.
const SHORT_REPLY_BYTES: usize = 16 << 10;
