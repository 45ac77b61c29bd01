//! Cuts a part of a keyed job into chunks, at its client.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};

use crate::jobs::result::JobError;

/// Where a part comes from.
pub(super) enum PartSource<'a> {
    Whole(Bytes),
    Read(&'a mut (dyn AsyncRead + Send + Unpin)),
}

impl PartSource<'_> {
    /// The next chunk of at most `bytes_max` bytes, and whether it is the last one.
    pub(super) async fn next(&mut self, bytes_max: usize) -> Result<(Bytes, bool), JobError> {
        match self {
            PartSource::Whole(rest) => {
                let chunk = rest.split_to(bytes_max.min(rest.len()));
                Ok((chunk, rest.is_empty()))
            }
            PartSource::Read(reader) => {
                let mut chunk = vec![0; bytes_max];
                let mut buf = ReadBuf::new(&mut chunk);
                let read = poll_fn(|cx| poll_full(Pin::new(&mut **reader), cx, &mut buf));
                let has_ended = read.await.map_err(|error| unreadable(&error))?;
                let bytes = buf.filled().len();
                chunk.truncate(bytes);
                // Many short parts may wait at a time.
                chunk.shrink_to_fit();
                Ok((chunk.into(), has_ended))
            }
        }
    }
}

/// Reads until the buffer is full or the reader has ended, and says whether it has.
fn poll_full(
    mut reader: Pin<&mut (dyn AsyncRead + Send + Unpin)>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<bool>> {
    while buf.remaining() > 0 {
        let before = buf.filled().len();
        ready!(reader.as_mut().poll_read(cx, buf))?;
        if buf.filled().len() == before {
            return Poll::Ready(Ok(true));
        }
    }
    Poll::Ready(Ok(false))
}

pub(super) fn unreadable(error: &io::Error) -> JobError {
    JobError::Unreadable {
        kind: error.kind(),
        message: error.to_string(),
    }
}
