//! Multicasts of payloads that are too large to travel in one piece.

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use futures_core::Stream;
use rolecast_protocol::Headers;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::upload::{AbortOutcome, CHUNK_BYTES_MAX, Upload, UploadError};
use crate::error::{CutShort, NotSent, SendError};
use crate::messaging::channel::Channel;
use crate::messaging::headers::{Draft, Envelope, Outgoing, header_setters};
use crate::messaging::multicast::receipt::Receipt;
use crate::messaging::multicast::{Outbox, reserve_for, take_turn, why_stalled};
use crate::messaging::stall::{Transfer, unless_stalled};
use crate::runtime::clock::deadline_in;
use crate::runtime::timeout::Timeout;

/// A multicast whose payload is read while it is sent, to be awaited; see [`Channel::multicast_reader`] and [`Channel::multicast_stream`].
/// Dropped before it resolved, the payload is cut short unless its last chunk has left, and every holder that has begun to read is told.
/// Holders learn of the payload as soon as there is room, even if its source has given nothing yet.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node, InboxItem};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::MulticastStream;
/// use std::time::Duration;
///
/// // How long a program lets slow holders hold it up, and what it tells them to expect.
/// fn bounded(stream: MulticastStream<'_>) -> MulticastStream<'_> {
///     stream.length(4).timeout(Duration::from_secs(60))
/// }
///
/// let mut inbox = node.register("films").await?;
/// bounded(node.channel("films").multicast_reader(&b"Jaws"[..])).await?;
/// let Some(InboxItem::Large(film)) = inbox.next().await else { panic!("a stream is large") };
/// assert_eq!(film.length(), Some(4));
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent before this is awaited"]
pub struct MulticastStream<'a> {
    channel: &'a Channel,
    source: Source<'a>,
    length: Option<u64>,
    headers: Draft,
    timeout: Option<Timeout>,
    needs_receiver: bool,
}

/// Where the bytes come from.
enum Source<'a> {
    Memory(Bytes),
    Stream(ByteStream<'a>),
}

type ByteStream<'a> = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send + 'a>>;

impl<'a> MulticastStream<'a> {
    pub(crate) fn from_reader(channel: &'a Channel, reader: impl AsyncRead + Send + 'a) -> Self {
        let buffer = BytesMut::new();
        let reader = Box::pin(reader);
        let end = None;
        let chunks = Chunks {
            reader,
            buffer,
            end,
        };
        MulticastStream::new(channel, Source::Stream(Box::pin(chunks)))
    }

    pub(crate) fn from_stream<S, E>(channel: &'a Channel, stream: S) -> Self
    where
        S: Stream<Item = Result<Bytes, E>> + Send + 'a,
        E: Into<io::Error>,
    {
        let stream = Box::pin(stream);
        MulticastStream::new(channel, Source::Stream(Box::pin(Converted(stream))))
    }

    /// A payload in memory, cut into chunks without being copied.
    pub(crate) fn from_bytes(
        channel: &'a Channel,
        payload: Bytes,
        timeout: Option<Timeout>,
    ) -> Self {
        let length = Some(payload.len() as u64);
        MulticastStream {
            length,
            timeout,
            ..MulticastStream::new(channel, Source::Memory(payload))
        }
    }

    fn new(channel: &'a Channel, source: Source<'a>) -> Self {
        MulticastStream {
            channel,
            source,
            length: None,
            headers: Draft::EMPTY,
            timeout: None,
            needs_receiver: true,
        }
    }

    /// Succeeds without reading the payload if there is no receiver, as [`Channel::publish`] does.
    pub fn published(self) -> Self {
        MulticastStream {
            needs_receiver: false,
            ..self
        }
    }

    /// Announces the length of the payload in bytes.
    /// Receivers can then track their progress, and those with a lower limit refuse the payload before any of it arrives.
    ///
    /// A payload that turns out to have more or fewer bytes is cut short.
    pub fn length(self, bytes: u64) -> Self {
        let length = Some(bytes);
        MulticastStream { length, ..self }
    }

    header_setters!(headers);

    /// Gives up if the whole payload is not in flight within this time.
    /// Without a timeout, it waits for a slow holder as the channel's [`SlowReceivers`](crate::SlowReceivers) says, and for a slow source without limit.
    pub fn timeout(self, timeout: Duration) -> Self {
        let timeout = Some(Timeout::Total(timeout));
        MulticastStream { timeout, ..self }
    }

    /// Sets a timeout of either kind.
    pub(crate) fn within(mut self, timeout: Timeout) -> Self {
        self.timeout = Some(timeout);
        self
    }

    pub(crate) async fn run(self, is_published: bool) -> Result<Receipt, SendError> {
        let outbox = Arc::clone(self.channel.destination()?);
        let headers = self.headers.get().map_err(NotSent::from)?.clone();
        let timeout = self.timeout.or_else(|| self.channel.default_timeout());
        let stall = timeout.and_then(Timeout::stall);
        let shared = &self.channel.shared;
        let earlier = || Transfer::of_outbox(&outbox);
        let stalled = || why_stalled(shared, &outbox);
        let turn = take_turn(
            shared,
            &outbox,
            timeout.and_then(Timeout::total),
            is_published,
        );
        let turn = unless_stalled(shared, stall, earlier, turn).await;
        let (turn, reserve_deadline) = turn.ok_or_else(stalled)??;
        let deadline = reserve_deadline.filter(|_| self.timeout.is_some());
        let begin = begin(
            self.channel,
            &outbox,
            self.length,
            headers,
            reserve_deadline,
            is_published,
        );
        let place = turn.place();
        let begin = Box::pin(within(self.channel, reserve_deadline, place.during(begin)));
        let (upload, receipt) = unless_stalled(shared, stall, earlier, begin)
            .await
            .ok_or_else(stalled)?
            .unwrap_or(Err(NotSent::TimedOut))?;
        drop(turn);
        let chunk_timeout = self.channel.default_timeout();
        let sending = Sending {
            channel: self.channel,
            upload,
            // A timeout for the whole payload replaces the timeout for each chunk.
            chunk_timeout: chunk_timeout.filter(|_| self.timeout.is_none()),
        };
        let source = self.source;
        let send = Box::pin(async {
            match source {
                Source::Memory(payload) => sending.send_in_task(payload, deadline).await,
                Source::Stream(mut stream) => {
                    within(self.channel, deadline, sending.send(&mut stream)).await
                }
            }
        });
        let stall = self.timeout.and_then(Timeout::stall);
        let sent = unless_stalled(shared, stall, || sending.transfer(), send).await;
        match sent.flatten() {
            Some(Ok(())) => Ok(receipt),
            Some(Err(UploadError::NotSent(NotSent::Closed(_)))) => {
                Err(NotSent::Closed(self.channel.shared.closed_reason()).into())
            }
            Some(Err(UploadError::NotSent(why))) => Err(why.into()),
            Some(Err(UploadError::CutShort(why))) => Err(why.into()),
            Some(Err(UploadError::Stalled)) | None => match sending.cut() {
                AbortOutcome::TooLate => Ok(receipt),
                AbortOutcome::Short => Err(CutShort::TimedOut.into()),
                AbortOutcome::NotSent => Err(NotSent::TimedOut.into()),
            },
        }
    }
}

/// Announces a large payload as soon as there is room for it.
async fn begin(
    channel: &Channel,
    outbox: &Arc<Outbox>,
    length: Option<u64>,
    headers: Headers,
    deadline: Option<Instant>,
    is_published: bool,
) -> Result<(Arc<Upload>, Receipt), NotSent> {
    let shared = &channel.shared;
    let permit = outbox.reserve_large(shared).await?;
    let room = reserve_for(shared, outbox, 0, deadline, is_published).await?;
    let upload = Arc::new(Upload::new(length, headers, permit));
    let mut receipt = outbox.push_large(shared, &upload, room)?;
    receipt.upload = Some(Arc::clone(&upload));
    Ok((upload, receipt))
}

async fn within<T>(
    channel: &Channel,
    deadline: Option<Instant>,
    future: impl Future<Output = T>,
) -> Option<T> {
    match deadline {
        None => Some(future.await),
        Some(deadline) => channel.shared.timeout_at(deadline, future).await,
    }
}

/// A payload that is being sent; dropped before its end, it is cut short.
struct Sending<'a> {
    channel: &'a Channel,
    upload: Arc<Upload>,
    /// How long a chunk may wait for room.
    chunk_timeout: Option<Timeout>,
}

impl Sending<'_> {
    /// Sends a payload whether or not the caller polls, because subscriptions get no later message before it. `None` on timeout.
    async fn send_in_task(
        &self,
        payload: Bytes,
        deadline: Option<Instant>,
    ) -> Option<Result<(), UploadError>> {
        let channel = self.channel.clone();
        let upload = Arc::clone(&self.upload);
        let chunk_timeout = self.chunk_timeout;
        let (mut done, sent) = oneshot::channel();
        let shared = &self.channel.shared;
        shared.spawn(async move {
            let sending = Sending {
                channel: &channel,
                upload,
                chunk_timeout,
            };
            let mut source: ByteStream<'_> = Box::pin(Whole(payload));
            tokio::select! {
                biased;
                () = done.closed() => {}
                result = within(&channel, deadline, sending.send(&mut source)) => {
                    drop(done.send(result));
                }
            }
        });
        let closed = || UploadError::NotSent(NotSent::Closed(shared.closed_reason()));
        sent.await.unwrap_or_else(|_| Some(Err(closed())))
    }

    async fn send(&self, source: &mut ByteStream<'_>) -> Result<(), UploadError> {
        let mut sent = 0u64;
        let chunk_bytes = self.chunk_bytes();
        loop {
            let next = tokio::select! {
                biased;
                // Even while the source is silent, sending ends when no holder is left; the receipt says why.
                taken = self.upload.wait_taken() => return taken,
                next = std::future::poll_fn(|cx| source.as_mut().poll_next(cx)) => next,
            };
            let mut bytes = match next {
                None => break,
                Some(Ok(bytes)) => bytes,
                Some(Err(error)) => {
                    return Err(UploadError::CutShort(CutShort::from_source(&error)));
                }
            };
            sent += bytes.len() as u64;
            if let Some(announced) = self.upload.length
                && sent > announced
            {
                return Err(UploadError::CutShort(CutShort::Length { announced, sent }));
            }
            while !bytes.is_empty() {
                let chunk = bytes.split_to(bytes.len().min(chunk_bytes));
                let pushed = self.wait_for_room(self.upload.push(chunk));
                match pushed.await.ok_or(UploadError::Stalled)? {
                    Some(true) => self.schedule(),
                    Some(false) => {}
                    // The receipt reports the outcome at each holder.
                    None => return self.wait_taken().await,
                }
            }
        }
        if let Some(announced) = self.upload.length
            && sent < announced
        {
            return Err(UploadError::CutShort(CutShort::Length { announced, sent }));
        }
        if self.upload.end(true) {
            self.schedule();
        }
        self.wait_taken().await
    }

    /// Waits until the engine has taken the whole payload, as long as it makes progress.
    async fn wait_taken(&self) -> Result<(), UploadError> {
        let mut left = usize::MAX;
        loop {
            let taken = self.wait_for_room(self.upload.wait_taken()).await;
            if let Some(taken) = taken {
                return taken;
            }
            let before = std::mem::replace(&mut left, self.upload.chunks_left());
            // A timeout for stalls has watched the progress itself.
            if left == before || matches!(self.chunk_timeout, Some(Timeout::Stall(_))) {
                return Err(UploadError::Stalled);
            }
        }
    }

    /// Awaits a step that needs room for a chunk; `None` on timeout.
    async fn wait_for_room<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let deadline = self.chunk_timeout.and_then(Timeout::total).map(deadline_in);
        let stall = self.chunk_timeout.and_then(Timeout::stall);
        let step = within(self.channel, deadline, step);
        unless_stalled(&self.channel.shared, stall, || self.transfer(), step).await?
    }

    /// The payload's flow or, until it is announced, what the announcement waits for.
    fn transfer(&self) -> Option<Transfer> {
        let earlier = || Transfer::of_outbox(self.channel.destination().ok()?);
        self.upload.flow().map(Transfer::Flow).or_else(earlier)
    }

    /// A chunk size at which several chunks fit into this node's window.
    fn chunk_bytes(&self) -> usize {
        let limits = &self.channel.shared.limits;
        let window = limits.flow_window_bytes / WINDOW_CHUNKS;
        // A window that is narrower than a chunk has room for one.
        window
            .clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
            .min(limits.payload_bytes_max)
    }

    /// Cuts the payload short, unless it is complete.
    fn cut(&self) -> AbortOutcome {
        let (wake, cut) = self.upload.cut();
        if wake {
            self.schedule();
        }
        cut
    }

    fn schedule(&self) {
        self.channel
            .shared
            .schedule_upload(Arc::clone(&self.upload));
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.cut();
    }
}

impl Outgoing for MulticastStream<'_> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        let operation = if self.needs_receiver {
            "send"
        } else {
            "publish"
        };
        self.headers.envelope(operation, self.channel.role()?)
    }
}

impl<'a> IntoFuture for MulticastStream<'a> {
    type Output = Result<Receipt, SendError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        let channel = self.channel;
        Box::pin(async move {
            if self.needs_receiver {
                let sent = self.run(false).await;
                return sent.map_err(|error| channel.shared.explain(error));
            }
            let sent = self.run(true).await;
            sent.or_else(|error| Receipt::for_nobody(channel, error))
        })
    }
}

impl fmt::Debug for MulticastStream<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MulticastStream")
            .field("channel", self.channel)
            .field("length", &self.length)
            .finish_non_exhaustive()
    }
}

/// A reader as a stream of chunks, each with the bytes that are available.
struct Chunks<R> {
    reader: Pin<Box<R>>,
    buffer: BytesMut,
    /// How the reader ended. A reader may report that only once, and buffered bytes go first.
    end: Option<io::Result<()>>,
}

impl<R: AsyncRead> Stream for Chunks<R> {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Chunks {
            reader,
            buffer,
            end,
        } = &mut *self;
        buffer.resize(CHUNK_BYTES_MAX, 0);
        let mut filled = 0;
        // A full chunk costs hardly more than a small one.
        while filled < CHUNK_BYTES_MAX && end.is_none() {
            let mut into = ReadBuf::new(&mut buffer[filled..]);
            match reader.as_mut().poll_read(cx, &mut into) {
                Poll::Ready(Ok(())) if into.filled().is_empty() => *end = Some(Ok(())),
                Poll::Ready(Ok(())) => filled += into.filled().len(),
                Poll::Ready(Err(error)) => *end = Some(Err(error)),
                Poll::Pending if filled == 0 => return Poll::Pending,
                // Sends the bytes that are available.
                Poll::Pending => break,
            }
        }
        if filled == 0 {
            let end = end.replace(Ok(())).and_then(Result::err);
            return Poll::Ready(end.map(Err));
        }
        let mut chunk = std::mem::take(buffer);
        chunk.truncate(filled);
        Poll::Ready(Some(Ok(chunk.freeze())))
    }
}

/// A stream whose errors are converted to [`io::Error`].
struct Converted<S>(Pin<Box<S>>);

impl<S, E> Stream for Converted<S>
where
    S: Stream<Item = Result<Bytes, E>>,
    E: Into<io::Error>,
{
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.0.as_mut().poll_next(cx));
        Poll::Ready(next.map(|next| next.map_err(Into::into)))
    }
}

/// A payload in memory, as a stream of one item.
struct Whole(Bytes);

impl Stream for Whole {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let payload = std::mem::take(&mut self.0);
        Poll::Ready((!payload.is_empty()).then_some(Ok(payload)))
    }
}

/// The window holds at least this many chunks.
const WINDOW_CHUNKS: usize = 8;
/// Smaller chunks cost more than they carry.
const CHUNK_BYTES_MIN: usize = 1 << 10;
