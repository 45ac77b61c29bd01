//! Multicasts: sending to every holder of a role.
//!
//! This file is the sender's hot path. Begin with `Multicasting::poll_send`, which appends the message to the `Outbox` of its flow.
//! The path continues in `driver/flows.rs`.
//!
//! | file | contents |
//! | --- | --- |
//! | `outbox.rs` | the messages that wait for the driver |
//! | `opening.rs` | sending when there is no open flow |
//! | `sharing.rs` | one flow for the many roles under a pattern |
//! | `permit.rs` | reserving room in advance, and sending without waiting |
//! | `slow.rs` | the policies for slow holders |
//! | `pattern.rs` | sending to all roles that match a pattern |
//! | `receipt.rs` | the API for acknowledgements and per-holder outcomes |
//! | `sequence.rs` | what the receipts of one flow share |
//! | `settlement.rs` | the record of acknowledgements and losses that receipts read |

pub(crate) mod opening;
mod outbox;
pub(crate) mod pattern;
pub(crate) mod permit;
pub(crate) mod receipt;
pub(crate) mod sequence;
pub(crate) mod settlement;
pub(crate) mod sharing;
pub(crate) mod slow;

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use rolecast_protocol::{HeaderError, Headers, Payload, Seq, SlowMembers};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use crate::error::{NotSent, SendError};
use crate::messaging::channel::Channel;
use crate::messaging::headers::{Draft, Envelope, Outgoing, header_setters};
use crate::messaging::large::stream::MulticastStream;
use crate::messaging::multicast::receipt::Receipt;
use crate::messaging::multicast::sequence::Sequence;
use crate::messaging::multicast::sharing::Offer;
use crate::messaging::on_demand::start_holder;
use crate::messaging::stall::with_timeout;
use crate::node::shared::Shared;
use crate::runtime::clock::deadline_in;
use crate::runtime::line::{BriefWait, POLLED_WITHIN, Turn};
use crate::runtime::timeout::Timeout;

pub(crate) use outbox::{Content, Outbox, OutboxEntry, QueuedRequestAll};

/// A multicast, to be awaited; see [`Channel::multicast`] and [`Channel::publish`].
/// Cancel safe: if it is dropped before it resolved, nothing was sent. A payload above 64 KiB is cut short, unless its last chunk has left.
///
/// It takes its place in the channel's order when it is first polled. If it has to wait, the later ones wait behind it, so keep polling it or drop it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::Multicast;
/// use std::time::Duration;
///
/// // How long a program lets a slow holder hold it up.
/// fn bounded(multicast: Multicast<'_>) -> Multicast<'_> {
///     multicast.timeout(Duration::from_secs(2))
/// }
///
/// let _inbox = node.register("news").await?;
/// let receipt = bounded(node.channel("news").multicast("hello")).await?;
/// assert_eq!(receipt.seq().0, 1);
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent before this is awaited"]
pub struct Multicast<'a> {
    channel: &'a Channel,
    /// An error if the value could not be encoded.
    payload: Result<Bytes, NotSent>,
    key: Bytes,
    headers: Draft,
    timeout: Option<Timeout>,
    needs_receiver: bool,
    /// Whether even a large payload travels in one piece.
    is_one_piece: bool,
}

impl<'a> Multicast<'a> {
    pub(crate) fn new(channel: &'a Channel, payload: Result<Bytes, NotSent>) -> Self {
        Multicast {
            channel,
            payload,
            key: Bytes::new(),
            headers: Draft::EMPTY,
            timeout: None,
            needs_receiver: true,
            is_one_piece: false,
        }
    }

    /// Lets the multicast succeed even if there is no receiver.
    pub(crate) fn published(self) -> Self {
        Multicast {
            needs_receiver: false,
            ..self
        }
    }

    /// Sends the payload in one piece, whatever its length, as [`SlowMembers::KeepLast`] requires.
    pub(crate) fn in_one_piece(self) -> Self {
        Multicast {
            is_one_piece: true,
            ..self
        }
    }

    fn effective_timeout(&self) -> Option<Timeout> {
        self.timeout.or_else(|| self.channel.default_timeout())
    }

    /// Explains a failure, or turns it into a success if no receiver is needed.
    #[cold]
    fn on_failure(&self, error: SendError) -> Result<Receipt, SendError> {
        if self.needs_receiver {
            Err(self.channel.shared.explain(error))
        } else {
            Receipt::for_nobody(self.channel, error)
        }
    }

    /// Sets the message's key, of at most 256 bytes, for a channel that keeps only the last message of each key for slow holders ([`SlowReceivers::KeepLast`](crate::SlowReceivers::KeepLast)).
    ///
    /// Other channels keep all messages, whatever their keys are.
    /// The key is not part of the message: receivers get only a hash of it, and their programs nothing.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::{NotSent, SendError, SlowReceivers};
    ///
    /// let _inbox = node.register("weather").await?;
    /// let weather = node.channel("weather").slow_receivers(SlowReceivers::KeepLast);
    /// weather.multicast("Oslo 7").key("Oslo").await?;
    /// weather.multicast("Oslo 8").key("Oslo").await?;
    /// let error = weather.multicast("7").key("x".repeat(257)).await.unwrap_err();
    /// assert_eq!(error, SendError::NotSent(NotSent::KeyTooLong { bytes: 257, max: 256 }));
    /// # Ok(())
    /// # }
    /// ```
    pub fn key(self, key: impl Into<Bytes>) -> Self {
        Multicast {
            key: key.into(),
            ..self
        }
    }

    header_setters!(headers);

    /// Gives up when there was no room for this long, whatever the channel's [`SlowReceivers`](crate::SlowReceivers) says.
    /// A payload that travels in chunks has to be completely in flight within this time.
    pub fn timeout(self, timeout: Duration) -> Self {
        Multicast {
            timeout: Some(Timeout::Total(timeout)),
            ..self
        }
    }

    #[inline]
    fn payload(&self) -> Result<&Bytes, NotSent> {
        self.payload.as_ref().map_err(Clone::clone)
    }

    #[inline]
    fn checked_headers(&self) -> Result<&Headers, NotSent> {
        self.headers.as_result().map_err(refused_header)
    }

    /// The room that the message takes until the engine has taken it.
    #[inline]
    fn room_bytes(&self) -> usize {
        let headers = self.headers.as_result();
        let headers = headers.map_or(0, |headers| headers.encoded().len());
        self.payload.as_ref().map_or(0, Bytes::len) + self.key.len() + headers
    }
}

impl Multicast<'_> {
    /// Sends the message with a timeout of either kind.
    pub(crate) async fn send_within(mut self, timeout: Timeout) -> Result<Receipt, SendError> {
        self.timeout = Some(timeout);
        self.await
    }
}

/// Why a send has found no room. It may have waited for a holder to start.
pub(crate) fn why_stalled(shared: &Shared, outbox: &Outbox) -> NotSent {
    match check_holders(shared, outbox) {
        Err(why) if !outbox.role.is_pattern => why,
        _ => NotSent::TimedOut,
    }
}

impl Outgoing for Multicast<'_> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        let operation = if self.needs_receiver {
            "send"
        } else {
            "publish"
        };
        self.headers.envelope(operation, self.channel.role()?)
    }
}

impl<'a> IntoFuture for Multicast<'a> {
    type Output = Result<Receipt, SendError>;
    type IntoFuture = Multicasting<'a>;

    fn into_future(self) -> Multicasting<'a> {
        Multicasting {
            multicast: self,
            place: None,
            room: None,
            boxed: None,
        }
    }
}

/// A multicast that is being sent.
///
/// It allocates only when it has to wait for long.
/// Cancel safe, as [`Multicast`] says.
#[must_use = "nothing is sent before this is awaited"]
pub struct Multicasting<'a> {
    multicast: Multicast<'a>,
    /// Its place in the outbox's line, during a brief wait.
    place: Option<Turn<'a>>,
    room: Option<WaitForRoom<'a>>,
    /// The sending of a large payload, to a pattern, or in a shared flow that has no room.
    boxed: Option<SendBoxed<'a>>,
}

type SendBoxed<'a> = Pin<Box<dyn Future<Output = Result<Receipt, SendError>> + Send + 'a>>;

type WaitForRoom<'a> = Pin<Box<dyn Future<Output = Result<Room<'a>, NotSent>> + Send + 'a>>;

/// Room in an outbox, and the turn that lasts until the message is appended.
type Room<'a> = (SemaphorePermit<'a>, Turn<'a>);

impl Future for Multicasting<'_> {
    type Output = Result<Receipt, SendError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let shared = &self.multicast.channel.shared;
        if shared.shares_flows()
            && let Some(sent) = self.poll_shared(cx)
        {
            return sent.map(|sent| sent.or_else(|error| self.multicast.on_failure(error)));
        }
        let sent = match ready!(self.poll_append(cx)) {
            // Copying a receipt from one result to another would slow small messages down.
            Ok(Step::Appended(sequence, seq)) => {
                return Poll::Ready(Ok(Receipt::new(shared, sequence, seq)));
            }
            Ok(Step::Pattern) => ready!(self.poll_pattern(cx)),
            Ok(Step::Large) => ready!(self.poll_large(cx)),
            Err(why) => Err(why.into()),
        };
        Poll::Ready(sent.or_else(|error| self.multicast.on_failure(error)))
    }
}

/// How a multicast goes on after its checks.
enum Step {
    /// It is in its outbox, at this position.
    Appended(Arc<Sequence>, Seq),
    Pattern,
    Large,
}

impl<'a> Multicasting<'a> {
    #[inline]
    fn poll_append(&mut self, cx: &mut Context<'_>) -> Poll<Result<Step, NotSent>> {
        let channel = self.multicast.channel;
        let outbox = channel.destination()?;
        if outbox.role.is_pattern {
            return Poll::Ready(Ok(Step::Pattern));
        }
        let shared = &channel.shared;
        check_key(&self.multicast.key)?;
        self.multicast.checked_headers()?;
        let bytes = self.multicast.payload()?.len();
        let max = shared.whole_bytes_max();
        if bytes > max {
            if self.multicast.is_one_piece {
                shared.check_payload(bytes)?;
            } else if outbox.policy == SlowMembers::KeepLast {
                return Poll::Ready(Err(NotSent::TooLarge { bytes, max }));
            } else {
                return Poll::Ready(Ok(Step::Large));
            }
        }
        let awaits_mesh = shared.join_state.holds_back(&outbox.role.name);
        let at_once = if self.place.is_none()
            && self.room.is_none()
            && !awaits_mesh
            && outbox.line.is_empty()
        {
            try_reserve_first(shared, outbox, self.multicast.room_bytes())
        } else {
            None
        };
        let mut _turn = None;
        let room = match at_once {
            Some(room) => room,
            None => {
                let (room, turn) = ready!(self.poll_wait(cx, outbox))?;
                _turn = Some(turn);
                room
            }
        };
        let payload = self.multicast.payload()?;
        let key = &self.multicast.key;
        let headers = self.multicast.checked_headers()?;
        let (sequence, seq) = outbox.append(shared, payload, key, headers, room)?;
        Poll::Ready(Ok(Step::Appended(sequence, seq)))
    }

    /// Sends the message in a shared flow; `None` if it does not belong in one.
    #[inline(never)]
    fn poll_shared(&mut self, cx: &mut Context<'_>) -> Option<Poll<Result<Receipt, SendError>>> {
        if self.boxed.is_none() {
            let multicast = &self.multicast;
            let channel = multicast.channel;
            let bytes = multicast.payload().ok()?;
            let headers = multicast.checked_headers().ok()?;
            let has_begun = self.place.is_some() || self.room.is_some();
            let is_whole = bytes.len() <= channel.shared.whole_bytes_max();
            if has_begun || !is_whole || check_key(&multicast.key).is_err() {
                return None;
            }
            match channel.offer_to_shared(bytes, headers) {
                Ok(Offer::Taken(receipt)) => return Some(Poll::Ready(Ok(receipt))),
                Ok(Offer::Declined) => return None,
                Ok(Offer::Busy(_)) => {}
                Err(why) => return Some(Poll::Ready(Err(why.into()))),
            }
            let payload = Payload {
                bytes: bytes.clone(),
                headers: headers.clone(),
            };
            let timeout = multicast.effective_timeout();
            let send = sharing::multicast(channel, payload, timeout, !multicast.needs_receiver);
            self.boxed = Some(Box::pin(send));
        }
        Some(self.boxed.as_mut()?.as_mut().poll(cx))
    }

    /// Continues to send a payload that is too large to travel in one piece.
    fn poll_large(&mut self, cx: &mut Context<'_>) -> Poll<Result<Receipt, SendError>> {
        let Multicast {
            channel, timeout, ..
        } = &self.multicast;
        let channel = *channel;
        let timeout = *timeout;
        let payload = self.multicast.payload()?;
        let headers = self.multicast.checked_headers()?;
        let begin = || -> SendBoxed<'a> {
            let stream = MulticastStream::from_bytes(channel, payload.clone(), timeout);
            Box::pin(stream.headers(headers).run(!self.multicast.needs_receiver))
        };
        self.boxed.get_or_insert_with(begin).as_mut().poll(cx)
    }

    /// A pattern stands for roles that have outboxes of their own.
    fn poll_pattern(&mut self, cx: &mut Context<'_>) -> Poll<Result<Receipt, SendError>> {
        let channel = self.multicast.channel;
        let outbox = channel.destination()?;
        let payload = self.multicast.payload()?;
        let headers = self.multicast.checked_headers()?;
        let begin = || -> SendBoxed<'a> {
            let bytes = payload.clone();
            let headers = headers.clone();
            let key = self.multicast.key.clone();
            let payload = Payload { bytes, headers };
            let timeout = self.multicast.effective_timeout();
            let is_published = !self.multicast.needs_receiver;
            let send = move |total| pattern::multicast(channel, payload, key, total, is_published);
            Box::pin(async move {
                let sent = with_timeout(&channel.shared, outbox, timeout, send).await;
                sent.unwrap_or(Err(NotSent::TimedOut.into()))
            })
        };
        self.boxed.get_or_insert_with(begin).as_mut().poll(cx)
    }

    /// Waits behind the earlier senders, and then for room.
    fn poll_wait(
        &mut self,
        cx: &mut Context<'_>,
        outbox: &'a Arc<Outbox>,
    ) -> Poll<Result<Room<'a>, NotSent>> {
        if let Some(room) = &mut self.room {
            return room.as_mut().poll(cx);
        }
        let shared = &self.multicast.channel.shared;
        let bytes = self.multicast.room_bytes();
        let timeout = self.multicast.effective_timeout();
        let place = self.place.take().unwrap_or_else(|| outbox.line.join());
        // A timeout for the whole wait has to start at once.
        if timeout.and_then(Timeout::total).is_none() {
            let Poll::Ready(end) = place.poll_briefly(cx, || start_watchdog(shared, outbox)) else {
                self.place = Some(place);
                return Poll::Pending;
            };
            if end == BriefWait::First
                && !shared.join_state.holds_back(&outbox.role.name)
                && let Some(room) = try_reserve_first(shared, outbox, bytes)
            {
                return Poll::Ready(Ok((room, place)));
            }
        }
        let is_published = !self.multicast.needs_receiver;
        let wait = async move |total| {
            let (turn, deadline) = await_turn(shared, outbox, place, total, is_published).await?;
            let room = reserve_for(shared, outbox, bytes, deadline, is_published);
            Ok((turn.place().during(room).await?, turn))
        };
        let room = Box::pin(async move {
            let room = with_timeout(shared, outbox, timeout, wait).await;
            room.unwrap_or_else(|| Err(why_stalled(shared, outbox)))
        });
        self.room.insert(room).as_mut().poll(cx)
    }
}

fn start_watchdog(shared: &Shared, outbox: &Arc<Outbox>) {
    let outbox = Arc::clone(outbox);
    shared.spawn_without_span(async move {
        tokio::time::sleep(POLLED_WITHIN).await;
        outbox.line.end_brief_waits();
    });
}

/// Waits until the sends that began earlier are in the outbox or have ended, and then for a join that is in progress.
/// A publish also waits until the node is in its mesh, and fails otherwise.
///
/// Returns the deadline for the rest of the send too. The timeout starts over after a join.
pub(crate) async fn take_turn<'a>(
    shared: &Shared,
    outbox: &'a Outbox,
    timeout: Option<Duration>,
    is_published: bool,
) -> Result<(Turn<'a>, Option<Instant>), NotSent> {
    await_turn(shared, outbox, outbox.line.join(), timeout, is_published).await
}

/// As [`take_turn`], for a sender that has a place in the outbox's line.
async fn await_turn<'a>(
    shared: &Shared,
    outbox: &'a Outbox,
    place: Turn<'a>,
    timeout: Option<Duration>,
    is_published: bool,
) -> Result<(Turn<'a>, Option<Instant>), NotSent> {
    let mut deadline = timeout.map(deadline_in);
    let state = &shared.join_state;
    let mesh_deadline = is_published
        .then(|| state.mesh_deadline(deadline))
        .flatten();
    let enter = place.wait(|time| shared.pause(time));
    let turn = match deadline {
        None => enter.await,
        Some(deadline) => {
            let turn = shared.timeout_at(deadline, enter).await;
            turn.ok_or(NotSent::TimedOut)?
        }
    };
    if state.delays_sends_to(&outbox.role.name) || mesh_deadline.is_some() {
        let joined = Box::pin(async {
            shared.wait_for_join(deadline).await;
            if let Some(mesh_deadline) = mesh_deadline.filter(|_| state.is_outside()) {
                shared.wait_for_mesh(mesh_deadline).await?;
                // The join resumes when the first peer answers.
                shared.wait_for_join(deadline).await;
            }
            Ok::<_, NotSent>(())
        });
        turn.place().during(joined).await?;
        deadline = timeout.map(deadline_in);
    }
    Ok((turn, deadline))
}

/// Reserves room for a sender that follows no other one, if the outbox takes messages and has some, and the role has enough holders.
#[inline(always)]
fn try_reserve_first<'a>(
    shared: &Shared,
    outbox: &'a Outbox,
    bytes: usize,
) -> Option<SemaphorePermit<'a>> {
    let takes_messages = outbox.is_open() || opening::may_defer_at_once(shared, outbox);
    if !takes_messages || holders_if_too_few(shared, outbox).is_some() {
        return None;
    }
    outbox.try_reserve(bytes)
}

/// Opens the outbox if need be, and waits for room in it.
pub(crate) async fn reserve<'a>(
    shared: &'a Arc<Shared>,
    outbox: &'a Arc<Outbox>,
    bytes: usize,
    deadline: Option<Instant>,
) -> Result<SemaphorePermit<'a>, NotSent> {
    reserve_for(shared, outbox, bytes, deadline, false).await
}

/// Like [`reserve`], but a message that is published goes to observers even if there is no holder.
pub(crate) async fn reserve_for<'a>(
    shared: &'a Arc<Shared>,
    outbox: &'a Arc<Outbox>,
    bytes: usize,
    deadline: Option<Instant>,
    is_published: bool,
) -> Result<SemaphorePermit<'a>, NotSent> {
    let reserve = async {
        if !outbox.is_open() {
            opening::open(shared, outbox).await?;
        }
        if awaits_start(shared, outbox) {
            Box::pin(start_holder(shared, &outbox.role, deadline)).await;
        }
        if let Err(why) = check_holders(shared, outbox) {
            if !is_published || !is_only_observed(outbox) {
                return Err(why);
            }
            shared
                .excuse_no_receiver(why.clone().into())
                .map_err(|_| why)?;
            outbox.role.was_only_observed.store(true, Ordering::Release);
        }
        // A local holder does not stand in for those that the node cannot know yet.
        if shared.join_state.holds_back(&outbox.role.name) {
            Box::pin(shared.wait_until_inside(deadline)).await?;
        }
        outbox.reserve(bytes).await
    };
    match deadline {
        None => reserve.await,
        Some(deadline) => shared
            .timeout_at(deadline, reserve)
            .await
            .unwrap_or(Err(NotSent::TimedOut)),
    }
}

fn is_only_observed(outbox: &Outbox) -> bool {
    let role = &outbox.role;
    role.is_observed.load(Ordering::Acquire) && role.holders() == Some(0) && outbox.mode.k_safe <= 1
}

/// Whether a daemon has yet to start the role's program. Pattern subscribers do not stand in for it.
#[inline]
pub(crate) fn awaits_start(shared: &Shared, outbox: &Outbox) -> bool {
    outbox.role.callable() == Some(0) && shared.startable.has(&outbox.role.name)
}

#[inline]
pub(crate) fn check_holders(shared: &Shared, outbox: &Outbox) -> Result<(), NotSent> {
    holders_if_too_few(shared, outbox)
        .map_or(Ok(()), |holders| Err(too_few_holders(outbox, holders)))
}

/// The number of holders, if it is known to be too small for a multicast.
#[inline]
fn holders_if_too_few(shared: &Shared, outbox: &Outbox) -> Option<usize> {
    if awaits_start(shared, outbox) {
        return Some(0);
    }
    let wanted = usize::from(outbox.mode.k_safe.max(1));
    outbox.role.holders().filter(|holders| *holders < wanted)
}

#[cold]
fn too_few_holders(outbox: &Outbox, holders: usize) -> NotSent {
    let role = outbox.role.name.to_string();
    if holders == 0 {
        return NotSent::NoHolder { role };
    }
    NotSent::TooFewHolders {
        role,
        holders,
        wanted: usize::from(outbox.mode.k_safe),
    }
}

#[cold]
fn refused_header(error: &HeaderError) -> NotSent {
    error.clone().into()
}

/// Checks that a key is not too long.
pub(crate) fn check_key(key: &Bytes) -> Result<(), NotSent> {
    let bytes = key.len();
    let max = KEY_BYTES_MAX;
    if bytes > max {
        Err(NotSent::KeyTooLong { bytes, max })
    } else {
        Ok(())
    }
}

/// The longest key.
const KEY_BYTES_MAX: usize = 256;
