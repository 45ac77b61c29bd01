//! The parts of a keyed job, as its worker's program reads them.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use rolecast_membership::NodeId;
use tokio::io::{AsyncRead, ReadBuf};

use super::assembly::{Assembly, IncomingPart};
use crate::PayloadError;

/// The parts of a keyed job, in order of arrival; see [`Job::parts`](crate::Job::parts).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{PayloadError, Parts};
///
/// async fn count_bytes(mut parts: Parts) -> Result<usize, PayloadError> {
///     let mut bytes = 0;
///     while let Some(part) = parts.next().await {
///         bytes += part.into_bytes().await?.len();
///     }
///     Ok(bytes)
/// }
///
/// let mut jobs = node.worker("count").await?;
/// tokio::spawn(async move {
///     while let Some(job) = jobs.next().await {
///         let bytes = count_bytes(job.parts()).await.unwrap_or(0);
///         let _ = job.done(bytes.to_string()).await;
///     }
/// });
/// let count = node.queue("count").job("monday").parts(2);
/// count.send("some").await?;
/// count.send("thing").await?;
/// assert_eq!(count.result().await?.payload, "9");
/// # Ok(())
/// # }
/// ```
pub struct Parts {
    assembly: Option<Arc<Assembly>>,
}

impl Parts {
    pub(in crate::jobs) fn new(assembly: Option<Arc<Assembly>>) -> Self {
        Parts { assembly }
    }

    /// The next part, as soon as its first bytes arrive.
    ///
    /// Returns `None` after the [announced number](super::KeyedJob::parts) of parts, after the job has ended, and if it is [cancelled](crate::Job::cancelled); [`is_complete`](Self::is_complete) tells these apart.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Part> {
        let part = self.assembly.as_ref()?.next_part().await?;
        Some(Part {
            incoming: part,
            rest: Bytes::new(),
            is_complete: false,
        })
    }

    /// Whether the parts ended because all of them arrived. Check this before storing anything derived from them.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.assembly
            .as_ref()
            .is_none_or(|assembly| assembly.is_complete())
    }
}

impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts").finish_non_exhaustive()
    }
}

/// A streamed part of a keyed job: collect it with [`into_bytes`](Part::into_bytes), or read it as an [`AsyncRead`].
///
/// Dropping it discards the rest.
pub struct Part {
    incoming: IncomingPart,
    /// What is left of the chunk that is being read.
    rest: Bytes,
    is_complete: bool,
}

impl Part {
    /// The client that sends it.
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.incoming.submission.client
    }

    /// The [name](super::KeyedJob::part) that its client has given it.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        Some(self.incoming.name.as_ref()?.name.as_str())
    }

    /// The next bytes, without copying them; `None` when all have been read.
    ///
    /// Cancel safe: nothing is lost when the future is dropped.
    ///
    /// # Errors
    /// [`PayloadError::CutShort`]: its client has gone, or could not read it; what was read is all that will come.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, PayloadError> {
        std::future::poll_fn(|cx| self.poll_chunk(cx))
            .await
            .transpose()
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, PayloadError>>> {
        loop {
            if !self.rest.is_empty() {
                return Poll::Ready(Some(Ok(std::mem::take(&mut self.rest))));
            }
            if self.is_complete {
                return Poll::Ready(None);
            }
            let Some(chunk) = ready!(self.incoming.chunks.poll_recv(cx)) else {
                return Poll::Ready(Some(Err(PayloadError::CutShort)));
            };
            self.is_complete = chunk.ends;
            self.rest = chunk.take(&self.incoming.sizer);
        }
    }

    /// Waits for the whole part.
    ///
    /// Dropped before it resolved, the part is lost.
    ///
    /// # Errors
    /// [`PayloadError::CutShort`]: its client has gone, or could not read it.
    pub async fn into_bytes(mut self) -> Result<Bytes, PayloadError> {
        let first = self.chunk().await?.unwrap_or_default();
        if self.is_complete {
            return Ok(first);
        }
        let mut bytes = BytesMut::from(first);
        while let Some(chunk) = self.chunk().await? {
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.freeze())
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // Discarded chunks count as read.
        self.incoming.chunks.close();
        while let Ok(chunk) = self.incoming.chunks.try_recv() {
            chunk.take(&self.incoming.sizer);
        }
    }
}

impl AsyncRead for Part {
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

impl fmt::Debug for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Part")
            .field("origin", &self.origin())
            .finish_non_exhaustive()
    }
}
