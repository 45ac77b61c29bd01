//! Large payloads, which travel in chunks on a stream of their own.
//!
//! This file is the receiver's side: [`LargeMessage`], its reader, and the `Download` that buffers unread chunks.
//! The window of the payload's flow bounds that buffer: a chunk's ticket goes back when the chunk is read, and lets the sender send more.
//!
//! | file | contents |
//! | --- | --- |
//! | `stream.rs` | the sender's API, which cuts a source into chunks; begin here for sending |
//! | `upload.rs` | the chunks between the sender's task and the driver |
//! | `spool.rs` | the chunks that a holder takes early, so that holders do not wait for each other |

mod spool;
pub(crate) mod stream;
pub(crate) mod upload;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::{fmt, io};

use bytes::{Buf, Bytes, BytesMut};
use futures_core::Stream;
use rolecast_membership::{Epoch, NodeId, RoleName};
use rolecast_protocol::{FlowId, Headers, Seq, Ticket};
use tokio::io::{AsyncRead, ReadBuf};

use self::spool::Spool;
use crate::messaging::headers::header_getter;
use crate::messaging::inbox::message::{Message, MessageId, Source};
use crate::messaging::inbox::reader::Reader;
use crate::node::shared::Shared;
use crate::runtime::mutex::Mutex;

/// Why a large payload did not arrive completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// The payload ended early: its sender broke off or died, or this node was declared down, dropped the role or was closed.
    #[error("the payload was cut short: the rest will not arrive")]
    CutShort,
    /// The payload exceeds this node's limit, and its sender was told.
    #[error("the payload exceeds this node's limit of {max} bytes")]
    TooLarge {
        /// [`Limits::large_bytes_max`](crate::Limits::large_bytes_max).
        max: u64,
    },
    /// This node read too slowly, and the sender went on without it ([`SlowReceivers::Evict`](crate::SlowReceivers::Evict)); unread chunks are discarded.
    #[error("the payload was read too slowly, and its sender went on without this node")]
    Lagged,
}

impl From<PayloadError> for io::Error {
    fn from(error: PayloadError) -> Self {
        let kind = match error {
            PayloadError::CutShort => io::ErrorKind::UnexpectedEof,
            PayloadError::TooLarge { .. } => io::ErrorKind::FileTooLarge,
            PayloadError::Lagged => io::ErrorKind::TimedOut,
        };
        io::Error::new(kind, error)
    }
}

/// A message whose payload is too large to travel in one piece.
///
/// It comes at its place in the order of its sender's messages, while its payload is still arriving.
/// Read it as it comes ([`LargeMessage::into_reader`]), or gather it ([`LargeMessage::into_bytes`]); meanwhile other messages go on.
/// A program that does not read the payload stalls it after a few megabytes, and stalls nothing else.
/// A payload advances as fast as its slowest holder reads, but holders may read payloads in any order.
/// While the program waits for one payload, its node buffers the unread ones, first in memory and then in a temporary file.
/// If the program drops a payload without reading any of it, the sender's receipt lists this node as skipped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{LargeMessage, MeshSecret, Node, InboxItem};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// let mut inbox = node.register("films").await?;
/// node.channel("films").multicast(vec![7; 1 << 20]).await?;
///
/// let film: LargeMessage = match inbox.next().await {
///     Some(InboxItem::Large(film)) => film,
///     other => panic!("it is large: {other:?}"),
/// };
/// assert_eq!(film.length(), Some(1 << 20));
/// assert_eq!(film.into_bytes().await?.len(), 1 << 20);
/// # Ok(())
/// # }
/// ```
pub struct LargeMessage {
    pub(crate) source: Arc<Source>,
    pub(crate) seq: Option<Seq>,
    pub(crate) payload_flow: FlowId,
    pub(crate) length: Option<u64>,
    pub(crate) is_causal: bool,
    pub(crate) reader: PayloadReader,
}

impl LargeMessage {
    /// The length of the payload in bytes, if its sender knew it from the start.
    #[must_use]
    pub fn length(&self) -> Option<u64> {
        self.length
    }

    /// As [`Message::origin`].
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.source.origin().node
    }

    /// As [`Message::epoch`].
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.source.origin().epoch
    }

    /// As [`Message::role`].
    #[must_use]
    pub fn role(&self) -> &RoleName {
        self.source.role()
    }

    header_getter!();

    /// As [`Message::headers`].
    #[must_use]
    pub fn headers(&self) -> &Headers {
        self.source.headers(self.seq)
    }

    /// As [`Message::id`].
    #[must_use]
    pub fn id(&self) -> MessageId {
        self.source.id(self.seq)
    }

    /// As [`Message::seq`].
    #[must_use]
    pub fn seq(&self) -> Option<Seq> {
        self.seq
    }

    /// As [`Message::flow`].
    #[must_use]
    pub fn flow(&self) -> Option<FlowId> {
        self.source.flow()
    }

    /// The payload, to be read as it comes.
    #[must_use]
    pub fn into_reader(self) -> PayloadReader {
        self.reader
    }

    /// Waits until the payload is complete, and gives all of it.
    ///
    /// Dropped before it resolved, what had come is lost, and the sender's receipt lists this node as skipped.
    ///
    /// # Errors
    /// [`PayloadError`]: the payload did not arrive completely.
    pub async fn into_bytes(self) -> Result<Bytes, PayloadError> {
        let mut buffer = PayloadBuffer::new(self.reader, self.length);
        std::future::poll_fn(|cx| buffer.poll(cx)).await
    }

    /// Waits until the payload is complete, and gives the message whole, as if it were small.
    ///
    /// Dropped before it resolved, what had come is lost, and the sender's receipt lists this node as skipped.
    ///
    /// # Errors
    /// [`PayloadError`]: the payload did not arrive completely.
    pub async fn into_message(self) -> Result<Message, PayloadError> {
        let source = Arc::clone(&self.source);
        let seq = self.seq;
        let payload = self.into_bytes().await?;
        Ok(Message {
            payload,
            source,
            seq,
            responder: None,
        })
    }
}

/// For programs that want whole messages.
impl LargeMessage {
    /// Gathers the payload until it has ended, or is skipped because it exceeds the limit.
    ///
    /// If the receipt counts this reader, the last chunk stays unacknowledged until the program has the message.
    pub(crate) fn poll_whole(&self, cx: &Context<'_>, bytes_max: u64) -> Poll<()> {
        let shared = self.source.shared();
        let skip = || self.skip_report().send();
        let download = &self.reader.download;
        let ended = download.poll_whole(shared, cx, self.length, bytes_max, skip);
        if ended.is_pending() && !self.source.is_in_receipts {
            // While the sender pauses, that chunk would occupy the buffer in which other senders' messages need room.
            download.take_last_chunk(shared);
        }
        ended
    }

    /// Takes a payload that [`poll_whole`](Self::poll_whole) has gathered.
    pub(crate) fn into_whole(self) -> Result<Message, PayloadError> {
        let mut buffer = PayloadBuffer::new(self.reader, self.length);
        let Poll::Ready(payload) = buffer.poll(&mut Context::from_waker(Waker::noop())) else {
            unreachable!("the payload has ended");
        };
        Ok(Message {
            payload: payload?,
            source: self.source,
            seq: self.seq,
            responder: None,
        })
    }
}

impl fmt::Debug for LargeMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LargeMessage")
            .field("role", self.role())
            .field("origin", &self.origin())
            .field("seq", &self.seq.map(|seq| seq.0))
            .field("length", &self.length)
            .finish_non_exhaustive()
    }
}

/// A large payload as it comes: an [`AsyncRead`], or a [`Stream`] of its chunks.
///
/// Both end after the last byte if the payload is complete, and with an error if it is not.
/// Dropping it discards the rest.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node, InboxItem};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::PayloadReader;
/// use tokio::io::AsyncReadExt as _;
///
/// async fn title(film: &mut PayloadReader) -> std::io::Result<[u8; 4]> {
///     let mut title = [0; 4];
///     film.read_exact(&mut title).await?;
///     Ok(title)
/// }
///
/// let mut inbox = node.register("films").await?;
/// node.channel("films").multicast([&b"Jaws"[..], &[0; 1 << 20]].concat()).await?;
/// let Some(InboxItem::Large(film)) = inbox.next().await else { panic!("it is large") };
/// assert_eq!(&title(&mut film.into_reader()).await?, b"Jaws");
/// # Ok(())
/// # }
/// ```
pub struct PayloadReader {
    source: Arc<Source>,
    download: Arc<Download>,
    /// The reader of its inbox, which advances with the payload.
    reader: Arc<Reader>,
    /// What is left of the chunk that is being read.
    rest: Bytes,
    /// Whether the stream has returned its final error.
    failed: bool,
    /// The payload's flow, for as long as dropping the reader would skip the message.
    unread: Option<FlowId>,
}

impl PayloadReader {
    pub(crate) fn new(
        source: Arc<Source>,
        download: Arc<Download>,
        reader: Arc<Reader>,
        unread: Option<FlowId>,
    ) -> Self {
        let rest = Bytes::new();
        PayloadReader {
            source,
            download,
            reader,
            rest,
            failed: false,
            unread,
        }
    }

    /// The next bytes, without copying them; `None` when all have been read.
    ///
    /// Cancel safe: nothing is lost when the future is dropped.
    ///
    /// # Errors
    /// [`PayloadError`]: what was read is all that will come.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, PayloadError> {
        std::future::poll_fn(|cx| self.poll_chunk(cx))
            .await
            .transpose()
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, PayloadError>>> {
        if !self.rest.is_empty() {
            self.reader.on_read();
            return Poll::Ready(Some(Ok(std::mem::take(&mut self.rest))));
        }
        self.poll_untaken(cx).map_ok(|(chunk, ticket)| {
            if let Some(ticket) = ticket {
                self.source.shared().consume(ticket);
            }
            chunk
        })
    }

    /// The next chunk, which counts as taken only when the caller hands its ticket in.
    pub(crate) fn poll_untaken(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Chunk, PayloadError>>> {
        self.unread = None;
        let chunk = ready!(self.download.poll_chunk(cx));
        self.reader.on_read();
        Poll::Ready(chunk)
    }
}

impl Stream for PayloadReader {
    type Item = Result<Bytes, PayloadError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.failed {
            return Poll::Ready(None);
        }
        let chunk = ready!(self.poll_chunk(cx));
        self.failed = matches!(chunk, Some(Err(_)));
        Poll::Ready(chunk)
    }
}

impl AsyncRead for PayloadReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(chunk) = ready!(self.poll_chunk(cx)).transpose()? else {
            return Poll::Ready(Ok(()));
        };
        self.rest = chunk;
        let count = self.rest.len().min(buf.remaining());
        buf.put_slice(&self.rest[..count]);
        self.rest.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl Drop for PayloadReader {
    fn drop(&mut self) {
        let shared = self.source.shared();
        if let Some(flow) = self.unread {
            if self.source.is_in_receipts {
                shared.skip(self.source.origin(), flow, Seq(1));
            }
            // Warns once: a program that expects only small messages needs the hint, and one that drops them on purpose needs no more.
            if !(shared.warned_of_unread_payload).swap(true, Ordering::Relaxed) {
                let _node = tracing::error_span!("node", id = %shared.id).entered();
                let role = self.source.role();
                let origin = self.source.origin().node;
                tracing::warn!(%role, %origin, "a large payload was dropped unread; further ones are not logged");
            }
        }
        self.download.abandon(self.source.shared());
    }
}

impl fmt::Debug for PayloadReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PayloadReader").finish_non_exhaustive()
    }
}

/// A large payload that is being collected in memory.
struct PayloadBuffer {
    reader: PayloadReader,
    gathered: BytesMut,
}

impl PayloadBuffer {
    fn new(reader: PayloadReader, length: Option<u64>) -> Self {
        // The length is only the sender's claim, so the allocation is capped.
        let capacity = length.unwrap_or(0).min(PREALLOCATED_BYTES_MAX);
        PayloadBuffer {
            reader,
            gathered: BytesMut::with_capacity(capacity as usize),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, PayloadError>> {
        let unread = self.reader.unread;
        while let Poll::Ready(chunk) = self.reader.poll_chunk(cx) {
            let Some(chunk) = chunk else {
                return Poll::Ready(Ok(std::mem::take(&mut self.gathered).freeze()));
            };
            self.gathered.extend_from_slice(&chunk?);
        }
        // The program has nothing of the payload before it has all of it.
        self.reader.unread = unread;
        Poll::Pending
    }
}

/// The unread chunks of a payload, between the driver and one reader.
#[derive(Default)]
pub(crate) struct Download {
    state: Mutex<DownloadState>,
}

/// A chunk with its ticket, unless the ticket has been returned.
type Chunk = (Bytes, Option<Ticket>);

#[derive(Default)]
struct DownloadState {
    /// What comes before `chunks`.
    spool: Option<Spool>,
    chunks: VecDeque<Chunk>,
    /// Whether a chunk counts as taken as soon as the next one arrives.
    gathers: bool,
    /// How many bytes have arrived, and how many may be gathered.
    bytes: u64,
    bytes_max: Option<u64>,
    /// How the payload ended, once it has.
    end: Option<Result<(), PayloadError>>,
    reader: Option<Waker>,
    /// Whether the reader has gone.
    abandoned: bool,
}

impl DownloadState {
    fn uses_file(&self) -> bool {
        self.spool.as_ref().is_some_and(Spool::uses_file)
    }

    /// Removes all that is unread, and returns the chunks that have yet to be acknowledged.
    fn discard(&mut self) -> VecDeque<Chunk> {
        self.spool = None;
        std::mem::take(&mut self.chunks)
    }
}

/// What a download waits for, and after how many bytes. It stands still for as long as this stays the same.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DownloadWait {
    /// The program has read all that has arrived, and waits for more.
    Sender { bytes: u64 },
    /// The program has yet to read these chunks.
    Program { chunks: usize, bytes: u64 },
}

impl Download {
    /// Whether the program waits for the next chunk.
    pub(crate) fn is_awaited(&self) -> bool {
        let state = self.state.lock();
        state.reader.is_some() && !state.abandoned
    }

    /// Appends a chunk. Returns a ticket to give back at once, if any: this chunk's if the reader has gone, or the previous chunk's.
    pub(crate) fn push(&self, chunk: Bytes, ticket: Ticket) -> Option<Ticket> {
        let mut state = self.state.lock();
        if state.abandoned {
            return Some(ticket);
        }
        state.bytes += chunk.len() as u64;
        let gathers = state.gathers && state.bytes_max.is_none_or(|max| state.bytes <= max);
        let before = state.chunks.back_mut().filter(|_| gathers);
        let before = before.and_then(|(_, ticket)| ticket.take());
        state.chunks.push_back((chunk, Some(ticket)));
        wake(state);
        before
    }

    /// Keeps the payload flowing before it is read: from here on, all chunks but the last count as taken.
    fn gather(&self, shared: &Shared) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.gathers, true) {
            return;
        }
        let but_last = state.chunks.len().saturating_sub(1);
        let chunks = state.chunks.iter_mut().take(but_last);
        let tickets: Vec<Ticket> = chunks.filter_map(|(_, ticket)| ticket.take()).collect();
        drop(state);
        for ticket in tickets {
            shared.consume(ticket);
        }
    }

    /// Lets the last chunk that has arrived count as taken.
    fn take_last_chunk(&self, shared: &Shared) {
        let ticket = (self.state.lock().chunks.back_mut()).and_then(|(_, ticket)| ticket.take());
        if let Some(ticket) = ticket {
            shared.consume(ticket);
        }
    }

    /// Gathers up to `bytes_max`, and is ready when the payload has ended. A longer one is abandoned after a call of `skip`.
    pub(crate) fn poll_whole(
        self: &Arc<Self>,
        shared: &Shared,
        cx: &Context<'_>,
        length: Option<u64>,
        bytes_max: u64,
        skip: impl FnOnce(),
    ) -> Poll<()> {
        let mut state = self.state.lock();
        if !state.abandoned && state.bytes.max(length.unwrap_or(0)) > bytes_max {
            state.end = Some(Err(PayloadError::TooLarge { max: bytes_max }));
            drop(state);
            skip();
            self.abandon(shared);
            return Poll::Ready(());
        }
        if state.end.is_some() && !state.uses_file() {
            return Poll::Ready(());
        }
        state.bytes_max = Some(bytes_max);
        state.reader = Some(cx.waker().clone());
        drop(state);
        self.gather(shared);
        self.advance_spool(self.state.lock());
        Poll::Pending
    }

    /// What the download waits for, unless it is gathered or discarded, which needs nothing of the program.
    pub(crate) fn waits_for(&self) -> Option<DownloadWait> {
        let state = self.state.lock();
        if state.gathers || state.abandoned {
            return None;
        }
        let bytes = state.bytes;
        let chunks = state.chunks.len();
        if chunks > 0 {
            return Some(DownloadWait::Program { chunks, bytes });
        }
        (state.reader.as_ref()).map(|_| DownloadWait::Sender { bytes })
    }

    /// Records how the payload ended; only the first call has an effect.
    pub(crate) fn end(&self, end: Result<(), PayloadError>) {
        let mut state = self.state.lock();
        state.end.get_or_insert(end);
        wake(state);
    }

    /// The next chunk; `None` after the last one of a complete payload.
    fn poll_chunk(
        self: &Arc<Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Chunk, PayloadError>>> {
        let mut state = self.state.lock();
        if let Some(bytes) = state.spool.as_mut().and_then(Spool::pop) {
            return Poll::Ready(Some(Ok((bytes, None))));
        }
        if !state.uses_file() {
            if let Some(chunk) = state.chunks.pop_front() {
                return Poll::Ready(Some(Ok(chunk)));
            }
            if let Some(end) = state.end {
                return Poll::Ready(end.err().map(Err));
            }
        }
        match &mut state.reader {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        self.advance_spool(state);
        Poll::Pending
    }

    /// Discards all current and future chunks, which count as taken.
    pub(crate) fn abandon(&self, shared: &Shared) {
        self.state.lock().abandoned = true;
        self.forget(shared);
    }

    /// Discards the unread chunks, which count as taken.
    pub(crate) fn forget(&self, shared: &Shared) {
        let chunks = self.state.lock().discard();
        acknowledge(chunks, shared);
    }
}

fn acknowledge(chunks: impl IntoIterator<Item = Chunk>, shared: &Shared) {
    for ticket in chunks.into_iter().filter_map(|(_, ticket)| ticket) {
        shared.consume(ticket);
    }
}

fn wake(mut state: MutexGuard<'_, DownloadState>) {
    let reader = state.reader.take();
    drop(state);
    if let Some(reader) = reader {
        reader.wake();
    }
}

/// The most memory that is allocated for a payload before it has arrived.
const PREALLOCATED_BYTES_MAX: u64 = 16 << 20;
